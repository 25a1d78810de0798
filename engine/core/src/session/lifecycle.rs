//! The end of a session, and the work and memory that it has until then.

use super::state::blocked::ATTEMPT;
use super::{Host, Phase, Session};
use crate::replies::shared::DeferredPushes;
use crate::reply_to::PartOutcome;
use crate::resp::failure::Failure;
use crate::resp::{Parser, Reply};

impl<H: Host> Session<H> {
    /// Stops starting new requests. A multi-step request in progress completes first.
    pub fn begin_close(&mut self) {
        self.client.wants_close = true;
        if self.phase == Phase::Serving && self.incremental.is_none() {
            self.phase = Phase::Closing;
        }
    }

    /// Sends an error and then closes the connection.
    pub fn fail_connection(&mut self, failure: &Failure) {
        Reply::new(self.replies.buffer(), self.client.protocol).error(failure);
        self.parser = Parser::new();
        if !self.is_within_write() {
            self.incremental = None;
        }
        self.phase = Phase::Closing;
    }

    /// Stops serving and releases the queued messages. The caller must close the connection before
    /// any more output is sent.
    pub fn abort(&mut self, now: H::Time) {
        self.phase = Phase::Lingering(now);
        self.discard_collected();
    }

    /// Lets the session continue without its connection.
    pub fn detach(&mut self) {
        (self.is_detached, self.is_eof) = (true, true);
        (self.sending_bytes, self.sending_referenced_bytes) = (0, 0);
        self.discard_collected();
    }

    fn discard_collected(&mut self) {
        self.deferred_pushes = DeferredPushes::default();
        self.replies.discard_shared();
        self.split.iter_mut().for_each(|it| it.split.discard_replies());
    }

    /// Returns true if a command such as `MSET` has started on only some of its keys. The others are
    /// still in the input.
    pub fn is_within_write(&self) -> bool {
        self.incremental.as_ref().is_some_and(|it| it.has_shared_reply())
    }

    /// Returns true if a request that has its reply slot has yet to be started in full.
    pub(super) fn has_started_work(&self) -> bool {
        self.is_within_write() || self.remainder.is_some()
    }

    /// Returns true if the session has work to start as replies arrive, even without input.
    #[inline]
    pub const fn has_background_work(&self) -> bool {
        self.held.is_some() || self.split.is_some()
    }

    /// Returns true if requests remain that must run although the connection is closed. As in Redis,
    /// these include the complete requests in the input, unless the server has dropped the client.
    pub fn has_accepted_work(&self) -> bool {
        let has_input = self.is_paused && !self.input.is_empty();
        let may_serve = self.phase == Phase::Serving && self.client.is_authenticated;
        // A blocking command has been cancelled, but its last attempt may have taken an element.
        self.blocked.is_some()
            || self.has_background_work()
            || self.has_started_work()
            || (has_input && may_serve)
    }

    /// Returns true if at most one request, or part of a transaction, is waiting for its result.
    pub const fn has_single_request(&self) -> bool {
        self.replies.waiting_count() <= 1 && self.split.is_none()
    }

    /// Returns true if no request is running and all output has been sent.
    pub fn is_drained(&self) -> bool {
        let is_running = self.incremental.is_some()
            || self.blocked.is_some()
            || self.barrier == Some(ATTEMPT)
            || self.held.is_some();
        (!is_running && self.replies.is_drained()) || self.has_reached_withheld()
    }

    /// Returns the bytes of replies that the client has not read.
    pub fn unread_bytes(&self) -> usize {
        self.queued_bytes() + self.sending_bytes
    }

    /// Returns the unread bytes that are not being sent yet.
    pub fn queued_bytes(&self) -> usize {
        self.replies.len() + self.deferred_pushes.len()
    }

    /// Like [`Session::unread_bytes`], excluding frames shared with other subscribers.
    pub fn private_bytes(&self) -> usize {
        let collected_bytes = self.deferred_pushes.private_bytes() + self.split_bytes();
        self.replies.private_bytes() + collected_bytes + self.sending_bytes
    }

    /// Like [`Session::private_bytes`], excluding values that are sent by reference.
    pub fn copied_bytes(&self) -> usize {
        self.private_bytes() - self.replies.referenced_bytes() - self.sending_referenced_bytes
    }

    /// Returns the memory held for the client, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let remainder_bytes = self.remainder.as_ref().map_or(0, |it| it.0.memory_bytes());
        let output_bytes =
            self.replies.memory_bytes() + self.deferred_pushes.private_bytes() + self.sending_bytes;
        size_of::<Self>()
            + self.input.memory_bytes()
            + remainder_bytes
            + output_bytes
            + self.split_bytes()
    }

    /// Handles the error of a request, which is encoded if it comes from a task. Returns true if it is kept
    /// from a client that is being sent to another node.
    #[cold]
    pub(super) fn withhold(&mut self, host: &H, sequence: u64, error: &[u8]) -> bool {
        if !host.is_reason_to_move(error.strip_prefix(b"-").unwrap_or(error)) {
            return false;
        }
        if self.has_left || self.is_dismissed {
            // The rest of its pipeline must not run without this request.
            self.begin_close();
        }
        let is_withheld = self.is_dismissed && !self.is_detached;
        if is_withheld {
            self.withheld.push((sequence, error.to_vec()));
            if self.phase == Phase::Serving {
                self.phase = Phase::Closing;
            }
        }
        is_withheld
    }

    /// Returns true if the next reply is a withheld error, so that the connection can be closed.
    fn has_reached_withheld(&self) -> bool {
        let is_next =
            |sequence: u64| sequence.checked_sub(1).is_none_or(|it| !self.replies.is_queued(it));
        self.withheld.iter().any(|it| is_next(it.0)) && !self.replies.has_output()
    }

    /// Completes the withheld replies of a detached session, for the work that waits for them.
    pub fn release_withheld(&mut self, host: &mut H) {
        for (sequence, error) in std::mem::take(&mut self.withheld) {
            if error.starts_with(b"-") {
                self.complete_chunks(sequence, vec![error]);
            } else {
                self.deliver_queued(host, sequence, PartOutcome::Failed, &error);
            }
        }
    }
}
