//! Shared reads: other threads look up a shard's records without a message, lock or system call.
//!
//! The store provides a [`SharedTable`], in which a write is visible at once. The shard's [`ReadGate`]
//! determines what may be shown. A [`SharedReader`] checks it before and after each lookup, and
//! leaves the read to the core if it is closed for the key.
//!
//! # Invariants
//!
//! - A key is hidden from before a write until its command has ended and is durable enough, and
//!   while a transaction has locked it. Other keys may be hidden with it: about one in 4 million for
//!   each key.
//! - A key whose write waits only for the log may be *pending* instead of hidden. Readers then see
//!   its record as of the durable position. That is linearizable, because nobody has been told of
//!   the write yet.
//! - A slot is closed before its records become incomplete.
//! - A record counts as expired only once the core's own time has passed its expiry. Until then, a
//!   command may still extend it.

mod gate;
mod reads;
mod stripe;

use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::sync::{Arc, atomic as sync};

use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Now, Token, TokenKey, ValueType, Version, WallTime};

pub use self::gate::ReadGate;
use self::gate::SAMPLE_COUNT;
pub(crate) use self::gate::State;
pub(crate) use self::reads::ReadBuffer;
use super::LogPosition;
use super::record::Record;

/// A read makes this many attempts, because most keys are hidden for less than a microsecond.
const ATTEMPT_COUNT: usize = 16;

/// The records in a store's memory, as other threads see them.
pub trait SharedTable: Send + Sync {
    /// Visits the record that `key` had at some point during the call, even if it has expired, and
    /// its version. Without a value, the version is that of the tombstone, [`Version::ZERO`] if
    /// there is none, or [`Version::MAX`] if that is unknown. Does not call `visit` if only the
    /// store can tell. The lookup must acquire the write that it observes.
    fn find(&self, token: Token, key: &[u8], visit: &mut dyn FnMut(Option<&Record<'_>>, Version));

    /// Visits the record that a pending key had at `durable`, if it was written after that. Returns
    /// whether it was, or `None` if only the store can tell. Only the built-in stores have such keys.
    fn find_previous(
        &self,
        _token: Token,
        _key: &[u8],
        _durable: LogPosition,
        _visit: &mut dyn FnMut(Option<&Record<'_>>),
    ) -> Option<bool> {
        None
    }

    /// Starts loading the memory that a lookup of `token` reads first.
    fn prefetch(&self, token: Token);

    /// Returns a key in memory that has this token.
    fn key_of(&self, token: Token, token_key: &TokenKey) -> Option<Vec<u8>>;
}

/// Reads the records of one shard from any thread.
#[derive(Clone)]
pub struct SharedReader {
    state: Arc<State>,
    table: Arc<dyn SharedTable>,
}

impl SharedReader {
    /// Combines a gate with the table that [`Records::share_reads`](crate::Records::share_reads)
    /// returned for it.
    pub fn new(gate: &ReadGate, table: Arc<dyn SharedTable>) -> Self {
        Self { state: Arc::clone(&gate.state), table }
    }

    /// Announces a read, so that the checks before its lookup overlap with the first cache miss.
    #[inline]
    pub fn prefetch(&self, token: Token) {
        self.table.prefetch(token);
    }

    /// Passes the live string of `key` to `extract`, or returns `None` if the read must go to the
    /// core. `clock` is read only for a record with an expiry. The store reuses no memory while
    /// `extract` runs, and waits for it when it is dropped.
    #[inline(always)]
    pub fn read<T>(
        &self,
        token: Token,
        key: &[u8],
        clock: impl Fn() -> WallTime,
        extract: impl Fn(Option<&Record<'_>>) -> T,
    ) -> Option<T> {
        self.read_any(token, key, clock, |it| is_string(it).then(|| extract(it)))
    }

    /// Like [`SharedReader::read`], for a record of any type, which `extract` may leave to the core.
    #[inline(always)]
    pub fn read_any<T>(
        &self,
        token: Token,
        key: &[u8],
        clock: impl Fn() -> WallTime,
        extract: impl Fn(Option<&Record<'_>>) -> Option<T>,
    ) -> Option<T> {
        // This is loaded first, so that the lookup sees all commands that ran at an earlier time.
        let core_millis = self.state.now_millis.load(Acquire);
        self.find(token, key, |record, latest| match record.and_then(|it| it.expires_at) {
            // A pending write may have extended the expiry of a previous record.
            Some(at) if at.as_millis() <= core_millis => latest.and_then(|_| extract(None)),
            Some(at) if at <= clock() => None,
            _ => extract(record),
        })
    }

    /// Like [`SharedReader::read`], but linearizable in a cluster. It needs a lease for the slot,
    /// and a record that a leader has committed; a plain write may not have reached a quorum.
    #[inline]
    pub fn read_leased<T>(
        &self,
        token: Token,
        key: &[u8],
        clock: impl FnOnce() -> Now,
        extract: impl Fn(Option<&Record<'_>>) -> T,
    ) -> Option<T> {
        let (lease, now) = (self.state.lease(token.slot())?, clock());
        if !lease.is_valid(now) {
            return None;
        }
        self.state.swap_lease_use(token.slot(), true);
        self.find(token, key, |record, latest| {
            let version = latest.filter(|_| is_string(record))?;
            let is_committed =
                version == Version::ZERO || (version != Version::MAX && version.is_from_leader());
            let is_live = record.and_then(|it| it.expires_at).is_none_or(|at| at > now.wall);
            let is_leased = self.state.lease(token.slot()) == Some(lease);
            (is_committed && is_live && is_leased).then(|| extract(record))
        })
    }

    /// `visit` receives the version of the record, or `None` if it is a previous one.
    #[inline(always)]
    fn find<T>(
        &self,
        token: Token,
        key: &[u8],
        visit: impl Fn(Option<&Record<'_>>, Option<Version>) -> Option<T>,
    ) -> Option<T> {
        for _ in 0..ATTEMPT_COUNT {
            let before = self.state.check(token);
            if !self.state.serves(token.slot()) || is_hidden(key) {
                break;
            }
            if before.is_some() {
                let durable = LogPosition(self.state.durable.load());
                let (mut result, mut is_valid, mut is_found) = (None, true, false);
                let mut offer = |record: Option<&Record<'_>>, latest| {
                    is_valid = self.state.check(token) == before;
                    result = if is_valid { visit(record, latest) } else { None };
                };
                self.table.find(token, key, &mut |record, version| {
                    is_found = true;
                    if !self.state.is_pending(token)
                        || self.table.find_previous(token, key, durable, &mut |it| offer(it, None))
                            == Some(false)
                    {
                        offer(record, Some(version));
                    }
                });
                if !is_found && self.state.is_pending(token) {
                    self.table.find_previous(token, key, durable, &mut |it| offer(it, None));
                }
                if is_valid {
                    return result;
                }
            }
            std::hint::spin_loop();
        }
        None
    }

    /// Reports a read to the core, overwriting the oldest sample if the core is not keeping up.
    pub fn sample(&self, token: Token) {
        let number = self.state.samples.count.fetch_add(1, Relaxed);
        self.state.samples.tokens[number as usize % SAMPLE_COUNT].store(token.0, Relaxed);
    }

    /// Removes up to `count` reads that were recorded for eviction. Only the core may call this.
    pub fn take_reads(&self, count: usize) -> impl Iterator<Item = Token> {
        self.state.reads.get().into_iter().flat_map(move |it| it.take(count))
    }

    /// Returns the total number of samples.
    #[inline]
    #[must_use]
    pub fn sample_count(&self) -> u64 {
        self.state.samples.count.load(Relaxed)
    }

    /// Removes the remaining samples with these numbers, and returns their keys. A key that is not
    /// in memory is `None`.
    #[must_use]
    pub fn take_samples(
        &self,
        numbers: std::ops::Range<u64>,
        token_key: &TokenKey,
    ) -> Vec<Option<Vec<u8>>> {
        let take =
            |number| self.state.samples.tokens[number as usize % SAMPLE_COUNT].swap(0, Relaxed);
        let tokens = numbers.take(SAMPLE_COUNT).map(take).filter(|token| *token != 0);
        tokens.map(|token| self.table.key_of(Token(token), token_key)).collect()
    }
}

#[inline(always)]
fn is_string(record: Option<&Record<'_>>) -> bool {
    record.is_none_or(|it| it.value_type == ValueType::String)
}
