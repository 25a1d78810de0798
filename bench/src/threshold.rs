//! The `--fail-if` conditions, which let a benchmark fail a build.

use std::fmt;
use std::str::FromStr;

use crate::report::units;
use crate::statistics::Estimate;
use crate::summary::{Metric, Summary};

const SYNTAX_HINT: &str = "expected a metric (rate, p50, p99, p99.9 or cpu), < or >, and a limit, such as 'p99>5ms'; or 'lost>0'";

/// The kind of value with which a [`Threshold`] is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Basis {
    /// The result of one target.
    Absolute,
    /// The ratio between the results of two targets.
    Ratio,
}

/// A condition such as `p99>5ms`, or `rate<0.95` for a ratio.
#[derive(Clone, Debug, PartialEq)]
pub struct Threshold {
    text: String,
    /// `None` for the number of lost jobs.
    metric: Option<Metric>,
    fails_above: bool,
    /// The limit, in microseconds if it is a duration.
    limit: f64,
    is_duration: bool,
}

impl FromStr for Threshold {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, limit) = text.split_once(['<', '>']).ok_or(SYNTAX_HINT)?;
        let (name, limit) = (name.trim(), limit.trim());
        let metric = Metric::ALL.into_iter().find(|it| it.name().eq_ignore_ascii_case(name));
        let number = limit.parse().ok().filter(|it: &f64| it.is_finite());
        let micros = humantime::parse_duration(limit).ok().map(|it| it.as_secs_f64() * 1e6);
        let fails_above = text.contains('>');
        if metric.is_none() && !(name == "lost" && fails_above && number.is_some()) {
            return Err(SYNTAX_HINT);
        }
        Ok(Self {
            text: text.to_owned(),
            metric,
            fails_above,
            limit: number.or(micros).ok_or(SYNTAX_HINT)?,
            is_duration: number.is_none(),
        })
    }
}

impl fmt::Display for Threshold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--fail-if '{}'", self.text)
    }
}

impl Threshold {
    /// Checks that the limit has the same unit as the value that it is compared with.
    pub(crate) fn check_unit(&self, basis: Basis) -> Result<(), String> {
        let (expects_duration, reason) = match (basis, self.metric) {
            (_, None) => return Ok(()),
            (Basis::Ratio, _) => {
                (false, "a comparison yields ratios: give a number, such as 'p99>1.2'")
            }
            (_, Some(Metric::Rate)) => {
                (false, "the limit for rate must be a number of requests per second")
            }
            _ => (true, "the limit must be a duration, such as 'p99>5ms'"),
        };
        if self.is_duration == expects_duration { Ok(()) } else { Err(format!("{self}: {reason}")) }
    }

    /// Returns true if the condition is on the number of lost jobs.
    pub(crate) const fn counts_jobs(&self) -> bool {
        self.metric.is_none()
    }

    /// Returns a message if the condition is on lost jobs and holds.
    pub(crate) fn evaluate_lost(&self, lost: usize) -> Option<String> {
        let holds = self.counts_jobs() && lost as f64 > self.limit;
        holds.then(|| format!("{self} holds: lost is {}", units::count(lost as u64)))
    }

    /// Returns a message if the condition holds over the whole confidence interval, or for the
    /// value of a single run. Fails if the metric was not measured, or if a ratio has no confidence
    /// interval.
    pub(crate) fn evaluate(
        &self,
        metrics: &Summary<Estimate>,
        basis: Basis,
    ) -> Result<Option<String>, String> {
        let Some(metric) = self.metric else { return Ok(None) };
        let name = metric.name();
        let estimate = metrics.get(metric).ok_or_else(|| {
            format!("{self}: {name} was not measured in every round, or is only a lower bound")
        })?;
        let single = (basis == Basis::Absolute).then_some((estimate.mean, estimate.mean));
        let interval = estimate.interval().or(single);
        let (low, high) = interval.ok_or_else(|| {
            format!(
                "{self}: a single run has no confidence interval: save both reports with --rounds 5"
            )
        })?;
        let holds = if self.fails_above { low > self.limit } else { high < self.limit };
        let format = if self.is_duration { units::time } else { units::number };
        Ok(holds.then(|| format!("{self} holds: {name} is {}", units::estimate(estimate, format))))
    }
}

#[cfg(test)]
mod tests {
    use super::Basis::{Absolute, Ratio};
    use super::*;

    fn evaluate(
        text: &str,
        mean: f64,
        interval: Option<(f64, f64)>,
        basis: Basis,
    ) -> Result<bool, String> {
        let threshold: Threshold = text.parse()?;
        threshold.check_unit(basis)?;
        let (interval_low, interval_high) = interval.unzip();
        let estimate = Estimate { count: 5, mean, interval_low, interval_high };
        let metrics =
            Summary { server_cpu_us_per_request: None, ..Summary::from_fn(|_| Some(estimate)) };
        Ok(threshold.evaluate(&metrics, basis)?.is_some())
    }

    #[test]
    fn condition_holds_only_for_the_whole_interval() {
        assert_eq!(evaluate("rate<0.95", 0.9, Some((0.85, 0.94)), Ratio), Ok(true));
        assert_eq!(evaluate("rate<0.95", 0.9, Some((0.8, 1.0)), Ratio), Ok(false));
        assert_eq!(evaluate("p99 > 5ms", 5001.0, None, Absolute), Ok(true));
        assert_eq!(evaluate("p99>5ms", 6000.0, Some((4000.0, 9000.0)), Absolute), Ok(false));
    }

    #[test]
    fn invalid_or_undecidable_condition_is_an_error() {
        for text in ["p99>5", "rate<1s", "p98>1ms", "rate<NaN", "lost<1", "lost>1s", "cpu>1us"] {
            assert!(evaluate(text, 1.0, None, Absolute).is_err(), "{text}");
        }
        for text in ["p99>5ms", "rate<1"] {
            assert!(evaluate(text, 1.0, None, Ratio).is_err(), "{text}");
        }
    }
}
