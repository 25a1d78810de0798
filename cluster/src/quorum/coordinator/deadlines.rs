//! Decides when an operation times out.
//!
//! An operation is *overdue* once [`Config::request_timeout`](super::Config) has passed. It continues
//! in these cases, which are checked again at that interval:
//!
//! - it is *patient*: a majority would suffice, its client is still there, and the quorum timeout
//!   has not passed since a slow link last carried it;
//! - a slow link with one of its replicas is moving;
//! - it waits in the queue of a leader, or behind a write that does.
//!
//! # Invariants
//!
//! - The operations that are not overdue expire in the order of their IDs, so they need no timers.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Coordinator;
use super::ops::OpState;
use crate::quorum::{Level, OpError, OpId, Outcome};
use crate::{Instant, Now, Token, probe};

/// The operations that have outlasted the request timeout.
#[derive(Debug, Default)]
pub(super) struct Overdue {
    /// May include operations that have completed.
    timers: BTreeSet<(Instant, OpId)>,
    /// All operations below this ID are overdue.
    end: OpId,
}

impl Coordinator {
    /// Sets the timeouts. A new request timeout applies to later operations, none of which expires
    /// before the earlier ones.
    pub const fn set_timeouts(&mut self, request_timeout: Duration, quorum_timeout: Duration) {
        (self.config.request_timeout, self.config.quorum_timeout) =
            (request_timeout, quorum_timeout);
    }

    /// Returns true if an operation at `level` waits for unreachable replicas. One that needs more than a
    /// majority does not, because a single failed node would then hold up all of them.
    #[inline]
    pub fn is_patient(&self, token: Token, level: Level, is_write: bool) -> bool {
        let count = match level {
            Level::One | Level::Linearizable => None,
            Level::Quorum if is_write => self.config.quorums.write,
            Level::Quorum => self.config.quorums.read,
            Level::Count(count) => Some(count),
            Level::All => return false,
        };
        let majority = || self.view.as_ref().map(|it| it.placement.replicas(token).len() / 2 + 1);
        !self.config.quorum_timeout.is_zero()
            && count.is_none_or(|count| Some(count.into()) <= majority())
    }

    /// Returns the overdue operations. Some may have completed since.
    pub fn overdue_ops(&self) -> impl ExactSizeIterator<Item = OpId> {
        self.overdue.timers.iter().map(|it| it.1)
    }

    /// Ends the patience of an overdue operation, because its client has left. A write might otherwise
    /// replace one that the client makes through another node.
    pub fn on_abandoned(&mut self, now: Now, id: OpId) {
        self.assert_drained();
        if let Some(meta) = self.ops.get_mut(id).and_then(OpState::meta_mut)
            && std::mem::take(&mut meta.is_patient)
            && self.extended_deadline(now.at, id).is_none()
        {
            self.time_out(now, id);
        }
        self.finish_event();
    }

    pub(super) fn next_op_deadline(&self) -> Option<Instant> {
        let first = self.ops.ids_from(self.overdue.end).find_map(|id| self.ops.get(id));
        let overdue = self.overdue.timers.first().map(|it| it.0);
        first.map(OpState::deadline).into_iter().chain(overdue).min()
    }

    /// Keeps the search for the next deadline short while an old operation remains in the table.
    #[inline]
    pub(super) fn skip_completed_ops(&mut self) {
        if !self.overdue.timers.is_empty() {
            let ids = self.ops.ids_from(self.overdue.end);
            if let Some(last) = ids.take_while(|id| self.ops.get(*id).is_none()).last() {
                self.overdue.end = OpId(last.0 + 1);
            }
        }
    }

    pub(super) fn expire_ops(&mut self, now: Now) {
        while let Some(&(_, id)) = self.overdue.timers.first().filter(|it| it.0 <= now.at) {
            self.overdue.timers.pop_first();
            self.on_deadline(now, id);
        }
        for id in self.ops.ids_from(self.overdue.end) {
            if self.ops.get(id).is_some_and(|it| it.deadline() > now.at) {
                break;
            }
            self.overdue.end = OpId(id.0 + 1);
            self.on_deadline(now, id);
        }
    }

    /// Gives an overdue operation the time for another attempt.
    pub(super) fn grant_attempt(&mut self, now: Instant, id: OpId) {
        if let Some(op) = self.ops.get_mut(id).filter(|_| id < self.overdue.end) {
            op.set_deadline(now + self.config.request_timeout);
        }
    }

    /// Restarts the quorum timeout of an operation that a slow link has been carrying. An interruption may follow.
    fn renew_patience(&mut self, id: OpId) {
        let Some(op) = self.ops.get_mut(id) else { return };
        let moved_at = op.peers().filter_map(|node| self.flow.moved_at(node, id)).max();
        if let Some((meta, at)) = op.meta_mut().filter(|it| it.is_patient).zip(moved_at) {
            meta.started_at = meta.started_at.max(at);
        }
    }

    fn on_deadline(&mut self, now: Now, id: OpId) {
        self.renew_patience(id);
        let granted = self.ops.get(id).map(OpState::deadline).filter(|at| *at > now.at);
        let deadline = self.extended_deadline(now.at, id).or(granted);
        let (Some(deadline), Some(op)) = (deadline, self.ops.get_mut(id)) else {
            return self.time_out(now, id);
        };
        probe!(true, "an overdue operation continues");
        op.set_deadline(deadline);
        self.overdue.timers.insert((deadline, id));
        self.retry_if_stranded(now, id);
        self.join_leader_queue(now.at, id);
    }

    /// Returns the next deadline of an overdue operation, unless it must fail.
    fn extended_deadline(&self, now: Instant, id: OpId) -> Option<Instant> {
        let (op, timeout) = (self.ops.get(id)?, self.config.request_timeout);
        let moved_at = op.peers().filter_map(|node| self.flow.moved_at(node, id)).max();
        let own = op.meta().map(|meta| {
            let first = self.pipelines.first(meta).and_then(|it| self.ops.get(it));
            match first {
                Some(OpState::Write(write)) if write.queued_at.is_some() => now + timeout,
                // At the level `all`, it joins that queue only now.
                Some(OpState::Write(write))
                    if write.is_deferred_by_leader()
                        && !self.is_patient(meta.token, meta.level, true) =>
                {
                    meta.started_at + self.config.patience()
                }
                _ if meta.is_patient => meta.started_at + self.config.patience(),
                _ => meta.started_at + timeout,
            }
        });
        own.max(moved_at.map(|at| at + timeout)).filter(|at| *at > now).min(Some(now + timeout))
    }

    fn time_out(&mut self, now: Now, id: OpId) {
        match self.ops.get_mut(id) {
            Some(OpState::Write(write)) => {
                let progress = write.on_timeout();
                self.on_write_progress(now, id, progress);
            }
            Some(OpState::Read(read)) => {
                let progress = read.on_timeout();
                self.on_read_progress(now, id, progress);
            }
            Some(OpState::Queued(..)) => {
                self.clock_check.dequeue(id);
                self.complete(id, Outcome::NotApplied(OpError::ClocksUnheard));
            }
            Some(OpState::Hint(..)) => self.complete_hint(now, id, false),
            None => {}
        }
    }
}
