//! After the last fault, all members have the same topology, and none is waiting for a topology
//! change.

use crate::world::World;

pub(super) fn check(world: &World) -> Result<(), String> {
    if world.running().count() < world.options.node_count {
        return Err("not all nodes run".to_owned());
    }
    let epochs = world.epochs();
    let newest = epochs.values().max().copied().unwrap_or(0);
    for (node, process) in world.running() {
        if process.node_id().is_some() && epochs[&node] != newest {
            return Err(format!("the epochs are {epochs:?}"));
        }
        if process.node_id().is_some() && process.member.is_frozen() {
            return Err(format!("n{node} waits for a change of the topology"));
        }
    }
    Ok(())
}
