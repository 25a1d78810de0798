//! The options about copies of snapshots on other machines.

use std::time::Duration;

use super::cluster::some_time;
use super::text::{Parsed, number, or_word};
use crate::backup::remote::SnapshotTarget;

/// The options about copies of snapshots on other machines. None of them can be changed while a node runs: clients
/// must not choose a program for it to run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UploadConfig {
    /// Where each snapshot is sent to; `None` for nowhere.
    pub target: Option<SnapshotTarget>,
    /// Number of whole scheduled snapshots that are kept there.
    pub keep: usize,
    /// Time limit for each file that is written or read there.
    pub timeout: Duration,
}

impl UploadConfig {
    /// Sets one option from its text; `Err(None)` for an unknown name.
    pub(super) fn set(&mut self, name: &str, text: &str) -> Parsed<()> {
        match name {
            "snapshot_to" => self.target = or_word(text, "off", |it| it.parse().map_err(Some))?,
            "snapshot_to_keep" => self.keep = number(text, 1, 100_000)?,
            "snapshot_to_timeout" => self.timeout = some_time(text)?,
            _ => return Err(None),
        }
        Ok(())
    }

    /// The text of an option, like [`Config::text`](super::Config::text).
    pub(super) fn text(&self, name: &str) -> Option<String> {
        Some(match name {
            "snapshot_to" => {
                self.target.as_ref().map_or_else(|| "off".into(), SnapshotTarget::text)
            }
            "snapshot_to_keep" => self.keep.to_string(),
            "snapshot_to_timeout" => humantime::format_duration(self.timeout).to_string(),
            _ => return None,
        })
    }
}
