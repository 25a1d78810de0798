//! Answers the queries of [write barriers](gridkv_cluster::barrier) for one core.

use gridkv_cluster::quorum::ReplicaState;
use gridkv_cluster::wire::barrier::{BarrierQuery, BarrierReport, Merge};
use gridkv_cluster::{Instant, NodeId, Slot};

use super::Replication;
use crate::shard::Shards;

impl Replication {
    /// Returns the report of the core with the index `core`, and starts the merges that the query
    /// requires. Takes time linear in their slots. The driver does the sync.
    pub fn serve_barrier(
        &mut self,
        now: Instant,
        shards: &Shards,
        core: usize,
        query: &BarrierQuery,
    ) -> BarrierReport {
        let has_epoch = self.state.as_ref().is_some_and(|it| it.topology.epoch >= query.epoch);
        let mut report = self.coordinator.barrier_report(now, query.log_ends.get(core).copied());
        report.is_serving = has_epoch && self.replica_state() == ReplicaState::Serving;
        report.is_settled = self.is_settled(now.minus_micros(query.age_us));
        for merge in &query.merges {
            if !self.advance_merge(now, shards, merge) {
                report.unmerged.push(merge.source);
            }
        }
        report
    }

    /// Returns true if the merge is complete for the slots of this core.
    fn advance_merge(&mut self, now: Instant, shards: &Shards, merge: &Merge) -> bool {
        let (source, since) = (NodeId(merge.source), now.minus_micros(merge.age_us));
        let tokens = merge.slots.iter().copied().filter_map(Slot::new).map(Slot::first);
        let mut is_complete = true;
        for token in tokens.filter(|token| shards.owns(*token)) {
            if !self.anti_entropy.ensure_merged(now, token, source, since) {
                self.anti_entropy.expedite_merge(now, token);
                is_complete = false;
            }
        }
        is_complete
    }
}
