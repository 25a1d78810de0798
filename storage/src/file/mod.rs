//! The `file` backend: a write-ahead log (WAL) on direct I/O, an in-memory index and a record
//! cache. The WAL is also the primary storage; compaction reclaims its dead records.
//!
//! ```text
//!   get ---> cache --(miss)--> index --> still in memory? --> on disk: load, then get again
//!   apply -> version check in the index -> WAL append -> index -> cache
//!   tick --> write the next group commit; process completed reads; compact
//! ```
//!
//! | module | responsibility |
//! |---|---|
//! | `format` | the on-disk format of a segment and of the ledger |
//! | `log` | appends, group commit, segment files, the ledger |
//! | `admission` | the claim of each write on scarce disk space and memory |
//! | `dirty` | logging changes as deltas, and the records that depend on them |
//! | `index` | the location of each key's record, in 29 bytes per key |
//! | `replication` | the replication interface: tombstones, full mutations |
//! | `heads` | the consensus state of each slot |
//! | `purge` | purging the records of slots that have moved away |
//! | `reads` | loading records into memory |
//! | `checkpoint` | saving the index, so that recovery replays only the end of the WAL |
//! | `recovery` | recovery from the files of a directory, and starting the first segment |
//! | `offline` | verifying, restoring and repairing a directory that no node is using |
//! | `compact` | copying live records out of mostly dead segments |
//! | `eviction` | deleting keys at the memory limit |
//! | `scrub` | periodically reading all data to detect corruption |
//! | `scan_reads` | read-ahead for scans, in WAL order |
//! | `stream` | reading the newest records in WAL order, for another replica |
//!
//! # Invariants
//!
//! - The index points to the newest image or tombstone of each key, and the cache holds only newest records.
//! - A file is recycled only after the index points to none of its records, all records that
//!   superseded them are durable and irrevocable, and its header durably marks it as free.
//! - A tombstone is dropped only when no older segment remains, so the records that it shadows
//!   cannot be resurrected.
//!
//! # Deleted and expired records
//!
//! With [`Tombstones::Keep`], the caller decides when an expired record is reclaimed. Until then
//! the record is unchanged; afterwards its value is gone and the index holds a tombstone with an
//! expiry. With [`Tombstones::Drop`], the index drops an expired key, and drops a deleted key as
//! soon as the deletion is durable; the floor rejects older mutations. The WAL retains the
//! tombstone, or converts the expired record into one, as long as an older segment may hold a
//! record of the key.

mod admission;
mod checkpoint;
mod compact;
mod damage;
mod dirty;
mod error;
mod eviction;
mod extent;
pub(crate) mod format;
mod heads;
pub(crate) mod index;
mod log;
mod offline;
mod purge;
mod reads;
mod recovery;
mod replication;
mod scan_reads;
mod scrub;
mod store;
mod stream;

#[cfg(test)]
mod crash;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::model::mutation::payload_bytes;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Mutation, ShardRange, Token, TokenKey, Version, WallTime};

use self::checkpoint::Checkpointer;
use self::compact::Compaction;
pub use self::damage::{Damage, DamagedPart};
use self::dirty::{DirtySet, ImageSchedule};
pub use self::error::RecoveryError;
use self::eviction::state::Evictor;
pub(crate) use self::extent::verify_segment_sizes;
use self::format::attachments::DeltaBuilder;
use self::format::{Kind, record_bytes};
use self::heads::HeadIndex;
use self::index::{Index, KeyId, Location, RecordMeta};
use self::log::{Append, Priority, Wal};
pub use self::offline::slot_restore;
pub use self::offline::{
    CollectionCheck, Collections, DamagedKey, Loss, OfflineError, Replacement, RestoreStats,
    RestoreTarget, RestoreWindow, Retention, ShardCopy, ShardReport, check_shard, cuts_of_copies,
    has_damaged_records, has_lost_segments, is_file_backend, read_copies, repair, restore,
    unused_range,
};
use self::purge::PurgeMap;
use self::reads::Reads;
pub use self::recovery::RecoveryReport;
use self::scan_reads::ScanReads;
use self::scrub::Scrub;
use crate::backend::{
    Applied, DiskOptions, Durability, Error, Keyspace as _, LogPosition, Lookup, Observer, Options,
    Record, RemovalCause, Reserve, Revocable, Stats, Storage, StoreEvent, Tombstones,
};
use crate::directory::LSM_DIRECTORY;
pub use crate::directory::{SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, is_valid_segment_size};
use crate::disk::{DirectDisk, Disk, SharedSpace};
use crate::memory::{MemoryStorage, check_size};
use crate::registry::OpenError;

/// Maximum number of records read for one step of a scan.
const SCAN_LOADS_MAX: usize = 256;
/// Number of sampling attempts for a random record before falling back to a linear search.
const SAMPLE_ATTEMPTS_MAX: usize = 64;
/// Maximum number of index partitions and entries examined by that linear search.
const RANDOM_SEARCH_BUDGET: usize = 4_096;
/// Size of a tombstone with a key of typical length.
const TOMBSTONE_BYTES: u64 = record_bytes(32) as u64;
/// Number of partitions of a cleared index freed per step.
const PARTITIONS_FREED_PER_STEP: usize = 64;
/// Minimum memory reserved for a new key, in bytes. Most of it covers fields that do not fit into
/// an entry.
const NEW_KEY_BYTES_MIN: u64 = 64;

/// Options specific to the file store.
#[derive(Clone, Debug)]
pub struct FileOptions {
    /// Memory limit of the record cache, in bytes.
    pub cache_bytes_max: u64,
    /// Determines when a write is acknowledged.
    pub durability: Durability,
    /// Maximum size of a WAL segment in bytes: a power of two, at most [`SEGMENT_BYTES_MAX`].
    pub segment_bytes: u32,
    /// Duration of one full scrub pass. Zero disables scrubbing.
    pub scrub_interval: Duration,
    /// Name of the directory, for messages.
    pub directory: String,
    /// Free space accounting shared by all WALs on the same disk.
    pub space: SharedSpace,
}

/// A log-structured store on disk.
pub struct FileStorage<D> {
    log: Wal<D>,
    index: Index,
    heads: HeadIndex,
    /// The heads found at startup, until they are taken.
    recovered_heads: Vec<(crate::HeadKey, Vec<u8>)>,
    cache: MemoryStorage,
    dirty: DirtySet,
    images: ImageSchedule,
    /// Within a batch, the deltas that are to be attached to the next one.
    delta: DeltaBuilder,
    spare_edits: Edits,
    reads: Reads,
    scan_reads: ScanReads,
    chunks: stream::Chunks,
    compaction: Compaction,
    checkpointer: Checkpointer,
    evictor: Evictor,
    scrub: Scrub,
    range: ShardRange,
    tombstones: Tombstones,
    token_key: TokenKey,
    directory: String,
    memory_bytes_max: Option<u64>,
    cache_bytes_max: u64,
    /// True while memory exceeds its limit or cleared memory remains. Each event loop iteration
    /// frees more.
    is_reclaiming_memory: bool,
    floor: Version,
    /// See [`Replicable::cleared`](crate::Replicable::cleared).
    cleared: Version,
    rng: Rng,
    /// Randomly sampled keys whose records are being read or have just been read.
    pending_samples: VecDeque<KeyId>,
    /// Wall-clock time of the latest call that supplied one, for background work.
    now: WallTime,
    /// Records that had expired by this time may have left the index, in this run or an earlier one.
    expired_through: WallTime,
    /// The statistics that count events since the last reset. Sizes are computed on demand.
    counters: Stats,
    observer: Option<Observer>,
    damaged_count: u64,
    /// Number of corrupt regions in which recovery lost an unknown number of records.
    lost_count: u64,
    /// Locations of the live records that reads have found corrupt, each with true if it is hidden.
    damaged_locations: BTreeMap<Location, bool>,
    compacted_bytes: u64,
    /// Number of snapshots in progress. No file may be removed while it is nonzero.
    pin_count: u32,
    purges: PurgeMap,
    /// Tombstones to drop from the index once they are durable, oldest first.
    transient_tombstones: VecDeque<(LogPosition, KeyId)>,
    /// A key's absence from the index may depend on WAL entries up to this position: a clear, or an
    /// expired record.
    removal_position: LogPosition,
    revocable: Option<Revocable>,
}

/// Opens the backend on behalf of a registry.
pub(crate) fn open_backend(options: &Options) -> Result<Box<dyn Storage>, OpenError> {
    let Some(disk_options) = &options.disk else {
        return Err(OpenError::Backend("the `file` backend requires a data directory".into()));
    };
    let DiskOptions { directory, io, sync_method, .. } = disk_options;
    let fail =
        |reason: &str| OpenError::Backend(format!("{}: {reason}", directory.display()).into());
    if directory.join(LSM_DIRECTORY).exists() {
        return Err(fail("its records were written by the backend `lsm`"));
    }
    let mut disk = DirectDisk::open(directory, io.clone(), *sync_method)
        .map_err(|error| fail(&error.to_string()))?;
    disk.start_watch().map_err(|error| fail(&error.to_string()))?;
    let file_options = FileOptions {
        cache_bytes_max: disk_options.cache_bytes_max,
        durability: disk_options.durability,
        segment_bytes: disk_options.segment_bytes,
        scrub_interval: disk_options.scrub_interval,
        directory: directory.display().to_string(),
        space: disk_options.space.clone(),
    };
    let (store, recovered) = FileStorage::open(disk, file_options, options, WallTime::EPOCH)
        .map_err(|error| OpenError::Backend(error.into()))?;
    if recovered.segment_count > 0 {
        tracing::info!(
            directory = %directory.display(),
            keys = store.stats().key_count,
            segments = recovered.segment_count,
            checkpoint = recovered.has_checkpoint,
            scanned = recovered.scanned_count,
            torn_bytes = recovered.torn_bytes,
            damages = recovered.damages.len(),
            "recovered"
        );
    }
    io.close_private_ring();
    Ok(Box::new(store))
}

impl<D: Disk> FileStorage<D> {
    fn key_id(&self, token: Token, key: &[u8]) -> KeyId {
        let fingerprint = format::fingerprint(&self.token_key, key);
        KeyId { position: self.range.position(token), fingerprint }
    }

    /// Returns the index position at which a scan from `from` starts, or `None` past the shard.
    fn scan_start(&self, from: Token) -> Option<u64> {
        (from <= self.range.last()).then(|| self.range.position(from.max(self.range.first())))
    }

    /// Returns the hashes of a key, and its index entry.
    #[inline]
    fn locate(&self, token: Token, key: &[u8]) -> (KeyId, Option<RecordMeta>) {
        if let Some(dirty) = self.dirty.get(token, key) {
            return (dirty.key_id, Some(dirty.meta));
        }
        let key_id = self.key_id(token, key);
        (key_id, self.index.find(key_id))
    }

    fn find_live(&self, key_id: KeyId, now: WallTime) -> Option<RecordMeta> {
        self.index.find(key_id).filter(|meta| meta.is_live(now))
    }

    /// Returns the record of an index entry if it is loaded, in a write buffer or in the chunk of a stream.
    /// Does not consult the cache.
    fn lookup_buffered(&self, key_id: KeyId, key: &[u8], meta: &RecordMeta) -> Lookup<'_> {
        let record = if let Some(loaded) = self.reads.loaded(key_id, meta.location) {
            // A scan may have read only the key.
            let Some(record) = loaded.record() else { return Lookup::OnDisk };
            Some(record)
        } else if let Some(staged) = self.log.staged(meta.location) {
            format::read_record(self.log.file(meta.location.file).id, staged)
        } else {
            let Location { file, offset } = meta.location;
            let streamed = self.chunks.record_at(self.log.file(file).id, offset as usize);
            let Some(record) = streamed else { return Lookup::OnDisk };
            Some(record)
        };
        match record {
            // Its image is lost, which a read reports.
            Some(record) if record.header.kind == Kind::Delta => Lookup::OnDisk,
            Some(record) if record.mutation.key == key => Lookup::Found(Record {
                value: record.mutation.value.unwrap_or_default(),
                value_type: record.mutation.value_type,
                version: meta.version,
                expires_at: meta.expires_at,
            }),
            // The index entry belongs to another key with the same key id.
            _ => Lookup::Absent,
        }
    }

    /// Applies a mutation if it is newer than the stored record. `reserve` is set for a repair.
    fn merge(
        &mut self,
        token: Token,
        (mutation, delta): (&Mutation<'_>, Option<&[u8]>),
        now: WallTime,
        reserve: Option<Reserve>,
    ) -> Result<Applied, Error> {
        self.now = now;
        check_size(mutation)?;
        let (key_id, mut meta) = self.locate(token, mutation.key);
        if self.tombstones == Tombstones::Drop
            && meta.is_some_and(|meta| is_expired(meta.expires_at, now))
        {
            self.cache.remove_record(token, mutation.key);
            self.expire(key_id);
            meta = self.index.find(key_id);
        }
        let newest = meta.map_or(self.floor, |meta| meta.version);
        // A corrupt record is accepted again with the same version.
        let is_corrupt =
            || meta.is_some_and(|meta| self.damaged_locations.contains_key(&meta.location));
        if mutation.version < newest || (mutation.version == newest && !is_corrupt()) {
            return Ok(Applied::Superseded);
        }
        if meta.is_none() && !self.may_exceed_limit(mutation, reserve) {
            self.reserve_memory(&[key_id], 0, now)?;
        }
        if meta.is_some() && mutation.value.is_some() {
            self.evictor.record_access(token, now);
        }
        let priority = self.priority_of(token, mutation, meta, reserve);
        let previous = match meta {
            Some(old)
                if self.apply_change((token, key_id), &old, (mutation, delta), priority)? =>
            {
                meta
            }
            _ => self.apply_newer(key_id, mutation, token, now, priority)?,
        };
        if self.memory_bytes_max.is_some_and(|max| self.memory_bytes() > max) {
            self.reclaim_memory(0, now);
        }
        Ok(Applied::Won { replaced: previous.is_some_and(|it| it.is_live(now)) })
    }

    /// Appends a mutation that has passed the version check, and updates the cache and the index.
    /// Returns the key's previous index entry.
    fn apply_newer(
        &mut self,
        key_id: KeyId,
        mutation: &Mutation<'_>,
        token: Token,
        now: WallTime,
        priority: Priority,
    ) -> Result<Option<RecordMeta>, Error> {
        let keep_tombstones = self.tombstones == Tombstones::Keep;
        let is_dead =
            mutation.value.is_none() || (is_expired(mutation.expires_at, now) && !keep_tombstones);
        let expires_at = if keep_tombstones { mutation.expires_at } else { None };
        let tombstone = Mutation { value: None, expires_at, ..*mutation };
        let written = if is_dead { &tombstone } else { mutation };
        let location = self.append(&Append {
            kind: Kind::from_mutation(written),
            origin: None,
            mutation: written,
            token,
            fingerprint: key_id.fingerprint,
            priority,
        })?;
        let meta = RecordMeta {
            location,
            version: mutation.version,
            expires_at: written.expires_at,
            payload_bytes: format::size_u32(payload_bytes(written)),
            is_tombstone: is_dead,
            is_hidden: is_hidden(mutation.key),
        };
        self.cache.before_write(token, mutation.key, self.log.appended());
        // Repairs come in bulk, and would displace the records of clients.
        if is_dead
            || (priority == Priority::Repair
                && self.cache.find_record(token, mutation.key).is_none())
        {
            self.cache.remove_record(token, mutation.key);
        } else {
            self.cache.put_record(token, mutation, now);
        }
        if is_dead && !keep_tombstones {
            self.floor = self.floor.max(mutation.version);
            // A reply that exposes the deletion must wait until the deletion is durable.
            self.transient_tombstones.push_back((self.log.appended(), key_id));
        }
        self.drop_dirty(token, key_id);
        let previous = self.index.put(key_id, &meta);
        if !is_dead
            && previous.is_none_or(|it| it.is_tombstone || it.location.file != location.file)
        {
            self.log.list_key(token, mutation.key, location);
        }
        previous.iter().for_each(|previous| self.mark_dead(previous));
        self.mark_live(&meta);
        Ok(previous)
    }

    /// Returns the position up to which the WAL is durable and will not be rolled back.
    fn stable(&self) -> LogPosition {
        let durable = self.log.durable();
        self.revocable.map_or(durable, |it| it.after.min(durable))
    }

    /// Returns the position that must be stable before a record is exposed, unless it is.
    fn unstable_position(&self, meta: &RecordMeta) -> Option<LogPosition> {
        self.log.pending_position(meta.location).or_else(|| self.revocable_position(meta))
    }

    fn revocable_position(&self, meta: &RecordMeta) -> Option<LogPosition> {
        let is_revocable = self.revocable.is_some_and(|it| meta.version.timestamp >= it.since);
        is_revocable.then(|| self.log.durable())
    }

    /// Removes stable tombstones from the index.
    fn drop_durable_tombstones(&mut self) {
        let durable = self.stable();
        while let Some(&(position, key_id)) = self.transient_tombstones.front()
            && position <= durable
        {
            self.transient_tombstones.pop_front();
            // A key that was deleted again is handled by its later queue entry.
            if let Some(meta) = self.index.find(key_id)
                && meta.is_tombstone
                && self.unstable_position(&meta).is_none()
            {
                self.index.remove(key_id);
                self.shrink_index(key_id);
                self.mark_dead(&meta);
                self.log.file_mut(meta.location.file).tombstone_bytes += meta.record_bytes();
            }
        }
    }

    /// Removes a tombstone from the index. The WAL retains it while it may shadow older records.
    fn unindex_tombstone(&mut self, key_id: KeyId, meta: &RecordMeta) {
        self.index.remove(key_id);
        self.mark_dead(meta);
        let file = self.log.file_mut(meta.location.file);
        file.tombstone_bytes += meta.record_bytes();
        if meta.expires_at.is_some() {
            // An expired record has no origin, so use the segment that holds it.
            file.tombstone_origin = file.tombstone_origin.max(file.id);
        }
    }

    /// Appends a clear. It frees everything, so it may use the last block.
    fn append_clear(&mut self, version: Version) -> Result<Location, Error> {
        self.append(&Append {
            kind: Kind::Clear,
            origin: None,
            mutation: &Mutation::new(b"", None, version),
            token: Token::MIN,
            fingerprint: 0,
            priority: Priority::Flush,
        })
    }

    fn append(&mut self, append: &Append<'_>) -> Result<Location, Error> {
        let bytes = record_bytes(payload_bytes(append.mutation));
        let location = self.with_space(append.priority, |log, priority| {
            log.append(&Append { priority, ..*append })
        })?;
        self.log.count_client_record(bytes);
        Ok(location)
    }

    /// Accounts for a record that the index now points to.
    fn mark_live(&mut self, meta: &RecordMeta) {
        self.add_live_bytes(meta);
        let file = self.log.file_mut(meta.location.file);
        if meta.is_tombstone && meta.expires_at.is_none() {
            // The tombstone is in the index, so it counts as live and not as a WAL-only tombstone.
            file.tombstone_bytes = file.tombstone_bytes.saturating_sub(meta.record_bytes());
        }
    }

    fn add_live_bytes(&mut self, meta: &RecordMeta) {
        self.log.add_live_record(meta.location.file, meta.record_bytes() as usize);
    }

    /// Subtracts a record from the live bytes of its file.
    fn mark_dead(&mut self, meta: &RecordMeta) {
        let bytes = meta.record_bytes();
        let file = self.log.file_mut(meta.location.file);
        assert!(file.live_bytes >= bytes, "live bytes cover the record");
        file.live_bytes -= bytes;
        self.damaged_locations.remove(&meta.location);
    }

    /// Drops the cached records of a token.
    fn uncache(&mut self, token: Token) {
        while let Some(key) = self.cache.key_of_token(token).map(<[u8]>::to_vec) {
            self.cache.remove_record(token, &key);
        }
    }

    /// Reclaims an expired record. Returns false if that needs space in the WAL, and there is none.
    fn expire(&mut self, key_id: KeyId) -> bool {
        let Some(meta) = self.index.find(key_id) else { return true };
        let dirty_key = self.dirty_record(key_id).map(|it| it.key.clone());
        // Within a batch, the record is about to be replaced.
        if let Some(key) = dirty_key.as_ref().filter(|_| !self.log.is_in_batch()) {
            let tombstone = Mutation::new(key, None, meta.version).with_expiry(meta.expires_at);
            let token = self.token_key.token(key);
            if let Err(error) =
                self.apply_newer(key_id, &tombstone, token, self.now, Priority::Deletion)
            {
                if let Error::Busy(ticket) = error {
                    self.reads.cancel_wait(ticket);
                }
                return false;
            }
        }
        self.counters.expired_count += u64::from(!meta.is_hidden);
        let token = self.range.token_at(key_id.position);
        if let Some(token) = token {
            self.uncache(token);
        }
        if !meta.is_hidden
            && let Some(observer) = &self.observer
            && let Some(token) = token
        {
            observer(StoreEvent::Removed {
                token,
                key: None,
                version: meta.version,
                expires_at: meta.expires_at,
                payload_bytes: meta.payload_bytes.into(),
                cause: RemovalCause::Expired,
            });
        }
        match self.tombstones {
            _ if dirty_key.is_some() => {}
            Tombstones::Drop => {
                self.floor = self.floor.max(meta.version);
                if let Some(position) = self.unstable_position(&meta) {
                    self.removal_position = self.removal_position.max(position);
                }
                self.index.remove(key_id);
                self.shrink_index(key_id);
                self.mark_dead(&meta);
                // The record shadows older ones, so compaction will convert it into a tombstone.
                let file = self.log.file_mut(meta.location.file);
                file.tombstone_bytes += TOMBSTONE_BYTES;
                file.tombstone_origin = file.tombstone_origin.max(file.id);
            }
            Tombstones::Keep => {
                let expired = RecordMeta { is_tombstone: true, ..meta };
                self.index.put(key_id, &expired);
                // Compaction frees the space of the value.
                let file = self.log.file_mut(meta.location.file);
                file.expired_bytes += meta.record_bytes().saturating_sub(TOMBSTONE_BYTES);
            }
        }
        true
    }

    fn memory_bytes(&self) -> u64 {
        self.index.memory_bytes()
            + self.evictor.memory_bytes()
            + self.cache.memory_bytes()
            + self.dirty.memory_bytes()
    }

    /// Trims the cache to free memory for the index entries of new keys.
    fn reserve_memory(
        &mut self,
        key_ids: &[KeyId],
        earlier_count: u64,
        now: WallTime,
    ) -> Result<(), Error> {
        let Some(max_bytes) = self.memory_bytes_max else { return Ok(()) };
        let growths = key_ids.iter().map(|key_id| self.index.growth_bytes_max(key_id.position));
        let Some(growth_bytes) = growths.max() else { return Ok(()) };
        let needed_bytes =
            (earlier_count + key_ids.len() as u64) * NEW_KEY_BYTES_MIN + growth_bytes;
        if self.memory_bytes() + needed_bytes <= max_bytes || self.reclaim_memory(needed_bytes, now)
        {
            return Ok(());
        }
        if self.sweep_urgently(now) && self.reclaim_memory(needed_bytes, now) {
            return Ok(());
        }
        self.on_memory_full(needed_bytes, max_bytes)
    }

    /// Frees cleared memory, and trims the cache if memory use plus `added_bytes` exceeds the
    /// limit. The work per call is bounded, and later event loop iterations continue it. Returns
    /// true if memory use is, or will be, within the limit.
    fn reclaim_memory(&mut self, added_bytes: u64, now: WallTime) -> bool {
        self.index.free_retired(PARTITIONS_FREED_PER_STEP);
        let max_bytes = self.memory_bytes_max.unwrap_or(u64::MAX);
        let index_bytes = added_bytes
            + match self.tombstones {
                Tombstones::Keep => self.key_bytes(),
                Tombstones::Drop => self.index.live_bytes() + self.evictor.memory_bytes(),
            };
        let free_bytes = max_bytes.saturating_sub(index_bytes);
        self.images.memory_bytes_max = Some(free_bytes / 8);
        let has_more = self.cache.trim(free_bytes.saturating_sub(self.dirty.memory_bytes()), now);
        self.is_reclaiming_memory = has_more || self.index.is_freeing();
        let is_within = self.memory_bytes() + added_bytes <= max_bytes;
        is_within
            || ((self.is_reclaiming_memory || self.dirty.len() > 0) && index_bytes <= max_bytes)
    }

    fn sample_live(&mut self, now: WallTime) -> Option<(KeyId, RecordMeta)> {
        let is_live = |meta: &RecordMeta| meta.is_live(now) && !meta.is_hidden;
        for _ in 0..SAMPLE_ATTEMPTS_MAX {
            let sample = self.index.sample(self.rng.u64(..), self.rng.u64(..));
            if let Some((key_id, meta)) = sample.filter(|(_, meta)| is_live(meta)) {
                return Some((key_id, meta));
            }
        }
        self.index.find_random(self.rng.u64(..), self.rng.u64(..), RANDOM_SEARCH_BUDGET, is_live)
    }

    /// Dispatches disk completions to the components that submitted the operations.
    fn poll_completions(&mut self) {
        while let Some(completion) = self.log.disk.poll() {
            let (id, result) = (completion.id, completion.result);
            if self.compaction.owns_op(id) {
                self.complete_compaction(&result, completion.buffer);
            } else if self.checkpointer.owns_op(id) {
                self.complete_checkpoint(&result);
            } else if self.scrub.owns_op(id) {
                self.complete_scrub(&result, completion.buffer);
            } else if self.scan_reads.owns_op(id) {
                self.complete_chunk(id, &result, completion.buffer);
            } else if self.chunks.owns_op(id) {
                self.complete_stream_read(id, &result, completion.buffer);
            } else if self.reads.owns_op(id) {
                self.complete_read(id, &result, completion.buffer);
            } else {
                self.log.complete(id, &result, completion.buffer);
            }
        }
    }

    /// Blocks until the WAL is quiescent and no other operation is in flight, or the disk cannot be polled.
    fn quiesce(&mut self) {
        loop {
            self.poll_completions();
            self.log.request_commit();
            self.log.tick(self.log.now());
            let is_reading =
                self.is_reading() || self.compaction.is_reading() || self.scrub.is_reading();
            let is_done = self.log.is_quiescent() && !is_reading && !self.checkpointer.is_busy();
            if is_done || self.log.disk.wait().is_err() {
                return;
            }
        }
    }

    fn is_key_resident(&self, key_id: KeyId, meta: &RecordMeta) -> bool {
        self.resident_key(key_id, meta).is_some()
    }

    /// Returns the record's key if it is in memory.
    fn resident_key(&self, key_id: KeyId, meta: &RecordMeta) -> Option<&[u8]> {
        if let Some(dirty) = self.dirty_record(key_id) {
            return Some(&dirty.key);
        }
        if let Some(loaded) = self.reads.loaded(key_id, meta.location) {
            return loaded.key();
        }
        if let Some(staged) = self.log.staged(meta.location) {
            return format::read_key(staged);
        }
        let token = self.range.token_at(key_id.position)?;
        let is_match = |key: &&[u8]| self.key_id(self.token_key.token(key), key) == key_id;
        let cached = self.cache.key_of_token(token).filter(|key| self.key_id(token, key) == key_id);
        cached.or_else(|| self.scan_reads.key(key_id)).or_else(|| {
            let Location { file, offset } = meta.location;
            self.log.key_list(file)?.candidates(token, offset).find(is_match)
        })
    }
}

fn is_expired(expires_at: Option<WallTime>, now: WallTime) -> bool {
    expires_at.is_some_and(|at| at <= now)
}
