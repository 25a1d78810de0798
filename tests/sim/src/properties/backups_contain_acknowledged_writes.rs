//! A cluster-wide backup contains every write acknowledged before the backup started, or a newer
//! one. It contains nothing written after the backup completed.

use super::{cleared, must_survive, operations_on};
use crate::clients::key_of;
use crate::history::{Kind, OpOutcome, Operation, wall_at};
use crate::world::World;

pub(super) fn backups_contain_acknowledged_writes(world: &mut World) {
    // A clock that is far ahead produces versions that no backup includes until that time is
    // reached.
    if world.options.faults.wild_jump.is_some() {
        return;
    }
    let mut checked = 0;
    let majority = usize::from(world.options.replica_count) / 2 + 1;
    for backup in std::mem::take(&mut world.backups.done) {
        let restored = backup.restore();
        for key in 0..world.options.key_count {
            let found = restored.get(&key_of(key));
            let operations = operations_on(world, key);
            if let Some((version, value)) = found {
                let is_late = |it: &&&Operation| {
                    it.written() == Some(*version) && it.invoked > backup.completed_at
                };
                let late = operations.iter().find(is_late);
                assert!(late.is_none() && version.timestamp <= backup.cut, "it is newer: {late:?}");
                // Only reads reveal the resulting value for every kind of write.
                let seen = operations.iter().filter_map(|it| match &it.outcome {
                    OpOutcome::Found(Some((read_version, Some(seen))))
                        if read_version == version =>
                    {
                        Some(seen)
                    }
                    _ => None,
                });
                seen.for_each(|seen| assert_eq!(seen, value, "the backup of key-{key} differs"));
            }
            let is_before = |it: &&&Operation| {
                it.completed.is_some_and(|at| at < backup.started_at) && it.needed >= majority
            };
            let before = operations.iter().filter(is_before);
            let before = before.filter(|it| must_survive(world, it, it.needed));
            let Some(newest) = before.filter_map(|it| it.written()).max() else { continue };
            checked += 1;
            // Values can expire or be deleted, and a flush may occur during the backup.
            let may_remove = |it: &&Operation| {
                let is_newer =
                    it.written().map_or_else(|| it.is_uncertain(), |version| version >= newest);
                it.may_have_written()
                    && (it.expires_at.is_some_and(|at| {
                        at <= backup
                            .cut
                            .wall()
                            .max(wall_at(backup.completed_at + world.options.drift_max))
                    }) || (it.kind == Kind::Delete && is_newer))
            };
            let is_present = found.map_or_else(
                || cleared(world) >= newest || operations.iter().any(may_remove),
                |(version, _)| *version >= newest,
            );
            assert!(is_present, "the backup of key-{key} is missing {newest:?}, and has {found:?}");
        }
    }
    world.report.add("checked: keys of backups", checked);
}
