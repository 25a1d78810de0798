//! Finds the largest keys of a shard without a scan.
//!
//! The sizes of all collections with pages are known from their owner records. For other values,
//! the shard remembers the largest that were written since it was opened.

use gridkv_cluster::Token;
use gridkv_cluster::model::token::hidden::{has_pages, is_hidden};
use gridkv_storage::StoreEvent;

use crate::shard::{Key, Shard};

/// The number of keys that are remembered.
const KEY_COUNT: usize = 64;
/// The size in bytes from which a key counts as large.
pub const LARGE_BYTES_MIN: usize = 1 << 10;

/// The keys with the largest sizes among those recorded. A smaller one costs a comparison.
#[derive(Debug)]
pub struct LargeKeys {
    /// Each key with its token and its size in bytes, largest first.
    keys: Vec<(Token, Vec<u8>, usize)>,
    /// The size that a key needs to enter the list.
    bytes_min: usize,
}

impl Default for LargeKeys {
    fn default() -> Self {
        Self { keys: Vec::new(), bytes_min: LARGE_BYTES_MIN }
    }
}

impl LargeKeys {
    /// Returns true if `bytes` qualifies a key for the list.
    #[inline]
    pub const fn is_large(&self, bytes: usize) -> bool {
        bytes >= self.bytes_min
    }

    /// Records a size that [is large](Self::is_large).
    #[cold]
    pub fn record(&mut self, key: Key<'_>, bytes: usize) {
        match self.keys.iter_mut().find(|it| it.0 == key.token) {
            Some(tracked) if tracked.2 >= bytes => return,
            Some(tracked) => tracked.2 = bytes,
            None => self.keys.push((key.token, key.bytes.to_vec(), bytes)),
        }
        self.keys.sort_by_key(|it| std::cmp::Reverse(it.2));
        self.keys.truncate(KEY_COUNT);
        // Once the list is full, a key must displace its last entry.
        self.bytes_min = self.keys.get(KEY_COUNT - 1).map_or(LARGE_BYTES_MIN, |it| it.2 + 1);
    }

    /// Iterates over the keys, largest first.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(|it| &it.1[..])
    }

    /// Keeps the keys for which `is_kept` returns true. Others can then take the remaining places.
    pub fn retain(&mut self, mut is_kept: impl FnMut(Key<'_>) -> bool) {
        self.keys.retain(|(token, bytes, _)| is_kept(Key { bytes, token: *token }));
        if self.keys.len() < KEY_COUNT {
            self.bytes_min = LARGE_BYTES_MIN;
        }
    }

    #[inline]
    pub(super) fn on_event(&mut self, event: &StoreEvent<'_>) {
        match *event {
            StoreEvent::Applied(token, it) => match it.value {
                Some(value) if !self.is_large(value.len()) => {}
                _ if is_hidden(it.key) => {}
                Some(value) if !has_pages(it.value_type, value) => {
                    self.record(Key { bytes: it.key, token }, value.len());
                }
                _ => self.remove(token),
            },
            StoreEvent::Removed { token, .. } => self.remove(token),
            StoreEvent::Cleared => {}
        }
    }

    fn remove(&mut self, token: Token) {
        if self.keys.iter().any(|it| it.0 == token) {
            self.retain(|key| key.token != token);
        }
    }
}

impl Shard {
    /// Returns the size of a key in bytes, including its pages, as `MEMORY USAGE` does. Returns
    /// `None` if the key is absent, or if only a read from disk could tell.
    pub fn key_bytes(&self, key: Key<'_>) -> Option<u64> {
        Some(self.record_bytes(key)?.saturating_add(self.owners.page_bytes_of(key.token)))
    }

    /// Returns up to `count` of the largest collections with pages, and the largest other keys that
    /// were written, each with its size in bytes. Reads nothing from disk.
    pub fn large_keys(&self, count: usize) -> Vec<(Vec<u8>, u64)> {
        // A store without an index in memory may not know the current size.
        let measure = |key: Key<'_>, recorded_bytes: u64| {
            self.key_bytes(key).or_else(|| self.is_on_disk(key).then_some(recorded_bytes))
        };
        let mut written = self.large_keys.borrow_mut();
        written.retain(|key| measure(key, u64::MAX) >= Some(LARGE_BYTES_MIN as u64));
        let written = written.keys.iter().map(|(_, key, bytes)| (key.clone(), *bytes as u64));
        let all = written.chain(self.owners.largest(count));
        all.filter_map(|(key, bytes)| measure(self.key(&key), bytes).map(|it| (key, it))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_keys_are_retained() {
        let mut keys = LargeKeys::default();
        assert!(!keys.is_large(100));
        for bytes in (2_000..2_200).chain([5_000, 4_000, 5_000]) {
            if keys.is_large(bytes) {
                let name = bytes.to_string();
                keys.record(Key { bytes: name.as_bytes(), token: Token(bytes as u64) }, bytes);
            }
        }
        assert_eq!((keys.keys().count(), keys.keys().next()), (KEY_COUNT, Some(&b"5000"[..])));
        assert!(!keys.is_large(2_100));
        keys.remove(Token(5_000));
        assert_eq!(keys.keys().next(), Some(&b"4000"[..]));
        assert!(keys.is_large(1_500));
    }
}
