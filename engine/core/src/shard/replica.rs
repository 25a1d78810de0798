//! A shard in its role as a replica, serving local and remote coordinators.

use gridkv_cluster::anti_entropy::Stretch;
use gridkv_cluster::quorum::Context;
use gridkv_cluster::wire::message::PeerRequest;
use gridkv_cluster::{HybridClock, Mutation, Token, Version};
use gridkv_storage::replica::Response;
use gridkv_storage::{LogPosition, ReadError};

use super::Shard;
use crate::error::Error;
use crate::reply_to::Source;
use crate::wait::Wait;

#[doc(hidden)] // For drivers only; not part of the embedded API.
impl Shard {
    /// Handles a coordinator's request. [`Shard::poll_reply`] returns the replies that are ready
    /// to be sent.
    pub(crate) fn ask(
        &mut self,
        clock: &mut HybridClock,
        context: &Context<'_>,
        source: Source,
        token: Token,
        ask: PeerRequest,
        mutation: &Mutation<'_>,
    ) {
        self.replicated.ask(clock, context, source, token, ask, mutation);
        self.refresh_appended();
    }

    /// Handles a store ticket that has become ready. Returns true if a coordinator's request was
    /// waiting for it.
    pub(crate) fn on_ready(
        &mut self,
        clock: &mut HybridClock,
        context: &Context<'_>,
        wait: Wait,
        result: &Result<(), ReadError>,
    ) -> bool {
        let is_handled = self.replicated.on_ready(clock, context, wait.ticket, result);
        self.refresh_appended();
        is_handled
    }

    /// Releases the replies that have become durable. Call it after the store has advanced.
    pub(crate) fn settle(&mut self) {
        self.replicated.settle();
    }

    pub(crate) fn poll_reply(&mut self) -> Option<Response<Source>> {
        self.replicated.poll_reply()
    }

    /// Visits the tokens and versions of accepted mutations. See
    /// [`Replicable::walk_versions`](gridkv_storage::Replicable::walk_versions).
    pub(crate) fn walk_versions(
        &self,
        span: Stretch,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Option<Token> {
        self.replicated.store().walk_versions(span, budget, visit)
    }

    /// Drops records that have migrated to other nodes. See
    /// [`Replicable::forget`](gridkv_storage::Replicable::forget).
    pub(crate) fn forget(&mut self, first: Token, last: Token, budget: usize) -> Option<Token> {
        let last = last.min(self.range().last());
        self.replicated.forget(first, last, budget)
    }

    /// Removes tombstones. See
    /// [`Replicable::forget_dead`](gridkv_storage::Replicable::forget_dead).
    pub(crate) fn forget_dead(
        &mut self,
        from: Token,
        through: Version,
        budget: usize,
    ) -> Option<Token> {
        self.replicated.store_mut().forget_dead(from, through, budget)
    }

    /// Requests a sync of the write-ahead log up to its current end, and returns that position.
    pub(crate) fn request_commit(&mut self) -> LogPosition {
        let store = self.replicated.store_mut();
        store.request_commit();
        store.appended()
    }

    /// Returns the end of the write-ahead log.
    pub(crate) const fn appended(&self) -> LogPosition {
        self.appended
    }

    /// Returns true if the write-ahead log is durable up to `position`.
    pub(crate) fn is_durable(&self, position: LogPosition) -> bool {
        self.replicated.store().durable() >= position
    }

    /// Returns true if no coordinator request is pending and no reply is held.
    pub(crate) fn is_settled(&self) -> bool {
        self.replicated.is_settled()
    }

    /// Returns the numbers of pending requests and held replies.
    pub fn held_counts(&self) -> (usize, usize) {
        (self.replicated.waiting_count(), self.replicated.held_count())
    }

    /// Returns the store, for verifying its contents.
    pub fn store_mut(&mut self) -> &mut dyn gridkv_storage::Storage {
        self.replicated.store_mut()
    }

    /// Returns the memory of the pending requests, in bytes.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.replicated.waiting_bytes()
    }

    fn refresh_appended(&mut self) {
        if self.has_log {
            self.appended = self.replicated.store().appended();
        }
    }

    /// Permanently removes all records up to `version`. Fails like [`Shard::set`].
    pub(crate) fn clear_through(&mut self, version: Version) -> Result<(), Error> {
        if self.replicated.store().cleared() >= version {
            return Ok(());
        }
        self.replicated.clear_through(version).map_err(|error| self.refused(error))?;
        self.on_write();
        Ok(())
    }

    /// Returns the number of per-key promises that the replica holds.
    pub fn promise_count(&self) -> usize {
        self.replicated.promise_count()
    }

    /// Returns true if the shard holds neither values nor tombstones.
    pub(crate) fn is_empty(&self) -> bool {
        self.replicated.is_empty()
    }

    /// Returns the highest version that the store or any of its promises has ever used.
    pub fn resume_after(&self) -> Version {
        self.replicated.resume_after()
    }
}
