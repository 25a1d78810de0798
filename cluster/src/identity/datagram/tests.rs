use proptest::prelude::*;

use super::*;
use crate::identity::Identity;

const WALL: WallTime = WallTime::from_millis(1_700_000_000_000);
const STARTED_MS: u64 = 1_600_000_000_000;
const PAYLOAD: &[u8] = b"some gossip";

fn identity(number: u16) -> Identity {
    let mut secret = [7; 32];
    secret[..2].copy_from_slice(&number.to_le_bytes());
    Identity::from_secret(secret)
}

fn local(number: u16, security: Security) -> Credentials {
    Credentials { identity: identity(number), security, cluster: "blue".to_owned() }
}

fn listed(number: u16, trusted: &[u16]) -> Credentials {
    let keys = trusted.iter().map(|it| identity(*it).public()).collect();
    local(number, Security::Sign(Trust::Keys(keys)))
}

fn certified(number: u16, cluster_key: u16, cluster: &str) -> Credentials {
    let node = identity(number).public();
    let certificate = Certificate::issue(&identity(cluster_key), node, cluster);
    let key = identity(999).public();
    local(number, Security::Sign(Trust::ClusterKeys { keys: vec![key], certificate }))
}

/// Returns a sender and a receiver for each security mode.
fn pairs() -> [(Credentials, Credentials); 3] {
    [
        (local(1, Security::Off), local(2, Security::Off)),
        (listed(1, &[2]), listed(2, &[1, 3])),
        (certified(1, 999, "blue"), certified(2, 999, "blue")),
    ]
}

/// Returns an arrival from the sender's usual address.
fn usual(wall: WallTime) -> Arrival {
    Arrival { wall, from: SocketAddr::from(([10, 0, 0, 1], 7_000)) }
}

/// Returns an arrival from an unknown address.
fn unknown(wall: WallTime) -> Arrival {
    Arrival { wall, from: SocketAddr::from(([192, 0, 2, 66], 7_000)) }
}

/// Returns the identity that a datagram from this sender proves.
fn expected_sender(sender: &Credentials) -> Sender {
    if sender.security.is_signing() {
        Sender::Verified(sender.identity.id())
    } else {
        Sender::Unverified
    }
}

fn new_auth() -> DatagramAuth {
    DatagramAuth::new(STARTED_MS)
}

fn seal_once(sender: &Credentials) -> Vec<u8> {
    new_auth().seal(sender, WALL, PAYLOAD)
}

/// Returns the result of opening a datagram at a fresh receiver.
fn open_once(receiver: &Credentials, bytes: &[u8]) -> Result<Sender, DatagramError> {
    new_auth().open(receiver, usual(WALL), bytes).map(|(sender, _)| sender)
}

#[test]
fn datagram_carries_sender_and_payload() {
    let overheads = [32, 128, 192];
    for ((sender, receiver), overhead) in pairs().into_iter().zip(overheads) {
        for payload in [&b""[..], PAYLOAD, &[7; PAYLOAD_BYTES_MAX]] {
            let (mut signer, mut verifier) = (new_auth(), new_auth());
            let bytes = signer.seal(&sender, WALL, payload);
            assert_eq!(bytes.len(), payload.len() + overhead);
            let opened = verifier.open(&receiver, usual(WALL), &bytes);
            assert_eq!(opened, Ok((expected_sender(&sender), payload)));
            assert_eq!(verifier.stats(), DatagramStats { accepted: 1, ..Default::default() });
        }
    }
}

#[test]
fn modified_datagram_is_rejected_without_state() {
    for (sender, receiver) in pairs() {
        let (bytes, mut verifier) = (seal_once(&sender), new_auth());
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            // Spread the attempts over several seconds to stay within the verification budget.
            let wall = WALL + Duration::from_secs(at as u64 % 20);
            assert!(verifier.open(&receiver, usual(wall), &changed).is_err(), "byte {at}");
        }
        assert!(verifier.senders.is_empty());
        assert_eq!(verifier.stats().accepted + verifier.stats().throttled, 0);
        assert!(verifier.open(&receiver, usual(WALL), &bytes).is_ok());
    }
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn arbitrary_bytes_are_dropped_without_a_panic(mut bytes: Vec<u8>, mode in 0_u8..4) {
        for (_, receiver) in pairs() {
            prop_assert_eq!(open_once(&receiver, &bytes), Err(DatagramError::Malformed));
        }
        let mut prefixed = [&MAGIC[..], &[FORMAT, mode, 0, 0]].concat();
        prefixed.extend(xxh3_64(b"blue").to_le_bytes());
        prefixed.append(&mut bytes);
        for (_, receiver) in pairs() {
            prop_assert!(open_once(&receiver, &prefixed).is_err());
        }
    }
}

#[test]
fn truncated_or_oversized_datagram_is_dropped() {
    for (sender, receiver) in pairs() {
        let bytes = seal_once(&sender);
        for len in 0..bytes.len() {
            assert!(open_once(&receiver, &bytes[..len]).is_err(), "{len} bytes");
        }
        let mut long = bytes;
        long.resize(DATAGRAM_BYTES_MAX + 1, 0);
        assert_eq!(open_once(&receiver, &long), Err(DatagramError::Malformed));
    }
}

#[test]
fn datagram_is_accepted_once() {
    let [_, signed @ ..] = pairs();
    for (sender, receiver) in signed {
        let (mut signer, mut verifier) = (new_auth(), new_auth());
        let bytes: Vec<_> = (0..70).map(|_| signer.seal(&sender, WALL, PAYLOAD)).collect();
        let mut open = |at: usize| verifier.open(&receiver, usual(WALL), &bytes[at]).map(|_| ());
        assert_eq!([open(5), open(5)], [Ok(()), Err(DatagramError::Replayed)]);
        // Datagrams may be reordered within the window.
        assert_eq!([open(3), open(3)], [Ok(()), Err(DatagramError::Replayed)]);
        assert_eq!(open(69), Ok(()));
        assert_eq!([open(5), open(6)], [Err(DatagramError::Replayed), Ok(())]);
        assert_eq!([open(4), open(0)], [Err(DatagramError::Replayed); 2]);
        let stats = verifier.stats();
        assert_eq!((stats.accepted, stats.replayed), (4, 5));
    }
}

/// A restarted sender continues with higher numbers, and one whose clock was set back is accepted
/// after an idle period.
#[test]
fn replay_window_survives_restarts_and_clock_resets() {
    let (sender, receiver) = (listed(1, &[2]), listed(2, &[1]));
    let mut verifier = new_auth();
    let mut before = new_auth();
    let old: Vec<_> = (0..9).map(|_| before.seal(&sender, WALL, PAYLOAD)).collect();
    assert!(verifier.open(&receiver, usual(WALL), &old[7]).is_ok());
    let later = DatagramAuth::new(STARTED_MS + 1).seal(&sender, WALL, PAYLOAD);
    assert!(verifier.open(&receiver, usual(WALL), &later).is_ok());
    assert_eq!(verifier.open(&receiver, usual(WALL), &old[8]), Err(DatagramError::Replayed));
    let mut set_back = DatagramAuth::new(STARTED_MS - 10_000);
    let idle_time = 2 * CLOCK_SKEW_MAX;
    for (wall, is_accepted) in [
        (WALL, false),
        (WALL + idle_time, false),
        (WALL + idle_time + Duration::from_millis(1), true),
    ] {
        let bytes = set_back.seal(&sender, wall, PAYLOAD);
        assert_eq!(verifier.open(&receiver, usual(wall), &bytes).is_ok(), is_accepted);
        // By then the previously accepted datagrams are too old.
        assert!(verifier.open(&receiver, usual(wall), &later).is_err());
    }
}

#[test]
fn clock_offset_limit_is_enforced() {
    let (sender, receiver) = (listed(1, &[2]), listed(2, &[1]));
    let bytes = seal_once(&sender);
    let (edge, over) = (CLOCK_SKEW_MAX, CLOCK_SKEW_MAX + Duration::from_millis(1));
    for (wall, is_accepted) in
        [(WALL + edge, true), (WALL - edge, true), (WALL + over, false), (WALL - over, false)]
    {
        let opened = new_auth().open(&receiver, usual(wall), &bytes).map(|_| ());
        assert_eq!(opened, if is_accepted { Ok(()) } else { Err(DatagramError::Skewed) });
    }
}

#[test]
fn untrusted_foreign_and_mismatched_datagrams_are_dropped() {
    let receiver = listed(2, &[1]);
    let dropped = |sender: &Credentials| open_once(&receiver, &seal_once(sender)).unwrap_err();
    assert_eq!(dropped(&listed(3, &[2])), DatagramError::Untrusted);
    assert_eq!(dropped(&local(1, Security::Off)), DatagramError::Security);
    let mut red = listed(1, &[2]);
    red.cluster = "red".to_owned();
    assert_eq!(dropped(&red), DatagramError::Foreign);
    // Even with the right tag, the signature covers the other cluster's name.
    let mut moved = seal_once(&red);
    moved[8..16].copy_from_slice(&cluster_tag(&receiver).to_le_bytes());
    assert_eq!(open_once(&receiver, &moved), Err(DatagramError::Forged));
    let off = local(2, Security::Off);
    assert_eq!(open_once(&off, &seal_once(&listed(1, &[2]))), Err(DatagramError::Security));
}

#[test]
fn datagram_with_own_key_is_accepted() {
    for node in [listed(2, &[1]), local(2, Security::Off), certified(2, 999, "blue")] {
        let opened = open_once(&node, &seal_once(&node));
        assert_eq!(opened, Ok(expected_sender(&node)));
    }
}

#[test]
fn certificate_must_match_cluster_and_cluster_key() {
    let receiver = certified(2, 999, "blue");
    for untrusted in [certified(1, 998, "blue"), certified(1, 999, "red"), listed(1, &[2])] {
        assert_eq!(open_once(&receiver, &seal_once(&untrusted)), Err(DatagramError::Untrusted));
    }
    // Certificates are public but invalid for any other node.
    let mut thief = certified(1, 999, "blue");
    thief.identity = identity(3);
    assert_eq!(open_once(&receiver, &seal_once(&thief)), Err(DatagramError::Untrusted));
}

#[test]
fn certificate_is_verified_once() {
    let (sender, receiver) = (certified(1, 999, "blue"), certified(2, 999, "blue"));
    let (mut signer, mut verifier) = (new_auth(), new_auth());
    for _ in 0..3 {
        let bytes = signer.seal(&sender, WALL, PAYLOAD);
        assert!(verifier.open(&receiver, usual(WALL), &bytes).is_ok());
    }
    // The budget covers the first datagram's certificate and signature, and the other datagrams'
    // signatures.
    assert!(verifier.global_budget.try_spend(WALL, 5));
    assert!(!verifier.global_budget.try_spend(WALL, 5));
}

#[test]
fn flood_is_throttled_without_starving_others() {
    let receiver = listed(2, &[1, 3, 4]);
    let mut verifier = new_auth();
    let (known, mut signer) = (listed(1, &[2]), new_auth());
    let (flooded, mut flood) = (listed(3, &[2]), new_auth());
    let first = signer.seal(&known, WALL, PAYLOAD);
    assert!(verifier.open(&receiver, usual(WALL), &first).is_ok());
    let first = flood.seal(&flooded, WALL, PAYLOAD);
    assert!(verifier.open(&receiver, usual(WALL), &first).is_ok());
    // Forged datagrams in the name of a known sender and of an unknown one.
    for mut forged in [flood.seal(&flooded, WALL, PAYLOAD), seal_once(&listed(4, &[2]))] {
        *forged.last_mut().unwrap() ^= 1;
        for _ in 0..1_000 {
            assert!(verifier.open(&receiver, usual(WALL), &forged).is_err());
        }
    }
    let stats = verifier.stats();
    assert_eq!(stats.forged + 2, u64::from(2 * VERIFICATIONS_PER_SENDER));
    assert_eq!(stats.throttled, 2_000 - stats.forged);
    let bytes = signer.seal(&known, WALL, PAYLOAD);
    assert!(verifier.open(&receiver, usual(WALL), &bytes).is_ok());
    let later = WALL + Duration::from_secs(1);
    let bytes = flood.seal(&flooded, later, PAYLOAD);
    assert!(verifier.open(&receiver, usual(later), &bytes).is_ok());
}

#[test]
fn senders_share_one_total_bound() {
    let numbers: Vec<u16> = (10..22).collect();
    let receiver = listed(2, &numbers);
    let mut verifier = new_auth();
    let mut forged = Vec::new();
    for number in numbers {
        let (sender, mut signer) = (listed(number, &[2]), new_auth());
        let bytes = signer.seal(&sender, WALL, PAYLOAD);
        assert!(verifier.open(&receiver, usual(WALL), &bytes).is_ok());
        let mut bytes = signer.seal(&sender, WALL, PAYLOAD);
        *bytes.last_mut().unwrap() ^= 1;
        forged.push(bytes);
    }
    let later = WALL + Duration::from_secs(1);
    for bytes in &forged {
        for _ in 0..VERIFICATIONS_PER_SENDER {
            assert!(verifier.open(&receiver, usual(later), bytes).is_err());
        }
    }
    assert_eq!(verifier.stats().forged, u64::from(VERIFICATIONS_PER_SECOND));
    assert_eq!(verifier.stats().throttled, u64::from(4 * VERIFICATIONS_PER_SENDER));
}

/// Anyone can put a member's public key in a datagram, but not send it from the member's address.
#[test]
fn spoofed_identity_cannot_exhaust_member_budget() {
    let receiver = listed(2, &[1, 3, 4]);
    let (known, unseen) = (listed(1, &[2]), listed(3, &[2]));
    let mut verifier = new_auth();
    let address = usual(WALL).from;
    verifier.set_members([(unseen.identity.id(), address)].into_iter());
    let (mut signer, mut new_signer) = (new_auth(), new_auth());
    let first = signer.seal(&known, WALL, PAYLOAD);
    assert!(verifier.open(&receiver, usual(WALL), &first).is_ok());
    for member in [&known, &unseen] {
        let mut forged = DatagramAuth::new(STARTED_MS + 1).seal(member, WALL, PAYLOAD);
        *forged.last_mut().unwrap() ^= 1;
        for _ in 0..1_000 {
            assert!(verifier.open(&receiver, unknown(WALL), &forged).is_err());
        }
    }
    // One verification was spent on the first datagram of a then unknown sender.
    assert_eq!(verifier.stats().forged, u64::from(VERIFICATIONS_PER_SENDER) - 1);
    for (member, signer) in [(&known, &mut signer), (&unseen, &mut new_signer)] {
        let bytes = signer.seal(member, WALL, PAYLOAD);
        let opened = verifier.open(&receiver, usual(WALL), &bytes);
        assert_eq!(opened, Ok((expected_sender(member), PAYLOAD)));
    }
}

/// A node's address may change at any time.
#[test]
fn senders_address_is_that_of_its_last_datagram() {
    let (sender, receiver) = (listed(1, &[2]), listed(2, &[1]));
    let (mut signer, mut verifier) = (new_auth(), new_auth());
    for arrival in [usual(WALL), unknown(WALL)] {
        let bytes = signer.seal(&sender, WALL, PAYLOAD);
        assert!(verifier.open(&receiver, arrival, &bytes).is_ok());
    }
    // Both were charged to the budget for unknown sources.
    assert!(verifier.unknown_budget.try_spend(WALL, 3));
    assert!(!verifier.unknown_budget.try_spend(WALL, 3));
    let bytes = signer.seal(&sender, WALL, PAYLOAD);
    assert!(verifier.open(&receiver, unknown(WALL), &bytes).is_ok());
    assert!(!verifier.unknown_budget.try_spend(WALL, 3));
}
