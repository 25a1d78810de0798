//! The commands and events with which clients of Redis Sentinel find a live node.
//!
//! Every node serves every key, so a node names itself as the master, and the other reachable nodes
//! as both sentinels and replicas. A client that gets a reply thus never waits for failure
//! detection. A node that is stopping or cut off names no master, and clients ask the next one.
//!
//! Many clients ask again only after losing their connection, which is why Sentinel disconnects the
//! clients of a demoted master. A node that is cut off does the same: see [`Demotion`].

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
use crate::peers::redis_view::slot_map::MapNode;
use crate::server::Server;
use crate::server::commands::reply::ReplyExt as _;
use crate::server::commands::{Result, SessionCall};
use crate::server::state::ServerState;

/// The loss of a member is announced again after this time. A node that is being cut off may have
/// named itself before it noticed that.
const REPEAT_DELAY: Duration = Duration::from_secs(5);

/// A core checks at this interval whether it is cut off.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns true if clients should use this node.
fn is_eligible(state: &ServerState) -> bool {
    is_connected(state) && !state.node.draining.load(Ordering::Acquire)
}

fn is_connected(state: &ServerState) -> bool {
    state.core.replication.as_ref().is_none_or(|it| {
        let member_count = it.state().map_or(0, |state| state.topology.members.len());
        let is_fatal =
            |it: &_| matches!(it, UnreadyReason::NotMember | UnreadyReason::ClockSkew(_));
        it.readable_nodes().len() * 2 >= member_count
            && !it.unready_reasons(state.time(), &state.core.shards).iter().any(is_fatal)
    })
}

/// A node as one connection sees it.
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

/// Returns this node and the other reachable ones, after checking the name of the service.
fn discover(call: &SessionCall<'_, '_>) -> Result<(Instance, Vec<Instance>)> {
    let (node, client) = (&call.state.node, &call.client);
    if call.arguments.get(2).is_some_and(|name| *name != node.config.sentinel_name.as_bytes()) {
        return Err(Failure::text("ERR No such master with that name (option sentinel_name)"));
    }
    call.state.shared.sentinel_use[usize::from(client.is_tls)].store(true, Ordering::Relaxed);
    let (map, ports) = (&node.router().routes().map, &node.router().ports);
    let ports = if client.is_tls { &ports.tls } else { &ports.plain };
    let ports = ports.as_ref().ok_or_else(|| Failure::text("ERR this node has no TCP port"))?;
    let mut endpoint = ports.main.clone();
    if let Some(reached) = client
        .local_address
        .as_ref()
        .and_then(|it| it.tcp())
        .filter(|_| node.config.announce.is_none())
    {
        let port = if client.core_port.is_some() { endpoint.port } else { reached.port() };
        endpoint = Endpoint { port, ..reached.into() };
    }
    let identity = map.local.and_then(|it| map.nodes.get(&it)).map_or(0, |it| it.identity);
    let others = map.nodes.values().filter(|it| it.is_available && it.identity != identity);
    let others = others.filter_map(|it| Instance::of(it, client.is_tls));
    Ok((Instance { identity, endpoint }, others.collect()))
}

fn check_eligible(state: &ServerState) -> Result {
    let text =
        "MASTERDOWN this node is starting, stopping or cut off from its cluster; ask another one";
    if is_eligible(state) { Ok(()) } else { Err(Failure::text(text)) }
}

/// `SENTINEL GET-MASTER-ADDR-BY-NAME name`
pub(crate) fn master_address(call: &mut SessionCall<'_, '_>) -> Result {
    if call.arguments[2] != call.state.node.config.sentinel_name.as_bytes() {
        call.reply.null_array();
        return Ok(());
    }
    let Endpoint { host, port } = discover(call)?.0.endpoint;
    check_eligible(call.state).map(|()| call.reply.bulk_array(&[host, port.to_string()]))
}

/// `SENTINEL MASTERS` and `SENTINEL MASTER name`. To make it try the next node, redis-py needs a
/// flag from the first, and node-redis an error from the second.
pub(crate) fn masters(call: &mut SessionCall<'_, '_>) -> Result {
    if call.arguments.len() == 2 {
        call.client.on_sentinel_probe()?;
    }
    let (local, others) = discover(call)?;
    if call.arguments.len() == 2 {
        call.reply.array(1);
    } else {
        check_eligible(call.state)?;
    }
    let count = others.len().to_string();
    let fields = [
        ("name", &call.state.node.config.sentinel_name[..]),
        ("flags", if is_eligible(call.state) { "master" } else { "s_down,master" }),
        ("role-reported", "master"),
        ("config-epoch", "0"),
        ("num-slaves", &count),
        ("num-other-sentinels", &count),
        ("quorum", "1"),
    ];
    local.write(&mut call.reply, &fields);
    Ok(())
}

/// `SENTINEL SENTINELS name` and `SENTINEL REPLICAS name`
pub(crate) fn other_nodes(call: &mut SessionCall<'_, '_>) -> Result {
    let (Instance { endpoint: Endpoint { host, port }, .. }, mut others) = discover(call)?;
    let (port, are_sentinels) = (port.to_string(), is_keyword(call.arguments[1], "SENTINELS"));
    if !are_sentinels && call.client.expects == Expectation::ProbedSentinel {
        others.clear();
    }
    let role: &[_] = if are_sentinels {
        &[("flags", "sentinel")]
    } else {
        &[
            ("flags", "slave"),
            ("master-link-status", "ok"),
            ("master-host", &host),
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

/// Disconnects the clients of one core while it is cut off, so that they discover another node.
///
/// Discovery uses a separate connection, so Sentinel clients cannot be told from others. These
/// connections stay open:
///
/// - all, on a node that has never been used for discovery;
/// - those at level `one`, which the node can still serve;
/// - those that have used no key or channel, such as an operator's;
/// - those that discovery cannot have led here: on a core port or a Unix socket, or opened after the
///   demotion. A client that knows only this node is thus disconnected once.
#[derive(Default)]
pub(crate) struct Demotion {
    checked_at: Option<Instant>,
    was_cut_off: bool,
    /// The time of the second failed check in a row. One may be due to a link that is reconnecting.
    demoted_at: Option<Instant>,
}

impl Demotion {
    pub(crate) fn tick(&mut self, server: &mut Server, state: &ServerState) {
        if self.checked_at.is_some_and(|at| state.now < at + CHECK_INTERVAL) {
            return;
        }
        self.checked_at = Some(state.now);
        let is_used = state.shared.sentinel_use.iter().any(|it| it.load(Ordering::Relaxed));
        let is_cut_off = is_used && !is_connected(state);
        if !(std::mem::replace(&mut self.was_cut_off, is_cut_off) && is_cut_off) {
            self.demoted_at = None;
            return;
        }
        let demoted_at = *self.demoted_at.get_or_insert(state.now);
        let count = server.close_if(|client| {
            client.has_used_data
                && client.consistency != Level::One
                && client.core_port.is_none()
                && client.address.tcp().is_some()
                && client.connected_at <= demoted_at
                && !client.wants_close
        });
        if count > 0 {
            tracing::warn!(count, "cut off from the cluster: disconnecting clients for discovery");
        }
    }
}

/// Announces the loss of members to this node's subscribers. Jedis finds no other node without that.
#[derive(Default)]
pub(crate) struct LossAnnouncer {
    routes: Arc<Routes>,
    pending: Vec<(Instant, NodeId, MapNode)>,
}

impl LossAnnouncer {
    pub(crate) fn tick(&mut self, state: &mut ServerState) {
        let (node, now) = (Arc::clone(&state.node), state.now);
        let previous = std::mem::replace(&mut self.routes, node.router().routes());
        let map = &self.routes.map;
        let is_lost = |id: &NodeId| map.nodes.get(id).is_none_or(|it| !it.is_available);
        for (id, lost) in
            previous.map.nodes.iter().filter(|(id, it)| it.is_available && is_lost(id))
        {
            self.pending.extend([now, now + REPEAT_DELAY].map(|at| (at, *id, lost.clone())));
        }
        // An event cannot depend on its subscriber. A node without Sentinel clients sends none.
        let is_used =
            |is_tls: &bool| state.shared.sentinel_use[usize::from(*is_tls)].load(Ordering::Relaxed);
        let is_tls = [true, false].into_iter().find(is_used);
        let address = |node: &MapNode| {
            let Endpoint { host, port } = Instance::of(node, is_tls?)?.endpoint;
            Some(format!("{host} {port}"))
        };
        for (_, _, lost) in
            self.pending.extract_if(.., |it| it.0 <= now).filter(|it| is_lost(&it.1))
        {
            let local = map.local.and_then(|it| map.nodes.get(&it)).and_then(address);
            let (name, Some(old), Some(new)) = (&node.config.sentinel_name, address(&lost), local)
            else {
                continue;
            };
            state.routing.router.announce(b"+sdown", &format!("master {name} {old}"));
            if is_eligible(state) {
                state.routing.router.announce(SWITCH_MASTER, &format!("{name} {old} {new}"));
            }
        }
    }
}
