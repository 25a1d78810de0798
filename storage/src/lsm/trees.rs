//! The fjall database of one store. Any operation on it may block on the disk.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};

use fjall::config::{BloomConstructionPolicy, FilterPolicy, FilterPolicyEntry, PinningPolicy};
use fjall::{
    AbstractTree as _, Database, Keyspace, KeyspaceCreateOptions, KvSeparationOptions, Readable,
};
use gridkv_cluster::Slot;

use super::admission::Volume;
use super::record::{DecodeError, STATE_KEY, StoreState, StoredRecord, split_tree_key};
use super::threads::CONSUMER_FREE_BYTES_MIN;
use crate::backend::HeadKey;

/// Maximum time to wait for the memtables to be flushed.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(10);
/// The earlier journals of a store are freed once they have this size, which is the least that fjall accepts.
const JOURNALS_BYTES_MAX: u64 = 64 << 20;
/// Bits per key in the Bloom filters.
const FILTER_BITS: f32 = 10.0;

/// The LSM trees of a store. See [`record`](super::record) for their contents.
#[derive(Clone)]
pub(super) struct Trees {
    pub(super) database: Database,
    pub(super) records: Keyspace,
    pub(super) values: Keyspace,
    pub(super) expiries: Keyspace,
    pub(super) names: Keyspace,
    pub(super) heads: Keyspace,
    pub(super) undo: Keyspace,
    /// The store's state, under a single key, and the keys of the [ledger](super::ledger).
    pub(super) state: Keyspace,
    pub(super) volume: Arc<Volume>,
    write_lock: Arc<Mutex<()>>,
}

/// The disk space of a store, as a thread that may block has measured it.
#[derive(Clone, Copy, Debug)]
pub(super) struct DiskUsage {
    pub(super) free_bytes: u64,
    /// The part of the free space that has been [claimed](super::admission::Claim).
    pub(super) claimed_bytes: u64,
    /// See [`Trees::reserve_bytes`].
    pub(super) reserve_bytes: u64,
    pub(super) used_bytes: u64,
    pub(super) table_count: u64,
}

impl DiskUsage {
    /// Returns the free space below which the disk counts as full.
    pub(super) const fn free_bytes_min(self) -> u64 {
        self.reserve_bytes + self.claimed_bytes
    }

    pub(super) const fn consumer_bytes_min(self) -> u64 {
        CONSUMER_FREE_BYTES_MIN + self.claimed_bytes
    }

    pub(super) const fn is_full(self) -> bool {
        self.free_bytes < self.free_bytes_min()
    }
}

impl Trees {
    /// Opens the trees in a directory, creating them if necessary.
    pub(super) fn open(directory: &Path, cache_bytes: u64) -> fjall::Result<Self> {
        let database = Database::builder(directory).cache_size(cache_bytes).worker_threads(2);
        let database = database.max_journaling_size(JOURNALS_BYTES_MAX).open()?;
        let options = || {
            let bits = BloomConstructionPolicy::BitsPerKey(FILTER_BITS);
            KeyspaceCreateOptions::default()
                .manual_journal_persist(true)
                .filter_policy(FilterPolicy::all(FilterPolicyEntry::Bloom(bits)))
                .filter_block_pinning_policy(PinningPolicy::all(false))
                .index_block_pinning_policy(PinningPolicy::all(false))
        };
        let separated = || options().with_kv_separation(Some(KvSeparationOptions::default()));
        let records = database.keyspace("records", options)?;
        let values = database.keyspace("values", separated)?;
        let expiries = database.keyspace("expiries", options)?;
        let names = database.keyspace("names", options)?;
        let heads = database.keyspace("heads", options)?;
        let state = database.keyspace("state", options)?;
        let undo = database.keyspace("undo", options)?;
        Ok(Self {
            database,
            records,
            values,
            expiries,
            names,
            heads,
            undo,
            state,
            volume: Volume::of(directory.metadata()?.dev()),
            write_lock: Arc::default(),
        })
    }

    /// Keeps other threads from writing. [Reclaiming](super::reclaim) inserts entries again, and must not undo a batch.
    pub(super) fn lock_writes(&self) -> MutexGuard<'_, ()> {
        self.write_lock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the store's state. Returns `None` for a new store.
    pub(super) fn read_state(&self) -> fjall::Result<Option<StoreState>> {
        let Some(bytes) = self.state.get(STATE_KEY)? else { return Ok(None) };
        let state = StoreState::decode(&bytes);
        // fjall detects corruption earlier, so a decoding failure means an unsupported format.
        state.map(Some).map_err(|_| {
            io::Error::other("the store was written by an incompatible version of GridKV").into()
        })
    }

    /// Reads the heads in key order.
    pub(super) fn read_heads(&self) -> fjall::Result<Vec<(HeadKey, Vec<u8>)>> {
        let mut heads = Vec::new();
        for guard in self.heads.iter() {
            let (key, head) = guard.into_inner()?;
            let (number, part) = match *key {
                [a, b] => ([a, b], 0),
                [a, b, c, d] => ([a, b], u16::from_be_bytes([c, d])),
                _ => return Err(DecodeError.into()),
            };
            let slot = Slot::new(u16::from_be_bytes(number)).ok_or(DecodeError)?;
            heads.push((HeadKey { part, slot }, head.to_vec()));
        }
        heads.sort_unstable();
        Ok(heads)
    }

    /// Returns the free disk space in bytes, or `u64::MAX` if it cannot be determined.
    pub(super) fn free_bytes(&self) -> u64 {
        let space = rustix::fs::statvfs(self.records.path());
        space.map_or(u64::MAX, |it| it.f_bavail.saturating_mul(it.f_frsize))
    }

    /// Returns the size of the files. This waits for fjall's locks, which it holds during writes.
    pub(super) fn usage(&self) -> DiskUsage {
        DiskUsage {
            free_bytes: self.free_bytes(),
            claimed_bytes: self.volume.claimed_bytes(),
            reserve_bytes: self.reserve_bytes(),
            used_bytes: self.database.disk_space().unwrap_or(0),
            table_count: (self.records.table_count() + self.values.table_count()) as u64,
        }
    }

    /// Removes all records, and frees their files.
    pub(super) fn clear(&self) -> fjall::Result<()> {
        for tree in [&self.records, &self.values, &self.expiries, &self.names] {
            // By itself, `clear` keeps the files of the tree until it is reopened.
            tree.tree.drop_range::<&[u8], _>(..)?;
            tree.clear()?;
        }
        // This releases the earlier versions of the trees, which refer to those files.
        self.flush()
    }

    pub(super) const fn all(&self) -> [&Keyspace; 7] {
        let Self { records, values, expiries, names, heads, undo, state, .. } = self;
        [records, values, expiries, names, heads, undo, state]
    }

    /// Flushes the memtables to disk. Stops waiting, without an error, after [`FLUSH_TIME_MAX`].
    pub(super) fn flush(&self) -> fjall::Result<()> {
        let guard = self.lock_writes();
        // fjall keeps what the last batch deleted for readers of the preceding snapshot, until
        // further writes follow.
        if let Some(state) = self.state.get(STATE_KEY)? {
            for _ in 0..2 {
                self.state.insert(STATE_KEY, state.clone())?;
            }
        }
        // Compaction does not run without a new write, so delete a key that is too short to belong
        // to a record.
        self.values.remove(STATE_KEY)?;
        drop(guard);
        for tree in self.all() {
            tree.rotate_memtable()?;
        }
        let deadline = Instant::now() + FLUSH_TIME_MAX;
        let is_flushed = || self.all().iter().all(|tree| tree.sealed_memtable_count() == 0);
        while !is_flushed() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    /// Reads the record of a key. Its value is included unless it is longer than `value_bytes_max`.
    pub(super) fn read(
        &self,
        tree_key: &[u8],
        value_bytes_max: usize,
    ) -> fjall::Result<Option<StoredRecord>> {
        let (_, key) = split_tree_key(tree_key).ok_or(DecodeError)?;
        let Some(record) = self.records.get(tree_key)? else { return Ok(None) };
        let stored = StoredRecord::decode(record, key)?;
        let needs_value = |stored: &StoredRecord| {
            let meta = stored.meta(key.len());
            meta.is_separated() && meta.value_len <= Some(value_bytes_max)
        };
        if !needs_value(&stored) {
            return Ok(Some(stored));
        }
        // The writer may replace the record at any time, so read it and its value from a snapshot.
        let snapshot = self.database.snapshot();
        let Some(record) = snapshot.get(&self.records, tree_key)? else { return Ok(None) };
        let mut stored = StoredRecord::decode(record, key)?;
        if needs_value(&stored) {
            stored.value = Some(snapshot.get(&self.values, tree_key)?.ok_or(DecodeError)?);
        }
        Ok(Some(stored))
    }
}
