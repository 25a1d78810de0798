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

mod bulk_load;
mod dump;
mod entry;
mod partition;

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::VecDeque;

use gridkv_cluster::{Timestamp, Version, WallTime};

use self::bulk_load::Group;
pub(crate) use self::bulk_load::{LoadBatch, MergeEvent};
pub(crate) use self::dump::DumpReader;
use self::entry::{Entry, Extra, ROOT_BITS, SortKey};
pub(crate) use self::entry::{FILE_COUNT_MAX, KeyId, Location, RecordMeta};
use self::partition::{ENTRY_COUNT_MAX, Partition};
use crate::table::chunks::{ChunkedVec, Elements};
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
const EXPIRED_COST: usize = 8;

const _: () = assert!(size_of::<Partition>() <= 72);

/// Sums over all entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) key_count: u64,
    pub(crate) expiring_key_count: u64,
    /// The hidden records among `key_count` and among `expiring_key_count`.
    pub(crate) hidden_count: u64,
    pub(crate) expiring_hidden_count: u64,
    /// Excludes hidden records.
    pub(crate) expiry_sum_ms: u128,
    pub(crate) tombstone_count: u64,
    /// Bytes of keys and values, excluding tombstones.
    pub(crate) payload_bytes: u64,
}

impl Totals {
    fn add(&mut self, meta: &RecordMeta) {
        if meta.is_tombstone {
            self.tombstone_count += 1;
            return;
        }
        self.key_count += 1;
        self.expiring_key_count += u64::from(meta.expires_at.is_some());
        if meta.is_hidden {
            self.hidden_count += 1;
            self.expiring_hidden_count += u64::from(meta.expires_at.is_some());
        } else {
            self.expiry_sum_ms += u128::from(meta.expires_at.map_or(0, WallTime::as_millis));
        }
        self.payload_bytes += u64::from(meta.payload_bytes);
    }

    fn subtract(&mut self, meta: &RecordMeta) {
        if meta.is_tombstone {
            self.tombstone_count -= 1;
            return;
        }
        self.key_count -= 1;
        self.expiring_key_count -= u64::from(meta.expires_at.is_some());
        if meta.is_hidden {
            self.hidden_count -= 1;
            self.expiring_hidden_count -= u64::from(meta.expires_at.is_some());
        } else {
            self.expiry_sum_ms -= u128::from(meta.expires_at.map_or(0, WallTime::as_millis));
        }
        self.payload_bytes -= u64::from(meta.payload_bytes);
    }
}

/// Maps the id of each key to the metadata of its newest record.
pub(crate) struct Index {
    trie: Trie,
    partitions: ChunkedVec<Partition, CHUNK_LEN>,
    totals: Totals,
    /// The number of [spared](Index::spare) keys.
    spared_count: u64,
    /// Memory used by the arrays of all partitions, in bytes.
    partition_bytes: u64,
    /// An upper bound on all timestamps in the index.
    timestamp_max: Timestamp,
    /// Number of the partition at which the expiry sweep resumes.
    sweep_cursor: u32,
    /// Partition and array index of the most recent search. An entry is usually looked up just
    /// before it is changed.
    last_search: Cell<(u32, usize)>,
    /// Cleared indexes that are not fully freed yet, oldest first.
    retired: VecDeque<RetiredIndex>,
}

/// A cleared index that is being freed one partition at a time.
struct RetiredIndex {
    trie: Trie,
    partitions: Elements<Partition>,
    /// Memory used by the list of partitions, in bytes.
    list_bytes: u64,
    /// Memory used by the remaining partitions, in bytes.
    partition_bytes: u64,
}

impl RetiredIndex {
    const fn bytes(&self) -> u64 {
        self.trie.bytes() + self.list_bytes + self.partition_bytes
    }

    /// Frees one partition or one trie node. Returns true once nothing is left.
    fn step(&mut self) -> bool {
        if let Some(partition) = self.partitions.next() {
            self.partition_bytes -= partition.bytes();
            return false;
        }
        assert_eq!(self.partition_bytes, 0, "all memory of a cleared index was counted");
        self.trie.free_subtree()
    }
}

impl Index {
    pub(crate) fn new() -> Self {
        let mut index = Self::without_partitions();
        for root in 0..1_u64 << ROOT_BITS {
            let position = root << (64 - ROOT_BITS);
            index.add_partition(position, Partition::new(position, ROOT_BITS as u8));
        }
        index
    }

    /// Creates an index without partitions. It cannot be searched until they are added.
    pub(crate) fn without_partitions() -> Self {
        Self {
            trie: Trie::new(),
            partitions: ChunkedVec::new(),
            totals: Totals::default(),
            spared_count: 0,
            partition_bytes: 0,
            timestamp_max: Timestamp::ZERO,
            sweep_cursor: 0,
            last_search: Cell::new((0, 0)),
            retired: VecDeque::new(),
        }
    }

    /// Adds a partition for the prefix of `position`, taking it over from a single other partition.
    fn add_partition(&mut self, position: u64, partition: Partition) {
        self.partition_bytes += partition.bytes();
        let depth = partition.depth();
        let number = self.partitions.push(partition);
        self.trie.set(position, depth, number);
    }

    fn partition(&self, position: u64) -> &Partition {
        self.partitions.get(self.trie.leaf(position))
    }

    #[inline]
    pub(crate) fn find(&self, key_id: KeyId) -> Option<RecordMeta> {
        let number = self.trie.leaf(key_id.position);
        let partition = self.partitions.get(number);
        let search_result = partition.search(SortKey::new(key_id));
        let (Ok(at) | Err(at)) = search_result;
        self.last_search.set((number, at));
        search_result.ok().map(|at| partition.meta(at))
    }

    /// Like [`Partition::search`], but starts at the result of the last search if possible.
    fn search(&self, number: u32, sort_key: SortKey) -> Result<usize, usize> {
        let partition = self.partitions.get(number);
        match self.last_search.get() {
            (last_search, at) if last_search == number => partition.search_from(at, sort_key),
            _ => partition.search(sort_key),
        }
    }

    /// Prefetches the memory that searches for these positions will access. This is only a hint.
    pub(crate) fn prefetch(&self, positions: impl IntoIterator<Item = u64>) {
        let mut positions = positions.into_iter().peekable();
        while positions.peek().is_some() {
            let mut guesses = [None; PREFETCH_BATCH];
            for (guess, position) in guesses.iter_mut().zip(&mut positions) {
                let partition = self.partition(position);
                *guess = Some((partition, partition.prefetch_first(position), position));
            }
            for (partition, guess, position) in guesses.into_iter().flatten() {
                partition.prefetch_second(guess, position);
            }
        }
    }

    /// Sets the metadata of a key and returns the previous metadata.
    pub(crate) fn put(&mut self, key_id: KeyId, meta: &RecordMeta) -> Option<RecordMeta> {
        let sort_key = SortKey::new(key_id);
        let mut number = self.trie.leaf(key_id.position);
        let mut search_result = self.search(number, sort_key);
        if search_result.is_err() {
            while let Some(depth) = split_depth(self.partitions.get(number)) {
                self.split(number, self.partitions.get(number).key_id(0).position, depth);
                number = self.trie.leaf(key_id.position);
                search_result = self.partitions.get(number).search(sort_key);
            }
        }
        self.timestamp_max = self.timestamp_max.max(meta.version.timestamp);
        let partition = self.partitions.get_mut(number);
        self.partition_bytes -= partition.bytes();
        let previous = match search_result {
            Ok(at) => {
                let previous = partition.meta(at);
                self.spared_count -= u64::from(self.spared_count > 0 && partition.is_spared(at));
                partition.overwrite(at, meta);
                self.totals.subtract(&previous);
                Some(previous)
            }
            Err(at) => {
                partition.insert(at, sort_key, meta);
                None
            }
        };
        self.partition_bytes += partition.bytes();
        self.totals.add(meta);
        previous
    }

    /// Like [`Index::put`], for a key whose metadata changes only in its version and its expiry.
    pub(crate) fn renew(&mut self, key_id: KeyId, meta: &RecordMeta) {
        let partition = self.partitions.get_mut(self.trie.leaf(key_id.position));
        if meta.expires_at.is_none()
            && let Ok(at) = partition.search(SortKey::new(key_id))
            && partition.set_version(at, meta.version)
        {
            self.timestamp_max = self.timestamp_max.max(meta.version.timestamp);
            debug_assert_eq!(self.find(key_id).as_ref(), Some(meta));
        } else {
            self.put(key_id, meta);
        }
    }

    /// Inserts each batched record that is the newest of its key. If two records have the same
    /// version, the one added later wins.
    pub(crate) fn merge(
        &mut self,
        load_batch: &mut LoadBatch,
        notify: &mut dyn FnMut(MergeEvent<'_>),
    ) {
        assert_eq!(self.spared_count, 0, "only recovery merges, and it evicts nothing");
        let (mut sorted, mut order) = (Group::default(), Vec::new());
        for (root, group) in load_batch.drain() {
            sorted.fill_sorted(&group, &mut order, notify);
            drop(group);
            self.merge_sorted(root, &sorted.entries, &sorted.extras, notify);
        }
    }

    /// Merges sorted entries with distinct keys.
    fn merge_sorted(
        &mut self,
        root: u8,
        mut entries: &[Entry],
        mut extras: &[Extra],
        notify: &mut dyn FnMut(MergeEvent<'_>),
    ) {
        let position = |entry: &Entry| entry.sort_key().key_id(root).position;
        let mut merged = Group::default();
        while let Some(first) = entries.first() {
            let number = self.trie.leaf(position(first));
            let partition = self.partitions.get_mut(number);
            let end = partition.end(position(first));
            let count =
                entries.partition_point(|entry| end.is_none_or(|end| position(entry) < end));
            let batch = &entries[..count];
            if partition.len() + count > ENTRY_COUNT_MAX
                && let Some(depth) = partition.split_depth(batch)
            {
                self.split(number, position(first), depth);
                continue;
            }
            let extra_count = batch.iter().map(Entry::extra_count).sum();
            let batch_extras;
            (batch_extras, extras) = extras.split_at(extra_count);
            self.partition_bytes -= partition.bytes();
            let totals = &mut self.totals;
            partition.merge((batch, batch_extras), &mut merged, &mut |event| {
                match &event {
                    MergeEvent::Added(meta) => totals.add(meta),
                    MergeEvent::Superseded(meta) => totals.subtract(meta),
                }
                notify(event);
            });
            self.partition_bytes += partition.bytes();
            self.timestamp_max = self.timestamp_max.max(partition.timestamp_max());
            entries = &entries[count..];
        }
        assert!(extras.is_empty(), "each extra has an entry");
    }

    /// Returns the maximum number of bytes by which a new key at `position` can grow the index,
    /// excluding extras that its neighbors do not have.
    pub(crate) fn growth_bytes_max(&self, position: u64) -> u64 {
        let partition = self.partition(position);
        let Some(depth) = split_depth(partition) else { return partition.growth_bytes() };
        let count = usize::from(depth - partition.depth());
        // Two arrays lose more to rounding than one, and one of them also receives the new entry.
        let rounding = partition.bytes() / 2;
        self.trie.growth_bytes_max(position, depth)
            + self.partitions.growth_bytes_max(count)
            + rounding
    }

    /// Changes the location of a key's record, provided that it is still `from`.
    pub(crate) fn relocate(&mut self, key_id: KeyId, from: Location, to: Location) -> bool {
        if from.offset_high() > 0 || to.offset_high() > 0 {
            let meta = self.find(key_id).filter(|meta| meta.location == from);
            return meta
                .and_then(|it| self.put(key_id, &RecordMeta { location: to, ..it }))
                .is_some();
        }
        let number = self.trie.leaf(key_id.position);
        let search_result = self.search(number, SortKey::new(key_id));
        let partition = self.partitions.get_mut(number);
        match search_result {
            Ok(at) if partition.entries()[at].location() == from => {
                partition.set_location(at, to);
                true
            }
            _ => false,
        }
    }

    pub(crate) fn remove(&mut self, key_id: KeyId) -> Option<RecordMeta> {
        let number = self.trie.leaf(key_id.position);
        let at = self.search(number, SortKey::new(key_id)).ok()?;
        let partition = self.partitions.get_mut(number);
        let meta = partition.meta(at);
        self.partition_bytes -= partition.bytes();
        self.spared_count -= u64::from(self.spared_count > 0 && partition.is_spared(at));
        partition.remove(at);
        self.partition_bytes += partition.bytes();
        self.totals.subtract(&meta);
        Some(meta)
    }

    /// Notes that a key has no expiry, although its record has one: it is a hash whose fields all expire.
    ///
    /// Only the value shows that, so eviction finds it out. The mark lasts until the entry is replaced or the store
    /// is reopened.
    pub(crate) fn spare(&mut self, key_id: KeyId) {
        let partition = self.partitions.get_mut(self.trie.leaf(key_id.position));
        if let Ok(at) = partition.search(SortKey::new(key_id))
            && !partition.is_spared(at)
            && let RecordMeta { expires_at: Some(_), is_tombstone: false, is_hidden: false, .. } =
                partition.meta(at)
        {
            partition.spare(at);
            self.spared_count += 1;
        }
    }

    /// Returns true if the key has been [spared](Index::spare) since it was last written.
    pub(crate) fn is_spared(&self, key_id: KeyId) -> bool {
        let partition = self.partition(key_id.position);
        self.spared_count > 0
            && partition.search(SortKey::new(key_id)).is_ok_and(|at| partition.is_spared(at))
    }

    pub(crate) const fn spared_count(&self) -> u64 {
        self.spared_count
    }

    /// Frees the spare capacity of the partition that contains `position`, so that it does not
    /// count against the memory limit.
    pub(crate) fn shrink(&mut self, position: u64) {
        let partition = self.partitions.get_mut(self.trie.leaf(position));
        self.partition_bytes -= partition.bytes();
        partition.shrink();
        self.partition_bytes += partition.bytes();
    }

    /// Splits a partition into two with prefixes of `depth` bits. The prefixes differ in their last
    /// bit and share the others with the position `inside`. If the original prefix was more than
    /// one bit shorter, the prefixes in between get empty partitions.
    fn split(&mut self, number: u32, inside: u64, depth: u8) {
        let partition = self.partitions.get_mut(number);
        let old_depth = partition.depth();
        self.partition_bytes -= partition.bytes();
        let upper = partition.split(depth);
        self.partition_bytes += partition.bytes();
        // Add the longest prefix first, so that each trie node is allocated at its final size.
        self.add_partition(inside | last_bit(depth), upper);
        for depth in (old_depth + 1..depth).rev() {
            let sibling = inside ^ last_bit(depth);
            self.add_partition(sibling, Partition::new(sibling, depth));
        }
    }

    /// Visits entries in position order from `from` to `to`, until about `budget` have been
    /// visited. Always finishes a partition, so it may visit entries past `to`. Returns the
    /// position at which to resume, or `None` at the end.
    pub(crate) fn scan(
        &self,
        from: u64,
        to: u64,
        budget: usize,
        visit: &mut dyn FnMut(KeyId, RecordMeta),
    ) -> Option<u64> {
        let mut position = from;
        let mut examined = 0;
        loop {
            let partition = self.partition(position);
            let start = SortKey::new(KeyId { position, fingerprint: 0 });
            let first = partition.search(start).unwrap_or_else(|at| at);
            for at in first..partition.len() {
                visit(partition.key_id(at), partition.meta(at));
            }
            examined += partition.len() - first + 1;
            position = partition.end(position).filter(|end| *end <= to)?;
            if examined >= budget {
                return Some(position);
            }
        }
    }

    /// Samples an entry using two random numbers. Returns `None` if the chosen slot is empty. This
    /// is rejection sampling: every partition is chosen equally often and a sparse one usually
    /// yields nothing, so all entries are equally likely however the positions cluster.
    pub(crate) fn sample(&self, partition_choice: u64, choice: u64) -> Option<(KeyId, RecordMeta)> {
        let partition = self.partitions.get(self.random_partition(partition_choice));
        let at = usize::try_from(choice % partition.len().max(ENTRY_COUNT_MAX) as u64).ok()?;
        (at < partition.len()).then(|| (partition.key_id(at), partition.meta(at)))
    }

    /// Returns the number of a uniformly random partition.
    fn random_partition(&self, choice: u64) -> u32 {
        let product = u128::from(choice) * u128::from(self.partitions.len());
        u32::try_from(product >> 64).expect("the scaled value is below the partition count")
    }

    /// Returns a random entry that satisfies `accept`, from at most `budget` consecutive
    /// partitions. `partition_choice` selects the first partition and `choice` the first entry. The
    /// search wraps around and examines at most `budget` entries. If the partitions cover the
    /// entire index and every entry is accepted, the choice is uniform.
    pub(crate) fn find_random(
        &self,
        partition_choice: u64,
        choice: u64,
        budget: usize,
        accept: impl Fn(&RecordMeta) -> bool,
    ) -> Option<(KeyId, RecordMeta)> {
        let (first, count) = (self.random_partition(partition_choice), self.partitions.len());
        let numbers = (first..count).chain(0..first).take(budget);
        let partitions: Vec<&Partition> =
            numbers.map(|number| self.partitions.get(number)).collect();
        let entry_count: usize = partitions.iter().map(|partition| partition.len()).sum();
        let mut skipped = usize::try_from(choice.checked_rem(entry_count as u64)?).ok()?;
        let mut remaining = budget.min(entry_count);
        for partition in partitions.iter().chain(&partitions) {
            for at in skipped..partition.len().min(skipped.saturating_add(remaining)) {
                remaining -= 1;
                let meta = partition.meta(at);
                if accept(&meta) {
                    return Some((partition.key_id(at), meta));
                }
            }
            skipped = skipped.saturating_sub(partition.len());
        }
        None
    }

    /// Returns an expired key. Deducts from `budget` roughly the number of entries examined, plus
    /// [`EXPIRED_COST`] for the key. Repeated calls cycle through the entire index.
    pub(crate) fn next_expired(&mut self, budget: &mut usize, now: WallTime) -> Option<KeyId> {
        if self.totals.expiring_key_count == 0 {
            return None;
        }
        while *budget > 0 {
            let number = self.sweep_cursor % self.partitions.len();
            let partition = self.partitions.get_mut(number);
            let candidates = partition.expiry_candidates(now);
            if candidates > 0
                && let Some(key_id) = partition.find_expired(now)
            {
                *budget = budget.saturating_sub(EXPIRED_COST);
                return Some(key_id);
            }
            *budget = budget.saturating_sub(1 + candidates);
            self.sweep_cursor = number + 1;
        }
        None
    }

    /// Returns true if any entry has a version up to `version`. May examine all entries.
    pub(crate) fn has_version_up_to(&self, version: Version) -> bool {
        self.partitions.iter().flat_map(Partition::metas).any(|it| it.version <= version)
    }

    /// Removes all entries with versions up to `version` and returns the remaining ones, whose
    /// number also bounds the running time. The memory of the removed entries is freed later by
    /// [`Index::free_retired`].
    ///
    /// Only partitions that may contain newer entries are searched, and none at all if the index
    /// has no newer entry.
    pub(crate) fn clear(&mut self, version: Version) -> Vec<(KeyId, RecordMeta)> {
        let mut previous = std::mem::replace(self, Self::new());
        let mut remaining = Vec::new();
        if previous.timestamp_max >= version.timestamp {
            let may_have_newer = |it: &&Partition| it.timestamp_max() >= version.timestamp;
            for partition in previous.partitions.iter().filter(may_have_newer) {
                let meta =
                    (0..partition.len()).map(|at| (partition.key_id(at), partition.meta(at)));
                remaining.extend(meta.filter(|(_, meta)| meta.version > version));
            }
        }
        self.retired = std::mem::take(&mut previous.retired);
        let list_bytes = previous.partitions.bytes();
        let Self { trie, partitions, partition_bytes, .. } = previous;
        let partitions = partitions.into_elements();
        self.retired.push_back(RetiredIndex { trie, partitions, list_bytes, partition_bytes });
        for (key_id, meta) in &remaining {
            self.put(*key_id, meta);
        }
        remaining
    }

    /// Frees about `budget` partitions of cleared indexes.
    pub(crate) fn free_retired(&mut self, budget: usize) {
        for _ in 0..budget {
            let Some(retired) = self.retired.front_mut() else { return };
            if retired.step() {
                self.retired.pop_front();
            }
        }
    }

    /// Returns true if memory of a cleared index remains to be freed.
    pub(crate) fn is_freeing(&self) -> bool {
        !self.retired.is_empty()
    }

    pub(crate) const fn totals(&self) -> &Totals {
        &self.totals
    }

    /// Returns the tombstones' share of the memory of all entries, in bytes.
    pub(crate) fn tombstone_bytes(&self) -> u64 {
        let Totals { key_count, tombstone_count, .. } = self.totals;
        let scaled_entry_bytes =
            (self.partition_bytes << 16) / (key_count + tombstone_count).max(1);
        (scaled_entry_bytes * tombstone_count) >> 16
    }

    /// Returns the memory used by the index in bytes, including cleared memory not yet freed.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.live_bytes() + self.retired.iter().map(RetiredIndex::bytes).sum::<u64>()
    }

    /// Returns the memory used by the index in bytes, excluding cleared memory.
    pub(crate) const fn live_bytes(&self) -> u64 {
        self.trie.bytes() + self.partitions.bytes() + self.partition_bytes
    }
}

/// Returns the prefix length at which a partition must split before its next insertion, or `None`
/// if it should grow instead.
fn split_depth(partition: &Partition) -> Option<u8> {
    if partition.len() < ENTRY_COUNT_MAX { None } else { partition.split_depth(&[]) }
}

/// Returns the mask of the last bit of a `depth`-bit prefix.
const fn last_bit(depth: u8) -> u64 {
    1 << (64 - depth as u32)
}
