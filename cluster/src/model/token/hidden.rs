//! The keys of *hidden records*, in which the engine stores its own data.
//!
//! ```text
//!  | 0xff "gridkv{" | tag, 2 | "}" | name |
//! ```
//!
//! A hidden record is versioned, replicated, expired, flushed and restored like any other. It is
//! not listed, counted as a key, reported as a change or evicted, and clients cannot name it.
//!
//! The tag is an ordinary hash tag that is chosen to hash to the record's slot, so the computation
//! of slots and tokens has no special case. The first byte of the name identifies the kind of
//! record: `r` is the saved reply of an exactly-once request, `p` a page of a collection, `o` the
//! *owner* record that leads from pages to their collection, and `t` a *lane* of two-phase commit.

use std::ops::Range;

use super::{SLOT_BITS, Slot, crc16, hash_tag};
use crate::model::mutation::ValueType;

/// The prefix of all hidden keys. It is not valid UTF-8.
pub const PREFIX: &[u8; 8] = b"\xffgridkv{";

/// The first byte of the name of an owner record.
pub const OWNER: u8 = b'o';
/// The key and value of an owner record are padded to a multiple of this many bytes, so that an
/// index without keys can rule out almost all other records.
pub const OWNER_BYTES_UNIT: usize = 97;
/// The length of the key of a page. It ends with the page's number, of four bytes.
pub const PAGE_KEY_BYTES: usize = 28;
/// Set in the first byte of the root of a collection that has pages.
pub const PAGED: u8 = 0x80;
/// The position at which such a root has the total length of its pages.
const PAGE_BYTES_OFFSET: usize = 25;
/// The length of the fixed part of the paging state, which follows the first byte of such a root.
pub const PAGING_BYTES: usize = 44;

/// The first byte of the name of a lane.
pub const LANE: u8 = b't';

/// Returns true if `key` is that of a lane, whose contents are specific to its shard.
#[must_use]
pub fn is_lane(key: &[u8]) -> bool {
    is_hidden(key) && key.get(PREFIX.len() + 3) == Some(&LANE)
}

/// Returns true if `key` is that of an owner record.
#[must_use]
#[inline]
pub fn is_owner(key: &[u8]) -> bool {
    is_hidden(key) && key.get(PREFIX.len() + 3) == Some(&OWNER)
}

/// Returns true if the value of a client's key is incomplete without hidden records.
#[must_use]
#[inline]
pub fn has_pages(value_type: ValueType, value: &[u8]) -> bool {
    value_type == ValueType::Collection && value.first().is_some_and(|kind| kind & PAGED != 0)
}

/// Returns the total length of the pages of a client's value, as its root states it.
#[must_use]
#[inline]
pub fn page_bytes(value_type: ValueType, value: &[u8]) -> u64 {
    let rest = value.get(PAGE_BYTES_OFFSET..).filter(|_| has_pages(value_type, value));
    rest.and_then(<[u8]>::first_chunk).map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// Returns the location of the metadata in the root of a collection, or `None` if the root is truncated.
#[must_use]
#[inline]
pub fn meta_range(root: &[u8]) -> Option<Range<usize>> {
    let counted = |at: usize| Some(at + 1..at + 1 + usize::from(*root.get(at)?));
    let at = if root.first()? & PAGED == 0 { 1 } else { counted(1 + PAGING_BYTES)?.end };
    counted(at).filter(|meta| meta.end <= root.len())
}

/// Returns true if `key` is reserved for a hidden record.
#[must_use]
#[inline]
pub fn is_hidden(key: &[u8]) -> bool {
    key.first_chunk() == Some(PREFIX)
}

/// Returns the slot of a hidden key, or `None` for any other key.
#[must_use]
pub fn slot_of(key: &[u8]) -> Option<Slot> {
    is_hidden(key).then(|| Slot::for_tag(hash_tag(key)))
}

/// Returns the key of the hidden record `name` in `slot`.
#[must_use]
pub fn key(slot: Slot, name: &[u8]) -> Vec<u8> {
    [&slot_prefix(slot), name].concat()
}

/// Returns the bytes that precede the name in the hidden keys of `slot`.
#[must_use]
pub fn slot_prefix(slot: Slot) -> [u8; 11] {
    let mut prefix = [b'}'; _];
    prefix[..8].copy_from_slice(PREFIX);
    prefix[8..10].copy_from_slice(&tag(slot));
    prefix
}

/// Returns the key of the saved reply of the request `id` on `user_key`, in the `slot` of that key. The
/// hash is cryptographic, so that a client cannot reach the saved reply of another key.
#[must_use]
pub fn saved_reply_key(slot: Slot, user_key: &[u8], id: u128) -> Vec<u8> {
    let mut name = [b'r'; 17];
    let hash = blake3::Hasher::new().update(&id.to_le_bytes()).update(user_key).finalize();
    name[1..].copy_from_slice(&hash.as_bytes()[..16]);
    key(slot, &name)
}

fn tag(slot: Slot) -> [u8; 2] {
    // Four CRCs map to each slot.
    let mut tags = (0..4).map(|high| crc16::preimage(high << SLOT_BITS | slot.number()));
    tags.find(|tag| !tag.contains(&b'}')).expect("every slot has a tag without a closing brace")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_key_is_in_its_slot() {
        for slot in Slot::all() {
            let key = key(slot, b"{name}");
            assert!(is_hidden(&key) && !is_hidden(&key[1..]) && !is_hidden(&key[..7]));
            assert_eq!(slot_of(&key), Some(slot));
        }
    }
}
