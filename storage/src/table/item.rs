//! The in-memory layout of a record: a header, an optional expiry, the key and the value.
//!
//! ```text
//!  short header, 12 bytes
//!    word     63..6  timestamp                5..3 type   2  has_expiry   1  0   0  1
//!    lengths  31..16 node   15..9 key_len   8..0 value_len; all ones = tombstone
//!
//!  long header, 20 bytes
//!    word     41 is_indirect   40..25 node   24..6 key_len   5..3 type   2  has_expiry   1  1   0  1
//!    lengths  31..0  value_len; all ones = tombstone
//!    timestamp, 8 bytes
//!
//!  expires_at in ms, 6 bytes
//! ```
//!
//! The short header fits keys of up to 127 bytes, values of up to 510 bytes, and timestamps before
//! the year 2109. For longer records, 8 additional bytes matter little. The lowest bit of a cell
//! distinguishes an item from a [hole](super::heap).
//!
//! An indirect item holds the address of its value in place of the value.
//!
//! A tombstone with an expiry is an expired record whose value has been freed.
//!
//! Items are not aligned, because unaligned reads cost nothing on current CPUs. Only after a long
//! header is the value aligned to 8 bytes, so that an embedding service can use a large value in
//! place without copying it.

use std::marker::PhantomData;
use std::ptr::{copy_nonoverlapping, with_exposed_provenance, with_exposed_provenance_mut};
use std::slice;

use gridkv_cluster::model::field_expiries;
use gridkv_cluster::{Mutation, NodeId, Timestamp, ValueType, Version, WallTime};

use crate::arena::VALUE_ALIGNMENT;
use crate::backend::Patch;

/// Maximum key length of an item, in bytes.
pub(crate) const KEY_LEN_MAX: usize = 1 << 18;
/// Maximum value length of an item, in bytes.
pub(crate) const VALUE_LEN_MAX: usize = (1 << 30) - 2;

const IS_ITEM: u64 = 1;
const IS_LONG: u64 = 1 << 1;
const HAS_EXPIRY: u64 = 1 << 2;
const TYPE_SHIFT: u32 = 3;
const FLAG_BITS: u32 = TYPE_SHIFT + ValueType::BITS;
const FLAG_MASK: u64 = (1 << FLAG_BITS) - 1;

const LENGTHS_OFFSET: usize = size_of::<u64>();
const SHORT_BYTES: usize = 12;
const LONG_BYTES: usize = 20;
const EXPIRY_BYTES: usize = 6;

const SHORT_KEY_BITS: u32 = 7;
const SHORT_VALUE_BITS: u32 = 9;
const SHORT_NODE_SHIFT: u32 = SHORT_KEY_BITS + SHORT_VALUE_BITS;
const SHORT_TOMBSTONE: u32 = (1 << SHORT_VALUE_BITS) - 1;
const LONG_KEY_BITS: u32 = 19;
const LONG_NODE_SHIFT: u32 = FLAG_BITS + LONG_KEY_BITS;
const LONG_IS_INDIRECT: u64 = 1 << (LONG_NODE_SHIFT + u16::BITS);
const LONG_TOMBSTONE: u32 = u32::MAX;

const _: () = assert!(SHORT_NODE_SHIFT + u16::BITS == u32::BITS);
const _: () = assert!(KEY_LEN_MAX < 1 << LONG_KEY_BITS);
const _: () = assert!(VALUE_LEN_MAX < LONG_TOMBSTONE as usize);
const _: () = assert!(WallTime::MAX.as_millis() < 1 << (EXPIRY_BYTES * 8));
const _: () = assert!(size_of::<Option<Item<'_>>>() <= 16);

/// The first 12 bytes of an item.
#[derive(Clone, Copy)]
struct Header {
    word: u64,
    lengths: u32,
}

impl Header {
    #[inline]
    fn from_mutation(mutation: &Mutation<'_>) -> Self {
        let expiry = if mutation.expires_at.is_some() { HAS_EXPIRY } else { 0 };
        let flags = IS_ITEM | expiry | u64::from(mutation.type_number()) << TYPE_SHIFT;
        Self::new(flags, mutation.key.len(), mutation.value.map(<[u8]>::len), mutation.version)
    }

    #[inline]
    fn new(flags: u64, key_len: usize, value_len: Option<usize>, version: Version) -> Self {
        assert!(key_len <= KEY_LEN_MAX);
        assert!(value_len.is_none_or(|len| len <= VALUE_LEN_MAX));
        let is_short = fits_short(key_len, value_len.unwrap_or(0), version);
        let (value_len, node) = (value_len.map(|len| len as u32), version.node.0);
        if is_short {
            let lengths =
                (key_len as u32) << SHORT_VALUE_BITS | value_len.unwrap_or(SHORT_TOMBSTONE);
            let word = version.timestamp.0 << FLAG_BITS | flags;
            Self { word, lengths: u32::from(node) << SHORT_NODE_SHIFT | lengths }
        } else {
            let word = u64::from(node) << LONG_NODE_SHIFT | (key_len as u64) << FLAG_BITS;
            let lengths = value_len.unwrap_or(LONG_TOMBSTONE);
            Self { word: word | flags | IS_LONG, lengths }
        }
    }

    /// Writes the header, including the separate timestamp of a long header.
    ///
    /// # Safety
    ///
    /// `base` must be valid for writes of [`Header::bytes`].
    #[inline]
    unsafe fn write(self, base: *mut u8, version: Version) {
        // SAFETY: guaranteed by the caller.
        unsafe {
            base.cast::<u64>().write_unaligned(self.word);
            base.add(LENGTHS_OFFSET).cast::<u32>().write_unaligned(self.lengths);
            if self.is_long() {
                base.add(SHORT_BYTES).cast::<u64>().write_unaligned(version.timestamp.0);
            }
        }
    }

    #[inline]
    const fn is_long(self) -> bool {
        self.word & IS_LONG != 0
    }

    #[inline]
    const fn has_expiry(self) -> bool {
        self.word & HAS_EXPIRY != 0
    }

    #[inline]
    const fn bytes(self) -> usize {
        if self.is_long() { LONG_BYTES } else { SHORT_BYTES }
    }

    #[inline]
    const fn key_offset(self) -> usize {
        self.bytes() + if self.has_expiry() { EXPIRY_BYTES } else { 0 }
    }

    #[inline]
    const fn key_len(self) -> usize {
        if self.is_long() {
            (self.word >> FLAG_BITS) as usize & ((1 << LONG_KEY_BITS) - 1)
        } else {
            (self.lengths >> SHORT_VALUE_BITS) as usize & ((1 << SHORT_KEY_BITS) - 1)
        }
    }

    #[inline]
    const fn value_offset(self) -> usize {
        value_offset(self.key_offset() + self.key_len(), self.is_long())
    }

    #[inline]
    const fn is_tombstone(self) -> bool {
        let tombstone = if self.is_long() { LONG_TOMBSTONE } else { SHORT_TOMBSTONE };
        self.lengths & tombstone == tombstone
    }

    /// Returns the length of the value, or 0 for a tombstone.
    #[inline]
    const fn value_len(self) -> usize {
        if self.is_tombstone() {
            0
        } else if self.is_long() {
            self.lengths as usize
        } else {
            (self.lengths & SHORT_TOMBSTONE) as usize
        }
    }
}

#[inline]
const fn value_offset(key_end: usize, is_long: bool) -> usize {
    if is_long { key_end.next_multiple_of(VALUE_ALIGNMENT) } else { key_end }
}

const fn fits_short(key_len: usize, value_len: usize, version: Version) -> bool {
    key_len < 1 << SHORT_KEY_BITS
        && value_len < SHORT_TOMBSTONE as usize
        && version.timestamp.0 < 1 << (u64::BITS - FLAG_BITS)
}

/// Returns the size of the item of `mutation`, in bytes.
#[inline(always)]
pub(super) const fn encoded_len(mutation: &Mutation<'_>) -> usize {
    let expiry = if mutation.expires_at.is_some() { EXPIRY_BYTES } else { 0 };
    let value_len = match mutation.value {
        Some(value) => value.len(),
        None => 0,
    };
    let is_long = !fits_short(mutation.key.len(), value_len, mutation.version);
    let header = if is_long { LONG_BYTES } else { SHORT_BYTES };
    value_offset(header + expiry + mutation.key.len(), is_long) + value_len
}

/// Writes the item of `mutation`.
///
/// # Safety
///
/// `base` must be valid for writes of [`encoded_len`] of `mutation`, and overlap nothing that
/// `mutation` borrows.
pub(super) unsafe fn write_item(base: *mut u8, mutation: &Mutation<'_>) {
    let header = Header::from_mutation(mutation);
    // SAFETY: guaranteed by the caller.
    unsafe { write_parts(base, header, mutation) }
}

/// Returns an indirect item for a mutation with a long value. It is valid for as long as the value.
pub(super) fn indirect_item(mutation: &Mutation<'_>) -> Vec<u8> {
    let mut header = Header::from_mutation(mutation);
    assert!(header.is_long() && !header.is_tombstone());
    header.word |= LONG_IS_INDIRECT;
    let address = mutation.value.unwrap_or_default().as_ptr().expose_provenance().to_ne_bytes();
    let mut item = vec![0; header.value_offset() + address.len()];
    // SAFETY: the new vector has space for all parts.
    unsafe {
        write_parts(item.as_mut_ptr(), header, &Mutation { value: Some(&address), ..*mutation });
    }
    item
}

/// Writes `header`, followed by the expiry, the key and the value of `mutation`.
///
/// # Safety
///
/// `base` must be valid for writes of these parts, and overlap nothing that `mutation` borrows.
#[inline(always)]
unsafe fn write_parts(base: *mut u8, header: Header, mutation: &Mutation<'_>) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        header.write(base, mutation.version);
        if let Some(expires_at) = mutation.expires_at {
            let millis = expires_at.as_millis().to_le_bytes();
            copy_nonoverlapping(millis.as_ptr(), base.add(header.bytes()), EXPIRY_BYTES);
        }
        let key_ptr = base.add(header.key_offset());
        copy_nonoverlapping(mutation.key.as_ptr(), key_ptr, mutation.key.len());
        if let Some(value) = mutation.value {
            copy_nonoverlapping(value.as_ptr(), base.add(header.value_offset()), value.len());
        }
    }
}

/// Modifies the value of an item in place, provided that its header keeps its form and `fits`
/// accepts its new size. Returns true on success.
///
/// # Safety
///
/// An item with a value must be at `address`, and nothing else may access it. Its cell must be
/// large enough for any size that `fits` accepts.
pub(super) unsafe fn patch_item(
    address: usize,
    patch: Patch<'_>,
    fits: impl FnOnce(usize) -> bool,
) -> bool {
    // SAFETY: guaranteed by the caller. The header is copied before anything is written.
    let old = unsafe { Item::from_address(address) }.header();
    let flags = old.word & FLAG_MASK & !IS_LONG;
    let new = Header::new(flags, old.key_len(), Some(patch.value_len), patch.version);
    if new.is_long() != old.is_long() || !fits(new.value_offset() + patch.value_len) {
        return false;
    }
    let base = with_exposed_provenance_mut::<u8>(address);
    let len = old.value_len().max(patch.value_len);
    // SAFETY: the value starts at the same offset, and both the old and the new value lie within
    // the cell. The bytes after the old value are initialized before they are borrowed.
    unsafe {
        let value = base.add(old.value_offset());
        value.add(old.value_len()).write_bytes(0, len - old.value_len());
        (patch.apply)(slice::from_raw_parts_mut(value, len));
        new.write(base, patch.version);
    }
    true
}

/// A reference to an item in a heap.
#[derive(Clone, Copy)]
pub(crate) struct Item<'a> {
    address: usize,
    heap: PhantomData<&'a [u8]>,
}

impl<'a> Item<'a> {
    /// Returns the item at an address.
    ///
    /// # Safety
    ///
    /// [`write_item`] must have written an item there, and it must not change for `'a`.
    #[inline]
    pub(super) const unsafe fn from_address(address: usize) -> Self {
        Self { address, heap: PhantomData }
    }

    #[inline]
    fn header(self) -> Header {
        let base = with_exposed_provenance::<u8>(self.address);
        // SAFETY: an item has at least the 12 bytes of a short header, and lives for `'a`.
        unsafe {
            let word = base.cast::<u64>().read_unaligned();
            Header { word, lengths: base.add(LENGTHS_OFFSET).cast::<u32>().read_unaligned() }
        }
    }

    #[inline]
    fn bytes(self, offset: usize, len: usize) -> &'a [u8] {
        // SAFETY: the item lives and is unchanged for `'a`. The range comes from its header, so
        // the bytes are within the item and initialized.
        unsafe {
            slice::from_raw_parts(with_exposed_provenance::<u8>(self.address).add(offset), len)
        }
    }

    #[inline]
    pub(crate) fn key(self) -> &'a [u8] {
        let header = self.header();
        self.bytes(header.key_offset(), header.key_len())
    }

    /// Compares the key. For the most common lengths, two overlapping loads replace `memcmp`.
    #[inline(always)]
    pub(crate) fn has_key(self, other: &[u8]) -> bool {
        fn ends_match<const LEN: usize>(a: &[u8], b: &[u8]) -> bool {
            a.first_chunk::<LEN>() == b.first_chunk() && a.last_chunk::<LEN>() == b.last_chunk()
        }
        #[cold]
        fn all_match(a: &[u8], b: &[u8]) -> bool {
            a == b
        }
        let key = self.key();
        key.len() == other.len()
            && match key.len() {
                8..=16 => ends_match::<8>(key, other),
                17..=32 => ends_match::<16>(key, other),
                _ => all_match(key, other),
            }
    }

    /// Returns the value and version of a short string without an expiry, with a single test of the
    /// flags. Returns `None` for any other item.
    #[inline(always)]
    pub(crate) fn plain_value(self) -> Option<(&'a [u8], Version)> {
        let Header { word, lengths } = self.header();
        let header = Header { word: IS_ITEM, lengths };
        if word & FLAG_MASK != header.word || header.is_tombstone() {
            return None;
        }
        let (timestamp, node) =
            (Timestamp(word >> FLAG_BITS), NodeId((lengths >> SHORT_NODE_SHIFT) as u16));
        Some((self.bytes(header.value_offset(), header.value_len()), Version { timestamp, node }))
    }

    /// Returns the value, or `None` for a tombstone.
    #[inline(always)]
    pub(crate) fn value(self) -> Option<&'a [u8]> {
        let header = self.header();
        if header.is_long() && header.word & LONG_IS_INDIRECT != 0 {
            let address = self.bytes(header.value_offset(), size_of::<usize>()).first_chunk()?;
            let value = with_exposed_provenance(usize::from_ne_bytes(*address));
            // SAFETY: the heap keeps the value of an indirect item for as long as the item.
            return Some(unsafe { slice::from_raw_parts(value, header.value_len()) });
        }
        (!header.is_tombstone()).then(|| self.bytes(header.value_offset(), header.value_len()))
    }

    #[inline(always)]
    pub(crate) fn value_type(self) -> ValueType {
        ValueType::of_number((self.header().word & FLAG_MASK) >> TYPE_SHIFT).unwrap_or_default()
    }

    #[inline(always)]
    pub(crate) fn version(self) -> Version {
        let header = self.header();
        if header.is_long() {
            let bytes = self.bytes(SHORT_BYTES, LONG_BYTES - SHORT_BYTES);
            let timestamp = u64::from_ne_bytes(bytes.try_into().expect("a timestamp has 8 bytes"));
            let node = NodeId((header.word >> LONG_NODE_SHIFT) as u16);
            return Version { timestamp: Timestamp(timestamp), node };
        }
        let node = NodeId((header.lengths >> SHORT_NODE_SHIFT) as u16);
        Version { timestamp: Timestamp(header.word >> FLAG_BITS), node }
    }

    #[inline(always)]
    pub(crate) fn expires_at(self) -> Option<WallTime> {
        let header = self.header();
        if !header.has_expiry() {
            return None;
        }
        let mut millis = [0; 8];
        millis[..EXPIRY_BYTES].copy_from_slice(self.bytes(header.bytes(), EXPIRY_BYTES));
        Some(WallTime::from_millis(u64::from_le_bytes(millis)))
    }

    /// Returns the expiry that `TTL` reports. A hash whose fields all expire has a record expiry
    /// even if its key has none.
    pub(crate) fn key_expiry(self) -> Option<WallTime> {
        let expires_at = self.expires_at()?;
        field_expiries::key_expiry(self.value_type(), self.value()?, Some(expires_at))
    }

    #[inline]
    pub(crate) fn is_tombstone(self) -> bool {
        self.header().is_tombstone()
    }

    /// Returns the total length of the key and the value.
    pub(crate) fn payload_bytes(self) -> u64 {
        let header = self.header();
        header.key_len() as u64 + header.value_len() as u64
    }

    /// Returns the mutation that wrote the item, with the key and value borrowed from the heap.
    pub(crate) fn mutation(self) -> Mutation<'a> {
        Mutation {
            key: self.key(),
            value: self.value(),
            value_type: self.value_type(),
            version: self.version(),
            expires_at: self.expires_at(),
        }
    }
}
