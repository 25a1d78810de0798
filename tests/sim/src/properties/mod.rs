//! The properties that the simulator checks, one per file. A violated property panics with, or
//! returns, a description of the violation.

pub mod a_flush_removes_what_was_there;
pub mod a_refused_flush_never_happens;
pub mod a_version_names_one_value;
pub mod acknowledged_writes_survive;
pub mod backups_have_what_was_there;
pub mod changes_of_members_end;
pub mod deletions_outlast_late_writes;
pub mod increments_add_up;
pub mod later_writes_win;
pub mod linearizable_keys_have_linearizable_histories;
pub mod members_that_are_behind_do_not_vote;
pub mod memory_stays_bounded;
pub mod moves_keep_zones_apart;
pub mod new_voters_have_a_say;
pub mod no_flush_removes_what_came_after_it;
pub mod no_majority_is_given_up;
pub mod nobody_reachable_is_dead_for_ever;
pub mod nodes_agree_on_the_ring_after_healing;
pub mod nodes_that_have_lost_data_heal;
pub mod nothing_deleted_comes_back;
pub mod one_topology_an_epoch;
pub mod operations_end;
pub mod quorum_reads_see_acknowledged_writes;
pub mod quorums_count_present_answers;
pub mod refused_copies_stay_missed;
pub mod replicas_converge_after_healing;
pub mod replicas_keep_what_they_confirm;
mod tap;
pub mod walks_show_each_lasting_key;
pub(super) mod watch;
pub mod what_is_dead_is_forgotten;
pub mod what_was_not_applied_is_never_seen;

use gridkv_cluster::Version;
use gridkv_cluster::replication::Level;

pub(super) use self::linearizable_keys_have_linearizable_histories::flushes;
use self::members_that_are_behind_do_not_vote::members_that_are_behind_do_not_vote;
pub(super) use self::quorums_count_present_answers::quorums_count_present_answers;
use self::refused_copies_stay_missed::refused_copies_stay_missed;
pub(super) use self::replicas_converge_after_healing::replicas_are_equal_unread;
pub(super) use self::replicas_keep_what_they_confirm::replicas_keep_what_they_confirm;
pub(super) use self::what_is_dead_is_forgotten::what_is_dead_is_forgotten;
use super::clients::token_of_key;
use super::history::{Ending, Kind, Operation};
use super::world::World;

/// Checks that the cluster is healthy after the faults have stopped. The error says why it is not.
pub(super) fn is_well(world: &World) -> Result<(), String> {
    nobody_reachable_is_dead_for_ever::nobody_reachable_is_dead_for_ever(world)?;
    nodes_agree_on_the_ring_after_healing::nodes_agree_on_the_ring_after_healing(world)?;
    changes_of_members_end::changes_of_members_end(world)?;
    nodes_that_have_lost_data_heal::nodes_that_have_lost_data_heal(world)?;
    operations_end::operations_end(world)
}

/// Checks the end-of-run properties.
pub(super) fn check(world: &mut World) {
    what_was_not_applied_is_never_seen::what_was_not_applied_is_never_seen(world);
    a_version_names_one_value::a_version_names_one_value(world);
    quorum_reads_see_acknowledged_writes::quorum_reads_see_acknowledged_writes(world);
    acknowledged_writes_survive::acknowledged_writes_survive(world);
    later_writes_win::later_writes_win(world);
    nothing_deleted_comes_back::nothing_deleted_comes_back(world);
    no_flush_removes_what_came_after_it::no_flush_removes_what_came_after_it(world);
    a_flush_removes_what_was_there::a_flush_removes_what_was_there(world);
    replicas_converge_after_healing::replicas_converge_after_healing(world);
    linearizable_keys_have_linearizable_histories::linearizable_keys_have_linearizable_histories(
        world,
    );
    increments_add_up::increments_add_up(world);
    backups_have_what_was_there::backups_have_what_was_there(world);
    walks_show_each_lasting_key::walks_show_each_lasting_key(world);
    memory_stays_bounded::memory_stays_bounded(world);
}

/// Returns the version of the last flush. All older data has been removed.
fn cleared(world: &World) -> Version {
    let topologies = world.running().filter_map(|(_, process)| process.topology());
    topologies.map(|it| it.cleared()).max().unwrap_or_default()
}

/// Returns the version up to which all replicas are identical and tombstones have been collected.
fn collected(world: &World) -> Version {
    let topologies = world.running().filter_map(|(_, process)| process.topology());
    topologies.map(|it| it.collection.collected()).max().unwrap_or_default()
}

/// Returns the version of the newest tombstone that may have been collected. A missing record is
/// treated as having this version.
fn forgotten(world: &World, operations: &[&Operation]) -> Version {
    let collected = collected(world);
    let is_dead = |it: &&&Operation| it.kind == Kind::Delete || it.expires_at.is_some();
    let dead = operations.iter().filter(is_dead).filter(|it| it.may_have_written());
    // Operations with an unknown outcome have no known version.
    let versions = dead.map(|it| it.written().unwrap_or(collected));
    // A linearizable read that finds an expired key writes a tombstone with a new version.
    let ended = operations.iter().filter_map(|it| match &it.ending {
        Ending::Found(Some((version, None))) => Some(*version),
        _ => None,
    });
    versions.chain(ended).filter(|version| *version <= collected).max().unwrap_or_default()
}

/// Returns `true` if fewer than `needed` of the key's replicas lost data simultaneously since the
/// operation started, so that at least one replica still has its record.
fn is_kept(world: &World, operation: &Operation, needed: usize) -> bool {
    let token = token_of_key(operation.key);
    // Two nodes hold only two replicas, even with a replication factor of 3 (seed 0x4c906).
    let needed = needed.min(world.options.node_count);
    // A cluster that was found empty may have admitted other nodes since, so count every node that
    // ever stored the key.
    let placements = &world.watch.placements;
    let keeps = |own| placements.values().any(|it| it.replicas(token).contains(&own));
    let lost = world.loss_tracker.most_at_once(operation.invoked, keeps);
    let is_promised = world.options.is_within_promise && needed > world.spare_count();
    assert!(lost < needed || !is_promised, "more went wrong than was to: {lost}");
    lost < needed
}

/// Returns twice the number of replicas that an operation reaches. Two operations share a replica
/// if their sum exceeds twice the replication factor. A migrating slot has one extra replica:
/// majority operations include it, operations with a fixed count do not, and reads with a fixed
/// count may query former replicas.
fn reach(world: &World, operation: &Operation) -> usize {
    let is_number = matches!(operation.level, Level::One | Level::Count(_));
    let options = &world.options;
    let has_moves =
        options.faults.change.is_some() || options.is_hasty || options.is_troubled_early;
    if is_number && has_moves && operation.kind == Kind::Read {
        return 0;
    }
    let may_miss = is_number && has_moves;
    2 * operation.needed - usize::from(may_miss)
}

/// Returns `true` if the quorums of two operations must intersect.
fn do_meet(world: &World, one: usize, other: usize) -> bool {
    one + other > 2 * usize::from(world.options.replica_count)
}

/// Returns the operations on a key, in invocation order.
fn operations_on(world: &World, key: usize) -> Vec<&Operation> {
    world.ledger.operations.iter().filter(|it| it.key == key).collect()
}
