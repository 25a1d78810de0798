//! Benchmark reports, in human-readable and machine-readable formats.
//!
//! JSON field names include their unit. A value that could not be measured is `null`, never zero.

/// Like `write!` for a `String`, where writing cannot fail.
macro_rules! append {
    ($out:expr, $($format:tt)*) => {
        $out.push_str(&format!($($format)*))
    };
}

/// Like `writeln!` for a `String`.
macro_rules! append_line {
    ($out:expr, $($format:tt)*) => {
        $out.push_str(&(format!($($format)*) + "\n"))
    };
}

pub mod bottleneck;
mod csv;
pub(crate) mod facts;
pub mod hgrm;
pub mod html;
mod kinds;
pub(crate) mod markdown;
mod notes;
mod pages;
mod publish;
mod tables;
mod text;
pub(crate) mod units;

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use serde::Serialize;

use self::bottleneck::Concurrency;
use crate::drivers::{GeneratorUsage, Measurement};
use crate::jobs::JobMetrics;
use crate::options::{CallStyle, MeasureOptions, TargetName};
use crate::pace::Arrivals;
use crate::proc::Machine;
use crate::record::{ErrorCounts, Latencies, LatencySummary};
use crate::timeline::TimelinePoint;
use crate::workload::{Operation, Workload};

pub use kinds::{
    BaselineReport, ClusterReport, CompareReport, Comparison, RunReport, SentinelRun, SweepReport,
    TuneReport,
};
pub use notes::{Note, NoteCode, NoteKind};
pub use publish::{Report, print, print_failure, publish, write_json};

/// The version of the JSON schema, which `bench/README.md` describes. It changes when a field is
/// removed or changes its meaning.
pub const SCHEMA: &str = "gridkv-bench/5";

/// The experimental setup of a run: command, date, machine, workload and load.
#[derive(Clone, Debug, Serialize)]
pub struct Setup {
    /// [`SCHEMA`].
    pub schema: &'static str,
    /// The command line.
    pub command: String,
    /// Start of the run, in UTC.
    pub date: String,
    /// The machine.
    pub machine: Machine,
    /// The workload.
    pub workload: WorkloadReport,
    /// The load parameters.
    pub load: LoadReport,
}

impl Setup {
    /// Like [`Setup::new`], with the workload built from `options`.
    pub(crate) fn from_options(
        command_line: String,
        options: &MeasureOptions,
        targets: &[TargetName],
    ) -> Result<Self, String> {
        Ok(Self::new(command_line, &options.workload.workload()?, options, targets))
    }

    /// Describes a run that starts now on this machine.
    pub fn new(
        command_line: String,
        workload: &Workload,
        options: &MeasureOptions,
        targets: &[TargetName],
    ) -> Self {
        Self {
            schema: SCHEMA,
            command: command_line,
            date: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
            machine: Machine::detect(),
            workload: WorkloadReport::new(workload),
            load: LoadReport::new(options, targets),
        }
    }
}

/// The description of a [`Workload`] in a report.
#[derive(Clone, Debug, Serialize)]
pub struct WorkloadReport {
    /// The preset's name, if any.
    pub name: Option<&'static str>,
    /// A description of the server or files from which the workload was derived.
    pub origin: Option<String>,
    /// The ways in which the workload differs from its origin.
    pub caveats: Vec<String>,
    /// True if keys and sizes come from replayed files.
    pub is_replayed: bool,
    /// Number of keys.
    pub keys: u64,
    /// Key sizes, in the syntax of `--key-size`.
    pub key_bytes: String,
    /// Value sizes, in the syntax of `--value-size`.
    pub value_bytes: String,
    /// The collections, in the syntax of `--collection`.
    pub collections: Vec<String>,
    /// True if every value consists of freshly generated random bytes.
    pub distinct: bool,
    /// The operations; their shares add up to 1.
    pub mix: Vec<OperationShare>,
    /// Number of blocking consumers of a queue workload.
    pub consumers: usize,
    /// True if a get that finds no key then writes it.
    pub set_on_miss: bool,
    /// The distribution of requests over keys.
    pub distribution: String,
    /// The minimum and maximum rows per scan, if the mix includes scans.
    pub scan_rows: Option<(u32, u32)>,
    /// The minimum and maximum time to live of written keys.
    pub ttl_seconds: Option<(f64, f64)>,
    /// The random seed.
    pub seed: u64,
}

/// One operation of a mix.
#[derive(Clone, Debug, Serialize)]
pub struct OperationShare {
    /// The operation's name.
    pub operation: String,
    /// The command template, for a user-defined operation.
    pub command: Option<String>,
    /// The fraction of requests, from 0 to 1.
    pub share: f64,
    /// False if it may need numbered keys that `--load` does not write.
    #[serde(skip)]
    pub has_loaded_keys: bool,
}

impl WorkloadReport {
    fn new(workload: &Workload) -> Self {
        let mix = workload.mix.shares().iter().map(|&(operation, share)| OperationShare {
            operation: workload.operation_name(operation).to_owned(),
            command: match operation {
                Operation::Command(index) if workload.trace.is_none() => {
                    Some(workload.commands[usize::from(index)].text.clone())
                }
                _ => None,
            },
            share,
            has_loaded_keys: workload.loads_keys_of(operation),
        });
        let seconds = |(min, max): (Duration, Duration)| (min.as_secs_f64(), max.as_secs_f64());
        Self {
            name: workload.name,
            origin: workload.origin.clone(),
            caveats: workload.caveats.clone(),
            is_replayed: workload.trace.is_some(),
            keys: workload.key_count,
            key_bytes: workload.key_sizes.to_string(),
            value_bytes: workload.value_sizes.to_string(),
            collections: workload.collections.iter().map(ToString::to_string).collect(),
            distinct: workload.is_distinct,
            mix: mix.collect(),
            consumers: workload.consumer_count,
            set_on_miss: workload.sets_on_miss,
            distribution: workload.distribution.to_string(),
            scan_rows: workload.mix.contains(Operation::Scan).then_some(workload.scan_rows),
            ttl_seconds: workload.time_to_live.map(seconds),
            seed: workload.seed,
        }
    }
}

/// The kind of pacing; see [`crate::pace`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum LoopKind {
    /// Requests start on a schedule.
    Open,
    /// Each request waits for the reply to the previous one.
    Closed,
}

/// The load parameters. Options that apply to none of the targets are `None`.
#[derive(Clone, Debug, Serialize)]
#[expect(missing_docs, reason = "the fields mirror the command-line options")]
pub struct LoadReport {
    pub pace: LoopKind,
    pub offered_rate: Option<f64>,
    pub arrivals: Option<&'static str>,
    pub connections: Option<usize>,
    pub pipeline: Option<usize>,
    pub threads: Option<usize>,
    pub calls: Option<&'static str>,
    pub batch: Option<usize>,
    pub agents: usize,
    pub duration_seconds: Option<f64>,
    pub warmup_seconds: f64,
    pub errors_max: f64,
}

impl LoadReport {
    /// Clears a parameter that varies between the points of a sweep.
    pub(crate) fn mark_swept(&mut self, param: &str) {
        match param {
            "connections" => self.connections = None,
            "pipeline" => self.pipeline = None,
            "threads" => self.threads = None,
            "batch" => self.batch = None,
            "rate" => self.mark_rate_swept(),
            _ => {}
        }
    }

    /// Marks the load as an open loop with a varying rate.
    pub(crate) fn mark_rate_swept(&mut self) {
        self.pace = LoopKind::Open;
        self.offered_rate = None;
    }

    /// Returns a message if too many requests of a run have failed, or were never sent.
    pub(super) fn failure_of(&self, run: &RunMetrics) -> Option<String> {
        // A sweep of the rate is meant to reach an overload.
        let unsent = || self.offered_rate.and_then(|_| run.too_many_unsent(self.errors_max));
        // A single pause of a busy machine can cover a shorter run.
        let is_empty = run.requests == 0 && self.pace == LoopKind::Closed && run.seconds >= 0.5;
        let empty = || is_empty.then(|| "no request has completed".to_owned());
        run.too_many_errors(self.errors_max).or_else(unsent).or_else(empty)
    }

    fn new(options: &MeasureOptions, targets: &[TargetName]) -> Self {
        let has_remote = targets.iter().any(|it| matches!(it, TargetName::Remote(_)));
        let has_embedded = targets.contains(&TargetName::Embedded);
        let has_load_threads = has_remote || has_embedded;
        Self {
            pace: if options.rate.is_some() { LoopKind::Open } else { LoopKind::Closed },
            offered_rate: options.rate,
            arrivals: options.rate.map(|_| match options.arrivals {
                Arrivals::Fixed => "fixed",
                Arrivals::Poisson => "poisson",
            }),
            connections: has_remote.then(|| options.connections.max(options.threads)),
            pipeline: has_load_threads.then_some(options.pipeline),
            threads: has_load_threads.then_some(options.threads),
            calls: has_embedded.then_some(match options.engine.calls {
                CallStyle::Blocking => "blocking",
                CallStyle::Async => "async",
                CallStyle::Batch => "batch",
            }),
            batch: targets.contains(&TargetName::InCore).then_some(options.engine.batch),
            agents: options.agents.len(),
            duration_seconds: options.time_limit().map(|it| it.as_secs_f64()),
            warmup_seconds: options.warmup.as_secs_f64(),
            errors_max: options.errors_max,
        }
    }
}

/// The results of one measurement.
#[derive(Clone, Debug, Serialize)]
pub struct RunMetrics {
    /// The reason why the measurement stopped early, if it did.
    pub abort_reason: Option<String>,
    /// Duration of the measurement.
    pub seconds: f64,
    /// The offered load of an open loop, in requests per second.
    pub offered_rate: Option<f64>,
    /// Number of requests that started within the measurement window and succeeded.
    pub requests: u64,
    /// Throughput: successful replies per second that arrived within the measurement window.
    pub rate: Option<f64>,
    /// The latency at the bound's percentile, if a bound was given.
    pub bound_latency_us: Option<f64>,
    /// Another target's external server that used CPU time during this measurement.
    pub noisy_neighbor: Option<NoisyNeighbor>,
    /// The error counts.
    pub errors: ErrorCounts,
    /// Number of reads that found no key.
    pub missing_keys: u64,
    /// The fraction of the gets that found their key. Not measured for `in-core`.
    pub hit_rate: Option<f64>,
    /// Number of pops in the mix that found no job. They are not part of the other results.
    pub empty_pops: u64,
    /// The result of a queue workload.
    pub jobs: Option<JobMetrics>,
    /// Latency of all requests. In an open loop this is the response time, from the intended start.
    pub latency: Option<LatencySummary>,
    /// Service time in an open loop, from the actual start.
    pub latency_service: Option<LatencySummary>,
    /// Latencies per operation.
    pub operations: Vec<OperationMetrics>,
    /// Delays between intended and actual start times in an open loop.
    pub send_delay: Option<LatencySummary>,
    /// The server's CPU usage.
    pub server: Option<ServerMetrics>,
    /// The load generator's CPU usage, if it is separate from the target's.
    pub generator: Option<GeneratorUsage>,
    /// The CPUs of the cores of an in-process engine.
    pub engine_cpus: Vec<usize>,
    /// Throughput per engine core.
    pub rate_per_core: Option<f64>,
    /// The sampling interval: one in this many requests was timed.
    pub latency_stride: u64,
    /// The latency curve: pairs of a quantile in `[0, 1)` and its latency in microseconds.
    pub curve: Vec<(f64, f64)>,
    /// The same curve for service times.
    pub curve_service: Vec<(f64, f64)>,
    /// Throughput and latency over time.
    pub timeline: Vec<TimelinePoint>,
    /// The conditions from which the notes name the bottleneck.
    #[serde(skip)]
    pub concurrency: Option<Concurrency>,
    /// The full histogram, for merging and for `--hgrm` output.
    #[serde(skip)]
    pub latencies: Option<Latencies>,
}

/// A server that was busy while another target was measured.
#[derive(Clone, Debug, Serialize)]
pub struct NoisyNeighbor {
    /// The server's display name.
    pub name: String,
    /// Mean number of CPUs that the server used.
    pub cpus_busy: f64,
}

/// The latencies of one operation.
#[derive(Clone, Debug, Serialize)]
pub struct OperationMetrics {
    /// The operation's name.
    pub operation: String,
    /// The latency percentiles.
    pub latency: LatencySummary,
    /// The latency curve, as in [`RunMetrics::curve`].
    pub curve: Vec<(f64, f64)>,
}

/// The CPU usage of the server's processes during a measurement.
#[derive(Clone, Debug, Serialize)]
pub struct ServerMetrics {
    /// The IDs of the listening processes.
    pub process_ids: Vec<u32>,
    /// True if the CPU time includes the callers, as it does for an in-process engine.
    pub includes_callers: bool,
    /// The CPUs to which the server's threads are pinned; empty if they are unpinned.
    pub pinned_cpus: BTreeSet<usize>,
    /// CPU time per reply, including error replies.
    pub cpu_us_per_request: Option<f64>,
    /// User time per reply.
    pub user_us_per_request: Option<f64>,
    /// System time per reply.
    pub system_us_per_request: Option<f64>,
    /// Mean number of CPUs in use.
    pub cpus_busy: Option<f64>,
    /// Mean number of threads that were runnable but waiting for a CPU.
    pub cpus_awaited: Option<f64>,
}

impl RunMetrics {
    /// Computes the results of `measurement`. The offered rate, the latency at the bound and the
    /// noisy neighbor are not part of it; a caller that knows them sets them.
    pub fn new(measurement: &Measurement) -> Self {
        let Measurement { recorder, window, abort_reason, server, generator, .. } = measurement;
        let seconds = window.as_secs_f64();
        let replies = recorder.replies();
        let reply_count = replies.completed + replies.refused;
        let all = recorder.merged_latencies();
        let per = |amount: f64, divisor: f64| (divisor > 0.0).then(|| amount / divisor);
        let core_seconds = seconds * measurement.engine_cpus.len() as f64;
        Self {
            abort_reason: abort_reason.clone(),
            seconds,
            requests: recorder.completed,
            rate: per(replies.completed as f64, seconds),
            offered_rate: None,
            bound_latency_us: None,
            noisy_neighbor: None,
            errors: recorder.errors.clone(),
            missing_keys: recorder.missing,
            hit_rate: recorder.hit_rate(),
            empty_pops: recorder.empty_pops,
            jobs: recorder.jobs.clone(),
            latency: all.summary(),
            latency_service: recorder.service.as_ref().and_then(|it| it.summary()),
            operations: operation_metrics(measurement),
            send_delay: recorder.send_delays.summary(),
            server: server.as_ref().map(|server| {
                let micros = |time: Duration| time.as_secs_f64() * 1e6;
                ServerMetrics {
                    process_ids: server.process_ids.clone(),
                    includes_callers: server.includes_callers,
                    pinned_cpus: server.pinned_cpus.clone(),
                    cpu_us_per_request: per(micros(server.cpu.total), reply_count as f64),
                    user_us_per_request: per(micros(server.cpu.user), reply_count as f64),
                    system_us_per_request: per(micros(server.cpu.system), reply_count as f64),
                    cpus_busy: per(server.cpu.total.as_secs_f64(), seconds),
                    cpus_awaited: per(server.cpu_wait.as_secs_f64(), seconds),
                }
            }),
            generator: generator.clone(),
            engine_cpus: measurement.engine_cpus.clone(),
            rate_per_core: per(replies.completed as f64, core_seconds),
            latency_stride: measurement.latency_stride,
            curve: all.curve(),
            curve_service: recorder.service.as_ref().map(|it| it.curve()).unwrap_or_default(),
            timeline: measurement.timeline.clone(),
            concurrency: measurement.concurrency,
            latencies: Some(all),
        }
    }

    /// Returns true if the target was a GridKV engine in this process.
    fn is_in_process(&self) -> bool {
        !self.engine_cpus.is_empty()
    }

    /// Returns the number of acknowledged jobs that were lost.
    pub fn lost_jobs(&self) -> usize {
        self.jobs.as_ref().map_or(0, |it| it.counts.lost)
    }

    /// Returns the fraction of sent requests that failed.
    pub fn error_share(&self) -> f64 {
        let failed = (self.errors.error_replies + self.errors.unanswered) as f64;
        if failed > 0.0 { failed / (failed + self.requests as f64) } else { 0.0 }
    }

    /// Returns a message if more than the fraction `share` of the requests that were due were never sent.
    pub fn too_many_unsent(&self, share: f64) -> Option<String> {
        let actual = self.errors.unsent as f64
            / (self.errors.failed_requests() + self.requests).max(1) as f64;
        (actual > share).then(|| {
            let [actual, limit] = [actual, share].map(units::percent);
            format!("the load could not be offered: {actual} of the requests were never sent, --errors-max is {limit}")
        })
    }

    /// Returns a message if more than the fraction `share` of the requests failed, which makes the
    /// results unreliable.
    pub fn too_many_errors(&self, share: f64) -> Option<String> {
        let actual = self.error_share();
        (actual > share).then(|| {
            let first = self.errors.first_error_reply.as_ref();
            let first = first.map(|it| format!("; first error: {it}")).unwrap_or_default();
            let [actual, limit] = [actual, share].map(units::percent);
            format!("{actual} of the requests failed, --errors-max is {limit}{first}")
        })
    }
}

fn operation_metrics(measurement: &Measurement) -> Vec<OperationMetrics> {
    let metrics = measurement.recorder.by_operation().filter_map(|(index, latencies)| {
        let operation = measurement.operation_names[index].clone();
        let latency = latencies.summary()?;
        Some(OperationMetrics { operation, latency, curve: latencies.curve() })
    });
    metrics.collect()
}

fn merge_latencies(runs: &[RunMetrics]) -> Latencies {
    let mut sum = Latencies::new();
    runs.iter().flat_map(|it| &it.latencies).for_each(|it| sum.merge(it));
    sum
}

#[cfg(test)]
pub(crate) mod tests;
