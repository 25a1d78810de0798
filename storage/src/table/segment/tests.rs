use std::collections::BTreeSet;
use std::time::Duration;

use gridkv_cluster::Version;
use proptest::prelude::*;

use super::*;

impl Segment {
    pub(in crate::table) fn assert_invariants(&self, items: &Items) {
        let mut overflow_count = vec![0_u64; self.buckets.len()];
        let (mut item_count, mut expiring_count) = (0, 0);
        for location in self.locations() {
            let slot = self.slot(location);
            let item = items.heap.item(slot);
            let tag = Tag::from_token(items.token_of(item).0);
            let position = items.position_of(slot);
            assert_eq!(
                self.find(position, tag, item.key(), &items.heap).map(|it| (it.0, it.1)),
                Some((location, slot))
            );
            let last = self.probe_end(position, tag, &items.heap);
            let has_candidate = self.buckets[last].candidates(tag).next().is_some();
            assert!(last == location.bucket() || has_candidate, "the prefetch probe stopped early");
            let mut index = self.home(position);
            while index != location.bucket() {
                overflow_count[index] += 1;
                index = self.next_bucket(index);
            }
            item_count += 1;
            expiring_count += u32::from(slot.has_expiry());
            let can_expire = !item.is_tombstone() && item.expires_at().is_some();
            assert_eq!(slot.has_expiry(), can_expire);
            assert!(self.timestamp_max >= item.version().timestamp);
        }
        assert_eq!((self.item_count, self.expiring_count), (item_count, expiring_count));
        for (bucket, overflow_count) in self.buckets.iter().zip(overflow_count) {
            assert!([overflow_count, 255].contains(&bucket.overflow_count().into()));
        }
    }

    /// Returns the bucket at which a prefetch-only lookup stops.
    fn probe_end(&self, position: u64, tag: Tag, heap: &Heap) -> usize {
        let mut probe = self.start_probe(position).expect("the segment has buckets");
        while let Some(next) = probe.advance(tag, heap) {
            probe = next;
        }
        probe.index
    }

    /// Checks that no item expires before `expiry_next`. Holds only while no sweep is in the
    /// segment.
    pub(in crate::table) fn assert_expiry_is_covered(&self, heap: &Heap) {
        for location in self.locations() {
            let expires_at = heap.item(self.slot(location)).expires_at();
            assert!(expires_at.is_none_or(|expires_at| expires_at >= self.expiry_next));
        }
    }
}

/// Uses the first eight bytes of a key as its token.
fn leading_bytes(key: &[u8]) -> Token {
    Token(u64::from_be_bytes(key[..8].try_into().unwrap()))
}

fn empty_items() -> Items {
    let locator = Locator { range: ShardRange::WHOLE, token_of: Arc::new(leading_bytes) };
    Items { heap: Heap::new(), locator }
}

/// Inserts an item whose key is its token, and returns its probe distance.
fn insert(segment: &mut Segment, items: &mut Items, token: u64, expires_at: Option<u64>) -> usize {
    let expires_at = expires_at.map(WallTime::from_millis);
    let (key, version) = (&token.to_be_bytes(), Version::ZERO);
    let mutation = Mutation::new(key, Some(b"v"), version).with_expiry(expires_at);
    let slot = items.heap.insert(&mutation);
    segment.insert(token, Tag::from_token(token), slot, &items.heap)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    #[ignore = "slow"]
    fn lookups_work_for_any_token_spacing(
        changes in proptest::collection::vec((any::<bool>(), 0_u64..60, 0..3_u32), 1..400),
    ) {
        let mut items = empty_items();
        let mut segment = Segment::new(0);
        let mut model = BTreeSet::new();
        for (is_insertion, number, spread) in changes {
            // The tokens are adjacent, share a home bucket, or are spread out.
            let token = number << (spread * 28);
            let (key, tag) = (token.to_be_bytes(), Tag::from_token(token));
            let found = segment.find(token, tag, &key, &items.heap);
            prop_assert_eq!(found.is_some(), model.contains(&token));
            match found {
                Some((location, ..)) if !is_insertion => {
                    let slot = segment.remove(location, &items);
                    items.heap.free(slot);
                    segment.shrink(&mut items);
                    model.remove(&token);
                }
                None if is_insertion => {
                    if !segment.has_space() {
                        segment.grow(&mut items);
                    }
                    insert(&mut segment, &mut items, token, (number % 3 == 0).then_some(number));
                    model.insert(token);
                }
                _ => {}
            }
            segment.assert_invariants(&items);
            segment.assert_expiry_is_covered(&items.heap);
        }
        if model.is_empty() {
            return Ok(());
        }
        let Split { path, new_segments } = segment.split(20, &mut items);
        prop_assert!(model.contains(&path));
        prop_assert_eq!(new_segments.len(), usize::from(segment.depth));
        let mut item_count = segment.item_count;
        for (depth, other) in (1..).zip(&new_segments) {
            prop_assert_eq!(other.depth, depth);
            other.assert_invariants(&items);
            for location in other.locations() {
                let position = items.position_of(other.slot(location));
                prop_assert_eq!((position ^ path).leading_zeros(), u32::from(depth) - 1);
            }
            item_count += other.item_count;
        }
        segment.assert_invariants(&items);
        prop_assert_eq!(item_count as usize, model.len());
        let is_small = segment.item_count as usize * 4 <= model.len() * 3;
        prop_assert!(is_small || segment.depth == 20);
    }

    #[test]
    fn homes_and_first_positions_agree(len in 1_usize..300, depth in 0_u8..=58, position: u64) {
        let segment = Segment::with_array(depth, len);
        let home = segment.home(position);
        prop_assert!(home < len);
        let first = segment.first_position(home, position);
        prop_assert!(first <= position);
        prop_assert_eq!(segment.home(first), home);
        let next = segment.first_position(home + 1, position);
        if next != 0 {
            prop_assert!(next > position);
            let is_in_segment = (next ^ position).leading_zeros() >= u32::from(depth);
            prop_assert!(is_in_segment || next.trailing_zeros() >= 64 - u32::from(depth));
            if is_in_segment && depth <= 32 {
                prop_assert_eq!(segment.home(next), home + 1);
            } else if is_in_segment {
                prop_assert!(segment.home(next) > home);
            }
            prop_assert_eq!(segment.home(next - 1), home);
        }
    }

    /// The home bucket depends only on the bits after the prefix.
    #[test]
    fn homes_are_spread_over_segment_of_any_depth(depth in 0_u8..=48, prefix: u64, rest: u16) {
        let segment = Segment::with_array(depth, 127);
        let low_bits = u64::from(rest) << 48 >> depth;
        let position = (prefix & !(u64::MAX >> depth)) | low_bits;
        prop_assert_eq!(segment.home(position), (usize::from(rest) * 127) >> 16);
    }
}

#[test]
fn arrays_fill_the_size_classes_of_the_allocator() {
    let mut len = 0;
    let mut lens = Vec::new();
    while len < SPLIT_BUCKET_COUNT {
        len = array_len(len + len / 8 + 1);
        lens.push(len);
        let bytes = array_bytes(len);
        assert!(bytes - len * BUCKET_BYTES <= BUCKET_BYTES, "{len} buckets waste memory");
    }
    let expected = [1, 2, 4, 5, 6, 8, 11, 13, 16, 19, 23, 27, 32, 39, 47, 55, 64, 79, 95, 111, 127];
    assert_eq!(lens, expected);
    for count in 0..2_000 {
        assert!(item_count_max(array_len_for(count)) >= count);
    }
}

#[test]
fn growth_stays_within_its_bound() {
    let mut items = empty_items();
    let mut segment = Segment::new(0);
    let mut number = 0_u64;
    while segment.bucket_count() < 600 {
        while segment.has_space() {
            number += 1;
            let token = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            insert(&mut segment, &mut items, token, None);
        }
        let (before, bound) = (segment.array_bytes(), segment.growth_bytes_max());
        segment.grow(&mut items);
        assert!(segment.array_bytes() <= before + bound);
    }
    let (before, bound) = (segment.array_bytes(), segment.growth_bytes_max());
    let Split { new_segments, .. } = segment.split(16, &mut items);
    let moved_bytes: u64 = new_segments.iter().map(Segment::array_bytes).sum();
    assert!(segment.array_bytes() + moved_bytes <= before + bound);
}

/// As long as stamps are swept, the age is exact up to its maximum and then saturates.
#[test]
fn age_saturates_and_never_wraps() {
    let start = WallTime::from_millis(1_700_000_000_000);
    let mut items = empty_items();
    let mut segment = Segment::new(0);
    segment.grow(&mut items);
    assert_eq!(insert(&mut segment, &mut items, 7, None), 0);
    let (location, ..) =
        segment.find(7, Tag::from_token(7), &7_u64.to_be_bytes(), &items.heap).unwrap();
    segment.set_slot(location, segment.slot(location).with_stamp(stamp_at(start)));
    for minutes in 0..60 * 24 {
        let now = start + Duration::from_secs(minutes * 60);
        segment.sweep_stamps(now);
        let seconds = u16::try_from(minutes * 60).unwrap_or(u16::MAX);
        assert_eq!(stamp_age(segment.slot(location).stamp(), now), seconds.min(STAMP_AGE_MAX));
    }
    let back = WallTime::from_millis(start.as_millis() - 60_000);
    assert_eq!(stamp_age(stamp_at(start), back), 0);
}
