//! The rule for elections in the background.

use super::kit::{SLOT, Trio, without};
use super::replica::{Op, TOKEN};
use super::{Event, is_accept, ok};
use crate::leader::Message;
use crate::quorum::View;
use crate::wire::message::Leadership;

/// Lets all members log their heads and catch up, so that no open batch causes an election.
fn settled(mut trio: Trio) -> Trio {
    trio.wait(300, |_| true);
    trio.members.iter_mut().for_each(|it| it.host.has_merged = true);
    trio
}

fn is_serving(trio: &Trio, at: usize) -> bool {
    matches!(trio.status(at, TOKEN).leadership, Leadership::Serving(..))
}

fn prepare_count(trio: &Trio) -> usize {
    trio.count(|it| matches!(it, Message::Prepare(_)))
}

/// Has the other members learn through gossip that member 0 has failed or returned.
fn set_failed(trio: &mut Trio, is_failed: bool) {
    let node = trio.members[0].id;
    for at in 1..3 {
        trio.change_view(at, |View { failed, reachable, .. }| {
            let (from, to) = if is_failed { (reachable, failed) } else { (failed, reachable) };
            to.extend(from.take(&node));
        });
    }
}

/// Asserts that a command through member 2 takes one batch of `leader`, and no other round.
fn assert_needs_no_election(trio: &mut Trio, leader: usize) {
    assert!(is_serving(trio, leader));
    trio.log.clear();
    trio.submit(2, Op::Append).deliver(|it| leader == 0 || without(0)(it));
    assert_eq!(trio.results(2), ok(&["xx"]));
    assert_eq!(trio.count(|it| matches!(it, Message::Prepare(_) | Message::Fetch { .. })), 0);
    assert_eq!(trio.log.iter().filter(|it| it.to == 2 && is_accept(it)).count(), 1);
}

#[test]
fn c8_restarted_leader_is_elected_without_a_request() {
    let mut trio = settled(Trio::led());
    trio.restart(0);
    trio.members[0].host.has_merged = false;
    trio.wait(100, |_| true);
    assert_eq!(prepare_count(&trio), 0, "it catches up first");
    assert!(trio.members[0].slots.has_takeovers());
    trio.members[0].host.has_merged = true;
    trio.wait(200, |_| true);
    assert!(!trio.members[0].slots.has_takeovers());
    assert_needs_no_election(&mut trio, 0);
}

/// The votes of the others alone do not show that its store is complete.
#[test]
fn c8_candidate_waits_for_its_own_digest() {
    let mut trio = settled(Trio::led());
    let term = super::term(&trio, 2, 0);
    trio.restart(0);
    trio.wait(100, |it| !matches!(it.message(), Message::Promised(_)));
    let promise = trio.log.pop().unwrap();
    trio.members[0].host.is_disk_stalled = true;
    trio.resend(&promise);
    trio.deliver(|_| true);
    assert_eq!((trio.head(1).accepted().term, is_serving(&trio, 0)), (term, false));
    trio.members[0].host.is_disk_stalled = false;
    trio.deliver(|_| true);
    assert_needs_no_election(&mut trio, 0);
}

#[test]
fn c8_successor_is_elected_without_a_request() {
    let mut trio = settled(Trio::led());
    set_failed(&mut trio, true);
    trio.wait(100, without(0));
    assert_needs_no_election(&mut trio, 1);
}

#[test]
fn c8_overload_does_not_stop_takeovers() {
    let mut trio = settled(Trio::led());
    trio.overload(1);
    set_failed(&mut trio, true);
    trio.wait(100, without(0));
    assert!(trio.members[1].slots.is_overloaded && is_serving(&trio, 1));
}

#[test]
fn c8_slot_returns_to_an_unaware_leader() {
    let mut trio = settled(Trio::led());
    set_failed(&mut trio, true);
    trio.wait(100, without(0));
    set_failed(&mut trio, false);
    trio.wait(100, |_| true);
    assert!(!is_serving(&trio, 1));
    assert_needs_no_election(&mut trio, 0);
}

#[test]
fn c8_slot_shares_batches_after_its_return() {
    let mut trio = Trio::sharing();
    trio.submit(2, Op::Append);
    let mut trio = settled(trio);
    set_failed(&mut trio, true);
    trio.wait(100, without(0));
    trio.submit(2, Op::Get).deliver(without(0));
    set_failed(&mut trio, false);
    trio.wait(100, |_| true);
    trio.log.clear();
    trio.submit(2, Op::Append).deliver(|_| true);
    assert_eq!(trio.results(2), ok(&["x", "x", "xx"]));
    assert!(trio.log.iter().all(|it| it.instance.is_shared));
}

#[test]
fn c8_broken_link_deposes_no_leader() {
    let mut trio = settled(Trio::led());
    let node = trio.members[0].id;
    trio.change_view(1, |view| _ = view.reachable.remove(&node));
    trio.wait(100, |_| true);
    assert_eq!((prepare_count(&trio), is_serving(&trio, 0)), (0, true));
}

#[test]
fn c8_slot_without_a_leader_gets_none() {
    let mut trio = settled(Trio::new());
    trio.handle(1, Event::Runnable);
    set_failed(&mut trio, true);
    trio.wait(100, without(0));
    assert_eq!((trio.log.len(), trio.members[1].slots.head(SLOT).is_some()), (0, true));
}

#[test]
fn c8_elections_that_fail_come_to_an_end() {
    let mut trio = settled(Trio::led());
    trio.restart(0);
    trio.wait(20_000, |_| false);
    assert_eq!(trio.head(0).promised.counter, 4);
    assert_eq!(trio.members[0].slots.next_deadline(), None);
}
