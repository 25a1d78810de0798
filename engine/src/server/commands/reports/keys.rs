//! `GRIDKV HOTKEYS` and `GRIDKV BIGKEYS`: the most frequently requested keys and the largest keys
//! of this node, in all databases.

use std::collections::BTreeMap;

use gridkv_cluster::model::token::database::{Database, is_reserved, name_of};
use gridkv_core::error::Error;
use gridkv_core::exec::{integer, is_keyword};
use gridkv_core::resp::Reply;
use gridkv_core::resp::failure::Failure;
use gridkv_core::shard::Key;
use gridkv_core::shard::indexes::large_keys::LARGE_BYTES_MIN;

use crate::api::handle::Handle;
use crate::server::commands::reply::ReplyExt as _;
use crate::server::commands::{Result, TaskCall};
use crate::server::driver::ServerCore;
use crate::telemetry::requests::hot_keys::HotKey;

const DEFAULT_COUNT: usize = 10;
/// The number of collections that one shard reports at most.
const COLLECTION_COUNT_MAX: usize = 1_000;

/// Returns the keys that this node's clients request most often.
pub(crate) async fn hot_keys(handle: &Handle, count: usize) -> Result<Vec<HotKey>, Error> {
    let hot = |host: &mut ServerCore| host.state.recorder.requests.hot_keys.hot(host.state.now);
    let mut by_key: BTreeMap<Vec<u8>, f64> = BTreeMap::new();
    for HotKey { key, per_second } in handle.caller().on_all_cores(hot).await?.into_iter().flatten()
    {
        *by_key.entry(key).or_default() += per_second;
    }
    by_key.retain(|key, _| !is_reserved(name_of(key)));
    let mut keys: Vec<HotKey> =
        by_key.into_iter().map(|(key, per_second)| HotKey { key, per_second }).collect();
    keys.sort_by(|a, b| b.per_second.total_cmp(&a.per_second));
    keys.truncate(count);
    Ok(keys)
}

/// Returns the largest keys that this node stores, with their sizes in bytes including their pages.
/// A value without pages is found only if it was written or read since the node started.
pub(crate) async fn big_keys(handle: &Handle, count: usize) -> Result<Vec<(Vec<u8>, u64)>, Error> {
    let read = |host: &mut ServerCore| {
        host.state.recorder.requests.hot_keys.large.keys().map(<[u8]>::to_vec).collect::<Vec<_>>()
    };
    let read = handle.caller().on_all_cores(read).await?.concat();
    let measure = move |host: &mut ServerCore| large_keys(host, &read, count);
    let by_key: BTreeMap<_, _> =
        handle.caller().on_all_cores(measure).await?.into_iter().flatten().collect();
    let mut keys: Vec<_> = by_key.clone().into_iter().collect();
    let prune = move |host: &mut ServerCore| {
        host.state.recorder.requests.hot_keys.large.retain(|key| by_key.contains_key(key.bytes));
    };
    handle.caller().on_all_cores(prune).await?;
    keys.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    keys.truncate(count);
    Ok(keys)
}

/// Returns the large keys of this core's shards, including those among `candidates`.
fn large_keys(host: &mut ServerCore, candidates: &[Vec<u8>], count: usize) -> Vec<(Vec<u8>, u64)> {
    let shards = &mut host.state.core.shards;
    let count = count.min(COLLECTION_COUNT_MAX);
    let mut sizes: Vec<_> = shards.iter().flat_map(|shard| shard.large_keys(count)).collect();
    for bytes in candidates {
        let key = Key::new(shards.token_key(), bytes);
        if shards.owns(key.token) {
            sizes.extend(shards.shard(key.token).key_bytes(key).map(|it| (bytes.clone(), it)));
        }
    }
    sizes.retain(|(_, bytes)| *bytes >= LARGE_BYTES_MIN as u64);
    sizes
}

/// Writes the name of a stored key, a figure and the key's database.
fn write_row(reply: &mut Reply<'_>, key: &[u8], write_figure: impl FnOnce(&mut Reply<'_>)) {
    reply.array(3);
    reply.bulk(name_of(key));
    write_figure(reply);
    reply.number(Database::of(key).index());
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

/// `GRIDKV HOTKEYS [COUNT count]`: keys with their estimated requests per second and their databases.
pub(crate) async fn hot_keys_command(call: TaskCall) -> Result {
    let keys = hot_keys(&call.handle, parse_count(&call)?).await?;
    call.reply(|reply| {
        reply.array(keys.len());
        for HotKey { key, per_second } in &keys {
            write_row(reply, key, |reply| reply.bulk(format!("{per_second:.0}").as_bytes()));
        }
    });
    Ok(())
}

/// `GRIDKV BIGKEYS [COUNT count]`: keys with their sizes in bytes and their databases.
pub(crate) async fn big_keys_command(call: TaskCall) -> Result {
    let keys = big_keys(&call.handle, parse_count(&call)?).await?;
    call.reply(|reply| {
        reply.array(keys.len());
        keys.iter().for_each(|(key, bytes)| write_row(reply, key, |reply| reply.number(*bytes)));
    });
    Ok(())
}
