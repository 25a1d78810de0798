//! The stores' disk operations, run by the data ring.

use std::time::Duration;

use gridkv_net::ring::{Completed, Event, Wait};
use gridkv_storage::disk::Submission;

use super::{CoreState, Runtime};

impl CoreState {
    /// Handles the end of a disk operation.
    #[expect(clippy::needless_pass_by_value, reason = "an operation completes once")]
    pub(crate) fn on_completed(&self, completed: Completed) {
        // SAFETY: only rings make these, one for each finished operation. The ring of this core is
        // given only the operations of this port, so this is the end of one of them.
        unsafe { self.io.complete(completed.token(), completed.result()) };
    }
}

impl Runtime {
    /// Submits the stores' disk operations to the ring.
    pub(crate) fn submit_io(&mut self) {
        self.state.io.run_threads();
        while let Some(Submission { entry, token }) = self.state.io.next_submission() {
            // SAFETY: the memory that the entry points to stays in the port until `complete` is
            // called with the token, which only happens for `Event::Completed`; a port that is
            // dropped earlier never frees it. The ring is dropped before the port, with this core.
            unsafe { self.server.ring.submit(entry, token) };
        }
    }

    /// Lets the disk begin before replies are sent. In one submission with the sends, the kernel would hold the
    /// writes back until it has done all of those, which takes as long as a commit.
    pub(super) fn start_io(&mut self) {
        if self.state.io.has_submissions() && self.server.has_work() {
            self.submit_io();
            self.server.ring.submit_queued();
        }
    }

    /// Waits until the kernel has finished all disk operations.
    pub(crate) fn finish_io(&mut self) {
        loop {
            self.state.io.reap_threads();
            self.submit_io();
            if self.state.io.in_flight() == 0 {
                return;
            }
            if let Err(error) = self.server.ring.turn(Wait::AtMost(Duration::from_millis(100))) {
                tracing::error!(%error, "operations of the disk are given up");
                return;
            }
            while let Some(event) = self.server.ring.next_event() {
                match event {
                    Event::Completed(completed) => self.state.on_completed(completed),
                    Event::Received(received) => self.server.ring.recycle(received),
                    // The core ends, and its clients with it.
                    _ => {}
                }
            }
        }
    }
}
