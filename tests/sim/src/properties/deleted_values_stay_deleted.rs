//! After a delete is acknowledged, no quorum read sees an earlier write, whether or not the delete
//! found a value.

use super::later_writes_win;
use crate::workloads::history::OpKind;
use crate::world::World;

pub(super) fn check(world: &mut World) {
    let checked = later_writes_win::check_reads(world, OpKind::Delete);
    world.report.add("checked: deletions", checked);
}
