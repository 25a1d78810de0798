//! Logs unreachable and rejected peers, once per problem until it is resolved.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use gridkv_cluster::topology::is_placeholder_address;
use gridkv_cluster::wire::preamble::CONTROL;

use super::Link;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Problem {
    Unreachable,
    Refused,
}

/// Maximum number of remembered problems. Further problems are not logged.
const LOGGED_COUNT_MAX: usize = 256;

/// The peer problems that have been logged and are not yet resolved.
#[derive(Debug, Default)]
pub(super) struct LinkLog {
    logged: BTreeSet<(SocketAddr, Problem)>,
    /// The latest problem with a dialled peer, until a connection to it succeeds.
    last_problem: Option<(SocketAddr, String)>,
}

impl LinkLog {
    /// Logs why a peer is unreachable, once until it is reachable again.
    pub(super) fn on_failure(&mut self, link: &Link, why: &str) {
        let Some(target) = link.target else { return };
        self.last_problem = Some((target.address, why.to_owned()));
        // A shard link is redialled promptly and its first failure may be just a restart. Control
        // links are discarded on failure, so they have no failure count.
        let should_log = link.failure_count > 0 || (target.shard == CONTROL && !link.is_open());
        let should_log = should_log && !is_placeholder_address(target.address);
        if should_log && self.record(target.address, Problem::Unreachable) {
            tracing::warn!(address = %target.address, why, "peer is unreachable");
        }
    }

    /// Logs why a handshake failed, once per address until a handshake succeeds.
    pub(super) fn on_refusal(&mut self, link: &Link, why: &str) {
        // Accepted connections come from ephemeral ports, so only the IP address is used.
        let address =
            link.target.map_or_else(|| SocketAddr::new(link.address.ip(), 0), |it| it.address);
        if !self.record(address, Problem::Refused) {
            return;
        }
        if let Some(target) = link.target {
            self.last_problem = Some((target.address, why.to_owned()));
            tracing::warn!(%address, why, "handshake with peer failed");
        } else {
            tracing::warn!(from = %address.ip(), why, "refused a connection to the cluster port");
        }
    }

    /// Called when a handshake has succeeded.
    pub(super) fn on_connected(&mut self, address: SocketAddr) {
        self.logged.retain(|(peer, _)| *peer != address);
        self.last_problem.take_if(|(peer, _)| *peer == address);
    }

    pub(crate) fn last_problem(&self) -> Option<String> {
        self.last_problem.as_ref().map(|(address, why)| format!("{address}: {why}"))
    }

    /// Records a problem. Returns true if it should be logged.
    fn record(&mut self, address: SocketAddr, problem: Problem) -> bool {
        self.logged.len() < LOGGED_COUNT_MAX && self.logged.insert((address, problem))
    }
}
