//! The outcome reported for a read-modify-write stays valid however often its round is retried.

use super::script::{Script, decode, promised, record};
use super::*;
use crate::model::{Timestamp, Version};
use crate::mutation::Mutation;

/// Starts two appends that share a round. The first has the earlier deadline.
fn two_in_a_round(script: &mut Script) -> (OpId, OpId) {
    let before = script.begin(b"k", Level::Linearizable, OpKind::Read);
    // The replicas disagree on the first read, so it starts a round and the two appends queue
    // behind it.
    script.reply(1, script::found(), None);
    script.reply(2, script::found(), Some(&record(b"k", b"x", 5)));
    assert_eq!(script.last().kind, Prepare);
    let early = script.begin(b"k", Level::Linearizable, OpKind::Rmw);
    script.run_for(CONFIG.request_timeout / 2);
    let late = script.begin(b"k", Level::Linearizable, OpKind::Rmw);
    script.reply_majority(promised(), Some(&record(b"k", b"x", 5)));
    script.reply_majority(ReplyKind::Accepted, None);
    assert!(script.results.contains_key(&before));
    assert_eq!(script.last().kind, Prepare, "the shared round starts");
    (early, late)
}

/// A possibly accepted value is proposed again with all its operations.
#[test]
fn possibly_accepted_round_keeps_all_its_changes() {
    let mut script = Script::new(3);
    let (early, late) = two_in_a_round(&mut script);
    let base = record(b"k", b"x", 5);
    let letters = |script: &Script| script.computed_values[&late].clone();
    // Replica 3 accepts the first attempt, and the other two reject it.
    script.reply_majority(promised(), Some(&base));
    let first = script.last().mutation.clone();
    let both = letters(&script);
    assert_eq!(decode(&first).value, Some(&both[..]));
    script.preempt(1);
    script.preempt(2);
    script.reply(3, ReplyKind::Accepted, None);
    // The first operation's deadline passes.
    script.now = script.now + CONFIG.request_timeout / 2;
    script.run_until_sent(Prepare);
    assert_unknown(&script.results[&early]);
    // The second attempt's majority has not seen the first, and no replica accepts the second.
    script.reply_majority(promised(), Some(&base));
    assert_eq!(script.last().kind, Accept);
    let second = script.last().mutation.clone();
    assert_eq!(decode(&second).value, Some(&both[..]), "the same again");
    assert!(decode(&second).version > decode(&first).version);
    (1..=3).for_each(|replica| script.preempt(replica));
    // The third majority finds the first attempt.
    script.run_until_sent(Prepare);
    script.reply(1, promised(), Some(&base));
    script.reply(3, promised(), Some(&decode(&first)));
    let third = script.last().mutation.clone();
    assert_eq!(decode(&third).value, Some(&both[..]));
    script.reply(1, ReplyKind::Accepted, None);
    script.reply(3, ReplyKind::Accepted, None);
    assert!(is_acknowledged(&script.results[&late]));
    assert_eq!(letters(&script), both, "the reply matches the stored state");
    let stats = script.coordinator.stats();
    assert_eq!((stats.slow_reads, stats.rounds, stats.round_ops, stats.retries), (1, 2, 2, 2));
}

#[test]
fn unapplied_change_is_in_no_later_try() {
    let mut script = Script::new(3);
    let (early, late) = two_in_a_round(&mut script);
    // No replica promises before the first operation's deadline.
    (1..=3).for_each(|replica| script.preempt(replica));
    script.now = script.now + CONFIG.request_timeout / 2;
    script.run_until_sent(Prepare);
    let result = &script.results[&early];
    assert!(matches!(result, OpResult::Done(Outcome::NotApplied(_))), "{result:?}");
    let base = record(b"k", b"x", 5);
    script.reply_majority(promised(), Some(&base));
    let computed_values = script.computed_values[&late].clone();
    assert_eq!(computed_values.len(), 2, "x and its own letter");
    assert_eq!(script.last().record().value, Some(&computed_values[..]));
    assert_eq!(script.coordinator.stats().retries, 1, "first attempts do not count");
}

/// Makes two replicas without a record promise and accept.
fn promise_and_accept(script: &mut Script) {
    script.reply_majority(promised(), None);
    script.reply_majority(ReplyKind::Accepted, None);
}

/// If all results shared a version, a compare-and-set on an earlier result would overwrite the
/// later ones.
#[test]
fn results_of_one_round_have_rising_versions() {
    let mut script = Script::new(3);
    let between = script.begin(b"k", Level::Linearizable, OpKind::Read);
    let [before, first] = [(); 2].map(|()| script.begin(b"k", Level::Linearizable, OpKind::Rmw));
    // The replicas disagree on the read, so it joins the operations queued for the next round.
    script.sent.swap(0, 1);
    script.reply(1, script::found(), None);
    script.reply(2, script::found(), Some(&record(b"k", b"x", 5)));
    script.sent.swap(0, 1);
    let second = script.begin(b"k", Level::Linearizable, OpKind::Rmw);
    promise_and_accept(&mut script);
    promise_and_accept(&mut script);
    let written = |op| match script.results[&op] {
        OpResult::Done(Outcome::Acknowledged { version, .. }) => version,
        ref end => panic!("{end:?}"),
    };
    assert_eq!(script.coordinator.stats().rounds, 2);
    assert!(written(before) < written(first));
    assert!(written(first) < written(second));
    assert_eq!(written(second), script.last().record().version);
    assert_eq!(decode(&script.records[&between]).version, written(first));
}

/// Another node's record lies among the versions that the round reserved for its results.
#[test]
fn round_retries_when_reserved_versions_overlap() {
    let mut script = Script::new(3);
    two_in_a_round(&mut script);
    let ballot = script.last().record().version;
    let version = Version { timestamp: Timestamp(ballot.timestamp.0 - 1), node: NodeId(2) };
    let base = Mutation { version, ..record(b"k", b"x", 5) };
    script.reply_majority(promised(), Some(&base));
    assert!(script.computed_values.is_empty());
    script.run_until_sent(Prepare);
    script.reply_majority(promised(), Some(&base));
    assert_eq!(script.computed_values.len(), 2);
}
