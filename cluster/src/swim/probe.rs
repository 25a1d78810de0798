//! The failure detector: this node's own probes, one member at a time, and indirect probes for
//! other members.
//!
//! ```text
//! 0               probe_timeout                          probe_interval
//! ping ---------- ping again, and ping-req to others --- suspect
//! ```
//!
//! Both durations scale with the local health multiplier, so a node that misses more acks than
//! others allows more time before it suspects anyone. A failed probe counts against this node's
//! health only if the members asked to probe indirectly do not reply either, because their nacks
//! would show that packets reach this node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::member::SwimMember;
use super::packet::Body;
use super::{State, Swim};
use crate::model::MemberId;
use crate::model::time::Instant;

/// Maximum number of indirect probes in flight for other members. Further requests are ignored.
const RELAYS_MAX: usize = 256;

/// The probes that this node has in flight.
#[derive(Debug)]
pub(super) struct Probes {
    next_at: Instant,
    pending: Option<Probe>,
    /// Keyed by the nonce of this node's ping to the target.
    relays: BTreeMap<u64, Relay>,
    /// The dead member that was probed most recently, and the nonce of that probe.
    dead_probe: Option<(MemberId, u64)>,
}

/// This node's own probe in the current protocol period.
#[derive(Debug)]
struct Probe {
    target: MemberId,
    nonce: u64,
    /// Time at which to send ping-reqs; `None` once they have been sent.
    indirect_at: Option<Instant>,
    ping_req_count: u32,
    nack_count: u32,
    is_acked: bool,
}

/// An indirect probe on behalf of another member.
#[derive(Debug)]
struct Relay {
    requester: SocketAddr,
    requester_nonce: u64,
    target: MemberId,
    expires_at: Instant,
}

impl Probes {
    pub(super) const fn new(next_at: Instant) -> Self {
        Self { next_at, pending: None, relays: BTreeMap::new(), dead_probe: None }
    }

    pub(super) fn timeout(&self, has_live_peer: bool) -> Option<Instant> {
        let next_at = (has_live_peer || self.pending.is_some()).then_some(self.next_at);
        let indirect_at = self.pending.as_ref().and_then(|it| it.indirect_at);
        let relay_at = self.relays.values().map(|it| it.expires_at).min();
        [next_at, indirect_at, relay_at].into_iter().flatten().min()
    }
}

impl Swim {
    fn scaled_by_health(&self, time: Duration) -> Duration {
        time * (self.health_multiplier + 1)
    }

    pub(super) fn run_probes(&mut self) {
        self.expire_relays();
        let is_overdue = |it: &Probe| it.indirect_at.is_some_and(|at| at <= self.now);
        if self.probes.pending.as_ref().is_some_and(is_overdue) {
            self.probe_indirectly();
        }
        if self.probes.next_at > self.now {
            return;
        }
        self.finish_probe();
        self.start_probe();
    }

    fn start_probe(&mut self) {
        assert!(self.probes.pending.is_none());
        self.probes.next_at = self.now + self.scaled_by_health(self.config.probe_interval);
        let Some(target) = self.roster.next_in_round(&mut self.rng) else { return };
        self.stats.probe_count += 1;
        let nonce = self.rng.u64(..);
        self.probes.pending = Some(Probe {
            target: target.id,
            nonce,
            indirect_at: Some(self.now + self.scaled_by_health(self.config.probe_timeout)),
            ping_req_count: 0,
            nack_count: 0,
            is_acked: false,
        });
        self.send_to(&target, Body::Ping { target: target.id, nonce });
    }

    fn probe_indirectly(&mut self) {
        let pending = self.probes.pending.as_mut().expect("a probe is in flight");
        pending.indirect_at = None;
        let (id, nonce) = (pending.target, pending.nonce);
        let Some(target) = self.roster.get(id).copied() else { return };
        self.send_to(&target, Body::Ping { target: id, nonce });
        let others = self.roster.sample(self.config.indirect_probe_count, id, &mut self.rng);
        let mut ping_req_count = 0;
        for other in others.iter().filter(|it| it.state == State::Alive) {
            ping_req_count += 1;
            let address = target.address;
            self.send_to(other, Body::PingReq { target: id, nonce, address });
        }
        let pending = self.probes.pending.as_mut().expect("a probe is in flight");
        pending.ping_req_count = ping_req_count;
    }

    fn finish_probe(&mut self) {
        let Some(pending) = self.probes.pending.take() else { return };
        if pending.is_acked {
            return;
        }
        self.stats.failed_probe_count += 1;
        let Probe { ping_req_count, nack_count, .. } = pending;
        assert!(nack_count <= ping_req_count);
        let missed = if ping_req_count == 0 { 1 } else { ping_req_count - nack_count };
        self.raise_health_multiplier(missed);
        self.suspect(pending.target);
    }

    pub(super) fn on_ack(&mut self, from: MemberId, nonce: u64) {
        if self.probes.pending.as_ref().is_some_and(|it| it.nonce == nonce && it.target == from) {
            self.on_probe_acked();
        } else if self.probes.relays.get(&nonce).is_some_and(|it| it.target == from) {
            let relay = self.probes.relays.remove(&nonce).expect("the relay is open");
            self.send(relay.requester, Body::RelayedAck { nonce: relay.requester_nonce }, &[]);
        } else if self.probes.dead_probe == Some((from, nonce)) {
            // The member is back, possibly along with its whole side of a partition.
            self.probes.dead_probe = None;
            if let Some(member) = self.roster.get(from).copied() {
                self.send_exchange(member.address, Body::ExchangeRequest, &[]);
            }
        }
    }

    pub(super) fn on_relayed_ack(&mut self, nonce: u64) {
        if self.probes.pending.as_ref().is_some_and(|it| it.nonce == nonce) {
            self.on_probe_acked();
        }
    }

    pub(super) fn on_nack(&mut self, nonce: u64) {
        if let Some(pending) = self.probes.pending.as_mut().filter(|it| it.nonce == nonce) {
            pending.nack_count = (pending.nack_count + 1).min(pending.ping_req_count);
        }
    }

    /// Completes a pending probe of this member, because it was heard from over its link.
    pub(super) fn ack_probe_of(&mut self, id: MemberId) {
        if self.probes.pending.as_ref().is_some_and(|it| it.target == id) {
            self.on_probe_acked();
        }
    }

    fn on_probe_acked(&mut self) {
        let pending = self.probes.pending.as_mut().expect("a probe is in flight");
        pending.indirect_at = None;
        if !pending.is_acked {
            pending.is_acked = true;
            self.health_multiplier = self.health_multiplier.saturating_sub(1);
        }
    }

    /// Handles a ping-req: probes `target` on behalf of a node that received no ack from it.
    pub(super) fn on_ping_req(
        &mut self,
        requester: SocketAddr,
        requester_nonce: u64,
        target: MemberId,
        address: SocketAddr,
    ) {
        if target == self.local.id || self.probes.relays.len() >= RELAYS_MAX {
            return;
        }
        let nonce = self.rng.u64(..);
        // The requester waits only until its protocol period ends, so a nack must arrive before
        // then.
        let expires_at = self.now + self.config.probe_timeout * 4 / 5;
        let relay = Relay { requester, requester_nonce, target, expires_at };
        self.probes.relays.insert(nonce, relay);
        self.send(address, Body::Ping { target, nonce }, &[]);
    }

    fn expire_relays(&mut self) {
        let expired = self.probes.relays.iter().filter(|(_, relay)| relay.expires_at <= self.now);
        let nonces = expired.map(|(nonce, _)| *nonce);
        for nonce in nonces.collect::<Vec<_>>() {
            let relay = self.probes.relays.remove(&nonce).expect("the relay is open");
            if self.config.is_lifeguard {
                self.send(relay.requester, Body::Nack { nonce: relay.requester_nonce }, &[]);
            }
        }
    }

    /// Probes a dead member to detect whether it has returned.
    pub(super) fn probe_dead(&mut self, member: &SwimMember) {
        assert_eq!(member.state, State::Dead);
        let nonce = self.rng.u64(..);
        self.probes.dead_probe = Some((member.id, nonce));
        self.send_to(member, Body::Ping { target: member.id, nonce });
    }
}
