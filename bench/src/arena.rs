//! Contenders that are measured one at a time, on one machine.
//!
//! # Invariants
//!
//! - While one is measured, the servers that were started for the others stand still, and their engines are closed. The CPU
//!   time that other servers take meanwhile is reported with the measurement.
//! - A server is started, and its keys are written, when it is first needed. It is kept for later rounds while there is room.

use std::time::Instant;

use crate::options::{MeasureOptions, ServerOptions, TargetName};
use crate::proc::ServerProcess;
use crate::report::{Figures, Rival};
use crate::server::{Running, Side, Values};
use crate::sweep::knob;
use crate::target::{self, Preparation};
use crate::workload::Workload;
use crate::{interrupt, live, text};

/// Servers are kept while their keys and values have at most this many bytes together, and there are no more than this.
const PAYLOAD_BYTES_MAX: f64 = (2_u64 << 30) as f64;
const SERVER_COUNT_MAX: usize = 16;

/// A server that keeps more of a CPU busy than this, while another is measured, is named.
const RIVAL_CPUS_MAX: f64 = 0.1;

/// A target, and how it is loaded.
#[derive(Clone, Debug)]
pub struct Contender {
    /// Its name, if it has been given one.
    pub name: Option<String>,
    /// The target, and its servers.
    pub side: Side,
    /// Contenders of one group share servers, if these have the same commands and keys.
    pub group: usize,
    /// The values of placeholders.
    pub knobs: Values,
    /// The load.
    pub measure: MeasureOptions,
}

/// What is known of a contender that has been measured.
#[derive(Clone, Debug, Default)]
pub struct Entry {
    /// Its address.
    pub target: String,
    /// The results of its first preparation.
    pub preparation: Preparation,
    /// Its processes, if they were not started here.
    process: Option<ServerProcess>,
    run_count: u32,
}

/// The servers of some contenders.
struct Servers {
    group: usize,
    /// The knobs in their commands.
    values: Values,
    /// Started servers only ever hold the keys of this workload; of others it is the latest.
    workload: Workload,
    /// The targets that were given its keys: a knob may be a part of their addresses.
    loaded: Vec<TargetName>,
    is_started: bool,
    running: Running,
}

/// Measures contenders.
pub struct Arena {
    contenders: Vec<(Contender, Workload, Option<Entry>)>,
    options: ServerOptions,
    /// The latest to be used is the last.
    servers: Vec<Servers>,
}

impl Arena {
    /// An arena without contenders.
    #[must_use]
    pub fn new(options: &ServerOptions) -> Self {
        Self { contenders: Vec::new(), options: options.clone(), servers: Vec::new() }
    }

    /// Adds a contender, without starting anything. Returns its number, and the kind of its target.
    ///
    /// # Errors
    ///
    /// A sentence, when it cannot be loaded as its options say.
    pub fn add(&mut self, mut contender: Contender) -> Result<(usize, TargetName), String> {
        let workload = contender.measure.workload.workload()?;
        let target =
            contender.side.layout(&contender.knobs, &self.options).map_err(text)?.target().clone();
        contender.measure.check(&target)?;
        contender.measure.engine.directory.clone_from(&self.options.dir);
        self.contenders.push((contender, workload, None));
        Ok((self.contenders.len() - 1, target))
    }

    /// A contender that was added.
    #[must_use]
    pub fn contender(&self, index: usize) -> &Contender {
        &self.contenders[index].0
    }

    /// What is known of a contender; `None` until it has been prepared.
    #[must_use]
    pub fn entry(&self, index: usize) -> Option<&Entry> {
        self.contenders[index].2.as_ref()
    }

    /// What a contender is called: as it was named, as its server says, or by its program. Those that would have the same
    /// name get a number.
    #[must_use]
    pub fn name(&self, index: usize) -> String {
        let plain = |(contender, _, entry): &(Contender, Workload, Option<Entry>)| {
            let told = entry.as_ref().and_then(|it| it.preparation.program.clone());
            let program = || contender.side.program().map(str::to_owned);
            let target = || contender.side.to_string();
            contender.name.clone().or(told).or_else(program).unwrap_or_else(target)
        };
        let name = plain(&self.contenders[index]);
        let same = |all: &[_]| all.iter().filter(|it| plain(it) == name).count();
        if same(&self.contenders) == 1 {
            name.clone()
        } else {
            format!("{name} #{}", same(&self.contenders[..=index]))
        }
    }

    /// Measures a contender once; with `rate` in an open loop, otherwise as its options say.
    ///
    /// # Errors
    ///
    /// A sentence, when it cannot be started or reached. If it fails later, the figures are partial.
    pub fn measure(&mut self, index: usize, rate: Option<f64>) -> Result<Figures, String> {
        let measured = interrupt::reason().map_or_else(|| self.try_measure(index, rate), Err);
        // A signal also ends a call that waits, with an error of its own.
        let measured = measured.map_err(|why| interrupt::reason().unwrap_or(why));
        let mut explain = |why: String| {
            let obituary = self.servers.last_mut().and_then(|it| it.running.await_obituary());
            let Some(obituary) = obituary else { return why };
            self.servers.pop();
            format!("{why}; {obituary}")
        };
        let mut figures = measured.map_err(&mut explain)?;
        figures.partial = figures.partial.or_else(interrupt::reason).map(explain);
        Ok(figures)
    }

    fn try_measure(&mut self, index: usize, rate: Option<f64>) -> Result<Figures, String> {
        let name = self.wake(index)?;
        let (contender, workload, entry) = &self.contenders[index];
        let run_number = entry.as_ref().map_or(0, |it| it.run_count);
        let workload = &Workload { run_number, ..workload.clone() };
        let servers = self.servers.last_mut().expect("they were woken");
        let mut measure = contender.measure.clone();
        (measure.rate, measure.workload.run_number) = (rate.or(measure.rate), run_number);
        // An engine in this process is opened anew each time.
        measure.load &= workload.key_count > 0 && !servers.loaded.contains(&name);
        let mut target = target::open(&name, workload, &measure).map_err(text)?;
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
        let mut figures = Figures::new(&measurement.map_err(text)?);
        figures.offered_rate = measure.rate;
        let own = figures.server.as_ref().filter(|it| !is_started && !it.includes_callers);
        let own = own.map(|it| ServerProcess::of(it.process_ids.clone()));
        figures.rival = (0..self.contenders.len()).find_map(|other| {
            let is_other = self.entry(other)?.process != own;
            let cpus_busy = (after[other]? - before[other]?) / seconds;
            (is_other && cpus_busy > RIVAL_CPUS_MAX)
                .then(|| Rival { name: self.name(other), cpus_busy })
        });
        let entry = self.contenders[index].2.as_mut().expect("it was set");
        (entry.process, entry.run_count) = (own, run_number + 1);
        Ok(figures)
    }

    /// CPU time so far of each contender's server, if it was not started here and can be seen.
    fn cpu_seconds(&self) -> Vec<Option<f64>> {
        let seconds =
            |index| Some(self.entry(index)?.process.as_ref()?.cpu_time()?.total.as_secs_f64());
        (0..self.contenders.len()).map(seconds).collect()
    }

    /// Lets only the servers of a contender run, and returns its target.
    fn wake(&mut self, index: usize) -> Result<TargetName, String> {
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
                // In rounds, the one that was used last is needed last.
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
