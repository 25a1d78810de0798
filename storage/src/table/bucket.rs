//! A bucket: one cache line of the index, with nine slots and a tag byte for each.
//!
//! ```text
//!  0                 9          10               28               64
//!  +-----------------+----------+----------------+----------------+
//!  | 9 tags, 1 byte  | overflow | bits 47..32 of | bits 31..0 of  |
//!  | each; 0 = empty | count    | each slot      | each slot      |
//!  +-----------------+----------+----------------+----------------+
//! ```
//!
//! All tags of a bucket are compared in one SIMD operation. The overflow count is the number of
//! items whose home is this or an earlier bucket but which are stored in a later one. If it is 0, a
//! search ends at this bucket. It saturates at 255, and then stays there until the segment is
//! rebuilt.
//!
//! A bucket has one writer. For other threads, an insertion, overwrite or removal takes effect with
//! the store of the slot's lower word, its *cell*. The tag and the overflow counts that lead to a
//! cell are set before it and reset after it.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use super::slot::{HeapRef, STAMP_COUNT};
use super::sync::{AtomicU16, AtomicU32, AtomicU64};
use crate::cpu::{equal_bytes, prefetch_line};

pub(super) const SLOT_COUNT: usize = 9;

const OVERFLOW_SATURATED: u8 = u8::MAX;
const ALL_SLOTS: u32 = (1 << SLOT_COUNT) - 1;
/// The cell of an empty slot.
const NO_CELL: u32 = u32::MAX;

/// One byte of a key's token, used to filter candidates quickly. 0 marks an empty slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tag(u8);

impl Tag {
    /// Returns the tag of a token: its low byte, which is least correlated with its position.
    #[inline]
    pub(super) const fn from_token(token: u64) -> Self {
        let low = token as u8;
        Self(if low == 0 { 1 } else { low })
    }
}

/// An iterator over slot indices, in ascending order.
#[derive(Clone, Copy)]
pub(super) struct SlotMask(u32);

impl Iterator for SlotMask {
    type Item = usize;

    #[inline]
    fn next(&mut self) -> Option<usize> {
        if self.0 == 0 {
            return None;
        }
        let index = self.0.trailing_zeros();
        self.0 &= self.0 - 1;
        Some(index as usize)
    }
}

/// Nine slots with their tags.
#[repr(C, align(64))]
pub(super) struct Bucket {
    /// The first eight tags.
    head: AtomicU64,
    /// The last tag and the overflow count.
    tail: AtomicU16,
    stamps: [AtomicU16; SLOT_COUNT],
    cells: [AtomicU32; SLOT_COUNT],
}

impl Bucket {
    pub(super) fn new() -> Self {
        let (head, tail, stamps) = Default::default();
        Self { head, tail, stamps, cells: std::array::from_fn(|_| AtomicU32::new(NO_CELL)) }
    }

    #[inline]
    fn slots_with_tag(&self, byte: u8) -> SlotMask {
        SlotMask(equal_bytes(self.head.load(Acquire), self.tail.load(Acquire), byte) & ALL_SLOTS)
    }

    /// Sets a tag or, at [`SLOT_COUNT`], the overflow count.
    #[inline]
    fn set_byte(&self, index: usize, byte: u8) {
        let shift = index % 8 * 8;
        let replace = |word: u64| word & !(0xff << shift) | u64::from(byte) << shift;
        if index < 8 {
            self.head.store(replace(self.head.load(Relaxed)), Release);
        } else {
            self.tail.store(replace(self.tail.load(Relaxed).into()) as u16, Release);
        }
    }

    #[inline]
    pub(super) fn tag(&self, index: usize) -> Tag {
        let word = if index < 8 { self.head.load(Relaxed) } else { self.tail.load(Relaxed).into() };
        Tag((word >> (index % 8 * 8)) as u8)
    }

    /// Returns the slots that may hold a key with this tag.
    #[inline]
    pub(super) fn candidates(&self, tag: Tag) -> SlotMask {
        self.slots_with_tag(tag.0)
    }

    #[inline]
    pub(super) fn occupied(&self) -> SlotMask {
        SlotMask(self.slots_with_tag(0).0 ^ ALL_SLOTS)
    }

    #[inline]
    pub(super) fn is_occupied(&self, index: usize) -> bool {
        self.cells[index].load(Relaxed) != NO_CELL
    }

    /// Returns the first empty slot.
    #[inline]
    pub(super) fn vacant(&self) -> Option<usize> {
        self.slots_with_tag(0).next()
    }

    /// Returns the contents of an occupied slot.
    #[inline]
    pub(super) fn slot(&self, index: usize) -> HeapRef {
        HeapRef(
            u64::from(self.stamps[index].load(Relaxed)) << 32
                | u64::from(self.cells[index].load(Relaxed)),
        )
    }

    /// Changes an occupied slot.
    #[inline]
    pub(super) fn set_slot(&self, index: usize, slot: HeapRef) {
        self.stamps[index].store((slot.0 >> 32) as u16, Relaxed);
        self.cells[index].store(slot.0 as u32, Release);
    }

    /// Fills an empty slot.
    pub(super) fn put(&self, index: usize, tag: Tag, slot: HeapRef) {
        assert!(!self.is_occupied(index));
        self.set_byte(index, tag.0);
        self.set_slot(index, slot);
    }

    /// Empties an occupied slot.
    pub(super) fn take(&self, index: usize) -> HeapRef {
        assert!(self.is_occupied(index));
        let slot = self.slot(index);
        self.cells[index].store(NO_CELL, Release);
        self.set_byte(index, 0);
        slot
    }

    /// Returns the number of items that have overflowed past this bucket.
    #[inline]
    pub(super) fn overflow_count(&self) -> u8 {
        (self.tail.load(Acquire) >> 8) as u8
    }

    pub(super) fn increment_overflow(&self) {
        self.set_byte(SLOT_COUNT, self.overflow_count().saturating_add(1));
    }

    /// Decrements the overflow count, unless it is saturated.
    pub(super) fn decrement_overflow(&self) {
        assert!(self.overflow_count() != 0);
        if self.overflow_count() != OVERFLOW_SATURATED {
            self.set_byte(SLOT_COUNT, self.overflow_count() - 1);
        }
    }

    #[inline]
    pub(super) fn prefetch(&self) {
        prefetch_line(std::ptr::from_ref(self).addr());
    }
}

/// Returns the home of a position among `len` buckets, computed from the 32 bits after a prefix of
/// `depth` bits (padded with zeros if fewer remain).
#[inline]
pub(super) const fn home(position: u64, depth: u8, len: usize) -> usize {
    ((((position << depth) >> 32) * len as u64) >> 32) as usize
}

/// The access stamp of a slot, which other threads may set.
///
/// A race with the writer can lose an update, or apply it to the slot's next item. That affects
/// only the order of eviction.
#[derive(Clone, Copy)]
pub(crate) struct SharedStamp<'a>(&'a AtomicU16);

impl SharedStamp<'_> {
    /// Sets the stamp, and keeps the flag that shares its word. Returns true if it has changed.
    #[inline]
    pub(crate) fn set(self, stamp: u16) -> bool {
        let old = self.0.load(Relaxed);
        let new = old & STAMP_COUNT | stamp;
        new != old && self.0.compare_exchange(old, new, Relaxed, Relaxed).is_ok()
    }
}

/// Probes from `home`, concurrently with the writer, until `accept` returns a result. The slots that
/// it receives have only their cells.
#[inline(always)]
pub(super) fn find_shared<T>(
    buckets: &[Bucket],
    home: usize,
    tag: Tag,
    accept: impl Fn(HeapRef) -> Option<T>,
) -> Option<(T, SharedStamp<'_>)> {
    let mut index = home;
    for _ in 0..buckets.len() {
        let bucket = &buckets[index];
        for slot in bucket.candidates(tag) {
            let cell = bucket.cells[slot].load(Acquire);
            if cell != NO_CELL
                && let Some(found) = accept(HeapRef(cell.into()))
            {
                return Some((found, SharedStamp(&bucket.stamps[slot])));
            }
        }
        if bucket.overflow_count() == 0 {
            break;
        }
        index = if index + 1 == buckets.len() { 0 } else { index + 1 };
    }
    None
}
