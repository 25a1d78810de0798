//! Read-ahead for scans of on-disk records: one window of the index at a time, read in WAL order.
//!
//! A scan visits keys in token order, and in that order their records are scattered across the WAL.
//! A step therefore does not read its records individually. It requests a *window* of the index,
//! usually much longer than the step, which is read with as few disk reads as the locations of its
//! records allow:
//!
//! ```text
//!   index   a  b  c  d  e  f  ...        a window: the next keys of a scan
//!   WAL     [ d  a ... b ]   [ f  c e ]  two reads
//! ```
//!
//! A window retains only keys or, for replication scans, keys and values. Later steps and other
//! scans find them in memory.
//!
//! # Invariants
//!
//! - A window that has been read contains all records that the index had when it was selected,
//!   regardless of who else uses them, and stays in memory until its tickets are released. A step
//!   that is repeated after its ticket became ready therefore makes progress.
//! - A cached key is identified by its hashes and stays valid if its record moves. A cached value
//!   is valid only for its version.
//! - Windows are read in the order in which they were requested.
//! - Memory use does not depend on the number of keys or scans. In-flight reads, the keys of a
//!   window, and unreferenced windows are all bounded. Windows beyond the first few are only as
//!   long as a step.

mod chunk;
mod stretch;

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use gridkv_cluster::{Instant, Mutation, Token, Version};

use self::chunk::{Chunk, Part};
pub(super) use self::stretch::Content;
use self::stretch::{Stretch, Unread};
use super::accepted::Visit;
use super::format::{RECORD_HEADER_BYTES, SegmentId, read_key, read_record, record_bytes_max};
use super::index::{Ident, Indexed};
use super::{FileStorage, is_past};
use crate::backend::{ReadError, Ticket};
use crate::disk::{BLOCK_BYTES, Buffer, Disk, Op, OpId};
use crate::table::item::KEY_LEN_MAX;

/// Maximum number of keys in a window.
const COUNT_MAX: usize = 32 << 10;
/// Number of keys selected for a window per event loop iteration, which takes less than a
/// millisecond.
const COUNT_PER_TURN: usize = 4 << 10;
/// Growth factor from one window of a scan to the next, up to [`COUNT_MAX`] keys.
const GROWTH: usize = 8;
/// A WAL of up to this many bytes is cheap to read in full, so its windows start at the maximum
/// size.
const SMALL_LOG_BYTES: u64 = 64 << 20;
/// With this many unread windows, further windows are only as long as a step.
const LONG_COUNT_MAX: usize = 4;
/// Limits on the bytes and the number of in-flight reads.
const UNDER_WAY_BYTES_MAX: usize = 4 << 20;
const UNDER_WAY_COUNT_MAX: usize = 64;
/// Memory limit and retention time for unreferenced windows.
const KEPT_BYTES_MAX: usize = 8 << 20;
const KEPT_TIME: Duration = Duration::from_secs(5);
/// Number of buffers pooled for further reads.
const BUFFER_COUNT_MAX: usize = 4;
/// Length of a record prefix that usually contains the key.
const KEY_BYTES_GUESS: usize = 512;
/// Length of a record prefix that always contains the key.
const KEY_BYTES_MAX: usize = RECORD_HEADER_BYTES + KEY_LEN_MAX;
/// Client cursors can only represent tokens that are multiples of this.
const STOP: u64 = 1 << 11;

/// The read-ahead windows of all scans.
#[derive(Default)]
pub(super) struct Walks {
    /// The windows, in the order in which they were requested.
    stretches: Vec<Stretch>,
    last_number: u64,
    under_way: BTreeMap<OpId, Chunk>,
    under_way_bytes: usize,
    /// The number of the window that each ready ticket holds in memory.
    held: BTreeMap<Ticket, u64>,
    buffers: Vec<Buffer>,
}

impl Walks {
    pub(super) fn is_reading(&self) -> bool {
        !self.under_way.is_empty()
    }

    /// Returns true if the operation is a read for a scan.
    pub(super) fn is_for(&self, id: OpId) -> bool {
        self.under_way.contains_key(&id)
    }

    /// Returns true if the next event loop iteration has keys to select.
    pub(super) fn is_selecting(&self) -> bool {
        self.stretches.iter().any(|it| it.selecting.is_some())
    }

    /// Returns the memory used, in bytes.
    pub(super) fn bytes(&self) -> usize {
        let buffers: usize = self.buffers.iter().map(Buffer::capacity).sum();
        let stretches: usize = self.stretches.iter().map(Stretch::memory_bytes).sum();
        self.under_way_bytes + buffers + stretches
    }

    /// Returns the key with these hashes, if a scan has read it.
    pub(super) fn key(&self, ident: Ident) -> Option<&[u8]> {
        self.stretches.iter().find_map(|it| it.find(ident)).map(|found| found.key)
    }

    /// Returns the record with this version, without its expiry, if a scan has read it.
    pub(super) fn record(&self, ident: Ident, version: Version) -> Option<Mutation<'_>> {
        let with_values = self.stretches.iter().filter(|it| it.content == Content::Records);
        let mut found = with_values.filter_map(|it| it.find(ident));
        found.find(|found| found.version == version).filter(|found| found.value.is_some())
    }

    /// Returns the end of the range that has been read starting at position `from`, or `None` if
    /// `from` has not been read.
    fn read_until(&self, content: Content, from: u64) -> Option<u64> {
        let read = self.stretches.iter().filter(|it| it.content == content && it.is_read());
        read.filter(|it| it.spans(from)).map(|it| it.end.unwrap_or(u64::MAX)).max()
    }

    fn add(&mut self, mut stretch: Stretch, ticket: Ticket) {
        self.last_number += 1;
        stretch.number = self.last_number;
        stretch.waiting.push(ticket);
        self.stretches.push(stretch);
    }

    fn has_room(&self) -> bool {
        self.under_way_bytes < UNDER_WAY_BYTES_MAX && self.under_way.len() < UNDER_WAY_COUNT_MAX
    }

    /// Releases a ticket's hold on its window. Returns false if the ticket does not belong to a
    /// scan.
    fn release(&mut self, ticket: Ticket, now: Instant) -> bool {
        let Some(number) = self.held.remove(&ticket) else { return false };
        let stretch = self.stretches.iter_mut().find(|it| it.number == number);
        let stretch = stretch.expect("a window outlives its tickets");
        stretch.held_count -= 1;
        stretch.used_at = now;
        while self.kept_bytes() > KEPT_BYTES_MAX {
            let kept = (0..self.stretches.len()).filter(|at| self.stretches[*at].is_kept());
            let oldest = kept.min_by_key(|at| self.stretches[*at].used_at);
            self.stretches.remove(oldest.expect("an unreferenced window exists"));
        }
        true
    }

    fn kept_bytes(&self) -> usize {
        self.stretches.iter().filter(|it| it.is_kept()).map(Stretch::memory_bytes).sum()
    }

    fn forget_unused(&mut self, now: Instant) {
        self.stretches.retain(|it| !it.is_kept() || it.used_at + KEPT_TIME > now);
        if self.stretches.is_empty() {
            self.buffers = Vec::new();
        }
    }

    /// Cancels all reads that have not started. No scan may continue afterwards.
    pub(super) fn give_up(&mut self) {
        for stretch in &mut self.stretches {
            stretch.selecting = None;
            stretch.unread.clear();
        }
    }
}

impl<D: Disk> FileStorage<D> {
    /// Requests the keys from position `from` onwards. The caller needs at least the key `first`.
    pub(super) fn fetch_keys(&mut self, from: u64, first: Ident, budget: usize) -> Ticket {
        let ticket = self.reads.ticket();
        let being_read = |it: &&mut Stretch| {
            it.content == Content::Keys && !it.is_read() && it.has_selected(first)
        };
        if let Some(stretch) = self.walks.stretches.iter_mut().find(being_read) {
            stretch.waiting.push(ticket);
            return ticket;
        }
        let count_max = self.count_max(from, budget.clamp(1, COUNT_MAX));
        let mut stretch = Stretch::new(Content::Keys, from, count_max);
        stretch.selecting = Some(from);
        self.walks.add(stretch, ticket);
        self.select_keys();
        self.read_on();
        ticket
    }

    /// Requests the given records: all that a replication scan wants between two positions.
    pub(super) fn fetch_records(
        &mut self,
        from: u64,
        end: Option<u64>,
        wanted: &[Visit],
    ) -> Ticket {
        let ticket = self.reads.ticket();
        let mut stretch = Stretch::new(Content::Records, from, COUNT_MAX);
        for visit in wanted {
            stretch.add(visit.ident, visit.known.place);
            if let Some(mutation) = self.mutation_of(visit) {
                stretch.put_last(&mutation);
            }
        }
        stretch.end_selection(end);
        self.walks.add(stretch, ticket);
        self.read_on();
        ticket
    }

    /// Returns the number of keys for a window that starts at position `from`.
    fn count_max(&self, from: u64, budget: usize) -> usize {
        let stretches = &self.walks.stretches;
        if stretches.iter().filter(|it| !it.is_read()).count() >= LONG_COUNT_MAX {
            return budget;
        }
        let files = self.log.files.iter().flatten();
        if files.map(|file| u64::from(file.data_end)).sum::<u64>() <= SMALL_LOG_BYTES {
            return COUNT_MAX;
        }
        // A scan that has consumed the previous window will probably continue.
        let before = stretches.iter().find(|it| it.end == Some(from));
        before.map_or(budget, |it| it.count_max * GROWTH).clamp(budget, COUNT_MAX)
    }

    /// Shortens a step so that it ends before a record that is not in memory. Returns the number of
    /// records to visit and the token at which to resume, or `None` if the step must wait for a
    /// read first.
    pub(super) fn cut_before<T>(
        &self,
        content: Content,
        from: u64,
        found: &[T],
        missing: usize,
        position: impl Fn(&T) -> u64,
    ) -> Option<(usize, Token)> {
        let read_until = self.walks.read_until(content, from)?;
        let missing = position(&found[missing]);
        // Keys with the same position are visited together.
        let count = found.partition_point(|it| position(it) < missing);
        let last = position(found[..count].last()?);
        let end = if read_until > last { missing.min(read_until) } else { missing };
        let token = self.range.token_at(end)?;
        let stop = Token(token.0 & !(STOP - 1));
        let is_between = stop >= self.range.first() && self.range.position(stop) > last;
        Some((count, if is_between { stop } else { token }))
    }

    /// Advances the read-ahead of all scans. Called once per event loop iteration.
    pub(super) fn go_on_walking(&mut self) {
        if self.walks.stretches.is_empty() {
            return;
        }
        self.select_keys();
        self.read_on();
        self.walks.forget_unused(self.log.now());
    }

    /// Selects the next keys for one window.
    fn select_keys(&mut self) {
        let Some(at) = self.walks.stretches.iter().position(|it| it.selecting.is_some()) else {
            return;
        };
        let mut stretch = self.walks.stretches.remove(at);
        let from = stretch.selecting.take().expect("the window is being selected");
        let budget = (stretch.count_max - stretch.count()).min(COUNT_PER_TURN);
        let next = self.index.walk(from, u64::MAX, budget, &mut |ident, known| {
            if self.shows_key(&known) {
                stretch.add(ident, known.place);
                if let Some(key) = self.key_of(ident, &known) {
                    stretch.put_last(&Mutation::new(key, None, known.version));
                }
            }
        });
        if next.is_some() && stretch.wants_more() {
            stretch.selecting = next;
        } else {
            stretch.end_selection(next);
        }
        self.walks.stretches.insert(at, stretch);
    }

    /// Returns true if a key scan includes the record.
    pub(super) fn shows_key(&self, known: &Indexed) -> bool {
        let is_live = !known.is_tombstone && !is_past(known.expires_at, self.now);
        is_live && !self.damaged_places.contains(&known.place)
    }

    /// Submits reads, oldest window first, and makes the tickets of completed windows ready.
    fn read_on(&mut self) {
        while self.walks.has_room() {
            let mut stretches = self.walks.stretches.iter();
            let Some(at) = stretches.position(Stretch::has_unread) else { break };
            let mut stretch = self.walks.stretches.remove(at);
            if let Some(chunk) = self.next_chunk(&mut stretch) {
                self.start_chunk(&mut stretch, chunk);
            }
            self.walks.stretches.insert(at, stretch);
        }
        for stretch in self.walks.stretches.iter_mut().filter(|it| it.is_read()) {
            for ticket in stretch.waiting.drain(..) {
                stretch.held_count += 1;
                self.walks.held.insert(ticket, stretch.number);
                let result = stretch.error.clone().map_or(Ok(()), Err);
                self.reads.tell(ticket, result);
            }
        }
    }

    fn start_chunk(&mut self, stretch: &mut Stretch, mut chunk: Chunk) {
        chunk.stretch = stretch.number;
        stretch.reading_count += 1;
        self.log.file_mut(chunk.file).reader_count += 1;
        let mut buffer = self.walks.buffers.pop().unwrap_or_default();
        buffer.resize(chunk.len(), 0);
        let op = Op::Read { file: chunk.file, offset: chunk.offset as u64, buffer };
        let id = self.log.disk.start(op);
        self.reads.count += 1;
        self.walks.under_way_bytes += chunk.len();
        self.walks.under_way.insert(id, chunk);
    }

    /// Collects the next records that a single read can cover. Returns `None` if all remaining
    /// records are in memory or gone.
    fn next_chunk(&self, stretch: &mut Stretch) -> Option<Chunk> {
        let mut chunk: Option<Chunk> = None;
        while let Some(Unread { item, whole_bytes, .. }) = stretch.unread.last().copied() {
            let known =
                stretch.ident(item).and_then(|ident| Some((ident, self.index.find(ident)?)));
            // The key may have been deleted since it was selected, or the window may have been
            // shortened.
            let Some((ident, known)) = known else {
                stretch.unread.pop();
                continue;
            };
            let needs_value = stretch.content == Content::Records && !known.is_tombstone;
            let is_alone = whole_bytes.is_some();
            let bytes = match whole_bytes {
                Some(bytes) => bytes,
                None if needs_value => record_bytes_max(known.payload_bytes as usize),
                None => record_bytes_max(known.payload_bytes as usize).min(KEY_BYTES_GUESS),
            };
            let part = Part { item, ident, known, bytes, needs_value };
            if let Some(staged) = self.log.staged(known.place) {
                let segment = self.log.file(known.place.file).id;
                self.take(stretch, segment, &part, staged);
            } else if let Some(chunk) = &mut chunk {
                if is_alone || !chunk.add(part) {
                    break;
                }
            } else {
                chunk = Some(Chunk::new(part));
                if is_alone {
                    stretch.unread.pop();
                    break;
                }
            }
            stretch.unread.pop();
        }
        chunk
    }

    /// Stores the key or record that the scan needs in the window. Returns false if `bytes` do not
    /// contain it.
    fn take(&self, stretch: &mut Stretch, segment: SegmentId, part: &Part, bytes: &[u8]) -> bool {
        let is_meant = |key: &&[u8]| self.ident(self.token_key.token(key), key) == part.ident;
        if !part.needs_value {
            let key = read_key(bytes).filter(is_meant);
            return key.is_some_and(|key| {
                stretch.put(part.item, &Mutation::new(key, None, part.known.version))
            });
        }
        let record = read_record(segment, bytes).map(|record| record.mutation);
        let record = record.filter(|it| it.version == part.known.version && is_meant(&it.key));
        record.is_some_and(|it| stretch.put(part.item, &it))
    }

    /// Handles the completion of a read for a scan.
    pub(super) fn complete_chunk(
        &mut self,
        id: OpId,
        result: &io::Result<()>,
        buffer: Option<Buffer>,
    ) {
        let chunk = self.walks.under_way.remove(&id).expect("a read completes only once");
        self.walks.under_way_bytes -= chunk.len();
        self.log.file_mut(chunk.file).reader_count -= 1;
        let segment = self.log.file(chunk.file).id;
        let mut stretches = self.walks.stretches.iter();
        let at = stretches.position(|it| it.number == chunk.stretch);
        let at = at.expect("a window outlives its reads");
        let mut stretch = self.walks.stretches.remove(at);
        stretch.reading_count -= 1;
        let bytes = buffer.filter(|_| result.is_ok());
        for part in &chunk.parts {
            let found = bytes.as_ref().map(|bytes| &bytes[chunk.place_of(part)..]);
            if found.is_some_and(|found| self.take(&mut stretch, segment, part, found)) {
                continue;
            }
            let whole_bytes = record_bytes_max(part.known.payload_bytes as usize);
            let whole_bytes =
                if part.needs_value { whole_bytes } else { whole_bytes.min(KEY_BYTES_MAX) };
            // Retry the record on its own: the error may be due to another record in the chunk, or
            // the key may be long.
            if chunk.parts.len() > 1 || part.bytes < whole_bytes {
                stretch.put_back(part, whole_bytes);
            } else if let Some(error) = self.lost(part, result) {
                stretch.error.get_or_insert(error);
            }
        }
        stretch.keep_within_bounds();
        self.walks.stretches.insert(at, stretch);
        let buffers = &mut self.walks.buffers;
        buffers.extend(bytes.filter(|it| it.len() <= chunk::BYTES_MAX + BLOCK_BYTES));
        buffers.truncate(BUFFER_COUNT_MAX);
        self.read_on();
    }

    /// Returns the error for an unreadable record, or `None` if the record is no longer needed.
    fn lost(&mut self, part: &Part, result: &io::Result<()>) -> Option<ReadError> {
        self.index.find(part.ident).filter(|it| it.place == part.known.place)?;
        if let Err(error) = result {
            return Some(self.unreadable(part.known.place, error));
        }
        let error = self.damaged(part.known.place);
        self.mend_from_cache(part.ident, &part.known);
        Some(error)
    }

    /// Releases a scan's ticket. Returns false if the ticket does not belong to a scan.
    pub(super) fn release_walk(&mut self, ticket: Ticket) -> bool {
        self.walks.release(ticket, self.log.now())
    }
}
