//! Measures contenders in interleaved rounds and ranks them.
//!
//! Interference that lasts a minute affects all runs of a round about equally, so contenders are
//! compared within rounds. In each round, a contender gets one run or one search for the saturation
//! point ([`knee`]). This module performs no I/O; measurements come from a [`Measure`].
//!
//! # Sustained throughput
//!
//! A search keeps the highest rate that passed one short run, so it overestimates a target that
//! stalls occasionally. Saturation points therefore only compare contenders. The throughput that a
//! report states comes from [`confirm`], with these invariants:
//!
//! - Exactly this rate passed a run that is several times as long as those of the search.
//! - Every point of the latency curve that misses the bound, and every long run that failed, has a
//!   higher rate.

pub(crate) mod curve;
pub mod knee;
#[cfg(test)]
mod tests;

use serde::Serialize;

use self::curve::{CurvePoint, latency_curve};
use self::knee::{Bound, FailureReason, KneeSearch, Point, SearchResult};
use crate::drivers::Preparation;
use crate::interrupt;
use crate::report::RunMetrics;
use crate::report::bottleneck::Bottleneck;
use crate::server::Bindings;
use crate::statistics::{Estimate, Ratio, Verdict};
use crate::summary::{Metric, Summary};
use crate::testbed::Testbed;
use crate::workload::INVERSE_GOLDEN_RATIO;

/// The first search starts at this fraction of the closed-loop throughput, with the following
/// relative uncertainty.
const START_SHARE: f64 = 0.75;
const START_UNCERTAINTY: f64 = 0.25;

/// A contender is no longer searched after this many searches in which no rate passed.
const FAILED_SEARCHES_MAX: usize = 2;

/// Fractions of the saturation point at which the latency curve gets additional points.
const CURVE_SHARES: [f64; 5] = [0.1, 0.25, 0.5, 0.75, 1.5];

/// A point of the curve needs this many runs to limit the sustained throughput, so that one
/// disturbed run does not decide the result.
const POINT_RUN_COUNT_MIN: usize = 3;

/// Confirmation starts at no more than this fraction of the lowest rate that misses the bound.
const LATE_RATE_SHARE: f64 = 0.95;

/// The fractions of its initial rate that confirmation tries, until one passes.
const CONFIRMATION_SHARES: [f64; 6] = [1.0, 0.9, 0.75, 0.55, 0.35, 0.15];

/// A confirmation run is this many times as long as a run of the search.
const CONFIRMATION_DURATION_FACTOR: u32 = 5;

/// A row cannot be the best if it sustains less than this fraction of what another row sustains.
const SUSTAINED_SHARE_MIN: f64 = 0.8;

/// A generator is saturated if it is running or runnable for more than this fraction of the time
/// and still sends late.
const RUNNABLE_SHARE_MAX: f64 = 0.95;

/// An open loop that replaces the pacing of a contender for one run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct OpenLoop {
    /// The offered load, in requests per second.
    pub rate: f64,
    /// The duration of the run, as a multiple of the contender's own.
    pub duration_factor: u32,
}

/// A long run that checks whether a rate can be sustained.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Confirmation {
    /// The result of the run.
    #[serde(flatten)]
    pub point: Point,
    /// The reason why the rate failed, or `None` if it passed.
    pub reason: Option<FailureReason>,
}

/// A source of measurements.
pub trait Measure {
    /// Measures a contender once.
    ///
    /// # Errors
    ///
    /// Fails if the target cannot be started or reached. A later failure yields a partial result.
    fn measure(&mut self, contender: usize, load: Option<OpenLoop>) -> Result<RunMetrics, String>;

    /// Gives a contender more connections from now on. Returns false if it may not have more.
    fn raise_concurrency(&mut self, _contender: usize) -> bool {
        false
    }
}

/// The measurement procedure that is applied to a contender in each round.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Procedure {
    /// The latency bound that a contender must meet.
    pub bound: Option<Bound>,
    /// If set, search for the highest rate that meets the bound instead of doing a single run.
    pub search: Option<Search>,
}

/// The parameters of a saturation point search.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Search {
    /// The initial rate. By default it is derived from a closed-loop run.
    pub start: Option<f64>,
    /// The relative width of the final bracket.
    pub precision: f64,
}

/// The results of one contender.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Row {
    /// The contender's index for [`Measure::measure`].
    #[serde(skip)]
    pub contender: usize,
    /// The display name.
    pub name: String,
    /// The parameter values.
    pub params: Bindings,
    /// The target's address.
    pub target: String,
    /// The results of the preparation phase.
    pub preparation: Preparation,
    /// The reason why the contender could not be measured at all, if any.
    pub skip_reason: Option<String>,
    /// The results of each round. For a search, these are the results at the saturation point, or
    /// empty if no rate passed.
    pub rounds: Vec<Summary>,
    /// The means over the rounds. The confidence interval of a saturation point is extended upwards
    /// to cover that of the lowest failing rates.
    pub means: Summary<Estimate>,
    /// The searches, one per round.
    pub searches: Vec<SearchResult>,
    /// The long runs after the searches, at decreasing rates. Only the last one can have passed.
    pub confirmations: Vec<Confirmation>,
    /// All other measurements, in order, and a long run that lost jobs.
    pub runs: Vec<RunMetrics>,
}

impl Row {
    /// Creates an empty row for a contender.
    pub fn new(contender: usize) -> Self {
        Self { contender, ..Self::default() }
    }

    pub(crate) fn copy_metadata(&mut self, testbed: &Testbed) {
        let state = testbed.state(self.contender).cloned().unwrap_or_default();
        self.name = testbed.name(self.contender);
        self.target = state.target;
        self.preparation = state.preparation;
        self.params = testbed.contender(self.contender).params.clone();
    }

    /// Returns the long run that passed. Its offered load is the sustained throughput.
    pub fn sustained(&self) -> Option<&Point> {
        self.confirmations.last().filter(|it| it.reason.is_none()).map(|it| &it.point)
    }

    /// Returns true if most searches were limited by the generator rather than by the contender.
    pub fn is_lower_bound(&self) -> bool {
        let limits = self.searches.iter().map(|search| search.failing.as_ref());
        let inconclusive = limits.filter(|point| point.is_none_or(|it| it.is_generator_late));
        inconclusive.count() * 2 > self.searches.len()
    }

    /// Returns the means, or an empty summary if any round has no throughput result, because the
    /// remaining rounds would bias them upwards.
    pub fn means_if_complete(&self) -> Summary<Estimate> {
        if self.rounds.iter().all(|it| it.rate.is_some()) { self.means } else { Summary::default() }
    }

    /// Like [`Row::means_if_complete`], but the throughput of a search is the sustained one.
    pub(crate) fn results(&self) -> Summary<Estimate> {
        let mut results = self.means_if_complete();
        if !self.searches.is_empty() {
            results.rate = self.sustained().map(|it| Estimate::single(it.offered));
        }
        results
    }

    /// Returns true if any run had a failed request or lost a connection.
    pub(crate) fn has_errors(&self) -> bool {
        self.runs.iter().any(|run| run.errors.failed_requests() + run.errors.lost_connections > 0)
    }

    /// Returns what the throughput counts: `requests` or `jobs`.
    pub(crate) fn unit(&self) -> &'static str {
        if self.runs.iter().any(|it| it.jobs.is_some()) { "jobs" } else { "requests" }
    }

    /// Returns true if the row lost no job, has a throughput result in most rounds, had no errors
    /// and meets the bound. A search has already enforced the last two conditions, unless all its
    /// confirmation runs failed.
    pub fn is_eligible(&self, bound: Option<Bound>) -> bool {
        let latency = Estimate::new(self.runs.iter().filter_map(|it| it.bound_latency_us));
        let meets_bound =
            bound.is_none_or(|bound| latency.is_some_and(|it| it.mean <= bound.latency_us));
        let has_rate = self.means.rate.is_some_and(|it| it.count * 2 > self.rounds.len());
        let is_search = !self.searches.is_empty();
        let is_refuted = !self.confirmations.is_empty() && self.sustained().is_none();
        let has_lost = self.runs.iter().any(|it| it.lost_jobs() > 0);
        has_rate && !has_lost && !is_refuted && (is_search || (meets_bound && !self.has_errors()))
    }

    fn measure_round(
        &mut self,
        measure: &mut impl Measure,
        procedure: Procedure,
    ) -> Result<(), String> {
        let summary = match procedure.bound.zip(procedure.search) {
            Some((bound, search)) => self.search(measure, bound, search)?,
            None => Summary::from_run(self.run(measure, None, procedure.bound)?),
        };
        self.rounds.push(summary);
        self.means = Summary::means(&self.rounds);
        // The true saturation point lies between the highest passing and the lowest failing rate.
        let with_knee = self.searches.iter().filter(|it| it.knee.is_some());
        let failing = Estimate::new(with_knee.filter_map(|it| Some(it.failing.as_ref()?.offered)));
        if let Some(knee) = &mut self.means.rate
            && let Some(high) = failing.and_then(|it| it.interval_high)
        {
            knee.interval_high = knee.interval_high.map(|it| it.max(high));
        }
        Ok(())
    }

    /// Measures once. A run that stops early is recorded, but returns an error.
    fn run(
        &mut self,
        measure: &mut impl Measure,
        rate: Option<f64>,
        bound: Option<Bound>,
    ) -> Result<&RunMetrics, String> {
        let load = rate.map(|rate| OpenLoop { rate, duration_factor: 1 });
        let metrics = self.measure(measure, load, bound)?;
        self.runs.push(metrics);
        let run = self.runs.last().expect("a run was just pushed");
        run.abort_reason.clone().map_or(Ok(run), Err)
    }

    fn measure(
        &self,
        measure: &mut impl Measure,
        load: Option<OpenLoop>,
        bound: Option<Bound>,
    ) -> Result<RunMetrics, String> {
        let mut metrics = measure.measure(self.contender, load)?;
        let latencies =
            metrics.jobs.as_mut().map_or(&mut metrics.latencies, |it| &mut it.latencies);
        metrics.bound_latency_us =
            bound.and_then(|it| latencies.as_ref()?.percentile_us(it.percentile));
        // A search makes hundreds of runs, and each histogram takes about 250 KB.
        if load.is_some() {
            *latencies = None;
            metrics.latencies = None;
        }
        Ok(metrics)
    }

    /// Returns the lowest point of the latency curve that misses the bound.
    fn first_late_point(&self, bound: Bound) -> Option<CurvePoint> {
        latency_curve(&self.runs).into_iter().find(|it| !it.meets(bound))
    }

    fn confirm(&mut self, measure: &mut impl Measure, bound: Bound) -> Result<(), String> {
        let Some(knee) = self.means.rate.map(|it| it.mean) else { return Ok(()) };
        // Each repetition adds a run to an existing point, so the loop ends.
        while let Some(late) = self.first_late_point(bound)
            && late.offered < knee
            && late.run_count < POINT_RUN_COUNT_MIN
        {
            self.run(measure, Some(late.offered), Some(bound))?;
        }
        let late = self.first_late_point(bound);
        let start = late.map_or(knee, |it| knee.min(it.offered * LATE_RATE_SHARE));
        for rate in CONFIRMATION_SHARES.map(|share| start * share) {
            let load = OpenLoop { rate, duration_factor: CONFIRMATION_DURATION_FACTOR };
            let metrics = self.measure(measure, Some(load), Some(bound))?;
            if let Some(reason) = metrics.abort_reason {
                return Err(reason);
            }
            let point = search_point(rate, &metrics, bound);
            self.confirmations.push(Confirmation { reason: point.failure_reason(bound), point });
            if metrics.lost_jobs() > 0 {
                self.runs.push(metrics);
                break;
            }
            if self.sustained().is_some() {
                break;
            }
        }
        Ok(())
    }

    fn search(
        &mut self,
        measure: &mut impl Measure,
        bound: Bound,
        search: Search,
    ) -> Result<Summary, String> {
        let (start, uncertainty) = match (self.means.rate, search.start) {
            (Some(previous), _) => {
                // Vary the initial rate between rounds. Otherwise every round would find the same
                // rate, and the confidence interval would be misleadingly narrow.
                let shift = (self.rounds.len() as f64 * INVERSE_GOLDEN_RATIO).fract() - 0.5;
                (previous.mean * (1.0 + search.precision).powf(shift), search.precision)
            }
            (None, _) if self.rounds.len() >= FAILED_SEARCHES_MAX => return Ok(Summary::default()),
            (None, Some(start)) => (start, 1.0),
            (None, None) => {
                let closed = self.run(measure, None, None)?;
                let throughput =
                    Metric::Rate.value_in(closed).filter(|it| *it > 0.0).ok_or_else(|| {
                        closed
                            .too_many_errors(0.0)
                            .unwrap_or_else(|| "no request completed".to_owned())
                    })?;
                (throughput * START_SHARE, START_UNCERTAINTY)
            }
        };
        let mut knee = KneeSearch::new(bound, start, uncertainty, search.precision);
        let first = self.runs.len();
        while let Some(rate) = knee.next_rate() {
            let run = self.run(measure, Some(rate), Some(bound))?;
            let point = search_point(rate, run, bound);
            let lacks_connections = !point.is_generator_late
                && point.failure_reason(bound).is_some_and(|it| it != FailureReason::Errors)
                && Bottleneck::of(run).is_some_and(|it| it != Bottleneck::Cpu);
            if lacks_connections && measure.raise_concurrency(self.contender) {
                // This run has measured the load generator's limit.
                self.runs.pop();
            } else {
                knee.on_point(point);
            }
        }
        let outcome = knee.into_result();
        let knee_rate = outcome.knee.as_ref().map(|it| it.offered);
        self.searches.push(outcome);
        let Some(rate) = knee_rate else { return Ok(Summary::default()) };
        // If the rate was retried, its last run is the one that passed.
        let run = self.runs[first..].iter().rfind(|it| it.offered_rate == Some(rate));
        Ok(run.map(|it| Summary { rate: Some(rate), ..Summary::from_run(it) }).unwrap_or_default())
    }
}

/// Measures each row once, starting with row `first`. A row that cannot be measured at all is
/// skipped from then on.
///
/// # Errors
///
/// Returns a message if a row fails after an earlier run, all rows are skipped, or the benchmark is
/// interrupted. The rows keep their results so far.
pub fn run_round(
    measure: &mut impl Measure,
    rows: &mut [&mut Row],
    first: usize,
    procedure: Procedure,
) -> Result<(), String> {
    for offset in 0..rows.len() {
        let index = (first + offset) % rows.len();
        let row = &mut *rows[index];
        if row.skip_reason.is_some() {
            continue;
        }
        match row.measure_round(measure, procedure) {
            Err(reason) if row.runs.is_empty() && !interrupt::is_set() => {
                row.skip_reason = Some(reason);
            }
            result => result?,
        }
    }
    match rows.first().and_then(|it| it.skip_reason.clone()) {
        Some(reason) if rows.iter().all(|it| it.skip_reason.is_some()) => Err(reason),
        _ => Ok(()),
    }
}

/// Measures each row at rates far from its saturation point, to complete its latency curve, and
/// then determines its sustained throughput with one to six long runs.
///
/// # Errors
///
/// Fails like [`run_round`].
pub fn confirm(measure: &mut impl Measure, rows: &mut [Row], bound: Bound) -> Result<(), String> {
    complete_curves(measure, rows, bound)?;
    confirm_rates(measure, rows, bound)
}

/// The first step of [`confirm`].
pub(crate) fn complete_curves(
    measure: &mut impl Measure,
    rows: &mut [Row],
    bound: Bound,
) -> Result<(), String> {
    for share in CURVE_SHARES {
        for row in rows.iter_mut() {
            if let Some(knee) = row.means.rate {
                row.run(measure, Some(knee.mean * share), Some(bound))?;
            }
        }
    }
    Ok(())
}

/// The second step of [`confirm`].
pub(crate) fn confirm_rates(
    measure: &mut impl Measure,
    rows: &mut [Row],
    bound: Bound,
) -> Result<(), String> {
    rows.iter_mut().try_for_each(|row| row.confirm(measure, bound))
}

/// Returns the eligible row with the highest throughput and all that do not differ significantly
/// from it, ordered by CPU time per request. Rows that sustain much less than another are excluded.
pub fn best_rows(rows: &[Row], bound: Option<Bound>) -> Vec<usize> {
    let mean =
        |index: usize, metric| rows[index].means.get(metric).map_or(f64::INFINITY, |it| it.mean);
    let mut eligible: Vec<usize> =
        (0..rows.len()).filter(|it| rows[*it].is_eligible(bound)).collect();
    let sustained = |index: &usize| rows[*index].sustained().map(|it| it.offered);
    let highest = eligible.iter().filter_map(sustained).fold(0.0, f64::max);
    eligible.retain(|row| sustained(row).is_none_or(|it| it >= highest * SUSTAINED_SHARE_MIN));
    let rate = |index: &usize| mean(*index, Metric::Rate);
    let fastest = eligible.iter().copied().max_by(|a, b| rate(a).total_cmp(&rate(b)));
    let Some(fastest) = fastest else { return Vec::new() };
    eligible.retain(|&row| {
        rate_ratio(rows, row, fastest).is_none_or(|it| it.verdict != Verdict::Lower)
    });
    eligible.sort_by(|a, b| mean(*a, Metric::Cpu).total_cmp(&mean(*b, Metric::Cpu)));
    eligible
}

/// Returns the throughput ratio of row `index` to row `other`. The confidence interval is corrected
/// for comparing every row with `other`.
pub fn rate_ratio(rows: &[Row], index: usize, other: usize) -> Option<Ratio> {
    let family_size = rows.iter().filter(|it| it.means.rate.is_some()).count().saturating_sub(1);
    Summary::ratios(&rows[index].rounds, &rows[other].rounds, family_size).rate
}

/// Returns the throughput of a run. Jobs count only once they have been delivered.
fn achieved_rate(metrics: &RunMetrics) -> Option<f64> {
    let delivered = metrics.jobs.as_ref().map(|jobs| jobs.rate.unwrap_or(0.0));
    metrics.rate.map(|rate| delivered.map_or(rate, |it| it.min(rate)))
}

fn search_point(offered: f64, metrics: &RunMetrics, bound: Bound) -> Point {
    let errors = &metrics.errors;
    // A load thread that is never idle and whose p90 send delay exceeds half the bound is either
    // too slow or starved of CPU.
    let generator = metrics.generator.as_ref();
    let is_saturated =
        generator.is_some_and(|it| it.busy_share + it.starved_share > RUNNABLE_SHARE_MAX);
    let is_late = metrics.send_delay.as_ref().is_some_and(|it| it.p90_us > bound.latency_us / 2.0);
    // Threads that call an in-process engine busy-wait for it, so they always look busy.
    let is_separate = metrics.server.as_ref().is_none_or(|it| !it.includes_callers);
    Point {
        offered,
        achieved: achieved_rate(metrics).unwrap_or(0.0),
        // The search divides by the duration.
        seconds: metrics.seconds.max(1e-9),
        latency_us: metrics.bound_latency_us,
        // A lost connection counts even if it had no measured request in flight.
        failed: errors.error_replies
            + errors.unanswered.max(errors.lost_connections)
            + metrics.lost_jobs() as u64,
        unsent: errors.unsent,
        is_generator_late: is_saturated && is_late && is_separate,
    }
}
