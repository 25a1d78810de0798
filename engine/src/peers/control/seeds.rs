//! The seeds through which a node joins: IP addresses, and host names that are resolved
//! periodically.
//!
//! Resolving a name can take seconds, so each name has its own resolver thread, which blocks
//! neither a core nor another name.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use gridkv_cluster::Instant;
use gridkv_cluster::model::endpoint::Endpoint;

use crate::peers::control;
use crate::runtime::node::Node;

/// Resolution intervals while the node is searching for peers, and after it has found some.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of addresses tried per name.
const ADDRESS_COUNT_MAX: usize = 32;

struct Seed {
    endpoint: Endpoint,
    /// The known addresses. Empty for a name that has not been resolved yet.
    addresses: Vec<SocketAddr>,
    /// Wakes the resolver thread, if the seed is a host name.
    resolver: Option<Sender<()>>,
    has_logged_failure: bool,
}

/// The configured seeds and their resolved addresses.
pub(crate) struct Seeds {
    seeds: Vec<Seed>,
    /// The time of the next resolution, or `None` if there are no host names.
    resolve_at: Option<Instant>,
}

impl Seeds {
    pub(crate) fn new(endpoints: &[Endpoint]) -> Self {
        let seeds = endpoints.iter().map(|endpoint| Seed {
            endpoint: endpoint.clone(),
            addresses: endpoint.address().into_iter().collect(),
            resolver: None,
            has_logged_failure: false,
        });
        let has_host_name = endpoints.iter().any(|endpoint| endpoint.address().is_none());
        Self { seeds: seeds.collect(), resolve_at: has_host_name.then_some(Instant::ZERO) }
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.seeds.iter().flat_map(|seed| seed.addresses.iter().copied()).collect()
    }

    pub(super) const fn resolve_at(&self) -> Option<Instant> {
        self.resolve_at
    }

    /// Starts resolving the host names if that is due. The results are posted to the control core.
    pub(crate) fn tick(&mut self, now: Instant, node: &Arc<Node>, needs_seeds: bool) {
        if self.resolve_at.is_none_or(|due_at| now < due_at) {
            return;
        }
        self.resolve_at =
            Some(now + if needs_seeds { DISCOVERY_INTERVAL } else { REFRESH_INTERVAL });
        for (index, seed) in self.seeds.iter_mut().enumerate() {
            if seed.endpoint.address().is_some() {
                continue;
            }
            let start = || start_resolver(index, seed.endpoint.clone(), Arc::downgrade(node));
            let resolver = seed.resolver.get_or_insert_with(start);
            // A busy resolver needs no second request.
            let _ = resolver.try_send(());
        }
    }

    /// Brings the next resolution forward to the interval used while searching for peers.
    pub(super) fn resolve_soon(&mut self, now: Instant) {
        self.resolve_at = self.resolve_at.map(|due_at| due_at.min(now + DISCOVERY_INTERVAL));
    }

    /// Stores the resolved addresses of a name. If they changed, returns the addresses of all
    /// seeds.
    pub(super) fn on_resolved(
        &mut self,
        index: usize,
        resolution: Result<Vec<SocketAddr>, String>,
    ) -> Option<Vec<SocketAddr>> {
        let seed = &mut self.seeds[index];
        let mut addresses = match resolution {
            Ok(addresses) if !addresses.is_empty() => addresses,
            resolution => {
                // Keep using the previous addresses.
                if !std::mem::replace(&mut seed.has_logged_failure, true) {
                    let why = resolution.err().unwrap_or_else(|| "it has no address".to_owned());
                    tracing::warn!(seed = %seed.endpoint, why, "cannot resolve seed host name");
                }
                return None;
            }
        };
        seed.has_logged_failure = false;
        // A DNS server may return them in a different order each time.
        addresses.sort_unstable();
        addresses.dedup();
        addresses.truncate(ADDRESS_COUNT_MAX);
        if seed.addresses == addresses {
            return None;
        }
        tracing::info!(seed = %seed.endpoint, ?addresses, "resolved seed host name");
        seed.addresses = addresses;
        Some(self.addresses())
    }
}

/// Resolves a host name with the system resolver. May block for seconds.
pub(crate) fn resolve(endpoint: &Endpoint) -> io::Result<Vec<SocketAddr>> {
    Ok((endpoint.host.as_str(), endpoint.port).to_socket_addrs()?.collect())
}

/// Starts the resolver thread for a name. It exits when the seeds are dropped, and is not joined
/// because it may still be resolving.
fn start_resolver(index: usize, endpoint: Endpoint, node: Weak<Node>) -> Sender<()> {
    let (sender, receiver) = bounded(1);
    let run = move || run_resolver(index, &endpoint, &node, &receiver);
    let thread = std::thread::Builder::new().name("gridkv-resolver".to_owned()).spawn(run);
    if let Err(error) = thread {
        tracing::warn!(%error, "cannot start the resolver thread");
    }
    sender
}

fn run_resolver(index: usize, endpoint: &Endpoint, node: &Weak<Node>, requests: &Receiver<()>) {
    while requests.recv().is_ok() {
        let resolution = resolve(endpoint).map_err(|error| error.to_string());
        let Some(node) = node.upgrade() else { return };
        // If the mailbox is full, the result is dropped and the name is resolved again later.
        control::try_post(&node, move |host| host.on_seed_resolved(index, resolution));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(hosts: &[u8]) -> Vec<SocketAddr> {
        hosts.iter().map(|host| SocketAddr::from(([10, 0, 0, *host], 7_380))).collect()
    }

    /// Every address of a name is a seed, and the last addresses are kept when resolution fails.
    #[test]
    fn seed_name_keeps_its_last_resolved_addresses() {
        let endpoints = ["10.0.0.9:7380", "nodes.example:7380"].map(|it| it.parse().unwrap());
        let mut seeds = Seeds::new(&endpoints);
        assert_eq!(seeds.addresses(), addresses(&[9]));
        assert_eq!(seeds.resolve_at(), Some(Instant::ZERO));
        let failed = || Err("no such name".to_owned());
        assert_eq!(seeds.on_resolved(1, failed()), None);
        assert_eq!(seeds.on_resolved(1, Ok(addresses(&[2, 1, 2]))), Some(addresses(&[9, 1, 2])));
        // The same addresses in a different order are not a change.
        assert_eq!(seeds.on_resolved(1, Ok(addresses(&[1, 2]))), None);
        assert_eq!(seeds.on_resolved(1, failed()), None);
        assert_eq!(seeds.on_resolved(1, Ok(Vec::new())), None);
        assert_eq!(seeds.addresses(), addresses(&[9, 1, 2]));
        assert_eq!(seeds.on_resolved(1, Ok(addresses(&[3]))), Some(addresses(&[9, 3])));
    }

    #[test]
    fn addresses_need_no_resolver() {
        let seeds = Seeds::new(&["10.0.0.9:7380".parse().unwrap()]);
        assert_eq!(seeds.resolve_at(), None);
    }
}
