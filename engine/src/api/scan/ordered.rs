//! Scans in key order, for stores that maintain it.
//!
//! Keys are distributed over the shards by hash, so each shard has keys throughout the key order. A
//! step therefore requests keys from all shards, starting at the same key, and ends at the lowest
//! key at which any shard stopped. No state is kept between steps.

use gridkv_cluster::ShardRange;
use gridkv_core::error::Error;
use gridkv_core::scan;
use gridkv_core::shard::Shards;
use gridkv_storage::{KeyOrder, KeyRange};

use super::start_step;
use crate::api::handle::Handle;
use crate::api::plugin::ScanStep;

/// The number of keys requested from each shard per step.
const STEP_KEYS: usize = 256;

/// A sorted batch of keys and the key at which to resume.
type OrderedStep = ScanStep<Vec<u8>>;

/// Returns the next keys of a range, or `None` if a store does not maintain key order.
pub(super) async fn step(handle: &Handle, range: &KeyRange) -> Result<Option<OrderedStep>, Error> {
    let order = KeyOrder::Ascending;
    if let Some(cluster) = handle.cluster() {
        return cluster.scan_by_key(handle, range, order, STEP_KEYS).await;
    }
    step_local(handle, range, order, STEP_KEYS).await
}

/// Like [`step`], but scans only this node's local data.
pub(crate) async fn step_local(
    handle: &Handle,
    range: &KeyRange,
    order: KeyOrder,
    budget: usize,
) -> Result<Option<OrderedStep>, Error> {
    let layout = handle.node().layout;
    let mut receivers = Vec::with_capacity(layout.shard_count.into());
    for shard in 0..layout.shard_count {
        let first = ShardRange::new(shard, layout.shard_count).first();
        let range = range.clone();
        let work = move |shards: &mut Shards| scan::by_key(shards, first, &range, order, budget);
        receivers.push(start_step(handle, layout.core_of(first), work).await?);
    }
    let mut steps = Vec::with_capacity(receivers.len());
    for receiver in receivers {
        steps.push(handle.caller().wait_for(receiver).await??);
    }
    Ok(steps.into_iter().collect::<Option<_>>().map(|steps| scan::merge(steps, order)))
}
