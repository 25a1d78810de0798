//! Records on their way into the index, many at a time.
//!
//! Recovery finds records in the order of the log, which is a random one for the index: put one by
//! one, nearly each of them would miss the processor's cache. So they are gathered by the first byte
//! of their positions. Each of these groups is then sorted and merged into its parts, all within the
//! cache, and a part gets an array of the right size at once.

use super::entry::{Entry, Extra, Ident, Indexed, ROOT_BITS, Sort};

/// Records for [`Index::merge`](super::Index::merge), in compact form.
pub(crate) struct Gathered {
    /// The records of each first byte.
    groups: Vec<Group>,
    len: usize,
}

/// Records whose positions have the same first byte.
#[derive(Default)]
pub(super) struct Group {
    pub(super) entries: Vec<Entry>,
    /// The extras of those entries that have one, in the same order.
    pub(super) extras: Vec<Extra>,
}

/// A change that a merge makes.
pub(crate) enum Merged<'a> {
    /// The index refers to this record from here on.
    Added(&'a Indexed),
    /// It no longer refers to this one, which it was said to before.
    Outdated(&'a Indexed),
}

impl Gathered {
    /// Without records, but with memory for about `count`.
    pub(crate) fn with_room(count: usize) -> Self {
        // Nearly no group has more than this, unless positions crowd.
        let room = (count >> ROOT_BITS) + 4 * (count >> ROOT_BITS).isqrt();
        let group = || Group { entries: Vec::with_capacity(room), extras: Vec::new() };
        Self { groups: (0..1 << ROOT_BITS).map(|_| group()).collect(), len: 0 }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    // Recovery calls this for each record: without a call, the record stays in registers.
    #[inline(always)]
    pub(crate) fn add(&mut self, ident: Ident, known: &Indexed) {
        let (entry, extra) = Entry::new(Sort::of(ident), known);
        let group = &mut self.groups[(ident.position >> (64 - ROOT_BITS)) as usize];
        group.entries.push(entry);
        group.extras.extend(extra);
        self.len += 1;
    }

    /// Removes and returns the groups, with their first bytes.
    pub(super) fn take(&mut self) -> impl Iterator<Item = (u8, Group)> {
        self.len = 0;
        (0..=u8::MAX).zip(self.groups.iter_mut().map(std::mem::take))
    }
}

impl Group {
    fn known(&self, entry: &Entry, extra: Option<usize>) -> Indexed {
        entry.known(extra.map(|at| &self.extras[at]))
    }

    /// Fills the group with the newest record of each key in `all`, in order. Of two with the same
    /// version, the later one is used.
    pub(super) fn fill_sorted(
        &mut self,
        all: &Self,
        order: &mut Vec<u64>,
        tell: &mut dyn FnMut(Merged<'_>),
    ) {
        all.sort_places(order);
        let extra_places = all.extra_places();
        let extra_of = |at: usize| extra_places.get(at).map(|place| *place as usize);
        self.entries.clear();
        self.extras.clear();
        let mask = all.place_mask();
        let mut latest: Option<usize> = None;
        for at in order.iter().map(|one| (one & mask) as usize) {
            let entry = &all.entries[at];
            let extra = extra_of(at).filter(|_| entry.has_extra());
            if let Some(latest) = latest
                && all.entries[latest].sort() == entry.sort()
            {
                let before = &all.entries[latest];
                let before = all.known(before, extra_of(latest).filter(|_| before.has_extra()));
                if all.known(entry, extra).version < before.version {
                    continue;
                }
                tell(Merged::Added(&before));
                tell(Merged::Outdated(&before));
                if self.entries.pop().is_some_and(|entry| entry.has_extra()) {
                    self.extras.pop();
                }
            }
            latest = Some(at);
            self.entries.push(*entry);
            self.extras.extend(extra.map(|at| all.extras[at]));
        }
        assert!(self.entries.is_empty() == all.entries.is_empty(), "each key has a newest record");
    }

    /// Bits for the place of an entry in the group.
    const fn place_mask(&self) -> u64 {
        (self.entries.len().next_power_of_two() - 1) as u64
    }

    /// Sorts the places of the entries by the entries, and then by themselves. The upper bits of each
    /// value in `order` are those of the entry's position.
    fn sort_places(&self, order: &mut Vec<u64>) {
        let mask = self.place_mask();
        order.clear();
        order.extend((0..).zip(&self.entries).map(|(at, entry)| entry.sort().high & !mask | at));
        order.sort_unstable();
        // Few entries share these bits, unless they are those of one key.
        for alike in order.chunk_by_mut(|one, next| (one ^ next) & !mask == 0) {
            if alike.len() > 1 {
                alike
                    .sort_unstable_by_key(|one| (self.entries[(one & mask) as usize].sort(), *one));
            }
        }
    }

    /// For each entry the number of extras before it; nothing if there are none at all.
    fn extra_places(&self) -> Vec<u32> {
        if self.extras.is_empty() {
            return Vec::new();
        }
        let mut count = 0;
        let place_of = |entry: &Entry| {
            let place = count;
            count += u32::from(entry.has_extra());
            place
        };
        let places = self.entries.iter().map(place_of).collect();
        assert_eq!(count as usize, self.extras.len(), "an entry that says so has an extra");
        places
    }
}
