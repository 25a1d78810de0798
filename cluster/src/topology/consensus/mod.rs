//! Topology consensus: the members agree on each new topology with Paxos.
//!
//! Each epoch is one instance of single-decree Paxos (Lamport, "The Part-Time Parliament", 1998). A
//! value is chosen when a majority of the previous topology's voters and a majority of the new
//! topology's voters have accepted it. The topologies therefore form a single chain regardless of
//! which member proposes, and no node uses a topology before it is chosen.
//!
//! ```text
//!   joining node --Join------> proposer
//!   proposer     --Prepare---> voters                 phase 1a
//!   voters       --Promised--> proposer               phase 1b
//!   proposer     --Accept----> voters, joining node   phase 2a
//!   voters       --Accepted--> proposer               phase 2b
//!   proposer     --Learn-----> all nodes
//! ```
//!
//! Every request has exactly one reply, which is sent immediately, and lost requests are retried.
//! The proposed value is a change to the current topology, and members also catch up by exchanging
//! changes: see [`update`].
//!
//! # Flushes
//!
//! To flush all data, the proposer asks every member to stop accepting writes and to report its
//! latest clock timestamp ([`ConsensusOutput::Survey`]), and sets the cutoff above all of them. A
//! member accepts a flush only at the ballot for which it froze, and only if it has accepted no
//! writes since. It then stays frozen until the epoch is decided, so no older record survives the
//! flush. A proposer that finds an accepted flush and must complete it freezes the members again.
//! The member that requested the flush retries until one of its own proposals is chosen.
//!
//! The flush of a database that has one slot freezes only that slot: see [`FlushScope`].
//!
//! # Joining
//!
//! A joining node must not bring data. It first surveys its own store and includes the result in
//! its join request. It installs the topology of a cluster that it is not a member of only while it
//! is empty, so the result is still valid when the accept request arrives.
//!
//! # A cluster is bootstrapped once
//!
//! A data directory records the cluster it belongs to, and its node never bootstraps another. A
//! node with a new directory cannot tell whether it is the first node or replaces a lost one, so it
//! listens for a while ([`LISTEN_TIME`]): if its address belonged to a member, the other members
//! probe and dial it. If it detects a live cluster with its name, it reports that and asks to join
//! instead of bootstrapping.
//!
//! # Invariants
//!
//! - [`ConsensusOutput::Persist`] precedes every reply that depends on it.
//! - Only a chosen topology becomes current.
//! - A change request is refused only if it can never take effect. Once accept requests have been
//!   sent for it, its result is unknown until a topology is chosen for that epoch.

#![allow(missing_docs, reason = "rkyv generates undocumented items")]

mod acceptor;
mod backfill;
mod events;
mod flush;
#[cfg(test)]
pub(crate) mod fuzz;
mod joining;
mod learner;
mod leaving;
mod proposal;
mod proposer;
mod request;
pub mod update;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use fastrand::Rng;

use self::acceptor::DurableState;
use self::flush::PendingFlush;
use self::joining::{JoinClaim, initial_topology};
use self::proposal::{Promise, Proposal};
use self::proposer::ChangeOptions;
use self::update::{History, Stamp, TopologyUpdate};
use super::{
    Change, DecodeError, Epoch, FREEZE_TIME, FlushScope, Member, Refusal, Survey, Topology,
};
use crate::model::MemberId;
use crate::model::time::{Instant, WallTime};

pub use self::acceptor::{Ballot, encode_durable_state, is_durable_state, persisted_topology};
pub use self::events::{BootstrapMode, ConsensusOutput, Failure, Input, ReplyTo, Tag};
pub use self::request::{Request, Response};

/// Time for which a node listens for an existing cluster with its name before bootstrapping one. If
/// its address belonged to a member, the other members probe it and dial it at least once per
/// second.
pub const LISTEN_TIME: Duration = Duration::from_millis(1_500);
/// Number of intervals into which the listening time is divided, so that a process pause counts as
/// only one.
const LISTEN_INTERVAL_COUNT: u32 = 10;
/// Timeout for one proposal, covering both phases.
const PROPOSAL_TIMEOUT: Duration = Duration::from_millis(800);
/// That timeout and the backoff grow up to this factor while slow disks or links make proposals fail.
const SLOWDOWN_MAX: u32 = 8;
/// Time for which a flush waits for promises from all members before settling for a majority.
const PROMISE_TIMEOUT: Duration = Duration::from_millis(250);
/// Minimum backoff after seeing another member's ballot; random jitter adds up to as much again.
/// Each of that proposer's two phases may wait for an unreachable member. Without the backoff,
/// dueling proposers that all try to complete an accepted change would preempt each other forever.
const PROPOSER_BACKOFF: Duration = PROMISE_TIMEOUT.saturating_mul(2);
/// Time after which an acceptor proposes to complete a change that it has accepted, unless another
/// member has done so. Random jitter adds up to as much again.
const TAKEOVER_DELAY: Duration = Duration::from_secs(2);
/// Time for which a change request is retried.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(4);
/// Interval between join requests, and between requests for a newer topology.
const REQUEST_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum number of queued change requests.
const QUEUE_LEN_MAX: usize = 64;
/// Maximum number of prepare requests waiting for a survey.
const PREPARE_COUNT_MAX: usize = 64;

/// The local node's description and consensus settings.
#[derive(Clone, Debug)]
pub struct LocalConfig {
    /// The node's member record, without its number.
    pub member: Member,
    /// Addresses of the nodes to send join requests to.
    pub seeds: Vec<SocketAddr>,
    /// When the node bootstraps a new cluster.
    pub bootstrap: BootstrapMode,
    /// Replication factor of a cluster that this node bootstraps.
    pub replica_count: u8,
    /// Minimum number of replicas that must acknowledge a write in such a cluster; 0 means a
    /// majority.
    pub acks_min: u8,
    /// Token secret of such a cluster. The node joins only one that places database 0 alike.
    pub token_secret: [u8; 16],
    /// Name or identity of the member that this node replaces; empty for none.
    pub replaces: String,
    /// Maximum clock offset between two members.
    pub drift_max: Duration,
}

/// A queued change, which is proposed until it is chosen, refused or timed out.
struct ChangeRequest {
    /// Set if the driver awaits the result.
    tag: Option<Tag>,
    change: Change,
    /// True if the change may lose acknowledged writes: see [`Topology::slots_lost_by`].
    accepts_loss: bool,
    deadline: Instant,
    /// True if accept requests have been sent for the change in the next epoch.
    has_sent_accept: bool,
}

/// A period during which this node accepts no writes to some slots.
#[derive(Clone, Copy, Debug)]
struct Freeze {
    /// It only grows.
    scope: FlushScope,
    /// End of the freeze. It is extended while an accepted flush is undecided.
    expires_at: Instant,
    /// The ballot promised since the freeze began. A flush is accepted only at this ballot.
    promised: Option<Ballot>,
}

/// The request for a newer topology that a peer has reported.
#[derive(Clone, Copy, Debug)]
struct PendingFetch {
    from: SocketAddr,
    epoch: Epoch,
    retry_at: Instant,
}

/// The Paxos state machine of one node: proposer, acceptor and learner.
pub struct Consensus {
    local: LocalConfig,
    durable: DurableState,
    /// Stamp of the latest topology.
    stamp: Stamp,
    /// The most recent changes that led to the latest topology.
    history: History,
    /// See [`Consensus::set_address_overrides`].
    address_overrides: BTreeMap<MemberId, SocketAddr>,
    /// Nodes that have been sent their missing updates since the last proposal or topology change.
    updated_peers: BTreeSet<SocketAddr>,
    rng: Rng,
    /// This node's next ballot must have a higher timestamp than this.
    ballot_floor: u64,
    wall: WallTime,
    /// The proposal in flight.
    proposal: Option<Proposal>,
    /// Time at which to stop waiting for promises beyond a majority.
    promise_deadline: Option<Instant>,
    queue: VecDeque<ChangeRequest>,
    flushes: Vec<PendingFlush>,
    /// Time of the next proposal for the first queued change request.
    retry_at: Option<Instant>,
    /// End of the backoff for another member's proposal. Cleared early if a value is learned.
    backoff_until: Option<Instant>,
    /// The factor for the timeout and the backoff of proposals in this epoch.
    slowdown: u32,
    /// The last proposal that has been aborted, until a late reply shows that it needed more time.
    aborted_ballot: Option<Ballot>,
    /// The slots that the next proposal must freeze because it completes an accepted flush.
    must_freeze: FlushScope,
    freeze: Option<Freeze>,
    has_restarted: bool,
    /// True if this node has left the cluster as requested.
    has_left: bool,
    /// Time at which to notify the voters again of this node's departure: see [`leaving`].
    announce_departure_at: Option<Instant>,
    join_at: Option<Instant>,
    /// Listening intervals left before this node bootstraps a cluster, and the end of the current
    /// one.
    listening: Option<(u32, Instant)>,
    /// ID for a cluster that this node bootstraps.
    new_cluster_id: u64,
    /// Survey of this node's data while it is joining. It stays valid because a joining node
    /// accepts no writes.
    local_survey: Option<Survey>,
    fetch: Option<PendingFetch>,
    /// Separate round-robin counters for join requests and for requests for a newer topology.
    join_count: usize,
    fetch_count: usize,
    /// Why a join failed, to be reported when that node repeats its request.
    join_refusals: BTreeMap<MemberId, Refusal>,
    /// The base and ballot of each prepare request that waits for a survey.
    pending_prepares: BTreeMap<ReplyTo, (Stamp, Ballot)>,
    outputs: VecDeque<ConsensusOutput>,
}

impl Consensus {
    /// Creates the state machine at startup. `durable` is the most recently persisted state, and
    /// `cluster` is the ID to use if this node bootstraps a cluster.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if `durable` is corrupt.
    pub fn new(
        local: LocalConfig,
        durable: Option<&[u8]>,
        cluster: u64,
        seed: u64,
        now: Instant,
    ) -> Result<Self, DecodeError> {
        let mut durable = durable.map(DurableState::decode).transpose()?.unwrap_or_default();
        let has_restarted = durable.current.is_some();
        let mut outputs = VecDeque::new();
        if durable.current.is_none() && local.bootstrap == BootstrapMode::Immediately {
            durable.install(&initial_topology(&local, cluster));
            outputs.push_back(ConsensusOutput::Persist(durable.encode()));
        }
        let is_listening =
            durable.current.is_none() && local.bootstrap == BootstrapMode::AfterListening;
        if let Some(current) = &durable.current {
            outputs.push_back(ConsensusOutput::Install(current.clone()));
        }
        let mut machine = Self {
            local,
            stamp: durable.current.as_ref().map_or(Stamp::NONE, Stamp::new),
            history: History::default(),
            address_overrides: BTreeMap::new(),
            updated_peers: BTreeSet::new(),
            durable,
            rng: Rng::with_seed(seed),
            ballot_floor: 0,
            wall: WallTime::EPOCH,
            proposal: None,
            promise_deadline: None,
            queue: VecDeque::new(),
            flushes: Vec::new(),
            retry_at: None,
            backoff_until: None,
            slowdown: 1,
            aborted_ballot: None,
            must_freeze: FlushScope::NONE,
            freeze: None,
            has_restarted,
            has_left: false,
            announce_departure_at: None,
            join_at: None,
            listening: is_listening.then_some((LISTEN_INTERVAL_COUNT, now)),
            new_cluster_id: cluster,
            local_survey: None,
            fetch: None,
            join_count: 0,
            fetch_count: 0,
            join_refusals: BTreeMap::new(),
            pending_prepares: BTreeMap::new(),
            outputs,
        };
        machine.join_at = machine.must_join().then_some(now);
        machine.retry_at = machine.has_accepted().then_some(now);
        if let Some(scope) = machine.accepted_flush() {
            // A flush was in progress when the node stopped. Accept no writes until it is decided.
            machine.freeze = Some(Freeze { scope, expires_at: now, promised: None });
        }
        Ok(machine)
    }

    /// Returns the local node's description.
    pub const fn local(&self) -> &LocalConfig {
        &self.local
    }

    /// Returns the latest chosen topology.
    pub fn current(&self) -> Option<&Topology> {
        self.durable.current.as_ref()
    }

    /// Returns true if the node had a persisted topology at startup.
    pub(crate) const fn has_restarted(&self) -> bool {
        self.has_restarted
    }

    /// Returns true while the node must not accept some writes.
    pub fn is_frozen(&self) -> bool {
        self.freeze.is_some()
    }

    /// Returns the slots for which it must not.
    pub fn frozen(&self) -> FlushScope {
        self.freeze.map_or(FlushScope::NONE, |it| it.scope)
    }

    /// Returns true while this node listens for an existing cluster before bootstrapping one.
    pub fn is_listening(&self) -> bool {
        self.listening.is_some()
    }

    /// Handles one event. Drain [`Self::poll_output`] before the next call.
    pub fn handle(&mut self, now: Instant, wall: WallTime, input: Input) {
        self.wall = wall;
        match input {
            Input::Timeout => {}
            Input::Request(reply_to, request) => self.on_request(now, reply_to, request),
            Input::Response(from, response) => self.on_response(now, from, response),
            Input::Surveyed(reply_to, survey) => self.on_surveyed(now, reply_to, survey),
            Input::ChangeRequest(tag, change) => {
                let options = ChangeOptions { tag: Some(tag), accepts_loss: false };
                self.enqueue(now, options, change);
            }
            Input::ForcedChange(tag, change) => {
                let options = ChangeOptions { tag: Some(tag), accepts_loss: true };
                self.enqueue(now, options, change);
            }
            Input::Propose(change) => self.enqueue_once(now, change),
            Input::NewerEpoch(from, epoch) => self.on_newer_epoch(now, from, epoch),
            Input::Seeds(seeds) => self.local.seeds = seeds,
            Input::Recovered => {
                let Member { id, store, .. } = self.local.member;
                self.enqueue_once(now, Change::Recovered { id, store });
            }
            Input::Backfilled(reports) => self.on_backfilled(now, reports),
            Input::GcReport(round, floor) => self.on_gc_report(now, round, floor),
        }
        self.run_timers(now);
        self.assert_invariants();
    }

    /// Returns the next output, oldest first.
    #[must_use]
    pub fn poll_output(&mut self) -> Option<ConsensusOutput> {
        self.outputs.pop_front()
    }

    /// Returns the time at which to call `handle(now, Input::Timeout)` if no other event occurs
    /// first.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let deadlines = [
            self.proposal.as_ref().map(|proposal| proposal.context.deadline),
            self.promise_deadline,
            // The next proposal waits for the current one to complete.
            if self.proposal.is_none() { self.retry_at } else { None },
            self.freeze.map(|freeze| freeze.expires_at),
            self.join_at,
            self.fetch.map(|fetch| fetch.retry_at),
            self.listening.map(|(_, at)| at),
            self.flush_deadline(),
            self.announce_departure_at,
        ];
        deadlines.into_iter().flatten().min()
    }

    fn on_request(&mut self, now: Instant, reply_to: ReplyTo, request: Request) {
        match request {
            Request::Fetch(known) => self.respond_with_update(reply_to, known),
            Request::Learn(update) => match self.apply_update(now, &update) {
                Ok(()) => self.respond(reply_to, Response::Update(TopologyUpdate::UpToDate)),
                Err(known) => self.respond(reply_to, Response::Lagging(known)),
            },
            Request::Join { member, cluster, is_empty, replaces } => {
                let claim = JoinClaim { cluster, is_empty, replaces: &replaces };
                let response = self.on_join(now, member, claim);
                self.respond(reply_to, response);
            }
            Request::Prepare { update, base, ballot, must_freeze, spared, .. } => {
                if let Some(response) = self.sync_to_base(now, &update, base) {
                    return self.respond(reply_to, response);
                }
                self.on_prepare(now, reply_to, ballot, must_freeze.then_some(FlushScope(!spared)));
            }
            Request::Accept { update, base, ballot, change } => {
                if let Some(response) = self.sync_to_base(now, &update, base) {
                    return self.respond(reply_to, response);
                }
                self.on_accept(now, reply_to, ballot, &change);
            }
            Request::Backfilled(reports) => {
                self.batch_reports(now, reports);
                self.respond(reply_to, Response::Update(TopologyUpdate::UpToDate));
            }
        }
    }

    /// Applies the update attached to a request. Returns the reply to send if the request's base is
    /// not this node's latest topology.
    fn sync_to_base(
        &mut self,
        now: Instant,
        update: &TopologyUpdate,
        base: Stamp,
    ) -> Option<Response> {
        if let Err(lagging) = self.apply_update(now, update) {
            return Some(Response::Lagging(lagging));
        }
        if base == self.stamp {
            None
        } else if base.epoch > self.stamp.epoch {
            Some(Response::Lagging(self.stamp))
        } else {
            Some(Response::Update(self.update_since(base)))
        }
    }

    /// Handles a prepare request whose base is this node's latest topology.
    fn on_prepare(
        &mut self,
        now: Instant,
        reply_to: ReplyTo,
        ballot: Ballot,
        scope: Option<FlushScope>,
    ) {
        if ballot <= self.durable.vote.promised {
            return self.nack(reply_to);
        }
        self.back_off(now, ballot);
        let Some(scope) = scope else { return self.promise(reply_to, ballot, 0) };
        self.start_freeze(now, scope);
        self.pending_prepares.insert(reply_to, (self.stamp, ballot));
        self.outputs.push_back(ConsensusOutput::Survey(reply_to));
        if self.pending_prepares.len() > PREPARE_COUNT_MAX {
            // Its survey may have been lost. A proposer that still needs the promise retries.
            let (oldest, _) = self.pending_prepares.pop_first().expect("a prepare is waiting");
            self.nack(oldest);
        }
    }

    fn on_accept(&mut self, now: Instant, reply_to: ReplyTo, ballot: Ballot, change: &Change) {
        let base = self.durable.current.as_ref().expect("the base is the current topology");
        let applies = matches!(base.apply(change), Ok(Some(_)));
        let scope = FlushScope::of(change, base);
        let may_vote = if self.is_member(base) {
            let is_promised = |it: Freeze| it.promised == Some(ballot) && it.scope.covers(scope);
            !change.is_flush() || self.freeze.is_some_and(is_promised)
        } else {
            self.is_empty_joiner()
        };
        if !applies || !may_vote || !self.durable.vote.accept(ballot, change) {
            return self.nack(reply_to);
        }
        if change.is_flush() {
            self.start_freeze(now, scope);
        }
        self.back_off(now, ballot);
        self.persist();
        self.respond(reply_to, Response::Accepted { voter: self.local.member.id, ballot });
        // The proposer may crash before it has notified any learner.
        let takeover_at = now + TAKEOVER_DELAY + TAKEOVER_DELAY.mul_f64(self.rng.f64());
        self.retry_at = Some(self.retry_at.map_or(takeover_at, |at| at.min(takeover_at)));
    }

    fn is_member(&self, topology: &Topology) -> bool {
        topology.member(self.local.member.id()).is_some()
    }

    fn on_surveyed(&mut self, now: Instant, reply_to: ReplyTo, survey: Survey) {
        if reply_to == ReplyTo::LOCAL_SURVEY {
            return self.on_local_survey(now, survey);
        }
        let Some((base, ballot)) = self.pending_prepares.remove(&reply_to) else { return };
        if base != self.stamp {
            return self.respond_with_update(reply_to, base);
        }
        if ballot <= self.durable.vote.promised {
            return self.nack(reply_to);
        }
        self.freeze.as_mut().expect("a surveyed node is frozen").promised = Some(ballot);
        self.promise(reply_to, ballot, survey.latest);
    }

    /// Starts or extends the write freeze.
    fn start_freeze(&mut self, now: Instant, scope: FlushScope) {
        let (scope, promised) =
            (self.frozen().union(scope), self.freeze.and_then(|it| it.promised));
        self.freeze = Some(Freeze { scope, expires_at: now + FREEZE_TIME, promised });
    }

    /// Resumes accepting writes, which invalidates earlier surveys.
    fn thaw(&mut self) {
        self.freeze = None;
        self.outputs.push_back(ConsensusOutput::Thaw);
        for reply_to in std::mem::take(&mut self.pending_prepares).into_keys() {
            self.nack(reply_to);
        }
    }

    /// Phase 1b. `latest` is the surveyed clock timestamp, or 0 without a survey.
    fn promise(&mut self, reply_to: ReplyTo, ballot: Ballot, latest: u64) {
        let accepted = self.durable.vote.accepted.clone();
        let has_promised = self.durable.vote.promise(ballot);
        assert!(has_promised, "the ballot is above the promise");
        self.persist();
        let voter = self.local.member.id;
        self.respond(reply_to, Response::Promised { voter, ballot, accepted, latest });
    }

    fn on_response(&mut self, now: Instant, from: SocketAddr, response: Response) {
        match response {
            // A node without a cluster sends these too.
            Response::Update(TopologyUpdate::UpToDate) | Response::Lagging(Stamp::NONE) => {}
            _ => self.on_cluster_seen(from),
        }
        match response {
            Response::Update(TopologyUpdate::Snapshot(topology)) if self.is_foreign(&topology) => {
                self.on_rejected(from, Refusal::OtherCluster);
            }
            Response::Update(TopologyUpdate::Snapshot(topology))
                if self.has_foreign_data(&topology) =>
            {
                self.fetch = None;
                self.outputs.push_back(ConsensusOutput::Rejected(from, Refusal::HoldsOwnData));
            }
            Response::Update(update) => {
                if self.apply_update(now, &update).is_err() && self.updated_peers.insert(from) {
                    self.send(from, Request::Fetch(Stamp::NONE));
                }
                if let TopologyUpdate::Snapshot(topology) = &update {
                    self.on_persisted_by(from, topology);
                }
            }
            Response::Lagging(known) => self.on_lagging(from, known),
            Response::Pending => {}
            Response::Rejected(refusal) => self.on_rejected(from, refusal),
            Response::Nack(ballot) => {
                self.ballot_floor = self.ballot_floor.max(ballot.timestamp);
                if self.proposal.as_ref().is_some_and(|it| it.context.ballot < ballot) {
                    self.abort_proposal(now, Refusal::Busy);
                    self.back_off(now, ballot);
                }
            }
            Response::Promised { voter, ballot, accepted, latest } => {
                let Some((proposal, node)) = self.proposal_for(voter, ballot) else { return };
                let progress = proposal.on_promise(node, Promise { accepted, latest });
                self.on_progress(now, progress);
            }
            Response::Accepted { voter, ballot } => {
                let Some((proposal, node)) = self.proposal_for(voter, ballot) else { return };
                let progress = proposal.on_accepted(node);
                self.on_progress(now, progress);
            }
        }
    }

    fn run_timers(&mut self, now: Instant) {
        if self.promise_deadline.is_some_and(|at| at <= now) {
            self.on_promise_timeout(now);
        }
        if self.proposal.as_ref().is_some_and(|proposal| proposal.context.deadline <= now) {
            self.abort_proposal(now, Refusal::NoMajority);
        }
        if self.freeze.is_some_and(|freeze| freeze.expires_at <= now) {
            if let Some(scope) = self.accepted_flush() {
                // The proposer did not complete the flush, so this node takes over.
                self.start_freeze(now, scope);
                self.must_freeze = self.must_freeze.union(scope);
                self.retry_at.get_or_insert(now);
            } else {
                self.thaw();
            }
        }
        if self.retry_at.is_some_and(|at| at <= now) && self.proposal.is_none() {
            self.retry_at = None;
            self.propose(now);
        }
        self.complete_flushes(now);
        if self.announce_departure_at.is_some_and(|at| at <= now) {
            self.announce_departure(now);
        }
        if self.listening.is_some_and(|(_, at)| at <= now) {
            self.on_listen_interval(now);
        }
        if self.join_at.is_some_and(|at| at <= now) {
            self.request_join(now);
        }
        if self.fetch.is_some_and(|fetch| fetch.retry_at <= now) {
            self.fetch_newer(now);
        }
    }

    fn persist(&mut self) {
        self.outputs.push_back(ConsensusOutput::Persist(self.durable.encode()));
    }

    fn send(&mut self, to: SocketAddr, request: Request) {
        self.outputs.push_back(ConsensusOutput::PeerRequest(to, request));
    }

    fn respond(&mut self, reply_to: ReplyTo, response: Response) {
        self.outputs.push_back(ConsensusOutput::Response(reply_to, response));
    }

    fn respond_with_update(&mut self, reply_to: ReplyTo, known: Stamp) {
        self.respond(reply_to, Response::Update(self.update_since(known)));
    }

    fn nack(&mut self, reply_to: ReplyTo) {
        self.respond(reply_to, Response::Nack(self.durable.vote.promised));
    }

    fn assert_invariants(&self) {
        assert!(!self.is_listening() || self.current().is_none(), "a cluster is bootstrapped once");
        if let Some(proposal) = &self.proposal {
            assert_eq!(proposal.base.epoch + 1, self.durable.next_epoch());
        }
        assert!(self.queue.len() <= QUEUE_LEN_MAX);
        assert!(self.pending_prepares.len() <= PREPARE_COUNT_MAX);
        assert!(self.pending_prepares.is_empty() || self.is_frozen(), "a surveyed node is frozen");
    }
}

#[cfg(test)]
mod tests;
