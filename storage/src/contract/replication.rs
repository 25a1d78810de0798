//! Contract checks for replication: accepted records and heads.

use std::time::Duration;

use gridkv_cluster::anti_entropy::TokenRange;
use gridkv_cluster::{Mutation, NodeId, Token, Version, WallTime};

use super::{
    INSERTED, Open, REPLACED, START, apply, collect_expired, delete, get, key, options, put_head,
    retry, set, token_of, try_apply, version, wait_for, wait_until_durable,
};
use crate::backend::{
    Accepted, Applied, Error, Eviction, Lookup, Options, Record, Step, Storage, Tombstones,
};

pub(super) fn check(open: Open<'_>) {
    accepted_records_include_tombstones(open);
    freed_value_keeps_version_and_expiry(open);
    duplicate_version_is_superseded(open);
    rejected_write_keeps_accepted_record(open);
    clearing_sets_the_floor(open);
    tombstones_are_counted(open);
    heads_are_logged_and_invisible(open);
    scan_output_reproduces_the_store(open);
    version_scan_matches_mutation_scan(open);
    purged_range_leaves_no_trace(open);
    tombstones_are_purged_up_to_a_version(open);
    scan_yields_large_values_once(open);
}

const KEY_COUNT: u64 = 1_000;

/// The accepted record of a key: version, value and expiry.
type AcceptedState = Option<(Version, Option<Vec<u8>>, Option<WallTime>)>;

fn read_accepted(store: &mut dyn Storage, key: &[u8]) -> AcceptedState {
    let token = token_of(key);
    let mut on_disk = None;
    retry(store, |store| {
        let accepted = store.accepted(token, key);
        assert!(on_disk.is_none_or(|version| accepted.version() == Ok(version)));
        Step::Done(match accepted {
            Accepted::Nothing => None,
            Accepted::Deleted(version) => Some((version, None, None)),
            Accepted::Expired(version, expires_at) => Some((version, None, Some(expires_at))),
            Accepted::Value(Record { value, version, expires_at, .. }) => {
                Some((version, Some(value.to_vec()), expires_at))
            }
            Accepted::OnDisk(_) | Accepted::Unknown => {
                on_disk = accepted.version().ok();
                return Step::Loading(store.load(token, key));
            }
        })
    })
}

/// Passes all accepted records of a store to `visit`, in steps of `budget`.
pub(super) fn scan_accepted(
    store: &mut dyn Storage,
    budget: usize,
    visit: &mut dyn FnMut(&Mutation<'_>),
) {
    let mut from = Some(Token::MIN);
    let mut last_visited = None;
    while let Some(token) = from {
        let mut check = |mutation: &Mutation<'_>| {
            let position = (token_of(mutation.key), mutation.key.to_vec());
            assert!(position.0 >= token);
            assert!(last_visited.as_ref() < Some(&position), "keys are strictly ascending");
            last_visited = Some(position);
            visit(mutation);
        };
        from = retry(store, |it| it.scan_accepted(token, budget, &mut |_, _| true, &mut check));
        assert!(from.is_none_or(|next| next > token), "a scan makes progress");
    }
}

/// Opens a store with [`KEY_COUNT`] keys, of which the first quarter is deleted.
fn partly_deleted(open: Open<'_>) -> Box<dyn Storage> {
    let mut store = open(&options(Tombstones::Keep));
    for number in 0..KEY_COUNT {
        apply(&mut *store, &set(&key(number), &[7; 100], number + 1), START);
    }
    for number in 0..KEY_COUNT / 4 {
        apply(&mut *store, &delete(&key(number), KEY_COUNT + number + 1), START);
    }
    store
}

/// Opens a store with the keys `value`, `deleted` and `expired`, all at version 5.
fn with_each_record_kind(open: Open<'_>, expires_at: WallTime) -> Box<dyn Storage> {
    let mut store = open(&options(Tombstones::Keep));
    apply(&mut *store, &set(b"value", b"v", 5), START);
    apply(&mut *store, &delete(b"deleted", 5), START);
    apply(&mut *store, &set(b"expired", b"v", 5).with_expiry(Some(expires_at)), START);
    store
}

fn version_scan_matches_mutation_scan(open: Open<'_>) {
    let mut store = partly_deleted(open);
    let mut accepted = Vec::new();
    scan_accepted(&mut *store, 64, &mut |it| accepted.push((token_of(it.key), it.version)));
    let scan = |first: Token, last: Token, budget: usize| {
        let (mut versions, mut from) = (Vec::new(), Some(first));
        while let Some(first) = from {
            let mut visit = |token: Token, version: Version| versions.push((token, version));
            let Ok(next) = store.scan_versions(TokenRange { first, last }, budget, &mut visit)
            else {
                continue;
            };
            from = next;
            assert!(from.is_none_or(|next| next > first && next <= last), "a scan makes progress");
        }
        versions
    };
    let versions = scan(Token::MIN, Token::MAX, 100);
    assert_eq!(versions.len() as u64, KEY_COUNT);
    assert_eq!(versions, accepted);
    // The scan stops at the last token of the range.
    assert_eq!(scan(versions[100].0, versions[700].0, 64), versions[100..=700]);

    // Only the records that pass the filter are visited.
    let mut is_new = |_: Token, found: Version| found > version(KEY_COUNT);
    let mut visited_count = 0;
    let mut from = Some(Token::MIN);
    while let Some(token) = from {
        let mut check = |mutation: &Mutation<'_>| {
            assert!(mutation.version > version(KEY_COUNT));
            visited_count += 1;
        };
        match store.scan_accepted(token, 100, &mut is_new, &mut check) {
            Step::Done(next) => from = next,
            Step::Loading(ticket) => wait_for(&mut *store, ticket),
        }
    }
    assert_eq!(visited_count, KEY_COUNT / 4);
}

/// A purged token range uses no memory and can be written again later.
fn purged_range_leaves_no_trace(open: Open<'_>) {
    let mut store = partly_deleted(open);
    let (first, last) = (Token(1 << 62), Token(3 << 62));
    let mut from = Some(first);
    while let Some(at) = from {
        from = store.purge_range(at, last, 100);
        assert!(from.is_none_or(|next| next > at && next <= last), "the scan advances");
    }
    let is_purged = |token: Token| (first..=last).contains(&token);
    let mut remaining = 0;
    for number in 0..KEY_COUNT {
        let state = read_accepted(&mut *store, &key(number));
        assert_eq!(state.is_none(), is_purged(token_of(&key(number))), "key {number}");
        remaining += u64::from(state.is_some());
    }
    let stats = store.stats();
    assert_eq!(stats.key_count + stats.tombstone_count, remaining);
    // If the range moves back, the node receives all of its records again.
    for number in 0..KEY_COUNT {
        apply(&mut *store, &set(&key(number), b"again", number + 1), START);
    }
    let stats = store.stats();
    assert_eq!(stats.key_count + stats.tombstone_count, KEY_COUNT);
}

/// Tombstones and expired records up to a version are purged, and nothing else is.
fn tombstones_are_purged_up_to_a_version(open: Open<'_>) {
    let mut store = open(&options(Tombstones::Keep));
    let deadline = START + Duration::from_secs(1);
    for number in 0..400 {
        let expires_at = (number % 2 == 0).then_some(deadline);
        apply(&mut *store, &set(&key(number), b"value", number + 1).with_expiry(expires_at), START);
    }
    for number in 300..400 {
        apply(&mut *store, &delete(&key(number), number + 1_000), START);
    }
    let late = deadline + Duration::from_secs(1);
    while collect_expired(&mut *store, 1_000, late) > 0 {}
    assert_eq!((store.stats().key_count, store.stats().tombstone_count), (150, 250));
    wait_until_durable(&mut *store);
    let mut from = Some(Token::MIN);
    while let Some(at) = from {
        from = store.purge_tombstones(at, version(1_350), 64);
    }
    for number in 0..400 {
        let is_dead = number % 2 == 0 || number >= 300;
        let is_retained = !is_dead || number > 350;
        let state = read_accepted(&mut *store, &key(number));
        assert_eq!(state.is_some(), is_retained, "key {number}: {state:?}");
    }
    assert_eq!((store.stats().key_count, store.stats().tombstone_count), (150, 49));
}

/// Reading an accepted record does not count as a lookup.
fn accepted_records_include_tombstones(open: Open<'_>) {
    let mut store = open(&options(Tombstones::Keep));
    let expires_at = START + Duration::from_secs(1);
    assert_eq!(read_accepted(&mut *store, b"k"), None);
    apply(&mut *store, &Mutation { expires_at: Some(expires_at), ..set(b"k", b"v", 1) }, START);
    let expiring = Some((version(1), Some(b"v".to_vec()), Some(expires_at)));
    assert_eq!(read_accepted(&mut *store, b"k"), expiring);
    assert_eq!(get(&mut *store, b"k", expires_at), Lookup::Absent);
    assert_eq!(read_accepted(&mut *store, b"k"), expiring, "a read does not reclaim it");
    let late = Mutation { expires_at: Some(START), ..set(b"late", b"v", 1) };
    apply(&mut *store, &late, expires_at);
    let late = Some((version(1), Some(b"v".to_vec()), Some(START)));
    assert_eq!(read_accepted(&mut *store, b"late"), late, "stored although expired on arrival");
    apply(&mut *store, &delete(b"k", 2), START);
    assert_eq!(store.accepted(token_of(b"k"), b"k"), Accepted::Deleted(version(2)));
    apply(&mut *store, &delete(b"never written", 3), START);
    assert_eq!(read_accepted(&mut *store, b"never written"), Some((version(3), None, None)));
    apply(&mut *store, &set(b"k", b"", 4), START);
    let empty = Some((version(4), Some(Vec::new()), None));
    assert_eq!(read_accepted(&mut *store, b"k"), empty);
    let stats = store.stats();
    assert_eq!((stats.hit_count, stats.miss_count, stats.expired_count), (0, 1, 0));
    let mut store = open(&options(Tombstones::Drop));
    apply(&mut *store, &set(b"k", b"v", 1), START);
    apply(&mut *store, &delete(b"k", 2), START);
    assert_eq!(read_accepted(&mut *store, b"k"), None);
    assert_eq!(store.floor(), version(2));
}

/// An expired record is returned as it was accepted until it is reclaimed. After that, its value
/// uses no memory. Its version and expiry remain, and are enough to bring another store to the same
/// state.
fn freed_value_keeps_version_and_expiry(open: Open<'_>) {
    const KEY_COUNT: u64 = 200;
    let mut store = open(&options(Tombstones::Keep));
    let expires_at = START + Duration::from_secs(1);
    for number in 0..KEY_COUNT {
        let key = key(number);
        let expiring = set(&key, &[7; 500], number + 1).with_expiry(Some(expires_at));
        apply(&mut *store, &expiring, START);
    }
    let previous = store.stats();
    for is_collected in [false, true] {
        let value = (!is_collected).then(|| vec![7; 500]);
        for number in 0..KEY_COUNT {
            let expected = Some((version(number + 1), value.clone(), Some(expires_at)));
            assert_eq!(read_accepted(&mut *store, &key(number)), expected);
        }
        wait_until_durable(&mut *store);
        let collected: usize = (0..1_000).map(|_| store.collect_expired(100, expires_at)).sum();
        assert_eq!(collected as u64, if is_collected { 0 } else { KEY_COUNT });
    }
    let stats = store.stats();
    assert_eq!((stats.key_count, stats.tombstone_count), (0, KEY_COUNT));
    assert_eq!((stats.payload_bytes, stats.expiring_key_count), (0, 0));
    assert!(stats.memory_bytes < previous.memory_bytes);
    let late = set(b"key:7", b"late", 8);
    assert_eq!(apply(&mut *store, &late, expires_at), Applied::Superseded);
    assert_eq!(store.floor(), Version::ZERO);
    let mut other = open(&Options { seed: 2, ..options(Tombstones::Keep) });
    scan_accepted(&mut *store, 100, &mut |mutation| {
        apply(&mut *other, mutation, START);
    });
    assert_eq!(other.stats().tombstone_count, KEY_COUNT);
    let expired_state = Some((version(8), None, Some(expires_at)));
    assert_eq!(read_accepted(&mut *other, &key(7)), expired_state);
    assert_eq!(apply(&mut *other, &set(&key(7), b"new", 9), expires_at), INSERTED);
    let rewritten_state = Some((version(9), Some(b"new".to_vec()), None));
    assert_eq!(read_accepted(&mut *other, &key(7)), rewritten_state);
}

fn duplicate_version_is_superseded(open: Open<'_>) {
    let expires_at = START + Duration::from_secs(1);
    let mut store = with_each_record_kind(open, expires_at);
    for key in [&b"value"[..], b"deleted", b"expired"] {
        let previous = read_accepted(&mut *store, key);
        for mutation in [set(key, b"other", 5), delete(key, 5), set(key, b"older", 4)] {
            assert_eq!(apply(&mut *store, &mutation, expires_at), Applied::Superseded);
            assert_eq!(read_accepted(&mut *store, key), previous);
        }
        let tie = Version { node: NodeId(2), ..version(5) };
        apply(&mut *store, &Mutation { version: tie, ..delete(key, 5) }, expires_at);
        assert_eq!(read_accepted(&mut *store, key), Some((tie, None, None)));
    }
}

fn rejected_write_keeps_accepted_record(open: Open<'_>) {
    let expires_at = START + Duration::from_secs(1);
    let mut store = with_each_record_kind(open, expires_at);
    let keys = [&b"value"[..], b"deleted", b"expired", b"unknown"];
    let previous = keys.map(|key| read_accepted(&mut *store, key));
    store.set_memory_limit(Some(1), Eviction::Refuse);
    let large = vec![1; 1 << 30];
    for (key, previous) in keys.into_iter().zip(previous) {
        let too_large = try_apply(&mut *store, &set(key, &large, 6), expires_at);
        assert!(matches!(too_large, Err(Error::TooLarge { .. })));
        assert_eq!(read_accepted(&mut *store, key), previous);
    }
    match try_apply(&mut *store, &set(b"unknown", b"v", 6), expires_at) {
        Err(Error::OutOfMemory { .. }) => assert_eq!(read_accepted(&mut *store, b"unknown"), None),
        // The store needs no memory for a key.
        applied => assert_eq!(applied, Ok(INSERTED)),
    }
}

/// Clearing removes older records and tombstones, and late writes cannot resurrect them.
fn clearing_sets_the_floor(open: Open<'_>) {
    let mut store = open(&options(Tombstones::Keep));
    for number in 1..=100 {
        let key = key(number);
        let mutation = if number % 3 == 0 { delete(&key, number) } else { set(&key, b"v", number) };
        apply(&mut *store, &mutation, START);
    }
    assert_eq!(store.floor(), Version::ZERO);
    store.clear(version(90)).expect("there is free space");
    assert_eq!(store.floor(), version(90));
    for number in 1..=100 {
        let state = read_accepted(&mut *store, &key(number));
        let value = (number % 3 != 0).then(|| b"v".to_vec());
        assert_eq!(state, (number > 90).then(|| (version(number), value, None)), "{number}");
    }
    for late in [set(b"late", b"v", 90), delete(b"late", 90), set(b"late", b"v", 1)] {
        assert_eq!(apply(&mut *store, &late, START), Applied::Superseded);
        assert_eq!(read_accepted(&mut *store, b"late"), None);
    }
    // For a stored key, its own version applies instead of the floor.
    assert_eq!(apply(&mut *store, &set(b"key:93", b"v", 91), START), Applied::Superseded);
    assert_eq!(apply(&mut *store, &set(b"key:93", b"v", 94), START), INSERTED);
    assert_eq!(apply(&mut *store, &set(b"late", b"v", 91), START), INSERTED);
    store.clear(version(50)).expect("there is free space");
    assert_eq!(store.floor(), version(90));
}

fn tombstones_are_counted(open: Open<'_>) {
    let mut store = open(&options(Tombstones::Keep));
    let count = |store: &mut dyn Storage| {
        let stats = store.stats();
        assert_eq!(stats.payload_bytes, stats.key_count * 7);
        (stats.key_count, stats.tombstone_count)
    };
    for number in 10..100 {
        apply(&mut *store, &set(&key(number), b"v", 1), START);
    }
    assert_eq!(count(&mut *store), (90, 0));
    for number in 10..70 {
        assert_eq!(apply(&mut *store, &delete(&key(number), 2), START), REPLACED);
    }
    assert_eq!(count(&mut *store), (30, 60));
    let with_tombstones = store.stats().memory_bytes;
    for number in 10..20 {
        assert_eq!(apply(&mut *store, &delete(&key(number), 3), START), INSERTED);
        apply(&mut *store, &set(&key(number + 10), b"w", 3), START);
    }
    assert_eq!(count(&mut *store), (40, 50));
    store.clear(version(2)).expect("there is free space");
    assert_eq!(count(&mut *store), (10, 10));
    for _ in 0..100 {
        collect_expired(&mut *store, 1_000, START);
    }
    assert!(store.stats().memory_bytes <= with_tombstones);
}

/// A head advances the WAL, needs no memory, and is not a record.
fn heads_are_logged_and_invisible(open: Open<'_>) {
    let mut store = open(&options(Tombstones::Keep));
    assert_eq!(store.take_heads(), []);
    store.set_memory_limit(Some(1), Eviction::Refuse);
    let empty = store.stats();
    for head in [Some(&[7; 5_000][..]), None, Some(&[]), Some(b"head")] {
        put_head(&mut *store, token_of(b"k").slot(), head).expect("there is free space");
        assert_eq!(store.appended() > store.durable(), store.log_stats().is_some());
        wait_until_durable(&mut *store);
    }
    let stats = store.stats();
    assert_eq!((stats.key_count, stats.tombstone_count, stats.payload_bytes), (0, 0, 0));
    assert!(stats.memory_bytes <= empty.memory_bytes);
    assert_eq!((store.version_max(), store.floor()), (Version::ZERO, Version::ZERO));
    assert_eq!(super::scan_all(&mut *store, 1_000, START), []);
    let all = TokenRange { first: Token::MIN, last: Token::MAX };
    let mut visit = |token, _| panic!("{token:?} has no record");
    while store.scan_versions(all, 1 << 20, &mut visit).is_err() {}
}

/// Applying the output of a scan to another store produces the same accepted records for all keys.
fn scan_output_reproduces_the_store(open: Open<'_>) {
    let mut store = open(&options(Tombstones::Keep));
    for number in 1..=3_000_u64 {
        let key = key(number * 7 % KEY_COUNT);
        let value = vec![number as u8; (number * 13 % 300) as usize];
        let expires_at = (number % 3 == 0).then(|| START + Duration::from_millis(number % 200));
        let mutation = match number % 5 {
            0 => delete(&key, number),
            _ => Mutation { expires_at, ..set(&key, &value, number) },
        };
        apply(&mut *store, &mutation, START);
    }
    let now = START + Duration::from_millis(100);
    let all = (0..KEY_COUNT).map(key);
    let expected: Vec<AcceptedState> = all.map(|key| read_accepted(&mut *store, &key)).collect();
    assert!(expected.iter().flatten().any(|(_, value, _)| value.is_none()));
    for budget in [0, 10, 1_000_000] {
        let mut other = open(&Options { seed: 2, ..options(Tombstones::Keep) });
        scan_accepted(&mut *store, budget, &mut |mutation| {
            apply(&mut *other, mutation, now);
        });
        for (number, expected) in (0..).zip(&expected) {
            let found = read_accepted(&mut *other, &key(number));
            assert_eq!(found, *expected, "key {number}, budget {budget}");
        }
        assert_eq!(other.stats().key_count + other.stats().tombstone_count, KEY_COUNT);
    }
}

fn scan_yields_large_values_once(open: Open<'_>) {
    const KEY_COUNT: u64 = 80;
    let mut store = open(&options(Tombstones::Keep));
    let value = |number: u64| vec![number as u8; 100_000];
    for number in 0..KEY_COUNT {
        apply(&mut *store, &set(&key(number), &value(number), number + 1), START);
    }
    let mut visited = Vec::new();
    scan_accepted(&mut *store, 1_000_000, &mut |mutation| {
        let number = mutation.version.timestamp.0 - 1;
        assert_eq!((mutation.key, mutation.value), (&key(number)[..], Some(&value(number)[..])));
        visited.push(number);
    });
    visited.sort_unstable();
    assert_eq!(visited, (0..KEY_COUNT).collect::<Vec<_>>());
}

/// Checks that the parts of a batch count together towards the memory limit of `store`, which
/// must have room for 1,000 small records, but not for 1,000,000.
#[cfg(test)]
pub(crate) fn check_growth_of_parts(store: &mut dyn Storage) {
    let mut growth = 0;
    let failed = (0..1_000_u32).position(|part| {
        let keys: Vec<_> = (0..1_000).map(|it: u32| (part * 1_000 + it).to_be_bytes()).collect();
        let write = |key| (token_of(key), Mutation::new(key, Some(b"v"), version(1)));
        let part: Vec<_> = keys.iter().map(|it| write(it)).collect();
        store.admit_growth(&part, growth, false, START).map(|it| growth = it).is_err()
    });
    assert!(failed.is_some_and(|it| it > 0), "{failed:?}");
}
