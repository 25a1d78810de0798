//! Selects the options to try and the finalists for the saturation point search. Performs no I/O.

use std::collections::BTreeSet;

use clap::ValueEnum;
use serde::Serialize;

use crate::options::{MeasureOptions, Routing, TuneMode};
use crate::rounds::Row;
use crate::server::Bindings;
use crate::statistics::{Ratio, Verdict};
use crate::summary::{Metric, Summary};

/// A core count is sufficient if it reaches this fraction of the highest throughput.
const SUFFICIENT_SHARE: f64 = 0.95;

/// The numbers of CPUs on which the cores may run.
#[derive(Clone, Copy, Debug)]
pub(super) struct CpuCounts {
    /// The CPUs that the load generator does not use.
    pub(super) reserved: usize,
    /// The reserved CPUs and those that the cores may share with the load generator.
    pub(super) total: usize,
}

/// The acceptable loss of acknowledged writes on power failure, ordered from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Loss {
    /// No acknowledged write may be lost.
    None,
    /// The writes of the last second may be lost.
    #[value(name = "1s")]
    #[serde(rename = "1s")]
    Second,
    /// All writes may be lost.
    Any,
}

/// The role of a trial in the final choice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Chosen if it is better than the default.
    Candidate,
    /// Could lose more data than allowed. Measured only to show the cost of durability.
    Unsafe,
    /// Requires a change in the clients, so it is only a recommendation.
    Advice,
}

/// A trial of one option at a non-default value.
#[derive(Clone, Debug, Serialize)]
pub struct Trial {
    /// The option's name.
    pub option: &'static str,
    /// The value under test.
    pub value: String,
    /// The trial's role in the final choice.
    pub role: Role,
    /// The closed-loop results relative to those of the defaults.
    pub ratios: Summary<Ratio>,
    /// The measurements.
    pub row: Row,
}

impl Trial {
    fn new(option: &'static str, value: impl ToString, role: Role) -> Self {
        let value = value.to_string();
        Self { option, value, role, ratios: Summary::default(), row: Row::default() }
    }

    /// Returns the core count, if that is the option under test.
    pub(crate) fn core_count(&self) -> Option<usize> {
        self.value.parse().ok().filter(|_| self.option == "cores")
    }

    fn verdict(&self, metric: Metric) -> Option<Verdict> {
        Some(self.ratios.get(metric)?.verdict)
    }

    /// Returns true if further rounds could change the trial's outcome.
    pub(super) fn is_undecided(&self) -> bool {
        match self.verdict(Metric::Rate) {
            Some(Verdict::Lower) => false,
            Some(Verdict::Higher) => self.role == Role::Candidate,
            _ => self.row.skip_reason.is_none(),
        }
    }

    /// Returns true if the trial is a candidate and either has higher throughput, or has no worse
    /// throughput and a lower `metric`.
    fn is_better(&self, metric: Metric) -> bool {
        let is_better = match self.verdict(Metric::Rate) {
            Some(Verdict::Higher) => true,
            Some(Verdict::NoDifference) => self.verdict(metric) == Some(Verdict::Lower),
            _ => false,
        };
        is_better && self.role == Role::Candidate && self.row.is_eligible(None)
    }
}

/// Returns the tuned options with their default values.
pub(super) fn defaults(mode: TuneMode, cpu_count: usize) -> Bindings {
    let cores = if mode == TuneMode::Embedded { 1 } else { cpu_count }.to_string();
    let mut options = vec![
        ("cores", &*cores),
        ("durability", "commit"),
        ("idle", "auto"),
        ("shards", if mode == TuneMode::Embedded { "cores" } else { "auto" }),
        ("storage", "file"),
        ("sync", "auto"),
    ];
    if mode == TuneMode::Embedded {
        options.extend([("pinned", "true"), ("shared_reads", "true")]);
    }
    options.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns the core count in `options`, which derive from [`defaults`].
pub(super) fn core_count(options: &Bindings) -> usize {
    options["cores"].parse().expect("the core count is a number")
}

/// Returns the trials for a server or an embedded engine under `load`.
pub(super) fn trials(
    mode: TuneMode,
    cpus: CpuCounts,
    load: &MeasureOptions,
    loss: Loss,
) -> Vec<Trial> {
    let defaults = defaults(mode, cpus.reserved);
    let (cores, connections) = (core_count(&defaults), load.connections);
    let role_given_loss =
        |possible_loss| if loss >= possible_loss { Role::Candidate } else { Role::Unsafe };
    let powers_of_two = (0..).map(|it| 1_usize << it).take_while(|it| *it < cpus.reserved);
    let core_counts: BTreeSet<usize> = powers_of_two.chain([cpus.reserved, cpus.total]).collect();
    let mut trials: Vec<Trial> =
        core_counts.into_iter().map(|it| Trial::new("cores", it, Role::Candidate)).collect();
    trials.extend([
        Trial::new("shards", 4 * cores, Role::Candidate),
        Trial::new("idle", "park", Role::Candidate),
        Trial::new("idle", "poll", Role::Candidate),
        Trial::new("sync", "fdatasync", Role::Candidate),
        Trial::new("sync", "dsync", Role::Candidate),
        Trial::new("storage", "lsm", Role::Candidate),
        Trial::new("storage", "memory", role_given_loss(Loss::Any)),
        Trial::new("durability", "interval:1s", role_given_loss(Loss::Second)),
        Trial::new("durability", "none", role_given_loss(Loss::Any)),
    ]);
    match mode {
        TuneMode::Embedded => trials.push(Trial::new("shared_reads", "false", Role::Candidate)),
        TuneMode::Server => trials.extend([
            Trial::new("connections", connections.div_ceil(4), Role::Advice),
            Trial::new("connections", connections * 4, Role::Advice),
            Trial::new("pipeline", 4, Role::Advice),
            Trial::new("pipeline", 16, Role::Advice),
        ]),
    }
    if cores > 1 {
        let other = if load.routing == Routing::Plain { "slots" } else { "plain" };
        trials.push(Trial::new("routing", other, Role::Advice));
    }
    trials.retain(|trial| defaults.get(trial.option) != Some(&trial.value));
    trials
}

/// Returns the lowest core count whose throughput is close to the highest. A gain over the default
/// count is disregarded unless it is significant.
fn sufficient_core_count(default: usize, trials: &[Trial]) -> usize {
    let result = |trial: &Trial| {
        let Ratio { estimate, verdict } = trial.ratios.rate?;
        let ratio = if verdict == Verdict::Higher { estimate.mean } else { estimate.mean.min(1.0) };
        trial.row.is_eligible(None).then_some((trial.core_count()?, ratio))
    };
    let results = || trials.iter().filter_map(result).chain([(default, 1.0)]);
    let highest = results().map(|(_, ratio)| ratio).fold(0.0, f64::max);
    let sufficient = results().filter(|(_, ratio)| *ratio >= highest * SUFFICIENT_SHARE);
    sufficient.map(|(count, _)| count).min().unwrap_or(default)
}

/// Returns up to three distinct configurations: the defaults; the lowest sufficient core count with
/// the fastest or cheapest value of each other option; and the same plus the values that reduce
/// latency.
pub(super) fn finalists(defaults: &Bindings, trials: &[Trial]) -> Vec<Bindings> {
    let rate = |trial: &Trial| trial.ratios.rate.map_or(0.0, |it| it.estimate.mean);
    let cores = sufficient_core_count(core_count(defaults), trials);
    let mut finalists = vec![defaults.clone()];
    for metrics in [&[Metric::Cpu][..], &[Metric::Cpu, Metric::P99]] {
        let mut better: Vec<&Trial> =
            trials.iter().filter(|it| metrics.iter().any(|metric| it.is_better(*metric))).collect();
        // The fastest value of an option is inserted last, so it wins.
        better.sort_by(|a, b| rate(a).total_cmp(&rate(b)));
        let mut options = defaults.clone();
        options.extend(better.iter().map(|it| (it.option.to_owned(), it.value.clone())));
        options.insert("cores".to_owned(), cores.to_string());
        // These options have no effect without a disk.
        if options["storage"] == "memory" {
            options.extend(["durability", "sync"].map(|it| (it.to_owned(), defaults[it].clone())));
        }
        // Each core needs a shard.
        if options["cores"] != defaults["cores"] {
            options.insert("shards".to_owned(), defaults["shards"].clone());
        }
        if !finalists.contains(&options) {
            finalists.push(options);
        }
    }
    finalists
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::statistics::Estimate;

    /// Returns the options that each finalist changes, given the trials' throughput and p99 ratios.
    /// Unlisted trials have ratios of 1, except that other core counts are slower.
    fn changes(loss: Loss, ratios: &[(&str, f64, f64)]) -> Vec<String> {
        let defaults = defaults(TuneMode::Server, 4);
        let load = MeasureOptions::from_arguments(&[]).unwrap();
        let mut trials = trials(TuneMode::Server, CpuCounts { reserved: 4, total: 8 }, &load, loss);
        for trial in &mut trials {
            let found =
                ratios.iter().find(|it| it.0 == format!("{}={}", trial.option, trial.value));
            let unlisted = if trial.option == "cores" { 0.5 } else { 1.0 };
            let (_, rate, p99) = found.copied().unwrap_or(("", unlisted, 1.0));
            let noisy = |mean: f64| Ratio::paired([0.97, 1.0, 1.03].map(|it| (mean * it, 1.0)), 1);
            trial.ratios = Summary { rate: noisy(rate), p99_us: noisy(p99), ..Summary::default() };
            trial.row.means.rate = Some(Estimate::single(rate));
        }
        let changed = |mut options: Bindings| {
            options.retain(|name, value| defaults[name] != *value);
            crate::report::facts::params(&options)
        };
        finalists(&defaults, &trials).into_iter().map(changed).collect()
    }

    #[test]
    fn speed_never_overrides_the_loss_setting() {
        let fast = [
            ("durability=interval:1s", 3.0, 0.1),
            ("durability=none", 4.0, 0.1),
            ("storage=memory", 5.0, 0.1),
        ];
        assert_eq!(changes(Loss::None, &fast), [""]);
        assert_eq!(changes(Loss::Second, &fast), ["", "durability=interval:1s"]);
        assert_eq!(changes(Loss::Any, &fast), ["", "storage=memory"]);
    }

    #[test]
    fn lowest_sufficient_core_count_reaches_the_final() {
        for ([one, two, eight], expected) in [
            ([0.3, 0.6, 1.07], &[""][..]),
            ([0.3, 0.6, 1.5], &["", "cores=8"]),
            ([0.6, 0.98, 1.0], &["", "cores=2"]),
            ([1.28, 1.3, 1.0], &["", "cores=1"]),
        ] {
            let ratios = [("cores=1", one, 1.0), ("cores=2", two, 1.0), ("cores=8", eight, 1.0)];
            assert_eq!(changes(Loss::None, &ratios), expected, "{ratios:?}");
        }
    }

    #[test]
    fn only_significant_gains_reach_the_final() {
        let ratios = [
            ("cores=2", 1.3, 1.0),
            ("cores=1", 1.2, 1.0),
            ("sync=dsync", 1.02, 1.0),
            ("idle=poll", 1.0, 0.5),
            ("storage=lsm", 0.6, 0.5),
            ("pipeline=16", 9.0, 1.0),
        ];
        assert_eq!(changes(Loss::None, &ratios), ["", "cores=2", "cores=2 idle=poll"]);
    }
}
