//! The reports, for people and for programs.
//!
//! JSON fields have their unit in their names. A figure that could not be measured is absent
//! (`null`), never zero.

mod csv;
pub mod hgrm;
pub mod html;
mod kinds;
mod markdown;
mod notes;
mod pages;
mod publish;
mod tables;
mod text;
pub(crate) mod units;
pub(crate) mod words;

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use serde::Serialize;

use crate::options::{CallStyle, MeasureOptions, TargetName};
use crate::pace::{Arrivals, Pace};
use crate::proc::Machine;
use crate::record::{Errors, Latencies, LatencySummary};
use crate::target::Measurement;
use crate::timeline::TimelinePoint;
use crate::workload::{Operation, Workload};

pub use kinds::{
    BaselineReport, ClusterReport, CompareReport, Comparison, KnobReport, RunReport, SweepReport,
    TuneReport,
};
pub use notes::Code;
pub use publish::{Report, print, print_failure, publish, write_json};

/// The version of the JSON format, which `bench/README.md` describes. It changes when a field changes its meaning or is
/// removed.
pub const SCHEMA: &str = "gridkv-bench/3";

/// The workload, the machine and the time of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Setting {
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
    /// How the target was loaded.
    pub load: LoadReport,
}

impl Setting {
    /// Like [`Setting::observe`], with the workload of the options.
    pub(crate) fn of(
        command: String,
        options: &MeasureOptions,
        targets: &[TargetName],
    ) -> Result<Self, String> {
        Ok(Self::observe(
            command,
            &options.workload.workload()?,
            options,
            &targets.iter().collect::<Vec<_>>(),
        ))
    }

    /// Describes a run that starts now on this machine.
    #[must_use]
    pub fn observe(
        command: String,
        workload: &Workload,
        options: &MeasureOptions,
        targets: &[&TargetName],
    ) -> Self {
        Self {
            schema: SCHEMA,
            command,
            date: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
            machine: Machine::observe(),
            workload: WorkloadReport::new(workload),
            load: LoadReport::new(options, targets),
        }
    }
}

/// A [`Workload`].
#[derive(Clone, Debug, Serialize)]
pub struct WorkloadReport {
    /// Its name, if it has one.
    pub name: Option<&'static str>,
    /// The server or the files that it was taken from, in words.
    pub origin: Option<String>,
    /// Whether keys and sizes are those of files.
    pub is_replayed: bool,
    /// Number of keys.
    pub keys: u64,
    /// The size of keys, in the form of the option.
    pub key_bytes: String,
    /// The size of values, in the form of the option.
    pub value_bytes: String,
    /// Whether each value has its own random bytes.
    pub distinct: bool,
    /// The operations; their shares add up to 1.
    pub mix: Vec<OperationShare>,
    /// The distribution of requests over keys.
    pub distribution: String,
    /// The smallest and the largest number of rows of a scan, if there are scans.
    pub scan_rows: Option<(u32, u32)>,
    /// The shortest and the longest lifetime of written keys.
    pub ttl_seconds: Option<(f64, f64)>,
    /// The seed of all random numbers.
    pub seed: u64,
}

/// An operation of a mix.
#[derive(Clone, Debug, Serialize)]
pub struct OperationShare {
    /// Its name.
    pub operation: String,
    /// The command, if the user has defined it.
    pub command: Option<String>,
    /// Its share, from 0 to 1.
    pub share: f64,
}

impl WorkloadReport {
    fn new(workload: &Workload) -> Self {
        let mix = workload.mix.parts().iter().map(|&(operation, share)| OperationShare {
            operation: workload.name_of(operation).to_owned(),
            command: match operation {
                Operation::Command(index) if workload.trace.is_none() => {
                    Some(workload.commands[usize::from(index)].text.clone())
                }
                _ => None,
            },
            share,
        });
        let seconds = |time: (Duration, Duration)| (time.0.as_secs_f64(), time.1.as_secs_f64());
        Self {
            name: workload.name,
            origin: workload.origin.clone(),
            is_replayed: workload.trace.is_some(),
            keys: workload.key_count,
            key_bytes: workload.key_sizes.to_string(),
            value_bytes: workload.value_sizes.to_string(),
            distinct: workload.is_distinct,
            mix: mix.collect(),
            distribution: workload.distribution.to_string(),
            scan_rows: workload.mix.has(Operation::Scan).then_some(workload.scan_rows),
            ttl_seconds: workload.time_to_live.map(seconds),
            seed: workload.seed,
        }
    }
}

/// How a target was loaded. Options that do not apply to any of the targets are absent.
#[derive(Clone, Debug, Serialize)]
#[expect(missing_docs, reason = "the fields are those of the options")]
pub struct LoadReport {
    pub pace: &'static str,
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
    /// Leaves out what a knob changes from point to point.
    pub(crate) fn vary(&mut self, knob: &str) {
        match knob {
            "connections" => self.connections = None,
            "pipeline" => self.pipeline = None,
            "threads" => self.threads = None,
            "batch" => self.batch = None,
            "rate" => self.search(),
            _ => {}
        }
    }

    /// Notes that the loop is open, at rates that change.
    pub(crate) fn search(&mut self) {
        (self.pace, self.offered_rate) = ("open", None);
    }

    fn new(options: &MeasureOptions, targets: &[&TargetName]) -> Self {
        let any = |is: fn(&TargetName) -> bool| targets.iter().any(|&it| is(it));
        let is_called = any(|it| *it != TargetName::InCore);
        let (pace, offered_rate, arrivals) = match options.pace() {
            Pace::Closed => ("closed", None, None),
            Pace::Open { rate, arrivals: Arrivals::Fixed } => ("open", Some(rate), Some("fixed")),
            Pace::Open { rate, arrivals: Arrivals::Poisson } => {
                ("open", Some(rate), Some("poisson"))
            }
        };
        Self {
            pace,
            offered_rate,
            arrivals,
            connections: any(|it| matches!(it, TargetName::Remote(_)))
                .then(|| options.connections.max(options.threads)),
            pipeline: is_called.then_some(options.pipeline),
            threads: is_called.then_some(options.threads),
            calls: any(|it| *it == TargetName::Embedded).then_some(match options.engine.calls {
                CallStyle::Blocking => "blocking",
                CallStyle::Async => "async",
                CallStyle::Batch => "batch",
            }),
            batch: any(|it| *it == TargetName::InCore).then_some(options.engine.batch),
            agents: options.agents.len(),
            duration_seconds: options.requests.is_none().then_some(options.duration.as_secs_f64()),
            warmup_seconds: options.warmup.as_secs_f64(),
            errors_max: options.errors_max,
        }
    }
}

/// One measurement.
#[derive(Clone, Debug, Serialize)]
pub struct Figures {
    /// The reason why it ended early, if it did.
    pub partial: Option<String>,
    /// Length of the measurement.
    pub seconds: f64,
    /// Requests per second that were to start, in an open loop.
    pub offered_rate: Option<f64>,
    /// Number of requests that began within the measurement, and were answered without an error.
    pub requests: u64,
    /// Replies without an error per second that arrived within the measurement.
    pub rate: Option<f64>,
    /// The latency at the percentile of the bound, if there is one.
    pub bounded_us: Option<f64>,
    /// Another target that was not started here, and has used CPUs meanwhile.
    pub rival: Option<Rival>,
    /// The errors.
    pub errors: Errors,
    /// Number of reads that found no key.
    pub missing_keys: u64,
    /// All latencies; in an open loop from the intended starts (response time).
    pub latency: Option<LatencySummary>,
    /// Latencies from the actual starts, in an open loop (service time).
    pub latency_service: Option<LatencySummary>,
    /// The latencies of each operation.
    pub operations: Vec<OperationFigures>,
    /// Delays between the intended and the actual starts, in an open loop.
    pub send_delay: Option<LatencySummary>,
    /// The cost for the server.
    pub server: Option<ServerFigures>,
    /// The cost for the generator, if it is separate from the target.
    pub generator: Option<GeneratorFigures>,
    /// The CPUs of the engine's cores, for an engine in this process.
    pub engine_cpus: Vec<usize>,
    /// The rate divided by the engine's cores.
    pub rate_per_core: Option<f64>,
    /// One request in this many was timed.
    pub latency_stride: u64,
    /// Latencies by quantile: the quantile from 0 to below 1, and microseconds.
    pub curve: Vec<(f64, f64)>,
    /// Service times by quantile.
    pub curve_service: Vec<(f64, f64)>,
    /// Rate and latencies over time.
    pub timeline: Vec<TimelinePoint>,
    /// All latencies, to be written to a file or summed.
    #[serde(skip)]
    pub latencies: Option<Latencies>,
}

/// A server that did not rest.
#[derive(Clone, Debug, Serialize)]
pub struct Rival {
    /// What it is called.
    pub name: String,
    /// Average number of CPUs that it kept busy.
    pub cpus_busy: f64,
}

/// The latencies of one operation.
#[derive(Clone, Debug, Serialize)]
pub struct OperationFigures {
    /// Its name.
    pub operation: String,
    /// Its latencies.
    pub latency: LatencySummary,
    /// The latencies by quantile, as in [`Figures::curve`].
    pub curve: Vec<(f64, f64)>,
}

/// The cost of a measurement for the server, by the CPU time of its processes.
#[derive(Clone, Debug, Serialize)]
pub struct ServerFigures {
    /// The processes that listen.
    pub process_ids: Vec<u32>,
    /// Whether this includes the callers, as with an engine in this process.
    pub includes_callers: bool,
    /// The CPUs that their threads are pinned to; empty if they may run anywhere.
    pub pinned_cpus: BTreeSet<usize>,
    /// CPU time per answered request.
    pub cpu_us_per_request: Option<f64>,
    /// The part in the server's own code.
    pub user_us_per_request: Option<f64>,
    /// The part in the kernel.
    pub system_us_per_request: Option<f64>,
    /// Average number of CPUs that it kept busy.
    pub cpus_busy: Option<f64>,
    /// Average number of further CPUs that it would have kept busy if other programs had not used
    /// them.
    pub cpus_awaited: Option<f64>,
}

/// The cost of a measurement for the generator.
#[derive(Clone, Debug, Serialize)]
pub struct GeneratorFigures {
    /// Number of load threads.
    pub threads: usize,
    /// The CPUs that they were pinned to; empty if they may run anywhere.
    pub pinned_cpus: BTreeSet<usize>,
    /// The share of time in which they were busy. If it is near 1 in a closed loop, the measurement
    /// shows the generator's speed.
    pub busy_share: f64,
    /// The share of time in which they could have run but had no CPU: other programs disturb.
    pub starved_share: f64,
}

impl Figures {
    /// The figures of a measurement.
    #[must_use]
    pub fn new(measurement: &Measurement) -> Self {
        let Measurement { recorder, window, partial, server, generator, .. } = measurement;
        let seconds = window.as_secs_f64();
        let replies = recorder.replies();
        let answered = replies.completed + replies.refused;
        let all = recorder.all();
        let per = |amount: f64, of: f64| (of > 0.0).then(|| amount / of);
        Self {
            partial: partial.clone(),
            seconds,
            requests: recorder.completed,
            rate: per(replies.completed as f64, seconds),
            offered_rate: None,
            bounded_us: None,
            rival: None,
            errors: recorder.errors.clone(),
            missing_keys: recorder.missing,
            latency: all.summary(),
            latency_service: recorder.service.as_ref().and_then(|it| it.summary()),
            operations: operations(measurement),
            send_delay: recorder.send_delays.summary(),
            server: server.as_ref().map(|server| {
                let micros = |time: Duration| time.as_secs_f64() * 1e6;
                ServerFigures {
                    process_ids: server.process_ids.clone(),
                    includes_callers: server.includes_callers,
                    pinned_cpus: server.pinned_cpus.clone(),
                    cpu_us_per_request: per(micros(server.cpu.total), answered as f64),
                    user_us_per_request: per(micros(server.cpu.user), answered as f64),
                    system_us_per_request: per(micros(server.cpu.system), answered as f64),
                    cpus_busy: per(server.cpu.total.as_secs_f64(), seconds),
                    cpus_awaited: per(server.cpu_wait.as_secs_f64(), seconds),
                }
            }),
            generator: generator.as_ref().map(|generator| GeneratorFigures {
                threads: generator.threads,
                pinned_cpus: generator.cpus.clone(),
                busy_share: generator.busy_share,
                starved_share: generator.starved_share,
            }),
            engine_cpus: measurement.engine_cpus.clone(),
            rate_per_core: per(
                replies.completed as f64,
                seconds * measurement.engine_cpus.len() as f64,
            ),
            latency_stride: measurement.latency_stride,
            curve: all.curve(),
            curve_service: recorder.service.as_ref().map(|it| it.curve()).unwrap_or_default(),
            timeline: measurement.timeline.clone(),
            latencies: Some(all),
        }
    }

    /// The share of the sent requests that failed.
    #[must_use]
    pub fn error_share(&self) -> f64 {
        let failed = (self.errors.error_replies + self.errors.unanswered) as f64;
        if failed > 0.0 { failed / (failed + self.requests as f64) } else { 0.0 }
    }

    /// The reason why the figures are not reliable, if more than this share of the requests failed.
    #[must_use]
    pub fn too_many_errors(&self, share: f64) -> Option<String> {
        let found = self.error_share();
        (found > share).then(|| {
            let first = self.errors.first_error_reply.as_ref();
            let first = first.map(|it| format!("; the first: {it}")).unwrap_or_default();
            format!(
                "{} of the requests failed, --errors-max is {}{first}",
                units::percent(found),
                units::percent(share)
            )
        })
    }
}

fn operations(measurement: &Measurement) -> Vec<OperationFigures> {
    let latencies = measurement.recorder.by_operation();
    let named = latencies.filter_map(|(place, latencies)| {
        let operation = measurement.operation_names[place].clone();
        Some(OperationFigures {
            operation,
            latency: latencies.summary()?,
            curve: latencies.curve(),
        })
    });
    named.collect()
}

/// The latencies of several runs together.
fn sum(runs: &[Figures]) -> Latencies {
    let mut sum = Latencies::new();
    runs.iter().flat_map(|it| &it.latencies).for_each(|it| sum.add(it));
    sum
}

#[cfg(test)]
pub(crate) mod tests;
