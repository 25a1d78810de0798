//! `MULTI`, `DISCARD`, `WATCH` and `UNWATCH`. `EXEC` is handled by the session, which runs the
//! queued requests ([`gridkv_core::transaction`]).

use std::collections::{BTreeMap, BTreeSet};

use gridkv_cluster::quorum::Level;
use gridkv_core::commands::slot_transaction::watch_command;
use gridkv_core::error::Error;
use gridkv_core::exec::job::{Access, ReplicationHooks};
use gridkv_core::exec::transaction::Watch;
use gridkv_core::resp::failure::Failure;
use gridkv_core::session::Host as _;
use gridkv_core::shard::indexes::absences::Alarm;
use gridkv_core::shard::{Key, Shards, View};

use super::{Result, SessionCall, TaskCall};
use crate::api::handle::Handle;
use crate::runtime::state::CoreState;
use crate::telemetry::requests::slowlog::Summary;

/// `MULTI`
pub(crate) fn multi(call: &mut SessionCall<'_, '_>) -> Result {
    let memory = call.state.accounts_for(&call.client.user).charge();
    call.client.begin_multi(memory, Summary::of_transaction())?;
    call.reply.ok();
    Ok(())
}

/// `DISCARD`
pub(crate) fn discard(call: &mut SessionCall<'_, '_>) -> Result {
    if call.client.multi.take().is_none() {
        return Err(Failure::text("ERR DISCARD without MULTI"));
    }
    call.client.watches.take();
    call.reply.ok();
    Ok(())
}

/// `UNWATCH`
pub(crate) fn unwatch(call: &mut SessionCall<'_, '_>) -> Result {
    call.client.watches.take();
    call.reply.ok();
    Ok(())
}

/// `WATCH key [key ...]`
pub(crate) async fn watch(call: TaskCall) -> Result {
    let (watches, accounts) = (&call.client.watches, &call.client.accounts);
    let mut new_keys: BTreeSet<&Vec<u8>> = call.arguments[1..].iter().collect();
    new_keys.retain(|key| !watches.contains(key));
    // A pipelined EXEC is sent before the client can see an error.
    let was_incomplete = watches.set_incomplete(true);
    new_keys.iter().try_for_each(|key| watches.reserve(key, accounts))?;
    let handle = call.handle.with_consistency(Level::Linearizable);
    let mut alarm = None;
    if handle.is_replicated() {
        let keep = |state: &mut CoreState| state.core.replication.as_mut()?.keep_tombstones();
        alarm = handle.caller().on_core(call.core, keep).await?;
    }
    let captured = capture(&handle, new_keys.into_iter().cloned().collect(), alarm).await?;
    watches.extend(captured);
    watches.set_incomplete(was_incomplete);
    call.reply_ok();
    Ok(())
}

/// Captures the current state of the keys. Keys in memory are read on all cores in parallel, and
/// the others one at a time, so that the request loads at most one value at once.
async fn capture(
    handle: &Handle,
    keys: Vec<Vec<u8>>,
    alarm: Option<Alarm>,
) -> Result<Vec<Watch>, Error> {
    let (mut watches, mut remaining) = (Vec::with_capacity(keys.len()), Vec::new());
    let mut by_core: BTreeMap<usize, Vec<Vec<u8>>> = BTreeMap::new();
    for key in keys {
        if handle.is_replicated() {
            remaining.push(key);
        } else {
            let core = handle.node().layout.core_of(handle.token_of(&key));
            by_core.entry(core).or_default().push(key);
        }
    }
    let mut pending_results = Vec::with_capacity(by_core.len());
    for (core, keys) in by_core {
        let find = move |shards: &mut Shards| {
            let (mut captured, mut on_disk) = (Vec::new(), Vec::new());
            for bytes in &keys {
                let key = Key::new(shards.token_key(), bytes);
                let shard = shards.by_token(key.token);
                if shard.store().shard.is_on_disk(key) {
                    on_disk.push(bytes.clone());
                } else {
                    captured.push(Watch::capture(shard, key)?);
                }
            }
            Ok((captured, on_disk))
        };
        pending_results.push(handle.caller().post_retryable(core, find).await?);
    }
    for pending in pending_results {
        let (captured, on_disk) = handle.caller().wait_for(pending).await??;
        watches.extend(captured);
        remaining.extend(on_disk);
    }
    for key in remaining {
        // Members without alarms do not know the command either.
        let equivalent = alarm.is_some().then(|| watch_command(&key));
        let hooks = ReplicationHooks { equivalent, ..ReplicationHooks::default() };
        let read = |view: &mut View, key: &[u8]| Watch::capture(view, view.key(key));
        let watch = handle.on_owner_with(Access::Read, key.clone(), 0, hooks, read).await?;
        watches.push(Watch { key, ..watch }.with_alarm(alarm.as_ref()));
    }
    Ok(watches)
}
