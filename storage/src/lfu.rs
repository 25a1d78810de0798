//! The TinyLFU frequency sketch: approximate access counts with four bits per counter.
//!
//! See Einziger, Friedman and Manes, "TinyLFU: A Highly Efficient Cache Admission Policy" (2017).
//! This is a count-min sketch with four rows, in which the four counters of a token share one cache
//! line. An access increments only the counters that equal the minimum (conservative update), and
//! the estimate is that minimum.
//!
//! # Why the sketch ages one word at a time
//!
//! The paper halves all counters at once after a fixed number of accesses, a pause that grows with
//! the store. Here, one word is halved every few accesses, round-robin, so each counter is halved
//! equally often. The pace is scaled to the number of keys in the full store, so that a store of
//! few large values ages as quickly as one of many small values.
//!
//! # Why the memory is a plain array of words
//!
//! A sketch can be up to 64 MiB, which takes 20 to 30 ms to write. The operating system provides
//! zeroed words lazily: a page uses memory only once one of its tokens is accessed. An array of
//! cache-line-aligned elements would be zeroed by writing it, so the sketch instead starts at the
//! first cache line boundary within the words.

use gridkv_cluster::Token;

const COUNT_MAX: u64 = 15;
/// Size of a typical record in bytes, used to estimate how many keys fit into a memory limit.
const RECORD_BYTES_TYPICAL: u64 = 128;
/// Number of keys per block. With twice as many, occasionally used keys collide with frequently
/// used ones, and the cache's miss rate rises by two to three percentage points (bench `hit_rate`,
/// Zipfian 0.8).
const KEYS_PER_BLOCK: u64 = 16;
/// Each counter is halved once per this many accesses per key.
const ACCESSES_PER_KEY: u64 = 20;
const WORDS_PER_BLOCK: usize = 8;
/// Size of a block, in bytes.
const CACHE_LINE_BYTES: usize = 64;
const _: () = assert!(WORDS_PER_BLOCK * size_of::<u64>() == CACHE_LINE_BYTES);
/// Maximum number of words halved per access. This is enough for values of half a megabyte, which
/// take far longer to copy.
const WORDS_PER_ACCESS_MAX: u64 = 256;
const BLOCK_COUNT_MIN: u64 = 16;
const BLOCK_COUNT_MAX: u64 = 1 << 20;
/// Block count for a store without a memory limit.
const BLOCK_COUNT_UNBOUNDED: u64 = 4_096;
const ROW_COUNT: usize = 4;
/// Mask that clears the bits which halving shifts from one counter into its neighbour.
const HALVING_MASK: u64 = 0x7777_7777_7777_7777;

/// Approximate access counts of tokens.
pub(crate) struct Sketch {
    words: Box<[u64]>,
    /// Index of the first cache-line-aligned word.
    first_word: usize,
    /// Number of blocks, a power of two. A block is one cache line of counters.
    block_count: usize,
    /// Number of accesses in which every word is halved once.
    period: u64,
    /// Number of words due to be halved, multiplied by the period.
    halving_debt: u64,
    halving_cursor: usize,
}

/// A counter: the index of its word in the block, and its shift in that word.
#[derive(Clone, Copy)]
struct Counter {
    word: usize,
    shift: u32,
}

impl Sketch {
    pub(crate) fn new(memory_bytes_max: Option<u64>) -> Self {
        let block_count = Self::block_count_for(memory_bytes_max);
        // Allocate one extra block, so that the others can start at a cache line boundary.
        let words = vec![0; (block_count + 1) * WORDS_PER_BLOCK].into_boxed_slice();
        let start = words.as_ptr().align_offset(CACHE_LINE_BYTES);
        assert!(start < WORDS_PER_BLOCK, "a cache line boundary lies within the first block");
        let period = block_count as u64 * KEYS_PER_BLOCK * ACCESSES_PER_KEY;
        Self { words, first_word: start, block_count, period, halving_debt: 0, halving_cursor: 0 }
    }

    /// Returns a sketch for another limit. If it is smaller, its estimates are at least those of this
    /// one, because they are about to decide many evictions. That takes one pass over the words.
    pub(crate) fn resized(&self, memory_bytes_max: Option<u64>) -> Self {
        let mut sketch = Self::new(memory_bytes_max);
        if sketch.block_count < self.block_count {
            for index in 0..self.block_count {
                let words = sketch.block_mut(index & (sketch.block_count - 1));
                let pairs = words.iter_mut().zip(self.block(index));
                pairs.filter(|(_, old)| **old > 0).for_each(|(word, old)| *word |= old);
            }
        }
        sketch
    }

    /// Sets the ageing rate from the number of keys in the full store.
    pub(crate) fn set_key_count(&mut self, key_count: u64) {
        // With more keys than the sketch is sized for, slower ageing would saturate all counters.
        let key_count = key_count.clamp(1, self.block_count as u64 * KEYS_PER_BLOCK);
        self.period =
            (key_count * ACCESSES_PER_KEY).max(self.word_count() as u64 / WORDS_PER_ACCESS_MAX);
        self.halving_debt = self.halving_debt.min(self.period);
    }

    const fn word_count(&self) -> usize {
        self.block_count * WORDS_PER_BLOCK
    }

    #[inline]
    fn block(&self, index: usize) -> &[u64] {
        &self.words[self.first_word + index * WORDS_PER_BLOCK..][..WORDS_PER_BLOCK]
    }

    #[inline]
    fn block_mut(&mut self, index: usize) -> &mut [u64] {
        &mut self.words[self.first_word + index * WORDS_PER_BLOCK..][..WORDS_PER_BLOCK]
    }

    fn block_count_for(memory_bytes_max: Option<u64>) -> usize {
        let count = memory_bytes_max
            .map_or(BLOCK_COUNT_UNBOUNDED, |bytes| bytes / RECORD_BYTES_TYPICAL / KEYS_PER_BLOCK);
        count.clamp(BLOCK_COUNT_MIN, BLOCK_COUNT_MAX).next_power_of_two() as usize
    }

    /// Returns true if a sketch for this limit would have the same size, or twice that. A limit that
    /// fluctuates must not keep resetting the counts.
    pub(crate) fn is_sized_for(&self, memory_bytes_max: Option<u64>) -> bool {
        (self.block_count..=2 * self.block_count).contains(&Self::block_count_for(memory_bytes_max))
    }

    pub(crate) const fn bytes(&self) -> u64 {
        size_of_val(&*self.words) as u64
    }

    /// Returns the block of a token and its counters, one in each quarter of the block.
    #[inline]
    fn counters(&self, token: Token) -> (usize, [Counter; ROW_COUNT]) {
        // The tokens of a shard share their leading bits, so mix them first. Bits 40 and up of
        // the hash select the block, and bits 15 to 34 the counters.
        let hash = (token.0 ^ (token.0 >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let block = (hash >> 40) as usize & (self.block_count - 1);
        let counters = std::array::from_fn(|row| {
            // Five hash bits per row: one selects the word, four the counter within it.
            let bits = (hash >> (15 + 5 * row)) as usize;
            Counter { word: 2 * row + (bits & 1), shift: ((bits >> 1) & 15) as u32 * 4 }
        });
        (block, counters)
    }

    /// Prefetches the counters of a token into the CPU cache.
    #[inline]
    pub(crate) fn prefetch(&self, token: Token) {
        crate::cpu::prefetch(&self.block(self.counters(token).0)[0]);
    }

    /// Counts one access to a token.
    #[inline]
    pub(crate) fn record(&mut self, token: Token) {
        let (block, counters) = self.counters(token);
        let smallest = self.frequency(token);
        if u64::from(smallest) < COUNT_MAX {
            let words = self.block_mut(block);
            for Counter { word, shift } in counters {
                if (words[word] >> shift) & COUNT_MAX == u64::from(smallest) {
                    words[word] += 1 << shift;
                }
            }
        }
        self.age();
    }

    /// Halves the words that are due after one access.
    fn age(&mut self) {
        self.halving_debt += self.word_count() as u64;
        while self.halving_debt >= self.period {
            self.halving_debt -= self.period;
            let word = &mut self.words[self.first_word + self.halving_cursor];
            *word = (*word >> 1) & HALVING_MASK;
            self.halving_cursor = (self.halving_cursor + 1) & (self.word_count() - 1);
        }
    }

    /// Returns the token's recent access frequency, from 0 to 15.
    #[inline]
    pub(crate) fn frequency(&self, token: Token) -> u8 {
        let (block, counters) = self.counters(token);
        let words = self.block(block);
        let counts = counters.map(|Counter { word, shift }| (words[word] >> shift) & COUNT_MAX);
        counts.into_iter().fold(COUNT_MAX, u64::min) as u8
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    fn token(number: u64) -> Token {
        crate::contract::token_of(&number.to_le_bytes())
    }

    #[test]
    fn counters_saturate() {
        let mut sketch = Sketch::new(None);
        for uses in 0..30 {
            assert_eq!(sketch.frequency(token(1)), uses.min(15));
            sketch.record(token(1));
        }
        assert_eq!(sketch.frequency(token(2)), 0);
    }

    #[test]
    fn unused_keys_are_forgotten() {
        let mut sketch = Sketch::new(Some(64 << 10));
        for _ in 0..15 {
            sketch.record(token(1));
        }
        let key_count = sketch.block_count as u64 * KEYS_PER_BLOCK;
        for number in 0..key_count * ACCESSES_PER_KEY * 4 {
            sketch.record(token(2 + number % 3));
        }
        assert_eq!(sketch.frequency(token(1)), 0);
        assert!(sketch.frequency(token(2)) > 8);
    }

    /// Frequently used keys are distinguishable when the sketch holds as many keys as it is sized
    /// for.
    #[test]
    fn frequent_keys_stand_out() {
        let mut sketch = Sketch::new(Some(1 << 20));
        let key_count = (1 << 20) / RECORD_BYTES_TYPICAL;
        for round in 0..10 {
            for number in 0..key_count {
                if round == 0 || number % 100 == 0 {
                    sketch.record(token(number));
                }
            }
        }
        let is_frequent = |number: &u64| sketch.frequency(token(*number)) >= 7;
        let hot = (0..key_count).filter(|number| number % 100 == 0).filter(is_frequent).count();
        let cold = (0..key_count).filter(|number| number % 100 != 0).filter(is_frequent).count();
        assert!(hot >= 80, "{hot} of 82 hot keys stand out");
        assert!(cold <= 80, "{cold} of 8,110 cold keys stand out");
    }

    #[test]
    fn sketch_is_small_relative_to_memory_limit() {
        for bound in [1 << 20, 1 << 27, 1 << 30] {
            let sketch = Sketch::new(Some(bound));
            assert!(sketch.bytes() <= bound / 30);
            assert!(sketch.is_sized_for(Some(bound)));
        }
    }

    /// Returns the number of resident pages of `words`, according to `/proc/self/pagemap`.
    fn resident_pages(words: &[u64]) -> usize {
        const PAGE_BYTES: u64 = 4096;
        const PRESENT: u64 = 1 << 63;
        let first = words.as_ptr().addr() as u64 / PAGE_BYTES;
        let count = size_of_val(words) as u64 / PAGE_BYTES;
        let mut entries = vec![0; usize::try_from(count * 8).unwrap()];
        let pages = std::fs::File::open("/proc/self/pagemap").unwrap();
        pages.read_exact_at(&mut entries, first * 8).unwrap();
        let (entries, _) = entries.as_chunks::<8>();
        entries.iter().filter(|entry| u64::from_le_bytes(**entry) & PRESENT != 0).count()
    }

    #[test]
    fn large_sketch_is_untouched_until_used() {
        let mut sketch = Sketch::new(Some(1 << 40));
        assert!(sketch.bytes() >= 64 << 20);
        let before = resident_pages(&sketch.words);
        // Allow for one page touched by the allocator, which may be a huge page.
        assert!(before <= 512, "{before} pages are in memory");
        (0..5_000).for_each(|number| sketch.record(token(number)));
        let after = resident_pages(&sketch.words);
        assert!(after > before, "recording accesses makes pages resident");
        assert!(sketch.block(0).as_ptr().addr().is_multiple_of(CACHE_LINE_BYTES));
    }

    #[test]
    fn smaller_sketch_keeps_the_counts() {
        let mut sketch = Sketch::new(Some(8 << 20));
        (0..1_000).for_each(|access| sketch.record(Token(access % 100)));
        let smaller = sketch.resized(Some(1 << 20));
        assert!(smaller.bytes() < sketch.bytes() / 4);
        assert!((0..100).map(Token).all(|it| smaller.frequency(it) >= sketch.frequency(it)));
        assert!((100..200).map(Token).all(|it| smaller.frequency(it) == 0));
    }
}
