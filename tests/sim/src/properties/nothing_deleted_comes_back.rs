//! After an acknowledged deletion, whether it found a value or not, no read at a quorum sees an earlier write.

use super::later_writes_win;
use crate::history::Kind;
use crate::world::World;

pub(super) fn nothing_deleted_comes_back(world: &mut World) {
    let checked = later_writes_win::check(world, Kind::Delete);
    world.report.add("checked: deletions", checked);
}
