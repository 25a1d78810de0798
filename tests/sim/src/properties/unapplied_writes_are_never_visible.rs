//! If a write was reported as not applied, no client ever sees its value and no replica holds it at
//! the end of the run.

use std::collections::BTreeSet;

use super::operations_on;
use crate::workloads::history::{OpOutcome, Operation};
use crate::world::World;

pub(super) fn check(world: &mut World) {
    let mut checked = 0;
    for key in 0..world.options.key_count {
        let operations = operations_on(world, key);
        let refused = operations
            .iter()
            .filter(|it| it.outcome == OpOutcome::NotApplied && !it.value.is_empty())
            .map(|it| it.value.strip_suffix(b",").unwrap_or(&it.value));
        let refused: BTreeSet<&[u8]> = refused.collect();
        checked += refused.len() as u64;
        for operation in &operations {
            let mut parts = observed_value(operation).split(|byte| *byte == b',');
            let found = parts.find(|part| refused.contains(part)).map(String::from_utf8_lossy);
            assert_eq!(found, None, "an unapplied write is visible: {operation:?}");
        }
    }
    world.report.add("checked: values that were not applied", checked);
}

/// Returns the value that an operation observed, or an empty slice if it observed none.
fn observed_value(operation: &Operation) -> &[u8] {
    let value = match &operation.outcome {
        OpOutcome::Found(Some((_, value))) => value.as_ref(),
        // The other commands in the same round were not applied either, and this one may have seen
        // their values.
        OpOutcome::NotApplied => None,
        _ => operation.old_value.as_ref().and_then(|it| it.exactly()?.as_ref()),
    };
    value.map_or(&[], |value| value)
}
