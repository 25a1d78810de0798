//! Tombstone garbage collection, after `cluster/src/topology/gc.rs`.
//!
//! - **G1.** A member that learns of a round notes its *floor*: its clock, but below its
//!   [unsettled](crate::state::Head::unsettled) version. A batch is settled only when its number is
//!   applied. Replacing it is not enough, because a later leader may still adopt it elsewhere.
//! - **G2.** A member reports its floor after new passes with all peers. When all members have
//!   reported, the lowest floor becomes the *fence*, and two rounds later the *horizon*. A new
//!   epoch restarts the round. No round completes during a migration or a recovery.
//! - **G3.** Replicas reject plain writes and read repairs up to the fence, but never batches. They
//!   purge tombstones up to the horizon.
//! - **G4.** The records of P4 and R2 are ignored up to the horizon, because they may have been
//!   deleted and purged in transit. The fence does not apply: above the horizon, an acknowledged
//!   write may still be missing locally.

use crate::omission::Omission::*;
use crate::state::{Node, NodeId, Record, UNTAGGED, World};

impl World {
    pub(crate) fn start_round(&mut self) {
        self.topology.round += 1;
        self.floors = Default::default();
    }

    /// G1.
    pub(crate) fn note_floor(&mut self, me: NodeId) {
        let now = self.new_version(me);
        let unsettled = self.nodes[me].head.unsettled.filter(|_| !self.omits(FloorIgnoresOpen));
        self.nodes[me].floor = unsettled.map_or(now, |it| now.min(it - 1));
    }

    /// G2.
    pub(crate) fn report_floor(&mut self, me: NodeId) {
        let Node { view, compared, floor, .. } = self.nodes[me];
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

    /// G3.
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

    /// G4.
    pub(crate) fn merge_above_horizon(&mut self, me: NodeId, record: Record) {
        let view = self.nodes[me].view;
        let limit = if self.omits(ResolutionObeysFence) { view.fence } else { view.horizon };
        if record.version > limit || self.omits(ResolutionIgnoresHorizon) {
            self.nodes[me].merge(UNTAGGED, record);
        }
    }
}
