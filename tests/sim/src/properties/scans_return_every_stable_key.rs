//! A cluster-wide scan returns no key twice. It returns every key that a majority acknowledged
//! before the scan started and that cannot have been removed before the scan completed.

use super::{cleared, must_survive, operations_on};
use crate::clients::key_of;
use crate::history::{Kind, Operation};
use crate::scans::Scan;
use crate::world::World;

pub(super) fn scans_return_every_stable_key(world: &mut World) {
    let (mut checked, key_scans) = (0, std::mem::take(&mut world.key_scans.done));
    for key in 0..world.options.key_count {
        let (name, operations) = (key_of(key), operations_on(world, key));
        for scan in &key_scans {
            let count = scan.returned.iter().filter(|it| it.key == name).count();
            let is_stable = is_stable(world, &operations, scan);
            assert!(
                count == 1 || (count == 0 && !is_stable),
                "key-{key} is shown {count} times: {scan:?}"
            );
            checked += u64::from(is_stable);
        }
    }
    world.report.add("checked: keys of scans", checked);
}

/// Returns `true` if the key must have existed throughout the scan.
fn is_stable(world: &World, operations: &[&Operation], scan: &Scan) -> bool {
    let majority = usize::from(world.options.replica_count) / 2 + 1;
    let is_before = |it: &&&Operation| {
        it.completed.is_some_and(|at| at < scan.started_at) && it.needed >= majority
    };
    let newest = operations.iter().filter(is_before).max_by_key(|it| it.written());
    let Some((write, version)) = newest.and_then(|it| Some((it, it.written()?))) else {
        return false;
    };
    let may_remove = |it: &&Operation| {
        let is_newer = it
            .written()
            .map_or_else(|| it.is_uncertain(), |written_version| written_version >= version);
        // A read-modify-write preserves the existing expiry time.
        it.invoked < scan.completed_at
            && it.may_have_written()
            && (it.may_expire_by(scan.completed_at + world.options.drift_max)
                || (it.kind == Kind::Delete && is_newer))
    };
    version > cleared(world)
        && !operations.iter().any(may_remove)
        && must_survive(world, write, write.needed)
}
