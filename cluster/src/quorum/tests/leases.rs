//! Tests of read leases on the holder, on other coordinators, and on the granting replicas.

use std::time::Duration;

use super::script::{Script, found, promised, record};
use super::*;
use crate::mutation::Mutation;
use crate::time::{Instant, Now};
use crate::token::Slot;
use crate::topology::Change;
use crate::topology::tests::{member, topology};
use crate::wire::message::{Lease, Reply};

const LEASING: Config = Config { has_read_leases: true, ..CONFIG };

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Returns a key whose first replica, in a cluster of three, is this node.
fn key_led_by(first: u16) -> Vec<u8> {
    let placement = Placement::new(&topology(3, 3));
    let is_first_replica =
        |key: &Vec<u8>| placement.replicas(Slot::for_key(key).first())[0] == NodeId(first);
    (0..).map(|number| format!("k{number}").into_bytes()).find(is_first_replica).unwrap()
}

/// Replies to the latest request, naming a lease of `holder`.
fn reply_with_lease(
    script: &mut Script,
    from: u16,
    holder: u16,
    kind: ReplyKind,
    record: Option<&Mutation<'_>>,
) {
    let lease = Some(Lease { holder: NodeId(holder), remaining_ms: 500 });
    let reply = Reply { id: script.last().id, kind, lease };
    script.coordinator.on_reply(script.now(), NodeId(from), reply, record);
    script.drain();
}

/// Returns node 1 after its read has obtained a lease, 100 ms after it was sent.
fn holder(key: &[u8]) -> Script {
    let mut script = Script::with_config(LEASING);
    script.install(topology(3, 3));
    let read = script.begin(key, Level::Linearizable, OpKind::Read);
    script.reply(1, found(), Some(&record(key, b"v", 5)));
    script.run_for(ms(100));
    reply_with_lease(&mut script, 2, 1, found(), Some(&record(key, b"v", 5)));
    assert_eq!(script.results[&read], OpResult::Value(Some(b"v".to_vec())));
    script
}

/// Starts a read, and returns the number of replicas that it is sent to.
fn read_fanout(script: &mut Script, key: &[u8]) -> usize {
    script.begin(key, Level::Linearizable, OpKind::Read);
    script.last().to.len()
}

#[test]
fn holder_reads_only_its_local_replica() {
    let key = key_led_by(1);
    let mut script = holder(&key);
    let read = script.begin(&key, Level::Linearizable, OpKind::Read);
    assert_eq!(script.last().to, [NodeId(1)]);
    script.reply(1, found(), Some(&record(&key, b"v", 5)));
    assert_eq!(script.results[&read], OpResult::Value(Some(b"v".to_vec())));
    assert_eq!(script.coordinator.stats().lease_reads, 1);
    // The script gives all keys of a slot one token.
    assert_eq!(read_fanout(&mut script, &[b"{", &key[..], b"}"].concat()), 3);
}

#[test]
fn changed_or_refused_copy_takes_a_majority() {
    let key = key_led_by(1);
    let refused = ReplyKind::Refused { epoch: 0, reason: Reason::Recovering };
    for (kind, local) in [(found(), Some(record(&key, b"w", 6))), (found(), None), (refused, None)]
    {
        let mut script = holder(&key);
        let read = script.begin(&key, Level::Linearizable, OpKind::Read);
        script.reply(1, kind, local.as_ref());
        assert_eq!((script.results.get(&read), script.last().to.len()), (None, 3));
    }
}

/// A lease counts from when the read was sent, minus a fifth as a margin for faster clocks.
#[test]
fn holder_gives_up_before_the_lease_ends() {
    let key = key_led_by(1);
    let mut script = holder(&key);
    script.run_for(ms(299));
    assert_eq!(read_fanout(&mut script, &key), 1);
    script.run_for(ms(1));
    assert_eq!(read_fanout(&mut script, &key), 3);
}

#[test]
fn lease_ends_by_either_clock() {
    let key = key_led_by(1);
    for (monotonic, wall) in [(ms(0), ms(300)), (ms(300), ms(0))] {
        let mut script = holder(&key);
        let now = Now::new(script.now + monotonic, script.now().wall + wall);
        script.begin_at(now, &key, Level::Linearizable, OpKind::Read);
        assert_eq!(script.last().to.len(), 3);
    }
}

/// Only the holder's wall clock shows that the reply was delayed.
#[test]
fn suspended_holder_takes_no_old_grant() {
    let key = key_led_by(1);
    let mut script = Script::with_config(LEASING);
    script.install(topology(3, 3));
    script.begin(&key, Level::Linearizable, OpKind::Read);
    script.reply(1, found(), None);
    let now = Now::new(script.now, script.now().wall + ms(400));
    let lease = Some(Lease { holder: NodeId(1), remaining_ms: 500 });
    let reply = Reply { id: script.last().id, kind: found(), lease };
    script.coordinator.on_reply(now, NodeId(2), reply, None);
    script.drain();
    script.begin_at(now, &key, Level::Linearizable, OpKind::Read);
    assert_eq!(script.last().to.len(), 3);
}

#[test]
fn lease_beyond_the_deadline_acknowledges_nothing() {
    let mut script = Script::new(3);
    let op = script.begin(b"k", Level::Quorum, write());
    script.reply(1, WRITTEN, None);
    let lease = Some(Lease { holder: NodeId(3), remaining_ms: u32::MAX });
    let reply = Reply { id: script.last().id, kind: WRITTEN, lease };
    script.coordinator.on_reply(script.now(), NodeId(2), reply, None);
    script.run_for(CONFIG.request_timeout);
    assert_unknown(&script.results[&op]);
}

#[test]
fn lease_ends_with_a_flush() {
    let key = key_led_by(1);
    let mut script = holder(&key);
    script.install(topology(3, 3).with(&Change::Flush { timestamp: 9, node: 1 }));
    assert_eq!(read_fanout(&mut script, &key), 3);
}

#[test]
fn answer_without_a_grant_gives_no_lease() {
    let key = key_led_by(1);
    let mut script = Script::with_config(LEASING);
    script.install(topology(3, 3));
    script.begin(&key, Level::Linearizable, OpKind::Read);
    script.reply_majority(found(), None);
    assert_eq!(read_fanout(&mut script, &key), 3);
}

/// Starts an operation on node 1, to which nodes 1 and 2 reply. Node 2 names a lease of node 3.
fn with_parked_reply(level: Level, op_kind: OpKind, kind: ReplyKind) -> (Script, OpId) {
    let mut script = Script::new(3);
    let op = script.begin(b"k", level, op_kind);
    script.reply(1, kind, None);
    reply_with_lease(&mut script, 2, 3, kind, None);
    (script, op)
}

fn write() -> OpKind {
    write_op(b"k", b"v")
}

#[test]
fn operation_waits_for_holder_or_lease_end() {
    for (level, op_kind, kind) in
        [(Level::Quorum, write(), WRITTEN), (Level::Linearizable, OpKind::Read, found())]
    {
        let (mut script, op) = with_parked_reply(level, op_kind.clone(), kind);
        assert!(!script.results.contains_key(&op));
        script.reply(3, kind, None);
        assert!(script.results.contains_key(&op));

        let (mut script, op) = with_parked_reply(level, op_kind, kind);
        script.disconnect(3);
        script.run_for(ms(499));
        assert!(!script.results.contains_key(&op), "it may be partitioned and keep reading");
        script.run_for(ms(1));
        assert!(script.results.contains_key(&op));
    }
}

#[test]
fn read_at_quorum_does_not_wait() {
    let (script, op) = with_parked_reply(Level::Quorum, OpKind::Read, found());
    assert_eq!(script.results[&op], OpResult::Value(None));
}

#[test]
fn parked_answer_of_lost_replica_is_dropped() {
    let (mut script, op) = with_parked_reply(Level::Quorum, write(), WRITTEN);
    script.disconnect(2);
    script.run_for(ms(600));
    assert!(!script.results.contains_key(&op));
}

#[test]
fn holder_that_preempts_a_write_is_repaired() {
    let (mut script, op) = with_parked_reply(Level::Quorum, write(), WRITTEN);
    script.preempt(3);
    script.assert_sent(Repair, &[3]);
    assert!(!script.results.contains_key(&op));
    script.reply(3, WRITTEN, None);
    assert!(is_acknowledged(&script.results[&op]));
}

/// Found by the simulator: the reply arrived after the parked reply that waited for it was gone.
#[test]
fn repaired_holder_counts_for_no_quorum() {
    let (mut script, op) = with_parked_reply(Level::Quorum, write(), WRITTEN);
    script.preempt(3);
    let repair = script.last().id;
    script.disconnect(2);
    script.reply_to(3, repair, WRITTEN, None);
    assert!(!script.results.contains_key(&op));
}

#[test]
fn holder_that_preempts_a_promise_causes_retry() {
    let (mut script, _) = with_parked_reply(Level::Linearizable, OpKind::Rmw, promised());
    script.preempt(3);
    script.run_until_sent(Prepare);
    assert!(script.now < Instant::ZERO + ms(100));
}

#[test]
fn replica_names_the_holder_until_lease_ends() {
    let (view, token) = (view_of(topology(3, 3)), Slot::for_key(&key_led_by(2)).first());
    let at = |count: u64| Instant::ZERO + ms(1_000 + count);
    let mut grants = LeaseGrants::new(Some(CONFIG.drift_max));
    grants.on_view(Instant::ZERO, &view);
    let mut request_lease =
        |from| grants.admit(at(100), &view, NodeId(from), PeerRequestKind::ReadForLease, token);
    assert_eq!((request_lease(3), request_lease(2)), (Err(Reason::Frozen), Ok(())));
    let lease = Lease { holder: NodeId(2), remaining_ms: 1 };
    assert_eq!(grants.lease_for(at(599), token, ReplyKind::Accepted), Some(lease));
    assert_eq!(grants.lease_for(at(600), token, ReplyKind::Accepted), None);
    assert_eq!(grants.lease_for(at(100), Slot::for_key(&key_led_by(3)).first(), WRITTEN), None);

    let migrating = view_of(topology(3, 3).with(&Change::Join(member(4))));
    let mut admits =
        |time, kind| grants.admit(at(time), &migrating, NodeId(2), kind, token).is_ok();
    assert!(!admits(200, PeerRequestKind::ReadForLease));
    assert!(!admits(599, PeerRequestKind::Compare) && admits(600, PeerRequestKind::Compare));
}

#[test]
fn started_replica_assumes_a_lease() {
    let (view, token) = (view_of(topology(3, 3)), Slot::for_key(&key_led_by(2)).first());
    let at = |count| Instant::ZERO + ms(count);
    let mut grants = LeaseGrants::new(Some(CONFIG.drift_max));
    grants.on_view(at(100), &view);
    let lease = Lease { holder: NodeId(0), remaining_ms: 400 };
    assert_eq!(grants.lease_for(at(200), token, WRITTEN), Some(lease));
    assert!(grants.admit(at(200), &view, NodeId(2), PeerRequestKind::ReadForLease, token).is_err());
    assert_eq!(grants.lease_for(at(600), token, WRITTEN), None);
}
