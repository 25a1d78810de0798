//! The table of contents of an open segment, with one entry per record. It is stored in chunks, so
//! that growth never reallocates and memory is freed as the chunks are written.

use std::collections::VecDeque;

use xxhash_rust::xxh3::Xxh3;

use super::format::{
    ENTRY_BYTES, Entry, Kind, SegmentId, TRAILER_BYTES, Trailer, contents_bytes, encode_trailer,
};
use crate::disk::{BLOCK_BYTES, Buffer};
use gridkv_cluster::Version;

/// Maximum size of a chunk.
const PIECE_BYTES_MAX: usize = 256 << 10;
/// Typical number of chunks per segment. A segment with many small records has more.
const PIECES_PER_SEGMENT: usize = 256;

const _: () = assert!(PIECE_BYTES_MAX.is_multiple_of(BLOCK_BYTES));

/// The entries of a segment's records, in order. An entry may span two chunks.
pub(super) struct Contents {
    pieces: VecDeque<Buffer>,
    piece_bytes: usize,
    count: u32,
    purge_count: u32,
    /// Running hash of the full chunks. Hashing them all at the end would stall the core for
    /// milliseconds.
    sum: Box<Xxh3>,
}

impl Contents {
    /// Creates an empty table of contents for a segment of `file_bytes` bytes.
    pub(super) fn new(file_bytes: usize) -> Self {
        let piece_bytes = (file_bytes / PIECES_PER_SEGMENT).next_multiple_of(BLOCK_BYTES);
        let piece_bytes = piece_bytes.clamp(BLOCK_BYTES, PIECE_BYTES_MAX);
        Self {
            pieces: VecDeque::new(),
            piece_bytes,
            count: 0,
            purge_count: 0,
            sum: Box::new(Xxh3::new()),
        }
    }

    /// Adds a record's entry.
    pub(super) fn push(&mut self, entry: &Entry) {
        let full_count = self.full_count();
        self.extend(&entry.encode());
        self.count += 1;
        self.purge_count += u32::from(entry.kind == Kind::Purge);
        if self.full_count() > full_count {
            self.sum.update(&self.pieces[full_count]);
        }
    }

    /// Returns the number of chunks that are full.
    fn full_count(&self) -> usize {
        let is_last_full = self.pieces.back().is_some_and(|it| it.len() == self.piece_bytes);
        self.pieces.len().saturating_sub(usize::from(!is_last_full))
    }

    fn extend(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.pieces.back().is_none_or(|piece| piece.len() == self.piece_bytes) {
                // The first chunk starts small to save memory. Later chunks are allocated at full
                // size and never reallocated.
                let is_first = self.pieces.is_empty();
                let bytes = if is_first { BLOCK_BYTES } else { self.piece_bytes };
                self.pieces.push_back(Buffer::with_capacity(bytes));
            }
            let piece = self.pieces.back_mut().expect("the last chunk has free capacity");
            let (now, later) = bytes.split_at(bytes.len().min(self.piece_bytes - piece.len()));
            piece.extend_from_slice(now);
            bytes = later;
        }
    }

    pub(super) fn count(&self) -> u32 {
        self.count
    }

    /// Returns the trailer that follows this table of contents.
    pub(super) fn trailer(&self, data_end: u32, version_max: Version) -> Trailer {
        let Self { count, purge_count, .. } = *self;
        Trailer { count, data_end, purge_count, version_max }
    }

    /// Returns the memory used by the entries, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.pieces.iter().map(Buffer::capacity).sum()
    }

    /// Converts the entries into the final blocks of their segment, as chunks. The last chunk ends
    /// with the trailer.
    pub(super) fn close(mut self, segment: SegmentId, trailer: &Trailer) -> VecDeque<Buffer> {
        assert_eq!(trailer.count, self.count);
        let full_count = self.full_count();
        self.pieces.iter().skip(full_count).for_each(|piece| self.sum.update(piece));
        let sum = self.sum.digest();
        let entries_bytes = self.count as usize * ENTRY_BYTES;
        let padding = contents_bytes(self.count as usize) - entries_bytes - TRAILER_BYTES;
        self.extend(&[0; BLOCK_BYTES][..padding]);
        self.extend(&encode_trailer(segment, trailer, sum));
        assert!(self.pieces.iter().all(|piece| piece.len().is_multiple_of(BLOCK_BYTES)));
        self.pieces
    }
}

#[cfg(test)]
mod tests {
    use gridkv_cluster::Token;

    use super::super::format::read_contents;
    use super::*;

    #[test]
    fn contents_round_trip_at_any_count() {
        let file_bytes = 16 << 20;
        let per_piece = (file_bytes / PIECES_PER_SEGMENT) / ENTRY_BYTES;
        let numbers =
            [0, 1, 111, 112, 113, 114, per_piece - 2, per_piece - 1, per_piece, per_piece + 1];
        for count in numbers.into_iter().chain([3 * per_piece, 3 * per_piece + 7]) {
            let entry = |number: usize| Entry {
                token: Token(number as u64),
                fingerprint: 5,
                version: Version::ZERO,
                expires_at: None,
                kind: Kind::Value,
                origin: SegmentId(0),
                offset: 4_096,
                payload_bytes: 7,
            };
            let mut contents = Contents::new(file_bytes);
            (0..count).for_each(|number| contents.push(&entry(number)));
            let trailer = contents.trailer(8_192, Version::ZERO);
            assert_eq!(trailer.count as usize, count);
            let pieces = contents.close(SegmentId(3), &trailer);
            assert!(pieces.iter().all(|piece| piece.len().is_multiple_of(BLOCK_BYTES)));
            assert!(pieces.iter().all(|piece| piece.len() <= file_bytes / PIECES_PER_SEGMENT));
            let mut whole = Buffer::new();
            pieces.iter().for_each(|piece| whole.extend_from_slice(piece));
            assert_eq!(whole.len(), contents_bytes(count));
            let read = read_contents(SegmentId(3), &whole).unwrap();
            assert!(read.eq((0..count).map(entry)));
        }
    }
}
