//! Contract checks for [hidden records](gridkv_cluster::model::token::hidden).

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use gridkv_cluster::model::token::hidden;

use super::range::scan_range;
use super::replication::scan_accepted;
use super::{
    Open, START, apply, collect_expired, delete, key, options, random_key, scan_all, set, token_of,
    try_apply, value_of, version, wait_until_durable,
};
use crate::backend::{Eviction, KeyRange, Storage, Tombstones};

pub(super) fn check(open: Open<'_>) {
    hidden_records_are_replicated_but_not_listed(open);
    hidden_records_expire_unreported(open);
    hidden_records_are_not_evicted(open);
}

const COUNT: u64 = 20;
const TTL: Duration = Duration::from_secs(10);

fn hidden_key(number: u64) -> Vec<u8> {
    hidden::key(token_of(b"k").slot(), &key(number))
}

/// Opens a store with [`COUNT`] hidden records, of which half have an expiry.
fn with_hidden(open: Open<'_>, tombstones: Tombstones) -> Box<dyn Storage> {
    let mut store = open(&options(tombstones));
    for number in 1..=COUNT {
        let expires_at = (number <= COUNT / 2).then(|| START + TTL);
        apply(&mut *store, &set(&hidden_key(number), b"v", number).with_expiry(expires_at), START);
    }
    wait_until_durable(&mut *store);
    store
}

fn hidden_records_are_replicated_but_not_listed(open: Open<'_>) {
    let store = &mut *with_hidden(open, Tombstones::Keep);
    assert!(!store.stats().is_empty() && random_key(store, START).is_none());
    apply(store, &set(b"k", b"v", 100), START);
    apply(store, &delete(&hidden_key(1), 101), START);
    apply(store, &set(&hidden_key(2), b"new", 102), START);
    assert_eq!(value_of(store, &hidden_key(2), START).as_deref(), Some(&b"new"[..]));
    let stats = store.stats();
    assert_eq!((stats.key_count, stats.expiring_key_count, stats.expiry_sum_ms), (1, 0, 0));
    assert_eq!((stats.hidden_count, stats.tombstone_count), (COUNT - 1, 1));
    assert_eq!(scan_all(store, 100, START).len(), 1);
    let listed = scan_range(store, &KeyRange::from_prefix(Vec::new()), START, |_, _| {});
    assert!(listed.is_none_or(|keys| keys == [b"k"]));
    (0..10).for_each(|_| assert_eq!(random_key(store, START).as_deref(), Some(&b"k"[..])));
    let mut accepted_count = 0;
    scan_accepted(store, 100, &mut |_| accepted_count += 1);
    assert_eq!(accepted_count, COUNT + 1);
    store.clear(version(200)).expect("there is free space");
    assert!(store.stats().is_empty());
}

fn hidden_records_expire_unreported(open: Open<'_>) {
    for tombstones in [Tombstones::Keep, Tombstones::Drop] {
        let store = &mut *with_hidden(open, tombstones);
        let is_reported = Rc::new(Cell::new(false));
        let observed = Rc::clone(&is_reported);
        store.set_observer(Rc::new(move |_| observed.set(true)));
        collect_expired(store, 100_000, START + TTL * 2);
        assert_eq!((store.stats().hidden_count, store.stats().expired_count), (COUNT / 2, 0));
        assert!(!is_reported.get());
    }
}

fn hidden_records_are_not_evicted(open: Open<'_>) {
    for eviction in [Eviction::Lru, Eviction::VolatileTtl] {
        let store = &mut *with_hidden(open, Tombstones::Drop);
        let limit = store.stats().memory_bytes + 20_000;
        store.set_memory_limit(Some(limit), eviction);
        // Once only hidden records remain, a write must fail instead of waiting for a victim.
        for number in 100..200 {
            let key = if number < 150 { key(number) } else { hidden_key(number) };
            let mutation = set(&key, &[7; 1_000], number).with_expiry(Some(START + TTL * 2));
            let _ = try_apply(store, &mutation, START);
        }
        assert!((1..=COUNT).all(|number| value_of(store, &hidden_key(number), START).is_some()));
    }
}
