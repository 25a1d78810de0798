//! Tombstones up to a version are collected only after an anti-entropy round that started when
//! every member was already rejecting writes that old. Otherwise such a write could arrive after
//! the comparison and outlive its tombstone.

use gridkv_cluster::topology::Topology;

use super::monitor::Monitor;
use crate::world::node_of;

pub(super) fn check(monitor: &Monitor, topology: &Topology) {
    let collected = topology.gc.horizon();
    let previous = monitor.topologies.get(&(topology.epoch - 1));
    let Some(previous) = previous.filter(|it| it.gc.horizon() < collected) else { return };
    let first = |condition: &dyn Fn(&Topology) -> bool| {
        monitor.topologies.values().find(|it| condition(it))
    };
    let fenced = first(&|it| it.gc.fence() >= collected).unwrap_or(topology);
    let round = first(&|it| it.gc.round == previous.gc.round).unwrap_or(previous);
    let nodes = || topology.members.iter().map(|member| member.id());
    let started_at = nodes().filter_map(|id| monitor.installed_at(node_of(id), round.epoch)).min();
    for node in nodes().filter(|id| fenced.member(*id).is_some()).map(node_of) {
        let is_in_time =
            monitor.installed_at(node, fenced.epoch).is_some_and(|at| Some(at) <= started_at);
        assert!(is_in_time, "tombstones were collected before n{node} enforced the fence");
    }
}
