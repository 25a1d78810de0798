//! The Prometheus metrics of clients and of the cluster, and the process statistics that `INFO`
//! reports.

use std::fmt::Write as _;
use std::time::Duration;

use gridkv_core::acl::denied::Reason;
use gridkv_core::error::Error;

use super::commands::reports::latency::request_stats;
use super::driver::ServerCore;
use crate::api::handle::Handle;
use crate::api::health::{Health, HealthVerdict};
use crate::api::metrics::{metric, seconds, write_header};
use crate::backup::snapshot::Snapshots;
use crate::peers::status::{MetricRow, PeerStatus, Status};
use crate::runtime::node::CONTROL_CORE;
use crate::telemetry::requests::{RequestStats, Sizes};

/// Returns the metrics in the Prometheus text format.
pub(super) async fn collect(handle: &Handle) -> Result<String, Error> {
    let mut text = String::new();
    write_security(&mut text, handle);
    write_request_histograms(&mut text, &request_stats(handle).await?);
    let health = handle.health().await?;
    write_health(&mut text, &health);
    write_capacity(&mut text, handle).await?;
    if handle.is_replicated()
        && let Ok(status) = Status::collect(handle).await
    {
        write_cluster(&mut text, &status, &health);
    }
    Ok(text)
}

fn write_health(out: &mut String, health: &Health) {
    let verdict = match health.verdict() {
        HealthVerdict::Ok => 0,
        HealthVerdict::Degraded => 1,
        HealthVerdict::Down => 2,
    };
    metric(out, "health", "gauge", "0 if the node is OK, 1 if degraded, 2 if down.", verdict);
}

/// Writes the limits of memory and disk.
async fn write_capacity(out: &mut String, handle: &Handle) -> Result<(), Error> {
    let limit = |host: &mut ServerCore| host.state.settings.max_memory;
    let limit = handle.caller().on_core(CONTROL_CORE, limit).await?;
    let help = "Limit on the memory of records and index; 0 if there is none.";
    metric(out, "max_memory_bytes", "gauge", help, limit.unwrap_or(0));
    if let Some([free_bytes, total_bytes]) = Snapshots::of(handle.node()).disk_space() {
        let help = "Free space on the file system of the data directory.";
        metric(out, "disk_free_bytes", "gauge", help, free_bytes);
        metric(out, "disk_total_bytes", "gauge", "Size of that file system.", total_bytes);
    }
    Ok(())
}

/// Writes the counts of denied requests and the expiry time of the TLS certificate.
fn write_security(out: &mut String, handle: &Handle) {
    let denied = |reason| handle.node().server().users.acl_log.count(reason);
    let (help, count) = ("Failed authentication attempts.", denied(Reason::Login));
    metric(out, "logins_denied_total", "counter", help, count);
    let help = "Requests denied for lack of permission.";
    let count = denied(Reason::Command) + denied(Reason::Key);
    metric(out, "requests_denied_total", "counter", help, count);
    if let Some(tls_listener) = &handle.node().server().tls_listener {
        let help = "Expiry of the certificate on the client port, in Unix seconds.";
        let name = "tls_certificate_end_timestamp_seconds";
        metric(out, name, "gauge", help, tls_listener.certificate_expiry());
    }
}

/// Writes this node's view of the cluster metrics.
fn write_cluster(out: &mut String, status: &Status, health: &Health) {
    let is_serving = health.verdict() != HealthVerdict::Down;
    let help = "1 if all keys are available at quorum.";
    metric(out, "cluster_serving", "gauge", help, u8::from(is_serving));
    let help = "Slots without a quorum of reachable replicas with working disks.";
    metric(out, "cluster_unavailable_slots", "gauge", help, health.unavailable_slot_count);
    for MetricRow { name, kind, help, value } in status.metric_rows() {
        metric(out, &format!("cluster_{name}"), kind, help, value);
    }
    write_peers(out, &status.peers);
}

/// Maximum number of members that get their own series.
const PEER_COUNT_MAX: usize = 256;

/// Writes the connection and traffic metrics of each member.
fn write_peers(out: &mut String, peers: &[PeerStatus]) {
    type Value = fn(&PeerStatus) -> Option<f64>;
    #[expect(clippy::cast_precision_loss, reason = "Prometheus samples are f64")]
    const fn count(value: u64) -> Option<f64> {
        Some(value as f64)
    }
    let series: [(&str, &str, &str, Value); 7] = [
        ("links", "gauge", "Open connections with a member.", |it| count(it.links)),
        ("bytes_in_total", "counter", "Bytes from a member.", |it| count(it.traffic.bytes_in)),
        ("bytes_out_total", "counter", "Bytes to a member.", |it| count(it.traffic.bytes_out)),
        ("messages_in_total", "counter", "Messages from a member.", |it| {
            count(it.traffic.messages_in)
        }),
        ("messages_out_total", "counter", "Messages to a member.", |it| {
            count(it.traffic.messages_out)
        }),
        ("queued_bytes", "gauge", "Bytes queued for a member.", |it| count(it.queued_bytes)),
        ("round_trip_seconds", "gauge", "Highest smoothed round-trip time to a member.", |it| {
            it.round_trip_us.map(|micros| Duration::from_micros(micros).as_secs_f64())
        }),
    ];
    for (name, kind, help, value) in series {
        let name = format!("cluster_peer_{name}");
        write_header(out, &name, kind, help);
        for peer in peers.iter().take(PEER_COUNT_MAX) {
            let id = peer.id.replace('\\', "\\\\").replace('"', "\\\"");
            if let Some(value) = value(peer) {
                let _ = writeln!(out, "gridkv_{name}{{peer=\"{id}\"}} {value}");
            }
        }
    }
}

/// Upper bounds of the request latency histogram buckets, in microseconds.
const BUCKETS_MICROS: [u32; 16] = [
    10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000,
    500_000, 1_000_000,
];

/// Writes histograms of request latency by command family, and of request and reply sizes.
fn write_request_histograms(out: &mut String, request_stats: &RequestStats) {
    let name = "gridkv_request_seconds";
    let help = "Time from reading a request to sending its reply.";
    write_header(out, "request_seconds", "histogram", help);
    for (family, latency) in request_stats.families() {
        for micros in BUCKETS_MICROS {
            let count = latency.histogram.count_between(0, u64::from(micros) * 1_000);
            let bound = f64::from(micros) / 1e6;
            let _ = writeln!(out, "{name}_bucket{{family=\"{family}\",le=\"{bound}\"}} {count}");
        }
        let count = latency.histogram.len();
        let _ = writeln!(out, "{name}_bucket{{family=\"{family}\",le=\"+Inf\"}} {count}");
        let _ = writeln!(out, "{name}_sum{{family=\"{family}\"}} {}", seconds(latency.nanos));
        let _ = writeln!(out, "{name}_count{{family=\"{family}\"}} {count}");
    }
    write_sizes(out, "request_bytes", "Sizes of requests.", &request_stats.requests);
    write_sizes(out, "reply_bytes", "Sizes of replies.", &request_stats.replies);
}

fn write_sizes(out: &mut String, name: &str, help: &str, sizes: &Sizes) {
    write_header(out, name, "histogram", help);
    let mut count = 0;
    for (bits, bucket_count) in sizes.counts.iter().enumerate() {
        count += bucket_count;
        // Buckets from 64 bytes to 16 MiB, in steps of a factor of four.
        if (6..=24).contains(&bits) && bits % 2 == 0 {
            let bound = (1_u64 << bits) - 1;
            let _ = writeln!(out, "gridkv_{name}_bucket{{le=\"{bound}\"}} {count}");
        }
    }
    let _ = writeln!(out, "gridkv_{name}_bucket{{le=\"+Inf\"}} {count}");
    let _ = writeln!(out, "gridkv_{name}_sum {}\ngridkv_{name}_count {count}", sizes.bytes);
}

/// Returns the peak resident set size of the process in bytes, or 0 if it is unavailable.
pub(crate) fn peak_resident_bytes() -> u64 {
    read_proc_bytes("/proc/self/status", "VmHWM:")
}

/// Returns the machine's total memory in bytes, or 0 if it is unavailable.
pub(crate) fn total_memory_bytes() -> u64 {
    read_proc_bytes("/proc/meminfo", "MemTotal:")
}

/// Reads the KiB value of the line `name` in a `/proc` file, and returns it in bytes.
fn read_proc_bytes(file: &str, name: &str) -> u64 {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let number = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    number.unwrap_or(0) * 1_024
}

/// CPU time of the process, in seconds.
pub(crate) struct CpuTime {
    pub(crate) user: f64,
    pub(crate) system: f64,
}

pub(crate) fn cpu_time() -> CpuTime {
    let ticks = |index: usize, stat: &str| {
        let (_, fields) = stat.rsplit_once(')')?;
        fields.split_whitespace().nth(index)?.parse::<f64>().ok()
    };
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let ticks_per_second =
        f64::from(u32::try_from(rustix::param::clock_ticks_per_second()).unwrap_or(100));
    let seconds = |index| ticks(index, &stat).unwrap_or(0.0) / ticks_per_second;
    // `utime` and `stime` are fields 14 and 15 in proc(5), and the command name is field 2.
    CpuTime { user: seconds(11), system: seconds(12) }
}
