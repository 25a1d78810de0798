//! A rejected flush has removed nothing and never will: every flush in a topology corresponds to a
//! request that was not reported as rejected.

use gridkv_cluster::topology::Topology;

use super::monitor::Monitor;

pub(super) fn check(monitor: &Monitor, topology: &Topology) {
    let previous = monitor.topologies.range(..topology.epoch).next_back();
    let cleared = topology.flushes.latest();
    let is_known = monitor.topologies.contains_key(&topology.epoch);
    if is_known || previous.is_none_or(|(_, previous)| previous.flushes.latest() >= cleared) {
        return;
    }
    let mut flushes = monitor.flushes.iter();
    let was_requested = flushes.any(|it| it.may_have_caused(cleared.node, topology.epoch));
    assert!(was_requested, "epoch {} has a flush that was refused: {cleared}", topology.epoch);
}
