//! The names of snapshots in a remote store, and the manifests that mark them as complete.
//!
//! ```text
//! format = 2                      1 without shared segments
//! members = ["a", "b", "c"]       every member of the cluster
//! [[files]]
//! path = "shard-0000/0000000001.log"
//! bytes = 67108864
//! xxh3 = "0123456789abcdef0123456789abcdef"      of the bytes in the store
//! gap = [1048576, 67104768]       only for a shared segment: the range that is left out
//! # xxh3 = 0123456789abcdef
//! ```

use std::fmt;
use std::ops::Range;

use gridkv_storage::directory::{from_sealed_toml, to_sealed_toml};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::target::{Failure, RESPONSE_BYTES_MAX, Store, StoreError, StoreResult};
use crate::config::snapshot_target::is_safe_component;

const FORMAT_VERSION: u64 = 2;
const FIRST_FORMAT_VERSION: u64 = 1;

/// The folder of an owner's shared segments. It is not a valid [`SnapshotId`].
const SEGMENTS_FOLDER: &str = "segments";

pub(super) const COMPLETE_FOLDER: &str = "complete";
pub(super) const DAMAGED_FOLDER: &str = "damaged";

/// The suffix of a file's second key. Each replacement takes the key that is not in use.
pub(super) const SPARE_SUFFIX: &str = ".new";

/// The label of a standalone node.
const STANDALONE_LABEL: &str = "node";

/// Number of digits of the directory ID in an owner name.
const ID_DIGITS: usize = 12;

/// The ID of a snapshot in a store, shared by the parts of all members. Older snapshots sort first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SnapshotId {
    /// The cut, as a Unix time in milliseconds.
    pub cut_ms: u64,
    /// The name of the snapshot.
    pub name: String,
}

impl SnapshotId {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (name, cut_ms) = text.rsplit_once('.')?;
        let id = Self { cut_ms: cut_ms.parse().ok()?, name: name.to_owned() };
        (is_safe_component(text) && id.to_string() == text).then_some(id)
    }
}

impl TryFrom<String> for SnapshotId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or("expected NAME.CUT")
    }
}

impl From<SnapshotId> for String {
    fn from(id: SnapshotId) -> Self {
        id.to_string()
    }
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.name, self.cut_ms)
    }
}

/// Returns the owner name for uploads from a data directory. `member` is empty for a standalone
/// node.
pub fn owner(member: &str, directory_id: &str) -> String {
    let label = if member.is_empty() { STANDALONE_LABEL.to_owned() } else { member_label(member) };
    format!("{label}-{directory_id:.ID_DIGITS$}")
}

/// Escapes a member name for use in a key. Distinct names stay distinct.
fn member_label(name: &str) -> String {
    let escape = |(index, byte): (usize, u8)| match byte {
        b'-' | b'.' if index > 0 => char::from(byte).to_string(),
        _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
        _ => format!("_{byte:02x}"),
    };
    name.bytes().enumerate().map(escape).collect()
}

/// The part of a snapshot that one node has uploaded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UploadedPart {
    /// The snapshot.
    pub id: SnapshotId,
    /// The node that uploaded it. See [`owner`].
    pub owner: String,
    /// True if records were already damaged before the upload.
    pub is_damaged: bool,
    /// True if its owner has found a file missing or damaged in the store, and has not replaced it.
    pub has_bad_files: bool,
}

impl UploadedPart {
    pub(super) const fn new(id: SnapshotId, owner: String) -> Self {
        Self { id, owner, is_damaged: false, has_bad_files: false }
    }

    /// Returns true if no damage is known.
    #[must_use]
    pub const fn is_intact(&self) -> bool {
        !self.is_damaged && !self.has_bad_files
    }

    /// Returns the first digits of the ID of the node's data directory.
    pub(super) fn directory(&self) -> &str {
        self.owner.rsplit_once('-').map_or(&self.owner, |(_, directory)| directory)
    }

    /// Returns the [label](member_label) of the node.
    fn member(&self) -> &str {
        self.owner.rsplit_once('-').map_or(&self.owner, |(member, _)| member)
    }

    /// Returns true if the data directory with this ID has uploaded the part.
    pub(super) fn is_from(&self, directory_id: &str) -> bool {
        self.owner.ends_with(&format!("-{directory_id:.ID_DIGITS$}"))
    }

    /// Returns the first key of one of its files.
    pub(super) fn key_of(&self, file: &UploadedFile) -> String {
        match file.gap {
            Some(_) => format!("{}/{SEGMENTS_FOLDER}/{}.log", self.owner, file.xxh3),
            None => format!("{}/{}/{}", self.owner, self.id, file.path),
        }
    }

    pub(super) fn manifest_key(&self) -> String {
        let folder = if self.is_damaged { DAMAGED_FOLDER } else { COMPLETE_FOLDER };
        format!("{folder}/{}/{}", self.id, self.owner)
    }

    /// Downloads and parses the part's manifest.
    pub fn manifest(&self, store: &dyn Store) -> StoreResult<UploadManifest> {
        let key = self.manifest_key();
        UploadManifest::parse(&store.get(&key)?).map_err(|reason| damaged(&key, &reason))
    }

    /// Downloads one of the part's files without its gap, and verifies its checksum.
    pub fn fetch(&self, store: &dyn Store, file: &UploadedFile) -> StoreResult<Vec<u8>> {
        let key = self.key_of(file);
        let (bytes, _) = read_file(store, &key, &file.xxh3, false)?;
        if bytes.len() as u64 != file.stored_bytes() {
            return Err(damaged(&key, "its manifest has another size"));
        }
        Ok(bytes)
    }

    /// Downloads whatever the store has for a damaged file, if that has the right size.
    pub fn salvage(&self, store: &dyn Store, file: &UploadedFile) -> Option<Vec<u8>> {
        let get = |is_spare| store.get(&stored_key(&self.key_of(file), is_spare)).ok();
        [false, true].into_iter().filter_map(get).find(|it| it.len() as u64 == file.stored_bytes())
    }
}

fn damaged(key: &str, reason: &str) -> StoreError {
    StoreError::new(Failure::Damaged, format!("{key} is damaged: {reason}"))
}

/// Returns the first or the second key of a file.
pub(super) fn stored_key(key: &str, is_spare: bool) -> String {
    format!("{key}{}", if is_spare { SPARE_SUFFIX } else { "" })
}

/// Downloads the copy of a file that has the checksum `xxh3`. Also returns true if it has the second key.
pub(super) fn read_file(
    store: &dyn Store,
    key: &str,
    xxh3: &str,
    prefers_spare: bool,
) -> StoreResult<(Vec<u8>, bool)> {
    let read = |is_spare| {
        let key = stored_key(key, is_spare);
        let bytes = Some(store.get(&key)?).filter(|it| checksum(it) == xxh3);
        Ok((bytes.ok_or_else(|| damaged(&key, "it has changed since the upload"))?, is_spare))
    };
    read(prefers_spare).or_else(|first: StoreError| match first.failure {
        Failure::Absent | Failure::Damaged => read(!prefers_spare)
            .map_err(|second| if second.failure == Failure::Absent { first } else { second }),
        Failure::Unavailable | Failure::Throttled | Failure::Refused => Err(first),
    })
}

/// The manifest of the files that a node has uploaded for a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UploadManifest {
    format: u64,
    /// The names of all members of the cluster. Empty for a standalone node.
    pub members: Vec<String>,
    /// The uploaded files.
    pub files: Vec<UploadedFile>,
}

/// An uploaded file of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UploadedFile {
    /// The path within the snapshot.
    pub path: String,
    /// The size in bytes.
    pub bytes: u64,
    pub(super) xxh3: String,
    /// The start and the end of the unused range of a shared segment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    gap: Option<(u64, u64)>,
}

pub(super) fn checksum(bytes: &[u8]) -> String {
    format!("{:032x}", xxh3_128(bytes))
}

impl UploadedFile {
    pub(super) fn new(path: &str, bytes: &[u8]) -> Self {
        Self { path: path.to_owned(), bytes: bytes.len() as u64, xxh3: checksum(bytes), gap: None }
    }

    /// Describes a shared segment. `stored` is its contents without the range `gap`.
    pub(super) fn segment(path: &str, stored: &[u8], gap: Range<usize>) -> Self {
        let bytes = (stored.len() + gap.len()) as u64;
        Self { bytes, gap: Some((gap.start as u64, gap.end as u64)), ..Self::new(path, stored) }
    }

    /// Returns true if these bytes are the file without its gap.
    #[must_use]
    pub fn matches(&self, stored: &[u8]) -> bool {
        checksum(stored) == self.xxh3
    }

    /// Returns the size of the file in the store, in bytes.
    pub fn stored_bytes(&self) -> u64 {
        self.bytes - self.gap.map_or(0, |(start, end)| end - start)
    }

    /// Returns the range of offsets that the store leaves out. A copy has zeros there.
    pub fn gap(&self) -> Range<u64> {
        self.gap.map_or(0..0, |(start, end)| start..end)
    }

    /// A restore writes to the path, so it must not escape its directory.
    fn is_valid(&self) -> bool {
        self.path.split('/').chain([self.xxh3.as_str()]).all(is_safe_component)
            && self.bytes <= RESPONSE_BYTES_MAX as u64
            && self.gap.is_none_or(|(start, end)| start <= end && end <= self.bytes)
    }
}

impl UploadManifest {
    pub(super) const fn new(members: Vec<String>, files: Vec<UploadedFile>) -> Self {
        Self { format: FORMAT_VERSION, members, files }
    }

    pub(super) fn to_text(&self) -> String {
        to_sealed_toml(self)
    }

    pub(super) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let manifest: Self = from_sealed_toml(bytes, FIRST_FORMAT_VERSION)
            .or_else(|_| from_sealed_toml(bytes, FORMAT_VERSION))?;
        if manifest.files.iter().all(UploadedFile::is_valid) {
            Ok(manifest)
        } else {
            Err("it lists a file outside of the snapshot".to_owned())
        }
    }

    /// Returns the members that have no intact part of the snapshot `id` among the given parts.
    pub fn missing_members(&self, id: &SnapshotId, parts: &[UploadedPart]) -> Vec<&str> {
        let intact = parts.iter().filter(|it| it.id == *id && it.is_intact());
        let intact: Vec<&str> = intact.map(UploadedPart::member).collect();
        let names = self.members.iter().map(String::as_str);
        names.filter(|name| !intact.contains(&member_label(name).as_str())).collect()
    }
}
