//! The reserve: preallocated space that lets a WAL free a full disk.
//!
//! The *writable* space is the rest of the active segment and all empty files. An append must leave
//! the shares of all higher [priorities](Priority) unused. With `F` the size of the largest file that is
//! not [oversized](super::oversized):
//!
//! | share | size | reason |
//! |---|---|---|
//! | flush | one block | |
//! | compaction | a little more than `F`, or than an oversized segment | The live records of any segment fit. |
//! | deletions | `F`/8, and 1/64 of the segments | That many tombstones make some segment worth compacting. |
//! | heads (replicas) | enough for every slot that has none | Even a rejected request may elect a leader. |
//! | consensus (replicas) | 7/8 `F` | A slot serves nothing without its large head, or the records that it fetches. |
//! | consumers | `F`/8 | They record a job before they remove it. |
//! | repairs (replicas) | 5/8 `F` | No tombstone is collected until the replicas have converged. |
//!
//! The first files of a store are small. Clients must leave compaction's share in files that can take the
//! longest record.
//!
//! # Invariants
//!
//! - Only [`Priority::Overdraft`] and a flush take from compaction's share, and compaction returns
//!   what it takes. Dead records and padding can therefore always be turned into writable space.

use super::{ActiveSegment, FIRST_FILE_BYTES, FileMeta, FileState, Priority, Wal};
use crate::disk::{BLOCK_BYTES, Disk, FileId};
use crate::file::format::{DATA_START, SegmentId, toc_bytes};

const BLOCK: u64 = BLOCK_BYTES as u64;
/// The size of an idle slot's head with its table of contents entry, rounded up.
const HEAD_BYTES: u64 = 384;
/// Limits the part of the deletions' share that grows with the store, in files.
const DELETION_FILES_MAX: u64 = 16;

/// Sums over the [capacities](capacity) of the files, which are too many to visit for each append.
#[derive(Clone, Copy, Default)]
pub(super) struct FileTotals {
    pub(super) largest_bytes: u64,
    /// The largest oversized file that is not free. `largest_bytes` excludes oversized files.
    pub(super) oversized_bytes: u64,
    pub(super) empty_bytes: u64,
    /// The size of a file that can take every record, and the part of `empty_bytes` in smaller ones.
    pub(super) file_bytes_min: usize,
    undersized_bytes: u64,
    segment_bytes: u64,
    pub(super) segment_count: usize,
}

/// Returns the bytes of a file that are available for commits and table of contents entries.
pub(in crate::file) fn capacity(file: &FileMeta) -> u64 {
    u64::from(file.bytes).saturating_sub((DATA_START + toc_bytes(0)) as u64)
}

impl<D: Disk> Wal<D> {
    /// Must be called whenever a file becomes empty or ceases to be.
    pub(super) fn update_totals(&mut self) {
        let longest =
            self.numbered_files().map(|(_, it)| it.longest_bytes).max().filter(|it| *it > 0);
        let file_bytes_min = longest.map_or(0, |it| self.file_bytes_for(it));
        let mut totals = FileTotals { file_bytes_min, ..FileTotals::default() };
        for (number, file) in self.numbered_files() {
            match file.state {
                FileState::Free if self.oversized.claims.holds(number) => continue,
                FileState::Preparing if file.id == SegmentId(0) => continue,
                FileState::Releasing | FileState::Damaged => continue,
                _ if file.has_records() => {
                    totals.segment_bytes += capacity(file);
                    totals.segment_count += 1;
                }
                _ => {
                    totals.empty_bytes += capacity(file);
                    let is_undersized = (file.bytes as usize) < file_bytes_min;
                    totals.undersized_bytes += if is_undersized { capacity(file) } else { 0 };
                }
            }
            if !self.is_oversized(file) {
                totals.largest_bytes = totals.largest_bytes.max(capacity(file));
            } else if file.state != FileState::Free {
                totals.oversized_bytes = totals.oversized_bytes.max(capacity(file));
            }
        }
        self.totals = totals;
    }

    /// Counts a record of `bytes` bytes as live, so that compaction may have to copy it.
    #[inline]
    pub(in crate::file) fn add_live_record(&mut self, file: FileId, bytes: usize) {
        self.file_mut(file).live_bytes += bytes as u64;
        if bytes > FIRST_FILE_BYTES / 2
            && bytes > self.file(file).longest_bytes
            && !self.needs_oversized(bytes)
        {
            self.file_mut(file).longest_bytes = bytes;
            self.update_totals();
        }
    }

    /// Returns the share of compaction.
    fn compaction_bytes(&self) -> u64 {
        let largest = self.totals.largest_bytes.max(self.totals.oversized_bytes);
        largest + largest / 32 + 2 * BLOCK
    }

    /// Returns the share of deletions.
    pub(in crate::file) fn deletion_bytes(&self) -> u64 {
        let FileTotals { largest_bytes: file, segment_bytes, .. } = self.totals;
        file / 8 + (segment_bytes / 64).min(DELETION_FILES_MAX * file)
    }

    /// Returns the writable bytes that an append of this priority must leave.
    pub(super) fn reserved_bytes(&self, priority: Priority) -> u64 {
        let FileTotals { largest_bytes: file, segment_bytes, segment_count, .. } = self.totals;
        let (compaction, deletions) = (self.compaction_bytes(), self.deletion_bytes());
        let (all_heads, consensus, repairs) = self
            .missing_head_count
            .map_or((0, 0, 0), |count| (count * HEAD_BYTES, file - file / 8, file / 8 * 5));
        // These limits keep a disk of a few megabytes usable.
        let (heads, heads_for_clients) =
            (all_heads.min(segment_bytes / 4), all_heads.min(segment_bytes));
        let unborrowed = compaction.saturating_sub(self.expected_bytes);
        match priority {
            Priority::Flush => 0,
            Priority::Overdraft if segment_count > 1 => file / 8,
            Priority::Compaction | Priority::Overdraft => BLOCK,
            Priority::Deletion => unborrowed,
            Priority::Consensus => unborrowed + deletions + heads,
            Priority::Consumer => unborrowed + deletions + heads + consensus,
            Priority::Repair => {
                // A repair may start a segment, with which the share of heads grows.
                let heads = all_heads.min((segment_bytes + file) / 4);
                unborrowed + deletions + heads + consensus + file / 8
            }
            Priority::Client => {
                let others = deletions + heads_for_clients + consensus + file / 8 + repairs;
                compaction + others.max(self.totals.undersized_bytes)
            }
        }
    }

    /// Returns the writable bytes below which another file is created, ahead of need.
    pub(super) fn target_bytes(&self) -> u64 {
        self.reserved_bytes(Priority::Client) + self.totals.largest_bytes * 3 / 8
    }

    pub(super) fn writable_bytes(&self) -> u64 {
        let open_bytes = self.open_commit.as_ref().map_or(0, |open| open.bytes.len());
        let rest = self.active.as_ref().and_then(|active| active.rest_after(open_bytes, 0));
        self.totals.empty_bytes + rest.unwrap_or(0)
    }

    /// Returns true if the empty files alone hold the reserve.
    pub(super) fn has_reserve(&self) -> bool {
        self.totals.segment_count == 0
            || self.totals.empty_bytes >= self.reserved_bytes(Priority::Client)
    }

    /// Returns the writable bytes beyond the shares of compaction, deletions and heads.
    pub(in crate::file) fn spare_bytes(&self) -> u64 {
        let others =
            self.reserved_bytes(Priority::Consensus) - self.reserved_bytes(Priority::Deletion);
        self.writable_bytes().saturating_sub(self.compaction_bytes() + others)
    }

    /// Returns the space into which compaction can copy the records of `file`, in bytes.
    pub(in crate::file) fn compaction_space(&self, file: &FileMeta) -> u64 {
        let is_active = file.state == FileState::Active;
        let bytes = if is_active { self.totals.empty_bytes } else { self.writable_bytes() };
        bytes.saturating_sub(self.reserved_bytes(Priority::Compaction))
    }
}

impl ActiveSegment {
    /// Returns the bytes that a further commit and `entry_count` entries leave, if they fit.
    pub(super) fn rest_after(&self, commit_bytes: usize, entry_count: usize) -> Option<u64> {
        let end = self.end + commit_bytes.next_multiple_of(BLOCK_BYTES);
        let toc = toc_bytes(self.toc.count() as usize + entry_count);
        self.bytes.checked_sub(end + toc).map(|rest| rest as u64)
    }
}
