//! RPCs between nodes other than replication, such as scanning keys, counting them, and checking
//! that a node has cleared its stores. They run between the control cores of the nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::model::{NodeId, Timestamp, Version};
use gridkv_cluster::quorum::ReplicaState;
use gridkv_cluster::state::Survey;
use gridkv_cluster::topology::Change;
use gridkv_cluster::topology::consensus::{Failure, ReplyTo};
use gridkv_cluster::wire::body;
use gridkv_cluster::wire::call::{Call, CallReply};
use gridkv_cluster::wire::frame::Kind;
use gridkv_cluster::wire::preamble::CONTROL;
use gridkv_cluster::{Instant, Token};
use gridkv_core::error::Error;
use gridkv_core::machine::Core;
use gridkv_core::reply_to::LinkId;
use gridkv_core::shard::Shard;
use gridkv_storage::KeyRange;

use super::backup;
use super::control::{Control, ControlContext};
use super::host::{self, PeerHost};
use super::link::Target;
use crate::api::handle::Handle;
use crate::api::scan::{ordered, step_local};
use crate::runtime::executor::Priority;
use crate::runtime::node::CONTROL_CORE;
use crate::runtime::node::Node;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of calls in flight, per direction.
const CALL_COUNT_MAX: usize = 1_024;
/// Maximum total size of the keys in one reply, in bytes.
const REPLY_BYTES_MAX: usize = 4 << 20;

type Caller = oneshot::Sender<Result<CallReply, Error>>;

/// An outgoing call that is waiting for its reply.
struct PendingCall {
    until: Instant,
    caller: Caller,
    /// The link on which the reply must arrive.
    link: LinkId,
}

/// The calls in flight.
#[derive(Default)]
pub(crate) struct Calls {
    waiting: BTreeMap<u64, PendingCall>,
    next: u64,
    /// Number of incoming calls being served.
    served_count: usize,
}

impl Control {
    /// Abandons calls that have timed out.
    pub(super) fn expire_calls(&mut self, now: Instant) {
        self.calls.waiting.retain(|_, waiting| waiting.until > now);
    }
}

/// Runs a call on a node, which may be this one.
pub(crate) async fn call(handle: &Handle, node: NodeId, call: Call) -> Result<CallReply, Error> {
    let cluster_state = handle.cluster_state().await?;
    if cluster_state.own == Some(node) {
        return Ok(serve(handle, call).await);
    }
    let Some(member) = cluster_state.topology.by_node(node) else {
        return Err(Error::Interrupted);
    };
    let address = member.address;
    let (sender, receiver) = oneshot::async_channel();
    let start = move |host: &mut PeerHost| {
        host.with_control(|control, context| {
            if control.calls.waiting.len() >= CALL_COUNT_MAX {
                return;
            }
            control.calls.next += 1;
            let id = control.calls.next;
            let target = Target { node: Some(node), address, shard: CONTROL };
            let link = context.links.dial(target);
            let until = context.now.at + CALL_TIMEOUT;
            control.calls.waiting.insert(id, PendingCall { until, caller: sender, link });
            context.links.push(link, Kind::Command, body::tagged(body::REQUEST, &call.encode(id)));
        });
    };
    handle.on_core(CONTROL_CORE, start).await?;
    receiver.await.map_err(|_| Error::Interrupted)?
}

/// Commits a topology change that removes all keys, then waits until every reachable member has
/// applied it.
pub(crate) async fn clear_cluster(handle: &Handle) -> Result<(), Error> {
    let (sender, receiver) = oneshot::async_channel();
    let start = move |host: &mut PeerHost| {
        let now = host.state().time();
        let version = host.parts().0.core.replication.as_mut()?.tick(now);
        let change = Change::Clear(version.timestamp.0, version.node.0);
        // The receiver may have been dropped.
        host.change_request(change, Box::new(move |result| drop(sender.send(result))));
        Some(version)
    };
    let version = handle.on_core(CONTROL_CORE, start).await?.ok_or(Error::Closed)?;
    let result = receiver.await.map_err(|_| Error::Interrupted)?;
    result.map_err(|failure| match failure {
        Failure::Refused(refusal) => Error::TopologyRefused { refusal },
        Failure::Unknown(refusal) => Error::TopologyUnknown { refusal },
    })?;
    let deadline = std::time::Instant::now() + CALL_TIMEOUT;
    let call = Call::HasCleared { timestamp: version.timestamp.0, node: version.node.0 };
    loop {
        let cluster_state = handle.cluster_state().await?;
        let mut are_cleared = true;
        for node in &cluster_state.alive {
            let response = self::call(handle, *node, call.clone()).await;
            are_cleared &= response == Ok(CallReply::Is(true));
        }
        if are_cleared {
            return Ok(());
        }
        if std::time::Instant::now() > deadline {
            return Err(Error::Interrupted);
        }
        futures_lite::future::yield_now().await;
    }
}

impl Control {
    /// Handles an incoming call or a reply.
    pub(super) fn on_call_frame(
        &mut self,
        context: &mut ControlContext<'_>,
        link: LinkId,
        bytes: &[u8],
    ) -> Result<(), &'static str> {
        let (tag, bytes) = bytes.split_first().ok_or("empty call frame")?;
        if *tag == body::REPLY {
            let (id, response) = CallReply::decode(bytes)?;
            if self.calls.waiting.get(&id).is_none_or(|waiting| waiting.link != link) {
                // The call has timed out, or was sent to another node.
                return Ok(());
            }
            if let Some(PendingCall { caller, .. }) = self.calls.waiting.remove(&id) {
                // The receiver may have been dropped.
                let _ = caller.send(Ok(response));
            }
            return Ok(());
        }
        let (id, call) = Call::decode(bytes)?;
        let refusal = if context.links.node_of(link).is_none() {
            Some("the calling node is not a member of this cluster")
        } else {
            (self.calls.served_count >= CALL_COUNT_MAX).then_some("too many calls in flight")
        };
        if let Some(reason) = refusal {
            let response = CallReply::Failed(reason.to_owned());
            context.links.push(
                link,
                Kind::Command,
                body::tagged(body::REPLY, &response.encode(id)),
            );
            return Ok(());
        }
        self.calls.served_count += 1;
        let handle = Handle::for_command(context.node);
        context.tasks.spawn_detached(Priority::Background, async move {
            let response = serve(&handle, call).await;
            let reply = move |host: &mut PeerHost| {
                host.with_control(|control, context| {
                    control.calls.served_count -= 1;
                    context.links.push(
                        link,
                        Kind::Command,
                        body::tagged(body::REPLY, &response.encode(id)),
                    );
                });
            };
            // Fails only when the core has stopped.
            let _ = handle.on_core(CONTROL_CORE, reply).await;
        });
        Ok(())
    }
}

/// Serves a call from this node's local data.
async fn serve(handle: &Handle, call: Call) -> CallReply {
    if matches!(call, Call::Scan { .. } | Call::Range { .. } | Call::Count) {
        let serves = |host: &mut PeerHost| {
            host.state()
                .core
                .replication
                .as_ref()
                .is_some_and(|it| it.replica_state() == ReplicaState::Serving)
        };
        match handle.on_all_cores(serves).await {
            Ok(serve) if serve.iter().all(|it| *it) => {}
            Ok(_) => return CallReply::NotServing,
            Err(error) => return CallReply::Failed(error.to_string()),
        }
    }
    let result = match call {
        Call::Snapshot { name, cut } => {
            Ok(backup::start_local_snapshot(handle, &name, Timestamp(cut)))
        }
        Call::SnapshotTaken(name) => Ok(backup::local_snapshot_outcome(handle, &name)),
        Call::Report => super::reports::report(handle).await.map(CallReply::Report),
        Call::Repair(id) => super::repair::repair_here(handle, id).await,
        // Sent by older nodes, which then show all keys to their clients.
        Call::KnowsClientFamily(_) => Ok(CallReply::Is(false)),
        Call::Count => key_count(handle).await.map(CallReply::Count),
        Call::HasCleared { timestamp, node } => {
            let version = Version { timestamp: Timestamp(timestamp), node: NodeId(node) };
            let has_cleared = move |host: &mut PeerHost| {
                let replication = host.state().core.replication.as_ref();
                replication.is_some_and(|replication| replication.has_cleared(version))
            };
            let cores = handle.on_all_cores(has_cleared).await;
            cores.map(|cores| CallReply::Is(cores.into_iter().all(|it| it)))
        }
        Call::Scan { from, to, budget } => {
            scan_tokens(handle, Token(from), Token(to), budget as usize).await
        }
        Call::Range { first, end, budget } => {
            let range = KeyRange { first, end };
            let found = ordered::step_local(handle, &range, budget as usize).await;
            found.map(|found| {
                found.map_or(CallReply::Unordered, |(keys, next)| CallReply::Range(keys, next))
            })
        }
    };
    result.unwrap_or_else(|error| CallReply::Failed(error.to_string()))
}

/// Returns the number of keys on this node. Zero is reported only once no crash can bring a key
/// back, because the caller then skips the flush.
async fn key_count(handle: &Handle) -> Result<u64, Error> {
    let count = handle.stats().await?.key_count;
    for core in (0..handle.node().layout.core_count).filter(|_| count == 0) {
        handle.on_shards(core, |shards| shards.iter_mut().for_each(Shard::hold_all)).await?;
    }
    Ok(count)
}

/// Returns this node's keys with tokens in `from..=to`, and the token at which to resume if the
/// budget or the reply size limit is reached first.
async fn scan_tokens(
    handle: &Handle,
    from: Token,
    to: Token,
    mut budget: usize,
) -> Result<CallReply, Error> {
    const STEP_SLOTS: usize = 2_048;
    let (mut next, mut keys, mut bytes) = (Some(from), Vec::new(), 0);
    while let Some(at) = next
        && at <= to
        && budget > 0
        && bytes < REPLY_BYTES_MAX
    {
        let slots = budget.min(STEP_SLOTS);
        let (found, after) = step_local(handle, at, slots, |_| true).await?;
        bytes += found.iter().map(Vec::len).sum::<usize>();
        keys.extend(found.into_iter().filter(|key| handle.token_of(key) <= to));
        next = after;
        budget -= slots;
    }
    let next = next.filter(|next| *next <= to).map(|next| next.0);
    Ok(CallReply::Keys(keys, next))
}

/// Makes all cores stop accepting writes and report if they hold any data.
pub(super) fn survey(node: &Arc<Node>, own: usize, via: ReplyTo) {
    let remaining_cores = Arc::new(std::sync::atomic::AtomicUsize::new(node.ports.len()));
    let is_empty = Arc::new(std::sync::atomic::AtomicBool::new(true));
    let latest = Arc::new(std::sync::atomic::AtomicU64::new(0));
    for port in &node.ports {
        let (remaining_cores, is_empty, node) =
            (Arc::clone(&remaining_cores), Arc::clone(&is_empty), Arc::clone(node));
        let latest = Arc::clone(&latest);
        let work = move |host: &mut PeerHost| {
            use std::sync::atomic::Ordering;
            let Core { replication: Some(replication), shards, .. } = &mut host.parts().0.core
            else {
                return;
            };
            let survey = replication.survey(shards);
            is_empty.fetch_and(survey.is_empty, Ordering::AcqRel);
            latest.fetch_max(survey.latest, Ordering::AcqRel);
            if remaining_cores.fetch_sub(1, Ordering::AcqRel) == 1 {
                let is_empty = is_empty.load(Ordering::Acquire);
                let survey = Survey { is_empty, latest: latest.load(Ordering::Acquire) };
                let message = host::message(move |host| host.surveyed(via, survey));
                // If the mailbox is full, the message is dropped and the proposer retries.
                let _ = node.ports[own].try_post(message);
            }
        };
        // As above.
        let _ = port.try_post(host::message(work));
    }
}
