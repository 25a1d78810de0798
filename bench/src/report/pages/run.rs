//! The page for `run`.

use super::plots::{
    dashed, latency_over_time, percentile_plot, rate_over_time, solid, time_series,
};
use crate::report::html::{Page, Plot};
use crate::report::units::{estimate, interval_suffix, number, time};
use crate::report::{RunMetrics, RunReport, facts, tables};
use crate::rounds::Row;
use crate::statistics::Estimate;
use crate::summary::Metric;

pub(in crate::report) fn page(report: &RunReport) -> Page {
    let RunReport { setup, abort_reason, row, metrics } = report;
    let mut page =
        Page::new(format!("{} under load", row.name), setup, &[], abort_reason.as_deref(), &[row]);
    page.summary = summary(row, metrics);
    page.add_workload_results(setup, &[row]);
    page.facts.splice(0..0, facts::cpu_usage(metrics));
    let mut latencies = tables::latencies(metrics);
    if row.runs.len() > 1 {
        latencies.caption += " in the round with the median throughput";
    }
    page.add_table(latencies);
    page.add_plots("Latency by percentile", percentile_plots(metrics));
    let rate = solid("throughput", time_series(&metrics.timeline, |it| Some(it.rate)));
    let plots = [rate_over_time(vec![rate], &[]), latency_over_time(&metrics.timeline, &[])];
    page.add_plots("Over time", plots);
    if row.runs.len() > 1 { page.with_runs(&[row]) } else { page }
}

/// Formats the summary sentences for throughput, errors and latency. Uses the row's means, or `run`
/// if no round was completed.
pub(super) fn summary(row: &Row, run: &RunMetrics) -> Vec<String> {
    let get = |metric: Metric| {
        row.means.get(metric).or_else(|| metric.value_in(run).map(Estimate::single))
    };
    let rate = get(Metric::Rate).unwrap_or(Estimate::single(0.0));
    let jobs = run.jobs.as_ref();
    let offered = run.offered_rate.map(|it| match jobs {
        Some(_) => format!(" at {} offered requests per second", number(it)),
        None => format!(" of {} offered", number(it)),
    });
    let errors = if row.has_errors() {
        format!(", with ERRORS: {}", facts::errors(&row.runs))
    } else if row.runs.iter().any(|it| it.lost_jobs() > 0) {
        String::new()
    } else {
        ", without errors".to_owned()
    };
    let (verb, span) = jobs.map_or(("served", ""), |_| ("delivered", " from push to delivery"));
    let (name, unit, offered) = (&row.name, row.unit(), offered.unwrap_or_default());
    let (mean, interval) = (number(rate.mean), interval_suffix(rate, number));
    let throughput = format!("{name} {verb} {mean} {unit} per second{interval}{offered}{errors}.");
    let latencies = get(Metric::P50).zip(get(Metric::P99)).map(|(p50, p99)| {
        let [p50, p99] = [p50, p99].map(|it| estimate(it, time));
        format!("Latency{span} was {p50} at p50 and {p99} at p99.")
    });
    let jobs = jobs.map(|jobs| format!("Jobs: {}.", jobs.counts));
    [throughput].into_iter().chain(latencies).chain(jobs).collect()
}

/// Builds the percentile plots: one for all requests, and one by operation if the mix has several.
pub(super) fn percentile_plots(metrics: &RunMetrics) -> Vec<Plot> {
    let is_open = metrics.latency_service.is_some();
    let all = if is_open { "response time, from the intended start" } else { "all requests" };
    let mut series = vec![solid(all, metrics.curve.clone())];
    if is_open {
        let name = "service time, from the actual start";
        series.push(dashed(name, metrics.curve_service.clone()));
    }
    let mut plots = vec![percentile_plot("All requests", series)];
    if metrics.operations.len() > 1 {
        let operations = metrics.operations.iter();
        let series = operations.map(|it| solid(&it.operation, it.curve.clone())).collect();
        plots.push(percentile_plot("By operation", series));
    }
    plots
}
