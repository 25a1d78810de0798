//! After a majority write is acknowledged, no read whose quorum intersects it sees the effect of an
//! earlier operation.
//!
//! "Earlier" refers to real time as clients observe it. This property never inspects versions,
//! because a version-based check would accept a later write that was assigned the smaller version.

use super::{must_intersect, must_survive, operations_on, reach};
use crate::history::{Kind, OpOutcome, Operation};
use crate::world::World;
use gridkv_cluster::Instant;
use gridkv_cluster::quorum::Level;

pub(super) fn later_writes_win(world: &mut World) {
    let checked = check(world, Kind::Write);
    world.report.add("checked: reads after overwrites", checked);
}

/// Checks each read against the last acknowledged operation of this kind that precedes it. Returns
/// the number of reads checked.
pub(super) fn check(world: &World, kind: Kind) -> u64 {
    let mut checked = 0;
    for key in 0..world.options.key_count {
        let operations = operations_on(world, key);
        let overwrites = |it: &&Operation| {
            let is_majority = must_intersect(world, reach(world, it), reach(world, it));
            it.kind == kind
                && is_acknowledged(it)
                && is_majority
                && must_survive(world, it, it.needed)
        };
        let overwrites: Vec<&Operation> = operations.iter().copied().filter(overwrites).collect();
        for read in &operations {
            let OpOutcome::Found(found) = &read.outcome else { continue };
            let is_seen = |it: &&&Operation| {
                has_completed_by(it, read.invoked)
                    && must_intersect(world, reach(world, it), reach(world, read))
            };
            let Some(later) = overwrites.iter().rfind(is_seen) else { continue };
            checked += 1;
            match found.as_ref().and_then(|(_, value)| value.as_deref()) {
                Some(value) => check_value(world, &operations, later, read, value),
                None if kind == Kind::Write => check_absence(world, &operations, later, read),
                None => {}
            }
        }
    }
    checked
}

/// Checks that no part of the value comes from an operation that precedes `later`.
fn check_value(
    world: &World,
    all: &[&Operation],
    later: &Operation,
    read: &Operation,
    value: &[u8],
) {
    // Appends build a value from several parts, of which the first is the oldest.
    let first = value.split_inclusive(|byte| *byte == b',').next().unwrap_or_default();
    let mut sources = all.iter().filter(|it| it.value == first && it.may_have_written()).peekable();
    if let Some(source) = sources.peek().copied() {
        assert!(
            !sources.all(|it| precedes(world, it, later)),
            "an earlier write has won:\n{source:?}\n{later:?}\n{read:?}"
        );
    }
}

/// Checks that some operation could have removed the value that `later` wrote.
fn check_absence(world: &World, all: &[&Operation], later: &Operation, read: &Operation) {
    let end = read.completed.unwrap_or(read.invoked);
    let may_remove = |it: &&Operation| {
        let removes = it.kind == Kind::Delete || it.expires_at.is_some();
        removes && it.may_have_written() && it.invoked <= end && !precedes(world, it, later)
    };
    let may_be_flushed = world.monitor.flushes.iter().any(|flush| {
        flush.started_at <= end && flush.done().is_none_or(|(replied, _)| replied >= later.invoked)
    });
    let has_wild_jumps = world.options.faults.wild_jump.is_some();
    assert!(
        all.iter().any(may_remove)
            || may_be_flushed
            || has_wild_jumps && !world.monitor.flushes.is_empty(),
        "a write has lost to an earlier deletion:\n{later:?}\n{read:?}"
    );
}

/// Returns `true` if `consistency.md` guarantees that `later` wins over `earlier`.
fn precedes(world: &World, earlier: &Operation, later: &Operation) -> bool {
    let must_intersect = must_intersect(world, reach(world, earlier), reach(world, later));
    if is_acknowledged(earlier) && must_intersect && must_survive(world, earlier, earlier.needed) {
        return has_completed_by(earlier, later.invoked);
    }
    // A plain write with an unknown outcome, or on too few replicas, is ordered by timestamp.
    let is_plain = earlier.kind == Kind::Write && earlier.level != Level::Linearizable;
    let is_long_before =
        earlier.completed.is_some_and(|at| at + world.options.drift_max < later.invoked);
    is_plain
        && is_long_before
        && world.options.faults.wild_jump.is_none()
        && must_survive(world, earlier, 1)
}

fn is_acknowledged(operation: &Operation) -> bool {
    matches!(operation.outcome, OpOutcome::Acknowledged(_))
}

fn has_completed_by(operation: &Operation, time: Instant) -> bool {
    operation.completed.is_some_and(|at| at < time)
}
