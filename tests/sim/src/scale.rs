//! Measures the overhead of large clusters in four steps: all nodes start simultaneously, the
//! cluster idles, one node joins, and one node leaves. There are no faults and no clients, so only
//! messages between nodes are counted.

use std::time::Duration;

use gridkv_cluster::NodeId;
use gridkv_cluster::topology::slots::Backfill;
use gridkv_cluster::topology::{Change, Member, Topology, consensus};

use super::options::{Backend, Options};
use super::world::World;
use crate::world::event::Event;
use crate::world::network::new_member;

/// Time limit of each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// Duration of the idle step.
pub const IDLE_TIME: Duration = Duration::from_secs(10);

/// Ring positions per node. This is the default weight.
const WEIGHT: u16 = 128;

/// The cost of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cost {
    /// Average number of messages sent per node.
    pub message_count: u64,
    /// Number of topologies decided.
    pub epoch_count: u64,
}

/// Measures the cost of starting all nodes, of idling for [`IDLE_TIME`], of one join, and of one
/// departure.
///
/// # Panics
///
/// Panics if a step does not complete in time.
pub fn measure(seed: u64, count: usize) -> [Cost; 4] {
    let options = Options {
        backend: Backend::File,
        has_address_changes: false,
        has_read_leases: false,
        weight: WEIGHT,
        monotonic_ppm: 0,
        section_slots: 256,
        ..Options::fault_free(seed, count + 1)
    };
    let mut world = World::new(options, None);
    let topology = balanced_topology(&world, count);
    let durable_state = consensus::encode_durable_state(&topology);
    for node in &mut world.nodes[..count] {
        node.durable_state = Some(durable_state.clone());
    }
    world.assume_committed(topology);
    let starts = measure_step(&mut world, count, |world| {
        for node in 0..count {
            let delay = world.network.random_delay(Duration::from_secs(1));
            world.schedule(delay, Event::Start(node));
        }
    });
    let idle = measure_step(&mut world, count, |world| world.run_for(IDLE_TIME));
    let joins = measure_step(&mut world, count + 1, |world| world.start(count));
    let leaves = measure_step(&mut world, count, |world| {
        let (now, id) = (world.node_now(0), world.member_id(count / 2));
        let process = world.nodes[0].process.as_mut().expect("the node is running");
        process.propose(now, Change::Leave { id: id.0, is_forced: false }, false);
        world.run_iteration(0);
    });
    [starts, idle, joins, leaves]
}

/// Returns a fully balanced topology of the first `count` nodes.
fn balanced_topology(world: &World, count: usize) -> Topology {
    let member = |node: usize| {
        let host = &world.nodes[node];
        let member = new_member(node, (host.id(node), host.address), host.store_id, 1);
        Member { weight: host.weight, ..member }
    };
    with_members(
        Topology::bootstrap(7, super::token_secret(), 3, member(0)),
        (1..count).map(member),
    )
}

/// Adds members to a topology and completes all migrations.
pub(super) fn with_members(
    mut topology: Topology,
    members: impl Iterator<Item = Member>,
) -> Topology {
    let mut apply = |change: Change| {
        if let Ok(Some(next)) = topology.apply(&change) {
            topology = next;
        }
        topology.clone()
    };
    let mut latest = members.map(|member| apply(Change::Join(member))).last();
    while let Some(moving) = latest.take().filter(|it| it.migrating_count() > 0) {
        let mut first = 0;
        let mut filled = Vec::new();
        for run in &moving.slots {
            let first = std::mem::replace(&mut first, run.last + 1);
            let range = Backfill { first, last: run.last, epoch: run.epoch };
            let next = run.next.iter().filter_map(|node| moving.by_node(NodeId(*node)));
            filled.extend(next.map(|member| (member.id, range)));
        }
        latest = Some(apply(Change::Backfilled(filled)));
    }
    topology
}

/// Runs `trigger`, and waits until there are `count` members.
fn measure_step(world: &mut World, count: usize, trigger: impl FnOnce(&mut World)) -> Cost {
    let epoch = |world: &World| world.epochs().into_values().max().unwrap_or(0);
    let kinds = ["datagrams", "control messages", "frames"];
    let sent = |world: &World| kinds.map(|it| world.report.sum(it));
    let (before, first_epoch) = (sent(world), epoch(world));
    trigger(world);
    let is_done = |world: &World| {
        let newest = epoch(world);
        let is_running = world.running().count() >= count;
        is_running
            && world.running().all(|(_, process)| {
                process.member.swim().members().filter(|it| it.state.is_live()).count() >= count
                    && process.topology().is_some_and(|it| {
                        it.epoch == newest && it.members.len() == count && it.migrating_count() == 0
                    })
            })
    };
    assert!(world.run_until(STEP_TIMEOUT, is_done), "the step timed out: {:?}", world.epochs());
    let after = sent(world);
    let difference = |at: usize| (after[at] - before[at]) / count as u64;
    Cost {
        message_count: (0..3).map(difference).sum(),
        // Epochs of earlier steps do not count.
        epoch_count: if first_epoch == 0 { 0 } else { epoch(world) - first_epoch },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn only_membership_changes_advance_the_epoch() {
        let [_, idle, joins, leaves] = measure(1, 4);
        assert!(idle.message_count > 0 && idle.epoch_count == 0, "{idle:?}");
        assert!(joins.epoch_count > 1 && leaves.epoch_count > 1, "{joins:?} {leaves:?}");
    }
}
