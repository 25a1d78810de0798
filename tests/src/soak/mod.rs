//! The soak test: a real node or cluster serves all command families for hours while faults are
//! injected one after another.
//!
//! ```text
//! round:    sample ... inject and heal a fault ... the cluster recovers, all writers are served
//! period:   rounds, with clients ... the clients stop ... every key is read from every node
//! run:      periods ... kill -9 of all nodes ... every key is read again ... leak detection
//! ```
//!
//! | file | content |
//! |---|---|
//! | `setup` | the options of the nodes, drawn from the seed |
//! | `writer`, `listener` | the clients, which check each reply against a [`crate::key_model`] |
//! | `queues` | producers and blocking consumers, which account for each job |
//! | `faults` | the faults, injected into the `testbed` through its disks, clocks and network |
//! | `disconnects`, `full_disks`, `overload` | the faults that have clients of their own |
//! | `samples`, `growth` | the sampled metrics, and leak detection |
//! | `monitor` | state shared between threads |
//!
//! A run fails on a wrong reply, an unexpected node exit, a leak, memory beyond the budgets, or an
//! expected event that has not happened after three minutes. Slowness alone does not fail it. It does
//! not start if the machine cannot inject a selected fault.

mod certificate;
mod clock;
mod disconnects;
mod disk;
mod faults;
mod full_disks;
mod growth;
mod listener;
mod monitor;
mod overload;
mod queues;
mod samples;
mod setup;
mod testbed;
mod writer;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use fastrand::Rng;
use gridkv_cluster::ClientSlot;
use gridkv_cluster::model::token::SLOT_COUNT;
use rustix::process::Signal;

use self::faults::{FAULTS, Fault, Injector};
use self::listener::Listener;
use self::monitor::Monitor;
pub use self::overload::LOAD_NAMES;
use self::queues::Queue;
use self::samples::{DISK_NOISE_DEFAULT, DISK_NOISE_SMALL, Samples};
pub use self::setup::Profile;
use self::testbed::Testbed;
use self::writer::{Reader, Writer, scan_all};
use crate::cluster::Endpoint;
use crate::cluster::failover::{CallOutcome, FailoverClient};
use crate::key_model::Consistency;

const WRITER_COUNT: u16 = 4;
const LISTENER_COUNT: u16 = 2;
/// The number of consumers of each queue.
const CONSUMER_COUNT: usize = 2;
const PRODUCER_PAUSE: Duration = Duration::from_millis(100);
const LISTENER_PAUSE: Duration = Duration::from_millis(50);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// No fault starts after this time.
    pub duration: Duration,
    /// Time between the starts of two faults, unless a fault takes longer.
    pub fault_interval: Duration,
    /// Time between two full checks.
    pub check_interval: Duration,
    /// Pause of each writer between its requests.
    pub pause: Duration,
    /// The random seed for options, faults and requests. It does not control process timing.
    pub seed: u64,
    /// The faults to inject, from [`fault_names`], if they apply to the nodes.
    pub faults: Vec<String>,
    /// The loads from which overloads are drawn, from [`LOAD_NAMES`].
    pub loads: Vec<String>,
    /// The number of jobs that wait in each of three additional queues; 0 for no such queues.
    pub backlog: usize,
    /// The source of the nodes' options.
    pub profile: Profile,
    /// Node options and their values, which override the soak test's defaults.
    pub node_options: Vec<(String, String)>,
    /// The directory for node logs and samples.
    pub out: PathBuf,
}

/// Returns the names of all faults.
pub fn fault_names() -> Vec<&'static str> {
    FAULTS.iter().map(|(_, name)| *name).collect()
}

/// Runs the soak test and reports its progress line by line.
///
/// # Errors
///
/// Returns the first failure, or an error if `interrupted` is set.
pub fn run(
    options: &Options,
    interrupted: Arc<AtomicBool>,
    print_line: fn(&str),
) -> Result<(), String> {
    let monitor = Monitor::new(interrupted);
    let mut rng = Rng::with_seed(options.seed);
    let disk_noise =
        if options.profile == Profile::Defaults { DISK_NOISE_DEFAULT } else { DISK_NOISE_SMALL };
    let samples =
        Samples::new(&options.out.join("samples.tsv"), disk_noise).map_err(|it| it.to_string())?;
    let mut testbed = Testbed::build(options)?;
    print_line(&testbed.setup.describe());
    let faults = select_faults(options, &testbed)?;
    for _ in 0..testbed.setup.node_count() {
        testbed.add_node(&monitor)?;
    }
    testbed.wait_healthy(&monitor)?;
    let writer = |number: u16| {
        Writer::new(number, testbed.endpoints(number.into()), rng.fork(), &testbed.setup)
    };
    let mut writers: Vec<Writer> = (0..WRITER_COUNT).map(writer).collect();
    let listener =
        |number: u16| Listener::new(number, testbed.endpoints(number.into()), rng.fork());
    let numbers = WRITER_COUNT..WRITER_COUNT + LISTENER_COUNT;
    let mut listeners: Vec<Listener> = numbers.map(listener).collect();
    let mut client = FailoverClient::new(testbed.endpoints(0), None);
    let mut queues = Queue::create_all(&monitor, &mut client, 0)?;
    if options.backlog > 0 {
        queues.extend(Queue::create_all(&monitor, &mut client, options.backlog)?);
    }
    if options.profile != Profile::Drawn && options.duration >= growth::DURATION_MIN {
        use_all_slots(&monitor, &mut client)?;
    }
    drop(client);
    let started_at = Instant::now();
    let mut soak = Soak {
        options,
        monitor: &monitor,
        job_queues: &queues,
        print_line,
        testbed,
        rng,
        samples,
        started_at,
        faults,
        queue: Vec::new(),
        outages: BTreeMap::new(),
    };
    while started_at.elapsed() < options.duration {
        soak.run_period(&mut writers, &mut listeners)?;
        soak.check_all(&mut writers)?;
    }
    if soak.testbed.setup.is_persistent {
        soak.kill_all()?;
        soak.check_all(&mut writers)?;
    }
    soak.report()
}

struct Soak<'a> {
    options: &'a Options,
    monitor: &'a Monitor,
    job_queues: &'a [Queue],
    print_line: fn(&str),
    testbed: Testbed,
    rng: Rng,
    samples: Samples,
    started_at: Instant,
    faults: Vec<(Fault, &'static str)>,
    /// The faults still to be injected before any is repeated.
    queue: Vec<(Fault, &'static str)>,
    /// For each injection of each fault, the longest time that a writer went without a successful
    /// reply.
    outages: BTreeMap<&'static str, Vec<Duration>>,
}

impl Soak<'_> {
    fn log(&self, line: &str) {
        let seconds = self.started_at.elapsed().as_secs();
        let (hours, minutes, seconds) = (seconds / 3_600, seconds / 60 % 60, seconds % 60);
        (self.print_line)(&format!("{hours}:{minutes:02}:{seconds:02} {line}"));
    }

    /// Runs clients and rounds until the next full check is due.
    fn run_period(
        &mut self,
        writers: &mut [Writer],
        listeners: &mut [Listener],
    ) -> Result<(), String> {
        let (monitor, options) = (self.monitor, self.options);
        let deadline =
            (Instant::now() + options.check_interval).min(self.started_at + options.duration);
        monitor.state().is_stopping = false;
        monitor.state().served_at.clear();
        let repeat = |pause: Duration, step: &mut dyn FnMut() -> Result<(), String>| {
            while !monitor.state().is_stopping {
                step()?;
                monitor.sleep(pause)?;
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            for writer in writers {
                scope.spawn(move || {
                    supervise(monitor, || repeat(options.pause, &mut || writer.step(monitor)));
                });
            }
            for listener in listeners {
                scope.spawn(move || {
                    supervise(monitor, || {
                        repeat(LISTENER_PAUSE, &mut || listener.step(monitor))?;
                        listener.drain(monitor)
                    });
                });
            }
            for (index, queue) in self.job_queues.iter().enumerate() {
                for number in 0..=CONSUMER_COUNT {
                    let mut client =
                        FailoverClient::new(self.testbed.endpoints(index + number), None);
                    let mut step = move || match number {
                        0 => queue.produce(monitor, &mut client),
                        _ if queue.lacks_backlog() => Ok(()),
                        _ => queue.consume(monitor, &mut client, number).map(drop),
                    };
                    let pause = if number == 0 { PRODUCER_PAUSE } else { options.pause };
                    scope.spawn(move || supervise(monitor, || repeat(pause, &mut step)));
                }
            }
            supervise(monitor, || self.run_rounds(deadline));
            monitor.state().is_stopping = true;
        });
        monitor.check()
    }

    fn run_rounds(&mut self, deadline: Instant) -> Result<(), String> {
        let mut due_at = Instant::now() + self.options.fault_interval / 2;
        loop {
            loop {
                let remaining = due_at.min(deadline).saturating_duration_since(Instant::now());
                self.monitor.sleep(remaining.min(SAMPLE_INTERVAL))?;
                self.testbed.check_nodes()?;
                self.samples.record(self.started_at.elapsed(), &mut self.testbed, self.monitor)?;
                if remaining <= SAMPLE_INTERVAL {
                    break;
                }
            }
            if Instant::now() >= deadline {
                return Ok(());
            }
            due_at = Instant::now() + self.options.fault_interval;
            self.run_round()?;
        }
    }

    fn run_round(&mut self) -> Result<(), String> {
        if self.queue.is_empty() {
            self.queue.clone_from(&self.faults);
            // No two overloads are alike, so they come more often than the other faults.
            let overloads = self.faults.iter().filter(|(fault, _)| fault.is_overload());
            self.queue.extend(overloads.cycle().take(self.faults.len() / 2));
            self.rng.shuffle(&mut self.queue);
        }
        let (fault, name) = self.queue.pop().expect("a fault is possible");
        // Some faults end before the other nodes notice. Most last until the node has been declared
        // dead.
        let longest = (self.options.fault_interval / 3).max(Duration::from_secs(6));
        let duration = longest.mul_f64(0.05 + 0.95 * self.rng.f64());
        let monitor = self.monitor;
        let with_name = |reason| format!("{name}: {reason}");
        let due_at = Instant::now();
        monitor.wait_for("pending notifications", || {
            let state = monitor.state();
            let overdue = state.pending.values().find(|(since, _)| *since < due_at);
            overdue.map_or(Ok(()), |(_, what)| Err(what.clone()))
        })?;
        monitor.state().outage = Duration::ZERO;
        monitor.state().scan_time = Duration::ZERO;
        monitor.state().is_overloaded = fault.is_overload();
        self.log(&format!("{name} ..."));
        let mut injection = Injector {
            testbed: &mut self.testbed,
            monitor,
            rng: &mut self.rng,
            loads: &self.options.loads,
            duration,
        };
        let description = injection.inject(fault).map_err(with_name)?;
        let healed_at = Instant::now();
        self.testbed.wait_healthy(monitor).map_err(with_name)?;
        self.write_to_all_replicas().map_err(with_name)?;
        let healthy_at = Instant::now();
        monitor.wait_for_writers()?;
        monitor.state().is_overloaded = false;
        monitor.state().round += 1;
        let (outage, recovery) = (monitor.state().outage, healthy_at - healed_at);
        self.outages.entry(name).or_default().push(outage);
        let scan_time = monitor.state().scan_time;
        self.log(&format!(
            "{name} {description}; healthy after {recovery:.1?}; longest wait {outage:.1?}, \
             longest scan {scan_time:.1?}"
        ));
        Ok(())
    }

    /// Waits until a write at `all` succeeds through each node, which needs every link to be up.
    fn write_to_all_replicas(&mut self) -> Result<(), String> {
        for site in self.testbed.running() {
            let endpoint = self.testbed.member(site).endpoint();
            let mut caller = FailoverClient::new(vec![endpoint], Some("all"));
            let write = || caller.try_call_ok(&["SET", "shared:all", ""]);
            self.monitor.wait_for("a write at `all`", write)?;
        }
        Ok(())
    }

    /// Verifies every key on every node against the clients' models.
    fn check_all(&mut self, writers: &mut [Writer]) -> Result<(), String> {
        let monitor = self.monitor;
        let mut client = FailoverClient::new(self.testbed.endpoints(0), None);
        self.job_queues.iter().try_for_each(|queue| queue.check(monitor, &mut client))?;
        let mut key_count = 0;
        for site in self.testbed.running() {
            let member = self.testbed.member(site);
            let (node, name) = (&member.endpoint(), &member.name);
            let counts: Result<usize, String> = std::thread::scope(|scope| {
                let check =
                    writers.iter_mut().map(|it| scope.spawn(|| it.check_all(monitor, node)));
                let threads: Vec<_> = check.collect();
                threads.into_iter().map(|it| it.join().expect("a check does not panic")).sum()
            });
            let checked = counts
                .and_then(|count| check_counters_and_scan(monitor, node, writers).map(|()| count));
            key_count = checked.map_err(|error| format!("full check of {name}: {error}"))?;
        }
        self.log(&format!(
            "full check: {key_count} keys verified on each node at three consistency levels"
        ));
        Ok(())
    }

    /// Kills and restarts all nodes. Earlier checks may have read from memory, so this reveals what
    /// is on disk.
    fn kill_all(&mut self) -> Result<(), String> {
        self.testbed.check_nodes()?;
        let running = self.testbed.running();
        // Pause all nodes first, so that none reacts to the death of another.
        running.iter().for_each(|it| self.testbed.member(*it).pause());
        running
            .iter()
            .try_for_each(|it| self.testbed.stop(self.monitor, *it, Some(Signal::KILL)))?;
        running.iter().try_for_each(|it| self.testbed.start(self.monitor, *it))?;
        self.testbed.wait_healthy(self.monitor)?;
        self.log("all nodes were killed simultaneously and have recovered");
        Ok(())
    }

    fn report(&mut self) -> Result<(), String> {
        let (print_line, state) = (self.print_line, self.monitor.state());
        print_line(&format!("\nsucceeded or arrived: {:?}", state.succeeded));
        print_line(&format!("failed: {:?}\n", state.failed));
        for (name, outages) in &mut self.outages {
            outages.sort_unstable();
            let count = outages.len();
            let (median, max) = (outages[count / 2], outages[count - 1]);
            print_line(&format!(
                "{name:<16}{count:>4} times; longest wait {median:.1?} at the median, {max:.1?} \
                 at most"
            ));
        }
        print_line("");
        // Overloads and restarts leave no trend in which a leak could be seen.
        let memory = match self.testbed.setup.memory_bytes_max {
            Some(max) => format!("{} of {} MiB used", self.testbed.peak_bytes >> 20, max >> 20),
            None => self.samples.report(print_line)?,
        };
        let names = self.faults.iter().map(|(_, name)| *name);
        let not_run: Vec<&str> = names.filter(|it| !self.outages.contains_key(it)).collect();
        let mut verdict = format!("\nPASSED: {} faults, no wrong reply, {memory}", state.round);
        if !not_run.is_empty() {
            verdict += &format!("; no time for: {}", not_run.join(", "));
        }
        print_line(&verdict);
        Ok(())
    }
}

/// Returns the requested faults that apply to the nodes. Fails if this machine cannot inject one.
fn select_faults(
    options: &Options,
    testbed: &Testbed,
) -> Result<Vec<(Fault, &'static str)>, String> {
    let mut faults = FAULTS.to_vec();
    faults.retain(|(fault, name)| {
        options.faults.iter().any(|it| it == name) && fault.applies_to(&testbed.setup)
    });
    if faults.is_empty() {
        return Err("none of the selected faults applies to these nodes".to_owned());
    }
    for (fault, name) in &faults {
        if let Some(reason) = fault.unavailable_reason(testbed) {
            return Err(format!(
                "cannot inject {name}: {reason}; select other faults with --faults"
            ));
        }
    }
    Ok(faults)
}

/// Gives every slot a leader and a batch. A node keeps state for each such slot, and the writers
/// would need hours to reach all of them, which leak detection cannot tell from a leak.
fn use_all_slots(monitor: &Monitor, client: &mut FailoverClient) -> Result<(), String> {
    let (mut keys, mut number) = (BTreeMap::new(), 0);
    while keys.len() < usize::from(SLOT_COUNT) {
        let key = format!("shared:slot:{number}");
        keys.insert(ClientSlot::for_key(key.as_bytes()).number(), key);
        number += 1;
    }
    for keys in Vec::from_iter(keys.values()).chunks(64) {
        let commands = keys.iter().flat_map(|key| [vec!["INCR", key], vec!["DEL", key]]);
        let commands: Vec<Vec<&str>> = commands.collect();
        monitor.wait_for("a write in each slot", || {
            match monitor.request(client, "first writes", &commands) {
                Ok(CallOutcome::Refused(error) | CallOutcome::Unknown(error)) => Err(error),
                outcome => Ok(outcome.map(drop)),
            }
        })??;
    }
    Ok(())
}

/// Checks the shared counters, and that a scan returns exactly the keys that exist.
fn check_counters_and_scan(
    monitor: &Monitor,
    node: &Endpoint,
    writers: &[Writer],
) -> Result<(), String> {
    let mut reader = Reader::new(monitor, node, "linearizable");
    let counter_count = monitor.state().counters.len();
    for index in 0..counter_count {
        reader.check(&["GET", &format!("shared:{index}")], |reply| {
            monitor.state().counters[index].check_read(reply, Consistency::Linearizable)
        })?;
    }
    let mut caller = FailoverClient::new(vec![node.clone()], None);
    // Retry until the short-lived keys have expired.
    monitor.wait_for("a scan with the expected keys", || {
        let mut scanned = scan_all("*", |args| Ok(caller.call(args)))?.ok_or("SCAN fails")?;
        writers.iter().try_for_each(|writer| writer.check_scanned(&mut scanned))?;
        let stray =
            scanned.iter().find(|it| !it.starts_with("told:") && !it.starts_with("shared:"));
        stray.map_or(Ok(()), |name| Err(format!("SCAN shows {name}")))
    })
}

/// Runs a thread's work. An error or a panic stops all other threads.
fn supervise(monitor: &Monitor, work: impl FnOnce() -> Result<(), String>) {
    let panicked = |_| Err("a thread panicked; see the output above".to_owned());
    if let Err(failure) = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(panicked) {
        monitor.state().failure.get_or_insert(failure);
    }
}
