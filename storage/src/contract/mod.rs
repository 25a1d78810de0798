//! Contract tests for [`Storage`] that can be run against any backend.
//!
//! A backend's tests call [`check`] with a function that opens an empty store. Each check is named
//! after the property that it verifies, and panics if the store violates that property.

mod databases;
mod flush;
mod hidden;
mod range;
pub(crate) mod replication;
mod rollback;

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use gridkv_cluster::{
    Instant, Mutation, NodeId, ShardRange, Slot, Timestamp, Token, TokenKey, ValueType, Version,
    WallTime,
};

use crate::backend::{
    Accepted, Applied, Entry, Error, Eviction, KeyOrder, KeyRange, Lookup, OnDisk, Options, Patch,
    Record, Step, Storage, Ticket, Tombstones,
};

/// Opens an empty store.
pub type Open<'a> = &'a dyn Fn(&Options) -> Box<dyn Storage>;

/// Wall-clock time at which the checks start.
const START: WallTime = WallTime::from_millis(1_700_000_000_000);

const INSERTED: Applied = Applied::Won { replaced: false };
const REPLACED: Applied = Applied::Won { replaced: true };

/// Runs all checks.
pub fn check(open: Open<'_>) {
    written_value_is_found_with_its_version(open);
    higher_version_wins(open);
    record_keeps_its_type(open);
    patch_is_applied_fully_or_declined(open);
    mutations_converge_in_any_order_and_repetition(open);
    deleted_key_stays_absent(open);
    dropped_record_is_not_resurrected(open);
    record_is_absent_once_expired(open);
    expired_records_are_reclaimed_without_reads(open);
    already_expired_mutation_deletes(open);
    scan_visits_records_once_in_token_order(open);
    scan_finds_stable_keys_during_writes(open);
    shard_scan_stays_in_its_range(open);
    clear_removes_only_older_records(open);
    write_over_memory_limit_changes_nothing(open);
    oversized_record_is_rejected(open);
    batch_is_applied_atomically(open);
    statistics_match_a_scan(open);
    random_records_are_live_and_varied(open);
    databases::counts_follow_all_changes(open);
    flush::flushed_values_stay_hidden(open);
    hidden::check(open);
    range::check(open);
    replication::check(open);
    rollback::rollback_restores_values_and_versions(open);
    rollback::rollback_matches_a_model(open);
}

/// Returns options for a store that covers the entire token space and has no memory limit.
#[must_use]
pub fn options(tombstones: Tombstones) -> Options {
    Options {
        token_key: token_key(),
        range: ShardRange::WHOLE,
        disk: None,
        memory_bytes_max: None,
        eviction: Eviction::Refuse,
        tombstones,
        seed: 1,
    }
}

/// Returns the hash key that the checks use for tokens.
#[must_use]
pub fn token_key() -> TokenKey {
    static KEY: LazyLock<TokenKey> = LazyLock::new(|| TokenKey::new([7; TokenKey::BYTES]));
    KEY.clone()
}

/// Returns the token of `key` under the checks' hash key.
#[must_use]
pub fn token_of(key: &[u8]) -> Token {
    token_key().token(key)
}

/// Returns the version with timestamp `number`.
#[must_use]
pub const fn version(number: u64) -> Version {
    Version { timestamp: Timestamp(number), node: NodeId(1) }
}

fn key(number: u64) -> Vec<u8> {
    format!("key:{number}").into_bytes()
}

const fn set<'a>(key: &'a [u8], value: &'a [u8], number: u64) -> Mutation<'a> {
    Mutation::new(key, Some(value), version(number))
}

const fn delete(key: &[u8], number: u64) -> Mutation<'_> {
    Mutation::new(key, None, version(number))
}

fn apply(store: &mut dyn Storage, mutation: &Mutation<'_>, now: WallTime) -> Applied {
    try_apply(store, mutation, now).expect("the store has no memory limit")
}

/// Applies a mutation, waiting and retrying while the store is busy.
///
/// # Errors
///
/// The same as [`Records::apply`](crate::Records::apply), except [`Error::Busy`].
pub fn try_apply(
    store: &mut dyn Storage,
    mutation: &Mutation<'_>,
    now: WallTime,
) -> Result<Applied, Error> {
    retry(store, |store| match store.apply(token_of(mutation.key), mutation, now) {
        Err(Error::Busy(ticket)) => Step::Loading(ticket),
        result => Step::Done(result),
    })
}

/// Repeats `attempt` until it completes. Waits for each ticket, and releases them all at the end.
fn retry<T>(store: &mut dyn Storage, mut attempt: impl FnMut(&mut dyn Storage) -> Step<T>) -> T {
    let mut tickets = Vec::new();
    loop {
        match attempt(store) {
            Step::Done(result) => {
                tickets.into_iter().for_each(|ticket| store.release(ticket));
                return result;
            }
            Step::Loading(ticket) => {
                wait_for(store, ticket);
                tickets.push(ticket);
            }
        }
    }
}

/// Looks up a key. If it has to be loaded first, it stays pinned until the store is dropped.
fn get<'a>(store: &'a mut dyn Storage, key: &[u8], now: WallTime) -> Lookup<'a> {
    if store.accepted(token_of(key), key) == Accepted::Unknown {
        assert!(!store.knows_all_keys(), "the store does not know a key");
        // The first load may omit a long value.
        for _ in 0..2 {
            let ticket = store.load(token_of(key), key);
            wait_for(store, ticket);
        }
    }
    store.get(token_of(key), key, now)
}

/// Reclaims expired records. Waits for all writes to become durable first, because a store may not
/// track their expiries until then.
fn collect_expired(store: &mut dyn Storage, budget: usize, now: WallTime) -> usize {
    wait_until_durable(store);
    store.collect_expired(budget, now)
}

/// Drives the store until the ticket is ready.
pub fn wait_for(store: &mut dyn Storage, ticket: Ticket) {
    loop {
        store.tick(Instant::ZERO);
        while let Some((ready, result)) = store.poll_ready() {
            result.expect("the read must not fail");
            if ready == ticket {
                return;
            }
        }
        // The store may have background threads that need the CPU.
        std::thread::yield_now();
    }
}

/// Drives the store until every applied mutation is durable.
pub fn wait_until_durable(store: &mut dyn Storage) {
    while store.durable() < store.appended() {
        assert!(!store.has_failed(), "the WAL must not fail");
        store.request_commit();
        store.tick(Instant::ZERO);
        std::thread::yield_now();
    }
}

/// Replaces the head of a slot, waiting while the store is busy.
pub(crate) fn put_head(
    store: &mut dyn Storage,
    slot: Slot,
    head: Option<&[u8]>,
) -> Result<(), Error> {
    retry(store, |store| match store.put_head(slot.into(), head) {
        Err(Error::Busy(ticket)) => Step::Loading(ticket),
        result => Step::Done(result),
    })
}

/// Returns the live value of a key, reading it from disk if necessary.
pub fn value_of(store: &mut dyn Storage, key: &[u8], now: WallTime) -> Option<Vec<u8>> {
    let token = token_of(key);
    retry(store, |store| match store.peek(token, key, now).record() {
        Ok(record) => Step::Done(record.map(|record| record.value.to_vec())),
        Err(OnDisk) => Step::Loading(store.load(token, key)),
    })
}

/// Runs one step of a scan, waiting for any disk reads.
pub fn scan_step(
    store: &mut dyn Storage,
    from: Token,
    budget: usize,
    now: WallTime,
    visit: &mut dyn FnMut(Entry<'_>),
) -> Option<Token> {
    let next = retry(store, |store| store.scan(from, budget, now, visit));
    assert!(next.is_none_or(|next| next > from), "a scan makes progress");
    next
}

fn random_key(store: &mut dyn Storage, now: WallTime) -> Option<Vec<u8>> {
    retry(store, |store| match store.random(now) {
        Step::Done(entry) => {
            assert!(entry.is_none_or(|entry| entry.token == token_of(entry.key)));
            Step::Done(entry.map(|entry| entry.key.to_vec()))
        }
        Step::Loading(ticket) => Step::Loading(ticket),
    })
}

/// Returns the tokens, keys and values of a full scan made in steps of `budget`.
pub fn scan_all(
    store: &mut dyn Storage,
    budget: usize,
    now: WallTime,
) -> Vec<(Token, Vec<u8>, Vec<u8>)> {
    let mut keys = Vec::new();
    let mut from = Some(Token::MIN);
    while let Some(token) = from {
        from = scan_step(store, token, budget, now, &mut |entry| {
            assert!(entry.token >= token);
            keys.push((entry.token, entry.key.to_vec()));
        });
    }
    let with_value = |(token, key): (Token, Vec<u8>)| {
        let value = value_of(store, &key, now).expect("a scanned key is live");
        (token, key, value)
    };
    keys.into_iter().map(with_value).collect()
}

fn record_keeps_its_type(open: Open<'_>) {
    let mut store = open(&options(Tombstones::Keep));
    for (number, value_type) in (1..).zip([ValueType::Hash, ValueType::String, ValueType::Hash]) {
        apply(&mut *store, &Mutation { value_type, ..set(b"k", b"same", number) }, START);
        let found = get(&mut *store, b"k", START);
        assert!(matches!(found, Lookup::Found(record) if record.value_type == value_type));
    }
}

fn patch_is_applied_fully_or_declined(open: Open<'_>) {
    let mut store = open(&options(Tombstones::Drop));
    let (mut value, expires_at) = (vec![0; 20], Some(START + Duration::from_secs(9)));
    let first = Mutation { value_type: ValueType::Hash, expires_at, ..set(b"k", &value, 1) };
    apply(&mut *store, &first, START);
    let mut last = version(1);
    for (number, value_len) in (2_u8..).zip([20, 21, 19, 5_000, 1, 300]) {
        let change = |bytes: &mut [u8]| bytes[..value_len].fill(number);
        let (version, whole) = (version(number.into()), 0..value_len);
        let changed = std::slice::from_ref(&whole);
        let patch = Patch { version, value_len, expires_at, changed, apply: &change };
        if store.patch(token_of(b"k"), b"k", patch, START).is_some() {
            (value, last) = (vec![number; value_len], patch.version);
        }
        let expected =
            Record { value: &value, value_type: ValueType::Hash, version: last, expires_at };
        assert_eq!(get(&mut *store, b"k", START), Lookup::Found(expected));
    }
}

fn written_value_is_found_with_its_version(open: Open<'_>) {
    let mut store = open(&options(Tombstones::Drop));
    for (key, value) in [(&b"a"[..], &b"1"[..]), (b"", b""), (&[0; 500], &[0xff; 100_000])] {
        assert_eq!(get(&mut *store, key, START), Lookup::Absent);
        assert_eq!(apply(&mut *store, &set(key, value, 7), START), INSERTED);
        let record =
            Record { value, version: version(7), expires_at: None, value_type: ValueType::String };
        assert_eq!(store.get(token_of(key), key, START), Lookup::Found(record));
        assert_eq!(store.peek(token_of(key), key, START), Lookup::Found(record));
    }
    let stats = store.stats();
    assert_eq!((stats.key_count, stats.hit_count, stats.miss_count), (3, 3, 3));
    store.reset_stats();
    assert_eq!((store.stats().hit_count, store.stats().key_count), (0, 3));
}

fn higher_version_wins(open: Open<'_>) {
    for tombstones in [Tombstones::Drop, Tombstones::Keep] {
        let mut store = open(&options(tombstones));
        assert_eq!(apply(&mut *store, &set(b"k", b"second", 2), START), INSERTED);
        assert_eq!(apply(&mut *store, &set(b"k", b"first", 1), START), Applied::Superseded);
        assert_eq!(apply(&mut *store, &set(b"k", b"other", 2), START), Applied::Superseded);
        assert_eq!(apply(&mut *store, &delete(b"k", 2), START), Applied::Superseded);
        assert_eq!(value_of(&mut *store, b"k", START).as_deref(), Some(&b"second"[..]));
        let mut tie = set(b"k", b"larger node", 2);
        tie.version.node = NodeId(2);
        assert_eq!(apply(&mut *store, &tie, START), REPLACED);
        assert_eq!(value_of(&mut *store, b"k", START).as_deref(), Some(&b"larger node"[..]));
    }
}

fn mutations_converge_in_any_order_and_repetition(open: Open<'_>) {
    let keys: Vec<Vec<u8>> = (0..20).map(key).collect();
    let mutations: Vec<Mutation<'_>> = (1..=200_u64)
        .map(|number| {
            let key = &keys[(number * 7 % 20) as usize];
            if number % 5 == 0 {
                return delete(key, number);
            }
            let expires_at = (number % 3 == 0).then(|| START + Duration::from_millis(number));
            Mutation { expires_at, ..set(key, &key[..3], number) }
        })
        .collect();
    let state = |step: usize, repeat: usize| {
        let mut store = open(&options(Tombstones::Keep));
        for index in 0..mutations.len() * repeat {
            // A step coprime to 200 visits all mutations.
            let mutation = &mutations[index * step % mutations.len()];
            let now = START + Duration::from_millis((index / repeat) as u64 / 2);
            apply(&mut *store, mutation, now);
        }
        scan_all(&mut *store, 10, START + Duration::from_millis(150))
    };
    let expected = state(1, 1);
    assert!(!expected.is_empty());
    for (step, repeat) in [(199, 1), (7, 1), (3, 3), (1, 2), (77, 2)] {
        assert_eq!(state(step, repeat), expected, "step {step}, repeated {repeat} times");
    }
}

fn deleted_key_stays_absent(open: Open<'_>) {
    for tombstones in [Tombstones::Drop, Tombstones::Keep] {
        let mut store = open(&options(tombstones));
        apply(&mut *store, &set(b"k", b"v", 5), START);
        assert_eq!(apply(&mut *store, &delete(b"k", 7), START), REPLACED);
        assert_eq!(get(&mut *store, b"k", START), Lookup::Absent);
        assert_eq!(apply(&mut *store, &set(b"k", b"late", 6), START), Applied::Superseded);
        assert_eq!(apply(&mut *store, &delete(b"k", 7), START), Applied::Superseded);
        assert!(scan_all(&mut *store, 100, START).is_empty());
        let stats = store.stats();
        let count = u64::from(tombstones == Tombstones::Keep);
        assert_eq!((stats.key_count, stats.tombstone_count, stats.payload_bytes), (0, count, 0));
        assert_eq!(apply(&mut *store, &delete(b"unknown", 8), START), INSERTED);
        assert_eq!(apply(&mut *store, &set(b"unknown", b"v", 8), START), Applied::Superseded);
        assert_eq!(apply(&mut *store, &set(b"k", b"new", 9), START), INSERTED);
        assert_eq!(value_of(&mut *store, b"k", START).as_deref(), Some(&b"new"[..]));
    }
}

/// Without tombstones, a mutation at or below the highest removed version does not create a record.
fn dropped_record_is_not_resurrected(open: Open<'_>) {
    let mut store = open(&options(Tombstones::Drop));
    let soon = START + Duration::from_secs(1);
    apply(&mut *store, &Mutation { expires_at: Some(soon), ..set(b"k", b"v", 5) }, START);
    assert_eq!(get(&mut *store, b"k", soon), Lookup::Absent);
    assert_eq!(apply(&mut *store, &set(b"k", b"v", 5), soon), Applied::Superseded);
    assert_eq!(apply(&mut *store, &set(b"other", b"v", 4), soon), Applied::Superseded);
    assert_eq!(apply(&mut *store, &set(b"k", b"v", 6), soon), INSERTED);
}

/// Every method treats a record as expired from the exact millisecond of its expiry.
fn record_is_absent_once_expired(open: Open<'_>) {
    for tombstones in [Tombstones::Drop, Tombstones::Keep] {
        let mut store = open(&options(tombstones));
        let expires_at = START + Duration::from_millis(1_500);
        let before = START + Duration::from_millis(1_499);
        let token = token_of(b"k");
        let expiring = Mutation { expires_at: Some(expires_at), ..set(b"k", b"v", 1) };
        apply(&mut *store, &expiring, START);
        assert_eq!(store.stats().expiring_key_count, 1);
        assert_eq!(store.stats().expiry_sum_ms, u128::from(expires_at.as_millis()));
        assert_eq!(store.get(token, b"k", before).record(), Ok(Record::from_mutation(&expiring)));
        assert_eq!(store.peek(token, b"k", expires_at), Lookup::Absent);
        assert!(scan_all(&mut *store, 10, expires_at).is_empty());
        assert!(random_key(&mut *store, expires_at).is_none());
        assert_eq!(store.idle_time(token, b"k", expires_at), None);
        assert_eq!(store.record_bytes(token, b"k", expires_at), None);
        assert_eq!(store.stats().expired_count, 0);
        assert_eq!(store.get(token, b"k", expires_at), Lookup::Absent);
        assert_eq!(store.get(token, b"k", expires_at), Lookup::Absent);
        // When tombstones are kept, reading an expired record does not remove it.
        let remaining = usize::from(tombstones == Tombstones::Keep);
        assert_eq!(collect_expired(&mut *store, 1_000, expires_at), remaining);
        let stats = store.stats();
        assert_eq!((stats.expired_count, stats.key_count, stats.expiring_key_count), (1, 0, 0));
        assert_eq!(apply(&mut *store, &set(b"k", b"new", 2), expires_at), INSERTED);
    }
}

fn expired_records_are_reclaimed_without_reads(open: Open<'_>) {
    const KEY_COUNT: u64 = 5_000;
    for tombstones in [Tombstones::Drop, Tombstones::Keep] {
        let mut store = open(&options(tombstones));
        for number in 0..KEY_COUNT {
            let expires_at = START + Duration::from_millis(number % 10 * 100);
            let expires_at = (number % 2 == 0).then_some(expires_at + Duration::from_millis(1));
            apply(&mut *store, &Mutation { expires_at, ..set(&key(number), b"v", 1) }, START);
        }
        wait_until_durable(&mut *store);
        let mut collected = 0;
        for step in 0..20 {
            let now = START + Duration::from_millis(step * 50);
            for _ in 0..1_000 {
                let reclaimed = store.collect_expired(200, now);
                assert!(reclaimed <= 300, "{reclaimed} collected with a budget of 200 slots");
                collected += reclaimed as u64;
            }
            let due = (0..KEY_COUNT).filter(|n| n % 2 == 0 && n % 10 * 100 < step * 50).count();
            assert_eq!(collected, due as u64, "step {step}");
        }
        let stats = store.stats();
        assert_eq!(stats.expired_count, KEY_COUNT / 2);
        assert_eq!((stats.key_count, stats.expiring_key_count), (KEY_COUNT / 2, 0));
        assert_eq!(stats.expiry_sum_ms, 0);
    }
}

/// An already expired mutation is applied like any other, and leaves no visible value.
fn already_expired_mutation_deletes(open: Open<'_>) {
    for tombstones in [Tombstones::Drop, Tombstones::Keep] {
        let mut store = open(&options(tombstones));
        apply(&mut *store, &set(b"k", b"v", 1), START);
        let expired = Mutation { expires_at: Some(START), ..set(b"k", b"w", 3) };
        assert_eq!(apply(&mut *store, &expired, START), REPLACED);
        assert_eq!(value_of(&mut *store, b"k", START), None);
        assert_eq!(apply(&mut *store, &set(b"k", b"x", 2), START), Applied::Superseded);
        collect_expired(&mut *store, 1_000, START);
        assert_eq!(store.stats().key_count, 0);
    }
}

fn scan_visits_records_once_in_token_order(open: Open<'_>) {
    let mut store = open(&options(Tombstones::Drop));
    let mut expected = Vec::new();
    assert!(scan_all(&mut *store, 10, START).is_empty());
    for number in 0..5_000 {
        let key = key(number);
        apply(&mut *store, &set(&key, b"v", 1), START);
        expected.push((token_of(&key), key, b"v".to_vec()));
    }
    expected.sort_unstable();
    for budget in [0, 1, 100, 1_000_000] {
        assert_eq!(scan_all(&mut *store, budget, START), expected, "budget {budget}");
    }
}

/// A record that exists throughout a scan is visited once, despite concurrent inserts and deletes.
fn scan_finds_stable_keys_during_writes(open: Open<'_>) {
    const STABLE_COUNT: u64 = 2_000;
    let mut store = open(&options(Tombstones::Drop));
    for number in 0..STABLE_COUNT {
        apply(&mut *store, &set(&key(number), b"v", 1), START);
    }
    let mut visits: BTreeMap<Vec<u8>, u32> = BTreeMap::new();
    let mut from = Some(Token::MIN);
    let mut number = STABLE_COUNT;
    while let Some(token) = from {
        from = scan_step(&mut *store, token, 30, START, &mut |entry| {
            *visits.entry(entry.key.to_vec()).or_default() += 1;
        });
        // Alternate between phases of growth and shrinkage.
        for _ in 0..60 {
            number += 1;
            let is_growing = (number / 4_000).is_multiple_of(2);
            let old_number = number.saturating_sub(4_000);
            if is_growing {
                apply(&mut *store, &set(&key(number), b"v", number), START);
            } else if old_number > STABLE_COUNT {
                apply(&mut *store, &delete(&key(old_number), number), START);
            }
        }
    }
    for number in 0..STABLE_COUNT {
        assert_eq!(visits.get(&key(number)), Some(&1), "key {number}");
    }
    assert!(visits.values().all(|visits| *visits == 1));
}

/// The stores of adjacent shards each scan only their own keys, and together cover all keys.
fn shard_scan_stays_in_its_range(open: Open<'_>) {
    const SHARD_COUNT: u16 = 3;
    let mut all = Vec::new();
    for index in 0..SHARD_COUNT {
        let range = ShardRange::new(index, SHARD_COUNT);
        let mut store = open(&Options { range, ..options(Tombstones::Drop) });
        for number in 0..1_000 {
            let key = key(number);
            if range.contains(token_of(&key)) {
                apply(&mut *store, &set(&key, b"v", 1), START);
            }
        }
        let entries = scan_all(&mut *store, 50, START);
        assert_eq!(entries.len() as u64, store.stats().key_count);
        all.extend(entries);
    }
    assert_eq!(all.len(), 1_000);
    assert!(all.is_sorted());
}

fn clear_removes_only_older_records(open: Open<'_>) {
    for tombstones in [Tombstones::Drop, Tombstones::Keep] {
        let mut store = open(&options(tombstones));
        for number in 1..=3_000 {
            apply(&mut *store, &set(&key(number), b"v", number), START);
        }
        store.clear(version(2_990)).expect("there is free space");
        let entries = scan_all(&mut *store, 100, START);
        let mut remaining: Vec<_> = entries.into_iter().map(|(_, key, _)| key).collect();
        remaining.sort_unstable();
        assert_eq!(remaining, (2_991..=3_000).map(key).collect::<Vec<_>>());
        assert_eq!(store.stats().key_count, 10);
        for number in [1, 2_990] {
            let late = set(b"late", b"v", number);
            assert_eq!(apply(&mut *store, &late, START), Applied::Superseded);
        }
        for _ in 0..1_000 {
            collect_expired(&mut *store, 100, START);
        }
        let memory_bytes = store.stats().memory_bytes;
        let mut fresh = open(&options(tombstones));
        for number in 2_991..=3_000 {
            apply(&mut *fresh, &set(&key(number), b"v", number), START);
        }
        // A cache may have evicted some of the newer records.
        assert!(memory_bytes <= fresh.stats().memory_bytes);
        assert_eq!(apply(&mut *store, &set(&key(1), b"v", 4_000), START), INSERTED);
    }
}

/// An admitted batch is applied in full; a rejected batch changes nothing.
fn batch_is_applied_atomically(open: Open<'_>) {
    const LIMIT: u64 = 64 << 10;
    let options = Options { memory_bytes_max: Some(LIMIT), ..options(Tombstones::Drop) };
    let mut store = open(&options);
    apply(&mut *store, &set(&key(1), b"old", 1), START);
    apply(&mut *store, &set(&key(2), b"old", 2), START);
    let keys: Vec<Vec<u8>> = (0..5_000).map(key).collect();
    let write = |(number, key)| (token_of(key), set(key, &[3; 40], number));
    let large_batch: Vec<_> = (10..).zip(keys.iter().map(Vec::as_slice)).map(write).collect();
    // A store that needs no memory per key can accept the batch.
    let admitted = admit(&mut *store, &large_batch);
    assert!(matches!(admitted, Ok(()) | Err(Error::OutOfMemory { .. })), "{admitted:?}");
    assert_eq!(store.stats().key_count, 2);
    // The deletion is older than the mutations that follow it, so a store that drops tombstones
    // must not reject those.
    let small_batch = [
        (token_of(&keys[1]), set(&keys[1], b"new", 10)),
        (token_of(&keys[2]), delete(&keys[2], 11)),
        (token_of(&keys[3]), set(&keys[3], b"new", 12)),
    ];
    admit(&mut *store, &small_batch).expect("three records fit");
    store.apply_all(&small_batch, START);
    let found = [1, 2, 3].map(|number: usize| value_of(&mut *store, &keys[number], START));
    assert_eq!(found, [Some(b"new".to_vec()), None, Some(b"new".to_vec())]);
}

/// Admits a batch. Tickets are not released, so the loaded records stay available to `apply_all`.
fn admit(store: &mut dyn Storage, mutations: &[(Token, Mutation<'_>)]) -> Result<(), Error> {
    loop {
        match store.admit(mutations, START) {
            Err(Error::Busy(ticket)) => wait_for(store, ticket),
            result => return result,
        }
    }
}

/// A write that exceeds the memory limit is rejected and leaves its key unchanged, while a write
/// that needs no additional memory succeeds. A store that needs no memory per key also passes.
fn write_over_memory_limit_changes_nothing(open: Open<'_>) {
    const LIMIT: u64 = 64 << 10;
    let options = Options { memory_bytes_max: Some(LIMIT), ..options(Tombstones::Drop) };
    let mut store = open(&options);
    let mut written = 0;
    let rejected = loop {
        let key = key(written);
        match try_apply(&mut *store, &set(&key, &[1; 100], 1), START) {
            Ok(_) => written += 1,
            Err(error) => break error,
        }
        assert!(store.stats().memory_bytes <= LIMIT);
        if written * 100 > 10 * LIMIT {
            return;
        }
    };
    let Error::OutOfMemory { used_bytes, max_bytes, needed_bytes } = rejected else {
        panic!("{rejected}");
    };
    assert_eq!((used_bytes, max_bytes), (store.stats().memory_bytes, LIMIT));
    assert!(used_bytes + needed_bytes > LIMIT);
    let first = key(0);
    let token = token_of(&first);
    if store.log_stats().is_none() {
        // If values are on disk, a larger value needs no additional memory.
        let larger = store.apply(token, &set(&first, &[2; 60_000], 2), START);
        assert!(matches!(larger, Err(Error::OutOfMemory { .. })));
    }
    assert_eq!(value_of(&mut *store, &first, START), Some(vec![1; 100]));
    assert_eq!(store.stats().key_count, written);
    store.set_memory_limit(Some(1), Eviction::Refuse);
    assert_eq!(store.apply(token, &set(&first, &[3; 100], 3), START), Ok(REPLACED));
    assert_eq!(store.apply(token, &delete(&first, 4), START), Ok(REPLACED));
    store.set_memory_limit(None, Eviction::Refuse);
    assert_eq!(store.apply(token, &set(&first, &[2; 60_000], 5), START), Ok(INSERTED));
}

fn oversized_record_is_rejected(open: Open<'_>) {
    let mut store = open(&options(Tombstones::Drop));
    let largest = vec![1; 256 << 10];
    assert_eq!(apply(&mut *store, &set(&largest, b"v", 1), START), INSERTED);
    assert_eq!(value_of(&mut *store, &largest, START).as_deref(), Some(&b"v"[..]));
    let key = vec![1; largest.len() + 1];
    let rejected = try_apply(&mut *store, &set(&key, b"v", 1), START);
    assert_eq!(rejected, Err(Error::TooLarge { key_bytes: key.len(), value_bytes: 1 }));
    assert_eq!(store.stats().key_count, 1);
}

fn statistics_match_a_scan(open: Open<'_>) {
    let mut store = open(&options(Tombstones::Keep));
    for number in 1..=5_000 {
        let key = key(number * 31 % 700);
        let value = vec![1; (number * 13 % 300) as usize];
        let mutation =
            if number % 4 == 0 { delete(&key, number) } else { set(&key, &value, number) };
        apply(&mut *store, &mutation, START);
    }
    let entries = scan_all(&mut *store, 100, START);
    let payload: usize = entries.iter().map(|(_, key, value)| key.len() + value.len()).sum();
    let stats = store.stats();
    assert_eq!(stats.key_count, entries.len() as u64);
    assert_eq!(stats.key_count + stats.tombstone_count, 700);
    assert_eq!(stats.payload_bytes, payload as u64);
    assert!(store.log_stats().is_some() || stats.memory_bytes > stats.payload_bytes);
}

fn random_records_are_live_and_varied(open: Open<'_>) {
    let mut store = open(&options(Tombstones::Keep));
    assert!(random_key(&mut *store, START).is_none());
    for number in 0..1_000 {
        apply(&mut *store, &set(&key(number), b"v", 1), START);
    }
    let mut counts: BTreeMap<Vec<u8>, u32> = BTreeMap::new();
    for _ in 0..5_000 {
        let key = random_key(&mut *store, START).expect("there are live records");
        *counts.entry(key).or_default() += 1;
    }
    assert!(counts.len() > 950, "{} of 1,000 records drawn", counts.len());
    for number in 0..999 {
        apply(&mut *store, &delete(&key(number), 2), START);
    }
    assert_eq!(random_key(&mut *store, START), Some(key(999)));
}
