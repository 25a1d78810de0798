//! Selects the options to try and the finalists for the saturation point search. Performs no I/O.

use std::collections::BTreeSet;

use clap::ValueEnum;
use serde::Serialize;

use crate::options::{MeasureOptions, Routing, TuneMode};
use crate::rounds::knee::Bound;
use crate::rounds::{Row, best_rows};
use crate::server::Bindings;
use crate::statistics::{Ratio, Verdict};
use crate::summary::{Metric, Summary};

/// A core count or a cache is sufficient if it reaches this fraction of the highest throughput.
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
    /// Lacks features of the default, such as snapshots, so it is only measured.
    Limited,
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
        ("cache", "auto"),
        ("cores", &*cores),
        ("durability", "commit"),
        ("idle", "auto"),
        ("shards", if mode == TuneMode::Embedded { "cores" } else { "auto" }),
        ("storage", "file"),
        ("sync", "auto"),
    ];
    if mode == TuneMode::Embedded {
        options.extend([("pinned", "false"), ("shared_reads", "true")]);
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
        Trial::new("storage", "lsm", Role::Limited),
        Trial::new("storage", "memory", role_given_loss(Loss::Any)),
        Trial::new("durability", "interval:1s", role_given_loss(Loss::Second)),
        Trial::new("durability", "none", role_given_loss(Loss::Any)),
    ]);
    match mode {
        TuneMode::Embedded => trials.extend([
            Trial::new("pinned", "true", Role::Candidate),
            Trial::new("shared_reads", "false", Role::Candidate),
        ]),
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

/// Returns the trials of caches from an eighth of the data to all of it with its overhead, up to `bytes_max`.
pub(super) fn cache_trials(data_bytes: u64, bytes_max: u64) -> Vec<Trial> {
    let bytes =
        [1, 2, 4, 16].map(|eighths| (data_bytes / 8).saturating_mul(eighths).min(bytes_max));
    let mebibytes: BTreeSet<u64> = bytes.iter().map(|it| (it >> 20).max(1)).collect();
    mebibytes
        .into_iter()
        .map(|it| Trial::new("cache", format!("{it}MiB"), Role::Candidate))
        .collect()
}

/// Returns the smallest cache whose throughput is close to the highest of all caches.
pub(crate) fn sufficient_cache(trials: &[Trial]) -> Option<&str> {
    let caches = trials.iter().filter(|it| it.option == "cache" && it.row.is_eligible(None));
    let results =
        || caches.clone().filter_map(|it| Some((&*it.value, it.ratios.rate?.estimate.mean)));
    let highest = results().map(|it| it.1).fold(1.0, f64::max);
    results().find(|it| it.1 >= highest * SUFFICIENT_SHARE).map(|it| it.0)
}

/// Returns the index of the chosen row. The first row has the defaults, and so has the last, as a control. Another
/// row is chosen only if its whole confidence interval lies beyond the difference between those two.
pub(super) fn winner(rows: &[Row], bound: Option<Bound>) -> Option<usize> {
    let (finalists, control) = rows.split_at(rows.len().saturating_sub(1).max(1));
    let best = best_rows(finalists, bound);
    let is_usable = |row: &Row| row.is_eligible(bound);
    if !is_usable(&rows[0]) {
        return control
            .iter()
            .any(is_usable)
            .then_some(finalists.len())
            .or_else(|| best.first().copied());
    }
    let estimate = |row: &Row, metric| {
        Some(
            Summary::ratios(&row.rounds, &rows[0].rounds, finalists.len() - 1)
                .get(metric)?
                .estimate,
        )
    };
    let noise = |metric| estimate(control.first()?, metric).map(|it| it.mean.max(1.0 / it.mean));
    let is_faster =
        |row: &Row| Some(estimate(row, Metric::Rate)?.interval_low? > noise(Metric::Rate)?);
    let is_cheaper = |row: &Row| {
        let is_as_fast = estimate(row, Metric::Rate)?.mean >= SUFFICIENT_SHARE;
        Some(is_as_fast && estimate(row, Metric::Cpu)?.interval_high? < 1.0 / noise(Metric::Cpu)?)
    };
    let wins = |index: &usize| {
        *index > 0 && [is_faster(&rows[*index]), is_cheaper(&rows[*index])].contains(&Some(true))
    };
    Some(best.into_iter().find(wins).unwrap_or(0))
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
            options.extend(
                ["cache", "durability", "sync"].map(|it| (it.to_owned(), defaults[it].clone())),
            );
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
    fn defaults_stay_unless_another_choice_clearly_wins() {
        let row = |rates: [f64; 3], cpu_us| {
            let round = |rate: f64| Summary {
                rate: Some(rate),
                server_cpu_us_per_request: Some(cpu_us * rate.powf(0.01)),
                ..Summary::default()
            };
            let rounds = rates.map(round).to_vec();
            Row { means: Summary::means(&rounds), rounds, ..Row::default() }
        };
        for (rates, cpu_us, control, expected) in [
            ([130.0, 131.0, 132.0], 5.0, 102.0, 1),
            ([130.0, 131.0, 132.0], 5.0, 70.0, 0),
            ([60.0, 150.0, 900.0], 5.0, 102.0, 0),
            ([99.0, 101.0, 100.0], 3.0, 102.0, 1),
            ([99.0, 101.0, 100.0], 4.999, 102.0, 0),
        ] {
            let rows = [row([100.0; 3], 5.0), row(rates, cpu_us), row([control; 3], 5.0)];
            assert_eq!(winner(&rows, None), Some(expected), "{rates:?} {cpu_us} {control}");
            assert_eq!(winner(&rows[..1], None), Some(0));
        }
    }

    #[test]
    fn smallest_sufficient_cache_is_named() {
        let mut trials = cache_trials(8 << 30, 6 << 30);
        assert!(trials.iter().map(|it| &it.value).eq(["1024MiB", "2048MiB", "4096MiB", "6144MiB"]));
        for (trial, ratio) in trials.iter_mut().zip([0.5, 1.0, 1.96, 2.0]) {
            trial.ratios.rate = Ratio::paired([(ratio, 1.0); 2], 1);
            trial.row.means.rate = Some(Estimate::single(ratio));
        }
        assert_eq!(sufficient_cache(&trials), Some("4096MiB"));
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
