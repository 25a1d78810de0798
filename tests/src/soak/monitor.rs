//! State shared by the threads of a soak test: the round, the first failure, counters and
//! latencies.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use super::WRITER_COUNT;
use crate::client::encode;
use crate::cluster::failover::{CallOutcome, FailoverClient, NO_CONNECTION, NO_REPLY};
use crate::key_model::Counter;

/// Time after which an expected event is considered never to happen. Even a slow machine needs far
/// less.
pub(super) const LIVENESS_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Debug)]
pub(super) struct Monitor {
    state: Mutex<State>,
    interrupted: Arc<AtomicBool>,
}

#[derive(Debug)]
pub(super) struct State {
    /// Number of faults from which the cluster has recovered.
    pub(super) round: u64,
    /// Set when the clients should stop.
    pub(super) is_stopping: bool,
    /// Set while a disk has failed. Its node then rejects writes, and may stop a core.
    pub(super) has_failed_disk: bool,
    /// Set from the start of an overload until the nodes have recovered. Nodes may then lack memory.
    pub(super) is_overloaded: bool,
    pub(super) failure: Option<String>,
    pub(super) counters: [Counter; 3],
    /// Numbers of successful requests and received messages, by command family.
    pub(super) succeeded: BTreeMap<&'static str, u64>,
    /// Numbers of failed requests, by error code.
    pub(super) failed: BTreeMap<String, u64>,
    /// Latencies of the successful requests since the last sample, in microseconds.
    pub(super) latencies: Histogram<u64>,
    /// The longest gap between two successful replies to one client in this round, without scans.
    pub(super) outage: Duration,
    /// The longest time that a client spent scanning within such a gap.
    pub(super) scan_time: Duration,
    /// Time of each writer's last successful reply.
    pub(super) served_at: BTreeMap<u16, Instant>,
    /// For each listener, the time up to which it has received all expected notifications, and what
    /// it is waiting for.
    pub(super) pending: BTreeMap<u16, (Instant, String)>,
}

impl Monitor {
    pub(super) fn new(interrupted: Arc<AtomicBool>) -> Self {
        let state = State {
            round: 0,
            is_stopping: false,
            has_failed_disk: false,
            is_overloaded: false,
            failure: None,
            counters: Default::default(),
            succeeded: BTreeMap::new(),
            failed: BTreeMap::new(),
            latencies: Histogram::new(2).expect("the precision is valid"),
            outage: Duration::ZERO,
            scan_time: Duration::ZERO,
            served_at: BTreeMap::new(),
            pending: BTreeMap::new(),
        };
        Self { state: Mutex::new(state), interrupted }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn round(&self) -> u64 {
        self.state().round
    }

    pub(super) fn count(&self, family: &'static str) {
        *self.state().succeeded.entry(family).or_default() += 1;
    }

    /// Sends commands and counts their outcome. Returns an error for any error reply that no fault
    /// can explain.
    pub(super) fn request<T: AsRef<[u8]>>(
        &self,
        caller: &mut FailoverClient,
        family: &'static str,
        commands: &[Vec<T>],
    ) -> Result<CallOutcome, String> {
        let bytes: Vec<u8> = commands.iter().flat_map(|args| encode(args)).collect();
        let sent_at = Instant::now();
        let outcome = caller.pipeline(&bytes, commands.len());
        if matches!(outcome, CallOutcome::Value(_)) {
            let micros = u64::try_from(sent_at.elapsed().as_micros()).unwrap_or(u64::MAX);
            self.state().latencies.record(micros).expect("the histogram grows");
        }
        self.record(family, outcome)
    }

    /// Counts and checks an outcome like [`Self::request`], without recording a latency.
    pub(super) fn record(
        &self,
        family: &'static str,
        outcome: CallOutcome,
    ) -> Result<CallOutcome, String> {
        let outcome = match outcome {
            CallOutcome::Unknown(error)
                if self.is_disk_failure(&error) || self.is_overload(&error) =>
            {
                CallOutcome::Refused(error)
            }
            outcome => outcome,
        };
        let code = match &outcome {
            CallOutcome::Value(_) => {
                self.count(family);
                return Ok(outcome);
            }
            // Nothing was sent. Clients also try the unused node position, so this says nothing
            // about the nodes.
            CallOutcome::Refused(error) if error == NO_CONNECTION => return Ok(outcome),
            CallOutcome::Unknown(error) if error == NO_REPLY => error,
            CallOutcome::Unknown(error) if !error.starts_with("UNKNOWN") => {
                return Err(format!("a {family} request failed with `{error}`"));
            }
            CallOutcome::Refused(error) | CallOutcome::Unknown(error) => {
                error.split(' ').next().unwrap_or(error)
            }
        };
        *self.state().failed.entry(code.to_owned()).or_default() += 1;
        Ok(outcome)
    }

    /// Returns true if a failed disk explains this error. Such a request must have had no effect.
    fn is_disk_failure(&self, error: &str) -> bool {
        self.state().has_failed_disk && ["MISCONF", "ERR"].iter().any(|it| error.starts_with(it))
    }

    /// Returns true if an overload explains this error. Such a request must have had no effect.
    fn is_overload(&self, error: &str) -> bool {
        self.state().is_overloaded && error.starts_with("OOM")
    }

    /// Records that a writer received a successful reply, and has scanned for `scan_time` since its
    /// previous one. A scan visits the entire index, so it takes long even without a fault.
    pub(super) fn record_served(&self, writer: u16, scan_time: Duration) {
        let mut state = self.state();
        if let Some(previous) = state.served_at.insert(writer, Instant::now()) {
            state.outage = state.outage.max(previous.elapsed().saturating_sub(scan_time));
            state.scan_time = state.scan_time.max(scan_time);
        }
    }

    /// Waits until each writer has received another successful reply.
    pub(super) fn wait_for_writers(&self) -> Result<(), String> {
        let started_at = Instant::now();
        self.wait_for("all writers to be served", || {
            let count = self.state().served_at.values().filter(|at| **at > started_at).count();
            (count == usize::from(WRITER_COUNT)).then_some(()).ok_or_else(|| format!("{count} are"))
        })
    }

    /// Returns an error if the run has failed or was interrupted.
    pub(super) fn check(&self) -> Result<(), String> {
        if self.interrupted.load(Ordering::Relaxed) {
            return Err("interrupted".to_owned());
        }
        self.state().failure.clone().map_or(Ok(()), Err)
    }

    /// Sleeps for `duration`, returning early with an error if the run has to stop.
    pub(super) fn sleep(&self, duration: Duration) -> Result<(), String> {
        let deadline = Instant::now() + duration;
        while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
            self.check()?;
            std::thread::sleep(remaining.min(Duration::from_millis(100)));
        }
        Ok(())
    }

    /// Retries an attempt until it succeeds. Fails with the last error after [`LIVENESS_TIMEOUT`].
    pub(super) fn wait_for<T>(
        &self,
        what: &str,
        mut attempt: impl FnMut() -> Result<T, String>,
    ) -> Result<T, String> {
        let started_at = Instant::now();
        loop {
            match attempt() {
                Ok(value) => return Ok(value),
                Err(_) if started_at.elapsed() < LIVENESS_TIMEOUT => {
                    self.sleep(Duration::from_millis(200))?;
                }
                Err(error) => {
                    return Err(format!(
                        "timed out after {LIVENESS_TIMEOUT:?} waiting for {what}: {error}"
                    ));
                }
            }
        }
    }
}
