//! The slot map that clients receive: the master and the replicas of every slot, with their ports.
//!
//! A map is immutable, and building one takes time in proportion to its number of ranges.
//!
//! # Invariants
//!
//! - The ranges are in order, and cover either all slots or none.
//! - No address is both a master and a replica, and only reachable nodes are either.
//! - A draining node is neither, unless all nodes drain.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use gridkv_cluster::model::token::SLOT_COUNT;
use gridkv_cluster::model::token::slot_set::SlotSet;
use gridkv_cluster::wire::ports::{NodePorts, PortSet};
use gridkv_cluster::{NodeId, Slot};
use xxhash_rust::xxh3::xxh3_64;

use super::leaders::Leaders;

/// The number under which a standalone node appears in its own map.
const STANDALONE: NodeId = NodeId(0);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    Master,
    Replica,
}

/// A core group of a node. A node without core ports has one group, on its main port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Group {
    pub(crate) node: NodeId,
    pub(crate) index: usize,
}

/// A node that accepts clients over TCP.
#[derive(Clone, Debug)]
pub(crate) struct MapNode {
    pub(crate) identity: u64,
    /// `None` for a standalone node.
    pub(crate) cluster_address: Option<SocketAddr>,
    pub(crate) ports: NodePorts,
    /// True if the node is reachable and its current ports are known.
    pub(crate) is_available: bool,
    pub(crate) is_draining: bool,
    /// True if the node is in the leader zone.
    pub(crate) is_preferred: bool,
}

impl MapNode {
    /// Returns true if new clients should be sent to the node.
    pub(crate) const fn takes_clients(&self) -> bool {
        self.is_available && !self.is_draining
    }

    pub(crate) fn group_count(&self) -> usize {
        self.ports.first_slots.len().max(1)
    }

    /// Returns the ports that a client with or without TLS can use.
    pub(crate) fn port_set(&self, is_tls: bool) -> Option<&PortSet> {
        if is_tls { self.ports.tls.as_ref() } else { self.ports.plain.as_ref() }
    }

    fn has_replica_ports(&self) -> bool {
        self.ports.plain.iter().chain(&self.ports.tls).all(|set| !set.replicas.is_empty())
    }

    /// Returns the index and the last slot of the group that owns `slot`.
    fn group_of(&self, slot: u16) -> (usize, u16) {
        let next = self.ports.first_slots.partition_point(|first| *first <= slot);
        (next.saturating_sub(1), self.ports.first_slots.get(next).unwrap_or(&SLOT_COUNT) - 1)
    }
}

/// Consecutive slots with the same master and replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlotRange {
    pub(crate) first: u16,
    pub(crate) last: u16,
    pub(crate) master: Group,
    pub(crate) replicas: Vec<Group>,
}

/// The slots that a scan or a count covers.
#[derive(Debug, Default)]
pub(crate) struct SlotScope {
    pub(crate) slots: SlotSet,
    slot_count: u16,
    /// The number of slots whose masters are ordered before this scope's.
    preceding_count: u16,
}

impl SlotScope {
    /// Returns the scope's share of a cluster-wide key count. The shares of all masters add up to
    /// `count`.
    pub(crate) fn share(&self, count: u64) -> u64 {
        let cumulative_share = |slot_count: u16| {
            let part = u128::from(count) * u128::from(slot_count) / u128::from(SLOT_COUNT);
            u64::try_from(part).expect("the share does not exceed the count")
        };
        cumulative_share(self.preceding_count + self.slot_count)
            - cumulative_share(self.preceding_count)
    }
}

#[derive(Debug, Default)]
pub(crate) struct SlotMap {
    /// `None` until this node is a member of its cluster.
    pub(crate) local: Option<NodeId>,
    pub(crate) nodes: BTreeMap<NodeId, MapNode>,
    pub(crate) ranges: Vec<SlotRange>,
}

impl SlotMap {
    pub(super) fn standalone(identity: u64, ports: NodePorts) -> Self {
        let node = MapNode {
            identity,
            cluster_address: None,
            ports,
            is_available: true,
            is_draining: false,
            is_preferred: false,
        };
        let nodes = [(STANDALONE, node)].into();
        let mut map = Self { local: Some(STANDALONE), nodes, ranges: Vec::new() };
        map.push_run(0, SLOT_COUNT - 1, STANDALONE, &[]);
        map
    }

    pub(super) fn new(leaders: &Leaders, nodes: BTreeMap<NodeId, MapNode>) -> Self {
        let mut map = Self { local: leaders.local, nodes, ranges: Vec::new() };
        let all_drain = !map.nodes.values().any(MapNode::takes_clients);
        for (token, slot_count) in leaders.runs().filter(|_| leaders.local.is_some()) {
            let available = |node: NodeId| {
                map.nodes
                    .get(&node)
                    .filter(|it| it.takes_clients() || (it.is_available && all_drain))
            };
            let Some(leader) = leaders.leader(token, |it| available(it).is_some()) else { break };
            let mut replicas = leaders.replicas(token).to_vec();
            replicas.retain(|it| {
                *it != leader && available(*it).is_some_and(MapNode::has_replica_ports)
            });
            // Clients ignore the order, and a fixed one lets more ranges merge.
            replicas.sort_unstable();
            let first = token.slot().number();
            map.push_run(first, first + (slot_count - 1), leader, &replicas);
        }
        map
    }

    /// Appends the slots `first..=run_last`, split wherever a core group of one of the nodes ends.
    fn push_run(&mut self, mut first: u16, run_last: u16, leader: NodeId, replicas: &[NodeId]) {
        while first <= run_last {
            let mut last = run_last;
            let mut group_of = |node: &NodeId| {
                let (index, group_last) = self.nodes[node].group_of(first);
                last = last.min(group_last);
                Group { node: *node, index }
            };
            let master = group_of(&leader);
            let replicas: Vec<Group> = replicas.iter().map(group_of).collect();
            match self.ranges.last_mut() {
                Some(it) if it.master == master && it.replicas == replicas => it.last = last,
                _ => self.ranges.push(SlotRange { first, last, master, replicas }),
            }
            first = last + 1;
        }
    }

    /// Returns the node that Sentinel discovery names among those that are `usable`: one in the leader
    /// zone if possible, and this node before others. Each node picks a different other one first.
    pub(crate) fn discovery_target(
        &self,
        usable: impl Fn(NodeId, &MapNode) -> bool,
    ) -> Option<NodeId> {
        let local = self.local?;
        let nodes = self.nodes.range(local..).chain(self.nodes.range(..local));
        let nodes = nodes.filter(|(id, it)| it.takes_clients() && usable(**id, it));
        nodes.min_by_key(|(_, it)| !it.is_preferred).map(|(id, _)| *id)
    }

    pub(crate) fn master_of(&self, slot: Slot) -> Option<Group> {
        let index = self.ranges.partition_point(|range| range.last < slot.number());
        Some(self.ranges.get(index)?.master)
    }

    /// Returns true if the map names this node's core ports.
    pub(crate) fn has_core_ports(&self) -> bool {
        let local = self.local.and_then(|node| self.nodes.get(&node));
        local.is_some_and(|node| !node.ports.first_slots.is_empty())
    }

    /// Returns a hash of the master node of every slot.
    pub(super) fn digest(&self) -> u64 {
        let runs = self.ranges.chunk_by(|a, b| a.master.node == b.master.node);
        let numbers = runs.flat_map(|run| [run[0].first, run[0].master.node.0]);
        xxh3_64(&numbers.flat_map(u16::to_le_bytes).collect::<Vec<u8>>())
    }

    /// Returns the slots for which one of this node's groups has `role`, or any of them if `index`
    /// is `None`. Returns `None` if the map is empty.
    pub(crate) fn scope(&self, role: Role, index: Option<usize>) -> Option<SlotScope> {
        let node = self.local.filter(|_| !self.ranges.is_empty())?;
        let is_selected = |it: &Group| it.node == node && index.is_none_or(|at| at == it.index);
        let first_group = Group { node, index: index.unwrap_or(0) };
        let mut scope = SlotScope::default();
        for SlotRange { first, last, master, replicas } in &self.ranges {
            let groups = if role == Role::Master { std::slice::from_ref(master) } else { replicas };
            if groups.iter().any(is_selected) {
                scope.slots.insert_range(*first, *last);
                scope.slot_count += last - first + 1;
            } else if *master < first_group {
                scope.preceding_count += last - first + 1;
            }
        }
        Some(scope)
    }

    /// Returns each master's shard in the sense of `CLUSTER SHARDS`.
    pub(crate) fn shards(&self) -> BTreeMap<Group, RedisShard> {
        let mut shards = BTreeMap::new();
        for range in &self.ranges {
            let new = || RedisShard { ranges: Vec::new(), replicas: range.replicas.clone() };
            let shard = shards.entry(range.master).or_insert_with(new);
            shard.replicas.retain(|replica| range.replicas.contains(replica));
            match shard.ranges.last_mut() {
                Some((_, last)) if *last + 1 == range.first => *last = range.last,
                _ => shard.ranges.push((range.first, range.last)),
            }
        }
        shards
    }
}

/// The inclusive slot ranges of one master, and the groups that replicate all of them.
#[derive(Debug)]
pub(crate) struct RedisShard {
    pub(crate) ranges: Vec<(u16, u16)>,
    pub(crate) replicas: Vec<Group>,
}
