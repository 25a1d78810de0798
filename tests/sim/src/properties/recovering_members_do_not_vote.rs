//! A member with a new store does not serve reads, promise or accept until it has synchronized with
//! enough peers to hold every acknowledged write.

use std::collections::BTreeSet;

use super::tap::TappedRequest;
use crate::world::World;

pub(super) fn check(world: &mut World, vote: &TappedRequest, token: gridkv_cluster::Token) {
    let (monitor, node) = (&world.monitor, vote.replica);
    let Some(topology) = monitor.topologies.get(&vote.epoch) else { return };
    let member = topology.member(world.nodes[node].id(node));
    let Some(member) = member.filter(|it| topology.recovering.contains(&it.node)) else { return };
    let set = monitor.placements[&vote.epoch].replica_set(token);
    if set.epoch() != vote.request.epoch {
        // The core's topology differed from its node's.
        return;
    }
    let peers =
        set.current().iter().filter(|it| it.0 != member.node && !topology.gone.contains(&it.0));
    let needed = peers.count().min(set.current().len().div_ceil(2));
    let synced_count = monitor.tap.synced_peers.get(&(node, vote.store)).map_or(0, BTreeSet::len);
    assert!(synced_count >= needed, "voted after syncing with {synced_count} peers: {vote:?}");
    world.report.count("checked: votes of members that heal");
}
