//! The last few minutes of a node's metrics, for the status page.
//!
//! A thread takes a sample every [`SAMPLE_INTERVAL`] even while no page is open, so an operator who
//! opens the page during an incident can see when it started.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use gridkv_core::error::Error;
use serde::Serialize;

use super::health_log::HealthLog;
use crate::api::handle::Handle;
use crate::api::metrics::Totals;
use crate::clock::wall_time;
use crate::peers::status::usage::poll_usage;
use crate::peers::status::{MemberState, Status};
use crate::server::commands::reports::latency::request_stats;
use crate::telemetry::requests::RequestStats;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Number of samples between requests for the other members' usage.
const SAMPLES_PER_REPORT: u64 = 3;
/// Number of samples retained: five minutes.
const SAMPLE_COUNT_MAX: usize = 150;

/// The node's metrics at one point in time.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Sample {
    /// Sequence number, counted from startup.
    number: u64,
    /// Unix time in milliseconds.
    at: u64,
    /// Requests per second for reads, writes and all other commands.
    rates: [f64; 3],
    /// p50, p99 and p99.9 latency of the same groups, in microseconds. `None` for a group without
    /// requests.
    latencies: [Option<[f64; 3]>; 3],
    /// Utilization of each core, from 0 to 1.
    busy: Vec<f64>,
    keys: u64,
    clients: u64,
    memory_bytes: u64,
    disk_bytes: u64,
    /// Name and state of each member.
    members: Vec<(String, MemberState)>,
}

#[derive(Debug, Default)]
struct Samples {
    samples: VecDeque<Sample>,
    next_number: u64,
    is_stopped: bool,
}

/// The most recent samples.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    state: Arc<Mutex<Samples>>,
    /// Signalled when a sample is added or recording stops.
    changed: Arc<Condvar>,
}

impl History {
    fn lock(&self) -> MutexGuard<'_, Samples> {
        // Poisoning is harmless: a panic under the lock leaves a sample either added or not.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes samples until [`History::stop`]. Only one thread may run this.
    pub(super) fn run_sampler(&self, handle: &Handle) {
        let mut previous = block_on(request_stats(handle)).unwrap_or_default();
        let mut health_log = HealthLog::new(Instant::now());
        while self.wait_interval() {
            let number = self.lock().next_number;
            // A stopped or hung core yields no sample, and the page shows the gap.
            if let Ok((sample, current)) = block_on(take_sample(handle, number, &previous)) {
                previous = current;
                handle.node().reports().set_latencies(sample.p99_us());
                self.push(sample);
                if number.is_multiple_of(SAMPLES_PER_REPORT) && handle.is_replicated() {
                    // This fails if the node has not joined a cluster yet.
                    let _ = block_on(poll_usage(handle));
                }
            }
            if let Ok(health) = block_on(handle.health()) {
                health_log.observe(handle.node().events(), Instant::now(), &health);
            }
        }
    }

    fn push(&self, sample: Sample) {
        let mut state = self.lock();
        state.next_number = sample.next_number();
        state.samples.push_back(sample);
        if state.samples.len() > SAMPLE_COUNT_MAX {
            state.samples.pop_front();
        }
        self.changed.notify_all();
    }

    /// Waits until the next sample is due. Returns `false` if recording has stopped.
    fn wait_interval(&self) -> bool {
        let is_running = |state: &mut Samples| !state.is_stopped;
        let result = self.changed.wait_timeout_while(self.lock(), SAMPLE_INTERVAL, is_running);
        !result.unwrap_or_else(PoisonError::into_inner).0.is_stopped
    }

    /// Returns the samples from `number` on, waiting up to two intervals for one to arrive. Returns
    /// `None` if recording has stopped.
    pub(super) fn wait_for_samples(&self, number: u64) -> Option<Vec<Sample>> {
        let must_wait = |guard: &mut Samples| !guard.is_stopped && guard.next_number <= number;
        let result = self.changed.wait_timeout_while(self.lock(), 2 * SAMPLE_INTERVAL, must_wait);
        let (guard, _) = result.unwrap_or_else(PoisonError::into_inner);
        let new = guard.samples.iter().filter(|sample| sample.number >= number);
        (!guard.is_stopped).then(|| new.cloned().collect())
    }

    /// Stops recording, and wakes all threads that wait for a sample.
    pub(super) fn stop(&self) {
        self.lock().is_stopped = true;
        self.changed.notify_all();
    }
}

impl Sample {
    pub(super) const fn next_number(&self) -> u64 {
        self.number + 1
    }

    /// Returns the p99 read and write latency in microseconds, or 0 if there were no requests.
    fn p99_us(&self) -> [u32; 2] {
        let [reads, writes, _] = self.latencies;
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it saturates")]
        [reads, writes].map(|group| group.map_or(0, |[_, p99, _]| p99.ceil() as u32))
    }
}

/// Takes a sample. `previous` holds the cumulative latency histograms at the previous sample.
#[expect(clippy::cast_precision_loss, reason = "f64 is precise enough")]
async fn take_sample(
    handle: &Handle,
    number: u64,
    previous: &RequestStats,
) -> Result<(Sample, RequestStats), Error> {
    let current = request_stats(handle).await?;
    let totals = Totals::collect(handle).await?;
    let mut rates = [0.0; 3];
    let mut latencies = [None; 3];
    let families = current.families().into_iter().zip(previous.families());
    for (group, ((_, after), (_, before))) in families.enumerate() {
        let mut delta = after.histogram.clone();
        if delta.subtract(&before.histogram).is_err() {
            // The statistics were reset since the previous sample.
            delta = after.histogram;
        }
        let micros = |quantile| delta.value_at_quantile(quantile) as f64 / 1_000.0;
        rates[group] = delta.len() as f64 / SAMPLE_INTERVAL.as_secs_f64();
        latencies[group] = (!delta.is_empty()).then(|| [0.5, 0.99, 0.999].map(micros));
    }
    let members =
        if handle.is_replicated() { Status::collect(handle).await?.members } else { Vec::new() };
    let sample = Sample {
        number,
        at: wall_time().as_millis(),
        rates,
        latencies,
        busy: totals.cores.iter().map(|core| core.per_second.busy.min(1.0)).collect(),
        keys: totals.all.store.key_count,
        clients: totals.all.client_count,
        memory_bytes: totals.used_bytes(),
        disk_bytes: totals.all.log.map_or(0, |log| log.disk_bytes),
        members: members.into_iter().map(|it| (it.id, it.state)).collect(),
    };
    Ok((sample, current))
}
