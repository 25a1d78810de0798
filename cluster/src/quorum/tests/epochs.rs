//! Tests of in-flight operations whose key migrates to other replicas.

use super::script::{Script, found, record};
use super::*;
use crate::model::token::database::DatabaseZero;
use crate::topology::Change;
use crate::topology::tests::{member, topology};

/// Returns a topology with a fourth node, and a key for which that node replaces node 2.
fn joined() -> (Topology, Vec<u8>) {
    let after = topology(4, 3);
    let placement = Placement::new(&after);
    let moves = |key: &Vec<u8>| {
        let replicas = placement.replicas(DatabaseZero::Sharded.slot(key).first());
        replicas.contains(&NodeId(4)) && !replicas.contains(&NodeId(2))
    };
    let key = (0..1_000).map(|it| format!("k{it}").into_bytes()).find(moves).unwrap();
    (after, key)
}

/// Returns the same three nodes, one with a new address.
fn readdressed() -> Topology {
    let before = topology(3, 3);
    let mut moved = member(3);
    moved.address.set_port(9_999);
    before.with(&Change::Join(moved))
}

/// A topology change that keeps the key's replicas does not affect a write.
#[test]
fn unrelated_topology_change_leaves_the_write_alone() {
    let mut script = Script::new(3);
    let op = script.begin(b"k", Level::Quorum, write_op(b"k", b"v"));
    script.reply(1, WRITTEN, None);
    let request = script.last().id;
    script.refuse(3, Reason::Epoch);
    script.install(readdressed());
    assert_eq!(script.last().id, request);
    script.run_until_sent(Write);
    assert_eq!(script.last().id, request, "the request continues");
    script.reply(3, WRITTEN, None);
    assert!(is_acknowledged(&script.results[&op]));
}

/// A write restarts if the key had different replicas in between.
#[test]
fn replica_change_restarts_the_write() {
    let mut script = Script::new(3);
    script.begin(b"k", Level::Quorum, write_op(b"k", b"v"));
    let request = script.last().id;
    let mut later = readdressed();
    later.epoch += 1;
    later.slots.iter_mut().for_each(|run| run.epoch = later.epoch);
    script.install(later);
    assert_ne!(script.last().id, request);
    assert_eq!(script.last().kind, Write);
}

/// Acknowledgements from former replicas no longer count, but still make a failure's outcome
/// unknown.
#[test]
fn former_replicas_writes_are_remembered_not_counted() {
    let (after, key) = joined();
    let mut script = Script::new(3);
    let write = write_op(&key, b"v");
    let op = script.begin(&key, Level::Quorum, write.clone());
    script.reply(2, WRITTEN, None);
    script.install(after.clone());
    assert_eq!(script.last().to, [1, 4, 3].map(NodeId), "all present replicas are asked");
    script.reply(1, WRITTEN, None);
    assert!(!script.results.contains_key(&op), "one of the two is no replica any more");
    script.reply(4, WRITTEN, None);
    assert!(is_acknowledged(&script.results[&op]));

    let mut script = Script::new(3);
    let op = script.begin(&key, Level::Quorum, write);
    script.reply(2, WRITTEN, None);
    script.install(after);
    for replica in [1, 3, 4] {
        script.refuse(replica, Reason::DiskFull);
    }
    // The former replica still has a copy.
    assert_unknown(&script.results[&op]);
}

#[test]
fn former_replicas_answers_do_not_count() {
    let (after, key) = joined();
    let mut script = Script::new(3);
    let op = script.begin(&key, Level::All, OpKind::Read);
    let old = record(&key, b"old", 5);
    // Of two equal replies, only the first is retained in full.
    script.reply(2, found(), Some(&old));
    script.reply(1, found(), Some(&old));
    script.install(after);
    assert_eq!(script.last().to.len(), 3, "all are asked again");
    script.reply(2, found(), Some(&record(&key, b"unseen", 9)));
    script.reply(1, found(), Some(&old));
    script.reply(3, found(), Some(&old));
    assert!(!script.results.contains_key(&op));
    script.reply(4, found(), None);
    assert_eq!(script.results[&op], text("old"));
}
