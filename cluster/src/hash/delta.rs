//! Hash deltas: the difference between two versions of a hash, which is sent in place of the new
//! version.
//!
//! ```text
//!  0                8           10            18           26        34
//!  | base timestamp | base node | result XXH3 | key expiry | set len | set | removed |
//! ```
//!
//! Integers are little-endian. The set and the removed fields are each encoded as a hash. The delta
//! is the value of a mutation that has the key, version and expiry of the new record.

use std::rc::Rc;

use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use super::{Edit, Field, Fields, decode_expiry, encode_expiry};
use crate::model::{NodeId, Timestamp, Version};
use crate::mutation::{self, Archive, Mutation, ValueType};
use crate::time::WallTime;
use crate::wire::take;

/// Hashes up to this size are always sent in full, because the rest of a message costs as much.
const SMALL_BYTES_MAX: usize = 4 << 10;

struct DeltaHeader {
    base: Version,
    checksum: u64,
    key_expiry: Option<WallTime>,
    set_len: usize,
}

impl DeltaHeader {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = self.base.timestamp.0.to_le_bytes().to_vec();
        bytes.extend(self.base.node.0.to_le_bytes());
        bytes.extend(self.checksum.to_le_bytes());
        bytes.extend(encode_expiry(self.key_expiry).to_le_bytes());
        bytes.extend((self.set_len as u64).to_le_bytes());
        bytes
    }

    /// Parses the header and advances `rest` past it.
    fn decode(rest: &mut &[u8]) -> Option<Self> {
        let timestamp = Timestamp(u64::from_le_bytes(take(rest)?));
        let node = NodeId(u16::from_le_bytes(take(rest)?));
        let checksum = u64::from_le_bytes(take(rest)?);
        let key_expiry = decode_expiry(u64::from_le_bytes(take(rest)?));
        let set_len = usize::try_from(u64::from_le_bytes(take(rest)?)).ok()?;
        Some(Self { base: Version { timestamp, node }, checksum, key_expiry, set_len })
    }
}

/// Returns the value of a record if it is a hash large enough to benefit from a delta.
pub fn large_hash<'a>(record: &Mutation<'a>) -> Option<&'a [u8]> {
    record.value.filter(|it| record.value_type == ValueType::Hash && it.len() > SMALL_BYTES_MAX)
}

/// Encodes the delta from `base` to `new`. Returns `None` unless both are large hashes and the
/// delta is at most half the size of the new value.
#[must_use]
pub fn encode(base: &Mutation<'_>, new: &Mutation<'_>) -> Option<Archive> {
    let mut old = Fields::new(large_hash(base)?).stored().peekable();
    let value = large_hash(new)?;
    let (mut set, mut removed) = (Vec::new(), Vec::new());
    let name_only = |field| Edit::Set(Field { value: &[], expires_at: None, ..field });
    // Both hashes are sorted by name, so one merge finds all differences.
    for field in Fields::new(value).stored() {
        // Fast path: most fields are unchanged.
        if old.next_if_eq(&field).is_some() {
            continue;
        }
        while let Some(dropped) = old.next_if(|it| it.name < field.name) {
            removed.push(name_only(dropped));
        }
        // The fast path misses an unchanged field that follows a removed one.
        if old.next_if(|it| it.name == field.name) != Some(field) {
            set.push(Edit::Set(field));
        }
    }
    removed.extend(old.map(name_only));
    let mut fields = Vec::new();
    Fields::default().write(&set, None, None, &mut fields);
    let header = DeltaHeader {
        base: base.version,
        checksum: xxh3_64(value),
        key_expiry: Fields::new(value).key_expiry(None),
        set_len: fields.len(),
    };
    Fields::default().write(&removed, None, None, &mut fields);
    let mut delta = header.encode();
    delta.extend(fields);
    let is_worthwhile = delta.len() <= value.len() / 2;
    is_worthwhile.then(|| Rc::new(mutation::encode(&Mutation { value: Some(&delta), ..*new })))
}

/// Applies a delta and returns the new value. Returns `None` if the delta was not computed from
/// `base` or the result fails its checksum.
#[must_use]
pub fn apply(base: &Mutation<'_>, mut delta: &[u8]) -> Option<Vec<u8>> {
    let header = DeltaHeader::decode(&mut delta)?;
    if header.base != base.version {
        return None;
    }
    let (set, removed) = delta.split_at_checked(header.set_len)?;
    let removed = Fields::new(removed).stored().map(|field| Edit::Remove(field.name));
    let mut edits: SmallVec<[_; 8]> =
        Fields::new(set).stored().map(Edit::Set).chain(removed).collect();
    Edit::normalize(&mut edits);
    let mut value = Vec::new();
    Fields::new(large_hash(base)?).write(&edits, header.key_expiry, None, &mut value);
    (xxh3_64(&value) == header.checksum).then_some(value)
}
