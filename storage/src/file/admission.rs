//! Decides what claim a write has on the last disk space and memory.

use gridkv_cluster::model::mutation::payload_bytes;
use gridkv_cluster::model::token::hidden::{is_hidden, is_lane};
use gridkv_cluster::{Mutation, Token, ValueType, WallTime};

use super::dirty::Dirty;
use super::format::record_bytes;
use super::index::RecordMeta;
use super::log::{AppendError, Priority, Wal};
use super::{FileStorage, is_expired};
use crate::backend::{Error, Reserve, Revocable, Tombstones};
use crate::disk::Disk;
use crate::memory::check_size;

/// The deletion of a collection may write this many bytes of values.
const BOOKKEEPING_BYTES_MAX: usize = 256;

impl<D: Disk> FileStorage<D> {
    /// Returns true if the index may accept a new key beyond the memory limit. See [`Reserve`].
    pub(super) fn may_exceed_limit(
        &self,
        mutation: &Mutation<'_>,
        reserve: Option<Reserve>,
    ) -> bool {
        let Some(max_bytes) = self.memory_bytes_max else { return true };
        let Some(reserve) = reserve else {
            // A deletion is accepted at the limit, as long as retained tombstones fit the reserve.
            let keeps_tombstones = self.tombstones == Tombstones::Keep;
            let fits = !keeps_tombstones || self.index.live_bytes() < Reserve::limit(max_bytes);
            return mutation.value.is_none() && fits;
        };
        let totals = self.index.totals();
        let entry_bytes =
            self.index.live_bytes() / (totals.key_count + totals.tombstone_count).max(1);
        reserve.admits(mutation.value.map(|_| entry_bytes * totals.key_count), max_bytes)
    }

    /// Returns the size of the key and value of a record, which may have changed since its image.
    pub(super) fn current_bytes(&self, token: Token, meta: &RecordMeta) -> usize {
        let dirty = self.dirty.at(token).filter(|it| it.meta.location == meta.location);
        dirty.map_or(meta.payload_bytes as usize, Dirty::payload_bytes)
    }

    /// Returns true if replacing a record frees nothing on a full disk, because a snapshot has its file.
    fn is_held(&self, meta: &RecordMeta) -> bool {
        self.log.is_short() && self.log.disk.is_hard_linked(meta.location.file)
    }

    /// Returns the priority of a single mutation that replaces `old`.
    pub(super) fn priority_of(
        &self,
        token: Token,
        mutation: &Mutation<'_>,
        old: Option<RecordMeta>,
        reserve: Option<Reserve>,
    ) -> Priority {
        let is_replica = self.tombstones == Tombstones::Keep;
        let is_dead =
            mutation.value.is_none() || (!is_replica && is_expired(mutation.expires_at, self.now));
        let shrinks = mutation.value_type != ValueType::String
            && old.is_some_and(|old| {
                payload_bytes(mutation) < self.current_bytes(token, &old) && !self.is_held(&old)
            });
        match reserve {
            // This tombstone frees nothing, and stays until it is collected.
            None if is_dead && is_replica && old.is_none() => Priority::Consensus,
            _ if is_dead || shrinks => Priority::Deletion,
            Some(Reserve::Committed) => Priority::Deletion,
            Some(Reserve::Fetched) => Priority::Consensus,
            Some(Reserve::Repair | Reserve::Recovery) => Priority::Repair,
            None => Priority::Client,
        }
    }

    /// Admits a batch with `priority`, or like a deletion if it removes data.
    pub(super) fn admit_as(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        now: WallTime,
        priority: Priority,
    ) -> Result<(), Error> {
        mutations.iter().try_for_each(|(_, mutation)| check_size(mutation))?;
        let bytes = self.batch_bytes(mutations)?;
        // Looking up the old records is needed only if a resource may be scarce.
        let is_plentiful = self.memory_bytes_max.is_none()
            && mutations.last().is_some_and(|(_, it)| it.value.is_some())
            && self.log.fits_commit(bytes, mutations.len())
            && !self.log.is_throttled()
            && !self.log.is_short()
            && !self.log.is_blocked();
        let priority =
            if is_plentiful { priority } else { self.prepare_batch(mutations, now, priority)? };
        self.with_space(priority, |log, priority| log.admit(bytes, priority))
    }

    /// Frees the memory for a batch. Returns `priority`, or that of a deletion if it removes data.
    pub(super) fn prepare_batch(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        now: WallTime,
        priority: Priority,
    ) -> Result<Priority, Error> {
        let (mut added, mut replaced, mut new_keys) = (0, 0, Vec::new());
        let (mut has_value, mut has_string, mut held_bytes) = (false, false, 0);
        for (token, mutation) in mutations {
            check_size(mutation)?;
            // A marker is needed by a transaction that deletes too.
            if is_lane(mutation.key) {
                continue;
            }
            let (key_id, old) = self.locate(*token, mutation.key);
            added += payload_bytes(mutation);
            replaced += old.map_or(0, |old| self.current_bytes(*token, &old));
            if mutation.value.is_some() {
                has_value = true;
                held_bytes +=
                    old.filter(|it| self.is_held(it)).map_or(0, |_| payload_bytes(mutation));
                has_string |= mutation.value_type == ValueType::String;
                new_keys.extend(old.is_none().then_some(key_id));
            }
        }
        let limit = self.memory_bytes_max;
        if priority == Priority::Consumer {
            self.memory_bytes_max = limit.map(Reserve::limit);
        }
        let reserved = self.reserve_memory(&new_keys, 0, now);
        self.memory_bytes_max = limit;
        reserved?;
        let shrinks = match priority {
            _ if held_bytes > BOOKKEEPING_BYTES_MAX && 2 * added > replaced => false,
            Priority::Client => added < replaced && !has_string,
            _ => added <= replaced,
        };
        // The sweep of a collection must get past pages that are already gone.
        let frees_nothing =
            !has_value && replaced == 0 && !mutations.iter().any(|(_, it)| is_hidden(it.key));
        Ok(if frees_nothing && self.tombstones == Tombstones::Keep {
            Priority::Consensus
        } else if !has_value || shrinks {
            Priority::Deletion
        } else {
            priority
        })
    }

    /// Returns the space that an atomic batch needs in the WAL.
    pub(super) fn batch_bytes(&self, mutations: &[(Token, Mutation<'_>)]) -> Result<usize, Error> {
        let bytes = mutations.iter().map(|(_, it)| record_bytes(payload_bytes(it))).sum();
        let too_large = Error::TooLarge { key_bytes: 0, value_bytes: bytes };
        self.log.batch_bytes(bytes, mutations.len()).ok_or(too_large)
    }

    /// Runs an operation that needs space in the WAL, and converts its error for the caller.
    pub(super) fn with_space<T>(
        &mut self,
        priority: Priority,
        operation: impl Fn(&mut Wal<D>, Priority) -> Result<T, AppendError>,
    ) -> Result<T, Error> {
        let is_recovering = self.revocable == Some(Revocable::ALL);
        let result = match operation(
            &mut self.log,
            if is_recovering { Priority::Compaction } else { priority },
        ) {
            Err(AppendError::Busy) if is_recovering && self.log.is_blocked() => {
                Err(AppendError::Unwritable)
            }
            Err(AppendError::Full) if is_recovering => Err(AppendError::Full),
            // Compaction frees nothing until a write of this kind has made the WAL irrevocable.
            Err(AppendError::Full)
                if priority == Priority::Deletion
                    && self.stable() < self.log.durable()
                    && self.can_free() =>
            {
                operation(&mut self.log, Priority::Overdraft)
            }
            Err(AppendError::Full) if priority != Priority::Client && self.can_reclaim() => {
                self.trigger_compaction();
                Err(AppendError::Busy)
            }
            Err(AppendError::Full) if priority == Priority::Deletion && self.may_overdraw() => {
                operation(&mut self.log, Priority::Overdraft)
            }
            result => result,
        };
        result.map_err(|error| match error {
            AppendError::Busy => Error::Busy(self.reads.wait_for_space()),
            AppendError::Oversized => Error::Busy(self.reads.wait_for_oversized()),
            AppendError::Full | AppendError::Unwritable => Error::DiskFull,
            AppendError::Failed => Error::LogFailed,
        })
    }
}
