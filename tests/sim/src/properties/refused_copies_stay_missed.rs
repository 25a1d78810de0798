//! A peer that refuses a write which it has missed still counts as one that lags, so it is sent the write again.

use super::tap::Asked;
use crate::clients::token_of_key;
use crate::world::{World, node_of};

pub(super) fn refused_copies_stay_missed(world: &mut World, coordinator: usize, copy: &Asked) {
    let Some(process) = &world.nodes[coordinator].process else { return };
    let Some((topology, placement)) = process.topology().zip(process.placement()) else { return };
    let Some(peer) = topology.member(world.nodes[copy.replica].id(copy.replica)) else { return };
    let set = placement.set(token_of_key(copy.key));
    // Otherwise the copy may have been meant for a replica that is none any more.
    if set.since() == copy.ask.epoch && set.nodes().contains(&peer.node()) {
        // Simulated links lead to machines: the copy may be for a member that had this one before (seed 0x18e30).
        let mut lagging = process.lags().filter_map(|(node, _)| topology.by_node(node));
        let lags = lagging.any(|member| node_of(member.id()) == copy.replica);
        assert!(lags, "a refused copy counts as delivered: {copy:?}");
        world.report.count("checked: refused copies");
    }
}
