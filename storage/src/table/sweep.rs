//! Work on the whole table in small steps: the search for expired items, and the demolition of a
//! cleared table.

use gridkv_cluster::{Version, WallTime};

use super::bucket::SLOT_COUNT;
use super::chunks::Elements;
use super::heap::Remains;
use super::segment::{Cell, Segment};
use super::trie::Trie;
use super::{Place, Table};

/// Cost of an expired item, in slots: its removal takes longer than checking some items that have
/// not expired.
const FOUND_COST: usize = 4;

/// Cost of freeing a page of items or an array, in slots.
const FREED_COST: usize = 32;

/// A search that goes round all segments, for ever.
#[derive(Debug, Default)]
pub(crate) struct Sweep {
    segment: u32,
    /// The search within the segment; `None` before it begins.
    search: Option<Search>,
}

/// A search for expired items in one segment.
#[derive(Clone, Copy, Debug)]
struct Search {
    bucket: usize,
    /// Number of buckets at its start: a different number shows that the segment was rebuilt.
    bucket_count: usize,
}

/// The work that one call may still do.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Allowance {
    slot_count: usize,
    segment_count: u32,
}

impl Allowance {
    fn spend(&mut self, slot_count: usize) {
        self.slot_count = self.slot_count.saturating_sub(slot_count);
    }

    const fn is_spent(&self) -> bool {
        self.slot_count == 0 || self.segment_count == 0
    }
}

impl Table {
    /// An allowance of about `budget` slots, where each item found costs [`FOUND_COST`], and of at
    /// most one round of the table.
    pub(crate) const fn allowance(&self, budget: usize) -> Allowance {
        Allowance { slot_count: budget, segment_count: self.directory.segment_count() }
    }

    /// The next expired item; `None` when the allowance is spent. The caller must remove or bury
    /// it before the next call.
    pub(crate) fn next_expired(
        &mut self,
        sweep: &mut Sweep,
        allowance: &mut Allowance,
        now: WallTime,
    ) -> Option<Place> {
        while !allowance.is_spent() {
            if sweep.segment >= self.directory.segment_count() {
                *sweep = Sweep::default();
            }
            let segment = self.directory.segment_mut(sweep.segment);
            match sweep.search {
                Some(search) if search.bucket_count != segment.bucket_count() => {
                    sweep.search = None;
                }
                Some(search) if search.bucket == search.bucket_count => {
                    *sweep = Sweep { segment: sweep.segment + 1, search: None };
                    allowance.segment_count -= 1;
                }
                Some(Search { bucket, bucket_count }) => {
                    if let Some(slot) = segment.next_expired(bucket, now, &self.items.heap) {
                        let cell = Cell::new(bucket, slot);
                        allowance.spend(FOUND_COST);
                        return Some(Place::new(sweep.segment, cell, segment.slot(cell)));
                    }
                    sweep.search = Some(Search { bucket: bucket + 1, bucket_count });
                    allowance.spend(SLOT_COUNT);
                }
                None => sweep.enter(segment, allowance, now),
            }
        }
        None
    }

    /// Removes all items up to `version`. Their memory is freed later, by the demolition.
    ///
    /// Only segments that may have newer items are searched, and none if the table has no newer item.
    pub(crate) fn clear(&mut self, version: Version) -> Demolition {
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
        Demolition::of(old)
    }

    /// Adds the items of another table's segment that are newer than `version`.
    fn copy_newer(&mut self, old: &Self, segment: &Segment, version: Version) {
        for slot in segment.cells().map(|cell| segment.slot(cell)) {
            let item = old.items.heap.item(slot);
            if item.version() > version {
                self.insert(self.token_of(item), &item.mutation(), slot.stamp());
            }
        }
    }
}

impl Sweep {
    fn enter(&mut self, segment: &mut Segment, allowance: &mut Allowance, now: WallTime) {
        allowance.spend(1);
        if segment.sweep_stamps(now) {
            allowance.spend(segment.slot_count());
        }
        let bucket_count = segment.bucket_count();
        // A segment without expired items is entered at its end.
        let mut bucket = bucket_count;
        if segment.is_due(now) {
            segment.start_search();
            bucket = 0;
        }
        self.search = Some(Search { bucket, bucket_count });
    }
}

/// A cleared table, which is freed piece by piece.
pub(crate) struct Demolition {
    heap: Remains,
    segments: Elements<Segment>,
    trie: Trie,
    /// Memory of the remaining items, in bytes.
    item_bytes: u64,
    /// Memory of the remaining arrays, in bytes.
    array_bytes: u64,
}

impl Demolition {
    fn of(table: Table) -> Self {
        let Table { items, directory, totals, array_bytes, .. } = table;
        let (trie, segments) = directory.into_parts();
        Self {
            heap: items.heap.into_remains(),
            segments,
            trie,
            item_bytes: totals.item_bytes,
            array_bytes,
        }
    }

    /// Memory that is left to free, in bytes.
    pub(crate) const fn bytes(&self) -> u64 {
        self.item_bytes + self.array_bytes + self.trie.bytes()
    }

    /// Physical memory that [`Demolition::bytes`] does not count.
    pub(crate) const fn fragmentation_bytes(&self) -> u64 {
        (self.heap.resident_bytes() as u64).saturating_sub(self.item_bytes)
    }

    /// True when the table had no memory to free.
    pub(crate) const fn is_nothing(&self) -> bool {
        self.item_bytes + self.array_bytes == 0
    }

    /// Frees memory for as long as checking `budget` slots takes, about. Returns true when all is
    /// freed.
    pub(crate) fn step(&mut self, budget: usize) -> bool {
        let mut spent = 0;
        while spent < budget {
            spent += FREED_COST;
            if let Some(bytes) = self.heap.step() {
                // The pages had holes, too.
                self.item_bytes = self.item_bytes.saturating_sub(bytes as u64);
            } else if let Some(segment) = self.segments.next() {
                self.array_bytes -= segment.array_bytes();
            } else {
                self.item_bytes = 0;
                assert_eq!(self.array_bytes, 0, "all memory of a cleared table was counted");
                if self.trie.shed() {
                    return true;
                }
            }
        }
        false
    }
}
