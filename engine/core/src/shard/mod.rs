//! A shard: a range of tokens, its records, and the clock that assigns versions to its writes. It
//! belongs to one core.
//!
//! | type | is | is used by |
//! |---|---|---|
//! | [`Shard`] | the state that outlasts a call | metrics, settings, repair |
//! | [`Store`] | a shard with the waits and holds of one call | commits, scans, recovery, acceptors |
//! | [`View`] | the records that a request sees: its own writes, over a store or over copies | commands |

mod admission;
mod databases;
mod disk_watch;
mod durability;
pub(crate) mod eviction;
mod flush;
pub mod indexes;
mod key;
mod markers;
mod memory_pressure;
pub(crate) mod owners;
mod records;
pub(crate) mod replica;
pub mod sequencer;
mod shards;
mod sharing;

mod store;
pub mod view;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use bytes::Bytes;
use gridkv_cluster::{
    HybridClock, Mutation, NodeId, ShardRange, Timestamp, Token, TokenKey, WallTime,
};
use gridkv_storage::budget::{Lease, MemoryBudget};
use gridkv_storage::replica::ReplicaStore;
use gridkv_storage::{Durability, LogPosition, Lookup, Stats, Storage};

pub(crate) use self::admission::Role;
pub(crate) use self::databases::CURSOR_OMITTED_BITS;
pub use self::databases::DatabaseCounts;
use self::databases::ExpiryHold;
pub use self::disk_watch::HANG_THRESHOLD;
pub use self::eviction::KEYSPACES_KEY;
pub(crate) use self::flush::flush_write;
use self::indexes::Indexes;
use self::indexes::absences::Absences;
use self::indexes::large_keys::LargeKeys;
use self::indexes::partial_loads::PartialLoads;
pub use self::key::Key;
use self::owners::Owners;
pub use self::shards::{Layout, RolledLogs, Shards, roll_logs};
pub use self::sharing::SAMPLE_INTERVAL;
pub use self::store::Store;
use self::view::write_set::KeyWrite;
pub use self::view::{Condition, Expiry, RequestId, SetOptions, SetOutcome, Versioned, View};
use crate::account::WorkBudget;
use crate::pubsub::changed::ChangedKeys;
use crate::reply_to::ReplicaReplyTo;
pub(crate) use crate::resp::header::parse_integer;

/// Values up to this size in bytes count as small: a command may have many of them pending without
/// special handling.
pub const SMALL_VALUE_BYTES: usize = 64 << 10;

/// The maximum time by which a timestamp of another node may be ahead of this node's clock.
const DRIFT_MAX: Duration = Duration::from_millis(500);

/// A range of tokens and its store. Not `Send`: it stays on its core.
pub struct Shard {
    /// The hash key for computing tokens.
    pub(crate) token_key: TokenKey,
    /// The index of the shard in the node.
    index: u16,
    pub(crate) range: ShardRange,
    shard_count: u16,
    /// The shard's store, with its state as a replica.
    pub(crate) replica: ReplicaStore<ReplicaReplyTo>,
    /// Shared with the store, which notifies the indexes of its changes.
    indexes: Option<Rc<RefCell<Indexes>>>,
    /// Present if other threads read the store.
    sharing: Option<Box<sharing::Sharing>>,
    reporting: gridkv_storage::Reporting,
    clock: HybridClock,
    pub(crate) now: WallTime,
    value_bytes_max: usize,
    pub(crate) evictions: eviction::Evictions,
    /// The length of the longest value ever written to the node, unless all were small.
    longest_value: Arc<AtomicUsize>,
    changed_keys: Rc<ChangedKeys>,
    /// Counts the bytes of values that calls read and write.
    budget: WorkBudget,
    pub(crate) owners: Rc<Owners>,
    pub(crate) partial_loads: PartialLoads,
    large_keys: Rc<RefCell<LargeKeys>>,
    pub(crate) absences: Rc<Absences>,
    pauses: durability::Pauses,
    head_bytes: Vec<u8>,
    markers: markers::Markers,
    flush: flush::FlushState,
    expiry_hold: ExpiryHold,
    /// The cut of the cluster's latest `FLUSHALL`.
    pub(crate) flushed_at: Timestamp,
    /// The protocol version of the cluster, which determines the formats that all members can read.
    pub(crate) protocol_version: u16,
    /// True if the store has a write-ahead log and may keep values on disk. Otherwise the
    /// log-related fields below are unused.
    pub(crate) has_log: bool,
    /// True if the store may have to read from disk to know whether a key exists.
    has_unknown_keys: bool,
    /// True if the shard's changes can be followed.
    has_change_log: bool,
    /// The node's current durability setting.
    durability: Durability,
    /// The setting with which the store was opened.
    store_durability: Durability,
    /// The store's log state as of its last report, cached here because every read checks it.
    appended: LogPosition,
    durable: LogPosition,
    is_failed: bool,
    disk_wait: Duration,
    /// True if the disk has no space for the appended records. No reply waits for them in that
    /// case.
    is_log_full: bool,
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
    /// Divides the memory limit and the cache among the shards.
    pub memory_budget: Arc<MemoryBudget>,
}

impl std::fmt::Debug for Shard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shard").field("index", &self.index).finish_non_exhaustive()
    }
}

impl ShardOptions {
    /// Creates the options of a shard that shares no state with other shards.
    pub fn new(token_key: TokenKey, value_bytes_max: usize) -> Self {
        Self {
            token_key,
            durability: Durability::Commit,
            value_bytes_max,
            longest_value: Arc::default(),
            changed_keys: Rc::default(),
            sequencer: Arc::default(),
            memory_budget: Arc::default(),
        }
    }
}

impl Shard {
    fn new(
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
            memory_budget,
        } = options;
        // If the clock went back while the node was down, new writes must still win.
        let resume_after = storage.version_max().timestamp;
        let mut shard = Self {
            index,
            range: ShardRange::new(index, shard_count),
            shard_count,
            token_key,
            changed_keys,
            clock: HybridClock::new(NodeId(0), resume_after, DRIFT_MAX),
            now: WallTime::EPOCH,
            value_bytes_max,
            evictions: eviction::Evictions::default(),
            longest_value,
            budget,
            owners: Rc::default(),
            partial_loads: PartialLoads::default(),
            large_keys: Rc::default(),
            absences: Rc::default(),
            flush: flush::FlushState::default(),
            expiry_hold: ExpiryHold::default(),
            flushed_at: Timestamp::ZERO,
            protocol_version: gridkv_cluster::wire::VERSION,
            pauses: durability::Pauses::default(),
            head_bytes: Vec::new(),
            markers: markers::Markers::new(sequencer),
            has_log: storage.log_stats().is_some(),
            has_unknown_keys: storage.log_stats().is_some() && !storage.knows_all_keys(),
            has_change_log: false,
            durability,
            store_durability: durability,
            appended: storage.appended(),
            durable: storage.durable(),
            is_failed: storage.has_failed(),
            is_log_full: false,
            disk_wait: Duration::ZERO,
            indexes: None,
            sharing: None,
            reporting: gridkv_storage::Reporting::Nothing,
            replica: ReplicaStore::new(storage, durability),
        };
        *shard.replica.lease_mut().0 = Lease::new(memory_budget, index, shard_count);
        shard.reporting = shard.observe(|_| {});
        shard
    }

    /// Returns the range of tokens that the shard owns.
    #[must_use]
    pub fn range(&self) -> ShardRange {
        self.range
    }

    /// Returns the time against which expiry is evaluated.
    #[must_use]
    pub fn now(&self) -> WallTime {
        self.now
    }

    /// Returns the store's statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let mut stats = self.replica.store().stats();
        stats.evicted_count += self.evictions.count;
        self.sharing.iter().for_each(|it| it.add_stats(&mut stats));
        stats
    }

    /// Computes the token of a key.
    pub fn key<'k>(&self, bytes: &'k [u8]) -> Key<'k> {
        Key::new(&self.token_key, bytes)
    }

    /// Replaces the token key. Returns `false` if the store is not empty.
    fn rekey(&mut self, token_key: &TokenKey) -> bool {
        if !self.replica.store_mut().rekey(token_key) {
            return false;
        }
        self.token_key = token_key.clone();
        true
    }

    pub(crate) fn set_now(&mut self, now: WallTime) {
        self.now = now;
    }

    pub(crate) fn prefetch(&self, tokens: &[Token]) {
        self.replica.store().prefetch(tokens);
    }

    /// Removes values that had expired by `cutoff`.
    pub(crate) fn collect_expired(&mut self, budget: usize, cutoff: WallTime) -> usize {
        self.sweep_indexes();
        self.absences.on_tick();
        if self.is_expiry_held() {
            return 0;
        }
        self.replica.store_mut().collect_expired(budget, cutoff)
    }

    /// Returns the memory of a record in bytes, or `None` if the key is absent.
    pub fn record_bytes(&self, key: Key<'_>) -> Option<u64> {
        self.replica.store().record_bytes(key.token, key.bytes, self.now)
    }

    /// Resets the counters of [`Self::stats`].
    pub fn reset_stats(&mut self) {
        self.sharing.iter_mut().for_each(|it| it.reset_stats());
        self.replica.store_mut().reset_stats();
        self.evictions.count = 0;
    }

    /// See [`gridkv_storage::Records::offer`].
    pub(crate) fn offer(&mut self, buffer: Option<Bytes>) {
        self.replica.store_mut().offer(buffer);
    }

    /// Returns true if [`View::peek`] would have to wait for the disk.
    pub fn is_on_disk(&self, key: Key<'_>) -> bool {
        let found = self.replica.store().peek(key.token, key.bytes, self.now);
        matches!(found, Lookup::OnDisk | Lookup::Unknown)
    }

    /// Assigns new versions to the `writes` that belong to this shard.
    pub(crate) fn assign_versions<'w>(
        &mut self,
        writes: &'w [KeyWrite],
    ) -> Vec<(Token, Mutation<'w>)> {
        let mut mutations = Vec::with_capacity(writes.len());
        for write in writes.iter().filter(|write| self.range.contains(write.token)) {
            mutations.push((write.token, write.mutation(self.clock.tick(self.now))));
        }
        mutations
    }
}
