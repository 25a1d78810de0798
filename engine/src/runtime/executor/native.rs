//! The glommio executor, with one task queue per [`Priority`]. When all queues have work, full key
//! scans get a tenth of the CPU share of clients. Application tasks may use glommio's files and
//! sockets.
//!
//! # Why there is a heartbeat
//!
//! glommio has been seen to sleep although tasks are ready. With a timer always pending, this
//! causes a delay instead of a hang. For the same reason no queue requests low latency.
//!
//! The task that renews a timer cannot run while the executor sleeps, so there is a series of
//! timers that covers several hours.

use std::cell::{Cell, OnceCell};
use std::future::poll_fn;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use glommio::io::PollableFd;
use glommio::timer::sleep;
use glommio::{
    GlommioError, Latency, LocalExecutor, LocalExecutorBuilder, Placement, Shares, TaskQueueHandle,
};

use super::{AsyncFd, LocalFuture, Priority, Scheduler};

/// Maximum sleep time of the executor without tasks, and with tasks.
const HEARTBEAT_IDLE: Duration = Duration::from_millis(100);
const HEARTBEAT_BUSY: Duration = Duration::from_millis(5);
/// The numbers of timers in the series at even intervals, and at doubling intervals.
const EVEN_TIMER_COUNT: u32 = 100;
const DOUBLING_TIMER_COUNT: u32 = 12;
const TIMER_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct GlommioScheduler {
    executor: LocalExecutor,
    /// One queue per priority. Queues can be created only while the executor runs.
    queues: OnceCell<[TaskQueueHandle; 3]>,
    has_busy_heartbeat: Rc<Cell<bool>>,
}

impl GlommioScheduler {
    pub(super) fn new() -> Result<Self, GlommioError<()>> {
        // glommio's rings and I/O memory serve only tasks. The node itself uses the data ring.
        let builder =
            LocalExecutorBuilder::new(Placement::Unbound).io_memory(64 << 10).ring_depth(64);
        Ok(Self {
            executor: builder.make()?,
            queues: OnceCell::new(),
            has_busy_heartbeat: Rc::default(),
        })
    }
}

/// Keeps a timer pending for as long as `keep_running` returns true.
fn spawn_heartbeat(interval: Duration, keep_running: impl Fn() -> bool + 'static) {
    let heartbeat = async move {
        while keep_running() {
            sleep(interval).await;
        }
    };
    glommio::spawn_local(heartbeat).detach();
}

/// Runs `main`, and keeps a recently started series of timers pending whenever it waits.
async fn with_pending_timers(mut main: LocalFuture<'_>) {
    let mut timers = Vec::new();
    let mut renew_at = Instant::now();
    poll_fn(|context| {
        let result = main.as_mut().poll(context);
        let now = Instant::now();
        if now >= renew_at {
            renew_at = now + TIMER_RENEWAL_INTERVAL;
            timers.clear();
            let doubling = (1..=DOUBLING_TIMER_COUNT).map(|shift| EVEN_TIMER_COUNT << shift);
            for heartbeats in (1..=EVEN_TIMER_COUNT).chain(doubling) {
                let mut timer = Box::pin(sleep(HEARTBEAT_IDLE * heartbeats));
                // The first poll registers the timer.
                let _ = timer.as_mut().poll(context);
                timers.push(timer);
            }
        }
        result
    })
    .await;
}

impl Scheduler for GlommioScheduler {
    fn run(&self, main: LocalFuture<'_>) {
        self.executor.run(with_pending_timers(main));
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

    fn on_first_task(&self, are_running: Box<dyn Fn() -> bool>) {
        let is_busy = Rc::clone(&self.has_busy_heartbeat);
        if !is_busy.replace(true) {
            spawn_heartbeat(HEARTBEAT_BUSY, move || {
                is_busy.set(are_running());
                is_busy.get()
            });
        }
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
