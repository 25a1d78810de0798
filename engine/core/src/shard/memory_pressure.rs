//! A shard's part of the node's memory, and how close it is to that limit.

use gridkv_cluster::Instant;
use gridkv_storage::Eviction;
use gridkv_storage::budget::{Activity, NodeLimits};

use super::Shard;

/// A node's tombstones are worth reporting from this number on, whatever its memory limit.
const MANY_TOMBSTONES: u64 = 1_000_000;

impl Shard {
    /// Sets the memory limit of the whole node, in bytes. It takes effect once all shards have it.
    pub fn set_memory_limit(&mut self, memory_bytes: Option<u64>, eviction: Eviction) {
        let (lease, store) = self.replica.lease_mut();
        lease.configure(store, NodeLimits { memory_bytes, eviction, ..lease.node_limits() });
        self.evictions.configure(store.charged_bytes().map(|_| eviction));
    }

    /// Sets the cache size of the whole node, in bytes.
    pub fn set_cache_limit(&mut self, bytes: u64) {
        let (lease, store) = self.replica.lease_mut();
        lease.configure(store, NodeLimits { cache_bytes: Some(bytes), ..lease.node_limits() });
    }

    /// Returns the store's current memory limit in bytes and its eviction policy, if it has a limit.
    pub(super) fn memory_limit(&self) -> Option<(u64, Eviction)> {
        let lease = self.replica.lease();
        Some((lease.memory_bytes_max()?, lease.node_limits().eviction))
    }

    pub(crate) fn has_memory_limit(&self) -> bool {
        self.memory_limit().is_some()
    }

    #[cold]
    pub(super) fn renew_lease(&mut self, now: Instant) {
        let stats = self.stats();
        let activity = Activity {
            read_count: stats.hit_count + stats.miss_count,
            evicted_count: stats.evicted_count,
            orphan_bytes: self.owners.orphan_bytes(),
        };
        let (lease, store) = self.replica.lease_mut();
        let was_owed = lease.is_owed();
        lease.tick(store, now, activity);
        if was_owed && !lease.is_owed() {
            self.pauses.on_capacity();
        }
    }

    /// Returns true if tombstones take a tenth of the memory that values leave, or are very many.
    pub fn has_many_tombstones(&self) -> bool {
        let stats = self.replica.store().stats();
        let value_bytes = self.resident_bytes().saturating_sub(stats.tombstone_bytes);
        let is_large = |(limit, _): (u64, _)| {
            stats.tombstone_bytes * 10 > limit.saturating_sub(value_bytes).max(limit / 10)
        };
        self.memory_limit().is_some_and(is_large)
            || stats.tombstone_count * u64::from(self.shard_count) >= MANY_TOMBSTONES
    }

    /// Returns true while the shard rejects writes for lack of memory: it is above its limit, or
    /// the last rejected write would still not fit. A write larger than an eighth of the limit
    /// counts as an eighth.
    pub fn is_out_of_memory(&self) -> bool {
        let Some((max_bytes, eviction)) = self.memory_limit() else { return false };
        let needed_bytes = match self.replica.rejected_bytes() {
            Some(bytes) => bytes.min(max_bytes / 8),
            None if eviction == Eviction::Refuse => 0,
            None => return false,
        };
        self.replica.store().charged_bytes().unwrap_or_else(|| self.resident_bytes()) + needed_bytes
            > max_bytes
    }

    /// Returns true if the disk is full or three quarters of the memory limit are in use.
    pub(crate) fn is_low_on_space(&self) -> bool {
        let is_low = |(max_bytes, _): (u64, _)| self.resident_bytes() >= max_bytes / 4 * 3;
        self.is_disk_full() || self.memory_limit().is_some_and(is_low)
    }

    /// Returns the memory use in bytes, excluding the caches of a disk store, which shrink when a
    /// write needs space.
    fn resident_bytes(&self) -> u64 {
        let store = self.replica.store();
        store.log_stats().map_or_else(|| store.stats().memory_bytes, |log| log.index_bytes)
    }
}
