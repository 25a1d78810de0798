//! Tests of plain operations on slots that have a leader, and of the rounds of leaders.

use std::time::Duration;

use super::script::{Script, found, record};
use super::*;
use crate::topology::replica_set::ReplicaSet;
use crate::wire::message::Leadership::{Outdated, Promised, Serving, Unknown};

/// Starts a write, which the first replicas acknowledge with these states.
fn write(level: Level, replies: &[Leadership]) -> (Script, OpId) {
    let mut script = Script::new(3);
    let op = script.begin(b"k", level, write_op(b"k", b"v"));
    (1..).zip(replies).for_each(|(from, it)| script.reply(from, written(*it), None));
    (script, op)
}

/// Rule P1.
#[test]
fn majority_write_needs_a_serving_leader() {
    let never = Leadership::None;
    let cases: [(&[Leadership], bool); 13] = [
        (&[never, never], true),
        (&[Serving(1, 1), Promised(1, 1)], true),
        (&[Serving(1, 1), Unknown], false),
        (&[Serving(1, 1), Outdated], false),
        (&[Serving(1, 1), never], false),
        (&[Serving(2, 1), Promised(1, 3)], false),
        (&[Serving(1, 1), Promised(2, 3)], false),
        (&[Serving(1, 1), Promised(2, 3), Serving(2, 3)], true),
        (&[never, Promised(1, 3)], false),
        (&[never, Outdated], false),
        (&[never, Unknown], false),
        (&[never, Unknown, Unknown], true),
        (&[Promised(1, 3); 3], false),
    ];
    for (replies, expected) in cases {
        let (script, op) = write(Level::Quorum, replies);
        assert_eq!(script.results.get(&op).is_some_and(is_acknowledged), expected, "{replies:?}");
    }
    for level in [Level::One, Level::Count(1)] {
        let (script, op) = write(level, &[Promised(1, 3)]);
        assert!(is_acknowledged(&script.results[&op]));
    }
}

#[test]
fn silent_leader_is_replaced_after_its_timeout() {
    let (mut script, op) = write(Level::Quorum, &[Promised(1, 3); 2]);
    let (version, instant) = (script.last().record().version, Duration::from_millis(1));
    script.run_for(script.coordinator.leader_timeout(NodeId(3), 1) - instant);
    assert_eq!(script.leader_requests, []);
    script.run_for(instant);
    assert_eq!(script.leader_requests, [(op, Some(NodeId(3)))]);
    script.coordinator.on_leader_found(script.now(), op, Ok(()));
    script.drain();
    assert_eq!((script.sent.len(), script.last().record().version), (2, version));
    script.reply(1, written(Serving(2, 1)), None);
    script.reply(2, written(Promised(2, 1)), None);
    assert!(is_acknowledged(&script.results[&op]));
}

#[test]
fn failed_leader_is_replaced_at_once() {
    for faulty in [None, Some(NodeId(3))] {
        let (mut script, op) = write(Level::Quorum, &[Promised(1, 3); 2]);
        match faulty {
            None => script.disconnect(3),
            Some(_) => script.refuse(3, Reason::DiskFull),
        }
        assert_eq!(script.leader_requests, [(op, faulty)]);
        script.coordinator.on_leader_found(script.now(), op, Err(OpError::NoLeader));
        script.drain();
        assert_unknown(&script.results[&op]);
    }
}

/// Rule R3.
#[test]
fn read_below_open_batch_is_in_doubt() {
    let pending = record(b"k", b"v", 7).version;
    for (level, other, expected) in [
        (Level::Quorum, 6, OpResult::InDoubt),
        (Level::Quorum, 7, text("new")),
        (Level::One, 6, text("old")),
    ] {
        let mut script = Script::new(3);
        let op = script.begin(b"k", level, OpKind::Read);
        script.reply(1, ReplyKind::Found { pending }, Some(&record(b"k", b"old", 5)));
        script.reply(2, found(), Some(&record(b"k", b"new", other)));
        assert_eq!(script.results[&op], expected);
    }
}

/// A write at `one` is on two replicas, and the third may be the leader.
#[test]
fn read_at_all_avoids_a_lagging_leader() {
    let (old, new) = (record(b"k", b"old", 4), record(b"k", b"new", 6));
    let open_batch = ReplyKind::Found { pending: record(b"k", b"v", 7).version };
    let long_value = ReplyKind::Long { pending: crate::Version::ZERO };
    for first_reply in [open_batch, long_value] {
        let mut script = Script::new(3);
        let op = script.begin(b"k", Level::All, OpKind::Read);
        for reply in [first_reply, found()] {
            assert_eq!(script.results.get(&op), None);
            script.reply_majority(reply, Some(&new));
            script.reply(3, found(), Some(&old));
            script.run_for(Duration::from_millis(50));
        }
        assert_eq!(script.results[&op], text("new"));
    }
}

#[test]
fn await_polls_replicas_that_lack_the_version() {
    let (mut script, new) = (Script::new(3), record(b"k", b"new", 7));
    let op = script.begin(b"k", Level::All, OpKind::Await(new.version));
    script.reply_majority(found(), Some(&new));
    script.reply(3, found(), Some(&record(b"k", b"old", 6)));
    assert!(!script.results.contains_key(&op));
    script.run_until_sent(Read);
    script.assert_sent(Read, &[3]);
    script.reply(3, ReplyKind::Found { pending: record(b"k", b"", 9).version }, Some(&new));
    assert_eq!(script.results[&op], text("new"));
}

/// Returns a round that was sent to nodes 1 to 3, which are migrating to `next`.
fn sent_round(next: [u16; 3]) -> (Script, View, Round) {
    let mut script = Script::new(4);
    let set = ReplicaSet::joint(&[1, 2, 3].map(NodeId), &next.map(NodeId), 1);
    let view = View::clone(script.coordinator.view().unwrap());
    let mut round = script.coordinator.new_round(script.now(), &set, &[]);
    assert_eq!(round.take_unsent(&view, &[])[..], *set.nodes());
    (script, view, round)
}

#[test]
fn round_needs_a_majority_of_both_sets() {
    let (_, view, mut round) = sent_round([2, 3, 4]);
    for node in [1, 2, 2, 9] {
        round.on_vote(NodeId(node));
    }
    assert!(!round.has_quorum() && round.has_voted(NodeId(2)) && !round.has_voted(NodeId(3)));
    round.on_vote(NodeId(4));
    assert!(round.has_quorum() && !round.is_unanimous() && round.expects_votes(&view));
    round.on_vote(NodeId(3));
    assert!(round.is_unanimous() && !round.expects_votes(&view));
    assert!(round.is_quorum(|node| node.0 >= 2) && !round.is_quorum(|node| node.0 >= 3));
}

#[test]
fn round_resends_only_after_temporary_failures() {
    let (_, mut view, mut round) = sent_round([1, 2, 3]);
    round.on_vote(NodeId(1));
    round.on_refusal(NodeId(2), Reason::DiskFull);
    assert!(round.take_unsent(&view, &[]).is_empty());
    (1..=3).for_each(|node| round.on_lost(NodeId(node)));
    assert_eq!((&round.take_unsent(&view, &[])[..], round.error()), (&[NodeId(3)][..], None));
    view.reachable.remove(&NodeId(3));
    assert!(round.take_unsent(&view, &[]).is_empty());
    assert_eq!(round.error(), Some(OpError::Refused(Reason::DiskFull)));
}

#[test]
fn batch_without_a_vote_counts_as_missed() {
    for response in [None, Some(false), Some(true)] {
        let (mut script, _, mut round) = sent_round([1, 2, 3]);
        (1..=2).for_each(|node| round.on_vote(NodeId(node)));
        let first = script.coordinator.on_records_logged(1);
        script.coordinator.on_records_logged(1);
        script.coordinator.on_batch_logged(script.now(), &round, first);
        if let Some(is_vote) = response {
            script.coordinator.on_late_response(NodeId(3), round.id, is_vote);
        }
        script.disconnect(3);
        assert_eq!(script.lag(3), (response != Some(true)).then_some(1));
        assert_eq!(script.coordinator.next_sequence(), 3);
    }
}

#[test]
fn late_vote_is_absorbed_unless_first_in_term() {
    let nodes = [1, 2, 3].map(NodeId);
    for voter_count in [2, 3] {
        let (mut script, view, _) = sent_round([1, 2, 3]);
        let set = ReplicaSet::joint(&nodes, &nodes, 1);
        let mut round = script.coordinator.new_round(script.now(), &set, &nodes[..voter_count]);
        round.take_unsent(&view, &[]);
        assert!(!script.coordinator.absorb_vote(nodes[2], round.id), "the batch is open");
        script.coordinator.on_batch_logged(script.now(), &round, 1);
        assert_eq!(script.coordinator.absorb_vote(nodes[2], round.id), voter_count == 3);
    }
}
