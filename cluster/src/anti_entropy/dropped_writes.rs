//! Fetches the writes that this core has dropped for lack of memory, disk space or speed.
//!
//! The other replicas commit such writes without it. Catch-up resends only those that are still in a
//! sync log, and no member has become unreachable, so the rest would wait for the periodic comparison.

use std::time::Duration;

use super::{AntiEntropy, RECONNECT_DELAY, Versions, arrival_horizon};
use crate::model::Timestamp;
use crate::model::time::{Instant, Now};
use crate::probe;

/// The minimum interval between such comparisons, which bounds their cost during a long shortage.
const INTERVAL_MIN: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct DroppedWrites {
    /// A lower bound on their timestamps, unless there are none.
    newer_than: Option<Timestamp>,
    /// No comparison starts before this time.
    not_before: Instant,
}

impl DroppedWrites {
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.newer_than.map(|_| self.not_before)
    }
}

impl AntiEntropy {
    /// Records that a local replica has dropped a write. All sections are compared with all peers once
    /// none has been dropped for a second, and the stores have room.
    pub fn on_write_dropped(&mut self, now: Now) {
        let horizon = arrival_horizon(Timestamp::from_wall(now.wall), self.config.drift_max);
        self.dropped.newer_than.get_or_insert(horizon);
        self.dropped.not_before = self.dropped.not_before.max(now.at + RECONNECT_DELAY);
    }

    #[inline]
    pub(super) fn fetch_dropped_writes(&mut self, now: Instant, versions: &impl Versions) {
        let Some(newer_than) = self.dropped.newer_than.filter(|_| self.dropped.not_before <= now)
        else {
            return;
        };
        let Some(view) = self.view.clone().filter(|_| !versions.lacks_space()) else {
            self.dropped.not_before = now + RECONNECT_DELAY;
            return;
        };
        probe!(true, "dropped writes are fetched");
        self.dropped = DroppedWrites { newer_than: None, not_before: now + INTERVAL_MIN };
        view.reachable.iter().for_each(|node| self.schedule_comparison(*node, now, newer_than));
        // A comparison that is already running may have passed those writes.
        self.require_since(now, now);
    }
}
