//! Tests of nodes on a network without loss or delay.

mod evictions;

use std::collections::BTreeMap;
use std::time::Duration;

use super::*;
use crate::identity::PublicKey;
use crate::model::time::WallTime;
use crate::topology::consensus::BootstrapMode;
use crate::topology::consensus::update::TopologyUpdate;

const STEP: Duration = Duration::from_millis(50);
const FORGET_AFTER: Duration = Duration::from_secs(60);

fn address(number: u16) -> SocketAddr {
    ([127, 0, 0, 1], 7_000 + number).into()
}

fn public_key(number: u64) -> PublicKey {
    let mut key = [0; 32];
    key[..8].copy_from_slice(&number.to_le_bytes());
    PublicKey(key)
}

/// A message in flight.
enum Packet {
    Datagram(Vec<u8>),
    Exchange(Vec<u8>),
    Request(Request),
    Response(Response),
}

struct Node {
    member: Membership,
    persisted: Option<Vec<u8>>,
    /// The reported replica states, with `None` for each survey.
    observed: Vec<Option<ReplicaState>>,
    requesters: BTreeMap<ReplyTo, SocketAddr>,
}

#[derive(Default)]
struct Net {
    nodes: BTreeMap<SocketAddr, Node>,
    packets: VecDeque<(SocketAddr, SocketAddr, Packet)>,
    request_count: u64,
    now: Duration,
    /// While true, disk writes do not complete.
    is_disk_slow: bool,
    auto_remove_after: Option<Duration>,
}

impl Net {
    fn now(&self) -> Now {
        Now::new(Instant::ZERO + self.now, WallTime::from_millis(1_700_000_000_000) + self.now)
    }

    /// Starts a node. The first one bootstraps the cluster.
    fn start(&mut self, number: u16, store: u64, persisted: Option<Vec<u8>>) {
        self.start_as(u64::from(number) + 1_000, number, store, persisted);
    }

    /// Starts a node with the key derived from the number `key`.
    fn start_as(&mut self, key: u64, number: u16, store: u64, persisted: Option<Vec<u8>>) {
        let seeds = if number == 1 { Vec::new() } else { vec![address(1)] };
        self.start_at(address(number), key, number, store, persisted, seeds);
    }

    fn start_at(
        &mut self,
        address: SocketAddr,
        key: u64,
        number: u16,
        store: u64,
        persisted: Option<Vec<u8>>,
        seeds: Vec<SocketAddr>,
    ) {
        let key = public_key(key);
        let id = key.id();
        let run = u64::try_from(self.now.as_millis()).unwrap() + 1;
        let swim = swim::LocalNode { id, address, started_ms: run, cluster: 1 };
        let at = self.now().at;
        let config = swim::Config { forget_after: FORGET_AFTER, ..swim::Config::lan() };
        let swim = Swim::new(config, swim, u64::from(number), at);
        let client_endpoint = Some(address.into());
        let template = topology::tests::member(number);
        let member =
            topology::Member { id: id.0, key: key.0, address, store, client_endpoint, ..template };
        let bootstrap =
            if seeds.is_empty() { BootstrapMode::AfterListening } else { BootstrapMode::Never };
        let local = consensus::LocalConfig {
            member,
            bootstrap,
            seeds,
            replaces: String::new(),
            replica_count: 3,
            acks_min: 0,
            token_secret: [7; 16],
            drift_max: Duration::from_millis(500),
        };
        let consensus =
            Consensus::new(local, persisted.as_deref(), id.0, u64::from(number), at).unwrap();
        let config = Config { auto_remove_after: self.auto_remove_after };
        let member = Membership::new(self.now(), swim, consensus, config);
        let node = Node { member, persisted, observed: Vec::new(), requesters: BTreeMap::new() };
        self.nodes.insert(address, node);
        self.drain(address);
    }

    /// Kills all nodes and restarts each at the corresponding address.
    fn restart_at(&mut self, addresses: &[SocketAddr]) {
        let persisted: Vec<_> = (1..).take(addresses.len()).map(|it| self.kill(it)).collect();
        self.packets.clear();
        for ((number, persisted), at) in (1..).zip(persisted).zip(addresses) {
            let key = u64::from(number) + 1_000;
            self.start_at(*at, key, number, 1, persisted, addresses.to_vec());
        }
    }

    /// Returns the authenticated identity of the node at an address.
    fn sender(&self, at: SocketAddr) -> Sender {
        let member = self.nodes.get(&at).map(|node| node.member.consensus.local().member.id());
        member.map_or(Sender::Unverified, Sender::Verified)
    }

    fn handle(&mut self, to: SocketAddr, input: Input<'_>) {
        let now = self.now();
        self.nodes.get_mut(&to).unwrap().member.handle(now, input);
        self.drain(to);
    }

    fn drain(&mut self, at: SocketAddr) {
        let (mut surveys, mut has_persisted) = (Vec::new(), false);
        let node = self.nodes.get_mut(&at).unwrap();
        while let Some(output) = node.member.poll_output() {
            let (to, packet) = match output {
                MemberOutput::Datagram { to, bytes } => (to, Packet::Datagram(bytes)),
                MemberOutput::Exchange { to, bytes } => (to, Packet::Exchange(bytes)),
                MemberOutput::PeerRequest(to, request) => (to, Packet::Request(request)),
                MemberOutput::Response(reply_to, reply) => {
                    (node.requesters[&reply_to], Packet::Response(reply))
                }
                MemberOutput::Persist(bytes) => {
                    node.persisted = Some(bytes);
                    has_persisted = true;
                    continue;
                }
                MemberOutput::State(state) => {
                    node.observed.push(Some(state.replica_state));
                    continue;
                }
                MemberOutput::Survey(reply_to, _) => {
                    // A node that surveys itself is not a member.
                    if reply_to != ReplyTo::LOCAL_SURVEY {
                        node.observed.push(None);
                    }
                    surveys.push(reply_to);
                    continue;
                }
                _ => continue,
            };
            let is_request = matches!(packet, Packet::Request(_));
            assert!(!is_request || to != at, "local requests bypass the network");
            self.packets.push_back((at, to, packet));
        }
        for reply_to in surveys {
            self.handle(at, Input::Surveyed(reply_to, Survey { is_empty: true, latest: 0 }));
        }
        if has_persisted && !self.is_disk_slow {
            self.handle(at, Input::Persisted);
        }
    }

    fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.now += STEP;
            let at = self.now().at;
            for address in self.nodes.keys().copied().collect::<Vec<_>>() {
                while self.nodes[&address].member.poll_timeout().is_some_and(|due| due <= at) {
                    self.handle(address, Input::Timeout);
                }
            }
            while let Some((from, to, packet)) = self.packets.pop_front() {
                let sender = self.sender(from);
                let Some(node) = self.nodes.get_mut(&to) else { continue };
                match packet {
                    Packet::Datagram(bytes) => {
                        self.handle(to, Input::Datagram { from, sender, bytes: &bytes });
                    }
                    Packet::Exchange(bytes) => {
                        self.handle(to, Input::Exchange { sender, bytes: &bytes });
                    }
                    Packet::Response(reply) => {
                        self.handle(to, Input::Response(from, sender, reply));
                    }
                    Packet::Request(request) => {
                        self.request_count += 1;
                        let reply_to = ReplyTo(self.request_count);
                        node.requesters.insert(reply_to, from);
                        self.handle(to, Input::Request(reply_to, sender, request));
                    }
                }
            }
        }
    }

    /// Starts `count` nodes and lets them form a cluster.
    fn with_nodes(mut self, count: u16) -> Self {
        (1..=count).for_each(|number| self.start(number, 1, None));
        self.run(Duration::from_secs(10));
        self
    }

    /// Makes a node propose a change without any checks.
    fn propose(&mut self, number: u16, change: Change) {
        let now = self.now();
        let member = &mut self.nodes.get_mut(&address(number)).unwrap().member;
        member.send_to_consensus(now, consensus::Input::Propose(change));
        member.drain(now);
        member.defer_outputs();
        self.drain(address(number));
    }

    /// Completes the disk write of a node, if it has one.
    fn complete_write(&mut self, number: u16) {
        if self.nodes[&address(number)].member.deferred.is_some() {
            self.handle(address(number), Input::Persisted);
        }
    }

    /// Kills a node and returns its persisted state.
    fn kill(&mut self, number: u16) -> Option<Vec<u8>> {
        self.nodes.remove(&address(number)).expect("the node is running").persisted
    }

    fn state(&self, number: u16) -> &ClusterState {
        self.nodes[&address(number)].member.state().expect("a topology is installed")
    }
}

fn member_addresses(topology: &Topology) -> Vec<SocketAddr> {
    topology.members.iter().map(|it| it.address).collect()
}

#[test]
fn nodes_meet_and_agree_on_state() {
    let net = Net::default().with_nodes(3);
    for number in 1..=3 {
        let state = net.state(number);
        assert_eq!(state.topology.members.len(), 3);
        assert_eq!(state.topology.epoch(), net.state(1).topology.epoch());
        assert_eq!(state.placement.epoch(), state.topology.epoch());
        let local = state.topology.by_node(state.local.unwrap()).unwrap();
        assert_eq!(local.address, address(number));
        assert_eq!(state.alive.len(), 3);
        assert_eq!(state.replica_state, ReplicaState::Serving);
    }
}

/// A seed's host name may resolve to a new address while the node waits to be admitted.
#[test]
fn joining_node_uses_updated_seeds() {
    let mut net = Net::default();
    net.start(2, 1, None);
    net.handle(address(2), Input::Seeds(vec![address(8), address(9)]));
    // Its first messages reach no node.
    net.run(STEP);
    net.start(1, 1, None);
    net.run(Duration::from_secs(10));
    let two = &net.nodes[&address(2)].member;
    assert!(two.state().is_none() && two.needs_seeds());
    assert_eq!(net.state(1).topology.members.len(), 1);
    net.handle(address(2), Input::Seeds(vec![address(8), address(1), address(9)]));
    net.run(Duration::from_secs(10));
    assert_eq!(net.state(2).alive.len(), 2);
    assert!(!net.nodes[&address(2)].member.needs_seeds());
    // All other nodes are down and may return at different addresses.
    net.kill(1);
    net.run(Duration::from_secs(10));
    assert!(net.nodes[&address(2)].member.needs_seeds());
}

#[test]
fn survey_freezes_writes_until_the_decision() {
    let mut net = Net::default().with_nodes(3);
    net.handle(address(2), Input::ChangeRequest(Tag(1), Change::Flush { timestamp: 1, node: 2 }));
    net.run(Duration::from_secs(2));
    assert!(net.state(1).topology.flushes.all() > crate::Version::ZERO);
    let observed = &net.nodes[&address(1)].observed;
    assert!(observed.contains(&None), "a flush triggers a survey");
    for (at, _) in observed.iter().enumerate().filter(|(_, observed)| observed.is_none()) {
        let state_before = observed[..at].iter().rev().flatten().next();
        assert_eq!(state_before, Some(&ReplicaState::Frozen));
    }
}

#[test]
fn state_follows_members_leaving_and_returning() {
    let mut net = Net::default().with_nodes(3);
    let persisted = net.kill(3);
    net.run(Duration::from_secs(10));
    assert_eq!((net.state(1).alive.len(), net.state(2).alive.len()), (2, 2));
    assert_eq!(net.state(1).replica_state, ReplicaState::Serving);
    assert_eq!(net.state(1).suspected.len(), 0, "a dead member is not suspected");
    net.start(3, 1, persisted);
    assert_eq!(net.state(3).topology.members.len(), 3, "the stored topology applies immediately");
    net.run(Duration::from_secs(10));
    assert_eq!((net.state(1).alive.len(), net.state(3).alive.len()), (3, 3));
}

/// Operations prefer other members long before a suspect is declared dead.
#[test]
fn unreachable_member_is_suspected_before_dead() {
    let mut net = Net::default().with_nodes(3);
    net.kill(3);
    let mut waited = Duration::ZERO;
    while net.state(1).suspected.is_empty() {
        assert_eq!(net.state(1).alive.len(), 3);
        net.run(Duration::from_millis(10));
        waited += Duration::from_millis(10);
    }
    assert!(waited < Duration::from_millis(1_200), "{waited:?}");
    let state = net.state(1);
    let gone = state.topology.members.iter().find(|it| it.address == address(3)).unwrap().node();
    assert!(state.suspected.contains(&gone) && state.alive.contains(&gone));
}

#[test]
fn lost_store_is_reported_until_readmission() {
    let mut net = Net::default().with_nodes(3);
    let persisted = net.kill(3);
    net.start(3, 2, persisted);
    assert_eq!(net.state(3).replica_state, ReplicaState::Empty);
    assert_eq!(net.nodes[&address(3)].observed, [Some(ReplicaState::Empty)]);
    net.run(Duration::from_secs(20));
    assert_eq!(net.state(3).replica_state, ReplicaState::Recovering);
    for (core, replica_state) in
        [(1, ReplicaState::Recovering), (1, ReplicaState::Recovering), (0, ReplicaState::Serving)]
    {
        net.handle(address(3), Input::Recovered { core, core_count: 2 });
        net.run(Duration::from_secs(2));
        assert_eq!(net.state(3).replica_state, replica_state, "core {core}");
    }
}

#[test]
#[should_panic(expected = "polled before")]
fn outputs_are_polled_before_the_next_input() {
    let mut net = Net::default().with_nodes(3);
    let now = net.now();
    let node = net.nodes.get_mut(&address(1)).unwrap();
    node.member.handle(now, Input::Leave);
    node.member.handle(now, Input::Timeout);
}

#[test]
fn members_without_seed_meet_by_stored_topology() {
    let mut net = Net::default().with_nodes(3);
    let persisted = [1, 2, 3].map(|number| net.kill(number));
    net.packets.clear();
    net.start(2, 1, persisted[1].clone());
    net.start(3, 1, persisted[2].clone());
    net.run(Duration::from_secs(20));
    for number in [2, 3] {
        let seen = net.nodes[&address(number)].member.swim().members();
        let live: Vec<_> = seen.filter(|it| it.state.is_live()).map(|it| it.address).collect();
        assert!(live.contains(&address(5 - number)), "{live:?}");
    }
}

#[test]
fn forgotten_member_is_not_reported_alive() {
    let mut net = Net::default().with_nodes(3);
    let persisted = net.kill(3);
    net.run(FORGET_AFTER * 3);
    let is_remembered =
        net.nodes[&address(1)].member.swim().members().any(|it| it.address == address(3));
    assert!(!is_remembered, "SWIM has forgotten the member");
    assert_eq!((net.state(1).alive.len(), net.state(2).alive.len()), (2, 2));
    net.start(3, 1, persisted);
    net.run(Duration::from_secs(20));
    assert_eq!((net.state(1).alive.len(), net.state(3).alive.len()), (3, 3));
}

/// Restarting the same command on a new disk creates a new identity at a member's address.
#[test]
fn erased_first_node_forms_no_second_cluster() {
    let mut net = Net::default().with_nodes(3);
    let cluster = net.state(2).topology.cluster;
    net.kill(1);
    net.packets.clear();
    net.start_as(77, 1, 2, None);
    net.run(Duration::from_secs(30));
    let lost = &net.nodes[&address(1)].member;
    assert_eq!(lost.refusal(), Some(Refusal::AddressTaken));
    let state = lost.state().expect("the topology was fetched");
    assert_eq!((state.topology.cluster, state.local), (cluster, None));
    for number in [2, 3] {
        assert_eq!(net.state(number).replica_state, ReplicaState::Serving);
        assert_eq!(net.state(number).topology.members.len(), 3);
    }
}

/// The other members have declared the node dead and rarely probe it, but they keep dialing it
/// while it is a member.
#[test]
fn dialled_node_forms_no_second_cluster() {
    let mut net = Net::default().with_nodes(3);
    net.kill(1);
    net.run(Duration::from_secs(10));
    net.start_as(77, 1, 2, None);
    assert!(net.nodes[&address(1)].member.is_listening());
    net.handle(address(1), Input::PeerEpoch(address(2), Epoch(3)));
    assert!(!net.nodes[&address(1)].member.is_listening());
    net.run(Duration::from_secs(10));
    let observed = &net.nodes[&address(1)].member;
    assert_eq!(observed.state().map(|state| state.local), Some(None));
    assert_eq!(observed.refusal(), Some(Refusal::AddressTaken));
}

/// With a slow disk, no dependent output is sent before the write completes, and probes continue.
#[test]
fn outputs_wait_for_the_state_on_disk() {
    let mut net = Net::default().with_nodes(3);
    let epoch = net.state(1).topology.epoch;
    net.is_disk_slow = true;
    let change = Change::SetReplicas { count: 2, acks_min: None };
    net.handle(address(1), Input::ChangeRequest(Tag(1), change));
    net.run(Duration::from_secs(1));
    // No vote is durable yet on any node.
    assert!((1..=3).all(|number| net.state(number).topology.epoch == epoch));
    assert_eq!(net.state(1).alive.len(), 3, "probes are answered");
    net.is_disk_slow = false;
    for number in 1..=3 {
        net.handle(address(number), Input::Persisted);
    }
    net.run(Duration::from_secs(4));
    assert!((1..=3).all(|number| net.state(number).topology.replica_count == 2));
}

/// Of the states queued while the disk is busy, only the last is written.
#[test]
fn busy_disk_gets_only_the_latest_state() {
    let mut net = Net::default().with_nodes(3);
    let (now, persist) = (net.now(), |number| MemberOutput::Persist(vec![number]));
    let member = &mut net.nodes.get_mut(&address(1)).unwrap().member;
    let done = |number| MemberOutput::Done(Tag(number), Ok(Epoch(number)));
    member.outputs.extend([persist(1), done(1), persist(2), done(2), persist(3), done(3)]);
    member.defer_outputs();
    let mut seen = Vec::new();
    loop {
        let outputs: Vec<String> =
            std::iter::from_fn(|| member.poll_output()).map(|it| format!("{it:?}")).collect();
        seen.push(outputs);
        if member.deferred.is_none() {
            break;
        }
        member.handle(now, Input::Persisted);
    }
    let expected = [vec![persist(1)], vec![done(1), persist(3)], vec![done(2), done(3)]];
    let expected = expected.map(|outputs| outputs.iter().map(|it| format!("{it:?}")).collect());
    assert_eq!(seen, Vec::<Vec<String>>::from(expected));
}

/// The member is stalled and the others have restarted, so none of them has ever heard from it.
#[test]
fn unheard_member_soon_stops_counting_as_alive() {
    let mut net = Net::default().with_nodes(3);
    let persisted = [1, 2].map(|number| net.kill(number));
    net.kill(3);
    net.packets.clear();
    net.start(1, 1, persisted[0].clone());
    net.start(2, 1, persisted[1].clone());
    assert_eq!(net.state(1).alive.len(), 3, "the grace period applies");
    net.run(Duration::from_secs(5));
    assert_eq!((net.state(1).alive.len(), net.state(2).alive.len()), (2, 2));
}

/// Seed 0x43aea8: an operator saw that a member had left and reused its machine. The only other
/// member was killed before it had persisted the change, and restarted with the old member in its
/// topology.
#[test]
fn topology_is_published_only_when_durable() {
    let mut net = Net::default().with_nodes(3);
    let now = net.now();
    let member = &mut net.nodes.get_mut(&address(1)).unwrap().member;
    let epoch = |member: &Membership| member.state().map(|state| state.topology.epoch);
    let before = epoch(member);
    let change = Change::SetReplicas { count: 2, acks_min: None };
    let next = member.state().unwrap().topology.apply(&change).unwrap().unwrap();
    let update = Request::Learn(TopologyUpdate::Snapshot(Box::new(next)));
    member.handle(now, Input::Request(ReplyTo(77), Sender::Unverified, update));
    while member.poll_output().is_some() {}
    assert_eq!(epoch(member), before);
    member.handle(now, Input::Persisted);
    while member.poll_output().is_some() {}
    assert_eq!(epoch(member), before.map(|epoch| epoch + 1));
}

/// A vote or join request counts only for the authenticated sender, regardless of whom the message
/// names.
#[test]
fn impersonated_requests_are_refused() {
    let mut net = Net::default().with_nodes(3);
    let (now, impostor) = (net.now(), net.sender(address(3)));
    let topology = net.state(1).topology.clone();
    let victim = topology.members.iter().find(|it| it.address == address(2)).unwrap().clone();
    let base = consensus::update::Stamp::new(&topology);
    let ballot = consensus::Ballot { timestamp: u64::MAX / 4, proposer: victim.id };
    let moved = topology::Member { address: address(9), ..victim.clone() };
    let replaces = String::new();
    let change = Change::Remove { id: victim.id };
    let requests = [
        Request::Prepare {
            update: TopologyUpdate::UpToDate,
            base,
            ballot,
            must_freeze: false,
            spared: 0,
            evicted: 0,
        },
        Request::Accept { update: TopologyUpdate::UpToDate, base, ballot, change },
        Request::Join { member: moved, cluster: topology.cluster, is_empty: true, replaces },
    ];
    let member = &mut net.nodes.get_mut(&address(1)).unwrap().member;
    for (reply_to, request) in (100..).map(ReplyTo).zip(requests) {
        member.handle(now, Input::Request(reply_to, impostor, request));
        let reply = member.poll_output();
        let is_refused = matches!(
            reply,
            Some(MemberOutput::Response(to, Response::Rejected(Refusal::Invalid))) if to == reply_to
        );
        assert!(is_refused, "{reply:?}");
        assert!(member.poll_output().is_none());
    }
    assert!(!Response::Accepted { voter: victim.id, ballot }.may_come_from(impostor));
    assert!(Response::Accepted { voter: victim.id, ballot }.may_come_from(net.sender(address(2))));
}

/// No member is at its topology address. Causes include pods deleted together, containers addressed
/// in start order, and different ports or address families.
#[test]
#[ignore = "slow"]
fn members_find_each_other_wherever_they_restart() {
    let numbers = |numbers: &[u16]| numbers.iter().copied().map(address).collect::<Vec<_>>();
    let ipv6 = |port: u16| SocketAddr::new(std::net::Ipv6Addr::LOCALHOST.into(), port);
    for addresses in [
        numbers(&[2, 3, 1]),
        numbers(&[2, 1, 3]),
        numbers(&[11, 12, 13]),
        numbers(&[2, 12, 1]),
        vec![ipv6(1), ipv6(2), ipv6(3)],
        numbers(&[1, 12, 13, 14, 15]),
        numbers(&[5, 4, 1, 3, 2]),
    ] {
        let mut net = Net::default().with_nodes(addresses.len().try_into().unwrap());
        net.restart_at(&addresses);
        net.run(Duration::from_secs(2));
        for at in &addresses {
            let state = net.nodes[at].member.state().unwrap();
            assert_eq!(member_addresses(&state.topology), addresses, "on {at}");
            assert_eq!(state.alive.len(), addresses.len());
        }
        net.run(Duration::from_secs(8));
        for at in &addresses {
            let consensus = &net.nodes[at].member.consensus;
            assert_eq!(member_addresses(consensus.current().unwrap()), addresses);
            assert!(!consensus.must_join());
        }
    }
}

/// Two of five members are not a majority but can still serve some keys.
#[test]
fn members_follow_each_other_without_a_majority() {
    let mut net = Net::default().with_nodes(5);
    let addresses = [14, 15].map(address);
    let persisted = [4, 5].map(|number| net.nodes[&address(number)].persisted.clone());
    net.nodes.clear();
    net.packets.clear();
    for ((number, persisted), at) in (4..).zip(persisted).zip(addresses) {
        let key = u64::from(number) + 1_000;
        net.start_at(at, key, number, 1, persisted, vec![addresses[0]]);
    }
    net.run(Duration::from_secs(10));
    for at in addresses {
        let state = net.nodes[&at].member.state().unwrap();
        assert_eq!(member_addresses(&state.topology), [1, 2, 3, 14, 15].map(address));
        let is_published = |it: &topology::Member| it.client_endpoint == Some(it.address.into());
        assert!(state.topology.members.iter().all(is_published), "client addresses are published");
        assert_eq!(state.alive.len(), 2);
    }
}

/// An operator has given the node another member's address by mistake.
#[test]
fn claimed_address_moves_no_member() {
    let mut net = Net::default().with_nodes(3);
    let persisted = net.kill(3);
    net.start(3, 1, persisted);
    let impostor = net.nodes[&address(3)].member.consensus.local().member.id();
    let claim = swim::SwimMember {
        id: impostor,
        address: address(2),
        state: swim::State::Alive,
        incarnation: 0,
        run: u64::try_from(net.now.as_millis()).unwrap() + 5,
    };
    let now = net.now();
    let member = &mut net.nodes.get_mut(&address(1)).unwrap().member;
    assert!(member.record_address(&claim), "the address has changed");
    member.publish_addresses(now);
    net.drain(address(1));
    assert_eq!(member_addresses(&net.state(1).topology), [1, 2, 2].map(address));
}

/// Two of five members find each other first. The others start later without knowing the current
/// addresses of those two.
#[test]
#[ignore = "slow"]
fn minority_keeps_trying_its_seeds() {
    let mut net = Net::default().with_nodes(5);
    let mut before = std::mem::take(&mut net.nodes);
    net.packets.clear();
    let addresses = [11, 12, 13, 14, 15].map(address);
    for (numbers, seeds) in [(1..=2, &addresses[..]), (3..=5, &addresses[2..])] {
        for number in numbers {
            let persisted = before.remove(&address(number)).unwrap().persisted;
            let key = u64::from(number) + 1_000;
            net.start_at(address(number + 10), key, number, 1, persisted, seeds.to_vec());
        }
        net.run(Duration::from_secs(10));
    }
    assert_eq!([11, 12, 13, 14, 15].map(|it| net.state(it).alive.len()), [5; 5]);
}

/// An epoch is reported only once, with the sender's address at that time (seed 0x83933).
#[test]
fn joining_node_follows_moved_first_node() {
    let mut net = Net::default();
    net.start(1, 1, None);
    net.run(Duration::from_secs(3));
    let epoch = Epoch(net.state(1).topology.epoch);
    let persisted = net.kill(1);
    net.start(2, 1, None);
    net.handle(address(2), Input::PeerEpoch(address(1), epoch));
    let now = net.now();
    let joiner = &mut net.nodes.get_mut(&address(2)).unwrap().member;
    // From here on, its failure detector reports no later epoch.
    joiner.send_to_swim(now, swim::Input::Topology { epoch: u64::MAX >> 1, member_count: 0 });
    net.start_at(address(11), 1_001, 1, 1, persisted, vec![address(2)]);
    net.run(Duration::from_secs(10));
    assert_eq!(net.state(11).topology.members.len(), 2);
}
