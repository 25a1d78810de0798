//! The files of a snapshot, for copies on other machines.
//!
//! A snapshot that has left the machine gets an empty file `SENT`. So a node that starts knows which ones have not.

use std::path::{Path, PathBuf};

use super::snapshot::{List, SNAPSHOT, SnapshotName, SnapshotNote};
use super::{DirectoryError, MANIFEST, io, names, shard_name, write_durably};

const SENT: &str = "SENT";

/// Most readings of a file that changes meanwhile.
const READING_COUNT_MAX: usize = 4;

/// A snapshot as files.
#[derive(Clone, Debug)]
pub struct SnapshotFiles {
    path: PathBuf,
    /// Id of the data directory that it was taken of.
    pub directory_id: String,
    /// Its description.
    pub note: SnapshotNote,
    /// The paths of the logs' files within it, with their sizes.
    pub logs: Vec<(String, u64)>,
}

impl SnapshotFiles {
    /// The files that a snapshot has beside its logs.
    pub const DESCRIPTION: [&str; 2] = [MANIFEST, SNAPSHOT];

    /// The snapshots in a [directory for them](super::Directory::snapshots) that are not [marked](Self::mark_sent),
    /// newest first.
    ///
    /// # Errors
    ///
    /// [`DirectoryError::Io`] when the directory cannot be listed.
    pub fn unsent(snapshots: &Path) -> Result<Vec<SnapshotName>, DirectoryError> {
        if !snapshots.try_exists().map_err(io("look at", snapshots))? {
            return Ok(Vec::new());
        }
        let unsent = names(snapshots)?.into_iter().filter_map(|name| {
            let (name, path) = (SnapshotName::new(&name).ok()?, snapshots.join(name));
            let made_at = path.join(SNAPSHOT).metadata().ok()?.modified().ok()?;
            (!path.join(SENT).exists()).then_some((made_at, name))
        });
        let mut unsent: Vec<_> = unsent.collect();
        unsent.sort_by_key(|(made_at, _)| *made_at);
        Ok(unsent.into_iter().rev().map(|(_, name)| name).collect())
    }

    /// Reads the description of a snapshot.
    ///
    /// # Errors
    ///
    /// [`DirectoryError`].
    pub fn open(path: &Path) -> Result<Self, DirectoryError> {
        let (manifest, list) = List::read(path)?;
        let (path, directory_id) = (path.to_owned(), manifest.id);
        Ok(Self { path, directory_id, note: list.note(), logs: list.files() })
    }

    /// The start of the paths of a shard's files.
    #[must_use]
    pub fn folder_of(shard: u16) -> String {
        format!("{}/", shard_name(shard))
    }

    /// The bytes of one of its files, as they were at one moment.
    ///
    /// The node may still be sealing the last files. A reading beside that could have the end of the seal without
    /// its start, which looks like damage. Two equal readings cannot.
    ///
    /// # Errors
    ///
    /// [`DirectoryError`], also when the file has another size than the snapshot lists.
    pub fn read(&self, file: &str) -> Result<Vec<u8>, DirectoryError> {
        let path = self.path.join(file);
        let damaged = |reason: String| DirectoryError::Damaged { path: path.clone(), reason };
        let len = path.metadata().map_err(io("look at", &path))?.len();
        if let Some((_, listed)) = self.logs.iter().find(|it| it.0 == file && it.1 != len) {
            return Err(damaged(format!("it has {len} bytes in place of {listed}")));
        }
        let read = || std::fs::read(&path).map_err(io("read", &path));
        let mut bytes = read()?;
        for _ in 1..READING_COUNT_MAX {
            if std::mem::replace(&mut bytes, read()?) == bytes {
                return Ok(bytes);
            }
        }
        Err(damaged("each reading gives other bytes".to_owned()))
    }

    /// Notes that the snapshot has left the machine. A crash may undo that: it is sent again then.
    ///
    /// # Errors
    ///
    /// [`DirectoryError::Io`].
    pub fn mark_sent(&self) -> Result<(), DirectoryError> {
        write_durably(&self.path.join(SENT), &[])
    }
}
