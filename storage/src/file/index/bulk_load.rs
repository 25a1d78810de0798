//! Bulk loading of records into the index.
//!
//! Recovery finds records in WAL order, which is random with respect to the index, so inserting
//! them one by one would cause a CPU cache miss for nearly every record. Instead, they are grouped
//! by the first byte of their position. Each group is then sorted and merged into its partitions
//! while it fits in the cache, and each partition allocates an array of the right size once.

use super::entry::{Entry, Extra, KeyId, ROOT_BITS, RecordMeta, SortKey};

/// Records for [`Index::merge`](super::Index::merge), in compact form.
pub(crate) struct LoadBatch {
    /// The records, grouped by the first byte of their position.
    groups: Vec<Group>,
    len: usize,
}

/// Records whose positions have the same first byte.
#[derive(Default)]
pub(super) struct Group {
    pub(super) entries: Vec<Entry>,
    /// The extras of the entries, in the same order.
    pub(super) extras: Vec<Extra>,
}

/// A change made by a merge.
pub(crate) enum MergeEvent<'a> {
    /// The index now refers to this record.
    Added(&'a RecordMeta),
    /// The index no longer refers to this record, which was previously reported as added.
    Superseded(&'a RecordMeta),
}

impl LoadBatch {
    /// Creates an empty batch with capacity for about `count` records.
    pub(crate) fn with_capacity(count: usize) -> Self {
        // The mean plus four standard deviations: enough unless positions are clustered.
        let capacity = (count >> ROOT_BITS) + 4 * (count >> ROOT_BITS).isqrt();
        let group = || Group { entries: Vec::with_capacity(capacity), extras: Vec::new() };
        Self { groups: (0..1 << ROOT_BITS).map(|_| group()).collect(), len: 0 }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    // Recovery calls this for every record. Inlining keeps the record in registers.
    #[inline(always)]
    pub(crate) fn add(&mut self, key_id: KeyId, meta: &RecordMeta) {
        let Group { entries, extras } =
            &mut self.groups[(key_id.position >> (64 - ROOT_BITS)) as usize];
        entries.push(Entry::new(SortKey::new(key_id), meta, |it| extras.push(it)));
        self.len += 1;
    }

    /// Removes and returns the groups, with their first bytes.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = (u8, Group)> {
        self.len = 0;
        (0..=u8::MAX).zip(self.groups.iter_mut().map(std::mem::take))
    }
}

impl Group {
    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.extras.clear();
    }

    /// Appends an entry, and makes it the owner of its extras.
    #[inline]
    pub(super) fn push(&mut self, entry: &Entry, extras: &[Extra]) {
        extras.iter().for_each(|it| self.extras.push(it.with_owner(self.entries.len())));
        self.entries.push(*entry);
    }

    /// Fills this group with the newest record of each key in `unsorted`, in sorted order. If two
    /// records have the same version, the later one wins.
    pub(super) fn fill_sorted(
        &mut self,
        unsorted: &Self,
        order: &mut Vec<u64>,
        notify: &mut dyn FnMut(MergeEvent<'_>),
    ) {
        unsorted.sort_indices(order);
        let extra_indices = unsorted.extra_indices();
        let extras_of = |at: usize| {
            let start = extra_indices.get(at).map_or(0, |it| *it as usize);
            &unsorted.extras[start..start + unsorted.entries[at].extra_count()]
        };
        self.clear();
        let mask = unsorted.index_mask();
        let mut latest: Option<usize> = None;
        for at in order.iter().map(|element| (element & mask) as usize) {
            let entry = &unsorted.entries[at];
            let extras = extras_of(at);
            if let Some(latest) = latest
                && unsorted.entries[latest].sort_key() == entry.sort_key()
            {
                let previous = unsorted.entries[latest].unpack(extras_of(latest));
                if entry.unpack(extras).version < previous.version {
                    continue;
                }
                // Report the older record as if it had been inserted and then replaced.
                notify(MergeEvent::Added(&previous));
                notify(MergeEvent::Superseded(&previous));
                self.entries.pop();
                self.extras.truncate(self.extras.len() - extras_of(latest).len());
            }
            latest = Some(at);
            self.push(entry, extras);
        }
        assert_eq!(self.entries.is_empty(), order.is_empty(), "each key has a newest record");
    }

    /// Returns a mask that covers any array index into the group.
    const fn index_mask(&self) -> u64 {
        (self.entries.len().next_power_of_two() - 1) as u64
    }

    /// Fills `order` with the indices of the entries, sorted by entry and then by index. The upper
    /// bits of each element hold the upper bits of the entry's position.
    fn sort_indices(&self, order: &mut Vec<u64>) {
        let mask = self.index_mask();
        order.clear();
        order
            .extend((0..).zip(&self.entries).map(|(at, entry)| entry.sort_key().high & !mask | at));
        order.sort_unstable();
        // Few entries share these bits, unless they belong to the same key.
        for ties in order.chunk_by_mut(|element, next| (element ^ next) & !mask == 0) {
            if ties.len() > 1 {
                ties.sort_unstable_by_key(|element| {
                    (self.entries[(element & mask) as usize].sort_key(), *element)
                });
            }
        }
    }

    /// Returns, for each entry, the number of extras before it. Empty if there are no extras.
    fn extra_indices(&self) -> Vec<u32> {
        if self.extras.is_empty() {
            return Vec::new();
        }
        let mut count = 0;
        let extra_index_of = |entry: &Entry| {
            let extra_index = count;
            count += entry.extra_count() as u32;
            extra_index
        };
        let indices = self.entries.iter().map(extra_index_of).collect();
        assert_eq!(count as usize, self.extras.len(), "each entry has its extras");
        indices
    }
}
