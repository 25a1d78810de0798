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
//! A scan of keys first reads the window's part of each segment's [key list](super::format::key_list), which
//! usually leaves no record to read.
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
//! - Memory use does not depend on the number of scans. In-flight reads, the keys of a
//!   window, and unreferenced windows are all bounded. Windows beyond the first few are only as
//!   long as a step.

mod chunk;
mod lists;
mod window;

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

use gridkv_cluster::{Instant, Mutation, Token, Version};

use self::chunk::{Chunk, ChunkRecord};
use self::lists::ListRead;
pub(super) use self::window::ScanMode;
use self::window::{PendingRead, ScanWindow};
use super::FileStorage;
use super::format::key_list::Directory;
use super::format::{
    Kind, RECORD_HEADER_BYTES, SegmentId, read_key, read_record, record_bytes_max,
};
use super::index::{KeyId, RecordMeta};
use super::replication::ScanItem;
use crate::backend::{ReadError, Ticket};
use crate::disk::{BLOCK_BYTES, Buffer, Disk, FileId, OpId};
use crate::table::item::KEY_LEN_MAX;

/// A window may have this many keys for each segment, within these bounds. Each segment costs it a read.
const WINDOW_KEYS_PER_SEGMENT: usize = 128;
const WINDOW_KEYS: RangeInclusive<usize> = 32 << 10..=256 << 10;
/// Keys selected for a window per event loop iteration, which takes less than a millisecond.
const KEYS_PER_TICK: usize = 4 << 10;
/// Growth factor from one window of a scan to the next.
const WINDOW_GROWTH: usize = 8;
/// A WAL up to this size is cheap to read in full, so its windows start at the maximum size.
const SMALL_LOG_BYTES: u64 = 64 << 20;
/// With this many unread windows, further windows are only as long as a step.
const LONG_WINDOW_COUNT_MAX: usize = 4;
/// Limits on the bytes and the number of in-flight reads.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
const IN_FLIGHT_COUNT_MAX: usize = 64;
/// Unreferenced windows may have this many bytes for each key of the longest, and are kept for this time.
const UNREFERENCED_BYTES_PER_KEY: usize = 256;
const RETENTION_TIME: Duration = Duration::from_secs(5);
/// Number of buffers pooled for further reads.
const BUFFER_COUNT_MAX: usize = 4;
/// Length of a record prefix that usually contains the key.
const KEY_BYTES_GUESS: usize = 512;
/// Length of a record prefix that always contains the key.
const KEY_BYTES_MAX: usize = RECORD_HEADER_BYTES + KEY_LEN_MAX;
/// Client cursors can only represent tokens that are multiples of this.
const CURSOR_ALIGNMENT: u64 = 1 << 18;

/// The read-ahead windows of all scans.
#[derive(Default)]
pub(super) struct ScanReads {
    /// The windows, in the order in which they were requested.
    windows: Vec<ScanWindow>,
    last_window_id: u64,
    in_flight: BTreeMap<OpId, Chunk>,
    /// The reads of key lists, with their sizes.
    lists_in_flight: BTreeMap<OpId, (ListRead, usize)>,
    in_flight_bytes: usize,
    /// The directories of the key lists that the current scans have used.
    directories: BTreeMap<SegmentId, Directory>,
    /// The id of the window that each ready ticket holds in memory.
    pinned: BTreeMap<Ticket, u64>,
    buffers: Vec<Buffer>,
}

impl ScanReads {
    pub(super) fn is_reading(&self) -> bool {
        self.in_flight_bytes > 0
    }

    pub(super) fn owns_op(&self, id: OpId) -> bool {
        self.in_flight.contains_key(&id) || self.lists_in_flight.contains_key(&id)
    }

    /// Returns true if the next event loop iteration has keys to select.
    pub(super) fn is_selecting(&self) -> bool {
        self.windows.iter().any(|it| it.select_from.is_some())
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let buffers: usize = self.buffers.iter().map(Buffer::capacity).sum();
        let windows: usize = self.windows.iter().map(ScanWindow::memory_bytes).sum();
        let directories: usize = self.directories.values().map(Directory::memory_bytes).sum();
        self.in_flight_bytes + buffers + windows + directories
    }

    /// Returns the key with these hashes, if a scan has read it.
    pub(super) fn key(&self, key_id: KeyId) -> Option<&[u8]> {
        self.windows.iter().find_map(|it| it.find(key_id)).map(|found| found.key)
    }

    /// Returns the record with this version, without its expiry, if a scan has read it.
    pub(super) fn record(&self, key_id: KeyId, version: Version) -> Option<Mutation<'_>> {
        let with_values = self.windows.iter().filter(|it| it.mode == ScanMode::Records);
        let mut found = with_values.filter_map(|it| it.find(key_id));
        found.find(|found| found.version == version).filter(|found| found.value.is_some())
    }

    /// Returns the end of the range that has been read starting at position `from`, or `None` if
    /// `from` has not been read.
    fn loaded_end(&self, mode: ScanMode, from: u64) -> Option<u64> {
        let read = self.windows.iter().filter(|it| it.mode == mode && it.is_loaded());
        read.filter(|it| it.contains(from)).map(|it| it.end.unwrap_or(u64::MAX)).max()
    }

    /// Registers a new window, with `ticket` as its first waiter.
    fn add(&mut self, mut window: ScanWindow, ticket: Ticket) {
        self.last_window_id += 1;
        window.id = self.last_window_id;
        window.waiters.push(ticket);
        self.windows.push(window);
    }

    fn can_submit(&self) -> bool {
        self.in_flight_bytes < IN_FLIGHT_BYTES_MAX
            && self.in_flight.len() + self.lists_in_flight.len() < IN_FLIGHT_COUNT_MAX
    }

    /// Unpins a ticket's window. Returns false if the ticket does not belong to a scan.
    pub(super) fn release(&mut self, ticket: Ticket, now: Instant) -> bool {
        let Some(id) = self.pinned.remove(&ticket) else { return false };
        let window = self.windows.iter_mut().find(|it| it.id == id);
        let window = window.expect("a window outlives its tickets");
        window.pin_count -= 1;
        window.used_at = now;
        let count_max =
            self.windows.iter().map(|it| it.count_max).fold(*WINDOW_KEYS.start(), usize::max);
        while self.unreferenced_bytes() > count_max * UNREFERENCED_BYTES_PER_KEY {
            let unreferenced =
                (0..self.windows.len()).filter(|at| self.windows[*at].is_unreferenced());
            let oldest = unreferenced.min_by_key(|at| self.windows[*at].used_at);
            self.windows.remove(oldest.expect("an unreferenced window exists"));
        }
        true
    }

    /// Keeps the windows in which a scan continues at `position`, however slow its client is.
    pub(super) fn touch(&mut self, position: u64, now: Instant) {
        self.windows.iter_mut().filter(|it| it.contains(position)).for_each(|it| it.used_at = now);
    }

    fn unreferenced_bytes(&self) -> usize {
        self.windows.iter().filter(|it| it.is_unreferenced()).map(ScanWindow::memory_bytes).sum()
    }

    /// Drops the windows that have been unreferenced for longer than the retention time.
    fn drop_stale_windows(&mut self, now: Instant) {
        self.windows.retain(|it| !it.is_unreferenced() || it.used_at + RETENTION_TIME > now);
        if self.windows.is_empty() {
            self.buffers = Vec::new();
            self.directories.clear();
        }
    }

    /// Cancels all reads that have not started. No scan may continue afterwards.
    pub(super) fn cancel(&mut self) {
        for window in &mut self.windows {
            window.select_from = None;
            window.lists.clear();
            window.unread.clear();
        }
    }
}

impl<D: Disk> FileStorage<D> {
    /// Requests the keys from position `from` onwards. The caller needs at least the key `first`.
    pub(super) fn fetch_keys(&mut self, from: u64, first: KeyId, budget: usize) -> Ticket {
        let ticket = self.reads.new_ticket();
        let being_read = |window: &&mut ScanWindow| {
            window.mode == ScanMode::Keys && !window.is_loaded() && window.has_selected(first)
        };
        if let Some(window) = self.scan_reads.windows.iter_mut().find(being_read) {
            window.waiters.push(ticket);
            return ticket;
        }
        let count_max = self.window_size(from, budget.clamp(1, *WINDOW_KEYS.start()));
        let mut window = ScanWindow::new(ScanMode::Keys, from, count_max);
        window.select_from = Some(from);
        self.scan_reads.add(window, ticket);
        self.select_keys();
        self.submit_scan_reads();
        ticket
    }

    /// Requests the given records: all that a replication scan wants between two positions.
    pub(super) fn fetch_records(
        &mut self,
        from: u64,
        end: Option<u64>,
        items: &[ScanItem],
    ) -> Ticket {
        let ticket = self.reads.new_ticket();
        let mut window = ScanWindow::new(ScanMode::Records, from, items.len());
        for item in items {
            window.add(item.key_id, item.meta.location);
            if let Some(mutation) = self.resident_mutation(item) {
                window.put_last(&mutation);
            }
        }
        window.end = end;
        self.scan_reads.add(window, ticket);
        self.submit_scan_reads();
        ticket
    }

    /// Returns the number of keys for a window that starts at position `from`.
    fn window_size(&self, from: u64, budget: usize) -> usize {
        let windows = &self.scan_reads.windows;
        if windows.iter().filter(|it| !it.is_loaded()).count() >= LONG_WINDOW_COUNT_MAX {
            return budget;
        }
        let files = self.log.files.iter().flatten();
        if files.map(|file| u64::from(file.data_end)).sum::<u64>() <= SMALL_LOG_BYTES {
            return *WINDOW_KEYS.start();
        }
        // A scan that has consumed the previous window will probably continue.
        // Keys in memory may have taken it a little further.
        let ends_near = |it: &&ScanWindow| {
            it.mode == ScanMode::Keys
                && it.end.is_some_and(|end| end <= from && from - end <= end - it.start)
        };
        let previous_max = windows.iter().filter(ends_near).map(|it| it.count_max).max();
        let count_max = (self.log.files.len() * WINDOW_KEYS_PER_SEGMENT)
            .clamp(*WINDOW_KEYS.start(), *WINDOW_KEYS.end());
        previous_max.map_or(budget, |it| it * WINDOW_GROWTH).clamp(budget, count_max)
    }

    /// Shortens a step so that it ends before a record that is not in memory. Returns the number of
    /// records to visit and the token at which to resume, or `None` if the step must wait for a
    /// read first.
    pub(super) fn truncate_step(
        &self,
        mode: ScanMode,
        from: u64,
        items: &[ScanItem],
        missing_index: usize,
    ) -> Option<(usize, Token)> {
        let loaded_end = self.scan_reads.loaded_end(mode, from)?;
        let missing = items[missing_index].key_id.position;
        // Keys with the same position are visited together.
        let count = items.partition_point(|item| item.key_id.position < missing);
        let last = items[..count].last()?.key_id.position;
        let end = if loaded_end > last { missing.min(loaded_end) } else { missing };
        let token = self.range.token_at(end)?;
        let aligned = Token(token.0 & !(CURSOR_ALIGNMENT - 1));
        let is_between = aligned >= self.range.first() && self.range.position(aligned) > last;
        Some((count, if is_between { aligned } else { token }))
    }

    /// Advances the read-ahead of all scans. Called once per event loop iteration.
    pub(super) fn advance_scans(&mut self) {
        if self.scan_reads.windows.is_empty() {
            return;
        }
        self.select_keys();
        self.submit_scan_reads();
        self.scan_reads.drop_stale_windows(self.log.now());
    }

    /// Selects the next keys for one window.
    fn select_keys(&mut self) {
        let mut windows = self.scan_reads.windows.iter();
        let Some(at) = windows.position(|it| it.select_from.is_some()) else { return };
        // Take the window out while it is filled, because `resident_key` searches the others.
        let mut window = self.scan_reads.windows.remove(at);
        let from = window.select_from.take().expect("the window is being selected");
        let budget = (window.count_max - window.item_count()).min(KEYS_PER_TICK);
        let next = self.index.scan(from, u64::MAX, budget, &mut |key_id, meta| {
            if self.is_scannable(&meta) {
                window.add(key_id, meta.location);
                if let Some(key) = self.resident_key(key_id, &meta) {
                    window.put_last(&Mutation::new(key, None, meta.version));
                }
            }
        });
        if next.is_some() && window.can_select_more() {
            window.select_from = next;
        } else {
            window.end = next;
            self.plan_lists(&mut window);
        }
        self.scan_reads.windows.insert(at, window);
    }

    /// Returns true if a key scan includes the record. One on a bad block may become readable again, so a scan
    /// fails rather than omit it.
    pub(super) fn is_scannable(&self, meta: &RecordMeta) -> bool {
        meta.is_live(self.now)
            && !meta.is_hidden
            && (!self.damaged_locations.contains_key(&meta.location)
                || self.log.file(meta.location.file).damage.has_bad_blocks)
    }

    /// Submits reads, oldest window first, and makes the tickets of completed windows ready.
    fn submit_scan_reads(&mut self) {
        while self.scan_reads.can_submit() {
            let mut windows = self.scan_reads.windows.iter();
            let Some(at) = windows.position(ScanWindow::has_unread) else { break };
            let mut window = self.scan_reads.windows.remove(at);
            if let Some(read) = window.lists.pop() {
                self.start_list_read(&mut window, read);
            } else if let Some(chunk) = self.next_chunk(&mut window) {
                let id = self.submit_scan_read(&mut window, chunk.file, chunk.offset, chunk.len());
                self.scan_reads.in_flight.insert(id, chunk);
            }
            self.scan_reads.windows.insert(at, window);
        }
        for window in self.scan_reads.windows.iter_mut().filter(|it| it.is_loaded()) {
            for ticket in window.waiters.drain(..) {
                window.pin_count += 1;
                self.scan_reads.pinned.insert(ticket, window.id);
                let result = window.error.clone().map_or(Ok(()), Err);
                self.reads.set_ready(ticket, result);
            }
        }
    }

    /// Accounts for the end of a read, and takes out its window. Returns its place too.
    fn end_scan_read(&mut self, window_id: u64, file: FileId, len: usize) -> (usize, ScanWindow) {
        self.scan_reads.in_flight_bytes -= len;
        self.log.file_mut(file).reader_count -= 1;
        let at = self.scan_reads.windows.iter().position(|it| it.id == window_id);
        let at = at.expect("a window outlives its reads");
        let mut window = self.scan_reads.windows.remove(at);
        window.reads_in_flight -= 1;
        (at, window)
    }

    /// Puts a window back after one of its reads, and submits the next ones.
    fn resume_window(&mut self, at: usize, mut window: ScanWindow, buffer: Option<Buffer>) {
        window.shrink_to_limit();
        self.scan_reads.windows.insert(at, window);
        let buffers = &mut self.scan_reads.buffers;
        buffers.extend(buffer.filter(|it| it.len() <= chunk::BYTES_MAX + BLOCK_BYTES));
        buffers.truncate(BUFFER_COUNT_MAX);
        self.submit_scan_reads();
    }

    /// Collects the next records that a single read can cover. Returns `None` if all remaining
    /// records are in memory or gone.
    fn next_chunk(&self, window: &mut ScanWindow) -> Option<Chunk> {
        window.sort_unread();
        let mut chunk: Option<Chunk> = None;
        while let Some(PendingRead { item_index: item, full_len, .. }) =
            window.unread.last().copied()
        {
            let meta =
                window.key_id(item).and_then(|key_id| Some((key_id, self.index.find(key_id)?)));
            // The key may have been deleted since it was selected, or the window shortened.
            let Some((key_id, meta)) = meta else {
                window.unread.pop();
                continue;
            };
            let needs_value = window.mode == ScanMode::Records && !meta.is_tombstone;
            let is_solo_read = full_len.is_some();
            let bytes = match full_len {
                Some(bytes) => bytes,
                None if needs_value => record_bytes_max(meta.payload_bytes as usize),
                None => record_bytes_max(meta.payload_bytes as usize).min(KEY_BYTES_GUESS),
            };
            let wanted =
                ChunkRecord { item_index: item, key_id, meta, needed_bytes: bytes, needs_value };
            if let Some(dirty) = self.dirty_record(key_id) {
                let value = needs_value.then_some(&dirty.value[..]);
                window.put(item, &Mutation { value, ..dirty.record().mutation(&dirty.key) });
            } else if let Some(staged) = self.log.staged(meta.location) {
                let segment = self.log.file(meta.location.file).id;
                self.extract(window, segment, &wanted, staged);
            } else if let Some(chunk) = &mut chunk {
                if is_solo_read || !chunk.try_add(wanted) {
                    break;
                }
            } else {
                chunk = Some(Chunk::new(window.id, wanted));
                if is_solo_read {
                    window.unread.pop();
                    break;
                }
            }
            window.unread.pop();
        }
        chunk
    }

    /// Copies a key or record into the window. Returns false if `bytes` do not contain it.
    fn extract(
        &self,
        window: &mut ScanWindow,
        segment: SegmentId,
        wanted: &ChunkRecord,
        bytes: &[u8],
    ) -> bool {
        let version = wanted.meta.version;
        let record = if wanted.needs_value {
            let record = read_record(segment, bytes).filter(|it| it.header.kind != Kind::Delta);
            record.map(|it| it.mutation).filter(|it| it.version == version)
        } else {
            read_key(bytes).map(|key| Mutation::new(key, None, version))
        };
        let is_match = |key: &[u8]| self.key_id(self.token_key.token(key), key) == wanted.key_id;
        let Some(record) = record.filter(|it| is_match(it.key)) else { return false };
        window.put(wanted.item_index, &record);
        true
    }

    /// Handles the completion of a read for a scan.
    pub(super) fn complete_chunk(
        &mut self,
        id: OpId,
        result: &io::Result<()>,
        buffer: Option<Buffer>,
    ) {
        let Some(chunk) = self.scan_reads.in_flight.remove(&id) else {
            return self.complete_list_read(id, result, buffer);
        };
        let (at, mut window) = self.end_scan_read(chunk.window_id, chunk.file, chunk.len());
        let segment = self.log.file(chunk.file).id;
        let bytes = if result.is_ok() { buffer } else { None };
        for wanted in &chunk.records {
            let found = bytes.as_ref().map(|bytes| &bytes[chunk.offset_of(wanted)..]);
            if found.is_some_and(|found| self.extract(&mut window, segment, wanted, found)) {
                continue;
            }
            let full_len = record_bytes_max(wanted.meta.payload_bytes as usize);
            let full_len = if wanted.needs_value { full_len } else { full_len.min(KEY_BYTES_MAX) };
            // Retry the record on its own: the error may be due to another record in the chunk, or
            // the key may be long.
            if chunk.records.len() > 1 || wanted.needed_bytes < full_len {
                window.requeue(wanted, full_len);
            } else if let Some(error) = self.read_error(wanted, result) {
                window.error.get_or_insert(error);
            }
        }
        self.resume_window(at, window, bytes);
    }

    /// Returns the error for an unreadable record, or `None` if the record is no longer needed.
    fn read_error(&mut self, wanted: &ChunkRecord, result: &io::Result<()>) -> Option<ReadError> {
        self.index.find(wanted.key_id).filter(|it| *it == wanted.meta)?;
        if let Err(error) = result {
            return Some(self.report_read_error(&wanted.meta, error));
        }
        let error = self.report_corruption(&wanted.meta);
        self.repair_from_cache(wanted.key_id, &wanted.meta);
        Some(error)
    }
}
