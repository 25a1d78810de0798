//! A shard's part in eviction from a cluster. See `replication/eviction.rs`.

use gridkv_cluster::model::token::hidden::page_bytes;
use gridkv_cluster::{Mutation, Token, Version};
use gridkv_storage::{Eviction, Record, RemovalCause};

use super::Shard;
use crate::pubsub::events::Event;

/// The key that lists the named keyspaces. A cluster never evicts it, which would drop them all.
pub const KEYSPACES_KEY: &str = "gridkv:keyspaces";
/// Approximate memory of a record, excluding its key and value.
const RECORD_OVERHEAD_BYTES: u64 = 32;

#[derive(Default)]
pub(crate) struct Evictions {
    /// True for a replica with a memory limit and an eviction policy.
    pub(crate) is_enabled: bool,
    /// True while evictions that it has requested are in flight.
    pub(crate) is_active: bool,
    pub(super) ranks_by_use: bool,
    /// The reads that have not been reported to the replicas of their keys.
    pub(crate) reads: Vec<Token>,
    /// The number of keys that this shard has had evicted since the last reset.
    pub(super) count: u64,
}

impl Evictions {
    pub(super) fn configure(&mut self, policy: Option<Eviction>) {
        use Eviction::{Lfu, Lru, VolatileLfu, VolatileLru};
        self.is_enabled = policy.is_some();
        self.ranks_by_use = matches!(policy, Some(Lfu | Lru | VolatileLfu | VolatileLru));
    }

    #[inline]
    pub(crate) fn on_read(&mut self, token: Token) {
        if self.ranks_by_use {
            self.reads.push(token);
        }
    }
}

/// A record that the store has proposed for eviction.
pub(crate) struct Victim {
    pub(crate) key: Vec<u8>,
    pub(crate) token: Token,
    pub(crate) version: Version,
    /// The estimated memory of the record and its pages.
    pub(crate) bytes: u64,
}

impl Shard {
    /// Returns the bytes by which the shard exceeds its limit, apart from pages that are being deleted.
    pub(crate) fn excess_bytes(&self) -> u64 {
        let charge = self.replica.store().charged_bytes().zip(self.memory_limit());
        let excess = charge.map_or(0, |(bytes, (limit, _))| bytes.saturating_sub(limit));
        excess.saturating_sub(self.owners.orphan_bytes())
    }

    /// Returns true if the shard is a replica that has requested evictions and not yet counted them.
    pub const fn is_evicting(&self) -> bool {
        self.evictions.is_enabled && self.evictions.is_active
    }

    pub(crate) fn choose_victim(&mut self, excluded: &dyn Fn(Token) -> bool) -> Option<Victim> {
        let kept = self.token_key.token(KEYSPACES_KEY.as_bytes());
        let excluded = &|token| token == kept || excluded(token);
        // On disk, a key frees only its share of the index.
        let limit = self.memory_limit().filter(|_| self.has_log);
        let share =
            limit.map(|(bytes, _)| bytes.div_ceil(self.replica.store().stats().key_count.max(1)));
        let mutation @ Mutation { key, version, .. } =
            self.replica.store_mut().victim(self.now, excluded)?;
        let record = Record::from_mutation(&mutation)?;
        let page_bytes = page_bytes(record.value_type, record.value).min(u32::MAX.into());
        let bytes = (key.len() + record.value.len()) as u64 + RECORD_OVERHEAD_BYTES + page_bytes;
        Some(Victim {
            key: key.to_vec(),
            token: self.token_key.token(key),
            version,
            bytes: share.unwrap_or(bytes),
        })
    }

    /// Counts and reports an eviction that this shard has requested.
    pub(crate) fn on_evicted(&mut self, key: &[u8]) {
        self.evictions.count += 1;
        // Far above its limit, the store still rejects writes.
        if self.memory_limit().is_none_or(|(limit, _)| self.excess_bytes() <= limit / 4) {
            self.replica.forget_rejection();
        }
        if self.changed_keys.directory().wants_events() {
            Event { class: b'e', name: b"evicted", key }
                .encode(&mut self.changed_keys.cluster_events.borrow_mut());
        }
        if let Some(indexes) = &self.indexes {
            indexes
                .borrow()
                .listener
                .iter()
                .for_each(|listener| listener(key, RemovalCause::Evicted));
        }
    }
}
