//! A window of the index, with the keys or records that have been read for it.

use std::cmp::Reverse;

use gridkv_cluster::{Instant, Mutation, ValueType, Version};

use super::chunk::ChunkRecord;
use super::lists::ListRead;
use crate::backend::{ReadError, Ticket};
use crate::disk::FileId;
use crate::file::index::{KeyId, Location};

/// A key window is shortened when its keys exceed this many bytes, and this many for each that it may have.
const BYTES_MAX: usize = 2 << 20;
const BYTES_PER_KEY_MAX: usize = 64;

/// Selects what a window retains of each record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::file) enum ScanMode {
    #[default]
    Keys,
    Records,
}

/// A record selected for a window.
#[derive(Clone, Copy, Debug)]
struct Item {
    key_id: KeyId,
    /// The key and value; `None` until they are read.
    span: Option<Span>,
}

/// The location of a key and value within the window's buffer.
#[derive(Clone, Copy, Debug)]
struct Span {
    start: u32,
    key_len: u32,
    value_len: Option<u32>,
    value_type: ValueType,
    version: Version,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PendingRead {
    pub(super) item_index: u32,
    /// The record's location at the time it was selected.
    location: Location,
    /// Set for a record that is read on its own: a read length that is certain to suffice.
    pub(super) full_len: Option<usize>,
}

/// A range of index positions, with the keys or records read for it.
#[derive(Default)]
pub(super) struct ScanWindow {
    pub(super) id: u64,
    pub(super) mode: ScanMode,
    pub(super) start: u64,
    /// The position after the window; `None` if it extends to the end of the index.
    pub(super) end: Option<u64>,
    /// The position from which more keys are to be selected; `None` once selection has ended.
    pub(super) select_from: Option<u64>,
    pub(super) count_max: usize,
    /// The records, in index order.
    items: Vec<Item>,
    bytes: Vec<u8>,
    /// The key lists still to be read. They precede the records.
    pub(super) lists: Vec<ListRead>,
    /// The records still to be read. Once they are sorted, the next one is last.
    pub(super) unread: Vec<PendingRead>,
    is_sorted: bool,
    pub(super) reads_in_flight: usize,
    /// Tickets that become ready once the entire window is read.
    pub(super) waiters: Vec<Ticket>,
    /// Number of tickets that are ready and not yet released.
    pub(super) pin_count: usize,
    pub(super) error: Option<ReadError>,
    pub(super) used_at: Instant,
}

impl ScanWindow {
    pub(super) fn new(mode: ScanMode, from: u64, count_max: usize) -> Self {
        Self { mode, start: from, count_max, ..Self::default() }
    }

    pub(super) fn item_count(&self) -> usize {
        self.items.len()
    }

    pub(super) fn can_select_more(&self) -> bool {
        self.items.len() < self.count_max && self.bytes.len() < self.bytes_max()
    }

    fn bytes_max(&self) -> usize {
        BYTES_MAX.max(self.count_max * BYTES_PER_KEY_MAX)
    }

    /// Returns true if a read can start. The records wait until the key lists have been read.
    pub(super) fn has_unread(&self) -> bool {
        let may_read_records = self.is_sorted || self.reads_in_flight == 0;
        self.select_from.is_none()
            && !self.unread.is_empty()
            && (may_read_records || !self.lists.is_empty())
    }

    /// Returns the file of each record that is still to be read.
    pub(super) fn unread_files(&self) -> impl Iterator<Item = FileId> {
        self.unread.iter().map(|it| it.location.file)
    }

    /// Returns the item of a key that is selected, but has not been read.
    pub(super) fn unread_item(&self, key_id: KeyId) -> Option<u32> {
        self.index_of(key_id).filter(|at| self.items[*at].span.is_none())?.try_into().ok()
    }

    /// Returns the positions of the first and the last item. There must be one.
    pub(super) fn bounds(&self) -> [u64; 2] {
        [0, self.items.len() - 1].map(|at| self.items[at].key_id.position)
    }

    pub(super) fn is_loaded(&self) -> bool {
        self.select_from.is_none() && self.unread.is_empty() && self.reads_in_flight == 0
    }

    /// Returns true if the window is fully read and no ticket waits for it or holds it.
    pub(super) fn is_unreferenced(&self) -> bool {
        self.is_loaded() && self.waiters.is_empty() && self.pin_count == 0
    }

    pub(super) fn contains(&self, position: u64) -> bool {
        self.start <= position && self.end.is_none_or(|end| position < end)
    }

    pub(super) fn has_selected(&self, key_id: KeyId) -> bool {
        self.index_of(key_id).is_some()
    }

    pub(super) fn key_id(&self, item: u32) -> Option<KeyId> {
        self.items.get(item as usize).map(|item| item.key_id)
    }

    fn index_of(&self, key_id: KeyId) -> Option<usize> {
        if !self.contains(key_id.position) {
            return None;
        }
        self.items.binary_search_by_key(&key_id, |item| item.key_id).ok()
    }

    /// Returns what has been read of a record. It never has an expiry, and may lack the value.
    pub(super) fn find(&self, key_id: KeyId) -> Option<Mutation<'_>> {
        let Span { start, key_len, value_len, value_type, version } =
            self.items[self.index_of(key_id)?].span?;
        let (key, rest) = self.bytes[start as usize..].split_at(key_len as usize);
        let value = value_len.map(|len| &rest[..len as usize]);
        Some(Mutation { key, value, value_type, version, expires_at: None })
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.items.capacity() * size_of::<Item>()
            + self.unread.capacity() * size_of::<PendingRead>()
            + self.bytes.capacity()
    }

    /// Adds a record, which must follow all others in index order.
    pub(super) fn add(&mut self, key_id: KeyId, location: Location) {
        assert!(self.items.last().is_none_or(|last| last.key_id < key_id));
        let item = u32::try_from(self.items.len()).expect("a window has fewer than 2^32 records");
        self.items.push(Item { key_id, span: None });
        self.unread.push(PendingRead { item_index: item, location, full_len: None });
    }

    /// Stores the most recently added record, which was already in memory and needs no read.
    pub(super) fn put_last(&mut self, record: &Mutation<'_>) {
        let last = self.unread.pop().expect("an unread item was added");
        self.put(last.item_index, record);
    }

    /// Puts the records that no key list has supplied into WAL order, unless that has been done.
    pub(super) fn sort_unread(&mut self) {
        if !std::mem::replace(&mut self.is_sorted, true) {
            let is_unread = |it: &Item| it.span.is_none();
            self.unread.retain(|it| self.items.get(it.item_index as usize).is_some_and(is_unread));
            self.unread.shrink_to_fit();
            self.unread.sort_unstable_by_key(|unread| Reverse(unread.location));
        }
    }

    /// Stores what was read of a record.
    pub(super) fn put(&mut self, item: u32, record: &Mutation<'_>) {
        let Mutation { key, value, value_type, version, .. } = *record;
        // The window may have been shortened.
        let Some(item) = self.items.get_mut(item as usize) else { return };
        let len = |bytes: &[u8]| u32::try_from(bytes.len()).expect("a record fits a segment");
        let start = len(&self.bytes);
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value.unwrap_or_default());
        let (key_len, value_len) = (len(key), value.map(len));
        item.span = Some(Span { start, key_len, value_len, value_type, version });
    }

    /// Requeues a record to be read on its own.
    pub(super) fn requeue(&mut self, record: &ChunkRecord, full_len: usize) {
        let (item, location) = (record.item_index, record.meta.location);
        self.unread.push(PendingRead { item_index: item, location, full_len: Some(full_len) });
    }

    /// Halves a key window repeatedly until its keys fit the memory limit.
    pub(super) fn shrink_to_limit(&mut self) {
        while self.mode == ScanMode::Keys && self.bytes.len() > self.bytes_max() {
            let middle = self.items[self.items.len() / 2].key_id.position;
            let count = self.items.partition_point(|it| it.key_id.position < middle);
            if count == 0 {
                // Keys that share a position cannot be split across windows.
                return;
            }
            self.items.truncate(count);
            self.end = Some(middle);
            let bytes = std::mem::take(&mut self.bytes);
            for item in &mut self.items {
                if let Some(Span { start, key_len, .. }) = &mut item.span {
                    let key = &bytes[*start as usize..][..*key_len as usize];
                    *start = u32::try_from(self.bytes.len()).expect("the buffer has shrunk");
                    self.bytes.extend_from_slice(key);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key_id(position: u64) -> KeyId {
        KeyId { position, fingerprint: 7 }
    }

    #[test]
    fn long_keys_shorten_their_window() {
        let mut window = ScanWindow::new(ScanMode::Keys, 100, 1_000);
        for number in 0..64 {
            window.add(key_id(100 + number), Location { file: FileId(0), offset: 0 });
        }
        let key = |item: u32| vec![item as u8; 64 << 10];
        for item in (0..64).rev() {
            window.put(item, &Mutation::new(&key(item), None, Version::ZERO));
            window.shrink_to_limit();
            assert!(window.bytes.len() <= BYTES_MAX);
        }
        assert!(window.item_count() >= 16 && window.end.is_some(), "{} keys", window.item_count());
        for item in 0..64 {
            let found = window.find(key_id(100 + u64::from(item)));
            let expected = ((item as usize) < window.item_count()).then(|| key(item));
            assert_eq!(found.map(|it| it.key.to_vec()), expected);
        }
    }
}
