//! Chooses the replica that a core asks to run its commands.
//!
//! There are no heartbeats: a replica that is asked either leads, redirects or starts an election.
//! Every core asks in the order of the replica set, so they agree on a successor, and leadership
//! returns to the first replica. A node that was deposed is skipped. If two nodes cannot reach each
//! other, both therefore end up at a third one instead of competing.

use std::time::Duration;

use smallvec::SmallVec;

use crate::model::NodeId;
use crate::model::time::Instant;
use crate::quorum::{OpError, View};
use crate::wire::message::Reason;

/// The time for which a new leader is left in place although another replica is preferred.
pub const TENURE: Duration = Duration::from_secs(2);

/// The number of candidates that may succeed each other at once.
const FREE_CANDIDATE_COUNT: u8 = 2;
/// The time that the next one is given. It doubles for each further one, up to [`TENURE`].
const GRACE_MIN: Duration = Duration::from_millis(40);

/// Exponential backoff for candidates that depose each other before any of them commits (C7).
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Contest {
    candidate_count: u8,
    grace_ends_at: Instant,
}

impl Contest {
    /// Records a promise to a candidate other than the previous one. A candidate that keeps failing
    /// by itself gets no further time.
    pub(super) fn on_candidate(&mut self, now: Instant) {
        if let Some(doublings) = self.candidate_count.checked_sub(FREE_CANDIDATE_COUNT) {
            let factor = 2_u32.saturating_pow(doublings.into());
            self.grace_ends_at = now + (GRACE_MIN * factor).min(TENURE);
        }
        self.candidate_count = self.candidate_count.saturating_add(1);
    }

    /// Returns true while the latest candidate must be left alone.
    pub(super) fn protects_candidate(self, now: Instant) -> bool {
        now < self.grace_ends_at
    }
}

/// The node that a core believes to lead a slot, and asks first for one [`TENURE`].
///
/// A hint ends only when a request is routed without it. If a reply could renew it, a core that always
/// has a request in flight would never ask the preferred replica again.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hint {
    node: Option<NodeId>,
    expires_at: Instant,
}

impl Hint {
    /// Starts a tenure of `node`.
    pub fn new(now: Instant, node: NodeId) -> Self {
        Self { node: Some(node), expires_at: now + TENURE }
    }

    /// Returns the node to ask first, and forgets it if its tenure is over.
    pub fn get(&mut self, now: Instant) -> Option<NodeId> {
        self.node = self.node.filter(|_| now < self.expires_at);
        self.node
    }

    /// Records that `node` has served as the leader.
    pub fn confirm(&mut self, now: Instant, node: NodeId) {
        if self.node != Some(node) {
            *self = Self::new(now, node);
        }
    }
}

/// The next step in finding a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Ask this replica.
    Ask(NodeId),
    /// Every replica has declined, at least one of them temporarily. Start again after a delay.
    BackOff,
    /// No replica can lead, for this reason.
    Fail(OpError),
}

/// The replicas that have declined since the last success.
#[derive(Debug, Default)]
pub struct Route {
    declined: SmallVec<[NodeId; 5]>,
    /// The most informative of their permanent errors.
    error: Option<OpError>,
    may_recover: bool,
    full_count: usize,
}

impl Route {
    /// Returns the next step. `hint` is the node that is believed to lead.
    pub fn next(&self, view: &View, replicas: &[NodeId], hint: Option<NodeId>) -> Next {
        let hint = hint.filter(|node| replicas.contains(node));
        let mut candidates = hint.iter().chain(replicas);
        if let Some(node) = candidates.find(|node| !self.excludes(view, replicas, **node)) {
            return Next::Ask(*node);
        }
        if self.may_recover && self.full_count * 2 < replicas.len() {
            return Next::BackOff;
        }
        // Only suspected replicas are left.
        let is_left =
            |node: &&NodeId| view.reachable.contains(node) && !self.declined.contains(node);
        let error =
            self.error.unwrap_or(OpError::TooFew { reachable: 0, needed: replicas.len() / 2 + 1 });
        replicas.iter().find(is_left).map_or(Next::Fail(error), |node| Next::Ask(*node))
    }

    /// Returns true if `node` should not be asked while there is an alternative.
    pub fn excludes(&self, view: &View, replicas: &[NodeId], node: NodeId) -> bool {
        self.declined.contains(&node) || !may_lead(view, replicas, node)
    }

    /// Records that `node` has declined.
    pub fn on_declined(&mut self, node: NodeId, error: OpError) {
        self.declined.push(node);
        if !is_temporary(error) && !self.needs_space() {
            self.error = Some(error);
        }
        self.may_recover |= is_temporary(error);
        self.full_count += usize::from(error.is_lack_of_space());
    }

    /// Lets all replicas be asked again.
    pub fn restart(&mut self) {
        *self = Self::default();
    }

    /// Returns true if a replica has declined because it is full.
    pub const fn needs_space(&self) -> bool {
        self.full_count > 0
    }
}

/// Returns false if `node` is unreachable, or suspected while a majority of `replicas` is not.
///
/// A leader needs a majority. If that is slow, each node would otherwise prefer itself, and they would
/// depose each other indefinitely.
#[inline]
pub(super) fn may_lead(view: &View, replicas: &[NodeId], node: NodeId) -> bool {
    let responsive_count = || replicas.iter().filter(|it| view.is_responsive(**it)).count();
    view.is_responsive(node)
        || (view.reachable.contains(&node) && responsive_count() <= replicas.len() / 2)
}

const fn is_temporary(error: OpError) -> bool {
    matches!(
        error,
        OpError::Refused(Reason::Epoch | Reason::Frozen | Reason::NotReplica)
            | OpError::ClocksUnheard
            | OpError::NoLeader
            | OpError::TimedOut { .. }
    )
}
