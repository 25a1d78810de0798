//! Tracks the nodes that have lost data and have not yet recovered it from their peers.
//!
//! An acknowledged write survives as long as fewer replicas lose their stores simultaneously
//! ([`LossTracker::max_simultaneous`]) than had to acknowledge it. Most runs stay within this
//! limit: no fault may destroy more replicas than a quorum tolerates ([`World::may_lose_data`]). In
//! those runs, every majority write must exist at the end, however often each node fails.

use std::collections::BTreeSet;

use gridkv_cluster::quorum::ReplicaState;
use gridkv_cluster::{Instant, NodeId};
use gridkv_storage::Durability;
use gridkv_storage::disk::SimulatedDisk;

use crate::world::World;

/// The loss of a node's store, or of the tail of its WAL.
#[derive(Clone, Copy, Debug)]
struct Loss {
    lost_at: Instant,
    node: usize,
    /// The member's node ID at the time of the loss.
    node_id: NodeId,
    /// Time at which the node, or other nodes, held the acknowledged data again.
    recovered_at: Option<Instant>,
}

/// The losses of a run.
#[derive(Default)]
pub(crate) struct LossTracker {
    losses: Vec<Loss>,
}

impl LossTracker {
    /// Records that a member lost data. Non-members are ignored, because they have acknowledged
    /// nothing.
    pub(crate) fn record_loss(&mut self, at: Instant, node: usize, node_id: Option<NodeId>) {
        let Some(node_id) = node_id else { return };
        let is_same =
            |it: &Loss| it.node == node && it.node_id == node_id && it.recovered_at.is_none();
        if !self.losses.iter().any(is_same) {
            self.losses.push(Loss { lost_at: at, node, node_id, recovered_at: None });
        }
    }

    /// Records that a member's data is complete again.
    pub(super) fn record_recovery(&mut self, at: Instant, node: usize, node_id: Option<NodeId>) {
        let is_for_member = |it: &&mut Loss| it.node == node && Some(it.node_id) == node_id;
        let open =
            self.losses.iter_mut().filter(is_for_member).filter(|it| it.recovered_at.is_none());
        open.for_each(|it| it.recovered_at = Some(at));
    }

    /// Returns `true` if the node has an unrecovered loss.
    pub(super) fn has_loss(&self, node: usize) -> bool {
        self.unrecovered().any(|(it, _)| it == node)
    }

    /// Returns the members with unrecovered losses, and their nodes. A node that replaces a lost
    /// member may have a loss of its own.
    pub(crate) fn unrecovered(&self) -> impl Iterator<Item = (usize, NodeId)> {
        self.losses.iter().filter(|it| it.recovered_at.is_none()).map(|it| (it.node, it.node_id))
    }

    pub(crate) fn count(&self) -> usize {
        self.losses.len()
    }

    /// Returns the maximum number of machines whose selected members were missing data
    /// simultaneously, from `since` on. Two members on one machine count once: one replaces the
    /// other, so they are never in the same replica set.
    pub(crate) fn max_simultaneous(
        &self,
        since: Instant,
        is_selected: impl Fn(NodeId) -> bool,
    ) -> usize {
        let is_healed = |it: &Loss| it.recovered_at.is_some_and(|at| at <= since);
        let relevant = |it: &&Loss| !is_healed(it) && is_selected(it.node_id);
        let relevant: Vec<&Loss> = self.losses.iter().filter(relevant).collect();
        let open_at = |at: Instant| {
            let is_open =
                |it: &&&Loss| it.lost_at <= at && it.recovered_at.is_none_or(|end| end > at);
            relevant.iter().filter(is_open).map(|it| it.node).collect::<BTreeSet<_>>().len()
        };
        relevant.iter().map(|it| open_at(it.lost_at.max(since))).max().unwrap_or(0)
    }
}

impl World {
    /// Returns the number of replicas that a slot can lose and still have a majority.
    pub(crate) fn tolerated_losses(&self) -> usize {
        usize::from(self.options.replica_count.saturating_sub(1)) / 2
    }

    /// Like `tolerated_losses`, but accounts for slots that do not yet have all of their replicas.
    fn current_tolerated_losses(&self) -> usize {
        let Some(topology) = self.newest_topology() else { return 0 };
        let replicas_min = topology.slots.iter().map(|run| run.current.len()).min().unwrap_or(0);
        (replicas_min.saturating_sub(1) / 2).min(self.tolerated_losses())
    }

    /// Returns `true` if the node loses data when its process stops.
    pub(super) fn is_volatile(&self, node: usize) -> bool {
        self.nodes[node].disks.is_empty() || self.options.durability != Durability::Commit
    }

    /// Returns `true` if a fault may destroy the node's data now.
    pub(crate) fn may_lose_data(&self, node: usize) -> bool {
        let host = &self.nodes[node];
        let node_id = host.process.as_ref().and_then(|process| process.node_id()).or(host.node_id);
        let is_other = |(at, lost): &(usize, NodeId)| *at != node && Some(*lost) != node_id;
        let others = self.loss_tracker.unrecovered().filter(is_other).count()
            + self.other_failed_wal_count(node);
        let is_sole_replica = node_id.is_some_and(|node_id| self.is_only_replica(node_id));
        !is_sole_replica
            && (!self.options.is_within_tolerance || others < self.current_tolerated_losses())
    }

    /// Returns the number of other nodes whose WAL has failed or may fail now, and that will lose
    /// data in the resulting restart. Returns 0 if `node` is itself such a node, so that these
    /// nodes do not wait for each other (seed 0x2626e6b).
    fn other_failed_wal_count(&self, node: usize) -> usize {
        let is_healthy = |disk: &SimulatedDisk| {
            let faults = disk.faults();
            faults.sync_failure + faults.write_failure == 0.0
        };
        let has_failed_wal = |at: usize| {
            let host = &self.nodes[at];
            self.is_volatile(at) && (host.has_failed_wal || !host.disks.iter().all(is_healthy))
        };
        let others = (0..self.nodes.len()).filter(|at| *at != node && has_failed_wal(*at));
        if has_failed_wal(node) { 0 } else { others.count() }
    }

    /// Returns `true` if a member holds the only replica of some slots, for example after the
    /// second of two members has left and while another joins. Always `false` with a replication
    /// factor of 1, where every node has such slots and no write is guaranteed to survive a loss
    /// (seed 0x557506).
    fn is_only_replica(&self, node_id: NodeId) -> bool {
        let newest = self.newest_topology().filter(|it| it.replica_count > 1);
        newest.is_some_and(|it| it.slots.iter().any(|run| run.current[..] == [node_id.0]))
    }

    /// Returns `true` if a fault may stop the node's process now.
    pub(crate) fn may_stop(&self, node: usize) -> bool {
        !self.is_volatile(node) || self.may_lose_data(node)
    }

    /// Marks the node's loss as healed if the node has recovered its data.
    pub(crate) fn check_recovery(&mut self, node: usize) {
        if self.departure.is_some_and(|it| it.is_removed_alive(node)) {
            return;
        }
        let host = &self.nodes[node];
        let Some(process) = host.process.as_ref().filter(|_| !host.is_corrupted) else { return };
        let Some(node_id) = process.node_id().filter(|_| self.loss_tracker.has_loss(node)) else {
            return;
        };
        let is_recovering = process.topology().is_none_or(|it| it.recovering.contains(&node_id.0));
        if process.replica_state() == ReplicaState::Serving && !is_recovering {
            self.loss_tracker.record_recovery(self.now, node, Some(node_id));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn losses_count_together_only_while_both_are_open() {
        let at = |seconds| Instant::ZERO + Duration::from_secs(seconds);
        let mut loss_tracker = LossTracker::default();
        loss_tracker.record_loss(at(1), 0, Some(NodeId(1)));
        loss_tracker.record_loss(at(2), 0, Some(NodeId(1)));
        assert_eq!(loss_tracker.max_simultaneous(at(0), |_| true), 1);
        loss_tracker.record_recovery(at(3), 0, Some(NodeId(1)));
        loss_tracker.record_loss(at(4), 1, Some(NodeId(2)));
        assert_eq!(loss_tracker.max_simultaneous(at(0), |_| true), 1);
        assert_eq!(loss_tracker.max_simultaneous(at(0), |node_id| node_id == NodeId(3)), 0);
        loss_tracker.record_loss(at(5), 2, Some(NodeId(3)));
        loss_tracker.record_loss(at(5), 3, None);
        assert_eq!(loss_tracker.max_simultaneous(at(0), |_| true), 2);
        loss_tracker.record_recovery(at(6), 1, Some(NodeId(2)));
        assert_eq!(loss_tracker.max_simultaneous(at(6), |_| true), 1);
        assert_eq!(loss_tracker.unrecovered().collect::<Vec<_>>(), [(2, NodeId(3))]);
    }
}
