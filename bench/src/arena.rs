//! Measures several benchmark subjects (contenders), one at a time, on one machine.
//!
//! # Invariants
//!
//! - While one contender is measured, the servers started for the others are suspended and their
//!   embedded engines are closed. CPU time that external servers use during the measurement is
//!   reported with it.
//! - A server is started and loaded with keys on first use. It is kept for later rounds as long as
//!   the size and count limits allow.

use std::time::Instant;

use crate::drivers::{self, Preparation};
use crate::options::{MeasureOptions, ServerOptions, TargetName};
use crate::proc::ServerProcess;
use crate::report::{Rival, RunMetrics};
use crate::server::{Running, Side, Values};
use crate::sweep::knob;
use crate::workload::Workload;
use crate::{interrupt, live, text};

/// Limits on the servers kept between rounds: the total size of their keys and values, and their
/// number.
const PAYLOAD_BYTES_MAX: f64 = (2_u64 << 30) as f64;
const SERVER_COUNT_MAX: usize = 16;

/// An idle contender's server is reported if it uses more than this fraction of a CPU during a
/// measurement.
const RIVAL_CPUS_MAX: f64 = 0.1;

/// A target and the load to apply to it.
#[derive(Clone, Debug)]
pub struct Contender {
    /// The name given by the user, if any.
    pub name: Option<String>,
    /// The target and its servers.
    pub side: Side,
    /// Contenders in the same group share servers whose commands and keys are identical.
    pub group: usize,
    /// The values of the placeholders.
    pub knobs: Values,
    /// The load options.
    pub measure: MeasureOptions,
}

/// The state of a contender that has been prepared.
#[derive(Clone, Debug, Default)]
pub struct Entry {
    /// The target's address.
    pub target: String,
    /// The result of the first preparation.
    pub preparation: Preparation,
    /// The server's processes, if they were started externally.
    process: Option<ServerProcess>,
    run_count: u32,
}

/// A set of servers shared by one or more contenders.
struct Servers {
    group: usize,
    /// The knob values that appear in the server commands.
    values: Values,
    /// The workload whose keys are loaded. It is fixed for servers that the benchmark started; for
    /// external servers it is the most recent one.
    workload: Workload,
    /// The targets that have been loaded. There can be several, because a knob may be part of the
    /// address.
    loaded: Vec<TargetName>,
    is_started: bool,
    running: Running,
}

/// Manages the contenders and their servers.
pub struct Arena {
    contenders: Vec<(Contender, Workload, Option<Entry>)>,
    options: ServerOptions,
    /// Ordered from least to most recently used.
    servers: Vec<Servers>,
}

impl Arena {
    /// Creates an empty arena.
    #[must_use]
    pub fn new(options: &ServerOptions) -> Self {
        Self { contenders: Vec::new(), options: options.clone(), servers: Vec::new() }
    }

    /// Adds a contender without starting anything. Returns its index and its target.
    ///
    /// # Errors
    ///
    /// Returns a message if the options are invalid for the target.
    pub fn add(&mut self, mut contender: Contender) -> Result<(usize, TargetName), String> {
        let workload = contender.measure.workload.workload()?;
        let target =
            contender.side.layout(&contender.knobs, &self.options).map_err(text)?.target().clone();
        contender.measure.check(&target)?;
        contender.measure.engine.directory.clone_from(&self.options.dir);
        self.contenders.push((contender, workload, None));
        Ok((self.contenders.len() - 1, target))
    }

    /// Returns the contender at `index`.
    #[must_use]
    pub fn contender(&self, index: usize) -> &Contender {
        &self.contenders[index].0
    }

    /// Returns the state of a contender, or `None` if it has not been prepared yet.
    #[must_use]
    pub fn entry(&self, index: usize) -> Option<&Entry> {
        self.contenders[index].2.as_ref()
    }

    /// Returns a contender's display name: the user-supplied name, else the name that the server
    /// reports, else the executable's name. Duplicate names get a numeric suffix.
    #[must_use]
    pub fn name(&self, index: usize) -> String {
        let plain = |(contender, _, entry): &(Contender, Workload, Option<Entry>)| {
            let reported = entry.as_ref().and_then(|it| it.preparation.program.clone());
            let program = || contender.side.program().map(str::to_owned);
            let target = || contender.side.to_string();
            contender.name.clone().or(reported).or_else(program).unwrap_or_else(target)
        };
        let name = plain(&self.contenders[index]);
        let same = |all: &[_]| all.iter().filter(|it| plain(it) == name).count();
        if same(&self.contenders) == 1 {
            name.clone()
        } else {
            format!("{name} #{}", same(&self.contenders[..=index]))
        }
    }

    /// Measures a contender once. `rate` forces an open loop at that rate; otherwise the
    /// contender's options apply.
    ///
    /// # Errors
    ///
    /// Returns a message if the target cannot be started or reached. A later failure yields a
    /// partial result instead.
    pub fn measure(&mut self, index: usize, rate: Option<f64>) -> Result<RunMetrics, String> {
        let measured = interrupt::reason().map_or_else(|| self.try_measure(index, rate), Err);
        // A signal also interrupts blocking calls. Report the signal instead of their error.
        let measured = measured.map_err(|why| interrupt::reason().unwrap_or(why));
        let mut explain = |why: String| {
            let exit_report = self.servers.last_mut().and_then(|it| it.running.await_exit_report());
            let Some(exit_report) = exit_report else { return why };
            self.servers.pop();
            format!("{why}; {exit_report}")
        };
        let mut metrics = measured.map_err(&mut explain)?;
        metrics.partial = metrics.partial.or_else(interrupt::reason).map(explain);
        Ok(metrics)
    }

    fn try_measure(&mut self, index: usize, rate: Option<f64>) -> Result<RunMetrics, String> {
        let name = self.activate(index)?;
        let (contender, workload, entry) = &self.contenders[index];
        let run_number = entry.as_ref().map_or(0, |it| it.run_count);
        let workload = &Workload { run_number, ..workload.clone() };
        let servers = self.servers.last_mut().expect("the contender's servers were just resumed");
        let mut measure = contender.measure.clone();
        (measure.rate, measure.workload.run_number) = (rate.or(measure.rate), run_number);
        // An embedded engine is reopened, and therefore reloaded, for every run.
        measure.load &= workload.key_count > 0 && !servers.loaded.contains(&name);
        let mut target = drivers::open(&name, workload, &measure).map_err(text)?;
        let preparation = target.prepare().map_err(text)?;
        if measure.load && matches!(name, TargetName::Remote(_)) {
            servers.loaded.push(name.clone());
        }
        let is_started = servers.is_started;
        self.contenders[index].2.get_or_insert_with(|| Entry {
            target: name.to_string(),
            preparation,
            process: None,
            run_count: 0,
        });
        live::set_target(&self.name(index));
        let (before, begun_at) = (self.cpu_seconds(), Instant::now());
        let measurement = target.measure();
        let (after, seconds) = (self.cpu_seconds(), begun_at.elapsed().as_secs_f64());
        target.rest();
        let mut metrics = RunMetrics::new(&measurement.map_err(text)?);
        metrics.offered_rate = measure.rate;
        let own = metrics.server.as_ref().filter(|it| !is_started && !it.includes_callers);
        let own = own.map(|it| ServerProcess::of(it.process_ids.clone()));
        metrics.rival = (0..self.contenders.len()).find_map(|other| {
            let is_other = self.entry(other)?.process != own;
            let cpus_busy = (after[other]? - before[other]?) / seconds;
            (is_other && cpus_busy > RIVAL_CPUS_MAX)
                .then(|| Rival { name: self.name(other), cpus_busy })
        });
        let entry = self.contenders[index].2.as_mut().expect("it was set");
        (entry.process, entry.run_count) = (own, run_number + 1);
        Ok(metrics)
    }

    /// Returns the cumulative CPU time of each contender's server, if it is external and
    /// observable.
    fn cpu_seconds(&self) -> Vec<Option<f64>> {
        let seconds =
            |index| Some(self.entry(index)?.process.as_ref()?.cpu_time()?.total.as_secs_f64());
        (0..self.contenders.len()).map(seconds).collect()
    }

    /// Starts or resumes a contender's servers, suspends all others, and returns its target.
    fn activate(&mut self, index: usize) -> Result<TargetName, String> {
        let (Contender { side, group, knobs, .. }, workload, _) = &self.contenders[index];
        let in_commands = side.command_placeholders();
        let mut values = knobs.clone();
        values.retain(|name, _| in_commands.contains(name));
        let is_its = |it: &Servers| {
            (it.group, &it.values) == (*group, &values)
                && (!it.is_started || it.workload == *workload)
        };
        let found = self.servers.iter().position(is_its).map(|at| self.servers.remove(at));
        self.servers.iter_mut().for_each(|it| it.running.pause());
        let mut servers = if let Some(servers) = found {
            servers
        } else {
            let (started, is_started) =
                (|| self.servers.iter().filter(|it| it.is_started), side.program().is_some());
            let bytes = started().map(|it| it.workload.payload_bytes()).sum::<f64>()
                + workload.payload_bytes();
            if is_started && (bytes > PAYLOAD_BYTES_MAX || started().count() >= SERVER_COUNT_MAX) {
                // Evict the most recently used server: in round-robin order it is needed last.
                self.servers
                    .iter()
                    .rposition(|it| it.is_started)
                    .inspect(|at| drop(self.servers.remove(*at)));
            }
            let running =
                side.layout(knobs, &self.options).and_then(|it| it.start()).map_err(text)?;
            Servers {
                group: *group,
                values,
                workload: workload.clone(),
                loaded: Vec::new(),
                is_started,
                running,
            }
        };
        servers.running.resume();
        if servers.workload != *workload {
            (servers.workload, servers.loaded) = (workload.clone(), Vec::new());
        }
        let target = side.target_with(&servers.running, knobs).map_err(text)?;
        self.servers.push(servers);
        let is_placed = in_commands.contains("consistency")
            || side.target_placeholders().contains("consistency");
        Ok(match knobs.get("consistency").filter(|_| !is_placed) {
            Some(level) => knob::with_consistency(target, level),
            None => target,
        })
    }
}
