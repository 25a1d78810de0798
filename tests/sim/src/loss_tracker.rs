//! Tracks the nodes that have lost data and have not fetched it from others yet.
//!
//! An acknowledged write survives while the replicas that lose their stores at one time are fewer
//! than those that had to have it ([`LossTracker::most_at_once`]). Most runs stay within this limit: no
//! fault may take one more copy than a quorum can do without ([`World::may_lose`]). Then every
//! write of a majority must be there at the end, however often each single node fails.

use std::collections::BTreeSet;
use std::time::Duration;

use gridkv_cluster::replication::ReplicaState;
use gridkv_cluster::{Instant, NodeId};
use gridkv_storage::Durability;
use gridkv_storage::disk::SimulatedDisk;

use super::world::World;

/// The loss of a node's store, or of the end of its log.
#[derive(Clone, Copy, Debug)]
struct Loss {
    at: Instant,
    node: usize,
    /// The member's number at that time.
    own: NodeId,
    /// Time at which the node, or others, had the acknowledged data again.
    healed_at: Option<Instant>,
}

/// The losses of a run.
#[derive(Default)]
pub(super) struct LossTracker {
    losses: Vec<Loss>,
}

impl LossTracker {
    /// Notes that a member lacks data. A node that was no member has acknowledged nothing.
    pub(super) fn lose(&mut self, at: Instant, node: usize, own: Option<NodeId>) {
        let Some(own) = own else { return };
        let is_same = |it: &Loss| it.node == node && it.own == own && it.healed_at.is_none();
        if !self.losses.iter().any(is_same) {
            self.losses.push(Loss { at, node, own, healed_at: None });
        }
    }

    /// Notes that a member's data is complete again.
    pub(super) fn heal(&mut self, at: Instant, node: usize, own: Option<NodeId>) {
        let is_its = |it: &&mut Loss| it.node == node && Some(it.own) == own;
        let open = self.losses.iter_mut().filter(is_its).filter(|it| it.healed_at.is_none());
        open.for_each(|it| it.healed_at = Some(at));
    }

    /// True when a node lacks data.
    pub(super) fn is_open(&self, node: usize) -> bool {
        self.open().any(|(it, _)| it == node)
    }

    /// Members that lack data, with their nodes. The node that replaces a lost member may have lost
    /// data, too.
    pub(super) fn open(&self) -> impl Iterator<Item = (usize, NodeId)> {
        self.losses.iter().filter(|it| it.healed_at.is_none()).map(|it| (it.node, it.own))
    }

    pub(super) fn count(&self) -> usize {
        self.losses.len()
    }

    /// Largest number of machines on which members selected by `counts` lacked data at one time,
    /// from `since` on. Two members on one machine count once: one replaces the other, so they are
    /// never in the same set of replicas.
    pub(super) fn most_at_once(&self, since: Instant, counts: impl Fn(NodeId) -> bool) -> usize {
        let ended = |it: &Loss| it.healed_at.is_some_and(|at| at <= since);
        let relevant = |it: &&Loss| !ended(it) && counts(it.own);
        let relevant: Vec<&Loss> = self.losses.iter().filter(relevant).collect();
        let open_at = |at: Instant| {
            let is_open = |it: &&&Loss| it.at <= at && it.healed_at.is_none_or(|end| end > at);
            relevant.iter().filter(is_open).map(|it| it.node).collect::<BTreeSet<_>>().len()
        };
        relevant.iter().map(|it| open_at(it.at.max(since))).max().unwrap_or(0)
    }
}

impl World {
    /// Number of replicas that every slot's majority can do without.
    pub(super) fn spare_count(&self) -> usize {
        usize::from(self.options.replica_count.saturating_sub(1)) / 2
    }

    /// The same while not all copies are there yet.
    fn present_spare_count(&self) -> usize {
        let topologies = self.running().filter_map(|(_, process)| process.topology());
        let newest = topologies.max_by_key(|it| it.epoch);
        let counts = newest.iter().flat_map(|it| it.slots.iter().map(|run| run.present.len()));
        let present = counts.min().map_or(0, |count| count.saturating_sub(1) / 2);
        present.min(self.spare_count())
    }

    /// True when a node loses data when its process ends.
    pub(super) fn is_forgetful(&self, node: usize) -> bool {
        self.nodes[node].disks.is_empty() || self.options.durability != Durability::Commit
    }

    /// True when a node may lose its data now.
    pub(super) fn may_lose(&self, node: usize) -> bool {
        let it = &self.nodes[node];
        let own = it.process.as_ref().and_then(|process| process.own()).or(it.own);
        let is_other = |(at, lost): &(usize, NodeId)| *at != node && Some(*lost) != own;
        let others = self.loss_tracker.open().filter(is_other).count() + self.doomed_beside(node);
        let is_alone = own.is_some_and(|own| self.is_only_copy(own));
        !is_alone && (!self.options.is_within_promise || others < self.present_spare_count())
    }

    /// Number of other nodes whose log has failed, or may fail now, and that lose data at the restart
    /// that this takes. Such a node does not wait for others like it (seed 0x2626e6b).
    fn doomed_beside(&self, node: usize) -> usize {
        let is_sound = |disk: &SimulatedDisk| {
            let faults = disk.faults();
            faults.sync_failure + faults.write_failure == 0.0
        };
        let is_doomed = |at: usize| {
            let it = &self.nodes[at];
            self.is_forgetful(at) && (it.is_doomed || !it.disks.iter().all(is_sound))
        };
        let others = (0..self.nodes.len()).filter(|at| *at != node && is_doomed(*at));
        if is_doomed(node) { 0 } else { others.count() }
    }

    /// True when a member has the only copy of some slots, as when the second of two members has
    /// left and another joins. If there is one copy of each slot, all nodes have such slots, and no
    /// write is promised to outlast a loss (seed 0x557506).
    fn is_only_copy(&self, own: NodeId) -> bool {
        let topologies = self.running().filter_map(|(_, process)| process.topology());
        let newest = topologies.max_by_key(|it| it.epoch);
        let newest = newest.filter(|it| it.replica_count > 1);
        newest.is_some_and(|it| it.slots.iter().any(|run| run.present[..] == [own.0]))
    }

    /// True when a node's process may end now.
    pub(super) fn may_stop(&self, node: usize) -> bool {
        !self.is_forgetful(node) || self.may_lose(node)
    }

    /// Checks whether a node with a loss has its data again.
    pub(super) fn look_at_loss(&mut self, node: usize) {
        if self.departure.is_some_and(|it| it.is_given_up_alive(node)) {
            return;
        }
        let it = &self.nodes[node];
        let Some(process) = it.process.as_ref().filter(|_| !it.is_rotten) else { return };
        let Some(own) = process.own().filter(|_| self.loss_tracker.is_open(node)) else { return };
        let is_behind = process.topology().is_none_or(|it| it.behind.contains(&own.0));
        if process.replica_state() == ReplicaState::Serving && !is_behind {
            self.loss_tracker.heal(self.now, node, Some(own));
        }
    }
}

/// Time limit for a majority until all requests to it succeed.
pub(super) const MAJORITY_MAX: Duration = Duration::from_secs(20);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losses_count_together_only_while_both_are_open() {
        let at = |seconds| Instant::ZERO + Duration::from_secs(seconds);
        let mut loss_tracker = LossTracker::default();
        loss_tracker.lose(at(1), 0, Some(NodeId(1)));
        loss_tracker.lose(at(2), 0, Some(NodeId(1)));
        assert_eq!(loss_tracker.most_at_once(at(0), |_| true), 1);
        loss_tracker.heal(at(3), 0, Some(NodeId(1)));
        loss_tracker.lose(at(4), 1, Some(NodeId(2)));
        assert_eq!(loss_tracker.most_at_once(at(0), |_| true), 1);
        assert_eq!(loss_tracker.most_at_once(at(0), |own| own == NodeId(3)), 0);
        loss_tracker.lose(at(5), 2, Some(NodeId(3)));
        loss_tracker.lose(at(5), 3, None);
        assert_eq!(loss_tracker.most_at_once(at(0), |_| true), 2);
        loss_tracker.heal(at(6), 1, Some(NodeId(2)));
        assert_eq!(loss_tracker.most_at_once(at(6), |_| true), 1);
        assert_eq!(loss_tracker.open().collect::<Vec<_>>(), [(2, NodeId(3))]);
    }
}
