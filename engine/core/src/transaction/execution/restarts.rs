//! Starts a transaction over, and decides whether its task can go on judging expiry by the time of its start.
//!
//! A task sees all keys at that one time, or starts over. A script then stops time. An interactive job waits for the
//! application, so it must not stop other requests. If it keeps starting over, it *defers* expiries instead: they wait
//! for its locks like deletions, and it sees each key as it was when it was locked.

use gridkv_cluster::{Token, WallTime};

use super::{Execution, Next, Strategy};
use crate::exec::job::LockPlan;
use crate::shard::Shards;
use crate::shard::view::task_reads::OwnedRecord;

/// A job that has started over this often without a conflict probably has a large hash, whose next expiry is unknown.
const RESTART_COUNT_MAX: u8 = 8;

impl Execution {
    fn has_plan(&self, test: impl Fn(&LockPlan) -> bool) -> bool {
        self.job.as_ref().and_then(|it| it.plan()).is_some_and(test)
    }

    pub(super) fn is_interactive(&self) -> bool {
        self.has_plan(|it| it.is_interactive)
    }

    /// Records that a key has been copied at `now`.
    pub(super) fn on_copied(&mut self, token: Token, record: Option<&OwnedRecord>, now: WallTime) {
        let defers_expiries =
            self.restart_count >= RESTART_COUNT_MAX || self.has_plan(|it| it.defers_expiries);
        let has_expired_field =
            |it: &OwnedRecord| it.next_expiry(self.now).is_some_and(|at| at <= now);
        let changed_at = match record {
            _ if !defers_expiries => record.map_or(now, |it| it.changed_at(self.now, now)),
            // The task would see a field that others have already found expired.
            Some(record) if self.late_tokens.contains(&token) && has_expired_field(record) => now,
            _ => return,
        };
        self.changed_at = self.changed_at.max(changed_at);
    }

    /// Makes the transaction start over at a later time.
    pub(super) fn restart_later(&mut self) -> Next {
        self.stops_time = !self.is_interactive();
        self.restart_count = self.restart_count.saturating_add(1);
        self.stays_concurrent = !self.stops_time && !self.is_exclusive;
        Next::Restart
    }

    /// Starts over without locks. See [`Next::Restart`]. The keys that it has found count as
    /// declared. Its task must have been dropped.
    pub(crate) fn restart(self, shards: &Shards) -> Box<Self> {
        let mut new = Self::new(self.id, self.transactions, None, shards);
        if matches!(self.strategy, Strategy::Abandoned) {
            return new;
        }
        gridkv_cluster::probe!(true, "a transaction starts over");
        (new.job, new.access, new.found_keys) = (self.job, self.access, self.found_keys);
        (new.stops_time, new.restart_count) = (self.stops_time, self.restart_count);
        // Its keys are copied once time has stopped.
        new.defers_copies = self.stops_time;
        if self.stays_concurrent {
            new.reachable = self.reachable;
            new.plan(shards);
        } else {
            new.make_exclusive(self.reachable);
        }
        new
    }
}
