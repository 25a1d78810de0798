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
//! changes: see [`news`].
//!
//! # Flushes
//!
//! To flush all data, the proposer asks every member to stop accepting writes and to report its
//! latest clock timestamp ([`AgreementOutput::Survey`]), and sets the cutoff above all of them. A
//! member accepts a flush only at the ballot for which it froze, and only if it has accepted no
//! writes since. It then stays frozen until the epoch is decided, so no older record survives the
//! flush. A proposer that finds an accepted flush and must complete it freezes the members again.
//! The member that requested the flush retries until one of its own proposals is chosen.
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
//! listens for a while ([`LISTEN`]): if its address belonged to a member, the other members probe
//! and dial it. If it detects a live cluster with its name, it reports that and asks to join
//! instead of bootstrapping.
//!
//! # Invariants
//!
//! - [`AgreementOutput::Keep`] precedes every reply that depends on it.
//! - Only a chosen topology becomes current.
//! - A change request is refused only if it can never take effect. Once accept requests have been
//!   sent for it, its result is unknown until a topology is chosen for that epoch.

#![allow(missing_docs, reason = "rkyv generates undocumented items")]

mod acceptor;
mod clearing;
mod events;
mod filling;
#[cfg(test)]
pub(crate) mod fuzz;
mod joining;
mod leaving;
pub mod news;
mod proposal;
mod proposing;
mod request;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use fastrand::Rng;

use self::acceptor::{Kept, Vote};
use self::clearing::Clearing;
use self::joining::{JoinClaim, first_topology};
use self::news::{History, News, Stamp, Step};
use self::proposal::{Promise, Proposal};
use self::proposing::ChangeOptions;
use super::{Change, DecodeError, Epoch, Member, Refusal, Topology};
use crate::model::MemberId;
use crate::time::{Instant, WallTime};

pub use self::acceptor::{Ballot, kept_of, kept_token_secret, kept_version};
pub use self::events::{AgreementOutput, Failure, Forming, Input, Tag, Via};
pub use self::request::{Answer, Request};
use crate::state::Survey;

/// Time for which a node listens for an existing cluster with its name before bootstrapping one. If
/// its address belonged to a member, the other members probe it and dial it at least once per
/// second.
pub const LISTEN: Duration = Duration::from_millis(1_500);
/// Number of intervals into which the listening time is divided, so that a process pause counts as
/// only one.
const LOOK_COUNT: u32 = 10;
/// Time for which a member accepts no writes after promising a flush.
pub const FREEZE: Duration = Duration::from_secs(2);
/// Timeout for one proposal, covering both phases.
const ATTEMPT: Duration = Duration::from_millis(800);
/// Time for which a flush waits for promises from all members before settling for a majority.
const PRESS: Duration = Duration::from_millis(250);
/// Minimum backoff after seeing another member's ballot; random jitter adds up to as much again.
/// Each of that proposer's two phases may wait for an unreachable member. Without the backoff,
/// dueling proposers that all try to complete an accepted change would preempt each other forever.
const GIVE_WAY: Duration = PRESS.saturating_mul(2);
/// Time for which a change request is retried.
const WISH: Duration = Duration::from_secs(4);
/// Interval between join requests, and between requests for a newer topology.
const ASK: Duration = Duration::from_millis(300);
/// Maximum number of queued change requests.
const REQUESTED_COUNT_MAX: usize = 64;
/// Maximum number of prepare requests waiting for a survey.
const PREPARE_COUNT_MAX: usize = 64;

/// The local node's description and consensus settings.
#[derive(Clone, Debug)]
pub struct Own {
    /// The node's member record, without its number.
    pub member: Member,
    /// Addresses of the nodes to send join requests to.
    pub seeds: Vec<SocketAddr>,
    /// When the node bootstraps a new cluster.
    pub forming: Forming,
    /// Replication factor of a cluster that this node bootstraps.
    pub replica_count: u8,
    /// Minimum number of replicas that must acknowledge a write in such a cluster; 0 means a
    /// majority.
    pub copies_min: u8,
    /// Token secret of such a cluster.
    pub token_secret: [u8; 16],
    /// Name or identity of the member that this node replaces; empty for none.
    pub replaces: String,
    /// Maximum clock offset between two members.
    pub drift_max: Duration,
}

/// Time after which an acceptor proposes to complete a change that it has accepted, unless another
/// member has done so. Random jitter adds up to as much again.
const FINISH: Duration = Duration::from_secs(2);

struct ChangeRequest {
    tag: Option<Tag>,
    change: Change,
    /// True if the change may lose acknowledged writes: see [`Topology::lost_by`].
    accepts_loss: bool,
    until: Instant,
    /// True if accept requests have been sent for the change in the next epoch.
    is_voted_on: bool,
}

/// A period during which this node accepts no writes.
#[derive(Clone, Copy, Debug)]
struct Freeze {
    /// End of the freeze. It is extended while an accepted flush is undecided.
    until: Instant,
    /// The ballot promised since the freeze began. A flush is accepted only at this ballot.
    promised: Option<Ballot>,
}

/// The Paxos state machine of one node: proposer, acceptor and learner.
pub struct Agreement {
    own: Own,
    kept: Kept,
    /// Stamp of the latest topology.
    stamp: Stamp,
    /// The most recent changes that led to the latest topology.
    history: History,
    /// See [`Agreement::set_moved`].
    moved: BTreeMap<MemberId, SocketAddr>,
    /// Nodes that have been sent their missing updates since the last proposal or topology change.
    told: BTreeSet<SocketAddr>,
    rng: Rng,
    /// This node's next ballot must have a higher timestamp than this.
    ballot_min: u64,
    wall: WallTime,
    proposal: Option<(Proposal, Instant)>,
    /// Time at which to stop waiting for promises beyond a majority.
    press_at: Option<Instant>,
    requested: VecDeque<ChangeRequest>,
    clearings: Vec<Clearing>,
    /// Time of the next proposal for the first queued change request.
    retry_at: Option<Instant>,
    /// End of the backoff for another member's proposal. Cleared early if a value is learned.
    gives_way_until: Option<Instant>,
    /// True if the next proposal must freeze writes because it completes an accepted flush.
    must_freeze: bool,
    /// Set while this node accepts no writes.
    freeze: Option<Freeze>,
    has_restarted: bool,
    /// True if this node has left the cluster as requested.
    has_left: bool,
    /// Time at which to notify the voters again of this node's departure: see [`leaving`].
    hand_over_at: Option<Instant>,
    ask_at: Option<Instant>,
    /// Listening intervals left before this node bootstraps a cluster, and the end of the current
    /// one.
    listening: Option<(u32, Instant)>,
    /// ID for a cluster that this node bootstraps.
    new_cluster: u64,
    /// Survey of this node's data while it is joining. It stays valid because a joining node
    /// accepts no writes.
    holds: Option<Survey>,
    /// The node that reported a newer topology, that epoch, and the time of the next request for
    /// it.
    heard: Option<(SocketAddr, Epoch, Instant)>,
    /// Separate round-robin counters for join requests and for requests for a newer topology.
    join_count: usize,
    ask_count: usize,
    rejected: BTreeMap<MemberId, Refusal>,
    prepares: BTreeMap<Via, (Stamp, Ballot)>,
    outputs: VecDeque<AgreementOutput>,
}

impl Agreement {
    /// Creates the state machine at startup. `kept` is the most recently persisted state.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if `kept` is corrupt.
    pub fn new(
        own: Own,
        kept: Option<&[u8]>,
        cluster: u64,
        seed: u64,
        now: Instant,
    ) -> Result<Self, DecodeError> {
        let mut kept = kept.map(Kept::decode).transpose()?.unwrap_or_default();
        let has_restarted = kept.current.is_some();
        let mut outputs = VecDeque::new();
        if kept.current.is_none() && own.forming == Forming::AtOnce {
            kept.install(&first_topology(&own, cluster));
            outputs.push_back(AgreementOutput::Keep(kept.encode()));
        }
        let is_listening = kept.current.is_none() && own.forming == Forming::Unheard;
        if let Some(current) = &kept.current {
            outputs.push_back(AgreementOutput::Install(current.clone()));
        }
        let mut machine = Self {
            own,
            stamp: kept.current.as_ref().map_or(Stamp::NONE, Stamp::of),
            history: History::default(),
            moved: BTreeMap::new(),
            told: BTreeSet::new(),
            kept,
            rng: Rng::with_seed(seed),
            ballot_min: 0,
            wall: WallTime::EPOCH,
            proposal: None,
            press_at: None,
            requested: VecDeque::new(),
            clearings: Vec::new(),
            retry_at: None,
            gives_way_until: None,
            must_freeze: false,
            freeze: None,
            has_restarted,
            has_left: false,
            hand_over_at: None,
            ask_at: None,
            listening: is_listening.then_some((LOOK_COUNT, now)),
            new_cluster: cluster,
            holds: None,
            heard: None,
            join_count: 0,
            ask_count: 0,
            rejected: BTreeMap::new(),
            prepares: BTreeMap::new(),
            outputs,
        };
        machine.ask_at = machine.must_join().then_some(now);
        machine.retry_at = machine.has_accepted().then_some(now);
        if machine.has_accepted_a_removal() {
            // A flush was in progress when the node stopped. Accept no writes until it is decided.
            machine.freeze = Some(Freeze { until: now, promised: None });
        }
        Ok(machine)
    }

    /// Returns the local node's description.
    #[must_use]
    pub const fn own(&self) -> &Own {
        &self.own
    }

    /// Returns the latest chosen topology.
    #[must_use]
    pub fn current(&self) -> Option<&Topology> {
        self.kept.current.as_ref()
    }

    /// Returns true if the node had a persisted topology at startup.
    pub(crate) const fn has_restarted(&self) -> bool {
        self.has_restarted
    }

    /// Returns true while the node must not accept writes.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.freeze.is_some()
    }

    /// Returns true while this node listens for an existing cluster before bootstrapping one.
    #[must_use]
    pub fn is_listening(&self) -> bool {
        self.listening.is_some()
    }

    /// Handles one event. Drain [`Self::poll_output`] before the next call.
    pub fn handle(&mut self, now: Instant, wall: WallTime, input: Input) {
        self.wall = wall;
        match input {
            Input::Timeout => {}
            Input::Request(via, request) => self.on_request(now, via, request),
            Input::Answer(from, answer) => self.on_answer(now, from, answer),
            Input::Surveyed(via, survey) => self.on_surveyed(now, via, survey),
            Input::ChangeRequest(tag, change) => {
                let options = ChangeOptions { tag: Some(tag), accepts_loss: false };
                self.request_change(now, options, change);
            }
            Input::ChangeRequestWithLoss(tag, change) => {
                let options = ChangeOptions { tag: Some(tag), accepts_loss: true };
                self.request_change(now, options, change);
            }
            Input::Want(change) => {
                if !self.requested.iter().any(|it| it.change == change) {
                    self.request_change(now, ChangeOptions::default(), change);
                }
            }
            Input::Heard(from, epoch) => self.on_heard(now, from, epoch),
            Input::Seeds(seeds) => self.own.seeds = seeds,
            Input::CaughtUp => self.on_caught_up(now),
            Input::Filled(filled) => self.on_filled(now, filled),
            Input::Settled(round, floor) => self.on_settled(now, round, floor),
        }
        self.run_timers(now);
        self.assert_invariants();
    }

    /// Returns the next output, oldest first.
    #[must_use]
    pub fn poll_output(&mut self) -> Option<AgreementOutput> {
        self.outputs.pop_front()
    }

    /// Returns the time at which to call `handle(now, Input::Timeout)` if no other event occurs
    /// first.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let attempt = self.proposal.as_ref().map(|(_, until)| *until);
        let heard = self.heard.map(|(.., at)| at);
        let thaw = self.freeze.map(|freeze| freeze.until);
        let listen = self.listening.map(|(_, at)| at);
        // The next proposal waits for the current one to complete.
        let retry = self.retry_at.filter(|_| self.proposal.is_none());
        let times =
            [attempt, self.press_at, retry, thaw, self.ask_at, heard, listen, self.clearing_at()];
        times.into_iter().flatten().chain(self.hand_over_at).min()
    }

    fn on_request(&mut self, now: Instant, via: Via, request: Request) {
        match request {
            Request::Fetch(known) => {
                let news = self.news_since(known);
                self.respond(via, Answer::Told(news));
            }
            Request::Tell(news) => {
                let lacks = self.apply_update(now, &news).err();
                self.respond(via, lacks.map_or(Answer::Told(News::Nothing), Answer::Lacks));
            }
            Request::Join { member, cluster, is_empty, replaces } => {
                self.on_join(
                    now,
                    via,
                    member,
                    JoinClaim { cluster, is_empty, replaces: &replaces },
                );
            }
            Request::Prepare { news, base, ballot, is_barrier } => {
                if let Some(answer) = self.meet(now, &news, base) {
                    return self.respond(via, answer);
                }
                if ballot <= self.kept.vote.promised {
                    return self.respond(via, Answer::Nack(self.kept.vote.promised));
                }
                self.give_way(now, ballot);
                if !is_barrier {
                    return self.promise(via, ballot, 0);
                }
                self.freeze_on(now);
                self.prepares.insert(via, (base, ballot));
                self.outputs.push_back(AgreementOutput::Survey(via));
                if self.prepares.len() > PREPARE_COUNT_MAX {
                    // Its survey may have been lost. A proposer that still needs the promise
                    // retries.
                    let (oldest, _) = self.prepares.pop_first().expect("a prepare is waiting");
                    self.respond(oldest, Answer::Nack(self.kept.vote.promised));
                }
            }
            Request::Accept { news, base, ballot, change } => {
                if let Some(answer) = self.meet(now, &news, base) {
                    return self.respond(via, answer);
                }
                self.on_accept(now, via, ballot, &change);
            }
            Request::Filled(filled) => {
                self.gather(now, filled);
                self.respond(via, Answer::Told(News::Nothing));
            }
        }
    }

    /// Applies the update attached to a request. Returns the reply to send if the request's base is
    /// not this node's latest topology.
    fn meet(&mut self, now: Instant, news: &News, base: Stamp) -> Option<Answer> {
        if let Err(lacks) = self.apply_update(now, news) {
            return Some(Answer::Lacks(lacks));
        }
        if base == self.stamp {
            None
        } else if base.epoch > self.stamp.epoch {
            Some(Answer::Lacks(self.stamp))
        } else {
            Some(Answer::Told(self.news_since(base)))
        }
    }

    fn on_accept(&mut self, now: Instant, via: Via, ballot: Ballot, change: &Change) {
        let base = self.kept.current.as_ref().expect("the base is the current topology");
        let can_be = matches!(base.after(change), Ok(Some(_)));
        let may = if self.is_member(base) {
            let is_for_it = |freeze: Freeze| freeze.promised == Some(ballot);
            !change.removes() || self.freeze.is_some_and(is_for_it)
        } else {
            self.is_empty_newcomer()
        };
        if !can_be || !may || !self.kept.vote.accept(ballot, change) {
            return self.respond(via, Answer::Nack(self.kept.vote.promised));
        }
        if change.removes() {
            self.freeze_on(now);
        }
        self.keep();
        self.respond(via, Answer::Accepted { voter: self.own.member.id, ballot });
        // The proposer may crash before it has notified any learner.
        let finish_at = now + FINISH + FINISH.mul_f64(self.rng.f64());
        self.retry_at = Some(self.retry_at.map_or(finish_at, |at| at.min(finish_at)));
    }

    fn is_member(&self, topology: &Topology) -> bool {
        topology.member(self.own.member.id()).is_some()
    }

    fn on_surveyed(&mut self, now: Instant, via: Via, survey: Survey) {
        if via == Via::OWN_SURVEY {
            return self.on_own_survey(now, survey);
        }
        let Some((base, ballot)) = self.prepares.remove(&via) else { return };
        if base != self.stamp {
            let news = self.news_since(base);
            return self.respond(via, Answer::Told(news));
        }
        if ballot <= self.kept.vote.promised {
            return self.respond(via, Answer::Nack(self.kept.vote.promised));
        }
        self.freeze.as_mut().expect("a surveyed node is frozen").promised = Some(ballot);
        self.promise(via, ballot, survey.latest);
    }

    /// Starts or extends the write freeze.
    fn freeze_on(&mut self, now: Instant) {
        let promised = self.freeze.and_then(|freeze| freeze.promised);
        self.freeze = Some(Freeze { until: now + FREEZE, promised });
    }

    /// Resumes accepting writes, which invalidates earlier surveys.
    fn thaw(&mut self) {
        self.freeze = None;
        self.outputs.push_back(AgreementOutput::Thaw);
        for via in std::mem::take(&mut self.prepares).into_keys() {
            self.respond(via, Answer::Nack(self.kept.vote.promised));
        }
    }

    fn promise(&mut self, via: Via, ballot: Ballot, latest: u64) {
        let Vote { accepted, .. } = self.kept.vote.clone();
        assert!(self.kept.vote.promise(ballot), "the ballot is above the promise");
        self.keep();
        let voter = self.own.member.id;
        self.respond(via, Answer::Promised { voter, ballot, accepted, latest });
    }

    fn on_answer(&mut self, now: Instant, from: SocketAddr, answer: Answer) {
        if !matches!(answer, Answer::Told(News::Nothing) | Answer::Lacks(Stamp::NONE)) {
            self.note_live(from);
        }
        match answer {
            Answer::Told(News::Whole(topology)) if self.is_of_other_cluster(&topology) => {
                self.outputs.push_back(AgreementOutput::Rejected(from, Refusal::OtherCluster));
            }
            Answer::Told(News::Whole(topology)) if self.is_full_newcomer_to(&topology) => {
                self.heard = None;
                self.outputs.push_back(AgreementOutput::Rejected(from, Refusal::HoldsOwnData));
            }
            Answer::Told(news) => {
                if self.apply_update(now, &news).is_err() && self.told.insert(from) {
                    self.outputs.push_back(AgreementOutput::Ask(from, Request::Fetch(Stamp::NONE)));
                }
                if let News::Whole(topology) = &news {
                    self.on_stored(from, topology);
                }
            }
            Answer::Lacks(known) => self.on_lacks(from, known),
            Answer::Pending => {}
            Answer::Rejected(refusal) => {
                self.outputs.push_back(AgreementOutput::Rejected(from, refusal));
            }
            Answer::Nack(ballot) => {
                self.ballot_min = self.ballot_min.max(ballot.timestamp);
                let is_mine = self.proposal.as_ref().is_some_and(|(mine, _)| mine.ballot < ballot);
                if is_mine {
                    self.give_up(now, Refusal::Busy);
                    self.give_way(now, ballot);
                }
            }
            Answer::Promised { voter, ballot, accepted, latest } => {
                let Some((proposal, node)) = self.proposal_of(voter, ballot) else { return };
                let progress = proposal.on_promise(node, Promise { accepted, latest });
                self.on_progress(now, progress);
            }
            Answer::Accepted { voter, ballot } => {
                let Some((proposal, node)) = self.proposal_of(voter, ballot) else { return };
                let progress = proposal.on_accepted(node);
                self.on_progress(now, progress);
            }
        }
    }

    fn is_of_other_cluster(&self, topology: &Topology) -> bool {
        self.kept.current.as_ref().is_some_and(|current| current.cluster != topology.cluster)
    }

    /// Returns the update that brings a node from topology `known` to the latest one.
    fn news_since(&self, known: Stamp) -> News {
        if known == self.stamp {
            return News::Nothing;
        }
        let whole = || match &self.kept.current {
            Some(current) => News::Whole(Box::new(current.clone())),
            None => News::Nothing,
        };
        self.history.since(known, self.stamp).unwrap_or_else(whole)
    }

    /// Applies an update of chosen changes.
    ///
    /// # Errors
    ///
    /// Returns the stamp from which an update must start for this node to apply it.
    fn apply_update(&mut self, now: Instant, news: &News) -> Result<(), Stamp> {
        let (base, changes, latest) = match news {
            News::Nothing => return Ok(()),
            News::Whole(topology) => {
                if self.learn(now, topology, Stamp::of(topology), None) {
                    self.history.clear();
                }
                return Ok(());
            }
            News::Changes { base, changes, latest } => (*base, changes, *latest),
        };
        if latest.epoch <= self.stamp.epoch {
            return Ok(());
        }
        let current = self.kept.current.as_ref().ok_or(Stamp::NONE)?;
        let known = self.stamp.epoch.checked_sub(base.epoch).ok_or(self.stamp)?;
        let changes = usize::try_from(known).ok().and_then(|known| changes.get(known..));
        let changes = changes.expect("each change makes an epoch");
        let (topology, stamp, steps) =
            news::follow(current, self.stamp, changes).ok_or(Stamp::NONE)?;
        if stamp != latest {
            return Err(Stamp::NONE);
        }
        if self.learn(now, &topology, stamp, Some(&steps)) {
            self.history.extend(steps);
        }
        Ok(())
    }

    /// Learns a chosen topology. `steps` are the changes since the previous one, if known. Returns
    /// false if the topology was not installed.
    fn learn(
        &mut self,
        now: Instant,
        topology: &Topology,
        stamp: Stamp,
        steps: Option<&[Step]>,
    ) -> bool {
        self.note_live(topology.members[0].address);
        if self.kept.current.is_none() && self.is_new_to(topology) && !self.is_empty_newcomer() {
            return false;
        }
        let before = self.kept.current.clone();
        if self.is_of_other_cluster(topology) || !self.kept.install(topology) {
            return false;
        }
        self.stamp = stamp;
        self.told.clear();
        // The node may have been removed without knowing it.
        if let Some(before) = before.as_ref().filter(|it| self.is_member(it))
            && !self.is_member(topology)
        {
            self.leave(now, before, topology);
        }
        self.proposal = None;
        self.gives_way_until = None;
        self.must_freeze = false;
        self.freeze = None;
        self.listening = None;
        self.keep();
        self.outputs.push_back(AgreementOutput::Install(topology.clone()));
        for (via, (base, _)) in std::mem::take(&mut self.prepares) {
            let news = self.news_since(base);
            self.respond(via, Answer::Told(news));
        }
        self.ask_at = self.must_join().then_some(now + ASK);
        let requested = std::mem::take(&mut self.requested);
        let has_removed = before.is_some_and(|it| it.cleared() < topology.cleared());
        // A stale change request must not readmit a node that has joined and left in the meantime.
        // A node that still wants to join repeats its request.
        let may_be_over = |change_request: &ChangeRequest| {
            let id = change_request.change.newcomer().filter(|_| change_request.tag.is_none());
            let was_let_in =
                |steps: &[Step]| steps.iter().any(|(_, change)| change.newcomer() == id);
            id.is_some() && steps.is_none_or(was_let_in)
        };
        for change_request in
            requested.into_iter().filter(|change_request| !may_be_over(change_request))
        {
            // Votes for the change request expired with their epoch. Votes for a flush may have
            // produced this topology, however, in which case data was flushed, but not with the
            // cutoff that this request needs.
            let is_removal = matches!(change_request.change, Change::Clear(..));
            let is_voted_on = change_request.is_voted_on && is_removal && has_removed;
            let change_request = ChangeRequest { is_voted_on, ..change_request };
            match change_request.after(topology) {
                Ok(Some(_)) => self.requested.push_back(change_request),
                Ok(None) => self.end_change_request(&change_request, Ok(topology.epoch())),
                Err(refusal) => self.end_change_request(&change_request, Err(refusal)),
            }
        }
        self.retry_at = (!self.requested.is_empty()).then(|| now + self.pause());
        true
    }

    fn run_timers(&mut self, now: Instant) {
        if self.press_at.is_some_and(|at| at <= now) {
            self.press(now);
        }
        if self.proposal.as_ref().is_some_and(|(_, until)| *until <= now) {
            self.give_up(now, Refusal::NoMajority);
        }
        if self.freeze.is_some_and(|freeze| freeze.until <= now) {
            if self.has_accepted_a_removal() {
                // The proposer did not complete the flush, so this node takes over.
                self.freeze_on(now);
                self.must_freeze = true;
                self.retry_at.get_or_insert(now);
            } else {
                self.thaw();
            }
        }
        if self.retry_at.is_some_and(|at| at <= now) && self.proposal.is_none() {
            self.retry_at = None;
            self.propose(now);
        }
        self.end_clearings(now);
        if self.hand_over_at.is_some_and(|at| at <= now) {
            self.hand_over(now);
        }
        if self.listening.is_some_and(|(_, at)| at <= now) {
            self.look(now);
        }
        if self.ask_at.is_some_and(|at| at <= now) {
            self.ask_to_join(now);
        }
        if self.heard.is_some_and(|(.., at)| at <= now) {
            self.ask_for_newer(now);
        }
    }

    fn keep(&mut self) {
        self.outputs.push_back(AgreementOutput::Keep(self.kept.encode()));
    }

    fn respond(&mut self, via: Via, answer: Answer) {
        self.outputs.push_back(AgreementOutput::Answer(via, answer));
    }

    fn assert_invariants(&self) {
        assert!(
            self.listening.is_none() || self.kept.current.is_none(),
            "a cluster is bootstrapped once"
        );
        if let Some((proposal, _)) = &self.proposal {
            assert_eq!(
                proposal.base.epoch + 1,
                self.kept.slot(),
                "a proposal is for the next epoch"
            );
        }
        assert!(self.requested.len() <= REQUESTED_COUNT_MAX);
        assert!(self.prepares.len() <= PREPARE_COUNT_MAX);
        assert!(self.prepares.is_empty() || self.freeze.is_some(), "a surveyed node is frozen");
    }
}

#[cfg(test)]
mod tests;
