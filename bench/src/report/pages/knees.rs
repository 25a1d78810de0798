//! The saturation points of targets, and their latency as a function of offered load.

use std::collections::BTreeMap;

use super::lines::{axis, dashed, latency_axis, readable, solid};
use crate::report::html::{Mark, Note, Page, Plot, Scale, Table};
use crate::report::units::{ABSENT, bracket, digits, interval, or_absent, time};
use crate::report::{Code, RunMetrics, tables};
use crate::rounds::Row;
use crate::rounds::knee::{Bound, Reason};
use crate::statistics::{Estimate, Spread};

/// Runs whose rates are within this factor are merged into one point of a curve.
const POINT_WIDTH: f64 = 1.15;

/// With more targets than this, the curves are plotted but not tabulated.
const TABLED_COUNT_MAX: usize = 3;

/// Formats a sentence that states the throughput that a target sustains.
pub(super) fn sentence(row: &Row, bound: Bound) -> String {
    let name = &row.name;
    let Some(knee) = row.means.rate else {
        let lowest = row.searches.last().and_then(|it| it.failing.as_ref());
        return match lowest {
            Some(point) => format!(
                "{name} sustains no rate within a {bound}: even at {} requests per second {}.",
                digits(point.offered),
                if point.failed > 0 {
                    "some requests fail".to_owned()
                } else {
                    format!("the latency is {}", or_absent(point.latency_us, time))
                }
            ),
            None => format!("{name} was not measured."),
        };
    };
    let least = if row.is_lower_bound() { "at least " } else { "" };
    let rounds = match row.rounds.len() - knee.count {
        0 => String::new(),
        missed => format!(", and no rate passed in {missed} of {} rounds", row.rounds.len()),
    };
    format!(
        "{name} sustains {least}{} requests per second{} within a {bound}{rounds}.",
        digits(knee.mean),
        bracket(knee, digits)
    )
}

/// Adds the plot of latency against offered load and the table of saturation points.
pub(super) fn add(page: &mut Page, rows: &[Row], bound: Bound, remark: impl Fn(usize) -> String) {
    let curves: Vec<_> = rows.iter().map(|it| curve(&it.runs)).collect();
    page.notes
        .extend(rows.iter().zip(&curves).filter_map(|(row, curve)| flatness(row, curve, bound)));
    page.notes.sort_by_key(|it| it.kind);
    let percentile = format!("p{}", bound.percentile);
    let highest = curves.iter().flatten().map(|it| it.offered).fold(0.0, f64::max);
    let line = |(row, curve): (&Row, &Vec<CurvePoint>)| {
        solid(&row.name, curve.iter().map(|it| (it.offered, it.latency_us)).collect())
    };
    let limit = dashed("bound", vec![(0.0, bound.latency_us), (highest, bound.latency_us)]);
    let mark = |row: &Row| {
        row.means
            .rate
            .map(|it| Mark { at: it.mean, label: format!("{}: {}", row.name, digits(it.mean)) })
    };
    let plot = Plot {
        title: format!("{percentile} by offered load"),
        x: axis("offered load", "req/s", Scale::Linear),
        y: latency_axis(&percentile),
        series: rows.iter().zip(&curves).map(line).chain([limit]).collect(),
        marks: rows.iter().filter_map(mark).collect(),
    };
    page.sections
        .extend(super::lines::drawable(readable(plot)).map(crate::report::html::Section::Plot));
    let cells = |(index, row): (usize, &Row)| {
        let mean =
            |it: Option<Estimate>, format: fn(f64) -> String| or_absent(it, |it| format(it.mean));
        let reach =
            row.means.rate.and_then(|it| interval(it, digits)).unwrap_or_else(|| ABSENT.to_owned());
        let (p50, cpu) =
            (mean(row.means.p50_us, time), mean(row.means.server_cpu_us_per_request, time));
        let words =
            [remark(index), limit_of(row).to_owned()].into_iter().filter(|it| !it.is_empty());
        vec![
            row.name.clone(),
            mean(row.means.rate, digits),
            reach,
            p50,
            cpu,
            words.collect::<Vec<_>>().join("; "),
        ]
    };
    let header = ["", "req/s", "95 % interval", "p50", "CPU", Table::VERDICT_COLUMN];
    page.table(tables::table(
        &format!("Saturation points within a {bound}"),
        &header,
        rows.iter().enumerate().map(cells),
    ));
    for (row, curve) in
        rows.iter().zip(&curves).filter(|it| rows.len() <= TABLED_COUNT_MAX && !it.1.is_empty())
    {
        let cells = |it: &CurvePoint| {
            let words = if it.latency_us <= bound.latency_us { "bound met" } else { "over bound" };
            vec![
                digits(it.offered),
                digits(it.achieved),
                time(it.latency_us),
                it.run_count.to_string(),
                words.to_owned(),
            ]
        };
        let header = ["offered", "achieved", &percentile, "runs", Table::VERDICT_COLUMN];
        page.table(tables::table(
            &format!("{}, medians", row.name),
            &header,
            curve.iter().map(cells),
        ));
    }
}

/// Warns if the latency is close to the bound at rates far from the saturation point, as happens
/// when disk stalls dominate it.
fn flatness(row: &Row, curve: &[CurvePoint], bound: Bound) -> Option<Note> {
    let knee = row.means.rate?.mean;
    let indicates_flatness = |it: &&CurvePoint| match it.offered / knee {
        ..0.6 => it.latency_us > bound.latency_us,
        1.4.. => it.latency_us < bound.latency_us * 1.25,
        _ => false,
    };
    let point = curve.iter().rfind(indicates_flatness)?;
    Some(Code::FlatCurve.note(format!(
        "For {} the p{} is {} at {} requests per second, far from its saturation point: a slightly different bound may give a very different result.",
        row.name, bound.percentile, time(point.latency_us), digits(point.offered)
    )))
}

/// Describes what limited a row's searches. Returns an empty string if it was the latency bound.
fn limit_of(row: &Row) -> &'static str {
    if row.is_lower_bound() {
        "generator saturated"
    } else if row.searches.iter().any(|it| it.reason == Some(Reason::Errors)) {
        "errors at higher rates"
    } else {
        ""
    }
}

/// The medians of the runs at approximately the same rate.
struct CurvePoint {
    offered: f64,
    achieved: f64,
    latency_us: f64,
    run_count: usize,
}

fn curve(runs: &[RunMetrics]) -> Vec<CurvePoint> {
    let mut groups = BTreeMap::<i64, Vec<&RunMetrics>>::new();
    for run in runs {
        if let Some(rate) = run.offered_rate {
            groups.entry(rate.log(POINT_WIDTH).floor() as i64).or_default().push(run);
        }
    }
    let point = |runs: Vec<&RunMetrics>| {
        let median = |metric: fn(&RunMetrics) -> Option<f64>| {
            Some(Spread::of(runs.iter().filter_map(|it| metric(it)))?.median)
        };
        let (offered, achieved) = (median(|it| it.offered_rate)?, median(|it| it.rate)?);
        Some(CurvePoint {
            offered,
            achieved,
            latency_us: median(|it| it.bounded_us)?,
            run_count: runs.len(),
        })
    };
    groups.into_values().filter_map(point).collect()
}
