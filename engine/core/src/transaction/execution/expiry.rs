//! Decides whether a task can go on judging expiry by the time of its start.
//!
//! A script sees all keys at that one time, and stops time if that is the only way. An interactive job waits for the
//! application, so it must not stop other requests. For it, an expiry is a deletion that needs the lock of its key:
//! each key is seen as it was when it was locked.

use gridkv_cluster::{Token, WallTime};

use super::{Execution, Next};
use crate::shard::view::task_reads::OwnedRecord;

impl Execution {
    pub(super) fn is_interactive(&self) -> bool {
        self.job.as_ref().and_then(|it| it.plan()).is_some_and(|it| it.is_interactive)
    }

    /// Records that a key has been copied at `now`.
    pub(super) fn on_copied(&mut self, token: Token, record: Option<&OwnedRecord>, now: WallTime) {
        let has_expired_field =
            |it: &OwnedRecord| it.next_expiry(self.now).is_some_and(|at| at <= now);
        let changed_at = match record {
            _ if !self.is_interactive() => record.map_or(now, |it| it.changed_at(self.now, now)),
            // The task would see a field that others have already found expired.
            Some(record) if self.late_tokens.contains(&token) && has_expired_field(record) => now,
            _ => return,
        };
        self.changed_at = self.changed_at.max(changed_at);
    }

    /// Makes the transaction start over at a later time.
    pub(super) fn restart_later(&mut self) -> Next {
        self.stops_time = !self.is_interactive();
        Next::Restart
    }
}
