//! Contenders that take turns, round after round, and which of them are the best.
//!
//! A disturbance of the machine that lasts a minute affects the runs of a round alike, so contenders are compared within
//! rounds. A turn is one run, or one search for the [`knee`]. Nothing here does I/O: measurements are handed in by a
//! [`Measure`].

pub mod knee;
#[cfg(test)]
mod tests;

use serde::Serialize;

use self::knee::{Bound, Knee, Outcome, Point};
use crate::arena::Arena;
use crate::interrupt;
use crate::report::Figures;
use crate::server::Values;
use crate::statistics::{Estimate, Ratio, Verdict};
use crate::summary::{Figure, Summary};
use crate::target::Preparation;

/// The first search begins at this share of the rate of a closed loop, and doubts it by this share.
const START_SHARE: f64 = 0.75;
const START_DOUBT: f64 = 0.25;

/// A contender for which no rate has passed in this many searches is not searched again.
const FRUITLESS_COUNT_MAX: usize = 2;

/// The shares of the knee at which a curve is measured, beside the rates of the searches.
const CURVE_SHARES: [f64; 5] = [0.1, 0.25, 0.5, 0.75, 1.5];

/// A generator is at its limit if it works or waits for a CPU for more than this share of its time, and still sends late.
const AWAKE_SHARE_MAX: f64 = 0.95;

/// Takes measurements.
pub trait Measure {
    /// Measures a contender once; with `rate` in an open loop.
    ///
    /// # Errors
    ///
    /// A sentence, when it cannot be measured.
    fn measure(&mut self, contender: usize, rate: Option<f64>) -> Result<Figures, String>;
}

impl Measure for Arena {
    fn measure(&mut self, contender: usize, rate: Option<f64>) -> Result<Figures, String> {
        Self::measure(self, contender, rate)
    }
}

/// What is done in a turn.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Turn {
    /// The latency that a contender has to keep.
    pub bound: Option<Bound>,
    /// The search for the highest rate that keeps the bound, in place of a single run.
    pub search: Option<Search>,
}

/// How a knee is searched.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Search {
    /// The first rate; by default a closed loop tells it.
    pub start: Option<f64>,
    /// The width of the final bracket, as a share.
    pub precision: f64,
}

/// The results of one contender.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Row {
    /// Its number in the [`Arena`].
    #[serde(skip)]
    pub contender: usize,
    /// What it is called.
    pub name: String,
    /// The values of its knobs.
    pub knobs: Values,
    /// Its address.
    pub target: String,
    /// The results of its preparation.
    pub preparation: Preparation,
    /// Why it could not be measured at all.
    pub refusal: Option<String>,
    /// Its figures in each round. Where a knee is searched, they are those at the knee, and absent if no rate passed.
    pub rounds: Vec<Summary>,
    /// Their means. The interval of a knee reaches up to that of the lowest rates that failed.
    pub means: Summary<Estimate>,
    /// The searches, one in each round.
    pub searches: Vec<Outcome>,
    /// All measurements, in order.
    pub runs: Vec<Figures>,
}

impl Row {
    /// A contender that was not measured yet.
    #[must_use]
    pub fn new(contender: usize) -> Self {
        Self { contender, ..Self::default() }
    }

    /// Takes the name, and what else the arena knows of it.
    pub fn describe(&mut self, arena: &Arena) {
        let entry = arena.entry(self.contender).cloned().unwrap_or_default();
        (self.name, self.target, self.preparation) =
            (arena.name(self.contender), entry.target, entry.preparation);
        self.knobs = arena.contender(self.contender).knobs.clone();
    }

    /// Whether the generator, and not the contender, has ended most searches.
    #[must_use]
    pub fn is_lower_bound(&self) -> bool {
        let is_open = |it: &&Outcome| it.failing.as_ref().is_none_or(|it| it.is_generator_late);
        self.searches.iter().filter(is_open).count() * 2 > self.searches.len()
    }

    /// Its means, or nothing if a round had no rate: the others would flatter it.
    #[must_use]
    pub fn whole_means(&self) -> Summary<Estimate> {
        if self.rounds.iter().all(|it| it.rate.is_some()) { self.means } else { Summary::default() }
    }

    /// Whether it has a rate in most rounds, without errors and within the bound. A search has seen to both.
    #[must_use]
    pub fn is_fit(&self, bound: Option<Bound>) -> bool {
        let has_failed =
            |it: &Figures| it.errors.failed_requests() + it.errors.lost_connections > 0;
        let latency = Estimate::of(self.runs.iter().filter_map(|it| it.bounded_us));
        let is_in_time =
            bound.is_none_or(|bound| latency.is_some_and(|it| it.mean <= bound.latency_us));
        let is_sound = is_in_time && !self.runs.iter().any(has_failed);
        self.means.rate.is_some_and(|it| it.count * 2 > self.rounds.len())
            && (is_sound || !self.searches.is_empty())
    }

    fn take_turn(&mut self, measure: &mut impl Measure, turn: Turn) -> Result<(), String> {
        let summary = match turn.bound.zip(turn.search) {
            Some((bound, search)) => self.search(measure, bound, search)?,
            None => Summary::of(self.run(measure, None, turn.bound)?),
        };
        self.rounds.push(summary);
        self.means = Summary::means(&self.rounds);
        let has_knee = self.searches.iter().filter(|it| it.knee.is_some());
        let failing = Estimate::of(has_knee.filter_map(|it| Some(it.failing.as_ref()?.offered)));
        if let Some((knee, high)) =
            self.means.rate.as_mut().zip(failing.and_then(|it| it.interval_high))
        {
            knee.interval_high = knee.interval_high.map(|it| it.max(high));
        }
        Ok(())
    }

    /// Measures once. A run that ends early is kept, and is an error.
    fn run(
        &mut self,
        measure: &mut impl Measure,
        rate: Option<f64>,
        bound: Option<Bound>,
    ) -> Result<&Figures, String> {
        let mut figures = measure.measure(self.contender, rate)?;
        figures.bounded_us =
            bound.and_then(|it| figures.latencies.as_ref()?.percentile_us(it.percentile));
        // A search has hundreds of runs, and a histogram a quarter of a megabyte.
        if rate.is_some() {
            figures.latencies = None;
        }
        let partial = figures.partial.clone();
        self.runs.push(figures);
        partial.map_or_else(|| Ok(self.runs.last().expect("it was pushed")), Err)
    }

    fn search(
        &mut self,
        measure: &mut impl Measure,
        bound: Bound,
        search: Search,
    ) -> Result<Summary, String> {
        let (start, doubt) = match (self.means.rate, search.start) {
            (Some(known), _) => {
                // Each round tries other rates, or all would find the same one and claim to be exact.
                let shift = (self.rounds.len() as f64 * 0.618).fract() - 0.5;
                (known.mean * (1.0 + search.precision).powf(shift), search.precision)
            }
            (None, _) if self.rounds.len() >= FRUITLESS_COUNT_MAX => return Ok(Summary::default()),
            (None, Some(start)) => (start, 1.0),
            (None, None) => {
                let closed = self.run(measure, None, None)?;
                let refusal = || {
                    closed
                        .too_many_errors(0.0)
                        .unwrap_or_else(|| "no request was answered".to_owned())
                };
                (closed.rate.filter(|it| *it > 0.0).ok_or_else(refusal)? * START_SHARE, START_DOUBT)
            }
        };
        let (mut knee, first) = (Knee::new(bound, start, doubt, search.precision), self.runs.len());
        while let Some(rate) = knee.next() {
            knee.on_point(point(rate, self.run(measure, Some(rate), Some(bound))?, bound));
        }
        let outcome = knee.into_outcome();
        let rate = outcome.knee.as_ref().map(|it| it.offered);
        let there = self.runs[first..].iter().rfind(|it| rate.is_some() && it.offered_rate == rate);
        let summary = there.map(|it| Summary { rate, ..Summary::of(it) }).unwrap_or_default();
        self.searches.push(outcome);
        Ok(summary)
    }
}

/// Gives each row one turn, beginning with row `first`. One that cannot be measured at all is marked, and left out from then
/// on.
///
/// # Errors
///
/// A sentence, when one fails later, all are refused, or the user ends the program. The rows keep what was measured.
pub fn take_round(
    measure: &mut impl Measure,
    rows: &mut [&mut Row],
    first: usize,
    turn: Turn,
) -> Result<(), String> {
    for index in (0..rows.len()).map(|it| (first + it) % rows.len()).collect::<Vec<_>>() {
        let row = &mut *rows[index];
        if row.refusal.is_some() {
            continue;
        }
        match row.take_turn(measure, turn) {
            Err(why) if row.runs.is_empty() && !interrupt::is_set() => row.refusal = Some(why),
            ended => ended?,
        }
    }
    match rows.first().and_then(|it| it.refusal.clone()) {
        Some(why) if rows.iter().all(|it| it.refusal.is_some()) => Err(why),
        _ => Ok(()),
    }
}

/// Measures each row at rates far from its knee, so that its latency can be drawn over the rate.
///
/// # Errors
///
/// As [`take_round`].
pub fn complete_curves(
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

/// The row with the highest rate among those that are fit, and all that are not told apart from it. The one that takes the
/// least CPU time for a request comes first.
#[must_use]
pub fn best(rows: &[Row], bound: Option<Bound>) -> Vec<usize> {
    let mean =
        |index: usize, figure| rows[index].means.get(figure).map_or(f64::INFINITY, |it| it.mean);
    let mut fit: Vec<usize> = (0..rows.len()).filter(|it| rows[*it].is_fit(bound)).collect();
    let Some(&leader) =
        fit.iter().max_by(|a, b| mean(**a, Figure::Rate).total_cmp(&mean(**b, Figure::Rate)))
    else {
        return fit;
    };
    fit.retain(|it| rate_ratio(rows, *it, leader).is_none_or(|it| it.verdict != Verdict::Lower));
    fit.sort_by(|a, b| mean(*a, Figure::Cpu).total_cmp(&mean(*b, Figure::Cpu)));
    fit
}

/// The rate of one row divided by that of another, as one of the ratios of all rows to that other.
#[must_use]
pub fn rate_ratio(rows: &[Row], index: usize, other: usize) -> Option<Ratio> {
    let family = rows.iter().filter(|it| it.means.rate.is_some()).count().saturating_sub(1);
    Summary::ratios(&rows[index].rounds, &rows[other].rounds, family).rate
}

fn point(offered: f64, figures: &Figures, bound: Bound) -> Point {
    let errors = &figures.errors;
    // A thread that always has work, and still sends a tenth of its requests late by half of the bound, is too slow itself or
    // kept from its CPU.
    let is_awake = figures
        .generator
        .as_ref()
        .is_some_and(|it| it.busy_share + it.starved_share > AWAKE_SHARE_MAX);
    let is_late = figures.send_delay.as_ref().is_some_and(|it| it.p90_us > bound.latency_us / 2.0);
    // The threads that call an engine wait for it without sleeping.
    let is_separate = figures.server.as_ref().is_none_or(|it| !it.includes_callers);
    Point {
        offered,
        achieved: figures.rate.unwrap_or(0.0),
        seconds: figures.seconds.max(1e-9),
        latency_us: figures.bounded_us,
        failed: errors.error_replies + errors.unanswered.max(errors.lost_connections),
        unsent: errors.unsent,
        is_generator_late: is_awake && is_late && is_separate,
    }
}
