//! The slot map as a cluster-aware client sees it.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use gridkv_cluster::ClientSlot;

use crate::client::{Client, integer, items, report_field, text};

/// The parsed reply to `CLUSTER SLOTS`: the last slot of each range and its addresses, master first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotMap(pub Vec<(u16, Vec<SocketAddr>)>);

impl SlotMap {
    /// Requests the map. All hosts must be IP addresses.
    pub fn fetch(client: &mut Client) -> Self {
        let address = |node| {
            let ip = text(&items(node)[0]).parse().expect("an IP address");
            SocketAddr::new(ip, integer(&items(node)[1]))
        };
        let reply = client.cmd("CLUSTER SLOTS");
        let ranges = items(&reply).iter().map(items);
        Self(ranges.map(|it| (integer(&it[1]), it[2..].iter().map(address).collect())).collect())
    }

    /// Returns the addresses of a key's slot, master first.
    pub fn addresses_of(&self, key: &str) -> &[SocketAddr] {
        let slot = ClientSlot::for_key(key.as_bytes()).number();
        &self.0[self.0.partition_point(|(last, _)| *last < slot)].1
    }

    /// Returns the addresses of all masters.
    pub fn masters(&self) -> BTreeSet<SocketAddr> {
        self.0.iter().map(|(_, addresses)| addresses[0]).collect()
    }

    /// Returns the addresses of all replicas.
    pub fn replicas(&self) -> BTreeSet<SocketAddr> {
        self.0.iter().flat_map(|(_, addresses)| &addresses[1..]).copied().collect()
    }

    /// Opens a connection to each master.
    pub fn connect_masters(&self) -> Vec<Client> {
        self.masters().into_iter().map(Client::connect).collect()
    }

    /// Returns the error that redirects a request for `key` to its master.
    pub fn moved(&self, key: &str) -> String {
        format!(
            "MOVED {} {}",
            ClientSlot::for_key(key.as_bytes()).number(),
            self.addresses_of(key)[0]
        )
    }
}

/// Returns a node's master ports, followed by its replica ports.
pub fn core_ports(client: &mut Client) -> Vec<u16> {
    let ports: String = report_field(&text(&client.cmd("INFO server")), "core_ports");
    ports.split(',').map(|port| port.parse().expect("a port")).collect()
}

/// Returns the number of requests that a node has passed from one core to another.
pub fn forwarded_count(client: &mut Client) -> u64 {
    report_field(&text(&client.cmd("INFO stats")), "forwarded_requests")
}

/// Checks that these connections, one per master, together return each of `count` keys exactly
/// once.
pub fn assert_each_once(clients: &mut [Client], count: usize) {
    for options in ["COUNT 7", "COUNT 1000", "COUNT 100 MATCH key:*"] {
        let keys: Vec<String> = clients.iter_mut().flat_map(|it| it.scan(options)).collect();
        assert_eq!(keys.len(), count, "each key is shown once");
        assert_eq!(keys.into_iter().collect::<BTreeSet<_>>().len(), count);
    }
    let (mut sum, mut keys) = (0, BTreeSet::new());
    for client in clients {
        let listed = client.cmd("KEYS *");
        let part = integer::<usize>(&client.cmd("DBSIZE"));
        assert_eq!(items(&listed).len(), part);
        assert!(part > 0 && part < count, "a part of all keys: {part}");
        assert!((0..10).all(|_| items(&listed).contains(&client.cmd("RANDOMKEY"))));
        sum += part;
        keys.extend(items(&listed).iter().map(text));
    }
    assert_eq!((sum, keys.len()), (count, count));
}
