//! After the last fault, every node considers all other nodes alive.

use gridkv_cluster::swim::State;

use crate::world::World;

pub(super) fn reachable_nodes_are_considered_alive(world: &World) -> Result<(), String> {
    for (node, process) in world.running() {
        for (other, other_process) in world.running() {
            let id = other_process
                .member
                .swim()
                .members()
                .next()
                .expect("the first is the node itself")
                .id;
            let view = process.member.swim().member(id);
            let is_alive = view.is_some_and(|it| it.state == State::Alive);
            if !is_alive && node != other {
                return Err(format!("n{node} believes of n{other}: {view:?}"));
            }
        }
    }
    Ok(())
}
