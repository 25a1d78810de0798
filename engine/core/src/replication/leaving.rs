//! Removes records that this node should no longer hold, a bounded number per event loop iteration:
//! slots that have migrated to other nodes, and deleted keys whose deletion this node's store lost.

use std::collections::VecDeque;
use std::time::Duration;

use gridkv_cluster::anti_entropy::Stretch;
use gridkv_cluster::{Instant, Token, Version};
use gridkv_storage::LogPosition;

use super::Replication;
use crate::shards::Shards;

/// Maximum number of entries examined per event loop iteration.
const TURN_COUNT: usize = 512;
/// Maximum number of empty ranges skipped per event loop iteration.
const TURN_RANGE_COUNT: usize = 256;
/// Delay before retrying after a write-ahead log was full.
const AGAIN: Duration = Duration::from_millis(10);

/// The records to remove.
#[derive(Debug, Default)]
pub(super) struct Leaving {
    /// The token at which the scan for migrated slots resumes.
    at: Option<Token>,
    /// The tokens of deleted keys, with the versions of their stale records.
    deleted: VecDeque<(Token, Version)>,
    /// The log positions after the last removal of such a record.
    removed_at: Vec<LogPosition>,
    /// The time of the next attempt.
    again_at: Instant,
}

impl Leaving {
    /// Returns when to continue, if there is more to remove.
    pub(super) fn due_at(&self) -> Option<Instant> {
        let has_more = self.at.is_some() || !self.deleted.is_empty();
        has_more.then_some(self.again_at)
    }
}

impl Replication {
    /// Starts a scan of all slots, because some may now belong to other nodes.
    pub(super) fn forget_what_left(&mut self, shards: &Shards) {
        // A node that is not a member keeps its data.
        let is_member = self.state.as_ref().is_some_and(|state| state.own.is_some());
        self.leaving.at = shards.ends().map(|(first, _)| first).filter(|_| is_member);
    }

    /// Schedules the removal of a deleted key's record, unless a newer record replaces it first.
    pub(super) fn forget_deleted(&mut self, token: Token, version: Version) {
        self.leaving.deleted.push_back((token, version));
    }

    /// Returns true if the removal of all deleted keys is durable.
    pub(super) fn has_forgotten(&self, shards: &Shards) -> bool {
        let mut logs = shards.iter().zip(&self.leaving.removed_at);
        self.leaving.deleted.is_empty() && logs.all(|(shard, position)| shard.is_durable(*position))
    }

    /// Removes a bounded number of the pending records.
    pub(super) fn go_on_forgetting(&mut self, now: Instant, shards: &mut Shards) {
        if self.leaving.due_at().is_none_or(|at| at > now) {
            return;
        }
        let had_deleted = !self.leaving.deleted.is_empty();
        let count = self.leaving.deleted.len().min(TURN_COUNT);
        for (token, version) in self.leaving.deleted.drain(..count).collect::<Vec<_>>() {
            let (shard, mut there) = (shards.of(token), Vec::new());
            shard.walk_versions(Stretch { first: token, last: token }, 1, &mut |_, version| {
                there.push(version);
            });
            // Keep a write that arrived in the meantime. There is one record, so a budget of one is
            // enough.
            if there == [version] && shard.forget(token, token, 1).is_some() {
                self.leaving.deleted.push_back((token, version));
                self.leaving.again_at = now + AGAIN;
            }
        }
        if had_deleted {
            self.leaving.removed_at =
                shards.iter_mut().map(|shard| shard.request_commit()).collect();
        }
        self.forget_slots(now, shards);
    }

    fn forget_slots(&mut self, now: Instant, shards: &mut Shards) {
        let Some(at) = self.leaving.at else { return };
        let Some(state) = self.state.as_ref() else { return };
        let Some((own, (_, end))) = state.own.zip(shards.ends()) else { return };
        let mut next = Some(at);
        // Most ranges are empty by now.
        let mut left = TURN_RANGE_COUNT;
        while let Some(first) = next.filter(|first| *first <= end) {
            if left == 0 {
                break;
            }
            let last = state.placement.run_end(first).min(end);
            next = last.next();
            if !state.placement.set(first).nodes().contains(&own) {
                left -= 1;
                // A range also ends at a shard boundary.
                let last = last.min(shards.of(first).range().last());
                next = last.next();
                if let Some(after) = shards.of(first).forget(first, last, TURN_COUNT) {
                    if after == first {
                        self.leaving.again_at = now + AGAIN;
                    }
                    next = Some(after);
                    break;
                }
            }
        }
        assert!(next.is_none_or(|next| next >= at), "the slot scan never moves backwards");
        self.leaving.at = next.filter(|next| *next <= end);
    }
}
