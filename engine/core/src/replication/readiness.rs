//! Checks whether requests at `quorum` would be served, as a node that is ready promises.

use std::collections::BTreeSet;

use gridkv_cluster::replication::{ReplicaState, Why};
use gridkv_cluster::{NodeId, Now, Token};

use super::Replication;
use crate::shard::Shard;
use crate::shards::Shards;

/// A reason why a core does not serve all keys at `quorum`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unready {
    /// It has no state of a cluster yet, or is no member.
    NoMember,
    /// It does not serve its own copies: the topology is being changed.
    Frozen,
    /// Other nodes are being asked whether it has all writes that it had acknowledged.
    Doubtful,
    /// It has lost its copies.
    Empty,
    /// Its copies may lack acknowledged writes: the number of such parts, and of all parts.
    Behind(usize, usize),
    /// Keys that were removed on all nodes still have to be removed here.
    Clearing,
    /// It gives out no versions, because of the clocks of other nodes.
    Clocks(Why),
    /// The number of slots for which fewer replicas can be reached than `quorum` asks.
    NoQuorum(u16),
}

impl Replication {
    /// The reasons why the core is not ready; empty if it is.
    pub fn unready(&self, now: Now, shards: &Shards) -> Vec<Unready> {
        let Some(state) = self.state.as_ref().filter(|state| state.own.is_some()) else {
            return vec![Unready::NoMember];
        };
        let mut reasons = Vec::new();
        if self.is_behind() {
            let (whole_count, count) = self.whole_count();
            reasons.push(Unready::Behind(count - whole_count, count));
        }
        match self.watermarks.judge(state.replica_state) {
            ReplicaState::Serving | ReplicaState::Behind => {}
            ReplicaState::Frozen => reasons.push(Unready::Frozen),
            ReplicaState::Doubtful => reasons.push(Unready::Doubtful),
            ReplicaState::Empty => reasons.push(Unready::Empty),
        }
        if !self.clearing.is_done() {
            reasons.push(Unready::Clearing);
        }
        reasons.extend(self.coordinator.clock_trouble(now).map(Unready::Clocks));
        let (heard, least) = (self.heard(), state.topology.copies_min());
        let is_served = |token: Token| {
            self.quorums.are_met(state.placement.set(token), least, |node| heard.contains(&node))
        };
        let runs = shards.ends().into_iter().flat_map(|own| state.placement.runs(own.0, own.1));
        let unserved = runs.filter(|(token, _)| !is_served(*token)).map(|(_, count)| count).sum();
        if unserved > 0 {
            reasons.push(Unready::NoQuorum(unserved));
        }
        reasons
    }

    /// Whether there are other nodes that may not know yet that this one has started. If the next node is stopped now,
    /// some changes end with an unknown outcome.
    pub fn is_unheard_of(&self, now: Now) -> bool {
        self.is_new(now) && self.state.as_ref().is_some_and(|state| state.alive.len() > 1)
    }

    /// The members that answer and can be asked for their copies, and this node, unless it has lost its.
    pub fn heard(&self) -> BTreeSet<NodeId> {
        let Some(state) = &self.state else { return BTreeSet::new() };
        let is_open = |node: &&NodeId| Some(**node) != state.own && !self.unopened.contains(node);
        let others = state.alive.iter().filter(is_open).copied();
        let own = state.own.filter(|_| state.replica_state != ReplicaState::Empty);
        others.chain(own).collect()
    }
}

/// Reads at level `one` in other threads.
impl Replication {
    /// Whether this node would answer such a read from its own copy.
    pub fn serves_alone(&self, token: Token) -> bool {
        self.is_sharing
            && self.coordinator.view().is_some_and(|view| view.own_copy(token).is_some())
    }

    /// Withdraws all records when the copies stop counting, or the clock cannot judge expiries.
    pub(super) fn judge_sharing(&mut self, now: Now, shards: &Shards) {
        let may_share = shards.iter().next().is_some_and(|shard| shard.views().is_some())
            && self.replica_state() == ReplicaState::Serving
            && self.coordinator.clock_trouble(now).is_none();
        if std::mem::replace(&mut self.is_sharing, may_share) && !may_share {
            shards.iter().for_each(Shard::withdraw_all);
        }
    }
}
