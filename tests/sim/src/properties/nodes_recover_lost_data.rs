//! A member that has lost its store or the tail of its WAL resumes serving all of its replicas
//! without operator intervention.

use gridkv_cluster::quorum::ReplicaState;

use crate::world::World;

pub(super) fn check(world: &World) -> Result<(), String> {
    for (node, process) in world.running() {
        if process.node_id().is_some() && process.replica_state() != ReplicaState::Serving {
            return Err(format!("n{node} is {:?}", process.replica_state()));
        }
    }
    Ok(())
}
