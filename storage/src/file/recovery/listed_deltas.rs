//! Collects the deltas in the tables of contents.
//!
//! Most of them have been superseded by a later image. The index learns of that image only with its next
//! bulk load, so this list prunes itself, and its memory depends only on the chains that are open.

use gridkv_cluster::Version;
use rustc_hash::FxHashMap;

use crate::file::index::{KeyId, RecordMeta};

/// A shorter list is not pruned.
const PRUNED_LEN_MIN: usize = 16;

/// The deltas that may still be needed, in WAL order. Adding a record takes amortized constant time.
#[derive(Default)]
pub(super) struct ListedDeltas {
    deltas: Vec<(KeyId, RecordMeta)>,
    /// For each of their keys, the version of its last image or tombstone since the list was pruned.
    superseded: FxHashMap<KeyId, Version>,
    pruned_len: usize,
}

impl ListedDeltas {
    pub(super) fn add(&mut self, key_id: KeyId, delta: RecordMeta) {
        if self.deltas.len() >= PRUNED_LEN_MIN.max(2 * self.pruned_len) {
            self.retain(|_, _| true);
        }
        self.superseded.entry(key_id).or_default();
        self.deltas.push((key_id, delta));
    }

    /// Records an image or a tombstone.
    #[inline]
    pub(super) fn supersede(&mut self, key_id: KeyId, version: Version) {
        if let Some(superseded) = self.superseded.get_mut(&key_id) {
            *superseded = version;
        }
    }

    /// Keeps the deltas that are not superseded, and that `is_needed` selects.
    pub(super) fn retain(&mut self, is_needed: impl Fn(KeyId, &RecordMeta) -> bool) {
        let Self { deltas, superseded, .. } = self;
        deltas.retain(|(key_id, it)| it.version > superseded[key_id] && is_needed(*key_id, it));
        superseded.clear();
        superseded.extend(deltas.iter().map(|(key_id, _)| (*key_id, Version::ZERO)));
        self.pruned_len = deltas.len();
    }

    /// Returns the key of each delta.
    pub(super) fn key_ids(&self) -> impl Iterator<Item = KeyId> {
        self.deltas.iter().map(|(key_id, _)| *key_id)
    }

    pub(super) fn take(&mut self) -> Vec<(KeyId, RecordMeta)> {
        std::mem::take(self).deltas
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contract::version;
    use crate::disk::FileId;
    use crate::file::index::Location;

    #[test]
    fn superseded_deltas_take_no_memory() {
        let [open, hot] = [1, 2].map(|position| KeyId { position, fingerprint: 0 });
        let delta = |number| RecordMeta {
            location: Location { file: FileId(0), offset: 0 },
            version: version(number),
            expires_at: None,
            payload_bytes: 1,
            is_tombstone: false,
            is_hidden: false,
        };
        let mut listed = ListedDeltas::default();
        listed.add(open, delta(1));
        for number in 2..10_003 {
            if number % 100 == 0 {
                listed.supersede(hot, version(number));
            } else {
                listed.add(hot, delta(number));
            }
            assert!(listed.deltas.len() <= 200);
        }
        listed.retain(|_, _| true);
        let versions: Vec<_> = listed.take().iter().map(|(_, it)| it.version).collect();
        assert_eq!(versions, [1, 10_001, 10_002].map(version));
    }
}
