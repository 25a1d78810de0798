//! Replaces the shards of a data directory, to increase their number or to repair them.
//!
//! ```text
//!   1. DIR/resharding/    a new data directory is created and filled; recovery removes it
//!   2. DIR/resharded/     renamed to this once complete; recovery repeats step 3
//!   3. its shards replace those of DIR one by one, and its MANIFEST is moved last
//! ```

use std::path::Path;

use super::{
    Directory, DirectoryError, DirectorySettings, MANIFEST, io, random_id, read_manifest,
    remove_tree, rename, shard_path, sync_directory,
};

/// Name of the new data directory while it is being filled (step 1).
const IN_PROGRESS: &str = "resharding";
/// Name of the new data directory once it is complete (step 2).
const COMPLETE: &str = "resharded";

impl Directory {
    /// Replaces the shards with `shard_count` new ones. `fill` must durably copy the records from
    /// the old shards to the new ones. No store may be open. Snapshots are preserved.
    ///
    /// # Errors
    ///
    /// The inner error comes from `fill` or from creating its target directory; this directory is
    /// then unchanged and remains usable. After the outer error, the directory must be reopened. It
    /// then contains all records, in either the old shards or the new ones.
    ///
    /// # Panics
    ///
    /// Panics if `shard_count` is less than the current shard count.
    pub fn reshard<E: From<DirectoryError>>(
        &mut self,
        shard_count: u16,
        fill: impl FnOnce(&Self, &Self) -> Result<(), E>,
    ) -> Result<Result<(), E>, DirectoryError> {
        assert!(shard_count >= self.shard_count(), "resharding never reduces the shard count");
        let (segment_bytes, token_secret) = (self.segment_bytes(), self.token_key().secret());
        let settings = DirectorySettings { shard_count, segment_bytes, token_secret };
        let staging = self.path.join(IN_PROGRESS);
        let copy_result = Self::create(&staging, &settings).map_err(E::from).and_then(|to| {
            fill(self, &to)?;
            Ok(to.write_node_files(self.node_files())?)
        });
        if copy_result.is_ok() {
            rename(&staging, &self.path.join(COMPLETE))?;
            sync_directory(&self.path)?;
        }
        commit_or_discard(&self.path)?;
        let absent = || DirectoryError::Absent { path: self.path.clone() };
        self.manifest = read_manifest(&self.path)?.ok_or_else(absent)?;
        self.lineages = self.manifest.lineages(random_id(&self.path)? as u64);
        self.node_files = self.manifest.node_files.clone().into();
        Ok(copy_result)
    }
}

/// Completes a resharding that has passed step 2, and discards one that has not. The directory must
/// be locked.
pub(super) fn commit_or_discard(path: &Path) -> Result<(), DirectoryError> {
    let complete = path.join(COMPLETE);
    if let Some(manifest) = read_manifest(&complete)? {
        for index in 0..manifest.shards {
            let (new, old) = (shard_path(&complete, index), shard_path(path, index));
            // An interrupted earlier attempt may have moved this shard already.
            if new.try_exists().map_err(io("stat", &new))? {
                remove_tree(&old)?;
                rename(&new, &old)?;
            }
        }
        sync_directory(&complete)?;
        sync_directory(path)?;
        rename(&complete.join(MANIFEST), &path.join(MANIFEST))?;
        sync_directory(path)?;
    }
    remove_tree(&complete)?;
    remove_tree(&path.join(IN_PROGRESS))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(shard_count: u16) -> DirectorySettings {
        DirectorySettings { shard_count, segment_bytes: 1 << 20, token_secret: [1; 16] }
    }

    /// Creates a data directory in which each shard has one file containing `text`.
    fn create_with_text(path: &Path, shard_count: u16, text: &str) {
        let directory = Directory::create(path, &settings(shard_count)).unwrap();
        (0..shard_count)
            .for_each(|it| std::fs::write(directory.shard_path(it).join("log"), text).unwrap());
    }

    fn texts(directory: &Directory) -> Vec<String> {
        let read =
            |index| std::fs::read_to_string(directory.shard_path(index).join("log")).unwrap();
        (0..directory.shard_count()).map(read).collect()
    }

    #[test]
    fn interrupted_resharding_completes_or_rolls_back() {
        for done_count in 0..=9 {
            let root = tempfile::tempdir().unwrap();
            let (path, complete) = (root.path(), root.path().join(COMPLETE));
            create_with_text(path, 2, "old");
            create_with_text(&path.join(IN_PROGRESS), 3, "new");
            // Each step renames `from` to `to`, or removes `to` if it has no `from`.
            let mut steps = vec![(Some(path.join(IN_PROGRESS)), complete.clone())];
            for index in 0..3 {
                steps.push((None, shard_path(path, index)));
                steps.push((Some(shard_path(&complete, index)), shard_path(path, index)));
            }
            steps.push((Some(complete.join(MANIFEST)), path.join(MANIFEST)));
            steps.push((None, complete.clone()));
            for (from, to) in &steps[..done_count] {
                from.as_ref().map_or_else(|| remove_tree(to), |from| rename(from, to)).unwrap();
            }
            let expected = if done_count == 0 { &["old"; 2][..] } else { &["new"; 3] };
            assert_eq!(texts(&Directory::open(path).unwrap()), expected, "{done_count}");
            assert!(!complete.exists() && !path.join(IN_PROGRESS).exists());
        }
    }

    #[test]
    fn failed_resharding_changes_nothing() {
        let root = tempfile::tempdir().unwrap();
        create_with_text(root.path(), 1, "old");
        let mut directory = Directory::open(root.path()).unwrap();
        let refuse = |_: &Directory, to: &Directory| {
            Err(DirectoryError::Cancelled { path: to.path.clone() })
        };
        assert!(directory.reshard(2, refuse).unwrap().is_err());
        assert_eq!(texts(&directory), ["old"]);
        assert!(!root.path().join(IN_PROGRESS).exists());
    }
}
