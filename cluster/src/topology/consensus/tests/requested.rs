//! Tests of the results of change requests.

use super::net::{Envelope, Net, Packet};
use super::*;

fn is_accept(sent: &Envelope) -> bool {
    matches!(sent.packet, Packet::Request(_, Request::Accept { .. }))
}

/// The network partitions right after the proposer accepts its own change. No majority replies, but
/// the vote exists and is found when the partition heals.
#[test]
fn voted_request_times_out_as_unknown() {
    let mut net = Net::new(3);
    let (first, tag) = (member(1).address, Tag(1));
    net.handle(1, Input::ChangeRequest(tag, Change::Flush { timestamp: 77, node: 1 }));
    net.deliver_until(|sent| is_accept(sent) && sent.to == first);
    net.isolated.push(first);
    net.run(Duration::from_secs(10));
    assert_eq!(net.done, [(tag, Err(Failure::Unknown(Refusal::NoMajority)))]);
    net.isolated.clear();
    net.run(Duration::from_secs(10));
    // Whatever the outcome, all nodes agree on it and none is still waiting.
    let current = net.node(1).current().unwrap();
    assert!(current.epoch > 3 && !net.node(1).is_frozen());
    assert!((2..=3).all(|number| net.node(number).current() == Some(current)));
}

/// A change request that never reached phase 2 is refused.
#[test]
fn unvoted_request_is_refused() {
    let mut net = Net::new(3);
    let (first, tag) = (member(1).address, Tag(1));
    net.isolated.push(first);
    net.handle(1, Input::ChangeRequest(tag, Change::Flush { timestamp: 77, node: 1 }));
    net.run(Duration::from_secs(10));
    assert_eq!(net.done, [(tag, Err(Failure::Refused(Refusal::NoMajority)))]);
    net.isolated.clear();
    net.run(Duration::from_secs(10));
    assert_eq!(net.node(2).current().map(|it| it.flush_timestamp()), Some(0));
}

/// One epoch serves all flushes requested before the members froze. A later request must also
/// remove the writes made since.
#[test]
fn concurrent_flushes_are_served_together() {
    let mut net = Net::new(3);
    for number in 1..=20 {
        let change = Change::Flush { timestamp: number, node: 1 };
        net.handle(1, Input::ChangeRequest(Tag(number), change));
    }
    // The first proposal started with only one request queued. Wait until the others reach phase 2.
    net.deliver_until(|sent| match &sent.packet {
        Packet::Request(_, Request::Accept { base, .. }) => base.epoch == 4,
        _ => false,
    });
    net.handle(1, Input::ChangeRequest(Tag(21), Change::Flush { timestamp: 21, node: 1 }));
    net.run(Duration::from_secs(10));
    let epochs: Vec<u64> = net.done.iter().map(|(_, done)| done.unwrap().0).collect();
    assert_eq!(epochs, [vec![4], vec![5; 19], vec![6]].concat());
}

#[test]
fn flush_serves_only_the_databases_it_covers() {
    let mut net = Net::new(3);
    let flush = |database| Change::FlushDatabase { timestamp: 1, database };
    let all = Change::Flush { timestamp: 1, node: 1 };
    for (change, tag) in
        [flush(0), flush(1), flush(2), flush(1), all, flush(3)].into_iter().zip(0..)
    {
        net.handle(1, Input::ChangeRequest(Tag(tag), change));
    }
    net.run(Duration::from_secs(10));
    let epochs: Vec<_> = net.done.iter().map(|(tag, done)| (tag.0, done.unwrap().0)).collect();
    assert_eq!(epochs, [(0, 4), (1, 5), (3, 5), (2, 6), (4, 7), (5, 7)]);
}

/// A second flush removes the writes made since the first.
#[test]
fn second_flush_removes_the_writes_since() {
    let flushed = topology(2, 3).with(&FLUSH);
    let (change, next) =
        resolve(&flushed, &Change::Flush { timestamp: 1, node: 1 }).unwrap().unwrap();
    assert_eq!((change, next.flush_timestamp()), (Change::Flush { timestamp: 78, node: 1 }, 78));
}

/// A member that misses the flush keeps accepting writes, possibly with a slow clock.
#[test]
fn flush_ends_after_all_clocks_pass_it() {
    for (is_third_silent, expected) in [(false, 0..=20), (true, 1_000..=1_020)] {
        let mut net = Net::new(3);
        net.isolated.extend(is_third_silent.then_some(member(3).address));
        let started_at = net.now;
        net.handle(1, Input::ChangeRequest(Tag(1), Change::Flush { timestamp: 77, node: 1 }));
        while net.done.is_empty() {
            net.run(Duration::from_millis(10));
        }
        assert!(net.done[0].1.is_ok());
        let elapsed = net.now.saturating_since(started_at);
        assert!(expected.contains(&elapsed.as_millis()), "{elapsed:?}");
        let cutoff = net.node(1).current().unwrap().flush_timestamp();
        let slowest = Timestamp::from_wall(net.wall() - net::DRIFT_MAX).0;
        assert!(slowest > cutoff);
    }
}

#[test]
fn flush_ignores_a_clock_wrong_by_hours() {
    let mut net = Net::new(3);
    net.isolated.push(member(3).address);
    net.latest = Timestamp::from_wall(net.wall() + Duration::from_secs(3_600)).0;
    net.handle(1, Input::ChangeRequest(Tag(1), Change::Flush { timestamp: 77, node: 1 }));
    net.run(Duration::from_secs(10));
    assert_eq!(net.done, [(Tag(1), Err(Failure::Refused(Refusal::NoMajority)))]);
    assert!(net.node(1).current().unwrap().flush_timestamp() == 0 && !net.node(2).is_frozen());
}

/// The two phases take longer than the first timeout of a proposal.
#[test]
fn flush_ends_on_slow_links() {
    for (delay_ms, is_third_silent) in
        (100..=500).step_by(50).flat_map(|it| [(it, false), (it, true)])
    {
        let mut net = Net::new(3);
        net.isolated.extend(is_third_silent.then_some(member(3).address));
        net.handle(1, Input::ChangeRequest(Tag(1), Change::Flush { timestamp: 77, node: 1 }));
        (0..30_000 / delay_ms).for_each(|_| net.deliver_after(Duration::from_millis(delay_ms)));
        let is_flushed =
            |node: &Consensus| node.current().unwrap().flush_timestamp() > 0 && !node.is_frozen();
        assert!(
            is_flushed(net.node(1)) && is_flushed(net.node(2)),
            "{delay_ms} ms, {is_third_silent}"
        );
    }
}

/// The node requests the same change repeatedly.
#[test]
fn own_change_is_requested_once() {
    let (mut consensus, _) = second_of_two();
    let (one, other) = (
        Change::SetReplicas { count: 1, acks_min: None },
        Change::SetReplicas { count: 2, acks_min: None },
    );
    for change in [&one, &other, &one] {
        consensus.handle(Instant::ZERO, WallTime::EPOCH, Input::Propose(change.clone()));
    }
    assert_eq!(queued(&consensus), [&one, &other]);
}

/// A vote expires when another change is chosen for its epoch. If the request's next proposal then
/// finds no majority, it is refused.
#[test]
fn vote_expires_with_its_epoch() {
    let mut net = Net::new(3);
    let (first, second) = (member(1).address, member(2).address);
    net.handle(1, Input::ChangeRequest(Tag(1), Change::Flush { timestamp: 1 << 40, node: 1 }));
    // Only the proposer accepts, and no other member learns of the change.
    net.deliver_until(|sent| is_accept(sent) && sent.to == first);
    net.isolated.push(first);
    net.handle(2, Input::ChangeRequest(Tag(2), Change::SetReplicas { count: 2, acks_min: None }));
    net.run(Duration::from_secs(2));
    assert_eq!(net.done, [(Tag(2), Ok(Epoch(4)))]);
    let chosen = snapshot_of(net.node(2).current().unwrap());
    // The proposer learns only of the other member's change.
    net.handle(1, Input::Response(second, chosen));
    net.run(Duration::from_secs(10));
    assert_eq!(net.done[1..], [(Tag(1), Err(Failure::Refused(Refusal::NoMajority)))]);
    net.isolated.clear();
    net.run(Duration::from_secs(10));
    for number in 1..=3 {
        assert_eq!(net.node(number).current().map(|it| it.flush_timestamp()), Some(0));
    }
}

/// A non-member's change request is refused when it times out.
#[test]
fn nonmembers_request_is_refused_in_time() {
    let mut consensus = new_node(net::config(2));
    let wall = WallTime::from_millis(1_000_000);
    let change = Change::Flush { timestamp: 77, node: 1 };
    consensus.handle(Instant::ZERO, wall, Input::ChangeRequest(Tag(1), change));
    let done = Output::Done(Tag(1), Err(Failure::Refused(Refusal::NoMajority)));
    let (mut now, mut done_at) = (Instant::ZERO, Vec::new());
    while now < Instant::ZERO + Duration::from_secs(10) {
        if fire_timeout(&mut consensus, &mut now).contains(&done) {
            done_at.push(now);
        }
    }
    assert_eq!(done_at, [Instant::ZERO + CHANGE_TIMEOUT]);
}

/// Seed 0x43a647: six members tried to complete a change left behind by a seventh. Each proposal
/// waited for the seventh and was preempted by the next one, forever.
#[test]
fn proposer_backs_off_until_value_is_chosen() {
    let has_proposed = |consensus: &mut Consensus| outputs(consensus).iter().any(is_prepare);
    let wall = WallTime::EPOCH;
    for is_notified in [false, true] {
        let (mut consensus, base) = second_of_two();
        let mut now = Instant::ZERO;
        consensus.handle(now, wall, Input::Request(ReplyTo(2), prepare(&base, EARLY)));
        consensus.handle(now, wall, Input::Surveyed(ReplyTo(2), EMPTY));
        let change = Change::SetReplicas { count: 1, acks_min: None };
        consensus.handle(now, wall, Input::ChangeRequest(Tag(1), change));
        assert!(!has_proposed(&mut consensus));
        if is_notified {
            let (_, next) = resolve(&base, &FLUSH).unwrap().unwrap();
            let update = TopologyUpdate::snapshot(&next);
            consensus.handle(now, wall, Input::Request(ReplyTo(3), Request::Learn(update)));
        }
        while !has_proposed(&mut consensus) {
            now = consensus.poll_timeout().expect("a request is pending").max(now);
            consensus.handle(now, wall, Input::Timeout);
        }
        let waited = now.saturating_since(Instant::ZERO);
        let backoff = if is_notified { Duration::ZERO } else { PROPOSER_BACKOFF };
        assert!((backoff..=backoff * 2).contains(&waited), "{waited:?}");
    }
}

/// The first of two voters cannot complete the change alone, so the second must keep running until
/// it has delivered the result.
#[test]
fn leaving_voter_stays_until_the_other_knows() {
    let mut net = Net::new(2);
    let leave = Change::Leave { id: member(2).id, is_forced: true };
    net.handle(2, Input::ChangeRequest(Tag(1), leave));
    net.deliver_until(|sent| matches!(sent.packet, Packet::Request(_, Request::Learn(_))));
    net.isolated.push(member(1).address);
    net.run(Duration::from_secs(10));
    let member_counts = |net: &Net| [1, 2].map(|it| net.node(it).current().unwrap().members.len());
    assert_eq!((member_counts(&net), &net.left[..]), ([2, 1], &[][..]));
    net.isolated.clear();
    net.run(Duration::from_secs(1));
    assert_eq!((member_counts(&net), &net.left[..]), ([1, 1], &[member(2).address][..]));
}

/// Seed 0x4ffae: the member had accepted the join and waited forever for the second vote.
#[test]
fn sole_member_survives_joiner_that_never_votes() {
    let mut net = Net::new(1);
    net.start(2);
    net.deliver_until(is_accept);
    net.nodes.remove(&member(2).address);
    net.start(3);
    net.run(Duration::from_secs(10));
    let members = net.node(1).current().unwrap().members.iter().map(|it| it.id);
    assert_eq!(members.collect::<Vec<_>>(), [member(1).id, member(3).id]);
}

/// Seed 0x54ce2: the node heard from the only member it knew, but could not send requests to it.
#[test]
fn newer_topology_is_fetched_from_an_unknown_member() {
    let mut net = Net::new(2);
    net.start(3);
    net.deliver_until(|sent| matches!(sent.packet, Packet::Request(_, Request::Learn(_))));
    net.isolated.push(member(2).address);
    net.run(Duration::from_millis(100));
    net.isolated = vec![member(1).address];
    let gossip = BTreeMap::from([(member(3).id(), member(3).address)]);
    net.nodes.get_mut(&member(2).address).unwrap().set_address_overrides(gossip);
    net.handle(2, Input::NewerEpoch(member(1).address, net.node(1).current().unwrap().epoch()));
    net.run(Duration::from_secs(5));
    assert_eq!(net.node(2).current(), net.node(1).current());
}
