//! The coordinator's handling of plain reads and writes, which need no consensus round.

use std::rc::Rc;

use super::late_replies::charge_for;
use super::ops::{OpState, QueuedOp};
use super::rounds::RmwKind;
use super::{
    Archive, Coordinator, CoordinatorOutput, RETRY_DELAY, leases, refusal_status, request_id,
    split_request_id,
};
use crate::model::{NodeId, Timestamp, Version};
use crate::mutation::{self, Draft, Mutation};
use crate::quorum::expiry;
use crate::quorum::op::{Level, OpError, OpId, OpMeta, Outcome, ReplicaRecord, Status, Targets};
use crate::quorum::read::{LeaseUse, QuorumRead, ReadProgress};
use crate::quorum::thresholds::JointQuorum;
use crate::quorum::write::{QuorumWrite, WriteProgress};
use crate::time::Now;
use crate::topology::replica_set::ReplicaSet;
use crate::wire::message::{Reason, Reply, ReplyKind, encode_key};

impl Coordinator {
    pub(super) fn start_read(&mut self, now: Now, id: OpId, meta: OpMeta) {
        let Some(mut read) = self.new_read(id, meta) else { return };
        read.is_blocked = self.pipelines.push_read(&read.meta, id);
        let is_linearizable = read.meta.level == Level::Linearizable;
        if self.config.has_read_leases && is_linearizable && !read.is_blocked {
            self.use_lease(now, &mut read);
        }
        self.send_read(now, id, read);
    }

    /// Creates a read that has not been sent yet. Fails the operation and returns `None` if too few
    /// replicas are reachable.
    #[inline]
    pub(super) fn new_read(&mut self, id: OpId, meta: OpMeta) -> Option<QuorumRead> {
        let (level, policy) = (meta.level, self.policy());
        let quorum_for = |set: &ReplicaSet| JointQuorum::for_read(level, set, policy);
        let (mut targets, quorum) = self.targets_or_fail(id, meta.token, quorum_for)?;
        let view = self.view.as_ref().expect("the view is set");
        if quorum == JointQuorum::stable(1)
            && let Some(local) = view.local_replica(meta.token)
        {
            targets = Targets::single(local, view.placement.replica_set(meta.token));
        }
        Some(QuorumRead::new(meta, targets, quorum))
    }

    #[inline]
    pub(super) fn send_read(&mut self, now: Now, id: OpId, read: QuorumRead) {
        let key = Rc::new(encode_key(&read.meta.key, Version::ZERO));
        self.ops.insert(id, OpState::Read(read));
        self.send(now, id, key);
    }

    pub(super) fn start_write(&mut self, now: Now, id: OpId, meta: OpMeta, draft: Draft) {
        let (level, policy) = (meta.level, self.policy());
        let quorum_for = |set: &ReplicaSet| JointQuorum::for_write(level, set, policy);
        let Some((targets, quorum)) = self.targets_or_fail(id, meta.token, quorum_for) else {
            return;
        };
        if !self.may_issue_versions(now) {
            return self.wait_for_clocks(now, id, meta, QueuedOp::Write(draft));
        }
        if let Some(error) = self.clock_error(now) {
            return self.complete(id, Outcome::NotApplied(error));
        }
        let version = self.clock.tick_plain(now.timestamp());
        let mut write = QuorumWrite::new(meta, targets, quorum, draft, version);
        write.is_blocked = self.pipelines.push_write(&write.meta, id);
        let proposed = write.stamped();
        self.ops.insert(id, OpState::Write(write));
        self.send(now, id, proposed);
    }

    /// Handles a reply to any attempt of a write. `newer` is the record that superseded the write
    /// on the replica.
    pub(super) fn on_write_reply(
        &mut self,
        now: Now,
        from: NodeId,
        reply: Reply,
        newer: Option<&Mutation<'_>>,
    ) {
        let (id, attempt) = split_request_id(reply.id);
        let newer = newer.map(|record| record.version);
        let (status, replaced) = match (reply.kind, newer) {
            (ReplyKind::Written { replaced }, None) => (Status::Acked, replaced),
            (ReplyKind::Written { .. }, Some(newer)) => match self.on_preempted(now, newer) {
                Status::Preempted => (Status::Superseded, false),
                too_far_ahead => (too_far_ahead, false),
            },
            (ReplyKind::Preempted { by }, _) => (self.on_preempted(now, by.into()), false),
            (ReplyKind::Refused { reason, .. }, _) => (refusal_status(reason), false),
            _ => return,
        };
        let Some(OpState::Write(write)) = self.ops.get_mut(id) else { return };
        let newer = newer.unwrap_or(Version::ZERO);
        if write.attempt != attempt {
            if matches!(status, Status::Acked | Status::Superseded) {
                write.on_stale_reply(attempt, from, newer);
            }
            return;
        }
        let progress = match status {
            Status::Superseded => write.on_superseded(from, newer),
            _ => write.on_reply(from, status, replaced),
        };
        if matches!(status, Status::RetryPending(_)) {
            self.retries.schedule(now.at + RETRY_DELAY, id);
        }
        self.on_write_progress(now, id, progress);
    }

    pub(super) fn on_write_progress(
        &mut self,
        now: Now,
        mut id: OpId,
        mut progress: WriteProgress,
    ) {
        // Completing one write may decide every later operation in its pipeline.
        while let WriteProgress::Decided(outcome) = progress {
            let meta = self.complete_write(now, id, outcome);
            let Some(next) = self.advance_pipeline(now, &meta, id) else { return };
            (id, progress) = next;
        }
        match progress {
            WriteProgress::Pending | WriteProgress::Decided(_) => {}
            WriteProgress::Contended => self.retries.schedule(now.at + RETRY_DELAY, id),
            WriteProgress::Preempted => self.retry_pipeline(now, id),
        }
    }

    /// Completes a write. It is logged for catch-up only if a replica confirmed it. Replaying any
    /// other write could make it appear after a deletion that found it on no replica.
    fn complete_write(&mut self, now: Now, id: OpId, outcome: Outcome) -> OpMeta {
        let Some(OpState::Write(mut write)) = self.ops.remove(id) else {
            unreachable!("the operation is a write")
        };
        if write.targets.ack_count() > 0 {
            let sequence = self.append_log(write.stamped());
            let request = request_id(id, write.attempt);
            self.track_unconfirmed(now, &write.targets, request, sequence, write.meta.deadline);
        }
        self.report(id, outcome);
        write.meta
    }

    pub(super) fn on_read_reply(
        &mut self,
        now: Now,
        id: OpId,
        from: NodeId,
        reply: Reply,
        mutation: Option<&Mutation<'_>>,
    ) {
        let Some(OpState::Read(read)) = self.ops.get_mut(id) else { return };
        if let LeaseUse::Held(version) = read.lease_use {
            return self.on_lease_read_reply(now, id, version, reply, mutation);
        }
        let progress = match reply.kind {
            ReplyKind::Found { is_accepted } => {
                // A lease needs a grant in every remote reply, and lasts as long as the shortest.
                let local = || self.view.as_ref().and_then(|view| view.local);
                if let LeaseUse::Requesting { term, .. } = &mut read.lease_use
                    && local() != Some(from)
                {
                    match reply.lease.filter(|lease| local() == Some(lease.holder)) {
                        Some(lease) => *term = leases::time_left(lease).min(*term),
                        None => read.lease_use = LeaseUse::Unused,
                    }
                }
                // A later write by this client must get a higher version. A timestamp too far ahead
                // is ignored, because no replica would accept it.
                let observed = mutation.map_or(Timestamp::ZERO, |it| it.version.timestamp);
                let _ = self.clock.observe(observed, now.wall);
                let rank = expiry::rank_of(mutation);
                let record = mutation.filter(|_| read.needs_record(rank));
                let record = record.map(|record| Rc::new(mutation::encode(record)));
                let charge = charge_for(&self.account, record.as_ref());
                read.on_record(ReplicaRecord { from, rank, is_accepted, record, charge })
            }
            ReplyKind::Refused { reason, .. } => {
                let status = refusal_status(reason);
                if matches!(status, Status::RetryPending(_)) {
                    self.retries.schedule(now.at + RETRY_DELAY, id);
                }
                read.on_failure(from, status)
            }
            _ => return,
        };
        self.on_read_progress(now, id, progress);
    }

    pub(super) fn on_read_progress(&mut self, now: Now, id: OpId, progress: ReadProgress) {
        match progress {
            ReadProgress::Pending => return,
            ReadProgress::Decided(record) => {
                if self.config.has_read_leases {
                    self.store_lease(id, record.as_ref());
                }
                if !self.report_record(now, id, record) {
                    return;
                }
            }
            ReadProgress::Failed(error) => self.report(id, Outcome::NotApplied(error)),
            ReadProgress::Diverged => return self.escalate_read(now, id),
        }
        let read = self.remove_read(id);
        self.finish_read(now, id, read);
    }

    /// Continues a linearizable read as a consensus round.
    fn escalate_read(&mut self, now: Now, id: OpId) {
        self.stats.slow_reads += 1;
        let read = self.remove_read(id);
        self.queue_rmw(now, id, read.meta, RmwKind::Read);
    }

    #[inline]
    fn remove_read(&mut self, id: OpId) -> QuorumRead {
        match self.ops.remove(id) {
            Some(OpState::Read(read)) => read,
            _ => unreachable!("the operation is a read"),
        }
    }

    /// Applies expiry to the record that a read found and reports it. Returns false if the read
    /// continues, because the first linearizable read of an expired record needs a consensus round.
    pub(super) fn report_record(&mut self, now: Now, id: OpId, record: Option<Archive>) -> bool {
        let Some(OpState::Read(read)) = self.ops.get_mut(id) else {
            unreachable!("the operation is a read")
        };
        let level = read.meta.level;
        match self.is_expired(now, record.as_ref()) {
            Err(error) => self.report(id, Outcome::NotApplied(error)),
            Ok(true) if level == Level::Linearizable => {
                self.escalate_read(now, id);
                return false;
            }
            Ok(_) => {
                let record = expiry::apply_expiry(record, now.wall);
                self.outputs.push_back(CoordinatorOutput::Record { op: id, record });
            }
        }
        true
    }

    /// Returns true if a record has expired. Fails if this node's clock is too far off to decide,
    /// because the expiry lies between its time and that of most other clocks.
    pub(super) fn is_expired(&self, now: Now, record: Option<&Archive>) -> Result<bool, OpError> {
        let Some(expires_at) = expiry::expires_at(record) else { return Ok(false) };
        let drift_max = self.config.drift_max;
        if expiry::is_archive_expired(record, now.wall) {
            let is_ahead = self.skew.is_ahead(now, drift_max);
            return if is_ahead { Err(OpError::ClockAhead) } else { Ok(true) };
        }
        let is_behind = self.skew.is_behind(now, drift_max, expires_at);
        if is_behind { Err(OpError::ClockBehind) } else { Ok(false) }
    }

    /// Handles preemption by a higher version: advances the clock past it if the drift limit
    /// allows.
    pub(super) fn on_preempted(&mut self, now: Now, by: Version) -> Status {
        match self.clock.observe(by.timestamp, now.wall) {
            Ok(()) => Status::Preempted,
            Err(_) => Status::Refused(Reason::Drift),
        }
    }
}
