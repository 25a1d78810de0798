//! Basic tests of coordinators and replicas with few faults.

use std::time::Duration;

use super::kit::{Cluster, Node, value};
use super::*;
use crate::model::{Timestamp, Version};
use crate::mutation::{self, Mutation};
use crate::time::Instant;
use crate::topology::tests::topology;
use crate::wire::message::PeerRequest;

/// A write on one node is readable from every other node.
#[test]
fn write_is_read_at_every_node() {
    for level in [Level::One, Level::Quorum, Level::All, Level::Count(2), Level::Linearizable] {
        let mut cluster = Cluster::new(5);
        assert!(is_acknowledged(&cluster.write(1, b"k", b"one", level)), "{level:?}");
        for at in 1..=5 {
            assert_eq!(cluster.read(at, b"k", level), text("one"), "{level:?} at {at}");
            assert_eq!(cluster.read(at, b"none", level), OpResult::Value(None));
        }
    }
}

#[test]
fn concurrent_changes_of_one_key_add_up() {
    let mut cluster = Cluster::new(3);
    let mut ops = Vec::new();
    for _ in 0..20 {
        for at in 1..=3 {
            ops.push(cluster.begin(at, b"n", Level::Linearizable, OpKind::Rmw));
        }
    }
    cluster.run();
    let results = || ops.iter().map(|op| &cluster.results[op]);
    let done = results().filter(|it| is_acknowledged(it)).count();
    let unknown = results().filter(|it| matches!(it, OpResult::Done(Outcome::Unknown(_)))).count();
    let OpResult::Value(Some(sum)) = cluster.read(2, b"n", Level::Linearizable) else { panic!() };
    let sum: usize = String::from_utf8(sum).unwrap().parse().unwrap();
    assert!((done..=done + unknown).contains(&sum), "{done} {unknown} {sum}");
    assert!(done > 0);
}

/// Without enough reachable replicas, an operation fails immediately and sends nothing.
#[test]
fn missing_quorum_fails_without_sending() {
    let mut cluster = Cluster::new(3);
    cluster.set_down(2, true);
    assert!(is_acknowledged(&cluster.write(1, b"k", b"one", Level::Quorum)));
    let too_few = OpError::TooFew { reachable: 2, needed: 3 };
    assert_eq!(cluster.write(1, b"k", b"two", Level::All), not_applied(too_few));
    cluster.set_down(3, true);
    for level in [Level::Quorum, Level::Linearizable] {
        let too_few = OpError::TooFew { reachable: 1, needed: 2 };
        assert_eq!(cluster.write(1, b"k", b"three", level), not_applied(too_few));
        assert_eq!(cluster.read(1, b"k", level), not_applied(too_few));
    }
    assert_eq!(cluster.read(1, b"k", Level::One), text("one"));
}

#[test]
fn unresponsive_replica_makes_write_unknown() {
    let mut cluster = Cluster::new(3);
    // Nodes 2 and 3 are down, but node 1 has not detected it.
    cluster.down.extend([NodeId(2), NodeId(3)]);
    let result = cluster.write(1, b"k", b"one", Level::Quorum);
    let timed_out = matches!(result, OpResult::Done(Outcome::Unknown(OpError::TimedOut { .. })));
    assert!(timed_out, "{result:?}");
    let result = cluster.read(1, b"k", Level::Quorum);
    assert!(matches!(result, OpResult::Done(Outcome::NotApplied(_))), "{result:?}");
}

/// A peer that was down receives the writes it missed.
#[test]
fn returning_peer_gets_missed_writes() {
    let mut cluster = Cluster::new(3);
    cluster.set_down(3, true);
    for number in 0..500 {
        let key = format!("k{number}");
        assert!(is_acknowledged(&cluster.write(1, key.as_bytes(), b"v", Level::Quorum)));
    }
    assert!(cluster.nodes[&NodeId(3)].store.records.is_empty());
    cluster.set_down(3, false);
    cluster.run();
    assert_eq!(cluster.nodes[&NodeId(3)].store.records.len(), 500);
    assert_eq!(cluster.nodes[&NodeId(1)].coordinator.lags().count(), 0);
}

#[test]
fn read_repairs_stale_replica() {
    let mut cluster = Cluster::new(3);
    cluster.write(1, b"k", b"old", Level::All);
    cluster.down.insert(NodeId(3));
    cluster.write(1, b"k", b"new", Level::Quorum);
    cluster.down.clear();
    assert_eq!(cluster.read(2, b"k", Level::All), text("new"));
    cluster.run();
    assert_eq!(value(&cluster.nodes[&NodeId(3)].store.records[&b"k"[..]]), Some(b"new".to_vec()));
}

/// An abandoned promise does not prevent a replica from being repaired.
#[test]
fn abandoned_promise_does_not_block_repair() {
    let mut cluster = Cluster::new(3);
    cluster.write(1, b"n", b"1", Level::All);
    // Three replicas promise, and then the proposer stops.
    cluster.begin(2, b"n", Level::Linearizable, OpKind::Rmw);
    cluster.deliver_one();
    cluster.down.insert(NodeId(1));
    cluster.deliver_one();
    cluster.deliver_one();
    cluster.wire.clear();
    // Node 3 receives a newer record that is below the outstanding promises.
    let node = cluster.nodes.get_mut(&NodeId(3)).unwrap();
    let promised = node.store.promise_bound();
    let found = mutation::access(&node.store.records[&b"n"[..]]).unwrap();
    let version = Version { timestamp: Timestamp(found.version.timestamp.0 + 1), ..found.version };
    assert!(version < promised);
    let newer = Mutation { value: Some(b"7"), version, ..found };
    let newer = mutation::encode(&newer);
    let view = cluster.nodes[&NodeId(3)].coordinator.view().unwrap().clone();
    let context = replica_context(&view, ReplicaState::Serving, cluster.wall());
    let Node { coordinator, replica, store, .. } = cluster.nodes.get_mut(&NodeId(3)).unwrap();
    let mut send = |kind| {
        let mutation = mutation::access(&newer).unwrap();
        let request = PeerRequest { id: 5, epoch: view.epoch(), kind };
        let (clock, token) = (coordinator.clock_mut(), view.placement.token(mutation.key));
        let response = replica.handle(store, clock, &context, request, token, &mutation).unwrap();
        response.reply.unwrap().kind
    };
    assert_eq!(send(Repair), WRITTEN);
    assert_eq!(send(Read), ReplyKind::Found { is_accepted: false });
    cluster.down.clear();
    assert_eq!(cluster.read(1, b"n", Level::Linearizable), text("7"));
    assert_eq!(cluster.read(1, b"n", Level::Linearizable), text("7"));
}

#[test]
fn unapplied_write_never_spreads() {
    let mut cluster = Cluster::new(3);
    cluster.stores().for_each(|store| store.is_full = true);
    let refused = Outcome::NotApplied(OpError::Refused(Reason::DiskFull));
    for level in [Level::One, Level::Linearizable] {
        assert_eq!(cluster.write(1, b"k", b"one", level), OpResult::Done(refused), "{level:?}");
    }
    cluster.stores().for_each(|store| store.is_full = false);
    // This write is appended to the sync log, and one peer misses it.
    cluster.down.insert(NodeId(3));
    assert!(is_acknowledged(&cluster.write(1, b"other", b"two", Level::Quorum)));
    cluster.down.clear();
    cluster.run();
    for at in 1..=3 {
        assert!(!cluster.nodes[&NodeId(at)].store.records.contains_key(&b"k"[..]), "{at}");
        assert!(cluster.nodes[&NodeId(at)].store.records.contains_key(&b"other"[..]), "{at}");
    }
}

#[test]
fn first_reachable_replica_is_the_preferred_proposer() {
    let mut view = view_of(topology(3, 3));
    let token = Token::MIN;
    let order = view.placement.replicas(token).to_vec();
    assert_eq!(view.proposer(token), Some(order[0]));
    view.suspected = BTreeSet::from([order[0]]);
    assert_eq!(view.proposer(token), Some(order[1]));
    view.reachable.remove(&order[1]);
    assert_eq!(view.proposer(token), Some(order[2]));
    view.suspected.extend(&order);
    assert_eq!(view.proposer(token), Some(order[0]), "all are suspected");
    view.reachable.clear();
    assert_eq!(view.proposer(token), None);
}

#[test]
fn write_below_promise_is_retried_above_it() {
    let mut cluster = Cluster::new(3);
    let change = cluster.begin(1, b"k", Level::Linearizable, OpKind::Rmw);
    // The replicas have promised but not yet accepted.
    for _ in 0..3 {
        cluster.deliver_one();
    }
    let write = cluster.begin(2, b"k", Level::All, write_op(b"k", b"7"));
    cluster.run();
    assert!(is_acknowledged(&cluster.results[&change]));
    assert!(is_acknowledged(&cluster.results[&write]));
    let last = cluster.read(3, b"k", Level::All);
    assert!([text("7"), text("8")].contains(&last), "{last:?}");
}

/// A read-modify-write starts immediately, and later operations on the key queue behind it.
#[test]
fn change_starts_at_once_and_successors_wait() {
    let mut cluster = Cluster::new(3);
    let ops: Vec<_> =
        (0..3).map(|_| cluster.begin(1, b"n", Level::Linearizable, OpKind::Rmw)).collect();
    let read = cluster.begin(1, b"n", Level::Quorum, OpKind::Read);
    cluster.run();
    assert!(ops.iter().all(|op| is_acknowledged(&cluster.results[op])));
    assert_eq!(cluster.results[&read], text("3"));
    let stats = cluster.nodes[&NodeId(1)].coordinator.stats();
    assert_eq!(stats.rounds, 2, "the queued operations share a round");
}

#[test]
fn node_with_fast_clock_rejects_writes() {
    let mut cluster = Cluster::new(3);
    cluster.ahead_ms.insert(NodeId(1), 3_600_000);
    assert_eq!(cluster.read(1, b"k", Level::All), OpResult::Value(None));
    for level in [Level::One, Level::Quorum, Level::Linearizable] {
        assert_eq!(cluster.write(1, b"k", b"one", level), not_applied(OpError::ClockAhead));
    }
    cluster.ahead_ms.clear();
    let result = cluster.write(1, b"k", b"one", Level::One);
    assert!(is_acknowledged(&result), "the clock was corrected");
}

/// A paused node does not mistake delayed frames for evidence that its clock is ahead.
#[test]
fn paused_node_is_not_judged_ahead() {
    let mut cluster = Cluster::new(3);
    let read = cluster.begin(1, b"k", Level::All, OpKind::Read);
    // Both replicas have replied and sent other frames, but the node reads none of them for 3 s.
    while cluster.wire.iter().any(|(_, to, _)| *to != NodeId(1)) {
        cluster.deliver_one();
    }
    let sent_at = cluster.wall();
    cluster.now = cluster.now + Duration::from_secs(3);
    let now = cluster.now(NodeId(1));
    for from in [2, 3] {
        let coordinator = &mut cluster.nodes.get_mut(&NodeId(1)).unwrap().coordinator;
        coordinator.on_peer_clock(now, NodeId(from), sent_at);
    }
    cluster.backlog_ms = 3_000;
    while cluster.deliver_one() {}
    cluster.backlog_ms = 0;
    assert_eq!(cluster.results[&read], OpResult::Value(None));
    assert!(is_acknowledged(&cluster.write(1, b"k", b"one", Level::Quorum)));
}

#[test]
fn write_below_a_flush_is_retried_above() {
    let mut cluster = Cluster::new(3);
    let timestamp = Timestamp::last_of(cluster.wall() + Duration::from_millis(100));
    let floor = Version { timestamp, node: NodeId(9) };
    cluster.stores().for_each(|store| store.floor = floor);
    for level in [Level::Quorum, Level::Linearizable] {
        let result = cluster.write(1, b"k", b"v", level);
        let OpResult::Done(Outcome::Acknowledged { version, .. }) = result else {
            panic!("{result:?}")
        };
        assert!(version > floor);
        assert_eq!(cluster.read(2, b"k", level), text("v"));
    }
}

/// A read-modify-write that times out has an unknown outcome, because its round continues with its
/// result.
#[test]
fn timed_out_change_stays_in_its_round() {
    let mut cluster = Cluster::new(3);
    let first = cluster.begin(1, b"n", Level::Linearizable, OpKind::Rmw);
    // The deadline must not coincide with a retry. It passes while all replicas have rejected the
    // request.
    cluster.now = cluster.now + Duration::from_millis(5);
    let early = cluster.begin(1, b"n", Level::Linearizable, OpKind::Rmw);
    cluster.now = Instant::ZERO + CONFIG.request_timeout / 2;
    let late = cluster.begin(1, b"n", Level::Linearizable, OpKind::Rmw);
    while !cluster.results.contains_key(&first) {
        assert!(cluster.deliver_one());
    }
    // The other two operations share a round, whose proposal no replica accepts for a while.
    cluster.is_frozen = true;
    cluster.run_until(Instant::ZERO + CONFIG.request_timeout * 5 / 4);
    assert_unknown(&cluster.results[&early]);
    assert!(!cluster.results.contains_key(&late));
    cluster.is_frozen = false;
    assert!(is_acknowledged(&cluster.finish(late)));
    assert_eq!(cluster.read(2, b"n", Level::Linearizable), text("3"), "all three were applied");
}
