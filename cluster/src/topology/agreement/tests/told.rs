//! Tests of how a node handles messages from other nodes.

use super::*;

/// Returns a member that has sent prepare requests for a flush, with its topology and ballot.
fn proposer(wall: WallTime) -> (Agreement, Topology, Ballot) {
    let (mut agreement, base) = second_of_two();
    let change_request = Input::ChangeRequest(Tag(1), Change::Clear(1 << 40, 1));
    agreement.handle(Instant::ZERO, wall, change_request);
    let asked = outputs(&mut agreement);
    let [AgreementOutput::Ask(_, Request::Prepare { ballot, .. }), _] = asked[..] else {
        panic!("{asked:?}");
    };
    (agreement, base, ballot)
}

fn answer(agreement: &mut Agreement, from: u16, answer: Answer) -> Vec<AgreementOutput> {
    let input = Input::Answer(member(from).address, answer);
    agreement.handle(Instant::ZERO, WallTime::EPOCH, input);
    outputs(agreement)
}

/// A node of another cluster may have taken over a member's address.
#[test]
fn topology_of_another_cluster_is_not_taken_in() {
    let (mut agreement, base) = second_of_two();
    let other = Topology { cluster: base.cluster + 1, epoch: base.epoch + 1, ..base.clone() };
    let received = Answer::Told(News::Whole(Box::new(other)));
    let rejected = AgreementOutput::Rejected(member(1).address, Refusal::OtherCluster);
    assert_eq!(answer(&mut agreement, 1, received), [rejected]);
    assert_eq!(agreement.current(), Some(&base));
}

/// A proposer that was unreachable or has just started wins without being rejected first.
#[test]
fn ballot_lies_between_wall_time_and_maximum() {
    for (millis, timestamp) in [(0, 1), (5, (5 << 16) + 1), (1 << 47, Ballot::TIMESTAMP_MAX)] {
        let (_, _, ballot) = proposer(WallTime::from_millis(millis));
        assert_eq!(ballot, Ballot { timestamp, proposer: member(2).id });
    }
}

/// A lagging node receives the update, and the proposal only if it is a voter.
#[test]
fn lagging_member_votes_only_if_a_voter() {
    let (mut agreement, base, _) = proposer(WallTime::EPOCH);
    let tell = Request::Tell(News::Whole(Box::new(base)));
    let expected = [AgreementOutput::Ask(member(3).address, tell)];
    assert_eq!(answer(&mut agreement, 3, Answer::Lacks(Stamp::NONE)), expected);
}

/// Seed 0x48a369: a machine was replaced by one with the same address. A member that did not know
/// this yet counted the new machine's vote as that of the old one, which had voted differently. Two
/// topologies were chosen for one epoch.
#[test]
fn newcomer_inherits_no_vote_by_address() {
    let (mut agreement, _, ballot) = proposer(WallTime::EPOCH);
    answer(&mut agreement, 2, promised_by(2, ballot));
    assert_eq!(answer(&mut agreement, 1, promised_by(3, ballot)), []);
    let asked = answer(&mut agreement, 1, promised_by(1, ballot));
    assert!(
        matches!(asked[..], [.., AgreementOutput::Ask(_, Request::Accept { .. })]),
        "{asked:?}"
    );
    answer(&mut agreement, 2, accepted_by(2, ballot));
    assert_eq!(answer(&mut agreement, 1, accepted_by(3, ballot)), []);
    let decided = answer(&mut agreement, 1, accepted_by(1, ballot));
    assert!(decided.iter().any(|it| matches!(it, AgreementOutput::Install(_))), "{decided:?}");
}

/// A rejection may be stale, and an acceptor rejects a duplicate prepare request.
#[test]
fn attempt_ends_only_by_a_later_ballot() {
    let (mut agreement, _, ballot) = proposer(WallTime::EPOCH);
    let refused = |timestamp| Answer::Nack(Ballot { timestamp, ..ballot });
    for timestamp in [ballot.timestamp - 1, ballot.timestamp] {
        assert_eq!(answer(&mut agreement, 1, refused(timestamp)), []);
        assert!(agreement.proposal.is_some());
    }
    answer(&mut agreement, 1, refused(ballot.timestamp + 1));
    assert!(agreement.proposal.is_none());
}

/// The members may have flushed because of this change request, but with a different cutoff.
#[test]
fn superseded_flush_is_unknown() {
    let (mut agreement, base, ballot) = proposer(WallTime::EPOCH);
    for from in [1, 2] {
        answer(&mut agreement, from, promised_by(from, ballot));
    }
    let (_, cleared) = after(&base, &REMOVAL).unwrap().unwrap();
    answer(&mut agreement, 1, Answer::Told(News::Whole(Box::new(cleared))));
    let (mut now, mut done) = (Instant::ZERO, None);
    while done.is_none() {
        let is_done = |output: &AgreementOutput| matches!(output, AgreementOutput::Done(..));
        done = next(&mut agreement, &mut now).into_iter().find(is_done);
    }
    assert_eq!(
        done,
        Some(AgreementOutput::Done(Tag(1), Err(Failure::Unknown(Refusal::NoMajority))))
    );
}

/// Only a flush proposer must assume that its vote may have caused the flush.
#[test]
fn unvoted_request_is_refused_after_a_flush() {
    let (mut agreement, base) = second_of_two();
    let change_request = Input::ChangeRequest(Tag(1), Change::Replicas(1, 0));
    agreement.handle(Instant::ZERO, WallTime::EPOCH, change_request);
    outputs(&mut agreement);
    let (_, cleared) = after(&base, &REMOVAL).unwrap().unwrap();
    answer(&mut agreement, 1, Answer::Told(News::Whole(Box::new(cleared))));
    assert!(!agreement.requested[0].is_voted_on);
}

/// This node does not know the changes that led to the topology.
#[test]
fn whole_topology_is_passed_on_whole() {
    let (mut agreement, base) = second_of_two();
    let change = Change::Replicas(1, 0);
    let next = base.after(&change).unwrap().unwrap();
    let (before, latest) = (Stamp::of(&base), Stamp::of(&next));
    let news = News::Changes { base: before, changes: vec![change], latest };
    answer(&mut agreement, 1, Answer::Told(news.clone()));
    let asked = Input::Request(Via(1), Request::Fetch(before));
    agreement.handle(Instant::ZERO, WallTime::EPOCH, asked.clone());
    assert_eq!(outputs(&mut agreement), [AgreementOutput::Answer(Via(1), Answer::Told(news))]);
    let whole = News::Whole(Box::new(Topology { epoch: next.epoch + 2, ..next }));
    answer(&mut agreement, 1, Answer::Told(whole.clone()));
    agreement.handle(Instant::ZERO, WallTime::EPOCH, asked);
    assert_eq!(outputs(&mut agreement), [AgreementOutput::Answer(Via(1), Answer::Told(whole))]);
}

/// A queued join survives other changes being chosen first.
#[test]
fn newcomer_joins_after_other_decisions() {
    let (mut agreement, base) = second_of_two();
    agreement.handle(Instant::ZERO, WallTime::EPOCH, Input::Request(Via(1), join(3)));
    let change = Change::Replicas(1, 0);
    let latest = Stamp::of(&base.after(&change).unwrap().unwrap());
    let news = News::Changes { base: Stamp::of(&base), changes: vec![change], latest };
    answer(&mut agreement, 1, Answer::Told(news));
    assert_eq!(agreement.stamp, latest);
    assert_eq!(wanted(&agreement), [&Change::Join(member(3))]);
}

/// The node keeps retrying, and an operator should see the reason.
#[test]
fn admission_timeout_is_explained_once() {
    let (mut agreement, _) = second_of_two();
    let mut now = Instant::ZERO;
    let mut answers = Vec::new();
    for _ in 0..3 {
        agreement.handle(now, WallTime::EPOCH, Input::Request(Via(1), join(3)));
        let is_answer = |it: &AgreementOutput| matches!(it, AgreementOutput::Answer(..));
        answers.extend(outputs(&mut agreement).into_iter().filter(is_answer));
        while answers.len() == 1 && !agreement.requested.is_empty() {
            next(&mut agreement, &mut now);
        }
    }
    let (pending, why) = (Answer::Pending, Answer::Rejected(Refusal::NoMajority));
    assert_eq!(
        answers,
        [pending.clone(), why, pending].map(|it| AgreementOutput::Answer(Via(1), it))
    );
}

/// The joining node restarted at another address after the sole member had accepted its admission,
/// which also needs the joining node's vote.
#[test]
fn newcomer_that_has_moved_votes_where_it_is() {
    let mut agreement = Agreement::new(net::own(1), None, 7, 1, Instant::ZERO).unwrap();
    let elsewhere = member(9).address;
    agreement.handle(Instant::ZERO, WallTime::EPOCH, Input::Request(Via(1), join(2)));
    let ballot = outputs(&mut agreement).into_iter().find_map(|output| match output {
        AgreementOutput::Ask(_, Request::Prepare { ballot, .. }) => Some(ballot),
        _ => None,
    });
    agreement.set_moved([(member(2).id(), elsewhere)].into());
    let promised = promised_by(1, ballot.expect("an attempt was begun"));
    agreement.handle(Instant::ZERO, WallTime::EPOCH, Input::Answer(member(1).address, promised));
    let asked = outputs(&mut agreement).into_iter().filter_map(|output| match output {
        AgreementOutput::Ask(to, Request::Accept { .. }) => Some(to),
        _ => None,
    });
    assert_eq!(asked.collect::<Vec<_>>(), [member(1).address, elsewhere]);
}

/// Both kinds of requests are sent at the same interval, so a shared counter would always select
/// the same seed.
#[test]
fn newcomer_asks_each_seed_while_awaiting_news() {
    let seeds = vec![member(1).address, member(3).address];
    let own = Own { seeds: seeds.clone(), ..net::own(2) };
    let (mut now, wall) = (Instant::ZERO, WallTime::EPOCH);
    let mut agreement = Agreement::new(own, None, 7, 1, now).unwrap();
    let empty = Survey { is_empty: true, latest: 0 };
    agreement.handle(now, wall, Input::Surveyed(Via::OWN_SURVEY, empty));
    agreement.handle(now, wall, Input::Heard(member(9).address, Epoch(1)));
    now = now + ASK;
    agreement.handle(now, wall, Input::Timeout);
    outputs(&mut agreement);
    let mut asked = BTreeSet::new();
    for _ in 0..4 {
        now = now + ASK;
        agreement.handle(now, wall, Input::Timeout);
        asked.extend(outputs(&mut agreement).into_iter().filter_map(|output| match output {
            AgreementOutput::Ask(to, Request::Join { .. }) => Some(to),
            _ => None,
        }));
    }
    assert_eq!(Vec::from_iter(asked), seeds);
}
