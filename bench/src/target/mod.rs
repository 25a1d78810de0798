//! Targets: stores that are loaded.

pub mod callers;
mod embedded;
mod engine;
mod in_core;
mod remote;

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use rustix::thread::{CpuSet, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;

use crate::options::{MeasureOptions, TargetName};
use crate::proc::CpuTime;
use crate::record::{Errors, LatencySummary, Recorder};
use crate::timeline::TimelinePoint;
use crate::workload::Workload;

pub use embedded::EmbeddedTarget;
pub use in_core::InCoreTarget;
pub use remote::{Likeness, OnTick, PASSWORD_VARIABLE, Readiness, RemoteTarget, agent};

/// A store that can be loaded.
pub trait Target {
    /// Prepares the target for the first [`Target::measure`]: writes all keys, if requested.
    ///
    /// # Errors
    ///
    /// When the target cannot be reached or refuses.
    fn prepare(&mut self) -> Result<Preparation, Failure>;

    /// Loads the target during warm-up and measurement. If it fails meanwhile, the result has a
    /// [`Measurement::partial`].
    ///
    /// # Errors
    ///
    /// When the target cannot be reached at all.
    fn measure(&mut self) -> Result<Measurement, Failure>;

    /// Frees the machine for another target until the next [`Target::measure`].
    fn rest(&mut self) {}
}

/// Opens the target with that name.
///
/// # Errors
///
/// When it cannot be reached.
pub fn open(
    name: &TargetName,
    workload: &Workload,
    options: &MeasureOptions,
) -> Result<Box<dyn Target>, Failure> {
    match name {
        TargetName::Remote(url) => {
            Ok(Box::new(RemoteTarget::open(url, workload.clone(), options.clone())?))
        }
        TargetName::InCore => Ok(Box::new(InCoreTarget::new(workload.clone(), options.clone()))),
        TargetName::Embedded => {
            Ok(Box::new(EmbeddedTarget::new(workload.clone(), options.clone())))
        }
    }
}

/// The reason why a target could not be measured to the end.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// Its name does not lead to an address.
    #[error("cannot resolve {target}: {source}")]
    Resolve {
        /// As given.
        target: String,
        /// The resolver's error.
        source: io::Error,
    },
    /// A connection failed.
    #[error("cannot connect to {target}: {source}")]
    Connect {
        /// The address.
        target: String,
        /// The system's error.
        source: io::Error,
    },
    /// Connections ended, and new ones fail.
    #[error("{target} died under way: connection lost ({cause}), and again: {again}")]
    Died {
        /// The address.
        target: String,
        /// The error of the first connection.
        cause: String,
        /// The error of the attempt to replace it.
        again: String,
    },
    /// The target does not answer.
    #[error("{target} sent no reply for {seconds} s with {requests} requests on their way")]
    Silent {
        /// The address.
        target: String,
        /// The time without a reply, in seconds.
        seconds: f64,
        /// Number of outstanding requests.
        requests: usize,
    },
    /// The target refuses the connection.
    #[error("{target} refuses: {text}")]
    Refused {
        /// The address.
        target: String,
        /// The target's error text.
        text: String,
    },
    /// The target does not support the workload.
    #[error("{target} cannot be asked this: {why}")]
    Unfit {
        /// The address.
        target: String,
        /// The unsupported part.
        why: String,
    },
    /// The replies are invalid.
    #[error("{target} does not answer in its protocol: {cause}")]
    Protocol {
        /// The address.
        target: String,
        /// The problem.
        cause: String,
    },
    /// Writes of the load phase failed, so the target lacks keys of the workload.
    #[error("{target} refused {refused} of {keys} writes while loading: {first}")]
    Loading {
        /// The address.
        target: String,
        /// Number of failed writes.
        refused: u64,
        /// Number of keys to write.
        keys: u64,
        /// The text of the first error.
        first: String,
    },
    /// The engine in this process failed.
    #[error("the engine failed: {0}")]
    Engine(
        /// The engine's error text.
        String,
    ),
    /// Another machine that generates load failed.
    #[error("the agent at {agent} failed: {}", why.escape_debug())]
    Agent {
        /// Its address.
        agent: String,
        /// The reason.
        why: String,
    },
    /// The generator's own machine failed.
    #[error("the load generator failed: {context}: {source}")]
    Generator {
        /// The operation that failed.
        context: &'static str,
        /// The system's error.
        source: io::Error,
    },
}

/// The result of [`Target::prepare`].
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Preparation {
    /// The name and the version of the server, if it tells them.
    pub program: Option<String>,
    /// The number of primaries of a cluster whose slots are followed.
    pub primaries: Option<usize>,
    /// The load phase, if there was one.
    pub loading: Option<Loading>,
    /// Idle connections, if some were requested.
    pub idle_connections: Option<Idle>,
}

/// The result of writing all keys.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Loading {
    /// Number of keys.
    pub keys: u64,
    /// Time that it took.
    pub seconds: f64,
    /// Writes per second.
    pub rate: f64,
    /// The errors.
    pub errors: Errors,
    /// Memory, if it was requested and can be measured.
    pub memory: Option<LoadMemory>,
    /// Latencies of single writes, if each was timed.
    pub growth: Option<LatencySummary>,
}

/// Memory of the target around the load phase.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct LoadMemory {
    /// Resident bytes before.
    pub resident_bytes_before: u64,
    /// Resident bytes after.
    pub resident_bytes_after: u64,
    /// Bytes of keys and values alone.
    pub payload_bytes: u64,
    /// Whether the target was empty before, if it can tell.
    pub was_empty: Option<bool>,
    /// Growth beyond the payload, per key. Absent for a target that was not empty, as its growth
    /// would be misleading.
    pub overhead_bytes_per_key: Option<f64>,
}

impl LoadMemory {
    /// The figures for all keys of `workload`.
    #[must_use]
    pub fn new(
        resident_bytes_before: u64,
        resident_bytes_after: u64,
        workload: &Workload,
        was_empty: Option<bool>,
    ) -> Self {
        let payload = workload.payload_bytes();
        let growth = resident_bytes_after as f64 - resident_bytes_before as f64;
        Self {
            resident_bytes_before,
            resident_bytes_after,
            payload_bytes: payload as u64,
            was_empty,
            overhead_bytes_per_key: (was_empty != Some(false))
                .then(|| (growth - payload) / workload.key_count as f64),
        }
    }
}

/// Memory of the target around the opening of idle connections.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Idle {
    /// Number of connections that were opened, and answered a `PING`.
    pub connections: usize,
    /// Resident bytes before, if they can be measured.
    pub resident_bytes_before: Option<u64>,
    /// Resident bytes after, if they can be measured.
    pub resident_bytes_after: Option<u64>,
    /// Growth per connection.
    pub bytes_per_connection: Option<f64>,
}

/// The result of [`Target::measure`].
#[derive(Clone, Debug)]
pub struct Measurement {
    /// The names of operations, by their index ([`crate::workload::Operation::index`]).
    pub operation_names: Vec<String>,
    /// Latencies and errors, of all threads.
    pub recorder: Recorder,
    /// The results over time.
    pub timeline: Vec<TimelinePoint>,
    /// Length of the measurement.
    pub window: Duration,
    /// The reason why it ended early, if it did.
    pub partial: Option<String>,
    /// The cost for the server, if it can be measured.
    pub server: Option<ServerCost>,
    /// The cost for the generator, if it is separate from the target.
    pub generator: Option<GeneratorCost>,
    /// The CPUs of the engine's cores, for an engine in this process.
    pub engine_cpus: Vec<usize>,
    /// One request in this many was timed.
    pub latency_stride: u64,
}

/// CPU time of the server within the window.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerCost {
    /// The ids of its processes.
    pub process_ids: Vec<u32>,
    /// The CPUs that it is pinned to; empty if it may run anywhere.
    pub pinned_cpus: BTreeSet<usize>,
    /// Whether this includes the callers, as with an engine in this process.
    pub includes_callers: bool,
    /// The CPU time.
    pub cpu: CpuTime,
    /// Time that its threads have waited for a CPU while they could run.
    pub cpu_wait: Duration,
}

/// The cost for the load threads.
#[derive(Clone, Debug, PartialEq)]
pub struct GeneratorCost {
    /// Number of threads.
    pub threads: usize,
    /// The CPUs that they were pinned to; empty if they may run anywhere.
    pub cpus: BTreeSet<usize>,
    /// The share of time in which they were busy, including warm-up. Polling for the next start of an open loop
    /// does not count, except where an engine is called.
    pub busy_share: f64,
    /// The share of time in which they could have run but had no CPU.
    pub starved_share: f64,
}

/// Pins this thread to `cpus`; does nothing if there are none.
fn pin(cpus: &BTreeSet<usize>) -> Result<(), Failure> {
    if cpus.is_empty() {
        return Ok(());
    }
    let mut set = CpuSet::new();
    cpus.iter().filter(|&&it| it < CpuSet::MAX_CPU).for_each(|&it| set.set(it));
    sched_setaffinity(None, &set).map_err(|error| Failure::Generator {
        context: "pin to --client-cpus",
        source: error.into(),
    })
}

fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("CPU time is not negative")
}
