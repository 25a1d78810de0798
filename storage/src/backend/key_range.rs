//! Lexicographic key ranges.

/// A half-open lexicographic range of keys, from `first` (inclusive) to `end` (exclusive).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// Inclusive lower bound. It need not be an existing key.
    pub first: Vec<u8>,
    /// Exclusive upper bound; `None` if unbounded.
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    /// Returns the range of all keys that start with `prefix`.
    #[must_use]
    pub fn from_prefix(prefix: Vec<u8>) -> Self {
        // The bound is the prefix with its last byte incremented, ignoring trailing 0xff bytes.
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
        let end = last.map(|last| [&prefix[..last], &[prefix[last] + 1]].concat());
        Self { first: prefix, end }
    }

    /// Returns the part of the range that remains if `next` is the next key of a scan.
    #[must_use]
    pub fn resume_at(self, mut next: Vec<u8>, order: KeyOrder) -> Self {
        if order == KeyOrder::Ascending {
            return Self { first: next, ..self };
        }
        next.push(0);
        Self { end: Some(next), ..self }
    }

    /// Returns true if the range contains `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        *key >= *self.first && self.end.as_ref().is_none_or(|end| *key < **end)
    }
}

/// The direction of a scan in key order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyOrder {
    /// The smallest key comes first.
    #[default]
    Ascending,
    /// The largest key comes first.
    Descending,
}

impl KeyOrder {
    /// Compares two positions of a scan. The earlier one is less.
    pub fn compare<T: Ord + ?Sized>(self, a: &T, b: &T) -> std::cmp::Ordering {
        if self == Self::Ascending { a.cmp(b) } else { b.cmp(a) }
    }

    /// Returns `keys`, which ascend, in this order.
    pub fn arrange<I: DoubleEndedIterator>(self, mut keys: I) -> impl Iterator<Item = I::Item> {
        std::iter::from_fn(
            move || if self == Self::Ascending { keys.next() } else { keys.next_back() },
        )
    }
}
