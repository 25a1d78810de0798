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

use super::ops::OpState;
use super::{Coordinator, CoordinatorOutput, View, request_id};
use crate::model::time::{Instant, Now, WallTime};
use crate::model::token::Token;
use crate::model::{NodeId, Timestamp, Version};
use crate::quorum::op::{OpError, OpId, OpKind, OpMeta, Outcome};
use crate::topology::Member;
use crate::topology::replica_set::majority;
use crate::wire::message::{PeerRequest, PeerRequestKind, encode_key};

/// Interval between clock requests. A reply stays valid for twice as long.
const QUERY_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between clock requests until a majority has replied.
const QUERY_RETRY_DELAY: Duration = Duration::from_millis(200);

/// State of the startup clock check.
#[derive(Debug, Default)]
pub(super) struct ClockCheck {
    /// True once the clocks of a majority of the members are known.
    has_majority: bool,
    /// End of the quiet period, during which no versions are issued. It starts when the node first
    /// learns of the cluster.
    quiet_until: Option<Instant>,
    queried_at: Option<Instant>,
    /// Operations that need a version, and those that started after them, in order.
    waiting: VecDeque<OpId>,
}

impl ClockCheck {
    pub(super) fn dequeue(&mut self, id: OpId) {
        self.waiting.retain(|it| *it != id);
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
    pub fn clock_error(&self, now: Now) -> Option<OpError> {
        let has_majority = self.knows_majority_of_clocks();
        if self.member_view().is_some() && !(has_majority && self.is_past_quiet_period(now)) {
            return Some(OpError::ClocksUnheard);
        }
        self.skew_error(now).or_else(|| {
            let next = self.clock.peek(now.wall).timestamp;
            self.clock.check(next, now.wall).is_err().then_some(OpError::VersionsAhead)
        })
    }

    /// Like [`Coordinator::clock_error`], for a version that all members must exceed afterwards. The clock may have
    /// been changed while the node was cut off, so a majority must have replied recently.
    pub fn cutoff_error(&self, now: Now) -> Option<OpError> {
        let members =
            || self.view.iter().flat_map(|it| it.topology.active_members()).map(Member::node);
        let is_known =
            |node: &NodeId| self.skew.has_replied_within(*node, now.at, 2 * QUERY_INTERVAL);
        let is_recent = 1 + members().filter(is_known).count() >= majority(members().count());
        self.clock_error(now).or_else(|| (!is_recent).then_some(OpError::ClocksUnheard))
    }

    /// Returns the peers whose writes this node rejects, because their clocks are too far ahead of its own.
    pub fn peers_ahead(&self, now: Now) -> impl Iterator<Item = NodeId> {
        self.skew.peers_ahead(now, self.config.drift_max)
    }

    /// Returns an error if this node's clock differs from most others by more than the allowed drift.
    pub fn skew_error(&self, now: Now) -> Option<OpError> {
        let drift_max = self.config.drift_max;
        if self.skew.verified_at.get() != Some(now) {
            if self.skew.is_ahead(now, drift_max) {
                return Some(OpError::ClockAhead);
            }
            // Every clock has reached the epoch, so only the drift is checked.
            if self.skew.is_behind(now, drift_max, WallTime::EPOCH) {
                return Some(OpError::ClockBehind);
            }
            self.skew.verified_at.set(Some(now));
        }
        None
    }

    /// Returns true if versions may be issued: a majority of the clocks is known and the quiet
    /// period has ended.
    #[inline]
    pub(super) fn may_issue_versions(&mut self, now: Now) -> bool {
        if !self.clock_check.has_majority {
            self.clock_check.has_majority = self.knows_majority_of_clocks();
        }
        self.clock_check.has_majority && self.is_past_quiet_period(now)
    }

    pub(super) fn is_past_quiet_period(&self, now: Now) -> bool {
        self.clock_check.quiet_until.is_none_or(|deadline| deadline <= now.at)
    }

    /// Starts the quiet period when the node first learns of the cluster. Later calls have no
    /// effect.
    pub(super) fn start_quiet_period(&mut self, now: Now, view: &View) {
        // An empty store proves nothing: it may be in memory, or may not replicate any of the keys
        // written.
        let has_run_before = view.has_restarted || self.clock.latest() > Timestamp::ZERO;
        if self.clock_check.quiet_until.is_none() {
            let quiet = if has_run_before { self.config.drift_max * 2 } else { Duration::ZERO };
            self.clock_check.quiet_until = Some(now.at + quiet);
        }
    }

    /// Returns the time at which queued operations may resume, or `None` unless they are waiting
    /// only for the quiet period.
    pub(super) fn quiet_deadline(&self) -> Option<Instant> {
        let is_waiting = self.clock_check.has_majority && self.clock_check.has_waiters();
        if is_waiting { self.clock_check.quiet_until } else { None }
    }

    /// Queues an operation until versions may be issued. If its deadline would expire first, it
    /// fails immediately as not applied. Later operations queue behind it to preserve order.
    pub(super) fn wait_for_clocks(
        &mut self,
        now: Now,
        id: OpId,
        meta: OpMeta,
        key: &[u8],
        op: OpKind,
    ) {
        // The local replica may change in the meantime.
        let op = if matches!(op, OpKind::Verify { .. }) { OpKind::Read } else { op };
        if !meta.is_patient && self.clock_check.quiet_until >= Some(meta.deadline) {
            return self.complete(id, Outcome::NotApplied(OpError::ClocksUnheard));
        }
        self.ops.insert(id, OpState::Queued(meta, key.to_vec(), op));
        self.clock_check.waiting.push_back(id);
        self.query_clocks(now);
    }

    /// Starts the queued operations once versions may be issued.
    pub(super) fn resume_clock_waiters(&mut self, now: Now) {
        if !self.may_issue_versions(now) || !self.clock_check.has_waiters() {
            return;
        }
        assert!(self.view.is_some(), "a majority implies a cluster");
        for id in std::mem::take(&mut self.clock_check.waiting) {
            match self.ops.remove(id) {
                Some(OpState::Queued(meta, key, op)) => self.start(now, id, meta, &key, op),
                _ => unreachable!("a queued operation is waiting"),
            }
        }
    }

    fn knows_majority_of_clocks(&self) -> bool {
        if self.clock_check.has_majority {
            return true;
        }
        let Some(view) = self.member_view() else { return false };
        let members = view.topology.active_members().map(Member::node);
        let others = members.filter(|node| view.local != Some(*node));
        let known_count = 1 + others.filter(|node| self.skew.has_replied(*node)).count();
        known_count >= majority(view.topology.active_members().count())
    }

    pub(super) fn next_clock_query(&self) -> Option<Instant> {
        let view = self.member_view()?;
        let has_others = view.reachable.iter().any(|node| view.local != Some(*node));
        let ClockCheck { has_majority, queried_at, .. } = self.clock_check;
        let delay = if has_majority { QUERY_INTERVAL } else { QUERY_RETRY_DELAY };
        has_others.then(|| queried_at.map_or(Instant::ZERO, |at| at + delay))
    }

    /// Requests the clocks of members that have not replied recently, if a request is due.
    pub(super) fn query_clocks(&mut self, now: Now) {
        if self.next_clock_query().is_none_or(|at| at > now.at) {
            return;
        }
        let view = self.view.clone().expect("the view is set");
        self.clock_check.queried_at = Some(now.at);
        let is_due = |node: &&NodeId| {
            view.local != Some(**node)
                && !self.skew.has_replied_within(**node, now.at, QUERY_INTERVAL)
        };
        let to: SmallVec<_> = view.reachable.iter().filter(is_due).copied().collect();
        if !to.is_empty() {
            self.send_clock_query(now, to);
        }
    }

    /// Has the round trip to a new peer measured at once. Behind a burst, it would inflate the windows.
    pub(super) fn expedite_clock_query(&mut self, node: NodeId) {
        if !self.skew.has_replied(node) {
            self.clock_check.queried_at = None;
        }
    }

    /// Handles the reply to the clock request `id`.
    pub(super) fn on_clock_reply(&mut self, now: Now, from: NodeId, id: OpId) {
        self.on_mark(now.at, from, id);
        if self.skew.needs_sample(from) {
            self.send_clock_query(now, smallvec::smallvec![from]);
        }
    }

    fn send_clock_query(&mut self, now: Now, to: SmallVec<[NodeId; 5]>) {
        let Some(epoch) = self.member_view().map(View::epoch) else { return };
        // The request ID identifies the send time.
        let id = self.ops.allocate();
        self.skew.record_send(id, now.at);
        let kind = PeerRequestKind::Clock;
        let request = PeerRequest { id: request_id(id, 0), epoch, kind };
        let mutation = Rc::new(encode_key(&[], Version::ZERO));
        self.outputs.push_back(CoordinatorOutput::Send {
            to,
            token: Token::MIN,
            request,
            mutation,
        });
    }
}
