//! Wakes an executor at intervals while its main task waits.
//!
//! The scheduler of `glommio-ng` 0.12 sleeps whenever a round has run no task. But a round can also end before
//! its first task, and the executor then sleeps although tasks are ready. Nothing ends that sleep unless
//! another event is pending. A timer cannot be that event, because the task that would renew it is among
//! those that do not run. A wake-up from another thread does not depend on the executor.
//!
//! Remove this module when `LocalExecutor::run` checks for ready tasks before it parks.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
use std::thread::JoinHandle;
use std::time::Duration;

use parking::Unparker;

/// The longest delay that the bug can cause.
const INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
struct Flags {
    is_waiting: AtomicBool,
    is_stopped: AtomicBool,
}

/// A thread that uses no CPU time while the main task runs, as it always does on a core without other tasks.
pub(super) struct Watchdog {
    flags: Arc<Flags>,
    unparker: Unparker,
    /// Returns the waker, so that the executor's thread drops it. `None` only during the drop.
    thread: Option<JoinHandle<Waker>>,
    process_id: u32,
}

impl Watchdog {
    /// Starts the thread. `waker` may belong to any task of the executor, even one that has completed.
    pub(super) fn start(waker: Waker) -> io::Result<Self> {
        let (flags, (parker, unparker)) = (Arc::<Flags>::default(), parking::pair());
        let shared = Arc::clone(&flags);
        let watch = move || {
            while !shared.is_stopped.load(Ordering::SeqCst) {
                std::thread::sleep(INTERVAL);
                if shared.is_waiting.load(Ordering::SeqCst) {
                    waker.wake_by_ref();
                } else {
                    parker.park();
                }
            }
            waker
        };
        let thread = std::thread::Builder::new().name("gridkv-watchdog".into()).spawn(watch)?;
        Ok(Self { flags, unparker, thread: Some(thread), process_id: std::process::id() })
    }

    /// Records whether the main task depends on the scheduler to run again.
    pub(super) fn set_waiting(&self, is_waiting: bool) {
        self.flags.is_waiting.store(is_waiting, Ordering::SeqCst);
        if is_waiting {
            self.unparker.unpark();
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // The child of a `fork` does not have the thread.
        if std::process::id() != self.process_id {
            return std::mem::forget(self.thread.take());
        }
        self.flags.is_stopped.store(true, Ordering::SeqCst);
        self.unparker.unpark();
        drop(self.thread.take().map(JoinHandle::join));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchdog_wakes_repeatedly_while_the_task_waits() {
        let (parker, unparker) = parking::pair();
        let watchdog = Watchdog::start(unparker.into()).unwrap();
        for _ in 0..2 {
            watchdog.set_waiting(true);
            (0..3).for_each(|_| assert!(parker.park_timeout(Duration::from_secs(60))));
            watchdog.set_waiting(false);
        }
    }
}
