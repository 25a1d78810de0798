//! A partition of the index: a sorted array of the entries whose positions share a prefix.
//!
//! The bits after the prefix are uniformly distributed, so lookups use interpolation search, which
//! starts within a few entries of the target. Arrays grow along the allocator's size classes,
//! leaving an eighth of their capacity unused on average.

use std::ops::Range;

use gridkv_cluster::{Timestamp, Version, WallTime};

use super::DEPTH_MAX;
use super::bulk_load::MergeEvent;
use super::entry::{Entry, Extra, KeyId, Location, ROOT_BITS, RecordMeta, SortKey};
use crate::cpu::prefetch_line;
use crate::table::heap::allocation_bytes;

/// Number of entries at which a partition splits.
pub(super) const ENTRY_COUNT_MAX: usize = 256;

/// A search scans this many entries linearly and then falls back to binary search. The fallback is
/// needed because the positions of one hash tag can cluster within a partition.
const LINEAR_STEPS_MAX: usize = 12;

/// Nine out of ten entries are within this distance of the second guess.
const PREFETCH_RADIUS: usize = 3;
const CACHE_LINE_BYTES: usize = 64;

/// The entries whose positions share a prefix, and their extras, both in sorted order.
pub(super) struct Partition {
    entries: Vec<Entry>,
    extras: Vec<Extra>,
    /// An upper bound on all timestamps in the partition.
    timestamp_max: Timestamp,
    /// A lower bound on all expiries in the partition.
    expiry_min: WallTime,
    /// Number of bits that the positions share.
    depth: u8,
    /// First byte of the positions.
    root: u8,
}

impl Partition {
    /// Creates an empty partition for the `depth`-bit prefix of `position`.
    pub(super) const fn new(position: u64, depth: u8) -> Self {
        assert!(depth as u32 >= ROOT_BITS);
        Self {
            entries: Vec::new(),
            extras: Vec::new(),
            timestamp_max: Timestamp::ZERO,
            expiry_min: WallTime::MAX,
            depth,
            root: (position >> (64 - ROOT_BITS)) as u8,
        }
    }

    /// Returns `None` if the entries are unsorted or out of range, or if an extra is missing.
    pub(super) fn from_dump(
        position: u64,
        depth: u8,
        entries: impl ExactSizeIterator<Item = Entry>,
        extras: impl Iterator<Item = Extra>,
    ) -> Option<Self> {
        let mut partition = Self::new(position, depth);
        partition.entries.reserve_exact(capacity_for(entries.len()));
        partition.entries.extend(entries);
        partition.extras.extend(extras);
        partition.extras.shrink_to_fit();
        if !partition.is_consistent(position) {
            return None;
        }
        partition.expiry_min = partition.earliest_expiry();
        let timestamps = partition.metas().map(|meta| meta.version.timestamp);
        partition.timestamp_max = timestamps.max().unwrap_or(Timestamp::ZERO);
        Some(partition)
    }

    fn is_consistent(&self, position: u64) -> bool {
        let with_extra = self.entries.iter().filter(|entry| entry.has_extra());
        let ends = [self.entries.first(), self.entries.last()].into_iter().flatten();
        let prefix = position << ROOT_BITS;
        let mut shared =
            ends.map(|entry| (entry.sort_key().high ^ prefix).leading_zeros() + ROOT_BITS);
        shared.all(|bits| bits >= u32::from(self.depth))
            && self.entries.is_sorted_by(|entry, next| entry.sort_key() < next.sort_key())
            && with_extra.map(Entry::sort_key).eq(self.extras.iter().map(|extra| extra.sort_key))
    }

    pub(super) const fn depth(&self) -> u8 {
        self.depth
    }

    /// Returns the first position after the partition, given any position `inside` it, or `None`
    /// for the last partition.
    pub(super) const fn end(&self, inside: u64) -> Option<u64> {
        let last = inside | (u64::MAX >> self.depth);
        last.checked_add(1)
    }

    pub(super) fn key_id(&self, at: usize) -> KeyId {
        self.entries[at].sort_key().key_id(self.root)
    }

    pub(super) fn metas(&self) -> impl Iterator<Item = RecordMeta> {
        (0..self.len()).map(|at| self.meta(at))
    }

    pub(super) fn extras(&self) -> &[Extra] {
        &self.extras
    }

    pub(super) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    pub(super) const fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) const fn timestamp_max(&self) -> Timestamp {
        self.timestamp_max
    }

    /// Returns the memory used by the arrays, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let entries = allocation_bytes(self.entries.capacity() * size_of::<Entry>());
        let extras = allocation_bytes(self.extras.capacity() * size_of::<Extra>());
        (entries + extras) as u64
    }

    /// Returns the index that an entry would have if positions were perfectly uniform.
    #[inline]
    pub(super) fn first_guess(&self, sort_key: SortKey) -> usize {
        self.expected_count(sort_key.high)
    }

    /// Refines a guess by interpolating from the entry at `guess`. Most of the first guess's error
    /// is accumulated from distant entries.
    #[inline]
    pub(super) fn second_guess(&self, guess: usize, sort_key: SortKey) -> usize {
        let Some(entry) = self.entries.get(guess) else { return guess };
        let guessed_high = entry.sort_key().high;
        if sort_key.high < guessed_high {
            guess.saturating_sub(self.expected_count(guessed_high - sort_key.high))
        } else {
            (guess + self.expected_count(sort_key.high - guessed_high)).min(self.entries.len() - 1)
        }
    }

    /// Returns the expected number of entries below the high part of a sort key.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "the product is below the length")]
    fn expected_count(&self, high: u64) -> usize {
        // The bits after the partition's prefix, as a fraction of its range.
        let fraction = high << (u32::from(self.depth) - ROOT_BITS);
        ((u128::from(fraction) * self.entries.len() as u128) >> 64) as usize
    }

    /// Prefetches the first entry that a search for `position` reads, and returns its index.
    #[inline]
    pub(super) fn prefetch_first(&self, position: u64) -> usize {
        let guess = self.first_guess(SortKey::new(KeyId { position, fingerprint: 0 }));
        self.prefetch_entries(guess..guess + 1);
        guess
    }

    /// Prefetches the entries around the second guess.
    #[inline]
    pub(super) fn prefetch_second(&self, guess: usize, position: u64) {
        let guess = self.second_guess(guess, SortKey::new(KeyId { position, fingerprint: 0 }));
        self.prefetch_entries(guess.saturating_sub(PREFETCH_RADIUS)..guess + PREFETCH_RADIUS + 1);
    }

    #[inline]
    fn prefetch_entries(&self, range: Range<usize>) {
        let end = range.end.min(self.entries.len());
        let entries = self.entries.get(range.start..end).unwrap_or_default();
        let Range { start, end } = entries.as_ptr_range();
        for address in (start.addr()..end.addr()).step_by(CACHE_LINE_BYTES) {
            prefetch_line(address);
        }
        if !entries.is_empty() {
            prefetch_line(end.addr() - 1);
        }
    }

    /// Returns the index of a key in the array, or the index at which it would be inserted.
    #[inline]
    pub(super) fn search(&self, sort_key: SortKey) -> Result<usize, usize> {
        self.search_from(self.second_guess(self.first_guess(sort_key), sort_key), sort_key)
    }

    /// Like [`Partition::search`], starting at the index `guess`.
    #[inline]
    pub(super) fn search_from(&self, guess: usize, sort_key: SortKey) -> Result<usize, usize> {
        let entries = &self.entries;
        let guess = guess.min(entries.len());
        let mut at = guess;
        while at < entries.len() && entries[at].sort_key() < sort_key {
            at += 1;
            if at == guess + LINEAR_STEPS_MAX {
                at += entries[at..].partition_point(|entry| entry.sort_key() < sort_key);
                break;
            }
        }
        while at > 0 && entries[at - 1].sort_key() >= sort_key {
            at -= 1;
            if at + LINEAR_STEPS_MAX == guess {
                at = entries[..at].partition_point(|entry| entry.sort_key() < sort_key);
                break;
            }
        }
        if at < entries.len() && entries[at].sort_key() == sort_key { Ok(at) } else { Err(at) }
    }

    fn extra_index(&self, sort_key: SortKey) -> Result<usize, usize> {
        self.extras.binary_search_by_key(&sort_key, |extra| extra.sort_key)
    }

    #[inline]
    pub(super) fn meta(&self, at: usize) -> RecordMeta {
        let entry = &self.entries[at];
        if !entry.has_extra() {
            return entry.unpack(None);
        }
        let index = self.extra_index(entry.sort_key()).expect("every flagged entry has an extra");
        entry.unpack(Some(&self.extras[index]))
    }

    pub(super) fn set_location(&mut self, at: usize, location: Location) {
        self.entries[at].set_location(location);
    }

    /// See [`Entry::set_version`].
    #[inline]
    pub(super) fn set_version(&mut self, at: usize, version: Version) -> bool {
        self.timestamp_max = self.timestamp_max.max(version.timestamp);
        self.entries[at].set_version(version)
    }

    pub(super) fn overwrite(&mut self, at: usize, meta: &RecordMeta) {
        let sort_key = self.entries[at].sort_key();
        self.remove_extra(at);
        let (entry, extra) = Entry::new(sort_key, meta);
        self.entries[at] = entry;
        self.track_entry(meta, extra);
    }

    /// Returns the size of the next larger array, in bytes.
    const fn grown_bytes(&self) -> usize {
        let count = self.entries.len() + self.entries.len() / 8 + 1;
        allocation_bytes(count * size_of::<Entry>())
    }

    /// Returns the memory that inserting one more entry would add, in bytes.
    pub(super) const fn growth_bytes(&self) -> u64 {
        let is_full = self.entries.len() == self.entries.capacity();
        let bytes = allocation_bytes(self.entries.capacity() * size_of::<Entry>());
        if is_full { (self.grown_bytes() - bytes) as u64 } else { 0 }
    }

    /// Inserts an entry at the index returned by its search.
    pub(super) fn insert(&mut self, at: usize, sort_key: SortKey, meta: &RecordMeta) {
        if self.entries.len() == self.entries.capacity() {
            let count = self.grown_bytes() / size_of::<Entry>();
            self.entries.reserve_exact(count - self.entries.len());
        }
        let (entry, extra) = Entry::new(sort_key, meta);
        self.entries.insert(at, entry);
        self.track_entry(meta, extra);
    }

    /// Merges sorted entries with distinct keys, together with their extras. An existing entry for
    /// the same key is replaced unless it is newer.
    ///
    /// Moves each entry at most once.
    pub(super) fn merge(
        &mut self,
        new: &[Entry],
        extras: &[Extra],
        notify: &mut dyn FnMut(MergeEvent<'_>),
    ) {
        // Merge from the back: entries before `from` have not moved yet, and entries from `to` on
        // are final.
        let mut from = self.entries.len();
        let mut to = from + new.len();
        if to > self.entries.capacity() {
            self.entries.reserve_exact(capacity_for(to) - from);
        }
        self.entries.resize(to, Entry::ZERO);
        let mut extras = extras.iter().rev();
        for incoming in new.iter().rev() {
            let extra = if incoming.has_extra() { extras.next() } else { None };
            let (sort_key, meta) = (incoming.sort_key(), incoming.unpack(extra));
            let mut at = from;
            while at > 0 && self.entries[at - 1].sort_key() > sort_key {
                at -= 1;
            }
            to -= from - at;
            self.entries.copy_within(at..from, to);
            from = at;
            if at > 0 && self.entries[at - 1].sort_key() == sort_key {
                let previous = self.meta(at - 1);
                if meta.version >= previous.version {
                    notify(MergeEvent::Superseded(&previous));
                    self.overwrite(at - 1, &meta);
                    notify(MergeEvent::Added(&meta));
                }
                continue;
            }
            to -= 1;
            self.entries[to] = *incoming;
            self.track_entry(&meta, extra.copied());
            notify(MergeEvent::Added(&meta));
        }
        assert!(from <= to, "every new entry has a slot");
        assert!(extras.next().is_none(), "each extra has an entry");
        self.entries.drain(from..to);
    }

    /// Updates the timestamp and expiry bounds for a new entry, and stores its extra.
    fn track_entry(&mut self, meta: &RecordMeta, extra: Option<Extra>) {
        self.timestamp_max = self.timestamp_max.max(meta.version.timestamp);
        if let Some(extra) = extra {
            // Every record with an expiry has an extra.
            self.expiry_min = self.expiry_min.min(extra.expires_at().unwrap_or(WallTime::MAX));
            let at = self.extra_index(extra.sort_key).expect_err("an entry has one extra");
            if self.extras.len() == self.extras.capacity() {
                // Doubling would waste more memory than the entries take.
                let count = self.extras.len() + self.extras.len() / 8 + 1;
                let count = allocation_bytes(count * size_of::<Extra>()) / size_of::<Extra>();
                self.extras.reserve_exact(count - self.extras.len());
            }
            self.extras.insert(at, extra);
        }
    }

    fn remove_extra(&mut self, at: usize) {
        if self.entries[at].has_extra() {
            let sort_key = self.entries[at].sort_key();
            let index = self.extra_index(sort_key).expect("every flagged entry has an extra");
            self.extras.remove(index);
        }
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.remove_extra(at);
        self.entries.remove(at);
        if self.entries.len() * 2 < self.entries.capacity() {
            self.shrink();
        }
    }

    /// Frees the spare capacity of the arrays.
    pub(super) fn shrink(&mut self) {
        self.entries.shrink_to(capacity_for(self.entries.len()));
        self.extras.shrink_to_fit();
    }

    /// Returns the prefix length after a split: the shortest at which the positions of the
    /// partition and of the sorted entries `more` are not all equal. Returns `None` if it would
    /// exceed [`DEPTH_MAX`].
    pub(super) fn split_depth(&self, more: &[Entry]) -> Option<u8> {
        let firsts = [self.entries.first(), more.first()].into_iter().flatten();
        let lasts = [self.entries.last(), more.last()].into_iter().flatten();
        let first = firsts.map(|entry| entry.sort_key().high).min()?;
        let last = lasts.map(|entry| entry.sort_key().high).max()?;
        let depth = (first ^ last).leading_zeros() + ROOT_BITS + 1;
        u8::try_from(depth).ok().filter(|depth| *depth <= DEPTH_MAX)
    }

    /// Splits at the last bit of a `depth`-bit prefix; all positions must share the preceding bits.
    /// Keeps the lower half and returns the upper half.
    pub(super) fn split(&mut self, depth: u8) -> Self {
        assert!(depth > self.depth, "a split must lengthen the prefix");
        let bit = 64 - (u32::from(depth) - ROOT_BITS);
        let is_lower = |sort_key: SortKey| sort_key.high >> bit & 1 == 0;
        self.depth = depth;
        let mut upper = Self::new(u64::from(self.root) << (64 - ROOT_BITS), depth);
        let at = self.entries.partition_point(|entry| is_lower(entry.sort_key()));
        upper.entries = self.entries.split_off(at);
        let at = self.extras.partition_point(|extra| is_lower(extra.sort_key));
        upper.extras = self.extras.split_off(at);
        for partition in [&mut *self, &mut upper] {
            partition.shrink();
            partition.expiry_min = partition.earliest_expiry();
        }
        upper.timestamp_max = self.timestamp_max;
        upper
    }

    fn earliest_expiry(&self) -> WallTime {
        self.extras.iter().filter_map(Extra::expires_at).min().unwrap_or(WallTime::MAX)
    }

    /// Returns the number of extras that a sweep must examine, or 0 if none can have expired.
    pub(super) fn expiry_candidates(&self, now: WallTime) -> usize {
        if self.expiry_min <= now { self.extras.len() } else { 0 }
    }

    /// Returns an expired entry. If none exists, updates the partition's earliest expiry.
    pub(super) fn find_expired(&mut self, now: WallTime) -> Option<KeyId> {
        let is_expired = |extra: &&Extra| extra.expires_at().is_some_and(|at| at <= now);
        let found = self.extras.iter().find(is_expired).map(|extra| extra.sort_key);
        if found.is_none() {
            self.expiry_min = self.earliest_expiry();
        }
        found.map(|sort_key| sort_key.key_id(self.root))
    }
}

/// Rounds a number of entries up to fill the allocator's size class.
const fn capacity_for(count: usize) -> usize {
    allocation_bytes(count * size_of::<Entry>()) / size_of::<Entry>()
}
