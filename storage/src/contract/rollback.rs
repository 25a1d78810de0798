//! The contract of [`Log::roll_back`](crate::Log::roll_back).

use std::io::ErrorKind;

use super::{
    Open, START, apply, delete, get, options, set, token_of, value_of, version, wait_until_durable,
};
use crate::backend::{Lookup, Revocable, Tombstones};

/// The version of a record determines whether a flush has removed it.
pub(super) fn rollback_restores_values_and_versions(open: Open<'_>) {
    let store = &mut *open(&options(Tombstones::Drop));
    apply(store, &set(b"replaced", b"old", 1), START);
    apply(store, &set(b"deleted", b"old", 2), START);
    store.set_revocable(Some(Revocable::ALL));
    apply(store, &set(b"replaced", b"new", 3), START);
    apply(store, &delete(b"deleted", 4), START);
    apply(store, &set(b"created", b"new", 5), START);
    wait_until_durable(store);
    // An interrupted recovery repeats it.
    for _ in 0..2 {
        match store.roll_back(version(3).timestamp..=store.version_max().timestamp) {
            Err(error) if error.kind() == ErrorKind::Unsupported => return,
            result => result.expect("the disk works"),
        }
        wait_until_durable(store);
        for (key, number) in [(&b"replaced"[..], 1), (b"deleted", 2)] {
            assert_eq!(value_of(store, key, START).as_deref(), Some(&b"old"[..]));
            assert_eq!(store.accepted(token_of(key), key).version(), Ok(version(number)));
        }
        assert_eq!(get(store, b"created", START), Lookup::Absent);
    }
}

/// Writes of values of all lengths are made revocable, and then kept or rolled back from a random one on.
pub(super) fn rollback_matches_a_model(open: Open<'_>) {
    let store = &mut *open(&options(Tombstones::Drop));
    let (mut rng, mut number, mut model) = (fastrand::Rng::with_seed(1), 0, [const { None }; 3]);
    for _ in 0..100 {
        store.set_revocable(Some(Revocable::ALL));
        let mut history = Vec::new();
        for _ in 0..rng.u8(1..6) {
            number += 1;
            history.push((number, model.clone()));
            let key = [rng.u8(..3)];
            let len = [None, None, Some(10), Some(2_000), Some(70_000)][rng.usize(..5)];
            let value = len.map(|len| vec![rng.u8(..); len]);
            let mutation =
                value.as_ref().map_or_else(|| delete(&key, number), |it| set(&key, it, number));
            apply(store, &mutation, START);
            model[usize::from(key[0])] = value;
            if rng.bool() {
                wait_until_durable(store);
            }
        }
        wait_until_durable(store);
        if let Some((first, earlier)) = history.into_iter().nth(rng.usize(..5)) {
            for _ in 0..rng.u8(1..3) {
                match store.roll_back(version(first).timestamp..=version(number).timestamp) {
                    Err(error) if error.kind() == ErrorKind::Unsupported => return,
                    result => result.expect("the disk works"),
                }
                wait_until_durable(store);
            }
            model = earlier;
        }
        store.set_revocable(None);
        for (key, expected) in (0..).zip(&model) {
            assert!(value_of(store, &[key], START) == *expected, "key {key} after write {number}");
        }
    }
}
