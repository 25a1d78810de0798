//! Status reports from members. Only a member itself knows its disk usage and load, so each node
//! polls the others periodically in order to report on the entire cluster.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use gridkv_cluster::wire::VERSION_REPORTS;
use gridkv_cluster::wire::call::{Call, CallReply, Report};
use gridkv_core::error::Error;
use gridkv_core::shard::Shard;

use super::host::PeerHost;
use crate::api::handle::Handle;
use crate::telemetry::metrics::Totals;

/// Age at which a report expires.
const REPORT_TTL: Duration = Duration::from_secs(30);
/// Time limit for one round of polling all members.
const ROUND_MAX: Duration = Duration::from_secs(2);

/// The cached reports of the other members, and the inputs to this node's report.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    /// The latest report of each other member, by name.
    others: Mutex<BTreeMap<String, (Instant, Report)>>,
    /// The read and write latencies for this node's own report.
    times: [AtomicU32; 2],
}

impl Reports {
    /// Sets this node's recent read and write latencies. See [`Report::times`].
    pub(crate) fn set_times(&self, times: [u32; 2]) {
        self.times.iter().zip(times).for_each(|(cell, new)| cell.store(new, Ordering::Relaxed));
    }

    pub(crate) fn latest(&self) -> Vec<(String, Report)> {
        let reports = self.others.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = reports.iter().filter(|(_, (at, _))| at.elapsed() < REPORT_TTL);
        fresh.map(|(name, (_, report))| (name.clone(), report.clone())).collect()
    }
}

/// Requests a report from every reachable member.
pub(crate) async fn poll_reports(handle: &Handle) -> Result<(), Error> {
    let cluster_state = handle.cluster_state().await?;
    let started_at = Instant::now();
    let others =
        cluster_state.topology.members.iter().filter(|it| Some(it.node()) != cluster_state.own);
    let others = others.filter(|it| it.version >= VERSION_REPORTS);
    let mut reports = BTreeMap::new();
    for member in others.filter(|it| cluster_state.alive.contains(&it.node())) {
        if started_at.elapsed() > ROUND_MAX {
            break;
        }
        if let Ok(CallReply::Report(report)) =
            super::calls::call(handle, member.node(), Call::Report).await
        {
            reports.insert(member.name.clone(), (Instant::now(), report));
        }
    }
    let is_member =
        |name: &String| cluster_state.topology.members.iter().any(|it| it.name == *name);
    let mut cached = handle.node().reports().others.lock().unwrap_or_else(PoisonError::into_inner);
    cached.retain(|name, _| is_member(name));
    cached.extend(reports);
    Ok(())
}

pub(crate) async fn report(handle: &Handle) -> Result<Report, Error> {
    let read_shards = |host: &mut PeerHost| {
        let shards = &host.state().core.shards;
        (shards.iter().any(Shard::has_failed), shards.fullness())
    };
    let cores = handle.on_all_cores(read_shards).await?;
    let mut troubles = Vec::new();
    let stopped = handle.stopped_cores();
    if !stopped.is_empty() {
        troubles.push(format!("stopped cores: {stopped:?}"));
    }
    if cores.iter().any(|(has_failed, _)| *has_failed) {
        troubles.push("a write-ahead log has failed; restart the node".to_owned());
    }
    troubles.extend(cores.iter().find_map(|(_, full)| *full).map(str::to_owned));
    troubles.extend(handle.node().snapshots.upload_problem());
    let totals = Totals::collect(handle).await?;
    let free_bytes = handle.node().snapshots.free_bytes();
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "approximate")]
    let per_second = totals.all.per_second.commands.max(0.0) as u64;
    let times = handle.node().reports().times.each_ref().map(|it| it.load(Ordering::Relaxed));
    Ok(Report { troubles, per_second, times, free_bytes })
}
