//! Applies and logs a batch whose writes have [`Edits`].
//!
//! The deltas of its dirty pages are [attached](attachments) to that of the next record that needs one of
//! its own, which is usually the root. They do not update the index. A page that was lent is edited in
//! place, so its bytes are not copied at all.

use gridkv_cluster::model::delta::{self, VERSION_BYTES};
use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Mutation, Token, ValueType, Version};

use super::{Dirty, delta_record_bytes, fits_image};
use crate::backend::{LentEdit, LentEdits, LogPosition, Records as _, apply_admitted};
use crate::disk::{Disk, FileId};
use crate::file::format::attachments;
use crate::file::index::{KeyId, RecordMeta};
use crate::file::log::Wal;
use crate::file::{FileStorage, is_expired};

/// The last write of a batch whose delta is attached and not logged yet, and the version of its base.
type LastAttached = Option<(Token, Version)>;

/// Where the attachments of a batch will be, and the live bytes that they add to that file.
struct AttachedPlace {
    file: FileId,
    position: LogPosition,
    live_bytes: u64,
}

impl AttachedPlace {
    #[inline]
    fn new<D: Disk>(log: &Wal<D>) -> Self {
        let (file, position) = log.next_place();
        Self { file, position, live_bytes: 0 }
    }

    #[inline]
    fn finish<D: Disk>(self, log: &mut Wal<D>) {
        log.file_mut(self.file).live_bytes += self.live_bytes;
    }
}

impl<D: Disk> FileStorage<D> {
    /// See [`Records::apply_edited`](crate::Records::apply_edited).
    pub(in crate::file) fn apply_with_edits(
        &mut self,
        batch: &[(Token, Mutation<'_>)],
        edits: &[Option<&Edits>],
        lent: LentEdits<'_>,
    ) {
        let (Some((_, first)), Some((_, last))) = (batch.first(), batch.last()) else {
            return assert!(lent.records.is_empty(), "lent records change together with another");
        };
        let first = if lent.records.is_empty() { first.version } else { lent.version };
        let may_attach = !self.log.is_short()
            && last.version.timestamp.0 - first.timestamp.0 <= attachments::TIME_SPAN_MAX
            && first.node == last.version.node
            && batch.iter().all(|(_, it)| it.version.node == last.version.node);
        let mut attached =
            if lent.records.is_empty() { None } else { self.apply_lent(lent, may_attach) };
        for (write @ (token, mutation), edits) in batch.iter().zip(edits) {
            if let Some(edits) = edits.filter(|it| it.has_base()) {
                debug_assert!(self.is_result_of(edits, *token, mutation));
                if may_attach && let Some(base) = self.attach_write(*token, mutation, edits) {
                    attached = Some((*token, base));
                    continue;
                }
                if self.log_edits(*token, mutation, edits) {
                    attached = None;
                    continue;
                }
            }
            apply_admitted(self, std::slice::from_ref(write), self.now);
        }
        if let Some((token, base)) = attached {
            self.log_attachments(token, base);
        }
    }

    #[inline(never)]
    fn apply_lent(
        &mut self,
        LentEdits { version, records }: LentEdits<'_>,
        may_attach: bool,
    ) -> LastAttached {
        let (mut attached, mut place) = (None, AttachedPlace::new(&self.log));
        for &LentEdit { token, edits, len } in records {
            let change = |dirty: &mut Dirty| {
                let value = dirty.value_mut(len);
                assert!(edits.apply(value).is_some() && value.len() == len, "edits fit their base");
            };
            if may_attach
                && let Some(base) = self.attach(token, (version, len), edits, &mut place, change)
            {
                attached = Some((token, base));
            } else if self.apply_to_copy(token, version, edits) {
                attached = None;
            }
        }
        place.finish(&mut self.log);
        attached
    }

    /// Returns false if `edits` do not turn a record that is in memory into the value of `write`.
    fn is_result_of(&self, edits: &Edits, token: Token, write: &Mutation<'_>) -> bool {
        let base = self.peek(token, write.key, self.now).record().ok().flatten();
        let base = base.filter(|it| it.value_type == write.value_type);
        base.is_none_or(|it| {
            edits.produce(it.value, write.value.unwrap_or_default(), &mut Vec::new())
        })
    }

    /// Writes a lent record whose edits cannot be attached. Returns true if it has carried the attachments.
    #[cold]
    fn apply_to_copy(&mut self, token: Token, version: Version, edits: &Edits) -> bool {
        let dirty = self.dirty.at(token).expect("a lent record stays dirty");
        let (key, mut value, value_type) =
            (dirty.key.clone(), dirty.value.to_vec(), dirty.value_type);
        edits.apply(&mut value).expect("edits fit their base");
        let mutation = Mutation { value_type, ..Mutation::new(&key, Some(&value), version) };
        let is_delta = self.log_edits(token, &mutation, edits);
        if !is_delta {
            apply_admitted(self, &[(token, mutation)], self.now);
        }
        is_delta
    }

    /// Like [`Self::attach`], for a write that has its new value.
    #[inline]
    fn attach_write(
        &mut self,
        token: Token,
        write: &Mutation<'_>,
        edits: &Edits,
    ) -> Option<Version> {
        let value = write.value.filter(|_| is_hidden(write.key) && write.expires_at.is_none())?;
        let dirty = self.dirty.get(token, write.key)?;
        (dirty.meta.expires_at.is_none() && dirty.value_type == write.value_type).then_some(())?;
        let mut place = AttachedPlace::new(&self.log);
        let base =
            self.attach(token, (write.version, value.len()), edits, &mut place, |it| it.set(write));
        place.finish(&mut self.log);
        base
    }

    /// Has `change` give a dirty page its new value of `len` bytes, and attaches the edits to the next delta.
    /// Returns the version of their base, or `None` if nothing has changed.
    #[inline(always)]
    fn attach(
        &mut self,
        token: Token,
        (version, len): (Version, usize),
        edits: &Edits,
        place: &mut AttachedPlace,
        change: impl FnOnce(&mut Dirty),
    ) -> Option<Version> {
        let Self { dirty, delta, now, .. } = self;
        dirty.try_update(token, |dirty| {
            let (key, base, body) = (&dirty.key[..], dirty.meta.version, edits.body());
            assert!(version > base, "an admitted write is the newest");
            let is_worthwhile = fits_image(&dirty.meta, len) && body.len() <= len / 2;
            (is_worthwhile && delta.attach(key, (base, version), body)).then_some(())?;
            let bytes = delta_record_bytes(key, body.len()) as u64;
            change(dirty);
            dirty.meta.version = version;
            dirty.on_logged((place.file, place.position), bytes, *now);
            place.live_bytes += bytes;
            Some(base)
        })
    }

    /// Logs and applies an admitted write as a delta, with the attachments so far. Returns false if it
    /// needs an image.
    fn log_edits(&mut self, token: Token, mutation: &Mutation<'_>, edits: &Edits) -> bool {
        let (key, value, body) = (mutation.key, mutation.value.unwrap_or_default(), edits.body());
        // With the version of its base, the delta must be shorter than the value that was admitted.
        let body_bytes_max = (value.len() / 2).min(value.len().saturating_sub(2 * VERSION_BYTES));
        let is_worthwhile = value.len() >= delta::VALUE_BYTES_MIN || self.delta.has_attachments();
        if !is_worthwhile || body.len() > body_bytes_max {
            return false;
        }
        if is_expired(mutation.expires_at, self.now) {
            return false;
        }
        // Commands see a record of an old format without its prefix, so its type must match.
        let (key_id, old) = match self.dirty.get(token, key) {
            Some(it)
                if it.value_type == mutation.value_type
                    && it.meta.is_live(self.now)
                    && fits_image(&it.meta, value.len())
                    && !self.log.is_short() =>
            {
                (it.key_id, it.meta)
            }
            Some(_) => return false,
            None => {
                let Some(clean) = self.begin_chain(token, mutation) else { return false };
                clean
            }
        };
        assert!(mutation.version > old.version, "an admitted write is the newest");
        self.evictor.record_access(token, self.now);
        self.finish_change(token, body.len(), |dirty| dirty.set(mutation));
        let mut builder = std::mem::take(&mut self.delta);
        self.append_delta((token, key_id.fingerprint), mutation, builder.finish(old.version, body));
        builder.clear();
        self.delta = builder;
        true
    }

    /// Makes the clean record that `mutation` edits dirty, and returns it. Returns `None` if it needs an image.
    fn begin_chain(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
    ) -> Option<(KeyId, RecordMeta)> {
        let (key_id, old) = self.locate(token, mutation.key);
        let (old, len) = (old.filter(|it| it.is_live(self.now))?, mutation.value?.len());
        let stored = || self.peek(token, mutation.key, self.now).record().ok().flatten();
        let has_type = mutation.value_type == ValueType::Collection
            || stored()?.value_type == mutation.value_type;
        (has_type && self.allows_delta(token, key_id, &old, len)).then_some(())?;
        self.make_dirty(token, key_id, &old, mutation);
        Some((key_id, old))
    }

    /// Logs the attachments with the last one, whose record has this token, as their carrier.
    #[cold]
    fn log_attachments(&mut self, token: Token, base: Version) {
        let dirty = self.dirty.at(token).expect("the record is dirty");
        let (key, fingerprint, value_type) =
            (dirty.key.clone(), dirty.key_id.fingerprint, dirty.value_type);
        let write = Mutation { value_type, ..Mutation::new(&key, None, dirty.meta.version) };
        let mut builder = std::mem::take(&mut self.delta);
        self.append_delta((token, fingerprint), &write, builder.promote_last(base));
        builder.clear();
        self.delta = builder;
    }
}
