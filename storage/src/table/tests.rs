use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fastrand::Rng;
use gridkv_cluster::{NodeId, ShardRange, Timestamp, Version};
use proptest::prelude::*;

use super::bucket::Bucket;
use super::item::Item;
use super::*;
use crate::contract::token_of;

impl Table {
    /// Checks all invariants of the table, item by item.
    pub(crate) fn assert_invariants(&self) {
        let mut totals = Totals::default();
        let mut array_bytes = 0;
        for index in 0..self.directory.segment_count() {
            let segment = self.directory.segment(index);
            segment.assert_invariants(&self.items);
            array_bytes += segment.array_bytes();
            for location in segment.locations() {
                let item = self.items.heap.item(segment.slot(location));
                totals.add(Totals::for_item(segment.slot(location), &self.items.heap));
                let position = self.items.locator.range.position(self.token_of(item));
                assert_eq!(self.directory.index_of(position), index);
            }
        }
        self.directory.assert_invariants();
        assert_eq!(self.items.heap.item_count(), totals.key_count + totals.tombstone_count);
        assert_eq!(totals, self.totals);
        assert_eq!(array_bytes, self.array_bytes);
        assert_eq!(self.memory_bytes(), totals.item_bytes + array_bytes + self.directory.bytes());
    }
}

fn leading_bytes(key: &[u8]) -> Token {
    Token(u64::from_be_bytes(key[..8].try_into().unwrap()))
}

fn constant_token(_: &[u8]) -> Token {
    Token(0x1234_5678_9abc_def0)
}

fn table(token_of: fn(&[u8]) -> Token) -> Table {
    Table::new(Locator { range: ShardRange::WHOLE, token_of: Arc::new(token_of) })
}

fn mutation(key: &[u8]) -> Mutation<'_> {
    let version = Version { timestamp: Timestamp(1), node: NodeId(1) };
    Mutation::new(key, Some(b"value"), version)
}

fn fill(table: &mut Table, tokens: impl Iterator<Item = u64>) -> u64 {
    let mut count = 0;
    for token in tokens {
        let key = token.to_be_bytes();
        table.insert((table.items.locator.token_of)(&key), &mutation(&key), 0);
        count += 1;
    }
    count
}

/// Generates the tokens of one hash tag: a common 14-bit prefix followed by random bits.
fn clustered_tokens(seed: u64) -> impl Iterator<Item = u64> {
    let mut rng = Rng::with_seed(seed);
    std::iter::repeat_with(move || 0x2a51 << 50 | rng.u64(..) >> 14)
}

fn uniform_tokens(seed: u64) -> impl Iterator<Item = u64> {
    let mut rng = Rng::with_seed(seed);
    std::iter::repeat_with(move || rng.u64(..))
}

/// Builds a table whose keys are their tokens, checking that no segment exceeds the split size by
/// more than one growth step.
fn filled(count: usize, tokens: impl Iterator<Item = u64>) -> Table {
    let mut table = table(leading_bytes);
    for token in tokens.take(count) {
        table.insert(Token(token), &mutation(&token.to_be_bytes()), 0);
        let segment = table.directory.segment(table.directory.index_of(token));
        let bucket_count = segment.bucket_count();
        assert!(bucket_count <= SPLIT_BUCKET_COUNT * 3 / 2, "{bucket_count} buckets to rebuild");
    }
    table
}

fn scan_all(table: &Table, budget: usize) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    let mut from = Some(0);
    while let Some(position) = from {
        from = table.scan(position, u64::MAX, budget, &mut |_, item: Item<'_>| {
            keys.push(item.key().to_vec());
        });
    }
    keys
}

#[test]
#[ignore = "slow"]
fn segments_split_with_low_index_overhead() {
    let mut table = table(token_of);
    for number in 1..=40_000_u64 {
        let key = number.to_be_bytes();
        table.insert(token_of(&key), &mutation(&key), 0);
        if number >= 5_000 && number % 500 == 0 {
            let index_bytes = table.memory_bytes() - table.totals().item_bytes;
            assert!(index_bytes < number * 15, "{index_bytes} bytes of index for {number} items");
        }
    }
    assert!(table.directory.segment_count() > 40);
    table.assert_invariants();
    let expected: BTreeMap<Token, u64> =
        (1..=40_000).map(|number: u64| (token_of(&number.to_be_bytes()), number)).collect();
    let expected: Vec<_> = expected.values().map(|number| number.to_be_bytes().to_vec()).collect();
    assert_eq!(scan_all(&table, 333), expected);
}

#[test]
#[ignore = "slow"]
fn emptied_table_releases_its_memory() {
    let mut table = table(token_of);
    let empty = table.memory_bytes();
    fill(&mut table, 0..20_000);
    let full = table.memory_bytes();
    for number in 0..20_000_u64 {
        let key = number.to_be_bytes();
        table.remove(table.find(token_of(&key), &key).unwrap());
    }
    table.assert_invariants();
    assert_eq!(table.array_bytes, 0);
    assert!(table.memory_bytes() - empty < full / 200, "{} of {full}", table.memory_bytes());
    assert_eq!(scan_all(&table, 10), Vec::<Vec<u8>>::new());
}

#[test]
#[ignore = "slow"]
fn heap_is_compacted_after_mass_removal() {
    const COUNT: u64 = 30_000;
    let mut table = table(token_of);
    fill(&mut table, 0..COUNT);
    let is_kept = |number: &u64| number % 10 == 3;
    for number in (0..COUNT).filter(|number| !is_kept(number)) {
        let key = number.to_be_bytes();
        table.remove(table.find(token_of(&key), &key).unwrap());
    }
    table.compact(1_000);
    assert!(!table.needs_compaction(), "compaction keeps up with removals");
    table.assert_invariants();
    let kept: BTreeSet<_> =
        (0..COUNT).filter(is_kept).map(|it| it.to_be_bytes().to_vec()).collect();
    assert_eq!(scan_all(&table, 100).into_iter().collect::<BTreeSet<_>>(), kept);
    let bytes = table.items.heap.page_bytes();
    let bound = table.totals().item_bytes * 9 / 8 + (256 << 10);
    assert!(bytes <= bound, "{bytes} bytes of pages");
}

#[test]
fn totals_follow_values_of_any_length() {
    let mut table = table(token_of);
    let (key, value) = (b"key", vec![1; 300_000]);
    let token = token_of(key);
    let mut record = mutation(key);
    table.insert(token, &record, 0);
    for (len, expires) in
        [(5, 0), (6, 0), (9_000, 0), (20_000, 0), (300_000, 0), (5, 9), (6, 9), (0, 0)]
    {
        record.value = Some(&value[..len]);
        record.expires_at = (expires > 0).then(|| WallTime::from_millis(expires));
        table.overwrite(table.find(token, key).unwrap(), &record);
        table.assert_invariants();
        table.free_value(table.find(token, key).unwrap());
        table.assert_invariants();
        table.overwrite(table.find(token, key).unwrap(), &record);
        table.assert_invariants();
    }
}

#[test]
#[ignore = "slow"]
fn neighbouring_tokens_do_not_blow_up_the_directory() {
    for step in [1, 1 << 20, 1 << 36] {
        let mut table = table(leading_bytes);
        let count = fill(&mut table, (0..5_000).map(|number| (1 << 63) + number * step));
        table.assert_invariants();
        assert!(table.directory.bytes() < 64 << 10);
        assert_eq!(scan_all(&table, 50).len() as u64, count);
        assert!(scan_all(&table, 50).is_sorted());
    }
}

#[test]
#[ignore = "slow"]
fn keys_with_colliding_tokens_are_found() {
    let mut table = table(constant_token);
    let count = fill(&mut table, 0..1_500);
    table.assert_invariants();
    assert_eq!(scan_all(&table, 1).len() as u64, count);
    for number in (0..1_500_u64).rev() {
        let key = number.to_be_bytes();
        let slot_ref = table.find(constant_token(&key), &key).unwrap();
        assert_eq!(table.item(slot_ref).key(), key);
        table.remove(slot_ref);
        assert!(table.find(constant_token(&key), &key).is_none());
    }
    assert_eq!(table.totals(), &Totals::default());
}

fn check_growth_bound(token_of: fn(&[u8]) -> Token, keys: impl Iterator<Item = u64>) {
    let mut table = table(token_of);
    for (number, key) in keys.take(30_000).map(u64::to_be_bytes).enumerate() {
        let token = token_of(&key);
        let mutation = mutation(&key);
        let bound = table.memory_bytes() + Table::item_bytes(&mutation);
        let bound = bound + table.growth_bytes_max(token);
        table.insert(token, &mutation, 0);
        assert!(table.memory_bytes() <= bound, "item {number}");
    }
}

#[test]
#[ignore = "slow"]
fn insertion_respects_the_growth_bound() {
    check_growth_bound(token_of, 0..);
}

#[test]
fn prefetch_changes_nothing() {
    let mut table = table(token_of);
    table.prefetch(&[Token::MIN, Token::MAX]);
    fill(&mut table, 0..1_000);
    let tokens: Vec<Token> = (0..100_u64).map(|number| token_of(&number.to_be_bytes())).collect();
    for len in [0, 1, 31, 32, 33, 100] {
        table.prefetch(&tokens[..len]);
    }
    table.assert_invariants();
}

#[test]
#[ignore = "slow"]
fn hash_tagged_keys_need_no_extra_memory() {
    const COUNT: usize = 200_000;
    let uniform = filled(COUNT, uniform_tokens(1));
    let clustered = filled(COUNT, clustered_tokens(1));
    for table in [&uniform, &clustered] {
        table.assert_invariants();
        assert!(table.directory.node_len_max() <= 4_096);
        let keys = scan_all(table, 1_000);
        assert_eq!(keys.len(), COUNT);
        assert!(keys.is_sorted());
    }
    let (one, other) = (uniform.memory_bytes() as f64, clustered.memory_bytes() as f64);
    assert!(other / one < 1.02, "{other} bytes of one tag, {one} of none");
    let (one, other) = (uniform.directory.segment_count(), clustered.directory.segment_count());
    assert!(other <= one + one / 5, "{other} segments of one tag, {one} of none");
}

/// Mixing clustered keys with uniformly distributed ones does not increase the memory per key.
#[test]
#[ignore = "slow"]
fn clustered_keys_do_not_inflate_the_index() {
    let mut tokens: Vec<u64> = uniform_tokens(2).take(30_000).collect();
    tokens.extend(clustered_tokens(3).take(30_000));
    Rng::with_seed(4).shuffle(&mut tokens);
    let table = filled(tokens.len(), tokens.iter().copied());
    table.assert_invariants();
    let alone = filled(30_000, uniform_tokens(2)).memory_bytes();
    let index_bytes = table.memory_bytes() - table.totals().item_bytes;
    assert!(table.memory_bytes() < alone * 21 / 10);
    assert!(index_bytes < 60_000 * 15, "{index_bytes} bytes of index");
}

#[test]
fn clustered_insertion_respects_the_growth_bound() {
    check_growth_bound(leading_bytes, clustered_tokens(5));
}

/// Returns how often each of `tokens` is sampled, relative to a uniform share.
fn sample_shares(tokens: impl Iterator<Item = u64>, count: usize) -> Vec<f64> {
    const DRAWS_PER_KEY: usize = 40;
    let table = filled(count, tokens);
    let mut rng = Rng::with_seed(6);
    let mut drawn = BTreeMap::new();
    let (mut hit_count, mut miss_count) = (0, 0);
    while hit_count < count * DRAWS_PER_KEY {
        if let Some(slot_ref) = table.sample(&mut rng) {
            *drawn.entry(table.item(slot_ref).key().to_vec()).or_insert(0_u32) += 1;
            hit_count += 1;
        } else {
            miss_count += 1;
        }
    }
    assert!(miss_count < hit_count * 4, "{miss_count} misses for {hit_count} hits");
    assert_eq!(drawn.len(), count, "each key is drawn");
    drawn.values().map(|times| f64::from(*times) / DRAWS_PER_KEY as f64).collect()
}

#[test]
#[ignore = "slow"]
fn sampling_is_uniform_in_clustered_segments() {
    for count in [5, 300, 1_000, 5_000] {
        let mixed = uniform_tokens(7).take(count / 10).chain(clustered_tokens(8));
        let uniform = sample_shares(uniform_tokens(7), count);
        let clustered = sample_shares(clustered_tokens(8), count);
        for shares in [uniform, clustered, sample_shares(mixed, count)] {
            let is_fair = |share: &f64| (0.25..2.5).contains(share);
            assert!(shares.iter().all(is_fair), "{shares:?} of {count} keys");
        }
    }
}

/// Returns the mean probe distance of the items, in buckets.
fn distance_mean(table: &Table) -> f64 {
    let mut distance_sum = 0;
    for index in 0..table.directory.segment_count() {
        let segment = table.directory.segment(index);
        for location in segment.locations() {
            let item = table.items.heap.item(segment.slot(location));
            let home = segment.home(table.items.locator.range.position(table.token_of(item)));
            let count = segment.bucket_count();
            distance_sum += (location.bucket() + count - home) % count;
        }
    }
    distance_sum as f64 / table.totals().key_count as f64
}

#[test]
#[ignore = "slow"]
fn probe_distance_stays_short_with_large_tags() {
    for (tag_count, tag_len) in [(1, 300), (1, 2_000), (20, 400), (300, 70)] {
        let mut rng = Rng::with_seed(10);
        let mut tokens: Vec<u64> = uniform_tokens(11).take(10_000).collect();
        for tag in 0..tag_count {
            tokens.extend((0..tag_len).map(|_| (tag * 797) << 50 | rng.u64(..) >> 14));
        }
        rng.shuffle(&mut tokens);
        let table = filled(tokens.len(), tokens.iter().copied());
        table.assert_invariants();
        let distance = distance_mean(&table);
        assert!(distance < 3.0, "{distance:.2} buckets for {tag_count} tags of {tag_len} keys");
        let index_bytes = table.memory_bytes() - table.totals().item_bytes;
        let bound = tokens.len() as u64 * 17;
        assert!(index_bytes < bound, "{index_bytes} bytes for {tag_count} tags of {tag_len} keys");
    }
}

#[test]
#[ignore = "slow"]
fn uniform_positions_never_cluster_a_segment() {
    let mut table = table(leading_bytes);
    for token in uniform_tokens(12).take(100_000) {
        table.insert(Token(token), &mutation(&token.to_be_bytes()), 0);
        let segment = table.directory.segment(table.directory.index_of(token));
        assert!(!segment.is_clustered(), "{} buckets", segment.bucket_count());
    }
    assert!(distance_mean(&table) < 0.5);
}

/// A search from any starting point wraps around and finds the only remaining key of a cluster.
#[test]
fn search_wraps_around_to_the_remaining_key() {
    let mut table = filled(20_000, clustered_tokens(9));
    let tokens: BTreeSet<u64> = clustered_tokens(9).take(20_000).collect();
    let kept = *tokens.iter().nth(777).unwrap();
    for token in tokens.iter().filter(|token| **token != kept) {
        table.remove(table.find(Token(*token), &token.to_be_bytes()).unwrap());
    }
    let mut rng = Rng::with_seed(1);
    for _ in 0..100 {
        let slot_ref = table.find_first(rng.u64(..), rng.usize(..), 100, |_| true).unwrap();
        assert_eq!(table.item(slot_ref).key(), kept.to_be_bytes());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// A table with both clustered and uniformly distributed keys behaves like a set.
    #[test]
    #[ignore = "slow"]
    fn clustered_table_behaves_like_a_set(
        seed: u64,
        steps in proptest::collection::vec((0_u8..4, any::<bool>(), 1_usize..900), 1..12),
    ) {
        let mut rng = Rng::with_seed(seed);
        let mut table = table(leading_bytes);
        let mut model = BTreeSet::new();
        for (clustering, is_insertion, count) in steps {
            for _ in 0..count {
                // The tokens are uniform, share a 14-bit prefix, share a 40-bit prefix, or are
                // adjacent.
                let token = match clustering {
                    0 => rng.u64(..),
                    1 => 0x3001 << 50 | rng.u64(..) >> 14,
                    2 => 0x3001 << 50 | 77 << 24 | rng.u64(..) >> 40,
                    _ => 1 << 63 | rng.u64(..2_000),
                };
                let key = token.to_be_bytes();
                let found = table.find(Token(token), &key);
                prop_assert_eq!(found.is_some(), model.contains(&token));
                match found {
                    Some(slot_ref) if !is_insertion => {
                        table.remove(slot_ref);
                        model.remove(&token);
                    }
                    None if is_insertion => {
                        table.insert(Token(token), &mutation(&key), 0);
                        model.insert(token);
                    }
                    _ => {}
                }
            }
            table.assert_invariants();
            let expected: Vec<_> = model.iter().map(|token| token.to_be_bytes().to_vec()).collect();
            prop_assert_eq!(scan_all(&table, count), expected);
        }
    }
}

/// Returns a slot whose 48 bits are derived from `number`.
fn slot(number: usize) -> HeapRef {
    HeapRef((number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16)
}

proptest! {
    #[test]
    fn tags_match_their_slots(tags in any::<[u8; SLOT_COUNT]>(), overflow_count in 0..255) {
        let bucket = Bucket::new();
        for (index, tag) in tags.iter().enumerate() {
            if *tag != 0 {
                bucket.put(index, Tag::from_token((*tag).into()), slot(index));
            }
        }
        for _ in 0..overflow_count {
            bucket.increment_overflow();
        }
        for tag in 1..=255 {
            let expected: Vec<usize> = (0..SLOT_COUNT).filter(|at| tags[*at] == tag).collect();
            prop_assert_eq!(bucket.candidates(Tag::from_token(tag.into())).collect::<Vec<_>>(), expected);
        }
        let occupied: Vec<usize> = (0..SLOT_COUNT).filter(|at| tags[*at] != 0).collect();
        prop_assert_eq!(bucket.vacant(), tags.iter().position(|tag| *tag == 0));
        prop_assert_eq!(&bucket.occupied().collect::<Vec<_>>(), &occupied);
        for index in occupied {
            prop_assert_eq!(bucket.slot(index), slot(index));
            prop_assert_eq!(bucket.tag(index), Tag::from_token(tags[index].into()));
            prop_assert_eq!(bucket.take(index), slot(index));
        }
        prop_assert_eq!(bucket.occupied().count(), 0);
    }
}

#[test]
fn overflow_count_saturates() {
    let bucket = Bucket::new();
    for _ in 0..254 {
        bucket.increment_overflow();
    }
    bucket.decrement_overflow();
    assert_eq!(bucket.overflow_count(), 253);
    for _ in 0..10 {
        bucket.increment_overflow();
    }
    assert_eq!(bucket.overflow_count(), 255);
    bucket.decrement_overflow();
    assert_eq!(bucket.overflow_count(), 255);
    assert_eq!(bucket.vacant(), Some(0));
}
