//! Node-wide metrics for `INFO` and Prometheus.
//!
//! Each core has its own counters, which are summed on request. By default, series have no core
//! label, because a node with many cores would produce too many of them.

use std::fmt::{Display, Write as _};
use std::sync::atomic::Ordering;
use std::time::Duration;

use gridkv_core::error::Error;
use gridkv_storage::LogStats;

use crate::api::handle::Handle;
use crate::backup::remote::UploadMetrics;
use crate::backup::snapshot::Snapshots;
use crate::runtime::node::Node;
use crate::runtime::state::CoreMetrics;
use crate::telemetry::process::resident_bytes;

/// Metrics summed over all cores.
pub(crate) struct Totals {
    pub(crate) all: CoreMetrics,
    pub(crate) cores: Vec<CoreMetrics>,
    /// Resident set size after startup in bytes, excluding records and slot state.
    pub(crate) startup_bytes: u64,
}

impl Totals {
    pub(crate) async fn collect(handle: &Handle) -> Result<Self, Error> {
        let cores =
            handle.caller().on_all_cores(|stats: &mut CoreMetrics| std::mem::take(stats)).await?;
        let mut all = CoreMetrics::default();
        for core in &cores {
            all.counters.add(&core.counters);
            all.per_second.add(&core.per_second);
            all.store.add(&core.store);
            if let Some(stats) = &core.log {
                all.log.get_or_insert_with(LogStats::default).add(stats);
            }
            all.memory_full_count += core.memory_full_count;
            all.change_count += core.change_count;
            all.client_count += core.client_count;
            all.data_client_count += core.data_client_count;
            all.subscriber_count += core.subscriber_count;
            all.tracking_client_count += core.tracking_client_count;
            all.tracked_key_count += core.tracked_key_count;
            all.tracked_read_count += core.tracked_read_count;
            all.tracked_prefix_count += core.tracked_prefix_count;
            all.client_bytes += core.client_bytes;
            all.waiting_bytes += core.waiting_bytes;
            all.copied_bytes += core.copied_bytes;
            all.slot_bytes += core.slot_bytes;
            all.unread_bytes += core.unread_bytes;
            all.longest.merge(&core.longest);
        }
        let startup_bytes = handle.node().startup_bytes.load(Ordering::Relaxed);
        Ok(Self { all, cores, startup_bytes })
    }

    /// Returns the memory that the node accounts for, in bytes: the startup footprint, records,
    /// index, store fragmentation, clients, waiting requests, slot state, and ring and WAL buffers.
    pub(crate) fn used_bytes(&self) -> u64 {
        let logs = self.all.log.map_or(0, |log| log.buffer_bytes);
        let clients = self.all.client_bytes + self.all.copied_bytes;
        let stores = self.all.store.memory_bytes + self.all.store.fragmentation_bytes;
        let buffers = self.receive_buffer_bytes() + logs;
        self.startup_bytes + stores + clients + self.all.slot_bytes + buffers
    }

    /// Returns the memory of the buffers into which the cores' rings receive.
    pub(crate) fn receive_buffer_bytes(&self) -> u64 {
        self.cores.len() as u64 * crate::runtime::node::receive_buffer_bytes()
    }
}

/// Writes the help text and the type of a metric.
pub(crate) fn write_header(out: &mut String, name: &str, kind: &str, help: &str) {
    // Writing to a `String` cannot fail.
    let _ = writeln!(out, "# HELP gridkv_{name} {help}\n# TYPE gridkv_{name} {kind}");
}

/// Writes the help text, type and single sample of a metric.
pub(crate) fn metric(out: &mut String, name: &str, kind: &str, help: &str, value: impl Display) {
    write_header(out, name, kind, help);
    let _ = writeln!(out, "gridkv_{name} {value}");
}

/// Formats the metrics in the Prometheus text format (version 0.0.4). With `per_core`, adds the
/// commands, clients and keys of each core.
pub(crate) fn prometheus(handle: &Handle, totals: &Totals, per_core: bool) -> String {
    let mut out = String::new();
    let store = &totals.all.store;
    let uptime = handle.node().started_at.elapsed().as_secs_f64();
    let mut gauge = |name, help, value: u64| metric(&mut out, name, "gauge", help, value);
    gauge("keys", "Live keys.", store.key_count);
    gauge("keys_expiring", "Live keys with an expiry.", store.expiring_key_count);
    let help = "Tombstones of deleted and expired keys, retained until all replicas have them.";
    gauge("tombstones", help, store.tombstone_count);
    gauge("payload_bytes", "Bytes of live keys and values.", store.payload_bytes);
    gauge("store_memory_bytes", "Memory used by records and index.", store.memory_bytes);
    gauge(
        "retired_bytes",
        "Replaced records that caller threads may be reading.",
        store.retired_bytes,
    );
    gauge(
        "slot_memory_bytes",
        "Memory used by the consensus state of slots.",
        totals.all.slot_bytes,
    );
    gauge("used_memory_bytes", "Memory accounted for.", totals.used_bytes());
    gauge("resident_memory_bytes", "Resident set size of the process.", resident_bytes());
    gauge("clients", "Connected clients.", totals.all.client_count);
    let blocked_count = handle.node().pubsub.directory.waiters().count();
    gauge("blocked_clients", "Clients that wait in a blocking command.", blocked_count);
    gauge("subscribed_clients", "Clients with subscriptions.", totals.all.subscriber_count as u64);
    gauge("tracking_clients", "Clients with tracking on.", totals.all.tracking_client_count as u64);
    gauge("client_memory_bytes", "Memory used by client buffers.", totals.all.client_bytes);
    gauge("waiting_bytes", "Memory used by waiting requests.", totals.all.waiting_bytes);
    gauge("unread_bytes", "Bytes of replies not yet read.", totals.all.unread_bytes);
    let help = "Shards that reject writes at the memory limit.";
    gauge("memory_full_shards", help, totals.all.memory_full_count);
    metric(&mut out, "uptime_seconds", "gauge", "Time since startup.", uptime);
    write_counters(&mut out, totals);
    if let Some(log) = &totals.all.log {
        write_wal(&mut out, log);
    }
    write_backups(&mut out, handle.node());
    write_loop_timings(&mut out, &totals.all);
    if per_core {
        write_per_core(&mut out, totals);
    }
    out
}

fn write_counters(out: &mut String, totals: &Totals) {
    let (counters, store) = (&totals.all.counters, &totals.all.store);
    let mut counter = |name, help, value: u64| metric(out, name, "counter", help, value);
    counter("commands_total", "Commands started.", counters.commands);
    counter("errors_total", "Error replies.", counters.errors.total);
    counter("forwarded_total", "Requests forwarded to another core.", counters.forwarded);
    counter("core_messages_total", "Batches sent between cores.", counters.core_messages);
    counter(
        "connections_moved_total",
        "Connections moved between cores.",
        counters.connections_moved,
    );
    counter("connections_total", "Connections received.", counters.connections_received);
    let help = "MULTI transactions that ran without isolation.";
    counter("multi_unisolated_total", help, counters.unisolated);
    counter("connections_rejected_total", "Connections refused.", counters.connections_rejected);
    let help = "Connections closed for malformed requests.";
    counter("protocol_errors_total", help, counters.protocol_errors);
    let help = "Clients disconnected for unread replies.";
    counter("output_disconnects_total", help, counters.output_disconnects);
    counter(
        "unauthenticated_disconnects_total",
        "Clients closed before auth.",
        counters.pre_auth_disconnects,
    );
    counter("input_bytes_total", "Bytes received from clients.", counters.input_bytes);
    counter("output_bytes_total", "Bytes sent to clients.", counters.output_bytes);
    counter("hits_total", "Lookups that found a value.", store.hit_count);
    counter("misses_total", "Lookups that found none.", store.miss_count);
    counter("shared_reads_total", "Reads on caller threads (estimate).", store.shared_read_count);
    counter("expired_total", "Records that expired.", store.expired_count);
    counter("evicted_total", "Records evicted to free memory.", store.evicted_count);
    counter("loop_iterations_total", "Event loop iterations.", counters.iteration_count);
    counter("sleeps_total", "Times a core went to sleep.", counters.sleeps);
    // Zeros are included, because a rate does not see the increment that creates a series.
    write_header(out, "error_replies_total", "counter", "Error replies, by code.");
    for (code, count) in counters.errors.by_code() {
        let _ = writeln!(out, "gridkv_error_replies_total{{code=\"{code}\"}} {count}");
    }
}

fn write_backups(out: &mut String, node: &Node) {
    let (history, uploads) = (Snapshots::of(node).history(), Snapshots::of(node).upload_metrics());
    let help = "1 if the last scheduled or requested snapshot failed.";
    metric(out, "snapshot_failing", "gauge", help, u8::from(history.is_failing()));
    let interval = node.config.snapshot_every.unwrap_or_default().as_secs_f64();
    let help = "Interval between scheduled snapshots; 0 without a schedule.";
    metric(out, "snapshot_interval_seconds", "gauge", help, interval);
    let newest_ms = uploads.as_ref().map_or(history.newest_ms, |it| it.newest_ms);
    let help = "Time of the newest complete snapshot, uploaded if that is configured; 0 if none.";
    metric(out, "backup_timestamp_seconds", "gauge", help, newest_ms / 1_000);
    let space = Snapshots::of(node).space_metrics();
    let help = "Snapshots in the data directory.";
    metric(out, "snapshots_stored", "gauge", help, space.stored_count);
    let help = "Disk space that removing all snapshots would free.";
    metric(out, "snapshot_held_bytes", "gauge", help, space.held_bytes);
    let help = "Scheduled snapshots that were removed early to free disk space.";
    metric(out, "snapshots_reclaimed_total", "counter", help, space.reclaimed_count);
    write_uploads(out, &uploads.unwrap_or_default());
}

/// Writes the snapshot upload metrics, which are all 0 if uploads are disabled.
fn write_uploads(out: &mut String, metrics: &UploadMetrics) {
    let UploadMetrics { sent_count, sent_bytes, failed_count, pending_count, .. } = *metrics;
    let is_failing = metrics.describe_problem().is_some();
    let newest = metrics.newest_ms / 1_000;
    for (name, kind, help, value) in [
        ("uploads_total", "counter", "Snapshots uploaded and verified.", sent_count),
        ("upload_bytes_total", "counter", "Bytes sent for uploaded snapshots.", sent_bytes),
        ("upload_failures_total", "counter", "Failed uploads and removals.", failed_count),
        ("uploads_waiting", "gauge", "Snapshots waiting for upload.", pending_count),
        (
            "upload_failing",
            "gauge",
            "1 while uploads fail, are damaged or lack a quorum.",
            is_failing.into(),
        ),
        ("upload_timestamp_seconds", "gauge", "Time of the newest complete upload.", newest),
    ] {
        metric(out, &format!("snapshot_{name}"), kind, help, value);
    }
}

/// Writes the write-ahead log metrics, for backends that have one.
fn write_wal(out: &mut String, log: &LogStats) {
    let mut gauge = |name, help, value: u64| metric(out, name, "gauge", help, value);
    gauge("wal_disk_bytes", "Size of the WAL files.", log.disk_bytes);
    gauge("wal_live_bytes", "Size of the live records in the WAL.", log.live_bytes);
    gauge("wal_segments", "Number of WAL segments.", log.segment_count);
    gauge("wal_index_bytes", "Memory used by the index.", log.index_bytes);
    gauge("wal_cache_bytes", "Memory used by the record cache.", log.cache_bytes);
    gauge("wal_dirty_bytes", "Memory used by records that are logged as deltas.", log.dirty_bytes);
    gauge("wal_buffer_bytes", "Memory used by write buffers.", log.buffer_bytes);
    gauge("wal_failed_shards", "Shards that reject writes after a write error.", log.failed_count);
    gauge("wal_full_shards", "Shards that reject writes on a full disk.", log.full_count);
    let mut gauge = |name, help, value: f64| metric(out, name, "gauge", help, value);
    gauge("wal_space_amplification", "Disk bytes per live byte.", space_amplification(log));
    gauge("wal_sync_seconds_last", "Latency of the last WAL sync.", seconds(log.sync_nanos_last));
    let help = "Age of the oldest unfinished disk operation.";
    gauge("wal_pending_seconds", help, seconds(log.pending_nanos));
    gauge("wal_sync_seconds_max", "Highest latency of a WAL sync.", seconds(log.sync_nanos_max));
    let mut counter = |name, help, value: u64| metric(out, name, "counter", help, value);
    counter("wal_records_total", "Records written for clients.", log.record_count);
    counter("wal_deltas_total", "Records that hold only a change of a value.", log.delta_count);
    counter("wal_commits_total", "WAL writes that carried records of clients.", log.commit_count);
    counter("wal_syncs_total", "WAL writes that were synced.", log.sync_count);
    let help = "Bytes written for clients, padding included.";
    counter("wal_written_bytes_total", help, log.written_bytes);
    counter("wal_compacted_bytes_total", "Bytes rewritten by compaction.", log.compacted_bytes);
    counter("wal_reads_total", "Reads from disk for clients.", log.read_count);
    counter("wal_read_errors_total", "Failed disk reads.", log.read_error_count);
    let help = "Damaged locations found, at startup or later.";
    counter("wal_corruptions_total", help, log.damaged_count);
    counter("wal_scrubbed_bytes_total", "Bytes scrubbed and found intact.", log.scrubbed_bytes);
}

/// Writes core utilization, request wait times, and the longest event loop iterations by cause.
fn write_loop_timings(out: &mut String, all: &CoreMetrics) {
    let busy = seconds(all.counters.busy_nanos);
    metric(out, "busy_seconds_total", "counter", "Time that the cores spent working.", busy);
    let help = "Time that the cores were ready to run while other threads had their CPUs.";
    metric(out, "cpu_wait_seconds_total", "counter", help, all.counters.cpu_wait.as_secs_f64());
    let name = "wait_seconds_total";
    write_header(out, name, "counter", "Total time that requests spent waiting, by reason.");
    for (reason, waited) in all.counters.waits.iter() {
        let _ = writeln!(out, "gridkv_{name}{{for=\"{reason}\"}} {}", waited.as_secs_f64());
    }
    let name = "loop_iteration_seconds_max";
    let help = "Longest event loop iteration in at least the last ten seconds, by its main cause.";
    write_header(out, name, "gauge", help);
    for (cause, took) in all.longest.iter() {
        let _ = writeln!(out, "gridkv_{name}{{cause=\"{cause}\"}} {}", took.as_secs_f64());
    }
}

/// Returns the bytes on disk per live byte, or 0 if there are no live bytes.
#[expect(clippy::cast_precision_loss, reason = "f64 is precise enough")]
pub(crate) fn space_amplification(log: &LogStats) -> f64 {
    if log.live_bytes == 0 { 0.0 } else { log.disk_bytes as f64 / log.live_bytes as f64 }
}

pub(crate) fn seconds(nanos: u64) -> f64 {
    Duration::from_nanos(nanos).as_secs_f64()
}

fn write_per_core(out: &mut String, totals: &Totals) {
    type Value = fn(&CoreMetrics) -> u64;
    let series: [(&str, &str, &str, Value); 3] = [
        ("core_commands_total", "counter", "Commands started.", |core| core.counters.commands),
        ("core_clients", "gauge", "Connected clients.", |core| core.client_count),
        ("core_keys", "gauge", "Live keys.", |core| core.store.key_count),
    ];
    for (name, kind, help, value) in series {
        write_header(out, name, kind, help);
        for (id, core) in totals.cores.iter().enumerate() {
            let _ = writeln!(out, "gridkv_{name}{{core=\"{id}\"}} {}", value(core));
        }
    }
}
