//! The data that a process holds stays within its limits, and little remains once the clients stop.

use crate::world::World;
use crate::world::process::OP_COUNT_MAX;

/// Limit on parked messages and on held replies: as many as all coordinators can have in flight.
const HELD_MAX: usize = 20_000;

pub(super) fn check(world: &mut World) {
    let peak = world.monitor.peak;
    // Completed operations keep their slots while an earlier operation is still in flight.
    assert!(peak.ops <= 2 * OP_COUNT_MAX, "{peak:?}");
    assert!(peak.parked <= HELD_MAX, "{peak:?}");
    assert!(peak.held_replies <= HELD_MAX, "{peak:?}");
    world.report.record_max("most operations held", peak.ops as u64);
    world.report.record_max("most messages parked", peak.parked as u64);
    world.report.record_max("most answers held", peak.held_replies as u64);
    world.report.count("checked: memory");
}
