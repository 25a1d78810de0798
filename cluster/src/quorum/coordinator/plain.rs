//! The coordinator's handling of plain reads and writes, which need no consensus round.

use std::rc::Rc;

use super::super::expiry;
use super::super::op::{Common, Level, OpId, Outcome, ReplicaRecord, Status, Targets, Why};
use super::super::read::{LeaseUse, QuorumRead, ReadProgress};
use super::super::write::{QuorumWrite, WriteProgress};
use super::changes::ChangeKind;
use super::ops::{OperationState, Waiting};
use super::settle::charge_for;
use super::{
    Archive, Coordinator, CoordinatorOutput, RETRY_DELAY, leases, op_of, request_of, status_of,
};
use crate::model::{NodeId, Timestamp, Version};
use crate::mutation::{self, Draft, Mutation};
use crate::quorum::thresholds::Quorum;
use crate::time::Now;
use crate::topology::replica_set::ReplicaSet;
use crate::wire::message::{Reason, Reply, ReplyKind, encode_key};

impl Coordinator {
    pub(super) fn start_read(&mut self, now: Now, id: OpId, common: Common) {
        let Some(mut read) = self.new_read(id, common) else { return };
        read.is_blocked = self.pipelines.add_read(&read.common, id);
        let is_linearizable = read.common.level == Level::Linearizable;
        if self.config.has_read_leases && is_linearizable && !read.is_blocked {
            self.use_lease(now, &mut read);
        }
        self.send_read(now, id, read);
    }

    /// Creates a read that has not been sent yet. Fails the operation and returns `None` if too few
    /// replicas are reachable.
    #[inline]
    pub(super) fn new_read(&mut self, id: OpId, common: Common) -> Option<QuorumRead> {
        let (level, rule) = (common.level, self.rule());
        let quorum_of = |set: &ReplicaSet| Quorum::to_read(level, set, rule);
        let (mut targets, quorum) = self.targets(id, common.token, quorum_of)?;
        let view = self.view.as_ref().expect("the view is set");
        if quorum == Quorum::of(1)
            && let Some(own) = view.local_replica(common.token)
        {
            targets = Targets::only(own, view.placement.set(common.token));
        }
        Some(QuorumRead::new(common, targets, quorum))
    }

    #[inline]
    pub(super) fn send_read(&mut self, now: Now, id: OpId, read: QuorumRead) {
        let key = Rc::new(encode_key(&read.common.key, Version::ZERO));
        self.ops.put(id, OperationState::Read(read));
        self.send(now, id, key);
    }

    pub(super) fn start_write(&mut self, now: Now, id: OpId, common: Common, draft: Draft) {
        let (level, rule) = (common.level, self.rule());
        let quorum_of = |set: &ReplicaSet| Quorum::to_write(level, set, rule);
        let Some((targets, quorum)) = self.targets(id, common.token, quorum_of) else { return };
        if !self.may_issue_versions(now) {
            return self.wait_for_clocks(now, id, common, Waiting::Write(draft));
        }
        if let Some(error) = self.clock_error(now) {
            return self.done(id, Outcome::NotApplied(error));
        }
        let version = self.clock.tick_plain(now.timestamp());
        let mut write = QuorumWrite::new(common, targets, quorum, draft, version);
        write.is_blocked = self.pipelines.add_write(&write.common, id);
        let proposed = write.proposed();
        self.ops.put(id, OperationState::Write(write));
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
        let (id, attempt) = op_of(reply.request);
        let newer = newer.map(|record| record.version);
        let (status, replaced) = match (reply.kind, newer) {
            (ReplyKind::Written { replaced }, None) => (Status::Yes, replaced),
            (ReplyKind::Written { .. }, Some(newer)) => match self.preempted(now, newer) {
                Status::Preempted => (Status::Superseded, false),
                too_far_ahead => (too_far_ahead, false),
            },
            (ReplyKind::Preempted { by }, _) => (self.preempted(now, by.into()), false),
            (ReplyKind::Refused { reason, .. }, _) => (status_of(reason), false),
            _ => return,
        };
        let Some(OperationState::Write(write)) = self.ops.get(id) else { return };
        let newer = newer.unwrap_or(Version::ZERO);
        let progress = match (status, write.attempt == attempt) {
            (Status::Superseded, true) => write.on_superseded(from, newer),
            (_, true) => write.on_reply(from, status, replaced),
            (Status::Yes | Status::Superseded, false) => {
                return write.on_earlier_reply(attempt, from, newer);
            }
            (_, false) => return,
        };
        if matches!(status, Status::RetryPending(_)) {
            self.retries.add(now.at + RETRY_DELAY, id);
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
            let common = self.complete_write(now, id, outcome);
            let Some(next) = self.advance_pipeline(now, &common, id) else { return };
            (id, progress) = next;
        }
        match progress {
            WriteProgress::Pending | WriteProgress::Decided(_) => {}
            WriteProgress::Contended => self.retries.add(now.at + RETRY_DELAY, id),
            WriteProgress::Preempted => self.retry_pipeline(now, id),
        }
    }

    /// Completes a write. It is logged for catch-up only if a replica confirmed it. Replaying any
    /// other write could make it appear after a deletion that found it on no replica.
    fn complete_write(&mut self, now: Now, id: OpId, outcome: Outcome) -> Common {
        let Some(OperationState::Write(mut write)) = self.ops.take(id) else {
            unreachable!("the operation is a write")
        };
        if write.targets.ack_count() > 0 {
            let sequence = self.log(write.proposed());
            let request = request_of(id, write.attempt);
            self.settle(now, &write.targets, request, sequence, write.common.deadline);
        }
        self.report(id, outcome);
        write.common
    }

    pub(super) fn on_read_reply(
        &mut self,
        now: Now,
        id: OpId,
        from: NodeId,
        reply: Reply,
        mutation: Option<&Mutation<'_>>,
    ) {
        let Some(OperationState::Read(read)) = self.ops.get(id) else { return };
        if let LeaseUse::Holds(version) = read.lease_use {
            return self.on_lease_read_reply(now, id, version, reply, mutation);
        }
        let progress = match reply.kind {
            ReplyKind::Found { is_in_order } => {
                let own = || self.view.as_ref().and_then(|view| view.own);
                if let LeaseUse::Requesting { term, .. } = &mut read.lease_use
                    && own() != Some(from)
                {
                    match reply.lease.filter(|lease| own() == Some(lease.holder)) {
                        Some(lease) => *term = leases::time_left(lease).min(*term),
                        None => read.lease_use = LeaseUse::No,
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
                read.on_replica_record(ReplicaRecord { from, rank, is_in_order, record, charge })
            }
            ReplyKind::Refused { reason, .. } => {
                let status = status_of(reason);
                if matches!(status, Status::RetryPending(_)) {
                    self.retries.add(now.at + RETRY_DELAY, id);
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
            ReadProgress::Disagreed => return self.escalate_read(now, id),
        }
        let read = self.remove_read(id);
        self.settle_read(now, id, read);
    }

    /// Continues a linearizable read as a consensus round.
    fn escalate_read(&mut self, now: Now, id: OpId) {
        self.stats.long_reads += 1;
        let read = self.remove_read(id);
        self.queue_change(now, id, read.common, ChangeKind::Read);
    }

    #[inline]
    fn remove_read(&mut self, id: OpId) -> QuorumRead {
        match self.ops.take(id) {
            Some(OperationState::Read(read)) => read,
            _ => unreachable!("the operation is a read"),
        }
    }

    /// Applies expiry to the record that a read found and reports it. Returns false if the read
    /// continues, because the first linearizable read of an expired record needs a consensus round.
    pub(super) fn report_record(&mut self, now: Now, id: OpId, record: Option<Archive>) -> bool {
        let Some(OperationState::Read(read)) = self.ops.get(id) else {
            unreachable!("the operation is a read")
        };
        let level = read.common.level;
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
    pub(super) fn is_expired(&self, now: Now, record: Option<&Archive>) -> Result<bool, Why> {
        let Some(expires_at) = expiry::expiry_of(record) else { return Ok(false) };
        let drift_max = self.config.drift_max;
        if expiry::is_archive_expired(record, now.wall) {
            let is_ahead = self.skew.is_ahead(now, drift_max);
            return if is_ahead { Err(Why::ClockAhead) } else { Ok(true) };
        }
        let is_behind = self.skew.is_behind(now, drift_max, expires_at);
        if is_behind { Err(Why::ClockBehind) } else { Ok(false) }
    }

    /// Handles preemption by a higher version: advances the clock past it if the drift limit
    /// allows.
    pub(super) fn preempted(&mut self, now: Now, by: Version) -> Status {
        match self.clock.observe(by.timestamp, now.wall) {
            Ok(()) => Status::Preempted,
            Err(_) => Status::No(Reason::Drift),
        }
    }
}
