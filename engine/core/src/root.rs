//! The root record of a collection, its owner record, and the keys of its pages.
//!
//! ```text
//!  root    | kind, 1 | paging | length, 1 | metadata | present, 1 | detached | parts | padding | content |
//!  paging  | ID, 12 | creation, 8 | page count, 4 | bytes, 8 | trunk, 12 | length, 1 | free pages |
//!  part    | entry count, 4 | length, 2 | top node |
//!  content | timestamp, 8 | node, 2 |
//!  owner   | page count, 4 | length, 4 | key of the root | padding |
//! ```
//!
//! Integers are little-endian. `paging` is present if the kind has the bit [`PAGED`], and the link
//! `detached` if `present` has `DETACHED`. Its other bits stand for the parts. The hidden
//! name of a page is `p`, the ID and the page number. That of the owner is `o` and the ID.
//!
//! Consumer groups and the sweep rewrite a root without changing what `WATCH` and client-side caches
//! observe. Only such a write sets `MAINTAINED` in `present`, and appends the `content_version`.

use std::ops::Range;

use gridkv_cluster::model::field_expiries::{HASH_KIND, root_expiries_offset};
use gridkv_cluster::model::token::hidden::{self, OWNER, OWNER_BYTES_UNIT, PAGED, meta_range};
use gridkv_cluster::{Mutation, NodeId, Slot, Timestamp, Token, ValueType, Version, WallTime};
use gridkv_storage::Record;

/// The bit that announces the link to the detached pages of a root.
pub(crate) const DETACHED: u8 = 0x80;

/// The bit that announces the content version of a root.
pub(crate) const MAINTAINED: u8 = 0x40;
pub(crate) const CONTENT_VERSION_BYTES: usize = 10;

/// The part of a large hash that lists the fields with an expiry.
pub(crate) const HASH_EXPIRIES_PART: usize = 1;

/// The type of a collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the Redis types of the same name")]
pub enum Kind {
    List = 1,
    Set,
    SortedSet,
    Stream,
    Hash,
    String,
}

const _: () = assert!(Kind::Hash as u8 == HASH_KIND);

impl Kind {
    /// All kinds, in the order of their numbers.
    pub const ALL: [Self; 6] =
        [Self::List, Self::Set, Self::SortedSet, Self::Stream, Self::Hash, Self::String];

    /// Returns the kind of the collection that has this root record.
    #[inline]
    pub fn of(root: &[u8]) -> Option<Self> {
        Self::ALL.get(usize::from(root.first()? & !PAGED).checked_sub(1)?).copied()
    }

    /// Returns the Redis name of the type.
    pub const fn name(self) -> &'static str {
        ["list", "set", "zset", "stream", "hash", "string"][self as usize - 1]
    }
}

/// Returns the Redis name of the type of any value.
pub fn type_name(value_type: ValueType, value: &[u8]) -> &'static str {
    let kind = Kind::of(value).filter(|_| value_type == ValueType::Collection);
    kind.map_or_else(|| value_type.name(), Kind::name)
}

/// Identifies the pages of a collection. An ID is in use while its owner record exists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id {
    /// The token of the key under which the pages were created. It determines their slot.
    pub(crate) token: u64,
    pub(crate) serial: u32,
}

pub(crate) type PageKey = [u8; hidden::PAGE_KEY_BYTES];

impl Id {
    fn take(bytes: &mut &[u8]) -> Option<Self> {
        let token = u64::from_le_bytes(take(bytes)?);
        Some(Self { token, serial: u32::from_le_bytes(take(bytes)?) })
    }

    /// Returns the ID in the hidden key of a page or an owner.
    pub(crate) fn of_key(key: &[u8]) -> Option<Self> {
        let [b'p' | OWNER, name @ ..] = key.get(11..)? else { return None };
        Self::take(&mut &*name)
    }

    /// Returns the ID that a value has if it is the root of pages. Nothing else of it is checked.
    pub(crate) fn of_root(value: &[u8]) -> Option<Self> {
        Self::take(&mut value.get(1..)?)
    }

    /// Returns the prefixes of the keys of its pages and of its owner.
    pub(crate) fn key_prefixes(self) -> [Vec<u8>; 2] {
        [self.page_key(0), self.owner_key()].map(|key| key[..24].to_vec())
    }

    pub(crate) fn is_page_key(key: &[u8]) -> bool {
        hidden::is_hidden(key) && key.get(11) == Some(&b'p')
    }

    /// Returns what orders the keys of pages by collection and number, or `None` for another key.
    #[inline]
    pub(crate) fn page_order(key: &[u8]) -> Option<([u8; 12], u32)> {
        let (rest, number) = key.split_last_chunk().filter(|_| Self::is_page_key(key))?;
        Some((*rest.last_chunk()?, u32::from_le_bytes(*number)))
    }

    #[inline]
    pub(crate) fn slot_of(key: &PageKey) -> Slot {
        Token(Self::take(&mut &key[12..]).unwrap_or_default().token).slot()
    }

    pub(crate) fn page_key(self, number: u32) -> PageKey {
        let mut key = [b'p'; _];
        key[..11].copy_from_slice(&hidden::slot_prefix(Token(self.token).slot()));
        key[12..20].copy_from_slice(&self.token.to_le_bytes());
        key[20..24].copy_from_slice(&self.serial.to_le_bytes());
        key[24..].copy_from_slice(&number.to_le_bytes());
        key
    }

    /// Returns the key of another page of the same collection. That is cheaper than [`Id::page_key`].
    #[inline]
    pub(crate) fn sibling_key(mut key: PageKey, number: u32) -> PageKey {
        key[24..].copy_from_slice(&number.to_le_bytes());
        key
    }

    pub(crate) fn owner_key(self) -> PageKey {
        let mut key = self.page_key(0);
        key[11] = OWNER;
        key
    }

    /// Returns the keys to delete for some of its `page_count` pages. The owner follows the last page.
    pub(crate) fn keys(
        self,
        numbers: Range<u32>,
        page_count: u32,
    ) -> impl Iterator<Item = PageKey> {
        let owner = (numbers.end == page_count).then(|| self.owner_key());
        numbers.map(move |number| self.page_key(number)).chain(owner)
    }
}

/// The part of a root that describes its pages.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Paging {
    pub(crate) id: Id,
    /// A flush with a later cut has removed pages, and so counts as a deletion.
    pub(crate) created_at: Timestamp,
    /// All page numbers are below this one.
    pub(crate) page_count: u32,
    /// The total length of the nodes and overflow pages.
    pub(crate) bytes: u64,
    /// The first page of the free list, unless its size is 0.
    pub(crate) trunk: Link,
}

impl Paging {
    pub(crate) const BYTES: usize = hidden::PAGING_BYTES;

    /// Returns `None` unless the record is the root of a collection with pages.
    #[inline]
    pub(crate) fn of(record: Record<'_>) -> Option<Self> {
        hidden::has_pages(record.value_type, record.value)
            .then(|| Self::take(&mut &record.value[1..]))?
    }

    /// Returns true if the record is a root that has outlasted the flush of its first pages.
    #[inline]
    pub(crate) fn is_flushed(record: Record<'_>, cut: Timestamp) -> bool {
        Self::of(record).is_some_and(|paging| paging.created_at <= cut)
    }

    /// If `write` is a root that was created after `time`, returns its value with that creation time.
    pub(crate) fn backdate(write: &Mutation<'_>, time: Timestamp) -> Option<Vec<u8>> {
        let record = Record::from_mutation(write).filter(|_| !hidden::is_hidden(write.key))?;
        let paging = Self::of(record).filter(|it| it.created_at > time)?;
        let mut value = record.value.to_vec();
        value[1..=Self::BYTES].copy_from_slice(&Self { created_at: time, ..paging }.encode());
        Some(value)
    }

    #[inline]
    pub(crate) fn take(bytes: &mut &[u8]) -> Option<Self> {
        let bytes = &mut bytes.split_off(..Self::BYTES)?;
        Some(Self {
            id: Id::take(bytes)?,
            created_at: Timestamp(u64::from_le_bytes(take(bytes)?)),
            page_count: u32::from_le_bytes(take(bytes)?),
            bytes: u64::from_le_bytes(take(bytes)?),
            trunk: Link::decode(bytes)?,
        })
    }

    pub(crate) fn encode(&self) -> [u8; Self::BYTES] {
        let mut out = [0; _];
        out[..8].copy_from_slice(&self.id.token.to_le_bytes());
        out[8..12].copy_from_slice(&self.id.serial.to_le_bytes());
        out[12..20].copy_from_slice(&self.created_at.0.to_le_bytes());
        out[20..24].copy_from_slice(&self.page_count.to_le_bytes());
        out[24..32].copy_from_slice(&self.bytes.to_le_bytes());
        out[32..].copy_from_slice(&self.trunk.encode());
        out
    }
}

/// Returns true if a root has [detached](crate::types::btree::detached) pages.
pub(crate) fn has_detached(root: &[u8]) -> bool {
    present_bits(root) & DETACHED != 0
}

/// Returns true if `root` is that of a hash with a field that has an expiry.
pub(crate) fn has_expiring_fields(root: &[u8]) -> bool {
    Kind::of(root) == Some(Kind::Hash) && present_bits(root) & 1 << HASH_EXPIRIES_PART != 0
}

/// Returns the byte `present` of a root.
#[inline]
fn present_bits(root: &[u8]) -> u8 {
    meta_range(root).and_then(|meta| root.get(meta.end)).copied().unwrap_or(0)
}

/// Returns true if a value was last written by maintenance, which has not changed its content.
#[inline]
pub(crate) fn is_maintained(value_type: ValueType, value: &[u8]) -> bool {
    value_type == ValueType::Collection && present_bits(value) & MAINTAINED != 0
}

/// Returns the version of the last write to a key that was not maintenance.
pub(crate) fn content_version(record: Record<'_>) -> Version {
    let decode = || {
        let mut bytes = &record.value.last_chunk::<CONTENT_VERSION_BYTES>()?[..];
        let timestamp = Timestamp(u64::from_le_bytes(take(&mut bytes)?));
        Some(Version { timestamp, node: NodeId(u16::from_le_bytes(take(&mut bytes)?)) })
    };
    is_maintained(record.value_type, record.value).then(decode).flatten().unwrap_or(record.version)
}

/// Adds a content version to a root, or removes it.
pub(crate) fn set_content_version(root: &mut Vec<u8>, version: Option<Version>) {
    let Some(at) = meta_range(root).map(|meta| meta.end).filter(|at| *at < root.len()) else {
        return;
    };
    if root[at] & MAINTAINED != 0 && root.len() > at + CONTENT_VERSION_BYTES {
        root[at] &= !MAINTAINED;
        root.truncate(root.len() - CONTENT_VERSION_BYTES);
    }
    if let Some(Version { timestamp, node }) = version {
        root[at] |= MAINTAINED;
        root.extend_from_slice(&timestamp.0.to_le_bytes());
        root.extend_from_slice(&node.0.to_le_bytes());
    }
}

/// The record through which pages are found after their root is gone.
#[derive(Clone, Copy)]
pub(crate) struct Owner<'a> {
    pub(crate) root_key: &'a [u8],
    pub(crate) page_count: u32,
}

impl<'a> Owner<'a> {
    pub(crate) fn decode(mut bytes: &'a [u8]) -> Option<Self> {
        let page_count = u32::from_le_bytes(take(&mut bytes)?);
        let len = u32::from_le_bytes(take(&mut bytes)?);
        Some(Self { root_key: bytes.get(..len as usize)?, page_count })
    }

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        out.clear();
        out.extend_from_slice(&self.page_count.to_le_bytes());
        out.extend_from_slice(&self.root_key.len().to_le_bytes()[..4]);
        out.extend_from_slice(self.root_key);
        let key_bytes = size_of::<PageKey>();
        out.resize((key_bytes + out.len()).next_multiple_of(OWNER_BYTES_UNIT) - key_bytes, 0);
    }
}

#[inline]
pub(crate) fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

/// A reference to a page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) number: u32,
    /// Identifies the change that last wrote the page.
    pub(crate) stamp: u32,
    /// The number of entries below a node, or the length of an overflow page in bytes.
    pub(crate) size: u32,
}

impl Link {
    pub(crate) const BYTES: usize = 12;

    /// Decodes the link at the end of `bytes`.
    #[inline]
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let words = bytes.last_chunk::<{ Self::BYTES }>()?.as_chunks().0;
        let word = |index: usize| u32::from_le_bytes(words[index]);
        Some(Self { number: word(0), stamp: word(1), size: word(2) })
    }

    /// Returns a stored page without its stamp, unless the link refers to another version of it.
    #[inline]
    pub(crate) fn content_of(self, page: &[u8]) -> Option<&[u8]> {
        let (content, stamp) = page.split_last_chunk()?;
        (*stamp == self.stamp.to_le_bytes()).then_some(content)
    }

    /// Like [`Link::content_of`], for an overflow page, whose length the link has too.
    pub(crate) fn overflow_in(self, page: &[u8]) -> Option<&[u8]> {
        self.content_of(page).filter(|it| it.len() == self.size as usize)
    }

    pub(crate) fn encode(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        let words = [self.number, self.stamp, self.size].map(u32::to_le_bytes);
        bytes.copy_from_slice(words.as_flattened());
        bytes
    }
}

/// Returns true if the bytes of a root include the expiry of its key.
pub(crate) fn has_key_expiry(root: &[u8]) -> bool {
    root_expiries_offset(root).is_some()
}

/// The inverse of [`key_expiry`](gridkv_cluster::model::field_expiries::key_expiry). Stores the key's expiry in the root if they can differ.
#[inline]
pub(crate) fn record_expiry(root: &mut [u8], key_expiry: Option<WallTime>) -> Option<WallTime> {
    let Some(at) = root_expiries_offset(root) else { return key_expiry };
    root[at + 8..][..8].copy_from_slice(&encode_time(key_expiry));
    decode_time(&root[at..]).into_iter().chain(key_expiry).min()
}

pub(crate) fn encode_time(time: Option<WallTime>) -> [u8; 8] {
    time.map_or(u64::MAX, WallTime::as_millis).to_be_bytes()
}

pub(crate) fn decode_time(bytes: &[u8]) -> Option<WallTime> {
    let millis = u64::from_be_bytes(*bytes.first_chunk()?);
    (millis <= WallTime::MAX.as_millis()).then(|| WallTime::from_millis(millis))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_find_the_size_of_the_pages() {
        let paging = Paging { page_count: u32::MAX, bytes: 12_345, ..Paging::default() };
        let root = [&[Kind::List as u8 | PAGED][..], &paging.encode()].concat();
        assert_eq!(hidden::page_bytes(ValueType::Collection, &root), 12_345);
        assert_eq!(hidden::page_bytes(ValueType::String, &root), 0);
    }
}
