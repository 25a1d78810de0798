//! After the last fault, all tombstones and expired records are eventually garbage-collected.

use std::time::Duration;

use crate::world::World;

/// Time limit for garbage collection, regardless of the repair interval.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) fn tombstones_are_collected(world: &mut World) {
    // A version from a clock that was far ahead is kept until the other clocks reach it.
    if world.options.faults.wild_jump.is_some() {
        return;
    }
    let initial_count = tombstone_count(world);
    let is_done = world.run_until(COLLECTION_TIMEOUT, |world| tombstone_count(world) == 0);
    if !is_done {
        let topologies = world.running().filter_map(|(_, process)| process.topology());
        let collection = topologies.map(|it| &it.gc).max_by_key(|it| it.round);
        panic!("{} tombstones remain: {collection:?}", tombstone_count(world));
    }
    world.report.add("checked: deletions that are forgotten", initial_count);
}

fn tombstone_count(world: &World) -> u64 {
    world.running().map(|(_, process)| process.tombstone_count()).sum()
}
