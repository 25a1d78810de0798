//! A write that starts on any node after the reply to a flush has a higher version than the flush.
//! Otherwise the flush would remove it.

use crate::world::World;

pub(super) fn check(world: &mut World) {
    // A clock that is wrong by more than the maximum drift produces lower versions, and concludes
    // too early that other clocks no longer do.
    if world.options.faults.wild_jump.is_some() {
        return;
    }
    let mut checked = 0;
    for (replied, epoch) in world.monitor.flushes.iter().filter_map(|it| it.success()) {
        let cleared = world.monitor.topologies[&epoch.0].flushes.latest();
        for write in world.history.operations.iter().filter(|it| it.invoked_at > replied) {
            let Some(version) = write.written_version() else { continue };
            checked += 1;
            assert!(version > cleared, "an earlier flush covers this write: {write:?}");
        }
    }
    world.report.add("checked: writes after flushes", checked);
}
