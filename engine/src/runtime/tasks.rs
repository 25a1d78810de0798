//! Commands that need multiple steps or cores run as tasks on the core's executor, concurrently
//! with the event loop. Only their own client waits.
//!
//! Application tasks also run here and access the shards directly: while the executor runs, the
//! event loop is suspended and lends out its shards.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use gridkv_cluster::Token;
use gridkv_core::error::Error;
use gridkv_core::exec::job::Access;
use gridkv_core::machine::{Core, LentShards};
use gridkv_core::reply_to::ReplyPosition;
use gridkv_net::ring::Doorbell;

use super::executor::{self, Priority};
use crate::telemetry::stalls::{Phase, Stalls};
use gridkv_core::shard::View;

/// The reply of a task, as a sequence of buffers.
pub(crate) type ReplyChunks = Vec<Vec<u8>>;

/// Maximum interval at which a host thread must run the executor while there are tasks.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(5);

/// Task steps that take longer than this are logged.
const SLOW_STEP: Duration = Duration::from_millis(2);
/// A core logs one slow step in this time. On a busy machine, preemption makes many steps slow.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A task that polls one call for this long without yielding is considered blocked.
const YIELD_TIMEOUT: Duration = Duration::from_millis(200);

thread_local! {
    /// Number of application task steps started on this thread.
    static STEP_COUNT: Cell<u64> = const { Cell::new(0) };
    /// True while a [`StepGuard`] exists on this thread.
    static IS_IN_STEP: Cell<bool> = const { Cell::new(false) };
    /// The start of the last slow step that was logged.
    static WARNED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Marks this thread as running one step (poll) of an application task, until it returns or panics.
struct StepGuard;

impl StepGuard {
    fn enter() -> Self {
        STEP_COUNT.set(STEP_COUNT.get() + 1);
        IS_IN_STEP.set(true);
        Self
    }
}

impl Drop for StepGuard {
    fn drop(&mut self) {
        IS_IN_STEP.set(false);
    }
}

/// Returns true while this thread polls an application task of a core.
#[inline]
pub(crate) fn is_in_task() -> bool {
    IS_IN_STEP.get()
}

/// Inside an application task, yields once to verify that the task really yields. A `block_on` in
/// the task would prevent the core from ever replying, and fails with [`Error::OnCore`].
pub(crate) fn check_yielding() -> impl Future<Output = Result<(), Error>> {
    let step = STEP_COUNT.get();
    let mut is_polled = false;
    let mut blocked_since = None;
    std::future::poll_fn(move |context| {
        if !IS_IN_STEP.get() || STEP_COUNT.get() != step {
            return Poll::Ready(Ok(()));
        }
        // A task that yields is polled once in this step, and so never reads the clock.
        if is_polled && blocked_since.get_or_insert_with(Instant::now).elapsed() > YIELD_TIMEOUT {
            return Poll::Ready(Err(Error::OnCore));
        }
        is_polled = true;
        context.waker().wake_by_ref();
        Poll::Pending
    })
}

/// Times each step (poll) of a task. `name` is `None` for background work.
fn timed<T>(
    stalls: Rc<Stalls>,
    name: Option<&'static str>,
    task: impl Future<Output = T> + 'static,
) -> impl Future<Output = T> + 'static {
    let mut task = Box::pin(task);
    std::future::poll_fn(move |context| {
        let started_at = Instant::now();
        let polled = task.as_mut().poll(context);
        let took = started_at.elapsed();
        stalls.record(Phase::Tasks, took);
        stalls.task_time.update(|total| total + took);
        if took > SLOW_STEP && WARNED_AT.get().is_none_or(|at| started_at > at + WARNING_INTERVAL) {
            WARNED_AT.set(Some(started_at));
            let name = name.unwrap_or("background");
            tracing::warn!(name, ?took, "a task did not yield and delayed all clients of its core");
        }
        if let Some(name) = name {
            stalls.record_command(name, took);
        }
        polled
    })
}

/// The tasks of one core, and the replies of those that have completed.
pub(crate) struct Tasks {
    running_count: Cell<usize>,
    panicked: Cell<bool>,
    completed: RefCell<Vec<(ReplyPosition, ReplyChunks)>>,
    doorbell: Arc<Doorbell>,
    stalls: Rc<Stalls>,
    /// The core's shards, while tasks run.
    shards: RefCell<LentShards>,
    is_stopping: Cell<bool>,
    shutdown_wakers: RefCell<Vec<Waker>>,
}

impl Tasks {
    pub(crate) fn new(doorbell: Arc<Doorbell>, stalls: Rc<Stalls>) -> Self {
        Self {
            running_count: Cell::new(0),
            panicked: Cell::new(false),
            completed: RefCell::new(Vec::new()),
            doorbell,
            stalls,
            shards: RefCell::default(),
            is_stopping: Cell::new(false),
            shutdown_wakers: RefCell::default(),
        }
    }

    /// Spawns an application task. The executor runs until the task completes, even if the task
    /// drops its [`ShardAccess`].
    pub(crate) fn spawn_service(self: &Rc<Self>, work: impl Future<Output = ()> + 'static) {
        let guard = TaskGuard::new(self);
        let work = async move {
            let mut work = std::pin::pin!(work);
            let step = |context: &mut Context<'_>| {
                let _step = StepGuard::enter();
                work.as_mut().poll(context)
            };
            std::future::poll_fn(step).await;
            drop(guard);
        };
        let work = timed(Rc::clone(&self.stalls), Some("service"), work);
        executor::spawn(Priority::Service, work);
    }

    /// Lends the shards to tasks until the result is dropped.
    pub(crate) fn lend_shards<'a>(&'a self, core: &'a mut Core) -> ShardLoan<'a> {
        core.swap_lent(&mut self.shards.borrow_mut());
        ShardLoan { tasks: self, core }
    }

    /// Notifies tasks of shutdown.
    pub(crate) fn stop(&self) {
        self.is_stopping.set(true);
        self.shutdown_wakers.take().into_iter().for_each(Waker::wake);
    }

    /// Returns true if any task needs the executor.
    pub(crate) fn has_running(&self) -> bool {
        self.running_count.get() > 0
    }

    /// Returns the maximum time that a host thread may go without running the executor. The host
    /// thread itself counts as one task.
    pub(crate) fn idle_time_max(&self) -> Duration {
        if self.running_count.get() > 1 { POLL_INTERVAL_MAX } else { Duration::MAX }
    }

    /// Returns true if a completed task has a reply or has panicked.
    pub(crate) fn has_completed(&self) -> bool {
        !self.completed.borrow().is_empty() || self.panicked.get()
    }
}

#[cfg(feature = "node")]
impl Tasks {
    /// Spawns `command` and delivers its reply to `reply_position`. Must be called from the core's
    /// event loop.
    pub(crate) fn spawn(
        self: &Rc<Self>,
        reply_position: ReplyPosition,
        priority: Priority,
        name: &'static str,
        command: impl Future<Output = ReplyChunks> + 'static,
    ) {
        let tasks = Rc::clone(self);
        let command = timed(Rc::clone(&self.stalls), Some(name), command);
        self.spawn_supervised(priority, async move {
            let reply = command.await;
            tasks.completed.borrow_mut().push((reply_position, reply));
        });
    }

    /// Spawns a task that no client is waiting for.
    pub(crate) fn spawn_detached(
        self: &Rc<Self>,
        priority: Priority,
        work: impl Future<Output = ()> + 'static,
    ) {
        self.spawn_supervised(priority, timed(Rc::clone(&self.stalls), None, work));
    }

    /// Spawns a task whose panic stops the core. See [`Tasks::take_completed`].
    fn spawn_supervised(
        self: &Rc<Self>,
        priority: Priority,
        work: impl Future<Output = ()> + 'static,
    ) {
        let guard = TaskGuard::new(self);
        let work = futures_lite::FutureExt::catch_unwind(std::panic::AssertUnwindSafe(work));
        executor::spawn(priority, async move {
            if work.await.is_err() {
                guard.0.panicked.set(true);
            }
            drop(guard);
        });
    }

    /// Takes the replies of completed tasks.
    ///
    /// Panics if a task has panicked, so that the core stops as it would after its own panic.
    pub(crate) fn take_completed(&self) -> Vec<(ReplyPosition, ReplyChunks)> {
        assert!(!self.panicked.get(), "a command panicked");
        self.completed.take()
    }
}

/// Returns the shards to their core, even if the event loop is dropped while it yields.
pub(crate) struct ShardLoan<'a> {
    tasks: &'a Tasks,
    core: &'a mut Core,
}

impl Drop for ShardLoan<'_> {
    fn drop(&mut self) {
        // No task is borrowing them, because none holds them across an await.
        self.core.swap_lent(&mut self.tasks.shards.borrow_mut());
    }
}

/// Keeps the executor running while it exists.
struct TaskGuard(Rc<Tasks>);

impl TaskGuard {
    fn new(tasks: &Rc<Tasks>) -> Self {
        tasks.running_count.set(tasks.running_count.get() + 1);
        Self(Rc::clone(tasks))
    }
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.0.running_count.set(self.0.running_count.get() - 1);
        self.0.doorbell.ring();
    }
}

/// An application task's access to a core's shards.
pub(crate) struct ShardAccess {
    guard: TaskGuard,
    core: usize,
}

impl ShardAccess {
    pub(crate) fn new(tasks: &Rc<Tasks>, core: usize) -> Self {
        Self { guard: TaskGuard::new(tasks), core }
    }

    pub(crate) const fn core(&self) -> usize {
        self.core
    }

    /// Returns true if work on a key of this core need not queue behind other requests.
    pub(crate) fn is_uncontended(&self, token: Token, access: Access) -> bool {
        let shards = self.guard.0.shards.try_borrow().expect("shard access is not reentrant");
        shards.can_run_now(token, access)
    }

    /// Runs `work` with the shard of a token that this core owns.
    ///
    /// Fails with [`Error::Closed`] if the core has stopped, and panics if `work` reenters it.
    pub(crate) fn with_shard<T>(
        &self,
        token: Token,
        work: impl FnOnce(&mut View) -> T,
    ) -> Result<T, Error> {
        let tasks = &self.guard.0;
        let mut shards = tasks.shards.try_borrow_mut().expect("shard access is not reentrant");
        let shard = ShardGuard(shards.shard_of(token).ok_or(Error::Closed)?);
        let result = work(shard.0);
        shard.0.store().shard.reveal();
        if shard.0.store().shard.needs_ticks() {
            // Wake the event loop to write the changes to disk and publish them.
            tasks.doorbell.ring();
        }
        Ok(result)
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.guard.0.spawn_service(task);
    }

    pub(crate) fn stopping(&self) -> Stopping {
        Stopping { tasks: Rc::clone(&self.guard.0) }
    }
}

/// A guard for a shard in use by a task. If the task panics, its unfinished work is discarded.
struct ShardGuard<'a>(&'a mut View);

impl Drop for ShardGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.reset_after_panic();
        }
    }
}

/// A future that completes when the engine starts to shut down. See
/// [`Local::stopping`](crate::cores::Local::stopping).
pub struct Stopping {
    tasks: Rc<Tasks>,
}

impl std::fmt::Debug for Stopping {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stopping").field("is_stopping", &self.tasks.is_stopping.get()).finish()
    }
}

impl Future for Stopping {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.tasks.is_stopping.get() {
            return Poll::Ready(());
        }
        let mut wakers = self.tasks.shutdown_wakers.borrow_mut();
        if !wakers.iter().any(|waker| waker.will_wake(context.waker())) {
            wakers.push(context.waker().clone());
        }
        Poll::Pending
    }
}
