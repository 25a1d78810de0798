//! Options for the latency bound and the saturation point search.

use std::time::Duration;

use clap::Args;
use humantime::parse_duration;

use crate::rounds::knee::Bound;
use crate::rounds::{Procedure, Search};

/// A latency bound and the parameters of the search for the highest rate that meets it.
#[derive(Clone, Debug, Args)]
pub struct SearchOptions {
    /// Latency bound: 99 % of the requests must complete within this time, such as `2ms`.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, conflicts_with = "bound")]
    pub p99: Option<Duration>,
    /// Latency bound for any percentile, such as `p95=1ms` or `p99.9=5ms`.
    #[arg(long, value_name = "pNN=TIME")]
    pub bound: Option<Bound>,
    /// Initial rate of a search. Default: 75 % of the closed-loop throughput.
    #[arg(long, value_name = "RATE", value_parser = super::measure::parse_rate)]
    pub knee_start: Option<f64>,
    /// End a search when the lowest failing rate is within this fraction of the highest passing
    /// rate.
    #[arg(long, value_name = "SHARE", default_value_t = 0.05, value_parser = parse_precision)]
    pub knee_precision: f64,
}

impl SearchOptions {
    fn bound(&self) -> Option<Bound> {
        self.bound.or_else(|| Some(Bound::new(99.0, self.p99?)))
    }

    /// Returns a saturation point search. Fails if no latency bound was given.
    pub(crate) fn procedure(&self) -> Result<Procedure, String> {
        self.search_within(self.bound())
    }

    fn search_within(&self, bound: Option<Bound>) -> Result<Procedure, String> {
        let bound = bound.ok_or("a latency bound is required, such as --p99 2ms")?;
        let search = Search { start: self.knee_start, precision: self.knee_precision };
        Ok(Procedure { bound: Some(bound), search: Some(search) })
    }
}

/// The option that enables the saturation point search.
#[derive(Clone, Debug, Args)]
pub struct KneeOption {
    /// Search for the saturation point (knee), the highest rate that meets the latency bound, in
    /// each round; see --p99. An optional time, such as `5ms`, sets a bound on p99.9.
    #[arg(long, value_name = "TIME", num_args = 0..=1, value_parser = parse_duration)]
    // Clap requires the nested `Option` for a flag whose value is optional.
    pub knee: Option<Option<Duration>>,
}

impl KneeOption {
    /// Returns a search if `--knee` was given, and a single run otherwise.
    pub(crate) fn procedure(&self, options: &SearchOptions) -> Result<Procedure, String> {
        match self.knee {
            Some(_) => self.search(options),
            None => Ok(Procedure { bound: options.bound(), search: None }),
        }
    }

    /// Returns a search. Fails unless exactly one latency bound was given.
    pub(crate) fn search(&self, options: &SearchOptions) -> Result<Procedure, String> {
        let Some(time) = self.knee.flatten() else { return options.procedure() };
        if options.bound().is_some() {
            let conflict = "--knee TIME sets a bound on p99.9: omit either TIME or the other bound";
            return Err(conflict.to_owned());
        }
        options.search_within(Some(Bound::new(99.9, time)))
    }
}

fn parse_precision(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(share) if (0.001..=1.0).contains(&share) => Ok(share),
        _ => Err("expected a fraction from 0.001 to 1".to_owned()),
    }
}
