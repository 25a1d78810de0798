//! The memory limit and the cache size of a node, from which its shards borrow by demand.
//!
//! A store knows only its own limits. Its [`Lease`] adjusts them: it publishes what the store uses and
//! wants, and computes the store's part from the claims of all shards. Writes are charged to the lease
//! before they are applied. It takes the node's lock only when they have used up a *unit*, and
//! periodically.
//!
//! A shard whose part is still in use by others is *owed* memory. Its writes should wait until the
//! others have evicted enough, which they notice at their next [`Lease::tick`].
//!
//! # Invariants
//!
//! - Memory that a shard cannot free is not given to another.
//! - A shard is owed memory once the node exceeds its budget by a quarter of an equal share. The
//!   writes of a replica cannot wait, so it evicts its own keys instead, from a quarter of the budget on.
//! - An index on disk that is within its limit owes nothing, because its own writes do not wait either.
//! - A shard is owed memory only while the others make progress in freeing it.
//! - No shard has to evict before all have published their claims.

mod division;
#[cfg(all(test, feature = "memory"))]
mod tests;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use gridkv_cluster::model::mutation::payload_bytes;
use gridkv_cluster::{Instant, Mutation};

use self::division::{Claim, divide, scale};
use crate::backend::{Error, Eviction, Storage};

/// A unit is an equal share of the budget divided by this.
const UNIT_DIVISOR: u64 = 64;
/// The memory of a record apart from its key and value, rounded up.
const RECORD_OVERHEAD_BYTES: u64 = 64;
/// The part of its memory that a replica is asked to free at a time, after its limit was lowered.
const APPROACH_DIVISOR: u64 = 16;
const RENEWAL_INTERVAL: Duration = Duration::from_millis(10);
/// The interval of renewals while memory moves between shards.
const TRANSFER_INTERVAL: Duration = Duration::from_millis(1);
/// A shard that has had to return memory expects further demands for this long.
const TRANSFER_TIME: Duration = Duration::from_millis(200);
/// A shard stops waiting for its memory if the others have freed none for this long.
const SILENCE_MAX: Duration = Duration::from_secs(2);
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

/// What a shard knows and its store does not. Events are counted since any fixed time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Activity {
    /// Its reads, including those of other threads.
    pub read_count: u64,
    /// Its evictions, including those that it has requested from a cluster.
    pub evicted_count: u64,
    /// The size of the pages that it is about to delete, in bytes.
    pub orphan_bytes: u64,
}

/// The progress of the other shards in freeing the memory that they owe.
#[derive(Clone, Copy)]
struct Debt {
    /// The least that they have used together since the debt arose, and since when.
    used_bytes: u64,
    since: Instant,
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
    /// The limit of a replica while it evicts down to a lower one. Zero at other times.
    interim_bytes: u64,
    is_on_disk: bool,
    /// The reads as a replica and the charged writes, which a store does not count.
    use_count: u64,
    accesses: RecentCount,
    evictions: RecentCount,
    disk_reads: RecentCount,
    orphan_bytes: u64,
    debt: Option<Debt>,
    /// True while there is a debt and it is being repaid.
    is_owed: bool,
    /// The use in the last claim, and whether the store may have freed some of it since.
    claimed_bytes: u64,
    has_deleted: bool,
    /// Until this time, renewals are frequent and have a timer.
    transfer_until: Instant,
    ticked_at: Instant,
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
            interim_bytes: 0,
            is_on_disk: false,
            use_count: 0,
            accesses: RecentCount::default(),
            evictions: RecentCount::default(),
            disk_reads: RecentCount::default(),
            orphan_bytes: 0,
            debt: None,
            is_owed: false,
            claimed_bytes: 0,
            has_deleted: false,
            transfer_until: Instant::ZERO,
            ticked_at: Instant::ZERO,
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
        if limits.memory_bytes.unwrap_or(u64::MAX) < self.limits.memory_bytes.unwrap_or(u64::MAX) {
            self.interim_bytes = u64::MAX;
        }
        self.limits = limits;
        self.is_on_disk = store.log_stats().is_some();
        if limits.memory_bytes.is_none() {
            (self.memory_bytes_max, self.debt, self.is_owed) = (None, None, false);
            self.budget.0.lock().unwrap_or_else(PoisonError::into_inner).records.clear();
            store.set_memory_limit(None, limits.eviction);
        }
        self.renew(store, 0);
        // Other shards may not have these limits yet.
        self.credit_bytes = 0;
        self.renew_at = Instant::ZERO;
    }

    /// Returns true if writes should wait for memory that other shards are freeing. Otherwise the store
    /// would reject them, or evict its own keys.
    #[inline]
    pub const fn is_owed(&self) -> bool {
        self.is_owed
    }

    /// Borrows memory, if there is any, for mutations and for the `earlier_bytes` of their batch. Then
    /// calls `write`, which admits or applies them. Takes amortized constant time for each mutation.
    ///
    /// # Errors
    ///
    /// Those of `write`, which is repeated once if it needs more memory than was estimated.
    #[inline(always)]
    pub fn write<'a, 'm: 'a, T>(
        &mut self,
        store: &mut dyn Storage,
        mutations: impl Iterator<Item = &'a Mutation<'m>>,
        earlier_bytes: u64,
        write: impl Fn(&mut dyn Storage) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if self.memory_bytes_max.is_none() {
            return write(store);
        }
        let mut bytes = earlier_bytes;
        for mutation in mutations {
            // Other shards must not evict for a write that frees memory.
            if mutation.value.is_none() {
                self.has_deleted = true;
                continue;
            }
            // An allocator may round a size up by a quarter.
            let payload = if self.is_on_disk { 0 } else { payload_bytes(mutation) as u64 };
            bytes += RECORD_OVERHEAD_BYTES + payload + payload / 4;
        }
        self.use_count += u64::from(!self.is_on_disk);
        match self.credit_bytes.checked_sub(bytes) {
            Some(rest) => self.credit_bytes = rest,
            None => self.renew(store, bytes),
        }
        let result = write(store);
        let Err(Error::OutOfMemory { needed_bytes, .. }) = result else { return result };
        let previous_limit = self.memory_bytes_max;
        self.renew(store, needed_bytes.max(bytes));
        if self.memory_bytes_max > previous_limit { write(store) } else { result }
    }

    /// Records that the store has been cleared, so that other shards can use its memory at once.
    pub const fn on_cleared(&mut self) {
        self.renew_at = Instant::ZERO;
    }

    /// Counts a read of an [accepted](crate::Replicable::accepted) record.
    #[inline]
    pub const fn on_replica_read(&mut self) {
        self.use_count += 1;
    }

    /// Returns true if [`Lease::tick`] should be called. Ask in every event loop iteration, and at
    /// least ten times per second, because a shard returns memory to the others only then.
    #[inline]
    pub fn is_due(&mut self, store: &dyn Storage, now: Instant) -> bool {
        // The client of a deletion may write to another shard next.
        now >= self.renew_at
            || (std::mem::take(&mut self.has_deleted)
                && self.used_bytes(store) + self.unit_bytes() < self.claimed_bytes)
    }

    /// Returns the time of the next tick while memory moves to or from this shard.
    #[inline]
    pub fn next_tick_at(&self) -> Option<Instant> {
        (self.is_owed || self.ticked_at < self.transfer_until).then_some(self.renew_at)
    }

    /// Follows the demands of the other shards. Takes linear time in their number.
    pub fn tick(&mut self, store: &mut dyn Storage, now: Instant, activity: Activity) {
        self.ticked_at = now;
        self.orphan_bytes = if self.is_on_disk { 0 } else { activity.orphan_bytes };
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
        let is_transferring = self.next_tick_at().is_some();
        self.renew_at = now + if is_transferring { TRANSFER_INTERVAL } else { RENEWAL_INTERVAL };
    }

    fn unit_bytes(&self) -> u64 {
        self.limits.memory_bytes.unwrap_or(0) / self.shard_count / UNIT_DIVISOR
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
        let written_bytes = self.unit_bytes().saturating_sub(self.credit_bytes) + write_bytes;
        self.credit_bytes = self.unit_bytes();
        if write_bytes > self.credit_bytes {
            // The write may replace as much as it adds.
            self.renew_at = Instant::ZERO;
        }
        // An index that evicts may fill three quarters of its limit.
        let is_scaled = self.is_on_disk && self.limits.eviction != Eviction::Refuse;
        let write_bytes = if is_scaled { write_bytes.div_ceil(3) * 4 } else { write_bytes };
        let claim = self.record_claim(store, total_bytes, write_bytes);
        // A store sizes its buffers and its access history by its limit, and gives at most half of it
        // to its cache.
        let useful_bytes = claim.wanted_bytes.max(cache_bytes.unwrap_or(0)).saturating_mul(2);
        let is_evicting_replica = store.charged_bytes().is_some();
        let tolerance_bytes = match (is_scaled, is_evicting_replica) {
            // While its eviction lags, an index fills all of its limit, and so claims a third more.
            (true, _) => total_bytes / 3,
            (false, true) => total_bytes / 4,
            (false, false) => share / 4,
        };
        let available_bytes = self.borrow_for_records(claim, write_bytes, tolerance_bytes);
        let mut limit = available_bytes.min(useful_bytes.max(share));
        if is_evicting_replica {
            limit = self.approach(limit, &claim, written_bytes);
        }
        let has_shrunk = self.memory_bytes_max.is_some_and(|it| limit + self.unit_bytes() < it);
        if has_shrunk && limit < claim.used_bytes {
            self.transfer_until = self.ticked_at + TRANSFER_TIME;
        }
        self.claimed_bytes = claim.used_bytes;
        self.memory_bytes_max = Some(limit);
        store.set_memory_limit(self.memory_bytes_max, self.limits.eviction);
    }

    /// Returns the next limit on the way down to `target_bytes`. A replica rejects writes while it is far
    /// above its limit, so that stays just below its use. Writes lower it too, so that it keeps falling.
    fn approach(&mut self, target_bytes: u64, claim: &Claim, written_bytes: u64) -> u64 {
        let below_use = claim.used_bytes - claim.used_bytes / APPROACH_DIVISOR;
        self.interim_bytes = self.interim_bytes.saturating_sub(written_bytes / 4).min(below_use);
        if self.interim_bytes <= target_bytes || claim.fixed_bytes > target_bytes {
            self.interim_bytes = 0;
        }
        target_bytes.max(self.interim_bytes)
    }

    /// Returns the limit under which the store would just not have to evict or reject.
    fn used_bytes(&self, store: &dyn Storage) -> u64 {
        match store.log_stats() {
            // It starts to evict at three quarters of its limit.
            Some(log) if self.limits.eviction != Eviction::Refuse => {
                log.index_bytes.saturating_sub(log.exempt_index_bytes) * 4 / 3
            }
            Some(log) => log.index_bytes,
            None => store.charged_bytes().unwrap_or_else(|| store.stats().memory_bytes),
        }
    }

    fn record_claim(&self, store: &dyn Storage, total_bytes: u64, write_bytes: u64) -> Claim {
        let (stats, used_bytes) = (store.stats(), self.used_bytes(store));
        let evictable_bytes = match self.limits.eviction {
            Eviction::Refuse => 0,
            policy if !policy.is_volatile() => used_bytes,
            // The entries of an index have about the same size.
            _ if self.is_on_disk => scale(used_bytes, stats.expiring_key_count, stats.key_count),
            _ => stats.expiring_bytes,
        };
        let dead_bytes = stats.cleared_bytes.saturating_add(self.orphan_bytes);
        let fixed_bytes = used_bytes.saturating_sub(evictable_bytes).saturating_sub(dead_bytes);
        Claim {
            total_bytes,
            used_bytes,
            fixed_bytes,
            exempt_bytes: fixed_bytes,
            needed_bytes: fixed_bytes + write_bytes + self.credit_bytes,
            wanted_bytes: used_bytes + write_bytes + self.credit_bytes,
            access_count: self.accesses.count,
            miss_count: self.evictions.count,
        }
    }

    /// Publishes a claim, and returns the bytes that the other shards leave to this one. The node may
    /// exceed its budget by `tolerance_bytes` until they have evicted what they owe.
    fn borrow_for_records(
        &mut self,
        mut claim: Claim,
        write_bytes: u64,
        tolerance_bytes: u64,
    ) -> u64 {
        let total_bytes = claim.total_bytes;
        let mut ledgers = self.budget.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(claims) = self.publish(&mut ledgers.records, claim) else {
            self.credit_bytes = 0;
            return claim.wanted_bytes.max(total_bytes / self.shard_count);
        };
        let parts = divide(total_bytes, &claims);
        let available_bytes = parts[self.shard] + (total_bytes - parts.iter().sum::<u64>());
        if claim.fixed_bytes + write_bytes / 5 * 4 > available_bytes {
            // A write that is going to be rejected must take nothing from the others.
            claim.wanted_bytes -= write_bytes;
            claim.needed_bytes -= write_bytes;
        }
        claim.fixed_bytes = claim.needed_bytes.min(available_bytes).max(claim.fixed_bytes);
        ledgers.records[self.shard] = Some(claim);
        drop(ledgers);

        let ceiling = self.ceiling(total_bytes.saturating_add(tolerance_bytes), &claims);
        let granted_bytes = available_bytes.min(ceiling.saturating_add(write_bytes));
        let others_bytes = claims.iter().map(|it| it.used_bytes).sum::<u64>() - claim.used_bytes;
        let must_shrink = |(it, part): (&Claim, &u64)| it.used_bytes > it.fixed_bytes.max(*part);
        let has_debt = granted_bytes < available_bytes.min(claim.wanted_bytes)
            && claims.iter().zip(&parts).any(must_shrink);
        self.update_debt(has_debt.then_some(others_bytes));
        granted_bytes
    }

    /// Takes the memory use of the other shards if they owe memory to this one.
    fn update_debt(&mut self, others_bytes: Option<u64>) {
        self.debt = others_bytes.map(|used_bytes| {
            let unchanged = self.debt.filter(|debt| debt.used_bytes <= used_bytes);
            unchanged.unwrap_or(Debt { used_bytes, since: self.ticked_at })
        });
        self.is_owed = self.debt.is_some_and(|debt| self.ticked_at < debt.since + SILENCE_MAX);
    }

    /// Publishes the claim of the store's cache, and returns its size.
    fn borrow_cache(&self, store: &dyn Storage, mut total_bytes: u64) -> u64 {
        let used_bytes = store.log_stats().map_or(0, |it| it.cache_bytes + it.dirty_bytes);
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
            exempt_bytes: 0,
            needed_bytes: 0,
            wanted_bytes: used_bytes + used_bytes / 8 + share / UNIT_DIVISOR,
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
        let ceiling = self.ceiling(total_bytes.saturating_add(share / 4), &claims);
        expected_bytes.max(share).min(available_bytes).min(ceiling)
    }

    /// Returns the claims of all shards, unless one is missing.
    fn publish(&self, ledger: &mut Vec<Option<Claim>>, claim: Claim) -> Option<Vec<Claim>> {
        ledger.resize(self.shard_count as usize, None);
        ledger[self.shard] = Some(claim);
        ledger.iter().map(|other| other.map(|it| it.within(claim.total_bytes))).collect()
    }

    /// Returns the size to which this shard may grow before the others have evicted anything.
    fn ceiling(&self, tolerated_bytes: u64, claims: &[Claim]) -> u64 {
        let used_bytes: u64 = claims.iter().map(|it| it.used_bytes).sum();
        claims[self.shard].used_bytes + tolerated_bytes.saturating_sub(used_bytes)
    }
}
