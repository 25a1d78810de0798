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

use super::verdicts::Verdicts;
use crate::api::handle::Handle;
use crate::peers::status::Status;
use crate::runtime::clock::wall_time;
use crate::server::commands::latency::request_stats;
use crate::telemetry::metrics::Totals;
use crate::telemetry::requests::{CommandLatency, RequestStats};

/// Interval between samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Number of samples between requests for the other members' reports.
const SAMPLES_PER_REPORT: u64 = 3;
/// Number of samples retained: five minutes.
const SAMPLE_COUNT: usize = 150;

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
    members: Vec<(String, &'static str)>,
}

#[derive(Debug, Default)]
struct Samples {
    samples: VecDeque<Sample>,
    next_number: u64,
    is_stopped: bool,
}

/// The most recent samples.
#[derive(Clone, Debug, Default)]
pub(super) struct History(Arc<(Mutex<Samples>, Condvar)>);

impl History {
    fn guard(&self) -> MutexGuard<'_, Samples> {
        // Poisoning is harmless: a panic under the lock leaves a sample either added or not.
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes samples until [`History::end`].
    pub(super) fn record(&self, handle: &Handle) {
        let mut previous = block_on(request_stats(handle)).unwrap_or_default();
        let mut verdicts = Verdicts::new(Instant::now());
        while self.wait_interval(SAMPLE_INTERVAL) {
            // A stopped or hung core yields no sample, and the page shows the gap.
            if let Ok((mut sample, now)) = block_on(observe(handle, &previous)) {
                previous = now;
                handle.node().reports().set_times(sample.p99());
                let mut guard = self.guard();
                let sample_number = guard.next_number;
                sample.number = sample_number;
                guard.next_number += 1;
                guard.samples.push_back(sample);
                if guard.samples.len() > SAMPLE_COUNT {
                    guard.samples.pop_front();
                }
                drop(guard);
                self.0.1.notify_all();
                let is_due = sample_number.is_multiple_of(SAMPLES_PER_REPORT);
                if is_due && handle.is_replicated() {
                    // This fails if the node has not joined a cluster yet.
                    let _ = block_on(crate::peers::reports::poll_reports(handle));
                }
            }
            if let Ok(health) = block_on(handle.health()) {
                verdicts.observe(handle.node().events(), Instant::now(), &health);
            }
        }
    }

    /// Waits for `time`. Returns `false` if recording has stopped.
    fn wait_interval(&self, time: Duration) -> bool {
        let wait_result =
            self.0.1.wait_timeout_while(self.guard(), time, |guard| !guard.is_stopped);
        !wait_result.unwrap_or_else(PoisonError::into_inner).0.is_stopped
    }

    /// Returns the samples from `number` on, waiting up to two intervals for one to arrive. Returns
    /// `None` if recording has stopped.
    pub(super) fn since(&self, number: u64) -> Option<Vec<Sample>> {
        let must_wait = |guard: &mut Samples| !guard.is_stopped && guard.next_number <= number;
        let wait_result = self.0.1.wait_timeout_while(self.guard(), 2 * SAMPLE_INTERVAL, must_wait);
        let (guard, _) = wait_result.unwrap_or_else(PoisonError::into_inner);
        let new = guard.samples.iter().filter(|sample| sample.number >= number);
        (!guard.is_stopped).then(|| new.cloned().collect())
    }

    /// Stops recording, and wakes all threads that wait for a sample.
    pub(super) fn end(&self) {
        self.guard().is_stopped = true;
        self.0.1.notify_all();
    }
}

impl Sample {
    /// Returns the sequence number of the next sample.
    pub(super) const fn next(&self) -> u64 {
        self.number + 1
    }

    /// Returns the p99 read and write latency in microseconds, or 0 if there were no requests.
    fn p99(&self) -> [u32; 2] {
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it saturates")]
        [0, 1].map(|at| self.latencies[at].map_or(0, |it| it[1].ceil() as u32))
    }
}

/// Takes a sample. `previous` holds the cumulative latency histograms at the previous sample.
async fn observe(
    handle: &Handle,
    previous: &RequestStats,
) -> Result<(Sample, RequestStats), Error> {
    let (now, totals) = (request_stats(handle).await?, Totals::collect(handle).await?);
    let mut rates = [0.0; 3];
    let mut latencies = [None; 3];
    for (at, ((_, now), (_, previous))) in
        now.families().iter().zip(previous.families()).enumerate()
    {
        let since = since(now, &previous);
        rates[at] = count(&since) / SAMPLE_INTERVAL.as_secs_f64();
        latencies[at] = (!since.histogram.is_empty()).then(|| quantiles(&since));
    }
    let members = match handle.is_replicated() {
        true => Status::collect(handle).await?.members,
        false => Vec::new(),
    };
    let sample = Sample {
        number: 0,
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
    Ok((sample, now))
}

/// Returns the difference between two histograms, or all of `now` if they were reset in between.
fn since(now: &CommandLatency, previous: &CommandLatency) -> CommandLatency {
    let mut since = now.clone();
    if since.histogram.subtract(&previous.histogram).is_err() {
        since = now.clone();
    }
    since
}

#[expect(clippy::cast_precision_loss, reason = "f64 is precise enough")]
fn count(times: &CommandLatency) -> f64 {
    times.histogram.len() as f64
}

#[expect(clippy::cast_precision_loss, reason = "f64 is precise enough")]
fn quantiles(times: &CommandLatency) -> [f64; 3] {
    [0.5, 0.99, 0.999].map(|it| times.histogram.value_at_quantile(it) as f64 / 1_000.0)
}
