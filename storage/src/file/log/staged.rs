//! Access to records that are still in memory on their way to disk.

use super::seal::SealJob;
use super::{Commit, InFlight, Wal};
use crate::backend::LogPosition;
use crate::disk::{Buffer, Disk, FileId};
use crate::file::format::LogLocation;
use crate::file::format::key_list::KeyList;
use crate::file::index::Location;

impl<D: Disk> Wal<D> {
    /// Returns the commits that are in flight or queued, oldest first.
    pub(super) fn closed_commits(&self) -> impl Iterator<Item = &Commit> {
        let in_flight = match &self.in_flight {
            Some(InFlight::Commit { commit, .. }) => Some(commit),
            _ => None,
        };
        in_flight.into_iter().chain(&self.queue)
    }

    /// Returns the bytes of a record that has not been written yet.
    pub(in crate::file) fn staged(&self, location: Location) -> Option<&[u8]> {
        let (commit, bytes) = self.find_commit(location)?;
        Some(&bytes[location.offset as usize - commit.offset..])
    }

    /// Returns the commit that contains a record, and its bytes, if it has not been written yet.
    fn find_commit(&self, location: Location) -> Option<(&Commit, &[u8])> {
        let in_flight = match &self.in_flight {
            Some(InFlight::Commit { commit, bytes, .. }) => Some((commit, &bytes[..])),
            _ => None,
        };
        let waiting = self.queue.iter().chain(&self.open_commit).map(|it| (it, &it.bytes[..]));
        in_flight.into_iter().chain(waiting).find(|(commit, bytes)| {
            commit.file == location.file
                && (commit.offset..commit.offset + bytes.len())
                    .contains(&(location.offset as usize))
        })
    }

    /// Returns the WAL position at which a record becomes durable, or `None` if it already is.
    pub(in crate::file) fn pending_position(&self, location: Location) -> Option<LogPosition> {
        if self.durable == self.position
            || LogLocation::new(self.file(location.file).id, location.offset) < self.durable_end
        {
            return None;
        }
        // A record outside the in-memory commits has been written and is waiting for a sync.
        let written = LogPosition(self.written.0 + u64::from(self.batch.is_partly_written));
        Some(self.find_commit(location).map_or(written, |(commit, _)| commit.position))
    }

    /// Returns the key list of a segment that is not sealed yet.
    pub(in crate::file) fn key_list(&self, file: FileId) -> Option<&KeyList> {
        let active = self.active.as_ref().filter(|it| it.file == file).map(|it| &it.keys);
        active.or_else(|| self.sealing.iter().find(|it| it.file == file).map(|it| &it.keys))
    }

    /// Returns the memory used by write buffers, in bytes.
    pub(in crate::file) fn buffer_bytes(&self) -> u64 {
        let toc =
            self.active.as_ref().map_or(0, |it| it.toc.memory_bytes() + it.keys.memory_bytes());
        let sealing: usize = self.sealing.iter().map(SealJob::memory_bytes).sum();
        let commits = self.queue.iter().chain(&self.open_commit);
        let commits: usize = commits.map(|commit| commit.bytes.capacity()).sum();
        let pool: usize = self.buffer_pool.iter().map(Buffer::capacity).sum();
        (toc + sealing + commits + pool) as u64
    }
}
