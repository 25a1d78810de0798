//! The options for uploading snapshots to a remote store.

use std::time::Duration;

use super::snapshot_target::SnapshotTarget;
use super::text::{
    OptionError, ParseResult, format_duration, keyword_or, number, or_keyword, positive_duration,
};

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

impl UploadConfig {
    /// Sets one option from its text.
    pub(super) fn set(&mut self, name: &str, text: &str) -> ParseResult<()> {
        match name {
            "snapshot_to" => {
                self.target =
                    keyword_or(text, "off", |it| it.parse().map_err(OptionError::Invalid))?;
            }
            "snapshot_to_keep" => self.keep = number(text, 1, 100_000)?,
            "snapshot_to_timeout" => self.timeout = positive_duration(text)?,
            _ => return Err(OptionError::Unknown),
        }
        Ok(())
    }

    /// Returns an option's value as text, like [`Config::text`](super::Config::text).
    pub(super) fn text(&self, name: &str) -> Option<String> {
        Some(match name {
            "snapshot_to" => {
                or_keyword(self.target.as_ref().map(SnapshotTarget::unredacted), "off")
            }
            "snapshot_to_keep" => self.keep.to_string(),
            "snapshot_to_timeout" => format_duration(self.timeout),
            _ => return None,
        })
    }
}
