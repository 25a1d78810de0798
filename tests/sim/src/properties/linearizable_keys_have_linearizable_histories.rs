//! The history of a key that was only written at level linearizable is consistent with a single
//! register. A flush takes effect once on each key, after it is requested and before all nodes have
//! installed its topology. A flush may leave a key unchanged if it got no reply, or if most of the
//! key's replicas learn of it late.

use gridkv_cluster::quorum::Level;

use super::monitor::AppliedFlush;
use super::{majority, must_survive, operations_on};
use crate::linear::{self, Verdict};
use crate::workloads::history::{KeyClass, OpKind, OpOutcome, Operation};
use crate::world::World;

pub(super) fn check(world: &mut World) {
    // A node with a wrong clock may expire keys at any time if it holds their only replicas.
    let has_wild_jumps = world.options.faults.wild_jump.is_some();
    let drift_max = (!has_wild_jumps).then_some(world.options.drift_max);
    let (mut checked, mut flushed, mut undecided) = (0, 0, 0);
    for key in 0..world.options.key_count {
        if world.clients.classes[key] == KeyClass::Mixed {
            continue;
        }
        let mut linearizable = operations_on(world, key);
        linearizable.retain(|it| it.level == Level::Linearizable);
        let Some(first) = linearizable.first().copied() else { continue };
        let flushes = flushes(world, key);
        linearizable.extend(&flushes);
        if !must_survive(world, first, majority(world)) {
            continue;
        }
        match linear::check(&linearizable, drift_max) {
            Verdict::Linearizable => {
                checked += linearizable.len() as u64;
                flushed += flushes.len() as u64;
            }
            Verdict::Undecided => undecided += 1,
            Verdict::Violation(description) => {
                let lines: Vec<String> = linearizable.iter().map(|it| format!("{it:?}")).collect();
                for line in lines {
                    world.trace.log(world.now, || line);
                }
                panic!("the history of key-{key} is not linearizable: {description}");
            }
        }
    }
    world.report.add("checked: linearizable operations", checked);
    world.report.add("checked: flushes in linearizable histories", flushed);
    world.report.add("histories without a verdict", undecided);
}

/// Returns all flushes as operations on one key.
fn flushes(world: &World, key: usize) -> Vec<Operation> {
    let flush = |applied: AppliedFlush| {
        let is_certain = applied.replied_at.is_some()
            && !world.may_outlive_flush(key, applied.epoch, applied.started_at);
        let completed = applied.installed_at.filter(|_| is_certain);
        Operation {
            quorum: 0,
            invoked_at: applied.started_at,
            completed_at: completed,
            outcome: completed.map_or(OpOutcome::Unknown, |_| OpOutcome::Acknowledged(None)),
            ..world.probe_operation(0, key, OpKind::Flush, Level::Linearizable)
        }
    };
    world.applied_flushes().into_iter().map(flush).collect()
}
