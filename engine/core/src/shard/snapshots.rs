//! A shard's part in taking a snapshot.

use gridkv_cluster::Timestamp;

use super::Shard;
use crate::error::Result;

#[doc(hidden)] // For drivers only; not part of the embedded API.
impl Shard {
    /// Retains all write-ahead log files until [`Shard::unpin_files`]. Returns the highest
    /// timestamp that this shard has issued or that any coordinator has written to it.
    pub fn pin_files(&mut self) -> Timestamp {
        self.replica.store_mut().pin();
        self.clock.latest().max(self.replica.store().version_max().timestamp)
    }

    /// Lets the store delete obsolete files again.
    pub fn unpin_files(&mut self) {
        self.replica.store_mut().unpin();
    }

    /// Ensures that all later writes are newer than `cut`.
    pub fn advance_clock(&mut self, cut: Timestamp) {
        self.clock.advance_past(cut);
    }

    /// Rolls the write-ahead log, so that all writes so far are in immutable files.
    pub fn roll_log(&mut self) -> Result<()> {
        self.replica.store_mut().roll().map_err(|error| self.on_store_error(error))
    }

    /// Returns the names of the immutable files, or `None` if the store has no files. The reply is
    /// held until all writes so far are durable.
    pub fn sealed_files(&mut self) -> Option<Vec<String>> {
        self.sync_and_hold();
        self.replica.store().closed_segments()
    }
}
