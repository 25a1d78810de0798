//! Copies of a slot that are in different zones stay so at each step of a move, while there are enough zones.

use std::collections::BTreeSet;

use gridkv_cluster::NodeId;
use gridkv_cluster::topology::Topology;

pub(super) fn moves_keep_zones_apart(topology: &Topology) {
    let zone_count = |nodes: &[u16]| {
        let members = nodes.iter().filter_map(|node| topology.by_node(NodeId(*node)));
        members.map(|member| &member.zone).collect::<BTreeSet<_>>().len()
    };
    let members = topology.members.iter().map(|member| member.node);
    let staying: Vec<u16> = members.filter(|node| !topology.leaving.contains(node)).collect();
    let count = usize::from(topology.replica_count);
    if zone_count(&staying) < count {
        return;
    }
    for run in topology.slots.iter().filter(|run| run.since == topology.epoch) {
        if run.next.len() == count
            && run.present.len() == count
            && zone_count(&run.present) == count
        {
            assert!(
                zone_count(&run.next) == count,
                "a move puts two copies into one zone: {run:?}"
            );
        }
    }
}
