//! What "in time" means, and how the highest rate that is in time is searched.

use std::time::Duration;

use clap::Args;

use crate::rounds::knee::Bound;
use crate::rounds::{Search, Turn};

/// A bound on latencies, and the search for the highest rate within it.
#[derive(Clone, Debug, Args)]
pub struct SearchOptions {
    /// In time means that 99 % of the requests take at most this long, as in `2ms`.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, conflicts_with = "bound")]
    pub p99: Option<Duration>,
    /// The same for any percentile, as in `p95=1ms` or `p99.9=5ms`.
    #[arg(long, value_name = "pNN=TIME")]
    pub bound: Option<Bound>,
    /// The rate that a search begins with. Default: three quarters of that of a closed loop.
    #[arg(long, value_name = "RATE", value_parser = super::measure::rate)]
    pub knee_start: Option<f64>,
    /// How near to the next rate that fails a search ends, as a share.
    #[arg(long, value_name = "SHARE", default_value_t = 0.05, value_parser = knee_precision)]
    pub knee_precision: f64,
}

impl SearchOptions {
    fn bound(&self) -> Option<Bound> {
        self.bound.or_else(|| Some(Bound::new(99.0, self.p99?)))
    }

    /// A turn that searches the knee.
    ///
    /// # Errors
    ///
    /// A sentence, if there is no bound.
    pub fn turn(&self) -> Result<Turn, String> {
        self.turn_within(self.bound())
    }

    fn turn_within(&self, bound: Option<Bound>) -> Result<Turn, String> {
        let bound = bound.ok_or("what is in time? give a bound, as in --p99 2ms")?;
        Ok(Turn {
            bound: Some(bound),
            search: Some(Search { start: self.knee_start, precision: self.knee_precision }),
        })
    }
}

/// Whether knees are searched.
#[derive(Clone, Debug, Args)]
pub struct KneeOption {
    /// In each turn, search the highest rate that is in time: see --p99. With a time, as in `5ms`, that bounds p99.9.
    #[arg(long, value_name = "TIME", num_args = 0..=1, value_parser = humantime::parse_duration)]
    pub knee: Option<Option<Duration>>,
}

impl KneeOption {
    /// A search if that was asked for or `is_implied`, otherwise one run.
    ///
    /// # Errors
    ///
    /// A sentence, if a search has no bound, or two.
    pub fn turn(&self, search: &SearchOptions, is_implied: bool) -> Result<Turn, String> {
        match (self.knee, search.bound()) {
            (Some(Some(_)), Some(_)) => {
                Err("--knee TIME bounds p99.9: leave out its time, or the other bound".to_owned())
            }
            (Some(Some(time)), None) => search.turn_within(Some(Bound::new(99.9, time))),
            (None, bound) if !is_implied => Ok(Turn { bound, search: None }),
            _ => search.turn(),
        }
    }
}

fn knee_precision(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(share) if (0.001..=1.0).contains(&share) => Ok(share),
        _ => Err("expected a share from 0.001 to 1".to_owned()),
    }
}
