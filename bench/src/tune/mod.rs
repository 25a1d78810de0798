//! The `tune` command: finds the best options of a node or an embedded engine for a workload on
//! this machine.
//!
//! 1. Measure the idle machine, divide its CPUs between the server and the load generator, and
//!    measure the generator's own limit against `respond`.
//! 2. Compare one option at a time with the defaults, in closed loops. A trial whose outcome is
//!    settled gets no further rounds.
//! 3. Search for the saturation points of the finalists and the competitors in interleaved rounds.
//! 4. Confirm the throughput of each with a longer run. The defaults take part twice, and stay unless a
//!    finalist is faster or cheaper by more than those two differ.
//!
//! The trials only nominate finalists, so their confidence intervals are not corrected for multiple
//! comparisons. A value that won by chance loses in the final.

mod budget;
mod choice;
mod machine;

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use self::budget::{Budgeted, EXHAUSTED, until_exhausted};
use self::choice::CpuCounts;
pub(crate) use self::choice::sufficient_cache;
pub use self::choice::{Loss, Role, Trial};
pub use self::machine::IdleMachine;
use crate::cluster::nodes::find_binary;
use crate::options::{
    CpuList, EngineSetting, MeasureOptions, ServerOptions, TargetName, TuneMode, TuneOptions,
};
use crate::report::{RunMetrics, Setup, SweepReport, TuneReport, facts};
use crate::rounds::knee::Bound;
use crate::rounds::{Measure, Procedure, Row, complete_curves, confirm_rates, run_round};
use crate::server::{Bindings, CommandTemplate, Deployment, TargetTemplate};
use crate::summary::Summary;
use crate::sweep::param;
use crate::testbed::{Contender, Testbed};
use crate::{error_text, interrupt};

/// The number of rounds per phase that the budget is planned for.
const ROUND_COUNT_MIN: usize = 3;

/// The expected number of finalists, and the time that each takes, in runs: for a search, and for
/// its latency curve and confirmation.
const FINALIST_COUNT: usize = 3;
const SEARCH_RUN_COUNT: usize = 7;
const CONFIRMATION_RUN_COUNT: usize = 15;

/// The fractions of the time budget at which the phases end. The last part is for stopping the
/// servers and writing the report.
const TRIALS_SHARE: f64 = 0.45;
const SEARCHES_SHARE: f64 = 0.75;
const CURVES_SHARE: f64 = 0.8;
const CONFIRMATION_SHARE: f64 = 0.97;

/// Executes the `tune` command.
pub(crate) fn run(options: &TuneOptions, command_line: String) -> Result<TuneReport, String> {
    let tuner = Tuner::new(options)?;
    let deadline = tuner.deadline(CONFIRMATION_SHARE);
    interrupt::with_deadline(deadline, EXHAUSTED, || tune(&tuner, command_line))
}

fn tune(tuner: &Tuner<'_>, command_line: String) -> Result<TuneReport, String> {
    let (options, bound) = (tuner.options, tuner.bound());
    let directory = options.server.base_dir();
    let idle_machine = IdleMachine::measure(&directory)
        .map_err(|error| format!("cannot write to {}: {error}", directory.display()))?;
    let mut setup = Setup::from_options(command_line, &tuner.measure, &[tuner.target()])?;
    setup.load.mark_rate_swept();
    let generator_rate = tuner.generator_rate()?;
    // Start each competitor once, so that a bad command fails before minutes have been spent.
    for competitor in tuner.competitors(0) {
        tuner.measure_alone(competitor)?;
    }

    let mut defaults = choice::defaults(options.mode, tuner.cpus.reserved);
    defaults.extend(fixed_options(&tuner.measure));
    if defaults["cores"].parse::<usize>().is_err() {
        return Err("`tune` needs a number for the option `cores`".to_owned());
    }
    let trials = tuner.run_trials(&defaults)?;
    let mut finalists = choice::finalists(&defaults, &trials);
    finalists.extend((finalists.len() > 1).then(|| defaults.clone()));

    let mut testbed = Testbed::new(&tuner.server);
    let mut rows = Vec::new();
    for (group, finalist) in finalists.iter().enumerate() {
        let mut contender = tuner.contender(&defaults, finalist, group)?;
        if group > 0 && *finalist == defaults {
            contender.name = Some("GridKV (defaults, control)".to_owned());
        }
        rows.push(Row::new(testbed.add(contender)?));
    }
    for competitor in tuner.competitors(finalists.len()) {
        rows.push(Row::new(testbed.add(competitor)?));
    }
    let abort_reason = tuner.run_finals(testbed, &mut rows).err().or_else(|| {
        let mut all = trials.iter().map(|it| &it.row).chain(&rows);
        all.any(is_cut_short).then(|| EXHAUSTED.to_owned())
    });
    let best = Vec::from_iter(choice::winner(&rows[..finalists.len()], Some(bound)));
    let finals =
        SweepReport { setup, params: Vec::new(), bound: Some(bound), abort_reason, best, rows };
    Ok(TuneReport {
        idle_machine,
        loss: options.loss,
        required_rate: options.required_rate,
        generator_rate,
        server_cpu_count: tuner.cpus.reserved,
        default_core_count: choice::core_count(&defaults),
        trials,
        finalist_count: finalists.len(),
        chosen: finals.best.first().map(|&winner| finalists[winner].clone()),
        finals,
    })
}

/// Returns the options of `--engine`. They replace the defaults, and are not tuned.
fn fixed_options(measure: &MeasureOptions) -> Bindings {
    let settings = measure.engine.settings.iter();
    settings.map(|it| (it.name.replace('-', "_"), it.value.clone())).collect()
}

fn planned_trials(options: &TuneOptions, cpus: CpuCounts, measure: &MeasureOptions) -> Vec<Trial> {
    let mut trials = choice::trials(options.mode, cpus, measure, options.loss);
    if let Some(size) = options.data_size {
        let info = rustix::system::sysinfo();
        let memory_bytes = info.totalram.saturating_mul(info.mem_unit.into());
        trials.extend(choice::cache_trials(size.as_u64(), memory_bytes / 2));
    }
    let fixed = fixed_options(measure);
    trials.retain(|trial| !fixed.contains_key(trial.option));
    trials
}

/// Returns true if the budget ended before the row had one complete round.
pub(crate) fn is_cut_short(row: &Row) -> bool {
    row.rounds.is_empty() && row.skip_reason.as_deref().is_none_or(|it| it == EXHAUSTED)
}

/// The tuning options, with the CPUs divided between server and load generator.
struct Tuner<'a> {
    options: &'a TuneOptions,
    server: ServerOptions,
    measure: MeasureOptions,
    cpus: CpuCounts,
    procedure: Procedure,
    started_at: Instant,
}

impl<'a> Tuner<'a> {
    fn new(options: &'a TuneOptions) -> Result<Self, String> {
        let (started_at, procedure) = (Instant::now(), options.search.procedure()?);
        let mut server = options.server.clone();
        let mut measure = MeasureOptions { load: true, ..options.measure.clone() };
        if !measure.agents.is_empty() {
            return Err("the servers of `tune` listen on loopback only: omit --agent".to_owned());
        }
        if let Some(size) = options.data_size {
            let workload = measure.workload.workload()?;
            let key_bytes = workload.payload_bytes() / workload.key_count as f64;
            measure.workload.keys = ((size.as_u64() as f64 / key_bytes) as u64).clamp(1, 1 << 48);
        }
        let allowed = machine::allowed_cpus();
        let other_cpus =
            |taken: &CpuList| Some(&allowed - &taken.0).filter(|it| !it.is_empty()).map(CpuList);
        // A request costs the load generator about as much CPU time as the server.
        let half = CpuList(allowed.iter().copied().take(allowed.len().div_ceil(2)).collect());
        let unused_by_clients = measure.client_cpus.as_ref().and_then(other_cpus);
        let server_cpus = server.server_cpus.take().or(unused_by_clients).unwrap_or(half);
        if options.mode == TuneMode::Server {
            measure.client_cpus = measure.client_cpus.or_else(|| other_cpus(&server_cpus));
            // One thread is the default of `--threads`; use all CPUs of the load generator instead.
            if measure.threads == 1 {
                let client_cpu_count = measure.client_cpus.as_ref().map_or(1, |it| it.0.len());
                measure.threads = client_cpu_count.min(measure.connections);
            }
        }
        let reserved = server_cpus.0.len();
        // A node uses all CPUs by default, so that count is tried unless the user has divided them.
        let is_divided =
            options.server.server_cpus.is_some() || options.measure.client_cpus.is_some();
        let may_share = options.mode == TuneMode::Server && !is_divided;
        let cpus = CpuCounts { reserved, total: if may_share { allowed.len() } else { reserved } };
        server.server_cpus = Some(server_cpus);
        let trial_count = planned_trials(options, cpus, &measure).len();
        let final_run_count = ROUND_COUNT_MIN * SEARCH_RUN_COUNT + CONFIRMATION_RUN_COUNT;
        let run_count = (trial_count + 1) * ROUND_COUNT_MIN
            + (FINALIST_COUNT + options.competitors.len()) * final_run_count;
        budget::fit_runs(&mut measure, run_count, options.budget)?;
        let tuner = Self { options, server, measure, cpus, procedure, started_at };
        tuner.measure.check_search(&tuner.target())?;
        Ok(tuner)
    }

    fn bound(&self) -> Bound {
        self.procedure.bound.expect("a search has a bound")
    }

    /// Returns the time at which the fraction `share` of the budget has been used.
    fn deadline(&self, share: f64) -> Instant {
        self.started_at + self.options.budget.mul_f64(share)
    }

    /// Runs rounds until `round` breaks or runs out of time. Starts none beyond
    /// [`ROUND_COUNT_MIN`] that would miss `deadline` if it took as long as the last.
    fn run_rounds(
        &self,
        deadline: Instant,
        mut round: impl FnMut(usize) -> Result<ControlFlow<()>, String>,
    ) -> Result<(), String> {
        let mut last_duration = Duration::ZERO;
        for number in 0..self.options.rounds.into() {
            let started_at = Instant::now();
            if number >= ROUND_COUNT_MIN && started_at + last_duration > deadline {
                break;
            }
            match round(number) {
                Ok(ControlFlow::Continue(())) => last_duration = started_at.elapsed(),
                result => return until_exhausted(result.map(drop)),
            }
        }
        Ok(())
    }

    /// Searches for the saturation point of each row, and confirms its throughput.
    fn run_finals(&self, testbed: Testbed, rows: &mut [Row]) -> Result<(), String> {
        let mut testbed = Budgeted::new(testbed, &self.measure, self.deadline(SEARCHES_SHARE));
        let mut run_phases = || {
            self.run_rounds(testbed.deadline, |round| {
                // Without a first search there is no result, so it may use the time of later phases.
                testbed.deadline =
                    self.deadline(if round == 0 { CONFIRMATION_SHARE } else { SEARCHES_SHARE });
                let mut rows: Vec<&mut Row> = rows.iter_mut().collect();
                run_round(&mut testbed, &mut rows, round, self.procedure).map(ControlFlow::Continue)
            })?;
            testbed.deadline = self.deadline(CURVES_SHARE);
            until_exhausted(complete_curves(&mut testbed, rows, self.bound()))?;
            testbed.deadline = self.deadline(CONFIRMATION_SHARE);
            confirm_rates(&mut testbed, rows, self.bound())
        };
        let result = run_phases();
        rows.iter_mut().for_each(|it| it.copy_metadata(&testbed.inner));
        result
    }

    fn is_embedded(&self) -> bool {
        self.options.mode == TuneMode::Embedded
    }

    /// Returns a target of the kind that is being tuned.
    fn target(&self) -> TargetName {
        if self.is_embedded() {
            TargetName::Embedded
        } else {
            TargetName::Remote(TargetTemplate::AUTO.to_owned())
        }
    }

    fn server_contender(&self, argv: Vec<String>, group: usize) -> Contender {
        let deployment = Deployment::from_command(CommandTemplate::new(argv));
        Contender::new(deployment, group, self.measure.clone())
    }

    /// Starts a contender, measures it once and stops it.
    fn measure_alone(&self, contender: Contender) -> Result<RunMetrics, String> {
        let mut testbed = Testbed::new(&self.server);
        let index = testbed.add(contender)?;
        testbed.measure(index, None)
    }

    /// Builds a GridKV contender with `options`, named after those that differ from the defaults.
    fn contender(
        &self,
        defaults: &Bindings,
        options: &Bindings,
        group: usize,
    ) -> Result<Contender, String> {
        let mut changed = options.clone();
        changed.retain(|name, value| defaults[name] != *value);
        let name = Some(if changed.is_empty() {
            "GridKV (defaults)".to_owned()
        } else {
            format!("GridKV ({})", facts::params(&changed))
        });
        let mut settings = vec![EngineSetting::new("data", "{dir}/data")];
        settings.extend(options.iter().map(|(name, value)| EngineSetting::new(name, value)));
        if self.is_embedded() {
            let deployment = Deployment::from_target(TargetName::Embedded);
            let mut measure = self.measure.clone();
            measure.engine.settings = settings;
            return Ok(Contender { name, ..Contender::new(deployment, group, measure) });
        }
        let program = find_binary(self.options.gridkv.as_deref()).map_err(error_text)?;
        let fixed = [&program.display().to_string(), "--listen=127.0.0.1:{port}", "--admin=off"]
            .map(str::to_owned);
        let flags =
            settings.iter().map(|it| format!("--{}={}", it.name.replace('_', "-"), it.value));
        let argv = fixed.into_iter().chain(flags).collect();
        let shares_cpus = choice::core_count(options) > self.cpus.reserved;
        let server_cpus = shares_cpus.then(|| CpuList(machine::allowed_cpus()));
        Ok(Contender { name, server_cpus, ..self.server_contender(argv, group) })
    }

    /// Builds the contenders for `--versus`. A bare executable name is assumed to be Redis or
    /// Valkey, and is configured for the same durability.
    fn competitors(&self, first_group: usize) -> Vec<Contender> {
        let durability_args = match self.options.loss {
            Loss::None => "--appendonly yes --appendfsync always",
            Loss::Second => "--appendonly yes --appendfsync everysec",
            Loss::Any => "--appendonly no",
        };
        let competitor = |(command, group): (&CommandTemplate, usize)| {
            let mut argv = command.argv().to_vec();
            if argv.len() == 1 {
                let fixed =
                    ["--port", "{port}", "--bind", "127.0.0.1", "--dir", "{dir}", "--save", ""];
                argv.extend(fixed.into_iter().chain(durability_args.split(' ')).map(str::to_owned));
            }
            self.server_contender(argv, group)
        };
        self.options.competitors.iter().zip(first_group..).map(competitor).collect()
    }

    /// Measures the load generator's throughput against a no-op server.
    fn generator_rate(&self) -> Result<Option<f64>, String> {
        // The no-op server delivers no jobs.
        if self.is_embedded() || self.measure.workload.queue().is_some() {
            return Ok(None);
        }
        let current_exe = std::env::current_exe().map_err(error_text)?.display().to_string();
        let argv = [&current_exe, "respond", "--listen=127.0.0.1:{port}"].map(str::to_owned);
        let mut responder = self.server_contender(argv.into(), 0);
        responder.measure.load = false;
        Ok(self.measure_alone(responder)?.rate)
    }

    fn run_trials(&self, defaults: &Bindings) -> Result<Vec<Trial>, String> {
        let mut trials = planned_trials(self.options, self.cpus, &self.measure);
        let mut testbed = Testbed::new(&self.server);
        let default_contender = self.contender(defaults, defaults, 0)?;
        let mut baseline = Row::new(testbed.add(default_contender.clone())?);
        for (trial, group) in trials.iter_mut().zip(1..) {
            let mut contender = if trial.role == Role::Advice {
                // Only the load differs, so this trial shares the server of the baseline.
                let mut contender = default_contender.clone();
                param::apply(trial.option, &trial.value, &mut contender.measure)?;
                contender
            } else {
                let mut options = defaults.clone();
                options.insert(trial.option.to_owned(), trial.value.clone());
                self.contender(defaults, &options, group)?
            };
            contender.name = Some(format!("{}={}", trial.option, trial.value));
            trial.row = Row::new(testbed.add(contender)?);
        }
        let mut testbed = Budgeted::new(testbed, &self.measure, self.deadline(TRIALS_SHARE));
        self.run_rounds(testbed.deadline, |round| {
            let undecided =
                trials.iter_mut().filter(|it| round < ROUND_COUNT_MIN || it.is_undecided());
            let mut rows: Vec<&mut Row> = undecided.map(|it| &mut it.row).collect();
            // Run the baseline in the middle, so that it is close in time to every trial. The first
            // round may be the only one, and no trial has a result without the baseline.
            rows.insert(if round == 0 { 0 } else { rows.len() / 2 }, &mut baseline);
            // Alternate the direction, so that drift of the machine favors no trial.
            if round % 2 == 1 {
                rows.reverse();
            }
            let result = run_round(&mut testbed, &mut rows, 0, Procedure::default());
            if let Some(reason) = &baseline.skip_reason {
                return Err(reason.clone());
            }
            for trial in &mut trials {
                trial.ratios = Summary::ratios(&trial.row.rounds, &baseline.rounds, 1);
            }
            result?;
            let is_settled = round >= ROUND_COUNT_MIN && !trials.iter().any(Trial::is_undecided);
            Ok(if is_settled { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        trials.iter_mut().for_each(|it| it.row.copy_metadata(&testbed.inner));
        Ok(trials)
    }
}
