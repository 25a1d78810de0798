//! Failure detection: each member knows the others, and notices when one dies.
//!
//! Sources: Das, Gupta, Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process Group
//! Membership Protocol" (2002); Dadgar, Phillips, Currey, "Lifeguard: Local Health Awareness for
//! More Accurate Failure Detection" (2018).
//!
//! - Each member probes one other in each interval, by turns. A member that does not answer is
//!   probed once more and through some others, then suspected, and after a while declared dead.
//!   Cost and time to detection do not depend on the size of the cluster.
//! - A suspected member hears of it first, and refutes it with a higher incarnation.
//! - News rides on the probes and, while there is any, on a few packets more. From time to time two
//!   members exchange their whole lists over TCP.
//!
//! # Invariants
//!
//! - Only a member raises its own run and incarnation, and only a member says that it has left.
//! - The known state of a member only ever gets newer: see [`member`](State).
//! - An exchange request has one reply, and a reply has none. A correction goes only to a node with
//!   older knowledge, and brings it up to date. Silence alone never triggers a message: an idle
//!   cluster sends probes, and an exchange now and then.
//! - No member answers for another. A probe through others needs the answer of the probed member.
//! - Packets that are damaged, or of another cluster, change nothing but a counter. So do packets
//!   in the name of another node than the one that has proven itself. What a packet says of third
//!   members is believed: news is passed on.
//! - No member is called dead while it is heard by a link. Datagrams may be lost to a flood or a
//!   firewall. So a member that does not answer them is asked by its link as well: its answer there
//!   refutes the suspicion. An open connection alone proves nothing: only what arrives does.
//!
//! # Why deaths are told only to nodes that claim the opposite
//!
//! A list that holds dead members makes ghosts: a newcomer cannot tell that they are dead, or spreads
//! them after others have forgotten them. So claims of death about unknown members are ignored, lists
//! hold live members only, and a death is told again only to a node that has just claimed that the
//! member lives. Such a node knows the member, so it can judge the claim. This is enough: a wrong
//! belief does harm only when it is sent, and a node that never sends it finds out with its own probes.
//!
//! A node that comes back from behind a partition believes half of the cluster dead. So a
//! correction turns a live member into a suspect, not a dead one, and the suspect is told at once.
//! Dead members are probed for as long as they are remembered, one at a time, about three times a
//! second by all members together; seeds are tried for ever. So a partition heals by itself.
//!
//! # Why a forgotten member leaves a trace
//!
//! A node that slept through a death may report the dead member as alive when others have forgotten
//! it. So the last rank of a forgotten member is kept, in a few bytes: an older claim does not
//! bring the member back, and is corrected. A member that does come back (a new run, or after a
//! long partition) hears its old rank, goes above it, and is in.

mod config;
mod contact;
mod duplicate;
mod event;
#[cfg(test)]
pub(crate) mod fuzz;
mod hear;
mod member;
mod packet;
mod probe;
mod roster;
mod rumors;
mod suspicion;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

pub use config::{Config, MEMBERS_MAX, Own};
pub use event::{Input, Stats, SwimOutput};
pub use member::{Member, State};

use self::member::Claim;
use self::packet::{Body, Header, Packet, Writer};
use self::roster::Roster;
use self::rumors::Rumors;
use self::suspicion::Suspicion;
use crate::identity::Sender;
use crate::model::MemberId;
use crate::time::Instant;

/// One node's part in the membership protocol.
///
/// Driven by three verbs: [`Self::handle`], [`Self::poll_output`], [`Self::poll_timeout`].
#[derive(Debug)]
pub struct Swim {
    config: Config,
    own: Own,
    me: Member,
    rng: fastrand::Rng,
    now: Instant,
    roster: Roster,
    rumors: Rumors,
    suspicions: BTreeMap<MemberId, Suspicion>,
    probes: probe::Probes,
    contact: contact::Contact,
    duplicate: Option<duplicate::Check>,
    /// The times when live members were last heard by their links.
    links_heard: BTreeMap<MemberId, Instant>,
    gossip_at: Option<Instant>,
    health: u32,
    epoch: u64,
    epoch_heard: u64,
    outputs: VecDeque<SwimOutput>,
    stats: Stats,
}

impl Swim {
    /// The machine of one process. It knows no other member yet: see [`Input::Join`].
    ///
    /// # Panics
    ///
    /// When `config` contradicts itself, or other nodes cannot reach `own.address`.
    #[must_use]
    pub fn new(config: Config, own: Own, seed: u64, now: Instant) -> Self {
        config.assert_valid();
        assert!(own.address.port() != 0);
        assert!(!own.address.ip().is_unspecified());
        let address = SocketAddr::new(own.address.ip(), own.address.port());
        let own = Own { address, ..own };
        let me = Member { id: own.id, address, state: State::Alive, incarnation: 0, run: own.run };
        let mut rng = fastrand::Rng::with_seed(seed);
        let probes = probe::Probes::new(now + fraction(config.probe_interval, &mut rng));
        let contact = contact::Contact::new(&config, now, &mut rng);
        Self {
            config,
            own,
            me,
            rng,
            now,
            roster: Roster::default(),
            rumors: Rumors::default(),
            suspicions: BTreeMap::new(),
            probes,
            contact,
            duplicate: None,
            links_heard: BTreeMap::new(),
            gossip_at: None,
            health: 0,
            epoch: 0,
            epoch_heard: 0,
            outputs: VecDeque::new(),
            stats: Stats::default(),
        }
    }

    /// Handles one event. Drain [`Self::poll_output`] before the next call.
    ///
    /// # Panics
    ///
    /// When outputs are left, or `now` is earlier than in the last call.
    pub fn handle(&mut self, now: Instant, input: Input<'_>) {
        assert!(self.outputs.is_empty(), "outputs are drained before the next event");
        assert!(now >= self.now, "time does not run backwards");
        self.notice_pause(now);
        self.now = now;
        match input {
            Input::Timeout => self.on_timeout(),
            Input::Datagram { from, sender, bytes } => {
                self.stats.datagram_in_count += 1;
                self.stats.datagram_in_bytes += bytes.len() as u64;
                if let Some(packet) = self.accept(sender, bytes, false) {
                    self.on_datagram(from, &packet);
                }
            }
            Input::Exchange { sender, bytes } => {
                self.stats.exchange_in_count += 1;
                if let Some(packet) = self.accept(sender, bytes, true) {
                    self.on_exchange(&packet);
                }
            }
            Input::HeardByLink(id) => self.on_heard_by_link(id),
            Input::Join(seeds) if self.me.state == State::Alive => self.join(seeds),
            Input::Join(_) => {}
            Input::Leave => self.leave(),
            Input::Topology { epoch, member_count } => {
                (self.epoch, self.contact.member_count) = (epoch, member_count);
            }
            Input::DuplicateIdentity(address) => self.suspect_duplicate(address),
        }
        self.schedule_gossip();
        self.assert_invariants();
    }

    /// The next output, oldest first.
    #[must_use]
    pub fn poll_output(&mut self) -> Option<SwimOutput> {
        self.outputs.pop_front()
    }

    /// Time to call `handle(now, Input::Timeout)`, if no other event comes first.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        if self.me.state == State::Left {
            return self.gossip_at;
        }
        let is_accompanied = self.roster.live_count() > 0;
        let times = [
            self.gossip_at,
            self.probes.timeout(is_accompanied),
            self.contact.timeout(is_accompanied, self.roster.dead_count() > 0),
            self.suspicions.values().map(|it| it.deadline(&self.config)).min(),
            self.roster.forget_at(),
            self.duplicate.as_ref().and_then(duplicate::Check::timeout),
        ];
        times.into_iter().flatten().min()
    }

    /// All known members, this node included.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        std::iter::once(&self.me).chain(self.roster.iter())
    }

    /// One member, which may be this node.
    #[must_use]
    pub fn member(&self, id: MemberId) -> Option<&Member> {
        if id == self.own.id { Some(&self.me) } else { self.roster.get(id) }
    }

    /// Local health: 0 is good, 8 is the worst. At `h` its probes take `h + 1` times as long.
    #[must_use]
    pub const fn local_health(&self) -> u32 {
        self.health
    }

    /// Counters since the start.
    #[must_use]
    pub const fn stats(&self) -> &Stats {
        &self.stats
    }

    fn on_timeout(&mut self) {
        if self.gossip_at.is_some_and(|it| it <= self.now) {
            self.gossip_at = None;
            self.gossip();
        }
        if self.me.state == State::Left {
            return;
        }
        self.run_probes();
        self.end_suspicions();
        self.run_contact();
        self.run_duplicate_check();
        while let Some(id) = self.roster.forget(self.now) {
            self.on_forgotten(id);
        }
    }

    fn on_forgotten(&mut self, id: MemberId) {
        self.rumors.remove(id);
        self.outputs.push_back(SwimOutput::Forgotten(id));
    }

    /// Parses a packet; `None` if it is damaged, of another cluster, came the wrong way, or names
    /// another sender than the one that has proven itself.
    fn accept(&mut self, sender: Sender, bytes: &[u8], is_exchange: bool) -> Option<Packet> {
        let packet = packet::parse(bytes).filter(|it| it.body.is_exchange() == is_exchange);
        let Some(packet) = packet else {
            self.stats.bad_packet_count += 1;
            return None;
        };
        if packet.header.cluster != self.own.cluster {
            self.stats.foreign_packet_count += 1;
            return None;
        }
        if !sender.may_be(packet.header.sender.id) {
            self.stats.impostor_packet_count += 1;
            return None;
        }
        (self.me.state != State::Left).then_some(packet)
    }

    /// Handles a pause of this process: if it did not run while a timer was due, it may have missed answers.
    fn notice_pause(&mut self, now: Instant) {
        let Some(due) = self.poll_timeout() else { return };
        // A timer that was due before the last event counts from that event.
        let late = now.saturating_since(due.max(self.now));
        if late < self.config.probe_interval || self.me.state == State::Left {
            return;
        }
        self.stats.pause_count += 1;
        self.sicken(1);
        self.probes.start_afresh(now);
        self.duplicate = None;
        for suspicion in self.suspicions.values_mut() {
            suspicion.postpone(late);
        }
        self.contact.exchange_soon(now);
    }

    fn sicken(&mut self, by: u32) {
        if self.config.is_lifeguard {
            self.health = (self.health + by).min(HEALTH_MAX);
        }
    }

    fn recover(&mut self) {
        self.health = self.health.saturating_sub(1);
    }

    fn leave(&mut self) {
        if self.me.state == State::Left {
            return;
        }
        self.me.state = State::Left;
        self.rumors.clear();
        self.rumors.add(Claim::plain(self.me));
        self.suspicions.clear();
        for member in self.roster.sample(LEAVE_FANOUT, self.own.id, &mut self.rng) {
            self.send(member.address, Body::Gossip, &[]);
        }
    }

    /// Sends news to a few members, and tells each suspected member of its suspicion.
    fn gossip(&mut self) {
        if self.rumors.len() > 0 {
            for member in self.roster.sample(self.config.gossip_fanout, self.own.id, &mut self.rng)
            {
                if self.rumors.len() > 0 {
                    self.send_to(&member, Body::Gossip);
                }
            }
        }
        if self.roster.live_count() == 0 {
            // No member would hear the news, and newcomers get the whole list.
            self.rumors.clear();
        }
        let own = self.suspicions.iter().filter(|(_, it)| it.is_own).map(|(id, _)| *id);
        for id in own.collect::<Vec<_>>() {
            self.tell(id);
        }
    }

    fn schedule_gossip(&mut self) {
        let is_needed = self.rumors.len() > 0 || self.suspicions.values().any(|it| it.is_own);
        match (is_needed, self.gossip_at) {
            (true, None) => self.gossip_at = Some(self.now + self.config.gossip_interval),
            (false, Some(_)) => self.gossip_at = None,
            _ => {}
        }
    }

    fn header(&self) -> Header {
        Header {
            cluster: self.own.cluster,
            sender: self.me,
            started: self.own.run,
            epoch: self.epoch,
            living: self.roster.living().with(self.own.id),
        }
    }

    /// Sends a packet to a member. Suspected and dead members first get the claim about themselves.
    fn send_to(&mut self, member: &Member, body: Body) {
        let is_told = match member.state {
            State::Alive | State::Left => false,
            State::Suspect => self.config.is_lifeguard,
            State::Dead => true,
        };
        let claim = self.claim_of(*member);
        self.send(member.address, body, if is_told { std::slice::from_ref(&claim) } else { &[] });
    }

    /// Sends a datagram: first `claims`, then news while there is room.
    fn send(&mut self, to: SocketAddr, body: Body, claims: &[Claim]) {
        assert!(!body.is_exchange());
        let mut writer = Writer::new(&self.header(), body, self.config.datagram_bytes_max);
        for claim in claims {
            if !writer.push(claim) {
                break;
            }
        }
        // The count includes this node.
        let sent_max = self.config.retransmit_max(self.roster.live_count() + 1);
        if body != Body::Correction {
            self.rumors.take(sent_max, |it| writer.push(it));
        }
        let bytes = writer.finish();
        self.stats.datagram_out_count += 1;
        self.stats.datagram_out_bytes += bytes.len() as u64;
        self.outputs.push_back(SwimOutput::Datagram { to, bytes });
    }

    /// This node's claim about a member. A suspicion that came from another node keeps that node's
    /// name, so that it counts once however often it is repeated.
    fn claim_of(&self, member: Member) -> Claim {
        let suspicion = self.suspicions.get(&member.id);
        let by = suspicion.filter(|it| !it.is_own).map_or(self.own.id, Suspicion::voice);
        Claim { member, by }
    }

    fn assert_invariants(&self) {
        assert!(matches!(self.me.state, State::Alive | State::Left));
        assert!(self.me.run >= self.own.run);
        assert!(self.roster.len() == self.roster.live_count() + self.roster.dead_count());
        assert_eq!(self.roster.living().count as usize, self.roster.live_count());
        assert!(self.rumors.len() <= self.roster.len() + 1);
        assert!(self.suspicions.len() <= self.roster.live_count());
        assert!(self.links_heard.len() <= self.roster.live_count());
        assert!(self.health <= HEALTH_MAX);
        assert!(self.config.is_lifeguard || self.health == 0);
    }
}

/// The bound that the Lifeguard paper found best.
const HEALTH_MAX: u32 = 8;
/// Number of members that are told at once when this one leaves.
const LEAVE_FANOUT: usize = 8;

/// A random part of a duration, so that nodes started together do not act together.
fn fraction(whole: Duration, rng: &mut fastrand::Rng) -> Duration {
    whole * rng.u32(0..1_000) / 1_000
}

#[cfg(test)]
mod tests;
