//! Completes the deferred replies of a session.

use std::time::Duration;

use bytes::Bytes;

use super::split::count_failure;
use super::state::blocked::{ATTEMPT, FIRST_PART};
use super::{Host, Session, WINDOW_BYTES, WINDOW_MAX};
use crate::pubsub::published;
use crate::pubsub::router::Publisher;
use crate::replies::CompletedReply;
use crate::reply_to::{LONG_REPLY_BYTES, PartOutcome};

/// Publishes the messages attached to a reply, and returns the reply itself. `session` is `None` if its
/// client has disconnected.
#[inline]
pub fn publish_attached<'b, H: Host>(
    host: &mut H,
    session: Option<&mut Session<H>>,
    bytes: &'b [u8],
) -> &'b [u8] {
    if let Some(session) = session {
        return session.publish_attached(host, bytes);
    }
    let (reply, entries) = published::detach(bytes);
    if !entries.is_empty() && host.report_entries(entries) {
        host.router_mut().publish_all(&mut Publisher::default(), entries);
    }
    reply
}

/// Delivers a part of the reply `sequence`. Its messages are published even without a session.
#[inline(always)]
pub fn deliver_part<H: Host>(
    host: &mut H,
    mut session: Option<&mut Session<H>>,
    sequence: u64,
    part: PartOutcome,
    mut bytes: &[u8],
) {
    if part != PartOutcome::Failed {
        bytes = publish_attached(host, session.as_deref_mut(), bytes);
    }
    // A blocking command counts only the error that it passes on.
    match part {
        _ if sequence == ATTEMPT => {}
        PartOutcome::Failed => host.count_error(bytes),
        _ => host.count_if_error(bytes),
    }
    if let Some(session) = session {
        session.deliver(host, sequence, part, bytes);
    }
}

/// Like [`deliver_part`], but does not copy a long reply.
#[inline(always)]
pub fn deliver_owned_part<H: Host>(
    host: &mut H,
    session: Option<&mut Session<H>>,
    sequence: u64,
    part: PartOutcome,
    bytes: Vec<u8>,
) {
    let is_long = part == PartOutcome::Reply && bytes.len() >= LONG_REPLY_BYTES;
    match session {
        Some(session) if is_long && sequence < FIRST_PART => {
            session.deliver_long(host, sequence, bytes);
        }
        session => {
            deliver_part(host, session, sequence, part, &bytes);
            host.core_mut().recycle_reply(bytes);
        }
    }
}

impl<H: Host> Session<H> {
    /// Delivers part of a reply from another core, the disk or other nodes.
    #[inline(always)]
    pub(super) fn deliver(&mut self, host: &mut H, sequence: u64, part: PartOutcome, bytes: &[u8]) {
        if sequence >= FIRST_PART {
            return self.deliver_unqueued(host, sequence, part, bytes);
        }
        if let Some(sent) = host.reclaim_path(&mut self.transport, sequence) {
            return self.deliver_remainder(
                host,
                sequence,
                (part == PartOutcome::Reply).then_some(bytes),
                sent,
            );
        }
        self.adjust_window(bytes.len());
        self.deliver_queued(host, sequence, part, bytes);
    }

    /// Adds a part to its slot in the reply queue.
    #[inline(always)]
    pub(super) fn deliver_queued(
        &mut self,
        host: &mut H,
        sequence: u64,
        part: PartOutcome,
        bytes: &[u8],
    ) {
        if part == PartOutcome::Failed && self.withhold(host, sequence, bytes) {
            return;
        }
        if let Some(completed) = self.replies.deliver(sequence, part, bytes) {
            if part == PartOutcome::Failed || bytes.starts_with(b"-") {
                host.on_failed(&completed.0);
            }
            self.complete(host, sequence, completed);
        }
    }

    /// Delivers the reply to an attempt of a blocking command, or to a part of a transaction.
    #[inline(never)]
    pub(super) fn deliver_unqueued(
        &mut self,
        host: &mut H,
        sequence: u64,
        part: PartOutcome,
        bytes: &[u8],
    ) {
        if sequence == ATTEMPT {
            return self.on_attempt_reply(host, part, bytes);
        }
        self.adjust_window(bytes.len());
        let must_move =
            part == PartOutcome::Failed && self.is_dismissed && host.is_reason_to_move(bytes);
        if must_move {
            self.begin_close();
        }
        let running = self.split.as_mut().expect("a transaction outlives its parts");
        // The other nodes have confirmed a change of subscriptions, which runs alone.
        let confirmed = running.subscription.take();
        let bytes = confirmed.as_ref().map_or(bytes, |it| &it.reply);
        let split = &mut running.split;
        if must_move {
            split.discard_replies();
        }
        let number = (sequence - FIRST_PART) as usize;
        count_failure(host, split, number, part == PartOutcome::Failed || bytes.starts_with(b"-"));
        split.on_reply(number, part, bytes);
    }

    /// Delivers a value that another core has passed by reference.
    pub fn deliver_value(&mut self, host: &mut H, sequence: u64, value: Bytes) {
        host.reclaim_path(&mut self.transport, sequence);
        self.adjust_window(value.len());
        if let Some(completed) = self.replies.deliver_value(sequence, value) {
            self.complete(host, sequence, completed);
        }
    }

    /// Delivers a reply that may have published messages attached, without copying it.
    pub(super) fn deliver_long(&mut self, host: &mut H, sequence: u64, mut bytes: Vec<u8>) {
        bytes.truncate(self.publish_attached(host, &bytes).len());
        host.count_if_error(&bytes);
        host.reclaim_path(&mut self.transport, sequence);
        self.adjust_window(bytes.len());
        if let Some(completed) = self.replies.deliver_owned(sequence, bytes) {
            self.complete(host, sequence, completed);
        }
    }

    /// Completes a reply that another core has sent in whole or in part. `reply` is `None` if that
    /// core has stopped since, in which case the connection cannot continue.
    fn deliver_remainder(
        &mut self,
        host: &mut H,
        sequence: u64,
        reply: Option<&[u8]>,
        (sent_bytes, age): (usize, Duration),
    ) {
        // The reply stays outstanding, which keeps later output from following a truncated one.
        let Some(reply) = reply else { return self.abort(host.now()) };
        if let Some((mut start, _)) =
            self.replies.deliver(sequence, PartOutcome::Reply, &reply[sent_bytes..])
        {
            // The time that this core has slept since the send is not part of the latency.
            H::postpone(&mut start, age);
            self.complete(host, sequence, (start, reply.len()));
        }
    }

    /// Delivers the complete reply of a task or a transaction, without attached messages. Returns its
    /// length in bytes, or 0 if it is a part of another reply or is withheld.
    pub fn deliver_chunks(&mut self, host: &mut H, sequence: u64, chunks: Vec<Vec<u8>>) -> usize {
        if sequence != ATTEMPT {
            host.count_if_error(chunks.first().map_or(&[], Vec::as_slice));
        }
        if sequence >= FIRST_PART {
            self.deliver_unqueued(host, sequence, PartOutcome::Reply, &chunks.concat());
            return 0;
        }
        let has_failed = chunks.first().is_some_and(|it| it.starts_with(b"-"));
        if has_failed && self.withhold(host, sequence, &chunks[0]) {
            return 0;
        }
        let (start, reply_bytes) = self.complete_chunks(sequence, chunks);
        if has_failed {
            host.on_failed(&start);
        }
        host.on_completed(start, reply_bytes, &self.client);
        reply_bytes
    }

    pub(super) fn complete_chunks(
        &mut self,
        sequence: u64,
        chunks: Vec<Vec<u8>>,
    ) -> CompletedReply<H::Start> {
        self.barrier.take_if(|barrier| *barrier == sequence);
        self.adjust_window(chunks.iter().map(Vec::len).sum());
        self.replies.deliver_chunks(sequence, chunks)
    }

    #[inline(always)]
    fn complete(
        &mut self,
        host: &mut H,
        sequence: u64,
        (start, reply_bytes): CompletedReply<H::Start>,
    ) {
        self.barrier.take_if(|barrier| *barrier == sequence);
        host.on_completed(start, reply_bytes, &self.client);
    }

    #[inline]
    fn adjust_window(&mut self, reply_bytes: usize) {
        self.window = (self.window + 1).min(WINDOW_MAX);
        if reply_bytes > WINDOW_BYTES / WINDOW_MAX {
            self.window = self.window.min((WINDOW_BYTES / reply_bytes).max(1));
        }
    }
}
