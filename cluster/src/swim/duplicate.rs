//! Detects another process with this node's identity.
//!
//! Usually the other process is gone: this node was restarted, perhaps at another address, and
//! claims about its earlier run still circulate. But after a copy of a data directory, or a second
//! start on the same one, two processes live. To find out, this node pings the other address:
//!
//! - The other process answers. The one that started later reports [`SwimOutput::Conflict`], whatever
//!   runs the two have reached; the one that started earlier does nothing.
//! - No answer comes after several tries. If the other process started later, it is gone, and this node
//!   goes above the other's run to be a member again. If the other started earlier, there is nothing to do.
//!
//! The earlier process asks, too, and the later one learns of it by that ping: members that know the
//! later process tell the earlier one about it, but not the other way round. Soon they gossip with the
//! later one only. So the driver also reports the address of any process that has this node's key.

use std::net::SocketAddr;

use super::member::{Member, State};
use super::packet::{Body, Packet};
use super::{Swim, SwimOutput};
use crate::time::Instant;

/// Unanswered pings before the other process counts as gone.
const TRIES_MAX: u32 = 5;

/// A question to another process, asked now or lately.
#[derive(Debug)]
pub(super) struct Check {
    other: Member,
    nonce: u64,
    try_count: u32,
    is_answered: bool,
    next_at: Instant,
}

impl Check {
    pub(super) const fn timeout(&self) -> Option<Instant> {
        Some(self.next_at)
    }
}

impl Swim {
    /// Asks the other process whether it lives, unless a question is already under way.
    pub(super) fn doubt_duplicate(&mut self, other: &Member) {
        assert_eq!(other.id, self.own.id);
        assert_ne!(other.address, self.own.address);
        if let Some(check) = &mut self.duplicate
            && check.other.address == other.address
        {
            check.other.run = check.other.run.max(other.run);
            return;
        }
        if self.duplicate.is_none() {
            let nonce = self.rng.u64(..);
            let other = *other;
            let next_at = self.now;
            self.duplicate =
                Some(Check { other, nonce, try_count: 0, is_answered: false, next_at });
            self.run_duplicate_check();
        }
    }

    /// As [`Swim::doubt_duplicate`], for a process of which only the address is known.
    pub(super) fn suspect_duplicate(&mut self, address: SocketAddr) {
        if address != self.own.address && self.me.state == State::Alive {
            let (id, state) = (self.own.id, State::Alive);
            // Run 0 is below all others, so this node never goes above it.
            self.doubt_duplicate(&Member { id, address, state, incarnation: 0, run: 0 });
        }
    }

    pub(super) fn run_duplicate_check(&mut self) {
        let Some(check) = self.duplicate.as_mut().filter(|it| it.next_at <= self.now) else {
            return;
        };
        if check.is_answered || check.try_count > TRIES_MAX {
            // The question is settled: later claims may start another.
            self.duplicate = None;
            return;
        }
        check.try_count += 1;
        if check.try_count <= TRIES_MAX {
            check.next_at = self.now + self.config.probe_timeout;
            let (to, nonce) = (check.other.address, check.nonce);
            self.send(to, Body::Ping { target: self.own.id, nonce }, &[]);
            return;
        }
        let other = check.other;
        check.next_at = self.now + self.config.seed_retry_max;
        if other.rank().process > self.me.rank().process {
            self.outdo(&other);
        }
    }

    /// Handles a packet with this node's own identity.
    pub(super) fn on_duplicate(&mut self, from: SocketAddr, packet: &Packet) {
        let header = &packet.header;
        let other = (header.started, header.sender.address);
        let mine = (self.own.run, self.own.address);
        if other == mine {
            // The node's own packet: a seed is another address of this node.
            return;
        }
        match packet.body {
            Body::Ping { target, nonce } if target == self.own.id => {
                self.send(from, Body::Ack { nonce }, &[]);
            }
            Body::Ack { nonce } => {
                let Some(check) = self.duplicate.as_mut().filter(|it| it.nonce == nonce) else {
                    return;
                };
                if check.is_answered {
                    return;
                }
                check.is_answered = true;
                check.next_at = self.now + self.config.seed_retry_max;
                if other < mine {
                    let address = header.sender.address;
                    self.outputs.push_back(SwimOutput::Conflict { address });
                }
                return;
            }
            _ => {}
        }
        if header.sender.address != self.own.address {
            self.doubt_duplicate(&header.sender);
        }
    }
}
