//! A peer that rejects a catch-up write is still tracked as lagging, so the write is sent again.

use super::tap::TappedRequest;
use crate::workloads::clients::token_of_key;
use crate::world::{World, node_of};

pub(super) fn check(world: &mut World, coordinator: usize, repair: &TappedRequest) {
    let Some(process) = &world.nodes[coordinator].process else { return };
    let Some((topology, placement)) = process.topology().zip(process.placement()) else { return };
    let Some(peer) = topology.member(world.member_id(repair.replica)) else { return };
    let set = placement.replica_set(token_of_key(repair.key));
    // Otherwise the write may have been addressed to a node that is no longer a replica.
    if set.epoch() == repair.request.epoch && set.nodes().contains(&peer.node()) {
        // Simulated links connect machines, so the write may be for a member that used this machine
        // earlier (seed 0x18e30).
        let mut lagging = process.lags().filter_map(|(node, _)| topology.by_node(node));
        let lags = lagging.any(|member| node_of(member.id()) == repair.replica);
        assert!(lags, "a rejected repair counts as delivered: {repair:?}");
        world.report.count("checked: rejected repairs");
    }
}
