//! State that a shard derives from its records: the names of expiring keys, and notifications for the
//! removal listener and for client-side caches.
//!
//! Every change of a record passes through `Indexes::on_event` before its effect is visible.
//!
//! # Invariants
//!
//! - The names cover all expiring keys, and possibly some that no longer exist, because a flush reports
//!   no keys. An incremental sweep removes the stale names.

pub mod absences;
pub mod large_keys;
pub(super) mod partial_loads;

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;

use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Instant, Token, WallTime};
use gridkv_storage::{Lookup, ReadError, RemovalCause, Reporting, Stats, Step, StoreEvent};

use super::{Shard, Store};
use crate::pubsub::changed::ChangedKeys;

/// The number of names that one step of the sweep checks.
const SWEEP_BATCH: usize = 128;

/// Receives the keys that have expired or were evicted. It is called from within the store, so it must
/// not panic.
pub type RemovalListener = Box<dyn Fn(&[u8], RemovalCause)>;

#[derive(Default)]
pub(crate) struct Indexes {
    /// The keys with an expiry, to name the removals of a store that reports only tokens.
    pub(crate) expiring: Option<BTreeMap<Token, Box<[u8]>>>,
    pub(crate) listener: Option<RemovalListener>,
    pub(crate) changed_keys: Option<Rc<ChangedKeys>>,
    /// The position at which the sweep resumes.
    sweep_token: Option<Token>,
}

impl Indexes {
    pub(crate) fn on_event(&mut self, event: StoreEvent<'_>) {
        self.changed_keys.iter().for_each(|changed| changed.on_event(&event));
        match event {
            StoreEvent::Applied(_, mutation) if is_hidden(mutation.key) => {}
            StoreEvent::Applied(token, mutation) => {
                self.insert(token, mutation.key, mutation.value.and(mutation.expires_at));
            }
            StoreEvent::Removed { token, key, version, expires_at, payload_bytes, cause } => {
                let expiring_key = self.expiring.as_mut().and_then(|keys| keys.remove(&token));
                let Some(key) = key.or(expiring_key.as_deref()) else { return };
                if let (Some(changed), Some(_)) = (&self.changed_keys, &expiring_key) {
                    let key = Some(key);
                    let event = StoreEvent::Removed {
                        token,
                        key,
                        version,
                        expires_at,
                        payload_bytes,
                        cause,
                    };
                    changed.on_event(&event);
                }
                self.listener.iter().for_each(|listener| listener(key, cause));
            }
            StoreEvent::Cleared => {}
        }
    }

    pub(crate) const fn tracks_keys(&self) -> bool {
        self.expiring.is_some()
    }

    #[inline]
    pub(crate) fn insert(&mut self, token: Token, key: &[u8], expires_at: Option<WallTime>) {
        match (&mut self.expiring, expires_at) {
            (Some(keys), Some(_)) => drop(keys.insert(token, key.into())),
            (Some(keys), None) => drop(keys.remove(&token)),
            (None, _) => {}
        }
    }

    /// Removes some keys that are no longer in the store, while more than a ninth are stale.
    pub(crate) fn sweep(&mut self, stats: &Stats, is_stored: impl Fn(&[u8]) -> bool) {
        let is_stale = |len: usize, count: u64| len as u64 > count + count / 8;
        if let Some(keys) = &mut self.expiring
            && is_stale(keys.len(), stats.expiring_key_count)
        {
            let first = self.sweep_token.unwrap_or(Token::MIN);
            self.sweep_token = keys.range(first..).nth(SWEEP_BATCH).map(|(token, _)| *token);
            let last = self.sweep_token.unwrap_or(Token::MAX);
            keys.extract_if(first..=last, |_, key| !is_stored(key)).for_each(drop);
        }
    }
}

/// The number of index slots whose keys are loaded per step.
const LOAD_STEP_SLOTS: usize = 4_096;

impl Shard {
    /// Passes the events of the store to the shard's own indexes, and then to `observer`.
    pub(super) fn observe(&mut self, observer: impl Fn(StoreEvent<'_>) + 'static) -> Reporting {
        let (owners, large_keys) = (Rc::clone(&self.owners), Rc::clone(&self.large_keys));
        let absences = Rc::clone(&self.absences);
        self.replica.set_observer(Rc::new(move |event| {
            absences.on_event(&event);
            owners.on_event(&event);
            large_keys.borrow_mut().on_event(&event);
            observer(event);
        }))
    }

    /// Starts maintaining indexes. [`Shard::load_keys`] must be called next. If the store reports no
    /// events, the listener is never called.
    pub fn open_indexes(&mut self, listener: Option<RemovalListener>) -> Reporting {
        if listener.is_none() {
            // Only client-side caches need the events, so reads can skip the indexes.
            let changed = Rc::clone(&self.changed_keys);
            return self.observe(move |event| changed.on_event(&event));
        }
        self.attach_indexes(listener)
    }

    /// Makes sure that changes wake those who wait for keys, even if no indexes were opened.
    pub fn report_changes(&mut self) {
        if self.indexes.is_none() {
            self.open_indexes(None);
        }
    }

    fn attach_indexes(&mut self, listener: Option<RemovalListener>) -> Reporting {
        let shared = Rc::new(RefCell::new(Indexes::default()));
        let observed = Rc::clone(&shared);
        let reporting = self.observe(move |event| observed.borrow_mut().on_event(event));
        let mut indexes = self.indexes.insert(shared).borrow_mut();
        indexes.expiring =
            (listener.is_some() && reporting == Reporting::Tokens).then(Default::default);
        indexes.listener = listener;
        indexes.changed_keys = Some(Rc::clone(&self.changed_keys));
        reporting
    }

    /// Starts keeping the names of expiring keys in memory, if the store cannot report them. Returns
    /// true if existing keys must be added, by [`Shard::load_keys`] or [`Store::load_some_keys`].
    pub fn keep_expiring_keys(&mut self) -> bool {
        if self.reporting != Reporting::Tokens {
            return false;
        }
        if self.indexes.is_none() {
            self.attach_indexes(None);
        }
        let count = self.replica.store().stats().expiring_key_count;
        self.indexes()
            .is_some_and(|mut it| (it.expiring.get_or_insert_default().len() as u64) < count)
    }

    /// Loads the keys of a freshly opened store into the indexes. `run_disk` executes the store's
    /// disk operations.
    pub fn load_keys<E: From<ReadError>>(
        &mut self,
        mut run_disk: impl FnMut() -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(indexes) = self.indexes.as_ref().filter(|it| it.borrow().tracks_keys()) else {
            return Ok(());
        };
        let store = self.replica.store_mut();
        let mut next = Some(Token::MIN);
        let mut tickets = Vec::new();
        while let Some(from) = next {
            // Include expired keys, because the listener must be notified of them.
            let step = store.scan(from, LOAD_STEP_SLOTS, WallTime::EPOCH, &mut |entry| {
                indexes.borrow_mut().insert(entry.token, entry.key, entry.expires_at);
            });
            match step {
                Step::Done(resume_at) => {
                    tickets.drain(..).for_each(|ticket| store.release(ticket));
                    next = resume_at;
                }
                Step::Loading(ticket) => loop {
                    store.tick(Instant::ZERO);
                    if let Some((_, result)) = store.poll_ready() {
                        tickets.push(ticket);
                        break result?;
                    }
                    run_disk()?;
                },
            }
        }
        Ok(())
    }

    #[inline]
    pub(crate) fn indexes(&self) -> Option<RefMut<'_, Indexes>> {
        self.indexes.as_ref().map(|indexes| indexes.borrow_mut())
    }

    pub(super) fn sweep_indexes(&self) {
        if let Some(mut indexes) = self.indexes().filter(|indexes| indexes.tracks_keys()) {
            indexes.sweep(&self.replica.store().stats(), |key| self.is_stored(key));
        }
    }

    /// Returns true if the store has a value for `key`, even an expired one.
    fn is_stored(&self, key: &[u8]) -> bool {
        self.replica.store().peek(self.token_key.token(key), key, WallTime::EPOCH) != Lookup::Absent
    }
}

impl Store {
    /// Adds the keys of one [scan](Self::scan) step to the indexes.
    pub fn load_some_keys(&mut self, from: Token) -> crate::error::Result<Option<Token>> {
        let Some(indexes) = self.shard.indexes.clone() else { return Ok(None) };
        self.scan(from, LOAD_STEP_SLOTS, &mut |it| {
            indexes.borrow_mut().insert(it.token, it.key, it.expires_at);
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sweep_frees_flushed_keys_in_steps() {
        let mut indexes = Indexes { expiring: Some(BTreeMap::new()), ..Indexes::default() };
        (0..1_000).for_each(|it| indexes.insert(Token(it), &it.to_be_bytes(), Some(WallTime::MAX)));
        let mut sweep = || {
            indexes.sweep(&Stats::default(), |key| key[6] == 1);
            indexes.expiring.as_ref().unwrap().len()
        };
        assert_eq!(sweep(), 871);
        assert_eq!((0..8).map(|_| sweep()).min(), Some(256));
    }
}
