//! Hash deltas: the difference between two versions of a hash, which is sent in place of the new
//! version.
//!
//! ```text
//!  0                  8           10           18             26         34
//!  | base's timestamp | its node  | XXH3 of    | key's expiry | set len  | set fields | removed fields |
//!                                   the result
//! ```
//!
//! Both groups of fields are encoded as hashes. The delta is the value of a mutation that has the
//! key, version and expiry of the new record.

use std::rc::Rc;

use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use super::{Edit, Field, Fields, decode_expiry, encode_expiry};
use crate::model::{NodeId, Timestamp, Version};
use crate::mutation::{self, Archive, Mutation, ValueType};

/// Hashes up to this size are always sent in full, because the rest of a message costs as much.
const SMALL_BYTES_MAX: usize = 4 << 10;

/// Returns the value of a record if it is a hash large enough to benefit from a delta.
#[must_use]
pub fn large_hash<'a>(record: &Mutation<'a>) -> Option<&'a [u8]> {
    record.value.filter(|it| record.value_type == ValueType::Hash && it.len() > SMALL_BYTES_MAX)
}

/// Encodes the delta from `base` to `new`. Returns `None` unless both are large hashes and the
/// delta is at most half the size of the new value.
#[must_use]
pub fn encode(base: &Mutation<'_>, new: &Mutation<'_>) -> Option<Archive> {
    let (old, value) = (Fields::new(large_hash(base)?), large_hash(new)?);
    let (mut set, mut removed, mut old) = (Vec::new(), Vec::new(), old.stored().peekable());
    let name_only = |field| Edit::Set(Field { value: &[], expires_at: None, ..field });
    for field in Fields::new(value).stored() {
        if old.next_if_eq(&field).is_some() {
            continue;
        }
        removed
            .extend(std::iter::from_fn(|| old.next_if(|it| it.name < field.name)).map(name_only));
        if old.next_if(|it| it.name == field.name) != Some(field) {
            set.push(Edit::Set(field));
        }
    }
    removed.extend(old.map(name_only));
    let mut delta = base.version.timestamp.0.to_le_bytes().to_vec();
    delta.extend(base.version.node.0.to_le_bytes());
    delta.extend(xxh3_64(value).to_le_bytes());
    delta.extend(encode_expiry(Fields::new(value).key_expiry(None)).to_le_bytes());
    let mut fields = Vec::new();
    Fields::default().write(&set, None, None, &mut fields);
    delta.extend((fields.len() as u64).to_le_bytes());
    Fields::default().write(&removed, None, None, &mut fields);
    delta.extend(fields);
    let is_worthwhile = delta.len() <= value.len() / 2;
    is_worthwhile.then(|| Rc::new(mutation::encode(&Mutation { value: Some(&delta), ..*new })))
}

/// Applies a delta and returns the new value. Returns `None` if the delta was not computed from
/// `base` or the result fails its checksum.
#[must_use]
pub fn apply(base: &Mutation<'_>, delta: &[u8]) -> Option<Vec<u8>> {
    let (timestamp, rest) = delta.split_first_chunk()?;
    let (node, rest) = rest.split_first_chunk()?;
    let (numbers, fields) = rest.split_at_checked(24)?;
    let [checksum, key_expiry, set_len] =
        [0, 1, 2].map(|index| u64::from_le_bytes(numbers.as_chunks().0[index]));
    let timestamp = Timestamp(u64::from_le_bytes(*timestamp));
    if base.version != (Version { timestamp, node: NodeId(u16::from_le_bytes(*node)) }) {
        return None;
    }
    let (set, removed) = fields.split_at_checked(set_len.try_into().ok()?)?;
    let removed = Fields::new(removed).stored().map(|field| Edit::Remove(field.name));
    let mut edits: SmallVec<[_; 8]> =
        Fields::new(set).stored().map(Edit::Set).chain(removed).collect();
    Edit::normalize(&mut edits);
    let mut value = Vec::new();
    Fields::new(large_hash(base)?).write(&edits, decode_expiry(key_expiry), None, &mut value);
    (xxh3_64(&value) == checksum).then_some(value)
}
