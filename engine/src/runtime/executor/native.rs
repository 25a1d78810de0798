//! Tasks on glommio, with a queue for each [`Urgency`]: when all have work, walks over all keys get a tenth of the time of
//! clients. Tasks of the service may use its files and sockets.
//!
//! # Why there is a heartbeat
//!
//! An executor whose preemption timer fires before it has begun to run its queues (because its
//! thread was paused that long) takes them for empty, and goes to sleep on tasks that are ready.
//! With a timer always pending this causes a delay and not a hang. For the same reason no queue
//! asks for a low latency: that would make the preemption timer a short one.

use std::cell::{Cell, OnceCell};
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::Duration;

use glommio::io::PollableFd;
use glommio::timer::sleep;
use glommio::{
    GlommioError, Latency, LocalExecutor, LocalExecutorBuilder, Placement, Shares, TaskQueueHandle,
};

use super::{Scheduler, Step, Urgency, Watched};

/// Interval at which a sleeping executor is woken at least: one without tasks, and one with some.
const HEARTBEAT: Duration = Duration::from_millis(100);
const HEARTBEAT_BUSY: Duration = Duration::from_millis(5);

pub(super) struct Native {
    executor: LocalExecutor,
    /// By urgency. They can only be made while the executor runs.
    queues: OnceCell<[TaskQueueHandle; 3]>,
    is_busy: Rc<Cell<bool>>,
}

impl Native {
    pub(super) fn new() -> Result<Self, GlommioError<()>> {
        // Its rings and its I/O memory serve only tasks; the node's sockets and files use the data ring.
        let builder =
            LocalExecutorBuilder::new(Placement::Unbound).io_memory(64 << 10).ring_depth(64);
        Ok(Self { executor: builder.make()?, queues: OnceCell::new(), is_busy: Rc::default() })
    }
}

fn beat(interval: Duration, goes_on: impl Fn() -> bool + 'static) {
    let heartbeat = async move {
        while goes_on() {
            sleep(interval).await;
        }
    };
    glommio::spawn_local(heartbeat).detach();
}

impl Scheduler for Native {
    fn run(&self, main: Step<'_>) {
        self.executor.run(main);
    }

    fn spawn(&self, urgency: Urgency, task: Step<'static>) {
        let queues = self.queues.get_or_init(|| {
            beat(HEARTBEAT, || true);
            [(1_000, "client"), (100, "background"), (1_000, "service")].map(|(shares, name)| {
                glommio::executor().create_task_queue(
                    Shares::Static(shares),
                    Latency::NotImportant,
                    name,
                )
            })
        });
        glommio::spawn_local_into(task, queues[urgency as usize])
            .expect("a queue lives as long as its core")
            .detach();
    }

    fn sleep(&self, time: Duration) -> Step<'static> {
        Box::pin(sleep(time))
    }

    fn yield_now(&self) -> Step<'static> {
        Box::pin(async { glommio::executor().yield_task_queue_now().await })
    }

    fn watch(&self, descriptor: OwnedFd) -> Box<dyn Watched> {
        Box::new(PollableFd::new(descriptor).expect("the executor runs"))
    }

    fn on_tasks(&self, are_running: Box<dyn Fn() -> bool>) {
        let is_busy = Rc::clone(&self.is_busy);
        if !is_busy.replace(true) {
            beat(HEARTBEAT_BUSY, move || {
                is_busy.set(are_running());
                is_busy.get()
            });
        }
    }
}

impl Watched for PollableFd<OwnedFd> {
    fn readable(&self) -> Step<'_> {
        // It fails only without an executor.
        Box::pin(async { drop(Self::readable(self).await) })
    }

    fn reset(&self) {
        let _ = rustix::io::read(self.get_ref(), &mut [0; 8]);
    }
}
