//! The in-memory index: the location of each key's record, and the metadata needed without reading
//! it.
//!
//! The keys themselves stay on disk. The index identifies a key by 92 bits: its position in the
//! shard, derived from its token, and 28 bits of a second hash seeded with a per-directory secret.
//! Keys with the same hash tag share 14 of these bits. Even then, the probability that any two of
//! ten million keys collide is below 10^-9, which is less than that of a memory error. A lookup
//! also compares the key that it reads from disk. See [`entry`] for the calculation.
//!
//! As in the [table](crate::table), the leading bits of a position select a partition through a
//! [trie](crate::table::trie). A full partition splits in two at the first bit in which its
//! positions differ, and any prefixes skipped in the process get empty partitions. Millions of
//! positions with a common prefix therefore cost no more than uniformly distributed ones. A scan of
//! the index is in token order.
//!
//! An insertion moves at most the entries of one splitting partition. A cleared index is freed
//! incrementally.

mod dump;
mod entry;
mod gather;
mod part;

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::VecDeque;

use gridkv_cluster::{Timestamp, Version, WallTime};

pub(crate) use self::dump::Dumped;
use self::entry::{Entry, Extra, ROOT_BITS, Sort};
pub(crate) use self::entry::{FILE_COUNT_MAX, Ident, Indexed, Place};
use self::gather::Group;
pub(crate) use self::gather::{Gathered, Merged};
use self::part::{ENTRY_COUNT_MAX, Part};
use crate::table::chunks::{Chunks, Elements};
use crate::table::trie::Trie;

/// Maximum prefix length of a partition, in bits. Only keys with nearly equal tokens share more
/// bits, and rarely do more than two by chance. Their partition grows instead of splitting.
const DEPTH_MAX: u8 = 48;
/// Number of partitions per chunk.
const CHUNK_LEN: usize = 64;

/// Number of positions that [`Index::prefetch`] handles per batch.
const PREFETCH_BATCH: usize = 32;

/// Budget charged for finding an expired entry. Removing and handling it costs as much as checking
/// several unexpired ones.
const FOUND_COST: usize = 8;

const _: () = assert!(size_of::<Part>() <= 72);

/// Sums over all entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) key_count: u64,
    pub(crate) expiring_key_count: u64,
    pub(crate) expiry_sum_ms: u128,
    pub(crate) tombstone_count: u64,
    /// Bytes of keys and values, excluding tombstones.
    pub(crate) payload_bytes: u64,
}

fn expiry_ms(known: &Indexed) -> u128 {
    known.expires_at.filter(|_| known.can_expire()).map_or(0, |at| at.as_millis().into())
}

impl Totals {
    fn add(&mut self, known: &Indexed) {
        self.key_count += u64::from(!known.is_tombstone);
        self.expiring_key_count += u64::from(known.can_expire());
        self.expiry_sum_ms += expiry_ms(known);
        self.tombstone_count += u64::from(known.is_tombstone);
        self.payload_bytes += if known.is_tombstone { 0 } else { u64::from(known.payload_bytes) };
    }

    fn subtract(&mut self, known: &Indexed) {
        self.key_count -= u64::from(!known.is_tombstone);
        self.expiring_key_count -= u64::from(known.can_expire());
        self.expiry_sum_ms -= expiry_ms(known);
        self.tombstone_count -= u64::from(known.is_tombstone);
        self.payload_bytes -= if known.is_tombstone { 0 } else { u64::from(known.payload_bytes) };
    }
}

pub(crate) struct Index {
    trie: Trie,
    parts: Chunks<Part, CHUNK_LEN>,
    totals: Totals,
    part_bytes: u64,
    /// An upper bound on all timestamps in the index.
    timestamp_max: Timestamp,
    /// Number of the partition at which the expiry sweep resumes.
    sweep: u32,
    /// Partition and array index of the most recent search. An entry is usually looked up just
    /// before it is changed.
    latest: Cell<(u32, usize)>,
    /// Cleared indexes that are not fully freed yet, oldest first.
    leaving: VecDeque<Leaving>,
}

/// A cleared index that is being freed one partition at a time.
struct Leaving {
    trie: Trie,
    parts: Elements<Part>,
    /// Memory used by the list of partitions, in bytes.
    list_bytes: u64,
    /// Memory used by the remaining partitions, in bytes.
    part_bytes: u64,
}

impl Leaving {
    const fn bytes(&self) -> u64 {
        self.trie.bytes() + self.list_bytes + self.part_bytes
    }

    /// Frees one partition or one trie node. Returns true once nothing is left.
    fn step(&mut self) -> bool {
        if let Some(part) = self.parts.next() {
            self.part_bytes -= part.bytes();
            return false;
        }
        assert_eq!(self.part_bytes, 0, "all memory of a cleared index was counted");
        self.trie.shed()
    }
}

impl Index {
    /// Creates an empty index.
    pub(crate) fn new() -> Self {
        let mut index = Self::without_parts();
        for root in 0..1_u64 << ROOT_BITS {
            let position = root << (64 - ROOT_BITS);
            index.add(position, Part::new(position, ROOT_BITS as u8));
        }
        index
    }

    pub(crate) fn without_parts() -> Self {
        Self {
            trie: Trie::new(),
            parts: Chunks::new(),
            totals: Totals::default(),
            part_bytes: 0,
            timestamp_max: Timestamp::ZERO,
            sweep: 0,
            latest: Cell::new((0, 0)),
            leaving: VecDeque::new(),
        }
    }

    /// Adds a partition for the prefix of `position`. That prefix previously belonged to a single
    /// other partition.
    fn add(&mut self, position: u64, part: Part) {
        self.part_bytes += part.bytes();
        let depth = part.depth();
        let number = self.parts.push(part);
        self.trie.set(position, depth, number);
    }

    fn part(&self, position: u64) -> &Part {
        self.parts.at(self.trie.leaf(position))
    }

    /// Returns the metadata of a key.
    #[inline]
    pub(crate) fn find(&self, ident: Ident) -> Option<Indexed> {
        let number = self.trie.leaf(ident.position);
        let part = self.parts.at(number);
        let found = part.search(Sort::of(ident));
        let (Ok(at) | Err(at)) = found;
        self.latest.set((number, at));
        found.ok().map(|at| part.known(at))
    }

    /// Returns the array index of an entry in its partition, or the index at which it would be
    /// inserted.
    fn search(&self, number: u32, sort: Sort) -> Result<usize, usize> {
        let part = self.parts.at(number);
        match self.latest.get() {
            (latest, at) if latest == number => part.search_from(at, sort),
            _ => part.search(sort),
        }
    }

    /// Prefetches the memory that searches for these positions will access. This is only a hint.
    pub(crate) fn prefetch(&self, positions: impl IntoIterator<Item = u64>) {
        let mut positions = positions.into_iter().peekable();
        while positions.peek().is_some() {
            let mut guesses = [None; PREFETCH_BATCH];
            for (guess, position) in guesses.iter_mut().zip(&mut positions) {
                let part = self.part(position);
                *guess = Some((part, part.prefetch_first(position), position));
            }
            for (part, guess, position) in guesses.into_iter().flatten() {
                part.prefetch_second(guess, position);
            }
        }
    }

    /// Sets the metadata of a key and returns the previous metadata.
    pub(crate) fn put(&mut self, ident: Ident, known: &Indexed) -> Option<Indexed> {
        let sort = Sort::of(ident);
        let mut number = self.trie.leaf(ident.position);
        let mut found = self.search(number, sort);
        if found.is_err() {
            while let Some(depth) = split_depth(self.parts.at(number)) {
                self.split(number, self.parts.at(number).ident(0).position, depth);
                number = self.trie.leaf(ident.position);
                found = self.parts.at(number).search(sort);
            }
        }
        self.timestamp_max = self.timestamp_max.max(known.version.timestamp);
        let part = self.parts.at_mut(number);
        self.part_bytes -= part.bytes();
        let before = match found {
            Ok(at) => {
                let before = part.known(at);
                part.overwrite(at, known);
                self.totals.subtract(&before);
                Some(before)
            }
            Err(at) => {
                part.insert(at, sort, known);
                None
            }
        };
        self.part_bytes += part.bytes();
        self.totals.add(known);
        before
    }

    /// Inserts each batched record that is the newest of its key. If two records have the same
    /// version, the one added later wins.
    pub(crate) fn merge(&mut self, gathered: &mut Gathered, tell: &mut dyn FnMut(Merged<'_>)) {
        let (mut sorted, mut order) = (Group::default(), Vec::new());
        for (root, group) in gathered.take() {
            sorted.fill_sorted(&group, &mut order, tell);
            drop(group);
            self.merge_sorted(root, &sorted.entries, &sorted.extras, tell);
        }
    }

    /// Merges sorted entries with distinct keys.
    fn merge_sorted(
        &mut self,
        root: u8,
        mut entries: &[Entry],
        mut extras: &[Extra],
        tell: &mut dyn FnMut(Merged<'_>),
    ) {
        let position = |entry: &Entry| entry.sort().ident(root).position;
        while let Some(first) = entries.first() {
            let number = self.trie.leaf(position(first));
            let part = self.parts.at_mut(number);
            let end = part.end(position(first));
            let count = entries.partition_point(|entry| end == 0 || position(entry) < end);
            let own = &entries[..count];
            if part.len() + count > ENTRY_COUNT_MAX
                && let Some(depth) = part.split_depth(own)
            {
                self.split(number, position(first), depth);
                continue;
            }
            let extra_count = own.iter().filter(|entry| entry.has_extra()).count();
            let own_extras;
            (own_extras, extras) = extras.split_at(extra_count);
            self.part_bytes -= part.bytes();
            let totals = &mut self.totals;
            part.merge(own, own_extras, &mut |merged| {
                match &merged {
                    Merged::Added(known) => totals.add(known),
                    Merged::Outdated(known) => totals.subtract(known),
                }
                tell(merged);
            });
            self.part_bytes += part.bytes();
            self.timestamp_max = self.timestamp_max.max(part.timestamp_max());
            entries = &entries[count..];
        }
        assert!(extras.is_empty(), "each extra has an entry");
    }

    /// Returns the maximum number of bytes by which a new key at `position` can grow the index,
    /// excluding any extra.
    pub(crate) fn growth_bytes_max(&self, position: u64) -> u64 {
        let part = self.part(position);
        let Some(depth) = split_depth(part) else { return part.growth_bytes() };
        let count = usize::from(depth - part.depth());
        // Two arrays lose more to rounding than one, and one of them also receives the new entry.
        let rounding = part.bytes() / 2;
        self.trie.growth_bytes_max(position, depth) + self.parts.growth_bytes_max(count) + rounding
    }

    /// Changes the location of a key's record, provided that it is still `from`.
    pub(crate) fn relocate(&mut self, ident: Ident, from: Place, to: Place) -> bool {
        let number = self.trie.leaf(ident.position);
        let found = self.search(number, Sort::of(ident));
        let part = self.parts.at_mut(number);
        match found {
            Ok(at) if part.entries()[at].place() == from => {
                part.set_place(at, to);
                true
            }
            _ => false,
        }
    }

    /// Removes a key and returns its metadata.
    pub(crate) fn remove(&mut self, ident: Ident) -> Option<Indexed> {
        let number = self.trie.leaf(ident.position);
        let at = self.search(number, Sort::of(ident)).ok()?;
        let part = self.parts.at_mut(number);
        let known = part.known(at);
        self.part_bytes -= part.bytes();
        part.remove(at);
        self.part_bytes += part.bytes();
        self.totals.subtract(&known);
        Some(known)
    }

    /// Frees the spare capacity of the partition that contains `position`, so that it does not
    /// count against the memory limit.
    pub(crate) fn shrink(&mut self, position: u64) {
        let part = self.parts.at_mut(self.trie.leaf(position));
        self.part_bytes -= part.bytes();
        part.shrink();
        self.part_bytes += part.bytes();
    }

    /// Splits a partition into two with prefixes of `depth` bits. The prefixes differ in their last
    /// bit and share the others with the position `inside`. If the original prefix was more than
    /// one bit shorter, the prefixes in between get empty partitions.
    fn split(&mut self, number: u32, inside: u64, depth: u8) {
        let part = self.parts.at_mut(number);
        let before = part.depth();
        self.part_bytes -= part.bytes();
        let upper = part.split(depth);
        self.part_bytes += part.bytes();
        // Add the longest prefix first, so that each trie node is allocated at its final size.
        self.add(inside | last_bit(depth), upper);
        for depth in (before + 1..depth).rev() {
            let other = inside ^ last_bit(depth);
            self.add(other, Part::new(other, depth));
        }
    }

    /// Visits entries in position order from `from` to `to`, until about `budget` have been
    /// visited. Always finishes a partition, so it may visit entries past `to`. Returns the
    /// position at which to resume, or `None` at the end.
    pub(crate) fn walk(
        &self,
        from: u64,
        to: u64,
        budget: usize,
        visit: &mut dyn FnMut(Ident, Indexed),
    ) -> Option<u64> {
        let mut position = from;
        let mut looked_at = 0;
        loop {
            let part = self.part(position);
            let start = Sort::of(Ident { position, fingerprint: 0 });
            let first = part.search(start).unwrap_or_else(|at| at);
            for at in first..part.len() {
                visit(part.ident(at), part.known(at));
            }
            looked_at += part.len() - first + 1;
            position = part.end(position);
            if position == 0 || position > to {
                return None;
            }
            if looked_at >= budget {
                return Some(position);
            }
        }
    }

    /// Samples an entry using the random numbers `part_choice` and `choice`. Returns `None` if the
    /// chosen slot is empty. This is rejection sampling: every partition is chosen equally often
    /// and a sparse one usually yields nothing, so all entries are equally likely however the
    /// positions cluster.
    pub(crate) fn draw(&self, part_choice: u64, choice: u64) -> Option<(Ident, Indexed)> {
        let part = self.parts.at(self.part_at_random(part_choice));
        let at = usize::try_from(choice % part.len().max(ENTRY_COUNT_MAX) as u64).ok()?;
        (at < part.len()).then(|| (part.ident(at), part.known(at)))
    }

    /// Returns the number of a uniformly random partition.
    fn part_at_random(&self, choice: u64) -> u32 {
        let product = u128::from(choice) * u128::from(self.parts.len());
        u32::try_from(product >> 64).expect("the scaled value is below the partition count")
    }

    /// Returns a random entry that satisfies `accept`, from at most `budget` consecutive
    /// partitions. `part_choice` selects the first partition and `choice` the first entry. The
    /// search wraps around and examines at most `budget` entries. If the partitions cover the
    /// entire index and every entry is accepted, the choice is uniform.
    pub(crate) fn entry_from(
        &self,
        part_choice: u64,
        choice: u64,
        budget: usize,
        accept: impl Fn(&Indexed) -> bool,
    ) -> Option<(Ident, Indexed)> {
        let (first, count) = (self.part_at_random(part_choice), self.parts.len());
        let numbers = (first..count).chain(0..first).take(budget);
        let parts: Vec<&Part> = numbers.map(|number| self.parts.at(number)).collect();
        let entry_count: usize = parts.iter().map(|part| part.len()).sum();
        let mut skipped = usize::try_from(choice.checked_rem(entry_count as u64)?).ok()?;
        let mut left = budget.min(entry_count);
        for part in parts.iter().chain(&parts) {
            for at in skipped..part.len().min(skipped.saturating_add(left)) {
                left -= 1;
                let known = part.known(at);
                if accept(&known) {
                    return Some((part.ident(at), known));
                }
            }
            skipped = skipped.saturating_sub(part.len());
        }
        None
    }

    /// Returns an expired key. Deducts from `budget` roughly the number of entries examined, plus
    /// [`FOUND_COST`] for the key. Repeated calls cycle through the entire index.
    pub(crate) fn next_due(&mut self, budget: &mut usize, now: WallTime) -> Option<Ident> {
        if self.totals.expiring_key_count == 0 {
            return None;
        }
        while *budget > 0 {
            let number = self.sweep % self.parts.len();
            let part = self.parts.at_mut(number);
            let due_count = part.due_count(now);
            if due_count > 0
                && let Some(ident) = part.due(now)
            {
                *budget = budget.saturating_sub(FOUND_COST);
                return Some(ident);
            }
            *budget = budget.saturating_sub(1 + due_count);
            self.sweep = number + 1;
        }
        None
    }

    /// Returns true if any entry has a version up to `version`. May examine all entries.
    pub(crate) fn has_through(&self, version: Version) -> bool {
        let is_old = |part: &Part| (0..part.len()).any(|at| part.known(at).version <= version);
        self.parts.iter().any(is_old)
    }

    /// Removes all entries with versions up to `version` and returns the remaining ones, whose
    /// number also bounds the running time. The memory of the removed entries is freed later by
    /// [`Index::free_some`].
    ///
    /// Only partitions that may contain newer entries are searched, and none at all if the index
    /// has no newer entry.
    pub(crate) fn clear(&mut self, version: Version) -> Vec<(Ident, Indexed)> {
        let mut before = std::mem::replace(self, Self::new());
        let mut left = Vec::new();
        if before.timestamp_max >= version.timestamp {
            let parts = before.parts.iter();
            for part in parts.filter(|part| part.timestamp_max() >= version.timestamp) {
                let known = (0..part.len()).map(|at| (part.ident(at), part.known(at)));
                left.extend(known.filter(|(_, known)| known.version > version));
            }
        }
        self.leaving = std::mem::take(&mut before.leaving);
        let list_bytes = before.parts.bytes();
        let Self { trie, parts, part_bytes, .. } = before;
        let parts = parts.into_elements();
        self.leaving.push_back(Leaving { trie, parts, list_bytes, part_bytes });
        for (ident, known) in &left {
            self.put(*ident, known);
        }
        left
    }

    /// Frees about `budget` partitions of cleared indexes.
    pub(crate) fn free_some(&mut self, budget: usize) {
        for _ in 0..budget {
            let Some(leaving) = self.leaving.front_mut() else { return };
            if leaving.step() {
                self.leaving.pop_front();
            }
        }
    }

    /// Returns true if memory of a cleared index remains to be freed.
    pub(crate) fn is_freeing(&self) -> bool {
        !self.leaving.is_empty()
    }

    /// Returns the sums over all entries.
    pub(crate) const fn totals(&self) -> &Totals {
        &self.totals
    }

    /// Returns the memory used by the index in bytes, including cleared memory that is not freed
    /// yet.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.bytes() + self.leaving.iter().map(Leaving::bytes).sum::<u64>()
    }

    /// Returns the memory used by the index in bytes, excluding cleared memory.
    pub(crate) const fn bytes(&self) -> u64 {
        self.trie.bytes() + self.parts.bytes() + self.part_bytes
    }
}

/// Returns the prefix length at which a partition must split before its next insertion, or `None`
/// if it should grow instead.
fn split_depth(part: &Part) -> Option<u8> {
    if part.len() < ENTRY_COUNT_MAX { None } else { part.split_depth(&[]) }
}

/// Returns the mask of the last bit of a `depth`-bit prefix.
const fn last_bit(depth: u8) -> u64 {
    1 << (64 - depth as u32)
}
