//! Preserves the order of one client's plain reads and writes to a key when a write is retried.
//!
//! Pipelined operations are sent without waiting for each other, but a write that is retried with a
//! higher version would overtake the operations after it. Those operations are therefore *blocked*:
//! they collect replies but are not decided until the write is. If the write is retried, they are
//! all resent in order.
//!
//! # Invariants
//!
//! - A pipeline starts with an undecided write, which is not blocked. All other operations in it
//!   are blocked.

use std::collections::hash_map::Entry;

use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::op::{ClientId, OpId, OpMeta};
use crate::model::token::Token;

/// For each client and key with a write in flight: that write and the operations that started after
/// it.
#[derive(Debug, Default)]
pub(super) struct Pipelines(FxHashMap<(Token, ClientId), SmallVec<[OpId; 2]>>);

impl Pipelines {
    /// Returns true if the client has an undecided write of the key.
    #[inline]
    pub(super) fn contains(&self, token: Token, client: ClientId) -> bool {
        self.0.contains_key(&(token, client))
    }

    /// Appends a write. Returns true if it is blocked.
    #[inline]
    pub(super) fn push_write(&mut self, meta: &OpMeta, id: OpId) -> bool {
        let ops = self.0.entry((meta.token, meta.client)).or_default();
        ops.push(id);
        ops.len() > 1
    }

    /// Appends a read if it follows a write, in which case it is blocked. Returns true if it was
    /// appended.
    #[inline]
    pub(super) fn push_read(&mut self, meta: &OpMeta, id: OpId) -> bool {
        let Some(ops) = self.0.get_mut(&(meta.token, meta.client)) else { return false };
        ops.push(id);
        true
    }

    /// Returns the operations in a write's pipeline, in order.
    pub(super) fn ops(&self, meta: &OpMeta) -> SmallVec<[OpId; 2]> {
        self.0[&(meta.token, meta.client)].clone()
    }

    /// Returns the client's first undecided write of the key.
    pub(super) fn first(&self, meta: &OpMeta) -> Option<OpId> {
        self.0.get(&(meta.token, meta.client)).map(|it| it[0])
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// Removes an operation. If it was the first and others remain, returns the new first one.
    #[inline]
    pub(super) fn remove(&mut self, meta: &OpMeta, id: OpId) -> Option<OpId> {
        let Entry::Occupied(mut entry) = self.0.entry((meta.token, meta.client)) else {
            unreachable!("the operation is in a pipeline")
        };
        let ops = entry.get_mut();
        let index = ops.iter().position(|it| *it == id).expect("the operation is in its pipeline");
        ops.remove(index);
        let Some(first) = ops.first().copied() else {
            entry.remove();
            return None;
        };
        (index == 0).then_some(first)
    }
}
