//! Sends one call to several nodes concurrently, so that a frozen node delays no other reply.

use std::collections::BTreeMap;
use std::task::Poll;
use std::time::Duration;

use futures_lite::{FutureExt, future};
use gridkv_cluster::NodeId;
use gridkv_cluster::wire::call::{Call, CallReply};
use gridkv_core::error::Error;

use super::calls;
use crate::api::handle::Handle;
use crate::runtime::executor::sleep;

/// How long the remaining nodes are awaited once enough have replied.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(300);

/// Calls `nodes`, and passes each reply to `on_reply`, which returns true once it has enough.
/// Suspected nodes are called only if the others do not suffice. Nodes that time out are skipped.
pub(super) async fn gather(
    handle: &Handle,
    nodes: Vec<NodeId>,
    call: &Call,
    mut on_reply: impl FnMut(NodeId, CallReply) -> bool,
) -> Result<(), Error> {
    let suspected = handle.cluster_state().await?.suspected;
    let groups: (Vec<_>, Vec<_>) = nodes.into_iter().partition(|it| !suspected.contains(it));
    let mut has_enough = false;
    for group in <[_; 2]>::from(groups) {
        let start = |node| (node, Box::pin(calls::call(handle, node, call.clone())));
        let mut pending: BTreeMap<_, _> = group.into_iter().map(start).collect();
        let mut timeout = Box::pin(pause(handle, STRAGGLER_TIMEOUT));
        while !pending.is_empty() {
            let next = future::poll_fn(|context| {
                for (node, reply) in &mut pending {
                    if let Poll::Ready(reply) = reply.poll(context) {
                        return Poll::Ready(Some((*node, reply)));
                    }
                }
                if has_enough { timeout.poll(context).map(|_| None) } else { Poll::Pending }
            });
            let Some((node, reply)) = next.await else { break };
            pending.remove(&node);
            match reply {
                Ok(reply) => has_enough = on_reply(node, reply),
                Err(Error::Unknown { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        if has_enough {
            break;
        }
    }
    Ok(())
}

/// Waits on a core's timer, which works with any executor.
pub(super) async fn pause(handle: &Handle, duration: Duration) -> Result<(), Error> {
    handle.spawn_on([], move |_| sleep(duration)).await?.await
}
