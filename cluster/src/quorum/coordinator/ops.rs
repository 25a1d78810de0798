//! The table of in-flight operations, indexed by ID.
//!
//! IDs are assigned sequentially, and operations mostly complete in that order. A slow operation
//! keeps the entries after it allocated, but an empty entry is only the size of a pointer.

use std::collections::VecDeque;

use super::super::op::{Common, OpId, Targets};
use super::super::read::QuorumRead;
use super::super::write::QuorumWrite;
use super::changes::ChangeKind;
use crate::model::NodeId;
use crate::mutation::Draft;
use crate::time::Instant;

/// The state of one entry in the table.
#[expect(clippy::large_enum_variant, reason = "each entry is boxed")]
pub(super) enum OperationState {
    /// Queued behind a round on the same key, or waiting for the clock check.
    Waiting(Common, Waiting),
    Write(QuorumWrite),
    Read(QuorumRead),
    /// An operation that is part of a consensus round.
    Change(Common, ChangeKind),
    /// A missed write that is being sent to a peer, with its deadline.
    Repair(NodeId, Instant),
    /// Reserves the ID of a round in flight.
    Round,
}

/// An operation that has been admitted but not started.
pub(super) enum Waiting {
    Read,
    Write(Draft),
    Change(ChangeKind),
}

impl OperationState {
    /// Returns the metadata and replicas of a quorum read or write.
    pub(super) fn quorum_op(&self) -> Option<(&Common, &Targets)> {
        match self {
            Self::Write(write) => Some((&write.common, &write.targets)),
            Self::Read(read) => Some((&read.common, &read.targets)),
            _ => None,
        }
    }

    /// Returns the deadline, or `None` for a round, which completes with its operations.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match self {
            Self::Waiting(common, _) | Self::Change(common, _) => Some(common.deadline),
            Self::Write(write) => Some(write.common.deadline),
            Self::Read(read) => Some(read.common.deadline),
            Self::Repair(_, deadline) => Some(*deadline),
            Self::Round => None,
        }
    }
}

/// A sliding window of operations, from the oldest in flight to the newest.
pub(super) struct Ops {
    entries: VecDeque<Option<Box<OperationState>>>,
    base: u64,
    /// Number of occupied entries.
    count: usize,
}

impl Ops {
    pub(super) const fn new(first: u64) -> Self {
        Self { entries: VecDeque::new(), base: first, count: 0 }
    }

    /// Allocates a new ID with an empty entry.
    pub(super) fn add(&mut self) -> OpId {
        self.entries.push_back(None);
        OpId(self.base + self.entries.len() as u64 - 1)
    }

    /// Sets or replaces the entry for `id`.
    pub(super) fn put(&mut self, id: OpId, entry: OperationState) {
        let index = self.index(id).expect("an in-flight operation has an entry");
        let previous = self.entries[index].replace(Box::new(entry));
        self.count += usize::from(previous.is_none());
    }

    pub(super) fn take(&mut self, id: OpId) -> Option<OperationState> {
        let index = self.index(id)?;
        let entry = self.entries[index].take()?;
        self.count -= 1;
        Some(*entry)
    }

    pub(super) fn get(&mut self, id: OpId) -> Option<&mut OperationState> {
        let index = self.index(id)?;
        self.entries[index].as_deref_mut()
    }

    pub(super) fn get_ref(&self, id: OpId) -> Option<&OperationState> {
        self.entries[self.index(id)?].as_deref()
    }

    fn index(&self, id: OpId) -> Option<usize> {
        let index = usize::try_from(id.0.checked_sub(self.base)?).ok()?;
        (index < self.entries.len()).then_some(index)
    }

    /// Returns all IDs in the window, including those of completed operations.
    pub(super) fn ids(&self) -> impl Iterator<Item = OpId> + use<> {
        (self.base..self.base + self.entries.len() as u64).map(OpId)
    }

    pub(super) const fn count(&self) -> usize {
        self.count
    }

    /// Returns the deadline of the first operation that has one. Later operations have later
    /// deadlines.
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.entries.iter().flatten().find_map(|entry| entry.deadline())
    }

    /// Drops the empty entries before the oldest in-flight operation.
    pub(super) fn trim(&mut self) {
        while let Some(None) = self.entries.front() {
            self.entries.pop_front();
            self.base += 1;
        }
        assert!(self.count <= self.entries.len());
    }
}
