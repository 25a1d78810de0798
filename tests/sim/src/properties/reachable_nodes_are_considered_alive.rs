//! After the last fault, every node considers all other nodes alive.

use gridkv_cluster::swim::State;

use crate::world::World;

pub(super) fn check(world: &World) -> Result<(), String> {
    for (node, process) in world.running() {
        for (other, peer) in world.running() {
            let id = peer.member.swim().members().next().expect("a node lists itself first").id;
            let view = process.member.swim().member(id);
            let is_alive = view.is_some_and(|it| it.state == State::Alive);
            if !is_alive && node != other {
                return Err(format!("n{node} does not see n{other} as alive: {view:?}"));
            }
        }
    }
    Ok(())
}
