//! Restores a subset of the slots, so that the members of a new cluster can restore in parallel.
//!
//! All replicas of a key are in the same slot, and a shard is a range of slots. The records of each
//! slot are therefore merged exactly as in a full [`restore`](crate::file::restore), and shards without a
//! wanted slot are never opened.

use std::collections::BTreeSet;

use gridkv_cluster::{ShardRange, Slot};

use super::restore::{MergeSource, Retention, check_placement};
use super::{OfflineError, RestoreStats, RestoreTarget, RestoreWindow};
use crate::directory::Directory;

/// The slots to restore from one snapshot.
#[derive(Clone, Copy, Debug)]
pub struct SlotSource<'a> {
    /// Directory of the snapshot. The files of a shard need not exist until they are fetched.
    pub snapshot: &'a Directory,
    /// Records of all other slots are skipped.
    pub slots: &'a BTreeSet<Slot>,
    /// True for all slots of a standalone node. Its shards are read twice, to find their common
    /// recovery point.
    pub is_standalone: bool,
}

impl SlotSource<'_> {
    /// Returns the snapshot's shards that contain any of the slots.
    fn shards(&self) -> BTreeSet<u16> {
        let count = self.snapshot.shard_count();
        self.slots.iter().map(|slot| ShardRange::owner(slot.first(), count).0).collect()
    }
}

/// Fills a new directory with the merged records of the sources, restricted to a window. Also returns
/// the indexes of the sources that are damaged.
///
/// `fetch` is called with the source's index and the shard's index before each read of a shard. No
/// [transient](Retention::Transient) shard is open during the call. Records whose key `includes` rejects are skipped.
///
/// # Errors
///
/// [`OfflineError`]; the new directory is then unusable.
pub fn restore_slots(
    from: &[SlotSource<'_>],
    fetch: &dyn Fn(usize, u16) -> Result<Retention, String>,
    includes: &(dyn Fn(&[u8]) -> bool + Sync),
    window: RestoreWindow,
    to: RestoreTarget<'_>,
) -> Result<(RestoreStats, BTreeSet<usize>), OfflineError> {
    let mut shards: Vec<(usize, u16)> = Vec::new();
    for (index, source) in from.iter().enumerate() {
        check_placement(source.snapshot, to.directory)?;
        shards.extend(source.shards().into_iter().map(|shard| (index, shard)));
    }
    let source = MergeSource {
        shards: shards.iter().map(|(index, shard)| (from[*index].snapshot, *shard)).collect(),
        are_replicas: from.len() > 1,
        has_recovery_point: matches!(from, [only] if only.is_standalone),
        fetch: &|number| fetch(shards[number].0, shards[number].1).map_err(OfflineError::Fetch),
    };
    let (token_key, mut damaged) = (to.directory.token_key(), BTreeSet::new());
    let is_wanted = |number: usize, key: &[u8]| {
        from[shards[number].0].slots.contains(&token_key.slot(key)) && includes(key)
    };
    let on_damage = &mut |number: usize| _ = damaged.insert(shards[number].0);
    let stats = source.restore_into(window, to, &is_wanted, on_damage)?;
    Ok((stats, damaged))
}
