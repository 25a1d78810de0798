//! Cluster-wide snapshots with a common cut.
//!
//! ```text
//!   every member:  pin files --> wait until all clocks pass the cut --> roll WAL, link files
//! ```
//!
//! The cut is far enough in the future that no member has issued a later version when its files are
//! pinned. A write acknowledged before the snapshot is on a write quorum of its slot's replicas. The
//! snapshot therefore needs only enough parts to intersect every write quorum, and `gridkv restore`
//! merges them into one directory.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::topology::Member;
use gridkv_cluster::wire::call::{Call, CallReply};
use gridkv_cluster::{NodeId, Slot, Timestamp};
use gridkv_core::error::Error;

use super::calls::call;
use crate::api::handle::Handle;
use crate::backup::snapshot::Snapshots;
use crate::backup::snapshot::settle::{ClusterCut, wait_until_settled};
use crate::backup::snapshot::{SnapshotError, start};
use crate::clock::wall_time;
use crate::runtime::caller::Caller;

/// Time within which the request must reach all members.
const REQUEST_WINDOW: Duration = Duration::from_millis(300);
/// Interval at which members are polled for completion.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time that a member waits per preceding member before it starts a scheduled snapshot itself.
const STAGGER_DELAY: Duration = Duration::from_secs(2);
/// How long members beyond a quorum are given to settle, and to complete their parts.
const SETTLE_GRACE: Duration = Duration::from_secs(1);
const PART_GRACE: Duration = Duration::from_secs(10);

type Result<T> = std::result::Result<T, ClusterSnapshotError>;

/// The reason why a cluster-wide snapshot failed. Parts that have started continue, and are kept.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClusterSnapshotError {
    #[error("this node is not part of a cluster; run `gridkv snapshot` without --cluster")]
    Standalone,
    #[error("some slots have no quorum {0}")]
    NoQuorum(String),
    #[error(transparent)]
    Engine(#[from] Error),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

/// The state of one member's part of a snapshot.
#[derive(PartialEq, Eq)]
enum Part {
    Pending,
    /// Holds the snapshot's directory on the member.
    Complete(String),
    /// Holds the reason.
    Missing(String),
}

impl Part {
    /// Converts a member's reply, which is `pending` while its part is in progress.
    fn from_reply(reply: std::result::Result<CallReply, Error>, pending: &CallReply) -> Self {
        match reply {
            Ok(reply) if reply == *pending => Self::Pending,
            Ok(CallReply::Path(path)) => Self::Complete(path),
            Ok(CallReply::Failed(reason)) => Self::Missing(reason),
            Ok(reply) => Self::Missing(format!("unexpected reply {reply:?}")),
            Err(_) => Self::unreachable(),
        }
    }

    fn unreachable() -> Self {
        Self::Missing("it is unreachable".to_owned())
    }

    fn describe(&self, Member { name, .. }: &Member) -> String {
        match self {
            Self::Pending => format!("without {name}: its part is still in progress"),
            Self::Complete(path) => format!("{name} {path}"),
            Self::Missing(reason) => format!("without {name}: {reason}"),
        }
    }
}

/// A cluster-wide snapshot, as seen by the node that requests it. All methods block.
struct ClusterSnapshot<'a> {
    handle: &'a Handle,
    state: ClusterState,
    /// In the order of the topology's members.
    parts: Vec<Part>,
}

impl<'a> ClusterSnapshot<'a> {
    /// Asks the live members to start a snapshot at a common cut. Does not wait for completion.
    fn start(handle: &'a Handle, name: &str) -> Result<Self> {
        let state = block_on(handle.caller().cluster_state())?;
        let part = |it: &Member| {
            if state.alive.contains(&it.node()) { Part::Pending } else { Part::unreachable() }
        };
        let mut snapshot =
            Self { handle, parts: state.topology.members.iter().map(part).collect(), state };
        snapshot.check_quorum()?;
        // Otherwise a write after the cut could supersede an acknowledged batch before it is logged.
        wait_until_settled(handle.caller(), are_members_settled).ok_or(SnapshotError::Unsettled)?;
        let drift_max = handle.node().config.cluster.clock_drift_max;
        let cut = Timestamp::last_of(wall_time() + drift_max + REQUEST_WINDOW);
        let request = Call::Snapshot { name: name.to_owned(), cut: cut.0 };
        snapshot.advance(&request, &CallReply::SNAPSHOT_STARTED)?;
        Ok(snapshot)
    }

    fn members(&self) -> impl Iterator<Item = (&Member, &Part)> {
        self.state.topology.members.iter().zip(&self.parts)
    }

    fn nodes(&self, filter: impl Fn(&Part) -> bool) -> BTreeSet<NodeId> {
        self.members().filter(|(_, part)| filter(part)).map(|(it, _)| it.node()).collect()
    }

    /// Fails if too many parts are missing.
    fn check_quorum(&self) -> Result<()> {
        let is_missing = |part: &Part| matches!(part, Part::Missing(_));
        if has_quorum(self.handle, &self.state, &self.nodes(|it| !is_missing(it))) {
            return Ok(());
        }
        let missing = self.members().filter(|(_, part)| is_missing(part));
        let reasons: Vec<_> = missing.map(|(member, part)| part.describe(member)).collect();
        Err(ClusterSnapshotError::NoQuorum(reasons.join("; ")))
    }

    /// Updates the pending parts from the replies of their members to `request`.
    fn advance(&mut self, request: &Call, pending: &CallReply) -> Result<()> {
        let mut replies = call_all(self.handle, &self.nodes(|it| *it == Part::Pending), request);
        for (member, part) in self.state.topology.members.iter().zip(&mut self.parts) {
            if let Some(reply) = replies.remove(&member.node()) {
                *part = Part::from_reply(reply, pending);
            }
        }
        self.check_quorum()
    }
}

/// Takes a snapshot with this name, blocking until done. Returns a line for each member, which is
/// either `NAME DIRECTORY` or `without NAME: REASON`.
pub(crate) fn snapshot_cluster(handle: &Handle, name: &str) -> Result<Vec<String>> {
    if !handle.is_replicated() {
        return Err(ClusterSnapshotError::Standalone);
    }
    let mut snapshot = ClusterSnapshot::start(handle, name)?;
    let mut deadline = None;
    while snapshot.parts.contains(&Part::Pending) && deadline.is_none_or(|at| Instant::now() < at) {
        std::thread::sleep(POLL_INTERVAL);
        snapshot.advance(&Call::SnapshotStatus(name.to_owned()), &CallReply::SNAPSHOT_PENDING)?;
        let complete = snapshot.nodes(|it| matches!(it, Part::Complete(_)));
        if deadline.is_none() && has_quorum(handle, &snapshot.state, &complete) {
            deadline = Some(Instant::now() + PART_GRACE);
        }
    }
    Ok(snapshot.members().map(|(member, part)| part.describe(member)).collect())
}

/// Starts a snapshot on the live members, after giving each preceding member time to do so first.
/// Does nothing if `is_cancelled` becomes true in the meantime. Blocks.
pub(crate) fn start_staggered_snapshots(
    handle: &Handle,
    name: &dyn Fn() -> String,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<()> {
    let state = block_on(handle.caller().cluster_state())?;
    let members = state.topology.members.iter().filter(|it| state.alive.contains(&it.node()));
    let preceding = members.take_while(|it| Some(it.node()) != state.local);
    let start_at = preceding.fold(Instant::now(), |at, _| at + STAGGER_DELAY);
    while Instant::now() < start_at && !is_cancelled() {
        std::thread::sleep(POLL_INTERVAL);
    }
    if is_cancelled() {
        return Ok(());
    }
    ClusterSnapshot::start(handle, &name()).map(drop)
}

/// Returns true if these members hold every write that was acknowledged at quorum.
fn has_quorum(handle: &Handle, state: &ClusterState, nodes: &BTreeSet<NodeId>) -> bool {
    let quorums = handle.node().config.cluster.quorums();
    Slot::all().all(|slot| {
        let replicas = state.placement.replica_set(slot.first());
        let count = replicas.current().iter().filter(|it| nodes.contains(it)).count();
        count >= quorums.backup_size(replicas.current().len())
    })
}

/// Calls members concurrently, so that an unreachable one does not delay the requests of the others.
fn call_all(
    handle: &Handle,
    nodes: &BTreeSet<NodeId>,
    request: &Call,
) -> BTreeMap<NodeId, std::result::Result<CallReply, Error>> {
    let start = |node: &NodeId| (*node, Box::pin(call(handle, *node, request.clone())));
    let (mut pending, mut replies) = (nodes.iter().map(start).collect::<Vec<_>>(), BTreeMap::new());
    block_on(std::future::poll_fn(|context| {
        pending.retain_mut(|(node, call)| {
            call.as_mut().poll(context).map(|it| replies.insert(*node, it)).is_pending()
        });
        if pending.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    }));
    replies
}

fn are_members_settled(caller: &Caller, since: Instant) -> bool {
    let handle = &Handle::new(caller.clone());
    let Ok(state) = block_on(handle.caller().cluster_state()) else { return false };
    let age_ms = since.elapsed().as_millis().try_into().unwrap_or(u32::MAX);
    let mut replies = call_all(handle, &state.alive, &Call::IsSettled(age_ms));
    replies.retain(|_, reply| *reply == Ok(CallReply::Bool(true)));
    let settled: BTreeSet<_> = replies.into_keys().collect();
    (settled == state.alive || since.elapsed() > SETTLE_GRACE)
        && state.local.is_some_and(|it| settled.contains(&it))
        && has_quorum(handle, &state, &settled)
}

/// Starts this node's part of a cluster-wide snapshot.
pub(super) fn start_local_snapshot(handle: &Handle, name: &str, cut: Timestamp) -> CallReply {
    match start(handle.caller(), Some(name), Some(ClusterCut { cut, are_members_settled })) {
        Ok(_) => CallReply::SNAPSHOT_STARTED,
        Err(error) => CallReply::Failed(error.to_string()),
    }
}

/// Returns the status of this node's part of a snapshot.
pub(super) fn local_snapshot_outcome(handle: &Handle, name: &str) -> CallReply {
    match Snapshots::of(handle.node()).part_result(name) {
        None => CallReply::SNAPSHOT_PENDING,
        Some(Ok(path)) => CallReply::Path(path),
        Some(Err(reason)) => CallReply::Failed(reason),
    }
}
