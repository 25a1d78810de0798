//! Shows a store as if the tombstones of its flushed values had been written.

// A default method would hide the implementation of the store.
#![warn(clippy::missing_trait_methods)]

use delegate::delegate;

use super::Flushes;
use crate::backend::parts::*;
use crate::backend::{OnDisk, Storage};
use crate::replica::databases::{stored, subtract};

/// The least memory of a record apart from its key and value, in bytes.
const RECORD_OVERHEAD_BYTES: u64 = 24;

pub(super) struct Filter {
    pub(super) store: Box<dyn Storage>,
    pub(super) flushes: Rc<Flushes>,
}

impl Filter {
    /// Returns the version of the stored value of a key, even if it is flushed or has expired.
    pub(super) fn stored_version(
        &self,
        token: Token,
        key: &[u8],
    ) -> Result<Option<Version>, OnDisk> {
        match self.store.peek(token, key, WallTime::EPOCH) {
            Lookup::Found(record) => Ok(Some(record.version)),
            Lookup::Absent => Ok(None),
            Lookup::OnDisk => self.store.version_on_disk(token, key).map(Some).ok_or(OnDisk),
            Lookup::Unknown => Err(OnDisk),
        }
    }

    fn is_flushed(&self, token: Token, key: &[u8]) -> Result<bool, OnDisk> {
        if self.flushes.tombstone(key, Version::ZERO).is_none() {
            return Ok(false);
        }
        let version = self.stored_version(token, key)?;
        Ok(version.is_some_and(|it| self.flushes.tombstone(key, it).is_some()))
    }

    /// Returns the result of a lookup, unless that is for the store to give.
    fn intercept(&self, token: Token, key: &[u8]) -> Option<Lookup<'static>> {
        match self.is_flushed(token, key) {
            Ok(false) => None,
            Ok(true) => Some(Lookup::Absent),
            Err(OnDisk) => Some(Lookup::Unknown),
        }
    }

    /// Runs a `write` of these keys, which returns its result and whether it was applied. Counts the
    /// flushed values that it replaces, and returns true if there were any.
    fn replace<'k, T>(
        &mut self,
        keys: impl Iterator<Item = (Token, &'k [u8])>,
        write: impl FnOnce(&mut dyn Storage) -> (T, bool),
    ) -> (T, bool) {
        let (mut has_flushed, mut is_counted) = (false, true);
        for (token, key) in keys {
            let is_flushed = self.is_flushed(token, key);
            has_flushed |= is_flushed == Ok(true);
            let value =
                stored(&*self.store, token, key).flatten().filter(|_| is_flushed == Ok(true));
            is_counted &= is_flushed == Ok(value.is_some());
            self.flushes.written.borrow_mut().insert(token, value);
        }
        let (result, is_applied) = write(&mut *self.store);
        let written = self.flushes.written.take();
        if is_applied {
            written.into_values().flatten().for_each(|value| self.flushes.on_removed(value));
            if !is_counted {
                self.flushes.remaining.set(None);
            }
        }
        (result, has_flushed)
    }

    fn write(
        &mut self,
        token: Token,
        key: &[u8],
        write: impl FnOnce(&mut dyn Storage) -> Result<Applied, Error>,
    ) -> Result<Applied, Error> {
        let (result, was_flushed) = self.replace([(token, key)].into_iter(), |store| {
            let result = write(store);
            (result, matches!(result, Ok(Applied::Won { .. })))
        });
        match result? {
            Applied::Won { .. } if was_flushed => Ok(Applied::Won { replaced: false }),
            applied => Ok(applied),
        }
    }
}

impl Records for Filter {
    fn get(&mut self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_> {
        self.intercept(token, key).unwrap_or_else(|| self.store.get(token, key, now))
    }

    fn peek(&self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_> {
        self.intercept(token, key).unwrap_or_else(|| self.store.peek(token, key, now))
    }

    fn apply(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
    ) -> Result<Applied, Error> {
        self.write(token, mutation.key, |store| store.apply(token, mutation, now))
    }

    fn repair(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
        reserve: Reserve,
    ) -> Result<Applied, Error> {
        self.write(token, mutation.key, |store| store.repair(token, mutation, now, reserve))
    }

    fn repair_with_delta(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        delta: &[u8],
        now: WallTime,
        reserve: Reserve,
    ) -> Result<Applied, Error> {
        self.write(token, mutation.key, |it| {
            it.repair_with_delta(token, mutation, delta, now, reserve)
        })
    }

    fn patch(
        &mut self,
        token: Token,
        key: &[u8],
        patch: Patch<'_>,
        now: WallTime,
    ) -> Option<Record<'_>> {
        if self.intercept(token, key).is_some() {
            return None;
        }
        self.store.patch(token, key, patch, now)
    }

    fn apply_all(&mut self, mutations: &[(Token, Mutation<'_>)], now: WallTime) {
        let keys = mutations.iter().map(|(token, mutation)| (*token, mutation.key));
        self.replace(keys, |store| (store.apply_all(mutations, now), true));
    }

    fn apply_edited(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        edits: &[Option<&Edits>],
        lent: LentEdits<'_>,
        now: WallTime,
    ) {
        let keys = mutations.iter().map(|(token, mutation)| (*token, mutation.key));
        self.replace(keys, |store| (store.apply_edited(mutations, edits, lent, now), true));
    }

    /// Other threads read nothing while there is a filter.
    fn cache_absence(&mut self, _token: Token, _key: &[u8]) {}

    delegate! {
        to self.store {
            fn knows_all_keys(&self) -> bool;
            fn expiry_on_disk(&self, token: Token, key: &[u8]) -> Option<Option<WallTime>>;
            fn version_on_disk(&self, token: Token, key: &[u8]) -> Option<Version>;
            fn bytes_on_disk(&self, token: Token, key: &[u8]) -> usize;
            fn share(&mut self, token: Token, key: &[u8]) -> Option<Bytes>;
            fn lend(&self, token: Token, key: &[u8]) -> Option<&Rc<Vec<u8>>>;
            fn has_room_for_lent(&self, record_count: usize, payload_bytes: usize) -> bool;
            fn offer(&mut self, buffer: Option<Bytes>);
            fn admit(&mut self, batch: &[(Token, Mutation<'_>)], now: WallTime) -> Result<(), Error>;
            fn admit_consumer(
                &mut self,
                batch: &[(Token, Mutation<'_>)],
                now: WallTime,
            ) -> Result<(), Error>;
            fn admit_move(
                &mut self,
                batch: &[(Token, Mutation<'_>)],
                now: WallTime,
            ) -> Result<(), Error>;
            fn reserve(
                &mut self,
                batch: &[(Token, Mutation<'_>)],
                is_consumer: bool,
                now: WallTime,
            ) -> Result<Reservation, Error>;
            fn admit_reserved(
                &mut self,
                batch: &[(Token, Mutation<'_>)],
                now: WallTime,
            ) -> Result<(), Error>;
            fn begin_batch(&mut self) -> bool;
            fn end_batch(&mut self);
            fn prefetch(&self, tokens: &[Token]);
            fn load(&mut self, token: Token, key: &[u8]) -> Ticket;
            fn load_all(&mut self, keys: &[(Token, &[u8])]) -> Ticket;
            fn load_blocking(&mut self, token: Token, key: &[u8]) -> Result<Ticket, ReadError>;
            fn poll_ready(&mut self) -> Option<(Ticket, Result<(), ReadError>)>;
            fn release(&mut self, ticket: Ticket);
            fn set_observer(&mut self, observer: Observer) -> Reporting;
            fn share_reads(&mut self, gate: Rc<ReadGate>) -> Option<Arc<dyn SharedTable>>;
        }
    }
}

impl Log for Filter {
    delegate! {
        to self.store {
            fn tick(&mut self, now: Instant);
            fn next_tick_at(&self) -> Option<Instant>;
            fn appended(&self) -> LogPosition;
            fn durable(&self) -> LogPosition;
            fn pending_position(&self, token: Token, key: &[u8]) -> Option<LogPosition>;
            fn request_commit(&mut self);
            fn set_revocable(&mut self, revocable: Option<Revocable>);
            fn roll_back(&mut self, undone: RangeInclusive<Timestamp>) -> io::Result<()>;
            fn is_blocked(&self) -> bool;
            fn waiting_since(&self) -> Option<Instant>;
            fn has_failed(&self) -> bool;
            fn close(&mut self);
            fn pin(&mut self);
            fn unpin(&mut self);
            fn roll(&mut self) -> Result<(), Error>;
            fn closed_segments(&self) -> Option<Vec<String>>;
            fn is_sealing(&self, name: &str) -> bool;
            fn accept_loss(&mut self);
            fn log_stats(&self) -> Option<LogStats>;
        }
    }
}

impl Replicable for Filter {
    fn accepted(&mut self, token: Token, key: &[u8]) -> Accepted<'_> {
        let accepted = self.store.accepted(token, key);
        let (Accepted::Value(Record { version, .. }) | Accepted::OnDisk(version)) = accepted else {
            return accepted;
        };
        self.flushes.tombstone(key, version).map_or(accepted, Accepted::Deleted)
    }

    fn scan_accepted(
        &mut self,
        from: Token,
        budget: usize,
        filter: &mut dyn FnMut(Token, Version) -> bool,
        visit: &mut dyn FnMut(&Mutation<'_>),
    ) -> Step<Option<Token>> {
        self.store.scan_accepted(from, budget, filter, &mut |it| visit(&self.flushes.mask(it)))
    }

    fn scan_log(
        &mut self,
        from: LogCursor,
        end: LogCursor,
        filter: &dyn Fn(Token) -> bool,
        visit: &mut dyn FnMut(&Mutation<'_>),
    ) -> Step<LogCursor> {
        self.store.scan_log(from, end, filter, &mut |it| visit(&self.flushes.mask(it)))
    }

    delegate! {
        to self.store {
            fn floor(&self) -> Version;
            fn cleared(&self) -> Version;
            fn put_head(&mut self, key: HeadKey, head: Option<&[u8]>) -> Result<(), Error>;
            fn exceeds_reserve(&self, bytes: usize) -> bool;
            fn admit_growth(
                &mut self,
                part: &[(Token, Mutation<'_>)],
                earlier: i64,
                is_consumer: bool,
                now: WallTime,
            ) -> Result<i64, Error>;
            fn take_heads(&mut self) -> Vec<(HeadKey, Vec<u8>)>;
            fn version_max(&self) -> Version;
            fn scan_owners(
                &mut self,
                from: Token,
                budget: usize,
                visit: &mut dyn FnMut(&Mutation<'_>),
            ) -> Step<Option<Token>>;
            // Without the keys, flushed values keep their versions. Anti-entropy then sends tombstones.
            fn scan_versions(
                &self,
                span: TokenRange,
                budget: usize,
                visit: &mut dyn FnMut(Token, Version),
            ) -> Result<Option<Token>, Stalled>;
            fn scan_log_keys(&mut self, from: LogCursor, end: LogCursor, visit: &mut dyn FnMut(&[u8])) -> Step<LogCursor>;
            fn survey_log(&mut self, filter: &dyn Fn(Token) -> bool) -> (Survey, Vec<Sample>);
            fn scan_corrupt(&self, span: TokenRange, visit: &mut dyn FnMut(Token, Version));
            fn purge_range(&mut self, first: Token, last: Token, budget: usize) -> Option<Token>;
            fn purge_tombstones(&mut self, from: Token, through: Version, budget: usize) -> Option<Token>;
            fn charged_bytes(&self) -> Option<u64>;
            fn victim(&mut self, now: WallTime, excluded: &dyn Fn(Token) -> bool) -> Option<Mutation<'_>>;
            fn record_access(&mut self, token: Token, now: WallTime);
            fn rekey(&mut self, token_key: &TokenKey) -> bool;
        }
    }
}

impl Keyspace for Filter {
    fn scan(
        &mut self,
        from: Token,
        budget: usize,
        now: WallTime,
        visit: &mut dyn FnMut(Entry<'_>),
    ) -> Step<Option<Token>> {
        self.store.scan(from, budget, now, &mut |entry| {
            if self.flushes.tombstone(entry.key, entry.version).is_none() {
                visit(entry);
            }
        })
    }

    /// An ordered scan reports no versions, so the caller has to scan by token.
    fn scan_range(
        &mut self,
        _range: &KeyRange,
        _order: KeyOrder,
        _budget: usize,
        _now: WallTime,
        _visit: &mut dyn FnMut(&[u8]),
    ) -> Option<Step<Option<Vec<u8>>>> {
        None
    }

    fn random(&mut self, now: WallTime) -> Step<Option<Entry<'_>>> {
        match self.store.random(now) {
            Step::Done(Some(it)) if self.flushes.tombstone(it.key, it.version).is_some() => {
                Step::Done(None)
            }
            step => step,
        }
    }

    fn idle_time(&self, token: Token, key: &[u8], now: WallTime) -> Option<Duration> {
        self.store.idle_time(token, key, now).filter(|_| self.intercept(token, key).is_none())
    }

    fn record_bytes(&self, token: Token, key: &[u8], now: WallTime) -> Option<u64> {
        self.store.record_bytes(token, key, now).filter(|_| self.intercept(token, key).is_none())
    }

    fn stats(&self) -> Stats {
        let mut stats = self.store.stats();
        let Some(flushed) = self.flushes.remaining.get() else { return stats };
        subtract(&mut stats, &flushed);
        // The store is not empty before they have been reclaimed.
        stats.tombstone_count += flushed.key_count;
        if self.store.log_stats().is_none() {
            stats.cleared_bytes +=
                flushed.payload_bytes + flushed.key_count * RECORD_OVERHEAD_BYTES;
        }
        stats
    }

    delegate! {
        to self.store {
            fn collect_expired(&mut self, budget: usize, now: WallTime) -> usize;
            fn frequency(&self, token: Token) -> Option<u8>;
            fn clear(&mut self, version: Version) -> Result<(), Error>;
            fn reset_stats(&mut self);
            fn set_memory_limit(&mut self, memory_bytes_max: Option<u64>, eviction: Eviction);
            fn set_cache_limit(&mut self, cache_bytes_max: u64);
        }
    }
}
