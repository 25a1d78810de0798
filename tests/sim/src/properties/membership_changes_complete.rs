//! After the last fault, all leaving members have left, all other nodes are members, and every slot
//! has all of its replicas on the right nodes.

use crate::world::World;

pub(super) fn check(world: &World) -> Result<(), String> {
    if let Some(departure) = &world.departure {
        return Err(format!("a change has not ended: {departure:?}"));
    }
    for (node, process) in world.running() {
        let Some(topology) = process.topology().filter(|_| process.node_id().is_some()) else {
            return Err(format!("n{node} is not a member"));
        };
        let members = topology.members.len();
        let factor = usize::from(topology.replica_count).min(members);
        let is_fully_replicated = topology.slots.iter().all(|run| run.current.len() == factor);
        if members != world.options.node_count {
            return Err(format!("n{node} knows {members} members"));
        }
        if topology.migrating_count() > 0 || !is_fully_replicated {
            return Err(format!("n{node} waits for {} slots to move", topology.migrating_count()));
        }
    }
    Ok(())
}
