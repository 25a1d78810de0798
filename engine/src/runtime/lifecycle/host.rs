//! A core hosted on an application thread, which decides when the core runs. Between event loop
//! iterations the thread does its own work and may access the shards.
//!
//! ```text
//!   thread     poll ------.                     .---> other work ---> poll ---
//!   core                   `-> one iteration ->'   (its shards are lent)
//! ```
//!
//! While the thread blocks on a future ([`Host::run_until`]), the core runs as if it had its own
//! thread.

use std::cell::{Cell, OnceCell, RefCell};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use rustix::event::epoll;

use crate::runtime::event_loop::WakeFds;
use crate::runtime::executor::{self, Executor, Priority};
use crate::runtime::lifecycle::startup::{CoreLaunch, broadcast_stopped, log_if_panicked};
use crate::runtime::node::Node;
use crate::runtime::plugin::Driver;
use crate::runtime::spin;
use crate::runtime::tasks::ShardAccess;

/// How the host thread lets the core run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RunMode {
    #[default]
    Paused,
    SingleIteration,
    /// The core runs as many iterations as it needs.
    Continuous,
}

/// State shared by a core and the application thread that hosts it.
#[derive(Default)]
pub(crate) struct Host {
    mode: Cell<RunMode>,
    /// How long the core may stay idle after its last iteration; `None` until that has ended.
    idle_max: Cell<Option<Duration>>,
    has_stopped: Cell<bool>,
    core_waker: RefCell<Option<Waker>>,
    host_waker: RefCell<Option<Waker>>,
    /// Readable when the core has work.
    epoll_fd: OnceCell<OwnedFd>,
    /// The host thread's access to the shards, until it is taken.
    shard_access: Cell<Option<ShardAccess>>,
}

impl Host {
    /// Called when the core starts. Combines the descriptors that wake the core into one epoll
    /// descriptor.
    pub(crate) fn start(&self, shard_access: ShardAccess, wake_fds: &WakeFds) -> io::Result<()> {
        self.shard_access.set(Some(shard_access));
        let epoll_fd = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        for fd in [&wake_fds.ring, &wake_fds.doorbell] {
            epoll::add(&epoll_fd, fd, epoll::EventData::new_u64(0), epoll::EventFlags::IN)?;
        }
        assert!(self.epoll_fd.set(epoll_fd).is_ok(), "a core starts once");
        Ok(())
    }

    /// Called after each event loop iteration. Returns when the thread grants the next one or, in
    /// continuous mode, when `wakeup` completes.
    pub(crate) async fn pause(&self, idle_max: Duration, wakeup: impl Future<Output = ()>) {
        self.idle_max.set(Some(idle_max));
        wake(&self.host_waker);
        let mut wakeup = pin!(wakeup);
        std::future::poll_fn(|context| {
            *self.core_waker.borrow_mut() = Some(context.waker().clone());
            match self.mode.get() {
                RunMode::Paused => Poll::Pending,
                RunMode::SingleIteration => {
                    self.mode.set(RunMode::Paused);
                    Poll::Ready(())
                }
                RunMode::Continuous => wakeup.as_mut().poll(context),
            }
        })
        .await;
    }

    /// Runs one event loop iteration. Returns how long the core may stay idle, or `None` if it has
    /// stopped.
    async fn run_iteration(&self) -> Option<Duration> {
        self.idle_max.set(None);
        self.mode.set(RunMode::SingleIteration);
        wake(&self.core_waker);
        self.wait(|| self.idle_max.get()).await
    }

    /// Runs the core continuously until the future completes.
    async fn run_until<T>(&self, future: impl Future<Output = T>) -> T {
        self.mode.set(RunMode::Continuous);
        wake(&self.core_waker);
        let result = future.await;
        self.mode.set(RunMode::Paused);
        result
    }

    /// Waits until `check` returns a value or the core has stopped.
    async fn wait<T>(&self, check: impl Fn() -> Option<T>) -> Option<T> {
        std::future::poll_fn(|context| {
            if self.has_stopped.get() {
                return Poll::Ready(None);
            }
            *self.host_waker.borrow_mut() = Some(context.waker().clone());
            check().map_or(Poll::Pending, |it| Poll::Ready(Some(it)))
        })
        .await
    }

    fn set_stopped(&self) {
        self.has_stopped.set(true);
        wake(&self.host_waker);
    }
}

fn wake(waker: &RefCell<Option<Waker>>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

/// A core that runs on an application thread.
pub(crate) struct HostedCore {
    id: usize,
    node: Arc<Node>,
    host: Rc<Host>,
    executor: Executor,
}

impl HostedCore {
    /// Starts a core on the current thread. Returns `None` after reporting a startup error.
    pub(crate) fn start<D: Driver>(launch: CoreLaunch) -> Option<Self> {
        let (id, node) = (launch.id, Arc::clone(&launch.node));
        let host = Rc::new(Host::default());
        spin::set_core(true);
        // Do not pin the thread, because threads that it spawns would inherit the affinity.
        let Some((executor, core)) = launch.build::<D>(None, Some(Rc::clone(&host))) else {
            broadcast_stopped(id, &node);
            spin::set_core(false);
            return None;
        };
        let hosted = Self { id, node, host, executor };
        let (host, node) = (Rc::clone(&hosted.host), Arc::clone(&hosted.node));
        hosted.executor.run(async {
            let core = async move {
                log_if_panicked(id, &core.await);
                broadcast_stopped(id, &node);
                host.set_stopped();
            };
            executor::spawn(Priority::Client, core);
            hosted.host.run_iteration().await
        });
        Some(hosted)
    }

    pub(crate) const fn id(&self) -> usize {
        self.id
    }

    pub(crate) const fn node(&self) -> &Arc<Node> {
        &self.node
    }

    pub(crate) fn take_shard_access(&self) -> ShardAccess {
        self.host.shard_access.take().expect("a started core provides shard access once")
    }

    /// Returns a descriptor that is readable while the core has work.
    pub(crate) fn wake_fd(&self) -> BorrowedFd<'_> {
        self.host.epoll_fd.get().expect("the core has started").as_fd()
    }

    /// Runs one event loop iteration. Returns how long the core may stay idle, or `None` if it has
    /// stopped.
    pub(crate) fn run_iteration(&self) -> Option<Duration> {
        self.executor.run(self.host.run_iteration())
    }

    /// Runs a future to completion while driving the core.
    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.executor.run(self.host.run_until(future))
    }

    /// Runs the core until the node has quit.
    pub(crate) fn finish(&self) {
        // Without a value to wait for, the wait ends only when the core stops.
        self.block_on(self.host.wait(|| None::<()>));
        spin::set_core(false);
    }
}
