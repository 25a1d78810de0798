use std::collections::BTreeMap;

use gridkv_cluster::{NodeId, Timestamp, Version, WallTime};
use proptest::prelude::*;
use proptest::{collection, option};

use super::*;
use crate::table::slot::STAMP_COUNT;

impl Heap {
    /// Performs every move that [`Heap::compaction_step`] requests, updating a model that maps each key
    /// to its slot.
    fn compact(&mut self, slots: &mut BTreeMap<Vec<u8>, HeapRef>) {
        loop {
            match self.compaction_step() {
                CompactionStep::Done => return,
                CompactionStep::Continue => {}
                CompactionStep::Move(cell) => {
                    let key = self.item_to_move(cell).key().to_vec();
                    let slot = slots.get_mut(&key).expect("the item to move has a slot");
                    assert!(Self::refers_to(*slot, cell));
                    *slot = self.relocate(*slot);
                }
            }
        }
    }

    /// Counts the items as the allocated cells that are not holes, and checks that all holes are
    /// marked.
    pub(in crate::table) fn item_count(&self) -> u64 {
        let mut count = self.large.len() - self.free_large.len();
        for class in &self.classes {
            let allocated_count =
                class.cell_count - (class.last_page_len() - class.last_page_used) as usize;
            count += allocated_count - class.holes.len();
            for (index, hole) in class.holes.iter().enumerate() {
                assert_eq!(self.hole_index(*hole), Some(index));
            }
        }
        count as u64
    }

    /// Returns the memory used by all pages, in bytes.
    pub(in crate::table) fn page_bytes(&self) -> u64 {
        let pages = self.classes.iter().flat_map(|class| &class.pages);
        let bytes = |&(number, len): &(u32, u32)| {
            page_bytes(len as usize, self.pages[number as usize].cell_bytes()) as u64
        };
        pages.map(bytes).sum()
    }
}

fn mutation<'a>(key: &'a [u8], value: Option<&'a [u8]>, expires: Option<u64>) -> Mutation<'a> {
    let version = Version { timestamp: Timestamp(7), node: NodeId(u16::MAX) };
    Mutation::new(key, value, version).with_expiry(expires.map(WallTime::from_millis))
}

fn assert_holds(heap: &Heap, slot: HeapRef, mutation: &Mutation<'_>) {
    assert_eq!(&heap.item(slot).mutation(), mutation);
    assert_eq!(heap.item(slot).is_tombstone(), mutation.value.is_none());
    let payload_bytes = mutation.key.len() + mutation.value.map_or(0, <[u8]>::len);
    assert_eq!(heap.item(slot).payload_bytes(), payload_bytes as u64);
    assert!(heap.bytes_of(slot) >= encoded_len(mutation));
    assert_eq!(slot.has_expiry(), mutation.expires_at.is_some() && mutation.value.is_some());
}

/// Generates lengths around the limits of short headers, cells and pages.
fn len() -> impl Strategy<Value = usize> {
    prop_oneof![
        4 => 0_usize..140,
        1 => 480_usize..530,
        1 => 16_300_usize..16_500,
        1 => 60_000_usize..70_000,
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn overwritten_item_returns_the_new_data(
        writes in collection::vec(
            (option::of(len()), option::of(0..1_u64 << 48), any::<(u64, u16)>()), 1..8),
        key_len in len(), stamp in 0..STAMP_COUNT,
    ) {
        let (key, bytes) = (vec![3; key_len], vec![5; 70_000]);
        let mut heap = Heap::new();
        let mut slot = heap.insert(&mutation(&key, None, None)).with_stamp(stamp);
        for (len, expires, (timestamp, node)) in &writes {
            let mut mutation = mutation(&key, len.map(|len| &bytes[..len]), *expires);
            mutation.version = Version { timestamp: Timestamp(*timestamp), node: NodeId(*node) };
            slot = heap.overwrite(slot, &mutation);
            assert_holds(&heap, slot, &mutation);
            prop_assert_eq!(slot.stamp(), stamp);
        }
    }

    /// After any sequence of writes, frees and moves, each key has its value and no cell is leaked.
    #[test]
    #[ignore = "slow"]
    fn heap_matches_a_map_model(
        steps in collection::vec((0_u16..600, option::of(len()), 1_usize..300), 1..40),
    ) {
        let mut heap = Heap::new();
        let (mut slots, mut values) = (BTreeMap::new(), BTreeMap::new());
        for (first, len, count) in steps {
            for number in first..first + count as u16 {
                let key = number.to_be_bytes().to_vec();
                let value = len.map(|len| vec![number as u8; len]);
                match (slots.get_mut(&key), &value) {
                    (Some(slot), Some(value)) => {
                        *slot = heap.overwrite(*slot, &mutation(&key, Some(value), None));
                    }
                    (Some(slot), None) => {
                        heap.free(*slot);
                        slots.remove(&key);
                    }
                    (None, Some(value)) => {
                        slots.insert(key.clone(), heap.insert(&mutation(&key, Some(value), None)));
                    }
                    (None, None) => {}
                }
                match value {
                    Some(value) => values.insert(key, value),
                    None => values.remove(&key),
                };
            }
            heap.compact(&mut slots);
            prop_assert_eq!(slots.len(), values.len());
            prop_assert_eq!(heap.item_count(), values.len() as u64);
            for (key, value) in &values {
                assert_holds(&heap, slots[key], &mutation(key, Some(value), None));
            }
        }
    }

    #[test]
    fn cell_wastes_at_most_thirtieth_or_three_bytes(bytes in 1_usize..=CELL_BYTES_MAX) {
        let cell = cell_bytes(bytes);
        prop_assert!(cell >= bytes.max(CELL_BYTES_MIN));
        prop_assert!(cell <= (bytes + (bytes / 30).max(3)).max(CELL_BYTES_MIN));
        prop_assert_eq!(cell_bytes(cell), cell);
        prop_assert_eq!(class_of(cell), class_of(bytes));
        prop_assert!(class_of(bytes) < CLASS_COUNT);
    }

    /// A rounded size is itself a size class, and wastes at most a quarter.
    #[test]
    fn size_classes_waste_at_most_a_quarter(size in 1_usize..1 << 31) {
        let bytes = allocation_bytes(size);
        prop_assert!(bytes >= size);
        prop_assert!(bytes <= size + size / 4 + 16);
        prop_assert_eq!(allocation_bytes(bytes), bytes);
    }
}

#[test]
fn overwrite_of_nearly_same_length_stays_in_place() {
    let mut heap = Heap::new();
    let first = heap.insert(&mutation(b"key", Some(&[1; 81]), None));
    for (value_len, expires) in [(81, None), (76, None), (75, Some(9)), (80, None)] {
        let value = vec![2; value_len];
        let next = mutation(b"key", Some(&value), expires);
        let slot = heap.overwrite(first, &next);
        assert_holds(&heap, slot, &next);
        assert!(Heap::refers_to(slot, first.cell()));
    }
    let shorter = heap.overwrite(first, &mutation(b"key", Some(&[1; 20]), None));
    assert!(!Heap::refers_to(shorter, first.cell()));
}

#[test]
fn longest_key_and_an_empty_one_fit() {
    let mut heap = Heap::new();
    for key in [vec![7; 1 << 16], Vec::new()] {
        for value in [Some(&b""[..]), Some(&[1; 1_000]), None] {
            let mutation = mutation(&key, value, None);
            let slot = heap.insert(&mutation);
            assert_holds(&heap, slot, &mutation);
        }
    }
}

/// When records change size, the memory of the old size classes is reused for the new ones.
#[test]
#[ignore = "slow"]
fn memory_follows_current_record_sizes() {
    const COUNT: u32 = 20_000;
    let mut heap = Heap::new();
    let mut slots = BTreeMap::new();
    for value_len in [40, 60, 80, 100, 120, 20] {
        let value = vec![1; value_len];
        for number in 0..COUNT {
            let key = number.wrapping_mul(0x9e37_79b9).to_be_bytes().to_vec();
            let mutation = mutation(&key, Some(&value), None);
            let slot = match slots.get(&key) {
                Some(slot) => heap.overwrite(*slot, &mutation),
                None => heap.insert(&mutation),
            };
            slots.insert(key, slot);
            heap.compact(&mut slots);
        }
        let live_pages = COUNT as usize * (12 + 4 + value_len) / PAGE_BYTES;
        let page_count = heap.page_bytes() as usize / PAGE_BYTES;
        assert!(page_count <= live_pages * 9 / 8 + 8, "{page_count} pages for {live_pages}");
    }
}

#[test]
fn size_classes_match_the_allocator() {
    let classes = [
        (0, 0),
        (1, 16),
        (17, 32),
        (128, 128),
        (129, 160),
        (161, 192),
        (257, 320),
        (513, 640),
        (1_025, 1_280),
        (8_193, 10_240),
        (524_289, 528_384),
    ];
    for (size, bytes) in classes {
        assert_eq!(allocation_bytes(size), bytes, "{size}");
    }
}
