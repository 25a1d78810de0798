//! Decides for each record of a compacted segment whether it is still needed, and copies it.

use gridkv_cluster::model::mutation::payload_bytes;
use gridkv_cluster::{Mutation, Token};

use super::{CopyOutcome, Job};
use crate::disk::Disk;
use crate::file::format::{Kind, LogLocation, Record, TocEntry, record_bytes, size_u32};
use crate::file::index::{KeyId, Location, RecordMeta};
use crate::file::log::{Append, AppendError, Priority};
use crate::file::purge::{Purge, Revocation};
use crate::file::recovery::scan;
use crate::file::{FileStorage, is_expired};

impl<D: Disk> FileStorage<D> {
    /// Copies a record if it is live, or a tombstone if it may still shadow an older record.
    pub(super) fn copy_record(
        &mut self,
        job: &Job,
        record: &Record<'_>,
        offset: u32,
    ) -> CopyOutcome {
        let (kind, mutation) = (record.header.kind, &record.mutation);
        let location = Location { file: job.file, offset };
        match kind {
            Kind::Promise => return CopyOutcome::Done,
            Kind::Purge => {
                let entry = scan::toc_entry(record, offset as usize, &self.token_key);
                return self.copy_purge_record(job, &entry);
            }
            Kind::Head => {
                let copied = self.copy_head(mutation, location);
                return self.outcome_of(copied);
            }
            Kind::Value | Kind::Delta | Kind::Tombstone | Kind::Expired | Kind::Clear => {}
        }
        let token = self.token_key.token(mutation.key);
        let log_location = LogLocation::new(job.segment, offset);
        if kind == Kind::Delta
            && let failed @ Err(_) = self.compact_attachments(mutation, log_location)
        {
            return self.outcome_of(failed);
        }
        if kind.has_key() && self.purges.is_void(token, mutation.version, log_location) {
            return CopyOutcome::Done;
        }
        let key_id = self.key_id(token, mutation.key);
        let token = if kind.has_key() { token } else { Token::MIN };
        let (fingerprint, priority) = (key_id.fingerprint, Priority::Compaction);
        let mut append = Append { kind, origin: None, mutation, token, fingerprint, priority };
        if kind.has_key() && self.dirty.get(token, mutation.key).is_some() {
            let copied = self.compact_dirty(&append, location);
            return self.outcome_of(copied);
        }
        let meta = if kind.has_key() { self.index.find(key_id) } else { None };
        if meta.is_some_and(|newest| newest.location != location) {
            return CopyOutcome::Done;
        }
        let mut tombstone = Mutation { value: None, expires_at: None, ..*mutation };
        if let Some(meta) = meta.filter(|it| it.is_tombstone) {
            // With `Tombstones::Keep`, an expired value is a tombstone only in the index.
            tombstone.expires_at = meta.expires_at;
            (append.kind, append.mutation) = (Kind::from_mutation(&tombstone), &tombstone);
        } else if meta.is_none() {
            // Without an index entry, the key was deleted, has expired or has moved to other nodes.
            let (was_value, cutoff) = (kind.has_expiry(), self.now.max(self.expired_through));
            let shadows = mutation.value.is_none() || is_expired(mutation.expires_at, cutoff);
            let origin = if was_value { job.segment } else { record.header.origin };
            if !shadows || job.oldest_other >= origin {
                return CopyOutcome::Done;
            }
            append.origin = Some(origin);
            if was_value {
                (append.kind, append.mutation) = (Kind::Tombstone, &tombstone);
            }
        }
        let to = match self.log.append(&append) {
            Ok(to) => to,
            Err(error) => return self.outcome_of(Err(error)),
        };
        self.compacted_bytes += record.bytes as u64;
        self.track_copy(&append, meta.map(|it| (key_id, it)), to);
        CopyOutcome::Done
    }

    /// Lists the key of a copy, and points its index entry at it.
    fn track_copy(
        &mut self,
        append: &Append<'_>,
        entry: Option<(KeyId, RecordMeta)>,
        to: Location,
    ) {
        if append.kind == Kind::Value {
            self.log.list_key(append.token, append.mutation.key, to);
        }
        if let Some((key_id, meta)) = entry {
            self.relocate(key_id, meta, append, to);
        }
    }

    fn outcome_of(&mut self, appended: Result<(), AppendError>) -> CopyOutcome {
        let Err(error) = appended else { return CopyOutcome::Done };
        self.compaction.is_stalled = true;
        // Another file may have fewer records to copy.
        if error == AppendError::Full { CopyOutcome::NoSpace } else { CopyOutcome::Retry }
    }

    /// Copies a purge record, unless all segments that could contain the purged records are gone.
    fn copy_purge_record(&mut self, job: &Job, entry: &TocEntry) -> CopyOutcome {
        if job.oldest_other >= entry.origin {
            return CopyOutcome::Done;
        }
        let copied = match Revocation::from_entry(entry) {
            Some(revocation) => self.append_revocation(&revocation),
            None => self.append_purge(&Purge::from_entry(entry), Priority::Compaction),
        };
        self.outcome_of(copied)
    }

    /// Updates a key's index entry to the new location of its record.
    fn relocate(&mut self, key_id: KeyId, meta: RecordMeta, append: &Append<'_>, to: Location) {
        let payload = payload_bytes(append.mutation);
        // A whole value that was on a bad block is intact after all.
        if self.damaged_locations.contains_key(&meta.location)
            && append.mutation.value.is_some()
            && (append.kind == Kind::Delta
                || !self.log.file(meta.location.file).damage.has_bad_blocks)
        {
            self.damaged_locations.insert(to, meta.is_hidden);
        }
        self.mark_dead(&meta);
        let moved = RecordMeta { location: to, payload_bytes: size_u32(payload), ..meta };
        if moved.payload_bytes == meta.payload_bytes {
            self.index.relocate(key_id, meta.location, to);
        } else {
            self.index.put(key_id, &moved);
        }
        assert_eq!(record_bytes(payload), record_bytes(moved.payload_bytes as usize));
        self.mark_live(&moved);
    }
}
