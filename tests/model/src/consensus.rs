//! Elections and batches: rules C1 to C6.

use crate::history::Milestone;
use crate::omission::Omission::*;
use crate::state::{
    Ballot, Body, Head, Leader, LeaderBatch, NodeId, Phase, Record, Records, Set, SharedHead, Term,
    UNTAGGED, World,
};

impl World {
    /// C1. Returns false if the message must be ignored.
    pub(crate) fn promise(&mut self, me: NodeId, term: Term) -> bool {
        self.can_vote(me) && self.nodes[me].raise_promise(term)
    }

    pub(crate) fn leader_in(&self, me: NodeId, term: Term) -> Option<Leader> {
        self.nodes[me].leader.filter(|_| self.nodes[me].head.promised == term)
    }

    pub(crate) fn restart(&mut self, me: NodeId) {
        let node = &mut self.nodes[me];
        (node.leader, node.pass, node.abandoned) = (None, None, None);
        self.recover_from_shared_head(me);
        if self.omits(ForgetPromise) {
            self.nodes[me].head.promised = Term::default();
        }
    }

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
            self.send(me, term.leader, Body::Promise(self.nodes[me].head));
        }
    }

    /// C2. Any quorum will do, even one without the candidate.
    pub(crate) fn on_promise(&mut self, me: NodeId, from: NodeId, head: Head) {
        let leader = self.leader_in(me, head.promised);
        let Some(mut leader) = leader.filter(|it| it.phase == Phase::Preparing) else { return };
        if head.rank() > leader.highest.rank() {
            leader.highest = head;
        }
        leader.votes.insert(from);
        if !self.is_quorum(me, leader.votes) {
            self.nodes[me].leader = Some(leader);
            return;
        }
        let Head { accepted, is_open, mut batch, .. } = leader.highest;
        let id = Ballot { term: head.promised, ..Ballot::default() };
        let may_abandon = self.nodes[me].abandoned == Some(accepted) || self.omits(NoAdoption);
        let is_abandoned = is_open && may_abandon && batch.id == accepted;
        self.history.reach(Milestone::BatchAbandoned, is_abandoned);
        leader.has_adopted = is_open && !is_abandoned;
        if !leader.has_adopted {
            let last = if is_abandoned { batch.id.previous() } else { Some(batch.id) };
            let mut history = self.ballots[batch.history].clone();
            history.extend(last.filter(|it| !it.is_opening()));
            self.nodes[me].observe(batch.version);
            let (version, history) = (self.new_version(me), self.intern(history));
            batch = LeaderBatch { id, version, history, ..LeaderBatch::default() };
        }
        self.propose(me, Leader { phase: Phase::Opening, ..leader }, id, batch);
    }

    /// C3 and C6. Returns the leader if it can run a command, and starts a fetch if it needs one.
    pub(crate) fn ready_leader(&mut self, me: NodeId) -> Option<Leader> {
        let leader = self.nodes[me].leader.filter(|it| it.phase == Phase::Idle)?;
        if leader.is_current || self.omits(NoFetch) {
            return Some(leader);
        }
        self.nodes[me].leader =
            Some(Leader { phase: Phase::Fetching, votes: Set(1 << me), ..leader });
        self.send_round(me);
        None
    }

    pub(crate) fn on_fetch(&mut self, me: NodeId, leader: Head) {
        if self.promise(me, leader.promised) {
            self.apply_if_committed(me, self.nodes[me].head, leader);
            self.send(
                me,
                leader.promised.leader,
                Body::Fetched(leader.promised, self.nodes[me].store),
            );
        }
    }

    pub(crate) fn on_fetched(&mut self, me: NodeId, from: NodeId, term: Term, records: Records) {
        let leader = self.leader_in(me, term);
        let Some(mut leader) = leader.filter(|it| it.phase == Phase::Fetching) else { return };
        self.merge_above_horizon(me, records);
        leader.votes.insert(from);
        if self.is_quorum(me, leader.votes) {
            (leader.phase, leader.is_current) = (Phase::Idle, true);
        }
        self.nodes[me].leader = Some(leader);
    }

    /// C4, C5 and R2. Runs a transaction that reads all keys, and writes or deletes `keys`.
    pub(crate) fn execute(&mut self, me: NodeId, keys: Set, is_live: bool) {
        let Some(leader) = self.ready_leader(me) else { return };
        let accepted = self.nodes[me].head.accepted;
        let id = Ballot { sequence: accepted.sequence + 1, shared: 0, ..accepted };
        self.execute_as(me, leader, id, (keys, is_live));
    }

    /// Like [`World::execute`], in a shared batch.
    pub(crate) fn execute_shared(&mut self, me: NodeId, keys: Set) {
        let Some(mut leader) = self.ready_leader(me) else { return };
        let Some(id) = self.next_shared_ballot(me, &mut leader) else { return };
        self.execute_as(me, leader, id, (keys, true));
        if self.nodes[me].head.accepted == id {
            let run = (id.term, leader.run);
            self.attach(me, SharedHead { run, number: id.shared, ballot: Some(id) });
            self.send_round(me);
        }
    }

    fn execute_as(&mut self, me: NodeId, leader: Leader, id: Ballot, (keys, is_live): (Set, bool)) {
        let Head { accepted, batch: previous, .. } = self.nodes[me].head;
        let mut history = self.ballots[previous.history].clone();
        history.extend((previous.id.term != accepted.term).then_some(previous.id));
        if leader.is_history_obsolete || self.omits(EarlyPruning) {
            self.history.reach(Milestone::HistoryPruned, history.len() > 1);
            history = history.pop().filter(|_| leader.has_adopted).into_iter().collect();
        }
        let version = if self.omits(VersionFromWallClock) {
            self.wall_clock(me)
        } else {
            self.new_version(me)
        };
        let store = self.nodes[me].store;
        let witness = if keys.has(UNTAGGED) { Record::default() } else { store[UNTAGGED] };
        let batch =
            LeaderBatch { id, version, history: self.intern(history), keys, is_live, witness };
        self.history.executed(batch, store);
        self.propose(me, Leader { phase: Phase::Proposing, ..leader }, id, batch);
    }

    fn propose(&mut self, me: NodeId, leader: Leader, ballot: Ballot, batch: LeaderBatch) {
        self.nodes[me].leader =
            self.accept(me, ballot, batch).then_some(Leader { votes: Set(0), ..leader });
        self.send_round(me);
    }

    pub(crate) fn send_round(&mut self, me: NodeId) {
        let head = self.nodes[me].head;
        let (leader, shared) = (self.nodes[me].leader, self.nodes[me].shared);
        match leader.map(|it| it.phase) {
            Some(Phase::Proposing) if head.accepted.shared > 0 => {
                let is_first = leader.is_some_and(|it| it.is_first) && head.accepted.sequence == 0;
                if shared.ballot == Some(head.accepted) {
                    self.broadcast(me, Body::Shared(shared, head.batch, is_first));
                }
            }
            Some(Phase::Opening | Phase::Proposing) => {
                self.broadcast(me, Body::Accept(head.accepted, head.batch));
            }
            Some(Phase::Fetching) => self.broadcast(me, Body::Fetch(head)),
            _ => {}
        }
    }

    pub(crate) fn on_accept(&mut self, me: NodeId, ballot: Ballot, batch: LeaderBatch) {
        if self.promise(me, ballot.term) && self.accept(me, ballot, batch) {
            self.send(me, ballot.term.leader, Body::Accepted(ballot, self.nodes[me].store));
        }
    }

    /// G2. Returns true if the replica votes, which it does even if it has missed batches.
    pub(crate) fn accept(&mut self, me: NodeId, ballot: Ballot, batch: LeaderBatch) -> bool {
        let accepted = self.nodes[me].head.accepted;
        if ballot <= accepted {
            return ballot == accepted;
        }
        if let Some(previous) = ballot.previous() {
            self.on_commit(me, previous);
        }
        if batch.id == ballot && batch.keys != Set(0) && batch.version <= self.nodes[me].view.fence
        {
            return false;
        }
        self.replace_head(
            me,
            Head { promised: ballot.term, accepted: ballot, is_open: true, batch },
        );
        true
    }

    /// C4 and G1.
    pub(crate) fn replace_head(&mut self, me: NodeId, head: Head) {
        self.apply_if_committed(me, self.nodes[me].head, head);
        let node = &mut self.nodes[me];
        let earlier = node.unsettled_since.filter(|_| head.accepted.is_opening());
        node.unsettled_since = head.is_open.then_some(earlier.unwrap_or(self.now));
        (node.head, node.is_attached) = (head, false);
        if head.is_open {
            node.observe(head.batch.version);
        }
    }

    /// C4. Applies the open batch of `head` if `proof` shows that it was committed.
    pub(crate) fn apply_if_committed(&mut self, me: NodeId, head: Head, proof: Head) {
        let (id, later) = (head.batch.id, proof.batch.id);
        let is_listed = self.ballots[proof.batch.history].iter().any(|it| it.covers(id));
        let is_committed = later.covers(id) && (later != id || !proof.is_open)
            || is_listed && !self.omits(NoHistory);
        if head.is_open && (is_committed || self.omits(ApplyWithoutProof)) {
            self.history.reach(Milestone::CommittedByHistory, is_listed);
            self.apply(me, head.batch);
        }
    }

    /// C3, C5 and C6. The store in a vote stands for its digest.
    pub(crate) fn on_accepted(&mut self, me: NodeId, from: NodeId, ballot: Ballot, store: Records) {
        let Some(mut leader) = self.leader_in(me, ballot.term) else { return };
        let (head, view) = (self.nodes[me].head, self.nodes[me].view);
        leader.voters.insert(from);
        leader.is_history_obsolete |= leader.voters == view.replicas();
        if leader.is_proposing() && ballot == head.accepted {
            leader.votes.insert(from);
            leader.digests[from] = store;
            let equal = leader.votes.filter(|it| leader.digests[it] == leader.digests[me]);
            if ballot.is_opening() && equal.has(me) && self.is_quorum(me, equal) {
                (leader.is_current, leader.is_history_obsolete) = (true, true);
            }
            if self.is_quorum(me, leader.votes) {
                leader.phase = Phase::Idle;
                self.history.committed(head.batch);
                self.on_commit(me, ballot);
                self.broadcast(me, Body::Commit(ballot));
                self.history
                    .reach(Milestone::AdoptedAcrossEpochs, head.batch.id.term.epoch < view.epoch);
                self.history.reach(Milestone::SharedBatchChosen, ballot.shared > 0);
                self.history.reach(Milestone::ChosenWhileMigrating, view.is_migrating());
            }
        }
        self.nodes[me].leader = Some(leader);
    }

    pub(crate) fn on_commit(&mut self, me: NodeId, ballot: Ballot) {
        let head = self.nodes[me].head;
        if head.is_open && ballot.covers(head.accepted) {
            self.apply(me, head.batch);
            (self.nodes[me].head.is_open, self.nodes[me].unsettled_since) = (false, None);
        }
    }

    fn apply(&mut self, me: NodeId, batch: LeaderBatch) {
        self.history.applied(batch);
        self.merge_above_horizon(me, batch.records());
    }
}
