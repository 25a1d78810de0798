//! An open engine, which owns the threads of its cores.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use super::handle::Handle;
use crate::api::plugin::ApiState;
use crate::config::RuntimeKind;
use crate::error::{OpenError, ShutdownError};
use crate::runtime::caller::Caller;
use crate::runtime::helper_thread;
use crate::runtime::lifecycle::startup::CoreThreads;
use crate::runtime::plugin::Guard;

/// An open store and the threads of its cores. A process can open any number of engines.
///
/// Dropping it shuts it down, like [`Engine::shutdown`].
pub struct Engine {
    pub(crate) admin: Option<Guard>,
    pub(crate) threads: CoreThreads,
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine").field("cores", &self.core_count()).finish_non_exhaustive()
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // Errors have already been logged.
        let _ = self.stop();
    }
}

impl Engine {
    /// Shuts down, unless that has happened. A core cannot wait for itself, so it starts a thread.
    fn stop(&mut self) -> Result<(), ShutdownError> {
        if self.threads.includes_current() {
            let engine = Self { admin: self.admin.take(), threads: self.threads.take() };
            std::thread::spawn(move || drop(engine));
        }
        self.stop_admin();
        self.threads.stop()
    }

    /// Stops the admin port before the cores, so that it never calls a stopped core.
    fn stop_admin(&mut self) {
        let admin = self.admin.take();
        if !self.threads.node.process.is_current() {
            // A forked child has no admin thread to join.
            std::mem::forget(admin);
        }
    }

    /// Starts the admin port, if an address is configured.
    pub(crate) fn start_admin(&mut self, address: Option<SocketAddr>) -> Result<(), OpenError> {
        let start =
            |address| ApiState::of(&self.threads.node).plugin.start_admin(address, self.handle());
        self.admin = address.map(start).transpose()?;
        Ok(())
    }

    /// Returns a handle to the store, usable from any thread and any executor.
    #[must_use]
    pub fn handle(&self) -> Handle {
        Handle::new(Caller::new(&self.threads.node))
    }

    /// Returns the number of cores.
    #[must_use]
    pub fn core_count(&self) -> usize {
        self.threads.node.layout.core_count
    }

    /// Returns the I/O interface in use: [`RuntimeKind::Portable`] if any core runs without
    /// io_uring.
    #[must_use]
    pub fn runtime(&self) -> RuntimeKind {
        let is_portable = self.threads.node.is_portable.load(Ordering::Relaxed);
        if is_portable { RuntimeKind::Portable } else { RuntimeKind::IoUring }
    }

    /// Returns the CPU of each core. Without [`pinned`](crate::Builder::pinned), returns the CPUs
    /// that were available to the cores.
    #[must_use]
    pub fn cpus(&self) -> &[usize] {
        &self.threads.node.cpu_claims.cpus
    }

    /// Stops accepting clients and calls, sends outstanding replies for up to five seconds, and
    /// stops the cores' threads. On one of those threads, as in a closure or its destructor, it
    /// only starts the shutdown, whose errors are then logged.
    ///
    /// # Errors
    ///
    /// [`ShutdownError`] lists the cores that panicked or hung. A core counts as hung if it does
    /// not leave its event loop within five more seconds, or does not close its stores within a
    /// minute. Its thread is left running. The error also counts the enqueued writes that did not finish.
    pub fn shutdown(mut self) -> Result<(), ShutdownError> {
        self.stop()
    }

    /// Like [`Engine::shutdown`], but does not block the executor. A separate thread waits for the
    /// cores, even if the future is dropped.
    ///
    /// # Errors
    ///
    /// As [`Engine::shutdown`].
    ///
    /// # Panics
    ///
    /// Panics if the shutdown thread panics.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: once the future has been polled, the shutdown continues, and its result is lost.
    pub async fn shutdown_async(self) -> Result<(), ShutdownError> {
        let result = helper_thread::run("gridkv-shutdown", move || self.shutdown()).await;
        result.expect("the shutdown thread starts, and does not panic")
    }
}
