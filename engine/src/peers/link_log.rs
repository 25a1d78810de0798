//! Log messages about peers that cannot be reached, or are refused: one for each trouble until it is over.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use gridkv_cluster::topology::is_nowhere;
use gridkv_cluster::wire::preamble::CONTROL;

use super::link::Link;

/// A problem with a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Trouble {
    Unreachable,
    Refused,
}

/// Largest number of troubles that are remembered: beyond it nothing more is logged.
const TOLD_COUNT_MAX: usize = 256;

/// Troubles with peers that were logged, until they are over.
#[derive(Debug, Default)]
pub(super) struct LinkLog {
    told: BTreeSet<(SocketAddr, Trouble)>,
    /// The latest one with a peer that this node tries to reach, until that succeeds.
    latest: Option<(SocketAddr, String)>,
}

impl LinkLog {
    /// Logs why a peer cannot be reached, once until it can be reached again.
    pub(super) fn on_failure(&mut self, link: &Link, why: &str) {
        let Some(target) = link.target else { return };
        self.latest = Some((target.address, why.to_owned()));
        // A shard's link is dialled again at once, and the first failure may be a restart. Other
        // links are not kept, and do not count their failures.
        let is_news = link.failures > 0 || target.shard == CONTROL && !link.is_open();
        let is_news = is_news && !is_nowhere(target.address);
        if is_news && self.note(target.address, Trouble::Unreachable) {
            tracing::warn!(address = %target.address, why, "a peer cannot be reached");
        }
    }

    /// Logs why a handshake has failed, once for each address until a handshake succeeds.
    pub(super) fn on_refusal(&mut self, link: &Link, why: &str) {
        // Accepted connections have another port each time, so only their IP address counts.
        let address =
            link.target.map_or_else(|| SocketAddr::new(link.address.ip(), 0), |it| it.address);
        if !self.note(address, Trouble::Refused) {
            return;
        }
        if let Some(target) = link.target {
            self.latest = Some((target.address, why.to_owned()));
            tracing::warn!(%address, why, "a peer and this node do not agree to talk");
        } else {
            tracing::warn!(from = %address.ip(), why, "refused a connection to the cluster port");
        }
    }

    /// Called when a handshake has succeeded.
    pub(super) fn forget(&mut self, address: SocketAddr) {
        self.told.retain(|(it, _)| *it != address);
        self.latest.take_if(|(it, _)| *it == address);
    }

    /// The latest problem with a peer that this node tries to reach.
    pub(super) fn latest(&self) -> Option<String> {
        self.latest.as_ref().map(|(address, why)| format!("{address}: {why}"))
    }

    /// Remembers a logged trouble. Returns whether it is new.
    fn note(&mut self, address: SocketAddr, what: Trouble) -> bool {
        self.told.len() < TOLD_COUNT_MAX && self.told.insert((address, what))
    }
}
