//! Cohorts: the slots that can share a term, a head and votes, and what their messages name.

use std::collections::BTreeMap;
use std::sync::Arc;

use rkyv::{Archive, Deserialize, Serialize};

use crate::model::archive::{Packed, Unaligned, packed};
use crate::model::digest::Digest;
use crate::model::token::{ShardRange, Slot};
use crate::quorum::View;
use crate::topology::placement::Placement;

/// An instance of consensus: that of a slot, or the shared one of a cohort.
///
/// A *cohort* is the slots that have the same replicas, first replica and epoch, are not migrating,
/// and are in one shard on every node. It is named after its lowest slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct Instance {
    /// The slot, or the lowest one of the cohort.
    pub slot: Slot,
    /// True for a cohort.
    pub is_shared: bool,
}

impl Instance {
    /// Returns the instance of the cohort that starts with `slot`.
    pub const fn shared(slot: Slot) -> Self {
        Self { slot, is_shared: true }
    }
}

impl From<Slot> for Instance {
    #[inline]
    fn from(slot: Slot) -> Self {
        Self { slot, is_shared: false }
    }
}

/// The cohort of each slot.
pub(super) struct Cohorts {
    /// The number of shards of this node.
    shard_count: u16,
    placement: Option<Arc<Placement>>,
    /// Indexed by slot number.
    lowest: Vec<Option<Slot>>,
}

impl Cohorts {
    pub(super) const fn new(shard_count: u16) -> Self {
        Self { shard_count, placement: None, lowest: Vec::new() }
    }

    /// Returns true if the view has other cohorts. Takes time linear in the number of slots.
    pub(super) fn update(&mut self, view: &View) -> bool {
        if self.placement.as_ref().is_some_and(|it| Arc::ptr_eq(it, &view.placement)) {
            return false;
        }
        self.placement = Some(Arc::clone(&view.placement));
        let mut counts: Vec<_> = view.topology.members.iter().map(|it| it.shard_count).collect();
        counts.sort_unstable();
        counts.dedup();
        // A cohort could span two cores of a node that is joining, or has returned with other shards.
        let fits_this_node = counts.contains(&self.shard_count);
        let (mut cohorts, mut lowest, mut next) = (BTreeMap::new(), Vec::new(), Slot::new(0));
        while let Some(slot) = next {
            let set = view.placement.replica_set(slot.first());
            let shard_end = |count: &u16| {
                ShardRange::new(ShardRange::owner(slot.first(), *count).0, *count).last()
            };
            let shard_end = counts.iter().map(shard_end).min().unwrap_or_else(|| slot.last());
            let last = shard_end.min(view.placement.run_end(slot.first())).slot().number();
            let mut nodes = set.nodes().to_vec();
            nodes.get_mut(1..).unwrap_or_default().sort_unstable();
            let first = || *cohorts.entry((nodes, set.epoch(), shard_end)).or_insert(slot);
            lowest
                .resize(usize::from(last) + 1, (fits_this_node && !set.is_migrating()).then(first));
            next = Slot::new(last + 1);
        }
        std::mem::replace(&mut self.lowest, lowest) != self.lowest
    }

    /// Returns the lowest slot of the cohort of `slot`.
    #[inline]
    pub(super) fn of(&self, slot: Slot) -> Option<Slot> {
        *self.lowest.get(usize::from(slot.number()))?
    }
}

/// The last batch of a slot's own, which a shared batch continues (S2). Its epoch and its leader are
/// those of the shared term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Base {
    /// The slot.
    pub slot: Slot,
    /// See [`Term::counter`](super::Term::counter).
    #[rkyv(with = Unaligned)]
    pub counter: u32,
    /// See [`Ballot::sequence`](super::Ballot::sequence).
    #[rkyv(with = Unaligned)]
    pub sequence: u64,
    /// True for the start of a first term, which a replica need not have seen (S6).
    pub is_first: bool,
}

/// A slot that needs its first term (S6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FirstTerm {
    /// The slot.
    pub slot: Slot,
    /// The digest of its records at the candidate.
    pub digest: Digest,
}

packed!(Base, FirstTerm, Slot);

/// The shared term whose head continues that of a slot (S3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Attachment {
    /// The lowest slot of the cohort.
    pub cohort: Slot,
    /// See [`Term::counter`](super::Term::counter).
    #[rkyv(with = Unaligned)]
    pub counter: u32,
}

/// The slot of each command of a shared group, in two bytes. It is empty for any other group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotList<'a>(pub(super) &'a [u8]);

impl<'a> SlotList<'a> {
    pub(super) fn push(slot: Slot, list: &mut Vec<u8>) {
        list.extend(slot.number().to_le_bytes());
    }

    /// Returns the slot of a command, or `None` if it is skipped.
    #[inline]
    pub(super) fn get(self, index: usize) -> Option<Slot> {
        Slot::new(u16::from_le_bytes(*self.0.as_chunks().0.get(index)?))
    }

    /// Iterates over the slots of those of the first `count` commands that are not skipped.
    pub fn iter(self, count: usize) -> impl Iterator<Item = Slot> + Clone + use<'a> {
        let entries = self.0.as_chunks().0.iter().take(count);
        entries.filter_map(|it| Slot::new(u16::from_le_bytes(*it)))
    }

    /// Skips a command, and the later ones of its slot (S1).
    pub(super) fn skip(list: &mut [u8], index: usize) {
        let entries = list.as_chunks_mut::<2>().0.get_mut(index..).unwrap_or_default();
        if let Some(&slot) = entries.first() {
            entries.iter_mut().filter(|it| **it == slot).for_each(|it| *it = [0xff; 2]);
        }
    }
}

impl<'a> Packed<'a> for SlotList<'a> {
    #[inline]
    fn write(&self, out: &mut Vec<u8>) {
        self.0.write(out);
    }

    #[inline]
    fn read(archive: &'a [u8]) -> Option<Self> {
        Some(Self(archive))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::tests::topology;

    #[test]
    fn cohort_never_spans_shards_of_this_node() {
        // Its members have one shard each.
        let topology = Arc::new(topology(3, 3));
        let view = View::new(Arc::clone(&topology), Arc::new(Placement::new(&topology)), None);
        for shard_count in [1, 2, 5] {
            let mut cohorts = Cohorts::new(shard_count);
            assert!(cohorts.update(&view));
            let shard = |slot: Slot| ShardRange::owner(slot.first(), shard_count).0;
            let shared: Vec<_> = Slot::all().filter_map(|it| Some((it, cohorts.of(it)?))).collect();
            assert!(shared.iter().all(|(slot, lowest)| shard(*slot) == shard(*lowest)));
            assert_eq!(shared.is_empty(), shard_count > 1);
        }
    }
}
