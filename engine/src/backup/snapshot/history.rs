//! What the outcomes of a node's snapshots mean for its backups.

use gridkv_storage::directory::{ClusterPart, Directory, SnapshotFiles, SnapshotInfo};

/// One scheduled snapshot without the other members is normal after a restart or a rebalancing.
const INCOMPLETE_COUNT_MAX: u32 = 1;

/// A summary of a node's snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct History {
    /// The cut of the newest snapshot that is complete or a part of a cluster-wide one, as a Unix
    /// time in milliseconds, or 0 if there is none.
    pub(crate) newest_ms: u64,
    has_failed: bool,
    /// True if a scheduled snapshot has failed since the last success.
    has_missed_schedule: bool,
    /// The number of scheduled snapshots since the newest complete one.
    incomplete_count: u32,
}

impl History {
    /// Summarizes the snapshots that exist in a data directory.
    pub(super) fn read(directory: &Directory) -> Self {
        let mut history = Self::default();
        for (name, _) in directory.list_snapshots("") {
            // A snapshot whose metadata cannot be read cannot be restored.
            if let Ok(files) = SnapshotFiles::open(&directory.snapshots_path().join(name.as_str()))
            {
                history.on_success(&files.info, false);
            }
        }
        history
    }

    pub(super) fn on_success(&mut self, snapshot: &SnapshotInfo, is_scheduled: bool) {
        let is_complete = snapshot.part.as_ref().is_none_or(|part| {
            part.is_cluster_wide || ClusterPart::count_slots_without_quorum(&[part]) == Some(0)
        });
        (self.has_failed, self.has_missed_schedule) = (false, false);
        if is_complete {
            self.newest_ms = self.newest_ms.max(snapshot.cut.wall().as_millis());
            self.incomplete_count = 0;
        } else {
            self.incomplete_count = self.incomplete_count.saturating_add(is_scheduled.into());
        }
    }

    pub(super) const fn on_failure(&mut self, is_scheduled: bool) {
        self.has_failed = true;
        self.has_missed_schedule |= is_scheduled;
    }

    /// Returns true if the last snapshot failed, or the schedule yields no complete ones.
    pub(crate) const fn is_failing(&self) -> bool {
        self.has_failed || self.incomplete_count > INCOMPLETE_COUNT_MAX
    }

    /// Describes a failure of the schedule. That of a requested snapshot is reported to its client.
    pub(super) const fn describe_problem(&self) -> Option<&'static str> {
        if self.has_missed_schedule {
            Some("the last scheduled snapshot failed; see the log")
        } else if self.incomplete_count > INCOMPLETE_COUNT_MAX {
            Some("scheduled snapshots cannot be taken together with the other members; see the log")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use gridkv_cluster::{Timestamp, Version, WallTime};

    use super::*;

    fn part(cut_ms: u64, is_cluster_wide: bool) -> SnapshotInfo {
        let part = ClusterPart {
            member: "a".to_owned(),
            members: ["a", "b", "c"].map(str::to_owned).into(),
            slots: vec![(0, 16_383)],
            quorum: Some(2),
            is_cluster_wide,
            cleared: Version::ZERO,
            flushed: gridkv_cluster::model::cutoffs::Cutoffs::NONE,
        };
        let (cut, part) = (Timestamp::last_of(WallTime::from_millis(cut_ms)), Some(part));
        SnapshotInfo { cut, created_ms: 0, file_count: 0, bytes: 0, part, has_catalog: false }
    }

    #[test]
    fn snapshots_of_one_member_are_no_backup() {
        let mut history = History::default();
        let summary =
            |it: History| (it.newest_ms, it.is_failing(), it.describe_problem().is_some());
        history.on_success(&part(1, true), true);
        history.on_failure(false);
        assert_eq!(summary(history), (1, true, false));
        history.on_failure(true);
        assert_eq!(summary(history), (1, true, true));
        history.on_success(&part(2, false), true);
        history.on_success(&part(3, false), false);
        assert_eq!(summary(history), (1, false, false));
        history.on_success(&part(4, false), true);
        assert_eq!(summary(history), (1, true, true));
        history.on_success(&part(5, true), false);
        assert_eq!(summary(history), (5, false, false));
    }
}
