//! Removing a member never abandons a majority of a slot's replicas, unless the operator accepts
//! the data loss.

use gridkv_cluster::topology::Topology;

use super::monitor::Monitor;

pub(super) fn check(monitor: &Monitor, topology: &Topology) {
    let Some(previous) = monitor.topologies.get(&(topology.epoch - 1)) else { return };
    let Some(removed) = topology.gone.iter().find(|node| !previous.gone.contains(node)) else {
        return;
    };
    for run in previous.slots.iter().filter(|run| run.current.contains(removed)) {
        let gone_count = run.current.iter().filter(|node| topology.gone.contains(node)).count();
        assert!(gone_count * 2 <= run.current.len(), "most replicas are lost: {run:?}");
    }
}
