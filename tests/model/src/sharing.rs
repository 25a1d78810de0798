//! Shared batches and first terms: rules S1 to S6.
//!
//! The other slots of the cohort appear only as shared batches that do not use this one.

use crate::history::Milestone;
use crate::omission::Omission::*;
use crate::state::{
    Ballot, Body, Head, Leader, LeaderBatch, NodeId, Phase, Records, Set, SharedHead, Term, World,
};

impl World {
    /// S6. The store stands for its digest.
    pub(crate) fn start_first_term(&mut self, me: NodeId) {
        let node = self.nodes[me];
        let term = Term { epoch: node.view.epoch, counter: 1, leader: me };
        if !node.view.is_migrating() && node.view.current.has(me) && self.promise_first(me, term) {
            self.nodes[me].leader = Some(Leader { votes: Set(1 << me), ..Leader::default() });
            self.broadcast(me, Body::PrepareFirst(term, node.store));
        }
    }

    fn promise_first(&mut self, me: NodeId, term: Term) -> bool {
        let promised = self.nodes[me].head.promised;
        (promised.counter == 0 || promised < term && self.omits(FirstTermAfterPromise))
            && self.promise(me, term)
    }

    pub(crate) fn on_prepare_first(&mut self, me: NodeId, term: Term, digest: Records) {
        if self.nodes[me].store == digest && self.promise_first(me, term) {
            self.send(me, term.leader, Body::PromisedFirst(term));
        }
    }

    pub(crate) fn on_promised_first(&mut self, me: NodeId, from: NodeId, term: Term) {
        let leader = self.leader_in(me, term);
        let Some(mut leader) = leader.filter(|it| it.phase == Phase::Preparing) else { return };
        leader.votes.insert(from);
        if self.is_quorum(me, leader.votes) {
            self.history.reach(Milestone::FirstTermServes, true);
            self.nodes[me].head = Head::started(term);
            (leader.phase, leader.is_current, leader.is_first) = (Phase::Idle, true, true);
        }
        self.nodes[me].leader = Some(leader);
    }

    /// S1 and S2. Returns the ballot of the next shared batch, if the slot may take part in it.
    pub(crate) fn next_shared_ballot(&mut self, me: NodeId, leader: &mut Leader) -> Option<Ballot> {
        let node = self.nodes[me];
        let is_attached = node.is_attached && node.shared.run == (node.head.promised, leader.run);
        if node.view.is_migrating() || (node.head.accepted.shared > 0 && !is_attached) {
            return None;
        }
        leader.shared_count += 1;
        Some(Ballot { shared: leader.shared_count, ..node.head.accepted })
    }

    /// Commits a shared batch of other slots. Its leader is the first to accept it.
    pub(crate) fn share_without_slot(&mut self, me: NodeId) {
        let Some(mut leader) = self.nodes[me].leader.filter(|it| it.phase == Phase::Idle) else {
            return;
        };
        leader.shared_count += 1;
        self.nodes[me].leader = Some(leader);
        let run = (self.nodes[me].head.promised, leader.run);
        let shared = SharedHead { run, number: leader.shared_count, ballot: None };
        self.advance_shared(me, shared);
        self.broadcast(me, Body::Shared(shared, LeaderBatch::default(), false));
    }

    /// S5. Ends the shared term, and the slot's own if a shared batch of it is in flight.
    pub(crate) fn end_shared_term(&mut self, me: NodeId) {
        let node = &mut self.nodes[me];
        if node.head.is_open && node.head.accepted.shared > 0 {
            node.end_term();
        }
        node.leader.iter_mut().for_each(|it| (it.run, it.shared_count) = (it.run + 1, 0));
        (node.shared, node.is_attached) = (SharedHead::default(), false);
    }

    /// S2.
    pub(crate) fn on_shared(
        &mut self,
        me: NodeId,
        shared: SharedHead,
        batch: LeaderBatch,
        is_first: bool,
    ) {
        let node = self.nodes[me];
        let is_old = shared.run == node.shared.run && shared.number < node.shared.number;
        if !self.can_vote(me) || is_old || (node.leader.is_some() && shared.run != node.shared.run)
        {
            return;
        }
        let Some(ballot) = shared.ballot else { return self.advance_shared(me, shared) };
        if ballot != node.head.accepted {
            self.advance_shared(me, SharedHead { ballot: None, ..shared });
            if is_first && node.head.accepted == Ballot::default() && self.promise(me, ballot.term)
            {
                self.nodes[me].head = Head::started(ballot.term);
            }
            let Head { promised, accepted, is_open, .. } = self.nodes[me].head;
            let has_base = !is_open && Ballot { shared: accepted.shared, ..ballot } == accepted;
            let may_accept =
                has_base && (promised == ballot.term || self.omits(SharedIgnoresPromise));
            if !may_accept || !self.accept(me, ballot, batch) {
                return;
            }
            self.nodes[me].head.promised = promised;
            self.attach(me, shared);
        }
        self.send(me, ballot.term.leader, Body::Accepted(ballot, self.nodes[me].store));
    }

    pub(crate) fn attach(&mut self, me: NodeId, shared: SharedHead) {
        (self.nodes[me].shared, self.nodes[me].is_attached) = (shared, true);
    }

    /// S4 and S5. A shared batch commits its predecessor. Another shared term detaches the slot.
    fn advance_shared(&mut self, me: NodeId, next: SharedHead) {
        let last = self.nodes[me].shared;
        if last.run != next.run {
            self.nodes[me].is_attached = false;
        } else if last.number == next.number {
            return;
        } else if let Some(ballot) = last.ballot {
            self.on_commit(me, ballot);
        }
        self.nodes[me].shared = next;
    }

    /// S3. After a restart, only the shared head tells how far an attached slot has come.
    pub(crate) fn recover_from_shared_head(&mut self, me: NodeId) {
        let forgets = self.omits(NoProjection);
        let node = &mut self.nodes[me];
        if node.is_attached && node.shared.ballot != Some(node.head.accepted) {
            node.head.accepted.shared = if forgets { 0 } else { node.shared.number - 1 };
            node.head.batch.id = node.head.accepted;
            self.history.reach(Milestone::RecoveredFromSharedHead, true);
        }
        (node.shared, node.is_attached) = (SharedHead::default(), false);
    }
}
