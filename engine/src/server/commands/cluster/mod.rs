//! Cluster commands: `CLUSTER INFO`, `NODES`, `MYID`, `SHARDS` and `SLOTS`, the commands on the
//! keys of a slot, and `GRIDKV CONSISTENCY` and `SCOPE`.
//!
//! The replies show the actual slot placement ([`redis_view`](crate::peers::redis_view)).
//!
//! Commands on the keys of a slot see only the live keys stored on this node, whether or not it is
//! in a cluster.

pub(crate) mod mode;
pub(crate) mod sentinel;

use gridkv_cluster::model::endpoint::Endpoint;
use gridkv_cluster::model::token::SLOT_COUNT;
use gridkv_cluster::model::token::database::name_of;
use gridkv_cluster::quorum::Level;
use gridkv_cluster::{ClientSlot, NodeId, Slot, Token};
use gridkv_core::error::Error;
use gridkv_core::exec::{integer, is_keyword};
use gridkv_core::resp::Reply;
use gridkv_core::resp::failure::Failure;
use gridkv_core::shard::Shards;

use super::reply::ReplyExt as _;
use super::scope::Scope;
use super::{Result, SessionCall, TaskCall, parse_level};
use crate::api::health::HealthVerdict;
use crate::peers::host::PeerHost;
use crate::peers::redis_view::leaders::SlotCounts;
use crate::peers::redis_view::slot_map::{Group, MapNode, Role};
use crate::peers::status::{MemberState, Status};
use crate::runtime::node::{CONTROL_CORE, Node};
use crate::server::slot_view::SlotView;

/// Number of index positions examined per step when scanning a slot, which covers 100 to 200 keys.
/// At the end of the slot, the rest of the step is wasted on the keys that follow it.
const STEP_POSITIONS: usize = 256;

/// Encoding overhead of a key in a reply, in bytes.
const KEY_OVERHEAD_BYTES: usize = 16;

/// Size in bytes of the reply buffers, so that no single step copies or frees all keys.
const CHUNK_BYTES: usize = 256 << 10;

/// Returns the current slot map. Fails on a standalone node without core ports.
async fn load_view(call: &TaskCall) -> Result<SlotView> {
    let (node, client) = (call.handle.node(), &call.client);
    check_enabled(node)?;
    if node.is_replicated() {
        // A client that has just lost a master must not have to wait for the next timer tick.
        call.handle
            .caller()
            .on_core(CONTROL_CORE, |host: &mut PeerHost| host.update_slot_map())
            .await?;
    }
    Ok(SlotView::new(node.router().routes(), &node.config, client.local_address, client.is_tls))
}

/// Returns the master that stands for the connection's port. For a main port, it is the first one.
fn own_group(call: &TaskCall, view: &SlotView) -> Option<Group> {
    let map = &view.routes.map;
    let port = call.client.core_port.as_ref().filter(|_| map.has_core_ports());
    let node = map.local.filter(|node| map.nodes.contains_key(node))?;
    Some(Group { node, index: port.map_or(0, |port| port.group) })
}

fn check_enabled(node: &Node) -> Result {
    if node.is_replicated() || !node.router().ports.first_slots.is_empty() {
        return Ok(());
    }
    Err(Failure::text("ERR This instance has cluster support disabled"))
}

/// `CLUSTER INFO`
pub(crate) async fn info(call: TaskCall) -> Result {
    let (view, status) = (load_view(&call).await?, Status::collect(&call.handle).await?);
    let (map, quorums) = (&view.routes.map, call.handle.node().config.cluster.quorums());
    let suspected = status.members.iter().filter(|it| it.state == MemberState::Suspect);
    let counts = match &status.leaders {
        Some(leaders) => {
            leaders.slot_counts(quorums, &suspected.map(|it| NodeId(it.node)).collect())
        }
        None if call.handle.is_replicated() => SlotCounts::default(),
        None => SlotCounts { assigned: SLOT_COUNT, ok: SLOT_COUNT, ..SlotCounts::default() },
    };
    let known_count: usize = map.nodes.values().map(MapNode::group_count).sum();
    let health = call.handle.health().await?;
    // Some clients send no request at all to a cluster that has failed.
    let has_failed = health.verdict() == HealthVerdict::Down && !health.is_partly_available;
    let state = if has_failed { "fail" } else { "ok" };
    let lines = [
        "cluster_enabled:1".to_owned(),
        format!("cluster_state:{state}"),
        format!("cluster_slots_assigned:{}", counts.assigned),
        format!("cluster_slots_ok:{}", counts.ok),
        format!("cluster_slots_pfail:{}", counts.suspected),
        format!("cluster_slots_fail:{}", counts.failed),
        format!("cluster_known_nodes:{known_count}"),
        format!("cluster_size:{}", map.shards().len()),
        format!("cluster_current_epoch:{}", status.epoch),
        format!("cluster_my_epoch:{}", status.epoch),
        format!("gridkv_replicas:{}", status.replicas),
        format!("gridkv_standing:{}", status.state),
        format!("gridkv_health:{health}"),
    ];
    call.reply(|reply| reply.bulk((lines.join("\r\n") + "\r\n").as_bytes()));
    Ok(())
}

/// `CLUSTER MYID`
pub(crate) async fn my_id(call: TaskCall) -> Result {
    let view = load_view(&call).await?;
    let id = own_group(&call, &view).map(|group| view.id(group, Role::Master));
    call.reply(|reply| reply.bulk(id.unwrap_or_default().as_bytes()));
    Ok(())
}

/// `CLUSTER NODES`: lists each master with its slots. Replica ports are omitted, because the format
/// allows a replica only one master.
pub(crate) async fn nodes(call: TaskCall) -> Result {
    if call.client.core_port.is_none() {
        call.client.expects.check_cluster_probe()?;
    }
    let (view, status) = (load_view(&call).await?, Status::collect(&call.handle).await?);
    let (map, myself) = (&view.routes.map, own_group(&call, &view));
    let shards = map.shards();
    let mut lines = String::new();
    for (number, node) in &map.nodes {
        let member = status.members.iter().find(|it| it.node == number.0);
        let is_connected = node.is_available || map.local == Some(*number);
        let failure = match (member.map_or(MemberState::Alive, |it| it.state), is_connected) {
            (MemberState::Alive, true) => "",
            (MemberState::Alive | MemberState::Suspect, _) => ",fail?",
            _ => ",fail",
        };
        let link = if is_connected { "connected" } else { "disconnected" };
        let bus_port = node.cluster_address.map_or(0, |address| address.port());
        for group in (0..node.group_count()).map(|index| Group { node: *number, index }) {
            let endpoint = view.endpoint(group, Role::Master);
            let Endpoint { host, port } = &endpoint;
            let name = endpoint.address().map_or_else(|| format!(",{host}"), |_| String::new());
            let role = if myself == Some(group) { "myself,master" } else { "master" };
            let ranges = shards.get(&group).into_iter().flat_map(|shard| &shard.ranges);
            let ranges: String = ranges.map(range_text).collect();
            let (id, epoch) = (view.id(group, Role::Master), status.epoch);
            lines.push_str(&format!(
                "{id} {host}:{port}@{bus_port}{name} {role}{failure} - 0 0 {epoch} {link}{ranges}\n"
            ));
        }
    }
    call.reply(|reply| reply.bulk(lines.as_bytes()));
    Ok(())
}

fn range_text((first, last): &(u16, u16)) -> String {
    if first == last { format!(" {first}") } else { format!(" {first}-{last}") }
}

/// `CLUSTER SHARDS`: one shard per master, with the nodes that replicate all of its slots.
pub(crate) async fn shards(call: TaskCall) -> Result {
    let view = load_view(&call).await?;
    let shards = view.routes.map.shards();
    call.reply(|reply| {
        reply.array(shards.len());
        for (master, shard) in &shards {
            reply.map(2);
            reply.bulk(b"slots");
            reply.array(2 * shard.ranges.len());
            for (first, last) in &shard.ranges {
                reply.integer(i64::from(*first));
                reply.integer(i64::from(*last));
            }
            reply.bulk(b"nodes");
            reply.array(1 + shard.replicas.len());
            write_node(reply, &view, *master, Role::Master);
            for replica in &shard.replicas {
                write_node(reply, &view, *replica, Role::Replica);
            }
        }
    });
    Ok(())
}

fn write_node(reply: &mut Reply<'_>, view: &SlotView, group: Group, role: Role) {
    let endpoint = view.endpoint(group, role);
    let host = &endpoint.host;
    let has_hostname = endpoint.address().is_none();
    let address = view.routes.map.nodes[&group.node].cluster_address.filter(|_| has_hostname);
    let ip = address.map_or_else(|| host.clone(), |address| address.ip().to_string());
    reply.map(if has_hostname { 8 } else { 7 });
    reply.bulk_entry("id", &view.id(group, role));
    reply.bulk_entry("ip", &ip);
    reply.bulk_entry("endpoint", host);
    if has_hostname {
        reply.bulk_entry("hostname", host);
    }
    reply.number_entry("port", endpoint.port);
    reply.bulk_entry("role", if role == Role::Master { "master" } else { "replica" });
    reply.number_entry("replication-offset", 0);
    reply.bulk_entry("health", "online");
}

/// `CLUSTER SLOTS`: each slot range with its master, followed by its reachable replicas.
pub(crate) async fn slots(call: TaskCall) -> Result {
    let view = load_view(&call).await?;
    call.out.replace(call.handle.node().server().slots_cache.reply(view).to_vec());
    Ok(())
}

/// `READONLY`, `READWRITE` and `ASKING`. They have no effect, because a replica port serves any key
/// and no port replies with `ASK`.
pub(crate) fn ignore_routing_hint(call: &mut SessionCall<'_, '_>) -> Result {
    check_enabled(&call.state.node)?;
    call.reply.ok();
    Ok(())
}

/// `CLUSTER KEYSLOT key`
pub(crate) fn key_slot(call: &mut SessionCall<'_, '_>) -> Result {
    call.reply.integer(i64::from(ClientSlot::for_key(call.arguments[2]).number()));
    Ok(())
}

/// `CLUSTER COUNTKEYSINSLOT slot`
pub(crate) async fn count_keys_in_slot(call: TaskCall) -> Result {
    let slot = to_slot(integer(&call.arguments[2])?);
    let slot = slot.ok_or_else(|| Failure::text("ERR Invalid slot"))?;
    let (mut next, mut count) = (Some(slot.first()), 0_usize);
    while let Some(from) = next {
        let (visited, resume_at) = scan_step(&call, from, |_| ()).await?;
        next = resume_at;
        count += visited.len();
    }
    call.reply(|reply| reply.number(count));
    Ok(())
}

/// `CLUSTER GETKEYSINSLOT slot count`
pub(crate) async fn keys_in_slot(call: TaskCall) -> Result {
    let slot = to_slot(integer(&call.arguments[2])?);
    let count_max = usize::try_from(integer(&call.arguments[3])?).ok();
    let valid = slot.zip(count_max);
    let (slot, count_max) =
        valid.ok_or_else(|| Failure::text("ERR Invalid slot or number of keys"))?;
    let limit = call.handle.node().config.output_limit;
    let (mut next, mut count, mut bytes) = (Some(slot.first()), 0, 0);
    let (mut chunks, mut chunk) = (vec![Vec::new()], Vec::new());
    while let Some(from) = next.filter(|_| count < count_max) {
        let (mut keys, resume_at) = scan_step(&call, from, <[u8]>::to_vec).await?;
        next = resume_at;
        keys.truncate(count_max - count);
        bytes += keys.iter().map(|key| KEY_OVERHEAD_BYTES + key.len()).sum::<usize>();
        if bytes > limit {
            let message = "ERR the reply would exceed output_limit; request fewer keys";
            return Err(Failure::text(message));
        }
        count += keys.len();
        let mut reply = Reply::new(&mut chunk, call.protocol);
        keys.iter().for_each(|key| reply.bulk(key));
        if chunk.len() >= CHUNK_BYTES {
            chunks.push(std::mem::take(&mut chunk));
        }
    }
    // The key count comes first in the reply but is known only now.
    Reply::new(&mut chunks[0], call.protocol).array(count);
    call.chunks.replace(chunks);
    call.out.replace(chunk);
    Ok(())
}

fn to_slot(number: i64) -> Option<Slot> {
    u16::try_from(number).ok().and_then(Slot::new)
}

/// Scans one step of this node's live keys in the slot of `from`. Returns the result of `extract`
/// for each key, and the position at which to resume, or `None` at the end of the slot.
async fn scan_step<T: Send + 'static>(
    call: &TaskCall,
    from: Token,
    extract: fn(&[u8]) -> T,
) -> Result<(Vec<T>, Option<Token>), Error> {
    let (slot, handle, database) = (from.slot(), &call.handle, call.client.database);
    let work = move |shards: &mut Shards| {
        let mut items = Vec::new();
        let next = shards.store(from).scan(from, STEP_POSITIONS, &mut |entry| {
            if entry.token.slot() == slot && database.contains(entry.key) {
                items.push(extract(name_of(entry.key)));
            }
        })?;
        Ok((items, next.filter(|next| *next <= slot.last())))
    };
    handle.caller().run_retryable(handle.node().layout.core_of(from), work).await
}

/// `GRIDKV CONSISTENCY [one | quorum | all | linearizable | N]`: gets or sets the consistency level
/// of this connection.
pub(crate) fn consistency(call: &mut SessionCall<'_, '_>) -> Result {
    match call.arguments[2..] {
        [] => {
            let level = match call.client.consistency {
                Level::One => "one".to_owned(),
                Level::Quorum => "quorum".to_owned(),
                Level::All => "all".to_owned(),
                Level::Linearizable => "linearizable".to_owned(),
                Level::Count(count) => count.to_string(),
            };
            call.reply.bulk(level.as_bytes());
        }
        [arg] => {
            call.client.consistency = parse_level(arg)?;
            call.reply.ok();
        }
        _ => return Err(Failure::Arity("gridkv|consistency".to_owned())),
    }
    Ok(())
}

/// `GRIDKV SCOPE [auto | cluster | node]`: gets or sets which keys `SCAN`, `KEYS` and `DBSIZE`
/// cover on this connection.
pub(crate) fn scope(call: &mut SessionCall<'_, '_>) -> Result {
    match call.arguments[2..] {
        [] => {
            let scope = match call.client.scope {
                Scope::Auto => "auto",
                Scope::Cluster => "cluster",
                Scope::Node => "node",
            };
            call.reply.bulk(scope.as_bytes());
            return Ok(());
        }
        [arg] if is_keyword(arg, "auto") => call.client.scope = Scope::Auto,
        [arg] if is_keyword(arg, "cluster") => call.client.scope = Scope::Cluster,
        [arg] if is_keyword(arg, "node") => call.client.scope = Scope::Node,
        _ => return Err(Failure::text("ERR expected auto, cluster or node")),
    }
    call.reply.ok();
    Ok(())
}
