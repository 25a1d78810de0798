//! No two nodes ever have different topologies for the same epoch.

use gridkv_cluster::topology::Topology;

use super::monitor::Monitor;

pub(super) fn check(monitor: &mut Monitor, topology: &Topology) {
    let first_seen = monitor.topologies.entry(topology.epoch).or_insert_with(|| topology.clone());
    assert_eq!(*first_seen, *topology, "two topologies of epoch {}", topology.epoch);
}
