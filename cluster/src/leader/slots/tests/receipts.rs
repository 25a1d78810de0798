//! Tests of long results in receipts (D4).

use super::kit::{Sent, Trio, without};
use super::replica::Op;
use crate::leader::Message;

const VALUE_BYTES: usize = 100_000;

/// Has member 1 remove a long value, which only the leader has. Its later groups are lost, so its receipt stays.
fn take_long_value(arrives: impl Fn(&Sent) -> bool) -> Trio {
    let (mut trio, value) = (Trio::led(), "v".repeat(VALUE_BYTES));
    trio.store(0, &value);
    let group = std::cell::OnceCell::new();
    let is_later = |sent: &Sent| {
        matches!(sent.message(), Message::Forward(_)) && *group.get_or_init(|| sent.id) != sent.id
    };
    trio.submit(1, Op::Take).deliver(|sent| !is_later(sent) && arrives(sent));
    assert!(trio.results(1) == [Ok(value)], "the origin has its reply");
    trio
}

/// Returns how often the logged messages have carried the value.
fn transfer_count(trio: &Trio) -> usize {
    trio.log.iter().filter(|it| it.from != it.to).map(|it| it.bytes.len() / VALUE_BYTES).sum()
}

#[test]
fn d4_results_reach_each_replica_once() {
    let mut trio = take_long_value(|_| true);
    for expected in ["x", "xx"] {
        trio.submit(0, Op::Append).deliver(without(1));
        assert_eq!(trio.results(0), [Ok(expected.into())]);
    }
    assert_eq!(transfer_count(&trio), 2);
    assert_eq!(trio.head(2).batch().receipts, trio.head(0).batch().receipts);
    assert!(trio.head(2).batch().receipts.bytes().len() > VALUE_BYTES);
}

#[test]
fn d4_origin_without_the_batch_asks_again() {
    let trio = take_long_value(|it| it.to != 1 || !matches!(it.message(), Message::Accept { .. }));
    assert_eq!(trio.members[0].host.run_count, 2, "one command has run after that of `led`");
}

#[test]
fn d4_replica_without_the_receipt_gets_it() {
    let mut trio = take_long_value(without(2));
    trio.submit(0, Op::Append).deliver(without(1));
    assert_eq!(trio.results(0), [Ok("x".into())]);
    assert_eq!(trio.count(|it| it == Message::ValuesMissing), 1);
    assert_eq!(trio.head(2).batch().receipts, trio.head(0).batch().receipts);
}
