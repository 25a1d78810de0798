//! The metrics that the soak test samples between faults, and the report of their growth.
//!
//! Per-process metrics come from the anchor node, which is never restarted by a fault. State that
//! outlives a process is also sampled on the other nodes, where crashes may leave garbage.
//! Latencies are fitted and reported but never fail a run, because they depend as much on the
//! machine as on the server.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use super::growth::{Allowance, DURATION_MIN, Point, Trend, Verdict, fit};
use super::monitor::Monitor;
use super::testbed::{ANCHOR, Testbed};
use crate::cluster::Member;

const MIB: f64 = 1_048_576.0;
const MEMORY: Allowance = Allowance { noise: 2.0, per_data_byte: 3.0 / MIB };
/// The noise of the disk usage, in MiB, with log files of 1 MiB.
pub(super) const DISK_NOISE_SMALL: f64 = 4.0;
/// The same with the default size. Each of the two shards fills a file of 64 MiB before compaction
/// can free it, which may take longer than the windows of [`fit`].
pub(super) const DISK_NOISE_DEFAULT: f64 = 128.0;
/// The tombstone count follows throughput, which rises when a shared machine becomes idle. A real
/// leak exceeds this limit within minutes.
const TOMBSTONES: Option<Allowance> = counter_allowance(2_000.0);

const fn counter_allowance(noise: f64) -> Option<Allowance> {
    Some(Allowance { noise, per_data_byte: 0.0 })
}

const COLUMN_COUNT: usize = 16;
/// The columns of a sample. Those without a rule are not checked for leaks.
type Columns = [(&'static str, Option<Allowance>); COLUMN_COUNT];

const fn columns(disk_noise: f64) -> Columns {
    let disk = Some(Allowance { noise: disk_noise, per_data_byte: 3.0 / MIB });
    [
        ("data, MiB", None),
        ("resident memory, MiB", Some(MEMORY)),
        ("accounted memory, MiB", Some(MEMORY)),
        ("slot state, MiB", Some(Allowance { noise: 2.0, per_data_byte: 0.0 })),
        // A client stays on a node until it fails, so the clients collect on the anchor.
        ("client connections", None),
        ("other sockets", counter_allowance(4.0)),
        // Each log file is open, so their number follows the disk usage, which has its own rule.
        ("open log files", None),
        ("other descriptors", counter_allowance(2.0)),
        ("threads", counter_allowance(3.0)),
        ("disk, MiB", disk),
        ("tombstones", TOMBSTONES),
        ("disk of the others, MiB", disk),
        ("tombstones of the others", TOMBSTONES),
        ("latency p50, ms", None),
        ("latency p99, ms", None),
        ("longest iteration, ms", None),
    ]
}

/// All samples so far. Each is also written to a file as one line.
#[derive(Debug)]
pub(super) struct Samples {
    columns: Columns,
    rows: Vec<(f64, [f64; COLUMN_COUNT])>,
    file: File,
}

impl Samples {
    pub(super) fn new(path: &Path, disk_noise: f64) -> std::io::Result<Self> {
        let columns = columns(disk_noise);
        let mut file = File::create(path)?;
        writeln!(file, "seconds\t{}", columns.map(|(name, _)| name).join("\t"))?;
        Ok(Self { columns, rows: Vec::new(), file })
    }

    pub(super) fn record(
        &mut self,
        elapsed: Duration,
        testbed: &mut Testbed,
        monitor: &Monitor,
    ) -> Result<(), String> {
        let (mut others_disk, mut others_tombstones) = (0.0_f64, 0.0_f64);
        for site in testbed.running().into_iter().filter(|it| *it != ANCHOR) {
            let member = testbed.member(site);
            others_disk = others_disk.max(disk_bytes(&member.data) as f64);
            others_tombstones = others_tombstones.max(member.metric("gridkv_tombstones") as f64);
        }
        let [median, tail] = {
            let latencies = &mut monitor.state().latencies;
            let quantiles = [0.5, 0.99].map(|it| latencies.value_at_quantile(it) as f64 / 1e3);
            latencies.reset();
            quantiles
        };
        let anchor = testbed.member(ANCHOR);
        let (_, page) = anchor.program().http_get("/metrics");
        let [client_count, socket_count, log_count, other_count] = descriptor_counts(anchor)?;
        let row = [
            max_metric(&page, "gridkv_payload_bytes ")? / MIB,
            anchor.program().resident_bytes() as f64 / MIB,
            max_metric(&page, "gridkv_used_memory_bytes ")? / MIB,
            max_metric(&page, "gridkv_slot_memory_bytes ")? / MIB,
            client_count,
            socket_count,
            log_count,
            other_count,
            proc_entry_count(anchor, "task")?,
            disk_bytes(&anchor.data) as f64 / MIB,
            max_metric(&page, "gridkv_tombstones ")?,
            others_disk / MIB,
            others_tombstones,
            median,
            tail,
            max_metric(&page, "gridkv_loop_iteration_seconds_max{")? * 1e3,
        ];
        self.rows.push((elapsed.as_secs_f64(), row));
        let line = row.map(|value| format!("{value:.2}")).join("\t");
        writeln!(self.file, "{}\t{line}", elapsed.as_secs()).map_err(|error| error.to_string())
    }

    /// Prints the table of metrics and returns a short verdict. Fails if a metric leaks.
    pub(super) fn report(&self, print_line: fn(&str)) -> Result<String, String> {
        print_line(&format!(
            "{:<26}{:>10}{:>10}{:>10}{:>10}",
            "", "min", "median", "max", "per hour"
        ));
        let mut verdicts = Vec::new();
        for (column, (name, rule)) in self.columns.into_iter().enumerate() {
            let point = |(seconds, row): &(f64, [f64; COLUMN_COUNT])| Point {
                seconds: *seconds,
                value: row[column],
                data_bytes: row[0] * MIB,
            };
            let points: Vec<Point> = self.rows.iter().map(point).collect();
            let mut values: Vec<f64> = points.iter().map(|it| it.value).collect();
            values.sort_unstable_by(f64::total_cmp);
            let last = values.len() - 1;
            let (min, median, max) = (values[0], values[last / 2], values[last]);
            let trend = fit(&points, rule.unwrap_or(Allowance { noise: 0.0, per_data_byte: 0.0 }));
            let verdict =
                trend.map_or_else(String::new, |Trend { growth, per_hour, tolerance, verdict }| {
                    let detail = format!("  {verdict:?}: {growth:+.1}, tolerated {tolerance:.1}");
                    format!("{per_hour:>+10.1}{}", if rule.is_some() { &detail } else { "" })
                });
            print_line(&format!("{name:<26}{min:>10.1}{median:>10.1}{max:>10.1}{verdict}"));
            verdicts.extend(rule.and(trend).map(|it| (it.verdict, name)));
        }
        if verdicts.is_empty() {
            let (count, minutes) = (self.rows.len(), DURATION_MIN.as_secs() / 60);
            print_line(&format!(
                "GROWTH NOT EVALUATED: {count} samples are too few, or span less than {minutes} \
                 minutes"
            ));
            return Ok("growth not evaluated".to_owned());
        }
        let [leaks, unclear] = [Verdict::Leak, Verdict::Unclear].map(|verdict| {
            let names = verdicts.iter().filter(|it| it.0 == verdict).map(|it| it.1);
            names.collect::<Vec<_>>().join("; ")
        });
        match (leaks.is_empty(), unclear.is_empty()) {
            (false, _) => Err(format!("growth that the data does not explain: {leaks}")),
            (true, false) => Ok(format!("UNCLEAR growth, a longer run is needed ({unclear})")),
            (true, true) => Ok("no leak".to_owned()),
        }
    }
}

/// Returns the largest value among the metrics that start with `prefix`.
fn max_metric(page: &str, prefix: &str) -> Result<f64, String> {
    let lines = page.lines().filter(|line| line.starts_with(prefix));
    let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse().ok());
    values.reduce(f64::max).ok_or_else(|| format!("the metrics have no {prefix}"))
}

/// Returns the established connections to `port` in a table of `/proc/net/tcp`, by the names that
/// their descriptors link to. A connection that the client has closed is not among them.
fn established_sockets(table: &str, port: u16) -> BTreeSet<String> {
    const ESTABLISHED: &str = "01";
    let suffix = format!(":{port:04X}");
    let name = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, _, ESTABLISHED, _, _, _, _, _, inode, ..] if local.ends_with(&suffix) => {
            Some(format!("socket:[{inode}]"))
        }
        _ => None,
    };
    table.lines().filter_map(name).collect()
}

/// Counts the descriptors of connected clients, of other sockets, of existing files under the data
/// directory, and all others. A client or a file counts once, so its further descriptors count as
/// other ones, as do those of deleted files.
fn descriptor_counts(member: &mut Member) -> Result<[f64; 4], String> {
    let table = std::fs::read_to_string(format!("/proc/{}/net/tcp", member.program().id()));
    let table = table.map_err(|error| format!("{}: {error}", member.name))?;
    let mut clients = established_sockets(&table, member.program().address.port());
    let entries = std::fs::read_dir(format!("/proc/{}/fd", member.program().id()));
    let entries = entries.map_err(|error| format!("{}: {error}", member.name))?;
    let (mut counts, mut files) = ([0.0; 4], BTreeSet::new());
    // A descriptor may be closed during the scan.
    for target in entries.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok()) {
        let name = target.to_string_lossy().into_owned();
        let kind = match () {
            () if clients.remove(&name) => 0,
            () if name.starts_with("socket:") => 1,
            () if target.starts_with(&member.data) && target.is_file() && files.insert(name) => 2,
            () => 3,
        };
        counts[kind] += 1.0;
    }
    Ok(counts)
}

fn proc_entry_count(member: &mut Member, directory: &str) -> Result<f64, String> {
    let entries = std::fs::read_dir(format!("/proc/{}/{directory}", member.program().id()));
    entries.map(|it| it.count() as f64).map_err(|error| format!("{}: {error}", member.name))
}

/// Returns the disk space allocated to all files under a directory, in bytes. Files deleted during
/// the scan are ignored.
fn disk_bytes(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let bytes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path()),
        metadata => metadata.map_or(0, |it| it.blocks() * 512),
    });
    bytes.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_connection_is_not_a_client() {
        // A listener, a client, a client that has closed its end, and an outgoing connection.
        let table = "sl local_address rem_address st tx_queue rx_queue tr tm->when retrnsmt uid
            0: 0100007F:1CD3 00000000:0000 0A 0:0 00:0 0 0 0 11 1
            1: 0100007F:1CD3 0100007F:A001 01 0:0 00:0 0 0 0 12 1
            2: 0100007F:1CD3 0100007F:A002 08 0:0 00:0 0 0 0 13 1
            3: 0100007F:A001 0100007F:1CD3 01 0:0 00:0 0 0 0 14 1";
        assert_eq!(Vec::from_iter(established_sockets(table, 7379)), ["socket:[12]"]);
    }
}
