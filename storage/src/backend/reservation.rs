//! Space that a store has promised to a transaction over several shards.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The total of a store's [`Reservation`]s, which all its other writes must leave unused.
#[derive(Debug, Default)]
pub struct Reservations(Arc<AtomicUsize>);

impl Reservations {
    /// Returns the total in bytes. Other threads can only lower it.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Adds `bytes` to the total, until the result is dropped.
    pub fn add(&mut self, bytes: usize) -> Reservation {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        Reservation { total: Some(Arc::clone(&self.0)), bytes }
    }
}

/// The result of [`Records::reserve`](super::Records::reserve). The default holds no space.
///
/// It travels with its transaction, and any thread may drop it to release the space. The store notices
/// that in its next [tick](super::Log::tick).
#[derive(Debug, Default)]
#[must_use]
pub struct Reservation {
    total: Option<Arc<AtomicUsize>>,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(total) = &self.total {
            total.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}
