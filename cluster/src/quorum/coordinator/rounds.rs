//! The coordinator's handling of read-modify-write operations: one CASPaxos round per key at a
//! time, the queue of operations waiting for it, and the driver calls that compute a new value from
//! the old one.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use smallvec::SmallVec;

use super::late_replies::charge_for;
use super::ops::{OpState, QueuedOp};
use super::{
    Archive, Coordinator, CoordinatorOutput, RETRY_DELAY, reachable_targets, refusal_status,
    request_id,
};
use crate::hash::delta;
use crate::model::{NodeId, Version};
use crate::mutation::{self, Draft, Mutation};
use crate::probe;
use crate::quorum::expiry;
use crate::quorum::op::{
    Computed, Level, OpError, OpId, OpMeta, Outcome, Rank, ReplicaRecord, Status, Targets,
};
use crate::quorum::round::{Phase, Round, RoundProgress};
use crate::quorum::thresholds::JointQuorum;
use crate::time::{Now, WallTime};
use crate::topology::replica_set::ReplicaSet;
use crate::wire::VERSION_HASHES;
use crate::wire::message::{PeerRequest, PeerRequestKind, Reply, ReplyKind, encode_key};

/// Maximum backoff before a retry.
const BACKOFF_MAX: Duration = Duration::from_millis(64);

/// The source of the new value.
#[derive(Clone, Debug)]
pub(super) enum RmwKind {
    /// The driver computes it from the old value.
    Compute,
    /// The operation is a linearizable read, and has no new value.
    Read,
    /// The client has supplied the new value.
    Put(Draft),
}

/// A key's round in flight, and the operations queued behind it.
pub(super) struct KeyQueue {
    pub(super) round: OpId,
    pub(super) waiting: VecDeque<OpId>,
}

/// The state of a round while the results of its operations are computed.
pub(super) struct Computation {
    round: OpId,
    remaining: VecDeque<OpId>,
    /// The record that results from the operations computed so far.
    record: Option<Archive>,
    has_changed: bool,
    /// True if one of the operations was a deletion that found no record.
    has_noop_delete: bool,
    /// The operations that have replaced the record, in order.
    writers: SmallVec<[OpId; 2]>,
    shared_reads: Vec<SharedRead>,
    base_version: Version,
    /// The wall time at which all operations of the round evaluate expiry.
    wall: WallTime,
}

/// A read that shares a round with other operations.
struct SharedRead {
    op: OpId,
    record: Option<Archive>,
    /// Number of writes before the read, or `None` if it sees the replicas' record unchanged.
    writer_count: Option<usize>,
}

impl Computation {
    fn put(&mut self, op: OpId, draft: &mut Draft, ballot: Version) {
        self.record = Some(expiry::proposal(draft, ballot, self.wall));
        self.has_changed = true;
        self.writers.push(op);
    }
}

impl Coordinator {
    pub(super) fn start_rmw(&mut self, now: Now, id: OpId, meta: OpMeta, kind: RmwKind) {
        let policy = self.policy();
        let quorum_for =
            |set: &ReplicaSet| JointQuorum::for_write(Level::Linearizable, set, policy);
        if self.targets_or_fail(id, meta.token, quorum_for).is_none() {
            return;
        }
        self.queue_rmw(now, id, meta, kind);
    }

    /// Starts a round for an operation, or queues the operation behind its key's current round.
    pub(super) fn queue_rmw(&mut self, now: Now, id: OpId, meta: OpMeta, kind: RmwKind) {
        if !self.may_issue_versions(now) {
            return self.wait_for_clocks(now, id, meta, QueuedOp::Rmw(kind));
        }
        if let Some(error) = self.clock_error(now) {
            return self.complete(id, Outcome::NotApplied(error));
        }
        if let Some(queue) = self.key_queues.get_mut(&meta.key) {
            queue.waiting.push_back(id);
            self.ops.insert(id, OpState::Queued(meta, QueuedOp::Rmw(kind)));
            return;
        }
        let key = Rc::clone(&meta.key);
        self.ops.insert(id, OpState::Queued(meta, QueuedOp::Rmw(kind)));
        self.start_round(now, key, VecDeque::from([id]));
    }

    /// Starts a round with the read-modify-writes at the front of `queue`. The rest of the queue
    /// waits for that round.
    fn start_round(&mut self, now: Now, key: Rc<[u8]>, mut queue: VecDeque<OpId>) {
        // Rounds and operations take their IDs from the same sequence.
        let round_id = self.ops.allocate();
        self.ops.insert(round_id, OpState::Round);
        let mut round: Option<Round> = None;
        while let Some(&id) = queue.front()
            && let Some(OpState::Queued(_, QueuedOp::Rmw(_))) = self.ops.get(id)
        {
            queue.pop_front();
            let Some(OpState::Queued(meta, QueuedOp::Rmw(kind))) = self.ops.remove(id) else {
                unreachable!("the operation is a read-modify-write")
            };
            // The quorum is a placeholder: each attempt sets it from the current replicas.
            let round =
                round.get_or_insert_with(|| Round::new(meta.clone(), JointQuorum::stable(1)));
            round.ops.push(id);
            self.ops.insert(id, OpState::Rmw(meta, kind));
        }
        let round = round.expect("the queue starts with a read-modify-write");
        assert_eq!(key, round.meta.key);
        self.rounds.insert(round_id, round);
        let previous = self.key_queues.insert(key, KeyQueue { round: round_id, waiting: queue });
        assert!(previous.is_none(), "a key has one round at a time");
        self.start_attempt(now, round_id);
    }

    /// Starts the operations that were queued behind a completed round.
    fn start_queued(&mut self, now: Now, key: &Rc<[u8]>) {
        let Some(KeyQueue { waiting: mut queue, .. }) = self.key_queues.remove(key) else { return };
        while let Some(id) = queue.front().copied() {
            match self.ops.remove(id) {
                Some(OpState::Queued(meta, QueuedOp::Rmw(kind))) => {
                    self.ops.insert(id, OpState::Queued(meta, QueuedOp::Rmw(kind)));
                    return self.start_round(now, Rc::clone(key), queue);
                }
                Some(OpState::Queued(meta, waiting)) => {
                    queue.pop_front();
                    self.start(now, id, meta, waiting);
                }
                _ => unreachable!("a queued operation is waiting"),
            }
        }
    }

    /// Starts the prepare phase of a new attempt.
    fn start_attempt(&mut self, now: Now, id: OpId) {
        let policy = self.policy();
        let round = self.rounds.get_mut(&id).expect("the round is in flight");
        let Some(view) = &self.view else { return };
        if round.was_flushed(view.topology.flush_cutoff()) {
            return self.fail_round(now, id, OpError::Contended);
        }
        let set = view.placement.replica_set(round.meta.token);
        let quorum = JointQuorum::for_write(Level::Linearizable, set, policy);
        let targets = match reachable_targets(view, set, quorum) {
            Ok(targets) => targets,
            Err(error) => return self.fail_round(now, id, error),
        };
        let ballot = self.clock.tick_ballot(now.timestamp(), round.ops.len());
        round.quorum = quorum;
        if round.attempt_count > 0 {
            self.stats.retries += 1;
        }
        round.prepare(targets, ballot);
        let key = Rc::new(encode_key(&round.meta.key, ballot));
        self.send_round(now, id, key);
    }

    /// Sends the request of the current phase to the replicas that have not been sent it yet.
    pub(super) fn send_round(&mut self, now: Now, id: OpId, mutation: Archive) {
        let Some(round) = self.rounds.get_mut(&id) else { return };
        let wire_id = request_id(id, round.phase_sequence);
        let kind = match round.phase {
            Phase::Preparing => PeerRequestKind::Prepare,
            Phase::Accepting => PeerRequestKind::Accept,
            Phase::Backoff | Phase::Computing | Phase::Confirming | Phase::Complete => return,
        };
        let mut targets = std::mem::take(&mut round.targets);
        let request = PeerRequest { id: wire_id, epoch: targets.epoch(), kind };
        let brief = self.brief_request(id, kind, &targets, &mutation);
        self.send_to(&mut targets, request, mutation, brief);
        if targets.needs_retry() {
            self.retries.schedule(now.at + RETRY_DELAY, id);
        }
        self.rounds.get_mut(&id).expect("the round is in flight").targets = targets;
    }

    /// Returns a variant of the request that avoids transferring a large hash in full, if one
    /// applies.
    fn brief_request(
        &self,
        id: OpId,
        kind: PeerRequestKind,
        targets: &Targets,
        full_request: &Archive,
    ) -> Option<(PeerRequestKind, Archive)> {
        let view = self.view.as_ref().filter(|view| view.topology.version >= VERSION_HASHES)?;
        let round = &self.rounds[&id];
        if kind == PeerRequestKind::Prepare {
            let is_replica = view.serves_reads && targets.status(view.local?).is_some();
            return (is_replica && round.attempt_count == 1)
                .then(|| (PeerRequestKind::PrepareBrief, Rc::clone(full_request)));
        }
        let base = mutation::access_local(round.base_record()?);
        let new = mutation::access_local(full_request);
        Some((PeerRequestKind::AcceptDelta, delta::encode(&base, &new)?))
    }

    pub(super) fn on_round_reply(
        &mut self,
        now: Now,
        id: OpId,
        attempt: u8,
        from: NodeId,
        reply: Reply,
        mutation: Option<&Mutation<'_>>,
    ) {
        let status = match reply.kind {
            ReplyKind::Preempted { by } => Some(self.on_preempted(now, by.into())),
            ReplyKind::Refused { reason, .. } => Some(refusal_status(reason)),
            _ => None,
        };
        let round = self.rounds.get_mut(&id).expect("the round is in flight");
        if round.phase_sequence != attempt {
            return;
        }
        let progress = match reply.kind {
            ReplyKind::Promised { is_accepted } => {
                let rank = expiry::rank_of(mutation);
                let record = mutation.filter(|_| round.needs_record(rank));
                let record = record.map(|record| Rc::new(mutation::encode(record)));
                let charge = charge_for(&self.account, record.as_ref());
                round.on_promise(ReplicaRecord { from, rank, is_accepted, record, charge })
            }
            ReplyKind::PromisedBrief { is_accepted } => {
                let rank = Rank { has_value: true, ..expiry::rank_of(mutation) };
                let promise = ReplicaRecord { from, rank, is_accepted, record: None, charge: None };
                round.on_promise(promise)
            }
            ReplyKind::BaseMissing if round.phase == Phase::Accepting => {
                let Some(mutation) = round.proposed.clone() else { return };
                let epoch = round.targets.epoch();
                let request = PeerRequest { id: reply.id, epoch, kind: PeerRequestKind::Accept };
                let to = smallvec::smallvec![from];
                let send_in_full = CoordinatorOutput::Send { to, request, mutation, brief: None };
                return self.outputs.push_back(send_in_full);
            }
            ReplyKind::Accepted => round.on_accepted(from),
            _ => match status {
                Some(status) => round.on_failure(from, status),
                None => return,
            },
        };
        if matches!(status, Some(Status::RetryPending(_))) {
            self.retries.schedule(now.at + RETRY_DELAY, id);
        }
        self.on_round_progress(now, id, progress);
    }

    fn on_round_progress(&mut self, now: Now, id: OpId, progress: RoundProgress) {
        match progress {
            RoundProgress::Pending => {}
            RoundProgress::Compute(record, version) => self.compute(now, id, record, version),
            RoundProgress::ValueMissing => {
                // The local replica usually has the value, so wait if its reply is still pending.
                let local = self.view.as_ref().and_then(|view| view.local);
                if local.is_some_and(|local| self.rounds[&id].targets.awaits(local)) {
                    self.retries.schedule(now.at + RETRY_DELAY, id);
                } else {
                    self.retry_round(now, id);
                }
            }
            RoundProgress::Repropose(record) => {
                let ballot = self.rounds[&id].ballot;
                self.propose(now, id, Draft::from(record).stamp(ballot));
            }
            RoundProgress::Chosen => self.complete_round(now, id),
            RoundProgress::Preempted => {
                let round = self.rounds.get_mut(&id).expect("the round is in flight");
                // Use randomized exponential backoff, so that two proposers do not keep colliding.
                let bound_ms = 1_u64 << round.attempt_count.min(BACKOFF_MAX.as_millis().ilog2());
                let delay = Duration::from_micros(self.rng.u64(100..=1_000 * bound_ms));
                self.retries.schedule(now.at + delay.min(BACKOFF_MAX), id);
            }
            RoundProgress::Failed(error) => self.fail_round(now, id, error),
        }
    }

    pub(super) fn fail_round_requests(&mut self, now: Now, node: NodeId) {
        for id in self.round_ids(|round| round.targets.awaits(node)) {
            let Some(round) = self.rounds.get_mut(&id) else { continue };
            let progress = round.on_failure(node, Status::Lost);
            self.on_round_progress(now, id, progress);
        }
    }

    pub(super) fn retry_round(&mut self, now: Now, id: OpId) {
        let round = self.rounds.get_mut(&id).expect("the round is in flight");
        match round.phase {
            Phase::Backoff => self.start_attempt(now, id),
            Phase::Preparing if round.is_value_missing => {
                probe!(true, "newest value was left out");
                round.abort_attempt();
                self.start_attempt(now, id);
            }
            Phase::Preparing => {
                let key = Rc::new(encode_key(&round.meta.key, round.ballot));
                self.send_round(now, id, key);
            }
            Phase::Accepting => {
                let proposed = round.proposed.clone().expect("the accept phase has a proposal");
                self.send_round(now, id, proposed);
            }
            Phase::Confirming => {
                let progress = round.abandon_confirmation();
                self.on_round_progress(now, id, progress);
            }
            Phase::Computing | Phase::Complete => {}
        }
    }

    /// Restarts a round after its key's replica set has changed. If the driver is computing a new
    /// value, the restart is deferred until it has finished.
    pub(super) fn retarget_round(&mut self, now: Now, id: OpId) {
        let round = self.rounds.get_mut(&id).expect("the round is in flight");
        probe!(round.phase != Phase::Backoff, "epoch change inside a round");
        match round.phase {
            Phase::Computing => round.must_retarget = true,
            Phase::Backoff => {}
            Phase::Preparing | Phase::Confirming | Phase::Accepting => {
                round.abort_attempt();
                self.start_attempt(now, id);
            }
            Phase::Complete => unreachable!("a completed round is removed"),
        }
    }

    /// Computes the new value by applying the round's operations to `record`, in order.
    fn compute(&mut self, now: Now, id: OpId, record: Option<Archive>, version: Version) {
        let is_expired = match self.is_expired(now, record.as_ref()) {
            Ok(is_expired) => is_expired,
            Err(error) => return self.fail_round(now, id, error),
        };
        let round = &self.rounds[&id];
        assert_eq!(round.phase, Phase::Computing);
        // A read may report a record as expired only once a tombstone for it has been chosen.
        let record = if is_expired {
            Some(expiry::tombstone(&round.meta.key, round.ballot))
        } else {
            record
        };
        let computation = Computation {
            round: id,
            remaining: round.ops.iter().copied().collect(),
            record,
            has_changed: is_expired,
            has_noop_delete: false,
            writers: SmallVec::new(),
            shared_reads: Vec::new(),
            base_version: version,
            wall: now.wall,
        };
        self.compute_next(now, computation);
    }

    fn compute_next(&mut self, now: Now, mut computation: Computation) {
        let ballot = self.rounds[&computation.round].ballot;
        while let Some(op) = computation.remaining.pop_front() {
            match self.ops.get_mut(op) {
                Some(OpState::Rmw(_, RmwKind::Read)) => {
                    let writer_count = computation.has_changed.then_some(computation.writers.len());
                    let record = computation.record.clone();
                    computation.shared_reads.push(SharedRead { op, record, writer_count });
                }
                Some(OpState::Rmw(_, RmwKind::Compute)) => {
                    let record = computation.record.clone();
                    let output = CoordinatorOutput::Compute { op, record, version: ballot };
                    self.outputs.push_back(output);
                    let previous = self.computing.insert(op, computation);
                    assert!(previous.is_none(), "an operation has one computation in flight");
                    return;
                }
                Some(OpState::Rmw(_, RmwKind::Put(draft))) => computation.put(op, draft, ballot),
                // The operation has timed out.
                _ => {}
            }
        }
        self.finish_compute(now, computation);
    }

    /// Handles the driver's result for [`CoordinatorOutput::Compute`].
    pub fn on_computed(&mut self, now: Now, op: OpId, computed: Computed) {
        self.assert_drained();
        let mut computation = self.computing.remove(&op).expect("a computation was requested");
        // All operations of the round may have timed out in the meantime.
        let Some(round) = self.rounds.get(&computation.round) else { return };
        let ballot = round.ballot;
        computation.has_noop_delete |= matches!(computed, Computed::KeepDeleted);
        if let Computed::Put(mut draft) = computed {
            assert_eq!(draft.mutation().key, &*round.meta.key, "a round writes only its key");
            computation.put(op, &mut draft, ballot);
        }
        self.compute_next(now, computation);
        self.finish_event();
    }

    /// Completes the computation and proposes the result, unless all replicas that promised already
    /// have it.
    fn finish_compute(&mut self, now: Now, computation: Computation) {
        assert!(computation.remaining.is_empty(), "all operations are computed");
        let Computation {
            round: id,
            record,
            has_changed,
            has_noop_delete,
            writers,
            shared_reads,
            base_version: version,
            ..
        } = computation;
        let round = self.rounds.get_mut(&id).expect("the round is in flight");
        for SharedRead { op, mut record, writer_count } in shared_reads {
            if let Some(count) = writer_count {
                let version = round.version_before(writers.len() - count);
                record = record.map(|record| Draft::from(record).stamp(version));
            }
            // The read is answered when the round completes.
            self.round_reads.insert(op, record);
        }
        round.interim_versions.clear();
        for (later_count, op) in writers.iter().rev().enumerate().skip(1) {
            round.interim_versions.insert(*op, round.version_before(later_count));
        }
        let ballot = round.ballot;
        if round.must_retarget {
            round.abort_attempt();
            return self.start_attempt(now, id);
        }
        if !has_changed && round.is_unanimous() {
            if has_noop_delete {
                let record = record.unwrap_or_else(|| expiry::tombstone(&round.meta.key, ballot));
                let progress = round.confirm(record);
                if matches!(progress, RoundProgress::Pending) {
                    self.retries.schedule(now.at + RETRY_DELAY, id);
                }
                return self.on_round_progress(now, id, progress);
            }
            round.phase = Phase::Complete;
            round.ballot = version;
            return self.complete_round(now, id);
        }
        let record = record.expect("a round that proposes has a record");
        // A modified record already has the ballot as its version.
        self.propose(now, id, Draft::from(record).stamp(ballot));
    }

    /// Starts the accept phase.
    fn propose(&mut self, now: Now, id: OpId, proposed: Archive) {
        let Some(view) = &self.view else { return };
        let round = self.rounds.get_mut(&id).expect("the round is in flight");
        let targets = Targets::new(view.placement.replica_set(round.meta.token));
        round.accept(targets, Rc::clone(&proposed));
        self.send_round(now, id, proposed);
    }

    /// Completes a successful round and all of its operations.
    fn complete_round(&mut self, now: Now, id: OpId) {
        let round = self.rounds.remove(&id).expect("a round completes once");
        assert_eq!(round.phase, Phase::Complete);
        self.stats.rounds += 1;
        self.stats.round_ops += round.ops.len() as u64;
        self.ops.remove(id);
        if let Some(proposed) = &round.proposed {
            // Append only now, because the sync log must not spread a value that was not chosen.
            let sequence = self.append_log(Rc::clone(proposed));
            let deadline = now.at + self.config.request_timeout;
            let request = request_id(id, round.phase_sequence);
            self.track_unconfirmed(now, &round.targets, request, sequence, deadline);
        }
        for op in &round.ops {
            let Some(OpState::Rmw(_, kind)) = self.ops.remove(*op) else { continue };
            match (kind, self.round_reads.remove(op)) {
                (RmwKind::Read, Some(record)) => {
                    self.outputs.push_back(CoordinatorOutput::Record { op: *op, record });
                }
                (RmwKind::Read, None) => unreachable!("a read of a round has its record"),
                (RmwKind::Compute | RmwKind::Put { .. }, _) => {
                    let version = round.interim_versions.get(op).copied().unwrap_or(round.ballot);
                    let outcome = Outcome::Acknowledged { replaced: false, version };
                    self.report(*op, outcome);
                }
            }
        }
        self.start_queued(now, &round.meta.key);
    }

    /// Fails a round and all of its operations.
    fn fail_round(&mut self, now: Now, id: OpId, error: OpError) {
        let round = self.rounds.remove(&id).expect("a round completes once");
        self.ops.remove(id);
        let may_be_applied = round.may_be_applied();
        for op in &round.ops {
            let Some(OpState::Rmw(_, kind)) = self.ops.remove(*op) else { continue };
            self.round_reads.remove(op);
            let is_read = matches!(kind, RmwKind::Read);
            let outcome = if may_be_applied && !is_read {
                Outcome::Unknown(error)
            } else {
                Outcome::NotApplied(error)
            };
            self.report(*op, outcome);
        }
        self.start_queued(now, &round.meta.key);
    }

    /// Times out one operation. Its round continues for the other operations.
    pub(super) fn time_out_rmw(&mut self, now: Now, op: OpId) {
        let Some(OpState::Rmw(meta, kind)) = self.ops.remove(op) else {
            unreachable!("the operation is a read-modify-write")
        };
        self.round_reads.remove(&op);
        let id = self.key_queues.get(&meta.key).expect("the round is in flight").round;
        let round = self.rounds.get_mut(&id).expect("the round is in flight");
        round.ops.retain(|it| *it != op);
        // The round's proposal includes this operation, and may be retried.
        let is_still_proposed = !round.ops.is_empty()
            && matches!(round.phase, Phase::Computing | Phase::Confirming | Phase::Accepting);
        let may_be_applied =
            (round.may_be_applied() || is_still_proposed) && !matches!(kind, RmwKind::Read);
        let error = round.targets.timeout_error(round.quorum);
        let is_last_op = round.ops.is_empty();
        let outcome =
            if may_be_applied { Outcome::Unknown(error) } else { Outcome::NotApplied(error) };
        self.report(op, outcome);
        if is_last_op {
            self.rounds.remove(&id);
            self.ops.remove(id);
            self.start_queued(now, &meta.key);
        }
    }
}
