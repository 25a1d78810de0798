//! The memory limit and the cache size of a node, from which its shards borrow by demand.
//!
//! A store knows only its own limits. Its [`Lease`] adjusts them: it publishes what the store uses and
//! wants, and computes the store's part from the claims of all shards. Writes are charged to the lease
//! before they are applied. It takes the node's lock only when they have used up a *unit*, and
//! periodically.
//!
//! # Invariants
//!
//! - Memory that a shard cannot free is not given to another.
//! - A shard may use memory that another has yet to evict, but at most a quarter of an equal share
//!   and one write.
//! - No shard has to evict before all have published their claims.

mod division;
#[cfg(all(test, feature = "memory"))]
mod tests;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use gridkv_cluster::model::mutation::payload_bytes;
use gridkv_cluster::{Instant, Mutation};

use self::division::{Claim, divide, scale};
use crate::backend::{Eviction, Storage};

/// A unit is an equal share of the budget divided by this.
const UNIT_DIVISOR: u64 = 64;
/// The memory of a record apart from its key and value, rounded up.
const RECORD_OVERHEAD_BYTES: u64 = 64;
const RENEWAL_INTERVAL: Duration = Duration::from_millis(10);
/// The half-life of the counts of accesses and misses.
const HALF_LIFE: Duration = Duration::from_secs(10);

/// The claims of all shards of a node, which must share one.
#[derive(Debug, Default)]
pub struct MemoryBudget(Mutex<Ledgers>);

/// Each has an entry for every shard, once that has published its claim.
#[derive(Debug, Default)]
struct Ledgers {
    /// For the records of a store in memory, or the index of one on disk.
    records: Vec<Option<Claim>>,
    caches: Vec<Option<Claim>>,
}

/// The budgets of a whole node. All its shards must have the same.
#[derive(Clone, Copy, Debug)]
pub struct NodeLimits {
    /// The limit for records, indexes and caches together, in bytes.
    pub memory_bytes: Option<u64>,
    /// The policy at that limit.
    pub eviction: Eviction,
    /// The size of the caches in bytes. With `None`, each store keeps the one that it was opened with.
    pub cache_bytes: Option<u64>,
}

/// A count of events that decays exponentially, derived from a counter that may be reset.
#[derive(Default)]
struct RecentCount {
    count: u64,
    last_total: u64,
}

impl RecentCount {
    const fn update(&mut self, total: u64) -> u64 {
        self.count += total.saturating_sub(self.last_total);
        self.last_total = total;
        self.count
    }
}

/// The events of a shard, since any fixed time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Activity {
    /// Its reads, including those of other threads.
    pub read_count: u64,
    /// Its evictions, including those that it has requested from a cluster.
    pub evicted_count: u64,
}

/// One shard's part of a [`MemoryBudget`].
pub struct Lease {
    budget: Arc<MemoryBudget>,
    shard: usize,
    shard_count: u64,
    limits: NodeLimits,
    /// The store's current limit.
    memory_bytes_max: Option<u64>,
    /// What writes may add before the next renewal.
    credit_bytes: u64,
    is_on_disk: bool,
    /// The reads as a replica and the charged writes, which a store does not count.
    use_count: u64,
    accesses: RecentCount,
    evictions: RecentCount,
    disk_reads: RecentCount,
    renew_at: Instant,
    decay_at: Instant,
}

impl Default for Lease {
    fn default() -> Self {
        Self::new(Arc::default(), 0, 1)
    }
}

impl Lease {
    /// Creates the lease of the shard with this index. It does nothing until it is configured.
    pub fn new(budget: Arc<MemoryBudget>, shard: u16, shard_count: u16) -> Self {
        Self {
            budget,
            shard: shard.into(),
            shard_count: shard_count.into(),
            limits: NodeLimits {
                memory_bytes: None,
                eviction: Eviction::Refuse,
                cache_bytes: None,
            },
            memory_bytes_max: None,
            credit_bytes: 0,
            is_on_disk: false,
            use_count: 0,
            accesses: RecentCount::default(),
            evictions: RecentCount::default(),
            disk_reads: RecentCount::default(),
            renew_at: Instant::ZERO,
            decay_at: Instant::ZERO,
        }
    }

    /// Returns the limits of the node.
    pub const fn node_limits(&self) -> NodeLimits {
        self.limits
    }

    /// Returns the current memory limit of the store, in bytes.
    pub const fn memory_bytes_max(&self) -> Option<u64> {
        self.memory_bytes_max
    }

    /// Changes the limits of the node, and gives `store` its part.
    pub fn configure(&mut self, store: &mut dyn Storage, limits: NodeLimits) {
        self.limits = limits;
        self.is_on_disk = store.log_stats().is_some();
        if limits.memory_bytes.is_none() {
            self.memory_bytes_max = None;
            self.budget.0.lock().unwrap_or_else(PoisonError::into_inner).records.clear();
            store.set_memory_limit(None, limits.eviction);
        }
        self.renew(store, 0);
        // Other shards may not have these limits yet.
        self.credit_bytes = 0;
        self.renew_at = Instant::ZERO;
    }

    /// Borrows memory, if there is any, for mutations that `store` is about to admit or apply, and
    /// for the `earlier_bytes` of their batch. Takes amortized constant time for each.
    #[inline(always)]
    pub fn charge<'a, 'm: 'a>(
        &mut self,
        store: &mut dyn Storage,
        mutations: impl Iterator<Item = &'a Mutation<'m>>,
        earlier_bytes: u64,
    ) {
        if self.memory_bytes_max.is_none() {
            return;
        }
        let mut bytes = earlier_bytes;
        for mutation in mutations {
            // An allocator may round a size up by a quarter.
            let payload = if self.is_on_disk { 0 } else { payload_bytes(mutation) as u64 };
            bytes += RECORD_OVERHEAD_BYTES + payload + payload / 4;
        }
        self.use_count += u64::from(!self.is_on_disk);
        match self.credit_bytes.checked_sub(bytes) {
            Some(rest) => self.credit_bytes = rest,
            None => self.renew(store, bytes),
        }
    }

    /// Counts a read of an [accepted](crate::Replicable::accepted) record.
    #[inline]
    pub const fn on_replica_read(&mut self) {
        self.use_count += 1;
    }

    /// Returns true if [`Lease::tick`] should be called. It needs no timer of its own, but a shard
    /// returns memory to the others only then.
    #[inline]
    pub fn is_due(&self, now: Instant) -> bool {
        now >= self.renew_at
    }

    /// Follows the demands of the other shards. Takes linear time in their number.
    pub fn tick(&mut self, store: &mut dyn Storage, now: Instant, activity: Activity) {
        if now >= self.decay_at {
            self.decay_at = now + HALF_LIFE;
            for recent in [&mut self.accesses, &mut self.evictions, &mut self.disk_reads] {
                recent.count /= 2;
            }
        }
        let log = store.log_stats();
        self.disk_reads.update(log.map_or(0, |it| it.read_count));
        self.accesses
            .update(activity.read_count + self.use_count + log.map_or(0, |it| it.record_count));
        self.evictions.update(activity.evicted_count);
        self.renew(store, 0);
        self.renew_at = now + RENEWAL_INTERVAL;
    }

    /// Sets the limits of the store, which is about to grow by up to `write_bytes`.
    #[cold]
    fn renew(&mut self, store: &mut dyn Storage, write_bytes: u64) {
        let cache_bytes = self.limits.cache_bytes.filter(|_| self.is_on_disk);
        let cache_bytes = cache_bytes.map(|total_bytes| self.borrow_cache(store, total_bytes));
        if let Some(bytes) = cache_bytes {
            store.set_cache_limit(bytes);
        }
        let Some(total_bytes) = self.limits.memory_bytes else { return };
        let share = total_bytes / self.shard_count;
        self.credit_bytes = share / UNIT_DIVISOR;
        if write_bytes > self.credit_bytes {
            // The write may replace as much as it adds.
            self.renew_at = Instant::ZERO;
        }
        let claim = self.record_claim(store, total_bytes, write_bytes);
        // A store sizes its buffers and its access history by its limit, and gives at most half of it
        // to its cache.
        let useful_bytes = claim.wanted_bytes.max(cache_bytes.unwrap_or(0)).saturating_mul(2);
        let available_bytes = self.borrow_for_records(claim, total_bytes, write_bytes);
        self.memory_bytes_max = Some(available_bytes.min(useful_bytes.max(share)));
        store.set_memory_limit(self.memory_bytes_max, self.limits.eviction);
    }

    fn record_claim(&self, store: &dyn Storage, total_bytes: u64, write_bytes: u64) -> Claim {
        let (stats, eviction) = (store.stats(), self.limits.eviction);
        let used_bytes = match store.log_stats() {
            // It starts to evict at three quarters of its limit.
            Some(log) if eviction != Eviction::Refuse => log.index_bytes * 4 / 3,
            Some(log) => log.index_bytes,
            None => store.charged_bytes().unwrap_or(stats.memory_bytes),
        };
        let evictable_bytes = match eviction {
            Eviction::Refuse => 0,
            _ if eviction.is_volatile() => {
                scale(used_bytes, stats.expiring_key_count, stats.key_count)
            }
            _ => used_bytes,
        };
        let fixed_bytes = used_bytes.saturating_sub(evictable_bytes);
        Claim {
            total_bytes,
            used_bytes,
            fixed_bytes,
            wanted_bytes: used_bytes + write_bytes + self.credit_bytes,
            can_evict: eviction != Eviction::Refuse && (evictable_bytes > 0 || fixed_bytes == 0),
            access_count: self.accesses.count,
            miss_count: self.evictions.count,
        }
    }

    /// Publishes a claim, and returns the bytes that the other shards leave to this one.
    fn borrow_for_records(&mut self, mut claim: Claim, total_bytes: u64, write_bytes: u64) -> u64 {
        let ledger = &mut self.budget.0.lock().unwrap_or_else(PoisonError::into_inner).records;
        let Some(claims) = self.publish(ledger, claim) else {
            self.credit_bytes = 0;
            return claim.wanted_bytes.max(total_bytes / self.shard_count);
        };
        let parts = divide(total_bytes, &claims);
        let available_bytes = parts[self.shard] + (total_bytes - parts.iter().sum::<u64>());
        if claim.fixed_bytes + write_bytes / 5 * 4 > available_bytes {
            // A write that is going to be rejected must take nothing from the others.
            claim.wanted_bytes -= write_bytes;
        }
        if !claim.can_evict {
            claim.fixed_bytes = claim.wanted_bytes.min(available_bytes).max(claim.used_bytes);
        }
        ledger[self.shard] = Some(claim);
        available_bytes.min(self.ceiling(total_bytes, &claims).saturating_add(write_bytes))
    }

    /// Publishes the claim of the store's cache, and returns its size.
    fn borrow_cache(&self, store: &dyn Storage, mut total_bytes: u64) -> u64 {
        let used_bytes = store.log_stats().map_or(0, |it| it.cache_bytes);
        let ledgers = &mut *self.budget.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(bytes) = self.limits.memory_bytes {
            let claimed: u64 = ledgers.records.iter().flatten().map(|it| it.used_bytes).sum();
            let index_bytes =
                if self.limits.eviction == Eviction::Refuse { claimed } else { claimed / 4 * 3 };
            total_bytes = total_bytes.min(bytes / 2).min(bytes.saturating_sub(index_bytes));
        }
        let share = total_bytes / self.shard_count;
        let claim = Claim {
            total_bytes: self.limits.cache_bytes.unwrap_or(0),
            used_bytes,
            fixed_bytes: 0,
            wanted_bytes: used_bytes + used_bytes / 8 + share / UNIT_DIVISOR,
            can_evict: true,
            access_count: self.accesses.count,
            miss_count: self.disk_reads.count,
        };
        let Some(claims) = self.publish(&mut ledgers.caches, claim) else { return share };
        let parts = divide(total_bytes, &claims);
        let free_bytes = total_bytes - parts.iter().sum::<u64>();
        // Reads fill a cache without a charge, so the free memory is divided in advance.
        let access_count = claims.iter().map(|it| it.access_count).sum();
        let expected_bytes =
            parts[self.shard] + scale(free_bytes, claim.access_count, access_count);
        let available_bytes = parts[self.shard] + free_bytes;
        expected_bytes.max(share).min(available_bytes).min(self.ceiling(total_bytes, &claims))
    }

    /// Returns the claims of all shards, unless one is missing.
    fn publish(&self, ledger: &mut Vec<Option<Claim>>, claim: Claim) -> Option<Vec<Claim>> {
        ledger.resize(self.shard_count as usize, None);
        ledger[self.shard] = Some(claim);
        ledger.iter().map(|other| other.map(|it| it.within(claim.total_bytes))).collect()
    }

    /// Returns the size to which this shard may grow before the others have evicted anything.
    fn ceiling(&self, total_bytes: u64, claims: &[Claim]) -> u64 {
        let used_bytes: u64 = claims.iter().map(|it| it.used_bytes).sum();
        let tolerated_bytes = total_bytes.saturating_add(total_bytes / self.shard_count / 4);
        claims[self.shard].used_bytes + tolerated_bytes.saturating_sub(used_bytes)
    }
}
