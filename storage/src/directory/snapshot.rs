//! Snapshots: point-in-time images of a data directory, for [`restore`](crate::file::restore).
//!
//! ```text
//! DIR/snapshots/NAME.partial/     a snapshot that is in progress or was interrupted
//! DIR/snapshots/NAME/MANIFEST     the directory's manifest, with the cluster's token secret and digests
//! DIR/snapshots/NAME/SNAPSHOT     the cut timestamp, and each shard's files with their sizes
//! DIR/snapshots/NAME/CATALOG      the users and function libraries, if there are any
//! DIR/snapshots/NAME/SENT         present once the snapshot is uploaded: see `snapshot_files.rs`
//! DIR/snapshots/NAME/shard-0000/  a hard link to each WAL segment, or a copy if linking fails
//!
//! format = 2                         1 without a quorum and a catalog
//! cut = "019a1b2c3d4effff"
//! created_ms = 1795305600000
//! has_catalog = true
//! [part]                             only in a cluster
//! member = "n1"
//! members = ["n1", "n2", "n3"]
//! slots = [[0, 16383]]
//! quorum = 2
//! is_cluster_wide = true
//! cleared = ["019a1b2c3d000001", 2]  the last FLUSHALL
//! flushed = [[1, "019a1b2c3d0000a4"]]  the last FLUSHDB of each database since
//! [[shards]]
//! files = [{ name = "0000000001.log", bytes = 67108864 }]
//! # xxh3 = 0123456789abcdef
//! ```
//!
//! A hard link uses no additional space, and the WAL never recycles a segment that has more than
//! one link. Records written after the cut are recognized by their versions and ignored.
//!
//! # Invariants
//!
//! - A snapshot is renamed to its final name only when it is complete and durable.
//! - A snapshot is read-only. A node that ran on it would write to the original node's files
//!   through the hard links.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use gridkv_cluster::model::cutoffs::Cutoffs;
use gridkv_cluster::model::token::SLOT_COUNT;
use gridkv_cluster::{Slot, Timestamp, TokenKey, Version};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::cutoffs;
use super::manifest::{Hex, Manifest, ManifestError, to_sealed_toml, unseal};
use super::{
    Directory, DirectoryError, MANIFEST, create_directory, io, read_manifest, remove_tree, rename,
    shard_name, shard_path, sync_directory, write_durably,
};

/// The file that marks a directory as a snapshot.
pub(super) const SNAPSHOT: &str = "SNAPSHOT";

/// The file with [`SnapshotSpec::catalog`].
pub(super) const CATALOG: &str = "CATALOG";

/// Suffix of a snapshot's name until it is complete.
const PARTIAL_SUFFIX: &str = ".partial";

const FORMAT: u64 = 2;
/// The format of a snapshot without [`ClusterPart::quorum`] and without a catalog.
const FIRST_FORMAT: u64 = 1;
const NAME_BYTES_MAX: usize = 200;
/// A segment starts with the checksum of its header, which has this size and identifies it.
const IDENTITY_BYTES: u64 = 8;

/// Maximum size of the `SNAPSHOT` file, in bytes. A longer file is invalid.
const FILE_LIST_BYTES_MAX: u64 = 64 << 20;

/// A snapshot name. It consists of letters, digits, `-`, `_` and `.`, and must not start with `.`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotName(String);

/// The text is not a valid snapshot name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a snapshot name may contain only letters, digits, `-`, `_` and `.`, must not start with `.` \
     or end with `{PARTIAL_SUFFIX}`, and must be at most {NAME_BYTES_MAX} bytes long"
)]
pub struct NameError;

impl SnapshotName {
    /// Validates a name. The error's message lists the rules.
    pub fn new(text: &str) -> Result<Self, NameError> {
        let is_allowed = |it: u8| it.is_ascii_alphanumeric() || b"-_.".contains(&it);
        let is_valid = !text.is_empty()
            && text.len() <= NAME_BYTES_MAX
            && text.bytes().all(is_allowed)
            && !text.starts_with('.')
            && !text.ends_with(PARTIAL_SUFFIX);
        if is_valid { Ok(Self(text.to_owned())) } else { Err(NameError) }
    }

    /// Returns the name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Describes the snapshot to be taken.
#[derive(Clone, Debug)]
pub struct SnapshotSpec<'a> {
    /// Name of the snapshot.
    pub name: &'a SnapshotName,
    /// The highest timestamp included in the snapshot.
    pub cut: Timestamp,
    /// Time of the request, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// File names of each shard, in shard order.
    pub files: &'a [Vec<String>],
    /// The hash key that the node uses for tokens. In a cluster, it differs from the key in the
    /// directory's manifest.
    pub token_key: &'a TokenKey,
    /// The subset of a cluster's keys that the node stores.
    pub part: Option<ClusterPart>,
    /// The encoded users and function libraries of the node, if it has any.
    pub catalog: Option<&'a [u8]>,
}

/// The subset of a cluster's keys contained in one member's snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterPart {
    /// Name of the member.
    pub member: String,
    /// Names of all members.
    pub members: Vec<String>,
    /// Inclusive ranges of the slots of which the member has a complete replica.
    pub slots: Vec<(u16, u16)>,
    /// The number of replicas of a slot that together hold all its writes that were acknowledged at
    /// quorum. Releases up to 0.3.0 did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quorum: Option<usize>,
    /// True if the members took their snapshots together, with a common cut.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cluster_wide: bool,
    /// Version of the last flush before the cut that was known to the member.
    #[serde(default, with = "version")]
    pub cleared: Version,
    /// The same for the flushes of single databases.
    #[serde(default, with = "cutoffs", skip_serializing_if = "Cutoffs::is_empty")]
    pub flushed: Cutoffs,
}

impl ClusterPart {
    /// Reads the part from a `SNAPSHOT` file. Returns `None` if it is damaged or has no part.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        FileList::parse(bytes).ok()?.part
    }

    /// Returns true if this part has the records of a slot.
    #[must_use]
    pub fn contains(&self, slot: Slot) -> bool {
        self.slots.iter().any(|(first, last)| (*first..=*last).contains(&slot.number()))
    }

    /// Returns true if the quorum is recorded, and that many distinct members have a slot in these parts.
    #[must_use]
    pub fn have_quorum(parts: &[&Self], slot: Slot) -> bool {
        let members = parts.iter().filter(|it| it.contains(slot)).map(|it| &it.member);
        let count = members.collect::<BTreeSet<_>>().len();
        parts.iter().filter_map(|it| it.quorum).max().is_some_and(|quorum| count >= quorum)
    }

    /// Returns the number of slots that fewer than `count` distinct members have in these parts.
    #[must_use]
    pub fn count_slots_below(parts: &[&Self], count: usize) -> usize {
        let members: BTreeMap<_, _> = parts.iter().map(|it| (&it.member, &it.slots)).collect();
        let mut counts = vec![0; SLOT_COUNT.into()];
        for (first, last) in members.into_values().flatten() {
            let range = counts.get_mut(usize::from(*first)..=usize::from(*last));
            range.into_iter().flatten().for_each(|it| *it += 1);
        }
        counts.into_iter().filter(|it| *it < count).count()
    }

    /// Returns the number of slots without a quorum in these parts, or `None` if it is not recorded.
    #[must_use]
    pub fn count_slots_without_quorum(parts: &[&Self]) -> Option<usize> {
        Some(Self::count_slots_below(parts, parts.iter().filter_map(|it| it.quorum).max()?))
    }
}

/// Serializes a version as a pair of timestamp and node id.
mod version {
    use gridkv_cluster::{NodeId, Timestamp, Version};
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Hex;

    pub(super) fn serialize<S: Serializer>(version: &Version, to: S) -> Result<S::Ok, S::Error> {
        (Hex(version.timestamp.0), version.node.0).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Version, D::Error> {
        let (Hex(timestamp), node) = Deserialize::deserialize(from)?;
        Ok(Version { timestamp: Timestamp(timestamp), node: NodeId(node) })
    }
}

/// Metadata of a snapshot that was taken or opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The highest timestamp included in the snapshot.
    pub cut: Timestamp,
    /// Time of the request, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Number of files.
    pub file_count: usize,
    /// Total size of the files, in bytes.
    pub bytes: u64,
    /// The subset of a cluster's keys in the snapshot; `None` for a standalone node, whose snapshot
    /// has all keys.
    pub part: Option<ClusterPart>,
    /// True if the snapshot has the file [`CATALOG`](super::SnapshotFiles::CATALOG).
    pub has_catalog: bool,
}

/// The contents of the `SNAPSHOT` file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FileList {
    format: u64,
    cut: Hex,
    created_ms: u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_catalog: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    part: Option<ClusterPart>,
    shards: Vec<ListedShard>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ListedShard {
    files: Vec<ListedFile>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ListedFile {
    name: String,
    bytes: u64,
}

impl Directory {
    /// Takes a snapshot of closed WAL segments, which must not be deleted during the call. None may
    /// [await its metadata](crate::Log::is_sealing). `is_cancelled` is checked before each file.
    ///
    /// Blocks on disk I/O, so it must not run on a core's thread.
    ///
    /// # Errors
    ///
    /// [`DirectoryError`]; the partial snapshot is removed.
    pub fn take_snapshot(
        &self,
        spec: &SnapshotSpec<'_>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(PathBuf, SnapshotInfo), DirectoryError> {
        assert_eq!(spec.files.len(), usize::from(self.shard_count()), "one file list per shard");
        let snapshots = self.snapshots_path();
        let path = snapshots.join(spec.name.as_str());
        if path.try_exists().map_err(io("stat", &path))? {
            return Err(DirectoryError::SnapshotPresent { path });
        }
        let partial = self.partial_snapshot_path(spec.name);
        remove_tree(&partial)?;
        create_directory(&partial)?;
        let result = self.write_snapshot(&partial, spec, is_cancelled).and_then(|info| {
            rename(&partial, &path)?;
            sync_directory(&snapshots)?;
            Ok((path, info))
        });
        if result.is_err() {
            // Return the original error even if the cleanup fails.
            let _ = remove_tree(&partial);
        }
        result
    }

    /// Links the segments into the directory `partial`, writes its metadata files, and syncs it.
    fn write_snapshot(
        &self,
        partial: &Path,
        spec: &SnapshotSpec<'_>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<SnapshotInfo, DirectoryError> {
        let has_catalog = spec.catalog.is_some();
        let has_quorum = spec.part.as_ref().is_some_and(|it| it.quorum.is_some());
        let mut list = FileList {
            format: if has_catalog || has_quorum { FORMAT } else { FIRST_FORMAT },
            has_catalog,
            cut: Hex(spec.cut.0),
            // TOML integers are signed.
            created_ms: spec.created_ms.min(i64::MAX.unsigned_abs()),
            part: spec.part.clone(),
            shards: Vec::new(),
        };
        for (index, names) in (0..self.shard_count()).zip(spec.files) {
            let (from, to) = (self.shard_path(index), shard_path(partial, index));
            std::fs::create_dir(&to).map_err(io("create", &to))?;
            let mut files = Vec::new();
            for name in names {
                if is_cancelled() {
                    return Err(DirectoryError::Cancelled { path: partial.to_owned() });
                }
                let bytes = link_or_copy(&from.join(name), &to.join(name))?;
                files.push(ListedFile { name: name.clone(), bytes });
            }
            sync_directory(&to)?;
            list.shards.push(ListedShard { files });
        }
        let digests = (0..self.shard_count()).map(|index| list.digest(partial, index));
        let manifest = self.manifest.with_digests(digests.collect::<Result<_, _>>()?);
        let manifest = manifest.with_token_secret(spec.token_key.secret());
        write_durably(&partial.join(MANIFEST), manifest.to_text().as_bytes())?;
        spec.catalog.map_or(Ok(()), |it| write_durably(&partial.join(CATALOG), it))?;
        write_durably(&partial.join(SNAPSHOT), to_sealed_toml(&list).as_bytes())?;
        sync_directory(partial)?;
        Ok(list.info())
    }

    /// Opens a snapshot read-only, for verification or restore. Only its
    /// [metadata files](super::SnapshotFiles::metadata) must be present.
    ///
    /// # Errors
    ///
    /// [`DirectoryError`] if one of those is missing or damaged.
    pub fn open_snapshot(path: &Path) -> Result<(Self, SnapshotInfo), DirectoryError> {
        let (manifest, list) = FileList::read(path)?;
        Ok((Self::from_manifest(path, manifest, None)?, list.info()))
    }

    /// Checks that a shard of a snapshot has the segments with which the snapshot was taken. Otherwise returns the
    /// path of one that is missing or has another size, or that of the shard.
    pub(crate) fn replaced_segment(&self, index: u16) -> Result<Option<PathBuf>, DirectoryError> {
        if !Self::is_snapshot(&self.path) {
            return Ok(None);
        }
        let ((_, list), shard) = (FileList::read(&self.path)?, self.shard_path(index));
        for file in &list.shards[usize::from(index)].files {
            let path = shard.join(&file.name);
            match path.metadata() {
                Ok(metadata) if metadata.len() == file.bytes => {}
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(io("stat", &path)(error));
                }
                _ => return Ok(Some(path)),
            }
        }
        let Some(digest) = self.manifest.digests.get(usize::from(index)) else { return Ok(None) };
        Ok((list.digest(&self.path, index)? != *digest).then_some(shard))
    }

    /// Returns true if the directory at `path` is a snapshot, even one that has lost its list of files.
    #[must_use]
    pub fn is_snapshot(path: &Path) -> bool {
        path.join(SNAPSHOT).exists()
            || read_manifest(path).is_ok_and(|it| it.is_some_and(|it| !it.digests.is_empty()))
    }

    /// Returns the names and creation times of the snapshots whose names start with `prefix`,
    /// sorted by name.
    #[must_use]
    pub fn list_snapshots(&self, prefix: &str) -> Vec<(SnapshotName, SystemTime)> {
        let entries = std::fs::read_dir(self.snapshots_path()).into_iter().flatten();
        let matching = entries.map_while(Result::ok).filter_map(|entry| {
            let name = SnapshotName::new(entry.file_name().to_str()?).ok()?;
            let created_at = entry.path().join(SNAPSHOT).metadata().ok()?.modified().ok()?;
            name.as_str().starts_with(prefix).then_some((name, created_at))
        });
        let mut matching: Vec<_> = matching.collect();
        matching.sort_by(|(a, _), (b, _)| a.as_str().cmp(b.as_str()));
        matching
    }

    /// Removes a snapshot. It is renamed to a partial snapshot first, so that the next startup
    /// completes an interrupted removal.
    pub fn remove_snapshot(&self, name: &SnapshotName) -> Result<(), DirectoryError> {
        let path = self.snapshots_path().join(name.as_str());
        let partial = self.partial_snapshot_path(name);
        match std::fs::rename(&path, &partial) {
            Ok(()) => remove_tree(&partial)?,
            // Even the longer name may need space. The snapshot stays listed while it has segments.
            Err(error) if crate::disk::is_out_of_space(&error) => {
                (0..self.shard_count()).try_for_each(|it| remove_tree(&shard_path(&path, it)))?;
                remove_tree(&path)?;
            }
            Err(error) => return Err(io("rename", &path)(error)),
        }
        // A file system may reuse the space only when the removal is durable.
        sync_directory(&self.snapshots_path())
    }

    fn partial_snapshot_path(&self, name: &SnapshotName) -> PathBuf {
        self.snapshots_path().join(format!("{}{PARTIAL_SUFFIX}", name.as_str()))
    }

    pub(super) fn remove_partial_snapshots(&self) {
        let Ok(entries) = std::fs::read_dir(self.snapshots_path()) else { return };
        for entry in entries.map_while(Result::ok) {
            let is_partial = entry.file_name().to_string_lossy().ends_with(PARTIAL_SUFFIX);
            // A failure is ignored: the leftover only blocks a new snapshot with the same name,
            // which then reports the error.
            if is_partial && remove_tree(&entry.path()).is_ok() {
                tracing::info!(path = %entry.path().display(), "removed an interrupted snapshot");
            }
        }
    }
}

impl FileList {
    /// Reads the manifest and the file list of a snapshot.
    pub(super) fn read(path: &Path) -> Result<(Manifest, Self), DirectoryError> {
        let absent = || DirectoryError::NoSnapshot { path: path.to_owned() };
        let name = path.join(SNAPSHOT);
        let file = match File::open(&name) {
            Err(reason) if reason.kind() == ErrorKind::NotFound => return Err(absent()),
            other => other.map_err(io("open", &name))?,
        };
        let mut text = Vec::new();
        file.take(FILE_LIST_BYTES_MAX).read_to_end(&mut text).map_err(io("read", &name))?;
        let list = Self::parse(&text).map_err(|error| error.with_path(path, &name))?;
        let manifest = read_manifest(path)?.ok_or_else(absent)?;
        if list.shards.len() != usize::from(manifest.shards) {
            let reason = "its shard count differs from the manifest".to_owned();
            return Err(DirectoryError::Damaged { path: name, reason });
        }
        Ok((manifest, list))
    }

    /// Returns the paths of the WAL segments relative to the snapshot, with their sizes.
    pub(super) fn files(&self) -> Vec<(String, u64)> {
        let mut files = Vec::new();
        for (name, shard) in (0..=u16::MAX).map(shard_name).zip(&self.shards) {
            files.extend(shard.files.iter().map(|it| (format!("{name}/{}", it.name), it.bytes)));
        }
        files
    }

    /// Returns a digest that identifies the segments of a shard of the snapshot at `snapshot`.
    fn digest(&self, snapshot: &Path, index: u16) -> Result<Hex, DirectoryError> {
        let mut digest = 0;
        for file in &self.shards[usize::from(index)].files {
            let (path, mut start) = (shard_path(snapshot, index).join(&file.name), Vec::new());
            let read =
                File::open(&path).and_then(|it| it.take(IDENTITY_BYTES).read_to_end(&mut start));
            read.map_err(io("read", &path))?;
            digest = xxh3_64_with_seed(&start, digest);
        }
        Ok(Hex(digest))
    }

    fn parse(bytes: &[u8]) -> Result<Self, ManifestError> {
        let list: Self = match unseal(bytes, FORMAT) {
            Err(ManifestError::Format(FIRST_FORMAT)) => unseal(bytes, FIRST_FORMAT),
            result => result,
        }?;
        // Reject path traversal: a listed name must refer to a file in the shard's directory.
        let is_safe_name = |file: &ListedFile| SnapshotName::new(&file.name).is_ok();
        if list.shards.iter().flat_map(|shard| &shard.files).all(is_safe_name) {
            Ok(list)
        } else {
            Err(ManifestError::Corrupt("it lists an invalid file name".to_owned()))
        }
    }

    pub(super) fn info(&self) -> SnapshotInfo {
        let files = || self.shards.iter().flat_map(|shard| &shard.files);
        SnapshotInfo {
            cut: Timestamp(self.cut.0),
            created_ms: self.created_ms,
            file_count: files().count(),
            bytes: files().map(|file| file.bytes).sum(),
            part: self.part.clone(),
            has_catalog: self.has_catalog,
        }
    }
}

/// Hard-links a file, or copies it if linking is not possible. Returns its size in bytes.
fn link_or_copy(from: &Path, to: &Path) -> Result<u64, DirectoryError> {
    match std::fs::hard_link(from, to) {
        Ok(()) => return to.metadata().map(|it| it.len()).map_err(io("stat", to)),
        Err(reason) => match Errno::from_io_error(&reason) {
            Some(Errno::XDEV | Errno::PERM | Errno::MLINK | Errno::NOTSUP) => {}
            _ => return Err(io("link", to)(reason)),
        },
    }
    let mut source = File::open(from).map_err(io("open", from))?;
    let mut copy = File::create_new(to).map_err(io("create", to))?;
    let bytes = io::copy(&mut source, &mut copy).map_err(io("write", to))?;
    copy.sync_all().map_err(io("sync", to))?;
    Ok(bytes)
}
