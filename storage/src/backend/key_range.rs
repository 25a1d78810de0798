//! A range of keys in the order of their bytes.

/// Keys in the order of their bytes, from `first` on and before `end`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// The first key, or any bytes before it.
    pub first: Vec<u8>,
    /// The first key behind the range; `None` without an end.
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    /// All keys that begin with `prefix`.
    #[must_use]
    pub fn of_prefix(prefix: Vec<u8>) -> Self {
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
        let end = last.map(|last| [&prefix[..last], &[prefix[last] + 1]].concat());
        Self { first: prefix, end }
    }

    /// Whether a key lies in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        *key >= *self.first && self.end.as_ref().is_none_or(|end| *key < **end)
    }
}
