//! No two nodes ever have different topologies for the same epoch.

use gridkv_cluster::topology::Topology;

use super::watch::Watch;

pub(super) fn each_epoch_has_one_topology(watch: &mut Watch, topology: &Topology) {
    let known = watch.topologies.entry(topology.epoch).or_insert_with(|| topology.clone());
    assert_eq!(*known, *topology, "two topologies of epoch {}", topology.epoch);
}
