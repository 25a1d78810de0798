//! A counter that was only incremented is at least the number of acknowledged increments, and at
//! most that number plus the increments with an unknown outcome.

use gridkv_cluster::Instant;

use super::monitor::AppliedFlush;
use super::{completed_before, majority, must_survive, operations_on};
use crate::workloads::history::{KeyClass, OpKind, OpOutcome, parse_counter};
use crate::world::World;

pub(super) fn check(world: &mut World) {
    // Increments that started after the reply to the last flush cannot have been removed by it.
    let done = |it: &AppliedFlush| it.replied_at.or(it.installed_at);
    let Some(flushed) = world.applied_flushes().last().map_or(Some(Instant::ZERO), done) else {
        return;
    };
    let mut checked = 0;
    for key in 0..world.options.key_count {
        let operations = operations_on(world, key);
        let is_counter = world.clients.classes[key] == KeyClass::Counter;
        // Check for data loss from the first operation on, because even the first increment may be
        // lost.
        let Some(first) = operations.first().filter(|_| is_counter) else { continue };
        if !must_survive(world, first, majority(world)) {
            continue;
        }
        let Some(last) = operations.iter().rfind(|it| it.kind == OpKind::Read) else { continue };
        let OpOutcome::Found(found) = &last.outcome else { continue };
        let observed = found.as_ref().and_then(|it| it.1.as_deref()).map_or(0, parse_counter);
        let increments = || operations.iter().filter(|it| it.kind == OpKind::Increment);
        let acknowledged = increments().filter(|it| it.invoked_at > flushed && it.has_written());
        let done = acknowledged.filter(|it| completed_before(it, last.invoked_at)).count() as u64;
        let possible = increments().filter(|it| it.may_have_written()).count() as u64;
        let unknown = possible - done;
        checked += 1;
        assert!(
            observed >= done && observed <= done + unknown,
            "key-{key} shows {observed} after {done} increments, and {unknown} that may be done",
        );
    }
    world.report.add("checked: counters", checked);
}
