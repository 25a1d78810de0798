//! The states of a core's slots by slot number, and the memory that they take.
//!
//! # Invariants
//!
//! - A state changes only through [`Table::entry`], whose borrow ends before the next call. So only
//!   the entry that was returned last can differ from what `other_bytes` has counted.

use super::{Request, SlotState};
use crate::Slot;
use crate::leader::Instance;
use crate::model::token::SLOT_COUNT;

type Entry<R> = Option<Box<SlotState<R>>>;

pub(in crate::leader::slots) struct Table<R: Request> {
    /// Indexed by [`position`]. Empty until a slot is first used.
    entries: Vec<Entry<R>>,
    /// The position of the entry that was returned last.
    last: usize,
    /// The memory of all other states, in bytes.
    other_bytes: usize,
}

impl<R: Request> Table<R> {
    pub(super) const fn new() -> Self {
        Self { entries: Vec::new(), last: 0, other_bytes: 0 }
    }

    #[inline]
    pub(super) fn get(&self, instance: Instance) -> Option<&SlotState<R>> {
        self.entries.get(position(instance))?.as_deref()
    }

    #[inline]
    pub(super) fn entry(&mut self, instance: Instance) -> &mut Entry<R> {
        if self.entries.is_empty() {
            self.entries.resize_with(2 * usize::from(SLOT_COUNT), || None);
        }
        let position = position(instance);
        if position != self.last {
            self.other_bytes += self.bytes_at(self.last);
            self.other_bytes -= self.bytes_at(position);
            self.last = position;
        }
        &mut self.entries[position]
    }

    /// Returns the instances that have a state.
    pub(in crate::leader::slots) fn instances(&self) -> impl Iterator<Item = Instance> {
        let all = Slot::all().map(Instance::from).chain(Slot::all().map(Instance::shared));
        all.zip(&self.entries).filter_map(|(instance, state)| state.is_some().then_some(instance))
    }

    /// Returns the memory of the table and its states in bytes, in constant time.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&self.entries[..]) + self.other_bytes + self.bytes_at(self.last)
    }

    #[inline]
    fn bytes_at(&self, position: usize) -> usize {
        self.entries.get(position).and_then(Option::as_deref).map_or(0, SlotState::memory_bytes)
    }
}

#[inline]
fn position(Instance { slot, is_shared }: Instance) -> usize {
    usize::from(slot.number()) + usize::from(is_shared) * usize::from(SLOT_COUNT)
}
