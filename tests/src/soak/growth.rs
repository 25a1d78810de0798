//! Tells a leak from noise, from a buffer that fills, and from data that grows. No I/O.
//!
//! 1. The first third of a run is left out: caches and logs fill then.
//! 2. Of each sample, what the data explains is taken off.
//! 3. The rest is cut into stretches, and each counts with its lowest sample. Faults and compaction make peaks; a leak raises
//!    the floor.
//! 4. A line is fitted to the floors by the median of the slopes between all pairs (Theil and Sen), which one odd stretch does
//!    not move. So is one to each half of them.
//!
//! A figure leaks if the line rises by more than a tolerance, and both halves share in that. If only one half does, the
//! run cannot tell a leak from one step, and says so.

use std::time::Duration;

/// Shorter runs are not judged: a stretch must be long enough for garbage to be collected in it.
pub(super) const DURATION_MIN: Duration = Duration::from_secs(15 * 60);
const STRETCH_COUNT: usize = 10;
const STRETCH_SAMPLES_MIN: usize = 3;
/// Growth by this share of a figure is tolerated, besides [`Rule::noise`].
const TOLERATED_SHARE: f64 = 0.03;

/// One sample of a figure.
#[derive(Clone, Copy, Debug)]
pub(super) struct Point {
    pub(super) seconds: f64,
    pub(super) value: f64,
    /// Bytes of live keys and values at that time.
    pub(super) data_bytes: f64,
}

/// What a figure may do.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rule {
    /// Growth that means nothing, in the figure's unit.
    pub(super) noise: f64,
    /// Growth that a byte of data explains.
    pub(super) per_data_byte: f64,
}

/// The line through a figure.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Fit {
    /// Its rise over the part of the run that is judged.
    pub(super) growth: f64,
    pub(super) per_hour: f64,
    /// The largest growth that passes.
    pub(super) tolerance: f64,
    pub(super) verdict: Verdict,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Steady,
    /// It has grown, but not all the time. A longer run tells.
    Unclear,
    Leak,
}

/// Fits samples, which are in the order of their times. `None` if they are too few, or span too little time.
pub(super) fn fit(points: &[Point], rule: Rule) -> Option<Fit> {
    let (first, last) = (points.first()?.seconds, points.last()?.seconds);
    let judged = &points[points.partition_point(|it| it.seconds < first + (last - first) / 3.0)..];
    if last < DURATION_MIN.as_secs_f64() || judged.len() < STRETCH_COUNT * STRETCH_SAMPLES_MIN {
        return None;
    }
    let rest = |it: &Point| it.value - rule.per_data_byte * (it.data_bytes - judged[0].data_bytes);
    let floor = |index: usize| {
        let [from, to] = [index, index + 1].map(|it| it * judged.len() / STRETCH_COUNT);
        let lowest = judged[from..to].iter().map(rest).fold(f64::INFINITY, f64::min);
        (judged[from].seconds, lowest)
    };
    let floors: Vec<(f64, f64)> = (0..STRETCH_COUNT).map(floor).collect();
    let span = last - judged[0].seconds;
    let tolerance = rule.noise + TOLERATED_SHARE * floors[0].1.abs();
    let (early, late) = floors.split_at(STRETCH_COUNT / 2);
    let growth = slope(&floors) * span;
    let goes_on = [early, late].iter().all(|half| slope(half) * span > tolerance / 2.0);
    let verdict = match (growth > tolerance, goes_on) {
        (false, _) => Verdict::Steady,
        (true, false) => Verdict::Unclear,
        (true, true) => Verdict::Leak,
    };
    Some(Fit { growth, per_hour: growth / span * 3_600.0, tolerance, verdict })
}

fn slope(points: &[(f64, f64)]) -> f64 {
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
    const RULE: Rule = Rule { noise: 2.0 * MB, per_data_byte: 3.0 };

    /// Two hours of 100 MB with a saw tooth of 30 MB and noise, and what `more` adds to it and to the data, by hours.
    fn samples(more: impl Fn(f64) -> (f64, f64)) -> Vec<Point> {
        let mut rng = fastrand::Rng::with_seed(1);
        let point = |number: u32| {
            let seconds = f64::from(number * 10);
            let (value, data_bytes) = more(seconds / 3_600.0);
            let usual = 100.0 + seconds % 150.0 / 5.0 + rng.f64() * 2.0;
            Point { seconds, value: usual * MB + value, data_bytes }
        };
        (0..720).map(point).collect()
    }

    fn is_leak(more: impl Fn(f64) -> (f64, f64)) -> bool {
        fit(&samples(more), RULE).unwrap().verdict == Verdict::Leak
    }

    #[test]
    fn leak_below_the_saw_tooth_is_convicted() {
        let found = fit(&samples(|hours| (8.0 * MB * hours, 0.0)), RULE).unwrap();
        assert_eq!(found.verdict, Verdict::Leak);
        assert!((7.0 * MB..9.0 * MB).contains(&found.per_hour), "{found:?}");
    }

    #[test]
    fn warming_up_and_one_step_are_no_leaks() {
        assert!(!is_leak(|_| (0.0, 0.0)));
        assert!(!is_leak(|hours| (100.0 * MB * hours.min(0.9), 0.0)));
        for at in [0.9, 1.3, 1.7] {
            assert!(!is_leak(|hours| (if hours > at { 50.0 * MB } else { 0.0 }, 0.0)));
        }
    }

    #[test]
    fn growth_in_one_half_is_called_unclear() {
        let found = fit(&samples(|hours| (50.0 * MB * hours.min(1.3), 0.0)), RULE).unwrap();
        assert_eq!(found.verdict, Verdict::Unclear);
    }

    #[test]
    fn data_explains_its_own_growth_only() {
        assert!(!is_leak(|hours| (25.0 * MB * hours, 10.0 * MB * hours)));
        assert!(is_leak(|hours| (45.0 * MB * hours, 10.0 * MB * hours)));
    }

    #[test]
    fn short_or_sparse_runs_are_not_judged() {
        let all = samples(|hours| (1_000.0 * MB * hours, 0.0));
        assert_eq!(fit(&all[..80], RULE), None);
        assert_eq!(fit(&all.into_iter().step_by(20).collect::<Vec<_>>(), RULE), None);
    }
}
