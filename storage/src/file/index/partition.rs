//! A partition of the index: a sorted array of the entries whose positions share a prefix.
//!
//! The bits after the prefix are uniformly distributed, so lookups use interpolation search, which
//! starts within a few entries of the target. Arrays grow along the allocator's size classes,
//! leaving an eighth of their capacity unused on average.

use std::ops::Range;

use gridkv_cluster::{Timestamp, Version, WallTime};
use smallvec::SmallVec;

use super::DEPTH_MAX;
use super::bulk_load::{Group, MergeEvent};
use super::entry::{
    EXTRA_COUNT_MAX, Entry, Extra, KeyId, Location, OWNER_COUNT_MAX, ROOT_BITS, RecordMeta,
    SortKey, with_extras,
};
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
        partition.entries.reserve_exact(capacity_for::<Entry>(entries.len()));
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
        let owners = self.entries.iter().enumerate();
        let owners = owners.flat_map(|(at, entry)| std::iter::repeat_n(at, entry.extra_count()));
        let ends = [self.entries.first(), self.entries.last()].into_iter().flatten();
        let prefix = position << ROOT_BITS;
        let mut shared =
            ends.map(|entry| (entry.sort_key().high ^ prefix).leading_zeros() + ROOT_BITS);
        shared.all(|bits| bits >= u32::from(self.depth))
            && self.entries.is_sorted_by(|entry, next| entry.sort_key() < next.sort_key())
            && owners.eq(self.extras.iter().map(|extra| extra.owner()))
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
        with_extras(&self.entries, &self.extras).map(|(entry, extras)| entry.unpack(extras))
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

    /// Returns the number of extras of the entries before `at`.
    #[inline]
    fn extras_before(&self, at: usize) -> usize {
        // Extras are spread evenly, so the guess is exact if every key has an expiry.
        let mut count = at * self.extras.len() / self.entries.len().max(1);
        while self.extras.get(count).is_some_and(|it| it.owner() < at) {
            count += 1;
        }
        while count > 0 && self.extras[count - 1].owner() >= at {
            count -= 1;
        }
        count
    }

    #[inline]
    pub(super) fn meta(&self, at: usize) -> RecordMeta {
        let entry = &self.entries[at];
        entry.unpack(if entry.extra_count() == 0 {
            &[]
        } else {
            &self.extras[self.extras_before(at)..]
        })
    }

    /// See [`Index::spare`](super::Index::spare).
    pub(super) fn is_spared(&self, at: usize) -> bool {
        self.entries[at].extra_count() > 0 && self.extras[self.extras_before(at)].is_spared()
    }

    /// Marks an entry that has an expiry.
    pub(super) fn spare(&mut self, at: usize) {
        let first = self.extras_before(at);
        self.extras[first].spare();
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
        let (old, mut extras) = (self.entries[at], SmallVec::<[_; EXTRA_COUNT_MAX]>::new());
        self.entries[at] = Entry::new(old.sort_key(), meta, |it| extras.push(it.with_owner(at)));
        self.track(meta);
        if old.extra_count() + extras.len() > 0 {
            self.replace_extras(self.extras_before(at), old.extra_count(), &extras);
        }
    }

    /// Returns the memory that inserting one more entry would add, in bytes. It is assumed to have an
    /// expiry if others do.
    pub(super) const fn growth_bytes(&self) -> u64 {
        let extra_bytes = if self.extras.is_empty() { 0 } else { growth_bytes(&self.extras) };
        (growth_bytes(&self.entries) + extra_bytes) as u64
    }

    /// Inserts an entry at the index returned by its search.
    pub(super) fn insert(&mut self, at: usize, sort_key: SortKey, meta: &RecordMeta) {
        assert!(self.len() < OWNER_COUNT_MAX, "few keys share the prefix of a partition");
        let (start, mut extras) =
            (self.move_owners(at, 1), SmallVec::<[_; EXTRA_COUNT_MAX]>::new());
        reserve(&mut self.entries, 1);
        self.entries.insert(at, Entry::new(sort_key, meta, |it| extras.push(it.with_owner(at))));
        self.track(meta);
        if !extras.is_empty() {
            self.replace_extras(start, 0, &extras);
        }
    }

    /// Adjusts the extras of the entries from `at` on, which are about to move. Returns the number of the others.
    #[inline]
    fn move_owners(&mut self, at: usize, distance: isize) -> usize {
        if self.extras.is_empty() {
            return 0;
        }
        let start = self.extras_before(at);
        self.extras[start..].iter_mut().for_each(|it| *it = it.moved(distance));
        start
    }

    fn replace_extras(&mut self, start: usize, count: usize, new: &[Extra]) {
        if count == new.len() {
            return self.extras[start..start + count].copy_from_slice(new);
        }
        reserve(&mut self.extras, new.len().saturating_sub(count));
        self.extras.splice(start..start + count, new.iter().copied());
        if self.extras.len() * 2 < self.extras.capacity() {
            self.extras.shrink_to(capacity_for::<Extra>(self.extras.len()));
        }
    }

    /// Updates the bounds on timestamps and expiries for a new entry.
    #[inline]
    fn track(&mut self, meta: &RecordMeta) {
        self.timestamp_max = self.timestamp_max.max(meta.version.timestamp);
        if let Some(expires_at) = meta.expires_at.filter(|_| !meta.is_tombstone) {
            self.expiry_min = self.expiry_min.min(expires_at);
        }
    }

    /// Merges sorted entries with distinct keys, together with their extras. An existing entry for
    /// the same key is replaced unless it is newer. Leaves no spare capacity, which would count towards
    /// the memory limit that the keys may have just fitted.
    pub(super) fn merge(
        &mut self,
        (entries, extras): (&[Entry], &[Extra]),
        merged: &mut Group,
        notify: &mut dyn FnMut(MergeEvent<'_>),
    ) {
        let old = (std::mem::take(&mut self.entries), std::mem::take(&mut self.extras));
        let mut old = with_extras(&old.0, &old.1).peekable();
        merged.clear();
        for (entry, extras) in with_extras(entries, extras) {
            let (sort_key, meta) = (entry.sort_key(), entry.unpack(extras));
            while let Some((entry, extras)) = old.next_if(|it| it.0.sort_key() < sort_key) {
                merged.push(entry, extras);
            }
            if let Some((entry, extras)) = old.peek().filter(|it| it.0.sort_key() == sort_key) {
                let previous = entry.unpack(extras);
                if meta.version < previous.version {
                    continue;
                }
                notify(MergeEvent::Superseded(&previous));
                old.next();
            }
            merged.push(entry, extras);
            self.track(&meta);
            notify(MergeEvent::Added(&meta));
        }
        old.for_each(|(entry, extras)| merged.push(entry, extras));
        assert!(
            merged.entries.len() <= OWNER_COUNT_MAX,
            "few keys share the prefix of a partition"
        );
        (self.entries, self.extras) = (fitted(&merged.entries), fitted(&merged.extras));
    }

    pub(super) fn remove(&mut self, at: usize) {
        let (end, count) = (self.move_owners(at + 1, -1), self.entries[at].extra_count());
        self.replace_extras(end - count, count, &[]);
        self.entries.remove(at);
        if self.entries.len() * 2 < self.entries.capacity() {
            self.shrink();
        }
    }

    /// Frees the spare capacity of the arrays.
    pub(super) fn shrink(&mut self) {
        self.entries.shrink_to(capacity_for::<Entry>(self.entries.len()));
        self.extras.shrink_to(capacity_for::<Extra>(self.extras.len()));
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
        let extra_count = self.move_owners(at, -at.cast_signed());
        upper.entries = self.entries.split_off(at);
        upper.extras = self.extras.split_off(extra_count);
        for partition in [&mut *self, &mut upper] {
            partition.shrink();
            partition.expiry_min = partition.earliest_expiry();
        }
        upper.timestamp_max = self.timestamp_max;
        upper
    }

    fn earliest_expiry(&self) -> WallTime {
        self.extras.iter().filter_map(|it| it.pending_expiry()).min().unwrap_or(WallTime::MAX)
    }

    /// Returns the number of extras that a sweep must examine, or 0 if none can have expired.
    pub(super) fn expiry_candidates(&self, now: WallTime) -> usize {
        if self.expiry_min <= now { self.extras.len() } else { 0 }
    }

    /// Returns an expired entry. If none exists, updates the partition's earliest expiry.
    pub(super) fn find_expired(&mut self, now: WallTime) -> Option<KeyId> {
        let is_expired = |extra: &&Extra| extra.pending_expiry().is_some_and(|at| at <= now);
        let found = self.extras.iter().find(is_expired).map(|extra| self.key_id(extra.owner()));
        if found.is_none() {
            self.expiry_min = self.earliest_expiry();
        }
        found
    }
}

/// Rounds a number of elements up to fill the allocator's size class.
const fn capacity_for<T>(count: usize) -> usize {
    allocation_bytes(count * size_of::<T>()) / size_of::<T>()
}

/// Returns the capacity to which an array grows for `len` elements. Doubling would waste too much.
const fn grown_capacity<T>(len: usize) -> usize {
    capacity_for::<T>(len + len / 16)
}

#[inline]
fn reserve<T>(array: &mut Vec<T>, count: usize) {
    if array.len() + count > array.capacity() {
        array.reserve_exact(grown_capacity::<T>(array.len() + count) - array.len());
    }
}

/// Returns the bytes by which one more element grows an array.
const fn growth_bytes<T>(array: &Vec<T>) -> usize {
    if array.len() < array.capacity() {
        return 0;
    }
    allocation_bytes(grown_capacity::<T>(array.len() + 1) * size_of::<T>())
        - allocation_bytes(array.capacity() * size_of::<T>())
}

fn fitted<T: Copy>(elements: &[T]) -> Vec<T> {
    let mut array = Vec::with_capacity(capacity_for::<T>(elements.len()));
    array.extend_from_slice(elements);
    array
}
