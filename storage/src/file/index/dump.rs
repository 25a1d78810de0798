//! Serialization of the index: its partitions in position order.
//!
//! ```text
//!  0        4          8         12     16
//!  +--------+----------+---------+------+------------------+-----------------+
//!  | depth  | entries  | extras  | zero | entries, 26 each | extras, 8 each  |
//!  +--------+----------+---------+------+------------------+-----------------+
//! ```
//!
//! The depths of the partitions determine their prefixes: the first partition starts at 0, each
//! subsequent one starts where its predecessor ends, and the last one ends at the end of the
//! position space. A dump is invalid if the partitions do not tile that space, or if entries are
//! unsorted or outside their partition's prefix.

use super::entry::{
    ENTRY_BYTES, EXTRA_BYTES, EXTRA_COUNT_MAX, Entry, Extra, OWNER_COUNT_MAX, ROOT_BITS,
};
use super::partition::Partition;
use super::{DEPTH_MAX, Index};
use crate::file::format::u32_at;

const HEADER_BYTES: usize = 16;

impl Index {
    pub(crate) fn dump_bytes(&self) -> u64 {
        let bytes = self.partitions.iter().map(|partition| {
            HEADER_BYTES
                + partition.entries().len() * ENTRY_BYTES
                + partition.extras().len() * EXTRA_BYTES
        });
        bytes.sum::<usize>() as u64
    }

    /// Serializes the index, one partition at a time.
    pub(crate) fn dump<E>(&self, write: &mut dyn FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        let mut out = Vec::new();
        let mut next_position = Some(0);
        while let Some(position) = next_position {
            let partition = self.partition(position);
            out.clear();
            let depth = usize::from(partition.depth());
            for count in [depth, partition.len(), partition.extras().len(), 0] {
                let count = u32::try_from(count).expect("the counts of a partition fit in u32");
                out.extend_from_slice(&count.to_le_bytes());
            }
            partition.entries().iter().for_each(|entry| entry.encode(&mut out));
            partition.extras().iter().for_each(|extra| extra.encode(&mut out));
            write(&out)?;
            next_position = partition.end(position);
        }
        Ok(())
    }
}

/// Incrementally rebuilds an index from a dump. The data is untrusted until the checksum is
/// verified, so memory use is bounded by a small multiple of the bytes read.
pub(crate) struct DumpReader {
    index: Index,
    /// Position at which the next partition starts; `None` after the last one.
    next_position: Option<u64>,
    /// Bytes of a partition that is not complete yet.
    leftover: Vec<u8>,
}

impl DumpReader {
    pub(crate) fn new() -> Self {
        Self { index: Index::without_partitions(), next_position: Some(0), leftover: Vec::new() }
    }

    /// Consumes the next chunk. Returns `None` if the dump is invalid.
    pub(crate) fn feed(&mut self, chunk: &[u8]) -> Option<()> {
        let mut bytes = std::mem::take(&mut self.leftover);
        bytes.extend_from_slice(chunk);
        let mut unparsed = &bytes[..];
        while unparsed.len() >= HEADER_BYTES {
            let depth = u8::try_from(u32_at(unparsed, 0)).ok()?;
            let entry_count = u32_at(unparsed, 4) as usize;
            let extra_count = u32_at(unparsed, 8) as usize;
            let is_plausible = (ROOT_BITS as u8..=DEPTH_MAX).contains(&depth)
                && entry_count <= OWNER_COUNT_MAX
                && extra_count <= entry_count * EXTRA_COUNT_MAX;
            if !is_plausible {
                return None;
            }
            let entries_end = HEADER_BYTES + entry_count * ENTRY_BYTES;
            let end = entries_end + extra_count * EXTRA_BYTES;
            if unparsed.len() < end {
                break;
            }
            let entries = unparsed[HEADER_BYTES..entries_end].chunks_exact(ENTRY_BYTES);
            let extras = unparsed[entries_end..end].chunks_exact(EXTRA_BYTES);
            self.add_partition(depth, entries.map(Entry::decode), extras.map(Extra::decode))?;
            unparsed = &unparsed[end..];
        }
        self.leftover = unparsed.to_vec();
        Some(())
    }

    /// Adds the next partition, provided that its position is aligned to its depth.
    fn add_partition(
        &mut self,
        depth: u8,
        entries: impl ExactSizeIterator<Item = Entry>,
        extras: impl Iterator<Item = Extra>,
    ) -> Option<()> {
        let position = self.next_position?;
        if position.trailing_zeros() < 64 - u32::from(depth) {
            return None;
        }
        let partition = Partition::from_dump(position, depth, entries, extras)?;
        for meta in partition.metas() {
            self.index.totals.add(&meta);
        }
        self.index.timestamp_max = self.index.timestamp_max.max(partition.timestamp_max());
        self.next_position = partition.end(position);
        self.index.add_partition(position, partition);
        Some(())
    }

    /// Returns the index if the dump is complete.
    pub(crate) fn finish(self) -> Option<Index> {
        (self.next_position.is_none() && self.leftover.is_empty()).then_some(self.index)
    }
}
