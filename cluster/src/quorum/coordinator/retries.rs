//! Retry timers for operations.
//!
//! # Invariants
//!
//! - An operation has at most one pending retry, at the earliest requested time. Replicas that
//!   rejected it temporarily are retried together. With one retry per rejection, the number of
//!   retries would grow with every round of replies, up to one request per round trip.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::time::Instant;
use crate::quorum::op::OpId;

/// The pending retry of each operation that has one.
#[derive(Debug, Default)]
pub(super) struct RetryTimers {
    by_time: BTreeSet<(Instant, OpId)>,
    by_op: BTreeMap<OpId, Instant>,
}

impl RetryTimers {
    /// Schedules a retry unless an earlier one is already scheduled.
    pub(super) fn schedule(&mut self, at: Instant, id: OpId) {
        if let Some(scheduled) = self.by_op.get(&id).copied() {
            if scheduled <= at {
                return;
            }
            self.by_time.remove(&(scheduled, id));
        }
        self.by_op.insert(id, at);
        self.by_time.insert((at, id));
        assert_eq!(self.by_time.len(), self.by_op.len(), "an operation has one retry");
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.by_time.first().map(|(at, _)| *at)
    }

    /// Removes the first retry that is due.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<OpId> {
        if self.next_deadline()? > now {
            return None;
        }
        let (_, id) = self.by_time.pop_first()?;
        self.by_op.remove(&id);
        Some(id)
    }
}
