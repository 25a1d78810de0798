//! The coordinator's handling of plain reads and writes, which need no consensus round.

use super::ops::OpState;
use super::{
    Archive, Coordinator, CoordinatorOutput, RETRY_DELAY, check_quorum, request_id,
    split_request_id,
};
use crate::model::mutation::{self, Draft, Mutation};
use crate::model::time::Now;
use crate::model::{NodeId, Timestamp, Version};
use crate::quorum::expiry;
use crate::quorum::op::{Level, OpError, OpId, OpKind, OpMeta, Outcome, Status, Targets};
use crate::quorum::read::{QuorumRead, ReadProgress};
use crate::quorum::thresholds::JointQuorum;
use crate::quorum::write::{QuorumWrite, WriteProgress};
use crate::wire::message::{Reason, Reply, ReplyKind};

impl Coordinator {
    #[inline(always)]
    pub(super) fn start_read(
        &mut self,
        now: Now,
        id: OpId,
        meta: OpMeta,
        key: &[u8],
        kind: OpKind,
    ) -> Result<(), OpError> {
        let view = self.member_view().ok_or(OpError::NoCluster)?;
        let (set, local) = (view.placement.replica_set(meta.token), view.local_replica(meta.token));
        let quorum = JointQuorum::for_read(meta.level, set, self.policy());
        let targets = match local {
            Some(local) if quorum == JointQuorum::stable(1) => Targets::single(local, set),
            _ => Targets::new(set),
        };
        if !meta.is_patient {
            check_quorum(view, set, quorum)?;
        }
        let OpState::Read(read) =
            self.ops.occupy(id).insert(OpState::Read(QuorumRead::new(meta, targets, quorum)))
        else {
            unreachable!("the operation is a read")
        };
        read.key.extend_from_slice(key);
        read.is_blocked = self.pipelines.push_read(&read.meta, id);
        let mut adopted = None;
        match (kind, local) {
            (OpKind::Await(version), _) => read.awaited = Some(version),
            (OpKind::Verify { pending, record, asked }, Some(local)) if !read.is_blocked => {
                adopted = asked;
                let rank =
                    expiry::rank_of(record.as_ref().map(|it| mutation::access_local(it)).as_ref());
                let _ = self.clock.observe(rank.version.timestamp, now.wall);
                read.pending = pending;
                read.targets.set_status(local, Status::Sent);
                read.add_record(local, rank, || record);
                if quorum == JointQuorum::stable(1) {
                    let progress = read.evaluate();
                    self.on_read_progress(now, id, progress);
                    return Ok(());
                }
            }
            _ => {}
        }
        if read.is_blocked
            || read.awaited.is_some()
            || quorum.next > 0
            || !self.send_to_nearest(now, id, adopted)
        {
            self.send(now, id);
        }
        Ok(())
    }

    #[inline(always)]
    pub(super) fn start_write(
        &mut self,
        now: Now,
        id: OpId,
        meta: OpMeta,
        key: &[u8],
        draft: Draft,
    ) -> Result<(), OpError> {
        let view = self.member_view().ok_or(OpError::NoCluster)?;
        let set = view.placement.replica_set(meta.token);
        let (targets, quorum) =
            (Targets::new(set), JointQuorum::for_write(meta.level, set, self.policy()));
        check_quorum(view, set, quorum)?;
        if !self.may_issue_versions(now) {
            self.wait_for_clocks(now, id, meta, key, OpKind::Write(draft));
            return Ok(());
        }
        if let Some(error) = self.clock_error(now) {
            return Err(error);
        }
        let version = self.clock.tick_plain(now.timestamp());
        let is_blocked = self.pipelines.push_write(&meta, id);
        if let OpState::Write(write) = self
            .ops
            .occupy(id)
            .insert(OpState::Write(QuorumWrite::new(meta, targets, quorum, draft, version)))
        {
            write.is_blocked = is_blocked;
        }
        self.send(now, id);
        Ok(())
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
            (ReplyKind::Written { replaced, .. }, None) => (Status::Acked, replaced),
            (ReplyKind::Written { .. }, Some(newer)) => match self.on_preempted(now, newer) {
                Status::Preempted => (Status::Superseded, false),
                too_far_ahead => (too_far_ahead, false),
            },
            (ReplyKind::Preempted { by }, _) => (self.on_preempted(now, by), false),
            (ReplyKind::Refused { reason, .. }, _) => (Status::for_refusal(reason), false),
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
        if let ReplyKind::Written { leadership, .. } = reply.kind {
            write.on_leadership(from, leadership);
        }
        if status == Status::RetryPending(Reason::Frozen) {
            write.on_deferred(from);
        }
        let progress = match status {
            Status::Superseded => write.on_superseded(from, newer),
            _ => write.on_reply(from, status, replaced),
        };
        if matches!(status, Status::RetryPending(_)) {
            self.retries.schedule(now.at + RETRY_DELAY, id);
        }
        if !matches!(progress, WriteProgress::Pending) {
            self.on_write_progress(now, id, progress);
        }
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
            WriteProgress::LeaderMissing => self.await_leader(now, id),
            WriteProgress::Preempted => self.retry_pipeline(now, id),
        }
    }

    /// Completes a write. It is logged for catch-up only if a replica confirmed it. Replaying any
    /// other write could make it appear after a deletion that found it on no replica.
    fn complete_write(&mut self, now: Now, id: OpId, outcome: Outcome) -> OpMeta {
        let Some(OpState::Write(write)) = self.ops.get_mut(id) else {
            unreachable!("the operation is a write")
        };
        let meta = OpMeta { charge: None, ..write.meta };
        if write.targets.ack_count() > 0 {
            let (targets, request, stamped) = (
                std::mem::take(&mut write.targets),
                request_id(id, write.attempt),
                write.stamped(),
            );
            let sequence = self.append_log(stamped);
            self.track_unconfirmed(now, &targets, request, sequence, meta.deadline);
        }
        self.ops.discard(id);
        self.report(id, outcome);
        meta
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
        match reply.kind {
            ReplyKind::Found { .. } | ReplyKind::Long { .. }
                if Some(expiry::rank_of(mutation).version) < read.awaited =>
            {
                return self.on_read_failure(
                    now,
                    id,
                    from,
                    Status::RetryPending(Reason::Overloaded),
                );
            }
            ReplyKind::Found { pending } | ReplyKind::Long { pending } => {
                read.pending = read.pending.max(pending);
                // A later write by this client must get a higher version. A timestamp too far ahead
                // is ignored, because no replica would accept it.
                let observed = mutation.map_or(Timestamp::ZERO, |it| it.version.timestamp);
                let _ = self.clock.observe(observed, now.wall);
                let (mut rank, is_long) =
                    (expiry::rank_of(mutation), matches!(reply.kind, ReplyKind::Long { .. }));
                rank.has_value |= is_long;
                read.add_record(from, rank, || {
                    mutation.filter(|_| !is_long).map(mutation::archive)
                });
            }
            ReplyKind::Omitted { version } => read.add_omitted(from, version),
            ReplyKind::Refused { reason, .. } => {
                return self.on_read_failure(now, id, from, Status::for_refusal(reason));
            }
            _ => return,
        }
        let progress = read.evaluate();
        if read.lacks_value() {
            self.send(now, id);
        }
        self.on_read_progress(now, id, progress);
    }

    /// Handles a replica that has rejected a read or will not reply.
    pub(super) fn on_read_failure(&mut self, now: Now, id: OpId, from: NodeId, status: Status) {
        if matches!(self.ops.get(id), Some(OpState::Read(read)) if read.may_hedge) {
            self.skew.mark_overdue(from);
            self.send(now, id);
        }
        let Some(OpState::Read(read)) = self.ops.get_mut(id) else { return };
        if matches!(status, Status::RetryPending(_)) {
            self.retries.schedule(now.at + RETRY_DELAY, id);
        }
        let progress = read.on_failure(from, status);
        self.on_read_progress(now, id, progress);
    }

    pub(super) fn on_read_progress(&mut self, now: Now, id: OpId, progress: ReadProgress) {
        match progress {
            ReadProgress::Pending => return,
            ReadProgress::Decided(record) => self.report_record(now, id, record),
            ReadProgress::Failed(error) => self.report(id, Outcome::NotApplied(error)),
            ReadProgress::InDoubt | ReadProgress::Long => {
                if self.repeat_read(now, id, &progress) {
                    return;
                }
                self.stats.slow_reads += 1;
                self.outputs.push_back(CoordinatorOutput::InDoubt(id));
            }
        }
        self.finish_read(now, id);
    }

    /// Repeats a read for which a leader might lack the record: at once for a long value, and otherwise
    /// until the open batch is settled. Returns false if the leader should answer instead.
    #[cold]
    fn repeat_read(&mut self, now: Now, id: OpId, progress: &ReadProgress) -> bool {
        let policy = self.policy();
        let (Some(view), Some(OpState::Read(read))) = (&self.view, self.ops.get_mut(id)) else {
            return false;
        };
        let set = view.placement.replica_set(read.meta.token);
        let majority = JointQuorum::for_write(Level::Linearizable, set, policy);
        let is_long = matches!(progress, ReadProgress::Long);
        if read.is_visible_to_leader(JointQuorum::for_write(Level::Quorum, set, policy))
            && (!is_long || check_quorum(view, set, majority).is_ok())
        {
            return false;
        }
        read.reopen();
        if is_long {
            read.needs_long_value = true;
            self.send(now, id);
        } else {
            self.retries.schedule(now.at + RETRY_DELAY, id);
        }
        true
    }

    /// Applies expiry to the record that a read found and reports it.
    fn report_record(&mut self, now: Now, id: OpId, mut record: Option<Archive>) {
        if let Some(archive) = &record {
            let found = mutation::access_local(archive);
            match self.is_expired(now, &found) {
                Ok(false) => {}
                Ok(true) => record = Some(mutation::archive(&Mutation { value: None, ..found })),
                Err(error) => return self.report(id, Outcome::NotApplied(error)),
            }
        }
        self.outputs.push_back(CoordinatorOutput::Record { op: id, record });
    }

    /// Returns true if a record has expired. Fails if this node's clock is too far off to decide,
    /// because the expiry lies between its time and that of most other clocks.
    pub(super) fn is_expired(&self, now: Now, record: &Mutation<'_>) -> Result<bool, OpError> {
        let Some(expires_at) = record.expires_at else { return Ok(false) };
        let drift_max = self.config.drift_max;
        if expiry::is_expired(record, now.wall) {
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
