//! Admission control for unauthenticated connections.
//!
//! Anyone can open a connection. All listeners of a node apply the same rules, so that
//! unauthenticated connections cannot lock out legitimate peers:
//!
//! - A new connection is always admitted. If the listener is full, the oldest connection from the
//!   address with the most connections is evicted. An address with many connections therefore only
//!   evicts its own.
//! - One address may have [`PreAuthLimits::count_per_address`] connections. An IPv6 address
//!   counts as its /64 network, because a single machine may own all of it.
//! - Known addresses have a separate pool of the same size, which other addresses cannot use.
//! - A connection must authenticate within [`PreAuthLimits::auth_timeout`]. If the listener is
//!   more than half full, a connection that has sent nothing is evicted after
//!   [`PreAuthLimits::first_bytes_timeout`].
//!
//! This type has no sockets and no clock: the caller closes the connections that it returns.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Add;
use std::time::Duration;

/// Minimum interval between two reports of evicted connections.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Selects the /64 network of an IPv6 address.
const IPV6_NETWORK_MASK: u128 = u128::MAX << 64;

/// A pool of the admin or the cluster port may have one connection for this many descriptors of the process.
const RESERVE_DIVISOR: u64 = 32;

/// The limits of a listener.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PreAuthLimits {
    /// Maximum number of connections in each of the two pools (unknown and known addresses).
    pub(crate) count_max: usize,
    /// Maximum number of connections from one address.
    pub(crate) count_per_address: usize,
    /// Timeout for the first bytes when the listener is more than half full.
    pub(crate) first_bytes_timeout: Duration,
    pub(crate) auth_timeout: Duration,
}

impl PreAuthLimits {
    /// Lowers the counts for a port other than the clients', whose connections must leave most of the reserved file
    /// descriptors to the logs. That has no effect from a limit of 8,192 descriptors on.
    pub(crate) fn within_reserve(self) -> Self {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let share =
            limit.and_then(|it| usize::try_from(it / RESERVE_DIVISOR).ok()).unwrap_or(usize::MAX);
        let count_max = self.count_max.min(share.max(4));
        Self { count_max, count_per_address: self.count_per_address.min(count_max), ..self }
    }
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
    fn new(address: Option<IpAddr>) -> Self {
        match address.map(|it| it.to_canonical()) {
            None => Self(0),
            Some(IpAddr::V4(ip)) => Self(ip.to_ipv6_mapped().to_bits()),
            Some(IpAddr::V6(ip)) => Self(ip.to_bits() & IPV6_NETWORK_MASK),
        }
    }
}

#[derive(Debug)]
struct Connection<T> {
    network: Network,
    is_known: bool,
    /// Sequence number, in order of admission.
    sequence: u64,
    admitted_at: T,
}

/// The unauthenticated connections of a listener, by the caller's key `K`. `T` is its instant type.
#[derive(Debug)]
pub(crate) struct PreAuth<K, T> {
    pub(crate) limits: PreAuthLimits,
    connections: BTreeMap<K, Connection<T>>,
    /// All connections, by sequence number.
    by_age: BTreeMap<u64, K>,
    /// The connections that have sent nothing, oldest first.
    silent: BTreeMap<u64, K>,
    /// The connections from known addresses.
    known: Pool<K>,
    unknown: Pool<K>,
    next_sequence: u64,
    evicted_count: u64,
    unreported_count: u64,
    next_report_at: Option<T>,
}

/// A pool of connections, grouped by network.
#[derive(Debug)]
struct Pool<K> {
    len: usize,
    by_network: BTreeMap<Network, BTreeMap<u64, K>>,
    /// For each network, its connection count and the sequence number of its oldest connection. The
    /// last entry is the network with the most connections; ties go to the one with the oldest
    /// connection.
    by_size: BTreeSet<(usize, Reverse<u64>, Network)>,
}

impl<K: Copy + Ord, T: Copy + Ord + Add<Duration, Output = T>> PreAuth<K, T> {
    pub(crate) fn new(limits: PreAuthLimits) -> Self {
        let pool = || Pool { len: 0, by_network: BTreeMap::new(), by_size: BTreeSet::new() };
        Self {
            limits,
            connections: BTreeMap::new(),
            by_age: BTreeMap::new(),
            silent: BTreeMap::new(),
            known: pool(),
            unknown: pool(),
            next_sequence: 0,
            evicted_count: 0,
            unreported_count: 0,
            next_report_at: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.connections.len()
    }

    pub(crate) const fn evicted_count(&self) -> u64 {
        self.evicted_count
    }

    /// Admits a new connection. Returns the connections evicted to make space for it.
    pub(crate) fn admit(&mut self, now: T, key: K, origin: Origin) -> Vec<K> {
        let network = Network::new(origin.address);
        let mut evicted = Vec::new();
        while let Some(key) = self.eviction_candidate(network, origin.is_known) {
            self.remove(key);
            evicted.push(key);
        }
        self.count_evictions(evicted.len());
        let (sequence, is_known) = (self.next_sequence, origin.is_known);
        self.next_sequence += 1;
        let connection = Connection { network, is_known, sequence, admitted_at: now };
        let previous = self.connections.insert(key, connection);
        assert!(previous.is_none(), "a connection is admitted only once");
        self.by_age.insert(sequence, key);
        self.silent.insert(sequence, key);
        let pool = if is_known { &mut self.known } else { &mut self.unknown };
        pool.update(network, |connections| connections.insert(sequence, key).is_none());
        evicted
    }

    /// Returns the connection to evict, if any, before another one from this network is admitted.
    fn eviction_candidate(&self, network: Network, is_known: bool) -> Option<K> {
        let pool = if is_known { &self.known } else { &self.unknown };
        let same_network = pool.by_network.get(&network);
        let network_count = same_network.map_or(0, BTreeMap::len);
        let (largest_count, _, largest) = *pool.by_size.last()?;
        // A limit of 0 counts as 1, because a new connection is always admitted.
        let is_network_full = network_count >= self.limits.count_per_address.max(1);
        if !is_network_full && pool.len < self.limits.count_max.max(1) {
            return None;
        }
        let evicts_own = is_network_full || network_count >= largest_count;
        let network = if evicts_own { network } else { largest };
        pool.by_network[&network].first_key_value().map(|(_, key)| *key)
    }

    /// Evicts and returns the oldest connection of the unknown address with the most connections.
    pub(crate) fn evict_one(&mut self) -> Option<K> {
        let (_, _, largest) = self.unknown.by_size.last()?;
        let (_, &key) = self.unknown.by_network[largest].first_key_value()?;
        self.remove(key);
        self.count_evictions(1);
        Some(key)
    }

    /// Records that a connection has sent data.
    pub(crate) fn on_data(&mut self, key: K) {
        if let Some(peer) = self.connections.get(&key) {
            self.silent.remove(&peer.sequence);
        }
    }

    /// Removes a connection that has authenticated or closed. Returns whether it was present.
    pub(crate) fn remove(&mut self, key: K) -> bool {
        let Some(connection) = self.connections.remove(&key) else { return false };
        let Connection { network, is_known, sequence, .. } = connection;
        self.by_age.remove(&sequence);
        self.silent.remove(&sequence);
        let pool = if is_known { &mut self.known } else { &mut self.unknown };
        pool.update(network, |connections| connections.remove(&sequence).is_some());
        true
    }

    /// Returns the time at which [`PreAuth::expire`] must next be called, unless the set
    /// changes first.
    pub(crate) fn poll_timeout(&self) -> Option<T> {
        let admitted_at = |key: &K| self.connections[key].admitted_at;
        let auth_deadline = admitted_at(self.by_age.values().next()?) + self.limits.auth_timeout;
        let is_half_full = self.len() > self.limits.count_max / 2;
        if is_half_full && let Some(silent) = self.silent.values().next() {
            return Some(auth_deadline.min(admitted_at(silent) + self.limits.first_bytes_timeout));
        }
        Some(auth_deadline)
    }

    /// Removes and returns the connections that have timed out.
    pub(crate) fn expire(&mut self, now: T) -> Vec<K> {
        let mut evicted = Vec::new();
        while self.poll_timeout().is_some_and(|at| at <= now) {
            let oldest = self.by_age.values().next().copied();
            let is_overdue =
                |key: &K| self.connections[key].admitted_at + self.limits.auth_timeout <= now;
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
    pub(crate) fn poll_report(&mut self, now: T) -> Option<u64> {
        if self.unreported_count == 0 || self.next_report_at.is_some_and(|at| now < at) {
            return None;
        }
        self.next_report_at = Some(now + REPORT_INTERVAL);
        Some(std::mem::take(&mut self.unreported_count))
    }
}

impl<K> Pool<K> {
    /// Adds or removes one connection of a network. `change` must confirm that by returning true.
    fn update(&mut self, network: Network, change: impl FnOnce(&mut BTreeMap<u64, K>) -> bool) {
        let connections = self.by_network.entry(network).or_default();
        let rank = |connections: &BTreeMap<u64, K>| {
            Some((connections.len(), Reverse(*connections.keys().next()?), network))
        };
        if let Some(old_rank) = rank(connections) {
            self.by_size.remove(&old_rank);
        }
        self.len -= connections.len();
        let has_changed = change(connections);
        assert!(has_changed, "each connection is in the pool exactly once");
        self.len += connections.len();
        self.by_size.extend(rank(connections));
        if connections.is_empty() {
            self.by_network.remove(&network);
        }
    }
}

#[cfg(test)]
mod tests {
    use gridkv_cluster::Instant;

    use super::*;

    const LIMITS: PreAuthLimits = PreAuthLimits {
        count_max: 4,
        count_per_address: 3,
        first_bytes_timeout: Duration::from_millis(300),
        auth_timeout: Duration::from_secs(3),
    };

    const NO_EVICTIONS: [u32; 0] = [];

    fn peers() -> PreAuth<u32, Instant> {
        PreAuth::new(LIMITS)
    }

    fn at(ms: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(ms)
    }

    fn origin(address: &str) -> Origin {
        Origin { address: Some(address.parse().unwrap()), is_known: false }
    }

    #[test]
    fn full_pool_evicts_oldest_of_busiest_address() {
        let mut peers = peers();
        for (key, address) in [(1, "10.0.0.2"), (2, "10.0.0.1"), (3, "10.0.0.1"), (4, "10.0.0.3")] {
            assert_eq!(peers.admit(at(0), key, origin(address)), NO_EVICTIONS);
        }
        assert_eq!(peers.admit(at(0), 5, origin("10.0.0.4")), [2]);
        // Every address has one connection, so the oldest overall is evicted.
        assert_eq!(peers.admit(at(0), 6, origin("10.0.0.5")), [1]);
        // An address that has as many connections as any other evicts only its own.
        assert_eq!(peers.admit(at(0), 7, origin("10.0.0.3")), [4]);
        assert_eq!((peers.len(), peers.evicted_count()), (4, 3));
    }

    #[test]
    fn address_at_its_bound_replaces_its_own() {
        let mut peers = peers();
        for key in 0..3 {
            let address = format!("2001:db8::{key}");
            assert_eq!(peers.admit(at(0), key, origin(&address)), NO_EVICTIONS);
        }
        assert_eq!(peers.admit(at(0), 3, origin("2001:db8::ffff:1")), [0]);
        assert_eq!(peers.admit(at(0), 4, origin("2001:db8:0:1::1")), NO_EVICTIONS);
        // The same IPv4 address, as reported by a dual-stack socket.
        for (key, address) in [(5, "::ffff:10.0.0.1"), (6, "10.0.0.1"), (7, "10.0.0.1")] {
            peers.admit(at(0), key, origin(address));
        }
        assert_eq!(peers.len(), 4);
    }

    #[test]
    fn known_addresses_have_their_own_pool() {
        let mut peers = peers();
        let known = Origin { is_known: true, ..origin("10.0.0.9") };
        assert_eq!(peers.admit(at(0), 0, known), NO_EVICTIONS);
        for key in 1..100 {
            peers.admit(at(0), key, origin(&format!("10.0.1.{key}")));
        }
        assert_eq!(peers.len(), 1 + LIMITS.count_max);
        assert!(peers.remove(0));
        assert!(!peers.remove(0));
    }

    #[test]
    fn idle_timeout_applies_only_when_half_full() {
        let mut peers = peers();
        peers.admit(at(0), 1, origin("10.0.0.1"));
        peers.admit(at(0), 2, origin("10.0.0.1"));
        assert_eq!(peers.poll_timeout(), Some(at(3_000)));
        peers.admit(at(100), 3, origin("10.0.0.2"));
        peers.on_data(2);
        assert_eq!(peers.poll_timeout(), Some(at(300)));
        assert_eq!(peers.expire(at(299)), NO_EVICTIONS);
        assert_eq!(peers.expire(at(500)), [1]);
        assert_eq!(peers.expire(at(2_999)), NO_EVICTIONS);
        assert_eq!(peers.expire(at(3_100)), [2, 3]);
        assert_eq!(peers.poll_timeout(), None);
    }

    #[test]
    fn evictions_are_reported_in_batches() {
        let mut peers = peers();
        assert_eq!(peers.poll_report(at(0)), None);
        for key in 0..10 {
            peers.admit(at(0), key, origin("10.0.0.1"));
        }
        assert_eq!(peers.poll_report(at(0)), Some(7));
        peers.admit(at(1), 10, origin("10.0.0.1"));
        assert_eq!(peers.poll_report(at(9_999)), None);
        assert_eq!(peers.poll_report(at(10_000)), Some(1));
    }
}
