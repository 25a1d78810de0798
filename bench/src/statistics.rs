//! Means and ratios of repeated runs, with confidence intervals.
//!
//! Two runs of the same program differ because of other load on the machine. Ratios are computed
//! within a round, so that interference lasting minutes cancels out. What remains is noise, and
//! [`Ratio`] reports whether a difference is significant.
//!
//! Interference is multiplicative, so means are geometric, and confidence intervals come from
//! Student's t distribution on the logarithms. Even for two identical targets, one interval in
//! twenty excludes 1. When a *family* of intervals is examined, each is widened so that this error
//! rate applies to the family as a whole (Bonferroni correction).

use serde::{Deserialize, Serialize};
use statrs::distribution::{ContinuousCDF, StudentsT};

/// The family-wise error rate: the probability that any interval of a family misses the true value.
const SIGNIFICANCE_LEVEL: f64 = 0.05;

/// The median and range of a metric over several runs.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Spread {
    /// The median.
    pub median: f64,
    /// The minimum.
    pub min: f64,
    /// The maximum.
    pub max: f64,
}

impl Spread {
    /// Computes the spread of `samples`. Returns `None` if it is empty.
    pub fn new(samples: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut sorted: Vec<f64> = samples.into_iter().collect();
        sorted.sort_by(f64::total_cmp);
        let (&min, &max) = (sorted.first()?, sorted.last()?);
        let middle = sorted.len() / 2;
        let median = if sorted.len() % 2 == 1 {
            sorted[middle]
        } else {
            f64::midpoint(sorted[middle - 1], sorted[middle])
        };
        Some(Self { median, min, max })
    }
}

/// The result of comparing a first value with a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The first is significantly higher.
    Higher,
    /// The first is significantly lower.
    Lower,
    /// The difference is not significant.
    NoDifference,
    /// The variance is unknown because fewer than two pairs were measured.
    Undecidable,
}

/// The geometric mean of a metric over several runs.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Estimate {
    /// Number of runs.
    pub count: usize,
    /// The mean.
    pub mean: f64,
    /// Lower end of the confidence interval; `None` with fewer than two runs.
    pub interval_low: Option<f64>,
    /// Upper end of the confidence interval.
    pub interval_high: Option<f64>,
}

impl Estimate {
    /// Computes the mean and its 95 % confidence interval. Returns `None` if `samples` is empty or
    /// contains a value that is not positive.
    pub fn new(samples: impl IntoIterator<Item = f64>) -> Option<Self> {
        Some(LogMean::new(samples)?.estimate(1))
    }

    /// Wraps a single measurement, which has no confidence interval.
    pub const fn single(sample: f64) -> Self {
        Self { count: 1, mean: sample, interval_low: None, interval_high: None }
    }

    /// Returns both ends of the confidence interval.
    pub fn interval(&self) -> Option<(f64, f64)> {
        self.interval_low.zip(self.interval_high)
    }
}

/// The mean of the logarithms of some samples, and its uncertainty.
struct LogMean {
    count: usize,
    mean: f64,
    /// The variance of the mean; `None` for a single sample.
    variance: Option<Variance>,
}

#[derive(Clone, Copy)]
struct Variance {
    value: f64,
    /// Degrees of freedom.
    dof: f64,
}

impl LogMean {
    fn new(samples: impl IntoIterator<Item = f64>) -> Option<Self> {
        let logs: Vec<f64> = samples.into_iter().map(f64::ln).collect();
        let count = logs.len() as f64;
        let mean = logs.iter().sum::<f64>() / count;
        let squares: f64 = logs.iter().map(|it| (it - mean).powi(2)).sum();
        let dof = count - 1.0;
        let variance = (logs.len() > 1).then(|| Variance { value: squares / dof / count, dof });
        // The mean is not finite if there are no samples or one is not positive.
        mean.is_finite().then_some(Self { count: logs.len(), mean, variance })
    }

    fn estimate(&self, family_size: usize) -> Estimate {
        let quantile = 1.0 - SIGNIFICANCE_LEVEL / 2.0 / family_size.max(1) as f64;
        let margin = self.variance.and_then(|Variance { value, dof }| {
            Some(StudentsT::new(0.0, 1.0, dof).ok()?.inverse_cdf(quantile) * value.sqrt())
        });
        Estimate {
            count: self.count,
            mean: self.mean.exp(),
            interval_low: margin.map(|it| (self.mean - it).exp()),
            interval_high: margin.map(|it| (self.mean + it).exp()),
        }
    }
}

/// The ratio of a first value to a second.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Ratio {
    /// The ratio.
    #[serde(flatten)]
    pub estimate: Estimate,
    /// The position of the confidence interval relative to 1.
    pub verdict: Verdict,
}

impl Ratio {
    /// Computes the paired ratio, corrected for `family_size` comparisons. Returns `None` if
    /// `pairs` is empty or contains a value that is not positive.
    pub fn paired(pairs: impl IntoIterator<Item = (f64, f64)>, family_size: usize) -> Option<Self> {
        let ratios = pairs.into_iter().map(|(a, b)| if b > 0.0 { a / b } else { f64::NAN });
        Some(Self::from_estimate(LogMean::new(ratios)?.estimate(family_size)))
    }

    /// Computes the ratio of runs that were not interleaved, using Welch's approximation. It cannot
    /// account for other changes on the machine between the runs.
    pub fn unpaired(a: &[f64], b: &[f64], family_size: usize) -> Option<Self> {
        let (a, b) = (LogMean::new(a.iter().copied())?, LogMean::new(b.iter().copied())?);
        let variance = a.variance.zip(b.variance).map(|(a, b)| {
            let value = a.value + b.value;
            let dof = value.powi(2) / (a.value.powi(2) / a.dof + b.value.powi(2) / b.dof);
            // With zero variance the quotient is NaN, which `max` replaces with 1.
            Variance { value, dof: dof.max(1.0) }
        });
        let difference = LogMean { count: a.count.min(b.count), mean: a.mean - b.mean, variance };
        Some(Self::from_estimate(difference.estimate(family_size)))
    }

    fn from_estimate(estimate: Estimate) -> Self {
        let verdict = match estimate.interval() {
            None => Verdict::Undecidable,
            Some((low, _)) if low > 1.0 => Verdict::Higher,
            Some((_, high)) if high < 1.0 => Verdict::Lower,
            Some(_) => Verdict::NoDifference,
        };
        Self { estimate, verdict }
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;

    #[test]
    fn median_of_even_count_is_the_midpoint() {
        let spread = Spread { median: 2.5, min: 1.0, max: 4.0 };
        assert_eq!(Spread::new([4.0, 1.0, 3.0, 2.0]), Some(spread));
        assert_eq!(Spread::new([]), None);
    }

    #[test]
    fn interval_matches_a_worked_example() {
        // Ratios e^0.1, e^0.2, e^0.3: mean 0.2, standard deviation 0.1, standard error 0.1 /
        // sqrt 3. The 0.975 and 0.995 quantiles are from the NIST/SEMATECH handbook of statistical
        // methods, 1.3.6.7.2.
        for (family_size, quantile) in [(1, 4.303), (5, 9.925)] {
            let ratio =
                Ratio::paired([0.1, 0.2, 0.3_f64].map(|it| (it.exp(), 1.0)), family_size).unwrap();
            let (low, high) = ratio.estimate.interval().unwrap();
            let margin = quantile * 0.1 / 3.0_f64.sqrt();
            assert!((ratio.estimate.mean.ln() - 0.2).abs() < 1e-9);
            assert!((low.ln() - (0.2 - margin)).abs() < 1e-4);
            assert!((high.ln() - (0.2 + margin)).abs() < 1e-4);
            assert_eq!((ratio.verdict, ratio.estimate.count), (Verdict::NoDifference, 3));
        }
    }

    #[test]
    fn single_pair_gives_no_verdict() {
        let ratio = Ratio::paired([(3.0, 2.0)], 1).unwrap();
        assert_eq!((ratio.estimate.interval(), ratio.verdict), (None, Verdict::Undecidable));
        assert_eq!(Ratio::unpaired(&[3.0], &[1.0, 1.1], 1).unwrap().verdict, Verdict::Undecidable);
        assert_eq!(Ratio::paired([], 1), None);
        for pair in [(0.0, 1.0), (1.0, 0.0), (-1.0, -1.0), (f64::NAN, 1.0), (f64::INFINITY, 1.0)] {
            assert_eq!(Ratio::paired([(1.0, 1.0), pair], 1), None);
        }
    }

    #[test]
    fn noiseless_samples_differ_only_when_unequal() {
        let verdict = |a| Ratio::paired([(a, 2.0); 5], 1).unwrap().verdict;
        assert_eq!(verdict(2.0), Verdict::NoDifference);
        assert_eq!(verdict(2.1), Verdict::Higher);
        assert_eq!(verdict(1.9), Verdict::Lower);
    }

    /// Draws from a normal distribution around `mean` with a standard deviation of 1 %.
    fn noisy(rng: &mut Rng, mean: f64) -> f64 {
        // Box-Muller transform.
        let radius = (-2.0 * (1.0 - rng.f64()).ln()).sqrt();
        let normal = radius * (rng.f64() * std::f64::consts::TAU).cos();
        mean * (1.0 + 0.01 * normal)
    }

    fn verdicts(pair_count: usize, a: f64, b: f64) -> Vec<Verdict> {
        let mut rng = Rng::with_seed(7);
        let mut verdict = || {
            let pairs: Vec<_> =
                (0..pair_count).map(|_| (noisy(&mut rng, a), noisy(&mut rng, b))).collect();
            Ratio::paired(pairs, 1).unwrap().verdict
        };
        (0..4000).map(|_| verdict()).collect()
    }

    fn share(verdicts: &[Verdict], wanted: Verdict) -> f64 {
        verdicts.iter().filter(|&&it| it == wanted).count() as f64 / verdicts.len() as f64
    }

    #[test]
    fn false_positive_rate_is_five_percent() {
        for pair_count in [2, 5, 20] {
            let rate = 1.0 - share(&verdicts(pair_count, 500.0, 500.0), Verdict::NoDifference);
            assert!((0.04..0.06).contains(&rate), "{pair_count} pairs: {rate}");
        }
    }

    #[test]
    fn unpaired_runs_keep_the_false_positive_rate() {
        let mut rng = Rng::with_seed(7);
        let mut runs = |count| (0..count).map(|_| noisy(&mut rng, 500.0)).collect::<Vec<_>>();
        let verdicts: Vec<_> =
            (0..4000).map(|_| Ratio::unpaired(&runs(5), &runs(8), 1).unwrap().verdict).collect();
        let false_positives = 1.0 - share(&verdicts, Verdict::NoDifference);
        assert!((0.035..0.06).contains(&false_positives), "{false_positives}");
    }

    #[test]
    fn three_sigma_difference_is_detected() {
        assert!(share(&verdicts(5, 515.0, 500.0), Verdict::Higher) > 0.9);
        assert!(share(&verdicts(5, 500.0, 515.0), Verdict::Lower) > 0.9);
        assert!(share(&verdicts(10, 515.0, 500.0), Verdict::Higher) > 0.999);
    }
}
