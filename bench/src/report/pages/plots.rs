//! Plots shared by several pages.

use crate::report::html::{Axis, Mark, Plot, Scale, Series, SeriesStyle};
use crate::timeline::TimelinePoint;

/// Extracts a metric from a timeline point. Returns `None` if no request completed in its interval.
type Extractor = fn(&TimelinePoint) -> Option<f64>;

pub(super) fn axis(label: &str, unit: &str, scale: Scale) -> Axis {
    Axis { label: label.to_owned(), unit: unit.to_owned(), scale }
}

pub(super) fn throughput_axis() -> Axis {
    axis("throughput", "req/s", Scale::Linear)
}

/// Creates a latency axis. The unit is microseconds until [`scale_latency_unit`] converts the plot.
pub(super) fn latency_axis(label: &str) -> Axis {
    axis(label, "us", Scale::Log)
}

/// Converts the plot to milliseconds if the midpoint of its logarithmic axis is at least 1 ms.
pub(super) fn scale_latency_unit(mut plot: Plot) -> Plot {
    let values = plot.series.iter().flat_map(|it| &it.points).map(|&(_, y)| y);
    let values = values.filter(|it| it.is_finite() && *it > 0.0);
    let (low, high) = (values.clone().fold(f64::INFINITY, f64::min), values.fold(0.0, f64::max));
    if high > 0.0 && (low * high).sqrt() >= 1000.0 {
        "ms".clone_into(&mut plot.y.unit);
        plot.series.iter_mut().flat_map(|it| &mut it.points).for_each(|(_, y)| *y /= 1000.0);
    }
    plot
}

pub(super) fn solid(name: impl Into<String>, points: Vec<(f64, f64)>) -> Series {
    Series { name: name.into(), points, style: SeriesStyle::Solid }
}

pub(super) fn dashed(name: impl Into<String>, points: Vec<(f64, f64)>) -> Series {
    Series { name: name.into(), points, style: SeriesStyle::Dashed }
}

/// Removes series without plottable points. Returns `None` if no series remains.
pub(super) fn retain_plottable(mut plot: Plot) -> Option<Plot> {
    let is_plottable = |scale: Scale, value: f64| match scale {
        Scale::Linear | Scale::Integer => value.is_finite(),
        Scale::Log => value.is_finite() && value > 0.0,
        Scale::Percentile => (0.0..1.0).contains(&value),
    };
    let is_drawn =
        |&(x, y): &(f64, f64)| is_plottable(plot.x.scale, x) && is_plottable(plot.y.scale, y);
    plot.series.retain(|series| series.points.iter().any(is_drawn));
    (!plot.series.is_empty()).then_some(plot)
}

pub(super) fn percentile_plot(title: &str, series: Vec<Series>) -> Plot {
    let x = axis("percentile", "", Scale::Percentile);
    scale_latency_unit(Plot::new(title, x, latency_axis("latency"), series))
}

/// Returns a metric as a time series, which is empty if the timeline has fewer than two points.
pub(super) fn time_series(timeline: &[TimelinePoint], metric: Extractor) -> Vec<(f64, f64)> {
    if timeline.len() < 2 {
        return Vec::new();
    }
    let middle = |it: &TimelinePoint| it.start_seconds + it.seconds / 2.0;
    timeline.iter().map(|it| (middle(it), metric(it).unwrap_or(f64::NAN))).collect()
}

pub(super) fn time_plot(title: &str, y: Axis, series: Vec<Series>, marks: &[Mark]) -> Plot {
    Plot { marks: marks.to_vec(), ..Plot::new(title, axis("time", "s", Scale::Linear), y, series) }
}

pub(super) fn rate_over_time(series: Vec<Series>, marks: &[Mark]) -> Plot {
    time_plot("Throughput over time", throughput_axis(), series, marks)
}

/// Plots the latency percentiles of the requests that completed in each timeline interval.
pub(super) fn latency_over_time(timeline: &[TimelinePoint], marks: &[Mark]) -> Plot {
    let lines: [(&str, Extractor); 4] = [
        ("max", |it| it.max_us),
        ("p99.9", |it| it.p99_9_us),
        ("p99", |it| it.p99_us),
        ("p50", |it| it.p50_us),
    ];
    let series = lines.map(|(name, metric)| solid(name, time_series(timeline, metric))).into();
    scale_latency_unit(time_plot("Latency over time", latency_axis("latency"), series, marks))
}
