//! Detects another process with this node's identity.
//!
//! Usually the other process no longer exists: this node was restarted, possibly at another
//! address, and claims about its earlier run are still circulating. If a data directory was copied
//! or started twice, however, two processes are alive. To find out, this node pings the other
//! address:
//!
//! - If the other process replies, the one that started later reports [`SwimOutput::Conflict`],
//!   regardless of their current run numbers. The one that started earlier does nothing.
//! - If several pings go unanswered, the other process is gone. If it had started later, this node
//!   raises its run above the other's in order to rejoin. Otherwise nothing needs to be done.
//!
//! The earlier process also sends this ping, which is how the later one learns of it: members that
//! know the later process notify the earlier one, but not the reverse, and soon gossip only with
//! the later one. For that reason the driver also reports the address of any process that holds
//! this node's key.

use std::net::SocketAddr;

use super::member::{State, SwimMember};
use super::packet::{Body, Packet};
use super::{Swim, SwimOutput};
use crate::model::time::Instant;

/// Number of unanswered pings after which the other process is considered gone.
const PING_COUNT_MAX: u32 = 5;

/// A current or recent liveness check of the other process.
#[derive(Debug)]
pub(super) struct DuplicateCheck {
    other: SwimMember,
    nonce: u64,
    phase: Phase,
    pub(super) next_at: Instant,
}

/// A check outlives its result by one `seed_retry_max`, which limits how often checks start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Pinging { sent_count: u32 },
    Acked,
    Unanswered,
}

impl Swim {
    /// Checks whether the other process is alive, unless a check is already in progress.
    pub(super) fn check_duplicate(&mut self, other: &SwimMember) {
        assert_eq!(other.id, self.local.id);
        assert_ne!(other.address, self.local.address);
        if let Some(check) = &mut self.duplicate {
            if check.other.address == other.address {
                check.other.run = check.other.run.max(other.run);
            }
            return;
        }
        let nonce = self.rng.u64(..);
        let phase = Phase::Pinging { sent_count: 0 };
        self.duplicate = Some(DuplicateCheck { other: *other, nonce, phase, next_at: self.now });
        self.run_duplicate_check();
    }

    /// Like [`Swim::check_duplicate`], for a process of which only the address is known.
    pub(super) fn suspect_duplicate(&mut self, address: SocketAddr) {
        if address != self.local.address && self.local_member.state == State::Alive {
            let (id, state) = (self.local.id, State::Alive);
            // Run 0 is below every real run, so this node never has to supersede it.
            self.check_duplicate(&SwimMember { id, address, state, incarnation: 0, run: 0 });
        }
    }

    pub(super) fn run_duplicate_check(&mut self) {
        let Some(check) = self.duplicate.as_mut().filter(|it| it.next_at <= self.now) else {
            return;
        };
        let DuplicateCheck { other, nonce, .. } = *check;
        match check.phase {
            Phase::Pinging { sent_count } if sent_count < PING_COUNT_MAX => {
                check.phase = Phase::Pinging { sent_count: sent_count + 1 };
                check.next_at = self.now + self.config.probe_timeout;
                self.send(other.address, Body::Ping { target: self.local.id, nonce }, &[]);
            }
            Phase::Pinging { .. } => {
                check.phase = Phase::Unanswered;
                check.next_at = self.now + self.config.seed_retry_max;
                if other.rank().process > self.local_member.rank().process {
                    self.refute(&other);
                }
            }
            Phase::Acked | Phase::Unanswered => self.duplicate = None,
        }
    }

    /// Handles a packet with this node's own identity.
    pub(super) fn on_duplicate(&mut self, from: SocketAddr, packet: &Packet<'_>) {
        let header = &packet.header;
        // The address breaks the tie between processes that started in the same millisecond.
        let other = (header.started_ms, header.sender.address);
        let local = (self.local.started_ms, self.local.address);
        if other == local {
            // This node's own packet: one of the seeds is another address of this node.
            return;
        }
        match packet.body {
            Body::Ping { target, nonce } if target == self.local.id => {
                self.send(from, Body::Ack { nonce }, &[]);
            }
            Body::Ack { nonce } => {
                let Some(check) = &mut self.duplicate else { return };
                if check.nonce != nonce || check.phase == Phase::Acked {
                    return;
                }
                check.phase = Phase::Acked;
                check.next_at = self.now + self.config.seed_retry_max;
                if other < local {
                    let address = header.sender.address;
                    self.outputs.push_back(SwimOutput::Conflict { address });
                }
                return;
            }
            _ => {}
        }
        if header.sender.address != self.local.address {
            self.check_duplicate(&header.sender);
        }
    }
}
