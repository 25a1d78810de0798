//! Writes the images of dirty records, oldest first.
//!
//! The image of the oldest is due if the memory is needed, or if the WAL since its first delta has
//! become long compared with all dirty records. Images therefore add a bounded share to the bytes of
//! the deltas, and recovery reads a bounded part of the WAL. Compaction and closing write images too.

use gridkv_cluster::model::mutation::payload_bytes;
use gridkv_cluster::{Instant, Mutation, Token};

use super::{Dirty, Progress};
use crate::backend::{Keyspace as _, Revocable};
use crate::disk::{Disk, FileId};
use crate::file::FileStorage;
use crate::file::format::attachments::{self, Attachments, Change};
use crate::file::format::{Kind, LogLocation, record_bytes, size_u32};
use crate::file::index::{Location, RecordMeta};
use crate::file::log::{Append, AppendError, Priority};

/// Dirty records may take this share of the cache.
const CACHE_DIVISOR: u64 = 2;
/// The cache is resized when they have grown or shrunk by this share of it.
const RESIZE_DIVISOR: u64 = 64;
/// Bounds the work of a shutdown.
const MEMORY_BYTES_MAX: u64 = 512 << 20;
/// The deltas may have this many times the size of the dirty records, within the following bounds.
const DELTA_FACTOR: u64 = 4;
const DELTA_BYTES_MIN: u64 = 64 << 10;
const DELTA_BYTES_MAX: u64 = 256 << 20;
/// All records since the first delta may have twice the size allowed for deltas, or this many segments.
const AGE_SEGMENTS: u64 = 2;
/// The images that are written per event loop iteration, in bytes.
pub(super) const IMAGE_BYTES_PER_TICK: usize = 128 << 10;

/// Determines when images are due.
#[derive(Default)]
pub(in crate::file) struct ImageSchedule {
    /// The memory that the memory limit leaves for dirty records, if there is one.
    pub(in crate::file) memory_bytes_max: Option<u64>,
    /// The memory of the dirty records when the cache was last resized.
    pub(in crate::file) deducted_bytes: u64,
    /// The bytes of all deltas that have been appended.
    pub(super) delta_bytes: u64,
    /// Records that have been dirty since before this many client bytes need an image.
    due_before: u64,
    /// True after the WAL has rejected an image. It signals when it has space again.
    is_stalled: bool,
}

impl<D: Disk> FileStorage<D> {
    pub(super) fn dirty_bytes_max(&self) -> u64 {
        let bytes = (self.cache_bytes_max / CACHE_DIVISOR).min(MEMORY_BYTES_MAX);
        bytes.min(self.images.memory_bytes_max.unwrap_or(u64::MAX))
    }

    pub(super) const fn progress(&self) -> Progress {
        Progress { client_bytes: self.log.client_bytes, delta_bytes: self.images.delta_bytes }
    }

    /// Appends the image of a dirty record, and moves the record to the cache. Returns its size.
    fn write_image(&mut self, token: Token, priority: Priority) -> Result<usize, AppendError> {
        let payload = self.dirty.at(token).expect("the record is dirty").payload_bytes();
        self.log.admit(record_bytes(payload), priority)?;
        let dirty = self.end_chain(token);
        let (mutation, fingerprint) =
            (&dirty.record().mutation(&dirty.key), dirty.key_id.fingerprint);
        let append =
            Append { kind: Kind::Value, origin: None, mutation, token, fingerprint, priority };
        let location = self.log.append_admitted(&append);
        self.log.list_key(token, &dirty.key, location);
        let meta = RecordMeta { location, payload_bytes: size_u32(payload), ..dirty.meta };
        if priority != Priority::Compaction {
            self.log.count_client_record(record_bytes(payload));
        }
        self.index.put(dirty.key_id, &meta);
        self.mark_dead(&dirty.meta);
        self.mark_live(&meta);
        if dirty.position > self.stable() {
            self.cache.before_write(token, &dirty.key, dirty.position);
        }
        self.cache.put_record(token, mutation, dirty.accessed_at.max(self.now));
        Ok(record_bytes(payload))
    }

    /// Handles the record at `from`, which compaction has read, of a key that is dirty.
    pub(in crate::file) fn compact_dirty(
        &mut self,
        append: &Append<'_>,
        from: Location,
    ) -> Result<(), AppendError> {
        let Append { token, mutation, kind, .. } = *append;
        if kind == Kind::Delta {
            let own = mutation.value.and_then(attachments::split);
            return own.map_or(Ok(()), |(change, _)| self.compact_delta(token, mutation, change));
        }
        if self.dirty.at(token).is_none_or(|it| it.meta.location != from)
            || self.compact_by_image(token)?
        {
            return Ok(());
        }
        let (to, bytes) = (self.log.append(append)?, record_bytes(payload_bytes(mutation)) as u64);
        self.log.file_mut(from.file).live_bytes -= bytes;
        self.log.file_mut(to.file).live_bytes += bytes;
        self.compacted_bytes += bytes;
        self.dirty.update(token, |dirty| {
            dirty.meta.location = to;
            self.index.put(dirty.key_id, &dirty.meta);
        });
        Ok(())
    }

    /// Handles the attachments of the delta at `location`, which compaction has read.
    pub(in crate::file) fn compact_attachments(
        &mut self,
        carrier: &Mutation<'_>,
        location: LogLocation,
    ) -> Result<(), AppendError> {
        let mut attachments = Attachments::of(carrier.value.unwrap_or_default(), carrier.version);
        while self.dirty.len() > 0
            && let Some((key, version, change)) = attachments.next()
        {
            let token = self.token_key.token(key);
            if let Some(&Dirty { value_type, .. }) = self.dirty.get(token, key)
                && !self.purges.is_void(token, version, location)
            {
                let write = Mutation { value_type, ..Mutation::new(key, None, version) };
                self.compact_delta(token, &write, change)?;
            }
        }
        Ok(())
    }

    /// Makes the delta of a `write` to a dirty record independent of its file. The caller must end with
    /// [`Self::release_deltas`].
    fn compact_delta(
        &mut self,
        token: Token,
        write: &Mutation<'_>,
        change: Change<'_>,
    ) -> Result<(), AppendError> {
        let &Dirty { image_version, key_id, .. } =
            self.dirty.at(token).expect("the record is dirty");
        if write.version <= image_version || self.compact_by_image(token)? {
            return Ok(());
        }
        let delta = change.to_delta();
        let (mutation, fingerprint) =
            (&Mutation { value: Some(&delta), ..*write }, key_id.fingerprint);
        let (kind, priority) = (Kind::Delta, Priority::Compaction);
        let to = self.log.append(&Append {
            kind,
            origin: None,
            mutation,
            token,
            fingerprint,
            priority,
        })?;
        let bytes = record_bytes(payload_bytes(mutation)) as u64;
        self.log.file_mut(to.file).live_bytes += bytes;
        self.compacted_bytes += bytes;
        self.dirty.update(token, |dirty| dirty.add_share(to.file, bytes));
        Ok(())
    }

    /// Writes the image of a dirty record, or returns false if space is short. The reserve is certain to
    /// hold only the live bytes of the compacted file.
    fn compact_by_image(&mut self, token: Token) -> Result<bool, AppendError> {
        if self.log.is_short() {
            return Ok(false);
        }
        self.compacted_bytes += self.write_image(token, Priority::Compaction)? as u64;
        Ok(true)
    }

    /// Records that compaction has copied all deltas in a file that are still needed.
    pub(in crate::file) fn release_deltas(&mut self, file: FileId) {
        self.log.file_mut(file).live_bytes -= self.dirty.remove_shares(file);
    }

    /// Has images written for all records that are dirty now.
    pub(in crate::file) const fn request_images(&mut self) {
        self.images.due_before = self.log.client_bytes + 1;
    }

    /// Returns the next record whose image is due, if the WAL can take it.
    fn next_image(&self) -> Option<Token> {
        let ((since, token), now) = (self.dirty.oldest()?, self.progress());
        let delta_bytes_max =
            (DELTA_FACTOR * self.dirty.memory_bytes()).clamp(DELTA_BYTES_MIN, DELTA_BYTES_MAX);
        let bytes_max = (2 * delta_bytes_max).max(AGE_SEGMENTS * self.log.segment_bytes as u64);
        let is_due = since.client_bytes < self.images.due_before
            || now.delta_bytes > since.delta_bytes + delta_bytes_max
            || now.client_bytes > since.client_bytes + bytes_max
            || self.dirty.memory_bytes() > self.dirty_bytes_max();
        let must_wait = || {
            self.images.is_stalled
                || self.log.has_backlog()
                || self.log.is_short()
                || self.revocable == Some(Revocable::ALL)
        };
        (is_due && !must_wait()).then_some(token)
    }

    pub(in crate::file) fn images_due_at(&self) -> Option<Instant> {
        self.next_image().map(|_| self.log.now())
    }

    /// Appends a bounded number of the images that are due, and gives the cache the memory that the
    /// dirty records leave. Returns true if there were any.
    pub(in crate::file) fn write_due_images(&mut self) -> bool {
        self.images.is_stalled = false;
        let mut bytes = 0;
        while bytes < IMAGE_BYTES_PER_TICK
            && let Some(token) = self.next_image()
        {
            let written = self.write_image(token, Priority::Client);
            self.images.is_stalled = written.is_err();
            bytes += written.unwrap_or(0);
        }
        let change_bytes = self.dirty.memory_bytes().abs_diff(self.images.deducted_bytes);
        if change_bytes > self.cache_bytes_max / RESIZE_DIVISOR {
            self.set_cache_limit(self.cache_bytes_max);
        }
        bytes > 0
    }

    /// Appends the images of all dirty records, as far as there is space. Blocks.
    pub(in crate::file) fn write_all_images(&mut self) {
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
