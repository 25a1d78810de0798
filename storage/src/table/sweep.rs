//! Incremental work on the whole table: the expiry sweep, and the teardown of a cleared table.

use std::sync::Arc;

use gridkv_cluster::{Version, WallTime};

use super::bucket::SLOT_COUNT;
use super::chunks::Elements;
use super::heap::RetiredHeap;
use super::segment::{Location, Segment};
use super::trie::Trie;
use super::{SlotRef, Table};

/// Cost of an expired item, in slots. Removing an item takes longer than checking several unexpired
/// ones.
const EXPIRED_ITEM_COST: usize = 4;

/// Cost of freeing a heap page or a bucket array, in slots.
const FREE_COST: usize = 32;

/// The cursor of the expiry sweep, which cycles through all segments indefinitely.
#[derive(Debug, Default)]
pub(crate) struct Sweep {
    segment: u32,
    /// Progress within the segment, or `None` until the sweep enters it.
    cursor: Option<SegmentCursor>,
}

/// The progress of the expiry sweep within one segment.
#[derive(Clone, Copy, Debug)]
struct SegmentCursor {
    bucket: usize,
    /// The bucket count when the sweep entered. A different count means the segment was rehashed.
    bucket_count: usize,
}

/// The remaining work budget of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SweepBudget {
    slot_count: usize,
    segment_count: u32,
}

impl SweepBudget {
    fn spend(&mut self, slot_count: usize) {
        self.slot_count = self.slot_count.saturating_sub(slot_count);
    }

    const fn is_spent(&self) -> bool {
        self.slot_count == 0 || self.segment_count == 0
    }
}

impl Table {
    /// Returns a budget of about `budget` slots and at most one pass over the table. Each expired
    /// item costs [`EXPIRED_ITEM_COST`] slots.
    pub(crate) const fn sweep_budget(&self, budget: usize) -> SweepBudget {
        SweepBudget { slot_count: budget, segment_count: self.directory.segment_count() }
    }

    /// Returns the next expired item, or `None` once the budget is spent. The caller must remove
    /// the item or free its value before the next call.
    pub(crate) fn next_expired(
        &mut self,
        sweep: &mut Sweep,
        budget: &mut SweepBudget,
        now: WallTime,
    ) -> Option<SlotRef> {
        while !budget.is_spent() {
            if sweep.segment >= self.directory.segment_count() {
                *sweep = Sweep::default();
            }
            let segment = self.directory.segment_mut(sweep.segment);
            match sweep.cursor {
                Some(cursor) if cursor.bucket_count != segment.bucket_count() => {
                    sweep.cursor = None;
                }
                Some(cursor) if cursor.bucket == cursor.bucket_count => {
                    *sweep = Sweep { segment: sweep.segment + 1, cursor: None };
                    budget.segment_count -= 1;
                }
                Some(SegmentCursor { bucket, bucket_count }) => {
                    if let Some(slot) = segment.next_expired(bucket, now, &self.items.heap) {
                        let location = Location::new(bucket, slot);
                        budget.spend(EXPIRED_ITEM_COST);
                        return Some(SlotRef::new(sweep.segment, location, segment.slot(location)));
                    }
                    sweep.cursor = Some(SegmentCursor { bucket: bucket + 1, bucket_count });
                    budget.spend(SLOT_COUNT);
                }
                None => sweep.enter(segment, budget, now),
            }
        }
        None
    }

    /// Removes all items up to `version`. The returned teardown frees their memory later.
    ///
    /// Only segments that may hold newer items are scanned, and none if the table has no newer
    /// item.
    pub(crate) fn clear(&mut self, version: Version) -> Teardown {
        let empty = Self::new(self.items.locator.clone());
        let old = std::mem::replace(self, empty);
        if old.timestamp_max >= version.timestamp {
            for index in 0..old.directory.segment_count() {
                let segment = old.directory.segment(index);
                if segment.item_count() != 0 && segment.timestamp_max() >= version.timestamp {
                    self.copy_newer(&old, segment, version);
                }
            }
        }
        if let Some(publisher) = &old.items.heap.publisher {
            self.publish(Arc::clone(&publisher.reader));
        }
        Teardown::new(old)
    }

    /// Copies the items newer than `version` from a segment of another table.
    fn copy_newer(&mut self, old: &Self, segment: &Segment, version: Version) {
        for slot in segment.locations().map(|location| segment.slot(location)) {
            let item = old.items.heap.item(slot);
            if item.version() > version {
                self.insert(self.token_of(item), &item.mutation(), slot.stamp());
            }
        }
    }
}

impl Sweep {
    /// Starts the sweep of a segment, first clamping its access stamps if that is due.
    fn enter(&mut self, segment: &mut Segment, budget: &mut SweepBudget, now: WallTime) {
        budget.spend(1);
        if segment.sweep_stamps(now) {
            budget.spend(segment.slot_count());
        }
        let bucket_count = segment.bucket_count();
        // Skip to the end of a segment that has no expired items.
        let mut bucket = bucket_count;
        if segment.may_have_expired(now) {
            segment.start_sweep();
            bucket = 0;
        }
        self.cursor = Some(SegmentCursor { bucket, bucket_count });
    }
}

/// A cleared table whose memory is freed incrementally.
pub(crate) struct Teardown {
    /// Must be dropped before the segments, whose arrays other threads may be reading.
    heap: RetiredHeap,
    segments: Elements<Segment>,
    trie: Trie,
    /// Memory used by the remaining items, in bytes.
    item_bytes: u64,
    /// Memory used by the remaining bucket arrays, in bytes.
    array_bytes: u64,
}

impl Teardown {
    fn new(table: Table) -> Self {
        let Table { items, directory, totals, array_bytes, .. } = table;
        let (trie, segments) = directory.into_parts();
        let heap = items.heap.retire();
        Self { heap, segments, trie, item_bytes: totals.item_bytes, array_bytes }
    }

    /// Returns the memory still to be freed, in bytes.
    pub(crate) const fn bytes(&self) -> u64 {
        self.item_bytes + self.array_bytes + self.trie.bytes()
    }

    /// Returns the resident memory that [`Teardown::bytes`] does not count.
    pub(crate) const fn fragmentation_bytes(&self) -> u64 {
        (self.heap.resident_bytes() as u64).saturating_sub(self.item_bytes)
    }

    /// Returns true if there are no items or bucket arrays to free, and no readers to wait for.
    pub(crate) fn is_empty(&mut self) -> bool {
        self.item_bytes + self.array_bytes == 0 && !self.heap.has_readers()
    }

    /// Frees memory for about as long as checking `budget` slots would take. Returns true once
    /// everything is freed.
    pub(crate) fn step(&mut self, budget: usize) -> bool {
        if self.heap.has_readers() {
            return false;
        }
        let mut spent = 0;
        while spent < budget {
            spent += FREE_COST;
            if let Some(bytes) = self.heap.step() {
                // Saturates because the page size includes unused slots.
                self.item_bytes = self.item_bytes.saturating_sub(bytes as u64);
            } else if let Some(segment) = self.segments.next() {
                self.array_bytes -= segment.array_bytes();
            } else {
                self.item_bytes = 0;
                assert_eq!(self.array_bytes, 0, "bucket array accounting is off");
                if self.trie.free_subtree() {
                    return true;
                }
            }
        }
        false
    }
}
