//! The parts that a core keeps for slow replicas and origins after their batch has been replaced.
//!
//! A replica that comes too late for them misses the batch, and receives its records through catch-up.
//!
//! # Invariants
//!
//! - The lists other than the largest stay within the limit that [`RetiredParts::push`] is given.

use std::collections::VecDeque;

use crate::leader::PartList;
use crate::leader::slots::parts::LINGER;
use crate::{Instant, probe};

struct Entry {
    list: PartList,
    bytes: usize,
    used_at: Instant,
}

/// Lists of parts, the least recently used first.
#[derive(Default)]
pub(in crate::leader::slots) struct RetiredParts(VecDeque<Entry>);

impl RetiredParts {
    /// Adds a list, and drops the least recently used ones above `bytes_max`. The largest does not
    /// count, so that a batch of any size can be fetched.
    pub(in crate::leader::slots) fn push(
        &mut self,
        now: Instant,
        list: PartList,
        bytes_max: usize,
    ) {
        let bytes = list.bytes();
        self.0.push_back(Entry { list, bytes, used_at: now });
        let largest = self.0.iter().max_by_key(|it| it.bytes).map(|it| it.list.id);
        let is_counted = |entry: &Entry| Some(entry.list.id) != largest;
        let mut counted_bytes: usize =
            self.0.iter().filter(|it| is_counted(it)).map(|it| it.bytes).sum();
        probe!(counted_bytes > bytes_max, "retired parts are dropped for lack of memory");
        self.0.retain(|entry| {
            let is_dropped = counted_bytes > bytes_max && is_counted(entry);
            if is_dropped {
                counted_bytes -= entry.bytes;
            }
            !is_dropped
        });
    }

    /// Returns a part of the list `id`, which then counts as used.
    pub(in crate::leader::slots) fn fetch(
        &mut self,
        now: Instant,
        id: u64,
        index: u32,
    ) -> Option<&[u8]> {
        let entry = self.0.remove(self.0.iter().position(|it| it.list.id == id)?)?;
        self.0.push_back(Entry { used_at: now, ..entry });
        Some(&self.0.back()?.list.parts.get(index as usize)?.bytes)
    }

    /// Drops the lists that nobody has used for a while.
    #[inline]
    pub(in crate::leader::slots) fn expire(&mut self, now: Instant) {
        while self.0.front().is_some_and(|it| it.used_at + LINGER <= now) {
            self.0.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::parts::Part;

    fn push(retired: &mut RetiredParts, id: u64, bytes: usize) {
        let parts = vec![Part { bytes: vec![0; bytes], ..Part::default() }];
        retired.push(Instant::ZERO, PartList { id, parts, ..PartList::default() }, 20);
    }

    fn ids(retired: &RetiredParts) -> Vec<u64> {
        retired.0.iter().map(|it| it.list.id).collect()
    }

    #[test]
    fn limit_spares_the_largest_and_recently_used() {
        let mut retired = RetiredParts::default();
        for (id, bytes) in [(1, 1_000), (2, 10), (3, 10)] {
            push(&mut retired, id, bytes);
        }
        assert!(retired.fetch(Instant::ZERO + LINGER, 2, 0).is_some());
        push(&mut retired, 4, 10);
        assert_eq!(ids(&retired), [1, 2, 4]);
        retired.expire(Instant::ZERO + LINGER);
        assert_eq!(ids(&retired)[0], 2);
    }
}
