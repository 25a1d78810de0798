//! A summary of a node in one object, for `gridkv status` and the status page.

use gridkv_cluster::wire::call::Report;
use gridkv_core::error::Error;
use serde::Serialize;

use crate::api::handle::Handle;
use crate::api::metrics::Totals;
use crate::peers::status::Status;
use crate::peers::status::events::Event;
use crate::peers::status::reports::local_report;
use crate::peers::status::usage::UsageStatus;
use crate::server::driver::ServerCore;

/// The JSON object served at `/status`. The serialized names are a public interface.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Overview {
    /// One of `ok`, `degraded` or `down`.
    verdict: &'static str,
    /// The reasons for a verdict other than `ok`.
    reasons: Vec<String>,
    /// True if the node has left its cluster, and is about to exit.
    has_left: bool,
    version: &'static str,
    uptime_seconds: u64,
    storage: String,
    live_keys: u64,
    clients: u64,
    /// The clients that have used keys or channels, unlike those of monitoring and discovery.
    data_clients: u64,
    /// Memory accounted for by the node, and the memory limit for records.
    memory_bytes: u64,
    memory_limit: Option<u64>,
    /// Size of the WAL files and of the live records in them, in bytes. `None` without a WAL.
    disk_bytes: Option<u64>,
    disk_live_bytes: Option<u64>,
    commands_per_second: f64,
    input_bytes_per_second: f64,
    output_bytes_per_second: f64,
    cores: usize,
    /// Average number of busy cores.
    busy_cores: f64,
    /// `None` for a standalone node.
    cluster_totals: Option<ClusterTotals>,
    /// Recent events, newest first.
    events: Vec<Event>,
    #[serde(flatten)]
    usage: UsageStatus,
    #[serde(flatten)]
    pub(crate) status: Status,
}

/// Cluster-wide totals, computed from the latest reports this node has received.
#[derive(Clone, Debug, Serialize)]
struct ClusterTotals {
    commands_per_second: u64,
    /// p99 read and write latency of the slowest member, in microseconds, or 0 if there were no
    /// requests.
    p99_us: [u32; 2],
    /// The smallest free disk space of any member, in bytes.
    free_bytes: Option<u64>,
    /// The lowest replica count of any key, and the replication factor.
    replicas: Option<(usize, usize)>,
}

impl ClusterTotals {
    async fn collect(handle: &Handle, status: &Status) -> Result<Self, Error> {
        let peers = handle.node().reports().unexpired().into_iter().map(|(_, report)| report);
        let all: Vec<Report> = peers.chain([local_report(handle).await?]).collect();
        let slowest = |family: usize| all.iter().map(|it| it.p99_us[family]).max().unwrap_or(0);
        let quorums = handle.node().config.cluster.quorums();
        let replicas = status.leaders.as_ref().map(|leaders| leaders.replica_counts(quorums));
        Ok(Self {
            commands_per_second: all.iter().map(|it| it.ops_per_second).sum(),
            p99_us: std::array::from_fn(slowest),
            free_bytes: all.iter().filter_map(|it| it.free_bytes).min(),
            replicas: replicas.map(|it| (it.min, it.target)),
        })
    }
}

impl Overview {
    /// Collects the overview from all cores.
    pub(crate) async fn collect(handle: &Handle) -> Result<Self, Error> {
        let health = handle.health().await?;
        let status = Status::collect(handle).await?;
        let totals = Totals::collect(handle).await?;
        let memory_limit = |host: &mut ServerCore| host.state.settings.max_memory;
        let memory_limit = handle.caller().on_core(0, memory_limit).await?;
        let cluster_totals = match handle.is_replicated() {
            true => Some(ClusterTotals::collect(handle, &status).await?),
            false => None,
        };
        let (all, node) = (&totals.all, handle.node());
        Ok(Self {
            verdict: health.verdict().name(),
            reasons: health.reasons().to_vec(),
            version: env!("CARGO_PKG_VERSION"),
            uptime_seconds: node.started_at.elapsed().as_secs(),
            storage: node.config.storage.clone(),
            live_keys: all.store.key_count,
            clients: all.client_count,
            data_clients: all.data_client_count,
            memory_bytes: totals.used_bytes(),
            memory_limit,
            disk_bytes: all.log.map(|log| log.disk_bytes),
            disk_live_bytes: all.log.map(|log| log.live_bytes),
            commands_per_second: all.per_second.commands,
            input_bytes_per_second: all.per_second.input_bytes,
            output_bytes_per_second: all.per_second.output_bytes,
            cores: totals.cores.len(),
            busy_cores: all.per_second.busy,
            cluster_totals,
            events: node.events().recent(),
            usage: UsageStatus::collect(handle, &status).await?,
            has_left: node.report_departure(),
            status,
        })
    }
}
