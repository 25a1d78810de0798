//! The end of a session, and the work and memory that it has until then.

use std::time::Instant;

use gridkv_core::replies::shared::DeferredPushes;
use gridkv_core::resp::failure::Failure;
use gridkv_core::resp::{Parser, Reply};

use super::{Phase, Session};

impl Session {
    /// Stops starting new requests. A multi-step request in progress completes first.
    pub(in crate::server) fn begin_close(&mut self) {
        self.client.wants_close = true;
        if self.phase == Phase::Serving && self.incremental.is_none() {
            self.phase = Phase::Closing;
        }
    }

    /// Sends an error and then closes the connection.
    pub(in crate::server) fn fail_connection(&mut self, failure: &Failure) {
        Reply::new(self.replies.buffer(), self.client.protocol).error(failure);
        self.parser = Parser::new();
        if !self.is_within_write() {
            self.incremental = None;
        }
        self.phase = Phase::Closing;
    }

    /// Stops serving and releases the queued messages. The caller must close the connection before
    /// any more output is sent.
    pub(crate) fn abort(&mut self, now: Instant) {
        self.phase = Phase::Lingering(now);
        self.discard_collected();
    }

    /// Lets the session continue without its connection.
    pub(in crate::server) fn detach(&mut self) {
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
    pub(in crate::server) fn is_within_write(&self) -> bool {
        self.incremental.as_ref().is_some_and(|it| it.has_shared_reply())
    }

    /// Returns true if a request that has its reply slot has yet to be started in full.
    pub(super) fn has_started_work(&self) -> bool {
        self.is_within_write() || self.remainder.is_some()
    }

    /// Returns true if the session has work to start as replies arrive, even without input.
    #[inline]
    pub(in crate::server) const fn has_background_work(&self) -> bool {
        self.held.is_some() || self.split.is_some()
    }

    /// Returns true if requests remain that must run although the connection is closed. As in Redis,
    /// these include the complete requests in the input, unless the server has dropped the client.
    pub(in crate::server) fn has_accepted_work(&self) -> bool {
        let has_input = self.is_paused && !self.input.is_empty();
        let may_serve = self.phase == Phase::Serving && self.client.is_authenticated;
        // A blocking command has been cancelled, but its last attempt may have taken an element.
        self.blocked.is_some()
            || self.has_background_work()
            || self.has_started_work()
            || (has_input && may_serve)
    }

    /// Returns true if at most one request, or part of a transaction, is waiting for its result.
    pub(in crate::server) const fn has_single_request(&self) -> bool {
        self.replies.waiting_count() <= 1 && self.split.is_none()
    }

    /// Returns true if no request is running and all output has been sent.
    pub(in crate::server) fn is_drained(&self) -> bool {
        let is_running = self.incremental.is_some()
            || self.blocked.is_some()
            || self.waiting.is_some()
            || self.held.is_some();
        (!is_running && self.replies.is_drained()) || self.has_reached_withheld()
    }

    /// Returns the time since which the client has neither read nor sent anything. Sending counts
    /// because a pipelining client may read no replies until it has sent everything.
    pub(in crate::server) fn inactive_since(&self) -> Instant {
        self.output_progress_at.max(self.client.active_at)
    }

    /// Returns the bytes of replies that the client has not read.
    pub(crate) fn unread_bytes(&self) -> usize {
        self.queued_bytes() + self.sending_bytes
    }

    /// Returns the unread bytes that are not being sent yet.
    pub(in crate::server) fn queued_bytes(&self) -> usize {
        self.replies.len() + self.deferred_pushes.len()
    }

    /// Like [`Session::unread_bytes`], excluding frames shared with other subscribers.
    pub(in crate::server) fn private_bytes(&self) -> usize {
        let collected_bytes = self.deferred_pushes.private_bytes() + self.split_bytes();
        self.replies.private_bytes() + collected_bytes + self.sending_bytes
    }

    /// Like [`Session::private_bytes`], excluding values that are sent by reference.
    pub(in crate::server) fn copied_bytes(&self) -> usize {
        self.private_bytes() - self.replies.referenced_bytes() - self.sending_referenced_bytes
    }

    /// Returns the memory held for the client, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let remainder_bytes = self.remainder.as_ref().map_or(0, |it| it.0.memory_bytes());
        let output_bytes =
            self.replies.memory_bytes() + self.deferred_pushes.private_bytes() + self.sending_bytes;
        size_of::<Self>()
            + self.input.memory_bytes()
            + remainder_bytes
            + output_bytes
            + self.split_bytes()
    }
}
