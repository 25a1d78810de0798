//! Drives a [write barrier](gridkv_cluster::barrier), and answers those of other members.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use futures_lite::{FutureExt, future};
use gridkv_cluster::Instant;
use gridkv_cluster::barrier::Barrier;
use gridkv_cluster::quorum::{OpError, View};
use gridkv_cluster::wire::barrier::{BarrierQuery, BarrierReport};
use gridkv_cluster::wire::call::{Call, CallReply};
use gridkv_core::error::Error;
use gridkv_core::machine::Core;

use super::calls;
use crate::api::handle::Handle;
use crate::runtime::executor::sleep;
use crate::runtime::state::CoreState;

pub(crate) const NO_CLUSTER: Error = Error::NotApplied { why: OpError::NoCluster };

/// Polls the members until the barrier counts `replica_count` replicas. Must run as a task of `core`.
/// If the future is dropped, the barrier can still be read.
pub(crate) async fn advance(
    handle: &Handle,
    core: usize,
    barrier: &mut Barrier,
    replica_count: usize,
) -> Result<(), Error> {
    let now = || Instant::ZERO + handle.node().started_at.elapsed();
    let mut pending = BTreeMap::new();
    loop {
        let view = handle.caller().on_core(core, |state: &mut CoreState| view_of(state).cloned());
        let view = view.await?.ok_or(NO_CLUSTER)?;
        for (node, query) in barrier.poll_queries(now(), view) {
            pending.insert(node, Box::pin(calls::call(handle, node, Call::Barrier(query.into()))));
        }
        let mut interval = pin!(sleep(barrier.poll_interval(now())));
        loop {
            if barrier.count() >= replica_count {
                return Ok(());
            }
            let next = future::poll_fn(|context| {
                for (node, reply) in &mut pending {
                    if let Poll::Ready(reply) = reply.poll(context) {
                        return Poll::Ready(Some((*node, reply)));
                    }
                }
                interval.as_mut().poll(context).map(|_| None)
            });
            let Some((node, reply)) = next.await else { break };
            pending.remove(&node);
            let report = match reply {
                Ok(CallReply::Barrier(report)) => Some(*report),
                _ => None,
            };
            barrier.on_report(now(), node, report);
        }
    }
}

/// Returns `None` unless this node is a member of a cluster.
pub(crate) fn view_of(state: &CoreState) -> Option<&View> {
    let view = state.core.replication.as_ref()?.coordinator().view()?;
    view.local.map(|_| &**view)
}

/// Serves [`Call::Barrier`].
pub(super) async fn serve(handle: &Handle, query: BarrierQuery) -> Result<CallReply, Error> {
    let is_synced = query.needs_sync && handle.sync_logs().await == Ok(true);
    let query = Arc::new(query);
    let report = move |state: &mut CoreState| {
        let (now, core) = (state.instant(), state.id);
        let Core { replication, shards, .. } = &mut state.core;
        Some(replication.as_mut()?.serve_barrier(now, shards, core, &query))
    };
    let cores: Option<Vec<_>> = handle.caller().on_all_cores(report).await?.into_iter().collect();
    let report = cores.into_iter().flatten().reduce(BarrierReport::combine).ok_or(NO_CLUSTER)?;
    Ok(CallReply::Barrier(Box::new(BarrierReport { is_synced, ..report })))
}
