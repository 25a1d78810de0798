//! A lossy queue of the reads of other threads, for the eviction policy.
//!
//! Like the read buffer of Caffeine, it drops reads instead of waiting, so readers write to it only
//! as fast as the core empties it. Most of it is reserved for a key's first read in each second, so
//! that hot keys do not hide the others.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use gridkv_cluster::Token;

const CAPACITY_MIN: u64 = 1 << 10;
const CAPACITY_MAX: u64 = 1 << 17;
/// The backlog up to which repeated reads are queued.
const REPEATED_COUNT_MAX: usize = 256;

/// A ring with many producers and one consumer. It takes 8 KiB to 1 MiB.
#[repr(align(128))]
pub(crate) struct ReadBuffer {
    /// A power of two of entries. An empty one is 0.
    tokens: Box<[AtomicU64]>,
    pushed_count: AtomicUsize,
    taken_count: AtomicUsize,
}

impl ReadBuffer {
    pub(crate) fn new(key_count: u64) -> Self {
        let capacity = key_count.clamp(CAPACITY_MIN, CAPACITY_MAX).next_power_of_two();
        let tokens = (0..capacity).map(|_| AtomicU64::new(0)).collect();
        Self { tokens, pushed_count: AtomicUsize::new(0), taken_count: AtomicUsize::new(0) }
    }

    fn len(&self) -> usize {
        self.pushed_count.load(Relaxed).saturating_sub(self.taken_count.load(Relaxed))
    }

    fn entry(&self, number: usize) -> &AtomicU64 {
        &self.tokens[number & (self.tokens.len() - 1)]
    }

    /// Queues the first read of a key in this second.
    pub(crate) fn push(&self, token: Token) {
        if self.len() < self.tokens.len() {
            self.entry(self.pushed_count.fetch_add(1, Relaxed)).store(token.0, Relaxed);
        }
    }

    /// Queues any other read.
    #[inline]
    pub(crate) fn push_repeated(&self, token: Token) {
        if self.len() < REPEATED_COUNT_MAX {
            self.push(token);
        }
    }

    /// Removes up to `count` of the oldest reads.
    pub(crate) fn take(&self, count: usize) -> impl Iterator<Item = Token> {
        let (first, count) = (self.taken_count.load(Relaxed), count.min(self.len()));
        if count > 0 {
            self.taken_count.store(first + count, Relaxed);
        }
        let tokens = (first..first + count).map(|number| self.entry(number).swap(0, Relaxed));
        tokens.filter(|token| *token != 0).map(Token)
    }
}
