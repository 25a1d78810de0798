//! Checks whether requests at `quorum` would be served, which is what a ready node promises.

use std::collections::BTreeSet;
use std::time::Duration;

use gridkv_cluster::quorum::{OpError, ReplicaState};
use gridkv_cluster::topology::FlushScope;
use gridkv_cluster::{NodeId, Now, Token};
use gridkv_storage::shared::ReadGate;

use super::Replication;
use crate::shard::{Shard, Shards};

/// A member becomes ready after this time even if some of its slots have no leader yet. Requests then elect one.
const TAKEOVER_WAIT_MAX: Duration = Duration::from_secs(10);

/// A reason why a core does not serve all keys at `quorum`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnreadyReason {
    /// The core has no cluster state yet, or the node is not a member.
    NotMember,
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
    Flushing,
    /// The core issues no versions because of clock skew against other nodes.
    ClockSkew(OpError),
    /// The number of slots with fewer reachable replicas than `quorum` requires.
    NoQuorum(u16),
}

impl Replication {
    /// Returns the reasons why the core is not ready, which are empty if it is ready.
    pub fn unready_reasons(&self, now: Now, shards: &Shards) -> Vec<UnreadyReason> {
        let Some(state) = self.state.as_ref().filter(|state| state.local.is_some()) else {
            return vec![UnreadyReason::NotMember];
        };
        let mut reasons = Vec::new();
        if self.is_recovering() {
            let (complete_count, count) = self.recovery_progress();
            reasons.push(UnreadyReason::Recovering(count - complete_count, count));
        }
        // A flush pauses all members at once, so a load balancer would close every connection.
        let is_overdue = self.flush.is_overdue(now.at);
        match self.watermarks.effective_state(state.replica_state) {
            ReplicaState::Serving | ReplicaState::Recovering => {}
            ReplicaState::Frozen => reasons.extend(is_overdue.then_some(UnreadyReason::Frozen)),
            ReplicaState::Verifying => reasons.push(UnreadyReason::Verifying),
            ReplicaState::Empty => reasons.push(UnreadyReason::Empty),
        }
        if is_overdue && !self.flush.is_done() {
            reasons.push(UnreadyReason::Flushing);
        }
        reasons.extend(self.coordinator.clock_error(now).map(UnreadyReason::ClockSkew));
        let readable = self.readable_nodes();
        let acks_min = state.topology.acks_min();
        let is_served = |token: Token| {
            let set = state.placement.replica_set(token);
            self.config.quorums.are_reachable(set, acks_min, |node| readable.contains(&node))
        };
        let range = shards.token_bounds();
        let runs = range.into_iter().flat_map(|(first, last)| state.placement.runs(first, last));
        let unserved = runs.filter(|(token, _)| !is_served(*token)).map(|(_, count)| count).sum();
        if unserved > 0 {
            reasons.push(UnreadyReason::NoQuorum(unserved));
        }
        reasons
    }

    /// Returns true if this node's clock differs from most others by more than the allowed drift.
    pub fn has_wrong_clock(&self, now: Now) -> bool {
        self.coordinator.skew_error(now).is_some()
    }

    /// Returns true if this node rejects writes because of its clock, or of versions from a time when that was wrong.
    pub fn has_clock_fault(&self, now: Now) -> bool {
        self.has_wrong_clock(now)
            || self.coordinator.clock_error(now) == Some(OpError::VersionsAhead)
    }

    /// Returns true if other nodes may not know yet that this node has started. If another node
    /// were stopped now, they might not find a quorum. Also true while its slots elect their leaders.
    pub fn is_recently_started(&self, now: Now) -> bool {
        // Only its first comparisons show whether it is far behind.
        let is_checking = |at| {
            (now.at < at + super::ANNOUNCEMENT_DELAY && self.anti_entropy.has_first_comparisons())
                || (!self.has_taken_over && self.awaits_takeovers(now))
        };
        self.announced_at.is_none_or(|at| now.at < at || is_checking(at))
            && self.state.as_ref().is_some_and(|state| state.alive.len() > 1)
    }

    /// Returns true until the slots that it has led before its start have leaders. Later takeovers, such as
    /// those after the failure of another member, do not affect readiness.
    pub(super) fn awaits_takeovers(&self, now: Now) -> bool {
        self.announced_at.is_none_or(|at| {
            now.at < at || (now.at < at + TAKEOVER_WAIT_MAX && self.slots.has_takeovers())
        })
    }

    /// Returns true while this core fetches many writes that it has missed before it started.
    pub fn is_catching_up(&self) -> bool {
        self.anti_entropy.is_catching_up()
    }

    /// Like [`Replication::is_catching_up`], but also after this core was cut off, or behind a slow link.
    pub fn is_behind(&self) -> bool {
        self.anti_entropy.is_behind()
    }

    /// Returns the reachable members whose replicas can be queried, including this node unless it
    /// has lost its data.
    pub fn readable_nodes(&self) -> BTreeSet<NodeId> {
        let Some(state) = &self.state else { return BTreeSet::new() };
        let is_connected =
            |node: &&NodeId| Some(**node) != state.local && !self.unconnected.contains(node);
        let others = state.alive.iter().filter(is_connected).copied();
        let local = state.local.filter(|_| state.replica_state != ReplicaState::Empty);
        others.chain(local).collect()
    }

    /// Returns the peers to which this core's messages are lost.
    pub const fn failing_links(&self) -> &BTreeSet<NodeId> {
        &self.failing
    }

    /// Returns the peers with which this core cannot exchange writes, because of a link or of their clocks.
    pub fn unusable_peers(&self, now: Now) -> Vec<NodeId> {
        self.failing.iter().copied().chain(self.coordinator.peers_ahead(now)).collect()
    }

    /// Returns false if gossip suspects a node, or this core's link to it has failed.
    pub fn is_responsive(&self, node: NodeId) -> bool {
        !self.failing.contains(&node)
            && self.state.as_ref().is_none_or(|it| !it.suspected.contains(&node))
    }

    /// Returns true if another thread may serve a read at level `one` from the local replica.
    pub fn serves_locally(&self, token: Token) -> bool {
        self.allows_direct_reads
            && self.coordinator.view().is_some_and(|view| view.local_replica(token).is_some())
    }

    /// Lets other threads read the local replicas while they are serving, and the clock is accurate
    /// enough to evaluate expiries.
    pub(super) fn update_direct_reads(&mut self, now: Now, shards: &Shards) {
        let is_allowed = shards.iter().next().is_some_and(Shard::is_shared)
            && self.replica_state() == ReplicaState::Serving
            && self.frozen() == FlushScope::NONE
            && self.coordinator.clock_error(now).is_none();
        let Some(view) = self.coordinator.view().filter(|view| is_allowed && view.serves_reads)
        else {
            return self.stop_direct_reads(shards);
        };
        if std::mem::replace(&mut self.allows_direct_reads, true) {
            return;
        }
        for shard in shards.iter() {
            let runs = view.placement.runs(shard.range().first(), shard.range().last());
            for (first, count) in runs.filter(|(first, _)| view.local_replica(*first).is_some()) {
                shard.with_gate(|gate| gate.open_slots(first.slot(), count));
            }
        }
    }

    pub(super) fn stop_direct_reads(&mut self, shards: &Shards) {
        if std::mem::take(&mut self.allows_direct_reads) {
            shards.iter().for_each(|shard| shard.with_gate(ReadGate::close_slots));
        }
    }
}
