//! Takeover and replication of batches: Multi-Paxos with a log of length one.
//!
//! A batch has a number, a version and whole records, all of that version. It enters a store only
//! once it is *chosen*, that is, accepted by a quorum in one term. Every change to a [`Head`] is
//! durable before a message that depends on it is sent.
//!
//! - **C1.** A replica ignores `Prepare` and `Accept` below its promised term. A higher term
//!   becomes its promise and ends its own leadership. A restart ends leadership too.
//! - **C2.** A candidate is a current replica. It promises a new term itself, sends `Prepare`, and
//!   collects the heads of a quorum. It gives up if one of them has applied more than it has.
//! - **C3.** Among the open batches with its next number, it adopts the one accepted in the highest
//!   term, and proposes it unchanged in its own term.
//! - **C4.** It then proposes an *opening batch* of its own, which may be empty. Once that is
//!   chosen, no batch of an earlier term can be, and the leader is *serving*.
//! - **C5.** A leader executes batch n on its store after applying n - 1. The version is above that
//!   of n - 1, of every record in the store, and of every floor or cut that the node has passed.
//! - **C6.** A leader accepts a batch itself before it sends `Accept`, so that a batch never exists
//!   only in the network, where garbage collection and snapshots cannot wait for it.
//! - **C7.** `Accept` names the id of n - 1. A replica whose open batch has that id applies it. If
//!   it has now applied n - 1, it makes n its open batch and votes. It also votes if this very
//!   batch is the last that it applied. Otherwise it does not vote.
//! - **C8.** With a quorum of votes, the leader applies the batch, replies to the clients and sends
//!   `Chosen`. Applying merges the records by version and advances the head, atomically.

use crate::history::Milestone;
use crate::omission::Omission::*;
use crate::state::{
    Batch, BatchId, Body, Head, Leader, NodeId, Phase, Record, Set, Term, UNTAGGED, World,
};

impl World {
    /// C1. Returns false if the message must be ignored.
    fn promise(&mut self, me: NodeId, term: Term) -> bool {
        if !self.can_vote(me) || term < self.nodes[me].head.promised {
            return false;
        }
        let node = &mut self.nodes[me];
        if term > node.head.promised {
            (node.head.promised, node.leader) = (term, None);
        }
        true
    }

    fn leader_in(&self, me: NodeId, term: Term) -> Option<Leader> {
        self.nodes[me].leader.filter(|_| self.nodes[me].head.promised == term)
    }

    pub(crate) fn restart(&mut self, me: NodeId) {
        (self.nodes[me].leader, self.nodes[me].pass) = (None, None);
        if self.omits(ForgetPromise) {
            self.nodes[me].head.promised = Term::default();
        }
    }

    /// C2.
    pub(crate) fn campaign(&mut self, me: NodeId) {
        let view = self.nodes[me].view;
        let term = Term { epoch: view.epoch, counter: self.now, leader: me };
        if view.current.has(me) && self.promise(me, term) {
            self.nodes[me].leader = Some(Leader::default());
            self.broadcast(me, Body::Prepare(term));
        }
    }

    pub(crate) fn on_prepare(&mut self, me: NodeId, term: Term) {
        if self.promise(me, term) {
            let node = &self.nodes[me];
            self.send(me, term.leader, Body::Promise(node.head, node.store[UNTAGGED]));
        }
    }

    /// C2, C3 and P4.
    pub(crate) fn on_promise(&mut self, me: NodeId, from: NodeId, head: Head, record: Record) {
        let leader = self.leader_in(me, head.promised);
        let Some(mut leader) = leader.filter(|it| it.phase == Phase::Preparing) else { return };
        let applied = self.nodes[me].head.applied.number;
        if head.applied.number > applied && !self.omits(LaggingLeader) {
            self.nodes[me].leader = None;
            return;
        }
        if !self.omits(NoResolution) {
            self.merge_above_horizon(me, record);
        }
        if let Some((term, batch)) = head.open
            && batch.id.number == applied + 1
            && leader.adopted.is_none_or(|(best, _)| term > best && !self.omits(IgnoreTerm))
            && !self.omits(NoAdoption)
        {
            leader.adopted = head.open;
        }
        leader.votes.insert(from);
        if self.is_quorum(me, leader.votes) {
            leader.phase = Phase::Opening;
            match leader.adopted {
                Some((_, batch)) if self.omits(NoReaccept) => self.apply(me, batch),
                Some((_, batch)) => return self.propose(me, Phase::Adopting, batch),
                None => {}
            }
        }
        self.nodes[me].leader = Some(leader);
    }

    /// C4 and C5. Runs a transaction that reads all keys, and writes or deletes `keys`.
    pub(crate) fn execute(&mut self, me: NodeId, keys: Set, is_live: bool) {
        let Some(Leader { phase, in_flight: None, .. }) = self.nodes[me].leader else { return };
        if phase < Phase::Opening {
            return;
        }
        let version = if self.omits(VersionFromWallClock) {
            self.wall_clock(me)
        } else {
            self.new_version(me)
        };
        let node = &self.nodes[me];
        let id = BatchId { number: node.head.applied.number + 1, version, epoch: node.view.epoch };
        let batch = Batch { id, keys, is_live };
        self.history.executed(batch, node.store);
        self.propose(me, phase, batch);
    }

    /// C6.
    fn propose(&mut self, me: NodeId, phase: Phase, batch: Batch) {
        self.nodes[me].leader = Some(Leader { phase, in_flight: Some(batch), ..Leader::default() });
        if !self.omits(SendBeforeAccepting) {
            self.accept(me, batch);
        }
        self.send_accept(me);
    }

    pub(crate) fn send_accept(&mut self, me: NodeId) {
        if let Some(Leader { in_flight: Some(batch), .. }) = self.nodes[me].leader {
            let Head { promised: term, applied: previous, .. } = self.nodes[me].head;
            self.broadcast(me, Body::Accept { term, batch, previous });
        }
    }

    /// C7.
    pub(crate) fn on_accept(&mut self, me: NodeId, term: Term, batch: Batch, previous: BatchId) {
        if !self.promise(me, term) {
            return;
        }
        if let Some((_, open)) = self.nodes[me].head.open
            && open.id.number == previous.number
            && (open.id == previous || self.omits(NoPreviousId))
        {
            self.apply(me, open);
        }
        if self.omits(AcceptOverGap) && self.nodes[me].head.applied.number < previous.number {
            self.nodes[me].advance(previous);
        }
        let applied = self.nodes[me].head.applied;
        if applied.number == previous.number {
            self.accept(me, batch);
        } else if applied != batch.id {
            return;
        }
        self.send(me, term.leader, Body::Accepted(term, batch));
    }

    fn accept(&mut self, me: NodeId, batch: Batch) {
        let earlier = self.nodes[me].head.unsettled.filter(|_| !self.omits(ReplacementSettles));
        let head = &mut self.nodes[me].head;
        self.history.reach(Milestone::OpenBatchReplaced, head.open.is_some_and(|it| it.1 != batch));
        head.open = Some((head.promised, batch));
        head.unsettled = earlier.into_iter().chain([batch.id.version]).min();
        if self.omits(ApplyOnAccept) {
            batch.keys.iter().for_each(|key| self.nodes[me].merge(key, batch.record()));
        }
    }

    /// C8.
    pub(crate) fn on_accepted(&mut self, me: NodeId, from: NodeId, term: Term, batch: Batch) {
        let leader = self.leader_in(me, term);
        let Some(mut leader) = leader.filter(|it| it.in_flight == Some(batch)) else { return };
        leader.votes.insert(from);
        if self.is_quorum(me, leader.votes) {
            let is_adopted = leader.phase == Phase::Adopting;
            leader.phase = if is_adopted { Phase::Opening } else { Phase::Serving };
            leader.in_flight = None;
            self.apply(me, batch);
            self.broadcast(me, Body::Chosen(batch));
            batch.keys.iter().for_each(|key| self.history.acknowledged(key, batch.record()));
            self.history.reach(Milestone::AdoptedAcrossEpochs, batch.id.epoch < term.epoch);
            self.history.reach(Milestone::ChosenWhileMigrating, self.nodes[me].view.is_migrating());
        }
        self.nodes[me].leader = Some(leader);
    }

    pub(crate) fn apply(&mut self, me: NodeId, batch: Batch) {
        self.history.applied(batch);
        batch.keys.iter().for_each(|key| self.nodes[me].merge(key, batch.record()));
        self.nodes[me].advance(batch.id);
    }
}
