//! One Paxos proposal: the prepare and accept phases at a single ballot.
//!
//! A proposal sends nothing itself. Each call returns its progress.
//!
//! # Invariants
//!
//! - If the promises show that a change may have been chosen at a lower ballot, that change is
//!   proposed in preference to any other.
//! - A flush is chosen only after a majority of the voters have frozen writes and reported their
//!   clocks.
//! - No cutoff follows a clock that is far ahead, because all members would reject writes until then.
//! - A change is chosen when majorities of both the old and the new voters have accepted it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::acceptor::Ballot;
use super::request::Request;
use super::update::{Stamp, TopologyUpdate};
use super::{CHANGE_TIMEOUT, PROMISE_TIMEOUT};
use crate::model::time::{Instant, WallTime};
use crate::model::{MemberId, NodeId, Timestamp};
use crate::topology::replica_set::majority;
use crate::topology::{Change, FlushScope, Member, Topology};

/// The state of a proposal after an event, which determines the caller's next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Pending,
    /// Phase 1 is complete, and phase 2 can start.
    Promised,
    /// The change is chosen.
    Chosen,
    /// Acceptors have accepted a flush that may have been chosen. Only a proposal that freezes
    /// these slots can complete it.
    MustFreeze(FlushScope),
}

/// An acceptor's phase 1 reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Promise {
    pub(super) accepted: Option<(Ballot, Change)>,
    /// The acceptor's latest clock timestamp if it has frozen writes; otherwise 0.
    pub(super) latest: u64,
}

/// The parameters of a proposal, which are fixed when it starts.
#[derive(Default)]
pub(super) struct ProposalContext {
    pub(super) base_stamp: Stamp,
    pub(super) ballot: Ballot,
    pub(super) started_at: Timestamp,
    pub(super) deadline: Instant,
    /// The time from its start until the deadline.
    pub(super) timeout: Duration,
    /// Maximum clock offset between two members.
    pub(super) drift_max: Duration,
    /// Number of queued change requests, of which the first is proposed. Without any, the proposal
    /// only completes an accepted change.
    pub(super) queue_len: usize,
    /// The slots that the members must freeze before they report their clocks, as a flush requires.
    pub(super) frozen: FlushScope,
}

/// The proposer's state for one ballot.
pub(super) struct Proposal {
    pub(super) base: Topology,
    pub(super) context: ProposalContext,
    pub(super) change: Change,
    /// The topology after the change.
    pub(super) value: Topology,
    /// True if the change is the first queued request, not a no-op or one adopted from a promise.
    pub(super) is_own_request: bool,
    /// True if phase 1 ended without all promises, so the flush must cover the clocks of
    /// unreachable members.
    pub(super) has_promise_timed_out: bool,
    promises: BTreeMap<NodeId, Promise>,
    accepted_by: Vec<NodeId>,
    is_accepting: bool,
}

impl Proposal {
    /// Creates a proposal for the change from `base` to `value`.
    pub(super) fn new(
        base: Topology,
        change: Change,
        value: Topology,
        context: ProposalContext,
    ) -> Self {
        assert_eq!(value.epoch, base.epoch + 1);
        Self {
            base,
            change,
            value,
            is_own_request: context.queue_len > 0,
            context,
            has_promise_timed_out: false,
            promises: BTreeMap::new(),
            accepted_by: Vec::new(),
            is_accepting: false,
        }
    }

    /// Returns the request for the current phase, with `update` attached for a lagging receiver.
    pub(super) fn request(&self, update: TopologyUpdate) -> Request {
        let ProposalContext { base_stamp: base, ballot, frozen, .. } = self.context;
        if self.is_accepting {
            Request::Accept { update, base, ballot, change: self.change.clone() }
        } else {
            let must_freeze = frozen != FlushScope::NONE;
            let spared = if must_freeze { !frozen.0 } else { 0 };
            let evicted = match self.change {
                Change::Evict { id } => self.base.member(MemberId(id)).map_or(0, |it| it.node),
                _ => 0,
            };
            Request::Prepare { update, base, ballot, must_freeze, spared, evicted }
        }
    }

    /// Returns the receivers of the current phase's request, which may include a joining node.
    pub(super) fn receivers(&self) -> impl Iterator<Item = &Member> {
        self.targets().into_iter().map(|node| {
            let member = self.value.by_node(node).or_else(|| self.base.by_node(node));
            member.expect("targets are members")
        })
    }

    /// Replaces the proposed change. Returns false if it does not apply to the base.
    fn set_change(&mut self, change: Change) -> bool {
        let Ok(Some(value)) = self.base.apply(&change) else { return false };
        self.change = change;
        self.value = value;
        true
    }

    /// Returns the nodes that the current phase is sent to.
    fn targets(&self) -> Vec<NodeId> {
        let mut targets: Vec<NodeId> = if self.awaits_extra_promises() {
            self.base.members.iter().map(Member::node).collect()
        } else {
            self.base.voters().collect()
        };
        if self.is_accepting {
            targets.extend(self.value.voters());
            targets.sort_unstable();
            targets.dedup();
        }
        targets
    }

    /// Counts a promise. A proposal that freezes writes waits for all members, not just a majority.
    pub(super) fn on_promise(&mut self, from: NodeId, promise: Promise) -> Progress {
        if self.is_accepting {
            return Progress::Pending;
        }
        // A change that does not apply to the base cannot have been accepted.
        let applies = |change: &Change| matches!(self.base.apply(change), Ok(Some(_)));
        let accepted = promise.accepted.filter(|(_, change)| applies(change));
        self.promises.insert(from, Promise { accepted, ..promise });
        let has_promised = |node: &NodeId| self.promises.contains_key(node);
        let all_promised = self.base.members.iter().all(|it| has_promised(&it.node()));
        let awaits_member = self.awaits_extra_promises() && !all_promised;
        if awaits_member || !is_majority(self.base.voters(), has_promised) {
            return Progress::Pending;
        }
        self.select_value()
    }

    /// Stops waiting for promises beyond a majority.
    ///
    /// The cutoff must then cover the unreachable members. Their clocks may be ahead of this node's
    /// by the drift limit, and if they have not reached the previous cutoff yet, they may have
    /// issued a few versions above it. Issued timestamps are otherwise ignored, because each flush
    /// would then push all versions further ahead. This rule advances them by less time than the
    /// flush takes.
    pub(super) fn on_promise_timeout(&mut self) -> Progress {
        let has_promised = |node: &NodeId| self.promises.contains_key(node);
        if !self.awaits_extra_promises() || !is_majority(self.base.voters(), has_promised) {
            return Progress::Pending;
        }
        self.has_promise_timed_out = true;
        self.select_value()
    }

    /// Returns the latest time that the versions of a member with a correct clock may have had at the start.
    fn clock_bound(&self) -> WallTime {
        let drift_bound = self.context.started_at.wall() + self.context.drift_max;
        drift_bound.max(Timestamp(self.base.flush_timestamp()).wall() + PROMISE_TIMEOUT)
    }

    /// Returns true while the proposal waits for more promises than a majority.
    pub(super) fn awaits_extra_promises(&self) -> bool {
        self.context.frozen != FlushScope::NONE && !self.is_accepting
    }

    /// Selects the value for phase 2 from the promises.
    fn select_value(&mut self) -> Progress {
        let accepted = self.promises.values().filter_map(|it| it.accepted.as_ref());
        let highest = accepted.max_by_key(|(ballot, _)| *ballot);
        if let Some((_, highest)) = highest.filter(|(_, highest)| self.may_be_chosen(highest)) {
            let scope = FlushScope::of(highest, &self.base);
            if !self.context.frozen.covers(scope) {
                return Progress::MustFreeze(scope);
            }
            let highest = highest.clone();
            self.is_own_request = false;
            let applies = self.set_change(highest);
            assert!(applies, "a promised change is valid");
        } else if self.change.is_flush() && !self.raise_cutoff() {
            return Progress::Pending;
        }
        self.is_accepting = true;
        Progress::Promised
    }

    /// Returns true if the change accepted at the highest ballot may have been chosen: its
    /// acceptors and the voters that have not replied form a majority. If a value had been chosen
    /// at a lower ballot, its acceptors would have accepted that change, then or again since.
    fn may_be_chosen(&self, change: &Change) -> bool {
        // A sole member is the only proposer and persists a decision before announcing it, so it
        // need not wait for the vote of a joining node that has disappeared.
        if self.base.members.len() == 1 {
            return false;
        }
        let may_have_accepted = |node: &NodeId| match self.promises.get(node) {
            Some(promise) => promise.accepted.as_ref().is_some_and(|(_, value)| value == change),
            None => true,
        };
        is_majority(self.base.voters(), may_have_accepted)
    }

    /// Raises the flush cutoff above the clocks of all members that have promised. It then covers
    /// every write that they have accepted, and they accept no more until the decision is known.
    ///
    /// A member whose clock is far ahead counts as unreachable. Returns false if no majority remains.
    fn raise_cutoff(&mut self) -> bool {
        let limit = self.clock_bound() + self.context.drift_max + CHANGE_TIMEOUT;
        let is_plausible = |promise: &Promise| Timestamp(promise.latest).wall() <= limit;
        if !is_majority(self.base.voters(), |node| {
            self.promises.get(node).is_some_and(is_plausible)
        }) {
            return false;
        }
        self.has_promise_timed_out |= !self.promises.values().all(is_plausible);
        let unreachable =
            self.has_promise_timed_out.then(|| Timestamp::from_wall(self.clock_bound()).0);
        let reported = self.promises.values().filter(|it| is_plausible(it)).map(|it| it.latest);
        let latest = reported.chain(unreachable).max().unwrap_or(0);
        // This fails only if the clocks are out of range.
        self.set_change(self.change.not_before(latest.saturating_add(1)));
        true
    }

    pub(super) fn on_accepted(&mut self, from: NodeId) -> Progress {
        if !self.is_accepting {
            return Progress::Pending;
        }
        if !self.accepted_by.contains(&from) {
            self.accepted_by.push(from);
        }
        let has_accepted = |node: &NodeId| self.accepted_by.contains(node);
        let is_chosen = is_majority(self.base.voters(), has_accepted)
            && is_majority(self.value.voters(), has_accepted);
        if is_chosen { Progress::Chosen } else { Progress::Pending }
    }
}

fn is_majority(voters: impl Iterator<Item = NodeId>, has_voted: impl Fn(&NodeId) -> bool) -> bool {
    let voters: Vec<NodeId> = voters.collect();
    voters.iter().copied().filter(has_voted).count() >= majority(voters.len())
}

#[cfg(test)]
mod tests {
    use super::Progress::{Chosen, MustFreeze, Pending, Promised};
    use super::*;
    use crate::topology::FLUSH_TIMESTAMP_MAX;
    use crate::topology::tests::{member, topology};

    fn empty_promise() -> Promise {
        Promise { accepted: None, latest: 0 }
    }

    fn proposal(base: &Topology, change: &Change) -> Proposal {
        let frozen = FlushScope::of(change, base);
        let context = ProposalContext { queue_len: 1, frozen, ..ProposalContext::default() };
        Proposal::new(base.clone(), change.clone(), base.with(change), context)
    }

    #[test]
    fn join_needs_old_and_new_majorities() {
        let base = topology(3, 3);
        let mut proposal = proposal(&base, &Change::Join(member(4)));
        assert_eq!(proposal.targets(), [NodeId(1), NodeId(2), NodeId(3)]);
        assert_eq!(proposal.on_promise(NodeId(1), empty_promise()), Pending);
        assert_eq!(proposal.on_promise(NodeId(2), empty_promise()), Promised);
        assert_eq!(proposal.targets().len(), 4);
        assert_eq!(proposal.on_accepted(NodeId(1)), Pending);
        assert_eq!(proposal.on_accepted(NodeId(2)), Pending, "only half of the new voters");
        assert_eq!(proposal.on_accepted(NodeId(4)), Chosen);
    }

    #[test]
    fn leaving_member_votes_with_those_that_stay() {
        let base = topology(2, 1);
        let mut proposal = proposal(&base, &Change::Leave { id: member(2).id, is_forced: true });
        assert_eq!(proposal.on_promise(NodeId(1), empty_promise()), Pending, "half of the voters");
        assert_eq!(proposal.on_promise(NodeId(2), empty_promise()), Promised);
        assert_eq!(proposal.on_accepted(NodeId(1)), Pending, "only the new voters");
        assert_eq!(proposal.on_accepted(NodeId(2)), Chosen);
    }

    /// The prepare request of a flush goes to all members. Every other request goes to the voters.
    #[test]
    fn freeze_asks_members_and_votes_ask_voters() {
        let base = topology(9, 3);
        for (change, target_count) in [
            (Change::Flush { timestamp: 7, node: 1 }, 9),
            (Change::SetReplicas { count: 2, acks_min: None }, 7),
        ] {
            let mut proposal = proposal(&base, &change);
            assert_eq!(proposal.targets().len(), target_count);
            assert_eq!(proposal.awaits_extra_promises(), change.is_flush());
            for number in 1..=9 {
                proposal.on_promise(NodeId(number), empty_promise());
            }
            assert_eq!(proposal.targets().len(), 7);
            assert!(!proposal.awaits_extra_promises(), "phase 1 is over");
            assert_eq!(proposal.on_promise_timeout(), Pending);
        }
    }

    /// A clock at the maximum timestamp does not raise the cutoff.
    #[test]
    fn exhausted_clock_raises_no_cut() {
        let base = topology(3, 3);
        for (latest, cutoff) in
            [(FLUSH_TIMESTAMP_MAX - 1, FLUSH_TIMESTAMP_MAX), (FLUSH_TIMESTAMP_MAX, 7)]
        {
            let mut proposal = proposal(&base, &Change::Flush { timestamp: 7, node: 1 });
            proposal.context.started_at = Timestamp(latest);
            for number in 1..=3 {
                proposal.on_promise(NodeId(number), Promise { latest, ..empty_promise() });
            }
            assert_eq!((proposal.is_accepting, proposal.value.flush_timestamp()), (true, cutoff));
        }
    }

    /// The members accepted writes after accepting the flush, and those writes must not survive it.
    #[test]
    fn flush_proceeds_only_while_members_are_frozen() {
        let base = topology(3, 3);
        let found = Change::Flush { timestamp: 7, node: 1 };
        for frozen in [FlushScope::NONE, FlushScope(2), FlushScope::ALL] {
            let mut proposal = proposal(&base, &Change::Join(member(4)));
            proposal.context.frozen = frozen;
            let accepted = Some((Ballot { timestamp: 3, proposer: 2 }, found.clone()));
            proposal.on_promise(NodeId(1), Promise { accepted: accepted.clone(), latest: 0 });
            let progress = proposal.on_promise(NodeId(2), Promise { accepted, latest: 0 });
            if frozen == FlushScope::ALL {
                assert_eq!((progress, proposal.on_promise_timeout()), (Pending, Promised));
                assert_eq!(proposal.change, found);
            } else {
                let progress =
                    if progress == Pending { proposal.on_promise_timeout() } else { progress };
                assert_eq!(progress, MustFreeze(FlushScope::ALL));
            }
        }
    }

    /// The original proposer was unreachable while the others waited for it, and kept accepting
    /// writes.
    #[test]
    fn retried_flush_raises_its_cut() {
        let base = topology(3, 3);
        let stale = Change::Flush { timestamp: 7, node: 1 };
        let accepted = || Some((Ballot { timestamp: 3, proposer: 1 }, stale.clone()));
        let new_proposal = || proposal(&base, &Change::Flush { timestamp: 8, node: 1 });
        let promise = |accepted| Promise { accepted, latest: 100 };
        let mut proposal = new_proposal();
        proposal.on_promise(NodeId(1), promise(accepted()));
        proposal.on_promise(NodeId(2), promise(None));
        assert_eq!(proposal.on_promise(NodeId(3), promise(None)), Promised);
        assert!(proposal.is_own_request && proposal.value.flush_timestamp() == 101);

        // The third member may also have accepted the change, in which case it is chosen.
        let mut proposal = new_proposal();
        proposal.on_promise(NodeId(1), promise(accepted()));
        proposal.on_promise(NodeId(2), promise(None));
        assert_eq!(proposal.on_promise_timeout(), Promised);
        assert_eq!((proposal.is_own_request, &proposal.change), (false, &stale));
        let mut proposal = new_proposal();
        proposal.on_promise(NodeId(1), promise(accepted()));
        proposal.on_promise(NodeId(2), promise(None));
        proposal.on_promise(NodeId(3), promise(accepted()));
        assert_eq!((proposal.is_own_request, &proposal.change), (false, &stale));
    }

    #[test]
    fn change_without_moves_needs_a_majority() {
        let base = topology(3, 3);
        let mut proposal = proposal(&base, &Change::Flush { timestamp: 7, node: 1 });
        for node in [1, 1, 3] {
            assert_eq!(proposal.on_promise(NodeId(node), empty_promise()), Pending);
        }
        assert_eq!(proposal.on_promise_timeout(), Promised);
        assert_eq!(proposal.on_accepted(NodeId(3)), Pending);
        assert_eq!(proposal.on_accepted(NodeId(3)), Pending);
        assert_eq!(proposal.on_accepted(NodeId(2)), Chosen);
    }

    /// The flush covers every write that the promising members have accepted.
    #[test]
    fn flush_covers_all_that_promisers_accepted() {
        let base = topology(3, 3);
        let mut proposal = proposal(&base, &Change::Flush { timestamp: 7, node: 1 });
        assert_eq!(proposal.targets().len(), 3);
        proposal.on_promise(NodeId(1), Promise { latest: 5, ..empty_promise() });
        assert_eq!(proposal.on_promise_timeout(), Pending, "no majority yet");
        let ahead = Promise { latest: 900, ..empty_promise() };
        assert_eq!(proposal.on_promise(NodeId(3), ahead), Pending, "one may be ahead");
        assert_eq!(proposal.on_promise(NodeId(2), empty_promise()), Promised);
        assert_eq!(proposal.value.flush_timestamp(), 901);
        assert_eq!(proposal.value.epoch, base.epoch + 1);
    }

    /// An unreachable member's clock may be ahead by the drift limit.
    #[test]
    fn cutoff_covers_unreachable_members_drift() {
        let at = |millis| Timestamp::from_wall(WallTime::from_millis(millis)).0;
        // If the previous cutoff is ahead of the clocks, the unreachable member may have issued
        // versions above it.
        for (latest, cleared, cutoff) in [
            (900, 7, at(10_500) + 1),
            (at(10_600), 7, at(10_600) + 1),
            (900, at(10_400), at(10_400 + 250) + 1),
        ] {
            let base = topology(3, 3).with(&Change::Flush { timestamp: cleared, node: 1 });
            let mut proposal = proposal(&base, &Change::Flush { timestamp: cleared + 1, node: 1 });
            proposal.context.started_at = Timestamp(at(10_000));
            proposal.context.drift_max = Duration::from_millis(500);
            proposal.on_promise(NodeId(1), Promise { latest: 5, ..empty_promise() });
            assert_eq!(proposal.on_promise_timeout(), Pending, "no majority yet");
            proposal.on_promise(NodeId(3), Promise { latest, ..empty_promise() });
            assert_eq!(proposal.on_promise_timeout(), Promised);
            assert_eq!(proposal.value.flush_timestamp(), cutoff);
        }
    }

    #[test]
    fn cutoff_follows_no_clock_that_is_far_ahead() {
        let at = |millis| Timestamp::from_wall(WallTime::from_millis(millis)).0;
        for (second, progress) in [(10_000, Promised), (3_600_000, Pending)] {
            let mut proposal = proposal(&topology(3, 3), &Change::Flush { timestamp: 7, node: 1 });
            proposal.context.started_at = Timestamp(at(10_000));
            proposal.context.drift_max = Duration::from_millis(500);
            let mut promise = |node, millis| {
                proposal.on_promise(NodeId(node), Promise { latest: at(millis), ..empty_promise() })
            };
            assert_eq!([promise(1, 9_000), promise(2, second)], [Pending, Pending]);
            assert_eq!(promise(3, 3_600_000), progress);
            assert!(progress == Pending || proposal.value.flush_timestamp() == at(10_500) + 1);
        }
    }

    #[test]
    fn accepted_change_comes_first() {
        let base = topology(3, 3);
        let other_change = Change::Flush { timestamp: 5, node: 2 };
        let mut proposal = proposal(&base, &Change::Flush { timestamp: 7, node: 1 });
        let accepted = Some((Ballot { timestamp: 3, proposer: 2 }, other_change.clone()));
        proposal.on_promise(NodeId(1), Promise { accepted, latest: 0 });
        proposal.on_promise(NodeId(2), empty_promise());
        assert_eq!(proposal.on_promise_timeout(), Promised);
        assert_eq!(proposal.change, other_change);
    }

    /// An invalid change is never adopted, even if a promise reports it as accepted.
    #[test]
    fn invalid_accepted_change_is_not_proposed() {
        let base = topology(3, 3);
        let unknown_leaves = Change::Leave { id: 99, is_forced: false };
        for found in
            [Change::Flush { timestamp: 0, node: 0 }, unknown_leaves, Change::Join(member(2))]
        {
            let mut proposal = proposal(&base, &Change::Flush { timestamp: 7, node: 1 });
            let accepted = Some((Ballot { timestamp: 3, proposer: 2 }, found));
            proposal.on_promise(NodeId(1), Promise { accepted, latest: 0 });
            proposal.on_promise(NodeId(2), empty_promise());
            assert_eq!(proposal.on_promise_timeout(), Promised);
            assert!(proposal.is_own_request && proposal.change.is_flush());
        }
    }
}
