//! Membership and failure detection with SWIM and the Lifeguard extensions.
//!
//! Sources: Das, Gupta, Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process Group
//! Membership Protocol" (2002); Dadgar, Phillips, Currey, "Lifeguard: Local Health Awareness for
//! More Accurate Failure Detection" (2018).
//!
//! - In each protocol period, every member pings one other member, in round-robin order. Without an
//!   ack, it pings again and asks other members to probe indirectly (ping-req). The target is then
//!   suspected, and declared dead when the suspicion times out. Load and detection time do not
//!   depend on the cluster size.
//! - A suspected member is notified first, and refutes the suspicion with a higher incarnation
//!   number.
//! - Membership updates, called claims here, are piggybacked on probes and, while any are queued,
//!   sent in additional gossip packets. Periodically, two members exchange their full membership
//!   lists over TCP.
//!
//! # Invariants
//!
//! - Only a member itself raises its run and incarnation, or announces that it has left.
//! - The known [state](State) of a member never regresses.
//! - An exchange request has exactly one reply, and a reply has none. A correction is sent only to
//!   a node with stale state, and brings it up to date. Silence alone never triggers a message: an
//!   idle cluster sends only probes and occasional exchanges.
//! - No member acks on behalf of another. An indirect probe succeeds only with an ack from the
//!   target.
//! - A packet that is corrupt, belongs to another cluster, or names a sender other than the
//!   authenticated one changes nothing but a counter. Claims about third members are trusted,
//!   because updates are relayed.
//! - A member is never declared dead while its frames arrive over a link. Datagrams can be lost to
//!   a flood or a firewall, so a member that fails a probe is also contacted over its link, and a
//!   reply there refutes the suspicion. An open connection alone proves nothing; only received data
//!   does.
//!
//! # Why deaths are repeated only to nodes that claim otherwise
//!
//! Lists that include dead members create ghost entries: a joining node cannot tell that they are
//! dead, or disseminates them after others have forgotten them. Therefore death claims about
//! unknown members are ignored, lists contain only live members, and a death is repeated only to a
//! node that has just claimed that the member is alive. Such a node knows the member and can
//! evaluate the claim. This is sufficient, because a wrong belief does harm only when it is sent,
//! and a node that never sends it is corrected by its own probes.
//!
//! A node returning from a partition believes that half of the cluster is dead. A correction
//! therefore only makes a live member suspect, and the suspect is notified immediately. Dead
//! members are probed one at a time for as long as they are remembered, about three times per
//! second across the cluster, and seeds are retried indefinitely. Partitions therefore heal
//! automatically.
//!
//! # Why a forgotten member leaves a tombstone
//!
//! A node that was paused during a death may report the member as alive after the others have
//! forgotten it. The last rank of a forgotten member is therefore retained, in a few bytes, so that
//! an older claim is corrected instead of resurrecting the member. A member that really returns, as
//! a new run or after a long partition, receives its old rank, supersedes it and rejoins.

mod config;
mod contact;
mod dissemination;
mod duplicate;
mod event;
#[cfg(test)]
pub(crate) mod fuzz;
mod member;
mod packet;
mod probe;
mod receive;
mod roster;
mod suspicion;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

pub use config::{Config, LocalNode, MEMBERS_MAX};
pub use event::{Input, Stats, SwimOutput};
pub use member::{State, SwimMember};

use self::dissemination::GossipQueue;
use self::member::Claim;
use self::packet::{Body, Header, Packet, Writer};
use self::roster::Roster;
use self::suspicion::Suspicion;
use crate::identity::Sender;
use crate::model::MemberId;
use crate::model::time::Instant;

/// Maximum local health multiplier: the value that performed best in the Lifeguard paper.
const HEALTH_MAX: u32 = 8;
/// Number of members that are notified directly when this node leaves.
const LEAVE_FANOUT: usize = 8;

/// The SWIM state machine of one node.
///
/// Drive it with [`Self::handle`], [`Self::poll_output`] and [`Self::poll_timeout`].
#[derive(Debug)]
pub struct Swim {
    config: Config,
    local: LocalNode,
    local_member: SwimMember,
    rng: fastrand::Rng,
    now: Instant,
    roster: Roster,
    updates: GossipQueue,
    suspicions: BTreeMap<MemberId, Suspicion>,
    probes: probe::Probes,
    contact: contact::ContactTimers,
    duplicate: Option<duplicate::DuplicateCheck>,
    /// Time at which a frame last arrived on each live member's link.
    link_seen_at: BTreeMap<MemberId, Instant>,
    gossip_at: Option<Instant>,
    /// See [`Self::local_health`].
    health_multiplier: u32,
    epoch: u64,
    /// The highest epoch reported in a [`SwimOutput::Epoch`].
    peer_epoch_max: u64,
    outputs: VecDeque<SwimOutput>,
    stats: Stats,
}

impl Swim {
    /// Creates the state machine for one process. It knows no other member until [`Input::Join`].
    ///
    /// # Panics
    ///
    /// Panics if `config` is inconsistent or `local.address` is not an address that other nodes can
    /// connect to.
    pub fn new(config: Config, local: LocalNode, seed: u64, now: Instant) -> Self {
        config.assert_valid();
        assert!(local.address.port() != 0);
        assert!(!local.address.ip().is_unspecified());
        // Drops the IPv6 flow label and scope, which packets do not carry.
        let address = SocketAddr::new(local.address.ip(), local.address.port());
        let local = LocalNode { address, ..local };
        let LocalNode { id, started_ms: run, .. } = local;
        let local_member = SwimMember { id, address, state: State::Alive, incarnation: 0, run };
        let mut rng = fastrand::Rng::with_seed(seed);
        let probes = probe::Probes::new(now + jitter(config.probe_interval, &mut rng));
        let contact = contact::ContactTimers::new(&config, now, &mut rng);
        Self {
            config,
            local,
            local_member,
            rng,
            now,
            roster: Roster::default(),
            updates: GossipQueue::default(),
            suspicions: BTreeMap::new(),
            probes,
            contact,
            duplicate: None,
            link_seen_at: BTreeMap::new(),
            gossip_at: None,
            health_multiplier: 0,
            epoch: 0,
            peer_epoch_max: 0,
            outputs: VecDeque::new(),
            stats: Stats::default(),
        }
    }

    /// Handles one event. Drain [`Self::poll_output`] before the next call.
    ///
    /// # Panics
    ///
    /// Panics if outputs are pending or `now` is earlier than in the previous call.
    pub fn handle(&mut self, now: Instant, input: Input<'_>) {
        assert!(self.outputs.is_empty(), "outputs are drained before the next event");
        assert!(now >= self.now, "time does not run backwards");
        self.detect_pause(now);
        self.now = now;
        match input {
            Input::Timeout => self.on_timeout(),
            Input::Datagram { from, sender, bytes } => {
                self.stats.datagram_in_count += 1;
                self.stats.datagram_in_bytes += bytes.len() as u64;
                if let Some(packet) = self.parse_packet(sender, bytes, false) {
                    self.on_datagram(from, &packet);
                }
            }
            Input::Exchange { sender, bytes } => {
                self.stats.exchange_in_count += 1;
                if let Some(packet) = self.parse_packet(sender, bytes, true) {
                    self.on_exchange(&packet);
                }
            }
            Input::LinkActivity(id) => self.on_link_activity(id),
            Input::Join(seeds) if self.local_member.state == State::Alive => self.join(seeds),
            Input::Join(_) => {}
            Input::Leave => self.leave(),
            Input::Topology { epoch, member_count } => {
                self.epoch = epoch;
                self.contact.member_count = member_count;
            }
            Input::DuplicateIdentity(address) => self.suspect_duplicate(address),
        }
        self.schedule_gossip();
        self.assert_invariants();
    }

    /// Returns the next output, oldest first.
    #[must_use]
    pub fn poll_output(&mut self) -> Option<SwimOutput> {
        self.outputs.pop_front()
    }

    /// Returns the time at which to call `handle(now, Input::Timeout)` if no other event occurs
    /// first.
    pub fn poll_timeout(&self) -> Option<Instant> {
        if self.local_member.state == State::Left {
            return self.gossip_at;
        }
        let has_live_peer = self.roster.live_count() > 0;
        let times = [
            self.gossip_at,
            self.probes.timeout(has_live_peer),
            self.contact.timeout(has_live_peer, self.roster.dead_count() > 0),
            self.suspicions.values().map(|it| it.deadline(&self.config)).min(),
            self.roster.forget_at(),
            self.duplicate.as_ref().map(|it| it.next_at),
        ];
        times.into_iter().flatten().min()
    }

    /// Returns all known members, including this node.
    pub fn members(&self) -> impl Iterator<Item = &SwimMember> {
        std::iter::once(&self.local_member).chain(self.roster.iter())
    }

    /// Returns the member with this identity, which may be this node.
    pub fn member(&self, id: MemberId) -> Option<&SwimMember> {
        if id == self.local.id { Some(&self.local_member) } else { self.roster.get(id) }
    }

    /// Returns Lifeguard's local health multiplier, from 0 (healthy) to 8. At `h`, probe intervals
    /// and timeouts are `h + 1` times as long.
    pub const fn local_health(&self) -> u32 {
        self.health_multiplier
    }

    /// Returns the counters since startup.
    pub const fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Returns the number of live members, including this node.
    fn cluster_size(&self) -> usize {
        self.roster.live_count() + 1
    }

    fn on_timeout(&mut self) {
        if self.gossip_at.is_some_and(|it| it <= self.now) {
            self.gossip_at = None;
            self.gossip();
        }
        if self.local_member.state == State::Left {
            return;
        }
        self.run_probes();
        self.expire_suspicions();
        self.run_contact_timers();
        self.run_duplicate_check();
        while let Some(id) = self.roster.forget_expired(self.now) {
            self.on_forgotten(id);
        }
    }

    fn on_forgotten(&mut self, id: MemberId) {
        self.updates.remove(id);
        self.outputs.push_back(SwimOutput::Forgotten(id));
    }

    /// Parses a packet. Returns `None` if it is corrupt, belongs to another cluster, arrived over
    /// the wrong transport, or names a sender other than the authenticated one.
    fn parse_packet<'a>(
        &mut self,
        sender: Sender,
        bytes: &'a [u8],
        is_exchange: bool,
    ) -> Option<Packet<'a>> {
        let packet = packet::parse(bytes).filter(|it| it.body.is_exchange() == is_exchange);
        let Some(packet) = packet else {
            self.stats.bad_packet_count += 1;
            return None;
        };
        if packet.header.cluster != self.local.cluster {
            self.stats.foreign_packet_count += 1;
            return None;
        }
        if !sender.may_claim(packet.header.sender.id) {
            self.stats.impostor_packet_count += 1;
            return None;
        }
        (self.local_member.state != State::Left).then_some(packet)
    }

    /// Detects a pause of this process. If it was not running when a timer expired, it may have
    /// missed acks.
    fn detect_pause(&mut self, now: Instant) {
        let Some(due) = self.poll_timeout() else { return };
        // A timer that expired before the previous event is measured from that event.
        let delay = now.saturating_since(due.max(self.now));
        if delay < self.config.probe_interval || self.local_member.state == State::Left {
            return;
        }
        self.stats.pause_count += 1;
        self.raise_health_multiplier(1);
        self.probes = probe::Probes::new(now);
        self.duplicate = None;
        for suspicion in self.suspicions.values_mut() {
            suspicion.postpone(delay);
        }
        self.contact.exchange_soon(now);
    }

    fn raise_health_multiplier(&mut self, amount: u32) {
        if self.config.is_lifeguard {
            self.health_multiplier = (self.health_multiplier + amount).min(HEALTH_MAX);
        }
    }

    fn leave(&mut self) {
        if self.local_member.state == State::Left {
            return;
        }
        self.local_member.state = State::Left;
        self.updates.clear();
        self.updates.add(Claim::new(self.local_member));
        self.suspicions.clear();
        for member in self.roster.sample(LEAVE_FANOUT, self.local.id, &mut self.rng) {
            self.send(member.address, Body::Gossip, &[]);
        }
    }

    /// Gossips queued updates to a few members, and notifies each member that this node suspects.
    fn gossip(&mut self) {
        if !self.updates.is_empty() {
            let fanout = self.config.gossip_fanout;
            for member in self.roster.sample(fanout, self.local.id, &mut self.rng) {
                // Each packet may exhaust the last updates.
                if !self.updates.is_empty() {
                    self.send_to(&member, Body::Gossip);
                }
            }
        }
        if self.roster.live_count() == 0 {
            // No member can receive the updates, and joining nodes get the full list anyway.
            self.updates.clear();
        }
        let suspects = self.suspicions.iter().filter(|(_, it)| it.is_local).map(|(id, _)| *id);
        for id in suspects.collect::<Vec<_>>() {
            self.send_claim_to(id);
        }
    }

    fn schedule_gossip(&mut self) {
        let is_needed = !self.updates.is_empty() || self.suspicions.values().any(|it| it.is_local);
        let next = self.now + self.config.gossip_interval;
        self.gossip_at = is_needed.then(|| self.gossip_at.unwrap_or(next));
    }

    fn header(&self) -> Header {
        Header {
            cluster: self.local.cluster,
            sender: self.local_member,
            started_ms: self.local.started_ms,
            epoch: self.epoch,
            live_digest: self.roster.live_digest().with(self.local.id),
        }
    }

    /// Sends a packet to a member. For a suspected or dead member, the claim about it comes first.
    fn send_to(&mut self, member: &SwimMember, body: Body) {
        let includes_claim = match member.state {
            State::Alive | State::Left => false,
            State::Suspect => self.config.is_lifeguard,
            State::Dead => true,
        };
        let claim = includes_claim.then(|| self.claim_about(*member));
        self.send(member.address, body, claim.as_slice());
    }

    /// Sends a datagram with `claims`, and piggybacks as many queued updates as fit.
    fn send(&mut self, to: SocketAddr, body: Body, claims: &[Claim]) {
        assert!(!body.is_exchange());
        let mut writer = Writer::new(&self.header(), body, self.config.datagram_bytes_max);
        for claim in claims {
            if !writer.push(claim) {
                break;
            }
        }
        let sent_max = self.config.retransmit_max(self.cluster_size());
        if body != Body::Correction {
            self.updates.transmit(sent_max, |it| writer.push(it));
        }
        let bytes = writer.finish();
        self.stats.datagram_out_count += 1;
        self.stats.datagram_out_bytes += bytes.len() as u64;
        self.outputs.push_back(SwimOutput::Datagram { to, bytes });
    }

    /// Returns this node's claim about a member. A suspicion raised by another node stays
    /// attributed to that node, so that it counts as one confirmation however often it is repeated.
    fn claim_about(&self, member: SwimMember) -> Claim {
        let suspicion = self.suspicions.get(&member.id);
        let accuser =
            suspicion.filter(|it| !it.is_local).map_or(self.local.id, Suspicion::any_accuser);
        if member.state == State::Suspect { Claim { member, accuser } } else { Claim::new(member) }
    }

    fn assert_invariants(&self) {
        assert!(matches!(self.local_member.state, State::Alive | State::Left));
        assert!(self.local_member.run >= self.local.started_ms);
        assert!(self.roster.len() == self.roster.live_count() + self.roster.dead_count());
        assert_eq!(self.roster.live_digest().count as usize, self.roster.live_count());
        assert!(self.updates.len() <= self.roster.len() + 1);
        assert!(self.suspicions.len() <= self.roster.live_count());
        assert!(self.link_seen_at.len() <= self.roster.live_count());
        assert!(self.health_multiplier <= HEALTH_MAX);
        assert!(self.config.is_lifeguard || self.health_multiplier == 0);
    }
}

/// Returns a random fraction of a duration, as jitter so that nodes started together do not
/// synchronize.
fn jitter(duration: Duration, rng: &mut fastrand::Rng) -> Duration {
    duration * rng.u32(0..1_000) / 1_000
}

#[cfg(test)]
mod tests;
