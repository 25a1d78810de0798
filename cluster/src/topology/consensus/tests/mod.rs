//! Tests of topology consensus, on a single state machine and on a simulated network.

mod backfill;
mod net;
mod requested;
mod responses;

use self::net::{Net, Packet};
use super::{ConsensusOutput as Output, *};
use crate::model::Timestamp;
use crate::topology::tests::{member, topology};

const EMPTY: Survey = Survey { is_empty: true, latest: 0 };

/// Starts a node without persisted state.
fn new_node(config: LocalConfig) -> Consensus {
    Consensus::new(config, None, 7, 1, Instant::ZERO).unwrap()
}

/// Handles an input at time zero and returns the outputs.
fn step(consensus: &mut Consensus, input: Input) -> Vec<Output> {
    consensus.handle(Instant::ZERO, WallTime::EPOCH, input);
    outputs(consensus)
}

/// Like [`step`], for a response from the member `from`.
fn deliver(consensus: &mut Consensus, from: u16, response: Response) -> Vec<Output> {
    step(consensus, Input::Response(member(from).address, response))
}

/// Like [`step`], for a request.
fn ask(consensus: &mut Consensus, reply_to: u64, request: Request) -> Vec<Output> {
    step(consensus, Input::Request(ReplyTo(reply_to), request))
}

fn snapshot_of(topology: &Topology) -> Response {
    Response::Update(TopologyUpdate::snapshot(topology))
}

fn is_prepare(output: &Output) -> bool {
    matches!(output, Output::PeerRequest(_, Request::Prepare { .. }))
}

fn outputs(consensus: &mut Consensus) -> Vec<Output> {
    std::iter::from_fn(|| consensus.poll_output()).collect()
}

/// Fires the next timeout and returns the outputs.
fn fire_timeout(consensus: &mut Consensus, now: &mut Instant) -> Vec<Output> {
    *now = consensus.poll_timeout().expect("something is due").max(*now);
    consensus.handle(*now, WallTime::EPOCH, Input::Timeout);
    outputs(consensus)
}

/// Returns the change to propose for a change request and the resulting topology.
fn resolve(base: &Topology, change: &Change) -> Result<Option<(Change, Topology)>, Refusal> {
    let change = change.clone();
    let (tag, deadline) = (None, Instant::ZERO);
    ChangeRequest { tag, change, accepts_loss: false, deadline, has_sent_accept: false }
        .resolve(base)
}

/// Returns a prepare request for the epoch after `base`.
fn prepare(base: &Topology, ballot: Ballot) -> Request {
    let update = TopologyUpdate::UpToDate;
    Request::Prepare {
        update,
        base: Stamp::new(base),
        ballot,
        must_freeze: true,
        spared: 0,
        evicted: 0,
    }
}

fn accept(base: &Topology, ballot: Ballot, change: Change) -> Request {
    Request::Accept { update: TopologyUpdate::UpToDate, base: Stamp::new(base), ballot, change }
}

/// Returns a join request from an empty node.
fn join(number: u16) -> Request {
    let (member, replaces) = (member(number), String::new());
    Request::Join { member, cluster: 0, is_empty: true, replaces }
}

#[test]
fn newer_topology_is_requested_until_it_arrives() {
    let mut consensus = new_node(net::config(1));
    outputs(&mut consensus);
    let (other, wall) = (member(2).address, WallTime::from_millis(1_000_000));
    let known = Stamp::new(consensus.current().unwrap());
    let fetch = Output::PeerRequest(other, Request::Fetch(known));
    consensus.handle(Instant::ZERO, wall, Input::NewerEpoch(other, Epoch(2)));
    assert_eq!(outputs(&mut consensus), std::slice::from_ref(&fetch));
    for _ in 0..3 {
        let due = consensus.poll_timeout().unwrap();
        consensus.handle(due, wall, Input::Timeout);
        assert_eq!(outputs(&mut consensus), std::slice::from_ref(&fetch), "no answer has come");
    }
    let newer = consensus.current().unwrap().with(&Change::Join(member(2)));
    let (changes, latest) = (vec![Change::Join(member(2))], Stamp::new(&newer));
    let response = Response::Update(TopologyUpdate::Changes { base: known, changes, latest });
    let due = consensus.poll_timeout().unwrap();
    consensus.handle(due, wall, Input::Response(other, response));
    assert!(outputs(&mut consensus).contains(&Output::Install(newer)));
    assert_eq!(consensus.poll_timeout(), None);
}

#[test]
fn endless_prepares_cost_a_bounded_amount() {
    let mut consensus = new_node(net::config(1));
    outputs(&mut consensus);
    let base = consensus.current().unwrap().clone();
    let wall = WallTime::from_millis(1_000_000);
    let (mut surveyed, mut refused) = (Vec::new(), Vec::new());
    for number in 1..=5_000 {
        let ballot = Ballot { timestamp: number, proposer: 9 };
        let prepare = prepare(&base, ballot);
        consensus.handle(Instant::ZERO, wall, Input::Request(ReplyTo(number), prepare));
        for output in outputs(&mut consensus) {
            match output {
                Output::Survey(reply_to) => surveyed.push(reply_to),
                Output::Response(reply_to, Response::Nack(_)) => refused.push(reply_to),
                other => panic!("{other:?}"),
            }
        }
    }
    assert_eq!((surveyed.len(), refused.len()), (5_000, 5_000 - PREPARE_COUNT_MAX));
    // The most recent requests are still waiting for surveys. The rejected ones get no second
    // reply.
    for reply_to in surveyed {
        consensus.handle(Instant::ZERO, wall, Input::Surveyed(reply_to, EMPTY));
        let is_response = |it: &Output| matches!(it, Output::Response(to, _) if *to == reply_to);
        let answers = outputs(&mut consensus).iter().filter(|it| is_response(it)).count();
        assert_eq!(answers, usize::from(!refused.contains(&reply_to)));
    }
}

/// The member asks its seeds first, because one of them may have a newer topology.
#[test]
fn lone_moved_member_agrees_on_its_address() {
    let mut before = new_node(net::config(1));
    let durable = outputs(&mut before).into_iter().find_map(|it| match it {
        Output::Persist(bytes) => Some(bytes),
        _ => None,
    });
    let (mut config, joiner) = (net::config(1), net::config(1).member.address);
    config.seeds = vec![joiner];
    config.member.address.set_port(4_711);
    let here = config.member.address;
    let mut moved = Consensus::new(config, durable.as_deref(), 7, 2, Instant::ZERO).unwrap();
    let mut now = Instant::ZERO;
    let sent: Vec<Output> = (0..2).flat_map(|_| fire_timeout(&mut moved, &mut now)).collect();
    let sent = sent.iter().filter_map(|it| match it {
        Output::PeerRequest(to, Request::Join { .. }) => Some(*to),
        _ => None,
    });
    assert_eq!(sent.collect::<Vec<_>>(), [joiner, here]);
}

/// Returns the second of two members and their topology.
fn second_of_two() -> (Consensus, Topology) {
    let mut consensus = new_node(net::config(2));
    let base = topology(2, 3);
    ask(&mut consensus, 1, Request::Learn(TopologyUpdate::snapshot(&base)));
    (consensus, base)
}

fn promised_by(number: u16, ballot: Ballot) -> Response {
    Response::Promised { voter: member(number).id, ballot, accepted: None, latest: 0 }
}

fn accepted_by(number: u16, ballot: Ballot) -> Response {
    Response::Accepted { voter: member(number).id, ballot }
}

const FLUSH: Change = Change::Flush { timestamp: 77, node: 1 };

const EARLY: Ballot = Ballot { timestamp: 5, proposer: 1 };
const LATE: Ballot = Ballot { timestamp: 6, proposer: 1 };

/// The proposer has disappeared. The acceptor's freeze expires repeatedly while its own proposal is
/// in flight.
#[test]
fn finishing_an_accepted_change_does_not_spin() {
    let (mut consensus, base) = second_of_two();
    let (wall, mut now) = (WallTime::EPOCH, Instant::ZERO);
    consensus.handle(now, wall, Input::Request(ReplyTo(2), prepare(&base, EARLY)));
    consensus.handle(now, wall, Input::Surveyed(ReplyTo(2), EMPTY));
    consensus.handle(now, wall, Input::Request(ReplyTo(3), accept(&base, EARLY, FLUSH)));
    let accepted = outputs(&mut consensus);
    let [.., Output::Persist(durable), Output::Response(ReplyTo(3), response)] = &accepted[..]
    else {
        panic!("{accepted:?}");
    };
    assert_eq!(response, &accepted_by(2, EARLY));
    let started = Consensus::new(net::config(2), Some(durable), 7, 1, now).unwrap();
    assert!(started.is_frozen(), "the accepted flush may be chosen");
    let end = now + FREEZE_TIME * 20;
    while now < end {
        let before = now;
        fire_timeout(&mut consensus, &mut now);
        assert!(now > before, "a timeout stays due after it was handled");
        assert!(consensus.is_frozen(), "it may be decided");
    }
}

/// A slow core delivers a survey that was taken before writes resumed.
#[test]
fn survey_expires_with_its_freeze() {
    let (mut consensus, base) = second_of_two();
    let (wall, mut now) = (WallTime::EPOCH, Instant::ZERO);
    assert_eq!(ask(&mut consensus, 2, prepare(&base, EARLY)), [Output::Survey(ReplyTo(2))]);
    assert!(consensus.is_frozen());
    now = now + FREEZE_TIME;
    consensus.handle(now, wall, Input::Timeout);
    let refused = Output::Response(ReplyTo(2), Response::Nack(Ballot::default()));
    assert_eq!(outputs(&mut consensus), [Output::Thaw, refused]);
    consensus.handle(now, wall, Input::Request(ReplyTo(3), prepare(&base, LATE)));
    assert_eq!(outputs(&mut consensus), [Output::Survey(ReplyTo(3))]);
    consensus.handle(now, wall, Input::Surveyed(ReplyTo(2), EMPTY));
    assert_eq!(outputs(&mut consensus), [], "it was answered");
    consensus.handle(now, wall, Input::Request(ReplyTo(4), accept(&base, EARLY, FLUSH)));
    let refused = Output::Response(ReplyTo(4), Response::Nack(Ballot::default()));
    assert_eq!(outputs(&mut consensus), [refused]);
}

/// The joining node ran standalone before, or its directory was restored.
#[test]
fn joining_node_with_keys_is_refused_harmlessly() {
    let mut net = Net::new(3);
    let joiner = member(4).address;
    net.nonempty.push(joiner);
    net.start(4);
    net.handle(4, Input::NewerEpoch(member(1).address, Epoch(3)));
    for _ in 0..50 {
        net.run(Duration::from_millis(100));
        assert!((1..=3).all(|number| !net.node(number).is_frozen()));
    }
    assert!(net.rejected.contains(&(joiner, Refusal::HoldsOwnData)));
    assert_eq!(net.node(4).current(), None, "a refused node installs no topology");
    assert_eq!(net.node(1).current().map(|it| it.epoch), Some(3));
    // The same node is admitted when it is empty.
    net.nonempty.clear();
    net.start(4);
    net.run(Duration::from_secs(1));
    assert_eq!(net.node(4).current().map(|it| it.members.len()), Some(4));
}

/// The admitting member relies on the joining node's claim to be empty, so the claim must still
/// hold when the accept request arrives.
#[test]
fn joining_node_accepts_admission_only_while_empty() {
    let base = topology(2, 3);
    for is_empty in [true, false] {
        let mut consensus = new_node(net::config(3));
        assert_eq!(step(&mut consensus, Input::Timeout), [Output::Survey(ReplyTo::LOCAL_SURVEY)]);
        let survey = Survey { is_empty, latest: 0 };
        let sent = step(&mut consensus, Input::Surveyed(ReplyTo::LOCAL_SURVEY, survey));
        let join =
            Request::Join { member: member(3), cluster: 0, is_empty, replaces: String::new() };
        assert_eq!(sent, [Output::PeerRequest(member(1).address, join)]);
        let accept = Request::Accept {
            update: TopologyUpdate::snapshot(&base),
            base: Stamp::new(&base),
            ballot: EARLY,
            change: Change::Join(member(3)),
        };
        let accepted = Output::Response(ReplyTo(1), accepted_by(3, EARLY));
        assert_eq!(ask(&mut consensus, 1, accept).contains(&accepted), is_empty);
        assert_eq!(consensus.current().is_some(), is_empty, "only an empty node installs it");
    }
}

/// Returns a node that may be the first of its cluster.
fn listening_node() -> (Consensus, WallTime) {
    let config = LocalConfig { bootstrap: BootstrapMode::AfterListening, ..net::config(1) };
    let consensus = new_node(config);
    assert_eq!((consensus.current(), consensus.is_listening()), (None, true));
    (consensus, WallTime::EPOCH)
}

/// Runs until `to`. Returns all outputs and the time at which the node first had a topology.
fn run(consensus: &mut Consensus, from: Instant, to: Instant) -> (Vec<Output>, Option<Instant>) {
    let (mut now, mut seen, mut installed_at) = (from, Vec::new(), None);
    loop {
        consensus.handle(now, WallTime::EPOCH, Input::Timeout);
        while let Some(output) = consensus.poll_output() {
            if let Output::Survey(reply_to) = output {
                consensus.handle(now, WallTime::EPOCH, Input::Surveyed(reply_to, EMPTY));
            }
            seen.push(output);
        }
        installed_at = installed_at.or_else(|| consensus.current().map(|_| now));
        match consensus.poll_timeout() {
            Some(due) if due < to => now = due.max(now),
            _ => return (seen, installed_at),
        }
    }
}

/// The first node bootstraps a cluster after listening for an existing one.
#[test]
fn first_node_listens_before_forming_a_cluster() {
    let (mut consensus, _) = listening_node();
    let start = Instant::ZERO + Duration::from_secs(3);
    let (seen, formed_at) = run(&mut consensus, start, start + Duration::from_secs(10));
    assert_eq!(formed_at, Some(start + LISTEN_TIME), "counted from the first timeout");
    let first = Topology::bootstrap(7, [7; 16], 3, member(1));
    let [Output::Survey(_), Output::Persist(_), Output::Install(installed)] = &seen[..] else {
        panic!("{seen:?}");
    };
    assert_eq!(*installed, first);
    assert!(!consensus.is_listening());
}

#[test]
fn cluster_takes_its_first_nodes_settings() {
    let consensus = new_node(LocalConfig { acks_min: 2, ..net::config(1) });
    let first = Topology { acks_min: 2, ..Topology::bootstrap(7, [7; 16], 3, member(1)) };
    assert_eq!(consensus.current(), Some(&first));
    assert_eq!(persisted_topology(&encode_durable_state(&first)).unwrap().token_secret, [7; 16]);
}

/// A node configured to bootstrap does so immediately, and a joining node never does.
#[test]
fn only_configured_node_bootstraps_immediately() {
    let consensus = new_node(net::config(1));
    assert_eq!(consensus.current().map(|it| it.epoch), Some(1));
    let mut consensus = new_node(net::config(2));
    let end = Instant::ZERO + Duration::from_secs(3_600);
    assert_eq!(run(&mut consensus, Instant::ZERO, end).1, None);
}

/// The node lost its directory and was restarted with the same command. The other members still
/// probe or dial it.
#[test]
fn live_cluster_is_joined_instead_of_formed() {
    let (mut consensus, wall) = listening_node();
    let now = Instant::ZERO + Duration::from_millis(1_400);
    let (_, installed_at) = run(&mut consensus, Instant::ZERO, now);
    assert_eq!(installed_at, None);
    let (other, lost) = (member(2).address, Member { id: 99, ..member(1) });
    consensus.handle(now, wall, Input::NewerEpoch(other, Epoch(2)));
    let received = Output::Rejected(other, Refusal::ClusterLives);
    let fetch = Output::PeerRequest(other, Request::Fetch(Stamp::NONE));
    assert_eq!(outputs(&mut consensus), [received.clone(), fetch]);
    let end = now + Duration::from_secs(3_600);
    let (seen, installed_at) = run(&mut consensus, now, end);
    assert_eq!(installed_at, None);
    assert!(!seen.contains(&received), "it is reported once");
    // The node asks to join the cluster in which a member has its address.
    let topology = Topology::bootstrap(5, [5; 16], 3, lost);
    let topology = topology.with(&Change::Join(member(2)));
    consensus.handle(end, wall, Input::Response(other, snapshot_of(&topology)));
    assert_eq!(consensus.current(), Some(&topology));
    outputs(&mut consensus);
    let (seen, _) = run(&mut consensus, end + REQUEST_INTERVAL, end + REQUEST_INTERVAL * 2);
    let join =
        Request::Join { member: member(1), cluster: 5, is_empty: true, replaces: String::new() };
    assert!(seen.contains(&Output::PeerRequest(other, join)), "{seen:?}");
}

#[test]
fn process_pause_does_not_count_as_listening() {
    let (mut consensus, wall) = listening_node();
    let mut now = Instant::ZERO;
    for _ in 0..LISTEN_INTERVAL_COUNT {
        consensus.handle(now, wall, Input::Timeout);
        now = now + LISTEN_TIME;
    }
    assert!(consensus.is_listening());
    consensus.handle(now, wall, Input::NewerEpoch(member(2).address, Epoch(2)));
    assert!(!consensus.is_listening());
}

/// A joining node without a topology does not count as a cluster.
#[test]
fn other_joining_nodes_do_not_prevent_bootstrap() {
    let (mut consensus, wall) = listening_node();
    consensus.handle(Instant::ZERO, wall, Input::NewerEpoch(member(2).address, Epoch(0)));
    consensus.handle(Instant::ZERO, wall, Input::Request(ReplyTo(1), join(2)));
    for response in [Response::Update(TopologyUpdate::UpToDate), Response::Lagging(Stamp::NONE)] {
        consensus.handle(Instant::ZERO, wall, Input::Response(member(2).address, response));
    }
    let (_, installed_at) = run(&mut consensus, Instant::ZERO, Instant::ZERO + LISTEN_TIME * 2);
    assert_eq!(installed_at, Some(Instant::ZERO + LISTEN_TIME));
}

/// A non-member replies with the topology, which lists the members.
#[test]
fn nonmember_redirects_joining_node_to_members() {
    let mut consensus = new_node(net::config(3));
    run(&mut consensus, Instant::ZERO, Instant::ZERO + REQUEST_INTERVAL);
    let snapshot = snapshot_of(&topology(2, 3));
    deliver(&mut consensus, 1, snapshot.clone());
    assert!(ask(&mut consensus, 1, join(4)).contains(&Output::Response(ReplyTo(1), snapshot)));
}

/// A ballot at the integer limit would overflow in the proposer and block all votes forever.
#[test]
fn exhausted_ballot_is_malformed() {
    let base = topology(2, 3);
    let highest_valid = Ballot { timestamp: Ballot::TIMESTAMP_MAX, proposer: 9 };
    for (ballot, is_valid) in
        [(highest_valid, true), (Ballot { timestamp: u64::MAX, proposer: 0 }, false)]
    {
        assert_eq!(Request::decode(&prepare(&base, ballot).encode()).is_ok(), is_valid);
        assert_eq!(Response::decode(&Response::Nack(ballot).encode()).is_ok(), is_valid);
    }
    let last = Topology { epoch: u64::MAX, ..base };
    assert!(Request::decode(&Request::Learn(TopologyUpdate::snapshot(&last)).encode()).is_err());

    // Once the maximum ballot has been used, a node reports that no change can be chosen.
    let mut consensus = new_node(net::config(1));
    outputs(&mut consensus);
    assert_eq!(deliver(&mut consensus, 2, Response::Nack(highest_valid)), []);
    let done = Output::Done(Tag(1), Err(Failure::Refused(Refusal::NoMajority)));
    let change = Change::Flush { timestamp: 1, node: 1 };
    assert_eq!(step(&mut consensus, Input::ChangeRequest(Tag(1), change)), [done]);
}

/// An epoch never has two chosen topologies, so a message about a second one is forged.
#[test]
fn votes_need_the_current_base() {
    let (mut consensus, base) = second_of_two();
    let forged = Topology { replica_count: 1, ..base.clone() };
    let requests = [prepare(&forged, EARLY), accept(&forged, EARLY, FLUSH)];
    for (reply_to, request) in (10..).zip(requests) {
        let current = Output::Response(ReplyTo(reply_to), snapshot_of(&base));
        assert_eq!(ask(&mut consensus, reply_to, request), [current]);
    }
}

/// The member was unreachable during a change, or a message was lost.
#[test]
fn lagging_voter_catches_up_within_the_attempt() {
    let (mut consensus, base) = second_of_two();
    let join = Change::Join(member(3));
    let next = base.with(&join);
    let lagging = Output::Response(ReplyTo(2), Response::Lagging(Stamp::new(&base)));
    assert_eq!(ask(&mut consensus, 2, prepare(&next, EARLY)), [lagging]);
    let (changes, latest) = (vec![join], Stamp::new(&next));
    let update = TopologyUpdate::Changes { base: Stamp::new(&base), changes, latest };
    let again = Request::Prepare {
        update,
        base: latest,
        ballot: EARLY,
        must_freeze: false,
        spared: 0,
        evicted: 0,
    };
    let promised = Output::Response(ReplyTo(3), promised_by(2, EARLY));
    assert_eq!(ask(&mut consensus, 3, again).last(), Some(&promised));
    assert_eq!(consensus.current(), Some(&next));
}

/// The proposer sends missing changes once, so a node that cannot apply them causes no further
/// traffic.
#[test]
fn lagging_voter_is_updated_once() {
    let mut net = Net::new(3);
    let second = member(2).address;
    let base = net.node(1).current().unwrap().clone();
    net.handle(1, Input::ChangeRequest(Tag(1), Change::SetReplicas { count: 2, acks_min: None }));
    net.packets.clear();
    for _ in 0..3 {
        net.handle(1, Input::Response(second, Response::Lagging(Stamp::NONE)));
    }
    let sent: Vec<Packet> = net.packets.drain(..).map(|sent| sent.packet).collect();
    let [Packet::Request(_, Request::Prepare { update: TopologyUpdate::Snapshot(received), .. })] =
        &sent[..]
    else {
        panic!("{sent:?}");
    };
    assert_eq!(**received, base);
}

/// If the changes do not produce the chosen topology, the node requests a full snapshot.
#[test]
fn mismatched_changes_fetch_the_whole_topology() {
    let (mut consensus, base) = second_of_two();
    let latest = Stamp { epoch: base.epoch + 1, hash: 1 };
    let update =
        TopologyUpdate::Changes { base: Stamp::new(&base), changes: vec![Change::Noop], latest };
    let fetch = Output::PeerRequest(member(1).address, Request::Fetch(Stamp::NONE));
    assert_eq!(deliver(&mut consensus, 1, Response::Update(update.clone())), [fetch]);
    assert_eq!(deliver(&mut consensus, 1, Response::Update(update)), [], "once");
    assert_eq!(consensus.current(), Some(&base));
}

/// The node joined through another member's proposal and left before this member proposed its own
/// request to admit it.
#[test]
fn stale_join_readmits_no_departed_member() {
    let mut net = Net::new(3);
    let (fourth, reply_to) = (member(4), ReplyTo(u64::MAX - 1));
    let join = join(4);
    let mut base = net.node(2).current().unwrap().clone();
    let first = Stamp::new(&base);
    let consensus = net.nodes.get_mut(&member(2).address).unwrap();
    consensus.handle(net.now, WallTime::EPOCH, Input::Request(reply_to, join));
    outputs(consensus);
    let changes =
        vec![Change::Join(fourth.clone()), Change::Leave { id: fourth.id, is_forced: true }];
    for change in &changes {
        base = base.with(change);
    }
    assert_eq!(base.members.len(), 3, "the node held no replicas");
    let update = TopologyUpdate::Changes { base: first, changes, latest: Stamp::new(&base) };
    for number in 1..=3 {
        let from = member(number % 3 + 1).address;
        net.handle(number, Input::Response(from, Response::Update(update.clone())));
    }
    net.packets.clear();
    net.run(Duration::from_secs(5));
    assert_eq!(net.node(1).current(), Some(&base));
}

/// Returns the queued changes in order.
fn queued(consensus: &Consensus) -> Vec<&Change> {
    consensus.queue.iter().map(|request| &request.change).collect()
}

/// A core repeats its reports until the other members know them.
#[test]
fn repeated_report_is_queued_once() {
    let mut net = Net::new(3);
    let (second, id) = (member(2).address, member(2).id);
    // The node has a new store.
    let (now, consensus) = (net.now, net.nodes.get_mut(&second).unwrap());
    consensus.on_data_loss_suspected(now, 77);
    assert!(consensus.must_join());
    net.run(Duration::from_secs(1));
    assert_eq!(net.node(1).current().unwrap().recovering, [2]);
    assert!(!net.node(2).must_join());
    let round = net.node(2).current().unwrap().gc.round;
    net.isolated.push(second);
    for _ in 0..QUEUE_LEN_MAX {
        net.handle(2, Input::Recovered);
        net.handle(2, Input::GcReport(round, Timestamp(5)));
        net.handle(2, Input::GcReport(round + 1, Timestamp(6)));
    }
    // The report of a recovering member does not count.
    assert_eq!(queued(net.node(2)), [&Change::Recovered { id, store: 77 }]);
    net.isolated.clear();
    net.run(Duration::from_secs(3));
    assert_eq!(net.node(1).current().unwrap().recovering, [0; 0]);
    assert_eq!(queued(net.node(2)), [&Change::Noop; 0]);

    let round = net.node(2).current().unwrap().gc.round;
    net.isolated.push(second);
    for _ in 0..2 {
        net.handle(2, Input::GcReport(round, Timestamp(7)));
    }
    let settled = Change::GcReport { id, round, floor: 7 };
    assert_eq!(queued(net.node(2)), [&settled]);
    net.isolated.clear();
    net.run(Duration::from_secs(3));
    let known = net.node(1).current().unwrap().clone();
    assert_eq!((known.apply(&settled), queued(net.node(2)).len()), (Ok(None), 0));
    net.handle(2, Input::GcReport(round, Timestamp(7)));
    assert_eq!(queued(net.node(2)).len(), 0, "the report is already recorded");
}

/// A replacement inherits its predecessor's ring positions.
#[test]
fn replacement_follows_the_topology() {
    let base = topology(2, 3);
    let replaces = Change::Replace { joiner: member(3), old_id: member(2).id };
    let topology = base.with(&replaces);
    assert_ne!(topology.member(member(3).id()).map(|it| it.ring_seed), Some(member(3).ring_seed));
    let durable = encode_durable_state(&topology);
    let consensus = Consensus::new(net::config(3), Some(&durable), 7, 1, Instant::ZERO).unwrap();
    assert!(!consensus.must_join());
}

/// The node has learned of the cluster without asking to join it.
#[test]
fn joining_node_with_keys_reports_refusal() {
    let mut consensus = new_node(net::config(3));
    let from = member(1).address;
    let full = Survey { is_empty: false, latest: 0 };
    step(&mut consensus, Input::Surveyed(ReplyTo::LOCAL_SURVEY, full));
    step(&mut consensus, Input::NewerEpoch(from, Epoch(2)));
    let received = Output::Rejected(from, Refusal::HoldsOwnData);
    assert!(deliver(&mut consensus, 1, snapshot_of(&topology(2, 3))).contains(&received));
    assert!(consensus.current().is_none() && consensus.fetch.is_none());
}

/// Returns the first `count` requests that the node sends while it gets no replies.
fn sent_requests(consensus: &mut Consensus, count: usize) -> Vec<(SocketAddr, Request)> {
    let (mut sent, mut now) = (Vec::new(), Instant::ZERO);
    while sent.len() < count {
        for output in fire_timeout(consensus, &mut now) {
            match output {
                Output::PeerRequest(to, request) => sent.push((to, request)),
                Output::Survey(reply_to) => {
                    consensus.handle(now, WallTime::EPOCH, Input::Surveyed(reply_to, EMPTY));
                }
                _ => {}
            }
        }
    }
    sent
}

/// The first candidate may be unreachable.
#[test]
fn seeds_and_members_are_contacted_round_robin() {
    let seeds: Vec<SocketAddr> = (1..=3).map(|number| member(number).address).collect();
    let mut joiner = new_node(LocalConfig { seeds: seeds.clone(), ..net::config(9) });
    let order = |sent: Vec<(SocketAddr, Request)>| -> Vec<SocketAddr> {
        sent.into_iter().map(|(to, _)| to).collect()
    };
    assert_eq!(order(sent_requests(&mut joiner, 6)), [&seeds[..], &seeds[..]].concat());

    let durable = encode_durable_state(&topology(3, 3));
    let mut third = Consensus::new(net::config(3), Some(&durable), 7, 1, Instant::ZERO).unwrap();
    outputs(&mut third);
    step(&mut third, Input::NewerEpoch(seeds[0], Epoch(9)));
    let order = order(sent_requests(&mut third, 6));
    assert!(order.contains(&seeds[0]) && order.contains(&seeds[1]), "{order:?}");
}

/// Sending the member number prevents a removed member from being admitted as a new one.
#[test]
fn member_with_another_store_identifies_itself() {
    let (mut consensus, _) = second_of_two();
    consensus.on_data_loss_suspected(Instant::ZERO, 77);
    let (_, request) = sent_requests(&mut consensus, 1).remove(0);
    let Request::Join { member: received, .. } = request else { panic!("{request:?}") };
    assert_eq!(received, Member { node: 2, store: 77, ..member(2) });
}

/// A node with data learns whether it was a member. An admissible node is queued only once.
#[test]
fn join_rejects_nonempty_node_and_queues_once() {
    let (mut consensus, base) = second_of_two();
    let mut try_join = |cluster, is_empty| {
        let replaces = String::new();
        let join = Request::Join { member: member(3), cluster, is_empty, replaces };
        let is_response = |it: &Output| matches!(it, Output::Response(..));
        let response = ask(&mut consensus, 1, join).into_iter().find(is_response);
        (response, consensus.queue.len())
    };
    let rejected = |refusal| Some(Output::Response(ReplyTo(1), Response::Rejected(refusal)));
    assert_eq!(try_join(0, false), (rejected(Refusal::HoldsOwnData), 0));
    assert_eq!(try_join(base.cluster, false), (rejected(Refusal::WasRemoved), 0));
    let pending = || Some(Output::Response(ReplyTo(1), Response::Pending));
    assert_eq!((try_join(0, true), try_join(0, true)), ((pending(), 1), (pending(), 1)));
}
