//! Once a flush has completed and all nodes know of it, no client sees data that a majority
//! acknowledged before the flush was requested, either as a whole value or as part of an appended
//! one.

use std::collections::BTreeSet;

use gridkv_cluster::topology::Epoch;

use super::{completed_before, majority, operations_on};
use crate::workloads::history::OpOutcome;
use crate::world::World;

pub(super) fn check(world: &mut World) {
    let mut checked = 0;
    for flush in &world.monitor.flushes {
        let Some((_, Epoch(epoch))) = flush.success() else { continue };
        let Some(installed_at) = world.installed_everywhere_at(epoch) else { continue };
        for key in 0..world.options.key_count {
            if world.may_outlive_flush(key, epoch, flush.started_at) {
                world.report.count("flushed keys that a silent majority has served");
                continue;
            }
            world.report.count("checked: flushed keys");
            let mut operations = operations_on(world, key);
            operations.retain(|it| it.quorum >= majority(world));
            let flushed: BTreeSet<&[u8]> = operations
                .iter()
                .filter(|it| it.has_written() && !it.value.is_empty())
                .filter(|it| completed_before(it, flush.started_at))
                .map(|it| it.value.strip_suffix(b",").unwrap_or(&it.value))
                .collect();
            for read in operations.iter().filter(|it| it.invoked_at > installed_at) {
                let OpOutcome::Found(Some((_, Some(value)))) = &read.outcome else { continue };
                checked += 1;
                let old = value.split(|byte| *byte == b',').find(|part| flushed.contains(part));
                let old = old.map(String::from_utf8_lossy);
                assert_eq!(old, None, "a read returned a flushed value: {read:?}");
            }
        }
    }
    world.report.add("checked: reads after flushes", checked);
}
