//! `INFO`: the node's statistics, under Redis's field names where they exist.

use std::fmt::Write as _;
use std::time::Duration;

use gridkv_core::acl::denied::Reason;
use gridkv_core::commands::{REDIS_VERSION, text};
use gridkv_core::pubsub::TopicKind;
use gridkv_storage::LogStats;

use super::latency::{request_stats, write_command_stats, write_latency_stats};
use super::node::redis_settings;
use super::{Result, TaskCall};
use crate::runtime::clock::wall_time;
use crate::server::driver::ServerCore;
use crate::server::metrics::{cpu_seconds, peak_resident_bytes, total_memory_bytes};
use crate::telemetry::metrics::{Totals, resident_bytes, space_amplification};
use crate::telemetry::requests::RequestStats;

/// `INFO [section ...]`
pub(super) async fn info(call: TaskCall) -> Result {
    let totals = Totals::collect(&call.handle).await?;
    let settings = |host: &mut ServerCore| redis_settings(&host.state.settings, None);
    let settings = call.handle.on_core(call.core, settings).await?;
    let requested: Vec<String> =
        call.arguments[1..].iter().map(|it| text(it).to_ascii_lowercase()).collect();
    let is_requested = |name: &str| {
        let is_default = !ON_REQUEST.contains(&name);
        (requested.is_empty() && is_default)
            || requested.iter().any(|section| match section.as_str() {
                "all" | "everything" => true,
                "default" => is_default,
                section => section == name,
            })
    };
    let request_stats = match ON_REQUEST.iter().any(|name| is_requested(name)) {
        true => request_stats(&call.handle).await?,
        false => RequestStats::default(),
    };
    let is_loading = call.handle.is_replicated()
        && !call.handle.cluster_state().await.is_ok_and(|state| state.own.is_some());
    let metrics = InfoData { totals, settings, request_stats, is_loading };
    let mut report = String::new();
    for (name, write) in SECTIONS {
        if is_requested(name) {
            if !report.is_empty() {
                report.push_str("\r\n");
            }
            let mut title = name.to_string();
            let capitals = if name == "cpu" { 3 } else { 1 };
            title[..capitals].make_ascii_uppercase();
            let _ = write!(report, "# {title}\r\n");
            write(&mut report, &call, &metrics);
        }
    }
    call.reply(|reply| reply.verbatim(*b"txt", report.as_bytes()));
    Ok(())
}

/// The inputs of `INFO`: totals over all cores and the current settings.
struct InfoData {
    totals: Totals,
    settings: Vec<(&'static str, String)>,
    /// Command latencies, collected only if a section needs them.
    request_stats: RequestStats,
    /// True while the node has not joined its cluster yet.
    is_loading: bool,
}

impl InfoData {
    /// Returns the value of a setting by its Redis name.
    fn setting(&self, name: &str) -> &str {
        let found = self.settings.iter().find(|(setting_name, _)| *setting_name == name);
        found.map_or("", |(_, value)| value.as_str())
    }
}

type Section = (&'static str, fn(&mut String, &TaskCall, &InfoData));

/// Sections that are shown only if requested by name or with `all`.
const ON_REQUEST: [&str; 2] = ["commandstats", "latencystats"];

const SECTIONS: [Section; 13] = [
    ("server", info_server),
    ("clients", info_clients),
    ("memory", info_memory),
    ("persistence", info_persistence),
    ("stats", info_stats),
    ("turns", info_event_loop),
    ("replication", info_replication),
    ("cpu", info_cpu),
    ("commandstats", |report, _, metrics| write_command_stats(report, &metrics.request_stats)),
    ("errorstats", info_errors),
    ("latencystats", |report, _, metrics| write_latency_stats(report, &metrics.request_stats)),
    ("cluster", info_cluster),
    ("keyspace", info_keyspace),
];

fn line(report: &mut String, name: &str, value: impl std::fmt::Display) {
    // Writing to a `String` cannot fail.
    let _ = write!(report, "{name}:{value}\r\n");
}

fn info_server(report: &mut String, call: &TaskCall, _: &InfoData) {
    let node = call.handle.node();
    let uptime = node.started_at.elapsed().as_secs();
    line(report, "redis_version", REDIS_VERSION);
    line(report, "gridkv_version", env!("CARGO_PKG_VERSION"));
    let is_replicated = call.handle.is_replicated();
    line(report, "redis_mode", if is_replicated { "cluster" } else { "standalone" });
    line(report, "os", format!("Linux {}", rustix::system::uname().release().to_string_lossy()));
    line(report, "arch_bits", 64);
    let is_portable = node.is_portable.load(std::sync::atomic::Ordering::Relaxed);
    line(report, "multiplexing_api", if is_portable { "epoll" } else { "io_uring" });
    line(report, "process_id", std::process::id());
    line(report, "run_id", &node.run_id);
    line(report, "tcp_port", node.server().tcp_address().map_or(0, |address| address.port()));
    if let Some(tls_listener) = &node.server().tls_listener {
        line(report, "tls_port", tls_listener.address.port());
        line(report, "tls_certificate_ends_at", tls_listener.certificate_ends_at());
    }
    if let Some(address) = node.server().admin_address.get() {
        line(report, "admin_address", address);
        line(report, "admin_tls", u8::from(node.config.admin_tls));
    }
    line(report, "uptime_in_seconds", uptime);
    line(report, "uptime_in_days", uptime / 86_400);
    line(report, "cores", node.layout.core_count);
    line(report, "shards", node.layout.shard_count);
    line(report, "storage", &node.config.storage);
}

fn info_clients(report: &mut String, _: &TaskCall, metrics: &InfoData) {
    line(report, "connected_clients", metrics.totals.all.client_count);
    line(report, "maxclients", metrics.setting("maxclients"));
    line(report, "blocked_clients", 0);
    line(report, "tracking_clients", metrics.totals.all.tracking_counts[0]);
    line(report, "pubsub_clients", metrics.totals.all.subscriber_count);
}

fn info_memory(report: &mut String, _: &TaskCall, metrics: &InfoData) {
    let totals = &metrics.totals;
    let used = totals.used_bytes();
    line(report, "used_memory", used);
    line(report, "used_memory_human", human_bytes(used));
    line(report, "used_memory_rss", resident_bytes());
    line(report, "used_memory_rss_human", human_bytes(resident_bytes()));
    // The kernel tracks the peak for the whole process.
    let peak = peak_resident_bytes().max(used);
    line(report, "used_memory_peak", peak);
    line(report, "used_memory_peak_human", human_bytes(peak));
    line(report, "used_memory_startup", totals.startup_bytes);
    line(report, "used_memory_dataset", totals.all.store.memory_bytes);
    line(report, "used_memory_fragmentation", totals.all.store.fragmentation_bytes);
    line(report, "used_memory_clients", totals.all.client_bytes);
    line(report, "used_memory_waiting", totals.all.copied_bytes);
    line(report, "gridkv_waiting_bytes", totals.all.waiting_bytes);
    line(report, "gridkv_unread_bytes", totals.all.unread_bytes);
    let total = total_memory_bytes();
    line(report, "total_system_memory", total);
    line(report, "total_system_memory_human", human_bytes(total));
    #[expect(clippy::cast_precision_loss, reason = "f64 is precise enough")]
    let ratio = resident_bytes() as f64 / used.max(1) as f64;
    line(report, "mem_fragmentation_ratio", format!("{ratio:.2}"));
    line(report, "maxmemory", metrics.setting("maxmemory"));
    line(report, "maxmemory_policy", metrics.setting("maxmemory-policy"));
}

fn human_bytes(bytes: u64) -> String {
    bytesize::ByteSize::b(bytes).display().iec().to_string().replace(' ', "")
}

fn info_persistence(report: &mut String, call: &TaskCall, metrics: &InfoData) {
    let log = metrics.totals.all.log.unwrap_or_default();
    let takes_writes = log.failed_count + log.full_count == 0;
    line(report, "loading", u8::from(metrics.is_loading));
    line(report, "async_loading", 0);
    let snapshots = call.handle.node().snapshots.metrics();
    let seconds = |time: Option<Duration>| {
        time.map_or(-1, |it| i64::try_from(it.as_secs()).unwrap_or(i64::MAX))
    };
    let changes = log.record_count.saturating_sub(snapshots.record_count);
    line(report, "rdb_changes_since_last_save", changes);
    line(report, "rdb_bgsave_in_progress", u8::from(snapshots.started_at.is_some()));
    line(report, "rdb_last_save_time", snapshots.saved_at.as_millis() / 1_000);
    line(report, "rdb_last_bgsave_status", if snapshots.succeeded { "ok" } else { "err" });
    line(report, "rdb_last_bgsave_time_sec", seconds(snapshots.took));
    let current_duration = snapshots.started_at.map(|started_at| started_at.elapsed());
    line(report, "rdb_current_bgsave_time_sec", seconds(current_duration));
    line(report, "rdb_saves", snapshots.count);
    line(report, "aof_enabled", u8::from(metrics.totals.all.log.is_some()));
    line(report, "aof_rewrite_in_progress", 0);
    line(report, "aof_rewrite_scheduled", 0);
    line(report, "aof_last_rewrite_time_sec", -1);
    line(report, "aof_current_rewrite_time_sec", -1);
    line(report, "aof_last_bgrewrite_status", "ok");
    line(report, "aof_last_write_status", if takes_writes { "ok" } else { "err" });
    if let Some(log) = &metrics.totals.all.log {
        line(report, "aof_current_size", log.disk_bytes);
        info_log(report, log);
    }
}

/// Writes the write-ahead log statistics, which have no Redis equivalent.
fn info_log(report: &mut String, log: &LogStats) {
    let counts: [(&str, u64); 17] = [
        ("disk_bytes", log.disk_bytes),
        ("live_bytes", log.live_bytes),
        ("segments", log.segment_count),
        ("records", log.record_count),
        ("commits", log.commit_count),
        ("syncs", log.sync_count),
        ("written_bytes", log.written_bytes),
        ("compacted_bytes", log.compacted_bytes),
        ("reads", log.read_count),
        ("read_errors", log.read_error_count),
        ("damages", log.damaged_count),
        ("scrubbed_bytes", log.scrubbed_bytes),
        ("index_bytes", log.index_bytes),
        ("cache_bytes", log.cache_bytes),
        ("buffer_bytes", log.buffer_bytes),
        ("failed_shards", log.failed_count),
        ("full_shards", log.full_count),
    ];
    for (name, count) in counts {
        line(report, &format!("gridkv_log_{name}"), count);
    }
    line(report, "gridkv_log_space_amplification", format!("{:.2}", space_amplification(log)));
    line(report, "gridkv_log_sync_usec_last", log.sync_nanos_last / 1_000);
    line(report, "gridkv_log_sync_usec_max", log.sync_nanos_max / 1_000);
}

fn info_stats(report: &mut String, call: &TaskCall, metrics: &InfoData) {
    let (counters, store) = (&metrics.totals.all.counters, &metrics.totals.all.store);
    line(report, "total_connections_received", counters.connections_received);
    line(report, "total_commands_processed", counters.commands);
    let per_second = &metrics.totals.all.per_second;
    line(report, "instantaneous_ops_per_sec", format!("{:.0}", per_second.commands));
    let kilobytes = |bytes: f64| format!("{:.2}", bytes / 1024.0);
    line(report, "instantaneous_input_kbps", kilobytes(per_second.input_bytes));
    line(report, "instantaneous_output_kbps", kilobytes(per_second.output_bytes));
    line(report, "gridkv_busy_cores", format!("{:.3}", per_second.busy));
    line(report, "total_net_input_bytes", counters.input_bytes);
    line(report, "total_net_output_bytes", counters.output_bytes);
    line(report, "rejected_connections", counters.connections_rejected);
    line(report, "expired_keys", store.expired_count);
    line(report, "evicted_keys", store.evicted_count);
    line(report, "keyspace_hits", store.hit_count);
    line(report, "keyspace_misses", store.miss_count);
    let kinds = [
        ("pubsub_channels", TopicKind::Channel),
        ("pubsub_patterns", TopicKind::Pattern),
        ("pubsubshard_channels", TopicKind::Shard),
    ];
    for (name, kind) in kinds {
        line(report, name, call.handle.node().pubsub.directory.topic_count(kind));
    }
    line(report, "gridkv_pubsub_unsent_batches", counters.unsent_messages);
    line(report, "tracking_total_items", metrics.totals.all.tracking_counts[1]);
    line(report, "tracking_total_prefixes", metrics.totals.all.tracking_counts[2]);
    line(report, "total_error_replies", counters.errors.total);
    let refusals = &call.handle.node().server().users.refusals;
    for (name, reason) in [
        ("auth", Reason::Login),
        ("cmd", Reason::Command),
        ("key", Reason::Key),
        ("channel", Reason::Channel),
    ] {
        line(report, &format!("acl_access_denied_{name}"), refusals.count(reason));
    }
    line(report, "client_output_buffer_limit_disconnections", counters.output_disconnects);
    line(report, "forwarded_requests", counters.forwarded);
}

/// Writes the waiting times and the longest event loop iterations by cause, which have no Redis
/// equivalent.
fn info_event_loop(report: &mut String, _: &TaskCall, metrics: &InfoData) {
    for (reason, waited) in metrics.totals.all.counters.waits.iter() {
        line(report, &format!("gridkv_wait_usec_{reason}"), waited.as_micros());
    }
    for (cause, took) in metrics.totals.all.longest.iter() {
        let name = format!("gridkv_turn_usec_max_{}", cause.replace(':', "_"));
        line(report, &name, took.as_micros());
    }
}

fn info_errors(report: &mut String, _: &TaskCall, metrics: &InfoData) {
    for (code, count) in metrics.totals.all.counters.errors.by_code() {
        line(report, &format!("errorstat_{code}"), format_args!("count={count}"));
    }
}

fn info_replication(report: &mut String, _: &TaskCall, _: &InfoData) {
    line(report, "role", "master");
    line(report, "connected_slaves", 0);
}

fn info_cpu(report: &mut String, _: &TaskCall, _: &InfoData) {
    let usage = cpu_seconds();
    line(report, "used_cpu_sys", format!("{:.6}", usage.system));
    line(report, "used_cpu_user", format!("{:.6}", usage.user));
}

fn info_cluster(report: &mut String, call: &TaskCall, _: &InfoData) {
    line(report, "cluster_enabled", u8::from(call.handle.is_replicated()));
}

fn info_keyspace(report: &mut String, _: &TaskCall, metrics: &InfoData) {
    let store = &metrics.totals.all.store;
    if store.key_count > 0 {
        let (keys, expires) = (store.key_count, store.expiring_key_count);
        let mean_expiry = store.expiry_sum_ms.checked_div(expires.into()).unwrap_or(0);
        let average = mean_expiry.saturating_sub(wall_time().as_millis().into());
        line(report, "db0", format!("keys={keys},expires={expires},avg_ttl={average}"));
    }
}
