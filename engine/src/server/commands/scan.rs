//! Commands over all keys: SCAN, CLUSTERSCAN, KEYS, RANDOMKEY, DBSIZE, FLUSHDB, FLUSHALL.
//!
//! In a cluster, a scan covers the keys in the connection's [scope](super::scope).

use std::pin::Pin;
use std::time::Instant;

use gridkv_cluster::{ShardRange, Token, ValueType};
use gridkv_core::commands::failure::Failure;
use gridkv_core::commands::is_word;
use gridkv_core::commands::strings::len_integer;
use gridkv_core::error::Error;
use gridkv_core::scan::STEP_SLOTS;
use gridkv_core::scan::listing::{Listing, NextStep};
use gridkv_core::shards::Shards;

use super::TaskCall;
use super::reads::type_of;
use super::scope::leaders_of;
use super::sync::all;
use crate::api::handle::Handle;
use crate::api::scan::step_local;
use crate::peers::redis_view::Leaders;
use crate::peers::scan as replicated;

type Task = Pin<Box<dyn Future<Output = Result<(), Failure>>>>;

/// `SCAN`, `CLUSTERSCAN` and `KEYS`: see [`Listing`].
pub(super) fn list(call: TaskCall) -> Task {
    Box::pin(async move {
        let handle = &call.handle;
        let mut listing = Listing::parse(&call.arguments, handle.node().config.output_limit)?;
        let leaders = if listing.ignores_scope() { None } else { leaders_of(&call).await? };
        let enter = |from| leaders.as_ref().map_or(Some(from), |it| it.next_own(from));
        while let Some(NextStep { from, budget, pattern }) = listing.poll_step(enter) {
            check_client(&call)?;
            if handle.is_replicated() {
                let (mut keys, next) =
                    replicated::step(handle, from, budget, leaders.as_ref()).await?;
                // The step stops at the first slot that another node leads, so charge only for the
                // keys it returned.
                let cost = keys.len().clamp(1, budget);
                keys.retain(|key| pattern.matches(key));
                listing.on_step(
                    (filter_by_type(handle, keys, listing.wanted_type()).await?, next),
                    cost,
                )?;
            } else {
                let step = step_local(handle, from, budget, move |key| pattern.matches(key));
                let (keys, next) = step.await?;
                listing.on_step(
                    (filter_by_type(handle, keys, listing.wanted_type()).await?, next),
                    budget,
                )?;
            }
        }
        let mut pieces = listing.into_reply();
        call.out.replace(pieces.pop().unwrap_or_default());
        call.pieces.replace(pieces);
        Ok(())
    })
}

/// Filters keys by value type, if one is requested. The index does not store types, so each key is
/// read.
async fn filter_by_type(
    handle: &Handle,
    keys: Vec<Vec<u8>>,
    value_type: Option<ValueType>,
) -> Result<Vec<Vec<u8>>, Error> {
    const READ_COUNT: usize = 32;
    if value_type.is_none() {
        return Ok(keys);
    }
    let mut matching = Vec::new();
    for keys in keys.chunks(READ_COUNT) {
        for (key, found) in
            keys.iter().zip(all(keys.iter().map(|key| type_of(handle, key)).collect()).await)
        {
            matching.extend((found? == value_type).then(|| key.clone()));
        }
    }
    Ok(matching)
}

/// Aborts a scan whose client has disconnected.
fn check_client(call: &TaskCall) -> Result<(), Failure> {
    if call.client.presence.is_abandoned(Instant::now()) {
        return Err(Failure::text("ERR the client has closed its connection"));
    }
    Ok(())
}

/// `RANDOMKEY`
pub(super) fn random_key(call: TaskCall) -> Task {
    Box::pin(async move {
        if call.handle.is_replicated() {
            let random = replicated::random_key(&call.handle).await?;
            call.reply(|reply| match random {
                Some(key) => reply.bulk(&key),
                None => reply.null(),
            });
            return Ok(());
        }
        let counts = call.handle.run_on_all(|shard| shard.stats().key_count).await?;
        let total: u64 = counts.iter().sum();
        // Shards are chosen in proportion to their numbers of keys.
        let mut at = if total == 0 { 0 } else { fastrand::u64(0..total) };
        let chosen = counts.iter().position(|key_count| {
            let is_here = at < *key_count;
            at = at.saturating_sub(*key_count);
            is_here
        });
        let Some(chosen) = chosen else {
            call.reply(|reply| reply.null());
            return Ok(());
        };
        // If all keys of the chosen shard have expired, try the others.
        let mut shards = (chosen..counts.len()).chain(0..chosen);
        let random = loop {
            let Some(shard) = shards.next() else { break None };
            let random = random_key_of_shard(
                &call.handle,
                u16::try_from(shard).expect("shard indexes fit in 16 bits"),
            )
            .await?;
            if random.is_some() {
                break random;
            }
        };
        call.reply(|reply| match random {
            Some(key) => reply.bulk(&key),
            None => reply.null(),
        });
        Ok(())
    })
}

/// Returns a random key of one shard.
async fn random_key_of_shard(handle: &Handle, shard: u16) -> Result<Option<Vec<u8>>, Error> {
    let layout = handle.node().layout;
    let first = ShardRange::new(shard, layout.shard_count).first();
    let work = move |shards: &mut Shards| shards.of(first).random_key();
    handle.retry_on(layout.core_of(first), work).await
}

/// `DBSIZE`
pub(super) fn db_size(call: TaskCall) -> Task {
    Box::pin(async move {
        let key_count = if let Some(leaders) = leaders_of(&call).await? {
            led_key_count(&call, &leaders).await?
        } else if call.handle.is_replicated() {
            replicated::key_count(&call.handle).await?
        } else {
            call.handle.stats().await?.key_count
        };
        let count = usize::try_from(key_count).unwrap_or(usize::MAX);
        call.reply(|reply| reply.integer(len_integer(count)));
        Ok(())
    })
}

/// Returns the number of keys in the slots that this node leads. Small counts are exact. Larger
/// ones are estimated as the node's share of the total, so that the results of all nodes add up.
async fn led_key_count(call: &TaskCall, leaders: &Leaders) -> Result<u64, Failure> {
    const EXACT_COUNT_MAX: u64 = 20_000;
    let all = replicated::key_count(&call.handle).await?;
    if all > EXACT_COUNT_MAX {
        return Ok(leaders.part_of(all));
    }
    let (mut next, mut count) = (Some(Token::MIN), 0);
    while let Some(from) = next.and_then(|token| leaders.next_own(token)) {
        check_client(call)?;
        let (keys, after) = replicated::step(&call.handle, from, STEP_SLOTS, Some(leaders)).await?;
        count += keys.len() as u64;
        next = after;
    }
    Ok(count)
}

/// `FLUSHDB [ASYNC | SYNC]` and `FLUSHALL [ASYNC | SYNC]`. The keys disappear immediately, and
/// their memory is freed incrementally so that no core stalls.
///
/// A cluster-aware client sends the command to every master. The first one flushes all nodes; the
/// others find nothing to flush unless a client has written in between.
pub(super) fn flush(call: TaskCall) -> Task {
    Box::pin(async move {
        match &call.arguments[1..] {
            [] => {}
            [arg] if is_word(arg, "ASYNC") || is_word(arg, "SYNC") => {}
            _ => return Err(Failure::Syntax),
        }
        if !call.handle.is_replicated() || !replicated::is_empty(&call.handle).await? {
            call.handle.clear().await?;
        }
        call.reply_ok();
        Ok(())
    })
}
