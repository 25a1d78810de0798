//! The scrub: continuously rereads all data on disk, so that corruption is detected while other
//! replicas still have the affected records.
//!
//! ```text
//!   next file -> verify its commits, one chunk at a time -> next file -> ...
//!                      | a commit is corrupt
//!                      v
//!                   individually read each record of the file that the index points to
//! ```
//!
//! From then on, anti-entropy treats a corrupt record as missing: [version scans] omit it, and
//! [`apply`] accepts it again with the same version. The records that compaction could not copy out of a
//! damaged file are checked in the same way. Checks do not wait for the pass, and run without one too.
//!
//! # Pacing
//!
//! One pass over all data takes the configured interval, and the chunk reads are spread evenly over
//! it. For example, 100 GB in a week is 170 kB per second. Each run starts at a random file, so
//! that a store that is restarted daily still covers all of its files.
//!
//! [version scans]: crate::Replicable::scan_versions
//! [`apply`]: crate::Records::apply

use std::io;
use std::time::Duration;

use gridkv_cluster::Instant;
use gridkv_cluster::model::mutation;

use super::format::{COMMIT_HEADER_BYTES, CommitHeader, DATA_START, SegmentId, read_record};
use super::index::{KeyId, RecordMeta};
use super::log::{FileMeta, FileState};
use super::reads::{Purpose, ReadRequest};
use super::{FileStorage, SCAN_LOADS_MAX};
use crate::backend::{Records as _, Ticket};
use crate::disk::{BLOCK_BYTES, Buffer, Disk, FileId, Op, OpId};

/// Bytes per read, unless a single commit is longer.
const CHUNK_BYTES: usize = 128 << 10;
/// When it has nothing to read, the scrub checks again this many times per interval.
const IDLE_CHECKS_PER_INTERVAL: u32 = 64;

/// The state of a store's scrub.
#[derive(Default)]
pub(super) struct Scrub {
    /// Duration of one pass over all data. Zero disables the scrub.
    interval: Duration,
    next_step_at: Instant,
    /// The most recently scrubbed file. The pass continues with the next higher number.
    last_file: Option<FileId>,
    job: Option<Job>,
    /// The corrupt files whose records are yet to be checked.
    checks: Vec<Check>,
    in_flight: Option<InFlightRead>,
    /// Bytes verified as intact.
    pub(super) verified_bytes: u64,
}

/// The progress of scrubbing one file.
#[derive(Clone, Copy, Debug)]
struct Job {
    file: FileId,
    id: SegmentId,
    /// The offset and the length of the commits to read next.
    offset: usize,
    bytes: usize,
}

/// The progress of checking the records of a corrupt file one by one.
#[derive(Clone, Copy, Debug)]
struct Check {
    file: FileId,
    id: SegmentId,
    /// The position in the index at which to continue.
    from: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InFlightRead {
    Commits(OpId),
    Records(Ticket),
}

/// The result of verifying a chunk.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// This many bytes consist of complete, valid commits.
    Intact(usize),
    /// The first commit has this many bytes and is longer than the chunk.
    Incomplete(usize),
    Corrupt,
}

impl Scrub {
    pub(super) fn new(interval: Duration) -> Self {
        Self { interval, ..Self::default() }
    }

    pub(super) fn owns_op(&self, id: OpId) -> bool {
        self.in_flight == Some(InFlightRead::Commits(id))
    }

    pub(super) fn on_records_checked(&mut self, ticket: Ticket) {
        self.in_flight.take_if(|it| *it == InFlightRead::Records(ticket));
    }

    pub(super) const fn is_reading(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Returns the deadline of the next step, if no other event occurs first.
    pub(super) fn due_at(&self) -> Option<Instant> {
        match self.checks[..] {
            _ if self.is_reading() => None,
            [] => (!self.interval.is_zero()).then_some(self.next_step_at),
            _ => Some(Instant::default()),
        }
    }

    /// Like [`Scrub::request_check`], unless a check of the file is in progress.
    pub(super) fn repeat_check(&mut self, file: FileId, id: SegmentId) {
        if self.checks.iter().all(|it| it.file != file) {
            self.request_check(file, id);
        }
    }

    /// Schedules a check of the live records of a corrupt file.
    pub(super) fn request_check(&mut self, file: FileId, id: SegmentId) {
        self.checks.retain(|it| it.file != file);
        self.checks.push(Check { file, id, from: 0 });
    }
}

impl<D: Disk> FileStorage<D> {
    /// Performs the next scrub step if it is due.
    pub(super) fn scrub(&mut self) {
        if self.scrub.due_at().is_none_or(|at| at > self.log.now()) {
            return;
        }
        if let Some(check) = self.scrub.checks.pop() {
            return self.check_records(check);
        }
        let job = self.scrub.job.take().or_else(|| self.next_scrub_job());
        let Some(job @ Job { file, id, offset, bytes }) = job else { return self.postpone_scrub() };
        let Some(state) = self.scrubbed_state(file, id) else { return };
        let remaining = self.log.written_end(file).saturating_sub(offset);
        if state == FileState::Damaged {
            self.scrub.request_check(file, id);
        } else if remaining > 0 {
            let buffer = crate::disk::zeroed(bytes.min(remaining));
            let op = Op::Read { file, offset: offset as u64, buffer };
            self.log.file_mut(file).reader_count += 1;
            self.scrub.in_flight = Some(InFlightRead::Commits(self.log.disk.submit(op)));
            self.scrub.job = Some(job);
        } else if offset == DATA_START {
            self.postpone_scrub();
        }
    }

    /// Returns the state of a segment, unless its file is about to be freed or has been recycled.
    fn scrubbed_state(&self, file: FileId, id: SegmentId) -> Option<FileState> {
        let meta = self.log.files[file.0 as usize].filter(|it| it.id == id && should_scrub(it))?;
        Some(meta.state)
    }

    /// Schedules the next check when nothing is available to read.
    fn postpone_scrub(&mut self) {
        self.scrub.next_step_at = self.log.now() + self.scrub.interval / IDLE_CHECKS_PER_INTERVAL;
    }

    /// Selects the next file to scrub, wrapping around at the end.
    fn next_scrub_job(&mut self) -> Option<Job> {
        let count = self.log.files.len();
        let random = || self.rng.usize(..count.max(1));
        let first = self.scrub.last_file.map_or_else(random, |last| last.0 as usize + 1);
        let mut numbers = (0..count).map(|step| (first + step) % count);
        let number =
            numbers.find(|number| self.log.files[*number].as_ref().is_some_and(should_scrub))?;
        let file = FileId(u32::try_from(number).expect("fewer files than 2^32"));
        self.scrub.last_file = Some(file);
        Some(Job { file, id: self.log.file(file).id, offset: DATA_START, bytes: CHUNK_BYTES })
    }

    pub(super) fn complete_scrub(&mut self, result: &io::Result<()>, buffer: Option<Buffer>) {
        self.scrub.in_flight = None;
        let job = self.scrub.job.take().expect("a scrub read is in flight");
        let Job { file, id, offset, .. } = job;
        self.log.file_mut(file).reader_count -= 1;
        let remaining = self.log.written_end(file) - offset;
        let (verdict, read_bytes) = match (result, buffer) {
            (Ok(()), Some(chunk)) => (verify(id, &chunk), chunk.len()),
            // Reading the records one by one will show which of them the I/O error affects.
            _ => (Verdict::Corrupt, BLOCK_BYTES),
        };
        self.scrub.job = match verdict {
            Verdict::Intact(bytes) => {
                self.scrub.verified_bytes += bytes as u64;
                Some(Job { offset: offset + bytes, bytes: CHUNK_BYTES, ..job })
            }
            Verdict::Incomplete(bytes) if bytes <= remaining => Some(Job { bytes, ..job }),
            Verdict::Incomplete(_) | Verdict::Corrupt => {
                self.request_images();
                // A file that is still being written keeps its state.
                if self.log.file(file).state == FileState::Sealed {
                    self.quarantine(file, offset, "a commit is damaged");
                }
                self.scrub.request_check(file, id);
                None
            }
        };
        self.scrub.next_step_at = self.log.now() + self.scrub_time_for(read_bytes);
    }

    /// Returns the share of the scrub interval that corresponds to `bytes` bytes.
    fn scrub_time_for(&self, bytes: usize) -> Duration {
        let files = self.log.files.iter().flatten().filter(|file| should_scrub(file));
        let total: u64 = files.map(|file| u64::from(file.data_end)).sum();
        self.scrub.interval.mul_f64((bytes as f64 / total.max(1) as f64).min(1.0))
    }

    /// Reads the next batch of indexed records in a corrupt file, to find out which are lost.
    fn check_records(&mut self, Check { file, id, from }: Check) {
        if self.scrubbed_state(file, id).is_none() {
            return;
        }
        let mut requests = Vec::new();
        let next = self.index.scan(from, u64::MAX, SCAN_LOADS_MAX, &mut |key_id, meta| {
            if meta.location.file == file {
                requests.push(ReadRequest { key_id, meta, needs_value: true });
            }
        });
        self.scrub.checks.extend(next.map(|from| Check { file, id, from }));
        if !requests.is_empty() {
            let ticket = self.start_loading(requests, Purpose::Scrub);
            // The ticket is already released if all records were still in write buffers.
            let is_reading = self.reads.is_open(ticket);
            self.scrub.in_flight = is_reading.then_some(InFlightRead::Records(ticket));
        }
    }

    /// Rewrites a record that is corrupt on disk, if the cache holds it.
    pub(super) fn repair_from_cache(&mut self, key_id: KeyId, meta: &RecordMeta) {
        let Some(token) = self.range.token_at(key_id.position) else { return };
        let key = self.cache.key_of_token(token).filter(|key| self.key_id(token, key) == key_id);
        let Some(key) = key.map(<[u8]>::to_vec) else { return };
        let record = self.cache.find_record(token, &key).filter(|it| it.version == meta.version);
        // Copy the record, because applying it modifies the cache.
        let Some(archive) = record.map(|it| mutation::encode(&it.mutation(&key))) else { return };
        let mutation = mutation::access(&archive).expect("a local archive is valid");
        // If the WAL has no space, the next pass retries.
        let applied = self.apply(token, &mutation, self.now);
        tracing::info!(
            directory = %self.directory, ?applied, "rewriting a damaged record from the cache"
        );
    }
}

/// Returns true if a file may hold live records and is not about to be freed.
const fn should_scrub(file: &FileMeta) -> bool {
    matches!(
        file.state,
        FileState::Active | FileState::Sealing | FileState::Sealed | FileState::Damaged
    )
}

/// Verifies the commits at the beginning of a chunk.
fn verify(segment: SegmentId, chunk: &[u8]) -> Verdict {
    let mut at = 0;
    while at < chunk.len() {
        let Some(header) = CommitHeader::read(segment, &chunk[at..]) else {
            return Verdict::Corrupt;
        };
        let end = at + header.bytes as usize;
        let next = at + header.padded_len();
        if next > chunk.len() {
            return if at > 0 { Verdict::Intact(at) } else { Verdict::Incomplete(next) };
        }
        let mut record_at = at + COMMIT_HEADER_BYTES;
        while record_at < end {
            let Some(record) = read_record(segment, &chunk[record_at..end]) else {
                return Verdict::Corrupt;
            };
            record_at += record.bytes;
        }
        at = next;
    }
    Verdict::Intact(at)
}
