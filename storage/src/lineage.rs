//! Ties the files of a shard to their data directory, and to a point in its history. Files that are
//! consistent among themselves may still be those of another shard, or an older copy.
//!
//! ```text
//!   store --- writes a stamp into its ledger --> durable --- the directory copies it --> manifest
//! ```
//!
//! A *run* lasts from the opening of a directory until it is closed, and has a random id. A store is
//! current if its stamp is from the manifest's run and at least as recent, or if it names the
//! manifest's [`Progress`] as its parent. The second case covers a crash before the manifest has
//! recorded a new run.
//!
//! # Invariants
//!
//! - The manifest records only stamps that are durable, so a crash cannot look like an older copy.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The owner of files that were written by a release up to 0.4.0, or outside a data directory.
pub(crate) const NO_OWNER: u64 = 0;

/// A point in the history of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) run: u64,
    /// Increases with every stamp.
    pub(crate) number: u64,
}

impl Progress {
    fn digest(self) -> u64 {
        xxh3_64_with_seed(&self.number.to_le_bytes(), self.run)
    }
}

/// The identity and the progress that a store writes into its files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// Identifies the data directory and the shard.
    owner: u64,
    /// The digest of the progress that the manifest had when the stamp was written.
    parent: u64,
    pub(crate) progress: Progress,
}

impl Stamp {
    pub(crate) const BYTES: usize = 32;

    pub(crate) fn encode(self) -> Vec<u8> {
        let Progress { run, number } = self.progress;
        [self.owner, self.parent, run, number].map(u64::to_le_bytes).concat()
    }

    /// Parses the start of `bytes`. Returns `None` if they are too short.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let [owner, parent, run, number] =
            bytes.as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
        Some(Self { owner, parent, progress: Progress { run, number } })
    }

    pub(crate) const fn owner(self) -> u64 {
        self.owner
    }
}

#[derive(Debug, Default)]
struct History {
    /// The progress in the manifest. Without it, the store may be new.
    recorded: Option<Progress>,
    /// The progress of the last durable stamp of this run.
    durable: Option<Progress>,
}

/// What a data directory knows about the files of one shard. It is shared with the shard's store.
/// The default accepts any files, and is for a store outside a data directory.
#[derive(Clone, Debug, Default)]
pub struct Lineage {
    owner: u64,
    run: u64,
    history: Arc<Mutex<History>>,
}

impl Lineage {
    /// Describes files that are an older copy.
    pub(crate) const STALE: &str = "the shard's files do not match the file MANIFEST, so one of \
                                    them is an older copy";
    /// Describes files that have another owner.
    pub(crate) const FOREIGN: &str = "it belongs to another shard or another node";

    pub(crate) fn new(owner: u64, run: u64, recorded: Option<Progress>) -> Self {
        Self { owner, run, history: Arc::new(Mutex::new(History { recorded, durable: None })) }
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) const fn owner(&self) -> u64 {
        self.owner
    }

    pub(crate) const fn run(&self) -> u64 {
        self.run
    }

    /// Returns true if a file with this owner belongs to another shard.
    pub(crate) fn is_foreign(&self, owner: u64) -> bool {
        owner != self.owner && ![owner, self.owner].contains(&NO_OWNER)
    }

    /// Returns the progress in the manifest. If there is one, the store must have a stamp.
    pub(crate) fn recorded(&self) -> Option<Progress> {
        self.history().recorded
    }

    /// Returns true if files with this stamp may lack writes that were durable.
    pub(crate) fn is_stale(&self, found: Stamp) -> bool {
        self.recorded().is_some_and(|recorded| {
            if found.progress.run == recorded.run {
                found.progress.number < recorded.number
            } else {
                found.parent != recorded.digest()
            }
        })
    }

    /// Returns the stamp with this number in the current run.
    pub(crate) fn stamp(&self, number: u64) -> Stamp {
        let parent = self.recorded().map_or(0, Progress::digest);
        Stamp { owner: self.owner, parent, progress: Progress { run: self.run, number } }
    }

    /// Reports that a stamp of this run is durable, together with all that precedes it.
    pub(crate) fn on_durable(&self, stamp: Stamp) {
        self.history().durable = Some(stamp.progress);
    }

    /// Returns the progress that the manifest may record.
    pub(crate) fn latest(&self) -> Option<Progress> {
        let history = self.history();
        history.durable.or(history.recorded)
    }

    /// Reports that the manifest durably has this progress.
    pub(crate) fn on_recorded(&self, progress: Option<Progress>) {
        self.history().recorded = progress;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamp_is_current_until_the_manifest_passes() {
        let first = Lineage::new(7, 1, None);
        let [early, late] = [1, 2].map(|number| first.stamp(number));
        let [second, third] = [2, 3].map(|run| Lineage::new(7, run, Some(late.progress)));
        assert!(third.is_stale(early) && !third.is_stale(late));
        // The second run has crashed before the manifest recorded it.
        assert!(!third.is_stale(second.stamp(3)));
        // A copy of the directory has diverged before the last stamp.
        assert!(third.is_stale(Lineage::new(7, 4, Some(early.progress)).stamp(9)));
        // The manifest is the older copy.
        second.on_recorded(Some(second.stamp(3).progress));
        assert!(third.is_stale(second.stamp(4)));
        assert_eq!(Stamp::decode(&late.encode()), Some(late));
    }
}
