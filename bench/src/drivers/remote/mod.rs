//! The driver for remote servers that speak RESP or the memcached text protocol.

mod address;
pub mod agent;
mod connection;
mod discovery;
mod driver;
mod encode;
mod lanes;
mod memcached;
mod probe;
mod profile;
mod queues;
mod support;
mod tls;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use address::Address;
use connection::Connection;
use driver::{Driver, Limit, Plan, Shared, ThreadResult};
use probe::{Info, Probe};
use queues::Queues;
use support::{check_supported, prepare_servers};

use super::{
    GeneratorUsage, IdleConnections, LoadMemory, LoadPhase, Measurement, Preparation, ServerUsage,
    Target, TargetError, ThreadTime,
};
use crate::interrupt;
use crate::jobs::JobHistory;
use crate::options::MeasureOptions;
use crate::pace::{LoadShare, Schedule};
use crate::proc::{CpuUsage, ProcessSet, online_cpus, raise_open_file_limit};
use crate::progress::{Goal, Progress};
use crate::record::Recorder;
use crate::report::bottleneck::{Activity, Concurrency};
use crate::timeline::Timeline;
use crate::workload::{Collection, Generator, Partition, Queue, Workload};

pub use address::{PASSWORD_VARIABLE, Readiness};
pub use profile::{DerivedOptions, WorkloadProfile};

/// Pipeline depth of the load phase. It is lower if a batch of collections would be too large.
const LOADING_PIPELINE: usize = 64;
const LOADING_BATCH_BYTES_MAX: usize = 1 << 20;

/// Interval at which the main thread checks whether the load threads have finished.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A target that consists of one or more remote servers.
pub struct RemoteTarget {
    url: String,
    address: Arc<Address>,
    program: Option<String>,
    /// This machine's position among the agents that share the load.
    agent_share: LoadShare,
    workload: Workload,
    options: MeasureOptions,
    server: Option<ProcessSet>,
    client_cpus: BTreeSet<usize>,
    /// Held only to keep the connections of `--idle-connections` open.
    idle: Vec<Probe>,
    on_tick: RefCell<Option<TickCallback>>,
}

/// A callback that runs every few milliseconds during a measurement, with the time since its start.
pub type TickCallback = Box<dyn FnMut(Duration)>;

/// The consumers of one thread: the queue and the connection of each.
type Consumers = (Vec<u64>, Vec<Connection>);

/// The merged results of all load threads.
struct PhaseResult {
    recorder: Recorder,
    jobs: JobHistory,
    timeline: Arc<Timeline>,
    window: Duration,
    failure: Option<TargetError>,
    server: Option<CpuUsage>,
    busy_share: f64,
    starved_share: f64,
}

/// What one load thread sends.
struct ThreadLoad {
    requests: Generator,
    schedule: Option<Schedule>,
    limit: Limit,
    pipeline: usize,
}

/// The parameters of the load phase or of a measurement.
#[derive(Clone, Copy)]
struct Phase<'a> {
    warmup: Duration,
    /// `None` if the run measures a fixed number of requests.
    duration: Option<Duration>,
    goal: Goal,
    /// Stops the phase early when set.
    is_cancelled: &'a AtomicBool,
    /// Called once all connections are open. The load starts when it returns.
    await_start: &'a dyn Fn() -> io::Result<()>,
}

impl RemoteTarget {
    /// Opens the servers at `url`, whose syntax is described in the `address` module. At least one
    /// server must be reachable.
    ///
    /// # Errors
    ///
    /// Fails if no server is reachable, or if the address or the workload is not supported.
    pub fn open(
        url: &str,
        workload: Workload,
        options: MeasureOptions,
    ) -> Result<Self, TargetError> {
        // If the limit stays too low, the failing connection reports the error.
        let _ = raise_open_file_limit();
        // Check before connecting, and again once it is known whether requests are routed by slot.
        check_supported(&Address::parse(url)?, &workload)?;
        let (address, program) = discovery::discover(url, options.routing, Some(&workload))?;
        check_supported(&address, &workload)?;
        let address = Arc::new(address);
        let servers = address.endpoints.iter().map(|it| match it.path() {
            Some(path) => ProcessSet::listening_on_path(path),
            None => it.address.as_socket().and_then(ProcessSet::listening_on),
        });
        let processes = servers.chain(address.peers.iter().copied().map(ProcessSet::listening_on));
        // If one process cannot be found, the total CPU time is unknown.
        let server = processes.reduce(|a, b| Some(a?.union(b?))).flatten();
        let client_cpus = match &options.client_cpus {
            Some(list) => list.0.clone(),
            None => server.as_ref().map(free_cpus).unwrap_or_default(),
        };
        Ok(Self {
            url: url.to_owned(),
            program,
            agent_share: LoadShare { index: 0, count: 1 },
            address,
            workload,
            options,
            server,
            client_cpus,
            idle: Vec::new(),
            on_tick: RefCell::new(None),
        })
    }

    /// Registers a callback that runs every few milliseconds during a measurement.
    pub fn on_tick(&mut self, on_tick: TickCallback) {
        self.on_tick = RefCell::new(Some(on_tick));
    }

    /// Returns a handle for notifying the load threads of which servers are ready.
    pub fn readiness(&self) -> Readiness {
        self.address.readiness.clone()
    }

    /// Returns the counters of the first server, if it is a GridKV node.
    fn gridkv_info(&self) -> Option<Info> {
        self.program.as_ref().filter(|it| it.starts_with("GridKV"))?;
        Probe::open(&self.address, 0)
            .ok()?
            .info("INFO server stats persistence eventloop cluster")
            .ok()
    }

    fn resident_bytes(&self) -> Option<u64> {
        self.server.as_ref()?.resident_bytes()
    }

    fn load(&self) -> Result<LoadPhase, TargetError> {
        let was_empty = Probe::open(&self.address, 0).ok().and_then(|mut probe| probe.is_empty());
        let before = self.resident_bytes();
        let thread_count = self.options.threads as u64;
        let phase = Phase {
            warmup: Duration::ZERO,
            duration: None,
            goal: Goal::Loading(self.workload.load_count()),
            is_cancelled: interrupt::flag(),
            await_start: &|| Ok(()),
        };
        let request_bytes = self.workload.collections.iter().map(Collection::request_bytes_max);
        let pipeline = LOADING_BATCH_BYTES_MAX / request_bytes.fold(1, usize::max);
        let pipeline = pipeline.clamp(1, LOADING_PIPELINE);
        let result = self.run_threads(phase, |thread, _| {
            let keys = self.workload.load_range(thread as u64, thread_count);
            let limit = Limit::Requests(keys.end - keys.start);
            let requests = self.workload.load_requests(keys);
            ThreadLoad { requests, schedule: None, limit, pipeline }
        })?;
        if let Some(failure) = result.failure {
            return Err(failure);
        }
        let (keys, errors) = (self.workload.load_count(), result.recorder.errors);
        if result.recorder.completed < keys {
            return Err(TargetError::Loading {
                target: self.address.name(),
                refused: keys - result.recorder.completed,
                keys,
                first_error: errors.first_error_reply.unwrap_or_else(|| "connection lost".into()),
            });
        }
        let after = if self.options.report_rss { self.resident_bytes() } else { None };
        let memory = before
            .zip(after)
            .map(|(before, after)| LoadMemory::new(before, after, &self.workload, was_empty));
        let seconds = result.window.as_secs_f64();
        Ok(LoadPhase { keys, seconds, rate: keys as f64 / seconds, errors, growth: None, memory })
    }

    fn open_idle(&mut self, count: usize) -> Result<IdleConnections, TargetError> {
        let before = self.resident_bytes();
        for _ in 0..count {
            let endpoint = self.idle.len() % self.address.endpoints.len();
            self.idle.push(Probe::open(&self.address, endpoint)?);
        }
        let after = self.resident_bytes();
        let growth = before.zip(after).map(|(before, after)| after as f64 - before as f64);
        Ok(IdleConnections {
            connections: count,
            resident_bytes_before: before,
            resident_bytes_after: after,
            bytes_per_connection: growth.filter(|_| count > 0).map(|it| it / count as f64),
        })
    }

    /// Returns this machine's connection count. Each thread gets at least one connection, or one
    /// per primary if requests are routed by slot.
    fn connection_count(&self) -> usize {
        let share = self.agent_share.portion(self.options.connections as u64) as usize;
        share.max(self.options.threads * self.address.lane_count())
    }

    fn connect_all(&self) -> Result<Vec<Vec<Connection>>, TargetError> {
        let threads = self.options.threads;
        let mut by_thread: Vec<Vec<Connection>> = (0..threads).map(|_| Vec::new()).collect();
        for index in 0..self.connection_count() {
            // With routing by slot, every thread needs a connection to every primary.
            let server = if self.address.routes_by_slot() { index / threads } else { index };
            by_thread[index % threads].push(self.connect(server)?);
        }
        Ok(by_thread)
    }

    /// Connects the consumers, and divides them among up to `--threads` threads.
    fn connect_consumers(&self) -> Result<Vec<Consumers>, TargetError> {
        let Workload { consumer_count, key_count, .. } = self.workload;
        let thread_count = self.options.threads.min(consumer_count);
        let connect = |index: usize| Ok((index as u64 % key_count, self.connect(index)?));
        let of_thread =
            |thread| (thread..consumer_count).step_by(thread_count).map(connect).collect();
        (0..thread_count).map(of_thread).collect()
    }

    fn plan(&self, load: ThreadLoad, connections: Vec<Connection>, measure_at: Instant) -> Plan {
        let ThreadLoad { requests, schedule, limit, pipeline } = load;
        Plan {
            address: Arc::clone(&self.address),
            sets_on_miss: self.workload.sets_on_miss,
            queue: self.workload.queue(),
            consumers: None,
            connections,
            pipeline,
            schedule,
            requests,
            measure_at,
            limit,
            reply_timeout: self.options.reply_timeout,
            request_timeout: self.options.request_timeout,
            reconnect_for: self.options.reconnect_for,
        }
    }

    /// Connects to the server at `index`, or to the next reachable one.
    fn connect(&self, index: usize) -> Result<Connection, TargetError> {
        let server_count = self.address.endpoints.len();
        let mut failure = None;
        for attempt in 0..self.address.failover_count() {
            let endpoint = (index + attempt) % server_count;
            match Connection::connect(&self.address, endpoint) {
                Ok(connection) => return Ok(connection),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        let source = failure.expect("an address has at least one server");
        Err(TargetError::Connect { target: self.address.name(), source })
    }

    fn tick(&self, measure_at: Instant) {
        if let Some(elapsed) = Instant::now().checked_duration_since(measure_at)
            && let Some(on_tick) = &mut *self.on_tick.borrow_mut()
        {
            on_tick(elapsed);
        }
    }

    /// Runs all load threads through warm-up and then until the duration has elapsed or each has
    /// sent its share of requests. `thread_load` takes a thread index and the start of warm-up.
    fn run_threads(
        &self,
        phase: Phase<'_>,
        thread_load: impl Fn(usize, Instant) -> ThreadLoad,
    ) -> Result<PhaseResult, TargetError> {
        let is_measured = !matches!(phase.goal, Goal::Loading(_));
        let (connections, consumers) = (self.connect_all()?, self.connect_consumers()?);
        (phase.await_start)()
            .map_err(|source| TargetError::Generator { context: "wait for the start", source })?;
        let (shared, start) = (Shared::default(), Instant::now());
        let measure_at = start + phase.warmup;
        let timeline = Timeline::new(measure_at);
        let mut drivers = Vec::new();
        for (thread, connections) in connections.into_iter().enumerate() {
            let plan = self.plan(thread_load(thread, start), connections, measure_at);
            let deadline = phase.duration.map(|it| measure_at + it);
            let recorder = Recorder::with_window(timeline.writer(), measure_at, deadline);
            drivers.push(Driver::new(plan, recorder, &shared)?);
        }
        for (queues, connections) in consumers {
            let requests =
                self.workload.requests(Partition { index: 0, count: 1, in_flight_max: 0 });
            let load =
                ThreadLoad { requests, schedule: None, limit: Limit::Producers, pipeline: 1 };
            let plan = Plan { consumers: Some(queues), ..self.plan(load, connections, measure_at) };
            drivers.push(Driver::new(plan, Recorder::default(), &shared)?);
        }
        if is_measured {
            crate::prometheus::set_timeline(&timeline);
        }
        let is_aborted = || interrupt::is_set() || phase.is_cancelled.load(Ordering::Relaxed);
        let mut progress = Progress::new(phase.goal);
        let (results, server) = thread::scope(|scope| {
            let (cpus, stop) = (&self.client_cpus, &shared.stop);
            let threads: Vec<_> =
                drivers.into_iter().map(|it| scope.spawn(move || it.run(cpus))).collect();
            let mut is_running = || {
                progress.tick(&timeline);
                if is_measured {
                    self.tick(measure_at);
                }
                stop.fetch_or(is_aborted(), Ordering::Relaxed);
                !stop.load(Ordering::Relaxed)
                    && !threads.iter().all(thread::ScopedJoinHandle::is_finished)
            };
            let server = self.sample_server_cpu(measure_at, phase.duration, &mut is_running);
            let joined = threads.into_iter().map(|it| it.join().expect("a driver does not panic"));
            (joined.collect::<Result<Vec<_>, _>>(), server)
        });
        drop(progress);
        let duration = if is_aborted() { None } else { phase.duration };
        Ok(PhaseResult::new(results?, timeline, duration, server))
    }

    /// Waits until the measurement window ends or `is_running` returns false. Returns the server's
    /// CPU usage within the window.
    fn sample_server_cpu(
        &self,
        measure_at: Instant,
        duration: Option<Duration>,
        mut is_running: impl FnMut() -> bool,
    ) -> Option<CpuUsage> {
        let mut read_at = |deadline: Option<Instant>| {
            let remaining = || {
                deadline.map_or(Duration::MAX, |it| it.saturating_duration_since(Instant::now()))
            };
            while !remaining().is_zero() && is_running() {
                thread::sleep(remaining().min(POLL_INTERVAL));
            }
            self.server.as_ref()?.cpu_usage()
        };
        let before = read_at(Some(measure_at));
        let after = read_at(duration.map(|it| measure_at + it));
        Some(after?.since(before?))
    }

    /// Runs a queue workload on empty queues, and accounts for its jobs.
    fn run_queues(&self, kind: &'static Queue) -> Result<PhaseResult, TargetError> {
        let Self { address, options, workload, .. } = self;
        if address.routes_by_slot() || !options.agents.is_empty() {
            let reason = "queues support neither routing by slot nor --agent".to_owned();
            return Err(TargetError::Unsupported { target: address.name(), reason });
        }
        let (count, reconnect_for) = (workload.key_count, options.reconnect_for);
        let queues = Queues { address, kind, count, reconnect_for };
        queues.reset()?;
        let mut result = self.run_load(interrupt::flag(), &|| Ok(()))?;
        let mut history = std::mem::take(&mut result.jobs);
        result.failure = result.failure.or_else(|| queues.read_into(&mut history).err());
        // After an interruption, abandoned requests may still be changing the queues.
        if result.failure.is_none() && !interrupt::is_set() {
            let window = result.timeline.origin()..result.timeline.origin() + result.window;
            result.recorder.jobs = Some(history.evaluate(options.threads as u64, &window));
        }
        Ok(result)
    }

    /// Generates this machine's share of the load.
    fn run_load(
        &self,
        is_cancelled: &AtomicBool,
        await_start: &dyn Fn() -> io::Result<()>,
    ) -> Result<PhaseResult, TargetError> {
        let (options, machine) = (&self.options, self.agent_share);
        let duration = options.time_limit();
        let request_count = options.requests.map(|total| machine.portion(total));
        let goal = request_count.map_or(Goal::Duration(options.duration), Goal::Requests);
        let phase = Phase { warmup: options.warmup, duration, goal, is_cancelled, await_start };
        self.run_threads(phase, |thread, start| {
            let thread = machine.index * options.threads + thread;
            let share = LoadShare { index: thread, count: machine.count * options.threads };
            let schedule = options.pace().schedule(start, share, self.workload.schedule_seed());
            let limit = match options.requests {
                Some(total) => Limit::Requests(share.portion(total)),
                None => Limit::Deadline(start + options.warmup + options.duration),
            };
            let in_flight_max =
                (self.connection_count().div_ceil(options.threads) * options.pipeline) as u64;
            let part = Partition { index: thread as u64, count: share.count as u64, in_flight_max };
            let requests = self.workload.requests(part);
            ThreadLoad { requests, schedule, limit, pipeline: options.pipeline }
        })
    }
}

impl PhaseResult {
    fn new(
        results: Vec<ThreadResult>,
        timeline: Arc<Timeline>,
        duration: Option<Duration>,
        server: Option<CpuUsage>,
    ) -> Self {
        let measure_at = timeline.origin();
        let mut recorder = Recorder::default();
        let mut jobs = JobHistory::default();
        let mut failure = None;
        let mut time = ThreadTime::default();
        let mut finished_at = measure_at;
        for result in results {
            recorder.merge(&result.recorder);
            jobs.merge(result.jobs);
            failure = failure.or(result.failure);
            time.merge(result.time);
            finished_at = finished_at.max(result.finished_at);
        }
        let measured = finished_at - measure_at;
        let window = match duration {
            Some(duration) if failure.is_none() => duration,
            Some(duration) => measured.min(duration),
            None => measured,
        };
        let (busy_share, starved_share) = (time.busy_share(), time.starved_share());
        Self { recorder, jobs, timeline, window, failure, server, busy_share, starved_share }
    }
}

impl Target for RemoteTarget {
    fn prepare(&mut self) -> Result<Preparation, TargetError> {
        prepare_servers(&self.address, &self.workload)?;
        let needs_keys = self.options.load && self.workload.queue().is_none();
        let loading = if needs_keys { Some(self.load()?) } else { None };
        let idle_count = self.options.idle_connections;
        let idle_connections = idle_count.map(|count| self.open_idle(count)).transpose()?;
        let primaries = self.address.routes_by_slot().then_some(self.address.endpoints.len());
        Ok(Preparation { program: self.program.clone(), primaries, loading, idle_connections })
    }

    fn measure(&mut self) -> Result<Measurement, TargetError> {
        let options = &self.options;
        let is_local = options.agents.is_empty();
        let (before, started_at) = (self.gridkv_info(), Instant::now());
        let result = if let Some(kind) = self.workload.queue() {
            self.run_queues(kind)?
        } else if is_local {
            self.run_load(interrupt::flag(), &|| Ok(()))?
        } else {
            agent::run_load(self)?
        };
        let time = started_at.elapsed();
        let after = || self.gridkv_info().filter(|_| result.failure.is_none());
        let activity = before.and_then(|before| Activity::between([&before, &after()?], time));
        let in_flight_max = options.connections.max(options.threads) * options.pipeline;
        let concurrency = Concurrency { in_flight_max, activity };
        let server = self.server.as_ref().zip(result.server).map(|(server, usage)| ServerUsage {
            includes_callers: false,
            process_ids: server.process_ids().to_vec(),
            pinned_cpus: server.pinned_cpus(),
            cpu: usage.time,
            cpu_wait: usage.wait,
        });
        Ok(Measurement {
            operation_names: self.workload.operation_names(),
            recorder: result.recorder,
            timeline: result.timeline.points(result.window),
            window: result.window,
            abort_reason: result.failure.map(|it| it.to_string()).or_else(interrupt::reason),
            server,
            generator: Some(GeneratorUsage {
                threads: options.threads * options.agents.len().max(1)
                    + options.threads.min(self.workload.consumer_count),
                pinned_cpus: if is_local { self.client_cpus.clone() } else { BTreeSet::new() },
                busy_share: result.busy_share,
                starved_share: result.starved_share,
            }),
            concurrency: self.workload.queue().is_none().then_some(concurrency),
            engine_cpus: Vec::new(),
            latency_stride: 1,
        })
    }
}

/// Returns the CPUs to which no thread of `server` is pinned. The set is empty if the server is
/// unpinned or occupies all CPUs.
fn free_cpus(server: &ProcessSet) -> BTreeSet<usize> {
    let pinned = server.pinned_cpus();
    if pinned.is_empty() { BTreeSet::new() } else { &online_cpus() - &pinned }
}

#[cfg(test)]
mod tests;
