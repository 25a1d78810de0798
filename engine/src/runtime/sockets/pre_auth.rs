//! Admission control for unauthenticated connections.
//!
//! Anyone can open a connection. All listeners of a node apply the same rules, so that
//! unauthenticated connections cannot lock out legitimate peers:
//!
//! - A new connection is always admitted. If the listener is full, the oldest connection from the
//!   address with the most connections is evicted. An address with many connections therefore only
//!   evicts its own.
//! - One address may have [`Rules::count_per_address`] connections. An IPv6 address
//!   counts as its /64 network, because a single machine may own all of it.
//! - Known addresses have a separate pool of the same size, which other addresses cannot use.
//! - A connection must authenticate within [`Rules::auth_timeout`]. If the listener is
//!   more than half full, a connection that has sent nothing is evicted after
//!   [`Rules::first_bytes_timeout`].
//!
//! This type has no sockets and no clock: the caller closes the connections that it returns.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Add;
use std::time::Duration;

/// Minimum interval between two reports of evicted connections.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The limits of a listener.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// Maximum number of connections in each of the two pools (unknown and known addresses).
    pub(crate) count_max: usize,
    /// Maximum number of connections from one address.
    pub(crate) count_per_address: usize,
    /// Timeout for the first bytes when the listener is more than half full.
    pub(crate) first_bytes_timeout: Duration,
    pub(crate) auth_timeout: Duration,
}

/// The source of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    /// `None` for a local process that has no IP address.
    pub(crate) address: Option<IpAddr>,
    /// True if the address belongs to a legitimate peer.
    pub(crate) is_known: bool,
}

/// A group of addresses that count as one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Network(u128);

impl Network {
    fn of(address: Option<IpAddr>) -> Self {
        match address.map(|it| it.to_canonical()) {
            None => Self(0),
            Some(IpAddr::V4(ip)) => Self(ip.to_ipv6_mapped().to_bits()),
            Some(IpAddr::V6(ip)) => Self(ip.to_bits() >> 64 << 64),
        }
    }
}

#[derive(Debug)]
struct UnidentifiedPeer<T> {
    network: Network,
    is_known: bool,
    /// Sequence number, in order of admission.
    number: u64,
    admitted_at: T,
}

/// The unauthenticated connections of a listener, by the caller's key `K`. `T` is its instant type.
#[derive(Debug)]
pub(crate) struct UnidentifiedPeers<K, T> {
    pub(crate) rules: Rules,
    all: BTreeMap<K, UnidentifiedPeer<T>>,
    by_age: BTreeMap<u64, K>,
    /// The connections that have sent nothing, oldest first.
    silent: BTreeMap<u64, K>,
    /// The pool for unknown addresses, then the pool for known addresses.
    pools: [Pool<K>; 2],
    next_number: u64,
    evicted_count: u64,
    unreported_count: u64,
    may_report_at: Option<T>,
}

/// A pool of connections, grouped by network.
#[derive(Debug)]
struct Pool<K> {
    len: usize,
    by_network: BTreeMap<Network, BTreeMap<u64, K>>,
    /// For each network, its connection count and the sequence number of its oldest connection. The
    /// last entry is the network with the most connections; ties go to the one with the oldest
    /// connection.
    fullest: BTreeSet<(usize, Reverse<u64>, Network)>,
}

impl<K: Copy + Ord, T: Copy + Ord + Add<Duration, Output = T>> UnidentifiedPeers<K, T> {
    pub(crate) fn new(rules: Rules) -> Self {
        let pools = || Pool { len: 0, by_network: BTreeMap::new(), fullest: BTreeSet::new() };
        Self {
            rules,
            all: BTreeMap::new(),
            by_age: BTreeMap::new(),
            silent: BTreeMap::new(),
            pools: [pools(), pools()],
            next_number: 0,
            evicted_count: 0,
            unreported_count: 0,
            may_report_at: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    pub(crate) const fn evicted_count(&self) -> u64 {
        self.evicted_count
    }

    /// Admits a new connection. Returns the connections evicted to make space for it.
    pub(crate) fn admit(&mut self, now: T, key: K, origin: Origin) -> Vec<K> {
        let network = Network::of(origin.address);
        let mut evicted = Vec::new();
        while let Some(key) = self.eviction_candidate(network, origin.is_known) {
            self.remove(key);
            evicted.push(key);
        }
        self.count_evictions(evicted.len());
        let (number, is_known) = (self.next_number, origin.is_known);
        self.next_number += 1;
        let previous =
            self.all.insert(key, UnidentifiedPeer { network, is_known, number, admitted_at: now });
        assert!(previous.is_none(), "a connection is admitted only once");
        self.by_age.insert(number, key);
        self.silent.insert(number, key);
        self.pools[usize::from(is_known)]
            .change(network, |connections| connections.insert(number, key).is_none());
        evicted
    }

    /// Returns the connection to evict before another one from this network can be admitted, if
    /// any.
    fn eviction_candidate(&self, network: Network, is_known: bool) -> Option<K> {
        let pools = &self.pools[usize::from(is_known)];
        let same_network = pools.by_network.get(&network);
        let network_count = same_network.map_or(0, BTreeMap::len);
        let (count_highest, _, fullest) = *pools.fullest.last()?;
        let network = if network_count >= self.rules.count_per_address.max(1) {
            network
        } else if pools.len < self.rules.count_max.max(1) {
            return None;
        } else if network_count >= count_highest {
            network
        } else {
            fullest
        };
        pools.by_network[&network].first_key_value().map(|(_, key)| *key)
    }

    /// Evicts and returns the oldest connection from the unknown address that has the most
    /// connections.
    pub(crate) fn evict_one(&mut self) -> Option<K> {
        let pools = &self.pools[0];
        let (_, _, fullest) = pools.fullest.last()?;
        let (_, &key) = pools.by_network[fullest].first_key_value()?;
        self.remove(key);
        self.count_evictions(1);
        Some(key)
    }

    /// Records that a connection has sent data.
    pub(crate) fn on_heard(&mut self, key: K) {
        if let Some(peer) = self.all.get(&key) {
            self.silent.remove(&peer.number);
        }
    }

    /// Removes a connection that has authenticated or closed. Returns whether it was present.
    pub(crate) fn remove(&mut self, key: K) -> bool {
        let Some(UnidentifiedPeer { network, is_known, number, .. }) = self.all.remove(&key) else {
            return false;
        };
        self.by_age.remove(&number);
        self.silent.remove(&number);
        self.pools[usize::from(is_known)]
            .change(network, |connections| connections.remove(&number).is_some());
        true
    }

    /// Returns the time at which [`UnidentifiedPeers::expire`] must next be called, unless the set
    /// changes first.
    pub(crate) fn due_at(&self) -> Option<T> {
        let admitted_at = |key: &K| self.all[key].admitted_at;
        let auth_deadline =
            self.by_age.values().next().map(|key| admitted_at(key) + self.rules.auth_timeout);
        let silent = self.silent.values().next().filter(|_| self.is_half_full());
        let silent = silent.map(|key| admitted_at(key) + self.rules.first_bytes_timeout);
        [auth_deadline, silent].into_iter().flatten().min()
    }

    fn is_half_full(&self) -> bool {
        self.len() > self.rules.count_max / 2
    }

    /// Removes and returns the connections that have timed out.
    pub(crate) fn expire(&mut self, now: T) -> Vec<K> {
        let mut evicted = Vec::new();
        while self.due_at().is_some_and(|at| at <= now) {
            let oldest = self.by_age.values().next().copied();
            let is_overdue = |key: &K| self.all[key].admitted_at + self.rules.auth_timeout <= now;
            let key = oldest.filter(is_overdue).or_else(|| self.silent.values().next().copied());
            let key = key.expect("a connection is due to expire");
            self.remove(key);
            evicted.push(key);
        }
        self.count_evictions(evicted.len());
        evicted
    }

    pub(crate) fn count_evictions(&mut self, count: usize) {
        self.evicted_count += count as u64;
        self.unreported_count += count as u64;
    }

    /// Returns the number of evictions since the last report, if a report is due.
    pub(crate) fn report(&mut self, now: T) -> Option<u64> {
        if self.unreported_count == 0 || self.may_report_at.is_some_and(|at| now < at) {
            return None;
        }
        self.may_report_at = Some(now + REPORT_INTERVAL);
        Some(std::mem::take(&mut self.unreported_count))
    }
}

impl<K> Pool<K> {
    /// Adds or removes one connection of a network. `change` must return true to confirm that it
    /// did.
    fn change(&mut self, network: Network, change: impl FnOnce(&mut BTreeMap<u64, K>) -> bool) {
        let connections = self.by_network.entry(network).or_default();
        let rank = |connections: &BTreeMap<u64, K>| {
            Some((connections.len(), Reverse(*connections.keys().next()?), network))
        };
        if let Some(old_rank) = rank(connections) {
            self.fullest.remove(&old_rank);
        }
        self.len -= connections.len();
        let has_changed = change(connections);
        assert!(has_changed, "each connection is in the pool exactly once");
        self.len += connections.len();
        self.fullest.extend(rank(connections));
        if connections.is_empty() {
            self.by_network.remove(&network);
        }
    }
}

#[cfg(test)]
mod tests {
    use gridkv_cluster::Instant;

    use super::*;

    const RULES: Rules = Rules {
        count_max: 4,
        count_per_address: 3,
        first_bytes_timeout: Duration::from_millis(300),
        auth_timeout: Duration::from_secs(3),
    };

    const NO_EVICTIONS: [u32; 0] = [];

    fn peers() -> UnidentifiedPeers<u32, Instant> {
        UnidentifiedPeers::new(RULES)
    }

    fn at(ms: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(ms)
    }

    fn from(address: &str) -> Origin {
        Origin { address: Some(address.parse().unwrap()), is_known: false }
    }

    #[test]
    fn full_pool_evicts_oldest_of_busiest_address() {
        let mut peers = peers();
        for (key, address) in [(1, "10.0.0.2"), (2, "10.0.0.1"), (3, "10.0.0.1"), (4, "10.0.0.3")] {
            assert_eq!(peers.admit(at(0), key, from(address)), NO_EVICTIONS);
        }
        assert_eq!(peers.admit(at(0), 5, from("10.0.0.4")), [2]);
        // Every address has one connection, so the oldest overall is evicted.
        assert_eq!(peers.admit(at(0), 6, from("10.0.0.5")), [1]);
        // An address that has as many connections as any other evicts only its own.
        assert_eq!(peers.admit(at(0), 7, from("10.0.0.3")), [4]);
        assert_eq!((peers.len(), peers.evicted_count()), (4, 3));
    }

    #[test]
    fn address_at_its_bound_replaces_its_own() {
        let mut peers = peers();
        for key in 0..3 {
            let address = format!("2001:db8::{key}");
            assert_eq!(peers.admit(at(0), key, from(&address)), NO_EVICTIONS);
        }
        assert_eq!(peers.admit(at(0), 3, from("2001:db8::ffff:1")), [0]);
        assert_eq!(peers.admit(at(0), 4, from("2001:db8:0:1::1")), NO_EVICTIONS);
        // The same IPv4 address, as reported by a dual-stack socket.
        for (key, address) in [(5, "::ffff:10.0.0.1"), (6, "10.0.0.1"), (7, "10.0.0.1")] {
            peers.admit(at(0), key, from(address));
        }
        assert_eq!(peers.len(), 4);
    }

    #[test]
    fn known_addresses_have_their_own_pool() {
        let mut peers = peers();
        let known = Origin { is_known: true, ..from("10.0.0.9") };
        assert_eq!(peers.admit(at(0), 0, known), NO_EVICTIONS);
        for key in 1..100 {
            peers.admit(at(0), key, from(&format!("10.0.1.{key}")));
        }
        assert_eq!(peers.len(), 1 + RULES.count_max);
        assert!(peers.remove(0));
        assert!(!peers.remove(0));
    }

    #[test]
    fn idle_timeout_applies_only_when_half_full() {
        let mut peers = peers();
        peers.admit(at(0), 1, from("10.0.0.1"));
        peers.admit(at(0), 2, from("10.0.0.1"));
        assert_eq!(peers.due_at(), Some(at(3_000)));
        peers.admit(at(100), 3, from("10.0.0.2"));
        peers.on_heard(2);
        assert_eq!(peers.due_at(), Some(at(300)));
        assert_eq!(peers.expire(at(299)), NO_EVICTIONS);
        assert_eq!(peers.expire(at(500)), [1]);
        assert_eq!(peers.expire(at(2_999)), NO_EVICTIONS);
        assert_eq!(peers.expire(at(3_100)), [2, 3]);
        assert_eq!(peers.due_at(), None);
    }

    #[test]
    fn evictions_are_reported_in_batches() {
        let mut peers = peers();
        assert_eq!(peers.report(at(0)), None);
        for key in 0..10 {
            peers.admit(at(0), key, from("10.0.0.1"));
        }
        assert_eq!(peers.report(at(0)), Some(7));
        peers.admit(at(1), 10, from("10.0.0.1"));
        assert_eq!(peers.report(at(9_999)), None);
        assert_eq!(peers.report(at(10_000)), Some(1));
    }
}
