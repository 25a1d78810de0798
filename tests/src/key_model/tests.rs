use std::time::Duration;

use super::Consistency::{Linearizable, Quorum, Standalone};
use super::*;
use crate::assert_contains;
use crate::client::{bulk, ok};

const ALL: [Consistency; 3] = [Quorum, Linearizable, Standalone];
const NOTHING: Value = Value::Null;
const DELETE: Op = Op::Delete;
const INCR: Op = Op::Increment(1);

fn id(sequence: u64) -> WriteId {
    WriteId { client: 7, sequence, filler_len: 10 }
}

fn set(sequence: u64) -> Op {
    Op::Set(id(sequence), None)
}

fn value(sequence: u64) -> Value {
    Value::Bulk(id(sequence).value())
}

/// One key, with a clock that the test sets.
#[derive(Clone)]
struct Key {
    model: KeyModel,
    consistency: Consistency,
    span: Span,
}

impl Key {
    fn new(consistency: Consistency) -> Self {
        let now = Instant::now();
        Self { model: KeyModel::new("k", 7, 1), consistency, span: Span { from: now, to: now } }
    }

    fn reply(&mut self, op: Op, reply: &Value) -> Result<(), String> {
        self.model.check_reply(0, &Request::Single(op), reply, self.span, self.consistency)
    }

    fn acked(mut self, op: Op, reply: &Value) -> Self {
        self.reply(op, reply).unwrap();
        self
    }

    fn failed(mut self, request: &Request, outcome: fn(String) -> CallOutcome) -> Self {
        self.model.call(0, request, self.consistency, |_| Ok(outcome(String::new()))).unwrap();
        self
    }

    fn unknown(self, op: Op) -> Self {
        self.failed(&Request::Single(op), CallOutcome::Unknown)
    }

    fn unanswered(mut self, op: Op) -> Self {
        self.model.registers[0].record_unanswered(&Request::Single(op), self.span);
        self
    }

    fn after(mut self, millis: u64) -> Self {
        let later = self.span.to + Duration::from_millis(millis);
        self.span = Span { from: later, to: later };
        self
    }

    /// Returns, for each reply, whether the next `GET` may return it.
    fn allows<const N: usize>(&self, replies: [Value; N]) -> [bool; N] {
        replies.map(|reply| self.clone().reply(Op::Get, &reply).is_ok())
    }

    /// Returns whether `DBSIZE` must count the key, and whether it may.
    fn counted(&self) -> (bool, bool) {
        (self.model.registers[0].is_persistent(), self.model.registers[0].may_be_counted())
    }
}

#[test]
fn lost_write_and_stale_read_are_rejected() {
    for consistency in ALL {
        let mut key = Key::new(consistency).acked(set(1), &ok()).acked(set(2), &ok());
        assert_eq!(
            key.allows([NOTHING, value(1), value(2), value(3)]),
            [false, false, true, false]
        );
        assert_eq!(key.counted(), (true, true));
        assert!(!key.model.registers[0].allows(false));
        let message = key.reply(Op::Get, &NOTHING).unwrap_err();
        assert_contains(&message, &["k:7:0: ", "returned nothing instead of write 2 of client 7"]);
    }
}

#[test]
fn resurrected_value_is_rejected() {
    for consistency in ALL {
        let key = Key::new(consistency).acked(set(1), &ok()).acked(DELETE, &Value::Integer(1));
        assert_eq!(key.allows([NOTHING, value(1)]), [true, false]);
        assert_eq!(key.counted(), (false, false));
    }
}

#[test]
fn visible_rejected_write_is_rejected() {
    for consistency in ALL {
        let mut key = Key::new(consistency).acked(set(1), &ok());
        for op in [set(2), DELETE, Op::Get] {
            key = key.failed(&Request::Single(op), CallOutcome::Refused);
        }
        let key = key.unknown(set(3));
        assert_eq!(key.allows([NOTHING, value(1), value(2), value(3)]), [false, true, false, true]);
        let KeyModel { applied_count, refused_count, unknown_count, .. } = key.model;
        assert_eq!((applied_count, refused_count, unknown_count), (1, 2, 1));
    }
}

#[test]
fn torn_and_foreign_values_are_rejected() {
    let mut key = Key::new(Standalone).unanswered(set(1));
    let mut torn = id(1).value();
    *torn.last_mut().unwrap() ^= 1;
    assert_contains(&key.reply(Op::Get, &bulk(&torn)).unwrap_err(), &["a torn write"]);
    let foreign = WriteId { client: 8, ..id(1) }.value();
    assert_eq!(key.allows([bulk(foreign), bulk(&torn[..9]), ok()]), [false; 3]);
    assert_eq!(Key::new(Standalone).unanswered(INCR).allows([bulk("1x")]), [false]);
}

#[test]
fn wrong_replies_to_writes_are_rejected() {
    for consistency in ALL {
        let key = Key::new(consistency);
        assert!(key.clone().reply(set(1), &NOTHING).is_err());
        assert!(key.clone().reply(DELETE, &Value::Integer(1)).is_err());
        assert!(key.clone().acked(set(1), &ok()).reply(DELETE, &Value::Integer(0)).is_err());
        let key = key.acked(INCR, &Value::Integer(1));
        for (reply, is_valid) in [(1, false), (2, true), (3, false)] {
            assert_eq!(key.clone().reply(INCR, &Value::Integer(reply)).is_ok(), is_valid);
        }
    }
}

/// Only quorum reads may go back in time, and only on one node is a missed write gone for good.
#[test]
fn read_rules_out_writes_by_consistency() {
    for (consistency, allowed) in [
        (Quorum, [true; 3]),
        (Linearizable, [false, true, true]),
        (Standalone, [false, true, false]),
    ] {
        let key = Key::new(consistency).acked(set(1), &ok()).unknown(set(2)).unknown(set(3));
        assert_eq!(key.acked(Op::Get, &value(2)).allows([1, 2, 3].map(value)), allowed);
    }
}

#[test]
fn acknowledged_write_settles_unknown_ones() {
    for consistency in ALL {
        let key = Key::new(consistency).unknown(set(1));
        assert_eq!(key.clone().acked(set(2), &ok()).allows([NOTHING, value(1)]), [false; 2]);
        assert_eq!(key.clone().acked(DELETE, &Value::Integer(1)).allows([value(1)]), [false]);
        // The linearizable rule counts only modifications.
        let key = key.acked(DELETE, &Value::Integer(0));
        assert_eq!(key.allows([value(1)]), [consistency == Linearizable]);
    }
}

#[test]
fn unknown_write_may_surface_late_but_once() {
    let key = Key::new(Linearizable).unknown(Op::Increment(5)).acked(Op::Get, &NOTHING);
    assert_eq!(key.allows([bulk("5"), bulk("10")]), [true, false]);
    assert_eq!(key.clone().acked(Op::Get, &bulk("5")).allows([NOTHING]), [false]);
    assert_eq!(key.acked(INCR, &Value::Integer(1)).allows([bulk("5"), bulk("6")]), [false; 2]);
}

#[test]
fn partial_transaction_is_rejected() {
    let set = |field: &str| Op::SetField(field.to_owned(), "v".to_owned());
    let transaction = Request::Transaction(vec![set("a"), set("b")]);
    let mut key = Key::new(Linearizable).failed(&transaction, CallOutcome::Unknown);
    let found = |args: &[&str]| Value::Array(args.iter().map(bulk).collect());
    key.reply(Op::GetFields, &found(&["a", "v"])).unwrap_err();
    key.reply(Op::GetFields, &found(&["a", "v", "b", "v"])).unwrap();
}

#[test]
fn unanswered_pipeline_allows_only_its_prefixes() {
    let key = Key::new(Standalone).acked(set(1), &ok());
    let key = key.unanswered(set(2)).unanswered(DELETE).unanswered(set(4));
    assert_eq!(key.allows([value(1), value(2), NOTHING, value(4)]), [true; 4]);
    assert_eq!(key.acked(Op::Get, &NOTHING).counted(), (false, false));

    let key = Key::new(Standalone).acked(INCR, &Value::Integer(1)).acked(INCR, &Value::Integer(2));
    let key = key.unanswered(Op::Increment(1)).unanswered(Op::Increment(10));
    let allowed = key.allows(["1", "2", "3", "12", "13", "14"].map(bulk));
    assert_eq!(allowed, [false, true, true, false, true, false]);
    assert_eq!(key.allows([NOTHING]), [false]);
}

#[test]
fn observed_write_must_survive() {
    let mut key = Key::new(Standalone).acked(set(1), &ok()).unanswered(set(2)).unanswered(set(3));
    key.model.registers[0].confirm_latest();
    assert_eq!(key.unanswered(set(4)).allows([1, 2, 3, 4].map(value)), [false, false, true, true]);
}

#[test]
fn value_expires_on_time() {
    let ttl = Ttl { duration: Duration::from_secs(1), margin: Duration::from_millis(200) };
    for consistency in ALL {
        let key =
            Key::new(consistency).acked(set(1), &ok()).acked(Op::Set(id(2), Some(ttl)), &ok());
        assert_eq!(key.counted(), (false, true));
        let allowed = |millis| key.clone().after(millis).allows([value(1), value(2), NOTHING]);
        assert_eq!(allowed(799), [false, true, false]);
        assert_eq!([allowed(800), allowed(1_200)], [[false, true, true]; 2]);
        assert_eq!(allowed(1_201), [false, false, true]);
        // An expired key may not have been collected yet, even after a deletion.
        assert_eq!(key.after(2_000).acked(DELETE, &Value::Integer(0)).counted(), (false, true));
    }
}

#[test]
fn requests_have_their_commands() {
    let ttl = Ttl { duration: Duration::from_millis(5), margin: Duration::ZERO };
    let set = KeyModel::new("k", 7, 1).unique_set(0, Some(ttl));
    let commands = Request::Transaction(vec![set, INCR, DELETE]).commands("k");
    let lines: Vec<_> = commands.iter().map(|args| args.join(&b' ')).collect();
    assert_eq!(lines.join(&b';'), b"MULTI;SET k 7:1:0: PX 5;INCR k;DEL k;EXEC");
}

fn increment(counter: &mut Counter, outcome: &CallOutcome) -> Result<(), String> {
    let floor = counter.begin();
    counter.finish(floor, outcome)
}

fn number(value: i64) -> CallOutcome {
    CallOutcome::Value(Value::Integer(value))
}

#[test]
fn counter_rejects_lost_and_extra_increments() {
    let mut counter = Counter::default();
    increment(&mut counter, &CallOutcome::Unknown(String::new())).unwrap();
    increment(&mut counter, &CallOutcome::Refused(String::new())).unwrap();
    increment(&mut counter, &number(1)).unwrap();
    let next = [1, 2, 3, 4].map(|it| increment(&mut counter.clone(), &number(it)).is_ok());
    assert_eq!(next, [false, true, true, false]);
    let found = ["0", "3", "x", "2", "1"].map(|it| counter.check_read(&bulk(it), Quorum).is_ok());
    assert_eq!(found, [false, false, false, true, true]);
    counter.check_read(&bulk("2"), Linearizable).unwrap();
    counter.check_read(&bulk("1"), Quorum).unwrap_err();
    increment(&mut counter, &number(2)).unwrap_err();
}

#[test]
fn counter_rejects_duplicate_replies() {
    let mut counter = Counter::default();
    let floors = [counter.begin(), counter.begin(), counter.begin()];
    counter.finish(floors[0], &number(2)).unwrap();
    counter.finish(floors[1], &number(2)).unwrap_err();
    counter.finish(floors[1], &number(1)).unwrap();
}
