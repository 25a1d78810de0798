//! A rejected flush has removed nothing and never will: every flush in a topology corresponds to a
//! request that was not reported as rejected.

use gridkv_cluster::topology::Topology;

use super::watch::Watch;

pub(super) fn rejected_flush_has_no_effect(watch: &Watch, topology: &Topology) {
    let before = watch.topologies.range(..topology.epoch).next_back();
    let cleared = topology.cleared();
    let is_known = watch.topologies.contains_key(&topology.epoch);
    if is_known || before.is_none_or(|(_, before)| before.cleared() >= cleared) {
        return;
    }
    let mut flushes = watch.flushes.iter();
    let was_asked = flushes.any(|it| it.may_have_led_to(cleared.node, topology.epoch));
    assert!(was_asked, "epoch {} has a flush that was refused: {cleared}", topology.epoch);
}
