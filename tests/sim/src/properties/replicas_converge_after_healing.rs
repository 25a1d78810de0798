//! After the last fault, all replicas of a key have the same version and value, even if no client
//! has read the key.

use std::time::Duration;

use gridkv_cluster::Version;
use gridkv_cluster::quorum::ReplicaState;
use gridkv_cluster::topology::placement::Placement;
use gridkv_storage::Accepted;

use crate::workloads::clients::key_name;
use crate::workloads::history::{Value, abbreviate_value};
use crate::world::World;

/// Checks the replicas after each key has been read from all of them.
pub(super) fn check(world: &mut World) {
    let checked = (0..world.options.key_count).filter(|key| compare(world, *key)).count();
    world.report.add("checked: keys that converge", checked as u64);
}

/// Checks the replicas after a full anti-entropy round and before the final reads.
pub(crate) fn replicas_match_before_reads(world: &mut World) {
    let checked = (0..world.options.key_count).filter(|key| compare(world, *key)).count();
    world.report.add("checked: keys that are equal unread", checked as u64);
}

/// Checks that replicas have fetched the writes that they dropped, without a periodic repair.
pub(crate) fn replicas_catch_up_after_shortages(world: &mut World) {
    if world.options.has_only_shortages {
        world.run_for(Duration::from_secs(30));
        let checked = (0..world.options.key_count).filter(|key| compare(world, *key)).count();
        world.report.add("checked: keys after shortages", checked as u64);
    }
}

/// Compares the records on a key's replicas. Returns `false` if the check was skipped, for example
/// because not all replicas are serving.
fn compare(world: &mut World, key: usize) -> bool {
    let Some(placement) = world.placement() else { return false };
    if world.serving_replica_count(key) < usize::from(world.options.replica_count) {
        return false;
    }
    if world.is_sole_replica_corrupt() {
        return false;
    }
    let mut records = replica_records(world, &placement, key);
    let horizon = super::gc_horizon(world);
    // One replica may have collected a tombstone that another still has.
    for (_, version, value) in &mut records {
        if value.is_none() && *version <= horizon {
            *version = Version::ZERO;
        }
    }
    // Other replicas reject a version from a clock that was far ahead until their own clocks reach
    // it.
    let bound = world.node_now(0).wall + world.options.drift_max;
    if records.iter().any(|(_, version, _)| version.timestamp.wall() > bound) {
        return false;
    }
    let (_, version, value) = records.first().expect("a key has a replica");
    if records.iter().any(|other| (&other.1, &other.2) != (version, value)) {
        let shown = records
            .iter()
            .map(|(node, at, value)| (node, at, value.as_deref().map(abbreviate_value)));
        panic!("the replicas of key-{key} differ: {:?}", shown.collect::<Vec<_>>());
    }
    true
}

/// Returns the node index, version and value of each serving replica of a key.
fn replica_records(
    world: &mut World,
    placement: &Placement,
    key: usize,
) -> Vec<(usize, Version, Value)> {
    // A time by which every expiry has passed on all nodes.
    let horizon = world.node_now(0).wall + Duration::from_secs(100);
    let name = key_name(key);
    let token = crate::token_of(&name);
    let mut replica_records = Vec::new();
    for (number, node) in world.nodes.iter_mut().enumerate() {
        let Some(process) = &mut node.process else { continue };
        let is_replica =
            process.node_id().is_some_and(|id| placement.replicas(token).contains(&id));
        if !is_replica || process.replica_state() != ReplicaState::Serving {
            continue;
        }
        let storage = process.store_mut(token);
        let mut ticket = None;
        if matches!(storage.accepted(token, &name), Accepted::OnDisk(_) | Accepted::Unknown) {
            ticket = storage.load_blocking(token, &name).ok();
        }
        let (version, value) = match storage.accepted(token, &name) {
            Accepted::Nothing => (Version::ZERO, None),
            // One replica may have freed a value that another still has.
            Accepted::Value(record) if record.expires_at.is_some_and(|at| at <= horizon) => {
                (record.version, None)
            }
            Accepted::Value(record) => (record.version, Some(record.value.to_vec())),
            Accepted::Deleted(version) | Accepted::Expired(version, _) => (version, None),
            state @ (Accepted::OnDisk(_) | Accepted::Unknown) => {
                panic!("key-{key}: {state:?} cannot be read")
            }
        };
        ticket.into_iter().for_each(|ticket| storage.release(ticket));
        replica_records.push((number, version, value));
    }
    replica_records
}
