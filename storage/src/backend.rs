//! The [`Storage`] trait, in four parts: what a store of one shard does.
//!
//! # Why the trait is synchronous
//!
//! A lookup that is answered from memory must not cost a future. A command runs to its end on its
//! core without waiting, and copies what it borrows from the store into the client's reply before
//! the store is touched again. When the store has to wait (for a record on disk, or for room in the
//! log), it says so and changes nothing; the caller takes a [`Ticket`], and tries again once
//! [`Records::poll_ready`] has returned it.
//!
//! # What makes a write durable
//!
//! [`Records::apply`] puts a mutation into the store's log, at [`Log::appended`].
//! [`Log::turn`], which the core calls once a turn, writes the log to disk: one write for
//! everything appended while the last write was in flight. An answer that promises a durable write
//! waits until [`Log::durable`] has reached it, and so does an answer that shows a record which
//! is not durable yet ([`Log::unsettled`]). A store without a log is always durable.

mod eviction;
mod key_range;
mod observer;
mod record;
mod reserve;
mod stats;

use std::path::PathBuf;
use std::time::Duration;

use ambassador::delegatable_trait;
use gridkv_cluster::anti_entropy::Stretch;
use gridkv_cluster::{Instant, Mutation, ShardRange, Token, TokenKey, Version, WallTime};

use crate::disk::{IoPort, SharedRoom, SyncMethod};

pub use self::eviction::Eviction;
pub use self::key_range::KeyRange;
pub use self::observer::{Observer, RemovalCause, Reporting, StoreEvent};
pub use self::record::{Patch, Record};
pub use self::reserve::Reserve;
pub use self::stats::{LogStats, Stats};

/// The state that a deleted or expired record leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tombstones {
    /// Its memory is freed; the store remembers only the highest version removed, its *floor*, and
    /// refuses older mutations of keys that it does not have. For data without replicas.
    Drop,
    /// A tombstone with its version stays, and for an expired record also its expiry. For data with
    /// replicas.
    Keep,
}

/// Options of a store.
#[derive(Clone, Debug)]
pub struct Options {
    /// Range of tokens that the store holds.
    pub range: ShardRange,
    /// Key from which tokens are computed.
    pub token_key: TokenKey,
    /// Options for a store on disk; `None` for one in memory.
    pub disk: Option<DiskOptions>,
    /// Most bytes of memory for records and index; `None` for no limit.
    pub memory_bytes_max: Option<u64>,
    /// Reaction to a write beyond that limit.
    pub eviction: Eviction,
    /// State that deleted records leave.
    pub tombstones: Tombstones,
    /// Seed of the store's random choices (victims, random keys), for replay.
    pub seed: u64,
}

/// Options of a store on disk.
#[derive(Clone, Debug)]
pub struct DiskOptions {
    /// The shard's directory, which must exist.
    pub directory: PathBuf,
    /// Port that executes the shard's reads and writes.
    pub io: IoPort,
    /// Most bytes of memory for cached records.
    pub cache_bytes_max: u64,
    /// The moment at which a write counts as done.
    pub durability: Durability,
    /// Size of a log file in bytes, for a new directory.
    pub segment_bytes: u32,
    /// Method that makes a write durable.
    pub sync_method: SyncMethod,
    /// Time in which the scrub reads the whole log once in search of damage; zero turns it off.
    pub scrub_interval: Duration,
    /// What the logs of all shards on the disk share.
    pub room: SharedRoom,
}

/// The answer to a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup<'a> {
    /// The key has a live value.
    Found(Record<'a>),
    /// The key has no value: never written, deleted or expired.
    Absent,
    /// The key has a live value on disk; [`Records::load`] reads it.
    OnDisk,
    /// Only the disk knows whether the key has a value; [`Records::load`] asks it.
    Unknown,
}

/// The accepted record of a key, deletions included, which replicas compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accepted<'a> {
    /// No record: never written, or forgotten. See [`Replicable::floor`].
    Nothing,
    /// A value, as it was accepted: its expiry may have passed.
    Value(Record<'a>),
    /// A deletion of this version.
    Deleted(Version),
    /// A version and expiry whose value was freed after it had expired.
    Ended(Version, WallTime),
    /// A value of this version on disk; [`Records::load`] reads it.
    OnDisk(Version),
    /// Only the disk knows; [`Records::load`] asks it.
    Unknown,
}

impl Accepted<'_> {
    /// The version that was accepted; [`Version::ZERO`] without one.
    ///
    /// # Errors
    ///
    /// [`OnDisk`] when only the disk knows it.
    pub const fn version(&self) -> Result<Version, OnDisk> {
        match self {
            Self::Nothing => Ok(Version::ZERO),
            Self::Value(record) => Ok(record.version),
            Self::Deleted(version) | Self::Ended(version, _) | Self::OnDisk(version) => {
                Ok(*version)
            }
            Self::Unknown => Err(OnDisk),
        }
    }
}

/// What was asked for has to be read from disk first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OnDisk;

impl<'a> Lookup<'a> {
    /// The record, if there is one.
    ///
    /// # Errors
    ///
    /// [`OnDisk`] when the record has to be read from disk first.
    #[inline]
    pub const fn record(self) -> Result<Option<Record<'a>>, OnDisk> {
        match self {
            Self::Found(record) => Ok(Some(record)),
            Self::Absent => Ok(None),
            Self::OnDisk | Self::Unknown => Err(OnDisk),
        }
    }
}

/// Identifies something that a store waits for. Unique within a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// A position in a store's log. The position of a mutation is that of the write that puts it on
/// disk, so many mutations share one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition(pub u64);

/// A record could not be read. Others may still be readable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The disk has failed to read.
    #[error("cannot read {file} at {offset}: {reason}")]
    Disk {
        /// Name of the file.
        file: String,
        /// Offset of the record in the file, in bytes.
        offset: u64,
        /// Error message of the operating system.
        reason: String,
    },
    /// The bytes differ from those that were written.
    #[error("the record in {file} at {offset} is damaged")]
    Damaged {
        /// Name of the file.
        file: String,
        /// Offset of the record in the file, in bytes.
        offset: u64,
    },
}

/// The result of a step of a walk, or of a random draw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step<T> {
    /// The step is done, with this result.
    Done(T),
    /// Records must be read from disk first. Call again with the same arguments when the ticket is
    /// ready, and release it after that.
    Loading(Ticket),
}

/// The moment at which a write counts as done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// When it is on disk.
    Commit,
    /// At once; it is on disk at most this much later.
    Interval(Duration),
    /// At once; it is on disk when the operating system or the store writes it there.
    None,
}

/// A key that a walk visits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// Token of the key.
    pub token: Token,
    /// The key.
    pub key: &'a [u8],
    /// The version of its record.
    pub version: Version,
    /// Time at which the record expires.
    pub expires_at: Option<WallTime>,
}

/// The result of applying a mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The mutation won.
    Won {
        /// True when it replaced a live value.
        replaced: bool,
    },
    /// The store has this version or a newer one; nothing changed.
    Superseded,
}

/// Reason why a mutation was not applied. The key is unchanged, and each variant describes the
/// state of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The log or the memory has no room at the moment, or the present record must be read first. Try again when
    /// the ticket is ready, and release it after that.
    #[error("the store waits for its disk")]
    Busy(Ticket),
    /// The disk is full. Deletions are still accepted.
    #[error("the disk is full")]
    DiskFull,
    /// A write to the log has failed, so the store accepts no more writes. Mutations that were
    /// applied and are not durable yet will never be.
    #[error("the log has failed: reads are served, writes are not")]
    LogFailed,
    /// The memory limit is reached, and eviction is not allowed or did not free enough.
    #[error("out of memory: {used_bytes} of {max_bytes} bytes in use, {needed_bytes} more needed")]
    OutOfMemory {
        /// Bytes in use by the store.
        used_bytes: u64,
        /// The store's limit in bytes.
        max_bytes: u64,
        /// Bytes that the write would have added.
        needed_bytes: u64,
    },
    /// The key or the value is longer than a record can hold.
    #[error("record too large: key of {key_bytes} bytes, value of {value_bytes} bytes")]
    TooLarge {
        /// Length of the key, in bytes.
        key_bytes: usize,
        /// Length of the value, in bytes.
        value_bytes: usize,
    },
}

/// The records of one shard.
///
/// Every `token` must be that of the key beside it, made with [`Options::token_key`], and lie in
/// the store's range. The caller computes it once, since it needs it to find the shard.
#[delegatable_trait]
pub trait Records {
    /// The live record of `key`. Counts as a hit or a miss, and as a use of the record.
    fn get(&mut self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_>;

    /// As [`Records::get`], without an effect on statistics or on the record's history.
    fn peek(&self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_>;

    /// The expiry of a record for which [`Records::get`] returned [`Lookup::OnDisk`], without reading its value:
    /// `Some(None)` if it never expires. The default, `None`, means that the record must be loaded to find out.
    fn expiry_on_disk(&self, _token: Token, _key: &[u8]) -> Option<Option<WallTime>> {
        None
    }

    /// Merges a mutation: it wins if its version is larger than that of the present record.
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

    /// As [`Records::apply`], for a record that anti-entropy has fetched. A store with limits should
    /// exceed them as far as `reserve` says; otherwise a full cluster cannot collect its tombstones.
    ///
    /// # Errors
    ///
    /// [`Error`]; the key is unchanged.
    fn repair(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
        reserve: Reserve,
    ) -> Result<Applied, Error> {
        let _ = reserve;
        self.apply(token, mutation, now)
    }

    /// Changes the live value of a key without copying it; type and expiry stay. Counts as a use. Returns the new record.
    /// After `None` nothing has changed, and the caller applies a mutation: a store with a log always needs that.
    fn patch(
        &mut self,
        token: Token,
        key: &[u8],
        patch: Patch<'_>,
        now: WallTime,
    ) -> Option<Record<'_>> {
        let _ = (token, key, patch, now);
        None
    }

    /// Checks that [`Records::apply_all`] can apply several mutations now. They are of different
    /// keys, each newer than all records of the store, and in the order of their versions.
    ///
    /// # Errors
    ///
    /// As [`Records::apply`]; [`Error::TooLarge`] also when they are too large together. The store
    /// is unchanged.
    fn admit(&mut self, mutations: &[(Token, Mutation<'_>)], now: WallTime) -> Result<(), Error>;

    /// Applies mutations that were admitted by the call just before. After a crash, all of them or
    /// none are there.
    ///
    /// # Panics
    ///
    /// When they were not admitted.
    fn apply_all(&mut self, mutations: &[(Token, Mutation<'_>)], now: WallTime) {
        for (token, mutation) in mutations {
            let applied = self.apply(*token, mutation, now);
            assert!(
                matches!(applied, Ok(Applied::Won { .. })),
                "an admitted write wins: {applied:?}"
            );
        }
    }

    /// Brings the memory that lookups of `tokens` will touch into the processor's cache: all index
    /// buckets first, then all records. A hint; best with 8 to 32 tokens at a time.
    fn prefetch(&self, tokens: &[Token]);

    /// Starts to read the record of a key after a lookup has returned [`Lookup::OnDisk`] or
    /// [`Lookup::Unknown`]. When the ticket is ready, lookups find the record, or that there is none,
    /// until the ticket is released. If the record was
    /// moved at that very moment, they return [`Lookup::OnDisk`] again.
    fn load(&mut self, token: Token, key: &[u8]) -> Ticket {
        self.load_all(&[(token, key)])
    }

    /// As [`Records::load`], for several keys at the same time. Of those after the first, the store may leave out some whose
    /// records would take much memory together: the caller asks for these later.
    fn load_all(&mut self, keys: &[(Token, &[u8])]) -> Ticket {
        unreachable!("{keys:?}: a store that says `OnDisk` can load")
    }

    /// Reads a record as [`Records::load`] does, and blocks the caller meanwhile.
    ///
    /// # Errors
    ///
    /// [`ReadError`].
    fn load_now(&mut self, token: Token, key: &[u8]) -> Result<Ticket, ReadError> {
        unreachable!("{token:?} {key:?}: a store that says `OnDisk` can load")
    }

    /// The next ticket that has become ready. Every ticket becomes ready once, in
    /// [`Log::turn`].
    fn poll_ready(&mut self) -> Option<(Ticket, Result<(), ReadError>)> {
        None
    }

    /// Releases a ticket: the records read for it may be dropped.
    fn release(&mut self, ticket: Ticket) {
        let _ = ticket;
    }

    /// Tells `observer` from now on of each value that expires or is evicted. A store that does so lets other threads
    /// read copies of its records, without a call of [`Records::get`].
    fn observe(&mut self, observer: Observer) -> Reporting {
        drop(observer);
        Reporting::Nothing
    }
}

/// The log of a store, and what the core does for it. The defaults are those of a store without one.
#[delegatable_trait]
pub trait Log {
    /// Handles finished disk operations and starts new ones. The core calls this in each turn,
    /// after the commands of the turn.
    fn turn(&mut self, now: Instant) {
        let _ = now;
    }

    /// Time to call [`Log::turn`] if no other event comes first.
    fn turn_due_at(&self) -> Option<Instant> {
        None
    }

    /// The position of the latest mutation.
    fn appended(&self) -> LogPosition {
        LogPosition::default()
    }

    /// The position up to which the log is on disk.
    fn durable(&self) -> LogPosition {
        LogPosition::default()
    }

    /// The position that must be durable before the key's record may be shown; `None` when it is durable.
    fn unsettled(&self, token: Token, key: &[u8]) -> Option<LogPosition> {
        let _ = (token, key);
        None
    }

    /// Makes all appended entries durable with the next write, whatever the store's own
    /// [`Durability`] is.
    fn request_commit(&mut self) {}

    /// True while the disk has no room for entries that were appended: they become durable when there is some.
    fn is_blocked(&self) -> bool {
        false
    }

    /// True when the log has failed: entries that are not durable yet will never be.
    fn has_failed(&self) -> bool {
        false
    }

    /// Makes all appended entries durable, and prepares a fast start. Blocks the caller. Must be
    /// the last call.
    fn close(&mut self) {}

    /// Keeps all files of the log until [`Log::unpin`], while a snapshot is taken.
    fn pin(&mut self) {}

    /// Ends the effect of [`Log::pin`].
    fn unpin(&mut self) {}

    /// Closes the present log files: everything appended so far is then in files that are not
    /// written to any more, except for data that makes them quick to open.
    ///
    /// # Errors
    ///
    /// [`Error::Busy`], [`Error::DiskFull`], [`Error::LogFailed`].
    fn roll(&mut self) -> Result<(), Error> {
        Ok(())
    }

    /// The names of the closed log files, in the store's directory: links to them are a copy of the store. `None` when
    /// it has no such files.
    fn record_files(&self) -> Option<Vec<String>> {
        None
    }

    /// The counters and sizes of the log; `None` for a store without one.
    fn log_stats(&self) -> Option<LogStats> {
        None
    }
}

/// What a replica needs besides: records as they were accepted, deletions included, and marks.
#[delegatable_trait]
pub trait Replicable {
    /// The accepted record of a key, whatever its expiry. Has no other effect, as
    /// [`Records::peek`].
    fn accepted(&mut self, token: Token, key: &[u8]) -> Accepted<'_>;

    /// The store refuses versions up to this one for keys that it does not know.
    fn floor(&self) -> Version;

    /// The version up to which everything was removed by [`Keyspace::clear`], as far as the store
    /// knows: the record of it may have been lost.
    fn cleared(&self) -> Version {
        self.floor()
    }

    /// Raises the mark that [`Replicable::promised`] returns: the caller promises to accept no version
    /// up to `through`, for any key, except from the proposer that was promised it. A mark that is
    /// as high stays as it is. The store only keeps the mark; observing it is up to the caller. It
    /// becomes durable with the entries appended by the end of the call, and survives whatever a
    /// mutation survives.
    ///
    /// # Errors
    ///
    /// [`Error::Busy`], [`Error::DiskFull`], [`Error::LogFailed`]; the mark is unchanged.
    fn promise(&mut self, through: Version) -> Result<(), Error>;

    /// The highest promise, including those of earlier runs; [`Version::ZERO`] before the first. It
    /// counts neither in [`Replicable::version_max`] nor in [`Replicable::floor`].
    fn promised(&self) -> Version;

    /// The highest version that the store has ever applied, in earlier runs too.
    fn version_max(&self) -> Version {
        Version::ZERO
    }

    /// As [`Keyspace::walk`], for whole mutations and tombstones: another store that applies them
    /// has accepted the same records. An expired record is visited as it was accepted, or as a
    /// tombstone with an expiry if its value was freed. Only records that `wants` selects are read
    /// and visited; it may be called several times for each.
    ///
    /// A damaged record is left out, after a ticket has reported it.
    fn walk_accepted(
        &mut self,
        from: Token,
        budget: usize,
        wants: &mut dyn FnMut(Token, Version) -> bool,
        visit: &mut dyn FnMut(&Mutation<'_>),
    ) -> Step<Option<Token>>;

    /// As [`Replicable::walk_accepted`], for tokens and versions only, from the first token to the
    /// last. These are in memory, so the call never waits.
    fn walk_versions(
        &self,
        span: Stretch,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Option<Token>;

    /// Forgets the records and deletions of tokens from `first` to `last`, which other nodes store
    /// from now on. Checks about `budget` index slots; returns the next token.
    ///
    /// A store on disk does not find these records again at its next start, once its log is durable up to the present end.
    /// While the log has no room, nothing is forgotten, and `first` is returned: try again later.
    fn forget(&mut self, first: Token, last: Token, budget: usize) -> Option<Token>;

    /// Forgets deletions and ended records with versions up to `through`, when no older version of their
    /// keys can arrive any more. Checks about `budget` index slots from `from` on; returns the next token.
    ///
    /// For a store with [`Tombstones::Keep`]. A store on disk may find some of them again at its next start.
    fn forget_dead(&mut self, from: Token, through: Version, budget: usize) -> Option<Token>;

    /// Sets another key for tokens. Returns false when the store has keys or tombstones, and so
    /// cannot change it. A store on disk takes any key when it is opened.
    fn rekey(&mut self, token_key: &TokenKey) -> bool {
        let _ = token_key;
        false
    }
}

/// Walks over all keys of a store, and figures about them.
#[delegatable_trait]
pub trait Keyspace {
    /// Visits live records in token order from `from` on, until about `budget` index slots were
    /// checked. Whole buckets are visited, so a walk makes progress with any budget. Returns the
    /// next token; `None` at the end of the range. When records must be read from disk first, none
    /// is visited.
    ///
    /// Cursors of clients stand where the lowest 11 bits of a token are 0, so steps should end there where they can.
    /// A `from` before the store's range starts at its beginning; one after it is the end.
    ///
    /// A record that exists from the first to the last call of a walk is visited once, whatever is
    /// written in between. No record is visited twice.
    fn walk(
        &mut self,
        from: Token,
        budget: usize,
        now: WallTime,
        visit: &mut dyn FnMut(Entry<'_>),
    ) -> Step<Option<Token>>;

    /// Visits live keys of a range in the order of their bytes, until about `budget` keys were checked. Returns the
    /// key from which to go on; `None` at the end of the range. What a walk promises holds here too.
    ///
    /// `None` instead of a step when the store does not keep this order: [`Keyspace::walk`] finds the keys.
    fn walk_range(
        &mut self,
        range: &KeyRange,
        budget: usize,
        now: WallTime,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Option<Step<Option<Vec<u8>>>> {
        let _ = (range, budget, now, visit);
        None
    }

    /// Collects records that had expired by `now`, in about `budget` index slots: with [`Tombstones::Keep`]
    /// their values are freed, and versions and expiries stay; otherwise the records are forgotten. A
    /// replica passes a `now` that has passed on every clock. Returns how many it collected. Repeated calls
    /// go round the whole store; parts without expired records cost nearly nothing.
    fn collect_expired(&mut self, budget: usize, now: WallTime) -> usize;

    /// A live record drawn nearly at random; `None` when none was found.
    fn random(&mut self, now: WallTime) -> Step<Option<Entry<'_>>>;

    /// Time since the last [`Records::get`] or write of the key, in whole seconds. Times of at
    /// least eight hours can be told apart; longer ones read as the longest. Needs
    /// [`Keyspace::collect_expired`] to go round the store every eight minutes. `None` without a
    /// value.
    fn idle_time(&self, token: Token, key: &[u8], now: WallTime) -> Option<Duration>;

    /// Recent uses of the key, on a scale from 0 to 15; `None` when the store does not count them.
    fn frequency(&self, token: Token) -> Option<u8>;

    /// Bytes of memory that the record of `key` takes, with its index slot and the allocator's rounding.
    fn record_bytes(&self, token: Token, key: &[u8], now: WallTime) -> Option<u64>;

    /// Removes all records with versions up to `version`, which becomes the floor. The time depends
    /// on the newer records that stay, not on the removed ones: their memory may be freed in steps,
    /// in later calls of [`Records::apply`] and [`Keyspace::collect_expired`], and counts until then.
    ///
    /// # Errors
    ///
    /// [`Error`]; no record was removed.
    fn clear(&mut self, version: Version) -> Result<(), Error>;

    /// The counters and sizes of the store.
    fn stats(&self) -> Stats;

    /// Sets the counters "since the last reset" to zero.
    fn reset_stats(&mut self);

    /// Changes the memory limit and the reaction to it, from the next write on.
    fn set_memory_limit(&mut self, memory_bytes_max: Option<u64>, eviction: Eviction);
}

/// The store of one shard: all of its parts.
///
/// A store that is made of another one forwards the parts in which it does not differ, with the macro of `ambassador`:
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

/// All that calls of a store's parts need, and what forwards them: the traits, the types in their signatures, and the
/// macros of `ambassador`.
pub mod parts {
    pub use std::time::Duration;

    pub use gridkv_cluster::anti_entropy::Stretch;
    pub use gridkv_cluster::{Instant, Mutation, Token, TokenKey, ValueType, Version, WallTime};

    pub use super::{
        Accepted, Applied, Entry, Error, Eviction, KeyRange, Keyspace, Log, LogPosition, LogStats,
        Lookup, Observer, Patch, ReadError, Record, Records, Replicable, Reporting, Reserve, Stats,
        Step, Ticket, ambassador_impl_Keyspace, ambassador_impl_Log, ambassador_impl_Records,
        ambassador_impl_Replicable,
    };
    // Also where something else has the name.
    pub use super::{Keyspace as _, Log as _, Records as _, Replicable as _};
}
