//! After the last fault and with no new operations, all operations complete, and every missed write
//! is delivered to each peer that can accept it.

use gridkv_cluster::quorum::ReplicaState;

use crate::world::World;

pub(super) fn check(world: &World) -> Result<(), String> {
    if !world.history.pending.is_empty() {
        return Err(format!("{} operations have not ended", world.history.pending.len()));
    }
    let mut not_serving = Vec::new();
    for (_, process) in world.running() {
        if process.replica_state() != ReplicaState::Serving {
            not_serving.extend(process.node_id());
        }
    }
    for (node, process) in world.running() {
        if !process.is_idle() {
            let usage = process.current_usage();
            return Err(format!("a request is pending at n{node}, which holds {usage:?}"));
        }
        if !process.is_settled(world.node_now(node).at)
            && not_serving.is_empty()
            && world.options.faults.wild_jump.is_none()
        {
            return Err(format!("n{node} has a batch whose fate is unknown"));
        }
        // A node that has lost its store accepts no writes, and no node accepts versions from a
        // clock that was far ahead.
        let has_wild_jumps = world.options.faults.wild_jump.is_some();
        let lag = process.lags().find(|(peer, _)| !not_serving.contains(peer) && !has_wild_jumps);
        if let Some((peer, missed)) = lag {
            return Err(format!("n{node} has not sent {peer:?} what it has missed: {missed:?}"));
        }
    }
    Ok(())
}
