//! Status reports from members. Only a member itself knows its disk usage and load, so each node
//! polls the others periodically in order to report on the entire cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use gridkv_cluster::NodeId;
use gridkv_cluster::quorum::ReplicaState;
use gridkv_cluster::wire::call::{Call, CallReply, Report};
use gridkv_core::error::Error;
use gridkv_core::replication::Replication;
use gridkv_core::shard::{HANG_THRESHOLD, Shard};

use super::Status;
use super::disk_probe::DiskProbe;
use crate::api::handle::Handle;
use crate::api::metrics::Totals;
use crate::backup::snapshot::Snapshots;
use crate::peers::calls::{gather, pause};
use crate::peers::host::PeerHost;
use crate::runtime::executor::Priority;
use crate::runtime::state::CoreState;

/// Age at which a report expires.
const REPORT_TTL: Duration = Duration::from_secs(30);
/// A node with a disk operation of this age cannot stand in for another.
const DISK_WAIT_MAX: Duration = Duration::from_secs(2);
/// How often the members are asked while a disk is slow, before a stop is refused.
const POLL_COUNT_MAX: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The time between the requests for reports, and that per member while the members change or have problems.
const REPORT_INTERVAL: Duration = Duration::from_secs(6);
const URGENT_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
struct Schedule {
    is_polling: bool,
    /// The end of the last poll, and the epoch and the number of live members at its start.
    last: Option<(Instant, (u64, usize))>,
}

/// The cached reports of the other members, and the inputs to this node's report.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    /// The latest report of each other member, by name.
    by_member: Mutex<BTreeMap<String, (Instant, Report)>>,
    /// The read and write latencies for this node's own report.
    latencies: [AtomicU32; 2],
    disk_probe: DiskProbe,
    schedule: Mutex<Schedule>,
    pub(super) usage: super::usage::PeerUsage,
}

impl Reports {
    /// Sets this node's recent read and write latencies. See [`Report::p99_us`].
    pub(crate) fn set_latencies(&self, latencies: [u32; 2]) {
        for (cell, latency) in self.latencies.iter().zip(latencies) {
            cell.store(latency, Ordering::Relaxed);
        }
    }

    /// Returns true if the latest report of another member says that it is draining.
    pub(super) fn is_draining(&self, member: &str) -> bool {
        let reports = self.by_member.lock().unwrap_or_else(PoisonError::into_inner);
        reports.get(member).is_some_and(|(_, report)| report.has(Report::DRAINING))
    }

    /// Returns true if another member had a problem at its latest report.
    fn has_problems(&self) -> bool {
        let reports = self.by_member.lock().unwrap_or_else(PoisonError::into_inner);
        let mut fresh = reports.values().filter(|(at, _)| at.elapsed() < REPORT_TTL);
        fresh.any(|(_, report)| report.lasting_problems().next().is_some())
    }

    /// Returns how long the disk has left the probe for a report unfinished, if it counts as hung.
    pub(crate) fn disk_hang(&self) -> Option<Duration> {
        self.disk_probe.pending_for().filter(|it| *it >= HANG_THRESHOLD)
    }

    pub(crate) fn unexpired(&self) -> Vec<(String, Report)> {
        let reports = self.by_member.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = reports.iter().filter(|(_, (at, _))| at.elapsed() < REPORT_TTL);
        fresh.map(|(name, (_, report))| (name.clone(), report.clone())).collect()
    }
}

/// Starts to request the reports of the other members if that is due. The control core calls this periodically.
pub(crate) fn advance(core: &CoreState) {
    let Some(state) = core.core.replication.as_ref().and_then(|it| it.state()) else { return };
    let (reports, members) = (core.node.reports(), (state.topology.epoch, state.alive.len()));
    let mut schedule = reports.schedule.lock().unwrap_or_else(PoisonError::into_inner);
    let is_due = schedule.last.is_none_or(|(at, known)| {
        let is_urgent = || known != members || reports.has_problems();
        let intervals = at.elapsed().div_duration_f64(URGENT_INTERVAL);
        at.elapsed() >= REPORT_INTERVAL || (intervals >= members.1 as f64 && is_urgent())
    });
    let is_running = state.local.is_some() && !core.node.shutdown_requested.load(Ordering::Acquire);
    if is_due && is_running && !std::mem::replace(&mut schedule.is_polling, true) {
        let handle = Handle::for_command(&core.node);
        core.tasks.spawn_detached(Priority::Background, async move {
            // This fails only while the node stops.
            let _ = poll_reports(&handle).await;
            *handle.node().reports().schedule.lock().unwrap_or_else(PoisonError::into_inner) =
                Schedule { is_polling: false, last: Some((Instant::now(), members)) };
        });
    }
}

/// Requests a report from every reachable member. One that does not reply keeps its cached report.
/// Returns the new reports.
pub(crate) async fn poll_reports(handle: &Handle) -> Result<BTreeMap<NodeId, Report>, Error> {
    let state = handle.caller().cluster_state().await?;
    let peers = state.alive.iter().copied().filter(|node| Some(*node) != state.local).collect();
    let (mut reports, members) = (BTreeMap::new(), &state.topology.members);
    let cache = || handle.node().reports().by_member.lock().unwrap_or_else(PoisonError::into_inner);
    cache().retain(|name, _| members.iter().any(|it| it.name == *name));
    // The caller may stop waiting for the other members.
    let on_reply = |node, reply| {
        if let CallReply::Report(report) = reply {
            let member = members.iter().find(|it| it.node() == node);
            cache().extend(member.map(|it| (it.name.clone(), (Instant::now(), report.clone()))));
            reports.insert(node, report);
        }
        false
    };
    gather(handle, peers, &Call::Report, on_reply).await?;
    Ok(reports)
}

/// Returns true if so many members report damage that a majority of the replicas of a key may lack it.
pub(crate) async fn may_omit_keys(handle: &Handle, totals: &Totals) -> bool {
    let Ok(state) = handle.caller().cluster_state().await else { return false };
    let reports = handle.node().reports().unexpired();
    let count = reports.iter().filter(|(_, report)| report.has(Report::DAMAGED)).count()
        + usize::from(totals.all.log.is_some_and(|log| log.unrepaired_count > 0));
    count > usize::from(state.topology.replica_count).min(state.topology.members.len()) / 2
}

/// The effect of stopping this node on the rest of its cluster.
pub(crate) enum StopImpact {
    None,
    /// This many slots have too few replicas to tolerate any stop.
    Unavoidable(u16),
    /// Slots would lose their quorum because other members are impaired, as described.
    Outage(String),
}

/// Asks the other members whether they can stand in for this node.
pub(crate) async fn stop_impact(handle: &Handle) -> Result<StopImpact, Error> {
    let status = Status::collect(handle).await?;
    let members = || status.members.iter().filter(|it| it.is_in_topology());
    let local = members().find(|it| it.is_self).map(|it| NodeId(it.node));
    let Some((leaders, local)) = status.leaders.as_ref().zip(local) else {
        return Ok(StopImpact::None);
    };
    let mut reports = BTreeMap::new();
    for _ in 0..POLL_COUNT_MAX {
        reports = poll_reports(handle).await?;
        if !reports.values().any(|it| it.has(Report::DISK_SLOW) && !is_broken(it)) {
            break;
        }
        pause(handle, POLL_INTERVAL).await?;
    }
    reports.insert(local, local_report(handle).await?);
    let quorums = handle.node().config.cluster.quorums();
    let lost_count = |is_up: &dyn Fn(NodeId) -> bool| {
        leaders.unavailable_count(quorums, |node| node != local && is_up(node))
            - leaders.unavailable_count(quorums, is_up)
    };
    let staying = |node| reports.get(&node).filter(|it| node == local || !it.has(Report::DRAINING));
    let is_reliable = |node| staying(node).is_some_and(|it| !it.has(Report::UNRELIABLE));
    // Full members still serve reads and deletions.
    let is_working = |node| staying(node).is_some_and(|it| !is_broken(it));
    let mut count = lost_count(&is_reliable).max(lost_count(&is_working));
    // Recovering members may need this node's data, even for slots that are unavailable already.
    let is_complete = |node| is_working(node) && !reports[&node].has(Report::RECOVERING);
    if is_complete(local) {
        let after = leaders.unavailable_count(quorums, |node| node != local && is_complete(node));
        count = count.max(after - leaders.unavailable_count(quorums, is_working));
        // The last replica still serves the level `one`.
        let after = leaders.unreadable_count(|node| node != local && is_complete(node));
        count = count.max(after - leaders.unreadable_count(is_working));
    }
    // Of two members that cannot work together, only one counts towards a quorum.
    let mut cut_off = BTreeSet::new();
    for (node, report) in reports.iter().filter(|(node, _)| **node != local && is_working(**node)) {
        let mut peers = members().filter(|it| !it.is_self && is_working(NodeId(it.node)));
        if peers.any(|peer| report.has(&Report::cut_off_from(&peer.id))) {
            cut_off.insert(*node);
            count = count.max(lost_count(&|it| it != *node && is_working(it)));
        }
    }
    let is_sound = |node| is_reliable(node) && !cut_off.contains(&node);
    let impaired = members().filter(|it| !it.is_self && !is_sound(NodeId(it.node)));
    let reasons = impaired.map(|it| match reports.get(&NodeId(it.node)) {
        Some(report) => format!("{}: {}", it.id, report.problems[0]),
        None => format!("{} is unreachable", it.id),
    });
    let reasons = reasons.collect::<Vec<_>>().join("; ");
    Ok(match count {
        0 => StopImpact::None,
        _ if reasons.is_empty() => StopImpact::Unavoidable(count),
        _ => StopImpact::Outage(format!(
            "stopping this node would leave {count} slots without a quorum ({reasons})"
        )),
    })
}

/// Returns true if the reporting member acknowledges no write or deletion although it is reachable.
pub(crate) fn is_broken(report: &Report) -> bool {
    report.has(Report::DISK_HUNG) || report.has(Report::LOG_FAILED)
}

/// Returns the problems of one core, the most severe first.
fn core_problems(host: &mut PeerHost) -> [Option<&'static str>; 10] {
    let stalls = host.state().core.stalls();
    let is_stalled = stalls.oldest.is_some() || stalls.timing_out_for.is_some();
    let shards = &host.state().core.shards;
    let (has_failed, warning) = (shards.iter().any(Shard::has_failed), shards.capacity_warning());
    let is_catching_up = host.replication().is_some_and(Replication::is_behind);
    let now = host.state().time();
    let has_wrong_clock = host.replication().is_some_and(|it| it.has_clock_fault(now));
    let is_recovering = host.replication().is_some_and(|it| {
        matches!(it.replica_state(), ReplicaState::Empty | ReplicaState::Recovering)
    });
    let has_progress =
        is_recovering && host.replication().is_some_and(|it| it.recovery_progress().0 > 0);
    let is_unreliable = has_failed
        || has_wrong_clock
        || is_catching_up
        || warning.is_some()
        || shards.iter().any(|shard| shard.disk_wait() >= DISK_WAIT_MAX)
        || is_recovering;
    [
        has_failed.then_some(Report::LOG_FAILED),
        shards.iter().any(Shard::is_disk_hung).then_some(Report::DISK_HUNG),
        has_wrong_clock.then_some("its clock is or was too far from those of the other members"),
        warning,
        is_catching_up.then_some("it is catching up"),
        is_unreliable.then_some(Report::UNRELIABLE),
        is_recovering.then_some(Report::RECOVERING),
        has_progress.then_some(Report::PARTLY_RECOVERED),
        shards.iter().any(Shard::is_damaged).then_some(Report::DAMAGED),
        is_stalled.then_some("its requests make no progress; see its status"),
    ]
}

/// Returns the names of the live members with which a core cannot exchange writes.
async fn unusable_peers(handle: &Handle) -> Result<Vec<String>, Error> {
    let Ok(state) = handle.caller().cluster_state().await else { return Ok(Vec::new()) };
    let of_core = |host: &mut PeerHost| {
        let now = host.state().time();
        host.replication().map(|it| it.unusable_peers(now)).unwrap_or_default()
    };
    let unusable = handle.caller().on_all_cores(of_core).await?.concat();
    let live = state.topology.members.iter().filter(|it| state.alive.contains(&it.node()));
    Ok(live.filter(|it| unusable.contains(&it.node())).map(|it| it.name.clone()).collect())
}

pub(crate) async fn local_report(handle: &Handle) -> Result<Report, Error> {
    let (node, mut problems) = (handle.node(), Vec::new());
    if let Some(cluster) = node.cluster_node().filter(|_| node.config.is_on_disk())
        && let Some(age) =
            node.reports().disk_probe.run(cluster.directory(), |it| pause(handle, it)).await?
    {
        let problem = if age < HANG_THRESHOLD { Report::DISK_SLOW } else { Report::DISK_HUNG };
        problems.extend([problem, Report::UNRELIABLE].map(str::to_owned));
    }
    let cores = handle.caller().on_all_cores(core_problems).await?;
    let stopped = handle.stopped_cores();
    if !stopped.is_empty() {
        problems.push(format!("stopped cores: {stopped:?}"));
    }
    for kind in 0..cores[0].len() {
        let problem = cores.iter().find_map(|core| core[kind]).map(str::to_owned);
        problems.extend(problem.filter(|it| !problems.contains(it)));
    }
    problems.extend(node.draining.load(Ordering::Acquire).then(|| Report::DRAINING.to_owned()));
    problems.extend(unusable_peers(handle).await?.iter().map(|name| Report::cut_off_from(name)));
    problems.extend(Snapshots::of(handle.node()).problems());
    let totals = Totals::collect(handle).await?;
    let free_bytes = Snapshots::of(handle.node()).free_bytes();
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "approximate")]
    let ops_per_second = totals.all.per_second.commands.max(0.0) as u64;
    let p99_us = handle.node().reports().latencies.each_ref().map(|it| it.load(Ordering::Relaxed));
    Ok(Report { problems, ops_per_second, p99_us, free_bytes })
}
