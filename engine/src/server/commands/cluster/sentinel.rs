//! The commands and events with which clients of Redis Sentinel find a live node.
//!
//! Every node serves every key, so a node normally names itself as the master, and the other
//! reachable nodes as both sentinels and replicas. A client that gets a reply thus never waits for
//! failure detection. A node that is draining, or outside the leader zone, names another one. A node
//! that is cut off names no master, and clients ask the next one.
//!
//! Many clients ask again only after losing their connection, which is why Sentinel disconnects the
//! clients of a demoted master. A node that no longer names itself does the same: see [`Demotion`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use gridkv_cluster::NodeId;
use gridkv_cluster::model::endpoint::Endpoint;
use gridkv_cluster::quorum::Level;
use gridkv_core::exec::is_keyword;
use gridkv_core::pubsub::router::SWITCH_MASTER;
use gridkv_core::replication::readiness::UnreadyReason;
use gridkv_core::resp::Reply;
use gridkv_core::resp::failure::Failure;

use super::mode::Expectation;
use crate::peers::redis_view::router::Routes;
use crate::peers::redis_view::slot_map::{MapNode, SlotMap};
use crate::server::Server;
use crate::server::commands::reply::ReplyExt as _;
use crate::server::commands::{Result, SessionCall};
use crate::server::session::Client;
use crate::server::state::ServerState;

/// The loss of a member is announced again after this time. A node that is being cut off may have
/// named itself before it noticed that.
const REPEAT_DELAY: Duration = Duration::from_secs(5);

/// A core checks at this interval whether it is demoted.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The node that clients should use.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Master {
    Local,
    Other(NodeId),
}

/// Chooses the master for clients with or without TLS, or for either kind.
fn choose_master(state: &ServerState, map: &SlotMap, is_tls: Option<bool>) -> Option<Master> {
    if !is_connected(state) {
        return None;
    }
    let is_draining = state.node.draining.load(Ordering::Acquire);
    let cluster = state.core.replication.as_ref().and_then(|it| it.state());
    let usable = |id, node: &MapNode| match Some(id) == map.local {
        true => !is_draining,
        false => {
            (is_draining || node.is_preferred)
                && is_tls.is_none_or(|is_tls| node.port_set(is_tls).is_some())
                && cluster.is_some_and(|it| !it.suspected.contains(&id))
        }
    };
    let other = map.discovery_target(usable).filter(|id| Some(*id) != map.local);
    other.map(Master::Other).or_else(|| (!is_draining).then_some(Master::Local))
}

fn is_cut_off(state: &ServerState) -> bool {
    state.core.replication.as_ref().is_some_and(|it| {
        it.readable_nodes().len() * 2 < it.state().map_or(0, |state| state.topology.members.len())
    })
}

fn is_connected(state: &ServerState) -> bool {
    state.core.replication.as_ref().is_none_or(|it| {
        let is_fatal =
            |it: &_| matches!(it, UnreadyReason::NotMember | UnreadyReason::ClockSkew(_));
        !is_cut_off(state)
            && !it.unready_reasons(state.time(), &state.core.shards).iter().any(is_fatal)
    })
}

/// A node as one connection sees it.
#[derive(Clone)]
struct Instance {
    identity: u64,
    endpoint: Endpoint,
}

impl Instance {
    fn of(node: &MapNode, is_tls: bool) -> Option<Self> {
        Some(Self { identity: node.identity, endpoint: node.port_set(is_tls)?.main.clone() })
    }

    fn write(&self, reply: &mut Reply<'_>, fields: &[(&str, &str)]) {
        reply.map(3 + fields.len());
        fields.iter().for_each(|(name, value)| reply.bulk_entry(name, value));
        reply.bulk_entry("ip", &self.endpoint.host);
        reply.bulk_entry("port", &self.endpoint.port.to_string());
        reply.bulk_entry("runid", &format!("{:016x}{:024x}", self.identity, 0));
    }
}

/// The nodes as one connection sees them.
struct Discovery {
    local: Instance,
    /// The other nodes that take clients.
    others: Vec<Instance>,
    master: Option<Instance>,
}

impl Discovery {
    /// Fails if the request names another service.
    fn new(call: &SessionCall<'_, '_>) -> Result<Self> {
        let (node, client) = (&call.state.node, &call.client);
        let name = call.arguments.get(2);
        if name.is_some_and(|name| *name != node.config.sentinel_name.as_bytes()) {
            return Err(Failure::text("ERR No such master with that name (option sentinel_name)"));
        }
        let is_tls = client.is_tls;
        node.router().on_discovery(is_tls);
        let (map, ports) = (&node.router().routes().map, &node.router().ports);
        let ports = if is_tls { &ports.tls } else { &ports.plain };
        let ports = ports.as_ref().ok_or_else(|| Failure::text("ERR this node has no TCP port"))?;
        let mut endpoint = ports.main.clone();
        let reached = client.local_address.as_ref().and_then(|it| it.tcp());
        if let Some(reached) = reached.filter(|_| node.config.announced(is_tls).is_none()) {
            let port = if client.core_port.is_some() { endpoint.port } else { reached.port() };
            endpoint = Endpoint { port, ..reached.into() };
        }
        let identity = map.local.and_then(|it| map.nodes.get(&it)).map_or(0, |it| it.identity);
        let local = Instance { identity, endpoint };
        let others = map.nodes.values().filter(|it| it.takes_clients() && it.identity != identity);
        let others = others.filter_map(|it| Instance::of(it, is_tls)).collect();
        let master = choose_master(call.state, map, Some(is_tls)).and_then(|master| match master {
            Master::Local => Some(local.clone()),
            Master::Other(id) => Instance::of(map.nodes.get(&id)?, is_tls),
        });
        Ok(Self { local, others, master })
    }

    fn require_master(&self) -> Result<&Instance> {
        let text = "MASTERDOWN this node is starting, stopping or cut off from its cluster; ask \
                    another one";
        self.master.as_ref().ok_or_else(|| Failure::text(text))
    }
}

/// `SENTINEL GET-MASTER-ADDR-BY-NAME name`
pub(crate) fn master_address(call: &mut SessionCall<'_, '_>) -> Result {
    if call.arguments[2] != call.state.node.config.sentinel_name.as_bytes() {
        call.reply.null_array();
        return Ok(());
    }
    let Endpoint { host, port } = Discovery::new(call)?.require_master()?.endpoint.clone();
    call.reply.bulk_array(&[host, port.to_string()]);
    Ok(())
}

/// `SENTINEL MASTERS` and `SENTINEL MASTER name`. To make it try the next node, redis-py needs a
/// flag from the first, and node-redis an error from the second.
pub(crate) fn masters(call: &mut SessionCall<'_, '_>) -> Result {
    if call.arguments.len() == 2 {
        call.client.on_sentinel_probe()?;
    }
    let discovery = Discovery::new(call)?;
    if call.arguments.len() == 2 {
        call.reply.array(1);
    } else {
        discovery.require_master()?;
    }
    let count = discovery.others.len().to_string();
    let fields = [
        ("name", &call.state.node.config.sentinel_name[..]),
        ("flags", if discovery.master.is_some() { "master" } else { "s_down,master" }),
        ("role-reported", "master"),
        ("config-epoch", "0"),
        ("num-slaves", &count),
        ("num-other-sentinels", &count),
        ("quorum", "1"),
    ];
    discovery.master.unwrap_or(discovery.local).write(&mut call.reply, &fields);
    Ok(())
}

/// `SENTINEL SENTINELS name` and `SENTINEL REPLICAS name`
pub(crate) fn other_nodes(call: &mut SessionCall<'_, '_>) -> Result {
    let Discovery { local, mut others, master } = Discovery::new(call)?;
    let master = master.unwrap_or_else(|| local.clone());
    let (host, port) = (&master.endpoint.host, master.endpoint.port.to_string());
    let role: &[_] = if is_keyword(call.arguments[1], "SENTINELS") {
        &[("flags", "sentinel")]
    } else {
        others.extend((!call.state.node.draining.load(Ordering::Acquire)).then_some(local));
        let lists_replicas = call.client.expects != Expectation::ProbedSentinel;
        others.retain(|it| lists_replicas && it.identity != master.identity);
        &[
            ("flags", "slave"),
            ("master-link-status", "ok"),
            ("master-host", host),
            ("master-port", &port),
        ]
    };
    call.reply.array(others.len());
    for other in others {
        other
            .write(&mut call.reply, &[&[("name", &other.endpoint.to_string()[..])], role].concat());
    }
    Ok(())
}

/// `ROLE`
pub(crate) fn role(call: &mut SessionCall<'_, '_>) -> Result {
    call.reply.array(3);
    call.reply.bulk(b"master");
    call.reply.integer(0);
    call.reply.array(0);
    Ok(())
}

/// Disconnects the clients of one core while it does not name itself, so that they discover another
/// node. Each first receives the replies to the requests that have started.
///
/// A node that is cut off first waits for the quorum timeout, because no other node may have a majority
/// either, and some workers exit on a closed connection. Meanwhile it closes a connection only instead of an error.
///
/// Discovery uses a separate connection, so Sentinel clients cannot be told from others. These
/// connections stay open:
///
/// - all, in a cluster that has never been used for discovery;
/// - those at level `one`, which the node can still serve, unless it drains;
/// - those that have used no key or channel, such as an operator's or one for discovery;
/// - those that discovery cannot have led here: on a core port or a Unix socket, or opened after the
///   demotion. A client that knows only this node is thus disconnected once.
#[derive(Default)]
pub(crate) struct Demotion {
    checked_at: Option<Instant>,
    has_failed_check: bool,
    /// The time of the second failed check in a row. One may be due to a link that is reconnecting.
    demoted_at: Option<Instant>,
}

impl Demotion {
    pub(crate) fn tick(&mut self, server: &mut Server, state: &ServerState) {
        if self.checked_at.is_some_and(|at| state.now < at + CHECK_INTERVAL) {
            return;
        }
        self.checked_at = Some(state.now);
        let router = state.node.router();
        let master = || choose_master(state, &router.routes().map, None);
        let is_demoted = router.may_be_discovered() && master() != Some(Master::Local);
        if !(std::mem::replace(&mut self.has_failed_check, is_demoted) && is_demoted) {
            if self.demoted_at.take().is_some() {
                server.dismiss_only(|_| false);
            }
            return;
        }
        let demoted_at = *self.demoted_at.get_or_insert(state.now);
        let is_draining = state.node.draining.load(Ordering::Acquire);
        let should_move = |client: &Client| {
            client.has_used_data
                && (is_draining || client.consistency != Level::One)
                && client.connected_at <= demoted_at
                && client.core_port.is_none()
                && client.address.tcp().is_some()
                && !client.wants_close
        };
        let patience = state.settings.cluster.quorum_timeout;
        if !is_draining && is_cut_off(state) && state.now < demoted_at + patience {
            if demoted_at == state.now {
                tracing::warn!("cut off from the cluster: clients stay until the quorum timeout");
            }
            return server.dismiss_only(should_move);
        }
        let count = server.close_if(should_move);
        if count > 0 {
            let reason = match () {
                () if is_draining => "draining",
                () if master().is_some() => "outside the leader zone",
                () => "cut off from the cluster",
            };
            tracing::warn!(count, "{reason}: disconnecting clients for discovery");
        }
    }
}

/// Tells this node's subscribers which node they should leave. Jedis finds no other without that.
#[derive(Default)]
pub(crate) struct SwitchAnnouncer {
    routes: Arc<Routes>,
    master: Option<Master>,
    /// The members that no longer take clients, and when to announce that.
    pending: Vec<(Instant, NodeId, MapNode)>,
}

impl SwitchAnnouncer {
    pub(crate) fn tick(&mut self, state: &mut ServerState) {
        let (node, now) = (Arc::clone(&state.node), state.now);
        let previous = std::mem::replace(&mut self.routes, node.router().routes());
        // An event cannot depend on its subscriber. A node without Sentinel clients sends none.
        let Some(is_tls) = node.router().discovery_uses_tls() else {
            // This node may name itself to its first client, and be demoted before the next tick.
            self.master = Some(Master::Local);
            return;
        };
        let map = &self.routes.map;
        let is_lost = |id: &NodeId| {
            Some(*id) != map.local && map.nodes.get(id).is_none_or(|it| !it.takes_clients())
        };
        let was_usable = previous.map.nodes.iter().filter(|(_, it)| it.takes_clients());
        for (id, lost) in was_usable.filter(|(id, _)| is_lost(id)) {
            self.pending.extend([now, now + REPEAT_DELAY].map(|at| (at, *id, lost.clone())));
        }
        let address = |node: &MapNode| {
            let Endpoint { host, port } = Instance::of(node, is_tls)?.endpoint;
            Some(format!("{host} {port}"))
        };
        let address_of = |master| match master {
            Master::Local => address(map.nodes.get(&map.local?)?),
            Master::Other(id) => address(map.nodes.get(&id)?),
        };
        let (name, master) = (&node.config.sentinel_name, choose_master(state, map, Some(is_tls)));
        let mut left = Vec::new();
        for (_, id, lost) in self.pending.extract_if(.., |it| it.0 <= now) {
            if let Some(old) = address(&lost).filter(|_| is_lost(&id)) {
                state.routing.router.announce(b"+sdown", &format!("master {name} {old}"));
                left.push(old);
            }
        }
        let replaced = std::mem::replace(&mut self.master, master).filter(|it| Some(*it) != master);
        left.extend(replaced.and_then(address_of).filter(|old| !left.contains(old)));
        for (old, new) in left.iter().filter_map(|old| Some((old, address_of(master?)?))) {
            state.routing.router.announce(SWITCH_MASTER, &format!("{name} {old} {new}"));
        }
    }
}
