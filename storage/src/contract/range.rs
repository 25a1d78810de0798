//! Checks of scans in key order. They pass trivially for stores that do not maintain key order.

use super::{
    Duration, KeyOrder, KeyRange, Mutation, Open, START, Step, Storage, Tombstones, WallTime,
    apply, delete, key, options, retry, set, version,
};

pub(super) fn check(open: Open<'_>) {
    range_returns_live_keys_in_order(open);
    range_finds_stable_keys_during_writes(open);
    range_omits_cleared_keys(open);
    longest_keys_are_in_order(open);
}

/// Returns all keys of a range, or `None` if the store does not maintain key order. Between steps,
/// calls `after_step` with the key at which the scan resumes.
pub(super) fn scan_range(
    store: &mut dyn Storage,
    range: &KeyRange,
    now: WallTime,
    after_step: impl FnMut(&mut dyn Storage, &[u8]),
) -> Option<Vec<Vec<u8>>> {
    scan_in_order(store, (range, KeyOrder::Ascending), now, after_step)
}

/// Like [`scan_range`] without writes, and checks that the opposite order has the same keys.
fn scan_both_ways(
    store: &mut dyn Storage,
    range: &KeyRange,
    now: WallTime,
) -> Option<Vec<Vec<u8>>> {
    let keys = scan_range(store, range, now, |_, _| {})?;
    let reversed = scan_in_order(store, (range, KeyOrder::Descending), now, |_, _| {})?;
    assert!(keys.iter().eq(reversed.iter().rev()), "a descending scan has the same keys");
    Some(keys)
}

fn scan_in_order(
    store: &mut dyn Storage,
    (range, order): (&KeyRange, KeyOrder),
    now: WallTime,
    mut after_step: impl FnMut(&mut dyn Storage, &[u8]),
) -> Option<Vec<Vec<u8>>> {
    const BUDGET: usize = 7;
    let (mut range, mut keys) = (range.clone(), Vec::new());
    loop {
        let visited = keys.len();
        let next = retry(store, |store| {
            assert_eq!(keys.len(), visited, "a step that waits visits nothing");
            match store.scan_range(&range, order, BUDGET, now, &mut |key| keys.push(key.to_vec())) {
                Some(Step::Loading(ticket)) => Step::Loading(ticket),
                Some(Step::Done(next)) => Step::Done(Some(next)),
                None => Step::Done(None),
            }
        })?;
        let Some(next) = next else { return Some(keys) };
        after_step(store, &next);
        let rest = range.clone().resume_at(next, order);
        assert!(rest != range && rest.first >= range.first, "each step makes progress");
        range = rest;
    }
}

/// A range scan returns all live keys within its bounds in lexicographic order, including keys that
/// were just written and excluding deleted and expired keys.
fn range_returns_live_keys_in_order(open: Open<'_>) {
    for tombstones in [Tombstones::Drop, Tombstones::Keep] {
        let mut store = open(&options(tombstones));
        let soon = START + Duration::from_secs(1);
        let longest = vec![b'z'; 1 << 18];
        let mut live = vec![Vec::new(), vec![0xff], vec![0xff; 3], vec![b'k'; 60_000], longest];
        for key in &live {
            apply(&mut *store, &set(key, b"v", 1), START);
        }
        for number in 0..300 {
            let (key, timestamp) = (key(number), 10 * number + 10);
            let expiring =
                |timestamp| Mutation { expires_at: Some(soon), ..set(&key, b"w", timestamp) };
            apply(&mut *store, &set(&key, b"v", timestamp), START);
            match number % 5 {
                0 => _ = apply(&mut *store, &delete(&key, timestamp + 1), START),
                1 => _ = apply(&mut *store, &expiring(timestamp + 1), START),
                2 => {
                    // Set an expiry and then remove it.
                    apply(&mut *store, &expiring(timestamp + 1), START);
                    apply(&mut *store, &set(&key, b"x", timestamp + 2), START);
                    live.push(key);
                }
                _ => live.push(key),
            }
        }
        live.sort_unstable();
        let range =
            |first: &[u8], end: &[u8]| KeyRange { first: first.to_vec(), end: Some(end.to_vec()) };
        let ranges = [
            KeyRange::default(),
            KeyRange::from_prefix(b"key:1".to_vec()),
            KeyRange::from_prefix(vec![0xff]),
            range(b"key:17", b"key:171"),
            range(b"key:2", b"key:2"),
            range(b"z", b"a"),
            KeyRange::from_prefix(b"zz".to_vec()),
        ];
        for range in ranges {
            let Some(found) = scan_both_ways(&mut *store, &range, soon) else { return };
            let expected = live.iter().filter(|key| range.contains(key));
            assert!(found.iter().eq(expected), "{range:?}");
        }
    }
}

/// Keys that exist throughout the scan are found once, regardless of writes and deletions between
/// steps. A key deleted before a step does not appear in that step.
fn range_finds_stable_keys_during_writes(open: Open<'_>) {
    let mut store = open(&options(Tombstones::Drop));
    for number in 0..400 {
        apply(&mut *store, &set(&key(number), b"v", number + 1), START);
    }
    let (mut timestamp, mut deleted) = (1_000, Vec::new());
    let found = scan_range(&mut *store, &KeyRange::default(), START, |store, next| {
        timestamp += 1;
        let number = timestamp * 37 % 400;
        if number % 2 == 0 {
            apply(store, &delete(&key(number), timestamp), START);
            deleted.extend((*key(number) >= *next).then(|| key(number)));
        } else {
            apply(store, &set(&key(number), b"w", timestamp), START);
            apply(store, &set(format!("{number}").as_bytes(), b"new", timestamp), START);
        }
    });
    let Some(found) = found else { return };
    assert!(found.is_sorted_by(|one, next| one < next));
    assert!((0..400).filter(|number| number % 2 == 1).all(|number| found.contains(&key(number))));
    assert!(!deleted.is_empty() && deleted.iter().all(|key| !found.contains(key)));
}

/// Clearing up to a version immediately removes the older records, and no others, from range scans.
fn range_omits_cleared_keys(open: Open<'_>) {
    // If newer records exist, a store may remove the older ones incrementally.
    for (newer, count) in [(0, 100), (3, 5_000)] {
        let mut store = open(&options(Tombstones::Drop));
        for number in 0..count {
            let version = if number < newer { 9_000 } else { 1 };
            apply(&mut *store, &set(&key(number), b"v", version), START);
        }
        super::wait_until_durable(&mut *store);
        store.clear(version(5_000)).expect("there is free space");
        apply(&mut *store, &set(b"after", b"v", 9_001), START);
        let Some(found) = scan_range(&mut *store, &KeyRange::default(), START, |_, _| {}) else {
            return;
        };
        let expected = std::iter::once(b"after".to_vec()).chain((0..newer).map(key));
        assert_eq!(found, expected.collect::<Vec<_>>());
    }
}

/// Maximum-length keys that differ only in their last bytes are ordered correctly, also relative to
/// shorter keys.
fn longest_keys_are_in_order(open: Open<'_>) {
    let mut store = open(&options(Tombstones::Drop));
    let key = |number: u32, len: usize| {
        let mut key = vec![b'p'; len - 4];
        key.extend(number.wrapping_mul(0x9e37_79b9).to_be_bytes());
        key
    };
    let mut keys: Vec<_> =
        (0..60).map(|number| key(number, (1 << 18) - number as usize % 3)).collect();
    keys.extend([vec![b'p'; 9], vec![b'q'; 9], vec![b'p'; (1 << 18) - 9]]);
    for key in &keys {
        apply(&mut *store, &set(key, b"v", 1), START);
    }
    keys.sort_unstable();
    let ends = [None, Some(&keys[40]), Some(&keys[61])];
    for (first, end) in [&Vec::new(), &keys[7], &keys[30]].into_iter().zip(ends) {
        let range = KeyRange { first: first.clone(), end: end.cloned() };
        let Some(found) = scan_both_ways(&mut *store, &range, START) else { return };
        assert!(found.iter().eq(keys.iter().filter(|key| range.contains(key))), "{}", found.len());
    }
}
