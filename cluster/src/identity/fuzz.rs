//! Fuzzes handshakes and signed datagrams: see [`crate::fuzz`].

use super::trust::Mode;
use super::*;
use crate::fuzz::{self, Corpus, Source};
use crate::model::time::WallTime;

const TARGET: u16 = 3;
const MODES: [Mode; 3] = [Mode::Unsigned, Mode::Signed, Mode::Certified];
/// The numbers of special identities. Those from 1 to 3 are trusted nodes.
const UNTRUSTED: u8 = 4;
const FOREIGN_ISSUER: u8 = 8;
const ISSUER: u8 = 9;

fn identity(number: u8) -> Identity {
    Identity::from_secret([number; 32])
}

fn credentials(number: u8, mode: Mode) -> Credentials {
    let public = |number| identity(number).public();
    let security = match mode {
        Mode::Unsigned => Security::Off,
        Mode::Signed => Security::Sign(Trust::Keys((1..UNTRUSTED).map(public).collect())),
        Mode::Certified => {
            let issuer = identity(if number == UNTRUSTED { FOREIGN_ISSUER } else { ISSUER });
            let certificate = Certificate::issue(&issuer, public(number), "blue");
            Security::Sign(Trust::ClusterKeys { keys: vec![public(ISSUER)], certificate })
        }
    };
    Credentials { identity: identity(number), security, cluster: "blue".to_owned() }
}

fn hello(source: &mut Source<'_>, number: u8) -> Hello {
    let address = std::net::SocketAddr::from(([10, 0, 0, number], 7_000));
    let cluster_id = source.pick(&[0, 0, 7, 8]);
    Hello { address, store: number.into(), epoch: source.number(), started_ms: 1_000, cluster_id }
}

/// Runs several concurrent handshakes whose messages may be misrouted, delayed, duplicated or
/// corrupted.
fn run_handshakes(source: &mut Source<'_>) {
    let modes = [source.pick(&MODES), source.pick(&MODES)];
    let (mut handshakes, mut messages) = (Vec::new(), vec![Vec::new()]);
    for index in 0..4_u8 {
        let number = 1 + source.byte() % 4;
        let local = credentials(number, modes[usize::from(index) / 2]);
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
                let is_trusted = peer.key != identity(UNTRUSTED).public();
                assert!(is_trusted || !local.security.is_signing(), "the peer is not trusted");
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
    let mode = source.pick(&MODES);
    let receiver = credentials(1, mode);
    let mut verifier = DatagramAuth::new(1_000);
    let mut senders: Vec<(Credentials, DatagramAuth)> =
        (2..=4).map(|it| (credentials(it, mode), DatagramAuth::new(1_000))).collect();
    let mut wall = WallTime::from_millis(1_700_000_000_000);
    let (mut captured, mut accepted) = (Vec::new(), Vec::<(Sender, Vec<u8>)>::new());
    while !source.is_empty() {
        wall = if source.one_in(32) {
            WallTime::from_millis(source.number())
        } else {
            wall + source.delay()
        };
        if source.one_in(3) || captured.is_empty() {
            let (local, signer) = &mut senders[source.below(3)];
            // Each datagram has a distinct payload.
            let payload = [&captured.len().to_le_bytes()[..], &source.bytes(4)].concat();
            captured.push(signer.seal(local, wall, &payload));
        }
        let mut bytes = source.pick(&captured);
        source.maybe_corrupt(&mut bytes);
        let arrival = Arrival { wall, from: ([10, 0, 0, 1], 7_000).into() };
        if let Ok((sender, _)) = verifier.open(&receiver, arrival, &bytes) {
            assert_ne!(sender, Sender::Verified(identity(UNTRUSTED).id()));
            let is_first = !accepted.contains(&(sender, bytes.clone()));
            assert!(is_first || !mode.is_signed(), "a signed datagram is accepted at most once");
            accepted.push((sender, bytes));
        }
    }
}

#[test]
fn fuzz_handshake_admits_no_untrusted_peer() {
    fuzz::run!(Corpus::Required, 150, 200, run_handshakes);
}

#[test]
fn fuzz_datagrams_are_trusted_and_taken_once() {
    fuzz::run!(Corpus::Required, 150, 200, deliver_datagrams);
}

#[test]
fn fuzz_reasons_and_certificates_reject_arbitrary_bytes() {
    let valid = Refusal::Untrusted(identity(2).public());
    fuzz::run!(Corpus::Required, 2_000, 200, |source| {
        let mut bytes = valid.encode().unwrap_or_default();
        source.maybe_corrupt(&mut bytes);
        let _ = Refusal::decode(&bytes);
        let bytes = source.bytes(200);
        let _ = Refusal::decode(&bytes);
        if let Some(bytes) = bytes.first_chunk::<CERTIFICATE_BYTES>() {
            let certificate = Certificate::from_bytes(*bytes);
            let (key, node) = (identity(ISSUER).public(), identity(1).public());
            assert!(!certificate.verify(key, node, "blue"), "the certificate is not signed");
        }
    });
}
