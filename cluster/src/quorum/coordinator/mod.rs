//! The coordinator: executes one core's client operations against the replicas.
//!
//! ```text
//!   inputs, each only after poll_output is drained (asserted):
//!     begin, on_reply, on_view, on_lost, handle_timeout, on_leader_found, on_log_read
//!
//!   outputs:
//!     Send                      a request to replicas, possibly including the local one
//!     NeedLeader                the driver finds a slot's leader, then calls on_leader_found
//!     AppendLog                 an entry for the core's sync log
//!     ReadLog -> on_log_read    the driver reads a slice of the sync log for a lagging peer
//!     Record, Done, InDoubt     the result of an operation; each has exactly one
//! ```
//!
//! # Invariants
//!
//! - Every operation completes exactly once, no later than the time that `deadlines` allows.
//! - Reads and writes of a key do not wait for each other: they are sent in order, and `pipelines`
//!   preserves that order when a write is retried.
//! - In-flight operations are bounded by [`Config::op_count_max`] and [`Config::op_bytes_max`].
//! - An operation is removed once it is decided. Late replies from its replicas are handled
//!   separately: see [`UnconfirmedWrites`] for writes and [`LateReads`] for reads.

mod clocks;
mod congestion;
mod deadlines;
mod flow;
mod hedging;
mod hinted_handoff;
mod late_replies;
mod leaders;
mod ops;
mod pipelines;
mod plain;
mod retries;
mod skew;
mod speculation;
mod stats;
mod views;

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use smallvec::SmallVec;

use self::clocks::ClockCheck;
use self::flow::Flow;
pub use self::flow::{SlowStream, TRANSIT_MAX};
pub use self::hinted_handoff::LogSlice;
use self::late_replies::LateReads;
use self::ops::OpState;
pub use self::ops::OpTable;
use self::retries::RetryTimers;
use self::skew::ClockSkew;
pub use self::speculation::Speculation;
pub use self::stats::Stats;
use super::account::Account;
use super::barrier_events::BarrierEvents;
use super::catch_up::{CatchUp, PeerLag};
use super::op::{ClientId, Level, OpError, OpId, OpKind, OpMeta, Outcome, Status};
use super::pipelines::Pipelines;
use super::unconfirmed::UnconfirmedWrites;
use super::{Archive, View};
use crate::model::NodeId;
use crate::model::hlc::HybridClock;
use crate::model::mutation::Mutation;
use crate::model::time::{Instant, Now, WallTime};
use crate::model::token::Token;
use crate::quorum::thresholds::{JointQuorum, QuorumConfig, QuorumPolicy};
use crate::topology::replica_set::{ReplicaSet, majority};
use crate::wire::message::{PeerRequest, PeerRequestKind, Reply, ReplyKind};

/// Delay before retrying a replica that has a different topology.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Settings of a coordinator.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// How long a replica or a leader may show no sign of progress.
    pub request_timeout: Duration,
    /// How long a request waits for a majority. With zero, it fails after the request timeout, or as soon
    /// as too few replicas are reachable. At most [`Config::QUORUM_TIMEOUT_MAX`].
    pub quorum_timeout: Duration,
    /// Read and write quorum sizes for [`Level::Quorum`].
    pub quorums: QuorumConfig,
    /// Maximum tolerated clock offset between nodes.
    pub drift_max: Duration,
    /// Enables requesting and granting [read leases](crate::leader::Lease).
    pub has_read_leases: bool,
    /// Maximum number of in-flight operations.
    pub op_count_max: usize,
    /// Maximum total bytes of their keys and values. A larger operation is admitted if it is the
    /// only one.
    pub op_bytes_max: usize,
    /// The longest value that this node sends for a plain read, normally
    /// [`REPLY_BYTES_MAX`](super::REPLY_BYTES_MAX).
    pub reply_bytes_max: usize,
}

impl Config {
    /// Leaders would take a much later deadline for the sign of a wrong clock.
    pub const QUORUM_TIMEOUT_MAX: Duration = Duration::from_secs(300);

    /// Returns the time after which a request without a sign of progress fails at the latest.
    pub fn patience(&self) -> Duration {
        self.request_timeout.max(self.quorum_timeout)
    }
}

/// An action for the driver.
#[derive(Clone, Debug)]
pub enum CoordinatorOutput {
    /// Send a request to each of these nodes.
    Send {
        /// The receivers, possibly including this node.
        to: SmallVec<[NodeId; 5]>,
        /// The token of the key. For a repair, only its slot is significant.
        token: Token,
        /// The request header, with the ID that replies will carry.
        request: PeerRequest,
        /// The serialized mutation of the request.
        mutation: Archive,
    },
    /// A read completed with this record.
    Record {
        /// The completed read.
        op: OpId,
        /// The serialized mutation, which may be a tombstone; `None` without a record. A value is
        /// live regardless of its expiry, because the coordinator has already checked it.
        record: Option<Archive>,
    },
    /// Make sure that a slot has a serving leader, then call [`Coordinator::on_leader_found`].
    NeedLeader {
        /// The write that the leader must acknowledge.
        op: OpId,
        /// The token of its key.
        token: Token,
        /// The previous leader, if it has rejected the write or has not replied in time.
        faulty: Option<NodeId>,
    },
    /// A read ended without a result, and must be repeated at the slot's leader.
    InDoubt(OpId),
    /// Append this entry to the sync log under this sequence number.
    AppendLog {
        /// The sequence number.
        sequence: u64,
        /// The serialized mutation.
        mutation: Archive,
    },
    /// Read the sync log for a peer, starting at this entry, then call
    /// [`Coordinator::on_log_read`].
    ReadLog {
        /// The peer that has missed writes.
        peer: NodeId,
        /// Sequence number of the first entry to read.
        from: u64,
    },
    /// A write completed, or a read failed.
    Done {
        /// The completed operation.
        op: OpId,
        /// The result of the operation.
        outcome: Outcome,
    },
}

/// The coordinator of one core. It translates client operations into requests to replicas.
pub struct Coordinator {
    config: Config,
    view: Option<Rc<View>>,
    clock: HybridClock,
    ops: OpTable<OpState>,
    overdue: deadlines::Overdue,
    /// Bytes held by in-flight operations.
    account: Account,
    /// Decided reads whose remaining replicas may still reply with a stale record.
    late_reads: LateReads,
    unconfirmed: UnconfirmedWrites,
    pipelines: Pipelines,
    retries: RetryTimers,
    catch_up: CatchUp,
    barrier_events: BarrierEvents,
    flow: Flow,
    skew: ClockSkew,
    clock_check: ClockCheck,
    /// The writes that wait for the reply of a leader, each with its timeout, oldest first.
    leader_timers: VecDeque<(Instant, OpId)>,
    /// The same for reads that have not been sent to all replicas.
    hedge_timers: VecDeque<(Instant, OpId)>,
    next_sequence: u64,
    stats: Stats,
    outputs: VecDeque<CoordinatorOutput>,
}

impl Coordinator {
    /// Creates a coordinator without a cluster. `clock` must resume above every timestamp that the
    /// node has ever used.
    pub fn new(config: Config, clock: HybridClock, seed: u64) -> Self {
        Self {
            config,
            view: None,
            clock,
            ops: OpTable::new(first_op_id(seed)),
            overdue: deadlines::Overdue::default(),
            account: Account::default(),
            late_reads: LateReads::default(),
            unconfirmed: UnconfirmedWrites::default(),
            pipelines: Pipelines::default(),
            retries: RetryTimers::default(),
            catch_up: CatchUp::default(),
            barrier_events: BarrierEvents::default(),
            flow: Flow::default(),
            skew: ClockSkew::default(),
            clock_check: ClockCheck::default(),
            leader_timers: VecDeque::new(),
            hedge_timers: VecDeque::new(),
            next_sequence: 1,
            stats: Stats::default(),
            outputs: VecDeque::new(),
        }
    }

    /// Returns the clock, which the coordinator shares with the replicas on its core.
    #[inline]
    pub fn clock_mut(&mut self) -> &mut HybridClock {
        &mut self.clock
    }

    /// Returns the view most recently passed to [`Coordinator::on_view`].
    #[inline]
    pub fn view(&self) -> Option<&Rc<View>> {
        self.view.as_ref()
    }

    /// Returns the counters since startup.
    pub fn stats(&self) -> Stats {
        self.stats
    }

    /// Returns the number of in-flight operations.
    pub fn op_count(&self) -> usize {
        self.ops.count()
    }

    /// Returns the memory of an operation, for prefetching.
    #[inline]
    pub fn op_memory(&self, id: OpId) -> Option<&impl Sized> {
        self.ops.memory(id)
    }

    /// Returns the bytes of keys, values and records held by in-flight operations.
    pub fn op_bytes(&self) -> usize {
        self.account.bytes()
    }

    /// Returns the missed writes of each lagging peer.
    pub fn lags(&self) -> impl Iterator<Item = (NodeId, PeerLag)> {
        self.catch_up.lags()
    }

    /// Returns the number of sync log entries that were overwritten before every peer had received
    /// them.
    pub fn lost_count(&self) -> u64 {
        self.catch_up.lost_count()
    }

    /// Returns the time before which an expiry has passed on every clock, so that a replica may
    /// free the value. Returns `None` unless a majority of the members has recently confirmed that
    /// this node's clock is not ahead.
    pub fn expiry_horizon(&self, now: Now) -> Option<WallTime> {
        let member_count = self.view.as_ref()?.topology.active_members().count();
        // This node counts towards the majority.
        let confirming_count = 1 + self.skew.confirming_peer_count(now, self.config.drift_max);
        (confirming_count >= majority(member_count)).then(|| now.wall - self.config.drift_max)
    }

    /// Returns how far each peer's clock was ahead of this node's at the last sample, in
    /// milliseconds.
    pub fn clock_offsets(&self) -> impl Iterator<Item = (NodeId, i64)> {
        self.skew.offsets()
    }

    /// Returns the sequence number of the next sync log entry.
    pub fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// Returns true if [`Coordinator::poll_output`] has an output.
    #[inline]
    pub fn has_outputs(&self) -> bool {
        !self.outputs.is_empty()
    }

    /// Returns the next output, oldest first.
    #[inline]
    #[must_use]
    pub fn poll_output(&mut self) -> Option<CoordinatorOutput> {
        self.outputs.pop_front()
    }

    /// Returns the time at which to call [`Coordinator::handle_timeout`] if no other event occurs
    /// first.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let deadlines = [
            self.next_op_deadline(),
            self.unconfirmed.next_deadline(),
            self.retries.next_deadline(),
            self.catch_up.resume_at(|peer| self.is_reachable(peer)),
            self.leader_timers.front().map(|(at, _)| *at),
            self.hedge_timers.front().map(|(at, _)| *at),
            self.next_clock_query(),
            self.quiet_deadline(),
            self.flow.full_until,
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Starts a client's operation on one key.
    ///
    /// [`Level::Linearizable`] is treated as a majority; only slot leaders make it linearizable.
    pub fn begin(
        &mut self,
        now: Now,
        client: ClientId,
        token: Token,
        key: &[u8],
        level: Level,
        kind: OpKind,
    ) -> OpId {
        self.assert_drained();
        let id = self.ops.allocate();
        self.skew.record_send(id, now.at);
        self.stats.started += 1;
        let deadline = now.at + self.config.request_timeout;
        let value_bytes = match &kind {
            OpKind::Write(draft) => {
                let mutation = draft.mutation();
                debug_assert_eq!(mutation.key, key, "a write is for its operation's key");
                mutation.value.map_or(0, <[u8]>::len)
            }
            OpKind::Verify { .. } | OpKind::Read | OpKind::Await(_) => 0,
        };
        let (bytes, held_bytes) = (key.len() + value_bytes, self.account.bytes());
        // An operation larger than the limit is admitted if it is the only one.
        let is_full = held_bytes > 0 && held_bytes + bytes > self.config.op_bytes_max;
        if is_full || self.ops.count() >= self.config.op_count_max {
            self.complete(id, Outcome::NotApplied(OpError::Overloaded));
            self.finish_event();
            return id;
        }
        let charge = Some(self.account.charge(bytes));
        let is_patient = self.is_patient(token, level, matches!(kind, OpKind::Write(_)));
        let meta =
            OpMeta { token, client, level, started_at: now.at, deadline, is_patient, charge };
        if self.clock_check.has_waiters() {
            self.wait_for_clocks(now, id, meta, key, kind);
        } else {
            self.start(now, id, meta, key, kind);
        }
        self.finish_event();
        id
    }

    #[inline(always)]
    fn start(&mut self, now: Now, id: OpId, meta: OpMeta, key: &[u8], kind: OpKind) {
        let started = match kind {
            OpKind::Write(draft) => self.start_write(now, id, meta, key, draft),
            _ => self.start_read(now, id, meta, key, kind),
        };
        if let Err(error) = started {
            self.complete(id, Outcome::NotApplied(error));
        }
    }

    /// Returns the view if this node is a member of a cluster.
    fn member_view(&self) -> Option<&View> {
        self.view.as_deref().filter(|view| view.local.is_some())
    }

    #[inline]
    fn policy(&self) -> QuorumPolicy {
        let acks_min = self.view.as_ref().map_or(1, |view| view.topology.acks_min());
        QuorumPolicy { quorums: self.config.quorums, acks_min }
    }

    fn is_reachable(&self, node: NodeId) -> bool {
        self.view.as_ref().is_some_and(|view| view.reachable.contains(&node))
    }

    /// Sends an operation to the reachable replicas that have not received it yet or need a retry.
    fn send(&mut self, now: Now, id: OpId) {
        let Some(view) = &self.view else { return };
        let mut withheld: &[NodeId] = &[];
        let (mutation, targets, token, attempt, kind) = match self.ops.get_mut(id) {
            Some(OpState::Write(it)) => {
                let saturated = self.flow.saturated_peers(now.at, it.meta.started_at);
                if !saturated.is_empty() && it.targets.can_spare(it.quorum, view, saturated) {
                    withheld = saturated;
                }
                (it.stamped(), &mut it.targets, it.meta.token, it.attempt, PeerRequestKind::Write)
            }
            Some(OpState::Read(it)) => {
                it.may_hedge = false;
                it.require_values();
                let kind = if it.needs_long_value {
                    PeerRequestKind::ReadLong
                } else {
                    PeerRequestKind::Read
                };
                (it.request(), &mut it.targets, it.meta.token, it.attempt, kind)
            }
            _ => return,
        };
        let mut to = SmallVec::new();
        for (node, status) in &mut targets.nodes {
            let is_due =
                matches!(status, Status::Unsent | Status::RetryPending(_) | Status::Withheld);
            if !is_due || !view.reachable.contains(node) {
                continue;
            }
            if withheld.contains(node) {
                *status = Status::Withheld;
            } else {
                *status = Status::Sent;
                to.push(*node);
            }
        }
        if targets.needs_retry() {
            self.retries.schedule(now.at + RETRY_DELAY, id);
        }
        if !to.is_empty() {
            let request = PeerRequest { id: request_id(id, attempt), epoch: targets.epoch(), kind };
            self.outputs.push_back(CoordinatorOutput::Send { to, token, request, mutation });
        }
    }

    /// Handles a replica's reply. `mutation` is the accompanying record.
    pub fn on_reply(
        &mut self,
        now: Now,
        from: NodeId,
        reply: Reply,
        mutation: Option<&Mutation<'_>>,
    ) {
        self.assert_drained();
        self.skew.record_reply(now.at, from, split_request_id(reply.id).0);
        self.resume_clock_waiters(now);
        self.route_reply(now, from, reply, mutation);
        self.finish_event();
    }

    #[inline(always)]
    fn route_reply(
        &mut self,
        now: Now,
        from: NodeId,
        reply: Reply,
        mutation: Option<&Mutation<'_>>,
    ) {
        let (id, attempt) = split_request_id(reply.id);
        if let Some(sequences) = self.unconfirmed.remove(from, reply.id) {
            self.on_late_write_reply(now, from, reply, sequences);
        } else {
            match self.ops.get_mut(id) {
                Some(OpState::Write(_)) => self.on_write_reply(now, from, reply, mutation),
                Some(OpState::Read(read)) if read.attempt == attempt => {
                    self.on_read_reply(now, id, from, reply, mutation);
                }
                Some(OpState::Hint(peer, _)) if *peer == from => {
                    use ReplyKind::{Preempted, Written};
                    // A preempted write is obsolete: anti-entropy delivers it if it is still needed.
                    let is_confirmed = matches!(reply.kind, Written { .. } | Preempted { .. });
                    if matches!(reply.kind, Preempted { .. }) {
                        self.barrier_events.on_abandoned(now.at, from);
                    }
                    self.complete_hint(now, id, is_confirmed);
                }
                Some(_) => {}
                None if matches!(reply.kind, ReplyKind::Clock) => {
                    self.on_clock_reply(now, from, id);
                }
                None => self.on_late_read_reply(id, from, reply, mutation),
            }
        }
    }

    /// Records the wall time in another node's frame. Call this before handling the replies in that
    /// frame.
    pub fn on_peer_clock(&mut self, now: Now, from: NodeId, remote: WallTime) {
        self.skew.record_reading(now, from, remote);
    }

    /// Runs the retries and timeouts that are due.
    pub fn handle_timeout(&mut self, now: Now) {
        self.assert_drained();
        while let Some(id) = self.retries.pop_due(now.at) {
            self.retry(now, id);
        }
        self.expire_ops(now);
        self.expire_leader_timers(now);
        self.expire_hedge_timers(now);
        if self.flow.full_until.is_some() {
            self.check_windows(now.at);
        }
        self.unconfirmed.extend(|peer, id| self.flow.in_transit_until(peer, id, &self.config));
        while let Some((peer, sequences)) = self.unconfirmed.pop_expired(now.at) {
            self.catch_up.record_miss(peer, sequences);
        }
        self.late_reads.expire(now.at);
        self.start_due_catch_up(now);
        self.query_clocks(now);
        self.resume_clock_waiters(now);
        self.finish_event();
    }

    fn assert_drained(&self) {
        assert!(self.outputs.is_empty(), "outputs are polled before the next event");
    }

    /// Drops completed operations and checks the invariants after an event.
    fn finish_event(&mut self) {
        self.ops.trim();
        self.skip_completed_ops();
        for timers in [&mut self.leader_timers, &mut self.hedge_timers] {
            while timers.front().is_some_and(|(_, id)| self.ops.get(*id).is_none()) {
                timers.pop_front();
            }
        }
        self.assert_invariants();
    }

    fn assert_invariants(&self) {
        let op_count = self.ops.count();
        assert!(self.clock_check.waiting_count() <= op_count, "queued operations are in flight");
        assert!(op_count > 0 || self.account.bytes() == 0, "an idle coordinator holds no bytes");
        assert!(self.pipelines.count() <= op_count, "a pipeline has a write in flight");
        assert!(self.next_sequence > 0);
    }

    /// Appends a write to the sync log and returns its sequence number.
    #[inline(always)]
    fn append_log(&mut self, mutation: Archive) -> u64 {
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        self.outputs.push_back(CoordinatorOutput::AppendLog { sequence, mutation });
        sequence
    }

    /// Reports the outcome of an operation and removes it.
    fn complete(&mut self, id: OpId, outcome: Outcome) {
        self.ops.remove(id);
        self.report(id, outcome);
    }

    #[inline(always)]
    fn report(&mut self, id: OpId, outcome: Outcome) {
        match outcome {
            Outcome::Acknowledged { .. } => {}
            Outcome::NotApplied(_) => self.stats.not_applied += 1,
            Outcome::Unknown(_) => self.stats.unknown += 1,
        }
        self.outputs.push_back(CoordinatorOutput::Done { op: id, outcome });
    }
}

/// Packs the operation ID (high 56 bits) and the attempt number (low 8 bits) into a request ID.
const fn request_id(id: OpId, attempt: u8) -> u64 {
    id.0 << u8::BITS | attempt as u64
}

/// Splits a request ID into the operation and the attempt number.
pub const fn split_request_id(id: u64) -> (OpId, u8) {
    (OpId(id >> u8::BITS), (id & 0xff) as u8)
}

/// Returns the first operation ID. It differs between cores, so an ID is very likely unique across
/// the cluster. It has at most 48 bits, which leaves enough IDs for years of operations.
const fn first_op_id(seed: u64) -> u64 {
    // Adding 1 keeps every request ID distinct from `NO_REPLY`.
    (seed >> 32 << 16) + 1
}

/// Fails if fewer replicas are reachable than the quorum requires.
#[inline]
fn check_quorum(view: &View, set: &ReplicaSet, quorum: JointQuorum) -> Result<(), OpError> {
    let check = |reachable, needed| {
        if reachable < needed { Err(OpError::TooFew { reachable, needed }) } else { Ok(()) }
    };
    check(set.current().iter().filter(|it| view.reachable.contains(it)).count(), quorum.current)?;
    if quorum.next == 0 {
        return Ok(());
    }
    check(set.next().filter(|it| view.reachable.contains(it)).count(), quorum.next)
}
