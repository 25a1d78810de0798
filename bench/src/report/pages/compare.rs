//! The pages for `compare`: two interleaved targets, or two saved reports.

use super::plots::{
    axis, latency_axis, percentile_plot, rate_over_time, scale_latency_unit, solid, time_series,
};
use crate::report::html::{Page, Plot, Scale, Table};
use crate::report::kinds::median_run;
use crate::report::units::{ABSENT, estimate, factor, interval, interval_suffix, or_absent};
use crate::report::{
    BaselineReport, CompareReport, Comparison, NoteCode, facts, merge_latencies, tables,
};
use crate::rounds::Row;
use crate::statistics::{Estimate, Ratio, Verdict};
use crate::summary::{Metric, Summary};

pub(in crate::report) fn page(report: &CompareReport) -> Page {
    let Comparison { abort_reason, a, b, ratios } = &report.comparison;
    let (rows, names) = ([a, b], [a.name.as_str(), b.name.as_str()]);
    let mut page = Page::new(names.join(" vs. "), &report.setup, &[], abort_reason.as_ref(), &rows);
    add_ratios(&mut page, names, [a.means, b.means], ratios);
    // In an open loop, both targets are offered the same rate.
    if report.setup.load.pace == "open"
        && ratios.rate.is_some_and(|it| (it.estimate.mean - 1.0).abs() < 0.01)
    {
        page.summary[0] = format!("{} compared with {}, at the same rate:", a.name, b.name);
    }
    let errors = rows.map(|it| facts::errors(&it.runs));
    if errors != ["none"; 2] {
        page.summary
            .push(format!("ERRORS in {}: {}; in {}: {}.", a.name, errors[0], b.name, errors[1]));
    }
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
    let medians = rate_over_time(rows.into_iter().filter_map(median).collect(), &[]);
    let title = "Throughput over time, in the median run".to_owned();
    page.add_plots("Over time", [Plot { title, ..medians }]);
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
    let others = Metric::ALL[1..].iter().filter_map(|metric| {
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
        let sides =
            means.map(|side| or_absent(side.get(metric), |it| tables::formatter(metric)(it.mean)));
        let ratio = ratios.get(metric);
        let bounds =
            ratio.and_then(|it| interval(it.estimate, factor)).unwrap_or_else(|| ABSENT.to_owned());
        let last = [
            or_absent(ratio, |it| factor(it.estimate.mean)),
            bounds,
            verdict_label(ratio).to_owned(),
        ];
        [metric.name().to_owned()].into_iter().chain(sides).chain(last).collect()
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
    let (x, y) = (axis("pair", "", Scale::Integer), axis("throughput", "req/s", Scale::Linear));
    Plot { title: title.to_owned(), x, y, series: rows.map(line).into(), marks: Vec::new() }
}
