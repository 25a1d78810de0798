//! The shared words of a read index, and the order in which they are written and read.
//!
//! ```text
//!   bucket   8 slots, one cache line;  slot: 63..48 tag of the token, never 0   47..0 position of an entry
//!   entry    63..48 node  47..24 length of the value, all ones for none  23..0 length of the key
//!            timestamp | expiry in ms, all ones for none | key | value     each padded to whole words
//! ```
//!
//! A position is the number of a lap times `span`, plus the place of a word; an entry never wraps. Entries before
//! `oldest` are dead, so one store withdraws all of them. A slot that keeps its tag without an entry is a *ghost*.
//!
//! # Why a reader sees neither a torn entry nor a stale one
//!
//! All shared data is atomic, so a race is never undefined behaviour.
//!
//! - The writer stores an entry, then its slot with `Release`; a reader loads the slot with `Acquire`.
//! - Before the writer overwrites an entry it moves `oldest` past it, and then comes a `Release` fence. A reader copies,
//!   then comes an `Acquire` fence, then it loads `oldest`. If it has copied an overwritten word, it sees that move.
//! - A bucket has one slot at most for a tag, and a withdrawal makes that a ghost. Two keys with one tag displace each
//!   other: readers compare the whole key.
//! - Slots keep 48 bits of a position. Each move of `oldest` turns the dead slots of one more bucket into ghosts, so
//!   none is left when these bits repeat.

use gridkv_cluster::{NodeId, Timestamp, Token, ValueType, Version, WallTime};

use super::sync::{Arc, AtomicU64, Ordering, Words, fence, zeros};
use crate::backend::Record;

/// Slots of a bucket.
pub(super) const WAYS: usize = 8;
const WORD_BYTES: usize = size_of::<u64>();
const HEADER_WORDS: usize = 3;
/// The bits of a position in a slot. No entry begins at the last word of a lap, so all ones are a ghost.
const POSITION: u64 = (1 << 48) - 1;
const LENGTH_BITS: u32 = 24;
const LENGTH: u64 = (1 << LENGTH_BITS) - 1;
/// A larger record takes longer to copy than to ask for.
const ENTRY_WORDS_MAX: usize = 32 << 10;
/// `oldest` moves this many words further than it has to, so that readers seldom lose its cache line.
const STRIDE_WORDS_MAX: usize = 4 << 10;

#[derive(Clone, Copy)]
pub(super) struct Shape {
    pub(super) word_count: usize,
    pub(super) bucket_count: usize,
    pub(super) sample_count: usize,
}

/// A word that is written often, on cache lines of its own.
#[repr(align(128))]
struct Padded(AtomicU64);

struct Shared {
    words: Words,
    /// The number of words, rounded up to a power of two.
    span: u64,
    slots: Words,
    bucket_count: usize,
    oldest: AtomicU64,
    /// Slots that readers have found, in a ring; 0 for none.
    samples: Words,
    sampled_count: Padded,
}

impl Shared {
    #[inline]
    fn bucket_at(&self, index: usize) -> &[AtomicU64] {
        &self.slots[index * WAYS..][..WAYS]
    }

    /// The bucket and the tag of a token. Its highest bits are no hash.
    #[inline]
    fn locate(&self, token: Token) -> (&[AtomicU64], u64) {
        let hash = u64::from((token.0 >> 16) as u32);
        let index = (hash * self.bucket_count as u64) >> 32;
        (self.bucket_at(index as usize), (token.0 << 48).max(POSITION + 1))
    }

    /// The words from an entry to the end of the lap.
    #[inline]
    fn words_at(&self, position: u64) -> &[AtomicU64] {
        &self.words[(position & (self.span - 1)) as usize..]
    }

    /// The distance of a slot's entry from `oldest`; `None` without a live one.
    #[inline]
    fn rank(&self, slot: u64, oldest: u64) -> Option<u64> {
        let distance = slot.wrapping_sub(oldest) & POSITION;
        (slot > POSITION && slot & POSITION != POSITION && distance < self.span).then_some(distance)
    }

    /// Whether all that was loaded of a slot's entry so far is that entry's.
    #[inline]
    fn is_intact(&self, slot: u64) -> bool {
        fence(Ordering::Acquire);
        self.rank(slot, load(&self.oldest)).is_some()
    }
}

/// The core's end of an index. Dropping it withdraws all records.
pub struct ReadIndex {
    shared: Arc<Shared>,
    /// Position of the next entry.
    position: u64,
    oldest: u64,
    /// Whether new entries overwrite live ones.
    is_full: bool,
    swept_bucket: usize,
    /// The way of a bucket at which the search for a victim begins.
    hand: usize,
    taken_count: u64,
}

impl ReadIndex {
    pub(super) fn new(
        Shape { word_count, bucket_count, sample_count }: Shape,
        position: u64,
    ) -> Self {
        assert!(bucket_count <= 1 << 28, "the sweep goes round before positions repeat");
        let shared = Shared {
            words: zeros(word_count),
            span: word_count.next_power_of_two() as u64,
            slots: zeros(bucket_count * WAYS),
            bucket_count,
            oldest: AtomicU64::new(position),
            samples: zeros(sample_count),
            sampled_count: Padded(AtomicU64::new(0)),
        };
        Self {
            shared: Arc::new(shared),
            position,
            oldest: position,
            is_full: false,
            swept_bucket: 0,
            hand: 0,
            taken_count: 0,
        }
    }

    /// An end for other threads.
    #[must_use]
    pub fn reader(&self) -> IndexReader {
        IndexReader { shared: Arc::clone(&self.shared) }
    }

    /// Offers readers the present record of a key, or that it has none. Only strings are offered.
    ///
    /// A full index takes a key the second time, so that keys which are used once displace nothing.
    pub fn publish(&mut self, token: Token, key: &[u8], record: Option<Record<'_>>) {
        let value = record.map_or(&[][..], |record| record.value);
        let key_words = key.len().div_ceil(WORD_BYTES);
        let word_count = HEADER_WORDS + key_words + value.len().div_ceil(WORD_BYTES);
        let is_string = record.is_none_or(|record| record.value_type == ValueType::String);
        if !is_string || word_count > ENTRY_WORDS_MAX.min(self.shared.words.len() / 2) {
            return;
        }
        let Some(way) = self.admit(token) else { return };
        let position = self.reserve(word_count);
        let version = record.map_or(Version::ZERO, |record| record.version);
        let value_len = record.map_or(LENGTH, |_| value.len() as u64);
        let header: [u64; HEADER_WORDS] = [
            u64::from(version.node.0) << 48 | value_len << LENGTH_BITS | key.len() as u64,
            version.timestamp.0,
            record.and_then(|record| record.expires_at).map_or(u64::MAX, WallTime::as_millis),
        ];
        let words = self.shared.words_at(position);
        store(words, header.into_iter());
        store(&words[HEADER_WORDS..], words_of(key));
        store(&words[HEADER_WORDS + key_words..], words_of(value));
        let (bucket, tag) = self.shared.locate(token);
        bucket[way].store(tag | position & POSITION, Ordering::Release);
    }

    /// The way of its bucket that a token gets; `None` if it only leaves a ghost.
    fn admit(&mut self, token: Token) -> Option<usize> {
        let (bucket, tag) = self.shared.locate(token);
        if let Some(way) = bucket.iter().position(|slot| load(slot) & !POSITION == tag) {
            return Some(way);
        }
        self.hand = (self.hand + 1) % WAYS;
        let rank = |way: &usize| self.shared.rank(load(&bucket[*way]), self.oldest);
        // The first ways are filled first, since readers look there first.
        let empty = bucket.iter().position(|slot| load(slot) == 0);
        let way = empty.or_else(|| (self.hand..WAYS).chain(0..self.hand).min_by_key(rank))?;
        if self.is_full && rank(&way).is_none() {
            bucket[way].store(tag | POSITION, Ordering::Relaxed);
            return None;
        }
        Some(way)
    }

    /// Returns the position of a new entry, after the entries in its place are dead.
    fn reserve(&mut self, word_count: usize) -> u64 {
        let shared = &*self.shared;
        let fits = word_count <= shared.words_at(self.position).len();
        let start = if fits { self.position } else { self.position.next_multiple_of(shared.span) };
        self.position = start + word_count as u64;
        if self.position > self.oldest + shared.span {
            let stride = STRIDE_WORDS_MAX.min(shared.words.len() / 16) as u64;
            self.retire(self.position - shared.span + stride);
            self.is_full = true;
        }
        start
    }

    /// Makes the entries before `oldest` dead.
    fn retire(&mut self, oldest: u64) {
        assert!(self.oldest < oldest);
        assert!(oldest <= self.position);
        let shared = &*self.shared;
        // After a withdrawal of all, the sweep catches up on the moves that it has saved.
        let count = (oldest - self.oldest).min(shared.span).div_ceil(ENTRY_WORDS_MAX as u64);
        self.oldest = oldest;
        shared.oldest.store(oldest, Ordering::Relaxed);
        fence(Ordering::Release);
        for _ in 0..count {
            self.swept_bucket = (self.swept_bucket + 1) % shared.bucket_count;
            for slot in shared.bucket_at(self.swept_bucket) {
                let seen = load(slot);
                if seen != 0 && shared.rank(seen, oldest).is_none() {
                    slot.store(seen | POSITION, Ordering::Relaxed);
                }
            }
        }
    }

    /// Withdraws the record of a token: a read that begins after this does not find it.
    #[inline]
    pub fn withdraw(&mut self, token: Token) {
        if self.oldest == self.position {
            return;
        }
        let (bucket, tag) = self.shared.locate(token);
        if let Some(slot) = bucket.iter().find(|slot| load(slot) & !POSITION == tag) {
            slot.store(tag | POSITION, Ordering::Relaxed);
        }
    }

    /// Withdraws all records.
    pub fn withdraw_all(&mut self) {
        if self.oldest < self.position {
            self.retire(self.position);
        }
        self.is_full = false;
    }

    /// Fetches the bucket of a token into the processor's cache, ahead of a withdrawal.
    #[inline]
    pub fn prefetch(&self, token: Token) {
        if self.oldest < self.position {
            crate::processor::prefetch_line(self.shared.locate(token).0.as_ptr().addr());
        }
    }

    /// Visits the keys of [samples](Hit::sample) since the last call, as far as they are still known. Returns the number
    /// of all these samples.
    pub fn take_samples(&mut self, mut visit: impl FnMut(Vec<u8>)) -> u64 {
        let shared = &*self.shared;
        let end = load(&shared.sampled_count.0);
        let first = std::mem::replace(&mut self.taken_count, end);
        for number in (first..end).take(shared.samples.len()) {
            let slot =
                shared.samples[number as usize % shared.samples.len()].swap(0, Ordering::Relaxed);
            if shared.rank(slot, self.oldest).is_some() {
                let words = shared.words_at(slot);
                visit(to_vec(&words[HEADER_WORDS..], (load(&words[0]) & LENGTH) as usize));
            }
        }
        end - first
    }
}

impl Drop for ReadIndex {
    fn drop(&mut self) {
        self.withdraw_all();
    }
}

/// A reader's end of an index.
#[derive(Clone)]
pub struct IndexReader {
    shared: Arc<Shared>,
}

impl IndexReader {
    /// What was published for a key; `None` if the core has to be asked. The caller judges the expiry.
    #[inline]
    #[must_use]
    pub fn find(&self, token: Token, key: &[u8]) -> Option<Hit<'_>> {
        let shared = &*self.shared;
        let (bucket, tag) = shared.locate(token);
        let mut slots = bucket.iter().map(|slot| slot.load(Ordering::Acquire));
        let slot = slots.find(|slot| slot & !POSITION == tag)?;
        shared.rank(slot, load(&shared.oldest))?;
        // The value is wanted next, and is fetched together with the key.
        let address = shared.words_at(slot).as_ptr().addr();
        [64, 128].into_iter().for_each(|offset| crate::processor::prefetch_line(address + offset));
        // Until the entry is known to be intact, its words may be anything.
        let (header, rest) = shared.words_at(slot).split_first_chunk::<HEADER_WORDS>()?;
        let [lengths, timestamp, expiry] = header.each_ref().map(load);
        let (its_key, value) = rest.split_at_checked(key.len().div_ceil(WORD_BYTES))?;
        let is_its =
            lengths & LENGTH == key.len() as u64 && words_of(key).eq(its_key.iter().map(load));
        let value_len = lengths >> LENGTH_BITS & LENGTH;
        (is_its && shared.is_intact(slot)).then(|| Hit {
            shared,
            slot,
            value,
            value_len: (value_len != LENGTH).then_some(value_len as usize),
            version: Version {
                timestamp: Timestamp(timestamp),
                node: NodeId((lengths >> 48) as u16),
            },
            expires_at: (expiry != u64::MAX).then(|| WallTime::from_millis(expiry)),
        })
    }
}

/// A published record, whose value is still to be copied.
pub struct Hit<'a> {
    shared: &'a Shared,
    slot: u64,
    value: &'a [AtomicU64],
    value_len: Option<usize>,
    /// The version of the value.
    pub version: Version,
    /// When the value expires.
    pub expires_at: Option<WallTime>,
}

impl Hit<'_> {
    /// The length of the value in bytes; `None` if the key has none.
    #[must_use]
    pub const fn value_len(&self) -> Option<usize> {
        self.value_len
    }

    /// Copies the value, if the key has one. The outer `None` means that the entry was overwritten meanwhile.
    #[inline]
    #[must_use]
    pub fn value(&self) -> Option<Option<Vec<u8>>> {
        let value = self.value_len.map(|len| to_vec(self.value, len));
        self.shared.is_intact(self.slot).then_some(value)
    }

    /// Copies the value into words that have room for it. Returns false if the entry was overwritten meanwhile.
    #[inline]
    #[must_use]
    pub fn copy_value(&self, into: &mut [[u8; WORD_BYTES]]) -> bool {
        into.iter_mut().zip(self.value).for_each(|(bytes, word)| *bytes = load(word).to_le_bytes());
        self.shared.is_intact(self.slot)
    }

    /// Reports this read to the core. Returns true when the core should take its samples, before some are lost.
    #[must_use]
    pub fn sample(&self) -> bool {
        let Shared { samples, sampled_count, .. } = self.shared;
        let number = sampled_count.0.fetch_add(1, Ordering::Relaxed) as usize;
        samples[number % samples.len()].store(self.slot, Ordering::Relaxed);
        (number + 1).is_multiple_of(samples.len() / 2)
    }
}

#[inline]
fn load(word: &AtomicU64) -> u64 {
    word.load(Ordering::Relaxed)
}

fn store(words: &[AtomicU64], values: impl Iterator<Item = u64>) {
    values.enumerate().for_each(|(at, value)| words[at].store(value, Ordering::Relaxed));
}

/// Bytes as words, the last one padded with zeros.
#[inline]
fn words_of(bytes: &[u8]) -> impl Iterator<Item = u64> {
    let (whole, rest) = bytes.as_chunks::<WORD_BYTES>();
    let last = rest.iter().rev().map(|byte| u64::from(*byte)).reduce(|word, byte| word << 8 | byte);
    whole.iter().copied().map(u64::from_le_bytes).chain(last)
}

#[inline]
fn to_vec(words: &[AtomicU64], len: usize) -> Vec<u8> {
    let words = words[..len.div_ceil(WORD_BYTES)].iter().map(|word| load(word).to_le_bytes());
    let mut bytes = words.collect::<Vec<_>>().into_flattened();
    bytes.truncate(len);
    bytes
}
