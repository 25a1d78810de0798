//! Decides when a coordinator may issue versions.
//!
//! # Agreement with other members' clocks
//!
//! A coordinator requests the other members' clocks when it first learns of the cluster, and again
//! after a period without replies. Until it and the members that replied form a majority, it issues
//! no versions and queues operations. Otherwise a clock that was set wrong while the node was down
//! would be detected only when other replicas reject a write. By then the local replica would hold
//! that write, and it would supersede all later ones until real time caught up.
//!
//! # Uniqueness across restarts
//!
//! A version is never issued twice, even by a node that is not a replica of the key and restarts
//! with its clock set back. Otherwise two values with the same version would persist on different
//! replicas. The previous process issued no version more than the allowed drift ahead of its clock,
//! and none while its clock was more than the drift ahead of the others. A restarted coordinator
//! therefore issues no versions while its clock is more than the drift behind the others, nor until
//! twice the drift has passed since it first learned of the cluster. This quiet period costs one
//! second after startup. Persisting a high-water mark instead would cost an extra fsync before
//! every write that follows an idle period.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use smallvec::SmallVec;

use super::super::op::{Common, OpId, Outcome, Why};
use super::ops::{OperationState, Waiting};
use super::{Coordinator, CoordinatorOutput, View, request_of};
use crate::model::{NodeId, Timestamp, Version};
use crate::time::{Instant, Now, WallTime};
use crate::topology::Member;
use crate::wire::message::{PeerRequest, PeerRequestKind, encode_key};

/// Interval between clock requests. A reply stays valid for twice as long.
const CLOCK_QUERY_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between clock requests until a majority has replied.
const CLOCK_QUERY_RETRY_DELAY: Duration = Duration::from_millis(200);

/// State of the startup clock check.
#[derive(Debug, Default)]
pub(super) struct Clocks {
    /// True once the clocks of a majority of the members are known.
    has_majority: bool,
    /// End of the quiet period, during which no versions are issued. It starts when the node first
    /// learns of the cluster.
    quiet_until: Option<Instant>,
    requested_at: Option<Instant>,
    /// Operations that need a version, and those that started after them, in order.
    waiting: VecDeque<OpId>,
}

impl Clocks {
    /// Removes an operation from the queue. Returns true if it was queued.
    pub(super) fn dequeue(&mut self, id: OpId) -> bool {
        let len_before = self.waiting.len();
        self.waiting.retain(|it| *it != id);
        self.waiting.len() < len_before
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }
}

impl Coordinator {
    /// Returns the reason why clock problems reject or delay writes, or `None` if writes are
    /// accepted.
    #[must_use]
    pub fn clock_error(&self, now: Now) -> Option<Why> {
        let has_majority = self.clocks.has_majority || self.knows_majority_of_clocks();
        if self.member_view().is_some() && !(has_majority && self.is_past_quiet(now)) {
            return Some(Why::ClocksUnheard);
        }
        let drift_max = self.config.drift_max;
        if self.skew.is_ahead(now, drift_max) {
            return Some(Why::ClockAhead);
        }
        if self.skew.is_behind(now, drift_max, WallTime::EPOCH) {
            return Some(Why::ClockBehind);
        }
        let next = self.clock.peek(now.wall).timestamp.wall();
        (next > now.wall + drift_max).then_some(Why::VersionsAhead)
    }

    /// Returns true if versions may be issued: a majority of the clocks is known and the quiet
    /// period has ended.
    pub(super) fn may_issue_versions(&mut self, now: Now) -> bool {
        self.clocks.has_majority = self.clocks.has_majority || self.knows_majority_of_clocks();
        self.clocks.has_majority && self.is_past_quiet(now)
    }

    pub(super) fn is_past_quiet(&self, now: Now) -> bool {
        self.clocks.quiet_until.is_none_or(|deadline| deadline <= now.at)
    }

    /// Starts the quiet period when the node first learns of the cluster. Later calls have no
    /// effect.
    pub(super) fn start_quiet_period(&mut self, now: Now, view: &View) {
        // An empty store proves nothing: it may be in memory, or may not replicate any of the keys
        // written.
        let has_run_before = view.has_restarted || self.clock.latest() > Timestamp::ZERO;
        if self.clocks.quiet_until.is_none() {
            let quiet = if has_run_before { self.config.drift_max * 2 } else { Duration::ZERO };
            self.clocks.quiet_until = Some(now.at + quiet);
        }
    }

    /// Returns the time at which queued operations may resume, or `None` unless they are waiting
    /// only for the quiet period.
    pub(super) fn quiet_ends_at(&self) -> Option<Instant> {
        let is_waiting = self.clocks.has_majority && self.clocks.has_waiters();
        self.clocks.quiet_until.filter(|_| is_waiting)
    }

    /// Queues an operation until versions may be issued. If its deadline would expire first, it
    /// fails immediately as not applied. Later operations queue behind it to preserve order.
    pub(super) fn wait_for_clocks(&mut self, now: Now, id: OpId, common: Common, waiting: Waiting) {
        if self.clocks.quiet_until.is_some_and(|deadline| deadline >= common.deadline) {
            return self.done(id, Outcome::NotApplied(Why::ClocksUnheard));
        }
        self.ops.put(id, OperationState::Waiting(common, waiting));
        self.clocks.waiting.push_back(id);
        self.query_clocks(now);
    }

    /// Starts the queued operations once versions may be issued.
    pub(super) fn start_if_clocks_known(&mut self, now: Now) {
        if !self.may_issue_versions(now) {
            return;
        }
        assert!(self.view.is_some(), "a majority implies a cluster");
        for id in std::mem::take(&mut self.clocks.waiting) {
            match self.ops.take(id) {
                Some(OperationState::Waiting(common, waiting)) => {
                    self.start_in_order(now, id, common, waiting);
                }
                _ => unreachable!("a queued operation is waiting"),
            }
        }
    }

    fn knows_majority_of_clocks(&self) -> bool {
        let Some(view) = self.member_view() else { return false };
        let members = view.topology.present_members().map(Member::node);
        let others = members.filter(|node| view.own != Some(*node));
        let known_count = others.filter(|node| self.skew.was_bounded(*node)).count();
        (known_count + 1) * 2 > view.topology.present_members().count()
    }

    pub(super) fn clocks_due_at(&self) -> Option<Instant> {
        let view = self.member_view()?;
        let has_others = view.reachable.iter().any(|node| view.own != Some(*node));
        let delay =
            if self.clocks.has_majority { CLOCK_QUERY_INTERVAL } else { CLOCK_QUERY_RETRY_DELAY };
        has_others.then(|| self.clocks.requested_at.map_or(Instant::ZERO, |at| at + delay))
    }

    /// Requests the clocks of members that have not replied recently, if a request is due.
    pub(super) fn query_clocks(&mut self, now: Now) {
        if self.clocks_due_at().is_none_or(|at| at > now.at) {
            return;
        }
        let view = self.view.clone().expect("the view is set");
        self.clocks.requested_at = Some(now.at);
        let is_due = |node: &&NodeId| {
            view.own != Some(**node)
                && !self.skew.is_bounded_since(**node, now.at, CLOCK_QUERY_INTERVAL)
        };
        let to: SmallVec<_> = view.reachable.iter().filter(is_due).copied().collect();
        if to.is_empty() {
            return;
        }
        // The request ID identifies the send time.
        let id = self.ops.add();
        self.skew.mark(id, now.at);
        let kind = PeerRequestKind::Clock;
        let ask = PeerRequest { request: request_of(id, 0), epoch: view.epoch(), kind };
        let mutation = Rc::new(encode_key(&[], Version::ZERO));
        self.outputs.push_back(CoordinatorOutput::Send { to, ask, mutation, brief: None });
    }
}
