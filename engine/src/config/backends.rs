//! Checks the options against the abilities of the built-in storage backends.

use gridkv_storage::{Durability, Eviction};

use super::Config;
use crate::error::OpenError;

const BUILT_IN: [&str; 4] = ["file", "lsm", "memory", "cache"];
const SNAPSHOT_BACKENDS: &[&str] = &["file"];

/// The options that promise a behaviour, with the backends that provide it.
const FEATURES: [(&str, &[&str]); 5] = [
    ("eviction", &["file", "memory", "cache"]),
    ("durability", &["file", "lsm"]),
    ("scrub_interval", &["file"]),
    ("snapshot_every", SNAPSHOT_BACKENDS),
    ("snapshot_to", SNAPSHOT_BACKENDS),
];

/// The options that tune a component, with the backends that have it.
const TUNING: [(&str, &[&str]); 5] = [
    ("cache", &["file", "lsm"]),
    ("segment", &["file"]),
    ("sync", &["file"]),
    ("snapshot_keep", SNAPSHOT_BACKENDS),
    ("snapshot_to_keep", SNAPSHOT_BACKENDS),
];

impl Config {
    /// Checks that the backend provides everything that the options ask for. A backend from another
    /// crate is not checked.
    ///
    /// # Errors
    ///
    /// [`OpenError::Option`], which names the option and the backends that support it.
    pub fn check_backend(&self) -> Result<(), OpenError> {
        let ignored = FEATURES.into_iter().find(|(option, it)| self.is_ignored(option, it));
        let Some((option, backends)) = ignored else { return Ok(()) };
        let (storage, backends) = (&self.storage, backends.join(" or "));
        let problem = format!(
            "the `{storage}` backend does not support this option: omit it, or use {backends}"
        );
        Err(OpenError::Option { option, problem })
    }

    pub(crate) fn warn_of_unused_options(&self) {
        for (option, _) in TUNING.into_iter().filter(|(option, it)| self.is_ignored(option, it)) {
            tracing::warn!("the option {option} has no effect on the `{}` backend", self.storage);
        }
        if self.eviction != Eviction::Refuse && self.max_memory.is_none() {
            tracing::warn!("the option eviction has no effect until max_memory is set");
        }
    }

    /// Returns true for a built-in backend that cannot take snapshots.
    pub(crate) fn lacks_snapshots(&self) -> bool {
        self.is_built_in_except(SNAPSHOT_BACKENDS)
    }

    fn is_built_in_except(&self, backends: &[&str]) -> bool {
        BUILT_IN.contains(&&*self.storage) && !backends.contains(&&*self.storage)
    }

    fn is_ignored(&self, option: &str, backends: &[&str]) -> bool {
        let is_off = match option {
            "durability" => self.durability == Durability::None,
            "scrub_interval" => self.scrub_interval.is_none(),
            "cache" => self.cache == Self::embedded().cache,
            _ => false,
        };
        self.is_built_in_except(backends)
            && !is_off
            && self.text(option) != Self::default().text(option)
    }
}
