//! Lookups from other threads, concurrently with the table's single writer.
//!
//! ```text
//!   Reader -> Index -+- routes: position -> bucket array -> cell number
//!                    +- pages, large: cell number -> address of the item
//!
//!   route   62..48 bucket count   47..6 address of the array   5..0 depth of the segment
//! ```
//!
//! # Safety
//!
//! - An item is complete before a bucket refers to it, and never changes afterwards.
//! - A rehash builds new arrays. The old one keeps its contents, and the table is not modified
//!   until all routes lead to the new ones.
//! - Items, pages and arrays are [retired](Publisher::retire) instead of freed. An [epoch](epochs)
//!   ends only between table operations, when all that was retired has also been unlinked.
//! - A [`Publisher`] is dropped before the memory of its table, and waits for its readers.

mod epochs;
#[cfg(test)]
mod loom;
mod routes;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Deref;
use std::ptr::{NonNull, null_mut, with_exposed_provenance};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{self as sync, AtomicPtr};

use gridkv_cluster::{ShardRange, Token};

use self::epochs::Epochs;
use self::routes::{Routes, Words};
use super::bucket::{self, Bucket, SharedStamp, Tag};
use super::item::Item;
use super::slot::{HeapRef, INDEX_BITS, Page};
use crate::cpu::prefetch_line;

/// Maximum number of lookups in progress, including those of preempted threads.
const READER_COUNT_MAX: usize = 256;
/// An epoch ends once this much memory has been retired in it.
pub(super) const EPOCH_BYTES: usize = 16 << 10;

const DEPTH_MASK: u64 = align_of::<Bucket>() as u64 - 1;
const LEN_SHIFT: u32 = 48;
/// The route of an array that is too long to describe. Its keys are left to the writer.
const NO_ROUTE: u64 = 0;

/// Returns the address and the length of a route's array, and the home bucket of `position`.
#[inline(always)]
const fn follow(route: u64, position: u64) -> (usize, usize, usize) {
    let (address, len) =
        (route & ((1 << LEN_SHIFT) - 1) & !DEPTH_MASK, (route >> LEN_SHIFT) as usize);
    (address as usize, len, bucket::home(position, (route & DEPTH_MASK) as u8, len))
}

/// An owned bucket array. Unlike a `Box`, it does not assert unique access when it is moved.
pub(super) struct Buckets(NonNull<[Bucket]>);

impl Buckets {
    pub(super) fn new(len: usize) -> Self {
        Self(NonNull::from(Box::leak((0..len).map(|_| Bucket::new()).collect())))
    }

    #[inline]
    pub(super) const fn len(&self) -> usize {
        self.0.len()
    }
}

impl Deref for Buckets {
    type Target = [Bucket];

    #[inline]
    fn deref(&self) -> &[Bucket] {
        // SAFETY: the array lives as long as `self`, and is never borrowed exclusively.
        unsafe { self.0.as_ref() }
    }
}

impl Drop for Buckets {
    fn drop(&mut self) {
        // SAFETY: the pointer came from a box, and no reader can reach the array any more.
        drop(unsafe { Box::from_raw(self.0.as_ptr()) });
    }
}

/// Locates the buckets and items of one table.
#[derive(Default)]
struct Index {
    routes: Routes,
    pages: Words,
    large: Words,
}

/// The reading end of a table, and of those that replace it when it is cleared.
pub(crate) struct Reader {
    range: ShardRange,
    epochs: Epochs,
    /// Null once the table has been dropped.
    index: AtomicPtr<Index>,
    /// A copy of the latest routes. It needs no pin, because it is used only for prefetching.
    hints: Routes,
}

impl Reader {
    pub(super) fn new(range: ShardRange) -> Self {
        Self {
            range,
            epochs: Epochs::new(READER_COUNT_MAX),
            index: AtomicPtr::default(),
            hints: Routes::default(),
        }
    }

    /// Starts loading the home bucket of `token` into the CPU cache.
    #[inline]
    pub(crate) fn prefetch(&self, token: Token) {
        let position = self.range.position(token);
        let (address, _, home) = follow(self.hints.get(position), position);
        prefetch_line(address + home * size_of::<Bucket>());
    }

    /// Visits the item with the tag of `token` that satisfies `accept`, or its absence. Returns
    /// `None` if only the writer can tell. Wait-free.
    #[inline]
    pub(crate) fn find<T>(
        &self,
        token: Token,
        accept: impl Fn(Item<'_>) -> bool,
        visit: impl FnOnce(Option<(Item<'_>, SharedStamp<'_>)>) -> T,
    ) -> Option<T> {
        thread_local! {
            static HINT: Cell<usize> = const { Cell::new(0) };
        }
        let _pin = HINT.with(|hint| self.epochs.pin(hint))?;
        // SAFETY: a publisher keeps its index until it is unlinked and all earlier pins are gone.
        let index = unsafe { self.index.load(Acquire).as_ref() }?;
        let position = self.range.position(token);
        let route = Some(index.routes.get(position)).filter(|route| *route != NO_ROUTE)?;
        let (address, len, home) = follow(route, position);
        // SAFETY: the route describes an array that was linked during the pin.
        let buckets = unsafe { std::slice::from_raw_parts(with_exposed_provenance(address), len) };
        Some(visit(bucket::find_shared(buckets, home, Tag::from_token(token.0), |slot| {
            // The acquiring load of the slot orders these loads.
            let address = if slot.is_large() {
                index.large.at(slot.cell()).load(Relaxed) as usize
            } else {
                let page = Page(index.pages.at(slot.cell() >> INDEX_BITS).load(Relaxed));
                let (address, last) = (page.cell_address(slot.cell()), page.cell_bytes() - 1);
                [0, 64, 128]
                    .into_iter()
                    .for_each(|offset| prefetch_line(address + last.min(offset)));
                address
            };
            // SAFETY: the item was linked during the pin, which outlasts both callbacks.
            Some(unsafe { Item::from_address(address) }).filter(|item| accept(*item))
        })))
    }
}

/// Memory that is unlinked, but that readers may still be using.
pub(super) enum Garbage {
    Item(HeapRef),
    Page { number: u32, bytes: usize },
    Array(Buckets),
}

/// The writing end of a shared table.
pub(super) struct Publisher {
    pub(super) reader: Arc<Reader>,
    index: Arc<Index>,
    /// Each entry has its epoch and its size in bytes. The oldest is first.
    garbage: VecDeque<(u64, usize, Garbage)>,
    /// The size of all garbage, and of that of the current epoch.
    pub(super) retired_bytes: usize,
    epoch_bytes: usize,
    /// What was retired before this epoch is unreachable.
    safe_epoch: u64,
    /// An epoch by whose end the index itself was unlinked.
    closed_epoch: Option<u64>,
}

impl Publisher {
    pub(super) fn new(reader: Arc<Reader>) -> Self {
        reader.hints.reset();
        let (index, garbage) = Default::default();
        Self {
            reader,
            index,
            garbage,
            retired_bytes: 0,
            epoch_bytes: 0,
            safe_epoch: 0,
            closed_epoch: None,
        }
    }

    /// Directs readers to this table. All its arrays, pages and large items must have been set.
    pub(super) fn open(&self) {
        self.reader.index.store(Arc::as_ptr(&self.index).cast_mut(), Release);
    }

    /// Stops admitting readers to this table. Returns true once the last one has left.
    pub(super) fn close(&mut self) -> bool {
        let index = Arc::as_ptr(&self.index).cast_mut();
        // This fails if another table has taken over.
        let _ = self.reader.index.compare_exchange(index, null_mut(), Relaxed, Relaxed);
        let epoch = *self.closed_epoch.get_or_insert_with(|| self.reader.epochs.current());
        self.advance();
        self.has_passed(epoch)
    }

    /// Routes the positions that share the first `depth` bits of `position` to `buckets`.
    pub(super) fn set_array(&self, position: u64, depth: u8, buckets: &Buckets) {
        let address = buckets.as_ptr().expose_provenance() as u64;
        let fits = address >> LEN_SHIFT == 0 && buckets.len() >> (63 - LEN_SHIFT) == 0;
        let route = (buckets.len() as u64) << LEN_SHIFT | address | u64::from(depth);
        for routes in [&self.index.routes, &self.reader.hints] {
            routes.set(position, depth.into(), if fits { route } else { NO_ROUTE });
        }
    }

    pub(super) fn set_page(&self, number: u32, page: Page) {
        self.index.pages.at(number).store(page.0, Relaxed);
    }

    pub(super) fn set_large(&self, number: u32, address: usize) {
        self.index.large.at(number).store(address as u64, Relaxed);
    }

    /// Keeps memory for the readers. It must be unlinked before the next [`Publisher::advance`].
    pub(super) fn retire(&mut self, garbage: Garbage, bytes: usize) {
        self.retired_bytes += bytes;
        self.epoch_bytes += bytes;
        self.garbage.push_back((self.epoch(), bytes, garbage));
    }

    pub(super) fn epoch(&self) -> u64 {
        self.reader.epochs.current()
    }

    /// Returns true if no reader can reach what was unlinked in `epoch`.
    pub(super) const fn has_passed(&self, epoch: u64) -> bool {
        epoch < self.safe_epoch
    }

    pub(super) const fn is_epoch_full(&self) -> bool {
        self.epoch_bytes >= EPOCH_BYTES
    }

    /// Ends the current epoch.
    pub(super) fn advance(&mut self) {
        self.epoch_bytes = 0;
        self.safe_epoch = self.safe_epoch.max(self.reader.epochs.advance());
        if self.garbage.is_empty() {
            self.garbage.shrink_to(EPOCH_BYTES / 8);
        }
    }

    /// Returns the oldest garbage if it is unreachable.
    pub(super) fn pop_unreachable(&mut self) -> Option<Garbage> {
        self.garbage.front().filter(|(epoch, ..)| self.has_passed(*epoch))?;
        let (_, bytes, garbage) = self.garbage.pop_front()?;
        self.retired_bytes -= bytes;
        Some(garbage)
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        while !self.close() {
            std::thread::yield_now();
        }
    }
}
