//! Replies to anti-entropy requests from peers.

use std::collections::BTreeSet;

use gridkv_cluster::Timestamp;
use gridkv_cluster::anti_entropy::{Digest, Stretch};
use gridkv_cluster::topology::Change;
use gridkv_cluster::wire::comparison::{ComparisonReply, ComparisonRequest, Summary};

use super::*;

/// Returns the records of [`World::with_values_on_disk`], in token order.
fn written() -> Vec<(Token, Version)> {
    let token = |number: u32| token_of(format!("key:{number}").as_bytes());
    let mut written: Vec<_> = (0..500).map(|it| (token(it), version(u64::from(it) + 1))).collect();
    written.sort_unstable();
    written
}

fn ask(world: &mut World, stretch: Stretch, newer_than: Timestamp, own: Summary) -> AlignedVec {
    let encoded = ComparisonRequest { stretch, newer_than, own }.encode();
    let Mutation { key, value, .. } = mutation::access(&encoded).expect("it was just encoded");
    world.ask(1, PeerRequestKind::Compare, 1, key, value, 1);
    let Some((1, ReplyKind::Compared { is_complete: true }, Some(reply))) = world.settled().pop()
    else {
        panic!("expected a comparison reply");
    };
    reply
}

/// A peer that follows the continuation tokens receives exactly the records that it is missing,
/// including those on disk.
#[test]
fn comparison_finds_exactly_the_missing_records() {
    let mut world = World::with_values_on_disk();
    let written = written();
    let mut stretch = Stretch::new(written[50].0, written[449].0).unwrap();
    let (newer_than, peer_versions) = (written[200].1.timestamp, written[300..340].to_vec());
    let missing = written[50..450].iter().filter(|it| it.1.timestamp > newer_than);
    let missing: BTreeSet<_> = missing.filter(|it| !peer_versions.contains(it)).copied().collect();
    let mut received = BTreeSet::new();
    loop {
        let reply = ask(&mut world, stretch, newer_than, Summary::Versions(peer_versions.clone()));
        let reply = ComparisonReply::decode(&mutation::access(&reply).unwrap());
        let Ok(ComparisonReply::Records(records)) = reply else { panic!("{reply:?}") };
        for record in records.iter() {
            let (_, record) = record.unwrap();
            assert!(received.insert((token_of(record.key), record.version)), "duplicate record");
        }
        let Some(next) = records.next else { break };
        stretch = Stretch::new(next, stretch.last).unwrap();
    }
    assert_eq!(received, missing);
}

#[test]
fn equal_digest_is_reported_as_same() {
    let mut world = World::with_values_on_disk();
    let written = written();
    let stretch = Stretch::new(written[50].0, written[449].0).unwrap();
    let mut digest = Digest::default();
    written[50..450].iter().for_each(|(token, version)| digest.add(*token, *version));
    for (digest, is_same) in [(digest, true), (Digest::default(), false)] {
        let reply = ask(&mut world, stretch, Timestamp::ZERO, Summary::Digest(digest));
        let reply = ComparisonReply::decode(&mutation::access(&reply).unwrap()).unwrap();
        assert_eq!(reply == ComparisonReply::Same, is_same, "{reply:?}");
    }
}

/// The peer has lost the tombstone, so the deleted record has reappeared there.
#[test]
fn peer_learns_of_garbage_collected_deletions() {
    let mut world = World::with_values_on_disk();
    let settled = (0..4).fold((*world.view.topology).clone(), |topology, _| {
        let change = Change::Settled {
            id: 1,
            round: topology.collection.round,
            floor: version(600).timestamp.0,
        };
        topology.after(&change).unwrap().expect("the change is not a no-op")
    });
    let placement = Placement::new(&settled);
    world.view = View::new(Arc::new(settled), Arc::new(placement), world.view.own);
    let (gone, new) = (token_of(b"gone"), token_of(b"new"));
    let mut peer_versions = vec![written()[0], (gone, version(600)), (new, version(601))];
    peer_versions.sort_unstable();
    let stretch = Stretch::new(Token::MIN, Token::MAX).unwrap();
    let reply = ask(&mut world, stretch, Timestamp::ZERO, Summary::Versions(peer_versions));
    let reply = ComparisonReply::decode(&mutation::access(&reply).unwrap());
    let Ok(ComparisonReply::Records(records)) = reply else { panic!("{reply:?}") };
    assert!(records.gone().eq([(gone, version(600))]), "excludes recent and present records");
}

/// Repeats the request until the range is complete. Returns the number of records and bytes in each
/// reply.
fn received(world: &mut World, newer_than: u64) -> Vec<(usize, usize)> {
    let (mut first, mut received) = (Token(0), Vec::new());
    loop {
        let stretch = Stretch::new(first, Token::MAX).unwrap();
        let bytes = ask(world, stretch, Timestamp(newer_than), Summary::Versions(Vec::new()));
        let reply = ComparisonReply::decode(&mutation::access(&bytes).unwrap());
        let Ok(ComparisonReply::Records(records)) = reply else { panic!("{reply:?}") };
        received.push((records.iter().count(), bytes.len()));
        let Some(next) = records.next else { return received };
        first = next;
    }
}

/// Replies are bounded because the core has other work, and the peer merges each reply in one step.
#[test]
fn answer_is_bounded_in_size_and_work() {
    let mut world = World::with_cache(Durability::None, 64 << 20);
    let count = 80_000_u64;
    for number in 0..count {
        world.write(0, &number.to_be_bytes(), &[7; 10], number + 1);
    }
    world.settled();
    let nothing = received(&mut world, count);
    assert!((2..5).contains(&nothing.len()), "{nothing:?}");
    assert!(nothing.iter().all(|it| it.0 == 0));
    let all = received(&mut world, 0);
    assert_eq!(all.iter().map(|it| it.0 as u64).sum::<u64>(), count);
    let (_, whole) = all.split_last().unwrap();
    assert!(whole.len() > 5);
    assert!(whole.iter().all(|it| (256 << 10..512 << 10).contains(&it.1)), "{whole:?}");
}

#[test]
fn loaded_records_are_sent_before_further_reads() {
    let mut world = World::new(Durability::Commit);
    for number in 0..10_000_u64 {
        world.write(0, &number.to_be_bytes(), &[7], number + 1);
    }
    world.settled();
    let received = received(&mut world, 0);
    assert!(received.len() > 2 && received.iter().all(|it| it.0 <= 4_500), "{received:?}");
}
