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

    /// Returns true if the range contains `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        *key >= *self.first && self.end.as_ref().is_none_or(|end| *key < **end)
    }
}
