//! Keeps the shards supplied with the time, and publishes their changes.

use std::time::Duration;

use gridkv_cluster::{Instant, Now};

use crate::clock::{since_epoch, wall_time};
use crate::runtime::state::CoreState;

/// Later in an iteration, a second clock is read to tell its duration from a jump of the wall clock.
const WALL_DELAY_MIN: Duration = Duration::from_millis(5);

impl CoreState {
    /// Returns the monotonic time of the current iteration, on the stores' clock.
    pub(crate) fn instant(&self) -> Instant {
        Instant::ZERO
            + self.now.max(self.last_message_at).saturating_duration_since(self.node.started_at)
    }

    /// Returns the time of the current iteration for state machines, with a fresh wall clock
    /// reading.
    pub(crate) fn time(&self) -> Now {
        let mut now = Now::precise(self.instant(), since_epoch());
        if now.wall > self.iteration_wall + WALL_DELAY_MIN {
            let delay = self.now.max(self.last_message_at).elapsed();
            now.wall_delay_ms = delay.as_millis().try_into().unwrap_or(u32::MAX);
        }
        now
    }

    /// Updates the wall clock time of the shards and the router.
    pub(super) fn refresh_wall_time(&mut self) {
        self.routing.wall = wall_time();
        self.core.shards.set_now(self.routing.wall);
    }

    /// Publishes to the change stream the new changes that a crash can no longer undo.
    pub(crate) fn publish_changes(&mut self) {
        let Some(change_logs) = &self.node.change_logs else { return };
        let mut has_published = false;
        for shard in self.core.shards.iter_mut() {
            has_published |= shard.publish_changes();
        }
        if has_published {
            change_logs.notify();
        }
    }
}
