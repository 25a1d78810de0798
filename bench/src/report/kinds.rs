//! The report type of each command.

use serde::Serialize;

use super::html::Page;
use super::{LoopKind, Report, RunMetrics, Setup, pages};
use crate::cluster::effects::FaultEffect;
use crate::cluster::{ClusterRun, InjectedFault};
use crate::drivers::Preparation;
use crate::options::{ClusterOptions, mask_argument_passwords};
use crate::rounds::knee::Bound;
use crate::rounds::{Row, rate_ratio};
use crate::server::Bindings;
use crate::statistics::{Estimate, Ratio};
use crate::summary::{Metric, Summary};
use crate::sweep::SweepParam;
use crate::threshold::Basis;
use crate::tune::{IdleMachine, Loss, Trial};

/// The report of `run`.
#[derive(Clone, Debug, Serialize)]
pub struct RunReport {
    /// The experimental setup.
    #[serde(flatten)]
    pub setup: Setup,
    /// The reason why the benchmark stopped early, if it did.
    pub abort_reason: Option<String>,
    /// The target and all its rounds.
    #[serde(flatten)]
    pub row: Row,
    /// The run with the median throughput, or the last run if that is partial.
    pub metrics: RunMetrics,
}

impl RunReport {
    /// Builds the report. `row` must have at least one run.
    pub(crate) fn new(setup: Setup, row: Row, abort_reason: Option<String>) -> Self {
        let last = row.runs.last().filter(|it| it.abort_reason.is_some());
        let metrics =
            last.or_else(|| median_run(&row.runs)).expect("the row has at least one run").clone();
        Self { setup, abort_reason, row, metrics }
    }
}

/// Returns the run with the median throughput. For an even count, returns the lower of the middle
/// two.
pub(super) fn median_run(runs: &[RunMetrics]) -> Option<&RunMetrics> {
    let mut sorted: Vec<&RunMetrics> = runs.iter().collect();
    let rate = |run| Metric::Rate.value_in(run).unwrap_or(0.0);
    sorted.sort_by(|a, b| rate(a).total_cmp(&rate(b)));
    sorted.get(runs.len().checked_sub(1)? / 2).copied()
}

/// The report of `compare`.
#[derive(Clone, Debug, Serialize)]
pub struct CompareReport {
    /// The experimental setup.
    #[serde(flatten)]
    pub setup: Setup,
    /// The runs and their summary.
    pub comparison: Comparison,
}

/// The results of two targets measured in interleaved runs.
#[derive(Clone, Debug, Serialize)]
pub struct Comparison {
    /// The reason why the comparison stopped early, if it did. The last pair may then be
    /// incomplete.
    pub abort_reason: Option<String>,
    /// The first target.
    pub a: Row,
    /// The second target.
    pub b: Row,
    /// The paired ratios A/B. The confidence intervals hold jointly for all metrics.
    pub ratios: Summary<Ratio>,
}

impl Comparison {
    pub(crate) fn new(a: Row, b: Row, abort_reason: Option<String>) -> Self {
        let ratios = Summary::ratios(&a.rounds, &b.rounds, Metric::ALL.len());
        Self { abort_reason, a, b, ratios }
    }
}

/// The report of `compare` for two saved reports.
#[derive(Clone, Debug, Serialize)]
pub struct BaselineReport {
    /// [`super::SCHEMA`].
    pub schema: &'static str,
    /// The command line.
    pub command: String,
    /// The names of the new and the old file.
    pub names: [String; 2],
    /// The mean results of the new and the old report.
    pub means: [Summary<Estimate>; 2],
    /// The ratios new/old.
    pub ratios: Summary<Ratio>,
    /// The conditions that differ between the reports, such as `workload`.
    pub changes: Vec<String>,
}

/// The report of `sweep`, `capacity`, or a `compare` of saturation points.
#[derive(Clone, Debug, Serialize)]
pub struct SweepReport {
    /// The experimental setup.
    #[serde(flatten)]
    pub setup: Setup,
    /// The parameters that were swept.
    pub params: Vec<SweepParam>,
    /// The latency bound, if one was given.
    pub bound: Option<Bound>,
    /// The reason why the benchmark stopped early, if it did.
    pub abort_reason: Option<String>,
    /// One row per point of the sweep, or per target.
    pub rows: Vec<Row>,
    /// The indexes of the best rows, which do not differ significantly, ordered by CPU cost.
    pub best: Vec<usize>,
}

impl SweepReport {
    /// Returns the latency bound if the report is of saturation point searches.
    pub(super) fn knee_bound(&self) -> Option<Bound> {
        // The rate varies either in a search or as a swept parameter.
        let load = &self.setup.load;
        let rate_varies = load.pace == LoopKind::Open && load.offered_rate.is_none();
        let sweeps_rate = self.params.iter().any(|it| it.name == "rate");
        if rate_varies && !sweeps_rate { self.bound } else { None }
    }

    /// Returns true if the rows are the points of a sweep, and false if they are separate targets.
    pub(super) fn is_sweep(&self) -> bool {
        !self.params.is_empty()
    }

    fn unmet_bound_message(&self) -> Option<String> {
        self.bound.map(|bound| format!("no rate could be sustained within a {bound}"))
    }
}

/// The report of `tune`.
#[derive(Clone, Debug, Serialize)]
pub struct TuneReport {
    /// The saturation points of the finalists, followed by those of the competitors. Only finalists
    /// can be among the best.
    #[serde(flatten)]
    pub finals: SweepReport,
    /// The number of finalists. If there are several, the last one is a control with the defaults.
    pub finalist_count: usize,
    /// The winner's options, or `None` if no finalist meets the latency bound at any rate.
    pub chosen: Option<Bindings>,
    /// Each option that was tried.
    pub trials: Vec<Trial>,
    /// The acceptable data loss on power failure.
    pub loss: Loss,
    /// The required throughput in requests per second.
    pub required_rate: Option<f64>,
    /// Measurements of the idle machine.
    pub idle_machine: IdleMachine,
    /// The load generator's throughput against a no-op server.
    pub generator_rate: Option<f64>,
    /// The number of CPUs reserved for the server. Further cores share the load generator's CPUs.
    pub server_cpu_count: usize,
    /// The core count of the defaults, with which the trials are compared.
    pub default_core_count: usize,
}

impl TuneReport {
    /// Formats the chosen options and their supporting results as a fragment of `node.toml`.
    pub fn to_toml(&self) -> Option<String> {
        pages::tune::toml(self)
    }
}

/// The report of `cluster`.
#[derive(Clone, Debug, Serialize)]
pub struct ClusterReport {
    /// The experimental setup.
    #[serde(flatten)]
    pub setup: Setup,
    /// Number of nodes.
    pub nodes: u8,
    /// The replication factor.
    pub replicas: u8,
    /// The consistency level, if the option was given.
    pub consistency: Option<String>,
    /// Additional options passed to all nodes.
    pub node_options: Vec<String>,
    /// The replication and durability settings that the nodes reported, as text.
    pub configuration: String,
    /// The nodes' addresses.
    pub target: String,
    /// The results of loading the keys.
    pub preparation: Preparation,
    /// The measurement.
    pub metrics: RunMetrics,
    /// The injected faults.
    pub events: Vec<InjectedFault>,
    /// The effects of the faults on the load.
    pub effects: Vec<FaultEffect>,
    /// The same run with `--versus`.
    pub versus: Option<SentinelRun>,
}

/// The results of Valkey or Redis with Sentinel.
#[derive(Clone, Debug, Serialize)]
pub struct SentinelRun {
    /// The display name, with the server's version.
    pub name: String,
    /// The replication and durability settings that the servers reported, as text.
    pub configuration: String,
    /// The measurement.
    pub metrics: RunMetrics,
    /// The effects of the faults on the load.
    pub effects: Vec<FaultEffect>,
}

impl ClusterReport {
    pub(crate) fn new(
        setup: Setup,
        options: &ClusterOptions,
        run: ClusterRun,
        versus: Option<ClusterRun>,
    ) -> Self {
        let offered_rate = options.measure.rate;
        Self {
            setup,
            nodes: options.nodes,
            replicas: options.replica_count(),
            consistency: options.consistency.clone(),
            node_options: mask_argument_passwords(&options.node_arguments()),
            configuration: run.configuration,
            target: run.target.to_string(),
            preparation: run.preparation,
            metrics: RunMetrics { offered_rate, ..RunMetrics::new(&run.measurement) },
            events: run.events,
            effects: run.effects,
            versus: versus.map(|run| SentinelRun {
                name: format!(
                    "{} with Sentinel",
                    run.preparation.program.as_deref().unwrap_or("The server")
                ),
                configuration: run.configuration,
                metrics: RunMetrics { offered_rate, ..RunMetrics::new(&run.measurement) },
                effects: run.effects,
            }),
        }
    }
}

fn runs_by_name<'a>(rows: impl IntoIterator<Item = &'a Row>) -> Vec<(&'a str, &'a [RunMetrics])> {
    rows.into_iter().map(|it| (it.name.as_str(), &it.runs[..])).collect()
}

fn too_many_errors<'a>(setup: &Setup, rows: impl IntoIterator<Item = &'a Row>) -> Option<String> {
    rows.into_iter().flat_map(|it| &it.runs).find_map(|run| setup.load.failure_of(run))
}

fn estimates(ratios: &Summary<Ratio>) -> Summary<Estimate> {
    Summary::from_fn(|metric| Some(ratios.get(metric)?.estimate))
}

impl Report for RunReport {
    fn page(&self) -> Page {
        pages::run::page(self)
    }

    fn runs(&self) -> Vec<(&str, &[RunMetrics])> {
        runs_by_name([&self.row])
    }

    fn failure(&self) -> Option<String> {
        self.abort_reason.clone().or_else(|| too_many_errors(&self.setup, [&self.row]))
    }

    fn threshold_metrics(&self, _: Basis) -> Summary<Estimate> {
        self.row.means
    }
}

impl Report for CompareReport {
    fn page(&self) -> Page {
        pages::compare::page(self)
    }

    fn runs(&self) -> Vec<(&str, &[RunMetrics])> {
        runs_by_name([&self.comparison.a, &self.comparison.b])
    }

    fn failure(&self) -> Option<String> {
        let Comparison { abort_reason, a, b, .. } = &self.comparison;
        abort_reason.clone().or_else(|| too_many_errors(&self.setup, [a, b]))
    }

    fn threshold_metrics(&self, _: Basis) -> Summary<Estimate> {
        estimates(&self.comparison.ratios)
    }
}

impl Report for BaselineReport {
    fn page(&self) -> Page {
        pages::compare::baseline_page(self)
    }

    fn runs(&self) -> Vec<(&str, &[RunMetrics])> {
        Vec::new()
    }

    fn failure(&self) -> Option<String> {
        None
    }

    fn threshold_metrics(&self, _: Basis) -> Summary<Estimate> {
        estimates(&self.ratios)
    }
}

impl Report for SweepReport {
    fn page(&self) -> Page {
        pages::sweep::page(self)
    }

    fn runs(&self) -> Vec<(&str, &[RunMetrics])> {
        runs_by_name(&self.rows)
    }

    fn failure(&self) -> Option<String> {
        // A sweep tolerates a bad point, but every named target must be measured within the bound.
        let required: &[Row] = if self.is_sweep() { &[] } else { &self.rows };
        let skipped = required.iter().find_map(|it| it.skip_reason.clone());
        // A search overloads the target deliberately.
        let is_search = self.knee_bound().is_some();
        let errors = if is_search { None } else { too_many_errors(&self.setup, &self.rows) };
        let misses_bound =
            self.best.is_empty() || required.iter().any(|it| !it.is_eligible(self.bound));
        let unmet_bound = if misses_bound { self.unmet_bound_message() } else { None };
        let no_point = (self.is_sweep() && self.best.is_empty())
            .then(|| "no point of the sweep ran without errors".to_owned());
        self.abort_reason.clone().or(skipped).or(errors).or(unmet_bound).or(no_point)
    }

    fn threshold_metrics(&self, basis: Basis) -> Summary<Estimate> {
        if basis == Basis::Ratio {
            // Compare only throughput: the other metrics were measured at different rates.
            let is_exact =
                |row: &Row| row.means_if_complete().rate.is_some() && !row.is_lower_bound();
            let are_exact = self.rows.iter().all(is_exact);
            let ratio = if are_exact { rate_ratio(&self.rows, 0, 1) } else { None };
            return Summary { rate: ratio.map(|it| it.estimate), ..Summary::default() };
        }
        let index = if self.is_sweep() { self.best.first() } else { Some(&0) };
        index.map(|it| self.rows[*it].results()).unwrap_or_default()
    }
}

impl Report for TuneReport {
    fn page(&self) -> Page {
        pages::tune::page(self)
    }

    fn runs(&self) -> Vec<(&str, &[RunMetrics])> {
        runs_by_name(self.trials.iter().map(|it| &it.row).chain(&self.finals.rows))
    }

    fn failure(&self) -> Option<String> {
        let unmet_bound =
            if self.chosen.is_none() { self.finals.unmet_bound_message() } else { None };
        let winner = self.finals.best.first().map(|&index| &self.finals.rows[index]);
        let sustained = winner.filter(|it| !it.is_lower_bound()).and_then(Row::sustained);
        let shortfall = (self.required_rate.zip(sustained))
            .filter(|(required, sustained)| sustained.offered < *required)
            .map(|_| "the best options do not sustain --required-rate".to_owned());
        self.finals.abort_reason.clone().or(unmet_bound).or(shortfall)
    }

    fn threshold_metrics(&self, _: Basis) -> Summary<Estimate> {
        let SweepReport { best, rows, .. } = &self.finals;
        best.first().map(|&winner| rows[winner].results()).unwrap_or_default()
    }
}

impl Report for ClusterReport {
    fn page(&self) -> Page {
        pages::cluster::page(self)
    }

    fn runs(&self) -> Vec<(&str, &[RunMetrics])> {
        let versus = self.versus.iter().map(|it| (&it.name, &it.metrics));
        let runs = [(&self.target, &self.metrics)].into_iter().chain(versus);
        runs.map(|(name, run)| (name.as_str(), std::slice::from_ref(run))).collect()
    }

    fn failure(&self) -> Option<String> {
        let (run, share) = (&self.metrics, self.setup.load.errors_max);
        let errors = || run.too_many_errors(share).or_else(|| run.too_many_unsent(share));
        let versus = || self.versus.as_ref()?.metrics.abort_reason.clone();
        self.metrics.abort_reason.clone().or_else(versus).or_else(errors)
    }

    /// The losses of the system in `--versus` are a result, like its errors.
    fn lost_jobs(&self) -> usize {
        self.metrics.lost_jobs()
    }

    fn threshold_metrics(&self, _: Basis) -> Summary<Estimate> {
        Summary::from_fn(|metric| metric.value_in(&self.metrics).map(Estimate::single))
    }
}
