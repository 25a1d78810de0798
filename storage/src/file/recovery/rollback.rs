//! Undoes the latest writes, for the [recovery point](crate::backend::RecoveryPoint) of a node.
//!
//! The records that they replaced are still in the WAL, and are appended again. Nothing is truncated,
//! so the WAL needs no special treatment afterwards. The cost is two passes over the tables of
//! contents, and a read for each key.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;

use gridkv_cluster::model::mutation;
use gridkv_cluster::{Mutation, Timestamp, Token, Version};

use super::deltas::rebuild;
use super::entry_meta;
use super::inventory::read;
use super::scan::scan;
use crate::backend::Error;
use crate::disk::{BLOCK_BYTES, Disk, FileId};
use crate::file::format::{
    DATA_START, HeaderBlock, Kind, LogLocation, TocEntry, parse_header, read_toc, read_trailer,
    toc_bytes,
};
use crate::file::index::{KeyId, RecordMeta};
use crate::file::log::{FileMeta, FileState, Priority};
use crate::file::{FileStorage, RecoveryError};

/// A key that was written at an undone timestamp.
struct Undone {
    token: Token,
    /// One of those writes.
    write: RecordMeta,
    /// The last image or tombstone before them, and the deltas in between.
    base: Option<RecordMeta>,
    deltas: BTreeMap<Version, RecordMeta>,
}

impl<D: Disk> FileStorage<D> {
    /// See [`Log::roll_back`](crate::Log::roll_back).
    pub(in crate::file) fn undo(&mut self, undone: &RangeInclusive<Timestamp>) -> io::Result<()> {
        for Undone { token, write, base, deltas } in
            self.find_undone(undone).map_err(io::Error::other)?
        {
            let records = deltas.values().copied().chain([base.unwrap_or(write)]).collect();
            let archives = self.read_archives(records).map_err(io::Error::other)?;
            // The hashes are computed from the key.
            let unused = KeyId { position: 0, fingerprint: 0 };
            let previous = base.and_then(|it| rebuild(unused, it, deltas.into_values(), &archives));
            let timestamp = Timestamp(self.log.version_max.timestamp.0 + 1);
            let version = Version { timestamp, ..Version::ZERO };
            let written = archives.get(&write.location).and_then(|it| mutation::access(&it.1).ok());
            let mutation = match (&previous, written) {
                (Some(it), _) => Mutation { version, ..it.record().mutation(&it.key) },
                (None, Some(written)) => Mutation::new(written.key, None, version),
                (None, None) => {
                    tracing::error!(directory = %self.directory, "cannot roll back to a damaged record");
                    continue;
                }
            };
            self.append_blocking(token, &mutation)?;
        }
        Ok(())
    }

    /// Returns the keys to undo. One that had no value before has no base.
    fn find_undone(
        &mut self,
        undone: &RangeInclusive<Timestamp>,
    ) -> Result<Vec<Undone>, RecoveryError> {
        let (mut keys, mut cleared) = (BTreeMap::new(), Version::ZERO);
        for file in self.segment_files() {
            for entry @ TocEntry { token, .. } in self.list_records(file)? {
                if entry.kind.has_key() && undone.contains(&entry.version.timestamp) {
                    let (write, deltas) = (entry_meta(file, &entry), BTreeMap::new());
                    keys.insert(
                        (token, entry.fingerprint),
                        Undone { token, write, base: None, deltas },
                    );
                }
            }
        }
        for file in self.segment_files() {
            let id = self.log.file(file).id;
            for entry in self.list_records(file)? {
                if entry.kind == Kind::Clear {
                    cleared = cleared.max(entry.version);
                } else if entry.kind.has_key()
                    && entry.version.timestamp < *undone.start()
                    && let Some(key) = keys.get_mut(&(entry.token, entry.fingerprint))
                    && key.base.is_none_or(|it| it.version <= entry.version)
                    && !self.purges.is_purged(entry.token, LogLocation::new(id, entry.offset))
                {
                    if entry.kind == Kind::Delta {
                        key.deltas.insert(entry.version, entry_meta(file, &entry));
                    } else {
                        key.base = Some(entry_meta(file, &entry));
                    }
                    let base = key.base.map(|it| it.version);
                    while let Some(oldest) =
                        key.deltas.first_entry().filter(|it| Some(*it.key()) <= base)
                    {
                        oldest.remove();
                    }
                }
            }
        }
        for Undone { base, deltas, .. } in keys.values_mut() {
            let last = deltas.last_key_value().map(|it| *it.0);
            base.take_if(|it| it.is_tombstone || last.unwrap_or(it.version) <= cleared);
        }
        Ok(keys.into_values().collect())
    }

    /// Returns the table of contents of a segment. Without a usable one, the segment is scanned.
    fn list_records(&mut self, file: FileId) -> Result<Vec<TocEntry>, RecoveryError> {
        let FileMeta { id, bytes, data_end, state, .. } = *self.log.file(file);
        let data_end = self.log.written_end(file).min(data_end as usize).max(DATA_START);
        let (disk, bytes) = (&mut self.log.disk, bytes as usize);
        let mut read_tail = |len: usize| read(disk, file, (bytes - len) as u64, len);
        if matches!(state, FileState::Sealed | FileState::Damaged)
            && let Some(trailer) = read_trailer(id, &read_tail(BLOCK_BYTES)?)
        {
            let toc = read_tail(toc_bytes(trailer.record_count as usize).min(bytes))?;
            if let HeaderBlock::Valid(header) = parse_header(&read(disk, file, 0, BLOCK_BYTES)?)
                && header.token_key_id == self.token_key.id()
                && let Some(entries) = read_toc(id, &toc)
            {
                return Ok(entries.collect());
            }
        }
        Ok(scan(id, &read(disk, file, 0, data_end)?, &self.token_key).entries)
    }

    fn append_blocking(&mut self, token: Token, mutation: &Mutation<'_>) -> io::Result<()> {
        let key_id = self.key_id(token, mutation.key);
        loop {
            match self.apply_newer(key_id, mutation, token, self.now, Priority::Compaction) {
                Err(Error::Busy(_)) => self.log.request_commit(),
                Err(Error::DiskFull) => return Err(io::ErrorKind::StorageFull.into()),
                result => return result.map(drop).map_err(io::Error::other),
            }
            let was_preparing = self.log.is_preparing_oversized();
            self.log.tick(self.log.now());
            if self.log.is_busy() {
                self.log.disk.wait()?;
                self.poll_completions();
            } else if !was_preparing || self.log.is_preparing_oversized() {
                return Err(io::ErrorKind::StorageFull.into());
            }
        }
    }
}
