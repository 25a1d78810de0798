//! The Paxos proposer: proposes this node's queued change requests, one proposal at a time.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use super::acceptor::Ballot;
use super::proposal::{Progress, Proposal, ProposalContext};
use super::request::Request;
use super::update::{Stamp, Step, TopologyUpdate};
use super::{
    CHANGE_TIMEOUT, ChangeRequest, Consensus, ConsensusOutput, Failure, PROMISE_TIMEOUT,
    PROPOSAL_TIMEOUT, PROPOSER_BACKOFF, QUEUE_LEN_MAX, SLOWDOWN_MAX, Tag,
};
use crate::model::time::Instant;
use crate::model::{MemberId, NodeId, Timestamp};
use crate::topology::{Change, EPOCH_MAX, Epoch, FlushScope, Refusal, Topology};

/// Range of the random delay between an aborted proposal and the next one.
const RETRY_DELAY_MS: Range<u64> = 20..200;

/// Options of a change request: the tag for reporting its result, and whether it may lose data.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ChangeOptions {
    pub(super) tag: Option<Tag>,
    pub(super) accepts_loss: bool,
}

impl ChangeRequest {
    /// Returns the change to propose for this request and the resulting topology. A flush always
    /// gets a cutoff above the previous one, because it must also remove the writes made since.
    pub(super) fn resolve(&self, base: &Topology) -> Result<Option<(Change, Topology)>, Refusal> {
        let change = self.change.not_before(base.flush_timestamp() + 1);
        let next = base.apply(&change)?;
        let allows_loss = self.accepts_loss || matches!(change, Change::Revoke(_));
        if next.is_some() && !allows_loss && base.slots_lost_by(&change) > 0 {
            return Err(Refusal::WouldLose);
        }
        Ok(next.map(|next| (change, next)))
    }
}

impl Consensus {
    /// Queues a change whose result is not awaited, unless it is already queued.
    pub(super) fn enqueue_once(&mut self, now: Instant, change: Change) {
        if !self.queue.iter().any(|it| it.change == change) {
            self.enqueue(now, ChangeOptions::default(), change);
        }
    }

    /// Queues a change, or refuses it if the queue is full.
    pub(super) fn enqueue(&mut self, now: Instant, options: ChangeOptions, change: Change) {
        let ChangeOptions { tag, accepts_loss } = options;
        if self.queue.len() >= QUEUE_LEN_MAX {
            if let Some(tag) = tag {
                let refused = Failure::Refused(Refusal::Busy);
                self.outputs.push_back(ConsensusOutput::Done(tag, Err(refused)));
            }
            return;
        }
        self.queue.push_back(ChangeRequest {
            tag,
            change,
            accepts_loss,
            deadline: now + CHANGE_TIMEOUT,
            has_sent_accept: false,
        });
        if self.proposal.is_none() && self.retry_at.is_none() {
            self.retry_at = Some(now);
        }
    }

    /// Starts a proposal for the first queued change request, or to complete a change that this
    /// node has accepted.
    pub(super) fn propose(&mut self, now: Instant) {
        if let Some(deadline) = self.backoff_until.filter(|deadline| *deadline > now) {
            self.retry_at = Some(deadline);
            return;
        }
        let base = self.durable.current.clone().filter(|base| self.is_member(base));
        let Some(base) = base else { return self.wait_for_membership(now) };
        let Some((change, value)) = self.next_change(now, &base) else { return };
        let started_at = Timestamp::from_wall(self.wall).min(Timestamp(Ballot::TIMESTAMP_MAX - 1));
        let Some(ballot) = self.next_ballot(started_at) else {
            // A node has exhausted the ballot space, so no further value can be chosen.
            for request in std::mem::take(&mut self.queue) {
                self.finish_request(&request, Err(Refusal::NoMajority));
            }
            return;
        };
        let timeout = PROPOSAL_TIMEOUT * self.slowdown;
        let context = ProposalContext {
            base_stamp: self.stamp,
            ballot,
            started_at,
            deadline: now + timeout,
            timeout,
            drift_max: self.local.drift_max,
            queue_len: self.queue.len(),
            frozen: self.must_freeze.union(FlushScope::of(&change, &base)),
        };
        let proposal = Proposal::new(base, change, value, context);
        self.promise_deadline = proposal.awaits_extra_promises().then_some(now + PROMISE_TIMEOUT);
        self.proposal = Some(proposal);
        self.updated_peers.clear();
        self.send_to_targets();
    }

    /// Returns the change to propose and the resulting topology. If the first queued request is
    /// refused or has no effect, completes it instead.
    fn next_change(&mut self, now: Instant, base: &Topology) -> Option<(Change, Topology)> {
        let Some(request) = self.queue.front() else {
            // Phase 1 replaces the no-op with the accepted change if that may have been chosen.
            let noop = || (Change::Noop, Topology { epoch: base.epoch + 1, ..base.clone() });
            return (self.has_accepted() && base.epoch < EPOCH_MAX).then(noop);
        };
        let result = match request.resolve(base) {
            Ok(Some(next)) => return Some(next),
            Ok(None) => Ok(base.epoch()),
            Err(refusal) => Err(refusal),
        };
        self.finish_first_request(result);
        self.retry_at = (!self.queue.is_empty()).then_some(now);
        None
    }

    /// Issues a ballot above the clock and above all known ballots, unless none is left.
    fn next_ballot(&mut self, clock: Timestamp) -> Option<Ballot> {
        let floor = self.ballot_floor.max(self.durable.vote.promised.timestamp).max(clock.0);
        if floor >= Ballot::TIMESTAMP_MAX {
            return None;
        }
        self.ballot_floor = floor + 1;
        Some(Ballot { timestamp: self.ballot_floor, proposer: self.local.member.id })
    }

    /// Backs off so that another member's proposal can complete.
    pub(super) fn back_off(&mut self, now: Instant, ballot: Ballot) {
        if ballot.proposer != self.local.member.id {
            let delay = PROPOSER_BACKOFF + PROPOSER_BACKOFF.mul_f64(self.rng.f64());
            self.backoff_until = Some(now + delay * self.slowdown);
        }
    }

    /// Holds the change requests of a non-member until it becomes a member or they time out.
    fn wait_for_membership(&mut self, now: Instant) {
        while self.queue.front().is_some_and(|it| it.deadline <= now) {
            self.finish_first_request(Err(Refusal::NoMajority));
        }
        self.retry_at = self.queue.front().map(|it| it.deadline);
    }

    /// Stops waiting for promises beyond a majority.
    pub(super) fn on_promise_timeout(&mut self, now: Instant) {
        self.promise_deadline = None;
        let Some(proposal) = &mut self.proposal else { return };
        let progress = proposal.on_promise_timeout();
        if proposal.awaits_extra_promises() {
            self.promise_deadline = Some(now + PROMISE_TIMEOUT);
        }
        self.on_progress(now, progress);
    }

    /// Records that accept requests are being sent for the first change request, if it is the
    /// proposed value.
    fn record_accept_sent(&mut self) {
        let is_proposed = self.proposal.as_ref().is_some_and(|proposal| proposal.is_own_request);
        if is_proposed && let Some(request) = self.queue.front_mut() {
            request.has_sent_accept = true;
        }
    }

    /// Sends the request for the current phase. A joining node also receives the current topology.
    pub(super) fn send_to_targets(&mut self) {
        let proposal = self.proposal.as_ref().expect("a proposal is in flight");
        for member in proposal.receivers() {
            let update = match proposal.base.by_node(member.node()) {
                Some(_) => TopologyUpdate::UpToDate,
                None => TopologyUpdate::snapshot(&proposal.base),
            };
            let to = self.address_of(member);
            self.outputs.push_back(ConsensusOutput::PeerRequest(to, proposal.request(update)));
        }
    }

    /// Sends a lagging node the topology updates it missed, with the pending proposal, if any. This
    /// happens once per node until the next proposal or topology, because the node may be unable to
    /// apply them.
    pub(super) fn on_lagging(&mut self, from: SocketAddr, known: Stamp) {
        if !self.updated_peers.insert(from) {
            return;
        }
        let update = self.update_since(known);
        let is_receiver = |it: &Proposal| it.receivers().any(|to| self.address_of(to) == from);
        let request = match &self.proposal {
            Some(proposal) if is_receiver(proposal) => proposal.request(update),
            _ => Request::Learn(update),
        };
        self.send(from, request);
    }

    /// Returns the proposal with this ballot and the voter's node number. A non-member has no vote,
    /// even at the address of a former member, which may have voted differently. A late vote gives
    /// later proposals more time.
    pub(super) fn proposal_for(
        &mut self,
        voter: u64,
        ballot: Ballot,
    ) -> Option<(&mut Proposal, NodeId)> {
        if self.aborted_ballot.take_if(|it| *it == ballot).is_some() {
            self.slowdown = SLOWDOWN_MAX.min(2 * self.slowdown);
        }
        let proposal = self.proposal.as_mut()?;
        let member = proposal.value.member(MemberId(voter));
        let node = member.or_else(|| proposal.base.member(MemberId(voter)))?.node();
        (proposal.context.ballot == ballot).then_some((proposal, node))
    }

    pub(super) fn on_progress(&mut self, now: Instant, progress: Progress) {
        match progress {
            Progress::Pending => {}
            Progress::Promised => {
                self.record_accept_sent();
                self.send_to_targets();
            }
            Progress::MustFreeze(scope) => {
                self.must_freeze = self.must_freeze.union(scope);
                self.abort_proposal(now, Refusal::Busy);
            }
            Progress::Chosen => {
                let proposal = self.proposal.take().expect("a proposal is in flight");
                let fulfilled = self.take_fulfilled(&proposal);
                let cutoff = proposal.pending_cutoff();
                self.notify_learners(now, proposal);
                self.complete_requests(now, fulfilled, cutoff);
            }
        }
    }

    /// Removes and returns the change requests that a chosen proposal satisfies. A flush satisfies
    /// all requests that it covers and that were queued before the members were asked to freeze, so
    /// concurrent requests share one epoch.
    fn take_fulfilled(&mut self, proposal: &Proposal) -> Vec<ChangeRequest> {
        if !proposal.is_own_request {
            return Vec::new();
        }
        let batch_len = if proposal.change.is_flush() { proposal.context.queue_len } else { 1 };
        let (mut fulfilled, mut remaining) = (Vec::new(), VecDeque::new());
        for (index, request) in std::mem::take(&mut self.queue).into_iter().enumerate() {
            let is_fulfilled =
                index == 0 || (index < batch_len && proposal.change.covers(&request.change));
            if is_fulfilled {
                fulfilled.push(request);
            } else {
                remaining.push_back(request);
            }
        }
        self.queue = remaining;
        fulfilled
    }

    /// Announces the chosen change to all members and learns it locally.
    fn notify_learners(&mut self, now: Instant, proposal: Proposal) {
        let Proposal { base, value, change, .. } = proposal;
        let (before, latest) = (self.stamp, Stamp::new(&value));
        let known = base.members.iter().map(|it| self.address_of(it));
        let known: BTreeSet<SocketAddr> = known.collect();
        let mut addresses = known.clone();
        addresses.extend(value.members.iter().map(|it| self.address_of(it)));
        addresses.remove(&self.local.member.address);
        let learn_request = |address| {
            let update = if known.contains(&address) {
                TopologyUpdate::Changes { base: before, changes: vec![change.clone()], latest }
            } else {
                TopologyUpdate::snapshot(&value)
            };
            ConsensusOutput::PeerRequest(address, Request::Learn(update))
        };
        let announcements: Vec<_> = addresses.into_iter().map(learn_request).collect();
        let step = Step { base: before, change };
        if base.members.len() == 1 {
            // A sole member treats an unpersisted change as not chosen, so it must persist first.
            self.learn_steps(now, &value, latest, vec![step]);
            self.outputs.extend(announcements);
        } else {
            self.outputs.extend(announcements);
            self.learn_steps(now, &value, latest, vec![step]);
        }
    }

    /// Aborts the current proposal. The change request is retried until it times out.
    pub(super) fn abort_proposal(&mut self, now: Instant, refusal: Refusal) {
        let aborted = self.proposal.take().map(|it| it.context);
        // Replies also follow a proposal that was preempted at once.
        let has_lasted = |it: &ProposalContext| now + it.timeout / 2 >= it.deadline;
        self.aborted_ballot = aborted.filter(has_lasted).map(|it| it.ballot);
        if self.queue.front().is_some_and(|it| it.deadline <= now) {
            self.finish_first_request(Err(refusal));
        }
        let delay = Duration::from_millis(self.rng.u64(RETRY_DELAY_MS));
        let has_more = !self.queue.is_empty() || self.has_accepted();
        self.retry_at = has_more.then_some(now + delay);
    }

    fn finish_first_request(&mut self, result: Result<Epoch, Refusal>) {
        let request = self.queue.pop_front().expect("the queue is not empty");
        self.finish_request(&request, result);
    }

    /// Reports the result of a request. A failed join is reported when that node asks again.
    pub(super) fn finish_request(
        &mut self,
        request: &ChangeRequest,
        result: Result<Epoch, Refusal>,
    ) {
        if let (Change::Join(member), Err(refusal)) = (&request.change, result) {
            while self.join_refusals.len() >= QUEUE_LEN_MAX {
                self.join_refusals.pop_first();
            }
            self.join_refusals.insert(member.id(), refusal);
        }
        if let Some(tag) = request.tag {
            let failure = if request.has_sent_accept { Failure::Unknown } else { Failure::Refused };
            self.outputs.push_back(ConsensusOutput::Done(tag, result.map_err(failure)));
        }
    }

    /// Returns the scope of the flush that this node has accepted, unless that is known to be chosen.
    pub(super) fn accepted_flush(&self) -> Option<FlushScope> {
        let (_, change) = self.durable.vote.accepted.as_ref().filter(|it| it.1.is_flush())?;
        Some(self.current().map_or(FlushScope::ALL, |base| FlushScope::of(change, base)))
    }

    /// Returns true if this node has accepted a change that is not known to be chosen.
    pub(super) fn has_accepted(&self) -> bool {
        self.durable.vote.accepted.is_some()
    }
}
