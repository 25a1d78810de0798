//! Handles received packets and their claims, and raises, confirms and expires suspicions.
//!
//! How far a claim is trusted depends on how it arrived. A gossiped claim is accepted as is. A
//! claim of death in a correction or an exchange only makes a live member suspect, because a node
//! returning from a partition believes that half of the cluster is dead.

use std::net::SocketAddr;

use super::member::{Claim, State, SwimMember};
use super::packet::{Body, CLAIM_BYTES_MAX, CLAIMS_MAX, Header, Packet, RUN_MAX};
use super::suspicion::Suspicion;
use super::{MEMBERS_MAX, Swim, SwimOutput, Writer};
use crate::model::MemberId;

/// How a claim arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// From the member itself.
    Direct,
    /// Piggybacked on a probe or gossip packet.
    Gossip,
    /// In a list from a member whose whole view may be stale. If `is_disseminated` is set, this
    /// node disseminates the new claims.
    List { is_disseminated: bool },
}

/// The response that a packet's claims require, in addition to the reply for its kind.
#[derive(Debug, Default)]
struct Reaction {
    /// Claims that are newer than the sender's.
    corrections: Vec<Claim>,
    /// True if the sender holds a wrong belief about this node.
    is_accused: bool,
}

impl Reaction {
    const fn needs_reply(&self) -> bool {
        self.is_accused || !self.corrections.is_empty()
    }
}

impl Swim {
    pub(super) fn on_datagram(&mut self, from: SocketAddr, packet: &Packet<'_>) {
        let header = &packet.header;
        if header.sender.id == self.local.id {
            self.on_duplicate(from, packet);
            return;
        }
        let origin = match packet.body {
            Body::Correction => Origin::List { is_disseminated: true },
            _ => Origin::Gossip,
        };
        let reaction = self.receive(packet, origin);
        match packet.body {
            Body::Ping { target, nonce } if target == self.local.id => {
                // The header of the ack refutes the sender's belief about this node.
                self.send(from, Body::Ack { nonce }, &reaction.corrections);
                return;
            }
            Body::PingReq { target, nonce, address } => {
                self.on_ping_req(from, nonce, target, address);
            }
            Body::Ack { nonce } => self.on_ack(header.sender.id, nonce),
            Body::RelayedAck { nonce } => self.on_relayed_ack(nonce),
            Body::Nack { nonce } => self.on_nack(nonce),
            // A ping addressed to an earlier process at this address is ignored.
            Body::Ping { .. } | Body::Gossip | Body::Correction => {}
            Body::ExchangeRequest | Body::ExchangeReply => unreachable!("not a datagram"),
        }
        if reaction.needs_reply() {
            self.send_corrections(from, &reaction.corrections);
        }
    }

    pub(super) fn on_exchange(&mut self, packet: &Packet<'_>) {
        let sender = &packet.header.sender;
        if sender.id == self.local.id {
            self.on_duplicate(sender.address, packet);
            return;
        }
        // A joining node receives a list that every member already has, so it disseminates none of
        // it.
        let is_disseminated = self.roster.live_count() > 0;
        let reaction = self.receive(packet, Origin::List { is_disseminated });
        // Exchanges arrive over links.
        self.on_link_activity(sender.id);
        if packet.body == Body::ExchangeRequest {
            self.send_exchange(sender.address, Body::ExchangeReply, &reaction.corrections);
        } else if reaction.needs_reply() {
            self.send_corrections(sender.address, &reaction.corrections);
        }
    }

    /// Sends corrections in as many datagrams as needed, and always at least one.
    fn send_corrections(&mut self, to: SocketAddr, claims: &[Claim]) {
        assert!(claims.len() <= CLAIMS_MAX + 1, "one per received claim, and one for the header");
        if claims.is_empty() {
            // The header alone refutes the belief.
            self.send(to, Body::Correction, &[]);
        }
        for chunk in claims.chunks(self.claims_per_datagram()) {
            self.send(to, Body::Correction, chunk);
        }
    }

    /// Returns the number of maximum-size claims that fit into a datagram.
    fn claims_per_datagram(&self) -> usize {
        let head = Writer::new(&self.header(), Body::Correction, self.config.datagram_bytes_max);
        (self.config.datagram_bytes_max - head.finish().len()) / CLAIM_BYTES_MAX
    }

    /// Sends all live members and `corrections` over TCP.
    pub(super) fn send_exchange(&mut self, to: SocketAddr, body: Body, corrections: &[Claim]) {
        assert!(body.is_exchange());
        let mut writer = Writer::new(&self.header(), body, usize::MAX);
        for member in self.roster.live() {
            let fits = writer.push(&self.claim_about(*member));
            assert!(fits, "an exchange is not bounded by bytes");
        }
        for claim in corrections.iter().filter(|it| !it.member.state.is_live()).take(MEMBERS_MAX) {
            writer.push(claim);
        }
        self.stats.exchange_out_count += 1;
        self.outputs.push_back(SwimOutput::Exchange { to, bytes: writer.finish() });
    }

    /// Handles the claims and the header of a packet.
    fn receive(&mut self, packet: &Packet<'_>, origin: Origin) -> Reaction {
        let mut reaction = Reaction::default();
        self.receive_epoch(&packet.header);
        let sender = Claim::new(packet.header.sender);
        self.receive_claim(&sender, Origin::Direct, &mut reaction);
        for claim in packet.claims.iter() {
            if claim.member.id == self.local.id {
                reaction.is_accused |= self.receive_local_claim(&claim.member);
            } else if claim.member.id != sender.member.id {
                self.receive_claim(&claim, origin, &mut reaction);
            }
        }
        self.compare_live_digest(packet.header.live_digest);
        reaction
    }

    fn receive_epoch(&mut self, header: &Header) {
        if header.epoch > self.epoch.max(self.peer_epoch_max) {
            self.peer_epoch_max = header.epoch;
            let (from, epoch) = (header.sender.address, header.epoch);
            self.outputs.push_back(SwimOutput::Epoch { from, epoch });
        }
    }

    fn receive_claim(&mut self, claim: &Claim, origin: Origin, reaction: &mut Reaction) {
        let id = claim.member.id;
        assert_ne!(id, self.local.id);
        let Some(stored) = self.roster.rank(id) else {
            if claim.member.state.is_live() {
                self.apply_claim(claim, origin);
            }
            return;
        };
        let rank = claim.member.rank();
        if rank < stored {
            // Always correct a stale claim about the sender itself. Correct claims about others
            // only if they are dead or have left.
            let is_stale_alive = !stored.state.is_live() && claim.member.state.is_live();
            if is_stale_alive || origin == Origin::Direct {
                reaction.corrections.push(self.claim_about(stored.to_member(id)));
            }
            return;
        }
        if rank == stored {
            self.confirm(claim);
            return;
        }
        if self.roster.is_forgotten(id) && !claim.member.state.is_live() {
            self.roster.update_forgotten(&claim.member);
            return;
        }
        let is_death = claim.member.state == State::Dead;
        let is_unconfirmed = matches!(origin, Origin::List { .. }) || self.is_link_active(id);
        if is_death && stored.state.is_live() && is_unconfirmed {
            self.suspect_reported_dead(claim, origin);
        } else {
            self.apply_claim(claim, origin);
        }
    }

    /// Suspects a member that is live locally but reported dead, and notifies it.
    fn suspect_reported_dead(&mut self, claim: &Claim, origin: Origin) {
        let id = claim.member.id;
        let member = SwimMember { state: State::Suspect, ..claim.member };
        let stored = self.roster.rank(id).expect("the member is in the roster");
        if member.rank() > stored {
            self.apply_claim(&self.claim_about(member), origin);
        }
        if let Some(suspicion) = self.suspicions.get_mut(&id)
            && !suspicion.is_local
        {
            suspicion.is_local = true;
            self.send_claim_to(id);
        }
    }

    /// Adds a confirmation to a suspicion.
    fn confirm(&mut self, claim: &Claim) {
        let Some(suspicion) = self.suspicions.get_mut(&claim.member.id) else { return };
        if suspicion.confirm(claim.accuser) {
            self.updates.add(*claim);
        }
    }

    /// Suspects a live member that failed this node's probe.
    pub(super) fn suspect(&mut self, id: MemberId) {
        let Some(member) = self.roster.get(id).filter(|it| it.state.is_live()) else { return };
        let claim = Claim {
            member: SwimMember { state: State::Suspect, ..*member },
            accuser: self.local.id,
        };
        if member.state == State::Suspect {
            self.confirm(&claim);
        } else {
            self.apply_claim(&claim, Origin::Gossip);
        }
        let suspicion = self.suspicions.get_mut(&id).expect("the member is suspected");
        if self.config.is_lifeguard && !suspicion.is_local {
            suspicion.is_local = true;
            self.send_claim_to(id);
        }
        self.send_suspicion_by_link(id);
    }

    /// Sends the suspicion to the suspected member over its link. A reply on the link refutes it.
    fn send_suspicion_by_link(&mut self, id: MemberId) {
        self.suspicions.get_mut(&id).expect("the member is suspected").is_contacted = true;
        let address = self.roster.get(id).expect("a suspected member is in the roster").address;
        self.send_exchange(address, Body::ExchangeRequest, &[]);
    }

    /// Handles evidence that a member's process is running, even if its datagrams do not arrive.
    pub(super) fn on_link_activity(&mut self, id: MemberId) {
        if !self.roster.get(id).is_some_and(|it| it.state.is_live()) {
            return;
        }
        self.link_seen_at.insert(id, self.now);
        self.ack_probe_of(id);
        if let Some(suspicion) = self.suspicions.get_mut(&id) {
            suspicion.restart_timer(self.now);
        }
    }

    fn is_link_active(&self, id: MemberId) -> bool {
        let seen_at = self.link_seen_at.get(&id);
        seen_at.is_some_and(|at| *at + self.config.probe_interval > self.now)
    }

    /// Sends a member this node's claim about it.
    pub(super) fn send_claim_to(&mut self, id: MemberId) {
        let member = *self.roster.get(id).expect("the member is in the roster");
        let claim = self.claim_about(member);
        self.send(member.address, Body::Correction, &[claim]);
    }

    pub(super) fn expire_suspicions(&mut self) {
        let is_expired = |it: &Suspicion| it.deadline(&self.config) <= self.now;
        let expired =
            self.suspicions.iter().filter_map(|(id, state)| is_expired(state).then_some(*id));
        for id in expired.collect::<Vec<_>>() {
            let suspicion = self.suspicions.get_mut(&id).expect("the member is suspected");
            if !suspicion.is_contacted {
                // The members that suspect it may just be missing its datagrams.
                suspicion.postpone(self.config.probe_interval);
                self.send_suspicion_by_link(id);
                continue;
            }
            let member = self.roster.get(id).expect("a suspected member is in the roster");
            assert_eq!(member.state, State::Suspect);
            let dead = SwimMember { state: State::Dead, ..*member };
            self.apply_claim(&self.claim_about(dead), Origin::Gossip);
        }
    }

    /// Stores a claim that is newer than the known one and queues it for dissemination.
    fn apply_claim(&mut self, claim: &Claim, origin: Origin) {
        let Claim { member, accuser } = *claim;
        let is_new = self.roster.get(member.id).is_none();
        if is_new {
            match self.roster.evict_if_full() {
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
        self.roster.upsert(member, forget_at, &mut self.rng);
        if !member.state.is_live() {
            self.link_seen_at.remove(&member.id);
        }
        if member.state == State::Suspect {
            self.stats.suspicion_count += 1;
            let suspicion = Suspicion::new(&self.config, self.now, self.cluster_size(), accuser);
            self.suspicions.insert(member.id, suspicion);
        }
        if !is_new || origin != (Origin::List { is_disseminated: false }) {
            self.updates.add(*claim);
        }
        self.outputs.push_back(SwimOutput::Changed(member));
    }

    /// Handles a claim about this node. Returns true if the claim is wrong and the sender must be
    /// corrected.
    fn receive_local_claim(&mut self, claim: &SwimMember) -> bool {
        let (claimed, local) = (claim.rank(), self.local_member.rank());
        if claimed.process > local.process && claim.address != self.local.address {
            self.check_duplicate(claim);
            return false;
        }
        if claimed.process < local.process {
            if claim.state.is_live() && claim.address != self.local.address {
                self.check_duplicate(claim);
            }
            return true;
        }
        if claimed > local {
            self.refute(claim);
        }
        claim.state != State::Alive
    }

    /// Refutes a claim about this node by raising its own rank above the claim's.
    pub(super) fn refute(&mut self, claim: &SwimMember) {
        let is_other_process = claim.rank().process != self.local_member.rank().process;
        match claim.incarnation.checked_add(1) {
            Some(incarnation) if !is_other_process => self.local_member.incarnation = incarnation,
            // An earlier run had a fast clock, or the incarnation numbers are exhausted.
            _ if claim.run < RUN_MAX => {
                self.local_member.run = claim.run + 1;
                self.local_member.incarnation = 0;
            }
            // A forged claim with the maximum run. Only a higher incarnation can supersede it.
            _ => {
                self.local_member.run = RUN_MAX;
                self.local_member.incarnation = claim.incarnation.saturating_add(1);
            }
        }
        self.stats.refutation_count += 1;
        if claim.state == State::Suspect {
            self.raise_health_multiplier(1);
        }
        self.updates.add(Claim::new(self.local_member));
    }
}
