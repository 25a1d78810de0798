//! Deferred reuse of the memory of a [shared](crate::table::shared) heap.

use std::sync::Arc;

use super::Heap;
use crate::table::shared::{Garbage, Publisher, Reader};

/// Maximum number of items, pages and arrays that one collection frees.
const COLLECTED_COUNT_MAX: usize = 512;

impl Heap {
    /// Makes all items immutable, and their addresses known to `reader`.
    pub(in crate::table) fn start_sharing(&mut self, reader: Arc<Reader>) {
        assert!(self.publisher.is_none(), "a heap is shared once");
        let publisher = self.publisher.insert(Box::new(Publisher::new(reader)));
        (0..).zip(&self.pages).for_each(|(number, page)| publisher.set_page(number, *page));
        (0..).zip(&self.large).for_each(|(number, it)| publisher.set_large(number, it.address));
    }

    /// Frees `bytes` bytes as soon as no reader can be using them.
    #[inline(always)]
    pub(in crate::table) fn discard(&mut self, garbage: Garbage, bytes: usize) {
        match &mut self.publisher {
            Some(publisher) => publisher.retire(garbage, bytes),
            None => self.release(garbage),
        }
    }

    #[inline(always)]
    fn release(&mut self, garbage: Garbage) {
        match garbage {
            Garbage::Item(slot) => self.free_now(slot),
            Garbage::Page { number, bytes } => self.free_page(number, bytes),
            Garbage::Array(buckets) => drop(buckets),
        }
    }

    /// Frees some unreachable garbage. No table operation may be in progress.
    pub(in crate::table) fn collect(&mut self) {
        self.publisher.iter_mut().filter(|it| it.is_epoch_full()).for_each(|it| it.advance());
        for _ in 0..COLLECTED_COUNT_MAX {
            let Some(garbage) = self.publisher.as_mut().and_then(|it| it.pop_unreachable()) else {
                return;
            };
            self.release(garbage);
        }
    }
}
