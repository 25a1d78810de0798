//! Runs the stores' disk operations on the data ring.

use std::time::Duration;

use gridkv_net::ring::{Completed, DataRing, Event, Wait};
use gridkv_storage::disk::Submission;

use crate::runtime::state::CoreState;

/// Maximum wait for a completion at shutdown, after which the disk threads are checked again.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);

impl CoreState {
    /// Handles the completion of a disk operation.
    #[expect(clippy::needless_pass_by_value, reason = "an operation completes once")]
    pub(crate) fn on_completed(&self, completed: Completed) {
        // SAFETY: only rings create `Completed` values, one per finished operation. This core's
        // ring receives only the operations of this port, so this completes one of them.
        unsafe { self.io.complete(completed.token(), completed.result()) };
    }

    /// Submits the stores' disk operations to the ring.
    pub(crate) fn submit_io(&mut self, ring: &mut DataRing) {
        self.io.dispatch_to_workers();
        while let Some(Submission { entry, token }) = self.io.next_submission() {
            // SAFETY: the port owns the memory that the entry points to until `complete` is called
            // with the token, which happens only for `Event::Completed`. A port that is dropped
            // earlier leaks that memory. The ring is dropped before the port, together with this
            // core.
            unsafe { ring.submit(entry, token) };
        }
    }

    /// Waits until the kernel has completed all disk operations.
    pub(crate) fn finish_io(&mut self, ring: &mut DataRing) {
        loop {
            self.io.reap_workers();
            self.submit_io(ring);
            if self.io.in_flight() == 0 {
                return;
            }
            if let Err(error) = ring.tick(Wait::AtMost(POLL_TIMEOUT)) {
                tracing::error!(
                    %error,
                    "I/O polling failed during shutdown; abandoning in-flight disk operations"
                );
                return;
            }
            while let Some(event) = ring.next_event() {
                match event {
                    Event::Completed(completed) => self.on_completed(completed),
                    Event::Received(received) => ring.recycle(received),
                    // The core is stopping, so client events are ignored.
                    _ => {}
                }
            }
        }
    }
}
