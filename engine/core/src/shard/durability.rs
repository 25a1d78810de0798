//! The state of a shard's write-ahead log.

use std::collections::VecDeque;
use std::time::Duration;

use gridkv_cluster::{Instant, Timestamp};
use gridkv_storage::changes::ChangeLog;
use gridkv_storage::{Durability, LogPosition, ReadError, Ticket};

use super::{Shard, Store};
use crate::account::WorkBudget;
use crate::wait::{FIRST_CAPACITY_TICKET, FIRST_PAUSE_TICKET, HoldState};

use crate::error::{Error, Result};

impl Shard {
    /// Has all writes so far synced at once, whatever the durability.
    pub(crate) fn request_sync(&mut self) {
        self.replica.store_mut().request_commit();
    }

    /// Lets the store handle completed disk operations and start new ones.
    #[inline]
    pub(crate) fn tick(&mut self, now: Instant) {
        let (lease, store) = self.replica.lease_mut();
        if lease.is_due(store, now) {
            self.renew_lease(now);
        }
        self.replica.store_mut().tick(now);
        self.pauses.tick(now, &self.budget);
        if self.has_log {
            self.markers.needs_tick = false;
            self.watch_disk(now);
            let durable = self.markers.limit(self.replica.store().durable());
            assert!(durable >= self.durable, "the durable position never decreases");
            self.appended = self.replica.store().appended();
            self.durable = durable;
            self.is_failed = self.replica.store().has_failed() || self.markers.is_condemned;
            self.is_log_full = self.replica.store().is_blocked() || self.markers.is_blocked;
        }
        self.reveal();
    }

    pub(crate) fn next_tick_at(&self) -> Option<Instant> {
        self.replica
            .store()
            .next_tick_at()
            .into_iter()
            .chain(self.pauses.next_tick_at(&self.budget))
            .chain(self.markers.next_tick_at())
            .chain(self.replica.lease().next_tick_at())
            .min()
    }

    pub(crate) fn poll_ready(&mut self) -> Option<(Ticket, Result<(), ReadError>)> {
        self.replica.store_mut().poll_ready().or_else(|| Some((self.pauses.poll_ready()?, Ok(()))))
    }

    pub(crate) fn release(&mut self, ticket: Ticket) {
        self.replica.store_mut().release(ticket);
    }

    /// Returns the position up to which a crash keeps all writes.
    pub const fn durable(&self) -> LogPosition {
        self.durable
    }

    /// Returns true if the store has a write-ahead log.
    pub fn has_log(&self) -> bool {
        self.has_log
    }

    /// Returns true if records were missing when the store was opened.
    pub(crate) fn has_lost_records(&self) -> bool {
        self.replica.store().log_stats().is_some_and(|log| log.lost_count > 0)
    }

    /// See [`Log::accept_loss`](gridkv_storage::Log::accept_loss).
    pub fn accept_loss(&mut self) {
        self.replica.store_mut().accept_loss();
    }

    /// Returns true while the store has damage or a loss that has not been repaired.
    pub fn is_damaged(&self) -> bool {
        let log = self.replica.store().log_stats().unwrap_or_default();
        log.unrepaired_count + log.damaged_file_count + log.lost_count > 0
    }

    /// Returns true once these closed segments are complete, including their metadata.
    ///
    /// # Errors
    ///
    /// [`Error::NotDurable`] if the store cannot write that metadata.
    pub fn are_sealed(&self, names: &[String]) -> Result<bool> {
        let store = self.replica.store();
        let is_sealing = names.iter().any(|name| store.is_sealing(name));
        if is_sealing && (store.has_failed() || store.is_blocked()) {
            return Err(Error::NotDurable.into());
        }
        Ok(!is_sealing)
    }

    /// Returns true while the store has records that are known to be corrupt.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.replica.store().log_stats().is_some_and(|log| log.unrepaired_count > 0)
    }

    /// Returns true if the log has writes that are not durable yet.
    pub fn has_unsynced_writes(&self) -> bool {
        self.has_log && self.replica.store().appended() > self.replica.store().durable()
    }

    /// Returns true if the store rejects writes after an error.
    pub fn has_failed(&self) -> bool {
        self.is_failed
    }

    /// Returns true if the disk has no space for more values.
    pub fn is_disk_full(&self) -> bool {
        self.replica.store().log_stats().is_some_and(|log| log.full_count > 0)
    }

    /// Returns the index of the shard in its node.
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
        // From now on, replies may wait for the earlier writes.
        if std::mem::replace(&mut self.durability, durability) != durability
            && self.has_unsynced_writes()
        {
            self.request_sync();
        }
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
            || self.is_reclaiming()
            || self.changed_keys.directory().is_observed()
    }

    /// Blocks until all writes are durable. Nothing is written afterwards.
    pub(crate) fn close(&mut self) {
        self.replica.store_mut().close();
        self.durable = self.markers.limit(self.replica.store().durable());
        self.is_failed = self.replica.store().has_failed() || self.markers.is_condemned;
    }
}

/// The steps of a snapshot.
impl Shard {
    /// Retains all write-ahead log files until [`Shard::unpin_files`]. Returns the highest
    /// timestamp that this shard has issued or that any coordinator has written to it.
    pub fn pin_files(&mut self) -> Timestamp {
        self.replica.store_mut().pin();
        self.clock.latest().max(self.replica.store().version_max().timestamp)
    }

    /// Lets the store delete obsolete files again.
    pub fn unpin_files(&mut self) {
        self.replica.store_mut().unpin();
    }

    /// Ensures that all later writes are newer than `cut`.
    pub fn advance_clock(&mut self, cut: Timestamp) {
        self.clock.advance_past(cut);
    }
}

impl Store {
    /// Rolls the write-ahead log, so that all writes so far are in immutable files.
    pub fn roll_log(&mut self) -> Result<()> {
        self.shard.replica.store_mut().roll().map_err(|error| self.on_store_error(error))
    }

    /// Returns the names of the immutable files, or `None` if the store has no files. The reply is
    /// held until all writes so far are durable.
    pub fn sealed_files(&mut self) -> Option<Vec<String>> {
        self.sync_and_hold();
        self.shard.replica.store().closed_segments()
    }
}

/// While calls wait for capacity, a core checks this often whether another has released any.
const CAPACITY_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// They are retried this often in any case, so that a leader keeps reporting them as in progress.
const CAPACITY_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The tickets of calls that continue in the next event loop iteration, or wait for capacity.
#[derive(Default)]
pub(super) struct Pauses {
    issued_count: u64,
    /// Those before `ready_count` are from an earlier iteration.
    tickets: VecDeque<Ticket>,
    ready_count: usize,
    capacity_tickets: Vec<Ticket>,
    /// [`WorkBudget::release_count`] when the first of those was issued, and the time of their retry.
    release_count: u64,
    retry_at: Instant,
    ticked_at: Instant,
}

impl Pauses {
    pub(super) fn issue_ticket(&mut self) -> Ticket {
        self.issued_count += 1;
        self.tickets.push_back(Ticket(FIRST_PAUSE_TICKET + self.issued_count));
        Ticket(FIRST_PAUSE_TICKET + self.issued_count)
    }

    pub(super) fn issue_capacity_ticket(&mut self, budget: &WorkBudget) -> Ticket {
        if self.capacity_tickets.is_empty() {
            self.release_count = budget.release_count();
            self.retry_at = self.ticked_at + CAPACITY_RETRY_INTERVAL;
        }
        self.issued_count += 1;
        let ticket = Ticket(FIRST_CAPACITY_TICKET + self.issued_count);
        self.capacity_tickets.push(ticket);
        ticket
    }

    /// Has the calls that wait for capacity retried in the next tick.
    pub(super) const fn on_capacity(&mut self) {
        self.retry_at = Instant::ZERO;
    }

    fn has_new_capacity(&self, budget: &WorkBudget) -> bool {
        !self.capacity_tickets.is_empty() && self.release_count != budget.release_count()
    }

    #[inline]
    fn tick(&mut self, now: Instant, budget: &WorkBudget) {
        self.ticked_at = now;
        if !self.capacity_tickets.is_empty()
            && (now >= self.retry_at || self.has_new_capacity(budget))
        {
            self.tickets.extend(self.capacity_tickets.drain(..));
        }
        self.ready_count = self.tickets.len();
    }

    fn poll_ready(&mut self) -> Option<Ticket> {
        self.ready_count = self.ready_count.checked_sub(1)?;
        self.tickets.pop_front()
    }

    fn next_tick_at(&self, budget: &WorkBudget) -> Option<Instant> {
        if !self.tickets.is_empty() || self.has_new_capacity(budget) {
            return Some(Instant::ZERO);
        }
        (!self.capacity_tickets.is_empty()).then(|| self.ticked_at + CAPACITY_POLL_INTERVAL)
    }
}
