//! Tests of consensus on backfilled slots.

use super::super::backfill::BATCH_DELAY;
use super::net::Net;
use super::*;
use crate::topology::slots::{BACKFILL_COUNT_MAX, Backfill};
use crate::topology::tests::migrations;

/// Each change is a new epoch for all nodes.
#[test]
fn nearby_fills_are_reported_together() {
    let slot = |first: u16| Backfill { first, last: first, epoch: 3 };
    let (mut consensus, _) = second_of_two();
    let wall = WallTime::EPOCH;
    let report = |slots: std::ops::Range<u16>| Input::Backfilled(slots.map(slot).collect());
    let count_max = u16::try_from(BACKFILL_COUNT_MAX).unwrap();
    consensus.handle(Instant::ZERO, wall, report(0..2));
    let due = consensus.poll_timeout();
    assert_eq!(due, Some(Instant::ZERO + BATCH_DELAY));
    // Some reports are repeated.
    consensus.handle(Instant::ZERO, wall, report(1..count_max));
    consensus.handle(Instant::ZERO, wall, report(0..count_max));
    let fill = |slots: std::ops::Range<u16>| {
        Change::Backfilled(slots.map(|it| (member(2).id, slot(it))).collect())
    };
    assert_eq!(queued(&consensus), [&fill(0..count_max)]);
    // The first change is full.
    consensus.handle(Instant::ZERO, wall, report(count_max..count_max * 3));
    assert_eq!(queued(&consensus), [&fill(0..count_max), &fill(count_max..count_max * 2)]);
    assert_eq!((consensus.poll_timeout(), outputs(&mut consensus)), (due, Vec::new()));
    // A change that is being proposed no longer grows.
    consensus.handle(due.unwrap(), wall, Input::Timeout);
    let during = consensus.poll_timeout();
    consensus.handle(due.unwrap(), wall, report(count_max * 2..count_max * 2 + 1));
    assert_eq!(queued(&consensus).last(), Some(&&fill(count_max * 2..count_max * 2 + 1)));
    assert_eq!(consensus.poll_timeout(), during, "the timer is unchanged");
}

/// Returns the second of two members that both backfill because the replication factor rises from
/// one to two.
fn backfilling_member() -> (Consensus, Topology) {
    let unreplicated = topology(2, 1);
    let migrating = unreplicated.with(&Change::SetReplicas { count: 2, acks_min: None });
    let (mut consensus, _) = second_of_two();
    deliver(&mut consensus, 1, snapshot_of(&migrating));
    (consensus, migrating)
}

/// The batching voter may be unavailable.
#[test]
fn backfill_delay_grows_with_backfilling_members() {
    let (mut consensus, migrating) = backfilling_member();
    let member_count = u32::try_from(migrating.backfilling_count()).unwrap();
    assert!(member_count > 1);
    // In the next epoch, the other member is the batching voter.
    deliver(&mut consensus, 1, snapshot_of(&migrating.with(&Change::Noop)));
    let range = Backfill { first: 0, last: 0, epoch: 3 };
    consensus.handle(Instant::ZERO, WallTime::EPOCH, Input::Backfilled(vec![range]));
    assert_eq!(consensus.poll_timeout(), Some(Instant::ZERO + BATCH_DELAY * member_count));
    let report = Request::Backfilled(vec![(member(2).id, range)]);
    assert_eq!(outputs(&mut consensus), [Output::PeerRequest(member(1).address, report)]);
    // The node's core repeats its report.
    assert_eq!(step(&mut consensus, Input::Backfilled(vec![range])), []);
    // Reports from other members do not wait that long.
    ask(&mut consensus, 1, Request::Backfilled(vec![(member(1).id, range)]));
    assert_eq!(consensus.poll_timeout(), Some(Instant::ZERO + BATCH_DELAY));
}

/// Lets all members backfill all their slots and returns the number of epochs that this took.
fn backfill_all(net: &mut Net) -> u64 {
    let before = net.node(1).current().unwrap().epoch;
    for _ in 0..100 {
        let topology = net.node(1).current().unwrap().clone();
        if topology.migrating_count() == 0 {
            return topology.epoch - before;
        }
        for node in topology.members.iter().map(|member| member.node) {
            let ranges = migrations(&topology).filter(|(_, next)| next.contains(&node));
            net.handle(node, Input::Backfilled(ranges.map(|(range, _)| range).collect()));
        }
        net.run(Duration::from_secs(1));
    }
    panic!("the migration does not complete");
}

#[test]
#[ignore = "slow"]
fn backfills_of_many_members_commit_together() {
    let mut net = Net::new(9);
    // The first member holds all data so far, and each slot migrates one step at a time.
    let epoch_count = backfill_all(&mut net);
    assert!((3..12).contains(&epoch_count), "{epoch_count} epochs for eight members");
}

#[test]
fn slots_migrate_without_the_batching_voter() {
    let mut net = Net::new(5);
    net.isolated.push(member(2).address);
    net.handle(1, Input::Propose(Change::Remove { id: member(2).id }));
    net.run(Duration::from_secs(1));
    backfill_all(&mut net);
}

/// Otherwise the new report would be lost, because the change request completes with the change
/// that was proposed.
#[test]
fn fill_during_an_attempt_is_another_request() {
    let (mut consensus, migrating) = backfilling_member();
    let mut now = Instant::ZERO;
    let run = migrating.slots.iter().position(|run| run.awaits_backfill(2)).unwrap();
    let first = if run == 0 { 0 } else { migrating.slots[run - 1].last + 1 };
    let slots = |slot| vec![Backfill { first: slot, last: slot, epoch: migrating.epoch }];
    let fill = |slot| Change::Backfilled(vec![(member(2).id, slots(slot)[0])]);
    consensus.handle(now, WallTime::EPOCH, Input::Backfilled(slots(first)));
    assert!(fire_timeout(&mut consensus, &mut now).iter().any(is_prepare));
    consensus.handle(now, WallTime::EPOCH, Input::Backfilled(slots(first + 1)));
    assert_eq!(queued(&consensus), [&fill(first), &fill(first + 1)]);
}
