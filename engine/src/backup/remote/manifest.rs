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

use gridkv_storage::directory::{ClusterPart, SnapshotFiles, from_sealed_toml, to_sealed_toml};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::target::{RESPONSE_BYTES_MAX, Store};
use crate::config::snapshot_target::is_safe_component;

const FORMAT_VERSION: u64 = 2;
const FIRST_FORMAT_VERSION: u64 = 1;

/// The folder of an owner's shared segments. It is not a valid [`SnapshotId`].
pub(super) const SEGMENTS_FOLDER: &str = "segments";

const COMPLETE_FOLDER: &str = "complete";
const DAMAGED_FOLDER: &str = "damaged";

/// The label of a standalone node.
const STANDALONE_LABEL: &str = "node";

/// Number of digits of the directory ID in an owner name.
const ID_DIGITS: usize = 12;

/// The ID of a snapshot in a store, shared by the parts of all members. Older snapshots sort first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
}

impl UploadedPart {
    /// Returns the [label](member_label) of the node.
    fn member(&self) -> &str {
        self.owner.rsplit_once('-').map_or(&self.owner, |(member, _)| member)
    }

    /// Returns true if the data directory with this ID has uploaded the part.
    pub(super) fn is_from(&self, directory_id: &str) -> bool {
        self.owner.ends_with(&format!("-{directory_id:.ID_DIGITS$}"))
    }

    /// Returns the key of a file that belongs to this part alone.
    pub(super) fn file_key(&self, path: &str) -> String {
        format!("{}/{}/{path}", self.owner, self.id)
    }

    /// Returns the key of a shared segment of the owner.
    pub(super) fn segment_key(&self, name: &str) -> String {
        format!("{}/{SEGMENTS_FOLDER}/{name}", self.owner)
    }

    pub(super) fn manifest_key(&self) -> String {
        let folder = if self.is_damaged { DAMAGED_FOLDER } else { COMPLETE_FOLDER };
        format!("{folder}/{}/{}", self.id, self.owner)
    }

    /// Downloads and parses the part's manifest.
    pub fn manifest(&self, store: &dyn Store) -> Result<UploadManifest, String> {
        let key = self.manifest_key();
        UploadManifest::parse(&store.get(&key)?)
            .map_err(|reason| format!("{key} is damaged: {reason}"))
    }

    /// Downloads one of the part's files without its gap, and verifies its checksum.
    pub fn fetch(&self, store: &dyn Store, file: &UploadedFile) -> Result<Vec<u8>, String> {
        let key = file
            .segment_name()
            .map_or_else(|| self.file_key(&file.path), |it| self.segment_key(&it));
        let bytes = store.get(&key)?;
        if bytes.len() as u64 != file.stored_bytes() || checksum(&bytes) != file.xxh3 {
            return Err(format!("{key} is damaged: it has changed since the upload"));
        }
        Ok(bytes)
    }
}

/// Lists all parts in a store that have a manifest, oldest first. Ignores unrelated files.
pub fn list_parts(store: &dyn Store) -> Result<Vec<UploadedPart>, String> {
    let mut parts = Vec::new();
    for (folder, is_damaged) in [(COMPLETE_FOLDER, false), (DAMAGED_FOLDER, true)] {
        parts.extend(store.list(folder)?.iter().filter_map(|path| {
            let (id, owner) = path.split_once('/').filter(|(_, owner)| is_safe_component(owner))?;
            Some(UploadedPart { id: SnapshotId::parse(id)?, owner: owner.to_owned(), is_damaged })
        }));
    }
    parts.sort_unstable();
    // An upload that is repeated after a crash may find damage only the second time.
    parts.dedup_by(|next, previous| (&next.id, &next.owner) == (&previous.id, &previous.owner));
    Ok(parts)
}

/// Returns true if the undamaged parts of the snapshot `id` among `parts` are those of all members,
/// or of a quorum of each slot. Downloads up to two small files for each part.
///
/// # Errors
///
/// Fails if the store cannot be read.
pub fn is_complete(
    store: &dyn Store,
    id: &SnapshotId,
    parts: &[UploadedPart],
) -> Result<bool, String> {
    let file_list = SnapshotFiles::FILE_LIST;
    let mut claims = Vec::new();
    for part in parts.iter().filter(|it| it.id == *id && !it.is_damaged) {
        let Ok(manifest) = UploadManifest::parse(&store.get(&part.manifest_key())?) else {
            return Ok(false);
        };
        if manifest.missing_members(id, parts).is_empty() {
            return Ok(true);
        }
        if manifest.files.iter().any(|it| it.path == file_list) {
            claims.extend(ClusterPart::parse(&store.get(&part.file_key(file_list))?));
        }
    }
    Ok(ClusterPart::count_slots_without_quorum(&claims.iter().collect::<Vec<_>>()) == Some(0))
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
    xxh3: String,
    /// The start and the end of the unused range of a shared segment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    gap: Option<(u64, u64)>,
}

fn checksum(bytes: &[u8]) -> String {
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

    /// Returns the name of a shared segment in its folder, or `None` for any other file.
    pub(super) fn segment_name(&self) -> Option<String> {
        self.gap.map(|_| format!("{}.log", self.xxh3))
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

    /// Returns the names of the shared segments.
    pub(super) fn segment_names(&self) -> impl Iterator<Item = String> {
        self.files.iter().filter_map(UploadedFile::segment_name)
    }

    /// Returns the members that have no undamaged part of the snapshot `id` among the given parts.
    pub fn missing_members(&self, id: &SnapshotId, parts: &[UploadedPart]) -> Vec<&str> {
        let intact = parts.iter().filter(|it| it.id == *id && !it.is_damaged);
        let intact: Vec<&str> = intact.map(UploadedPart::member).collect();
        let names = self.members.iter().map(String::as_str);
        names.filter(|name| !intact.contains(&member_label(name).as_str())).collect()
    }
}
