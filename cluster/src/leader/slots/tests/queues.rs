//! The rules for requests that wait behind others, and the memory of a replica that lags.

use super::is_accept;
use super::kit::{Sent, Trio};
use super::replica::Op;
use crate::leader::slots::{Address, Event, Sender};
use crate::leader::{Ballot, Message, SlotList};
use crate::model::archive::{List, Packed};
use crate::wire::message::Reason;

/// IDs below and above those that the members allocate after they have started.
const EARLIER: u64 = 1;
const LATER: u64 = 1 << 40;

/// Lets two seconds pass, during which a member keeps sending `answer` with this `id`. Returns true if
/// that has kept the leader in place, and the clients waiting.
fn keeps_waiting(
    trio: &mut Trio,
    (from, to): (usize, usize),
    (id, answer): (u64, Message<'_>),
    arrives: impl Fn(&Sent) -> bool,
) -> bool {
    let sender = Sender { node: trio.members[from].id, reply_to: Address::Link(from as u32) };
    for _ in 0..20 {
        trio.wait(100, &arrives);
        trio.handle(to, Event::Message(sender, id, &answer));
    }
    trio.count(|it| matches!(it, Message::Prepare(_))) == 0
        && (0..3).all(|at| trio.results(at).is_empty())
}

#[test]
fn f5_group_waits_behind_earlier_ones() {
    let (committed, results, slots) = (Ballot::default(), List::EMPTY, SlotList::default());
    let done = Message::Done { committed, count: 0, results, slots };
    let waits = [EARLIER, LATER].map(|id| {
        let mut trio = Trio::led();
        trio.submit(1, Op::Append);
        keeps_waiting(&mut trio, (0, 1), (id, done), |it| {
            !matches!(it.message(), Message::Forward(_))
        })
    });
    assert_eq!(waits, [true, false]);
}

#[test]
fn f5_round_waits_behind_earlier_ones() {
    let refusal = Message::Refused(Reason::Frozen);
    let answers = [(EARLIER, Message::Accepted), (LATER, Message::Accepted), (EARLIER, refusal)];
    let waits = answers.map(|(id, answer)| {
        let mut trio = Trio::led();
        trio.submit(2, Op::Append);
        keeps_waiting(&mut trio, (1, 0), (id << u8::BITS, answer), |it| !is_accept(it))
    });
    assert_eq!(waits, [true, false, false]);
}

#[test]
fn replica_with_a_backlog_postpones_batches() {
    let mut trio = Trio::led();
    let arrives = |it: &Sent| it.to != 2 || !matches!(it.message(), Message::Piece { .. });
    trio.submit(0, Op::LargeAppend).wait(200, arrives);
    for _ in 0..50 {
        trio.submit(0, Op::Append).deliver(arrives);
    }
    assert_eq!(trio.results(0).len(), 51);
    assert!(trio.count(|it| it == Message::Refused(Reason::Frozen)) > 40);
    assert!(trio.members[2].slots.backlog_bytes < 4_000);
    assert_eq!([1, 2].map(|at| trio.members[at].slots.has_dropped_batch), [false, true]);
    let mut bytes = Vec::new();
    Message::Merge(trio.head(0).state()).pack(&mut bytes);
    let (before, merge) = (trio.members[2].slots.backlog_bytes, Packed::unpack(&mut &bytes[..]));
    let sender = Sender { node: trio.members[0].id, reply_to: Address::AntiEntropy };
    trio.handle(2, Event::Message(sender, 7, &merge.unwrap()));
    assert_eq!(trio.members[2].slots.backlog_bytes, before);
    trio.wait(1_000, |_| true);
    assert_eq!(trio.members[2].slots.backlog_bytes, 0);
}

#[test]
fn batch_has_memory_until_it_is_settled() {
    let mut trio = Trio::led();
    let idle_bytes = trio.members[0].slots.memory_bytes();
    trio.store(0, &"v".repeat(100_000));
    trio.submit(0, Op::Append).wait(1_500, |_| false);
    assert!(trio.results(0)[0].is_err() && trio.members[0].slots.batch_bytes() > 100_000);
    trio.wait(10_000, |_| true);
    assert_eq!(trio.members[0].slots.batch_bytes(), 0);
    // The maintenance of heads would free it too, but only after many further batches.
    trio.submit(0, Op::Append).deliver(|_| true);
    assert!(trio.results(0)[0].as_ref().is_ok_and(|it| it.len() > 100_000));
    assert!(trio.members[0].slots.memory_bytes() < idle_bytes + 10_000);
}

/// A vote takes up to 100 ms, whereas a higher term deposes a candidate at once.
#[test]
#[ignore = "slow"]
fn c7_members_that_suspect_each_other_are_served() {
    for pattern in 0..64 {
        let (mut trio, mut rng) = (Trio::new(), fastrand::Rng::with_seed(pattern));
        for (at, distance) in (0..3).flat_map(|at| [(at, 1), (at, 2)]) {
            if (pattern >> (2 * at + distance - 1)) & 1 == 1 {
                trio.suspect(at, (at + distance) % 3);
            }
        }
        let mut served_count = 0;
        for step in 0..1_000 {
            trio.members.iter_mut().for_each(|it| it.host.is_disk_stalled = step % 10 > 0);
            if step % 10 == 0 && step < 900 {
                trio.submit(step / 10 % 3, Op::Append);
            }
            trio.step_with_delays(&mut rng);
            served_count += (0..3).flat_map(|at| trio.results(at)).flatten().count();
        }
        let term_count = trio.count(|it| matches!(it, Message::Prepare(_))) / 2;
        // In a cycle, every leader is suspected by a member that has another choice.
        let is_cycle = pattern == 0b01_0101 || pattern == 0b10_1010;
        let is_served =
            if is_cycle { served_count > 30 } else { served_count == 90 && term_count <= 20 };
        assert!(is_served, "{pattern:06b}: {served_count} commands in {term_count} terms");
    }
}
