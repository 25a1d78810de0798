//! One snapshot of all members, with a common cut.
//!
//! ```text
//!   all members  pin ---> wait until every clock has passed the cut ---> roll, link ---> their directories
//! ```
//!
//! The cut lies so far ahead that no member has given out a version beyond it when its files are pinned. Writes
//! that were acknowledged before are in the snapshots of as many members as a write waits for. So all snapshots
//! together have them, and `gridkv restore` makes a directory of these.

use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use gridkv_cluster::Timestamp;
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::wire::call::{Call, CallAnswer};
use gridkv_core::error::Error;

use crate::api::handle::Handle;
use crate::backup::snapshot::start;
use crate::runtime::clock::wall_time;

/// Time within which all members must be asked.
const ASKED_WITHIN: Duration = Duration::from_millis(300);
/// Interval at which members are asked whether they are done.
const LOOK: Duration = Duration::from_millis(50);
/// Time that a member leaves each one before it to begin a scheduled snapshot.
const TURN: Duration = Duration::from_secs(2);

/// Makes all members take a snapshot with this name. Blocks. Returns a line for each member, with its
/// name and its directory.
///
/// # Errors
///
/// The problem, in one line. Snapshots that other members have taken stay.
pub(crate) fn snapshot_cluster(handle: &Handle, name: &str) -> Result<String, String> {
    if !handle.is_replicated() {
        return Err("this node is in no cluster: `gridkv snapshot` without --cluster".to_owned());
    }
    let cluster_state = all_alive(handle)?;
    begin_snapshots(handle, &cluster_state, name)?;
    let members = &cluster_state.topology.members;
    let mut lines = String::new();
    for member in members {
        let path = loop {
            let call = Call::SnapshotTaken(name.to_owned());
            match block_on(super::calls::call(handle, member.node(), call)).map_err(failed)? {
                CallAnswer::Path(path) => break path,
                CallAnswer::Is(false) => std::thread::sleep(LOOK),
                CallAnswer::Failed(why) => return Err(format!("{}: {why}", member.name)),
                other => return Err(format!("{} has answered {other:?}", member.name)),
            }
        };
        lines.push_str(&format!("{} {path}\n", member.name));
    }
    Ok(lines.trim_end().to_owned())
}

/// Makes all members begin a snapshot, after the members before this one have had time to do so. Does nothing once
/// `is_over`. Blocks.
///
/// # Errors
///
/// The problem, in one line. Snapshots that members have begun go on.
pub(crate) fn begin_snapshots_in_turn(
    handle: &Handle,
    name: &dyn Fn() -> String,
    is_over: &dyn Fn() -> bool,
) -> Result<(), String> {
    let cluster_state = all_alive(handle)?;
    let members = cluster_state.topology.members.iter();
    let before = members.take_while(|it| Some(it.node()) != cluster_state.own);
    let turn_at = before.fold(Instant::now(), |at, _| at + TURN);
    while Instant::now() < turn_at && !is_over() {
        std::thread::sleep(LOOK);
    }
    if is_over() { Ok(()) } else { begin_snapshots(handle, &all_alive(handle)?, &name()) }
}

/// The state of the cluster, if all members answer.
fn all_alive(handle: &Handle) -> Result<ClusterState, String> {
    let cluster_state = block_on(handle.cluster_state()).map_err(failed)?;
    let members = &cluster_state.topology.members;
    if let Some(away) = members.iter().find(|it| !cluster_state.alive.contains(&it.node())) {
        return Err(format!("{} does not answer, and may have what others lack", away.name));
    }
    Ok(cluster_state)
}

fn begin_snapshots(
    handle: &Handle,
    cluster_state: &ClusterState,
    name: &str,
) -> Result<(), String> {
    let drift_max = handle.node().config.cluster.clock_drift_max;
    let cut = Timestamp::last_of(wall_time() + drift_max + ASKED_WITHIN);
    for member in &cluster_state.topology.members {
        let call = Call::Snapshot { name: name.to_owned(), cut: cut.0 };
        match block_on(super::calls::call(handle, member.node(), call)).map_err(failed)? {
            CallAnswer::Is(true) => {}
            CallAnswer::Failed(why) => return Err(format!("{}: {why}", member.name)),
            other => return Err(format!("{} has answered {other:?}", member.name)),
        }
    }
    Ok(())
}

fn failed(error: Error) -> String {
    error.to_string()
}

/// Begins a snapshot of this node, as a part of one of all members.
pub(super) fn begin(handle: &Handle, name: &str, cut: Timestamp) -> CallAnswer {
    match start(handle, Some(name), Some(cut)) {
        Ok(_) => CallAnswer::Is(true),
        Err(error) => CallAnswer::Failed(error.to_string()),
    }
}

/// The result of that snapshot.
pub(super) fn taken(handle: &Handle, name: &str) -> CallAnswer {
    match handle.node().snapshots.outcome_of(name) {
        None => CallAnswer::Is(false),
        Some(Ok(path)) => CallAnswer::Path(path),
        Some(Err(why)) => CallAnswer::Failed(why),
    }
}
