//! File-level access to a snapshot, for uploading it to other machines.
//!
//! An uploaded snapshot is marked with an empty file named `SENT`, so that a restarted node can
//! find the snapshots that still need uploading.

use std::path::{Path, PathBuf};

use super::snapshot::{CATALOG, FileList, SNAPSHOT, SnapshotInfo, SnapshotName};
use super::{DirectoryError, MANIFEST, entry_names, io, shard_name, write_durably};

const SENT: &str = "SENT";

/// Maximum number of times to read a file that keeps changing.
const READ_ATTEMPTS_MAX: usize = 4;

/// The files that make up a snapshot.
#[derive(Clone, Debug)]
pub struct SnapshotFiles {
    /// The directory of the snapshot.
    pub path: PathBuf,
    /// Id of the data directory from which the snapshot was taken.
    pub directory_id: String,
    /// Metadata of the snapshot.
    pub info: SnapshotInfo,
    /// Paths of the WAL segments relative to the snapshot, with their sizes in bytes.
    pub segments: Vec<(String, u64)>,
}

impl SnapshotFiles {
    /// The file that lists the others.
    pub const FILE_LIST: &str = SNAPSHOT;
    /// The file with the users and function libraries.
    pub const CATALOG: &str = CATALOG;

    /// Lists the snapshots in a [snapshots directory](super::Directory::snapshots_path) that are
    /// not [marked as uploaded](Self::mark_uploaded), newest first.
    pub fn pending_uploads(snapshots: &Path) -> Result<Vec<SnapshotName>, DirectoryError> {
        if !snapshots.try_exists().map_err(io("stat", snapshots))? {
            return Ok(Vec::new());
        }
        let unsent = entry_names(snapshots)?.into_iter().filter_map(|name| {
            let path = snapshots.join(&name);
            let name = SnapshotName::new(&name).ok()?;
            let created_at = path.join(SNAPSHOT).metadata().ok()?.modified().ok()?;
            (!path.join(SENT).exists()).then_some((created_at, name))
        });
        let mut unsent: Vec<_> = unsent.collect();
        unsent.sort_by_key(|(created_at, _)| *created_at);
        Ok(unsent.into_iter().rev().map(|(_, name)| name).collect())
    }

    /// Reads the metadata of a snapshot, without checking that its segments exist.
    pub fn open(path: &Path) -> Result<Self, DirectoryError> {
        let (manifest, list) = FileList::read(path)?;
        let (path, directory_id) = (path.to_owned(), manifest.id);
        Ok(Self { path, directory_id, info: list.info(), segments: list.files() })
    }

    /// Returns the files that the snapshot contains in addition to its segments.
    pub fn metadata(&self) -> impl Iterator<Item = &'static str> {
        [MANIFEST, SNAPSHOT].into_iter().chain(self.info.has_catalog.then_some(CATALOG))
    }

    /// Returns the path prefix of a shard's files.
    #[must_use]
    pub fn shard_prefix(shard: u16) -> String {
        format!("{}/", shard_name(shard))
    }

    /// Returns a consistent image of one of the snapshot's files.
    ///
    /// The node may still be sealing the last segments. A concurrent read could see the end of the
    /// seal without its start, which would look like corruption. The file is therefore read until
    /// two consecutive reads are identical.
    ///
    /// # Errors
    ///
    /// [`DirectoryError`], including when the file's size differs from the size listed in the
    /// snapshot.
    pub fn read(&self, file: &str) -> Result<Vec<u8>, DirectoryError> {
        let path = self.path.join(file);
        let damaged = |reason: String| DirectoryError::Damaged { path: path.clone(), reason };
        let len = path.metadata().map_err(io("stat", &path))?.len();
        if let Some((_, listed)) = self.segments.iter().find(|(name, _)| name == file)
            && *listed != len
        {
            return Err(damaged(format!("it has {len} bytes instead of {listed}")));
        }
        let read = || std::fs::read(&path).map_err(io("read", &path));
        let mut previous = read()?;
        for _ in 1..READ_ATTEMPTS_MAX {
            let bytes = read()?;
            if bytes == previous {
                return Ok(bytes);
            }
            previous = bytes;
        }
        Err(damaged("its contents change on every read".to_owned()))
    }

    /// Marks the snapshot as uploaded. A crash may lose the marker, in which case the snapshot is
    /// uploaded again.
    pub fn mark_uploaded(&self) -> Result<(), DirectoryError> {
        write_durably(&self.path.join(SENT), &[])
    }
}
