//! Worker threads that make a port's system calls when io_uring is unavailable. They are spawned on
//! demand as calls overlap, and exit when the port is dropped.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, unbounded};
use rustix::thread::{sched_getaffinity, sched_setaffinity};

use super::syscall::Syscall;

/// Large enough that reads do not queue behind the syncs of several WALs.
const THREAD_COUNT_MAX: usize = 16;

type Channel<T> = (Sender<(u64, T)>, Receiver<(u64, T)>);

/// A pool of threads that execute blocking system calls.
pub(super) struct Workers {
    /// Calls and their results, each with its token.
    calls: Channel<Syscall>,
    results: Channel<i32>,
    /// The eventfd that wakes the core.
    pub(super) eventfd: Arc<OwnedFd>,
    thread_count: usize,
}

impl Workers {
    pub(super) fn new(eventfd: OwnedFd) -> Self {
        Self {
            calls: unbounded(),
            results: unbounded(),
            eventfd: Arc::new(eventfd),
            thread_count: 0,
        }
    }

    /// Starts a call. `in_flight` is the number of calls in flight, including this one.
    ///
    /// # Safety
    ///
    /// The requirements of [`Syscall::execute`] must hold until [`Workers::poll`] returns the token,
    /// or indefinitely if the pool is dropped before that.
    pub(super) unsafe fn start(&mut self, token: u64, call: Syscall, in_flight: usize) {
        let execute = |results: &Sender<_>, eventfd: &OwnedFd, (token, call): (u64, Syscall)| {
            // SAFETY: guaranteed by the caller. Both notifications fail only if the receiver is
            // gone.
            let _ = results.send((token, unsafe { call.execute() }));
            let _ = rustix::io::write(eventfd, &1_u64.to_ne_bytes());
        };
        if self.thread_count < in_flight.min(THREAD_COUNT_MAX) {
            let calls = self.calls.1.clone();
            let results = self.results.0.clone();
            let eventfd = Arc::clone(&self.eventfd);
            let thread = std::thread::Builder::new().name("gridkv-disk".into()).spawn(move || {
                // Undo the CPU affinity inherited from the pinned core thread.
                if let Ok(mask) = sched_getaffinity(Some(rustix::process::getpid())) {
                    let _ = sched_setaffinity(None, &mask);
                }
                calls.iter().for_each(|call| execute(&results, &eventfd, call));
            });
            self.thread_count += usize::from(thread.is_ok());
        }
        if self.thread_count == 0 {
            // No thread could be spawned, so execute the call inline.
            return execute(&self.results.0, &self.eventfd, (token, call));
        }
        self.calls.0.send((token, call)).expect("the pool holds a receiver");
    }

    /// Returns the token and the result of a completed call.
    pub(super) fn poll(&self) -> Option<(u64, i32)> {
        self.results.1.try_recv().ok()
    }
}
