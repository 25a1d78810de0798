//! A word that hides a set of keys from readers. It has one writer.
//!
//! ```text
//!   63..32 number of times that it was reset      31..0 Bloom filter of the hidden keys
//! ```
//!
//! The writer hides a key before it changes the table, with a releasing store. A reader that has
//! acquired the change therefore finds the key hidden, or the count advanced, when it validates.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use super::sync::AtomicU64;

/// The filter bits of all keys.
pub(super) const ALL_KEYS: u64 = u32::MAX as u64;

#[derive(Default)]
pub(super) struct Stripe(AtomicU64);

impl Stripe {
    pub(super) fn hide(&self, bits: u64) {
        self.0.store(self.0.load(Relaxed) | bits, Release);
    }

    /// Shows all keys except those with these bits.
    pub(super) fn reset(&self, bits: u64) {
        self.0.store((self.0.load(Relaxed) | ALL_KEYS).wrapping_add(1) | bits, Release);
    }

    /// Returns `None` if the key with these bits may be hidden. A lookup is valid if this returns
    /// the same number before and after it.
    #[inline]
    pub(super) fn check(&self, bits: u64) -> Option<u32> {
        let word = self.0.load(Acquire);
        (word & bits != bits).then_some((word >> 32) as u32)
    }
}

/// The log position up to which writes are shown. One store switches all keys of a commit.
///
/// It advances before the stripes of that commit are reset. A reader loads it after its first check
/// of a stripe and before its lookup, so a position that is outdated by a reset fails the validation.
#[derive(Default)]
pub(super) struct Durable(AtomicU64);

impl Durable {
    pub(super) fn advance(&self, position: u64) {
        if self.0.load(Relaxed) != position {
            self.0.store(position, Release);
        }
    }

    #[inline]
    pub(super) fn load(&self) -> u64 {
        self.0.load(Acquire)
    }
}
