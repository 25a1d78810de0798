//! The executor that runs a core's loop and its tasks: glommio where there is io_uring, or else a portable one.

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

type Step<'a> = Pin<Box<dyn Future<Output = ()> + 'a>>;

/// The priority of a task, by who waits for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// A client, for an answer that takes few steps. The loop of the core runs here too.
    Client,
    /// Background work, and long requests: they yield to everything else.
    #[cfg_attr(not(feature = "node"), expect(dead_code, reason = "only a plugin uses it"))]
    Background,
    /// The embedding service, for whatever it does.
    Service,
}

/// All but `run` is called from within `run`.
trait Scheduler {
    /// Runs tasks until `main` has ended.
    fn run(&self, main: Step<'_>);

    fn spawn(&self, urgency: Urgency, task: Step<'static>);

    fn sleep(&self, time: Duration) -> Step<'static>;

    /// Lets tasks of all urgencies run.
    fn yield_now(&self) -> Step<'static>;

    fn watch(&self, descriptor: OwnedFd) -> Box<dyn Watched>;

    /// Called when the first task beside the loop begins. `are_running` is false once the last one has ended.
    fn on_tasks(&self, _are_running: Box<dyn Fn() -> bool>) {}
}

/// A descriptor that one task at a time waits for.
pub(crate) trait Watched {
    /// Ends when it is readable.
    fn readable(&self) -> Step<'_>;

    /// Resets it, if it is an event descriptor.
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

pub(crate) struct Executor(Rc<dyn Scheduler>);

impl Executor {
    /// An executor for this thread, which is pinned to `cpu`.
    pub(crate) fn new(cpu: Option<usize>, has_io_uring: bool) -> io::Result<Self> {
        if let Some(cpu) = cpu {
            let mut mask = rustix::thread::CpuSet::new();
            mask.set(cpu);
            rustix::thread::sched_setaffinity(None, &mask)?;
        }
        if has_io_uring {
            #[cfg(feature = "glommio")]
            match native::Native::new() {
                Ok(native) => return Ok(Self(Rc::new(native))),
                Err(error) => {
                    tracing::warn!(%error, "a core runs its tasks without glommio, which needs locked memory (ulimit -l)");
                }
            }
        }
        Ok(Self(Rc::new(portable::Portable::new()?)))
    }

    /// Runs tasks until `main` has ended.
    pub(crate) fn run<T>(&self, main: impl Future<Output = T>) -> T {
        struct Entered(Option<Rc<dyn Scheduler>>);
        impl Drop for Entered {
            fn drop(&mut self) {
                CURRENT.set(self.0.take());
            }
        }
        let (_entered, mut result) = (Entered(CURRENT.replace(Some(Rc::clone(&self.0)))), None);
        self.0.run(async { result = Some(main.await) }.boxed_local());
        result.expect("the main task has ended")
    }
}

pub(crate) fn spawn(urgency: Urgency, task: impl Future<Output = ()> + 'static) {
    current().spawn(urgency, Box::pin(task));
}

/// Pauses a task of a core for `time`.
pub(crate) async fn pause(time: Duration) {
    // The clock cannot add much more.
    let sleep = current().sleep(time.min(Duration::from_secs(1 << 32)));
    sleep.await;
}

pub(crate) fn yield_now() -> impl Future<Output = ()> {
    current().yield_now()
}

pub(crate) fn watch(descriptor: OwnedFd) -> Box<dyn Watched> {
    current().watch(descriptor)
}

pub(crate) fn on_tasks(are_running: impl Fn() -> bool + 'static) {
    current().on_tasks(Box::new(are_running));
}
