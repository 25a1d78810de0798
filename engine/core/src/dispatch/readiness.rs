//! Checks whether requests at `quorum` would be served, which is what a ready node promises.

use std::collections::BTreeSet;

use gridkv_cluster::quorum::{ReplicaState, Why};
use gridkv_cluster::{NodeId, Now, Token};

use super::Replication;
use crate::shard::Shard;
use crate::shards::Shards;

/// A reason why a core does not serve all keys at `quorum`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unready {
    /// The core has no cluster state yet, or the node is not a member.
    NoMember,
    /// The local replicas are frozen during a topology change.
    Frozen,
    /// The core is checking with its peers that it still has all writes that it acknowledged.
    Verifying,
    /// The core has lost its data.
    Empty,
    /// The local replicas may be missing acknowledged writes. Holds the number of affected ranges
    /// and the total number.
    Recovering(usize, usize),
    /// A cluster-wide flush has not been applied to this core yet.
    Clearing,
    /// The core issues no versions because of clock skew against other nodes.
    Clocks(Why),
    /// The number of slots with fewer reachable replicas than `quorum` requires.
    NoQuorum(u16),
}

impl Replication {
    /// Returns the reasons why the core is not ready, which are empty if it is ready.
    pub fn unready(&self, now: Now, shards: &Shards) -> Vec<Unready> {
        let Some(state) = self.state.as_ref().filter(|state| state.own.is_some()) else {
            return vec![Unready::NoMember];
        };
        let mut reasons = Vec::new();
        if self.is_recovering() {
            let (complete_count, count) = self.complete_count();
            reasons.push(Unready::Recovering(count - complete_count, count));
        }
        match self.watermarks.effective_state(state.replica_state) {
            ReplicaState::Serving | ReplicaState::Recovering => {}
            ReplicaState::Frozen => reasons.push(Unready::Frozen),
            ReplicaState::Verifying => reasons.push(Unready::Verifying),
            ReplicaState::Empty => reasons.push(Unready::Empty),
        }
        if !self.clearing.is_done() {
            reasons.push(Unready::Clearing);
        }
        reasons.extend(self.coordinator.clock_error(now).map(Unready::Clocks));
        let readable = self.heard();
        let acks_min = state.topology.copies_min();
        let is_served = |token: Token| {
            let set = state.placement.set(token);
            self.quorums.are_met(set, acks_min, |node| readable.contains(&node))
        };
        let range = shards.ends();
        let runs = range.into_iter().flat_map(|(first, last)| state.placement.runs(first, last));
        let unserved = runs.filter(|(token, _)| !is_served(*token)).map(|(_, count)| count).sum();
        if unserved > 0 {
            reasons.push(Unready::NoQuorum(unserved));
        }
        reasons
    }

    /// Returns true if other nodes may not know yet that this node has started. If another node
    /// were stopped now, some read-modify-writes would complete with an unknown outcome.
    pub fn is_recently_started(&self, now: Now) -> bool {
        self.is_new(now) && self.state.as_ref().is_some_and(|state| state.alive.len() > 1)
    }

    /// Returns the reachable members whose replicas can be queried, including this node unless it
    /// has lost its data.
    pub fn heard(&self) -> BTreeSet<NodeId> {
        let Some(state) = &self.state else { return BTreeSet::new() };
        let is_open = |node: &&NodeId| Some(**node) != state.own && !self.unopened.contains(node);
        let others = state.alive.iter().filter(is_open).copied();
        let own = state.own.filter(|_| state.replica_state != ReplicaState::Empty);
        others.chain(own).collect()
    }

    /// Returns true if another thread may serve a read at level `one` from the local replica.
    pub fn serves_alone(&self, token: Token) -> bool {
        self.is_sharing
            && self.coordinator.view().is_some_and(|view| view.local_replica(token).is_some())
    }

    /// Withdraws all records from the read index when the replicas stop serving or the clock is too
    /// skewed to evaluate expiries.
    pub(super) fn update_sharing(&mut self, now: Now, shards: &Shards) {
        let may_share = shards.iter().next().is_some_and(|shard| shard.views().is_some())
            && self.replica_state() == ReplicaState::Serving
            && self.coordinator.clock_error(now).is_none();
        if std::mem::replace(&mut self.is_sharing, may_share) && !may_share {
            shards.iter().for_each(Shard::withdraw_all);
        }
    }
}
