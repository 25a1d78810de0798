//! `gridkv repair`: every member runs anti-entropy to fetch its missing records, and reports the
//! result.

use std::collections::BTreeSet;

use gridkv_cluster::anti_entropy::RepairFailure;
use gridkv_cluster::wire::VERSION_REPAIR;
use gridkv_cluster::wire::call::{Call, CallReply};
use gridkv_cluster::wire::message::Reason;
use gridkv_core::error::Error;
use serde::Serialize;

use super::host::PeerHost;
use crate::api::handle::Handle;

/// The status of a repair. It has succeeded when nothing is pending and there are no problems.
#[derive(Debug, Default, Serialize)]
pub(crate) struct RepairStatus {
    /// Anti-entropy sessions that may still succeed, summed over all members.
    pending: u64,
    /// The reasons why replicas may still differ, each prefixed with a member name.
    problems: Vec<String>,
}

/// Starts the repair `id` on every member that has not started it, and returns its status.
pub(crate) async fn repair(handle: &Handle, id: u64) -> Result<RepairStatus, Error> {
    let state = handle.cluster_state().await?;
    let mut status = RepairStatus::default();
    for member in state.topology.active_members() {
        let is_self = state.local == Some(member.node());
        let problems = if !is_self && !state.alive.contains(&member.node()) {
            vec!["is unreachable".to_owned()]
        } else if !is_self && member.version < VERSION_REPAIR {
            vec!["runs an older protocol; run `gridkv repair` there".to_owned()]
        } else if let Ok(CallReply::Repair(pending, problems)) =
            super::calls::call(handle, member.node(), Call::Repair(id)).await
        {
            status.pending = status.pending.saturating_add(pending);
            problems
        } else {
            vec!["did not respond".to_owned()]
        };
        status.problems.extend(problems.iter().map(|it| format!("{} {it}", member.name)));
    }
    Ok(status)
}

/// Starts or polls this node's part of the repair `id`.
pub(super) async fn repair_local(handle: &Handle, id: u64) -> Result<CallReply, Error> {
    let topology = handle.cluster_state().await?.topology;
    let repair = move |host: &mut PeerHost| {
        let now = host.state().instant();
        host.parts().0.core.replication.as_mut().map(|it| it.repair(now, id)).unwrap_or_default()
    };
    let cores = handle.on_all_cores(repair).await?;
    let failures = cores.iter().flat_map(|core| &core.failures);
    let problems: BTreeSet<String> = failures
        .filter_map(|(peer, failure)| Some(describe(*failure, &topology.by_node(*peer)?.name)))
        .collect();
    let pending = cores.iter().map(|core| core.pending_count as u64).sum();
    Ok(CallReply::Repair(pending, problems.into_iter().collect()))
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
