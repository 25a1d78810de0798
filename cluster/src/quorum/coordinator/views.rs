//! The coordinator's handling of cluster changes: member reachability and replica placement.
//!
//! An operation continues across a topology change. If the replica set of its key has changed, the
//! request is resent to all replicas.

use std::rc::Rc;

use super::Coordinator;
use super::ops::OpState;
use crate::model::NodeId;
use crate::model::time::Now;
use crate::quorum::op::{OpId, OpMeta, Status, Targets};
use crate::quorum::thresholds::JointQuorum;
use crate::quorum::view::View;
use crate::topology::Member;

impl Coordinator {
    /// Handles a change of the topology or of the set of reachable members.
    pub fn on_view(&mut self, now: Now, view: View) {
        self.assert_drained();
        if view.local.is_some() {
            self.start_quiet_period(now, &view);
        }
        // New writes must be newer than the last flush.
        self.clock.advance_past_cutoff(view.topology.flushes.latest().timestamp);
        let view = Rc::new(view);
        let previous = self.view.replace(Rc::clone(&view));
        if let Some(local) = view.local {
            self.clock.set_node(local);
        }
        let is_unchanged = |old: &View| {
            old.epoch() == view.epoch() || old.topology.has_same_replicas(&view.topology)
        };
        if !previous.as_deref().is_some_and(is_unchanged) {
            self.barrier_events.on_placement(now.at);
        }
        if let Some(previous) = previous {
            assert!(previous.epoch() <= view.epoch(), "epochs never decrease");
            if previous.epoch() != view.epoch() {
                self.discard_lost_stores(now, &previous);
                self.retarget_all(now);
            }
            for &node in previous.reachable.difference(&view.reachable) {
                self.fail_requests_to(now, node);
            }
            for &node in view.reachable.difference(&previous.reachable) {
                self.on_reachable(now, node);
            }
        }
        self.start_due_catch_up(now);
        self.query_clocks(now);
        self.resume_clock_waiters(now);
        self.finish_event();
    }

    /// Discards the replies of members with a new store, because they describe the lost one.
    fn discard_lost_stores(&mut self, now: Now, previous: &View) {
        let Some(view) = self.view.clone() else { return };
        let has_new_store = |member: &&Member| {
            previous.topology.member(member.id()).is_some_and(|it| it.store != member.store)
        };
        for node in view.topology.members.iter().filter(has_new_store).map(Member::node) {
            for id in self.ops.ids() {
                match self.ops.get_mut(id) {
                    Some(OpState::Write(write)) => write.discard_reply(node),
                    Some(OpState::Read(read)) => read.discard_reply(node),
                    _ => {}
                }
            }
            self.fail_requests_to(now, node);
        }
    }

    /// Retargets all operations to the replicas of a newer topology.
    fn retarget_all(&mut self, now: Now) {
        let Some(view) = self.view.clone() else { return };
        let is_stale =
            |meta: &OpMeta, targets: &Targets| targets.epoch() != view.slot_epoch(meta.token);
        for id in self.ops.ids() {
            let op = self.ops.get(id).and_then(OpState::quorum_op);
            if op.is_some_and(|(meta, targets)| is_stale(meta, targets)) {
                self.retarget_op(now, id);
            }
        }
    }

    /// Retargets a read or write to the current replicas of its key.
    fn retarget_op(&mut self, now: Now, id: OpId) {
        self.resend(now, id);
        match self.ops.get_mut(id) {
            Some(OpState::Write(write)) => {
                let progress = write.evaluate();
                self.on_write_progress(now, id, progress);
            }
            Some(OpState::Read(read)) => {
                let progress = read.evaluate();
                self.on_read_progress(now, id, progress);
            }
            _ => unreachable!("the operation is a read or a write"),
        }
    }

    /// Sends a read or write to the replicas that have not received it or that asked for a retry.
    pub(super) fn resend(&mut self, now: Now, id: OpId) {
        let Some(view) = self.view.clone() else { return };
        let policy = self.policy();
        match self.ops.get_mut(id) {
            Some(OpState::Write(write)) => {
                let set = view.placement.replica_set(write.meta.token);
                write.quorum = JointQuorum::for_write(write.meta.level, set, policy);
                write.retarget(set);
            }
            Some(OpState::Read(read)) => {
                let set = view.placement.replica_set(read.meta.token);
                read.quorum = JointQuorum::for_read(read.meta.level, set, policy);
                match view.local_replica(read.meta.token) {
                    Some(local) if read.quorum == JointQuorum::stable(1) => {
                        read.targets = Targets::single(local, set);
                        read.discard_reply(local);
                    }
                    _ => read.retarget(set),
                }
            }
            _ => return,
        }
        self.send(now, id);
    }

    /// Retries an operation.
    pub(super) fn retry(&mut self, now: Now, id: OpId) {
        match self.ops.get(id) {
            Some(OpState::Write(write)) if write.is_contended() => self.retry_pipeline(now, id),
            _ => self.resend(now, id),
        }
    }

    /// Schedules a retry if an operation needs a replica whose connection was lost.
    pub(super) fn retry_if_stranded(&mut self, now: Now, id: OpId) {
        let is_stranded = match self.ops.get(id) {
            Some(OpState::Write(it)) => it.meta.is_patient && it.targets.is_stranded(it.quorum),
            Some(OpState::Read(it)) => it.meta.is_patient && it.targets.is_stranded(it.quorum),
            _ => false,
        };
        if is_stranded {
            self.retries.schedule(now.at + super::RETRY_DELAY, id);
            if let Some(OpState::Write(write)) = self.ops.get_mut(id) {
                write.on_interrupted(self.config.drift_max);
            }
        }
    }

    /// Sends the in-flight operations to a node that has become reachable, because the other
    /// replicas may not reply.
    fn on_reachable(&mut self, now: Now, node: NodeId) {
        self.expedite_clock_query(node);
        let is_unsent = |targets: &Targets| targets.status(node) == Some(Status::Unsent);
        for id in self.ops.ids() {
            let op = self.ops.get(id).and_then(OpState::quorum_op);
            if op.is_some_and(|(_, targets)| is_unsent(targets)) {
                self.resend(now, id);
            }
        }
    }

    /// Handles the loss of a node, whose outstanding requests will get no reply.
    pub fn on_lost(&mut self, now: Now, node: NodeId) {
        self.assert_drained();
        self.fail_requests_to(now, node);
        self.finish_event();
    }

    fn fail_requests_to(&mut self, now: Now, node: NodeId) {
        self.reset_flow(now.at, node);
        for id in self.ops.ids() {
            match self.ops.get_mut(id) {
                Some(OpState::Write(write)) if write.targets.awaits(node) => {
                    let progress = write.on_lost(node);
                    self.on_write_progress(now, id, progress);
                    self.retry_if_stranded(now, id);
                }
                Some(OpState::Read(read)) if read.targets.awaits(node) => {
                    let status = read.meta.status_after_loss();
                    self.on_read_failure(now, id, node, status);
                    self.retry_if_stranded(now, id);
                }
                Some(OpState::Hint(peer, _)) if *peer == node => {
                    self.complete_hint(now, id, false);
                }
                _ => {}
            }
        }
        if let Some(sequences) = self.unconfirmed.remove_peer(node) {
            self.catch_up.record_miss(node, sequences);
        }
    }
}
