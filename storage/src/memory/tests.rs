use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::{NodeId, Timestamp};
use proptest::prelude::*;

use super::*;
use crate::contract::{options, version};
use crate::{Registry, contract};

const START: WallTime = WallTime::from_millis(1_700_000_000_000);
const KEY_COUNT: u16 = 3_000;

#[test]
#[ignore = "slow"]
fn memory_store_satisfies_the_contract() {
    let registry = Registry::new();
    contract::check(&|options| {
        registry.get("memory").expect("the backend is built in").open(options).unwrap()
    });
}

fn key(number: u16) -> [u8; 4] {
    [b'k', b'-', (number >> 8) as u8, number as u8]
}

/// Returns tokens of which many collide and the rest are close together.
fn colliding(key: &[u8]) -> Token {
    Token(contract::token_of(&key[3..]).0 & 0xffff_0000_0000_00ff)
}

/// Returns tokens that share one hash tag, except for one key in eight.
fn mostly_tagged(key: &[u8]) -> Token {
    let token = contract::token_of(key).0;
    Token(if token.is_multiple_of(8) { token } else { 0x2a51 << 50 | token >> 14 })
}

/// `count` consecutive keys start at `first`. `age` backdates the version by that many writes.
#[derive(Clone, Debug)]
enum Step {
    Set { first: u16, count: u16, value_len: u16, lifetime_ms: Option<u64>, age: u64 },
    Delete { first: u16, count: u16, age: u64 },
    Get { first: u16, count: u16 },
    Advance { ms: u64 },
    Collect,
    Clear { age: u64 },
    Scan { budget: usize },
}

fn step() -> impl Strategy<Value = Step> {
    let keys = || (0..KEY_COUNT, prop_oneof![1_u16..5, 1..KEY_COUNT]);
    let age = || prop_oneof![4 => Just(0_u64), 1 => 0_u64..3_000];
    let lifetime = proptest::option::of(0_u64..200);
    prop_oneof![
        6 => (keys(), 0_u16..200, lifetime, age()).prop_map(
            |((first, count), value_len, lifetime_ms, age)|
                Step::Set { first, count, value_len, lifetime_ms, age }),
        3 => (keys(), age()).prop_map(|((first, count), age)| Step::Delete { first, count, age }),
        2 => keys().prop_map(|(first, count)| Step::Get { first, count }),
        2 => (0_u64..100).prop_map(|ms| Step::Advance { ms }),
        1 => Just(Step::Collect),
        1 => (0_u64..3_000).prop_map(|age| Step::Clear { age }),
        2 => (0_usize..5_000).prop_map(|budget| Step::Scan { budget }),
    ]
}

/// The state of a key: its version, and its value and expiry unless it is a tombstone.
type KeyState = (Version, Option<(Vec<u8>, Option<WallTime>)>);

/// A simple model of a store.
struct Model {
    records: BTreeMap<Vec<u8>, KeyState>,
    floor: Version,
    tombstones: Tombstones,
    expired_count: u64,
    now: WallTime,
    last_timestamp: u64,
}

impl Model {
    fn is_expired(&self, key: &[u8]) -> bool {
        let value = self.records.get(key).and_then(|state| state.1.as_ref());
        value.and_then(|value| value.1).is_some_and(|expires_at| expires_at <= self.now)
    }

    fn remove(&mut self, key: &[u8], version: Version) {
        match self.tombstones {
            Tombstones::Keep => {
                self.records.insert(key.to_vec(), (version, None));
            }
            Tombstones::Drop => {
                self.records.remove(key);
                self.floor = self.floor.max(version);
            }
        }
    }

    fn expire(&mut self, key: &[u8]) {
        if self.is_expired(key) {
            self.expired_count += 1;
            self.remove(key, self.records[key].0);
        }
    }

    fn apply(&mut self, mutation: &Mutation<'_>) -> Applied {
        let keeps_tombstones = self.tombstones == Tombstones::Keep;
        if !keeps_tombstones {
            self.expire(mutation.key);
        }
        let state = self.records.get(mutation.key);
        let is_live = !self.is_expired(mutation.key);
        let replaced = is_live && state.is_some_and(|state| state.1.is_some());
        if mutation.version <= state.map_or(self.floor, |state| state.0) {
            return Applied::Superseded;
        }
        match mutation.value {
            Some(value)
                if keeps_tombstones || mutation.expires_at.is_none_or(|at| at > self.now) =>
            {
                let value = Some((value.to_vec(), mutation.expires_at));
                self.records.insert(mutation.key.to_vec(), (mutation.version, value));
            }
            _ => self.remove(mutation.key, mutation.version),
        }
        Applied::Won { replaced }
    }

    fn clear(&mut self, version: Version) {
        self.floor = self.floor.max(version);
        self.records.retain(|_, state| state.0 > version);
    }

    fn live(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let live = self.records.iter().filter(|(key, _)| !self.is_expired(key));
        live.filter_map(|(key, state)| Some((key.clone(), state.1.as_ref()?.0.clone()))).collect()
    }
}

struct Harness {
    store: MemoryStorage,
    model: Model,
    token_of: fn(&[u8]) -> Token,
}

impl Harness {
    fn new(tombstones: Tombstones, token_of: fn(&[u8]) -> Token) -> Self {
        let store = MemoryStorage::with_token_fn(&options(tombstones), Arc::new(token_of));
        let (records, floor) = (BTreeMap::new(), Version::ZERO);
        let model =
            Model { records, floor, tombstones, expired_count: 0, now: START, last_timestamp: 0 };
        Self { store, model, token_of }
    }

    fn apply(&mut self, key: &[u8], value: Option<&[u8]>, expires_at: Option<WallTime>, age: u64) {
        self.model.last_timestamp += 1;
        let version = version(self.model.last_timestamp.saturating_sub(age).max(1));
        let mutation = Mutation::new(key, value, version).with_expiry(expires_at);
        let applied = self.store.apply((self.token_of)(key), &mutation, self.model.now);
        assert_eq!(applied, Ok(self.model.apply(&mutation)));
    }

    fn run(&mut self, step: &Step) {
        let keys = |first, count| (first..KEY_COUNT.min(first + count)).map(key);
        match *step {
            Step::Set { first, count, value_len, lifetime_ms, age } => {
                let value = vec![b'v'; usize::from(value_len)];
                let expires_at = lifetime_ms.map(|ms| self.model.now + Duration::from_millis(ms));
                keys(first, count).for_each(|key| self.apply(&key, Some(&value), expires_at, age));
            }
            Step::Delete { first, count, age } => {
                keys(first, count).for_each(|key| self.apply(&key, None, None, age));
            }
            Step::Get { first, count } => {
                for key in keys(first, count) {
                    if self.model.tombstones == Tombstones::Drop {
                        self.model.expire(&key);
                    }
                    let found = self.store.get((self.token_of)(&key), &key, self.model.now);
                    let state = self.model.records.get(&key[..]).and_then(|state| state.1.as_ref());
                    let state = state.filter(|_| !self.model.is_expired(&key));
                    assert_eq!(
                        found.record().unwrap().map(|record| (record.value, record.expires_at)),
                        state.map(|value| (&value.0[..], value.1))
                    );
                }
            }
            Step::Advance { ms } => self.model.now = self.model.now + Duration::from_millis(ms),
            Step::Collect => {
                let keys: Vec<_> = self.model.records.keys().cloned().collect();
                let before = self.model.expired_count;
                keys.iter().for_each(|key| self.model.expire(key));
                let collected = self.store.collect_expired(usize::MAX, self.model.now);
                assert_eq!(collected as u64, self.model.expired_count - before);
            }
            Step::Clear { age } => {
                let version = version(self.model.last_timestamp.saturating_sub(age));
                self.model.clear(version);
                self.store.clear(version).unwrap();
            }
            Step::Scan { budget } => self.scan(budget),
        }
        self.check();
    }

    fn scan(&mut self, budget: usize) {
        let mut seen = BTreeMap::new();
        let mut from = Some(Token::MIN);
        while let Some(token) = from {
            let mut last = token;
            from =
                contract::scan_step(&mut self.store, token, budget, self.model.now, &mut |entry| {
                    assert!(entry.token >= last);
                    last = entry.token;
                    let before = seen.insert(entry.key.to_vec(), entry.version);
                    assert_eq!(before, None, "visited twice");
                });
            assert!(from.is_none_or(|next| next > last));
        }
        let live = self.model.live();
        assert!(seen.keys().eq(live.keys()));
        for (key, value) in live {
            let found =
                self.store.peek((self.token_of)(&key), &key, self.model.now).record().unwrap();
            assert_eq!(found.map(|record| record.value), Some(&value[..]));
        }
    }

    fn check(&self) {
        let values =
            || self.model.records.iter().filter_map(|(key, it)| Some((key, it.1.as_ref()?)));
        let stats = self.store.stats();
        assert_eq!(stats.key_count, values().count() as u64);
        assert_eq!(stats.tombstone_count, self.model.records.len() as u64 - stats.key_count);
        let expiring = values().filter(|(_, value)| value.1.is_some()).count();
        assert_eq!(stats.expiring_key_count, expiring as u64);
        let payload: usize = values().map(|(key, value)| key.len() + value.0.len()).sum();
        assert_eq!(stats.payload_bytes, payload as u64);
        assert_eq!(stats.expired_count, self.model.expired_count);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10))]

    #[test]
    #[ignore = "slow"]
    fn store_matches_the_model(
        steps in proptest::collection::vec(step(), 1..40), keeps: bool, tokens in 0_usize..3,
    ) {
        let tombstones = if keeps { Tombstones::Keep } else { Tombstones::Drop };
        let token_of = [contract::token_of, colliding, mostly_tagged][tokens];
        let mut pair = Harness::new(tombstones, token_of);
        for step in &steps {
            pair.run(step);
        }
        pair.store.table.assert_invariants();
        pair.scan(100);
        while !pair.store.teardowns.is_empty() {
            pair.store.reclaim(1_000);
        }
        prop_assert_eq!(pair.store.memory_bytes(), pair.store.table.memory_bytes());
    }
}

fn named_key(number: u64) -> (Token, Vec<u8>) {
    let key = format!("key:{number}").into_bytes();
    (contract::token_of(&key), key)
}

/// Returns false if the store rejects the write.
fn write(store: &mut MemoryStorage, number: u64, value_len: usize, timestamp: u64) -> bool {
    let (token, key) = named_key(number);
    let value = vec![1; value_len];
    store.apply(token, &Mutation::new(&key, Some(&value), version(timestamp)), START).is_ok()
}

fn is_hit(store: &mut MemoryStorage, number: u64) -> bool {
    let (token, key) = named_key(number);
    store.get(token, &key, START) != Lookup::Absent
}

/// Creates an unbounded store with the first `count` keys.
fn filled(count: u64, value_len: usize) -> MemoryStorage {
    let mut store = MemoryStorage::new(&options(Tombstones::Drop));
    (0..count).for_each(|number| assert!(write(&mut store, number, value_len, 1)));
    store
}

fn bounded(bound: u64, eviction: Eviction) -> MemoryStorage {
    let memory_bytes_max = Some(bound);
    MemoryStorage::new(&Options { memory_bytes_max, eviction, ..options(Tombstones::Drop) })
}

#[test]
#[ignore = "slow"]
fn memory_limit_holds_with_either_policy() {
    const BOUND: u64 = 1 << 20;
    for eviction in [Eviction::Refuse, Eviction::Lfu] {
        let mut store = bounded(BOUND, eviction);
        let mut rng = Rng::with_seed(7);
        for at in 1..60_000 {
            write(&mut store, rng.u64(..20_000), rng.usize(..400), at);
            assert!(store.stats().memory_bytes <= BOUND);
        }
        assert!(store.stats().memory_bytes > BOUND * 9 / 10);
        assert_eq!(store.stats().evicted_count > 0, eviction == Eviction::Lfu);
        store.table.assert_invariants();
    }
}

#[test]
#[ignore = "slow"]
fn hot_keys_survive_a_flood_of_others() {
    const HOT_COUNT: u64 = 500;
    let mut store = bounded(1 << 20, Eviction::Lfu);
    let mut rng = Rng::with_seed(3);
    for at in 1..100_000 {
        // A quarter of the accesses go to the hot keys, and the rest to keys that are used once.
        let number = if rng.u8(..4) == 0 { rng.u64(..HOT_COUNT) } else { HOT_COUNT + at };
        assert!(is_hit(&mut store, number) || write(&mut store, number, 100, at));
    }
    let kept = (0..HOT_COUNT).map(named_key);
    let kept = kept.filter(|(token, key)| store.peek(*token, key, START) != Lookup::Absent).count();
    assert!(kept >= 490, "{kept} of {HOT_COUNT} hot keys kept");
    assert!(store.frequency(contract::token_of(b"key:1")) >= Some(3));
}

/// Under a skewed load, the hit rate exceeds the share of keys that fit into memory.
#[test]
#[ignore = "slow"]
fn skewed_load_beats_the_capacity_share() {
    let mut store = bounded(512 << 10, Eviction::Lfu);
    let mut rng = Rng::with_seed(11);
    for at in 1..200_000 {
        if at == 100_000 {
            store.reset_stats();
        }
        // Zipf with exponent 1 over 50,000 keys, by inversion.
        let number = (50_000_f64.powf(rng.f64())) as u64;
        if !is_hit(&mut store, number) {
            write(&mut store, number, 100, at);
        }
    }
    let stats = store.stats();
    let hit_rate = stats.hit_count as f64 / (stats.hit_count + stats.miss_count) as f64;
    // About 3,400 records fit; the best possible share is ln(3,400) / ln(50,000) = 75 %.
    assert!(hit_rate > 0.68, "hit share {hit_rate}");
}

#[test]
fn idle_time_is_reported_in_seconds() {
    let mut store = MemoryStorage::new(&options(Tombstones::Drop));
    write(&mut store, 1, 5, 1);
    let key = b"key:1";
    let idle = |store: &MemoryStorage, seconds| {
        store.idle_time(contract::token_of(key), key, START + Duration::from_secs(seconds))
    };
    assert_eq!(idle(&store, 90), Some(Duration::from_secs(90)));
    store.get(contract::token_of(key), key, START + Duration::from_secs(80));
    store.peek(contract::token_of(key), key, START + Duration::from_secs(85));
    assert_eq!(idle(&store, 90), Some(Duration::from_secs(10)));
}

#[test]
#[ignore = "slow"]
fn cleared_store_is_freed_in_bounded_steps() {
    let mut store = filled(100_000, 50);
    let full = store.stats().memory_bytes;
    store.clear(Version { timestamp: Timestamp(1), node: NodeId(u16::MAX) }).unwrap();
    assert_eq!(store.stats().key_count, 0);
    let mut left = store.stats().memory_bytes;
    assert!(left > full * 9 / 10, "memory counts until it is freed");
    let mut calls = 0;
    while !store.teardowns.is_empty() {
        store.collect_expired(200, START);
        let now = store.stats().memory_bytes;
        assert!(left - now < 140_000, "{} bytes freed at once", left - now);
        (left, calls) = (now, calls + 1);
    }
    assert!(calls > 50);
    assert_eq!(left, MemoryStorage::new(&options(Tombstones::Drop)).stats().memory_bytes);
}

#[test]
#[ignore = "slow"]
fn idle_core_frees_a_cleared_store_incrementally() {
    let mut store = filled(100_000, 50);
    let empty = filled(0, 0).stats().memory_bytes;
    assert_eq!(store.next_tick_at(), None);
    store.clear(Version { timestamp: Timestamp(1), node: NodeId(u16::MAX) }).unwrap();
    let mut ticks = 0;
    while store.next_tick_at().is_some() {
        store.tick(Instant::ZERO);
        ticks += 1;
    }
    assert!((10..200).contains(&ticks), "{ticks} ticks");
    assert_eq!(store.stats().memory_bytes, empty);
}

/// A scan from below the range starts at its beginning, and a scan from above it ends immediately.
#[test]
fn scan_is_clamped_to_the_range() {
    let range = ShardRange::new(1, 3);
    let mut store = MemoryStorage::new(&Options { range, ..options(Tombstones::Drop) });
    let records: Vec<_> = (0..100).filter(|number| range.contains(named_key(*number).0)).collect();
    records.iter().for_each(|number| assert!(write(&mut store, *number, 5, 1)));
    let mut count = 0;
    let scan_all = store.scan(Token::MIN, usize::MAX, START, &mut |_| count += 1);
    assert_eq!(scan_all, crate::Step::Done(None));
    assert_eq!(count, records.len());
    let past_end = store.scan(Token::MAX, usize::MAX, START, &mut |_| panic!("out of range"));
    assert_eq!(past_end, crate::Step::Done(None));
}

#[test]
fn same_seed_draws_the_same_keys() {
    let draw = |seed| {
        let mut store = MemoryStorage::new(&Options { seed, ..options(Tombstones::Drop) });
        for number in 0..1_000 {
            write(&mut store, number, 5, 1);
        }
        let mut token = || match store.random(START) {
            crate::Step::Done(entry) => entry.unwrap().token,
            crate::Step::Loading(_) => unreachable!("a memory store never loads"),
        };
        (0..20).map(|_| token()).collect::<Vec<_>>()
    };
    assert_eq!(draw(1), draw(1));
    assert_ne!(draw(1), draw(2));
}

fn set(store: &mut MemoryStorage, number: u64, value: &[u8]) {
    let mutation = Mutation::new(b"k", Some(value), version(number));
    store.apply(contract::token_of(b"k"), &mutation, START).unwrap();
}

/// Writes a large value of ones from a receive buffer. Returns its address in that buffer.
fn set_received(store: &mut MemoryStorage, value_offset: usize) -> *const u8 {
    let mut buffer = crate::ReceivePool::default().allocate(value_offset + 100_000, value_offset);
    buffer.spare().fill(1);
    buffer.commit(value_offset + 100_000);
    store.offer(Some(buffer.share()));
    set(store, 1, &buffer.filled()[value_offset..]);
    store.offer(None);
    buffer.filled()[value_offset..].as_ptr()
}

#[test]
fn shared_value_survives_every_change() {
    let token = contract::token_of(b"k");
    let changes: [&dyn Fn(&mut MemoryStorage); 4] = [
        &|store| set(store, 2, &vec![2; 100_000]),
        &|store| {
            let (expires_at, changed) = (None, std::slice::from_ref(&(0..100_000)));
            let patch = Patch {
                version: version(2),
                value_len: 100_000,
                expires_at,
                changed,
                apply: &|it| it.fill(2),
            };
            assert_eq!(store.patch(token, b"k", patch, START), None);
        },
        &|store| store.clear(version(2)).unwrap(),
        &|store| *store = MemoryStorage::new(&options(Tombstones::Drop)),
    ];
    for (change, (value_offset, is_adopted)) in
        changes.iter().flat_map(|it| [(it, (29, true)), (it, (5_000, false))])
    {
        let mut store = MemoryStorage::new(&options(Tombstones::Drop));
        let address = set_received(&mut store, value_offset);
        let shared = store.share(token, b"k").unwrap();
        assert_eq!(shared.as_ptr() == address, is_adopted);
        assert_eq!(
            store.find_record(token, b"k").unwrap().value.as_ptr_range(),
            shared.as_ptr_range()
        );
        assert!((100_000..120_000).contains(&store.stats().memory_bytes));
        change(&mut store);
        while store.next_tick_at().is_some() {
            store.tick(Instant::ZERO);
        }
        set(&mut store, 3, &vec![3; 100_000]);
        assert!(shared == vec![1; 100_000]);
    }
}

#[test]
fn memory_of_shared_values_is_reused() {
    let mut store = MemoryStorage::new(&options(Tombstones::Drop));
    set_received(&mut store, 0);
    for number in 2..100 {
        let _shared = store.share(contract::token_of(b"k"), b"k").unwrap();
        set(&mut store, number, &vec![2; 100_000]);
    }
    assert!(store.stats().fragmentation_bytes < 150_000);
}

#[test]
fn keys_differing_in_one_byte_are_distinct() {
    for len in 1..40 {
        let mut store =
            MemoryStorage::with_token_fn(&options(Tombstones::Drop), Arc::new(|_| Token(1)));
        store
            .apply(Token(1), &Mutation::new(&vec![0; len], Some(b"v"), version(1)), START)
            .unwrap();
        assert_ne!(store.get(Token(1), &vec![0; len], START), Lookup::Absent);
        assert_eq!(store.get(Token(1), &vec![0; len + 1], START), Lookup::Absent);
        for position in 0..len {
            let mut other = vec![0; len];
            other[position] = 1;
            assert_eq!(store.get(Token(1), &other, START), Lookup::Absent);
        }
    }
}

#[test]
fn repairs_leave_memory_for_consumers() {
    let mut store = MemoryStorage::new(&options(Tombstones::Keep));
    store.set_memory_limit(Some(8 << 20), Eviction::Refuse);
    let value = [8; 20_000];
    for key in (0..).map(key) {
        let (token, missed) =
            (contract::token_of(&key), Mutation::new(&key, Some(&value), version(1)));
        if store.repair(token, &missed, START, Reserve::Repair).is_err() {
            let job = Mutation { value: Some(&value[..1_000]), ..missed };
            return store.admit_consumer(&[(token, job)], START).unwrap();
        }
    }
}

#[test]
fn parts_count_together_towards_the_limit() {
    let mut store = MemoryStorage::new(&options(Tombstones::Keep));
    store.set_memory_limit(Some(2 << 20), Eviction::Refuse);
    contract::replication::check_growth_of_parts(&mut store);
}
