//! Decides whether the disk and the write buffers have space for a write.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use gridkv_cluster::model::token::hidden::is_lane;
use gridkv_cluster::{Mutation, Token, WallTime};

use super::loads::LoadKey;
use super::record::{RecordMeta, tree_key};
use super::threads::{CONSUMER_FREE_BYTES_MIN, DELETION_FREE_BYTES_MIN};
use super::{LsmStorage, RESIDENT_BYTES_MAX, RESIDENT_DIVISOR};
use crate::backend::{Error, Reservation, Tombstones};
use crate::memory::check_size;

/// Up to this many bytes of writes are accepted before the writer has measured the free space again.
const UNMEASURED_BYTES_MAX: u64 = 1 << 20;

/// What the stores of a process share if they are on the same file system.
#[derive(Default)]
pub(super) struct Volume {
    /// The sum of their [claims](Claim).
    claimed_bytes: AtomicU64,
    /// Held by the store that is reclaiming. Each would otherwise count on the same free space.
    pub(super) reclaiming: Mutex<()>,
}

impl Volume {
    pub(super) fn of(device: u64) -> Arc<Self> {
        static VOLUMES: Mutex<BTreeMap<u64, Arc<Volume>>> = Mutex::new(BTreeMap::new());
        Arc::clone(
            VOLUMES.lock().unwrap_or_else(PoisonError::into_inner).entry(device).or_default(),
        )
    }

    pub(super) fn claimed_bytes(&self) -> u64 {
        self.claimed_bytes.load(Ordering::Relaxed)
    }
}

/// Free space that a flush or a compaction is going to use, and that new values must therefore leave.
pub(super) struct Claim {
    volume: Arc<Volume>,
    bytes: u64,
}

impl Claim {
    pub(super) fn new(volume: &Arc<Volume>, bytes: u64) -> Self {
        volume.claimed_bytes.fetch_add(bytes, Ordering::Relaxed);
        Self { volume: Arc::clone(volume), bytes }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.volume.claimed_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A value is written to the journal and to a table, and may be compacted.
const VALUE_FACTOR: usize = 3;

/// Returns the disk space for a value.
pub(super) const fn value_bytes(value: &[u8]) -> usize {
    VALUE_FACTOR * value.len()
}

/// Returns the disk space for the values of a batch, or `None` if it only deletes.
fn value_space(mutations: &[(Token, Mutation<'_>)]) -> Option<usize> {
    // A marker is needed by a transaction that deletes too.
    let values = mutations.iter().filter(|(_, it)| !is_lane(it.key)).filter_map(|(_, it)| it.value);
    values.map(value_bytes).reduce(|sum, bytes| sum + bytes)
}

/// Returns the free space that a batch requires. Deletions may use the `reserved_bytes` too.
pub(super) fn space_for(
    mutations: &[(Token, Mutation<'_>)],
    bytes_min: u64,
    reserved_bytes: usize,
) -> u64 {
    value_space(mutations).map_or(DELETION_FREE_BYTES_MIN, |bytes| {
        bytes_min.max(bytes as u64) + reserved_bytes as u64
    })
}

impl LsmStorage {
    /// Checks the sizes of a batch. Fails with [`Error::Busy`] until the records of its keys are known.
    pub(super) fn load_batch(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        now: WallTime,
    ) -> Result<(), Error> {
        self.now = now;
        let mut unknown: Vec<LoadKey> = Vec::new();
        for (token, mutation) in mutations {
            check_size(mutation)?;
            if self.known_meta(*token, mutation.key).is_none() {
                unknown.push((*token, mutation.key.into()));
            }
        }
        if !unknown.is_empty() {
            return Err(Error::Busy(self.read_first(unknown, false)));
        }
        Ok(())
    }

    /// Checks that a batch can be accepted. Unless it only deletes, at least `free_bytes_min` must be free.
    pub(super) fn check_batch(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        free_bytes_min: u64,
    ) -> Result<(), Error> {
        let other_bytes = self.reservations.bytes() + self.copy_space(mutations);
        self.check_space(space_for(mutations, free_bytes_min, other_bytes))
    }

    /// Returns the disk space for the long values that a batch overwrites, of which a transaction keeps
    /// [copies](super::undo). The records must be known.
    fn copy_space(&self, mutations: &[(Token, Mutation<'_>)]) -> usize {
        // A replica has no revocable writes.
        if self.tombstones == Tombstones::Keep || (mutations.len() == 1 && !self.undo.is_active()) {
            return 0;
        }
        let long = mutations.iter().filter(|(_, it)| RecordMeta::from_mutation(it).is_separated());
        let replaced = long.filter_map(|(token, it)| {
            let kept = self.undo.kept_len(&tree_key(&self.token_key, *token, it.key));
            kept.or_else(|| self.known_meta(*token, it.key)??.value_len)
        });
        VALUE_FACTOR * replaced.sum::<usize>()
    }

    /// Like [`Self::check_batch`], but keeps the space.
    pub(super) fn reserve_batch(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        free_bytes_min: u64,
    ) -> Result<Reservation, Error> {
        self.check_batch(mutations, free_bytes_min)?;
        Ok(self.reservations.add(value_space(mutations).unwrap_or(0) + self.copy_space(mutations)))
    }

    /// Checks that a write can be accepted. It requires `free_bytes_min` bytes of free disk space.
    pub(super) fn check_space(&mut self, free_bytes_min: u64) -> Result<(), Error> {
        if !self.has_failed && self.usage.free_bytes < free_bytes_min {
            // A sync makes the writer recheck the free space.
            self.must_sync = true;
            return Err(Error::DiskFull);
        }
        // The measurement lacks the writes that wait for the writer, and every shard may have as many.
        let dirty_bytes = self.resident.dirty_bytes();
        let unmeasured_bytes = 2 * dirty_bytes * u64::from(self.range.shard_count());
        if dirty_bytes > UNMEASURED_BYTES_MAX
            && free_bytes_min >= CONSUMER_FREE_BYTES_MIN
            && self.usage.free_bytes < free_bytes_min.saturating_add(unmeasured_bytes)
            && !self.has_failed
        {
            return Err(Error::Busy(self.loads.wait_for_space()));
        }
        self.check_writable()
    }

    /// Like [`Self::check_space`], regardless of the disk space.
    pub(super) fn check_writable(&mut self) -> Result<(), Error> {
        if self.has_failed {
            return Err(Error::LogFailed);
        }
        let share = self.memory_bytes_max.unwrap_or(u64::MAX) / RESIDENT_DIVISOR;
        // Loaded records do not count. Their owner may be this writer, which would then wait for itself.
        if self.open_batch.is_some() || self.resident.dirty_bytes() > share.min(RESIDENT_BYTES_MAX)
        {
            return Err(Error::Busy(self.loads.wait_for_space()));
        }
        Ok(())
    }
}
