//! After the last fault and with no new operations, all operations complete, and every missed write
//! is delivered to each peer that can accept it.

use gridkv_cluster::quorum::ReplicaState;

use crate::world::World;

pub(super) fn operations_complete(world: &World) -> Result<(), String> {
    if !world.ledger.pending.is_empty() {
        return Err(format!("{} operations have not ended", world.ledger.pending.len()));
    }
    let mut empty = Vec::new();
    for (_, process) in world.running() {
        if process.replica_state() != ReplicaState::Serving {
            empty.extend(process.own());
        }
    }
    for (node, process) in world.running() {
        if !process.is_settled() {
            return Err(format!(
                "a request is pending at n{node}, which holds {:?}",
                process.held_now()
            ));
        }
        // A node that has lost its store accepts no writes, and no node accepts versions from a
        // clock that was far ahead.
        let is_wild = world.options.faults.wild_jump.is_some();
        let lag = process.lags().find(|(peer, _)| !empty.contains(peer) && !is_wild);
        if let Some((peer, missed)) = lag {
            return Err(format!("n{node} has not sent {peer:?} what it has missed: {missed:?}"));
        }
    }
    Ok(())
}
