//! Linearizability checker: searches for an order of one key's operations in which a single
//! register could have produced the observed results.
//!
//! Sources: Wing, Gong, "Testing and Verifying Concurrent Objects" (1993); Lowe, "Testing for
//! linearizability" (2017), whose memoization of visited states makes the search affordable.
//!
//! An acknowledged operation takes effect between its invocation and its return. An operation with
//! an unknown outcome takes effect at any time after its invocation, or never. A search that would
//! take too long stops without a verdict, and such searches are counted.
//!
//! # Expiry
//!
//! A key with an expiry time expires exactly once, in a step that belongs to no client. That step
//! may precede the expiry time by up to the maximum clock drift. A read that starts more than the
//! maximum drift after the expiry time must not see the value.

use std::collections::HashSet;
use std::time::Duration;

use gridkv_cluster::{Instant, WallTime};
use xxhash_rust::xxh3::xxh3_128;

use super::world::WALL_START;
use crate::workloads::history::{KeyState, OpKind, OpOutcome, Operation, abbreviate_value};

/// Maximum number of states per search. A limit 15 times higher would decide one more history in
/// 200, but would reduce the number of seeds run by a quarter.
const STATE_COUNT_MAX: usize = 20_000;

/// The result of checking a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Linearizable,
    /// Not linearizable. The text describes the longest valid prefix found.
    Violation(String),
    /// The search would take too long.
    Undecided,
}

/// Checks the operations on one key that initially has no value. `drift_max` is the maximum error
/// of any clock, or `None` if the error is unbounded.
pub(super) fn check(operations: &[&Operation], drift_max: Option<Duration>) -> Verdict {
    let verdict = Search::new(relevant_calls(operations, false), drift_max).run();
    let hides_value = |it: &&Operation| it.expires_at.is_some() || it.has_partial_observation();
    if matches!(verdict, Verdict::Violation(_)) && operations.iter().any(hides_value) {
        // A value that was never observed may be part of a value of which only the length is known,
        // or may have expired. Retry with those operations included.
        return Search::new(relevant_calls(operations, true), drift_max).run();
    }
    verdict
}

/// Returns the time at which an accurate clock shows `wall`.
fn instant_of(wall: WallTime) -> Instant {
    let since = wall.saturating_since(WallTime::from_millis(WALL_START));
    Instant::ZERO + since
}

/// An operation and the interval in which it may take effect.
struct Call<'a> {
    operation: &'a Operation,
    invoked_at: Instant,
    /// `None` for an operation that may take effect at any time, or never.
    completed_at: Option<Instant>,
}

/// Returns the operations that the search must consider, in invocation order. Writes of unknown
/// outcome that no read observed are omitted unless `include_unobserved` is set.
fn relevant_calls<'a>(operations: &[&'a Operation], include_unobserved: bool) -> Vec<Call<'a>> {
    let mut seen: HashSet<&[u8]> = HashSet::new();
    for operation in operations {
        let observed = match &operation.outcome {
            OpOutcome::Found(Some((_, value))) => value.as_deref(),
            OpOutcome::Acknowledged(_) => {
                let before = operation.old_value.as_ref().and_then(|it| it.exactly());
                before.and_then(|it| it.as_deref())
            }
            _ => None,
        };
        // Every written or appended value ends with a comma.
        seen.extend(observed.unwrap_or_default().split(|byte| *byte == b','));
    }
    let mut calls: Vec<Call<'_>> = Vec::new();
    for operation in operations {
        let completed = match operation.outcome {
            OpOutcome::NotApplied => continue,
            OpOutcome::Pending | OpOutcome::Unknown => {
                let is_value = matches!(
                    operation.kind,
                    OpKind::Write | OpKind::Append | OpKind::SetIfAbsent | OpKind::CompareAndSet
                );
                let id = operation.value.split(|byte| *byte == b',').next().unwrap_or_default();
                let is_unseen = is_value && !seen.contains(id) && !include_unobserved;
                if operation.kind == OpKind::Read || is_unseen {
                    // No read observed the operation, so it can be omitted.
                    continue;
                }
                None
            }
            _ => operation.completed_at,
        };
        calls.push(Call { operation, invoked_at: operation.invoked_at, completed_at: completed });
    }
    calls.sort_by_key(|call| call.invoked_at);
    calls
}

/// A linearized call, with the search state needed to undo it.
struct Step {
    index: usize,
    state: KeyState,
    first: usize,
}

/// The state of the depth-first search for a linearization.
struct Search<'a> {
    calls: Vec<Call<'a>>,
    /// Bit set of the operations already linearized.
    linearized: Vec<u64>,
    state: KeyState,
    drift_max: Option<Duration>,
    /// All operations before this index are linearized.
    first: usize,
    /// Number of required operations that are not yet linearized.
    remaining: usize,
    /// Hashes of the visited states, each covering the value and the operations linearized from
    /// `first` on.
    visited: HashSet<u128>,
}

impl<'a> Search<'a> {
    fn new(calls: Vec<Call<'a>>, drift_max: Option<Duration>) -> Self {
        let remaining = calls.iter().filter(|call| call.completed_at.is_some()).count();
        let linearized = vec![0; calls.len().div_ceil(64)];
        let (state, visited) = (KeyState::default(), HashSet::new());
        Self { calls, linearized, state, drift_max, first: 0, remaining, visited }
    }

    fn state_hash(&self) -> u128 {
        let mut bytes = Vec::with_capacity(64);
        bytes.extend_from_slice(&self.first.to_le_bytes());
        bytes.push(u8::from(self.state.value.is_some()));
        let expiry = self.state.expires_at.map_or(0, WallTime::as_millis);
        bytes.extend_from_slice(&expiry.to_le_bytes());
        for word in &self.linearized[self.first / 64..] {
            bytes.extend_from_slice(&word.to_le_bytes());
        }
        bytes.extend_from_slice(self.state.value.as_deref().unwrap_or_default());
        xxh3_128(&bytes)
    }

    fn is_linearized(&self, index: usize) -> bool {
        self.linearized[index / 64] >> (index % 64) & 1 == 1
    }

    /// Runs a depth-first search. It keeps its steps in `path` instead of recursing, so that long
    /// histories cannot overflow the stack.
    fn run(mut self) -> Verdict {
        let mut path: Vec<Step> = Vec::new();
        let mut deepest: Vec<usize> = Vec::new();
        let mut next = 0;
        loop {
            if self.remaining == 0 {
                return Verdict::Linearizable;
            }
            if let Some(index) = self.next_candidate(next) {
                let step = Step { index, state: self.state.clone(), first: self.first };
                self.linearize(index);
                if self.visited.insert(self.state_hash()) {
                    if self.visited.len() > STATE_COUNT_MAX {
                        return Verdict::Undecided;
                    }
                    path.push(step);
                    next = self.first;
                    continue;
                }
                self.undo(step);
                next = index + 1;
                continue;
            }
            if path.len() > deepest.len() {
                deepest = path.iter().map(|step| step.index).collect();
            }
            let Some(step) = path.pop() else { return Verdict::Violation(self.describe(&deepest)) };
            next = step.index + 1;
            self.undo(step);
        }
    }

    /// Describes the state after `steps`: the last few steps, and the candidates for the next one.
    fn describe(mut self, steps: &[usize]) -> String {
        steps.iter().for_each(|index| self.linearize(*index));
        let last = steps.iter().rev().take(4).rev();
        let last = last.map(|index| match self.calls.get(*index) {
            Some(call) => format!("\n  {:?}", call.operation),
            None => "\n  expiry".to_owned(),
        });
        let remaining =
            (self.first..self.calls.len()).filter(|index| !self.is_linearized(*index)).take(8);
        let remaining = remaining.map(|index| format!("\n  {:?}", self.calls[index].operation));
        let value = self.state.value.as_deref().map(abbreviate_value);
        let (last, remaining): (String, String) = (last.collect(), remaining.collect());
        let expiry = self.state.expires_at;
        format!("after{last}\nthe value is {value:?} with expiry {expiry:?}; remaining:{remaining}")
    }

    /// Returns the first call at or after `next` that can be linearized now. The index after the
    /// last call represents the key's expiry.
    fn next_candidate(&self, next: usize) -> Option<usize> {
        let deadline = self.next_step_deadline();
        let call = (next.max(self.first)..self.calls.len())
            .take_while(|index| self.calls[*index].invoked_at <= deadline)
            .find(|index| !self.is_linearized(*index) && self.is_consistent(*index));
        call.or_else(|| {
            (next <= self.calls.len() && self.may_expire_by(deadline)).then_some(self.calls.len())
        })
    }

    /// Returns the latest time at which the next step can take effect.
    fn next_step_deadline(&self) -> Instant {
        // A call cannot be next if it started after the return of a call that is not yet
        // linearized.
        let mut deadline = Instant::from_nanos(u64::MAX);
        for index in self.first..self.calls.len() {
            let call = &self.calls[index];
            if call.invoked_at > deadline {
                break;
            }
            if !self.is_linearized(index)
                && let Some(completed) = call.completed_at
            {
                deadline = deadline.min(completed);
            }
        }
        deadline
    }

    fn may_expire_by(&self, deadline: Instant) -> bool {
        let Some(expires_at) = self.state.expires_at else { return false };
        self.drift_max.is_none_or(|drift_max| instant_of(expires_at - drift_max) <= deadline)
    }

    /// Returns `true` if a read that started at `invoked` may see the value.
    fn may_be_seen(&self, invoked: Instant) -> bool {
        let bounds = self.state.expires_at.zip(self.drift_max);
        bounds.is_none_or(|(expires_at, drift_max)| invoked <= instant_of(expires_at + drift_max))
    }

    /// Returns `true` if the call's observation matches the current value.
    fn is_consistent(&self, index: usize) -> bool {
        let operation = self.calls[index].operation;
        match &operation.outcome {
            OpOutcome::Found(found) => {
                let value = found.as_ref().and_then(|it| it.1.as_ref());
                value == self.state.value.as_ref() && self.may_be_seen(operation.invoked_at)
            }
            OpOutcome::Acknowledged(_) => operation.old_value.as_ref().is_none_or(|before| {
                before.is_consistent(&self.state.value) && self.may_be_seen(operation.invoked_at)
            }),
            // An operation that would have no effect can be treated as never applied.
            _ => operation.apply_to(&self.state).is_some_and(|after| after != self.state),
        }
    }

    /// Linearizes the call at `index` as the next step. The index after the last call expires the
    /// key.
    fn linearize(&mut self, index: usize) {
        if index == self.calls.len() {
            self.state = KeyState::default();
            return;
        }
        self.linearized[index / 64] |= 1 << (index % 64);
        self.remaining -= usize::from(self.calls[index].completed_at.is_some());
        if let Some(after) = self.calls[index].operation.apply_to(&self.state) {
            self.state = after;
        }
        while self.first < self.calls.len() && self.is_linearized(self.first) {
            self.first += 1;
        }
    }

    fn undo(&mut self, Step { index, state, first }: Step) {
        if let Some(call) = self.calls.get(index) {
            self.linearized[index / 64] &= !(1 << (index % 64));
            self.remaining += usize::from(call.completed_at.is_some());
        }
        self.state = state;
        self.first = first;
    }
}

#[cfg(test)]
mod tests;
