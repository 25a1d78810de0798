//! The rules for shared batches.

use super::kit::{SLOT, Sent, Trio, without};
use super::replica::{Op, TOKEN};
use super::{is_accept, ok, term};
use crate::Slot;
use crate::leader::Message;

const OTHER: Slot = Slot::new(1).unwrap();
const BOTH: [(Slot, Op); 2] = [(OTHER, Op::Append), (SLOT, Op::Append)];

/// Member 0 leads both slots, and has committed `x` everywhere.
fn led() -> Trio {
    let mut trio = Trio::sharing();
    trio.submit_all(1, &BOTH).deliver(|_| true);
    assert_eq!((trio.results(1), trio.value(2)), (ok(&["other", "x"]), "x"));
    trio
}

fn is_commit(sent: &Sent) -> bool {
    matches!(sent.message(), Message::Commit(_))
}

#[test]
fn s1_slots_share_one_batch_and_vote() {
    let mut trio = led();
    trio.log.clear();
    trio.submit_all(2, &BOTH).deliver(|_| true);
    assert_eq!((trio.results(2), trio.value(1)), (ok(&["other", "xx"]), "xx"));
    assert!(trio.log.iter().all(|it| it.instance.is_shared));
    assert_eq!(trio.count(|it| matches!(it, Message::Accept { .. } | Message::Accepted)), 4);
}

#[test]
fn s1_waiting_command_delays_only_its_slot() {
    let mut trio = led();
    trio.members[0].host.steps_left = 5;
    let ops = [(SLOT, Op::SlowAppend), (SLOT, Op::Get), (OTHER, Op::Append)];
    trio.submit_all(1, &ops).submit(1, Op::Append).deliver(|_| true);
    assert_eq!(trio.results(1), ok(&["other"]));
    trio.wait(100, |_| true);
    assert_eq!(trio.results(1), ok(&["xx", "xx", "xxx"]));
}

#[test]
fn s1_slot_waits_for_the_shared_batch() {
    let mut trio = led();
    (0..3).for_each(|at| trio.members[at].host.is_disk_stalled = true);
    trio.submit(1, Op::Append).deliver(|_| true);
    trio.config.has_read_leases = true;
    trio.submit(2, Op::Get).deliver(|_| true);
    assert_eq!(trio.results(2), []);
    (0..3).for_each(|at| trio.members[at].host.is_disk_stalled = false);
    trio.deliver(|_| true);
    assert_eq!([trio.results(1), trio.results(2)], [ok(&["xx"]), ok(&["xx"])]);
}

#[test]
fn s2_higher_promise_rejects_a_shared_batch() {
    for op in [Op::Append, Op::Get] {
        let mut trio = led();
        let higher = term(&trio, 5, 2);
        trio.ask(2, 1, &Message::Prepare(higher)).unwrap();
        trio.submit(0, op).deliver(without(2));
        assert_eq!((trio.head(0).promised, trio.results(0)), (higher, vec![]));
    }
}

#[test]
fn s2_replica_without_the_base_gets_one() {
    let mut trio = led();
    trio.members[0].host.steps_left = 1;
    trio.submit(0, Op::SlowAppend).wait(20, without(2));
    for expected in [("x", 1), ("xxxx", 1), ("xxxxx", 1)] {
        trio.submit(0, Op::Append).deliver(|_| true);
        assert_eq!((trio.value(2), trio.count(|it| matches!(it, Message::Excluded(_)))), expected);
    }
}

#[test]
fn s3_plain_requests_see_the_shared_batch() {
    let mut trio = led();
    trio.submit(0, Op::Append).deliver(|it| !is_commit(it));
    let written = trio.members[0].host.record.clone().unwrap().0;
    assert_eq!((trio.status(1, TOKEN).pending, trio.value(1)), (written, "x"));
}

#[test]
fn s3_restart_continues_the_head() {
    let mut trio = led();
    trio.submit(0, Op::Append).deliver(|it| !is_commit(it));
    trio.submit_all(0, &[(OTHER, Op::Append)]).deliver(|it| it.to != 2);
    assert!(trio.restart(1) && trio.restart(2));
    let heads = [1, 2].map(|at| (trio.head(at).accepted().shared, trio.head(at).records().count()));
    assert_eq!(heads, [(2, 0), (2, 1)]);
}

#[test]
fn s4_each_slot_returns_its_results() {
    let mut trio = led();
    let ops = [(SLOT, Op::Append), (OTHER, Op::Append), (SLOT, Op::Append)];
    trio.submit_all(2, &ops)
        .deliver(|it| !is_commit(it) && !matches!(it.message(), Message::Done { .. }));
    trio.wait(900, without(0));
    let mut results = trio.results(2);
    results.sort_by_key(|it| it.clone().unwrap());
    assert_eq!((results, trio.value(1)), (ok(&["other", "xx", "xxx"]), "xxx"));
}

#[test]
fn s4_doubt_keeps_the_receipt() {
    let mut trio = led();
    trio.config.request_timeout *= 10;
    trio.submit(2, Op::Append).deliver(|it| !matches!(it.message(), Message::Done { .. }));
    trio.wait(1_500, |it| it.from != 2);
    trio.submit_all(2, &[(OTHER, Op::Append)]).deliver(|it| it.instance.is_shared);
    trio.wait(5_000, |_| true);
    assert_eq!((trio.results(2).len(), trio.value(0)), (2, "xx"));
}

#[test]
fn s5_slots_settle_an_abandoned_shared_batch() {
    let mut trio = led();
    trio.submit(0, Op::Append).deliver(|it| it.to == 1 && is_accept(it));
    assert_eq!(trio.members[1].slots.unsettled().count(), 1);
    trio.wait(1_500, without(0));
    assert_eq!((trio.members[1].slots.unsettled().count(), trio.value(2)), (0, "xx"));
}

#[test]
fn s6_first_terms_share_one_round() {
    let trio = led();
    assert_eq!(trio.count(|it| matches!(it, Message::PrepareFirst { .. })), 2);
    assert!(trio.log.iter().all(|it| it.instance.is_shared));
}

#[test]
fn s6_earlier_promise_or_write_needs_an_election() {
    for has_write in [false, true] {
        let mut trio = Trio::sharing();
        for at in 1..3 {
            if has_write {
                trio.store(at, "plain");
            } else {
                trio.ask(1, at, &Message::Prepare(term(&trio, 1, 1))).unwrap();
            }
        }
        trio.submit(0, Op::Append).wait(100, |_| true);
        assert_eq!(trio.results(0), ok(&[if has_write { "plainx" } else { "x" }]));
        assert!(trio.count(|it| matches!(it, Message::Prepare(_))) > 0);
    }
}

#[test]
fn memory_follows_the_states() {
    let assert_exact = |trio: &Trio| {
        for slots in trio.members.iter().map(|it| &it.slots) {
            let states = slots.table.instances().map(|it| slots.get(it).unwrap().memory_bytes());
            // Each slot has two pointers and a summary.
            let table_bytes = Slot::all().count() * (2 * size_of::<usize>() + 16);
            assert_eq!(slots.memory_bytes(), table_bytes + states.sum::<usize>());
        }
    };
    assert_eq!(Trio::sharing().members[0].slots.memory_bytes(), 0);
    let mut trio = led();
    assert_exact(&trio);
    // A large open batch, a failover, and the maintenance that frees the buffers.
    let before = trio.members[1].slots.memory_bytes();
    (0..3).for_each(|at| trio.store(at, &"v".repeat(500)));
    trio.submit(1, Op::Append).deliver(|it| !is_commit(it));
    assert!(trio.members[1].slots.memory_bytes() > before + 250);
    assert_exact(&trio);
    trio.submit_all(1, &BOTH).wait(3_000, without(0));
    assert_exact(&trio);
}
