//! Tests of a single state machine with handcrafted packets. Cluster tests are in
//! `tests/sim/src/swim`.

mod probing;
mod randomized;

use super::packet::Body;
use super::roster::LiveDigest;
use super::*;

const SECOND: Duration = Duration::from_secs(1);
const START: Instant = Instant::ZERO;
const CLUSTER: u64 = 1;
const PING: Body = Body::Ping { target: MemberId(1), nonce: 5 };

fn address(id: u64) -> SocketAddr {
    SocketAddr::from(((0x0a00_0001 + u32::try_from(id).unwrap()).to_be_bytes(), 7_000))
}

fn member(id: u64, state: State, incarnation: u32) -> SwimMember {
    SwimMember { id: MemberId(id), address: address(id), state, incarnation, run: 1_000 }
}

/// Returns member 1 before it has received any packet.
fn new_swim(config: Config) -> Swim {
    let local =
        LocalNode { id: MemberId(1), address: address(1), started_ms: 1_000, cluster: CLUSTER };
    Swim::new(config, local, 7, Instant::ZERO)
}

fn header(sender: SwimMember) -> Header {
    let live_digest = LiveDigest::default();
    Header { cluster: CLUSTER, sender, started_ms: sender.run, epoch: 0, live_digest }
}

fn packet(sender: SwimMember, body: Body, claims: &[SwimMember]) -> Vec<u8> {
    let mut writer = Writer::new(&header(sender), body, usize::MAX);
    for claim in claims {
        assert!(writer.push(&Claim { member: *claim, accuser: sender.id }));
    }
    writer.finish()
}

fn outputs(swim: &mut Swim) -> Vec<SwimOutput> {
    std::iter::from_fn(|| swim.poll_output()).collect()
}

fn datagram(swim: &mut Swim, now: Instant, bytes: &[u8]) -> Vec<SwimOutput> {
    swim.handle(now, Input::Datagram { from: address(2), sender: Sender::Unverified, bytes });
    outputs(swim)
}

fn hear_gossip(
    swim: &mut Swim,
    now: Instant,
    from: SwimMember,
    claims: &[SwimMember],
) -> Vec<SwimOutput> {
    let bytes = packet(from, Body::Gossip, claims);
    datagram(swim, now, &bytes)
}

fn timeout(swim: &mut Swim, now: Instant) -> Vec<SwimOutput> {
    swim.handle(now, Input::Timeout);
    outputs(swim)
}

fn exchange(swim: &mut Swim, now: Instant, bytes: &[u8]) -> Vec<SwimOutput> {
    swim.handle(now, Input::Exchange { bytes, sender: Sender::Unverified });
    outputs(swim)
}

fn changes(outputs: &[SwimOutput]) -> Vec<SwimMember> {
    let changed = outputs.iter().filter_map(|it| match it {
        SwimOutput::Changed(member) => Some(*member),
        _ => None,
    });
    changed.collect()
}

/// An owned [`super::Packet`].
#[derive(Debug, PartialEq)]
struct Packet {
    header: Header,
    body: Body,
    claims: Vec<Claim>,
}

fn parse(bytes: &[u8]) -> Packet {
    let super::Packet { header, body, claims } = packet::parse(bytes).unwrap();
    Packet { header, body, claims: claims.iter().collect() }
}

fn sent(outputs: &[SwimOutput]) -> Vec<(SocketAddr, Packet)> {
    let datagrams = outputs.iter().filter_map(|it| match it {
        SwimOutput::Datagram { to, bytes } => Some((*to, parse(bytes))),
        _ => None,
    });
    datagrams.collect()
}

#[test]
fn ping_adds_sender_and_is_acked() {
    let mut swim = new_swim(Config::lan());
    let two = member(2, State::Alive, 0);
    let outputs = datagram(&mut swim, START, &packet(two, PING, &[]));
    assert_eq!(changes(&outputs), [two]);
    let sent = sent(&outputs);
    assert_eq!(sent.len(), 1);
    assert_eq!((sent[0].0, sent[0].1.body), (address(2), Body::Ack { nonce: 5 }));
    assert_eq!(swim.members().count(), 2);
}

#[test]
fn ping_for_a_predecessor_is_ignored() {
    let mut swim = new_swim(Config::lan());
    let ping = Body::Ping { target: MemberId(9), nonce: 5 };
    let outputs = datagram(&mut swim, START, &packet(member(2, State::Alive, 0), ping, &[]));
    assert_eq!(sent(&outputs), []);
}

#[test]
fn own_suspicion_is_refuted_immediately() {
    let mut swim = new_swim(Config::lan());
    for state in [State::Suspect, State::Dead, State::Left] {
        let before = swim.member(MemberId(1)).unwrap().incarnation;
        let claimed_state = member(1, state, before + 3);
        let gossip = packet(member(2, State::Alive, 0), Body::Gossip, &[claimed_state]);
        let replies = sent(&datagram(&mut swim, START, &gossip));
        assert_eq!(replies.len(), 1);
        let (to, reply) = &replies[0];
        assert_eq!(*to, address(2));
        assert_eq!(reply.header.sender, member(1, State::Alive, before + 4));
        // A repeated claim changes nothing, but its sender receives the refutation again.
        let replies = sent(&datagram(&mut swim, START, &gossip));
        assert_eq!(replies[0].1.header.sender, member(1, State::Alive, before + 4));
    }
    assert_eq!(swim.stats().refutation_count, 3);
    assert_eq!(swim.members().count(), 2);
}

#[test]
fn exhausted_incarnations_begin_a_new_run() {
    let mut swim = new_swim(Config::lan());
    let claimed_state = member(1, State::Dead, u32::MAX);
    hear_gossip(&mut swim, START, member(2, State::Alive, 0), &[claimed_state]);
    let local = swim.member(MemberId(1)).unwrap();
    assert_eq!((local.run, local.incarnation, local.state), (1_001, 0, State::Alive));
}

/// The refutation must supersede the forged claim and still be a valid packet.
#[test]
fn highest_run_is_refuted_by_incarnation() {
    for (run, expected) in [(packet::RUN_MAX - 1, (0, 1)), (packet::RUN_MAX, (4, 0))] {
        let mut swim = new_swim(Config::lan());
        let forged = SwimMember { run, ..member(1, State::Dead, 3) };
        let bytes = packet(member(2, State::Alive, 0), Body::Gossip, &[forged]);
        let emitted = sent(&datagram(&mut swim, Instant::ZERO, &bytes));
        let local = emitted.first().expect("a refutation is sent").1.header.sender;
        assert_eq!((local.incarnation, local.run), (expected.0, run + expected.1));
        assert!(local.rank() > forged.rank());
    }
}

#[test]
fn incarnation_is_raised_only_by_its_owner() {
    let mut swim = new_swim(Config::lan());
    hear_gossip(&mut swim, START, member(2, State::Alive, 4), &[member(3, State::Alive, 2)]);
    let mut now = START;
    for _ in 0..200 {
        now = swim.poll_timeout().unwrap().max(now);
        timeout(&mut swim, now);
    }
    assert_eq!(swim.member(MemberId(2)), Some(&member(2, State::Dead, 4)));
    assert_eq!(swim.member(MemberId(3)), Some(&member(3, State::Dead, 2)));
}

#[test]
fn death_of_unknown_member_is_ignored() {
    let mut swim = new_swim(Config::lan());
    let claims = [member(3, State::Dead, 0), member(4, State::Left, 0)];
    let two = member(2, State::Alive, 0);
    hear_gossip(&mut swim, START, two, &claims);
    exchange(&mut swim, START, &packet(two, Body::ExchangeReply, &claims));
    assert_eq!(swim.members().count(), 2);
}

#[test]
fn request_has_one_reply_and_a_reply_none() {
    let mut swim = new_swim(Config::lan());
    let two = member(2, State::Alive, 0);
    for (body, reply_count) in [(Body::ExchangeRequest, 1), (Body::ExchangeReply, 0)] {
        let bytes = packet(two, body, &[member(3, State::Alive, 0)]);
        let outputs = exchange(&mut swim, START, &bytes);
        let replies = outputs.iter().filter(|it| matches!(it, SwimOutput::Exchange { .. }));
        assert_eq!(replies.count(), reply_count);
        assert_eq!(sent(&outputs), []);
    }
}

/// Only a node that reports a dead member as alive receives a correction.
#[test]
fn stale_alive_claim_is_corrected_to_sender() {
    let mut swim = new_swim(Config::lan());
    let (two, three) = (member(2, State::Alive, 0), member(3, State::Dead, 0));
    let alive = SwimMember { state: State::Alive, ..three };
    hear_gossip(&mut swim, START, two, &[alive]);
    hear_gossip(&mut swim, START, two, &[three]);
    let replies = sent(&hear_gossip(&mut swim, START, two, &[alive]));
    assert_eq!(replies.len(), 1);
    assert_eq!(replies[0].1.claims.iter().map(|it| it.member).collect::<Vec<_>>(), [three]);
    let request = packet(two, Body::ExchangeRequest, &[]);
    swim.handle(START, Input::Exchange { sender: Sender::Unverified, bytes: &request });
    let Some(SwimOutput::Exchange { bytes, .. }) = swim.poll_output() else { panic!("no reply") };
    assert_eq!(parse(&bytes).claims, [Claim::new(two)]);
}

#[test]
fn forgotten_member_returns_only_by_refuting() {
    let mut swim = new_swim(Config { forget_after: SECOND, ..Config::lan() });
    let (two, three) = (member(2, State::Alive, 0), member(3, State::Alive, 0));
    let dead = SwimMember { state: State::Dead, ..three };
    hear_gossip(&mut swim, START, two, &[three]);
    hear_gossip(&mut swim, START, two, &[dead]);
    let now = START + SECOND;
    assert!(timeout(&mut swim, now).contains(&SwimOutput::Forgotten(MemberId(3))));
    let replies = sent(&hear_gossip(&mut swim, now, two, &[three]));
    assert_eq!(replies[0].1.claims[0].member, dead);
    exchange(&mut swim, now, &packet(two, Body::ExchangeReply, &[three]));
    assert_eq!(swim.member(MemberId(3)), None);
    // The node receives the claim about itself and supersedes it.
    let replies = sent(&datagram(&mut swim, now, &packet(three, PING, &[])));
    assert_eq!(replies[0].1.claims[0].member, dead);
    let refuted = SwimMember { incarnation: 1, ..three };
    datagram(&mut swim, now, &packet(refuted, PING, &[]));
    assert_eq!(swim.member(MemberId(3)), Some(&refuted));
}

/// A death reported in an exchange becomes a suspicion, and the suspect is notified immediately.
#[test]
fn death_in_an_exchange_becomes_a_suspicion() {
    let mut swim = new_swim(Config::lan());
    let (two, three) = (member(2, State::Alive, 0), member(3, State::Alive, 0));
    hear_gossip(&mut swim, START, two, &[three]);
    let dead = SwimMember { state: State::Dead, ..three };
    let outputs = exchange(&mut swim, START, &packet(two, Body::ExchangeReply, &[dead]));
    let suspect = SwimMember { state: State::Suspect, ..three };
    assert_eq!(changes(&outputs), [suspect]);
    let emitted = sent(&outputs);
    assert_eq!((emitted.len(), emitted[0].0), (1, address(3)));
    assert_eq!(emitted[0].1.claims[0].member, suspect);
}

#[test]
fn new_run_wins_at_any_address() {
    let mut swim = new_swim(Config::lan());
    let old = member(2, State::Alive, 9);
    hear_gossip(&mut swim, START, old, &[]);
    let left = member(2, State::Left, 9);
    hear_gossip(&mut swim, START, member(3, State::Alive, 0), &[left]);
    let new = SwimMember { run: 2_000, address: address(8), ..member(2, State::Alive, 0) };
    let outputs = hear_gossip(&mut swim, START, new, &[]);
    assert_eq!(changes(&outputs), [new]);
    assert_eq!(swim.member(MemberId(2)), Some(&new));
}

#[test]
fn newer_epoch_is_reported_once() {
    let mut swim = new_swim(Config::lan());
    swim.handle(START, Input::Topology { epoch: 5, member_count: 1 });
    let sender = member(2, State::Alive, 0);
    let mut emitted = Vec::new();
    for epoch in [4, 5, 6, 6, 5, 9] {
        let header = Header { epoch, ..header(sender) };
        let bytes = Writer::new(&header, Body::Gossip, 1_000).finish();
        emitted.extend(datagram(&mut swim, START, &bytes).into_iter().filter_map(|it| match it {
            SwimOutput::Epoch { from, epoch } => Some((from, epoch)),
            _ => None,
        }));
    }
    assert_eq!(emitted, [(address(2), 6), (address(2), 9)]);
    let replies = sent(&datagram(&mut swim, START, &packet(sender, PING, &[])));
    assert_eq!(replies[0].1.header.epoch, 5);
}

#[test]
fn foreign_or_misrouted_packets_are_ignored() {
    let mut swim = new_swim(Config::lan());
    let sender = member(2, State::Alive, 0);
    let header = Header { cluster: CLUSTER + 1, epoch: 9, ..header(sender) };
    let foreign = Writer::new(&header, Body::Gossip, 1_000).finish();
    assert_eq!(datagram(&mut swim, START, &foreign), []);
    assert_eq!(datagram(&mut swim, START, &packet(sender, Body::ExchangeRequest, &[])), []);
    assert_eq!(exchange(&mut swim, START, &packet(sender, Body::Gossip, &[])), []);
    assert_eq!(swim.stats().foreign_packet_count, 1);
    assert_eq!(swim.stats().bad_packet_count, 2);
    assert_eq!(swim.members().count(), 1);
}

/// A member can sign any content, but only under its own identity.
#[test]
fn impersonated_packet_is_ignored() {
    let mut swim = new_swim(Config::lan());
    let impostor = Sender::Verified(MemberId(3));
    let earlier = SwimMember { run: 1, address: address(3), ..member(1, State::Alive, 0) };
    let left = member(2, State::Left, 0);
    for claimed in [earlier, member(2, State::Alive, 0), left] {
        for body in [Body::Gossip, Body::Ack { nonce: 1 }, PING] {
            let bytes = &packet(claimed, body, &[]);
            swim.handle(START, Input::Datagram { from: address(3), sender: impostor, bytes });
        }
        let bytes = packet(claimed, Body::ExchangeRequest, &[]);
        swim.handle(START, Input::Exchange { sender: impostor, bytes: &bytes });
    }
    assert_eq!(outputs(&mut swim), []);
    assert_eq!((swim.members().count(), swim.stats().impostor_packet_count), (1, 12));
    // Claims about third members are accepted.
    let bytes = packet(member(3, State::Alive, 0), Body::Gossip, &[member(2, State::Alive, 0)]);
    swim.handle(START, Input::Datagram { from: address(3), sender: impostor, bytes: &bytes });
    assert_eq!(swim.members().count(), 3);
}

#[test]
fn leaving_node_announces_it_and_stops() {
    let mut swim = new_swim(Config::lan());
    let two = member(2, State::Alive, 0);
    hear_gossip(&mut swim, START, two, &[]);
    swim.handle(START, Input::Leave);
    let announcements = sent(&outputs(&mut swim));
    assert_eq!(announcements[0].1.header.sender, member(1, State::Left, 0));
    assert_eq!(datagram(&mut swim, START, &packet(two, PING, &[])), []);
    swim.handle(START, Input::Join(&[address(3)]));
    assert_eq!(outputs(&mut swim), []);
    let mut rounds = 0;
    while let Some(at) = swim.poll_timeout() {
        timeout(&mut swim, at);
        rounds += 1;
        assert!(rounds < 20, "the node stops sending");
    }
}

#[test]
fn full_member_list_evicts_dead_members() {
    let mut swim = new_swim(Config::lan());
    let two = member(2, State::Alive, 0);
    let flood = |ids: std::ops::Range<u64>, state| {
        let claims: Vec<SwimMember> = ids.map(|id| member(id, state, 0)).collect();
        packet(two, Body::ExchangeReply, &claims)
    };
    let count = MEMBERS_MAX as u64;
    exchange(&mut swim, START, &flood(3..count + 1_003, State::Alive));
    assert_eq!(swim.members().count(), MEMBERS_MAX + 1);
    assert_eq!(swim.stats().refused_member_count, 1_001);
    hear_gossip(&mut swim, START, two, &[member(3, State::Left, 0)]);
    let late = member(count + 2_000, State::Alive, 0);
    let outputs = hear_gossip(&mut swim, START, late, &[]);
    assert!(outputs.contains(&SwimOutput::Forgotten(MemberId(3))));
    assert_eq!(swim.member(late.id), Some(&late));
    assert_eq!(swim.members().count(), MEMBERS_MAX + 1);
}

#[test]
fn paused_node_restarts_its_probes() {
    let mut swim = new_swim(Config::lan());
    hear_gossip(&mut swim, START, member(2, State::Alive, 0), &[]);
    let now = swim.poll_timeout().unwrap();
    timeout(&mut swim, now);
    assert_eq!(changes(&timeout(&mut swim, now + SECOND * 30)), []);
    assert_eq!(swim.local_health(), 1);
    assert_eq!(swim.stats().pause_count, 1);
    assert_eq!(swim.stats().failed_probe_count, 0);
}

#[test]
fn node_that_is_its_own_seed_is_alone() {
    let mut swim = new_swim(Config::lan());
    swim.handle(START, Input::Join(&[address(1)]));
    assert_eq!(outputs(&mut swim), []);
    // The node receives its own packet through another of its addresses.
    swim.handle(START, Input::Join(&[address(5)]));
    let Some(SwimOutput::Exchange { bytes, .. }) = swim.poll_output() else { panic!("no request") };
    assert_eq!(exchange(&mut swim, START, &bytes), []);
    assert_eq!(swim.members().count(), 1);
}
