//! The part of a shard in a snapshot.

use gridkv_cluster::Timestamp;

use super::Shard;
use crate::error::Error;

#[doc(hidden)] // For drivers: no part of the embedded API.
impl Shard {
    /// Keeps all files of the log, until [`Shard::unpin`]. Returns the highest timestamp given out
    /// here, or written here by any coordinator.
    pub fn pin(&mut self) -> Timestamp {
        self.replicated.store_mut().pin();
        self.clock.latest().max(self.replicated.store().version_max().timestamp)
    }

    pub fn unpin(&mut self) {
        self.replicated.store_mut().unpin();
    }

    /// Makes all later writes newer than `cut`.
    pub fn pass(&mut self, cut: Timestamp) {
        self.clock.pass(cut);
    }

    /// Rolls the log, so that all writes so far are in files that are not written to any more.
    pub fn roll(&mut self) -> Result<(), Error> {
        let rolled = self.replicated.store_mut().roll();
        rolled.map_err(|refused| self.refused(refused))
    }

    /// The names of those files; `None` when the store has none. The answer waits until all writes so far are durable.
    pub fn settled_files(&mut self) -> Option<Vec<String>> {
        self.hold_all();
        self.replicated.store().record_files()
    }
}
