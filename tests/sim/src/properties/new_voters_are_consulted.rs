//! No topology is installed until a majority of its own voters has been asked to accept it.

use gridkv_cluster::topology::Topology;

use super::monitor::Monitor;
use crate::world::node_of;

pub(super) fn check(monitor: &Monitor, topology: &Topology) {
    let voters = || topology.voters().filter_map(|node| topology.by_node(node));
    let consulted =
        voters().filter(|it| monitor.voted.contains(&(topology.epoch, node_of(it.id()))));
    // A sole voter sends the request to itself, bypassing the network.
    let is_majority = consulted.count().max(1) * 2 > voters().count();
    assert!(is_majority, "a topology is decided without its voters: epoch {}", topology.epoch);
}
