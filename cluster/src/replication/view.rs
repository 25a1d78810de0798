//! A node's view of its cluster, by which its coordinators and replicas decide.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::model::NodeId;
use crate::token::Token;
use crate::topology::Topology;
use crate::topology::placement::Placement;

/// One node's knowledge of its cluster: the agreed topology, and the members that answer at the moment.
#[derive(Clone, Debug)]
pub struct View {
    /// The latest agreed topology that this node knows.
    pub topology: Arc<Topology>,
    /// The placement of copies in that topology.
    pub placement: Arc<Placement>,
    /// This node's number; `None` while it is no member.
    pub own: Option<NodeId>,
    /// The members that can be sent to, this node included.
    pub reachable: BTreeSet<NodeId>,
    /// Reachable members that did not answer lately: they are asked like all others, and preferred for nothing.
    pub suspected: BTreeSet<NodeId>,
    /// True when this node's own replicas answer reads; otherwise other nodes are asked.
    pub serves: bool,
    /// True when an earlier process of this member may have given out versions.
    pub has_restarted: bool,
}

impl View {
    /// A view of a topology in which every member is reachable.
    #[must_use]
    pub fn new(topology: Arc<Topology>, placement: Arc<Placement>, own: Option<NodeId>) -> Self {
        assert_eq!(topology.epoch(), placement.epoch());
        let reachable = topology.members.iter().map(crate::topology::Member::node).collect();
        let suspected = BTreeSet::new();
        Self { topology, placement, own, reachable, suspected, serves: true, has_restarted: false }
    }

    /// The epoch of the topology.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.topology.epoch
    }

    /// True when this node keeps a copy of the token, or is about to.
    #[must_use]
    pub fn is_mine(&self, token: Token) -> bool {
        self.own.is_some_and(|own| self.placement.set(token).nodes().contains(&own))
    }

    /// The epoch in which a token got its present replicas. Requests to a replica and its answers
    /// refer to this epoch, whatever else has changed in the topology.
    #[must_use]
    pub fn since(&self, token: Token) -> u64 {
        self.placement.set(token).since()
    }

    /// This node, if it has a whole copy of the token and serves it.
    #[must_use]
    pub fn own_copy(&self, token: Token) -> Option<NodeId> {
        let is_replica = |own: &NodeId| self.placement.replicas(token).contains(own);
        self.own.filter(|_| self.serves).filter(is_replica)
    }

    /// True when a member may lack writes that it has acknowledged.
    #[must_use]
    pub fn is_behind(&self, node: NodeId) -> bool {
        self.topology.behind.contains(&node.0)
    }

    /// The first reachable replica in the token's order, which is the best proposer of changes. A
    /// suspected one is taken only when all are suspected.
    #[must_use]
    pub fn preferred(&self, token: Token) -> Option<NodeId> {
        self.preferred_beside(token, None)
    }

    /// As [`View::preferred`], without the node `other`.
    #[must_use]
    pub fn preferred_beside(&self, token: Token, other: Option<NodeId>) -> Option<NodeId> {
        let replicas = self.placement.replicas(token).iter().filter(|node| Some(**node) != other);
        let mut reachable = replicas.filter(|node| self.reachable.contains(node)).copied();
        let first = reachable.clone().next();
        reachable.find(|node| !self.suspected.contains(node)).or(first)
    }
}
