//! Eviction: deletes keys when their index outgrows its share of the memory limit.
//!
//! ```text
//!   sample the index -> read the victims' keys -> append tombstones     (standalone)
//!                                              -> propose to the caller (replica)
//! ```
//!
//! The reads take time, so eviction starts at three quarters of the limit. The rest belongs to the
//! cache, which yields it to a burst of new keys. Beyond the limit, a standalone store makes writes
//! wait. A replica has a headroom instead, for the reasons given for the `memory` backend.
//!
//! # Invariants
//!
//! - No victim is chosen and no write is rejected while the expiry sweep makes progress.
//! - A victim that has been written or read since it was chosen is spared.
//! - A volatile policy reads the whole victim, and spares a hash of which only the fields expire.
//! - The tombstone of a standalone store has the version of the value. It wins in recovery because it
//!   is later in the WAL, and it cannot supersede a write of the caller.

mod history;
pub(super) mod state;

use std::time::Duration;

use gridkv_cluster::model::field_expiries::key_expiry;
use gridkv_cluster::model::token::hidden::has_pages;
use gridkv_cluster::{Instant, Mutation, Token, WallTime};

use self::history::History;
use self::state::{Evictor, Victim};
use super::FileStorage;
use super::index::KeyId;
use super::log::Priority;
use super::reads::{Purpose, ReadRequest};
use crate::backend::{Error, RemovalCause, StoreEvent, Tombstones};
use crate::disk::Disk;
use crate::memory::{ALLOWANCE_BYTES, SAMPLE_LEN, SWEEP_STEP_SLOTS, hard_limit};

/// Maximum number of victims whose keys are read together.
const ROUND_LEN_MAX: u64 = 256;
/// A round ends once its reads of whole victims have reached this size.
const ROUND_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of index slots that one round samples.
const ROUND_ATTEMPTS_MAX: usize = 16_384;
/// The pause after a round without victims, or in which the caller deletes a victim's pages.
const PAUSE: Duration = Duration::from_millis(20);
/// The buffer for the reads of other threads has one entry for this many bytes of the limit.
const READ_BUFFER_DIVISOR: u64 = 512;

impl<D: Disk> FileStorage<D> {
    /// Returns the memory that only deletions can free, without the tombstones of evicted keys.
    pub(super) fn key_bytes(&self) -> u64 {
        let exempt_bytes = self.evictor.setting.map_or(0, |_| self.exempt_bytes());
        self.index.live_bytes() - exempt_bytes + self.evictor.memory_bytes()
    }

    /// Returns the memory of the tombstones that do not count if the store evicts.
    pub(super) fn exempt_bytes(&self) -> u64 {
        self.index.tombstone_bytes().min(ALLOWANCE_BYTES)
    }

    /// Returns the memory of the keys plus the cache's share, or `None` if the store does not evict.
    pub(super) fn eviction_charge(&self) -> Option<u64> {
        let (_, limit) = self.evictor.setting?;
        Some(self.key_bytes() + (limit / 4).max(self.evictor.needed_bytes))
    }

    fn candidate_count(&self) -> u64 {
        let totals = self.index.totals();
        let count = match self.evictor.setting {
            None => 0,
            Some((it, _)) if it.is_volatile() => {
                totals.expiring_key_count - totals.expiring_hidden_count - self.index.spared_count()
            }
            Some(_) => totals.key_count - totals.hidden_count,
        };
        count.saturating_sub(self.damaged_locations.len() as u64)
    }

    /// Returns the number of keys of average size, including their pages, that must be evicted.
    fn excess_count(&self) -> u64 {
        let Some((charge, (_, limit))) = self.eviction_charge().zip(self.evictor.setting) else {
            return 0;
        };
        let totals = self.index.totals();
        let average_bytes =
            self.key_bytes().div_ceil((totals.key_count - totals.hidden_count).max(1));
        charge.saturating_sub(limit).div_ceil(average_bytes).min(self.candidate_count())
    }

    /// Takes a step of the expiry sweep if one is due. Returns true if it has reclaimed a record.
    pub(super) fn sweep_urgently(&mut self, now: WallTime) -> bool {
        let cutoff = self.evictor.urgent_sweep.start_step(self.tombstones, now);
        let Some(cutoff) = cutoff else { return false };
        let count = self.sweep_expired(SWEEP_STEP_SLOTS, cutoff);
        self.evictor.urgent_sweep.finish_step(cutoff, count, self.candidate_count());
        count > 0
    }

    /// Reclaims the expired records in about `budget` index slots, and returns their number.
    pub(super) fn sweep_expired(&mut self, mut budget: usize, cutoff: WallTime) -> usize {
        let mut collected = 0;
        while let Some(key_id) = self.index.next_expired(&mut budget, cutoff)
            && self.expire(key_id)
        {
            collected += 1;
        }
        self.expired_through = self.expired_through.max(cutoff);
        self.log.record_sweep(cutoff, collected);
        collected
    }

    /// Handles a write for whose new keys the cache cannot yield enough memory.
    pub(super) fn on_memory_full(
        &mut self,
        needed_bytes: u64,
        max_bytes: u64,
    ) -> Result<(), Error> {
        let can_evict = self.candidate_count() > 0
            && needed_bytes <= max_bytes / 4 * 3
            && !self.evictor.has_failed;
        let bytes = self.key_bytes() + needed_bytes;
        match self.tombstones {
            _ if self.evictor.setting.is_some() && bytes <= max_bytes => Ok(()),
            Tombstones::Keep if can_evict && bytes <= hard_limit(max_bytes) => Ok(()),
            Tombstones::Drop if can_evict || self.evictor.urgent_sweep.has_progressed() => {
                let ticket = self.reads.new_ticket();
                self.evictor.waiters.push(ticket);
                self.evictor.needed_bytes = self.evictor.needed_bytes.max(needed_bytes);
                Err(Error::Busy(ticket))
            }
            _ => {
                // Even an empty cache takes memory. The store must count as full until the index shrinks.
                let index_bytes = self.index.memory_bytes() + self.evictor.memory_bytes();
                let needed_bytes = needed_bytes.max(max_bytes.saturating_sub(index_bytes) + 1);
                Err(Error::OutOfMemory { used_bytes: self.memory_bytes(), max_bytes, needed_bytes })
            }
        }
    }

    pub(super) fn eviction_due_at(&self) -> Option<Instant> {
        let Evictor { chosen, ready, resume_at, waiters, .. } = &self.evictor;
        let is_callers_turn = self.tombstones == Tombstones::Keep && !ready.is_empty();
        let has_work = !waiters.is_empty() || self.excess_count() > 0;
        (has_work && chosen.is_empty() && !is_callers_turn).then_some(*resume_at)
    }

    /// Performs a bounded amount of eviction work.
    pub(super) fn evict(&mut self) {
        self.record_shared_reads();
        if self.evictor.lowered_setting().is_some() && self.excess_count() == 0 {
            self.evictor.shrink_history();
        }
        if self.eviction_due_at().is_none() {
            return;
        }
        if self.tombstones == Tombstones::Drop {
            self.delete_victims();
        }
        self.sweep_urgently(self.now);
        let excess_count = self.excess_count();
        let bytes = self.key_bytes() + self.evictor.needed_bytes;
        let fits = self.memory_bytes_max.is_none_or(|max_bytes| bytes <= max_bytes);
        if fits || excess_count == 0 || self.evictor.has_failed {
            self.evictor.needed_bytes = 0;
            // A round makes room for only a few, so waking all would take quadratic time.
            let count = self.evictor.waiters.len().min(ROUND_LEN_MAX as usize);
            self.evictor
                .waiters
                .drain(..count)
                .for_each(|ticket| self.reads.set_ready(ticket, Ok(())));
        }
        let is_needed = excess_count > 0 && !self.evictor.urgent_sweep.has_progressed();
        if is_needed && self.evictor.resume_at <= self.log.now() {
            self.choose_victims(excess_count.min(ROUND_LEN_MAX));
        }
    }

    /// Adds the reads of other threads to the history. The shard of a replica does that instead,
    /// because it also reports them to the other replicas.
    fn record_shared_reads(&mut self) {
        let Self { evictor: Evictor { setting, history, .. }, cache, now, .. } = self;
        if let Some((_, limit)) = setting
            && !matches!(history, History::None)
            && self.tombstones == Tombstones::Drop
        {
            cache.forward_shared_reads(*limit / READ_BUFFER_DIVISOR, |token| {
                history.record(token, *now);
            });
        }
    }

    fn choose_victims(&mut self, count: u64) {
        let (mut sample, mut requests) = (Vec::with_capacity(SAMPLE_LEN), Vec::new());
        let (needs_value, mut value_bytes) = (self.evictor.is_volatile(), 0);
        for attempts_left in (0..ROUND_ATTEMPTS_MAX).rev() {
            if let Some((key_id, meta)) = self.index.sample(self.rng.u64(..), self.rng.u64(..))
                && let Some(token) = self.range.token_at(key_id.position)
                && let Some(rank) = self.evictor.rank(token, &meta)
                && !self.damaged_locations.contains_key(&meta.location)
                && !(needs_value && self.index.is_spared(key_id))
            {
                sample.push((
                    key_id,
                    meta,
                    Victim { token, version: meta.version, rank, key: Vec::new() },
                ));
            }
            if sample.len() < SAMPLE_LEN && (attempts_left > 0 || !requests.is_empty()) {
                continue;
            }
            if matches!(self.evictor.history, History::Frequency(_)) {
                // The newest key has had no time to be read.
                sample.sort_unstable_by_key(|(_, meta, _)| meta.version);
                sample.truncate(SAMPLE_LEN - 1);
            }
            if let Some((key_id, meta, victim)) = sample.drain(..).min_by_key(|it| it.2.rank) {
                requests.push(ReadRequest { key_id, meta, needs_value });
                value_bytes += if needs_value { meta.record_bytes() } else { 0 };
                self.evictor.chosen.insert(key_id, victim);
            }
            if requests.len() as u64 == count || value_bytes >= ROUND_BYTES_MAX {
                break;
            }
        }
        if requests.is_empty() {
            self.evictor.resume_at = self.log.now() + PAUSE;
        } else {
            self.start_loading(requests, Purpose::Eviction);
        }
    }

    /// Copies the keys of the chosen victims, whose reads have completed.
    pub(super) fn on_victims_loaded(&mut self, has_error: bool) {
        let has_collections = self.index.totals().hidden_count > 0;
        let mut should_pause = has_error;
        for (key_id, victim) in std::mem::take(&mut self.evictor.chosen) {
            let loaded =
                self.index.find(key_id).and_then(|it| self.reads.loaded(key_id, it.location));
            let dirty = self.dirty_record(key_id).map(|it| it.record().mutation(&it.key));
            let Some(key) = dirty.map(|it| it.key).or_else(|| loaded?.key()) else { continue };
            let root = dirty.or_else(|| Some(loaded?.record()?.mutation));
            if self.evictor.is_volatile() {
                // The record may have been replaced, or the policy changed.
                let Some(root) = root.filter(|it| it.version == victim.version) else { continue };
                let Some(value) = root.value.filter(|_| root.expires_at.is_some()) else {
                    continue;
                };
                if key_expiry(root.value_type, value, root.expires_at).is_none() {
                    self.index.spare(key_id);
                    continue;
                }
            }
            should_pause |= has_collections
                && root.is_none_or(|it| has_pages(it.value_type, it.value.unwrap_or_default()));
            let key = key.to_vec();
            self.evictor.ready.push((key_id, Victim { key, ..victim }));
        }
        self.evictor.has_failed = has_error && self.evictor.ready.is_empty();
        if should_pause {
            self.evictor.resume_at = self.log.now() + PAUSE;
        }
    }

    fn next_victim(&mut self) -> Option<(KeyId, Victim)> {
        loop {
            let (key_id, victim) = self.evictor.ready.pop()?;
            let meta = self.index.find(key_id).filter(|meta| meta.version == victim.version);
            let rank = meta.and_then(|meta| self.evictor.rank(victim.token, &meta));
            if rank.is_some_and(|rank| rank <= victim.rank) {
                return Some((key_id, victim));
            }
        }
    }

    fn delete_victims(&mut self) {
        while let Some((key_id, Victim { token, version, key, .. })) = self.next_victim() {
            let tombstone = Mutation::new(&key, None, version);
            let meta = self.index.find(key_id);
            let (version, expires_at, payload_bytes) = meta
                .map(|it| (it.version, it.expires_at, it.payload_bytes.into()))
                .unwrap_or_default();
            if let Err(error) =
                self.apply_newer(key_id, &tombstone, token, self.now, Priority::Deletion)
            {
                match error {
                    Error::Busy(ticket) => self.reads.cancel_wait(ticket),
                    _ => self.evictor.has_failed = true,
                }
                self.evictor.resume_at = self.log.now() + PAUSE;
                return self.evictor.ready.clear();
            }
            self.counters.evicted_count += 1;
            if let Some(observer) = &self.observer {
                let (key, cause) = (Some(&key[..]), RemovalCause::Evicted);
                observer(StoreEvent::Removed {
                    token,
                    key,
                    version,
                    expires_at,
                    payload_bytes,
                    cause,
                });
            }
        }
        // A tombstone keeps its index entry until it is durable.
        if self.transient_tombstones.len() as u64 >= ROUND_LEN_MAX {
            self.log.request_commit();
        }
    }

    /// See [`Replicable::victim`](crate::Replicable::victim). The value takes no memory, and is omitted.
    pub(super) fn propose_victim(
        &mut self,
        excluded: &dyn Fn(Token) -> bool,
    ) -> Option<Mutation<'_>> {
        while let Some((_, victim)) = self.next_victim() {
            if !excluded(victim.token) {
                self.evictor.proposed = victim.key;
                return Some(Mutation::new(&self.evictor.proposed, Some(&[]), victim.version));
            }
            if self.evictor.ready.is_empty() {
                // All remaining keys may be excluded.
                self.evictor.resume_at = self.log.now() + PAUSE;
            }
        }
        None
    }

    /// Returns the memory of a removed index entry, which eviction relies on.
    pub(super) fn shrink_index(&mut self, key_id: KeyId) {
        if self.memory_bytes_max.is_some() {
            self.index.shrink(key_id.position);
        }
    }
}
