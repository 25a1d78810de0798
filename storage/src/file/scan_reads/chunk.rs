//! A single read that covers several records located close together.

use crate::disk::{BLOCK_BYTES, FileId};
use crate::file::index::{Indexed, KeyId};

/// Maximum size of a read that covers several records.
pub(super) const BYTES_MAX: usize = 512 << 10;
/// Maximum records per read. This many keys can be extracted in a fraction of a millisecond.
const COUNT_MAX: usize = 2 << 10;
/// Largest gap that is read through instead of starting a new read: roughly what a disk transfers
/// in the time of one additional operation.
const GAP_BYTES_MAX: usize = 32 << 10;

#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    /// Index of the record in its window.
    pub(super) item: u32,
    pub(super) key_id: KeyId,
    pub(super) indexed: Indexed,
    /// Number of bytes needed from the start of the record.
    pub(super) bytes: usize,
    pub(super) needs_value: bool,
}

impl Part {
    fn offset(&self) -> usize {
        self.indexed.location.offset as usize
    }

    fn end(&self) -> usize {
        (self.offset() + self.bytes).next_multiple_of(BLOCK_BYTES)
    }
}

/// A read and its records, in offset order.
#[derive(Debug)]
pub(super) struct Chunk {
    pub(super) window: u64,
    pub(super) file: FileId,
    /// Offset in the file, a multiple of [`BLOCK_BYTES`].
    pub(super) offset: usize,
    end: usize,
    pub(super) parts: Vec<Part>,
}

impl Chunk {
    pub(super) fn new(part: Part) -> Self {
        let offset = part.offset() / BLOCK_BYTES * BLOCK_BYTES;
        Self {
            window: 0,
            file: part.indexed.location.file,
            offset,
            end: part.end(),
            parts: vec![part],
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.end - self.offset
    }

    /// Returns the offset of a record within the bytes of the read.
    pub(super) fn position_of(&self, part: &Part) -> usize {
        part.offset() - self.offset
    }

    /// Adds a record if it is close enough. Returns true if it was added.
    pub(super) fn add(&mut self, part: Part) -> bool {
        let last = self.parts.last().map_or(0, Part::offset);
        let end = self.end.max(part.end());
        let is_close = part.indexed.location.file == self.file
            && part.offset() > last
            && part.offset() <= self.end + GAP_BYTES_MAX
            && end - self.offset <= BYTES_MAX
            && self.parts.len() < COUNT_MAX;
        if is_close {
            self.end = end;
            self.parts.push(part);
        }
        is_close
    }
}

#[cfg(test)]
mod tests {
    use gridkv_cluster::Version;

    use super::*;
    use crate::file::index::Location;

    fn part(file: u32, offset: usize, bytes: usize) -> Part {
        let offset = u32::try_from(offset).unwrap();
        Part {
            item: 0,
            key_id: KeyId { position: 0, fingerprint: 0 },
            indexed: Indexed {
                location: Location { file: FileId(file), offset },
                version: Version::ZERO,
                expires_at: None,
                payload_bytes: 0,
                is_tombstone: false,
            },
            bytes,
            needs_value: false,
        }
    }

    #[test]
    fn chunk_accepts_only_nearby_later_records() {
        let mut chunk = Chunk::new(part(1, 9_000, 200));
        assert_eq!((chunk.offset, chunk.len()), (8_192, 4_096));
        assert!(!chunk.add(part(2, 9_500, 200)), "another file");
        assert!(!chunk.add(part(1, 8_500, 200)), "before the last record");
        assert!(chunk.add(part(1, 12_200, 200)));
        assert_eq!((chunk.offset, chunk.len()), (8_192, 8_192));
        assert!(!chunk.add(part(1, 16_384 + GAP_BYTES_MAX + 8, 200)), "too far");
        assert!(chunk.add(part(1, 16_384 + GAP_BYTES_MAX, 200)));
        assert!(!chunk.add(part(1, 60_000, BYTES_MAX)), "too long");
        assert_eq!(chunk.position_of(&chunk.parts[1]), 12_200 - 8_192);
    }
}
