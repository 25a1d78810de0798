//! The page for `sweep` and `capacity`: one target over many parameter values, or the capacity of
//! several targets.

use super::compare::rate_sentence;
use super::knees;
use super::plots::{axis, latency_axis, scale_latency_unit, solid, throughput_axis};
use crate::report::html::{Axis, Page, Plot, Scale, Series, Table};
use crate::report::units::{interval_cell, interval_suffix, number};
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
    let title = if report.is_sweep() {
        format!("Sweep of {}", names(report.params.iter().map(|it| it.name.as_str()).collect()))
    } else {
        format!("Capacity of {}", names(rows.iter().map(|it| it.name.as_str()).collect()))
    };
    let mut page =
        Page::new(title, &report.setup, &report.params, report.abort_reason.as_deref(), &rows);
    match report.knee_bound() {
        Some(bound) if !report.is_sweep() => {
            page.summary = rows.iter().map(|it| knees::summary(it, bound)).collect();
            for (index, other) in rows.iter().enumerate().skip(1) {
                let ratio = rate_ratio(&report.rows, 0, index);
                page.summary.push(rate_sentence(&rows[0].name, "saturates at", &other.name, ratio));
            }
            knees::add_sections(&mut page, &report.rows, bound, |_| String::new());
            add_forest(&mut page, report, 0);
        }
        Some(bound) => {
            page.summary = summary(report);
            let remark = |index| verdict(report, index).to_owned();
            knees::add_sections(&mut page, &report.rows, bound, remark);
        }
        None => {
            page.summary = summary(report);
            page.add_table(points_table(report));
        }
    }
    page.add_workload_results(&report.setup, &rows);
    if report.is_sweep()
        && let Some(best) = report.best.first()
    {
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
    let others = report.rows.iter().enumerate().filter(|&(index, _)| index != base);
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
    let interval = interval_suffix(rate, number);
    let throughput = match report.knee_bound() {
        Some(bound) => knees::throughput(row, bound),
        None => format!("{} {} per second{interval}{within}", number(rate.mean), row.unit()),
    };
    if others.is_empty() {
        return vec![format!("The best point is {}: {throughput}.", row.name)];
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
        format!("{first} is {}: {throughput}.", row.name),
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
        let [rate, p50, p99, p99_9, cpu] = Metric::ALL.map(|it| tables::mean_cell(&row.means, it));
        let bounds = interval_cell(row.means.rate, number);
        let errors = facts::errors(&row.runs);
        let outcome = verdict(report, index).to_owned();
        vec![row.name.clone(), rate, bounds, p50, p99, p99_9, cpu, errors, outcome]
    });
    let last = Table::VERDICT_COLUMN;
    let header = [
        "",
        tables::rate_header(&report.rows),
        "95 % interval",
        "p50",
        "p99",
        "p99.9",
        "CPU",
        "errors",
        last,
    ];
    tables::table("Geometric means over the rounds", &header, cells)
}

fn mean(row: &Row, metric: Metric) -> f64 {
    row.means.get(metric).map_or(f64::NAN, |it| it.mean)
}

/// The points along a numeric parameter, with one line per value of the other parameter.
struct SweepLines<'a> {
    param: &'a str,
    scale: Scale,
    lines: Vec<Line<'a>>,
}

struct Line<'a> {
    /// The value of the other parameter, as in `threads=2`; empty if there is none.
    name: String,
    /// The values of the numeric parameter in ascending order, each with its row.
    points: Vec<(f64, &'a Row)>,
}

impl<'a> SweepLines<'a> {
    /// Returns `None` if no parameter has more than one numeric value.
    fn new(report: &'a SweepReport) -> Option<Self> {
        let parse = |text: &str| text.parse::<f64>().ok().filter(|it| it.is_finite());
        let param = report.params.iter().find(|param| {
            param.values.len() > 1 && param.values.iter().all(|value| parse(value).is_some())
        })?;
        let mut lines: Vec<Line<'a>> = Vec::new();
        for point in &report.rows {
            let Some(at) = point.params.get(&param.name).and_then(|it| parse(it)) else { continue };
            let mut others: Bindings = point.params.clone();
            others.remove(&param.name);
            let name = facts::params(&others);
            match lines.iter_mut().find(|line| line.name == name) {
                Some(line) => line.points.push((at, point)),
                None => lines.push(Line { name, points: vec![(at, point)] }),
            }
        }
        lines.iter_mut().for_each(|line| line.points.sort_by(|(a, _), (b, _)| a.total_cmp(b)));
        let scale = choose_scale(lines.iter().flat_map(|line| &line.points).map(|&(at, _)| at));
        Some(Self { param: &param.name, scale, lines })
    }

    fn series(&self, name: &str, metric: Metric) -> Vec<Series> {
        let to_series = |line: &Line<'_>| {
            let values = line.points.iter().map(|(at, row)| (*at, mean(row, metric)));
            solid(if self.lines.len() == 1 { name } else { line.name.as_str() }, values.collect())
        };
        self.lines.iter().map(to_series).collect()
    }

    fn plot(&self, title: &str, y: Axis, series: Vec<Series>) -> Plot {
        let x = axis(self.param, "", self.scale);
        Plot::new(&format!("{title} by {}", self.param), x, y, series)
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
    let rates = lines.series("throughput", Metric::Rate);
    let mut plots = vec![lines.plot("Throughput", throughput_axis(), rates)];
    let percentiles = [Metric::P50, Metric::P99, Metric::P99_9];
    let series = |metric: Metric| lines.series(metric.name(), metric);
    if lines.lines.len() == 1 {
        let all = percentiles.into_iter().rev().flat_map(series).collect();
        plots.push(scale_latency_unit(lines.plot("Latency", latency_axis("latency"), all)));
    } else {
        for metric in percentiles {
            let name = metric.name();
            plots.push(scale_latency_unit(lines.plot(name, latency_axis(name), series(metric))));
        }
    }
    let cpu = axis("CPU time per request", "us", Scale::Linear);
    plots.push(lines.plot("Server CPU time", cpu, lines.series("CPU time", Metric::Cpu)));
    plots
}

/// Plots p99 latency against throughput, which shows how a target saturates.
fn saturation_plot(report: &SweepReport, lines: Option<&SweepLines<'_>>) -> Plot {
    let coordinates = |it: &Row| (mean(it, Metric::Rate), mean(it, Metric::P99));
    let mut series = Vec::new();
    if let Some(SweepLines { param, lines, .. }) = lines {
        for line in lines {
            let name = format!("{}, increasing {param}", line.name);
            let points = line.points.iter().map(|(_, row)| coordinates(row));
            series.push(solid(name.trim_start_matches(", "), points.collect()));
        }
    } else if report.rows.len() <= SCATTER_POINTS_MAX {
        for row in &report.rows {
            series.push(solid(facts::params(&row.params), vec![coordinates(row)]));
        }
    }
    let plot = Plot::new("p99 by throughput", throughput_axis(), latency_axis("p99"), series);
    scale_latency_unit(plot)
}
