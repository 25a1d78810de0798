//! Scheduling of WAL writes and syncs.
//!
//! | durability | written | durable |
//! |---|---|---|
//! | `commit` | immediately, unless the disk is [saturated](super::pacing) | with the write |
//! | `interval:T` | when the commit is large, or after T/2 | after T/2, before any other write |
//! | `none` | when the commit is large, or after one second | when the segment is sealed |
//!
//! No timer is set while nothing needs to be written or synced, so an idle core can sleep.

use std::time::Duration;

use gridkv_cluster::Instant;

use super::seal::SealJob;
use super::{COMMIT_BYTES_LAZY, LAZY_INTERVAL, Wal};
use crate::backend::Durability;
use crate::disk::Disk;

/// Limits how long a read of a record that was just copied waits on a full disk.
const PACKING_DELAY: Duration = Duration::from_millis(100);

impl<D: Disk> Wal<D> {
    /// Returns the time at which [`Wal::tick`] next has work, if no other event occurs first.
    pub(in crate::file) fn due_at(&self) -> Option<Instant> {
        if self.has_failed {
            return None;
        }
        if self.is_backing_off() {
            return [self.blocked_until, self.delete_due_at()].into_iter().flatten().min();
        }
        let can_write = self.in_flight.is_none() && !self.awaits_ledger();
        let commit = if can_write { self.flush_deadline() } else { None };
        let ledger = self.ledger.due_at().map(|at| at.max(self.now));
        [self.create_due_at(), commit, self.delete_due_at(), ledger].into_iter().flatten().min()
    }

    /// Returns the time since which the oldest unwritten record has been waiting.
    pub(super) fn unwritten_since(&self) -> Option<Instant> {
        self.queue.front().or(self.open_commit.as_ref()).map(|commit| commit.opened_at)
    }

    /// Returns the time since which the oldest non-durable record has been waiting.
    pub(super) fn pending_since(&self) -> Option<Instant> {
        let oldest = self.closed_commits().chain(&self.open_commit).next();
        self.unsynced_since.or_else(|| oldest.map(|commit| commit.opened_at))
    }

    /// Returns the deadline for writing the waiting records and, if the durability mode requires
    /// it, for syncing them.
    pub(super) fn flush_deadline(&self) -> Option<Instant> {
        match self.durability {
            Durability::Commit if self.is_packing() => Some(self.pending_since()? + PACKING_DELAY),
            Durability::Commit => Some(self.pending_since()?.max(self.pacing.next_commit_at())),
            Durability::Interval(interval) => Some(self.pending_since()? + interval / 2),
            Durability::None => Some(self.unwritten_since()? + LAZY_INTERVAL),
        }
    }

    /// Returns true if only compaction's copies are waiting while space is short. They are gathered
    /// into large commits, because the padding of small ones can exceed what compaction frees.
    fn is_packing(&self) -> bool {
        self.is_short()
            && self.requested.max(self.sync_target) <= self.durable
            && self.queue.is_empty()
    }

    pub(super) fn is_flush_due(&self) -> bool {
        self.flush_deadline().is_some_and(|at| at <= self.now)
    }

    /// Returns true if acknowledged records have missed their durability deadline. No further write
    /// is acknowledged until they are durable.
    pub(super) fn is_sync_overdue(&self) -> bool {
        let Durability::Interval(interval) = self.durability else { return false };
        self.pending_since().is_some_and(|since| since + interval <= self.now)
    }

    /// Returns true if a commit should be written as soon as the disk is free.
    pub(super) fn should_commit(&self) -> bool {
        if !self.queue.is_empty() {
            return true;
        }
        let Some(open) = self.open_commit.as_ref().filter(|_| !self.batch.is_open) else {
            return false;
        };
        self.sync_target >= open.position
            || (open.bytes.len() >= COMMIT_BYTES_LAZY && !self.is_short())
            || self.is_flush_due()
    }

    /// Returns true if written records must be made durable as soon as possible.
    pub(super) fn should_sync(&self) -> bool {
        self.sync_target > self.durable && !self.unsynced.is_empty()
    }

    /// Returns true if written records must be synced before more is written. Under heavy load
    /// another commit is always waiting, and the sync would otherwise starve.
    pub(super) fn needs_sync_first(&self) -> bool {
        let is_due = matches!(self.durability, Durability::Interval(_))
            && self.unsynced_since.is_some()
            && self.is_flush_due();
        let awaits_sync =
            |it: &SealJob| it.last_commit > self.durable && it.last_commit <= self.written;
        is_due || self.sealing.iter().any(awaits_sync)
    }
}
