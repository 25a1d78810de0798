//! Tombstone garbage collection. Removes tombstones once all members agree that no older write can
//! still arrive. See [`gridkv_cluster::topology::gc`].
//!
//! A watch of an absent key compares tombstones. While one is open, its core does not raise the floor that
//! it reports, so that every later tombstone is kept. Nor does it report a floor above a flush that it has
//! yet to reclaim, because the tombstones of that flush have not all been written.

use std::collections::VecDeque;
use std::time::Duration;

use gridkv_cluster::topology::gc::{GcReport, GcState};
use gridkv_cluster::wire::VERSION_WATCHES;
use gridkv_cluster::{Instant, Now, Timestamp, Token, Version};
use gridkv_storage::LogPosition;

use super::{Replication, ReplicationOutput};
use crate::shard::Shards;
use crate::shard::indexes::absences::{Alarm, Trigger};

/// A watch delays garbage collection for at most this long, and is then broken.
const WATCH_TIME_MAX: Duration = Duration::from_secs(600);

/// The watches of absent keys that are open on a core, by the report that they follow.
#[derive(Debug, Default)]
struct OpenWatches {
    /// The floor of the latest report, and the watches since then.
    latest: (Timestamp, Trigger),
    /// The same for earlier reports, each with the time of the next report.
    earlier: VecDeque<(Timestamp, Trigger, Instant)>,
}

impl OpenWatches {
    /// Returns the floor to report instead of `floor`.
    fn limit(&mut self, now: Instant, floor: Timestamp) -> Timestamp {
        let (previous, trigger) = std::mem::take(&mut self.latest);
        self.earlier.push_back((previous, trigger, now));
        self.earlier.retain(|it| it.1.alarm().is_some());
        let expired_count = self.earlier.partition_point(|it| now > it.2 + WATCH_TIME_MAX);
        self.earlier.drain(..expired_count).for_each(|it| it.1.pull());
        // All writes up to `floor` have arrived, so later watches need none of their tombstones.
        self.latest.0 = floor;
        self.earlier.front().map_or(floor, |it| it.0.min(floor))
    }
}

/// Maximum number of entries examined per event loop iteration.
const ENTRIES_PER_ITERATION: usize = 512;

/// The state of this core's tombstone scan and of its anti-entropy report.
#[derive(Debug, Default)]
pub(super) struct TombstoneGc {
    /// The next token to examine, or `None` if the scan is complete.
    cursor: Option<Token>,
    /// Tombstones up to this version are removed.
    horizon: Version,
    /// The round in which the last scan started.
    round: u64,
    /// The current fence, and the time at which this core learned of it.
    fence: (Version, Instant),
    /// A report to send once the logs are durable up to these positions. The repairs made by
    /// anti-entropy must survive a crash.
    pending_report: Option<(GcReport, Vec<LogPosition>)>,
    watches: OpenWatches,
}

impl Replication {
    /// Keeps the tombstones of all later writes while the alarm exists, or until it is set. Returns `None`
    /// if some members cannot compare tombstones.
    pub fn keep_tombstones(&mut self) -> Option<Alarm> {
        let is_supported = self.state.as_ref()?.topology.version >= VERSION_WATCHES;
        is_supported.then(|| self.tombstone_gc.watches.latest.1.arm())
    }

    /// Starts a tombstone scan once per round. Even if the version has not increased, older records
    /// may have expired since the last scan.
    pub(super) fn start_tombstone_gc(&mut self, now: Now, shards: &Shards, agreed: &GcState) {
        let gc = &mut self.tombstone_gc;
        if gc.fence.0 != agreed.fence() {
            gc.fence = (agreed.fence(), now.at);
        }
        let has_advanced = agreed.horizon() > gc.horizon;
        let is_due = agreed.round != gc.round && gc.cursor.is_none() && gc.horizon > Version::ZERO;
        if has_advanced || is_due {
            gc.horizon = agreed.horizon();
            gc.round = agreed.round;
            gc.cursor = shards.first_token();
        }
    }

    /// Removes a bounded number of tombstones, and sends the pending report once it is durable.
    pub(super) fn advance_tombstone_gc(&mut self, shards: &mut Shards) {
        let gc = &mut self.tombstone_gc;
        if let Some(cursor) = gc.cursor {
            let shard = shards.by_token(cursor);
            let next =
                shard.store().shard.purge_tombstones(cursor, gc.horizon, ENTRIES_PER_ITERATION);
            assert!(next.is_none_or(|next| next > cursor), "the tombstone scan advances");
            let next_shard = shard.range().last().next();
            let end = shards.token_bounds().map(|(_, end)| end);
            gc.cursor = next.or_else(|| next_shard.filter(|first| Some(*first) <= end));
        }
        let Some((report, positions)) = &gc.pending_report else { return };
        assert_eq!(positions.len(), shards.iter().count(), "each shard has its log");
        if shards.iter().zip(positions).all(|(shard, position)| shard.is_durable(*position)) {
            self.outputs.push_back(ReplicationOutput::GcReport(*report));
            gc.pending_report = None;
        }
    }

    /// Schedules the report that anti-entropy has compared all replicas of this core in `round`.
    pub(super) fn report_when_durable(
        &mut self,
        now: Now,
        shards: &mut Shards,
        round: u64,
        floor: Timestamp,
    ) {
        let pending = self.tombstone_gc.pending_report.as_ref();
        let is_new = pending.is_none_or(|(report, _)| report.round != round);
        // A batch from before the fence must be applied before the next round compares the replicas.
        if is_new
            && self.is_settled(self.tombstone_gc.fence.1)
            && self.coordinator.clock_error(now).is_none()
        {
            let positions = shards.iter_mut().map(|shard| shard.request_commit()).collect();
            let latest = self.coordinator.clock_mut().latest();
            let floor = self.tombstone_gc.watches.limit(now.at, floor);
            let cutoffs = shards.iter().filter_map(|shard| shard.replica.unreclaimed_cutoff());
            let floor = cutoffs.map(|it| Timestamp(it.0 - 1)).fold(floor, Timestamp::min);
            self.tombstone_gc.pending_report = Some((GcReport { round, floor, latest }, positions));
        }
    }

    pub(super) const fn is_gc_running(&self) -> bool {
        self.tombstone_gc.cursor.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_watch_holds_the_floor_for_a_while() {
        let mut watches = OpenWatches::default();
        let report = |watches: &mut OpenWatches, seconds| {
            watches.limit(Instant::ZERO + Duration::from_secs(seconds), Timestamp(seconds)).0
        };
        assert_eq!(report(&mut watches, 1), 1);
        let forgotten = watches.latest.1.arm();
        assert_eq!(report(&mut watches, 500), 1);
        let later = watches.latest.1.arm();
        assert_eq!(report(&mut watches, 1_000), 1);
        assert!(!forgotten.is_set());
        assert_eq!(report(&mut watches, 1_200), 500);
        assert!(forgotten.is_set() && !later.is_set());
        drop(later);
        assert_eq!(report(&mut watches, 1_300), 1_300);
    }
}
