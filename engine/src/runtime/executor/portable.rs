//! An executor without io_uring. Tasks run in the order in which they were woken, and the thread
//! sleeps in `poll`.
//!
//! Timers are implemented here, because `async-io` would add a thread through which all cores are
//! woken.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use async_executor::LocalExecutor;
use futures_lite::FutureExt;
use futures_lite::future::{poll_fn, yield_now};
use gridkv_net::ring::Doorbell;
use rustix::event::{PollFd, PollFlags, Timespec};

use super::{AsyncFd, LocalFuture, Priority, Scheduler};

type Timers = Rc<RefCell<BTreeMap<TimerKey, Waker>>>;

/// Orders timers by deadline. The ID separates those with equal deadlines.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TimerKey {
    deadline: Instant,
    id: u64,
}

pub(super) struct PortableScheduler {
    tasks: LocalExecutor<'static>,
    timers: Timers,
    next_timer_id: Cell<u64>,
    sources: RefCell<Vec<Rc<Source>>>,
    signal: Arc<Signal>,
    /// Becomes readable when the signal is raised while the thread sleeps.
    wake_fd: OwnedFd,
}

/// Wakes the executor's thread from any thread.
struct Signal {
    is_set: AtomicBool,
    doorbell: Doorbell,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, Ordering::Release);
        self.doorbell.ring();
    }
}

impl PortableScheduler {
    pub(super) fn new() -> io::Result<Self> {
        let doorbell = Doorbell::new()?;
        Ok(Self {
            tasks: LocalExecutor::new(),
            timers: Timers::default(),
            next_timer_id: Cell::new(0),
            sources: RefCell::default(),
            wake_fd: doorbell.try_clone_fd()?,
            signal: Arc::new(Signal { is_set: AtomicBool::new(false), doorbell }),
        })
    }

    /// Wakes the tasks whose timers or descriptors are ready. Sleeps first if no task is runnable.
    fn poll_events(&self) {
        let now = Instant::now();
        let sources = self.sources.borrow();
        let last_due = TimerKey { deadline: now, id: u64::MAX };
        let due: Vec<_> = self.timers.borrow_mut().extract_if(..=last_due, |_, _| true).collect();
        due.into_iter().for_each(|(_, waker)| waker.wake());
        let awaited: Vec<_> = sources.iter().filter(|it| it.waker.borrow().is_some()).collect();
        self.signal.doorbell.mark_asleep();
        let is_woken = self.signal.is_set.swap(false, Ordering::Acquire);
        if is_woken && awaited.is_empty() {
            return self.signal.doorbell.mark_awake();
        }
        let next_deadline = || self.timers.borrow().keys().next().map(|key| key.deadline);
        let deadline = if is_woken { Some(now) } else { next_deadline() };
        let timeout = deadline.and_then(|it| Timespec::try_from(it - now).ok());
        let descriptors = awaited.iter().map(|source| &source.descriptor).chain([&self.wake_fd]);
        let mut fds: Vec<_> = descriptors.map(|it| PollFd::new(it, PollFlags::IN)).collect();
        // If a signal interrupts the call, no descriptor is marked ready.
        let _ = rustix::event::poll(&mut fds, timeout.as_ref());
        self.signal.doorbell.mark_awake();
        for (index, _) in fds.iter().enumerate().filter(|(_, fd)| !fd.revents().is_empty()) {
            match awaited.get(index) {
                Some(source) => source.waker.take().into_iter().for_each(Waker::wake),
                // The last descriptor is `wake_fd`, which a read resets.
                None => drop(rustix::io::read(&self.wake_fd, &mut [0; 8])),
            }
        }
    }
}

impl Scheduler for PortableScheduler {
    fn run(&self, main: LocalFuture<'_>) {
        // Run one task at a time, so that an always-ready task cannot hold up I/O events.
        let tasks = async {
            loop {
                self.tasks.tick().await;
                yield_now().await;
            }
        };
        let mut combined = std::pin::pin!(main.or(tasks));
        let waker = Waker::from(Arc::clone(&self.signal));
        while combined.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
            self.poll_events();
        }
    }

    fn spawn(&self, _: Priority, task: LocalFuture<'static>) {
        self.tasks.spawn(task).detach();
    }

    fn sleep(&self, duration: Duration) -> LocalFuture<'static> {
        let id = self.next_timer_id.replace(self.next_timer_id.get() + 1);
        let key = TimerKey { deadline: Instant::now() + duration, id };
        let timer = Timer { timers: Rc::clone(&self.timers), key };
        Box::pin(poll_fn(move |context| timer.poll(context)))
    }

    fn yield_now(&self) -> LocalFuture<'static> {
        Box::pin(yield_now())
    }

    fn register(&self, descriptor: OwnedFd) -> Box<dyn AsyncFd> {
        let source = Rc::new(Source { descriptor, waker: RefCell::new(None) });
        self.sources.borrow_mut().push(Rc::clone(&source));
        Box::new(source)
    }
}

/// A pending sleep. Dropping it cancels the timer.
struct Timer {
    timers: Timers,
    key: TimerKey,
}

impl Timer {
    fn poll(&self, context: &Context<'_>) -> Poll<()> {
        if Instant::now() >= self.key.deadline {
            return Poll::Ready(());
        }
        self.timers.borrow_mut().insert(self.key, context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.timers.borrow_mut().remove(&self.key);
    }
}

/// A watched descriptor.
struct Source {
    descriptor: OwnedFd,
    /// Taken when the descriptor becomes readable.
    waker: RefCell<Option<Waker>>,
}

impl AsyncFd for Rc<Source> {
    fn readable(&self) -> LocalFuture<'_> {
        let mut is_registered = false;
        Box::pin(poll_fn(move |context| {
            if is_registered && self.waker.borrow().is_none() {
                return Poll::Ready(());
            }
            is_registered = true;
            self.waker.replace(Some(context.waker().clone()));
            Poll::Pending
        }))
    }

    fn reset(&self) {
        let _ = rustix::io::read(&self.descriptor, &mut [0; 8]);
    }
}
