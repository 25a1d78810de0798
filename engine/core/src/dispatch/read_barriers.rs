//! Holds a client's write back while its earlier read of the same key is in flight.
//!
//! Sending both in order is not enough. Read repair by another client can carry the write from one
//! replica to a second before the read has arrived there, and the read would then return a value
//! that its own client wrote later.
//!
//! # Invariants
//!
//! - Once a request is held, all later requests of that client for that key are held behind it.
//! - Requests of other clients, and for other keys, are never held.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;

use gridkv_cluster::Token;
use gridkv_cluster::quorum::ClientId;
use rustc_hash::FxHashMap;

/// A key and a client whose requests for it are ordered.
pub(super) type OrderingKey = (Token, ClientId);

/// The reads in flight, and the requests `T` that wait for them.
pub(super) struct ReadBarriers<T>(FxHashMap<OrderingKey, Barrier<T>>);

struct Barrier<T> {
    read_count: u32,
    held: VecDeque<T>,
}

impl<T> ReadBarriers<T> {
    pub(super) fn new() -> Self {
        Self(FxHashMap::default())
    }

    /// Returns the queue in which a request has to wait, or `None` if it may start.
    #[inline]
    pub(super) fn queue_for(
        &mut self,
        key: OrderingKey,
        is_write: bool,
    ) -> Option<&mut VecDeque<T>> {
        let held = &mut self.0.get_mut(&key)?.held;
        (is_write || !held.is_empty()).then_some(held)
    }

    #[inline]
    pub(super) fn start_read(&mut self, key: OrderingKey) {
        let empty = || Barrier { read_count: 0, held: VecDeque::new() };
        self.0.entry(key).or_insert_with(empty).read_count += 1;
    }

    /// Returns the requests that no longer have to wait, in order.
    #[inline]
    #[must_use]
    pub(super) fn finish_read(&mut self, key: OrderingKey) -> VecDeque<T> {
        let Entry::Occupied(mut barrier) = self.0.entry(key) else {
            unreachable!("a read is counted when it starts")
        };
        barrier.get_mut().read_count -= 1;
        if barrier.get().read_count == 0 { barrier.remove().held } else { VecDeque::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_waits_for_the_reads_of_its_client() {
        let (reader, other) = ((Token(1), ClientId(1)), (Token(1), ClientId(2)));
        let mut barriers = ReadBarriers::new();
        barriers.start_read(reader);
        assert!(barriers.queue_for(reader, false).is_none());
        barriers.start_read(reader);
        assert!(barriers.queue_for(other, true).is_none());
        barriers.queue_for(reader, true).unwrap().push_back("write");
        barriers.queue_for(reader, false).unwrap().push_back("later read");
        assert!(barriers.finish_read(reader).is_empty());
        assert_eq!(barriers.finish_read(reader), ["write", "later read"]);
        assert!(barriers.queue_for(reader, true).is_none());
    }
}
