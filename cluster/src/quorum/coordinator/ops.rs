//! The table of in-flight operations, indexed by ID.
//!
//! IDs are assigned sequentially, and operations mostly complete in that order. A slow operation
//! keeps the entries after it allocated, but an empty entry is only the size of a pointer.

use std::collections::VecDeque;

use super::rounds::RmwKind;
use crate::model::NodeId;
use crate::mutation::Draft;
use crate::quorum::op::{OpId, OpMeta, Targets};
use crate::quorum::read::QuorumRead;
use crate::quorum::write::QuorumWrite;
use crate::time::Instant;

/// The state of one entry in the table.
#[expect(clippy::large_enum_variant, reason = "each entry is boxed")]
pub(super) enum OpState {
    /// Queued behind a round on the same key, or waiting for the clock check.
    Queued(OpMeta, QueuedOp),
    Write(QuorumWrite),
    Read(QuorumRead),
    /// An operation that is part of a consensus round.
    Rmw(OpMeta, RmwKind),
    /// A missed write that is being sent to a peer, with its deadline.
    Hint(NodeId, Instant),
    /// Reserves the ID of a round in flight.
    Round,
}

/// An operation that has been admitted but not started.
pub(super) enum QueuedOp {
    Read,
    Write(Draft),
    Rmw(RmwKind),
}

impl OpState {
    /// Returns the metadata and replicas of a quorum read or write.
    pub(super) fn quorum_op(&self) -> Option<(&OpMeta, &Targets)> {
        match self {
            Self::Write(write) => Some((&write.meta, &write.targets)),
            Self::Read(read) => Some((&read.meta, &read.targets)),
            _ => None,
        }
    }

    /// Returns the deadline, or `None` for a round, which completes with its operations.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match self {
            Self::Queued(meta, _) | Self::Rmw(meta, _) => Some(meta.deadline),
            Self::Write(write) => Some(write.meta.deadline),
            Self::Read(read) => Some(read.meta.deadline),
            Self::Hint(_, deadline) => Some(*deadline),
            Self::Round => None,
        }
    }
}

/// A sliding window of operations, from the oldest in flight to the newest.
pub(super) struct OpTable {
    entries: VecDeque<Option<Box<OpState>>>,
    first_id: u64,
    /// Number of occupied entries.
    count: usize,
}

impl OpTable {
    pub(super) const fn new(first_id: u64) -> Self {
        Self { entries: VecDeque::new(), first_id, count: 0 }
    }

    /// Allocates a new ID with an empty entry.
    pub(super) fn allocate(&mut self) -> OpId {
        self.entries.push_back(None);
        OpId(self.first_id + self.entries.len() as u64 - 1)
    }

    /// Sets or replaces the entry for `id`. An empty entry lasts only until the next `trim`.
    pub(super) fn insert(&mut self, id: OpId, entry: OpState) {
        let index = self.index(id).expect("an in-flight operation has an entry");
        if self.entries[index].replace(Box::new(entry)).is_none() {
            self.count += 1;
        }
    }

    pub(super) fn remove(&mut self, id: OpId) -> Option<OpState> {
        let index = self.index(id)?;
        let entry = self.entries[index].take()?;
        self.count -= 1;
        Some(*entry)
    }

    pub(super) fn get_mut(&mut self, id: OpId) -> Option<&mut OpState> {
        let index = self.index(id)?;
        self.entries[index].as_deref_mut()
    }

    pub(super) fn get(&self, id: OpId) -> Option<&OpState> {
        self.entries[self.index(id)?].as_deref()
    }

    fn index(&self, id: OpId) -> Option<usize> {
        let index = usize::try_from(id.0.checked_sub(self.first_id)?).ok()?;
        (index < self.entries.len()).then_some(index)
    }

    /// Returns all IDs in the window, including those of completed operations.
    pub(super) fn ids(&self) -> impl Iterator<Item = OpId> + use<> {
        (self.first_id..self.first_id + self.entries.len() as u64).map(OpId)
    }

    pub(super) const fn count(&self) -> usize {
        self.count
    }

    /// Returns the deadline of the first operation that has one. Later operations have later
    /// deadlines.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.entries.iter().flatten().find_map(|entry| entry.deadline())
    }

    /// Drops the empty entries before the oldest in-flight operation.
    pub(super) fn trim(&mut self) {
        while let Some(None) = self.entries.front() {
            self.entries.pop_front();
            self.first_id += 1;
        }
        assert!(self.count <= self.entries.len());
    }
}
