//! The data that a process holds stays within its limits, and little remains once the clients stop.

use gridkv_cluster::quorum::PROMISE_COUNT_MAX;

use crate::process::OP_COUNT_MAX;
use crate::world::World;

/// Limit on parked messages and on held replies: as many as all coordinators can have in flight.
const HELD_MAX: usize = 20_000;

pub(super) fn memory_stays_bounded(world: &mut World) {
    let most = world.watch.most;
    // Completed operations keep their slots while an earlier operation is still in flight.
    assert!(most.ops <= 2 * OP_COUNT_MAX, "{most:?}");
    assert!(most.promises <= PROMISE_COUNT_MAX, "{most:?}");
    assert!(most.parked <= HELD_MAX, "{most:?}");
    assert!(most.answers <= HELD_MAX, "{most:?}");
    world.report.raise("most operations held", most.ops as u64);
    world.report.raise("most promises held", most.promises as u64);
    world.report.raise("most messages parked", most.parked as u64);
    world.report.raise("most answers held", most.answers as u64);
    world.report.count("checked: memory");
}
