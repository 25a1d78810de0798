//! Removes the keys of this core's shards after a cluster-wide flush. The core serves no keys until
//! this completes.

use std::time::Duration;

use gridkv_cluster::{Instant, Now, Version};

use super::Replication;
use crate::error::Error;
use crate::shards::Shards;
use crate::wait::Wait;

/// Delay before retrying to clear a store whose disk was full.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Clearing {
    /// All records up to this version must be removed. Those up to `completed` already have been.
    target: Version,
    completed: Version,
    /// The ticket with which the flush waits for space in a write-ahead log.
    wait: Option<Wait>,
    /// When to retry after a disk was full.
    retry_at: Option<Instant>,
}

impl Clearing {
    pub(super) fn is_done(&self) -> bool {
        self.completed >= self.target
    }

    pub(super) const fn due_at(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(super) fn has_cleared(&self, version: Version) -> bool {
        self.completed >= version
    }
}

impl Replication {
    /// Removes all records up to `version`. A flush that is waiting for the log adopts the target.
    pub(super) fn clear_through(&mut self, now: Now, shards: &mut Shards, version: Version) {
        self.clearing.target = self.clearing.target.max(version);
        if self.clearing.wait.is_none() {
            self.clear(now, shards);
        }
    }

    /// Retries the flush if the retry is due.
    pub(super) fn retry_clearing(&mut self, now: Now, shards: &mut Shards) {
        if self.clearing.retry_at.is_some_and(|at| at <= now.at) {
            self.clear(now, shards);
        }
    }

    /// Resumes the flush if it was waiting for `wait`. Returns true if it was.
    pub(super) fn resume_clearing(&mut self, now: Now, shards: &mut Shards, wait: Wait) -> bool {
        if self.clearing.wait != Some(wait) {
            return false;
        }
        self.clearing.wait = None;
        self.clear(now, shards);
        true
    }

    fn clear(&mut self, now: Now, shards: &mut Shards) {
        self.clearing.retry_at = None;
        let target = self.clearing.target;
        let cleared = shards.iter_mut().try_for_each(|shard| shard.clear_through(target));
        match cleared {
            Ok(()) => {
                // There is no need to wait for durability. After a crash, the flush is either
                // replayed from the log or repeated.
                shards.take_holds();
                self.clearing.completed = target;
            }
            Err(Error::Busy) => self.clearing.wait = shards.take_waits().pop(),
            Err(Error::DiskFull) => {
                self.clearing.retry_at = Some(now.at + DISK_FULL_RETRY_DELAY);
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
