//! Tests of operations whose replicas are unreachable, are lost, or reject requests.

use std::time::Duration;

use super::kit::Cluster;
use super::script::{Script, found, record};
use super::*;
use crate::model::time::Instant;
use crate::model::{Timestamp, Version};
use crate::topology::Change;
use crate::topology::tests::topology;

fn write(script: &mut Script, level: Level) -> OpId {
    script.begin(b"k", level, write_op(b"k", b"v"))
}

/// Returns a script in which the third replica has missed a write because it was unreachable.
fn with_lagging_replica() -> Script {
    let mut script = Script::new(3);
    script.set_reachable(&[1, 2]);
    write(&mut script, Level::Quorum);
    assert_eq!(script.last().to, [NodeId(1), NodeId(2)]);
    script.reply_majority(WRITTEN, None);
    assert_eq!(script.lag(3), Some(1));
    script
}

#[test]
fn answer_counts_after_its_replica_is_lost() {
    let mut script = Script::new(3);
    let op = write(&mut script, Level::All);
    script.reply(1, WRITTEN, None);
    script.disconnect(1);
    script.reply(2, WRITTEN, None);
    script.reply(3, WRITTEN, None);
    assert!(is_acknowledged(&script.results[&op]));

    let op = script.begin(b"k", Level::All, OpKind::Read);
    script.reply(1, found(), Some(&record(b"k", b"v", 5)));
    script.disconnect(1);
    script.reply(2, found(), None);
    script.reply(3, found(), None);
    assert_eq!(script.results[&op], text("v"));
}

/// An operation does not wait for a replica that is lost before it replies.
#[test]
fn lost_replica_is_not_waited_for() {
    let mut script = Script::new(3);
    let error = OpError::TooFew { reachable: 2, needed: 3 };
    let op = write(&mut script, Level::All);
    script.disconnect(2);
    assert_eq!(script.results[&op], OpResult::Done(Outcome::Unknown(error)), "possibly applied");

    let op = script.begin(b"k", Level::All, OpKind::Read);
    script.disconnect(2);
    assert_eq!(script.results[&op], not_applied(error));

    let op = script.begin(b"k", Level::Quorum, OpKind::Read);
    script.disconnect(2);
    assert!(!script.results.contains_key(&op));
    script.disconnect(3);
    assert_eq!(script.results[&op], not_applied(OpError::TooFew { reachable: 1, needed: 2 }));
}

/// Seed 0x55d4ab3 spent most of its time on retries, because each rejection scheduled its own.
#[test]
fn busy_replicas_are_asked_again_together() {
    for level in [Level::All, Level::Linearizable] {
        let mut script = Script::new(3);
        script.begin(b"k", level, OpKind::Read);
        script.refuse(3, Reason::Epoch);
        // The replica keeps its rejected status while it is unreachable.
        script.set_reachable(&[1, 2]);
        for _ in 0..50 {
            script.refuse(1, Reason::Epoch);
            script.run_for(Duration::from_millis(1));
            script.refuse(2, Reason::Epoch);
            script.run_for(Duration::from_millis(9));
        }
        assert!(script.sent.len() <= 53, "{level:?}: {} requests", script.sent.len());
    }
}

/// Catch-up starts only once the peer is reachable.
#[test]
fn catch_up_waits_until_peer_is_reachable() {
    let mut script = with_lagging_replica();
    let sent_count = script.sent.len();
    script.run_for(Duration::from_secs(5));
    assert_eq!(script.sent.len(), sent_count);
    script.set_reachable(&[1, 2, 3]);
    script.assert_sent(Repair, &[3]);
    assert_eq!(script.last().record().value, Some(&b"v"[..]));
    script.reply(3, WRITTEN, None);
    assert_eq!((script.lag(3), script.coordinator.stats().hints_sent), (None, 1));
}

/// Catch-up continues if another node is lost, and pauses if its own peer is lost.
#[test]
fn catch_up_pauses_only_for_its_peer() {
    let mut script = with_lagging_replica();
    script.set_reachable(&[1, 2, 3]);
    script.disconnect(2);
    script.reply(3, WRITTEN, None);
    assert_eq!(script.lag(3), None);

    let mut script = with_lagging_replica();
    script.set_reachable(&[1, 2, 3]);
    script.disconnect(3);
    script.reply(3, WRITTEN, None);
    assert_eq!(script.lag(3), Some(1), "it was abandoned");
    script.run_until_sent(Repair);
    script.reply(2, WRITTEN, None);
    assert_eq!(script.lag(3), Some(1), "a reply from the wrong peer");
    script.reply(3, WRITTEN, None);
    assert_eq!(script.lag(3), None);
}

/// A catch-up write that is not confirmed in time is resent.
#[test]
fn unconfirmed_catch_up_write_is_resent() {
    let mut script = with_lagging_replica();
    script.set_reachable(&[1, 2, 3]);
    let first = script.last().id;
    script.run_for(CONFIG.request_timeout - Duration::from_millis(1));
    assert_eq!(script.last().id, first);
    script.run_until_sent(Repair);
    assert_ne!(script.last().id, first);
    script.reply(3, WRITTEN, None);
    assert_eq!(script.lag(3), None);
}

/// Only the replicas that asked for a retry receive the request again.
#[test]
fn only_unready_replicas_are_asked_again() {
    let mut script = Script::new(3);
    let local_read = script.begin(b"k", Level::One, OpKind::Read);
    assert_eq!(script.last().to, [NodeId(1)], "its own replica is enough");
    script.refuse(1, Reason::Epoch);
    script.run_until_sent(Read);
    assert_eq!(script.last().to, [NodeId(1)]);
    script.reply(1, found(), Some(&record(b"k", b"v", 5)));
    assert_eq!(script.results[&local_read], text("v"));

    let quorum_read = script.begin_hedged(b"k");
    script.refuse(3, Reason::Epoch);
    script.run_until_sent(Read);
    assert_eq!(script.last().to, [NodeId(3)]);
    script.reply(3, found(), Some(&record(b"k", b"v", 5)));
    script.reply(2, found(), None);
    assert_eq!(script.results[&quorum_read], text("v"));

    let write_id = write(&mut script, Level::Quorum);
    script.refuse(2, Reason::Frozen);
    script.run_until_sent(Write);
    assert_eq!(script.last().to, [NodeId(2)]);
    script.reply(2, WRITTEN, None);
    script.reply(1, WRITTEN, None);
    assert!(is_acknowledged(&script.results[&write_id]));
}

/// A preempted write is retried with a higher version.
#[test]
fn preempted_write_is_retried_above() {
    let mut script = Script::new(3);
    let op = write(&mut script, Level::Quorum);
    let first = script.last().id;
    let larger = Timestamp::from_wall(script.now().wall + CONFIG.drift_max);
    let by = Version { timestamp: larger, node: NodeId(9) };
    script.reply_majority(ReplyKind::Preempted { by }, None);
    let retry = script.last();
    assert_eq!((retry.to.len(), retry.kind), (3, Write));
    let version = retry.record().version;
    assert!(version > by);
    for replica in [1, 2] {
        script.reply_to(replica, first, WRITTEN, None);
    }
    assert!(!script.results.contains_key(&op), "stale replies do not count");
    script.reply_majority(WRITTEN, None);
    let done = Outcome::Acknowledged { replaced: false, version };
    assert_eq!(script.results[&op], OpResult::Done(done));
    assert_eq!(script.coordinator.stats().retries, 1);
}

#[test]
fn write_after_a_flush_exceeds_its_cutoff() {
    let mut script = Script::new(3);
    let at = Timestamp::from_wall(script.now().wall + CONFIG.drift_max);
    script.install(topology(3, 3).with(&Change::Flush { timestamp: at.0, node: 2 }));
    write(&mut script, Level::Quorum);
    assert!(script.last().record().version.timestamp > at);
}

#[test]
fn write_deferred_by_all_is_not_applied() {
    let mut script = Script::new(3);
    let op = write(&mut script, Level::Quorum);
    // The next retry comes after the deadline.
    script.now = Instant::ZERO + (CONFIG.request_timeout - Duration::from_millis(5));
    for replica in 1..=3 {
        script.refuse(replica, Reason::Frozen);
    }
    script.run_for(Duration::from_millis(5));
    assert_eq!(script.results[&op], not_applied(OpError::Refused(Reason::Frozen)));
}

#[test]
fn sent_write_times_out_as_unknown() {
    let mut script = Script::new(3);
    let op = write(&mut script, Level::Quorum);
    script.reply(2, WRITTEN, None);
    script.run_for(CONFIG.request_timeout);
    let error = OpError::TimedOut { answered: 1, needed: 2 };
    assert_eq!(script.results[&op], OpResult::Done(Outcome::Unknown(error)));
}

/// One replica returns after an outage. The other is unresponsive, which the coordinator has not
/// detected yet.
#[test]
fn reconnected_replica_is_asked_for_pending_work() {
    for level in [Level::Quorum, Level::Linearizable] {
        let mut cluster = Cluster::new(3);
        cluster.write(1, b"k", b"v", level);
        cluster.set_down(2, true);
        cluster.down.insert(NodeId(3));
        let read = cluster.begin(1, b"k", level, OpKind::Read);
        let write = cluster.begin(1, b"other", level, write_op(b"other", b"w"));
        cluster.run_briefly();
        assert_eq!((cluster.results.get(&read), cluster.results.get(&write)), (None, None));
        cluster.set_down(2, false);
        cluster.run_briefly();
        assert_eq!(cluster.results.get(&read), Some(&text("v")), "{level:?}");
        assert!(cluster.results.get(&write).is_some_and(is_acknowledged), "{level:?}");
    }
}
