//! The `run` and `compare` commands: repeated runs of one target, interleaved runs of two, and
//! comparison of two saved reports.

use std::path::Path;

use serde::Deserialize;
use serde_json::Value;

use crate::error_text;
use crate::options::{CompareOptions, RunOptions};
use crate::report::{BaselineReport, CompareReport, Comparison, RunReport, SCHEMA, Setup};
use crate::rounds::{Procedure, Row, run_round};
use crate::server::Deployment;
use crate::statistics::Ratio;
use crate::summary::{Metric, Summary};
use crate::testbed::Testbed;

/// JSON pointers to the fields that must match for two saved reports to be comparable.
const CONDITIONS: [&str; 6] =
    ["/workload", "/load", "/bound", "/machine/cpu_model", "/machine/cpu_count", "/machine/kernel"];

/// A report of `run` or `capacity` that was read from a file.
struct SavedReport {
    json: Value,
    rounds: Vec<Summary>,
}

impl SavedReport {
    fn samples(&self, metric: Metric) -> Vec<f64> {
        self.rounds.iter().filter_map(|round| round.get(metric)).collect()
    }
}

/// Runs the contenders in order for `round_count` rounds. Also returns the reason if the rounds
/// stopped early.
fn run_interleaved<const N: usize>(
    testbed: &mut Testbed,
    round_count: u32,
) -> Result<([Row; N], Option<String>), String> {
    let mut rows: [Row; N] = std::array::from_fn(Row::new);
    let mut run_order = (0..round_count).flat_map(|_| 0..N);
    let abort_reason = run_order.find_map(|index| {
        run_round(testbed, &mut [&mut rows[index]], 0, Procedure::default()).err()
    });
    rows.iter_mut().for_each(|it| it.copy_metadata(testbed));
    let is_reportable = !rows[0].runs.is_empty() && rows.iter().all(|it| it.skip_reason.is_none());
    match abort_reason {
        Some(reason) if !is_reportable => Err(reason),
        abort_reason => Ok((rows, abort_reason)),
    }
}

/// Executes the `run` command.
pub(crate) fn run(options: &RunOptions, command_line: String) -> Result<RunReport, String> {
    let deployment =
        Deployment::new(&options.target, &options.commands, "", "--cmd").map_err(error_text)?;
    let mut testbed = Testbed::new(&options.server);
    testbed.add_deployments([(deployment, None)], &options.measure)?;
    let setup = Setup::from_options(command_line, &options.measure, &testbed.targets())?;
    let ([row], abort_reason) = run_interleaved(&mut testbed, options.rounds)?;
    Ok(RunReport::new(setup, row, abort_reason))
}

/// Creates a testbed with both sides of `compare`.
pub(crate) fn build_testbed(options: &CompareOptions) -> Result<Testbed, String> {
    let a = Deployment::new(&options.a.target()?, &options.a_commands, " as A", "--a-cmd")
        .map_err(error_text)?;
    let b = Deployment::new(&options.b.target()?, &options.b_commands, " as B", "--b-cmd")
        .map_err(error_text)?;
    let sides = [(a, options.a_name.clone()), (b, options.b_name.clone())];
    let mut testbed = Testbed::new(&options.server);
    testbed.add_deployments(sides, &options.measure)?;
    Ok(testbed)
}

/// Executes `compare` for two targets.
pub(crate) fn targets(
    options: &CompareOptions,
    command_line: String,
) -> Result<CompareReport, String> {
    let mut testbed = build_testbed(options)?;
    let setup = Setup::from_options(command_line, &options.measure, &testbed.targets())?;
    let ([a, b], abort_reason) = run_interleaved(&mut testbed, options.pairs)?;
    Ok(CompareReport { setup, comparison: Comparison::new(a, b, abort_reason) })
}

/// Executes `compare` for two saved reports of `run` or `capacity`. Ratios are new divided by old.
pub(crate) fn files(
    old: &Path,
    new: &Path,
    command_line: String,
) -> Result<BaselineReport, String> {
    let names = [new, old].map(|path| path.display().to_string());
    let (old, new) = (read_report(old)?, read_report(new)?);
    let changes = CONDITIONS
        .into_iter()
        .filter(|pointer| old.json.pointer(pointer) != new.json.pointer(pointer))
        .map(|pointer| pointer.trim_start_matches('/').replace(['/', '_'], " "));
    let ratio =
        |metric| Ratio::unpaired(&new.samples(metric), &old.samples(metric), Metric::ALL.len());
    Ok(BaselineReport {
        schema: SCHEMA,
        command: command_line,
        names,
        means: [Summary::means(&new.rounds), Summary::means(&old.rounds)],
        ratios: Summary::from_fn(ratio),
        changes: changes.collect(),
    })
}

fn read_report(path: &Path) -> Result<SavedReport, String> {
    let invalid = |reason: &dyn std::fmt::Display| format!("{}: {reason}", path.display());
    let file = std::fs::File::open(path).map_err(|error| invalid(&error))?;
    let report: Value =
        serde_json::from_reader(std::io::BufReader::new(file)).map_err(|error| invalid(&error))?;
    if report["schema"] != SCHEMA {
        return Err(invalid(&format!("not a report with schema {SCHEMA}")));
    }
    let mut notes = report["notes"].as_array().into_iter().flatten();
    if let Some(note) = notes.find(|it| it["kind"] == "partial" || it["kind"] == "failure") {
        return Err(invalid(&format!("its results are not valid: {}", note["text"])));
    }
    // `capacity` has one row per target, whereas `run` has its rounds at the top level.
    let only_row = report["rows"].as_array().filter(|it| it.len() == 1).map(|it| &it[0]);
    let rounds = Vec::<Summary>::deserialize(&only_row.unwrap_or(&report)["rounds"]);
    let mut rounds = rounds
        .map_err(|_| invalid(&"expected a report of `run`, or of `capacity` with one target"))?;
    if rounds.iter().any(|it| it.rate.is_none()) {
        return Err(invalid(&"a round has no throughput result"));
    }
    // Compare only throughput: the other metrics of two saturation points were measured at
    // different rates.
    if only_row.is_some_and(|it| !it["searches"][0].is_null()) {
        rounds.iter_mut().for_each(|it| *it = Summary { rate: it.rate, ..Summary::default() });
    }
    Ok(SavedReport { json: report, rounds })
}
