//! The table of in-flight operations, indexed by ID.
//!
//! IDs are assigned sequentially, and operations mostly complete in that order. A slow operation
//! keeps the entries after it allocated, but an empty entry takes only four bytes.

use std::collections::VecDeque;

use crate::model::NodeId;
use crate::model::time::Instant;
use crate::quorum::op::{OpId, OpKind, OpMeta, Targets};
use crate::quorum::read::QuorumRead;
use crate::quorum::write::QuorumWrite;

/// The state of one entry in the table.
pub(super) enum OpState {
    /// Waiting for the clock check, with its key.
    Queued(OpMeta, Vec<u8>, OpKind),
    Write(QuorumWrite),
    Read(QuorumRead),
    /// A missed write that is being sent to a peer, with its deadline.
    Hint(NodeId, Instant),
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

    /// Returns the nodes on which the operation may depend.
    pub(super) fn peers(&self) -> impl Iterator<Item = NodeId> {
        let replicas = self.quorum_op().into_iter().flat_map(|it| &it.1.nodes).map(|it| it.0);
        replicas.chain(if let Self::Hint(peer, _) = self { Some(*peer) } else { None })
    }

    /// Returns the metadata of a client's operation.
    pub(super) fn meta(&self) -> Option<&OpMeta> {
        if let Self::Queued(meta, ..) = self { Some(meta) } else { Some(self.quorum_op()?.0) }
    }

    pub(super) const fn meta_mut(&mut self) -> Option<&mut OpMeta> {
        match self {
            Self::Queued(meta, ..) => Some(meta),
            Self::Write(write) => Some(&mut write.meta),
            Self::Read(read) => Some(&mut read.meta),
            Self::Hint(..) => None,
        }
    }

    pub(super) const fn set_deadline(&mut self, at: Instant) {
        match self {
            Self::Queued(meta, ..) => meta.deadline = at,
            Self::Write(write) => write.meta.deadline = at,
            Self::Read(read) => read.meta.deadline = at,
            Self::Hint(_, deadline) => *deadline = at,
        }
    }

    pub(super) const fn deadline(&self) -> Instant {
        match self {
            Self::Queued(meta, ..) => meta.deadline,
            Self::Write(write) => write.meta.deadline,
            Self::Read(read) => read.meta.deadline,
            Self::Hint(_, deadline) => *deadline,
        }
    }
}

/// Marks an ID without a value.
const VACANT: u32 = u32::MAX;
/// An empty table keeps the memory for this many values.
const IDLE_COUNT_MAX: usize = 4_096;

/// A map from the IDs of in-flight operations to values. Access takes `O(1)`, and values never move.
#[derive(Debug)]
pub struct OpTable<T> {
    /// The index in `values` for each ID, from the oldest in flight to the newest.
    window: VecDeque<u32>,
    first_id: u64,
    values: Vec<Option<T>>,
    /// The unused indexes in `values`.
    free: Vec<u32>,
}

impl<T> OpTable<T> {
    /// Creates a table for the IDs from `first_id` on.
    #[must_use]
    pub const fn new(first_id: u64) -> Self {
        Self { window: VecDeque::new(), first_id, values: Vec::new(), free: Vec::new() }
    }

    /// Allocates a new ID without a value. It can be given one until the next `trim`.
    #[inline]
    pub(super) fn allocate(&mut self) -> OpId {
        self.window.push_back(VACANT);
        OpId(self.first_id + self.window.len() as u64 - 1)
    }

    /// Allocates an ID that will never have a value.
    pub(super) fn skip(&mut self) -> OpId {
        let id = self.allocate();
        self.trim();
        id
    }

    /// Adds a value for an ID from another table. Panics unless it exceeds the IDs in this one.
    #[inline(always)]
    pub fn push(&mut self, id: OpId, value: T) {
        self.trim();
        if self.window.is_empty() {
            self.first_id = id.0;
        }
        while self.allocate() < id {}
        self.insert(id, value);
    }

    #[inline(always)]
    pub(super) fn insert(&mut self, id: OpId, value: T) -> &mut T {
        self.occupy(id).insert(value)
    }

    /// Returns the place for the value of `id`, which the caller must fill.
    pub(super) fn occupy(&mut self, id: OpId) -> &mut Option<T> {
        let index = self.free.pop().unwrap_or_else(|| {
            self.values.push(None);
            u32::try_from(self.values.len() - 1).expect("operations are bounded")
        });
        let offset = self.offset(id).expect("the ID is in the window");
        assert_eq!(
            std::mem::replace(&mut self.window[offset], index),
            VACANT,
            "an operation starts only once"
        );
        &mut self.values[index as usize]
    }

    /// Removes and returns the value of `id`.
    #[inline]
    pub fn remove(&mut self, id: OpId) -> Option<T> {
        self.vacate(id)?.take()
    }

    /// Drops the value of `id` in place.
    pub(super) fn discard(&mut self, id: OpId) {
        if let Some(value) = self.vacate(id) {
            *value = None;
        }
    }

    #[inline]
    fn vacate(&mut self, id: OpId) -> Option<&mut Option<T>> {
        let index = std::mem::replace(self.window.get_mut(self.offset(id)?)?, VACANT);
        let value = self.values.get_mut(index as usize)?;
        self.free.push(index);
        Some(value)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, id: OpId) -> Option<&mut T> {
        let index = *self.window.get(self.offset(id)?)?;
        self.values.get_mut(index as usize)?.as_mut()
    }

    /// Returns the operation `id`.
    #[inline]
    pub fn get(&self, id: OpId) -> Option<&T> {
        self.memory(id)?.as_ref()
    }

    /// Returns the memory of the operation `id` without reading it, for prefetching.
    #[inline]
    pub fn memory(&self, id: OpId) -> Option<&Option<T>> {
        self.values.get(*self.window.get(self.offset(id)?)? as usize)
    }

    /// Returns the oldest operation.
    pub fn first(&self) -> Option<(OpId, &T)> {
        self.ids().find_map(|id| Some((id, self.get(id)?)))
    }

    #[inline]
    fn offset(&self, id: OpId) -> Option<usize> {
        usize::try_from(id.0.checked_sub(self.first_id)?).ok()
    }

    /// Returns all IDs in the window, including those of completed operations.
    pub fn ids(&self) -> impl Iterator<Item = OpId> + use<T> {
        self.ids_from(OpId(0))
    }

    pub(super) fn ids_from(&self, first: OpId) -> impl Iterator<Item = OpId> + use<T> {
        (self.first_id.max(first.0)..self.first_id + self.window.len() as u64).map(OpId)
    }

    /// Returns the number of values.
    #[must_use]
    pub const fn count(&self) -> usize {
        self.values.len() - self.free.len()
    }

    /// Drops the IDs before the oldest in-flight operation.
    #[inline]
    pub fn trim(&mut self) {
        while self.window.front() == Some(&VACANT) {
            self.window.pop_front();
            self.first_id += 1;
        }
        if self.values.len() > IDLE_COUNT_MAX && self.window.is_empty() {
            *self = Self::new(self.first_id);
        }
    }
}
