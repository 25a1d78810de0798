//! The token table: an extendible hash whose order is the order of tokens.
//!
//! A token's *position* is its place within the shard's range, stretched over 64 bits. The
//! directory maps its first bits to a segment. The next 32 bits choose the home bucket in the
//! segment: a cache line of nine slots. A slot names an item, which is one cell of the [`heap`] with
//! key and value. A lookup touches one or two entries of the directory and a segment's header (all stay in
//! the L2 cache), one bucket and one item.
//!
//! A full segment grows by a quarter, and splits in two at about 1,100 slots, so the longest pause of
//! a write is the rebuild of one segment. The table as a whole is never rebuilt.
//!
//! Keys of one hash tag share the first 14 bits of their tokens, so millions of positions may begin
//! with the same bits. The table only assumes that the bits after those that a segment's items
//! share are spread evenly; see [`directory`]. A segment whose items crowd into few homes splits
//! before it is full.
//!
//! The table does not compare versions, and does not know the time: [`crate::memory`] does both.

#[expect(unsafe_code, reason = "maps and purges memory")]
mod arena;
mod bucket;
pub(crate) mod chunks;
mod directory;
#[expect(unsafe_code, reason = "items lie in memory that it cuts into cells itself")]
pub(crate) mod heap;
#[expect(unsafe_code, reason = "an item is header, key and value in one cell")]
pub(crate) mod item;
mod segment;
mod sweep;
pub(crate) mod trie;
mod walk;

#[cfg(test)]
mod tests;

use std::num::{NonZeroU32, NonZeroU64};

use crate::backend::Patch;
use fastrand::Rng;
use gridkv_cluster::{Mutation, Timestamp, Token, WallTime};

use bucket::{SLOT_COUNT, Tag};
use directory::{DEPTH_MAX, Directory};
use heap::{Heap, HeapSlot, HeapStep, item_bytes};
use item::Item;
use segment::{Cell, Items, SPLIT_BUCKET_COUNT, Segment};
pub(crate) use segment::{Locator, STAMP_AGE_MAX, TokenOf, stamp_age, stamp_at};
pub(crate) use sweep::{Demolition, Sweep};

/// Tokens that [`Table::prefetch`] handles at once.
const PREFETCH_BATCH: usize = 32;
/// Buckets that it checks for each token: few items lie farther behind their homes.
const PROBE_COUNT_MAX: usize = 4;
/// Slots that [`Table::draw`] checks.
const DRAW_COUNT: usize = 16;

/// Compaction steps for each removal: enough to fill holes faster than removals create them.
const STEPS_PER_REMOVAL: usize = 2;

/// The place of an item, valid until the next insertion, removal, overwrite or compaction.
///
/// Two words, so that the result of a search stays in registers. It holds the slot's content, by which
/// the item is found without the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    /// Number of the segment in the upper half, the cell in the lower half.
    at: NonZeroU64,
    slot: HeapSlot,
}

impl Place {
    #[inline]
    fn new(segment: u32, cell: Cell, slot: HeapSlot) -> Self {
        Self { at: NonZeroU64::from(cell.0) | u64::from(segment) << u32::BITS, slot }
    }

    #[inline]
    const fn segment(self) -> u32 {
        (self.at.get() >> u32::BITS) as u32
    }

    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "the lower half is meant")]
    fn cell(self) -> Cell {
        Cell(NonZeroU32::new(self.at.get() as u32).expect("a cell is not zero"))
    }
}

/// Sums over all items.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    /// Items that are not tombstones.
    pub(crate) key_count: u64,
    pub(crate) expiring_key_count: u64,
    /// Those of them with an [`Item::key_expiry`].
    pub(crate) volatile_key_count: u64,
    pub(crate) expiry_sum_ms: u128,
    pub(crate) tombstone_count: u64,
    /// Bytes of keys and values, without tombstones.
    pub(crate) payload_bytes: u64,
    /// Memory of the items, tombstones included.
    pub(crate) item_bytes: u64,
}

impl Totals {
    #[inline]
    fn of(slot: HeapSlot, heap: &Heap) -> Self {
        let item = heap.item(slot);
        let is_tombstone = item.is_tombstone();
        Self {
            key_count: u64::from(!is_tombstone),
            expiring_key_count: u64::from(slot.has_expiry()),
            volatile_key_count: u64::from(slot.has_expiry() && item.key_expiry().is_some()),
            expiry_sum_ms: item
                .expires_at()
                .filter(|_| !is_tombstone)
                .map_or(0, |at| at.as_millis().into()),
            tombstone_count: u64::from(is_tombstone),
            payload_bytes: if is_tombstone { 0 } else { item.payload_bytes() },
            item_bytes: heap.bytes_of(slot) as u64,
        }
    }

    const fn add(&mut self, other: Self) {
        self.key_count += other.key_count;
        self.expiring_key_count += other.expiring_key_count;
        self.volatile_key_count += other.volatile_key_count;
        self.expiry_sum_ms += other.expiry_sum_ms;
        self.tombstone_count += other.tombstone_count;
        self.payload_bytes += other.payload_bytes;
        self.item_bytes += other.item_bytes;
    }

    const fn subtract(&mut self, other: Self) {
        assert!(self.item_bytes >= other.item_bytes);
        self.key_count -= other.key_count;
        self.expiring_key_count -= other.expiring_key_count;
        self.volatile_key_count -= other.volatile_key_count;
        self.expiry_sum_ms -= other.expiry_sum_ms;
        self.tombstone_count -= other.tombstone_count;
        self.payload_bytes -= other.payload_bytes;
        self.item_bytes -= other.item_bytes;
    }
}

/// The items of a shard.
pub(crate) struct Table {
    items: Items,
    directory: Directory,
    totals: Totals,
    array_bytes: u64,
    /// An upper bound of all timestamps in the table.
    timestamp_max: Timestamp,
}

impl Table {
    /// A table without items.
    pub(crate) fn new(locator: Locator) -> Self {
        let directory = Directory::new();
        let (totals, timestamp_max) = (Totals::default(), Timestamp::ZERO);
        let items = Items { heap: Heap::new(), locator };
        Self { items, directory, totals, array_bytes: 0, timestamp_max }
    }

    /// Place of the key's item.
    #[inline]
    pub(crate) fn find(&self, token: Token, key: &[u8]) -> Option<Place> {
        debug_assert_eq!(token, (self.items.locator.token_of)(key));
        let position = self.items.locator.range.position(token);
        let index = self.directory.index_of(position);
        let segment = self.directory.segment(index);
        let (cell, slot) = segment.find(position, Tag::of(token.0), key, &self.items.heap)?;
        Some(Place::new(index, cell, slot))
    }

    pub(crate) fn find_token(&self, token: Token) -> Option<Place> {
        self.find_where(token, |slot| self.token_of(self.items.heap.item(slot)) == token)
    }

    /// The place of a slot that `accept`s, among those that may have the token.
    fn find_where(&self, token: Token, accept: impl Fn(HeapSlot) -> bool) -> Option<Place> {
        let position = self.items.locator.range.position(token);
        let index = self.directory.index_of(position);
        let segment = self.directory.segment(index);
        let home = segment.home(position);
        for (distance, bucket) in segment.chain(home).enumerate() {
            for slot in bucket.candidates(Tag::of(token.0)) {
                let found = bucket.slot(slot);
                if accept(found) {
                    let bucket = (home + distance) % segment.bucket_count();
                    return Some(Place::new(index, Cell::new(bucket, slot), found));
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
    pub(crate) fn item(&self, place: Place) -> Item<'_> {
        self.items.heap.item(place.slot)
    }

    pub(crate) const fn stamp(place: Place) -> u16 {
        place.slot.stamp()
    }

    #[inline]
    pub(crate) fn set_stamp(&mut self, place: Place, stamp: u16) {
        // Writes only a change, so that the cache line stays clean.
        if place.slot.stamp() != stamp {
            self.set_slot(place, place.slot.with_stamp(stamp));
        }
    }

    fn set_slot(&mut self, place: Place, slot: HeapSlot) {
        self.directory.segment_mut(place.segment()).set_slot(place.cell(), slot);
    }

    /// Adds an item for a key that has none.
    pub(crate) fn insert(&mut self, token: Token, mutation: &Mutation<'_>, stamp: u16) {
        let position = self.items.locator.range.position(token);
        self.make_room(position);
        let heap = &mut self.items.heap;
        let slot = heap.insert(mutation).with_stamp(stamp);
        self.totals.add(Totals::of(slot, heap));
        self.timestamp_max = self.timestamp_max.max(mutation.version.timestamp);
        let segment = self.directory.segment_mut(self.directory.index_of(position));
        segment.insert(position, Tag::of(token.0), slot, heap);
    }

    fn make_room(&mut self, position: u64) {
        let index = self.directory.index_of(position);
        if splits(self.directory.segment(index)) {
            self.array_bytes -= self.directory.segment(index).array_bytes();
            self.array_bytes += self.directory.split(index, &self.items);
            self.array_bytes += self.directory.segment(index).array_bytes();
        }
        let segment = self.directory.segment_mut(self.directory.index_of(position));
        if !segment.has_room() {
            self.array_bytes -= segment.array_bytes();
            segment.grow(&self.items);
            self.array_bytes += segment.array_bytes();
        }
    }

    /// Most bytes of memory that an insertion of `token` adds to the index.
    pub(crate) fn growth_bytes_max(&self, token: Token) -> u64 {
        let position = self.items.locator.range.position(token);
        let segment = self.directory.segment(self.directory.index_of(position));
        if splits(segment) {
            segment.growth_bytes_max() + self.directory.growth_bytes_max(position)
        } else if segment.has_room() {
            0
        } else {
            segment.growth_bytes_max()
        }
    }

    /// Replaces the record at a place by another one of the same key. Returns its place.
    pub(crate) fn overwrite(&mut self, place: Place, mutation: &Mutation<'_>) -> Place {
        let before = Totals::of(place.slot, &self.items.heap);
        self.timestamp_max = self.timestamp_max.max(mutation.version.timestamp);
        let segment = self.directory.segment_mut(place.segment());
        let slot = segment.overwrite(place.cell(), mutation, &mut self.items.heap);
        // A large item that moves may keep its number.
        if let Some(value) = mutation.value
            && slot == place.slot
            && before.key_count == 1
            && !slot.has_expiry()
            && before.item_bytes == self.items.heap.bytes_of(slot) as u64
        {
            // The usual case: another value in the same cell.
            let payload_bytes = (mutation.key.len() + value.len()) as u64;
            self.totals.payload_bytes += payload_bytes;
            self.totals.payload_bytes -= before.payload_bytes;
            return place;
        }
        self.totals.subtract(before);
        self.totals.add(Totals::of(slot, &self.items.heap));
        Place { slot, ..place }
    }

    /// Changes the value at a place where it lies, if its cell suits the new one. Returns whether it has.
    pub(crate) fn patch(&mut self, place: Place, patch: Patch<'_>) -> bool {
        let before = Totals::of(place.slot, &self.items.heap);
        if !self.items.heap.patch(place.slot, patch) {
            return false;
        }
        self.totals.subtract(before);
        self.totals.add(Totals::of(place.slot, &self.items.heap));
        self.timestamp_max = self.timestamp_max.max(patch.version.timestamp);
        self.directory.segment_mut(place.segment()).note_timestamp(patch.version.timestamp);
        true
    }

    /// Frees an item's value, and keeps its version and expiry.
    pub(crate) fn bury(&mut self, place: Place) {
        let item = self.item(place);
        let key = item.key().to_vec();
        let (version, expires_at) = (item.version(), item.expires_at());
        self.overwrite(place, &Mutation::new(&key, None, version).with_expiry(expires_at));
        self.compact(STEPS_PER_REMOVAL);
    }

    pub(crate) fn remove(&mut self, place: Place) {
        let segment = self.directory.segment_mut(place.segment());
        self.array_bytes -= segment.array_bytes();
        let slot = segment.remove(place.cell(), &self.items);
        self.totals.subtract(Totals::of(slot, &self.items.heap));
        self.items.heap.free(slot);
        segment.shrink(&self.items);
        self.array_bytes += segment.array_bytes();
        self.compact(STEPS_PER_REMOVAL);
    }

    /// Moves items together where sizes of cells have many holes, and gives memory back. A step moves
    /// at most one item.
    pub(crate) fn compact(&mut self, step_count: usize) {
        for _ in 0..step_count {
            match self.items.heap.next_step() {
                HeapStep::Done => return,
                HeapStep::Again => {}
                HeapStep::Move(cell) => self.move_item(cell),
            }
        }
    }

    /// True when [`Table::compact`] has work to do.
    pub(crate) const fn is_sparse(&self) -> bool {
        self.items.heap.is_sparse()
    }

    /// True when [`Table::purge_step`] has work to do.
    pub(crate) const fn has_excess(&self) -> bool {
        self.items.heap.has_excess()
    }

    /// Returns up to 2 MiB of free memory to the kernel, with one system call.
    pub(crate) fn purge_step(&mut self) {
        self.items.heap.purge_step();
    }

    /// Physical memory of the heap that holds no item, in bytes.
    pub(crate) const fn fragmentation_bytes(&self) -> u64 {
        self.items.heap.resident_bytes() as u64 - self.totals.item_bytes
    }

    fn move_item(&mut self, cell: u32) {
        let token = self.token_of(self.items.heap.item_to_move(cell));
        let place = self.find_where(token, |slot| Heap::is_in(slot, cell));
        let place = place.expect("each item has its slot");
        let slot = self.items.heap.relocate(place.slot);
        self.set_slot(place, slot);
    }

    /// Prefetches the memory that lookups of `tokens` will touch.
    pub(crate) fn prefetch(&self, tokens: &[Token]) {
        for tokens in tokens.chunks(PREFETCH_BATCH) {
            let mut probes = [None; PREFETCH_BATCH];
            for (token, probe) in tokens.iter().zip(&mut probes) {
                let position = self.items.locator.range.position(*token);
                let segment = self.directory.segment(self.directory.index_of(position));
                *probe = segment.begin_probe(position);
            }
            for _ in 0..PROBE_COUNT_MAX {
                let mut is_over = true;
                for (token, probe) in tokens.iter().zip(&mut probes) {
                    *probe =
                        probe.and_then(|probe| probe.go_on(Tag::of(token.0), &self.items.heap));
                    is_over &= probe.is_none();
                }
                if is_over {
                    break;
                }
            }
        }
    }

    /// A random item, if one of [`DRAW_COUNT`] slots holds one. All slots have the same
    /// probability, however positions crowd: each segment is drawn equally often, and one with few
    /// slots mostly yields none.
    pub(crate) fn draw(&self, rng: &mut Rng) -> Option<Place> {
        (0..DRAW_COUNT).find_map(|_| self.draw_slot(rng.u64(..), rng.usize(..)))
    }

    fn draw_slot(&self, segment_choice: u64, choice: usize) -> Option<Place> {
        let (index, bucket) = self.draw_bucket(segment_choice, choice / SLOT_COUNT);
        let segment = self.directory.segment(index);
        let cell = Cell::new(bucket, choice % SLOT_COUNT);
        let is_taken = segment.bucket(bucket)?.is_taken(cell.slot());
        is_taken.then(|| Place::new(index, cell, segment.slot(cell)))
    }

    /// A segment, and the number of a bucket that it may have.
    fn draw_bucket(&self, segment_choice: u64, choice: usize) -> (u32, usize) {
        let index = self.segment_at_random(segment_choice);
        let is_only = self.directory.segment_count() == 1;
        let usual = if is_only { 1 } else { SPLIT_BUCKET_COUNT };
        (index, choice % self.directory.segment(index).bucket_count().max(usual))
    }

    /// The items of a random bucket, in random order, which may be none. Several items cost little more than one:
    /// they are fetched at the same time.
    pub(crate) fn draw_neighbours<'t>(
        &'t self,
        rng: &mut Rng,
    ) -> impl Iterator<Item = Place> + use<'t> {
        let (index, number) = self.draw_bucket(rng.u64(..), rng.usize(..));
        let segment = self.directory.segment(index);
        let first = rng.usize(..SLOT_COUNT);
        let bucket = segment.bucket(number);
        if let Some(bucket) = bucket {
            bucket.prefetch_items(&self.items.heap);
        }
        let slots = (first..SLOT_COUNT).chain(0..first);
        let slots = slots.filter(move |slot| bucket.is_some_and(|bucket| bucket.is_taken(*slot)));
        slots.map(move |slot| {
            let cell = Cell::new(number, slot);
            Place::new(index, cell, segment.slot(cell))
        })
    }

    /// The number of a random segment, each with the same probability.
    fn segment_at_random(&self, choice: u64) -> u32 {
        let product = u128::from(choice) * u128::from(self.directory.segment_count());
        u32::try_from(product >> 64).expect("a product with a fraction is below the count")
    }

    /// The sums over all items.
    pub(crate) const fn totals(&self) -> &Totals {
        &self.totals
    }

    /// Memory of items and index.
    pub(crate) const fn memory_bytes(&self) -> u64 {
        self.totals.item_bytes + self.array_bytes + self.directory.bytes()
    }

    /// Memory of an item, in bytes.
    pub(crate) fn bytes_at(&self, place: Place) -> u64 {
        self.items.heap.bytes_of(place.slot) as u64
    }

    /// Memory of an item's slot, in bytes.
    pub(crate) const fn slot_bytes() -> u64 {
        (size_of::<bucket::Bucket>() / SLOT_COUNT) as u64
    }

    /// Bytes of memory that the item of `mutation` takes.
    pub(crate) const fn item_bytes(mutation: &Mutation<'_>) -> u64 {
        item_bytes(mutation) as u64
    }
}

/// True when a segment splits before its next item. Otherwise it grows when it is full.
const fn splits(segment: &Segment) -> bool {
    let is_full = !segment.has_room() && segment.bucket_count() >= SPLIT_BUCKET_COUNT;
    (is_full || segment.is_crowded()) && segment.depth() < DEPTH_MAX
}

/// True when the item has an expiry that has passed.
#[inline]
pub(crate) fn is_expired(item: Item<'_>, now: WallTime) -> bool {
    !item.is_tombstone() && item.expires_at().is_some_and(|expires_at| expires_at <= now)
}
