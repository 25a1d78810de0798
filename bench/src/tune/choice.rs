//! Selects the options to try and the finalists for the saturation point search. Performs no I/O.

use clap::ValueEnum;
use serde::Serialize;

use crate::options::TuneMode;
use crate::rounds::Row;
use crate::server::Bindings;
use crate::statistics::{Ratio, Verdict};
use crate::summary::{Metric, Summary};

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
        ("shards", "cores"),
        ("storage", "file"),
        ("sync", "auto"),
    ];
    if mode == TuneMode::Embedded {
        options.extend([("pinned", "true"), ("shared_reads", "64MiB")]);
    }
    options.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns the trials for a server with `cpu_count` CPUs, or for an embedded engine. `connections`
/// is the load's connection count.
pub(super) fn trials(
    mode: TuneMode,
    cpu_count: usize,
    connections: usize,
    loss: Loss,
) -> Vec<Trial> {
    let defaults = defaults(mode, cpu_count);
    let cores: usize = defaults["cores"].parse().expect("the default core count is a number");
    let role_given_loss =
        |possible_loss| if loss >= possible_loss { Role::Candidate } else { Role::Unsafe };
    let powers_of_two = (0..).map(|it| 1_usize << it).take_while(|it| *it < cpu_count);
    let mut trials: Vec<Trial> =
        powers_of_two.map(|it| Trial::new("cores", it, Role::Candidate)).collect();
    trials.extend([
        Trial::new("cores", cpu_count, Role::Candidate),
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
        TuneMode::Embedded => trials.push(Trial::new("shared_reads", "off", Role::Candidate)),
        TuneMode::Server => trials.extend([
            Trial::new("connections", connections.div_ceil(4), Role::Advice),
            Trial::new("connections", connections * 4, Role::Advice),
            Trial::new("pipeline", 4, Role::Advice),
            Trial::new("pipeline", 16, Role::Advice),
        ]),
    }
    trials.retain(|trial| defaults.get(trial.option) != Some(&trial.value));
    trials
}

/// Returns up to three distinct configurations: the defaults; the fastest or cheapest value of each
/// option; and the same plus the values that reduce latency.
pub(super) fn finalists(defaults: &Bindings, trials: &[Trial]) -> Vec<Bindings> {
    let rate = |trial: &Trial| trial.ratios.rate.map_or(0.0, |it| it.estimate.mean);
    let mut finalists = vec![defaults.clone()];
    for metrics in [&[Metric::Cpu][..], &[Metric::Cpu, Metric::P99]] {
        let mut better: Vec<&Trial> =
            trials.iter().filter(|it| metrics.iter().any(|metric| it.is_better(*metric))).collect();
        // The fastest value of an option is inserted last, so it wins.
        better.sort_by(|a, b| rate(a).total_cmp(&rate(b)));
        let mut options = defaults.clone();
        options.extend(better.iter().map(|it| (it.option.to_owned(), it.value.clone())));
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
    /// Unlisted trials have ratios of 1.
    fn changes(loss: Loss, ratios: &[(&str, f64, f64)]) -> Vec<String> {
        let defaults = defaults(TuneMode::Server, 4);
        let mut trials = trials(TuneMode::Server, 4, 50, loss);
        for trial in &mut trials {
            let found =
                ratios.iter().find(|it| it.0 == format!("{}={}", trial.option, trial.value));
            let (_, rate, p99) = found.copied().unwrap_or(("", 1.0, 1.0));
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
