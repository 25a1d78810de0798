//! Tombstone garbage collection. Removes tombstones once all members agree that no older write can
//! still arrive. See [`gridkv_cluster::topology::gc`].

use gridkv_cluster::topology::gc::{GcReport, GcState};
use gridkv_cluster::{Instant, Now, Timestamp, Token, Version};
use gridkv_storage::LogPosition;

use super::{Replication, ReplicationOutput};
use crate::shard::Shards;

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
}

impl Replication {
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
            self.tombstone_gc.pending_report = Some((GcReport { round, floor, latest }, positions));
        }
    }

    pub(super) const fn is_gc_running(&self) -> bool {
        self.tombstone_gc.cursor.is_some()
    }
}
