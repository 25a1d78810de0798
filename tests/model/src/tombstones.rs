//! Tombstone garbage collection (G1, G2), after `cluster/src/topology/gc.rs`.

use crate::omission::Omission::*;
use crate::state::{Node, NodeId, Records, World};

impl World {
    pub(crate) fn start_round(&mut self) {
        self.topology.round += 1;
        self.floors = Default::default();
    }

    /// G1.
    pub(crate) fn report_floor(&mut self, me: NodeId) {
        let Node { view, compared, floor, fence_learned_at, .. } = self.nodes[me];
        if !self.nodes[me].is_settled(fence_learned_at) && !self.omits(ReportWhileUnsettled) {
            return;
        }
        let has_compared = view.current.iter().all(|it| it == me || compared.has(it));
        if view != self.topology || !self.is_stable() || view.current.has(me) && !has_compared {
            return;
        }
        self.floors[me] = Some(floor);
        // The minimum is `None` until all members have reported.
        if let Some(&Some(lowest)) = self.floors[..self.nodes.len()].iter().min() {
            self.topology.horizon =
                if self.omits(EarlyHorizon) { view.fence } else { view.known_fence };
            self.topology.known_fence = view.fence;
            self.topology.fence = view.fence.max(lowest);
            self.start_round();
        }
    }

    /// Runs one member's share of a round without interruption.
    pub(crate) fn run_round(&mut self, me: NodeId) {
        self.learn_topology(me);
        if self.floors[me].is_none() {
            (0..self.nodes.len()).for_each(|peer| self.compare_all(me, peer));
            self.report_floor(me);
        }
    }

    pub(crate) fn purge(&mut self, me: NodeId) {
        let node = &mut self.nodes[me];
        for (key, record) in node.store.iter_mut().enumerate() {
            if !node.is_recovering
                && !record.is_live
                && (1..=node.view.horizon).contains(&record.version)
            {
                self.history.purged(key, std::mem::take(record));
            }
        }
    }

    /// G2.
    pub(crate) fn merge_above_horizon(&mut self, me: NodeId, records: Records) {
        for (key, record) in records.into_iter().enumerate() {
            if record.version > self.nodes[me].view.horizon || self.omits(NoHorizon) {
                self.nodes[me].merge(key, record);
            }
        }
    }
}
