//! A node's view of its cluster, on which its coordinators and replicas base their decisions.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::model::NodeId;
use crate::model::token::Token;
use crate::topology::placement::Placement;
use crate::topology::{Member, Topology};

/// One node's view of its cluster: the committed topology and the currently reachable members.
#[derive(Clone, Debug)]
pub struct View {
    /// The latest committed topology that this node knows.
    pub topology: Arc<Topology>,
    /// The replica placement of that topology.
    pub placement: Arc<Placement>,
    /// This node's number; `None` while it is not a member.
    pub local: Option<NodeId>,
    /// The reachable members, including this node.
    pub reachable: BTreeSet<NodeId>,
    /// The members that gossip has declared failed. Others may be unreachable from this node only.
    pub failed: BTreeSet<NodeId>,
    /// Reachable members that have not replied recently. They receive requests like all others but
    /// are never preferred.
    pub suspected: BTreeSet<NodeId>,
    /// True if this node's local replicas serve reads. Otherwise reads go to other nodes.
    pub serves_reads: bool,
    /// True if an earlier process of this member may have issued versions.
    pub has_restarted: bool,
}

impl View {
    /// Creates a view in which every member is reachable. Panics unless `placement` has the epoch
    /// of `topology`.
    pub fn new(topology: Arc<Topology>, placement: Arc<Placement>, local: Option<NodeId>) -> Self {
        assert_eq!(topology.epoch(), placement.epoch());
        Self {
            reachable: topology.members.iter().map(Member::node).collect(),
            failed: BTreeSet::new(),
            suspected: BTreeSet::new(),
            topology,
            placement,
            local,
            serves_reads: true,
            has_restarted: false,
        }
    }

    /// Returns the epoch of the topology.
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.topology.epoch
    }

    /// Returns true if this node is a current or future replica of the token.
    #[inline]
    pub fn is_replica(&self, token: Token) -> bool {
        self.local.is_some_and(|local| self.placement.replica_set(token).nodes().contains(&local))
    }

    /// Returns the epoch in which the token's replica set last changed. Replica requests and
    /// replies refer to this epoch, regardless of other topology changes.
    #[inline]
    pub fn slot_epoch(&self, token: Token) -> u64 {
        self.placement.replica_set(token).epoch()
    }

    /// Returns this node's number if it is a current replica of the token and serves reads.
    #[inline]
    pub fn local_replica(&self, token: Token) -> Option<NodeId> {
        let local = self.local?;
        (self.serves_reads && self.placement.replicas(token).contains(&local)).then_some(local)
    }

    /// Returns the number of reachable replicas of a token, or the lowest number of any token.
    pub fn reachable_count(&self, token: Option<Token>) -> usize {
        let (first, last) = token.map_or((Token::MIN, Token::MAX), |it| (it, it));
        let count = |(token, _)| {
            self.placement.replicas(token).iter().filter(|it| self.reachable.contains(it)).count()
        };
        self.placement.runs(first, last).map(count).min().unwrap_or(0)
    }

    /// Returns true if a member is recovering, and so may be missing writes that it acknowledged.
    pub fn is_recovering(&self, node: NodeId) -> bool {
        self.topology.recovering.contains(&node.0)
    }

    /// Returns true if a member is reachable and not suspected.
    #[inline]
    pub fn is_responsive(&self, node: NodeId) -> bool {
        self.reachable.contains(&node) && !self.suspected.contains(&node)
    }
}
