//! Compaction: copies the live records of a mostly dead segment to the end of the WAL, and frees
//! its file.
//!
//! ```text
//!   pick -> read a chunk -> append its live records -> ... -> emptied -> copies durable -> free
//! ```
//!
//! # Why freeing waits for durability
//!
//! A record counts as dead as soon as a newer one is appended. Until the newer record is durable, a
//! crash may lose it, and the older record is then the last acknowledged state.
//!
//! # Limits
//!
//! - Space: dead data may reach 20% of the live data, or 60% under heavy writes, because a segment
//!   that waits longer has fewer live records to copy. Under heavy writes, a small store may also
//!   keep a few seconds of them, up to one segment. It would otherwise copy all of its live data
//!   whenever a file fills up.
//! - Disk time: after each chunk, compaction pauses for as long as the read took, and longer while
//!   clients are active, because their requests would queue behind it. It does not pause if space
//!   is short.
//! - CPU time: it processes a bounded number of records per event loop iteration.
//! - Client writes have priority: compaction appends nothing while commits are queued. However,
//!   once dead data exceeds 120% of the live data, clients may write only less than compaction has
//!   processed, so space stays bounded under any load.

mod copy;
mod probe;
mod salvage;
mod shortage;

use std::io;
use std::task::Poll;
use std::time::Duration;

use gridkv_cluster::Instant;

use self::probe::Probe;
use self::salvage::Retry;
use super::FileStorage;
use super::format::{
    COMMIT_HEADER_BYTES, CommitHeader, DATA_START, SegmentId, peek_record, read_record, size_u32,
};
use super::log::{FileMeta, FileState, OldestSegments};
use crate::backend::{LogPosition, Revocable};
use crate::disk::{BLOCK_BYTES, Buffer, Disk, FileId, Op, OpId};

/// Bytes per read, unless a single commit is longer.
const CHUNK_BYTES: usize = 128 << 10;
/// A larger buffer is not kept for the next chunk.
const BUFFER_BYTES_MAX: usize = 4 << 20;
/// Records examined per event loop iteration.
const RECORDS_PER_TICK: usize = 64;
/// Interval between searches for a segment to compact.
const PICK_INTERVAL: Duration = Duration::from_millis(10);
/// Dead bytes, as a percentage of live bytes, above which compaction starts under light write load.
const DEAD_PERCENT_LIGHT: u64 = 20;
/// The threshold under heavy write load.
const DEAD_PERCENT_HEAVY: u64 = 60;
/// Under heavy write load, as many dead bytes are tolerated as this many intervals write.
const SLACK_INTERVALS: u64 = 8;
/// The threshold above which compaction does not pause.
const DEAD_PERCENT_URGENT: u64 = 80;
/// The threshold above which client writes are throttled.
const DEAD_PERCENT_MAX: u64 = 120;
/// Dead segments tolerated on top of the last two thresholds, so that small stores stay below them.
const SLACK_SEGMENTS_URGENT: u64 = 2;
const SLACK_SEGMENTS_MAX: u64 = 8;
/// Minimum share of a file that compacting it must reclaim, unless the disk is full.
const GAIN_PERCENT_MIN: u64 = 5;
/// Sampling interval for client reads and writes.
const LOAD_INTERVAL: Duration = Duration::from_millis(500);
/// The write load counts as heavy if it would fill a segment within this many intervals.
const LIGHT_INTERVALS_PER_SEGMENT: u64 = 64;
/// Minimum compaction read rate of all shards of a node together, in bytes per second. On a 1.1
/// GB/s disk, background I/O at this rate left a server's p99 latency unchanged. At 125 MB/s the
/// p99 was 4 times higher, and at 245 MB/s 50 times higher.
const READ_RATE_MIN: u64 = 64 << 20;
/// Minimum bytes read per byte written by clients. At [`DEAD_PERCENT_HEAVY`], freeing one byte
/// requires reading 2.7.
const READ_WRITE_RATIO: u64 = 4;
/// Below this many reads and writes per interval, the store counts as idle and disk contention
/// affects no client.
const IDLE_REQUESTS_PER_INTERVAL: u64 = 50;
/// Upper bound on the pause that a slow read causes.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Records whose index entries are prefetched together.
const PREFETCH_COUNT: usize = 16;
/// Bytes that clients may write before they are throttled.
const CREDIT_BYTES: u64 = 1 << 20;
/// What they may write afterwards, as a percentage of the bytes that compaction has processed. The rest
/// covers its copies and the padding of commits.
const CREDIT_PERCENT: usize = 75;

/// The state of a store's compaction.
#[derive(Default)]
pub(super) struct Compaction {
    job: Option<Job>,
    pause_until: Option<Instant>,
    /// Time of the next search for a segment to compact.
    next_pick_at: Instant,
    /// True if that search must not wait for another event, because it may free a damaged file.
    is_pick_awaited: bool,
    /// True after the WAL rejected a record. The WAL signals when it has space again.
    is_stalled: bool,
    /// End of the current sampling interval.
    interval_end: Instant,
    /// Client bytes written and requests served, as of the start of the interval.
    written_bytes: u64,
    request_count: u64,
    /// Client bytes written during the previous interval, and whether the store was idle then.
    last_interval_bytes: u64,
    was_idle: bool,
    /// True if a segment can be compacted as soon as the write load is light.
    awaits_light_load: bool,
    /// Buffer of the previous chunk, reused for the next.
    buffer: Buffer,
    /// Files without live records. Each is freed once the WAL is durable up to its position.
    emptied: Vec<(FileId, LogPosition)>,
    /// Files whose records did not fit. They are skipped until another file has been emptied.
    abandoned: Vec<FileId>,
    /// The client bytes at the last search, and the segment from which on there are only copies.
    copies_since: Option<(u64, SegmentId)>,
    retry: Retry,
}

/// The progress of compacting one segment.
struct Job {
    file: FileId,
    segment: SegmentId,
    /// The oldest other segment. A tombstone whose origin is not newer than this shadows no record.
    oldest_other: SegmentId,
    /// Offset of the next commit to read.
    offset: usize,
    /// True if space is short, so that compaction does not pause.
    is_urgent: bool,
    /// True if some bytes were unreadable, which may have held a needed record.
    has_skipped: bool,
    /// True if it only finds out whether the file is readable, and copies nothing.
    is_dry_run: bool,
    /// Where copying continues after a dry run that has interrupted it.
    resume_offset: Option<usize>,
    /// True if a dry run has found the file readable.
    is_verified: bool,
    /// When the dead data was last measured.
    measured_at: Instant,
    /// Length of the chunk that was last requested, in bytes.
    chunk_bytes: usize,
    /// Present while a chunk that has failed is read block by block.
    probe: Option<Probe>,
    stage: Stage,
}

#[derive(Clone, Copy)]
struct Candidate {
    /// Bytes that must be copied.
    retained: u64,
    /// Bytes reclaimed by compacting the file.
    gain: u64,
    file: FileId,
    segment: SegmentId,
}

enum Stage {
    NeedsRead,
    Reading {
        id: OpId,
        started_at: Instant,
    },
    /// `at` is the offset of the chunk's next record, and `end` the end of that record's commit.
    Copying {
        bytes: Buffer,
        at: usize,
        end: usize,
    },
    /// All live records have been copied.
    Done,
    /// The WAL has no space for the remaining records.
    Abandoned,
}

impl Compaction {
    pub(super) fn owns_op(&self, op: OpId) -> bool {
        matches!(&self.job, Some(Job { stage: Stage::Reading { id, .. }, .. }) if *id == op)
    }

    pub(super) fn buffer_bytes(&self) -> u64 {
        let chunk = match &self.job {
            Some(Job { stage: Stage::Copying { bytes, .. }, .. }) => bytes.capacity(),
            _ => 0,
        };
        (chunk + self.buffer.capacity()) as u64
    }

    pub(super) fn is_reading(&self) -> bool {
        matches!(&self.job, Some(Job { stage: Stage::Reading { .. }, .. }))
    }
}

enum CopyOutcome {
    Done,
    /// The WAL temporarily accepts no records.
    Retry,
    /// The WAL has no space for this file's records and no other file to continue in.
    NoSpace,
}

impl<D: Disk> FileStorage<D> {
    /// Returns the deadline of the next compaction step, if no other event occurs first.
    pub(super) fn compaction_due_at(&self) -> Option<Instant> {
        if self.is_compaction_suspended() {
            return None;
        }
        let compaction = &self.compaction;
        let Some(job) = &compaction.job else {
            if compaction.is_pick_awaited {
                return Some(compaction.next_pick_at);
            }
            let is_due = compaction.awaits_light_load && !self.awaits_borrowed_space();
            let due_at = is_due.then(|| compaction.interval_end.max(compaction.next_pick_at));
            return due_at.into_iter().chain(compaction.retry.due_at).min();
        };
        let is_runnable = matches!(job.stage, Stage::NeedsRead | Stage::Copying { .. });
        let is_stalled = compaction.is_stalled || self.log.has_backlog() || self.is_unsealed(job);
        let can_continue = is_runnable && !is_stalled;
        can_continue.then(|| self.pause_until(job).unwrap_or_else(|| self.log.now()))
    }

    fn is_compaction_suspended(&self) -> bool {
        self.log.has_failed() || self.revocable == Some(Revocable::ALL)
    }

    /// Returns true if the next job needs the space that the last one has borrowed.
    fn awaits_borrowed_space(&self) -> bool {
        self.log.is_short() && (self.can_free() || self.log.is_freeing())
    }

    /// Performs a bounded amount of compaction work. Profiles identify it by its name.
    #[inline(never)]
    pub(super) fn compact(&mut self) {
        if self.is_compaction_suspended() {
            return;
        }
        self.free_emptied();
        self.log.set_idle(self.is_idle());
        self.compaction.is_stalled = false;
        while let Some(mut job) = self.compaction.job.take().or_else(|| self.next_job()) {
            let continues = self.step_compaction(&mut job);
            match job.stage {
                Stage::Done if job.is_dry_run => self.finish_dry_run(job),
                Stage::Done => self.mark_emptied(&job),
                Stage::Abandoned => self.compaction.abandoned.push(job.file),
                _ => self.compaction.job = Some(job),
            }
            if !continues {
                break;
            }
        }
        let can_free = self.can_free_now();
        let expects_space = self.compaction.job.is_some() || can_free || self.log.is_freeing();
        self.log.set_expects_space(expects_space);
        self.log.expected_bytes = self.expected_bytes();
        self.log.publish_surplus(can_free || self.checkpointer.disk_bytes() > 0);
    }

    pub(in crate::file) fn can_free(&self) -> bool {
        self.compaction.emptied.iter().any(|(file, _)| self.log.may_free(*file))
    }

    /// Like [`Self::can_free`], unless a snapshot has pinned the files. It may itself be waiting for space,
    /// or for the reservation of a write that waits for space here.
    pub(in crate::file) fn can_free_now(&self) -> bool {
        self.can_free() && self.pin_count == 0
    }

    /// Returns the end of the current pause, or `None` if space is short.
    fn pause_until(&self, job: &Job) -> Option<Instant> {
        if job.is_urgent || self.log.is_full() { None } else { self.compaction.pause_until }
    }

    /// Returns true if another step may follow in this event loop iteration.
    fn step_compaction(&mut self, job: &mut Job) -> bool {
        // Clients can fill many segments during one job, so it may become urgent, or have to throttle them.
        if self.log.now() >= job.measured_at + PICK_INTERVAL {
            job.measured_at = self.log.now();
            job.is_urgent |= self.pick_segment().is_some_and(|next| next.is_urgent);
        }
        match job.stage {
            _ if self.is_unsealed(job) => {
                self.close_segment(job);
                false
            }
            Stage::NeedsRead => {
                let is_paused = self.pause_until(job).is_some_and(|until| self.log.now() < until);
                if is_paused || (self.log.has_backlog() && !job.is_urgent) {
                    return false;
                }
                self.protect_reserve(job);
                self.read_chunk(job, CHUNK_BYTES);
                matches!(job.stage, Stage::Done)
            }
            Stage::Copying { .. } => {
                (job.is_urgent || !self.log.has_backlog()) && self.copy_records(job)
            }
            Stage::Reading { .. } => false,
            Stage::Done | Stage::Abandoned => true,
        }
    }

    fn mark_emptied(&mut self, job: &Job) {
        if !job.has_skipped && self.log.file(job.file).live_bytes != 0 {
            self.release_deltas(job.file);
        }
        let file = self.log.file_mut(job.file);
        file.damage.is_salvaged = file.state == FileState::Damaged;
        if file.damage.is_salvaged && file.live_bytes != 0 {
            self.scrub.request_check(job.file, job.segment);
        }
        if job.has_skipped || file.live_bytes != 0 {
            file.damage.is_readable = Some(false);
            if file.damage.has_bad_blocks {
                self.start_retry_timer();
            }
            return;
        }
        file.state = FileState::Emptied;
        self.compaction.emptied.push((job.file, self.log.appended()));
        self.compaction.abandoned.clear();
        if self.log.is_short() {
            self.free_emptied();
        }
    }

    fn free_emptied(&mut self) {
        if self.pin_count > 0 || self.compaction.emptied.is_empty() {
            return;
        }
        let durable = self.stable();
        let emptied = std::mem::take(&mut self.compaction.emptied);
        for (file, position) in emptied {
            if self.log.file(file).damage.is_salvaged && !self.log.may_free(file) {
                self.log.request_header();
            }
            let is_idle = self.log.file(file).reader_count == 0 && self.log.may_free(file);
            if position <= durable && is_idle {
                self.log.file_mut(file).tombstone_bytes = 0;
                self.log.free(file);
            } else {
                self.compaction.emptied.push((file, position));
            }
        }
        if self.compaction.emptied.iter().any(|(_, position)| *position > durable) {
            self.log.request_commit();
        }
    }

    /// Searches for a segment to compact, unless a search within [`PICK_INTERVAL`] found none.
    fn next_job(&mut self) -> Option<Job> {
        self.retry_failed_reads();
        let is_early = self.log.now() < self.compaction.next_pick_at;
        self.compaction.is_pick_awaited = is_early && self.damaged_count > 0;
        if is_early || self.awaits_borrowed_space() {
            return None;
        }
        if !self.log.is_short() && !self.log.refuses_oversized() {
            self.compaction.abandoned.clear();
        }
        if self.compaction.copies_since.is_none_or(|it| it.0 != self.log.client_bytes) {
            self.compaction.copies_since = Some((self.log.client_bytes, self.log.next_segment));
        }
        let selected = self
            .pick_for_space()
            .or_else(|| self.pick_segment())
            .or_else(|| self.pick_for_damage());
        if selected.is_none() {
            // Only a running job gives clients credit, so they would wait forever.
            self.log.set_credit(None);
            self.compaction.next_pick_at = self.log.now() + PICK_INTERVAL;
        }
        selected
    }

    /// Makes the next search for a file happen immediately.
    pub(super) fn trigger_compaction(&mut self) {
        self.compaction.next_pick_at = Instant::ZERO;
    }

    /// Chooses the file with the most dead data, if the amount justifies compaction. Also throttles
    /// client writes while compaction lags.
    fn pick_segment(&mut self) -> Option<Job> {
        let segment_bytes = self.log.segment_bytes as u64;
        let oldest_segments = self.log.oldest_segments();
        let (mut retained_sum, mut dead_bytes) = (0, 0);
        let mut best: Option<Candidate> = None;
        let mut oldest: Option<Candidate> = None;
        let mut tombstone_bytes = 0;
        for (number, file) in self.log.numbered_files().filter(|(_, file)| file.has_records()) {
            let retained = retained_bytes(number, file, &oldest_segments);
            retained_sum += retained;
            tombstone_bytes += retained - file.compacted_bytes();
            // An oversized segment would otherwise keep its dead data until more is written.
            let is_complete = file.state == FileState::Sealed
                || (file.state == FileState::Active
                    && !self.log.is_batch_open()
                    && u64::from(file.data_end) > segment_bytes);
            if !is_complete || !self.can_copy(number, retained) {
                continue;
            }
            let gain = gain(file, retained, !self.log.awaits_admitted());
            dead_bytes += gain;
            let candidate = Candidate { retained, gain, file: number, segment: file.id };
            if best.is_none_or(|best| gain > best.gain) {
                best = Some(candidate);
            }
            if oldest.is_none_or(|oldest| file.id < oldest.segment) {
                oldest = Some(candidate);
            }
        }
        let is_load_light = self.is_load_light();
        self.compaction.awaits_light_load =
            !is_load_light && dead_bytes * 100 > retained_sum * DEAD_PERCENT_LIGHT;
        let is_over_limit = dead_bytes > self.tolerated_dead_bytes(retained_sum);
        // If compaction falls behind, clients must write less than it processes.
        let is_lagging =
            dead_bytes > retained_sum * DEAD_PERCENT_MAX / 100 + SLACK_SEGMENTS_MAX * segment_bytes;
        self.log.set_credit(is_lagging.then_some(CREDIT_BYTES));
        // If many tombstones are retained only because older files exist, compact the oldest file
        // regardless of its dead data. This does not help if an even older file is corrupt, because
        // that file and the tombstones are kept.
        let is_oldest =
            oldest.is_some_and(|it| it.segment < oldest_segments.oldest_except(it.file));
        let pins_tombstones = is_oldest && tombstone_bytes * 8 > retained_sum + segment_bytes;
        let candidate = if pins_tombstones { oldest? } else { best? };
        let gain_min = u64::from(self.log.file(candidate.file).bytes) * GAIN_PERCENT_MIN / 100;
        let is_worthwhile = pins_tombstones || (is_over_limit && candidate.gain >= gain_min);
        let is_urgent = dead_bytes
            > retained_sum * DEAD_PERCENT_URGENT / 100 + SLACK_SEGMENTS_URGENT * segment_bytes;
        (is_worthwhile && self.returns_space(&candidate))
            .then(|| Job { is_urgent, ..self.new_job(candidate) })
    }

    fn new_job(&self, Candidate { retained, file, segment, .. }: Candidate) -> Job {
        let FileMeta { state, live_bytes, damage, .. } = *self.log.file(file);
        let is_closed = matches!(state, FileState::Sealed | FileState::Damaged);
        let is_empty = retained == 0 && live_bytes == 0 && is_closed;
        let stage = if is_empty { Stage::Done } else { Stage::NeedsRead };
        let oldest_other = self.log.oldest_segments().oldest_except(file);
        Job {
            file,
            segment,
            oldest_other,
            offset: DATA_START,
            is_urgent: true,
            has_skipped: false,
            is_dry_run: false,
            resume_offset: None,
            is_verified: damage.is_readable == Some(true),
            measured_at: self.log.now(),
            chunk_bytes: 0,
            probe: None,
            stage,
        }
    }

    /// Returns the client bytes written in the previous or the current interval, whichever is
    /// larger. Starts a new interval if the current one has ended.
    fn recent_written_bytes(&mut self) -> u64 {
        let now = self.log.now();
        let written = self.log.client_bytes;
        assert!(written >= self.compaction.written_bytes, "the written byte count never decreases");
        let delta = written - self.compaction.written_bytes;
        if now >= self.compaction.interval_end {
            self.compaction.was_idle = self.recent_requests() < IDLE_REQUESTS_PER_INTERVAL;
            self.compaction.request_count = self.request_count();
            self.compaction.last_interval_bytes = delta;
            self.compaction.written_bytes = written;
            self.compaction.interval_end = now + LOAD_INTERVAL;
        }
        self.compaction.last_interval_bytes.max(delta)
    }

    fn tolerated_dead_bytes(&mut self, live_bytes: u64) -> u64 {
        if self.is_load_light() {
            return live_bytes * DEAD_PERCENT_LIGHT / 100;
        }
        let slack =
            (self.recent_written_bytes() * SLACK_INTERVALS).min(self.log.segment_bytes as u64);
        slack.max(live_bytes * DEAD_PERCENT_HEAVY / 100)
    }

    fn is_load_light(&mut self) -> bool {
        self.recent_written_bytes() < self.log.segment_bytes as u64 / LIGHT_INTERVALS_PER_SEGMENT
    }

    /// Returns true if both the previous and the current interval had few reads and writes.
    fn is_idle(&self) -> bool {
        self.compaction.was_idle && self.recent_requests() < IDLE_REQUESTS_PER_INTERVAL
    }

    /// Returns the number of client reads and writes in the current interval.
    fn recent_requests(&self) -> u64 {
        // The count drops when the statistics are reset.
        self.request_count().abs_diff(self.compaction.request_count)
    }

    fn request_count(&self) -> u64 {
        self.counters.hit_count + self.counters.miss_count + self.log.counters.record_count
    }

    fn read_chunk(&mut self, job: &mut Job, bytes: usize) {
        let remaining = (self.log.file(job.file).data_end as usize).saturating_sub(job.offset);
        if remaining == 0 {
            job.stage = Stage::Done;
            return;
        }
        let mut buffer = std::mem::take(&mut self.compaction.buffer);
        job.chunk_bytes = bytes.min(remaining);
        buffer.resize(job.chunk_bytes, 0);
        self.read_for_job(job, job.offset, buffer);
    }

    fn read_for_job(&mut self, job: &mut Job, offset: usize, buffer: Buffer) {
        let id = self.log.disk.submit(Op::Read { file: job.file, offset: offset as u64, buffer });
        job.stage = Stage::Reading { id, started_at: self.log.now() };
    }

    pub(super) fn complete_compaction(&mut self, result: &io::Result<()>, buffer: Option<Buffer>) {
        let mut job = self.compaction.job.take().expect("a compaction read is in flight");
        let Stage::Reading { started_at, .. } = job.stage else {
            unreachable!("a compaction read is in flight");
        };
        let elapsed = self.log.now().saturating_since(started_at).min(PAUSE_MAX);
        let mut pause_until = self.log.now() + elapsed;
        if let Some(buffer) = buffer.as_ref()
            && !self.is_idle()
        {
            pause_until = pause_until.max(started_at + self.background_io_time(buffer.len()));
        }
        self.compaction.pause_until = Some(pause_until);
        let Poll::Ready(chunk) = self.collect_chunk(&mut job, buffer.filter(|_| result.is_ok()))
        else {
            self.compaction.job = Some(job);
            return;
        };
        let Some(bytes) = chunk else {
            let reason = format!("it cannot be read: {result:?}");
            // The first error is followed by a probe, and the second by a later retry.
            self.schedule_retry(job.file);
            let file = self.log.file_mut(job.file);
            file.damage.is_salvaged = file.state == FileState::Damaged;
            return self.quarantine(job.file, job.offset, &reason);
        };
        let remaining = self.log.file(job.file).data_end as usize - job.offset;
        match CommitHeader::read(job.segment, &bytes).filter(|it| it.padded_len() <= remaining) {
            None => self.skip_commit_header(&mut job, bytes),
            Some(header) if header.padded_len() > bytes.len() => {
                self.read_chunk(&mut job, header.padded_len());
            }
            Some(header) => {
                let end = header.bytes as usize;
                job.stage = Stage::Copying { bytes, at: COMMIT_HEADER_BYTES, end };
            }
        }
        self.compaction.job = Some(job);
    }

    /// Returns the time over which to spread a read or a write, to leave disk bandwidth for clients.
    pub(super) fn background_io_time(&mut self, bytes: usize) -> Duration {
        let per_second = self.recent_written_bytes() * (1_000 / LOAD_INTERVAL.as_millis() as u64);
        let share = READ_RATE_MIN / u64::from(self.range.shard_count());
        let rate = share.max(per_second * READ_WRITE_RATIO);
        Duration::from_nanos(bytes as u64 * 1_000_000_000 / rate)
    }

    /// Copies the live records of the chunk. Returns true if another step may follow in this event
    /// loop iteration.
    fn copy_records(&mut self, job: &mut Job) -> bool {
        let stage = std::mem::replace(&mut job.stage, Stage::NeedsRead);
        let Stage::Copying { bytes, mut at, mut end } = stage else {
            unreachable!("compaction has a chunk");
        };
        // `at` and `end` are relative to the chunk, which starts at `job.offset` in the file.
        let mut prefetched_end = at;
        for _ in 0..RECORDS_PER_TICK {
            if at >= end {
                let next = end.next_multiple_of(BLOCK_BYTES);
                let rest = bytes.get(next..).unwrap_or_default();
                let header = CommitHeader::read(job.segment, rest);
                let Some(header) = header.filter(|header| header.padded_len() <= rest.len()) else {
                    // Read the rest again, starting at this commit.
                    job.offset += next;
                    self.log.add_credit(next * CREDIT_PERCENT / 100);
                    if bytes.capacity() <= BUFFER_BYTES_MAX {
                        self.compaction.buffer = bytes;
                    }
                    return true;
                };
                at = next + COMMIT_HEADER_BYTES;
                end = next + header.bytes as usize;
            }
            if at >= prefetched_end {
                prefetched_end = self.prefetch_records(&bytes[..end], at);
            }
            let Some(record) = read_record(job.segment, &bytes[at..end]) else {
                at = self.skip_record(job, &bytes[..end], at);
                continue;
            };
            let offset = size_u32(job.offset + at);
            match if job.is_dry_run {
                CopyOutcome::Done
            } else {
                self.copy_record(job, &record, offset)
            } {
                CopyOutcome::Done => {}
                CopyOutcome::Retry => {
                    job.stage = Stage::Copying { bytes, at, end };
                    return false;
                }
                CopyOutcome::NoSpace => {
                    // The records copied so far are live at their new locations. The file is kept
                    // for its remaining records and its tombstones.
                    job.stage = Stage::Abandoned;
                    return false;
                }
            }
            at += record.bytes;
        }
        job.stage = Stage::Copying { bytes, at, end };
        false
    }

    /// Prefetches the index entries of the next records, and returns their end offset.
    fn prefetch_records(&self, commit: &[u8], from: usize) -> usize {
        let mut at = from;
        let next = || {
            let (key, bytes) = peek_record(&commit[at..])?;
            at += bytes;
            Some(self.range.position(self.token_key.token(key)))
        };
        self.index.prefetch(std::iter::from_fn(next).take(PREFETCH_COUNT));
        at.max(from + 1)
    }
}

/// Returns the bytes of a file that compaction must copy.
fn retained_bytes(number: FileId, file: &FileMeta, oldest_segments: &OldestSegments) -> u64 {
    let needs_tombstones = oldest_segments.oldest_except(number) < file.tombstone_origin;
    file.compacted_bytes() + if needs_tombstones { file.tombstone_bytes } else { 0 }
}

/// Returns the bytes reclaimed by copying `retained` bytes out of a sealed file. The table of
/// contents, the key list and the slack that was too small for another record are excluded, because
/// the next file needs them again. Otherwise a WAL with only live records would be compacted forever.
fn gain(file: &FileMeta, retained: u64, counts_tail: bool) -> u64 {
    let file_bytes = u64::from(file.bytes);
    if retained == 0 {
        return file_bytes;
    }
    let unused = file_bytes.saturating_sub(u64::from(file.data_end));
    // The segment was closed early, at a restart or for a snapshot. In a full one, the table of contents and
    // the key list take little more than half at most.
    let unused_tail = if counts_tail && unused * 8 > file_bytes * 5 { unused } else { 0 };
    let records = u64::from(file.data_end).saturating_sub(DATA_START as u64);
    records.saturating_sub(retained) + unused_tail
}
