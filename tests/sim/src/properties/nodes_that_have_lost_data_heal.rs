//! A member that has lost its store, or the end of its log, serves all its copies again without
//! help from outside.

use gridkv_cluster::replication::Standing;

use crate::world::World;

pub(super) fn nodes_that_have_lost_data_heal(world: &World) -> Result<(), String> {
    for (node, process) in world.running() {
        if process.own().is_some() && process.standing() != Standing::Serving {
            return Err(format!("n{node} is {:?}", process.standing()));
        }
    }
    Ok(())
}
