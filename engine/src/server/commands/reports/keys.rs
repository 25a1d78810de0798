//! `GRIDKV HOTKEYS` and `GRIDKV BIGKEYS`: the most frequently requested keys, and the largest of
//! the requested keys.

use std::collections::BTreeMap;

use gridkv_cluster::model::token::database::name_of;
use gridkv_core::error::Error;
use gridkv_core::exec::{integer, is_keyword};
use gridkv_core::resp::failure::Failure;
use gridkv_core::shard::Key;

use crate::api::handle::Handle;
use crate::server::commands::reply::ReplyExt as _;
use crate::server::commands::{Result, TaskCall};
use crate::server::driver::ServerCore;
use crate::telemetry::requests::hot_keys::HotKey;

const DEFAULT_COUNT: usize = 10;

/// Returns the keys that this node's clients request most often.
pub(crate) async fn hot_keys(handle: &Handle, count: usize) -> Result<Vec<HotKey>, Error> {
    let hot = |host: &mut ServerCore| host.state.recorder.requests.hot_keys.hot(host.state.now);
    let mut by_key: BTreeMap<Vec<u8>, f64> = BTreeMap::new();
    for HotKey { key, per_second } in handle.caller().on_all_cores(hot).await?.into_iter().flatten()
    {
        *by_key.entry(key).or_default() += per_second;
    }
    let mut keys: Vec<HotKey> =
        by_key.into_iter().map(|(key, per_second)| HotKey { key, per_second }).collect();
    keys.sort_by(|a, b| b.per_second.total_cmp(&a.per_second));
    keys.truncate(count);
    Ok(keys)
}

/// Returns the largest keys that this node's clients have requested, with their record sizes in
/// bytes. For a record on another node, the size is that of the largest request or reply.
pub(crate) async fn big_keys(
    handle: &Handle,
    count: usize,
) -> Result<Vec<(Vec<u8>, usize)>, Error> {
    let large = |host: &mut ServerCore| host.state.recorder.requests.hot_keys.large().to_vec();
    let per_core = handle.caller().on_all_cores(large).await?;
    let mut by_key: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
    for (key, bytes) in per_core.into_iter().flatten() {
        let largest = by_key.entry(key).or_default();
        *largest = bytes.max(*largest);
    }
    let candidates: Vec<Vec<u8>> = by_key.keys().cloned().collect();
    let measure = move |host: &mut ServerCore| record_sizes(host, &candidates);
    let mut deleted = Vec::new();
    for (key, bytes) in handle.caller().on_all_cores(measure).await?.into_iter().flatten() {
        if let Some(bytes) = bytes {
            by_key.insert(key, usize::try_from(bytes).unwrap_or(usize::MAX));
        } else if !handle.is_replicated() {
            // In a cluster, a missing record may be on another node.
            by_key.remove(&key);
            deleted.push(key);
        }
    }
    if !deleted.is_empty() {
        let remove_deleted = move |host: &mut ServerCore| {
            let hot_keys = &mut host.state.recorder.requests.hot_keys;
            hot_keys.remove_large(|key| deleted.iter().any(|it| it == key));
        };
        handle.caller().on_all_cores(remove_deleted).await?;
    }
    let mut keys: Vec<_> = by_key.into_iter().collect();
    keys.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    keys.truncate(count);
    Ok(keys)
}

/// Returns those `keys` that this core owns, each with the size of its record if it has one.
fn record_sizes(host: &mut ServerCore, keys: &[Vec<u8>]) -> Vec<(Vec<u8>, Option<u64>)> {
    let shards = &mut host.state.core.shards;
    let mut sizes = Vec::new();
    for bytes in keys {
        let key = Key::new(shards.token_key(), bytes);
        if shards.owns(key.token) {
            sizes.push((bytes.clone(), shards.shard(key.token).record_bytes(key)));
        }
    }
    sizes
}

fn parse_count(call: &TaskCall) -> Result<usize> {
    match &call.arguments[2..] {
        [] => Ok(DEFAULT_COUNT),
        [arg, count] if is_keyword(arg, "COUNT") => {
            usize::try_from(integer(count)?).map_err(|_| Failure::NotAnInteger)
        }
        _ => Err(Failure::Syntax),
    }
}

/// `GRIDKV HOTKEYS [COUNT count]`: keys with their requests per second, estimated from samples.
pub(crate) async fn hot_keys_command(call: TaskCall) -> Result {
    let mut keys = hot_keys(&call.handle, usize::MAX).await?;
    keys.retain(|it| call.client.database.contains(&it.key));
    keys.truncate(parse_count(&call)?);
    call.reply(|reply| {
        reply.array(keys.len());
        for HotKey { key, per_second } in &keys {
            reply.array(2);
            reply.bulk(name_of(key));
            reply.bulk(format!("{per_second:.0}").as_bytes());
        }
    });
    Ok(())
}

/// `GRIDKV BIGKEYS [COUNT count]`: keys with the sizes of their records in bytes.
pub(crate) async fn big_keys_command(call: TaskCall) -> Result {
    let mut keys = big_keys(&call.handle, usize::MAX).await?;
    keys.retain(|(key, _)| call.client.database.contains(key));
    keys.truncate(parse_count(&call)?);
    call.reply(|reply| {
        reply.array(keys.len());
        for (key, bytes) in &keys {
            reply.array(2);
            reply.bulk(name_of(key));
            reply.number(*bytes);
        }
    });
    Ok(())
}
