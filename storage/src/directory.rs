//! The data directory of a node: its lock, its fixed settings, and the places of its shards.
//!
//! ```text
//! DIR/LOCK            locked by the process that uses the directory; holds the process id
//! DIR/MANIFEST        the settings from the directory's creation
//! DIR/MANIFEST.tmp    a manifest under way
//! DIR/shard-0000/     a directory for each shard
//! DIR/reshard*/       more shards under way: see `resharding.rs`
//! DIR/snapshots/      a directory for each snapshot: see `snapshot.rs`
//! DIR/identity.*      the identity of the node, which may exist before all else; kept by the engine
//! DIR/topology        the node's view of its cluster; kept by the engine
//! ```
//!
//! # Invariants
//!
//! - A directory has a `MANIFEST` if and only if its creation is complete; everything else in the
//!   picture is durable by then. An interrupted creation leaves none, and begins again.
//! - A directory with foreign files is left alone.
//! - One process uses a directory at a time: the lock belongs to a [`Directory`] for as long as it
//!   lives, and ends with the process in any case.
//!
//! # Why the number of shards is kept
//!
//! Each shard owns a range of tokens, so with another number of shards almost every key would have
//! another place. All records are copied for it: by restoring a snapshot, or by [`Directory::reshard`].

mod copies;
mod lock;
mod manifest;
mod resharding;
mod snapshot;
#[cfg(test)]
mod tests;

use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use gridkv_cluster::TokenKey;
use rustix::io::Errno;

use crate::disk::BLOCK_BYTES;
pub use copies::SnapshotFiles;
use lock::Lock;
use manifest::{FORMAT, Manifest};
pub use manifest::{read_sealed, sealed};
use snapshot::SNAPSHOT;
pub use snapshot::{Contents, NameError, Part, SnapshotName, SnapshotNote};

/// Smallest size of a log file, in bytes.
pub const SEGMENT_BYTES_MIN: usize = 16 * BLOCK_BYTES;
/// Largest size of a log file, in bytes: the index stores places as 23 bits of granules.
pub const SEGMENT_BYTES_MAX: usize = 64 << 20;

/// True when log files may have this size.
#[must_use]
pub const fn is_segment_size(bytes: usize) -> bool {
    bytes.is_power_of_two() && bytes >= SEGMENT_BYTES_MIN && bytes <= SEGMENT_BYTES_MAX
}

/// Directory of the backend `lsm` within that of a shard.
pub(crate) const LSM_DIRECTORY: &str = "lsm";

/// The file with a node's view of its cluster.
pub const TOPOLOGY: &str = "topology";

const LOCK: &str = "LOCK";
const MANIFEST: &str = "MANIFEST";
const MANIFEST_TMP: &str = "MANIFEST.tmp";
const SNAPSHOTS: &str = "snapshots";
const SHARD_PREFIX: &str = "shard-";
const IDENTITY_PREFIX: &str = "identity.";
/// Some file systems have this directory at their root, which is a good place for data.
const LOST_AND_FOUND: &str = "lost+found";

/// Largest manifest, in bytes: a longer file is not one.
const MANIFEST_BYTES_MAX: u64 = 64 << 10;

/// The settings of a new directory, which never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct New {
    /// Number of shards, at least one.
    pub shard_count: u16,
    /// Largest size of a file of a log, in bytes: a power of two, 64 KiB to 64 MiB.
    pub segment_bytes: u32,
    /// Secret from which tokens are computed, drawn at random.
    pub token_secret: [u8; TokenKey::BYTES],
}

/// A data directory, which only this process can use until the value is dropped.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    manifest: Manifest,
    is_new: bool,
    /// The lock; `None` for a snapshot, which no node uses.
    _lock: Option<Lock>,
}

/// A directory cannot be used. Each message says what to do. The directory is unchanged, unless it
/// was being created; the next attempt then begins again.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DirectoryError {
    /// Another process uses the directory.
    #[error(
        "{} is {}, or use another directory", path.display(), holder(*process)
    )]
    Locked {
        /// Path of the directory.
        path: PathBuf,
        /// Id of that process, if it is known.
        process: Option<u32>,
    },
    /// Another version of GridKV made the directory, in a format that this one does not read.
    #[error(
        "{} has format {found}; this program reads {FORMAT}: use the program that wrote it", path.display()
    )]
    Format {
        /// Path of the directory.
        path: PathBuf,
        /// The format of the directory.
        found: u64,
    },
    /// The size of log files is not valid.
    #[error(
        "a log's files have a power of two of bytes, {SEGMENT_BYTES_MIN} to {SEGMENT_BYTES_MAX}, \
         not {bytes}"
    )]
    SegmentBytes {
        /// The size that was given, in bytes.
        bytes: u32,
    },
    /// The manifest, or a part of a snapshot, is damaged.
    #[error(
        "{} is damaged ({reason}): put a copy of that file in its place, or restore a snapshot \
         into another directory", path.display()
    )]
    Damaged {
        /// Path of the damaged file.
        path: PathBuf,
        /// Description of the damage.
        reason: String,
    },
    /// The directory holds files that are not from a node.
    #[error(
        "{} is not a GridKV directory: it has no {MANIFEST}, but holds `{found}`; use one that is \
         new or empty", path.display()
    )]
    Foreign {
        /// Path of the directory.
        path: PathBuf,
        /// Name of one of these files.
        found: String,
    },
    /// The directory does not exist, or was never used by a node.
    #[error("{} is not a GridKV directory: it has no {MANIFEST}; check the path", path.display())]
    Absent {
        /// Path of the directory.
        path: PathBuf,
    },
    /// The directory is in use by a node, and a new one is needed.
    #[error("{} is a GridKV directory already: use one that is new or empty", path.display())]
    Present {
        /// Path of the directory.
        path: PathBuf,
    },
    /// The directory is a snapshot, and a node's directory is needed.
    #[error(
        "{} is a snapshot: restore it into a new directory with `gridkv restore`", path.display()
    )]
    Snapshot {
        /// Path of the directory.
        path: PathBuf,
    },
    /// The directory is not a snapshot, and one is needed.
    #[error("{} is not a snapshot: it has no {SNAPSHOT}; check the path", path.display())]
    NoSnapshot {
        /// Path of the directory.
        path: PathBuf,
    },
    /// A snapshot with this name exists.
    #[error("{} is there already: choose another name, or remove it", path.display())]
    SnapshotPresent {
        /// Path of the snapshot.
        path: PathBuf,
    },
    /// The snapshot was cancelled, because the node stops.
    #[error("{} was given up: the node stops", path.display())]
    Cancelled {
        /// Path of the snapshot.
        path: PathBuf,
    },
    /// The directory of a shard is missing.
    #[error(
        "{} is missing: bring it back, or restore a snapshot into another directory", path.display()
    )]
    ShardMissing {
        /// The shard's directory.
        path: PathBuf,
    },
    /// The operating system has returned an error.
    #[error("cannot {doing} {}: {reason}{}", path.display(), remedy(reason))]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The file or directory of the operation.
        path: PathBuf,
        /// The error of the operating system.
        reason: io::Error,
    },
}

impl Directory {
    /// Opens a directory with its own settings, or creates one.
    ///
    /// # Errors
    ///
    /// [`DirectoryError`].
    pub fn open_or_create(path: &Path, new: &New) -> Result<Self, DirectoryError> {
        let lock = prepare(path)?;
        resharding::finish(path)?;
        match read_manifest(path)? {
            Some(manifest) => {
                let directory = Self::check(path, manifest, Some(lock))?;
                directory.remove_partial_snapshots();
                Ok(directory)
            }
            None => Self::make(path, new, random_id(path)?, lock),
        }
    }

    /// Opens an existing directory.
    ///
    /// # Errors
    ///
    /// [`DirectoryError`].
    pub fn open(path: &Path) -> Result<Self, DirectoryError> {
        let absent = || DirectoryError::Absent { path: path.to_owned() };
        refuse_snapshot(path)?;
        // The manifest is checked before the lock, so that no lock file is created where no node has been.
        read_manifest(path)?.ok_or_else(absent)?;
        let lock = Lock::take(path)?;
        resharding::finish(path)?;
        let manifest = read_manifest(path)?.ok_or_else(absent)?;
        Self::check(path, manifest, Some(lock))
    }

    /// Creates a directory where there is none, or an empty one.
    ///
    /// # Errors
    ///
    /// [`DirectoryError`].
    pub fn create(path: &Path, new: &New) -> Result<Self, DirectoryError> {
        Self::create_as(path, new, random_id(path)?)
    }

    /// As [`Directory::create`], with an [id](Directory::id) that others know beforehand.
    ///
    /// # Errors
    ///
    /// [`DirectoryError`].
    pub fn create_as(path: &Path, new: &New, id: u128) -> Result<Self, DirectoryError> {
        let lock = prepare(path)?;
        // An existing manifest is left alone, damaged or not.
        match manifest_text(path)? {
            Some(_) => Err(DirectoryError::Present { path: path.to_owned() }),
            None => Self::make(path, new, id, lock),
        }
    }

    /// Number of shards.
    #[must_use]
    pub fn shard_count(&self) -> u16 {
        self.manifest.shards
    }

    /// Largest size of a file of a log, in bytes.
    #[must_use]
    pub fn segment_bytes(&self) -> u32 {
        self.manifest.segment_bytes
    }

    /// Key from which tokens are computed.
    #[must_use]
    pub fn token_key(&self) -> TokenKey {
        TokenKey::new(self.manifest.token_secret.0)
    }

    /// The directory of a node that computes its tokens from another secret, that of its cluster.
    #[must_use]
    pub fn with_token_secret(mut self, secret: [u8; TokenKey::BYTES]) -> Self {
        self.manifest = self.manifest.with_token_secret(secret);
        self
    }

    /// Unique id of the directory: 32 hexadecimal digits.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.manifest.id
    }

    /// The [id](Directory::id) of a directory that is created with this number.
    #[must_use]
    pub fn id_text(id: u128) -> String {
        format!("{id:032x}")
    }

    /// True when this call has created the directory.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Path of the directory of shard `index`.
    #[must_use]
    pub fn shard(&self, index: u16) -> PathBuf {
        assert!(index < self.shard_count(), "there is no shard {index}");
        shard(&self.path, index)
    }

    /// Path of the directory for snapshots.
    #[must_use]
    pub fn snapshots(&self) -> PathBuf {
        self.path.join(SNAPSHOTS)
    }

    fn check(path: &Path, manifest: Manifest, lock: Option<Lock>) -> Result<Self, DirectoryError> {
        for index in 0..manifest.shards {
            let path = shard(path, index);
            match path.metadata() {
                Ok(metadata) if metadata.is_dir() => {}
                Err(reason) if reason.kind() != ErrorKind::NotFound => {
                    return Err(DirectoryError::Io { doing: "look at", path, reason });
                }
                _ => return Err(DirectoryError::ShardMissing { path }),
            }
        }
        Ok(Self { path: path.to_owned(), manifest, is_new: false, _lock: lock })
    }

    /// Creates the directory's content. The directory is locked, and holds at most the traces of an
    /// earlier attempt.
    fn make(path: &Path, new: &New, id: u128, lock: Lock) -> Result<Self, DirectoryError> {
        assert!(new.shard_count > 0, "a directory has a shard");
        if !is_segment_size(new.segment_bytes as usize) {
            return Err(DirectoryError::SegmentBytes { bytes: new.segment_bytes });
        }
        remove_attempt(path)?;
        for index in 0..new.shard_count {
            let shard = shard(path, index);
            std::fs::create_dir(&shard).map_err(io("make", &shard))?;
        }
        let snapshots = path.join(SNAPSHOTS);
        std::fs::create_dir(&snapshots).map_err(io("make", &snapshots))?;
        sync_directory(path)?;

        let created_ms = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let created_ms = created_ms.map_or(0, |it| u64::try_from(it.as_millis()).unwrap_or(0));
        let manifest = Manifest::new(new, Self::id_text(id), created_ms);
        write_durably(&path.join(MANIFEST_TMP), manifest.to_text().as_bytes())?;
        let name = path.join(MANIFEST);
        std::fs::rename(path.join(MANIFEST_TMP), &name).map_err(io("make", &name))?;
        sync_directory(path)?;
        Ok(Self { path: path.to_owned(), manifest, is_new: true, _lock: Some(lock) })
    }
}

/// Creates the directory if needed, checks that a node can use it, and locks it.
fn prepare(path: &Path) -> Result<Lock, DirectoryError> {
    refuse_snapshot(path)?;
    make_directory(path)?;
    // Checked before the lock, so that no lock file is created among foreign files.
    refuse_foreign(path)?;
    let lock = Lock::take(path)?;
    refuse_foreign(path)?;
    Ok(lock)
}

/// Creates a directory with its parents, and makes their names durable. Other users cannot read it.
fn make_directory(path: &Path) -> Result<(), DirectoryError> {
    let mut missing = Vec::new();
    let mut parent = path;
    while !parent.try_exists().map_err(io("look at", parent))? {
        missing.push(parent);
        parent = parent_of(parent);
    }
    for path in missing.into_iter().rev() {
        match DirBuilder::new().mode(0o700).create(path) {
            Err(reason) if reason.kind() != ErrorKind::AlreadyExists => {
                return Err(io("make", path)(reason));
            }
            // Another process may have just created it, without making it durable yet.
            _ => sync_directory(parent_of(path))?,
        }
    }
    Ok(())
}

fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

fn refuse_snapshot(path: &Path) -> Result<(), DirectoryError> {
    if Directory::is_snapshot(path) {
        return Err(DirectoryError::Snapshot { path: path.to_owned() });
    }
    Ok(())
}

/// Fails when the directory has no manifest, and holds more than an interrupted creation leaves.
fn refuse_foreign(path: &Path) -> Result<(), DirectoryError> {
    let names = names(path)?;
    if names.iter().any(|it| it == MANIFEST) {
        return Ok(());
    }
    for name in names {
        let is_known = match name.as_str() {
            LOCK | MANIFEST_TMP | LOST_AND_FOUND => true,
            name if name.starts_with(IDENTITY_PREFIX) => true,
            name if is_part(name) => is_empty_directory(&path.join(name)),
            _ => false,
        };
        if !is_known {
            return Err(DirectoryError::Foreign { path: path.to_owned(), found: name });
        }
    }
    Ok(())
}

/// Removes the traces of an interrupted creation. No data can be lost: the system call refuses to
/// remove a directory that is not empty.
fn remove_attempt(path: &Path) -> Result<(), DirectoryError> {
    for name in names(path)? {
        let path = path.join(&name);
        if name == MANIFEST_TMP {
            std::fs::remove_file(&path).map_err(io("remove", &path))?;
        } else if is_part(&name) {
            std::fs::remove_dir(&path).map_err(io("remove", &path))?;
        }
    }
    Ok(())
}

/// True when a directory of this name belongs to a data directory.
fn is_part(name: &str) -> bool {
    let number = name.strip_prefix(SHARD_PREFIX).and_then(|digits| digits.parse().ok());
    name == SNAPSHOTS || number.is_some_and(|index| name == shard_name(index))
}

fn is_empty_directory(path: &Path) -> bool {
    std::fs::read_dir(path).is_ok_and(|mut it| it.next().is_none())
}

fn names(path: &Path) -> Result<Vec<String>, DirectoryError> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(path).map_err(io("list", path))? {
        let entry = entry.map_err(io("list", path))?;
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    names.sort_unstable();
    Ok(names)
}

/// The manifest; `None` when there is none.
fn read_manifest(directory: &Path) -> Result<Option<Manifest>, DirectoryError> {
    let Some(text) = manifest_text(directory)? else { return Ok(None) };
    Manifest::parse(&text).map(Some).map_err(|flaw| flaw.of(directory, &directory.join(MANIFEST)))
}

fn manifest_text(directory: &Path) -> Result<Option<Vec<u8>>, DirectoryError> {
    let path = directory.join(MANIFEST);
    let mut text = Vec::new();
    match File::open(&path).and_then(|it| it.take(MANIFEST_BYTES_MAX).read_to_end(&mut text)) {
        Ok(_) => Ok(Some(text)),
        Err(reason) if reason.kind() == ErrorKind::NotFound => Ok(None),
        Err(reason) => Err(io("read", &path)(reason)),
    }
}

fn write_durably(path: &Path, bytes: &[u8]) -> Result<(), DirectoryError> {
    let mut file = File::create(path).map_err(io("make", path))?;
    file.write_all(bytes).map_err(io("write", path))?;
    file.sync_all().map_err(io("sync", path))
}

fn sync_directory(path: &Path) -> Result<(), DirectoryError> {
    File::open(path).and_then(|it| it.sync_all()).map_err(io("sync", path))
}

fn random_id(path: &Path) -> Result<u128, DirectoryError> {
    let mut bytes = [0; 16];
    let mut filled = 0;
    while filled < bytes.len() {
        match rustix::rand::getrandom(&mut bytes[filled..], rustix::rand::GetRandomFlags::empty()) {
            Ok(len) => filled += len,
            Err(Errno::INTR) => {}
            Err(error) => return Err(io("draw a random number for", path)(error.into())),
        }
    }
    Ok(u128::from_be_bytes(bytes))
}

fn shard(directory: &Path, index: u16) -> PathBuf {
    directory.join(shard_name(index))
}

fn shard_name(index: u16) -> String {
    format!("{SHARD_PREFIX}{index:04}")
}

fn io(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DirectoryError {
    let path = path.to_owned();
    move |reason| DirectoryError::Io { doing, path, reason }
}

fn holder(process: Option<u32>) -> String {
    match process {
        // Processes of two containers often have the same id.
        Some(id) if id == std::process::id() => format!(
            "already open in this process, or in process {id} of another container: close it"
        ),
        Some(id) => format!("in use by process {id}: stop it"),
        None => "in use by another process: stop it".to_owned(),
    }
}

fn remedy(reason: &io::Error) -> &'static str {
    match reason.kind() {
        ErrorKind::PermissionDenied => "; give this user the right to read and write there",
        ErrorKind::ReadOnlyFilesystem => "; mount it for writing, or use another directory",
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "; make room, or use another disk",
        ErrorKind::NotADirectory => "; use a path that leads to a directory",
        _ => "",
    }
}
