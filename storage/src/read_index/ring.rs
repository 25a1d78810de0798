//! The shared memory of a read index, and the protocol for writing and reading it.
//!
//! ```text
//!   bucket   8 slots, one cache line
//!   slot     63..48 tag of the token, never 0   47..0 position of an entry
//!   entry    63..48 node   47..24 value length, all ones for none   23..0 key length
//!            timestamp | expiry in ms, all ones for none | key | value, each padded to whole words
//! ```
//!
//! A position is the lap number times `span`, plus a word index. An entry never wraps around.
//! Entries before `oldest` are dead, so a single atomic store withdraws all of them. A slot that
//! has a tag but no entry is a *ghost*.
//!
//! # Why a reader never sees a torn or stale entry
//!
//! All shared data is atomic, so a race is never undefined behaviour.
//!
//! - The writer stores an entry and then its slot with `Release`. A reader loads the slot with
//!   `Acquire`.
//! - Before the writer overwrites an entry, it advances `oldest` past it and issues a `Release`
//!   fence. A reader copies the entry, issues an `Acquire` fence, and then loads `oldest`. If it
//!   copied an overwritten word, it sees that `oldest` has advanced.
//! - A bucket has at most one slot per tag, and a withdrawal turns that slot into a ghost. Two keys
//!   with the same tag displace each other, and readers compare the full key.
//! - Slots hold only 48 bits of a position. Each advance of `oldest` turns the dead slots of one
//!   more bucket into ghosts, so no dead slot remains by the time those bits wrap around.

use gridkv_cluster::{NodeId, Timestamp, Token, ValueType, Version, WallTime};

use super::sync::{Arc, AtomicU64, Ordering, Words, fence, zeros};
use crate::backend::Record;

/// Number of slots per bucket.
pub(super) const WAYS: usize = 8;
const WORD_BYTES: usize = size_of::<u64>();
const HEADER_WORDS: usize = 3;
/// A slot has its tag above this many bits of position.
const POSITION_BITS: u32 = 48;
/// Mask of the position in a slot. No entry starts at the last word of a lap, so all ones denotes a
/// ghost.
const POSITION_MASK: u64 = (1 << POSITION_BITS) - 1;
const LENGTH_BITS: u32 = 24;
const LENGTH_MASK: u64 = (1 << LENGTH_BITS) - 1;
/// The first word of an entry has the node above the two lengths.
const NODE_SHIFT: u32 = 2 * LENGTH_BITS;
/// The value length of a key that has no record.
const NO_VALUE: u64 = LENGTH_MASK;
const NO_EXPIRY: u64 = u64::MAX;
/// Maximum size of an entry. A larger record takes longer to copy than to request from the core.
const ENTRY_WORDS_MAX: usize = 32 << 10;
/// `oldest` advances up to this many words further than necessary, so that its cache line is rarely
/// invalidated for readers.
const STRIDE_WORDS_MAX: usize = 4 << 10;

/// The dimensions of an index: words in the log, buckets, and slots in the sample ring.
#[derive(Clone, Copy)]
pub(super) struct Geometry {
    pub(super) word_count: usize,
    pub(super) bucket_count: usize,
    pub(super) sample_count: usize,
}

/// A frequently written word, padded to avoid false sharing.
#[repr(align(128))]
struct Padded(AtomicU64);

/// The memory shared by the writer and all readers.
struct Shared {
    words: Words,
    /// The number of words, rounded up to a power of two.
    span: u64,
    slots: Words,
    bucket_count: usize,
    oldest: AtomicU64,
    /// A ring of slots that readers have sampled; 0 marks an empty entry.
    samples: Words,
    sampled_count: Padded,
}

impl Shared {
    #[inline]
    fn bucket_at(&self, index: usize) -> &[AtomicU64] {
        &self.slots[index * WAYS..][..WAYS]
    }

    /// Returns the bucket and the tag of a token. The token's highest bits are not a hash, so they
    /// are not used.
    #[inline]
    fn locate(&self, token: Token) -> (&[AtomicU64], u64) {
        // The token's lowest bits are the tag. The next 32 are scaled to the number of buckets.
        let tag = (token.0 << POSITION_BITS).max(1 << POSITION_BITS);
        let hash = u64::from((token.0 >> (u64::BITS - POSITION_BITS)) as u32);
        let index = (hash * self.bucket_count as u64) >> u32::BITS;
        (self.bucket_at(index as usize), tag)
    }

    /// Returns the words from a position to the end of its lap.
    #[inline]
    fn words_at(&self, position: u64) -> &[AtomicU64] {
        &self.words[(position & (self.span - 1)) as usize..]
    }

    /// Returns the distance of a slot's entry from `oldest`, or `None` if it has no live entry.
    #[inline]
    fn live_offset(&self, slot: u64, oldest: u64) -> Option<u64> {
        let distance = slot.wrapping_sub(oldest) & POSITION_MASK;
        let has_tag = slot > POSITION_MASK;
        let is_ghost = slot & POSITION_MASK == POSITION_MASK;
        (has_tag && !is_ghost && distance < self.span).then_some(distance)
    }

    /// Returns true if the slot's entry had not been overwritten during any of the preceding loads.
    #[inline]
    fn is_intact(&self, slot: u64) -> bool {
        fence(Ordering::Acquire);
        self.live_offset(slot, load(&self.oldest)).is_some()
    }
}

/// The writing end of a read index, owned by the core. Dropping it withdraws all records.
pub struct ReadIndex {
    shared: Arc<Shared>,
    /// Position of the next entry.
    position: u64,
    oldest: u64,
    /// True if new entries overwrite live ones.
    is_full: bool,
    /// The bucket whose dead slots were most recently turned into ghosts.
    sweep_cursor: usize,
    /// The way at which the search for a victim starts, like a clock hand.
    clock_hand: usize,
    /// Number of samples that had been reported when the core last collected them.
    collected_count: u64,
}

impl ReadIndex {
    /// Creates an empty index whose first entry starts at `position`, which is 0 except in tests.
    pub(super) fn new(geometry: Geometry, position: u64) -> Self {
        let Geometry { word_count, bucket_count, sample_count } = geometry;
        assert!(bucket_count <= 1 << 28, "the sweep must complete before positions wrap around");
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
            sweep_cursor: 0,
            clock_hand: 0,
            collected_count: 0,
        }
    }

    /// Returns a reader for use by other threads.
    #[must_use]
    pub fn reader(&self) -> IndexReader {
        IndexReader { shared: Arc::clone(&self.shared) }
    }

    /// Publishes the current record of a key, or the fact that it has none. Only string values are
    /// published.
    ///
    /// A full index admits a key only the second time that it is published, so that keys used once
    /// displace nothing.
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
        let value_len = record.map_or(NO_VALUE, |_| value.len() as u64);
        let header: [u64; HEADER_WORDS] = [
            u64::from(version.node.0) << NODE_SHIFT | value_len << LENGTH_BITS | key.len() as u64,
            version.timestamp.0,
            record.and_then(|record| record.expires_at).map_or(NO_EXPIRY, WallTime::as_millis),
        ];
        let words = self.shared.words_at(position);
        store(words, header.into_iter());
        store(&words[HEADER_WORDS..], to_words(key));
        store(&words[HEADER_WORDS + key_words..], to_words(value));
        let (bucket, tag) = self.shared.locate(token);
        bucket[way].store(tag | position & POSITION_MASK, Ordering::Release);
    }

    /// Chooses a way in the token's bucket. Returns `None` if the token is not admitted and only
    /// leaves a ghost.
    fn admit(&mut self, token: Token) -> Option<usize> {
        let (bucket, tag) = self.shared.locate(token);
        if let Some(way) = bucket.iter().position(|slot| load(slot) & !POSITION_MASK == tag) {
            return Some(way);
        }
        self.clock_hand = (self.clock_hand + 1) % WAYS;
        // A slot without a live entry ranks lowest, followed by the one with the oldest entry.
        let rank = |way: &usize| self.shared.live_offset(load(&bucket[*way]), self.oldest);
        // Fill the first ways first, because readers search them first.
        let empty = bucket.iter().position(|slot| load(slot) == 0);
        let way =
            empty.or_else(|| (self.clock_hand..WAYS).chain(0..self.clock_hand).min_by_key(rank))?;
        if self.is_full && rank(&way).is_none() {
            bucket[way].store(tag | POSITION_MASK, Ordering::Relaxed);
            return None;
        }
        Some(way)
    }

    /// Retires the entries that a new entry will overwrite, and returns its position.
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

    /// Marks the entries before `oldest` as dead.
    fn retire(&mut self, oldest: u64) {
        assert!(self.oldest < oldest);
        assert!(oldest <= self.position);
        let shared = &*self.shared;
        // A large advance, as in `withdraw_all`, sweeps as many buckets as the skipped advances
        // would have.
        let count = (oldest - self.oldest).min(shared.span).div_ceil(ENTRY_WORDS_MAX as u64);
        self.oldest = oldest;
        shared.oldest.store(oldest, Ordering::Relaxed);
        fence(Ordering::Release);
        for _ in 0..count {
            self.sweep_cursor = (self.sweep_cursor + 1) % shared.bucket_count;
            for slot in shared.bucket_at(self.sweep_cursor) {
                let current = load(slot);
                if current != 0 && shared.live_offset(current, oldest).is_none() {
                    slot.store(current | POSITION_MASK, Ordering::Relaxed);
                }
            }
        }
    }

    /// Withdraws the record of a token. A read that starts afterwards does not find it.
    #[inline]
    pub fn withdraw(&mut self, token: Token) {
        if self.oldest == self.position {
            return;
        }
        let (bucket, tag) = self.shared.locate(token);
        if let Some(slot) = bucket.iter().find(|slot| load(slot) & !POSITION_MASK == tag) {
            slot.store(tag | POSITION_MASK, Ordering::Relaxed);
        }
    }

    /// Withdraws all records.
    pub fn withdraw_all(&mut self) {
        if self.oldest < self.position {
            self.retire(self.position);
        }
        self.is_full = false;
    }

    /// Prefetches a token's bucket into the CPU cache, ahead of a withdrawal.
    #[inline]
    pub fn prefetch(&self, token: Token) {
        if self.oldest < self.position {
            crate::cpu::prefetch_line(self.shared.locate(token).0.as_ptr().addr());
        }
    }

    /// Visits the keys of the [samples](Hit::sample) taken since the last call, skipping those that
    /// have been overwritten. Returns the total number of samples, including the skipped ones.
    pub fn take_samples(&mut self, mut visit: impl FnMut(Vec<u8>)) -> u64 {
        let shared = &*self.shared;
        let end = load(&shared.sampled_count.0);
        let first = std::mem::replace(&mut self.collected_count, end);
        for number in (first..end).take(shared.samples.len()) {
            let slot =
                shared.samples[number as usize % shared.samples.len()].swap(0, Ordering::Relaxed);
            if shared.live_offset(slot, self.oldest).is_some() {
                let words = shared.words_at(slot);
                visit(to_vec(&words[HEADER_WORDS..], (load(&words[0]) & LENGTH_MASK) as usize));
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

/// The reading end of a read index.
#[derive(Clone)]
pub struct IndexReader {
    shared: Arc<Shared>,
}

impl IndexReader {
    /// Returns the published record of a key, or `None` if the request must go to the core. The
    /// caller must check the expiry.
    #[inline]
    #[must_use]
    pub fn find(&self, token: Token, key: &[u8]) -> Option<Hit<'_>> {
        let shared = &*self.shared;
        let (bucket, tag) = shared.locate(token);
        let mut slots = bucket.iter().map(|slot| slot.load(Ordering::Acquire));
        let slot = slots.find(|slot| slot & !POSITION_MASK == tag)?;
        shared.live_offset(slot, load(&shared.oldest))?;
        // The value is needed next, so prefetch it together with the key.
        let address = shared.words_at(slot).as_ptr().addr();
        [64, 128].into_iter().for_each(|offset| crate::cpu::prefetch_line(address + offset));
        // Until the entry is verified as intact, its words may contain anything.
        let (header, rest) = shared.words_at(slot).split_first_chunk::<HEADER_WORDS>()?;
        let [lengths, timestamp, expiry] = header.each_ref().map(load);
        let (stored_key, value) = rest.split_at_checked(key.len().div_ceil(WORD_BYTES))?;
        let is_match = lengths & LENGTH_MASK == key.len() as u64
            && to_words(key).eq(stored_key.iter().map(load));
        let value_len = lengths >> LENGTH_BITS & LENGTH_MASK;
        let node = NodeId((lengths >> NODE_SHIFT) as u16);
        (is_match && shared.is_intact(slot)).then(|| Hit {
            shared,
            slot,
            value,
            value_len: (value_len != NO_VALUE).then_some(value_len as usize),
            version: Version { timestamp: Timestamp(timestamp), node },
            expires_at: (expiry != NO_EXPIRY).then(|| WallTime::from_millis(expiry)),
        })
    }
}

/// A published record whose value has not been copied yet.
pub struct Hit<'a> {
    shared: &'a Shared,
    slot: u64,
    value: &'a [AtomicU64],
    value_len: Option<usize>,
    /// The version of the value.
    pub version: Version,
    /// Time at which the value expires.
    pub expires_at: Option<WallTime>,
}

impl Hit<'_> {
    /// Returns the length of the value in bytes, or `None` if the key has no value.
    #[must_use]
    pub const fn value_len(&self) -> Option<usize> {
        self.value_len
    }

    /// Copies the value, if the key has one. The outer `None` means that the entry was overwritten
    /// concurrently.
    #[inline]
    #[must_use]
    pub fn value(&self) -> Option<Option<Vec<u8>>> {
        let value = self.value_len.map(|len| to_vec(self.value, len));
        self.shared.is_intact(self.slot).then_some(value)
    }

    /// Copies the value into `buffer`, which must be large enough. Returns false if the entry was
    /// overwritten concurrently.
    #[inline]
    #[must_use]
    pub fn copy_value(&self, buffer: &mut [[u8; WORD_BYTES]]) -> bool {
        for (bytes, word) in buffer.iter_mut().zip(self.value) {
            *bytes = load(word).to_le_bytes();
        }
        self.shared.is_intact(self.slot)
    }

    /// Reports this read to the core as a sample. Returns true if the core should collect the
    /// samples now, before some are overwritten.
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

/// Converts bytes to words, padding the last word with zeros.
#[inline]
fn to_words(bytes: &[u8]) -> impl Iterator<Item = u64> {
    let (full_words, rest) = bytes.as_chunks::<WORD_BYTES>();
    let last = rest.iter().rev().map(|byte| u64::from(*byte)).reduce(|word, byte| word << 8 | byte);
    full_words.iter().copied().map(u64::from_le_bytes).chain(last)
}

#[inline]
fn to_vec(words: &[AtomicU64], len: usize) -> Vec<u8> {
    let words = words[..len.div_ceil(WORD_BYTES)].iter().map(|word| load(word).to_le_bytes());
    let mut bytes = words.collect::<Vec<_>>().into_flattened();
    bytes.truncate(len);
    bytes
}
