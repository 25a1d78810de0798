//! The addresses of the slot map as one connection sees them, and the reply to `CLUSTER SLOTS`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use gridkv_cluster::model::endpoint::Endpoint;
use gridkv_core::resp::{Protocol, Reply};

use crate::config::Config;
use crate::peers::redis_view::router::Routes;
use crate::peers::redis_view::slot_map::{Group, Role};

/// Maximum number of cached replies. There is one for each local IP address, with and without TLS.
const CACHED_COUNT_MAX: usize = 8;

#[derive(Clone, Debug)]
pub(crate) struct SlotView {
    pub(crate) routes: Arc<Routes>,
    is_tls: bool,
    /// The address that the client connected to, unless the node announces another one.
    reached: Option<SocketAddr>,
}

impl SlotView {
    pub(crate) fn new(
        routes: Arc<Routes>,
        config: &Config,
        local_address: Option<SocketAddr>,
        is_tls: bool,
    ) -> Self {
        let mut reached = local_address.filter(|_| config.announced(is_tls).is_none());
        // All ports then give the same reply, and share its cache entry.
        if let Some(address) = reached.as_mut().filter(|_| routes.map.has_core_ports()) {
            address.set_port(0);
        }
        Self { routes, is_tls, reached }
    }

    /// Returns the address of a group of the map. It has TLS if the connection does, provided that
    /// the group's node has such a port.
    pub(crate) fn endpoint(&self, group: Group, role: Role) -> Endpoint {
        let map = &self.routes.map;
        let node = &map.nodes[&group.node];
        let set = node.port_set(self.is_tls).or_else(|| node.port_set(!self.is_tls));
        let set = set.expect("every node of the map has a port");
        let reached = self.reached.filter(|_| map.local == Some(group.node));
        let main = reached.map_or_else(|| set.main.clone(), Endpoint::from);
        let ports = if role == Role::Master { &set.masters } else { &set.replicas };
        Endpoint { port: ports.get(group.index).copied().unwrap_or(main.port), ..main }
    }

    /// Returns the 40-digit ID that Redis tools expect. Its first 16 digits identify the node.
    pub(crate) fn id(&self, group: Group, role: Role) -> String {
        let identity = self.routes.map.nodes[&group.node].identity;
        format!("{identity:016x}{:024x}", 2 * group.index + usize::from(role == Role::Replica))
    }

    /// Encodes each slot range with its master, followed by its replicas.
    fn encode_slots(&self) -> Vec<u8> {
        let (mut bytes, mut nodes) = (Vec::new(), BTreeMap::new());
        // Arrays, integers and bulk strings are the same in both protocols.
        Reply::new(&mut bytes, Protocol::Resp2).array(self.routes.map.ranges.len());
        for range in &self.routes.map.ranges {
            let mut reply = Reply::new(&mut bytes, Protocol::Resp2);
            reply.array(3 + range.replicas.len());
            reply.integer(range.first.into());
            reply.integer(range.last.into());
            let replicas = range.replicas.iter().map(|group| (*group, Role::Replica));
            for (group, role) in std::iter::once((range.master, Role::Master)).chain(replicas) {
                let encode = || self.encode_node(group, role);
                bytes.extend_from_slice(nodes.entry((group, role)).or_insert_with(encode));
            }
        }
        bytes
    }

    fn encode_node(&self, group: Group, role: Role) -> Vec<u8> {
        let Endpoint { host, port } = self.endpoint(group, role);
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, Protocol::Resp2);
        reply.array(3);
        reply.bulk(host.as_bytes());
        reply.integer(port.into());
        reply.bulk(self.id(group, role).as_bytes());
        bytes
    }
}

/// Encoded replies to `CLUSTER SLOTS`. Some clients request the map many times for one scan.
#[derive(Debug, Default)]
pub(crate) struct SlotsCache(Mutex<Vec<(SlotView, Arc<[u8]>)>>);

impl SlotsCache {
    /// Returns the reply for `view`. The lock is not held while a reply is encoded.
    pub(crate) fn reply(&self, view: SlotView) -> Arc<[u8]> {
        let entries = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_current = |it: &SlotView| Arc::ptr_eq(&it.routes, &view.routes);
        let is_same = |it: &SlotView| (it.is_tls, it.reached) == (view.is_tls, view.reached);
        if let Some((_, bytes)) = entries().iter().find(|(it, _)| is_current(it) && is_same(it)) {
            return Arc::clone(bytes);
        }
        let bytes: Arc<[u8]> = view.encode_slots().into();
        let mut entries = entries();
        entries.retain(|(it, _)| is_current(it) && !is_same(it));
        entries.truncate(CACHED_COUNT_MAX - 1);
        entries.insert(0, (view, Arc::clone(&bytes)));
        bytes
    }
}
