//! Scans and counts of keys that are replicated on several nodes; see [`ReplicatedStep`].

use gridkv_cluster::model::token::slot_set::SlotSet;
use gridkv_cluster::quorum::OpError;
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::wire::call::{Call, CallReply, ExportedKey};
use gridkv_cluster::wire::message::Reason;
use gridkv_cluster::{NodeId, Token};
use gridkv_core::error::Error;
use gridkv_core::scan::ScanStep;
use gridkv_core::scan::replicated::{Candidate, ReplicatedStep};
use gridkv_storage::{KeyOrder, KeyRange};

use super::calls::gather;
use crate::api::handle::Handle;

/// A rebalance moves slots repeatedly, so a step may need several attempts. The limit only keeps
/// it from retrying forever.
const ATTEMPT_COUNT_MAX: usize = 16;

/// Runs one scan step starting at `from`. With `scope`, returns only the keys of those slots. Keys that are not
/// wanted are left out, which spares their reads.
pub(crate) async fn step_by_token(
    handle: &Handle,
    from: Token,
    budget: usize,
    scope: Option<&SlotSet>,
    is_wanted: impl Fn(&[u8]) -> bool,
) -> Result<ScanStep<Token>, Error> {
    let quorums = handle.node().config.cluster.quorums();
    let is_in_scope = |token| scope.is_none_or(|slots| slots.contains(token));
    let new_step = |state| ReplicatedStep::by_token(state, quorums, from, budget, is_in_scope);
    let step = run_step(handle, new_step, is_in_scope).await?;
    let (mut candidates, next) = step.finish(is_in_scope)?;
    candidates.retain(|it| is_wanted(&it.key));
    Ok((filter_existing(handle, candidates).await?, next.map(|(token, _)| token)))
}

/// Runs one scan step in key order. Returns `None` if a node does not maintain key order.
pub(super) async fn step_by_key(
    handle: &Handle,
    range: &KeyRange,
    order: KeyOrder,
    budget: usize,
) -> Result<Option<ScanStep<Vec<u8>>>, Error> {
    let quorums = handle.node().config.cluster.quorums();
    let new_step = |state| ReplicatedStep::by_key(state, quorums, range.clone(), order, budget);
    let step = run_step(handle, new_step, |_| true).await?;
    if step.is_unordered() {
        return Ok(None);
    }
    let (candidates, next) = step.finish(|_| true)?;
    Ok(Some((filter_existing(handle, candidates).await?, next.map(|(_, key)| key))))
}

/// Sends the requests of a step, and restarts the step if slots moved in the meantime.
async fn run_step(
    handle: &Handle,
    new_step: impl Fn(ClusterState) -> ReplicatedStep,
    is_selected: impl Fn(Token) -> bool + Copy,
) -> Result<ReplicatedStep, Error> {
    Ok(run_step_with(handle, new_step, is_selected, |call| call).await?.0)
}

/// Like [`run_step`], with the call that `convert` returns. Exported keys are returned by node.
pub(super) async fn run_step_with(
    handle: &Handle,
    new_step: impl Fn(ClusterState) -> ReplicatedStep,
    is_selected: impl Fn(Token) -> bool + Copy,
    convert: impl Fn(Call) -> Call,
) -> Result<(ReplicatedStep, Vec<(NodeId, Vec<ExportedKey>)>), Error> {
    let (mut attempt_count, started_at) = (0, std::time::Instant::now());
    while attempt_count < ATTEMPT_COUNT_MAX {
        let (mut step, mut exported) =
            (new_step(handle.caller().cluster_state().await?), Vec::new());
        let (nodes, call) = step.take_calls();
        let on_reply = |node, mut reply| {
            if let CallReply::Exported(keys, next) = reply {
                exported.push((node, keys));
                reply = CallReply::Keys(Vec::new(), next, Vec::new());
            }
            step.on_reply(node, reply);
            step.has_quorum(is_selected)
        };
        gather(handle, nodes, &convert(call), on_reply).await?;
        if step.is_outdated(&handle.caller().cluster_state().await?) {
            attempt_count += 1;
        } else if !step.lacks_replies(is_selected)
            || !super::calls::await_retry(handle, started_at).await
        {
            return Ok((step, exported));
        }
    }
    Err(Error::NotApplied { why: OpError::Refused(Reason::Epoch) })
}

/// Returns the candidate keys, without those that need a read and turn out not to exist.
async fn filter_existing(
    handle: &Handle,
    candidates: Vec<Candidate>,
) -> Result<Vec<Vec<u8>>, Error> {
    // Each read may wait for the writes of its slot, so they are sent together.
    let (batch, mut keys) = (handle.batch(), Vec::new());
    let reads: Vec<_> =
        candidates.iter().map(|it| it.needs_read.then(|| batch.exists(&it.key))).collect();
    let mut results = batch.run().await;
    for (Candidate { key, .. }, read) in candidates.into_iter().zip(reads) {
        if read.map_or(Ok(true), |it| results.take(it))? {
            keys.push(key);
        }
    }
    Ok(keys)
}

/// Estimates the number of keys: the sum of the key counts of the members that reply, divided by
/// the sum of their shares of the key space. The result is exact if all members have equal shares
/// and their replicas are in sync. Waits for up to the quorum timeout while no member replies.
pub(crate) async fn key_count(handle: &Handle) -> Result<u64, Error> {
    let started_at = std::time::Instant::now();
    loop {
        match estimate_key_count(handle).await {
            Err(Error::NotApplied { .. })
                if super::calls::await_retry(handle, started_at).await => {}
            result => return result,
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "the result is an estimate")]
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a rounded count")]
async fn estimate_key_count(handle: &Handle) -> Result<u64, Error> {
    let cluster_state = handle.caller().cluster_state().await?;
    let (mut record_count, mut shares, mut reply_count) = (0, 0.0, 0);
    let on_reply = |node, reply| {
        let count = match reply {
            CallReply::Count(count) => Some(count),
            reply => (reply == super::calls::ONLY_HIDDEN_RECORDS).then_some(0),
        };
        if let Some(count) = count {
            record_count += count;
            shares += cluster_state.placement.share(node);
            reply_count += 1;
        }
        reply_count * 2 > cluster_state.alive.len()
    };
    gather(handle, cluster_state.alive.iter().copied().collect(), &Call::Count, on_reply).await?;
    if shares == 0.0 {
        return Err(Error::NotApplied { why: OpError::TooFew { reachable: 0, needed: 1 } });
    }
    Ok((record_count as f64 / shares).round() as u64)
}

/// Returns whether every member reports that it holds no keys, which proves that no earlier
/// acknowledged write remains.
pub(crate) async fn is_empty(handle: &Handle) -> Result<bool, Error> {
    let cluster_state = handle.caller().cluster_state().await?;
    // Members are queried at different times, so a key that is being migrated could be missed.
    let topology = &cluster_state.topology;
    if cluster_state.alive.len() < topology.members.len() || topology.migrating_count() > 0 {
        return Ok(false);
    }
    let mut empty_count = 0;
    let on_reply = |_, reply| {
        empty_count += usize::from(reply == CallReply::Count(0));
        true
    };
    gather(handle, cluster_state.alive.iter().copied().collect(), &Call::Count, on_reply).await?;
    if empty_count < cluster_state.alive.len() {
        return Ok(false);
    }
    // Compare the slots and not the epoch, which also advances during tombstone garbage collection.
    Ok(handle.caller().cluster_state().await?.topology.slots == topology.slots)
}
