//! Commands over all keys: SCAN, CLUSTERSCAN, KEYS, RANDOMKEY, DBSIZE, FLUSHDB, FLUSHALL.
//!
//! A scan covers the keys in the connection's [scope](super::scope).

use std::time::Instant;

use gridkv_cluster::token::slot_set::SlotSet;
use gridkv_cluster::{ShardRange, Token};
use gridkv_core::commands::failure::Failure;
use gridkv_core::commands::is_keyword;
use gridkv_core::error::Error;
use gridkv_core::scan::STEP_INDEX_SLOTS;
use gridkv_core::scan::command::{ScanCommand, StepRequest};
use gridkv_core::shards::Shards;

use super::reads::{join_all, type_of};
use super::reply::ReplyExt as _;
use super::{Result, TaskCall};
use crate::api::handle::Handle;
use crate::api::scan::step_local;
use crate::peers::redis_view::slot_map::SlotScope;
use crate::peers::scan as replicated;

/// `SCAN`, `CLUSTERSCAN` and `KEYS`: see [`ScanCommand`].
pub(super) async fn list_keys(call: TaskCall) -> Result {
    let handle = &call.handle;
    let mut scan = ScanCommand::parse(&call.arguments, handle.node().config.output_limit)?;
    let scope = slot_scope(&call).filter(|_| !scan.ignores_scope()).map(|it| it.slots);
    let next_in_scope = |from| scope.as_ref().map_or(Some(from), |it| it.seek(from));
    while let Some(StepRequest { from, budget, pattern }) = scan.poll_step(next_in_scope) {
        check_connected(&call)?;
        let ((keys, next), cost) = if handle.is_replicated() {
            let (mut keys, next) =
                replicated::step_by_token(handle, from, budget, scope.as_ref()).await?;
            // The step stops at the first slot that is outside the scope, so charge only for the
            // keys it returned.
            let cost = keys.len().clamp(1, budget);
            keys.retain(|key| pattern.matches(key));
            ((keys, next), cost)
        } else {
            // A step stays within one shard, and the scope consists of whole shards.
            (step_local(handle, from, budget, move |key| pattern.matches(key)).await?, budget)
        };
        let keys = filter_by_type(handle, keys, scan.type_filter()).await?;
        scan.on_step((keys, next), cost)?;
    }
    let mut chunks = scan.into_reply();
    call.out.replace(chunks.pop().unwrap_or_default());
    call.chunks.replace(chunks);
    Ok(())
}

fn slot_scope(call: &TaskCall) -> Option<SlotScope> {
    call.client.slot_scope(call.handle.node().router())
}

/// Filters keys by value type, if one is requested. The index does not store types, so each key is
/// read.
async fn filter_by_type(
    handle: &Handle,
    keys: Vec<Vec<u8>>,
    value_type: Option<&str>,
) -> Result<Vec<Vec<u8>>, Error> {
    const READ_CONCURRENCY: usize = 32;
    if value_type.is_none() {
        return Ok(keys);
    }
    let mut matching = Vec::new();
    for keys in keys.chunks(READ_CONCURRENCY) {
        let types = join_all(keys.iter().map(|key| type_of(handle, key)).collect()).await;
        for (key, actual_type) in keys.iter().zip(types) {
            matching.extend((actual_type? == value_type).then(|| key.clone()));
        }
    }
    Ok(matching)
}

/// Aborts a scan whose client has disconnected.
fn check_connected(call: &TaskCall) -> Result {
    if call.client.liveness.is_abandoned(Instant::now()) {
        return Err(Failure::text("ERR the client has closed its connection"));
    }
    Ok(())
}

/// `RANDOMKEY`
pub(super) async fn random_key(call: TaskCall) -> Result {
    let scope = slot_scope(&call).map(|it| it.slots);
    let random = if call.handle.is_replicated() {
        replicated::random_key(&call.handle, scope.as_ref()).await?
    } else {
        random_local_key(&call.handle, scope.as_ref()).await?
    };
    call.reply(|reply| match random {
        Some(key) => reply.bulk(&key),
        None => reply.null(),
    });
    Ok(())
}

/// Returns the number of keys in each shard of a standalone node, or 0 for one outside `scope`.
async fn shard_key_counts(handle: &Handle, scope: Option<&SlotSet>) -> Result<Vec<u64>, Error> {
    let shards = handle.run_on_all(|shard| shard.stats().key_count).await?;
    let count = |(key_count, shard)| {
        let first = ShardRange::new(shard, handle.node().layout.shard_count).first();
        if scope.is_none_or(|slots| slots.contains(first)) { key_count } else { 0 }
    };
    Ok(shards.into_iter().zip(0..).map(count).collect())
}

/// Returns a random key from a shard that is chosen in proportion to its number of keys.
async fn random_local_key(
    handle: &Handle,
    scope: Option<&SlotSet>,
) -> Result<Option<Vec<u8>>, Error> {
    let counts = shard_key_counts(handle, scope).await?;
    let total: u64 = counts.iter().sum();
    if total == 0 {
        return Ok(None);
    }
    let mut rank = fastrand::u64(0..total);
    let mut chosen = 0;
    while rank >= counts[chosen] {
        rank -= counts[chosen];
        chosen += 1;
    }
    let layout = handle.node().layout;
    // If all keys of the chosen shard have expired, try the others.
    for shard in (chosen..counts.len()).chain(0..chosen).filter(|shard| counts[*shard] > 0) {
        let shard = u16::try_from(shard).expect("shard indexes fit in 16 bits");
        let range = ShardRange::new(shard, layout.shard_count);
        let first = range.first();
        let work = move |shards: &mut Shards| shards.by_token(first).random_key();
        if let Some(key) = handle.run_retryable(layout.core_of(first), work).await? {
            return Ok(Some(key));
        }
        // Sampling is bounded, and can miss a few keys among many hidden records.
        if let Some(key) = scan_for_key(handle, range).await? {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

/// Returns a key at or after a random token of a shard, wrapping around at its end.
async fn scan_for_key(handle: &Handle, range: ShardRange) -> Result<Option<Vec<u8>>, Error> {
    let start = Token(fastrand::u64(range.first().0..=range.last().0));
    for tokens in [start..=range.last(), range.first()..=start] {
        let mut next = Some(*tokens.start());
        while let Some(from) = next.filter(|token| tokens.contains(token)) {
            let (keys, resume_at) = step_local(handle, from, STEP_INDEX_SLOTS, |_| true).await?;
            if !keys.is_empty() {
                return Ok(fastrand::choice(keys));
            }
            next = resume_at;
        }
    }
    Ok(None)
}

/// `DBSIZE`
pub(super) async fn db_size(call: TaskCall) -> Result {
    let handle = &call.handle;
    let key_count = match (slot_scope(&call), handle.is_replicated()) {
        (Some(scope), true) => scoped_key_count(&call, &scope).await?,
        (Some(scope), false) => shard_key_counts(handle, Some(&scope.slots)).await?.iter().sum(),
        (None, true) => replicated::key_count(handle).await?,
        (None, false) => handle.stats().await?.key_count,
    };
    call.reply(|reply| reply.number(key_count));
    Ok(())
}

/// Returns the number of keys in a part of a cluster. Small counts are exact. Larger ones are
/// estimated as a share of the total, so that the results of all masters add up.
async fn scoped_key_count(call: &TaskCall, scope: &SlotScope) -> Result<u64> {
    const EXACT_COUNT_MAX: u64 = 20_000;
    let total = replicated::key_count(&call.handle).await?;
    if total > EXACT_COUNT_MAX {
        return Ok(scope.share(total));
    }
    let (mut next, mut count) = (Some(Token::MIN), 0);
    while let Some(from) = next.and_then(|token| scope.slots.seek(token)) {
        check_connected(call)?;
        let (keys, resume_at) =
            replicated::step_by_token(&call.handle, from, STEP_INDEX_SLOTS, Some(&scope.slots))
                .await?;
        count += keys.len() as u64;
        next = resume_at;
    }
    Ok(count)
}

/// `FLUSHDB [ASYNC | SYNC]` and `FLUSHALL [ASYNC | SYNC]`. The keys disappear immediately, and
/// their memory is freed incrementally so that no core stalls.
///
/// The scope does not apply. A cluster-aware client sends the command to every master. The first
/// one flushes all keys; the others find nothing to flush unless there was a write in between.
pub(super) async fn flush(call: TaskCall) -> Result {
    match &call.arguments[1..] {
        [] => {}
        [arg] if is_keyword(arg, "ASYNC") || is_keyword(arg, "SYNC") => {}
        _ => return Err(Failure::Syntax),
    }
    if !call.handle.is_replicated() || !replicated::is_empty(&call.handle).await? {
        call.handle.clear().await?;
    }
    call.reply_ok();
    Ok(())
}
