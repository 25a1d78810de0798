//! A hash table segment: a bucket array with linear probing that holds the items whose positions
//! share a prefix.
//!
//! # Invariants
//!
//! - The *home* bucket of an item is derived from its position and increases monotonically with it.
//!   An item is stored in its home bucket or a later one, wrapping around at the end of the array.
//!   It is counted in `overflow_count` of every bucket from its home up to, but excluding, the
//!   bucket that stores it.
//! - `expiry_next` is a lower bound on the expiry times of the items, and `timestamp_max` an upper
//!   bound on their timestamps. While the expiry sweep is inside the segment, `expiry_next` covers
//!   only the items already checked and those inserted since the sweep entered.
//!
//! # Why arrays follow the size classes of the allocator
//!
//! Arrays grow by about a quarter at a time and fill a size class exactly. At any number of keys,
//! the average segment is therefore about three quarters full, and little memory is lost to
//! rounding.

#[cfg(test)]
mod tests;

use std::num::NonZeroU32;
use std::sync::Arc;

use gridkv_cluster::{Mutation, ShardRange, Timestamp, Token, WallTime};

use super::bucket::{self, Bucket, SLOT_COUNT, Tag};
use super::directory::SPLIT_BITS_MAX;
use super::heap::{Heap, allocation_bytes};
use super::item::Item;
use super::shared::{Buckets, Garbage};
use super::slot::{HeapRef, STAMP_COUNT};

/// A segment with this many buckets splits instead of growing. Miri is too slow to fill that many.
pub(super) const SPLIT_BUCKET_COUNT: usize = if cfg!(miri) { 3 } else { 127 };
/// A segment is clustered if, right after a rehash, the mean probe distance of its items exceeds
/// this many buckets. With uniformly distributed positions, the mean is a third of a bucket.
const CLUSTERED_DISTANCE: usize = 1;
/// A segment with fewer buckets is never considered clustered: probing a few consecutive cache
/// lines is cheaper than maintaining many small segments.
const CLUSTERED_BUCKETS_MIN: usize = 16;
/// Interval between two sweeps of a segment's access stamps, in seconds.
const STAMP_SWEEP_SECONDS: u32 = 1_024;
/// Maximum age of an access stamp, in seconds. The higher values are headroom for stamps that keep
/// aging until the next sweep, and for stamps written before the clock was set back.
pub(crate) const STAMP_AGE_MAX: u16 = STAMP_COUNT - 2_048;
/// A stamp up to this many seconds in the future counts as new, in case the clock was set back.
const STAMP_STEP_BACK_MAX: u16 = 512;
const _: () = assert!(STAMP_AGE_MAX >= 8 * 3_600, "access stamps must cover at least eight hours");

/// Number of bits that encode a slot of a bucket, or no slot.
const SLOT_BITS: u32 = 4;

const BUCKET_BYTES: usize = size_of::<Bucket>();
/// Prefetch distance of a rehash, in buckets.
const PREFETCH_AHEAD: usize = 3;

const _: () = assert!(SLOT_COUNT < 1 << SLOT_BITS && BUCKET_BYTES == 64);

/// Function that computes the token of a key.
pub(crate) type TokenFn = Arc<dyn Fn(&[u8]) -> Token + Send + Sync>;

/// Computes the positions of keys.
#[derive(Clone)]
pub(crate) struct Locator {
    /// The token range that the table covers.
    pub(crate) range: ShardRange,
    pub(crate) token_of: TokenFn,
}

/// The heap that stores a table's items, and the locator that computes their positions.
pub(super) struct Items {
    pub(super) heap: Heap,
    pub(super) locator: Locator,
}

impl Items {
    #[inline]
    pub(super) fn token_of(&self, item: Item<'_>) -> Token {
        (self.locator.token_of)(item.key())
    }

    pub(super) fn position_of(&self, slot: HeapRef) -> u64 {
        self.locator.range.position(self.token_of(self.heap.item(slot)))
    }
}

/// Returns the access stamp for `now`: the seconds since the Unix epoch, modulo `STAMP_COUNT`.
#[inline]
pub(crate) const fn stamp_at(now: WallTime) -> u16 {
    (now.as_millis() / 1_000 % STAMP_COUNT as u64) as u16
}

/// Returns the seconds elapsed since the stamp was set, capped at [`STAMP_AGE_MAX`].
pub(crate) const fn stamp_age(stamp: u16, now: WallTime) -> u16 {
    let age = (stamp_at(now) + STAMP_COUNT - stamp) % STAMP_COUNT;
    if age >= STAMP_COUNT - STAMP_STEP_BACK_MAX {
        0
    } else if age > STAMP_AGE_MAX {
        STAMP_AGE_MAX
    } else {
        age
    }
}

/// Returns the smallest array length of at least `count` buckets that fills a size class.
const fn array_len(count: usize) -> usize {
    if count == 0 {
        return 0;
    }
    let bytes = array_bytes(count);
    let power = count.next_power_of_two();
    if array_bytes(power) <= bytes { power } else { bytes / BUCKET_BYTES - 1 }
}

/// Returns the memory used by an array of `len` buckets, in bytes. The allocator adds a cache line
/// for alignment, unless the size is a power of two no larger than a page.
pub(super) const fn array_bytes(len: usize) -> usize {
    let bytes = len * BUCKET_BYTES;
    if len == 0 || (len.is_power_of_two() && bytes <= 4_096) {
        bytes
    } else {
        allocation_bytes(bytes + BUCKET_BYTES - 1)
    }
}

/// Returns the number of items that an array of `len` buckets holds before it must grow.
const fn item_count_max(len: usize) -> usize {
    let slot_count = len * SLOT_COUNT;
    slot_count - slot_count / 8
}

/// Returns the array length for rehashing `count` items at a load factor of at most 4/5.
const fn array_len_for(count: usize) -> usize {
    array_len((count + count / 4).div_ceil(SLOT_COUNT))
}

/// A bucket index and a slot index packed into one integer, so that a lookup returns its result in
/// a register. Returning it through memory causes a store-forwarding stall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Location(pub(super) NonZeroU32);

impl Location {
    #[inline]
    pub(super) fn new(bucket: usize, slot: usize) -> Self {
        debug_assert!(slot < SLOT_COUNT && bucket < 1 << (u32::BITS - SLOT_BITS));
        let number = (bucket as u32) << SLOT_BITS | (slot as u32 + 1);
        Self(NonZeroU32::new(number).expect("the encoded slot index is one-based"))
    }

    #[inline]
    pub(super) const fn bucket(self) -> usize {
        (self.0.get() >> SLOT_BITS) as usize
    }

    #[inline]
    pub(super) const fn slot(self) -> usize {
        (self.0.get() & ((1 << SLOT_BITS) - 1)) as usize - 1
    }
}

/// The state of a lookup that only prefetches.
#[derive(Clone, Copy)]
pub(super) struct Probe<'s> {
    segment: &'s Segment,
    index: usize,
}

impl Probe<'_> {
    /// Prefetches the items of the current bucket that may match `tag`. If there are none and the
    /// bucket has overflowed, prefetches the next bucket and returns the probe that continues
    /// there.
    #[inline]
    pub(super) fn advance(self, tag: Tag, heap: &Heap) -> Option<Self> {
        let bucket = &self.segment.buckets[self.index];
        // A second slot with the same tag is too rare to look for.
        if let Some(slot) = bucket.candidates(tag).next() {
            heap.prefetch(bucket.slot(slot));
            return None;
        }
        if bucket.overflow_count() == 0 {
            return None;
        }
        let index = self.segment.next_bucket(self.index);
        self.segment.buckets[index].prefetch();
        Some(Self { index, ..self })
    }
}

/// Holds the items whose positions share a prefix of `depth` bits.
pub(super) struct Segment {
    buckets: Buckets,
    timestamp_max: Timestamp,
    expiry_next: WallTime,
    item_count: u32,
    expiring_count: u32,
    stamps_swept_at_secs: u32,
    depth: u8,
    is_clustered: bool,
}

impl Segment {
    pub(super) const fn has_expiring(&self) -> bool {
        self.expiring_count > 0
    }

    /// Creates an empty segment without allocating.
    pub(super) fn new(depth: u8) -> Self {
        Self {
            buckets: Buckets::new(0),
            timestamp_max: Timestamp::ZERO,
            expiry_next: WallTime::MAX,
            item_count: 0,
            expiring_count: 0,
            stamps_swept_at_secs: 0,
            depth,
            is_clustered: false,
        }
    }

    fn with_array(depth: u8, len: usize) -> Self {
        Self { buckets: Buckets::new(len), ..Self::new(depth) }
    }

    /// Returns the home bucket of a position. The result is out of bounds if the segment has no buckets.
    #[inline]
    pub(super) const fn home(&self, position: u64) -> usize {
        bucket::home(position, self.depth, self.buckets.len())
    }

    /// Returns the first position whose home is `bucket` or a later bucket, or 0 at the end of the
    /// position space. `position` is any position in this segment, and supplies the prefix.
    pub(super) const fn first_position(&self, bucket: usize, position: u64) -> u64 {
        let base = position & !(u64::MAX >> self.depth);
        if bucket >= self.buckets.len() {
            return base.wrapping_add(1_u64.unbounded_shl(64 - self.depth as u32));
        }
        // The smallest 32-bit value after the prefix that maps to this bucket. If fewer than 32
        // bits follow the prefix, several home buckets may start at the same position.
        let fraction = ((bucket as u64) << 32).div_ceil(self.buckets.len() as u64) << 32;
        base.wrapping_add(fraction.div_ceil(1 << self.depth))
    }

    /// Looks up the item of a key by probing from its home bucket.
    #[inline(always)]
    pub(super) fn find<'h>(
        &self,
        position: u64,
        tag: Tag,
        key: &[u8],
        heap: &'h Heap,
    ) -> Option<(Location, HeapRef, Item<'h>)> {
        let mut index = self.home(position);
        for _ in 0..self.buckets.len() {
            let bucket = &self.buckets[index];
            for slot in bucket.candidates(tag) {
                let heap_slot = bucket.slot(slot);
                let item = heap.item(heap_slot);
                if item.has_key(key) {
                    return Some((Location::new(index, slot), heap_slot, item));
                }
            }
            if bucket.overflow_count() == 0 {
                return None;
            }
            index = self.next_bucket(index);
        }
        None
    }

    /// Starts a prefetch-only lookup by prefetching the home bucket. Returns `None` if the segment
    /// has no buckets.
    #[inline]
    pub(super) fn start_probe(&self, position: u64) -> Option<Probe<'_>> {
        let index = self.home(position);
        self.buckets.get(index)?.prefetch();
        Some(Probe { segment: self, index })
    }

    /// Iterates over the probe sequence of `home`: all buckets that may hold items with that home.
    pub(super) fn probe_sequence(&self, home: usize) -> impl Iterator<Item = &Bucket> {
        let mut index = home;
        let mut remaining = self.buckets.len();
        std::iter::from_fn(move || {
            if remaining == 0 {
                return None;
            }
            let bucket = &self.buckets[index];
            remaining = if bucket.overflow_count() == 0 { 0 } else { remaining - 1 };
            index = self.next_bucket(index);
            Some(bucket)
        })
    }

    #[inline]
    const fn next_bucket(&self, bucket: usize) -> usize {
        if bucket + 1 == self.buckets.len() { 0 } else { bucket + 1 }
    }

    /// Returns true if another item fits without growing.
    pub(super) const fn has_space(&self) -> bool {
        (self.item_count as usize) < item_count_max(self.buckets.len())
    }

    /// Inserts an item and returns its probe distance, in buckets. The caller must have ensured
    /// capacity.
    pub(super) fn insert(&mut self, position: u64, tag: Tag, item: HeapRef, heap: &Heap) -> usize {
        assert!((self.item_count as usize) < self.slot_count());
        let stored = heap.item(item);
        self.item_count += 1;
        self.expiring_count += u32::from(item.has_expiry());
        self.expiry_next = self.expiry_next.min(stored.expires_at().unwrap_or(WallTime::MAX));
        self.timestamp_max = self.timestamp_max.max(stored.version().timestamp);
        let mut index = self.home(position);
        let mut distance = 0;
        loop {
            if let Some(slot) = self.buckets[index].vacant() {
                self.buckets[index].put(slot, tag, item);
                return distance;
            }
            self.buckets[index].increment_overflow();
            index = self.next_bucket(index);
            distance += 1;
        }
    }

    /// Returns true if many items share a few home buckets, which makes lookups slow. This happens
    /// when a segment holds the keys of one hash tag among other items. A split helps, because home
    /// buckets then depend on later bits.
    pub(super) const fn is_clustered(&self) -> bool {
        self.is_clustered
    }

    /// Decides after a rehash whether the segment is clustered.
    const fn update_clustering(&mut self, distance_sum: usize) {
        let is_large = self.buckets.len() >= CLUSTERED_BUCKETS_MIN;
        self.is_clustered =
            is_large && distance_sum > self.item_count as usize * CLUSTERED_DISTANCE;
    }

    /// Removes an item from the index and returns its slot. The caller frees the item.
    pub(super) fn remove(&mut self, location: Location, items: &Items) -> HeapRef {
        let slot = self.buckets[location.bucket()].take(location.slot());
        let mut index = self.home(items.position_of(slot));
        while index != location.bucket() {
            self.buckets[index].decrement_overflow();
            index = self.next_bucket(index);
        }
        self.item_count -= 1;
        self.expiring_count -= u32::from(slot.has_expiry());
        slot
    }

    /// Replaces a record with another of the same key.
    pub(super) fn overwrite(
        &mut self,
        location: Location,
        mutation: &Mutation<'_>,
        heap: &mut Heap,
    ) -> HeapRef {
        let previous = self.slot(location);
        let slot = heap.overwrite(previous, mutation);
        if slot != previous {
            self.set_slot(location, slot);
        }
        self.expiring_count -= u32::from(previous.has_expiry());
        self.expiring_count += u32::from(slot.has_expiry());
        self.expiry_next = self.expiry_next.min(mutation.expires_at.unwrap_or(WallTime::MAX));
        self.timestamp_max = self.timestamp_max.max(mutation.version.timestamp);
        slot
    }

    /// Records the new timestamp of an item that was modified in place.
    pub(super) fn record_timestamp(&mut self, timestamp: Timestamp) {
        self.timestamp_max = self.timestamp_max.max(timestamp);
    }

    const fn next_array_len(&self) -> usize {
        let len = self.buckets.len();
        array_len(len + len / 8 + 1)
    }

    /// Rehashes the items into the next larger array.
    pub(super) fn grow(&mut self, items: &mut Items) {
        self.rehash(self.next_array_len(), items);
    }

    /// Rehashes the items into a smaller array if at least three quarters of the slots are unused.
    pub(super) fn shrink(&mut self, items: &mut Items) {
        let count = self.item_count as usize;
        if count * 4 > self.slot_count() {
            return;
        }
        let len = array_len_for(count);
        if len < self.buckets.len() {
            self.rehash(len, items);
        }
    }

    /// Rehashes the items into a new array of `len` buckets.
    fn rehash(&mut self, len: usize, items: &mut Items) {
        let mut rebuilt = Self::with_array(self.depth, len);
        rebuilt.stamps_swept_at_secs = self.stamps_swept_at_secs;
        let mut distance_sum = 0;
        for_each_slot(&self.buckets, &items.heap, |tag, slot| {
            distance_sum += rebuilt.insert(items.position_of(slot), tag, slot, &items.heap);
        });
        rebuilt.update_clustering(distance_sum);
        assert_eq!(rebuilt.item_count, self.item_count);
        assert_eq!(rebuilt.expiring_count, self.expiring_count);
        self.replace(rebuilt, &mut items.heap);
    }

    fn replace(&mut self, rebuilt: Self, heap: &mut Heap) {
        let old = std::mem::replace(self, rebuilt).buckets;
        let bytes = array_bytes(old.len());
        heap.discard(Garbage::Array(old), bytes);
    }

    /// Directs the readers of a shared table to the current array. `position` is in this segment.
    pub(super) fn publish(&self, position: u64, heap: &Heap) {
        heap.publisher.iter().for_each(|it| it.set_array(position, self.depth, &self.buckets));
    }

    /// Moves items to new segments with longer prefixes until few enough remain. See [`Split`].
    pub(super) fn split(&mut self, depth_max: u8, items: &mut Items) -> Split {
        let mut positions = Vec::with_capacity(self.item_count as usize);
        for_each_slot(&self.buckets, &items.heap, |_, slot| {
            positions.push(items.position_of(slot));
        });
        let (path, counts) = heavy_path(&positions, self.depth, depth_max);
        let mut new_segments: Vec<_> = (self.depth + 1..)
            .zip(&counts)
            .map(|(depth, count)| Self::with_array(depth, array_len_for(*count)))
            .collect();
        let retained_count = positions.len() - counts.iter().sum::<usize>();
        let depth = new_segments.last().expect("a split creates at least one segment").depth;
        let mut retained = Self::with_array(depth, array_len_for(retained_count));
        let mut distance_sums = vec![0; new_segments.len() + 1];
        let mut positions = positions.into_iter();
        for_each_slot(&self.buckets, &items.heap, |tag, slot| {
            let position = positions.next().expect("a position was computed for every item");
            // An item goes to the segment of the bit at which it leaves the path, if it does.
            let bits_on_path = u64::leading_zeros(position ^ path) - u32::from(self.depth);
            let target = (bits_on_path as usize).min(new_segments.len());
            let segment = new_segments.get_mut(target).unwrap_or(&mut retained);
            distance_sums[target] += segment.insert(position, tag, slot, &items.heap);
        });
        for (segment, sum) in new_segments.iter_mut().chain([&mut retained]).zip(distance_sums) {
            segment.stamps_swept_at_secs = self.stamps_swept_at_secs;
            segment.update_clustering(sum);
        }
        let moved_count = new_segments.iter().map(|segment| segment.item_count).sum::<u32>();
        assert_eq!(moved_count + retained.item_count, self.item_count);
        self.replace(retained, &mut items.heap);
        Split { path, new_segments }
    }

    /// Returns an upper bound on the memory that [`Segment::split`] or [`Segment::grow`] adds, in
    /// bytes.
    pub(super) fn growth_bytes_max(&self) -> u64 {
        let current = array_bytes(self.buckets.len());
        let grown = array_bytes(self.next_array_len());
        // The new arrays are sized for a load factor of 4/5, rounded up to a whole bucket. Rounding
        // up to a size class adds another quarter.
        let split = (usize::from(SPLIT_BITS_MAX) + 1) * 2 * array_bytes(1)
            + self.item_count as usize * BUCKET_BYTES * 2 / SLOT_COUNT;
        (grown.max(split) - current) as u64
    }

    /// Clamps old access stamps before they wrap around and appear recent. Returns true if a sweep
    /// was due.
    pub(super) fn sweep_stamps(&mut self, now: WallTime) -> bool {
        // Truncation is harmless, because seconds are compared with wrapping arithmetic.
        let seconds = (now.as_millis() / 1_000) as u32;
        if seconds.wrapping_sub(self.stamps_swept_at_secs) < STAMP_SWEEP_SECONDS {
            return false;
        }
        self.stamps_swept_at_secs = seconds;
        let oldest = (stamp_at(now) + STAMP_COUNT - STAMP_AGE_MAX) % STAMP_COUNT;
        for bucket in self.buckets.iter() {
            for slot in bucket.occupied() {
                let stored = bucket.slot(slot);
                if stamp_age(stored.stamp(), now) == STAMP_AGE_MAX {
                    bucket.set_slot(slot, stored.with_stamp(oldest));
                }
            }
        }
        true
    }

    #[inline]
    pub(super) fn bucket(&self, index: usize) -> Option<&Bucket> {
        self.buckets.get(index)
    }

    pub(super) fn locations(&self) -> impl Iterator<Item = Location> {
        self.locations_from(0)
    }

    /// Iterates over the occupied slots, starting at bucket `choice` (modulo the bucket count) and
    /// wrapping around.
    pub(super) fn locations_from(&self, choice: usize) -> impl Iterator<Item = Location> {
        let count = self.buckets.len();
        let first = choice % count.max(1);
        (first..count).chain(0..first).flat_map(|bucket| {
            self.buckets[bucket].occupied().map(move |slot| Location::new(bucket, slot))
        })
    }

    #[inline]
    pub(super) fn slot(&self, location: Location) -> HeapRef {
        self.buckets[location.bucket()].slot(location.slot())
    }

    #[inline]
    pub(super) fn set_slot(&self, location: Location, slot: HeapRef) {
        self.buckets[location.bucket()].set_slot(location.slot(), slot);
    }

    pub(super) const fn bucket_count(&self) -> usize {
        self.buckets.len()
    }

    pub(super) const fn slot_count(&self) -> usize {
        self.buckets.len() * SLOT_COUNT
    }

    pub(super) const fn array_bytes(&self) -> u64 {
        array_bytes(self.buckets.len()) as u64
    }

    pub(super) const fn depth(&self) -> u8 {
        self.depth
    }

    pub(super) const fn item_count(&self) -> u32 {
        self.item_count
    }

    pub(super) const fn timestamp_max(&self) -> Timestamp {
        self.timestamp_max
    }

    pub(super) fn may_have_expired(&self, now: WallTime) -> bool {
        self.expiring_count != 0 && self.expiry_next <= now
    }

    /// Resets `expiry_next` when the expiry sweep enters the segment.
    pub(super) const fn start_sweep(&mut self) {
        self.expiry_next = WallTime::MAX;
    }

    /// Returns the first slot of the bucket that holds an expired item. The sweep calls this until
    /// it returns `None`, then moves to the next bucket.
    pub(super) fn next_expired(
        &mut self,
        bucket: usize,
        now: WallTime,
        heap: &Heap,
    ) -> Option<usize> {
        if let Some(ahead) = self.buckets.get(bucket + PREFETCH_AHEAD) {
            for slot in ahead.occupied().map(|slot| ahead.slot(slot)) {
                if slot.has_expiry() {
                    heap.prefetch(slot);
                }
            }
        }
        for slot in self.buckets[bucket].occupied() {
            let heap_slot = self.buckets[bucket].slot(slot);
            if !heap_slot.has_expiry() {
                continue;
            }
            let Some(expires_at) = heap.item(heap_slot).expires_at() else { continue };
            if expires_at <= now {
                return Some(slot);
            }
            self.expiry_next = self.expiry_next.min(expires_at);
        }
        None
    }
}

/// The result of a segment split.
///
/// The segment's prefix is extended one bit at a time, each time with the bit value that the
/// majority of its items have. The remaining items move to a new segment. The split stops once few
/// enough items remain, which takes one bit unless positions are clustered.
pub(super) struct Split {
    /// A position that has the segment's new prefix.
    pub(super) path: u64,
    /// The new segments. The prefix of the first is one bit longer than the old prefix, and each
    /// subsequent prefix is one bit longer again. The last bit of each prefix differs from that bit
    /// of `path`.
    pub(super) new_segments: Vec<Segment>,
}

/// Returns a position on the path that the split follows and, for each bit after `depth`, the
/// number of positions that branch off at that bit. Stops once at most three quarters of the
/// positions remain, or at `depth_max`.
fn heavy_path(positions: &[u64], depth: u8, depth_max: u8) -> (u64, Vec<usize>) {
    assert!(depth < depth_max);
    let mut remaining = positions.to_vec();
    let mut counts = Vec::new();
    for depth in depth..depth_max {
        let is_upper = |position: u64| position << depth >> 63 != 0;
        let previous = remaining.len();
        let upper_count = remaining.iter().filter(|position| is_upper(**position)).count();
        let keeps_upper = upper_count * 2 > previous;
        remaining.retain(|position| is_upper(*position) == keeps_upper);
        counts.push(previous - remaining.len());
        if remaining.len() * 4 <= positions.len() * 3 {
            break;
        }
    }
    (*remaining.first().expect("a segment being split is not empty"), counts)
}

/// Calls `visit` for every item, in storage order.
fn for_each_slot(buckets: &[Bucket], heap: &Heap, mut visit: impl FnMut(Tag, HeapRef)) {
    for (index, bucket) in buckets.iter().enumerate() {
        if let Some(ahead) = buckets.get(index + PREFETCH_AHEAD) {
            heap.prefetch_items(ahead);
        }
        bucket.occupied().for_each(|slot| visit(bucket.tag(slot), bucket.slot(slot)));
    }
}
