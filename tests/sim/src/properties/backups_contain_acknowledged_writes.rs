//! A cluster-wide backup contains every write acknowledged before the backup started, or a newer
//! one. It contains nothing written after the backup completed.

use super::{completed_before, flush_cutoff, majority, may_delete, must_survive, operations_on};
use crate::workloads::clients::key_name;
use crate::workloads::history::{OpOutcome, Operation, wall_at};
use crate::world::World;

pub(super) fn check(world: &mut World) {
    // A clock that is far ahead produces versions that no backup includes until that time is
    // reached.
    if world.options.faults.wild_jump.is_some() {
        return;
    }
    let mut checked = 0;
    for backup in std::mem::take(&mut world.backups.completed) {
        let restored = backup.restore();
        for key in 0..world.options.key_count {
            let found = restored.get(&key_name(key));
            let operations = operations_on(world, key);
            if let Some((version, value)) = found {
                let mut later = operations.iter().filter(|it| it.invoked_at > backup.completed_at);
                let late = later.find(|it| it.written_version() == Some(*version));
                let is_before_cut = version.timestamp <= backup.cut;
                assert!(late.is_none() && is_before_cut, "a later write: {late:?}");
                // Only reads reveal the resulting value for every kind of write.
                for read in &operations {
                    if let OpOutcome::Found(Some((read_version, Some(seen)))) = &read.outcome
                        && read_version == version
                    {
                        assert_eq!(seen, value, "the backup of key-{key} differs");
                    }
                }
            }
            let acknowledged = operations
                .iter()
                .filter(|it| completed_before(it, backup.started_at))
                .filter(|it| it.quorum >= majority(world) && must_survive(world, it, it.quorum));
            let Some(newest) = acknowledged.filter_map(|it| it.written_version()).max() else {
                continue;
            };
            checked += 1;
            // Values can expire or be deleted, and a flush may occur during the backup.
            let end = backup.cut.wall().max(wall_at(backup.completed_at + world.options.drift_max));
            let may_remove = |op: &&Operation| {
                let may_expire = op.expires_at.is_some_and(|at| at <= end);
                op.may_have_written() && (may_expire || may_delete(op, newest))
            };
            let is_present = found.map_or_else(
                || flush_cutoff(world) >= newest || operations.iter().any(may_remove),
                |(version, _)| *version >= newest,
            );
            assert!(is_present, "the backup of key-{key} is missing {newest:?}, and has {found:?}");
        }
    }
    world.report.add("checked: keys of backups", checked);
}
