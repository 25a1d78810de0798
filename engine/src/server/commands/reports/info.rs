//! `INFO`: the node's statistics, under Redis's field names where they exist.

use std::fmt::Write as _;
use std::time::Duration;

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::wire::VERSION_EVICTIONS;
use gridkv_cluster::wire::call::{Call, CallReply};
use gridkv_core::acl::denied::Reason;
use gridkv_core::exec::{REDIS_VERSION, text};
use gridkv_core::pubsub::TopicKind;
use gridkv_core::pubsub::directory::Coverage;
use gridkv_storage::{LogStats, Stats};

use super::latency::{request_stats, write_command_stats, write_latency_stats};
use crate::api::census::{self, ShardCounts};
use crate::api::metrics::{Totals, space_amplification};
use crate::backup::snapshot::Snapshots;
use crate::clock::wall_time;
use crate::peers::calls::evictions;
use crate::peers::status::members_run_id;
use crate::peers::status::reports::may_omit_keys;
use crate::server::commands::node::redis_settings;
use crate::server::commands::{Result, TaskCall};
use crate::server::driver::ServerCore;
use crate::server::metrics::{cpu_time, peak_resident_bytes, total_memory_bytes};
use crate::telemetry::process::resident_bytes;
use crate::telemetry::requests::RequestStats;

/// `INFO [section ...]`
pub(crate) async fn info(call: TaskCall) -> Result {
    let totals = Totals::collect(&call.handle).await?;
    let settings = |host: &mut ServerCore| redis_settings(&host.state.settings, None);
    let settings = call.handle.caller().on_core(call.core, settings).await?;
    let requested: Vec<String> =
        call.arguments[1..].iter().map(|it| text(it).to_ascii_lowercase()).collect();
    let is_requested = |name: &str| {
        let is_default = !OPTIONAL_SECTIONS.contains(&name);
        (requested.is_empty() && is_default)
            || requested.iter().any(|section| match section.as_str() {
                "all" | "everything" => true,
                "default" => is_default,
                section => section == name,
            })
    };
    let request_stats = match OPTIONAL_SECTIONS.iter().any(|name| is_requested(name)) {
        true => request_stats(&call.handle).await?,
        false => RequestStats::default(),
    };
    let cluster_id = match call.handle.is_replicated() {
        true => call.handle.caller().cluster_state().await.ok(),
        false => None,
    };
    let cluster_id = cluster_id.filter(|it| it.local.is_some()).map(|it| it.topology.cluster);
    let is_loading = call.handle.is_replicated() && cluster_id.is_none();
    let shards =
        if is_requested("keyspace") { census::recent(&call.handle).await? } else { Vec::new() };
    let members = match call.handle.is_replicated() && is_requested("cluster") {
        true => members_run_id(&call.handle)
            .await?
            .zip(Some(may_omit_keys(&call.handle, &totals).await)),
        false => None,
    };
    let data =
        InfoData { totals, shards, settings, request_stats, is_loading, cluster_id, members };
    let mut report = String::new();
    for (title, write) in SECTIONS {
        if is_requested(&title.to_ascii_lowercase()) {
            if !report.is_empty() {
                report.push_str("\r\n");
            }
            let _ = write!(report, "# {title}\r\n");
            write(&mut report, &call, &data);
        }
    }
    // It waits for the other members, so not even `all` includes it.
    if requested.iter().any(|section| section == "members") {
        report.push_str(if report.is_empty() { "# Members\r\n" } else { "\r\n# Members\r\n" });
        info_members(&mut report, &call).await;
    }
    call.reply(|reply| reply.verbatim(*b"txt", report.as_bytes()));
    Ok(())
}

/// Writes the evictions of each member, and the numbers of members that are evicting and that have not answered.
async fn info_members(report: &mut String, call: &TaskCall) {
    let state = match call.handle.is_replicated() {
        true => call.handle.caller().cluster_state().await.ok(),
        false => None,
    };
    let (mut silent_count, mut evicting_count) =
        (state.map_or(1, |it| it.topology.members.len()), 0);
    let others = call.call_others(&Call::Evictions, VERSION_EVICTIONS).await;
    for reply in others.into_iter().chain(evictions(&call.handle).await) {
        if let CallReply::Evictions { run_id, count, is_active } = reply {
            evicting_count += usize::from(is_active);
            field(report, &format!("evicted_keys_{}", run_id.escape_default()), count);
            silent_count = silent_count.saturating_sub(1);
        }
    }
    field(report, "evicting_members", evicting_count);
    field(report, "silent_members", silent_count);
}

/// The inputs of `INFO`: totals over all cores and the current settings.
struct InfoData {
    totals: Totals,
    /// Key counts, collected only if a section needs them.
    shards: Vec<ShardCounts>,
    settings: Vec<(&'static str, String)>,
    /// Command latencies, collected only if a section needs them.
    request_stats: RequestStats,
    /// True while the node has not joined its cluster yet.
    is_loading: bool,
    cluster_id: Option<u64>,
    /// In a cluster, the results of [`members_run_id`] and [`may_omit_keys`].
    members: Option<(u64, bool)>,
}

impl InfoData {
    /// Returns the value of a setting by its Redis name.
    fn setting(&self, name: &str) -> &str {
        let entry = self.settings.iter().find(|(setting_name, _)| *setting_name == name);
        entry.map_or("", |(_, value)| value.as_str())
    }
}

/// A section's title and its writer. Clients select a section by its title, in any case.
type Section = (&'static str, fn(&mut String, &TaskCall, &InfoData));

/// Sections that are shown only if requested by name or with `all`.
const OPTIONAL_SECTIONS: [&str; 2] = ["commandstats", "latencystats"];

const SECTIONS: [Section; 13] = [
    ("Server", info_server),
    ("Clients", info_clients),
    ("Memory", info_memory),
    ("Persistence", info_persistence),
    ("Stats", info_stats),
    ("EventLoop", info_event_loop),
    ("Replication", info_replication),
    ("CPU", info_cpu),
    ("Commandstats", |report, _, data| write_command_stats(report, &data.request_stats)),
    ("Errorstats", info_errors),
    ("Latencystats", |report, _, data| write_latency_stats(report, &data.request_stats)),
    ("Cluster", info_cluster),
    ("Keyspace", info_keyspace),
];

fn field(report: &mut String, name: &str, value: impl std::fmt::Display) {
    // Writing to a `String` cannot fail.
    let _ = write!(report, "{name}:{value}\r\n");
}

fn info_server(report: &mut String, call: &TaskCall, _: &InfoData) {
    let node = call.handle.node();
    let uptime = node.started_at.elapsed().as_secs();
    field(report, "redis_version", REDIS_VERSION);
    field(report, "gridkv_version", env!("CARGO_PKG_VERSION"));
    field(report, "redis_mode", call.client.mode);
    field(report, "os", format!("Linux {}", rustix::system::uname().release().to_string_lossy()));
    field(report, "arch_bits", 64);
    let is_portable = node.is_portable.load(std::sync::atomic::Ordering::Relaxed);
    field(report, "multiplexing_api", if is_portable { "epoll" } else { "io_uring" });
    field(report, "process_id", std::process::id());
    field(report, "run_id", &node.run_id);
    field(report, "tcp_port", node.server().tcp_address().map_or(0, |address| address.port()));
    if let Some(tls_listener) = &node.server().tls_listener {
        field(report, "tls_port", tls_listener.address.port());
        field(report, "tls_certificate_ends_at", tls_listener.certificate_expiry());
    }
    let ports = &node.router().ports;
    for (name, set) in [("core_ports", &ports.plain), ("core_ports_tls", &ports.tls)] {
        if let Some(set) = set.as_ref().filter(|set| !set.masters.is_empty()) {
            let numbers = set.masters.iter().chain(&set.replicas).map(u16::to_string);
            field(report, name, numbers.collect::<Vec<_>>().join(","));
        }
    }
    if let Some(address) = node.server().admin_address.get() {
        field(report, "admin_address", address);
        field(report, "admin_tls", u8::from(node.config.admin_tls));
    }
    field(report, "uptime_in_seconds", uptime);
    field(report, "uptime_in_days", uptime / 86_400);
    field(report, "cores", node.layout.core_count);
    field(report, "shards", node.layout.shard_count);
    field(report, "storage", &node.config.storage);
}

fn info_clients(report: &mut String, call: &TaskCall, data: &InfoData) {
    field(report, "connected_clients", data.totals.all.client_count);
    field(report, "maxclients", data.setting("maxclients"));
    let waiters = call.handle.node().pubsub.directory.waiters();
    field(report, "blocked_clients", waiters.count());
    field(report, "total_blocking_keys", waiters.awaited_keys().count());
    field(report, "total_blocking_keys_on_nokey", waiters.group_key_count());
    field(report, "tracking_clients", data.totals.all.tracking_client_count);
    field(report, "pubsub_clients", data.totals.all.subscriber_count);
}

fn info_memory(report: &mut String, call: &TaskCall, data: &InfoData) {
    let totals = &data.totals;
    let used = totals.used_bytes();
    field(report, "used_memory", used);
    field(report, "used_memory_human", human_bytes(used));
    field(report, "used_memory_rss", resident_bytes());
    field(report, "used_memory_rss_human", human_bytes(resident_bytes()));
    // The kernel tracks the peak for the whole process.
    let peak = peak_resident_bytes().max(used);
    field(report, "used_memory_peak", peak);
    field(report, "used_memory_peak_human", human_bytes(peak));
    field(report, "used_memory_startup", totals.startup_bytes);
    field(report, "used_memory_dataset", totals.all.store.memory_bytes);
    field(report, "used_memory_fragmentation", totals.all.store.fragmentation_bytes);
    field(report, "used_memory_clients", totals.all.client_bytes);
    field(report, "used_memory_waiting", totals.all.copied_bytes);
    field(report, "used_memory_slots", totals.all.slot_bytes);
    let (script_count, script_bytes) = call.handle.node().server().scripts.usage();
    field(report, "used_memory_scripts_eval", script_bytes);
    field(report, "number_of_cached_scripts", script_count);
    field(report, "gridkv_waiting_bytes", totals.all.waiting_bytes);
    field(report, "gridkv_unread_bytes", totals.all.unread_bytes);
    let total = total_memory_bytes();
    field(report, "total_system_memory", total);
    field(report, "total_system_memory_human", human_bytes(total));
    #[expect(clippy::cast_precision_loss, reason = "f64 is precise enough")]
    let ratio = resident_bytes() as f64 / used.max(1) as f64;
    field(report, "mem_fragmentation_ratio", format!("{ratio:.2}"));
    field(report, "maxmemory", data.setting("maxmemory"));
    field(report, "maxmemory_policy", data.setting("maxmemory-policy"));
}

fn human_bytes(bytes: u64) -> String {
    bytesize::ByteSize::b(bytes).display().iec().to_string().replace(' ', "")
}

fn info_persistence(report: &mut String, call: &TaskCall, data: &InfoData) {
    let log = data.totals.all.log.unwrap_or_default();
    let accepts_writes = log.failed_count + log.full_count == 0;
    field(report, "loading", u8::from(data.is_loading));
    field(report, "async_loading", 0);
    let snapshots = Snapshots::of(call.handle.node()).metrics();
    let seconds = |time: Option<Duration>| {
        time.map_or(-1, |it| i64::try_from(it.as_secs()).unwrap_or(i64::MAX))
    };
    let changes = data.totals.all.change_count.saturating_sub(snapshots.change_count);
    field(report, "rdb_changes_since_last_save", changes);
    field(report, "rdb_bgsave_in_progress", u8::from(snapshots.started_at.is_some()));
    field(report, "rdb_last_save_time", snapshots.saved_at.as_millis() / 1_000);
    field(report, "rdb_last_bgsave_status", if snapshots.succeeded { "ok" } else { "err" });
    field(report, "rdb_last_bgsave_time_sec", seconds(snapshots.duration));
    let current_duration = snapshots.started_at.map(|started_at| started_at.elapsed());
    field(report, "rdb_current_bgsave_time_sec", seconds(current_duration));
    field(report, "rdb_saves", snapshots.count);
    let space = Snapshots::of(call.handle.node()).space_metrics();
    field(report, "snapshots_stored", space.stored_count);
    field(report, "snapshot_held_bytes", space.held_bytes);
    field(report, "snapshots_reclaimed", space.reclaimed_count);
    field(report, "aof_enabled", u8::from(data.totals.all.log.is_some()));
    field(report, "aof_rewrite_in_progress", 0);
    field(report, "aof_rewrite_scheduled", 0);
    field(report, "aof_last_rewrite_time_sec", -1);
    field(report, "aof_current_rewrite_time_sec", -1);
    field(report, "aof_last_bgrewrite_status", "ok");
    field(report, "aof_last_write_status", if accepts_writes { "ok" } else { "err" });
    if let Some(log) = &data.totals.all.log {
        field(report, "aof_current_size", log.disk_bytes);
        info_wal(report, log);
    }
}

/// Writes the write-ahead log statistics, which have no Redis equivalent.
fn info_wal(report: &mut String, log: &LogStats) {
    let counts: [(&str, u64); 19] = [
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
        ("corrupt_keys", log.corrupt_key_count),
        ("scrubbed_bytes", log.scrubbed_bytes),
        ("index_bytes", log.index_bytes),
        ("cache_bytes", log.cache_bytes),
        ("dirty_bytes", log.dirty_bytes),
        ("buffer_bytes", log.buffer_bytes),
        ("failed_shards", log.failed_count),
        ("full_shards", log.full_count),
    ];
    for (name, count) in counts {
        field(report, &format!("gridkv_wal_{name}"), count);
    }
    field(report, "gridkv_wal_space_amplification", format!("{:.2}", space_amplification(log)));
    field(report, "gridkv_wal_sync_usec_last", log.sync_nanos_last / 1_000);
    field(report, "gridkv_wal_sync_usec_max", log.sync_nanos_max / 1_000);
}

fn info_stats(report: &mut String, call: &TaskCall, data: &InfoData) {
    let (counters, store) = (&data.totals.all.counters, &data.totals.all.store);
    field(report, "total_connections_received", counters.connections_received);
    field(report, "total_commands_processed", counters.commands);
    let per_second = &data.totals.all.per_second;
    field(report, "instantaneous_ops_per_sec", format!("{:.0}", per_second.commands));
    let kilobytes = |bytes: f64| format!("{:.2}", bytes / 1024.0);
    field(report, "instantaneous_input_kbps", kilobytes(per_second.input_bytes));
    field(report, "instantaneous_output_kbps", kilobytes(per_second.output_bytes));
    field(report, "gridkv_busy_cores", format!("{:.3}", per_second.busy));
    field(report, "total_net_input_bytes", counters.input_bytes);
    field(report, "total_net_output_bytes", counters.output_bytes);
    field(report, "rejected_connections", counters.connections_rejected);
    field(report, "expired_keys", store.expired_count);
    field(report, "evicted_keys", store.evicted_count);
    field(report, "keyspace_hits", store.hit_count);
    field(report, "keyspace_misses", store.miss_count);
    let directory = &call.handle.node().pubsub.directory;
    field(report, "pubsub_channels", directory.topic_count(TopicKind::Channel, Coverage::Node));
    field(report, "pubsub_patterns", directory.topic_count(TopicKind::Pattern, Coverage::Node));
    field(report, "pubsubshard_channels", directory.topic_count(TopicKind::Shard, Coverage::Node));
    field(report, "gridkv_pubsub_unsent_batches", counters.unsent_messages);
    field(report, "migrate_cached_sockets", 0);
    field(report, "tracking_total_keys", data.totals.all.tracked_key_count);
    field(report, "tracking_total_items", data.totals.all.tracked_read_count);
    field(report, "tracking_total_prefixes", data.totals.all.tracked_prefix_count);
    field(report, "total_error_replies", counters.errors.total);
    let acl_log = &call.handle.node().server().users.acl_log;
    field(report, "acl_access_denied_auth", acl_log.count(Reason::Login));
    field(report, "acl_access_denied_cmd", acl_log.count(Reason::Command));
    field(report, "acl_access_denied_key", acl_log.count(Reason::Key));
    field(report, "acl_access_denied_channel", acl_log.count(Reason::Channel));
    field(report, "client_output_buffer_limit_disconnections", counters.output_disconnects);
    field(report, "forwarded_requests", counters.forwarded);
    field(report, "core_messages", counters.core_messages);
    field(report, "moved_connections", counters.connections_moved);
}

/// Writes the waiting times and the longest event loop iterations by cause, which have no Redis
/// equivalent.
fn info_event_loop(report: &mut String, _: &TaskCall, data: &InfoData) {
    for (index, core) in data.totals.cores.iter().enumerate() {
        field(report, &format!("gridkv_busy_usec_core{index}"), core.counters.busy_nanos / 1_000);
    }
    for (reason, waited) in data.totals.all.counters.waits.iter() {
        field(report, &format!("gridkv_wait_usec_{reason}"), waited.as_micros());
    }
    for (cause, duration) in data.totals.all.longest.iter() {
        let name = format!("gridkv_loop_iteration_usec_max_{}", cause.replace(':', "_"));
        field(report, &name, duration.as_micros());
    }
}

fn info_errors(report: &mut String, _: &TaskCall, data: &InfoData) {
    for (code, count) in data.totals.all.counters.errors.by_exact_code().filter(|it| it.1 > 0) {
        field(report, &format!("errorstat_{code}"), format_args!("count={count}"));
    }
}

fn info_replication(report: &mut String, _: &TaskCall, _: &InfoData) {
    field(report, "role", "master");
    field(report, "connected_slaves", 0);
}

fn info_cpu(report: &mut String, _: &TaskCall, _: &InfoData) {
    let usage = cpu_time();
    field(report, "used_cpu_sys", format!("{:.6}", usage.system));
    field(report, "used_cpu_user", format!("{:.6}", usage.user));
}

fn info_cluster(report: &mut String, call: &TaskCall, data: &InfoData) {
    let is_enabled = call.handle.is_replicated() || call.client.core_port.is_some();
    field(report, "cluster_enabled", u8::from(is_enabled));
    if let Some(id) = data.cluster_id {
        field(report, "gridkv_data_id", id);
    } else if !data.is_loading {
        let node = call.handle.node();
        field(report, "gridkv_data_id", node.server().data_id.as_ref().unwrap_or(&node.run_id));
    }
    if let Some((id, may_omit_keys)) = data.members {
        field(report, "gridkv_members_run_id", id);
        field(report, "gridkv_scans_may_omit_keys", u8::from(may_omit_keys));
    }
}

/// A core port reports the keys that its own cores store, because tools add up all masters.
fn info_keyspace(report: &mut String, call: &TaskCall, data: &InfoData) {
    let is_reported = |shard: &&ShardCounts| {
        let core = call.handle.node().layout.core_of(shard.range.first());
        call.client.core_port.as_ref().is_none_or(|port| port.cores.contains(&core))
    };
    for index in 0..Database::COUNT {
        let mut store = Stats::default();
        data.shards.iter().filter(is_reported).for_each(|it| store.add(&it.databases[index]));
        if store.key_count == 0 {
            continue;
        }
        let (keys, expires) = (store.key_count, store.expiring_key_count);
        let mean_expiry = store.expiry_sum_ms.checked_div(expires.into()).unwrap_or(0);
        let average = mean_expiry.saturating_sub(wall_time().as_millis().into());
        field(
            report,
            &format!("db{index}"),
            format!("keys={keys},expires={expires},avg_ttl={average}"),
        );
    }
}
