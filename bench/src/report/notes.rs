//! What a reader must know beside the figures: one list for terminal, page and JSON.
//!
//! A finding that holds for several runs of a report is one note.

use clap::ValueEnum;
use serde::Serialize;

use super::html::{Note, NoteKind};
use super::units::{digits, percent, time};
use super::{Figures, Setting};
use crate::rounds::Row;
use crate::statistics::Spread;

/// If load threads of a closed loop are busy for more than this share of the time, the measurement
/// may show the generator's speed.
const BUSY_SHARE_MAX: f64 = 0.95;

/// If threads had no CPU for more than this share of the time in which they could run, other programs
/// disturb.
const WAIT_SHARE_MAX: f64 = 0.05;

/// Threads of an open loop that always have work, and send a tenth of their requests later than this,
/// are too slow themselves: with a slow target they would sleep.
const LATE_US_MAX: f64 = 100.0;

/// Below this many seconds, CPU time in steps of a clock tick has less than two digits.
const CPU_SECONDS_MIN: f64 = 0.5;

/// Largest number of targets that a note names.
const NAMES_MAX: usize = 4;

/// What a note is about, for programs. `bench/README.md` lists them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the texts of the notes say it")]
pub enum Code {
    Partial,
    TooManyErrors,
    MachineQuiet,
    MachineDisturbed,
    Refused,
    Unsent,
    GeneratorLimit,
    FlatCurve,
    RivalBusy,
    SharedCpus,
    MissingKeys,
    ConditionsDiffer,
    NoDisk,
    DebugBuild,
    ClosedLoop,
    KeysGoAway,
    OneMachine,
    InProcess,
    Sampled,
    NoCpuTime,
    CoarseCpuTime,
}

impl Code {
    /// A note with this code.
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

/// A finding about one run: a text that is the same for all runs, and a detail that differs.
struct Finding {
    note: Note,
    detail: Option<String>,
}

fn finding(code: Code, text: &str, detail: Option<String>) -> Finding {
    Finding { note: code.note(text), detail }
}

/// The name of a target with a finding, and its detail.
type Place<'a> = (&'a str, Option<String>);

/// The notes of all runs, the worst first.
pub(super) fn of(setting: &Setting, partial: Option<&String>, rows: &[&Row]) -> Vec<Note> {
    let mut notes: Vec<Note> = partial.map(|it| Code::Partial.note(it)).into_iter().collect();
    let mut gathered: Vec<(Note, Vec<Place<'_>>)> = Vec::new();
    for row in rows {
        notes.extend(
            row.refusal
                .iter()
                .map(|why| Code::Refused.note(format!("{} was not measured: {why}", row.name))),
        );
        for Finding { note, detail } in findings(setting, row) {
            match gathered.iter_mut().find(|it| it.0 == note) {
                Some((_, places)) if places.iter().any(|it| it.0 == row.name) => {}
                Some((_, places)) => places.push((&row.name, detail)),
                None => gathered.push((note, vec![(&row.name, detail)])),
            }
        }
    }
    notes.extend(
        gathered.into_iter().map(|(note, places)| Note {
            text: with_places(note.text, &places, rows.len()),
            ..note
        }),
    );
    notes.extend(machine(rows));
    if setting.load.pace == "closed" {
        notes.push(Code::ClosedLoop.note(
            "A closed loop sends nothing while the target stalls, so its latencies hide stalls. For latencies use --rate, or `capacity`.",
        ));
    }
    if cfg!(debug_assertions) {
        let text = "This program was built without optimization: it and an engine in it are far slower than a release build.";
        notes.push(Code::DebugBuild.note(text));
    }
    notes.sort_by_key(|it| it.kind);
    notes
}

/// One line about other programs, by the median run. Threads of the load and of the server know how long they have waited
/// for a CPU.
fn machine(rows: &[&Row]) -> Option<Note> {
    let waited = |run: &Figures| {
        let of_server = run
            .server
            .as_ref()
            .and_then(|it| Some(it.cpus_awaited? / (it.cpus_awaited? + it.cpus_busy?).max(1.0)));
        run.generator.iter().map(|it| it.starved_share).chain(of_server).reduce(f64::max)
    };
    let share = Spread::of(rows.iter().flat_map(|it| &it.runs).filter_map(waited))?.median;
    Some(if share > WAIT_SHARE_MAX {
        let waits = format!("threads waited for a CPU for {:.0} % of their time", share * 100.0);
        Code::MachineDisturbed
            .note(format!("Disturbed: {waits}. Ratios hold, single figures do not."))
    } else {
        Code::MachineQuiet.note("Quiet: threads seldom waited for a CPU.")
    })
}

/// A text with the names of its targets, unless it holds for all, and with their first details.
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
        let text = "The load was at its own limit, so the target may hold more. More --threads on CPUs of their own, or --agent, tell.";
        found.push(finding(Code::GeneratorLimit, text, None));
    }
    for run in &row.runs {
        // A search goes on until requests fail, and reports that with the knee.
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

fn errors(setting: &Setting, run: &Figures) -> impl Iterator<Item = Finding> {
    let failed = run.too_many_errors(setting.load.errors_max).map(|detail| {
        let text = "More requests failed than are allowed to: the figures are not to be relied on.";
        finding(Code::TooManyErrors, text, Some(detail))
    });
    let unsent = (run.errors.unsent > 0).then(|| {
        let text = "Requests were due and never sent, as the target was behind; how long they waited is among the latencies.";
        finding(Code::Unsent, text, Some(format!("{} requests", run.errors.unsent)))
    });
    failed.into_iter().chain(unsent)
}

/// Whether the measurement shows the generator's speed.
fn generator(run: &Figures) -> Option<Finding> {
    // Threads that call an engine in this process do its work, too.
    let generator = run
        .generator
        .as_ref()
        .filter(|it| it.busy_share > BUSY_SHARE_MAX && run.engine_cpus.is_empty())?;
    let Some(delay) = &run.send_delay else {
        let text = "The load threads were busy nearly all the time: they, and not the target, may be what was measured. \
                    More --threads on CPUs of their own tell.";
        return Some(finding(
            Code::GeneratorLimit,
            text,
            Some(format!("{:.0} % busy", generator.busy_share * 100.0)),
        ));
    };
    let text = "The load threads were busy all the time and sent late: latencies are partly their own. More --threads on \
                CPUs of their own help.";
    let detail = format!("one request in ten {} late or more", time(delay.p90_us));
    (delay.p90_us > LATE_US_MAX).then(|| finding(Code::GeneratorLimit, text, Some(detail)))
}

/// Who else was on the CPUs.
fn neighbours(setting: &Setting, run: &Figures) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(rival) = &run.rival {
        let text = format!(
            "{} did not rest while another target was measured. Let this program start it, or stop it meanwhile.",
            rival.name
        );
        found.push(finding(
            Code::RivalBusy,
            &text,
            Some(format!("{} CPUs busy beside it", digits(rival.cpus_busy))),
        ));
    }
    if !run.engine_cpus.is_empty() {
        found.push(finding(
            Code::InProcess,
            "The engine ran in this process: no socket, no protocol, no network.",
            None,
        ));
    }
    let server = run.server.as_ref().filter(|it| !it.includes_callers && setting.load.agents == 0);
    let Some((server, generator)) = server.zip(run.generator.as_ref()) else { return found };
    let shared: Vec<_> = server.pinned_cpus.intersection(&generator.pinned_cpus).collect();
    let is_free = server.pinned_cpus.is_empty() || generator.pinned_cpus.is_empty();
    let busy = server.cpus_busy.unwrap_or(0.0).ceil().max(1.0);
    if !shared.is_empty() {
        let text =
            "Load threads and server were pinned to the same CPUs: each took from the other.";
        found.push(finding(
            Code::SharedCpus,
            text,
            Some(format!("CPU {}", super::words::list(shared))),
        ));
    } else if is_free && generator.threads as f64 + busy >= setting.machine.cpu_count as f64 {
        let text = "Load threads and server may have shared a CPU: --client-cpus and --server-cpus keep them apart.";
        found.push(finding(Code::SharedCpus, text, None));
    }
    let text = "Client and server were on one machine: they shared its caches and its memory, and no network was between them.";
    found.push(finding(Code::OneMachine, text, None));
    found
}

fn missing(setting: &Setting, row: &Row, run: &Figures) -> Option<Finding> {
    let workload = &setting.workload;
    // Commands of other types find nothing until one of them has written.
    let is_unsure = |it: &super::OperationShare| it.operation == "del" || it.command.is_some();
    let (code, text) = if workload.ttl_seconds.is_some()
        || workload.is_replayed
        || workload.mix.iter().any(is_unsure)
    {
        (
            Code::KeysGoAway,
            "Some requests found no key, as keys expire, are deleted, or are not written yet.",
        )
    } else if row.preparation.loading.is_some() {
        (
            Code::MissingKeys,
            "Requests found no key although all were loaded: the target does not keep them, or no longer.",
        )
    } else {
        (
            Code::MissingKeys,
            "Requests found no key, which costs a target less than to find one. Was --load left out?",
        )
    };
    let detail =
        format!("{} of requests", percent(run.missing_keys as f64 / run.requests.max(1) as f64));
    (run.missing_keys > 0).then(|| finding(code, text, Some(detail)))
}

/// The precision of the figures.
fn precision(run: &Figures) -> impl Iterator<Item = Finding> {
    let sampled = (run.latency_stride > 1).then(|| {
        finding(Code::Sampled, &format!("One request in {} was timed.", run.latency_stride), None)
    });
    let cpu = match run.server.as_ref().map(|it| it.cpus_busy.unwrap_or(0.0) * run.seconds) {
        None if run.engine_cpus.is_empty() => Some(finding(
            Code::NoCpuTime,
            "The server's CPU time was not measured: its process is not to be seen here, or gone.",
            None,
        )),
        Some(..CPU_SECONDS_MIN) => {
            let text = "There was little CPU time: its parts in the program and in the kernel, which are counted in ticks, are coarse.";
            Some(finding(Code::CoarseCpuTime, text, None))
        }
        _ => None,
    };
    sampled.into_iter().chain(cpu)
}
