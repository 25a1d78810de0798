//! Decides when a coordinator may give out versions.
//!
//! # Relative to the clocks of other members
//!
//! A coordinator asks the other members for their clocks when it first knows the cluster, and again
//! after a silence. It gives out no version, and lets operations wait, until those heard and itself
//! are a majority. Otherwise a clock that was set wrong while the node was down would be noticed
//! only when other replicas refuse a write. By then the node's own replica holds that write above
//! all later ones until its time comes.
//!
//! # Relative to the node's own past
//!
//! A version is given out once, even by a node that keeps no copy of the key and restarts with its
//! clock set back: otherwise two values of one version would stay, each on some replicas. The run
//! before gave out no version further ahead of its clock than the allowed drift, and none while its
//! clock was further ahead of the others' than that. So a restarted coordinator gives out none
//! while its clock is behind the others' by more than the drift, nor until twice the drift has
//! passed since it first knew the cluster. This costs a second after a start; a mark on disk would
//! cost a second sync before each write that follows a pause.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use super::super::op::{Common, OpId, Outcome, Why};
use super::ops::{Entry, Waiting};
use super::{Coordinator, CoordinatorOutput, View, request_of};
use crate::model::{NodeId, Timestamp, Version};
use crate::time::{Instant, Now, WallTime};
use crate::topology::Member;
use crate::wire::message::{Ask, AskKind, encode_key};

/// Interval between requests for a clock: an answer counts for twice as long.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// Interval between requests while operations wait for the answers.
const ASK_SOON: Duration = Duration::from_millis(200);

/// Clocks of other members that a coordinator waits for, or has heard.
#[derive(Debug, Default)]
pub(super) struct Clocks {
    /// True once a majority of the members was heard.
    were_heard: bool,
    /// End of the quiet time without new versions, which begins when the cluster is first known.
    quiet_until: Option<Instant>,
    /// Time of the last request for clocks.
    asked_at: Option<Instant>,
    /// Operations that need a version, and those that began after them, in order.
    waiting: VecDeque<OpId>,
}

impl Clocks {
    /// Removes an operation from the queue. Returns true when it was there.
    pub(super) fn forget(&mut self, id: OpId) -> bool {
        let before = self.waiting.len();
        self.waiting.retain(|it| *it != id);
        self.waiting.len() < before
    }

    pub(super) fn is_waited_for(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }
}

impl Coordinator {
    /// Reason why writes are refused or wait because of the clocks; `None` when they are accepted.
    #[must_use]
    pub fn clock_trouble(&self, now: Now) -> Option<Why> {
        let has_cluster = self.view.as_ref().is_some_and(|view| view.own.is_some());
        let was_heard = self.clocks.were_heard || self.has_most_clocks();
        if has_cluster && !(was_heard && self.is_past_quiet(now)) {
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

    /// True when versions may be given out: a majority of the clocks was heard, and the quiet time
    /// is over.
    pub(super) fn has_heard_clocks(&mut self, now: Now) -> bool {
        self.clocks.were_heard = self.clocks.were_heard || self.has_most_clocks();
        self.clocks.were_heard && self.is_past_quiet(now)
    }

    pub(super) fn is_past_quiet(&self, now: Now) -> bool {
        self.clocks.quiet_until.is_none_or(|until| until <= now.at)
    }

    /// Starts the quiet time when the cluster is first known; later calls change nothing.
    pub(super) fn begin_quiet(&mut self, now: Now, view: &View) {
        // An empty store proves nothing: it may be in memory, or keep none of the keys that were written.
        let has_past = view.has_restarted || self.clock.latest() > Timestamp::ZERO;
        if self.clocks.quiet_until.is_none() {
            let quiet = if has_past { self.config.drift_max * 2 } else { Duration::ZERO };
            self.clocks.quiet_until = Some(now.at + quiet);
        }
    }

    /// Time at which waiting operations may go on. `None` while they wait for the clocks and not for time.
    pub(super) fn quiet_ends_at(&self) -> Option<Instant> {
        let waits = self.clocks.were_heard && self.clocks.is_waited_for();
        self.clocks.quiet_until.filter(|_| waits)
    }

    /// Queues an operation until versions may be given out. An operation whose deadline comes first
    /// ends at once as not applied. Operations that begin later wait behind it, which keeps the order.
    pub(super) fn wait_for_clocks(&mut self, now: Now, id: OpId, common: Common, waiting: Waiting) {
        if self.clocks.quiet_until.is_some_and(|until| until >= common.until) {
            return self.done(id, Outcome::NotApplied(Why::ClocksUnheard));
        }
        self.ops.put(id, Entry::Waiting(common, waiting));
        self.clocks.waiting.push_back(id);
        self.ask_clocks(now);
    }

    /// Starts the waiting operations once versions may be given out.
    pub(super) fn go_on_if_heard(&mut self, now: Now) {
        if !self.has_heard_clocks(now) {
            return;
        }
        assert!(self.view.is_some(), "the clocks of a cluster's members were heard");
        for id in std::mem::take(&mut self.clocks.waiting) {
            match self.ops.take(id) {
                Some(Entry::Waiting(common, waiting)) => {
                    self.start_in_order(now, id, common, waiting);
                }
                _ => unreachable!("a queued operation is waiting"),
            }
        }
    }

    fn has_most_clocks(&self) -> bool {
        let Some(view) = self.view.as_ref().filter(|view| view.own.is_some()) else { return false };
        let members = view.topology.present_members().map(Member::node);
        let others = members.filter(|node| view.own != Some(*node));
        let heard = others.filter(|node| self.skew.was_bounded(*node)).count();
        (heard + 1) * 2 > view.topology.present_members().count()
    }

    /// Time of the next request for clocks.
    pub(super) fn clocks_due_at(&self) -> Option<Instant> {
        let view = self.view.as_ref().filter(|view| view.own.is_some())?;
        let has_others = view.reachable.iter().any(|node| view.own != Some(*node));
        let pause = if self.clocks.were_heard { ASK_EVERY } else { ASK_SOON };
        has_others.then(|| self.clocks.asked_at.map_or(Instant::ZERO, |at| at + pause))
    }

    /// Asks the members that were not heard lately for their clocks, when a request is due.
    pub(super) fn ask_clocks(&mut self, now: Now) {
        if self.clocks_due_at().is_none_or(|at| at > now.at) {
            return;
        }
        let view = self.view.clone().expect("the view is set");
        self.clocks.asked_at = Some(now.at);
        let is_due = |node: &&NodeId| {
            view.own != Some(**node) && !self.skew.is_bounded_since(**node, now.at, ASK_EVERY)
        };
        let to: smallvec::SmallVec<[NodeId; 5]> =
            view.reachable.iter().filter(is_due).copied().collect();
        if to.is_empty() {
            return;
        }
        // The number of the request tells when it was sent.
        let id = self.ops.add();
        self.skew.mark(id, now.at);
        let ask = Ask { request: request_of(id, 0), epoch: view.epoch(), kind: AskKind::Clock };
        let mutation = Rc::new(encode_key(&[], Version::ZERO));
        self.outputs.push_back(CoordinatorOutput::Send { to, ask, mutation, brief: None });
    }
}
