//! Restores a subset of the slots, so that the members of a new cluster can restore in parallel.
//!
//! All replicas of a key are in the same slot, and a shard is a range of slots. The records of each
//! slot are therefore merged exactly as in a full [`restore`](super::restore), and shards without a
//! wanted slot are never opened.

use std::collections::BTreeSet;

use gridkv_cluster::{ShardRange, Slot};

use super::offline::{OfflineError, Restored, Source, Window, view};
use crate::directory::Directory;
use crate::disk::SyncMethod;

/// The slots to restore from one snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Portion<'a> {
    /// The snapshot.
    pub snapshot: &'a Directory,
    /// The slots.
    pub slots: &'a BTreeSet<Slot>,
}

impl Portion<'_> {
    /// Returns the snapshot's shards that contain any of the slots.
    fn shards(&self) -> BTreeSet<u16> {
        let count = self.snapshot.shard_count();
        self.slots.iter().map(|slot| ShardRange::owner(slot.first(), count).0).collect()
    }
}

/// Fills a new directory with the merged records of the portions, restricted to a window.
///
/// `fetch` is called with the portion's index and the shard's index before each read of a shard. No
/// other shard is open during the call.
///
/// # Errors
///
/// [`OfflineError`]; the new directory is then unusable.
pub fn restore_portions(
    from: &[Portion<'_>],
    fetch: &dyn Fn(usize, u16) -> Result<(), String>,
    window: Window,
    to: &Directory,
    method: SyncMethod,
) -> Result<Restored, OfflineError> {
    let numbered = from.iter().enumerate();
    let shards =
        numbered.flat_map(|(at, it)| it.shards().into_iter().map(move |index| (at, index)));
    let shards: Vec<(usize, u16)> = shards.collect();
    let source = Source {
        shard_count: shards.len(),
        are_replicas: from.len() > 1,
        view: &|number| {
            let (at, index) = shards[number];
            fetch(at, index).map_err(OfflineError::Fetch)?;
            view(from[at].snapshot, index, window.cut)
        },
        includes: &|number, key| from[shards[number].0].slots.contains(&Slot::of(key)),
    };
    source.fill(window, to, method)
}
