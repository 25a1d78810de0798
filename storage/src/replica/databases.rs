//! Counts the keys and bytes of each [numbered database](Database). A store keeps only their total.
//!
//! Each write to the slot of such a database is counted by a lookup before and after it. The keys
//! that a store has when it is opened are added by a scan, on first use.
//!
//! # Invariants
//!
//! - A counter includes exactly the stored values that it [covers](Counter::covers), even expired ones.
//! - It knows the covered keys of database 0 that share its slot, because a store may report the
//!   removal of a key only by its token. These include flushed keys until they are reclaimed.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::model::token::slot_set::SlotSet;
use gridkv_cluster::{ShardRange, Slot, Token, WallTime};

use crate::backend::{Entry, Lookup, Stats, Step, Storage, StoreEvent};

/// The number of index slots that one step of a scan examines.
const STEP_INDEX_SLOTS: usize = 1_024;

/// What is counted of one key.
#[derive(Clone, Copy)]
pub(super) struct Stored {
    pub(super) expires_at: Option<WallTime>,
    pub(super) payload_bytes: u64,
}

impl Stored {
    pub(super) fn stats(self) -> Stats {
        Stats {
            key_count: 1,
            expiring_key_count: self.expires_at.is_some().into(),
            expiry_sum_ms: self.expires_at.map_or(0, WallTime::as_millis).into(),
            payload_bytes: self.payload_bytes,
            ..Stats::default()
        }
    }
}

struct Counter {
    database: Database,
    slot: Slot,
    /// Only the counts of keys, expiries and payload bytes are used.
    stats: Stats,
    foreign: BTreeSet<Token>,
    /// The first token that remains to be scanned.
    next: Option<Token>,
}

impl Counter {
    fn new(database: Database, slot: Slot, is_empty: bool) -> Self {
        let next = (!is_empty).then(|| slot.first());
        Self { database, slot, stats: Stats::default(), foreign: BTreeSet::new(), next }
    }

    fn reset(&mut self) {
        *self = Self::new(self.database, self.slot, false);
    }

    /// Returns false if the scan has yet to reach a value.
    fn covers(&self, token: Token) -> bool {
        self.next.is_none_or(|next| token < next)
    }

    fn add(&mut self, token: Token, key: &[u8], stored: Stored) {
        if Database::of(key) == self.database {
            self.stats.add(&stored.stats());
        } else {
            self.foreign.insert(token);
        }
    }

    fn remove(&mut self, token: Token, stored: Stored) {
        if self.covers(token) && !self.foreign.remove(&token) {
            subtract(&mut self.stats, &stored.stats());
        }
    }
}

/// A scan skips damaged records, so a count may be too low.
pub(super) fn subtract(total: &mut Stats, part: &Stats) {
    total.key_count = total.key_count.saturating_sub(part.key_count);
    total.expiring_key_count = total.expiring_key_count.saturating_sub(part.expiring_key_count);
    total.expiry_sum_ms = total.expiry_sum_ms.saturating_sub(part.expiry_sum_ms);
    // A reported size can lag behind the value, and the error must not outlast the keys.
    total.payload_bytes = match total.key_count {
        0 => 0,
        _ => total.payload_bytes.saturating_sub(part.payload_bytes),
    };
}

/// The numbered databases of one store.
pub struct Databases {
    slots: SlotSet,
    counters: RefCell<Vec<Counter>>,
    /// During a write: the values that the store has removed meanwhile.
    removed: RefCell<Option<BTreeMap<Token, Stored>>>,
}

impl Databases {
    pub(super) fn new(store: &dyn Storage) -> Self {
        let mut slots = SlotSet::default();
        Database::numbered().filter_map(Database::slot).for_each(|it| _ = slots.set(it, true));
        let databases = Self { slots, counters: RefCell::default(), removed: RefCell::default() };
        databases.reset(store);
        databases
    }

    /// Starts over, after `store` has changed in unknown ways.
    pub fn reset(&self, store: &dyn Storage) {
        let is_empty = store.stats().key_count == 0;
        let new = |it: Database| Some(Counter::new(it, it.slot()?, is_empty));
        self.counters.replace(Database::numbered().filter_map(new).collect());
    }

    /// Has one database counted again.
    pub fn recount(&self, database: Database) {
        let mut counters = self.counters.borrow_mut();
        counters.iter_mut().filter(|it| it.database == database).for_each(Counter::reset);
    }

    /// Handles a flush that has removed all keys of a database.
    pub(super) fn on_emptied(&self, database: Database) {
        let mut counters = self.counters.borrow_mut();
        if let Some(counter) = counters.iter_mut().find(|it| it.database == database) {
            counter.stats = Stats::default();
        }
    }

    /// Handles the removal of a flushed value, which no count includes.
    pub(super) fn forget(&self, token: Token) {
        if self.slots.contains(token) {
            self.with_counter(token, |it| it.foreign.remove(&token));
        }
    }

    /// Returns the two databases to which a stored value may belong. They are equal if it has been counted.
    pub(super) fn candidates(&self, token: Token) -> [Database; 2] {
        let candidates = |counter: &mut Counter| {
            if counter.foreign.contains(&token) {
                [Database::ZERO; 2]
            } else if counter.covers(token) {
                [counter.database; 2]
            } else {
                [Database::ZERO, counter.database]
            }
        };
        self.with_counter(token, candidates).unwrap_or([Database::ZERO; 2])
    }

    pub(super) fn reset_range(&self, tokens: RangeInclusive<Token>) {
        let slots = tokens.start().slot()..=tokens.end().slot();
        let mut counters = self.counters.borrow_mut();
        counters.iter_mut().filter(|it| slots.contains(&it.slot)).for_each(Counter::reset);
    }

    fn with_counter<T>(&self, token: Token, work: impl FnOnce(&mut Counter) -> T) -> Option<T> {
        self.counters.borrow_mut().iter_mut().find(|it| it.slot == token.slot()).map(work)
    }

    pub(super) fn on_event(&self, event: &StoreEvent<'_>) {
        if let StoreEvent::Removed { token, expires_at, payload_bytes, .. } = *event
            && self.slots.contains(token)
        {
            let stored = Stored { expires_at, payload_bytes };
            match &mut *self.removed.borrow_mut() {
                Some(removed) => _ = removed.entry(token).or_insert(stored),
                None => _ = self.with_counter(token, |it| it.remove(token, stored)),
            }
        }
    }

    /// Runs a `write` that may change these distinct keys.
    #[inline(always)]
    pub(super) fn track<'k, T>(
        &self,
        store: &mut dyn Storage,
        keys: impl Iterator<Item = (Token, &'k [u8])> + Clone,
        write: impl FnOnce(&mut dyn Storage) -> (T, bool),
    ) -> T {
        let mut keys = keys.filter(|(token, key)| self.slots.contains(*token) && !is_hidden(key));
        let before = keys.clone().next().map(|_| self.before_write(store, &mut keys.clone()));
        let (result, is_applied) = write(store);
        if let Some(was_known) = before {
            self.after_write(store, &mut keys, was_known, is_applied);
        }
        result
    }

    /// Removes the keys from the counts. Returns false if that would need a read from disk.
    fn before_write(
        &self,
        store: &dyn Storage,
        keys: &mut dyn Iterator<Item = (Token, &[u8])>,
    ) -> bool {
        self.removed.replace(Some(BTreeMap::new()));
        keys.fold(true, |is_known, (token, key)| {
            let stored = stored(store, token, key);
            stored.flatten().and_then(|old| self.with_counter(token, |it| it.remove(token, old)));
            is_known && stored.is_some()
        })
    }

    fn after_write(
        &self,
        store: &dyn Storage,
        keys: &mut dyn Iterator<Item = (Token, &[u8])>,
        was_known: bool,
        is_applied: bool,
    ) {
        let mut removed = self.removed.take().unwrap_or_default();
        for (token, key) in keys {
            removed.remove(&token);
            self.with_counter(token, |counter| match (stored(store, token, key), was_known) {
                (Some(Some(new)), true) if counter.covers(token) => {
                    counter.add(token, key, new);
                }
                (Some(_), true) => {}
                (None, false) if !is_applied => {}
                _ => counter.reset(),
            });
        }
        for (token, stored) in removed {
            self.with_counter(token, |it| it.remove(token, stored));
        }
    }

    /// Divides the `total` of a store among the databases, or returns `None` until the scan is
    /// complete. The result has only the counts of keys, expiries and payload bytes. The bytes of
    /// hidden records count for database 0. Takes constant time.
    pub(super) fn divide(
        &self,
        range: ShardRange,
        total: &Stats,
    ) -> Option<[Stats; Database::COUNT]> {
        let mut all = [Stats::default(); Database::COUNT];
        all[0] = *total;
        for counter in self.counters.borrow().iter().filter(|it| range.contains(it.slot.first())) {
            all[counter.database.index()] = counter.next.is_none().then_some(counter.stats)?;
            subtract(&mut all[0], &counter.stats);
        }
        Some(all)
    }

    /// Has the databases with expiring keys counted again, for a store that reports no removals.
    pub fn forget_expiring(&self) {
        let mut counters = self.counters.borrow_mut();
        counters.iter_mut().filter(|it| it.stats.expiring_key_count > 0).for_each(Counter::reset);
    }

    /// Runs a step of the scan of a store with this `range`, if any remains.
    pub(super) fn scan(&self, store: &mut dyn Storage, range: ShardRange) -> Step<()> {
        let pending = |it: &Counter| it.next.filter(|next| range.contains(*next));
        let Some(from) = self.counters.borrow().iter().find_map(pending) else {
            return Step::Done(());
        };
        let step = store.scan(from, STEP_INDEX_SLOTS, WallTime::EPOCH, &mut |entry| {
            if entry.token.slot() == from.slot() {
                let Entry { token, key, expires_at, payload_bytes, .. } = entry;
                let stored = Stored { expires_at, payload_bytes };
                self.with_counter(from, |it| it.add(token, key, stored));
            }
        });
        match step {
            Step::Loading(ticket) => return Step::Loading(ticket),
            Step::Done(next) => self.with_counter(from, |counter| {
                counter.next = next.filter(|it| it.slot() == counter.slot);
            }),
        };
        Step::Done(())
    }

    /// Returns a token from `from` on before which database 0 has no key, or `None` if it has no more.
    pub fn skip(&self, from: Token) -> Option<Token> {
        let next = self.with_counter(from, |it| match it.foreign.range(from..).next() {
            None if it.next.is_none() => it.slot.last().next(),
            next => Some(next.copied().or(it.next).unwrap_or(from).max(from)),
        });
        next.unwrap_or(Some(from))
    }
}

/// Looks up the value of a key, even if it has expired. The outer `None` stands for unknown.
#[expect(clippy::option_option, reason = "unknown, absent or present")]
pub(super) fn stored(store: &dyn Storage, token: Token, key: &[u8]) -> Option<Option<Stored>> {
    let (expires_at, bytes) = match store.peek(token, key, WallTime::EPOCH) {
        Lookup::Found(record) => (record.expires_at, key.len() + record.value.len()),
        Lookup::Absent => return Some(None),
        Lookup::OnDisk => (store.expiry_on_disk(token, key)?, store.bytes_on_disk(token, key)),
        Lookup::Unknown => return None,
    };
    Some(Some(Stored { expires_at, payload_bytes: bytes as u64 }))
}
