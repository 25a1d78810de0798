//! The data directory of a node: its lock, its immutable settings, and the locations of its shards.
//!
//! ```text
//! DIR/LOCK            locked by the process that uses the directory; contains its process id
//! DIR/MANIFEST        the settings chosen when the directory was created, and each shard's progress
//! DIR/MANIFEST.tmp    a manifest that is being written, or the previous one
//! DIR/shard-0000/     one directory per shard
//! DIR/**/unusable/    files that were moved aside after a loss
//! DIR/reshard*/       a resharding in progress: see `resharding.rs`
//! DIR/snapshots/      one directory per snapshot: see `snapshot.rs`
//! DIR/identity.*      the node's identity, which may predate the rest; managed by the engine
//! DIR/topology        the node's view of its cluster; managed by the engine
//! DIR/functions, DIR/users, DIR/users.acl    function libraries and users; managed by the engine
//! ```
//!
//! # Invariants
//!
//! - A directory has a `MANIFEST` if and only if its creation is complete, and the rest of the
//!   layout is durable by then. An interrupted creation leaves no manifest and is restarted from
//!   scratch.
//! - A directory that contains foreign files is never modified.
//! - Only one process uses a directory at a time. A [`Directory`] holds the lock for its lifetime,
//!   and the lock is always released when the process exits.
//!
//! # Why the shard count is fixed
//!
//! Each shard owns a range of tokens, so a different shard count would move almost every key.
//! Changing it requires copying all records, either by restoring a snapshot or with
//! [`Directory::reshard`].

mod bad_blocks;
pub mod cutoffs;
mod kept_files;
mod lock;
mod manifest;
mod node_files;
mod progress;
mod resharding;
mod snapshot;
mod snapshot_files;
mod snapshot_space;
#[cfg(test)]
mod tests;

use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};
use std::time::SystemTime;

use gridkv_cluster::TokenKey;
use rustix::rand::{GetRandomFlags, getrandom};

use crate::atomic_file::{Access, parent_of, replace};
use crate::disk::BLOCK_BYTES;
use crate::lineage::Lineage;
pub use kept_files::KeptFiles;
use lock::Lock;
use manifest::{FORMAT, Manifest};
pub use manifest::{from_sealed_toml, to_sealed_toml};
use snapshot::SNAPSHOT;
pub use snapshot::{ClusterPart, NameError, SnapshotInfo, SnapshotName, SnapshotSpec};
pub use snapshot_files::SnapshotFiles;
pub use snapshot_space::SnapshotSpace;

/// Minimum size of a WAL segment, in bytes.
pub const SEGMENT_BYTES_MIN: usize = 16 * BLOCK_BYTES;
/// Maximum size of a WAL segment, in bytes. An index entry has 23 bits for an offset, in granules.
pub const SEGMENT_BYTES_MAX: usize = 64 << 20;

/// Returns true if `bytes` is a valid segment size.
#[must_use]
pub const fn is_valid_segment_size(bytes: usize) -> bool {
    bytes.is_power_of_two() && bytes >= SEGMENT_BYTES_MIN && bytes <= SEGMENT_BYTES_MAX
}

/// Subdirectory of a shard's directory used by the `lsm` backend.
pub(crate) const LSM_DIRECTORY: &str = "lsm";

/// Name of the file that stores a node's view of its cluster.
pub const TOPOLOGY: &str = "topology";
/// Name of the file that stores a node's secret key.
pub const IDENTITY_KEY: &str = "identity.key";
/// Name of the file that stores a member's copy of the users, settings and function libraries.
pub const MEMBER_CATALOG: &str = "users";
/// Name of the file that stores the function libraries of a standalone node.
pub const FUNCTIONS: &str = "functions";
/// Name of the ACL file with the users of a restored snapshot.
pub const RESTORED_USERS: &str = "users.acl";

const LOCK: &str = "LOCK";
/// The file without which a directory is not a data directory.
pub const MANIFEST: &str = "MANIFEST";
const MANIFEST_TMP: &str = "MANIFEST.tmp";
const SNAPSHOTS: &str = "snapshots";
const SHARD_PREFIX: &str = "shard-";
const IDENTITY_PREFIX: &str = "identity.";
/// Some file systems have this directory at their root. It is tolerated so that a mount point can
/// serve as the data directory.
pub const LOST_AND_FOUND: &str = "lost+found";

/// Maximum size of a manifest, in bytes. A longer file is invalid.
const MANIFEST_BYTES_MAX: u64 = 1 << 20;

/// The settings of a new data directory. They are immutable after creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectorySettings {
    /// Number of shards, at least one.
    pub shard_count: u16,
    /// Maximum size of a WAL segment, in bytes: a power of two from 64 KiB to 64 MiB.
    pub segment_bytes: u32,
    /// Randomly generated secret from which tokens are computed.
    pub token_secret: [u8; TokenKey::BYTES],
}

/// An open data directory, locked for this process until the value is dropped.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    manifest: Manifest,
    is_new: bool,
    /// Indexed by shard.
    lineages: Vec<Lineage>,
    /// `None` for a snapshot, which no node writes to. The mutex orders the writes of the manifest.
    lock: Mutex<Option<Lock>>,
    /// Those that the manifest on disk has. Locked after `lock`.
    node_files: Mutex<manifest::NodeFiles>,
    /// Held from reading `node_files` to changing them. Locked before `lock`.
    node_files_writer: Mutex<()>,
    kept_files: KeptFiles,
    /// The token secret of the node's cluster, which later manifests get. The records need it even without a topology.
    cluster_secret: OnceLock<[u8; TokenKey::BYTES]>,
}

/// A failure to use a data directory. Each message suggests a remedy. The directory is unchanged
/// unless it was being created, in which case the next attempt restarts the creation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DirectoryError {
    /// Another process uses the directory.
    #[error("{path} is {}, or use another directory", describe_lock_holder(*process))]
    Locked {
        /// Path of the directory.
        path: PathBuf,
        /// Process id of the lock holder, if known.
        process: Option<u32>,
    },
    /// The directory was created by another version of GridKV, in a format that this version cannot
    /// read.
    #[error(
        "{path} has format {found}, but this version reads format {FORMAT}: use the version that \
         wrote it"
    )]
    Format {
        /// Path of the directory.
        path: PathBuf,
        /// The format of the directory.
        found: u64,
    },
    /// The segment size is invalid.
    #[error(
        "the segment size must be a power of two from {SEGMENT_BYTES_MIN} to {SEGMENT_BYTES_MAX} \
         bytes, not {bytes}"
    )]
    SegmentBytes {
        /// The requested size, in bytes.
        bytes: u32,
    },
    /// The manifest, or a part of a snapshot, is damaged.
    #[error(
        "{path} is damaged ({reason}): replace the file with an intact copy, or restore a snapshot \
         into another directory"
    )]
    Damaged {
        /// Path of the damaged file.
        path: PathBuf,
        /// Description of the damage.
        reason: String,
    },
    /// The directory contains files that do not belong to a node.
    #[error(
        "{path} is not a GridKV directory: it has no {MANIFEST}, but contains `{found}`; use one \
         that is new or empty"
    )]
    Foreign {
        /// Path of the directory.
        path: PathBuf,
        /// Name of one of these files.
        found: String,
    },
    /// The directory does not exist, or was never used by a node.
    #[error("{path} is not a GridKV directory: it has no {MANIFEST}; check the path")]
    Absent {
        /// Path of the directory.
        path: PathBuf,
    },
    /// A new directory is required, but the path is already a node's data directory.
    #[error("{path} is already a GridKV directory: use one that is new or empty")]
    Present {
        /// Path of the directory.
        path: PathBuf,
    },
    /// A node's data directory is required, but the path is a snapshot.
    #[error("{path} is a snapshot: restore it into a new directory with `gridkv restore`")]
    Snapshot {
        /// Path of the directory.
        path: PathBuf,
    },
    /// A snapshot is required, but the path is not one.
    #[error("{path} is not a snapshot: it has no {SNAPSHOT}; check the path")]
    NoSnapshot {
        /// Path of the directory.
        path: PathBuf,
    },
    /// A snapshot with this name already exists.
    #[error("{path} already exists: choose another name, or remove it")]
    SnapshotPresent {
        /// Path of the snapshot.
        path: PathBuf,
    },
    /// The snapshot was cancelled because the node is shutting down.
    #[error("{path} was cancelled: the node is shutting down")]
    Cancelled {
        /// Path of the snapshot.
        path: PathBuf,
    },
    /// The directory of a shard is missing.
    #[error(
        "{path} is missing: put it back, restore a snapshot into another directory, or start once \
         with `--accept-loss`, after which its keys are missing"
    )]
    ShardMissing {
        /// The shard's directory.
        path: PathBuf,
    },
    /// The function libraries or the restored users are not those of the last run.
    #[error(
        "{path} is missing, damaged or replaced: put it back, or start once with `--accept-loss` and \
         define its contents again"
    )]
    FileLost {
        /// Path of the file.
        path: PathBuf,
    },
    /// The key or the topology of a member is not that of its last run.
    #[error(
        "{path} is missing or damaged: put it back, or replace this member with a new node; if the \
         cluster is permanently lost, start with `--salvage` and take a snapshot"
    )]
    MembershipLost {
        /// Path of the file.
        path: PathBuf,
    },
    /// A system call failed.
    #[error("cannot {doing} {path}: {reason}{}", remedy(reason))]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The file or directory on which the operation failed.
        path: PathBuf,
        /// The error returned by the operating system.
        reason: io::Error,
    },
}

impl Directory {
    /// Opens an existing directory, ignoring `settings`, or creates one with them. Recovers from
    /// an interrupted creation, resharding or snapshot. The caller must then
    /// [verify](Self::verify_shards) or [replace](Self::replace_missing_shards) the shards.
    pub fn open_or_create(
        path: &Path,
        settings: &DirectorySettings,
    ) -> Result<Self, DirectoryError> {
        Self::open_or_create_with(path, || *settings)
    }

    /// Like [`Self::open_or_create`]. Calls `settings` only for a new directory, once that exists and is locked.
    pub fn open_or_create_with(
        path: &Path,
        settings: impl FnOnce() -> DirectorySettings,
    ) -> Result<Self, DirectoryError> {
        let lock = create_and_lock(path)?;
        resharding::commit_or_discard(path)?;
        match read_manifest(path)? {
            Some(manifest) => {
                let directory = Self::from_manifest(path, manifest, Some(lock))?;
                directory.remove_partial_snapshots();
                Ok(directory)
            }
            None => Self::initialize(path, &settings(), random_id(path)?, lock),
        }
    }

    /// Opens an existing directory, or fails with [`DirectoryError::Absent`].
    pub fn open(path: &Path) -> Result<Self, DirectoryError> {
        let absent = || DirectoryError::Absent { path: path.to_owned() };
        ensure_not_snapshot(path)?;
        // Check the manifest before locking, to avoid creating a lock file in a directory that no
        // node has used.
        read_manifest(path)?.ok_or_else(absent)?;
        let lock = Lock::acquire(path)?;
        resharding::commit_or_discard(path)?;
        let manifest = read_manifest(path)?.ok_or_else(absent)?;
        let directory = Self::from_manifest(path, manifest, Some(lock))?;
        directory.verify_shards()?;
        Ok(directory)
    }

    /// Creates a data directory at a path that does not exist or is an empty directory.
    pub fn create(path: &Path, settings: &DirectorySettings) -> Result<Self, DirectoryError> {
        Self::create_with_id(path, settings, random_id(path)?)
    }

    /// Like [`Directory::create`], with an [id](Directory::id) chosen by the caller.
    pub fn create_with_id(
        path: &Path,
        settings: &DirectorySettings,
        id: u128,
    ) -> Result<Self, DirectoryError> {
        let lock = create_and_lock(path)?;
        // Never overwrite an existing manifest, even a damaged one.
        match manifest_text(path)? {
            Some(_) => Err(DirectoryError::Present { path: path.to_owned() }),
            None => Self::initialize(path, settings, id, lock),
        }
    }

    /// Returns the number of shards.
    pub fn shard_count(&self) -> u16 {
        self.manifest.shards
    }

    /// Returns the maximum size of a WAL segment, in bytes.
    pub fn segment_bytes(&self) -> u32 {
        self.manifest.segment_bytes
    }

    /// Returns the hash key used to compute tokens.
    pub fn token_key(&self) -> TokenKey {
        TokenKey::new(self.manifest.token_secret.0)
    }

    /// Overrides the token secret in memory, for a node that uses its cluster's secret.
    #[must_use]
    pub fn with_token_secret(mut self, secret: [u8; TokenKey::BYTES]) -> Self {
        self.manifest = self.manifest.with_token_secret(secret);
        self
    }

    /// Returns the unique id of the directory: 32 hexadecimal digits.
    pub fn id(&self) -> &str {
        &self.manifest.id
    }

    /// Formats a number as a directory [id](Directory::id).
    #[must_use]
    pub fn format_id(id: u128) -> String {
        format!("{id:032x}")
    }

    /// Returns true if the call that returned this value created the directory.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// In a snapshot, returns true if all segments were sealed.
    pub(crate) const fn has_extents(&self) -> bool {
        self.manifest.has_extents()
    }

    /// Returns true if the backend `lsm` has written to any shard.
    #[must_use]
    pub fn is_lsm(&self) -> bool {
        (0..self.shard_count()).any(|index| self.shard_path(index).join(LSM_DIRECTORY).exists())
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory of shard `index`. Panics if the index is out of range.
    #[must_use]
    pub fn shard_path(&self, index: u16) -> PathBuf {
        assert!(index < self.shard_count(), "shard index {index} is out of range");
        shard_path(&self.path, index)
    }

    /// Returns the path of the snapshots directory.
    pub fn snapshots_path(&self) -> PathBuf {
        self.path.join(SNAPSHOTS)
    }

    /// Returns the opened directory, which begins a new run.
    fn from_manifest(
        path: &Path,
        manifest: Manifest,
        lock: Option<Lock>,
    ) -> Result<Self, DirectoryError> {
        let lineages = manifest.lineages(random_id(path)? as u64);
        let (lock, node_files) = (lock.into(), manifest.node_files.clone().into());
        Ok(Self {
            path: path.to_owned(),
            manifest,
            is_new: false,
            lineages,
            lock,
            node_files,
            node_files_writer: Mutex::default(),
            kept_files: KeptFiles::new(path),
            cluster_secret: OnceLock::new(),
        })
    }

    /// Creates the directory's contents. The directory must be locked, and may contain only the
    /// leftovers of an interrupted creation.
    fn initialize(
        path: &Path,
        settings: &DirectorySettings,
        id: u128,
        lock: Lock,
    ) -> Result<Self, DirectoryError> {
        assert!(settings.shard_count > 0, "a directory needs at least one shard");
        if !is_valid_segment_size(settings.segment_bytes as usize) {
            return Err(DirectoryError::SegmentBytes { bytes: settings.segment_bytes });
        }
        remove_partial_creation(path)?;
        for index in 0..settings.shard_count {
            let shard = shard_path(path, index);
            std::fs::create_dir(&shard).map_err(io("create", &shard))?;
        }
        let snapshots = path.join(SNAPSHOTS);
        std::fs::create_dir(&snapshots).map_err(io("create", &snapshots))?;
        sync_directory(path)?;

        let created_ms = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let created_ms = created_ms.map_or(0, |it| u64::try_from(it.as_millis()).unwrap_or(0));
        let manifest = Manifest::new(settings, Self::format_id(id), created_ms);
        write_manifest(path, &manifest)?;
        Ok(Self { is_new: true, ..Self::from_manifest(path, manifest, Some(lock))? })
    }
}

/// Creates the directory if needed, checks that a node can use it, and locks it.
fn create_and_lock(path: &Path) -> Result<Lock, DirectoryError> {
    ensure_not_snapshot(path)?;
    create_directory(path)?;
    // Check before locking, to avoid creating a lock file among foreign files.
    ensure_no_foreign_files(path)?;
    let lock = Lock::acquire(path)?;
    // The contents may have changed before the lock was acquired.
    ensure_no_foreign_files(path)?;
    Ok(lock)
}

/// Creates a directory and its parents with mode 0700, and syncs their directory entries.
fn create_directory(path: &Path) -> Result<(), DirectoryError> {
    let mut missing = Vec::new();
    let mut parent = path;
    while !parent.try_exists().map_err(io("stat", parent))? {
        missing.push(parent);
        parent = parent_of(parent);
    }
    for path in missing.into_iter().rev() {
        match DirBuilder::new().mode(0o700).create(path) {
            Err(reason) if reason.kind() != ErrorKind::AlreadyExists => {
                return Err(io("create", path)(reason));
            }
            // Another process may have just created the directory without syncing it yet.
            _ => sync_directory(parent_of(path))?,
        }
    }
    Ok(())
}

fn ensure_not_snapshot(path: &Path) -> Result<(), DirectoryError> {
    if Directory::is_snapshot(path) {
        return Err(DirectoryError::Snapshot { path: path.to_owned() });
    }
    Ok(())
}

/// Fails if the directory has no manifest and contains anything other than the leftovers of an
/// interrupted creation.
fn ensure_no_foreign_files(path: &Path) -> Result<(), DirectoryError> {
    let names = entry_names(path)?;
    if names.iter().any(|it| it == MANIFEST) {
        return Ok(());
    }
    for name in names {
        let is_expected = match name.as_str() {
            LOCK | MANIFEST_TMP | LOST_AND_FOUND | crate::disk::SCRATCH_FILE => true,
            name if name.starts_with(IDENTITY_PREFIX) => true,
            name if is_layout_directory(name) => is_empty_directory(&path.join(name)),
            _ => false,
        };
        if !is_expected {
            return Err(DirectoryError::Foreign { path: path.to_owned(), found: name });
        }
    }
    Ok(())
}

/// Removes the leftovers of an interrupted creation. This cannot lose data, because `rmdir` fails
/// on a directory that is not empty.
fn remove_partial_creation(path: &Path) -> Result<(), DirectoryError> {
    for name in entry_names(path)? {
        let path = path.join(&name);
        if name == MANIFEST_TMP {
            std::fs::remove_file(&path).map_err(io("remove", &path))?;
        } else if is_layout_directory(&name) {
            std::fs::remove_dir(&path).map_err(io("remove", &path))?;
        }
    }
    Ok(())
}

fn is_layout_directory(name: &str) -> bool {
    let number = name.strip_prefix(SHARD_PREFIX).and_then(|digits| digits.parse().ok());
    name == SNAPSHOTS || number.is_some_and(|index| name == shard_name(index))
}

fn is_empty_directory(path: &Path) -> bool {
    std::fs::read_dir(path).is_ok_and(|mut it| it.next().is_none())
}

/// Returns the sorted names of the entries of a directory.
fn entry_names(path: &Path) -> Result<Vec<String>, DirectoryError> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(path).map_err(io("list", path))? {
        let entry = entry.map_err(io("list", path))?;
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    names.sort_unstable();
    Ok(names)
}

fn write_manifest(path: &Path, manifest: &Manifest) -> Result<(), DirectoryError> {
    replace(&path.join(MANIFEST), ".tmp", Access::Default, manifest.to_text().as_bytes())
        .map_err(|error| io(error.action, &error.path)(error.source))
}

/// Reads the manifest. Returns `None` if the file does not exist.
fn read_manifest(directory: &Path) -> Result<Option<Manifest>, DirectoryError> {
    let manifest = manifest_text(directory)?.map(|text| Manifest::parse(&text)).transpose();
    manifest.map_err(|error| error.with_path(directory, &directory.join(MANIFEST)))
}

/// Reads the manifest file without parsing it. Returns `None` if the file does not exist.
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
    let mut file = File::create(path).map_err(io("create", path))?;
    file.write_all(bytes).map_err(io("write", path))?;
    file.sync_all().map_err(io("sync", path))
}

fn rename(from: &Path, to: &Path) -> Result<(), DirectoryError> {
    std::fs::rename(from, to).map_err(io("create", to))
}

/// Removes a directory and its contents, if it exists.
fn remove_tree(path: &Path) -> Result<(), DirectoryError> {
    match std::fs::remove_dir_all(path) {
        Err(reason) if reason.kind() != ErrorKind::NotFound => Err(io("remove", path)(reason)),
        _ => Ok(()),
    }
}

fn sync_directory(path: &Path) -> Result<(), DirectoryError> {
    File::open(path).and_then(|it| it.sync_all()).map_err(io("sync", path))
}

fn random_id(path: &Path) -> Result<u128, DirectoryError> {
    let mut bytes = [0; 16];
    let mut filled = 0;
    while filled < bytes.len() {
        let fill = || getrandom(&mut bytes[filled..], GetRandomFlags::empty());
        let len = rustix::io::retry_on_intr(fill).map_err(io::Error::from);
        filled += len.map_err(io("generate a random id for", path))?;
    }
    Ok(u128::from_be_bytes(bytes))
}

fn shard_path(directory: &Path, index: u16) -> PathBuf {
    directory.join(shard_name(index))
}

fn shard_name(index: u16) -> String {
    format!("{SHARD_PREFIX}{index:04}")
}

/// Returns a function that wraps an I/O error with the failed operation and its path.
fn io(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DirectoryError {
    let path = path.to_owned();
    move |reason| DirectoryError::Io { doing, path, reason }
}

fn describe_lock_holder(process: Option<u32>) -> String {
    match process {
        // Processes in different containers often have the same id.
        Some(id) if id == std::process::id() => format!(
            "already open in this process, or in process {id} of another container: close it"
        ),
        Some(id) => format!("in use by process {id}: stop it"),
        None => "in use by another process: stop it".to_owned(),
    }
}

/// Returns advice to append to the message of an I/O error, or an empty string.
fn remedy(reason: &io::Error) -> &'static str {
    match reason.kind() {
        ErrorKind::PermissionDenied => "; grant this user read and write permission",
        ErrorKind::ReadOnlyFilesystem => "; mount it read-write, or use another directory",
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "; free up space, or use another disk",
        ErrorKind::NotADirectory => "; use the path of a directory",
        _ => "",
    }
}
