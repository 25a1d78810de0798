//! The states of a core's slots by slot number, and the memory that they take.
//!
//! # Invariants
//!
//! - A state changes only through [`Table::entry`], whose borrow ends before the next call. So only
//!   the entry that was returned last can differ from what `others` has counted, and from its summary.

use super::status::Summary;
use super::{Request, SlotState};
use crate::Slot;
use crate::leader::Instance;
use crate::model::token::SLOT_COUNT;

type Entry<R> = Option<Box<SlotState<R>>>;

/// The memory of some states, in bytes.
#[derive(Clone, Copy, Default)]
pub(super) struct Usage {
    /// See [`SlotState::memory_bytes`].
    pub(super) state_bytes: usize,
    /// See [`SlotState::batch_bytes`].
    pub(super) batch_bytes: usize,
}

pub(in crate::leader::slots) struct Table<R: Request> {
    /// Indexed by [`position`]. Empty until a slot is first used.
    entries: Vec<Entry<R>>,
    /// Indexed by slot number. As long as the part of `entries` that has no cohorts.
    summaries: Vec<Summary>,
    /// The position of the entry that was returned last.
    last: usize,
    /// The memory of all other states.
    others: Usage,
}

impl<R: Request> Table<R> {
    pub(super) fn new() -> Self {
        Self { entries: Vec::new(), summaries: Vec::new(), last: 0, others: Usage::default() }
    }

    #[inline]
    pub(super) fn get(&self, instance: Instance) -> Option<&SlotState<R>> {
        self.entries.get(position(instance))?.as_deref()
    }

    #[inline]
    pub(super) fn entry(&mut self, instance: Instance) -> &mut Entry<R> {
        if self.entries.is_empty() {
            self.entries.resize_with(2 * usize::from(SLOT_COUNT), || None);
            self.summaries.resize(usize::from(SLOT_COUNT), Summary::default());
        }
        let position = position(instance);
        if position != self.last {
            let (all, next) = (self.states_usage(), self.usage_at(position));
            self.others.state_bytes = all.state_bytes - next.state_bytes;
            self.others.batch_bytes = all.batch_bytes - next.batch_bytes;
            if let Some(summary) = self.summaries.get_mut(self.last) {
                let state = self.entries[self.last].as_deref();
                *summary = state.map_or_else(Summary::default, SlotState::summary);
            }
            self.last = position;
        }
        &mut self.entries[position]
    }

    /// Returns the summary of a slot, unless it may be outdated.
    #[inline]
    pub(super) fn summary(&self, slot: Slot) -> Option<&Summary> {
        let position = position(slot.into());
        self.summaries.get(position).filter(|_| position != self.last)
    }

    /// Returns the instances that have a state.
    pub(in crate::leader::slots) fn instances(&self) -> impl Iterator<Item = Instance> {
        let all = Slot::all().map(Instance::from).chain(Slot::all().map(Instance::shared));
        all.zip(&self.entries).filter_map(|(instance, state)| state.is_some().then_some(instance))
    }

    /// Returns the memory of the table and its states in bytes, in constant time.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&self.entries[..])
            + size_of_val(&self.summaries[..])
            + self.states_usage().state_bytes
    }

    /// Returns the memory of all states, in constant time.
    #[inline]
    pub(super) fn states_usage(&self) -> Usage {
        let last = self.usage_at(self.last);
        Usage {
            state_bytes: self.others.state_bytes + last.state_bytes,
            batch_bytes: self.others.batch_bytes + last.batch_bytes,
        }
    }

    #[inline]
    fn usage_at(&self, position: usize) -> Usage {
        let state = self.entries.get(position).and_then(Option::as_deref);
        state.map_or_else(Usage::default, |it| Usage {
            state_bytes: it.memory_bytes(),
            batch_bytes: it.batch_bytes(),
        })
    }
}

#[inline]
fn position(Instance { slot, is_shared }: Instance) -> usize {
    usize::from(slot.number()) + usize::from(is_shared) * usize::from(SLOT_COUNT)
}
