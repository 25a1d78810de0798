//! Decides which node leads each slot, and counts the reachable replicas.

use std::collections::BTreeSet;
use std::sync::Arc;

use gridkv_cluster::model::NodeId;
use gridkv_cluster::quorum::QuorumConfig;
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::topology::placement::Placement;
use gridkv_cluster::topology::{Member, Topology};
use gridkv_cluster::{Slot, Token};

/// Slot counts by availability.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SlotCounts {
    pub(crate) assigned: u16,
    /// Slots with enough reachable replicas for reads and writes at `quorum`.
    pub(crate) ok: u16,
    /// Slots that have a quorum only if suspected members are counted.
    pub(crate) suspected: u16,
    /// All other slots.
    pub(crate) failed: u16,
}

/// The number of reachable replicas per key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaCounts {
    /// The lowest count of any key.
    pub(crate) min: usize,
    /// The replication factor.
    pub(crate) target: usize,
    /// True if all keys have the same count.
    pub(crate) is_uniform: bool,
    /// True if losing one more member would make some keys unavailable at `quorum`.
    pub(crate) is_critical: bool,
}

/// This node's view of the leader of each slot.
#[derive(Clone, Debug)]
pub(crate) struct Leaders {
    pub(super) topology: Arc<Topology>,
    placement: Arc<Placement>,
    pub(super) local: Option<NodeId>,
    /// Minimum number of replicas that must acknowledge a write.
    write_replicas_min: usize,
    /// The reachable members, including this one.
    pub(super) reachable: BTreeSet<NodeId>,
}

impl Leaders {
    pub(crate) fn new(cluster_state: &ClusterState, reachable: BTreeSet<NodeId>) -> Self {
        let topology = Arc::clone(&cluster_state.topology);
        let placement = Arc::clone(&cluster_state.placement);
        let write_replicas_min = topology.acks_min();
        Self { topology, placement, local: cluster_state.local, write_replicas_min, reachable }
    }

    /// Returns the node that clients see as the master of a token's slot. The slot map, redirects
    /// and scans all derive from this function.
    ///
    /// It is the first available replica, which proposes the slot's read-modify-write commands
    /// unless it is temporarily suspected. If there is none, it is the first available member,
    /// because any node serves any key and clients reject a map with gaps.
    pub(super) fn leader(
        &self,
        token: Token,
        is_available: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let members = self.topology.members.iter().map(Member::node);
        self.replicas(token).iter().copied().chain(members).find(|node| is_available(*node))
    }

    /// Returns the `elected` leader of a slot while it is reachable, and otherwise the node that the
    /// next command will ask to lead. A draining node leads only if no other replica can.
    pub(crate) fn current(
        &self,
        slot: Slot,
        elected: Option<NodeId>,
        is_draining: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let replicas = self.replicas(slot.first());
        let elected = elected.filter(|it| replicas.contains(it));
        let candidates = elected.into_iter().chain(replicas.iter().copied());
        candidates.filter(|it| self.reachable.contains(it)).min_by_key(|it| is_draining(*it))
    }

    pub(crate) fn replicas(&self, token: Token) -> &[NodeId] {
        self.placement.replicas(token)
    }

    /// Returns true if both views were built from the same inputs.
    pub(super) fn same_as(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.topology, &other.topology)
            && (self.local, &self.reachable) == (other.local, &other.reachable)
    }

    /// Returns the first token and the slot count of each run of slots with the same replicas.
    pub(super) fn runs(&self) -> impl Iterator<Item = (Token, u16)> {
        self.placement.runs(Token::MIN, Token::MAX)
    }

    /// Counts the reachable replicas and checks if one more failure can be tolerated.
    pub(crate) fn replica_counts(&self, quorums: QuorumConfig) -> ReplicaCounts {
        let target = usize::from(self.topology.replica_count);
        let (mut min, mut max, mut is_critical) = (usize::MAX, 0, false);
        for (from, _) in self.runs() {
            let reachable =
                self.placement.replicas(from).iter().filter(|it| self.reachable.contains(it));
            let reachable: Vec<NodeId> = reachable.copied().collect();
            min = min.min(reachable.len());
            max = max.max(reachable.len());
            let set = self.placement.replica_set(from);
            is_critical |= reachable.iter().any(|lost| {
                let survives = |node| node != *lost && self.reachable.contains(&node);
                !quorums.are_reachable(set, self.write_replicas_min, survives)
            });
        }
        ReplicaCounts { min, target, is_uniform: min == max, is_critical }
    }

    /// Treats a member as unreachable.
    pub(crate) fn exclude(&mut self, node: NodeId) {
        self.reachable.remove(&node);
    }

    /// Counts the slots that have no quorum among the members that are up.
    pub(crate) fn unavailable_count(
        &self,
        quorums: QuorumConfig,
        is_up: impl Fn(NodeId) -> bool,
    ) -> u16 {
        let is_available = |from| {
            quorums.are_reachable(self.placement.replica_set(from), self.write_replicas_min, &is_up)
        };
        self.runs().filter(|(from, _)| !is_available(*from)).map(|(_, count)| count).sum()
    }

    /// Counts the slots that have no replica among the members that are up.
    pub(crate) fn unreadable_count(&self, is_up: impl Fn(NodeId) -> bool) -> u16 {
        let is_readable = |from| self.placement.replicas(from).iter().any(|it| is_up(*it));
        self.runs().filter(|(from, _)| !is_readable(*from)).map(|(_, count)| count).sum()
    }

    /// Counts the slots by availability. All counts are 0 until this node is a member.
    pub(crate) fn slot_counts(
        &self,
        quorums: QuorumConfig,
        suspected: &BTreeSet<NodeId>,
    ) -> SlotCounts {
        let is_reachable = |node: NodeId| self.reachable.contains(&node);
        let is_healthy = |node: NodeId| is_reachable(node) && !suspected.contains(&node);
        let mut counts = SlotCounts::default();
        for (from, slot_count) in self.runs().filter(|_| self.local.is_some()) {
            let set = self.placement.replica_set(from);
            counts.assigned += slot_count;
            if quorums.are_reachable(set, self.write_replicas_min, is_healthy) {
                counts.ok += slot_count;
            } else if quorums.are_reachable(set, self.write_replicas_min, is_reachable) {
                counts.suspected += slot_count;
            } else {
                counts.failed += slot_count;
            }
        }
        counts
    }
}
