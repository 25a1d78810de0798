//! The waits and holds of a shard's calls, and the state of its write-ahead log.

use std::collections::BTreeSet;

use gridkv_cluster::{Instant, Token};
use gridkv_storage::changes::ChangeLog;
use gridkv_storage::{Durability, LogPosition, Lookup, ReadError, Ticket};

use super::dependencies::Dependencies;
use super::{Key, Role, Shard};
use crate::error::{Error, Result};
use crate::wait::{Completed, DurablePoint, HoldState, Wait, Waits};

#[doc(hidden)] // For drivers only; not part of the embedded API.
impl Shard {
    /// Prepares to read a record: holds the reply until the record is durable and, for a call that
    /// cannot be retried, loads the value synchronously.
    pub(super) fn prepare_read(&mut self, key: Key<'_>) -> Result<()> {
        self.hold_for_key(key);
        if self.is_blocking && self.is_on_disk(key) {
            self.load_blocking(key)?;
        }
        Ok(())
    }

    /// For a call that cannot be retried, loads the key synchronously if its existence is unknown.
    pub(super) fn load_if_unknown(&mut self, key: Key<'_>) -> Result<()> {
        if self.is_blocking
            && self.replica.store().peek(key.token, key.bytes, self.now) == Lookup::Unknown
        {
            self.load_blocking(key)?;
        }
        Ok(())
    }

    fn load_blocking(&mut self, key: Key<'_>) -> Result<()> {
        let pinned = self.replica.store_mut().load_blocking(key.token, key.bytes);
        self.pinned.push(pinned.map_err(Error::from)?);
        Ok(())
    }

    /// Holds the reply until the key is durable. No client may see a value that a crash could undo.
    pub(crate) fn hold_for_key(&mut self, key: Key<'_>) {
        if self.durability == Durability::Commit
            && self.durable < self.appended
            && let Some(position) = self.replica.store().pending_position(key.token, key.bytes)
        {
            self.hold_until(position);
        }
    }

    /// Like [`Shard::hold_for_key`], for all keys.
    pub(super) fn hold_for_scan(&mut self) {
        if self.durability == Durability::Commit {
            self.hold_until(self.appended);
        }
    }

    /// Holds this call's reply until its writes have the requested durability.
    #[inline]
    pub(crate) fn on_write(&mut self) {
        if !self.has_log {
            return;
        }
        self.appended = self.replica.store().appended();
        if self.write_durability == Durability::Commit || self.markers.is_overdue {
            if self.store_durability != Durability::Commit {
                self.replica.store_mut().request_commit();
            }
            self.hold_until(self.appended);
        }
    }

    /// Runs a call. Returns `None` if it must wait for a record or for space, or has used its time
    /// slice. It has then changed nothing and must be retried.
    #[inline(always)]
    pub fn try_run<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> Option<Completed<T>> {
        self.steps.start_slice();
        let result = work(self);
        self.steps.end_slice();
        let hold = self.take_hold();
        self.missing.is_empty().then_some(Completed { result, hold })
    }

    /// Has all writes so far synced at once, whatever the durability.
    pub(crate) fn request_sync(&mut self) {
        self.replica.store_mut().request_commit();
    }

    /// Holds this call's reply until all earlier writes are durable.
    pub fn sync_and_hold(&mut self) {
        self.replica.store_mut().request_commit();
        self.appended = self.replica.store().appended();
        self.hold_until(self.appended);
    }

    pub(crate) fn hold_until(&mut self, position: LogPosition) {
        if position > self.durable {
            self.hold = self.hold.max(Some(position));
            self.markers.is_awaited = self.store_durability != Durability::Commit;
        }
    }

    /// Takes the position that must be durable before the last call's reply may be sent.
    #[inline]
    pub(crate) fn take_hold(&mut self) -> Option<DurablePoint> {
        self.hold.take().map(|position| DurablePoint { shard: self.index, position })
    }

    /// Takes the waits of the last call. Unless they are empty, the call has changed nothing and
    /// must be retried.
    pub(crate) fn take_waits(&mut self) -> Waits {
        if self.missing.is_empty() {
            return Waits::new();
        }
        // The call has not returned any data either.
        self.hold = None;
        let Dependencies { records, mut tickets, is_paused, .. } =
            std::mem::take(&mut self.missing);
        tickets.extend(is_paused.then(|| self.steps.issue_ticket()));
        let mut seen = BTreeSet::new();
        let mut keys: Vec<(Token, &[u8])> =
            records.iter().map(|(token, key)| (*token, &key[..])).collect();
        keys.retain(|key| seen.insert(*key));
        if !keys.is_empty() {
            tickets.push(self.replica.store_mut().load_all(&keys));
        }
        tickets.into_iter().map(|ticket| Wait { shard: self.index, ticket }).collect()
    }

    /// Returns true if the current call must be retried.
    pub(crate) const fn must_retry(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Cleans up after a call has panicked: drops its buffered writes and its waits.
    pub fn reset_after_panic(&mut self) {
        self.overlay = None;
        self.steps.end_slice();
        self.hash_tag = None;
        self.role = Role::Producer;
        self.write_durability = self.durability;
        self.hold = None;
        self.end_blocking_reads();
    }

    /// Discards the waits of a call that will not be retried.
    pub fn discard_waits(&mut self) {
        if !self.missing.is_empty() {
            self.missing = Dependencies::default();
        }
    }

    /// Runs `work` that cannot be retried. Values on disk are read synchronously, blocking the
    /// core.
    pub fn with_blocking_reads<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        assert!(!self.is_blocking && self.pinned.is_empty(), "one call at a time");
        self.is_blocking = true;
        let result = work(self);
        self.end_blocking_reads();
        result
    }

    fn end_blocking_reads(&mut self) {
        self.is_blocking = false;
        self.discard_waits();
        for ticket in self.pinned.drain(..) {
            self.replica.store_mut().release(ticket);
        }
    }

    /// Lets the store handle completed disk operations and start new ones.
    #[inline]
    pub(crate) fn tick(&mut self, now: Instant) {
        self.replica.store_mut().tick(now);
        self.steps.tick();
        if self.has_log {
            self.markers.needs_tick = false;
            self.watch_disk(now);
            let durable = self.markers.limit(self.replica.store().durable());
            assert!(durable >= self.durable, "the durable position never decreases");
            self.appended = self.replica.store().appended();
            self.durable = durable;
            self.is_failed = self.replica.store().has_failed() || self.markers.is_condemned;
            self.is_log_full = self.replica.store().is_blocked();
        }
        self.reveal();
    }

    pub(crate) fn next_tick_at(&self) -> Option<Instant> {
        self.replica
            .store()
            .next_tick_at()
            .into_iter()
            .chain(self.steps.next_tick_at())
            .chain(self.markers.next_tick_at())
            .min()
    }

    pub(crate) fn poll_ready(&mut self) -> Option<(Ticket, Result<(), ReadError>)> {
        self.replica.store_mut().poll_ready().or_else(|| Some((self.steps.poll_ready()?, Ok(()))))
    }

    pub(crate) fn release(&mut self, ticket: Ticket) {
        self.replica.store_mut().release(ticket);
    }

    pub(crate) fn has_log(&self) -> bool {
        self.has_log
    }

    /// Returns true if records were missing when the store was opened.
    pub(crate) fn has_lost_records(&self) -> bool {
        self.replica.store().log_stats().is_some_and(|log| log.lost_count > 0)
    }

    /// Returns true while the store has records that are known to be corrupt.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.replica.store().log_stats().is_some_and(|log| log.unrepaired_count > 0)
    }

    /// Returns true if the store rejects writes after an error.
    pub fn has_failed(&self) -> bool {
        self.is_failed
    }

    /// Returns true if the disk has no space for more values.
    pub fn is_disk_full(&self) -> bool {
        self.replica.store().log_stats().is_some_and(|log| log.full_count > 0)
    }

    pub fn index(&self) -> u16 {
        self.index
    }

    /// Returns the state of a hold as of the last event loop iteration.
    pub(crate) fn hold_state(&self, position: LogPosition) -> HoldState {
        if position <= self.durable {
            HoldState::Durable
        } else if self.is_failed || self.is_log_full {
            HoldState::Lost
        } else {
            HoldState::Waiting
        }
    }

    /// Returns the position up to which holds are either durable or lost.
    pub(crate) fn resolved_position(&self) -> LogPosition {
        if self.is_failed || self.is_log_full { LogPosition(u64::MAX) } else { self.durable }
    }

    /// Sets the default durability of writes.
    pub fn set_durability(&mut self, durability: Durability) {
        self.with_gate(|gate| gate.set_durability(durability, self.replica.store().appended()));
        self.durability = durability;
        self.write_durability = durability;
        self.replica.set_durability(durability);
    }

    /// Sends all later changes to the change log `changes`.
    pub fn set_change_log(&mut self, changes: ChangeLog) {
        self.replica.set_change_log(changes);
        self.has_change_log = true;
    }

    /// See [`gridkv_storage::replica::ReplicaStore::publish_changes`].
    pub fn publish_changes(&mut self) -> bool {
        self.replica.publish_changes()
    }

    /// Returns true if the event loop has work to do after a write.
    pub fn needs_ticks(&self) -> bool {
        self.has_log
            || self.has_change_log
            || self.owners.has_suspects()
            || self.changed_keys.directory().is_observed()
    }

    /// Blocks until all writes are durable. Nothing is written afterwards.
    pub(crate) fn close(&mut self) {
        self.replica.store_mut().close();
        self.durable = self.markers.limit(self.replica.store().durable());
        self.is_failed = self.replica.store().has_failed() || self.markers.is_condemned;
    }
}
