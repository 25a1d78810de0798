//! Caveats and warnings that accompany the results. The terminal, HTML and JSON outputs share one
//! list.
//!
//! A finding that applies to several runs of a report becomes a single note.

use clap::ValueEnum;
use serde::Serialize;

use super::html::{Note, NoteKind};
use super::units::{digits, percent, time};
use super::{RunMetrics, Setting};
use crate::rounds::Row;
use crate::statistics::Spread;

/// If the load threads of a closed loop are busy for more than this fraction of the time, the
/// generator may be the bottleneck.
const BUSY_SHARE_MAX: f64 = 0.95;

/// If threads wait for a CPU for more than this fraction of the time, other processes are
/// interfering.
const WAIT_SHARE_MAX: f64 = 0.05;

/// An open-loop generator is the bottleneck if its threads are always busy and its p90 send delay
/// exceeds this many microseconds. A slow target would leave the threads idle instead.
const LATE_US_MAX: f64 = 100.0;

/// Below this many seconds, CPU time counted in clock ticks has fewer than two significant digits.
const CPU_SECONDS_MIN: f64 = 0.5;

/// Maximum number of targets listed in a note.
const NAMES_MAX: usize = 4;

/// The machine-readable code of a note. `bench/README.md` lists the codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the text of each note explains its code")]
pub enum Code {
    Partial,
    TooManyErrors,
    MachineQuiet,
    #[serde(rename = "machine_disturbed")]
    MachineDisturbed,
    Refused,
    Unsent,
    GeneratorLimit,
    FlatCurve,
    #[serde(rename = "rival_busy")]
    RivalBusy,
    SharedCpus,
    MissingKeys,
    ConditionsDiffer,
    NoDisk,
    DebugBuild,
    ClosedLoop,
    #[serde(rename = "keys_go_away")]
    KeysGoAway,
    OneMachine,
    InProcess,
    Sampled,
    NoCpuTime,
    CoarseCpuTime,
}

impl Code {
    /// Creates a note with this code.
    #[must_use]
    pub fn note(self, text: impl Into<String>) -> Note {
        let kind = match self {
            Self::Partial => NoteKind::Partial,
            Self::TooManyErrors => NoteKind::Failure,
            Self::MachineQuiet | Self::MachineDisturbed => NoteKind::Machine,
            Self::Refused
            | Self::Unsent
            | Self::GeneratorLimit
            | Self::FlatCurve
            | Self::RivalBusy
            | Self::SharedCpus
            | Self::MissingKeys
            | Self::ConditionsDiffer
            | Self::NoDisk
            | Self::DebugBuild => NoteKind::Warning,
            Self::ClosedLoop
            | Self::KeysGoAway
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

fn finding(code: Code, text: &str, detail: Option<String>) -> Finding {
    Finding { note: code.note(text), detail }
}

/// The name of a target to which a finding applies, and the detail for that target.
type Place<'a> = (&'a str, Option<String>);

/// Collects the notes of all runs, most severe first.
pub(super) fn of(setting: &Setting, partial: Option<&String>, rows: &[&Row]) -> Vec<Note> {
    let mut notes: Vec<Note> = partial.map(|it| Code::Partial.note(it)).into_iter().collect();
    let mut gathered: Vec<(Note, Vec<Place<'_>>)> = Vec::new();
    for row in rows {
        if let Some(reason) = &row.refusal {
            notes.push(Code::Refused.note(format!("{} was not measured: {reason}", row.name)));
        }
        for Finding { note, detail } in findings(setting, row) {
            match gathered.iter_mut().find(|it| it.0 == note) {
                Some((_, places)) if places.iter().any(|it| it.0 == row.name) => {}
                Some((_, places)) => places.push((&row.name, detail)),
                None => gathered.push((note, vec![(&row.name, detail)])),
            }
        }
    }
    for (note, places) in gathered {
        notes.push(Note { text: with_places(note.text, &places, rows.len()), ..note });
    }
    notes.extend(machine(rows));
    if setting.load.pace == "closed" {
        notes.push(Code::ClosedLoop.note(
            "A closed loop sends nothing while the target stalls, so its latencies understate \
             stalls (coordinated omission). To measure latency, use --rate or `capacity`.",
        ));
    }
    if cfg!(debug_assertions) {
        let text = "This is a debug build: the load generator and any in-process engine are far \
            slower than in a release build.";
        notes.push(Code::DebugBuild.note(text));
    }
    notes.sort_by_key(|it| it.kind);
    notes
}

/// Reports interference from other processes, based on the median run queue wait of the load and
/// server threads.
fn machine(rows: &[&Row]) -> Option<Note> {
    let waited = |run: &RunMetrics| {
        let of_server = run.server.as_ref().and_then(|server| {
            Some(server.cpus_awaited? / (server.cpus_awaited? + server.cpus_busy?).max(1.0))
        });
        run.generator.iter().map(|it| it.starved_share).chain(of_server).reduce(f64::max)
    };
    let share = Spread::of(rows.iter().flat_map(|it| &it.runs).filter_map(waited))?.median;
    Some(if share > WAIT_SHARE_MAX {
        let waits = format!("threads waited for a CPU for {:.0} % of their time", share * 100.0);
        Code::MachineDisturbed
            .note(format!("Noisy: {waits}. Ratios are valid, absolute results are not."))
    } else {
        Code::MachineQuiet.note("Quiet: threads rarely waited for a CPU.")
    })
}

/// Appends the affected targets and their details to `text`. Names without details are omitted if
/// the finding applies to all targets.
fn with_places(text: String, places: &[Place<'_>], row_count: usize) -> String {
    let words = places.iter().filter_map(|(name, detail)| match detail {
        None if places.len() == row_count => None,
        None => Some((*name).to_owned()),
        Some(detail) if row_count == 1 => Some(detail.clone()),
        Some(detail) => Some(format!("{name}: {detail}")),
    });
    let words: Vec<String> = words.collect();
    if words.is_empty() {
        return text;
    }
    let rest = words.len().saturating_sub(NAMES_MAX);
    let rest = if rest > 0 { format!("; and {rest} more") } else { String::new() };
    format!("{text} ({}{rest})", words[..words.len().min(NAMES_MAX)].join("; "))
}

fn findings(setting: &Setting, row: &Row) -> Vec<Finding> {
    let mut found = Vec::new();
    if row.is_lower_bound() {
        let text = "The load generator was saturated, so the target may sustain more. To find out, \
            add --threads on dedicated CPUs, or use --agent.";
        found.push(finding(Code::GeneratorLimit, text, None));
    }
    for run in &row.runs {
        // A search deliberately raises the rate until it fails, and reports that with its result.
        if row.searches.is_empty() {
            found.extend(errors(setting, run));
            found.extend(generator(run));
            found.extend(precision(run));
        }
        found.extend(neighbours(setting, run));
        found.extend(missing(setting, row, run));
    }
    found
}

fn errors(setting: &Setting, run: &RunMetrics) -> impl Iterator<Item = Finding> {
    let failed = run.too_many_errors(setting.load.errors_max).map(|detail| {
        let text = "The error rate exceeded the limit, so the results are unreliable.";
        finding(Code::TooManyErrors, text, Some(detail))
    });
    let unsent = (run.errors.unsent > 0).then(|| {
        let text = "Some requests were due but never sent because the target was overloaded. Their \
            waiting time is included in the latencies.";
        finding(Code::Unsent, text, Some(format!("{} requests", run.errors.unsent)))
    });
    failed.into_iter().chain(unsent)
}

/// Detects that the load generator, rather than the target, was the bottleneck.
fn generator(run: &RunMetrics) -> Option<Finding> {
    // Threads that call an in-process engine also do the engine's work, so they are expected to be
    // busy.
    let busy_share = run.generator.as_ref()?.busy_share;
    if busy_share <= BUSY_SHARE_MAX || !run.engine_cpus.is_empty() {
        return None;
    }
    let Some(delay) = &run.send_delay else {
        let text = "The load threads were busy nearly all the time, so they may be the bottleneck \
            rather than the target. To find out, add --threads on dedicated CPUs.";
        let detail = format!("{:.0} % busy", busy_share * 100.0);
        return Some(finding(Code::GeneratorLimit, text, Some(detail)));
    };
    let text = "The load threads were saturated and sent requests late, which inflates the \
        latencies. Add --threads on dedicated CPUs.";
    let detail = format!("p90 send delay {}", time(delay.p90_us));
    (delay.p90_us > LATE_US_MAX).then(|| finding(Code::GeneratorLimit, text, Some(detail)))
}

/// Reports other work that shared the machine or its CPUs with the target.
fn neighbours(setting: &Setting, run: &RunMetrics) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(rival) = &run.rival {
        let text = format!(
            "{} was not idle while another target was measured. Start it with --cmd, or stop it \
             during the benchmark.",
            rival.name
        );
        let detail = format!("it used {} CPUs", digits(rival.cpus_busy));
        found.push(finding(Code::RivalBusy, &text, Some(detail)));
    }
    if !run.engine_cpus.is_empty() {
        let text = "The engine ran in-process, so the results include no socket, protocol or \
            network overhead.";
        found.push(finding(Code::InProcess, text, None));
    }
    let server = run.server.as_ref().filter(|it| !it.includes_callers && setting.load.agents == 0);
    let Some((server, generator)) = server.zip(run.generator.as_ref()) else { return found };
    let shared: Vec<_> = server.pinned_cpus.intersection(&generator.pinned_cpus).collect();
    let is_free = server.pinned_cpus.is_empty() || generator.pinned_cpus.is_empty();
    let busy = server.cpus_busy.unwrap_or(0.0).ceil().max(1.0);
    if !shared.is_empty() {
        let text =
            "The load threads and the server were pinned to the same CPUs and competed for them.";
        let detail = format!("CPU {}", super::words::list(shared));
        found.push(finding(Code::SharedCpus, text, Some(detail)));
    } else if is_free && generator.threads as f64 + busy >= setting.machine.cpu_count as f64 {
        let text = "The load threads and the server may have shared a CPU. Separate them with \
            --client-cpus and --server-cpus.";
        found.push(finding(Code::SharedCpus, text, None));
    }
    let text = "Client and server ran on one machine: they shared its caches and memory, and there \
        was no network between them.";
    found.push(finding(Code::OneMachine, text, None));
    found
}

fn missing(setting: &Setting, row: &Row, run: &RunMetrics) -> Option<Finding> {
    let workload = &setting.workload;
    // Custom commands on other data types miss until one of them has written the key.
    let is_unsure = |it: &super::OperationShare| it.operation == "del" || it.command.is_some();
    let is_expected = workload.ttl_seconds.is_some()
        || workload.is_replayed
        || workload.mix.iter().any(is_unsure);
    let code = if is_expected { Code::KeysGoAway } else { Code::MissingKeys };
    let text = if is_expected {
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

fn precision(run: &RunMetrics) -> impl Iterator<Item = Finding> {
    let sampled = (run.latency_stride > 1).then(|| {
        finding(Code::Sampled, &format!("One request in {} was timed.", run.latency_stride), None)
    });
    let cpu = match run.server.as_ref().map(|it| it.cpus_busy.unwrap_or(0.0) * run.seconds) {
        None if run.engine_cpus.is_empty() => Some(finding(
            Code::NoCpuTime,
            "The server's CPU time was not measured: its process is not visible from here or has \
             exited.",
            None,
        )),
        Some(..CPU_SECONDS_MIN) => {
            let text = "The server used little CPU time, so the split into user and system time, \
                which is counted in clock ticks, is coarse.";
            Some(finding(Code::CoarseCpuTime, text, None))
        }
        _ => None,
    };
    sampled.into_iter().chain(cpu)
}
