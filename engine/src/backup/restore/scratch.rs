//! The directory into which a restore downloads, `DESTINATION.fetching`.
//!
//! The metadata is fetched first and each shard on demand. A restore reads each shard twice, once for deletions and
//! once for values. Fetched shards therefore stay on disk while scratch space lasts, and the others are fetched again.
//!
//! The directory outlasts a kill or a failure of the store. The next run reuses the files whose checksums are right.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fs::{DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};

use gridkv_core::error::error_chain;
use gridkv_storage::directory::{Directory, SnapshotFiles};
use gridkv_storage::file::Retention;

use super::destination::{FETCHING, RESTORING, work_path};
use super::sources::{Selection, Source, write_error};
use crate::backup::remote::{RetryingStore, StoreError, UploadedFile, UploadedPart};

/// The file that is locked while the directory is in use. It also shows that a restore has created the directory.
const LOCK: &str = "gridkv-temporary";

pub(super) struct Scratch {
    pub(super) store: RetryingStore,
    path: PathBuf,
    _lock: File,
    warn: fn(&str),
    /// False to remove the directory on drop, even if it has downloads.
    pub(super) is_kept: bool,
    /// True to use what is left of a damaged segment.
    pub(super) accepts_damage: bool,
    /// The space for shards that are kept, in bytes.
    pub(super) limit_bytes: Cell<u64>,
    kept_bytes: Cell<u64>,
    kept_shards: RefCell<BTreeSet<PathBuf>>,
    /// The shard that exceeded the limit. It is deleted before the next one is fetched.
    transient_shard: RefCell<Option<PathBuf>>,
    has_downloads: Cell<bool>,
    pub(super) fetched_bytes: Cell<u64>,
    /// The damaged segments that have been accepted.
    pub(super) damaged: RefCell<BTreeSet<PathBuf>>,
    /// The failure of the store that has ended an attempt.
    pub(super) failure: Cell<Option<(UploadedPart, StoreError)>>,
}

impl Scratch {
    pub(super) fn open(
        store: RetryingStore,
        destination: &Path,
        selection: &Selection<'_>,
    ) -> Result<Self, String> {
        let path = work_path(destination, FETCHING)?;
        DirBuilder::new().recursive(true).mode(0o700).create(&path).map_err(write_error(&path))?;
        let entry_count = std::fs::read_dir(&path).map_err(write_error(&path))?.count();
        if entry_count > 0 && !path.join(LOCK).exists() {
            return Err(format!("{} is in the way; remove it", path.display()));
        }
        let lock = File::create(path.join(LOCK)).map_err(write_error(&path))?;
        lock.try_lock().map_err(|_| format!("another restore is using {}", path.display()))?;
        // Leave most of the disk for the restored directory.
        let free_bytes = rustix::fs::statvfs(&path).map_or(0, |it| it.f_bavail * it.f_frsize);
        Ok(Self {
            store,
            path,
            _lock: lock,
            warn: selection.warn,
            is_kept: selection.keeps_downloads,
            accepts_damage: false,
            limit_bytes: Cell::new(free_bytes / 4),
            kept_bytes: Cell::new(0),
            kept_shards: RefCell::default(),
            transient_shard: RefCell::default(),
            has_downloads: Cell::new(entry_count > 1),
            fetched_bytes: Cell::new(0),
            damaged: RefCell::default(),
            failure: Cell::new(None),
        })
    }

    /// Returns a path for the directory that is being restored.
    pub(super) fn restoring_path(&self) -> PathBuf {
        self.path.join(RESTORING)
    }

    fn folder(&self, part: &UploadedPart) -> PathBuf {
        self.path.join(format!("{}.{}", part.id.cut_ms, part.owner))
    }

    /// Starts an attempt: removes everything that does not belong to these parts, and fetches their metadata.
    pub(super) fn begin(&self, parts: &[&UploadedPart]) -> Result<Vec<Source>, String> {
        let folders: Vec<_> = parts.iter().map(|part| self.folder(part)).collect();
        for entry in std::fs::read_dir(&self.path).map_err(write_error(&self.path))?.flatten() {
            let path = entry.path();
            if path.is_dir() && !folders.contains(&path) {
                std::fs::remove_dir_all(&path).map_err(write_error(&path))?;
            }
        }
        self.kept_bytes.set(0);
        self.kept_shards.take();
        self.transient_shard.take();
        self.damaged.take();
        parts.iter().map(|part| self.open_part(part)).collect()
    }

    /// Fetches the metadata of a part, and checks it against the manifest.
    fn open_part(&self, part: &UploadedPart) -> Result<Source, String> {
        let manifest = part.manifest(&self.store).map_err(|error| self.fail(part, error))?;
        let path = self.folder(part);
        std::fs::create_dir_all(&path).map_err(write_error(&path))?;
        let is_metadata = |file: &&UploadedFile| !file.path.contains('/');
        manifest.files.iter().filter(is_metadata).try_for_each(|it| self.fetch(part, it, false))?;
        let label = format!("{} of {}", part.id, part.owner);
        // A shard with a missing file would otherwise appear intact.
        let segments = SnapshotFiles::open(&path).map_err(|error| error_chain(&error))?.segments;
        let uploaded: BTreeSet<_> = manifest.files.iter().map(|it| (&it.path, it.bytes)).collect();
        let unlisted = segments.iter().find(|(file, bytes)| !uploaded.contains(&(file, *bytes)));
        if let Some((file, _)) = unlisted {
            return Err(format!("the manifest of {label} does not list {file}"));
        }
        let (directory, info) = Directory::open_snapshot(&path).map_err(|it| error_chain(&it))?;
        Ok(Source { label, directory, info, remote: Some((part.clone(), manifest)) })
    }

    /// Fetches the files of a shard. May delete those of the previous shard.
    pub(super) fn fetch_shard(&self, source: &Source, shard: u16) -> Result<Retention, String> {
        let path = source.directory.shard_path(shard);
        let is_kept = self.kept_shards.borrow().contains(&path);
        let Some((part, manifest)) = source.remote.as_ref().filter(|_| !is_kept) else {
            return Ok(Retention::Kept);
        };
        if self.transient_shard.borrow().as_ref() == Some(&path) {
            return Ok(Retention::Transient);
        }
        if let Some(transient_shard) = self.transient_shard.take() {
            std::fs::remove_dir_all(&transient_shard).map_err(write_error(&transient_shard))?;
        }
        std::fs::create_dir_all(&path).map_err(write_error(&path))?;
        let (folder, mut bytes) = (SnapshotFiles::shard_prefix(shard), self.kept_bytes.get());
        for file in manifest.files.iter().filter(|file| file.path.starts_with(&folder)) {
            self.fetch(part, file, self.accepts_damage)?;
            self.has_downloads.set(true);
            bytes += file.stored_bytes();
        }
        if bytes > self.limit_bytes.get() {
            *self.transient_shard.borrow_mut() = Some(path);
            return Ok(Retention::Transient);
        }
        self.kept_bytes.set(bytes);
        self.kept_shards.borrow_mut().insert(path);
        Ok(Retention::Kept)
    }

    fn fetch(
        &self,
        part: &UploadedPart,
        file: &UploadedFile,
        accepts_damage: bool,
    ) -> Result<(), String> {
        let (path, gap) = (self.folder(part).join(&file.path), file.gap());
        let [start, end] = [gap.start, gap.end].map(|it| it as usize);
        if let Some(mut bytes) =
            std::fs::read(&path).ok().filter(|it| it.len() as u64 == file.bytes)
        {
            bytes.drain(start..end);
            if file.matches(&bytes) {
                return Ok(());
            }
        }
        let bytes = match part.fetch(&self.store, file) {
            Ok(bytes) => bytes,
            Err(error) if accepts_damage && error.is_bad_file() => {
                if self.damaged.borrow_mut().insert(path.clone()) {
                    (self.warn)(&format!("damaged: {} of {}: {error}", file.path, part.owner));
                }
                // Its records have checksums of their own.
                part.salvage(&self.store, file).unwrap_or_default()
            }
            Err(error) => return Err(self.fail(part, error)),
        };
        self.fetched_bytes.set(self.fetched_bytes.get() + bytes.len() as u64);
        let (head, tail) = bytes.split_at(start.min(bytes.len()));
        let write = |copy: File| {
            copy.set_len(file.bytes)?;
            copy.write_all_at(head, 0)?;
            copy.write_all_at(tail, gap.end)
        };
        File::create(&path).and_then(write).map_err(write_error(&path))
    }

    fn fail(&self, part: &UploadedPart, error: StoreError) -> String {
        let message = error.to_string();
        self.failure.set(Some((part.clone(), error)));
        message
    }

    /// Returns the message for a failure of the store.
    pub(super) fn suggest(&self, error: &StoreError, remedy: &str) -> String {
        let kept = format!("; the downloads are kept in {}", self.path.display());
        format!(
            "{error}; {remedy}{}",
            if self.is_kept && self.has_downloads.get() { kept.as_str() } else { "" }
        )
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if !self.is_kept || !self.has_downloads.get() {
            // If this fails, the next restore takes the directory over.
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}
