//! The coordinator's handling of cluster changes: member reachability and replica placement.
//!
//! An operation continues across a topology change. If the replica set of its key has changed, the
//! request is resent to all replicas: see also [`Round`](super::super::round).

use std::rc::Rc;

use super::super::View;
use super::super::op::{Common, OpId, Status, Targets};
use super::super::read::LeaseUse;
use super::super::round::{Phase, Round};
use super::Coordinator;
use super::ops::OperationState;
use crate::model::{NodeId, Version};
use crate::quorum::thresholds::Quorum;
use crate::time::Now;
use crate::topology::Member;
use crate::wire::message::encode_key;

impl Coordinator {
    /// Handles a change of the topology or of the set of reachable members.
    pub fn on_view(&mut self, now: Now, view: View) {
        self.assert_drained();
        if view.own.is_some() {
            self.start_quiet_period(now, &view);
        }
        // New writes must be newer than the last flush.
        self.clock.pass(view.topology.cleared().timestamp);
        let view = Rc::new(view);
        let previous = self.view.replace(Rc::clone(&view));
        if let Some(own) = view.own {
            self.clock.set_node(own);
        }
        if let Some(previous) = previous {
            assert!(previous.epoch() <= view.epoch(), "epochs never decrease");
            if previous.epoch() != view.epoch() {
                self.discard_lost_stores(now, &previous);
                self.retarget_all(now);
            }
            for &node in previous.reachable.difference(&view.reachable) {
                self.discard_node(now, node);
            }
            for &node in view.reachable.difference(&previous.reachable) {
                self.find(now, node);
            }
        }
        self.start_due_catch_up(now);
        self.query_clocks(now);
        self.start_if_clocks_known(now);
        self.end_event();
    }

    /// Discards the replies of members with a new store, because they describe the lost one.
    fn discard_lost_stores(&mut self, now: Now, previous: &View) {
        let Some(view) = self.view.clone() else { return };
        let has_new_store = |member: &&Member| {
            previous.topology.member(member.id()).is_some_and(|it| it.store != member.store)
        };
        for node in view.topology.members.iter().filter(has_new_store).map(Member::node) {
            for id in self.ops.ids() {
                match self.ops.get(id) {
                    Some(OperationState::Write(write)) => write.discard_reply(node),
                    Some(OperationState::Read(read)) => read.discard_reply(node),
                    _ => {}
                }
            }
            self.discard_node(now, node);
        }
    }

    /// Retargets all operations to the replicas of a newer topology. A round restarts if its
    /// replicas or their stores have changed, or after a flush.
    fn retarget_all(&mut self, now: Now) {
        let Some(view) = self.view.clone() else { return };
        let is_stale =
            |common: &Common, targets: &Targets| targets.since() != view.since(common.token);
        for id in self.ops.ids() {
            let op = self.ops.get_ref(id).and_then(OperationState::quorum_op);
            if op.is_some_and(|(common, targets)| is_stale(common, targets)) {
                self.retarget_op(now, id);
            }
        }
        for id in self.round_ids(|round| is_stale(&round.common, &round.targets)) {
            self.retarget_round(now, id);
        }
    }

    fn round_ids(&self, predicate: impl Fn(&Round) -> bool) -> Vec<OpId> {
        self.rounds.iter().filter(|(_, round)| predicate(round)).map(|(id, _)| *id).collect()
    }

    /// Retargets a read or write to the current replicas of its key.
    fn retarget_op(&mut self, now: Now, id: OpId) {
        self.resend(now, id);
        match self.ops.get(id) {
            Some(OperationState::Write(write)) => {
                let progress = write.evaluate();
                self.on_write_progress(now, id, progress);
            }
            Some(OperationState::Read(read)) => {
                let progress = read.evaluate();
                self.on_read_progress(now, id, progress);
            }
            // A lease read was restarted and found too few replicas.
            None => {}
            Some(_) => unreachable!("the operation is a read or a write"),
        }
    }

    /// Sends a read or write to the replicas that have not received it or that asked for a retry.
    pub(super) fn resend(&mut self, now: Now, id: OpId) {
        let Some(view) = self.view.clone() else { return };
        let rule = self.rule();
        let mutation = match self.ops.get(id) {
            Some(OperationState::Write(write)) => {
                let set = view.placement.set(write.common.token);
                write.quorum = Quorum::to_write(write.common.level, set, rule);
                write.retarget(set);
                write.proposed()
            }
            Some(OperationState::Read(read)) => {
                // On a retry, replicas grant no lease, or one for a different replica set.
                if let LeaseUse::Holds(_) = std::mem::replace(&mut read.lease_use, LeaseUse::No) {
                    return self.read_majority(now, id);
                }
                let set = view.placement.set(read.common.token);
                read.quorum = Quorum::to_read(read.common.level, set, rule);
                let own = view.local_replica(read.common.token);
                match own.filter(|_| read.quorum == Quorum::of(1)) {
                    Some(own) => {
                        read.targets = Targets::only(own, set);
                        read.discard_reply(own);
                    }
                    None => read.retarget(set),
                }
                Rc::new(encode_key(&read.common.key, Version::ZERO))
            }
            _ => return,
        };
        self.send(now, id, mutation);
    }

    /// Retries an operation or a round.
    pub(super) fn retry(&mut self, now: Now, id: OpId) {
        match self.ops.get_ref(id) {
            _ if self.rounds.contains_key(&id) => self.retry_round(now, id),
            Some(OperationState::Write(write)) if write.is_contended() => {
                self.retry_pipeline(now, id);
            }
            _ => self.resend(now, id),
        }
    }

    /// Sends the in-flight operations to a node that has become reachable, because the other
    /// replicas may not reply.
    fn find(&mut self, now: Now, node: NodeId) {
        let is_unsent = |targets: &Targets| targets.status(node) == Some(Status::Unsent);
        for id in self.ops.ids() {
            let op = self.ops.get_ref(id).and_then(OperationState::quorum_op);
            if op.is_some_and(|(_, targets)| is_unsent(targets)) {
                self.resend(now, id);
            }
        }
        let is_in_flight = |it: &Round| matches!(it.phase, Phase::Preparing | Phase::Accepting);
        for id in self.round_ids(|round| is_in_flight(round) && is_unsent(&round.targets)) {
            self.retry_round(now, id);
        }
    }

    /// Handles the loss of a node, whose outstanding requests will get no reply.
    pub fn on_lost(&mut self, now: Now, node: NodeId) {
        self.assert_drained();
        self.discard_node(now, node);
        self.end_event();
    }

    fn discard_node(&mut self, now: Now, node: NodeId) {
        self.leases.discard_node(node);
        for id in self.ops.ids() {
            match self.ops.get(id) {
                Some(OperationState::Write(write)) if write.targets.awaits(node) => {
                    let progress = write.on_reply(node, Status::Lost, false);
                    self.on_write_progress(now, id, progress);
                }
                Some(OperationState::Read(read)) if read.targets.awaits(node) => {
                    let progress = read.on_failure(node, Status::Lost);
                    self.on_read_progress(now, id, progress);
                }
                Some(OperationState::Repair(peer, _)) if *peer == node => {
                    self.complete_repair(now, id, false);
                }
                _ => {}
            }
        }
        self.on_lost_rounds(now, node);
        if let Some(sequence) = self.unconfirmed.on_lost(node) {
            self.catch_up.missed(node, sequence);
        }
    }
}
