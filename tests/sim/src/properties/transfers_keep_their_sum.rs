//! Every audit and every cluster backup finds balances that add up to zero. Each balance includes
//! the transfers that were acknowledged earlier exactly once, and none that was rejected.
//! The collection in the same slot is never damaged.

use gridkv_cluster::{Instant, Version};
use gridkv_core::types::btree::is_intact;

use super::{flush_cutoff, majority};
use crate::workloads::transfers::{ACCOUNT_COUNT, Audit, account, parse_balance};
use crate::world::World;

pub(super) fn check(world: &mut World) {
    let token = crate::token_of(&account(0));
    let is_replica =
        |node| world.monitor.placements.values().any(|it| it.replicas(token).contains(&node));
    let lost_count = world.loss_tracker.max_simultaneous(Instant::ZERO, is_replica);
    if lost_count >= majority(world).min(world.options.node_count)
        || world.is_sole_replica_corrupt()
    {
        return;
    }
    assert_eq!(world.bank.damaged_count, 0, "a collection is damaged");
    world.report.add("checked: calls on a collection", world.bank.intact_count);
    let mut audits = std::mem::take(&mut world.bank.audits);
    for backup in &world.backups.completed {
        let restored = backup.restore();
        let read = |key: &[u8]| restored.get(key).map(|(_, value)| value.clone());
        let root = read(&crate::workloads::collections::KEY).filter(|value| value != b"plain");
        // A root that has outlasted a flush lacks pages until the sweep deletes it.
        let is_checked = flush_cutoff(world) == Version::ZERO;
        assert!(root.is_none_or(|it| !is_checked || is_intact(&it, read)), "a backup is torn");
        let balance = |number| parse_balance(restored.get(&account(number)).map(|(_, it)| &it[..]));
        audits.push(Audit {
            invoked_at: backup.started_at,
            completed_at: backup.completed_at,
            balances: (0..ACCOUNT_COUNT).map(balance).collect(),
        });
    }
    // The properties of flushes cover the time after the first one.
    let flush = world.monitor.flushes.first().filter(|_| flush_cutoff(world) > Version::ZERO);
    audits.retain(|audit| flush.is_none_or(|it| audit.completed_at < it.started_at));
    audits.iter().for_each(|audit| world.bank.check(audit));
    world.report.add("checked: audits", audits.len() as u64);
}
