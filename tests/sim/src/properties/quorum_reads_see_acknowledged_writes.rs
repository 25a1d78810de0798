//! A read that starts after a write was acknowledged, and whose quorum intersects that write's,
//! returns that write or a newer one, unless too many replicas have lost their stores.

use gridkv_cluster::Version;

use super::{cleared, must_intersect, must_survive, newest_collected, operations_on, reach};
use crate::history::{OpOutcome, Operation};
use crate::world::World;

pub(super) fn check(world: &mut World) {
    let mut compared = 0;
    for key in 0..world.options.key_count {
        let operations = operations_on(world, key);
        for reach in 1..=2 * usize::from(world.options.replica_count) {
            compared += check_reads(world, &operations, reach);
        }
    }
    world.report.add("checked: reads against writes", compared);
}

/// Returns `true` if the written value may have expired on some node's clock by the time the read
/// completed.
fn may_have_expired(world: &World, write: &Operation, read: &Operation) -> bool {
    write.may_expire_by(read.completed.unwrap_or(read.invoked) + world.options.drift_max)
}

/// Checks the reads that have this quorum weight. Returns the number of reads checked.
fn check_reads(world: &World, operations: &[&Operation], read_reach: usize) -> u64 {
    let newest_collected = newest_collected(world, operations);
    let mut writes: Vec<(&Operation, Version)> = operations
        .iter()
        .filter(|it| must_intersect(world, reach(world, it), read_reach))
        .filter_map(|it| Some((*it, it.written()?)))
        .filter(|(op, version)| *version > cleared(world) && must_survive(world, op, op.needed))
        .collect();
    writes.sort_by_key(|(write, _)| write.completed);
    let mut newest: Option<(&Operation, Version)> = None;
    let (mut next, mut compared) = (0, 0);
    for read in operations {
        let OpOutcome::Found(found) = &read.outcome else { continue };
        while let Some((write, version)) = writes.get(next)
            && write.completed.is_some_and(|at| at < read.invoked)
        {
            if newest.is_none_or(|(_, newest)| newest < *version) {
                newest = Some((write, *version));
            }
            next += 1;
        }
        if reach(world, read) != read_reach {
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
