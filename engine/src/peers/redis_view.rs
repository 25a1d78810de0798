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
use gridkv_cluster::quorum::Quorums;
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::token::SLOT_COUNT;
use gridkv_cluster::topology::Topology;
use gridkv_cluster::topology::endpoint::Endpoint;
use gridkv_cluster::topology::placement::Placement;
use gridkv_cluster::topology::replica_set::ReplicaSet;
use gridkv_core::error::Error;

use super::status::{MemberStatus, Status};
use crate::api::handle::Handle;
use crate::runtime::node::CONTROL_CORE;

/// The number of reachable replicas per key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaCounts {
    /// The lowest count of any key.
    pub(crate) least: usize,
    /// The replication factor.
    pub(crate) wanted: usize,
    /// True if all keys have the same count.
    pub(crate) are_same: bool,
    /// True if losing one more member would make some keys unavailable at `quorum`.
    pub(crate) is_last: bool,
}

/// This node's view of the leader of each slot.
#[derive(Clone, Debug)]
pub(crate) struct Leaders {
    topology: Arc<Topology>,
    placement: Arc<Placement>,
    own: Option<NodeId>,
    /// Minimum number of replicas that must acknowledge a write.
    copies_min: usize,
    /// The reachable members, including this one.
    heard: BTreeSet<NodeId>,
}

impl Leaders {
    pub(super) fn new(cluster_state: &ClusterState, heard: BTreeSet<NodeId>) -> Self {
        let topology = Arc::clone(&cluster_state.topology);
        let placement = Arc::clone(&cluster_state.placement);
        let copies_min = topology.copies_min();
        Self { topology, placement, own: cluster_state.own, copies_min, heard }
    }

    /// Returns the leader of a token's slot, or `None` if no replica of the slot accepts clients.
    /// If none of those replicas is reachable, returns the first.
    pub(crate) fn of(&self, token: Token) -> Option<NodeId> {
        let accepts_clients = |node: &&NodeId| {
            self.topology.by_node(**node).is_some_and(|member| member.clients.is_some())
        };
        let mut replicas = self.placement.replicas(token).iter().filter(accepts_clients);
        let first = replicas.clone().next();
        replicas.find(|node| self.heard.contains(node)).or(first).copied()
    }

    /// Returns true if every slot has the same leader in both views.
    pub(crate) fn are_same(&self, other: &Self) -> bool {
        if self.topology.epoch == other.topology.epoch && self.heard == other.heard {
            return true;
        }
        // The leader can change only at the start of a run in one of the two views.
        self.runs().chain(other.runs()).all(|(token, _)| self.of(token) == other.of(token))
    }

    fn runs(&self) -> impl Iterator<Item = (Token, u16)> {
        self.placement.runs(Token::MIN, Token::MAX)
    }

    /// Returns true if this node leads a token's slot.
    pub(crate) fn is_own(&self, token: Token) -> bool {
        self.of(token) == self.own
    }

    /// Returns the first token at or after `token` in a slot that this node leads.
    pub(crate) fn next_own(&self, mut token: Token) -> Option<Token> {
        self.own?;
        while !self.is_own(token) {
            token = self.placement.run_end(token).next()?;
        }
        Some(token)
    }

    /// Counts the reachable replicas and checks if one more failure can be tolerated.
    pub(crate) fn copies(&self, quorums: Quorums) -> ReplicaCounts {
        let wanted = usize::from(self.topology.replica_count);
        let (mut least, mut highest, mut is_last) = (usize::MAX, 0, false);
        for (from, _) in self.runs() {
            let heard = self.placement.replicas(from).iter().filter(|it| self.heard.contains(it));
            let heard: Vec<NodeId> = heard.copied().collect();
            least = least.min(heard.len());
            highest = highest.max(heard.len());
            let set = self.placement.set(from);
            is_last |= heard.iter().any(|lost| {
                let survives = |node| node != *lost && self.heard.contains(&node);
                !quorums.are_met(set, self.copies_min, survives)
            });
        }
        ReplicaCounts { least, wanted, are_same: least == highest, is_last }
    }

    /// Returns this node's share of a cluster-wide key count. The shares of all leaders add up to
    /// `count`.
    pub(crate) fn part_of(&self, count: u64) -> u64 {
        let (mut preceding_slots, mut own) = (0, 0);
        for (token, slot_count) in self.runs() {
            let leader = self.of(token);
            if leader.is_none() || leader < self.own {
                preceding_slots += u64::from(slot_count);
            } else if leader == self.own {
                own += u64::from(slot_count);
            }
        }
        let cumulative_share = |slot_count: u64| {
            let part = u128::from(count) * u128::from(slot_count) / u128::from(SLOT_COUNT);
            u64::try_from(part).expect("the share does not exceed the count")
        };
        cumulative_share(preceding_slots + own) - cumulative_share(preceding_slots)
    }
}

/// Returns the leader of each slot, or [`Error::NotApplied`] if the node has no topology yet.
pub(crate) async fn leaders(handle: &Handle) -> Result<Leaders, Error> {
    let find = |host: &mut super::host::PeerHost| {
        let replication = host.replication()?;
        Some(Leaders::new(replication.state()?, replication.heard()))
    };
    let why = gridkv_cluster::quorum::Why::NoCluster;
    handle.on_core(CONTROL_CORE, find).await?.ok_or(Error::NotApplied { why })
}

/// A member that clients can connect to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    /// 40 hexadecimal digits, as Redis tools expect.
    pub(crate) id: String,
    pub(crate) endpoint: Endpoint,
    /// The node's cluster address.
    pub(crate) address: SocketAddr,
    pub(crate) is_self: bool,
    /// The same as in [`MemberStatus`].
    pub(crate) state: &'static str,
    pub(crate) is_heard: bool,
}

/// Consecutive slots with the same replicas. Nodes are identified by index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Run {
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
    pub(crate) nodes: Vec<Node>,
    /// In slot order, omitting slots that have no master.
    pub(crate) runs: Vec<Run>,
    pub(crate) counts: SlotCounts,
}

impl RedisClusterView {
    /// Builds the view from `status`. `local_endpoint` is the address that the client connected to,
    /// which is reported as this node's address.
    pub(crate) fn new(status: &Status, reached: Option<Endpoint>, quorums: Quorums) -> Self {
        let mut redis_view = Self::default();
        let heard =
            |node: u16| status.leaders.as_ref().is_some_and(|it| it.heard.contains(&NodeId(node)));
        let mut indexes = BTreeMap::new();
        for member in status.members.iter().filter(|it| it.node != 0 || it.is_self) {
            let own = reached.clone().filter(|_| member.is_self);
            let Some(endpoint) = own.or_else(|| member.clients.as_ref()?.parse().ok()) else {
                continue;
            };
            indexes.insert(NodeId(member.node), redis_view.nodes.len());
            redis_view.nodes.push(Node {
                id: redis_node_id(member),
                endpoint,
                address: member.address.parse().expect("a member's address is valid"),
                is_self: member.is_self,
                state: member.state,
                is_heard: member.is_self || heard(member.node),
            });
        }
        if let Some(leaders) = status.leaders.as_ref().filter(|it| it.own.is_some()) {
            redis_view.add_slots(leaders, &indexes, quorums);
        }
        redis_view
    }

    /// Counts all slots by availability and appends their ranges, merging adjacent ranges with the
    /// same nodes.
    fn add_slots(
        &mut self,
        leaders: &Leaders,
        indexes: &BTreeMap<NodeId, usize>,
        quorums: Quorums,
    ) {
        for (from, slot_count) in leaders.runs() {
            let replicas = leaders.placement.replicas(from);
            let first = from.slot().number();
            let last = first + (slot_count - 1);
            self.count(slot_count, leaders.placement.set(from), leaders, indexes, quorums);
            let Some(leader) = leaders.of(from) else { continue };
            let Some(&master) = indexes.get(&leader) else { continue };
            let others = replicas.iter().filter(|node| **node != leader);
            let replicas = others.filter_map(|node| indexes.get(node).copied()).collect();
            let run = Run { first, last, master, replicas };
            match self.runs.last_mut() {
                Some(previous)
                    if (previous.master, &previous.replicas) == (run.master, &run.replicas)
                        && previous.last + 1 == first =>
                {
                    previous.last = last;
                }
                _ => self.runs.push(run),
            }
        }
    }

    /// Adds `slot_count` slots with the replica set `set` to the availability counts.
    fn count(
        &mut self,
        slot_count: u16,
        set: &ReplicaSet,
        leaders: &Leaders,
        indexes: &BTreeMap<NodeId, usize>,
        quorums: Quorums,
    ) {
        let is_suspected = |node: NodeId| {
            indexes.get(&node).is_some_and(|index| self.nodes[*index].state == "suspect")
        };
        let is_heard = |node: NodeId| leaders.heard.contains(&node);
        let is_healthy = |node: NodeId| is_heard(node) && !is_suspected(node);
        let counts = &mut self.counts;
        counts.assigned += slot_count;
        if quorums.are_met(set, leaders.copies_min, is_healthy) {
            counts.ok += slot_count;
        } else if quorums.are_met(set, leaders.copies_min, is_heard) {
            counts.suspected += slot_count;
        } else {
            counts.failed += slot_count;
        }
        assert_eq!(counts.ok + counts.suspected + counts.failed, counts.assigned);
    }

    /// Returns the slot ranges of each master.
    pub(crate) fn masters(&self) -> BTreeMap<usize, Vec<(u16, u16)>> {
        let mut masters: BTreeMap<usize, Vec<(u16, u16)>> = BTreeMap::new();
        for run in &self.runs {
            let ranges = masters.entry(run.master).or_default();
            match ranges.last_mut() {
                Some(previous) if previous.1 + 1 == run.first => previous.1 = run.last,
                _ => ranges.push((run.first, run.last)),
            }
        }
        masters
    }

    /// Returns the nodes that replicate every slot of a master.
    pub(crate) fn replicas_of(&self, master: usize) -> Vec<usize> {
        let mut runs = self.runs.iter().filter(|run| run.master == master);
        let Some(first) = runs.next() else { return Vec::new() };
        let mut replicas = first.replicas.clone();
        runs.for_each(|run| replicas.retain(|index| run.replicas.contains(index)));
        replicas
    }

    /// Returns the ranges in the order shown to clients: one slot of each master comes first,
    /// without replicas.
    ///
    /// Some clients (redis-py) assign each node the first role they see for it. Without this order
    /// they would treat most masters as replicas and send them no requests.
    pub(crate) fn shown_runs(&self) -> Vec<Run> {
        let (mut ordered, mut rest, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
        for run in &self.runs {
            let mut run = run.clone();
            run.replicas.retain(|index| self.nodes[*index].is_heard);
            if seen.insert(run.master) && !run.replicas.is_empty() {
                ordered.push(Run { last: run.first, replicas: Vec::new(), ..run });
                run.first += 1;
            }
            if run.first <= run.last {
                rest.push(run);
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
            clients: Some(address.into()),
            zone: String::new(),
            weight: 128,
            place: 0,
            shard_count: 1,
            store: 1,
            version: VERSION,
        }
    }

    /// Returns the view of `local` in a cluster of `count` members with two replicas per key.
    fn leaders(count: u16, own: u16, heard: &[u16], silent: &[u16]) -> Leaders {
        let joining = |number| {
            let clients = member(number).clients.filter(|_| !silent.contains(&number));
            Member { clients, ..member(number) }
        };
        let mut topology = Topology::first(7, [7; 16], 2, joining(1));
        for number in 2..=count {
            let change = Change::Join(joining(number));
            topology = topology.after(&change).unwrap().unwrap();
        }
        let cluster_state = ClusterState {
            is_collecting: false,
            placement: Arc::new(Placement::new(&topology)),
            topology: Arc::new(topology),
            own: Some(NodeId(own)),
            alive: BTreeSet::new(),
            suspected: BTreeSet::new(),
            stopping: BTreeSet::new(),
            has_restarted: false,
            replica_state: ReplicaState::Serving,
        };
        Leaders::new(&cluster_state, heard.iter().copied().map(NodeId).collect())
    }

    #[test]
    fn key_count_shares_add_up() {
        for (count, heard) in [(1, &[1][..]), (3, &[1, 2, 3]), (5, &[1, 2, 3, 4, 5]), (5, &[2, 5])]
        {
            for keys in [0, 1, 2, 16_383, 1_000_003, u64::MAX / 2] {
                let part = |own| leaders(count, own, heard, &[]).part_of(keys);
                assert_eq!((1..=count).map(part).sum::<u64>(), keys, "{keys} of {count}");
            }
        }
    }

    #[test]
    fn unreachable_replicas_are_not_counted() {
        // New members do not hold replicas yet.
        let copies =
            |count, heard: &[u16]| leaders(count, 1, heard, &[]).copies(Quorums::default());
        let one = ReplicaCounts { least: 1, wanted: 2, are_same: true, is_last: true };
        assert_eq!((copies(1, &[1]), copies(3, &[1, 2, 3])), (one, one));
        assert_eq!(copies(3, &[2, 3]), ReplicaCounts { least: 0, is_last: false, ..one });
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
            let silent = replicas.contains(&NodeId(4)).then_some(NodeId(4));
            assert_eq!(
                leaders.of(slot.first()),
                eligible.first().copied().or(silent),
                "slot {slot}"
            );
        }
        let mut token = Some(Token::MIN);
        let mut own = BTreeSet::new();
        while let Some(at) = token.and_then(|token| leaders.next_own(token)) {
            own.insert(at.slot().number());
            token = at.slot().last().next();
        }
        let led = Slot::all().filter(|slot| leaders.of(slot.first()) == Some(NodeId(1)));
        assert_eq!(own, led.map(Slot::number).collect());
    }
}
