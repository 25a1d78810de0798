//! The directory of the extendible hash table: maps the leading bits of a position to its segment.
//!
//! A full segment splits on the next bit of its items' positions. If most items share that bit and
//! further ones, as the keys of one hash tag do, it splits on all of those bits at once, and each
//! intermediate prefix gets a segment with its own few items. A prefix shared by millions of keys
//! therefore has a one-time cost of a few small segments.
//!
//! A split descends at most [`SPLIT_BITS_MAX`] bits, which bounds the memory that one insertion can
//! add; the segment's next split continues from there. Items that share [`DEPTH_MAX`] bits stay in
//! one segment, which grows instead. Tokens are keyed hashes, so only a few keys share that many
//! bits by chance.

use super::chunks::{ChunkedVec, Elements};
use super::segment::{Items, Segment, Split};
use super::trie::Trie;

/// Number of segments per chunk.
const CHUNK_LEN: usize = 64;
/// Maximum prefix length of a segment, in bits.
pub(super) const DEPTH_MAX: u8 = 48;
/// Maximum number of bits that one split adds to a prefix: slightly more than those of a hash tag.
pub(super) const SPLIT_BITS_MAX: u8 = 16;

const _: () = assert!(DEPTH_MAX + 16 <= 64, "enough bits must remain to select a home bucket");
const _: () = assert!(size_of::<Segment>() <= 48);

/// The segments of a table.
pub(super) struct Directory {
    trie: Trie,
    segments: ChunkedVec<Segment, CHUNK_LEN>,
}

impl Directory {
    /// Creates a directory with one empty segment.
    pub(super) fn new() -> Self {
        let mut segments = ChunkedVec::new();
        segments.push(Segment::new(0));
        Self { trie: Trie::new(), segments }
    }

    /// Returns the number of the segment for a position.
    #[inline]
    pub(super) fn index_of(&self, position: u64) -> u32 {
        self.trie.leaf(position)
    }

    #[inline]
    pub(super) fn segment(&self, index: u32) -> &Segment {
        self.segments.get(index)
    }

    #[inline]
    pub(super) fn segment_mut(&mut self, index: u32) -> &mut Segment {
        self.segments.get_mut(index)
    }

    pub(super) const fn segment_count(&self) -> u32 {
        self.segments.len()
    }

    pub(super) fn into_parts(self) -> (Trie, Elements<Segment>) {
        (self.trie, self.segments.into_elements())
    }

    /// Splits a non-empty segment. Returns the memory used by the new segments' arrays, in bytes.
    pub(super) fn split(&mut self, index: u32, items: &mut Items) -> u64 {
        let depth = self.segment(index).depth();
        assert!(depth < DEPTH_MAX);
        let Split { path, new_segments } =
            self.segment_mut(index).split(split_depth_max(depth), items);
        let added_bytes = new_segments.iter().map(Segment::array_bytes).sum();
        // Add the longest prefix first, so that each trie node is allocated at its final size.
        for segment in new_segments.into_iter().rev() {
            let depth = segment.depth();
            let sibling = path ^ (1 << (64 - depth));
            let index = self.segments.push(segment);
            self.trie.set(sibling, depth, index);
            self.segment(index).publish(sibling, &items.heap);
        }
        self.segment(index).publish(path, &items.heap);
        added_bytes
    }

    /// Returns the memory used by the directory itself, in bytes.
    pub(super) const fn bytes(&self) -> u64 {
        self.trie.bytes() + self.segments.bytes()
    }

    /// Returns the maximum number of bytes that splitting the segment for `position` can add to the
    /// directory itself.
    pub(super) fn growth_bytes_max(&self, position: u64) -> u64 {
        let depth = split_depth_max(self.segment(self.index_of(position)).depth());
        self.trie.growth_bytes_max(position, depth)
            + self.segments.growth_bytes_max(usize::from(SPLIT_BITS_MAX))
    }
}

/// Returns the maximum depth that one split of a segment of depth `depth` can reach.
fn split_depth_max(depth: u8) -> u8 {
    (depth + SPLIT_BITS_MAX).min(DEPTH_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Directory {
        pub(in crate::table) fn assert_invariants(&self) {
            self.trie.assert_invariants();
        }

        pub(in crate::table) fn node_len_max(&self) -> usize {
            self.trie.node_len_max()
        }
    }
}
