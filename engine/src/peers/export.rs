//! A scan that also returns the values of small keys, for an export.
//!
//! In a cluster, it is a [`ReplicatedStep`], so a read quorum replies for every token. A key is settled
//! if all its replicas that replied store the same version, and have it in no open batch. The caller
//! reads the other keys one by one.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gridkv_cluster::model::token::hidden::has_pages;
use gridkv_cluster::wire::call::{Call, ExportedKey};
use gridkv_cluster::{NodeId, Token};
use gridkv_core::error::{Error, Halt, try_map_all};
use gridkv_core::rdb::{encode_entry, read_value};
use gridkv_core::resp::failure::Failure;
use gridkv_core::scan::STEP_INDEX_SLOTS;
use gridkv_core::scan::replicated::ReplicatedStep;
use gridkv_core::shard::{Key, Shards, View};

use super::calls::REPLY_BYTES_MAX;
use super::scan::run_step_with;
use crate::api::handle::Handle;
use crate::api::scan::step_local;

/// The maximum size of a stored key and value that are read in bulk, in bytes.
const RECORD_BYTES_MAX: usize = 8 << 10;
/// The index slots of one step in a cluster, where each step takes a round trip.
const REPLICATED_STEP_SLOTS: usize = 8_192;
/// A replica with a slow disk ends its step after this time, well before the call times out.
const STEP_TIME: Duration = Duration::from_millis(200);

/// Keys, and the token at which to resume. A key with an empty entry must be read on its own.
type Step = (Vec<ExportedKey>, Option<Token>);

/// Runs one step from `from` on, over the whole cluster if the node is a member of one.
pub(crate) async fn step(handle: &Handle, from: Token) -> Result<Step, Error> {
    if !handle.is_replicated() {
        return step_stored(handle, from..=Token(u64::MAX), STEP_INDEX_SLOTS, Vec::new()).await;
    }
    let quorums = handle.node().config.cluster.quorums();
    let new_step =
        |state| ReplicatedStep::by_token(state, quorums, from, REPLICATED_STEP_SLOTS, |_| true);
    let with_values = |call| match call {
        Call::Scan { from, to, budget } => Call::Export { from, to, budget },
        other => other,
    };
    let (step, replies) = run_step_with(handle, new_step, |_| true, with_values).await?;
    let placement = Arc::clone(&step.state().placement);
    let next = step.finish(|_| true)?.1.map(|(token, _)| token);
    Ok((merge(replies, next, |token| placement.replicas(token)), next))
}

/// Returns each key before `end` once. It keeps its entry only if it is settled.
fn merge<'a>(
    replies: Vec<(NodeId, Vec<ExportedKey>)>,
    end: Option<Token>,
    replicas: impl Fn(Token) -> &'a [NodeId],
) -> Vec<ExportedKey> {
    let responders: Vec<NodeId> = replies.iter().map(|it| it.0).collect();
    let copies =
        replies.into_iter().flat_map(|(node, keys)| keys.into_iter().map(move |it| (node, it)));
    let mut copies: Vec<_> = copies.filter(|it| end.is_none_or(|end| it.1.token < end.0)).collect();
    copies.sort_by(|(_, a), (_, b)| (a.token, &a.key).cmp(&(b.token, &b.key)));
    let settle = |copies: &mut [(NodeId, ExportedKey)]| {
        let ExportedKey { token, version, .. } = copies[0].1;
        let mut replied = replicas(Token(token)).iter().filter(|it| responders.contains(it));
        let is_settled = replied.all(|node| copies.iter().any(|it| it.0 == *node))
            && copies.iter().all(|(_, it)| it.version == version && !it.entry.is_empty());
        let ExportedKey { key, entry, .. } = &mut copies[0].1;
        let entry = if is_settled { std::mem::take(entry) } else { Vec::new() };
        ExportedKey { token, key: std::mem::take(key), version, entry }
    };
    copies.chunk_by_mut(|a, b| a.1.key == b.1.key).map(settle).collect()
}

/// Scans about `budget` index slots of this node's stores. `pending` are the keys of open batches.
pub(super) async fn step_stored(
    handle: &Handle,
    tokens: RangeInclusive<Token>,
    mut budget: usize,
    pending: Vec<Vec<u8>>,
) -> Result<Step, Error> {
    let mut found: Vec<_> =
        pending.into_iter().map(|key| unread(handle.token_of(&key), key)).collect();
    let (mut next, mut bytes, started_at) = (Some(*tokens.start()), 0, Instant::now());
    while let Some(from) = next.filter(|it| budget > 0 && tokens.contains(it)) {
        let mut keys;
        (keys, next) = step_local(handle, from, STEP_INDEX_SLOTS, |_| true).await?;
        while !keys.is_empty() {
            // Read at least one key, and as many as fit in one iteration. Disk reads are issued together.
            let read = move |shards: &mut Shards| {
                let budget = shards.budget().clone();
                let within_budget =
                    keys.iter().enumerate().take_while(|it| it.0 == 0 || !budget.is_spent());
                let mut read = try_map_all(within_budget, |(_, key)| {
                    let key = Key::new(shards.token_key(), key);
                    read_small(shards.by_token(key.token), key)
                        .inspect(|it| budget.add(it.entry.len()))
                })?;
                let done = keys.drain(..read.len());
                read.iter_mut().zip(done).for_each(|(it, key)| it.key = key);
                Ok((std::mem::take(&mut keys), read))
            };
            let read_keys: Vec<ExportedKey>;
            let core = handle.node().layout.core_of(from);
            (keys, read_keys) = handle.caller().run_retryable(core, read).await?;
            bytes += read_keys.iter().map(|it| it.key.len() + it.entry.len()).sum::<usize>();
            found.extend(read_keys.into_iter().filter(|it| it.token <= tokens.end().0));
        }
        let is_full = bytes >= REPLY_BYTES_MAX || started_at.elapsed() >= STEP_TIME;
        budget = if is_full { 0 } else { budget.saturating_sub(STEP_INDEX_SLOTS) };
    }
    Ok((found, next.filter(|it| tokens.contains(it))))
}

const fn unread(token: Token, key: Vec<u8>) -> ExportedKey {
    ExportedKey { token: token.0, key, version: (0, 0), entry: Vec::new() }
}

/// Returns the version and the entry of a small key. The caller adds the key itself.
fn read_small(view: &mut View, key: Key<'_>) -> Result<ExportedKey, Halt> {
    let mut found = unread(key.token, Vec::new());
    let Some(record) = view.peek(key)? else { return Ok(found) };
    if key.bytes.len() + record.value.len() > RECORD_BYTES_MAX
        || has_pages(record.value_type, record.value)
    {
        return Ok(found);
    }
    found.version = (record.version.timestamp.0, record.version.node.0);
    match read_value(view, key) {
        Ok(Some((value, at))) => found.entry = encode_entry(key.bytes, &value, at, view.now()),
        Err(Failure::Wait(wait)) => return Err(wait.into()),
        // The separate read reports any other error.
        _ => {}
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each item is a node and the version of its copy, or 0 for an open batch.
    #[test]
    fn only_unanimous_replicas_settle_a_key() {
        let is_settled = |copies: &[(u16, u64)]| {
            let copy = |version| ExportedKey {
                token: 5,
                key: vec![1],
                version: (version, 1),
                entry: vec![2; version as usize],
            };
            let reply = |node| {
                (
                    NodeId(node),
                    copies.iter().filter(|it| it.0 == node).map(|it| copy(it.1)).collect(),
                )
            };
            assert_eq!(merge([1, 2].map(reply).into(), Some(Token(5)), |_| &[]), []);
            let merged =
                merge([1, 2, 4].map(reply).into(), None, |_| &[NodeId(1), NodeId(2), NodeId(3)]);
            assert_eq!(merged.len(), 1);
            !merged[0].entry.is_empty()
        };
        assert!(is_settled(&[(1, 5), (2, 5)]));
        for copies in
            [&[(1, 5)][..], &[(1, 5), (2, 6)], &[(1, 5), (2, 0), (2, 5)], &[(1, 5), (4, 5)]]
        {
            assert!(!is_settled(copies), "{copies:?}");
        }
    }
}
