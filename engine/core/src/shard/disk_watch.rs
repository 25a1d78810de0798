//! Detects a disk that has stopped completing requests. Such a disk reports no error.

use std::time::Duration;

use gridkv_cluster::Instant;
use gridkv_storage::LogStats;

use super::Shard;

/// A disk counts as hung once an operation has been unfinished for this long.
pub const HANG_THRESHOLD: Duration = Duration::from_secs(10);

impl Shard {
    /// Must follow each tick of the store.
    pub(super) fn watch_disk(&mut self, now: Instant) {
        let (was_hung, shard) = (self.is_disk_hung(), self.index);
        // Operations from the time of recovery have no meaningful start time.
        let since = self.replica.store().waiting_since().filter(|it| *it > Instant::ZERO);
        self.disk_wait = since.map_or(Duration::ZERO, |since| now.saturating_since(since));
        match (was_hung, self.is_disk_hung()) {
            (false, true) => {
                tracing::error!(shard, waited = ?self.disk_wait, "the disk is not responding");
            }
            (true, false) => tracing::info!(shard, "the disk is responding again"),
            _ => {}
        }
    }

    /// Returns the age of the oldest unfinished disk operation, as of the last event loop iteration.
    pub const fn disk_wait(&self) -> Duration {
        self.disk_wait
    }

    /// Returns true if a disk operation has been unfinished for ten seconds.
    pub fn is_disk_hung(&self) -> bool {
        self.disk_wait >= HANG_THRESHOLD
    }

    /// See [`gridkv_storage::replica::ReplicaStore::change_count`].
    #[must_use]
    pub const fn change_count(&self) -> u64 {
        self.replica.change_count()
    }

    /// Returns the statistics of the write-ahead log, or `None` if the store has none.
    #[must_use]
    pub fn log_stats(&self) -> Option<LogStats> {
        let pending_nanos = self.disk_wait.as_nanos().try_into().unwrap_or(u64::MAX);
        Some(LogStats { pending_nanos, ..self.replica.store().log_stats()? })
    }
}
