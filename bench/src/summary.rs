//! The five metrics by which runs are compared.

use serde::{Deserialize, Serialize};

use crate::report::RunMetrics;
use crate::statistics::{Estimate, Ratio};

/// One of the compared metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// Throughput in requests or jobs per second. For a search, this is the saturation point.
    Rate,
    /// The median latency, in microseconds.
    P50,
    /// The 99th percentile.
    P99,
    /// The 99.9th percentile.
    P99_9,
    /// Server CPU time per request, in microseconds.
    Cpu,
}

impl Metric {
    /// All metrics, in table order.
    pub const ALL: [Self; 5] = [Self::Rate, Self::P50, Self::P99, Self::P99_9, Self::Cpu];

    /// Returns the name used in tables and in `--fail-if`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Rate => "rate",
            Self::P50 => "p50",
            Self::P99 => "p99",
            Self::P99_9 => "p99.9",
            Self::Cpu => "CPU",
        }
    }

    /// Returns the value of this metric in `run`, if it was measured. Throughput and latency of a
    /// queue workload are those of its jobs.
    pub fn value_in(self, run: &RunMetrics) -> Option<f64> {
        let (rate, latency) =
            run.jobs.as_ref().map_or((run.rate, &run.latency), |jobs| (jobs.rate, &jobs.latency));
        match self {
            Self::Rate => rate,
            Self::P50 => Some(latency.as_ref()?.p50_us),
            Self::P99 => Some(latency.as_ref()?.p99_us),
            Self::P99_9 => Some(latency.as_ref()?.p99_9_us),
            Self::Cpu => run.server.as_ref()?.cpu_us_per_request,
        }
    }
}

/// One value per [`Metric`], or `None` where it was not measured.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields mirror the documented metrics")]
pub struct Summary<T = f64> {
    pub rate: Option<T>,
    pub p50_us: Option<T>,
    pub p99_us: Option<T>,
    pub p99_9_us: Option<T>,
    pub server_cpu_us_per_request: Option<T>,
}

impl<T: Copy> Default for Summary<T> {
    fn default() -> Self {
        Self::from_fn(|_| None)
    }
}

impl<T: Copy> Summary<T> {
    /// Builds a summary by calling `value` for each metric.
    pub fn from_fn(value: impl Fn(Metric) -> Option<T>) -> Self {
        let [rate, p50_us, p99_us, p99_9_us, server_cpu_us_per_request] = Metric::ALL.map(value);
        Self { rate, p50_us, p99_us, p99_9_us, server_cpu_us_per_request }
    }

    /// Returns the value for one metric.
    pub const fn get(&self, metric: Metric) -> Option<T> {
        match metric {
            Metric::Rate => self.rate,
            Metric::P50 => self.p50_us,
            Metric::P99 => self.p99_us,
            Metric::P99_9 => self.p99_9_us,
            Metric::Cpu => self.server_cpu_us_per_request,
        }
    }
}

impl Summary {
    /// Extracts the metrics of a run.
    pub fn from_run(run: &RunMetrics) -> Self {
        Self::from_fn(|metric| metric.value_in(run))
    }

    /// Computes the mean of each metric over the rounds in which it was measured.
    pub fn means(rounds: &[Self]) -> Summary<Estimate> {
        Summary::from_fn(|metric| Estimate::new(rounds.iter().filter_map(|it| it.get(metric))))
    }

    /// Computes the paired ratios of `a` to `b`, each corrected for `family_size` comparisons.
    pub fn ratios(a: &[Self], b: &[Self], family_size: usize) -> Summary<Ratio> {
        let pairs =
            |metric| a.iter().zip(b).filter_map(move |(a, b)| a.get(metric).zip(b.get(metric)));
        Summary::from_fn(|metric| Ratio::paired(pairs(metric), family_size))
    }
}
