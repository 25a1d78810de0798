//! A shard's store as one call uses it: what the call must wait for before it can run, and before
//! its reply may be sent.
//!
//! # Values on disk
//!
//! If a value must first be read from disk, or the write-ahead log has no space for a write, a call
//! returns [`Halt::Wait`] without changing anything, and records what it needs. The core retries
//! it once that is available. A call that cannot be retried reads synchronously instead.
//!
//! # Durability
//!
//! A call records the log position that must be durable before its reply may be sent. That position
//! covers its own write and any write whose value it has read. The core holds the reply until then.

use std::collections::BTreeSet;

use gridkv_cluster::Token;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_storage::{Durability, LogPosition, Lookup, Ticket};

use super::{Key, Shard};
use crate::error::{Error, Halt, Result, Wait};
use crate::wait::{DurablePoint, ShardTicket, ShardTickets};

/// Maximum number of keys that a call may wait for at once. It requests the remaining ones when it
/// is retried.
const RECORD_COUNT_MAX: usize = 16 << 10;
/// An inline attempt loads at most this many records. Each takes a disk block, or has an unknown size.
const INLINE_RECORD_COUNT_MAX: usize = 32;

/// The dependencies that a call needs before it can run.
#[derive(Debug, Default)]
pub(crate) struct Dependencies {
    /// The keys whose records must be loaded into memory. May contain duplicates.
    pub(super) records: Vec<(Token, Vec<u8>)>,
    /// The number of those that earlier commands of a leader's batch wait for.
    earlier_count: usize,
    /// Store operations that are already in flight.
    pub(super) tickets: Vec<Ticket>,
    /// True if the call waits for the next event loop iteration.
    pub(super) is_paused: bool,
    /// True if the call waits for a task slot, a permit or working memory.
    needs_capacity: bool,
    /// True if the call must be repeated as a task.
    pub(crate) needs_task: bool,
    /// True if any other field is set. Every request checks this.
    is_waiting: bool,
}

impl Dependencies {
    pub(super) const fn is_empty(&self) -> bool {
        !self.is_waiting
    }

    /// Separates the records of the next command in a leader's batch from those of the earlier ones.
    /// Returns true if one of those has paused.
    pub(crate) const fn start_command(&mut self) -> bool {
        self.earlier_count = self.records.len();
        self.is_paused
    }

    /// Undoes the pause of a command that has run only to request its records. It would release those
    /// that the first command has loaded, which might then never have them all.
    pub(crate) const fn end_lookahead(&mut self, was_paused: bool) {
        self.is_paused = was_paused;
    }

    pub(super) const fn need_pause(&mut self) -> Halt {
        (self.is_paused, self.is_waiting) = (true, true);
        Halt::Wait(Wait::Yield)
    }

    /// Records that the call needs the record of `key`.
    #[cold]
    pub(crate) fn need_record(&mut self, token: Token, key: &[u8]) -> Halt {
        self.is_waiting = true;
        // The pages that follow a page are not known before it is read.
        self.needs_task |= is_hidden(key);
        if self.records.len() < RECORD_COUNT_MAX {
            self.records.push((token, key.to_vec()));
        }
        Halt::Wait(Wait::Disk)
    }

    /// Records that the call waits for a ticket.
    pub(crate) fn need_ticket(&mut self, ticket: Ticket, wait: Wait) -> Halt {
        self.is_waiting = true;
        self.tickets.push(ticket);
        Halt::Wait(wait)
    }
}

/// A shard, with the waits and holds of the call that is running on it.
#[derive(Debug)]
pub struct Store {
    /// The state that outlasts the call.
    pub shard: Shard,
    /// What the call must wait for before it is retried.
    pub(crate) missing: Dependencies,
    /// The log position that must be durable before its reply may be sent.
    pub(super) hold: Option<LogPosition>,
    /// The durability of its writes, unless it is that of the node.
    pub(super) write_durability: Option<Durability>,
    /// True if values on disk are read synchronously. `pinned` pins the values read that way.
    pub(super) is_blocking: bool,
    pinned: Vec<Ticket>,
}

impl Store {
    pub(super) fn new(shard: Shard) -> Self {
        let (missing, pinned) = Default::default();
        Self { shard, missing, hold: None, write_durability: None, is_blocking: false, pinned }
    }

    /// Makes the call wait for the next event loop iteration.
    pub(crate) const fn pause(&mut self) -> Halt {
        self.missing.need_pause()
    }

    /// Makes the call wait until a task slot, a permit or memory may have been released.
    pub(crate) const fn wait_for_capacity(&mut self) -> Halt {
        self.missing.needs_capacity = true;
        self.missing.is_waiting = true;
        Halt::Wait(Wait::Capacity)
    }

    /// Prepares to read a record: holds the reply until the record is durable and, for a call that
    /// cannot be retried, loads the value synchronously.
    pub(super) fn prepare_read(&mut self, key: Key<'_>) -> Result<()> {
        self.hold_for_key(key);
        if self.is_blocking && self.shard.is_on_disk(key) {
            self.load_blocking(key)?;
        }
        Ok(())
    }

    /// For a call that cannot be retried, loads the key synchronously if its existence is unknown.
    pub(super) fn load_if_unknown(&mut self, key: Key<'_>) -> Result<()> {
        if self.is_blocking
            && self.shard.replica.store().peek(key.token, key.bytes, self.shard.now)
                == Lookup::Unknown
        {
            self.load_blocking(key)?;
        }
        Ok(())
    }

    fn load_blocking(&mut self, key: Key<'_>) -> Result<()> {
        let pinned = self.shard.replica.store_mut().load_blocking(key.token, key.bytes);
        self.pinned.push(pinned.map_err(Error::from)?);
        Ok(())
    }

    /// Holds the reply until the key is durable. No client may see a value that a crash could undo.
    pub(crate) fn hold_for_key(&mut self, key: Key<'_>) {
        if self.shard.durability == Durability::Commit && self.shard.durable < self.shard.appended {
            let mut position = self.shard.replica.store().pending_position(key.token, key.bytes);
            // A final write can share its commit with a transaction that may still be rolled back. Other
            // threads see the previous record until the whole commit is final.
            self.shard.with_gate(|gate| position = position.max(gate.deferred_until(key.token)));
            self.hold_until(position.unwrap_or_default().max(self.shard.flush.position));
        }
    }

    /// Like [`Self::hold_for_key`], for all keys.
    pub(super) fn hold_for_scan(&mut self) {
        if self.shard.durability == Durability::Commit {
            self.hold_until(self.shard.appended);
        }
    }

    /// Holds this call's reply until its writes have the requested durability.
    #[inline]
    pub(crate) fn on_write(&mut self) {
        if !self.shard.has_log {
            return;
        }
        self.shard.appended = self.shard.replica.store().appended();
        if self.write_durability.unwrap_or(self.shard.durability) == Durability::Commit
            || self.shard.markers.is_overdue
        {
            if self.shard.store_durability != Durability::Commit {
                self.shard.replica.store_mut().request_commit();
            }
            self.hold_until(self.shard.appended);
        }
    }

    /// Holds this call's reply until all earlier writes are durable.
    pub fn sync_and_hold(&mut self) {
        self.shard.replica.store_mut().request_commit();
        self.shard.appended = self.shard.replica.store().appended();
        self.hold_until(self.shard.appended);
    }

    pub(crate) fn hold_until(&mut self, position: LogPosition) {
        if position > self.shard.durable {
            self.hold = self.hold.max(Some(position));
            self.shard.markers.is_awaited = self.shard.store_durability != Durability::Commit;
        }
    }

    /// Takes the position that must be durable before the last call's reply may be sent.
    #[inline]
    pub(crate) fn take_hold(&mut self) -> Option<DurablePoint> {
        self.hold.take().map(|position| DurablePoint { shard: self.shard.index, position })
    }

    /// Takes the waits of the last call. Unless they are empty, the call has changed nothing and
    /// must be retried.
    pub(crate) fn take_waits(&mut self) -> ShardTickets {
        if self.missing.is_empty() {
            return ShardTickets::new();
        }
        // The call has not returned any data either.
        self.hold = None;
        let Dependencies { records, mut tickets, is_paused, needs_capacity, .. } =
            std::mem::take(&mut self.missing);
        tickets.extend(is_paused.then(|| self.shard.pauses.issue_ticket()));
        if needs_capacity {
            tickets.push(self.shard.pauses.issue_capacity_ticket(&self.shard.budget));
        }
        let mut seen = BTreeSet::new();
        let mut keys: Vec<(Token, &[u8])> =
            records.iter().map(|(token, key)| (*token, &key[..])).collect();
        keys.retain(|key| seen.insert(*key));
        if !keys.is_empty() {
            tickets.push(self.shard.replica.store_mut().load_all(&keys));
        }
        tickets.into_iter().map(|ticket| ShardTicket { shard: self.shard.index, ticket }).collect()
    }

    /// Has the current inline attempt repeated as a task if it waits for large or many records. A task loads
    /// them only once it has the working memory, and keeps that until its writes are applied.
    #[inline]
    pub(crate) fn defer_large_loads(&mut self) {
        if !self.missing.records.is_empty() {
            self.withdraw_large_loads();
        }
    }

    #[cold]
    fn withdraw_large_loads(&mut self) {
        // A request may need the old and the new value.
        let bytes_max = self.shard.budget.limits().get().working.allowance_bytes / 2;
        let (store, missing) = (self.shard.replica.store(), &mut self.missing);
        let records = &missing.records[missing.earlier_count..];
        let sizes = records.iter().map(|(token, key)| store.bytes_on_disk(*token, key));
        if records.len() > INLINE_RECORD_COUNT_MAX || sizes.sum::<usize>() > bytes_max {
            missing.records.truncate(missing.earlier_count);
            gridkv_cluster::probe!(true, "a task loads a large record");
            missing.needs_task = true;
            missing.is_paused |= missing.records.is_empty() && missing.tickets.is_empty();
        }
    }

    /// Returns the size of the largest record that the current call waits for, if that is known.
    #[inline]
    pub(crate) fn awaited_bytes(&self) -> usize {
        let (store, records) = (self.shard.replica.store(), self.missing.records.iter());
        records.map(|(token, key)| store.bytes_on_disk(*token, key)).max().unwrap_or(0)
    }

    /// Returns true if the current call must be retried.
    pub(crate) const fn must_retry(&self) -> bool {
        !self.missing.is_empty()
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
        self.begin_blocking_reads();
        let result = work(self);
        self.end_blocking_reads();
        result
    }

    pub(super) fn end_blocking_reads(&mut self) {
        self.is_blocking = false;
        self.discard_waits();
        for ticket in self.pinned.drain(..) {
            self.shard.replica.store_mut().release(ticket);
        }
    }

    pub(super) fn begin_blocking_reads(&mut self) {
        assert!(!self.is_blocking && self.pinned.is_empty(), "one call at a time");
        self.is_blocking = true;
    }
}
