//! The scrub: reads all data on disk again and again, so that damage is found while other nodes
//! still have the damaged records.
//!
//! ```text
//!   next file -> commit after commit, a chunk at a time -> next file -> ...
//!                      | one is damaged
//!                      v
//!                   each record of the file that the index points to is read by itself
//! ```
//!
//! A record that is damaged counts as missing from then on when copies are compared:
//! [`walk_versions`] omits it, and [`apply`] accepts it again with its old version.
//!
//! # Pace
//!
//! A round over all data takes the configured interval. The reads of chunks are spread evenly over
//! it: 100 GB in a week are 170 kB per second. Each run begins with a random file, so that a store
//! which is opened every day also reaches all of its files.
//!
//! [`walk_versions`]: crate::Replicable::walk_versions
//! [`apply`]: crate::Records::apply

use std::io;
use std::time::Duration;

use gridkv_cluster::{Instant, mutation};

use super::format::{COMMIT_HEADER_BYTES, CommitHeader, DATA_START, SegmentId, read_record};
use super::index::{Ident, Indexed};
use super::log::{File, State};
use super::reads::{Purpose, Wanted};
use super::{FileStorage, WALK_LOADS_MAX};
use crate::backend::{Records as _, Ticket};
use crate::disk::{BLOCK_BYTES, Buffer, Disk, FileId, Op, OpId};

/// Bytes read at once, unless a commit is longer.
const CHUNK_BYTES: usize = 128 << 10;
/// Without data to read, the scrub looks again after its interval divided by this.
const LOOKS_PER_INTERVAL: u32 = 64;

pub(super) struct Scrub {
    /// Time for a round over all data; zero turns the scrub off.
    interval: Duration,
    next_at: Instant,
    /// The last file; the next one has a higher number.
    last: Option<FileId>,
    work: Option<Work>,
    reading: Option<Reading>,
    /// Bytes that were found intact.
    pub(super) verified_bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct Work {
    file: FileId,
    id: SegmentId,
    next: Next,
}

#[derive(Clone, Copy, Debug)]
enum Next {
    /// Read the commit at `offset` and later ones: `bytes` bytes.
    Commits { offset: usize, bytes: usize },
    /// The file is damaged: check its records one by one, in the order of the index, from a position on.
    Records { from: u64 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reading {
    Commits(OpId),
    Records(Ticket),
}

/// The result of verifying a chunk.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// This many bytes are whole, valid commits.
    Good(usize),
    /// The first commit is longer than the chunk, with this many bytes.
    Longer(usize),
    Bad,
}

impl Scrub {
    pub(super) const fn new(interval: Duration) -> Self {
        Self {
            interval,
            next_at: Instant::ZERO,
            last: None,
            work: None,
            reading: None,
            verified_bytes: 0,
        }
    }

    /// True when an operation belongs to the scrub.
    pub(super) fn is_for(&self, id: OpId) -> bool {
        self.reading == Some(Reading::Commits(id))
    }

    /// Notes that the records of a ticket were checked.
    pub(super) fn end_look(&mut self, ticket: Ticket) {
        self.reading.take_if(|it| *it == Reading::Records(ticket));
    }

    pub(super) const fn is_reading(&self) -> bool {
        self.reading.is_some()
    }

    /// Time of the next step, if no other event comes first.
    pub(super) fn due_at(&self) -> Option<Instant> {
        let is_waiting = !self.interval.is_zero() && !self.is_reading();
        is_waiting.then_some(self.next_at)
    }
}

impl<D: Disk> FileStorage<D> {
    /// Does the next step when it is due.
    pub(super) fn scrub(&mut self) {
        if self.scrub.due_at().is_none_or(|at| at > self.log.now()) {
            return;
        }
        let work = self.scrub.work.take().or_else(|| self.next_file());
        let Some(Work { file, id, next }) = work else { return self.scrub_later() };
        // The file may have been freed and reused.
        let found =
            self.log.files[file.0 as usize].filter(|it| it.id == id && is_worth_reading(it));
        let Some(found) = found else { return };
        match (found.state, next) {
            (State::Damaged, Next::Commits { .. }) => self.look_at_records(file, id, 0),
            (_, Next::Records { from }) => self.look_at_records(file, id, from),
            (_, Next::Commits { offset, bytes }) => {
                let left = self.log.written_end(file).saturating_sub(offset);
                if left > 0 {
                    let buffer = crate::disk::zeroed(bytes.min(left));
                    let op = Op::Read { file, offset: offset as u64, buffer };
                    self.log.file_mut(file).reader_count += 1;
                    self.scrub.reading = Some(Reading::Commits(self.log.disk.start(op)));
                    self.scrub.work = Some(Work { file, id, next });
                } else if offset == DATA_START {
                    self.scrub_later();
                }
            }
        }
    }

    /// Schedules the next look when there is no data to read.
    fn scrub_later(&mut self) {
        self.scrub.next_at = self.log.now() + self.scrub.interval / LOOKS_PER_INTERVAL;
    }

    /// The file after the last one, or the first.
    fn next_file(&mut self) -> Option<Work> {
        let count = self.log.files.len();
        let random = || self.rng.usize(..count.max(1));
        let first = self.scrub.last.map_or_else(random, |last| last.0 as usize + 1);
        let mut numbers = (0..count).map(|step| (first + step) % count);
        let number = numbers
            .find(|number| self.log.files[*number].as_ref().is_some_and(is_worth_reading))?;
        let file = FileId(u32::try_from(number).expect("fewer files than 2^32"));
        self.scrub.last = Some(file);
        let next = Next::Commits { offset: DATA_START, bytes: CHUNK_BYTES };
        Some(Work { file, id: self.log.file(file).id, next })
    }

    /// Handles the end of a chunk's read.
    pub(super) fn complete_scrub(&mut self, result: &io::Result<()>, buffer: Option<Buffer>) {
        self.scrub.reading = None;
        let work = self.scrub.work.take().expect("the scrub has read for a file");
        let Work { file, id, next: Next::Commits { offset, .. } } = work else {
            unreachable!("records are read for a ticket")
        };
        self.log.file_mut(file).reader_count -= 1;
        let left = self.log.written_end(file) - offset;
        let bytes = buffer.filter(|_| result.is_ok()).unwrap_or_default();
        let verdict = if bytes.is_empty() { Verdict::Bad } else { verify(id, &bytes) };
        let read_bytes = bytes.len().max(BLOCK_BYTES);
        let next = match verdict {
            Verdict::Good(bytes) => {
                self.scrub.verified_bytes += bytes as u64;
                Next::Commits { offset: offset + bytes, bytes: CHUNK_BYTES }
            }
            Verdict::Longer(bytes) if bytes <= left => Next::Commits { offset, bytes },
            Verdict::Longer(_) | Verdict::Bad => {
                // A file that is still written to keeps its state.
                if self.log.file(file).state == State::Sealed {
                    self.leave_alone(file, offset, "a commit is damaged");
                }
                Next::Records { from: 0 }
            }
        };
        self.scrub.next_at = self.log.now() + self.time_for(read_bytes);
        self.scrub.work = Some(Work { next, ..work });
    }

    /// The share of a round's time for `bytes` bytes.
    fn time_for(&self, bytes: usize) -> Duration {
        let files = self.log.files.iter().flatten().filter(|file| is_worth_reading(file));
        let total: u64 = files.map(|file| u64::from(file.data_end)).sum();
        self.scrub.interval.mul_f64((bytes as f64 / total.max(1) as f64).min(1.0))
    }

    /// Reads the next records that the index has in a damaged file, and so finds those that are lost.
    fn look_at_records(&mut self, file: FileId, id: SegmentId, from: u64) {
        let mut found = Vec::new();
        let next = self.index.walk(from, u64::MAX, WALK_LOADS_MAX, &mut |ident, known| {
            if known.place.file == file {
                found.push(Wanted { ident, known, needs_value: true });
            }
        });
        self.scrub.work = next.map(|from| Work { file, id, next: Next::Records { from } });
        if !found.is_empty() {
            let ticket = self.start_loading(found, Purpose::Look);
            let is_reading = self.reads.is_pending(ticket);
            self.scrub.reading = is_reading.then_some(Reading::Records(ticket));
        }
    }

    /// Writes a record that is damaged on disk again, if it is in memory.
    pub(super) fn mend_from_cache(&mut self, ident: Ident, known: &Indexed) {
        let token = self.range.token_at(ident.position);
        let key = token.and_then(|token| Some((token, self.cache.key_of_token(token)?.to_vec())));
        let Some((token, key)) = key.filter(|(token, key)| self.ident(*token, key) == ident) else {
            return;
        };
        let record = self.cache.kept(token, &key).filter(|it| it.version == known.version);
        let Some(archive) = record.map(|it| mutation::encode(&it.mutation(&key))) else { return };
        let mutation = mutation::access(&archive).expect("a local archive is valid");
        // If there is no room, the next round tries again.
        let applied = self.apply(token, &mutation, self.now);
        tracing::info!(directory = %self.directory, ?applied, "a damaged record was in memory");
    }
}

/// True when a file may have live records, and is not about to be freed.
const fn is_worth_reading(file: &File) -> bool {
    matches!(file.state, State::Active | State::Closing | State::Sealed | State::Damaged)
}

/// Verifies the commits at the beginning of a chunk.
fn verify(segment: SegmentId, chunk: &[u8]) -> Verdict {
    let mut at = 0;
    while at < chunk.len() {
        let Some(header) = CommitHeader::read(segment, &chunk[at..]) else { return Verdict::Bad };
        let end = at + header.bytes as usize;
        let next = end.next_multiple_of(BLOCK_BYTES);
        if next > chunk.len() {
            return if at > 0 { Verdict::Good(at) } else { Verdict::Longer(next) };
        }
        let mut record_at = at + COMMIT_HEADER_BYTES;
        while record_at < end {
            let Some(record) = read_record(segment, &chunk[record_at..end]) else {
                return Verdict::Bad;
            };
            record_at += record.bytes;
        }
        at = next;
    }
    Verdict::Good(at)
}
