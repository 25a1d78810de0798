//! The history of a key that was only written at level linearizable is consistent with a single
//! register. A flush takes effect once on each key, after it is requested and before all nodes have
//! installed its topology. A flush may leave a key unchanged if it got no reply, or if most of the
//! key's replicas learn of it late.

use super::watch::Removal;
use super::{is_kept, operations_on};
use crate::history::{Class, Ending, Kind, Operation};
use crate::linear::{self, Verdict};
use crate::world::World;
use gridkv_cluster::quorum::Level;

pub(super) fn linearizable_keys_have_linearizable_histories(world: &mut World) {
    // A node with a wrong clock may expire keys at any time if it holds their only replicas.
    let is_wild = world.options.faults.wild_jump.is_some();
    let drift_max = (!is_wild).then_some(world.options.drift_max);
    let (mut checked, mut flushed, mut undecided) = (0, 0, 0);
    for key in 0..world.options.key_count {
        if world.clients.classes[key] == Class::Mixed {
            continue;
        }
        let operations = operations_on(world, key);
        let mut linearizable: Vec<&Operation> =
            operations.into_iter().filter(|it| it.level == Level::Linearizable).collect();
        let Some(first) = linearizable.first().copied() else { continue };
        let flushes = flushes(world, key);
        linearizable.extend(&flushes);
        if !is_kept(world, first, usize::from(world.options.replica_count) / 2 + 1) {
            continue;
        }
        match linear::check(&linearizable, drift_max) {
            Verdict::Linearizable => {
                checked += linearizable.len() as u64;
                flushed += flushes.len() as u64;
            }
            Verdict::Undecided => undecided += 1,
            Verdict::Not(stuck) => {
                let lines: Vec<String> = linearizable.iter().map(|it| format!("{it:?}")).collect();
                for line in lines {
                    world.trace.say(world.now, || line);
                }
                panic!("the history of key-{key} is not linearizable: {stuck}");
            }
        }
    }
    world.report.add("checked: linearizable operations", checked);
    world.report.add("checked: flushes in linearizable histories", flushed);
    world.report.add("histories without a verdict", undecided);
}

/// Returns all flushes as operations on one key.
pub(crate) fn flushes(world: &World, key: usize) -> Vec<Operation> {
    let flush = |removal: Removal| {
        let is_sure = removal.replied.is_some()
            && !world.may_outlive_flush(key, removal.epoch, removal.begun);
        let completed = removal.known.filter(|_| is_sure);
        Operation {
            client: usize::MAX,
            node: 0,
            key,
            kind: Kind::Flush,
            level: Level::Linearizable,
            needed: 0,
            value: Vec::new(),
            expected: None,
            expires_at: None,
            invoked: removal.begun,
            completed,
            before: None,
            ending: completed.map_or(Ending::Unknown, |_| Ending::Acknowledged(None)),
        }
    };
    world.removals().into_iter().map(flush).collect()
}
