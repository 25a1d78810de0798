//! Resident records: those that must stay in memory because the tree does not have them yet or
//! because they are in use.
//!
//! ```text
//!   written ---> batch ---> tree           read ---> used ---> released
//!      '-------- resident -------'          '-------- resident -------'
//! ```
//!
//! # Invariants
//!
//! - A resident entry is the newest state of its key, regardless of what the tree has.
//! - A key stays resident as long as one of its writes is not in the tree, it is pinned, or a read
//!   of it is in flight. The read may have started before a write, and must not reinstate the old
//!   record.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use gridkv_cluster::{Mutation, Token, Version};
use smallvec::SmallVec;

use super::record::{RecordMeta, StoredRecord};
use crate::backend::LogPosition;

/// The state of one key.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) key: Box<[u8]>,
    /// `None` if the key has no record.
    pub(super) stored: Option<StoredRecord>,
    /// Position of the key's last write; zero if the entry came from a read.
    pub(super) written_at: LogPosition,
    pin_count: u32,
}

impl Entry {
    pub(super) fn mutation(&self) -> Option<Mutation<'_>> {
        self.stored.as_ref()?.mutation(&self.key)
    }

    /// Returns true if the record has a value that has not been read.
    pub(super) fn lacks_value(&self) -> bool {
        self.stored.is_some() && self.mutation().is_none()
    }

    /// Returns true if the key is unpinned and the tree, complete up to `flushed`, has its writes.
    fn is_unused(&self, flushed: LogPosition) -> bool {
        self.pin_count == 0 && self.written_at <= flushed
    }

    fn bytes(&self) -> u64 {
        let stored = self.stored.as_ref().map_or(0, StoredRecord::bytes);
        (size_of::<Self>() + self.key.len() + stored) as u64
    }
}

/// The entries of one token, almost always exactly one.
type Entries = SmallVec<[Entry; 1]>;

/// The resident entries of a store, ordered by token.
#[derive(Debug, Default)]
pub(super) struct ResidentSet {
    by_token: BTreeMap<Token, Entries>,
    /// The writes that are not in the tree yet, oldest first, each with its token and its size.
    dirty: VecDeque<(LogPosition, Token, u64)>,
    dirty_bytes: u64,
    /// All writes up to this position are in the tree.
    flushed: LogPosition,
    bytes: u64,
}

impl ResidentSet {
    #[inline]
    pub(super) fn find(&self, token: Token, key: &[u8]) -> Option<&Entry> {
        self.by_token.get(&token)?.iter().find(|entry| *entry.key == *key)
    }

    /// Returns the memory used by the entries, in bytes.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the size of the writes that are not in the tree yet, in bytes.
    pub(super) const fn dirty_bytes(&self) -> u64 {
        self.dirty_bytes
    }

    pub(super) fn range(
        &self,
        tokens: RangeInclusive<Token>,
    ) -> impl Iterator<Item = (Token, &[Entry])> {
        self.by_token.range(tokens).map(|(token, entries)| (*token, &entries[..]))
    }

    /// Returns the entry of a key, creating it if necessary, and the counter of resident bytes.
    fn entry(&mut self, token: Token, key: &[u8]) -> (&mut Entry, &mut u64) {
        let entries = self.by_token.entry(token).or_default();
        let at = entries.iter().position(|entry| *entry.key == *key).unwrap_or_else(|| {
            let (key, written_at) = (key.into(), LogPosition::default());
            let entry = Entry { key, stored: None, written_at, pin_count: 0 };
            self.bytes += entry.bytes();
            entries.push(entry);
            entries.len() - 1
        });
        (&mut entries[at], &mut self.bytes)
    }

    /// Replaces a key's record. The key stays resident until the tree has the write.
    pub(super) fn write(
        &mut self,
        token: Token,
        key: &[u8],
        stored: Option<StoredRecord>,
        position: LogPosition,
    ) {
        let (entry, bytes) = self.entry(token, key);
        *bytes -= entry.bytes();
        (entry.stored, entry.written_at) = (stored, position);
        let written_bytes = entry.bytes();
        *bytes += written_bytes;
        self.add_dirty(token, written_bytes, position);
    }

    /// Counts bytes that the write of a key at `position` adds to the trees.
    pub(super) fn add_dirty(&mut self, token: Token, bytes: u64, position: LogPosition) {
        self.dirty_bytes += bytes;
        self.dirty.push_back((position, token, bytes));
    }

    /// Pins a key `count` times. `stored` is the result of reading it, and is ignored if the key is
    /// already resident, unless it adds the value.
    pub(super) fn pin(
        &mut self,
        token: Token,
        key: &[u8],
        stored: Option<StoredRecord>,
        count: u32,
    ) {
        let is_resident = self.find(token, key).is_some();
        let (entry, bytes) = self.entry(token, key);
        entry.pin_count += count;
        let adds_value =
            entry.lacks_value() && stored.as_ref().is_some_and(|it| it.value.is_some());
        if !is_resident || adds_value {
            *bytes -= entry.bytes();
            entry.stored = stored;
            *bytes += entry.bytes();
        }
    }

    /// Releases one pin. Removes and returns the entry if it no longer needs to be resident.
    pub(super) fn unpin(&mut self, token: Token, key: &[u8], is_being_read: bool) -> Option<Entry> {
        let flushed = self.flushed;
        let (entry, _) = self.entry(token, key);
        entry.pin_count = entry.pin_count.checked_sub(1).expect("the key is pinned");
        let is_releasable = entry.is_unused(flushed) && !is_being_read;
        is_releasable.then(|| self.remove(token, key))
    }

    fn remove(&mut self, token: Token, key: &[u8]) -> Entry {
        let entries = self.by_token.get_mut(&token).expect("the key is resident");
        let at = entries.iter().position(|entry| *entry.key == *key).expect("the key is resident");
        let entry = entries.swap_remove(at);
        if entries.is_empty() {
            self.by_token.remove(&token);
        }
        self.bytes -= entry.bytes();
        entry
    }

    /// Records that the tree has all writes up to `through`. Removes the entries that no longer
    /// need to be resident and passes them to `on_release`.
    pub(super) fn on_flushed(
        &mut self,
        through: LogPosition,
        is_being_read: impl Fn(Token, &[u8]) -> bool,
        mut on_release: impl FnMut(Token, Entry),
    ) {
        self.flushed = through;
        while let Some(&(position, token, bytes)) = self.dirty.front()
            && position <= through
        {
            self.dirty.pop_front();
            self.dirty_bytes -= bytes;
            let Some(entries) = self.by_token.get(&token) else { continue };
            let is_releasable =
                |entry: &&Entry| entry.is_unused(through) && !is_being_read(token, &entry.key);
            let released: SmallVec<[Box<[u8]>; 1]> =
                entries.iter().filter(is_releasable).map(|it| it.key.clone()).collect();
            for key in released {
                on_release(token, self.remove(token, &key));
            }
        }
    }

    /// Returns the records with versions up to `version`.
    pub(super) fn records_up_to(&self, version: Version) -> Vec<(Token, Box<[u8]>, RecordMeta)> {
        let mut records = Vec::new();
        for (token, entries) in &self.by_token {
            records.extend(entries.iter().filter_map(|entry| {
                let meta = entry.stored.as_ref()?.meta(entry.key.len());
                (meta.version <= version).then(|| (*token, entry.key.clone(), meta))
            }));
        }
        records
    }

    /// Marks all resident keys as deleted by a write at position `at`.
    pub(super) fn clear(&mut self, at: LogPosition) {
        self.dirty.clear();
        self.dirty_bytes = 0;
        self.bytes = 0;
        for (token, entries) in &mut self.by_token {
            for entry in entries.iter_mut() {
                (entry.stored, entry.written_at) = (None, at);
                self.bytes += entry.bytes();
            }
            self.dirty.push_back((at, *token, 0));
        }
    }

    /// Removes a key that was resident only because of an in-flight read.
    pub(super) fn remove_if_unused(&mut self, token: Token, key: &[u8]) {
        if self.find(token, key).is_some_and(|entry| entry.is_unused(self.flushed)) {
            self.remove(token, key);
        }
    }
}
