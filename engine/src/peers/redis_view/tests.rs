//! Tests of the slot map and the redirects of several routers that exchange announcements.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use gridkv_cluster::model::token::slot_set::SlotSet;
use gridkv_cluster::quorum::{QuorumConfig, ReplicaState};
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::topology::placement::Placement;
use gridkv_cluster::topology::slots::Backfill;
use gridkv_cluster::topology::{Change, Member, Topology};
use gridkv_cluster::wire::VERSION;
use gridkv_cluster::wire::ports::{NodePorts, PortAnnouncement, PortSet};
use gridkv_cluster::{Instant, NodeId, Slot, Token};

use super::exchange::{Exchange, RETRY_INTERVAL};
use super::leaders::{Leaders, ReplicaCounts};
use super::router::{CorePort, Router};
use super::slot_map::{Group, Role};

const ALL: [u16; 3] = [1, 2, 3];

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

/// Returns a topology of three members with two replicas per key, and no migrating slots.
fn topology() -> Arc<Topology> {
    let mut topology = Topology::bootstrap(7, [7; 16], 2, member(1));
    for number in [2, 3] {
        topology = topology.apply(&Change::Join(member(number))).unwrap().unwrap();
    }
    while topology.migrating_count() > 0 {
        let (mut first, mut filled) = (0, Vec::new());
        for run in &topology.slots {
            let range = Backfill { first, last: run.last, epoch: run.epoch };
            filled.extend(run.next.iter().map(|node| (member(*node).id, range)));
            first = run.last + 1;
        }
        topology = topology.apply(&Change::Backfilled(filled)).unwrap().unwrap();
    }
    Arc::new(topology)
}

fn leaders(topology: &Arc<Topology>, local: u16, reachable: &[u16]) -> Leaders {
    let cluster_state = ClusterState {
        is_collecting: false,
        placement: Arc::new(Placement::new(topology)),
        topology: Arc::clone(topology),
        local: Some(NodeId(local)),
        alive: BTreeSet::new(),
        suspected: BTreeSet::new(),
        stopping: BTreeSet::new(),
        has_restarted: false,
        replica_state: ReplicaState::Serving,
        frozen: gridkv_cluster::topology::FlushScope::NONE,
    };
    Leaders::new(&cluster_state, reachable.iter().copied().map(NodeId).collect())
}

fn ports(group_count: u16) -> NodePorts {
    let numbers = |first| (first..first + group_count).collect();
    let set =
        PortSet { main: "host:1".parse().unwrap(), masters: numbers(10), replicas: numbers(20) };
    let first_slots = (0..group_count).map(|group| group * (16_384 / group_count)).collect();
    NodePorts { first_slots, plain: Some(set), tls: None }
}

/// Three nodes, of which node `n` has `n` core groups.
struct Nodes {
    topology: Arc<Topology>,
    nodes: [(Router, Vec<Arc<CorePort>>); 3],
    draining: Vec<u16>,
}

impl Nodes {
    fn new() -> Self {
        let node = |number: u16| {
            let port = |group| Arc::new(CorePort::new(Role::Master, group, vec![group]));
            let masters: Vec<_> = (0..number.into()).map(port).collect();
            (Router::new(1, ports(number), masters.clone()), masters)
        };
        Self { topology: topology(), nodes: ALL.map(node), draining: Vec::new() }
    }

    fn router(&self, number: u16) -> &Router {
        &self.nodes[usize::from(number) - 1].0
    }

    /// Updates one node, and delivers its announcements and their replies.
    fn update(&self, number: u16, reachable: &[u16]) {
        let router = self.router(number);
        for peer in router.update(
            Instant::ZERO,
            leaders(&self.topology, number, reachable),
            self.draining.contains(&number),
        ) {
            let (call, reply) = (router.announcement(), self.router(peer.0).announcement());
            router.on_announcement(peer, reply, Some(call.sequence));
            self.router(peer.0).on_announcement(NodeId(number), call, None);
        }
    }

    fn converge(&self, reachable: &[u16]) {
        reachable.repeat(3).into_iter().for_each(|number| self.update(number, reachable));
    }

    /// Returns the ports that a request visits, up to eight, starting with the first of `number`.
    fn path(&self, number: u16, slot: Slot) -> Vec<Group> {
        let next = |group: &Group| {
            let (router, masters) = &self.nodes[usize::from(group.node.0) - 1];
            let target = router.routes().redirect(&masters[group.index], slot);
            assert_eq!(masters[group.index].serves(slot.first()), target.is_none());
            target
        };
        std::iter::successors(Some(Group { node: NodeId(number), index: 0 }), next)
            .take(8)
            .collect()
    }
}

#[test]
fn one_redirect_reaches_the_first_reachable_replica() {
    let nodes = Nodes::new();
    let placement = Placement::new(&nodes.topology);
    for reachable in [&ALL[..], &[1, 3], &[3], &ALL] {
        nodes.converge(reachable);
        for slot in Slot::all() {
            let mut replicas = placement.replicas(slot.first()).iter().copied();
            let node = replicas.find(|it| reachable.contains(&it.0)).unwrap_or(NodeId(3));
            let index = (slot.number() / (16_384 / node.0)).min(node.0 - 1).into();
            let path = nodes.path(3, slot);
            assert!(
                path.len() <= 2 && path.ends_with(&[Group { node, index }]),
                "{slot}: {path:?}"
            );
        }
    }
}

/// A node that has lost its data does not count itself as reachable, while others still do.
#[test]
#[ignore = "slow"]
fn disagreeing_nodes_never_redirect_in_circles() {
    let (nodes, mut random) = (Nodes::new(), fastrand::Rng::with_seed(57));
    for _ in 0..400 {
        let reachable: Vec<u16> = ALL.into_iter().filter(|_| random.u8(..4) > 0).collect();
        nodes.update(random.u16(1..=3), &reachable);
        for (slot, number) in Slot::all().step_by(199).zip(ALL.into_iter().cycle()) {
            assert!(nodes.path(number, slot).len() <= 3, "{:?}", nodes.path(number, slot));
        }
    }
}

#[test]
fn unrelated_disagreement_keeps_existing_redirects() {
    let nodes = Nodes::new();
    let redirected_to_second = || {
        let is_redirected = |slot: &Slot| nodes.path(1, *slot).iter().any(|it| it.node.0 == 2);
        Slot::all().filter(is_redirected).count()
    };
    nodes.converge(&ALL);
    let count = redirected_to_second();
    nodes.update(1, &[1, 2]);
    assert_eq!(redirected_to_second(), count);
    nodes.converge(&[1, 2]);
    assert!(redirected_to_second() > count);
}

#[test]
fn key_count_shares_add_up() {
    let nodes = Nodes::new();
    nodes.converge(&ALL);
    for keys in [0, 1, 2, 16_383, 1_000_003, u64::MAX / 2] {
        let mut sum = 0;
        for (router, masters) in &nodes.nodes {
            let share = |index| router.routes().map.scope(Role::Master, index).unwrap().share(keys);
            assert_eq!((0..masters.len()).map(Some).map(share).sum::<u64>(), share(None));
            sum += share(None);
        }
        assert_eq!(sum, keys);
    }
}

#[test]
fn unreachable_replicas_are_not_counted() {
    let counts =
        |reachable| leaders(&topology(), 1, reachable).replica_counts(QuorumConfig::default());
    let all = ReplicaCounts { min: 2, target: 2, is_uniform: true, is_critical: true };
    assert_eq!(counts(&ALL), all);
    assert_eq!(counts(&[1, 2]), ReplicaCounts { min: 1, is_uniform: false, ..all });
    assert_eq!(counts(&[]), ReplicaCounts { min: 0, is_critical: false, ..all });
}

#[test]
fn announcement_is_repeated_until_acknowledged() {
    let (mut exchange, peer) = (Exchange::new(1, ports(1)), NodeId(2));
    let later = Instant::ZERO + RETRY_INTERVAL;
    exchange.set_peers(&[peer].into());
    assert_eq!(exchange.poll_recipients(Instant::ZERO), [peer]);
    assert_eq!(exchange.poll_recipients(Instant::ZERO), []);
    assert_eq!(exchange.poll_recipients(later), [peer]);
    exchange.on_announcement(peer, exchange.local().clone(), Some(1));
    assert_eq!(exchange.poll_recipients(later + RETRY_INTERVAL), []);
    exchange.set_map_digest(9);
    assert_eq!(exchange.poll_recipients(later + RETRY_INTERVAL), [peer]);
}

#[test]
fn outdated_and_invalid_announcements_are_ignored() {
    let mut exchange = Exchange::new(1, ports(1));
    exchange.set_peers(&[NodeId(2)].into());
    let mut is_accepted = |run_id, sequence, first_slots: &[u16]| {
        let ports = NodePorts { first_slots: first_slots.to_vec(), ..ports(2) };
        let announcement = PortAnnouncement {
            run_id,
            sequence,
            map_digest: 0,
            ports,
            clients: Default::default(),
        };
        exchange.on_announcement(NodeId(2), announcement, None)
    };
    assert!(is_accepted(1, 5, &[0, 9]) && !is_accepted(1, 4, &[0, 9]));
    assert!(is_accepted(2, 1, &[0, 9]), "the peer has restarted");
    for first_slots in [&[0][..], &[0, 0], &[1, 9], &[0, 16_384]] {
        assert!(!is_accepted(2, 2, first_slots), "{first_slots:?}");
    }
}

#[test]
fn slot_set_finds_the_next_member() {
    for (first, last) in [(0, 0), (63, 64), (70, 300), (16_383, 16_383)] {
        let mut set = SlotSet::default();
        set.insert_range(first, last);
        for token in Slot::all().step_by(3).map(Slot::last) {
            let slot = token.slot().number();
            assert_eq!(set.contains(token), (first..=last).contains(&slot));
            let start: Token = Slot::new(first).unwrap().first();
            assert_eq!(set.seek(token), (slot <= last).then_some(start.max(token)));
        }
    }
}

#[test]
fn draining_node_is_left_out_unless_all_drain() {
    let mut nodes = Nodes::new();
    for (draining, expected) in [(&[2][..], &[1, 3][..]), (&ALL, &ALL), (&[], &ALL)] {
        nodes.draining = draining.to_vec();
        nodes.converge(&ALL);
        for number in ALL {
            let map = &nodes.router(number).routes().map;
            let groups = map.ranges.iter().flat_map(|it| it.replicas.iter().chain([&it.master]));
            let named: BTreeSet<u16> = groups.map(|group| group.node.0).collect();
            assert_eq!(Vec::from_iter(named), expected, "on {number} while {draining:?} drain");
        }
    }
}
