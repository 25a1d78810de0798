//! All clients that observe the same version of a key observe the same value. Compare-and-set
//! relies on this.

use std::collections::BTreeMap;

use crate::history::{Ending, Kind};
use crate::world::World;

pub(super) fn version_identifies_one_value(world: &mut World) {
    let mut known = BTreeMap::new();
    for operation in &world.ledger.operations {
        let (version, value) = match (operation.kind, &operation.ending) {
            (Kind::Read, Ending::Found(Some((version, Some(value))))) => (version, value),
            // A write that has already expired when it starts is a deletion.
            (Kind::Write, Ending::Acknowledged(Some(version)))
                if operation.expires_at.is_none() =>
            {
                (version, &operation.value)
            }
            _ => continue,
        };
        let (first, by) = *known.entry((operation.key, version)).or_insert((value, operation));
        assert!(first == value, "one version has two values:\n{by:?}\n{operation:?}");
    }
    world.report.add("checked: versions", known.len() as u64);
}
