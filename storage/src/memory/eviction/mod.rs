//! Eviction: frees memory when the limit is reached.
//!
//! As in Redis, the victim is the least valuable of a small random sample of records. The
//! [policy](Eviction) determines which records are eligible and how they are ranked.
//!
//! # New keys
//!
//! A lock or a session that was just written has no access history yet. With LFU, the most recent
//! writes therefore form a *window*, as in W-TinyLFU, and are evicted last. Versions follow write
//! order, so the window is simply everything above one version and needs no per-key memory.
//!
//! # Large writes
//!
//! One call evicts a bounded number of records. A write that needs more memory receives a ticket,
//! and the store continues evicting in subsequent event loop iterations. A write that would not fit
//! even into an empty store evicts nothing.
//!
//! # Collections
//!
//! Only the root of a collection is evicted, and the caller then deletes its pages. Eviction pauses
//! while that makes progress, or one write could evict every collection for the size of its root.

pub(super) mod expiry;
pub(super) mod replica;

use std::collections::VecDeque;

use gridkv_cluster::model::token::hidden::{has_pages, is_hidden, page_bytes};
use gridkv_cluster::{Mutation, Timestamp, Token, ValueType, WallTime};

use self::expiry::SWEEP_STEP_SLOTS;
use super::MemoryStorage;
use crate::backend::{Error, Eviction, RemovalCause, Reserve, Ticket, Tombstones};
use crate::lfu::Sketch;
use crate::table::item::Item;
use crate::table::{STAMP_AGE_MAX, SlotRef, Table, is_expired, stamp_age};

/// Maximum number of keys evicted per call, unless the call has more mutations than this.
const EVICTIONS_PER_CALL: usize = 1_024;
/// The length of a pause. A core ticks up to twice per iteration, and starts a sweep within two.
pub(super) const PAUSE_TICKS: u8 = 6;
/// Number of keys sampled to choose a victim.
pub(crate) const SAMPLE_LEN: usize = 8;
/// Maximum number of buckets examined per sample. Buckets may be empty or hold only records that
/// the policy exempts.
const SAMPLE_BUCKETS_MAX: usize = 16;
/// Maximum number of further buckets if most records are hidden.
const EXTRA_BUCKETS_MAX: u64 = 16_384;
/// Number of slots searched linearly when random sampling finds no key.
const SEARCH_SLOTS: usize = 4_096;
/// The window covers at least one in this many keys.
const WINDOW_DIVISOR: u64 = 10;
/// Number of steps in which the window slides over its own length.
const WINDOW_STEP_COUNT: usize = 8;

/// The value of a record to the policy. The lowest rank is evicted first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    primary: u64,
    tiebreak: u64,
}

const LOWEST_RANK: Rank = Rank { primary: 0, tiebreak: 0 };

/// The LFU state: access frequencies and the window of new keys.
pub(super) struct Lfu {
    pub(super) sketch: Sketch,
    /// The latest timestamp at the end of each step of the window, oldest first.
    window: [Timestamp; WINDOW_STEP_COUNT + 1],
    latest: Timestamp,
    /// Number of new keys in the current step.
    step_key_count: u64,
}

impl Lfu {
    /// Returns the state for a new memory limit. The counts are preserved unless the sketch grows.
    pub(super) fn resized(previous: Option<Self>, memory_bytes_max: Option<u64>) -> Self {
        let sketch = match previous {
            Some(lfu) if lfu.sketch.is_sized_for(memory_bytes_max) => return lfu,
            Some(lfu) => lfu.sketch.resized(memory_bytes_max),
            None => Sketch::new(memory_bytes_max),
        };
        Self {
            sketch,
            window: [Timestamp::ZERO; WINDOW_STEP_COUNT + 1],
            latest: Timestamp::ZERO,
            step_key_count: 0,
        }
    }

    /// Adds a new key to the window of a store with `key_count` keys.
    pub(super) fn admit(&mut self, timestamp: Timestamp, key_count: u64) {
        self.latest = self.latest.max(timestamp);
        self.step_key_count += 1;
        if self.step_key_count * WINDOW_DIVISOR * WINDOW_STEP_COUNT as u64 >= key_count {
            self.window.rotate_left(1);
            self.window[WINDOW_STEP_COUNT] = self.latest;
            self.step_key_count = 0;
        }
    }
}

/// Writes that are waiting for enough records to be evicted.
#[derive(Default)]
pub(super) struct Waiters {
    queue: VecDeque<Waiter>,
    pub(super) ready: VecDeque<Ticket>,
    last_ticket: u64,
    /// The number of ticks for which eviction waits for the caller to delete pages.
    pub(super) pause: u8,
    /// True from a change of the limit until the store is within it, or cannot evict.
    pub(super) is_shrinking: bool,
    /// The time of the latest expiry sweep, which is that of evictions without a write.
    pub(super) swept_at: WallTime,
}

struct Waiter {
    ticket: Ticket,
    needed_bytes: u64,
    /// The sorted tokens of the keys being written, which must not be evicted.
    protected: Vec<Token>,
    requested_at: WallTime,
}

impl Waiters {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.ready.is_empty() && self.pause == 0 && !self.is_shrinking
    }
}

impl MemoryStorage {
    /// Ensures that a mutation fits within the memory limit, evicting if the policy allows it.
    /// Returns the slot of the key's item, which eviction may have changed.
    pub(super) fn reserve_memory(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        slot: Option<SlotRef>,
        now: WallTime,
    ) -> Result<Option<SlotRef>, Error> {
        if self.memory_bytes_max.is_none() {
            return Ok(slot);
        }
        let needed_bytes = self.needed_bytes(token, mutation, slot);
        if needed_bytes == 0 {
            return Ok(slot);
        }
        let has_evicted = self.evict_to_fit(needed_bytes, self.write_limit(), &[token], now)?;
        Ok(if has_evicted { slot.and_then(|_| self.table.find(token, mutation.key)) } else { slot })
    }

    /// Like [`Self::reserve_memory`], for a batch of mutations. None of the batch's keys is
    /// evicted, and its deletions and shorter values count as freed memory.
    /// Returns the growth of the batch, including the `earlier_bytes` of its other parts.
    pub(super) fn reserve_batch_memory(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        earlier_bytes: i64,
        now: WallTime,
    ) -> Result<i64, Error> {
        if self.memory_bytes_max.is_none() || self.shrinks_collection(mutations) {
            return Ok(earlier_bytes);
        }
        let (mut added, mut freed, mut growth) = (0_u64, 0, 0);
        for (token, mutation) in mutations {
            match self.table.find(*token, mutation.key) {
                // Many new keys would otherwise count the growth of the same table segment.
                None if mutation.value.is_some() => {
                    added += Table::item_bytes(mutation);
                    growth = growth.max(self.table.growth_bytes_max(*token));
                }
                Some(slot) => {
                    // A deletion may leave a tombstone.
                    let (old, new) = (self.table.bytes_at(slot), Table::item_bytes(mutation));
                    added += mutation.value.map_or(0, |_| new.saturating_sub(old));
                    freed += old.saturating_sub(new);
                }
                None => {}
            }
        }
        let mut protected: Vec<Token> = mutations.iter().map(|(token, _)| *token).collect();
        protected.sort_unstable();
        let bytes = earlier_bytes.saturating_add_unsigned(added).saturating_sub_unsigned(freed);
        let needed_bytes = growth.saturating_add_signed(bytes);
        let result = self.evict_to_fit(needed_bytes, self.write_limit(), &protected, now);
        result.map(|_| bytes).map_err(|error| self.wait_for_space(error, &protected, now))
    }

    /// Returns true if a batch changes a collection without adding bytes. Entries may move between
    /// its records, and the rounding of their sizes must not keep a full store from being drained.
    fn shrinks_collection(&self, mutations: &[(Token, Mutation<'_>)]) -> bool {
        let bytes = |it: &Mutation<'_>| it.value.map_or(0, |value| it.key.len() + value.len());
        let old = mutations.iter().filter_map(|(token, it)| self.table.find(*token, it.key));
        mutations.iter().any(|(_, it)| it.value_type == ValueType::Collection)
            && mutations.iter().map(|(_, it)| bytes(it)).sum::<usize>()
                <= old.map(|slot| bytes(&self.table.item(slot).mutation())).sum()
    }

    /// Checks that a tombstone for an unknown key fits into the reserve. Unlike other deletions, it
    /// frees nothing.
    pub(super) fn check_new_tombstone(&self, mutation: &Mutation<'_>) -> Result<(), Error> {
        if let Some(limit) = self.replica_limit() {
            return self.check_headroom(Table::item_bytes(mutation), limit, || true);
        }
        let (used_bytes, needed_bytes) = (self.memory_bytes(), Table::item_bytes(mutation));
        match self.memory_bytes_max {
            Some(max_bytes) if used_bytes + needed_bytes > Reserve::limit(max_bytes) => {
                Err(Error::OutOfMemory { used_bytes, max_bytes, needed_bytes })
            }
            _ => Ok(()),
        }
    }

    /// Returns the memory limit for a write. It excludes the memory already freed for waiting
    /// writes.
    fn write_limit(&self) -> u64 {
        let max_bytes = self.memory_bytes_max.unwrap_or(u64::MAX);
        if self.waiters.queue.is_empty() { max_bytes } else { max_bytes.min(self.memory_bytes()) }
    }

    /// Evicts until `needed_bytes` fit below `limit`, up to the per-call bound. Expired records go
    /// first. Returns true if any record was removed.
    fn evict_to_fit(
        &mut self,
        needed_bytes: u64,
        limit: u64,
        protected: &[Token],
        now: WallTime,
    ) -> Result<bool, Error> {
        let fits =
            |store: &Self, bytes| needed_bytes == 0 || store.memory_bytes() + needed_bytes <= bytes;
        if fits(self, limit) {
            return Ok(false);
        }
        let has_expired = self.sweep_urgently(now);
        if let Some(limit) = self.replica_limit() {
            let can_evict = || self.can_free(needed_bytes, protected);
            return self.check_headroom(needed_bytes, limit, can_evict).map(|()| has_expired);
        }
        let count_max = EVICTIONS_PER_CALL
            .max(protected.len())
            .div_ceil(1 + self.extra_bucket_count() / SAMPLE_BUCKETS_MAX);
        let mut count = 0;
        // Do not evict while cleared tables or expired records hold memory, because freeing that
        // memory loses no records.
        let has_garbage = !self.teardowns.is_empty() || self.urgent_sweep.has_progressed();
        if !has_garbage && self.can_free(needed_bytes, protected) {
            while count < count_max && !fits(self, limit) && self.evict(protected, now) {
                count += 1;
            }
        }
        let max_bytes = self.memory_bytes_max.unwrap_or(u64::MAX);
        if fits(self, max_bytes) {
            return Ok(has_expired || count > 0);
        }
        Err(Error::OutOfMemory { used_bytes: self.memory_bytes(), max_bytes, needed_bytes })
    }

    /// Takes a step of the expiry sweep if one is due. Returns true if it has reclaimed a record.
    pub(super) fn sweep_urgently(&mut self, now: WallTime) -> bool {
        let cutoff = self.urgent_sweep.start_step(self.tombstones, now);
        // A cache loses nothing by evicting.
        let Some(cutoff) = cutoff.filter(|_| !self.is_cache) else { return false };
        let count = self.sweep_expired(SWEEP_STEP_SLOTS, cutoff);
        let evicts = self.eviction != Eviction::Refuse;
        let candidate_count = if evicts { self.candidate_count() } else { 0 };
        self.urgent_sweep.finish_step(cutoff, count, candidate_count);
        count > 0
    }

    /// Reclaims the expired records in about `budget` slots, and returns their number.
    pub(super) fn sweep_expired(&mut self, budget: usize, cutoff: WallTime) -> usize {
        let mut remaining = self.table.sweep_budget(budget);
        let mut collected = 0;
        while let Some(slot) = self.table.next_expired(&mut self.sweep, &mut remaining, cutoff) {
            self.expire(slot);
            collected += 1;
        }
        collected
    }

    /// Returns true if anything can still be freed, and `needed_bytes` would fit if only the
    /// `protected` records remained.
    fn can_free(&self, needed_bytes: u64, protected: &[Token]) -> bool {
        if self.urgent_sweep.has_progressed() {
            return true;
        }
        let (mut protected_bytes, mut paged_bytes, mut protected_count) = (0, 0_u64, 0);
        for slot in protected.iter().filter_map(|token| self.table.find_token(*token)) {
            let item = self.table.item(slot);
            protected_bytes += self.table.bytes_at(slot);
            protected_count += u64::from(self.is_candidate(item));
            if !self.is_cache && !is_hidden(item.key()) {
                let bytes = page_bytes(item.value_type(), item.value().unwrap_or_default());
                paged_bytes = paged_bytes.saturating_add(bytes);
            }
        }
        // Pages stay as long as their root does. Some of them may be protected too.
        let protected_bytes = protected_bytes.max(paged_bytes.min(self.memory_bytes()));
        let sketch_bytes = self.lfu.as_ref().map_or(0, |lfu| lfu.sketch.bytes());
        let bytes_min = needed_bytes + sketch_bytes + protected_bytes;
        let can_evict = self.eviction != Eviction::Refuse
            && (self.candidate_count() > protected_count || self.waiters.pause > 0);
        self.memory_bytes_max.is_none_or(|max_bytes| bytes_min < max_bytes)
            && (can_evict || !self.teardowns.is_empty())
    }

    /// Returns the number of records that the policy may evict.
    pub(super) fn candidate_count(&self) -> u64 {
        let totals = self.table.totals();
        if self.eviction.is_volatile() {
            totals.volatile_key_count
        } else if self.is_cache {
            totals.key_count + totals.tombstone_count
        } else {
            totals.key_count - totals.hidden_count
        }
    }

    /// Converts an out-of-memory error into a ticket if later event loop iterations can free enough
    /// memory.
    #[cold]
    pub(super) fn wait_for_space(
        &mut self,
        error: Error,
        protected: &[Token],
        now: WallTime,
    ) -> Error {
        let Error::OutOfMemory { needed_bytes, .. } = error else { return error };
        if self.replica_limit().is_some() || !self.can_free(needed_bytes, protected) {
            return error;
        }
        self.waiters.last_ticket += 1;
        let ticket = Ticket(self.waiters.last_ticket);
        let protected = protected.to_vec();
        self.waiters.queue.push_back(Waiter { ticket, needed_bytes, protected, requested_at: now });
        Error::Busy(ticket)
    }

    /// Evicts a batch of records for the write that has waited longest.
    pub(super) fn evict_for_waiter(&mut self) {
        self.waiters.pause = self.waiters.pause.saturating_sub(1);
        let Some(waiter) = self.waiters.queue.pop_front() else { return };
        let Waiter { ticket, needed_bytes, ref protected, requested_at } = waiter;
        let limit = self.memory_bytes_max.unwrap_or(u64::MAX);
        if self.evict_to_fit(needed_bytes, limit, protected, requested_at).is_ok()
            || !self.can_free(needed_bytes, protected)
        {
            self.waiters.ready.push_back(ticket);
        } else {
            self.waiters.queue.push_front(waiter);
        }
    }

    /// Evicts a batch of records after the limit was lowered.
    #[inline]
    pub(super) fn shrink(&mut self) {
        if !self.waiters.is_shrinking {
            return;
        }
        let limit = self.memory_bytes_max.unwrap_or(u64::MAX);
        self.waiters.is_shrinking = self.tombstones == Tombstones::Drop
            && self.memory_bytes() > limit
            && self.evict_to_fit(1, limit, &[], self.waiters.swept_at).is_err()
            && self.can_free(1, &[]);
    }

    /// Returns the bytes that the mutation adds to memory use; 0 if it does not enlarge the record.
    fn needed_bytes(&self, token: Token, mutation: &Mutation<'_>, slot: Option<SlotRef>) -> u64 {
        let new_bytes = Table::item_bytes(mutation);
        match slot {
            Some(slot) => new_bytes.saturating_sub(self.table.bytes_at(slot)),
            None => new_bytes + self.table.growth_bytes_max(token),
        }
    }

    /// Evicts one record whose token is not in `protected` (sorted). Returns false on failure.
    pub(super) fn evict(&mut self, protected: &[Token], now: WallTime) -> bool {
        if self.waiters.pause > 0 {
            return false;
        }
        let is_protected = |token| protected.binary_search(&token).is_ok();
        let Some(slot) = self.choose_victim(is_protected, now) else { return false };
        let item = self.table.item(slot);
        if !self.is_cache && has_pages(item.value_type(), item.value().unwrap_or_default()) {
            self.waiters.pause = PAUSE_TICKS;
        }
        let cause =
            if is_expired(item, now) { RemovalCause::Expired } else { RemovalCause::Evicted };
        assert_eq!(self.tombstones, Tombstones::Drop, "a replica removes no record by itself");
        self.floor = self.floor.max(item.version());
        self.record_removal(slot, cause);
        self.table.remove(slot);
        true
    }

    fn is_candidate(&self, item: Item<'_>) -> bool {
        (self.is_cache || !item.is_tombstone())
            && (!self.eviction.is_volatile() || item.key_expiry().is_some())
            && (self.is_cache || !is_hidden(item.key()))
    }

    fn rank(&self, token: Token, slot: SlotRef, now: WallTime) -> Rank {
        let item = self.table.item(slot);
        let timestamp = item.version().timestamp;
        match (&self.lfu, self.eviction) {
            (Some(lfu), _) => {
                let is_in_window = timestamp > lfu.window[0];
                Rank { primary: is_in_window.into(), tiebreak: lfu.sketch.frequency(token).into() }
            }
            (None, Eviction::Lru | Eviction::VolatileLru) => {
                let recency = STAMP_AGE_MAX - stamp_age(Table::stamp(slot), now);
                Rank { primary: recency.into(), tiebreak: timestamp.0 }
            }
            (None, Eviction::VolatileTtl) => {
                Rank { primary: item.key_expiry().map_or(0, WallTime::as_millis), tiebreak: 0 }
            }
            (None, _) => LOWEST_RANK,
        }
    }

    /// Returns the token of an item if it may be evicted.
    fn evictable_token(&self, item: Item<'_>, excluded: impl Fn(Token) -> bool) -> Option<Token> {
        let token = self.is_candidate(item).then(|| self.table.token_of(item))?;
        (!excluded(token)).then_some(token)
    }

    /// Returns the number of further buckets that a sample needs because pages or tombstones dilute it.
    fn extra_bucket_count(&self) -> usize {
        let totals = self.table.totals();
        if self.is_cache || (totals.hidden_count == 0 && self.tombstones == Tombstones::Drop) {
            return 0;
        }
        let key_count = (totals.key_count - totals.hidden_count).max(1);
        let needed_count = SAMPLE_LEN as u64 * self.table.sampled_bucket_count() / key_count;
        needed_count.min(EXTRA_BUCKETS_MAX) as usize
    }

    /// Returns a random number that selects a segment of the table. The persistent keys of a numbered
    /// database can fill almost all of them, so a volatile policy searches for a `fallback` once.
    fn choose_segment(&mut self, fallback: &mut Option<u64>) -> u64 {
        let choice = self.rng.u64(..);
        if !self.eviction.is_volatile() || self.table.selects_expiring(choice) {
            return choice;
        }
        let mut choices = (0..SEARCH_SLOTS).map(|_| self.rng.u64(..));
        let search = || choices.find(|it| self.table.selects_expiring(*it)).unwrap_or(choice);
        *fallback.get_or_insert_with(search)
    }

    /// Samples a few random records and returns the lowest ranked, or the first expired one.
    pub(super) fn choose_victim(
        &mut self,
        excluded: impl Fn(Token) -> bool,
        now: WallTime,
    ) -> Option<SlotRef> {
        if let Some(lfu) = &mut self.lfu {
            let absent_count = if self.is_cache { self.table.totals().tombstone_count } else { 0 };
            lfu.sketch.set_key_count(self.table.totals().key_count + absent_count);
        }
        let mut lowest: Option<(Rank, SlotRef)> = None;
        let (mut sampled, mut fallback) = (0, None);
        for _ in 0..SAMPLE_BUCKETS_MAX + self.extra_bucket_count() {
            let segment = self.choose_segment(&mut fallback);
            for slot in self.table.sample_bucket(segment, &mut self.rng) {
                let item = self.table.item(slot);
                let Some(token) = self.evictable_token(item, &excluded) else { continue };
                if is_expired(item, now) {
                    return Some(slot);
                }
                let rank = self.rank(token, slot, now);
                if lowest.is_none_or(|(smallest, _)| rank < smallest) {
                    lowest = Some((rank, slot));
                }
                sampled += 1;
                if sampled == SAMPLE_LEN || rank == LOWEST_RANK {
                    return lowest.map(|(_, slot)| slot);
                }
            }
        }
        lowest.map(|(_, slot)| slot).or_else(|| {
            let (segment, bucket) = (self.choose_segment(&mut fallback), self.rng.usize(..));
            let is_evictable = |item: Item<'_>| self.evictable_token(item, &excluded).is_some();
            self.table.find_first(segment, bucket, SEARCH_SLOTS, is_evictable)
        })
    }
}

#[cfg(test)]
mod tests;
