//! The latency curve of a contender: its open-loop runs, grouped by offered load.

use std::collections::BTreeMap;

use super::knee::Bound;
use crate::report::RunMetrics;
use crate::statistics::Spread;

/// Runs whose rates are within this factor are merged into one point of a curve.
const POINT_WIDTH: f64 = 1.15;

/// The medians of the runs at approximately the same rate.
pub(crate) struct CurvePoint {
    pub(crate) offered: f64,
    pub(crate) achieved: f64,
    pub(crate) latency_us: f64,
    pub(crate) run_count: usize,
}

impl CurvePoint {
    pub(crate) fn meets(&self, bound: Bound) -> bool {
        self.latency_us <= bound.latency_us
    }
}

/// Returns the points in ascending order of offered load.
pub(crate) fn latency_curve(runs: &[RunMetrics]) -> Vec<CurvePoint> {
    let mut groups = BTreeMap::<i64, Vec<&RunMetrics>>::new();
    for run in runs {
        if let Some(rate) = run.offered_rate {
            groups.entry(rate.log(POINT_WIDTH).floor() as i64).or_default().push(run);
        }
    }
    let point = |runs: Vec<&RunMetrics>| {
        let median = |metric: fn(&RunMetrics) -> Option<f64>| {
            Some(Spread::new(runs.iter().filter_map(|it| metric(it)))?.median)
        };
        Some(CurvePoint {
            offered: median(|it| it.offered_rate)?,
            achieved: median(super::achieved_rate)?,
            latency_us: median(|it| it.bound_latency_us)?,
            run_count: runs.len(),
        })
    };
    groups.into_values().filter_map(point).collect()
}
