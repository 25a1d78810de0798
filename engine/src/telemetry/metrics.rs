//! Node-wide metrics for `INFO` and Prometheus.
//!
//! Each core has its own counters, which are summed on request. By default, series have no core
//! label, because a node with many cores would produce too many of them.

use std::fmt::Write as _;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gridkv_core::error::Error;
use gridkv_storage::LogStats;

use crate::api::handle::Handle;
use crate::backup::remote::UploadMetrics;
use crate::runtime::state::CoreMetrics;

/// Metrics summed over all cores.
pub(crate) struct Totals {
    pub(crate) all: CoreMetrics,
    pub(crate) cores: Vec<CoreMetrics>,
    /// Resident set size after startup in bytes, excluding records.
    pub(crate) startup_bytes: u64,
}

impl Totals {
    pub(crate) async fn collect(handle: &Handle) -> Result<Self, Error> {
        let cores = handle.on_all_cores(|stats: &mut CoreMetrics| std::mem::take(stats)).await?;
        let mut all = CoreMetrics::default();
        for core in &cores {
            all.counters.add(&core.counters);
            all.per_second.add(&core.per_second);
            all.store.add(&core.store);
            if let Some(stats) = &core.log {
                all.log.get_or_insert_with(LogStats::default).add(stats);
            }
            all.client_count += core.client_count;
            all.subscriber_count += core.subscriber_count;
            all.tracking_counts =
                std::array::from_fn(|at| all.tracking_counts[at] + core.tracking_counts[at]);
            all.client_bytes += core.client_bytes;
            all.waiting_bytes += core.waiting_bytes;
            all.copied_bytes += core.copied_bytes;
            all.unread_bytes += core.unread_bytes;
            all.longest.merge(&core.longest);
        }
        let startup_bytes = handle.node().startup_bytes.load(Ordering::Relaxed);
        Ok(Self { all, cores, startup_bytes })
    }

    /// Returns the memory that the node accounts for, in bytes: the startup footprint, records,
    /// index, store fragmentation, clients, waiting requests, and ring and WAL buffers.
    pub(crate) fn used_bytes(&self) -> u64 {
        let rings = self.cores.len() as u64 * crate::runtime::node::receive_buffer_bytes();
        let logs = self.all.log.map_or(0, |log| log.buffer_bytes);
        let clients = self.all.client_bytes + self.all.copied_bytes;
        let stores = self.all.store.memory_bytes + self.all.store.fragmentation_bytes;
        self.startup_bytes + stores + clients + rings + logs
    }
}

/// Returns the resident set size of the process in bytes, or 0 if it is unavailable.
pub(crate) fn resident_bytes() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm")
        .ok()
        .and_then(|text| text.split_whitespace().nth(1)?.parse::<u64>().ok());
    pages.unwrap_or(0) * rustix::param::page_size() as u64
}

/// Writes the help text, type and single sample of a metric.
pub(crate) fn metric(
    out: &mut String,
    name: &str,
    kind: &str,
    help: &str,
    value: impl std::fmt::Display,
) {
    // Writing to a `String` cannot fail.
    let _ = writeln!(out, "# HELP gridkv_{name} {help}\n# TYPE gridkv_{name} {kind}");
    let _ = writeln!(out, "gridkv_{name} {value}");
}

/// Formats the metrics in the Prometheus text format (version 0.0.4). With `per_core`, adds the
/// commands, clients and keys of each core.
pub(crate) fn prometheus(handle: &Handle, totals: &Totals, per_core: bool) -> String {
    let mut out = String::new();
    let store = &totals.all.store;
    let uptime = handle.node().started_at.elapsed().as_secs_f64();
    let gauges: [(&str, &str, u64); 14] = [
        ("keys", "Live keys.", store.key_count),
        ("keys_expiring", "Live keys with an expiry.", store.expiring_key_count),
        (
            "tombstones",
            "Tombstones of deleted and expired keys, retained until all replicas have them.",
            store.tombstone_count,
        ),
        ("payload_bytes", "Bytes of live keys and values.", store.payload_bytes),
        ("store_memory_bytes", "Memory used by records and index.", store.memory_bytes),
        ("used_memory_bytes", "Memory accounted for.", totals.used_bytes()),
        ("resident_memory_bytes", "Resident set size of the process.", resident_bytes()),
        ("clients", "Connected clients.", totals.all.client_count),
        ("subscribed_clients", "Clients with subscriptions.", totals.all.subscriber_count as u64),
        ("tracking_clients", "Clients with tracking on.", totals.all.tracking_counts[0] as u64),
        ("client_memory_bytes", "Memory used by client buffers.", totals.all.client_bytes),
        ("waiting_bytes", "Memory used by waiting requests.", totals.all.waiting_bytes),
        ("unread_bytes", "Bytes of replies not yet read.", totals.all.unread_bytes),
        ("cores_stopped", "Cores that have stopped after a panic.", stopped_count(handle)),
    ];
    for (name, help, value) in gauges {
        metric(&mut out, name, "gauge", help, value);
    }
    metric(&mut out, "uptime_seconds", "gauge", "Time since startup.", uptime);
    write_sums(&mut out, totals);
    if let Some(log) = &totals.all.log {
        write_log(&mut out, log);
    }
    write_uploads(&mut out, &handle.node().snapshots.upload_metrics().unwrap_or_default());
    write_loop_timings(&mut out, &totals.all);
    if per_core {
        write_per_core(&mut out, totals);
    }
    out
}

fn write_sums(out: &mut String, totals: &Totals) {
    let (counters, store) = (&totals.all.counters, &totals.all.store);
    let sums: [(&str, &str, u64); 18] = [
        ("commands_total", "Commands started.", counters.commands),
        ("errors_total", "Error replies.", counters.errors.total),
        ("forwarded_total", "Requests forwarded to another core.", counters.forwarded),
        ("connections_total", "Connections received.", counters.connections_received),
        (
            "multi_unisolated_total",
            "MULTI transactions that ran without isolation.",
            counters.unisolated,
        ),
        ("connections_rejected_total", "Connections refused.", counters.connections_rejected),
        (
            "protocol_errors_total",
            "Connections closed for malformed requests.",
            counters.protocol_errors,
        ),
        (
            "output_disconnects_total",
            "Clients disconnected for unread replies.",
            counters.output_disconnects,
        ),
        ("strangers_closed_total", "Clients closed before auth.", counters.pre_auth_disconnects),
        ("input_bytes_total", "Bytes received from clients.", counters.input_bytes),
        ("output_bytes_total", "Bytes sent to clients.", counters.output_bytes),
        ("hits_total", "Lookups that found a value.", store.hit_count),
        ("misses_total", "Lookups that found none.", store.miss_count),
        ("shared_reads_total", "Reads on caller threads (estimate).", store.shared_read_count),
        ("expired_total", "Records that expired.", store.expired_count),
        ("evicted_total", "Records evicted to free memory.", store.evicted_count),
        ("turns_total", "Event loop iterations.", counters.iteration_count),
        ("sleeps_total", "Times a core went to sleep.", counters.sleeps),
    ];
    for (name, help, value) in sums {
        metric(out, name, "counter", help, value);
    }
}

/// Writes the snapshot upload metrics, which are all 0 if uploads are disabled.
fn write_uploads(out: &mut String, metrics: &UploadMetrics) {
    let UploadMetrics {
        sent_count, sent_bytes, failed_count, pending_count: waiting_count, ..
    } = *metrics;
    let (is_failing, newest) = (metrics.describe_problem().is_some(), metrics.newest_ms / 1_000);
    for (name, kind, help, value) in [
        ("uploads_total", "counter", "Snapshots uploaded and verified.", sent_count),
        ("upload_bytes_total", "counter", "Bytes of uploaded snapshots.", sent_bytes),
        ("upload_failures_total", "counter", "Failed uploads and removals.", failed_count),
        ("uploads_waiting", "gauge", "Snapshots waiting for upload.", waiting_count),
        ("upload_failing", "gauge", "1 while uploads fail or are damaged.", is_failing.into()),
        ("upload_timestamp_seconds", "gauge", "Time of the newest snapshot uploaded.", newest),
    ] {
        metric(out, &format!("snapshot_{name}"), kind, help, value);
    }
}

fn stopped_count(handle: &Handle) -> u64 {
    handle.stopped_cores().len() as u64
}

/// Writes the write-ahead log metrics, for backends that have one.
fn write_log(out: &mut String, log: &LogStats) {
    let gauges: [(&str, &str, u64); 8] = [
        ("disk_bytes", "Size of the WAL files.", log.disk_bytes),
        ("live_bytes", "Size of the live records in the WAL.", log.live_bytes),
        ("segments", "Number of WAL segments.", log.segment_count),
        ("index_bytes", "Memory used by the index.", log.index_bytes),
        ("cache_bytes", "Memory used by the record cache.", log.cache_bytes),
        ("buffer_bytes", "Memory used by write buffers.", log.buffer_bytes),
        ("failed_shards", "Shards that reject writes after a write error.", log.failed_count),
        ("full_shards", "Shards that reject writes on a full disk.", log.full_count),
    ];
    for (name, help, value) in gauges {
        metric(out, &format!("log_{name}"), "gauge", help, value);
    }
    let times: [(&str, &str, f64); 3] = [
        ("space_amplification", "Disk bytes per live byte.", space_amplification(log)),
        ("sync_seconds_last", "Latency of the last WAL sync.", seconds(log.sync_nanos_last)),
        ("sync_seconds_max", "Highest latency of a WAL sync.", seconds(log.sync_nanos_max)),
    ];
    for (name, help, value) in times {
        metric(out, &format!("log_{name}"), "gauge", help, value);
    }
    let sums: [(&str, &str, u64); 9] = [
        ("records", "Records written for clients.", log.record_count),
        ("commits", "WAL writes that carried those records.", log.commit_count),
        ("syncs", "WAL writes that were synced.", log.sync_count),
        ("written_bytes", "Bytes written for clients, padding included.", log.written_bytes),
        ("compacted_bytes", "Bytes rewritten by compaction.", log.compacted_bytes),
        ("reads", "Records read from disk for clients.", log.read_count),
        ("read_errors", "Failed disk reads.", log.read_error_count),
        ("damages", "Damaged locations found, at startup or later.", log.damaged_count),
        ("scrubbed_bytes", "Bytes scrubbed and found intact.", log.scrubbed_bytes),
    ];
    for (name, help, value) in sums {
        metric(out, &format!("log_{name}_total"), "counter", help, value);
    }
}

/// Writes core utilization, request wait times, and the longest event loop iterations by cause.
fn write_loop_timings(out: &mut String, all: &CoreMetrics) {
    let (busy, longest) = (seconds(all.counters.busy_nanos), &all.longest);
    metric(out, "busy_seconds_total", "counter", "Time that the cores spent working.", busy);
    let name = "wait_seconds_total";
    let help = "Total time that requests spent waiting, by reason.";
    let _ = writeln!(out, "# HELP gridkv_{name} {help}\n# TYPE gridkv_{name} counter");
    for (reason, waited) in all.counters.waits.iter() {
        let _ = writeln!(out, "gridkv_{name}{{for=\"{reason}\"}} {}", waited.as_secs_f64());
    }
    let name = "turn_seconds_max";
    let help = "Longest event loop iteration in at least the last ten seconds, by its main cause.";
    let _ = writeln!(out, "# HELP gridkv_{name} {help}\n# TYPE gridkv_{name} gauge");
    for (cause, took) in longest.iter() {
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
        let _ = writeln!(out, "# HELP gridkv_{name} {help}\n# TYPE gridkv_{name} {kind}");
        for (id, core) in totals.cores.iter().enumerate() {
            let _ = writeln!(out, "gridkv_{name}{{core=\"{id}\"}} {}", value(core));
        }
    }
}
