//! The token table: an extendible hash table that is ordered by token.
//!
//! A token's *position* is its offset within the shard's range, scaled to 64 bits. The directory
//! maps the leading bits of a position to a segment. The next 32 bits select the home bucket within
//! the segment, which is a cache line of nine slots. A slot refers to an item: one cell of the
//! [`heap`] that holds the key and the value. A lookup accesses one or two directory entries and a
//! segment header (which all stay in the L2 cache), one bucket and one item.
//!
//! A full segment grows by a quarter, and splits in two at about 1,100 slots. The longest pause of
//! a write is therefore the rehash of one segment; the table as a whole is never rehashed.
//!
//! Keys with the same hash tag share the first 14 bits of their tokens, so millions of positions
//! may have a common prefix. The table assumes only that the bits after the common prefix of a
//! segment's items are uniformly distributed; see [`directory`]. A segment whose items cluster in a
//! few home buckets splits before it is full.
//!
//! The table neither compares versions nor knows the time; [`crate::memory`] does both.

mod bucket;
pub(crate) mod chunks;
mod directory;
#[expect(unsafe_code, reason = "manages the raw memory of items")]
pub(crate) mod heap;
#[expect(unsafe_code, reason = "reads and writes items in raw memory")]
pub(crate) mod item;
mod scan;
mod segment;
#[expect(unsafe_code, reason = "reads buckets and items from other threads")]
mod shared;
mod slot;
mod sweep;
pub(crate) mod trie;

#[cfg(test)]
mod tests;

use std::num::{NonZeroU32, NonZeroU64};
use std::sync::{Arc, atomic as sync};

use bytes::Bytes;
use fastrand::Rng;
use gridkv_cluster::model::token::hidden::{is_hidden, page_bytes};
use gridkv_cluster::{Mutation, Timestamp, Token, WallTime};

use crate::backend::Patch;
use bucket::{SLOT_COUNT, Tag};
use directory::{DEPTH_MAX, Directory};
use heap::{CompactionStep, Heap, item_bytes};
use item::Item;
use segment::{Items, Location, SPLIT_BUCKET_COUNT, Segment};
pub(crate) use segment::{Locator, STAMP_AGE_MAX, TokenFn, stamp_age, stamp_at};
pub(crate) use shared::Reader;
use slot::HeapRef;
pub(crate) use sweep::{Sweep, Teardown};

/// Number of tokens that [`Table::prefetch`] handles per batch.
const PREFETCH_BATCH: usize = 32;
/// A table with fewer bytes of items stays in the CPU cache without prefetching.
const PREFETCH_BYTES_MIN: u64 = 128 << 10;
/// Number of buckets that a prefetch probes per token. Few items are farther from their home
/// bucket.
const PROBE_COUNT_MAX: usize = 4;
/// Number of slots that [`Table::sample`] samples.
const SAMPLE_ATTEMPTS: usize = 16;

/// Compaction steps per removal, enough to fill holes faster than removals create them.
const STEPS_PER_REMOVAL: usize = 2;

/// A reference to an item's slot, valid until the next insertion, removal, overwrite or compaction.
///
/// It is two words, so that the result of a search stays in registers. It includes a copy of the
/// slot's contents, so the item can be accessed without going through the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SlotRef {
    /// The segment number in the upper half, and the location within it in the lower half.
    packed: NonZeroU64,
    slot: HeapRef,
}

impl SlotRef {
    #[inline]
    fn new(segment: u32, location: Location, slot: HeapRef) -> Self {
        Self { packed: NonZeroU64::from(location.0) | u64::from(segment) << u32::BITS, slot }
    }

    #[inline]
    const fn segment(self) -> u32 {
        (self.packed.get() >> u32::BITS) as u32
    }

    #[inline]
    fn location(self) -> Location {
        Location(NonZeroU32::new(self.packed.get() as u32).expect("a location is never zero"))
    }
}

/// Sums over all items.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    /// Items that are not tombstones.
    pub(crate) key_count: u64,
    pub(crate) expiring_key_count: u64,
    /// The expiring items that also have an [`Item::key_expiry`] and are not hidden.
    pub(crate) volatile_key_count: u64,
    /// The memory of those items, and the bytes of their pages. The sum wraps around, because a damaged
    /// root may claim any size.
    pub(crate) volatile_bytes: u64,
    /// The hidden records among `key_count` and among `expiring_key_count`.
    pub(crate) hidden_count: u64,
    pub(crate) expiring_hidden_count: u64,
    /// Excludes hidden records.
    pub(crate) expiry_sum_ms: u128,
    pub(crate) tombstone_count: u64,
    /// The part of `item_bytes` that tombstones use.
    pub(crate) tombstone_bytes: u64,
    /// Bytes of keys and values, excluding tombstones.
    pub(crate) payload_bytes: u64,
    /// Memory used by the items, including tombstones.
    pub(crate) item_bytes: u64,
}

impl Totals {
    #[inline]
    fn for_item(slot: HeapRef, heap: &Heap) -> Self {
        let item = heap.item(slot);
        let is_tombstone = item.is_tombstone();
        let is_hidden = !is_tombstone && is_hidden(item.key());
        let expires_at = if is_tombstone || is_hidden { None } else { item.expires_at() };
        let is_volatile = expires_at.is_some() && item.key_expiry().is_some();
        let volatile_bytes = || {
            let page_bytes = page_bytes(item.value_type(), item.value().unwrap_or_default());
            page_bytes.wrapping_add(heap.bytes_of(slot) as u64)
        };
        Self {
            key_count: u64::from(!is_tombstone),
            expiring_key_count: u64::from(slot.has_expiry()),
            volatile_key_count: u64::from(is_volatile),
            volatile_bytes: if is_volatile { volatile_bytes() } else { 0 },
            hidden_count: u64::from(is_hidden),
            expiring_hidden_count: u64::from(is_hidden && slot.has_expiry()),
            expiry_sum_ms: expires_at.map_or(0, |it| it.as_millis().into()),
            tombstone_count: u64::from(is_tombstone),
            tombstone_bytes: if is_tombstone { heap.bytes_of(slot) as u64 } else { 0 },
            payload_bytes: if is_tombstone { 0 } else { item.payload_bytes() },
            item_bytes: heap.bytes_of(slot) as u64,
        }
    }

    const fn add(&mut self, other: Self) {
        self.key_count += other.key_count;
        self.expiring_key_count += other.expiring_key_count;
        self.volatile_key_count += other.volatile_key_count;
        self.volatile_bytes = self.volatile_bytes.wrapping_add(other.volatile_bytes);
        self.hidden_count += other.hidden_count;
        self.expiring_hidden_count += other.expiring_hidden_count;
        self.expiry_sum_ms += other.expiry_sum_ms;
        if other.tombstone_count > 0 {
            self.tombstone_count += other.tombstone_count;
            self.tombstone_bytes += other.tombstone_bytes;
        }
        self.payload_bytes += other.payload_bytes;
        self.item_bytes += other.item_bytes;
    }

    const fn subtract(&mut self, other: Self) {
        assert!(self.item_bytes >= other.item_bytes);
        self.key_count -= other.key_count;
        self.expiring_key_count -= other.expiring_key_count;
        self.volatile_key_count -= other.volatile_key_count;
        self.volatile_bytes = self.volatile_bytes.wrapping_sub(other.volatile_bytes);
        self.hidden_count -= other.hidden_count;
        self.expiring_hidden_count -= other.expiring_hidden_count;
        self.expiry_sum_ms -= other.expiry_sum_ms;
        if other.tombstone_count > 0 {
            self.tombstone_count -= other.tombstone_count;
            self.tombstone_bytes -= other.tombstone_bytes;
        }
        self.payload_bytes -= other.payload_bytes;
        self.item_bytes -= other.item_bytes;
    }
}

/// The items of a shard.
pub(crate) struct Table {
    /// Must be dropped before the directory, whose arrays other threads may be reading.
    items: Items,
    directory: Directory,
    totals: Totals,
    /// Memory used by the bucket arrays of all segments.
    array_bytes: u64,
    /// An upper bound on all timestamps in the table.
    timestamp_max: Timestamp,
}

impl Table {
    pub(crate) fn new(locator: Locator) -> Self {
        let directory = Directory::new();
        let (totals, timestamp_max) = (Totals::default(), Timestamp::ZERO);
        let items = Items { heap: Heap::new(), locator };
        Self { items, directory, totals, array_bytes: 0, timestamp_max }
    }

    /// Lets other threads read the table. From then on, [`Table::collect`] frees its memory.
    pub(crate) fn share_reads(&mut self) -> Arc<Reader> {
        let reader = Arc::new(Reader::new(self.items.locator.range));
        self.publish(Arc::clone(&reader));
        reader
    }

    /// Switches `reader` to this table in one step.
    fn publish(&mut self, reader: Arc<Reader>) {
        self.items.heap.start_sharing(reader);
        let mut next = Some(0);
        while let Some(position) = next {
            let segment = self.directory.segment(self.directory.index_of(position));
            segment.publish(position, &self.items.heap);
            next = (position | u64::MAX >> segment.depth()).checked_add(1);
        }
        self.items.heap.publisher.iter().for_each(|it| it.open());
    }

    /// Frees a bounded amount of the memory that readers have left. Slot references stay valid.
    pub(crate) fn collect(&mut self) {
        self.items.heap.collect();
    }

    /// Lets [`Table::collect`] free what has been retired so far, however little that is.
    pub(crate) fn end_epoch(&mut self) {
        self.items.heap.publisher.iter_mut().for_each(|it| it.advance());
    }

    /// Returns the memory that is kept for readers, in bytes.
    pub(crate) fn retired_bytes(&self) -> u64 {
        self.items.heap.publisher.as_ref().map_or(0, |it| it.retired_bytes as u64)
    }

    /// Changes the tokens of a table that has no items.
    pub(crate) fn rekey(&mut self, token_of: TokenFn) {
        assert_eq!(self.totals.item_bytes, 0);
        self.items.locator.token_of = token_of;
    }

    #[inline(always)]
    pub(crate) fn find(&self, token: Token, key: &[u8]) -> Option<SlotRef> {
        self.find_item(token, key).map(|(slot, _)| slot)
    }

    /// Like [`Table::find`], and saves the call of [`Table::item`].
    #[inline(always)]
    pub(crate) fn find_item(&self, token: Token, key: &[u8]) -> Option<(SlotRef, Item<'_>)> {
        debug_assert_eq!(token, (self.items.locator.token_of)(key));
        let position = self.items.locator.range.position(token);
        let index = self.directory.index_of(position);
        let segment = self.directory.segment(index);
        let (location, slot, item) =
            segment.find(position, Tag::from_token(token.0), key, &self.items.heap)?;
        Some((SlotRef::new(index, location, slot), item))
    }

    /// Looks up an item by its token alone.
    pub(crate) fn find_token(&self, token: Token) -> Option<SlotRef> {
        self.find_where(token, |slot| self.token_of(self.items.heap.item(slot)) == token)
    }

    /// Returns the first slot that satisfies `accept`, among those whose tag matches the token.
    fn find_where(&self, token: Token, accept: impl Fn(HeapRef) -> bool) -> Option<SlotRef> {
        let position = self.items.locator.range.position(token);
        let index = self.directory.index_of(position);
        let segment = self.directory.segment(index);
        let home = segment.home(position);
        for (distance, bucket) in segment.probe_sequence(home).enumerate() {
            for slot in bucket.candidates(Tag::from_token(token.0)) {
                let heap_slot = bucket.slot(slot);
                if accept(heap_slot) {
                    let bucket = (home + distance) % segment.bucket_count();
                    return Some(SlotRef::new(index, Location::new(bucket, slot), heap_slot));
                }
            }
        }
        None
    }

    #[inline]
    pub(crate) fn token_of(&self, item: Item<'_>) -> Token {
        self.items.token_of(item)
    }

    #[inline]
    pub(crate) fn item(&self, slot_ref: SlotRef) -> Item<'_> {
        self.items.heap.item(slot_ref.slot)
    }

    /// Returns a reference to the value of a large item.
    pub(crate) fn share(&mut self, slot_ref: SlotRef) -> Option<Bytes> {
        self.items.heap.share(slot_ref.slot)
    }

    /// See [`Records::offer`](crate::Records::offer).
    pub(crate) fn offer(&mut self, buffer: Option<Bytes>) {
        self.items.heap.offer(buffer);
    }

    /// Returns the access stamp of an item. See `stamp_at`.
    pub(crate) const fn stamp(slot_ref: SlotRef) -> u16 {
        slot_ref.slot.stamp()
    }

    /// Sets the access stamp of an item.
    #[inline(always)]
    pub(crate) fn touch(&self, slot_ref: SlotRef, stamp: u16) {
        // Write only if the stamp changed, so that the cache line stays clean.
        if slot_ref.slot.stamp() != stamp {
            self.set_slot(slot_ref, slot_ref.slot.with_stamp(stamp));
        }
    }

    #[inline(never)]
    fn set_slot(&self, slot_ref: SlotRef, slot: HeapRef) {
        self.directory.segment(slot_ref.segment()).set_slot(slot_ref.location(), slot);
    }

    /// Adds an item for a key that is not in the table.
    pub(crate) fn insert(&mut self, token: Token, mutation: &Mutation<'_>, stamp: u16) {
        let position = self.items.locator.range.position(token);
        self.ensure_capacity(position);
        let heap = &mut self.items.heap;
        let slot = heap.insert(mutation).with_stamp(stamp);
        self.totals.add(Totals::for_item(slot, heap));
        self.timestamp_max = self.timestamp_max.max(mutation.version.timestamp);
        let segment = self.directory.segment_mut(self.directory.index_of(position));
        segment.insert(position, Tag::from_token(token.0), slot, heap);
    }

    /// Splits or grows the segment for `position`, so that it has space for another item.
    fn ensure_capacity(&mut self, position: u64) {
        let index = self.directory.index_of(position);
        if must_split(self.directory.segment(index)) {
            self.array_bytes -= self.directory.segment(index).array_bytes();
            self.array_bytes += self.directory.split(index, &mut self.items);
            self.array_bytes += self.directory.segment(index).array_bytes();
        }
        let segment = self.directory.segment_mut(self.directory.index_of(position));
        if !segment.has_space() {
            self.array_bytes -= segment.array_bytes();
            segment.grow(&mut self.items);
            segment.publish(position, &self.items.heap);
            self.array_bytes += segment.array_bytes();
        }
    }

    /// Returns the maximum number of bytes that inserting `token` can add to the index.
    pub(crate) fn growth_bytes_max(&self, token: Token) -> u64 {
        let position = self.items.locator.range.position(token);
        let segment = self.directory.segment(self.directory.index_of(position));
        if must_split(segment) {
            segment.growth_bytes_max() + self.directory.growth_bytes_max(position)
        } else if segment.has_space() {
            0
        } else {
            segment.growth_bytes_max()
        }
    }

    /// Replaces a record with another of the same key, and returns the updated reference.
    pub(crate) fn overwrite(&mut self, slot_ref: SlotRef, mutation: &Mutation<'_>) -> SlotRef {
        self.timestamp_max = self.timestamp_max.max(mutation.version.timestamp);
        let (segment, heap) =
            (self.directory.segment_mut(slot_ref.segment()), &mut self.items.heap);
        let item = heap.item(slot_ref.slot);
        if let (Some(value), None) = (mutation.value, mutation.expires_at)
            && !item.is_tombstone()
            && !slot_ref.slot.has_expiry()
        {
            // Fast path: of all totals, only the sizes change.
            self.totals.payload_bytes += (mutation.key.len() + value.len()) as u64;
            self.totals.payload_bytes -= item.payload_bytes();
            self.totals.item_bytes -= heap.bytes_of(slot_ref.slot) as u64;
            let slot = segment.overwrite(slot_ref.location(), mutation, heap);
            self.totals.item_bytes += heap.bytes_of(slot) as u64;
            return SlotRef { slot, ..slot_ref };
        }
        let previous = Totals::for_item(slot_ref.slot, heap);
        let slot = segment.overwrite(slot_ref.location(), mutation, heap);
        self.totals.subtract(previous);
        self.totals.add(Totals::for_item(slot, &self.items.heap));
        SlotRef { slot, ..slot_ref }
    }

    /// Modifies a value in place. Returns false if the new value needs a different cell.
    pub(crate) fn patch(&mut self, slot_ref: SlotRef, patch: Patch<'_>) -> bool {
        let previous = Totals::for_item(slot_ref.slot, &self.items.heap);
        if !self.items.heap.patch(slot_ref.slot, patch) {
            return false;
        }
        self.totals.subtract(previous);
        self.totals.add(Totals::for_item(slot_ref.slot, &self.items.heap));
        self.timestamp_max = self.timestamp_max.max(patch.version.timestamp);
        self.directory.segment_mut(slot_ref.segment()).record_timestamp(patch.version.timestamp);
        true
    }

    /// Frees an item's value, keeping its version and expiry.
    pub(crate) fn free_value(&mut self, slot_ref: SlotRef) {
        let item = self.item(slot_ref);
        let key = item.key().to_vec();
        let (version, expires_at) = (item.version(), item.expires_at());
        self.overwrite(slot_ref, &Mutation::new(&key, None, version).with_expiry(expires_at));
        self.compact(STEPS_PER_REMOVAL);
    }

    /// Removes an item. Invalidates all slot references, because other items may move.
    pub(crate) fn remove(&mut self, slot_ref: SlotRef) {
        let segment = self.directory.segment_mut(slot_ref.segment());
        self.array_bytes -= segment.array_bytes();
        let slot = segment.remove(slot_ref.location(), &self.items);
        self.totals.subtract(Totals::for_item(slot, &self.items.heap));
        let bucket_count = segment.bucket_count();
        segment.shrink(&mut self.items);
        if segment.bucket_count() != bucket_count {
            segment.publish(self.items.position_of(slot), &self.items.heap);
        }
        self.items.heap.free(slot);
        self.array_bytes += segment.array_bytes();
        self.compact(STEPS_PER_REMOVAL);
    }

    /// Defragments the size classes that have many holes, and releases the freed pages. Each step
    /// moves at most one item.
    pub(crate) fn compact(&mut self, step_count: usize) {
        for _ in 0..step_count {
            match self.items.heap.compaction_step() {
                CompactionStep::Done => return,
                CompactionStep::Continue => {}
                CompactionStep::Move(cell) => self.move_item(cell),
            }
        }
    }

    /// Returns true if [`Table::compact`] has work to do.
    pub(crate) const fn needs_compaction(&self) -> bool {
        self.items.heap.needs_compaction()
    }

    /// Returns true if [`Table::purge_step`] has work to do.
    pub(crate) const fn needs_purge(&self) -> bool {
        self.items.heap.needs_purge()
    }

    /// Releases up to 2 MiB of surplus memory to the kernel, with at most one system call.
    pub(crate) fn purge_step(&mut self) {
        self.items.heap.purge_step();
    }

    /// Returns the heap's physical memory that holds no item, in bytes.
    pub(crate) const fn fragmentation_bytes(&self) -> u64 {
        self.items.heap.resident_bytes() as u64 - self.totals.item_bytes
    }

    /// Moves the item in `cell` into a hole, and updates its index slot.
    fn move_item(&mut self, cell: u32) {
        let token = self.token_of(self.items.heap.item_to_move(cell));
        let slot_ref = self.find_where(token, |slot| Heap::refers_to(slot, cell));
        let Some(slot_ref) = slot_ref else {
            assert!(self.retired_bytes() > 0, "every item is indexed or retired");
            return self.items.heap.end_compaction();
        };
        let slot = self.items.heap.relocate(slot_ref.slot);
        self.set_slot(slot_ref, slot);
    }

    /// Prefetches the memory that lookups of `tokens` will access.
    pub(crate) fn prefetch(&self, tokens: &[Token]) {
        if self.totals.item_bytes < PREFETCH_BYTES_MIN {
            return;
        }
        for tokens in tokens.chunks(PREFETCH_BATCH) {
            let mut probes = [None; PREFETCH_BATCH];
            for (token, probe) in tokens.iter().zip(&mut probes) {
                let position = self.items.locator.range.position(*token);
                let segment = self.directory.segment(self.directory.index_of(position));
                *probe = segment.start_probe(position).map(|it| (it, Tag::from_token(token.0)));
            }
            // Each round moves the unfinished probes to the front.
            let mut count = tokens.len();
            for _ in 0..PROBE_COUNT_MAX {
                for index in 0..std::mem::take(&mut count) {
                    if let Some((probe, tag)) = probes[index]
                        && let Some(next) = probe.advance(tag, &self.items.heap)
                    {
                        probes[count] = Some((next, tag));
                        count += 1;
                    }
                }
            }
        }
    }

    /// Samples [`SAMPLE_ATTEMPTS`] random slots and returns the first item found. This is rejection
    /// sampling: every segment is chosen equally often and a small one usually yields nothing, so
    /// all slots are equally likely however the positions cluster.
    pub(crate) fn sample(&self, rng: &mut Rng) -> Option<SlotRef> {
        (0..SAMPLE_ATTEMPTS).find_map(|_| self.sample_slot(rng.u64(..), rng.usize(..)))
    }

    fn sample_slot(&self, segment_choice: u64, choice: usize) -> Option<SlotRef> {
        let (index, bucket) = self.pick_bucket(segment_choice, choice / SLOT_COUNT);
        let segment = self.directory.segment(index);
        let location = Location::new(bucket, choice % SLOT_COUNT);
        let is_occupied = segment.bucket(bucket)?.is_occupied(location.slot());
        is_occupied.then(|| SlotRef::new(index, location, segment.slot(location)))
    }

    /// Returns a random segment and a bucket number, which may be beyond the end of a small
    /// segment.
    fn pick_bucket(&self, segment_choice: u64, choice: usize) -> (u32, usize) {
        let index = self.pick_segment(segment_choice);
        let is_single = self.directory.segment_count() == 1;
        let bucket_count_min = if is_single { 1 } else { SPLIT_BUCKET_COUNT };
        (index, choice % self.directory.segment(index).bucket_count().max(bucket_count_min))
    }

    /// Returns about the number of buckets, present or not, among which [`Table::sample_bucket`] picks.
    pub(crate) fn sampled_bucket_count(&self) -> u64 {
        u64::from(self.directory.segment_count()) * SPLIT_BUCKET_COUNT as u64
    }

    /// Returns true if the segment that the random number `choice` selects has an item with an expiry.
    pub(crate) fn selects_expiring(&self, choice: u64) -> bool {
        self.directory.segment(self.pick_segment(choice)).has_expiring()
    }

    /// Returns the items of a random bucket of the chosen segment, starting at a random slot. Several
    /// items cost little more than one, because they are prefetched together.
    pub(crate) fn sample_bucket<'t>(
        &'t self,
        segment_choice: u64,
        rng: &mut Rng,
    ) -> impl Iterator<Item = SlotRef> + use<'t> {
        let (index, number) = self.pick_bucket(segment_choice, rng.usize(..));
        let first = rng.usize(..SLOT_COUNT);
        let bucket = self.directory.segment(index).bucket(number);
        if let Some(bucket) = bucket {
            self.items.heap.prefetch_items(bucket);
        }
        (first..SLOT_COUNT).chain(0..first).filter_map(move |slot| {
            let bucket = bucket.filter(|it| it.is_occupied(slot))?;
            Some(SlotRef::new(index, Location::new(number, slot), bucket.slot(slot)))
        })
    }

    /// Returns the number of a uniformly random segment.
    fn pick_segment(&self, choice: u64) -> u32 {
        let product = u128::from(choice) * u128::from(self.directory.segment_count());
        u32::try_from(product >> 64).expect("the scaled value is below the segment count")
    }

    pub(crate) const fn totals(&self) -> &Totals {
        &self.totals
    }

    /// Returns the memory used by the items and the index, in bytes.
    pub(crate) const fn memory_bytes(&self) -> u64 {
        self.totals.item_bytes + self.array_bytes + self.directory.bytes()
    }

    /// Returns the memory used by an item, in bytes.
    pub(crate) fn bytes_at(&self, slot_ref: SlotRef) -> u64 {
        self.items.heap.bytes_of(slot_ref.slot) as u64
    }

    /// Returns the index memory per slot, in bytes.
    pub(crate) const fn slot_bytes() -> u64 {
        (size_of::<bucket::Bucket>() / SLOT_COUNT) as u64
    }

    /// Returns the memory used by the item of `mutation`, in bytes.
    pub(crate) const fn item_bytes(mutation: &Mutation<'_>) -> u64 {
        item_bytes(mutation) as u64
    }
}

/// Returns true if a segment must split before its next insertion. Otherwise it grows when it is
/// full.
const fn must_split(segment: &Segment) -> bool {
    let is_full = !segment.has_space() && segment.bucket_count() >= SPLIT_BUCKET_COUNT;
    (is_full || segment.is_clustered()) && segment.depth() < DEPTH_MAX
}

/// Returns true if the item has a value whose expiry has passed.
#[inline]
pub(crate) fn is_expired(item: Item<'_>, now: WallTime) -> bool {
    !item.is_tombstone() && item.expires_at().is_some_and(|expires_at| expires_at <= now)
}
