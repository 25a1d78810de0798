//! Fuzzes handshakes and signed datagrams: see [`crate::fuzz`].

use super::*;
use crate::fuzz::{self, Source};
use crate::time::WallTime;

const TARGET: u16 = 3;

fn identity(number: u8) -> Identity {
    Identity::from_secret([number; 32])
}

/// Returns a node with one of the three security modes. No other node trusts node 4.
fn local(number: u8, security: usize) -> Credentials {
    let identity = identity(number);
    let security = match security {
        0 => Security::Off,
        1 => Security::Sign(Trust::Keys((1..=3).map(|it| self::identity(it).public()).collect())),
        _ => {
            let issuer = if number == 4 { self::identity(8) } else { self::identity(9) };
            let certificate = Certificate::issue(&issuer, identity.public(), "blue");
            Security::Sign(Trust::ClusterKeys {
                keys: vec![self::identity(9).public()],
                certificate,
            })
        }
    };
    Credentials { identity, security, cluster: "blue".to_owned() }
}

fn hello(source: &mut Source<'_>, number: u8) -> Hello {
    let address = std::net::SocketAddr::from(([10, 0, 0, number], 7_000));
    let cluster_id = source.pick(&[0, 0, 7, 8]);
    Hello { address, store: number.into(), epoch: source.number(), started_ms: 1_000, cluster_id }
}

/// Runs several concurrent handshakes whose messages may be misrouted, delayed, duplicated or
/// corrupted.
fn run_handshakes(source: &mut Source<'_>) {
    let modes = [source.below(3), source.below(3)];
    let (mut handshakes, mut messages) = (Vec::new(), vec![Vec::new()]);
    for index in 0..4_u8 {
        let number = 1 + source.byte() % 4;
        let local = local(number, modes[usize::from(index) / 2]);
        let (hello, random) = (hello(source, number), [index; 32]);
        let end = if index % 2 == 0 {
            let (handshake, first) = Handshake::initiate(&local, hello, random, TARGET);
            messages.push(first);
            handshake
        } else {
            Handshake::respond(&local, hello, random, TARGET)
        };
        handshakes.push((local, end));
    }
    while !source.is_empty() {
        let mut message = source.pick(&messages);
        if source.one_in(8) {
            message = source.bytes(64);
        }
        source.maybe_corrupt(&mut message);
        let index = source.below(handshakes.len());
        let (local, handshake) = &mut handshakes[index];
        let response = match handshake.on_message(local, &message) {
            Ok(Step::Send(bytes)) => Some(bytes),
            Ok(Step::Finished { send, peer }) => {
                let is_trusted = peer.key != identity(4).public() || !local.security.is_signing();
                assert!(is_trusted, "the peer is not trusted");
                assert_ne!(peer.id, local.identity.id());
                send
            }
            Err(refusal) => refusal.encode(),
        };
        messages.extend(response.filter(|it| it.len() <= MESSAGE_BYTES_MAX));
        messages.drain(..messages.len().saturating_sub(12));
    }
}

/// Delivers datagrams from a few senders, one of them untrusted, in any order and at any time.
fn deliver_datagrams(source: &mut Source<'_>) {
    let mode = source.below(3);
    let receiver = local(1, mode);
    let mut verifier = DatagramAuth::new(1_000);
    let mut senders: Vec<(Credentials, DatagramAuth)> =
        (2..=4).map(|it| (local(it, mode), DatagramAuth::new(1_000))).collect();
    let mut wall = WallTime::from_millis(1_700_000_000_000);
    let (mut captured, mut accepted) = (Vec::new(), Vec::<(Sender, Vec<u8>)>::new());
    while !source.is_empty() {
        wall = if source.one_in(32) {
            WallTime::from_millis(source.number())
        } else {
            wall + source.delay()
        };
        if source.one_in(3) || captured.is_empty() {
            let (local, seal) = &mut senders[source.below(3)];
            // Each datagram has a distinct payload.
            let payload = [&captured.len().to_le_bytes()[..], &source.bytes(4)].concat();
            captured.push(seal.seal(local, wall, &payload));
        }
        let mut bytes = source.pick(&captured);
        source.maybe_corrupt(&mut bytes);
        let arrival = Arrival { wall, from: ([10, 0, 0, 1], 7_000).into() };
        if let Ok((sender, _)) = verifier.open(&receiver, arrival, &bytes) {
            let is_trusted = sender != Sender::Verified(identity(4).id());
            assert!(is_trusted, "the peer is not trusted");
            let is_first = !accepted.contains(&(sender, bytes.clone()));
            assert!(is_first || mode == 0, "a signed datagram is accepted at most once");
            accepted.push((sender, bytes));
        }
    }
}

#[test]
fn fuzz_handshake_admits_no_untrusted_peer() {
    fuzz::run!(150, 200, run_handshakes);
}

#[test]
fn fuzz_datagrams_are_trusted_and_taken_once() {
    fuzz::run!(150, 200, deliver_datagrams);
}

#[test]
fn fuzz_reasons_and_certificates_reject_arbitrary_bytes() {
    let valid = Refusal::Untrusted(identity(2).public());
    fuzz::run!(2_000, 200, |source| {
        let mut bytes = valid.encode().unwrap_or_default();
        source.maybe_corrupt(&mut bytes);
        let _ = Refusal::decode(&bytes);
        let bytes = source.bytes(200);
        let _ = Refusal::decode(&bytes);
        if let Some(bytes) = bytes.first_chunk::<CERTIFICATE_BYTES>() {
            let certificate = Certificate::from_bytes(*bytes);
            let (key, node) = (identity(9).public(), identity(1).public());
            assert!(!certificate.verify(key, node, "blue"), "the certificate is not signed");
        }
    });
}
