//! The page for `sweep` and `capacity`: one target over many parameter values, or the capacity of
//! several targets.

use super::compare::rate_sentence;
use super::knees;
use super::plots::{axis, latency_axis, scale_latency_unit, solid};
use crate::report::html::{Axis, Page, Plot, Scale, Series, Table};
use crate::report::units::{ABSENT, interval, interval_suffix, number, or_absent};
use crate::report::{SweepReport, facts, tables};
use crate::rounds::{Row, rate_ratio};
use crate::server::Bindings;
use crate::summary::Metric;

/// Values that span more than this factor get a logarithmic axis.
const LINEAR_FACTOR_MAX: f64 = 8.0;

/// Maximum number of unordered points that can be distinguished by color and shape.
const SCATTER_POINTS_MAX: usize = 12;

pub(in crate::report) fn page(report: &SweepReport) -> Page {
    let rows: Vec<&Row> = report.rows.iter().collect();
    let names = |names: Vec<&str>| names.join(" and ");
    let title = if report.params.is_empty() {
        format!("Capacity of {}", names(rows.iter().map(|it| it.name.as_str()).collect()))
    } else {
        format!("Sweep of {}", names(report.params.iter().map(|it| it.name.as_str()).collect()))
    };
    let mut page =
        Page::new(title, &report.setup, &report.params, report.abort_reason.as_ref(), &rows);
    match report.knee_bound() {
        Some(bound) if report.params.is_empty() => {
            page.summary = rows.iter().map(|it| knees::summary(it, bound)).collect();
            for (index, other) in rows.iter().enumerate().skip(1) {
                let ratio = rate_ratio(&report.rows, 0, index);
                page.summary.push(rate_sentence(&rows[0].name, "sustains", &other.name, ratio));
            }
            knees::add_sections(&mut page, &report.rows, bound, |_| String::new());
            add_forest(&mut page, report, 0);
        }
        Some(bound) => {
            page.summary = summary(report);
            knees::add_sections(&mut page, &report.rows, bound, |it| {
                verdict(report, it).to_owned()
            });
        }
        None => {
            page.summary = summary(report);
            page.add_table(points_table(report));
        }
    }
    if let Some(best) = report.best.first().filter(|_| !report.params.is_empty()) {
        add_forest(&mut page, report, *best);
    }
    let lines = SweepLines::new(report);
    if let Some(lines) = &lines {
        page.add_plots(&format!("By {}", lines.param), param_plots(lines));
    }
    if report.knee_bound().is_none() {
        page.add_plots("Throughput and latency", [saturation_plot(report, lines.as_ref())]);
    }
    page.with_runs(&rows)
}

fn add_forest(page: &mut Page, report: &SweepReport, base: usize) {
    let others = report.rows.iter().enumerate().filter(|it| it.0 != base);
    let ratios =
        others.map(|(index, row)| (row.name.clone(), rate_ratio(&report.rows, index, base)));
    page.add_forest(format!("Throughput relative to {}", report.rows[base].name), ratios);
}

/// Formats the summary sentences: the best point, and any that do not differ significantly from it.
fn summary(report: &SweepReport) -> Vec<String> {
    let within = report.bound.map(|it| format!(" within a {it}")).unwrap_or_default();
    let Some((first, others)) = report.best.split_first() else {
        return vec![format!("No point ran without errors{within}.")];
    };
    let row = &report.rows[*first];
    let rate = row.means.rate.expect("the best point has a throughput result");
    let metric = format!(
        "{} requests per second{}{within}",
        number(rate.mean),
        interval_suffix(rate, number)
    );
    if others.is_empty() {
        return vec![format!("The best point is {}: {metric}.", row.name)];
    }
    let names: Vec<&str> = report.best.iter().map(|it| report.rows[*it].name.as_str()).collect();
    let first = if row.means.server_cpu_us_per_request.is_some() {
        "The cheapest of them in CPU time"
    } else {
        "The first"
    };
    let reason = if rate.count < 2 {
        "one round cannot distinguish"
    } else {
        "no significant difference in throughput among"
    };
    vec![
        format!("No single best point: {reason} {}.", names.join(", ")),
        format!("{first} is {}: {metric}.", row.name),
    ]
}

fn verdict(report: &SweepReport, index: usize) -> &'static str {
    let row = &report.rows[index];
    if row.skip_reason.is_some() {
        "refused"
    } else if report.best.contains(&index) {
        if report.best.len() == 1 { "best" } else { "among the best" }
    } else if row.is_eligible(report.bound) {
        "slower"
    } else if row.is_eligible(None) || !row.searches.is_empty() {
        "over bound"
    } else if row.rounds.is_empty() {
        "not measured"
    } else {
        "errors"
    }
}

fn points_table(report: &SweepReport) -> Table {
    let cells = report.rows.iter().enumerate().map(|(index, row)| {
        let cell =
            |metric| or_absent(row.means.get(metric), |it| tables::formatter(metric)(it.mean));
        let [rate, p50, p99, p99_9, cpu] = Metric::ALL.map(cell);
        let bounds =
            row.means.rate.and_then(|it| interval(it, number)).unwrap_or_else(|| ABSENT.to_owned());
        let errors = facts::errors(&row.runs);
        let outcome = verdict(report, index).to_owned();
        vec![row.name.clone(), rate, bounds, p50, p99, p99_9, cpu, errors, outcome]
    });
    let last = Table::VERDICT_COLUMN;
    let header = ["", "req/s", "95 % interval", "p50", "p99", "p99.9", "CPU", "errors", last];
    tables::table("Geometric means over the rounds", &header, cells)
}

fn mean(row: &Row, metric: Metric) -> f64 {
    row.means.get(metric).map_or(f64::NAN, |it| it.mean)
}

/// The points along a numeric parameter, with one line per value of the other parameter.
struct SweepLines<'a> {
    param: &'a str,
    scale: Scale,
    /// The lines by name. A single line has an empty name.
    lines: Vec<(String, Vec<(f64, &'a Row)>)>,
}

impl<'a> SweepLines<'a> {
    /// Returns `None` if no parameter has more than one numeric value.
    fn new(report: &'a SweepReport) -> Option<Self> {
        let parse = |text: &str| text.parse::<f64>().ok().filter(|it| it.is_finite());
        let param = report.params.iter().find(|param| {
            param.values.len() > 1 && param.values.iter().all(|value| parse(value).is_some())
        })?;
        let mut lines: Vec<(String, Vec<(f64, &Row)>)> = Vec::new();
        for point in &report.rows {
            let Some(at) = point.params.get(&param.name).and_then(|it| parse(it)) else { continue };
            let mut others: Bindings = point.params.clone();
            others.remove(&param.name);
            let name = facts::params(&others);
            match lines.iter_mut().find(|it| it.0 == name) {
                Some(line) => line.1.push((at, point)),
                None => lines.push((name, vec![(at, point)])),
            }
        }
        lines.iter_mut().for_each(|it| it.1.sort_by(|a, b| a.0.total_cmp(&b.0)));
        let scale = choose_scale(lines.iter().flat_map(|it| &it.1).map(|it| it.0));
        Some(Self { param: &param.name, scale, lines })
    }

    fn series(&self, name: &str, metric: Metric) -> Vec<Series> {
        let line = |(other, points): &(String, Vec<(f64, &Row)>)| {
            let values = points.iter().map(|(at, row)| (*at, mean(row, metric)));
            solid(if self.lines.len() == 1 { name } else { other }, values.collect())
        };
        self.lines.iter().map(line).collect()
    }

    fn plot(&self, title: &str, y: Axis, series: Vec<Series>) -> Plot {
        let x = axis(self.param, "", self.scale);
        Plot { title: format!("{title} by {}", self.param), x, y, series, marks: Vec::new() }
    }
}

fn choose_scale(values: impl Iterator<Item = f64> + Clone) -> Scale {
    let is_whole = values.clone().all(|it| it.fract() == 0.0);
    let (low, high) =
        values.fold((f64::INFINITY, 0.0_f64), |(low, high), it| (low.min(it), high.max(it)));
    if low > 0.0 && high > low * LINEAR_FACTOR_MAX {
        Scale::Log
    } else if is_whole {
        Scale::Integer
    } else {
        Scale::Linear
    }
}

fn param_plots(lines: &SweepLines<'_>) -> Vec<Plot> {
    let rate = axis("throughput", "req/s", Scale::Linear);
    let mut plots = vec![lines.plot("Throughput", rate, lines.series("throughput", Metric::Rate))];
    let percentiles = [("p50", Metric::P50), ("p99", Metric::P99), ("p99.9", Metric::P99_9)];
    if lines.lines.len() == 1 {
        let series =
            percentiles.iter().rev().flat_map(|(name, metric)| lines.series(name, *metric));
        plots.push(scale_latency_unit(lines.plot(
            "Latency",
            latency_axis("latency"),
            series.collect(),
        )));
    } else {
        for (name, metric) in percentiles {
            let series = lines.series(name, metric);
            plots.push(scale_latency_unit(lines.plot(name, latency_axis(name), series)));
        }
    }
    let cpu = axis("CPU time per request", "us", Scale::Linear);
    plots.push(lines.plot("Server CPU time", cpu, lines.series("CPU time", Metric::Cpu)));
    plots
}

/// Plots p99 latency against throughput, which shows how a target saturates.
fn saturation_plot(report: &SweepReport, lines: Option<&SweepLines<'_>>) -> Plot {
    let coordinates = |it: &Row| (mean(it, Metric::Rate), mean(it, Metric::P99));
    let series = match lines {
        Some(lines) => lines
            .lines
            .iter()
            .map(|(other, points)| {
                let name = format!("{other}, increasing {}", lines.param);
                let points = points.iter().map(|(_, row)| coordinates(row));
                solid(name.trim_start_matches(", "), points.collect())
            })
            .collect(),
        None if report.rows.len() <= SCATTER_POINTS_MAX => report
            .rows
            .iter()
            .map(|it| solid(facts::params(&it.params), vec![coordinates(it)]))
            .collect(),
        None => Vec::new(),
    };
    scale_latency_unit(Plot {
        title: "p99 by throughput".to_owned(),
        x: axis("throughput", "req/s", Scale::Linear),
        y: latency_axis("p99"),
        series,
        marks: Vec::new(),
    })
}
