//! The agreement of members on the next topology.
//!
//! Each epoch's topology is decided once (single-decree Paxos, Lamport, "The Part-Time Parliament", 1998),
//! by a majority of the voters of the topology before it and a majority of its own voters. So the
//! topologies form one chain, whichever member proposes, and no node uses one before it is decided.
//!
//! ```text
//!   newcomer --Join--> member --Prepare--> voters --Promised--> member --Accept--> voters, newcomer
//!                                                                  |
//!               all nodes <--Chosen-- member <--Accepted-----------+
//! ```
//!
//! Every request has one answer, sent at once; lost ones are repeated. Votes are about a change to
//! the present topology, and members send each other changes: see [`news`].
//!
//! # Changes that remove everything
//!
//! All members are asked to take no writes and to report the latest timestamps of their clocks
//! ([`AgreementOutput::Survey`]): the removal lies above all of them. A member accepts such a change only at
//! the ballot for which it has stopped, and only if it has taken no writes since. Then it takes
//! none until the epoch is decided. So no older record survives the removal. An attempt that finds
//! such a change accepted, and has to complete it, stops the members again; the member that wanted
//! the removal repeats it until an attempt of its own is decided.
//!
//! # Newcomers
//!
//! A newcomer must not bring data. It first surveys its own store, and tells the result when it
//! asks to join. It installs the topology of a cluster that does not know it only while it holds
//! nothing, so the result still holds when it is asked to accept.
//!
//! # A cluster is formed once
//!
//! A data directory that was in a cluster remembers it, and its node forms no other. A node with a new
//! directory cannot tell whether it is the first, or replaces a lost one. So it listens for a while
//! ([`LISTEN`]): if a member had its address, the others of that cluster probe and dial it. When it
//! hears of a live cluster of this name it forms none, reports that, and asks to join that cluster.
//!
//! # Invariants
//!
//! - [`AgreementOutput::Keep`] comes before every answer that depends on it.
//! - A topology is current only if it was decided.
//! - A change request is refused only if it will never take effect. Once votes for it were requested, its
//!   result is unknown until a topology is decided for that epoch.

#![allow(missing_docs, reason = "what rkyv derives beside an enum has none")]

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

/// Time for which a node that may form a cluster listens for an existing one of this name. If a
/// member had this address, the others dial it at least once a second, and probe it.
pub const LISTEN: Duration = Duration::from_millis(1_500);
/// Number of looks into which this time is divided, so that a pause of the process counts as one look.
const LOOK_COUNT: u32 = 10;
/// Time for which a member takes no writes after its promise.
pub const FREEZE: Duration = Duration::from_secs(2);
/// Time limit of an attempt.
const ATTEMPT: Duration = Duration::from_millis(800);
/// Time for which an attempt waits for all members when a majority is enough.
const PRESS: Duration = Duration::from_millis(250);
/// Pause in favour of another member's attempt, plus up to as much again: each of its two rounds
/// may wait for a member that does not answer. Otherwise members that all complete accepted changes
/// would stop each other for ever.
const GIVE_WAY: Duration = PRESS.saturating_mul(2);
/// Time for which a change is tried.
const WISH: Duration = Duration::from_secs(4);
/// Pause between two requests to join, or two requests for a newer topology.
const ASK: Duration = Duration::from_millis(300);
/// Most changes that wait.
const REQUESTED_COUNT_MAX: usize = 64;
/// Most requests for a promise that wait for a survey.
const PREPARE_COUNT_MAX: usize = 64;

/// The node's description of itself.
#[derive(Clone, Debug)]
pub struct Own {
    /// The node as a member, without its number.
    pub member: Member,
    /// Addresses of the nodes that it asks to join.
    pub seeds: Vec<SocketAddr>,
    /// When the node forms a cluster of its own.
    pub forming: Forming,
    /// Number of copies of each key, in a cluster that this node forms.
    pub replica_count: u8,
    /// Fewest copies with which a write is acknowledged, in such a cluster; 0 for more than half of them.
    pub copies_min: u8,
    /// Secret from which tokens are computed, in such a cluster.
    pub token_secret: [u8; 16],
    /// Name or identity of the member that this node replaces; empty for none.
    pub replaces: String,
    /// Largest difference between the clocks of two members.
    pub drift_max: Duration,
}

/// Time after which a member completes a change that it has accepted, if no other member has. Up to
/// as much again is added at random.
const FINISH: Duration = Duration::from_secs(2);

struct ChangeRequest {
    tag: Option<Tag>,
    change: Change,
    /// True when acknowledged writes may be lost by it: see [`Topology::lost_by`].
    accepts_loss: bool,
    until: Instant,
    /// True when votes for it were requested, for the epoch after the present one.
    is_voted_on: bool,
}

/// A time without writes.
#[derive(Clone, Copy, Debug)]
struct Freeze {
    /// End of that time, unless an accepted change is still undecided.
    until: Instant,
    /// The ballot promised since the freeze began: only its attempt may remove everything.
    promised: Option<Ballot>,
}

/// The agreement of one node: acceptor, proposer and learner.
pub struct Agreement {
    own: Own,
    kept: Kept,
    /// Stamp of the latest topology.
    stamp: Stamp,
    /// The changes that led to it.
    history: History,
    /// See [`Agreement::set_moved`].
    moved: BTreeMap<MemberId, SocketAddr>,
    /// Nodes that were sent what they lacked, since the last attempt or topology.
    told: BTreeSet<SocketAddr>,
    rng: Rng,
    /// Ballots of this node have larger timestamps.
    ballot_min: u64,
    wall: WallTime,
    proposal: Option<(Proposal, Instant)>,
    /// End of the wait for promises that are not strictly needed.
    press_at: Option<Instant>,
    requested: VecDeque<ChangeRequest>,
    clearings: Vec<Clearing>,
    /// Time of the next attempt for the first change request.
    retry_at: Option<Instant>,
    /// End of the pause in favour of another member's attempt, unless its result is known earlier.
    gives_way_until: Option<Instant>,
    /// True when the next attempt must stop writes, because it completes a removal of everything.
    must_freeze: bool,
    /// Set while writes are not taken.
    freeze: Option<Freeze>,
    has_restarted: bool,
    /// True when this node has left the cluster, as it was told to.
    has_left: bool,
    /// Time at which the voters are told again that it has: see [`leaving`].
    hand_over_at: Option<Instant>,
    ask_at: Option<Instant>,
    /// Looks left until the node forms a cluster, and the time of the next one.
    listening: Option<(u32, Instant)>,
    /// Number of a cluster that this node forms.
    new_cluster: u64,
    /// The data of this node while it is a newcomer; it takes no writes, so this stays true.
    holds: Option<Survey>,
    /// The node that has reported a newer topology, its epoch, and the time of the next request for it.
    heard: Option<(SocketAddr, Epoch, Instant)>,
    /// Requests to join, and requests for a newer topology: each kind goes to all nodes in turn.
    join_count: usize,
    ask_count: usize,
    rejected: BTreeMap<MemberId, Refusal>,
    prepares: BTreeMap<Via, (Stamp, Ballot)>,
    outputs: VecDeque<AgreementOutput>,
}

impl Agreement {
    /// The machine of a node that starts. `kept` are the bytes that it has stored last.
    ///
    /// # Errors
    ///
    /// [`DecodeError`] when `kept` is damaged.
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
            // A removal was under way when the node stopped: no write is taken before it is decided.
            machine.freeze = Some(Freeze { until: now, promised: None });
        }
        Ok(machine)
    }

    /// This node's description of itself.
    #[must_use]
    pub const fn own(&self) -> &Own {
        &self.own
    }

    /// The latest topology that was decided.
    #[must_use]
    pub fn current(&self) -> Option<&Topology> {
        self.kept.current.as_ref()
    }

    /// True when the node knew a topology at its start.
    pub(crate) const fn has_restarted(&self) -> bool {
        self.has_restarted
    }

    /// True while writes must not be taken.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.freeze.is_some()
    }

    /// True while this node listens for an existing cluster before it forms one.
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

    /// The next output, oldest first.
    #[must_use]
    pub fn poll_output(&mut self) -> Option<AgreementOutput> {
        self.outputs.pop_front()
    }

    /// Time to call `handle(now, Input::Timeout)`, if no other event comes first.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let attempt = self.proposal.as_ref().map(|(_, until)| *until);
        let heard = self.heard.map(|(.., at)| at);
        let thaw = self.freeze.map(|freeze| freeze.until);
        let look = self.listening.map(|(_, at)| at);
        // The next attempt waits for the end of the present one.
        let retry = self.retry_at.filter(|_| self.proposal.is_none());
        let times =
            [attempt, self.press_at, retry, thaw, self.ask_at, heard, look, self.clearing_at()];
        times.into_iter().flatten().chain(self.hand_over_at).min()
    }

    fn on_request(&mut self, now: Instant, via: Via, request: Request) {
        match request {
            Request::Ask(known) => {
                let news = self.news_since(known);
                self.answer(via, Answer::Told(news));
            }
            Request::Tell(news) => {
                let lacks = self.take(now, &news).err();
                self.answer(via, lacks.map_or(Answer::Told(News::Nothing), Answer::Lacks));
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
                    return self.answer(via, answer);
                }
                if ballot <= self.kept.vote.promised {
                    return self.answer(via, Answer::Refused(self.kept.vote.promised));
                }
                self.give_way(now, ballot);
                if !is_barrier {
                    return self.promise(via, ballot, 0);
                }
                self.freeze_on(now);
                self.prepares.insert(via, (base, ballot));
                self.outputs.push_back(AgreementOutput::Survey(via));
                if self.prepares.len() > PREPARE_COUNT_MAX {
                    // Its survey may have been lost. A proposer that still wants the promise asks again.
                    let (oldest, _) = self.prepares.pop_first().expect("a prepare is waiting");
                    self.answer(oldest, Answer::Refused(self.kept.vote.promised));
                }
            }
            Request::Accept { news, base, ballot, change } => {
                if let Some(answer) = self.meet(now, &news, base) {
                    return self.answer(via, answer);
                }
                self.on_accept(now, via, ballot, &change);
            }
            Request::Filled(filled) => {
                self.gather(now, filled);
                self.answer(via, Answer::Told(News::Nothing));
            }
        }
    }

    /// Installs the news of a request. Returns the answer when its base is not the latest topology here.
    fn meet(&mut self, now: Instant, news: &News, base: Stamp) -> Option<Answer> {
        if let Err(lacks) = self.take(now, news) {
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
            return self.answer(via, Answer::Refused(self.kept.vote.promised));
        }
        if change.removes() {
            self.freeze_on(now);
        }
        self.keep();
        self.answer(via, Answer::Accepted { voter: self.own.member.id, ballot });
        // The proposer may stop before it has told any node the result.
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
            return self.answer(via, Answer::Told(news));
        }
        if ballot <= self.kept.vote.promised {
            return self.answer(via, Answer::Refused(self.kept.vote.promised));
        }
        self.freeze.as_mut().expect("a surveyed node is frozen").promised = Some(ballot);
        self.promise(via, ballot, survey.latest);
    }

    /// Begins or extends the time without writes.
    fn freeze_on(&mut self, now: Instant) {
        let promised = self.freeze.and_then(|freeze| freeze.promised);
        self.freeze = Some(Freeze { until: now + FREEZE, promised });
    }

    /// Takes writes again, which makes earlier surveys invalid.
    fn thaw(&mut self) {
        self.freeze = None;
        self.outputs.push_back(AgreementOutput::Thaw);
        for via in std::mem::take(&mut self.prepares).into_keys() {
            self.answer(via, Answer::Refused(self.kept.vote.promised));
        }
    }

    fn promise(&mut self, via: Via, ballot: Ballot, latest: u64) {
        let Vote { accepted, .. } = self.kept.vote.clone();
        assert!(self.kept.vote.promise(ballot), "the ballot is above the promise");
        self.keep();
        let voter = self.own.member.id;
        self.answer(via, Answer::Promised { voter, ballot, accepted, latest });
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
                if self.take(now, &news).is_err() && self.told.insert(from) {
                    self.outputs.push_back(AgreementOutput::Ask(from, Request::Ask(Stamp::NONE)));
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
            Answer::Refused(ballot) => {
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

    /// The changes decided since the topology that another node knows.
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

    /// Installs decided changes.
    ///
    /// # Errors
    ///
    /// The stamp from which the changes would have to start.
    fn take(&mut self, now: Instant, news: &News) -> Result<(), Stamp> {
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

    /// Installs a decided topology, with the changes since the latest one if they are known.
    /// Returns false when it is not news.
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
        // The node may not have heard that it was removed.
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
            self.answer(via, Answer::Told(news));
        }
        self.ask_at = self.must_join().then_some(now + ASK);
        let requested = std::mem::take(&mut self.requested);
        let has_removed = before.is_some_and(|it| it.cleared() < topology.cleared());
        // A node that joined and has left since must not be admitted again by an old change request: it asks
        // again itself.
        let may_be_over = |change_request: &ChangeRequest| {
            let id = change_request.change.newcomer().filter(|_| change_request.tag.is_none());
            let was_let_in =
                |steps: &[Step]| steps.iter().any(|(_, change)| change.newcomer() == id);
            id.is_some() && steps.is_none_or(was_let_in)
        };
        for change_request in
            requested.into_iter().filter(|change_request| !may_be_over(change_request))
        {
            // Votes for the change request ended with their epoch. Those for a removal may have led to this
            // topology, so that everything was removed, but not as this change request wanted.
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
                // The proposer did not complete the removal, so this node does.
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

    fn answer(&mut self, via: Via, answer: Answer) {
        self.outputs.push_back(AgreementOutput::Answer(via, answer));
    }

    fn assert_invariants(&self) {
        assert!(
            self.listening.is_none() || self.kept.current.is_none(),
            "a cluster is formed once"
        );
        if let Some((proposal, _)) = &self.proposal {
            assert_eq!(proposal.base.epoch + 1, self.kept.slot(), "an attempt is about the next");
        }
        assert!(self.requested.len() <= REQUESTED_COUNT_MAX);
        assert!(self.prepares.len() <= PREPARE_COUNT_MAX);
        assert!(self.prepares.is_empty() || self.freeze.is_some(), "a surveyed node is frozen");
    }
}

#[cfg(test)]
mod tests;
