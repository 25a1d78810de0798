//! The properties that the simulator checks, one per file. A violated property panics with, or
//! returns, a description of the violation.

pub mod acknowledged_writes_survive;
pub mod backups_contain_acknowledged_writes;
pub mod deleted_values_stay_deleted;
pub mod each_epoch_has_one_topology;
pub mod evicted_values_stay_evicted;
pub mod flush_preserves_later_writes;
pub mod flush_removes_earlier_writes;
pub mod increments_add_up;
pub mod later_writes_win;
pub mod linearizable_keys_have_linearizable_histories;
pub mod membership_changes_complete;
pub mod memory_stays_bounded;
pub mod migrations_keep_zones_distinct;
pub(super) mod monitor;
pub mod new_voters_are_consulted;
pub mod nodes_agree_on_the_ring_after_healing;
pub mod nodes_recover_lost_data;
pub mod operations_complete;
pub mod quorum_reads_see_acknowledged_writes;
pub mod quorums_count_only_valid_replies;
pub mod reachable_nodes_are_considered_alive;
pub mod recovering_members_do_not_vote;
pub mod rejected_flush_has_no_effect;
pub mod rejected_repairs_are_retried;
pub mod removals_preserve_a_majority;
pub mod replicas_converge_after_healing;
pub mod replicas_keep_acknowledged_writes;
pub mod requests_finish_once_faults_stop;
pub mod scans_return_every_stable_key;
mod tap;
pub mod tombstones_are_collected;
pub mod tombstones_outlast_late_writes;
pub mod transfers_keep_their_sum;
pub mod unapplied_writes_are_never_visible;
pub mod version_identifies_one_value;

use gridkv_cluster::quorum::Level;
use gridkv_cluster::{Instant, Version};

pub(super) use self::quorums_count_only_valid_replies::quorums_count_only_valid_replies;
pub(super) use self::replicas_converge_after_healing::{
    replicas_catch_up_after_shortages, replicas_match_before_reads,
};
pub(super) use self::replicas_keep_acknowledged_writes::{
    replicas_keep_acknowledged_writes, replicas_keep_their_votes,
};
pub(super) use self::tombstones_are_collected::tombstones_are_collected;
use super::world::World;
use crate::workloads::clients::token_of_key;
use crate::workloads::history::{OpKind, OpOutcome, Operation};

/// Checks that the cluster is healthy after the faults have stopped. The error says why it is not.
pub(super) fn check_health(world: &World) -> Result<(), String> {
    reachable_nodes_are_considered_alive::check(world)?;
    nodes_agree_on_the_ring_after_healing::check(world)?;
    membership_changes_complete::check(world)?;
    nodes_recover_lost_data::check(world)?;
    operations_complete::check(world)
}

/// Checks the end-of-run properties.
pub(super) fn check(world: &mut World) {
    unapplied_writes_are_never_visible::check(world);
    version_identifies_one_value::check(world);
    quorum_reads_see_acknowledged_writes::check(world);
    acknowledged_writes_survive::check(world);
    later_writes_win::check(world);
    deleted_values_stay_deleted::check(world);
    flush_preserves_later_writes::check(world);
    flush_removes_earlier_writes::check(world);
    replicas_converge_after_healing::check(world);
    linearizable_keys_have_linearizable_histories::check(world);
    increments_add_up::check(world);
    transfers_keep_their_sum::check(world);
    backups_contain_acknowledged_writes::check(world);
    scans_return_every_stable_key::check(world);
    memory_stays_bounded::check(world);
}

/// Returns the version of the last flush. All older data has been removed.
fn flush_cutoff(world: &World) -> Version {
    let topologies = world.running().filter_map(|(_, process)| process.topology());
    topologies.map(|it| it.flushes.latest()).max().unwrap_or_default()
}

/// Returns the version up to which all replicas are identical and tombstones have been collected.
fn gc_horizon(world: &World) -> Version {
    let topologies = world.running().filter_map(|(_, process)| process.topology());
    topologies.map(|it| it.gc.horizon()).max().unwrap_or_default()
}

/// Returns the version of the newest tombstone that may have been collected. A missing record is
/// treated as having this version.
fn newest_collected(world: &World, operations: &[&Operation]) -> Version {
    let horizon = gc_horizon(world);
    let leaves_tombstone = |it: &&&Operation| it.kind == OpKind::Delete || it.expires_at.is_some();
    let deletions = operations.iter().filter(leaves_tombstone).filter(|it| it.may_have_written());
    // Operations with an unknown outcome have no known version.
    let versions = deletions.map(|it| it.written_version().unwrap_or(horizon));
    // A linearizable read that finds an expired key writes a tombstone with a new version.
    let expired = operations.iter().filter_map(|it| match &it.outcome {
        OpOutcome::Found(Some((version, None))) => Some(*version),
        _ => None,
    });
    versions.chain(expired).filter(|version| *version <= horizon).max().unwrap_or_default()
}

/// Returns `true` if fewer than `needed` of the key's replicas lost data simultaneously since the
/// operation started, so that at least one replica still has its record.
fn must_survive(world: &World, operation: &Operation, needed: usize) -> bool {
    let token = token_of_key(operation.key);
    // Two nodes hold only two replicas, even with a replication factor of 3 (seed 0x4c906).
    let needed = needed.min(world.options.node_count);
    // A cluster that was found empty may have admitted other nodes since, so count every node that
    // ever stored the key.
    let placements = &world.monitor.placements;
    let is_replica = |node| placements.values().any(|it| it.replicas(token).contains(&node));
    let lost = world.loss_tracker.max_simultaneous(operation.invoked_at, is_replica);
    let is_guaranteed = world.options.is_within_tolerance && needed > world.tolerated_losses();
    assert!(lost < needed || !is_guaranteed, "{lost} losses exceed the fault tolerance");
    lost < needed
}

/// Returns twice the number of replicas that an operation reaches. Two operations share a replica
/// if their sum exceeds twice the replication factor. A migrating slot has one extra replica:
/// majority operations include it, operations with a fixed count do not, and reads with a fixed
/// count may query former replicas.
fn quorum_weight(world: &World, operation: &Operation) -> usize {
    let is_fixed_count = matches!(operation.level, Level::One | Level::Count(_));
    let options = &world.options;
    let has_migrations = options.faults.membership_change.is_some()
        || options.has_early_clients
        || options.has_early_faults;
    if is_fixed_count && has_migrations && operation.kind == OpKind::Read {
        return 0;
    }
    let may_miss = is_fixed_count && has_migrations;
    2 * operation.quorum - usize::from(may_miss)
}

/// Returns `true` if the quorums of two operations must intersect.
fn must_intersect(world: &World, weight: usize, other_weight: usize) -> bool {
    weight + other_weight > 2 * usize::from(world.options.replica_count)
}

/// Returns the size of a majority of a key's replicas.
fn majority(world: &World) -> usize {
    usize::from(world.options.replica_count) / 2 + 1
}

fn completed_before(operation: &Operation, time: Instant) -> bool {
    operation.completed_at.is_some_and(|at| at < time)
}

/// Returns `true` if the operation may have deleted the record with this version.
fn may_delete(operation: &Operation, version: Version) -> bool {
    operation.kind == OpKind::Delete
        && operation.written_version().map_or_else(|| operation.is_uncertain(), |it| it >= version)
}

/// Returns the operations on a key, in invocation order.
fn operations_on(world: &World, key: usize) -> Vec<&Operation> {
    world.history.operations.iter().filter(|it| it.key == key).collect()
}
