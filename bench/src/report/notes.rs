//! Caveats and warnings that accompany the results. The terminal, HTML and JSON outputs share one
//! list.
//!
//! A finding that applies to several runs of a report becomes a single note.

use clap::ValueEnum;
use serde::Serialize;

use super::units::{number, percent, time};
use super::{LoopKind, OperationShare, RunMetrics, Setup};
use crate::jobs::JobCounts;
use crate::report::bottleneck::Bottleneck;
use crate::rounds::Row;
use crate::statistics::Spread;
use crate::workload::Operation;

/// If the load threads of a closed loop are busy for more than this fraction of the time, the
/// generator may be the bottleneck.
const BUSY_SHARE_MAX: f64 = 0.95;

/// If threads wait for a CPU for more than this fraction of the time, other processes are
/// interfering.
const WAIT_SHARE_MAX: f64 = 0.05;

/// An open-loop generator is the bottleneck if its threads are always busy and its p90 send delay
/// exceeds this many microseconds. A slow target would leave the threads idle instead.
const SEND_DELAY_US_MAX: f64 = 100.0;

/// Below this many seconds, CPU time counted in clock ticks has fewer than two significant digits.
const CPU_SECONDS_MIN: f64 = 0.5;

/// A queue has a backlog if more than this fraction of its jobs is waiting at the end.
const BACKLOG_SHARE_MAX: f64 = 0.02;

/// Maximum number of targets listed in a note.
const NAMES_MAX: usize = 4;

/// A caveat that affects the interpretation of the results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Note {
    /// The machine-readable code.
    pub code: NoteCode,
    /// The severity.
    pub kind: NoteKind,
    /// The message.
    pub text: String,
}

/// The severity of a note, in the order in which notes are listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum NoteKind {
    /// The measurement is incomplete.
    Partial,
    /// The run failed, and its results are unreliable.
    Failure,
    /// Reports whether other processes interfered.
    Machine,
    /// The results may be misleading.
    Warning,
    /// Useful information.
    Information,
}

impl NoteKind {
    /// Returns the label that precedes the note's text.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Partial => "Partial",
            Self::Failure => "Failure",
            Self::Machine => "Machine",
            Self::Warning => "Warning",
            Self::Information => "Note",
        }
    }
}

/// The machine-readable code of a note. `bench/README.md` lists the codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the text of each note explains its code")]
pub enum NoteCode {
    Partial,
    TooManyErrors,
    MachineQuiet,
    MachineNoisy,
    Refused,
    Unsent,
    GeneratorLimit,
    FlatCurve,
    NoisyNeighbor,
    SharedCpus,
    MissingKeys,
    WorkloadDiffers,
    LostJobs,
    JobAnomalies,
    Backlog,
    ConditionsDiffer,
    NoDisk,
    DebugBuild,
    CpuLimit,
    SyncLimit,
    DiskReadLimit,
    ConnectionLimit,
    UnknownLimit,
    ClosedLoop,
    ExpectedMisses,
    OneMachine,
    InProcess,
    Sampled,
    NoCpuTime,
    CoarseCpuTime,
}

impl NoteCode {
    /// Creates a note with this code.
    pub fn note(self, text: impl Into<String>) -> Note {
        let kind = match self {
            Self::Partial => NoteKind::Partial,
            Self::TooManyErrors | Self::LostJobs => NoteKind::Failure,
            Self::MachineQuiet | Self::MachineNoisy => NoteKind::Machine,
            Self::Refused
            | Self::Unsent
            | Self::GeneratorLimit
            | Self::FlatCurve
            | Self::NoisyNeighbor
            | Self::SharedCpus
            | Self::MissingKeys
            | Self::WorkloadDiffers
            | Self::JobAnomalies
            | Self::Backlog
            | Self::ConditionsDiffer
            | Self::NoDisk
            | Self::DebugBuild => NoteKind::Warning,
            Self::CpuLimit
            | Self::SyncLimit
            | Self::DiskReadLimit
            | Self::ConnectionLimit
            | Self::UnknownLimit
            | Self::ClosedLoop
            | Self::ExpectedMisses
            | Self::OneMachine
            | Self::InProcess
            | Self::Sampled
            | Self::NoCpuTime
            | Self::CoarseCpuTime => NoteKind::Information,
        };
        Note { code: self, kind, text: text.into() }
    }
}

/// A finding about one run: a note that is common to all affected runs, and a run-specific detail.
struct Finding {
    note: Note,
    detail: Option<String>,
}

fn finding(code: NoteCode, text: &str, detail: Option<String>) -> Finding {
    Finding { note: code.note(text), detail }
}

/// A note and the targets to which it applies.
struct FindingGroup<'a> {
    note: Note,
    targets: Vec<AffectedTarget<'a>>,
}

struct AffectedTarget<'a> {
    name: &'a str,
    /// The detail of the target's first affected run.
    detail: Option<String>,
}

/// Collects the notes of all runs, most severe first.
pub(super) fn collect(setup: &Setup, abort_reason: Option<&str>, rows: &[&Row]) -> Vec<Note> {
    let mut notes = Vec::from_iter(abort_reason.map(|reason| NoteCode::Partial.note(reason)));
    let mut groups: Vec<FindingGroup<'_>> = Vec::new();
    for row in rows {
        if let Some(reason) = &row.skip_reason {
            notes.push(NoteCode::Refused.note(format!("{} was not measured: {reason}", row.name)));
        }
        for Finding { note, detail } in row_findings(setup, row) {
            let target = AffectedTarget { name: &row.name, detail };
            match groups.iter_mut().find(|group| group.note == note) {
                Some(group) if group.targets.iter().any(|it| it.name == target.name) => {}
                Some(group) => group.targets.push(target),
                None => groups.push(FindingGroup { note, targets: vec![target] }),
            }
        }
    }
    for FindingGroup { note, targets } in groups {
        notes.push(Note { text: append_targets(note.text, &targets, rows.len()), ..note });
    }
    if !setup.workload.caveats.is_empty() {
        let caveats = setup.workload.caveats.join("; ");
        let text = format!("The workload differs from the original: {caveats}.");
        notes.push(NoteCode::WorkloadDiffers.note(text));
    }
    notes.extend(interference_note(rows));
    if setup.load.pace == LoopKind::Closed {
        notes.push(NoteCode::ClosedLoop.note(
            "A closed loop sends nothing while the target stalls, so its latencies understate \
             stalls (coordinated omission). To measure latency, use --rate or `capacity`.",
        ));
    }
    if cfg!(debug_assertions) {
        let text = "This is a debug build: the load generator and any in-process engine are far \
            slower than in a release build.";
        notes.push(NoteCode::DebugBuild.note(text));
    }
    notes.sort_by_key(|it| it.kind);
    notes
}

/// Reports interference from other processes, based on the median run queue wait of the load and
/// server threads.
fn interference_note(rows: &[&Row]) -> Option<Note> {
    let wait_share = |run: &RunMetrics| {
        let server_share = run.server.as_ref().and_then(|server| {
            // The divisor is at least one CPU, so that a nearly idle server does not look starved.
            Some(server.cpus_awaited? / (server.cpus_awaited? + server.cpus_busy?).max(1.0))
        });
        run.generator.iter().map(|it| it.starved_share).chain(server_share).reduce(f64::max)
    };
    let share = Spread::new(rows.iter().flat_map(|it| &it.runs).filter_map(wait_share))?.median;
    Some(if share > WAIT_SHARE_MAX {
        let waits = format!("threads waited for a CPU for {:.0} % of their time", share * 100.0);
        NoteCode::MachineNoisy
            .note(format!("Noisy: {waits}. Rely only on ratios, within their intervals."))
    } else {
        NoteCode::MachineQuiet.note("Quiet: threads rarely waited for a CPU.")
    })
}

/// Appends the affected targets and their details to `text`. Names without details are omitted if
/// the finding applies to all targets.
fn append_targets(text: String, targets: &[AffectedTarget<'_>], row_count: usize) -> String {
    let entries = targets.iter().filter_map(|AffectedTarget { name, detail }| match detail {
        None if targets.len() == row_count => None,
        None => Some((*name).to_owned()),
        Some(detail) if row_count == 1 => Some(detail.clone()),
        Some(detail) => Some(format!("{name}: {detail}")),
    });
    let entries: Vec<String> = entries.collect();
    if entries.is_empty() {
        return text;
    }
    let rest = entries.len().saturating_sub(NAMES_MAX);
    let rest = if rest > 0 { format!("; and {rest} more") } else { String::new() };
    format!("{text} ({}{rest})", entries[..entries.len().min(NAMES_MAX)].join("; "))
}

fn row_findings(setup: &Setup, row: &Row) -> Vec<Finding> {
    let mut findings = Vec::new();
    if row.is_lower_bound() {
        let text = "The load generator was saturated, so the target may sustain more. To find out, \
            add --threads on dedicated CPUs, or use --agent.";
        findings.push(finding(NoteCode::GeneratorLimit, text, None));
    }
    // Of a search, only the lowest rate that has failed shows a limit.
    let failing = row.searches.last().map(|it| it.failing.as_ref().map(|it| it.offered));
    let limited = row
        .runs
        .iter()
        .rfind(|it| failing.is_none_or(|rate| rate.is_some() && it.offered_rate == rate));
    findings
        .extend(limited.filter(|it| generator_finding(it).is_none()).and_then(bottleneck_finding));
    for run in &row.runs {
        // A search deliberately raises the rate until it fails, and reports that with its result.
        if row.searches.is_empty() {
            findings.extend(error_findings(setup, run));
            findings.extend(generator_finding(run));
            findings.extend(precision_findings(run));
        }
        findings.extend(placement_findings(setup, run));
        match &run.jobs {
            None if setup.workload.set_on_miss => {}
            None => findings
                .extend(miss_finding(setup, row, run).into_iter().chain(load_finding(setup, row))),
            Some(jobs) => findings.extend(job_findings(row, jobs.counts)),
        }
    }
    findings
}

fn job_findings(row: &Row, jobs: JobCounts) -> impl Iterator<Item = Finding> {
    let has_backlog = jobs.waiting as f64 > jobs.acknowledged as f64 * BACKLOG_SHARE_MAX;
    let backlog = "Jobs were pushed faster than they were delivered, so their latency grows with \
        the duration of the run. To measure latency, use --consumers and a sustainable --rate.";
    let findings = [
        (jobs.lost > 0, NoteCode::LostJobs, "Acknowledged jobs were lost."),
        (
            jobs.duplicated + jobs.reordered > 0,
            NoteCode::JobAnomalies,
            "Jobs were duplicated or reordered.",
        ),
        (has_backlog && row.searches.is_empty(), NoteCode::Backlog, backlog),
    ];
    let found = findings.into_iter().filter(|(applies, ..)| *applies);
    found.map(move |(_, code, text)| {
        finding(code, text, (code != NoteCode::Backlog).then(|| jobs.to_string()))
    })
}

fn error_findings(setup: &Setup, run: &RunMetrics) -> impl Iterator<Item = Finding> {
    let failed = setup.load.failure_of(run).map(|detail| {
        let text = "The error rate exceeded the limit, so the results are unreliable.";
        finding(NoteCode::TooManyErrors, text, Some(detail))
    });
    let unsent = (run.errors.unsent > 0).then(|| {
        let text = "Some requests were due but never sent. Their \
            waiting time is included in the latencies.";
        finding(NoteCode::Unsent, text, Some(format!("{} requests", run.errors.unsent)))
    });
    failed.into_iter().chain(unsent)
}

fn bottleneck_finding(run: &RunMetrics) -> Option<Finding> {
    let (code, text) = match Bottleneck::of(run)? {
        Bottleneck::Cpu => {
            (NoteCode::CpuLimit, "The limit was the CPU of the server's busiest core.")
        }
        Bottleneck::Syncs => (
            NoteCode::SyncLimit,
            "The limit was the requests in flight, which waited for syncs of the log. With more \
             --connections or --pipeline, more of them share a sync.",
        ),
        Bottleneck::DiskReads => (
            NoteCode::DiskReadLimit,
            "The limit was the requests in flight, which waited for reads from disk. A larger cache \
             avoids reads, and more --connections overlap them.",
        ),
        Bottleneck::Connections => (
            NoteCode::ConnectionLimit,
            "The limit was the requests in flight, not the CPU of the server. Raise --connections \
             or --pipeline.",
        ),
        Bottleneck::Unknown => (
            NoteCode::UnknownLimit,
            "The limit was the requests in flight, or a server whose CPU was not measured. Raise \
             --connections to find out.",
        ),
    };
    Some(finding(code, text, Some(format!("{} in flight", run.concurrency?.in_flight_max))))
}

/// Detects that the load generator, rather than the target, was the bottleneck.
fn generator_finding(run: &RunMetrics) -> Option<Finding> {
    // Threads that call an in-process engine also do the engine's work, so they are expected to be
    // busy.
    let busy_share = run.generator.as_ref()?.busy_share;
    if busy_share <= BUSY_SHARE_MAX || run.is_in_process() {
        return None;
    }
    // Only an open loop has send delays.
    let Some(delay) = &run.send_delay else {
        let text = "The load threads were busy nearly all the time, so they may be the bottleneck \
            rather than the target. To find out, add --threads on dedicated CPUs.";
        let detail = format!("{:.0} % busy", busy_share * 100.0);
        return Some(finding(NoteCode::GeneratorLimit, text, Some(detail)));
    };
    let text = "The load threads were saturated and sent requests late, which inflates the \
        latencies. Add --threads on dedicated CPUs.";
    let detail = format!("p90 send delay {}", time(delay.p90_us));
    (delay.p90_us > SEND_DELAY_US_MAX)
        .then(|| finding(NoteCode::GeneratorLimit, text, Some(detail)))
}

/// Reports other work that shared the machine or its CPUs with the target.
fn placement_findings(setup: &Setup, run: &RunMetrics) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(neighbor) = &run.noisy_neighbor {
        let text = format!(
            "{} was not idle while another target was measured. Start it with --cmd, or stop it \
             during the benchmark.",
            neighbor.name
        );
        let detail = format!("it used {} CPUs", number(neighbor.cpus_busy));
        findings.push(finding(NoteCode::NoisyNeighbor, &text, Some(detail)));
    }
    if run.is_in_process() {
        let text = "The engine ran in-process, so the results include no socket, protocol or \
            network overhead.";
        findings.push(finding(NoteCode::InProcess, text, None));
    }
    let server = run.server.as_ref().filter(|it| !it.includes_callers && setup.load.agents == 0);
    let Some((server, generator)) = server.zip(run.generator.as_ref()) else { return findings };
    let shared: Vec<_> = server.pinned_cpus.intersection(&generator.pinned_cpus).collect();
    let is_unpinned = server.pinned_cpus.is_empty() || generator.pinned_cpus.is_empty();
    let server_cpus_busy = server.cpus_busy.unwrap_or(0.0).ceil().max(1.0);
    let cpus_needed = generator.threads as f64 + server_cpus_busy;
    if !shared.is_empty() {
        let text =
            "The load threads and the server were pinned to the same CPUs and competed for them.";
        let detail = format!("CPU {}", super::facts::comma_list(shared));
        findings.push(finding(NoteCode::SharedCpus, text, Some(detail)));
    } else if is_unpinned && cpus_needed >= setup.machine.cpu_count as f64 {
        let text = "The load threads and the server may have shared a CPU. Separate them with \
            --client-cpus and --server-cpus.";
        findings.push(finding(NoteCode::SharedCpus, text, None));
    }
    let text = "Client and server ran on one machine: they shared its caches and memory, and there \
        was no network between them.";
    findings.push(finding(NoteCode::OneMachine, text, None));
    findings
}

fn load_finding(setup: &Setup, row: &Row) -> Option<Finding> {
    row.preparation.loading.as_ref()?;
    let unloaded = setup.workload.mix.iter().find(|it| !it.has_loaded_keys)?;
    let text = "--load has not written the keys that an operation names, and a miss is cheaper than a hit.";
    Some(finding(NoteCode::MissingKeys, text, Some(unloaded.operation.clone())))
}

fn miss_finding(setup: &Setup, row: &Row, run: &RunMetrics) -> Option<Finding> {
    let workload = &setup.workload;
    // Custom commands on other data types miss until one of them has written the key.
    let causes_misses = |it: &OperationShare| {
        it.command.is_some() || Operation::from_name(&it.operation) == Some(Operation::Delete)
    };
    let is_expected = workload.ttl_seconds.is_some()
        || workload.is_replayed
        || workload.mix.iter().any(causes_misses);
    let are_most = run.missing_keys > run.requests / 4 * 3;
    let code =
        if is_expected && !are_most { NoteCode::ExpectedMisses } else { NoteCode::MissingKeys };
    let text = if is_expected && are_most {
        "Most requests found nothing, which is cheaper. Check that they name keys that exist."
    } else if is_expected {
        "Some requests found no key because keys expire, are deleted or have not been written yet."
    } else if row.preparation.loading.is_some() {
        "Some requests found no key although all were loaded: the target has evicted or lost keys."
    } else {
        "Some requests found no key, and a miss is cheaper than a hit. Was --load omitted?"
    };
    let detail =
        format!("{} of requests", percent(run.missing_keys as f64 / run.requests.max(1) as f64));
    (run.missing_keys > 0).then(|| finding(code, text, Some(detail)))
}

fn precision_findings(run: &RunMetrics) -> impl Iterator<Item = Finding> {
    let sampled = (run.latency_stride > 1).then(|| {
        let text = format!("One request in {} was timed.", run.latency_stride);
        finding(NoteCode::Sampled, &text, None)
    });
    let cpu = match run.server.as_ref().map(|it| it.cpus_busy.unwrap_or(0.0) * run.seconds) {
        None if !run.is_in_process() => Some(finding(
            NoteCode::NoCpuTime,
            "The server's CPU time was not measured: its process is not visible from here or has \
             exited.",
            None,
        )),
        Some(..CPU_SECONDS_MIN) => {
            let text = "The server used little CPU time, so the split into user and system time, \
                which is counted in clock ticks, is coarse.";
            Some(finding(NoteCode::CoarseCpuTime, text, None))
        }
        _ => None,
    };
    sampled.into_iter().chain(cpu)
}
