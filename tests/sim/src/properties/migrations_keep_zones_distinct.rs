//! If a slot's replicas are in distinct zones, they remain so at every step of a migration,
//! provided that there are enough zones.

use std::collections::BTreeSet;

use gridkv_cluster::NodeId;
use gridkv_cluster::topology::Topology;

use super::monitor::Monitor;

pub(super) fn check(monitor: &Monitor, topology: &Topology) {
    let Some(previous) = monitor.topologies.get(&(topology.epoch - 1)) else { return };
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
    for run in topology.slots.iter().filter(|run| run.epoch == topology.epoch) {
        // A migration that started while a zone was missing completes first (seed 0x52889).
        let earlier = previous.slots.iter().find(|earlier| earlier.last >= run.last);
        let is_new = earlier.is_none_or(|earlier| earlier.next != run.next);
        let was_distinct = run.current.len() == count && zone_count(&run.current) == count;
        if is_new && was_distinct && run.next.len() == count {
            let is_distinct = zone_count(&run.next) == count;
            assert!(is_distinct, "a migration puts two replicas into one zone: {run:?}");
        }
    }
}
