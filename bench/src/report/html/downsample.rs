//! Downsamples a long series while preserving its shape.
//!
//! The series is split into runs of equal length. Each run keeps its first, last, lowest and
//! highest points in their original order, and one gap if it had any.

use super::scale::Scale;

/// Maximum number of points in a drawn series.
pub(super) const POINTS_MAX: usize = 1_000;

/// Maximum number of entries kept per run: four points and a gap.
const POINTS_PER_RUN: usize = 5;

/// A point to draw, or `None` for a gap left by a value that cannot be plotted.
pub(super) type PlotPoint = Option<(f64, f64)>;

/// Returns the points to draw for a series.
pub(super) fn downsample(points: &[(f64, f64)], x: Scale, y: Scale) -> Vec<PlotPoint> {
    let plottable = |&(at, value): &(f64, f64)| {
        (x.project(at).is_some() && y.project(value).is_some()).then_some((at, value))
    };
    if points.len() <= POINTS_MAX {
        return points.iter().map(plottable).collect();
    }
    let run_len = points.len().div_ceil(POINTS_MAX / POINTS_PER_RUN);
    let mut sampled = Vec::new();
    for run in points.chunks(run_len) {
        let run: Vec<PlotPoint> = run.iter().map(plottable).collect();
        sampled.extend(representatives(&run).into_iter().map(|index| run[index]));
    }
    sampled
}

/// Returns the indexes of the points to keep from a run, in ascending order.
fn representatives(run: &[PlotPoint]) -> Vec<usize> {
    let drawn = || run.iter().enumerate().filter_map(|(index, it)| it.map(|(_, y)| (index, y)));
    // Of equal extremes, `min_by` keeps the first.
    let lowest = drawn().min_by(|(_, a), (_, b)| a.total_cmp(b));
    let highest = drawn().min_by(|(_, a), (_, b)| b.total_cmp(a));
    let kept = [drawn().next(), lowest, highest, drawn().next_back()];
    let mut indexes: Vec<usize> = kept.into_iter().flatten().map(|(index, _)| index).collect();
    indexes.extend(run.iter().position(Option::is_none));
    indexes.sort_unstable();
    indexes.dedup();
    indexes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_series_is_unchanged() {
        let points = [(0.0, 1.0), (1.0, f64::NAN), (2.0, 0.0), (f64::INFINITY, 1.0)];
        let expected = [Some((0.0, 1.0)), None, Some((2.0, 0.0)), None];
        assert_eq!(downsample(&points, Scale::Linear, Scale::Linear), expected);
        let expected = [Some((0.0, 1.0)), None, None, None];
        assert_eq!(downsample(&points, Scale::Linear, Scale::Log), expected);
    }

    #[test]
    fn thinned_series_keeps_ends_and_extremes() {
        let mut rng = fastrand::Rng::with_seed(3);
        for count in [1_001_usize, 4_999, 100_003] {
            let mut points: Vec<(f64, f64)> =
                (0..count).map(|it| (it as f64, 10.0 + rng.f64())).collect();
            points[count / 3].1 = 999.0;
            points[count / 2].1 = 0.5;
            let sampled = downsample(&points, Scale::Linear, Scale::Linear);
            assert!(sampled.len() <= POINTS_MAX);
            assert!(sampled.len() > POINTS_MAX / 2);
            assert_eq!(sampled[0], Some(points[0]));
            assert_eq!(sampled[sampled.len() - 1], Some(points[count - 1]));
            assert!(sampled.contains(&Some(((count / 3) as f64, 999.0))));
            assert!(sampled.contains(&Some(((count / 2) as f64, 0.5))));
            assert!(sampled.windows(2).all(|it| it[0].unwrap().0 < it[1].unwrap().0));
        }
    }

    #[test]
    fn long_series_keeps_its_gaps() {
        let mut points: Vec<(f64, f64)> = (0..50_000).map(|it| (f64::from(it), 1.0)).collect();
        for point in &mut points[20_000..20_100] {
            point.1 = f64::NAN;
        }
        let sampled = downsample(&points, Scale::Linear, Scale::Linear);
        assert!(sampled.contains(&None));
        points.iter_mut().for_each(|it| it.1 = f64::NAN);
        assert!(downsample(&points, Scale::Linear, Scale::Linear).iter().all(Option::is_none));
    }
}
