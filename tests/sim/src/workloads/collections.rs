//! A collection with pages that clients change, read, expire, delete and overwrite.
//!
//! Its metadata is a checksum of its entries, so any read detects a torn change. The key has no
//! hash tag, which lets plain writes replace it, but shares the slot of [`crate::workloads::transfers`].

use std::sync::LazyLock;
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::ClientSlot;
use gridkv_core::error::Halt;
use gridkv_core::root::Kind;
use gridkv_core::shard::View;
use gridkv_core::types::btree::open::{
    collection_kind, read_collection, replace_collection, update_collection,
};
use gridkv_core::types::btree::{Collection, Direction};
use xxhash_rust::xxh3::xxh3_64;

/// The tag of all calls on the collection.
pub(crate) const TAG: u64 = u64::MAX;

pub(crate) static KEY: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut keys = (0..u32::MAX).map(|number| format!("tree-{number}").into_bytes());
    keys.find(|key| ClientSlot::for_key(key) == ClientSlot::for_key(b"bank"))
        .expect("every slot has keys")
});

/// Runs the operation that `seed` selects.
pub(crate) fn run(view: &mut View, seed: u64) -> Result<(), Halt> {
    let (key, rng) = (view.key(&KEY), &mut Rng::with_seed(seed));
    match rng.u8(..20) {
        0 => view.delete(&KEY).map(drop),
        1..3 => view.set(&KEY, b"plain"),
        _ if collection_kind(view, key)?.is_none() => {
            replace_collection(view, key, Kind::List, |list| change(list, rng))
        }
        3..10 => read_collection(view, key, Kind::List, audit),
        _ => update_collection(view, key, Kind::List, |list| change(list, rng)),
    }
}

fn checksum(list: &Collection<'_>) -> u64 {
    list.meta().try_into().map_or(0, u64::from_le_bytes)
}

fn change(list: &mut Collection<'_>, rng: &mut Rng) -> Result<(), Halt> {
    let (mut sum, rank) = (checksum(list), rng.u64(..30));
    // A change of one byte is logged and replicated as a delta.
    if let Some((_, old @ [_, ..])) = list.at(0, rank)? {
        let new = [&old[1..], &[rng.u8(..)]].concat();
        sum ^= xxh3_64(old) ^ xxh3_64(&new);
        list.set_meta(&sum.to_le_bytes());
        return list.set_at(0, rank, &new);
    }
    if list.len(0) > 6 && rng.u8(..4) == 0 {
        let first = rng.u64(..list.len(0) - 4);
        list.visit(0, first..first + 5, Direction::Forward, |_, value| {
            sum ^= xxh3_64(value);
            true
        })?;
        list.remove_range(0, first..first + 5)?;
    }
    for _ in 0..if list.exists() { 2 } else { 6 } {
        let rank = rng.u64(..=list.len(0));
        let is_full = rng.u64(..20) < list.len(0);
        if let Some((_, value)) = list.at(0, rank)?.filter(|_| is_full) {
            sum ^= xxh3_64(value);
            list.remove_range(0, rank..rank + 1)?;
        } else {
            let value = vec![rng.u8(..); rng.usize(..1_200)];
            sum ^= xxh3_64(&value);
            list.insert_at(0, rank, &value)?;
        }
    }
    list.set_meta(&sum.to_le_bytes());
    list.set_expiry((rng.u8(..8) == 0).then(|| list.now() + Duration::from_millis(rng.u64(..300))));
    Ok(())
}

fn audit(list: &mut Collection<'_>) -> Result<(), Halt> {
    let mut sum = checksum(list);
    list.visit(0, 0..u64::MAX, Direction::Forward, |_, value| {
        sum ^= xxh3_64(value);
        true
    })?;
    assert_eq!(sum, 0, "a collection returns wrong entries");
    Ok(())
}
