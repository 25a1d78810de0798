//! Keeps the order of one client's plain reads and writes of a key when a write is retried.
//!
//! Pipelined operations are sent without waiting for each other. But a write that is retried with a larger
//! version would overtake the operations behind it. So these are *blocked*: they collect replies and are not
//! decided until the write is. If it is retried, they are all sent again, in their order.
//!
//! # Invariants
//!
//! - A pipeline begins with an undecided write, which is not blocked. All other operations in it are.

use std::collections::hash_map::Entry as MapEntry;
use std::time::Duration;

use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::super::op::{ClientId, Common, OpId};
use super::super::write::WriteProgress;
use super::Coordinator;
use super::ops::Entry;
use crate::probe;
use crate::time::Now;
use crate::token::Token;

/// For each client and key with a write in flight: that write, and the operations that began after it.
#[derive(Debug, Default)]
pub(super) struct Pipelines(FxHashMap<(Token, ClientId), SmallVec<[OpId; 2]>>);

impl Pipelines {
    /// Appends a write. Returns true when it is blocked.
    pub(super) fn add_write(&mut self, common: &Common, id: OpId) -> bool {
        let ops = self.0.entry((common.token, common.client)).or_default();
        ops.push(id);
        ops.len() > 1
    }

    /// Appends a read if it follows a write. Returns true when it does, and so is blocked.
    pub(super) fn add_read(&mut self, common: &Common, id: OpId) -> bool {
        self.0.get_mut(&(common.token, common.client)).map(|ops| ops.push(id)).is_some()
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// Removes an operation. Returns the new first one, if `id` was the first and others remain.
    fn remove(&mut self, common: &Common, id: OpId) -> Option<OpId> {
        let MapEntry::Occupied(mut entry) = self.0.entry((common.token, common.client)) else {
            unreachable!("the operation is in a pipeline")
        };
        let ops = entry.get_mut();
        let at = ops.iter().position(|it| *it == id).expect("the operation is in its pipeline");
        ops.remove(at);
        let Some(first) = ops.first().copied() else {
            entry.remove();
            return None;
        };
        (at == 0).then_some(first)
    }
}

impl Coordinator {
    /// Unblocks the operations behind a write that has ended, up to the next write. Returns that write and its
    /// progress.
    pub(super) fn advance_pipeline(
        &mut self,
        now: Now,
        common: &Common,
        mut ended: OpId,
    ) -> Option<(OpId, WriteProgress)> {
        loop {
            let id = self.pipelines.remove(common, ended)?;
            match self.ops.get(id) {
                Some(Entry::Write(write)) => {
                    write.is_blocked = false;
                    return Some((id, write.evaluate()));
                }
                Some(Entry::Read(read)) => {
                    read.is_blocked = false;
                    let progress = read.evaluate();
                    self.on_reading(now, id, progress);
                }
                // A read that has timed out.
                _ => {}
            }
            ended = id;
        }
    }

    /// Sends the first write of a pipeline again with a larger version, and then all operations behind it.
    pub(super) fn retry_pipeline(&mut self, now: Now, first: OpId) {
        let Some(Entry::Write(write)) = self.ops.look(first) else {
            unreachable!("the operation is a write")
        };
        let ops = self.pipelines.0[&(write.common.token, write.common.client)].clone();
        assert_eq!(ops[0], first, "a blocked write is not retried by itself");
        // Under a stream of consensus rounds, a version is outdated by the time that it arrives. So from the second
        // retry on it is ahead of the clock by as long as the write has taken, and the next round follows it.
        let elapsed =
            self.config.request_timeout.saturating_sub(write.common.until.saturating_since(now.at));
        let lead = if write.was_retried() {
            elapsed.min(self.config.drift_max / 4)
        } else {
            Duration::ZERO
        };
        let physical = now.timestamp().after(lead);
        probe!(true, "write made again");
        probe!(ops.len() > 1, "pipeline retried");
        for id in ops {
            match self.ops.get(id) {
                Some(Entry::Write(write)) => {
                    self.stats.retries += 1;
                    write.retry(self.clock.tick_plain(physical));
                }
                Some(Entry::Read(read)) => read.restart(),
                _ => continue,
            }
            self.ask_again(now, id);
        }
    }
}
