//! Real-time order of plain writes, and the order within a pipeline.

use std::time::Duration;

use super::kit::{Cluster, Packet};
use super::*;
use crate::model::mutation::Mutation;
use crate::model::{Timestamp, Version};

const KEY: &[u8] = b"k";

fn set(value: &str) -> OpKind {
    write_op(KEY, value.as_bytes())
}

fn replicas(cluster: &Cluster) -> Vec<u16> {
    let placement = &cluster.nodes[&NodeId(1)].coordinator.view().unwrap().placement;
    placement.replicas(placement.token(KEY)).iter().map(|node| node.0).collect()
}

/// Returns five nodes, one of which has a fast clock and has just written "old", and a node that
/// has not seen the write.
fn after_write_with_fast_clock() -> (Cluster, u16) {
    let mut cluster = Cluster::new(5);
    let replicas = replicas(&cluster);
    cluster.ahead_ms.insert(NodeId(replicas[0]), 400);
    let old = cluster.begin(replicas[0], KEY, Level::Quorum, set("old"));
    while cluster.deliver_one() {}
    assert!(is_acknowledged(&cluster.results[&old]));
    (cluster, (1..=5).find(|node| !replicas.contains(node)).unwrap())
}

fn retry_count(cluster: &Cluster) -> u64 {
    cluster.nodes.values().map(|node| node.coordinator.stats().retries).sum()
}

#[test]
fn later_write_wins_despite_a_slower_clock() {
    for level in [Level::One, Level::Quorum, Level::Count(2), Level::All] {
        let (mut cluster, other) = after_write_with_fast_clock();
        assert_eq!(retry_count(&cluster), 0, "an uncontended write takes one round trip");
        assert!(is_acknowledged(&cluster.write(other, KEY, b"new", level)));
        assert_eq!(cluster.read(other, KEY, Level::All), text("new"), "{level:?}");
        assert_eq!(retry_count(&cluster), 1);
    }
}

/// One replica has the newer record, one has missed it, and the third does not reply.
#[test]
fn conflict_does_not_wait_for_a_frozen_replica() {
    let (mut cluster, other) = after_write_with_fast_clock();
    let replicas = replicas(&cluster);
    cluster.nodes.get_mut(&NodeId(replicas[1])).unwrap().store.records.clear();
    cluster.down.insert(NodeId(replicas[2]));
    assert!(is_acknowledged(&cluster.execute(other, Level::Quorum, set("new"))));
    assert_eq!(cluster.read(other, KEY, Level::Quorum), text("new"));
}

/// Before each attempt arrives, the replicas receive a newer write from another node.
#[test]
fn concurrent_writes_cause_one_retry_at_most() {
    let (mut cluster, slow) = after_write_with_fast_clock();
    let fast = replicas(&cluster)[0];
    let write = cluster.begin(slow, KEY, Level::Quorum, set("slow"));
    for _ in 0..4 {
        let delayed = std::mem::take(&mut cluster.wire);
        cluster.now = cluster.now + Duration::from_millis(1);
        cluster.begin(fast, KEY, Level::Quorum, set("fast"));
        while cluster.deliver_one() {}
        cluster.wire = delayed;
        (0..cluster.wire.len() * 2).for_each(|_| _ = cluster.deliver_one());
    }
    assert!(is_acknowledged(&cluster.results[&write]));
    assert_eq!(retry_count(&cluster), 1);
}

/// Each attempt arrives after a batch that has changed the old value.
#[test]
fn write_neither_loses_to_leaders_nor_starves() {
    let mut cluster = Cluster::new(5);
    let replicas = replicas(&cluster);
    let far = (1..=5).find(|node| !replicas.contains(node)).unwrap();
    let write = cluster.begin(far, KEY, Level::Quorum, set("100"));
    for _ in 0..4 {
        let delayed = std::mem::take(&mut cluster.wire);
        cluster.now = cluster.now + Duration::from_millis(5);
        let timestamp = Timestamp(Timestamp::from_wall(cluster.wall()).0 | 1);
        let committed =
            Mutation::new(KEY, Some(b"1"), Version { timestamp, node: NodeId(replicas[0]) });
        cluster.stores().for_each(|store| _ = store.apply(Token::MIN, &committed));
        cluster.wire = delayed;
        (0..cluster.wire.len() * 2).for_each(|_| _ = cluster.deliver_one());
        if cluster.results.contains_key(&write) {
            break;
        }
    }
    assert!(is_acknowledged(&cluster.results[&write]));
    assert_eq!(cluster.read(far, KEY, Level::All), text("100"));
}

#[test]
fn pipeline_keeps_its_order_across_a_retry() {
    let (mut cluster, other) = after_write_with_fast_clock();
    let mut begin = |kind| cluster.begin(other, KEY, Level::Quorum, kind);
    let ops = [set("1"), OpKind::Read, set("2"), OpKind::Read].map(&mut begin);
    cluster.run();
    assert_eq!([&cluster.results[&ops[1]], &cluster.results[&ops[3]]], [&text("1"), &text("2")]);
    assert_eq!(cluster.read(other, KEY, Level::All), text("2"));
}

/// The second write starts with a version above the old record, while the first still needs a
/// retry.
#[test]
fn retried_write_does_not_overtake_its_successor() {
    let (mut cluster, other) = after_write_with_fast_clock();
    cluster.begin(other, KEY, Level::Quorum, set("1"));
    cluster.ahead_ms.insert(NodeId(other), 450);
    let second = cluster.begin(other, KEY, Level::Quorum, set("2"));
    assert!(is_acknowledged(&cluster.finish(second)));
    assert_eq!(cluster.read(other, KEY, Level::All), text("2"));
}

#[test]
fn other_clients_do_not_wait_for_a_write() {
    let mut cluster = Cluster::new(3);
    cluster.down.insert(NodeId(3));
    let write = cluster.begin(1, KEY, Level::All, set("1"));
    cluster.client = ClientId(1);
    let read = cluster.begin(1, KEY, Level::Quorum, OpKind::Read);
    cluster.run_briefly();
    assert!(cluster.results.contains_key(&read) && !cluster.results.contains_key(&write));
}

#[test]
fn write_refused_by_all_is_never_applied() {
    let mut cluster = Cluster::new(3);
    cluster.stores().for_each(|store| store.is_full = true);
    let refused = not_applied(OpError::Refused(Reason::DiskFull));
    assert_eq!(cluster.write(1, KEY, b"v", Level::Quorum), refused);
    cluster.stores().for_each(|store| store.is_full = false);
    cluster.run();
    assert_eq!(cluster.read(1, KEY, Level::All), OpResult::Value(None));
}

/// No replica has the write, so a deletion has nothing to cover. Catch-up must not deliver it
/// afterwards.
#[test]
fn unconfirmed_write_is_not_replayed() {
    let (mut cluster, other) = after_write_with_fast_clock();
    cluster.advance(Duration::from_secs(1));
    cluster.stores().for_each(|store| store.records.clear());
    let write = cluster.begin(other, KEY, Level::Quorum, set("token"));
    cluster.wire.retain(|(.., sent)| !matches!(sent, Packet::PeerRequest(..)));
    assert_unknown(&cluster.finish(write));
    assert_eq!(cluster.read(other, KEY, Level::All), OpResult::Value(None));
}
