//! Applies the [`RecoveryPoint`] of a standalone node to a snapshot, or to a crashed directory.

use gridkv_cluster::{Timestamp, WallTime};

use super::{OfflineError, ShardCopy};
use crate::backend::{RecoveryPoint, ShardMarkers};
use crate::disk::Disk;
use crate::file::{FileStorage, RecoveryReport};

/// Returns the highest timestamp, up to `cut`, to restore from each of a node's shards, so that no
/// transaction is restored in part. `open` recovers a shard up to a timestamp.
pub(super) fn consistent_cuts<D: Disk>(
    shard_count: usize,
    cut: Timestamp,
    open: impl Fn(usize, Timestamp) -> Result<(FileStorage<D>, RecoveryReport), OfflineError>,
) -> Result<Vec<Timestamp>, OfflineError> {
    if shard_count == 1 {
        return Ok(vec![cut]);
    }
    let mut all = Vec::new();
    for (index, shard) in (0..shard_count).zip(0..) {
        let (mut store, _) = open(index, cut)?;
        let mut markers = ShardMarkers::read((shard, store.range), |key| {
            let key_id = store.key_id(store.token_key.token(key), key);
            let Some(meta) = store.find_live(key_id, WallTime::EPOCH) else { return Ok(None) };
            store.read_value(key).map(|value| Some((meta.version.timestamp, value))).ok_or(())
        });
        markers.is_damaged |= store.lost_count > 0;
        all.push(markers);
    }
    let point = RecoveryPoint::of(&all);
    Ok(all.iter().map(|it| point.cut(it).map_or(cut, |first| Timestamp(first.0 - 1))).collect())
}

/// Returns the cut at which [`restore`](super::restore) would read each shard of a standalone node,
/// given copies of all of them in order, and the cut of their snapshot.
///
/// # Errors
///
/// [`OfflineError`] if a copy cannot be read.
pub fn cuts_of_copies<D: Disk + Clone>(
    copies: &[ShardCopy<D>],
    cut: Timestamp,
) -> Result<Vec<Timestamp>, OfflineError> {
    consistent_cuts(copies.len(), cut, |index, cut| copies[index].open(cut))
}
