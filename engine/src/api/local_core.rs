//! A core that runs on an application thread, which can then access the store like a local hash
//! table.

use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use gridkv_core::error::Error;

use crate::api::engine::Engine;
use crate::api::handle::Handle;
use crate::api::local::Local;
use crate::error::ShutdownError;
use crate::runtime::caller::Caller;
use crate::runtime::lifecycle::host::HostedCore;

/// An engine whose last core runs on the thread that opened it ([`Builder::open_local`]). It is not
/// `Send`.
///
/// That core's keys are accessed directly through the [`Local`] returned by [`LocalCore::local`],
/// where a read from memory costs one table lookup. The thread must drive the core so that it can
/// serve other threads and clients and perform disk and network I/O. [`LocalCore::poll`] runs one
/// event loop iteration and returns the time until the next is due, and [`LocalCore::as_fd`]
/// provides a descriptor for the thread's own `poll` or `epoll`. Alternatively,
/// [`LocalCore::block_on`] drives the core while it runs a future.
///
/// The other cores have their own threads.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mut core = gridkv::Engine::builder().cores(1).storage("memory").open_local()?;
/// let local = core.local().clone();
/// let visits = local.try_run_on(["visits"], |shard| shard.increment(b"visits", 1))??;
/// assert_eq!(visits, 1);
/// assert!(local.try_run_on(["visits"], |shard| shard.exists(b"visits"))??);
/// core.poll()?;                                        // serves other users of the store
/// core.block_on(local.set("name", "Ada"))?;            // returns once the write is durable
/// # drop(local);
/// core.shutdown()?;
/// # Ok(())
/// # }
/// ```
///
/// [`Builder::open_local`]: crate::Builder::open_local
pub struct LocalCore {
    /// `None` after shutdown.
    engine: Option<Engine>,
    local: Option<Local>,
    hosted: HostedCore,
}

impl std::fmt::Debug for LocalCore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalCore").field("core", &self.hosted.id()).finish_non_exhaustive()
    }
}

impl LocalCore {
    pub(crate) fn new(engine: Engine, hosted: HostedCore) -> Self {
        let local = Local::new(Handle::new(Caller::new(hosted.node())), hosted.take_shard_access());
        Self { engine: Some(engine), local: Some(local), hosted }
    }

    /// Returns the engine, which provides its addresses and handles for other threads.
    #[must_use]
    pub fn engine(&self) -> &Engine {
        self.engine.as_ref().expect("the engine lives until drop")
    }

    pub(crate) fn engine_mut(&mut self) -> &mut Engine {
        self.engine.as_mut().expect("the engine lives until drop")
    }

    /// Returns direct access to this core's keys. Calls that may wait for the disk or another core
    /// must run in [`LocalCore::block_on`]; [`Local::try_run_on`] never waits.
    #[must_use]
    pub fn local(&self) -> &Local {
        self.local.as_ref().expect("the shard access lives until drop")
    }

    /// Runs one event loop iteration, which serves clients, other cores, disk I/O and application
    /// tasks. Returns how long the caller may wait before the next call, unless the descriptor
    /// becomes readable first. Zero means that more work is ready.
    ///
    /// # Errors
    ///
    /// [`Error::CoreStopped`] if the core has stopped after a panic.
    pub fn poll(&mut self) -> Result<Duration, Error> {
        let core = self.hosted.id();
        self.hosted.run_iteration().ok_or(Error::CoreStopped { core })
    }

    /// Runs a future to completion while driving the core, like an executor's `block_on`. The core
    /// may still have work when this returns, so call [`LocalCore::poll`] before waiting on the
    /// descriptor.
    pub fn block_on<T>(&mut self, future: impl Future<Output = T>) -> T {
        self.hosted.block_on(future)
    }

    /// Like [`Engine::shutdown`]. Clones of [`LocalCore::local`] count as running tasks, so it
    /// waits a few seconds for them to be dropped.
    ///
    /// # Errors
    ///
    /// As [`Engine::shutdown`].
    pub fn shutdown(mut self) -> Result<(), ShutdownError> {
        self.stop()
    }

    fn stop(&mut self) -> Result<(), ShutdownError> {
        self.local = None;
        let Some(engine) = self.engine.take() else { return Ok(()) };
        // `Engine::shutdown` waits for every core, so this thread must keep driving its own.
        std::thread::scope(|scope| {
            let stop = scope.spawn(move || engine.shutdown());
            self.hosted.finish();
            stop.join().expect("the shutdown thread does not panic")
        })
    }
}

impl AsFd for LocalCore {
    /// Returns a descriptor that is readable while the core has work for [`LocalCore::poll`].
    ///
    /// io_uring completes the core's I/O on this thread. Like a signal, that can make `epoll_wait`
    /// or a socket call with a timeout fail with `EINTR`, in which case it must be repeated.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.hosted.wake_fd()
    }
}

impl Drop for LocalCore {
    fn drop(&mut self) {
        // Errors have already been logged.
        let _ = self.stop();
    }
}
