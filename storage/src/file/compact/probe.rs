//! Reads a chunk that has bad blocks.
//!
//! A disk fails a whole read for one bad block. If a chunk of a damaged file fails, its blocks are therefore
//! read one by one, and those that fail are replaced with zeros. [Salvage](super::salvage) treats them like
//! any corrupt bytes. A last read of the file's header distinguishes bad blocks from an outage of the disk,
//! which says nothing about the records.

use std::task::Poll;

use super::Job;
use crate::disk::{BLOCK_BYTES, Buffer, Disk, zeroed};
use crate::file::FileStorage;
use crate::file::log::FileState;

/// The progress of reading a chunk block by block.
pub(super) struct Probe {
    bytes: Buffer,
    /// Offset in `bytes` of the block that is being read. At their end, the header is being read.
    at: usize,
    has_bad_blocks: bool,
}

impl<D: Disk> FileStorage<D> {
    /// Handles a completed read of a job, whose bytes are `None` if it has failed. Returns the chunk, or `None`
    /// if it cannot be read now. The result is pending if another read has been started.
    pub(super) fn collect_chunk(
        &mut self,
        job: &mut Job,
        bytes: Option<Buffer>,
    ) -> Poll<Option<Buffer>> {
        let probe = match job.probe.take() {
            None if bytes.is_some() || self.log.file(job.file).state != FileState::Damaged => {
                return Poll::Ready(bytes);
            }
            None => Probe { bytes: zeroed(job.chunk_bytes), at: 0, has_bad_blocks: false },
            Some(probe) if probe.at == probe.bytes.len() => {
                let damage = &mut self.log.file_mut(job.file).damage;
                damage.has_bad_blocks |= probe.has_bad_blocks && bytes.is_some();
                return Poll::Ready(bytes.map(|_| probe.bytes));
            }
            Some(mut probe) => {
                match bytes {
                    Some(block) => probe.bytes[probe.at..][..BLOCK_BYTES].copy_from_slice(&block),
                    None => probe.has_bad_blocks = true,
                }
                Probe { at: probe.at + BLOCK_BYTES, ..probe }
            }
        };
        let offset = if probe.at < probe.bytes.len() { job.offset + probe.at } else { 0 };
        job.probe = Some(probe);
        self.read_for_job(job, offset, zeroed(BLOCK_BYTES));
        Poll::Pending
    }
}
