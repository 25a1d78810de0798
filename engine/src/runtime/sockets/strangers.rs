//! Strangers: connections whose other end has proven nothing yet.
//!
//! Anybody can open connections. All listeners of a node bound them alike, so that strangers keep
//! away nobody who has a right to be served:
//!
//! - A newcomer always gets a place. When none is free, the oldest stranger goes of the address that
//!   holds most of them. So one address with many connections only replaces its own.
//! - An address may hold [`Rules::count_per_address`] places. An IPv6 address counts as its network
//!   of 64 bits, which one machine may own as a whole.
//! - Known addresses have as many places again, which no others can take.
//! - A stranger has [`Rules::patience`] to prove itself. Where more than half of the places are taken,
//!   one that sends nothing at all goes after [`Rules::silence_max`].
//!
//! This type has neither sockets nor a clock: its owner closes the connections that it returns.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Add;
use std::time::Duration;

/// Shortest interval between two reports of strangers that were turned away.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The bounds of a listener.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// Most strangers from unknown addresses, and most from known ones.
    pub(crate) count_max: usize,
    /// Most strangers from one address.
    pub(crate) count_per_address: usize,
    /// Time for the first bytes, when places are rare.
    pub(crate) silence_max: Duration,
    /// Time to prove itself.
    pub(crate) patience: Duration,
}

/// The source of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    /// `None` for a process of this machine that has no IP address.
    pub(crate) address: Option<IpAddr>,
    /// Whether it is the address of one that has a right to be served.
    pub(crate) is_known: bool,
}

/// The addresses that count as one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Network(u128);

impl Network {
    fn of(address: Option<IpAddr>) -> Self {
        match address.map(|it| it.to_canonical()) {
            None => Self(0),
            Some(IpAddr::V4(it)) => Self(it.to_ipv6_mapped().to_bits()),
            Some(IpAddr::V6(it)) => Self(it.to_bits() >> 64 << 64),
        }
    }
}

#[derive(Debug)]
struct UnidentifiedPeer<T> {
    network: Network,
    is_known: bool,
    /// Numbers grow with each stranger.
    number: u64,
    since: T,
}

/// The strangers of a listener, by a key that their owner chooses.
#[derive(Debug)]
pub(crate) struct UnidentifiedPeers<K, T> {
    pub(crate) rules: Rules,
    all: BTreeMap<K, UnidentifiedPeer<T>>,
    by_age: BTreeMap<u64, K>,
    /// Those that have sent nothing, by age.
    silent: BTreeMap<u64, K>,
    /// Places of unknown addresses, then those of known ones.
    places: [Places<K>; 2],
    next_number: u64,
    turned_away_count: u64,
    unreported_count: u64,
    may_report_at: Option<T>,
}

/// Strangers by network.
#[derive(Debug)]
struct Places<K> {
    len: usize,
    by_network: BTreeMap<Network, BTreeMap<u64, K>>,
    /// The number of strangers of each network, and the number of its oldest one: the last entry has
    /// most, and of several such the oldest.
    fullest: BTreeSet<(usize, Reverse<u64>, Network)>,
}

impl<K: Copy + Ord, T: Copy + Ord + Add<Duration, Output = T>> UnidentifiedPeers<K, T> {
    pub(crate) fn new(rules: Rules) -> Self {
        let places = || Places { len: 0, by_network: BTreeMap::new(), fullest: BTreeSet::new() };
        Self {
            rules,
            all: BTreeMap::new(),
            by_age: BTreeMap::new(),
            silent: BTreeMap::new(),
            places: [places(), places()],
            next_number: 0,
            turned_away_count: 0,
            unreported_count: 0,
            may_report_at: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// Number of strangers that had to go, ever.
    pub(crate) const fn turned_away_count(&self) -> u64 {
        self.turned_away_count
    }

    /// Gives a newcomer a place. Returns the strangers that have to go for it.
    pub(crate) fn admit(&mut self, now: T, key: K, origin: Origin) -> Vec<K> {
        let network = Network::of(origin.address);
        let mut gone = Vec::new();
        while let Some(key) = self.in_the_way(network, origin.is_known) {
            self.remove(key);
            gone.push(key);
        }
        self.turn_away(gone.len());
        let (number, is_known) = (self.next_number, origin.is_known);
        self.next_number += 1;
        let before =
            self.all.insert(key, UnidentifiedPeer { network, is_known, number, since: now });
        assert!(before.is_none(), "a stranger comes once");
        self.by_age.insert(number, key);
        self.silent.insert(number, key);
        self.places[usize::from(is_known)].change(network, |its| its.insert(number, key).is_none());
        gone
    }

    /// The stranger that has to go before one more of this network has a place.
    fn in_the_way(&self, network: Network, is_known: bool) -> Option<K> {
        let places = &self.places[usize::from(is_known)];
        let own = places.by_network.get(&network);
        let own_count = own.map_or(0, BTreeMap::len);
        let (most, _, fullest) = *places.fullest.last()?;
        let network = if own_count >= self.rules.count_per_address.max(1) {
            network
        } else if places.len < self.rules.count_max.max(1) {
            return None;
        } else if own_count >= most {
            network
        } else {
            fullest
        };
        places.by_network[&network].first_key_value().map(|(_, key)| *key)
    }

    /// Removes the oldest stranger of the fullest unknown address, and returns it.
    pub(crate) fn give_up(&mut self) -> Option<K> {
        let places = &self.places[0];
        let (_, _, fullest) = places.fullest.last()?;
        let (_, key) = places.by_network[fullest].first_key_value()?;
        let key = *key;
        self.remove(key);
        self.turn_away(1);
        Some(key)
    }

    /// Notes that a stranger has sent something.
    pub(crate) fn on_heard(&mut self, key: K) {
        if let Some(stranger) = self.all.get(&key) {
            self.silent.remove(&stranger.number);
        }
    }

    /// Removes one that has proven itself, or is gone. Returns whether it was a stranger.
    pub(crate) fn remove(&mut self, key: K) -> bool {
        let Some(UnidentifiedPeer { network, is_known, number, .. }) = self.all.remove(&key) else {
            return false;
        };
        self.by_age.remove(&number);
        self.silent.remove(&number);
        self.places[usize::from(is_known)].change(network, |its| its.remove(&number).is_some());
        true
    }

    /// The time of the next call of [`UnidentifiedPeers::expire`], if nothing happens before.
    pub(crate) fn due_at(&self) -> Option<T> {
        let since = |key: &K| self.all[key].since;
        let late = self.by_age.values().next().map(|key| since(key) + self.rules.patience);
        let silent = self.silent.values().next().filter(|_| self.is_crowded());
        let silent = silent.map(|key| since(key) + self.rules.silence_max);
        [late, silent].into_iter().flatten().min()
    }

    fn is_crowded(&self) -> bool {
        self.len() > self.rules.count_max / 2
    }

    /// Removes and returns the strangers whose time is over.
    pub(crate) fn expire(&mut self, now: T) -> Vec<K> {
        let mut gone = Vec::new();
        while self.due_at().is_some_and(|at| at <= now) {
            let oldest = self.by_age.values().next().copied();
            let is_late = |key: &K| self.all[key].since + self.rules.patience <= now;
            let key = oldest.filter(is_late).or_else(|| self.silent.values().next().copied());
            let key = key.expect("a peer is due");
            self.remove(key);
            gone.push(key);
        }
        self.turn_away(gone.len());
        gone
    }

    /// Counts strangers that had to go.
    pub(crate) fn turn_away(&mut self, count: usize) {
        self.turned_away_count += count as u64;
        self.unreported_count += count as u64;
    }

    /// The number of strangers that had to go since the last report, when it is time for one.
    pub(crate) fn report(&mut self, now: T) -> Option<u64> {
        if self.unreported_count == 0 || self.may_report_at.is_some_and(|at| now < at) {
            return None;
        }
        self.may_report_at = Some(now + REPORT_INTERVAL);
        Some(std::mem::take(&mut self.unreported_count))
    }
}

impl<K> Places<K> {
    /// Changes the strangers of a network by one, which `change` confirms.
    fn change(&mut self, network: Network, change: impl FnOnce(&mut BTreeMap<u64, K>) -> bool) {
        let strangers = self.by_network.entry(network).or_default();
        let entry = |its: &BTreeMap<u64, K>| {
            its.first_key_value().map(|(oldest, _)| (its.len(), Reverse(*oldest), network))
        };
        let (before, len) = (entry(strangers), strangers.len());
        let has_changed = change(strangers);
        assert!(has_changed, "each stranger has one place");
        let after = entry(strangers);
        self.len = self.len + strangers.len() - len;
        if let Some(before) = before {
            self.fullest.remove(&before);
        }
        match after {
            Some(after) => {
                self.fullest.insert(after);
            }
            None => {
                self.by_network.remove(&network);
            }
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
        silence_max: Duration::from_millis(300),
        patience: Duration::from_secs(3),
    };

    const NOBODY: [u32; 0] = [];

    fn strangers() -> UnidentifiedPeers<u32, Instant> {
        UnidentifiedPeers::new(RULES)
    }

    fn at(ms: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(ms)
    }

    fn from(address: &str) -> Origin {
        Origin { address: Some(address.parse().unwrap()), is_known: false }
    }

    #[test]
    fn full_room_loses_oldest_of_fullest_address() {
        let mut strangers = strangers();
        for (key, address) in [(1, "10.0.0.2"), (2, "10.0.0.1"), (3, "10.0.0.1"), (4, "10.0.0.3")] {
            assert_eq!(strangers.admit(at(0), key, from(address)), NOBODY);
        }
        assert_eq!(strangers.admit(at(0), 5, from("10.0.0.4")), [2]);
        // All have one: the oldest of all goes.
        assert_eq!(strangers.admit(at(0), 6, from("10.0.0.5")), [1]);
        // Nobody goes for an address that holds as many as any other, but its own.
        assert_eq!(strangers.admit(at(0), 7, from("10.0.0.3")), [4]);
        assert_eq!((strangers.len(), strangers.turned_away_count()), (4, 3));
    }

    #[test]
    fn address_at_its_bound_replaces_its_own() {
        let mut strangers = strangers();
        for key in 0..3 {
            let address = format!("2001:db8::{key}");
            assert_eq!(strangers.admit(at(0), key, from(&address)), NOBODY);
        }
        assert_eq!(strangers.admit(at(0), 3, from("2001:db8::ffff:1")), [0]);
        assert_eq!(strangers.admit(at(0), 4, from("2001:db8:0:1::1")), NOBODY);
        // The same IPv4 address, as a socket for both families shows it.
        for (key, address) in [(5, "::ffff:10.0.0.1"), (6, "10.0.0.1"), (7, "10.0.0.1")] {
            strangers.admit(at(0), key, from(address));
        }
        assert_eq!(strangers.len(), 4);
    }

    #[test]
    fn known_addresses_keep_their_places() {
        let mut strangers = strangers();
        let known = Origin { is_known: true, ..from("10.0.0.9") };
        assert_eq!(strangers.admit(at(0), 0, known), NOBODY);
        for key in 1..100 {
            strangers.admit(at(0), key, from(&format!("10.0.1.{key}")));
        }
        assert_eq!(strangers.len(), 1 + RULES.count_max);
        assert!(strangers.remove(0));
        assert!(!strangers.remove(0));
    }

    #[test]
    fn silence_is_cut_short_only_in_a_crowd() {
        let mut strangers = strangers();
        strangers.admit(at(0), 1, from("10.0.0.1"));
        strangers.admit(at(0), 2, from("10.0.0.1"));
        assert_eq!(strangers.due_at(), Some(at(3_000)));
        strangers.admit(at(100), 3, from("10.0.0.2"));
        strangers.on_heard(2);
        assert_eq!(strangers.due_at(), Some(at(300)));
        assert_eq!(strangers.expire(at(299)), NOBODY);
        assert_eq!(strangers.expire(at(500)), [1]);
        assert_eq!(strangers.expire(at(2_999)), NOBODY);
        assert_eq!(strangers.expire(at(3_100)), [2, 3]);
        assert_eq!(strangers.due_at(), None);
    }

    #[test]
    fn turned_away_strangers_are_reported_together() {
        let mut strangers = strangers();
        assert_eq!(strangers.report(at(0)), None);
        for key in 0..10 {
            strangers.admit(at(0), key, from("10.0.0.1"));
        }
        assert_eq!(strangers.report(at(0)), Some(7));
        strangers.admit(at(1), 10, from("10.0.0.1"));
        assert_eq!(strangers.report(at(9_999)), None);
        assert_eq!(strangers.report(at(10_000)), Some(1));
    }
}
