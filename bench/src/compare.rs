//! The `run` and `compare` commands: repeated runs of one target, interleaved runs of two, and
//! comparison of two saved reports.

use std::path::Path;

use serde::Deserialize;
use serde_json::Value;

use crate::arena::{Arena, Contender};
use crate::options::{CompareOptions, MeasureOptions, RunOptions, ServerOptions, TargetName};
use crate::report::{BaselineReport, CompareReport, Comparison, RunReport, SCHEMA, Setting};
use crate::rounds::{Procedure, Row, run_round};
use crate::server::{Side, Values};
use crate::statistics::Ratio;
use crate::summary::{Metric, Summary};
use crate::text;

/// The fields that must match for two saved reports to be comparable.
const CONDITIONS: [&str; 6] =
    ["/workload", "/load", "/bound", "/machine/cpu_model", "/machine/cpu_count", "/machine/kernel"];

/// Creates a testbed with one contender per deployment, all with the same load. Also returns their
/// targets.
pub(crate) fn arena_of(
    sides: Vec<(Side, Option<String>)>,
    server: &ServerOptions,
    measure: &MeasureOptions,
) -> Result<(Arena, Vec<TargetName>), String> {
    let (mut arena, mut targets) = (Arena::new(server), Vec::new());
    for (group, (side, name)) in sides.into_iter().enumerate() {
        let measure = measure.clone();
        let (_, target) =
            arena.add(Contender { name, side, group, knobs: Values::new(), measure })?;
        targets.push(target);
    }
    Ok((arena, targets))
}

/// Runs the contenders in order for `round_count` rounds. Also returns the reason if the rounds
/// stopped early.
fn alternate<const N: usize>(
    arena: &mut Arena,
    round_count: u32,
) -> Result<([Row; N], Option<String>), String> {
    let mut rows: [Row; N] = std::array::from_fn(Row::new);
    let mut run_order = (0..round_count).flat_map(|_| 0..N);
    let partial = run_order
        .find_map(|index| run_round(arena, &mut [&mut rows[index]], 0, Procedure::default()).err());
    rows.iter_mut().for_each(|it| it.describe(arena));
    match partial {
        Some(reason) if rows.iter().any(|it| it.refusal.is_some()) || rows[0].runs.is_empty() => {
            Err(reason)
        }
        partial => Ok((rows, partial)),
    }
}

/// Executes the `run` command.
pub(crate) fn run(options: &RunOptions, command: String) -> Result<RunReport, String> {
    let side = Side::new(&options.target, &options.commands, "", "--cmd").map_err(text)?;
    let (mut arena, targets) = arena_of(vec![(side, None)], &options.server, &options.measure)?;
    let setting = Setting::of(command, &options.measure, &targets)?;
    let ([row], partial) = alternate(&mut arena, options.rounds)?;
    Ok(RunReport::new(setting, row, partial))
}

/// Returns both sides of `compare`, with their names.
pub(crate) fn sides(options: &CompareOptions) -> Result<Vec<(Side, Option<String>)>, String> {
    let a =
        Side::new(&options.a.target()?, &options.a_commands, " as A", "--a-cmd").map_err(text)?;
    let b =
        Side::new(&options.b.target()?, &options.b_commands, " as B", "--b-cmd").map_err(text)?;
    Ok(vec![(a, options.a_name.clone()), (b, options.b_name.clone())])
}

/// Executes `compare` for two targets.
pub(crate) fn targets(options: &CompareOptions, command: String) -> Result<CompareReport, String> {
    let (mut arena, targets) = arena_of(sides(options)?, &options.server, &options.measure)?;
    let setting = Setting::of(command, &options.measure, &targets)?;
    let ([a, b], partial) = alternate(&mut arena, options.pairs)?;
    Ok(CompareReport { setting, comparison: Comparison::new(a, b, partial) })
}

/// Executes `compare` for two saved reports of `run` or `capacity`. Ratios are new divided by old.
pub(crate) fn files(old: &Path, new: &Path, command: String) -> Result<BaselineReport, String> {
    let ((old_report, old_rounds), (new_report, new_rounds)) = (read(old)?, read(new)?);
    let has_changed = |field: &&str| old_report.pointer(field) != new_report.pointer(field);
    let changes =
        CONDITIONS.into_iter().filter(has_changed).map(|it| it[1..].replace(['/', '_'], " "));
    let all = |rounds: &[Summary], metric| {
        rounds.iter().filter_map(|it| it.get(metric)).collect::<Vec<_>>()
    };
    let ratio = |metric| {
        Ratio::unpaired(&all(&new_rounds, metric), &all(&old_rounds, metric), Metric::ALL.len())
    };
    Ok(BaselineReport {
        schema: SCHEMA,
        command,
        names: [new, old].map(|it| it.display().to_string()),
        means: [Summary::means(&new_rounds), Summary::means(&old_rounds)],
        ratios: Summary::new(ratio),
        changes: changes.collect(),
    })
}

fn read(path: &Path) -> Result<(Value, Vec<Summary>), String> {
    let refuse = |reason: &dyn std::fmt::Display| format!("{}: {reason}", path.display());
    let file = std::fs::File::open(path).map_err(|error| refuse(&error))?;
    let report: Value =
        serde_json::from_reader(std::io::BufReader::new(file)).map_err(|error| refuse(&error))?;
    if report["schema"] != SCHEMA {
        return Err(refuse(&format!("not a report with schema {SCHEMA}")));
    }
    let mut notes = report["notes"].as_array().into_iter().flatten();
    if let Some(note) = notes.find(|it| it["kind"] == "partial" || it["kind"] == "failure") {
        return Err(refuse(&format!("its results are not valid: {}", note["text"])));
    }
    let only_row = report["rows"].as_array().filter(|it| it.len() == 1).map(|it| &it[0]);
    let rounds = Vec::<Summary>::deserialize(&only_row.unwrap_or(&report)["rounds"]);
    let mut rounds = rounds
        .map_err(|_| refuse(&"expected a report of `run`, or of `capacity` with one target"))?;
    if rounds.iter().any(|it| it.rate.is_none()) {
        return Err(refuse(&"a round has no throughput result"));
    }
    // Compare only throughput: the other metrics of two saturation points were measured at
    // different rates.
    if only_row.is_some_and(|it| !it["searches"][0].is_null()) {
        rounds.iter_mut().for_each(|it| *it = Summary { rate: it.rate, ..Summary::default() });
    }
    Ok((report, rounds))
}
