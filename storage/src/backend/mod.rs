//! The [`Storage`] trait: the interface of one shard's store, split into four sub-traits.
//!
//! # Why the trait is synchronous
//!
//! A lookup served from memory must not pay for a future. A command runs to completion on its core
//! without blocking, and copies any data borrowed from the store into the client's reply before the
//! store is used again. When the store would have to wait (for a record on disk, or for space in
//! the write-ahead log), it reports this and changes nothing. The caller obtains a [`Ticket`] and
//! retries after [`Records::poll_ready`] has returned that ticket.
//!
//! # Durability
//!
//! [`Records::apply`] appends a mutation to the store's write-ahead log (WAL) at position
//! [`Log::appended`]. The core calls [`Log::tick`] once per event loop iteration to write the WAL
//! to disk. This is a group commit: one write covers everything appended while the previous write
//! was in flight. A reply that acknowledges a durable write is held until [`Log::durable`] reaches
//! the write's position. The same applies to a reply that exposes a record which is not yet durable
//! ([`Log::pending_position`]). A store without a WAL always reports itself as durable.

mod error;
mod eviction;
mod head_key;
mod key_range;
mod lookup;
mod observer;
mod options;
pub mod parts;
mod progress;
mod record;
mod recovery_point;
mod replicable;
mod reservation;
mod reserve;
pub mod shared;
mod stats;

use std::io;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ambassador::delegatable_trait;
use bytes::Bytes;
use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::{Instant, Mutation, Timestamp, Token, Version, WallTime};

pub use self::error::{DataLoss, Error, ReadError};
pub use self::eviction::Eviction;
pub use self::head_key::HeadKey;
pub use self::key_range::{KeyOrder, KeyRange};
pub use self::lookup::{Accepted, Lookup, OnDisk};
pub use self::observer::{Observer, RemovalCause, Reporting, StoreEvent};
pub use self::options::{DiskOptions, Durability, LossPolicy, Options, Tombstones};
pub use self::progress::{LogPosition, Step, Ticket};
pub(crate) use self::record::apply_admitted;
pub use self::record::{
    Applied, Entry, LentEdit, LentEdits, Patch, Record, SHARED_VALUE_BYTES_MIN,
};
pub use self::recovery_point::{Marker, RecoveryPoint, Revocable, ShardMarkers};
pub use self::replicable::{Replicable, ambassador_impl_Replicable};
pub use self::reservation::{Reservation, Reservations};
pub use self::reserve::Reserve;
use self::shared::{ReadGate, SharedTable};
pub use self::stats::{LogStats, Stats};

/// Size of the largest [head](Replicable::put_head) that may use the disk space reserved for
/// deletions, in bytes.
pub const RESERVED_HEAD_BYTES_MAX: usize = 256 << 10;

/// Point reads and writes on the records of one shard.
///
/// Every `token` argument must be the token of the accompanying key, computed with
/// [`Options::token_key`], and must lie in the store's range. The caller passes it in because it
/// has already computed the token to find the shard.
#[delegatable_trait]
pub trait Records {
    /// Returns the live record of `key`. Counts as a hit or a miss, and as an access to the record.
    fn get(&mut self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_>;

    /// Like [`Records::get`], but does not update the statistics or the record's access history.
    fn peek(&self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_>;

    /// Returns true if the store indexes all keys in memory, so that no lookup returns [`Lookup::Unknown`] and
    /// [`Records::version_on_disk`] always has a result. With the default, false, a transaction looks up each
    /// key before it writes it.
    fn knows_all_keys(&self) -> bool {
        false
    }

    /// Returns the expiry of a record for which [`Records::get`] returned [`Lookup::OnDisk`],
    /// without reading its value. `Some(None)` means that the record never expires. The default,
    /// `None`, means that the record must be loaded to determine its expiry.
    fn expiry_on_disk(&self, _token: Token, _key: &[u8]) -> Option<Option<WallTime>> {
        None
    }

    /// Like [`Records::expiry_on_disk`], for the version of the record. With the default, `None`, such
    /// records are loaded to determine their existence while a flushed database is reclaimed.
    fn version_on_disk(&self, _token: Token, _key: &[u8]) -> Option<Version> {
        None
    }

    /// Returns the size of the key and value of a record that is on disk, in bytes, without reading
    /// it. Requests reserve that much memory before they load it. With the default, 0, they load any
    /// number of long values at once, and may time out meanwhile.
    fn bytes_on_disk(&self, _token: Token, _key: &[u8]) -> usize {
        0
    }

    /// Returns a reference to the value that [`Records::get`] has just returned for `key`, in
    /// constant time. Later writes do not change the referenced bytes. With the default, `None`,
    /// the caller copies the value.
    fn share(&mut self, _token: Token, _key: &[u8]) -> Option<Bytes> {
        None
    }

    /// Names the buffer from which the following mutations may borrow their values, until it is
    /// withdrawn with `None`. The store may keep a reference to it instead of copying a value. By
    /// default, the buffer is ignored.
    fn offer(&mut self, _buffer: Option<Bytes>) {}

    /// Applies a mutation if its version is higher than the current one (last writer wins).
    ///
    /// # Errors
    ///
    /// [`Error`]; the key is unchanged.
    fn apply(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
    ) -> Result<Applied, Error>;

    /// Like [`Records::apply`], for a record fetched by anti-entropy. A store should exceed its
    /// limits as far as the reserve allows, or a full cluster cannot garbage-collect tombstones.
    ///
    /// # Errors
    ///
    /// [`Error`]; the key is unchanged.
    fn repair(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
        _reserve: Reserve,
    ) -> Result<Applied, Error> {
        self.apply(token, mutation, now)
    }

    /// Like [`Records::repair`], with the [delta](gridkv_cluster::model::delta) from which the value was
    /// computed. A store that has its base can log that instead of the value.
    ///
    /// # Errors
    ///
    /// [`Error`]; the key is unchanged.
    fn repair_with_delta(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        _delta: &[u8],
        now: WallTime,
        reserve: Reserve,
    ) -> Result<Applied, Error> {
        self.repair(token, mutation, now, reserve)
    }

    /// Modifies the live value of a key in place, preserving its type, and returns the
    /// new record. Counts as an access.
    ///
    /// Returns `None` if nothing was changed, in which case the caller must apply a full mutation
    /// instead. A store with a WAL appends the change like a mutation.
    fn patch(
        &mut self,
        _token: Token,
        _key: &[u8],
        _patch: Patch<'_>,
        _now: WallTime,
    ) -> Option<Record<'_>> {
        None
    }

    /// Checks that [`Records::apply_all`] can apply a batch of mutations now. The mutations must
    /// have distinct keys, be newer than every record in the store, and be sorted by version.
    ///
    /// # Errors
    ///
    /// The same as [`Records::apply`]. [`Error::TooLarge`] is also returned if the batch as a whole
    /// is too large, which is 2 GiB in `file`. The store is unchanged.
    fn admit(&mut self, mutations: &[(Token, Mutation<'_>)], now: WallTime) -> Result<(), Error>;

    /// Like [`Records::admit`], after that has rejected a consumer's batch for lack of space. Commands
    /// such as `XREADGROUP` add a little data in order to remove more, so a store should let them
    /// exceed its memory limit by a quarter, and use reserved disk space.
    ///
    /// # Errors
    ///
    /// The same as [`Records::admit`].
    fn admit_consumer(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        now: WallTime,
    ) -> Result<(), Error> {
        self.admit(mutations, now)
    }

    /// Like [`Records::admit_consumer`], after that has rejected a batch that only moves entries. The split of a
    /// page would otherwise block the only write that leads to a deletion, so a store should admit it like one.
    ///
    /// # Errors
    ///
    /// The same as [`Records::admit`].
    fn admit_move(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        now: WallTime,
    ) -> Result<(), Error> {
        self.admit_consumer(mutations, now)
    }

    /// Like [`Records::admit`], or like [`Records::admit_consumer`] if `is_consumer` is set, for a batch
    /// that is applied after other writes. The store sets its disk space aside until the result is
    /// dropped. Other writes may have to wait for that.
    ///
    /// # Errors
    ///
    /// The same as [`Records::admit`].
    fn reserve(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        is_consumer: bool,
        now: WallTime,
    ) -> Result<Reservation, Error> {
        if is_consumer {
            self.admit_consumer(mutations, now)?;
        } else {
            self.admit(mutations, now)?;
        }
        Ok(Reservation::default())
    }

    /// Admits a batch that has a [reservation](Records::reserve), with new versions. Other shards may
    /// have applied their parts of the transaction, so it must neither be rejected for lack of space nor
    /// wait for another reservation. The default suits only a store that cannot be full.
    ///
    /// # Errors
    ///
    /// [`Error::Busy`] or [`Error::LogFailed`]. The store is unchanged.
    fn admit_reserved(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        now: WallTime,
    ) -> Result<(), Error> {
        self.admit(mutations, now)
    }

    /// Applies a batch that the immediately preceding call admitted. The batch is atomic: after a
    /// crash, either all of its mutations are recovered or none.
    ///
    /// # Panics
    ///
    /// Panics if the batch was not admitted.
    fn apply_all(&mut self, mutations: &[(Token, Mutation<'_>)], now: WallTime) {
        apply_admitted(self, mutations, now);
    }

    /// Like [`Records::apply_all`]. `edits` has an element for each mutation, which may describe how its
    /// value differs from the stored one. A store can log that instead of the value. The batch also
    /// includes `lent`, whose records must have been lent since the last write or [tick](Log::tick).
    ///
    /// If the last edits of a hidden record are damaged, the store may recover an earlier version of it
    /// without an error. The caller must be able to detect that.
    ///
    /// # Panics
    ///
    /// Panics if the batch was not admitted, and may panic if edits do not fit their values.
    fn apply_edited(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        _edits: &[Option<&Edits>],
        lent: LentEdits<'_>,
        now: WallTime,
    ) {
        assert!(lent.records.is_empty(), "the store has lent no record");
        self.apply_all(mutations, now);
    }

    /// Returns the value of a hidden record without an expiry, if the store can later apply edits to it in
    /// place. The caller must drop the reference before that, or else the value is copied.
    fn lend(&self, _token: Token, _key: &[u8]) -> Option<&Rc<Vec<u8>>> {
        None
    }

    /// Returns true if the next batch may include the edits of [lent](Records::lend) records, which need
    /// no further admission. The arguments bound its number of records, and the total size of their keys and
    /// new values.
    fn has_room_for_lent(&self, _record_count: usize, _payload_bytes: usize) -> bool {
        false
    }

    /// Lets several calls of [`Records::apply_all`] apply the batch that was just admitted, or returns
    /// false. Until [`Records::end_batch`], other writes get [`Error::Busy`], and a crash undoes all.
    fn begin_batch(&mut self) -> bool {
        false
    }

    /// Ends the batch for which [`Records::begin_batch`] returned true.
    fn end_batch(&mut self) {}

    /// Prefetches the memory that lookups of `tokens` will access: first all index buckets, then
    /// all records. This is only a hint, and works best with 8 to 32 tokens per call.
    fn prefetch(&self, tokens: &[Token]);

    /// Starts reading the record of a key after a lookup returned [`Lookup::OnDisk`] or
    /// [`Lookup::Unknown`]. From the time the ticket is ready until it is released, lookups of the
    /// key are served from memory. They may return [`Lookup::OnDisk`] instead if the record was
    /// relocated during the read, or if it was unknown and its value was omitted. Another load then follows.
    fn load(&mut self, token: Token, key: &[u8]) -> Ticket {
        self.load_all(&[(token, key)])
    }

    /// Like [`Records::load`], for several keys concurrently. To bound memory use, the store may
    /// skip any key except the first; the caller requests the skipped keys later.
    fn load_all(&mut self, keys: &[(Token, &[u8])]) -> Ticket {
        unreachable!("cannot load {keys:?}: a store that returns `OnDisk` must implement loading")
    }

    /// Like [`Records::load`], but blocks until the record has been read.
    ///
    /// # Errors
    ///
    /// [`ReadError`] if the record cannot be read.
    fn load_blocking(&mut self, _token: Token, key: &[u8]) -> Result<Ticket, ReadError> {
        unreachable!("cannot load {key:?}: a store that returns `OnDisk` must implement loading")
    }

    /// Returns the next ready ticket. Each ticket becomes ready exactly once, in [`Log::tick`].
    fn poll_ready(&mut self) -> Option<(Ticket, Result<(), ReadError>)> {
        None
    }

    /// Releases a ticket, which allows the records loaded for it to be dropped.
    fn release(&mut self, _ticket: Ticket) {}

    /// Registers an observer to be notified of every value that expires or is evicted.
    fn set_observer(&mut self, _observer: Observer) -> Reporting {
        Reporting::Nothing
    }

    /// Lets other threads read the records in memory; see [`shared`]. Called at most once. The store
    /// must then call [`ReadGate::hide`] before each write. With `None`, all reads go to the core.
    fn share_reads(&mut self, _gate: Rc<ReadGate>) -> Option<Arc<dyn SharedTable>> {
        None
    }

    /// Lets other threads learn that `key` has no value, which the caller has just established.
    fn cache_absence(&mut self, _token: Token, _key: &[u8]) {}
}

/// A store's write-ahead log (WAL), driven by the core. The defaults suit a store without a WAL.
#[delegatable_trait]
pub trait Log {
    /// Processes completed disk operations and submits new ones. The core calls this once per event
    /// loop iteration, after executing that iteration's commands.
    fn tick(&mut self, _now: Instant) {}

    /// Returns the deadline for the next call of [`Log::tick`] if no other event occurs first.
    fn next_tick_at(&self) -> Option<Instant> {
        None
    }

    /// Returns the position of the most recent mutation.
    fn appended(&self) -> LogPosition {
        LogPosition::default()
    }

    /// Returns the position up to which the WAL is durable.
    fn durable(&self) -> LogPosition {
        LogPosition::default()
    }

    /// Returns the position that must be durable before the key's record may be exposed to clients,
    /// or `None` if the record is already durable.
    fn pending_position(&self, _token: Token, _key: &[u8]) -> Option<LogPosition> {
        None
    }

    /// Makes the next write sync all appended entries, regardless of the store's [`Durability`].
    fn request_commit(&mut self) {}

    /// Names the writes that [`Log::roll_back`] may be asked to undo after a crash, until the next
    /// call. The store must keep what they replace, and [`Log::pending_position`] must report them.
    fn set_revocable(&mut self, _revocable: Option<Revocable>) {}

    /// Gives each key that was written at one of these timestamps the value and the version that it had
    /// before, even on a full disk. Blocks. It is called after opening the store, and again if that was
    /// interrupted.
    ///
    /// # Errors
    ///
    /// An error of the disk. With the default, `Unsupported`, a crash may keep a transaction in only
    /// some of its shards.
    fn roll_back(&mut self, _undone: RangeInclusive<Timestamp>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns true while appended entries cannot be written because the disk is full. They become
    /// durable once space is available.
    fn is_blocked(&self) -> bool {
        false
    }

    /// Returns the start of the oldest unfinished disk operation that requests may be waiting for, on
    /// the clock of [`Log::tick`]. The core calls this after every tick to detect a hung disk.
    fn waiting_since(&self) -> Option<Instant> {
        None
    }

    /// Returns true if the WAL has failed, so that no further entry can become durable.
    fn has_failed(&self) -> bool {
        false
    }

    /// Makes all entries durable and prepares for a fast restart. Blocks. Must be the last call.
    fn close(&mut self) {}

    /// Prevents the deletion of WAL segments until [`Log::unpin`], while a snapshot is taken.
    fn pin(&mut self) {}

    /// Ends the effect of [`Log::pin`].
    fn unpin(&mut self) {}

    /// Closes the active segments. Afterwards, everything appended so far is in files that are no
    /// longer written to, except for metadata that speeds up opening them.
    ///
    /// # Errors
    ///
    /// [`Error::Busy`], [`Error::DiskFull`], [`Error::LogFailed`].
    fn roll(&mut self) -> Result<(), Error> {
        Ok(())
    }

    /// Returns the names of the closed segments in the store's directory. Hard links to these files
    /// form a copy of the store. Returns `None` if the store has no such files.
    fn closed_segments(&self) -> Option<Vec<String>> {
        None
    }

    /// Returns true while the store has yet to write the metadata of a [closed
    /// segment](Log::closed_segments), without which a copy of it cannot be verified.
    fn is_sealing(&self, _name: &str) -> bool {
        false
    }

    /// Resets [`LogStats::lost_count`], because the lost writes have been recovered or given up.
    /// This becomes durable in the background. Until then, every restart reports the loss again.
    fn accept_loss(&mut self) {}

    /// Returns the WAL's statistics, or `None` for a store without a WAL.
    fn log_stats(&self) -> Option<LogStats> {
        None
    }
}

/// Scans, statistics and other operations on the entire keyspace of a store.
///
/// Scans, random samples, key counts, eviction and the [`Observer`] skip
/// [hidden records](gridkv_cluster::model::token::hidden). All other operations include them.
#[delegatable_trait]
pub trait Keyspace {
    /// Visits live records in token order, starting at `from`, until about `budget` index slots
    /// have been examined. Buckets are always visited in full, so a scan makes progress with any
    /// budget. Returns the token at which to resume, or `None` at the end of the range. If records
    /// must be read from disk first, the call visits none.
    ///
    /// Client cursors can only represent tokens whose lowest 18 bits are 0, so a step should end at
    /// such a token where possible. A `from` below the store's range starts at the beginning of the
    /// range; a `from` above it ends the scan.
    ///
    /// A record that exists from the first to the last call of a scan is visited exactly once,
    /// regardless of concurrent writes. No record is visited twice.
    fn scan(
        &mut self,
        from: Token,
        budget: usize,
        now: WallTime,
        visit: &mut dyn FnMut(Entry<'_>),
    ) -> Step<Option<Token>>;

    /// Visits the live keys of a range in this order until about `budget` keys have been examined.
    /// The step yields the next key to examine, or `None` at the end of the range. The guarantees of a
    /// token-order scan also apply.
    ///
    /// Returns `None` instead of a step if the store does not maintain key order; use
    /// [`Keyspace::scan`] in that case.
    fn scan_range(
        &mut self,
        range: &KeyRange,
        order: KeyOrder,
        budget: usize,
        now: WallTime,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Option<Step<Option<Vec<u8>>>> {
        let _ = (range, order, budget, now, visit);
        None
    }

    /// Reclaims records that have expired by `now`, examining about `budget` index slots, and
    /// returns their number. With [`Tombstones::Keep`], only the values are freed and the versions
    /// and expiries are retained; otherwise the records are removed entirely. A replica must pass a
    /// `now` that has already passed on every node's clock.
    ///
    /// Repeated calls cycle through the store. Regions without expired records are almost free.
    fn collect_expired(&mut self, budget: usize, now: WallTime) -> usize;

    /// Returns a live record chosen approximately at random, or `None` if none was found.
    fn random(&mut self, now: WallTime) -> Step<Option<Entry<'_>>>;

    /// Returns the time since the last [`Records::get`] or write of the key, in whole seconds, or
    /// `None` if the key has no value. The representable range is at least eight hours, and longer
    /// times saturate. Requires [`Keyspace::collect_expired`] to complete a pass over the store
    /// every eight minutes.
    fn idle_time(&self, token: Token, key: &[u8], now: WallTime) -> Option<Duration>;

    /// Returns the key's recent access frequency from 0 to 15, or `None` if it is not tracked.
    fn frequency(&self, token: Token) -> Option<u8>;

    /// Returns the bytes of memory used by a record, including index slot and allocator rounding.
    fn record_bytes(&self, token: Token, key: &[u8], now: WallTime) -> Option<u64>;

    /// Removes all records with versions up to `version`, which becomes the floor. The running time
    /// depends on the number of newer records that remain, not on the number removed. The memory of
    /// removed records may be freed incrementally, in later calls of [`Records::apply`] and
    /// [`Keyspace::collect_expired`], and counts as used until then.
    ///
    /// # Errors
    ///
    /// [`Error`]; no record was removed.
    fn clear(&mut self, version: Version) -> Result<(), Error>;

    /// Returns the store's statistics.
    fn stats(&self) -> Stats;

    /// Resets the counters that are documented as "since the last reset".
    fn reset_stats(&mut self);

    /// Changes the memory limit and the eviction policy, effective from the next write. A store above
    /// a lowered limit should evict in the background. The [budget](crate::budget) of the node calls this
    /// many times per second, so a small change must be cheap.
    fn set_memory_limit(&mut self, memory_bytes_max: Option<u64>, eviction: Eviction);

    /// Changes the size of the cache of a store on disk, in bytes. It is called as often.
    fn set_cache_limit(&mut self, _cache_bytes_max: u64) {}
}

/// The store of one shard: the combination of all four sub-traits.
///
/// A store that wraps another store can delegate the sub-traits that it does not override with the
/// `ambassador` macros:
///
/// ```
/// use ambassador::Delegate;
/// use gridkv_storage::backend::parts::*;
/// use gridkv_storage::{MemoryStorage, Storage};
///
/// #[derive(Delegate)]
/// #[delegate(Records, target = "inner")]
/// #[delegate(Log, target = "inner")]
/// #[delegate(Replicable, target = "inner")]
/// #[delegate(Keyspace, target = "inner")]
/// struct Wrapped {
///     inner: MemoryStorage,
/// }
///
/// fn is_a_store<S: Storage>() {}
/// is_a_store::<Wrapped>();
/// ```
pub trait Storage: Records + Log + Replicable + Keyspace {}

impl<S: Records + Log + Replicable + Keyspace> Storage for S {}
