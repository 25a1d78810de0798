//! Keeps a node's current [`SlotMap`], and decides which slots its master ports redirect.
//!
//! Any port can serve any key, so a redirect is only an optimization, and must never cause an
//! error. In particular, nodes that disagree about liveness or the topology must not send a client
//! in a circle.
//!
//! # Invariants
//!
//! - A node starts redirecting a slot to another node only after that node has announced the same
//!   map, and so serves the slot itself. A circle therefore requires two nodes to swap their maps
//!   while their announcements are in flight.
//! - It then continues for as long as the slot's master stays the same. Otherwise an unrelated
//!   change could let a pipelined request overtake a redirected one on the same key.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gridkv_cluster::model::token::slot_set::{AtomicSlotSet, SlotSet};
use gridkv_cluster::topology::Member;
use gridkv_cluster::wire::ports::{ClientState, NodePorts, PortAnnouncement, PortSet};
use gridkv_cluster::{Instant, NodeId, Slot, Token};

use super::exchange::Exchange;
use super::leaders::Leaders;
use super::slot_map::{Group, MapNode, Role, SlotMap};

/// A master or replica port of this node.
#[derive(Debug)]
pub(crate) struct CorePort {
    pub(crate) role: Role,
    /// The index of its core group.
    pub(crate) group: usize,
    /// The cores of that group.
    pub(crate) cores: Vec<usize>,
    /// Always empty for a replica port.
    redirected: AtomicSlotSet,
}

impl CorePort {
    pub(crate) fn new(role: Role, group: usize, cores: Vec<usize>) -> Self {
        Self { role, group, cores, redirected: AtomicSlotSet::empty() }
    }

    /// Returns true if no request for `token` is redirected. Tests one bit.
    #[inline]
    pub(crate) fn serves(&self, token: Token) -> bool {
        !self.redirected.contains(token)
    }
}

/// A map, with the slots that may be redirected to each node.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    pub(crate) map: SlotMap,
    confirmed: BTreeMap<NodeId, SlotSet>,
}

impl Routes {
    /// Returns the master to which `port` redirects `slot`, or `None` if it serves the slot.
    pub(crate) fn redirect(&self, port: &CorePort, slot: Slot) -> Option<Group> {
        let master = self.map.master_of(slot).filter(|_| port.role == Role::Master)?;
        let is_own = Some(master.node) == self.map.local && master.index == port.group;
        (!is_own && self.confirmed.get(&master.node)?.contains(slot.first())).then_some(master)
    }

    /// Returns the routes for a new map. `agrees` tells whether a peer has announced that map.
    fn next(&self, map: SlotMap, agrees: impl Fn(NodeId) -> bool) -> Self {
        let mut confirmed = BTreeMap::<NodeId, SlotSet>::new();
        for range in map.ranges.iter().filter(|_| map.has_core_ports()) {
            confirmed.entry(range.master.node).or_default().insert_range(range.first, range.last);
        }
        let none = SlotSet::default();
        for (node, slots) in &mut confirmed {
            if Some(*node) != map.local && !agrees(*node) {
                slots.intersect(self.confirmed.get(node).unwrap_or(&none));
            }
        }
        Self { map, confirmed }
    }
}

/// The inputs of the map. Only the control core uses them.
#[derive(Debug)]
struct Inputs {
    exchange: Exchange,
    /// The leaders from which the map was built, or `None` if it must be rebuilt.
    leaders: Option<Leaders>,
}

/// The node-wide routing state. The control core updates it, and all cores read it.
#[derive(Debug)]
pub(crate) struct Router {
    pub(crate) ports: NodePorts,
    /// The master ports, by group.
    masters: Vec<Arc<CorePort>>,
    /// Locked only to copy or replace the pointer.
    routes: Mutex<Arc<Routes>>,
    inputs: Mutex<Inputs>,
    /// Whether a client has used Sentinel discovery on this node, without and with TLS.
    discovery_use: [AtomicBool; 2],
    /// Whether a client has done so on another member.
    has_remote_discovery: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Router {
    /// Returns the group of a core. A core without ports counts for the first group.
    pub(crate) fn group_of(&self, core: usize) -> usize {
        self.masters.iter().find(|port| port.cores.contains(&core)).map_or(0, |port| port.group)
    }

    /// Creates a router with an empty map. `run_id` must differ between the processes of a node.
    pub(crate) fn new(run_id: u64, ports: NodePorts, masters: Vec<Arc<CorePort>>) -> Self {
        let inputs = Inputs { exchange: Exchange::new(run_id, ports.clone()), leaders: None };
        Self {
            ports,
            masters,
            routes: Mutex::default(),
            inputs: Mutex::new(inputs),
            discovery_use: Default::default(),
            has_remote_discovery: AtomicBool::new(false),
        }
    }

    /// Records that a client has used Sentinel discovery.
    pub(crate) fn on_discovery(&self, is_tls: bool) {
        self.discovery_use[usize::from(is_tls)].store(true, Ordering::Relaxed);
    }

    /// Returns whether this node's Sentinel clients use TLS, or `None` if it has had none.
    pub(crate) fn discovery_uses_tls(&self) -> Option<bool> {
        let is_used =
            |is_tls: &bool| self.discovery_use[usize::from(*is_tls)].load(Ordering::Relaxed);
        [true, false].into_iter().find(is_used)
    }

    /// Returns true if discovery may have led a client to this node.
    pub(crate) fn may_be_discovered(&self) -> bool {
        self.discovery_uses_tls().is_some() || self.has_remote_discovery.load(Ordering::Relaxed)
    }

    /// Installs the map of a standalone node, which never changes.
    pub(crate) fn set_standalone(&self, identity: u64) {
        self.install(SlotMap::standalone(identity, self.ports.clone()), |_| false);
    }

    pub(crate) fn routes(&self) -> Arc<Routes> {
        Arc::clone(&lock(&self.routes))
    }

    pub(crate) fn announcement(&self) -> PortAnnouncement {
        lock(&self.inputs).exchange.local().clone()
    }

    /// Records a peer's announcement, which takes effect at the next [`Router::update`]. It is a
    /// reply if `acked_sequence` is set.
    pub(crate) fn on_announcement(
        &self,
        node: NodeId,
        announcement: PortAnnouncement,
        acked_sequence: Option<u64>,
    ) {
        self.has_remote_discovery
            .fetch_or(announcement.clients.serves_discovery, Ordering::Relaxed);
        let mut inputs = lock(&self.inputs);
        if inputs.exchange.on_announcement(node, announcement, acked_sequence) {
            inputs.leaders = None;
        }
    }

    /// Rebuilds the map if its inputs have changed. Returns the members to which
    /// [`Router::announcement`] must be sent.
    pub(crate) fn update(&self, now: Instant, leaders: Leaders, is_draining: bool) -> Vec<NodeId> {
        let Inputs { exchange, leaders: built_from } = &mut *lock(&self.inputs);
        let serves_discovery = self.discovery_uses_tls().is_some();
        let has_changed = exchange.set_clients(ClientState { is_draining, serves_discovery });
        if has_changed || !built_from.as_ref().is_some_and(|it| it.same_as(&leaders)) {
            let mut peers = leaders.reachable.clone();
            peers.retain(|node| leaders.local.is_some_and(|local| local != *node));
            exchange.set_peers(&peers);
            let members = leaders.topology.members.iter();
            let nodes =
                members.filter_map(|it| Some((it.node(), map_node(it, &leaders, exchange)?)));
            let map = SlotMap::new(&leaders, nodes.collect());
            let digest = map.digest();
            self.install(map, |node| {
                exchange.announcement_of(node).is_some_and(|it| it.map_digest == digest)
            });
            exchange.set_map_digest(digest);
            *built_from = Some(leaders);
        }
        exchange.poll_recipients(now)
    }

    fn install(&self, map: SlotMap, agrees: impl Fn(NodeId) -> bool) {
        let previous = self.routes();
        let routes = Arc::new(previous.next(map, agrees));
        *lock(&self.routes) = Arc::clone(&routes);
        let mut confirmed = SlotSet::default();
        routes.confirmed.values().for_each(|slots| confirmed.extend(slots));
        let mut own = vec![SlotSet::default(); self.masters.len()];
        for range in routes.map.ranges.iter().filter(|it| Some(it.master.node) == routes.map.local)
        {
            if let Some(slots) = own.get_mut(range.master.index) {
                slots.insert_range(range.first, range.last);
            }
        }
        for (port, own) in self.masters.iter().zip(&own) {
            port.redirected.store_difference(&confirmed, own);
        }
    }
}

/// Describes a member, unless it accepts no clients.
fn map_node(member: &Member, leaders: &Leaders, exchange: &Exchange) -> Option<MapNode> {
    let announcement = match leaders.local == Some(member.node()) {
        true => Some(exchange.local()),
        false => exchange.announcement_of(member.node()),
    };
    let ports = announcement.map(|it| it.ports.clone()).or_else(|| {
        let main = member.client_endpoint.clone()?;
        let set = PortSet { main, masters: Vec::new(), replicas: Vec::new() };
        Some(NodePorts { plain: Some(set), ..NodePorts::default() })
    });
    // A client that was sent to a main port in the meantime would never be redirected.
    let is_known = announcement.is_some();
    Some(MapNode {
        identity: member.id,
        cluster_address: Some(member.address),
        ports: ports.filter(|it| it.plain.is_some() || it.tls.is_some())?,
        is_available: is_known && leaders.reachable.contains(&member.node()),
        is_draining: announcement.is_some_and(|it| it.clients.is_draining),
        is_preferred: leaders.topology.is_preferred_leader(member),
    })
}
