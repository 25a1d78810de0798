use gridkv_cluster::Version;
use gridkv_cluster::quorum::Level;

use super::*;
use crate::history::OldValue;

fn operation(
    kind: OpKind,
    value: &str,
    from: u64,
    to: Option<u64>,
    outcome: OpOutcome,
) -> Operation {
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
        completed_at: to.map(Instant::from_nanos),
        old_value: None,
        outcome,
    }
}

fn write(value: &str, from: u64, to: u64) -> Operation {
    operation(OpKind::Write, value, from, Some(to), OpOutcome::Acknowledged(None))
}

fn unknown_write(value: &str, from: u64) -> Operation {
    operation(OpKind::Write, value, from, None, OpOutcome::Unknown)
}

fn read(value: Option<&str>, from: u64, to: u64) -> Operation {
    let value = value.map(|it| it.as_bytes().to_vec());
    operation(OpKind::Read, "", from, Some(to), OpOutcome::Found(Some((Version::ZERO, value))))
}

fn update(kind: OpKind, value: &str, before: Option<&str>, from: u64, to: u64) -> Operation {
    let before = Some(OldValue::Exactly(before.map(|it| it.as_bytes().to_vec())));
    let outcome = OpOutcome::Acknowledged(None);
    Operation { old_value: before, ..operation(kind, value, from, Some(to), outcome) }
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
        operation(OpKind::Delete, "", 12, Some(13), OpOutcome::Acknowledged(None)),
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
    let refused = operation(OpKind::Write, "a,", 0, Some(1), OpOutcome::NotApplied);
    assert!(matches!(verdict(&[refused, read(Some("a,"), 2, 3)]), Verdict::Violation(_)));
}

/// Two increments must not both read the same value.
#[test]
fn lost_update_is_not_linearizable() {
    let history = [
        update(OpKind::Increment, "", None, 0, 10),
        update(OpKind::Increment, "", None, 1, 11),
        read(Some("1"), 20, 21),
    ];
    assert!(matches!(verdict(&history), Verdict::Violation(_)));
    let history = [
        update(OpKind::Increment, "", None, 0, 10),
        update(OpKind::Increment, "", Some("1"), 1, 11),
        read(Some("2"), 20, 21),
    ];
    assert_eq!(verdict(&history), Verdict::Linearizable);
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
    let at = Instant::from_nanos(from_ms * 1_000_000);
    let completed = Some(at + Duration::from_millis(1));
    Operation { expires_at, invoked_at: at, completed_at: completed, ..write(value, 0, 0) }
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
    let absent = [
        expiring_write("a,", 0),
        update(OpKind::SetIfAbsent, "b,", None, 900_000_000, 901_000_000),
        read_at(Some("b,"), 3_000),
    ];
    assert_eq!(verdict(&absent), Verdict::Linearizable, "the new value has no expiry");
}
