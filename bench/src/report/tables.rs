//! Tables shared by several pages.

use super::html::Table;
use super::units::{count, number, or_absent, time};
use super::{RunMetrics, facts};
use crate::record::LatencySummary;
use crate::rounds::Row;
use crate::statistics::Estimate;
use crate::summary::{Metric, Summary};

pub(super) fn table(
    caption: &str,
    header: &[&str],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> Table {
    let mut header: Vec<String> = header.iter().map(|it| (*it).to_owned()).collect();
    let mut rows: Vec<Vec<String>> = rows.into_iter().collect();
    // Drop the last column if all its cells are empty.
    if !rows.is_empty() && rows.iter().all(|it| it.last().is_some_and(String::is_empty)) {
        rows.iter_mut().chain([&mut header]).for_each(|it| drop(it.pop()));
    }
    Table { caption: caption.to_owned(), header, rows }
}

/// Returns the heading of a column with the throughput of `rows`.
pub(super) fn rate_header<'a>(rows: impl IntoIterator<Item = &'a Row>) -> &'static str {
    if rows.into_iter().any(|it| it.unit() == "jobs") { "jobs/s" } else { "req/s" }
}

pub(super) fn mean_cell(means: &Summary<Estimate>, metric: Metric) -> String {
    or_absent(means.get(metric).map(|it| it.mean), formatter(metric))
}

fn formatter(metric: Metric) -> fn(f64) -> String {
    if metric == Metric::Rate { number } else { time }
}

/// Builds the table of a run's latency percentiles, overall and per operation.
pub(super) fn latencies(run: &RunMetrics) -> Table {
    let all = if run.latency_service.is_some() { "response" } else { "all" };
    let mut summaries =
        vec![(all, run.latency.as_ref()), ("service", run.latency_service.as_ref())];
    summaries.extend(run.operations.iter().map(|it| (it.operation.as_str(), Some(&it.latency))));
    summaries.extend(run.jobs.iter().map(|it| ("push to delivery", it.latency.as_ref())));
    summaries.push(("send delay", run.send_delay.as_ref()));
    let row = |(name, summary): (&str, Option<&LatencySummary>)| {
        let LatencySummary { mean_us, p50_us, p90_us, p99_us, p99_9_us, p99_99_us, max_us, .. } =
            *summary?;
        let times = [mean_us, p50_us, p90_us, p99_us, p99_9_us, p99_99_us, max_us].map(time);
        Some([name.to_owned(), count(summary?.count)].into_iter().chain(times).collect())
    };
    let header = ["", "count", "mean", "p50", "p90", "p99", "p99.9", "p99.99", "max"];
    table("Latency", &header, summaries.into_iter().filter_map(row))
}

/// Builds a table that lists every run in `rows`.
pub(super) fn runs(rows: &[&Row]) -> Table {
    let cells = |name: String, run: &RunMetrics| {
        let metrics = Metric::ALL.map(|it| or_absent(it.value_in(run), formatter(it)));
        let busy =
            or_absent(run.generator.as_ref(), |it| format!("{:.0} %", it.busy_share * 100.0));
        let offered = or_absent(run.offered_rate, number);
        [name, offered].into_iter().chain(metrics).chain([busy, facts::errors([run])]).collect()
    };
    let all = rows.iter().flat_map(|row| {
        row.runs.iter().zip(1..).map(|(run, number)| cells(format!("{}, {number}", row.name), run))
    });
    let header = [
        "run",
        "offered",
        rate_header(rows.iter().copied()),
        "p50",
        "p99",
        "p99.9",
        "CPU",
        "generator busy",
        "errors",
    ];
    table("All runs", &header, all)
}
