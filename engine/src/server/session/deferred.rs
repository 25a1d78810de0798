//! Completes the deferred replies of a session.

use std::time::Instant;

use bytes::Bytes;
use gridkv_core::machine::QueueLengths;
use gridkv_core::replies::CompletedReply;
use gridkv_core::reply_to::PartOutcome;

use super::split::count_failure;
use super::{Phase, Session, WINDOW_BYTES, WINDOW_MAX};
use crate::server::blocked_state::{ATTEMPT, FIRST_PART};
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
        if sequence >= FIRST_PART {
            return self.deliver_unqueued(state, sequence, part, bytes);
        }
        if let Some(sent) = self.reclaim_path(state, sequence) {
            return self.deliver_remainder(
                state,
                sequence,
                (part == PartOutcome::Reply).then_some(bytes),
                sent,
            );
        }
        self.adjust_window(bytes.len());
        self.deliver_queued(state, sequence, part, bytes);
    }

    /// Adds a part to its slot in the reply queue.
    #[inline(always)]
    pub(in crate::server) fn deliver_queued(
        &mut self,
        state: &mut ServerState,
        sequence: u64,
        part: PartOutcome,
        bytes: &[u8],
    ) {
        if part == PartOutcome::Failed && self.withhold(state, sequence, bytes) {
            return;
        }
        if let Some(completed) = self.replies.deliver(sequence, part, bytes) {
            if part == PartOutcome::Failed || bytes.starts_with(b"-") {
                state.recorder.requests.count_failure(&completed.0);
            }
            self.complete(state, sequence, completed);
        }
    }

    /// Delivers the reply to an attempt of a blocking command, or to a part of a transaction.
    #[inline(never)]
    pub(in crate::server) fn deliver_unqueued(
        &mut self,
        state: &mut ServerState,
        sequence: u64,
        part: PartOutcome,
        bytes: &[u8],
    ) {
        if sequence == ATTEMPT {
            return self.on_attempt_reply(state, part, bytes);
        }
        self.adjust_window(bytes.len());
        let must_move =
            part == PartOutcome::Failed && self.is_dismissed && state.is_reason_to_move(bytes);
        if must_move {
            self.begin_close();
        }
        let split = &mut self.split.as_mut().expect("a transaction outlives its parts").split;
        if must_move {
            split.discard_replies();
        }
        let number = (sequence - FIRST_PART) as usize;
        count_failure(state, split, number, part == PartOutcome::Failed || bytes.starts_with(b"-"));
        split.on_reply(number, part, bytes);
    }

    /// Delivers a value that another core has passed by reference.
    pub(in crate::server) fn deliver_value(
        &mut self,
        state: &mut ServerState,
        sequence: u64,
        value: Bytes,
    ) {
        self.reclaim_path(state, sequence);
        self.adjust_window(value.len());
        if let Some(completed) = self.replies.deliver_value(sequence, value) {
            self.complete(state, sequence, completed);
        }
    }

    /// Delivers a reply that may have published messages attached, without copying it.
    pub(in crate::server) fn deliver_long(
        &mut self,
        state: &mut ServerState,
        sequence: u64,
        mut bytes: Vec<u8>,
    ) {
        bytes.truncate(self.publish_attached(state, &bytes).len());
        state.counters.errors.count_reply(&bytes);
        self.reclaim_path(state, sequence);
        self.adjust_window(bytes.len());
        if let Some(completed) = self.replies.deliver_owned(sequence, bytes) {
            self.complete(state, sequence, completed);
        }
    }

    /// Takes back the return path if it was lent for the reply `sequence`. Returns how many bytes the
    /// other core has sent and when, unless there were none.
    #[inline]
    fn reclaim_path(&mut self, state: &mut ServerState, sequence: u64) -> Option<(usize, Instant)> {
        let path = self.return_path.as_mut()?;
        let (_, started_at) = path.lent_for.filter(|(lent, _)| *lent == sequence)?;
        let sent = path.reclaim(state.port());
        let waited = sent.map_or(state.now, |(_, at)| at).saturating_duration_since(started_at);
        state.counters.waits.record(QueueLengths { cores: 1, ..QueueLengths::default() }, waited);
        sent
    }

    /// Completes a reply that another core has sent in whole or in part. `reply` is `None` if that
    /// core has stopped since, in which case the connection cannot continue.
    fn deliver_remainder(
        &mut self,
        state: &mut ServerState,
        sequence: u64,
        reply: Option<&[u8]>,
        (sent_bytes, sent_at): (usize, Instant),
    ) {
        state.counters.output_bytes += sent_bytes as u64;
        // The reply stays outstanding, which keeps later output from following a truncated one.
        let Some(reply) = reply else { return self.abort(state.now) };
        if let Some((mut start, _)) =
            self.replies.deliver(sequence, PartOutcome::Reply, &reply[sent_bytes..])
        {
            // The time that this core has slept since the send is not part of the latency.
            start.at += state.now.saturating_duration_since(sent_at);
            self.complete(state, sequence, (start, reply.len()));
        }
    }

    /// Requests a wake-up if anything waits behind a reply that another core may send.
    #[inline]
    pub(in crate::server) fn await_return_path(&mut self, state: &ServerState) {
        if let Some(path) = &mut self.return_path
            && let Some((sequence, _)) = path.lent_for
            && (self.replies.next_sequence() > sequence + 1
                || self.is_paused
                || self.is_eof
                || self.phase != Phase::Serving)
        {
            path.request_wakeup(state.port());
        }
    }

    /// Delivers the complete reply of a task.
    pub(in crate::server) fn deliver_chunks(
        &mut self,
        sequence: u64,
        chunks: Vec<Vec<u8>>,
    ) -> CompletedReply<RequestStart> {
        self.barrier.take_if(|barrier| *barrier == sequence);
        self.adjust_window(chunks.iter().map(Vec::len).sum());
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
