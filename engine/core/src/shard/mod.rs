//! A shard: a range of tokens, its store, and the clock that assigns versions to its writes.
//!
//! A shard belongs to one core and is accessed only there. `Handle::run_on` lends it to a closure
//! on that core. Every client command and API call ends up in the methods of this module.
//!
//! # Values on disk
//!
//! If a value must first be read from disk, or the write-ahead log has no space for a write, a call
//! fails with [`Error::Busy`] without changing anything, and the shard records what the call needs.
//! The core retries the command once that is available. A closure cannot be retried, so for a
//! closure the shard reads synchronously and blocks the core.
//!
//! # Durability
//!
//! A call records the log position that must be durable before its reply may be sent. That position
//! covers its own write and any write whose value it has read. The core holds the reply until then.

mod admission;
pub(crate) mod attempt;
pub(crate) mod batch;
pub(crate) mod collections;
mod databases;
mod dependencies;
mod disk_watch;
pub(crate) mod dry_run;
mod durability;
pub(crate) mod eviction;
mod hashes;
mod key;
mod markers;
mod memory_pressure;
mod once;
pub(crate) mod orphans;
pub mod overlay;

mod records;
pub(crate) mod replica;
pub mod sequencer;
mod sharing;
mod snapshots;

pub mod indexes;
pub(crate) mod owners;
mod shards;
mod store;
pub(crate) mod task;
pub(crate) mod task_reads;
mod update;
mod views;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use gridkv_cluster::{
    HybridClock, NodeId, ShardRange, Timestamp, Token, TokenKey, ValueType, Version, WallTime,
};
use gridkv_storage::replica::ReplicaStore;
use gridkv_storage::{Durability, Eviction, LogPosition, Record, Stats, Storage, Ticket};
use rkyv::util::AlignedVec;
use smallvec::SmallVec;

pub(crate) use self::admission::Role;
use self::dependencies::Dependencies;
pub use self::disk_watch::HANG_THRESHOLD;
pub use self::eviction::KEYSPACES_KEY;
pub use self::hashes::{FieldMap, ShardHash};
use self::indexes::Views;
pub use self::key::Key;
pub use self::once::RequestId;
use self::owners::Owners;
pub use self::shards::{Layout, RolledLogs, Shards, roll_logs};
pub use self::sharing::SAMPLE_INTERVAL;
pub use self::update::{Current, Update};
use crate::account::WorkBudget;
use crate::error::{Error, Result};
use crate::pubsub::changed::ChangedKeys;
use crate::reply_to::ReplicaReplyTo;
pub(crate) use crate::resp::header::parse_integer;

/// Values up to this size in bytes count as small: a command may have many of them pending without
/// special handling.
pub const SMALL_VALUE_BYTES: usize = 64 << 10;

/// The maximum time by which a timestamp of another node may be ahead of this node's clock.
const DRIFT_MAX: Duration = Duration::from_millis(500);

/// When a value expires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Expiry {
    /// The value never expires.
    #[default]
    Never,
    /// The value keeps the expiry of the value that it replaces.
    Keep,
    /// The value expires this long after the write, in whole milliseconds.
    After(Duration),
    /// The value expires at this time.
    At(WallTime),
}

impl Expiry {
    /// Returns the expiry time of a value that is written at `now`, given that of the old value.
    #[inline]
    pub(crate) fn resolve(self, now: WallTime, previous: Option<WallTime>) -> Option<WallTime> {
        match self {
            Self::Never => None,
            Self::Keep => previous,
            Self::After(duration) => Some(now + duration),
            Self::At(time) => Some(time),
        }
    }
}

/// The condition under which a value is written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Condition {
    /// The value is written unconditionally.
    #[default]
    Always,
    /// The key has no value.
    Absent,
    /// The key has a value.
    Present,
    /// The key has this value.
    Equals(Vec<u8>),
    /// The key's value has this version ([`Versioned::version`]). Use this for compare-and-set.
    Version(Version),
}

impl Condition {
    fn is_met_by(&self, current: Option<Record<'_>>) -> Result<bool> {
        Ok(match self {
            Self::Always => true,
            Self::Absent => current.is_none(),
            Self::Present => current.is_some(),
            Self::Equals(value) => {
                records::require_string(current)?.is_some_and(|record| record.value == value)
            }
            Self::Version(version) => current.is_some_and(|record| record.version == *version),
        })
    }
}

/// Options for one write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SetOptions {
    /// When the value expires.
    pub expiry: Expiry,
    /// The condition for the write.
    pub condition: Condition,
    /// The durability of this write, or `None` for the node's `durability` setting. Has no effect
    /// in a store without a write-ahead log.
    pub durability: Option<Durability>,
}

impl SetOptions {
    /// Sets the expiry. By default the value never expires.
    #[must_use]
    pub fn with_expiry(self, expiry: Expiry) -> Self {
        Self { expiry, ..self }
    }

    /// Sets the condition for the write. By default the write is unconditional.
    #[must_use]
    pub fn with_condition(self, condition: Condition) -> Self {
        Self { condition, ..self }
    }

    /// Sets the durability of this write.
    #[must_use]
    pub fn with_durability(self, durability: Durability) -> Self {
        Self { durability: Some(durability), ..self }
    }
}

/// The outcome of a conditional write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetOutcome {
    /// The value was written with this version.
    Written(Version),
    /// The condition did not hold, and the key is unchanged.
    ConditionFailed,
}

impl SetOutcome {
    /// Sets the version if the value was written.
    pub fn stamp(&mut self, version: Version) {
        if let Self::Written(written) = self {
            *written = version;
        }
    }
}

/// A value with its version, for a compare-and-set.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Versioned {
    /// The value.
    pub value: Vec<u8>,
    /// The version of the write that produced the value.
    pub version: Version,
    /// When the value expires.
    pub expires_at: Option<WallTime>,
    /// The type of the value. For drivers, which also transfer hashes.
    #[doc(hidden)]
    pub value_type: ValueType,
}

impl Versioned {
    /// Creates a string value with its version and expiry.
    #[must_use]
    pub const fn new(value: Vec<u8>, version: Version, expires_at: Option<WallTime>) -> Self {
        Self { value, version, expires_at, value_type: ValueType::String }
    }
}

impl From<Record<'_>> for Versioned {
    fn from(Record { value, value_type, version, expires_at }: Record<'_>) -> Self {
        Self { value: value.to_vec(), version, expires_at, value_type }
    }
}

/// A buffer that receives the writes of commands instead of the store.
enum Overlay {
    /// Captures the effect of one command.
    DryRun(dry_run::DryRun),
    /// Buffers the writes of a transaction.
    WriteSet(overlay::WriteSet),
}

/// A range of tokens and its store. Not `Send`: it stays on its core.
pub struct Shard {
    /// The hash key for computing tokens.
    token_key: TokenKey,
    /// The index of the shard in the node.
    index: u16,
    range: ShardRange,
    shard_count: u16,
    /// The shard's store, with its state as a replica.
    replica: ReplicaStore<ReplicaReplyTo>,
    /// Shared with the store, which notifies the views of its changes.
    views: Option<Rc<RefCell<Views>>>,
    /// Present if other threads read the store.
    sharing: Option<Box<sharing::Sharing>>,
    reporting: gridkv_storage::Reporting,
    clock: HybridClock,
    now: WallTime,
    value_bytes_max: usize,
    /// The store's memory limit in bytes and its eviction policy, if it has a limit.
    memory_limit: Option<(u64, Eviction)>,
    pub(crate) evictions: eviction::Evictions,
    /// The length of the longest value ever written to the node, unless all were small.
    longest_value: Arc<AtomicUsize>,
    changed_keys: Rc<ChangedKeys>,
    rng: fastrand::Rng,
    /// Counts the bytes of values that calls read and write.
    budget: WorkBudget,
    scratch: Vec<u8>,
    collection_buffers: Option<Box<collections::Buffers>>,
    pub(crate) owners: Rc<Owners>,
    database_use: Rc<databases::DatabaseUse>,
    pub(crate) steps: task::Steps,
    markers: markers::Markers,
    /// Set for the private shard of a task, which has no records of its own.
    task: Option<Box<task::TaskState>>,
    /// The cut of the cluster's latest flush.
    flushed_at: Timestamp,
    /// An aligned copy of the last value that was requested aligned but is stored unaligned.
    aligned: AlignedVec,
    /// True if the store has a write-ahead log and may keep values on disk. Otherwise the
    /// log-related fields below are unused.
    has_log: bool,
    /// True if the shard's changes can be followed.
    has_change_log: bool,
    /// The node's current durability setting.
    durability: Durability,
    /// The setting with which the store was opened.
    store_durability: Durability,
    /// The setting for the current write.
    write_durability: Durability,
    /// The store's log state as of its last report, cached here because every read checks it.
    appended: LogPosition,
    durable: LogPosition,
    is_failed: bool,
    disk_wait: Duration,
    /// True if the disk has no space for the appended records. No reply waits for them in that
    /// case.
    is_log_full: bool,
    /// The dependencies that the current call must wait for before it is retried.
    missing: Dependencies,
    /// The log position that must be durable before the reply to the current call may be sent.
    hold: Option<LogPosition>,
    /// If set, receives the writes of the current command instead of the store.
    overlay: Option<Overlay>,
    /// Empty, with the memory of an earlier transaction.
    spare_writes: overlay::WriteSet,
    /// Tracks the commands that run for a slot leader.
    pub(crate) batch: batch::BatchAccess,
    /// The role of the running command.
    pub(crate) role: Role,
    /// The hash tag that all keys of the current call must have.
    hash_tag: Option<SmallVec<[u8; 32]>>,
    /// True if values on disk are read synchronously. `pinned` pins the values read that way.
    is_blocking: bool,
    pinned: Vec<Ticket>,
}

/// The settings that all shards of a node share.
#[derive(Clone, Debug)]
pub struct ShardOptions {
    /// The hash key for computing tokens.
    pub token_key: TokenKey,
    /// The default durability of writes.
    pub durability: Durability,
    /// Maximum value length, in bytes.
    pub value_bytes_max: usize,
    /// The length of the longest value ever written to any shard, and at least
    /// [`SMALL_VALUE_BYTES`].
    pub longest_value: Arc<AtomicUsize>,
    /// The core's collector of invalidations for client-side caches.
    pub changed_keys: Rc<ChangedKeys>,
    /// Orders the node's transactions over several logs.
    pub sequencer: Arc<sequencer::Sequencer>,
}

impl std::fmt::Debug for Shard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shard").field("index", &self.index).finish_non_exhaustive()
    }
}

impl ShardOptions {
    /// Creates the options of a shard that shares no state with other shards.
    pub(crate) fn new(token_key: TokenKey, value_bytes_max: usize) -> Self {
        Self {
            token_key,
            durability: Durability::Commit,
            value_bytes_max,
            longest_value: Arc::default(),
            changed_keys: Rc::default(),
            sequencer: Arc::default(),
        }
    }
}

impl Shard {
    pub(crate) fn new(
        index: u16,
        shard_count: u16,
        storage: Box<dyn Storage>,
        options: ShardOptions,
        budget: WorkBudget,
    ) -> Self {
        let ShardOptions {
            token_key,
            durability,
            value_bytes_max,
            longest_value,
            changed_keys,
            sequencer,
        } = options;
        // If the clock went back while the node was down, new writes must still win.
        let resume_after = storage.version_max().timestamp;
        let mut shard = Self {
            index,
            range: ShardRange::new(index, shard_count),
            shard_count,
            rng: fastrand::Rng::with_seed(token_key.token(&index.to_le_bytes()).0),
            token_key,
            changed_keys,
            clock: HybridClock::new(NodeId(0), resume_after, DRIFT_MAX),
            now: WallTime::EPOCH,
            value_bytes_max,
            memory_limit: None,
            role: Role::Producer,
            evictions: eviction::Evictions::default(),
            longest_value,
            budget,
            scratch: Vec::new(),
            collection_buffers: None,
            owners: Rc::default(),
            database_use: Rc::new(databases::DatabaseUse::new(storage.stats().key_count)),

            flushed_at: Timestamp::ZERO,
            aligned: AlignedVec::new(),
            steps: task::Steps::default(),
            markers: markers::Markers::new(sequencer),
            task: None,
            has_log: storage.log_stats().is_some(),
            has_change_log: false,
            durability,
            store_durability: durability,
            write_durability: durability,
            appended: storage.appended(),
            durable: storage.durable(),
            is_failed: storage.has_failed(),
            is_log_full: false,
            disk_wait: Duration::ZERO,
            missing: Dependencies::default(),
            hold: None,
            overlay: None,
            spare_writes: overlay::WriteSet::default(),
            batch: batch::BatchAccess::default(),
            hash_tag: None,
            views: None,
            sharing: None,
            reporting: gridkv_storage::Reporting::Nothing,
            is_blocking: false,
            pinned: Vec::new(),
            replica: ReplicaStore::new(storage, durability),
        };
        shard.reporting = shard.observe(|_| {});
        shard
    }

    /// Returns the range of tokens that the shard owns.
    #[must_use]
    pub fn range(&self) -> ShardRange {
        self.range
    }

    /// Returns true if the shard owns `key`.
    #[must_use]
    pub fn owns(&self, key: &[u8]) -> bool {
        self.range.contains(self.token_key.token(key))
    }

    /// Returns the time against which expiry is evaluated: the wall clock at the core's last event
    /// loop iteration or the last [`Shard::refresh_time`].
    #[must_use]
    pub fn now(&self) -> WallTime {
        self.now
    }

    /// Rereads the wall clock. A closure that uses a shard for milliseconds should call this so
    /// that values expire on time.
    pub fn refresh_time(&mut self) {
        self.now = self.budget.clock().wall();
    }

    /// Returns the value of `key`, borrowed from the store.
    ///
    /// # Errors
    ///
    /// [`Error::WrongShard`], [`Error::WrongType`], [`Error::Read`].
    #[inline]
    pub fn get(&mut self, key: &[u8]) -> Result<Option<&[u8]>> {
        let key = self.checked_key(key)?;
        Ok(self.read(key)?.map(|record| record.value))
    }

    /// Calls `visit` with the index and value of each of `keys`, in order. This is faster than
    /// separate calls of [`Shard::get`], because index buckets and records are prefetched into the
    /// CPU cache. It works best with 8 to 32 keys. A hash is reported as absent.
    ///
    /// # Errors
    ///
    /// [`Error::WrongShard`] before the first call of `visit`, or [`Error::Read`] for the first
    /// value that cannot be read.
    pub fn get_many(
        &mut self,
        keys: &[&[u8]],
        mut visit: impl FnMut(usize, Option<&[u8]>),
    ) -> Result<()> {
        const BATCH: usize = 32;
        keys.iter().try_for_each(|key| self.check_tag(key))?;
        // The first batch is checked below, using the tokens that it needs anyway.
        if keys.iter().skip(BATCH).any(|key| !self.owns(key)) {
            return Err(Error::WrongShard);
        }
        if self.task.is_some() {
            self.read_ahead_keys(keys.iter().map(|key| (*key, task_reads::Usage::Access)))?;
        }
        let mut must_wait = false;
        for (batch, keys) in keys.chunks(BATCH).enumerate() {
            let mut tokens = [Token::MIN; BATCH];
            for (token, key) in tokens.iter_mut().zip(keys) {
                *token = self.token_key.token(key);
                if !self.range.contains(*token) {
                    return Err(Error::WrongShard);
                }
            }
            self.replica.store_mut().prefetch(&tokens[..keys.len()]);
            for (index, (token, bytes)) in tokens.iter().zip(keys).enumerate() {
                match self.read_if_string(Key { bytes, token: *token }) {
                    Ok(found) => visit(batch * BATCH + index, found.map(|record| record.value)),
                    // Continue, so that all missing values are read concurrently.
                    Err(Error::Busy) => must_wait = true,
                    Err(error) => return Err(error),
                }
            }
        }
        if must_wait { Err(Error::Busy) } else { Ok(()) }
    }

    /// Returns the value of `key` with its version.
    ///
    /// # Errors
    ///
    /// As [`Shard::get`].
    pub fn get_versioned(&mut self, key: &[u8]) -> Result<Option<Versioned>> {
        let key = self.checked_key(key)?;
        Ok(self.read(key)?.map(Versioned::from))
    }

    /// Sets `key` to a value that does not expire.
    ///
    /// # Errors
    ///
    /// [`Error::WrongShard`], [`Error::OutOfMemory`], [`Error::KeyTooLarge`],
    /// [`Error::ReservedKey`], [`Error::ValueTooLarge`], [`Error::Busy`]; with a store on disk also
    /// [`Error::Read`], [`Error::DiskFull`], [`Error::LogFailed`]. The key is unchanged.
    #[inline]
    pub fn set(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let key = self.checked_key(key)?;
        self.write(key, value, None).map(|_| ())
    }

    /// Sets `key` to a value if the condition in `options` holds. The check and the write are
    /// atomic.
    ///
    /// # Errors
    ///
    /// As [`Shard::set`].
    pub fn set_with(
        &mut self,
        key: &[u8],
        value: &[u8],
        options: &SetOptions,
    ) -> Result<SetOutcome> {
        let key = self.checked_key(key)?;
        self.write_durability = options.durability.unwrap_or(self.durability);
        let result = self.set_if(key, value, options);
        self.write_durability = self.durability;
        result
    }

    fn set_if(&mut self, key: Key<'_>, value: &[u8], options: &SetOptions) -> Result<SetOutcome> {
        let mut previous_expiry = None;
        // Checking existence does not require reading the value.
        let keeps_expiry = options.expiry == Expiry::Keep;
        let holds = match &options.condition {
            Condition::Always if !keeps_expiry => true,
            Condition::Absent => !self.contains(key)?,
            Condition::Present if !keeps_expiry => self.contains(key)?,
            condition => {
                let current = self.peek(key)?;
                previous_expiry = current.and_then(|record| record.expires_at);
                condition.is_met_by(current)?
            }
        };
        if !holds {
            return Ok(SetOutcome::ConditionFailed);
        }
        self.write_or_remove(key, value, options.expiry.resolve(self.now, previous_expiry))?;
        Ok(SetOutcome::Written(self.latest_version()))
    }

    /// Deletes `key`. Returns whether it had a value.
    ///
    /// # Errors
    ///
    /// [`Error::WrongShard`]; with a store on disk also [`Error::Busy`], [`Error::DiskFull`],
    /// [`Error::LogFailed`]. The key is unchanged.
    pub fn delete(&mut self, key: &[u8]) -> Result<bool> {
        let key = self.checked_key(key)?;
        self.remove(key)
    }

    /// Deletes `key` if its value still has `version`. Returns true if it was deleted.
    ///
    /// # Errors
    ///
    /// As [`Shard::set`].
    pub fn compare_and_delete(&mut self, key: &[u8], version: Version) -> Result<bool> {
        let key = self.checked_key(key)?;
        if self.version_of(key)? == Some(version) { self.remove(key) } else { Ok(false) }
    }

    /// Deletes `key` and returns the value that it had.
    ///
    /// # Errors
    ///
    /// As [`Shard::set`].
    pub fn take(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let key = self.checked_key(key)?;
        let value = self.read(key)?.map(|record| record.value.to_vec());
        self.remove(key)?;
        Ok(value)
    }

    /// Appends to the value of `key`, keeping its expiry, or sets the value if there is none.
    /// Returns the new length in bytes.
    ///
    /// # Errors
    ///
    /// As [`Shard::set`].
    pub fn append(&mut self, key: &[u8], suffix: &[u8]) -> Result<usize> {
        let key = self.checked_key(key)?;
        self.append_value(key, suffix)
    }

    /// Returns true if `key` has a value.
    ///
    /// # Errors
    ///
    /// [`Error::WrongShard`].
    pub fn exists(&mut self, key: &[u8]) -> Result<bool> {
        let key = self.checked_key(key)?;
        self.touch(key)
    }

    /// Adds `delta` to the decimal integer under `key`, keeping its expiry. A key without a value
    /// counts as 0. Returns the sum.
    ///
    /// # Errors
    ///
    /// [`Error::NotAnInteger`], [`Error::Overflow`], and as [`Shard::set`].
    pub fn increment(&mut self, key: &[u8], delta: i64) -> Result<i64> {
        let key = self.checked_key(key)?;
        self.increment_value(key, delta)
    }

    /// Returns the expiry of `key`: `None` if the key is absent, and `Some(None)` if it never
    /// expires.
    ///
    /// # Errors
    ///
    /// As [`Shard::get`].
    pub fn expires_at(&mut self, key: &[u8]) -> Result<Option<Option<WallTime>>> {
        let key = self.checked_key(key)?;
        Ok(self.peek(key)?.map(|record| record.expires_at))
    }

    /// Sets or removes the expiry of `key`. Returns whether the key has a value.
    ///
    /// # Errors
    ///
    /// As [`Shard::set`].
    pub fn expire(&mut self, key: &[u8], expiry: Expiry) -> Result<bool> {
        let key = self.checked_key(key)?;
        match expiry {
            Expiry::Keep => self.contains(key),
            _ => self.set_expiry(key, expiry.resolve(self.now, None)),
        }
    }

    /// Returns the store's statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let mut stats = self.replica.store().stats();
        stats.evicted_count += self.evictions.count;
        self.sharing.iter().for_each(|it| it.add_stats(&mut stats));
        stats
    }

    #[doc(hidden)]
    pub fn key<'k>(&self, bytes: &'k [u8]) -> Key<'k> {
        Key::new(&self.token_key, bytes)
    }

    /// Replaces the token key. Returns `false` if the store is not empty.
    pub(crate) fn rekey(&mut self, token_key: &TokenKey) -> bool {
        if !self.replica.store_mut().rekey(token_key) {
            return false;
        }
        self.token_key = token_key.clone();
        true
    }

    /// Runs `work` restricted to the hash tag of `key`. Keys with a different hash tag fail,
    /// regardless of which shard owns them.
    #[doc(hidden)]
    pub fn with_hash_tag<T>(&mut self, key: &[u8], work: impl FnOnce(&mut Self) -> T) -> T {
        self.hash_tag = Some(self.token_key.hash_tag(key).into());
        let result = work(self);
        self.hash_tag = None;
        result
    }

    #[inline]
    fn check_tag(&self, key: &[u8]) -> Result<()> {
        let is_allowed =
            self.hash_tag.as_deref().is_none_or(|tag| tag == self.token_key.hash_tag(key));
        if is_allowed { Ok(()) } else { Err(Error::WrongTag) }
    }

    /// Computes the token of a key, after checking that the current call may access it.
    fn checked_key<'k>(&self, bytes: &'k [u8]) -> Result<Key<'k>> {
        self.check_tag(bytes)?;
        let key = self.key(bytes);
        if self.range.contains(key.token) { Ok(key) } else { Err(Error::WrongShard) }
    }
}
