//! Leak detection. Distinguishes a leak from noise, from a buffer that is filling, and from growing
//! data. It does no I/O.
//!
//! 1. The first third of the run is ignored, because caches and logs are still filling.
//! 2. The growth explained by the data size is subtracted from each sample.
//! 3. The remainder is divided into windows, each represented by its lowest sample. Faults and
//!    compaction cause peaks, whereas a leak raises the floor.
//! 4. A line is fitted to these floors using the median of all pairwise slopes (Theil and Sen),
//!    which is robust against a single outlier. A line is also fitted to each half.
//!
//! A metric leaks if the line rises by more than a tolerance and both halves contribute to the
//! rise. If only one half does, a leak cannot be distinguished from a single step, and the verdict
//! is "unclear".

use std::time::Duration;

/// Minimum run length for leak detection. Each window must be long enough for garbage to be
/// collected within it.
pub(super) const DURATION_MIN: Duration = Duration::from_secs(15 * 60);
const WINDOW_COUNT: usize = 10;
const WINDOW_SAMPLES_MIN: usize = 3;
/// Growth by this fraction of a metric is tolerated, in addition to [`Allowance::noise`].
const RELATIVE_TOLERANCE: f64 = 0.03;

/// One sample of a metric.
#[derive(Clone, Copy, Debug)]
pub(super) struct Point {
    pub(super) seconds: f64,
    pub(super) value: f64,
    /// Bytes of live keys and values at that time.
    pub(super) data_bytes: f64,
}

/// The growth allowed for a metric.
#[derive(Clone, Copy, Debug)]
pub(super) struct Allowance {
    /// Growth that is treated as noise, in the metric's unit.
    pub(super) noise: f64,
    /// Growth expected per byte of data.
    pub(super) per_data_byte: f64,
}

/// The line fitted to a metric.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Trend {
    /// The rise over the evaluated part of the run.
    pub(super) growth: f64,
    pub(super) per_hour: f64,
    /// The maximum growth that passes.
    pub(super) tolerance: f64,
    pub(super) verdict: Verdict,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Steady,
    /// The metric grew, but not throughout the run. A longer run is needed to decide.
    Unclear,
    Leak,
}

/// Fits a line to chronologically ordered samples. Returns `None` if there are too few or they span
/// too little time.
pub(super) fn fit(points: &[Point], allowance: Allowance) -> Option<Trend> {
    let (first, last) = (points.first()?.seconds, points.last()?.seconds);
    let evaluated =
        &points[points.partition_point(|it| it.seconds < first + (last - first) / 3.0)..];
    if last < DURATION_MIN.as_secs_f64() || evaluated.len() < WINDOW_COUNT * WINDOW_SAMPLES_MIN {
        return None;
    }
    let residual =
        |it: &Point| it.value - allowance.per_data_byte * (it.data_bytes - evaluated[0].data_bytes);
    let floor = |index: usize| {
        let [from, to] = [index, index + 1].map(|it| it * evaluated.len() / WINDOW_COUNT);
        let lowest = evaluated[from..to].iter().map(residual).fold(f64::INFINITY, f64::min);
        (evaluated[from].seconds, lowest)
    };
    let floors: Vec<(f64, f64)> = (0..WINDOW_COUNT).map(floor).collect();
    let span = last - evaluated[0].seconds;
    let tolerance = allowance.noise + RELATIVE_TOLERANCE * floors[0].1.abs();
    let (early, late) = floors.split_at(WINDOW_COUNT / 2);
    let growth = median_slope(&floors) * span;
    let is_sustained = [early, late].iter().all(|half| median_slope(half) * span > tolerance / 2.0);
    let verdict = match (growth > tolerance, is_sustained) {
        (false, _) => Verdict::Steady,
        (true, false) => Verdict::Unclear,
        (true, true) => Verdict::Leak,
    };
    Some(Trend { growth, per_hour: growth / span * 3_600.0, tolerance, verdict })
}

fn median_slope(points: &[(f64, f64)]) -> f64 {
    let mut slopes = Vec::new();
    for (index, (from, low)) in points.iter().enumerate() {
        slopes.extend(points[index + 1..].iter().map(|(to, high)| (high - low) / (to - from)));
    }
    slopes.sort_unstable_by(f64::total_cmp);
    slopes[(slopes.len() - 1) / 2]
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: f64 = 1e6;
    const ALLOWANCE: Allowance = Allowance { noise: 2.0 * MB, per_data_byte: 3.0 };

    /// Returns two hours of samples: 100 MB plus a 30 MB sawtooth and noise. `extra` maps the time
    /// in hours to an additional value and the data size.
    fn samples(extra: impl Fn(f64) -> (f64, f64)) -> Vec<Point> {
        let mut rng = fastrand::Rng::with_seed(1);
        let point = |number: u32| {
            let seconds = f64::from(number * 10);
            let (value, data_bytes) = extra(seconds / 3_600.0);
            let baseline = 100.0 + seconds % 150.0 / 5.0 + rng.f64() * 2.0;
            Point { seconds, value: baseline * MB + value, data_bytes }
        };
        (0..720).map(point).collect()
    }

    fn is_leak(extra: impl Fn(f64) -> (f64, f64)) -> bool {
        fit(&samples(extra), ALLOWANCE).unwrap().verdict == Verdict::Leak
    }

    #[test]
    fn leak_below_the_sawtooth_is_detected() {
        let trend = fit(&samples(|hours| (8.0 * MB * hours, 0.0)), ALLOWANCE).unwrap();
        assert_eq!(trend.verdict, Verdict::Leak);
        assert!((7.0 * MB..9.0 * MB).contains(&trend.per_hour), "{trend:?}");
    }

    #[test]
    fn warmup_and_single_step_are_not_leaks() {
        assert!(!is_leak(|_| (0.0, 0.0)));
        assert!(!is_leak(|hours| (100.0 * MB * hours.min(0.9), 0.0)));
        for at in [0.9, 1.3, 1.7] {
            assert!(!is_leak(|hours| (if hours > at { 50.0 * MB } else { 0.0 }, 0.0)));
        }
    }

    #[test]
    fn growth_in_one_half_is_unclear() {
        let trend = fit(&samples(|hours| (50.0 * MB * hours.min(1.3), 0.0)), ALLOWANCE).unwrap();
        assert_eq!(trend.verdict, Verdict::Unclear);
    }

    #[test]
    fn data_explains_its_own_growth_only() {
        assert!(!is_leak(|hours| (25.0 * MB * hours, 10.0 * MB * hours)));
        assert!(is_leak(|hours| (45.0 * MB * hours, 10.0 * MB * hours)));
    }

    #[test]
    fn short_or_sparse_runs_are_not_evaluated() {
        let all = samples(|hours| (1_000.0 * MB * hours, 0.0));
        assert_eq!(fit(&all[..80], ALLOWANCE), None);
        assert_eq!(fit(&all.into_iter().step_by(20).collect::<Vec<_>>(), ALLOWANCE), None);
    }
}
