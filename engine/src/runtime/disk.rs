//! The stores' disk operations, run by the data ring.

use std::time::Duration;

use gridkv_net::ring::{Completed, DataRing, Event, Wait};
use gridkv_storage::disk::Submission;

use super::state::CoreState;

impl CoreState {
    /// Handles the end of a disk operation.
    #[expect(clippy::needless_pass_by_value, reason = "an operation completes once")]
    pub(crate) fn on_completed(&self, completed: Completed) {
        // SAFETY: only rings make these, one for each finished operation. The ring of this core is
        // given only the operations of this port, so this is the end of one of them.
        unsafe { self.io.complete(completed.token(), completed.result()) };
    }
    /// Submits the stores' disk operations to the ring.
    pub(crate) fn submit_io(&mut self, ring: &mut DataRing) {
        self.io.run_threads();
        while let Some(Submission { entry, token }) = self.io.next_submission() {
            // SAFETY: the memory that the entry points to stays in the port until `complete` is
            // called with the token, which only happens for `Event::Completed`; a port that is
            // dropped earlier never frees it. The ring is dropped before the port, with this core.
            unsafe { ring.submit(entry, token) };
        }
    }

    /// Waits until the kernel has finished all disk operations.
    pub(crate) fn finish_io(&mut self, ring: &mut DataRing) {
        loop {
            self.io.reap_threads();
            self.submit_io(ring);
            if self.io.in_flight() == 0 {
                return;
            }
            if let Err(error) = ring.turn(Wait::AtMost(Duration::from_millis(100))) {
                tracing::error!(%error, "operations of the disk are given up");
                return;
            }
            while let Some(event) = ring.next_event() {
                match event {
                    Event::Completed(completed) => self.on_completed(completed),
                    Event::Received(received) => ring.recycle(received),
                    // The core ends, and its clients with it.
                    _ => {}
                }
            }
        }
    }
}
