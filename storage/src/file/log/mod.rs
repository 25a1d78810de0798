//! The write-ahead log (WAL) of a shard. Records are appended in memory and written to disk one
//! group commit at a time.
//!
//! ```text
//!   append -> open commit -> closed commits -> in flight -> written -> durable
//!             (memory)       (memory)          (memory)     (disk)
//! ```
//!
//! # Invariants
//!
//! - Only one commit is written at a time, and each starts at a new block, so a block that holds
//!   records is never rewritten.
//! - A record is assigned a location only in a file that is already prepared, so an appended record
//!   can always be written.
//! - After a failed write or sync, nothing more is written or becomes durable. Records in memory
//!   stay readable. A write that only runs out of space has not failed, and is retried in full.
//! - A segment is sealed only after all of its commits are durable. They are also durable before
//!   the next segment is written, so recovery always finds a prefix of the WAL.
//! - An atomic batch lies within one segment, which may be [oversized], and becomes durable as a whole.
//! - Appends leave a [reserve], so that deletions and compaction can free a full disk.
//!
//! # Why files are zero-filled and recycled
//!
//! Overwriting previously written blocks changes no metadata. Otherwise, every sync must also
//! record the new blocks in the file system's journal. Measured on ext4, this gives 8,000 instead
//! of 5,500 durable 4 KiB writes per second. Zero-filling a first file of 64 MiB would be slow, and
//! is unnecessary for a small store. Files therefore start small, and each is at most twice the
//! size of the previous file and of the live data. A bulk load skips the zeros.
//!
//! # The guarantee of `interval` durability
//!
//! After half of the interval, unsynced data is made durable before anything else is written. If it
//! is still not durable after the full interval, clients must wait. A crash therefore loses only
//! writes acknowledged within one interval before the last acknowledgement, regardless of the load
//! and the speed of the disk.

mod admission;
mod append;
mod claims;
mod commit;
mod disk_full;
mod files;
mod ledger;
mod oversized;
mod pacing;
mod reservations;
mod reserve;
mod schedule;
mod seal;
mod staged;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::time::Duration;

use gridkv_cluster::{Instant, Mutation, Token, Version};

use self::commit::{Commit, InFlight};
pub(super) use self::files::{FileDamage, FileMeta, FileState, OldestSegments};
pub(super) use self::ledger::{LedgerFile, LedgerWriter};
use self::oversized::Oversized;
use self::pacing::Pacing;
use self::reservations::Reserved;
pub(super) use self::reservations::reservation_bytes;
use self::reserve::FileTotals;
pub(super) use self::reserve::capacity;
use self::seal::SealJob;
use super::format::key_list::KeyList;
use super::format::toc::TocBuilder;
use super::format::{DATA_START, Kind, LogLocation, SegmentId};
use crate::backend::{Durability, LogPosition, LogStats};
use crate::disk::{Buffer, Disk, FileId, Op, OpId, SpaceHandle};

/// A commit is closed when another record would take it beyond this size.
const COMMIT_BYTES_MAX: usize = 512 << 10;
/// Size at which a commit is written even if no client is waiting for durability.
const COMMIT_BYTES_LAZY: usize = 128 << 10;
/// Approximate memory limit for closed commits that are waiting to be written.
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// Delay before retrying after the disk was found full.
const DISK_FULL_RETRY: Duration = Duration::from_millis(500);
/// Time after which a commit of any size is written even if no client is waiting.
const LAZY_INTERVAL: Duration = Duration::from_secs(1);
/// Creating a file takes hundreds of durable writes, so a slow disk may need this long.
const CREATE_TIME_MAX: Duration = Duration::from_secs(30);
/// Maximum size of a directory's first file.
const FIRST_FILE_BYTES: usize = 4 << 20;

/// The segment to which records are appended.
struct ActiveSegment {
    file: FileId,
    id: SegmentId,
    /// Size of the file, in bytes.
    bytes: usize,
    /// Offset of the next commit.
    end: usize,
    commit_index: u32,
    toc: TocBuilder,
    keys: KeyList,
    /// Set once records may take the space of the key list.
    forgoes_keys: bool,
    /// The size of the record for which a request has started this segment, and since when the WAL is idle.
    started_for: Option<(usize, Option<Instant>)>,
}

/// The floor in the header being written, and in the last durable header.
#[derive(Default)]
struct HeaderFloor {
    pending: Version,
    durable: Version,
}

/// The progress of atomic batches.
#[derive(Default)]
struct BatchState {
    /// True while a batch is appended. Its space was admitted as a whole.
    is_appending: bool,
    /// True while a batch spans several ticks. No other record is appended, and the open commit waits.
    is_open: bool,
    /// True if some, but not all, commits of the next position are written.
    is_partly_written: bool,
}

/// The purpose of an in-flight operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Commit,
    Toc,
    Create(FileId),
    Header(FileId),
    Free(FileId),
    Delete(FileId),
    CreateLedger(LedgerFile),
    Ledger(LedgerFile),
}

/// The reason why a record was not appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AppendError {
    /// Space will become available later.
    Busy,
    /// An [oversized] segment is being prepared.
    Oversized,
    /// The disk is full.
    Full,
    /// The disk has no space even for writes into existing files.
    Unwritable,
    /// An earlier write or sync has failed.
    Failed,
}

/// The source of a record, which determines its claim on the [reserve]. The weakest comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    Client,
    /// A value from another replica, for which no request is waiting.
    Repair,
    /// A write that adds data in order to work off a backlog.
    Consumer,
    /// What a slot needs in order to serve: a large head, a fetched value, or a tombstone that frees nothing.
    Consensus,
    /// A write that adds no live data, or completes one that was admitted.
    Deletion,
    /// A deletion for which compaction can free nothing: the disk never had space for the reserve.
    Overdraft,
    /// A record copied by compaction so that its old file can be freed.
    Compaction,
    Flush,
}

impl Priority {
    /// Returns true for records that can increase the live data.
    const fn adds_data(self) -> bool {
        matches!(self, Self::Client | Self::Repair | Self::Consumer | Self::Consensus)
    }
}

/// A record to append, with the fields of its table of contents entry.
pub(super) struct Append<'a> {
    pub(super) kind: Kind,
    /// The segment in which a copied tombstone was first written; `None` for the active segment.
    pub(super) origin: Option<SegmentId>,
    pub(super) mutation: &'a Mutation<'a>,
    pub(super) token: Token,
    pub(super) fingerprint: u32,
    pub(super) priority: Priority,
}

/// The state of a WAL as determined by recovery.
#[derive(Default)]
pub(super) struct RecoveredWal {
    pub(super) ledger: LedgerWriter,
    pub(super) files: Vec<Option<FileMeta>>,
    /// The highest segment number in any file header.
    pub(super) segment_max: SegmentId,
    pub(super) version_max: Version,
    pub(super) floor: Version,
}

impl RecoveredWal {
    fn next_file_bytes(&self) -> usize {
        let whole = self.files.iter().flatten().filter(|file| !file.damage.is_truncated);
        whole.map(|file| file.bytes as usize * 2).max().unwrap_or(FIRST_FILE_BYTES)
    }

    fn free_files(&self) -> Vec<FileId> {
        let numbered = (0..).map(FileId).zip(&self.files);
        let is_free = |file: &Option<FileMeta>| file.is_some_and(|it| it.state == FileState::Free);
        numbered.filter(|(_, file)| is_free(file)).map(|(number, _)| number).collect()
    }
}

/// The write-ahead log of one shard.
pub(super) struct Wal<D> {
    pub(super) disk: D,
    pub(super) segment_bytes: usize,
    durability: Durability,
    /// Indexed by file number.
    pub(super) files: Vec<Option<FileMeta>>,
    pub(super) ledger: LedgerWriter,
    /// The operations in flight, with their start times.
    operations: BTreeMap<OpId, (Purpose, Instant)>,
    active: Option<ActiveSegment>,
    /// The file that is prepared for the next segment.
    spare: Option<FileId>,
    /// Files that can be recycled.
    free: Vec<FileId>,
    /// Files to free, as soon as the ledger does not list them and their headers can be written.
    pub(super) pending_free: Vec<FileId>,
    /// True while a file is being created or its segment header is being written.
    is_preparing: bool,
    /// Size of a record that did not fit and needs the next segment.
    waiting_record_bytes: Option<usize>,
    oversized: Oversized,
    reserved: Reserved,
    /// Size of the next new file.
    next_file_bytes: usize,
    pub(super) next_segment: SegmentId,
    /// The commit to which records are appended.
    open_commit: Option<Commit>,
    /// Closed commits that are waiting to be written, oldest first.
    queue: VecDeque<Commit>,
    queue_bytes: usize,
    in_flight: Option<InFlight>,
    pacing: Pacing,
    /// Segments that are being sealed, oldest first.
    sealing: VecDeque<SealJob>,
    /// Position of the last commit that was opened.
    position: LogPosition,
    written: LogPosition,
    durable: LogPosition,
    /// End of the durable part of the WAL.
    durable_end: LogLocation,
    written_end: LogLocation,
    /// Files with writes that need a sync.
    unsynced: Vec<FileId>,
    /// Position up to which the WAL should become durable as soon as possible.
    sync_target: LogPosition,
    /// Time since which written data has been waiting to become durable.
    unsynced_since: Option<Instant>,
    pub(super) version_max: Version,
    pub(super) floor: Version,
    /// Id of the hash key used to compute tokens.
    pub(super) token_key_id: u64,
    /// End of the WAL before this run. Cleared once a header records it durably.
    pub(super) prior_end: Option<LogLocation>,
    header_floor: HeaderFloor,
    batch: BatchState,
    /// Set while no file can be created: the time of the next attempt.
    pub(super) full_until: Option<Instant>,
    totals: FileTotals,
    /// True if the run must start a new segment even without the reserve.
    pub(super) cannot_resume: bool,
    /// For a replica, the number of its slots that have no head yet.
    pub(super) missing_head_count: Option<u64>,
    /// The writable bytes that the running compaction will add when it completes.
    pub(super) expected_bytes: u64,
    /// The strongest request that has found no space in the reserve, with its size.
    pub(super) starved: Option<(Priority, usize)>,
    /// Position of the last record that is not a copy by compaction.
    requested: LogPosition,
    /// While this node is releasing space: when to retry creating a file, and when the first
    /// attempt failed.
    create_retry_at: Option<Instant>,
    space_wait_started_at: Option<Instant>,
    /// Time at which to retry after a write ran out of space.
    blocked_until: Option<Instant>,
    /// True if the disk is too low on space for writes into existing files.
    is_low_on_space: bool,
    space: SpaceHandle,
    /// True if compaction is about to free files.
    expects_space: bool,
    /// Bytes that clients may append until compaction catches up; `None` if it is not lagging.
    credit_bytes: Option<u64>,
    has_failed: bool,
    /// True once the WAL is closed to appends.
    is_closed: bool,
    now: Instant,
    /// Counts of records, commits and syncs. The store supplies the other statistics.
    pub(super) counters: LogStats,
    /// Total size of the records appended by clients.
    pub(super) client_bytes: u64,
    buffer_pool: Vec<Buffer>,
    /// The file that was last marked as free.
    last_freed: Option<FileId>,
    /// Time of the last removal of a free file.
    deleted_at: Instant,
    /// True if the store is nearly idle.
    is_idle: bool,
    /// True while removed files may still occupy space.
    has_unreleased_space: bool,
}

impl<D: Disk> Wal<D> {
    /// Creates a WAL from the files found by recovery. It has no active segment yet.
    pub(super) fn new(
        disk: D,
        segment_bytes: usize,
        durability: Durability,
        recovered: RecoveredWal,
        token_key_id: u64,
    ) -> Self {
        Self {
            disk,
            segment_bytes,
            durability,
            free: recovered.free_files(),
            next_file_bytes: recovered.next_file_bytes().min(segment_bytes),
            files: recovered.files,
            ledger: recovered.ledger,
            operations: BTreeMap::new(),
            active: None,
            spare: None,
            pending_free: Vec::new(),
            is_preparing: false,
            waiting_record_bytes: None,
            oversized: Oversized::default(),
            reserved: Reserved::default(),
            next_segment: SegmentId(recovered.segment_max.0 + 1),
            open_commit: None,
            queue: VecDeque::new(),
            queue_bytes: 0,
            in_flight: None,
            pacing: Pacing::default(),
            sealing: VecDeque::new(),
            position: LogPosition(0),
            written: LogPosition(0),
            durable: LogPosition(0),
            durable_end: LogLocation::default(),
            written_end: LogLocation::default(),
            unsynced: Vec::new(),
            sync_target: LogPosition(0),
            unsynced_since: None,
            version_max: recovered.version_max,
            floor: recovered.floor,
            token_key_id,
            prior_end: None,
            header_floor: HeaderFloor::default(),
            batch: BatchState::default(),
            full_until: None,
            totals: FileTotals::default(),
            cannot_resume: false,
            missing_head_count: None,
            expected_bytes: 0,
            starved: None,
            requested: LogPosition(0),
            create_retry_at: None,
            space_wait_started_at: None,
            blocked_until: None,
            is_low_on_space: false,
            space: SpaceHandle::default(),
            expects_space: false,
            credit_bytes: None,
            has_failed: false,
            is_closed: false,
            now: Instant::ZERO,
            counters: LogStats::default(),
            client_bytes: 0,
            buffer_pool: Vec::new(),
            last_freed: None,
            deleted_at: Instant::ZERO,
            is_idle: false,
            has_unreleased_space: false,
        }
    }

    pub(super) fn appended(&self) -> LogPosition {
        self.position
    }

    pub(super) fn durable(&self) -> LogPosition {
        self.durable
    }

    pub(super) fn durable_end(&self) -> LogLocation {
        self.durable_end
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Returns true if the disk has no space for more values.
    pub(super) fn is_full(&self) -> bool {
        self.cannot_create_file() || self.is_blocked() || self.is_low_on_space
    }

    fn cannot_create_file(&self) -> bool {
        self.full_until.is_some()
    }

    pub(super) fn file(&self, file: FileId) -> &FileMeta {
        self.files[file.0 as usize].as_ref().expect("a location refers to an existing file")
    }

    pub(super) fn file_mut(&mut self, file: FileId) -> &mut FileMeta {
        self.files[file.0 as usize].as_mut().expect("a location refers to an existing file")
    }

    pub(super) fn numbered_files(&self) -> impl Iterator<Item = (FileId, &FileMeta)> {
        (0..).zip(&self.files).filter_map(|(number, file)| Some((FileId(number), file.as_ref()?)))
    }

    /// Rolls over to the next segment to make space for a record of `bytes` bytes.
    fn roll(&mut self, priority: Priority, bytes: usize) -> Result<(), AppendError> {
        if self.reserved.total.bytes() > 0 {
            self.reserved.is_awaited = true;
            return Err(AppendError::Busy);
        }
        let Some(spare) = self.spare.filter(|_| self.may_roll(bytes, priority)) else {
            return Err(self.reject(bytes, priority));
        };
        self.spare = None;
        self.waiting_record_bytes = None;
        self.close_commit();
        if let Some(previous) = self.active.take() {
            self.start_sealing(previous);
        }
        self.activate(spare);
        Ok(())
    }

    /// Makes a prepared file the active segment.
    fn activate(&mut self, file: FileId) {
        assert!(self.active.is_none() && self.open_commit.is_none(), "only one segment is active");
        self.oversized.claims.on_reassigned(file);
        let FileMeta { id, bytes, .. } = *self.file(file);
        *self.file_mut(file) = FileMeta::new(FileState::Active, id, bytes);
        self.file_mut(file).data_end = DATA_START as u32;
        self.active = Some(self.rebuild_segment(file, TocBuilder::new(bytes as usize)));
        self.update_totals();
    }

    /// Returns the end of a file's written commits, whether or not they are durable.
    pub(super) fn written_end(&self, file: FileId) -> usize {
        let first = self.closed_commits().find(|commit| commit.file == file);
        first.map_or_else(|| self.file(file).data_end as usize, |commit| commit.offset)
    }

    /// Rolls over even if the active segment has space, so that it no longer changes.
    pub(super) fn force_roll(&mut self, priority: Priority) -> Result<(), AppendError> {
        if self.has_failed {
            return Err(AppendError::Failed);
        }
        match &self.active {
            _ if self.batch.is_open => Err(AppendError::Busy),
            Some(active) if active.toc.count() == 0 => Ok(()),
            _ => self.roll(priority, 0),
        }
    }

    /// Closes the WAL to appends and starts sealing the last segment, unless recovery must truncate it.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
        if self.batch.is_open {
            return;
        }
        self.close_commit();
        if let Some(active) = self.active.take() {
            if active.toc.count() == 0 {
                self.file_mut(active.file).state = FileState::Spare;
            } else {
                self.start_sealing(active);
            }
        }
    }

    /// Makes all appended records durable with the next write.
    pub(super) fn request_commit(&mut self) {
        self.sync_target = self.position;
    }

    /// Starts the disk operations that are due.
    pub(super) fn tick(&mut self, now: Instant) {
        self.now = now;
        self.reserved.is_awaited &= self.reserved.total.bytes() > 0;
        if self.has_failed {
            return;
        }
        self.expire_admitted();
        self.recheck_space();
        if self.is_backing_off() {
            return self.release_surplus();
        }
        self.expire_claims();
        self.prepare_files();
        self.release_surplus();
        self.write_toc();
        self.write_ledger();
        self.free_unlisted();
        if self.in_flight.is_some() {
            return;
        }
        if self.needs_sync_first() {
            return self.sync();
        }
        if self.should_commit() {
            if self.queue.is_empty() {
                self.close_commit();
            }
            if self.list_next_commit()
                && let Some(commit) = self.queue.pop_front()
            {
                return self.write_commit(commit);
            }
        }
        if self.should_sync() {
            self.sync();
        }
    }

    fn submit(&mut self, purpose: Purpose, op: Op) {
        let id = self.disk.submit(op);
        self.operations.insert(id, (purpose, self.now));
    }

    /// Handles a disk completion. Returns false if the operation does not belong to the WAL.
    pub(super) fn complete(
        &mut self,
        id: OpId,
        result: &io::Result<()>,
        buffer: Option<Buffer>,
    ) -> bool {
        let Some((purpose, _)) = self.operations.remove(&id) else { return false };
        match purpose {
            Purpose::Commit => self.complete_commit(result),
            Purpose::Toc => self.complete_toc(result, buffer),
            Purpose::Create(file) => self.complete_create(file, result),
            Purpose::Header(file) => self.complete_header(file, result),
            Purpose::Free(file) => self.complete_free(file, result),
            Purpose::CreateLedger(file) => self.complete_ledger_creation(file, result),
            Purpose::Ledger(file) => self.complete_ledger(file, result),
            Purpose::Delete(file) => {
                self.ledger.on_deleted(file);
                self.has_unreleased_space = true;
                if let Err(error) = result {
                    // Do not reuse the file number, because a snapshot may also link to the file.
                    tracing::warn!(file = self.disk.name(file), %error, "cannot remove a WAL file");
                } else if file.is_log() {
                    self.files[file.0 as usize] = None;
                }
            }
        }
        true
    }

    /// Stops all writes. After a failed write or sync, the state of the kernel's pages is unknown,
    /// and a second sync would not reveal it.
    fn fail(&mut self, error: &io::Error) {
        self.has_failed = true;
        let file_name = self.active.as_ref().map(|active| self.disk.name(active.file));
        tracing::error!(
            file = file_name.unwrap_or_default(),
            %error,
            "a write to the write-ahead log failed; the shard is now read-only"
        );
    }

    /// See [`Log::waiting_since`](crate::Log::waiting_since).
    pub(super) fn waiting_since(&self) -> Option<Instant> {
        let since = |&(purpose, started_at): &(Purpose, Instant)| match purpose {
            Purpose::Create(_) => self.waiting_record_bytes.map(|_| started_at + CREATE_TIME_MAX),
            Purpose::Delete(_) => None,
            _ => Some(started_at),
        };
        self.operations.values().filter_map(since).min()
    }

    /// Returns true while a WAL operation is in flight.
    pub(super) fn is_busy(&self) -> bool {
        !self.operations.is_empty()
    }

    /// Returns true if the WAL has nothing left to do: it has failed, or no operation is in flight
    /// and either all records are durable and all closed segments sealed, or writes are blocked.
    pub(super) fn is_quiescent(&self) -> bool {
        let is_written = self.durable == self.position && self.sealing.is_empty();
        self.has_failed || ((is_written || self.is_blocked()) && !self.is_busy())
    }

    pub(super) fn has_active(&self) -> bool {
        self.active.is_some()
    }

    /// Returns the time of the current event loop iteration.
    pub(super) fn now(&self) -> Instant {
        self.now
    }

    pub(super) fn set_now(&mut self, now: Instant) {
        self.now = now;
    }
}
