//! Tests of stores in memory that share a budget.

use gridkv_cluster::WallTime;

use super::*;
use crate::backend::{Keyspace as _, Log as _, Records as _, Replicable as _, Tombstones};
use crate::{MemoryStorage, contract};

const TOTAL_BYTES: u64 = 8 << 20;
const SHARD_COUNT: u16 = 16;

struct Node {
    shards: Vec<(Lease, MemoryStorage)>,
    write_count: u64,
    now: Instant,
}

impl Node {
    fn new(eviction: Eviction) -> Self {
        let store = || MemoryStorage::new(&contract::options(Tombstones::Drop));
        let shards = (0..SHARD_COUNT).map(|_| (Lease::default(), store())).collect();
        let mut node = Self { shards, write_count: 0, now: Instant::ZERO };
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

    /// Writes a new key without an expiry. Returns false if it is rejected.
    fn write(&mut self, shard: usize, value_bytes: usize) -> bool {
        self.write_expiring(shard, value_bytes, None)
    }

    /// Writes a new key like a core, which waits while it is owed memory or the store is busy.
    fn write_expiring(&mut self, shard: usize, bytes: usize, expires_at: Option<WallTime>) -> bool {
        self.write_count += 1;
        let (key, value) = (self.write_count.to_string().into_bytes(), vec![0; bytes]);
        let mutation = Mutation::new(&key, Some(&value), contract::version(self.write_count))
            .with_expiry(expires_at);
        let token = contract::options(Tombstones::Drop).token_key.token(&key);
        loop {
            let (lease, store) = &mut self.shards[shard];
            let apply = |store: &mut dyn Storage| store.apply(token, &mutation, WallTime::EPOCH);
            if !lease.is_owed() {
                match lease.write(store, std::iter::once(&mutation), 0, apply) {
                    Err(Error::Busy(_)) => {}
                    result => return result.is_ok(),
                }
            }
            self.tick();
        }
    }

    fn tick(&mut self) {
        self.now = self.now + RENEWAL_INTERVAL;
        for (lease, store) in &mut self.shards {
            lease.tick(store, self.now, Activity::default());
            store.tick(self.now);
            while store.poll_ready().is_some() {}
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
fn persistent_keys_leave_their_shard_a_cache() {
    let mut node = Node::new(Eviction::VolatileLru);
    assert!((0..1_000).all(|_| node.write(0, 4_000)));
    for number in 0..3_000 {
        assert!(node.write_expiring(number % 2, 4_000, Some(WallTime::from_millis(1 << 40))));
        if number % 8 == 0 {
            node.tick();
        }
    }
    let [a, b] = [0, 1].map(|shard| node.shards[shard].1.stats().expiring_bytes);
    assert!(a.abs_diff(b) < b / 4, "{a} and {b}");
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

/// The other shards run only while a write waits for them, like idle cores.
#[test]
#[ignore = "slow"]
fn write_succeeds_while_any_shard_can_evict() {
    let expiry = Some(WallTime::from_millis(1 << 40));
    for seed in 0..20 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut node = Node::new(Eviction::VolatileLru);
        let mut persistent_bytes = 0;
        for _ in 0..12 {
            let (shard, bytes) = (rng.usize(..3), 50 << rng.usize(..15));
            let is_persistent = rng.bool() && persistent_bytes < TOTAL_BYTES / 4;
            let total_bytes = if is_persistent { 1 << 20 } else { rng.usize(..8 << 20) };
            persistent_bytes += if is_persistent { 1 << 20 } else { 0 };
            for _ in 0..(total_bytes / (bytes + 64)).min(5_000) {
                let expires_at = expiry.filter(|_| !is_persistent);
                assert!(node.write_expiring(shard, bytes, expires_at), "seed {seed}");
                assert!(node.percent_of(0..16) <= 130, "seed {seed}");
            }
        }
    }
}

#[test]
fn idle_shard_makes_room_for_new_keys() {
    let mut node = Node::new(Eviction::Lru);
    assert!((0..500).all(|_| node.write(0, 20_000)));
    assert!((0..20).all(|_| node.write(1, 100_000)));
    assert_eq!(node.shards[1].1.stats().key_count, 20);
}

#[test]
fn debt_of_a_silent_shard_is_not_awaited() {
    let mut node = Node::new(Eviction::Lru);
    assert!((0..500).all(|_| node.write(0, 20_000)));
    while !node.shards[1].0.is_owed() {
        assert!(node.write(1, 100_000));
    }
    let (lease, store) = &mut node.shards[1];
    lease.tick(store, node.now + SILENCE_MAX / 2, Activity::default());
    assert!(lease.is_owed());
    lease.tick(store, node.now + SILENCE_MAX, Activity::default());
    assert!(!lease.is_owed());
}

#[test]
fn cleared_memory_is_available_at_once() {
    for shard in 0..2 {
        let mut node = Node::new(Eviction::Refuse);
        while node.write(0, 400) {}
        let (lease, store) = &mut node.shards[0];
        store.clear(contract::version(node.write_count)).unwrap();
        lease.tick(store, node.now, Activity::default());
        assert!((0..20).all(|_| node.write(shard, 200_000)));
    }
}

/// A replica's caller does the evicting, here at twice the rate of the writes.
#[test]
fn replica_takes_writes_while_its_limit_falls() {
    let options = contract::options(Tombstones::Keep);
    let shards = vec![(Lease::default(), MemoryStorage::new(&options))];
    let mut node = Node { shards, write_count: 0, now: Instant::ZERO };
    assert!((0..500).all(|_| node.write(0, 100_000)));
    let (lease, store) = &mut node.shards[0];
    let memory_bytes = Some(TOTAL_BYTES);
    lease.configure(store, NodeLimits { memory_bytes, eviction: Eviction::Lru, cache_bytes: None });
    for oldest in 1_u64.. {
        assert!(oldest % 2 == 0 || node.write(0, 100_000), "after {oldest} evictions");
        node.tick();
        let (lease, store) = &mut node.shards[0];
        if store.charged_bytes() <= lease.memory_bytes_max() {
            return assert_eq!(lease.memory_bytes_max(), memory_bytes);
        }
        let key = oldest.to_string().into_bytes();
        let deletion = Mutation::new(&key, None, contract::version(1 << 20));
        store.apply(options.token_key.token(&key), &deletion, WallTime::EPOCH).unwrap();
    }
}
