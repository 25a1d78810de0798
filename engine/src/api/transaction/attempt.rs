//! One attempt of a transaction: its log, and the three ways in which it gets a result.
//!
//! | way | used | validates the earlier results by |
//! |---|---|---|
//! | a read in the calling thread | for strings in memory, until a core has run a call | reading their versions again |
//! | a replay | otherwise | running their calls again |
//! | an interactive job | after a conflict, and for a long log | holding their locks |
//!
//! Between two calls, the application may take a lock of its own, for which the owner of an interactive job is waiting.
//! An attempt therefore waits only briefly for a later call while another attempt has such a job. It then starts over,
//! which drops the application's lock, and takes the locks of its keys first. This is *wait-die* (Rosenkrantz et al.,
//! "System Level Concurrency Control for Distributed Database Systems", 1978).
//!
//! The application may also take its lock before the first call. That call starts over too, but only while another
//! transaction has outlasted its locks, because the next attempts then lock their keys before any of their code runs.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_lite::future::{or, pending};
use gridkv_cluster::quorum::Level;
use gridkv_cluster::{Version, WallTime};
use gridkv_core::commands::embedded::output::FromOutput as _;
use gridkv_core::commands::embedded::strings::StringRead;
use gridkv_core::commands::embedded::transaction::interactive::{Connection, Patience};
use gridkv_core::commands::embedded::transaction::{
    Action, Expected, Log, LoggedCall, Placement, Verdict, replay_job,
};
use gridkv_core::commands::embedded::{Call, Effect, Operation, Output};
use gridkv_core::error::Error;
use gridkv_core::exec::job::Access;
use gridkv_storage::Record;

use crate::api::handle::Handle;
use crate::api::keyspaces::{CATALOG_KEY, prefix_in};
use crate::api::operations::reply::Request;
use crate::clock::wall_time;
use crate::runtime::mailbox::Message;
use crate::runtime::node::Node;
use crate::runtime::state::CoreState;

/// A longer log is not replayed for each call, which would take quadratic time.
const REPLAYED_COUNT_MAX: usize = 32;
const REPLAYED_BYTES_MAX: usize = 256 << 10;
/// Reads in the calling thread take quadratic time too, but each step is far cheaper.
const DIRECT_COUNT_MAX: usize = 256;
/// An interactive job waits at least this long for the next call.
const PATIENCE_MIN: Duration = Duration::from_millis(20);
/// The patience doubles if an attempt loses its locks, and is at least twice the time that it took. A transaction that
/// has still outlasted a long one this often is waiting for something that its own locks delay.
const LONG_PATIENCE: Duration = Duration::from_secs(1);
/// How long a later call waits while another attempt has locks. It doubles if the same call times out again, so that
/// slow calls finish too.
const LOCK_WAIT_MIN: Duration = Duration::from_millis(50);
/// Beyond this time for each call, a replay has probably waited for locks.
const REPLAY_TIME_PER_CALL_MAX: Duration = Duration::from_millis(10);
const OVERRUN_COUNT_MAX: u8 = 3;
/// After this many conflicts despite its locks, a transaction is probably slower than the expiries of its keys.
const LOCKED_CONFLICT_COUNT_MAX: u8 = 2;
const DEADLOCK: &str =
    "the transaction keeps losing its locks; it probably waits for another call on its keys";

/// A result of the attempt is outdated, so it must start over.
pub(super) struct Conflict;

/// The outer error has ended only the call.
pub(super) type Checked<T> = Result<Result<T, Conflict>, Error>;

/// Changes whenever a record does. `None` stands for an absent key.
type Stamp = Option<(Version, Option<WallTime>)>;

fn stamp_of(record: Option<&Record<'_>>) -> Stamp {
    record.map(|it| (it.version, it.expires_at))
}

pub(super) struct Attempt {
    handle: Handle,
    log: Log,
    log_bytes: usize,
    /// The positions in the log of the reads in the calling thread. `None` once there is another result.
    direct_reads: Option<Vec<(usize, Stamp)>>,
    /// Set if calls use an interactive job.
    patience: Option<Duration>,
    /// In a cluster, the time that the latest job took to replay the log. The next one waits at least that long, so
    /// that the replays of a slow caller take no longer than its own work.
    replay_time: Duration,
    job: Option<OpenJob>,
    /// True if a job has stopped waiting for this attempt.
    has_lost_locks: bool,
    /// The number of earlier attempts that have lost their locks despite a [`LONG_PATIENCE`].
    overrun_count: u8,
    /// The number of conflicts that jobs have found after they had answered a call.
    locked_conflict_count: u8,
    /// The calls of the earlier attempts, whose keys this one probably needs too.
    previous: Log,
    /// The call that has met a conflict. The next attempt probably needs its keys too.
    unfinished: Option<Call>,
    /// See [`LOCK_WAIT_MIN`].
    lock_wait: Duration,
    /// True if a first call has timed out. See [`Attempt::lock_early`].
    locks_early: bool,
    /// True while the log has only the call with which that method has taken the locks.
    has_only_probe: bool,
    /// Set once an earlier attempt has lost its locks.
    overrun: Option<Overrun>,
    /// The names of the keyspaces that it or an earlier attempt has used, with their prefixes.
    keyspaces: Vec<(Arc<str>, Vec<u8>)>,
    /// The entry of [`Attempt::read_catalog`] in the log, and its position.
    catalog_read: Option<(usize, Arc<LoggedCall>)>,
}

/// Counts a transaction in [`Node::overrun_transaction_count`].
struct Overrun(Arc<Node>);

impl Overrun {
    fn new(node: &Arc<Node>) -> Self {
        node.overrun_transaction_count.fetch_add(1, Ordering::SeqCst);
        Self(Arc::clone(node))
    }
}

impl Drop for Overrun {
    fn drop(&mut self) {
        self.0.overrun_transaction_count.fetch_sub(1, Ordering::SeqCst);
    }
}

/// An interactive job. Dropping it releases its locks.
struct OpenJob {
    handle: Handle,
    /// `None` only during the drop.
    connection: Option<Connection>,
    /// The length of the part of the log that the job has received.
    sent_count: usize,
}

impl OpenJob {
    fn new(handle: &Handle, connection: Connection) -> Self {
        handle.node().interactive_job_count.fetch_add(1, Ordering::SeqCst);
        Self { handle: handle.clone(), connection: Some(connection), sent_count: 0 }
    }

    fn connection(&mut self) -> &mut Connection {
        self.connection.as_mut().expect("the connection lives until drop")
    }
}

impl Drop for OpenJob {
    fn drop(&mut self) {
        self.handle.node().interactive_job_count.fetch_sub(1, Ordering::SeqCst);
        if let Some(home) = self.connection.take().map(|it| it.home()) {
            wake(&self.handle, home);
        }
    }
}

fn wake(handle: &Handle, home: gridkv_cluster::Token) {
    let (node, wake) = (handle.node(), |state: &mut CoreState| state.core.wake_tasks());
    node.ports[node.layout.core_of(home)].post_now(Message::Call(Box::new(wake)));
}

/// Returns after `wait` if the node has more than `own_count` interactive jobs, and otherwise never.
async fn time_out_lock_wait(node: &Node, core: usize, wait: Duration, own_count: usize) {
    if node.interactive_job_count.load(Ordering::SeqCst) > own_count {
        let (at, (sender, receiver)) = (Instant::now() + wait, oneshot::channel());
        let alarm = Box::new(move || _ = sender.send(()));
        let set = move |state: &mut CoreState| state.alarms.entry(at).or_default().push(alarm);
        node.ports[core].post_now(Message::Call(Box::new(set)));
        if receiver.await.is_ok() {
            return;
        }
    }
    pending::<()>().await;
}

impl Attempt {
    pub(super) fn new(handle: Handle) -> Self {
        Self {
            direct_reads: (!handle.is_replicated()).then(Vec::new),
            handle: handle.with_level(Level::Linearizable),
            log: Log::new(),
            log_bytes: 0,
            patience: None,
            replay_time: Duration::ZERO,
            job: None,
            has_lost_locks: false,
            overrun_count: 0,
            locked_conflict_count: 0,
            previous: Log::new(),
            unfinished: None,
            lock_wait: LOCK_WAIT_MIN,
            locks_early: false,
            has_only_probe: false,
            overrun: None,
            keyspaces: Vec::new(),
            catalog_read: None,
        }
    }

    /// Returns the attempt that follows this one, which has met a conflict.
    ///
    /// `time` is its duration without the waits for the store. The time for which jobs have held the locks of its
    /// keys in vain, after the first `wasted_count` of the node, does not count either. Otherwise deadlocked
    /// transactions would multiply each other's patience through a lock of the application.
    pub(super) fn next(&mut self, time: Duration, wasted_count: u64) -> Result<Self, Error> {
        self.release_locks();
        let is_overrun = self.has_lost_locks && self.patience.is_some_and(|it| it >= LONG_PATIENCE);
        let overrun_count = self.overrun_count + u8::from(is_overrun);
        if overrun_count == OVERRUN_COUNT_MAX {
            return Err(Error::Limit(DEADLOCK.into()));
        }
        let patience =
            self.patience.unwrap_or_default().saturating_mul(1 + u32::from(self.has_lost_locks));
        if let Some(call) = self.unfinished.take() {
            self.push(Arc::new(LoggedCall { call, expected: Expected::Success }));
        }
        // An attempt that has ended early must not make the next one forget the later keys.
        let mut previous = std::mem::take(&mut self.log);
        previous.extend(self.previous.drain(..).skip(previous.len()));
        let calls = previous.iter().map(|it| &it.call);
        let wasted = self.handle.node().wasted_locks.time_since(wasted_count, calls);
        let patience = patience.max(time.saturating_sub(wasted).saturating_mul(2));
        let overrun = self.overrun.take();
        Ok(Self {
            overrun_count,
            overrun: overrun
                .or_else(|| self.has_lost_locks.then(|| Overrun::new(self.handle.node()))),
            locked_conflict_count: self.locked_conflict_count,
            locks_early: self.locks_early,
            lock_wait: self.lock_wait,
            direct_reads: None,
            patience: Some(patience.max(PATIENCE_MIN)),
            previous,
            keyspaces: std::mem::take(&mut self.keyspaces),
            ..Self::new(self.handle.clone())
        })
    }

    /// Locks the keys of the previous attempt, if the application may hold a lock of its own during its first call.
    pub(super) async fn lock_early(&mut self) {
        if let Some(first) = self.previous.first().filter(|_| self.locks_early) {
            let probe = Call::new(StringRead::Exists, first.call.key()).made_at(wall_time());
            let core = self.handle.node().layout.core_of(self.handle.token_of(probe.key()));
            // An error that lasts is reported by the first call of the application.
            let _ = self.dispatch(core, Action::Call(probe)).await;
            self.has_only_probe = true;
        }
    }

    pub(super) fn release_locks(&mut self) {
        self.job = None;
    }

    /// Runs a call. If the future is dropped, the attempt goes on without the call.
    pub(super) async fn run(&mut self, request: Request) -> Checked<Output> {
        match request {
            Request::Ready(call) if self.uses_keyspaces() => {
                Box::pin(self.run_beside_keyspaces(call)).await
            }
            Request::Ready(call) => self.run_call(call).await,
            Request::InKeyspace(name, call) => Box::pin(self.run_in_keyspace(name, call)).await,
            Request::Invalid(error) => Err(error),
        }
    }

    async fn run_in_keyspace(&mut self, name: Arc<str>, call: Box<Call>) -> Checked<Output> {
        let prefix = match self.keyspaces.iter().find(|it| it.0 == name) {
            Some((_, prefix)) => prefix.clone(),
            None => {
                if self.locks_catalog() {
                    self.release_locks();
                }
                // Creating the keyspace changes the catalog, which the next check reads again.
                if let Some(at) = self.catalog_position() {
                    self.release_locks();
                    self.log.remove(at);
                }
                let prefix = self.handle.keyspace_prefix(&name, Effect::Produce).await?;
                self.keyspaces.push((Arc::clone(&name), prefix.clone()));
                prefix
            }
        };
        self.run_beside_keyspaces(call.with_prefix(&prefix)).await
    }

    /// The catalog is not part of the transaction, so a drop of one of its keyspaces is detected after each call
    /// with a result, and before the commit.
    async fn run_beside_keyspaces(&mut self, call: Call) -> Checked<Output> {
        if call.operation().is_deferrable() {
            return self.run_call(call).await;
        }
        let unchecked = Unchecked { len: self.log.len(), attempt: self };
        let result = unchecked.attempt.run_call(call).await;
        let is_outdated = unchecked.attempt.has_dropped_keyspace().await?;
        std::mem::forget(unchecked);
        if is_outdated { Ok(Err(Conflict)) } else { result }
    }

    /// Forgets the keyspaces if one of them has been dropped.
    async fn has_dropped_keyspace(&mut self) -> Result<bool, Error> {
        if !self.uses_keyspaces() {
            return Ok(false);
        }
        if self.locks_catalog() {
            let Ok(catalog) = self.read_catalog().await? else { return Ok(true) };
            let catalog = Option::<Vec<u8>>::from_output(catalog)?.unwrap_or_default();
            let is_dropped =
                |(name, prefix): &(Arc<str>, _)| prefix_in(&catalog, name).as_ref() != Some(prefix);
            if self.keyspaces.iter().any(is_dropped) {
                self.keyspaces.clear();
            }
            return Ok(!self.uses_keyspaces());
        }
        for (name, prefix) in &self.keyspaces {
            if self.handle.keyspace_prefix(name, Effect::Consume).await? != *prefix {
                self.keyspaces.clear();
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads the catalog as a call of the attempt, unless that has been done.
    async fn read_catalog(&mut self) -> Checked<Output> {
        if let Some(Expected::Result(result)) =
            self.catalog_position().map(|at| &self.log[at].expected)
        {
            return result.clone().map(Ok);
        }
        let call = Call::new(StringRead::Get, CATALOG_KEY.as_bytes());
        let result = self.send(Action::Call(call)).await;
        if matches!(result, Ok(Ok(_))) {
            self.catalog_read = self.log.last().map(|it| (self.log.len() - 1, Arc::clone(it)));
        }
        result
    }

    /// Returns the position of that call, unless it has been removed from the log.
    fn catalog_position(&self) -> Option<usize> {
        let (at, logged) = self.catalog_read.as_ref()?;
        Arc::ptr_eq(self.log.get(*at)?, logged).then_some(*at)
    }

    /// Returns true if only this attempt can read the catalog. In a cluster, its locks cover a whole slot.
    fn locks_catalog(&mut self) -> bool {
        let slot_of = |key: &[u8]| self.handle.token_of(key).slot();
        self.handle.is_replicated()
            && self.job.as_mut().is_some_and(|it| !it.connection().has_ended())
            && self.log.first().map(|it| slot_of(it.call.key()))
                == Some(slot_of(CATALOG_KEY.as_bytes()))
    }

    /// Returns true if a call may need more than [`Attempt::run_at_once`] to be valid.
    pub(super) const fn uses_keyspaces(&self) -> bool {
        !self.keyspaces.is_empty()
    }

    async fn run_call(&mut self, call: Call) -> Checked<Output> {
        match self.run_at_once(call)? {
            Ok(output) => Ok(Ok(output)),
            Err(call) => self.send(Action::Call(call)).await,
        }
    }

    /// Runs a call in this thread, or returns it if it needs a core.
    pub(super) fn run_at_once(&mut self, call: Call) -> Result<Result<Output, Call>, Error> {
        if std::mem::take(&mut self.has_only_probe) && self.check_tags(&call).is_err() {
            // This attempt uses another hash tag than the previous one.
            self.log.clear();
            self.release_locks();
        }
        self.check_tags(&call)?;
        let call = call.made_at(wall_time());
        if call.operation().is_deferrable() {
            self.push(Arc::new(LoggedCall { call, expected: Expected::Success }));
            return Ok(Ok(().into()));
        }
        if let Some((output, stamp)) = self.read_directly(&call) {
            let position = self.log.len();
            self.direct_reads.iter_mut().for_each(|reads| reads.push((position, stamp)));
            self.push(Arc::new(LoggedCall {
                call,
                expected: Expected::Result(Ok(output.clone())),
            }));
            return Ok(Ok(output));
        }
        self.direct_reads = None;
        if self.log.len() >= REPLAYED_COUNT_MAX || self.log_bytes > REPLAYED_BYTES_MAX {
            self.patience.get_or_insert(PATIENCE_MIN);
        }
        Ok(Err(call))
    }

    /// Commits the attempt, or else makes sure that its results can be relied on.
    pub(super) async fn finish(&mut self, should_commit: bool) -> Checked<Output> {
        let has_writes = self.log.iter().any(|it| it.call.operation().effect() != Effect::Read);
        let action = if should_commit && has_writes { Action::Commit } else { Action::Abort };
        // Only an interactive job returns results before they are confirmed and durable.
        let is_confirmed = self.patience.is_none() || self.log.is_empty();
        if matches!(action, Action::Abort) && is_confirmed {
            return Ok(Ok(().into()));
        }
        if matches!(action, Action::Commit) && self.has_dropped_keyspace().await? {
            return Ok(Err(Conflict));
        }
        self.send(action).await
    }

    fn push(&mut self, logged: Arc<LoggedCall>) {
        self.log_bytes += logged.memory_bytes();
        self.log.push(logged);
    }

    fn check_tags(&self, call: &Call) -> Result<(), Error> {
        if !self.handle.is_replicated() {
            return Ok(());
        }
        let token_key = self.handle.node().token_keys.current();
        let tag = token_key.hash_tag(self.log.first().map_or(call, |it| &it.call).key());
        if call.keys().all(|key| token_key.hash_tag(key) == tag) {
            Ok(())
        } else {
            Err(Error::WrongTag)
        }
    }

    /// Reads a string in this thread, if all results so far are then known to be from one point in time.
    ///
    /// A record whose version is unchanged has not been written in between. An absent key has no version,
    /// so there may be only one, and that point is when it is read again.
    fn read_directly(&self, call: &Call) -> Option<(Output, Stamp)> {
        let reads = self.direct_reads.as_ref().filter(|_| self.log.len() < DIRECT_COUNT_MAX)?;
        let is_written = |it: &Arc<LoggedCall>| {
            it.expected == Expected::Success && it.call.keys().any(|key| key == call.key())
        };
        // A time to live must be computed from the time of the call.
        let is_direct =
            matches!(call.operation(), Operation::StringRead(it) if *it != StringRead::TimeToLive);
        if !is_direct || self.log.iter().any(is_written) {
            return None;
        }
        let read =
            |record: Option<&Record<'_>>| Some((call.read(record, wall_time)?, stamp_of(record)));
        let (output, stamp) = self.handle.read_record(call.key(), read)?;
        if reads.is_empty() {
            return Some((output, stamp));
        }
        let all = reads.iter().map(|(at, stamp)| (self.log[*at].call.key(), *stamp));
        let is_unchanged = |(key, stamp): (&[u8], Stamp)| {
            self.handle.read_record(key, |record| Some(stamp_of(record))) == Some(stamp)
        };
        let mut absent = all.clone().filter(|it| it.1.is_none());
        let is_consistent = match (absent.next(), absent.next(), stamp) {
            (None, ..) => all.clone().all(is_unchanged),
            (Some(absent), None, Some(_)) => {
                let mut present =
                    all.clone().filter(|it| it.1.is_some()).chain([(call.key(), stamp)]);
                is_unchanged(absent) && present.all(is_unchanged)
            }
            _ => false,
        };
        is_consistent.then_some((output, stamp))
    }

    /// Has a core take an action, and logs a call with its result.
    async fn send(&mut self, action: Action) -> Checked<Output> {
        let first = match (self.log.first(), &action) {
            (Some(first), _) => &first.call,
            (None, Action::Call(call)) => call,
            (None, _) => unreachable!("an empty attempt needs no job"),
        };
        let core = self.handle.node().layout.core_of(self.handle.token_of(first.key()));
        let is_commit = matches!(action, Action::Commit);
        let is_later = self.log.iter().any(|it| it.expected != Expected::Success);
        let overrun_count = self.handle.node().overrun_transaction_count.load(Ordering::SeqCst);
        let may_deadlock = is_later || overrun_count > self.overrun.is_some().into();
        let verdict = match &action {
            Action::Call(call) if may_deadlock => {
                self.send_impatiently(core, call.clone(), is_later).await
            }
            _ => self.dispatch(core, action).await,
        };
        match verdict {
            Ok(Verdict::Done(result)) => result.map(Ok),
            Ok(Verdict::Conflict | Verdict::Expired) => Ok(Err(Conflict)),
            Err(error) if is_commit => Err(error),
            Err(Error::Unknown { why }) => Err(Error::NotApplied { why }),
            Err(error) => Err(self.handle.refine(error, Access::Read, core)),
        }
    }

    async fn dispatch(&mut self, core: usize, action: Action) -> Result<Verdict, Error> {
        match self.patience {
            None => self.replay(core, action).await,
            Some(patience) => self.interact(core, action, patience).await,
        }
    }

    /// Runs a call, but ends with a conflict if it may be waiting for locks. `is_later` is true if the application has
    /// had a result before.
    async fn send_impatiently(
        &mut self,
        core: usize,
        call: Call,
        is_later: bool,
    ) -> Result<Verdict, Error> {
        let has_lost_locks =
            self.has_lost_locks || self.job.as_mut().is_some_and(|it| it.connection().has_ended());
        // Such attempts make each other lose their locks. Their waits must not grow like their patience.
        let wait = if has_lost_locks { LOCK_WAIT_MIN } else { self.lock_wait };
        let node = Arc::clone(self.handle.node());
        let own_count = self.patience.is_some().into();
        let work = async { Some(self.dispatch(core, Action::Call(call.clone())).await) };
        let timeout = async {
            time_out_lock_wait(&node, core, wait, own_count).await;
            None
        };
        // The work is polled first, so every job ahead of it has been counted.
        let verdict = or(work, timeout).await;
        if verdict.is_none() {
            // A call that no earlier attempt has reached has probably waited for a key that was not locked.
            if !has_lost_locks && is_later && self.log.len() < self.previous.len() {
                self.lock_wait = wait.saturating_mul(2);
            }
            self.locks_early |= !is_later;
        }
        let verdict = verdict.unwrap_or(Ok(Verdict::Conflict));
        if matches!(verdict, Ok(Verdict::Conflict)) {
            self.unfinished = Some(call);
        }
        verdict
    }

    fn placement(&self) -> Placement<'_> {
        let token_key = self.handle.node().token_keys.current();
        Placement { token_key, is_replicated: self.handle.is_replicated() }
    }

    async fn replay(&mut self, core: usize, action: Action) -> Result<Verdict, Error> {
        let call = if let Action::Call(call) = &action { Some(call.clone()) } else { None };
        let (job, verdict) = replay_job(self.log.clone(), action, self.placement());
        self.handle.caller().post(core, Message::Job(job)).await?;
        let verdict = self.handle.caller().wait_for(verdict).await??;
        if let (Some(call), Verdict::Done(result)) = (call, &verdict) {
            self.push(Arc::new(LoggedCall { call, expected: Expected::Result(result.clone()) }));
        }
        Ok(verdict)
    }

    async fn interact(
        &mut self,
        core: usize,
        action: Action,
        patience: Duration,
    ) -> Result<Verdict, Error> {
        // If this future is dropped, so is the job, which may have run the call.
        let mut open = self.job.take();
        let ended = open.take_if(|it| it.connection().has_ended());
        self.has_lost_locks |= ended.is_some_and(|mut it| it.connection().has_expired());
        loop {
            let replayed_at = (open.is_none() && self.handle.is_replicated()).then(Instant::now);
            let (mut job, answer) = match open.take() {
                Some(mut job) => {
                    let deferred = self.log[job.sent_count..].to_vec();
                    let answer = job.connection().send(deferred, action.clone());
                    wake(&self.handle, job.connection().home());
                    (job, answer)
                }
                None => {
                    let start = (self.log.clone(), action.clone());
                    let wasted = Arc::clone(&self.handle.node().wasted_locks);
                    let defers_expiries = self.locked_conflict_count >= LOCKED_CONFLICT_COUNT_MAX;
                    let limit = patience.max(self.replay_time);
                    let patience = Patience { limit, wasted, defers_expiries };
                    let (job, connection, answer) =
                        Connection::open(start, &self.previous, patience, self.placement());
                    let open = OpenJob::new(&self.handle, connection);
                    self.handle.caller().post(core, Message::Job(job)).await?;
                    (open, answer)
                }
            };
            if let Ok((result, logged)) = self.handle.caller().wait_for(answer).await {
                if let Some(at) = replayed_at {
                    let call_count = u32::try_from(self.log.len()).unwrap_or(u32::MAX);
                    self.replay_time = at.elapsed().min(REPLAY_TIME_PER_CALL_MAX * call_count);
                }
                self.push(logged);
                job.sent_count = self.log.len();
                self.job = Some(job);
                return Ok(Verdict::Done(result));
            }
            let verdict = (&mut job.connection().verdict).await;
            // The job has ended, so it need not be woken.
            job.connection = None;
            match verdict.map_err(|_| Error::Interrupted)?? {
                Verdict::Expired => self.has_lost_locks = true,
                Verdict::Conflict if job.sent_count > 0 => {
                    self.locked_conflict_count = self.locked_conflict_count.saturating_add(1);
                    return Ok(Verdict::Conflict);
                }
                verdict => return Ok(verdict),
            }
        }
    }
}

/// Removes a call from the log unless it is forgotten, because the caller does not get its result.
struct Unchecked<'a> {
    attempt: &'a mut Attempt,
    len: usize,
}

impl Drop for Unchecked<'_> {
    fn drop(&mut self) {
        self.attempt.log.truncate(self.len);
        self.attempt.direct_reads = None;
        self.attempt.release_locks();
    }
}
