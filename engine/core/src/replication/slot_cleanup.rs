//! Removes records that this node should no longer hold, a bounded number per event loop iteration:
//! slots that have migrated to other nodes, and deleted keys whose deletion this node's store lost.

use std::collections::VecDeque;
use std::time::Duration;

use gridkv_cluster::anti_entropy::TokenRange;
use gridkv_cluster::{Instant, Token, Version};
use gridkv_storage::LogPosition;

use super::Replication;
use crate::shard::Shards;

/// Maximum number of entries examined per event loop iteration.
const ENTRIES_PER_ITERATION: usize = 512;
/// Maximum number of empty ranges skipped per event loop iteration.
const RANGES_PER_ITERATION: usize = 256;
/// Delay before retrying after a write-ahead log was full.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The records to remove.
#[derive(Debug, Default)]
pub(super) struct SlotCleanup {
    /// The token at which the scan for migrated slots resumes.
    cursor: Option<Token>,
    /// The tokens of deleted keys, with the versions of their stale records.
    deleted: VecDeque<(Token, Version)>,
    /// The log positions after the last removal of such a record.
    removal_positions: Vec<LogPosition>,
    /// The time of the next attempt.
    retry_at: Instant,
}

impl SlotCleanup {
    /// Returns when to continue, if there is more to remove.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let has_more = self.cursor.is_some() || !self.deleted.is_empty();
        has_more.then_some(self.retry_at)
    }
}

impl Replication {
    /// Starts a scan of all slots, because some may now belong to other nodes.
    pub(super) fn start_slot_cleanup(&mut self, shards: &Shards) {
        // A node that is not a member keeps its data.
        let is_member = self.local_node().is_some();
        self.slot_cleanup.cursor = if is_member { shards.first_token() } else { None };
    }

    /// Schedules the removal of a deleted key's record, unless a newer record replaces it first.
    pub(super) fn schedule_removal(&mut self, token: Token, version: Version) {
        self.slot_cleanup.deleted.push_back((token, version));
    }

    /// Returns true if the removal of all deleted keys is durable.
    pub(super) fn are_removals_durable(&self, shards: &Shards) -> bool {
        let mut logs = shards.iter().zip(&self.slot_cleanup.removal_positions);
        self.slot_cleanup.deleted.is_empty()
            && logs.all(|(shard, position)| shard.is_durable(*position))
    }

    /// Removes a bounded number of the pending records.
    pub(super) fn advance_cleanup(&mut self, now: Instant, shards: &mut Shards) {
        let cleanup = &mut self.slot_cleanup;
        if cleanup.next_deadline().is_none_or(|at| at > now) {
            return;
        }
        let count = cleanup.deleted.len().min(ENTRIES_PER_ITERATION);
        for (token, version) in cleanup.deleted.drain(..count).collect::<Vec<_>>() {
            let shard = shards.by_token(token);
            let mut stored = Vec::new();
            let range = TokenRange { first: token, last: token };
            let shard = &mut shard.store().shard;
            let scanned = shard.scan_versions(range, 1, &mut |_, version| stored.push(version));
            // Keep a write that arrived in the meantime. There is one record, so a budget of one is
            // enough.
            if scanned.is_err()
                || (stored == [version] && shard.purge_range(token, token, 1).is_some())
            {
                cleanup.deleted.push_back((token, version));
                cleanup.retry_at = now + RETRY_DELAY;
            }
        }
        if count > 0 {
            cleanup.removal_positions =
                shards.iter_mut().map(|shard| shard.request_commit()).collect();
        }
        self.remove_migrated_slots(now, shards);
    }

    /// Continues the scan that removes the slots of which this node is no longer a replica.
    fn remove_migrated_slots(&mut self, now: Instant, shards: &mut Shards) {
        let Some(cursor) = self.slot_cleanup.cursor else { return };
        let Some(state) = self.state.as_ref() else { return };
        let Some((local, (_, end))) = state.local.zip(shards.token_bounds()) else { return };
        let mut next = Some(cursor);
        // Most ranges are empty by now.
        let mut ranges_left = RANGES_PER_ITERATION;
        while let Some(first) = next
            && first <= end
            && ranges_left > 0
        {
            let run_end = state.placement.run_end(first).min(end);
            if state.placement.replica_set(first).nodes().contains(&local) {
                next = run_end.next();
                continue;
            }
            ranges_left -= 1;
            let shard = shards.by_token(first);
            // A range also ends at a shard boundary.
            let last = run_end.min(shard.range().last());
            if let Some(resume_at) =
                shard.store().shard.purge_range(first, last, ENTRIES_PER_ITERATION)
            {
                if resume_at == first {
                    self.slot_cleanup.retry_at = now + RETRY_DELAY;
                }
                next = Some(resume_at);
                break;
            }
            next = last.next();
        }
        assert!(next.is_none_or(|next| next >= cursor), "the slot scan never moves backwards");
        self.slot_cleanup.cursor = next.filter(|next| *next <= end);
    }
}
