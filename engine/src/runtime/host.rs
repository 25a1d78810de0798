//! A core on a thread of the embedding service, which decides when the core runs. Between two turns the thread
//! does its own work, and may use the shards.
//!
//! ```text
//!   thread     turn ------.                .---> other work ---> turn ---
//!   core                   `-> one turn ->'   (its shards are lent)
//! ```
//!
//! While the thread waits for something ([`Host::run_beside`]), the core runs like one with its own thread.

use std::cell::{Cell, OnceCell, RefCell};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use rustix::event::epoll;

use super::executor::{self, Executor, Urgency};
use super::tasks::ShardAccess;
use crate::runtime::event_loop::Alarms;
use crate::runtime::node::Node;
use crate::runtime::plugin::Driver;
use crate::runtime::spin;
use crate::runtime::startup::{Seat, leave, note_end};

/// How the thread wants the core to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RunMode {
    Rest,
    Turn,
    /// As many turns as it needs.
    Free,
}

/// State shared by a core and the thread of the service that it runs on.
pub(crate) struct Host {
    mode: Cell<RunMode>,
    /// How long the core may rest after its last turn.
    rest: Cell<Option<Duration>>,
    has_ended: Cell<bool>,
    core: RefCell<Option<Waker>>,
    thread: RefCell<Option<Waker>>,
    /// Readable when the core has something to do.
    alarm: OnceCell<OwnedFd>,
    /// The thread's access to the shards, until it takes it.
    shard_access: Cell<Option<ShardAccess>>,
}

impl Host {
    const fn new() -> Self {
        Self {
            mode: Cell::new(RunMode::Rest),
            rest: Cell::new(None),
            has_ended: Cell::new(false),
            core: RefCell::new(None),
            thread: RefCell::new(None),
            alarm: OnceCell::new(),
            shard_access: Cell::new(None),
        }
    }

    /// Called when the core starts. Joins the descriptors that wake the core into one.
    ///
    /// # Errors
    ///
    /// When the process has no descriptor left.
    pub(crate) fn start(&self, shard_access: ShardAccess, alarms: &Alarms) -> io::Result<()> {
        self.shard_access.set(Some(shard_access));
        let both = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        for alarm in [&alarms.activity, &alarms.bell] {
            epoll::add(&both, alarm, epoll::EventData::new_u64(0), epoll::EventFlags::IN)?;
        }
        assert!(self.alarm.set(both).is_ok(), "a core starts once");
        Ok(())
    }

    /// Called after each turn of the core. Returns when the thread gives it the next turn, or, while
    /// the core runs freely, when `by_itself` ends.
    pub(crate) async fn pause(&self, rest: Duration, by_itself: impl Future<Output = ()>) {
        self.rest.set(Some(rest));
        wake(&self.thread);
        let mut by_itself = pin!(by_itself);
        std::future::poll_fn(|context| {
            *self.core.borrow_mut() = Some(context.waker().clone());
            match self.mode.get() {
                RunMode::Rest => Poll::Pending,
                RunMode::Turn => {
                    self.mode.set(RunMode::Rest);
                    Poll::Ready(())
                }
                RunMode::Free => by_itself.as_mut().poll(context),
            }
        })
        .await;
    }

    /// Gives the core one turn. Returns how long it may rest; `None` when it has ended.
    async fn turn(&self) -> Option<Duration> {
        self.rest.set(None);
        self.mode.set(RunMode::Turn);
        wake(&self.core);
        self.wait(|| self.rest.get()).await
    }

    /// Lets the core run freely while the thread waits.
    async fn run_beside<T>(&self, thread: impl Future<Output = T>) -> T {
        self.mode.set(RunMode::Free);
        wake(&self.core);
        let result = thread.await;
        self.mode.set(RunMode::Rest);
        result
    }

    /// Waits until the core has ended.
    async fn ended(&self) {
        let never = self.wait(|| None::<()>).await;
        assert!(never.is_none());
    }

    /// Waits until `told` returns a value, or the core has ended.
    async fn wait<T>(&self, told: impl Fn() -> Option<T>) -> Option<T> {
        std::future::poll_fn(|context| {
            if self.has_ended.get() {
                return Poll::Ready(None);
            }
            *self.thread.borrow_mut() = Some(context.waker().clone());
            told().map_or(Poll::Pending, |it| Poll::Ready(Some(it)))
        })
        .await
    }

    /// Called when the core has ended.
    fn end(&self) {
        self.has_ended.set(true);
        wake(&self.thread);
    }
}

fn wake(waker: &RefCell<Option<Waker>>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

/// A core that runs on a thread of the service.
pub(crate) struct Hosted {
    id: usize,
    node: Arc<Node>,
    host: Rc<Host>,
    executor: Executor,
}

impl Hosted {
    /// Starts a core on the present thread; `None` if that failed, which was reported.
    pub(crate) fn start<D: Driver>(seat: Seat) -> Option<Self> {
        let (id, node, host) = (seat.id, Arc::clone(&seat.node), Rc::new(Host::new()));
        spin::set_core(true);
        // Not pinned, as threads that this one starts would inherit its processor.
        let Some((executor, core)) = seat.build::<D>(None, Some(Rc::clone(&host))) else {
            leave(id, &node);
            spin::set_core(false);
            return None;
        };
        let hosted = Self { id, node, host, executor };
        let (host, node) = (Rc::clone(&hosted.host), Arc::clone(&hosted.node));
        hosted.run(async {
            let core = async move {
                note_end(id, &core.await);
                leave(id, &node);
                host.end();
            };
            executor::spawn(Urgency::Client, core);
            hosted.host.turn().await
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
        self.host.shard_access.take().expect("a core that has started has a place for its thread")
    }

    /// Readable while the core has something to do.
    pub(crate) fn alarm(&self) -> BorrowedFd<'_> {
        self.host.alarm.get().expect("the core has started").as_fd()
    }

    /// Gives the core one turn. Returns how long it may rest; `None` when it has ended.
    pub(crate) fn turn(&self) -> Option<Duration> {
        self.run(self.host.turn())
    }

    /// Runs a future to its end with the core beside it.
    pub(crate) fn run_beside<T>(&self, future: impl Future<Output = T>) -> T {
        self.run(self.host.run_beside(future))
    }

    /// Runs the executor until `future` has ended.
    fn run<T>(&self, future: impl Future<Output = T>) -> T {
        self.executor.run(future)
    }

    /// Runs the core until the node has quit.
    pub(crate) fn finish(&self) {
        self.run_beside(self.host.ended());
        spin::set_core(false);
    }
}
