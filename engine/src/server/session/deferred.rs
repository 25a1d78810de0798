//! Completes the deferred replies of a session.

use bytes::Bytes;
use gridkv_core::replies::CompletedReply;
use gridkv_core::reply_to::PartOutcome;

use super::{Session, WINDOW_BYTES, WINDOW_MAX};
use crate::server::state::ServerState;
use crate::telemetry::requests::RequestStart;

impl Session {
    /// Delivers part of a reply from another core, the disk or other nodes.
    #[inline(always)]
    pub(in crate::server) fn deliver(
        &mut self,
        state: &mut ServerState,
        sequence: u64,
        part: PartOutcome,
        bytes: &[u8],
    ) {
        self.adjust_window(bytes.len());
        if let Some(completed) = self.replies.deliver(sequence, part, bytes) {
            self.complete(state, sequence, completed);
        }
    }

    /// Delivers a value that another core has passed by reference.
    pub(in crate::server) fn deliver_value(
        &mut self,
        state: &mut ServerState,
        sequence: u64,
        value: Bytes,
    ) {
        self.adjust_window(value.len());
        if let Some(completed) = self.replies.deliver_value(sequence, value) {
            self.complete(state, sequence, completed);
        }
    }

    /// Delivers the complete reply of a task.
    pub(in crate::server) fn deliver_chunks(
        &mut self,
        sequence: u64,
        chunks: Vec<Vec<u8>>,
    ) -> CompletedReply<RequestStart> {
        self.barrier.take_if(|barrier| *barrier == sequence);
        self.replies.deliver_chunks(sequence, chunks)
    }

    #[inline(always)]
    fn complete(
        &mut self,
        state: &mut ServerState,
        sequence: u64,
        (start, reply_bytes): CompletedReply<RequestStart>,
    ) {
        self.barrier.take_if(|barrier| *barrier == sequence);
        state.record_completion(start, reply_bytes, &self.client);
    }

    #[inline]
    fn adjust_window(&mut self, reply_bytes: usize) {
        self.window = (self.window + 1).min(WINDOW_MAX);
        if reply_bytes > WINDOW_BYTES / WINDOW_MAX {
            self.window = self.window.min((WINDOW_BYTES / reply_bytes).max(1));
        }
    }
}
