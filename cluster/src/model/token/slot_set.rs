//! Sets of slots, as bitmaps of 2 KiB.

use std::sync::atomic::{AtomicU64, Ordering};

use super::{SLOT_COUNT, Slot, Token};

const WORD_COUNT: usize = SLOT_COUNT as usize / 64;

/// Returns the word index and the bit index of a token's slot.
#[inline]
fn position(token: Token) -> (usize, u16) {
    let slot = token.slot().number();
    (usize::from(slot / 64), slot % 64)
}

/// A set of slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotSet(Box<[u64; WORD_COUNT]>);

impl Default for SlotSet {
    fn default() -> Self {
        Self(Box::new([0; WORD_COUNT]))
    }
}

impl SlotSet {
    /// Adds the slots `first..=last`.
    pub fn insert_range(&mut self, first: u16, last: u16) {
        for word in first / 64..=last / 64 {
            let (low, high) = (first.saturating_sub(word * 64), (last - word * 64).min(63));
            self.0[usize::from(word)] |= (u64::MAX << low) & (u64::MAX >> (63 - high));
        }
    }

    /// Adds or removes a slot. Returns true if that changed the set.
    #[inline]
    pub fn set(&mut self, slot: Slot, is_member: bool) -> bool {
        let (word, bit) = position(slot.first());
        let is_changed = self.contains(slot.first()) != is_member;
        self.0[word] ^= u64::from(is_changed) << bit;
        is_changed
    }

    /// Iterates over the slots in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Slot> {
        let mut from = Some(Token::MIN);
        std::iter::from_fn(move || {
            let slot = self.seek(from?)?.slot();
            from = slot.last().next();
            Some(slot)
        })
    }

    /// Returns true if the slot of `token` is in the set.
    #[inline]
    pub fn contains(&self, token: Token) -> bool {
        let (word, bit) = position(token);
        (self.0[word] >> bit) & 1 == 1
    }

    /// Returns the first token at or after `token` whose slot is in the set.
    pub fn seek(&self, token: Token) -> Option<Token> {
        let (start, bit) = position(token);
        let masked = |word| self.0[word] & if word == start { u64::MAX << bit } else { u64::MAX };
        let word = (start..WORD_COUNT).find(|word| masked(*word) != 0)?;
        let slot = word * 64 + masked(word).trailing_zeros() as usize;
        Some(Slot::new(slot.try_into().ok()?)?.first().max(token))
    }

    /// Removes the slots that are not in `other`.
    pub fn intersect(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0.iter()).for_each(|(word, other)| *word &= other);
    }

    /// Adds the slots of `other`.
    pub fn extend(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0.iter()).for_each(|(word, other)| *word |= other);
    }
}

/// A set that one core updates while others read it. Each slot is updated atomically, but the set
/// as a whole is not.
#[derive(Debug)]
pub struct AtomicSlotSet([AtomicU64; WORD_COUNT]);

impl AtomicSlotSet {
    /// Creates a set without slots.
    pub const fn empty() -> Self {
        Self([const { AtomicU64::new(0) }; WORD_COUNT])
    }

    /// Returns true if the slot of `token` is in the set.
    #[inline]
    pub fn contains(&self, token: Token) -> bool {
        let (word, bit) = position(token);
        (self.0[word].load(Ordering::Relaxed) >> bit) & 1 == 1
    }

    /// Replaces the contents with the slots of `slots` that are not in `excluded`.
    pub fn store_difference(&self, slots: &SlotSet, excluded: &SlotSet) {
        for (index, word) in self.0.iter().enumerate() {
            word.store(slots.0[index] & !excluded.0[index], Ordering::Relaxed);
        }
    }
}
