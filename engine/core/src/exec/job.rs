//! Jobs: closures that run on a core and return a result to a waiting caller. Embedded API calls
//! and the steps of task commands are jobs.
//!
//! A job whose value is on disk waits for the read and is then repeated. One that cannot know its
//! reads in advance, or takes long, is repeated as a task. Its result is returned once its writes
//! are durable.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gridkv_cluster::quorum::Level;
use gridkv_cluster::{Token, Version};

use super::attempt::{Detached, Work};
use super::equivalent::{EquivalentCommand, OwnedArgs};
use crate::error::{Error, Halt};
use crate::reply_to::PartOutcome;
use crate::resp::Value;
use crate::shard::view::task_reads::Read;
use crate::shard::{Shards, View};

/// How a job accesses keys. This determines whether it goes through replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The job affects only this core.
    Local,
    /// The job may access any key of this core. The keys must not be replicated.
    Any,
    /// The job only reads the key.
    Read,
    /// The job may write or delete the key, once.
    Write,
}

/// The results of the jobs that a core has started itself, in a list that its clones share. The lock is never
/// contended, but a job must be `Send`.
pub(crate) struct JobResults<T>(Arc<Mutex<Vec<T>>>);

impl<T> JobResults<T> {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Vec<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> Clone for JobResults<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Default for JobResults<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

/// Work that runs on a core with access to its shards.
pub trait Job: Send {
    /// Returns how the job accesses its key.
    fn access(&self) -> Access {
        Access::Local
    }

    /// Returns the key, which is empty for a job that affects only this core.
    fn key(&self) -> &[u8] {
        &[]
    }

    /// Returns the memory used by the job's data in bytes. Must stay constant while the job waits.
    fn memory_bytes(&self) -> usize {
        self.key().len()
    }

    /// Returns a name for reports about stuck work.
    fn name(&self) -> &'static str {
        "a call"
    }

    /// Returns true if a caller still waits for the result, or if the job must complete regardless.
    fn is_wanted(&self) -> bool {
        true
    }

    /// Returns false if its caller has stopped waiting. It still runs, but waits for no majority.
    fn is_awaited(&self) -> bool {
        true
    }

    /// Jobs for one key that return the same level take effect in order, as the operations of a batch
    /// do. It may differ from the job's own level.
    fn ordered_at(&self) -> Option<Level> {
        None
    }

    /// Returns the consistency level.
    fn level(&self) -> Level {
        Level::Quorum
    }

    /// Returns the token of the key. The job does not overtake other work that is queued for that
    /// token.
    fn token(&self) -> Option<Token>;

    /// Returns what the job of an embedded transaction knows in advance.
    fn plan(&self) -> Option<&LockPlan> {
        None
    }

    /// Returns true if the job may be retried after waiting.
    fn is_retryable(&self) -> bool;

    /// Runs the job and stores its result.
    fn run(&mut self, shards: &mut Shards);

    /// Lends the work of a retryable job to a task, which must call it. Until that call has
    /// returned, the job may only be asked for its properties.
    fn lend(&mut self) -> Option<LentWork> {
        None
    }

    /// Sets the version that the job read, which may be that of a tombstone, or the version
    /// assigned to its write. For replicated keys this is called before `finish`, because the
    /// version is not final while the job runs.
    fn on_version(&mut self, _version: Version) {}

    /// Returns the equivalent client command, so that another node can run the job.
    fn command(&self) -> Option<OwnedArgs> {
        None
    }

    /// Sets the result from the reply to that command. Returns true if the reply is valid.
    fn on_reply(&mut self, _reply: Value) -> bool {
        false
    }

    /// Sends the caller the result of the last run, or the error in `outcome`.
    fn finish(self: Box<Self>, outcome: Result<(), Error>);
}

/// The work of a job, while a task runs it.
pub type LentWork = Box<dyn FnOnce(&mut View)>;

impl Work for dyn Job {
    fn is_interactive(&self) -> bool {
        self.plan().is_some_and(|it| it.is_interactive)
    }

    fn run_inline(&mut self, shards: &mut Shards, _: &mut Vec<u8>) -> PartOutcome {
        self.run(shards);
        PartOutcome::Reply
    }

    fn detach(&mut self) -> Option<Detached> {
        let work = self.lend()?;
        Some(Box::new(|view, _| {
            work(view);
            PartOutcome::Reply
        }))
    }
}

/// The key that a job accesses, and how.
pub struct JobHeader {
    /// The kind of access.
    pub access: Access,
    /// Empty for a job without a key.
    pub key: Vec<u8>,
    /// The consistency level.
    pub level: Level,
    /// The memory used by the job's other data, in bytes.
    pub payload_bytes: usize,
    /// See [`Job::ordered_at`].
    pub ordered_at: Option<Level>,
    /// See [`Job::plan`].
    pub plan: Option<Box<LockPlan>>,
}

/// How the job of an embedded transaction acquires its keys.
#[derive(Default)]
pub struct LockPlan {
    /// The keys that it waits for before it runs. Empty in a cluster, where it waits for their slot.
    pub(crate) keys: Vec<Read>,
    /// True if it uses no other key.
    pub(crate) has_all_keys: bool,
    /// True if its caller receives results before it ends, so they must be consistent at all times.
    pub(crate) is_interactive: bool,
    /// True if the keys of an interactive job do not expire while it has them locked.
    pub(crate) defers_expiries: bool,
}

/// Stores the version of a write in the result.
pub(crate) type SetVersion<T> = fn(&mut T, Version);

/// Hooks that a job needs if its key is replicated.
pub struct ReplicationHooks<T> {
    /// Set if the result contains the version of the write.
    pub set_version: Option<SetVersion<T>>,
    /// Set if another node can run the job as a command.
    pub equivalent: Option<EquivalentCommand<T>>,
}

impl<T> Default for ReplicationHooks<T> {
    fn default() -> Self {
        Self { set_version: None, equivalent: None }
    }
}

impl JobHeader {
    /// The header of a job that may access any key.
    pub const ANY_KEY: Self = Self {
        access: Access::Any,
        key: Vec::new(),
        level: Level::Quorum,
        payload_bytes: 0,
        ordered_at: None,
        plan: None,
    };
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum JobKind {
    Once,
    Retryable,
    /// Retryable, and dropped if its caller is gone.
    ScanStep,
}

/// The destination of a job's result. It is dropped without a result if the core stops.
pub trait Completion<T>: Send {
    /// Takes the result, on the job's core.
    fn complete(self, result: Result<T, Error>);

    /// See [`Job::is_awaited`].
    fn is_awaited(&self) -> bool {
        true
    }
}

impl<T: Send> Completion<T> for oneshot::Sender<Result<T, Error>> {
    fn complete(self, result: Result<T, Error>) {
        // The receiver may have been dropped.
        let _ = self.send(result);
    }

    fn is_awaited(&self) -> bool {
        !self.is_closed()
    }
}

impl<T, F: FnOnce(Result<T, Error>) + Send> Completion<T> for F {
    fn complete(self, result: Result<T, Error>) {
        self(result);
    }
}

/// A job made of a closure on one view, and the destination of its result.
struct KeyJob<T, F, C> {
    token: Token,
    header: JobHeader,
    /// `None` while it is lent.
    work: Option<F>,
    /// Returns the work and its result from a task.
    lent: Option<oneshot::Receiver<(F, Result<T, Halt>)>>,
    hooks: ReplicationHooks<T>,
    result: Option<Result<T, Halt>>,
    sender: C,
}

/// Receives the result of a job. Fails if the job's core stops.
pub type JobResult<T> = oneshot::AsyncReceiver<Result<T, Error>>;

impl<T, F, C> KeyJob<T, F, C> {
    /// Takes back the work and the result from a task that has ended.
    #[inline]
    fn reclaim(&mut self) {
        if let Some((work, result)) = self.lent.take().and_then(|it| it.try_recv().ok()) {
            (self.work, self.result) = (Some(work), Some(result));
        }
    }
}

impl<T, F, C> Job for KeyJob<T, F, C>
where
    T: Send + 'static,
    F: FnMut(&mut View) -> Result<T, Halt> + Send + 'static,
    C: Completion<T>,
{
    fn access(&self) -> Access {
        self.header.access
    }

    fn key(&self) -> &[u8] {
        &self.header.key
    }

    fn memory_bytes(&self) -> usize {
        let args = self.hooks.equivalent.iter().flat_map(|it| &it.args);
        let command_bytes = args.map(|arg| size_of::<Vec<u8>>() + arg.len()).sum::<usize>();
        size_of::<Self>() + self.header.key.len() + self.header.payload_bytes + command_bytes
    }

    fn is_awaited(&self) -> bool {
        self.sender.is_awaited()
    }

    fn ordered_at(&self) -> Option<Level> {
        self.header.ordered_at
    }

    fn level(&self) -> Level {
        self.header.level
    }

    fn token(&self) -> Option<Token> {
        Some(self.token)
    }

    fn plan(&self) -> Option<&LockPlan> {
        self.header.plan.as_deref()
    }

    fn is_retryable(&self) -> bool {
        true
    }

    fn run(&mut self, shards: &mut Shards) {
        self.reclaim();
        self.result =
            Some(self.work.as_mut().expect("the work is not lent")(shards.by_token(self.token)));
    }

    fn lend(&mut self) -> Option<LentWork> {
        self.reclaim();
        let (mut work, (sender, receiver)) =
            (self.work.take().expect("the work is not lent"), oneshot::channel());
        self.lent = Some(receiver);
        Some(Box::new(move |view| {
            let result = work(view);
            // The job may have been dropped.
            let _ = sender.send((work, result));
        }))
    }

    fn on_version(&mut self, version: Version) {
        self.reclaim();
        if let (Some(set_version), Some(Ok(result))) = (self.hooks.set_version, &mut self.result) {
            set_version(result, version);
        }
    }

    fn command(&self) -> Option<OwnedArgs> {
        self.hooks.equivalent.as_ref().map(|equivalent| equivalent.args.clone())
    }

    fn on_reply(&mut self, reply: Value) -> bool {
        self.reclaim();
        self.result = self.hooks.equivalent.as_ref().and_then(|it| (it.decode)(reply)).map(Ok);
        self.result.is_some()
    }

    fn finish(mut self: Box<Self>, outcome: Result<(), Error>) {
        self.reclaim();
        let Self { result, sender, work, .. } = *self;
        // The caller may rely on the release of what the closure holds.
        drop(work);
        sender.complete(outcome.and_then(|()| final_result(result)));
    }
}

/// Returns the result of a job's last run.
fn final_result<T>(result: Option<Result<T, Halt>>) -> Result<T, Error> {
    result.expect("the job has run").map_err(Halt::into_final_error)
}

/// Creates a job that is retried after waiting. Before it returns [`Halt::Wait`], it must
/// either change nothing or keep track of its changes.
pub fn retryable<T: Send + 'static>(
    work: impl FnMut(&mut Shards) -> Result<T, Halt> + Send + 'static,
) -> (Box<dyn Job>, JobResult<T>) {
    keyless(JobKind::Retryable, Access::Local, work)
}

/// Like [`retryable`], for a job with a key. If the key is replicated, the job runs as a dry run.
pub fn retryable_with_key<T: Send + 'static>(
    header: JobHeader,
    token: Token,
    work: impl FnMut(&mut View) -> Result<T, Halt> + Send + 'static,
    hooks: ReplicationHooks<T>,
) -> (Box<dyn Job>, JobResult<T>) {
    let (sender, receiver) = oneshot::async_channel();
    (with_completion(header, token, work, hooks, sender), receiver)
}

/// Like [`retryable_with_key`], but passes the result to `sender`.
pub fn with_completion<T: Send + 'static>(
    header: JobHeader,
    token: Token,
    work: impl FnMut(&mut View) -> Result<T, Halt> + Send + 'static,
    hooks: ReplicationHooks<T>,
    sender: impl Completion<T> + 'static,
) -> Box<dyn Job> {
    Box::new(KeyJob { token, header, work: Some(work), lent: None, hooks, result: None, sender })
}

/// Creates one step of a scan over the keys of a core. The step is dropped if its caller stops
/// waiting.
pub fn scan_step<T: Send + 'static>(
    work: impl FnMut(&mut Shards) -> Result<T, Halt> + Send + 'static,
) -> (Box<dyn Job>, JobResult<T>) {
    keyless(JobKind::ScanStep, Access::Local, work)
}

/// Creates a job that may access any key of its core. It waits until no key is locked and `keys` are in
/// memory, and then runs `work` once with the shard of `token`. That reads other records from disk
/// synchronously.
pub fn once_loaded<T: Send + 'static>(
    (token, keys): (Token, Vec<Vec<u8>>),
    work: impl FnOnce(&mut View) -> T + Send + 'static,
) -> (Box<dyn Job>, JobResult<T>) {
    let mut work = Some(work);
    let run = move |shards: &mut Shards| {
        let view = shards.by_token(token);
        view.load(keys.iter().map(Vec::as_slice))?;
        Ok(view.with_blocking_reads(work.take().expect("the work runs once")))
    };
    keyless(JobKind::Retryable, Access::Any, run)
}

/// Creates a job that runs exactly once.
pub fn once<T: Send + 'static>(
    access: Access,
    work: impl FnOnce(&mut Shards) -> T + Send + 'static,
) -> (Box<dyn Job>, JobResult<T>) {
    let mut work = Some(work);
    let run = move |shards: &mut Shards| Ok(work.take().expect("the job runs once")(shards));
    keyless(JobKind::Once, access, run)
}

fn keyless<T: Send + 'static>(
    kind: JobKind,
    access: Access,
    work: impl FnMut(&mut Shards) -> Result<T, Halt> + Send + 'static,
) -> (Box<dyn Job>, JobResult<T>) {
    let (sender, receiver) = oneshot::async_channel();
    (Box::new(CoreJob { kind, access, work, result: None, sender }), receiver)
}

/// A job made of a closure on all shards of a core.
struct CoreJob<T, F> {
    kind: JobKind,
    access: Access,
    work: F,
    result: Option<Result<T, Halt>>,
    sender: oneshot::Sender<Result<T, Error>>,
}

impl<T: Send, F: FnMut(&mut Shards) -> Result<T, Halt> + Send> Job for CoreJob<T, F> {
    fn access(&self) -> Access {
        self.access
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>()
    }

    fn name(&self) -> &'static str {
        if self.kind == JobKind::ScanStep { "a key scan" } else { "a call" }
    }

    fn is_wanted(&self) -> bool {
        self.kind != JobKind::ScanStep || !self.sender.is_closed()
    }

    fn token(&self) -> Option<Token> {
        None
    }

    fn is_retryable(&self) -> bool {
        self.kind != JobKind::Once
    }

    fn run(&mut self, shards: &mut Shards) {
        self.result = Some((self.work)(shards));
    }

    fn finish(self: Box<Self>, outcome: Result<(), Error>) {
        let Self { work, result, sender, .. } = *self;
        drop(work);
        sender.complete(outcome.and_then(|()| final_result(result)));
    }
}
