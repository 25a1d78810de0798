use super::plots::{percentile_plot, retain_plottable, solid};
use crate::report::html::Scale;

#[test]
fn latency_unit_follows_the_axis_midpoint() {
    let plot = |points| percentile_plot("latency", vec![solid("all", points)]);
    let short = plot(vec![(0.5, 10.0), (0.9, 20_000.0)]);
    assert_eq!((short.y.unit.as_str(), short.series[0].points[1].1), ("us", 20_000.0));
    let long = plot(vec![(0.5, 500.0), (0.9, 20_000.0)]);
    assert_eq!((long.y.unit.as_str(), long.series[0].points[1].1), ("ms", 20.0));
}

#[test]
fn unplottable_series_are_omitted() {
    let lines = vec![solid("all", vec![(0.5, 1.0)]), solid("none", vec![(0.5, 0.0), (1.0, 5.0)])];
    let mut plot = percentile_plot("latency", lines);
    assert_eq!(plot.x.scale, Scale::Percentile);
    assert_eq!(retain_plottable(plot.clone()).unwrap().series.len(), 1);
    plot.series.remove(0);
    assert_eq!(retain_plottable(plot), None);
}
