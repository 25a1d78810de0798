//! Handles packets and the claims in them.
//!
//! Trust in a claim depends on its way here. A claim in gossip is believed as it is. A claim of
//! death in a correction or an exchange only makes a live member a suspect: a node that comes back
//! from behind a partition believes half of the cluster dead.

use std::net::SocketAddr;

use super::member::{Claim, Member, State};
use super::packet::{Body, Header, Packet, RUN_MAX};
use super::suspicion::Suspicion;
use super::{MEMBERS_MAX, Swim, SwimOutput, Writer};
use crate::model::MemberId;

/// The way on which a claim arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    /// From the member itself.
    Itself,
    /// In a packet that carries news.
    News,
    /// In a list from a member that may be out of date as a whole. `is_spread`: this node passes new claims on.
    List { is_spread: bool },
}

/// The answer that the claims of a packet call for, besides the one to its kind.
#[derive(Debug, Default)]
struct Reaction {
    /// Newer claims than those of the sender.
    corrections: Vec<Claim>,
    /// True when the sender has a wrong belief about this node.
    is_accused: bool,
}

impl Reaction {
    const fn is_due(&self) -> bool {
        self.is_accused || !self.corrections.is_empty()
    }
}

impl Swim {
    pub(super) fn on_datagram(&mut self, from: SocketAddr, packet: &Packet) {
        let header = &packet.header;
        if header.sender.id == self.own.id {
            self.on_duplicate(from, packet);
            return;
        }
        let way = match packet.body {
            Body::Correction => Way::List { is_spread: true },
            _ => Way::News,
        };
        let answer = self.hear(packet, way);
        match packet.body {
            Body::Ping { target, nonce } if target == self.own.id => {
                // The header of the ack refutes the sender's belief about this node.
                self.send(from, Body::Ack { nonce }, &answer.corrections);
                return;
            }
            Body::PingRequest { target, nonce, address } => {
                self.relay(from, nonce, target, address);
            }
            Body::Ack { nonce } => self.on_ack(header.sender.id, nonce),
            Body::RelayedAck { nonce } => self.on_relayed_ack(nonce),
            Body::Nack { nonce } => self.on_nack(nonce),
            // A ping for an earlier process at this address.
            Body::Ping { .. } | Body::Gossip | Body::Correction => {}
            Body::ExchangeRequest | Body::ExchangeReply => unreachable!("not a datagram"),
        }
        if answer.is_due() {
            self.correct(from, &answer.corrections);
        }
    }

    pub(super) fn on_exchange(&mut self, packet: &Packet) {
        let sender = &packet.header.sender;
        if sender.id == self.own.id {
            self.on_duplicate(sender.address, packet);
            return;
        }
        // A newcomer learns the list that every member knows: none of it is news.
        let is_spread = self.roster.live_count() > 0;
        let answer = self.hear(packet, Way::List { is_spread });
        // Exchanges come by links.
        self.on_heard_by_link(sender.id);
        if packet.body == Body::ExchangeRequest {
            self.send_exchange(sender.address, Body::ExchangeReply, &answer.corrections);
        } else if answer.is_due() {
            self.correct(sender.address, &answer.corrections);
        }
    }

    /// Sends corrections, in as many datagrams as it takes, at least one.
    fn correct(&mut self, to: SocketAddr, claims: &[Claim]) {
        assert!(claims.len() <= super::packet::CLAIMS_MAX + 1);
        if claims.is_empty() {
            // The header alone refutes the belief.
            self.send(to, Body::Correction, &[]);
        }
        for chunk in claims.chunks(self.claims_fitting()) {
            self.send(to, Body::Correction, chunk);
        }
    }

    /// Number of claims of any kind that fit into a datagram.
    fn claims_fitting(&self) -> usize {
        let head = Writer::new(&self.header(), Body::Correction, self.config.datagram_bytes_max);
        (self.config.datagram_bytes_max - head.finish().len()) / super::packet::CLAIM_BYTES_MAX
    }

    /// Sends all live members and `corrections` over TCP.
    pub(super) fn send_exchange(&mut self, to: SocketAddr, body: Body, corrections: &[Claim]) {
        assert!(body.is_exchange());
        let mut writer = Writer::new(&self.header(), body, usize::MAX);
        for member in self.roster.live() {
            let has_room = writer.push(&self.claim_of(*member));
            assert!(has_room, "an exchange is not bounded by bytes");
        }
        for claim in corrections.iter().filter(|it| !it.member.state.is_live()).take(MEMBERS_MAX) {
            writer.push(claim);
        }
        self.stats.exchange_out_count += 1;
        self.outputs.push_back(SwimOutput::Exchange { to, bytes: writer.finish() });
    }

    /// Handles the claims and the header of a packet.
    fn hear(&mut self, packet: &Packet, way: Way) -> Reaction {
        let mut answer = Reaction::default();
        self.hear_epoch(&packet.header);
        let sender = Claim::plain(packet.header.sender);
        self.hear_claim(&sender, Way::Itself, &mut answer);
        for claim in &packet.claims {
            if claim.member.id == self.own.id {
                answer.is_accused |= self.hear_of_self(&claim.member);
            } else if claim.member.id != sender.member.id {
                self.hear_claim(claim, way, &mut answer);
            }
        }
        self.compare_living(packet.header.living);
        answer
    }

    fn hear_epoch(&mut self, header: &Header) {
        if header.epoch > self.epoch.max(self.epoch_heard) {
            self.epoch_heard = header.epoch;
            let (from, epoch) = (header.sender.address, header.epoch);
            self.outputs.push_back(SwimOutput::Epoch { from, epoch });
        }
    }

    fn hear_claim(&mut self, claim: &Claim, way: Way, answer: &mut Reaction) {
        let id = claim.member.id;
        assert_ne!(id, self.own.id);
        let Some(known) = self.roster.rank(id) else {
            if claim.member.state.is_live() {
                self.set(claim, way);
            }
            return;
        };
        let rank = claim.member.rank();
        if rank < known {
            // The sender always hears about itself; about others it only hears that they are gone.
            let is_gone = !known.state.is_live() && claim.member.state.is_live();
            if is_gone || way == Way::Itself {
                answer.corrections.push(self.claim_of(known.of(id)));
            }
            return;
        }
        if rank == known {
            self.confirm(claim);
            return;
        }
        if self.roster.is_buried(id) && !claim.member.state.is_live() {
            self.roster.set_buried(&claim.member);
            return;
        }
        let is_death = claim.member.state == State::Dead;
        let is_doubtful = matches!(way, Way::List { .. }) || self.was_just_heard_by_link(id);
        if is_death && known.state.is_live() && is_doubtful {
            self.doubt(claim, way);
        } else {
            self.set(claim, way);
        }
    }

    /// Suspects a member that is believed alive here and dead elsewhere, and tells it so.
    fn doubt(&mut self, claim: &Claim, way: Way) {
        let id = claim.member.id;
        let member = Member { state: State::Suspect, ..claim.member };
        let known = self.roster.rank(id).expect("the member is in the roster");
        if member.rank() > known {
            self.set(&self.claim_of(member), way);
        }
        if let Some(suspicion) = self.suspicions.get_mut(&id)
            && !suspicion.is_own
        {
            suspicion.is_own = true;
            self.tell(id);
        }
    }

    /// Adds a confirmation to a suspicion.
    fn confirm(&mut self, claim: &Claim) {
        let Some(suspicion) = self.suspicions.get_mut(&claim.member.id) else { return };
        if suspicion.confirm(claim.by) {
            self.rumors.add(*claim);
        }
    }

    /// Suspects a live member that did not answer this node.
    pub(super) fn suspect(&mut self, id: MemberId) {
        let Some(member) = self.roster.get(id).filter(|it| it.state.is_live()) else { return };
        let claim = Claim { member: Member { state: State::Suspect, ..*member }, by: self.own.id };
        if member.state == State::Suspect {
            self.confirm(&claim);
        } else {
            self.set(&claim, Way::News);
        }
        let suspicion = self.suspicions.get_mut(&id).expect("the member is suspected");
        let is_told = self.config.is_lifeguard && !suspicion.is_own;
        suspicion.is_own |= is_told;
        if is_told {
            self.tell(id);
        }
        self.ask_by_link(id);
    }

    /// Sends a suspected member the suspicion over its link. Its answer there refutes it.
    fn ask_by_link(&mut self, id: MemberId) {
        self.suspicions.get_mut(&id).expect("suspected members are asked").is_asked = true;
        let address = self.roster.get(id).expect("the suspected are members").address;
        self.send_exchange(address, Body::ExchangeRequest, &[]);
    }

    /// Handles the proof that a member's process runs, though its datagrams may not arrive.
    pub(super) fn on_heard_by_link(&mut self, id: MemberId) {
        if !self.roster.get(id).is_some_and(|it| it.state.is_live()) {
            return;
        }
        self.links_heard.insert(id, self.now);
        self.on_probed_is_heard(id);
        if let Some(suspicion) = self.suspicions.get_mut(&id) {
            suspicion.begin_anew(self.now);
        }
    }

    fn was_just_heard_by_link(&self, id: MemberId) -> bool {
        let heard_at = self.links_heard.get(&id);
        heard_at.is_some_and(|at| *at + self.config.probe_interval > self.now)
    }

    /// Tells a member its state as known here.
    pub(super) fn tell(&mut self, id: MemberId) {
        let member = *self.roster.get(id).expect("the member is in the roster");
        let claim = self.claim_of(member);
        self.send(member.address, Body::Correction, &[claim]);
    }

    pub(super) fn end_suspicions(&mut self) {
        let over = |it: &Suspicion| it.deadline(&self.config) <= self.now;
        let ended = self.suspicions.iter().filter(|(_, it)| over(it)).map(|(id, _)| *id);
        for id in ended.collect::<Vec<_>>() {
            let suspicion = self.suspicions.get_mut(&id).expect("the member is suspected");
            if !suspicion.is_asked {
                // The others that suspect it may not get its datagrams.
                suspicion.postpone(self.config.probe_interval);
                self.ask_by_link(id);
                continue;
            }
            let member = self.roster.get(id).expect("the suspected are members");
            assert_eq!(member.state, State::Suspect);
            let dead = Member { state: State::Dead, ..*member };
            self.set(&self.claim_of(dead), Way::News);
        }
    }

    /// Stores a claim that is newer than the known one, and spreads it.
    fn set(&mut self, claim: &Claim, way: Way) {
        let Claim { member, by } = *claim;
        let is_new = self.roster.get(member.id).is_none();
        if is_new {
            match self.roster.make_room() {
                Ok(None) => {}
                Ok(Some(id)) => self.on_forgotten(id),
                Err(_) => {
                    self.stats.refused_member_count += 1;
                    return;
                }
            }
        }
        self.suspicions.remove(&member.id);
        let forget_at = self.now + self.config.forget_after;
        self.roster.set(member, forget_at, &mut self.rng);
        if !member.state.is_live() {
            self.links_heard.remove(&member.id);
        }
        if member.state == State::Suspect {
            self.stats.suspicion_count += 1;
            // The count includes this node.
            let live_count = self.roster.live_count() + 1;
            let suspicion = Suspicion::new(&self.config, self.now, live_count, by);
            self.suspicions.insert(member.id, suspicion);
        }
        if !is_new || way != (Way::List { is_spread: false }) {
            self.rumors.add(*claim);
        }
        self.outputs.push_back(SwimOutput::Changed(member));
    }

    /// Handles a claim about this node. Returns true when the claim is wrong, so that the sender
    /// has to be told.
    fn hear_of_self(&mut self, claim: &Member) -> bool {
        let (theirs, mine) = (claim.rank(), self.me.rank());
        if theirs.process > mine.process && claim.address != self.own.address {
            self.doubt_duplicate(claim);
            return false;
        }
        if theirs.process < mine.process {
            if claim.state.is_live() && claim.address != self.own.address {
                self.doubt_duplicate(claim);
            }
            return true;
        }
        if theirs > mine {
            self.outdo(claim);
        }
        claim.state != State::Alive
    }

    /// Raises this node's own rank above a claim about it.
    pub(super) fn outdo(&mut self, claim: &Member) {
        let is_other = claim.rank().process != self.me.rank().process;
        match claim.incarnation.checked_add(1) {
            Some(incarnation) if !is_other => self.me.incarnation = incarnation,
            // An earlier run had a clock that was ahead, or the incarnations are used up.
            _ if claim.run < RUN_MAX => {
                self.me.run = claim.run + 1;
                self.me.incarnation = 0;
            }
            // A forged claim: at most a larger incarnation is above it.
            _ => {
                self.me.run = RUN_MAX;
                self.me.incarnation = claim.incarnation.saturating_add(1);
            }
        }
        self.stats.refutation_count += 1;
        if claim.state == State::Suspect {
            self.sicken(1);
        }
        self.rumors.add(Claim::plain(self.me));
    }
}
