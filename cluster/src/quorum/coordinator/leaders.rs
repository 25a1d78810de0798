//! The coordinator's dealings with [slot leaders](crate::leader): plain writes wait for them, and
//! they share the coordinator's request IDs, clock samples and catch-up.

use std::time::Duration;

use super::ops::OpState;
use super::{Coordinator, CoordinatorOutput, Stats, check_quorum, request_id, split_request_id};
use crate::model::NodeId;
use crate::model::time::{Instant, Now};
use crate::model::token::Token;
use crate::quorum::op::{Level, OpError, OpId, Status, Targets};
use crate::quorum::round::Round;
use crate::quorum::thresholds::JointQuorum;
use crate::topology::replica_set::ReplicaSet;
use crate::wire::message::RequestId;

/// How long a leader may be silent, in addition to the expected round trips, before it is replaced.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_millis(300);
/// The allowance for overload is this many times the delay of replies, and fits as often into the quorum timeout.
const OVERLOAD_FACTOR: u32 = 4;

/// Replaces the attempt number in the ID of a round whose late votes do not concern its leader.
const ALL_HAVE_VOTED: u8 = 1;

impl Coordinator {
    /// Returns the time after which `leader` counts as unresponsive, for work that takes
    /// `round_trip_count` round trips.
    pub fn leader_timeout(&self, leader: NodeId, round_trip_count: u32) -> Duration {
        LEADER_TIMEOUT + self.round_trip(leader) * round_trip_count + self.overload_allowance()
    }

    /// Returns the addition to timeouts while most peers reply late, and otherwise zero (F7).
    pub fn overload_allowance(&self) -> Duration {
        match self.skew.congestion.delay() {
            Duration::ZERO => Duration::ZERO,
            delay => (delay * OVERLOAD_FACTOR).min(self.config.quorum_timeout / OVERLOAD_FACTOR),
        }
    }

    /// Updates [`Coordinator::overload_allowance`], given whether this core has a backlog. Returns true
    /// if there is an allowance.
    #[inline]
    pub fn check_overload(&mut self, now: Instant, is_busy: bool) -> bool {
        self.skew.tick_congestion(now, is_busy);
        !self.overload_allowance().is_zero()
    }

    /// Returns the time to allow for one round trip to `node`.
    pub fn round_trip(&self, node: NodeId) -> Duration {
        self.skew.round_trip(node)
    }

    /// Returns the time of a round trip to the most distant peer, without the delay in queues.
    pub fn base_round_trip(&self) -> Duration {
        self.skew.base_round_trip()
    }

    /// Returns true if the last reply from `node` was so slow that it would time out as a leader,
    /// and was not merely queued on its link.
    pub fn is_slow(&self, now: Instant, node: NodeId) -> bool {
        let last = self.skew.last_round_trip(node);
        last > LEADER_TIMEOUT
            && last > self.leader_timeout(node, 1)
            && !self.is_link_slow(now, node)
    }

    /// Returns the counters, to which slot leaders add their own operations.
    pub const fn stats_mut(&mut self) -> &mut Stats {
        &mut self.stats
    }

    /// Returns an ID that no other operation of this core has.
    pub fn allocate_id(&mut self) -> OpId {
        self.skip_completed_ops();
        self.ops.skip()
    }

    /// Checks that enough replicas of `token` are reachable for a write at `level`.
    ///
    /// # Errors
    ///
    /// [`OpError::NoCluster`], [`OpError::TooFew`].
    pub fn check_reachable(&self, token: Token, level: Level) -> Result<(), OpError> {
        let view = self.member_view().ok_or(OpError::NoCluster)?;
        let set = view.placement.replica_set(token);
        check_quorum(view, set, JointQuorum::for_write(level, set, self.policy()))
    }

    /// Like [`Coordinator::check_reachable`], for a plain read.
    ///
    /// # Errors
    ///
    /// [`OpError::NoCluster`], [`OpError::TooFew`].
    pub fn check_readable(&self, token: Token, level: Level) -> Result<(), OpError> {
        let view = self.member_view().ok_or(OpError::NoCluster)?;
        let set = view.placement.replica_set(token);
        check_quorum(view, set, JointQuorum::for_read(level, set, self.policy()))
    }

    /// Creates a round among the replicas in `set`. Nothing is sent. `voters` are the replicas that
    /// have already voted in the leader's term.
    pub fn new_round(&mut self, now: Now, set: &ReplicaSet, voters: &[NodeId]) -> Round {
        let id = self.allocate_id();
        self.skew.record_send(id, now.at);
        let quorum = JointQuorum::for_write(Level::Linearizable, set, self.policy());
        let flags =
            if set.nodes().iter().all(|it| voters.contains(it)) { ALL_HAVE_VOTED } else { 0 };
        Round { id: request_id(id, flags), targets: Targets::new(set), quorum }
    }

    /// Takes a sample of the clock and the round-trip time from a response to the round `id`.
    pub fn sample_response(&mut self, now: Now, from: NodeId, id: RequestId) {
        self.skew.record_reply(now.at, from, split_request_id(id).0);
    }

    /// Records that the driver has appended `count` records of a committed batch to the sync log.
    /// Returns the position of the first.
    pub fn on_records_logged(&mut self, count: u64) -> u64 {
        self.assert_drained();
        self.next_sequence += count;
        self.next_sequence - count
    }

    /// Records that a batch is in the sync log, from the position `first` on. Replicas that do not
    /// vote for it in time receive it through catch-up.
    pub fn on_batch_logged(&mut self, now: Now, round: &Round, first: u64) {
        let deadline = now.at + self.config.request_timeout;
        self.track_unconfirmed(now, &round.targets, round.id, first, deadline);
    }

    /// Handles a vote for a committed batch without involving its slot. Returns false if the slot needs it.
    #[inline]
    pub fn absorb_vote(&mut self, from: NodeId, id: RequestId) -> bool {
        split_request_id(id).1 == ALL_HAVE_VOTED && self.unconfirmed.remove(from, id).is_some()
    }

    /// Handles the response to a round that has already ended.
    pub fn on_late_response(&mut self, from: NodeId, id: RequestId, is_vote: bool) {
        if let Some(sequences) = self.unconfirmed.remove(from, id).filter(|_| !is_vote) {
            self.catch_up.record_rejection(from, sequences);
        }
    }

    /// Handles a write that has its quorum, but not the acknowledgement of a serving leader.
    pub(super) fn await_leader(&mut self, now: Now, id: OpId) {
        let (Some(OpState::Write(write)), Some(view)) = (self.ops.get_mut(id), &self.view) else {
            return;
        };
        match write.presumed_leader() {
            Some((node, status)) if status.is_pending() && view.is_responsive(node) => {
                if !std::mem::replace(&mut write.has_leader_timer, true) {
                    self.leader_timers.push_back((now.at + self.leader_timeout(node, 1), id));
                }
            }
            Some((node, Status::Refused(_))) => self.request_leader(id, Some(node)),
            _ => self.request_leader(id, None),
        }
    }

    /// Requests new leaders for the writes that have waited too long for theirs.
    pub(super) fn expire_leader_timers(&mut self, now: Now) {
        while let Some(&(_, id)) = self.leader_timers.front().filter(|(at, _)| *at <= now.at) {
            self.leader_timers.pop_front();
            self.join_leader_queue(now.at, id);
            if let Some(OpState::Write(write)) = self.ops.get(id)
                && write.has_leader_timer
            {
                let leader = write.presumed_leader().map(|(node, _)| node);
                let due_at = leader
                    .and_then(|it| Some(self.flow.moved_at(it, id)? + self.leader_timeout(it, 1)));
                match due_at.filter(|at| *at > now.at) {
                    Some(at) => self.leader_timers.push_back((at, id)),
                    None => self.request_leader(id, leader),
                }
            }
        }
    }

    /// Has a write that its leader puts off wait behind that leader's commands (P4). The leader reports
    /// its progress there, and is replaced only if it falls silent.
    pub(super) fn join_leader_queue(&mut self, now: Instant, id: OpId) {
        if let Some(OpState::Write(write)) = self.ops.get_mut(id)
            && !write.is_blocked
            && write.is_deferred_by_leader()
        {
            crate::probe!(true, "a plain write joins the queue of its leader");
            write.queued_at.get_or_insert(now);
            self.request_leader(id, None);
        }
    }

    fn request_leader(&mut self, op: OpId, faulty: Option<NodeId>) {
        if let Some(OpState::Write(write)) = self.ops.get_mut(op)
            && !std::mem::replace(&mut write.has_requested_leader, true)
        {
            let token = write.meta.token;
            self.outputs.push_back(CoordinatorOutput::NeedLeader { op, token, faulty });
        }
    }

    /// Handles the result of [`CoordinatorOutput::NeedLeader`].
    pub fn on_leader_found(&mut self, now: Now, op: OpId, result: Result<(), OpError>) {
        self.assert_drained();
        let Some(OpState::Write(write)) = self.ops.get_mut(op) else { return };
        write.has_requested_leader = false;
        let queued_at = write.queued_at.take().unwrap_or(now.at);
        // Such a write has used up its timeout before it joined the queue.
        let is_impatient =
            !write.meta.is_patient && queued_at < write.meta.started_at + self.config.patience();
        if let Err(error) = result {
            let progress = write.fail(error);
            self.on_write_progress(now, op, progress);
        } else {
            // The versions stay the same, so the reads in between keep their replies.
            for id in self.pipelines.ops(&write.meta) {
                if let Some(meta) = self.ops.get_mut(id).and_then(OpState::meta_mut) {
                    let queued_for = now.at.saturating_since(queued_at.max(meta.started_at));
                    meta.started_at = meta.started_at + queued_for;
                }
                if queued_at < now.at && is_impatient {
                    self.grant_attempt(now.at, id);
                }
                if let Some(OpState::Write(write)) = self.ops.get_mut(id) {
                    write.restart();
                    self.resend(now, id);
                }
            }
        }
        self.finish_event();
    }
}
