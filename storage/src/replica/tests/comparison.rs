//! Replies to anti-entropy requests from peers.

use std::collections::BTreeSet;

use gridkv_cluster::Timestamp;
use gridkv_cluster::anti_entropy::{Digest, TokenRange};
use gridkv_cluster::topology::Change;
use gridkv_cluster::wire::anti_entropy::{ComparisonReply, ComparisonRequest, Summary};

use super::*;

/// Returns the records of [`Fixture::with_values_on_disk`], in token order.
fn written() -> Vec<(Token, Version)> {
    let token = |number: u32| token_of(format!("key:{number}").as_bytes());
    let mut written: Vec<_> = (0..500).map(|it| (token(it), version(u64::from(it) + 1))).collect();
    written.sort_unstable();
    written
}

fn compare(fixture: &mut Fixture, range: TokenRange, after: Timestamp, has: Summary) -> AlignedVec {
    let encoded = ComparisonRequest { range, newer_than: after, summary: has }.encode();
    let Mutation { key, value, .. } = mutation::access(&encoded).expect("it was just encoded");
    fixture.request(1, PeerRequestKind::Compare, 1, key, value, 1);
    match fixture.run_until_idle().pop() {
        Some((1, ReplyKind::Compared { is_complete: true }, Some(reply))) => reply,
        _ => panic!("expected a comparison reply"),
    }
}

/// A peer that follows the continuation tokens receives exactly the records that it is missing,
/// including those on disk.
#[test]
fn comparison_finds_exactly_the_missing_records() {
    let mut fixture = Fixture::with_values_on_disk();
    let written = written();
    let mut range = TokenRange::new(written[50].0, written[449].0).unwrap();
    let (newer_than, peer_versions) = (written[200].1.timestamp, written[300..340].to_vec());
    let missing = written[50..450].iter().filter(|it| it.1.timestamp > newer_than);
    let missing: BTreeSet<_> = missing.filter(|it| !peer_versions.contains(it)).copied().collect();
    let mut received = BTreeSet::new();
    loop {
        let reply =
            compare(&mut fixture, range, newer_than, Summary::Versions(peer_versions.clone()));
        let reply = ComparisonReply::decode(&mutation::access(&reply).unwrap());
        let Ok(ComparisonReply::Records(records)) = reply else { panic!("{reply:?}") };
        for (_, record) in records.iter() {
            assert!(received.insert((token_of(record.key), record.version)), "duplicate record");
        }
        let Some(next) = records.next else { break };
        range = TokenRange::new(next, range.last).unwrap();
    }
    assert_eq!(received, missing);
}

#[test]
fn equal_digest_is_reported_as_same() {
    let mut fixture = Fixture::with_values_on_disk();
    let written = written();
    let range = TokenRange::new(written[50].0, written[449].0).unwrap();
    let mut digest = Digest::default();
    written[50..450].iter().for_each(|(token, version)| digest.add(*token, *version));
    for (digest, is_same) in [(digest, true), (Digest::default(), false)] {
        let reply = compare(&mut fixture, range, Timestamp::ZERO, Summary::Digest(digest));
        let reply = ComparisonReply::decode(&mutation::access(&reply).unwrap()).unwrap();
        assert_eq!(reply == ComparisonReply::Equal, is_same, "{reply:?}");
    }
}

/// The peer has lost the tombstone, so the deleted record has reappeared there.
#[test]
fn peer_learns_of_garbage_collected_deletions() {
    let mut fixture = Fixture::with_values_on_disk();
    let settled = (0..4).fold((*fixture.view.topology).clone(), |topology, _| {
        let change =
            Change::GcReport { id: 1, round: topology.gc.round, floor: version(600).timestamp.0 };
        topology.apply(&change).unwrap().expect("the change is not a no-op")
    });
    let placement = Placement::new(&settled);
    fixture.view = View::new(Arc::new(settled), Arc::new(placement), fixture.view.local);
    let (purged, new) = (token_of(b"gone"), token_of(b"new"));
    let mut peer_versions = vec![written()[0], (purged, version(600)), (new, version(601))];
    peer_versions.sort_unstable();
    let range = TokenRange::new(Token::MIN, Token::MAX).unwrap();
    let reply = compare(&mut fixture, range, Timestamp::ZERO, Summary::Versions(peer_versions));
    let reply = ComparisonReply::decode(&mutation::access(&reply).unwrap());
    let Ok(ComparisonReply::Records(records)) = reply else { panic!("{reply:?}") };
    assert!(records.deleted().eq([(purged, version(600))]), "excludes recent and present records");
}

/// Repeats the request until the range is complete. Returns the number of records and bytes in each
/// reply.
fn reply_sizes(fixture: &mut Fixture, newer_than: u64) -> Vec<(usize, usize)> {
    let (mut first, mut received) = (Token(0), Vec::new());
    loop {
        let range = TokenRange::new(first, Token::MAX).expect("an ordered range");
        let bytes = compare(fixture, range, Timestamp(newer_than), Summary::Versions(Vec::new()));
        let reply = ComparisonReply::decode(&mutation::access(&bytes).expect("a valid archive"));
        let Ok(ComparisonReply::Records(records)) = reply else { panic!("{reply:?}") };
        received.push((records.iter().count(), bytes.len()));
        let Some(next) = records.next else { return received };
        first = next;
    }
}

/// Replies are bounded because the core has other work, and the peer merges each reply in one step.
#[test]
#[ignore = "slow"]
fn reply_is_bounded_in_size_and_work() {
    let mut fixture = Fixture::with_cache(Durability::None, 64 << 20);
    let count = 80_000_u64;
    for number in 0..count {
        fixture.write(0, &number.to_be_bytes(), &[7; 10], number + 1);
    }
    fixture.run_until_idle();
    let nothing = reply_sizes(&mut fixture, count);
    assert!((2..5).contains(&nothing.len()), "{nothing:?}");
    assert!(nothing.iter().all(|it| it.0 == 0));
    let all = reply_sizes(&mut fixture, 0);
    assert_eq!(all.iter().map(|it| it.0 as u64).sum::<u64>(), count);
    let (_, whole) = all.split_last().unwrap();
    assert!(whole.len() > 5);
    assert!(whole.iter().all(|it| (256 << 10..512 << 10).contains(&it.1)), "{whole:?}");
}

#[test]
#[ignore = "slow"]
fn loaded_records_are_sent_before_further_reads() {
    let mut fixture = Fixture::new(Durability::Commit);
    for number in 0..10_000_u64 {
        fixture.write(0, &number.to_be_bytes(), &[7], number + 1);
    }
    fixture.run_until_idle();
    let received = reply_sizes(&mut fixture, 0);
    assert!(received.len() > 2 && received.iter().all(|it| it.0 <= 4_500), "{received:?}");
}
