//! The `lsm` backend, for more keys than memory can index. It stores records in the log-structured
//! merge trees of [`fjall`].
//!
//! ```text
//!   get ---> resident --> cache --(neither)--> unknown: load, then get again
//!   apply -> look up the current record as for get -> compare versions -> resident, batch
//!   tick --> send the batch to the writer and reads to the readers; process their completions
//! ```
//!
//! | module | responsibility |
//! |---|---|
//! | `record` | the encoding of keys and values in the trees |
//! | `resident` | records that must stay in memory |
//! | `ledger` | detecting lost batches |
//! | `reclaim` | freeing space on a full disk |
//! | `recovery` | opening and verifying the trees, and continuing after a loss |
//! | `loads` | tickets and the operations that they wait for |
//! | `range_scan` | scans in key order |
//! | `scan` | scans in token order |
//! | `store` | the `Storage` implementation |
//! | `threads` | the writer and reader threads |
//! | `trees` | the fjall database |
//! | `undo` | the records that a rollback needs |
//!
//! No in-memory structure grows with the number of keys, so only the disk knows whether a key
//! exists. Until its record has been read, a lookup of a key that was not used recently returns
//! `Lookup::Unknown`, and a write to it returns [`Error::Busy`]. That read omits a long value, which only
//! a second load fetches, so a caller can reserve the memory first and a write does not need it.
//!
//! # Batches
//!
//! All writes between two event loop iterations form one atomic batch, which also includes the
//! store's [`StoreState`]. After any crash, the counts, floor and heads are therefore consistent
//! with the records.
//!
//! # Blocking on the core
//!
//! A scan first has a reader thread fetch its blocks into the cache, and then reads them from the
//! cache synchronously, so that it also sees the latest writes. `Replicable::scan_versions` and the
//! steps that purge or reclaim records have no ticket. They read synchronously and prefetch the next
//! blocks. All these reads go through the [`scanner`], and are postponed while the disk hangs.

mod admission;
mod ledger;
mod loads;
mod range_scan;
mod reclaim;
mod record;
mod recovery;
mod replication;
mod resident;
mod scan;
mod scanner;
mod store;
mod threads;
mod trees;
mod undo;

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, mpsc};

use fastrand::Rng;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Instant, Mutation, ShardRange, Token, TokenKey, Version, WallTime};

use self::ledger::LOSS_KEY;
use self::loads::Loads;
use self::range_scan::Listings;
use self::record::{RecordMeta, StoreState, StoredRecord, expiry_key, tree_key};
use self::recovery::files::DirectoryWatch;
pub use self::recovery::{LsmReport, check_lsm_shard};
use self::resident::ResidentSet;
use self::scan::ScannedRecord;
use self::scanner::Scanner;
use self::threads::{Completion, Job, Readers, ReplySender, SyncPolicy, WriteKind, Writer};
use self::trees::{DiskUsage, Trees};
use self::undo::{Saving, Undo};
use crate::atomic_file::parent_of;
use crate::backend::{
    Applied, DataLoss, DiskOptions, Durability, Error, HeadKey, Keyspace as _, LogPosition,
    LogStats, Observer, Options, ReadError, Records as _, RemovalCause, Reservations, Stats,
    Storage, StoreEvent, Ticket, Tombstones,
};
use crate::directory::LSM_DIRECTORY;
use crate::disk::Wakeup;
use crate::memory::{MemoryStorage, check_size};
use crate::registry::{Backend, OpenError, Retention};

/// The record cache gets the cache memory divided by this. The rest caches tree blocks.
const RECORD_CACHE_DIVISOR: u64 = 4;
/// Maximum bytes of writes waiting for the tree, unless the memory limit implies less.
const RESIDENT_BYTES_MAX: u64 = 32 << 20;
/// The first load of a key includes a value of up to this length.
const SHORT_VALUE_BYTES_MAX: usize = 64 << 10;
/// Shares of the memory limit, as divisors. The rest is for the overhead of memtables, and for compaction.
const CACHE_DIVISOR: u64 = 4;
const RESIDENT_DIVISOR: u64 = 8;
const BLOCK_CACHE_DIVISOR: u64 = 8;
const MEMTABLE_DIVISOR: u64 = 8;
/// Lower bound on the memtable size that a memory limit may impose.
const MEMTABLE_BYTES_MIN: u64 = 4 << 20;
/// Without a lower limit, the memtables have this size, or that of the record cache if it is larger.
const MEMTABLE_BYTES_USUAL: u64 = 64 << 20;

/// A store that keeps its records in LSM trees on disk.
pub(crate) struct LsmStorage {
    trees: Trees,
    writer: Writer,
    scanner: Scanner,
    readers: Readers,
    replies: ReplySender,
    completions: mpsc::Receiver<Completion>,
    wakeup: Option<Wakeup>,
    directory: PathBuf,
    range: ShardRange,
    token_key: TokenKey,
    tombstones: Tombstones,
    durability: Durability,
    cache_bytes_max: u64,
    block_cache_bytes: u64,
    memory_bytes_max: Option<u64>,
    resident: ResidentSet,
    /// Recently used records that are also in the trees.
    cache: MemoryStorage,
    loads: Loads,
    listings: Listings,
    state: StoreState,
    /// The heads found at startup, until they are taken; `None` if they could not be read.
    recovered_heads: Option<Vec<(HeadKey, Vec<u8>)>>,
    /// While records with versions up to `cleared` remain in the trees, the token at which their
    /// removal resumes.
    clear_cursor: Option<Token>,
    /// The version at which the trees were emptied. A read started before that may still complete.
    wiped: Version,
    /// Position of the latest clear, on which the absence of any key may depend.
    clear_position: LogPosition,
    pending: PendingBatch,
    /// Set while an atomic batch is applied in steps: the released tickets, which keep its keys loaded.
    open_batch: Option<Vec<Ticket>>,
    undo: Undo,
    reservations: Reservations,
    appended: LogPosition,
    written: LogPosition,
    durable: LogPosition,
    /// True while the writer thread is processing a job.
    is_writing: bool,
    /// The time of the first tick that saw that job.
    writing_since: Option<Instant>,
    /// True if the next job must make all writes durable, regardless of `durability`.
    must_sync: bool,
    /// The disk space at the last check.
    usage: DiskUsage,
    has_failed: bool,
    /// True if batches have been lost, until that is accepted.
    has_loss: bool,
    /// The key in `expiries` at which the expiry sweep resumes.
    expiry_cursor: Vec<u8>,
    /// The earliest expiry key in the batch that is being written.
    in_flight_expiry_min: Option<Vec<u8>>,
    /// Random samples whose blocks are being read or have just been read.
    pending_samples: VecDeque<Sample>,
    /// The most recently sampled record.
    last_sample: Option<ScannedRecord>,
    rng: Rng,
    now: WallTime,
    /// The statistics that count events since the last reset. Sizes are computed on demand.
    counters: Stats,
    /// Counts of reads, records, commits and syncs.
    log_counters: LogStats,
    /// True once the disk has failed a read.
    has_bad_block: bool,
    /// A `Cell` because scans, which borrow the store immutably, count damage.
    damaged_count: Cell<u64>,
    observer: Option<Observer>,
}

/// A random sample that is waiting for its blocks to be read.
#[derive(Clone, Copy, Debug)]
struct Sample {
    from: Token,
    /// Records examined so far without finding a live one.
    examined: u64,
}

/// Writes for the next batch.
struct PendingBatch {
    batch: Box<fjall::OwnedWriteBatch>,
    /// A job that must run before the batch.
    clear_job: Option<Job>,
    /// What the writer must save before the batch.
    savings: Vec<Saving>,
    /// Kept apart from `batch`, which a clear discards.
    heads: BTreeMap<HeadKey, Option<fjall::Slice>>,
    write_count: u64,
    bytes: u64,
    /// The earliest expiry key among these writes.
    expiry_min: Option<Vec<u8>>,
}

/// Returns the backend's registry entry.
pub(crate) fn backend() -> Backend {
    let readers: Arc<Mutex<Option<Readers>>> = Arc::default();
    Backend::new(Retention::Disk, move |options| {
        let failed = OpenError::Backend;
        let mut readers = readers.lock().unwrap_or_else(PoisonError::into_inner);
        let readers = match &*readers {
            Some(readers) => readers.clone(),
            None => readers.insert(Readers::start().map_err(|it| failed(it.into()))?).clone(),
        };
        let Some(disk) = &options.disk else {
            return Err(failed("the `lsm` backend requires a data directory".into()));
        };
        let store = LsmStorage::open(options, disk, readers).map_err(|error| match error {
            fjall::Error::Io(error) if error.get_ref().is_some_and(|it| it.is::<DataLoss>()) => {
                failed(error.into())
            }
            error => failed(format!("{}: {error}", disk.directory.display()).into()),
        })?;
        Ok(Box::new(store) as Box<dyn Storage>)
    })
}

/// Returns the size of the block cache, which is fixed when the trees are opened.
fn block_cache_bytes(options: &Options, disk: &DiskOptions) -> u64 {
    let allowed_bytes = options.memory_bytes_max.unwrap_or(u64::MAX) / BLOCK_CACHE_DIVISOR;
    let cache_bytes = disk.cache_bytes_max - disk.cache_bytes_max / RECORD_CACHE_DIVISOR;
    cache_bytes.min(allowed_bytes)
}

impl LsmStorage {
    fn open(options: &Options, disk: &DiskOptions, readers: Readers) -> fjall::Result<Self> {
        let (trees, ledger, state) =
            recovery::recover(options, disk, block_cache_bytes(options, disk))?;
        let record_cache_bytes = disk.cache_bytes_max / RECORD_CACHE_DIVISOR;
        let (completion, receiver) = mpsc::channel();
        // Without a wakeup channel, the core polls for completions in its next iteration.
        let (wakeup, wakeup_sender) = Wakeup::new(&disk.io).ok().unzip();
        let replies = ReplySender { completion, wakeup_sender };
        let mut store = Self {
            has_loss: trees.state.contains_key(LOSS_KEY)?,
            writer: Writer::start(trees.clone(), ledger, replies.clone())?,
            scanner: Scanner::start(trees.clone())?,
            pending: PendingBatch::new(&trees),
            undo: Undo::open(&trees, &options.token_key)?,
            usage: trees.usage(),
            trees,
            readers,
            replies,
            completions: receiver,
            wakeup,
            directory: disk.directory.join(LSM_DIRECTORY),
            range: options.range,
            token_key: options.token_key.clone(),
            tombstones: options.tombstones,
            durability: disk.durability,
            cache_bytes_max: record_cache_bytes,
            block_cache_bytes: block_cache_bytes(options, disk),
            memory_bytes_max: None,
            resident: ResidentSet::default(),
            cache: MemoryStorage::new_cache(options, record_cache_bytes),
            loads: Loads::default(),
            listings: Listings::default(),
            state: StoreState { is_clearing: false, ..state },
            recovered_heads: None,
            open_batch: None,
            reservations: Reservations::default(),
            wiped: Version::ZERO,
            clear_cursor: state.is_sweeping.then_some(options.range.first()),
            clear_position: LogPosition::default(),
            appended: LogPosition::default(),
            written: LogPosition::default(),
            durable: LogPosition::default(),
            is_writing: false,
            writing_since: None,
            must_sync: false,
            has_failed: false,
            expiry_cursor: Vec::new(),
            in_flight_expiry_min: None,
            pending_samples: VecDeque::new(),
            last_sample: None,
            now: WallTime::EPOCH,
            rng: Rng::with_seed(options.seed),
            counters: Stats::default(),
            log_counters: LogStats::default(),
            has_bad_block: false,
            damaged_count: Cell::new(0),
            observer: None,
        };
        store.recovered_heads =
            store.trees.read_heads().map_err(|it| store.report_damage(&it)).ok();
        store.set_memory_limit(options.memory_bytes_max, options.eviction);
        Ok(store)
    }

    /// Returns the metadata of a key's record from memory: `None` if only the trees know, and
    /// `Some(None)` if the key has no record.
    fn known_meta(&self, token: Token, key: &[u8]) -> Option<Option<RecordMeta>> {
        if let Some(entry) = self.resident.find(token, key) {
            return Some(entry.stored.as_ref().map(|stored| stored.meta(key.len())));
        }
        let record = self.cache.find_record(token, key)?;
        Some(Some(RecordMeta::from_mutation(&record.mutation(key))))
    }

    /// Replaces or removes a key's record, both in memory and in the next batch.
    fn replace(
        &mut self,
        token: Token,
        key: &[u8],
        old: Option<RecordMeta>,
        new: Option<&Mutation<'_>>,
    ) {
        let tree_key = tree_key(&self.token_key, token, key);
        let meta = new.map(RecordMeta::from_mutation);
        let is_long = meta.is_some_and(|meta| meta.is_separated());
        let writes_value =
            new.is_some_and(|it| is_long && self.must_write_value(token, &tree_key, it.version));
        let Trees { records, values, expiries, names, .. } = &self.trees;
        let batch = &mut self.pending.batch;
        let name = meta.and_then(|meta| meta.name_entry());
        // The trees do not accept an empty key, so a range scan looks it up separately.
        if !key.is_empty() && !is_hidden(key) && name != old.and_then(|old| old.name_entry()) {
            let name_key = record::name_key(&self.token_key, key);
            match name {
                Some(at) => batch.insert(names, &*name_key, record::encode_name_value(key, at)),
                None => batch.remove(names, &*name_key),
            }
        }
        if let Some(old) = old {
            self.state.totals.subtract(key, &old);
            if old.is_separated() && !is_long && self.undo.kept_len(&tree_key).is_none() {
                batch.remove(values, &tree_key[..]);
            }
            if let Some(at) = old.value_expiry() {
                batch.remove(expiries, expiry_key(at, &tree_key));
            }
        }
        let stored = new.map(StoredRecord::new);
        match (&stored, new) {
            (Some(stored), Some(mutation)) => {
                self.state.totals.add(key, &RecordMeta::from_mutation(mutation));
                self.pending.bytes += stored.bytes() as u64;
                if let Some(value) = stored.value.as_ref().filter(|_| writes_value) {
                    batch.insert(values, &tree_key[..], value.clone());
                }
                if let Some(at) = meta.and_then(|meta| meta.value_expiry()) {
                    let stub = StoredRecord::stub(mutation).record;
                    let key = expiry_key(at, &tree_key);
                    if self.pending.expiry_min.as_ref().is_none_or(|first| key < *first) {
                        self.pending.expiry_min = Some(key.clone());
                    }
                    batch.insert(expiries, key, stub);
                }
                batch.insert(records, tree_key, stored.record.clone());
            }
            _ => batch.remove(records, tree_key),
        }
        let position = self.append();
        self.cache.before_write(token, key, position);
        self.cache.remove_record(token, key);
        self.resident.write(token, key, stored, position);
    }

    /// Counts a write in the next batch and returns its position.
    fn append(&mut self) -> LogPosition {
        if self.pending.is_empty() {
            self.appended.0 += 1;
        }
        self.pending.write_count += 1;
        self.appended
    }

    /// Reclaims an expired record.
    fn expire(&mut self, token: Token, key: &[u8], meta: RecordMeta) {
        self.counters.expired_count += u64::from(!is_hidden(key));
        let RecordMeta { version, expires_at, .. } = meta;
        let is_cleared = version <= self.state.cleared;
        if !is_cleared
            && !is_hidden(key)
            && let Some(observer) = &self.observer
        {
            let (key, cause) = (Some(key), RemovalCause::Expired);
            let payload_bytes = meta.payload_bytes();
            observer(StoreEvent::Removed { token, key, version, expires_at, payload_bytes, cause });
        }
        // A cleared record needs no tombstone, because the floor covers it.
        if self.tombstones == Tombstones::Keep && !is_cleared {
            let tombstone = Mutation::new(key, None, version).with_expiry(expires_at);
            self.replace(token, key, Some(meta), Some(&tombstone));
        } else {
            self.state.floor = self.state.floor.max(version);
            self.replace(token, key, Some(meta), None);
        }
    }

    /// Applies a mutation to a key whose current record is known. Returns true if it replaced a
    /// live value.
    fn merge(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
        old: Option<RecordMeta>,
    ) -> bool {
        let keeps_tombstones = self.tombstones == Tombstones::Keep;
        let is_dead = mutation.expires_at.is_some_and(|at| at <= now) && !keeps_tombstones;
        self.state.version_max = self.state.version_max.max(mutation.version);
        self.log_counters.record_count += 1;
        self.save_replaced(token, mutation);
        if mutation.value.is_some() && !is_dead {
            self.replace(token, mutation.key, old, Some(mutation));
        } else if keeps_tombstones {
            self.replace(token, mutation.key, old, Some(&Mutation { value: None, ..*mutation }));
        } else {
            self.state.floor = self.state.floor.max(mutation.version);
            self.replace(token, mutation.key, old, None);
        }
        old.is_some_and(|old| old.is_live(now))
    }

    fn apply_admitted(&mut self, mutations: &[(Token, Mutation<'_>)], now: WallTime) {
        for (token, mutation) in mutations {
            // The cache may have dropped the record since an earlier step.
            if self.known_meta(*token, mutation.key).is_none() {
                let Ok(ticket) = self.load_blocking(*token, mutation.key) else {
                    // No part of the batch may become durable.
                    self.has_failed = true;
                    return;
                };
                self.open_batch.as_mut().expect("the key was loaded").push(ticket);
            }
            let meta = self.known_meta(*token, mutation.key).expect("the key is loaded");
            let is_newer = meta.is_none_or(|meta| meta.version < mutation.version);
            assert!(is_newer, "the write is newer than the record");
            self.merge(*token, mutation, now, meta);
        }
    }

    /// Applies a mutation if it is newer than the stored record. Writing a value requires
    /// `free_bytes_min` bytes of free disk space.
    fn check_and_merge(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
        free_bytes_min: u64,
    ) -> Result<Applied, Error> {
        self.now = now;
        check_size(mutation)?;
        let Some(mut meta) = self.known_meta(token, mutation.key) else {
            return Err(Error::Busy(self.load(token, mutation.key)));
        };
        let newest = meta.map_or(self.state.floor, |meta| meta.version);
        if mutation.version <= newest {
            return Ok(Applied::Superseded);
        }
        self.check_batch(&[(token, *mutation)], free_bytes_min)?;
        if let Some(expired) = meta.filter(|it| it.is_value() && it.is_expired(now))
            && self.tombstones == Tombstones::Drop
        {
            self.expire(token, mutation.key, expired);
            meta = None;
        }
        Ok(Applied::Won { replaced: self.merge(token, mutation, now, meta) })
    }

    /// Sends the pending batch, or a requested sync, to the writer thread unless it is busy.
    fn send_batch(&mut self) {
        if self.is_writing || self.has_failed || self.open_batch.is_some() {
            return;
        }
        if self.pending.is_empty() {
            if self.must_sync {
                self.must_sync = false;
                self.is_writing = true;
                self.writer.send(Job::Sync);
            }
            return;
        }
        let mut pending = std::mem::replace(&mut self.pending, PendingBatch::new(&self.trees));
        for (HeadKey { part, slot }, head) in pending.heads {
            let fields = [slot.number(), part].map(u16::to_be_bytes);
            let key = fields[..=usize::from(part > 0)].as_flattened();
            pending.bytes += head.as_ref().map_or(0, |head| head.len() as u64);
            match head {
                Some(head) => pending.batch.insert(&self.trees.heads, key, head),
                None => pending.batch.remove(&self.trees.heads, key),
            }
        }
        pending.batch.insert(&self.trees.state, record::STATE_KEY, self.state.encode());
        self.log_counters.commit_count += 1;
        self.log_counters.written_bytes += pending.bytes;
        self.in_flight_expiry_min = pending.expiry_min;
        let sync = match self.durability {
            _ if self.must_sync => SyncPolicy::Now,
            Durability::Commit => SyncPolicy::Now,
            Durability::Interval(time) => SyncPolicy::Within(time),
            Durability::None => SyncPolicy::Deferred,
        };
        self.must_sync = false;
        self.is_writing = true;
        if let Some(job) = pending.clear_job {
            self.writer.send(job);
        }
        let share = self.memory_bytes_max.unwrap_or(u64::MAX) / MEMTABLE_DIVISOR;
        let usual_bytes = self.cache_bytes_max.max(MEMTABLE_BYTES_USUAL);
        let memtable_bytes_max = share.min(usual_bytes).max(MEMTABLE_BYTES_MIN);
        let through = self.appended;
        let (batch, savings) = (pending.batch, pending.savings);
        self.writer.send(Job::Write { batch, savings, through, sync, memtable_bytes_max });
    }

    /// Blocks until all writes are durable, except for an open batch.
    fn finish_writes(&mut self) {
        let may_write = self.open_batch.is_none();
        while !self.has_failed && (self.is_writing || (may_write && self.durable < self.appended)) {
            self.must_sync = true;
            self.send_batch();
            match self.completions.recv() {
                Ok(completion) => self.on_completion(completion),
                Err(_) => self.has_failed = true,
            }
        }
    }

    fn poll_completions(&mut self) {
        while let Ok(completion) = self.completions.try_recv() {
            self.on_completion(completion);
        }
    }

    fn on_completion(&mut self, completion: Completion) {
        self.loads.count_reply(&completion);
        match completion {
            Completion::Written { through, kind, usage, nanos } => {
                self.usage = usage;
                if kind != WriteKind::TimedSync {
                    self.is_writing = false;
                }
                if kind != WriteKind::BufferedJob {
                    self.durable = self.durable.max(through);
                    self.log_counters.sync_count += 1;
                    self.log_counters.sync_nanos_last = nanos;
                    self.log_counters.sync_nanos_max = self.log_counters.sync_nanos_max.max(nanos);
                }
                self.on_written(through);
            }
            Completion::Measured(usage) => self.usage = usage,
            Completion::Read { token, key, result } => self.on_read(token, &key, result),
            Completion::Cached { ticket, result } => {
                let result = result.map_err(|error| self.report_read_error(&error));
                if let Some(ticket) = ticket {
                    self.loads.on_cached(ticket, result);
                }
            }
            Completion::Listed { ticket, result } => {
                let result = result.map_err(|error| self.report_read_error(&error));
                let result = result.map(|listing| self.listings.complete(ticket, listing));
                self.loads.on_listed(ticket, result);
            }
            Completion::Failed(error) => {
                tracing::error!(
                    directory = %self.directory.display(), %error,
                    "an LSM write failed; the shard is now read-only"
                );
                if !matches!(&error, fjall::Error::Io(it) if it.kind() == DirectoryWatch::REPLACED)
                {
                    self.mark_suspect();
                }
                self.has_failed = true;
                self.is_writing = false;
                self.loads.wake_space_waiters();
                self.send_listings();
            }
        }
    }

    /// Records that the trees have all writes up to `through`, and wakes their waiters.
    fn on_written(&mut self, through: LogPosition) {
        self.written = through;
        if !self.is_writing
            && let Some(expiry) = self.in_flight_expiry_min.take()
        {
            // The tree now has this entry, so the expiry sweep must not skip it.
            self.expiry_cursor = expiry.min(std::mem::take(&mut self.expiry_cursor));
        }
        let (loads, cache, now) = (&self.loads, &mut self.cache, self.now);
        self.resident.on_flushed(
            through,
            |token, key| loads.is_being_read(token, key),
            |token, entry| cache_entry(cache, token, &entry, now),
        );
        self.loads.wake_space_waiters();
        self.send_listings();
    }

    /// Counts and logs a failed read, and returns the error for the reader.
    fn report_read_error(&mut self, error: &fjall::Error) -> ReadError {
        self.log_counters.read_error_count += 1;
        // fjall does not name the file, so all damage counts as one.
        match error {
            fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => {
                self.has_bad_block |= error.raw_os_error() == Some(libc::EIO);
            }
            fjall::Error::Storage(_) if self.log_counters.damaged_file_count == 0 => {
                self.log_counters.damaged_file_count = 1;
                self.mark_suspect();
            }
            _ => {}
        }
        tracing::error!(directory = %self.directory.display(), %error, "cannot read a record");
        ReadError::Disk { file: LSM_DIRECTORY.to_owned(), offset: 0, reason: error.to_string() }
    }

    /// Has the next start verify all blocks.
    fn mark_suspect(&self) {
        recovery::damage::mark_suspect(parent_of(&self.directory));
    }

    fn memory_bytes(&self) -> u64 {
        self.resident.bytes() + self.cache.memory_bytes()
    }
}

/// Caches a record that is no longer resident.
fn cache_entry(cache: &mut MemoryStorage, token: Token, entry: &resident::Entry, now: WallTime) {
    if let Some(mutation) = entry.mutation().filter(|mutation| mutation.value.is_some()) {
        cache.put_record(token, &mutation, now);
    }
}

impl PendingBatch {
    fn new(trees: &Trees) -> Self {
        let batch = Box::new(trees.database.batch());
        Self {
            batch,
            clear_job: None,
            savings: Vec::new(),
            heads: BTreeMap::new(),
            write_count: 0,
            bytes: 0,
            expiry_min: None,
        }
    }

    const fn is_empty(&self) -> bool {
        self.write_count == 0
    }
}

impl Drop for LsmStorage {
    /// Stops the threads that use the trees, so that the directory can be reopened.
    fn drop(&mut self) {
        self.writer.join();
        while self.loads.is_reading()
            && let Ok(completion) = self.completions.recv()
        {
            self.loads.count_reply(&completion);
        }
    }
}
