//! Counterexamples that random schedules rarely find. Each must be harmless under the full rules.

use std::mem::take;

use crate::history::Invariant::{self, *};
use crate::omission::Omission::{self, *};
use crate::state::{NodeId, Set, UNTAGGED, World};

const ALL: Set = Set(u8::MAX);

fn set(members: &[usize]) -> Set {
    ALL.filter(|it| members.contains(&it))
}

#[track_caller]
fn assert_catches(
    omission: Omission,
    invariant: Invariant,
    replica_count: usize,
    scenario: fn(&mut World),
) {
    for (omission, expected) in [(None, None), (Some(omission), Some(invariant))] {
        let mut world = World::new(replica_count, omission);
        scenario(&mut world);
        world.check_disks();
        assert_eq!(world.history.violated, expected, "omission: {omission:?}");
    }
}

fn run_round(world: &mut World) {
    world.now += 100;
    (0..world.nodes.len()).for_each(|it| world.run_round(it));
}

fn delete_and_purge(world: &mut World, leader: NodeId, keys: Set, connected: Set) {
    world.execute(leader, keys, false);
    world.deliver_all(connected);
    (0..5).for_each(|_| run_round(world));
    (0..world.nodes.len()).for_each(|it| world.purge(it));
}

#[test]
fn value_read_at_leader_survives_failover() {
    assert_catches(NoWriteBack, LeaderReadsAreCurrent, 3, |world| {
        world.take_over(0, ALL);
        world.plain_write(0, set(&[0]));
        world.deliver_all(ALL);
        world.leader_read(0);
        world.deliver_all(ALL);
        world.take_over(1, set(&[1, 2]));
        world.leader_read(1);
        world.deliver_all(set(&[1, 2]));
    });
}

#[test]
fn delayed_confirmation_resurrects_nothing() {
    assert_catches(NoHorizon, NoResurrection, 3, |world| {
        world.plain_write(0, ALL);
        world.take_over(0, ALL);
        world.leader_read(0);
        let delayed = take(&mut world.network);
        delete_and_purge(world, 0, set(&[UNTAGGED]), ALL);
        world.network = delayed;
        world.deliver_all(ALL);
    });
}

#[test]
fn leader_sees_write_below_the_fence() {
    assert_catches(EarlyHorizon, LeaderReadsAreCurrent, 3, |world| {
        world.plain_write(0, set(&[0, 1]));
        (0..2).for_each(|_| run_round(world));
        // Only node 2 knows the fence when the write arrives.
        world.run_round(2);
        world.deliver_all(ALL);
        [0, 1, 3].into_iter().for_each(|it| world.run_round(it));
        world.learn_topology(2);
        world.take_over(2, set(&[1, 2]));
        world.leader_read(2);
        world.deliver_all(set(&[1, 2]));
    });
}

#[test]
fn repair_splits_no_batch_in_a_snapshot() {
    assert_catches(RollBeforeOthersSettle, SnapshotsAreAtomic, 3, |world| {
        world.take_over(0, ALL);
        world.execute(0, set(&[0, 1]), true);
        world.start_snapshot();
        (1..3).for_each(|it| world.roll_log(it));
        // Node 1 adopts the batch, and overwrites one of its keys above the cut.
        world.network.retain(|it| it.to == 1);
        world.deliver_all(ALL);
        world.take_over(1, set(&[1, 2]));
        world.execute(1, set(&[0]), true);
        world.deliver_all(set(&[1, 2]));
        world.read_repair(0, 1, 0);
        world.deliver_all(ALL);
        (0..3).for_each(|it| world.roll_log(it));
    });
}

#[test]
fn lost_promise_does_not_bypass_the_leader() {
    assert_catches(RecoveringVouches, BatchesAreCurrent, 3, |world| {
        world.take_over(0, set(&[0, 1]));
        world.lose_disk(1);
        world.learn_topology(2);
        // Neither replica knows of a term, and the write is newer than anything that was lost.
        world.now += 100;
        world.plain_write(2, ALL);
        world.deliver_all(set(&[1, 2]));
        // The leader misses the write, and its batch is adopted in the new epoch.
        world.execute(0, set(&[UNTAGGED]), true);
        world.learn_topology(0);
        world.compare_all(2, 0);
        world.take_over(2, set(&[0, 2]));
    });
}

#[test]
fn restarted_replica_rejects_deposed_leader() {
    assert_catches(ForgetPromise, LeaderReadsAreCurrent, 3, |world| {
        world.take_over(0, ALL);
        world.take_over(2, set(&[1, 2]));
        world.execute(2, set(&[0]), true);
        world.deliver_all(set(&[1, 2]));
        world.restart(1);
        world.leader_read(0);
        world.deliver_all(set(&[0, 1]));
    });
}

#[test]
fn plain_write_survives_successive_disk_losses() {
    assert_catches(BackfillFromOnePeer, WritesSurvive, 3, |world| {
        world.plain_write(0, set(&[0, 1]));
        world.deliver_all(ALL);
        world.lose_disk(0);
        world.learn_topology(2);
        world.compare_all(0, 2);
        world.report_backfill(0);
        world.lose_disk(1);
    });
}

#[test]
fn open_batch_survives_successive_disk_losses() {
    assert_catches(NoHeadTransfer, WritesSurvive, 3, |world| {
        world.take_over(0, ALL);
        world.execute(0, set(&[0]), true);
        // Node 2 misses `Accept`, and node 1 misses `Commit`.
        world.network.retain(|it| it.to != 2);
        while world.nodes[0].head.is_open {
            let message = world.network.remove(0);
            world.deliver(message);
        }
        world.lose_disk(0);
        (1..3).for_each(|it| world.learn_topology(it));
        (1..3).for_each(|peer| world.compare_all(0, peer));
        world.report_backfill(0);
        world.lose_disk(1);
    });
}

#[test]
fn delayed_plain_write_resurrects_nothing() {
    assert_catches(NoFence, NoResurrection, 3, |world| {
        world.plain_write(0, ALL);
        world.deliver_all(set(&[0, 1]));
        let delayed = take(&mut world.network);
        world.take_over(0, ALL);
        delete_and_purge(world, 0, set(&[UNTAGGED]), ALL);
        world.network = delayed;
        world.deliver_all(ALL);
    });
}

#[test]
fn history_outlasts_an_absent_replica() {
    assert_catches(EarlyPruning, QuorumReadsAreCurrent, 3, |world| {
        world.take_over(0, ALL);
        world.execute(0, set(&[0]), true);
        // Node 2 misses `Accept`, and node 1 misses `Commit` and the next election.
        world.network.retain(|it| it.to != 2);
        while world.nodes[0].head.is_open {
            let message = world.network.remove(0);
            world.deliver(message);
        }
        world.network.clear();
        world.take_over(0, set(&[0, 2]));
        world.ready_leader(0);
        world.deliver_all(set(&[0, 2]));
        world.network.clear();
        world.execute(0, set(&[1]), true);
        world.deliver_all(ALL);
        world.quorum_read(1, set(&[1, 2]));
    });
}

#[test]
fn restart_remembers_shared_batches() {
    assert_catches(NoProjection, LeaderReadsAreCurrent, 3, |world| {
        world.take_over(0, ALL);
        world.execute_shared(0, set(&[0]));
        world.network.retain(|it| it.to != 2);
        while world.nodes[0].head.is_open {
            let message = world.network.remove(0);
            world.deliver(message);
        }
        world.share_without_slot(0);
        world.restart(0);
        world.network.clear();
        // Replica 1 has the open batch, and only the head of replica 0 proves its commit.
        world.now += 1;
        world.campaign(2);
        world.network.retain(|it| it.to != 1);
        while !world.nodes[2].head.is_open {
            let message = world.network.remove(0);
            world.deliver(message);
        }
        world.deliver_all(set(&[1, 2]));
        for _ in 0..2 {
            world.leader_read(2);
            world.deliver_all(set(&[1, 2]));
        }
    });
}
