//! Atomic words whose pages take no memory until they are written.
//!
//! They are mapped here because the C library's `calloc` writes the zeros when it uses memory again.

use std::alloc::{Layout, handle_alloc_error};
use std::ops::Deref;
use std::ptr::{null_mut, with_exposed_provenance_mut};
use std::sync::atomic::AtomicU64;

use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};

/// They begin at a page, and so at a cache line.
pub(super) struct Words {
    address: usize,
    count: usize,
}

pub(super) fn zeros(count: usize) -> Words {
    let layout = Layout::array::<AtomicU64>(count).expect("an index fits the address space");
    let (access, flags) =
        (ProtFlags::READ | ProtFlags::WRITE, MapFlags::PRIVATE | MapFlags::NORESERVE);
    // SAFETY: a mapping at an address of the kernel's choice touches nothing that exists.
    let mapped = unsafe { mmap_anonymous(null_mut(), layout.size(), access, flags) };
    let mapped = mapped.unwrap_or_else(|_| handle_alloc_error(layout));
    // Reads go anywhere in it, so with small pages most of them would miss the TLB. A kernel may refuse the advice.
    // SAFETY: the advice changes no content, and is about the new mapping only.
    let _ = unsafe { madvise(mapped, layout.size(), Advice::LinuxHugepage) };
    Words { address: mapped.expose_provenance(), count }
}

impl Deref for Words {
    type Target = [AtomicU64];

    #[inline]
    fn deref(&self) -> &[AtomicU64] {
        // SAFETY: the mapping has `count` aligned words, which began as zeros, and lives as long as `self`.
        unsafe { std::slice::from_raw_parts(with_exposed_provenance_mut(self.address), self.count) }
    }
}

impl Drop for Words {
    fn drop(&mut self) {
        // SAFETY: it is the whole of this value's mapping, and nothing borrows it any more.
        let _ = unsafe {
            munmap(with_exposed_provenance_mut(self.address), self.count * size_of::<AtomicU64>())
        };
    }
}
