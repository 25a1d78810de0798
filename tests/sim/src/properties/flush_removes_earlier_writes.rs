//! Once a flush has completed and all nodes know of it, no client sees data that a majority
//! acknowledged before the flush was requested, either as a whole value or as part of an appended
//! one.

use std::collections::BTreeSet;

use super::operations_on;
use crate::history::{OpOutcome, Operation};
use crate::world::World;

pub(super) fn flush_removes_earlier_writes(world: &mut World) {
    let majority = usize::from(world.options.replica_count) / 2 + 1;
    let flushes: Vec<_> = world
        .monitor
        .flushes
        .iter()
        .filter_map(|it| Some((it.started_at, it.done()?.1.0)))
        .collect();
    let mut checked = 0;
    for (started_at, epoch) in flushes {
        let Some(installed_at) = world.installed_everywhere_at(epoch) else { continue };
        for key in 0..world.options.key_count {
            if world.may_outlive_flush(key, epoch, started_at) {
                world.report.count("flushed keys that a silent majority has served");
                continue;
            }
            world.report.count("checked: flushed keys");
            let operations = operations_on(world, key);
            let is_flushed = |it: &&&Operation| {
                let is_before = it.completed.is_some_and(|at| at < started_at);
                it.has_written() && it.needed >= majority && is_before && !it.value.is_empty()
            };
            let flushed_values = operations
                .iter()
                .filter(is_flushed)
                .map(|it| it.value.strip_suffix(b",").unwrap_or(&it.value));
            let flushed_values: BTreeSet<&[u8]> = flushed_values.collect();
            for read in
                operations.iter().filter(|it| it.invoked > installed_at && it.needed >= majority)
            {
                let OpOutcome::Found(Some((_, Some(value)))) = &read.outcome else { continue };
                checked += 1;
                let old =
                    value.split(|byte| *byte == b',').find(|part| flushed_values.contains(part));
                let old = old.map(String::from_utf8_lossy);
                assert_eq!(old, None, "it was removed, and is seen: {read:?}");
            }
        }
    }
    world.report.add("checked: reads after flushes", checked);
}
