//! Plain writes and reads, concurrently with batches.
//!
//! - **P1.** A replica merges a plain write and replies with its promised term. The write is
//!   acknowledged by a quorum of replies with one term, including that of the term's leader, or by
//!   a quorum of replicas that have never promised a term.
//! - **P2.** The leader of the promised term replies only while it is serving (C4).
//! - **P3.** A replica reports a conflict if its store has a newer record. So does a leader whose
//!   batch in flight has one, because that batch would overwrite the write without having read it.
//!   The coordinator retries with a higher version, which is a new write in the model.
//! - **P4.** Before a leader first uses an untagged key, it merges the records of a quorum that has
//!   promised its term. The model does so at the earliest moment, with the promises.
//! - **R1.** A serving leader reads its store, but waits if its batch in flight writes an untagged
//!   key that is read. It replies once a quorum has then confirmed that it has no higher promise.
//! - **R2.** The confirmation carries the untagged records that were read, and replicas merge them
//!   durably first, because a plain write may have reached only the leader. This applies to every
//!   reply that depends on such a record without replacing it, for example a failed `SET NX`.
//! - **R3.** A read at `quorum` returns the newest record of a quorum. If the open batch of one of
//!   these replicas writes the key, the read goes to the leader instead.
//!
//! Replies are counted as soon as they are sent. The earliest acknowledgement is the strictest.

use crate::history::{Invariant, Milestone};
use crate::omission::Omission::*;
use crate::state::{
    Body, KEY_COUNT, NodeId, Phase, Read, Record, Set, Term, UNTAGGED, Version, World, Write,
};

impl World {
    pub(crate) fn is_serving(&self, me: NodeId) -> bool {
        self.nodes[me].leader.is_some_and(|it| it.phase == Phase::Serving)
    }

    /// Returns the version of the leader's batch in flight, if it writes the untagged key.
    fn version_in_flight(&self, me: NodeId) -> Option<Version> {
        let batch = self.nodes[me].leader?.in_flight?;
        batch.keys.has(UNTAGGED).then_some(batch.id.version)
    }

    /// Starts a write whose messages are lost, except those to `reached`.
    pub(crate) fn plain_write(&mut self, me: NodeId, reached: Set) {
        let record = Record { version: self.new_version(me), is_live: true };
        let is_newest = self.history.is_current(UNTAGGED, record);
        for to in self.nodes[me].view.replicas().iter().filter(|it| reached.has(*it)) {
            self.send(me, to, Body::Write(self.writes.len()));
        }
        self.writes.push(Write { record, replies: Default::default(), is_newest });
    }

    /// P2, P3, G3 and M4.
    pub(crate) fn on_write(&mut self, me: NodeId, index: usize) {
        let record = self.writes[index].record;
        if record.version <= self.nodes[me].view.fence && !self.omits(NoFence) {
            return;
        }
        self.nodes[me].merge(UNTAGGED, record);
        let term = self.nodes[me].head.promised;
        let is_leader = term != Term::default() && term.leader == me;
        let is_opening = self.nodes[me].leader.is_some_and(|it| it.phase == Phase::Opening);
        let is_ready =
            !is_leader || self.is_serving(me) || is_opening && self.omits(NoOpeningBatch);
        let has_conflict = self.nodes[me].store[UNTAGGED] > record
            && !self.omits(PlainIgnoresStore)
            || self.version_in_flight(me) > Some(record.version) && !self.omits(PlainIgnoresBatch);
        if is_ready && !has_conflict && (self.can_vote(me) || self.omits(RecoveringAcknowledges)) {
            self.on_written(me, index, term);
        }
    }

    /// P1.
    fn on_written(&mut self, from: NodeId, index: usize, term: Term) {
        self.writes[index].replies[from] = Some(term);
        let write = self.writes[index];
        let is_counted = |reply| reply == term || self.omits(PlainMixesTerms);
        let votes =
            self.nodes[from].view.replicas().filter(|it| write.replies[it].is_some_and(is_counted));
        let needs_leader = term != Term::default() && !self.omits(PlainSkipsLeader);
        if self.is_quorum(from, votes) && (!needs_leader || votes.has(term.leader)) {
            self.history.check(Invariant::LaterWritesWin, write.is_newest);
            self.history.acknowledged(UNTAGGED, write.record);
            self.history.reach(Milestone::PlainWriteWithLeader, needs_leader);
            self.history.reach(Milestone::PlainWriteWithoutLeader, !needs_leader);
        }
    }

    /// R1.
    pub(crate) fn leader_read(&mut self, me: NodeId) {
        if self.is_serving(me) && self.version_in_flight(me).is_none() {
            let (term, records) = (self.nodes[me].head.promised, self.nodes[me].store);
            let is_current = (0..KEY_COUNT).all(|key| self.history.is_current(key, records[key]));
            self.history.reach(Milestone::StaleLeaderReads, !is_current);
            self.broadcast(me, Body::Confirm(self.reads.len()));
            self.reads.push(Read { term, records, votes: Set::default(), is_current });
        }
    }

    /// R1 and R2.
    pub(crate) fn on_confirm(&mut self, me: NodeId, index: usize) {
        let Read { term, records, is_current, .. } = self.reads[index];
        if !self.can_vote(me) || term < self.nodes[me].head.promised && !self.omits(UnconfirmedRead)
        {
            return;
        }
        if !self.omits(NoWriteBack) {
            self.merge_above_horizon(me, records[UNTAGGED]);
        }
        self.reads[index].votes.insert(me);
        if self.is_quorum(me, self.reads[index].votes) {
            self.history.check(Invariant::LeaderReadsAreCurrent, is_current);
            self.history.returned(records);
        }
    }

    /// R3. Reads each key from the replicas among `asked` that reply.
    pub(crate) fn quorum_read(&mut self, me: NodeId, asked: Set) {
        let view = self.nodes[me].view;
        let replies = |it| self.can_vote(it) && self.nodes[it].view.epoch == view.epoch;
        let votes = view.replicas().filter(|it| asked.has(it) && replies(it));
        if !self.is_quorum(me, votes) {
            return;
        }
        for key in 0..KEY_COUNT {
            let is_open = votes.iter().any(|it| self.nodes[it].open_version(key).is_some());
            if !is_open || self.omits(ReadIgnoresOpen) {
                let newest = votes.iter().map(|it| self.nodes[it].store[key]).max();
                self.history.quorum_read(key, newest.unwrap_or_default());
            }
        }
    }
}
