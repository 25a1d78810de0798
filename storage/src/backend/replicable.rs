//! The part of a store that only a member of a cluster uses.

use ambassador::delegatable_trait;
use gridkv_cluster::anti_entropy::{Stalled, TokenRange};
use gridkv_cluster::wire::stream::{LogCursor, Sample, Survey};
use gridkv_cluster::{Mutation, Token, TokenKey, Version, WallTime};

use super::{Accepted, Error, HeadKey, Step};

/// The additional operations that a replica needs: access to accepted records, including
/// tombstones, and to version watermarks.
#[delegatable_trait]
pub trait Replicable {
    /// Returns the accepted record of a key, even if it has expired. Like [`Records::peek`](super::Records::peek), it has
    /// no side effects.
    fn accepted(&mut self, token: Token, key: &[u8]) -> Accepted<'_>;

    /// Returns the floor. The store rejects versions up to the floor for keys that it does not
    /// hold.
    fn floor(&self) -> Version;

    /// Returns the highest version known to have been passed to [`Keyspace::clear`](super::Keyspace::clear). The record of
    /// that call may have been lost.
    fn cleared(&self) -> Version {
        self.floor()
    }

    /// Replaces the *head* of a slot, its opaque consensus state, or a part of it. `None` removes it.
    /// Costs one WAL append and no disk read. A store without a WAL does nothing.
    ///
    /// The head is durable at [`Log::appended`](super::Log::appended). If it is recovered, so is every mutation and head
    /// before it. Heads are local to the store: they are not scanned, counted, cleared, purged or
    /// restored from a snapshot.
    ///
    /// # Errors
    ///
    /// Any [`Error`] except [`Error::OutOfMemory`]; the head is unchanged. On a full disk, a head
    /// of up to [`RESERVED_HEAD_BYTES_MAX`](super::RESERVED_HEAD_BYTES_MAX) is admitted like a deletion, unless it is a part or many
    /// others are open. So is a larger one of which only the last bytes change, as they do in an election.
    fn put_head(&mut self, key: HeadKey, head: Option<&[u8]>) -> Result<(), Error>;

    /// Returns true if a batch of about `bytes` bytes is too large for the reserve. The store sets space
    /// aside for it only if it is logged with whole records, in the head of its own slot.
    fn exceeds_reserve(&self, _bytes: usize) -> bool {
        false
    }

    /// Checks that the memory suffices for a batch that is admitted in parts and applied later.
    /// `earlier` is the result for its previous part, or 0. A store without a limit need not check.
    ///
    /// # Errors
    ///
    /// The same as [`Records::admit`](super::Records::admit), or as [`Records::admit_consumer`](super::Records::admit_consumer) if `is_consumer` is set.
    fn admit_growth(
        &mut self,
        _part: &[(Token, Mutation<'_>)],
        earlier: i64,
        _is_consumer: bool,
        _now: WallTime,
    ) -> Result<i64, Error> {
        Ok(earlier)
    }

    /// Returns the heads that were recovered when the store was opened, in key order. Later calls
    /// return none. Unless [`LogStats::lost_count`](super::LogStats::lost_count) is zero, heads may be missing or outdated.
    fn take_heads(&mut self) -> Vec<(HeadKey, Vec<u8>)>;

    /// Returns the highest version that the store has ever applied, including before a restart.
    fn version_max(&self) -> Version {
        Version::ZERO
    }

    /// Like [`Keyspace::scan`](super::Keyspace::scan), but visits complete mutations and tombstones, so that another store
    /// that applies them ends up with the same accepted records. An expired record is visited as it
    /// was accepted or, if its value was freed, as a tombstone with an expiry. Only records
    /// selected by `filter` are read and visited; it may be called more than once per record.
    ///
    /// A corrupt record is first reported through a ticket and then skipped.
    fn scan_accepted(
        &mut self,
        from: Token,
        budget: usize,
        filter: &mut dyn FnMut(Token, Version) -> bool,
        visit: &mut dyn FnMut(&Mutation<'_>),
    ) -> Step<Option<Token>>;

    /// Like [`Replicable::scan_accepted`], but may skip any record that is not the
    /// [owner](gridkv_cluster::model::token::hidden::is_owner) of a collection. Used after a restart.
    fn scan_owners(
        &mut self,
        from: Token,
        budget: usize,
        visit: &mut dyn FnMut(&Mutation<'_>),
    ) -> Step<Option<Token>> {
        self.scan_accepted(from, budget, &mut |_, _| true, visit)
    }

    /// Like [`Replicable::scan_accepted`], but visits only tokens and versions, from the first to
    /// the last token of `span`. The caller cannot wait for a ticket, so they are best held in memory.
    ///
    /// # Errors
    ///
    /// A store that reads them from disk fails while that does not respond. The caller tries again later.
    fn scan_versions(
        &self,
        span: TokenRange,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Result<Option<Token>, Stalled>;

    /// Returns the size of the write-ahead log, and a few hundred random records among those that `filter`
    /// selects, in log order. Takes about a millisecond, and reads nothing from disk. With the default,
    /// replicas fetch all records in token order.
    fn survey_log(&mut self, _filter: &dyn Fn(Token) -> bool) -> (Survey, Vec<Sample>) {
        Default::default()
    }

    /// Like [`Replicable::scan_accepted`], in log order from `from` to about `end`, and past the cache. It may
    /// skip any record. A step visits about 256 KiB, and returns the later cursor at which to resume.
    fn scan_log(
        &mut self,
        _from: LogCursor,
        end: LogCursor,
        _filter: &dyn Fn(Token) -> bool,
        _visit: &mut dyn FnMut(&Mutation<'_>),
    ) -> Step<LogCursor> {
        Step::Done(end)
    }

    /// Like [`Replicable::scan_log`], for the keys of clients that have values, including corrupt ones. For a few
    /// seconds, those values are in memory, without displacing others from the cache.
    fn scan_log_keys(
        &mut self,
        _from: LogCursor,
        end: LogCursor,
        _visit: &mut dyn FnMut(&[u8]),
    ) -> Step<LogCursor> {
        Step::Done(end)
    }

    /// Visits the tokens and versions of the values in `span` that scans omit because they are corrupt. Takes time
    /// linear in the number of its records if the store has such values, and constant time otherwise.
    fn scan_corrupt(&self, _span: TokenRange, _visit: &mut dyn FnMut(Token, Version)) {}

    /// Purges the records and tombstones of the tokens from `first` to `last`, which have moved to
    /// other nodes. Examines about `budget` index slots and returns the token at which to resume.
    ///
    /// Once its WAL is durable up to the current end, a disk-backed store does not recover these
    /// records after a restart. While the WAL is out of space, nothing is purged and `first` is
    /// returned; retry later.
    fn purge_range(&mut self, first: Token, last: Token, budget: usize) -> Option<Token>;

    /// Purges tombstones and expired records with versions up to `through`. Call this only when no
    /// older version of their keys can still arrive. Examines about `budget` index slots starting
    /// at `from` and returns the token at which to resume.
    ///
    /// Applies to stores with [`Tombstones::Keep`](super::Tombstones::Keep). A disk-backed store may recover some of the
    /// purged entries after a restart.
    fn purge_tombstones(&mut self, from: Token, through: Version, budget: usize) -> Option<Token>;

    /// Returns the bytes that count towards the memory limit, or `None` if the caller need not evict.
    /// A store with [`Tombstones::Keep`](super::Tombstones::Keep) must not evict by itself, or an older value could return.
    fn charged_bytes(&self) -> Option<u64> {
        None
    }

    /// Proposes a key to evict, other than those that are `excluded`. Changes no record.
    fn victim(
        &mut self,
        _now: WallTime,
        _excluded: &dyn Fn(Token) -> bool,
    ) -> Option<Mutation<'_>> {
        None
    }

    /// Counts a read that any replica has served as an access to the key.
    fn record_access(&mut self, _token: Token, _now: WallTime) {}

    /// Changes the hash key used to compute tokens. Returns false, changing nothing, if the store
    /// holds keys or tombstones. A disk-backed store accepts any hash key when it is opened.
    fn rekey(&mut self, _token_key: &TokenKey) -> bool {
        false
    }
}
