//! Eviction: frees memory when the limit is reached.
//!
//! The victim is the least valuable of a few random records, as in Redis. The [policy](Eviction) says which records
//! count, and what their value is.
//!
//! # New keys
//!
//! A lock or a session that was just written has not been used yet. So with LFU the latest writes form a *window*, as
//! in W-TinyLFU, and are evicted last. Versions follow the order of writes: the window is all above one version, and
//! takes no memory for each key.
//!
//! # Large writes
//!
//! One call evicts a bounded number of records. A write that needs more room gets a ticket, and the store goes on
//! evicting in its turns. A write that would not fit into the empty store evicts nothing.

use std::collections::VecDeque;

use gridkv_cluster::{Mutation, Timestamp, Token, WallTime};

use super::MemoryStorage;
use crate::backend::{Error, Eviction, RemovalCause, Reserve, Ticket, Tombstones};
use crate::lfu::Sketch;
use crate::table::item::Item;
use crate::table::{Place, STAMP_AGE_MAX, Table, is_expired, stamp_age};

/// Most keys evicted in one call, unless it has more mutations.
const EVICTIONS_PER_CALL: usize = 1_024;
/// Number of keys from which a victim is chosen.
const SAMPLE_LEN: usize = 8;
/// Most buckets for a sample: they may be empty, or hold records that the policy spares.
const SAMPLE_BUCKETS_MAX: usize = 16;
/// Number of slots searched in order when random draws find no key.
const SEARCH_SLOTS: usize = 4_096;
/// The window has at least one in so many keys, and moves in steps of a part of that.
const WINDOW_SHARE: u64 = 10;
const WINDOW_STEP_COUNT: usize = 8;

const fn is_volatile(eviction: Eviction) -> bool {
    !matches!(eviction, Eviction::Refuse | Eviction::Lfu | Eviction::Lru | Eviction::Random)
}

/// Counts of uses, and the window.
pub(super) struct Lfu {
    pub(super) sketch: Sketch,
    /// The latest timestamp at the end of each step of the window, the oldest first.
    steps: [Timestamp; WINDOW_STEP_COUNT + 1],
    latest: Timestamp,
    /// New keys in the present step.
    new_count: u64,
}

impl Lfu {
    /// The state for another memory limit. Counts survive if the sketch keeps its size.
    pub(super) fn resized(before: Option<Self>, memory_bytes_max: Option<u64>) -> Self {
        before.filter(|lfu| lfu.sketch.fits(memory_bytes_max)).unwrap_or_else(|| Self {
            sketch: Sketch::new(memory_bytes_max),
            steps: [Timestamp::ZERO; WINDOW_STEP_COUNT + 1],
            latest: Timestamp::ZERO,
            new_count: 0,
        })
    }

    /// Takes a new key into the window of a store of `key_count` keys.
    pub(super) fn admit(&mut self, timestamp: Timestamp, key_count: u64) {
        self.latest = self.latest.max(timestamp);
        self.new_count += 1;
        if self.new_count * WINDOW_SHARE * WINDOW_STEP_COUNT as u64 >= key_count {
            self.steps.rotate_left(1);
            self.steps[WINDOW_STEP_COUNT] = self.latest;
            self.new_count = 0;
        }
    }
}

/// Writes that wait until enough records are evicted.
#[derive(Default)]
pub(super) struct Waiters {
    queue: VecDeque<Waiter>,
    pub(super) ready: VecDeque<Ticket>,
    ticket_count: u64,
}

struct Waiter {
    ticket: Ticket,
    needed_bytes: u64,
    /// The tokens of the keys that are written, in order.
    kept: Vec<Token>,
    asked_at: WallTime,
}

impl Waiters {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.ready.is_empty()
    }
}

impl MemoryStorage {
    /// Makes room for a mutation, by eviction if that is allowed. Returns the place of the key's
    /// item after that.
    pub(super) fn make_room(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        place: Option<Place>,
        now: WallTime,
    ) -> Result<Option<Place>, Error> {
        if self.memory_bytes_max.is_none() {
            return Ok(place);
        }
        let needed_bytes = self.needed_bytes(token, mutation, place);
        let has_evicted = self.free(needed_bytes, self.limit(), &[token], now)?;
        Ok(if has_evicted {
            place.and_then(|_| self.table.find(token, mutation.key))
        } else {
            place
        })
    }

    /// As [`Self::make_room`], for several mutations at once. None of their keys is evicted, and their deletions make
    /// room, too.
    pub(super) fn make_room_for_all(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        now: WallTime,
    ) -> Result<(), Error> {
        if self.memory_bytes_max.is_none() {
            return Ok(());
        }
        let (mut added, mut freed) = (0_u64, 0);
        for (token, mutation) in mutations {
            match self.table.find(*token, mutation.key) {
                place if mutation.value.is_some() => {
                    added += self.needed_bytes(*token, mutation, place);
                }
                // A tombstone may stay.
                Some(place) => {
                    freed += self.table.bytes_at(place).saturating_sub(Table::item_bytes(mutation));
                }
                None => {}
            }
        }
        let mut kept: Vec<Token> = mutations.iter().map(|(token, _)| *token).collect();
        kept.sort_unstable();
        let made = self.free(added.saturating_sub(freed), self.limit(), &kept, now);
        made.map(drop).map_err(|refusal| self.wait_for_room(refusal, &kept, now))
    }

    /// A tombstone for an unknown key frees nothing, so it has to fit into the reserve.
    pub(super) fn check_new_tombstone(&self, mutation: &Mutation<'_>) -> Result<(), Error> {
        let (used_bytes, needed_bytes) = (self.memory_bytes(), Table::item_bytes(mutation));
        match self.memory_bytes_max {
            Some(max_bytes) if used_bytes + needed_bytes > Reserve::limit(max_bytes) => {
                Err(Error::OutOfMemory { used_bytes, max_bytes, needed_bytes })
            }
            _ => Ok(()),
        }
    }

    /// The memory that a write may fill. It leaves the room that was made for waiting writes.
    fn limit(&self) -> u64 {
        let max_bytes = self.memory_bytes_max.unwrap_or(u64::MAX);
        if self.waiters.queue.is_empty() { max_bytes } else { max_bytes.min(self.memory_bytes()) }
    }

    /// Evicts until `needed_bytes` fit below `limit`, as far as one call may. Returns true when it has evicted a record.
    fn free(
        &mut self,
        needed_bytes: u64,
        limit: u64,
        kept: &[Token],
        now: WallTime,
    ) -> Result<bool, Error> {
        let fits =
            |store: &Self, bytes| needed_bytes == 0 || store.memory_bytes() + needed_bytes <= bytes;
        if fits(self, limit) {
            return Ok(false);
        }
        let (mut count, count_max) = (0, EVICTIONS_PER_CALL.max(kept.len()));
        // The memory of cleared tables comes first: it costs no record.
        if self.demolitions.is_empty() && self.can_free(needed_bytes, kept) {
            while count < count_max && !fits(self, limit) && self.evict(kept, now) {
                count += 1;
            }
        }
        let max_bytes = self.memory_bytes_max.unwrap_or(u64::MAX);
        if fits(self, max_bytes) {
            return Ok(count > 0);
        }
        Err(Error::OutOfMemory { used_bytes: self.memory_bytes(), max_bytes, needed_bytes })
    }

    /// True while there is something to free, and `needed_bytes` would fit without any record but `kept`.
    fn can_free(&self, needed_bytes: u64, kept: &[Token]) -> bool {
        let (mut kept_bytes, mut spared_count) = (0, 0);
        for place in kept.iter().filter_map(|token| self.table.find_token(*token)) {
            kept_bytes += self.table.bytes_at(place);
            spared_count += u64::from(self.is_candidate(self.table.item(place)));
        }
        let sketch_bytes = self.lfu.as_ref().map_or(0, |lfu| lfu.sketch.bytes());
        let least = needed_bytes + sketch_bytes + kept_bytes;
        let totals = self.table.totals();
        let count =
            if is_volatile(self.eviction) { totals.volatile_key_count } else { totals.key_count };
        self.eviction != Eviction::Refuse
            && self.memory_bytes_max.is_none_or(|max_bytes| least < max_bytes)
            && (count > spared_count || !self.demolitions.is_empty())
    }

    /// Turns the refusal of a write into a ticket, if later turns can make room for it.
    #[cold]
    pub(super) fn wait_for_room(&mut self, refusal: Error, kept: &[Token], now: WallTime) -> Error {
        let Error::OutOfMemory { needed_bytes, .. } = refusal else { return refusal };
        if !self.can_free(needed_bytes, kept) {
            return refusal;
        }
        self.waiters.ticket_count += 1;
        let ticket = Ticket(self.waiters.ticket_count);
        self.waiters.queue.push_back(Waiter {
            ticket,
            needed_bytes,
            kept: kept.to_vec(),
            asked_at: now,
        });
        Error::Busy(ticket)
    }

    /// Evicts some records for the write that has waited longest.
    pub(super) fn evict_for_waiter(&mut self) {
        let Some(waiter) = self.waiters.queue.pop_front() else { return };
        let Waiter { ticket, needed_bytes, ref kept, asked_at } = waiter;
        let limit = self.memory_bytes_max.unwrap_or(u64::MAX);
        if self.free(needed_bytes, limit, kept, asked_at).is_ok()
            || !self.can_free(needed_bytes, kept)
        {
            self.waiters.ready.push_back(ticket);
        } else {
            self.waiters.queue.push_front(waiter);
        }
    }

    /// Bytes that the mutation adds to the memory in use; 0 when it does not make the record larger.
    fn needed_bytes(&self, token: Token, mutation: &Mutation<'_>, place: Option<Place>) -> u64 {
        let new_bytes = Table::item_bytes(mutation);
        match place {
            Some(place) => new_bytes.saturating_sub(self.table.bytes_at(place)),
            None => new_bytes + self.table.growth_bytes_max(token),
        }
    }

    /// Evicts one record, but none of the sorted tokens `kept`. Returns false when it finds none.
    pub(super) fn evict(&mut self, kept: &[Token], now: WallTime) -> bool {
        let Some(place) = self.sample_victim(kept, now) else { return false };
        if let Some(lfu) = &mut self.lfu {
            lfu.sketch.set_key_count(self.table.totals().key_count);
        }
        let item = self.table.item(place);
        let cause =
            if is_expired(item, now) { RemovalCause::Expired } else { RemovalCause::Evicted };
        if self.tombstones == Tombstones::Drop {
            self.floor = self.floor.max(item.version());
        }
        self.note_removal(place, cause);
        self.table.remove(place);
        true
    }

    fn is_candidate(&self, item: Item<'_>) -> bool {
        !item.is_tombstone() && (!is_volatile(self.eviction) || item.key_expiry().is_some())
    }

    /// The worth of a record by the policy: the smallest goes first.
    fn worth(&self, token: Token, place: Place, now: WallTime) -> (u64, u64) {
        let item = self.table.item(place);
        let written = item.version().timestamp;
        match (&self.lfu, self.eviction) {
            (Some(lfu), _) => ((written > lfu.steps[0]).into(), lfu.sketch.frequency(token).into()),
            (None, Eviction::Lru | Eviction::VolatileLru) => {
                ((STAMP_AGE_MAX - stamp_age(Table::stamp(place), now)).into(), written.0)
            }
            (None, Eviction::VolatileTtl) => (item.key_expiry().map_or(0, WallTime::as_millis), 0),
            (None, _) => (0, 0),
        }
    }

    /// The least valuable of a few random records, or one that has expired.
    fn sample_victim(&mut self, kept: &[Token], now: WallTime) -> Option<Place> {
        let mut least: Option<((u64, u64), Place)> = None;
        let mut sampled = 0;
        for _ in 0..SAMPLE_BUCKETS_MAX {
            for place in self.table.draw_neighbours(&mut self.rng) {
                let item = self.table.item(place);
                let token = self.is_candidate(item).then(|| self.table.token_of(item));
                let Some(token) = token.filter(|token| kept.binary_search(token).is_err()) else {
                    continue;
                };
                if is_expired(item, now) {
                    return Some(place);
                }
                let worth = self.worth(token, place, now);
                if least.is_none_or(|(smallest, _)| worth < smallest) {
                    least = Some((worth, place));
                }
                sampled += 1;
                // No record is worth less than nothing.
                if sampled == SAMPLE_LEN || worth == (0, 0) {
                    return least.map(|(_, place)| place);
                }
            }
        }
        least.map(|(_, place)| place).or_else(|| {
            let (segment, bucket) = (self.rng.u64(..), self.rng.usize(..));
            self.table.first_place(segment, bucket, SEARCH_SLOTS, |item| {
                self.is_candidate(item) && kept.binary_search(&self.table.token_of(item)).is_err()
            })
        })
    }
}

#[cfg(test)]
mod tests;
