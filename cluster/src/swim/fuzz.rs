//! Fuzzes the membership protocol and its packet parser: see [`crate::fuzz`].

use super::packet;
use super::roster::LiveDigest;
use super::*;
use crate::fuzz::{self, Corpus, Source};

const CLUSTER: u64 = 1;
const DATAGRAM_BYTES_MAX: usize = Config::lan().datagram_bytes_max;

fn id(source: &mut Source<'_>) -> MemberId {
    if source.one_in(16) { MemberId(source.number()) } else { MemberId(1 + source.number() % 5) }
}

pub(crate) fn address(source: &mut Source<'_>) -> SocketAddr {
    let host = 1 + source.byte() % 5;
    SocketAddr::from(([127, 0, 0, host], 7_000))
}

fn member(source: &mut Source<'_>) -> SwimMember {
    let states = [State::Alive, State::Suspect, State::Dead, State::Left];
    let run = if source.one_in(4) { source.number() >> 1 } else { 1_000 };
    let incarnation = source.pick(&[0, 1, 2, u32::MAX - 1, u32::MAX]);
    let (id, state) = (id(source), source.pick(&states));
    SwimMember { id, address: address(source), state, incarnation, run }
}

fn body(source: &mut Source<'_>) -> Body {
    let (target, nonce) = (id(source), source.number());
    match source.below(9) {
        0 | 1 => Body::Ping { target, nonce },
        2 => Body::PingReq { target, nonce, address: address(source) },
        3 => Body::Ack { nonce },
        4 => source.pick(&[Body::RelayedAck { nonce }, Body::Nack { nonce }]),
        5 => Body::Gossip,
        6 => Body::Correction,
        7 => Body::ExchangeRequest,
        _ => Body::ExchangeReply,
    }
}

/// Generates a packet that a member, or an attacker with its key, could send.
pub(crate) fn arbitrary_packet(source: &mut Source<'_>) -> Vec<u8> {
    let mut sender = member(source);
    sender.state = if source.one_in(8) { State::Left } else { State::Alive };
    let epoch = if source.one_in(4) { source.number() } else { 0 };
    let cluster = if source.one_in(16) { source.number() } else { CLUSTER };
    let live_digest = LiveDigest { count: source.byte().into(), sum: source.number() };
    let header = Header { cluster, sender, started_ms: sender.run, epoch, live_digest };
    let mut writer = Writer::new(&header, body(source), DATAGRAM_BYTES_MAX);
    for _ in 0..source.below(6) {
        writer.push(&Claim { member: member(source), accuser: id(source) });
    }
    let mut bytes = writer.finish();
    source.maybe_corrupt(&mut bytes);
    bytes
}

pub(crate) fn new_swim(number: u8) -> Swim {
    let local = LocalNode {
        id: MemberId(number.into()),
        address: SocketAddr::from(([127, 0, 0, number], 7_000)),
        started_ms: 1_000,
        cluster: CLUSTER,
    };
    Swim::new(Config::lan(), local, number.into(), Instant::ZERO)
}

fn run_arbitrary_inputs(source: &mut Source<'_>) {
    let (mut swim, mut now) = (new_swim(1), Instant::ZERO);
    while !source.is_empty() {
        now = now + source.delay();
        let bytes = arbitrary_packet(source);
        let seeds = [address(source), address(source)];
        let input = match source.below(12) {
            0..=2 => {
                now = swim.poll_timeout().map_or(now, |due| due.max(now));
                Input::Timeout
            }
            3..=6 => {
                Input::Datagram { from: address(source), sender: Sender::Unverified, bytes: &bytes }
            }
            7..=8 => Input::Exchange { sender: Sender::Unverified, bytes: &bytes },
            9 => Input::Join(&seeds),
            10 => Input::DuplicateIdentity(address(source)),
            _ if source.one_in(32) => Input::Leave,
            _ => Input::Topology { epoch: source.number(), member_count: 5 },
        };
        swim.handle(now, input);
        let mut count = 0;
        while let Some(output) = swim.poll_output() {
            count += 1;
            assert!(count <= 1_000, "one event caused too many outputs");
            match output {
                SwimOutput::Datagram { bytes, .. } => {
                    assert!(bytes.len() <= DATAGRAM_BYTES_MAX);
                    assert!(packet::parse(&bytes).is_some_and(|it| !it.body.is_exchange()));
                }
                SwimOutput::Exchange { bytes, .. } => {
                    assert!(packet::parse(&bytes).is_some_and(|it| it.body.is_exchange()));
                }
                _ => {}
            }
        }
    }
}

#[test]
#[cfg_attr(not(fuzzing), ignore = "slow")]
fn fuzz_swim_survives_arbitrary_input() {
    fuzz::run!(Corpus::None, 2_000, 1_500, run_arbitrary_inputs);
}

#[test]
fn fuzz_arbitrary_bytes_are_a_packet_or_none() {
    fuzz::run!(Corpus::Required, 4_000, 400, |source| {
        let bytes = source.bytes(400);
        if let Some(packet) = packet::parse(&bytes) {
            let mut writer = Writer::new(&packet.header, packet.body, usize::MAX);
            assert!(packet.claims.iter().all(|claim| writer.push(&claim)));
            assert_eq!(packet::parse(&writer.finish()).map(|it| it.header), Some(packet.header));
        }
    });
}
