//! RPCs between nodes other than replication, such as scanning keys, counting them, and checking
//! that a node has cleared its stores. They run between the control cores of the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_lite::{FutureExt, future};
use gridkv_cluster::member::Input;
use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::model::{NodeId, Timestamp, Version};
use gridkv_cluster::quorum::{OpError, ReplicaState};
use gridkv_cluster::topology::consensus::{Failure, ReplyTo};
use gridkv_cluster::topology::{Change, Epoch, FlushScope, Refusal, Survey};
use gridkv_cluster::wire::call::{Call, CallReply, ClientCommand};
use gridkv_cluster::wire::frame::Kind;
use gridkv_cluster::wire::preamble::CONTROL;
use gridkv_cluster::{Instant, Token};
use gridkv_core::error::Error;
use gridkv_core::exec::job::Access;
use gridkv_core::machine::Core;
use gridkv_core::reply_to::LinkId;
use gridkv_core::scan::replicated::{CallBudget, pending_keys};
use gridkv_core::shard::{Shard, Store, View};
use gridkv_storage::{KeyOrder, KeyRange};

use super::backup;
use super::control::{self, Control, ControlContext};
use super::host::{self, PeerHost};
use super::link::Target;
use super::redis_view::leaders::Leaders;
use crate::api::census;
use crate::api::handle::Handle;
use crate::api::plugin::BoxFuture;
use crate::api::scan::{ordered, step_local};
use crate::backup::snapshot::settle::is_settled;
use crate::runtime::executor::{Priority, sleep};
use crate::runtime::node::{CONTROL_CORE, Node};
use crate::runtime::state::CoreState;

/// The silence after which a call fails, unless its node is responsive and its connection is open.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the remaining nodes are awaited once enough have replied.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(300);
/// The pause before work that has lacked a majority is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(2);
const NO_REPLY: Error = Error::Unknown { why: OpError::TimedOut { answered: 0, needed: 1 } };
/// Maximum number of calls in flight, per direction.
const CALL_COUNT_MAX: usize = 1_024;
/// Maximum total size of the keys in one reply, in bytes.
pub(super) const REPLY_BYTES_MAX: usize = 4 << 20;

/// Serves [`Call::Clients`]. The server, which owns the clients, provides it.
pub(crate) struct ClientService(pub(crate) fn(&Handle, ClientCommand) -> BoxFuture<'_, CallReply>);

/// An outgoing call that is waiting for its reply.
struct PendingCall {
    node: NodeId,
    /// When it was sent, or when its link last delivered part of a long frame.
    progress_at: Instant,
    received_bytes: u64,
    /// How long a responsive node may be silent.
    patience: Duration,
    /// Dropped to fail the call with [`NO_REPLY`].
    reply_to: oneshot::Sender<CallReply>,
    /// The link on which the reply must arrive.
    link: LinkId,
    /// True if its reply may be long. It then stays pending even if nobody waits for it.
    is_bulk: bool,
}

/// The calls in flight.
#[derive(Default)]
pub(crate) struct Calls {
    pending: BTreeMap<u64, PendingCall>,
    last_id: u64,
    /// Number of incoming calls being served.
    incoming_count: usize,
}

impl Calls {
    /// Returns true if `node` has yet to deliver a long reply for which nobody waits any more.
    fn is_lagging(&self, node: NodeId) -> bool {
        self.pending.values().any(|it| it.node == node && it.is_bulk && it.reply_to.is_closed())
    }
}

const fn is_bulk(call: &Call) -> bool {
    matches!(
        call,
        Call::Scan { .. } | Call::Export { .. } | Call::Range { .. } | Call::ReverseRange { .. }
    )
}

/// Returns the number of calls in flight from which `call` is rejected. Clients can start any number of
/// barriers, which must not crowd out the calls of the node itself.
const fn count_max(call: &Call) -> usize {
    if matches!(call, Call::Barrier(_)) { CALL_COUNT_MAX / 2 } else { CALL_COUNT_MAX }
}

/// Runs a call on a node, which may be this one. Fails with [`NO_REPLY`] if the node is
/// not a member, the call times out, or too many calls are in flight.
pub(crate) async fn call(handle: &Handle, node: NodeId, call: Call) -> Result<CallReply, Error> {
    let cluster_state = handle.caller().cluster_state().await?;
    if cluster_state.local == Some(node) {
        return Ok(serve(handle, call).await);
    }
    let address = cluster_state.topology.by_node(node).ok_or(NO_REPLY)?.address;
    let (sender, receiver) = oneshot::async_channel();
    let start = move |host: &mut PeerHost| {
        let patience = quorum_timeout(host).unwrap_or_default();
        host.with_control(|control, context| {
            if control.calls.pending.len() >= count_max(&call) {
                return;
            }
            control.calls.last_id += 1;
            let id = control.calls.last_id;
            let target = Target::member(node, address, CONTROL);
            let link = context.links.dial(target);
            let pending = PendingCall {
                node,
                progress_at: context.now.at,
                received_bytes: 0,
                patience,
                reply_to: sender,
                link,
                is_bulk: is_bulk(&call),
            };
            control.calls.pending.insert(id, pending);
            context.links.send_frame(link, Kind::Call, call.encode(id));
        });
    };
    handle.caller().on_core(CONTROL_CORE, start).await?;
    receiver.await.map_err(|_| NO_REPLY)
}

/// Returns `None` if this node is not a member.
fn quorum_timeout(host: &mut PeerHost) -> Option<Duration> {
    let replication = host.replication()?;
    replication.state()?.local.map(|_| replication.quorum_timeout())
}

/// Pauses after an attempt that has lacked a majority. Returns false instead if the quorum timeout
/// has passed since the first one.
pub(super) async fn await_retry(handle: &Handle, started_at: std::time::Instant) -> bool {
    let timeout = handle.caller().on_core(CONTROL_CORE, quorum_timeout).await.ok().flatten();
    Some(started_at.elapsed()) < timeout && pause(handle, RETRY_INTERVAL).await.is_ok()
}

/// Commits a topology change that removes the keys of `database`, or all keys. Returns its epoch.
async fn propose_flush(handle: &Handle, database: Option<Database>) -> Result<Epoch, Error> {
    let (sender, receiver) = oneshot::async_channel();
    let start = move |host: &mut PeerHost| {
        let now = host.state().time();
        let replication = host.parts().0.core.replication.as_mut().ok_or(Error::Closed)?;
        let version = replication.flush_version(now).map_err(|why| Error::NotApplied { why })?;
        host.propose(|tag| Input::ChangeRequest(tag, Change::flush(version, database)), sender);
        Ok::<_, Error>(())
    };
    handle.caller().on_core(CONTROL_CORE, start).await??;
    let result = receiver.await.map_err(|_| Error::Interrupted)?;
    result.map_err(|failure| match failure {
        Failure::Refused(refusal) => Error::TopologyRefused { refusal },
        Failure::Unknown(refusal) => Error::TopologyUnknown { refusal },
    })
}

/// Returns the version of the last flush up to the topology of `epoch`, or that of a later one.
async fn flush_version(handle: &Handle, epoch: Epoch) -> Result<Version, Error> {
    loop {
        let topology = handle.caller().cluster_state().await?.topology;
        if topology.epoch() >= epoch {
            return Ok(topology.flushes.latest());
        }
        pause(handle, FLUSH_POLL_INTERVAL).await?;
    }
}

/// Removes the keys of `database`, or all keys, then waits until every reachable member has done so. A
/// minority that is suspected or is late counts as unreachable. It waits for a majority as long as the
/// flush `is_wanted`.
pub(crate) async fn clear_cluster(
    handle: &Handle,
    database: Option<Database>,
    is_wanted: impl Fn() -> bool,
) -> Result<(), Error> {
    let started_at = std::time::Instant::now();
    let epoch = loop {
        match propose_flush(handle, database).await {
            Err(
                Error::TopologyRefused { refusal: Refusal::NoMajority | Refusal::Busy }
                | Error::NotApplied { why: OpError::ClocksUnheard | OpError::VersionsAhead },
            ) if await_retry(handle, started_at).await && is_wanted() => {}
            result => break result?,
        }
    };
    let committed_at = std::time::Instant::now();
    let version = flush_version(handle, epoch).await?;
    let call = Call::HasCleared { timestamp: version.timestamp.0, node: version.node.0 };
    let mut cleared = BTreeSet::new();
    loop {
        let state = handle.caller().cluster_state().await?;
        let needed = state.topology.members.len() / 2 + 1;
        let is_awaited = |node: &NodeId| cleared.len() < needed || !state.suspected.contains(node);
        let remaining = state.alive.difference(&cleared).copied().filter(is_awaited).collect();
        let on_reply = |node, reply| {
            cleared.extend((reply == CallReply::Bool(true)).then_some(node));
            true
        };
        gather(handle, remaining, &call, on_reply).await?;
        let is_late = committed_at.elapsed() > CALL_TIMEOUT;
        let is_excused =
            |node: &NodeId| cleared.len() >= needed && (is_late || state.suspected.contains(node));
        if state.alive.difference(&cleared).all(is_excused) {
            return Ok(());
        }
        if is_late && !await_retry(handle, committed_at).await {
            return Err(Error::Unknown {
                why: OpError::TimedOut { answered: cleared.len(), needed },
            });
        }
        pause(handle, FLUSH_POLL_INTERVAL).await?;
    }
}

impl PeerHost {
    /// Brings the slot map up to date, and announces this node's ports where that is due. Has no
    /// effect except on the control core of a cluster node.
    pub(crate) fn update_slot_map(&mut self) {
        let Some(replication) = self.control().and_then(|_| self.replication()) else { return };
        let Some(state) = replication.state() else { return };
        let topology = Arc::clone(&state.topology);
        let leaders = Leaders::new(state, replication.readable_nodes());
        self.with_control(|_, context| {
            let router = context.node.router();
            let is_draining = context.node.draining.load(Ordering::Acquire);
            for node in router.update(context.now.at, leaders, is_draining) {
                let Some(member) = topology.by_node(node) else { continue };
                let target = Target::member(node, member.address, CONTROL);
                let link = context.links.dial(target);
                // No pending call has the ID 0. The router retries on its own.
                let call = Call::Ports(Box::new(router.announcement())).encode(0);
                context.links.send_frame(link, Kind::Call, call);
            }
            context.links.flush(context.ring, context.now.wall);
        });
    }
}

impl Control {
    /// Abandons calls that have timed out. A reply that is arriving on a slow link is awaited, because
    /// a repetition would only queue behind it.
    pub(super) fn expire_calls(&mut self, context: &mut ControlContext<'_>) {
        let state = self.cluster_state.as_ref();
        self.calls.pending.retain(|_, call| {
            let link = context
                .links
                .get_mut(call.link)
                .filter(|it| it.is_open() && (call.is_bulk || !call.reply_to.is_closed()));
            if let Some(bytes) = link.as_ref().and_then(|it| it.position_in_frame())
                && std::mem::replace(&mut call.received_bytes, bytes) != bytes
            {
                call.progress_at = context.now.at;
            }
            let is_up = state.is_some_and(|it| {
                it.alive.contains(&call.node) && !it.suspected.contains(&call.node)
            });
            let silence = context.now.at.saturating_since(call.progress_at);
            silence < CALL_TIMEOUT || (is_up && link.is_some() && silence < call.patience)
        });
    }

    /// Handles an incoming call or a reply.
    pub(super) fn on_call_frame(
        &mut self,
        context: &mut ControlContext<'_>,
        link: LinkId,
        kind: Kind,
        bytes: &[u8],
    ) -> Result<(), &'static str> {
        if kind == Kind::CallReply {
            let (id, reply) = CallReply::decode(bytes)?;
            if let Some(node) = context.links.node_of(link)
                && let CallReply::Ports(sequence, announcement) = reply
            {
                context.node.router().on_announcement(node, *announcement, Some(sequence));
                return Ok(());
            }
            // Ignore the reply if the call has timed out, or was sent to another node.
            if self.calls.pending.get(&id).is_some_and(|call| call.link == link)
                && let Some(call) = self.calls.pending.remove(&id)
            {
                // The receiver may have been dropped.
                let _ = call.reply_to.send(reply);
            }
            return Ok(());
        }
        let (id, call) = Call::decode(bytes)?;
        let refusal = if context.links.node_of(link).is_none() {
            Some("the calling node is not a member of this cluster")
        } else {
            (self.calls.incoming_count >= count_max(&call)).then_some("too many calls in flight")
        };
        if let Some(reason) = refusal {
            send_reply(context, link, id, &CallReply::Failed(reason.to_owned()));
            return Ok(());
        }
        if let Some(node) = context.links.node_of(link)
            && let Call::Ports(announcement) = &call
        {
            context.node.router().on_announcement(node, (**announcement).clone(), None);
        }
        self.calls.incoming_count += 1;
        let handle = Handle::for_command(context.node);
        let is_urgent = matches!(call, Call::Barrier(_));
        let priority = if is_urgent { Priority::Client } else { Priority::Background };
        context.tasks.spawn_detached(priority, async move {
            let reply = serve(&handle, call).await;
            let finish = move |host: &mut PeerHost| {
                host.with_control(|control, context| {
                    control.calls.incoming_count -= 1;
                    send_reply(context, link, id, &reply);
                });
            };
            // Fails only when the core has stopped.
            let _ = handle.caller().on_core(CONTROL_CORE, finish).await;
        });
        Ok(())
    }
}

fn send_reply(context: &mut ControlContext<'_>, link: LinkId, id: u64, reply: &CallReply) {
    context.links.send_frame(link, Kind::CallReply, reply.encode(id));
}

/// Serves a call from this node's local data.
async fn serve(handle: &Handle, call: Call) -> CallReply {
    let mut pending = Vec::new();
    if call.reads_stores() {
        let call = call.clone();
        let list_pending = move |host: &mut PeerHost| {
            let serving = host.replication().filter(|it| match call {
                Call::Count => it.replica_state() == ReplicaState::Serving,
                _ => it.can_scan(host.state().time()),
            });
            serving.map(|it| pending_keys(&call, it.pending_records()))
        };
        match handle.caller().on_all_cores(list_pending).await {
            Ok(cores) if cores.contains(&None) => return CallReply::NotServing,
            Ok(cores) => pending.extend(cores.into_iter().flatten().flatten()),
            Err(error) => return CallReply::Failed(error.to_string()),
        }
    }
    let result = match call {
        Call::Snapshot { name, cut } => {
            Ok(backup::start_local_snapshot(handle, &name, Timestamp(cut)))
        }
        Call::SnapshotStatus(name) => Ok(backup::local_snapshot_outcome(handle, &name)),
        Call::IsSettled(age_ms) => {
            is_settled(handle.caller(), Duration::from_millis(age_ms.into()))
                .await
                .map(CallReply::Bool)
        }
        Call::Report => super::status::reports::local_report(handle).await.map(CallReply::Report),
        Call::Usage => {
            super::status::usage::local_usage(handle).await.map(|it| CallReply::Usage(it.into()))
        }
        Call::Barrier(query) => super::barrier::serve(handle, *query).await,
        Call::Repair(id) => super::repair::repair_local(handle, id).await,
        Call::Ports(received) => {
            Ok(CallReply::Ports(received.sequence, Box::new(handle.node().router().announcement())))
        }
        Call::Count => key_count(handle).await,
        Call::Evictions => evictions(handle).await,
        Call::Export { from, to, budget } => {
            let step = super::export::step_stored(
                handle,
                Token(from)..=Token(to),
                budget as usize,
                pending,
            );
            step.await.map(|(keys, next)| CallReply::Exported(keys, next.map(|it| it.0)))
        }
        Call::Clients(command) => Ok(serve_clients(handle, *command).await),
        Call::KillScripts => kill_scripts(handle).await.map(CallReply::Bool),
        Call::Catalog(delta) => Ok(super::catalog::on_delta(handle, *delta)
            .await
            .map_or_else(|error| CallReply::Failed(error.to_string()), CallReply::Catalog)),
        Call::HasCleared { timestamp, node } => {
            has_flushed(handle, Version { timestamp: Timestamp(timestamp), node: NodeId(node) })
                .await
        }
        Call::Scan { from, to, budget } => {
            scan_tokens(handle, Token(from), Token(to), budget as usize, pending).await
        }
        Call::Range { first, end, budget } => {
            scan_keys(handle, KeyRange { first, end }, KeyOrder::Ascending, budget, pending).await
        }
        Call::ReverseRange { first, end, budget } => {
            scan_keys(handle, KeyRange { first, end }, KeyOrder::Descending, budget, pending).await
        }
    };
    result.unwrap_or_else(|error| CallReply::Failed(error.to_string()))
}

/// Replies whether this node has applied the flushes up to `version`, and has the space for new keys.
async fn has_flushed(handle: &Handle, version: Version) -> Result<CallReply, Error> {
    let has_flushed = move |host: &mut PeerHost| {
        host.replication().is_some_and(|it| it.has_flushed(version))
            && !host.state().core.shards.iter().any(Shard::needs_flushed_space)
    };
    let cores = handle.caller().on_all_cores(has_flushed).await?;
    Ok(CallReply::Bool(!cores.contains(&false)))
}

/// Stops the scripts of this node that have reached `script_kill_threshold`. Returns false if there are none.
pub(crate) async fn kill_scripts(handle: &Handle) -> Result<bool, Error> {
    let kill =
        |state: &mut CoreState| state.node.long_scripts.kill(state.settings.script_kill_threshold);
    handle.caller().on_core(CONTROL_CORE, kill).await
}

async fn serve_clients(handle: &Handle, command: ClientCommand) -> CallReply {
    let ClientService(serve) = handle.node().extension().expect("the plugin serves clients");
    serve(handle, command).await
}

async fn scan_keys(
    handle: &Handle,
    range: KeyRange,
    order: KeyOrder,
    budget: u32,
    pending: Vec<Vec<u8>>,
) -> Result<CallReply, Error> {
    let step = ordered::step_local(handle, &range, order, budget as usize).await?;
    Ok(step.map_or(CallReply::Unordered, |(keys, next)| CallReply::Range(keys, next, pending)))
}

/// Serves [`Call::Evictions`].
pub(crate) async fn evictions(handle: &Handle) -> Result<CallReply, Error> {
    let read = |shard: &mut View| (shard.stats().evicted_count, shard.store().shard.is_evicting());
    let shards = handle.on_all_shards(Access::Local, read).await?;
    let (count, is_active) = (shards.iter().map(|it| it.0).sum(), shards.iter().any(|it| it.1));
    Ok(CallReply::Evictions { run_id: handle.node().run_id.clone(), count, is_active })
}

/// The reply to [`Call::Count`] from a node that has other records, but no keys in database 0.
pub(super) const ONLY_HIDDEN_RECORDS: CallReply = CallReply::Bool(true);

/// Returns the number of keys of database 0 on this node. Zero is reported only once no crash can
/// bring a key of any database back, because the caller then skips the flush.
async fn key_count(handle: &Handle) -> Result<CallReply, Error> {
    let has_pending = |host: &mut PeerHost| {
        host.replication().is_some_and(|it| it.pending_records().next().is_some())
    };
    let has_pending = handle.caller().on_all_cores(has_pending).await?.contains(&true);
    let stats = handle.stats().await?;
    if stats.key_count == 0 {
        if stats.hidden_count > 0 || has_pending {
            return Ok(ONLY_HIDDEN_RECORDS);
        }
        for core in 0..handle.node().layout.core_count {
            handle
                .caller()
                .on_shards(core, |shards| shards.stores().for_each(Store::sync_and_hold))
                .await?;
        }
        return Ok(CallReply::Count(0));
    }
    let is_cheap = stats.key_count <= census::CHEAP_COUNT_MAX;
    let shards =
        if is_cheap { census::current(handle).await? } else { census::recent(handle).await? };
    if shards.iter().any(|it| !it.is_divided) {
        // The count continues in the background. The caller uses other members, or asks again.
        return Ok(CallReply::NotServing);
    }
    let count = shards.iter().map(|it| it.databases[0].key_count).sum();
    Ok(if count == 0 { ONLY_HIDDEN_RECORDS } else { CallReply::Count(count) })
}

/// Returns this node's keys with tokens in `from..=to`, and the token at which to resume if the
/// budget or the reply size limit is reached first.
async fn scan_tokens(
    handle: &Handle,
    from: Token,
    to: Token,
    budget: usize,
    pending: Vec<Vec<u8>>,
) -> Result<CallReply, Error> {
    let (mut next, mut keys, mut bytes) = (Some(from), Vec::new(), 0);
    let (mut budget, started_at) = (CallBudget::new(budget), std::time::Instant::now());
    while let Some(cursor) = next
        && cursor <= to
        && let Some(step_budget) = budget.next_step()
        && bytes < REPLY_BYTES_MAX
    {
        let (found, resume_at) = step_local(handle, cursor, step_budget, |_| true).await?;
        budget.on_step(found.len(), started_at.elapsed());
        bytes += found.iter().map(Vec::len).sum::<usize>();
        keys.extend(found.into_iter().filter(|key| handle.token_of(key) <= to));
        next = resume_at;
    }
    let next = next.filter(|next| *next <= to).map(|next| next.0);
    Ok(CallReply::Keys(keys, next, pending))
}

/// The combined survey of the cores that have reported so far.
struct PendingSurvey {
    remaining_cores: AtomicUsize,
    is_empty: AtomicBool,
    latest: AtomicU64,
}

/// Makes all cores stop accepting writes and report if they hold any data. If a mailbox is full,
/// the survey never completes and the proposer retries.
pub(super) fn survey_cores(node: &Node, reply_to: ReplyTo, scope: FlushScope) {
    let pending = Arc::new(PendingSurvey {
        remaining_cores: AtomicUsize::new(node.ports.len()),
        is_empty: AtomicBool::new(true),
        latest: AtomicU64::new(0),
    });
    for port in &node.ports {
        let pending = Arc::clone(&pending);
        let _ = port.try_post(host::message(move |host| {
            let Core { replication, shards, .. } = &mut host.parts().0.core;
            let Some(replication) = replication else { return };
            let local = replication.survey(shards, scope);
            pending.is_empty.fetch_and(local.is_empty, Ordering::AcqRel);
            pending.latest.fetch_max(local.latest, Ordering::AcqRel);
            if pending.remaining_cores.fetch_sub(1, Ordering::AcqRel) == 1 {
                let is_empty = pending.is_empty.load(Ordering::Acquire);
                let total = Survey { is_empty, latest: pending.latest.load(Ordering::Acquire) };
                control::try_notify(&host.state().node, Input::Surveyed(reply_to, total));
            }
        }));
    }
}

/// Calls `nodes` concurrently. `on_reply` gets each reply, and returns true once it has enough.
/// Suspected and unreachable nodes are called only if the others do not suffice. So is, for a long reply, one that
/// still owes an earlier one, because they would pile up on its link. Nodes that time out are skipped.
pub(super) async fn gather(
    handle: &Handle,
    nodes: Vec<NodeId>,
    call: &Call,
    mut on_reply: impl FnMut(NodeId, CallReply) -> bool,
) -> Result<(), Error> {
    let is_bulk = is_bulk(call);
    let partition = move |host: &mut PeerHost| -> (Vec<_>, Vec<_>) {
        let is_responsive = |node| host.replication().is_none_or(|it| it.is_responsive(node));
        let is_lagging =
            |node| is_bulk && host.control().is_some_and(|it| it.calls.is_lagging(node));
        nodes.into_iter().partition(|node| is_responsive(*node) && !is_lagging(*node))
    };
    let groups = handle.caller().on_core(CONTROL_CORE, partition).await?;
    let mut has_enough = false;
    for group in <[_; 2]>::from(groups) {
        let start = |node| (node, Box::pin(self::call(handle, node, call.clone())));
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
