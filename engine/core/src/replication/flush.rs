//! Removes the keys of this core's shards after a cluster-wide flush. The core serves no keys until
//! this completes. The values of a single database are only hidden then, and are reclaimed later.

use std::time::Duration;

use gridkv_cluster::quorum::{OpError, ReplicaState};
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::topology::FREEZE_TIME;
use gridkv_cluster::topology::{FlushScope, Flushes, Survey};
use gridkv_cluster::{Instant, Now, Version};

use super::Replication;
use crate::error::{Error, Halt};
use crate::shard::Shards;
use crate::wait::ShardTicket;

/// Delay before retrying to clear a store whose disk was full.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct FlushProgress {
    /// The flushes to apply, and the horizon of garbage collection in their topology.
    target: Flushes,
    horizon: Version,
    /// The version of the last of those flushes.
    latest: Version,
    /// The flushes up to this version have been applied.
    completed: Version,
    /// The ticket with which the flush waits for space in a write-ahead log.
    wait: Option<ShardTicket>,
    /// When to retry after a disk was full.
    retry_at: Option<Instant>,
    /// The start of the vote, or of the removal, for which the core was last paused.
    paused_at: Instant,
    /// True if the last cluster state froze all slots.
    was_frozen: bool,
}

impl FlushProgress {
    pub(super) fn is_done(&self) -> bool {
        self.completed >= self.latest
    }

    /// Returns true if the core, given that it is paused, has been so for longer than a flush usually takes.
    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        now >= self.paused_at + FREEZE_TIME
    }

    pub(super) const fn next_deadline(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(super) fn has_flushed(&self, version: Version) -> bool {
        self.completed >= version
    }
}

impl Replication {
    /// Returns the version for a flush that this node requests.
    ///
    /// # Errors
    ///
    /// Fails unless the clock is known to be right. All members must issue later versions, so a cutoff in the
    /// future would stop their writes until then.
    pub fn flush_version(&mut self, now: Now) -> Result<Version, OpError> {
        match self.coordinator.cutoff_error(now) {
            Some(error) => Err(error),
            None => Ok(self.next_version(now)),
        }
    }

    /// Freezes these slots until the next cluster state. Returns whether the shards are empty, and a
    /// clock reading later than all their records.
    pub fn survey(&mut self, shards: &Shards, scope: FlushScope) -> Survey {
        if let Some(state) = &mut self.state {
            state.frozen = state.frozen.union(scope);
            if scope == FlushScope::ALL && state.replica_state == ReplicaState::Serving {
                state.replica_state = ReplicaState::Frozen;
            }
        }
        // A recovering node does not know which records it held.
        let is_empty = !self.is_recovering()
            && self.pending_records().next().is_none()
            && shards.iter().all(|shard| shard.is_empty());
        Survey { is_empty, latest: self.coordinator.clock_mut().latest().0 }
    }

    /// Returns the slots that are frozen for the vote on a flush.
    #[inline]
    pub(super) fn frozen(&self) -> FlushScope {
        self.state.as_ref().map_or(FlushScope::NONE, |it| it.frozen)
    }

    /// Applies the flushes of the current topology. A flush that is waiting for the log adopts them.
    pub(super) fn start_flush(&mut self, now: Now, shards: &mut Shards) {
        let Some(ClusterState { topology, replica_state, .. }) = &self.state else { return };
        let was_frozen =
            std::mem::replace(&mut self.flush.was_frozen, *replica_state == ReplicaState::Frozen);
        if !was_frozen && self.flush.is_done() {
            self.flush.paused_at = now.at;
        }
        if topology.flushes.latest() >= self.flush.latest {
            self.flush.target = topology.flushes.clone();
            self.flush.horizon = topology.gc.horizon();
            self.flush.latest = topology.flushes.latest();
        }
        if self.flush.wait.is_none() {
            self.flush_shards(now, shards);
        }
    }

    /// Retries the flush if the retry is due.
    pub(super) fn retry_flush(&mut self, now: Now, shards: &mut Shards) {
        if self.flush.retry_at.is_some_and(|at| at <= now.at) {
            self.flush_shards(now, shards);
        }
    }

    /// Resumes the flush if it was waiting for `wait`. Returns true if it was.
    pub(super) fn resume_flush(
        &mut self,
        now: Now,
        shards: &mut Shards,
        wait: ShardTicket,
    ) -> bool {
        if self.flush.wait != Some(wait) {
            return false;
        }
        self.flush.wait = None;
        self.flush_shards(now, shards);
        true
    }

    fn flush_shards(&mut self, now: Now, shards: &mut Shards) {
        self.flush.retry_at = None;
        let FlushProgress { target, horizon, .. } = &self.flush;
        let cleared = shards.stores().try_for_each(|store| store.apply_flushes(target, *horizon));
        match cleared {
            Ok(()) => {
                // There is no need to wait for durability. After a crash, the flush is either
                // replayed from the log or repeated.
                shards.take_holds();
                self.flush.completed = self.flush.latest;
            }
            // Clearing stops at the first shard that has to wait, so there is only one ticket.
            Err(Halt::Wait(_)) => self.flush.wait = shards.take_waits().pop(),
            Err(Halt::Error(Error::DiskFull)) => {
                self.flush.retry_at = Some(now.at + DISK_FULL_RETRY_DELAY);
                shards.discard_waits();
            }
            // The store accepts no more writes, so the core continues to serve no keys.
            Err(error) => {
                tracing::error!(%error, "cannot clear a shard after a flush; this core will serve no keys");
                shards.discard_waits();
            }
        }
    }
}
