//! The options for uploading snapshots to a remote store.

use std::time::Duration;

use super::snapshot_target::SnapshotTarget;

/// The options for uploading snapshots to a remote store. They cannot be changed at run time,
/// because clients must not be able to choose a program for the node to execute.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UploadConfig {
    /// The upload target; `None` to disable uploads.
    pub target: Option<SnapshotTarget>,
    /// Number of complete scheduled snapshots to retain at the target.
    pub keep: usize,
    /// Timeout for uploading or downloading one file.
    pub timeout: Duration,
}
