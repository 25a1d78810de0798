//! Keeps a connection from announcing a job before the job exists.
//!
//! Pipelined requests for different slots run concurrently. An *announcement* (a write to a list,
//! a sorted set or a stream, or a publication) is therefore *held* until the connection's earlier
//! *data writes* (of strings, hashes and sets) are complete and durable. Later requests for other
//! slots pass it, so a pipeline of pairs takes two round trips instead of one for each pair.
//!
//! # Invariants
//!
//! - The requests for a slot reach its core in order: those that follow a held one are held too.
//!   That core orders the writes within the slot, so an announcement does not wait for them here.
//! - Messages are published in order.
//! - A request waits only for earlier ones, and never for the client to read a reply.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::ops::RangeInclusive;

use gridkv_cluster::{Slot, Token};
use rustc_hash::FxHashMap;

use crate::wait::DurablePoint;

/// The event that completes a data write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completion {
    /// The deferred reply with this sequence number arrives.
    Reply(u64),
    /// A log of this core becomes durable.
    Log(DurablePoint),
}

type Tokens = RangeInclusive<Token>;

fn intersection(a: &Tokens, b: &Tokens) -> Tokens {
    *a.start().max(b.start())..=*a.end().min(b.end())
}

/// The data writes of a connection that may be incomplete. They are numbered from 0. All methods
/// take amortized constant time. `is_pending` returns true until an event has happened.
#[derive(Debug, Default)]
pub struct DataWrites {
    /// Each write, with the tokens whose later requests follow it without being held.
    pending: VecDeque<(Completion, Tokens)>,
    first_number: usize,
    /// No write below this number delays an announcement for these tokens.
    cleared: Option<(usize, Tokens)>,
}

impl DataWrites {
    /// Returns true if all writes are known to be complete.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns the number of the next write.
    pub fn next_number(&self) -> usize {
        self.first_number + self.pending.len()
    }

    /// Adds a write. Later requests for `ordered` follow it anyway, in one slot or one log.
    #[inline]
    pub fn push(
        &mut self,
        completion: Completion,
        ordered: Tokens,
        is_pending: impl Fn(Completion) -> bool,
    ) {
        match self.pending.back_mut() {
            Some((last, tokens)) if *last == completion => *tokens = intersection(tokens, &ordered),
            _ => {
                self.prune(is_pending);
                self.pending.push_back((completion, ordered));
            }
        }
    }

    #[inline]
    fn prune(&mut self, is_pending: impl Fn(Completion) -> bool) {
        while self.pending.front().is_some_and(|it| !is_pending(it.0)) {
            self.pending.pop_front();
            self.first_number += 1;
        }
    }

    /// Returns an event that an announcement must wait for, if it follows the writes below the
    /// number `end`. A publication has no token.
    pub fn blocker(
        &mut self,
        end: usize,
        token: Option<Token>,
        is_pending: impl Fn(Completion) -> bool,
    ) -> Option<Completion> {
        self.prune(&is_pending);
        let (first, ordered) = self.pending.front().filter(|_| self.first_number < end)?;
        let Some(token) = token.filter(|it| ordered.contains(it)) else { return Some(*first) };
        self.cleared
            .take_if(|(number, tokens)| *number <= self.first_number || !tokens.contains(&token));
        let (number, tokens) =
            self.cleared.get_or_insert_with(|| (self.first_number, ordered.clone()));
        while *number < end {
            let (completion, ordered) = &self.pending[*number - self.first_number];
            if ordered.contains(&token) {
                *tokens = intersection(tokens, ordered);
            } else if is_pending(*completion) {
                return Some(*completion);
            }
            *number += 1;
        }
        None
    }
}

/// The held requests of a connection, in order.
#[derive(Debug)]
pub struct HeldQueue<T> {
    requests: VecDeque<(Slot, T)>,
    counts: FxHashMap<Slot, usize>,
}

impl<T> Default for HeldQueue<T> {
    fn default() -> Self {
        Self { requests: VecDeque::new(), counts: FxHashMap::default() }
    }
}

impl<T> HeldQueue<T> {
    /// Returns true if a request for `slot` is held, so that the next one must be held too.
    pub fn contains(&self, slot: Slot) -> bool {
        self.counts.contains_key(&slot)
    }

    /// Appends a request for `slot`.
    pub fn push(&mut self, slot: Slot, request: T) {
        *self.counts.entry(slot).or_default() += 1;
        self.requests.push_back((slot, request));
    }

    /// Returns the oldest request.
    pub fn front(&self) -> Option<&T> {
        self.requests.front().map(|(_, request)| request)
    }

    /// Removes the oldest request.
    pub fn pop(&mut self) -> Option<T> {
        let (slot, request) = self.requests.pop_front()?;
        if let Entry::Occupied(count) = self.counts.entry(slot).and_modify(|count| *count -= 1)
            && *count.get() == 0
        {
            count.remove();
        }
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocker_matches_a_full_search() {
        let (mut rng, mut writes) = (fastrand::Rng::with_seed(1), DataWrites::default());
        // The ordered tokens of each write, until it completes.
        let mut model: Vec<Option<Tokens>> = Vec::new();
        for _ in 0..5_000 {
            for write in model.iter_mut().rev().take(200) {
                write.take_if(|_| rng.u8(..6) == 0);
            }
            let is_pending =
                |it| matches!(it, Completion::Reply(at) if model[at as usize].is_some());
            for _ in 0..3 {
                let end = model.len().saturating_sub(rng.usize(..8));
                let token = Some(Token(rng.u64(..5))).filter(|it| it.0 < 4);
                let blocks = |it: &Tokens| token.is_none_or(|token| !it.contains(&token));
                let first = model[..end].iter().position(|it| it.as_ref().is_some_and(blocks));
                let expected = first.map(|at| Completion::Reply(at as u64));
                assert_eq!(writes.blocker(end, token, is_pending), expected);
            }
            let ordered = Token(rng.u64(..2))..=Token(rng.u64(1..4));
            writes.push(Completion::Reply(model.len() as u64), ordered.clone(), is_pending);
            model.push(Some(ordered));
        }
    }
}
