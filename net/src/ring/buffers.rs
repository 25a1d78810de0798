//! The provided buffers of a data ring. The kernel picks a buffer when bytes arrive, so an idle
//! connection holds none.
//!
//! ```text
//! entries:  `count` of 16 bytes, shared with the kernel (address u64, length u32, id u16, unused)
//!           the ring's tail occupies the last two bytes of entry 0
//! buffers:  `count` of `buffer_bytes` bytes, buffer i at base + i * buffer_bytes
//! ```
//!
//! # Invariants
//!
//! - A buffer is owned either by the kernel or by one [`FilledBuffer`], never by both. That
//!   handle carries the ID of its ring, and no other ring reads or recycles it.
//! - The buffers and entries outlive the io_uring with which they are registered, because
//!   [`DataRing`] drops its io_uring first.
//!
//! [`DataRing`]: super::DataRing

use std::io;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};

use io_uring::Submitter;
use io_uring::types::BufRingEntry;
use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous, munmap};

/// The only buffer group of a data ring.
pub(super) const BUFFER_GROUP: u16 = 0;

/// The next ring ID, unique in the process.
static NEXT_RING_ID: AtomicU64 = AtomicU64::new(0);

/// A mapping of zeroed pages.
struct Mapping {
    base: NonNull<u8>,
    bytes: usize,
}

impl Mapping {
    fn new(bytes: usize) -> io::Result<Self> {
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: an anonymous private mapping at an address chosen by the kernel does not overlap
        // any existing memory.
        let base =
            unsafe { mmap_anonymous(std::ptr::null_mut(), bytes, access, MapFlags::PRIVATE)? };
        let base = NonNull::new(base.cast()).expect("a mapping is never at address zero");
        Ok(Self { base, bytes })
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `base` and `bytes` are those of our own mapping, and nothing borrows it any more.
        let unmapped = unsafe { munmap(self.base.as_ptr().cast(), self.bytes) };
        assert!(unmapped.is_ok(), "munmap of an owned mapping does not fail");
    }
}

/// Ownership of a buffer that the kernel filled, until it is recycled.
#[derive(Debug)]
pub(super) struct FilledBuffer {
    ring_id: u64,
    id: u16,
    len: u32,
}

/// The ring of provided buffers.
pub(super) struct Buffers {
    entries: Mapping,
    memory: Mapping,
    /// A power of two, so that `head` and `tail` can wrap freely and are masked on use.
    count: u16,
    buffer_bytes: u32,
    /// The next entry to use, if the kernel does not manage the ring.
    head: u16,
    tail: u16,
    ring_id: u64,
    filled_count: u16,
}

impl Buffers {
    /// Maps `count` buffers of `buffer_bytes` bytes, registers them and provides them to the
    /// kernel. `count` must be a power of two, at most 32,768. Without an io_uring, the buffers are
    /// filled through [`Buffers::next_free`].
    pub(super) fn register(
        submitter: Option<Submitter<'_>>,
        count: u16,
        buffer_bytes: u32,
    ) -> io::Result<Self> {
        assert!(count.is_power_of_two());
        let entries = Mapping::new(usize::from(count) * size_of::<BufRingEntry>())?;
        let memory = Mapping::new(usize::from(count) * buffer_bytes as usize)?;
        let address = entries.base.as_ptr().addr() as u64;
        if let Some(submitter) = submitter {
            // SAFETY: the entries are page-aligned, `count` of them are mapped, and they stay
            // mapped until the ring is gone (see the invariants).
            unsafe { submitter.register_buf_ring_with_flags(address, count, BUFFER_GROUP, 0)? };
        }
        let mut buffers = Self {
            entries,
            memory,
            count,
            buffer_bytes,
            head: 0,
            tail: 0,
            ring_id: NEXT_RING_ID.fetch_add(1, Ordering::Relaxed),
            filled_count: 0,
        };
        for id in 0..count {
            buffers.stage(id);
        }
        buffers.publish();
        Ok(buffers)
    }

    /// Returns the next free buffer. Only for buffers that are not registered with an io_uring.
    pub(super) fn next_free(&mut self) -> Option<&mut [u8]> {
        let len = self.buffer_bytes as usize;
        let offset = (self.head != self.tail).then(|| usize::from(self.id_at_head()) * len)?;
        // SAFETY: staged ids are below `count`, so the buffer lies within the mapping. A staged
        // buffer is not lent to any reader.
        Some(unsafe { std::slice::from_raw_parts_mut(self.memory.base.as_ptr().add(offset), len) })
    }

    /// Consumes the buffer that `next_free` returned, after it has been filled, and returns its id.
    pub(super) fn consume_next(&mut self) -> u16 {
        assert_ne!(self.head, self.tail);
        let id = self.id_at_head();
        self.head = self.head.wrapping_add(1);
        id
    }

    fn id_at_head(&self) -> u16 {
        let index = usize::from(self.head & (self.count - 1));
        // SAFETY: `index` is below `count`, so the entry lies within the mapping.
        unsafe { &*self.entries.base.as_ptr().cast::<BufRingEntry>().add(index) }.bid()
    }

    /// Takes ownership of buffer `id`, which the kernel has filled with `len` bytes.
    pub(super) fn take(&mut self, id: u16, len: u32) -> FilledBuffer {
        assert!(id < self.count);
        assert!(len <= self.buffer_bytes);
        assert!(self.filled_count < self.count, "a buffer is lent once");
        self.filled_count += 1;
        FilledBuffer { ring_id: self.ring_id, id, len }
    }

    /// Returns the number of buffers that the kernel owns, according to the completions handled so
    /// far.
    pub(super) const fn free_count(&self) -> usize {
        (self.count - self.filled_count) as usize
    }

    pub(super) fn bytes(&self, buffer: &FilledBuffer) -> &[u8] {
        assert_eq!(buffer.ring_id, self.ring_id, "a buffer is read from the ring that lent it");
        // SAFETY: the kernel does not write to a buffer between its completion and `recycle`, which
        // consumes the handle.
        unsafe { self.filled(buffer.id, buffer.len) }
    }

    /// Returns the first `len` bytes of buffer `id`.
    ///
    /// # Safety
    ///
    /// A completion must have reported the buffer, and it must not have been recycled since.
    pub(super) unsafe fn filled(&self, id: u16, len: u32) -> &[u8] {
        assert!(id < self.count && len <= self.buffer_bytes);
        let offset = usize::from(id) * self.buffer_bytes as usize;
        // SAFETY: the range lies within the mapping, and recycling the buffer requires `&mut self`.
        unsafe { std::slice::from_raw_parts(self.memory.base.as_ptr().add(offset), len as usize) }
    }

    /// Returns a buffer to the kernel.
    #[expect(clippy::needless_pass_by_value, reason = "the buffer must not be read after this")]
    pub(super) fn recycle(&mut self, buffer: FilledBuffer) {
        assert_eq!(buffer.ring_id, self.ring_id, "a buffer goes back to the ring that lent it");
        self.filled_count -= 1;
        self.stage(buffer.id);
        self.publish();
    }

    /// Writes the entry at the tail.
    fn stage(&mut self, id: u16) {
        let index = usize::from(self.tail & (self.count - 1));
        let offset = usize::from(id) * self.buffer_bytes as usize;
        let address = self.memory.base.as_ptr().addr() + offset;
        // SAFETY: `index` is below `count`, so the entry lies within the mapping. The kernel reads
        // entries below the published tail only; this one is at the tail, and there are as many
        // entries as buffers, so it does not hold a buffer that is still lent.
        let entry = unsafe { &mut *self.entries.base.as_ptr().cast::<BufRingEntry>().add(index) };
        entry.set_addr(address as u64);
        entry.set_len(self.buffer_bytes);
        entry.set_bid(id);
        self.tail = self.tail.wrapping_add(1);
    }

    /// Makes the staged entries visible to the kernel.
    fn publish(&mut self) {
        // SAFETY: entry 0 is mapped; the tail overlays its reserved field, which is 2-aligned and
        // which nothing else writes.
        let tail = unsafe {
            let tail = BufRingEntry::tail(self.entries.base.as_ptr().cast::<BufRingEntry>());
            AtomicU16::from_ptr(tail.cast_mut())
        };
        tail.store(self.tail, Ordering::Release);
    }
}
