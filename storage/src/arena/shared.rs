//! Extents that are referenced from outside their arena: large values that are being sent, and
//! large requests that a table may adopt.
//!
//! # Invariants
//!
//! - A [`SharedExtent`] keeps its memory mapped and allocated, even after its arena is dropped.
//! - Bytes that a [`Bytes`] refers to never change.
//! - Any thread may drop the last reference. The extent then returns to its arena through a
//!   channel, so no thread waits for another.

use std::cell::Cell;
use std::ops::Range;
use std::ptr::{with_exposed_provenance, with_exposed_provenance_mut};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use crossbeam_channel::Sender;

use super::{Arena, Mapping, UNIT_BYTES, VALUE_ALIGNMENT};

/// A pool retains at most this much beyond its peak, for requests on their way to other cores.
const EXTRA_BYTES_MAX: usize = 32 << 20;

/// An allocated extent that is freed on drop.
pub(crate) struct SharedExtent {
    addresses: Range<usize>,
    _mapping: Arc<Mapping>,
    returns: Sender<Range<usize>>,
}

impl SharedExtent {
    /// Returns a reference to the bytes at `addresses`.
    ///
    /// # Safety
    ///
    /// The bytes must not be written while another reference to this extent exists.
    pub(crate) unsafe fn view(self: &Arc<Self>, addresses: Range<usize>) -> Bytes {
        assert!(self.addresses.start <= addresses.start && addresses.end <= self.addresses.end);
        Bytes::from_owner(View { addresses, _extent: Arc::clone(self) })
    }
}

impl Drop for SharedExtent {
    fn drop(&mut self) {
        // This fails if the arena is gone, in which case the last reference unmaps the memory.
        let _ = self.returns.send(self.addresses.clone());
    }
}

struct View {
    addresses: Range<usize>,
    _extent: Arc<SharedExtent>,
}

impl AsRef<[u8]> for View {
    fn as_ref(&self) -> &[u8] {
        let start = with_exposed_provenance(self.addresses.start);
        // SAFETY: the range lies in the extent, and the caller of `view` does not change it.
        unsafe { std::slice::from_raw_parts(start, self.addresses.len()) }
    }
}

impl Arena {
    /// Transfers the ownership of an extent to a reference count.
    ///
    /// # Safety
    ///
    /// [`Arena::allocate`] must have returned `address` for `bytes`, and the extent must not be
    /// freed or shared again.
    pub(crate) unsafe fn share(&mut self, address: usize, bytes: usize) -> Arc<SharedExtent> {
        let mapping = Arc::clone(&self.chunks[self.position_of(address).chunk].mapping);
        let returns = self.returns.get_or_insert_with(crossbeam_channel::unbounded).0.clone();
        self.shared.insert(self.position_of(address), bytes / UNIT_BYTES);
        Arc::new(SharedExtent { addresses: address..address + bytes, _mapping: mapping, returns })
    }

    /// Frees the shared extents whose last reference has been dropped.
    #[inline]
    pub(crate) fn collect_returned(&mut self) {
        while let Some((_, returned)) = &self.returns
            && let Ok(addresses) = returned.try_recv()
        {
            self.shared.remove(&self.position_of(addresses.start));
            // SAFETY: the extent's only owner sent this when it was dropped.
            unsafe { self.deallocate(addresses.start, addresses.len()) };
        }
    }
}

/// Allocates the buffers into which one core receives large requests.
///
/// A store can keep a value in its buffer: see [`Records::offer`](crate::Records::offer). Free
/// memory stays resident up to about the recent peak of the buffers being filled, so that a steady
/// stream of requests causes no page faults.
#[derive(Default)]
pub struct ReceivePool {
    arena: Arena,
    filling_bytes: Rc<Cell<usize>>,
    peak_bytes: usize,
}

impl ReceivePool {
    /// Returns an empty buffer of `capacity` bytes, aligned for a value that starts at
    /// `value_offset`. Takes `O(log n)` for `n` free extents, and does not touch the memory.
    pub fn allocate(&mut self, capacity: usize, value_offset: usize) -> ReceiveBuffer {
        self.filling_bytes.update(|bytes| bytes + capacity);
        self.set_peak(self.peak_bytes);
        self.arena.collect_returned();
        let padding = value_offset.next_multiple_of(VALUE_ALIGNMENT) - value_offset;
        let bytes = (padding + capacity).max(1).next_multiple_of(UNIT_BYTES);
        let address = self.arena.allocate_on_demand(bytes);
        // SAFETY: the extent was just allocated, and this is its only owner.
        let extent = unsafe { self.arena.share(address, bytes) };
        let filling_bytes = Rc::clone(&self.filling_bytes);
        ReceiveBuffer { extent, address: address + padding, len: 0, capacity, filling_bytes }
    }

    /// Returns the total capacity of the existing [`ReceiveBuffer`]s, in bytes.
    #[must_use]
    pub fn filling_bytes(&self) -> usize {
        self.filling_bytes.get()
    }

    /// Lowers the recorded peak by 1/32. At ten calls per second, it halves every two seconds.
    pub fn decay(&mut self) {
        self.set_peak(self.peak_bytes / 32 * 31);
    }

    /// Forgets the recorded peak, so that [`ReceivePool::reclaim`] releases the unused memory.
    pub fn reset_peak(&mut self) {
        self.set_peak(0);
    }

    fn set_peak(&mut self, bytes: usize) {
        self.peak_bytes = bytes.max(self.filling_bytes());
        self.arena.retained_units =
            (self.peak_bytes + self.peak_bytes.min(EXTRA_BYTES_MAX)) / UNIT_BYTES;
    }

    /// Releases up to 2 MiB of surplus memory to the kernel. Returns true if there was any.
    #[inline]
    pub fn reclaim(&mut self) -> bool {
        self.arena.collect_returned();
        let needs_purge = self.arena.needs_purge();
        if needs_purge {
            self.arena.purge_step();
        }
        needs_purge
    }
}

/// An append-only buffer of fixed capacity, whose contents can be shared without a copy.
pub struct ReceiveBuffer {
    extent: Arc<SharedExtent>,
    address: usize,
    len: usize,
    capacity: usize,
    filling_bytes: Rc<Cell<usize>>,
}

impl ReceiveBuffer {
    /// Returns the bytes appended so far.
    #[must_use]
    pub fn filled(&self) -> &[u8] {
        // SAFETY: the range lies in the extent, and appended bytes never change.
        unsafe { std::slice::from_raw_parts(with_exposed_provenance(self.address), self.len) }
    }

    /// Returns a reference to the bytes appended so far, which may outlive the buffer and its pool.
    #[must_use]
    pub fn share(&self) -> Bytes {
        // SAFETY: appended bytes never change.
        unsafe { self.extent.view(self.address..self.address + self.len) }
    }

    /// Returns the unused capacity, whose contents are unspecified.
    pub fn spare(&mut self) -> &mut [u8] {
        let start = with_exposed_provenance_mut(self.address + self.len);
        // SAFETY: the range lies in the extent, after all shared bytes. Mapped memory is always
        // initialized.
        unsafe { std::slice::from_raw_parts_mut(start, self.capacity - self.len) }
    }

    /// Appends the first `len` bytes of the [spare](ReceiveBuffer::spare) capacity.
    ///
    /// # Panics
    ///
    /// Panics if `len` exceeds the spare capacity.
    pub fn commit(&mut self, len: usize) {
        assert!(len <= self.capacity - self.len);
        self.len += len;
    }
}

impl Drop for ReceiveBuffer {
    fn drop(&mut self) {
        self.filling_bytes.update(|bytes| bytes - self.capacity);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: usize = 3 << 20;

    fn filled(pool: &mut ReceivePool, byte: u8) -> Bytes {
        let mut buffer = pool.allocate(LEN, 3);
        buffer.spare().fill(byte);
        buffer.commit(LEN);
        buffer.share()
    }

    #[test]
    fn memory_is_reused_after_the_last_reference() {
        let mut pool = ReceivePool::default();
        let (first, second) = (filled(&mut pool, 1), filled(&mut pool, 2));
        let address = first.as_ptr();
        assert!((address.addr() + 3).is_multiple_of(VALUE_ALIGNMENT));
        std::thread::spawn(move || assert!(first == vec![1; LEN])).join().unwrap();
        assert_eq!(filled(&mut pool, 3).as_ptr(), address);
        drop(pool);
        assert!(second == vec![2; LEN]);
    }

    #[test]
    fn free_memory_is_released_once_requests_stop() {
        let mut pool = ReceivePool::default();
        drop(filled(&mut pool, 1));
        assert!(!pool.reclaim());
        (0..200).for_each(|_| pool.decay());
        while pool.reclaim() {}
        assert!(pool.arena.resident_bytes() < LEN / 4);
    }

    #[test]
    fn teardown_releases_all_but_shared_extents() {
        let mut pool = ReceivePool::default();
        let [_, kept, _] = [1, 2, 3].map(|byte| filled(&mut pool, byte));
        pool.arena.collect_returned();
        // SAFETY: only a shared extent is used afterwards.
        let steps = std::iter::from_fn(|| unsafe { pool.arena.teardown_step(usize::MAX) });
        assert_eq!(steps.sum::<usize>(), 2 * (LEN + UNIT_BYTES));
        assert!(kept == vec![2; LEN] && pool.arena.resident_bytes() == 0);
    }
}
