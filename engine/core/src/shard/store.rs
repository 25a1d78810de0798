//! A shard's access to its store: the reads and writes of commands, and their waits.

use std::sync::atomic::Ordering;
use std::time::Duration;

use gridkv_cluster::{Mutation, NodeId, Token, ValueType, Version, WallTime};
use gridkv_storage::{
    Accepted, Applied, Entry, Error as StoreError, Eviction, KeyRange, Lookup, OnDisk, Step,
};

use super::task_reads::Usage;
use super::{Key, Overlay, Role, SMALL_VALUE_BYTES, Shard, parse_integer};
use crate::KEY_BYTES_MAX;
use crate::account::WorkBudget;
use crate::error::{Error, Result};

/// Maximum total size of the values that a transaction requests from disk at once.
const READ_BATCH_BYTES_MAX: usize = 256 << 20;

/// The largest scratch buffer that a shard keeps. Allocating one for each rewrite of a growing
/// value would leave resident pages behind in every size class of the allocator.
const SCRATCH_BYTES_MAX: usize = 4 << 20;
/// A scratch buffer up to this size is kept as it is.
const SMALL_SCRATCH_BYTES: usize = 128 << 10;

/// The operations of commands. Keys carry the tokens that were computed to find the shard.
#[doc(hidden)] // For drivers only; not part of the embedded API.
impl Shard {
    /// Returns true if the key has a value, without loading it. Counts as an access to the key.
    pub(crate) fn touch(&mut self, key: Key<'_>) -> Result<bool> {
        if self.is_in_overlay(key) {
            return self.read_overlay(key, Usage::Touch).map(|record| record.is_some());
        }
        if self.has_log {
            self.hold_for_key(key);
            self.load_if_unknown(key)?;
        }
        if self.changed_keys.directory().is_tracked() {
            return self.touch_tracked(key);
        }
        let lookup = self.replica.store_mut().get(key.token, key.bytes, self.now);
        is_present(lookup).map_err(|OnDisk| self.missing.need_record(key.token, key.bytes))
    }

    /// [`Shard::touch`] for when a client may cache the result, which must then be invalidated when
    /// the record expires.
    #[cold]
    fn touch_tracked(&mut self, key: Key<'_>) -> Result<bool> {
        let store = self.replica.store_mut();
        let expiry = match store.get(key.token, key.bytes, self.now) {
            Lookup::Absent => return Ok(false),
            Lookup::Found(record) => Some(record.expires_at),
            Lookup::OnDisk => store.expiry_on_disk(key.token, key.bytes),
            Lookup::Unknown => None,
        };
        let Some(expires_at) = expiry else {
            return self.peek(key).map(|record| record.is_some());
        };
        self.changed_keys.on_cached(key.bytes, None, expires_at, self.now);
        Ok(true)
    }

    /// Returns true if the key has a value, without loading it. Does not count as an access.
    #[inline]
    pub(crate) fn contains(&mut self, key: Key<'_>) -> Result<bool> {
        if self.is_in_overlay(key) {
            return self.read_overlay(key, Usage::Version).map(|record| record.is_some());
        }
        if self.has_log {
            self.hold_for_key(key);
            self.load_if_unknown(key)?;
        }
        let lookup = self.replica.store().peek(key.token, key.bytes, self.now);
        is_present(lookup).map_err(|OnDisk| self.missing.need_record(key.token, key.bytes))
    }

    /// Writes a string. Returns true if it replaced a value. The caller must handle an expiry in
    /// the past.
    #[inline]
    pub fn write(
        &mut self,
        key: Key<'_>,
        value: &[u8],
        expires_at: Option<WallTime>,
    ) -> Result<bool> {
        self.write_record(key, ValueType::String, value, expires_at)
    }

    #[inline]
    pub(super) fn write_record(
        &mut self,
        key: Key<'_>,
        value_type: ValueType,
        value: &[u8],
        expires_at: Option<WallTime>,
    ) -> Result<bool> {
        // `apply` assigns the version.
        let version = Version::ZERO;
        let mutation =
            Mutation { key: key.bytes, value: Some(value), value_type, version, expires_at };
        self.budget.add(value.len());
        self.check_sizes(key, value)?;
        if value.len() > SMALL_VALUE_BYTES {
            self.longest_value.fetch_max(value.len(), Ordering::Relaxed);
        }
        self.apply(key.token, mutation)
    }

    /// Writes a [hidden record](gridkv_cluster::model::token::hidden). `max_value` does not apply.
    pub(super) fn write_hidden(
        &mut self,
        key: Key<'_>,
        value: &[u8],
        expires_at: Option<WallTime>,
    ) -> Result<()> {
        self.budget.add(value.len());
        let mutation = Mutation::new(key.bytes, Some(value), Version::ZERO);
        self.apply(key.token, mutation.with_expiry(expires_at)).map(drop)
    }

    /// Writes a value, or deletes the key if the expiry is in the past.
    #[inline]
    pub(crate) fn write_or_remove(
        &mut self,
        key: Key<'_>,
        value: &[u8],
        expires_at: Option<WallTime>,
    ) -> Result<bool> {
        if expires_at.is_none_or(|time| time > self.now) {
            self.write(key, value, expires_at)
        } else if self.is_dry_run() {
            // Reading the old value would turn this into a read-modify-write, regardless of the
            // client's consistency level.
            self.check_sizes(key, value)?;
            self.write_overlay(key.token, deletion(key))
        } else {
            self.remove(key)
        }
    }

    /// Checks the size limits of a key and a value, and that the key is not reserved.
    pub(crate) fn check_sizes(&self, key: Key<'_>, value: &[u8]) -> Result<()> {
        key.check_writable()?;
        if key.bytes.len() > KEY_BYTES_MAX {
            return Err(Error::KeyTooLarge { bytes: key.bytes.len(), max_bytes: KEY_BYTES_MAX });
        }
        if value.len() > self.value_bytes_max {
            let max_bytes = self.value_bytes_max;
            return Err(Error::ValueTooLarge { bytes: value.len(), max_bytes });
        }
        Ok(())
    }

    /// Deletes a key. Returns whether it had a value; if not, nothing is written.
    #[inline]
    pub fn remove(&mut self, key: Key<'_>) -> Result<bool> {
        key.check_writable()?;
        if !self.contains(key)? {
            if self.leader_slot().is_some() && !self.token_key.is_tagged(key.bytes) {
                self.batch.absent.push((key.token, key.bytes.into()));
            }
            return Ok(false);
        }
        self.apply(key.token, deletion(key))
    }

    /// Returns the version of the key's value, without loading it. Does not count as an access.
    pub fn version_of(&mut self, key: Key<'_>) -> Result<Option<Version>> {
        if self.is_in_overlay(key) {
            return Ok(self.read_overlay(key, Usage::Version)?.map(|record| record.version));
        }
        if !self.contains(key)? {
            return Ok(None);
        }
        match self.replica.store_mut().accepted(key.token, key.bytes) {
            Accepted::Value(record) => Ok(Some(record.version)),
            Accepted::OnDisk(version) => Ok(Some(version)),
            Accepted::Unknown => Err(self.missing.need_record(key.token, key.bytes)),
            Accepted::Nothing | Accepted::Deleted(_) | Accepted::Expired(..) => Ok(None),
        }
    }

    /// Appends to the value of `key`, or sets it if there is none. Returns the new length.
    pub(crate) fn append_value(&mut self, key: Key<'_>, suffix: &[u8]) -> Result<usize> {
        let max_bytes = self.value_bytes_max;
        self.rewrite(key, |value, _| {
            let bytes = value.len() + suffix.len();
            if bytes > max_bytes {
                return Err(Error::ValueTooLarge { bytes, max_bytes });
            }
            value.extend_from_slice(suffix);
            Ok((true, bytes))
        })
    }

    /// Sets or removes the expiry by rewriting the value. Returns true if the key had a value. A
    /// time in the past deletes the key.
    pub(crate) fn set_expiry(
        &mut self,
        key: Key<'_>,
        expires_at: Option<WallTime>,
    ) -> Result<bool> {
        if expires_at.is_some_and(|time| time <= self.now) {
            return self.remove(key);
        }
        self.with_scratch(|shard, scratch| {
            let Some(record) = shard.peek(key)? else { return Ok(false) };
            let value_type = record.value_type;
            scratch.extend_from_slice(record.value);
            shard.write_as(key, value_type, scratch, expires_at)
        })
    }

    /// Rewrites a string, keeping its expiry. `change` receives a copy of the value and whether the
    /// key exists. It returns whether to write the copy back, and the caller's result.
    pub(crate) fn rewrite<T, E: From<Error>>(
        &mut self,
        key: Key<'_>,
        change: impl FnOnce(&mut Vec<u8>, bool) -> Result<(bool, T), E>,
    ) -> Result<T, E> {
        self.with_scratch(|shard, scratch| {
            let current = shard.read(key)?;
            let expires_at = current.and_then(|record| record.expires_at);
            scratch.extend_from_slice(current.map(|record| record.value).unwrap_or_default());
            let (must_write, result) = change(scratch, current.is_some())?;
            if must_write {
                shard.write(key, scratch, expires_at)?;
            }
            Ok(result)
        })
    }

    pub fn increment_value(&mut self, key: Key<'_>, delta: i64) -> Result<i64> {
        self.rewrite(key, |value, exists| {
            let current =
                if exists { parse_integer(value).ok_or(Error::NotAnInteger)? } else { 0 };
            let sum = current.checked_add(delta).ok_or(Error::Overflow)?;
            value.clear();
            value.extend_from_slice(itoa::Buffer::new().format(sum).as_bytes());
            Ok((true, sum))
        })
    }

    /// Assigns a version to a mutation and applies it.
    pub(super) fn apply(&mut self, token: Token, mut mutation: Mutation<'_>) -> Result<bool> {
        if self.overlay.is_some() {
            return self.write_overlay(token, mutation);
        }
        let key = Key { bytes: mutation.key, token };
        if self.has_log {
            self.check_condemned()?;
            self.load_if_unknown(key)?;
        }
        mutation.version = self.clock.tick(self.now);
        match self.replica.apply(key.token, &mutation, self.now) {
            Ok(Applied::Won { replaced }) => {
                self.on_write();
                Ok(replaced)
            }
            Ok(Applied::Superseded) => panic!("a new version supersedes all earlier ones"),
            Err(StoreError::OutOfMemory { .. } | StoreError::DiskFull)
                if self.role == Role::Consumer =>
            {
                let (replaced, batch) = (self.contains(key)?, [(token, mutation)]);
                self.admit(&batch, self.role)?;
                self.apply_all(&batch);
                Ok(replaced)
            }
            Err(error) => Err(self.on_store_error(error)),
        }
    }

    /// Converts the store's rejection of a write into the caller's error.
    pub(super) fn on_store_error(&mut self, error: StoreError) -> Error {
        match error {
            StoreError::Busy(ticket) => self.missing.need_ticket(ticket),
            StoreError::DiskFull => Error::DiskFull,
            StoreError::LogFailed => Error::LogFailed,
            StoreError::OutOfMemory { used_bytes, max_bytes, needed_bytes } => {
                self.replica.set_rejected_bytes(needed_bytes);
                Error::OutOfMemory { used_bytes, max_bytes }
            }
            StoreError::TooLarge { value_bytes, .. } => {
                Error::ValueTooLarge { bytes: value_bytes, max_bytes: self.value_bytes_max }
            }
        }
    }

    pub(crate) fn latest_version(&self) -> Version {
        if self.is_in_batch() {
            return self.batch.version;
        }
        if let Some(Overlay::DryRun(dry_run)) = &self.overlay {
            return dry_run.version;
        }
        Version { timestamp: self.clock.latest(), node: NodeId(0) }
    }

    /// Runs `work` with the emptied scratch buffer. A buffer that has grown large is then replaced
    /// by one of a fixed size, whose pages become resident only when used.
    pub(super) fn with_scratch<T>(&mut self, work: impl FnOnce(&mut Self, &mut Vec<u8>) -> T) -> T {
        let mut scratch = std::mem::take(&mut self.scratch);
        scratch.clear();
        let result = work(self, &mut scratch);
        let is_reused = matches!(scratch.capacity(), 0..=SMALL_SCRATCH_BYTES | SCRATCH_BYTES_MAX);
        self.scratch = if is_reused { scratch } else { Vec::with_capacity(SCRATCH_BYTES_MAX) };
        result
    }

    pub(crate) const fn budget(&self) -> &WorkBudget {
        &self.budget
    }

    /// Returns true if the current call has requested as many records as may be read at once.
    pub(crate) fn is_read_batch_full(&self) -> bool {
        let value_bytes = self.longest_value.load(Ordering::Relaxed).max(SMALL_VALUE_BYTES);
        self.missing.records.len() * value_bytes >= READ_BATCH_BYTES_MAX
    }

    pub(crate) fn set_now(&mut self, now: WallTime) {
        self.now = now;
    }

    pub(crate) fn prefetch(&self, tokens: &[Token]) {
        self.replica.store().prefetch(tokens);
    }

    /// Removes values that had expired by `cutoff`.
    pub(crate) fn collect_expired(&mut self, budget: usize, cutoff: WallTime) -> usize {
        self.sweep_views();
        self.replica.store_mut().collect_expired(budget, cutoff)
    }

    /// Visits about `budget` index slots in token order. Returns the token at which to resume.
    pub fn scan(
        &mut self,
        from: Token,
        budget: usize,
        visit: &mut dyn FnMut(Entry<'_>),
    ) -> Result<Option<Token>> {
        self.hold_for_scan();
        match self.replica.store_mut().scan(from, budget, self.now, visit) {
            Step::Done(next) => Ok(next),
            Step::Loading(ticket) => Err(self.missing.need_ticket(ticket)),
        }
    }

    /// Visits keys in byte order: see [`gridkv_storage::Keyspace::scan_range`]. Returns `None` if
    /// the shard does not keep that order.
    pub fn scan_range(
        &mut self,
        range: &KeyRange,
        budget: usize,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Result<Option<Option<Vec<u8>>>> {
        self.hold_for_scan();
        match self.replica.store_mut().scan_range(range, budget, self.now, visit) {
            None => Ok(self.scan_view(range, budget, visit)),
            Some(Step::Done(next)) => Ok(Some(next)),
            Some(Step::Loading(ticket)) => Err(self.missing.need_ticket(ticket)),
        }
    }

    pub fn random_key(&mut self) -> Result<Option<Vec<u8>>> {
        self.hold_for_scan();
        match self.replica.store_mut().random(self.now) {
            Step::Done(entry) => Ok(entry.map(|entry| entry.key.to_vec())),
            Step::Loading(ticket) => Err(self.missing.need_ticket(ticket)),
        }
    }

    pub(crate) fn idle_time(&mut self, key: Key<'_>) -> Result<Option<Duration>> {
        self.inspect(key, |shard, it| {
            shard.replica.store().idle_time(it.token, it.bytes, shard.now)
        })
    }

    /// Returns a property of a stored record that its copy does not have.
    pub(crate) fn inspect<T: Send + 'static>(
        &mut self,
        key: Key<'_>,
        property: fn(&Self, Key<'_>) -> T,
    ) -> Result<T> {
        let (bytes, token) = (key.bytes.to_vec(), key.token);
        self.query(token, None, move |shard| Ok(property(shard, Key { bytes: &bytes, token })))
    }

    pub(crate) fn frequency(&mut self, key: Key<'_>) -> Result<Option<u8>> {
        self.inspect(key, |shard, key| shard.replica.store().frequency(key.token))
    }

    pub fn record_bytes(&self, key: Key<'_>) -> Option<u64> {
        self.replica.store().record_bytes(key.token, key.bytes, self.now)
    }

    pub(crate) fn value_bytes_max(&self) -> usize {
        self.value_bytes_max
    }

    pub(crate) fn clear(&mut self) -> Result<()> {
        self.check_condemned()?;
        let version = self.clock.tick(self.now);
        self.replica.clear(version).map_err(|error| self.on_store_error(error))?;
        self.owners.on_cleared(..);
        self.database_use.clear();
        self.on_markers_cleared();
        self.on_write();
        Ok(())
    }

    pub fn reset_stats(&mut self) {
        self.sharing.iter_mut().for_each(|it| it.reset_stats());
        self.replica.store_mut().reset_stats();
        self.evictions.count = 0;
    }

    pub fn set_memory_limit(&mut self, node_bytes_max: Option<u64>, eviction: Eviction) {
        let shard_bytes_max = node_bytes_max.map(|bytes| bytes / u64::from(self.shard_count));
        self.memory_limit = shard_bytes_max.map(|bytes| (bytes, eviction));
        self.replica.store_mut().set_memory_limit(shard_bytes_max, eviction);
        self.evictions.configure(self.replica.store().charged_bytes().map(|_| eviction));
    }
}

const fn deletion(key: Key<'_>) -> Mutation<'_> {
    Mutation::new(key.bytes, None, Version::ZERO)
}

/// Returns whether a lookup found a value, in memory or on disk.
fn is_present(lookup: Lookup<'_>) -> Result<bool, OnDisk> {
    match lookup {
        Lookup::Found(_) | Lookup::OnDisk => Ok(true),
        Lookup::Absent => Ok(false),
        Lookup::Unknown => Err(OnDisk),
    }
}
