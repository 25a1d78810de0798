//! Adapts a store to the [`RecordStore`] interface of a replica.

use std::iter::once;
use std::rc::Rc;

use crate::backend::LentEdits;
use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::quorum::{Applied, RecordError, RecordStore};
use gridkv_cluster::wire::message::Reason;
use gridkv_cluster::{Mutation, Token, Version, WallTime};

use super::Databases;
use super::expiries::{ExpiryObserver, replaced_expiry};
use super::flush::Flushes;
use super::heads::DeltaHeads;
use crate::backend::{self, Error, Observer, OnDisk, Reserve, Storage, StoreEvent, Ticket};
use crate::budget::Lease;
use crate::changes::ChangeLog;

/// What the store must wait for before a message can be processed.
#[derive(Debug)]
pub(super) enum WaitReason {
    /// A ticket must become ready.
    Ticket(Ticket),
    /// The record of a key must be read from disk.
    Record(Token, Vec<u8>),
}

/// The consumers of a store's changes.
pub(super) struct ChangeConsumers {
    /// The change log, read by other threads.
    pub(super) changes: Option<ChangeLog>,
    pub(super) observer: Option<Observer>,
    pub(super) expiry_observer: Option<Rc<dyn ExpiryObserver>>,
    pub(super) databases: Rc<Databases>,
    pub(super) flushes: Rc<Flushes>,
    pub(super) heads: DeltaHeads,
    pub(super) lease: Lease,
    pub(super) change_count: u64,
}

impl<S> super::ReplicaStore<S> {
    /// Returns the number of changes to visible keys since the store was opened. A clear counts as one,
    /// and so does a commit that deletes one key and writes another, as `RENAME` does.
    pub const fn change_count(&self) -> u64 {
        self.consumers.change_count
    }
}

#[inline]
pub(super) fn on_applied(
    observer: Option<&Observer>,
    changes: &mut Option<ChangeLog>,
    token: Token,
    mutation: &Mutation<'_>,
) {
    observer.inspect(|it| it(StoreEvent::Applied(token, mutation)));
    if let Some(changes) = changes {
        changes.push(mutation);
    }
}

impl ChangeConsumers {
    pub(super) fn on_cleared(&mut self) {
        self.change_count += 1;
        self.notify(StoreEvent::Cleared);
    }

    /// Has `apply` pass a mutation to the store, and notifies the consumers if it wins.
    #[inline(always)]
    pub(super) fn write(
        &mut self,
        store: &mut dyn Storage,
        token: Token,
        mutation: &Mutation<'_>,
        apply: impl Fn(&mut dyn Storage) -> Result<backend::Applied, Error>,
    ) -> Result<backend::Applied, Error> {
        self.heads.before_write(store, token, mutation.version)?;
        let expiry_observer = self.expiry_observer.as_deref().filter(|it| it.is_active());
        let replaced = expiry_observer.and_then(|_| replaced_expiry(store, token, mutation));
        self.databases.track(store, once((token, mutation.key)), |store| {
            let result = self.lease.write(store, once(mutation), 0, apply);
            let has_won = matches!(result, Ok(backend::Applied::Won { .. }));
            if has_won {
                if let Some((observer, expired_at)) = expiry_observer.zip(replaced) {
                    observer.on_replaced(token, mutation.key, expired_at);
                }
                on_applied(self.observer.as_ref(), &mut self.changes, token, mutation);
                self.change_count += u64::from(!is_hidden(mutation.key));
            }
            (result, has_won)
        })
    }

    /// Applies an admitted batch, and notifies the consumers. They ignore the contents of pages, so they do
    /// not learn of a hidden record that is only edited.
    #[inline]
    pub(super) fn write_all(
        &mut self,
        store: &mut dyn Storage,
        mutations: &[(Token, Mutation<'_>)],
        edits: &[Option<&Edits>],
        lent: LentEdits<'_>,
        now: WallTime,
    ) {
        let keys = mutations.iter().map(|(token, mutation)| (*token, mutation.key));
        self.databases.track(store, keys, |store| {
            if edits.is_empty() {
                store.apply_all(mutations, now);
            } else {
                store.apply_edited(mutations, edits, lent, now);
            }
            ((), true)
        });
        let (mut value_count, mut deletion_count) = (0, 0);
        for (index, (token, mutation)) in mutations.iter().enumerate() {
            match mutation.value {
                _ if is_hidden(mutation.key) => {}
                Some(_) => value_count += 1,
                None => deletion_count += 1,
            }
            let is_edited = edits.get(index).copied().flatten().is_some_and(Edits::has_base);
            if !(is_edited && is_hidden(mutation.key)) {
                on_applied(self.observer.as_ref(), &mut self.changes, *token, mutation);
            }
        }
        self.change_count += u64::max(value_count, deletion_count);
    }

    #[inline]
    pub(super) fn notify(&self, event: StoreEvent<'_>) {
        if let Some(observer) = &self.observer {
            observer(event);
        }
    }
}

/// A view of the store for the duration of one message.
pub(super) struct StoreView<'a> {
    pub(super) store: &'a mut dyn Storage,
    pub(super) now: WallTime,
    /// Set if the message must wait.
    pub(super) wait_reason: &'a mut Option<WaitReason>,
    pub(super) consumers: &'a mut ChangeConsumers,
    /// The reserve that a repair may use.
    pub(super) reserve: Reserve,
    /// See [`ReplicaStore::rejected_bytes`](super::ReplicaStore::rejected_bytes).
    pub(super) rejected_bytes: &'a mut Option<u64>,
}

impl StoreView<'_> {
    /// Converts a store error for the replica, and records what a busy store is waiting for.
    fn classify_error(&mut self, error: Error) -> RecordError {
        RecordError::Refused(match error {
            Error::Busy(ticket) => {
                *self.wait_reason = Some(WaitReason::Ticket(ticket));
                return RecordError::Busy;
            }
            Error::DiskFull => Reason::DiskFull,
            Error::LogFailed | Error::TooLarge { .. } => Reason::Failed,
            Error::OutOfMemory { needed_bytes, .. } => {
                *self.rejected_bytes = Some(needed_bytes);
                Reason::OutOfMemory
            }
        })
    }

    #[inline]
    fn on_result(
        &mut self,
        result: Result<backend::Applied, Error>,
    ) -> Result<Applied, RecordError> {
        match result {
            Ok(backend::Applied::Won { replaced }) => Ok(Applied::Won { replaced }),
            Ok(backend::Applied::Superseded) => Ok(Applied::Superseded),
            Err(error) => Err(self.classify_error(error)),
        }
    }
}

impl RecordStore for StoreView<'_> {
    #[inline]
    fn latest<'a>(
        &'a mut self,
        token: Token,
        key: &'a [u8],
    ) -> Result<Option<Mutation<'a>>, RecordError> {
        self.consumers.lease.on_replica_read();
        self.store.accepted(token, key).record(key).map_err(|OnDisk| {
            *self.wait_reason = Some(WaitReason::Record(token, key.to_vec()));
            RecordError::Busy
        })
    }

    fn bytes_on_disk(&self, token: Token, key: &[u8]) -> usize {
        self.store.bytes_on_disk(token, key)
    }

    #[inline]
    fn version(&mut self, token: Token, key: &[u8]) -> Result<Version, RecordError> {
        self.store.accepted(token, key).version().map_err(|OnDisk| {
            *self.wait_reason = Some(WaitReason::Record(token, key.to_vec()));
            RecordError::Busy
        })
    }

    #[inline]
    fn apply(&mut self, token: Token, mutation: &Mutation<'_>) -> Result<Applied, RecordError> {
        let mutation = &self.consumers.flushes.mask(mutation);
        let apply = |it: &mut dyn Storage| it.apply(token, mutation, self.now);
        let result = self.consumers.write(self.store, token, mutation, apply);
        self.on_result(result)
    }

    fn repair(&mut self, token: Token, mutation: &Mutation<'_>) -> Result<Applied, RecordError> {
        let mutation = &self.consumers.flushes.mask(mutation);
        let repair = |it: &mut dyn Storage| it.repair(token, mutation, self.now, self.reserve);
        let result = self.consumers.write(self.store, token, mutation, repair);
        self.on_result(result)
    }

    #[inline]
    fn flush_cutoff(&self, key: &[u8]) -> Version {
        self.store.floor().max(self.consumers.flushes.cutoff(key))
    }
}
