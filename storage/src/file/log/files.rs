//! The lifecycle of WAL files: preallocation, freeing and recycling.

use std::io;
use std::time::Duration;

use gridkv_cluster::Instant;

use super::{DISK_FULL_RETRY, FIRST_FILE_BYTES, Oversized, Priority, Purpose, Wal, capacity};
use crate::disk::{Disk, FileId, Op, is_out_of_space, run_blocking};
use crate::file::format::{SegmentHeader, SegmentId, size_u32};
use crate::file::index::FILE_COUNT_MAX;

/// While the average commit of the active segment is larger, new files are not zero-filled. Such a
/// commit gains little from that, and the zeros would double the bytes written.
const BULK_COMMIT_BYTES: u64 = 32 << 10;

/// Pause after removing a free file, and after each step that releases its space.
const DELETE_INTERVAL: Duration = Duration::from_millis(100);
/// Bytes released per step, unless the store is idle or the disk is out of space.
const RELEASE_STEP_BYTES: u64 = 1 << 20;
/// The pause used while any WAL needs space.
const DELETE_INTERVAL_SHORT: Duration = Duration::from_millis(5);

/// The lifecycle state of a WAL file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::file) enum FileState {
    /// The file can be recycled, and its header durably marks it as free.
    #[default]
    Free,
    /// The file is being created, or its header is being written.
    Preparing,
    /// The file is ready for records.
    Spare,
    /// Records are appended to the file.
    Active,
    /// The segment accepts no more records. Some may not be durable, or the table of contents is
    /// not written yet.
    Sealing,
    /// The segment is complete, including its table of contents.
    Sealed,
    /// Part of the file was unreadable, during recovery or later. The file is kept unchanged until
    /// compaction has made it unnecessary.
    Damaged,
    /// Compaction has copied all live records elsewhere.
    Emptied,
    /// The file is being marked as free, or deleted.
    Releasing,
}

/// What is known about the damage of a WAL file.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::file) struct FileDamage {
    /// True if recovery has scanned the file, and has reported the unreadable records as lost.
    pub(in crate::file) is_incomplete: bool,
    /// True if the file has lost its end, so that it cannot be recycled.
    pub(in crate::file) is_truncated: bool,
    /// True if compaction has copied all the records that it could read.
    pub(in crate::file) is_salvaged: bool,
    /// True if compaction could not read some blocks, although the disk served others.
    pub(in crate::file) has_bad_blocks: bool,
    /// True if compaction will try the file again, because an error of the disk may have ended.
    pub(in crate::file) awaits_retry: bool,
    /// Whether compaction can read all records and so free the file, if that is known.
    pub(in crate::file) is_readable: Option<bool>,
}

/// The in-memory metadata of a WAL file.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::file) struct FileMeta {
    pub(in crate::file) state: FileState,
    /// The segment in the file. Segments are numbered from 1, so 0 means none.
    pub(in crate::file) id: SegmentId,
    /// Size in bytes.
    pub(in crate::file) bytes: u32,
    /// End of the last commit.
    pub(in crate::file) data_end: u32,
    /// Bytes of the records that the index points to.
    pub(in crate::file) live_bytes: u64,
    /// The share of `live_bytes` taken by expired values that are tombstones only in the index. May
    /// be an overestimate if such a record was replaced.
    pub(in crate::file) expired_bytes: u64,
    /// Bytes of the tombstones that are not in the index, and the newest origin among them.
    pub(in crate::file) tombstone_bytes: u64,
    pub(in crate::file) tombstone_origin: SegmentId,
    /// The size of the longest record, if that may not fit into every file, or else 0.
    pub(in crate::file) longest_bytes: usize,
    /// Number of reads in flight. The file cannot be recycled until they complete.
    pub(in crate::file) reader_count: u32,
    pub(in crate::file) damage: FileDamage,
}

impl FileMeta {
    /// Creates the state of a file of `bytes` bytes that holds no records.
    pub(in crate::file) fn new(state: FileState, id: SegmentId, bytes: u32) -> Self {
        Self { state, id, bytes, ..Self::default() }
    }

    /// Returns the approximate size of the live records after compaction.
    pub(in crate::file) const fn compacted_bytes(&self) -> u64 {
        self.live_bytes.saturating_sub(self.expired_bytes)
    }

    pub(in crate::file) const fn has_records(&self) -> bool {
        !matches!(self.state, FileState::Free | FileState::Preparing | FileState::Spare)
    }
}

/// The two oldest segments. A missing one counts as `SegmentId(u32::MAX)`, newer than any origin.
#[derive(Clone, Copy, Debug)]
pub(in crate::file) struct OldestSegments {
    oldest: Option<(SegmentId, FileId)>,
    second: SegmentId,
}

impl OldestSegments {
    pub(in crate::file) fn oldest(&self) -> SegmentId {
        self.oldest.map_or(self.second, |(id, _)| id)
    }

    /// Returns the oldest segment other than the one in the file `excluded`.
    pub(in crate::file) fn oldest_except(&self, excluded: FileId) -> SegmentId {
        match self.oldest {
            Some((id, file)) if file != excluded => id,
            _ => self.second,
        }
    }
}

impl<D: Disk> Wal<D> {
    /// Prepares a spare file for the next segment, and free files for the reserve.
    pub(super) fn prepare_files(&mut self) {
        if self.is_closed || self.is_preparing {
            return;
        }
        match self.oversized.claims.redeemed() {
            Some((file, _)) if self.is_redeeming() => return self.replace_spare(file),
            // The spare must stay until its record is written.
            Some(_) => return,
            None => {}
        }
        if self.active.is_none() {
            self.update_totals();
        }
        let renews_header = self.oversized.needs_header
            && self.oversized.requested_bytes.is_none()
            && self.free.iter().any(|file| !self.is_oversized(self.file(*file)));
        if (self.needs_spare() || renews_header)
            && (self.has_active() || self.has_reserve() || self.cannot_resume)
            && let Some(file) = self.take_free()
        {
            return self.replace_spare(file);
        }
        if let Some(bytes) = self.oversized.requested_bytes {
            self.prepare_oversized(bytes);
        } else if self.needs_new_file() {
            self.create(self.next_file_size());
        } else {
            self.on_space_available();
        }
    }

    /// Starts preparing a file that was taken from the free list as the next segment.
    pub(super) fn replace_spare(&mut self, file: FileId) {
        if let Some(spare) = self.spare.take() {
            self.push_free(spare);
        }
        self.write_header(file);
    }

    pub(super) fn needs_spare(&self) -> bool {
        let Some(active) = &self.active else { return true };
        let is_missing = self.spare.is_none_or(|spare| !self.is_large_enough(spare));
        let is_awaited = self.waiting_record_bytes.is_some() || self.is_short();
        is_missing && (is_awaited || active.end > active.bytes / 8)
    }

    pub(super) fn needs_new_file(&self) -> bool {
        // A store that is never written needs no reserve.
        let is_used = self.totals.segment_count > 1
            || self.active.as_ref().is_some_and(|active| active.toc.count() > 0);
        self.needs_spare()
            || (is_used && self.writable_bytes() < self.target_bytes())
            || self
                .waiting_record_bytes
                .is_some_and(|it| !self.can_afford_roll(it, Priority::Client))
    }

    /// Returns the time at which to retry creating a file, if one is still needed.
    pub(super) fn create_due_at(&self) -> Option<Instant> {
        let is_needed = self.needs_new_file() || self.oversized.requested_bytes.is_some();
        let is_waiting = is_needed
            && !self.is_closed
            && !self.is_preparing
            && self.oversized.claims.redeemed().is_none();
        if is_waiting { self.full_until.or(self.create_retry_at) } else { None }
    }

    /// Returns true if a file is large enough for the record that is waiting for the next segment.
    fn is_large_enough(&self, file: FileId) -> bool {
        self.waiting_record_bytes.is_none_or(|bytes| self.fits_file(self.file(file), bytes))
    }

    /// Returns the index of the largest file in the free list. Oversized files are a last resort.
    fn largest_free(&self) -> Option<usize> {
        (0..self.free.len()).max_by_key(|at| {
            let file = self.file(self.free[*at]);
            let ends_wait = self.cannot_create_file() && self.is_large_enough(self.free[*at]);
            (ends_wait, !self.is_oversized(file), file.bytes)
        })
    }

    /// Takes the largest free file, if it is large enough. On a full disk, it need only be larger than the
    /// spare, so that a record for which there is no file does not hold up the others.
    fn take_free(&mut self) -> Option<FileId> {
        loop {
            let largest = self.largest_free()?;
            let file = self.free[largest];
            let is_larger = self.spare.is_none_or(|it| self.file(it).bytes < self.file(file).bytes);
            if !(self.is_large_enough(file) || (self.cannot_create_file() && is_larger)) {
                return None;
            }
            self.free.swap_remove(largest);
            if !self.disk.is_hard_linked(file) {
                return Some(file);
            }
            // A snapshot linked this file before it was freed, so it must not be overwritten.
            self.file_mut(file).state = FileState::Releasing;
            self.delete(file);
        }
    }

    /// Returns the size of the next file that is not oversized.
    pub(super) fn next_file_size(&self) -> usize {
        // Size files by the live data, or they would dominate the disk usage of a small store.
        let live_bytes: u64 = self.files.iter().flatten().map(|file| file.live_bytes).sum();
        let expected_bytes = live_bytes + self.oversized.requested_bytes.unwrap_or(0) as u64 / 8;
        let mut bytes = self.next_file_bytes;
        while bytes >= 2 * FIRST_FILE_BYTES && bytes as u64 > expected_bytes {
            bytes /= 2;
        }
        let needed = self.waiting_record_bytes.map_or(0, |it| self.file_bytes_for(it));
        bytes.max(needed.max(self.totals.file_bytes_min).next_power_of_two())
    }

    /// Starts creating a file, unless it is too early to retry after a failure.
    pub(super) fn create(&mut self, bytes: usize) {
        assert!(!self.is_preparing, "only one file is prepared at a time");
        let wait_until = self.full_until.or(self.create_retry_at);
        if wait_until.is_some_and(|deadline| self.now < deadline) {
            return;
        }
        self.create_retry_at = None;
        let vacant = self.files.iter().position(Option::is_none).unwrap_or(self.files.len());
        let file = FileId(u32::try_from(vacant).expect("fewer files than 2^32"));
        if file.0 >= FILE_COUNT_MAX {
            self.full_until = Some(self.now + DISK_FULL_RETRY);
            return;
        }
        if vacant >= self.ledger.capacity() {
            return self.grow_ledger();
        }
        if vacant == self.files.len() {
            self.files.push(None);
        }
        self.next_file_bytes = (bytes * 2).min(self.segment_bytes);
        let size = size_u32(bytes);
        self.files[vacant] = Some(FileMeta::new(FileState::Preparing, SegmentId(0), size));
        self.is_preparing = true;
        // Zeros speed up later syncs, but a large write would have to wait for many of them.
        let is_awaited = self.oversized.requested_bytes.is_some()
            || self.waiting_record_bytes.is_some_and(|it| it > FIRST_FILE_BYTES);
        let average =
            self.active.as_ref().map(|it| it.end as u64 / (u64::from(it.commit_index) + 1));
        let is_bulk = average > Some(BULK_COMMIT_BYTES);
        let op = Op::Create { file, bytes: bytes as u64, write_zeros: !is_awaited && !is_bulk };
        self.submit(Purpose::Create(file), op);
    }

    fn on_space_available(&mut self) {
        (self.create_retry_at, self.space_wait_started_at) = (None, None);
        if self.full_until.take().is_some() {
            tracing::info!("disk space is available again; the write-ahead log can grow");
        }
    }

    pub(in crate::file) fn push_free(&mut self, file: FileId) {
        let FileMeta { bytes, reader_count, .. } = *self.file(file);
        assert_eq!(reader_count, 0, "a reused file has no readers");
        *self.file_mut(file) = FileMeta::new(FileState::Free, SegmentId(0), bytes);
        assert!(!self.free.contains(&file), "the file is already on the free list");
        self.free.push(file);
        self.oversized.claims.on_reassigned(file);
        self.meet_claims();
    }

    pub(super) fn complete_create(&mut self, file: FileId, result: &io::Result<()>) {
        self.is_preparing = false;
        match result {
            Ok(()) => {
                self.push_free(file);
                self.on_space_available();
            }
            Err(error) => {
                self.files[file.0 as usize] = None;
                self.on_create_failed(error);
            }
        }
    }

    pub(super) fn on_create_failed(&mut self, error: &io::Error) {
        if is_out_of_space(error) && self.try_wait_for_space() {
            self.full_until = None;
            return;
        }
        if self.oversized.requested_bytes.is_some() {
            return self.refuse_oversized();
        }
        if self.full_until.is_none() {
            tracing::error!(%error, "cannot create a WAL segment; the disk may be full");
        }
        self.full_until = Some(self.now + DISK_FULL_RETRY);
    }

    /// Starts a new segment in a free file by writing its header.
    fn write_header(&mut self, file: FileId) {
        assert!(!self.is_preparing, "only one file is prepared at a time");
        assert_eq!(self.file(file).state, FileState::Free);
        self.is_preparing = true;
        let id = self.next_segment;
        self.next_segment.0 += 1;
        let bytes = self.file(file).bytes;
        *self.file_mut(file) = FileMeta::new(FileState::Preparing, id, bytes);
        self.update_totals();
        self.header_floor.pending = self.floor;
        self.oversized.needs_header = false;
        let buffer = self.header(Some(id), bytes).encode();
        let op = Op::Write { file, offset: 0, buffer: buffer.into(), is_durable: true };
        self.submit(Purpose::Header(file), op);
    }

    const fn header(&self, segment: Option<SegmentId>, file_bytes: u32) -> SegmentHeader {
        let Self { version_max, floor, token_key_id, prior_end, .. } = *self;
        let prior_end = if segment.is_some() { prior_end } else { None };
        let (owner, run) = (self.ledger.owner(), self.ledger.run());
        SegmentHeader {
            segment,
            version_max,
            floor,
            owner,
            run,
            token_key_id,
            file_bytes,
            prior_end,
        }
    }

    /// Handles the completion of a header write. The file becomes the active one or the spare.
    pub(super) fn complete_header(&mut self, file: FileId, result: &io::Result<()>) {
        self.is_preparing = false;
        match result {
            Ok(()) => self.on_writable(),
            Err(error) if is_out_of_space(error) => {
                self.push_free(file);
                return self.on_out_of_space(error);
            }
            Err(error) => return self.fail(error),
        }
        self.header_floor.durable = self.header_floor.pending;
        if self.active.is_none() {
            // This first header of the run has recorded where the preceding WAL ends.
            self.prior_end = None;
            return self.activate(file);
        }
        assert!(self.spare.is_none(), "only one spare file exists at a time");
        self.file_mut(file).state = FileState::Spare;
        self.spare = Some(file);
    }

    /// Returns true if a file may be freed. A file that cannot be recycled is deleted without
    /// writing a final header, so another header must already carry the floor.
    pub(in crate::file) fn may_free(&self, file: FileId) -> bool {
        self.can_recycle(file) || self.is_floor_durable()
    }

    /// Returns false for a truncated file, and for one that a snapshot links to.
    fn can_recycle(&self, file: FileId) -> bool {
        !self.file(file).damage.is_truncated && !self.disk.is_hard_linked(file)
    }

    /// Has a header written soon, so that the floor becomes durable even if the store is idle.
    pub(in crate::file) const fn request_header(&mut self) {
        self.oversized.needs_header |= !self.is_preparing;
    }

    /// Returns true if a durable header carries the current floor.
    fn is_floor_durable(&self) -> bool {
        self.header_floor.durable >= self.floor
    }

    /// Frees a file whose live records are all durable elsewhere.
    pub(in crate::file) fn free(&mut self, file: FileId) {
        assert_eq!(self.file(file).reader_count, 0);
        assert_eq!(self.file(file).live_bytes, 0);
        self.file_mut(file).state = FileState::Releasing;
        self.pending_free.push(file);
        self.ledger.request_write();
        if !self.is_backing_off() {
            self.write_ledger();
            self.free_unlisted();
        }
    }

    /// Recycles or deletes the files that have waited for the ledger.
    pub(super) fn free_unlisted(&mut self) {
        for file in std::mem::take(&mut self.pending_free) {
            if self.ledger.may_list(file) {
                self.pending_free.push(file);
            } else if self.can_recycle(file) {
                self.write_free_header(file);
            } else {
                self.delete(file);
            }
        }
    }

    /// Deletes a free file even if the reserve needs it. Returns false if none can be deleted.
    pub(super) fn delete_free_file(&mut self) -> bool {
        let is_allowed = self.is_floor_durable() && self.has_active();
        let Some(file) = self.free.pop_if(|_| is_allowed) else { return false };
        self.file_mut(file).state = FileState::Releasing;
        self.delete(file);
        true
    }

    /// Marks a sealed file as damaged, also for later runs.
    pub(in crate::file) fn mark_damaged(&mut self, file: FileId) {
        self.file_mut(file).damage.is_readable.take_if(|it| *it);
        if self.file(file).state == FileState::Sealed {
            self.file_mut(file).state = FileState::Damaged;
            self.ledger.request_write();
        }
    }

    /// Makes every free file an empty segment, blocking the caller. Its old header may state where
    /// the segment ends that is about to be resumed. A free header would let segment numbers repeat.
    pub(in crate::file) fn reset_free_headers(&mut self) -> io::Result<()> {
        for file in self.free.iter().copied().chain(self.oversized.claims.files()) {
            if !self.disk.is_hard_linked(file) {
                let header = self.header(Some(self.next_segment), self.file(file).bytes);
                self.next_segment.0 += 1;
                let buffer = SegmentHeader { prior_end: None, ..header }.encode();
                run_blocking(
                    &mut self.disk,
                    Op::Write { file, offset: 0, buffer: buffer.into(), is_durable: true },
                )?;
            }
        }
        Ok(())
    }

    fn write_free_header(&mut self, file: FileId) {
        let buffer = self.header(None, self.file(file).bytes).encode();
        self.submit(
            Purpose::Free(file),
            Op::Write { file, offset: 0, buffer: buffer.into(), is_durable: true },
        );
    }

    pub(super) fn complete_free(&mut self, file: FileId, result: &io::Result<()>) {
        assert!(!self.file(file).has_records() || self.file(file).state == FileState::Releasing);
        if let Err(error) = result {
            if !is_out_of_space(error) {
                return self.fail(error);
            }
            self.on_out_of_space(error);
            if self.is_floor_durable() && self.has_active() {
                // Removing the file frees space.
                return self.delete(file);
            }
            return self.pending_free.push(file);
        }
        self.on_writable();
        self.push_free(file);
        self.oversized.needs_header = self.is_oversized(self.file(file));
        self.last_freed = (!self.oversized.needs_header).then_some(file);
        if self.is_short() && self.writable_bytes() >= self.target_bytes() {
            // A write that still does not fit is rejected again.
            self.waiting_record_bytes = None;
        }
    }

    /// Returns the position in the free list of a file that the reserve does not need. The most
    /// recently freed file is kept, because its header has the highest version.
    pub(super) fn surplus_file(&self) -> Option<usize> {
        let kept_bytes = self.target_bytes() + self.waiting_record_bytes.unwrap_or(0) as u64;
        let surplus_bytes = self.totals.empty_bytes.checked_sub(kept_bytes)?;
        let is_oversized = |file: FileId| self.is_oversized(self.file(file));
        let Oversized { requested_bytes, needs_header, .. } = self.oversized;
        if requested_bytes.is_some() || needs_header || self.spare.is_some_and(is_oversized) {
            return None;
        }
        let others = (0..self.free.len()).filter(|at| Some(self.free[*at]) != self.last_freed);
        let rank = |file: FileId| (!is_oversized(file), self.file(file).bytes);
        let first = others.min_by_key(|at| rank(self.free[*at]));
        first.filter(|at| {
            let file = self.free[*at];
            // The header that is being written may be the one that replaces this file's.
            capacity(self.file(file)) <= surplus_bytes && !(is_oversized(file) && self.is_preparing)
        })
    }

    /// Returns the time of the next removal of a surplus free file, or of the next step that
    /// releases a removed file's space.
    pub(super) fn delete_due_at(&self) -> Option<Instant> {
        // Until the first segment exists, a free file may hold the only copy of the floor.
        let is_running = self.active.is_some() && !self.is_closed;
        let has_more = is_running && self.surplus_file().is_some();
        let pause = if self.needs_space() { DELETE_INTERVAL_SHORT } else { DELETE_INTERVAL };
        (has_more || self.has_unreleased_space).then_some(self.deleted_at + pause)
    }

    pub(in crate::file) fn set_idle(&mut self, is_idle: bool) {
        self.is_idle = is_idle;
    }

    /// When due, releases space of the last removed file or removes a surplus free file.
    pub(super) fn release_surplus(&mut self) {
        if self.delete_due_at().is_none_or(|at| self.now < at) {
            return;
        }
        self.deleted_at = self.now;
        if self.has_unreleased_space {
            let is_urgent = self.is_idle || self.needs_space();
            let bytes = if is_urgent { u64::MAX } else { RELEASE_STEP_BYTES };
            self.has_unreleased_space = self.disk.release_space(bytes);
            return;
        }
        if let Some(at) = self.surplus_file() {
            let file = self.free.swap_remove(at);
            self.file_mut(file).state = FileState::Releasing;
            self.delete(file);
        }
    }

    pub(in crate::file) fn delete(&mut self, file: FileId) {
        self.submit(Purpose::Delete(file), Op::Delete { file });
        self.update_totals();
    }

    pub(in crate::file) fn is_deleting(&self, file: FileId) -> bool {
        self.operations.values().any(|(purpose, _)| *purpose == Purpose::Delete(file))
    }

    pub(in crate::file) fn oldest_segments(&self) -> OldestSegments {
        let (mut oldest, mut second) = (None::<(SegmentId, FileId)>, SegmentId(u32::MAX));
        for (number, file) in self.numbered_files().filter(|(_, file)| file.has_records()) {
            if oldest.is_some_and(|(id, _)| id < file.id) {
                second = second.min(file.id);
            } else if let Some((previous, _)) = oldest.replace((file.id, number)) {
                second = previous;
            }
        }
        OldestSegments { oldest, second }
    }
}
