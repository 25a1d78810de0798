//! Admission control for the WAL: how much each priority may append, and when to roll over.

use super::{AppendError, COMMIT_BYTES_MAX, Priority, Purpose, QUEUE_BYTES_MAX, Wal};
use crate::disk::{BLOCK_BYTES, Disk};
use crate::file::format::{COMMIT_HEADER_BYTES, DATA_START, toc_bytes};

impl<D: Disk> Wal<D> {
    /// Ensures that the active segment has space for `bytes` bytes of records in one commit.
    pub(super) fn admit(&mut self, bytes: usize, priority: Priority) -> Result<(), AppendError> {
        if self.has_failed {
            return Err(AppendError::Failed);
        }
        if self.check_unwritable(priority) {
            // Compaction can retry later.
            let is_compaction = priority == Priority::Compaction;
            return Err(if is_compaction { AppendError::Busy } else { AppendError::Unwritable });
        }
        if priority != Priority::Compaction && self.is_sync_overdue() {
            return Err(AppendError::Busy);
        }
        if priority.adds_data() {
            if self.queue_bytes > QUEUE_BYTES_MAX || self.credit_bytes == Some(0) {
                return Err(AppendError::Busy);
            }
            if let Some(credit) = &mut self.credit_bytes {
                *credit = credit.saturating_sub(bytes as u64);
            }
        }
        if self.open_commit.as_ref().is_some_and(|open| open.bytes.len() + bytes > COMMIT_BYTES_MAX)
        {
            self.close_commit();
        }
        if !self.has_space(bytes, priority) {
            self.roll(priority, bytes)?;
        }
        Ok(())
    }

    /// Like [`Wal::admit`], for an atomic batch of `count` records. The batch goes into a single
    /// commit, which is recovered either completely or not at all.
    pub(in crate::file) fn admit_batch(
        &mut self,
        bytes: usize,
        count: usize,
        priority: Priority,
    ) -> Result<(), AppendError> {
        self.admit(bytes + toc_bytes(count), priority)
    }

    /// Sets whether the following records belong to an admitted batch.
    pub(in crate::file) fn set_in_batch(&mut self, is_in_batch: bool) {
        assert_ne!(self.is_in_batch, is_in_batch, "batches cannot be nested");
        self.is_in_batch = is_in_batch;
    }

    /// Returns true if a record and its table of contents entry fit into the active segment.
    pub(super) fn has_space(&self, bytes: usize, priority: Priority) -> bool {
        let Some(active) = &self.active else { return false };
        let open_bytes =
            self.open_commit.as_ref().map_or(COMMIT_HEADER_BYTES, |open| open.bytes.len());
        let end = (active.end + open_bytes + bytes).next_multiple_of(BLOCK_BYTES);
        let toc = toc_bytes(active.toc.count() as usize + 1);
        end + toc + self.reserved_for_others(active.bytes, priority) <= active.bytes
    }

    /// Returns the bytes of the active segment that are reserved for higher priorities.
    pub(super) fn reserved_for_others(&self, file_bytes: usize, priority: Priority) -> usize {
        let is_last_segment = self.is_last_segment();
        match priority {
            Priority::Compaction => 0,
            // Compaction has nothing to copy.
            Priority::Deletion if self.has_single_segment() => 0,
            // Compaction needs the entire segment for the records that it copies.
            Priority::Deletion if is_last_segment && self.expects_space => file_bytes,
            Priority::Deletion if is_last_segment => {
                file_bytes - deletion_reserve_bytes(file_bytes)
            }
            Priority::Deletion => 0,
            // Space that becomes free must restore the ballast first.
            Priority::Client if self.is_ballast_missing() && self.cannot_create_file() => {
                file_bytes
            }
            Priority::Client | Priority::Repair if is_last_segment => file_bytes,
            Priority::Client | Priority::Repair if self.may_roll(priority) => 0,
            Priority::Client | Priority::Repair => deletion_reserve_bytes(file_bytes),
        }
    }

    fn has_single_segment(&self) -> bool {
        self.files.iter().flatten().filter(|file| file.has_records()).count() <= 1
    }

    /// Returns true if no file is available after the active one, even for compaction.
    pub(super) fn is_last_segment(&self) -> bool {
        self.cannot_create_file()
            && self.spare.is_none()
            && self.free.is_empty()
            && !self.is_preparing
    }

    /// Returns true if appends of this priority may roll over to the next segment.
    pub(super) fn may_roll(&self, priority: Priority) -> bool {
        self.spare.is_some()
            && (priority == Priority::Compaction || !self.free.is_empty())
            && (priority != Priority::Client || !self.is_ballast_missing())
    }

    /// Returns true if even deletions have no space, and only compaction can free some.
    pub(in crate::file) fn is_exhausted(&self) -> bool {
        self.cannot_create_file()
            && self.waiting_record_bytes.is_some()
            && !self.may_roll(Priority::Deletion)
    }

    /// If the active segment is the last, returns how many bytes of records compaction can copy
    /// into it. Half of the free space is left for their table of contents entries.
    pub(in crate::file) fn last_segment_space(&self) -> Option<u64> {
        if !self.is_last_segment() {
            return None;
        }
        let active = self.active.as_ref()?;
        let toc = toc_bytes(active.toc.count() as usize);
        let used = active.end + toc + 4 * BLOCK_BYTES;
        Some(active.bytes.saturating_sub(used) as u64 / 2)
    }

    /// Returns true while a file is being marked as free.
    pub(in crate::file) fn is_freeing(&self) -> bool {
        self.operations.values().any(|purpose| matches!(purpose, Purpose::Free(_)))
    }

    /// Returns true if waiting clients may retry.
    pub(in crate::file) fn accepts_writes(&self) -> bool {
        let is_space_expected = self.is_preparing
            || self.create_retry_at.is_some()
            || (self.cannot_create_file() && self.expects_space);
        let has_space = self.may_roll(Priority::Client) || !is_space_expected;
        let can_accept = has_space
            && self.queue_bytes <= QUEUE_BYTES_MAX / 2
            && self.credit_bytes != Some(0)
            && !self.is_sync_overdue();
        // After a failure, waiting clients must retry so that they receive the error.
        self.has_failed || self.is_blocked() || can_accept
    }

    /// Sets whether compaction is about to free files.
    pub(in crate::file) fn set_expects_space(&mut self, expects_space: bool) {
        self.expects_space = expects_space;
    }

    /// Limits the bytes that clients may append until [`Wal::add_credit`] is called. A limit that
    /// is already in effect keeps its balance. `None` removes the limit.
    pub(in crate::file) fn set_credit(&mut self, credit: Option<u64>) {
        self.credit_bytes = credit.map(|credit| self.credit_bytes.unwrap_or(credit));
    }

    /// Grants clients more bytes, if a limit is in effect.
    pub(in crate::file) fn add_credit(&mut self, bytes: usize) {
        self.credit_bytes = self.credit_bytes.map(|credit| credit + bytes as u64);
    }

    /// Returns true if client commits are queuing up.
    pub(in crate::file) fn has_backlog(&self) -> bool {
        self.queue_bytes > COMMIT_BYTES_MAX
    }
}

/// Returns the bytes of a last segment that are reserved for deletions.
pub(super) const fn deletion_reserve_bytes(bytes: usize) -> usize {
    bytes / 8
}

/// Returns true if a record fits into an otherwise empty file.
pub(super) fn fits_empty_file(file_bytes: usize, bytes: usize) -> bool {
    let end = (DATA_START + COMMIT_HEADER_BYTES + bytes).next_multiple_of(BLOCK_BYTES);
    end + toc_bytes(1) + deletion_reserve_bytes(file_bytes) <= file_bytes
}
