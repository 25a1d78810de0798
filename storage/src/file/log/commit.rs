//! Writing group commits to disk, one at a time.

use std::io;
use std::rc::Rc;

use gridkv_cluster::Instant;

use super::{COMMIT_BYTES_MAX, Purpose, Wal};
use crate::backend::{Durability, LogPosition};
use crate::disk::{BLOCK_BYTES, Buffer, Disk, FileId, Op, is_out_of_space};
use crate::file::format::{CommitHeader, LogLocation, SegmentId, size_u32};

/// Maximum number of commit buffers kept for reuse.
const POOL_LEN_MAX: usize = 4;

/// A group commit: records that are written to disk together.
pub(super) struct Commit {
    pub(super) file: FileId,
    pub(super) segment: SegmentId,
    pub(super) offset: usize,
    pub(super) index: u32,
    pub(super) record_count: u32,
    pub(super) bytes: Buffer,
    /// The commits of an atomic batch share a position, which is reached with the last of them.
    pub(super) position: LogPosition,
    pub(super) is_continued: bool,
    pub(super) opened_at: Instant,
}

/// The write or sync that the WAL is waiting for.
pub(super) enum InFlight {
    /// The `bytes` of the commit are shared with the disk, and stay readable during the write.
    Commit {
        commit: Commit,
        bytes: Rc<Buffer>,
        is_durable: bool,
        started_at: Instant,
    },
    Sync {
        started_at: Instant,
    },
}

impl<D: Disk> Wal<D> {
    /// Adds the header and the padding to a commit, and submits its write.
    pub(super) fn write_commit(&mut self, mut commit: Commit) {
        assert!(self.in_flight.is_none(), "one commit is written at a time");
        assert_eq!(commit.position.0, self.written.0 + 1, "commits are written in order");
        self.queue_bytes -= commit.bytes.len();
        let header = CommitHeader {
            index: commit.index,
            bytes: size_u32(commit.bytes.len()),
            record_count: commit.record_count,
            durable_end: self.durable_end,
            version_max: self.version_max,
            sealed_before: self.sealing.front().map_or(commit.segment, |job| job.id),
            is_continued: commit.is_continued,
        };
        header.write(commit.segment, &mut commit.bytes);
        commit.bytes.resize(commit.bytes.len().next_multiple_of(BLOCK_BYTES), 0);
        // If earlier writes are still unsynced, a later sync covers them together with this one.
        let is_durable = self.durability == Durability::Commit && self.unsynced.is_empty();
        let bytes = Rc::new(std::mem::take(&mut commit.bytes));
        let (file, offset) = (commit.file, commit.offset as u64);
        self.pacing.on_started(self.client_bytes);
        self.counters.commit_count += 1;
        self.counters.written_bytes += bytes.len() as u64;
        self.submit(
            Purpose::Commit,
            Op::Write { file, offset, buffer: Rc::clone(&bytes), is_durable },
        );
        self.in_flight = Some(InFlight::Commit { commit, bytes, is_durable, started_at: self.now });
    }

    /// Starts making written commits durable. At least one file must be unsynced.
    pub(super) fn sync(&mut self) {
        assert!(self.in_flight.is_none(), "nothing is written during a sync");
        // Sync the oldest file first. Only the sync of the last advances the durable position.
        let file = self.unsynced[0];
        self.submit(Purpose::Commit, Op::Sync { file });
        self.in_flight = Some(InFlight::Sync { started_at: self.now });
    }

    /// Handles the completion of a commit write or a sync.
    pub(super) fn complete_commit(&mut self, result: &io::Result<()>) {
        let in_flight = self.in_flight.take().expect("a WAL write or sync is in flight");
        if let Err(error) = result {
            return self.on_failed(in_flight, error);
        }
        self.on_writable();
        match in_flight {
            InFlight::Commit { commit, bytes, is_durable, started_at } => {
                self.batch.is_partly_written = commit.is_continued;
                if !commit.is_continued {
                    self.written = commit.position;
                    let end = size_u32(commit.offset + bytes.len());
                    self.written_end = LogLocation::new(commit.segment, end);
                }
                if is_durable {
                    self.mark_written_durable();
                    self.record_sync(started_at);
                    let latency = self.now.saturating_since(started_at);
                    self.pacing.on_durable(self.now, latency, self.client_bytes);
                } else {
                    self.unsynced_since.get_or_insert(commit.opened_at);
                    if !self.unsynced.contains(&commit.file) {
                        self.unsynced.push(commit.file);
                    }
                }
                Rc::into_inner(bytes).into_iter().for_each(|buffer| self.recycle(buffer));
            }
            InFlight::Sync { started_at } => {
                self.unsynced.remove(0);
                if self.unsynced.is_empty() {
                    self.mark_written_durable();
                }
                self.record_sync(started_at);
            }
        }
    }

    fn record_sync(&mut self, started_at: Instant) {
        let elapsed = self.now.saturating_since(started_at);
        let nanos = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        self.counters.sync_count += 1;
        self.counters.sync_nanos_last = nanos;
        self.counters.sync_nanos_max = self.counters.sync_nanos_max.max(nanos);
    }

    /// Handles a failed write or sync. The records of an unwritten commit stay readable in memory.
    fn on_failed(&mut self, in_flight: InFlight, error: &io::Error) {
        match in_flight {
            // None of the commit was acknowledged, and a full rewrite leaves no part undefined.
            InFlight::Commit { mut commit, bytes, .. } if is_out_of_space(error) => {
                commit.bytes = Rc::unwrap_or_clone(bytes);
                commit.bytes.resize(CommitHeader::unpadded_len(&commit.bytes), 0);
                self.queue_bytes += commit.bytes.len();
                self.queue.push_front(commit);
                self.on_out_of_space(error);
            }
            in_flight => {
                self.in_flight = Some(in_flight);
                self.fail(error);
            }
        }
    }

    fn recycle(&mut self, buffer: Buffer) {
        if self.buffer_pool.len() < POOL_LEN_MAX && buffer.capacity() <= COMMIT_BYTES_MAX * 2 {
            self.buffer_pool.push(buffer);
        }
    }

    /// Marks all written commits as durable. Only one write or sync is in flight at a time, so
    /// none was written after the completed operation started.
    fn mark_written_durable(&mut self) {
        assert!(self.written >= self.durable, "a durable position was written");
        self.durable = self.written;
        self.durable_end = self.written_end;
        self.ledger.request_refresh(self.now);
        self.unsynced_since = None;
    }
}
