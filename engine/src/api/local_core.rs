//! A core on a thread of the embedding service, which then reads the store like a table of its own.

use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use gridkv_core::error::Error;

use crate::api::engine::Engine;
use crate::api::handle::Handle;
use crate::api::local::Local;
use crate::error::ShutdownError;
use crate::runtime::host::Hosted;

/// An engine whose last core runs on the thread that opened it ([`Builder::open_local`]). Not `Send`.
///
/// Its keys are used directly: [`LocalCore::local`] is a [`Local`], for which a read from memory costs as much as a
/// lookup in the table. To serve other threads and clients, and to reach disks and other nodes, the core needs time:
/// [`LocalCore::poll`] gives it one turn and returns when it wants the next. [`LocalCore::as_fd`] is a descriptor for
/// the thread's own `poll` or `epoll`. Or [`LocalCore::block_on`] runs a future with the core beside it.
///
/// The other cores have their own threads. An engine with one core starts none.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mut core = gridkv::Engine::builder().cores(1).storage("memory").open_local()?;
/// let local = core.local().clone();
/// local.with("visits", |shard| shard.increment(b"visits", 1))??;
/// let count = local.with("visits", |shard| shard.get(b"visits").map(|it| it.map(<[u8]>::to_vec)))??;
/// assert_eq!(count.as_deref(), Some(&b"1"[..]));
/// core.poll()?;                                        // whoever else uses the store is served
/// core.block_on(local.set("name", "Ada"))?;            // returns when it is as durable as the node's writes are
/// # drop(local);
/// core.shutdown()?;
/// # Ok(())
/// # }
/// ```
///
/// [`Builder::open_local`]: crate::Builder::open_local
pub struct LocalCore {
    /// `None` once it is shut down.
    engine: Option<Engine>,
    local: Option<Local>,
    hosted: Hosted,
}

impl std::fmt::Debug for LocalCore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalCore").field("core", &self.hosted.id()).finish_non_exhaustive()
    }
}

impl LocalCore {
    pub(crate) fn new(engine: Engine, hosted: Hosted) -> Self {
        let local = Local::new(Handle::new(hosted.node()), hosted.take_shard_access());
        Self { engine: Some(engine), local: Some(local), hosted }
    }

    /// The engine, for its addresses and for handles for other threads.
    #[must_use]
    pub fn engine(&self) -> &Engine {
        self.engine.as_ref().expect("the engine lives until drop")
    }

    pub(crate) fn engine_mut(&mut self) -> &mut Engine {
        self.engine.as_mut().expect("the engine lives until drop")
    }

    /// This core's keys, without a hop. Calls that have to wait for a disk or another core need
    /// [`LocalCore::block_on`]; [`Local::with`] never does.
    #[must_use]
    pub fn local(&self) -> &Local {
        self.local.as_ref().expect("the shard access lives until drop")
    }

    /// Gives the core one turn, which serves clients, other cores, disks and tasks of the service. Returns how long
    /// the core can wait for its next turn, unless its descriptor becomes readable before: zero when there is more to
    /// do at once.
    ///
    /// # Errors
    ///
    /// [`Error::CoreStopped`] when the core has stopped after a panic.
    pub fn poll(&mut self) -> Result<Duration, Error> {
        let core = self.hosted.id();
        self.hosted.turn().ok_or(Error::CoreStopped { core })
    }

    /// Runs a future to its end with the core beside it, like an executor's `block_on`. The core may have more to do
    /// when it returns: call [`LocalCore::poll`] before you wait for the descriptor.
    pub fn block_on<T>(&mut self, future: impl Future<Output = T>) -> T {
        self.hosted.run_beside(future)
    }

    /// Like [`Engine::shutdown`]. Clones of [`LocalCore::local`] count as running tasks: it waits some seconds until
    /// they are dropped.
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
        std::thread::scope(|scope| {
            let stop = scope.spawn(move || engine.shutdown());
            self.hosted.finish();
            stop.join().expect("the shutdown thread does not panic")
        })
    }
}

impl AsFd for LocalCore {
    /// Readable while the core has something to do, until [`LocalCore::poll`] has done it.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.hosted.alarm()
    }
}

impl Drop for LocalCore {
    fn drop(&mut self) {
        // Errors were logged.
        let _ = self.stop();
    }
}
