//! A bucket: one cache line of the index, with nine slots and a tag byte for each.
//!
//! ```text
//!  0                 9          10             64
//!  +-----------------+----------+--------------+
//!  | 9 tags, 1 byte  | overflow | 9 slots of   |
//!  | each; 0 = empty | count    | 6 bytes each |
//!  +-----------------+----------+--------------+
//! ```
//!
//! All tags of a bucket are compared in one SIMD operation. The overflow count is the number of
//! items whose home is this or an earlier bucket but which are stored in a later one. If it is 0, a
//! search ends at this bucket. It saturates at 255, and then stays there until the segment is
//! rebuilt.

use super::heap::{Heap, HeapSlot};
use crate::cpu::{equal_bytes, prefetch_line};

pub(super) const SLOT_COUNT: usize = 9;

const BYTES: usize = 64;
const OVERFLOW_OFFSET: usize = SLOT_COUNT;
const SLOTS_OFFSET: usize = OVERFLOW_OFFSET + 1;
const OVERFLOW_SATURATED: u8 = u8::MAX;
const ALL_SLOTS: u32 = (1 << SLOT_COUNT) - 1;

const _: () = assert!(SLOTS_OFFSET + SLOT_COUNT * HeapSlot::BYTES == BYTES);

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
pub(super) struct Bucket([u8; BYTES]);

impl Bucket {
    pub(super) const fn new() -> Self {
        Self([0; BYTES])
    }

    #[inline]
    fn slots_with_tag(&self, byte: u8) -> SlotMask {
        let prefix = self.0.first_chunk().expect("a bucket has at least 16 bytes");
        SlotMask(equal_bytes(prefix, byte) & ALL_SLOTS)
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
    pub(super) const fn is_occupied(&self, index: usize) -> bool {
        assert!(index < SLOT_COUNT);
        self.0[index] != 0
    }

    /// Returns the first empty slot.
    #[inline]
    pub(super) fn vacant(&self) -> Option<usize> {
        self.slots_with_tag(0).next()
    }

    /// Returns the contents of an occupied slot.
    #[inline]
    pub(super) fn slot(&self, index: usize) -> HeapSlot {
        // Load the word that ends with the slot, which stays within the bucket for every slot.
        const LEADING_BYTES: usize = size_of::<u64>() - HeapSlot::BYTES;
        let at = SLOTS_OFFSET + index * HeapSlot::BYTES - LEADING_BYTES;
        let word = self.0[at..].first_chunk().expect("the word lies within the bucket");
        HeapSlot::from_bits(u64::from_le_bytes(*word) >> (LEADING_BYTES * 8))
    }

    /// Changes an occupied slot.
    #[inline]
    pub(super) fn set_slot(&mut self, index: usize, slot: HeapSlot) {
        let at = SLOTS_OFFSET + index * HeapSlot::BYTES;
        self.0[at..at + HeapSlot::BYTES]
            .copy_from_slice(&slot.bits().to_le_bytes()[..HeapSlot::BYTES]);
    }

    /// Fills an empty slot.
    pub(super) fn put(&mut self, index: usize, tag: Tag, slot: HeapSlot) {
        assert!(!self.is_occupied(index));
        self.0[index] = tag.0;
        self.set_slot(index, slot);
    }

    /// Empties an occupied slot.
    pub(super) fn take(&mut self, index: usize) -> (Tag, HeapSlot) {
        assert!(self.is_occupied(index));
        (Tag(std::mem::take(&mut self.0[index])), self.slot(index))
    }

    /// Returns the number of items that have overflowed past this bucket.
    #[inline]
    pub(super) const fn overflow_count(&self) -> u8 {
        self.0[OVERFLOW_OFFSET]
    }

    pub(super) const fn increment_overflow(&mut self) {
        self.0[OVERFLOW_OFFSET] = self.overflow_count().saturating_add(1);
    }

    /// Decrements the overflow count, unless it is saturated.
    pub(super) const fn decrement_overflow(&mut self) {
        assert!(self.overflow_count() != 0);
        if self.overflow_count() != OVERFLOW_SATURATED {
            self.0[OVERFLOW_OFFSET] -= 1;
        }
    }

    #[inline]
    pub(super) fn prefetch(&self) {
        prefetch_line(std::ptr::from_ref(self).addr());
    }

    pub(super) fn prefetch_items(&self, heap: &Heap) {
        for slot in self.occupied() {
            heap.prefetch(self.slot(slot));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns a slot whose 48 bits are derived from `number`.
    fn slot(number: usize) -> HeapSlot {
        HeapSlot::from_bits((number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16)
    }

    proptest! {
        #[test]
        fn tags_match_their_slots(tags in any::<[u8; SLOT_COUNT]>(), overflow_count in 0..255) {
            let mut bucket = Bucket::new();
            for (index, tag) in tags.iter().enumerate() {
                if *tag != 0 {
                    bucket.put(index, Tag(*tag), slot(index));
                }
            }
            for _ in 0..overflow_count {
                bucket.increment_overflow();
            }
            for tag in 1..=255 {
                let expected: Vec<usize> = (0..SLOT_COUNT).filter(|at| tags[*at] == tag).collect();
                prop_assert_eq!(bucket.candidates(Tag(tag)).collect::<Vec<_>>(), expected);
            }
            let occupied: Vec<usize> = (0..SLOT_COUNT).filter(|at| tags[*at] != 0).collect();
            prop_assert_eq!(bucket.vacant(), tags.iter().position(|tag| *tag == 0));
            prop_assert_eq!(&bucket.occupied().collect::<Vec<_>>(), &occupied);
            for index in occupied {
                prop_assert_eq!(bucket.slot(index), slot(index));
                prop_assert_eq!(bucket.take(index), (Tag(tags[index]), slot(index)));
            }
            prop_assert_eq!(bucket.occupied().count(), 0);
        }
    }

    #[test]
    fn overflow_count_saturates() {
        let mut bucket = Bucket::new();
        for _ in 0..254 {
            bucket.increment_overflow();
        }
        bucket.decrement_overflow();
        assert_eq!(bucket.overflow_count(), 253);
        for _ in 0..10 {
            bucket.increment_overflow();
        }
        assert_eq!(bucket.overflow_count(), 255);
        bucket.decrement_overflow();
        assert_eq!(bucket.overflow_count(), 255);
        assert_eq!(bucket.vacant(), Some(0));
    }
}
