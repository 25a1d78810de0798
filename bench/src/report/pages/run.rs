//! The page for `run`.

use super::lines::{dashed, latency_over_time, over_time, percentiles, rate_over_time, solid};
use crate::report::html::{Page, Plot};
use crate::report::units::{bracket, digits, estimate, time};
use crate::report::{RunMetrics, RunReport, tables, words};
use crate::rounds::Row;
use crate::statistics::Estimate;
use crate::summary::Metric;

pub(in crate::report) fn page(report: &RunReport) -> Page {
    let RunReport { setting, partial, row, figures } = report;
    let mut page =
        Page::of(format!("{} under load", row.name), setting, &[], partial.as_ref(), &[row]);
    page.answer = answer(row, figures);
    page.facts.splice(0..0, words::costs(figures));
    let mut latencies = tables::latencies(figures);
    if row.runs.len() > 1 {
        latencies.caption += " in the round with the median throughput";
    }
    page.table(latencies);
    page.plots("Latency by percentile", curves(figures));
    let rate = solid("throughput", over_time(&figures.timeline, |it| Some(it.rate)));
    let plots = [rate_over_time(vec![rate], &[]), latency_over_time(&figures.timeline, &[])];
    page.plots("Over time", plots);
    if row.runs.len() > 1 { page.with_runs(&[row]) } else { page }
}

/// Formats the summary sentences for throughput, errors and latency. Uses the row's means, or `run`
/// if no round was completed.
pub(super) fn answer(row: &Row, run: &RunMetrics) -> Vec<String> {
    let get =
        |metric: Metric| row.means.get(metric).or_else(|| metric.of(run).map(Estimate::single));
    let rate = get(Metric::Rate).unwrap_or(Estimate::single(0.0));
    let offered =
        run.offered_rate.map(|it| format!(" of {} offered", digits(it))).unwrap_or_default();
    let errors = match words::errors(&row.runs).as_str() {
        "none" => "without errors".to_owned(),
        some => format!("with ERRORS: {some}"),
    };
    let first = format!(
        "{} served {} requests per second{}{offered}, {errors}.",
        row.name,
        digits(rate.mean),
        bracket(rate, digits)
    );
    let latencies = get(Metric::P50).zip(get(Metric::P99)).map(|(p50, p99)| {
        format!("Latency was {} at p50 and {} at p99.", estimate(p50, time), estimate(p99, time))
    });
    [first].into_iter().chain(latencies).collect()
}

/// Builds the percentile plots: one for all requests, and one by operation if the mix has several.
pub(super) fn curves(figures: &RunMetrics) -> Vec<Plot> {
    let is_open = figures.latency_service.is_some();
    let all = if is_open { "response time, from the intended start" } else { "all requests" };
    let mut series = vec![solid(all, figures.curve.clone())];
    if is_open {
        let name = "service time, from the actual start";
        series.push(dashed(name, figures.curve_service.clone()));
    }
    let mut plots = vec![percentiles("All requests", series)];
    if figures.operations.len() > 1 {
        let operations = figures.operations.iter();
        let series = operations.map(|it| solid(&it.operation, it.curve.clone())).collect();
        plots.push(percentiles("By operation", series));
    }
    plots
}
