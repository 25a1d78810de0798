//! One simulated file: its durable contents, and the later writes that a crash may lose.
//!
//! ```text
//! durable    block 0 | block 1 | block 2 | ...        survives a crash
//! volatile             v1, v2                         completed, not synced; reads see the newest
//! ```
//!
//! A version is *doomed* if the sync that should have made it durable failed and the kernel marked
//! it as clean anyway. Reads return it until the next crash, but no sync makes it durable.

use std::collections::BTreeMap;
use std::ops::Range;

use fastrand::Rng;

use super::Counts;
use crate::disk::BLOCK_BYTES;

/// Size of the unit that a disk writes atomically, in bytes.
const SECTOR_BYTES: usize = 512;

/// Maximum number of volatile versions per block. Older versions are treated as durable.
const VERSION_COUNT_MAX: usize = 16;

/// The content of a block after a write.
struct BlockVersion {
    bytes: Box<[u8]>,
    completed_at: u64,
    is_doomed: bool,
}

/// A simulated file. The volatile versions are keyed by block index, oldest first.
pub(super) struct File {
    durable: Vec<u8>,
    volatile: BTreeMap<usize, Vec<BlockVersion>>,
    /// Reads that include one of these bytes fail, until it is overwritten.
    pub(super) bad_offsets: Vec<usize>,
}

impl File {
    /// Creates a file whose contents, `bytes`, are all durable.
    pub(super) const fn new(bytes: Vec<u8>) -> Self {
        Self { durable: bytes, volatile: BTreeMap::new(), bad_offsets: Vec::new() }
    }

    pub(super) fn has_bad_block(&self, offset: usize, len: usize) -> bool {
        self.bad_offsets.iter().any(|it| (offset..offset + len).contains(it))
    }

    pub(super) const fn len(&self) -> usize {
        self.durable.len()
    }

    pub(super) fn durable(&self) -> &[u8] {
        &self.durable
    }

    /// Returns the contents that reads see.
    pub(super) fn visible(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.len()];
        self.read(0, &mut bytes);
        bytes
    }

    fn block_range(&self, index: usize) -> Range<usize> {
        let start = index * BLOCK_BYTES;
        start..(start + BLOCK_BYTES).min(self.len())
    }

    /// Fills `buffer` with the contents after all completed writes.
    pub(super) fn read(&self, offset: usize, buffer: &mut [u8]) {
        assert!(offset.is_multiple_of(BLOCK_BYTES));
        buffer.copy_from_slice(&self.durable[offset..offset + buffer.len()]);
        for (chunk, index) in buffer.chunks_mut(BLOCK_BYTES).zip(offset / BLOCK_BYTES..) {
            if let Some(version) = self.volatile.get(&index).and_then(|it| it.last()) {
                chunk.copy_from_slice(&version.bytes[..chunk.len()]);
            }
        }
    }

    /// Applies a completed write that is not durable until synced.
    pub(super) fn write(&mut self, offset: usize, bytes: &[u8], now: u64) {
        assert!(offset + bytes.len() <= self.len());
        for (chunk, index) in bytes.as_chunks::<BLOCK_BYTES>().0.iter().zip(offset / BLOCK_BYTES..)
        {
            self.push_version(index, Box::new(*chunk), now, false);
        }
    }

    /// Applies a completed durable write. Other writes are not affected.
    pub(super) fn write_durable(&mut self, offset: usize, bytes: &[u8]) {
        assert!(offset + bytes.len() <= self.len());
        for index in (offset / BLOCK_BYTES)..((offset + bytes.len()) / BLOCK_BYTES) {
            self.volatile.remove(&index);
        }
        self.durable[offset..offset + bytes.len()].copy_from_slice(bytes);
    }

    /// Applies a failed write. Any of its sectors may be written, and any of its blocks may become
    /// visible to reads without ever becoming durable.
    pub(super) fn write_failed(&mut self, offset: usize, bytes: &[u8], now: u64, rng: &mut Rng) {
        assert!(offset + bytes.len() <= self.len());
        for (chunk, index) in bytes.as_chunks::<BLOCK_BYTES>().0.iter().zip(offset / BLOCK_BYTES..)
        {
            if rng.bool() {
                let mut block = vec![0; BLOCK_BYTES];
                self.read(index * BLOCK_BYTES, &mut block);
                copy_random_sectors(&mut block, chunk, rng);
                self.push_version(index, block.into(), now, rng.bool());
            }
        }
    }

    /// Applies some blocks of a write whose process was killed.
    pub(super) fn write_interrupted(
        &mut self,
        offset: usize,
        bytes: &[u8],
        now: u64,
        rng: &mut Rng,
    ) {
        assert!(offset + bytes.len() <= self.len());
        for (chunk, index) in bytes.as_chunks::<BLOCK_BYTES>().0.iter().zip(offset / BLOCK_BYTES..)
        {
            if rng.bool() {
                self.push_version(index, Box::new(*chunk), now, false);
            }
        }
    }

    fn push_version(&mut self, index: usize, bytes: Box<[u8]>, now: u64, is_doomed: bool) {
        assert_eq!(bytes.len(), BLOCK_BYTES);
        let block = self.block_range(index);
        let versions = self.volatile.entry(index).or_default();
        versions.push(BlockVersion { bytes, completed_at: now, is_doomed });
        if versions.len() > VERSION_COUNT_MAX {
            let oldest = versions.remove(0);
            if !oldest.is_doomed {
                self.durable[block].copy_from_slice(&oldest.bytes);
            }
        }
    }

    /// Applies a successful sync that started at `started_at`.
    pub(super) fn sync(&mut self, started_at: u64) {
        let indices: Vec<usize> = self.volatile.keys().copied().collect();
        for index in indices {
            self.sync_block(index, started_at);
        }
    }

    /// Makes the newest version covered by the sync durable; newer ones stay as they are.
    fn sync_block(&mut self, index: usize, started_at: u64) {
        let block = self.block_range(index);
        let versions = self.volatile.get_mut(&index).expect("the block has volatile versions");
        let is_covered = |it: &BlockVersion| it.completed_at <= started_at && !it.is_doomed;
        if let Some(newest) = versions.iter().rposition(is_covered) {
            self.durable[block].copy_from_slice(&versions[newest].bytes);
            versions.drain(..=newest);
        }
        if versions.is_empty() {
            self.volatile.remove(&index);
        }
    }

    /// Applies a failed sync that started at `started_at`. Each block that it covers becomes
    /// durable, is marked as clean without being written, or stays unchanged.
    pub(super) fn sync_failed(&mut self, started_at: u64, rng: &mut Rng, counts: &mut Counts) {
        let indices: Vec<usize> = self.volatile.keys().copied().collect();
        for index in indices {
            match rng.u8(..4) {
                0 => self.sync_block(index, started_at),
                1 => {}
                _ => {
                    let versions = self.volatile.get_mut(&index).expect("the block is volatile");
                    for version in versions.iter_mut().filter(|it| it.completed_at <= started_at) {
                        counts.doomed_block_count += u64::from(!version.is_doomed);
                        version.is_doomed = true;
                    }
                }
            }
        }
    }

    /// Applies a crash. Each block that is not durable is independently kept, lost or torn.
    pub(super) fn crash(&mut self, rng: &mut Rng, counts: &mut Counts) {
        for (index, mut versions) in std::mem::take(&mut self.volatile) {
            let block = self.block_range(index);
            let newest = versions.last().expect("a block without versions is removed");
            let newest = newest.bytes.clone();
            versions.retain(|it| !it.is_doomed);
            let is_torn = !versions.is_empty() && rng.u8(..4) == 0;
            // A prefix of the versions reaches the disk. A torn block has parts of the next one.
            let persisted_count = rng.usize(0..=versions.len() - usize::from(is_torn));
            if persisted_count > 0 {
                self.durable[block.clone()].copy_from_slice(&versions[persisted_count - 1].bytes);
            }
            if is_torn {
                let bytes = &versions[persisted_count].bytes;
                copy_random_sectors(&mut self.durable[block.clone()], bytes, rng);
            }
            let sectors = self.durable[block].chunks(SECTOR_BYTES).zip(newest.chunks(SECTOR_BYTES));
            let lost = sectors.filter(|(surviving, written)| surviving != written).count();
            counts.lost_sector_count += lost as u64;
            match lost {
                0 => counts.kept_block_count += 1,
                _ if is_torn => counts.torn_block_count += 1,
                _ => counts.lost_block_count += 1,
            }
        }
    }

    /// Applies a torn write, interrupted by a crash: each sector is either old or new.
    pub(super) fn tear(&mut self, offset: usize, bytes: &[u8], rng: &mut Rng) {
        assert!(self.volatile.is_empty(), "only durable data remains after a crash");
        copy_random_sectors(&mut self.durable[offset..offset + bytes.len()], bytes, rng);
    }

    /// Flips one bit in the durable contents and in all volatile versions.
    pub(super) fn flip_bit(&mut self, offset: usize, bit: u8) {
        self.durable[offset] ^= 1 << bit;
        for version in self.volatile.get_mut(&(offset / BLOCK_BYTES)).into_iter().flatten() {
            version.bytes[offset % BLOCK_BYTES] ^= 1 << bit;
        }
    }

    /// Truncates the file or extends it with zeros.
    pub(super) fn resize(&mut self, len: usize) {
        self.durable = self.visible();
        self.volatile.clear();
        self.durable.resize(len, 0);
    }
}

/// Copies each sector with probability one half.
fn copy_random_sectors(target: &mut [u8], source: &[u8], rng: &mut Rng) {
    for (target, source) in target.chunks_mut(SECTOR_BYTES).zip(source.chunks(SECTOR_BYTES)) {
        if rng.bool() {
            target.copy_from_slice(&source[..target.len()]);
        }
    }
}
