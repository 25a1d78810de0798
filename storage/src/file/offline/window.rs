//! The versions that a restore includes.

use gridkv_cluster::model::cutoffs::Cutoffs;
use gridkv_cluster::{Timestamp, Version};

use crate::directory::SnapshotInfo;

/// The range of versions that a restore includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoreWindow {
    /// Version of the last `FLUSHALL`. Versions up to it are excluded.
    pub cleared: Version,
    /// The cutoffs of `FLUSHDB`. The older keys of each database are excluded.
    pub flushed: Cutoffs,
    /// The highest timestamp included.
    pub cut: Timestamp,
}

impl RestoreWindow {
    /// Returns the window of all versions up to the timestamp `cut`.
    #[must_use]
    pub const fn up_to(cut: Timestamp) -> Self {
        Self { cleared: Version::ZERO, flushed: Cutoffs::NONE, cut }
    }

    /// Excludes the versions that a flush removed, unless the flush came after the cut.
    ///
    /// The WALs alone are not enough to determine this. A member that missed the flush still has
    /// the old records, while the other members drop their flush record once nothing older remains
    /// in their files.
    #[must_use]
    pub fn after_flush(self, cleared: Version) -> Self {
        let is_before = cleared.timestamp <= self.cut;
        if is_before { Self { cleared: self.cleared.max(cleared), ..self } } else { self }
    }

    /// Like [`RestoreWindow::after_flush`], for the flushes of single databases.
    #[must_use]
    pub fn after_database_flushes(self, cutoffs: &Cutoffs) -> Self {
        let earlier = cutoffs.iter().filter(|(_, cutoff)| *cutoff <= self.cut);
        Self { flushed: self.flushed.iter().chain(earlier).collect(), ..self }
    }

    /// Returns the window of snapshots that were taken together, or `None` if there are none.
    pub fn from_snapshots<'n>(
        snapshots: impl IntoIterator<Item = &'n SnapshotInfo>,
    ) -> Option<Self> {
        snapshots.into_iter().fold(None, |window, snapshot| {
            let window = window.unwrap_or_else(|| Self::up_to(snapshot.cut));
            let Some(part) = &snapshot.part else { return Some(window) };
            Some(window.after_flush(part.cleared).after_database_flushes(&part.flushed))
        })
    }
}
