//! Tests of windows, and of timeouts on slow links.

use std::time::Duration;

use super::script::Script;
use super::*;
use crate::wire::message::Reply;

const STEP: Duration = Duration::from_millis(100);

/// Lets time pass while the link with `node` delivers bytes.
fn transfer(script: &mut Script, node: u16, time: Duration) {
    for _ in 0..time.as_millis() / STEP.as_millis() {
        script.coordinator.on_link_moved(script.now().at, NodeId(node));
        script.run_for(STEP);
    }
}

/// Fills the window of a link, and returns its acknowledgement.
fn fill(script: &mut Script, node: u16) -> Reply {
    let mark = script.coordinator.on_sent(script.now().at, (NodeId(node), 0), 64 << 20);
    Reply::new(mark.unwrap().id, ReplyKind::Clock)
}

#[test]
fn write_waits_only_while_its_link_moves() {
    let mut script = Script::new(3);
    let op = script.begin(b"k", Level::Quorum, write_op(b"k", b"v"));
    transfer(&mut script, 2, TRANSIT_MAX);
    assert_eq!(script.results.get(&op), None);
    transfer(&mut script, 9, Duration::from_secs(5));
    assert_unknown(&script.results[&op]);
}

#[test]
fn interruption_after_a_slow_link_is_outlasted() {
    let (mut script, quorum_timeout) = (Script::new(3), Duration::from_secs(20));
    script.coordinator.set_timeouts(Duration::from_secs(1), quorum_timeout);
    let op = script.begin(b"k", Level::Quorum, write_op(b"k", b"v"));
    transfer(&mut script, 2, quorum_timeout);
    script.disconnect(2);
    script.run_for(quorum_timeout * 3 / 4);
    assert_eq!(script.results.get(&op), None);
    script.run_for(quorum_timeout / 2);
    assert_unknown(&script.results[&op]);
}

#[test]
fn stalled_slow_link_causes_no_catch_up() {
    let mut script = Script::new(3);
    script.begin(b"k", Level::Quorum, write_op(b"k", b"v"));
    script.reply_majority(WRITTEN, None);
    transfer(&mut script, 3, STEP);
    script.run_for(Duration::from_secs(4));
    assert_eq!(script.lag(3), None);
    script.run_for(Duration::from_secs(2));
    assert_eq!(script.lag(3), Some(1));
}

#[test]
fn stuck_write_ends_although_its_link_moves() {
    let mut script = Script::new(3);
    let op = script.begin(b"k", Level::Quorum, write_op(b"k", b"v"));
    transfer(&mut script, 2, 2 * TRANSIT_MAX);
    assert_unknown(&script.results[&op]);
}

#[test]
fn windows_hold_requests_until_bytes_are_acknowledged() {
    let mut script = Script::new(3);
    let acknowledgement = fill(&mut script, 2);
    assert!(!script.coordinator.is_window_full(), "a quorum does not need the slowest peer");
    fill(&mut script, 3);
    assert!(script.coordinator.is_window_full());
    script.coordinator.on_reply(script.now(), NodeId(2), acknowledgement, None);
    assert!(!script.coordinator.is_window_full());
}

#[test]
fn backlog_is_known_before_any_report() {
    let mut script = Script::new(3);
    let has_backlog =
        |it: &Script| [2, 3].map(|node| it.coordinator.has_backlog(it.now().at, NodeId(node)));
    let acknowledgement = fill(&mut script, 2);
    assert_eq!(has_backlog(&script), [true, false]);
    script.coordinator.on_reply(script.now(), NodeId(2), acknowledgement, None);
    transfer(&mut script, 3, STEP);
    assert_eq!(has_backlog(&script), [false, true]);
}

#[test]
fn only_messages_hold_back_messages() {
    let mut script = Script::new(3);
    fill(&mut script, 2);
    assert!(!script.coordinator.has_message_backlog(script.now().at));
    script.coordinator.on_messages_sent((NodeId(2), 0), 64 << 20);
    let reply = fill(&mut script, 2);
    assert!(script.coordinator.has_message_backlog(script.now().at));
    script.coordinator.on_reply(script.now(), NodeId(2), reply, None);
    assert!(!script.coordinator.has_message_backlog(script.now().at));
}

#[test]
fn silent_or_lost_peer_holds_no_request() {
    for is_lost in [false, true] {
        let mut script = Script::new(3);
        (2..=3).for_each(|node| _ = fill(&mut script, node));
        if is_lost {
            script.disconnect(3);
        } else {
            script.run_for(Duration::from_secs(1));
        }
        assert!(!script.coordinator.is_window_full());
    }
}

#[test]
fn only_lasting_partial_frames_are_reported() {
    let mut stream = SlowStream::default();
    let reads =
        [(0, true), (1, false), (500, true), (510, true), (530, true), (540, true), (560, false)];
    let reports = reads.map(|(millis, is_partial)| {
        stream.on_read(crate::Instant::ZERO + Duration::from_millis(millis), is_partial)
    });
    assert_eq!(reports, [false, false, false, false, true, false, true]);
}

#[test]
fn peer_lags_only_behind_a_faster_one() {
    let mut script = Script::new(3);
    let is_lagging = |it: &Script| it.coordinator.is_lagging(it.now().at, NodeId(3));
    let marks = Vec::from_iter((0..10).map(|_| [3, 2].map(|node| fill(&mut script, node))));
    transfer(&mut script, 3, Duration::from_secs(2));
    assert!(!is_lagging(&script));
    script.coordinator.on_reply(script.now(), NodeId(2), marks[9][1], None);
    assert!(is_lagging(&script));
    script.run_for(STEP);
    script.coordinator.on_reply(script.now(), NodeId(3), marks[5][0], None);
    assert!(!is_lagging(&script));
}

#[test]
fn peer_lags_beside_an_idle_link() {
    for (backlogged, bytes, expected) in [
        (&[3][..], 256 << 10, [false, true, true]),
        (&[3], 64 << 20, [false, false, true]),
        (&[3, 2], 256 << 10, [false; 3]),
    ] {
        let mut script = Script::new(3);
        for node in backlogged {
            script.coordinator.on_sent(script.now().at, (NodeId(*node), 0), bytes);
        }
        let lags = [2, 2, 7].map(|seconds| {
            transfer(&mut script, 3, Duration::from_secs(seconds));
            script.coordinator.is_lagging(script.now().at, NodeId(3))
        });
        assert_eq!(lags, expected);
    }
}

/// Connections that share a bottleneck take turns, and one of them can stall for seconds.
#[test]
fn stalled_peer_keeps_up_with_a_busy_link() {
    let mut script = Script::new(3);
    fill(&mut script, 3);
    for _ in 0..12 {
        let mark = fill(&mut script, 2);
        transfer(&mut script, 3, Duration::from_millis(500));
        script.coordinator.on_reply(script.now(), NodeId(2), mark, None);
        assert!(!script.coordinator.is_lagging(script.now().at, NodeId(3)));
    }
}

/// Returns a coordinator whose link to node 3 has seconds of backlog.
fn with_saturated_link() -> Script {
    let mut script = Script::new(3);
    let marks = Vec::from_iter((0..20).map(|_| [3, 2].map(|node| fill(&mut script, node))));
    script.coordinator.on_reply(script.now(), NodeId(2), marks[19][1], None);
    transfer(&mut script, 3, 2 * STEP);
    assert_eq!(script.coordinator.saturated_peers(script.now().at, script.now().at), []);
    transfer(&mut script, 3, STEP);
    script
}

#[test]
fn saturated_peer_gets_writes_through_catch_up() {
    let mut script = with_saturated_link();
    let op = script.begin(b"k", Level::Quorum, write_op(b"k", b"v"));
    script.assert_sent(Write, &[1, 2]);
    script.reply_majority(WRITTEN, None);
    assert!(script.results.contains_key(&op));
    assert_eq!(script.lag(3), Some(1));
    script.begin(b"k", Level::All, write_op(b"k", b"v"));
    script.assert_sent(Write, &[3, 1, 2]);
}

#[test]
fn saturated_peer_is_told_during_its_catch_up() {
    let mut script = with_saturated_link();
    let is_told = |it: &mut Script| it.coordinator.poll_feeding(it.now().at, NodeId(3));
    assert!(!is_told(&mut script));
    script.begin(b"k", Level::Quorum, write_op(b"k", b"v"));
    script.reply_majority(WRITTEN, None);
    assert_eq!([is_told(&mut script), is_told(&mut script)], [true, false]);
    transfer(&mut script, 3, 3 * STEP);
    assert!(is_told(&mut script));
    script.reply(3, WRITTEN, None);
    transfer(&mut script, 3, 3 * STEP);
    assert!(!is_told(&mut script));
}

#[test]
fn saturated_peer_gets_writes_that_need_it() {
    let faults: [fn(&mut Script); 3] = [
        |it| it.disconnect(2),
        |it| it.refuse(2, Reason::DiskFull),
        |it| transfer(it, 3, 3 * STEP),
    ];
    for fault in faults {
        let mut script = with_saturated_link();
        let op = script.begin(b"k", Level::Quorum, write_op(b"k", b"v"));
        script.reply(1, WRITTEN, None);
        fault(&mut script);
        script.run_for(STEP / 5);
        script.assert_sent(Write, &[3]);
        script.reply(3, WRITTEN, None);
        assert!(script.results.contains_key(&op));
    }
}

#[test]
fn windows_shrink_while_they_drain_slowly() {
    for (steps, is_full) in [(1, false), (3, true)] {
        let mut script = Script::new(3);
        let marks = [2, 3].map(|node| (NodeId(node), fill(&mut script, node)));
        transfer(&mut script, 2, STEP * steps);
        for (node, mark) in marks {
            script.coordinator.on_sent(script.now().at, (node, 0), 1 << 20);
            script.coordinator.on_reply(script.now(), node, mark, None);
        }
        assert_eq!(script.coordinator.is_window_full(), is_full);
    }
}

#[test]
fn rejected_write_is_resent_alone() {
    let mut script = Script::new(3);
    let ids = [b"a", b"b", b"c"].map(|key| {
        script.begin(key, Level::Quorum, write_op(key, b"v"));
        script.reply_majority(WRITTEN, None);
        script.last().id
    });
    script.reply_to(3, ids[1], ReplyKind::Refused { epoch: 0, reason: Reason::Failed }, None);
    script.run_until_sent(Repair);
    script.assert_sent(Repair, &[3]);
    assert_eq!((script.last().record().key, script.coordinator.stats().hints_sent), (&b"b"[..], 1));
    script.reply(3, WRITTEN, None);
    assert_eq!(script.lag(3), None);
}

#[test]
fn unconfirmed_write_is_resent_alone() {
    let mut script = Script::new(3);
    for key in [b"a", b"b"] {
        script.begin(key, Level::Quorum, write_op(key, b"v"));
        script.reply_majority(WRITTEN, None);
        script.run_for(STEP);
    }
    script.run_until_sent(Repair);
    assert_eq!((script.last().record().key, script.coordinator.stats().hints_sent), (&b"a"[..], 1));
}
