//! A read that starts after a write was acknowledged, and whose quorum intersects that write's,
//! returns that write or a newer one, unless too many replicas have lost their stores.

use gridkv_cluster::Version;

use super::{
    flush_cutoff, must_intersect, must_survive, newest_collected, operations_on, quorum_weight,
};
use crate::workloads::history::{OpOutcome, Operation};
use crate::world::World;

pub(super) fn check(world: &mut World) {
    let mut compared = 0;
    for key in 0..world.options.key_count {
        let operations = operations_on(world, key);
        for weight in 1..=2 * usize::from(world.options.replica_count) {
            compared += check_reads(world, &operations, weight);
        }
    }
    world.report.add("checked: reads against writes", compared);
}

/// Returns `true` if the written value may have expired on some node's clock by the time the read
/// completed.
fn may_have_expired(world: &World, write: &Operation, read: &Operation) -> bool {
    write.may_expire_by(read.completed_at.unwrap_or(read.invoked_at) + world.options.drift_max)
}

/// Checks the reads that have this quorum weight. Returns the number of reads checked.
fn check_reads(world: &World, operations: &[&Operation], read_weight: usize) -> u64 {
    let newest_collected = newest_collected(world, operations);
    let mut writes: Vec<(&Operation, Version)> = operations
        .iter()
        .filter(|it| must_intersect(world, quorum_weight(world, it), read_weight))
        .filter_map(|it| Some((*it, it.written_version()?)))
        .filter(|(op, version)| {
            *version > flush_cutoff(world) && must_survive(world, op, op.quorum)
        })
        .collect();
    writes.sort_by_key(|(write, _)| write.completed_at);
    let mut newest: Option<(&Operation, Version)> = None;
    let (mut next, mut compared) = (0, 0);
    for read in operations {
        let OpOutcome::Found(found) = &read.outcome else { continue };
        while let Some((write, version)) = writes.get(next)
            && write.completed_at.is_some_and(|at| at < read.invoked_at)
        {
            if newest.is_none_or(|(_, newest)| newest < *version) {
                newest = Some((write, *version));
            }
            next += 1;
        }
        if quorum_weight(world, read) != read_weight {
            continue;
        }
        let Some((write, version)) = newest else { continue };
        if found.is_none() && may_have_expired(world, write, read) {
            // An expired record is not copied to a replica that has lost it.
            continue;
        }
        compared += 1;
        let seen = match found {
            Some((version, Some(_))) => *version,
            // A rolled-back store may bring back an older tombstone, which is equivalent to the
            // collected one.
            Some((version, None)) => newest_collected.max(*version),
            None => newest_collected,
        };
        assert!(seen >= version, "a read sees less than was acknowledged:\n{write:?}\n{read:?}");
    }
    compared
}
