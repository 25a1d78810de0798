//! A shard's part in taking a snapshot.

use gridkv_cluster::Timestamp;

use super::Shard;
use crate::error::Error;

#[doc(hidden)] // For drivers only; not part of the embedded API.
impl Shard {
    /// Retains all write-ahead log files until [`Shard::unpin`]. Returns the highest timestamp that
    /// this shard has issued or that any coordinator has written to it.
    pub fn pin(&mut self) -> Timestamp {
        self.replicated.store_mut().pin();
        self.clock.latest().max(self.replicated.store().version_max().timestamp)
    }

    /// Lets the store delete obsolete files again.
    pub fn unpin(&mut self) {
        self.replicated.store_mut().unpin();
    }

    /// Ensures that all later writes are newer than `cut`.
    pub fn pass(&mut self, cut: Timestamp) {
        self.clock.pass(cut);
    }

    /// Rolls the write-ahead log, so that all writes so far are in immutable files.
    pub fn roll(&mut self) -> Result<(), Error> {
        self.replicated.store_mut().roll().map_err(|error| self.refused(error))
    }

    /// Returns the names of the immutable files, or `None` if the store has no files. The reply is
    /// held until all writes so far are durable.
    pub fn settled_files(&mut self) -> Option<Vec<String>> {
        self.hold_all();
        self.replicated.store().record_files()
    }
}
