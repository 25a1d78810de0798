use proptest::prelude::*;

use super::*;
use crate::identity::{Certificate, Identity, MESSAGE_BYTES_MAX, Reason, Trust};

const TARGET: u16 = 3;

fn identity(seed: u8) -> Identity {
    Identity::from_secret([seed; 32])
}

fn hello(seed: u8) -> Hello {
    let address = format!("10.0.0.{seed}:7000").parse().unwrap();
    let number = u64::from(seed);
    Hello { address, store: number, epoch: 2, started_ms: 1_000 + number, cluster_id: 0 }
}

fn local(seed: u8, security: Security) -> Credentials {
    Credentials { identity: identity(seed), security, cluster: "blue".to_owned() }
}

/// Returns a node that trusts the keys generated from these seeds.
fn listed(seed: u8, trusted: &[u8]) -> Credentials {
    let keys = trusted.iter().map(|seed| identity(*seed).public()).collect();
    local(seed, Security::Sign(Trust::Keys(keys)))
}

/// Returns a node with a certificate for `cluster`, signed by the cluster key generated from this
/// seed.
fn certified(seed: u8, cluster_key: u8, cluster: &str) -> Credentials {
    let certificate = Certificate::issue(&identity(cluster_key), identity(seed).public(), cluster);
    let key = identity(9).public();
    local(seed, Security::Sign(Trust::ClusterKeys { keys: vec![key], certificate }))
}

fn pairs() -> [(Credentials, Credentials); 3] {
    [
        (local(1, Security::Off), local(2, Security::Off)),
        (listed(1, &[1, 2]), listed(2, &[1, 2])),
        (certified(1, 9, "blue"), certified(2, 9, "blue")),
    ]
}

struct Pair<'a> {
    initiator: (&'a Credentials, Handshake),
    responder: (&'a Credentials, Handshake),
}

/// Returns both ends and the first message.
fn start<'a>(initiator: &'a Credentials, responder: &'a Credentials) -> (Pair<'a>, Vec<u8>) {
    let (handshake, first) = Handshake::initiate(initiator, hello(1), [11; 32], TARGET);
    let server = Handshake::respond(responder, hello(2), [22; 32], TARGET);
    (Pair { initiator: (initiator, handshake), responder: (responder, server) }, first)
}

fn expect_send(step: Step) -> Vec<u8> {
    let Step::Send(message) = step else { panic!("{step:?}") };
    message
}

fn expect_finished(step: Step) -> (Option<Vec<u8>>, Peer) {
    let Step::Finished { send, peer } = step else { panic!("{step:?}") };
    (send, peer)
}

impl Pair<'_> {
    fn send_to_responder(&mut self, bytes: &[u8]) -> Result<Step, Refusal> {
        self.responder.1.on_message(self.responder.0, bytes)
    }

    fn send_to_initiator(&mut self, bytes: &[u8]) -> Result<Step, Refusal> {
        self.initiator.1.on_message(self.initiator.0, bytes)
    }
}

/// Runs a handshake, passing each message and its index through `tamper`, and returns both ends'
/// results.
fn run(
    initiator: &Credentials,
    responder: &Credentials,
    mut tamper: impl FnMut(usize, &mut Vec<u8>),
) -> Result<(Peer, Peer), Refusal> {
    let (mut pair, mut first) = start(initiator, responder);
    tamper(0, &mut first);
    let mut second = expect_send(pair.send_to_responder(&first)?);
    tamper(1, &mut second);
    let (third, responder_seen) = expect_finished(pair.send_to_initiator(&second)?);
    let mut third = third.unwrap();
    tamper(2, &mut third);
    let (last, initiator_seen) = expect_finished(pair.send_to_responder(&third)?);
    assert_eq!(last, None);
    Ok((responder_seen, initiator_seen))
}

fn refusal(initiator: &Credentials, responder: &Credentials) -> Refusal {
    run(initiator, responder, |_, _| {}).unwrap_err()
}

#[test]
fn handshake_authenticates_both_ends_and_derives_keys() {
    for (initiator, responder) in pairs() {
        let mut lens = Vec::new();
        let (second, first) = run(&initiator, &responder, |_, message| {
            assert!(message.len().is_multiple_of(8));
            assert!(message.len() <= MESSAGE_BYTES_MAX);
            lens.push(message.len());
        })
        .unwrap();
        assert_eq!((second.id, second.key), (responder.identity.id(), responder.identity.public()));
        assert_eq!((first.id, first.key), (initiator.identity.id(), initiator.identity.public()));
        assert_eq!((second.hello, first.hello), (hello(2), hello(1)));
        let expected = match initiator.security.mode() {
            Mode::Unsigned => [224, 224, 8],
            Mode::Signed => [224, 288, 72],
            Mode::Certified => [288, 352, 72],
        };
        assert_eq!(lens, expected);
        assert_eq!(second.keys.is_some(), initiator.security.is_signing());
        if let (Some(second), Some(first)) = (second.keys, first.keys) {
            assert_eq!((second.send, second.receive), (first.receive, first.send));
            assert_ne!(second.send, second.receive);
        }
    }
}

#[test]
fn other_random_bytes_make_other_keys() {
    let (initiator, responder) = (listed(1, &[2]), listed(2, &[1]));
    let (one, _) = run(&initiator, &responder, |_, _| {}).unwrap();
    let (mut other, first) = Handshake::initiate(&initiator, hello(1), [12; 32], TARGET);
    let mut server = Handshake::respond(&responder, hello(2), [22; 32], TARGET);
    let second = expect_send(server.on_message(&responder, &first).unwrap());
    let (_, two) = expect_finished(other.on_message(&initiator, &second).unwrap());
    assert_ne!(one.keys, two.keys);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn arbitrary_bytes_are_refused_without_a_panic(bytes: Vec<u8>) {
        for (initiator, responder) in pairs() {
            let (mut ends, _) = start(&initiator, &responder);
            prop_assert!(ends.send_to_responder(&bytes).is_err());
            prop_assert!(ends.send_to_initiator(&bytes).is_err());
        }
    }
}

/// Restricts `modify` to the message with index `nth`.
fn on_nth(nth: usize, modify: impl Fn(&mut Vec<u8>)) -> impl FnMut(usize, &mut Vec<u8>) {
    move |index, message| {
        if index == nth {
            modify(message);
        }
    }
}

#[test]
#[ignore = "slow"]
fn modified_byte_fails_signed_handshake() {
    for (initiator, responder) in &pairs()[1..] {
        let mut lens = [0; 3];
        run(initiator, responder, |number, message| lens[number] = message.len()).unwrap();
        for (number, len) in lens.into_iter().enumerate() {
            for at in 0..len {
                let changed = run(initiator, responder, on_nth(number, |it| it[at] ^= 1));
                assert!(changed.is_err(), "message {number}, byte {at}");
            }
        }
    }
}

#[test]
fn truncated_or_padded_message_is_refused() {
    for (initiator, responder) in &pairs() {
        for number in 0..3 {
            let longer = run(initiator, responder, on_nth(number, |it| it.extend([0_u8; 8])));
            assert_eq!(longer.unwrap_err(), Refusal::Malformed);
            let shorter = run(initiator, responder, on_nth(number, |it| it.truncate(it.len() - 1)));
            assert_eq!(shorter.unwrap_err(), Refusal::Malformed);
        }
    }
}

#[test]
fn replayed_introduction_finishes_nothing() {
    let (initiator, responder) = (listed(1, &[2]), listed(2, &[1]));
    let mut messages = Vec::new();
    run(&initiator, &responder, |_, message| messages.push(message.clone())).unwrap();
    let mut again = Handshake::respond(&responder, hello(2), [33; 32], TARGET);
    let second = expect_send(again.on_message(&responder, &messages[0]).unwrap());
    assert_ne!(second, messages[1]);
    let replayed = again.on_message(&responder, &messages[2]);
    assert_eq!(replayed.unwrap_err(), Refusal::BadSignature);
    // The responder's earlier reply is invalid for another introduction.
    let (mut other, _) = Handshake::initiate(&initiator, hello(1), [12; 32], TARGET);
    let replayed = other.on_message(&initiator, &messages[1]);
    assert_eq!(replayed.unwrap_err(), Refusal::BadSignature);
}

#[test]
fn reflected_messages_are_refused() {
    for (initiator, responder) in pairs() {
        let (mut pair, first) = start(&initiator, &responder);
        assert_eq!(pair.send_to_initiator(&first).unwrap_err(), Refusal::Malformed);
        // Reflect the message to the same node on another connection, where it is the responder.
        let mut same = Handshake::respond(&initiator, hello(1), [44; 32], TARGET);
        assert_eq!(same.on_message(&initiator, &first).unwrap_err(), Refusal::SameKey);
        // The responder's own signature is not a valid proof for the initiator.
        let second = expect_send(pair.send_to_responder(&first).unwrap());
        let signature = &second[second.len() - 64..];
        if let Ok(signature) = signature.try_into()
            && initiator.security.is_signing()
        {
            let proof = encode_proof(initiator.security.mode(), Some(signature));
            assert_eq!(pair.send_to_responder(&proof).unwrap_err(), Refusal::BadSignature);
        }
    }
}

#[test]
fn ended_handshake_takes_no_input() {
    let (initiator, responder) = (listed(1, &[2]), listed(2, &[1]));
    let (mut pair, first) = start(&initiator, &responder);
    assert_eq!(pair.send_to_responder(&[]).unwrap_err(), Refusal::Malformed);
    assert_eq!(pair.send_to_responder(&first).unwrap_err(), Refusal::Malformed);
}

#[test]
fn enabling_signing_midway_rejects_unsigned_peer() {
    let (initiator, responder) = (local(1, Security::Off), local(2, Security::Off));
    let (mut pair, first) = start(&initiator, &responder);
    let second = expect_send(pair.send_to_responder(&first).unwrap());
    let (proof, _) = expect_finished(pair.send_to_initiator(&second).unwrap());
    let signing = listed(2, &[1]);
    let (_, mut server) = pair.responder;
    let refused = server.on_message(&signing, &proof.unwrap()).unwrap_err();
    assert_eq!(refused, Refusal::Security { signs: false });
}

#[test]
fn untrusted_key_is_refused_before_verification() {
    let untrusted = listed(3, &[1, 2]);
    let expected = Refusal::Untrusted(untrusted.identity.public());
    assert_eq!(refusal(&untrusted, &listed(2, &[1, 2])), expected);
    // The responder trusts the initiator, which does not trust the responder.
    let (initiator, responder) = (listed(1, &[2]), listed(3, &[1]));
    let (mut pair, first) = start(&initiator, &responder);
    let second = expect_send(pair.send_to_responder(&first).unwrap());
    assert_eq!(pair.send_to_initiator(&second).unwrap_err(), expected);
}

#[test]
fn certificate_must_match_cluster_and_cluster_key() {
    let responder = certified(2, 9, "blue");
    let key = identity(1).public();
    let expected = Refusal::BadCertificate(key);
    assert_eq!(refusal(&certified(1, 8, "blue"), &responder), expected);
    assert_eq!(refusal(&certified(1, 9, "red"), &responder), expected);
    assert_eq!(refusal(&listed(1, &[2]), &responder), Refusal::NoCertificate(key));
}

#[test]
fn node_with_certificate_can_be_on_list() {
    let (initiator, responder) = (certified(1, 9, "blue"), listed(2, &[1]));
    let (mut pair, first) = start(&initiator, &responder);
    let second = expect_send(pair.send_to_responder(&first).unwrap());
    // In the other direction a certificate is needed.
    let expected = Refusal::NoCertificate(responder.identity.public());
    assert_eq!(pair.send_to_initiator(&second).unwrap_err(), expected);
}

#[test]
fn refusals_distinguish_cluster_shard_and_security() {
    let responder = listed(2, &[1]);
    let mut red = listed(1, &[2]);
    red.cluster = "red".to_owned();
    assert_eq!(refusal(&red, &responder), Refusal::WrongCluster { name: "red".to_owned() });
    let unsigned = local(1, Security::Off);
    assert_eq!(refusal(&unsigned, &responder), Refusal::Security { signs: false });
    let initiator = listed(1, &[2]);
    assert_eq!(refusal(&initiator, &local(2, Security::Off)), Refusal::Security { signs: true });
    let (_, first) = Handshake::initiate(&initiator, hello(1), [1; 32], TARGET + 1);
    let mut server = Handshake::respond(&responder, hello(2), [2; 32], TARGET);
    let refused = server.on_message(&responder, &first).unwrap_err();
    assert_eq!(refused, Refusal::WrongShard { target: TARGET + 1 });
}

/// Two clusters with the same name cannot connect, but a node without a cluster can connect to
/// either.
#[test]
fn clusters_of_one_name_stay_apart() {
    let (initiator, responder) = (listed(1, &[2]), listed(2, &[1]));
    let hello_in = |cluster_id, seed| Hello { cluster_id, ..hello(seed) };
    for (peer_id, local_id, is_accepted) in
        [(0, 0, true), (7, 0, true), (0, 7, true), (7, 7, true), (7, 8, false)]
    {
        let (_, first) = Handshake::initiate(&initiator, hello_in(peer_id, 1), [1; 32], TARGET);
        let mut server = Handshake::respond(&responder, hello_in(local_id, 2), [2; 32], TARGET);
        let expected = (!is_accepted).then_some(Refusal::WrongClusterId { cluster_id: peer_id });
        assert_eq!(server.on_message(&responder, &first).err(), expected);
    }
}

#[test]
fn connection_to_self_or_clone_is_noticed() {
    for (initiator, _) in pairs() {
        assert_eq!(refusal(&initiator, &initiator), Refusal::SameKey);
    }
}

#[test]
fn low_order_ephemeral_key_is_refused() {
    let (initiator, responder) = (listed(1, &[2]), listed(2, &[1]));
    // A trusted but misbehaving node signs the modified message that it sent.
    let mut one = [0; 32];
    one[0] = 1;
    for weak in [[0; 32], one] {
        let (mut pair, mut first) = start(&initiator, &responder);
        first[40..72].copy_from_slice(&weak);
        let State::AwaitResponder { introduction, .. } = &mut pair.initiator.1.state else {
            panic!("the initiator awaits the responder")
        };
        introduction.clone_from(&first);
        let second = expect_send(pair.send_to_responder(&first).unwrap());
        let (proof, _) = expect_finished(pair.send_to_initiator(&second).unwrap());
        assert_eq!(pair.send_to_responder(&proof.unwrap()).unwrap_err(), Refusal::WeakKey);
    }
}

#[test]
fn refused_peer_receives_the_reason() {
    let untrusted = listed(3, &[1, 2]);
    let responder = listed(2, &[1]);
    let (mut pair, first) = start(&untrusted, &responder);
    let refusal = pair.send_to_responder(&first).unwrap_err();
    let received = pair.send_to_initiator(&refusal.encode().unwrap()).unwrap_err();
    assert_eq!(received, Refusal::ByPeer(Reason::Untrusted));
    assert_eq!(received.encode(), None);
    assert!(received.to_string().starts_with("the peer refused the connection: it does not trust"));
}

#[test]
fn keys_are_not_printed() {
    let (peer, _) = run(&listed(1, &[2]), &listed(2, &[1]), |_, _| {}).unwrap();
    assert!(format!("{peer:?}").contains("Keys(..)"));
}
