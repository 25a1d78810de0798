//! Walks in the order of keys, over stores that keep it.
//!
//! Each shard has keys everywhere in this order. So a step asks all shards for keys from the same one on, and ends where
//! the first of them has stopped. Nothing is kept between steps.

use gridkv_cluster::ShardRange;
use gridkv_core::error::Error;
use gridkv_core::shards::Shards;
use gridkv_core::walk;
use gridkv_storage::KeyRange;

use super::start_step;
use crate::api::handle::Handle;

/// Keys that each shard is asked for in a step.
const STEP_KEYS: usize = 256;

/// Keys in order, and the one from which to go on.
type OrderedStep = (Vec<Vec<u8>>, Option<Vec<u8>>);

/// The next keys of a range; `None` when a store does not keep their order.
pub(super) async fn step(handle: &Handle, range: &KeyRange) -> Result<Option<OrderedStep>, Error> {
    if let Some(cluster) = handle.node().cluster {
        return cluster.scan_by_key(handle, range, STEP_KEYS).await;
    }
    step_own(handle, range, STEP_KEYS).await
}

/// As [`step`], among this node's own copies.
pub(crate) async fn step_own(
    handle: &Handle,
    range: &KeyRange,
    budget: usize,
) -> Result<Option<OrderedStep>, Error> {
    let layout = handle.node().layout;
    let mut answers = Vec::with_capacity(layout.shard_count.into());
    for shard in 0..layout.shard_count {
        let first = ShardRange::new(shard, layout.shard_count).first();
        let range = range.clone();
        let work = move |shards: &mut Shards| walk::by_key(shards, first, &range, budget);
        answers.push(start_step(handle, layout.core_of(first), work).await?);
    }
    let mut steps = Vec::with_capacity(answers.len());
    for answer in answers {
        steps.push(handle.wait_for(answer).await.map_err(|_| Error::Interrupted)??);
    }
    Ok(steps.into_iter().collect::<Option<_>>().map(walk::merge))
}
