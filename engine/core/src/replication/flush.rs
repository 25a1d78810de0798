//! Removes the keys of this core's shards after a cluster-wide flush. The core serves no keys until
//! this completes.

use std::time::Duration;

use gridkv_cluster::{Instant, Now, Version};

use super::Replication;
use crate::error::Error;
use crate::shard::Shards;
use crate::wait::Wait;

/// Delay before retrying to clear a store whose disk was full.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct FlushProgress {
    /// All records up to this version must be removed.
    target: Version,
    /// All records up to this version have been removed.
    completed: Version,
    /// The ticket with which the flush waits for space in a write-ahead log.
    wait: Option<Wait>,
    /// When to retry after a disk was full.
    retry_at: Option<Instant>,
}

impl FlushProgress {
    pub(super) fn is_done(&self) -> bool {
        self.completed >= self.target
    }

    pub(super) const fn next_deadline(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(super) fn has_flushed(&self, version: Version) -> bool {
        self.completed >= version
    }
}

impl Replication {
    /// Removes all records up to `version`. A flush that is waiting for the log adopts the target.
    pub(super) fn start_flush(&mut self, now: Now, shards: &mut Shards, version: Version) {
        self.flush.target = self.flush.target.max(version);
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
    pub(super) fn resume_flush(&mut self, now: Now, shards: &mut Shards, wait: Wait) -> bool {
        if self.flush.wait != Some(wait) {
            return false;
        }
        self.flush.wait = None;
        self.flush_shards(now, shards);
        true
    }

    fn flush_shards(&mut self, now: Now, shards: &mut Shards) {
        self.flush.retry_at = None;
        let target = self.flush.target;
        let cleared = shards.stores().try_for_each(|store| store.clear_through(target));
        match cleared {
            Ok(()) => {
                // There is no need to wait for durability. After a crash, the flush is either
                // replayed from the log or repeated.
                shards.take_holds();
                self.flush.completed = target;
            }
            // Clearing stops at the first shard that has to wait, so there is only one ticket.
            Err(Error::Busy) => self.flush.wait = shards.take_waits().pop(),
            Err(Error::DiskFull) => {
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
