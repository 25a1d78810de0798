//! Digests that two replicas compare instead of their copies.

use xxhash_rust::xxh3::xxh3_64;

use crate::model::Version;
use crate::token::Token;

/// Number of parts into which a range is cut when its copies differ.
pub const PART_COUNT: usize = 16;

/// A range of tokens, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stretch {
    /// Its first token.
    pub first: Token,
    /// Its last token.
    pub last: Token,
}

impl Stretch {
    /// The range; `None` when it would end before it begins.
    #[must_use]
    pub fn new(first: Token, last: Token) -> Option<Self> {
        (first <= last).then_some(Self { first, last })
    }

    /// True when the range contains a token.
    #[must_use]
    pub fn contains(self, token: Token) -> bool {
        (self.first..=self.last).contains(&token)
    }

    /// Tokens in each part; the last one may have fewer.
    fn part_len(self) -> u64 {
        (self.last.0 - self.first.0) / PART_COUNT as u64 + 1
    }

    /// Index of the part, of [`PART_COUNT`], that contains a token of the range.
    #[must_use]
    pub fn part_of(self, token: Token) -> usize {
        assert!(self.contains(token));
        let part = (token.0 - self.first.0) / self.part_len();
        usize::try_from(part).expect("the number of parts fits usize")
    }

    /// The part at an index; `None` when the range is too short to have it.
    #[must_use]
    pub fn part(self, at: usize) -> Option<Self> {
        assert!(at < PART_COUNT);
        let first = self.part_len().checked_mul(at as u64)?.checked_add(self.first.0)?;
        let last = first.saturating_add(self.part_len() - 1).min(self.last.0);
        Self::new(Token(first), Token(last))
    }
}

/// Digest of the records in a range: the number of keys, and the sum of one hash per key and
/// version. With a xor, equal pairs would cancel each other out. Clients choose keys but not their
/// tokens, which are keyed, so no client can make two different ranges look alike.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    /// Number of keys, deleted ones included.
    pub count: u64,
    /// Sum of the hashes.
    pub sum: u64,
}

impl Digest {
    /// Adds a key.
    pub fn add(&mut self, token: Token, version: Version) {
        let mut bytes = [0; 18];
        bytes[..8].copy_from_slice(&token.0.to_le_bytes());
        bytes[8..16].copy_from_slice(&version.timestamp.0.to_le_bytes());
        bytes[16..].copy_from_slice(&version.node.0.to_le_bytes());
        self.count += 1;
        self.sum = self.sum.wrapping_add(xxh3_64(&bytes));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn parts_of_a_range_lie_side_by_side(first: u64, len: u64, at: u64) {
            let last = first.saturating_add(len);
            let stretch = Stretch::new(Token(first), Token(last)).unwrap();
            let parts: Vec<Stretch> = (0..PART_COUNT).filter_map(|at| stretch.part(at)).collect();
            prop_assert_eq!(parts[0].first, stretch.first);
            prop_assert_eq!(parts.last().unwrap().last, stretch.last);
            prop_assert!(parts.windows(2).all(|two| two[0].last.next() == Some(two[1].first)));
            let token = Token(first + at % (last - first).max(1));
            prop_assert!(parts[stretch.part_of(token)].contains(token));
        }
    }
}
