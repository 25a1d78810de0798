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
use gridkv_core::job::Access;
use gridkv_core::machine::{Core, LentShards};
use gridkv_core::reply_to::ReplySlot;
use gridkv_core::shard::Shard;
use gridkv_net::ring::Doorbell;

use super::executor::{self, Priority};
use crate::telemetry::stalls::{Phase, Stalls};

/// The reply of a task, as a sequence of buffers.
pub(crate) type Pieces = Vec<Vec<u8>>;

/// Maximum interval at which a host thread must run the executor while there are tasks.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(5);

/// Task steps that take longer than this are logged.
const STEP_MAX: Duration = Duration::from_millis(2);

/// A task that polls one call for this long without yielding is considered blocked.
const BLOCKED_AFTER: Duration = Duration::from_millis(200);

thread_local! {
    /// Number of application task steps started on this thread.
    static STEP_COUNT: Cell<u64> = const { Cell::new(0) };
    static IS_IN_STEP: Cell<bool> = const { Cell::new(false) };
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
        if std::mem::replace(&mut is_polled, true)
            && blocked_since.get_or_insert_with(Instant::now).elapsed() > BLOCKED_AFTER
        {
            return Poll::Ready(Err(Error::OnCore));
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
}

/// Times each step of a task.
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
        if took > STEP_MAX {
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
    running: Cell<usize>,
    panicked: Cell<bool>,
    completed: RefCell<Vec<(ReplySlot, Pieces)>>,
    bell: Arc<Doorbell>,
    stalls: Rc<Stalls>,
    /// The core's shards, while tasks run.
    lent: RefCell<LentShards>,
    is_stopping: Cell<bool>,
    wakers: RefCell<Vec<Waker>>,
}

impl Tasks {
    pub(crate) fn new(bell: Arc<Doorbell>, stalls: Rc<Stalls>) -> Self {
        Self {
            running: Cell::new(0),
            panicked: Cell::new(false),
            completed: RefCell::new(Vec::new()),
            bell,
            stalls,
            lent: RefCell::default(),
            is_stopping: Cell::new(false),
            wakers: RefCell::default(),
        }
    }

    /// Spawns an application task. The executor runs until the task completes, even if the task
    /// drops its [`ShardAccess`].
    pub(crate) fn spawn_service(self: &Rc<Self>, work: impl Future<Output = ()> + 'static) {
        let running = Running::new(self);
        let work = async move {
            let mut work = std::pin::pin!(work);
            let step = |context: &mut Context<'_>| {
                STEP_COUNT.set(STEP_COUNT.get() + 1);
                IS_IN_STEP.set(true);
                let polled = work.as_mut().poll(context);
                IS_IN_STEP.set(false);
                polled
            };
            std::future::poll_fn(step).await;
            drop(running);
        };
        let work = timed(Rc::clone(&self.stalls), Some("service"), work);
        executor::spawn(Priority::Service, work);
    }

    /// Lends the shards to tasks, or takes them back. No task is borrowing them, because none holds
    /// them across an await.
    pub(crate) fn swap_shards(&self, core: &mut Core) {
        core.swap_lent(&mut self.lent.borrow_mut());
    }

    /// Notifies tasks of shutdown.
    pub(crate) fn stop(&self) {
        self.is_stopping.set(true);
        self.wakers.take().into_iter().for_each(Waker::wake);
    }

    /// Returns true if any task needs the executor.
    pub(crate) fn are_running(&self) -> bool {
        self.running.get() > 0
    }

    /// Returns the maximum time that a host thread may go without running the executor. The host
    /// thread itself counts as one task.
    pub(crate) fn idle_time_max(&self) -> Duration {
        if self.running.get() > 1 { POLL_INTERVAL_MAX } else { Duration::MAX }
    }

    /// Returns true if a completed task has a reply or has panicked.
    pub(crate) fn have_completed(&self) -> bool {
        !self.completed.borrow().is_empty() || self.panicked.get()
    }
}

#[cfg(feature = "node")]
impl Tasks {
    /// Spawns `command` and delivers its reply to `reply_slot`. Must be called from the core's
    /// event loop.
    pub(crate) fn spawn(
        self: &Rc<Self>,
        reply_slot: ReplySlot,
        priority: Priority,
        name: &'static str,
        command: impl Future<Output = Pieces> + 'static,
    ) {
        let tasks = Rc::clone(self);
        let command = timed(Rc::clone(&self.stalls), Some(name), command);
        self.spawn_supervised(priority, async move {
            let reply = command.await;
            tasks.completed.borrow_mut().push((reply_slot, reply));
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

    /// Spawns a task whose panic stops the core. See [`Tasks::take_done`].
    fn spawn_supervised(
        self: &Rc<Self>,
        priority: Priority,
        work: impl Future<Output = ()> + 'static,
    ) {
        let guard = Running::new(self);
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
    pub(crate) fn take_done(&self) -> Vec<(ReplySlot, Pieces)> {
        assert!(!self.panicked.get(), "a command panicked");
        self.completed.take()
    }
}

/// Keeps the executor running while it exists.
struct Running(Rc<Tasks>);

impl Running {
    fn new(tasks: &Rc<Tasks>) -> Self {
        if tasks.running.replace(tasks.running.get() + 1) == 0 {
            let tasks = Rc::clone(tasks);
            executor::on_tasks(move || tasks.are_running());
        }
        Self(Rc::clone(tasks))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.running.set(self.0.running.get() - 1);
        self.0.bell.ring();
    }
}

/// An application task's access to a core's shards.
pub(crate) struct ShardAccess {
    running: Running,
    core: usize,
}

impl ShardAccess {
    pub(crate) fn new(tasks: &Rc<Tasks>, core: usize) -> Self {
        Self { running: Running::new(tasks), core }
    }

    pub(crate) const fn core(&self) -> usize {
        self.core
    }

    /// Returns true if work on a key of this core need not queue behind other requests.
    pub(crate) fn is_free(&self, token: Token, access: Access) -> bool {
        let lent = self.running.0.lent.try_borrow().expect("shard access is not reentrant");
        lent.is_free(token, access)
    }

    /// Runs `work` with the shard of a token that this core owns.
    ///
    /// Fails with [`Error::Closed`] if the core has stopped, and panics if `work` reenters it.
    pub(crate) fn with_shard<T>(
        &self,
        token: Token,
        work: impl FnOnce(&mut Shard) -> T,
    ) -> Result<T, Error> {
        let tasks = &self.running.0;
        let mut lent = tasks.lent.try_borrow_mut().expect("shard access is not reentrant");
        let shard = ShardGuard(lent.shard_of(token).ok_or(Error::Closed)?);
        let result = work(shard.0);
        if shard.0.needs_ticks() {
            // Wake the event loop to write the changes to disk and publish them.
            tasks.bell.ring();
        }
        Ok(result)
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.running.0.spawn_service(task);
    }

    pub(crate) fn stopping(&self) -> Stopping {
        Stopping { tasks: Rc::clone(&self.running.0) }
    }
}

/// A guard for a shard in use by a task. If the task panics, its unfinished work is discarded.
struct ShardGuard<'a>(&'a mut Shard);

impl Drop for ShardGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.abandon();
        }
    }
}

/// A future that completes when the engine starts to shut down. See
/// [`Local::stopping`](crate::Local::stopping).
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
        let mut wakers = self.tasks.wakers.borrow_mut();
        if !wakers.iter().any(|waker| waker.will_wake(context.waker())) {
            wakers.push(context.waker().clone());
        }
        Poll::Pending
    }
}
