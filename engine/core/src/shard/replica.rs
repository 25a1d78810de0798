//! A shard in its role as a replica, serving local and remote coordinators.

use std::rc::Rc;

use arrayvec::ArrayVec;
use gridkv_cluster::anti_entropy::{Stalled, TokenRange};
use gridkv_cluster::leader::Changes;
use gridkv_cluster::model::archive::Packed;
use gridkv_cluster::quorum::{Archive, Context, RecordError};
use gridkv_cluster::wire::message::{PeerRequest, Reason};
use gridkv_cluster::{HybridClock, Mutation, Token, Version};
use gridkv_storage::replica::Response;
use gridkv_storage::{HeadKey, LogPosition, OnDisk, ReadError, Reserve};

use super::{Key, Role, Shard, Store};
use crate::error::{Error, Halt, Result};
use crate::pubsub::changed::ChangedKeys;
use crate::reply_to::ReplicaReplyTo;
use crate::wait::ShardTicket;

/// Maximum number of records that one merge waits for concurrently.
const MERGE_WAIT_COUNT_MAX: usize = 256;
/// The number of records that are prefetched together.
const PREFETCH_COUNT: usize = 16;
/// The records of further rounds would displace those of the first from the CPU cache.
const PREFETCH_ROUND_COUNT_MAX: usize = 32;
/// A larger buffer for heads is not reused.
const HEAD_BYTES_KEPT: usize = 4 << 20;

impl Shard {
    /// Makes the expired values that writes replace cause keyspace events, as they do on a standalone
    /// node.
    pub(crate) fn report_replaced_expiries(&mut self) {
        self.replica.set_expiry_observer(Rc::<ChangedKeys>::clone(&self.changed_keys));
    }

    /// Handles a coordinator's request. Returns the reply unless it has to wait, in which case
    /// [`Shard::poll_reply`] returns it later.
    #[inline(always)]
    pub(crate) fn on_peer_request(
        &mut self,
        clock: &mut HybridClock,
        context: &Context<'_>,
        source: ReplicaReplyTo,
        token: Token,
        request: PeerRequest,
        mutation: &Mutation<'_>,
    ) -> Option<Response<ReplicaReplyTo>> {
        let response = self.replica.on_request(clock, context, source, token, request, mutation);
        self.refresh_appended();
        response
    }

    /// See [`gridkv_storage::replica::ReplicaStore::try_read`].
    #[inline]
    pub(crate) fn try_replica_read(
        &mut self,
        clock: &mut HybridClock,
        context: &Context<'_>,
        token: Token,
        key: &[u8],
    ) -> Option<(Version, Option<Archive>)> {
        self.replica.try_read(clock, context, token, key)
    }

    /// Handles a store ticket that has become ready. Returns true if a coordinator's request was
    /// waiting for it.
    pub(crate) fn on_ready(
        &mut self,
        clock: &mut HybridClock,
        context: &Context<'_>,
        wait: ShardTicket,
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
    ) -> Result<Option<Token>, Stalled> {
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
        let next = self.replica.purge_range(first, last, budget);
        if first <= last {
            self.owners.on_cleared(first..=next.unwrap_or(last).max(first));
        }
        next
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

    /// See [`gridkv_storage::replica::ReplicaStore::set_backlog_limit`].
    pub const fn set_backlog_limit(&mut self, bytes: usize) {
        self.replica.set_backlog_limit(bytes);
    }

    /// See [`gridkv_storage::replica::ReplicaStore::is_backlog_full`].
    #[inline]
    pub(crate) const fn is_backlog_full(&self) -> bool {
        self.replica.is_backlog_full()
    }

    /// Returns the store, for verifying its contents.
    pub fn store_mut(&mut self) -> &mut dyn gridkv_storage::Storage {
        self.replica.store_mut()
    }

    /// Returns the memory of the pending requests, in bytes.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.replica.waiting_bytes()
    }

    /// Prefetches the memory that the writes of several records will need.
    #[inline]
    fn prefetch_records(&self, records: &[(Token, Mutation<'_>)]) {
        let chunks = records.chunks(PREFETCH_COUNT).take(PREFETCH_ROUND_COUNT_MAX);
        for chunk in chunks.filter(|it| it.len() > 1) {
            self.prefetch(&chunk.iter().map(|it| it.0).collect::<ArrayVec<_, PREFETCH_COUNT>>());
        }
    }

    pub(super) fn refresh_appended(&mut self) {
        if self.has_log {
            self.appended = self.replica.store().appended();
        }
    }

    /// Returns the reason why the store rejects new values, if it does.
    pub(crate) fn lack_of_space(&self) -> Option<Reason> {
        if self.is_disk_full() {
            Some(Reason::DiskFull)
        } else {
            self.is_out_of_memory().then_some(Reason::OutOfMemory)
        }
    }

    /// Returns true if the shard holds neither values nor tombstones.
    pub(crate) fn is_empty(&self) -> bool {
        self.replica.is_empty()
    }

    /// Returns the highest version that the store  has ever used.
    pub fn highest_version(&self) -> Version {
        self.replica.version_watermark()
    }
}

impl Store {
    /// Permanently removes all records up to `version`. Fails like [`Self::apply`].
    pub(crate) fn clear_through(&mut self, version: Version) -> Result<()> {
        if version.timestamp > self.shard.flushed_at {
            self.shard.flushed_at = version.timestamp;
            self.shard.owners.on_cleared(..);
        }
        if self.shard.replica.store().cleared() >= version {
            return Ok(());
        }
        self.shard.replica.clear_through(version).map_err(|error| self.on_store_error(error))?;
        self.shard.update_flush_gate();
        self.on_write();
        Ok(())
    }

    /// Returns the stored record of a key, including a tombstone or an expired record.
    pub(crate) fn stored_record<'a>(
        &'a mut self,
        key: Key<'a>,
    ) -> Result<Option<Mutation<'a>>, RecordError> {
        let accepted = self.shard.replica.store_mut().accepted(key.token, key.bytes);
        accepted.record(key.bytes).map_err(|OnDisk| {
            self.missing.need_record(key.token, key.bytes);
            RecordError::Busy
        })
    }

    /// Returns the version of that record without loading its value, or [`Version::ZERO`].
    pub(crate) fn stored_version(&mut self, key: Key<'_>) -> Result<Version, RecordError> {
        self.shard.replica.store_mut().accepted(key.token, key.bytes).version().map_err(|_| {
            self.missing.need_record(key.token, key.bytes);
            RecordError::Busy
        })
    }

    /// Checks that the store has the space for a new batch of a slot leader.
    pub(crate) fn admit_batch(
        &mut self,
        records: &[(Token, Mutation<'_>)],
        role: Role,
    ) -> Result<(), RecordError> {
        self.shard.prefetch_records(records);
        self.admit_to_store(records, role).map_err(|error| self.on_replica_error(error))
    }

    /// See [`gridkv_storage::Replicable::admit_growth`].
    pub(crate) fn admit_growth(
        &mut self,
        part: &[(Token, Mutation<'_>)],
        earlier: i64,
        is_consumer: bool,
    ) -> Result<i64, RecordError> {
        let now = self.shard.now;
        let (lease, store) = self.shard.replica.lease_mut();
        let mutations = part.iter().map(|(_, mutation)| mutation);
        let admitted = lease.write(store, mutations, earlier.try_into().unwrap_or(0), |store| {
            store.admit_growth(part, earlier, is_consumer, now)
        });
        admitted.map_err(|error| self.on_replica_error(error))
    }

    /// Merges committed records, using the reserve if necessary. Those up to `horizon` are ignored,
    /// because their tombstones may have been purged. After an error, some may have been merged.
    pub(crate) fn merge_all<'m>(
        &mut self,
        records: impl Iterator<Item = (Token, Mutation<'m>)>,
        horizon: Version,
        reserve: Reserve,
    ) -> Result<(), RecordError> {
        let mut records = records.filter(|(_, record)| record.version > horizon);
        let (mut next, mut result) = (ArrayVec::<_, PREFETCH_COUNT>::new().into_iter(), Ok(()));
        loop {
            if next.len() == 0 {
                let chunk: ArrayVec<_, _> = records.by_ref().take(PREFETCH_COUNT).collect();
                self.shard.prefetch_records(&chunk);
                next = chunk.into_iter();
            }
            let Some((token, record)) = next.next() else { break };
            if let Err(error) = self.shard.replica.merge(token, &record, self.shard.now, reserve) {
                result = Err(self.on_replica_error(error));
                if result != Err(RecordError::Busy)
                    || self.missing.tickets.len() >= MERGE_WAIT_COUNT_MAX
                {
                    break;
                }
            }
        }
        self.shard.refresh_appended();
        result
    }

    /// Appends a head or a part of it to the write-ahead log, if there is one. `None` removes it.
    #[inline]
    pub(crate) fn put_head<'h>(
        &mut self,
        key: HeadKey,
        head: Option<&impl Packed<'h>>,
        changes: Option<Changes<'_>>,
    ) -> Result<(), RecordError> {
        if !self.shard.has_log {
            return Ok(());
        }
        let Shard { replica, head_bytes, token_key, .. } = &mut self.shard;
        head_bytes.clear();
        head.iter().for_each(|head| head.write(head_bytes));
        let deltas = changes.into_iter().flat_map(Changes::deltas);
        let deltas = deltas.map(|it| (token_key.token(it.key), it));
        let result = replica.put_head(key, head.map(|_| &head_bytes[..]), deltas);
        if head_bytes.capacity() > HEAD_BYTES_KEPT {
            *head_bytes = Vec::new();
        }
        self.shard.refresh_appended();
        result.map_err(|error| self.on_replica_error(error))
    }

    /// Replaces the deltas in a recovered head with whole records, blocking the core. The result is
    /// empty, and thus invalid, if that fails.
    pub(crate) fn recover_head(&mut self, key: HeadKey, head: &[u8]) -> Vec<u8> {
        let Shard { replica, token_key, range, .. } = &mut self.shard;
        let token_of = |key: &[u8]| Some(token_key.token(key)).filter(|it| range.contains(*it));
        replica.recover_head(key, head, token_of).unwrap_or_else(|| {
            tracing::error!(slot = key.slot.number(), "the head of a slot cannot be recovered");
            Vec::new()
        })
    }

    fn on_replica_error(&mut self, error: gridkv_storage::Error) -> RecordError {
        let Halt::Error(error) = self.on_store_error(error) else { return RecordError::Busy };
        RecordError::Refused(match error {
            Error::DiskFull => Reason::DiskFull,
            Error::OutOfMemory { .. } => Reason::OutOfMemory,
            Error::ValueTooLarge { .. } => Reason::TooLarge,
            _ => Reason::Failed,
        })
    }
}
