//! Logs a small change of a long value as a [delta], instead of a full
//! *image*.
//!
//! ```text
//!   WAL    | image | ... | delta | ... | delta | ... | image |
//!   index      ^ while the record is dirty               ^ afterwards
//! ```
//!
//! As in PostgreSQL, such a record is *dirty*: it stays in memory until its next image is written, so
//! only recovery reads deltas, and a cold read takes one disk read. An image is written once the
//! deltas outweigh it, the WAL has advanced by two segments, the memory is needed, compaction meets
//! the record, or the store closes.
//!
//! Further changes of a dirty page are *deferred* to the end of the event loop iteration, so that
//! the upper pages of a tree are logged once for many commands.
//!
//! # Invariants
//!
//! - The image and the deltas of a dirty record count as live bytes of their files.
//! - Only a later record in the WAL ends a chain of deltas, also if the record expires. Compaction
//!   may reorder a chain, so the age of its segments proves nothing.
//! - A deferred change has its space in the open commit, and is logged before that is closed.
//! - The changes that one delta combines belong to one millisecond, without a marker between them. No
//!   snapshot or rollback needs a version in between.

mod set;

use gridkv_cluster::model::delta;
use gridkv_cluster::model::mutation::payload_bytes;
use gridkv_cluster::model::token::hidden::{is_hidden, is_lane};
use gridkv_cluster::{Instant, Mutation, Token, WallTime};

pub(super) use self::set::{Dirty, DirtySet, Link};
use super::FileStorage;
use super::format::{Kind, record_bytes, size_u32};
use super::index::{KeyId, Location, RecordMeta};
use super::log::{Append, AppendError, FileState, Priority};
use crate::backend::{Error, Patch, Records as _, Revocable};
use crate::disk::Disk;

/// Dirty records may use this share of the cache size, in addition to the cache.
const CACHE_DIVISOR: u64 = 8;
/// Bounds the work of a shutdown and of a recovery.
const MEMORY_BYTES_MAX: u64 = 64 << 20;
/// An image follows once the deltas have this many times its size.
const CHAIN_FACTOR: usize = 4;
/// An image follows once clients have written this many segments since the first delta.
const AGE_SEGMENTS: u64 = 2;
/// The images that are written per event loop iteration, in bytes.
const IMAGE_BYTES_PER_TICK: usize = 128 << 10;

/// The state of logging deltas.
#[derive(Default)]
pub(super) struct DeltaLog {
    /// The records with deferred changes, and the space that these may need.
    deferred: Vec<Token>,
    deferred_bytes: usize,
    /// The millisecond of their versions.
    deferred_at: WallTime,
    /// Their last logged values.
    bases: Vec<u8>,
    /// A spare buffer.
    delta: Vec<u8>,
    /// The memory that the memory limit leaves for dirty records, if there is one.
    pub(super) memory_bytes_max: Option<u64>,
    /// Records that have been dirty since before this point need an image.
    due_before: u64,
    /// True after the WAL has rejected an image. It signals when it has space again.
    is_stalled: bool,
}

impl<D: Disk> FileStorage<D> {
    fn dirty_bytes_max(&self) -> u64 {
        let bytes = (self.cache_bytes_max / CACHE_DIVISOR).min(MEMORY_BYTES_MAX);
        bytes.min(self.deltas.memory_bytes_max.unwrap_or(u64::MAX))
    }

    /// Returns the dirty record with these hashes.
    pub(super) fn dirty_record(&self, key_id: KeyId) -> Option<&Dirty> {
        self.dirty.at(self.range.token_at(key_id.position)?).filter(|it| it.key_id == key_id)
    }

    /// Returns true if the record `old` may be followed by a delta that makes it `len` bytes long.
    fn allows_delta(&self, token: Token, key_id: KeyId, old: &RecordMeta, len: usize) -> bool {
        // The size in the index, which is that of the image, must remain a good estimate.
        let image_bytes = old.payload_bytes as usize;
        if len < delta::VALUE_BYTES_MIN || len > 2 * image_bytes || self.log.is_short() {
            return false;
        }
        let Some(dirty) = self.dirty.at(token) else {
            return !old.is_tombstone
                && self.dirty.memory_bytes() + 2 * len.max(image_bytes) as u64
                    <= self.dirty_bytes_max()
                && self.log.file(old.location.file).state != FileState::Damaged
                && !self.damaged_locations.contains(&old.location);
        };
        dirty.key_id == key_id && dirty.chain_bytes < CHAIN_FACTOR * len
    }

    /// Applies a value that is newer than `old` as a delta. Returns false if it needs an image.
    pub(super) fn apply_as_delta(
        &mut self,
        (token, key_id): (Token, KeyId),
        old: &RecordMeta,
        mutation: &Mutation<'_>,
        priority: Priority,
    ) -> Result<bool, Error> {
        let Some(value) = mutation.value else { return Ok(false) };
        if !self.allows_delta(token, key_id, old, value.len()) || is_lane(mutation.key) {
            return Ok(false);
        }
        let is_applied = self.defer(token, mutation, priority)? || {
            self.prepare_delta(token, payload_bytes(mutation));
            let mut delta = std::mem::take(&mut self.deltas.delta);
            let is_logged = self.log_difference((token, key_id), mutation, priority, &mut delta);
            self.recycle_delta(delta);
            is_logged?
        };
        if is_applied {
            self.on_changed(token);
        }
        Ok(is_applied)
    }

    /// Logs the deferred changes that must precede a record of up to `payload_bytes` for `token`.
    fn prepare_delta(&mut self, token: Token, payload_bytes: usize) {
        self.make_room(record_bytes(payload_bytes));
        if self.dirty.at(token).is_some_and(|it| it.logged.is_some()) {
            self.log_deferred();
        }
    }

    fn recycle_delta(&mut self, delta: Vec<u8>) {
        if delta.capacity() <= IMAGE_BYTES_PER_TICK {
            self.deltas.delta = delta;
        }
    }

    /// Logs and applies a delta at once. Returns false if the old value is on disk, or too different.
    fn log_difference(
        &mut self,
        (token, key_id): (Token, KeyId),
        mutation: &Mutation<'_>,
        priority: Priority,
        delta: &mut Vec<u8>,
    ) -> Result<bool, Error> {
        let (key, value) = (mutation.key, mutation.value.unwrap_or_default());
        let base = self.peek(token, key, WallTime::EPOCH).record().ok().flatten();
        if !base.is_some_and(|it| delta::diff(it.version, it.value, value, delta)) {
            return Ok(false);
        }
        self.admit_record(key.len() + delta.len(), priority)?;
        self.make_dirty(token, key_id, key);
        self.dirty.update(token, |dirty| {
            dirty.begin_change(mutation);
            if dirty.value.len() <= delta::MOVABLE_BYTES_MAX {
                value.clone_into(&mut dirty.value);
            } else {
                delta::apply(delta, &mut dirty.value, value.len()).expect("a new delta is valid");
            }
        });
        self.append_delta(token, delta);
        Ok(true)
    }

    /// Changes a dirty page without logging it yet. Returns false if that is not possible.
    fn defer(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        priority: Priority,
    ) -> Result<bool, Error> {
        let (value, payload) = (mutation.value.unwrap_or_default(), payload_bytes(mutation));
        let is_page = |it: &Dirty| it.value.len().max(value.len()) <= delta::MOVABLE_BYTES_MAX;
        if !self.dirty.at(token).is_some_and(is_page) {
            return Ok(false);
        }
        self.admit_record(payload, priority)?;
        let DeltaLog { deferred, deferred_bytes, deferred_at, bases, .. } = &mut self.deltas;
        let bytes = record_bytes(payload);
        if self.dirty.at(token).is_none()
            || !self.log.defer(*deferred_bytes + bytes, deferred.len() + 1)
        {
            return Ok(false);
        }
        *deferred_at = mutation.version.timestamp.wall();
        self.dirty.update(token, |dirty| {
            if dirty.logged.is_some() {
                *deferred_bytes += bytes.saturating_sub(record_bytes(dirty.payload_bytes()));
            } else {
                *deferred_bytes += bytes;
                deferred.push(token);
                dirty.logged =
                    Some((dirty.meta.version, bases.len()..bases.len() + dirty.value.len()));
                bases.extend_from_slice(&dirty.value);
            }
            dirty.begin_change(mutation);
            value.clone_into(&mut dirty.value);
        });
        Ok(true)
    }

    /// See [`Records::patch`](crate::Records::patch). Returns `None` if the change needs an image.
    pub(super) fn patch_dirty(&mut self, token: Token, key: &[u8], patch: Patch<'_>) -> Option<()> {
        let delta_bytes = delta::bytes_max(patch.changed);
        self.prepare_delta(token, key.len() + delta_bytes);
        let (key_id, old) = self.locate(token, key);
        let old = old?;
        assert!(patch.version > old.version, "a patch is the newest write");
        self.peek(token, key, self.now).record().ok()??;
        if delta_bytes > patch.value_len / 2
            || !self.allows_delta(token, key_id, &old, patch.value_len)
        {
            return None;
        }
        self.log.admit(record_bytes(key.len() + delta_bytes), Priority::Client).ok()?;
        self.evictor.record_access(token, self.now);
        self.make_dirty(token, key_id, key);
        let mut delta = std::mem::take(&mut self.deltas.delta);
        self.dirty.update(token, |dirty| {
            dirty.reserve(patch.value_len);
            dirty.value.resize(dirty.value.len().max(patch.value_len), 0);
            (patch.apply)(&mut dirty.value);
            dirty.value.truncate(patch.value_len);
            delta::of_ranges(old.version, &dirty.value, patch.changed, &mut delta);
            (dirty.meta.version, dirty.meta.expires_at) = (patch.version, patch.expires_at);
        });
        self.append_delta(token, &delta);
        self.recycle_delta(delta);
        self.on_changed(token);
        Some(())
    }

    /// Ensures that a record of `payload_bytes` can be appended without a further check.
    fn admit_record(&mut self, payload_bytes: usize, priority: Priority) -> Result<(), Error> {
        let bytes = record_bytes(payload_bytes);
        self.make_room(bytes);
        if self.log.is_in_batch() {
            return Ok(());
        }
        self.with_space(priority, |log, priority| log.admit(bytes, priority))
    }

    /// Copies a record that is in memory to the dirty ones, unless it is there.
    fn make_dirty(&mut self, token: Token, key_id: KeyId, key: &[u8]) {
        if self.dirty.at(token).is_none() {
            let meta = self.index.find(key_id).expect("the key has a value");
            let image = self.peek(token, key, WallTime::EPOCH).record().ok().flatten();
            let mut dirty = Dirty::new(key_id, meta, key, image.expect("the record is in memory"));
            dirty.since = self.log.client_bytes;
            self.dirty.insert(token, dirty);
            // Other threads keep reading the cached record until the change that follows.
            if !self.cache.is_shared() || is_hidden(key) {
                self.cache.remove_record(token, key);
            }
        }
    }

    /// Updates the index and the cache for a change of a dirty record.
    fn on_changed(&mut self, token: Token) {
        let Self { dirty, index, cache, log, now, .. } = self;
        dirty.update(token, |dirty| {
            (dirty.position, dirty.accessed_at) = (log.appended(), *now);
            index.put(dirty.key_id, &dirty.meta);
            log.version_max = log.version_max.max(dirty.meta.version);
            // Other threads read only the cache, where nothing changes in place.
            if cache.is_shared() && !dirty.meta.is_hidden {
                cache.before_write(token, &dirty.key, log.appended());
                if dirty.value.len() <= delta::MOVABLE_BYTES_MAX {
                    cache.put_record(token, &dirty.record().mutation(&dirty.key), *now);
                } else {
                    cache.remove_record(token, &dirty.key);
                }
            }
        });
    }

    /// Appends the admitted delta that has led to the current version of a dirty record.
    fn append_delta(&mut self, token: Token, delta: &[u8]) {
        let Self { dirty, log, .. } = self;
        dirty.update(token, |dirty| {
            let mutation = Mutation { value: Some(delta), ..dirty.record().mutation(&dirty.key) };
            let (fingerprint, bytes) =
                (dirty.key_id.fingerprint, record_bytes(payload_bytes(&mutation)));
            let (kind, priority) = (Kind::Delta, Priority::Client);
            let append =
                Append { kind, origin: None, mutation: &mutation, token, fingerprint, priority };
            let location = log.append_admitted(&append);
            log.count_client_record(bytes);
            log.counters.delta_count += 1;
            log.file_mut(location.file).live_bytes += bytes as u64;
            dirty.push(Link { version: mutation.version, location, record_bytes: size_u32(bytes) });
        });
    }

    /// Logs the deferred changes if a write of `mutation` must not be combined with them.
    #[inline]
    pub(super) fn separate_deferred(&mut self, mutation: &Mutation<'_>) {
        if !self.deltas.deferred.is_empty()
            && (mutation.version.timestamp.wall() != self.deltas.deferred_at
                || is_lane(mutation.key))
        {
            self.log_deferred();
        }
    }

    /// Logs the deferred changes unless the open commit has room for them and `bytes` more.
    #[inline]
    pub(super) fn make_room(&mut self, bytes: usize) {
        let DeltaLog { deferred, deferred_bytes, .. } = &self.deltas;
        if !deferred.is_empty() && !self.log.fits_commit(deferred_bytes + bytes, deferred.len() + 1)
        {
            self.log_deferred();
        }
    }

    #[inline]
    pub(super) const fn has_deferred(&self) -> bool {
        !self.deltas.deferred.is_empty()
    }

    /// Appends the deferred changes to the open commit.
    pub(super) fn log_deferred(&mut self) {
        if !self.has_deferred() {
            return;
        }
        let mut deferred = std::mem::take(&mut self.deltas.deferred);
        let mut delta = std::mem::take(&mut self.deltas.delta);
        for token in deferred.drain(..) {
            // A later image or tombstone may have replaced the change.
            let logged = |it: &Dirty| it.logged.clone();
            let Some((base, range)) = self.dirty.at(token).and_then(logged) else { continue };
            let is_small = self.dirty.update(token, |dirty| {
                dirty.logged = None;
                delta::diff(base, &self.deltas.bases[range], &dirty.value, &mut delta)
            });
            if is_small {
                self.append_delta(token, &delta);
            } else {
                self.append_image(token, Priority::Client);
            }
        }
        self.recycle_delta(delta);
        self.deltas.bases.clear();
        (self.deltas.deferred, self.deltas.deferred_bytes) = (deferred, 0);
        self.log.end_deferral();
    }

    /// Appends the image of a dirty record, and moves the record to the cache. Returns its size.
    pub(super) fn write_image(
        &mut self,
        token: Token,
        priority: Priority,
    ) -> Result<usize, AppendError> {
        let bytes =
            record_bytes(self.dirty.at(token).expect("the record is dirty").payload_bytes());
        self.log.admit(bytes, priority)?;
        self.append_image(token, priority);
        Ok(bytes)
    }

    fn append_image(&mut self, token: Token, priority: Priority) {
        let dirty = self.end_chain(token);
        let (mutation, fingerprint) =
            (dirty.record().mutation(&dirty.key), dirty.key_id.fingerprint);
        let append = Append {
            kind: Kind::Value,
            origin: None,
            mutation: &mutation,
            token,
            fingerprint,
            priority,
        };
        let location = self.log.append_admitted(&append);
        let meta =
            RecordMeta { location, payload_bytes: size_u32(dirty.payload_bytes()), ..dirty.meta };
        if priority != Priority::Compaction {
            self.log.count_client_record(meta.record_bytes() as usize);
        }
        self.index.put(dirty.key_id, &meta);
        self.mark_dead(&dirty.meta);
        self.mark_live(&meta);
        if dirty.position > self.stable() {
            self.cache.before_write(token, &dirty.key, dirty.position);
        }
        self.cache.put_record(token, &mutation, dirty.accessed_at.max(self.now));
    }

    /// Forgets the dirty record with these hashes, if any, because the WAL has a later one.
    #[inline]
    pub(super) fn drop_dirty(&mut self, token: Token, key_id: KeyId) {
        if self.dirty.at(token).is_some_and(|it| it.key_id == key_id) {
            self.end_chain(token);
        }
    }

    fn end_chain(&mut self, token: Token) -> Box<Dirty> {
        let dirty = self.dirty.remove(token);
        for link in &dirty.chain {
            self.log.file_mut(link.location.file).live_bytes -= u64::from(link.record_bytes);
        }
        dirty
    }

    /// Adds the deltas to live byte counts that were computed from the index alone.
    pub(super) fn add_live_delta_bytes(&mut self) {
        for link in self.dirty.links() {
            self.log.file_mut(link.location.file).live_bytes += u64::from(link.record_bytes);
        }
    }

    /// Handles the record at `from`, which compaction has read, of a key that is dirty.
    pub(super) fn compact_dirty(
        &mut self,
        append: &Append<'_>,
        from: Location,
    ) -> Result<(), AppendError> {
        let Some(Dirty { chain, meta, .. }) = self.dirty.at(append.token) else { return Ok(()) };
        let link = chain.binary_search_by_key(&append.mutation.version, |it| it.version).ok();
        let link = link.filter(|at| chain[*at].location == from);
        if link.is_none() && meta.location != from {
            return Ok(());
        }
        if !self.log.is_short() {
            let bytes = self.write_image(append.token, Priority::Compaction)?;
            self.compacted_bytes += bytes as u64;
            return Ok(());
        }
        // The reserve is certain to hold only the records of the file.
        let (to, bytes) =
            (self.log.append(append)?, record_bytes(payload_bytes(append.mutation)) as u64);
        self.log.file_mut(from.file).live_bytes -= bytes;
        self.log.file_mut(to.file).live_bytes += bytes;
        self.compacted_bytes += bytes;
        self.dirty.update(append.token, |dirty| match link {
            Some(at) => dirty.chain[at].location = to,
            None => {
                dirty.meta.location = to;
                self.index.put(dirty.key_id, &dirty.meta);
            }
        });
        Ok(())
    }

    /// Has images written for all records that are dirty now.
    pub(super) const fn request_images(&mut self) {
        self.deltas.due_before = self.log.client_bytes + 1;
    }

    /// Returns the next record whose image is due, if the WAL can take it.
    fn next_image(&self) -> Option<Token> {
        let (since, token) = self.dirty.oldest()?;
        let is_due = since < self.deltas.due_before
            || self.log.client_bytes > since + AGE_SEGMENTS * self.log.segment_bytes as u64
            || self.dirty.memory_bytes() > self.dirty_bytes_max();
        let must_wait = || {
            self.deltas.is_stalled
                || self.log.has_backlog()
                || self.log.is_short()
                || self.revocable == Some(Revocable::ALL)
        };
        (is_due && !must_wait()).then_some(token)
    }

    pub(super) fn images_due_at(&self) -> Option<Instant> {
        (self.has_deferred() || self.next_image().is_some()).then(|| self.log.now())
    }

    /// Appends a bounded number of the images that are due. Returns true if there were any.
    pub(super) fn write_due_images(&mut self) -> bool {
        self.deltas.is_stalled = false;
        let mut bytes = 0;
        while bytes < IMAGE_BYTES_PER_TICK
            && let Some(token) = self.next_image()
        {
            let written = self.write_image(token, Priority::Client);
            self.deltas.is_stalled = written.is_err();
            bytes += written.unwrap_or(0);
        }
        bytes > 0
    }

    /// Appends the images of all dirty records, as far as there is space. Blocks.
    pub(super) fn write_all_images(&mut self) {
        self.request_images();
        // A first failure may only mean that the next segment is not ready.
        let mut failure_count = 0;
        while self.dirty.len() > 0 && failure_count < 2 {
            if self.write_due_images() {
                failure_count = 0;
            } else {
                failure_count += 1;
                self.quiesce();
            }
        }
    }
}
