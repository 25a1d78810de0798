//! Replication of each key: coordinators execute client requests with the help of replicas, which
//! hold the copies.
//!
//! ```text
//!   client -- begin --> Coordinator -- Write, Read, Prepare, Accept --> Replica -- Records (a store)
//!          <-- Done --              <-- Written, Found, Promised, .. --
//! ```
//!
//! A [`Coordinator`] lives on each core of each node, a [`Replica`] beside each shard's store.
//! Neither sends, waits or reads a clock; the driver, real or simulated, executes their outputs and
//! holds an answer until the store's log is durable as far as the answer's [`Hold`] says.
//!
//! # One register per key
//!
//! A key's version is its ballot: a write is accepted by a replica unless it has promised, or
//! accepted, something larger. A change that depends on what it replaces asks for a promise first
//! (CASPaxos: Rystsov, "CASPaxos: Replicated State Machines without logs", 2018); a plain write does
//! not, which is why only agreed operations are linearizable among each other.
//!
//! # Guarantees
//!
//! - A write is acknowledged when as many *distinct* replicas hold it as its level asks, each as
//!   durably as the option of its log says.
//! - A write with too few reachable replicas is refused before anything is sent. A write that was
//!   sent and not decided is *unknown*, never failed.
//! - A key with an expiry ends once at `linearizable`: only its coordinator judges.
//! - Every mutation that reaches a replica is merged by version, so repeats and reordering are
//!   harmless.

mod account;
mod catch_up;
mod coordinator;
mod expiry;
mod op;
mod quorum;
mod read;
mod replica;
mod round;
#[cfg(test)]
mod tests;
mod unconfirmed;
mod write;

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::model::{NodeId, Version};
use crate::token::Token;
use crate::topology::Topology;
use crate::topology::placement::Placement;

pub use crate::mutation::Archive;

pub use self::catch_up::Missed;
pub use self::coordinator::{Config, Coordinator, CoordinatorOutput, LogSlice, Stats, op_of};
pub use self::op::{Computed, Level, OpId, Outcome, Why, Work};
pub use self::quorum::Quorums;
pub use self::replica::{
    Answer, Applied, Busy, Context, Hold, LEASE, PROMISE_COUNT_MAX, Records, Replica, ReplicaState,
    Unready, comparable,
};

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

/// The version of a replica's record; [`Version::ZERO`] without one.
const fn version_of(record: Option<&crate::Mutation<'_>>) -> Version {
    match record {
        Some(mutation) => mutation.version,
        None => Version::ZERO,
    }
}
