//! Appends records to the open commit.

use gridkv_cluster::model::mutation::payload_bytes;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Mutation, Token};

use super::{Append, AppendError, COMMIT_BYTES_MAX, Commit, Priority, Wal};
use crate::backend::LogPosition;
use crate::disk::{BLOCK_BYTES, Buffer, Disk, FileId};
use crate::file::format::{
    COMMIT_HEADER_BYTES, LogLocation, RecordHeader, TocEntry, append_record, record_bytes,
    record_bytes_max, size_u32,
};
use crate::file::index::Location;

impl Append<'_> {
    const fn bytes_max(&self) -> usize {
        match self.origin {
            Some(_) => record_bytes_max(payload_bytes(self.mutation)),
            None => record_bytes(payload_bytes(self.mutation)),
        }
    }
}

impl<D: Disk> Wal<D> {
    /// Returns true if `count` records with `bytes` in total can be admitted at any priority, without
    /// closing the open commit.
    #[inline]
    pub(in crate::file) fn fits_commit(&self, bytes: usize, count: usize) -> bool {
        let bytes =
            bytes + self.open_commit.as_ref().map_or(COMMIT_HEADER_BYTES, |it| it.bytes.len());
        let rest = self
            .active
            .as_ref()
            .and_then(|active| active.rest_after(bytes + self.reserved.total.bytes(), count));
        bytes <= COMMIT_BYTES_MAX
            && !self.batch.is_open
            && rest.is_some_and(|it| {
                it + self.totals.empty_bytes >= self.reserved_bytes(Priority::Client)
            })
    }

    /// Returns the file and the position of the next record, which must have been admitted.
    #[inline]
    pub(in crate::file) fn next_place(&self) -> (FileId, LogPosition) {
        let file = self.active.as_ref().expect("the log has an active file").file;
        let is_new = self.open_commit.is_none() && !self.is_batch_continued();
        (file, LogPosition(self.position.0 + u64::from(is_new)))
    }

    /// Returns true if the next commit belongs to the batch of the last one.
    #[inline]
    fn is_batch_continued(&self) -> bool {
        self.queue.back().is_some_and(|last| last.is_continued)
    }

    pub(in crate::file) const fn is_in_batch(&self) -> bool {
        self.batch.is_appending
    }

    /// Appends a record and returns its location.
    pub(in crate::file) fn append(&mut self, append: &Append<'_>) -> Result<Location, AppendError> {
        if !self.batch.is_appending {
            self.admit(append.bytes_max(), append.priority)?;
        }
        Ok(self.append_admitted(append))
    }

    /// Counts a record that is not a copy by compaction.
    pub(in crate::file) const fn count_client_record(&mut self, bytes: usize) {
        self.counters.record_count += 1;
        self.client_bytes += bytes as u64;
    }

    /// Like [`Wal::append`], for a record that has been admitted.
    pub(in crate::file) fn append_admitted(&mut self, append: &Append<'_>) -> Location {
        let (payload, bytes) = (payload_bytes(append.mutation), append.bytes_max());
        if self.batch.is_appending {
            self.continue_batch(bytes);
        }
        if self.open_commit.is_none() {
            self.begin_commit();
        }
        let active = self.active.as_mut().expect("the log has an active file");
        let open = self.open_commit.as_mut().expect("a commit is open");
        let offset = open.offset + open.bytes.len();
        if bytes > COMMIT_BYTES_MAX {
            // Otherwise the padding would copy the record again.
            open.bytes.reserve(bytes + BLOCK_BYTES);
        }
        let origin = append.origin.unwrap_or(active.id);
        let header = RecordHeader { kind: append.kind, origin };
        append_record(active.id, header, append.mutation, &mut open.bytes);
        assert!(open.offset + open.bytes.len() <= offset + bytes);
        let offset = size_u32(offset);
        let Mutation { version, expires_at, .. } = *append.mutation;
        active.toc.push(&TocEntry {
            token: append.token,
            fingerprint: append.fingerprint,
            is_hidden: is_hidden(append.mutation.key),
            version,
            expires_at,
            kind: append.kind,
            origin,
            offset,
            payload_bytes: size_u32(payload),
        });
        open.record_count += 1;
        if append.priority != Priority::Compaction {
            self.requested = open.position;
        }
        if append.kind.has_version() {
            self.version_max = self.version_max.max(version);
        }
        let location = Location { file: active.file, offset };
        if append.kind.shadows_older() {
            let file = self.file_mut(location.file);
            file.tombstone_bytes += bytes as u64;
            file.tombstone_origin = file.tombstone_origin.max(origin);
        }
        location
    }

    /// Adds the key of the value that was just appended at `location` to the key list of its segment.
    #[inline]
    pub(in crate::file) fn list_key(&mut self, token: Token, key: &[u8], location: Location) {
        let active = self.active.as_mut().expect("the log has an active file");
        if !is_hidden(key) {
            active.keys.push(token, key, location.offset);
        }
    }

    /// Returns the location after the last record, or `None` if no segment is active.
    pub(in crate::file) fn next_location(&self) -> Option<LogLocation> {
        let active = self.active.as_ref()?;
        let end =
            self.open_commit.as_ref().map_or(active.end, |open| open.offset + open.bytes.len());
        Some(LogLocation::new(active.id, size_u32(end)))
    }

    /// Opens a new commit at the end of the active segment.
    fn begin_commit(&mut self) {
        let active = self.active.as_ref().expect("a commit is opened in the active segment");
        assert!(active.end.is_multiple_of(BLOCK_BYTES), "a commit starts at a block boundary");
        let mut bytes =
            self.buffer_pool.pop().unwrap_or_else(|| Buffer::with_capacity(BLOCK_BYTES * 4));
        bytes.clear();
        bytes.resize(COMMIT_HEADER_BYTES, 0);
        self.position.0 += u64::from(!self.is_batch_continued());
        self.open_commit = Some(Commit {
            file: active.file,
            segment: active.id,
            offset: active.end,
            index: active.commit_index,
            record_count: 0,
            bytes,
            position: self.position,
            is_continued: false,
            opened_at: self.now,
        });
    }

    /// Closes the open commit within a batch, if a record of `bytes` bytes would make it too large.
    fn continue_batch(&mut self, bytes: usize) {
        if let Some(open) = &mut self.open_commit
            && open.bytes.len() + bytes > COMMIT_BYTES_MAX
        {
            open.is_continued = true;
            self.close_commit();
        }
    }

    /// Moves the open commit, if any, to the write queue.
    pub(super) fn close_commit(&mut self) {
        let Some(commit) = self.open_commit.take() else { return };
        let active = self.active.as_mut().expect("an open commit is in the active segment");
        assert_eq!((commit.file, commit.offset), (active.file, active.end));
        assert!(commit.record_count > 0, "a commit is opened for a record");
        active.end += commit.bytes.len().next_multiple_of(BLOCK_BYTES);
        active.commit_index += 1;
        assert!(active.end <= active.bytes, "an admitted record fits its file");
        let end = size_u32(active.end);
        let file = active.file;
        self.queue_bytes += commit.bytes.len();
        self.queue.push_back(commit);
        self.file_mut(file).data_end = end;
    }
}
