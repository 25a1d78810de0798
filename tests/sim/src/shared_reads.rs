//! Simulates threads that read a core's data concurrently, and checks that they see exactly what
//! its store contains.

use std::collections::BTreeMap;

use gridkv_cluster::quorum::{Level, ReplicaState};
use gridkv_cluster::{Token, WallTime};
use gridkv_core::machine::Core;
use gridkv_core::shard::Key;
use gridkv_core::views::ViewOptions;
use gridkv_storage::read_index::{Hit, IndexReader, read_index};
use gridkv_storage::{Accepted, Lookup, ReadError};

/// The read indexes of one core.
pub(crate) struct SharedReads {
    readers: BTreeMap<u16, IndexReader>,
    /// The keys that clients have used. They are checked round-robin.
    keys: Vec<(Token, Vec<u8>)>,
    step_count: usize,
}

impl SharedReads {
    /// Opens the views of a core whose stores were just opened. With `is_ordered`, the views also
    /// maintain key order.
    pub(crate) fn open(core: &mut Core, is_ordered: bool) -> Self {
        let mut readers = BTreeMap::new();
        for shard in core.shards.iter_mut() {
            let index = read_index(0);
            readers.insert(shard.index(), index.reader());
            shard.open_views(ViewOptions { read_index: Some(index), is_ordered, listener: None });
            // A simulated disk makes progress whenever its store polls it, so there is no need to
            // wait.
            shard.load_keys(|| Ok::<_, ReadError>(())).expect("a store that opens can be read");
        }
        Self { readers, keys: Vec::new(), step_count: 0 }
    }

    /// Adds one of this core's keys to the set that is checked.
    pub(crate) fn watch(&mut self, token: Token, key: &[u8]) {
        if self.keys.iter().all(|(watched, _)| *watched != token) {
            self.keys.push((token, key.to_vec()));
        }
    }

    pub(crate) fn find(&self, token: Token, key: &[u8]) -> Option<Hit<'_>> {
        self.readers.values().find_map(|reader| reader.find(token, key))
    }

    /// Checks what a reader thread finds for the next key. On a miss, the core publishes the key,
    /// as it would after a read.
    pub(crate) fn check_next_key(&mut self, core: &mut Core) {
        self.step_count += 1;
        let Some(index) = self.step_count.checked_rem(self.keys.len()) else { return };
        let (token, ref key) = self.keys[index];
        let Some(hit) = self.find(token, key) else {
            return core.publish(Key { bytes: key, token }, Level::One);
        };
        if let Some(replication) = &core.replication {
            let view = replication.coordinator().view();
            let is_replica = view.and_then(|it| it.local_replica(token)).is_some();
            let is_serving =
                matches!(replication.replica_state(), ReplicaState::Serving | ReplicaState::Frozen);
            assert!(is_replica && is_serving, "shared read from a non-serving replica");
            assert!(replication.serves_locally(token), "shared read that the core would not serve");
        }
        let store = core.shards.by_token(token).store_mut();
        let is_same = match hit.value().expect("there is no concurrent writer") {
            // A value that has expired may still be stored.
            None => store.peek(token, key, WallTime::MAX) == Lookup::Absent,
            Some(value) => match store.accepted(token, key) {
                Accepted::Value(record) => {
                    (record.value, record.version, record.expires_at)
                        == (&value, hit.version, hit.expires_at)
                }
                other => other == Accepted::OnDisk(hit.version),
            },
        };
        assert!(is_same, "shared read differs from the store");
    }
}
