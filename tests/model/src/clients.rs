//! Plain writes and reads: rules P1, P2 and R1 to R3. A retry is a new write in the model.
//!
//! Replies are counted as soon as they are sent. The earliest acknowledgement is the strictest.

use crate::history::{Invariant, Milestone};
use crate::omission::Omission::*;
use crate::state::{
    Body, KEY_COUNT, NodeId, Phase, Read, Record, Set, Term, UNTAGGED, World, Write, untagged,
};

impl World {
    pub(crate) fn is_serving(&self, me: NodeId) -> bool {
        self.nodes[me].leader.is_some_and(|it| it.phase > Phase::Opening)
    }

    /// Starts a write whose messages are lost, except those to `reached`.
    pub(crate) fn plain_write(&mut self, me: NodeId, reached: Set) {
        let record = Record { version: self.new_version(me), is_live: true };
        let is_newest = self.history.is_current(UNTAGGED, record);
        for to in self.nodes[me].view.replicas().iter().filter(|it| reached.has(*it)) {
            self.send(me, to, Body::Write(self.writes.len()));
        }
        self.writes.push(Write { record, is_newest, ..Write::default() });
    }

    /// P2.
    pub(crate) fn on_write(&mut self, me: NodeId, index: usize) {
        let record = self.writes[index].record;
        if record.version <= self.nodes[me].view.fence && !self.omits(NoFence) {
            return;
        }
        let node = &self.nodes[me];
        if node.is_recovering && record.version <= node.lost
            || node.store[UNTAGGED] > record && !self.omits(PlainIgnoresStore)
            || node.open_version(UNTAGGED) > Some(record.version) && !self.omits(PlainIgnoresBatch)
        {
            return;
        }
        self.nodes[me].merge(UNTAGGED, record);
        if self.writes[index].replies[me].is_none() {
            self.on_written(me, index);
        }
    }

    /// P1 and M1.
    fn on_written(&mut self, from: NodeId, index: usize) {
        let (mut write, term) = (self.writes[index], self.nodes[from].head.promised);
        write.replies[from] = Some(term);
        write.serving = write.serving.max(self.is_serving(from).then_some(term));
        if !self.can_vote(from) && !self.omits(RecoveringVouches) {
            write.recovering.insert(from);
        }
        self.writes[index] = write;
        let (replicas, needs_leader) = (self.nodes[from].view.replicas(), write.serving.is_some());
        let is_counted = |reply: Term| {
            reply == write.serving.unwrap_or_default() || self.omits(PlainSkipsLeader)
        };
        let compatible = replicas.filter(|it| write.replies[it].is_some_and(is_counted));
        let votes = compatible.filter(|it| needs_leader || !write.recovering.has(it));
        if self.is_quorum(from, votes) || compatible == replicas {
            self.history.check(Invariant::LaterWritesWin, write.is_newest);
            self.history.acknowledged(UNTAGGED, write.record);
            self.history.reach(Milestone::PlainWriteWithLeader, needs_leader);
            self.history.reach(Milestone::PlainWriteWithoutLeader, !needs_leader);
        }
    }

    /// R1.
    pub(crate) fn leader_read(&mut self, me: NodeId) {
        if self.ready_leader(me).is_some() {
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
        if !self.promise(me, term) && !self.omits(UnconfirmedRead) {
            return;
        }
        if !self.omits(NoWriteBack) {
            self.merge_above_horizon(me, untagged(records[UNTAGGED]));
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
            let pending = votes.iter().filter_map(|it| self.nodes[it].open_version(key)).max();
            let newest = votes.iter().map(|it| self.nodes[it].store[key]).max().unwrap_or_default();
            if pending <= Some(newest.version) || self.omits(ReadIgnoresOpen) {
                self.history.quorum_read(key, newest);
            }
        }
    }
}
