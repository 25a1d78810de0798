//! A shard in its role as a replica, serving local and remote coordinators.

use gridkv_cluster::anti_entropy::TokenRange;
use gridkv_cluster::quorum::Context;
use gridkv_cluster::wire::message::PeerRequest;
use gridkv_cluster::{HybridClock, Mutation, Token, Version};
use gridkv_storage::replica::Response;
use gridkv_storage::{LogPosition, ReadError};

use super::Shard;
use crate::error::Result;
use crate::reply_to::ReplicaReplyTo;
use crate::wait::Wait;

#[doc(hidden)] // For drivers only; not part of the embedded API.
impl Shard {
    /// Handles a coordinator's request. [`Shard::poll_reply`] returns the replies that are ready
    /// to be sent.
    pub(crate) fn on_peer_request(
        &mut self,
        clock: &mut HybridClock,
        context: &Context<'_>,
        source: ReplicaReplyTo,
        token: Token,
        request: PeerRequest,
        mutation: &Mutation<'_>,
    ) {
        self.replica.on_request(clock, context, source, token, request, mutation);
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
        let is_handled = self.replica.on_ready(clock, context, wait.ticket, result);
        self.refresh_appended();
        is_handled
    }

    /// Releases the replies that have become durable. Call it after the store has advanced.
    pub(crate) fn release_durable(&mut self) {
        self.replica.release_durable();
    }

    pub(crate) fn poll_reply(&mut self) -> Option<Response<ReplicaReplyTo>> {
        self.replica.poll_reply()
    }

    /// Visits the tokens and versions of accepted mutations. See
    /// [`gridkv_storage::Replicable::scan_versions`].
    pub(crate) fn scan_versions(
        &self,
        range: TokenRange,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Option<Token> {
        self.replica.store().scan_versions(range, budget, visit)
    }

    /// Drops records that have migrated to other nodes. See
    /// [`gridkv_storage::Replicable::purge_range`].
    pub(crate) fn purge_range(
        &mut self,
        first: Token,
        last: Token,
        budget: usize,
    ) -> Option<Token> {
        let last = last.min(self.range().last());
        self.replica.purge_range(first, last, budget)
    }

    /// Removes tombstones. See [`gridkv_storage::Replicable::purge_tombstones`].
    pub(crate) fn purge_tombstones(
        &mut self,
        from: Token,
        through: Version,
        budget: usize,
    ) -> Option<Token> {
        self.replica.store_mut().purge_tombstones(from, through, budget)
    }

    /// Requests a sync of the write-ahead log up to its current end, and returns that position.
    pub(crate) fn request_commit(&mut self) -> LogPosition {
        let store = self.replica.store_mut();
        store.request_commit();
        store.appended()
    }

    /// Returns the end of the write-ahead log.
    pub(crate) const fn appended(&self) -> LogPosition {
        self.appended
    }

    /// Returns true if the write-ahead log is durable up to `position`.
    pub(crate) fn is_durable(&self, position: LogPosition) -> bool {
        self.replica.store().durable() >= position
    }

    /// Returns true if no coordinator request is pending and no reply is held.
    pub(crate) fn is_idle(&self) -> bool {
        self.replica.is_idle()
    }

    /// Returns the numbers of pending requests and held replies.
    pub fn pending_counts(&self) -> (usize, usize) {
        (self.replica.waiting_count(), self.replica.held_count())
    }

    /// Returns the store, for verifying its contents.
    pub fn store_mut(&mut self) -> &mut dyn gridkv_storage::Storage {
        self.replica.store_mut()
    }

    /// Returns the memory of the pending requests, in bytes.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.replica.waiting_bytes()
    }

    fn refresh_appended(&mut self) {
        if self.has_log {
            self.appended = self.replica.store().appended();
        }
    }

    /// Permanently removes all records up to `version`. Fails like [`Shard::set`].
    pub(crate) fn clear_through(&mut self, version: Version) -> Result<()> {
        if self.replica.store().cleared() >= version {
            return Ok(());
        }
        self.replica.clear_through(version).map_err(|error| self.on_store_error(error))?;
        self.on_write();
        Ok(())
    }

    /// Returns the number of per-key promises that the replica holds.
    pub fn promise_count(&self) -> usize {
        self.replica.promise_count()
    }

    /// Returns true if the shard holds neither values nor tombstones.
    pub(crate) fn is_empty(&self) -> bool {
        self.replica.is_empty()
    }

    /// Returns the highest version that the store or any of its promises has ever used.
    pub fn highest_version(&self) -> Version {
        self.replica.version_watermark()
    }
}
