//! Tests of specific network partitions and of full stores, with no other faults injected.

use std::time::Duration;

use gridkv_cluster::quorum::Level;
use gridkv_cluster::topology::Change;
use gridkv_storage::Eviction;

use super::options::{Backend, Options};
use super::world::World;
use crate::workloads::history::{OpKind, OpOutcome, Operation, wall_at};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

fn formed_cluster(node_count: usize, backend: Backend) -> World {
    let options = Options {
        backend,
        has_upgrades: false,
        request_timeout: REQUEST_TIMEOUT,
        ..Options::fault_free(1, node_count)
    };
    let mut world = World::new(options, None);
    (0..node_count).for_each(|node| world.start(node));
    assert!(world.run_until(Duration::from_secs(60), World::has_formed), "formation timed out");
    world.run_for(Duration::from_secs(3));
    world
}

/// Runs an operation on each key and returns the keys for which it succeeded.
fn run_on_keys(world: &mut World, node: usize, kind: OpKind, keys: &[usize]) -> Vec<usize> {
    let start_operation = |key: &usize| {
        let operation = world.probe_operation(node, *key, kind, Level::Quorum);
        (*key, world.start_operation(Operation { value: b"value".to_vec(), ..operation }))
    };
    let started: Vec<(usize, usize)> = keys.iter().map(start_operation).collect();
    world.run_for(REQUEST_TIMEOUT * 2);
    let is_done = |index: usize| {
        let outcome = &world.history.operations[index].outcome;
        matches!(outcome, OpOutcome::Acknowledged(_) | OpOutcome::Found(Some((_, Some(_)))))
    };
    started.into_iter().filter(|(_, index)| is_done(*index)).map(|(key, _)| key).collect()
}

/// Two of five nodes are partitioned away and keep serving the keys for which they hold two
/// replicas.
#[test]
#[ignore = "slow"]
fn second_removal_loses_nothing_unless_accepted() {
    for accepts_loss in [false, true] {
        let mut world = formed_cluster(5, Backend::Memory);
        world.options.is_within_tolerance = !accepts_loss;
        world.isolate_pair([3, 4]);
        let keys: Vec<usize> = (0..100).collect();
        let written = run_on_keys(&mut world, 3, OpKind::Write, &keys);
        assert!(written.len() > 10, "{written:?}");
        for node in [3, 4] {
            let (now, id) = (world.node_now(0), world.member_id(node));
            world.process_mut(0).propose(now, Change::Remove { id: id.0 }, accepts_loss);
            world.run_iteration(0);
            world.run_for(Duration::from_secs(10));
        }
        world.network.set_reliable(true);
        world.resume_delivery();
        world.run_for(Duration::from_secs(30));
        let readable = run_on_keys(&mut world, 0, OpKind::Read, &written);
        assert_eq!(readable.len() == written.len(), !accepts_loss, "{readable:?} of {written:?}");
    }
}

/// The memory limits differ, so the replicas fill up at different keys. Nearly all keys expire.
#[test]
#[ignore = "slow"]
fn full_cluster_accepts_writes_after_expiry() {
    for (node_count, backend) in [(3, Backend::Memory), (5, Backend::Memory), (3, Backend::File)] {
        let mut world = formed_cluster(node_count, backend);
        for (node, kibibytes) in world.nodes.iter_mut().zip([96, 128, 160, 112, 144]) {
            for (_, store) in node.process.as_mut().unwrap().stores_mut() {
                store.set_memory_limit(Some(kibibytes << 10), Eviction::Refuse);
            }
        }
        let mut keys = 0..;
        while !world.history.operations.iter().any(|it| it.outcome == OpOutcome::NotApplied) {
            assert!(keys.start < 20_000, "the stores never filled up");
            let soon = wall_at(world.now) + Duration::from_millis(200);
            for key in keys.by_ref().take(200) {
                let write =
                    world.probe_operation(key % node_count, key, OpKind::Write, Level::Quorum);
                let expires_at = (key % 20 != 0).then_some(soon);
                world.start_operation(Operation { value: b"v".to_vec(), expires_at, ..write });
            }
            world.run_for(Duration::from_millis(100));
        }
        world.run_for(Duration::from_secs(2));
        let is_collected = |world: &World| world.running().all(|(_, it)| it.tombstone_count() == 0);
        assert!(world.run_until(Duration::from_secs(60), is_collected), "{node_count} {backend:?}");
        let keys: Vec<usize> = keys.take(100).collect();
        assert_eq!(run_on_keys(&mut world, 0, OpKind::Write, &keys), keys);
    }
}

/// The member stays reachable, and the writes that it drops do not fit into the sync log.
#[test]
#[ignore = "slow"]
fn member_catches_up_after_a_shortage() {
    let set_limits = |world: &mut World, memory_bytes, backlog_bytes| {
        let process = world.process_mut(2);
        process.set_backlog_limit(backlog_bytes);
        for (_, store) in process.stores_mut() {
            store.set_memory_limit(memory_bytes, Eviction::Refuse);
        }
    };
    for (backend, kind, memory_bytes, backlog_bytes) in [
        (Backend::Memory, OpKind::Write, Some(64 << 10), usize::MAX),
        (Backend::Memory, OpKind::Append, Some(64 << 10), usize::MAX),
        (Backend::File, OpKind::Write, None, 0),
    ] {
        let mut world = formed_cluster(3, backend);
        set_limits(&mut world, memory_bytes, backlog_bytes);
        for key in 0..300 {
            let write = world.probe_operation(0, key, kind, Level::Quorum);
            world.start_operation(Operation { value: vec![b'v'; 4_000], ..write });
        }
        world.run_for(Duration::from_secs(5));
        set_limits(&mut world, None, usize::MAX);
        world.run_for(Duration::from_secs(15));
        let counts = [0, 1, 2].map(|it| world.process_mut(it).stores_mut()[0].1.stats().key_count);
        assert!(counts[0] > 200 && counts == [counts[0]; 3], "{backend:?}, {kind:?}: {counts:?}");
    }
}
