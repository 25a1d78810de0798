//! Tracks when a core is idle.

use gridkv_cluster::Instant;
use gridkv_storage::disk::SimulatedDisk;

/// The conditions under which an idle core has work again.
pub(crate) struct IdleState {
    /// Set if the core has been modified since its last event loop iteration.
    pub(super) is_dirty: bool,
    /// The core's next deadline, if nothing changes before then.
    pub(crate) due_at: Option<Instant>,
    /// The disks of the core's shards. Empty for the memory backend.
    pub(crate) disks: Vec<SimulatedDisk>,
}

impl IdleState {
    pub(super) fn has_work(&self, now: Instant) -> bool {
        let is_due = self.due_at.is_some_and(|at| at <= now);
        self.is_dirty || is_due || !self.disks.iter().all(SimulatedDisk::is_idle)
    }
}
