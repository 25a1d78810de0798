//! A shard as a replica: it answers coordinators, those of its own node and of others.

use gridkv_cluster::anti_entropy::Stretch;
use gridkv_cluster::replication::Context;
use gridkv_cluster::wire::message::Ask;
use gridkv_cluster::{HybridClock, Mutation, Token, Version};
use gridkv_storage::replicated::Answer;
use gridkv_storage::{LogPosition, ReadError};

use super::Shard;
use crate::error::Error;
use crate::reply_to::Source;
use crate::wait::Wait;

#[doc(hidden)] // For drivers: no part of the embedded API.
impl Shard {
    /// Handles a coordinator's message; [`Shard::poll_answer`] returns the answers that may leave.
    pub(crate) fn ask(
        &mut self,
        clock: &mut HybridClock,
        context: &Context<'_>,
        source: Source,
        token: Token,
        ask: Ask,
        mutation: &Mutation<'_>,
    ) {
        self.replicated.ask(clock, context, source, token, ask, mutation);
        self.note_appended();
    }

    /// Handles a ticket of the store that is ready. Returns whether a coordinator's message has
    /// waited for it.
    pub(crate) fn on_ready(
        &mut self,
        clock: &mut HybridClock,
        context: &Context<'_>,
        wait: Wait,
        result: &Result<(), ReadError>,
    ) -> bool {
        let is_its = self.replicated.on_ready(clock, context, wait.ticket, result);
        self.note_appended();
        is_its
    }

    /// Lets answers leave that have become durable, after the store's turn.
    pub(crate) fn settle(&mut self) {
        self.replicated.settle();
    }

    pub(crate) fn poll_answer(&mut self) -> Option<Answer<Source>> {
        self.replicated.poll_answer()
    }

    /// Visits tokens and versions of accepted mutations: see
    /// [`Replicable::walk_versions`](gridkv_storage::Replicable::walk_versions).
    pub(crate) fn walk_versions(
        &self,
        span: Stretch,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Option<Token> {
        self.replicated.store().walk_versions(span, budget, visit)
    }

    /// Drops records that other nodes keep from now on: see
    /// [`Replicable::forget`](gridkv_storage::Replicable::forget).
    pub(crate) fn forget(&mut self, first: Token, last: Token, budget: usize) -> Option<Token> {
        let last = last.min(self.range().last());
        self.replicated.forget(first, last, budget)
    }

    /// Forgets deletions: see [`Replicable::forget_dead`](gridkv_storage::Replicable::forget_dead).
    pub(crate) fn forget_dead(
        &mut self,
        from: Token,
        through: Version,
        budget: usize,
    ) -> Option<Token> {
        self.replicated.store_mut().forget_dead(from, through, budget)
    }

    /// Requests that the log is made durable up to its end, which is returned.
    pub(crate) fn request_commit(&mut self) -> LogPosition {
        let store = self.replicated.store_mut();
        store.request_commit();
        store.appended()
    }

    /// The end of the log.
    pub(crate) const fn appended(&self) -> LogPosition {
        self.appended
    }

    /// Whether the log is durable up to `position`.
    pub(crate) fn is_durable(&self, position: LogPosition) -> bool {
        self.replicated.store().durable() >= position
    }

    /// Whether no message of a coordinator waits and no answer is held.
    pub(crate) fn is_settled(&self) -> bool {
        self.replicated.is_settled()
    }

    /// The numbers of waiting messages and of held answers.
    pub fn held_counts(&self) -> (usize, usize) {
        (self.replicated.waiting_count(), self.replicated.held_count())
    }

    /// The store, for checks of its contents.
    pub fn store_mut(&mut self) -> &mut dyn gridkv_storage::Storage {
        self.replicated.store_mut()
    }

    /// Memory of the waiting messages, in bytes.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.replicated.waiting_bytes()
    }

    fn note_appended(&mut self) {
        if self.has_log {
            self.appended = self.replicated.store().appended();
        }
    }

    /// Removes all records up to `version`, for good.
    ///
    /// # Errors
    ///
    /// As [`Shard::set`].
    pub(crate) fn clear_through(&mut self, version: Version) -> Result<(), Error> {
        if self.replicated.store().cleared() >= version {
            return Ok(());
        }
        let cleared = self.replicated.clear_through(version);
        cleared.map_err(|refused| self.refused(refused))?;
        if self.has_log {
            self.note_write();
        }
        Ok(())
    }

    /// The number of promises that are kept by key.
    pub fn promise_count(&self) -> usize {
        self.replicated.promise_count()
    }

    /// Whether the shard holds neither values nor tombstones.
    pub(crate) fn is_empty(&self) -> bool {
        self.replicated.is_empty()
    }

    /// The largest version that the store, or one of its promises, has ever used.
    pub fn resume_after(&self) -> Version {
        self.replicated.resume_after()
    }
}
