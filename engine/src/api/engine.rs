//! An open engine, which owns the threads of its cores.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use super::handle::Handle;
use crate::config::RuntimeKind;
use crate::error::{OpenError, ShutdownError};
use crate::runtime::plugin::Guard;
use crate::runtime::startup::Threads;

/// An open store with its cores' threads. One process may open any number of them.
///
/// Dropping it shuts it down, like [`Engine::shutdown`].
pub struct Engine {
    pub(crate) admin: Option<Guard>,
    pub(crate) threads: Threads,
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine").field("cores", &self.core_count()).finish_non_exhaustive()
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.stop_admin();
    }
}

impl Engine {
    /// Ends the admin port before the cores, so that it asks none that has ended.
    fn stop_admin(&mut self) {
        let admin = self.admin.take();
        if !self.threads.node.process.is_current() {
            std::mem::forget(admin);
        }
    }

    pub(crate) fn start_admin(&mut self, address: Option<SocketAddr>) -> Result<(), OpenError> {
        let start = |address| self.threads.node.plugin.start_admin(address, self.handle());
        self.admin = address.map(start).transpose()?;
        Ok(())
    }

    /// A handle to the store, for any thread and any executor.
    #[must_use]
    pub fn handle(&self) -> Handle {
        Handle::new(&self.threads.node)
    }

    /// The number of cores.
    #[must_use]
    pub fn core_count(&self) -> usize {
        self.threads.node.layout.core_count
    }

    /// How the cores reach sockets and disks: [`RuntimeKind::Portable`] if any of them does without io_uring.
    #[must_use]
    pub fn runtime(&self) -> RuntimeKind {
        let is_portable = self.threads.node.is_portable.load(Ordering::Relaxed);
        if is_portable { RuntimeKind::Portable } else { RuntimeKind::IoUring }
    }

    /// The processor of each core. Without [`pinned`](crate::Builder::pinned), the processors that were free for them.
    #[must_use]
    pub fn cpus(&self) -> &[usize] {
        &self.threads.node.places.cpus
    }

    /// Stops accepting clients and calls, sends clients their outstanding replies (for at most five
    /// seconds), and ends the cores' threads.
    ///
    /// # Errors
    ///
    /// [`ShutdownError`] names the cores that have panicked or hang. A core hangs if it does not leave
    /// its loop within five more seconds, or does not close its stores within a minute; its thread is
    /// left behind.
    pub fn shutdown(mut self) -> Result<(), ShutdownError> {
        self.stop_admin();
        self.threads.stop()
    }

    /// Like [`Engine::shutdown`], without blocking the executor: a separate thread waits for the cores, even when
    /// the future is dropped.
    ///
    /// # Errors
    ///
    /// As [`Engine::shutdown`].
    ///
    /// # Panics
    ///
    /// When the thread that shuts the engine down has panicked.
    pub async fn shutdown_async(self) -> Result<(), ShutdownError> {
        let (sender, done) = oneshot::async_channel();
        let stop = move || {
            // The receiver may have been dropped.
            let _ = sender.send(self.shutdown());
        };
        std::thread::spawn(stop);
        done.await.expect("the thread tells when it is done")
    }
}
