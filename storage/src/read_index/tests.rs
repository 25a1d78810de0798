use std::collections::BTreeMap;

use gridkv_cluster::{Token, ValueType, Version};

use super::ring::Geometry;
use super::*;
use crate::backend::Record;

fn record(value: &[u8]) -> Record<'_> {
    Record { value, version: Version::ZERO, expires_at: None, value_type: ValueType::String }
}

fn token(number: u64) -> Token {
    Token(xxhash_rust::xxh3::xxh3_64(&number.to_le_bytes()))
}

/// Covers keys that share tags and buckets, lap sizes that are not powers of two, and wraparound of
/// the position bits.
#[test]
fn reader_finds_the_latest_record_or_nothing() {
    for (seed, word_count) in [(1, 64), (2, 200), (3, 1_000)] {
        let mut rng = fastrand::Rng::with_seed(seed);
        let shape = Geometry { word_count, bucket_count: 2, sample_count: 2 };
        let mut index = ReadIndex::new(shape, (1 << 48) - (8 << 10));
        let (reader, mut model, mut hit_count) = (index.reader(), BTreeMap::new(), 0);
        for _ in 0..50_000 {
            // A key's padding must not be confused with zero bytes of the key.
            let key = vec![rng.u8(..2); rng.usize(..20)];
            let token = token(key.len() as u64 % 18);
            match rng.u8(..100) {
                0 => {
                    index.withdraw_all();
                    model.clear();
                }
                1..10 => {
                    index.withdraw(token);
                    model.remove(&key);
                }
                10..50 => {
                    let value = rng
                        .bool()
                        .then(|| (0..rng.u16(..300)).map(|_| rng.u8(..)).collect::<Vec<_>>());
                    index.withdraw(token);
                    index.publish(token, &key, value.as_deref().map(record));
                    model.insert(key, value);
                }
                _ => {
                    let Some(hit) = reader.find(token, &key) else { continue };
                    assert_eq!(hit.value().as_ref(), Some(&model[&key]));
                    hit_count += 1;
                }
            }
        }
        assert!(hit_count > 500, "{hit_count}");
    }
}

#[test]
fn full_index_takes_keys_the_second_time() {
    let mut index = read_index(64 << 10);
    let reader = index.reader();
    let mut offer = |number| {
        index.publish(token(number), b"key", Some(record(&[7; 1_000])));
        reader.find(token(number), b"key").is_some()
    };
    assert_eq!((0..1_000).filter(|number| offer(*number)).count(), 60);
    assert_eq!([offer(2_000), offer(2_000)], [false, true]);
}

#[test]
fn samples_are_bounded_and_counted() {
    let mut index = read_index(0);
    index.publish(Token(1), b"a longer key", None);
    let reader = index.reader();
    let hit = reader.find(Token(1), b"a longer key").unwrap();
    assert_eq!((0..1_000).filter(|_| hit.sample()).count(), 7);
    let mut keys = Vec::new();
    assert_eq!(index.take_samples(|key| keys.push(key)), 1_000);
    assert_eq!(keys, vec![b"a longer key"; SAMPLE_COUNT]);
    drop(index);
    assert!(reader.find(Token(1), b"a longer key").is_none());
}
