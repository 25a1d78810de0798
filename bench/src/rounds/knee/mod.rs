//! The search for the saturation point (knee): the highest rate at which a target meets a latency
//! bound.
//!
//! A [`KneeSearch`] is a state machine without I/O. [`KneeSearch::next_rate`] returns the rate to
//! offer, and [`KneeSearch::on_point`] takes the result.
//!
//! 1. From the initial rate, step up until a rate fails or down until one passes, with growing
//!    steps.
//! 2. Bisect the resulting bracket on a logarithmic scale until it is as narrow as the precision.
//!
//! A rate that fails narrowly is retried immediately and counts as failed only if it fails twice.
//! Otherwise brief interference on the machine would end the search far below the saturation point.
//! The remaining randomness shows up in the confidence interval across searches.
//!
//! # Invariants
//!
//! - The saturation point is a rate that passed, and the reported failing rate is higher.
//! - A search terminates: rates are bounded, and each step widens or narrows the bracket.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::Serialize;

/// The maximum rate to offer.
const RATE_MAX: f64 = 1e9;

/// The search stops below this fraction of its initial rate.
const START_SHARE_MIN: f64 = 1.0 / 64.0;

/// The maximum factor between consecutive rates.
const STEP_MAX: f64 = 4.0;

/// A target that achieves less than this fraction of the offered rate is overloaded, so the rate is
/// not retried.
const OVERLOADED_SHARE: f64 = 0.8;

/// A rate passes only if at least this fraction of it was achieved, with a tolerance of
/// `ARRIVAL_DEVIATIONS` standard deviations for random arrivals.
const ACHIEVED_SHARE_MIN: f64 = 0.99;
const ARRIVAL_DEVIATIONS: f64 = 4.0;

/// A latency bound: the maximum allowed latency at a given percentile.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Bound {
    /// The percentile, above 0 and at most 100.
    pub percentile: f64,
    /// The maximum latency, in microseconds.
    pub latency_us: f64,
}

impl Bound {
    /// Creates a bound of `time` at `percentile`.
    pub fn new(percentile: f64, time: Duration) -> Self {
        Self { percentile, latency_us: time.as_secs_f64() * 1e6 }
    }
}

impl FromStr for Bound {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = |(percentile, time): (&str, &str)| {
            let percentile: f64 = percentile.strip_prefix('p')?.parse().ok()?;
            let time = humantime::parse_duration(time).ok()?;
            (percentile > 0.0 && percentile <= 100.0).then(|| Self::new(percentile, time))
        };
        text.split_once('=')
            .and_then(parse)
            .ok_or("expected a percentile and a duration, such as p99.9=5ms")
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p{} of {}", self.percentile, crate::report::units::time(self.latency_us))
    }
}

/// The result of offering one rate.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Point {
    /// The offered load, in requests per second.
    pub offered: f64,
    /// The achieved throughput, in requests per second.
    pub achieved: f64,
    /// Duration of the measurement.
    pub seconds: f64,
    /// Response time at the bound's percentile, or `None` if no latency was recorded.
    pub latency_us: Option<f64>,
    /// Number of failed requests, excluding unsent ones.
    pub failed: u64,
    /// Number of requests that were due but not sent.
    pub unsent: u64,
    /// True if the generator was saturated, in which case a failure says nothing about the target.
    pub is_generator_late: bool,
}

impl Point {
    /// Returns the reason why the rate failed, or `None` if it passed.
    pub fn failure_reason(&self, bound: Bound) -> Option<FailureReason> {
        let arrival_noise = ARRIVAL_DEVIATIONS * (self.offered / self.seconds).sqrt();
        if self.failed > 0 {
            Some(FailureReason::Errors)
        } else if self.unsent > 0 {
            Some(FailureReason::Unsent)
        } else if self.latency_us.is_none_or(|it| it > bound.latency_us) {
            Some(FailureReason::Latency)
        } else if self.achieved < self.offered * ACHIEVED_SHARE_MIN - arrival_noise {
            Some(FailureReason::Rate)
        } else {
            None
        }
    }
}

/// The reason why a rate failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureReason {
    /// Requests failed.
    Errors,
    /// Requests were due but not sent.
    Unsent,
    /// Throughput fell short of the offered load.
    Rate,
    /// Latency exceeded the bound.
    Latency,
}

/// The result of a search.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct SearchResult {
    /// The highest rate that passed.
    pub knee: Option<Point>,
    /// The lowest higher rate that failed.
    pub failing: Option<Point>,
    /// The reason why `failing` failed.
    pub reason: Option<FailureReason>,
}

/// The state of a search.
#[derive(Debug)]
pub struct KneeSearch {
    bound: Bound,
    /// Maximum width of the final bracket, as the ratio of its ends.
    bracket_ratio_max: f64,
    /// The factor between consecutive rates until a bracket is found.
    step: f64,
    rate_min: f64,
    rate: Option<f64>,
    /// True if the current rate has already failed once.
    is_retry: bool,
    result: SearchResult,
}

impl KneeSearch {
    /// Starts a search at the rate `start`. `uncertainty` is its expected relative distance from
    /// the saturation point, and `precision` is the relative precision of the result.
    ///
    /// # Panics
    ///
    /// Panics if `start`, `uncertainty` or `precision` is not positive.
    pub fn new(bound: Bound, start: f64, uncertainty: f64, precision: f64) -> Self {
        assert!(start > 0.0 && uncertainty > 0.0 && precision > 0.0);
        Self {
            bound,
            // The slack keeps rounding from rejecting a bracket of exactly the precision.
            bracket_ratio_max: 1.0 + precision * 1.001,
            step: 1.0 + uncertainty,
            rate_min: start * START_SHARE_MIN,
            rate: Some(start.min(RATE_MAX)),
            is_retry: false,
            result: SearchResult::default(),
        }
    }

    /// Returns the next rate to offer, or `None` if the search is complete.
    pub const fn next_rate(&self) -> Option<f64> {
        self.rate
    }

    /// Processes the result of the rate that [`Self::next_rate`] returned.
    pub fn on_point(&mut self, point: Point) {
        let reason = point.failure_reason(self.bound);
        let is_near_miss = point.achieved >= point.offered * OVERLOADED_SHARE;
        self.is_retry = reason.is_some() && is_near_miss && !self.is_retry;
        match reason {
            None => self.result.knee = Some(point),
            Some(_) if self.is_retry => return,
            Some(_) => {
                self.result.failing = Some(point);
                self.result.reason = reason;
            }
        }
        let offered = |point: &Option<Point>| point.as_ref().map(|it| it.offered);
        self.rate = match (offered(&self.result.knee), offered(&self.result.failing)) {
            (Some(low), Some(high)) => {
                (high / low > self.bracket_ratio_max).then(|| (low * high).sqrt())
            }
            (Some(low), None) => Some(low * self.step).filter(|it| *it <= RATE_MAX),
            (None, high) => high.map(|it| it / self.step).filter(|it| *it >= self.rate_min),
        };
        self.step = self.step.powi(2).min(STEP_MAX);
    }

    /// Returns the result of the search.
    pub fn into_result(self) -> SearchResult {
        self.result
    }
}

#[cfg(test)]
mod tests;
