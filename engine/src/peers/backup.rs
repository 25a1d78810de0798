//! Cluster-wide snapshots with a common cut.
//!
//! ```text
//!   every member:  pin files --> wait until all clocks pass the cut --> roll WAL, link files
//! ```
//!
//! The cut is far enough in the future that no member has issued a later version when its files are
//! pinned. A write acknowledged before the snapshot is in the snapshots of a write quorum of
//! members. The union of all snapshots therefore contains it, and `gridkv restore` merges them into
//! one directory.

use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use gridkv_cluster::Timestamp;
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::topology::Member;
use gridkv_cluster::wire::call::{Call, CallReply};
use gridkv_core::error::Error;

use super::calls::call;
use crate::api::handle::Handle;
use crate::backup::settle::{ClusterCut, wait_until_settled};
use crate::backup::snapshot::{SnapshotError, start};
use crate::runtime::clock::wall_time;

/// Time within which the request must reach all members.
const REQUEST_WINDOW: Duration = Duration::from_millis(300);
/// Interval at which members are polled for completion.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time that a member waits per preceding member before it starts a scheduled snapshot itself.
const STAGGER_DELAY: Duration = Duration::from_secs(2);

type Result<T> = std::result::Result<T, ClusterSnapshotError>;

/// The reason why a cluster-wide snapshot failed. Parts that have started continue, and are kept.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClusterSnapshotError {
    #[error("this node is not part of a cluster; run `gridkv snapshot` without --cluster")]
    Standalone,
    #[error("{member} is unreachable and may have writes that the other members are missing")]
    Unreachable { member: String },
    #[error("{member}: {reason}")]
    Failed { member: String, reason: String },
    #[error("unexpected reply from {member}: {reply:?}")]
    UnexpectedReply { member: String, reply: CallReply },
    #[error(transparent)]
    Engine(#[from] Error),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

impl ClusterSnapshotError {
    /// Converts a reply that does not indicate success.
    fn from_reply(member: &Member, reply: CallReply) -> Self {
        let member = member.name.clone();
        match reply {
            CallReply::Failed(reason) => Self::Failed { member, reason },
            reply => Self::UnexpectedReply { member, reply },
        }
    }
}

/// One member's completed part of a snapshot.
pub(crate) struct MemberSnapshot {
    pub(crate) member: String,
    /// The snapshot's directory on that member.
    pub(crate) path: String,
}

/// Takes a snapshot with this name on all members, blocking until done.
pub(crate) fn snapshot_cluster(handle: &Handle, name: &str) -> Result<Vec<MemberSnapshot>> {
    if !handle.is_replicated() {
        return Err(ClusterSnapshotError::Standalone);
    }
    let state = require_all_alive(handle)?;
    start_on_all_members(handle, &state, name)?;
    state.topology.members.iter().map(|member| wait_for_member(handle, member, name)).collect()
}

/// Starts a snapshot on all members, after giving each preceding member time to do so first.
/// Does nothing if `is_cancelled` becomes true in the meantime. Blocks.
pub(crate) fn start_staggered_snapshots(
    handle: &Handle,
    name: &dyn Fn() -> String,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<()> {
    let state = require_all_alive(handle)?;
    let members = state.topology.members.iter();
    let preceding = members.take_while(|it| Some(it.node()) != state.local);
    let start_at = preceding.fold(Instant::now(), |at, _| at + STAGGER_DELAY);
    while Instant::now() < start_at && !is_cancelled() {
        std::thread::sleep(POLL_INTERVAL);
    }
    if is_cancelled() {
        return Ok(());
    }
    start_on_all_members(handle, &require_all_alive(handle)?, &name())
}

/// Returns the cluster state, or an error if a member is unreachable.
fn require_all_alive(handle: &Handle) -> Result<ClusterState> {
    let state = block_on(handle.cluster_state())?;
    let members = &state.topology.members;
    if let Some(member) = members.iter().find(|it| !state.alive.contains(&it.node())) {
        return Err(ClusterSnapshotError::Unreachable { member: member.name.clone() });
    }
    Ok(state)
}

/// Asks every member to start a snapshot at a common cut. Does not wait for completion.
fn start_on_all_members(handle: &Handle, state: &ClusterState, name: &str) -> Result<()> {
    // Otherwise a write after the cut could supersede an acknowledged batch before it is logged.
    wait_until_settled(handle, are_members_settled).ok_or(SnapshotError::Unsettled)?;
    let drift_max = handle.node().config.cluster.clock_drift_max;
    let cut = Timestamp::last_of(wall_time() + drift_max + REQUEST_WINDOW);
    for member in &state.topology.members {
        let request = Call::Snapshot { name: name.to_owned(), cut: cut.0 };
        match block_on(call(handle, member.node(), request))? {
            CallReply::SNAPSHOT_STARTED => {}
            reply => return Err(ClusterSnapshotError::from_reply(member, reply)),
        }
    }
    Ok(())
}

fn are_members_settled(handle: &Handle, since: Instant) -> bool {
    let is_settled = |member: &Member| {
        let age_ms = since.elapsed().as_millis().try_into().unwrap_or(u32::MAX);
        block_on(call(handle, member.node(), Call::IsSettled(age_ms))) == Ok(CallReply::Bool(true))
    };
    block_on(handle.cluster_state())
        .is_ok_and(|state| state.topology.members.iter().all(is_settled))
}

/// Polls a member until its part of the snapshot is complete.
fn wait_for_member(handle: &Handle, member: &Member, name: &str) -> Result<MemberSnapshot> {
    loop {
        match block_on(call(handle, member.node(), Call::SnapshotStatus(name.to_owned())))? {
            CallReply::Path(path) => {
                return Ok(MemberSnapshot { member: member.name.clone(), path });
            }
            CallReply::SNAPSHOT_PENDING => std::thread::sleep(POLL_INTERVAL),
            reply => return Err(ClusterSnapshotError::from_reply(member, reply)),
        }
    }
}

/// Starts this node's part of a cluster-wide snapshot.
pub(super) fn start_local_snapshot(handle: &Handle, name: &str, cut: Timestamp) -> CallReply {
    match start(handle, Some(name), Some(ClusterCut { cut, are_members_settled })) {
        Ok(_) => CallReply::SNAPSHOT_STARTED,
        Err(error) => CallReply::Failed(error.to_string()),
    }
}

/// Returns the status of this node's part of a snapshot.
pub(super) fn local_snapshot_outcome(handle: &Handle, name: &str) -> CallReply {
    match handle.node().snapshots.part_result(name) {
        None => CallReply::SNAPSHOT_PENDING,
        Some(Ok(path)) => CallReply::Path(path),
        Some(Err(reason)) => CallReply::Failed(reason),
    }
}
