//! The reads and writes of stored records.

use std::sync::atomic::Ordering;

use gridkv_cluster::model::field_expiries;
use gridkv_cluster::wire::stream::LogCursor;
use gridkv_cluster::{Mutation, Token, ValueType, Version, WallTime};
use gridkv_storage::{
    Accepted, Applied, Entry, Error as StoreError, KeyOrder, KeyRange, Lookup, OnDisk, Record, Step,
};

use super::{Key, Role, SMALL_VALUE_BYTES, Shard, Store};
use crate::account::WorkBudget;
use crate::error::{Error, Halt, Result, Wait};
use crate::pubsub::changed::ChangedKeys;

/// Maximum total size of the values that a transaction requests from disk at once.
const READ_BATCH_BYTES_MAX: usize = 256 << 20;

impl Store {
    /// Looks up a record. `TOUCH` selects whether that counts as an access for eviction.
    #[inline(always)]
    pub(super) fn lookup<const TOUCH: bool>(&mut self, key: Key<'_>) -> Result<Option<Record<'_>>> {
        if self.shard.has_log {
            self.prepare_read(key)?;
        }
        let Shard { replica, budget, changed_keys, now, .. } = &mut self.shard;
        let lookup = if TOUCH {
            replica.store_mut().get(key.token, key.bytes, *now)
        } else {
            replica.store().peek(key.token, key.bytes, *now)
        };
        match lookup {
            Lookup::Found(record) => Ok(Some(
                RecordDecoder { budget, changed_keys, now: *now }.decode(key.bytes, record),
            )),
            Lookup::Absent => Ok(None),
            Lookup::OnDisk | Lookup::Unknown => Err(self.missing.need_record(key.token, key.bytes)),
        }
    }

    /// Like [`Self::lookup`], for a page. It does not hold the reply, and is no access.
    #[inline]
    pub(super) fn peek_page(&mut self, key: Key<'_>) -> Result<Option<&[u8]>> {
        if self.is_blocking {
            self.prepare_read(key)?;
        }
        match self.shard.replica.store().peek(key.token, key.bytes, self.shard.now) {
            Lookup::Found(record) => {
                self.shard.budget.add(record.value.len());
                Ok(Some(record.value))
            }
            Lookup::Absent => Ok(None),
            Lookup::OnDisk | Lookup::Unknown => Err(self.missing.need_record(key.token, key.bytes)),
        }
    }

    /// Writes a tombstone for an absent key, without reporting a change.
    pub(crate) fn erase(&mut self, key: Key<'_>) -> Result<()> {
        let Shard { replica, clock, now, .. } = &mut self.shard;
        let tombstone = Mutation::new(key.bytes, None, clock.tick(*now));
        let applied = replica.erase(key.token, &tombstone, *now);
        applied.map(|()| self.on_write()).map_err(|error| self.on_store_error(error))
    }

    /// Returns true if the key has a value, without loading it. Counts as an access to the key.
    pub(crate) fn touch(&mut self, key: Key<'_>) -> Result<bool> {
        if self.shard.has_log {
            self.hold_for_key(key);
            self.load_if_unknown(key)?;
        }
        if self.shard.changed_keys.directory().is_tracked() {
            return self.touch_tracked(key);
        }
        let lookup = self.shard.replica.store_mut().get(key.token, key.bytes, self.shard.now);
        is_present(lookup).map_err(|OnDisk| self.missing.need_record(key.token, key.bytes))
    }

    /// [`Self::touch`] for when a client may cache the result, which must then be invalidated when
    /// the record expires.
    #[cold]
    fn touch_tracked(&mut self, key: Key<'_>) -> Result<bool> {
        let store = self.shard.replica.store_mut();
        let expiry = match store.get(key.token, key.bytes, self.shard.now) {
            Lookup::Absent => return Ok(false),
            Lookup::Found(record) => Some(record.expires_at),
            Lookup::OnDisk => store.expiry_on_disk(key.token, key.bytes),
            Lookup::Unknown => None,
        };
        let Some(expires_at) = expiry else {
            return self.lookup::<false>(key).map(|record| record.is_some());
        };
        self.shard.changed_keys.on_cached(key.bytes, None, expires_at, self.shard.now);
        Ok(true)
    }

    /// Returns true if the key has a value, without loading it. Does not count as an access.
    #[inline]
    pub(crate) fn contains(&mut self, key: Key<'_>) -> Result<bool> {
        if self.shard.has_log {
            self.hold_for_key(key);
            self.load_if_unknown(key)?;
        }
        let lookup = self.shard.replica.store().peek(key.token, key.bytes, self.shard.now);
        is_present(lookup).map_err(|OnDisk| self.missing.need_record(key.token, key.bytes))
    }

    /// Requests the record of a key that is going to be overwritten, if the store needs it for that.
    #[inline]
    pub(crate) fn prepare_write(&mut self, key: Key<'_>) -> Result<()> {
        if self.shard.has_unknown_keys { self.contains(key).map(drop) } else { Ok(()) }
    }

    /// Returns the version of the key's value, without loading it. Does not count as an access.
    pub fn version_of(&mut self, key: Key<'_>) -> Result<Option<Version>> {
        if !self.contains(key)? {
            return Ok(None);
        }
        match self.shard.replica.store_mut().accepted(key.token, key.bytes) {
            Accepted::Value(record) => Ok(Some(record.version)),
            Accepted::OnDisk(version) => Ok(Some(version)),
            Accepted::Unknown => Err(self.missing.need_record(key.token, key.bytes)),
            Accepted::Nothing | Accepted::Deleted(_) | Accepted::Expired(..) => Ok(None),
        }
    }

    /// Returns the expiry of the key's value, if it is known without loading that.
    pub(crate) fn known_expiry(&self, key: Key<'_>) -> Option<WallTime> {
        let store = self.shard.replica.store();
        match store.peek(key.token, key.bytes, self.shard.now) {
            Lookup::Found(record) => record.expires_at,
            Lookup::OnDisk => store.expiry_on_disk(key.token, key.bytes).flatten(),
            Lookup::Absent | Lookup::Unknown => None,
        }
    }

    /// Assigns a version to a mutation and applies it.
    pub(super) fn apply(
        &mut self,
        token: Token,
        mut mutation: Mutation<'_>,
        role: Role,
    ) -> Result<()> {
        if self.shard.has_log {
            self.shard.check_writable()?;
            self.load_if_unknown(Key { bytes: mutation.key, token })?;
        }
        self.await_lent_memory(std::iter::once(&mutation))?;
        mutation.version = self.shard.clock.tick(self.shard.now);
        match self.shard.replica.apply(token, &mutation, self.shard.now) {
            Ok(Applied::Won { .. }) => {
                self.on_write();
                Ok(())
            }
            Ok(Applied::Superseded) => panic!("a new version supersedes all earlier ones"),
            Err(error) => self.on_rejected(token, &mutation, role, error),
        }
    }

    /// Handles a rejected write. That of a consumer may use the reserves.
    #[cold]
    fn on_rejected(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        role: Role,
        error: StoreError,
    ) -> Result<()> {
        let is_full = matches!(error, StoreError::OutOfMemory { .. } | StoreError::DiskFull);
        if is_full && role >= Role::Consumer {
            return self.commit(&[(token, *mutation)], role);
        }
        Err(self.on_store_error(error))
    }

    /// Converts the store's rejection of a write into the caller's error.
    pub(crate) fn on_store_error(&mut self, error: StoreError) -> Halt {
        let error = match error {
            StoreError::Busy(ticket) => return self.missing.need_ticket(ticket, Wait::Space),
            StoreError::DiskFull => Error::DiskFull,
            StoreError::LogFailed => Error::LogFailed,
            StoreError::OutOfMemory { used_bytes, max_bytes, needed_bytes } => {
                self.shard.replica.set_rejected_bytes(needed_bytes);
                Error::OutOfMemory { used_bytes, max_bytes }
            }
            StoreError::TooLarge { value_bytes, .. } => {
                Error::ValueTooLarge { bytes: value_bytes, max_bytes: self.shard.value_bytes_max }
            }
        };
        error.into()
    }

    /// Returns true if the current call has requested as many records as may be read at once. One of an
    /// unknown size counts as the longest value. The caller must limit the total of the known sizes.
    pub(crate) fn is_read_batch_full(&self) -> bool {
        let (store, records) = (self.shard.replica.store(), &self.missing.records);
        let is_full_of = |value_bytes: usize| records.len() * value_bytes >= READ_BATCH_BYTES_MAX;
        is_full_of(SMALL_VALUE_BYTES)
            || (is_full_of(self.shard.longest_value.load(Ordering::Relaxed))
                && records.last().is_some_and(|(token, key)| store.bytes_on_disk(*token, key) == 0))
    }

    /// Visits about `budget` index slots in token order. Returns the token at which to resume.
    pub fn scan(
        &mut self,
        from: Token,
        budget: usize,
        visit: &mut dyn FnMut(Entry<'_>),
    ) -> Result<Option<Token>> {
        self.hold_for_scan();
        let mut last = from;
        let visit = &mut |entry: Entry<'_>| {
            last = entry.token;
            visit(entry);
        };
        match self.shard.replica.store_mut().scan(from, budget, self.shard.now, visit) {
            // Resume slightly earlier if a cursor can represent that position and no key repeats.
            Step::Done(next) => Ok(next.map(|next| {
                let aligned = Token(next.0 & u64::MAX << super::CURSOR_OMITTED_BITS);
                if aligned > last { aligned } else { next }
            })),
            Step::Loading(ticket) => Err(self.missing.need_ticket(ticket, Wait::Disk)),
        }
    }

    /// Visits some keys in the order of the log: see [`gridkv_storage::Replicable::scan_log_keys`]. `rest` is `None`
    /// at the start, and otherwise the previous result. Returns `None` at the end, or if all values are in memory.
    pub fn scan_log(
        &mut self,
        rest: Option<(LogCursor, LogCursor)>,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Result<Option<(LogCursor, LogCursor)>> {
        let store = self.shard.replica.store_mut();
        let Some((from, end)) = rest else {
            let is_cold = store.log_stats().is_some_and(|log| {
                log.unrepaired_count > 0
                    || store.stats().payload_bytes > log.cache_bytes + log.dirty_bytes
            });
            return Ok(is_cold.then(|| (LogCursor::default(), store.survey_log(&|_| false).0.end)));
        };
        match store.scan_log_keys(from, end, visit) {
            Step::Done(next) => Ok((next < end).then_some((next, end))),
            Step::Loading(ticket) => Err(self.missing.need_ticket(ticket, Wait::Disk)),
        }
    }

    /// Visits keys in byte order: see [`gridkv_storage::Keyspace::scan_range`]. Returns `None` if
    /// the shard does not keep that order. Waits until any flushed values have been reclaimed.
    pub fn scan_range(
        &mut self,
        range: &KeyRange,
        order: KeyOrder,
        budget: usize,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Result<Option<Option<Vec<u8>>>> {
        if self.shard.is_reclaiming() {
            self.reclaim_flushed()?;
            return Err(self.pause());
        }
        self.hold_for_scan();
        match self.shard.replica.store_mut().scan_range(range, order, budget, self.shard.now, visit)
        {
            None => Ok(None),
            Some(Step::Done(next)) => Ok(Some(next)),
            Some(Step::Loading(ticket)) => Err(self.missing.need_ticket(ticket, Wait::Disk)),
        }
    }

    /// Returns a random key, or `None` if the shard has none.
    pub fn random_key(&mut self) -> Result<Option<Vec<u8>>> {
        self.hold_for_scan();
        match self.shard.replica.store_mut().random(self.shard.now) {
            Step::Done(entry) => Ok(entry.map(|entry| entry.key.to_vec())),
            Step::Loading(ticket) => Err(self.missing.need_ticket(ticket, Wait::Disk)),
        }
    }

    pub(crate) fn clear(&mut self) -> Result<()> {
        self.shard.check_writable()?;
        let version = self.shard.clock.tick(self.shard.now);
        self.shard.replica.clear(version).map_err(|error| self.on_store_error(error))?;
        self.shard.owners.on_cleared(..);
        self.shard.update_flush_gate();
        self.on_markers_cleared();
        self.on_write();
        Ok(())
    }
}

/// Returns whether a lookup found a value, in memory or on disk.
fn is_present(lookup: Lookup<'_>) -> Result<bool, OnDisk> {
    match lookup {
        Lookup::Found(_) | Lookup::OnDisk => Ok(true),
        Lookup::Absent => Ok(false),
        Lookup::Unknown => Err(OnDisk),
    }
}

/// Converts a stored record into the form that commands see.
pub(super) struct RecordDecoder<'a> {
    pub(super) budget: &'a WorkBudget,
    pub(super) changed_keys: &'a ChangedKeys,
    pub(super) now: WallTime,
}

impl RecordDecoder<'_> {
    #[inline(always)]
    pub(super) fn decode<'r>(&self, key: &[u8], mut record: Record<'r>) -> Record<'r> {
        self.budget.add(record.value.len());
        if record.value_type != ValueType::String || record.expires_at.is_some() {
            if record.value_type == ValueType::Legacy {
                (record.value_type, record.value) = ValueType::decode_legacy(record.value);
            }
            record.expires_at = Self::key_expiry(self.changed_keys, self.now, key, record);
        }
        record
    }

    /// Returns the expiry of the key and sets the timer for client-side caches. Kept out of line,
    /// so that reads of plain strings do not pay for it.
    #[inline(never)]
    fn key_expiry(
        changed_keys: &ChangedKeys,
        now: WallTime,
        key: &[u8],
        record: Record<'_>,
    ) -> Option<WallTime> {
        let hash = (record.value_type == ValueType::Hash).then_some(record.value);
        if changed_keys.directory().is_tracked() {
            changed_keys.on_cached(key, hash, record.expires_at, now);
        }
        field_expiries::key_expiry(record.value_type, record.value, record.expires_at)
    }
}
