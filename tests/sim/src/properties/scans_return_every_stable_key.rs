//! A cluster-wide scan returns no key twice. It returns every key that a majority acknowledged
//! before the scan started and that cannot have been removed before the scan completed.

use super::{completed_before, flush_cutoff, majority, may_delete, must_survive, operations_on};
use crate::workloads::clients::key_name;
use crate::workloads::history::Operation;
use crate::workloads::scans::Scan;
use crate::world::World;

pub(super) fn check(world: &mut World) {
    let (mut checked, key_scans) = (0, std::mem::take(&mut world.scans.completed));
    for key in 0..world.options.key_count {
        let (name, operations) = (key_name(key), operations_on(world, key));
        for scan in &key_scans {
            let count = scan.returned.iter().filter(|it| it.key == name).count();
            let is_stable = is_stable(world, &operations, scan);
            let is_valid = count == 1 || (count == 0 && !is_stable);
            assert!(is_valid, "key-{key} is shown {count} times: {scan:?}");
            checked += u64::from(is_stable);
        }
    }
    world.report.add("checked: keys of scans", checked);
}

/// Returns `true` if the key must have existed throughout the scan.
fn is_stable(world: &World, operations: &[&Operation], scan: &Scan) -> bool {
    let earlier = operations.iter().filter(|it| completed_before(it, scan.started_at));
    let newest =
        earlier.filter(|it| it.quorum >= majority(world)).max_by_key(|it| it.written_version());
    let Some((write, version)) = newest.and_then(|it| Some((it, it.written_version()?))) else {
        return false;
    };
    // A node cannot tell that its clock is wrong unless a majority of the clocks is correct.
    let has_correct_majority = world.options.node_count >= 3 && world.options.is_within_tolerance;
    let may_trust_wrong_clock = world.options.faults.wild_jump.is_some() && !has_correct_majority;
    let may_remove = |op: &&Operation| {
        // A read-modify-write preserves the existing expiry time.
        let may_expire = op.may_expire_by(scan.completed_at + world.options.drift_max)
            || (op.expires_at.is_some() && may_trust_wrong_clock);
        op.invoked_at < scan.completed_at
            && op.may_have_written()
            && (may_expire || may_delete(op, version))
    };
    version > flush_cutoff(world)
        && !operations.iter().any(may_remove)
        && must_survive(world, write, write.quorum)
}
