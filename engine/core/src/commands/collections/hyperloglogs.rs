//! HyperLogLog commands.

use std::cell::RefCell;

use xxhash_rust::xxh3::xxh3_128;

use super::*;
use crate::exec::KeyCall;
use crate::types::{HyperLogLog, InvalidSketch};

/// The approximate work of merging a sketch.
const SKETCH_WORK: usize = 8 << 10;

thread_local! {
    /// Recent counts by the hash of their sketch. Valkey stores the count in the value instead, which
    /// would make `PFCOUNT` a write.
    static COUNTS: RefCell<Vec<(u128, i64)>> = RefCell::new(vec![(0, 0); 256]);
}

fn decode(value: &[u8]) -> Result<HyperLogLog> {
    HyperLogLog::decode(value).map_err(|invalid| {
        Failure::text(match invalid {
            InvalidSketch::Header => "WRONGTYPE Key is not a valid HyperLogLog string value.",
            InvalidSketch::Registers => "INVALIDOBJ Corrupted HLL object detected",
        })
    })
}

/// Returns the sketch under a key, with the key's expiry.
fn load(view: &mut View, key: Key<'_>) -> Result<Option<(HyperLogLog, Option<WallTime>)>> {
    view.read(key)?.map(|record| Ok((decode(record.value)?, record.expires_at))).transpose()
}

/// Returns the union of the sketches under `keys`, with the expiry of the first key.
fn union(scope: &mut TxnScope<'_>, keys: &[&[u8]]) -> Result<(HyperLogLog, Option<WallTime>)> {
    let (view, first) = locate(scope, keys[0]);
    let (mut union, expires_at) = load(view, first)?.unwrap_or((HyperLogLog::EMPTY, None));
    for key in &keys[1..] {
        let (view, key) = locate(scope, key);
        view.charge_work(SKETCH_WORK)?;
        if let Some((sketch, _)) = load(view, key)? {
            union.merge(&sketch);
        }
    }
    Ok((union, expires_at))
}

/// `PFADD key [element ...]`
pub(crate) fn add(call: &mut KeyCall<'_, '_>) -> Result {
    let existing = load(call.view, call.key)?;
    let mut has_changed = existing.is_none();
    let (mut sketch, expires_at) = existing.unwrap_or((HyperLogLog::EMPTY, None));
    for elements in call.args[2..].chunks(1_024) {
        call.view.charge_work(elements.len() * 32)?;
        elements.iter().for_each(|element| has_changed |= sketch.insert(element));
    }
    if has_changed {
        call.view.write_changed(call.key, &sketch.encode(), expires_at)?;
    }
    call.reply.integer(has_changed.into());
    Ok(())
}

/// `PFCOUNT key [key ...]`
pub(crate) fn count(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let [_, key] = args else {
        return union(scope, &args[1..]).map(|(sketch, _)| reply.integer(sketch.count()));
    };
    let (view, key) = locate(scope, key);
    let count = view.read(key)?.map_or(Ok(0), |record| -> Result<i64> {
        let hash = xxh3_128(record.value);
        COUNTS.with_borrow_mut(|counts| {
            let entry = &mut counts[usize::from(hash.to_le_bytes()[0])];
            if entry.0 != hash {
                *entry = (hash, decode(record.value)?.count());
            }
            Ok(entry.1)
        })
    })?;
    reply.integer(count);
    Ok(())
}

/// `PFMERGE destination [source ...]`
pub(crate) fn merge(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let (sketch, expires_at) = union(scope, &args[1..])?;
    let (view, key) = locate(scope, args[1]);
    view.write_changed(key, &sketch.encode(), expires_at)?;
    reply.ok();
    Ok(())
}
