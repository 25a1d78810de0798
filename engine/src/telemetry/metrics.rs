//! Metrics of the whole node, for INFO and for Prometheus.
//!
//! Each core has its own counters; they are summed on request. Series have no core label by
//! default: a node with many cores would fill a monitoring system with them.

use std::fmt::Write as _;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gridkv_core::error::Error;
use gridkv_storage::LogStats;

use crate::api::handle::Handle;
use crate::backup::remote::UploadFigures;
use crate::runtime::state::Snapshot;
use crate::telemetry::waits::Waits;

/// The sums over all cores.
pub(crate) struct Totals {
    pub(crate) all: Snapshot,
    pub(crate) cores: Vec<Snapshot>,
    /// Resident bytes of the process when the node had started, without records.
    pub(crate) startup_bytes: u64,
}

impl Totals {
    pub(crate) async fn collect(handle: &Handle) -> Result<Self, Error> {
        let cores = handle.on_all_cores(|stats: &mut Snapshot| std::mem::take(stats)).await?;
        let mut all = Snapshot::default();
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

    /// Memory that the node accounts for, in bytes: the program as it was after its start, records,
    /// index, fragmentation of the stores, clients, waiting requests, and the buffers of rings and logs.
    pub(crate) fn used_bytes(&self) -> u64 {
        let rings = self.cores.len() as u64 * crate::runtime::node::ring_bytes();
        let logs = self.all.log.map_or(0, |log| log.buffer_bytes);
        let clients = self.all.client_bytes + self.all.copied_bytes;
        let stores = self.all.store.memory_bytes + self.all.store.fragmentation_bytes;
        self.startup_bytes + stores + clients + rings + logs
    }
}

/// The resident set of the process in bytes; 0 where it cannot be read.
pub(crate) fn resident_bytes() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm")
        .ok()
        .and_then(|text| text.split_whitespace().nth(1)?.parse::<u64>().ok());
    pages.unwrap_or(0) * rustix::param::page_size() as u64
}

/// Writes help, type and one sample of a metric.
pub(crate) fn metric(
    out: &mut String,
    name: &str,
    kind: &str,
    help: &str,
    value: impl std::fmt::Display,
) {
    // Writing into a string does not fail.
    let _ = writeln!(out, "# HELP gridkv_{name} {help}\n# TYPE gridkv_{name} {kind}");
    let _ = writeln!(out, "gridkv_{name} {value}");
}

/// The metrics in Prometheus' text format (version 0.0.4). With `per_core` the commands and clients
/// of each core are added.
pub(crate) fn prometheus(handle: &Handle, totals: &Totals, per_core: bool) -> String {
    let mut out = String::new();
    let store = &totals.all.store;
    let uptime = handle.node().started_at.elapsed().as_secs_f64();
    let gauges: [(&str, &str, u64); 14] = [
        ("keys", "Live keys.", store.key_count),
        ("keys_expiring", "Live keys with an expiry.", store.expiring_key_count),
        (
            "tombstones",
            "Deletions, and keys that have ended, kept until all replicas know of them.",
            store.tombstone_count,
        ),
        ("payload_bytes", "Bytes of live keys and values.", store.payload_bytes),
        ("store_memory_bytes", "Memory of records and index.", store.memory_bytes),
        ("used_memory_bytes", "Memory accounted for.", totals.used_bytes()),
        ("resident_memory_bytes", "Resident set of the process.", resident_bytes()),
        ("clients", "Connected clients.", totals.all.client_count),
        ("subscribed_clients", "Clients with subscriptions.", totals.all.subscriber_count as u64),
        ("tracking_clients", "Clients with near caches.", totals.all.tracking_counts[0] as u64),
        ("client_memory_bytes", "Memory of clients' buffers.", totals.all.client_bytes),
        ("waiting_bytes", "Requests that wait for something.", totals.all.waiting_bytes),
        ("unread_bytes", "Replies that clients have not taken.", totals.all.unread_bytes),
        ("cores_stopped", "Cores that have stopped after a panic.", stopped_count(handle)),
    ];
    for (name, help, value) in gauges {
        metric(&mut out, name, "gauge", help, value);
    }
    metric(&mut out, "uptime_seconds", "gauge", "Time since the start.", uptime);
    write_sums(&mut out, totals);
    if let Some(log) = &totals.all.log {
        write_log(&mut out, log);
    }
    write_uploads(&mut out, &handle.node().snapshots.uploads().unwrap_or_default());
    write_turns(&mut out, &totals.all);
    if per_core {
        write_per_core(&mut out, totals);
    }
    out
}

fn write_sums(out: &mut String, totals: &Totals) {
    let (counters, store) = (&totals.all.counters, &totals.all.store);
    let sums: [(&str, &str, u64); 18] = [
        ("commands_total", "Commands begun.", counters.commands),
        ("errors_total", "Error replies.", counters.errors.total),
        ("forwarded_total", "Requests forwarded to another core.", counters.forwarded),
        ("connections_total", "Connections received.", counters.connections_received),
        (
            "multi_unisolated_total",
            "Blocks of MULTI whose requests ran one by one.",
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
            "Clients closed for unread replies.",
            counters.output_disconnects,
        ),
        ("strangers_closed_total", "Clients closed without login.", counters.stranger_disconnects),
        ("input_bytes_total", "Bytes received from clients.", counters.input_bytes),
        ("output_bytes_total", "Bytes sent to clients.", counters.output_bytes),
        ("hits_total", "Lookups that found a value.", store.hit_count),
        ("misses_total", "Lookups that found none.", store.miss_count),
        ("shared_reads_total", "Reads in callers' threads, estimated.", store.shared_read_count),
        ("expired_total", "Records that died of their expiry.", store.expired_count),
        ("evicted_total", "Records evicted to make room.", store.evicted_count),
        ("turns_total", "Turns of the cores' loops.", counters.turns),
        ("sleeps_total", "Times a core went to sleep.", counters.sleeps),
    ];
    for (name, help, value) in sums {
        metric(out, name, "counter", help, value);
    }
}

/// Writes how snapshots leave the machine; all is 0 where none does.
fn write_uploads(out: &mut String, figures: &UploadFigures) {
    let UploadFigures { sent_count, sent_bytes, failed_count, waiting_count, .. } = *figures;
    let (is_failing, newest) = (figures.trouble().is_some(), figures.newest_ms / 1_000);
    for (name, kind, help, value) in [
        ("uploads_total", "counter", "Snapshots that were sent and checked.", sent_count),
        ("upload_bytes_total", "counter", "Bytes of these snapshots.", sent_bytes),
        ("upload_failures_total", "counter", "Failures to send or remove one.", failed_count),
        ("uploads_waiting", "gauge", "Snapshots that are not sent yet.", waiting_count),
        ("upload_failing", "gauge", "1 while uploads fail, or are damaged.", is_failing.into()),
        ("upload_timestamp_seconds", "gauge", "Moment of the newest one sent in this run.", newest),
    ] {
        metric(out, &format!("snapshot_{name}"), kind, help, value);
    }
}

fn stopped_count(handle: &Handle) -> u64 {
    handle.stopped_cores().len() as u64
}

/// Writes the metrics of the shards' logs, for stores that have one.
fn write_log(out: &mut String, log: &LogStats) {
    let gauges: [(&str, &str, u64); 8] = [
        ("disk_bytes", "Bytes of the files of the logs.", log.disk_bytes),
        ("live_bytes", "Bytes in them that are records which still count.", log.live_bytes),
        ("segments", "Files of the logs.", log.segment_count),
        ("index_bytes", "Memory of the index.", log.index_bytes),
        ("cache_bytes", "Memory of the records kept in memory.", log.cache_bytes),
        ("buffer_bytes", "Memory of what is on its way to disk.", log.buffer_bytes),
        ("failed_shards", "Shards that take no writes: a write has failed.", log.failed_count),
        ("full_shards", "Shards that refuse writes: the disk is full.", log.full_count),
    ];
    for (name, help, value) in gauges {
        metric(out, &format!("log_{name}"), "gauge", help, value);
    }
    let times: [(&str, &str, f64); 3] = [
        ("space_amplification", "Disk bytes a live byte.", space_amplification(log)),
        ("sync_seconds_last", "Time of the last durable write.", seconds(log.sync_nanos_last)),
        ("sync_seconds_max", "The longest such time.", seconds(log.sync_nanos_max)),
    ];
    for (name, help, value) in times {
        metric(out, &format!("log_{name}"), "gauge", help, value);
    }
    let sums: [(&str, &str, u64); 9] = [
        ("records", "Records written for clients.", log.record_count),
        ("commits", "Writes that carried them.", log.commit_count),
        ("syncs", "Writes that were made durable.", log.sync_count),
        ("written_bytes", "Bytes written for clients, padding included.", log.written_bytes),
        ("compacted_bytes", "Bytes that compaction wrote again.", log.compacted_bytes),
        ("reads", "Records read from disk for clients.", log.read_count),
        ("read_errors", "Reads that the disk refused.", log.read_error_count),
        ("damages", "Places found damaged, at start or since.", log.damaged_count),
        ("scrubbed_bytes", "Bytes read in search of damage, and found sound.", log.scrubbed_bytes),
    ];
    for (name, help, value) in sums {
        metric(out, &format!("log_{name}_total"), "counter", help, value);
    }
}

/// Writes how busy the cores were, and the longest turns by cause.
fn write_turns(out: &mut String, all: &Snapshot) {
    let (busy, longest) = (seconds(all.counters.busy_nanos), &all.longest);
    metric(out, "busy_seconds_total", "counter", "Time in which cores had something to do.", busy);
    let name = "wait_seconds_total";
    let help = "Time that requests have waited, all together, and for what.";
    let _ = writeln!(out, "# HELP gridkv_{name} {help}\n# TYPE gridkv_{name} counter");
    for (reason, key) in Waits::REASONS {
        let waited = all.counters.waits.get(key).as_secs_f64();
        let _ = writeln!(out, "gridkv_{name}{{for=\"{reason}\"}} {waited}");
    }
    let name = "turn_seconds_max";
    let help =
        "The longest turn of a core's loop in the last ten seconds or more, and what took long.";
    let _ = writeln!(out, "# HELP gridkv_{name} {help}\n# TYPE gridkv_{name} gauge");
    for (cause, took) in longest.iter() {
        let _ = writeln!(out, "gridkv_{name}{{cause=\"{cause}\"}} {}", took.as_secs_f64());
    }
}

/// Bytes on disk per live byte; 0 without live bytes.
#[expect(clippy::cast_precision_loss, reason = "a ratio for people needs no more digits")]
pub(crate) fn space_amplification(log: &LogStats) -> f64 {
    if log.live_bytes == 0 { 0.0 } else { log.disk_bytes as f64 / log.live_bytes as f64 }
}

pub(crate) fn seconds(nanos: u64) -> f64 {
    Duration::from_nanos(nanos).as_secs_f64()
}

fn write_per_core(out: &mut String, totals: &Totals) {
    type Value = fn(&Snapshot) -> u64;
    let series: [(&str, &str, &str, Value); 3] = [
        ("core_commands_total", "counter", "Commands begun.", |core| core.counters.commands),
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
