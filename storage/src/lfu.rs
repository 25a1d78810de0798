//! Counts the uses of keys with four bits per counter: the sketch of TinyLFU.
//!
//! Source: Einziger, Friedman, Manes, "TinyLFU: A Highly Efficient Cache Admission Policy" (2017).
//! A count-min sketch of four rows; the four counters of a token lie in one cache line. A use
//! raises each of the four that equals the smallest; the estimate is the smallest.
//!
//! # Why the sketch ages one word at a time
//!
//! The paper halves all counters at once after a number of uses: a pause that grows with the store.
//! Here one word is halved every few uses, in turn, so each counter is halved just as often. The pace
//! follows the number of keys that the full store holds: few large values are forgotten as soon as many small ones.
//!
//! # Why the memory is plain words
//!
//! A sketch has up to 64 MiB, which take 20 to 30 ms to write. The system provides zeroed words without
//! writing them: a page takes memory when one of its tokens is first used. Elements with the alignment of
//! a cache line would be written, so the sketch begins at the first cache line within the words instead.

use gridkv_cluster::Token;

/// The largest estimate.
const COUNT_MAX: u64 = 15;
/// Bytes of a typical record, from which the number of keys within a memory limit is estimated.
const RECORD_BYTES_TYPICAL: u64 = 128;
/// Number of keys per block. With twice as many, keys that are used now and then are confused with often used ones:
/// a cache then misses two to three in a hundred requests more (bench `hit_rate`, Zipfian 0.8).
const KEYS_PER_BLOCK: u64 = 16;
/// Each counter is halved once in this many uses for each key.
const USES_PER_KEY: u64 = 10;
const WORDS_PER_BLOCK: usize = 8;
/// Size of a block, in bytes.
const CACHE_LINE_BYTES: usize = 64;
const _: () = assert!(WORDS_PER_BLOCK * size_of::<u64>() == CACHE_LINE_BYTES);
/// Most words that one use halves: enough for values of half a megabyte, whose copy takes far longer.
const WORDS_PER_USE_MAX: u64 = 256;
const BLOCK_COUNT_MIN: u64 = 16;
const BLOCK_COUNT_MAX: u64 = 1 << 20;
const BLOCK_COUNT_UNBOUNDED: u64 = 4_096;
const ROW_COUNT: usize = 4;
/// Mask for the bits that halving moves from one counter into its neighbour.
const HALVED: u64 = 0x7777_7777_7777_7777;

/// Approximate counts of the uses of tokens.
pub(crate) struct Sketch {
    words: Box<[u64]>,
    /// Index of the first word in the first cache line.
    start: usize,
    block_count: usize,
    /// Number of uses in which each word is halved once.
    period: u64,
    /// Words that are due to be halved, times the period.
    due: u64,
    word_next: usize,
}

/// A counter: the index of its word in the block, and its shift in that word.
#[derive(Clone, Copy)]
struct Counter {
    word: usize,
    shift: u32,
}

impl Sketch {
    /// A sketch for a store with this memory limit.
    pub(crate) fn new(memory_bytes_max: Option<u64>) -> Self {
        let block_count = usize::try_from(Self::block_count(memory_bytes_max));
        let block_count = block_count.expect("a sketch has at most a million blocks");
        // One extra block, so that the others can begin at a cache line.
        let words = vec![0; (block_count + 1) * WORDS_PER_BLOCK].into_boxed_slice();
        let start = words.as_ptr().align_offset(CACHE_LINE_BYTES);
        assert!(start < WORDS_PER_BLOCK, "a line begins within the first block");
        let period = block_count as u64 * KEYS_PER_BLOCK * USES_PER_KEY;
        Self { words, start, block_count, period, due: 0, word_next: 0 }
    }

    /// Sets the pace of ageing by the number of keys that the full store holds.
    pub(crate) fn set_key_count(&mut self, key_count: u64) {
        // With more keys than it is made for, a slower pace would fill all counters.
        let key_count = key_count.clamp(1, self.block_count as u64 * KEYS_PER_BLOCK);
        self.period = (key_count * USES_PER_KEY).max(self.word_count() as u64 / WORDS_PER_USE_MAX);
        self.due = self.due.min(self.period);
    }

    const fn word_count(&self) -> usize {
        self.block_count * WORDS_PER_BLOCK
    }

    #[inline]
    fn block(&self, index: usize) -> &[u64] {
        &self.words[self.start + index * WORDS_PER_BLOCK..][..WORDS_PER_BLOCK]
    }

    #[inline]
    fn block_mut(&mut self, index: usize) -> &mut [u64] {
        &mut self.words[self.start + index * WORDS_PER_BLOCK..][..WORDS_PER_BLOCK]
    }

    fn block_count(memory_bytes_max: Option<u64>) -> u64 {
        let Some(bytes) = memory_bytes_max else { return BLOCK_COUNT_UNBOUNDED };
        let count = bytes / RECORD_BYTES_TYPICAL / KEYS_PER_BLOCK;
        count.clamp(BLOCK_COUNT_MIN, BLOCK_COUNT_MAX).next_power_of_two()
    }

    /// True when a sketch for this limit would have the same size.
    pub(crate) fn fits(&self, memory_bytes_max: Option<u64>) -> bool {
        self.block_count as u64 == Self::block_count(memory_bytes_max)
    }

    /// Memory of the sketch, in bytes.
    pub(crate) const fn bytes(&self) -> u64 {
        size_of_val(&*self.words) as u64
    }

    /// The block of a token and its counters, one in each quarter of the block.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "single bits of a hash are taken")]
    const fn counters(&self, token: Token) -> (usize, [Counter; ROW_COUNT]) {
        let hash = (token.0 ^ (token.0 >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let block = (hash >> 40) as usize & (self.block_count - 1);
        let mut counters = [Counter { word: 0, shift: 0 }; ROW_COUNT];
        let mut row = 0;
        while row < ROW_COUNT {
            let bits = (hash >> (15 + 5 * row)) as usize;
            counters[row] =
                Counter { word: 2 * row + (bits & 1), shift: ((bits >> 1) & 15) as u32 * 4 };
            row += 1;
        }
        (block, counters)
    }

    /// Counts one use of a token.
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

    fn age(&mut self) {
        self.due += self.word_count() as u64;
        while self.due >= self.period {
            self.due -= self.period;
            let word = &mut self.words[self.start + self.word_next];
            *word = (*word >> 1) & HALVED;
            // The number of words is a power of two.
            self.word_next = (self.word_next + 1) & (self.word_count() - 1);
        }
    }

    /// Recent uses of the token, on a scale from 0 to 15.
    #[inline]
    pub(crate) fn frequency(&self, token: Token) -> u8 {
        let (block, counters) = self.counters(token);
        let words = self.block(block);
        let counts = counters.map(|Counter { word, shift }| (words[word] >> shift) & COUNT_MAX);
        #[expect(clippy::cast_possible_truncation, reason = "a count is at most 15")]
        let smallest = counts.into_iter().fold(COUNT_MAX, u64::min) as u8;
        smallest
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
    fn uses_are_counted_up_to_the_bound() {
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
        for number in 0..key_count * USES_PER_KEY * 4 {
            sketch.record(token(2 + number % 3));
        }
        assert_eq!(sketch.frequency(token(1)), 0);
        assert!(sketch.frequency(token(2)) > 8);
    }

    /// The often used stand out among the keys the sketch is for.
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
        let often = |number: &u64| sketch.frequency(token(*number)) >= 7;
        let hot = (0..key_count).filter(|number| number % 100 == 0).filter(often).count();
        let cold = (0..key_count).filter(|number| number % 100 != 0).filter(often).count();
        assert!(hot >= 80, "{hot} of 82 hot keys stand out");
        assert!(cold <= 80, "{cold} of 8,110 cold keys stand out");
    }

    #[test]
    fn sketch_is_a_small_part_of_the_bound() {
        for bound in [1 << 20, 1 << 27, 1 << 30] {
            let sketch = Sketch::new(Some(bound));
            assert!(sketch.bytes() <= bound / 30);
            assert!(sketch.fits(Some(bound)));
        }
    }

    /// Number of pages of `words` that are in memory, as the system reports for this process.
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
        // A page of the allocator, or a large page if the system prefers those.
        assert!(before <= 512, "{before} pages are in memory");
        (0..5_000).for_each(|number| sketch.record(token(number)));
        let after = resident_pages(&sketch.words);
        assert!(after > before, "pages are seen when they are used");
        assert!(sketch.block(0).as_ptr().addr().is_multiple_of(CACHE_LINE_BYTES));
    }
}
