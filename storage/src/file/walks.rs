//! Walks over records on disk: a stretch of the index at a time, read in the order of the log.
//!
//! A walk goes through keys in the order of their tokens, and in this order they lie all over the log. So a step does not
//! read its own records one by one. It has a stretch of the index read, which is much longer than the step, with as few
//! reads as the places of the records allow:
//!
//! ```text
//!   index   a  b  c  d  e  f  ...        a stretch: the next keys of a walk
//!   log     [ d  a ... b ]   [ f  c e ]  two reads
//! ```
//!
//! Only keys are kept, or keys and values for the walks of replicas. Later steps, and other walks, find them in memory.
//!
//! # Invariants
//!
//! - A stretch that was read has all records that the index had when it was selected, whoever else uses them. It stays
//!   until its tickets are released. So a step that is run again after its ticket was ready makes progress.
//! - A key belongs to its hashes, wherever its record has moved since. A value belongs to its version.
//! - Stretches are read in the order in which they were asked for.
//! - Memory does not depend on the number of keys or walks: reads under way, keys of a stretch, and stretches that nobody
//!   waits for are bounded. Stretches beyond the first few are as short as a step.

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

/// Most keys of a stretch.
const COUNT_MAX: usize = 32 << 10;
/// Keys of a stretch that are selected in one turn, which takes less than a millisecond.
const COUNT_PER_TURN: usize = 4 << 10;
/// A stretch has this many times as many keys as the one before it, up to [`COUNT_MAX`].
const GROWTH: usize = 8;
/// Bytes of a log that is read as a whole rather than here and there.
const SMALL_LOG_BYTES: u64 = 64 << 20;
/// Unread stretches beyond which further ones are short.
const LONG_COUNT_MAX: usize = 4;
/// Bytes and number of the reads under way.
const UNDER_WAY_BYTES_MAX: usize = 4 << 20;
const UNDER_WAY_COUNT_MAX: usize = 64;
/// Memory of stretches that nobody waits for, and the time for which they are kept.
const KEPT_BYTES_MAX: usize = 8 << 20;
const KEPT_TIME: Duration = Duration::from_secs(5);
/// Buffers that are kept for further reads.
const BUFFER_COUNT_MAX: usize = 4;
/// First bytes of a record that mostly contain its key.
const KEY_BYTES_GUESS: usize = 512;
/// First bytes of a record that always contain its key.
const KEY_BYTES_MAX: usize = RECORD_HEADER_BYTES + KEY_LEN_MAX;
/// Cursors of clients stand at tokens that are multiples of this.
const STOP: u64 = 1 << 11;

/// The stretches of all walks.
#[derive(Default)]
pub(super) struct Walks {
    /// In the order in which they were asked for.
    stretches: Vec<Stretch>,
    last_number: u64,
    under_way: BTreeMap<OpId, Chunk>,
    under_way_bytes: usize,
    /// Stretches by the tickets that keep them.
    held: BTreeMap<Ticket, u64>,
    buffers: Vec<Buffer>,
}

impl Walks {
    pub(super) fn is_reading(&self) -> bool {
        !self.under_way.is_empty()
    }

    /// True when an operation is a read for a walk.
    pub(super) fn is_for(&self, id: OpId) -> bool {
        self.under_way.contains_key(&id)
    }

    /// True when the next turn has keys to select.
    pub(super) fn is_selecting(&self) -> bool {
        self.stretches.iter().any(|it| it.selecting.is_some())
    }

    /// Memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        let buffers: usize = self.buffers.iter().map(Buffer::capacity).sum();
        let stretches: usize = self.stretches.iter().map(Stretch::memory_bytes).sum();
        self.under_way_bytes + buffers + stretches
    }

    /// The key with these hashes, if a walk has read it.
    pub(super) fn key(&self, ident: Ident) -> Option<&[u8]> {
        self.stretches.iter().find_map(|it| it.find(ident)).map(|found| found.key)
    }

    /// The record of a version, without its expiry, if a walk has read it.
    pub(super) fn record(&self, ident: Ident, version: Version) -> Option<Mutation<'_>> {
        let with_values = self.stretches.iter().filter(|it| it.content == Content::Records);
        let mut found = with_values.filter_map(|it| it.find(ident));
        found.find(|found| found.version == version).filter(|found| found.value.is_some())
    }

    /// The end of what was read from a position on; `None` if it was not.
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

    /// Ends the hold of a ticket. Returns false for the ticket of another read.
    fn release(&mut self, ticket: Ticket, now: Instant) -> bool {
        let Some(number) = self.held.remove(&ticket) else { return false };
        let stretch = self.stretches.iter_mut().find(|it| it.number == number);
        let stretch = stretch.expect("a stretch stays until its tickets are released");
        stretch.held_count -= 1;
        stretch.used_at = now;
        while self.kept_bytes() > KEPT_BYTES_MAX {
            let kept = (0..self.stretches.len()).filter(|at| self.stretches[*at].is_kept());
            let oldest = kept.min_by_key(|at| self.stretches[*at].used_at);
            self.stretches.remove(oldest.expect("a stretch is kept"));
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

    /// Reads nothing more. No walk may go on after that.
    pub(super) fn give_up(&mut self) {
        for stretch in &mut self.stretches {
            stretch.selecting = None;
            stretch.unread.clear();
        }
    }
}

impl<D: Disk> FileStorage<D> {
    /// Has the keys from a position on read, of which `first` is needed.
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

    /// Has these records read: all that a walk of a replica wants from one position to another.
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

    /// The number of keys for a stretch that begins at a position.
    fn count_max(&self, from: u64, budget: usize) -> usize {
        let stretches = &self.walks.stretches;
        if stretches.iter().filter(|it| !it.is_read()).count() >= LONG_COUNT_MAX {
            return budget;
        }
        let files = self.log.files.iter().flatten();
        if files.map(|file| u64::from(file.data_end)).sum::<u64>() <= SMALL_LOG_BYTES {
            return COUNT_MAX;
        }
        // Who has come here step by step will probably go on.
        let before = stretches.iter().find(|it| it.end == Some(from));
        before.map_or(budget, |it| it.count_max * GROWTH).clamp(budget, COUNT_MAX)
    }

    /// What a step can show up to a record that is not in memory: the number of records, and the next token. `None` if the
    /// step has to have something read first.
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
        // Keys with one position are shown together.
        let count = found.partition_point(|it| position(it) < missing);
        let last = position(found[..count].last()?);
        let end = if read_until > last { missing.min(read_until) } else { missing };
        let token = self.range.token_at(end)?;
        let stop = Token(token.0 & !(STOP - 1));
        let is_between = stop >= self.range.first() && self.range.position(stop) > last;
        Some((count, if is_between { stop } else { token }))
    }

    /// Goes on with all walks. Called in each turn.
    pub(super) fn go_on_walking(&mut self) {
        if self.walks.stretches.is_empty() {
            return;
        }
        self.select_keys();
        self.read_on();
        self.walks.forget_unused(self.log.now());
    }

    /// Selects the next keys of one stretch.
    fn select_keys(&mut self) {
        let Some(at) = self.walks.stretches.iter().position(|it| it.selecting.is_some()) else {
            return;
        };
        let mut stretch = self.walks.stretches.remove(at);
        let from = stretch.selecting.take().expect("the stretch is being selected");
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

    /// True when a walk over keys shows the record.
    pub(super) fn shows_key(&self, known: &Indexed) -> bool {
        let is_live = !known.is_tombstone && !is_past(known.expires_at, self.now);
        is_live && !self.damaged_places.contains(&known.place)
    }

    /// Starts reads, of the oldest stretch first, and reports what was read.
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

    /// The next records that one read brings; `None` if the others are in memory or gone.
    fn next_chunk(&self, stretch: &mut Stretch) -> Option<Chunk> {
        let mut chunk: Option<Chunk> = None;
        while let Some(Unread { item, whole_bytes, .. }) = stretch.unread.last().copied() {
            let known =
                stretch.ident(item).and_then(|ident| Some((ident, self.index.find(ident)?)));
            // Others may have been deleted since, or the stretch was shortened.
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

    /// Keeps what a walk needs of a record. Returns false if it is not in the bytes.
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

    /// Handles the end of a read for a walk.
    pub(super) fn complete_chunk(
        &mut self,
        id: OpId,
        result: &io::Result<()>,
        buffer: Option<Buffer>,
    ) {
        let chunk = self.walks.under_way.remove(&id).expect("a read ends once");
        self.walks.under_way_bytes -= chunk.len();
        self.log.file_mut(chunk.file).reader_count -= 1;
        let segment = self.log.file(chunk.file).id;
        let mut stretches = self.walks.stretches.iter();
        let at = stretches.position(|it| it.number == chunk.stretch);
        let at = at.expect("a stretch stays while it is read");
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
            // Another record of the chunk may be at fault, or the key is long.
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

    /// The error for a record that cannot be read; `None` if it is not needed any more.
    fn lost(&mut self, part: &Part, result: &io::Result<()>) -> Option<ReadError> {
        self.index.find(part.ident).filter(|it| it.place == part.known.place)?;
        if let Err(error) = result {
            return Some(self.unreadable(part.known.place, error));
        }
        let error = self.damaged(part.known.place);
        self.mend_from_cache(part.ident, &part.known);
        Some(error)
    }

    /// Releases a ticket of a walk. Returns false for the ticket of another read.
    pub(super) fn release_walk(&mut self, ticket: Ticket) -> bool {
        self.walks.release(ticket, self.log.now())
    }
}
