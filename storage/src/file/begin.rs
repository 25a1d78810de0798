//! The start of a run: waits for the first segment, or continues in the last one when the disk is
//! full.

use std::io;

use super::FileStorage;
use super::checkpoint::carry_out;
use super::failure::OpenFailure;
use super::log::{File, Log, State};
use super::scan::scan;
use super::survey::read;
use crate::disk::{BLOCK_BYTES, Disk, FileId, Op, is_no_room, zeroed};

/// Size of the pieces in which zeros are written.
const ZEROS_BYTES: usize = 1 << 20;

impl<D: Disk> FileStorage<D> {
    pub(super) fn turn_until(
        &mut self,
        is_over: impl Fn(&Log<D>) -> bool,
    ) -> Result<(), OpenFailure> {
        while !is_over(&self.log) {
            self.log.turn(self.log.now());
            self.log.disk.wait().map_err(OpenFailure::Begin)?;
            self.reap();
            if self.log.has_failed() {
                return Err(OpenFailure::Begin(io::Error::other("the disk refuses writes")));
            }
        }
        Ok(())
    }

    /// Continues in the last segment when the disk is full and no file is free, so that compaction
    /// can move records, and deletions can make room. The space after its records is overwritten
    /// with zeros, durably, before anything is appended. All other segments are sealed by then, so
    /// no data that was cut off remains.
    pub(super) fn go_on_in_last(&mut self) -> Result<(), OpenFailure> {
        self.turn_until(|log| log.has_active() || log.is_stuck())?;
        if self.log.has_active() || self.log.is_blocked() {
            // Where writes into files find no room either, the first write that succeeds begins the run.
            return Ok(());
        }
        let numbered = (0..).map(FileId).zip(&self.log.files);
        let sealed = numbered.filter_map(|(number, file)| {
            let file = file.filter(|it| it.state == State::Sealed)?;
            Some((file.id, number))
        });
        let Some((id, file)) = sealed.max() else { return Ok(()) };
        let File { bytes: file_bytes, data_end, .. } = *self.log.file(file);
        let (file_bytes, data_end) = (file_bytes as usize, data_end as usize);
        let bytes = read(&mut self.log.disk, file, 0, data_end)?;
        let scanned = scan(id, &bytes, &self.token_key);
        if scanned.end != data_end || !scanned.holes.is_empty() {
            // The segment is damaged, and a read of the damaged part reports it.
            return Ok(());
        }
        match self.blank(file, data_end, file_bytes) {
            Err(OpenFailure::Begin(error)) if is_no_room(&error) => {
                self.log.lack_room(&error);
                return Ok(());
            }
            blanked => blanked?,
        }
        tracing::warn!(
            directory = %self.directory, file = self.log.disk.name(file),
            "the disk is full: the log goes on in its last file, and takes deletions"
        );
        let next_commit = scanned.commits.last().map_or(0, |(_, index)| index + 1);
        let entries = scanned.entries.iter().map(|(_, entry)| entry);
        self.log.take_up(file, next_commit, entries);
        Ok(())
    }

    /// Overwrites a file with zeros from one offset on.
    fn blank(&mut self, file: FileId, from: usize, file_bytes: usize) -> Result<(), OpenFailure> {
        // The trailer is overwritten first: without it the segment counts as not sealed.
        let trailer_at = file_bytes - BLOCK_BYTES;
        self.write_zeros(file, trailer_at, BLOCK_BYTES)?;
        for offset in (from..trailer_at).step_by(ZEROS_BYTES) {
            self.write_zeros(file, offset, ZEROS_BYTES.min(trailer_at - offset))?;
        }
        Ok(())
    }

    fn write_zeros(&mut self, file: FileId, offset: usize, len: usize) -> Result<(), OpenFailure> {
        let op = Op::Write { file, offset: offset as u64, buffer: zeroed(len), is_durable: true };
        carry_out(&mut self.log.disk, op).map(|_| ()).map_err(OpenFailure::Begin)
    }
}
