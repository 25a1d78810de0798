//! An array of atomic words whose pages use no memory until they are written.
//!
//! It is mapped directly, because the C library's `calloc` writes the zeros when it reuses memory.

use std::alloc::{Layout, handle_alloc_error};
use std::ops::Deref;
use std::ptr::{null_mut, with_exposed_provenance_mut};
use std::sync::atomic::AtomicU64;

use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};

/// An array of atomic words that is page-aligned, and therefore cache-line-aligned.
pub(super) struct Words {
    address: usize,
    count: usize,
}

/// Maps `count` zeroed words. Aborts the process if the kernel refuses the mapping.
pub(super) fn zeros(count: usize) -> Words {
    let layout = Layout::array::<AtomicU64>(count).expect("an index fits the address space");
    let access = ProtFlags::READ | ProtFlags::WRITE;
    let flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
    // SAFETY: a new mapping at an address chosen by the kernel does not affect existing memory.
    let mapped = unsafe { mmap_anonymous(null_mut(), layout.size(), access, flags) };
    let mapped = mapped.unwrap_or_else(|_| handle_alloc_error(layout));
    // Reads are random, so with small pages most of them would miss the TLB. The kernel may ignore
    // the advice.
    //
    // SAFETY: the advice does not change the contents, and applies only to the new mapping.
    let _ = unsafe { madvise(mapped, layout.size(), Advice::LinuxHugepage) };
    Words { address: mapped.expose_provenance(), count }
}

impl Deref for Words {
    type Target = [AtomicU64];

    #[inline]
    fn deref(&self) -> &[AtomicU64] {
        // SAFETY: the mapping holds `count` aligned, zero-initialized words, and lives as long as
        // `self`.
        unsafe { std::slice::from_raw_parts(with_exposed_provenance_mut(self.address), self.count) }
    }
}

impl Drop for Words {
    fn drop(&mut self) {
        let bytes = self.count * size_of::<AtomicU64>();
        // SAFETY: this is exactly the mapping that `self` owns, and it is no longer borrowed.
        let _ = unsafe { munmap(with_exposed_provenance_mut(self.address), bytes) };
    }
}
