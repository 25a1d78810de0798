//! Restores some slots only, so that the members of a new cluster can restore at the same time.
//!
//! All copies of a key are in one slot, and a shard is a range of slots. So the records of a slot are combined as
//! [`restore`](super::restore) combines all, and shards without a wanted slot are not opened.

use std::collections::BTreeSet;

use gridkv_cluster::{ShardRange, Slot};

use super::offline::{OfflineError, Restored, Source, Window, view};
use crate::directory::Directory;
use crate::disk::SyncMethod;

/// The slots that are taken from one snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Portion<'a> {
    /// The snapshot.
    pub snapshot: &'a Directory,
    /// The slots.
    pub slots: &'a BTreeSet<Slot>,
}

impl Portion<'_> {
    /// The shards of the snapshot that have some of the slots.
    fn shards(&self) -> BTreeSet<u16> {
        let count = self.snapshot.shard_count();
        self.slots.iter().map(|slot| ShardRange::owner(slot.first(), count).0).collect()
    }
}

/// Fills a new directory with the combined records of the portions within a window.
///
/// `fetch` is called with the number of a portion and that of a shard, each time before the shard is read. No other
/// shard is open then.
///
/// # Errors
///
/// [`OfflineError`]; the new directory cannot be used then.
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
        are_copies: from.len() > 1,
        view: &|number| {
            let (at, index) = shards[number];
            fetch(at, index).map_err(OfflineError::Fetch)?;
            view(from[at].snapshot, index, window.cut)
        },
        is_wanted: &|number, key| from[shards[number].0].slots.contains(&Slot::of(key)),
    };
    source.fill(window, to, method)
}
