//! The state shared by a simulated disk's handles: files, in-flight operations, time and
//! randomness.
//!
//! # Invariants
//!
//! - An operation takes effect when it completes. Before that, parts of it may be visible.
//! - All random decisions come from one generator, in an order that depends only on the sequence of
//!   calls.

use std::collections::{BTreeMap, VecDeque};
use std::io;

use fastrand::Rng;
use rustix::io::Errno;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::file::File;
use super::{Counts, Faults};
use crate::disk::{BLOCK_BYTES, Buffer, Completion, FileId, Op, OpId, assert_aligned};

/// Maximum number of polls that a normal operation takes. The minimum is one.
const POLL_COUNT_MAX: u64 = 8;
/// Maximum number of additional polls that a slow operation takes.
const SLOW_POLL_COUNT_MAX: u64 = 1_000;

/// Orders in-flight operations by the poll at which they complete, and randomly within a poll.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CompletionOrder {
    completes_at: u64,
    tiebreak: u64,
    id: OpId,
}

struct InFlight {
    id: OpId,
    op: Op,
    started_at: u64,
    /// The error with which the operation will fail, if that was decided at submission.
    rejection: Option<io::Error>,
    /// True for a read whose buffer is already filled.
    is_filled: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Interruption {
    /// The machine loses power.
    Crash,
    /// The process is killed while the machine keeps running.
    Kill,
}

/// The state of a simulated disk, shared by all of its handles.
pub(super) struct DiskState {
    pub(super) faults: Faults,
    pub(super) counts: Counts,
    pub(super) files: BTreeMap<FileId, File>,
    /// Bytes of removed files that have not been released yet.
    pub(super) unfreed_bytes: u64,
    /// The current epoch. Handles from earlier epochs are inert.
    pub(super) epoch: u64,
    /// The poll at which power is lost. No operation completes from then until the crash.
    power_lost_at: Option<u64>,
    pub(super) event_hash: u64,
    rng: Rng,
    /// Number of polls so far.
    now: u64,
    last_id: u64,
    in_flight: BTreeMap<CompletionOrder, InFlight>,
    completed: VecDeque<Completion>,
}

impl DiskState {
    pub(super) fn new(seed: u64, faults: Faults, files: BTreeMap<FileId, File>) -> Self {
        Self {
            faults,
            counts: Counts::default(),
            files,
            unfreed_bytes: 0,
            epoch: 0,
            power_lost_at: None,
            event_hash: seed,
            rng: Rng::with_seed(seed),
            now: 0,
            last_id: 0,
            in_flight: BTreeMap::new(),
            completed: VecDeque::new(),
        }
    }

    pub(super) const fn new_id(&mut self) -> OpId {
        self.last_id += 1;
        OpId(self.last_id)
    }

    pub(super) fn in_flight_count(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns true if no operation is in flight or waiting to be polled.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.completed.is_empty()
    }

    /// Returns true if a completion is ready, or is due at the next poll.
    pub(super) fn has_completion(&self) -> bool {
        let next = self.in_flight.keys().next();
        !self.completed.is_empty() || next.is_some_and(|next| next.completes_at <= self.now + 1)
    }

    /// Submits an operation, and picks the poll at which it completes.
    pub(super) fn submit(&mut self, op: Op) -> OpId {
        let id = self.new_id();
        self.assert_preconditions(&op);
        self.count(&op);
        let rejection = self.check(&op).err();
        let mut item = InFlight { id, op, started_at: self.now, rejection, is_filled: false };
        // A read may or may not see a concurrent write, so fill its buffer now or on completion.
        let is_filled = self.rng.bool() && item.rejection.is_none();
        if let Op::Read { file, offset, buffer } = &mut item.op
            && is_filled
        {
            self.fill_buffer(*file, *offset, buffer);
            item.is_filled = true;
        }
        let mut completes_at = self.now + self.rng.u64(1..=POLL_COUNT_MAX);
        if self.chance(self.faults.slow_operation) {
            completes_at += self.rng.u64(1..=SLOW_POLL_COUNT_MAX);
            self.counts.slow_count += 1;
        }
        let tiebreak = self.rng.u64(..);
        self.record_event(&item.op, id, completes_at);
        self.in_flight.insert(CompletionOrder { completes_at, tiebreak, id }, item);
        id
    }

    pub(super) fn poll(&mut self) -> Option<Completion> {
        self.tick();
        self.completed.pop_front()
    }

    pub(super) fn wait(&mut self) -> io::Result<()> {
        while self.completed.is_empty() {
            if self.is_power_lost() {
                return Err(Errno::IO.into());
            }
            if self.in_flight.is_empty() {
                return Err(io::Error::other("cannot wait for I/O: no operation is in flight"));
            }
            self.advance();
        }
        Ok(())
    }

    pub(super) fn read_blocking(
        &mut self,
        file: FileId,
        offset: u64,
        buffer: &mut Buffer,
    ) -> io::Result<()> {
        self.counts.blocking_read_count += 1;
        if self.is_power_lost() {
            return Err(Errno::IO.into());
        }
        self.check_read(file, offset, buffer)?;
        self.maybe_fail_read(file, offset, buffer.len())?;
        self.fill_buffer(file, offset, buffer);
        self.hash_values(&[u64::from(file.0), offset, xxh3_64(buffer)]);
        Ok(())
    }

    /// Interrupts all in-flight operations, applying each partially. For a crash, also drops
    /// unsynced data.
    pub(super) fn interrupt(&mut self, cause: Interruption) {
        self.completed.clear();
        if cause == Interruption::Crash {
            for file in self.files.values_mut() {
                file.crash(&mut self.rng, &mut self.counts);
            }
        }
        for item in std::mem::take(&mut self.in_flight).into_values() {
            self.counts.interrupted_count += 1;
            if item.rejection.is_none() {
                self.interrupt_one(item.op, cause);
            }
        }
        self.epoch += 1;
        self.unfreed_bytes = 0;
        self.power_lost_at = None;
        match cause {
            Interruption::Crash => self.counts.crash_count += 1,
            Interruption::Kill => self.counts.kill_count += 1,
        }
        self.hash_values(&[self.epoch, self.counts.lost_sector_count]);
    }

    /// Applies a random part of an operation that was interrupted.
    fn interrupt_one(&mut self, op: Op, cause: Interruption) {
        match op {
            Op::Create { file, bytes, .. } => {
                let block_count = to_usize(bytes) / BLOCK_BYTES;
                // The creation has not started, or leaves an empty, a short or a complete file.
                let block_count = match self.rng.u8(..4) {
                    0 => return,
                    1 => 0,
                    2 => self.rng.usize(0..=block_count),
                    _ => block_count,
                };
                self.files.insert(file, File::new(vec![0; block_count * BLOCK_BYTES]));
            }
            Op::Delete { file } => {
                if self.rng.bool() {
                    self.files.remove(&file);
                }
            }
            Op::Write { file, offset, buffer, .. } => {
                let Some(file) = self.files.get_mut(&file) else { return };
                match cause {
                    Interruption::Crash => file.tear(to_usize(offset), &buffer, &mut self.rng),
                    Interruption::Kill => {
                        file.write_interrupted(to_usize(offset), &buffer, self.now, &mut self.rng);
                    }
                }
            }
            Op::Sync { .. } | Op::Read { .. } => {}
        }
    }

    pub(super) fn lose_power_after(&mut self, polls: u64) {
        self.power_lost_at = Some(self.now + polls);
    }

    fn is_power_lost(&self) -> bool {
        self.power_lost_at.is_some_and(|from| self.now >= from)
    }

    /// Advances time by one poll, unless the disk is hung or has lost power.
    pub(super) fn tick(&mut self) {
        if !self.is_power_lost() && !self.faults.is_hung {
            self.advance();
        }
    }

    /// Advances time by one poll, and completes the operations that are due.
    fn advance(&mut self) {
        self.now += 1;
        while let Some(entry) = self.in_flight.first_entry() {
            if entry.key().completes_at > self.now {
                break;
            }
            let item = entry.remove();
            self.complete(item);
        }
    }

    /// Executes an operation that is due, and queues its completion.
    fn complete(&mut self, mut item: InFlight) {
        let result = match item.rejection.take() {
            Some(rejection) => Err(rejection),
            None => self.execute(&mut item),
        };
        self.record_event(&item.op, item.id, u64::from(result.is_ok()));
        let buffer = match item.op {
            Op::Read { buffer, .. } => Some(buffer),
            Op::Write { buffer, .. } => std::rc::Rc::into_inner(buffer),
            Op::Create { .. } | Op::Sync { .. } | Op::Delete { .. } => None,
        };
        self.completed.push_back(Completion { id: item.id, result, buffer });
    }

    fn execute(&mut self, item: &mut InFlight) -> io::Result<()> {
        match &mut item.op {
            Op::Create { file, bytes, .. } => self.create(*file, *bytes),
            Op::Write { file, offset, buffer, is_durable } => {
                self.write(*file, *offset, buffer, *is_durable)
            }
            Op::Sync { file } => self.sync(*file, item.started_at),
            Op::Read { file, offset, buffer } => {
                self.maybe_fail_read(*file, *offset, buffer.len())?;
                if !item.is_filled {
                    self.fill_buffer(*file, *offset, buffer);
                }
                Ok(())
            }
            Op::Delete { file } => {
                self.fill_pending_reads(*file);
                let removed = self.files.remove(file);
                self.unfreed_bytes += removed.map_or(0, |file| file.len() as u64);
                Ok(())
            }
        }
    }

    fn maybe_fail_read(&mut self, file: FileId, offset: u64, len: usize) -> io::Result<()> {
        let is_bad =
            self.files.get(&file).is_some_and(|it| it.has_bad_block(to_usize(offset), len));
        if self.chance(self.faults.read_failure) || is_bad {
            self.counts.failed_read_count += 1;
            return Err(Errno::IO.into());
        }
        Ok(())
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.files.values().map(|file| file.len() as u64).sum()
    }

    fn create(&mut self, file: FileId, bytes: u64) -> io::Result<()> {
        self.files.remove(&file);
        if self.faults.capacity_bytes.is_some_and(|limit| self.used_bytes() + bytes > limit) {
            self.counts.disk_full_count += 1;
            return Err(Errno::NOSPC.into());
        }
        self.files.insert(file, File::new(vec![0; to_usize(bytes)]));
        Ok(())
    }

    fn write(&mut self, id: FileId, offset: u64, bytes: &[u8], is_durable: bool) -> io::Result<()> {
        let has_failed = self.chance(self.faults.write_failure)
            || (is_durable && self.chance(self.faults.sync_failure));
        let is_full = self.faults.capacity_bytes.is_some_and(|limit| self.used_bytes() >= limit);
        let file = self.files.get_mut(&id).expect("a file is not removed while it is written");
        let offset = to_usize(offset);
        if has_failed {
            self.counts.failed_write_count += 1;
            file.write_failed(offset, bytes, self.now, &mut self.rng);
            return Err(Errno::IO.into());
        }
        if self.faults.is_copy_on_write && is_full {
            self.counts.disk_full_count += 1;
            file.write_failed(offset, bytes, self.now, &mut self.rng);
            return Err(Errno::NOSPC.into());
        }
        file.bad_offsets.retain(|it| !(offset..offset + bytes.len()).contains(it));
        if is_durable {
            file.write_durable(offset, bytes);
        } else {
            file.write(offset, bytes, self.now);
        }
        Ok(())
    }

    fn sync(&mut self, id: FileId, started_at: u64) -> io::Result<()> {
        let has_failed = self.chance(self.faults.sync_failure);
        let file = self.files.get_mut(&id).expect("a file is not removed while it is synced");
        if has_failed {
            self.counts.failed_sync_count += 1;
            file.sync_failed(started_at, &mut self.rng, &mut self.counts);
            return Err(Errno::IO.into());
        }
        file.sync(started_at);
        Ok(())
    }

    /// Fills a buffer with the contents after all completed writes, plus random blocks of in-flight
    /// writes.
    fn fill_buffer(&mut self, id: FileId, offset: u64, buffer: &mut Buffer) {
        let file = self.files.get(&id).expect("a file outlives its reads");
        let start = to_usize(offset);
        file.read(start, buffer);
        for item in self.in_flight.values().filter(|item| item.rejection.is_none()) {
            let Op::Write { file, offset, buffer: bytes, .. } = &item.op else { continue };
            if *file != id {
                continue;
            }
            let first = to_usize(*offset);
            for (index, chunk) in bytes.as_chunks::<BLOCK_BYTES>().0.iter().enumerate() {
                let at = first + index * BLOCK_BYTES;
                if at >= start && at < start + buffer.len() && self.rng.bool() {
                    buffer[at - start..at - start + BLOCK_BYTES].copy_from_slice(chunk);
                }
            }
        }
    }

    /// Fills the buffers of reads that were submitted before their file was removed.
    fn fill_pending_reads(&mut self, id: FileId) {
        let mut in_flight = std::mem::take(&mut self.in_flight);
        for item in in_flight.values_mut().filter(|it| it.rejection.is_none() && !it.is_filled) {
            if let Op::Read { file, offset, buffer } = &mut item.op
                && *file == id
            {
                self.fill_buffer(id, *offset, buffer);
                item.is_filled = true;
            }
        }
        self.in_flight = in_flight;
    }

    /// Returns the in-flight operations on a file, excluding those already known to fail.
    fn operations_on(&self, file: FileId) -> impl Iterator<Item = &InFlight> {
        self.in_flight.values().filter(move |it| it.op.file() == file && it.rejection.is_none())
    }

    /// Fails if an operation cannot succeed, for a reason that is not a bug in the caller.
    fn check(&self, op: &Op) -> io::Result<()> {
        match op {
            Op::Create { .. } => Ok(()),
            Op::Read { file, offset, buffer } => self.check_read(*file, *offset, buffer),
            Op::Delete { .. } | Op::Sync { .. } | Op::Write { .. } => self.check_file(op.file()),
        }
    }

    /// Fails with `ENOENT` if the file does not exist, or is being created or removed.
    fn check_file(&self, file: FileId) -> io::Result<()> {
        let is_change = |it: &InFlight| matches!(it.op, Op::Create { .. } | Op::Delete { .. });
        let is_usable = self.files.contains_key(&file) && !self.operations_on(file).any(is_change);
        if is_usable { Ok(()) } else { Err(Errno::NOENT.into()) }
    }

    fn check_read(&self, file: FileId, offset: u64, buffer: &Buffer) -> io::Result<()> {
        assert_aligned(offset, buffer);
        self.check_file(file)?;
        let file_len = self.files[&file].len() as u64;
        let is_inside = offset.checked_add(buffer.len() as u64).is_some_and(|end| end <= file_len);
        if is_inside { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    /// Checks that the caller has waited for operations that must come first.
    fn assert_preconditions(&self, op: &Op) {
        match op {
            Op::Create { file, bytes, .. } => {
                assert!(*bytes > 0);
                assert!(bytes.is_multiple_of(BLOCK_BYTES as u64));
                // A read of a removed file does not conflict with a new file of the same name.
                let is_removed = !self.files.contains_key(file);
                let is_idle = self.operations_on(*file).all(|item| is_removed && item.is_filled);
                assert!(is_idle, "cannot create a file with operations in flight");
            }
            Op::Delete { file } => {
                let only_reads =
                    self.operations_on(*file).all(|it| matches!(it.op, Op::Read { .. }));
                assert!(
                    only_reads,
                    "cannot remove a file with operations other than reads in flight"
                );
            }
            Op::Write { file, offset, buffer, .. } => {
                assert_aligned(*offset, buffer);
                if let Some(file) = self.files.get(file) {
                    let end = to_usize(*offset) + buffer.len();
                    assert!(end <= file.len(), "a write must not extend its file");
                }
            }
            Op::Sync { .. } | Op::Read { .. } => {}
        }
    }

    fn count(&mut self, op: &Op) {
        let counts = &mut self.counts;
        let count = match op {
            Op::Create { .. } => &mut counts.create_count,
            Op::Write { is_durable: true, .. } => &mut counts.durable_write_count,
            Op::Write { is_durable: false, .. } => &mut counts.write_count,
            Op::Sync { .. } => &mut counts.sync_count,
            Op::Read { .. } => &mut counts.read_count,
            Op::Delete { .. } => &mut counts.delete_count,
        };
        *count += 1;
        if let Op::Read { buffer, .. } = &op {
            counts.read_bytes += buffer.len() as u64;
        }
    }

    /// Returns true with the given probability.
    fn chance(&mut self, probability: f64) -> bool {
        // Always draw, so that the random stream does not depend on which faults are enabled.
        self.rng.f64() < probability
    }

    /// Adds an operation to the hash of all events. `outcome` is its due time at submission, and
    /// its success at completion.
    fn record_event(&mut self, op: &Op, id: OpId, outcome: u64) {
        let (kind, offset, bytes) = match op {
            Op::Create { bytes, .. } => (0, *bytes, 0),
            Op::Write { offset, buffer, is_durable, .. } => {
                (1 + u64::from(*is_durable), *offset, xxh3_64(buffer))
            }
            Op::Sync { .. } => (3, 0, 0),
            Op::Read { offset, buffer, .. } => (4, *offset, xxh3_64(buffer)),
            Op::Delete { .. } => (5, 0, 0),
        };
        self.hash_values(&[self.now, id.0, kind, u64::from(op.file().0), offset, bytes, outcome]);
    }

    fn hash_values(&mut self, inputs: &[u64]) {
        for value in inputs {
            self.event_hash = xxh3_64_with_seed(&value.to_le_bytes(), self.event_hash);
        }
    }
}

pub(super) fn to_usize(value: u64) -> usize {
    usize::try_from(value).expect("a simulated file fits into memory")
}
