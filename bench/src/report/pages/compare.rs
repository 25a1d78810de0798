//! The pages for `compare`: two interleaved targets, or two saved reports.

use super::plots::{
    axis, latency_axis, percentile_plot, scale_latency_unit, solid, throughput_axis, time_plot,
    time_series,
};
use crate::report::html::{Page, Plot, Scale, Table};
use crate::report::kinds::median_run;
use crate::report::units::{estimate, factor, interval_cell, interval_suffix, or_absent};
use crate::report::{
    BaselineReport, CompareReport, Comparison, LoopKind, NoteCode, facts, merge_latencies, tables,
};
use crate::rounds::Row;
use crate::statistics::{Estimate, Ratio, Verdict};
use crate::summary::{Metric, Summary};

/// Two open loops achieved the same rate if their throughput differs by less than this fraction.
const SAME_RATE_TOLERANCE: f64 = 0.01;

pub(in crate::report) fn page(report: &CompareReport) -> Page {
    let Comparison { abort_reason, a, b, ratios } = &report.comparison;
    let (rows, names) = ([a, b], [a.name.as_str(), b.name.as_str()]);
    let mut page =
        Page::new(names.join(" vs. "), &report.setup, &[], abort_reason.as_deref(), &rows);
    add_ratios(&mut page, names, [a.means, b.means], ratios);
    // Both targets kept up with the offered rate, so replace the sentence on throughput.
    if report.setup.load.pace == LoopKind::Open
        && ratios.rate.is_some_and(|it| (it.estimate.mean - 1.0).abs() < SAME_RATE_TOLERANCE)
    {
        page.summary[0] = format!("{} compared with {}, at the same rate:", a.name, b.name);
    }
    if a.has_errors() || b.has_errors() {
        let (a_errors, b_errors) = (facts::errors(&a.runs), facts::errors(&b.runs));
        page.summary.push(format!("ERRORS in {}: {a_errors}; in {}: {b_errors}.", a.name, b.name));
    }
    page.add_workload_results(&report.setup, &rows);
    let curves = rows.map(|it| solid(&it.name, merge_latencies(&it.runs).curve()));
    let title = "Latency by percentile, all runs of each target combined";
    page.add_plots("Latency by percentile", [percentile_plot(title, curves.into())]);
    if a.rounds.len() > 1 {
        let rate = pair_plot("Throughput of each pair", rows, Metric::Rate);
        let p99 =
            Plot { y: latency_axis("p99"), ..pair_plot("p99 of each pair", rows, Metric::P99) };
        page.add_plots("Pairs", [rate, scale_latency_unit(p99)]);
    }
    let median = |row: &Row| {
        Some(solid(&row.name, time_series(&median_run(&row.runs)?.timeline, |it| Some(it.rate))))
    };
    let medians = rows.into_iter().filter_map(median).collect();
    let title = "Throughput over time, in the median run";
    page.add_plots("Over time", [time_plot(title, throughput_axis(), medians, &[])]);
    page.with_runs(&rows)
}

pub(in crate::report) fn baseline_page(report: &BaselineReport) -> Page {
    let names = report.names.each_ref().map(String::as_str);
    let mut page =
        Page { title: names.join(" vs. "), command: report.command.clone(), ..Page::default() };
    add_ratios(&mut page, names, report.means, &report.ratios);
    if !report.changes.is_empty() {
        let text = format!("The reports differ in: {}.", report.changes.join(", "));
        page.notes.push(NoteCode::ConditionsDiffer.note(text));
    }
    page.add_text(
        "The runs were not interleaved, so the ratios include any other change on the \
        machine between the two reports.",
    );
    page
}

/// Adds the summary sentences, the forest plot and the table of a comparison.
fn add_ratios(
    page: &mut Page,
    [a, b]: [&str; 2],
    means: [Summary<Estimate>; 2],
    ratios: &Summary<Ratio>,
) {
    let others = Metric::ALL.iter().filter(|it| **it != Metric::Rate).filter_map(|metric| {
        let ratio = ratios.get(*metric)?;
        let name = if *metric == Metric::Cpu { "CPU time per request" } else { metric.name() };
        Some(if matches!(ratio.verdict, Verdict::Higher | Verdict::Lower) {
            format!("{name}: {} times as long.", factor(ratio.estimate.mean))
        } else {
            format!("{name}: no significant difference.")
        })
    });
    page.summary =
        vec![rate_sentence(a, "achieves", b, ratios.rate), others.collect::<Vec<_>>().join(" ")];
    page.summary.retain(|it| !it.is_empty());
    let named_ratios = Metric::ALL.map(|it| (it.name().to_owned(), ratios.get(it)));
    page.add_forest(format!("{a} divided by {b}"), named_ratios);
    let row = |metric: Metric| {
        let [a_mean, b_mean] = means.map(|side| tables::mean_cell(&side, metric));
        let ratio = ratios.get(metric);
        let mean_ratio = or_absent(ratio, |it| factor(it.estimate.mean));
        let interval = interval_cell(ratio.map(|it| it.estimate), factor);
        let verdict = verdict_label(ratio).to_owned();
        vec![metric.name().to_owned(), a_mean, b_mean, mean_ratio, interval, verdict]
    };
    let caption = "Geometric means, with joint 95 % confidence intervals";
    let header = ["", a, b, "ratio", "interval", Table::VERDICT_COLUMN];
    page.add_table(tables::table(caption, &header, Metric::ALL.map(row)));
}

/// Formats a sentence that compares the throughput of `a` with that of `b`.
pub(super) fn rate_sentence(a: &str, verb: &str, b: &str, ratio: Option<Ratio>) -> String {
    let Some(Ratio { estimate: speedup, verdict }) = ratio else {
        return format!("{a} and {b} have no throughput results to compare.");
    };
    let claim = format!("{a} {verb} {} times the throughput of {b}", factor(speedup.mean));
    match verdict {
        Verdict::Higher | Verdict::Lower => format!("{claim}{}.", interval_suffix(speedup, factor)),
        Verdict::Undecidable => format!("{claim}, but a single run may be noise."),
        Verdict::NoDifference => format!(
            "No significant difference in throughput between {a} and {b}: the ratio is {}.",
            estimate(speedup, factor)
        ),
    }
}

pub(super) fn verdict_label(ratio: Option<Ratio>) -> &'static str {
    match ratio.map(|it| it.verdict) {
        None => "not measured",
        Some(Verdict::Higher) => "higher",
        Some(Verdict::Lower) => "lower",
        Some(Verdict::NoDifference) => "no significant difference",
        Some(Verdict::Undecidable) => "too few runs",
    }
}

fn pair_plot(title: &str, rows: [&Row; 2], metric: Metric) -> Plot {
    let line = |row: &Row| {
        let values = row.rounds.iter().map(|it| it.get(metric).unwrap_or(f64::NAN));
        solid(&row.name, (1..).map(f64::from).zip(values).collect())
    };
    Plot::new(title, axis("pair", "", Scale::Integer), throughput_axis(), rows.map(line).into())
}
