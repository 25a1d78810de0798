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

use crate::api::handle::Handle;
use crate::backup::snapshot::start;
use crate::runtime::clock::wall_time;

/// Time within which the request must reach all members.
const REQUEST_WINDOW: Duration = Duration::from_millis(300);
/// Interval at which members are polled for completion.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time that a member waits per preceding member before it starts a scheduled snapshot itself.
const STAGGER_DELAY: Duration = Duration::from_secs(2);

/// Takes a snapshot with this name on all members, blocking until done. Returns one line per
/// member, with its name and snapshot directory. On failure, completed snapshots are kept.
pub(crate) fn snapshot_cluster(handle: &Handle, name: &str) -> Result<String, String> {
    if !handle.is_replicated() {
        return Err("this node is not part of a cluster; run `gridkv snapshot` without --cluster"
            .to_owned());
    }
    let state = require_all_alive(handle)?;
    start_on_all_members(handle, &state, name)?;
    let mut lines = String::new();
    for member in &state.topology.members {
        let path = loop {
            match call_member(handle, member, Call::SnapshotStatus(name.to_owned()))? {
                CallReply::Path(path) => break path,
                CallReply::Bool(false) => std::thread::sleep(POLL_INTERVAL),
                other => return Err(format!("unexpected reply from {}: {other:?}", member.name)),
            }
        };
        lines.push_str(&format!("{} {path}\n", member.name));
    }
    Ok(lines.trim_end().to_owned())
}

/// Starts a snapshot on all members, after giving each preceding member time to do so first.
/// Does nothing if `is_cancelled` becomes true in the meantime. Blocks. On failure, snapshots that
/// have already started continue.
pub(crate) fn start_staggered_snapshots(
    handle: &Handle,
    name: &dyn Fn() -> String,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<(), String> {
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
fn require_all_alive(handle: &Handle) -> Result<ClusterState, String> {
    let state = block_on(handle.cluster_state()).map_err(|error| error.to_string())?;
    let members = &state.topology.members;
    if let Some(member) = members.iter().find(|it| !state.alive.contains(&it.node())) {
        let problem = "is unreachable and may have writes that the other members are missing";
        return Err(format!("{} {problem}", member.name));
    }
    Ok(state)
}

/// Asks every member to start a snapshot at a common cut. Does not wait for completion.
fn start_on_all_members(handle: &Handle, state: &ClusterState, name: &str) -> Result<(), String> {
    let drift_max = handle.node().config.cluster.clock_drift_max;
    let cut = Timestamp::last_of(wall_time() + drift_max + REQUEST_WINDOW);
    for member in &state.topology.members {
        match call_member(handle, member, Call::Snapshot { name: name.to_owned(), cut: cut.0 })? {
            CallReply::Bool(true) => {}
            other => return Err(format!("unexpected reply from {}: {other:?}", member.name)),
        }
    }
    Ok(())
}

/// Calls a member and blocks until it replies. A failure reply becomes an error.
fn call_member(handle: &Handle, member: &Member, call: Call) -> Result<CallReply, String> {
    match block_on(super::calls::call(handle, member.node(), call)) {
        Ok(CallReply::Failed(reason)) => Err(format!("{}: {reason}", member.name)),
        result => result.map_err(|error| error.to_string()),
    }
}

/// Starts this node's part of a cluster-wide snapshot.
pub(super) fn start_local_snapshot(handle: &Handle, name: &str, cut: Timestamp) -> CallReply {
    match start(handle, Some(name), Some(cut)) {
        Ok(_) => CallReply::Bool(true),
        Err(error) => CallReply::Failed(error.to_string()),
    }
}

/// Returns the outcome of this node's part of a snapshot, or `Bool(false)` if there is none yet.
pub(super) fn local_snapshot_outcome(handle: &Handle, name: &str) -> CallReply {
    match handle.node().snapshots.part_result(name) {
        None => CallReply::Bool(false),
        Some(Ok(path)) => CallReply::Path(path),
        Some(Err(reason)) => CallReply::Failed(reason),
    }
}
