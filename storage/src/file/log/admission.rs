//! Admission control for the WAL: how much each priority may append, and when to roll over.

use super::{
    AppendError, COMMIT_BYTES_MAX, FileMeta, FileState, Priority, Purpose, QUEUE_BYTES_MAX, Wal,
};
use crate::disk::{BLOCK_BYTES, Disk};
use crate::file::format::{COMMIT_HEADER_BYTES, DATA_START, FILE_BYTES_MAX, SegmentId, toc_bytes};

impl<D: Disk> Wal<D> {
    /// Ensures that the active segment has space for `bytes` bytes of records.
    pub(in crate::file) fn admit(
        &mut self,
        bytes: usize,
        priority: Priority,
    ) -> Result<(), AppendError> {
        if self.has_failed {
            return Err(AppendError::Failed);
        }
        if self.check_unwritable(priority) {
            // Compaction can retry later.
            let is_compaction = priority == Priority::Compaction;
            return Err(if is_compaction { AppendError::Busy } else { AppendError::Unwritable });
        }
        if self.batch.is_open || (priority != Priority::Compaction && self.is_sync_overdue()) {
            return Err(AppendError::Busy);
        }
        if priority.adds_data() {
            if self.is_throttled() {
                return Err(AppendError::Busy);
            }
            if let Some(credit) = &mut self.credit_bytes {
                *credit = credit.saturating_sub(bytes as u64);
            }
        }
        self.close_commit_before(bytes);
        if !self.has_space(bytes, priority) {
            self.roll(priority, bytes)?;
            if let Some(active) = self
                .active
                .as_mut()
                .filter(|_| !matches!(priority, Priority::Client | Priority::Compaction))
            {
                active.started_for = Some((bytes, None));
            }
        } else if self.must_roll_for_keys(bytes) && self.check_space_for_keys() {
            self.roll(Priority::Client, bytes)?;
        }
        if priority == Priority::Client {
            self.waiting_record_bytes.take_if(|waiting| *waiting <= bytes);
        } else {
            self.end_redemption(bytes);
        }
        Ok(())
    }

    /// Returns true while records that add data must wait for the disk or for compaction.
    #[inline]
    pub(in crate::file) fn is_throttled(&self) -> bool {
        self.queue_bytes > QUEUE_BYTES_MAX || self.credit_bytes == Some(0)
    }

    /// Returns true while the active segment is kept for an admitted record, whose request waits for
    /// further space. If compaction moved a half-empty segment there, the request would start another
    /// one, and so on forever.
    pub(in crate::file) fn awaits_admitted(&self) -> bool {
        (self.active.as_ref())
            .is_some_and(|it| it.started_for.is_some_and(|(bytes, _)| it.end < bytes))
    }

    /// Stops keeping the active segment if its request has not returned. Time in which the request may
    /// be waiting for a write does not count, however slow the disk is.
    pub(super) fn expire_admitted(&mut self) {
        let Some(active) = &mut self.active else { return };
        let Some((_, idle_since)) = &mut active.started_for else { return };
        // On a full disk, attempts to create a file never end.
        let is_write = |it: Purpose| {
            matches!(
                it,
                Purpose::Commit
                    | Purpose::Toc
                    | Purpose::Header(_)
                    | Purpose::Free(_)
                    | Purpose::Ledger(_)
            )
        };
        if self.operations.values().any(|(purpose, _)| is_write(*purpose)) {
            *idle_since = None;
        } else if self.now >= *idle_since.get_or_insert(self.now) + super::claims::RETRY_TIME {
            active.started_for = None;
        }
    }

    /// Closes the open commit if `bytes` more would make it too large.
    #[inline]
    pub(super) fn close_commit_before(&mut self, bytes: usize) {
        if self.open_commit.as_ref().is_some_and(|open| open.bytes.len() + bytes > COMMIT_BYTES_MAX)
        {
            self.close_commit();
        }
    }

    /// Returns the space to admit for an atomic batch of `count` records with `bytes` in total, or
    /// `None` if no file can be that large.
    pub(in crate::file) fn batch_bytes(&self, bytes: usize, count: usize) -> Option<usize> {
        // Any two adjacent commits of a batch together exceed the size limit of one.
        let continued_count = bytes / (COMMIT_BYTES_MAX / 2 - COMMIT_HEADER_BYTES);
        let bytes =
            bytes + toc_bytes(count) + continued_count * (BLOCK_BYTES + COMMIT_HEADER_BYTES);
        (self.file_bytes_for(bytes) <= FILE_BYTES_MAX).then_some(bytes)
    }

    /// Sets whether the following records belong to an admitted batch.
    pub(in crate::file) fn set_in_batch(&mut self, is_in_batch: bool) {
        assert_ne!(self.batch.is_appending, is_in_batch, "batches cannot be nested");
        self.batch.is_appending = is_in_batch;
    }

    /// Lets the admitted batch span several ticks. Returns false if earlier records would have to wait
    /// for it, which is the case only if it is small.
    pub(in crate::file) fn open_batch(&mut self) -> bool {
        assert!(!self.batch.is_open, "batches cannot be nested");
        self.batch.is_open = self.open_commit.is_none();
        self.batch.is_open
    }

    pub(in crate::file) const fn close_batch(&mut self) {
        self.batch.is_open = false;
    }

    pub(in crate::file) const fn is_batch_open(&self) -> bool {
        self.batch.is_open
    }

    /// Returns true if a record fits into the active segment, and leaves the reserve.
    fn has_space(&self, bytes: usize, priority: Priority) -> bool {
        let Some(active) = &self.active else { return false };
        let bytes = bytes + self.reserved.total.bytes();
        let open_bytes =
            self.open_commit.as_ref().map_or(COMMIT_HEADER_BYTES, |open| open.bytes.len());
        // The first writes of a new store do not wait until the reserve is allocated.
        let is_early = || {
            let divisor = if self.is_short() { 8 } else { 2 };
            self.totals.segment_count == 1
                && active.end + open_bytes + bytes <= DATA_START + active.bytes / divisor
        };
        active.rest_after(open_bytes + bytes, 1).is_some_and(|rest| {
            rest + self.totals.empty_bytes >= self.reserved_bytes(priority) || is_early()
        })
    }

    /// Returns true if a record would take the space of the key list, and can start the next segment at once.
    /// The list is dispensable, so no write waits or fails for it.
    fn must_roll_for_keys(&self, bytes: usize) -> bool {
        let Some(active) = self.active.as_ref().filter(|it| !it.forgoes_keys) else { return false };
        let open_bytes =
            self.open_commit.as_ref().map_or(COMMIT_HEADER_BYTES, |open| open.bytes.len());
        active.rest_after(open_bytes + bytes + active.keys.disk_bytes(), 1).is_none()
            && self.reserved.total.bytes() == 0
            && !self.awaits_admitted()
            && !self.is_short()
            && self.may_roll(bytes, Priority::Client)
    }

    /// Returns true if the disk could take lists like that of the active segment for twice its contents. Otherwise
    /// the segment does without one, or the copy of a segment that has none could exceed the space that it frees.
    #[cold]
    fn check_space_for_keys(&mut self) -> bool {
        let active = self.active.as_mut().expect("the log has an active file");
        active.forgoes_keys = self.disk.space().is_some_and(|(used_bytes, free_bytes)| {
            let list_bytes = u128::from(used_bytes) * active.keys.disk_bytes() as u128;
            u128::from(free_bytes) < 2 * list_bytes / active.bytes as u128
        });
        !active.forgoes_keys
    }

    /// Returns true if a record leaves the reserve when it starts a new segment.
    pub(super) fn can_afford_roll(&self, bytes: usize, priority: Priority) -> bool {
        let commit_bytes = (COMMIT_HEADER_BYTES + bytes).next_multiple_of(BLOCK_BYTES);
        self.totals.empty_bytes >= self.reserved_bytes(priority) + commit_bytes as u64
    }

    /// Returns true if a record may start a new segment now.
    pub(super) fn may_roll(&self, bytes: usize, priority: Priority) -> bool {
        if let Some((file, record_bytes)) = self.oversized.claims.redeemed() {
            return (self.spare, bytes, priority) == (Some(file), record_bytes, Priority::Deletion);
        }
        self.spare.is_some_and(|spare| self.fits_file(self.file(spare), bytes))
            && self.can_afford_roll(bytes, priority)
    }

    /// Records that an append has no space, and returns its error.
    pub(super) fn reject(&mut self, bytes: usize, priority: Priority) -> AppendError {
        if priority == Priority::Deletion && self.needs_claim(bytes) && self.redeem_claim(bytes) {
            return AppendError::Oversized;
        } else if self.oversized.claims.redeemed().is_some() {
            return AppendError::Busy;
        } else if self.needs_oversized(bytes) {
            return self.request_oversized(bytes);
        }
        self.waiting_record_bytes = self.waiting_record_bytes.max(Some(bytes));
        let is_request = !matches!(priority, Priority::Client | Priority::Compaction);
        if is_request {
            self.starved = self.starved.max(Some((priority, bytes)));
        }
        let is_coming = |(number, file): (_, &FileMeta)| {
            let is_free = file.state == FileState::Free && !self.oversized.claims.holds(number);
            let has_header = file.state == FileState::Preparing && file.id != SegmentId(0);
            (has_header || is_free) && self.fits_file(file, bytes)
        };
        let should_wait = !self.cannot_create_file()
            || (is_request && self.expects_space)
            || (self.can_afford_roll(bytes, priority) && self.numbered_files().any(is_coming));
        if should_wait { AppendError::Busy } else { AppendError::Full }
    }

    /// Returns the highest priority that has been denied space, if any.
    pub(in crate::file) fn denied_priority(&self) -> Option<Priority> {
        let client = self.waiting_record_bytes.map(|_| Priority::Client);
        self.starved.map(|(priority, _)| priority).or(client)
    }

    /// Returns true while a file is being marked as free.
    pub(in crate::file) fn is_freeing(&self) -> bool {
        (!self.pending_free.is_empty() && !self.is_blocked())
            || self.operations.values().any(|(purpose, _)| matches!(purpose, Purpose::Free(_)))
    }

    /// Returns true if waiting clients may retry.
    pub(in crate::file) fn accepts_writes(&self) -> bool {
        let is_space_expected = self.is_preparing
            || self.create_retry_at.is_some()
            || (self.cannot_create_file() && self.expects_space);
        let client = (Priority::Client, self.waiting_record_bytes.unwrap_or(0));
        let (priority, bytes) = self.starved.unwrap_or(client);
        let has_space = !is_space_expected
            || self.may_roll(bytes, priority)
            // Without a record, the caller may be waiting to roll over.
            || (bytes > 0 && self.has_space(bytes, priority));
        let can_accept = has_space
            && self.queue_bytes <= QUEUE_BYTES_MAX / 2
            && self.credit_bytes != Some(0)
            && !self.batch.is_open
            && !self.reserved.is_awaited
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
