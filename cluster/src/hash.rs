//! A hash as one value: its fields in the order of their names, behind an index for a binary search.
//!
//! ```text
//!  | flags | count | ends      | key's  | first  | expiries  | entries ...
//!  | 1     | W     | W * count | expiry | expiry | 8 * count |
//!                              `-- only with HAS_EXPIRIES ---'
//!  entry:  | length of the name, LEB128 | name | value |
//! ```
//!
//! Integers are little-endian. W is 2, or 4 with `IS_WIDE`, which is set when the entries have more than 65,535 bytes.
//! An end counts from the first entry. A time is in milliseconds since 1970; all ones stand for none.
//!
//! # Invariants
//!
//! - Equal fields give equal bytes, so a replica that applies a [`delta`] gets the proposer's value.
//! - Any bytes can be read, in bounded time: what lies outside of them is empty.
//!
//! # Expiry
//!
//! Stores know one expiry a record. That of a hash is the time at which its key ends or its last field does, whichever
//! is first: so a hash goes with its last field, in every store, and nobody has to look inside. The key's own expiry
//! then has its place here. A field that has expired keeps its bytes until the next write of the hash.

pub mod delta;
mod edit;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;
use std::ops::Range;

pub use self::edit::{Edit, Splice};
use crate::time::WallTime;

const IS_WIDE: u8 = 1;
const HAS_EXPIRIES: u8 = 2;
const NEVER: u64 = u64::MAX;
/// The key's expiry and the first of any field.
const LEADING_TIME_COUNT: usize = 2;

/// A field of a hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field<'a> {
    /// Any bytes.
    pub name: &'a [u8],
    /// Any bytes.
    pub value: &'a [u8],
    /// The field is absent from this time on.
    pub expires_at: Option<WallTime>,
}

impl Field<'_> {
    /// False once the field has expired.
    #[inline]
    #[must_use]
    pub fn is_live(&self, now: WallTime) -> bool {
        self.expires_at.is_none_or(|at| at > now)
    }
}

/// The fields in the value of a hash, read in place. The default has none.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fields<'a> {
    count: usize,
    is_wide: bool,
    ends: &'a [u8],
    /// Empty unless a field has an expiry.
    times: &'a [[u8; 8]],
    entries: &'a [u8],
}

impl<'a> Fields<'a> {
    /// Reads the head of a value, in constant time.
    #[inline]
    #[must_use]
    pub fn of(value: &'a [u8]) -> Self {
        Self::parse(value).unwrap_or_default()
    }

    #[inline]
    fn parse(value: &'a [u8]) -> Option<Self> {
        let (flags, rest) = value.split_first()?;
        let is_wide = flags & IS_WIDE != 0;
        let (count, rest) = rest.split_at_checked(width(is_wide))?;
        let count = number_at(count, 0, is_wide);
        let (ends, rest) = rest.split_at_checked(count * width(is_wide))?;
        let time_count = if flags & HAS_EXPIRIES == 0 { 0 } else { LEADING_TIME_COUNT + count };
        let (times, entries) = rest.split_at_checked(time_count * 8)?;
        Some(Self { count, is_wide, ends, times: times.as_chunks().0, entries })
    }

    /// The number of fields, with those that have expired.
    #[must_use]
    pub const fn stored_count(&self) -> usize {
        self.count
    }

    /// The bytes of all names and values, with the lengths of the names.
    #[must_use]
    pub const fn stored_bytes(&self) -> usize {
        self.entries.len()
    }

    /// The number of live fields. It takes constant time until the first one has expired.
    #[must_use]
    pub fn live_count(&self, now: WallTime) -> usize {
        if !self.has_expired(now) {
            return self.count;
        }
        (0..self.count).filter(|index| self.millis(*index) > now.as_millis()).count()
    }

    /// True when any field has an expiry.
    #[must_use]
    pub const fn has_expiries(&self) -> bool {
        !self.times.is_empty()
    }

    fn has_expired(&self, now: WallTime) -> bool {
        self.times.get(1).is_some_and(|first| u64::from_le_bytes(*first) <= now.as_millis())
    }

    /// The first time after `now` at which a field expires.
    #[must_use]
    pub fn next_expiry(&self, now: WallTime) -> Option<WallTime> {
        if !self.has_expired(now) {
            return time_of(u64::from_le_bytes(*self.times.get(1)?));
        }
        let all = (0..self.count).map(|index| self.millis(index));
        time_of(all.filter(|at| *at > now.as_millis()).min()?)
    }

    /// The expiry of the key itself, given that of its record.
    #[inline]
    #[must_use]
    pub fn key_expiry(&self, of_record: Option<WallTime>) -> Option<WallTime> {
        self.times.first().map_or(of_record, |at| time_of(u64::from_le_bytes(*at)))
    }

    /// The expiry of the record, given that of the key itself.
    #[must_use]
    pub fn record_expiry(&self, of_key: Option<WallTime>) -> Option<WallTime> {
        let of_fields = self.times.iter().skip(LEADING_TIME_COUNT);
        let last = of_fields.map(|at| u64::from_le_bytes(*at)).max();
        time_of(last.unwrap_or(NEVER).min(millis_of(of_key)))
    }

    /// The index of a field, or the index at which it would stand.
    #[inline]
    fn search(&self, name: &[u8]) -> Result<usize, usize> {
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

    /// The field of this name, if it is live.
    #[inline]
    #[must_use]
    pub fn get(&self, name: &[u8], now: WallTime) -> Option<Field<'a>> {
        Some(self.at(self.search(name).ok()?)).filter(|field| field.is_live(now))
    }

    /// The field at an index, live or not.
    ///
    /// # Panics
    ///
    /// When the index is not below [`Fields::stored_count`].
    #[inline]
    #[must_use]
    pub fn at(&self, index: usize) -> Field<'a> {
        self.field(index, self.entry(index))
    }

    /// All fields in the order of their names, with those that have expired.
    pub fn stored(self) -> impl Iterator<Item = Field<'a>> {
        let mut start = 0;
        (0..self.count).map(move |index| {
            // No byte is shown twice, whatever the index says.
            let end = self.start(index + 1).clamp(start, self.entries.len());
            self.field(index, &self.entries[std::mem::replace(&mut start, end)..end])
        })
    }

    /// The live fields in the order of their names.
    pub fn live(self, now: WallTime) -> impl Iterator<Item = Field<'a>> {
        self.stored().filter(move |field| field.is_live(now))
    }

    #[inline]
    fn field(&self, index: usize, entry: &'a [u8]) -> Field<'a> {
        let (name, value) = split_entry(entry);
        Field { name, value, expires_at: time_of(self.millis(index)) }
    }

    #[inline]
    fn millis(&self, index: usize) -> u64 {
        self.times.get(LEADING_TIME_COUNT + index).map_or(NEVER, |at| u64::from_le_bytes(*at))
    }

    /// Where the entry of an index begins; for the count, where the last one ends.
    #[inline]
    fn start(&self, index: usize) -> usize {
        index.checked_sub(1).map_or(0, |before| number_at(self.ends, before, self.is_wide))
    }

    #[inline]
    fn span(&self, indexes: Range<usize>) -> Range<usize> {
        self.start(indexes.start)..self.start(indexes.end)
    }

    #[inline]
    fn entry(&self, index: usize) -> &'a [u8] {
        self.entries.get(self.span(index..index + 1)).unwrap_or_default()
    }
}

const fn width(is_wide: bool) -> usize {
    if is_wide { 4 } else { 2 }
}

#[inline]
fn number_at(numbers: &[u8], index: usize, is_wide: bool) -> usize {
    if is_wide {
        u32::from_le_bytes(numbers.as_chunks().0[index]) as usize
    } else {
        u16::from_le_bytes(numbers.as_chunks().0[index]).into()
    }
}

#[inline]
fn time_of(millis: u64) -> Option<WallTime> {
    (millis <= WallTime::MAX.as_millis()).then(|| WallTime::from_millis(millis))
}

fn millis_of(time: Option<WallTime>) -> u64 {
    time.map_or(NEVER, WallTime::as_millis)
}

/// The name and the value in an entry.
#[inline]
fn split_entry(entry: &[u8]) -> (&[u8], &[u8]) {
    let mut name_len = 0;
    for (at, byte) in entry.iter().take(5).enumerate() {
        name_len |= usize::from(byte & 0x7f) << (7 * at);
        if *byte < 0x80 {
            return entry[at + 1..].split_at_checked(name_len).unwrap_or_default();
        }
    }
    (&[], &[])
}
