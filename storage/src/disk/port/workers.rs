//! Worker threads that make a port's system calls when io_uring is unavailable. They are spawned on
//! demand as calls overlap, and exit when the port is dropped.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, unbounded};
use rustix::thread::{sched_getaffinity, sched_setaffinity};

use super::syscall::Syscall;

/// Large enough that reads do not queue behind the syncs of several WALs.
const THREAD_COUNT_MAX: usize = 16;

/// Both ends of a channel whose items carry the token of their operation.
struct Channel<T> {
    sender: Sender<(u64, T)>,
    receiver: Receiver<(u64, T)>,
}

impl<T> Channel<T> {
    fn new() -> Self {
        let (sender, receiver) = unbounded();
        Self { sender, receiver }
    }
}

/// A pool of threads that execute blocking system calls.
pub(super) struct Workers {
    calls: Channel<Syscall>,
    results: Channel<i32>,
    /// The eventfd that wakes the core.
    pub(super) eventfd: Arc<OwnedFd>,
    thread_count: usize,
}

impl Workers {
    pub(super) fn new(eventfd: OwnedFd) -> Self {
        let eventfd = Arc::new(eventfd);
        Self { calls: Channel::new(), results: Channel::new(), eventfd, thread_count: 0 }
    }

    /// Starts a call. `in_flight` is the number of calls in flight, including this one.
    ///
    /// # Safety
    ///
    /// The requirements of [`Syscall::execute`] must hold until [`Workers::poll`] returns the
    /// token, or indefinitely if the pool is dropped before that.
    pub(super) unsafe fn start(&mut self, token: u64, call: Syscall, in_flight: usize) {
        let execute = |results: &Sender<_>, eventfd: &OwnedFd, (token, call): (u64, Syscall)| {
            // SAFETY: guaranteed by the caller.
            let result = unsafe { call.execute() };
            // Both notifications fail only if the receiver is gone.
            let _ = results.send((token, result));
            let _ = rustix::io::write(eventfd, &1_u64.to_ne_bytes());
        };
        if self.thread_count < in_flight.min(THREAD_COUNT_MAX) {
            let calls = self.calls.receiver.clone();
            let results = self.results.sender.clone();
            let eventfd = Arc::clone(&self.eventfd);
            let thread = std::thread::Builder::new().name("gridkv-disk".into()).spawn(move || {
                // Undo the CPU affinity inherited from the pinned core thread.
                if let Ok(mask) = sched_getaffinity(Some(rustix::process::getpid())) {
                    let _ = sched_setaffinity(None, &mask);
                }
                calls.iter().for_each(|call| execute(&results, &eventfd, call));
            });
            if thread.is_ok() {
                self.thread_count += 1;
            }
        }
        if self.thread_count == 0 {
            // No thread could be spawned, so execute the call inline.
            return execute(&self.results.sender, &self.eventfd, (token, call));
        }
        self.calls.sender.send((token, call)).expect("the pool holds a receiver");
    }

    /// Returns the token and the result of a completed call.
    pub(super) fn poll(&self) -> Option<(u64, i32)> {
        self.results.receiver.try_recv().ok()
    }
}
