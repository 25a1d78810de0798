//! Tells a core when it has processed all batches of messages that existed at some earlier time.
//!
//! A change of subscriptions waits for that, so that its confirmation follows the messages that were
//! published before it. Waiting for an empty backlog instead could take forever.
//!
//! Each batch belongs to the generation in which it was created. The core starts a new generation and
//! waits for the old one to drain, as in the grace period of sleepable RCU (McKenney, 2006).
//!
//! # Invariants
//!
//! - Only the receiving core starts a generation, and only after the previous one has drained. Two
//!   counters are therefore enough.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// The batches that were created in one period, and all earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Generation(u64);

/// Counts the unprocessed batches for one core.
#[derive(Debug, Default)]
pub(super) struct Generations {
    current: AtomicU64,
    /// The batches of the even and of the odd generation.
    batch_counts: [AtomicUsize; 2],
}

/// Counts a batch as unprocessed until it is dropped.
#[derive(Debug)]
pub(super) struct Membership {
    generations: Arc<Generations>,
    number: u64,
}

impl Generations {
    pub(super) fn current(&self) -> Generation {
        Generation(self.current.load(SeqCst))
    }

    /// Adds a batch to the current generation. Any core may call this.
    pub(super) fn join(self: &Arc<Self>) -> Membership {
        loop {
            let number = self.current.load(SeqCst);
            self.batch_count(number).fetch_add(1, SeqCst);
            let membership = Membership { generations: Arc::clone(self), number };
            // Otherwise the generation may already count as drained.
            if self.current.load(SeqCst) == number {
                return membership;
            }
        }
    }

    /// Returns true if all batches of `generation` have been dropped. Later batches delay that by at most
    /// one generation. Only the receiving core may call this.
    pub(super) fn poll_drained(&self, Generation(number): Generation) -> bool {
        loop {
            let current = self.current.load(SeqCst);
            if current >= number + 2 {
                return true;
            }
            if self.batch_count(current + 1).load(SeqCst) > 0 {
                return false;
            }
            self.current.store(current + 1, SeqCst);
        }
    }

    fn batch_count(&self, number: u64) -> &AtomicUsize {
        &self.batch_counts[usize::from(number % 2 == 1)]
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.generations.batch_count(self.number).fetch_sub(1, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generation_waits_for_earlier_batches_only() {
        let generations = Arc::new(Generations::default());
        assert!(generations.poll_drained(generations.current()));

        let early = generations.join();
        let first = generations.current();
        assert!(!generations.poll_drained(first));
        let late = generations.join();
        let second = generations.current();
        assert!(!generations.poll_drained(second));

        drop(early);
        assert!(generations.poll_drained(first));
        let _latest = generations.join();
        assert!(!generations.poll_drained(second));
        drop(late);
        assert!(generations.poll_drained(second));
    }
}
