//! Tombstones up to a version are collected only after an anti-entropy round that started when
//! every member was already rejecting writes that old. Otherwise such a write could arrive after
//! the comparison and outlive its tombstone.

use gridkv_cluster::topology::Topology;

use super::watch::Watch;
use crate::world::node_of;

pub(super) fn tombstones_outlast_late_writes(watch: &Watch, topology: &Topology) {
    let collected = topology.collection.collected();
    let before = watch.topologies.get(&(topology.epoch - 1));
    let Some(before) = before.filter(|it| it.collection.collected() < collected) else { return };
    let first = |holds: &dyn Fn(&Topology) -> bool| watch.topologies.values().find(|it| holds(it));
    let fenced = first(&|it| it.collection.fence() >= collected).unwrap_or(topology);
    let round = first(&|it| it.collection.round == before.collection.round).unwrap_or(before);
    let nodes = || topology.members.iter().map(|member| member.id());
    let begun = nodes().filter_map(|id| watch.installed(node_of(id), round.epoch)).min();
    for node in nodes().filter(|id| fenced.member(*id).is_some()).map(node_of) {
        let is_in_time = watch.installed(node, fenced.epoch).is_some_and(|at| Some(at) <= begun);
        assert!(
            is_in_time,
            "deletions are forgotten too early: n{node} took older writes in the last round"
        );
    }
}
