//! Records in the manifest how far each shard has come. See [`Lineage`].

use std::io::ErrorKind;
use std::sync::PoisonError;

use super::manifest::NodeFiles;
use super::{Directory, DirectoryError, MANIFEST, io, sync_directory};
use crate::atomic_file::{replace_with_spare, set_aside};
use crate::lineage::{Lineage, Progress};

impl Directory {
    /// Returns the lineage with which the store of a shard must be opened. Panics if the index is
    /// out of range.
    #[must_use]
    pub fn lineage(&self, index: u16) -> Lineage {
        self.lineages[usize::from(index)].clone()
    }

    /// Durably records the progress that the stores have reported, so that older copies of their
    /// files are recognized. Releases up to 0.4.0 then refuse the directory. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// [`DirectoryError`] if the manifest cannot be replaced. The directory remains usable.
    pub fn record_progress(&self) -> Result<(), DirectoryError> {
        self.update_manifest(|index| self.lineage(index).latest(), None)
    }

    /// Replaces the manifest, unless it is up to date. `node_files` is `None` if those are unchanged.
    pub(super) fn update_manifest(
        &self,
        progress_of: impl Fn(u16) -> Option<Progress>,
        node_files: Option<NodeFiles>,
    ) -> Result<(), DirectoryError> {
        let lock = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        // If the directory has been moved, another node may use the path by now.
        let not_found = || Err(io("find", &self.path)(ErrorKind::NotFound.into()));
        if lock.as_ref().is_some_and(|lock| !lock.is_at(&self.path)) {
            return not_found();
        }
        let path = self.path.join(MANIFEST);
        let progress: Vec<_> = (0..self.shard_count()).map(progress_of).collect();
        let is_recorded = self.lineages.iter().map(Lineage::recorded).eq(progress.iter().copied());
        let mut recorded_files = self.node_files.lock().unwrap_or_else(PoisonError::into_inner);
        let node_files = node_files.unwrap_or_else(|| recorded_files.clone());
        if is_recorded && node_files == *recorded_files && path.exists() {
            return Ok(());
        }
        if lock.is_none() {
            return not_found();
        }
        let mut manifest = self.manifest.with_progress(&progress);
        if let Some(secret) = self.cluster_secret.get() {
            manifest = manifest.with_token_secret(*secret);
        }
        manifest.node_files = node_files;
        replace_with_spare(&path, manifest.to_text().as_bytes()).map_err(io("write", &path))?;
        *recorded_files = manifest.node_files;
        for (lineage, progress) in self.lineages.iter().zip(progress) {
            lineage.on_recorded(progress);
        }
        Ok(())
    }

    /// Verifies that the directory of every shard exists.
    ///
    /// # Errors
    ///
    /// [`DirectoryError::ShardMissing`] for the first that does not.
    pub fn verify_shards(&self) -> Result<(), DirectoryError> {
        match self.missing_shards()?.first() {
            Some(index) => Err(DirectoryError::ShardMissing { path: self.shard_path(*index) }),
            None => Ok(()),
        }
    }

    /// Creates an empty directory for each shard that has none. Its store then reports a loss.
    ///
    /// # Errors
    ///
    /// [`DirectoryError`]; the call can be repeated.
    pub fn replace_missing_shards(&self) -> Result<(), DirectoryError> {
        let missing = self.missing_shards()?;
        if missing.is_empty() {
            return Ok(());
        }
        // A shard without any progress would be taken for a new one.
        let placeholder = |index| missing.contains(&index).then(Progress::default);
        self.update_manifest(
            |index| self.lineage(index).latest().or_else(|| placeholder(index)),
            None,
        )?;
        for path in missing.iter().map(|index| self.shard_path(*index)) {
            set_aside(&path)
                .and_then(|()| std::fs::create_dir(&path))
                .map_err(io("create", &path))?;
        }
        sync_directory(&self.path)
    }

    fn missing_shards(&self) -> Result<Vec<u16>, DirectoryError> {
        let mut missing = Vec::new();
        for index in 0..self.shard_count() {
            let path = self.shard_path(index);
            match path.metadata() {
                Ok(metadata) if metadata.is_dir() => {}
                Err(reason) if reason.kind() != ErrorKind::NotFound => {
                    return Err(io("stat", &path)(reason));
                }
                _ => missing.push(index),
            }
        }
        Ok(missing)
    }
}
