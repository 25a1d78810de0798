use super::*;

/// Keys 0 and 1 hold text, and key 2 is a counter.
const KEYS: KeyLayout = KeyLayout { text_count: 2, counter_count: 1 };
const SET: WriteOp = WriteOp::Set { filler_len: 10, ttl: None };

fn at(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn span(from: u64, to: u64) -> Span {
    Span { from: at(from), to: at(to) }
}

fn ledger() -> Ledger {
    Ledger::new(7, KEYS)
}

/// Returns the value that a [`SET`] with this sequence number writes.
fn value(sequence: u64) -> Option<Vec<u8>> {
    Some(WriteId { client: 7, sequence, filler_len: 10 }.value())
}

fn number(number: i64) -> Option<Vec<u8>> {
    Some(number.to_string().into_bytes())
}

/// Returns a ledger with these writes, of which the first `acknowledged_count` are acknowledged.
fn ledger_with(writes: &[(usize, WriteOp)], acknowledged_count: usize) -> Ledger {
    let mut ledger = ledger();
    for &(key, write_op) in writes {
        let _request = ledger.send(key, write_op, at(1_000));
    }
    let mut counted = 0;
    for &(_, write_op) in &writes[..acknowledged_count] {
        counted += i64::from(write_op == WriteOp::Increment);
        let reply = match write_op {
            WriteOp::Set { .. } => ok(),
            WriteOp::Delete => Value::Integer(1),
            WriteOp::Increment => Value::Integer(counted),
        };
        ledger.on_reply(&reply, at(1_100)).unwrap();
    }
    ledger
}

fn verify(ledger: &mut Ledger, values: [Option<Vec<u8>>; 3]) -> Result<CheckReport, String> {
    ledger.verify(&values, span(2_000, 2_100))
}

#[test]
fn acknowledged_write_is_expected() {
    let writes = [(0, SET), (1, SET), (0, SET), (2, WriteOp::Increment), (1, WriteOp::Delete)];
    let mut ledger = ledger_with(&writes, 5);
    let expected =
        CheckReport { key_count: 3, persistent_count: 2, db_size_max: 2, ..CheckReport::default() };
    assert_eq!(verify(&mut ledger, [value(3), None, number(1)]), Ok(expected));
    assert_eq!(verify(&mut ledger, [value(3), None, number(1)]), Ok(expected));
}

#[test]
fn lost_write_is_reported_with_expected_value() {
    for (found, fragment) in [
        (None, "holds nothing, but write 2"),
        (value(1), "holds write 1 of client 7 (10 bytes), but write 2"),
        (value(9), "holds write 9"),
    ] {
        let message = verify(&mut ledger_with(&[(0, SET), (0, SET)], 2), [found, None, None]);
        let message = message.unwrap_err();
        assert!(message.starts_with("client:7:0: ") && message.contains(fragment), "{message}");
        assert!(message.ends_with("write 2 of client 7 (10 bytes) was acknowledged"), "{message}");
    }
}

#[test]
fn resurrected_key_is_reported() {
    let mut ledger = ledger_with(&[(0, SET), (0, WriteOp::Delete)], 2);
    let message = verify(&mut ledger, [value(1), None, None]).unwrap_err();
    assert!(message.contains("but nothing was acknowledged"), "{message}");
}

#[test]
fn torn_write_is_reported() {
    let mut half = value(1);
    half.as_mut().unwrap().pop();
    let message = verify(&mut ledger_with(&[(0, SET)], 0), [half, None, None]).unwrap_err();
    assert!(message.contains("client:7:0: torn write"), "{message}");
    let message = verify(&mut ledger(), [None, None, Some(b"1x".to_vec())]).unwrap_err();
    assert!(message.contains("client:7:2: torn write: holds no number: 1x"), "{message}");
}

#[test]
fn foreign_value_is_reported() {
    let mut ledger = ledger_with(&[(0, SET), (1, SET)], 2);
    assert!(verify(&mut ledger, [value(2), value(1), None]).is_err());
    let other = WriteId { client: 8, sequence: 1, filler_len: 10 }.value();
    let message = verify(&mut ledger_with(&[(0, SET)], 1), [Some(other), None, None]).unwrap_err();
    assert!(message.contains("write 1 of client 8"), "{message}");
}

/// Any prefix of the unacknowledged writes may have been applied.
#[test]
fn unanswered_writes_allow_any_prefix() {
    let writes = [(0, SET), (0, SET), (0, WriteOp::Delete), (0, SET)];
    for (found, kept_count) in [(value(1), 0), (value(2), 1), (None, 2), (value(4), 3)] {
        let present_count = usize::from(found.is_some());
        let expected = CheckReport {
            key_count: 3,
            pending_count: 3,
            applied_count: kept_count,
            persistent_count: present_count,
            db_size_max: present_count,
        };
        let mut ledger = ledger_with(&writes, 1);
        assert_eq!(verify(&mut ledger, [found.clone(), None, None]), Ok(expected));
        // From now on, the key's value is known.
        let again = CheckReport { pending_count: 0, applied_count: 0, ..expected };
        assert_eq!(verify(&mut ledger, [found, None, None]), Ok(again));
        assert!(verify(&mut ledger, [value(5), None, None]).is_err());
    }
    let message = verify(&mut ledger_with(&writes[..3], 2), [value(1), None, None]).unwrap_err();
    let suffix = "was acknowledged, then nothing sent without an answer";
    assert!(message.ends_with(suffix), "{message}");
}

#[test]
fn counter_may_include_unacknowledged_increments() {
    let writes = [(2, WriteOp::Increment); 5];
    for (found, is_valid) in [(2, false), (3, true), (4, true), (5, true), (6, false)] {
        let message = verify(&mut ledger_with(&writes, 3), [None, None, number(found)]);
        assert_eq!(message.is_ok(), is_valid, "{found}: {message:?}");
    }
    assert!(verify(&mut ledger_with(&writes, 3), [None, None, None]).is_err());
}

#[test]
fn observed_write_is_expected() {
    let mut ledger = ledger_with(&[(0, SET), (1, SET), (0, SET), (0, SET)], 1);
    ledger.on_observed(0, 3, at(1_200));
    assert!(verify(&mut ledger.clone(), [value(1), None, None]).is_err());
    assert!(verify(&mut ledger.clone(), [value(3), value(2), None]).is_ok());
    assert!(verify(&mut ledger.clone(), [value(4), None, None]).is_ok());
    // Observing a write that is already settled has no effect.
    ledger.on_observed(0, 1, at(1_300));
    assert!(verify(&mut ledger, [value(3), None, None]).is_ok());
}

#[test]
fn replies_are_checked() {
    let mut ledger = ledger_with(&[(2, WriteOp::Increment), (2, WriteOp::Increment)], 1);
    let message = ledger.on_reply(&Value::Integer(3), at(1_100)).unwrap_err();
    assert!(message.contains("client:7:2: Increment was answered with Integer(3)"), "{message}");
    assert!(message.contains("although it held 1"), "{message}");
    let mut ledger = ledger_with(&[(0, SET), (0, WriteOp::Delete), (0, WriteOp::Delete)], 2);
    assert!(ledger.on_reply(&Value::Integer(1), at(1_100)).is_err());
    let mut ledger = ledger_with(&[(0, SET)], 0);
    assert!(ledger.on_reply(&Value::Null, at(1_100)).is_err());
}

#[test]
fn value_expires_on_time() {
    // Sent at 1.0 s, acknowledged at 1.1 s: expires between 2.0 and 2.1 s.
    let expiring = WriteOp::Set { filler_len: 10, ttl: Some(at(1_000)) };
    let check_read = |read_span: Span, found: Option<Vec<u8>>| {
        ledger_with(&[(0, SET), (0, expiring)], 2).verify(&[found, None, None], read_span)
    };
    let early = span(1_300, 1_400);
    assert!(check_read(early, value(2)).is_ok());
    assert!(check_read(early, None).is_err(), "too early");
    let around = span(1_990, 2_050);
    assert!(check_read(around, value(2)).is_ok());
    assert!(check_read(around, None).is_ok());
    let late = span(2_400, 2_500);
    assert!(check_read(late, value(2)).is_err(), "the value has expired");
    assert!(check_read(late, value(1)).is_err(), "the overwritten value must not return");
    let expected = CheckReport { key_count: 3, db_size_max: 1, ..CheckReport::default() };
    assert_eq!(check_read(late, None), Ok(expected), "it may be there, not yet collected");
}

/// A key that was deleted after it expired may not have been collected yet.
#[test]
fn expired_then_deleted_key_may_linger() {
    let expiring = WriteOp::Set { filler_len: 10, ttl: Some(at(50)) };
    let mut ledger = ledger_with(&[(0, expiring), (0, WriteOp::Delete)], 1);
    ledger.on_reply(&Value::Integer(0), at(1_100)).unwrap();
    let expected = CheckReport { key_count: 3, db_size_max: 1, ..CheckReport::default() };
    assert_eq!(verify(&mut ledger, [None, None, None]), Ok(expected));
}

#[test]
fn requests_are_encoded_as_resp() {
    let mut ledger = ledger();
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    let delete = text(ledger.send(1, WriteOp::Delete, at(0)));
    assert_eq!(delete, "*2\r\n$3\r\nDEL\r\n$10\r\nclient:7:1\r\n");
    let count = text(ledger.send(2, WriteOp::Increment, at(0)));
    assert_eq!(count, "*2\r\n$4\r\nINCR\r\n$10\r\nclient:7:2\r\n");
    let set = text(ledger.send(0, WriteOp::Set { filler_len: 0, ttl: Some(at(5)) }, at(0)));
    let expected =
        "*5\r\n$3\r\nSET\r\n$10\r\nclient:7:0\r\n$6\r\n7:3:0:\r\n$2\r\nPX\r\n$1\r\n5\r\n";
    assert_eq!(set, expected);
}
