//! Builds the human-readable reports: summary, notes, tables, plots and methodology.
//!
//! | module | contents |
//! |---|---|
//! | [`run`], [`compare`], [`sweep`], [`tune`], [`cluster`] | the page of each command |
//! | `knees` | the section on saturation points |
//! | `plots` | plots shared by several pages |

pub(super) mod cluster;
pub(super) mod compare;
mod knees;
mod plots;
pub(super) mod run;
pub(super) mod sweep;
pub(super) mod tune;

#[cfg(test)]
mod tests;

use super::html::{ForestPlot, Page, Plot, Section, Table};
use super::units::{count, percent};
use super::{Setup, facts, notes, tables};
use crate::rounds::Row;
use crate::statistics::Ratio;
use crate::sweep::SweepParam;

impl Page {
    /// Creates a page with the notes and setup facts of `rows`.
    fn new(
        title: String,
        setup: &Setup,
        params: &[SweepParam],
        abort_reason: Option<&str>,
        rows: &[&Row],
    ) -> Self {
        let mut facts = Vec::new();
        // The points of a sweep differ only in their parameters, so describe just the first.
        let described_max = if params.is_empty() { rows.len() } else { 1 };
        for row in rows.iter().filter(|it| !it.runs.is_empty()).take(described_max) {
            let name = if params.is_empty() {
                &row.name
            } else {
                row.preparation.program.as_ref().unwrap_or(&row.target)
            };
            facts.push(facts::target(name, &row.target, &row.preparation, row.runs.first()));
            facts.extend(facts::memory(&row.preparation));
        }
        let first_error =
            rows.iter().flat_map(|it| &it.runs).find_map(|it| it.errors.first_error_reply.as_ref());
        facts.extend(first_error.map(|it| facts::fact("first error", it)));
        facts.extend(facts::setup(setup, params));
        let notes = notes::collect(setup, abort_reason, rows);
        Self { title, command: setup.command.clone(), facts, notes, ..Self::default() }
    }

    fn add_text(&mut self, text: impl Into<String>) {
        self.sections.push(Section::Text(text.into()));
    }

    fn add_table(&mut self, table: Table) {
        self.sections.push(Section::Table(table));
    }

    /// Adds a forest plot of the ratios that were measured.
    fn add_forest(
        &mut self,
        title: String,
        ratios: impl IntoIterator<Item = (String, Option<Ratio>)>,
    ) {
        let rows: Vec<_> =
            ratios.into_iter().filter_map(|(name, ratio)| Some((name, ratio?.estimate))).collect();
        if !rows.is_empty() {
            self.sections.push(Section::Forest(ForestPlot { title, rows }));
        }
    }

    /// Adds the non-empty plots under `heading`. Adds nothing if all are empty.
    fn add_plots(&mut self, heading: &str, plots: impl IntoIterator<Item = Plot>) {
        let shown: Vec<Plot> = plots.into_iter().filter_map(plots::retain_plottable).collect();
        if !shown.is_empty() {
            self.sections.push(Section::Heading(heading.to_owned()));
            self.sections.extend(shown.into_iter().map(Section::Plot));
        }
    }

    /// Completes the summary with the results of a queue or a cache. Lost jobs come first.
    fn add_workload_results(&mut self, setup: &Setup, rows: &[&Row]) {
        let losers = rows.iter().filter(|it| it.runs.iter().any(|run| run.lost_jobs() > 0));
        self.summary.splice(0..0, losers.map(|it| loss_clause(it) + "."));
        if rows.len() > 1 && rows.iter().any(|it| it.unit() == "jobs") {
            let text = "Throughput is in delivered jobs, and latency is from push to delivery.";
            self.summary.push(text.to_owned());
        }
        self.add_hit_rates(setup, rows);
    }

    /// Adds a sentence with the mean hit rate of each row, if the workload is that of a cache.
    fn add_hit_rates(&mut self, setup: &Setup, rows: &[&Row]) {
        let describe = |row: &&Row| {
            let rates: Vec<f64> = row.runs.iter().filter_map(|it| it.hit_rate).collect();
            let mean = percent(rates.iter().sum::<f64>() / rates.len().max(1) as f64);
            let name = if rows.len() > 1 { format!(" for {}", row.name) } else { String::new() };
            (!rates.is_empty()).then(|| mean + &name)
        };
        let rates: Vec<String> = rows.iter().filter_map(describe).collect();
        if setup.workload.set_on_miss && !rates.is_empty() {
            self.summary.push(format!("The hit rate was {}.", rates.join(", ")));
        }
    }

    /// Appends a collapsed table of all runs.
    fn with_runs(mut self, rows: &[&Row]) -> Self {
        self.sections.push(Section::Details(tables::runs(rows)));
        self
    }
}

/// States how many jobs a target lost in all its runs.
fn loss_clause(row: &Row) -> String {
    let counts = || row.runs.iter().filter_map(|it| Some(it.jobs.as_ref()?.counts));
    let total = count(counts().map(|it| it.acknowledged as u64).sum());
    match counts().map(|it| it.lost as u64).sum() {
        0 => format!("{} lost none of {total} acknowledged jobs", row.name),
        lost => format!("{} LOST {} of {total} acknowledged jobs", row.name, count(lost)),
    }
}
