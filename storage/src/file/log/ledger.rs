//! Keeps the [ledger](crate::file::format::ledger) up to date.
//!
//! # Invariants
//!
//! - The ledger lists a segment, and the final ends of all earlier ones, before the segment's first
//!   commit is written.
//! - A file is freed only after the ledger has ceased to list it.
//! - The ledger never lists more than is durable, so a crash cannot look like a loss. The end of the
//!   active segment lags by about [`REFRESH_DELAY`].
//! - The ledger has an entry for a file before that file is created, so a full disk can be freed.
//!
//! The WAL of an earlier release runs without a ledger while its disk is too full to create one.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use gridkv_cluster::{Instant, Version, WallTime};

use super::{FileMeta, FileState, Purpose, Wal};
use crate::disk::{Disk, FileId, Op, is_out_of_space};
use crate::file::format::ledger::{Condition, Ledger, LedgerEntry, Reclaimed};
use crate::file::format::{DATA_START, LogLocation, SegmentId};
use crate::lineage::{Lineage, Progress};

/// Time after which a change is recorded if nothing waits for it.
const REFRESH_DELAY: Duration = Duration::from_secs(1);

/// The name and size of a ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::file) struct LedgerFile {
    pub(in crate::file) id: FileId,
    pub(in crate::file) bytes: usize,
}

/// The state of a WAL's ledger.
#[derive(Default)]
pub(in crate::file) struct LedgerWriter {
    file: Option<LedgerFile>,
    /// The file with the other name. It is deleted once `file` has been written.
    obsolete: Option<FileId>,
    /// The contents of `file`, if this run has made them durable.
    durable: Option<Ledger>,
    in_flight: Option<Ledger>,
    /// The time of the next write, if anything has changed since the start of the last.
    due_at: Option<Instant>,
    /// The WAL is listed at least up to this location.
    end: LogLocation,
    has_loss: bool,
    reclaimed: Reclaimed,
    lineage: Lineage,
    /// The progress in the last stamp.
    progress: Progress,
    /// The run of each segment that recovery has found.
    earlier_runs: BTreeMap<SegmentId, u32>,
    /// True if a free file has been deleted to make space for the next write.
    has_made_space: bool,
}

impl LedgerWriter {
    pub(in crate::file) fn new(
        found: Option<&(LedgerFile, Ledger)>,
        obsolete: Option<FileId>,
        lineage: Lineage,
        earlier_runs: BTreeMap<SegmentId, u32>,
    ) -> Self {
        let file = found.map(|(file, _)| *file);
        let reclaimed = found.map(|(_, it)| it.reclaimed).unwrap_or_default();
        let progress = found.map(|(_, it)| it.stamp.progress).unwrap_or_default();
        Self { file, obsolete, reclaimed, lineage, progress, earlier_runs, ..Self::default() }
    }

    pub(super) const fn owner(&self) -> u64 {
        self.lineage.owner()
    }

    /// Returns the run for the headers of new segments.
    pub(super) const fn run(&self) -> u32 {
        self.lineage.run() as u32
    }

    /// Identifies the shard and the run of the last stamp.
    pub(in crate::file) const fn writer_id(&self) -> u64 {
        self.lineage.owner() ^ self.progress.run
    }

    pub(in crate::file) const fn reclaimed(&self) -> Reclaimed {
        self.reclaimed
    }

    /// Returns true if the ledger has been written in this run, and includes what recovery found.
    pub(in crate::file) const fn is_durable(&self) -> bool {
        self.durable.is_some()
    }

    /// Returns true if no write is scheduled or in flight.
    pub(in crate::file) const fn is_current(&self) -> bool {
        self.file.is_none() || (self.due_at.is_none() && self.in_flight.is_none())
    }

    /// Returns the time at which the next write can start.
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.due_at.filter(|_| self.file.is_some() && self.in_flight.is_none())
    }

    /// Schedules a write for the next tick.
    pub(in crate::file) const fn request_write(&mut self) {
        self.due_at = Some(Instant::ZERO);
    }

    /// Schedules a write that nothing waits for.
    pub(super) fn request_refresh(&mut self, now: Instant) {
        self.due_at.get_or_insert(now + REFRESH_DELAY);
    }

    pub(in crate::file) const fn accept_loss(&mut self) {
        self.has_loss = false;
        self.request_write();
    }

    /// Returns the number of files for which the ledger has entries.
    pub(super) fn capacity(&self) -> usize {
        self.file.map_or(0, |file| Ledger::capacity(file.bytes))
    }

    /// Returns true if a recovery after a crash might require the segment in `file`.
    pub(super) fn may_list(&self, file: FileId) -> bool {
        let lists = |ledger: &Ledger| ledger.entry(file).is_some();
        self.file.is_some()
            && (self.durable.as_ref().is_none_or(lists)
                || self.in_flight.as_ref().is_some_and(lists))
    }

    /// Returns true if commits may be written to `file`.
    fn admits(&self, file: FileId) -> bool {
        self.file.is_none() || self.durable.as_ref().is_some_and(|it| it.entry(file).is_some())
    }

    pub(super) fn on_deleted(&mut self, file: FileId) {
        self.obsolete.take_if(|it| *it == file);
    }

    fn entry_for(&self, file: &FileMeta) -> Option<LedgerEntry> {
        let condition = match file.state {
            FileState::Free | FileState::Preparing | FileState::Spare | FileState::Releasing => {
                return None;
            }
            _ if file.damage.is_incomplete => Condition::Incomplete,
            FileState::Damaged => Condition::Damaged,
            _ => Condition::Intact,
        };
        let end = if file.id == self.end.segment { self.end.offset } else { file.data_end };
        let is_listed = (SegmentId(1)..=self.end.segment).contains(&file.id);
        let run = self.earlier_runs.get(&file.id).copied().unwrap_or_else(|| self.run());
        is_listed.then_some(LedgerEntry { segment: file.id, end, condition, run })
    }
}

impl<D: Disk> Wal<D> {
    /// Starts recording the segments that recovery has found, and whether it has found a loss.
    pub(in crate::file) fn open_ledger(&mut self, has_loss: bool) {
        let segments = self.files.iter().flatten().filter(|file| file.has_records());
        let ends = segments.map(|file| LogLocation::new(file.id, file.data_end));
        self.ledger.end = ends.max().unwrap_or_default();
        self.ledger.has_loss = has_loss;
        self.ledger.request_write();
        if self.ledger.capacity() < self.files.len().max(1) {
            self.grow_ledger();
        }
    }

    /// Records a step of the expiry sweep that has reclaimed `count` records.
    pub(in crate::file) fn record_sweep(&mut self, cutoff: WallTime, count: usize) {
        if count > 0 || cutoff < self.ledger.reclaimed.cutoff {
            self.ledger.request_refresh(self.now);
        }
        self.ledger.reclaimed.cutoff = cutoff;
        self.ledger.reclaimed.swept = self.version_max;
    }

    /// Records that tombstones up to a version have been garbage collected.
    pub(in crate::file) fn record_collection(&mut self, through: Version) {
        self.ledger.reclaimed.collected = through;
        self.ledger.request_refresh(self.now);
    }

    /// Starts creating a ledger with entries for more files, unless its name is still in use.
    pub(super) fn grow_ledger(&mut self) {
        let [first, second] = FileId::LEDGERS;
        let id = if self.ledger.file.is_some_and(|it| it.id == first) { second } else { first };
        if self.ledger.obsolete == Some(id) {
            return;
        }
        let bytes = Ledger::bytes_for(self.files.len() + 1);
        self.is_preparing = true;
        let op = Op::Create { file: id, bytes: bytes as u64, write_zeros: true };
        self.submit(Purpose::CreateLedger(LedgerFile { id, bytes }), op);
    }

    pub(super) fn complete_ledger_creation(&mut self, file: LedgerFile, result: &io::Result<()>) {
        self.is_preparing = false;
        if let Err(error) = result {
            return self.on_create_failed(error);
        }
        if let Some(previous) = self.ledger.file.replace(file) {
            self.ledger.obsolete = Some(previous.id);
        }
        self.ledger.durable = None;
        self.ledger.request_write();
    }

    /// Returns the segment of the next commit if the ledger has yet to list it.
    fn unlisted_segment(&self) -> Option<SegmentId> {
        let commit = self.queue.front()?;
        (!self.ledger.admits(commit.file)).then_some(commit.segment)
    }

    /// Returns true if the next commit waits for a write of the ledger that is in flight.
    pub(super) fn awaits_ledger(&self) -> bool {
        self.ledger.in_flight.is_some() && self.unlisted_segment().is_some()
    }

    /// Returns true if the next commit may be written. Otherwise has its segment listed.
    pub(super) fn list_next_commit(&mut self) -> bool {
        let Some(segment) = self.unlisted_segment() else { return true };
        if segment > self.ledger.end.segment {
            let is_synced = self.unsynced.iter().all(|file| self.file(*file).id == segment);
            assert!(is_synced, "a segment is durable before the next is written");
            self.ledger.end = LogLocation::new(segment, DATA_START as u32);
            self.ledger.request_write();
            self.write_ledger();
        }
        false
    }

    /// Starts writing the ledger if that is due.
    pub(super) fn write_ledger(&mut self) {
        let is_due = self.ledger.due_at().is_some_and(|at| at <= self.now);
        let Some(file) = self.ledger.file.filter(|_| is_due) else { return };
        let writer = &mut self.ledger;
        writer.due_at = None;
        writer.end = writer.end.max(self.durable_end);
        let entries = self.files.iter().map(|file| writer.entry_for(file.as_ref()?)).collect();
        let stamp = writer.lineage.stamp(writer.progress.number + 1);
        writer.progress = stamp.progress;
        let LedgerWriter { has_loss, reclaimed, .. } = *writer;
        let ledger = Ledger { entries, has_loss, reclaimed, stamp };
        let buffer = writer.in_flight.insert(ledger).encode(file.bytes);
        let op = Op::Write { file: file.id, offset: 0, buffer: buffer.into(), is_durable: true };
        self.submit(Purpose::Ledger(file), op);
    }

    pub(super) fn complete_ledger(&mut self, file: LedgerFile, result: &io::Result<()>) {
        let written = self.ledger.in_flight.take();
        match result {
            // A larger ledger has been created in the meantime.
            Ok(()) if self.ledger.file != Some(file) => {}
            Ok(()) => {
                self.on_writable();
                if let Some(ledger) = &written {
                    self.ledger.lineage.on_durable(ledger.stamp);
                }
                self.ledger.durable = written;
                self.ledger.has_made_space = false;
                if let Some(obsolete) = self.ledger.obsolete
                    && !self.operations.values().any(|it| it.0 == Purpose::Delete(obsolete))
                {
                    self.delete(obsolete);
                }
            }
            Err(error) if is_out_of_space(error) => {
                self.ledger.durable = None;
                self.ledger.request_write();
                self.on_out_of_space(error);
                // The file that waits to be freed will take the place of the deleted one.
                if !self.pending_free.is_empty() && !self.ledger.has_made_space {
                    self.ledger.has_made_space = self.delete_free_file();
                }
            }
            Err(error) => self.fail(error),
        }
    }
}
