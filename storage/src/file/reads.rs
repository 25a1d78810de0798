//! Loads records from disk for the commands that need them.
//!
//! A [`Ticket`] represents one or more records. They stay in memory until the ticket is released,
//! however often they are read, and may then move into the cache. Those in adjacent blocks share one read
//! from disk, as do the pages of a value that was written at once.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;

use bytes::Bytes;
use gridkv_cluster::Instant;
use smallvec::{SmallVec, smallvec};

use super::format::{
    Kind, RECORD_HEADER_BYTES, Record, SegmentId, parse_record, read_key, read_record,
    record_bytes_max,
};
use super::index::{KeyId, Location, RecordMeta};
use super::log::{FileDamage, FileMeta};
use super::{FileStorage, is_expired};
use crate::backend::{ReadError, Ticket};
use crate::disk::{BLOCK_BYTES, Buffer, Disk, Op, OpId, zeroed};

/// Size of the initial read when only a record's key is needed.
const KEY_READ_BYTES: usize = BLOCK_BYTES;
const _: () = assert!(KEY_READ_BYTES > RECORD_HEADER_BYTES);

/// Further reads wait while this many bytes are in flight. They would only queue at the disk, each
/// with its buffer.
const IN_FLIGHT_BYTES_MAX: usize = 8 << 20;

/// A read of several records has at most this size, so that some are verified while others are in flight.
const SHARED_READ_BYTES_MAX: usize = 1 << 20;

/// A record, or a prefix of it, within a read buffer.
struct ReadBytes {
    bytes: Bytes,
    /// Offset of the record in `bytes`.
    start: usize,
    /// True if the entire record was read and its checksum is valid.
    is_entire: bool,
}

impl ReadBytes {
    /// Copies a short record out of its blocks. Requests are charged only for the record, which may be
    /// a hundredth of them. A reply must not keep the other records of a shared read alive either, but it
    /// never refers to a page.
    fn without_padding(self, meta: &RecordMeta, is_shared: bool) -> Self {
        let len = record_bytes_max(meta.payload_bytes as usize);
        if len >= BLOCK_BYTES && (meta.is_hidden || !is_shared) {
            return self;
        }
        let record = &self.bytes[self.start..self.bytes.len().min(self.start + len)];
        Self { bytes: Bytes::copy_from_slice(record), start: 0, ..self }
    }
}

/// A record that tickets pin in memory.
pub(super) struct LoadedRecord {
    data: ReadBytes,
    location: Location,
    segment: SegmentId,
    pin_count: u32,
}

impl LoadedRecord {
    /// Returns the record if it was read in full.
    pub(super) fn record(&self) -> Option<Record<'_>> {
        let bytes = self.data.is_entire.then(|| &self.data.bytes[self.data.start..])?;
        parse_record(self.segment, bytes)
    }

    /// Returns a reference to the value, which keeps the read buffer alive.
    pub(super) fn share(&self) -> Option<Bytes> {
        Some(self.data.bytes.slice_ref(self.record()?.mutation.value?))
    }

    pub(super) fn key(&self) -> Option<&[u8]> {
        read_key(&self.data.bytes[self.data.start..])
    }
}

struct InFlightRead {
    /// At least one. They are in the same file, and `blocks` has no gap between them.
    requests: SmallVec<[ReadRequest; 1]>,
    blocks: Range<usize>,
    ticket: Ticket,
    started_at: Instant,
}

/// The state of a ticket, from the start of its reads until it is released.
#[derive(Default)]
struct TicketState {
    reads_in_flight: usize,
    error: Option<ReadError>,
    key_ids: Vec<KeyId>,
    purpose: Purpose,
}

/// The reason for a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A client request. The record is a candidate for the cache.
    Client,
    /// A scan. The record is not cached.
    #[default]
    Scan,
    /// A scrub. Only the record's integrity matters, and the ticket is not reported.
    Scrub,
    /// An eviction, which needs the key. The ticket is not reported.
    Eviction,
}

/// Maximum number of tickets waiting for WAL space that are woken per event loop iteration.
const WAKE_COUNT_MAX: usize = 256;

/// In-flight reads and loaded records.
#[derive(Default)]
pub(super) struct Reads {
    last_ticket: u64,
    in_flight: BTreeMap<OpId, InFlightRead>,
    in_flight_bytes: usize,
    /// The reads that have not been submitted. They count as readers of their files.
    queued: VecDeque<(ReadRequest, Ticket)>,
    tickets: BTreeMap<Ticket, TicketState>,
    loaded: BTreeMap<KeyId, LoadedRecord>,
    ready: VecDeque<(Ticket, Result<(), ReadError>)>,
    /// Tickets waiting for space in the WAL.
    space_waiters: VecDeque<Ticket>,
    /// Tickets waiting for an oversized segment. They are kept apart, because a retry is expensive.
    oversized_waiters: Vec<Ticket>,
    /// Tickets of reserved writes, which wait only for the end of the open batch.
    batch_waiters: Vec<Ticket>,
    pub(super) read_count: u64,
    pub(super) error_count: u64,
}

impl Reads {
    pub(super) fn new_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        Ticket(self.last_ticket)
    }

    fn open_ticket(&mut self, purpose: Purpose) -> Ticket {
        let ticket = self.new_ticket();
        self.tickets.insert(ticket, TicketState { purpose, ..TicketState::default() });
        ticket
    }

    fn state_mut(&mut self, ticket: Ticket) -> &mut TicketState {
        self.tickets.get_mut(&ticket).expect("the ticket has not been released")
    }

    /// Returns a ticket that becomes ready when the WAL has space.
    pub(super) fn wait_for_space(&mut self) -> Ticket {
        let ticket = self.new_ticket();
        self.space_waiters.push_back(ticket);
        ticket
    }

    /// Wakes the oldest tickets that are waiting for space. The space may suffice for only a few,
    /// and waking all would cause thousands of futile retries in every event loop iteration.
    pub(super) fn wake_space_waiters(&mut self) {
        let count = self.space_waiters.len().min(WAKE_COUNT_MAX);
        self.ready.extend(self.space_waiters.drain(..count).map(|ticket| (ticket, Ok(()))));
    }

    pub(super) fn wait_for_oversized(&mut self) -> Ticket {
        let ticket = self.new_ticket();
        self.oversized_waiters.push(ticket);
        ticket
    }

    pub(super) fn wake_oversized_waiters(&mut self) {
        self.ready.extend(self.oversized_waiters.drain(..).map(|ticket| (ticket, Ok(()))));
    }

    pub(super) fn wait_for_batch(&mut self) -> Ticket {
        let ticket = self.new_ticket();
        self.batch_waiters.push(ticket);
        ticket
    }

    pub(super) fn wake_batch_waiters(&mut self) {
        self.ready.extend(self.batch_waiters.drain(..).map(|ticket| (ticket, Ok(()))));
    }

    /// Withdraws a ticket that nothing is going to wait for.
    pub(super) fn cancel_wait(&mut self, ticket: Ticket) {
        self.space_waiters.retain(|it| *it != ticket);
        self.oversized_waiters.retain(|it| *it != ticket);
    }

    pub(super) fn has_space_waiters(&self) -> bool {
        !self.space_waiters.is_empty()
    }

    /// Makes the ticket of a scan ready.
    pub(super) fn set_ready(&mut self, ticket: Ticket, result: Result<(), ReadError>) {
        self.ready.push_back((ticket, result));
    }

    pub(super) fn poll_ready(&mut self) -> Option<(Ticket, Result<(), ReadError>)> {
        self.ready.pop_front()
    }

    /// Returns true if the ticket belongs to a load and has not been released.
    pub(super) fn is_open(&self, ticket: Ticket) -> bool {
        self.tickets.contains_key(&ticket)
    }

    /// Returns the loaded record if it was read from `location`, the record's current location.
    pub(super) fn loaded(&self, key_id: KeyId, location: Location) -> Option<&LoadedRecord> {
        self.loaded.get(&key_id).filter(|loaded| loaded.location == location)
    }

    pub(super) fn waiting_since(&self) -> Option<Instant> {
        self.in_flight.values().next().map(|read| read.started_at)
    }

    pub(super) fn owns_op(&self, id: OpId) -> bool {
        self.in_flight.contains_key(&id)
    }
}

pub(super) struct ReadRequest {
    pub(super) key_id: KeyId,
    pub(super) meta: RecordMeta,
    pub(super) needs_value: bool,
}

impl ReadRequest {
    fn len(&self) -> usize {
        let len = record_bytes_max(self.meta.payload_bytes as usize);
        if self.needs_value { len } else { len.min(KEY_READ_BYTES) }
    }

    /// Returns the offsets of the blocks to read, in bytes.
    fn blocks(&self) -> Range<usize> {
        let offset = self.meta.location.offset as usize;
        offset - offset_in_block(self.meta.location)
            ..(offset + self.len()).next_multiple_of(BLOCK_BYTES)
    }
}

impl<D: Disk> FileStorage<D> {
    /// Starts reading records. The ticket becomes ready when all reads have completed.
    pub(super) fn start_loading(
        &mut self,
        mut requests: Vec<ReadRequest>,
        purpose: Purpose,
    ) -> Ticket {
        let ticket = self.reads.open_ticket(purpose);
        requests.sort_unstable_by_key(|it| it.meta.location);
        for request in requests {
            if !self.load_staged(request.key_id, &request.meta, ticket) {
                self.queue_read(request, ticket);
            }
        }
        self.submit_reads();
        self.finish_if_done(ticket);
        ticket
    }

    /// Loads a record from the WAL's write buffers, unless it is dirty. Returns false if it is neither.
    fn load_staged(&mut self, key_id: KeyId, meta: &RecordMeta, ticket: Ticket) -> bool {
        if self.dirty_record(key_id).is_some() {
            return true;
        }
        let Some(staged) = self.log.staged(meta.location) else { return false };
        // Compaction has copied the end of a broken chain. A read from disk reports the damage.
        let segment = self.log.file(meta.location.file).id;
        if parse_record(segment, staged).is_some_and(|it| it.header.kind == Kind::Delta) {
            return false;
        }
        let len = record_bytes_max(meta.payload_bytes as usize).min(staged.len());
        let data =
            ReadBytes { bytes: Bytes::copy_from_slice(&staged[..len]), start: 0, is_entire: true };
        self.insert_loaded(key_id, meta, data, ticket);
        true
    }

    fn queue_read(&mut self, request: ReadRequest, ticket: Ticket) {
        self.log.file_mut(request.meta.location.file).reader_count += 1;
        self.reads.state_mut(ticket).reads_in_flight += 1;
        self.reads.queued.push_back((request, ticket));
    }

    fn submit_reads(&mut self) {
        while self.reads.in_flight_bytes < IN_FLIGHT_BYTES_MAX
            && let Some((request, ticket)) = self.reads.queued.pop_front()
        {
            let (file, mut blocks) = (request.meta.location.file, request.blocks());
            let mut requests: SmallVec<[_; 1]> = smallvec![request];
            while let Some((next, next_ticket)) = self.reads.queued.front()
                && let Range { start, end } = next.blocks()
                && (*next_ticket, next.meta.location.file) == (ticket, file)
                && (blocks.start..=blocks.end).contains(&start)
                && end.max(blocks.end) - blocks.start <= SHARED_READ_BYTES_MAX
            {
                blocks.end = end.max(blocks.end);
                requests.extend(self.reads.queued.pop_front().map(|(request, _)| request));
            }
            let (offset, buffer) = (blocks.start as u64, zeroed(blocks.len()));
            let id = self.log.disk.submit(Op::Read { file, offset, buffer });
            self.reads.read_count += 1;
            self.reads.in_flight_bytes += blocks.len();
            let read = InFlightRead { requests, blocks, ticket, started_at: self.log.now() };
            self.reads.in_flight.insert(id, read);
        }
    }

    pub(super) fn complete_read(
        &mut self,
        id: OpId,
        result: &io::Result<()>,
        buffer: Option<Buffer>,
    ) {
        let InFlightRead { requests, blocks, ticket, .. } =
            self.reads.in_flight.remove(&id).expect("the read is in flight");
        self.reads.in_flight_bytes -= blocks.len();
        let (buffer, is_shared) = (buffer.map(Bytes::from_owner), requests.len() > 1);
        for request in requests {
            let own = request.blocks();
            let bytes = result.as_ref().map(|()| {
                let buffer = buffer.as_ref().expect("a completed read returns its buffer");
                buffer.slice(own.start - blocks.start..own.end - blocks.start)
            });
            let failure = self.complete_request(&request, bytes, is_shared, ticket).err();
            let state = self.reads.state_mut(ticket);
            state.reads_in_flight -= 1;
            state.error = state.error.take().or(failure);
        }
        self.submit_reads();
        self.finish_if_done(ticket);
    }

    /// Pins the record in the blocks that were read for `request`, or queues another read of it.
    fn complete_request(
        &mut self,
        &ReadRequest { key_id, meta, needs_value }: &ReadRequest,
        bytes: Result<Bytes, &io::Error>,
        is_shared: bool,
        ticket: Ticket,
    ) -> Result<(), ReadError> {
        self.log.file_mut(meta.location.file).reader_count -= 1;
        let current = self.index.find(key_id);
        if current.is_none_or(|it| (it.location, it.version) != (meta.location, meta.version)) {
            // The record was relocated or overwritten. Read it again if the key still exists.
            if let Some(meta) = current
                && !self.load_staged(key_id, &meta, ticket)
            {
                self.queue_read(ReadRequest { key_id, meta, needs_value: true }, ticket);
            }
            return Ok(());
        }
        let bytes = bytes.map_err(|error| self.report_read_error(&meta, error))?;
        let start = offset_in_block(meta.location);
        match self.verify(key_id, &meta, &bytes[start..], needs_value) {
            Verdict::Valid { is_entire } => {
                let data = ReadBytes { bytes, start, is_entire }.without_padding(&meta, is_shared);
                self.insert_loaded(key_id, &meta, data, ticket);
            }
            Verdict::Truncated => {
                self.queue_read(ReadRequest { key_id, meta, needs_value: true }, ticket);
            }
            Verdict::Corrupt => {
                let error = self.report_corruption(&meta);
                self.repair_from_cache(key_id, &meta);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Verifies that `bytes` hold the record that the index points to.
    fn verify(&self, key_id: KeyId, meta: &RecordMeta, bytes: &[u8], needs_value: bool) -> Verdict {
        let segment = self.log.file(meta.location.file).id;
        let has_key_id = |key: &[u8]| self.key_id(self.token_key.token(key), key) == key_id;
        if let Some(Record { header, mutation, .. }) = read_record(segment, bytes) {
            let is_match = header.kind != Kind::Delta
                && mutation.version == meta.version
                && has_key_id(mutation.key);
            return if is_match { Verdict::Valid { is_entire: true } } else { Verdict::Corrupt };
        }
        let is_entire = bytes.len() >= record_bytes_max(meta.payload_bytes as usize);
        if needs_value || is_entire {
            return Verdict::Corrupt;
        }
        // The key comes first in the record, and can be verified through its hashes.
        match read_key(bytes) {
            Some(key) if has_key_id(key) => Verdict::Valid { is_entire: false },
            _ => Verdict::Truncated,
        }
    }

    /// Records that the record at `location` is corrupt, and returns the error for the reader.
    pub(super) fn report_corruption(
        &mut self,
        &RecordMeta { location, is_hidden, .. }: &RecordMeta,
    ) -> ReadError {
        let file = self.log.disk.name(location.file);
        let offset = u64::from(location.offset);
        if self.damaged_locations.insert(location, is_hidden).is_none() {
            self.damaged_count += 1;
            tracing::error!(directory = %self.directory, file, offset, "a record is damaged");
        }
        self.request_images();
        self.log.mark_damaged(location.file);
        ReadError::Damaged { file, offset }
    }

    /// Counts and logs a failed read, and returns the error for the reader.
    pub(super) fn report_read_error(&mut self, meta: &RecordMeta, error: &io::Error) -> ReadError {
        let location = meta.location;
        let file = self.log.disk.name(location.file);
        let offset = u64::from(location.offset);
        self.reads.error_count += 1;
        tracing::error!(directory = %self.directory, file, offset, %error, "cannot read a record");
        // A record that salvage has left on a bad block is as good as corrupt, so a replica may replace it.
        let FileDamage { is_salvaged, has_bad_blocks, .. } = self.log.file(location.file).damage;
        if is_salvaged && has_bad_blocks {
            self.report_corruption(meta);
        }
        // Compaction frees the file if the error was transient.
        self.log.mark_damaged(location.file);
        ReadError::Disk { file, offset, reason: error.to_string() }
    }

    /// Pins a record for a ticket. Replaces an earlier copy that is stale or has only the key.
    fn insert_loaded(&mut self, key_id: KeyId, meta: &RecordMeta, data: ReadBytes, ticket: Ticket) {
        let location = meta.location;
        let FileMeta { id: segment, damage, .. } = *self.log.file(location.file);
        if damage.has_bad_blocks && data.is_entire {
            // The block has become readable again.
            let has_recovered = self.damaged_locations.remove(&location).is_some();
            if damage.is_salvaged {
                if has_recovered {
                    self.compaction.skip_backoff();
                }
                self.schedule_retry(location.file);
            }
        }
        let mut loaded = LoadedRecord { data, location, segment, pin_count: 1 };
        match self.reads.loaded.get_mut(&key_id) {
            Some(old) if old.location == location && old.data.is_entire => old.pin_count += 1,
            Some(old) => {
                loaded.pin_count += old.pin_count;
                *old = loaded;
            }
            None => _ = self.reads.loaded.insert(key_id, loaded),
        }
        self.reads.state_mut(ticket).key_ids.push(key_id);
    }

    /// Makes a ticket ready if all its reads have completed.
    fn finish_if_done(&mut self, ticket: Ticket) {
        let state = self.reads.state_mut(ticket);
        if state.reads_in_flight > 0 {
            return;
        }
        let result = state.error.take().map_or(Ok(()), Err);
        if state.purpose == Purpose::Eviction {
            self.on_victims_loaded(result.is_err());
            return self.release_loaded(ticket);
        }
        if state.purpose == Purpose::Scrub {
            self.release_loaded(ticket);
            return self.scrub.on_records_checked(ticket);
        }
        self.reads.ready.push_back((ticket, result));
    }

    pub(super) fn read_blocking(
        &mut self,
        key_id: KeyId,
        meta: &RecordMeta,
    ) -> Result<Ticket, ReadError> {
        let ticket = self.reads.open_ticket(Purpose::Client);
        if self.load_staged(key_id, meta, ticket) {
            return Ok(ticket);
        }
        let blocks = ReadRequest { key_id, meta: *meta, needs_value: true }.blocks();
        let (offset, mut bytes) = (blocks.start as u64, zeroed(blocks.len()));
        let start = offset_in_block(meta.location);
        self.reads.read_count += 1;
        let result = match self.log.disk.read_blocking(meta.location.file, offset, &mut bytes) {
            Err(error) => Err(self.report_read_error(meta, &error)),
            Ok(()) => match self.verify(key_id, meta, &bytes[start..], true) {
                Verdict::Valid { .. } => Ok(()),
                Verdict::Truncated | Verdict::Corrupt => Err(self.report_corruption(meta)),
            },
        };
        if let Err(error) = result {
            self.reads.tickets.remove(&ticket);
            return Err(error);
        }
        let data = ReadBytes { bytes: Bytes::from_owner(bytes), start, is_entire: true };
        self.insert_loaded(key_id, meta, data.without_padding(meta, false), ticket);
        Ok(ticket)
    }

    /// Drops the records loaded for a ticket.
    pub(super) fn release_loaded(&mut self, ticket: Ticket) {
        let Some(state) = self.reads.tickets.remove(&ticket) else { return };
        assert_eq!(state.reads_in_flight, 0, "a ticket must be ready before it is released");
        for key_id in state.key_ids {
            let loaded = self.reads.loaded.get_mut(&key_id).expect("a held record is loaded");
            loaded.pin_count -= 1;
            if loaded.pin_count > 0 {
                continue;
            }
            let loaded = self.reads.loaded.remove(&key_id).expect("a held record is loaded");
            let is_current =
                self.index.find(key_id).is_some_and(|it| it.location == loaded.location)
                    && self.dirty_record(key_id).is_none();
            if state.purpose == Purpose::Client && is_current {
                self.cache_loaded(&loaded);
            }
        }
    }

    /// Offers a loaded record to the cache, unless it is a tombstone or has expired.
    fn cache_loaded(&mut self, loaded: &LoadedRecord) {
        let Some(Record { mutation, .. }) = loaded.record() else { return };
        if mutation.value.is_some() && !is_expired(mutation.expires_at, self.now) {
            self.cache.put_record(self.token_key.token(mutation.key), &mutation, self.now);
        }
    }

    pub(super) fn is_reading(&self) -> bool {
        !self.reads.in_flight.is_empty() || self.scan_reads.is_reading() || self.chunks.is_reading()
    }
}

/// The result of verifying the bytes read for a record.
enum Verdict {
    /// The record, or at least its key, is valid.
    Valid { is_entire: bool },
    /// The key is longer than the bytes that were read.
    Truncated,
    /// The checksum, the key or the version is wrong.
    Corrupt,
}

const fn offset_in_block(location: Location) -> usize {
    location.offset as usize % BLOCK_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiters_for_space_retry_in_bounded_batches() {
        let mut reads = Reads::default();
        let waiting: Vec<Ticket> = (0..600).map(|_| reads.wait_for_space()).collect();
        let mut completed = Vec::new();
        for count in [WAKE_COUNT_MAX, 2 * WAKE_COUNT_MAX, 600] {
            assert!(reads.has_space_waiters());
            reads.wake_space_waiters();
            completed.extend(std::iter::from_fn(|| reads.poll_ready()).map(|(ticket, _)| ticket));
            assert_eq!(completed.len(), count);
        }
        assert_eq!((completed, reads.has_space_waiters()), (waiting, false));
    }
}
