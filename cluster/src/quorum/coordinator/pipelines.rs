//! The coordinator's handling of [pipelines](crate::quorum::pipelines): unblocks and retries their
//! operations.

use std::time::Duration;

use super::Coordinator;
use super::ops::OpState;
use crate::model::time::Now;
use crate::probe;
use crate::quorum::op::{OpId, OpMeta};
use crate::quorum::write::WriteProgress;

impl Coordinator {
    /// Unblocks the operations after a completed write, up to and including the next write. Returns
    /// that write and its progress.
    pub(super) fn advance_pipeline(
        &mut self,
        now: Now,
        meta: &OpMeta,
        mut completed: OpId,
    ) -> Option<(OpId, WriteProgress)> {
        loop {
            let id = self.pipelines.remove(meta, completed)?;
            match self.ops.get_mut(id) {
                Some(OpState::Write(write)) => {
                    write.is_blocked = false;
                    return Some((id, write.evaluate()));
                }
                Some(OpState::Read(read)) => {
                    read.is_blocked = false;
                    let progress = read.evaluate();
                    self.on_read_progress(now, id, progress);
                }
                // The entry belonged to a read that timed out.
                _ => {}
            }
            completed = id;
        }
    }

    /// Resends the first write of a pipeline with a higher version, followed by all later
    /// operations.
    pub(super) fn retry_pipeline(&mut self, now: Now, first: OpId) {
        let Some(OpState::Write(write)) = self.ops.get_mut(first) else {
            unreachable!("the operation is a write")
        };
        if write.was_interrupted() {
            let progress = write.fail(crate::quorum::OpError::Contended);
            return self.on_write_progress(now, first, progress);
        }
        let ops = self.pipelines.ops(&write.meta);
        assert_eq!(ops[0], first, "a blocked write is not retried by itself");
        // Under a steady stream of leader batches, a version is obsolete by the time it arrives.
        // From the second retry on, the version therefore leads the clock by the write's elapsed
        // time, so that the next batch is ordered after it. The lead stays well within the drift
        // that replicas accept.
        let elapsed = now.at.saturating_since(write.meta.started_at);
        let lead_max = if write.was_retried() { self.config.drift_max / 4 } else { Duration::ZERO };
        let lead = elapsed.min(lead_max);
        let physical = now.timestamp().saturating_add(lead);
        probe!(true, "write made again");
        probe!(ops.len() > 1, "pipeline retried");
        for id in ops {
            match self.ops.get_mut(id) {
                Some(OpState::Write(write)) => {
                    self.stats.retries += 1;
                    write.retry(self.clock.tick_plain(physical));
                }
                Some(OpState::Read(read)) => read.restart(),
                _ => continue,
            }
            self.resend(now, id);
        }
    }
}
