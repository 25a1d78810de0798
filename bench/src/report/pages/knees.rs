//! The saturation points of targets, and their latency as a function of offered load.

use super::plots::{axis, dashed, latency_axis, retain_plottable, scale_latency_unit, solid};
use crate::report::html::{Mark, Page, Plot, Scale, Section, Table};
use crate::report::notes::{Note, NoteCode};
use crate::report::tables;
use crate::report::units::{interval_cell, number, or_absent, time};
use crate::rounds::curve::{CurvePoint, latency_curve};
use crate::rounds::knee::{Bound, FailureReason, Point};
use crate::rounds::{Confirmation, Row};
use crate::summary::Metric;

/// Rates outside these multiples of the saturation point count as far from it.
const FAR_BELOW_KNEE: f64 = 0.6;
const FAR_ABOVE_KNEE: f64 = 1.4;

/// A latency below this multiple of the bound counts as close to it.
const NEAR_BOUND: f64 = 1.25;

/// With more targets than this, the curves are plotted but not tabulated.
const CURVE_TABLES_MAX: usize = 3;

/// Formats a sentence that states the throughput that a target sustains.
pub(super) fn summary(row: &Row, bound: Bound) -> String {
    let name = &row.name;
    let lowest = match (row.sustained(), row.confirmations.last(), row.means.rate) {
        (Some(_), ..) => return format!("{name} sustains {}.", throughput(row, bound)),
        (None, Some(failed), _) => Some(&failed.point),
        (None, None, Some(_)) => return format!("{name} reached {}.", throughput(row, bound)),
        (None, None, None) => row.searches.last().and_then(|it| it.failing.as_ref()),
    };
    let Some(point) = lowest else { return format!("{name} was not measured.") };
    let symptom = match point.failed {
        0 => format!("the latency is {}", or_absent(point.latency_us, time)),
        _ => "some requests fail".to_owned(),
    };
    format!(
        "{name} sustains no rate within a {bound}: even at {} {} per second {symptom}.",
        number(point.offered),
        row.unit()
    )
}

/// Formats the sustained throughput of a row, or its saturation point if the benchmark stopped
/// before confirming it.
pub(super) fn throughput(row: &Row, bound: Bound) -> String {
    let unit = row.unit();
    let Some(point) = row.sustained() else {
        let knee = tables::mean_cell(&row.means, Metric::Rate);
        return format!(
            "saturation at about {knee} {unit} per second; no rate was confirmed within a {bound}"
        );
    };
    let qualifier = if row.is_lower_bound() { "at least " } else { "" };
    let rounds = match row.rounds.iter().filter(|it| it.rate.is_none()).count() {
        0 => String::new(),
        missed => format!(", but no rate passed in {missed} of {} rounds", row.rounds.len()),
    };
    let (rate, duration) = (number(point.offered), time(point.seconds * 1e6));
    format!(
        "{qualifier}{rate} {unit} per second within a {bound}, confirmed by a run of \
         {duration}{rounds}"
    )
}

/// Adds the plot of latency against offered load and the tables. `remark` returns the verdict for
/// the row at an index.
pub(super) fn add_sections(
    page: &mut Page,
    rows: &[Row],
    bound: Bound,
    remark: impl Fn(usize) -> String,
) {
    let curves: Vec<_> = rows.iter().map(|it| latency_curve(&it.runs)).collect();
    page.notes.extend(
        rows.iter().zip(&curves).filter_map(|(row, curve)| flat_curve_note(row, curve, bound)),
    );
    page.notes.sort_by_key(|it| it.kind);
    page.sections.extend(retain_plottable(curve_plot(rows, &curves, bound)).map(Section::Plot));
    let header =
        ["", "sustained", "saturation", "95 % interval", "p50", "CPU", Table::VERDICT_COLUMN];
    let cells = rows.iter().enumerate().map(|(index, row)| knee_cells(row, &remark(index)));
    page.add_table(tables::table(&format!("Requests per second within a {bound}"), &header, cells));
    if rows.iter().any(|it| !it.confirmations.is_empty()) {
        page.add_table(confirmations_table(rows, bound));
    }
    if rows.len() <= CURVE_TABLES_MAX {
        for (row, curve) in rows.iter().zip(&curves).filter(|(_, curve)| !curve.is_empty()) {
            page.add_table(curve_table(&row.name, curve, bound));
        }
    }
}

fn curve_plot(rows: &[Row], curves: &[Vec<CurvePoint>], bound: Bound) -> Plot {
    let percentile = format!("p{}", bound.percentile);
    let highest = curves.iter().flatten().map(|it| it.offered).fold(0.0, f64::max);
    let line = |(row, curve): (&Row, &Vec<CurvePoint>)| {
        solid(&row.name, curve.iter().map(|it| (it.offered, it.latency_us)).collect())
    };
    let limit = dashed("bound", vec![(0.0, bound.latency_us), (highest, bound.latency_us)]);
    let mark = |row: &Row| {
        let at = row.sustained()?.offered;
        Some(Mark { at, label: format!("{}: {}", row.name, number(at)) })
    };
    scale_latency_unit(Plot {
        title: format!("{percentile} by offered load"),
        x: axis("offered load", "req/s", Scale::Linear),
        y: latency_axis(&percentile),
        series: rows.iter().zip(curves).map(line).chain([limit]).collect(),
        marks: rows.iter().filter_map(mark).collect(),
    })
}

fn knee_cells(row: &Row, remark: &str) -> Vec<String> {
    let remarks = [remark, limiting_factor(row)].into_iter().filter(|it| !it.is_empty());
    vec![
        row.name.clone(),
        or_absent(row.sustained(), |it| number(it.offered)),
        tables::mean_cell(&row.means, Metric::Rate),
        interval_cell(row.means.rate, number),
        tables::mean_cell(&row.means, Metric::P50),
        tables::mean_cell(&row.means, Metric::Cpu),
        remarks.collect::<Vec<_>>().join("; "),
    ]
}

fn confirmations_table(rows: &[Row], bound: Bound) -> Table {
    let cells = |name: &str, Confirmation { point, reason }: &Confirmation| {
        let Point { offered, achieved, latency_us, .. } = *point;
        let verdict = match reason {
            None => "bound met",
            Some(FailureReason::Latency) => "over bound",
            Some(FailureReason::Errors) => "errors",
            Some(FailureReason::Unsent | FailureReason::Rate) => "overloaded",
        };
        let latency = or_absent(latency_us, time);
        vec![name.to_owned(), number(offered), number(achieved), latency, verdict.to_owned()]
    };
    let runs = rows.iter().flat_map(|row| row.confirmations.iter().map(|it| cells(&row.name, it)));
    let percentile = format!("p{}", bound.percentile);
    let header = ["", "offered", "achieved", &percentile, Table::VERDICT_COLUMN];
    tables::table("Confirmation runs", &header, runs)
}

fn curve_table(name: &str, curve: &[CurvePoint], bound: Bound) -> Table {
    let cells = curve.iter().map(|point| {
        let CurvePoint { offered, achieved, latency_us, run_count } = *point;
        let verdict = if point.meets(bound) { "bound met" } else { "over bound" };
        let runs = run_count.to_string();
        vec![number(offered), number(achieved), time(latency_us), runs, verdict.to_owned()]
    });
    let percentile = format!("p{}", bound.percentile);
    let header = ["offered", "achieved", &percentile, "runs", Table::VERDICT_COLUMN];
    tables::table(&format!("{name}, medians"), &header, cells)
}

/// Warns if the latency is close to the bound at rates far from the saturation point, as happens
/// when disk stalls dominate it.
fn flat_curve_note(row: &Row, curve: &[CurvePoint], bound: Bound) -> Option<Note> {
    let knee = row.means.rate?.mean;
    let point = curve.iter().rfind(|point| match point.offered / knee {
        ..FAR_BELOW_KNEE => point.latency_us > bound.latency_us,
        FAR_ABOVE_KNEE.. => point.latency_us < bound.latency_us * NEAR_BOUND,
        _ => false,
    })?;
    Some(NoteCode::FlatCurve.note(format!(
        "For {} the p{} is {} at {} requests per second, far from its saturation point: a slightly \
         different bound may give a very different result.",
        row.name,
        bound.percentile,
        time(point.latency_us),
        number(point.offered)
    )))
}

/// Describes what limited a row's searches. Returns an empty string if it was the latency bound.
fn limiting_factor(row: &Row) -> &'static str {
    if row.is_lower_bound() {
        "generator saturated"
    } else if row.searches.iter().any(|it| it.reason == Some(FailureReason::Errors)) {
        "errors at higher rates"
    } else {
        ""
    }
}
