//! Operations that are decided before every replica has answered.

use std::time::Duration;

use super::script::{Script, found, record};
use super::*;
use crate::model::{Timestamp, Version};

fn write(script: &mut Script, value: &[u8]) -> OpId {
    script.begin(b"k", Level::Quorum, write_op(b"k", value))
}

/// A stalled replica delays no write and catches up completely when it resumes.
#[test]
#[ignore = "slow"]
fn paused_replica_delays_nothing_and_catches_up() {
    const WRITE_COUNT: usize = 100_000;
    let mut script = Script::new(3);
    let (mut count_max, mut bytes_max) = (0, 0);
    for number in 0..WRITE_COUNT {
        let op = write(&mut script, &[7; 100]);
        count_max = count_max.max(script.coordinator.op_count());
        bytes_max = bytes_max.max(script.coordinator.op_bytes());
        let id = script.last().id;
        script.reply_to(1, id, WRITTEN, None);
        script.reply_to(2, id, WRITTEN, None);
        assert!(is_acknowledged(&script.results[&op]), "{number}: {:?}", script.results[&op]);
        // 50,000 writes per second, each with a timeout of one second.
        script.run_for(Duration::from_micros(20));
        script.sent.clear();
    }
    assert!(count_max <= 1 + LogSlice::COUNT_MAX, "{count_max} operations in flight");
    assert!(bytes_max <= 1_000, "{bytes_max} bytes in flight");
    // The replica resumes and confirms every write that it receives.
    let mut resent = 0;
    while script.lag(3).is_some() {
        for repair in std::mem::take(&mut script.sent).iter().filter(|it| it.kind == Repair) {
            resent += 1;
            script.reply_to(3, repair.id, WRITTEN, None);
        }
        script.run_for(Duration::from_millis(1));
    }
    script.run_for(CONFIG.request_timeout * 2);
    assert_eq!((script.lag(3), script.logged.len()), (None, WRITE_COUNT));
    assert!(resent >= WRITE_COUNT - 128, "{resent} of {WRITE_COUNT} were resent");
}

/// A write that is confirmed late is not missed, but a rejected one is.
#[test]
fn refused_write_is_missed_but_late_is_not() {
    let mut script = Script::new(3);
    let op = write(&mut script, b"one");
    let id = script.last().id;
    script.reply_majority(WRITTEN, None);
    assert!(is_acknowledged(&script.results[&op]));
    assert_eq!((script.coordinator.op_count(), script.coordinator.op_bytes()), (0, 0));
    script.reply_to(3, id, WRITTEN, None);
    script.run_for(CONFIG.request_timeout * 2);
    assert_eq!(script.lag(3), None);

    for reason in [Reason::Epoch, Reason::DiskFull] {
        let mut script = Script::new(3);
        write(&mut script, b"one");
        script.reply_majority(WRITTEN, None);
        script.refuse(3, reason);
        assert_eq!(script.lag(3), Some(1), "{reason:?}");
    }
}

/// A write counts as missed if its deadline passes or its peer is lost before confirmation.
#[test]
fn unconfirmed_write_counts_as_missed() {
    for is_lost in [false, true] {
        let mut script = Script::new(3);
        for value in [b"one", b"two"] {
            write(&mut script, value);
            script.reply_majority(WRITTEN, None);
            if value == b"one" {
                script.reply(3, WRITTEN, None);
            }
        }
        assert_eq!(script.lag(3), None);
        let id = script.last().id;
        if is_lost {
            script.disconnect(3);
        } else {
            script.run_for(CONFIG.request_timeout);
        }
        assert_eq!(script.lag(3), Some(2), "catch-up starts at the second write");
        // Later replies are ignored.
        script.reply_to(3, id, WRITTEN, None);
        assert_eq!(script.lag(3), Some(2));
    }
}

/// A replica that returns an older record after the read is decided is repaired.
#[test]
fn late_stale_answer_triggers_read_repair() {
    let mut script = Script::new(3);
    let op = script.begin_hedged(b"k");
    let id = script.last().id;
    let (new, old) = (record(b"k", b"new", 9), record(b"k", b"old", 5));
    script.reply_majority(found(), Some(&new));
    assert_eq!(script.results[&op], text("new"));
    assert_eq!((script.coordinator.op_count(), script.coordinator.op_bytes()), (0, 0));
    script.reply_to(3, id, found(), Some(&old));
    script.assert_sent(Repair, &[3]);
    assert_eq!(script.last().record(), new);
}

#[test]
fn late_newer_reply_repairs_other_replicas() {
    let mut script = Script::new(3);
    script.begin_hedged(b"k");
    let id = script.last().id;
    let old = record(b"k", b"old", 5);
    script.reply_majority(found(), Some(&old));
    script.reply_to(3, id, found(), Some(&record(b"k", b"new", 9)));
    script.assert_sent(Repair, &[1, 2]);
}

#[test]
fn in_flight_operations_are_bounded_in_bytes() {
    let mut script = Script::new(3);
    let value = vec![7; CONFIG.op_bytes_max / 4];
    let ops: Vec<OpId> = (0..5).map(|_| write(&mut script, &value)).collect();
    let refused = not_applied(OpError::Overloaded);
    assert_eq!(script.results.get(&ops[2]), None);
    assert_eq!(script.results.get(&ops[3]), Some(&refused));
    assert_eq!(script.results.get(&ops[4]), Some(&refused));
    assert!(script.coordinator.op_bytes() <= CONFIG.op_bytes_max);
    // Records in replies also count.
    script.run_for(CONFIG.request_timeout);
    assert_eq!(script.coordinator.op_bytes(), 0);
    let read = script.begin(b"k", Level::All, OpKind::Read);
    let large = vec![7; CONFIG.op_bytes_max];
    script.reply(1, found(), Some(&record(b"k", &large, 5)));
    let other = script.begin(b"other", Level::One, OpKind::Read);
    assert_eq!(script.results.get(&other), Some(&refused));
    script.run_for(CONFIG.request_timeout);
    assert!(script.results.contains_key(&read));
    assert_eq!(script.coordinator.op_bytes(), 0);
    let alone = write(&mut script, &large);
    assert_eq!(script.results.get(&alone), None, "a sole operation may exceed the limit");
}

/// Runs a read that two matching replies decide. Returns its request ID.
fn decided_read(script: &mut Script, key: &[u8], value: &[u8]) -> u64 {
    let op = script.begin(key, Level::Quorum, OpKind::Read);
    // A replica that becomes reachable is sent the read at once.
    script.set_reachable(&[1, 2]);
    script.set_reachable(&[1, 2, 3]);
    let (id, new) = (script.last().id, record(key, value, 9));
    script.reply_to(1, id, found(), Some(&new));
    script.reply_to(2, id, found(), Some(&new));
    assert_eq!(script.results[&op], OpResult::Value(Some(value.to_vec())));
    id
}

/// Returns true if the coordinator repairs the third replica after it returns an older record.
fn is_repaired(script: &mut Script, key: &[u8], id: u64) -> bool {
    let before = script.sent.len();
    script.reply_to(3, id, found(), Some(&record(key, b"old", 5)));
    script.sent.len() > before
}

#[test]
fn excess_decided_reads_skip_repair_oldest_first() {
    let mut script = Script::new(3);
    let ids: Vec<u64> = (0..1_025).map(|_| decided_read(&mut script, b"k", b"new")).collect();
    assert!(!is_repaired(&mut script, b"k", ids[0]));
    assert!(is_repaired(&mut script, b"k", ids[1]));
    assert!(is_repaired(&mut script, b"k", ids[1_024]));
    assert!(!is_repaired(&mut script, b"k", ids[1_024]), "once");
    assert_eq!(script.coordinator.stats().read_repairs, 2);
}

#[test]
fn decided_reads_are_bounded_in_bytes() {
    for (bytes, is_first_kept) in [(400 << 10, true), (600 << 10, false)] {
        let mut script = Script::new(3);
        let value = vec![7; bytes];
        let first = decided_read(&mut script, b"k", &value);
        let second = decided_read(&mut script, b"l", &value);
        assert_eq!(is_repaired(&mut script, b"k", first), is_first_kept, "{bytes}");
        assert!(is_repaired(&mut script, b"l", second), "{bytes}");
    }
}

#[test]
fn read_repair_lasts_until_the_deadline() {
    let mut script = Script::new(3);
    let early = decided_read(&mut script, b"k", b"new");
    script.run_for(CONFIG.request_timeout / 2);
    let late = decided_read(&mut script, b"k", b"new");
    script.run_for(CONFIG.request_timeout / 2);
    // This read sets a timer, so that the coordinator learns the time.
    script.begin(b"k", Level::Quorum, OpKind::Read);
    script.run_for(CONFIG.request_timeout / 4);
    script.coordinator.handle_timeout(script.now());
    assert!(!is_repaired(&mut script, b"k", early));
    assert!(is_repaired(&mut script, b"k", late));
}

/// Each late replica of a read at level `one` is repaired.
#[test]
fn read_at_one_repairs_each_late_replica() {
    let mut script = Script::new(3);
    let mut view = View::clone(script.coordinator.view().unwrap());
    view.serves_reads = false;
    script.coordinator.on_view(script.now(), view);
    let op = script.begin(b"k", Level::One, OpKind::Read);
    script.assert_sent(Read, &[2]);
    script.run_until_sent(Read);
    let id = script.last().id;
    script.reply_to(2, id, found(), Some(&record(b"k", b"new", 9)));
    assert_eq!(script.results[&op], text("new"));
    for late in [1, 3] {
        script.reply_to(late, id, found(), Some(&record(b"k", b"old", 5)));
        script.assert_sent(Repair, &[late]);
    }
}

#[test]
fn empty_read_is_not_retained() {
    let mut script = Script::new(3);
    let op = script.begin_hedged(b"k");
    let id = script.last().id;
    script.reply_majority(found(), None);
    assert_eq!(script.results[&op], OpResult::Value(None));
    script.coordinator.handle_timeout(script.now());
    assert!(!is_repaired(&mut script, b"k", id));
}

/// A late preemption advances the clock.
#[test]
fn late_preemption_advances_the_clock() {
    let mut script = Script::new(3);
    write(&mut script, b"one");
    let id = script.last().id;
    script.reply_majority(WRITTEN, None);
    let larger = Timestamp::from_wall(script.now().wall + CONFIG.drift_max);
    let by = Version { timestamp: larger, node: NodeId(9) };
    script.reply_to(3, id, ReplyKind::Preempted { by }, None);
    assert_eq!(script.lag(3), Some(1), "it does not hold it");
    assert_eq!(script.coordinator.clock_mut().latest(), larger);
}
