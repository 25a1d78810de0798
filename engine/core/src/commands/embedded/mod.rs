//! The typed operations of the embedded API.
//!
//! A [`Call`] is an [`Operation`], a key and byte strings as arguments. It is plain data, so the same
//! value runs in a transaction, on the caller's thread, on the core of its key, or at the leader of
//! its slot. Each module holds the only implementation of the operations of one type.

mod call;
#[cfg(feature = "commands")]
pub(crate) mod forwarding;
pub mod hashes;
pub mod lists;
pub mod output;
pub mod queues;
pub mod sets;
pub mod sorted_sets;
pub mod streams;
pub mod strings;
pub mod tables;
pub mod transaction;
mod update;

use std::ops::Range;

pub use self::call::{Call, Effect, Operation};
pub use self::output::{End, EntryId, FieldMap, Output, PendingEntry, Scored, StreamEntry};
pub use self::update::{Current, Update};
use crate::account::Quota;
use crate::error::{Error, Halt, Result};
use crate::types::btree::Direction;
use crate::types::window;

/// The arguments that follow the key.
type Args<'a> = &'a [&'a [u8]];

/// Only a malformed call of another node can have the wrong number of arguments.
const MALFORMED: Halt =
    Halt::Error(Error::InvalidArgument("the call has the wrong number of arguments"));

fn exactly<const N: usize>(args: Args<'_>) -> Result<[&[u8]; N]> {
    args.try_into().map_err(|_| MALFORMED)
}

fn pairs(args: Args<'_>) -> Result<&[[&[u8]; 2]]> {
    let (pairs, rest) = args.as_chunks();
    if rest.is_empty() { Ok(pairs) } else { Err(MALFORMED) }
}

/// Returns the items that `visit` passes to its argument, each with its size in bytes.
fn collect<T>(
    mut quota: Quota,
    visit: impl FnOnce(&mut dyn FnMut(usize, T) -> Result<()>) -> Result<()>,
) -> Result<Vec<T>> {
    let mut items = Vec::new();
    visit(&mut |len, item| {
        quota.charge_len(len)?;
        items.push(item);
        Ok(())
    })?;
    Ok(items)
}

/// Returns the ranks of those `positions` that exist, counted from one end of `len` elements.
fn ranks_of(positions: &Range<u64>, from: End, len: u64) -> Range<u64> {
    let count = positions.end.saturating_sub(positions.start);
    window(0..len, from.into(), positions.start, count)
}

/// Returns the number of `items` for which `change` returns true.
fn count_changes<T>(items: &[T], mut change: impl FnMut(&T) -> Result<bool>) -> Result<u64> {
    items.iter().try_fold(0, |count, item| Ok(count + u64::from(change(item)?)))
}

impl From<End> for Direction {
    fn from(end: End) -> Self {
        if end == End::Front { Self::Forward } else { Self::Backward }
    }
}
