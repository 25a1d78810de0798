//! Range digests, which two replicas compare instead of exchanging their records.

use xxhash_rust::xxh3::xxh3_64;

use crate::model::Version;
use crate::model::archive::Unaligned;
use crate::model::token::Token;
use rkyv::{Archive, Deserialize, Serialize};

/// Number of subranges into which a range is split when the replicas differ.
pub const SUBRANGE_COUNT: usize = 16;

/// A store cannot be scanned at present, because its disk does not respond. Nothing has been visited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stalled;

/// An inclusive range of tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenRange {
    /// First token of the range.
    pub first: Token,
    /// Last token of the range.
    pub last: Token,
}

impl TokenRange {
    /// Creates a range. Returns `None` if `first` is greater than `last`.
    pub fn new(first: Token, last: Token) -> Option<Self> {
        (first <= last).then_some(Self { first, last })
    }

    /// Returns true if the range contains `token`.
    pub fn contains(self, token: Token) -> bool {
        (self.first..=self.last).contains(&token)
    }

    /// Returns the number of tokens per subrange. The last subrange may be shorter.
    fn subrange_len(self) -> u64 {
        (self.last.0 - self.first.0) / SUBRANGE_COUNT as u64 + 1
    }

    /// Returns the index, below [`SUBRANGE_COUNT`], of the subrange that contains `token`. Panics
    /// if the token is outside the range.
    pub fn subrange_index(self, token: Token) -> usize {
        assert!(self.contains(token));
        let index = (token.0 - self.first.0) / self.subrange_len();
        usize::try_from(index).expect("a subrange index fits usize")
    }

    /// Returns the subrange at `index`, or `None` if the range is too short to have one.
    pub fn subrange(self, index: usize) -> Option<Self> {
        assert!(index < SUBRANGE_COUNT);
        let first = self.subrange_len().checked_mul(index as u64)?.checked_add(self.first.0)?;
        let last = first.saturating_add(self.subrange_len() - 1).min(self.last.0);
        Self::new(Token(first), Token(last))
    }
}

/// Digest of the records in a range: the key count and the sum of one hash per key and version.
///
/// A sum is used because equal pairs would cancel out under XOR. Clients choose keys but cannot
/// predict their tokens, which come from a keyed hash, so they cannot construct two ranges with the
/// same digest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Digest {
    /// Number of keys, including tombstones.
    #[rkyv(with = Unaligned)]
    pub count: u64,
    /// Sum of the hashes.
    #[rkyv(with = Unaligned)]
    pub sum: u64,
}

impl Digest {
    /// Adds one record to the digest.
    pub fn add(&mut self, token: Token, version: Version) {
        // Token, timestamp and node. Digests are sent to peers, so this is part of the protocol.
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
        fn subranges_are_contiguous(first: u64, len: u64, at: u64) {
            let last = first.saturating_add(len);
            let range = TokenRange::new(Token(first), Token(last)).unwrap();
            let parts: Vec<TokenRange> = (0..SUBRANGE_COUNT).filter_map(|at| range.subrange(at)).collect();
            prop_assert_eq!(parts[0].first, range.first);
            prop_assert_eq!(parts.last().unwrap().last, range.last);
            prop_assert!(parts.windows(2).all(|two| two[0].last.next() == Some(two[1].first)));
            let token = Token(first + at % (last - first).max(1));
            prop_assert!(parts[range.subrange_index(token)].contains(token));
        }
    }
}
