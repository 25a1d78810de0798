//! `gridkv repair`: every member runs anti-entropy to fetch its missing records, and reports the
//! result.

use std::collections::BTreeSet;

use gridkv_cluster::anti_entropy::RepairFailure;
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::topology::Member;
use gridkv_cluster::wire::call::{Call, CallReply};
use gridkv_cluster::wire::message::Reason;
use gridkv_core::error::Error;
use serde::Serialize;

use super::host::PeerHost;
use crate::api::handle::Handle;

/// The status of a repair. It has succeeded when nothing is pending and there are no problems.
#[derive(Debug, Default, Serialize)]
pub(crate) struct RepairStatus {
    /// Number of anti-entropy sessions that may still succeed.
    pending: u64,
    /// The reasons why replicas may still differ.
    problems: Vec<String>,
}

/// The reason why a member's progress is unknown. The message follows the member's name.
#[derive(Debug, thiserror::Error)]
enum PollError {
    #[error("is unreachable")]
    Unreachable,
    #[error("did not respond")]
    NoResponse,
}

/// Starts the repair `id` on every member that has not started it, and returns its status. Each
/// problem begins with the name of the member that has it.
pub(crate) async fn repair(handle: &Handle, id: u64) -> Result<RepairStatus, Error> {
    let state = handle.caller().cluster_state().await?;
    let mut total = RepairStatus::default();
    for member in state.topology.active_members() {
        let name = &member.name;
        match poll_member(handle, &state, member, id).await {
            Ok(status) => {
                total.pending = total.pending.saturating_add(status.pending);
                total.problems.extend(status.problems.iter().map(|it| format!("{name} {it}")));
            }
            Err(error) => total.problems.push(format!("{name} {error}")),
        }
    }
    Ok(total)
}

/// Asks one member to start the repair `id` if necessary, and returns that member's status.
async fn poll_member(
    handle: &Handle,
    state: &ClusterState,
    member: &Member,
    id: u64,
) -> Result<RepairStatus, PollError> {
    let is_remote = state.local != Some(member.node());
    if is_remote && !state.alive.contains(&member.node()) {
        return Err(PollError::Unreachable);
    }
    match super::calls::call(handle, member.node(), Call::Repair(id)).await {
        Ok(CallReply::Repair { pending, problems }) => Ok(RepairStatus { pending, problems }),
        _ => Err(PollError::NoResponse),
    }
}

/// Starts or polls this node's part of the repair `id`.
pub(super) async fn repair_local(handle: &Handle, id: u64) -> Result<CallReply, Error> {
    let topology = handle.caller().cluster_state().await?.topology;
    let repair = move |host: &mut PeerHost| {
        let now = host.state().instant();
        host.parts().0.core.replication.as_mut().map(|it| it.repair(now, id)).unwrap_or_default()
    };
    let cores = handle.caller().on_all_cores(repair).await?;
    let failures = cores.iter().flat_map(|core| &core.failures);
    let problems: BTreeSet<String> = failures
        .filter_map(|(peer, failure)| Some(describe(*failure, &topology.by_node(*peer)?.name)))
        .collect();
    let pending = cores.iter().map(|core| core.pending_count as u64).sum();
    Ok(CallReply::Repair { pending, problems: problems.into_iter().collect() })
}

fn describe(failure: RepairFailure, peer: &str) -> String {
    let cause = match failure {
        RepairFailure::Unreachable => return format!("cannot reach {peer}"),
        RepairFailure::Refused(Reason::OutOfMemory) => "its memory is full",
        RepairFailure::Refused(Reason::DiskFull) => "its disk is full",
        RepairFailure::Refused(Reason::Drift) => "their versions are too far ahead of its clock",
        RepairFailure::Refused(_) | RepairFailure::Failing => {
            return format!("cannot complete anti-entropy with {peer}");
        }
    };
    format!("cannot store records from {peer}: {cause}")
}
