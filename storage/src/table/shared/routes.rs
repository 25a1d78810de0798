//! The readers' counterparts of the directory and of the heap's page table. Both only grow, and
//! never move a word. They take about 0.1 bytes per key.

use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use super::sync::AtomicU64;

const FIRST_CHUNK_BITS: u32 = 10;
/// The number of position bits that index the root of a [`Routes`] tree, and any other node.
const ROOT_BITS: u32 = if cfg!(test) { 2 } else { FIRST_CHUNK_BITS };
const NODE_BITS: u32 = 4;
/// Marks an entry that holds the index of a child node.
const IS_CHILD: u64 = 1 << 63;

/// An array of words, in chunks that double in size.
pub(super) struct Words {
    /// Inline, because most lookups need no other chunk.
    first: [AtomicU64; 1 << FIRST_CHUNK_BITS],
    rest: [OnceLock<Box<[AtomicU64]>>; (u32::BITS - FIRST_CHUNK_BITS) as usize],
}

impl Default for Words {
    fn default() -> Self {
        Self { first: [const { AtomicU64::new(0) }; _], rest: Default::default() }
    }
}

impl Words {
    /// Returns a word, which is initially 0. Readers use only indexes that the writer has used, so
    /// they neither allocate nor wait.
    #[inline(always)]
    pub(super) fn at(&self, index: u32) -> &AtomicU64 {
        let number = index as usize;
        if let Some(word) = self.first.get(number) {
            return word;
        }
        let len = 1 << number.ilog2();
        let chunk = &self.rest[(number.ilog2() - FIRST_CHUNK_BITS) as usize];
        &chunk.get_or_init(|| (0..len).map(|_| AtomicU64::new(0)).collect())[number - len]
    }
}

/// A radix tree from positions to 63-bit values, with one writer.
#[derive(Default)]
pub(super) struct Routes {
    /// The entries of the root, followed by those of the other nodes.
    entries: Words,
    node_count: AtomicU64,
}

impl Routes {
    #[inline(always)]
    pub(super) fn get(&self, position: u64) -> u64 {
        let (mut node, mut rest, mut bits) = (0, position, ROOT_BITS);
        loop {
            let entry = self.entries.at(node + (rest >> (64 - bits)) as u32).load(Acquire);
            if entry & IS_CHILD == 0 {
                return entry;
            }
            (node, rest, bits) = (entry as u32, rest << bits, NODE_BITS);
        }
    }

    /// Assigns `value` to all positions that share the first `depth` bits of `position`.
    pub(super) fn set(&self, position: u64, mut depth: u32, value: u64) {
        assert_eq!(value & IS_CHILD, 0);
        let (mut node, mut rest, mut bits) = (0, position, ROOT_BITS);
        while depth > bits {
            let index = node + (rest >> (64 - bits)) as u32;
            let mut entry = self.entries.at(index).load(Relaxed);
            if entry & IS_CHILD == 0 {
                let child = (1 << ROOT_BITS) + (self.node_count.fetch_add(1, Relaxed) << NODE_BITS);
                self.fill(child as u32, 1 << NODE_BITS, entry);
                entry = IS_CHILD | child;
                self.fill(index, 1, entry);
            }
            (node, rest, depth, bits) = (entry as u32, rest << bits, depth - bits, NODE_BITS);
        }
        let count = 1 << (bits - depth);
        self.fill(node + ((rest >> (64 - bits)) as u32 & !(count - 1)), count, value);
    }

    /// Assigns 0 to all positions, and reuses the nodes. A concurrent lookup may return any value. It
    /// terminates, because a child always has a higher index than its parent.
    pub(super) fn reset(&self) {
        self.set(0, 0, 0);
        self.node_count.store(0, Relaxed);
    }

    fn fill(&self, first: u32, count: u32, entry: u64) {
        (first..first + count).for_each(|index| self.entries.at(index).store(entry, Release));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_distinct_across_chunks() {
        let words = Words::default();
        (0..10_000).for_each(|index| assert_eq!(words.at(index).swap(index.into(), Relaxed), 0));
        (0..10_000).for_each(|index| assert_eq!(words.at(index).load(Relaxed), u64::from(index)));
    }
}
