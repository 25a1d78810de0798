//! All clients that observe the same version of a key observe the same value. Compare-and-set
//! relies on this.

use std::collections::BTreeMap;

use crate::workloads::history::{OpKind, OpOutcome};
use crate::world::World;

pub(super) fn check(world: &mut World) {
    let mut first_seen = BTreeMap::new();
    for operation in &world.history.operations {
        let (version, value) = match (operation.kind, &operation.outcome) {
            (OpKind::Read, OpOutcome::Found(Some((version, Some(value))))) => (version, value),
            // A write that has already expired when it starts is a deletion.
            (OpKind::Write, OpOutcome::Acknowledged(Some(version)))
                if operation.expires_at.is_none() =>
            {
                (version, &operation.value)
            }
            _ => continue,
        };
        let (first, first_operation) =
            *first_seen.entry((operation.key, version)).or_insert((value, operation));
        assert!(first == value, "one version has two values:\n{first_operation:?}\n{operation:?}");
    }
    world.report.add("checked: versions", first_seen.len() as u64);
}
