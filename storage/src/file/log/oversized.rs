//! Oversized segments: a record or an atomic batch that exceeds the segment size gets a larger file.
//!
//! ```text
//!   request -> create files for the larger reserve -> create the file -> make it the spare -> retry
//!                    \___________________________________\__ the disk is full: refuse
//! ```
//!
//! Recovery, compaction and snapshots treat such a segment like any other. Its file is deleted
//! when it is free.
//!
//! # Invariants
//!
//! - The [reserve](super::reserve) grows before the segment exists, so that a full disk can still
//!   compact it.
//! - A request that waits or is refused does not keep other records from being appended.

use gridkv_cluster::Instant;

use super::claims::Claims;
use super::{AppendError, DISK_FULL_RETRY, FileMeta, Priority, Wal, capacity};
use crate::disk::{BLOCK_BYTES, Disk, FileId};
use crate::file::format::{COMMIT_HEADER_BYTES, DATA_START, SEGMENT_BYTES_MIN, toc_bytes};

/// The state of the requests for an oversized segment.
#[derive(Default)]
pub(super) struct Oversized {
    /// The size of the largest record or batch that is waiting.
    pub(super) requested_bytes: Option<usize>,
    /// False if only [claims](super::claims) are waiting.
    needs_segment: bool,
    /// Requests are refused until this time, because a file could not be created.
    refused_until: Instant,
    /// True if a free oversized file has the newest header. It is kept until another is written.
    pub(super) needs_header: bool,
    pub(super) claims: Claims,
}

impl<D: Disk> Wal<D> {
    /// Returns the size that a file needs to start with `bytes` bytes of records. An eighth of it,
    /// or of the segment size if that is less, remains for other records.
    pub(in crate::file) fn file_bytes_for(&self, bytes: usize) -> usize {
        let end = (DATA_START + COMMIT_HEADER_BYTES + bytes).next_multiple_of(BLOCK_BYTES);
        let used = end + toc_bytes(1);
        used + used.div_ceil(7).min(self.segment_bytes / 8)
    }

    /// Returns true if an empty file is large enough for `bytes` bytes of records.
    pub(super) fn fits_file(&self, file: &FileMeta, bytes: usize) -> bool {
        self.file_bytes_for(bytes) <= file.bytes as usize
    }

    pub(in crate::file) const fn is_oversized(&self, file: &FileMeta) -> bool {
        file.bytes as usize > self.segment_bytes
    }

    /// Returns true if `bytes` bytes of records do not fit into a regular segment.
    pub(in crate::file) fn needs_oversized(&self, bytes: usize) -> bool {
        self.file_bytes_for(bytes) > self.segment_bytes
    }

    /// Returns the position in the free list of the smallest file that can take `bytes` bytes of records.
    pub(super) fn smallest_free(&mut self, bytes: usize) -> Option<usize> {
        let mut fitting: Vec<_> = self.free.iter().copied().enumerate().collect();
        fitting
            .retain(|it| self.fits_file(self.file(it.1), bytes) && !self.disk.is_hard_linked(it.1));
        fitting.into_iter().min_by_key(|it| self.file(it.1).bytes).map(|it| it.0)
    }

    /// Requests an oversized segment for `bytes` bytes of records, and returns their error.
    pub(super) fn request_oversized(&mut self, bytes: usize) -> AppendError {
        let error = self.request_file(bytes);
        self.oversized.needs_segment |= error == AppendError::Oversized;
        error
    }

    /// Like [`Wal::request_oversized`], for a file that need not become a segment yet.
    pub(super) fn request_file(&mut self, bytes: usize) -> AppendError {
        if self.cannot_create_file() || self.refuses_oversized() {
            return AppendError::Full;
        }
        self.oversized.requested_bytes = self.oversized.requested_bytes.max(Some(bytes));
        AppendError::Oversized
    }

    /// Returns true for some time after the disk had no space for an oversized segment. It may have enough for
    /// regular ones.
    pub(in crate::file) fn refuses_oversized(&self) -> bool {
        self.now < self.oversized.refused_until
    }

    /// Returns true while those who have requested an oversized segment must wait.
    pub(in crate::file) fn is_preparing_oversized(&self) -> bool {
        let is_requested = match self.oversized.claims.redeemed() {
            Some(_) => self.is_redeeming(),
            None => self.oversized.requested_bytes.is_some(),
        };
        is_requested && !self.has_failed && !self.is_blocked()
    }

    /// Takes the next step towards the claimed files, and a spare file for `bytes` bytes of records.
    pub(super) fn prepare_oversized(&mut self, bytes: usize) {
        let claimed = self.oversized.claims.unmet_bytes();
        let file_bytes =
            self.file_bytes_for(claimed.unwrap_or(bytes)).next_multiple_of(SEGMENT_BYTES_MIN);
        match claimed {
            Some(_) if self.cannot_create_file() => self.refuse_oversized(),
            Some(bytes) if self.needs_oversized(bytes) => self.create(file_bytes),
            Some(_) => self.create(file_bytes.next_power_of_two()),
            None if self.oversized.needs_segment => self.prepare_segment(bytes, file_bytes),
            None => self.oversized.requested_bytes = None,
        }
    }

    fn prepare_segment(&mut self, bytes: usize, file_bytes: usize) {
        let fits = |file: &FileId| self.fits_file(self.file(*file), bytes);
        let (spare, free) = (self.spare.filter(fits), self.smallest_free(bytes));
        let existing =
            spare.or_else(|| free.map(|at| self.free[at])).map(|file| capacity(self.file(file)));
        // These terms bound the growth of the shares of compaction and of deletions.
        let size = existing.unwrap_or(file_bytes as u64);
        let growth = size.saturating_sub(self.totals.oversized_bytes) + size / 16;
        let other_bytes = self.totals.empty_bytes - existing.unwrap_or(0);
        let has_reserve = other_bytes >= self.reserved_bytes(Priority::Client) + growth;
        match (spare, free) {
            (Some(_), _) if self.can_afford_roll(bytes, Priority::Client) => {
                (self.oversized.requested_bytes, self.oversized.needs_segment) = (None, false);
            }
            _ if self.cannot_create_file() => self.refuse_oversized(),
            (None, Some(at)) if has_reserve => {
                let file = self.free.swap_remove(at);
                self.replace_spare(file);
            }
            (None, None) if has_reserve => self.create(file_bytes),
            _ => self.create(self.next_file_size()),
        }
    }

    pub(super) fn refuse_oversized(&mut self) {
        let bytes = self.oversized.requested_bytes.take();
        self.oversized.needs_segment = false;
        self.oversized.claims.drop_unmet();
        tracing::warn!(bytes, "the disk has no space for a large write");
        self.oversized.refused_until = self.now + DISK_FULL_RETRY;
    }
}
