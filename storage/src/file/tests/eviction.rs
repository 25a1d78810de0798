//! Eviction, and the memory of dead entries.

use std::sync::Arc;

use super::*;
use crate::budget::{Activity, Lease, NodeLimits};

const LIMIT_BYTES: u64 = 256 << 10;
const KEPT_COUNT: u32 = 100;

/// The first keys are read regularly and have no expiry, so only `random` may evict them.
#[test]
#[ignore = "slow"]
fn every_policy_evicts_durably_within_the_limit() {
    for &(name, policy) in &Eviction::NAMED[1..] {
        let (mut fx, disk) = Fixture::with_options(1, file_options(1 << 20, 1 << 20));
        fx.store.set_memory_limit(Some(LIMIT_BYTES), policy);
        let has_expiry = |number| number >= KEPT_COUNT && name.starts_with("volatile");
        let kept_count = |fx: &mut Fixture| {
            let is_kept =
                |it: &Vec<u8>| fx.store.get(contract::token_of(it), it, fx.now) != Lookup::Absent;
            (0..KEPT_COUNT).map(key).filter(is_kept).count()
        };
        for number in 0..15_000 {
            let expires_at = has_expiry(number).then(|| fx.now + Duration::from_secs(999));
            fx.apply(&key(number), Some(b"value"), expires_at);
            if number % 500 == 0 {
                fx.now = fx.now + Duration::from_secs(1);
                kept_count(&mut fx);
            }
        }
        fx.run_until_idle(&disk);
        let stats = fx.store.stats();
        assert!(stats.memory_bytes <= LIMIT_BYTES && stats.key_count > 1_000, "{name}: {stats:?}");
        assert_eq!(stats.key_count + stats.evicted_count, 15_000, "{name}");
        assert_eq!(
            kept_count(&mut fx) == KEPT_COUNT as usize,
            policy != Eviction::Random,
            "{name}"
        );
        assert_eq!(fx.crash(&disk).store.stats().key_count, stats.key_count, "{name}");
    }
}

#[test]
fn volatile_policy_without_candidates_rejects_writes() {
    let (mut fx, _) = Fixture::with_options(1, file_options(1 << 20, 0));
    fx.store.set_memory_limit(Some(LIMIT_BYTES), Eviction::VolatileLru);
    fx.apply(b"volatile", Some(b"value"), Some(START + Duration::from_secs(1)));
    for number in 0..15_000 {
        match fx.write(&key(number), Some(b"value"), None) {
            Ok(_) => {}
            Err(Error::OutOfMemory { .. }) => return assert_eq!(fx.store.stats().evicted_count, 1),
            Err(error) => fx.wait_if_busy(error),
        }
    }
    panic!("the limit was never reached");
}

/// Writes lasting keys and bursts of short-lived ones, which together never need half of the limit.
/// The store's caller neglects the expiry sweep.
fn check_bursts(store: &mut dyn Storage, rng: &mut Rng) {
    let (mut now, lasting_count) = (START, rng.u32(100..300));
    for number in 0..8_000 {
        if number % 300 == 0 || rng.u32(..500) == 0 {
            now = now + Duration::from_secs(1);
        }
        let lifetime_ms = if number < lasting_count { 1 << 30 } else { rng.u64(1..1_000) };
        let (key, version) = (key(number), contract::version(u64::from(number) + 1));
        let mutation = Mutation::new(&key, Some(b"value"), version)
            .with_expiry(Some(now + Duration::from_millis(lifetime_ms)));
        contract::try_apply(store, &mutation, now).expect("the live keys fit");
    }
    assert_eq!(store.stats().evicted_count, 0);
    assert!(store.stats().expired_count > 0, "the limit was reached");
}

#[test]
fn expired_keys_cause_no_eviction_or_rejection() {
    for (seed, eviction) in (0..).zip([Eviction::Refuse, Eviction::Lfu, Eviction::VolatileLru]) {
        let (mut fx, _) = Fixture::with_options(seed, file_options(1 << 20, 0));
        let mut memory = MemoryStorage::new(&contract::options(Tombstones::Drop));
        for store in [&mut fx.store as &mut dyn Storage, &mut memory] {
            store.set_memory_limit(Some(LIMIT_BYTES), eviction);
            check_bursts(store, &mut Rng::with_seed(seed));
        }
    }
}

/// The dead keys exceed the limit.
#[test]
fn recovery_restores_no_reclaimed_entries() {
    for tombstones in [Tombstones::Drop, Tombstones::Keep] {
        let (memory_bytes_max, eviction) = (Some(LIMIT_BYTES), Eviction::Lru);
        let options = Options { memory_bytes_max, eviction, ..contract::options(tombstones) };
        let (mut fx, _) = Fixture::with_options(1, file_options(1 << 18, 0));
        let (disk, config) = (SimulatedDisk::new(1, Faults::NONE), fx.config.clone());
        // A node opens its stores without knowing the time.
        let open = || FileStorage::open(disk.clone(), config.clone(), &options, WallTime::EPOCH);
        fx.store = open().unwrap().0;
        fx.store.pin();
        let (mut rng, mut model) = (Rng::with_seed(1), Model::new());
        for number in 1..=8_000 {
            fx.set(&key(number), b"old");
            match rng.u8(..20) {
                0 => drop(model.insert(key(number), b"old".to_vec())),
                1..5 => fx.delete(&key(number)),
                _ => fx.apply(&key(number), Some(b"new"), Some(fx.now + Duration::from_secs(1))),
            }
            if number % 500 == 0 {
                fx.commit();
                fx.now = fx.now + Duration::from_secs(1);
                fx.store.collect_expired(20_000, fx.now);
                fx.store.purge_tombstones(Token::MIN, fx.store.version_max(), usize::MAX);
            }
        }
        fx.run_until_idle(&disk);
        for _ in 0..2 {
            disk.crash();
            fx.store = open().unwrap().0;
            let stats = fx.store.stats();
            assert_eq!((stats.key_count, stats.tombstone_count), (model.len() as u64, 0));
            assert!(stats.memory_bytes < LIMIT_BYTES / 2, "{stats:?}");
            fx.run_until_idle(&disk);
            fx.assert_contents(&model);
        }
    }
}

#[test]
fn lower_limit_keeps_the_hot_keys() {
    for policy in [Eviction::Lru, Eviction::Lfu] {
        let (mut fx, disk) = Fixture::with_options(1, file_options(1 << 20, 0));
        fx.store.set_memory_limit(Some(8 * LIMIT_BYTES), policy);
        (0..8_000).for_each(|number| fx.set(&key(number), b"value"));
        fx.now = fx.now + Duration::from_secs(5);
        let kept_count = |fx: &mut Fixture| {
            let is_kept =
                |it: &Vec<u8>| fx.store.get(contract::token_of(it), it, fx.now) != Lookup::Absent;
            (0..KEPT_COUNT).map(key).filter(is_kept).count()
        };
        (0..10).for_each(|_| _ = kept_count(&mut fx));
        fx.store.set_memory_limit(Some(LIMIT_BYTES), policy);
        fx.run_until_idle(&disk);
        assert!(fx.store.stats().evicted_count > 1_000, "{:?}", fx.store.stats());
        assert_eq!(kept_count(&mut fx), KEPT_COUNT as usize, "{policy:?}");
    }
}

/// Two shards of a cluster member that share a memory limit.
struct Member([(Lease, Fixture); 2]);

impl Member {
    fn new(limit_bytes: u64) -> Self {
        let (budget, memory_bytes) = (Arc::default(), Some(limit_bytes));
        let limits = NodeLimits { memory_bytes, eviction: Eviction::Lru, cache_bytes: None };
        Self([0, 1].map(|index| {
            let mut fx = Fixture::open_replica(SimulatedDisk::new(1, Faults::NONE));
            let mut lease = Lease::new(Arc::clone(&budget), index, 2);
            lease.configure(&mut fx.store, limits);
            (lease, fx)
        }))
    }

    /// Writes or deletes keys, all of which must be accepted.
    fn write(&mut self, shard: usize, numbers: std::ops::Range<u32>, value: Option<&[u8]>) {
        for number in numbers {
            self.0[shard].1.apply(&key(number), value, None);
            for (lease, fx) in self.0.iter_mut().filter(|_| number % 50 == 0) {
                lease.tick(&mut fx.store, Instant::ZERO, Activity::default());
            }
        }
    }

    fn must_evict(&mut self, shard: usize) -> bool {
        let (lease, fx) = &mut self.0[shard];
        lease.tick(&mut fx.store, Instant::ZERO, Activity::default());
        fx.store.charged_bytes() > lease.memory_bytes_max()
    }
}

#[test]
fn deletions_evict_nothing_from_another_shard() {
    let mut member = Member::new(4 * LIMIT_BYTES);
    member.write(0, 0..12_000, Some(b"value"));
    for first in (0..20_000).step_by(100) {
        member.write(1, first..first + 100, Some(b"value"));
        member.write(1, first..first + 100, None);
        assert!(!member.must_evict(0), "after {first} deletions");
    }
    let (deletion, (lease, fx)) = (Mutation::new(b"key", None, Version::ZERO), &mut member.0[1]);
    lease.write(&mut fx.store, std::iter::repeat_n(&deletion, 8_000), 0, |_| Ok(())).unwrap();
    assert!(!member.must_evict(0), "during one large deletion");
}

/// The writes of the other shard would otherwise wait for as long as this one keeps receiving its own.
#[test]
fn shard_whose_eviction_lags_owes_no_memory() {
    for other_period in [1, 2, 8] {
        let (budget, memory_bytes) = (Arc::default(), Some(2 * LIMIT_BYTES));
        let limits = NodeLimits { memory_bytes, eviction: Eviction::Lru, cache_bytes: None };
        let mut shards = [1, other_period]
            .into_iter()
            .zip(0..)
            .map(|(period, index)| {
                let (mut fx, _) = Fixture::with_options(1, file_options(1 << 20, 1 << 20));
                let mut lease = Lease::new(Arc::clone(&budget), index, 2);
                lease.configure(&mut fx.store, limits);
                (lease, fx, period)
            })
            .collect::<Vec<_>>();
        // Neither store gets time to evict.
        for number in 0_u32.. {
            let mut is_full = false;
            for (lease, fx, period) in &mut shards {
                lease.tick(&mut fx.store, Instant::ZERO, Activity::default());
                assert!(!lease.is_owed(), "after {number} keys, and 1 in {other_period}");
                is_full |= number.is_multiple_of(*period)
                    && fx.write(&key(number), Some(b"value"), None).is_err();
            }
            if is_full {
                let index_bytes = shards[0].1.store.log_stats().unwrap().index_bytes;
                assert!(index_bytes > LIMIT_BYTES / 8 * 7, "{index_bytes} bytes");
                break;
            }
        }
    }
}
