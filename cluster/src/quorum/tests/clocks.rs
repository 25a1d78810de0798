//! Tests of a coordinator that has not sampled the other clocks yet, or whose own clock is wrong.

use std::time::Duration;

use super::script::Script;
use super::*;
use crate::model::Timestamp;
use crate::topology::Change;

fn clock_error(script: &Script) -> Option<OpError> {
    script.coordinator.clock_error(script.now())
}

fn put() -> OpKind {
    write_op(b"k", b"v")
}

/// Returns the clock requests sent since the last call, as node and request ID.
fn take_clock_queries(script: &mut Script) -> Vec<(NodeId, u64)> {
    std::mem::take(&mut script.clock_queries)
}

#[test]
fn versions_wait_for_a_majority_of_clocks() {
    let mut script = Script::without_clock_replies(5);
    let queries = take_clock_queries(&mut script);
    assert_eq!(queries.len(), 4, "the first view triggers the queries");
    let write = script.begin(b"k", Level::Quorum, put());
    let read = script.begin(b"k", Level::Quorum, OpKind::Read);
    assert!(script.sent.is_empty(), "later operations queue behind the write");
    let wall = script.now().wall;
    script.reply_clock(queries[0].0, queries[0].1, wall);
    assert!(script.sent.is_empty(), "two of five");
    script.reply_clock(queries[1].0, queries[1].1, wall);
    let kinds: Vec<_> = script.sent.iter().map(|sent| sent.kind).collect();
    assert_eq!(kinds, [Write, Read]);
    assert!([write, read].iter().all(|op| !script.results.contains_key(op)));
}

#[test]
fn timeout_waiting_for_clocks_is_not_applied() {
    let mut script = Script::without_clock_replies(3);
    let ops = [script.begin(b"k", Level::One, put()), script.begin(b"k", Level::Quorum, put())];
    script.run_for(CONFIG.request_timeout * 2);
    for op in ops {
        assert_eq!(script.results[&op], not_applied(OpError::ClocksUnheard));
    }
    assert!(script.sent.is_empty());
    assert!(take_clock_queries(&mut script).len() > 10, "the queries are retried");
    // A read needs no version.
    script.begin(b"k", Level::Quorum, OpKind::Read);
    assert_eq!(script.last().kind, Read);
}

/// The clock was set wrong while the node was down. No replica may see a version from it.
#[test]
fn clock_ahead_from_start_gives_no_version() {
    let mut script = Script::without_clock_replies(3);
    let write = script.begin(b"k", Level::One, put());
    let ahead = Duration::from_secs(600);
    for (node, request) in take_clock_queries(&mut script) {
        script.reply_clock(node, request, script.now().wall - ahead);
    }
    assert_eq!(script.results[&write], not_applied(OpError::ClockAhead));
    let read = script.begin(b"k", Level::One, OpKind::Read);
    script.reply(1, script::found(), None);
    assert_eq!(script.results[&read], OpResult::Value(None));
    assert!(script.coordinator.clock_mut().latest().wall() < script.now().wall - ahead);
}

#[test]
fn slow_connection_does_not_inflate_round_trip() {
    let mut script = Script::without_clock_replies(3);
    script.run_for(Duration::from_millis(100));
    for _ in 0..2 {
        for (node, request) in take_clock_queries(&mut script) {
            script.reply_clock(node, request, script.now().wall);
        }
    }
    assert_eq!(script.coordinator.base_round_trip(), Duration::ZERO);
    assert_eq!(take_clock_queries(&mut script), []);
}

/// Clocks are requested again after a period without replies.
#[test]
fn clocks_are_resampled_when_idle() {
    let mut script = Script::new(3);
    script.holds_clock_queries = true;
    script.run_for(Duration::from_secs(4));
    assert_eq!(take_clock_queries(&mut script), [], "the samples are fresh");
    script.run_for(Duration::from_secs(2));
    let queries = take_clock_queries(&mut script);
    assert_eq!(queries.len(), 2);
    // The local clock has been set ahead meanwhile. The next replies reveal it, however late they
    // arrive.
    let wall = script.now().wall - Duration::from_secs(60);
    for (node, request) in queries {
        script.reply_clock(node, request, wall);
    }
    let write = script.begin(b"k", Level::Quorum, put());
    assert_eq!(script.results[&write], not_applied(OpError::ClockAhead));
}

/// Versions that are too far ahead of the clock are not issued.
#[test]
fn versions_far_ahead_are_withheld() {
    let mut script = Script::new(3);
    let far = script.now().wall + Duration::from_secs(3_600);
    script.coordinator.clock_mut().advance_past(Timestamp::from_wall(far));
    for (level, kind) in [(Level::One, put()), (Level::Quorum, put())] {
        let op = script.begin(b"k", level, kind);
        assert_eq!(script.results[&op], not_applied(OpError::VersionsAhead));
    }
    assert!(script.sent.is_empty());
}

#[test]
fn single_node_skips_the_clock_check() {
    let mut script = Script::without_clock_replies(1);
    script.begin(b"k", Level::One, put());
    script.assert_sent(Write, &[1]);
    let version = script.last().record().version;
    assert!(version.timestamp >= Timestamp::from_wall(WallTime::from_millis(1_000_000)));
}

/// The earlier process issued versions for keys that this node does not store. Its clock was ahead
/// by the allowed drift, and its versions were ahead of that by the same amount.
#[test]
fn versions_are_not_reused_after_restart() {
    let mut script = Script::restarted(3, Timestamp(1));
    let issued_before = script.now().wall + CONFIG.drift_max + CONFIG.drift_max;
    let early = script.begin(b"k", Level::Quorum, put());
    let unheard = not_applied(OpError::ClocksUnheard);
    assert_eq!(script.results[&early], unheard, "it would wait beyond its deadline");
    script.run_for(Duration::from_millis(100));
    let write = script.begin(b"k", Level::Quorum, put());
    let read = script.begin(b"k", Level::Quorum, OpKind::Read);
    assert!(script.sent.is_empty());
    script.run_for(CONFIG.drift_max * 2 - Duration::from_millis(100));
    assert_eq!(script.sent[0].kind, Write);
    let version = script.sent[0].record().version;
    assert!(version.timestamp >= Timestamp::from_wall(issued_before), "{version:?}");
    assert_eq!(script.sent[1].kind, Read);
    assert!([write, read].iter().all(|op| !script.results.contains_key(op)));
}

#[test]
fn slow_clock_issues_no_version() {
    let mut script = Script::without_clock_replies(3);
    let write = script.begin(b"k", Level::Quorum, put());
    for (node, request) in take_clock_queries(&mut script) {
        script.reply_clock(node, request, script.now().wall + CONFIG.drift_max * 2);
    }
    assert_eq!(script.results[&write], not_applied(OpError::ClockBehind));
}

/// Only the members that have not replied to a clock request are retried, after a short delay.
#[test]
fn only_unheard_clocks_are_asked_again() {
    let mut script = Script::without_clock_replies(5);
    let queries = take_clock_queries(&mut script);
    let (first, request) = queries[0];
    script.reply_clock(first, request, script.now().wall);
    script.run_for(Duration::from_millis(199));
    assert_eq!(take_clock_queries(&mut script), []);
    script.run_for(Duration::from_millis(1));
    let again = take_clock_queries(&mut script);
    assert_eq!(again.len(), 3, "only peers that have not replied");
    assert!(again.iter().all(|(node, _)| *node != first && *node != NodeId(1)));
    script.run_for(Duration::from_secs(1));
    assert_eq!(take_clock_queries(&mut script).len(), 3 * 5, "every 200 ms");
}

#[test]
fn clock_problem_is_reported() {
    let mut script = Script::without_clock_replies(3);
    assert_eq!(clock_error(&script), Some(OpError::ClocksUnheard));
    let (node, request) = take_clock_queries(&mut script)[0];
    script.reply_clock(node, request, script.now().wall);
    assert_eq!(clock_error(&script), None);

    let mut again = Script::restarted(3, Timestamp(1));
    assert_eq!(clock_error(&again), Some(OpError::ClocksUnheard), "in the quiet period");
    again.run_for(CONFIG.drift_max * 2 - Duration::from_millis(1));
    assert_eq!(clock_error(&again), Some(OpError::ClocksUnheard));
    again.run_for(Duration::from_millis(1));
    assert_eq!(clock_error(&again), None);
}

#[test]
fn versions_may_lead_by_the_allowed_drift() {
    let mut script = Script::new(3);
    let far = script.now().wall + CONFIG.drift_max;
    script.coordinator.clock_mut().advance_past(Timestamp::from_wall(far));
    assert_eq!(clock_error(&script), None);
    script.coordinator.clock_mut().advance_past(Timestamp::last_of(far));
    // The next version is a millisecond later.
    assert_eq!(clock_error(&script), Some(OpError::VersionsAhead));
}

/// Removing a member that has not replied reduces the majority that is needed.
#[test]
fn removed_members_clock_is_not_awaited() {
    let mut script = Script::without_clock_replies(4);
    let queries = take_clock_queries(&mut script);
    let write = script.begin(b"k", Level::One, put());
    script.reply_clock(queries[0].0, queries[0].1, script.now().wall);
    assert!(script.sent.is_empty(), "two of four");
    let topology = script.coordinator.view().unwrap().topology.clone();
    let fourth = Change::Remove { id: topology.members[3].id };
    script.install(topology.with(&fourth));
    assert_eq!(script.last().kind, Write, "two of three");
    assert!(!script.results.contains_key(&write));
}

/// A node may have coordinated writes to a key without being one of its replicas.
#[test]
fn restart_with_empty_stores_is_quiet_too() {
    let view = View::clone(Script::new(3).coordinator.view().unwrap());
    let mut script = Script::empty();
    script.coordinator.on_view(script.now(), View { has_restarted: true, ..view });
    script.drain();
    assert_eq!(clock_error(&script), Some(OpError::ClocksUnheard));
    script.run_for(CONFIG.drift_max * 2);
    assert_eq!(clock_error(&script), None);
}
