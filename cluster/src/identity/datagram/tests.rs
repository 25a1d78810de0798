use proptest::prelude::*;

use super::*;
use crate::identity::Identity;

const WALL: WallTime = WallTime::from_millis(1_700_000_000_000);
const RUN: u64 = 1_600_000_000_000;
const PAYLOAD: &[u8] = b"some gossip";

fn identity(number: u16) -> Identity {
    let mut secret = [7; 32];
    secret[..2].copy_from_slice(&number.to_le_bytes());
    Identity::from_secret(secret)
}

fn local(number: u16, security: Security) -> Local {
    Local { identity: identity(number), security, cluster: "blue".to_owned() }
}

fn listed(number: u16, trusted: &[u16]) -> Local {
    let keys = trusted.iter().map(|it| identity(*it).public()).collect();
    local(number, Security::Sign(Trust::Keys(keys)))
}

fn certified(number: u16, cluster_key: u16, cluster: &str) -> Local {
    let node = identity(number).public();
    let certificate = Certificate::issue(&identity(cluster_key), node, cluster);
    let key = identity(999).public();
    local(number, Security::Sign(Trust::ClusterKeys { keys: vec![key], certificate }))
}

/// Returns a sender and a receiver for each security mode.
fn pairs() -> [(Local, Local); 3] {
    [
        (local(1, Security::Off), local(2, Security::Off)),
        (listed(1, &[2]), listed(2, &[1, 3])),
        (certified(1, 999, "blue"), certified(2, 999, "blue")),
    ]
}

/// Returns an arrival from the sender's usual address.
fn from_home(wall: WallTime) -> Arrival {
    Arrival { wall, from: SocketAddr::from(([10, 0, 0, 1], 7_000)) }
}

/// Returns an arrival from an unknown address.
fn from_elsewhere(wall: WallTime) -> Arrival {
    Arrival { wall, from: SocketAddr::from(([192, 0, 2, 66], 7_000)) }
}

/// Returns the identity that a datagram from this sender proves.
fn proven(sender: &Local) -> Sender {
    if sender.security.is_signing() {
        Sender::Proven(sender.identity.id())
    } else {
        Sender::Unproven
    }
}

fn sent(sender: &Local) -> Vec<u8> {
    DatagramSeal::new(RUN).seal(sender, WALL, PAYLOAD)
}

/// Returns the result of opening a datagram at a fresh receiver.
fn first_heard(receiver: &Local, bytes: &[u8]) -> Result<Sender, DatagramError> {
    DatagramSeal::new(RUN).open(receiver, from_home(WALL), bytes).map(|(sender, _)| sender)
}

#[test]
fn datagram_carries_sender_and_payload() {
    let overheads = [32, 128, 192];
    for ((sender, receiver), overhead) in pairs().into_iter().zip(overheads) {
        for payload in [&b""[..], PAYLOAD, &[7; PAYLOAD_BYTES_MAX]] {
            let (mut sending, mut receiving) = (DatagramSeal::new(RUN), DatagramSeal::new(RUN));
            let bytes = sending.seal(&sender, WALL, payload);
            assert_eq!(bytes.len(), payload.len() + overhead);
            let opened = receiving.open(&receiver, from_home(WALL), &bytes);
            assert_eq!(opened, Ok((proven(&sender), payload)));
            assert_eq!(receiving.stats(), DatagramStats { accepted: 1, ..Default::default() });
        }
    }
}

#[test]
fn modified_datagram_is_rejected_without_state() {
    for (sender, receiver) in pairs() {
        let (bytes, mut receiving) = (sent(&sender), DatagramSeal::new(RUN));
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            // Spread the attempts over several seconds to stay within the verification budget.
            let wall = WALL + Duration::from_secs(at as u64 % 20);
            assert!(receiving.open(&receiver, from_home(wall), &changed).is_err(), "byte {at}");
        }
        assert!(receiving.senders.is_empty());
        assert_eq!(receiving.stats().accepted + receiving.stats().throttled, 0);
        assert!(receiving.open(&receiver, from_home(WALL), &bytes).is_ok());
    }
}

proptest! {
    #[test]
    fn arbitrary_bytes_are_dropped_without_a_panic(mut bytes: Vec<u8>, mode in 0_u8..4) {
        for (_, receiver) in pairs() {
            prop_assert_eq!(first_heard(&receiver, &bytes), Err(DatagramError::Malformed));
        }
        let mut prefixed = [&MAGIC[..], &[FORMAT, mode, 0, 0]].concat();
        prefixed.extend(xxh3_64(b"blue").to_le_bytes());
        prefixed.append(&mut bytes);
        for (_, receiver) in pairs() {
            prop_assert!(first_heard(&receiver, &prefixed).is_err());
        }
    }
}

#[test]
fn datagram_cut_or_too_long_is_dropped() {
    for (sender, receiver) in pairs() {
        let bytes = sent(&sender);
        for len in 0..bytes.len() {
            assert!(first_heard(&receiver, &bytes[..len]).is_err(), "{len} bytes");
        }
        let mut long = bytes;
        long.resize(DATAGRAM_BYTES_MAX + 1, 0);
        assert_eq!(first_heard(&receiver, &long), Err(DatagramError::Malformed));
    }
}

#[test]
fn datagram_is_accepted_once() {
    let [_, signed @ ..] = pairs();
    for (sender, receiver) in signed {
        let (mut sending, mut receiving) = (DatagramSeal::new(RUN), DatagramSeal::new(RUN));
        let bytes: Vec<_> = (0..70).map(|_| sending.seal(&sender, WALL, PAYLOAD)).collect();
        let mut open =
            |at: usize| receiving.open(&receiver, from_home(WALL), &bytes[at]).map(|_| ());
        assert_eq!([open(5), open(5)], [Ok(()), Err(DatagramError::Replayed)]);
        // Datagrams may be reordered within the window.
        assert_eq!([open(3), open(3)], [Ok(()), Err(DatagramError::Replayed)]);
        assert_eq!(open(69), Ok(()));
        assert_eq!([open(5), open(6)], [Err(DatagramError::Replayed), Ok(())]);
        assert_eq!([open(4), open(0)], [Err(DatagramError::Replayed); 2]);
        let stats = receiving.stats();
        assert_eq!((stats.accepted, stats.replayed), (4, 5));
    }
}

/// A restarted sender continues with higher numbers, and one whose clock was set back is accepted
/// after an idle period.
#[test]
fn replay_window_survives_restarts_and_clock_resets() {
    let (sender, receiver) = (listed(1, &[2]), listed(2, &[1]));
    let mut receiving = DatagramSeal::new(RUN);
    let mut before = DatagramSeal::new(RUN);
    let old: Vec<_> = (0..9).map(|_| before.seal(&sender, WALL, PAYLOAD)).collect();
    assert!(receiving.open(&receiver, from_home(WALL), &old[7]).is_ok());
    let later = DatagramSeal::new(RUN + 1).seal(&sender, WALL, PAYLOAD);
    assert!(receiving.open(&receiver, from_home(WALL), &later).is_ok());
    assert_eq!(receiving.open(&receiver, from_home(WALL), &old[8]), Err(DatagramError::Replayed));
    let mut back = DatagramSeal::new(RUN - 10_000);
    let silence = 2 * CLOCK_DIFFERENCE_MAX;
    for (wall, is_accepted) in
        [(WALL, false), (WALL + silence, false), (WALL + silence + Duration::from_millis(1), true)]
    {
        let bytes = back.seal(&sender, wall, PAYLOAD);
        assert_eq!(receiving.open(&receiver, from_home(wall), &bytes).is_ok(), is_accepted);
        // By then the previously accepted datagrams are too old.
        assert!(receiving.open(&receiver, from_home(wall), &later).is_err());
    }
}

#[test]
fn clock_offset_limit_is_enforced() {
    let (sender, receiver) = (listed(1, &[2]), listed(2, &[1]));
    let bytes = sent(&sender);
    let (edge, over) = (CLOCK_DIFFERENCE_MAX, CLOCK_DIFFERENCE_MAX + Duration::from_millis(1));
    for (wall, is_accepted) in
        [(WALL + edge, true), (WALL - edge, true), (WALL + over, false), (WALL - over, false)]
    {
        let opened = DatagramSeal::new(RUN).open(&receiver, from_home(wall), &bytes).map(|_| ());
        assert_eq!(opened, if is_accepted { Ok(()) } else { Err(DatagramError::Skewed) });
    }
}

#[test]
fn untrusted_foreign_and_mismatched_datagrams_are_dropped() {
    let receiver = listed(2, &[1]);
    let dropped = |sender: &Local| first_heard(&receiver, &sent(sender)).unwrap_err();
    assert_eq!(dropped(&listed(3, &[2])), DatagramError::Untrusted);
    assert_eq!(dropped(&local(1, Security::Off)), DatagramError::Security);
    let mut red = listed(1, &[2]);
    red.cluster = "red".to_owned();
    assert_eq!(dropped(&red), DatagramError::Foreign);
    // Even with the right tag, the signature covers the other cluster's name.
    let mut moved = sent(&red);
    moved[8..16].copy_from_slice(&tag(&receiver).to_le_bytes());
    assert_eq!(first_heard(&receiver, &moved), Err(DatagramError::Forged));
    let off = local(2, Security::Off);
    assert_eq!(first_heard(&off, &sent(&listed(1, &[2]))), Err(DatagramError::Security));
}

#[test]
fn datagram_with_own_key_is_accepted() {
    for own in [listed(2, &[1]), local(2, Security::Off), certified(2, 999, "blue")] {
        let heard = first_heard(&own, &sent(&own));
        assert_eq!(heard, Ok(proven(&own)));
    }
}

#[test]
fn certificate_must_match_cluster_and_cluster_key() {
    let receiver = certified(2, 999, "blue");
    for untrusted in [certified(1, 998, "blue"), certified(1, 999, "red"), listed(1, &[2])] {
        assert_eq!(first_heard(&receiver, &sent(&untrusted)), Err(DatagramError::Untrusted));
    }
    // Certificates are public but invalid for any other node.
    let mut thief = certified(1, 999, "blue");
    thief.identity = identity(3);
    assert_eq!(first_heard(&receiver, &sent(&thief)), Err(DatagramError::Untrusted));
}

#[test]
fn certificate_is_verified_once() {
    let (sender, receiver) = (certified(1, 999, "blue"), certified(2, 999, "blue"));
    let (mut sending, mut receiving) = (DatagramSeal::new(RUN), DatagramSeal::new(RUN));
    for _ in 0..3 {
        let bytes = sending.seal(&sender, WALL, PAYLOAD);
        assert!(receiving.open(&receiver, from_home(WALL), &bytes).is_ok());
    }
    // The budget covers the first datagram's certificate and signature, and the other datagrams'
    // signatures.
    assert!(receiving.budget.spend(WALL, 5));
    assert!(!receiving.budget.spend(WALL, 5));
}

#[test]
fn flood_is_throttled_without_starving_others() {
    let receiver = listed(2, &[1, 3, 4]);
    let mut receiving = DatagramSeal::new(RUN);
    let (known, mut sending) = (listed(1, &[2]), DatagramSeal::new(RUN));
    let (flooded, mut flood) = (listed(3, &[2]), DatagramSeal::new(RUN));
    let first = sending.seal(&known, WALL, PAYLOAD);
    assert!(receiving.open(&receiver, from_home(WALL), &first).is_ok());
    let first = flood.seal(&flooded, WALL, PAYLOAD);
    assert!(receiving.open(&receiver, from_home(WALL), &first).is_ok());
    // Forged datagrams in the name of a known sender and of an unknown one.
    for mut forged in [flood.seal(&flooded, WALL, PAYLOAD), sent(&listed(4, &[2]))] {
        *forged.last_mut().unwrap() ^= 1;
        for _ in 0..1_000 {
            assert!(receiving.open(&receiver, from_home(WALL), &forged).is_err());
        }
    }
    let stats = receiving.stats();
    assert_eq!(stats.forged + 2, u64::from(2 * VERIFICATIONS_PER_SENDER));
    assert_eq!(stats.throttled, 2_000 - stats.forged);
    let bytes = sending.seal(&known, WALL, PAYLOAD);
    assert!(receiving.open(&receiver, from_home(WALL), &bytes).is_ok());
    let later = WALL + Duration::from_secs(1);
    let bytes = flood.seal(&flooded, later, PAYLOAD);
    assert!(receiving.open(&receiver, from_home(later), &bytes).is_ok());
}

#[test]
fn senders_share_one_total_bound() {
    let numbers: Vec<u16> = (10..22).collect();
    let receiver = listed(2, &numbers);
    let mut receiving = DatagramSeal::new(RUN);
    let mut forged = Vec::new();
    for number in numbers {
        let (sender, mut sending) = (listed(number, &[2]), DatagramSeal::new(RUN));
        let bytes = sending.seal(&sender, WALL, PAYLOAD);
        assert!(receiving.open(&receiver, from_home(WALL), &bytes).is_ok());
        let mut bytes = sending.seal(&sender, WALL, PAYLOAD);
        *bytes.last_mut().unwrap() ^= 1;
        forged.push(bytes);
    }
    let later = WALL + Duration::from_secs(1);
    for bytes in &forged {
        for _ in 0..VERIFICATIONS_PER_SENDER {
            assert!(receiving.open(&receiver, from_home(later), bytes).is_err());
        }
    }
    assert_eq!(receiving.stats().forged, u64::from(VERIFICATIONS_PER_SECOND));
    assert_eq!(receiving.stats().throttled, u64::from(4 * VERIFICATIONS_PER_SENDER));
}

/// Anyone can put a member's public key in a datagram, but not send it from the member's address.
#[test]
fn forgers_elsewhere_use_up_no_members_budget() {
    let receiver = listed(2, &[1, 3, 4]);
    let (heard, unheard) = (listed(1, &[2]), listed(3, &[2]));
    let mut receiving = DatagramSeal::new(RUN);
    let address = from_home(WALL).from;
    receiving.set_members([(unheard.identity.id(), address)].into_iter());
    let (mut sending, mut starting) = (DatagramSeal::new(RUN), DatagramSeal::new(RUN));
    let first = sending.seal(&heard, WALL, PAYLOAD);
    assert!(receiving.open(&receiver, from_home(WALL), &first).is_ok());
    for member in [&heard, &unheard] {
        let mut forged = DatagramSeal::new(RUN + 1).seal(member, WALL, PAYLOAD);
        *forged.last_mut().unwrap() ^= 1;
        for _ in 0..1_000 {
            assert!(receiving.open(&receiver, from_elsewhere(WALL), &forged).is_err());
        }
    }
    // One verification was spent on the first datagram of a then unknown sender.
    assert_eq!(receiving.stats().forged, u64::from(VERIFICATIONS_PER_SENDER) - 1);
    for (member, sending) in [(&heard, &mut sending), (&unheard, &mut starting)] {
        let bytes = sending.seal(member, WALL, PAYLOAD);
        assert_eq!(
            receiving.open(&receiver, from_home(WALL), &bytes),
            Ok((proven(member), PAYLOAD))
        );
    }
}

/// A node's address may change at any time.
#[test]
fn senders_address_is_that_of_its_last_datagram() {
    let (sender, receiver) = (listed(1, &[2]), listed(2, &[1]));
    let (mut sending, mut receiving) = (DatagramSeal::new(RUN), DatagramSeal::new(RUN));
    for arrival in [from_home(WALL), from_elsewhere(WALL)] {
        let bytes = sending.seal(&sender, WALL, PAYLOAD);
        assert!(receiving.open(&receiver, arrival, &bytes).is_ok());
    }
    // Both were charged to the budget for unknown sources.
    assert!(receiving.unknown_budget.spend(WALL, 3));
    assert!(!receiving.unknown_budget.spend(WALL, 3));
    let bytes = sending.seal(&sender, WALL, PAYLOAD);
    assert!(receiving.open(&receiver, from_elsewhere(WALL), &bytes).is_ok());
    assert!(!receiving.unknown_budget.spend(WALL, 3));
}
