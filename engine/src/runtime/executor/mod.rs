//! The executor that runs a core's event loop and tasks: glommio if io_uring is available, and
//! otherwise a portable one.

#[cfg(feature = "glommio")]
mod native;
mod portable;

use std::cell::RefCell;
use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::FutureExt;

type LocalFuture<'a> = Pin<Box<dyn Future<Output = ()> + 'a>>;

/// Caps a sleep, so that its deadline cannot overflow.
const SLEEP_MAX: Duration = Duration::from_secs(1 << 32);

/// The scheduling priority of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    /// Short work that a client is waiting for. The core's event loop also runs at this priority.
    Client,
    /// Background work and long requests, which yield to everything else.
    #[cfg_attr(not(feature = "node"), expect(dead_code, reason = "only a plugin uses it"))]
    Background,
    /// Tasks of the embedding application.
    Service,
}

/// An executor implementation. All methods except `run` are called from within `run`.
trait Scheduler {
    /// Runs tasks until `main` completes.
    fn run(&self, main: LocalFuture<'_>);

    fn spawn(&self, priority: Priority, task: LocalFuture<'static>);

    fn sleep(&self, duration: Duration) -> LocalFuture<'static>;

    /// Yields to tasks of all priorities.
    fn yield_now(&self) -> LocalFuture<'static>;

    fn register(&self, descriptor: OwnedFd) -> Box<dyn AsyncFd>;
}

/// A file descriptor that one task at a time can wait on.
pub(crate) trait AsyncFd {
    /// Completes when the descriptor is readable.
    fn readable(&self) -> LocalFuture<'_>;

    /// Resets the descriptor if it is an eventfd.
    fn reset(&self);
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<dyn Scheduler>>> = const { RefCell::new(None) };
}

fn current() -> Rc<dyn Scheduler> {
    CURRENT
        .with_borrow(Option::clone)
        .expect("the caller runs on a core: in a task, or within `LocalCore::block_on`")
}

/// The executor of one core's thread.
pub(crate) struct Executor(Rc<dyn Scheduler>);

impl Executor {
    /// Creates an executor for the current thread, and pins the thread to `cpu` if given.
    pub(crate) fn new(cpu: Option<usize>, has_io_uring: bool) -> io::Result<Self> {
        if let Some(id) = cpu
            && !core_affinity::set_for_current(core_affinity::CoreId { id })
        {
            // The crate returns only a flag, and leaves the reason in `errno`.
            return Err(io::Error::last_os_error());
        }
        if has_io_uring {
            #[cfg(feature = "glommio")]
            match native::GlommioScheduler::new() {
                Ok(native) => return Ok(Self(Rc::new(native))),
                Err(error) => tracing::warn!(
                    %error,
                    "cannot start glommio, which needs locked memory (ulimit -l); using the \
                     portable executor"
                ),
            }
        }
        Ok(Self(Rc::new(portable::PortableScheduler::new()?)))
    }

    /// Runs tasks until `main` completes.
    pub(crate) fn run<T>(&self, main: impl Future<Output = T>) -> T {
        struct Entered(Option<Rc<dyn Scheduler>>);
        impl Drop for Entered {
            fn drop(&mut self) {
                CURRENT.set(self.0.take());
            }
        }
        let _entered = Entered(CURRENT.replace(Some(Rc::clone(&self.0))));
        let mut result = None;
        self.0.run(async { result = Some(main.await) }.boxed_local());
        result.expect("the main task has ended")
    }
}

pub(crate) fn spawn(priority: Priority, task: impl Future<Output = ()> + 'static) {
    current().spawn(priority, Box::pin(task));
}

pub(crate) async fn sleep(duration: Duration) {
    let timer = current().sleep(duration.min(SLEEP_MAX));
    timer.await;
}

pub(crate) fn yield_now() -> impl Future<Output = ()> {
    current().yield_now()
}

/// Registers a descriptor with the current executor, so that a task can wait until it is readable.
pub(crate) fn register(descriptor: OwnedFd) -> Box<dyn AsyncFd> {
    current().register(descriptor)
}
