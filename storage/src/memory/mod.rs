//! The `memory` backend, which keeps a shard's records only in RAM.
//!
//! The table stores the items. This module handles versions, expiry, and eviction.
//!
//! # Invariants
//!
//! - From `expires_at` on, a record is invisible to all client-facing calls, whether or not it has
//!   been reclaimed. Replication still sees it as it was accepted.
//! - With [`Tombstones::Keep`], only [`Keyspace::collect_expired`] frees the value of an expired
//!   record.
//! - A version at or below the floor does not create a record.
//! - Every change updates the statistics, which are sums over the items in the table.
//! - After a successful write, memory use is within the limit. The exceptions are a limit that was
//!   lowered, a write that did not enlarge the record, a deletion, a repair (see [`Reserve`]), a
//!   consumer's write, a reserved batch, and a replica whose caller evicts.

mod cache;
mod eviction;
mod previous;
mod replication;
mod shared;

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eviction::{Lfu, Waiters};
use fastrand::Rng;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Instant, Mutation, ShardRange, Token, ValueType, Version, WallTime};

pub(crate) use self::eviction::expiry::UrgentSweep;
#[cfg(feature = "file")]
pub(crate) use self::eviction::{
    SAMPLE_LEN,
    expiry::SWEEP_STEP_SLOTS,
    replica::{ALLOWANCE_BYTES, hard_limit},
};
use self::previous::PreviousRecords;
use crate::backend::shared::{ReadGate, SharedTable};
use crate::backend::{
    Applied, Entry, Error, Eviction, Keyspace, Log, LogPosition, Lookup, Observer, Options, Patch,
    ReadError, Record, Records, RemovalCause, Reporting, Reserve, Stats, Step, StoreEvent, Ticket,
    Tombstones, apply_admitted,
};
use crate::table::item::{Item, KEY_LEN_MAX, VALUE_LEN_MAX};
use crate::table::{
    Locator, SlotRef, Sweep, Table, Teardown, TokenFn, is_expired, stamp_age, stamp_at,
};

/// Number of slots of a cleared table freed per write.
const RECLAIM_PER_WRITE: usize = 32;
/// Cost of one step of [`Table::compact`], measured in freed slots.
const COMPACTION_COST: usize = 16;
/// Number of slots of a cleared table freed per event loop iteration.
const RECLAIM_PER_TICK: usize = 512;
/// The expiry sweep frees one slot of a cleared table per this many slots of its budget.
const RECLAIM_DIVISOR: usize = 4;
/// Number of sampling attempts in [`Keyspace::random`] before it falls back to a linear search.
const RANDOM_ATTEMPTS_MAX: usize = 64;
/// Number of slots that [`Keyspace::random`] searches linearly.
const RANDOM_SEARCH_SLOTS: usize = 4_096;

/// An in-memory store.
pub struct MemoryStorage {
    table: Table,
    range: ShardRange,
    floor: Version,
    tombstones: Tombstones,
    memory_bytes_max: Option<u64>,
    eviction: Eviction,
    /// True if another store has all records, so that hidden ones may be evicted too.
    is_cache: bool,
    /// True if the owner of this cache takes the reads of other threads.
    forwards_reads: bool,
    /// Present exactly if `eviction` is an LFU policy.
    lfu: Option<Lfu>,
    waiters: Waiters,
    rng: Rng,
    sweep: Sweep,
    urgent_sweep: UrgentSweep,
    /// Cleared tables whose memory is not fully freed yet, oldest first.
    teardowns: VecDeque<Teardown>,
    /// The statistics that count events since the last reset. Sizes are computed on demand.
    counters: Stats,
    observer: Option<Observer>,
    /// Present if other threads read the table.
    gate: Option<Rc<ReadGate>>,
    /// Present in a cache.
    previous: Option<Box<PreviousRecords>>,
}

impl MemoryStorage {
    /// Creates an empty store.
    #[must_use]
    pub fn new(options: &Options) -> Self {
        let token_key = options.token_key.clone();
        Self::with_token_fn(options, Arc::new(move |key| token_key.token(key)))
    }

    /// Creates an empty store with a custom function from keys to tokens.
    fn with_token_fn(options: &Options, token_of: TokenFn) -> Self {
        let mut store = Self {
            table: Table::new(Locator { range: options.range, token_of }),
            range: options.range,
            floor: Version::ZERO,
            tombstones: options.tombstones,
            memory_bytes_max: None,
            eviction: Eviction::Refuse,
            is_cache: false,
            forwards_reads: false,
            lfu: None,
            waiters: Waiters::default(),
            rng: Rng::with_seed(options.seed),
            sweep: Sweep::default(),
            urgent_sweep: UrgentSweep::default(),
            teardowns: VecDeque::new(),
            counters: Stats::default(),
            observer: None,
            gate: None,
            previous: None,
        };
        store.set_memory_limit(options.memory_bytes_max, options.eviction);
        store
    }

    fn find_live(&self, token: Token, key: &[u8], now: WallTime) -> Option<SlotRef> {
        self.table
            .find_item(token, key)
            .filter(|(_, item)| is_live(*item, now))
            .map(|(slot, _)| slot)
    }

    /// Reclaims an expired record by freeing its value or the whole item. Invalidates `slot`.
    fn expire(&mut self, slot: SlotRef) {
        self.record_removal(slot, RemovalCause::Expired);
        match self.tombstones {
            Tombstones::Keep => self.table.free_value(slot),
            Tombstones::Drop => {
                self.floor = self.floor.max(self.table.item(slot).version());
                self.table.remove(slot);
            }
        }
    }

    /// Counts and reports a value that is about to be expired or evicted.
    fn record_removal(&mut self, slot: SlotRef, cause: RemovalCause) {
        match cause {
            _ if is_hidden(self.table.item(slot).key()) => return,
            RemovalCause::Expired => self.counters.expired_count += 1,
            RemovalCause::Evicted => self.counters.evicted_count += 1,
        }
        if let Some(observer) = &self.observer {
            let Entry { token, key, version, expires_at, payload_bytes } = self.entry(slot);
            let key = Some(key);
            observer(StoreEvent::Removed { token, key, version, expires_at, payload_bytes, cause });
        }
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        let teardowns: u64 = self.teardowns.iter().map(Teardown::bytes).sum();
        let lfu = self.lfu.as_ref().map_or(0, |lfu| lfu.sketch.bytes());
        self.table.memory_bytes() + teardowns + lfu
    }

    /// Frees about `budget` slots of cleared tables, or else defragments the heap.
    #[inline(always)]
    fn reclaim(&mut self, budget: usize) {
        if !self.teardowns.is_empty() || self.table.needs_compaction() {
            self.reclaim_some(budget);
        }
    }

    #[inline(never)]
    fn reclaim_some(&mut self, budget: usize) {
        if let Some(teardown) = self.teardowns.front_mut() {
            if teardown.step(budget) {
                self.teardowns.pop_front();
            }
        } else {
            self.table.compact(budget / COMPACTION_COST);
        }
    }

    /// The background counterpart of [`Self::reclaim`], which may also make a system call.
    fn reclaim_in_background(&mut self) {
        self.table.collect();
        self.reclaim_previous();
        self.reclaim(RECLAIM_PER_TICK);
        self.table.purge_step();
    }

    /// Applies a deletion that has passed the version check.
    fn apply_deletion(&mut self, token: Token, mutation: &Mutation<'_>, slot: Option<SlotRef>) {
        match (self.tombstones, slot) {
            (Tombstones::Keep, Some(slot)) => {
                self.table.overwrite(slot, mutation);
            }
            (Tombstones::Keep, None) => self.table.insert(token, mutation, 0),
            (Tombstones::Drop, slot) => {
                self.floor = self.floor.max(mutation.version);
                if let Some(slot) = slot {
                    self.table.remove(slot);
                }
            }
        }
    }

    /// Applies a value that has passed the version check.
    fn apply_value(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        slot: Option<SlotRef>,
        now: WallTime,
    ) -> Result<(), Error> {
        self.count_shared_reads();
        let slot = self.reserve_memory(token, mutation, slot, now)?;
        if let Some(lfu) = &mut self.lfu
            && slot.is_none_or(|it| !self.is_cache && self.table.item(it).is_tombstone())
        {
            lfu.admit(mutation.version.timestamp, self.table.totals().key_count + 1);
        }
        if let Some(slot) = slot {
            let slot = self.table.overwrite(slot, mutation);
            self.table.touch(slot, stamp_at(now));
        } else {
            self.table.insert(token, mutation, stamp_at(now));
        }
        Ok(())
    }

    /// Visits the items of a token range, and returns the token at which to resume.
    fn scan_items(
        &self,
        from: Token,
        to: Token,
        budget: usize,
        visit: &mut dyn FnMut(Token, Item<'_>),
    ) -> Option<Token> {
        if from > self.range.last() {
            return None;
        }
        let from = self.range.position(from.max(self.range.first()));
        let to = self.range.position(to.min(self.range.last()));
        self.range.token_at(self.table.scan(from, to, budget, visit)?)
    }

    fn entry(&self, slot: SlotRef) -> Entry<'_> {
        let item = self.table.item(slot);
        entry(self.table.token_of(item), item)
    }

    fn random_slot(&mut self, now: WallTime) -> Option<SlotRef> {
        for _ in 0..RANDOM_ATTEMPTS_MAX {
            if let Some(slot) = self.table.sample(&mut self.rng)
                && is_listed(self.table.item(slot), now)
            {
                return Some(slot);
            }
        }
        let (segment, bucket) = (self.rng.u64(..), self.rng.usize(..));
        self.table.find_first(segment, bucket, RANDOM_SEARCH_SLOTS, |item| is_listed(item, now))
    }

    /// Removes all items up to `version`. Their memory is freed later, by [`Self::reclaim`].
    fn clear_table(&mut self, version: Version) {
        let mut teardown = self.table.clear(version);
        if !teardown.is_empty() {
            self.teardowns.push_back(teardown);
        }
        self.sweep = Sweep::default();
    }

    /// Returns true if [`Self::reclaim_in_background`] has work to do.
    fn is_reclaiming(&self) -> bool {
        !self.teardowns.is_empty() || self.table.needs_compaction() || self.table.needs_purge()
    }

    /// See [`Stats::fragmentation_bytes`].
    pub(crate) fn fragmentation_bytes(&self) -> u64 {
        let cleared: u64 = self.teardowns.iter().map(Teardown::fragmentation_bytes).sum();
        self.table.fragmentation_bytes() + cleared
    }
}

/// Rejects a mutation whose key or value is too long for an item.
pub(crate) fn check_size(mutation: &Mutation<'_>) -> Result<(), Error> {
    let (key_bytes, value_bytes) = (mutation.key.len(), mutation.value.map_or(0, <[u8]>::len));
    if key_bytes > KEY_LEN_MAX || value_bytes > VALUE_LEN_MAX {
        return Err(Error::TooLarge { key_bytes, value_bytes });
    }
    Ok(())
}

impl Records for MemoryStorage {
    #[inline]
    fn get(&mut self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_> {
        if let Some(lfu) = &mut self.lfu {
            lfu.sketch.record(token);
        }
        let found = self.table.find_item(token, key);
        let Some((slot, _)) = found.filter(|(_, item)| is_live(*item, now)) else {
            self.counters.miss_count += 1;
            if self.tombstones == Tombstones::Drop
                && let Some((expired, _)) = found
            {
                self.expire(expired);
            }
            return Lookup::Absent;
        };
        let item = self.table.item(slot);
        self.counters.hit_count += 1;
        self.table.touch(slot, stamp_at(now));
        Lookup::Found(record(item))
    }

    fn peek(&self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_> {
        let found = self.table.find_item(token, key).filter(|(_, item)| is_live(*item, now));
        found.map_or(Lookup::Absent, |(_, item)| Lookup::Found(record(item)))
    }

    fn share(&mut self, token: Token, key: &[u8]) -> Option<Bytes> {
        self.table.share(self.table.find(token, key)?)
    }

    fn offer(&mut self, buffer: Option<Bytes>) {
        self.table.offer(buffer);
    }

    fn apply(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
    ) -> Result<Applied, Error> {
        check_size(mutation)?;
        self.before_write(token, mutation.key, LogPosition::default());
        self.reclaim(RECLAIM_PER_WRITE);
        let mut slot = self.table.find(token, mutation.key);
        let keeps_tombstones = self.tombstones == Tombstones::Keep;
        if !keeps_tombstones
            && let Some(expired) = slot.filter(|slot| is_expired(self.table.item(*slot), now))
        {
            self.expire(expired);
            slot = self.table.find(token, mutation.key);
        }
        let current = slot.map_or(self.floor, |slot| self.table.item(slot).version());
        if mutation.version <= current {
            return Ok(Applied::Superseded);
        }
        let replaced = slot.is_some_and(|slot| is_live(self.table.item(slot), now));
        let has_expired = mutation.expires_at.is_some_and(|expires_at| expires_at <= now);
        if mutation.value.is_none() || (has_expired && !keeps_tombstones) {
            if keeps_tombstones && slot.is_none() {
                self.check_new_tombstone(mutation)?;
            }
            self.apply_deletion(token, mutation, slot);
        } else {
            if let Some(lfu) = &mut self.lfu
                // A write that fills a cache miss was already counted by the lookup.
                && (replaced || lfu.sketch.frequency(token) == 0)
            {
                lfu.sketch.record(token);
            }
            self.apply_value(token, mutation, slot, now)
                .map_err(|error| self.wait_for_space(error, &[token], now))?;
        }
        Ok(Applied::Won { replaced })
    }

    fn repair(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
        reserve: Reserve,
    ) -> Result<Applied, Error> {
        let totals = self.table.totals();
        // An estimate: the table does not track the memory of tombstones separately.
        let empty = Mutation::new(&[], Some(&[]), mutation.version);
        let overhead = totals.key_count * (Table::item_bytes(&empty) + Table::slot_bytes());
        let live_bytes =
            mutation.value.map(|_| totals.payload_bytes + overhead + Table::item_bytes(mutation));
        let limit = self.memory_bytes_max;
        // Lift the limit for this one write if the reserve admits it.
        self.memory_bytes_max = limit.filter(|max_bytes| !reserve.admits(live_bytes, *max_bytes));
        let applied = self.apply(token, mutation, now);
        self.memory_bytes_max = limit;
        applied
    }

    fn patch(
        &mut self,
        token: Token,
        key: &[u8],
        patch: Patch<'_>,
        now: WallTime,
    ) -> Option<Record<'_>> {
        let slot = self.touch(token, key, now).filter(|_| patch.value_len <= VALUE_LEN_MAX)?;
        let item = self.table.item(slot);
        assert!(patch.version > item.version(), "a patch is the newest write");
        (item.expires_at() == patch.expires_at && self.table.patch(slot, patch))
            .then(|| record(self.table.item(slot)))
    }

    fn admit(&mut self, mutations: &[(Token, Mutation<'_>)], now: WallTime) -> Result<(), Error> {
        for (_, mutation) in mutations {
            check_size(mutation)?;
        }
        self.reserve_batch_memory(mutations, 0, now).map(drop)
    }

    fn admit_consumer(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        now: WallTime,
    ) -> Result<(), Error> {
        let limit = self.memory_bytes_max;
        self.memory_bytes_max = limit.map(Reserve::limit);
        let admitted = self.admit(mutations, now);
        self.memory_bytes_max = limit;
        admitted
    }

    fn admit_move(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        _: WallTime,
    ) -> Result<(), Error> {
        mutations.iter().try_for_each(|(_, mutation)| check_size(mutation))
    }

    fn admit_reserved(&mut self, _: &[(Token, Mutation<'_>)], _: WallTime) -> Result<(), Error> {
        Ok(())
    }

    fn apply_all(&mut self, mutations: &[(Token, Mutation<'_>)], now: WallTime) {
        // Admission has freed memory for all mutations, as far as it can be computed in advance.
        let saved_limit = self.memory_bytes_max.take();
        apply_admitted(self, mutations, now);
        if self.waiters.pause > 0
            && mutations.iter().all(|(_, it)| it.value.is_none() && is_hidden(it.key))
        {
            self.waiters.pause = eviction::PAUSE_TICKS;
        }
        self.memory_bytes_max = saved_limit;
    }

    #[inline]
    fn prefetch(&self, tokens: &[Token]) {
        if let Some(lfu) = &self.lfu {
            tokens.iter().for_each(|token| lfu.sketch.prefetch(*token));
        }
        self.table.prefetch(tokens);
    }

    fn set_observer(&mut self, observer: Observer) -> Reporting {
        self.observer = Some(observer);
        Reporting::Keys
    }

    fn share_reads(&mut self, gate: Rc<ReadGate>) -> Option<Arc<dyn SharedTable>> {
        Some(Arc::new(shared::TableReader {
            gate: Arc::clone(&self.gate.insert(gate).state),
            table: self.table.share_reads(),
            previous: self.previous.as_mut().map(|it| it.table.share_reads()),
            is_cache: self.is_cache,
        }))
    }

    fn poll_ready(&mut self) -> Option<(Ticket, Result<(), ReadError>)> {
        self.waiters.ready.pop_front().map(|ticket| (ticket, Ok(())))
    }
}

impl Log for MemoryStorage {
    fn tick(&mut self, _: Instant) {
        self.reclaim_in_background();
        self.evict_for_waiter();
        self.shrink();
    }

    fn next_tick_at(&self) -> Option<Instant> {
        (self.is_reclaiming() || !self.waiters.is_empty()).then_some(Instant::ZERO)
    }
}

impl Keyspace for MemoryStorage {
    fn scan(
        &mut self,
        from: Token,
        budget: usize,
        now: WallTime,
        visit: &mut dyn FnMut(Entry<'_>),
    ) -> Step<Option<Token>> {
        Step::Done(self.scan_items(from, Token::MAX, budget, &mut |token, item| {
            if is_listed(item, now) {
                visit(entry(token, item));
            }
        }))
    }

    fn collect_expired(&mut self, budget: usize, now: WallTime) -> usize {
        self.waiters.swept_at = now;
        self.table.end_epoch();
        self.previous.iter_mut().for_each(|it| it.table.end_epoch());
        self.table.collect();
        self.reclaim(budget / RECLAIM_DIVISOR);
        self.urgent_sweep.allow(now);
        self.sweep_expired(budget, now)
    }

    fn random(&mut self, now: WallTime) -> Step<Option<Entry<'_>>> {
        let slot = self.random_slot(now);
        Step::Done(slot.map(|slot| self.entry(slot)))
    }

    fn idle_time(&self, token: Token, key: &[u8], now: WallTime) -> Option<Duration> {
        let slot = self.find_live(token, key, now)?;
        Some(Duration::from_secs(u64::from(stamp_age(Table::stamp(slot), now))))
    }

    fn frequency(&self, token: Token) -> Option<u8> {
        self.lfu.as_ref().map(|lfu| lfu.sketch.frequency(token))
    }

    fn record_bytes(&self, token: Token, key: &[u8], now: WallTime) -> Option<u64> {
        let slot = self.find_live(token, key, now)?;
        Some(self.table.bytes_at(slot) + Table::slot_bytes())
    }

    fn clear(&mut self, version: Version) -> Result<(), Error> {
        if version <= self.floor && self.tombstones == Tombstones::Keep {
            return Ok(());
        }
        self.floor = self.floor.max(version);
        self.gate.iter().for_each(|gate| gate.hide_all(LogPosition::default()));
        self.clear_table(version);
        Ok(())
    }

    fn stats(&self) -> Stats {
        let totals = self.table.totals();
        let slot_bytes = totals.volatile_key_count * Table::slot_bytes();
        Stats {
            key_count: totals.key_count - totals.hidden_count,
            expiring_key_count: totals.expiring_key_count - totals.expiring_hidden_count,
            hidden_count: totals.hidden_count,
            expiry_sum_ms: totals.expiry_sum_ms,
            tombstone_count: totals.tombstone_count,
            tombstone_bytes: totals.tombstone_bytes + totals.tombstone_count * Table::slot_bytes(),
            payload_bytes: totals.payload_bytes,
            memory_bytes: self.memory_bytes(),
            expiring_bytes: totals.volatile_bytes.saturating_add(slot_bytes),
            cleared_bytes: self.teardowns.iter().map(Teardown::bytes).sum(),
            fragmentation_bytes: self.fragmentation_bytes(),
            retired_bytes: self.retired_bytes(),
            ..self.counters
        }
    }

    fn reset_stats(&mut self) {
        self.counters = Stats::default();
    }

    fn set_memory_limit(&mut self, memory_bytes_max: Option<u64>, eviction: Eviction) {
        self.waiters.is_shrinking |= memory_bytes_max.is_some_and(|it| it < self.memory_bytes());
        self.memory_bytes_max = memory_bytes_max;
        self.eviction = eviction;
        let is_lfu = matches!(eviction, Eviction::Lfu | Eviction::VolatileLfu);
        self.lfu = is_lfu.then(|| Lfu::resized(self.lfu.take(), memory_bytes_max));
    }
}

fn is_live(item: Item<'_>, now: WallTime) -> bool {
    !item.is_tombstone() && !is_expired(item, now)
}

fn is_listed(item: Item<'_>, now: WallTime) -> bool {
    is_live(item, now) && !is_hidden(item.key())
}

fn entry(token: Token, item: Item<'_>) -> Entry<'_> {
    let (key, version, expires_at) = (item.key(), item.version(), item.expires_at());
    let payload_bytes = (key.len() + item.value().map_or(0, <[u8]>::len)) as u64;
    Entry { token, key, version, expires_at, payload_bytes }
}

#[inline(always)]
fn record(item: Item<'_>) -> Record<'_> {
    if let Some((value, version)) = item.plain_value() {
        return Record { value, value_type: ValueType::String, version, expires_at: None };
    }
    let value = item.value().expect("a tombstone is never returned as a record");
    let value_type = item.value_type();
    Record { value, value_type, version: item.version(), expires_at: item.expires_at() }
}
