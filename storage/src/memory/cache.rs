//! The methods for a disk-backed store that uses a [`MemoryStorage`] as its cache.
//!
//! A tombstone in a cache tells other threads that the key has no value. The store ignores it.

use std::sync::Arc;

use gridkv_cluster::{Mutation, Token, Version, WallTime};

use super::{MemoryStorage, PreviousRecords, RECLAIM_PER_WRITE, record};
use crate::backend::{Eviction, Options, Record, Tombstones};
use crate::table::{Locator, SlotRef, Table, stamp_at};

/// Maximum number of records that [`MemoryStorage::trim`] drops per call.
const TRIM_BATCH: usize = 256;
/// A record cached for another store may use at most the memory limit divided by this.
const CACHED_RECORD_DIVISOR: u64 = 16;
/// A record with this many recent accesses may use half of the limit. One read may count three times.
const HOT_FREQUENCY_MIN: u8 = 8;

impl MemoryStorage {
    /// Creates a cache of at most `bytes_max` bytes for the store that has these options.
    pub(crate) fn new_cache(options: &Options, bytes_max: u64) -> Self {
        let store = Self::new(&Options {
            memory_bytes_max: Some(bytes_max),
            eviction: Eviction::Lfu,
            disk: None,
            tombstones: Tombstones::Drop,
            ..options.clone()
        });
        let token_key = options.token_key.clone();
        let token_of = Arc::new(move |key: &[u8]| token_key.token(key));
        let previous = PreviousRecords::new(Table::new(Locator { range: options.range, token_of }));
        Self { is_cache: true, previous: Some(Box::new(previous)), ..store }
    }

    /// Returns the slot of the key's live record. Counts as an access, even on a miss.
    #[inline]
    pub(crate) fn touch(&mut self, token: Token, key: &[u8], now: WallTime) -> Option<SlotRef> {
        if let Some(lfu) = &mut self.lfu {
            lfu.sketch.record(token);
        }
        let slot = self.find_live(token, key, now)?;
        self.table.touch(slot, stamp_at(now));
        Some(slot)
    }

    /// Returns the key's record, even if it has expired. Has no side effects.
    pub(crate) fn find_record(&self, token: Token, key: &[u8]) -> Option<Record<'_>> {
        let item = self.table.item(self.table.find(token, key)?);
        (!item.is_tombstone()).then(|| record(item))
    }

    #[inline]
    pub(crate) fn record_at(&self, slot: SlotRef) -> Record<'_> {
        record(self.table.item(slot))
    }

    /// Caches a key's newest record, unless it is too large or does not fit.
    pub(crate) fn put_record(&mut self, token: Token, mutation: &Mutation<'_>, now: WallTime) {
        self.reclaim(RECLAIM_PER_WRITE);
        let slot = self.table.find(token, mutation.key);
        let (bytes, limit) =
            (Table::item_bytes(mutation), self.memory_bytes_max.unwrap_or(u64::MAX));
        // The reads of a replica do not touch the cache, so each offer counts as an access.
        let mut is_hot = || {
            self.lfu.as_mut().is_some_and(|lfu| {
                lfu.sketch.record(token);
                lfu.sketch.frequency(token) >= HOT_FREQUENCY_MIN
            })
        };
        let is_large = bytes > limit / CACHED_RECORD_DIVISOR && (bytes > limit / 2 || !is_hot());
        if is_large || self.apply_value(token, mutation, slot, now).is_err() {
            // An older record of the key must not stay in the cache.
            self.remove_record(token, mutation.key);
        }
    }

    /// See [`Records::cache_absence`](crate::Records::cache_absence).
    pub(crate) fn put_absence(&mut self, token: Token, key: &[u8], now: WallTime) {
        let tombstone = Mutation::new(key, None, Version::ZERO);
        if super::check_size(&tombstone).is_ok() && self.table.find(token, key).is_none() {
            self.put_record(token, &tombstone, now);
        }
    }

    pub(crate) fn remove_record(&mut self, token: Token, key: &[u8]) {
        if let Some(slot) = self.table.find(token, key) {
            self.table.remove(slot);
        }
    }

    /// Returns the key of a record with this token, if any.
    pub(crate) fn key_of_token(&self, token: Token) -> Option<&[u8]> {
        self.table.find_token(token).map(|slot| self.table.item(slot).key())
    }

    pub(crate) fn remove_all(&mut self) {
        self.gate.iter().for_each(|gate| gate.hide_pending());
        self.clear_table(Version::MAX);
    }

    /// Frees cleared tables, then evicts records until at most `bytes` are in use, but no more than
    /// [`TRIM_BATCH`]. Returns true if another call would free more.
    pub(crate) fn trim(&mut self, bytes: u64, now: WallTime) -> bool {
        self.reclaim_in_background();
        if !self.teardowns.is_empty() {
            return true;
        }
        for _ in 0..TRIM_BATCH {
            if self.memory_bytes() <= bytes || !self.evict(&[], now) {
                return false;
            }
            self.request_shared_reads();
        }
        self.memory_bytes() > bytes
    }
}
