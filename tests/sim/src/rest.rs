//! The time in which a core has no work.

use gridkv_cluster::Instant;
use gridkv_storage::disk::SimulatedDisk;

/// When a core has work again.
pub(super) struct Rest {
    /// Whether the core has changed since its last turn.
    pub(super) is_touched: bool,
    /// Time of its next work, if nothing changes before.
    pub(super) due_at: Option<Instant>,
    /// The disks of its shards; none if records are in memory.
    pub(super) disks: Vec<SimulatedDisk>,
}

impl Rest {
    /// Whether the core has work.
    pub(super) fn is_over(&self, now: Instant) -> bool {
        let is_due = self.due_at.is_some_and(|at| at <= now);
        self.is_touched || is_due || !self.disks.iter().all(SimulatedDisk::is_quiet)
    }
}
