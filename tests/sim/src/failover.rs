//! Tests of what clients observe of slot leaders: latency, contention and one faulty node. Times are
//! simulated, and so exact.

use std::time::Duration;

use gridkv_cluster::quorum::Level;
use gridkv_storage::{Durability, Eviction};

use crate::options::{Backend, Options};
use crate::workloads::clients::token_of_key;
use crate::workloads::history::{OpKind, OpOutcome, Operation};
use crate::world::World;
use crate::world::driver::Call;
use crate::world::effect::Frame;
use crate::world::network::REQUESTS;

/// An even number, so that the counter is a string.
const COUNTER: usize = 0;
const SHARED: usize = 2;

fn cluster(node_count: usize, backend: Backend, delay: Duration, has_read_leases: bool) -> World {
    sharing_cluster(node_count, backend, delay, has_read_leases, 8)
}

fn sharing_cluster(
    node_count: usize,
    backend: Backend,
    delay: Duration,
    has_read_leases: bool,
    shared_load_min: usize,
) -> World {
    let mut options = Options {
        shared_load_min,
        backend,
        durability: Durability::Commit,
        has_read_leases,
        has_upgrades: false,
        replica_count: node_count as u8,
        key_count: 3,
        request_timeout: Duration::from_secs(1),
        quorum_timeout: Duration::from_secs(20),
        // Disables the retries of requests with an ID, which would hide errors.
        is_within_tolerance: false,
        ..Options::fault_free(1, node_count)
    };
    (options.network.delay_min, options.network.delay_max, options.mail.delay_max) =
        (delay, delay, Duration::ZERO);
    let mut world = World::new(options, None);
    (0..node_count).for_each(|node| world.start(node));
    assert!(world.run_until(Duration::from_secs(60), World::has_formed), "formation timed out");
    world.run_for(Duration::from_secs(3));
    world
}

impl World {
    /// Returns the nodes that replicate `key`, in the order of preference.
    fn replicas_of(&self, key: usize) -> Vec<usize> {
        let node = |id| self.running().find(|(_, it)| it.node_id() == Some(id)).unwrap().0;
        self.placement().unwrap().replicas(token_of_key(key)).iter().copied().map(node).collect()
    }

    fn begin(&mut self, node: usize, key: usize, kind: OpKind, level: Level) -> usize {
        let value = format!("{},", self.history.operations.len()).into_bytes();
        self.start_operation(Operation { value, ..self.probe_operation(node, key, kind, level) })
    }

    /// Runs one operation, which must succeed, and returns its latency in milliseconds.
    fn latency(&mut self, node: usize, kind: OpKind, level: Level) -> u128 {
        let index = self.begin(node, COUNTER, kind, level);
        self.run_for(Duration::from_millis(200));
        self.longest_latency(index).unwrap()
    }

    /// Reads the counter, and returns as soon as the read has succeeded.
    fn has_value(&mut self, node: usize, level: Level) -> bool {
        let read = self.begin(node, COUNTER, OpKind::Read, level);
        while !self.history.pending.is_empty() {
            self.run_for(Duration::from_millis(1));
        }
        self.longest_latency(read).unwrap();
        matches!(self.history.operations[read].outcome, OpOutcome::Found(Some((_, Some(_)))))
    }

    /// Returns the longest latency of the operations from `first` on, or the first that failed.
    fn longest_latency(&self, first: usize) -> Result<u128, String> {
        self.history.operations[first..].iter().try_fold(0, |longest, it| {
            match (&it.outcome, it.completed_at) {
                (OpOutcome::Found(_) | OpOutcome::Acknowledged(_), Some(at)) => {
                    Ok(at.saturating_since(it.invoked_at).as_millis().max(longest))
                }
                _ => Err(format!("{it:?}")),
            }
        })
    }

    /// Sends a mix of commands and levels through `nodes`, one every `interval` on each.
    fn load(&mut self, nodes: &[usize], interval: Duration, count: usize) {
        use OpKind::{Append, Delete, Increment, Read, SetIfAbsent, Write};
        let mut rng = fastrand::Rng::with_seed(self.history.operations.len() as u64);
        for _ in 0..count {
            for node in nodes {
                let kind = rng
                    .choice([Append, Delete, Increment, Increment, Read, SetIfAbsent, Write, Write])
                    .unwrap();
                let level = rng
                    .choice([Level::One, Level::Quorum, Level::Quorum, Level::Linearizable])
                    .unwrap();
                self.begin(*node, if kind == Increment { COUNTER } else { SHARED }, kind, level);
            }
            self.run_for(interval);
        }
    }

    /// Waits for all operations, and checks that each increment has counted once.
    fn finish_load(&mut self, node: usize) -> Result<u128, String> {
        self.run_for(Duration::from_secs(2));
        self.check_counter(node)
    }

    fn check_counter(&mut self, node: usize) -> Result<u128, String> {
        self.check_counter_from(node, 0)
    }

    /// The operations from `first` on must have succeeded.
    fn check_counter_from(&mut self, node: usize, first: usize) -> Result<u128, String> {
        let read = self.begin(node, COUNTER, OpKind::Read, Level::Linearizable);
        self.run_for(Duration::from_secs(2));
        let longest = self.longest_latency(first)?;
        let count =
            self.history.operations.iter().filter(|it| it.kind == OpKind::Increment).count();
        match &self.history.operations[read].outcome {
            OpOutcome::Found(Some((_, Some(value)))) if *value == count.to_string().as_bytes() => {
                Ok(longest)
            }
            other => Err(format!("{other:?} after {count} increments")),
        }
    }
}

#[test]
fn leader_commits_in_one_round_trip() {
    for (has_leases, load_min, first) in [(false, 8, 30), (true, 8, 30), (false, 0, 20)] {
        let delay = Duration::from_millis(5);
        let mut world = sharing_cluster(3, Backend::Memory, delay, has_leases, load_min);
        let [leader, follower, _] = world.replicas_of(COUNTER)[..] else { panic!() };
        let increments = [leader, leader, follower]
            .map(|it| world.latency(it, OpKind::Increment, Level::Quorum));
        assert_eq!(increments, [first, 10, 20], "the first includes the election");
        let reads = [leader, leader].map(|it| world.latency(it, OpKind::Read, Level::Linearizable));
        assert_eq!(reads, [10, if has_leases { 0 } else { 10 }]);
        let plain =
            [OpKind::Write, OpKind::Read].map(|it| world.latency(follower, it, Level::Quorum));
        assert_eq!(plain, [10, 10]);
    }
}

#[test]
#[ignore = "slow"]
fn leadership_returns_to_the_preferred_replica() {
    let mut world = cluster(3, Backend::File, Duration::from_millis(5), false);
    let [preferred, other, _] = world.replicas_of(COUNTER)[..] else { panic!() };
    world.kill_process(preferred);
    world.load(&[other], Duration::from_millis(50), 40);
    world.start(preferred);
    world.load(&[other], Duration::from_millis(50), 240);
    assert!(world.latency(preferred, OpKind::Increment, Level::Quorum) < 20);
    world.finish_load(other).unwrap();
}

/// A busy core sends its next group as soon as the last one is done, so it is never idle when the
/// successor's tenure ends.
#[test]
#[ignore = "slow"]
fn leadership_returns_under_continuous_load() {
    for origin in [1, 2] {
        let mut world = cluster(3, Backend::File, Duration::from_millis(5), false);
        let replicas = world.replicas_of(COUNTER);
        let (preferred, origin) = (replicas[0], replicas[origin]);
        world.kill_process(preferred);
        world.load(&[origin], Duration::from_millis(4), 500);
        world.start(preferred);
        world.load(&[origin], Duration::from_millis(4), 3_000);
        assert!(world.latency(preferred, OpKind::Increment, Level::Quorum) < 20);
        world.finish_load(origin).unwrap();
    }
}

#[test]
#[ignore = "slow"]
fn contention_causes_no_errors() {
    for (node_count, backend) in [(3, Backend::Memory), (3, Backend::File), (5, Backend::Memory)] {
        let mut world = cluster(node_count, backend, Duration::from_millis(1), false);
        let nodes: Vec<usize> = (0..node_count).collect();
        world.load(&nodes, Duration::from_micros(500), 3_000);
        for number in 0..300 {
            world.call_bank(number % node_count, Call::Transfer([0, 1 + number % 2]));
        }
        world.run_for(Duration::from_secs(10));
        assert!(world.finish_load(0).unwrap() < 200);
        assert_eq!(world.bank.transfers.values().filter_map(|it| it.acknowledged_at).count(), 300);
    }
}

/// Injects a fault into the first of the given nodes.
type Fault = fn(&mut World, &[usize]);

const FAULTS: [(&str, Fault); 11] = [
    ("killed", |world, nodes| world.kill_process(nodes[0])),
    ("frozen", |world, nodes| world.nodes[nodes[0]].is_paused = true),
    ("isolated", |world, nodes| drop(world.isolate(&nodes[..1]))),
    ("mute", |world, nodes| {
        nodes[1..].iter().for_each(|it| world.network.cut(world.now, nodes[0], *it));
    }),
    ("deaf", |world, nodes| {
        nodes[1..].iter().for_each(|it| world.network.cut(world.now, *it, nodes[0]));
    }),
    ("cut from one peer", |world, nodes| world.network.cut(world.now, nodes[0], nodes[1])),
    ("slow", |world, nodes| world.network.stalls[nodes[0]] = Duration::from_millis(400)),
    ("clock behind", |world, nodes| world.nodes[nodes[0]].clock_offset_ms = -60_000),
    ("clock ahead", |world, nodes| world.nodes[nodes[0]].clock_offset_ms = 60_000),
    ("hung disk", |world, nodes| world.hang_disks(nodes[0])),
    ("full", |world, nodes| {
        world.process_mut(nodes[0]).stores_mut()[0].1.set_memory_limit(Some(1), Eviction::Refuse);
    }),
];

#[test]
#[ignore = "slow"]
fn faulty_node_causes_only_a_pause() {
    let mut failures = Vec::new();
    let setups =
        [(3, Backend::Memory, false), (3, Backend::File, true), (5, Backend::Memory, false)];
    for ((node_count, backend, has_leases), load_min) in
        setups.into_iter().flat_map(|it| [(it, 8), (it, 0)])
    {
        for ((name, fault), victim) in
            FAULTS.into_iter().flat_map(|it| (0..node_count).map(move |node| (it, node)))
        {
            let delay = Duration::from_millis(1);
            let mut world = sharing_cluster(node_count, backend, delay, has_leases, load_min);
            let nodes: Vec<usize> = (0..node_count).map(|it| (victim + it) % node_count).collect();
            // After a single cut, every node still reaches a majority.
            let clients = if name == "cut from one peer" { &nodes[..] } else { &nodes[1..] };
            world.load(clients, Duration::from_millis(1), 50);
            fault(&mut world, &nodes);
            world.load(clients, Duration::from_millis(20), 400);
            match world.finish_load(nodes[1]) {
                Ok(millis) if millis <= if has_leases { 1_000 } else { 500 } => {}
                result => failures.push(format!(
                    "n{victim} of {node_count} {backend:?} {load_min} {name}: {result:?}"
                )),
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// Clients use all nodes, including those that are cut off.
#[test]
#[ignore = "slow"]
fn interruption_causes_only_a_pause() {
    for seed in 0..24 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (nodes, delay) =
            (Vec::from_iter(0..[3, 3, 5][rng.usize(..3)]), Duration::from_millis(1));
        let backend = [Backend::Memory, Backend::File][rng.usize(..2)];
        let mut world =
            sharing_cluster(nodes.len(), backend, delay, rng.bool(), 8 * rng.usize(..2));
        world.load(&nodes, delay, 50);
        let victims = rng.choose_multiple(&nodes, [1, 2, 5][seed as usize % 3]);
        let cuts: Vec<_> = victims.into_iter().flat_map(|it| world.isolate(&[*it])).collect();
        let seconds = rng.usize(1..=15);
        world.load(&nodes, Duration::from_millis(100), 10 * seconds);
        world.heal_partition(&cuts);
        let healed_at = world.now;
        world.load(&nodes, Duration::from_millis(100), 30);
        world.run_for(Duration::from_secs(2));
        for operation in &world.history.operations {
            // Other commands change the same key, and may have seen such a write.
            let is_plain = (operation.kind, operation.level) == (OpKind::Write, Level::Quorum);
            match operation.outcome {
                OpOutcome::Found(_) | OpOutcome::Acknowledged(_) => {}
                OpOutcome::Unknown if is_plain && operation.completed_at > Some(healed_at) => {}
                _ => panic!("seed {seed}, {seconds} s: {operation:?}"),
            }
        }
        world.check_counter_from(0, world.history.operations.len()).unwrap();
    }
}

#[test]
fn no_write_commits_during_a_lease() {
    for restarts_grantor in [false, true] {
        let mut world = cluster(3, Backend::File, Duration::from_millis(1), true);
        let [leader, rival, grantor] = world.replicas_of(COUNTER)[..] else { panic!() };
        world.options.network.reconnect_delay_max = Duration::from_millis(5);
        for (from, to) in [(leader, rival), (rival, leader)] {
            world.network.cut(world.now, from, to);
            world.break_links(from, to, Duration::ZERO);
        }
        world.latency(leader, OpKind::Increment, Level::Quorum);
        world.begin(leader, COUNTER, OpKind::Read, Level::Linearizable);
        world.run_for(Duration::from_millis(10));
        if restarts_grantor {
            [leader, rival]
                .into_iter()
                .for_each(|it| world.break_links(it, grantor, Duration::ZERO));
            world.kill_process(grantor);
            world.start(grantor);
            world.run_for(Duration::from_millis(150));
        }
        world.begin(rival, COUNTER, OpKind::Increment, Level::Quorum);
        while !world.history.pending.is_empty() {
            world.run_for(Duration::from_millis(1));
        }
        world.check_counter(leader).unwrap();
    }
}

/// An earlier term's batch may still be adopted, and was computed without that write.
#[test]
fn candidate_acknowledges_no_plain_write() {
    let mut world = cluster(3, Backend::Memory, Duration::from_millis(5), false);
    let leader = world.replicas_of(COUNTER)[0];
    world.begin(leader, COUNTER, OpKind::Read, Level::Linearizable);
    // The replicas have promised, and the opening batch commits after 20 ms.
    world.run_for(Duration::from_millis(6));
    assert!(6 + world.latency(leader, OpKind::Write, Level::Quorum) >= 20);
}

#[test]
fn delayed_witness_resurrects_nothing() {
    let mut world = cluster(3, Backend::Memory, Duration::from_millis(5), false);
    let leader = world.replicas_of(COUNTER)[0];
    world.latency(leader, OpKind::Increment, Level::Quorum);
    world.latency(leader, OpKind::Write, Level::Quorum);
    world.begin(leader, COUNTER, OpKind::Read, Level::Linearizable);
    world.run_for(Duration::from_millis(1));
    let links = world.network.links.iter();
    let delayed: Vec<_> = links
        .filter_map(|(conn, link)| {
            Some((*conn, link.lanes[REQUESTS].frames.back()?.frame.messages.clone()))
        })
        .collect();
    world.latency(leader, OpKind::Delete, Level::Quorum);
    assert!(world.run_until(Duration::from_secs(60), |it| {
        it.running().all(|(_, it)| it.tombstone_count() == 0)
    }));
    for (conn, messages) in delayed {
        world.send_frame(conn, REQUESTS, world.node_now(leader), Frame { messages });
    }
    world.latency(leader, OpKind::Read, Level::All);
    assert_eq!(world.history.operations.last().unwrap().outcome, OpOutcome::Found(None));
}

#[test]
fn open_batch_is_settled_without_further_requests() {
    let mut world = cluster(3, Backend::Memory, Duration::from_millis(5), false);
    let [leader, follower, _] = world.replicas_of(COUNTER)[..] else { panic!() };
    world.latency(leader, OpKind::Increment, Level::Quorum);
    world.begin(leader, COUNTER, OpKind::Increment, Level::Quorum);
    // The client has its reply, and the notification of the commit is in flight.
    world.run_for(Duration::from_millis(12));
    world.isolate(&[leader]);
    let isolated_at = world.now;
    assert!(!world.process_mut(follower).is_settled(isolated_at));
    world.run_for(Duration::from_millis(1_500));
    assert!(world.process_mut(follower).is_settled(isolated_at));
    world.check_counter(follower).unwrap();
}

#[test]
fn slower_successor_does_not_revive_expired_keys() {
    let mut world = cluster(3, Backend::Memory, Duration::from_millis(1), false);
    let [leader, second, third] = world.replicas_of(COUNTER)[..] else { panic!() };
    for (node, offset_ms) in [(leader, 0), (second, -300), (third, -300)] {
        world.nodes[node].clock_offset_ms = offset_ms;
    }
    let expires_at = Some(world.node_now(leader).wall + Duration::from_secs(1));
    let write = world.probe_operation(leader, COUNTER, OpKind::Write, Level::Linearizable);
    world.start_operation(Operation { value: b"1".to_vec(), expires_at, ..write });
    world.run_for(Duration::from_millis(900));
    assert!(world.has_value(leader, Level::Linearizable));
    world.run_for(Duration::from_millis(100));
    assert!(!world.has_value(leader, Level::Linearizable));
    [second, third].into_iter().for_each(|it| world.break_links(it, leader, Duration::ZERO));
    world.kill_process(leader);
    assert!(!world.has_value(second, Level::Linearizable));
}

#[test]
fn deletion_supersedes_a_write_on_a_minority() {
    let mut world = cluster(3, Backend::Memory, Duration::from_millis(1), false);
    let [leader, _, isolated] = world.replicas_of(COUNTER)[..] else { panic!() };
    let cuts = world.isolate(&[isolated]);
    world.latency(isolated, OpKind::Write, Level::One);
    world.run_for(Duration::from_secs(1));
    world.latency(leader, OpKind::Delete, Level::Quorum);
    world.heal_partition(&cuts);
    world.run_for(Duration::from_secs(10));
    assert!(!world.has_value(isolated, Level::All));
}

#[test]
fn p3_deletion_supersedes_a_write_in_flight() {
    for shared_load_min in [0, 8] {
        let delay = Duration::from_millis(1);
        let mut world = sharing_cluster(3, Backend::Memory, delay, false, shared_load_min);
        let [leader, _, origin] = world.replicas_of(COUNTER)[..] else { panic!() };
        assert!(!world.has_value(leader, Level::Linearizable));
        // The origin's own replica rejects the write, and the network keeps its other copies.
        world.process_mut(origin).stores_mut()[0].1.set_memory_limit(Some(1), Eviction::Refuse);
        let write = world.begin(origin, COUNTER, OpKind::Write, Level::All);
        world.run_for(delay / 2);
        let mut delayed = Vec::new();
        for (conn, link) in &world.network.links {
            let frames = link.lanes[REQUESTS].frames.iter();
            delayed.extend(frames.map(|sent| (*conn, sent.frame.messages.clone())));
        }
        (0..3).for_each(|node| world.break_links(origin, node, Duration::ZERO));
        world.run_for(Duration::from_secs(3));
        world.process_mut(origin).stores_mut()[0].1.set_memory_limit(None, Eviction::Refuse);
        assert_eq!(world.history.operations[write].outcome, OpOutcome::Unknown);
        assert!(!world.has_value(leader, Level::All));
        world.latency(leader, OpKind::Delete, Level::Quorum);
        let _ = gridkv_cluster::probe::take();
        for (conn, messages) in delayed {
            world.send_frame(conn, REQUESTS, world.node_now(origin), Frame { messages });
        }
        world.run_for(delay * 5);
        assert!(!world.has_value(leader, Level::All));
        assert_eq!(gridkv_cluster::probe::take()["a write arrives after a later deletion"], 2);
    }
}

#[test]
fn full_majority_rejects_a_batch() {
    let mut world = cluster(3, Backend::Memory, Duration::from_millis(1), false);
    let replicas = world.replicas_of(COUNTER);
    for node in &replicas[1..] {
        for (_, store) in world.process_mut(*node).stores_mut() {
            store.set_memory_limit(Some(1), Eviction::Refuse);
        }
    }
    let increment = world.begin(replicas[0], COUNTER, OpKind::Increment, Level::Quorum);
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.history.operations[increment].outcome, OpOutcome::NotApplied);
    assert!(!world.has_value(replicas[0], Level::Linearizable));
}
