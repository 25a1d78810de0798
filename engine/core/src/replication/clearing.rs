//! Removes the keys of this core's shards after all keys of the cluster were removed. Until this is
//! done, the core serves no keys.

use std::time::Duration;

use gridkv_cluster::{Instant, Now, Version};

use super::Replication;
use crate::error::Error;
use crate::shards::Shards;
use crate::wait::Wait;

/// Pause before a store is cleared again whose disk was full.
const FULL_RETRY: Duration = Duration::from_millis(500);

/// The progress of the removal.
#[derive(Debug, Default)]
pub(super) struct Clearing {
    /// Everything up to the first version is to be removed; everything up to the second was.
    wanted: Version,
    done: Version,
    /// The ticket for room in a log that it waits for.
    wait: Option<Wait>,
    /// The time to try again, after a disk was full.
    again_at: Option<Instant>,
}

impl Clearing {
    pub(super) fn is_done(&self) -> bool {
        self.done >= self.wanted
    }

    pub(super) const fn due_at(&self) -> Option<Instant> {
        self.again_at
    }

    pub(super) fn has_cleared(&self, version: Version) -> bool {
        self.done >= version
    }
}

impl Replication {
    pub(super) fn clear_through(&mut self, now: Now, shards: &mut Shards, version: Version) {
        self.clearing.wanted = self.clearing.wanted.max(version);
        if self.clearing.wait.is_none() {
            self.clear(now, shards);
        }
    }

    /// Tries again, if it is time to.
    pub(super) fn clear_again(&mut self, now: Now, shards: &mut Shards) {
        if self.clearing.again_at.is_some_and(|at| at <= now.at) {
            self.clear(now, shards);
        }
    }

    /// Goes on if `wait` is the ticket that it waits for. Returns whether it was.
    pub(super) fn go_on_clearing(&mut self, now: Now, shards: &mut Shards, wait: Wait) -> bool {
        if self.clearing.wait != Some(wait) {
            return false;
        }
        self.clearing.wait = None;
        self.clear(now, shards);
        true
    }

    fn clear(&mut self, now: Now, shards: &mut Shards) {
        self.clearing.again_at = None;
        let wanted = self.clearing.wanted;
        let cleared = shards.iter_mut().try_for_each(|shard| shard.clear_through(wanted));
        match cleared {
            Ok(()) => {
                // Nothing waits for durability: after a crash the removal is found in the log, or
                // done again.
                shards.take_holds();
                self.clearing.done = wanted;
            }
            Err(Error::Busy) => self.clearing.wait = shards.take_waits().pop(),
            Err(Error::DiskFull) => {
                self.clearing.again_at = Some(now.at + FULL_RETRY);
                shards.forget_waits();
            }
            // The store accepts no more writes, and the core stays as it is: it serves no keys.
            Err(error) => {
                tracing::error!(%error, "a shard could not be cleared");
                shards.forget_waits();
            }
        }
    }
}
