//! A job that stays open between the calls of a transaction, so that no other request can change what it
//! has read.
//!
//! It is a task like any other: it holds the locks of its keys, or is first in the
//! queue of its slot. It replays the log, and then waits for further calls. If the task has to start
//! over, it replays the longer log.
//!
//! The job waits only for a limited time, its *patience*. After that it releases everything, and the
//! caller starts another one. A slow or blocked caller therefore delays others only that long, and
//! cannot deadlock with them.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;

use gridkv_cluster::Token;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Action, DONE, Ending, Expected, Log, LoggedCall, Placement, Replay, Verdict, atomically, calls,
    in_scope,
};
use crate::commands::embedded::{Call, Output};
use crate::error::{Error, Result};
use crate::exec::job::{Job, JobResult, ReplicationHooks, retryable_with_key};
use crate::shard::View;

/// Each logged call adds this to the patience, so that waiting costs no less than another replay would.
const PATIENCE_PER_CALL: Duration = Duration::from_micros(10);
/// Results are not kept once the calls of a job have returned this many bytes.
const RESULT_BYTES_MAX: usize = 64 << 20;
/// The limits of [`WastedLocks`].
const WASTED_JOB_COUNT_MAX: usize = 256;
const WASTED_KEY_COUNT_MAX: usize = 64;

/// The result of a call, and its entry for the caller's log.
pub type Answer = (Result<Output, Error>, Arc<LoggedCall>);

/// The next action of the caller.
struct Request {
    /// The calls without results that precede it.
    deferred: Log,
    action: Action,
    answer: oneshot::Sender<Answer>,
}

/// How long a job waits for its caller.
#[derive(Clone, Debug)]
pub struct Patience {
    /// The time for each call.
    pub limit: Duration,
    /// Where the job records that it has waited in vain.
    pub wasted: Arc<WastedLocks>,
    /// True if expiries wait for the job too, instead of ending it with a conflict.
    pub defers_expiries: bool,
}

/// The times for which the latest jobs have held their locks in vain.
#[derive(Debug, Default)]
pub struct WastedLocks {
    count: AtomicU64,
    /// The number of each job, the hashes of its first keys, and its time.
    latest: Mutex<VecDeque<(u64, BTreeSet<u64>, Duration)>>,
}

fn hash_keys<'a>(calls: impl Iterator<Item = &'a Call>) -> BTreeSet<u64> {
    calls.flat_map(Call::keys).take(WASTED_KEY_COUNT_MAX).map(xxh3_64).collect()
}

impl WastedLocks {
    /// Returns the number of such jobs so far.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::SeqCst)
    }

    /// Returns the total time of the jobs that have followed the first `count`, and had a key of `calls`. It may be
    /// too low, because only the latest 256 jobs and the first 64 keys of each side are compared.
    pub fn time_since<'a>(&self, count: u64, calls: impl Iterator<Item = &'a Call>) -> Duration {
        if self.count() == count {
            return Duration::ZERO;
        }
        let keys = hash_keys(calls);
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        latest.iter().filter(|it| it.0 >= count && !it.1.is_disjoint(&keys)).map(|it| it.2).sum()
    }

    fn record(&self, log: &Log, time: Duration) {
        let keys = hash_keys(log.iter().map(|it| &it.call));
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        latest.truncate(WASTED_JOB_COUNT_MAX - 1);
        latest.push_front((self.count.fetch_add(1, Ordering::SeqCst), keys, time));
    }
}

impl From<Duration> for Patience {
    fn from(limit: Duration) -> Self {
        Self { limit, wasted: Arc::default(), defers_expiries: false }
    }
}

/// What the caller knows about its job.
struct Status {
    /// See [`Connection::home`].
    home: AtomicU64,
    has_expired: AtomicBool,
}

/// The caller's end of an interactive job. Dropping it ends the job without an effect, unless a commit
/// has been sent.
pub struct Connection {
    requests: mpsc::Sender<Request>,
    status: Arc<Status>,
    /// Completes when the job has ended.
    pub verdict: JobResult<Verdict>,
}

impl Connection {
    /// Returns a job that replays `log`, and then takes `action`. It starts by locking the keys of those
    /// calls and of `earlier`. The receiver gets the answer to a call.
    #[must_use]
    pub fn open(
        (log, action): (Log, Action),
        earlier: &Log,
        patience: impl Into<Patience>,
        placement: Placement<'_>,
    ) -> (Box<dyn Job>, Self, oneshot::AsyncReceiver<Answer>) {
        let known = calls(&log, &action).chain(earlier.iter().map(|it| &it.call));
        let (mut header, token) = placement.header(known);
        let plan = header.plan.get_or_insert_default();
        let patience = patience.into();
        (plan.is_interactive, plan.defers_expiries) = (true, patience.defers_expiries);
        plan.has_all_keys = false;
        let ((sender, requests), (answer, receiver)) = (mpsc::channel(), oneshot::async_channel());
        let status = Arc::new(Status { home: token.0.into(), has_expired: false.into() });
        let mut state = Interactive {
            log,
            current: Some((action, answer)),
            requests,
            status: Arc::clone(&status),
            patience,
            result_bytes: 0,
        };
        let tag_key = placement.is_replicated.then(|| header.key.clone());
        let work = move |view: &mut View| in_scope(view, tag_key.as_deref(), |it| state.run(it));
        let (job, verdict) = retryable_with_key(header, token, work, ReplicationHooks::default());
        (job, Self { requests: sender, status, verdict }, receiver)
    }

    /// Passes further calls without results to the job, and then an action. The receiver gets the answer to
    /// a call, unless the job ends first. The caller must then wake the [core](Connection::home).
    pub fn send(&self, deferred: Log, action: Action) -> oneshot::AsyncReceiver<Answer> {
        let (answer, receiver) = oneshot::async_channel();
        // The job may have ended.
        let _ = self.requests.send(Request { deferred, action, answer });
        receiver
    }

    /// Returns true if the job is known to have ended.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        Arc::strong_count(&self.status) == 1
    }

    /// Returns true if the job has stopped waiting for its caller. It can also end with a conflict or an error.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        self.status.has_expired.load(Ordering::SeqCst)
    }

    /// Returns a token of the core on which the job waits. See [`Core::wake_tasks`](crate::machine::Core::wake_tasks).
    #[must_use]
    pub fn home(&self) -> Token {
        Token(self.status.home.load(Ordering::Relaxed))
    }
}

/// The state of the job. It outlives a task that starts over.
struct Interactive {
    log: Log,
    /// The action that follows the log, until it has been answered.
    current: Option<(Action, oneshot::Sender<Answer>)>,
    requests: mpsc::Receiver<Request>,
    status: Arc<Status>,
    patience: Patience,
    result_bytes: usize,
}

impl Interactive {
    fn run(&mut self, view: &mut View) -> Result<Verdict> {
        if self.status.has_expired.load(Ordering::SeqCst) {
            return Ok(Verdict::Expired);
        }
        let Some(home) = view.task_home() else { return Err(view.suspend()) };
        self.status.home.store(home.0, Ordering::Relaxed);
        atomically(view, |view| self.serve(view))
    }

    fn serve(&mut self, view: &mut View) -> Result<Ending> {
        let (mut replay, mut replayed_count) = (Replay::default(), 0);
        loop {
            if !replay.matches(view, &self.log[replayed_count..])? {
                return Ok(Ending::Undo(Verdict::Conflict));
            }
            match &self.current {
                None => {}
                Some((Action::Commit, _)) => return Ok(Ending::Commit),
                Some((Action::Abort, _)) => return Ok(Ending::Undo(DONE)),
                Some((Action::Call(call), _)) => {
                    let Some(result) = replay.run(view, call)? else {
                        return Ok(Ending::Undo(Verdict::Conflict));
                    };
                    view.validate_reads()?;
                    self.answer(result);
                }
            }
            replayed_count = self.log.len();
            let Some(Request { deferred, action, answer }) = self.next_request(view)? else {
                self.status.has_expired.store(true, Ordering::SeqCst);
                return Ok(Ending::Undo(Verdict::Expired));
            };
            self.log.extend(deferred);
            self.current = Some((action, answer));
        }
    }

    fn answer(&mut self, result: Result<Output, Error>) {
        let Some((Action::Call(call), sender)) = self.current.take() else {
            unreachable!("only a call has an answer")
        };
        self.result_bytes += result.as_ref().map_or(0, Output::memory_bytes);
        let expected = if self.result_bytes <= RESULT_BYTES_MAX {
            Expected::Result(result.clone())
        } else {
            Expected::Forgotten
        };
        let logged = Arc::new(LoggedCall { call, expected });
        self.log.push(Arc::clone(&logged));
        // The caller may have left.
        let _ = sender.send((result, logged));
    }

    /// Returns `None` if the caller has left, or takes too long.
    fn next_request(&self, view: &mut View) -> Result<Option<Request>> {
        let call_count = u32::try_from(self.log.len()).unwrap_or(u32::MAX);
        let patience = self.patience.limit.saturating_add(PATIENCE_PER_CALL * call_count);
        let deadline = view.budget().clock().monotonic().saturating_add(patience);
        loop {
            match self.requests.try_recv() {
                Ok(request) => return Ok(Some(request)),
                Err(mpsc::TryRecvError::Empty) if view.budget().clock().monotonic() < deadline => {
                    view.wait_for_caller()?;
                }
                Err(mpsc::TryRecvError::Empty) => {
                    self.patience.wasted.record(&self.log, patience);
                    return Ok(None);
                }
                Err(mpsc::TryRecvError::Disconnected) => return Ok(None),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::embedded::strings::StringRead;

    #[test]
    fn only_later_jobs_on_the_same_keys_count() {
        let (wasted, call) =
            (WastedLocks::default(), |key: &[u8]| Call::new(StringRead::Exists, key));
        for (key, seconds) in [(b"own", 1), (b"own", 2), (b"far", 4), (b"own", 8)] {
            let logged = LoggedCall { call: call(key), expected: Expected::Success };
            wasted.record(&vec![Arc::new(logged)], Duration::from_secs(seconds));
        }
        assert_eq!(wasted.time_since(1, [call(b"own")].iter()), Duration::from_secs(10));
    }
}
