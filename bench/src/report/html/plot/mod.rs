//! Line plots, drawn as inline SVG.
//!
//! ```text
//!  y label (unit)
//!        | mark              as many rows of labels as the marks need
//!        |     | mark
//!  200 k +-----------------+ top
//!  100 k +-----------------+
//!      0 +-----------------+ bottom
//!        0       5        10
//!                x label (unit)
//! ```
//!
//! All lengths are in view box units, which the page scales to its width. The figure also embeds
//! its points as JSON (`data-plot`) for the tooltip script.

use serde_json::{Value, json};

use super::downsample::{self, PlotPoint};
use super::escape::{escape_html, escape_single_quoted};
use super::marks::{self, LabelLayout, Mark};
use super::scale::{Axis, AxisRange, Scale, Tick};

/// A line plot.
#[derive(Clone, Debug, PartialEq)]
pub struct Plot {
    /// The title.
    pub title: String,
    /// The horizontal axis.
    pub x: Axis,
    /// The vertical axis.
    pub y: Axis,
    /// The lines.
    pub series: Vec<Series>,
    /// Vertical lines with labels.
    pub marks: Vec<Mark>,
}

impl Plot {
    /// Creates a plot without marks.
    pub fn new(title: &str, x: Axis, y: Axis, series: Vec<Series>) -> Self {
        Self { title: title.to_owned(), x, y, series, marks: Vec::new() }
    }
}

/// One line of a plot.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    /// The name in the legend.
    pub name: String,
    /// The points, in order. A point that cannot be plotted on its axes leaves a gap.
    pub points: Vec<(f64, f64)>,
    /// The line style.
    pub style: SeriesStyle,
}

/// The style of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeriesStyle {
    /// Solid. Once the colors are exhausted, further series use long dashes.
    Solid,
    /// Dashed.
    Dashed,
}

/// The CSS class of a figure and the width of its view box.
pub(super) struct Size {
    class: &'static str,
    width: f64,
}

pub(super) const WIDE: Size = Size { class: "wide", width: 760.0 };
pub(super) const NARROW: Size = Size { class: "narrow", width: 420.0 };

const PLOT_HEIGHT: f64 = 300.0;
const RIGHT_MARGIN: f64 = 34.0;
const BOTTOM_MARGIN: f64 = 46.0;
const TOP_MARGIN: f64 = 30.0;
const MARK_ROW_HEIGHT: f64 = 17.0;
/// Upper bound on the average character width in any of the page's fonts.
const CHAR_WIDTH: f64 = 7.4;
const CHAR_HEIGHT: f64 = 15.0;
const TICK_COUNT_X: usize = 8;
const TICK_COUNT_Y: usize = 6;

/// Number of colors, which must match the style sheet. Further series reuse them with different
/// dash patterns.
const COLOR_COUNT: usize = 6;
const SOLID_DASHES: [&str; 3] = ["none", "14 4", "14 4 2 4"];
const DASHED_DASHES: [&str; 3] = ["5 4", "2 3", "5 3 2 3"];

/// Series with at most this many points get a marker for each point.
const MARKED_POINTS_MAX: usize = 40;

/// The layout of a plot.
struct Frame {
    left: f64,
    right: f64,
    top: f64,
    bottom: f64,
    x: AxisRange,
    y: AxisRange,
    y_ticks: Vec<Tick>,
    label_layout: LabelLayout,
}

impl Frame {
    /// Computes the layout. Returns `None` if no point can be plotted.
    fn new(plot: &Plot, lines: &[Vec<PlotPoint>], width: f64) -> Option<Self> {
        let points = || lines.iter().flatten().flatten();
        let mark_values = plot.marks.iter().map(|it| it.at);
        let x = axis_range(plot.x.scale, points().map(|&(x, _)| x).chain(mark_values))?;
        let y = axis_range(plot.y.scale, points().map(|&(_, y)| y))?.rounded();
        let y_ticks = y.ticks(TICK_COUNT_Y);
        let label_len = y_ticks.iter().map(|it| it.label.len()).max().unwrap_or(0);
        let left = (label_len as f64 * CHAR_WIDTH + 14.0).max(40.0);
        let right = width - RIGHT_MARGIN;
        let lines = plot.marks.iter().filter_map(|mark| {
            Some((left + x.position(mark.at)? * (right - left), mark.label.as_str()))
        });
        let label_layout = marks::lay_out_labels(lines.collect(), width, CHAR_WIDTH);
        let top = TOP_MARGIN + label_layout.row_count as f64 * MARK_ROW_HEIGHT;
        Some(Self { left, right, top, bottom: top + PLOT_HEIGHT, x, y, y_ticks, label_layout })
    }

    fn x_at(&self, at: f64) -> f64 {
        self.left + at * (self.right - self.left)
    }

    fn y_at(&self, at: f64) -> f64 {
        self.bottom - at * (self.bottom - self.top)
    }

    fn project(&self, (x, y): (f64, f64)) -> Option<(f64, f64)> {
        Some((self.x_at(self.x.position(x)?), self.y_at(self.y.position(y)?)))
    }
}

/// Returns the range of the plottable values, if any. A linear axis also includes zero, so that
/// lengths are proportional to values.
fn axis_range(scale: Scale, values: impl Iterator<Item = f64> + Clone) -> Option<AxisRange> {
    let range = AxisRange::enclosing(scale, values.clone())?;
    if scale == Scale::Linear {
        AxisRange::enclosing(scale, values.chain([0.0]))
    } else {
        Some(range)
    }
}

/// Appends the plot to `out` as a figure element.
pub(super) fn draw(plot: &Plot, Size { class, width }: Size, out: &mut String) {
    let sample =
        |series: &Series| downsample::downsample(&series.points, plot.x.scale, plot.y.scale);
    let lines: Vec<Vec<PlotPoint>> = plot.series.iter().map(sample).collect();
    let caption = format!("<figcaption>{}</figcaption>\n", escape_html(&plot.title));
    let Some(frame) = Frame::new(plot, &lines, width) else {
        append!(out, "<figure class=\"plot {class}\">\n{caption}");
        out.push_str("<p class=\"empty\">no data</p>\n</figure>\n");
        return;
    };
    let data = escape_single_quoted(&tooltip_data(plot, &frame, &lines).to_string());
    append!(out, "<figure class=\"plot {class}\" data-plot='{data}'>\n{caption}");
    write_legend(plot, &lines, out);
    let alt_text = escape_html(&description(plot));
    append_line!(
        out,
        "<div class=\"scroll canvas\" tabindex=\"0\" role=\"group\" aria-label=\"{}\">\
         <svg viewBox=\"0 0 {width} {}\" role=\"img\" aria-label=\"{alt_text}\">",
        escape_html(&plot.title),
        frame.bottom + BOTTOM_MARGIN
    );
    write_axes(plot, &frame, out);
    write_mark_lines(&frame, out);
    for (index, (series, samples)) in plot.series.iter().zip(&lines).enumerate() {
        write_series(index, series.style, &frame, samples, out);
    }
    write_mark_labels(&frame, out);
    out.push_str("</svg></div>\n");
    write_mark_list(&frame.label_layout, out);
    out.push_str("</figure>\n");
}

fn description(plot: &Plot) -> String {
    let names: Vec<&str> = plot.series.iter().map(|it| it.name.as_str()).collect();
    let (x, y) = (axis_title(&plot.x), axis_title(&plot.y));
    format!("{}. X axis: {x}. Y axis: {y}. Lines: {}.", plot.title, names.join(", "))
}

fn axis_title(axis: &Axis) -> String {
    if axis.unit.is_empty() {
        axis.label.clone()
    } else {
        format!("{} ({})", axis.label, axis.unit)
    }
}

/// Returns the axis title, truncated to the width of the plot.
fn truncated_title(axis: &Axis, frame: &Frame) -> String {
    marks::truncate_label(&axis_title(axis), ((frame.right - frame.left) / CHAR_WIDTH) as usize)
}

/// Builds the data for the tooltip script. A point is its position, followed by its values.
fn tooltip_data(plot: &Plot, frame: &Frame, lines: &[Vec<PlotPoint>]) -> Value {
    let axis = |it: &Axis| json!({ "label": it.label, "unit": it.unit, "scale": it.scale.name() });
    let to_json = |point: (f64, f64)| {
        let (x, y) = frame.project(point)?;
        let [x, y] = [x, y].map(|it| (it * 10.0).round() / 10.0);
        Some(json!([x, y, point.0, round_significant(point.1)]))
    };
    let series = plot.series.iter().zip(lines).enumerate().map(|(index, (series, samples))| {
        let points: Vec<Value> = samples.iter().flatten().filter_map(|it| to_json(*it)).collect();
        json!({ "name": series.name, "color": index % COLOR_COUNT, "points": points })
    });
    json!({
        "x": axis(&plot.x),
        "y": axis(&plot.y),
        "top": frame.top,
        "bottom": frame.bottom,
        "series": series.collect::<Vec<_>>(),
    })
}

/// Rounds a value to six significant digits.
fn round_significant(value: f64) -> f64 {
    format!("{value:.5e}").parse().unwrap_or(value)
}

fn write_legend(plot: &Plot, lines: &[Vec<PlotPoint>], out: &mut String) {
    out.push_str("<ul class=\"legend\">\n");
    for (index, (series, samples)) in plot.series.iter().zip(lines).enumerate() {
        let count = samples.iter().flatten().count();
        let marker =
            if count <= MARKED_POINTS_MAX { marker(index, 23.0, 6.0) } else { String::new() };
        let note = if count == 0 { " (no data)" } else { "" };
        out.push_str("<li><svg class=\"swatch\" viewBox=\"0 0 46 12\" aria-hidden=\"true\">");
        out.push_str(&series_group(index, series.style, "M0 6H46", &marker));
        append_line!(out, "</svg>{}{note}</li>", escape_html(&series.name));
    }
    out.push_str("</ul>\n");
}

fn dashes(index: usize, style: SeriesStyle) -> &'static str {
    let all = match style {
        SeriesStyle::Solid => SOLID_DASHES,
        SeriesStyle::Dashed => DASHED_DASHES,
    };
    all[index / COLOR_COUNT % all.len()]
}

/// Returns the SVG path of a series' point marker: a circle, square, triangle or diamond.
fn marker(index: usize, x: f64, y: f64) -> String {
    match index % 4 {
        0 => format!("M{:.1} {y:.1}a3.4 3.4 0 1 0 6.8 0a3.4 3.4 0 1 0-6.8 0Z", x - 3.4),
        1 => format!("M{:.1} {:.1}h6v6h-6Z", x - 3.0, y - 3.0),
        2 => format!("M{x:.1} {:.1}l4 7h-8Z", y - 4.2),
        _ => format!("M{x:.1} {:.1}l4.2 4.2l-4.2 4.2l-4.2-4.2Z", y - 4.2),
    }
}

fn write_axes(plot: &Plot, frame: &Frame, out: &mut String) {
    let Frame { left, right, top, bottom, x, y_ticks, .. } = frame;
    let x_ticks = x.ticks(TICK_COUNT_X);
    let width = |tick: &Tick| tick.label.len() as f64 * CHAR_WIDTH + 8.0;
    let x_labels = non_overlapping(&x_ticks, |tick| (frame.x_at(tick.position), width(tick)));
    let y_labels = non_overlapping(y_ticks, |tick| (frame.y_at(tick.position), CHAR_HEIGHT));
    let mut grid = String::new();
    let mut labels = String::new();
    for tick in y_ticks {
        append!(grid, "M{left:.1} {:.1}H{right:.1}", frame.y_at(tick.position));
    }
    for tick in &x_ticks {
        append!(grid, "M{:.1} {top:.1}V{bottom:.1}", frame.x_at(tick.position));
    }
    for tick in y_labels {
        let (x, y) = (left - 8.0, frame.y_at(tick.position) + 4.0);
        write_label(&mut labels, "tick end", x, y, &tick.label);
    }
    for tick in x_labels {
        let (x, y) = (frame.x_at(tick.position), bottom + 18.0);
        write_label(&mut labels, "tick middle", x, y, &tick.label);
    }
    write_label(&mut labels, "axis", 2.0, 16.0, &truncated_title(&plot.y, frame));
    let x_title = truncated_title(&plot.x, frame);
    write_label(&mut labels, "axis middle", (left + right) / 2.0, bottom + 39.0, &x_title);
    append_line!(out, "<path class=\"grid\" d=\"{grid}\"/>");
    append_line!(out, "<path class=\"frame\" d=\"M{left:.1} {top:.1}V{bottom:.1}H{right:.1}\"/>");
    append_line!(out, "{labels}");
}

/// Selects ticks whose labels do not overlap, preferring major ticks. `extent` returns the center
/// and the length of a label.
fn non_overlapping(ticks: &[Tick], extent: impl Fn(&Tick) -> (f64, f64)) -> Vec<&Tick> {
    let mut chosen: Vec<&Tick> = Vec::new();
    for is_major in [true, false] {
        for tick in ticks.iter().filter(|it| it.is_major == is_major) {
            let (middle, length) = extent(tick);
            let is_free = chosen.iter().all(|other| {
                let (other_middle, other_length) = extent(other);
                (middle - other_middle).abs() >= (length + other_length) / 2.0
            });
            if is_free {
                chosen.push(tick);
            }
        }
    }
    chosen
}

fn write_label(out: &mut String, class: &str, x: f64, y: f64, text: &str) {
    let text = escape_html(text);
    append_line!(out, "<text class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\">{text}</text>");
}

fn write_series(
    index: usize,
    style: SeriesStyle,
    frame: &Frame,
    samples: &[PlotPoint],
    out: &mut String,
) {
    let points: Vec<Option<(f64, f64)>> = samples.iter().map(|&it| frame.project(it?)).collect();
    let is_sparse = points.iter().flatten().count() <= MARKED_POINTS_MAX;
    let (mut path, mut markers) = (String::new(), String::new());
    for run in points.split(Option::is_none) {
        for (at, &(x, y)) in run.iter().flatten().enumerate() {
            let verb = if at == 0 { 'M' } else { 'L' };
            append!(path, "{verb}{x:.1} {y:.1}");
            if is_sparse || run.len() == 1 {
                markers.push_str(&marker(index, x, y));
            }
        }
    }
    append_line!(out, "{}", series_group(index, style, &path, &markers));
}

/// Returns the SVG group that draws a line and its markers in the style of series `index`.
fn series_group(index: usize, style: SeriesStyle, line: &str, markers: &str) -> String {
    let (color, dashes) = (index % COLOR_COUNT, dashes(index, style));
    let line = format!("<path class=\"line\" stroke-dasharray=\"{dashes}\" d=\"{line}\"/>");
    format!("<g class=\"s{color}\">{line}<path class=\"marker\" d=\"{markers}\"/></g>")
}

/// Returns the text baseline of a row of labels.
fn mark_baseline(row: usize) -> f64 {
    TOP_MARGIN + row as f64 * MARK_ROW_HEIGHT + 9.0
}

fn write_mark_lines(frame: &Frame, out: &mut String) {
    for mark in &frame.label_layout.marks {
        let top = mark_baseline(mark.row) - 8.0;
        let path = format!("M{:.1} {top:.1}V{:.1}", mark.x, frame.bottom);
        let label = escape_html(&mark.label);
        append_line!(out, "<path class=\"mark\" d=\"{path}\"><title>{label}</title></path>");
    }
}

fn write_mark_labels(frame: &Frame, out: &mut String) {
    for mark in frame.label_layout.marks.iter().filter(|it| !it.text.is_empty()) {
        write_label(out, "mark-label", mark.left, mark_baseline(mark.row), &mark.text);
    }
}

/// Writes the list of labels for numbered marker lines.
fn write_mark_list(label_layout: &LabelLayout, out: &mut String) {
    if !label_layout.is_numbered {
        return;
    }
    out.push_str("<ol class=\"marks\">\n");
    for mark in &label_layout.marks {
        append_line!(out, "<li>{}</li>", escape_html(&mark.label));
    }
    out.push_str("</ol>\n");
}

#[cfg(test)]
mod tests;
