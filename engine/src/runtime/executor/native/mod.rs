//! The glommio executor, with one task queue per [`Priority`]. When all queues have work, full key
//! scans get a tenth of the CPU share of clients. Application tasks may use glommio's files and
//! sockets.
//!
//! glommio can sleep although tasks are ready, so each executor has a [`Watchdog`].

mod watchdog;

use std::cell::OnceCell;
use std::future::poll_fn;
use std::os::fd::OwnedFd;
use std::task::Poll;
use std::time::Duration;

use glommio::io::PollableFd;
use glommio::timer::sleep;
use glommio::{
    GlommioError, Latency, LocalExecutor, LocalExecutorBuilder, Placement, Shares, TaskQueueHandle,
};

use self::watchdog::Watchdog;
use super::{AsyncFd, LocalFuture, Priority, Scheduler};

pub(super) struct GlommioScheduler {
    /// Dropped before the executor, whose waker it has.
    watchdog: Watchdog,
    executor: LocalExecutor,
    /// One queue per priority. Queues can be created only while the executor runs.
    queues: OnceCell<[TaskQueueHandle; 3]>,
}

impl GlommioScheduler {
    pub(super) fn new() -> Result<Self, GlommioError<()>> {
        // glommio's rings and I/O memory serve only tasks. The node itself uses the data ring.
        let builder =
            LocalExecutorBuilder::new(Placement::Unbound).io_memory(64 << 10).ring_depth(64);
        let executor = builder.make()?;
        let waker = executor.run(poll_fn(|context| Poll::Ready(context.waker().clone())));
        Ok(Self { watchdog: Watchdog::start(waker)?, executor, queues: OnceCell::new() })
    }
}

impl Scheduler for GlommioScheduler {
    fn run(&self, mut main: LocalFuture<'_>) {
        self.watchdog.set_waiting(true);
        self.executor.run(poll_fn(|context| {
            self.watchdog.set_waiting(false);
            let result = main.as_mut().poll(context);
            self.watchdog.set_waiting(result.is_pending());
            result
        }));
    }

    fn spawn(&self, priority: Priority, task: LocalFuture<'static>) {
        let queues = self.queues.get_or_init(|| {
            // In the order of `Priority`.
            [(1_000, "client"), (100, "background"), (1_000, "service")].map(|(shares, name)| {
                let shares = Shares::Static(shares);
                glommio::executor().create_task_queue(shares, Latency::NotImportant, name)
            })
        });
        glommio::spawn_local_into(task, queues[priority as usize])
            .expect("a queue lives as long as its core")
            .detach();
    }

    fn sleep(&self, duration: Duration) -> LocalFuture<'static> {
        Box::pin(sleep(duration))
    }

    fn yield_now(&self) -> LocalFuture<'static> {
        Box::pin(async { glommio::executor().yield_task_queue_now().await })
    }

    fn register(&self, descriptor: OwnedFd) -> Box<dyn AsyncFd> {
        Box::new(PollableFd::new(descriptor).expect("the executor runs"))
    }
}

impl AsyncFd for PollableFd<OwnedFd> {
    fn readable(&self) -> LocalFuture<'_> {
        // This fails only outside an executor.
        Box::pin(async { drop(Self::readable(self).await) })
    }

    fn reset(&self) {
        let _ = rustix::io::read(self.get_ref(), &mut [0; 8]);
    }
}
