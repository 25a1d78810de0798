//! The cluster as presented to Redis Cluster clients.
//!
//! The master of a slot is its first replica that is reachable and accepts clients. This is the
//! node that proposes the slot's read-modify-write commands, unless it is temporarily suspected.
//! The other replicas are shown as replicas. Every reachable member is thus a master for some slots
//! and a replica for others, and every node serves every key.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use gridkv_cluster::Token;
use gridkv_cluster::model::NodeId;
use gridkv_cluster::quorum::QuorumConfig;
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::token::SLOT_COUNT;
use gridkv_cluster::topology::Topology;
use gridkv_cluster::topology::endpoint::Endpoint;
use gridkv_cluster::topology::placement::Placement;
use gridkv_cluster::topology::replica_set::ReplicaSet;
use gridkv_core::error::Error;

use super::status::{MemberState, MemberStatus, Status};
use crate::api::handle::Handle;
use crate::runtime::node::CONTROL_CORE;

/// The number of reachable replicas per key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaCounts {
    /// The lowest count of any key.
    pub(crate) min: usize,
    /// The replication factor.
    pub(crate) target: usize,
    /// True if all keys have the same count.
    pub(crate) is_uniform: bool,
    /// True if losing one more member would make some keys unavailable at `quorum`.
    pub(crate) is_critical: bool,
}

/// This node's view of the leader of each slot.
#[derive(Clone, Debug)]
pub(crate) struct Leaders {
    topology: Arc<Topology>,
    placement: Arc<Placement>,
    local: Option<NodeId>,
    /// Minimum number of replicas that must acknowledge a write.
    write_replicas_min: usize,
    /// The reachable members, including this one.
    reachable: BTreeSet<NodeId>,
}

impl Leaders {
    pub(super) fn new(cluster_state: &ClusterState, reachable: BTreeSet<NodeId>) -> Self {
        let topology = Arc::clone(&cluster_state.topology);
        let placement = Arc::clone(&cluster_state.placement);
        let write_replicas_min = topology.acks_min();
        Self { topology, placement, local: cluster_state.local, write_replicas_min, reachable }
    }

    /// Returns the leader of a token's slot, or `None` if no replica of the slot accepts clients.
    /// If none of those replicas is reachable, returns the first.
    pub(crate) fn leader(&self, token: Token) -> Option<NodeId> {
        let accepts_clients = |node: &&NodeId| {
            self.topology.by_node(**node).is_some_and(|member| member.client_endpoint.is_some())
        };
        let mut replicas = self.placement.replicas(token).iter().filter(accepts_clients);
        let first = replicas.clone().next();
        replicas.find(|node| self.reachable.contains(node)).or(first).copied()
    }

    /// Returns true if every slot has the same leader in both views.
    pub(crate) fn same_as(&self, other: &Self) -> bool {
        if self.topology.epoch == other.topology.epoch && self.reachable == other.reachable {
            return true;
        }
        // The leader can change only at the start of a run in one of the two views.
        self.runs().chain(other.runs()).all(|(token, _)| self.leader(token) == other.leader(token))
    }

    /// Returns the first token and the slot count of each run of slots with the same replicas.
    fn runs(&self) -> impl Iterator<Item = (Token, u16)> {
        self.placement.runs(Token::MIN, Token::MAX)
    }

    /// Returns true if this node leads a token's slot.
    pub(crate) fn is_local(&self, token: Token) -> bool {
        self.leader(token) == self.local
    }

    /// Returns the first token at or after `token` in a slot that this node leads.
    pub(crate) fn next_local(&self, mut token: Token) -> Option<Token> {
        self.local?;
        while !self.is_local(token) {
            token = self.placement.run_end(token).next()?;
        }
        Some(token)
    }

    /// Counts the reachable replicas and checks if one more failure can be tolerated.
    pub(crate) fn replica_counts(&self, quorums: QuorumConfig) -> ReplicaCounts {
        let target = usize::from(self.topology.replica_count);
        let (mut min, mut max, mut is_critical) = (usize::MAX, 0, false);
        for (from, _) in self.runs() {
            let reachable =
                self.placement.replicas(from).iter().filter(|it| self.reachable.contains(it));
            let reachable: Vec<NodeId> = reachable.copied().collect();
            min = min.min(reachable.len());
            max = max.max(reachable.len());
            let set = self.placement.replica_set(from);
            is_critical |= reachable.iter().any(|lost| {
                let survives = |node| node != *lost && self.reachable.contains(&node);
                !quorums.are_reachable(set, self.write_replicas_min, survives)
            });
        }
        ReplicaCounts { min, target, is_uniform: min == max, is_critical }
    }

    /// Returns this node's share of a cluster-wide key count. The shares of all leaders add up to
    /// `count`.
    pub(crate) fn local_share(&self, count: u64) -> u64 {
        let (mut preceding_slots, mut local_slots) = (0, 0);
        for (token, slot_count) in self.runs() {
            let leader = self.leader(token);
            if leader.is_none() || leader < self.local {
                preceding_slots += u64::from(slot_count);
            } else if leader == self.local {
                local_slots += u64::from(slot_count);
            }
        }
        let cumulative_share = |slot_count: u64| {
            let part = u128::from(count) * u128::from(slot_count) / u128::from(SLOT_COUNT);
            u64::try_from(part).expect("the share does not exceed the count")
        };
        cumulative_share(preceding_slots + local_slots) - cumulative_share(preceding_slots)
    }
}

/// Returns the leader of each slot, or [`Error::NotApplied`] if the node has no topology yet.
pub(crate) async fn leaders(handle: &Handle) -> Result<Leaders, Error> {
    let find = |host: &mut super::host::PeerHost| {
        let replication = host.replication()?;
        Some(Leaders::new(replication.state()?, replication.readable_nodes()))
    };
    let why = gridkv_cluster::quorum::OpError::NoCluster;
    handle.on_core(CONTROL_CORE, find).await?.ok_or(Error::NotApplied { why })
}

/// A member that clients can connect to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RedisNode {
    /// 40 hexadecimal digits, as Redis tools expect.
    pub(crate) id: String,
    pub(crate) endpoint: Endpoint,
    /// The node's cluster address.
    pub(crate) address: SocketAddr,
    pub(crate) is_self: bool,
    pub(crate) state: MemberState,
    pub(crate) is_reachable: bool,
}

/// Consecutive slots with the same replicas. Nodes are identified by index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlotRange {
    pub(crate) first: u16,
    pub(crate) last: u16,
    pub(crate) master: usize,
    pub(crate) replicas: Vec<usize>,
}

/// Slot counts by availability.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SlotCounts {
    pub(crate) assigned: u16,
    /// Slots with enough reachable replicas for reads and writes at `quorum`.
    pub(crate) ok: u16,
    /// Slots that have a quorum only if suspected members are counted.
    pub(crate) suspected: u16,
    /// All other slots.
    pub(crate) failed: u16,
}

/// The entire cluster as presented to clients.
#[derive(Clone, Debug, Default)]
pub(crate) struct RedisClusterView {
    pub(crate) nodes: Vec<RedisNode>,
    /// In slot order, omitting slots that have no master.
    pub(crate) ranges: Vec<SlotRange>,
    pub(crate) counts: SlotCounts,
}

impl RedisClusterView {
    /// Builds the view from `status`. `local_endpoint` is the address that the client connected to,
    /// which is reported as this node's address.
    pub(crate) fn new(
        status: &Status,
        local_endpoint: Option<Endpoint>,
        quorums: QuorumConfig,
    ) -> Self {
        let mut view = Self::default();
        let reachable = |node: u16| {
            status.leaders.as_ref().is_some_and(|it| it.reachable.contains(&NodeId(node)))
        };
        let mut indexes = BTreeMap::new();
        for member in status.members.iter().filter(|it| it.is_in_topology() || it.is_self) {
            let local = local_endpoint.clone().filter(|_| member.is_self);
            let Some(endpoint) = local.or_else(|| member.clients.as_ref()?.parse().ok()) else {
                continue;
            };
            indexes.insert(NodeId(member.node), view.nodes.len());
            view.nodes.push(RedisNode {
                id: redis_node_id(member),
                endpoint,
                address: member.address.parse().expect("a member's address is valid"),
                is_self: member.is_self,
                state: member.state,
                is_reachable: member.is_self || reachable(member.node),
            });
        }
        if let Some(leaders) = status.leaders.as_ref().filter(|it| it.local.is_some()) {
            view.add_slots(leaders, &indexes, quorums);
        }
        view
    }

    /// Counts all slots by availability and appends their ranges, merging adjacent ranges with the
    /// same nodes.
    fn add_slots(
        &mut self,
        leaders: &Leaders,
        indexes: &BTreeMap<NodeId, usize>,
        quorums: QuorumConfig,
    ) {
        for (from, slot_count) in leaders.runs() {
            let replicas = leaders.placement.replicas(from);
            let first = from.slot().number();
            let last = first + (slot_count - 1);
            let set = leaders.placement.replica_set(from);
            self.count_slots(slot_count, set, leaders, indexes, quorums);
            let Some(leader) = leaders.leader(from) else { continue };
            let Some(&master) = indexes.get(&leader) else { continue };
            let others = replicas.iter().filter(|node| **node != leader);
            let replicas = others.filter_map(|node| indexes.get(node).copied()).collect();
            let range = SlotRange { first, last, master, replicas };
            match self.ranges.last_mut() {
                Some(previous)
                    if (previous.master, &previous.replicas) == (range.master, &range.replicas)
                        && previous.last + 1 == first =>
                {
                    previous.last = last;
                }
                _ => self.ranges.push(range),
            }
        }
    }

    /// Adds `slot_count` slots with the replica set `set` to the availability counts.
    fn count_slots(
        &mut self,
        slot_count: u16,
        set: &ReplicaSet,
        leaders: &Leaders,
        indexes: &BTreeMap<NodeId, usize>,
        quorums: QuorumConfig,
    ) {
        let is_suspected = |node: NodeId| {
            indexes.get(&node).is_some_and(|index| self.nodes[*index].state == MemberState::Suspect)
        };
        let is_reachable = |node: NodeId| leaders.reachable.contains(&node);
        let is_healthy = |node: NodeId| is_reachable(node) && !is_suspected(node);
        let counts = &mut self.counts;
        counts.assigned += slot_count;
        if quorums.are_reachable(set, leaders.write_replicas_min, is_healthy) {
            counts.ok += slot_count;
        } else if quorums.are_reachable(set, leaders.write_replicas_min, is_reachable) {
            counts.suspected += slot_count;
        } else {
            counts.failed += slot_count;
        }
        assert_eq!(counts.ok + counts.suspected + counts.failed, counts.assigned);
    }

    /// Returns the inclusive slot ranges of each master, by index into `nodes`.
    pub(crate) fn masters(&self) -> BTreeMap<usize, Vec<(u16, u16)>> {
        let mut masters: BTreeMap<usize, Vec<(u16, u16)>> = BTreeMap::new();
        for range in &self.ranges {
            let ranges = masters.entry(range.master).or_default();
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == range.first => *last = range.last,
                _ => ranges.push((range.first, range.last)),
            }
        }
        masters
    }

    /// Returns the nodes that replicate every slot of a master.
    pub(crate) fn replicas_of(&self, master: usize) -> Vec<usize> {
        let mut runs = self.ranges.iter().filter(|range| range.master == master);
        let Some(first) = runs.next() else { return Vec::new() };
        let mut replicas = first.replicas.clone();
        runs.for_each(|range| replicas.retain(|index| range.replicas.contains(index)));
        replicas
    }

    /// Returns the ranges in the order shown to clients: one slot of each master comes first,
    /// without replicas.
    ///
    /// Some clients (redis-py) assign each node the first role they see for it. Without this order
    /// they would treat most masters as replicas and send them no requests.
    pub(crate) fn advertised_ranges(&self) -> Vec<SlotRange> {
        let (mut ordered, mut rest, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
        for range in &self.ranges {
            let mut range = range.clone();
            range.replicas.retain(|index| self.nodes[*index].is_reachable);
            if seen.insert(range.master) && !range.replicas.is_empty() {
                ordered.push(SlotRange { last: range.first, replicas: Vec::new(), ..range });
                range.first += 1;
            }
            if range.first <= range.last {
                rest.push(range);
            }
        }
        ordered.append(&mut rest);
        ordered
    }
}

/// Returns the member's identity as the 40-digit node ID that Redis tools expect.
fn redis_node_id(member: &MemberStatus) -> String {
    // Pad on the right, because tools display the leading digits.
    format!("{:0<40}", member.identity)
}

#[cfg(test)]
mod tests {
    use gridkv_cluster::Slot;
    use gridkv_cluster::quorum::ReplicaState;
    use gridkv_cluster::topology::{Change, Member};
    use gridkv_cluster::wire::VERSION;

    use super::*;

    fn member(number: u16) -> Member {
        let address = SocketAddr::from(([10, 0, 0, 1], 7_000 + number));
        Member {
            id: u64::from(number) * 1_000_003,
            node: 0,
            key: [0; 32],
            name: number.to_string(),
            address,
            client_endpoint: Some(address.into()),
            zone: String::new(),
            weight: 128,
            ring_seed: 0,
            shard_count: 1,
            store: 1,
            version: VERSION,
        }
    }

    /// Returns the view of `local` in a cluster of `count` members with two replicas per key.
    fn leaders(count: u16, local: u16, reachable: &[u16], without_clients: &[u16]) -> Leaders {
        let joining = |number| {
            let clients =
                member(number).client_endpoint.filter(|_| !without_clients.contains(&number));
            Member { client_endpoint: clients, ..member(number) }
        };
        let mut topology = Topology::bootstrap(7, [7; 16], 2, joining(1));
        for number in 2..=count {
            let change = Change::Join(joining(number));
            topology = topology.apply(&change).unwrap().unwrap();
        }
        let cluster_state = ClusterState {
            is_collecting: false,
            placement: Arc::new(Placement::new(&topology)),
            topology: Arc::new(topology),
            local: Some(NodeId(local)),
            alive: BTreeSet::new(),
            suspected: BTreeSet::new(),
            stopping: BTreeSet::new(),
            has_restarted: false,
            replica_state: ReplicaState::Serving,
        };
        Leaders::new(&cluster_state, reachable.iter().copied().map(NodeId).collect())
    }

    #[test]
    fn key_count_shares_add_up() {
        for (count, reachable) in
            [(1, &[1][..]), (3, &[1, 2, 3]), (5, &[1, 2, 3, 4, 5]), (5, &[2, 5])]
        {
            for keys in [0, 1, 2, 16_383, 1_000_003, u64::MAX / 2] {
                let part = |own| leaders(count, own, reachable, &[]).local_share(keys);
                assert_eq!((1..=count).map(part).sum::<u64>(), keys, "{keys} of {count}");
            }
        }
    }

    #[test]
    fn unreachable_replicas_are_not_counted() {
        // New members do not hold replicas yet.
        let counts = |count, reachable: &[u16]| {
            leaders(count, 1, reachable, &[]).replica_counts(QuorumConfig::default())
        };
        let one = ReplicaCounts { min: 1, target: 2, is_uniform: true, is_critical: true };
        assert_eq!((counts(1, &[1]), counts(3, &[1, 2, 3])), (one, one));
        assert_eq!(counts(3, &[2, 3]), ReplicaCounts { min: 0, is_critical: false, ..one });
    }

    /// A slot's leader is its first replica that is reachable and accepts clients.
    #[test]
    fn first_serving_replica_leads_the_slot() {
        let leaders = leaders(4, 1, &[1, 2, 3], &[3]);
        for slot in Slot::all() {
            let replicas = leaders.placement.replicas(slot.first());
            let eligible: Vec<NodeId> =
                replicas.iter().copied().filter(|node| node.0 < 3).collect();
            // If no replica that accepts clients is reachable, an unreachable one is returned.
            let fallback = replicas.contains(&NodeId(4)).then_some(NodeId(4));
            let expected = eligible.first().copied().or(fallback);
            assert_eq!(leaders.leader(slot.first()), expected, "slot {slot}");
        }
        let mut token = Some(Token::MIN);
        let mut local_slots = BTreeSet::new();
        while let Some(at) = token.and_then(|token| leaders.next_local(token)) {
            local_slots.insert(at.slot().number());
            token = at.slot().last().next();
        }
        let led = Slot::all().filter(|slot| leaders.leader(slot.first()) == Some(NodeId(1)));
        assert_eq!(local_slots, led.map(Slot::number).collect());
    }
}
