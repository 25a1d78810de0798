//! Status reports from members. Only a member itself knows its disk usage and load, so each node
//! polls the others periodically in order to report on the entire cluster.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use gridkv_cluster::wire::call::{Call, CallReply, Report};
use gridkv_core::error::Error;
use gridkv_core::shard::Shard;

use super::calls::call;
use super::host::PeerHost;
use crate::api::handle::Handle;
use crate::telemetry::metrics::Totals;

/// Age at which a report expires.
const REPORT_TTL: Duration = Duration::from_secs(30);
/// Time limit for one round of polling all members.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);

/// The cached reports of the other members, and the inputs to this node's report.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    /// The latest report of each other member, by name.
    by_member: Mutex<BTreeMap<String, (Instant, Report)>>,
    /// The read and write latencies for this node's own report.
    latencies: [AtomicU32; 2],
}

impl Reports {
    /// Sets this node's recent read and write latencies. See [`Report::p99_us`].
    pub(crate) fn set_latencies(&self, latencies: [u32; 2]) {
        for (cell, latency) in self.latencies.iter().zip(latencies) {
            cell.store(latency, Ordering::Relaxed);
        }
    }

    pub(crate) fn unexpired(&self) -> Vec<(String, Report)> {
        let reports = self.by_member.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = reports.iter().filter(|(_, (at, _))| at.elapsed() < REPORT_TTL);
        fresh.map(|(name, (_, report))| (name.clone(), report.clone())).collect()
    }
}

/// Requests a report from every reachable member. One that does not reply keeps its cached report.
pub(crate) async fn poll_reports(handle: &Handle) -> Result<(), Error> {
    let state = handle.cluster_state().await?;
    let started_at = Instant::now();
    let peers = state.topology.members.iter().filter(|it| Some(it.node()) != state.local);
    let mut reports = BTreeMap::new();
    for member in peers.filter(|it| state.alive.contains(&it.node())) {
        if started_at.elapsed() > ROUND_TIMEOUT {
            break;
        }
        if let Ok(CallReply::Report(report)) = call(handle, member.node(), Call::Report).await {
            reports.insert(member.name.clone(), (Instant::now(), report));
        }
    }
    let is_member = |name: &String| state.topology.members.iter().any(|it| it.name == *name);
    let mut cached =
        handle.node().reports().by_member.lock().unwrap_or_else(PoisonError::into_inner);
    cached.retain(|name, _| is_member(name));
    cached.extend(reports);
    Ok(())
}

pub(crate) async fn local_report(handle: &Handle) -> Result<Report, Error> {
    let read_shards = |host: &mut PeerHost| {
        let shards = &host.state().core.shards;
        (shards.iter().any(Shard::has_failed), shards.capacity_warning())
    };
    let cores = handle.on_all_cores(read_shards).await?;
    let mut problems = Vec::new();
    let stopped = handle.stopped_cores();
    if !stopped.is_empty() {
        problems.push(format!("stopped cores: {stopped:?}"));
    }
    if cores.iter().any(|(has_failed, _)| *has_failed) {
        problems.push("a write-ahead log has failed; restart the node".to_owned());
    }
    problems.extend(cores.iter().find_map(|(_, warning)| *warning).map(str::to_owned));
    problems.extend(handle.node().snapshots.upload_problem());
    let totals = Totals::collect(handle).await?;
    let free_bytes = handle.node().snapshots.free_bytes();
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "approximate")]
    let ops_per_second = totals.all.per_second.commands.max(0.0) as u64;
    let p99_us = handle.node().reports().latencies.each_ref().map(|it| it.load(Ordering::Relaxed));
    Ok(Report { problems, ops_per_second, p99_us, free_bytes })
}
