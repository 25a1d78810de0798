//! After a majority write is acknowledged, no read whose quorum intersects it sees the effect of an
//! earlier operation.
//!
//! "Earlier" refers to real time as clients observe it. This property never inspects versions,
//! because a version-based check would accept a later write that was assigned the smaller version.

use gridkv_cluster::quorum::Level;

use super::{completed_before, must_intersect, must_survive, operations_on, quorum_weight};
use crate::workloads::history::{OpKind, OpOutcome, Operation};
use crate::world::World;

pub(super) fn check(world: &mut World) {
    let checked = check_reads(world, OpKind::Write);
    world.report.add("checked: reads after overwrites", checked);
}

/// Checks each read against the last acknowledged operation of this kind that precedes it. Returns
/// the number of reads checked.
pub(super) fn check_reads(world: &World, kind: OpKind) -> u64 {
    let mut checked = 0;
    for key in 0..world.options.key_count {
        let operations = operations_on(world, key);
        let mut overwrites = operations.clone();
        overwrites.retain(|it| it.kind == kind && is_visible_to(world, it, it));
        for read in &operations {
            let found = match (&read.outcome, read.old_value.as_ref().and_then(|it| it.exactly())) {
                (OpOutcome::Found(found), _) => {
                    found.as_ref().and_then(|(_, value)| value.as_deref())
                }
                (OpOutcome::Acknowledged(_), Some(old_value)) => old_value.as_deref(),
                _ => continue,
            };
            let mut completed =
                overwrites.iter().filter(|it| completed_before(it, read.invoked_at));
            let Some(later) = completed.rfind(|it| intersect(world, it, read)) else { continue };
            checked += 1;
            match found {
                Some(value) => check_value(world, &operations, later, read, value),
                None if kind == OpKind::Write => check_absence(world, &operations, later, read),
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
        let has_won = sources.all(|it| precedes(world, it, later));
        assert!(!has_won, "an earlier write has won:\n{source:?}\n{later:?}\n{read:?}");
    }
}

/// Checks that some operation could have removed the value that `later` wrote.
fn check_absence(world: &World, all: &[&Operation], later: &Operation, read: &Operation) {
    let end = read.completed_at.unwrap_or(read.invoked_at);
    let may_remove = |op: &&Operation| {
        let removes = op.kind == OpKind::Delete || op.expires_at.is_some();
        removes
            && !std::ptr::eq(*op, read)
            && op.may_have_written()
            && op.invoked_at <= end
            && !precedes(world, op, later)
    };
    let may_be_flushed = world.monitor.flushes.iter().any(|flush| {
        flush.started_at <= end
            && flush.success().is_none_or(|(replied, _)| replied >= later.invoked_at)
    });
    let has_wild_jumps = world.options.faults.wild_jump.is_some();
    let has_wild_flush = has_wild_jumps && !world.monitor.flushes.is_empty();
    let may_be_absent = all.iter().any(may_remove) || may_be_flushed || has_wild_flush;
    assert!(may_be_absent, "a write has lost to an earlier deletion:\n{later:?}\n{read:?}");
}

/// Returns `true` if `consistency.md` guarantees that `later` wins over `earlier`.
fn precedes(world: &World, earlier: &Operation, later: &Operation) -> bool {
    if is_visible_to(world, earlier, later) {
        return completed_before(earlier, later.invoked_at);
    }
    // A plain write with an unknown outcome, or on too few replicas, is ordered by timestamp.
    let is_plain = earlier.kind == OpKind::Write && earlier.level != Level::Linearizable;
    let may_overtake = earlier.is_uncertain()
        && later.kind == OpKind::Delete
        && later.old_value.as_ref().and_then(|it| it.exactly()).is_some_and(Option::is_none);
    let margin = world.options.drift_max * if may_overtake { 2 } else { 1 };
    let is_long_before = earlier.completed_at.is_some_and(|at| at + margin < later.invoked_at);
    is_plain
        && is_long_before
        && world.options.faults.wild_jump.is_none()
        && must_survive(world, earlier, 1)
}

/// Returns `true` if `write` was acknowledged and must survive, and its quorum intersects that of
/// `other`. A write is visible to itself only if its quorum is a majority.
fn is_visible_to(world: &World, write: &Operation, other: &Operation) -> bool {
    matches!(write.outcome, OpOutcome::Acknowledged(_))
        && intersect(world, write, other)
        && must_survive(world, write, write.quorum)
}

fn intersect(world: &World, a: &Operation, b: &Operation) -> bool {
    must_intersect(world, quorum_weight(world, a), quorum_weight(world, b))
}
