//! Maps tokens to the shards of a node.

use std::ops::RangeInclusive;

use super::{SLOT_BITS, SLOT_COUNT, Slot, Token};

/// A shard's zero-based number within its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u16);

/// The contiguous range of slots owned by one of a node's `count` shards. Shard sizes differ by at
/// most one slot.
///
/// A token's *position* is its offset within the shard, scaled by a power of two. Positions
/// increase with the token; the first is 0, and the last lies in the upper half of the `u64` range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardRange {
    index: u16,
    count: u16,
    /// The first slot, and the number of slots.
    first: u16,
    slot_count: u16,
    /// Number of bits by which offsets are shifted left to obtain positions.
    shift: u8,
}

impl ShardRange {
    /// Maximum number of shards per node. Each owns at least one slot.
    pub const COUNT_MAX: u16 = SLOT_COUNT;

    /// All slots as one shard.
    pub const WHOLE: Self = Self::new(0, 1);

    /// Returns the range of shard `index` out of `count`.
    ///
    /// # Panics
    ///
    /// Panics if `index` is not below `count`, or `count` exceeds [`ShardRange::COUNT_MAX`].
    #[must_use]
    pub const fn new(index: u16, count: u16) -> Self {
        assert!(index < count);
        assert!(count <= Self::COUNT_MAX);
        let (first, end) = (first_slot(index, count), first_slot(index + 1, count));
        let len = end - first;
        assert!(len > 0);
        // The shift is the number of slot bits that this shard's slots do not need.
        let used_bits = u16::BITS - (len - 1).leading_zeros();
        #[expect(clippy::cast_possible_truncation, reason = "at most 14")]
        let shift = (SLOT_BITS - used_bits) as u8;
        Self { index, count, first, slot_count: len, shift }
    }

    /// Returns the shard that owns `token` on a node with `count` shards.
    #[must_use]
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "the quotient is below `count`, a u16")]
    pub const fn owner(token: Token, count: u16) -> ShardId {
        ShardId(((token.slot().number() as u32 * count as u32) >> SLOT_BITS) as u16)
    }

    /// Returns the shards that own the tokens from `first` to `last` on a node with `count` shards.
    #[must_use]
    pub fn owners(first: Token, last: Token, count: u16) -> RangeInclusive<u16> {
        assert!(first <= last);
        Self::owner(first, count).0..=Self::owner(last, count).0
    }

    /// Returns the number of this shard.
    #[must_use]
    pub const fn shard(self) -> ShardId {
        ShardId(self.index)
    }

    /// Returns the total number of shards.
    #[must_use]
    pub const fn shard_count(self) -> u16 {
        self.count
    }

    /// Iterates over the shard's slots in order.
    pub fn slots(self) -> impl Iterator<Item = Slot> {
        (self.first..self.first + self.slot_count).map(Slot)
    }

    /// Returns true if the shard owns `token`.
    #[must_use]
    #[inline]
    pub const fn contains(self, token: Token) -> bool {
        Self::owner(token, self.count).0 == self.index
    }

    /// Returns the position of a token, which the shard must own, scaled to the `u64` range.
    #[must_use]
    #[inline]
    pub const fn position(self, token: Token) -> u64 {
        token.0.wrapping_sub(self.first().0) << self.shift
    }

    /// Returns the first token of the shard whose position is at least `position`, or `None` if the
    /// shard ends before it.
    #[must_use]
    pub const fn token_at(self, position: u64) -> Option<Token> {
        let offset = position.div_ceil(1 << self.shift);
        if offset > self.last().0 - self.first().0 {
            return None;
        }
        Some(Token(self.first().0 + offset))
    }

    /// Returns the first token of the shard.
    #[must_use]
    #[inline]
    pub const fn first(self) -> Token {
        Slot(self.first).first()
    }

    /// Returns the last token of the shard.
    #[must_use]
    pub const fn last(self) -> Token {
        Slot(self.first + self.slot_count - 1).last()
    }
}

/// Returns the first slot of shard `index` out of `count`, or the slot count if `index == count`.
#[expect(clippy::cast_possible_truncation, reason = "at most the number of slots")]
const fn first_slot(index: u16, count: u16) -> u16 {
    (index as u32 * SLOT_COUNT as u32).div_ceil(count as u32) as u16
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const COUNTS: RangeInclusive<u16> = 1..=ShardRange::COUNT_MAX;

    proptest! {
        #[test]
        fn tokens_have_one_owner_in_order(a: u64, b: u64, count in COUNTS) {
            let (low, high) = (Token(a.min(b)), Token(a.max(b)));
            let (first, second) = (ShardRange::owner(low, count), ShardRange::owner(high, count));
            prop_assert!(first <= second);
            prop_assert!(second.0 < count);
            let range = ShardRange::new(first.0, count);
            prop_assert!(range.contains(low));
            prop_assert!((range.first()..=range.last()).contains(&low));
            if low < high && first == second {
                prop_assert!(range.position(low) < range.position(high));
            }
        }

        #[test]
        fn position_leads_back_to_its_token(token: u64, count in COUNTS) {
            let token = Token(token);
            let range = ShardRange::new(ShardRange::owner(token, count).0, count);
            prop_assert_eq!(range.token_at(range.position(token)), Some(token));
        }

        /// Under a different shard count, a range's owners are exactly the shards that overlap it.
        #[test]
        fn shard_overlaps_exactly_its_tokens_owners(
            index: u16, count in COUNTS, other in COUNTS,
        ) {
            let range = ShardRange::new(index % count, count);
            let owners = ShardRange::owners(range.first(), range.last(), other);
            for slot in range.slots() {
                prop_assert!(owners.contains(&ShardRange::owner(slot.first(), other).0));
            }
            for owner in owners {
                let owner = ShardRange::new(owner, other);
                prop_assert!(owner.first() <= range.last() && range.first() <= owner.last());
            }
        }

        #[test]
        fn keys_of_one_slot_have_one_owner(slot in 0..SLOT_COUNT, count in COUNTS) {
            let slot = Slot::new(slot).unwrap();
            prop_assert_eq!(
                ShardRange::owner(slot.first(), count), ShardRange::owner(slot.last(), count)
            );
        }
    }

    /// Adjacent shards are contiguous, and the last one ends at the maximum token.
    #[test]
    fn shards_tile_the_token_space() {
        for count in [1_u16, 2, 3, 7, 64, 1_000, ShardRange::COUNT_MAX] {
            assert_eq!(ShardRange::new(0, count).first(), Token::MIN);
            assert_eq!(ShardRange::new(count - 1, count).last(), Token::MAX);
            for index in 1..count.min(100) {
                let first = ShardRange::new(index, count).first();
                assert_eq!(ShardRange::new(index - 1, count).last().next(), Some(first));
                assert_eq!(ShardRange::owner(Token(first.0 - 1), count), ShardId(index - 1));
            }
        }
    }

    #[test]
    fn positions_reach_into_the_upper_half() {
        for count in [1_u16, 2, 3, 5, 7, 64, 1_000, 9_999, ShardRange::COUNT_MAX] {
            for index in [0, count / 2, count - 1] {
                let range = ShardRange::new(index, count);
                assert_eq!(range.position(range.first()), 0);
                assert!(range.position(range.last()) >> 63 == 1, "shard {index} of {count}");
                let past_end = range.position(range.last()).checked_add(1 << range.shift);
                assert_eq!(past_end.and_then(|position| range.token_at(position)), None);
            }
        }
    }
}
