//! Scans of the table in token order.
//!
//! Each step visits all items of one home bucket, and the next step resumes at the first position
//! of the next home bucket. A step therefore covers exactly one range of positions. Consecutive
//! ranges neither overlap nor leave a gap, even if the table grows, splits or shrinks between
//! steps.

use gridkv_cluster::Token;

use super::bucket::SLOT_COUNT;
use super::item::Item;
use super::segment::Segment;
use super::{SlotRef, Table};

/// Prefetch distance of a scan, in buckets.
const PREFETCH_AHEAD: usize = 2;

impl Table {
    /// Visits the items at positions `from` to `to` in token order, and possibly some beyond `to`,
    /// until about `budget` slots have been checked. Returns the position to resume at, or `None`
    /// at the end.
    pub(crate) fn scan(
        &self,
        from: u64,
        to: u64,
        budget: usize,
        visit: &mut dyn FnMut(Token, Item<'_>),
    ) -> Option<u64> {
        let mut position = from;
        let mut examined = 0;
        let mut items = Vec::new();
        loop {
            let segment = self.directory.segment(self.directory.index_of(position));
            let home = segment.home(position);
            if let Some(ahead) = segment.bucket(home + PREFETCH_AHEAD) {
                self.items.heap.prefetch_items(ahead);
            }
            examined += 1 + self.collect_home(segment, home, position, &mut items);
            items.sort_unstable_by_key(|(token, _)| *token);
            for (token, item) in items.drain(..) {
                visit(token, item);
            }
            position = segment.first_position(home + 1, position);
            // The position wraps to 0 after the last segment.
            if position == 0 || position > to {
                return None;
            }
            if examined >= budget {
                return Some(position);
            }
        }
    }

    /// Collects the items with home bucket `home` and a position of at least `from`. Returns the
    /// number of slots checked.
    fn collect_home<'a>(
        &'a self,
        segment: &Segment,
        home: usize,
        from: u64,
        items: &mut Vec<(Token, Item<'a>)>,
    ) -> usize {
        let mut slot_count = 0;
        for bucket in segment.probe_sequence(home) {
            slot_count += SLOT_COUNT;
            for slot in bucket.occupied() {
                let item = self.items.heap.item(bucket.slot(slot));
                let token = self.token_of(item);
                let position = self.items.locator.range.position(token);
                if position >= from && segment.home(position) == home {
                    items.push((token, item));
                }
            }
        }
        slot_count
    }

    /// Returns the first item, in storage order, for which `accept` returns true. The search starts
    /// at the segment and bucket selected by the random numbers `segment_choice` and `choice`,
    /// wraps around, and checks about `budget` slots.
    pub(crate) fn find_first(
        &self,
        segment_choice: u64,
        choice: usize,
        budget: usize,
        mut accept: impl FnMut(Item<'_>) -> bool,
    ) -> Option<SlotRef> {
        let first = self.pick_segment(segment_choice);
        let count = self.directory.segment_count();
        let mut examined = 0;
        for index in (first..count).chain(0..first) {
            let segment = self.directory.segment(index);
            for location in segment.locations_from(choice) {
                examined += 1;
                let slot = segment.slot(location);
                if accept(self.items.heap.item(slot)) {
                    return Some(SlotRef::new(index, location, slot));
                }
            }
            if examined >= budget {
                return None;
            }
        }
        None
    }
}
