//! Applies a large atomic batch to a store with a log over several event loop iterations.
//!
//! The store delays all other writes until the last step, and recovers either all steps or none.
//!
//! # Invariants
//!
//! - The caller keeps other requests from reading the keys, and runs all steps.
//! - All versions are assigned before the first step, so no snapshot has a part of the batch.

use std::collections::VecDeque;

use gridkv_cluster::{Mutation, Token, Version};
use gridkv_storage::backend::LentEdits;

use super::View;
use super::write_set::KeyWrite;
use crate::account::WorkBudget;
use crate::error::Result;

/// The writes that one shard has yet to apply: their positions among the caller's, and their versions.
pub(crate) struct SteppedBatch(VecDeque<(usize, Version)>);

impl SteppedBatch {
    /// Opens the batch that was just admitted, unless it needs only one step or the store cannot divide
    /// it. `mutations` are those of the `writes` that belong to `view`.
    pub(crate) fn begin(
        view: &mut View,
        writes: &[KeyWrite],
        mutations: &[(Token, Mutation<'_>)],
    ) -> Option<Self> {
        let work: usize = mutations.iter().map(|(_, it)| write_work(it.value)).sum();
        if work <= view.slice.step_work || !view.store().shard.replica.store_mut().begin_batch() {
            return None;
        }
        let positions = (0..writes.len()).filter(|at| view.range.contains(writes[*at].token));
        Some(Self(positions.zip(mutations.iter().map(|(_, it)| it.version)).collect()))
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.0.is_empty()
    }

    /// Applies the next writes, and frees their values. Returns [`Halt::Wait`](crate::error::Halt::Wait)
    /// until all are applied.
    pub(crate) fn step(&mut self, view: &mut View, writes: &mut [KeyWrite]) -> Result<()> {
        let (mut mutations, mut edits, mut work) = (Vec::new(), Vec::new(), 0);
        for &(at, version) in &self.0 {
            if work >= view.slice.step_work {
                break;
            }
            work += write_work(writes[at].value.as_deref());
            mutations.push((writes[at].token, writes[at].mutation(version)));
            edits.push(writes[at].edits.as_ref());
        }
        view.store().apply_edited(&mutations, &edits, LentEdits::default());
        view.budget.add(work);
        self.0.drain(..mutations.len()).for_each(|(at, _)| writes[at].value = None);
        if !self.is_complete() {
            gridkv_cluster::probe!(true, "a commit pauses");
            return Err(view.store().pause());
        }
        view.store().shard.replica.store_mut().end_batch();
        Ok(())
    }
}

/// Returns the cost of applying a write, in the units of [`WorkBudget`].
pub(crate) fn write_work(value: Option<&[u8]>) -> usize {
    WorkBudget::REQUEST + value.map_or(0, <[u8]>::len)
}
