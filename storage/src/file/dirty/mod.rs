//! Logs a small change of a long value as a [delta], instead of a full *image*.
//!
//! ```text
//!   WAL    | image | ... | delta | ... | delta | ... | image |
//!   index      ^ while the record is dirty               ^ afterwards
//! ```
//!
//! As in PostgreSQL, such a record is *dirty*: it stays in memory until its next image is written, so
//! only recovery reads deltas, and a cold read takes one disk read. [`images`] decides when that happens.
//!
//! A batch with [`Edits`] is usually one WAL record: the deltas of its dirty pages are
//! [attached](super::format::attachments) to that of its root. They do not update the index.
//!
//! # Invariants
//!
//! - The first delta after an image is not attached. The tables of contents therefore show which records
//!   are dirty, and since when.
//! - The image of a dirty record counts as live bytes of its file. So does each delta, with the size that
//!   it has as a record of its own.
//! - Only a later record in the WAL ends a chain of deltas, also if the record expires. Compaction
//!   may reorder a chain and repeat its deltas, so the age of its segments proves nothing.
//! - The index may have an outdated version for a dirty hidden record. See [`FileStorage::current`].

mod images;
mod set;

use gridkv_cluster::model::delta::{self, VERSION_BYTES};
use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::model::token::hidden::{is_hidden, is_lane};
use gridkv_cluster::{Mutation, Token, Version, WallTime};

pub(super) use self::images::ImageSchedule;
pub(super) use self::set::{Dirty, DirtySet, Progress};
use super::format::attachments;
use super::format::{Kind, record_bytes};
use super::index::{KeyId, RecordMeta};
use super::log::{Append, FileState, Priority};
use super::{FileStorage, is_expired};
use crate::backend::{Error, Patch, Records as _, apply_admitted};
use crate::disk::Disk;

/// Returns the size of a delta with this key and body as a record of its own.
pub(super) const fn delta_record_bytes(key: &[u8], body_bytes: usize) -> usize {
    record_bytes(key.len() + VERSION_BYTES + body_bytes)
}

/// The last write of a batch whose delta is attached, and not logged yet.
#[derive(Clone, Copy)]
struct LastAttached<'a> {
    token: Token,
    mutation: &'a Mutation<'a>,
    base: Version,
}

/// Returns true if a delta may make the record of `image` this long. The size in the index, which is that
/// of the image, must remain a good estimate.
const fn fits_image(image: &RecordMeta, len: usize) -> bool {
    len > 0 && len <= 2 * image.payload_bytes as usize
}

impl<D: Disk> FileStorage<D> {
    /// Returns the dirty record with these hashes.
    pub(super) fn dirty_record(&self, key_id: KeyId) -> Option<&Dirty> {
        self.dirty.at(self.range.token_at(key_id.position)?).filter(|it| it.key_id == key_id)
    }

    /// Returns an entry of the index with the current version of its record.
    #[inline]
    pub(super) fn current(&self, key_id: KeyId, meta: RecordMeta) -> RecordMeta {
        if meta.is_hidden { self.dirty_record(key_id).map_or(meta, |it| it.meta) } else { meta }
    }

    /// Returns true if the record `old` may be followed by a delta that makes it `len` bytes long.
    fn allows_delta(&self, token: Token, key_id: KeyId, old: &RecordMeta, len: usize) -> bool {
        if !fits_image(old, len) || self.log.is_short() {
            return false;
        }
        let Some(dirty) = self.dirty.at(token) else {
            let bytes = 2 * len.max(old.payload_bytes as usize) as u64;
            return !old.is_tombstone
                && self.dirty.memory_bytes() + bytes <= self.dirty_bytes_max()
                && self.log.file(old.location.file).state != FileState::Damaged
                && !self.damaged_locations.contains(&old.location);
        };
        dirty.key_id == key_id
    }

    /// See [`Records::apply_edited`](crate::Records::apply_edited).
    pub(super) fn apply_with_edits(
        &mut self,
        batch: &[(Token, Mutation<'_>)],
        edits: &[Option<&Edits>],
    ) {
        let (Some((_, first)), Some((_, last))) = (batch.first(), batch.last()) else { return };
        let may_attach = !self.log.is_short()
            && last.version.timestamp.0 - first.version.timestamp.0 <= attachments::TIME_SPAN_MAX
            && batch.iter().all(|(_, it)| it.version.node == last.version.node);
        let mut attached: Option<LastAttached<'_>> = None;
        for (write @ (token, mutation), edits) in batch.iter().zip(edits) {
            if let Some(edits) = edits.filter(|it| !it.is_empty()) {
                let previous_key = attached.map_or(&[][..], |it| it.mutation.key);
                if may_attach && let Some(base) = self.attach(*token, mutation, edits, previous_key)
                {
                    attached = Some(LastAttached { token: *token, mutation, base });
                    continue;
                }
                if self.log_edits(*token, mutation, edits) {
                    attached = None;
                    continue;
                }
            }
            apply_admitted(self, std::slice::from_ref(write), self.now);
        }
        if let Some(LastAttached { token, mutation, base }) = attached {
            let fingerprint = self.dirty.at(token).expect("the record is dirty").key_id.fingerprint;
            let mut builder = std::mem::take(&mut self.delta);
            self.append_delta((token, fingerprint), mutation, builder.promote_last(base));
            builder.clear();
            self.delta = builder;
        }
    }

    /// Applies the write of a dirty page, and attaches its delta to the next one. Returns the version of
    /// its base, or `None` if nothing has changed.
    #[inline]
    fn attach(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        edits: &Edits,
        previous_key: &[u8],
    ) -> Option<Version> {
        let Self { dirty, delta, log, now, .. } = self;
        let value = mutation.value.filter(|_| mutation.expires_at.is_none())?;
        dirty.try_update(token, |dirty| {
            let is_attachable = dirty.meta.is_hidden
                && dirty.meta.expires_at.is_none()
                && dirty.value_type == mutation.value_type
                && fits_image(&dirty.meta, value.len())
                && *dirty.key == *mutation.key;
            let base = is_attachable.then_some(dirty.meta.version)?;
            assert!(mutation.version > base, "an admitted write is the newest");
            let bytes_max = (value.len() / 2).min(attachments::BYTES_MAX);
            let write = |out: &mut Vec<u8>| edits.encode(dirty.value.len(), value, bytes_max, out);
            let keys = (previous_key, mutation.key);
            let body_bytes = delta.attach(keys, (base, mutation.version), write)?;
            debug_assert!(reproduces(edits, &dirty.value, value));
            dirty.set(mutation);
            dirty.on_logged(log, delta_record_bytes(mutation.key, body_bytes), *now);
            Some(base)
        })
    }

    /// Logs and applies an admitted write as a delta, with the attachments so far. Returns false if it
    /// needs an image.
    fn log_edits(&mut self, token: Token, mutation: &Mutation<'_>, edits: &Edits) -> bool {
        let (key, value) = (mutation.key, mutation.value.unwrap_or_default());
        let (key_id, Some(old)) = self.locate(token, key) else { return false };
        let is_worthwhile = value.len() >= delta::VALUE_BYTES_MIN || self.delta.has_attachments();
        if !is_worthwhile
            || !old.is_live(self.now)
            || is_expired(mutation.expires_at, self.now)
            || !self.allows_delta(token, key_id, &old, value.len())
        {
            return false;
        }
        assert!(mutation.version > old.version, "an admitted write is the newest");
        debug_assert!(
            (self.peek(token, key, self.now).record().ok().flatten())
                .is_none_or(|base| reproduces(edits, base.value, value))
        );
        let base_len = self.current_bytes(token, &old) - key.len();
        // With the version of its base, the delta must be shorter than the value that was admitted.
        let bytes_max = (value.len() / 2).min(value.len().saturating_sub(2 * VERSION_BYTES));
        let mut builder = std::mem::take(&mut self.delta);
        let built =
            builder.finish(old.version, |out| edits.encode(base_len, value, bytes_max, out));
        let is_logged = built.is_some();
        if let Some((delta, body_bytes)) = built {
            self.evictor.record_access(token, self.now);
            self.make_dirty(token, key_id, &old, mutation);
            self.finish_change(token, body_bytes, |dirty| dirty.set(mutation));
            self.append_delta((token, key_id.fingerprint), mutation, delta);
            builder.clear();
        }
        self.delta = builder;
        is_logged
    }

    /// Applies a value that is newer than `old` as a delta, by comparing both. Returns false if it needs an
    /// image.
    pub(super) fn apply_as_delta(
        &mut self,
        (token, key_id): (Token, KeyId),
        old: &RecordMeta,
        mutation: &Mutation<'_>,
        priority: Priority,
    ) -> Result<bool, Error> {
        let (key, value) = (mutation.key, mutation.value.unwrap_or_default());
        if value.len() < delta::VALUE_BYTES_MIN
            || !self.allows_delta(token, key_id, old, value.len())
            || is_lane(key)
        {
            return Ok(false);
        }
        let mut delta = std::mem::take(&mut self.spare_delta);
        let base = self.peek(token, key, WallTime::EPOCH).record().ok().flatten();
        let mut result = Ok(false);
        if base.is_some_and(|it| delta::diff(it.version, it.value, value, &mut delta)) {
            result = self.admit_record(key.len() + delta.len(), priority).map(|()| true);
        }
        if result == Ok(true) {
            let is_copied = self.make_dirty(token, key_id, old, mutation);
            self.finish_change(token, delta.len() - VERSION_BYTES, |dirty| {
                if is_copied || dirty.value.len() <= delta::MOVABLE_BYTES_MAX {
                    return dirty.set(mutation);
                }
                dirty.begin_change(mutation);
                delta::apply(&delta, &mut dirty.value, value.len()).expect("a new delta is valid");
            });
            self.append_delta((token, key_id.fingerprint), mutation, &delta);
        }
        self.recycle_delta(delta);
        result
    }

    fn recycle_delta(&mut self, delta: Vec<u8>) {
        if delta.capacity() <= images::IMAGE_BYTES_PER_TICK {
            self.spare_delta = delta;
        }
    }

    /// See [`Records::patch`](crate::Records::patch). Returns `None` if the change needs an image.
    pub(super) fn patch_dirty(&mut self, token: Token, key: &[u8], patch: Patch<'_>) -> Option<()> {
        let delta_bytes = delta::bytes_max(patch.changed);
        let (key_id, old) = self.locate(token, key);
        let old = old?;
        assert!(patch.version > old.version, "a patch is the newest write");
        self.peek(token, key, self.now).record().ok()??;
        if patch.value_len < delta::VALUE_BYTES_MIN
            || delta_bytes > patch.value_len / 2
            || !self.allows_delta(token, key_id, &old, patch.value_len)
        {
            return None;
        }
        self.log.admit(record_bytes(key.len() + delta_bytes), Priority::Client).ok()?;
        self.evictor.record_access(token, self.now);
        if self.dirty.at(token).is_none() {
            let image = self.peek(token, key, WallTime::EPOCH).record().ok().flatten();
            let image = image.expect("the record is in memory");
            let dirty = Dirty::new(key_id, old, key, image);
            self.insert_dirty(token, dirty);
        }
        let mut delta = std::mem::take(&mut self.spare_delta);
        let value_type = self.dirty.update(token, |dirty| {
            dirty.reserve(patch.value_len);
            dirty.value.resize(dirty.value.len().max(patch.value_len), 0);
            (patch.apply)(&mut dirty.value);
            dirty.value.truncate(patch.value_len);
            delta::of_ranges(old.version, &dirty.value, patch.changed, &mut delta);
            (dirty.meta.version, dirty.meta.expires_at) = (patch.version, patch.expires_at);
            dirty.value_type
        });
        self.finish_change(token, delta.len() - VERSION_BYTES, |_| {});
        let Patch { version, expires_at, .. } = patch;
        let mutation = Mutation { key, value: None, value_type, version, expires_at };
        self.append_delta((token, key_id.fingerprint), &mutation, &delta);
        self.recycle_delta(delta);
        Some(())
    }

    /// Ensures that a record of `payload_bytes` can be appended without a further check.
    fn admit_record(&mut self, payload_bytes: usize, priority: Priority) -> Result<(), Error> {
        if self.log.is_in_batch() {
            return Ok(());
        }
        self.with_space(priority, |log, priority| log.admit(record_bytes(payload_bytes), priority))
    }

    /// Makes the record of `old` dirty before `mutation` replaces its value. Returns false if it already is.
    #[inline]
    fn make_dirty(
        &mut self,
        token: Token,
        key_id: KeyId,
        old: &RecordMeta,
        mutation: &Mutation<'_>,
    ) -> bool {
        let is_clean = self.dirty.at(token).is_none();
        if is_clean {
            let empty = Mutation { value: Some(&[]), ..*mutation };
            let record = crate::Record::from_mutation(&empty).expect("it has a value");
            self.insert_dirty(token, Dirty::new(key_id, *old, mutation.key, record));
        }
        is_clean
    }

    fn insert_dirty(&mut self, token: Token, mut dirty: Box<Dirty>) {
        dirty.since = self.progress();
        // Other threads keep reading the cached record until the change that follows.
        if !self.cache.is_shared() || is_hidden(&dirty.key) {
            self.cache.remove_record(token, &dirty.key);
        }
        self.dirty.insert(token, dirty);
    }

    /// Changes a dirty record, the index and the cache. The record's delta must be appended next.
    #[inline]
    fn finish_change(&mut self, token: Token, body_bytes: usize, change: impl FnOnce(&mut Dirty)) {
        let Self { dirty, index, cache, log, now, .. } = self;
        dirty.update(token, |dirty| {
            change(dirty);
            dirty.on_logged(log, delta_record_bytes(&dirty.key, body_bytes), *now);
            index.put(dirty.key_id, &dirty.meta);
            // Other threads read only the cache, where nothing changes in place.
            if cache.is_shared() && !dirty.meta.is_hidden {
                cache.before_write(token, &dirty.key, dirty.position);
                if dirty.value.len() <= delta::MOVABLE_BYTES_MAX {
                    cache.put_record(token, &dirty.record().mutation(&dirty.key), *now);
                } else {
                    cache.remove_record(token, &dirty.key);
                }
            }
        });
    }

    /// Appends the admitted `delta` of a write.
    #[inline]
    fn append_delta(
        &mut self,
        (token, fingerprint): (Token, u32),
        write: &Mutation<'_>,
        delta: &[u8],
    ) {
        let (mutation, expected) =
            (&Mutation { value: Some(delta), ..*write }, self.log.next_place());
        let (kind, priority) = (Kind::Delta, Priority::Client);
        let append = Append { kind, origin: None, mutation, token, fingerprint, priority };
        let location = self.log.append_admitted(&append);
        assert!((location.file, self.log.appended()) == expected, "a batch has one place");
        let bytes = record_bytes(write.key.len() + delta.len());
        self.log.count_client_record(bytes);
        self.log.counters.delta_count += 1;
        self.images.delta_bytes += bytes as u64;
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
        for share in &dirty.shares {
            self.log.file_mut(share.file).live_bytes -= share.bytes;
        }
        dirty
    }

    /// Adds the deltas to live byte counts that were computed from the index alone.
    pub(super) fn add_live_delta_bytes(&mut self) {
        for share in self.dirty.shares() {
            self.log.file_mut(share.file).live_bytes += share.bytes;
        }
    }

    /// Removes the dirty records up to `version`, and enters the versions of the others into the index.
    pub(super) fn clear_dirty(&mut self, version: Version) {
        self.dirty.clear(version);
        for (_, dirty) in self.dirty.iter() {
            self.index.put(dirty.key_id, &dirty.meta);
        }
    }
}

/// Returns true if `edits` turn `base` into `value`.
fn reproduces(edits: &Edits, base: &[u8], value: &[u8]) -> bool {
    let (mut body, mut result) = (Vec::new(), base.to_vec());
    edits.encode(base.len(), value, usize::MAX / 2, &mut body)
        && delta::apply_body(&body, &mut result, value.len()).is_some()
        && result == value
}
