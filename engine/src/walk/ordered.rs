//! Walks in the order of keys, over stores that keep it.
//!
//! Each shard has keys everywhere in this order. So a step asks all shards for keys from the same one on, and ends where
//! the first of them has stopped. Nothing is kept between steps.

use gridkv_cluster::ShardRange;
use gridkv_core::error::Error;
use gridkv_core::shards::Shards;
use gridkv_storage::KeyRange;

use super::{replicated, start_step};
use crate::handle::Handle;

/// Keys that each shard is asked for in a step.
const STEP_KEYS: usize = 256;

/// A step returns no more keys once it has this many bytes of them.
const STEP_BYTES: usize = 1 << 20;

/// Keys in order, and the one from which to go on.
type Found = (Vec<Vec<u8>>, Option<Vec<u8>>);

/// The next keys of a range; `None` when a store does not keep their order.
pub(super) async fn step(handle: &Handle, range: &KeyRange) -> Result<Option<Found>, Error> {
    if handle.is_replicated() {
        return replicated::step_range(handle, range, STEP_KEYS).await;
    }
    step_own(handle, range, STEP_KEYS).await
}

/// As [`step`], among this node's own copies.
pub(crate) async fn step_own(
    handle: &Handle,
    range: &KeyRange,
    budget: usize,
) -> Result<Option<Found>, Error> {
    let layout = handle.node().layout;
    let mut answers = Vec::with_capacity(layout.shard_count.into());
    for shard in 0..layout.shard_count {
        let first = ShardRange::new(shard, layout.shard_count).first();
        let range = range.clone();
        let work = move |shards: &mut Shards| {
            let mut keys = Vec::new();
            let visit = &mut |key: &[u8]| keys.push(key.to_vec());
            let next = shards.of(first).walk_range(&range, budget, visit)?;
            Ok(next.map(|next| (keys, next)))
        };
        answers.push(start_step(handle, layout.core_of(first), work).await?);
    }
    let (mut all, mut stopped) = (Vec::new(), None::<Vec<u8>>);
    for answer in answers {
        let found = handle.wait_for(answer).await.map_err(|_| Error::Interrupted)??;
        let Some((keys, next)) = found else { return Ok(None) };
        all.extend(keys);
        stopped = [stopped, next].into_iter().flatten().min();
    }
    all.sort_unstable();
    if let Some(stopped) = &stopped {
        all.truncate(all.partition_point(|key| key < stopped));
    }
    let mut bytes = 0;
    let has_enough = |key: &Vec<u8>| {
        let has_enough = bytes >= STEP_BYTES;
        bytes += key.len();
        has_enough
    };
    if let Some(at) = all.iter().position(has_enough) {
        stopped = Some(all.swap_remove(at));
        all.truncate(at);
    }
    Ok(Some((all, stopped)))
}
