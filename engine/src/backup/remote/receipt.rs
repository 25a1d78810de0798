//! The names of snapshots in a store, and the receipts that say which ones are complete.
//!
//! ```text
//! format = 1
//! members = ["a", "b", "c"]       all that have a part of the snapshot
//! [[files]]
//! path = "shard-0000/0000000001.log"
//! bytes = 67108864
//! xxh3 = "0123456789abcdef0123456789abcdef"
//! # xxh3 = 0123456789abcdef
//! ```

use std::fmt;

use gridkv_storage::directory::{read_sealed, sealed};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::target::{Store, is_plain};

const FORMAT: u64 = 1;

const COMPLETE: &str = "complete";
const DAMAGED: &str = "damaged";

/// The label of a node without a cluster.
const ALONE: &str = "node";

/// Digits of a directory's id in the name of an owner.
const ID_DIGITS: usize = 12;

/// A snapshot in a store: the same for the parts of all members. Older ones sort first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotId {
    /// Its cut, in milliseconds since 1970.
    pub cut_ms: u64,
    /// Its name.
    pub name: String,
}

impl SnapshotId {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (name, cut_ms) = text.rsplit_once('.')?;
        let id = Self { cut_ms: cut_ms.parse().ok()?, name: name.to_owned() };
        (is_plain(text) && id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.name, self.cut_ms)
    }
}

/// The owner of the copies from a data directory. `member` is empty for a node without a cluster.
#[must_use]
pub fn owner(member: &str, directory_id: &str) -> String {
    let label = if member.is_empty() { ALONE.to_owned() } else { member_label(member) };
    format!("{label}-{directory_id:.ID_DIGITS$}")
}

/// The name of a member as a part of a key. Different names stay different.
fn member_label(name: &str) -> String {
    let label = |(at, byte): (usize, u8)| match byte {
        b'-' | b'.' if at > 0 => char::from(byte).to_string(),
        _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
        _ => format!("_{byte:02x}"),
    };
    name.bytes().enumerate().map(label).collect()
}

/// The part of a snapshot that one node has sent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SentPart {
    /// The snapshot.
    pub id: SnapshotId,
    /// The node: see [`owner`].
    pub owner: String,
    /// True when records were damaged before they were sent.
    pub is_damaged: bool,
}

impl SentPart {
    /// The [label](member_label) of the node.
    fn member(&self) -> &str {
        self.owner.rsplit_once('-').map_or(&self.owner, |(member, _)| member)
    }

    /// The key of one of its files.
    pub(super) fn key_of(&self, path: &str) -> String {
        format!("{}/{}/{path}", self.owner, self.id)
    }

    pub(super) fn receipt_key(&self) -> String {
        let folder = if self.is_damaged { DAMAGED } else { COMPLETE };
        format!("{folder}/{}/{}", self.id, self.owner)
    }

    /// Reads its receipt.
    ///
    /// # Errors
    ///
    /// The problem, in one line.
    pub fn receipt(&self, store: &dyn Store) -> Result<Receipt, String> {
        let key = self.receipt_key();
        Receipt::parse(&store.get(&key)?).map_err(|why| format!("{key} is damaged: {why}"))
    }

    /// Reads one of its files, and checks it.
    ///
    /// # Errors
    ///
    /// The problem, in one line.
    pub fn fetch(&self, store: &dyn Store, file: &SentFile) -> Result<Vec<u8>, String> {
        let key = self.key_of(&file.path);
        let bytes = store.get(&key)?;
        if SentFile::of(&file.path, &bytes) != *file {
            return Err(format!("{key} is damaged: it has changed since it was sent"));
        }
        Ok(bytes)
    }
}

/// All copies in a store that have a receipt, oldest first. Foreign files are passed over.
///
/// # Errors
///
/// The problem, in one line.
pub fn copies(store: &dyn Store) -> Result<Vec<SentPart>, String> {
    let mut copies = Vec::new();
    for (folder, is_damaged) in [(COMPLETE, false), (DAMAGED, true)] {
        copies.extend(store.list(folder)?.iter().filter_map(|path| {
            let (id, owner) = path.split_once('/').filter(|(_, owner)| is_plain(owner))?;
            Some(SentPart { id: SnapshotId::parse(id)?, owner: owner.to_owned(), is_damaged })
        }));
    }
    copies.sort_unstable();
    // A node that crashes before it notes an upload repeats it, and may find damage then.
    copies.dedup_by(|next, one| (&next.id, &next.owner) == (&one.id, &one.owner));
    Ok(copies)
}

/// What a node has sent of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Receipt {
    format: u64,
    /// Names of all members of its cluster; empty without one.
    pub members: Vec<String>,
    /// Its files.
    pub files: Vec<SentFile>,
}

/// A file of a snapshot, as it was sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SentFile {
    /// Its path within the snapshot.
    pub path: String,
    /// Its size.
    pub bytes: u64,
    xxh3: String,
}

impl SentFile {
    pub(super) fn of(path: &str, bytes: &[u8]) -> Self {
        let xxh3 = format!("{:032x}", xxh3_128(bytes));
        Self { path: path.to_owned(), bytes: bytes.len() as u64, xxh3 }
    }
}

impl Receipt {
    pub(super) const fn new(members: Vec<String>, files: Vec<SentFile>) -> Self {
        Self { format: FORMAT, members, files }
    }

    pub(super) fn to_text(&self) -> String {
        sealed(self)
    }

    pub(super) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let receipt: Self = read_sealed(bytes, FORMAT)?;
        // A restore writes to these paths.
        if receipt.files.iter().all(|file| file.path.split('/').all(is_plain)) {
            Ok(receipt)
        } else {
            Err("it lists a file outside of the snapshot".to_owned())
        }
    }

    /// The members of which there is no undamaged part of the snapshot `id` among the copies.
    #[must_use]
    pub fn lacking(&self, id: &SnapshotId, copies: &[SentPart]) -> Vec<&str> {
        let sound: Vec<&str> = copies
            .iter()
            .filter(|it| it.id == *id && !it.is_damaged)
            .map(SentPart::member)
            .collect();
        let names = self.members.iter().map(String::as_str);
        names.filter(|name| !sound.contains(&member_label(name).as_str())).collect()
    }
}
