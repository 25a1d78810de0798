//! Chooses and binds the core ports: see [`redis_view`](crate::peers::redis_view).
//!
//! Core group `i` has the master port `first + 2i` and, in a cluster, the replica port
//! `first + 2i + 1`. A port thus keeps its role when the node restarts with another number of cores.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use gridkv_cluster::ShardRange;
use gridkv_cluster::model::endpoint::Endpoint;
use gridkv_cluster::wire::ports::{NodePorts, PortSet};
use gridkv_core::shard::Layout;

use crate::config::Config;
use crate::error::{OpenError, invalid_option};
use crate::peers::redis_view::router::{CorePort, Router};
use crate::peers::redis_view::slot_map::Role;
use crate::runtime::sockets::listen::{ClientListener, bind_error, listen};

/// Returns the default first core port of a node with the given main port.
///
/// Each main port gets a block of 100 ports, below both the node ports of Kubernetes and the
/// ephemeral ports of Linux. The number of blocks is prime, so that main ports that differ by a
/// round number, such as 6379 and 7379, get different blocks.
const fn default_first_port(main_port: u16) -> u16 {
    10_000 + 100 * (main_port % 193)
}

/// Divides the cores that own shards into at most `count_max` groups of similar size. Returns the
/// first slot and the cores of each.
fn core_groups(layout: Layout, count_max: usize) -> Vec<(u16, Vec<usize>)> {
    let mut first_shards: Vec<u16> = (0..layout.shard_count).collect();
    first_shards.dedup_by_key(|shard| layout.core_of_shard(*shard));
    let (owner_count, count) = (first_shards.len(), first_shards.len().min(count_max));
    let group = |index: usize| {
        let shards = &first_shards[index * owner_count / count..(index + 1) * owner_count / count];
        let first_slot = ShardRange::new(shards[0], layout.shard_count).first().slot().number();
        (first_slot, shards.iter().map(|shard| layout.core_of_shard(*shard)).collect())
    };
    (0..count).map(group).collect()
}

/// Removes duplicates, and the addresses that a wildcard among them includes.
fn distinct_hosts(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let has = |ip: IpAddr| addresses.iter().any(|it| it.ip() == ip);
    let (has_any_v6, has_any_v4) =
        (has(Ipv6Addr::UNSPECIFIED.into()), has(Ipv4Addr::UNSPECIFIED.into()));
    let mut hosts = addresses.to_vec();
    hosts.retain(|it| match it.ip() {
        IpAddr::V6(ip) => ip.is_unspecified() || !has_any_v6,
        IpAddr::V4(ip) => !has_any_v6 && (ip.is_unspecified() || !has_any_v4),
    });
    hosts.sort_unstable();
    hosts.dedup_by_key(|it| it.ip());
    hosts
}

/// A listening socket of a core port.
#[derive(Debug)]
pub(crate) struct CoreListener {
    pub(crate) listener: ClientListener,
    pub(crate) port: Arc<CorePort>,
}

/// The bound core ports of a node.
pub(super) struct CorePorts {
    pub(super) router: Router,
    /// The listeners of each core, and their sockets in the same order.
    pub(super) listeners: Vec<Vec<CoreListener>>,
    pub(super) sockets: Vec<Vec<OwnedFd>>,
}

impl CorePorts {
    /// Binds the core ports on the IP addresses of the `main` listeners. `cluster_ip` is the
    /// address at which other nodes reach this one, or `None` for a standalone node.
    pub(super) fn open(
        config: &Config,
        layout: Layout,
        main: &[ClientListener],
        cluster_ip: Option<IpAddr>,
    ) -> Result<Self, OpenError> {
        let first_tcp = main.iter().find(|it| it.address.tcp().is_some());
        if config.announce.is_some() && first_tcp.is_none() {
            return Err(invalid_option("announce", "needs `listen`: this node accepts no clients"));
        }
        let is_enabled = config.core_ports.is_enabled && first_tcp.is_some();
        let count_max = config.core_ports.master_count_max.unwrap_or(usize::MAX);
        let (mut announced, mut ports) = (NodePorts::default(), Vec::new());
        let groups = core_groups(layout, if is_enabled { count_max } else { 0 });
        for (group, (first_slot, cores)) in groups.into_iter().enumerate() {
            announced.first_slots.push(first_slot);
            ports.push(Arc::new(CorePort::new(Role::Master, group, cores.clone())));
            ports.extend(cluster_ip.map(|_| Arc::new(CorePort::new(Role::Replica, group, cores))));
        }
        let (mut listeners, mut sockets): (Vec<Vec<_>>, Vec<Vec<_>>) =
            (0..layout.core_count).map(|_| (Vec::new(), Vec::new())).unzip();
        let option_of = |it: &ClientListener| if it.is_tls { "tls_listen" } else { "listen" };
        let mut taken: Vec<_> =
            main.iter().filter_map(|it| Some((it.address.tcp()?, option_of(it)))).collect();
        taken.extend(config.admin.map(|address| (address, "admin")));
        for (is_tls, set) in [(false, &mut announced.plain), (true, &mut announced.tls)] {
            let of_kind = main.iter().filter(|it| it.is_tls == is_tls);
            let addresses: Vec<SocketAddr> = of_kind.filter_map(|it| it.address.tcp()).collect();
            let Some(address) = addresses.first() else { continue };
            let mut main = main_endpoint(config, *address, cluster_ip);
            // The announced port stands for the first listener only.
            if first_tcp.is_some_and(|it| it.is_tls != is_tls) {
                main.port = address.port();
            }
            let main = config.announce_tls.clone().filter(|_| is_tls).unwrap_or(main);
            let block = Block { ports: &ports, hosts: distinct_hosts(&addresses), is_tls, main };
            let (port_set, bound) = block.open(config).map_err(|it| name_overlap(it, &taken))?;
            *set = Some(port_set);
            for (listener, socket) in bound {
                taken.extend(listener.listener.address.tcp().map(|it| (it, block.option())));
                sockets[listener.port.cores[0]].push(socket);
                listeners[listener.port.cores[0]].push(listener);
            }
        }
        ports.retain(|port| port.role == Role::Master);
        let router = Router::new(fastrand::u64(..), announced, ports);
        if is_enabled && cluster_ip.is_none() {
            router.set_standalone(fastrand::u64(..));
        }
        Ok(Self { router, listeners, sockets })
    }
}

/// If `error` is about a port that this node has `taken` itself, names the option that took it.
fn name_overlap(error: OpenError, taken: &[(SocketAddr, &str)]) -> OpenError {
    if let OpenError::AddressInUse { address, option } = &error
        && let Ok(port) = address.parse().map(|it: SocketAddr| it.port())
        && let Some((_, other)) = taken.iter().find(|(it, _)| it.port() == port)
    {
        let reason =
            format!("the range overlaps `{other}` at port {port}; each core needs two ports");
        return invalid_option(option, &reason);
    }
    error
}

/// Returns the address at which clients reach the main port that is bound to `address`.
fn main_endpoint(config: &Config, mut address: SocketAddr, cluster_ip: Option<IpAddr>) -> Endpoint {
    if address.ip().to_canonical().is_unspecified() {
        address.set_ip(cluster_ip.unwrap_or_else(|| Ipv4Addr::LOCALHOST.into()));
    }
    config.announce.clone().unwrap_or_else(|| address.into())
}

type BoundBlock = (PortSet, Vec<(CoreListener, OwnedFd)>);

/// The core ports to bind for one kind of client, either with or without TLS.
struct Block<'a> {
    ports: &'a [Arc<CorePort>],
    hosts: Vec<SocketAddr>,
    is_tls: bool,
    main: Endpoint,
}

impl Block<'_> {
    const fn option(&self) -> &'static str {
        if self.is_tls { "core_ports_tls" } else { "core_ports" }
    }

    /// Binds the configured ports. If the default ports are in use, binds any free ports, because
    /// ports that nobody asked for must not prevent the node from starting.
    fn open(&self, config: &Config) -> Result<BoundBlock, OpenError> {
        let (configured, main) = match self.is_tls {
            true => (config.core_ports.first_tls, config.tls.address),
            false => (config.core_ports.first, config.listen.iter().find_map(|it| it.tcp())),
        };
        if let Some(first) =
            configured.or_else(|| main.map(|it| it.port()).filter(|port| *port == 0))
        {
            return self.bind(config, first);
        }
        match self.bind(config, default_first_port(self.main.port)) {
            Err(OpenError::AddressInUse { address, option }) => {
                tracing::warn!(
                    "the default core port {address} is in use, so the core ports are arbitrary \
                     and change at each start; set `{option}` to the first port of a free range"
                );
                self.bind(config, 0)
            }
            result => result,
        }
    }

    /// Binds the ports from `first` on, or any free ports if it is 0.
    fn bind(&self, config: &Config, first: u16) -> Result<BoundBlock, OpenError> {
        let option = self.option();
        let mut set =
            PortSet { main: self.main.clone(), masters: Vec::new(), replicas: Vec::new() };
        let mut bound = Vec::new();
        for port in self.ports {
            let offset = 2 * port.group + usize::from(port.role == Role::Replica);
            let number = if first == 0 { 0 } else { usize::from(first) + offset };
            let mut number = u16::try_from(number).map_err(|_| {
                invalid_option(option, "the range exceeds port 65535; each core needs two ports")
            })?;
            // The admin port is bound later.
            if let Some(admin) = config.admin.filter(|it| number != 0 && it.port() == number) {
                return Err(OpenError::AddressInUse { address: admin.to_string(), option });
            }
            for mut address in self.hosts.iter().copied() {
                address.set_port(number);
                let socket = listen(address, option)?;
                let address = socket.local_addr().map_err(bind_error(&address, option))?;
                number = address.port();
                let listener = ClientListener { address: address.into(), is_tls: self.is_tls };
                bound.push((CoreListener { listener, port: Arc::clone(port) }, socket.into()));
            }
            match port.role {
                Role::Master => set.masters.push(number),
                Role::Replica => set.replicas.push(number),
            }
        }
        if !bound.is_empty() {
            let PortSet { masters, replicas, .. } = &set;
            tracing::info!(?masters, ?replicas, tls = self.is_tls, "core ports");
        }
        Ok((set, bound))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use gridkv_cluster::Slot;

    use super::*;

    #[test]
    fn common_main_ports_get_distinct_blocks() {
        let ports = [6379, 6380, 7379, 7380, 7401, 7402, 7403, 7501, 7502, 7601, 7602, 17_379];
        assert_eq!(BTreeSet::from(ports.map(default_first_port)).len(), ports.len());
        assert_eq!([7379, 7401, 7402].map(default_first_port), [14_500, 16_700, 16_800]);
    }

    #[test]
    fn groups_contain_the_owners_of_their_slots() {
        for (shard_count, core_count, count_max, count) in
            [(1, 1, 9, 1), (5, 2, 9, 2), (3, 8, 9, 3), (192, 192, 7, 7), (64, 6, 4, 4)]
        {
            let layout = Layout { shard_count, core_count };
            let groups = core_groups(layout, count_max);
            assert_eq!(groups.len(), count);
            for slot in Slot::all() {
                let (_, cores) = groups.iter().rfind(|it| it.0 <= slot.number()).unwrap();
                assert!(cores.contains(&layout.core_of(slot.first())), "{layout:?}: {slot}");
                assert!(cores.len() <= core_count.div_ceil(count));
            }
        }
    }

    #[test]
    fn overlap_names_the_other_option() {
        let taken = [("0.0.0.0:7002".parse().unwrap(), "listen")];
        let message = |address: &str| {
            let error = OpenError::AddressInUse { address: address.into(), option: "core_ports" };
            name_overlap(error, &taken).to_string()
        };
        assert!(message("[::]:7002").contains("overlaps `listen` at port 7002"));
        assert!(message("[::]:7004").contains("another process"));
    }

    #[test]
    fn wildcards_replace_the_hosts_they_include() {
        let parse = |text: &str| text.split(' ').map(|it| it.parse().unwrap()).collect::<Vec<_>>();
        for (addresses, hosts) in [
            ("10.0.0.1:1 127.0.0.1:1 10.0.0.1:2", "10.0.0.1:1 127.0.0.1:1"),
            ("10.0.0.1:1 0.0.0.0:2 [::1]:3", "0.0.0.0:2 [::1]:3"),
            ("0.0.0.0:1 [::1]:2 [::]:3", "[::]:3"),
        ] {
            assert_eq!(distinct_hosts(&parse(addresses)), parse(hosts));
        }
    }
}
