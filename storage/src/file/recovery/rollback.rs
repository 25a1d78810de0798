//! Undoes the latest writes, for the [recovery point](crate::backend::RecoveryPoint) of a node.
//!
//! The records that they replaced are still in the WAL, and are appended again. Nothing is truncated,
//! so the WAL needs no special treatment afterwards. The cost is two passes over the tables of
//! contents, and a read for each key.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;

use gridkv_cluster::{Mutation, Timestamp, Token, Version};

use super::inventory::read;
use super::scan::scan;
use crate::backend::Error;
use crate::disk::{BLOCK_BYTES, Disk, FileId};
use crate::file::format::{
    DATA_START, HeaderBlock, Kind, LogLocation, TocEntry, parse_header, read_record, read_toc,
    read_trailer, record_bytes_max, toc_bytes,
};
use crate::file::log::{FileMeta, FileState, Priority};
use crate::file::{FileStorage, RecoveryError};

/// A record and its file.
type Found = (FileId, TocEntry);

impl<D: Disk> FileStorage<D> {
    /// See [`Log::roll_back`](crate::Log::roll_back).
    pub(in crate::file) fn undo(&mut self, undone: &RangeInclusive<Timestamp>) -> io::Result<()> {
        for (write, previous) in self.find_undone(undone).map_err(io::Error::other)? {
            let (file, entry) = previous.unwrap_or(write);
            let from = entry.offset as usize / BLOCK_BYTES * BLOCK_BYTES;
            let end = entry.offset as usize + record_bytes_max(entry.payload_bytes as usize);
            let FileMeta { id, bytes: file_bytes, .. } = *self.log.file(file);
            let len = end.next_multiple_of(BLOCK_BYTES).min(file_bytes as usize) - from;
            let bytes =
                read(&mut self.log.disk, file, from as u64, len).map_err(io::Error::other)?;
            let Some(record) = read_record(id, &bytes[entry.offset as usize - from..]) else {
                tracing::error!(directory = %self.directory, "cannot roll back to a damaged record");
                continue;
            };
            let timestamp = Timestamp(self.log.version_max.timestamp.0 + 1);
            let version = Version { timestamp, ..Version::ZERO };
            let mutation = match previous {
                Some(_) => Mutation { version, ..record.mutation },
                None => Mutation::new(record.mutation.key, None, version),
            };
            self.append_blocking(entry.token, &mutation)?;
        }
        Ok(())
    }

    /// Returns an undone write of each key, with the value that the key had before.
    fn find_undone(
        &mut self,
        undone: &RangeInclusive<Timestamp>,
    ) -> Result<Vec<(Found, Option<Found>)>, RecoveryError> {
        let (mut keys, mut cleared) = (BTreeMap::new(), Version::ZERO);
        for file in self.segment_files() {
            for entry in self.list_records(file)? {
                if entry.kind.has_key() && undone.contains(&entry.version.timestamp) {
                    keys.insert((entry.token, entry.fingerprint), ((file, entry), None));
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
                    && let Some((_, previous)) = keys.get_mut(&(entry.token, entry.fingerprint))
                    && previous.is_none_or(|(_, it): Found| it.version <= entry.version)
                    && !self.purges.is_purged(entry.token, LogLocation::new(id, entry.offset))
                {
                    *previous = Some((file, entry));
                }
            }
        }
        let is_value = |(_, it): &Found| it.kind == Kind::Value && it.version > cleared;
        Ok(keys.into_values().map(|(write, previous)| (write, previous.filter(is_value))).collect())
    }

    /// Returns the table of contents of a segment. Without a usable one, the segment is scanned.
    fn list_records(&mut self, file: FileId) -> Result<Vec<TocEntry>, RecoveryError> {
        let FileMeta { id, bytes, data_end, state, .. } = *self.log.file(file);
        let data_end = self.log.written_end(file).min(data_end as usize).max(DATA_START);
        let (disk, bytes) = (&mut self.log.disk, bytes as usize);
        let mut read_tail = |len: usize| read(disk, file, (bytes - len) as u64, len);
        if state == FileState::Sealed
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
