//! Flushes a database in constant time, on any backend, and reclaims its values in the background.
//!
//! A flush only raises the database's [cutoff](gridkv_cluster::model::cutoffs). The values below it are
//! *flushed*: a [`Filter`] around the store shows their tombstones instead. A scan then writes those
//! tombstones, and afterwards requests reach the store directly again.
//!
//! The caller makes the cutoff durable, and repeats the flush after a restart until it has been reclaimed.
//!
//! # Invariants
//!
//! - Unless a database is being reclaimed, the store has no flushed value of it. A flushed value that
//!   arrives from another replica is stored as its tombstone.
//! - The observer learns of a flush once, and of no flushed value afterwards.

mod filter;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Deref, DerefMut, RangeInclusive};
use std::rc::Rc;

use gridkv_cluster::anti_entropy::TokenRange;
use gridkv_cluster::model::cutoffs::Cutoffs;
use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::{Mutation, ShardRange, Timestamp, Token, Version, WallTime, probe};

use self::filter::Filter;
use super::ReplicaStore;
use super::databases::{Databases, Stored, subtract};
use crate::backend::{Error, Stats, Step, Storage, StoreEvent};

/// The number of index slots that one step of the scan examines.
const STEP_INDEX_SLOTS: usize = 256;

/// The flushes of one store, as far as its observer needs them.
#[derive(Default)]
pub(super) struct Flushes {
    cutoffs: RefCell<Cutoffs>,
    /// True while any database is being reclaimed.
    is_reclaiming: Cell<bool>,
    /// The counts of the flushed values that are still stored, if they are known.
    remaining: Cell<Option<Stats>>,
    /// The keys of the current write, each with its value if that is flushed. The store may report these
    /// values as removed while it replaces them.
    written: RefCell<BTreeMap<Token, Option<Stored>>>,
}

impl Flushes {
    /// Returns the version of the tombstones of the database of `key`.
    #[inline]
    pub(super) fn cutoff(&self, key: &[u8]) -> Version {
        self.cutoffs.borrow().of(Database::of(key))
    }

    /// See [`Cutoffs::tombstone`].
    #[inline]
    fn tombstone(&self, key: &[u8], version: Version) -> Option<Version> {
        self.cutoffs.borrow().tombstone(key, version)
    }

    /// Replaces a flushed value by its tombstone.
    #[inline]
    pub(super) fn mask<'m>(&self, mutation: &Mutation<'m>) -> Mutation<'m> {
        match self.tombstone(mutation.key, mutation.version) {
            Some(version) if mutation.value.is_some() => Mutation::new(mutation.key, None, version),
            _ => *mutation,
        }
    }

    /// Handles an event of the store. Returns true if it reports a flushed value.
    pub(super) fn on_event(&self, event: &StoreEvent<'_>, databases: &Databases) -> bool {
        let StoreEvent::Removed { token, key, version, expires_at, payload_bytes, .. } = *event
        else {
            return false;
        };
        if !self.is_reclaiming.get() {
            return false;
        }
        let is_flushed = |database| version < self.cutoffs.borrow().of(database);
        let verdicts = match (key, self.written.borrow_mut().remove(&token)) {
            (Some(key), _) => [is_flushed(Database::of(key)); 2],
            (None, Some(replaced)) => [replaced.is_some(); 2],
            (None, None) => databases.candidates(token).map(is_flushed),
        };
        match verdicts {
            [true, true] => {
                self.on_removed(Stored { expires_at, payload_bytes });
                databases.forget(token);
            }
            [false, false] => {}
            _ => self.remaining.set(None),
        }
        verdicts == [true, true]
    }

    fn on_removed(&self, value: Stored) {
        if let Some(mut remaining) = self.remaining.get() {
            subtract(&mut remaining, &value.stats());
            self.remaining.set(Some(remaining));
        }
    }
}

/// The progress of reclaiming one database.
struct Reclamation {
    database: Database,
    /// The token at which the scan resumes, or `None` at its end.
    next: Option<Token>,
    last: Token,
    /// The flushed keys that the scan has found, and that have no tombstone yet.
    found: VecDeque<(Token, Vec<u8>)>,
    /// The same for corrupt values. Their keys are unknown, so they are purged instead.
    corrupt: Vec<Token>,
}

/// A store without its flushed values.
pub(super) struct FilteredStore {
    filter: Filter,
    /// The latest flush is reclaimed first, so that a small database does not wait for a large one.
    reclamations: Vec<Reclamation>,
}

impl FilteredStore {
    pub(super) const fn new(store: Box<dyn Storage>, flushes: Rc<Flushes>) -> Self {
        Self { filter: Filter { store, flushes }, reclamations: Vec::new() }
    }

    /// Handles the removal of all records up to `version`.
    pub(super) fn on_cleared(&mut self, version: Version) {
        let flushes = &self.filter.flushes;
        self.reclamations.retain(|it| version < flushes.cutoffs.borrow().of(it.database));
        flushes.is_reclaiming.set(!self.reclamations.is_empty());
        flushes.remaining.set(None);
    }
}

impl Deref for FilteredStore {
    type Target = dyn Storage;

    #[inline(always)]
    fn deref(&self) -> &Self::Target {
        if self.reclamations.is_empty() { &*self.filter.store } else { &self.filter }
    }
}

impl DerefMut for FilteredStore {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut Self::Target {
        if self.reclamations.is_empty() { &mut *self.filter.store } else { &mut self.filter }
    }
}

impl<S> ReplicaStore<S> {
    /// Returns the cutoffs of all flushes since the store was opened.
    pub fn cutoffs(&self) -> Cutoffs {
        *self.consumers.flushes.cutoffs.borrow()
    }

    /// Records a flush of which the store has no values, because they have been reclaimed or belong to
    /// other shards.
    pub fn raise_cutoff(&mut self, database: Database, cutoff: Timestamp) {
        self.consumers.flushes.cutoffs.borrow_mut().raise(database, cutoff);
    }

    /// Removes the keys of `database` that are older than `cutoff`, and notifies the consumers. `range` is
    /// that of the store, and `tokens` the part of it that the database can use. Takes constant time.
    ///
    /// # Errors
    ///
    /// Only a store with heads can fail, like [`ReplicaStore::put_head`]. Nothing is removed then.
    pub fn flush_database(
        &mut self,
        database: Database,
        cutoff: Timestamp,
        range: ShardRange,
        tokens: RangeInclusive<Token>,
    ) -> Result<(), Error> {
        self.consumers.heads.before_removal(&mut *self.store, tokens.clone())?;
        let version = Version { timestamp: cutoff, ..Version::ZERO };
        let has_newer_records = self.store.version_max() > version;
        let counts = self.count_by_database(range).filter(|_| !has_newer_records);
        let flushes = &self.consumers.flushes;
        let earlier = flushes.remaining.get().filter(|_| self.is_reclaiming());
        flushes.is_reclaiming.set(true);
        flushes.remaining.set(counts.map(|counts| {
            let mut remaining = earlier.unwrap_or_default();
            remaining.add(&counts[database.index()]);
            remaining
        }));
        if has_newer_records {
            self.consumers.databases.recount(database);
        } else {
            self.consumers.databases.on_emptied(database);
        }
        self.raise_cutoff(database, cutoff);

        let (first, last) = tokens.into_inner();
        let reclamations = &mut self.store.reclamations;
        reclamations.retain(|it| it.database != database);
        reclamations.push(Reclamation {
            database,
            next: Some(first),
            last,
            corrupt: Vec::new(),
            found: VecDeque::new(),
        });

        self.consumers.lease.on_cleared();
        self.consumers.on_cleared();
        if let Some(changes) = &mut self.consumers.changes {
            changes.push_flushed(database, version);
        }
        Ok(())
    }

    /// Returns true while the store may have flushed values.
    #[inline]
    pub const fn is_reclaiming(&self) -> bool {
        !self.store.reclamations.is_empty()
    }

    /// Returns the lowest cutoff of the databases that are being reclaimed.
    pub fn unreclaimed_cutoff(&self) -> Option<Timestamp> {
        let cutoffs = self.cutoffs();
        self.store.reclamations.iter().map(|it| cutoffs.of(it.database).timestamp).min()
    }

    /// Returns the counts of keys, expiries and payload bytes of each database, given the store's range.
    /// Returns `None` until [`ReplicaStore::count_databases`] or [`ReplicaStore::reclaim`] has made them
    /// known. Takes constant time.
    pub fn count_by_database(&self, range: ShardRange) -> Option<[Stats; Database::COUNT]> {
        if self.is_reclaiming() && self.consumers.flushes.remaining.get().is_none() {
            return None;
        }
        self.consumers.databases.divide(range, &self.store.stats())
    }

    /// Replaces a bounded number of flushed values by tombstones, without notifying the consumers.
    /// `version_for` returns the version of a tombstone, given that of the flush. Returns a database that
    /// has no flushed value left, for [`ReplicaStore::end_reclamation`].
    ///
    /// # Errors
    ///
    /// Those of [`Records::apply`](crate::Records::apply). The next call continues where this one stopped.
    pub fn reclaim(
        &mut self,
        now: WallTime,
        mut version_for: impl FnMut(Version) -> Version,
    ) -> Result<Option<Database>, Error> {
        let FilteredStore { filter, reclamations } = &mut self.store;
        let Some(reclamation) = reclamations.last_mut() else { return Ok(None) };
        if reclamation.found.is_empty() && reclamation.corrupt.is_empty() {
            reclamation.scan(filter, &self.consumers.databases)?;
        }
        if let Some(&token) = reclamation.corrupt.last() {
            return self.purge_corrupt(token).map(|()| None);
        }
        let found_count = reclamation.found.len();
        while let Some((token, key)) = reclamation.found.front() {
            match filter.stored_version(*token, key) {
                // The records that were loaded for this call are released first.
                Err(_) if reclamation.found.len() < found_count => return Ok(None),
                Err(_) => return Err(reclamation.load(filter)),
                Ok(stored) => {
                    // A client may have written the key since the scan.
                    if let Some(cutoff) = stored.and_then(|it| filter.flushes.tombstone(key, it)) {
                        let tombstone = Mutation::new(key, None, version_for(cutoff));
                        let erase = |it: &mut dyn Storage| it.apply(*token, &tombstone, now);
                        self.consumers.lease.write(filter, [&tombstone].into_iter(), 0, erase)?;
                        self.consumers.databases.forget(*token);
                        probe!(true, "a flushed value is reclaimed");
                    }
                }
            }
            reclamation.found.pop_front();
        }
        Ok(reclamation.next.is_none().then_some(reclamation.database))
    }

    /// Purges the last of the corrupt values that the current reclamation has found.
    fn purge_corrupt(&mut self, token: Token) -> Result<(), Error> {
        // A client may have written the key since the scan.
        let mut is_corrupt = false;
        let span = TokenRange { first: token, last: token };
        self.store.scan_corrupt(span, &mut |_, _| is_corrupt = true);
        if is_corrupt && self.purge_range(token, token, 1).is_some() {
            return Err(Error::DiskFull);
        }
        let reclamation =
            self.store.reclamations.last_mut().expect("a database is being reclaimed");
        reclamation.corrupt.pop();
        Ok(())
    }

    /// Ends the reclamation that [`ReplicaStore::reclaim`] has just completed.
    pub fn end_reclamation(&mut self) {
        let ended = self.store.reclamations.pop().expect("a database is being reclaimed");
        assert!(ended.next.is_none() && ended.found.is_empty(), "no flushed value may remain");
        self.consumers.flushes.is_reclaiming.set(self.is_reclaiming());
    }

    /// Handles the removal of unspecified records, which may have been flushed.
    pub(super) fn forget_flushed_counts(&self) {
        self.consumers.flushes.remaining.set(None);
    }
}

impl Reclamation {
    /// Finds the next flushed keys, including expired ones.
    fn scan(&mut self, filter: &mut Filter, databases: &Databases) -> Result<(), Error> {
        let Some(from) = self.next else { return Ok(()) };
        let step = filter.store.scan(from, STEP_INDEX_SLOTS, WallTime::EPOCH, &mut |entry| {
            if filter.flushes.tombstone(entry.key, entry.version).is_some() {
                self.found.push_back((entry.token, entry.key.to_vec()));
            }
        });
        let next = match step {
            Step::Loading(ticket) => return Err(Error::Busy(ticket)),
            Step::Done(next) => next,
        };
        let last = next.map_or(self.last, |it| Token(it.0.saturating_sub(1)).min(self.last));
        let cutoff = filter.flushes.cutoffs.borrow().of(self.database);
        filter.store.scan_corrupt(TokenRange { first: from, last }, &mut |token, version| {
            // Few keys of database 0 are in the slot of a numbered one.
            let owner = Database::numbered().find(|it| it.slot() == Some(token.slot()));
            if version < cutoff && owner.unwrap_or(Database::ZERO) == self.database {
                self.corrupt.push(token);
            }
        });
        let next = match next {
            Some(next) if self.database == Database::ZERO => databases.skip(next),
            next => next,
        };
        self.next = next.filter(|it| *it <= self.last);
        Ok(())
    }

    /// Starts reading the records of the found keys that the store cannot write without them.
    fn load(&self, filter: &mut Filter) -> Error {
        let keys = self.found.iter().map(|(token, key)| (*token, &key[..]));
        let keys: Vec<_> = keys.filter(|it| filter.stored_version(it.0, it.1).is_err()).collect();
        Error::Busy(filter.store.load_all(&keys))
    }
}
