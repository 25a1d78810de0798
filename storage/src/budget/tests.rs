//! Tests of stores in memory that share a budget.

use gridkv_cluster::WallTime;

use super::*;
use crate::backend::{Keyspace as _, Log as _, Records as _, Tombstones};
use crate::{MemoryStorage, contract};

const TOTAL_BYTES: u64 = 8 << 20;
const SHARD_COUNT: u16 = 16;

struct Node {
    shards: Vec<(Lease, MemoryStorage)>,
    write_count: u64,
}

impl Node {
    fn new(eviction: Eviction) -> Self {
        let store = || MemoryStorage::new(&contract::options(Tombstones::Drop));
        let shards = (0..SHARD_COUNT).map(|_| (Lease::default(), store())).collect();
        let mut node = Self { shards, write_count: 0 };
        node.start(eviction);
        node
    }

    fn start(&mut self, eviction: Eviction) {
        let budget = Arc::default();
        for (index, (lease, store)) in (0..).zip(&mut self.shards) {
            *lease = Lease::new(Arc::clone(&budget), index, SHARD_COUNT);
            lease.configure(
                store,
                NodeLimits { memory_bytes: Some(TOTAL_BYTES), eviction, cache_bytes: None },
            );
            store.tick(Instant::ZERO);
        }
    }

    /// Writes a new key. Returns false if it is rejected.
    fn write(&mut self, shard: usize, value_bytes: usize) -> bool {
        self.write_count += 1;
        let (key, value) = (self.write_count.to_string().into_bytes(), vec![0; value_bytes]);
        let mutation = Mutation::new(&key, Some(&value), contract::version(self.write_count));
        let (lease, store) = &mut self.shards[shard];
        lease.charge(store, std::iter::once(&mutation), 0);
        let token = contract::options(Tombstones::Drop).token_key.token(&key);
        store.apply(token, &mutation, WallTime::EPOCH).is_ok()
    }

    fn tick(&mut self) {
        for (lease, store) in &mut self.shards {
            lease.tick(store, Instant::ZERO, Activity::default());
            store.tick(Instant::ZERO);
        }
    }

    fn percent_of(&self, shards: std::ops::Range<usize>) -> u64 {
        let bytes: u64 = self.shards[shards].iter().map(|it| it.1.stats().memory_bytes).sum();
        (100 * bytes).div_ceil(TOTAL_BYTES)
    }
}

#[test]
fn shard_can_use_most_of_the_limit() {
    let mut node = Node::new(Eviction::Refuse);
    assert!(!node.write(1, 9 << 20));
    assert!(node.write(0, 2 << 20));
    while node.write(0, 4_000) {}
    assert!(node.percent_of(0..1) > 80, "{}", node.percent_of(0..1));
    for shard in 1..16 {
        assert!(node.write(shard, 4_000));
        while node.write(shard, 4_000) {}
    }
    assert!(node.percent_of(0..16) <= 100, "{}", node.percent_of(0..16));
}

#[test]
fn borrowed_memory_returns_by_eviction() {
    let mut node = Node::new(Eviction::Lru);
    for shard in 0..2 {
        for number in 0..500 {
            assert!(node.write(shard, 20_000));
            assert!(node.percent_of(0..16) <= 102);
            if number % 8 == 0 {
                node.tick();
            }
        }
    }
    for shard in 0..2 {
        assert!((40..=50).contains(&node.percent_of(shard..shard + 1)));
    }
}

#[test]
fn restart_evicts_nothing_from_a_large_shard() {
    let mut node = Node::new(Eviction::Lru);
    assert!((0..200).all(|_| node.write(0, 20_000)));
    node.start(Eviction::Lru);
    node.tick();
    assert_eq!(node.shards[0].1.stats().key_count, 200);
}

#[test]
fn lower_limit_evicts_nothing_that_fits() {
    let mut node = Node::new(Eviction::Lru);
    assert!((0..200).all(|_| node.write(0, 20_000)));
    for bytes in [100 * TOTAL_BYTES, TOTAL_BYTES] {
        for (lease, store) in &mut node.shards {
            lease.configure(store, NodeLimits { memory_bytes: Some(bytes), ..lease.node_limits() });
            store.tick(Instant::ZERO);
        }
    }
    assert_eq!(node.shards[0].1.stats().key_count, 200);
}
