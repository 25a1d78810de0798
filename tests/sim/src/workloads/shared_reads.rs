//! Simulates threads that read a core's data concurrently, and checks that they see exactly what
//! its store contains.

use gridkv_cluster::quorum::ReplicaState;
use gridkv_cluster::{Now, ShardRange, Token, Version, WallTime};
use gridkv_core::exec::job::Access;
use gridkv_core::machine::Core;
use gridkv_core::shard::Key;
use gridkv_storage::Record;
use gridkv_storage::shared::SharedReader;

/// The value and version that a read has returned, if any.
pub(crate) type Found = Option<(Vec<u8>, Version)>;

fn copy(record: Option<&Record<'_>>) -> Found {
    record.map(|it| (it.value.to_vec(), it.version))
}

/// The readers of one core.
pub(crate) struct SharedReads {
    readers: Vec<(ShardRange, SharedReader)>,
    /// The keys that clients have used. They are checked round-robin.
    keys: Vec<(Token, Vec<u8>)>,
    step_count: usize,
}

impl SharedReads {
    /// Opens the views of a core whose stores were just opened.
    pub(crate) fn open(core: &mut Core) -> Self {
        let readers = core.share_reads().into_iter().zip(core.shards.iter());
        let readers = readers.map(|((_, reader), shard)| (shard.range(), reader)).collect();
        for shard in core.shards.iter_mut() {
            shard.open_indexes(None);
        }
        Self { readers, keys: Vec::new(), step_count: 0 }
    }

    /// Adds one of this core's keys to the set that is checked.
    pub(crate) fn watch(&mut self, token: Token, key: &[u8]) {
        if self.keys.iter().all(|(watched, _)| *watched != token) {
            self.keys.push((token, key.to_vec()));
        }
    }

    fn reader(&self, token: Token) -> Option<&SharedReader> {
        self.readers.iter().find(|(range, _)| range.contains(token)).map(|(_, reader)| reader)
    }

    /// Returns `None` if the read must go to the core.
    pub(crate) fn read(&self, token: Token, key: &[u8], now: WallTime) -> Option<Found> {
        self.reader(token)?.read(token, key, || now, copy)
    }

    /// Like [`SharedReads::read`], but linearizable.
    pub(crate) fn read_leased(&self, token: Token, key: &[u8], now: Now) -> Option<Found> {
        self.reader(token)?.read_leased(token, key, || now, copy)
    }

    /// Checks what a reader thread finds for the next key. On a miss, the core publishes the key,
    /// as it would after a read.
    pub(crate) fn check_next_key(&mut self, core: &mut Core) {
        self.step_count += 1;
        let Some(index) = self.step_count.checked_rem(self.keys.len()) else { return };
        let (token, ref key) = self.keys[index];
        let now = core.shards.by_token(token).now();
        let Some(found) = self.read(token, key, now) else {
            return core.publish(Key { bytes: key, token }, Access::Read);
        };
        let (is_standalone, durable) =
            (core.replication.is_none(), core.shards.shard(token).durable());
        if let Some(replication) = &core.replication {
            let view = replication.coordinator().view();
            let is_replica = view.and_then(|it| it.local_replica(token)).is_some();
            let is_serving =
                matches!(replication.replica_state(), ReplicaState::Serving | ReplicaState::Frozen);
            assert!(is_replica && is_serving, "shared read from a non-serving replica");
            assert!(replication.serves_locally(token), "shared read that the core would not serve");
        }
        let store = core.shards.shard(token).store_mut();
        // The history checks which of the earlier records a reader may see.
        if is_standalone && store.appended() > durable {
            return;
        }
        // A clock that is set back can revive a value whose absence is cached.
        let stored = store.peek(token, key, if found.is_some() { now } else { WallTime::MAX });
        let is_same = stored.record().is_ok_and(|record| copy(record.as_ref()) == found);
        assert!(is_same, "shared read differs from the store");
    }
}
