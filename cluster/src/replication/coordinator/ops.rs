//! The operations under way, by number.
//!
//! Numbers are given out in order, and mostly end in that order. A slow operation keeps the places
//! behind it occupied: an empty place takes the size of a pointer.

use std::collections::VecDeque;

use super::super::op::{Common, OpId};
use super::super::read::QuorumRead;
use super::super::write::QuorumWrite;
use super::changes::ChangeKind;
use crate::model::NodeId;
use crate::mutation::Draft;
use crate::time::Instant;

#[expect(clippy::large_enum_variant, reason = "each is in a box of its own")]
pub(super) enum Entry {
    /// Waits for a change of the same key, or for the clocks.
    Waiting(Common, Waiting),
    Write(QuorumWrite),
    Read(QuorumRead),
    /// A change that is part of a round.
    Change(Common, ChangeKind),
    /// A missed copy that is being sent to a peer, with its deadline.
    Repair(NodeId, Instant),
    /// Reserves the number of a round that is under way.
    Round,
}

pub(super) enum Waiting {
    Read,
    Write(Draft),
    Change(ChangeKind),
}

impl Entry {
    /// The deadline; `None` for a round, which ends with its changes.
    pub(super) fn until(&self) -> Option<Instant> {
        match self {
            Self::Waiting(common, _) | Self::Change(common, _) => Some(common.until),
            Self::Write(write) => Some(write.common.until),
            Self::Read(read) => Some(read.common.until),
            Self::Repair(_, until) => Some(*until),
            Self::Round => None,
        }
    }
}

/// All operations under way.
pub(super) struct Ops {
    places: VecDeque<Option<Box<Entry>>>,
    /// The number of the first place.
    base: u64,
    count: usize,
}

impl Ops {
    /// `first` is the number of the first operation.
    pub(super) const fn new(first: u64) -> Self {
        Self { places: VecDeque::new(), base: first, count: 0 }
    }

    /// Reserves a new number with an empty place.
    pub(super) fn add(&mut self) -> OpId {
        self.places.push_back(None);
        OpId(self.base + self.places.len() as u64 - 1)
    }

    /// Fills a place, or replaces its entry.
    pub(super) fn put(&mut self, id: OpId, entry: Entry) {
        let index = self.index(id).expect("an operation that has not ended has a place");
        let before = self.places[index].replace(Box::new(entry));
        self.count += usize::from(before.is_none());
    }

    /// Empties a place.
    pub(super) fn take(&mut self, id: OpId) -> Option<Entry> {
        let index = self.index(id)?;
        let entry = self.places[index].take()?;
        self.count -= 1;
        Some(*entry)
    }

    pub(super) fn get(&mut self, id: OpId) -> Option<&mut Entry> {
        let index = self.index(id)?;
        self.places[index].as_deref_mut()
    }

    /// As [`Ops::get`], without mutable access.
    pub(super) fn look(&self, id: OpId) -> Option<&Entry> {
        self.places[self.index(id)?].as_deref()
    }

    fn index(&self, id: OpId) -> Option<usize> {
        let index = usize::try_from(id.0.checked_sub(self.base)?).ok()?;
        (index < self.places.len()).then_some(index)
    }

    /// All numbers in the window, those of ended operations included.
    pub(super) fn ids(&self) -> impl Iterator<Item = OpId> + use<> {
        (self.base..self.base + self.places.len() as u64).map(OpId)
    }

    /// Operations that have not ended.
    pub(super) const fn count(&self) -> usize {
        self.count
    }

    /// The deadline of the first operation that has one; later operations began later.
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.places.iter().flatten().find_map(|entry| entry.until())
    }

    /// Drops the empty places before the oldest operation under way.
    pub(super) fn trim(&mut self) {
        while let Some(None) = self.places.front() {
            self.places.pop_front();
            self.base += 1;
        }
        assert!(self.count <= self.places.len());
    }
}
