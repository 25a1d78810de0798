//! The search for the knee: the highest rate at which a target still answers in time.
//!
//! A [`Knee`] is a leaf without I/O: [`Knee::next`] returns the rate to offer, and
//! [`Knee::on_point`] takes its result.
//!
//! 1. Go up from the first rate until one fails, or down until one passes, in steps that grow.
//! 2. Halve the bracket between the two on the logarithm, until it is as narrow as the precision.
//!
//! A rate that fails narrowly is offered again at once, and only counts as failed when it fails twice: otherwise a short
//! disturbance of the machine would end the search far below the knee. What luck is left shows in the interval of several
//! searches.
//!
//! # Invariants
//!
//! - The knee is a rate that passed, and the reported failing rate is above it.
//! - A search ends: rates are bounded, and each step widens or narrows the bracket.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::Serialize;

/// The highest rate that is offered.
const RATE_MAX: f64 = 1e9;

/// The search gives up below this share of its first rate.
const START_SHARE_MIN: f64 = 1.0 / 64.0;

/// The largest factor between two rates.
const STEP_MAX: f64 = 4.0;

/// A target that achieves less than this share of a rate has not failed by bad luck.
const OVERLOADED_SHARE: f64 = 0.8;

/// A rate passes only if at least this share of it was achieved. Random arrivals may vary by this
/// number of standard deviations in addition.
const ACHIEVED_SHARE_MIN: f64 = 0.99;
const ARRIVAL_DEVIATIONS: f64 = 4.0;

/// What "in time" means: a percentile of the latencies is at most this long.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Bound {
    /// The percentile, above 0 and up to 100.
    pub percentile: f64,
    /// The longest latency, in microseconds.
    pub latency_us: f64,
}

impl Bound {
    /// A bound of `time` on a percentile.
    #[must_use]
    pub fn new(percentile: f64, time: Duration) -> Self {
        Self { percentile, latency_us: time.as_secs_f64() * 1e6 }
    }
}

impl FromStr for Bound {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = |(percentile, time): (&str, &str)| {
            let percentile = percentile
                .strip_prefix('p')?
                .parse()
                .ok()
                .filter(|it| *it > 0.0 && *it <= 100.0)?;
            Some(Self::new(percentile, humantime::parse_duration(time).ok()?))
        };
        text.split_once('=')
            .and_then(parse)
            .ok_or("expected a percentile and a time, as in p99.9=5ms")
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p{} of {}", self.percentile, crate::report::units::time(self.latency_us))
    }
}

/// The result of one rate.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Point {
    /// Requests per second that should start.
    pub offered: f64,
    /// Requests per second that were answered.
    pub achieved: f64,
    /// Length of the measurement.
    pub seconds: f64,
    /// Response time at the percentile of the bound; `None` without any answer.
    pub latency_us: Option<f64>,
    /// Number of requests that failed, without unsent ones.
    pub failed: u64,
    /// Number of requests that were due and not sent.
    pub unsent: u64,
    /// Whether the generator was at its limit, so that a failure says nothing about the target.
    pub is_generator_late: bool,
}

/// The reason why a rate failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// Requests failed.
    Errors,
    /// Requests were due and not sent.
    Unsent,
    /// Fewer requests were answered than offered.
    Rate,
    /// The latencies were too long.
    Latency,
}

/// The result of a search.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Outcome {
    /// The highest rate that passed.
    pub knee: Option<Point>,
    /// The lowest one above it that failed.
    pub failing: Option<Point>,
    /// The reason why that failed.
    pub reason: Option<Reason>,
}

/// The state of a search.
#[derive(Debug)]
pub struct Knee {
    bound: Bound,
    /// Largest width of the final bracket, as a ratio above 1.
    width: f64,
    /// The factor to the next rate, while there is no bracket.
    step: f64,
    rate_min: f64,
    rate: Option<f64>,
    /// Whether the present rate has already failed once.
    is_second_try: bool,
    outcome: Outcome,
}

impl Knee {
    /// Begins a search at the rate `start`. The knee is expected within the share `doubt` of that, and is found to within the
    /// share `precision`.
    ///
    /// # Panics
    ///
    /// When an argument is not positive.
    #[must_use]
    pub fn new(bound: Bound, start: f64, doubt: f64, precision: f64) -> Self {
        assert!(start > 0.0 && doubt > 0.0 && precision > 0.0);
        Self {
            bound,
            // A bracket of exactly the precision is narrow enough, however it was rounded.
            width: 1.0 + precision * 1.001,
            step: 1.0 + doubt,
            rate_min: start * START_SHARE_MIN,
            rate: Some(start.min(RATE_MAX)),
            is_second_try: false,
            outcome: Outcome::default(),
        }
    }

    /// The next rate to offer; `None` at the end.
    #[must_use]
    pub const fn next(&self) -> Option<f64> {
        self.rate
    }

    /// Takes the result of the rate that [`Self::next`] has returned.
    pub fn on_point(&mut self, point: Point) {
        let reason = self.reason(&point);
        let is_narrow = point.achieved >= point.offered * OVERLOADED_SHARE;
        self.is_second_try = reason.is_some() && is_narrow && !self.is_second_try;
        match reason {
            None => self.outcome.knee = Some(point),
            Some(_) if self.is_second_try => return,
            Some(_) => (self.outcome.failing, self.outcome.reason) = (Some(point), reason),
        }
        let offered = |point: &Option<Point>| point.as_ref().map(|it| it.offered);
        self.rate = match (offered(&self.outcome.knee), offered(&self.outcome.failing)) {
            (Some(low), Some(high)) => (high / low > self.width).then(|| (low * high).sqrt()),
            (Some(low), None) => Some(low * self.step).filter(|it| *it <= RATE_MAX),
            (None, high) => high.map(|it| it / self.step).filter(|it| *it >= self.rate_min),
        };
        self.step = self.step.powi(2).min(STEP_MAX);
    }

    /// The result.
    #[must_use]
    pub fn into_outcome(self) -> Outcome {
        self.outcome
    }

    fn reason(&self, point: &Point) -> Option<Reason> {
        let chance = ARRIVAL_DEVIATIONS * (point.offered / point.seconds).sqrt();
        if point.failed > 0 {
            Some(Reason::Errors)
        } else if point.unsent > 0 {
            Some(Reason::Unsent)
        } else if point.latency_us.is_none_or(|it| it > self.bound.latency_us) {
            Some(Reason::Latency)
        } else if point.achieved < point.offered * ACHIEVED_SHARE_MIN - chance {
            Some(Reason::Rate)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests;
