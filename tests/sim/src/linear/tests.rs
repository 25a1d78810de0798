use gridkv_cluster::Version;
use gridkv_cluster::quorum::Level;

use super::*;
use crate::workloads::history::OldValue;

/// Returns an acknowledged operation.
fn operation(kind: OpKind, value: &str, from: u64, to: u64) -> Operation {
    Operation {
        client: 0,
        node: 0,
        key: 0,
        kind,
        level: Level::Linearizable,
        quorum: 2,
        value: value.as_bytes().to_vec(),
        expected: None,
        expires_at: None,
        invoked_at: Instant::from_nanos(from),
        completed_at: Some(Instant::from_nanos(to)),
        old_value: None,
        outcome: OpOutcome::Acknowledged(None),
    }
}

fn write(value: &str, from: u64, to: u64) -> Operation {
    operation(OpKind::Write, value, from, to)
}

fn unknown_write(value: &str, from: u64) -> Operation {
    Operation { completed_at: None, outcome: OpOutcome::Unknown, ..write(value, from, from) }
}

fn read(value: Option<&str>, from: u64, to: u64) -> Operation {
    let outcome = OpOutcome::Found(Some((Version::ZERO, value.map(Vec::from))));
    Operation { outcome, ..operation(OpKind::Read, "", from, to) }
}

fn update(kind: OpKind, value: &str, before: Option<&str>, from: u64, to: u64) -> Operation {
    let old_value = Some(OldValue::Exactly(before.map(Vec::from)));
    Operation { old_value, ..operation(kind, value, from, to) }
}

fn verdict(operations: &[Operation]) -> Verdict {
    check(&operations.iter().collect::<Vec<_>>(), Some(Duration::from_millis(500)))
}

#[test]
fn sequential_history_is_linearizable() {
    let history = [
        read(None, 0, 1),
        write("a,", 2, 3),
        read(Some("a,"), 4, 5),
        update(OpKind::Append, "b,", Some("a,"), 6, 7),
        read(Some("a,b,"), 8, 9),
        update(OpKind::SetIfAbsent, "c,", Some("a,b,"), 10, 11),
        operation(OpKind::Delete, "", 12, 13),
        update(OpKind::SetIfAbsent, "d,", None, 14, 15),
        read(Some("d,"), 16, 17),
    ];
    assert_eq!(verdict(&history), Verdict::Linearizable);
}

#[test]
fn stale_read_is_not_linearizable() {
    let history = [write("a,", 0, 1), write("b,", 2, 3), read(Some("a,"), 4, 5)];
    assert!(matches!(verdict(&history), Verdict::Violation(_)));
    let early = [write("a,", 0, 1), write("b,", 2, 6), read(Some("a,"), 4, 5)];
    assert_eq!(verdict(&early), Verdict::Linearizable, "they overlap");
}

#[test]
fn reads_are_monotonic() {
    let history =
        [write("a,", 0, 1), write("b,", 2, 20), read(Some("b,"), 3, 4), read(Some("a,"), 5, 6)];
    assert!(matches!(verdict(&history), Verdict::Violation(_)));
}

#[test]
fn unknown_operation_applies_late_or_never() {
    let never = [write("a,", 0, 1), unknown_write("b,", 2), read(Some("a,"), 4, 5)];
    assert_eq!(verdict(&never), Verdict::Linearizable);
    let late = [
        write("a,", 0, 1),
        unknown_write("b,", 2),
        read(Some("a,"), 4, 5),
        write("c,", 6, 7),
        read(Some("b,"), 8, 9),
    ];
    assert_eq!(verdict(&late), Verdict::Linearizable);
    let twice = [
        unknown_write("b,", 2),
        read(Some("b,"), 3, 4),
        write("c,", 6, 7),
        read(Some("c,"), 8, 9),
        read(Some("b,"), 10, 11),
    ];
    assert!(matches!(verdict(&twice), Verdict::Violation(_)));
    let before_its_call = [read(Some("b,"), 0, 1), unknown_write("b,", 2)];
    assert!(matches!(verdict(&before_its_call), Verdict::Violation(_)));
}

#[test]
fn unapplied_operation_is_not_seen() {
    let refused = Operation { outcome: OpOutcome::NotApplied, ..write("a,", 0, 1) };
    assert!(matches!(verdict(&[refused, read(Some("a,"), 2, 3)]), Verdict::Violation(_)));
}

/// Two increments must not both read the same value.
#[test]
fn lost_update_is_not_linearizable() {
    let increment = |before, from| update(OpKind::Increment, "", before, from, from + 10);
    let lost = [increment(None, 0), increment(None, 1), read(Some("1"), 20, 21)];
    assert!(matches!(verdict(&lost), Verdict::Violation(_)));
    let kept = [increment(None, 0), increment(Some("1"), 1), read(Some("2"), 20, 21)];
    assert_eq!(verdict(&kept), Verdict::Linearizable);
}

#[test]
fn long_history_of_many_clients_is_decided() {
    let mut history = Vec::new();
    let mut count = 0;
    for round in 0..200 {
        let start = round * 100;
        for _ in 0..8 {
            let before = (count > 0).then(|| count.to_string());
            history.push(update(OpKind::Increment, "", before.as_deref(), start, start + 50));
            count += 1;
        }
    }
    assert_eq!(verdict(&history), Verdict::Linearizable);
    history[800].old_value = history[799].old_value.clone();
    assert!(matches!(verdict(&history), Verdict::Violation(_)));
}

/// Returns a 1 ms write of a value that expires one second after the start of the run.
fn expiring_write(value: &str, from_ms: u64) -> Operation {
    let expires_at = Some(WallTime::from_millis(WALL_START + 1_000));
    Operation { expires_at, ..write(value, from_ms * 1_000_000, (from_ms + 1) * 1_000_000) }
}

fn read_at(value: Option<&str>, from_ms: u64) -> Operation {
    read(value, from_ms * 1_000_000, (from_ms + 1) * 1_000_000)
}

#[test]
fn key_expires_once_within_the_drift() {
    let early = [expiring_write("a,", 0), read_at(None, 400)];
    assert!(matches!(verdict(&early), Verdict::Violation(_)));
    let in_time = [expiring_write("a,", 0), read_at(Some("a,"), 400), read_at(None, 600)];
    assert_eq!(verdict(&in_time), Verdict::Linearizable);
    let late = [expiring_write("a,", 0), read_at(Some("a,"), 1_499)];
    assert_eq!(verdict(&late), Verdict::Linearizable);
    let too_late = [expiring_write("a,", 0), read_at(Some("a,"), 1_501)];
    assert!(matches!(verdict(&too_late), Verdict::Violation(_)));
    let again = [expiring_write("a,", 0), read_at(None, 600), read_at(Some("a,"), 700)];
    assert!(matches!(verdict(&again), Verdict::Violation(_)));
    let unseen = [expiring_write("a,", 0), write("b,", 2_000_000_000, 2_000_000_001)];
    assert_eq!(verdict(&unseen), Verdict::Linearizable);
    let set_if_absent = update(OpKind::SetIfAbsent, "b,", None, 900_000_000, 901_000_000);
    let absent = [expiring_write("a,", 0), set_if_absent, read_at(Some("b,"), 3_000)];
    assert_eq!(verdict(&absent), Verdict::Linearizable, "the new value has no expiry");
}
