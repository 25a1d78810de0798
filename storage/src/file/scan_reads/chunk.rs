//! A single read that covers several records located close together.

use crate::disk::{BLOCK_BYTES, FileId};
use crate::file::index::{KeyId, RecordMeta};

/// Maximum size of a read that covers several records.
pub(super) const BYTES_MAX: usize = 512 << 10;
/// Maximum records per read. This many keys can be extracted in a fraction of a millisecond.
const COUNT_MAX: usize = 2 << 10;
/// Largest gap that is read through instead of starting a new read: roughly what a disk transfers
/// in the time of one additional operation.
const GAP_BYTES_MAX: usize = 32 << 10;

/// A record that a chunk reads, in full or up to the end of its key.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChunkRecord {
    /// Index of the record in its window.
    pub(super) item_index: u32,
    pub(super) key_id: KeyId,
    pub(super) meta: RecordMeta,
    /// Number of bytes needed from the start of the record.
    pub(super) needed_bytes: usize,
    pub(super) needs_value: bool,
}

impl ChunkRecord {
    fn offset(&self) -> usize {
        self.meta.location.offset as usize
    }

    fn aligned_end(&self) -> usize {
        (self.offset() + self.needed_bytes).next_multiple_of(BLOCK_BYTES)
    }
}

/// A read and its records, in offset order.
#[derive(Debug)]
pub(super) struct Chunk {
    pub(super) window_id: u64,
    pub(super) file: FileId,
    /// Offset in the file, a multiple of [`BLOCK_BYTES`].
    pub(super) offset: usize,
    aligned_end: usize,
    pub(super) records: Vec<ChunkRecord>,
}

impl Chunk {
    pub(super) fn new(window_id: u64, record: ChunkRecord) -> Self {
        let file = record.meta.location.file;
        let offset = record.offset() / BLOCK_BYTES * BLOCK_BYTES;
        Self { window_id, file, offset, aligned_end: record.aligned_end(), records: vec![record] }
    }

    pub(super) const fn len(&self) -> usize {
        self.aligned_end - self.offset
    }

    /// Returns the offset of a record within the bytes of the read.
    pub(super) fn offset_of(&self, record: &ChunkRecord) -> usize {
        record.offset() - self.offset
    }

    /// Adds a record if it closely follows the last one and fits. Returns true if it was added.
    pub(super) fn try_add(&mut self, record: ChunkRecord) -> bool {
        let last = self.records.last().expect("a chunk starts with one record");
        let end = self.aligned_end.max(record.aligned_end());
        let follows = record.meta.location.file == self.file && record.offset() > last.offset();
        let is_near = record.offset() <= self.aligned_end + GAP_BYTES_MAX;
        let fits = end - self.offset <= BYTES_MAX && self.records.len() < COUNT_MAX;
        if !(follows && is_near && fits) {
            return false;
        }
        self.aligned_end = end;
        self.records.push(record);
        true
    }
}

#[cfg(test)]
mod tests {
    use gridkv_cluster::Version;

    use super::*;
    use crate::file::index::Location;

    fn record(file: u32, offset: usize, bytes: usize) -> ChunkRecord {
        let offset = u32::try_from(offset).unwrap();
        let key_id = KeyId { position: 0, fingerprint: 0 };
        let meta = RecordMeta {
            location: Location { file: FileId(file), offset },
            version: Version::ZERO,
            expires_at: None,
            payload_bytes: 0,
            is_tombstone: false,
            is_hidden: false,
        };
        ChunkRecord { item_index: 0, key_id, meta, needed_bytes: bytes, needs_value: false }
    }

    #[test]
    fn chunk_accepts_only_nearby_later_records() {
        let mut chunk = Chunk::new(1, record(1, 9_000, 200));
        assert_eq!((chunk.offset, chunk.len()), (8_192, 4_096));
        assert!(!chunk.try_add(record(2, 9_500, 200)), "another file");
        assert!(!chunk.try_add(record(1, 8_500, 200)), "before the last record");
        assert!(chunk.try_add(record(1, 12_200, 200)));
        assert_eq!((chunk.offset, chunk.len()), (8_192, 8_192));
        assert!(!chunk.try_add(record(1, 16_384 + GAP_BYTES_MAX + 8, 200)), "too far");
        assert!(chunk.try_add(record(1, 16_384 + GAP_BYTES_MAX, 200)));
        assert!(!chunk.try_add(record(1, 60_000, BYTES_MAX)), "too long");
        assert_eq!(chunk.offset_of(&chunk.records[1]), 12_200 - 8_192);
    }
}
