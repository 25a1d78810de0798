//! The encoding of a hash as a single value: an index for binary search, followed by the fields
//! sorted by name.
//!
//! ```text
//!  | flags | count | ends      | key's  | first  | expiries  | entries ...
//!  | 1     | W     | W * count | expiry | expiry | 8 * count |
//!                              `-- only with HAS_EXPIRIES ---'
//!  entry:  | length of the name, LEB128 | name | value |
//! ```
//!
//! Integers are little-endian. W is 2, or 4 with `IS_WIDE`, which is set if the entries exceed
//! 65,535 bytes. End offsets are relative to the first entry. Times are in milliseconds since the
//! Unix epoch, and all ones means no expiry.
//!
//! # Invariants
//!
//! - The encoding is canonical, so equal hashes have equal bytes.
//! - Any bytes can be parsed in bounded time. Out-of-bounds ranges are read as empty.
//!
//! # Expiry
//!
//! Stores support one expiry per record. For a hash, it is the earlier of the key's expiry and that
//! of its longest-lived field. Every store therefore expires a hash with its last field, without
//! parsing the value. The key's own expiry is then stored in the value. An expired field keeps its
//! bytes until the hash is next written.

use std::cmp::Ordering;
use std::ops::Range;

use gridkv_cluster::WallTime;
use gridkv_cluster::model::field_expiries::{
    EXPIRY_BYTES, FieldExpiries, HAS_EXPIRIES, HEADER_EXPIRY_COUNT, IS_WIDE, NEVER, decode_expiry,
};

/// A field of a hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field<'a> {
    /// The field name, which may contain any bytes.
    pub name: &'a [u8],
    /// The field value, which may contain any bytes.
    pub value: &'a [u8],
    /// Time at which the field expires.
    pub expires_at: Option<WallTime>,
}

impl Field<'_> {
    /// Returns false once the field has expired.
    #[inline]
    pub fn is_live(&self, now: WallTime) -> bool {
        self.expires_at.is_none_or(|at| at > now)
    }
}

/// A zero-copy view of the fields in an encoded hash. The default is empty.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fields<'a> {
    pub(super) count: usize,
    pub(super) is_wide: bool,
    /// The end offset of each entry.
    pub(super) ends: &'a [u8],
    /// Empty unless a field has an expiry.
    pub(super) expiries: &'a [[u8; EXPIRY_BYTES]],
    pub(super) entries: &'a [u8],
}

impl<'a> Fields<'a> {
    /// Parses the header of a value in constant time. A truncated header reads as an empty hash.
    #[inline]
    pub fn new(value: &'a [u8]) -> Self {
        Self::parse(value).unwrap_or_default()
    }

    #[inline]
    fn parse(value: &'a [u8]) -> Option<Self> {
        let (flags, rest) = value.split_first()?;
        let is_wide = flags & IS_WIDE != 0;
        let (count, rest) = rest.split_at_checked(width(is_wide))?;
        let count = read_uint(count, 0, is_wide);
        let (ends, rest) = rest.split_at_checked(count * width(is_wide))?;
        let expiry_count = if flags & HAS_EXPIRIES == 0 { 0 } else { HEADER_EXPIRY_COUNT + count };
        let (expiries, entries) = rest.split_at_checked(expiry_count * EXPIRY_BYTES)?;
        Some(Self { count, is_wide, ends, expiries: expiries.as_chunks().0, entries })
    }

    /// Returns the number of fields, including expired ones.
    pub const fn stored_count(&self) -> usize {
        self.count
    }

    /// Returns the total size of all names and values, including the name length prefixes.
    pub const fn stored_bytes(&self) -> usize {
        self.entries.len()
    }

    /// Returns the number of live fields. Takes constant time unless a field has expired.
    pub fn live_count(&self, now: WallTime) -> usize {
        if !self.has_expired_field(now) {
            return self.count;
        }
        (0..self.count).filter(|index| self.expiry_ms(*index) > now.as_millis()).count()
    }

    /// Returns true if any field has an expiry.
    pub const fn has_expiries(&self) -> bool {
        !self.expiries.is_empty()
    }

    #[inline]
    pub(super) fn first_expiry_ms(&self) -> u64 {
        FieldExpiries(self.expiries).first_ms()
    }

    pub(crate) fn has_expired_field(&self, now: WallTime) -> bool {
        self.first_expiry_ms() <= now.as_millis()
    }

    /// Returns the earliest field expiry after `now`.
    pub fn next_expiry(&self, now: WallTime) -> Option<WallTime> {
        FieldExpiries(self.expiries).next(now)
    }

    /// Returns the key's own expiry, given the record's expiry.
    #[inline]
    pub fn key_expiry(&self, record_expires_at: Option<WallTime>) -> Option<WallTime> {
        FieldExpiries(self.expiries).key_expiry(record_expires_at)
    }

    /// Returns the record's expiry, given the key's own expiry.
    pub fn record_expiry(&self, key_expires_at: Option<WallTime>) -> Option<WallTime> {
        let field_times = self.expiries.iter().skip(HEADER_EXPIRY_COUNT);
        let last = field_times.map(|at| u64::from_le_bytes(*at)).max();
        decode_expiry(last.unwrap_or(NEVER).min(encode_expiry(key_expires_at)))
    }

    /// Returns the index of a field, or the index at which it would be inserted.
    #[inline]
    pub(super) fn search(&self, name: &[u8]) -> Result<usize, usize> {
        let (mut low, mut high) = (0, self.count);
        while low < high {
            let middle = low.midpoint(high);
            match split_entry(self.entry(middle)).0.cmp(name) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// Returns the field with this name if it is live.
    #[inline]
    pub fn get(&self, name: &[u8], now: WallTime) -> Option<Field<'a>> {
        Some(self.field_at(self.search(name).ok()?)).filter(|field| field.is_live(now))
    }

    /// Returns the field at `index`, even if it has expired.
    ///
    /// # Panics
    ///
    /// Panics if `index` is not below [`Fields::stored_count`].
    #[inline]
    pub fn field_at(&self, index: usize) -> Field<'a> {
        self.decode_field(index, self.entry(index))
    }

    /// Iterates over all fields in name order, including expired ones.
    pub fn stored(self) -> impl Iterator<Item = Field<'a>> {
        let mut start = 0;
        (0..self.count).map(move |index| {
            // Clamping ensures that no byte is returned twice, even if the index is corrupt.
            let end = self.entry_offset(index + 1).clamp(start, self.entries.len());
            let entry = &self.entries[start..end];
            start = end;
            self.decode_field(index, entry)
        })
    }

    /// Iterates over the live fields in name order.
    pub fn live(self, now: WallTime) -> impl Iterator<Item = Field<'a>> {
        self.stored().filter(move |field| field.is_live(now))
    }

    #[inline]
    fn decode_field(&self, index: usize, entry: &'a [u8]) -> Field<'a> {
        let (name, value) = split_entry(entry);
        Field { name, value, expires_at: decode_expiry(self.expiry_ms(index)) }
    }

    #[inline]
    pub(super) fn expiry_ms(&self, index: usize) -> u64 {
        self.expiries.get(HEADER_EXPIRY_COUNT + index).map_or(NEVER, |at| u64::from_le_bytes(*at))
    }

    /// Returns the offset of the entry at `index`, or the end of the last entry if `index` is the
    /// count.
    #[inline]
    pub(super) fn entry_offset(&self, index: usize) -> usize {
        index.checked_sub(1).map_or(0, |previous| read_uint(self.ends, previous, self.is_wide))
    }

    #[inline]
    pub(super) fn span(&self, indexes: Range<usize>) -> Range<usize> {
        self.entry_offset(indexes.start)..self.entry_offset(indexes.end)
    }

    #[inline]
    pub(super) fn entry(&self, index: usize) -> &'a [u8] {
        self.entries.get(self.span(index..index + 1)).unwrap_or_default()
    }
}

pub(super) const fn width(is_wide: bool) -> usize {
    if is_wide { 4 } else { 2 }
}

#[inline]
fn read_uint(numbers: &[u8], index: usize, is_wide: bool) -> usize {
    if is_wide {
        u32::from_le_bytes(numbers.as_chunks().0[index]) as usize
    } else {
        u16::from_le_bytes(numbers.as_chunks().0[index]).into()
    }
}

pub(super) fn encode_expiry(time: Option<WallTime>) -> u64 {
    time.map_or(NEVER, WallTime::as_millis)
}

/// Splits an entry into its name and value. The LEB128 prefix of a `u32` takes up to 5 bytes.
#[inline]
fn split_entry(entry: &[u8]) -> (&[u8], &[u8]) {
    let mut name_len = 0;
    for (index, byte) in entry.iter().take(5).enumerate() {
        name_len |= usize::from(byte & 0x7f) << (7 * index);
        if *byte < 0x80 {
            return entry[index + 1..].split_at_checked(name_len).unwrap_or_default();
        }
    }
    (&[], &[])
}
