//! Values in aligned buffers that each thread reuses.

use std::cell::Cell;
use std::ops::Deref;

use rkyv::util::AlignedVec;

/// Buffers larger than this are freed instead of reused.
const SPARE_BYTES_MAX: usize = 256 << 10;

thread_local! {
    static SPARE: Cell<Option<AlignedVec>> = const { Cell::new(None) };
}

/// A value aligned to 16 bytes; see [`Handle::get_ref`](crate::Handle::get_ref). The guard owns a
/// copy of the value, so holding it does not block writers.
pub struct ValueGuard {
    buffer: AlignedVec,
}

impl From<&[u8]> for ValueGuard {
    #[inline]
    fn from(value: &[u8]) -> Self {
        // An unallocated buffer would not be aligned.
        let spare = SPARE.try_with(Cell::take).ok().flatten();
        let mut buffer = spare.unwrap_or_else(|| AlignedVec::with_capacity(value.len().max(1)));
        buffer.clear();
        buffer.extend_from_slice(value);
        Self { buffer }
    }
}

impl Deref for ValueGuard {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.buffer
    }
}

impl AsRef<[u8]> for ValueGuard {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl std::fmt::Debug for ValueGuard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.as_ref().fmt(f)
    }
}

impl Drop for ValueGuard {
    #[inline]
    fn drop(&mut self) {
        if self.buffer.capacity() <= SPARE_BYTES_MAX {
            // This fails while the thread is exiting.
            let _ = SPARE.try_with(|spare| spare.set(Some(std::mem::take(&mut self.buffer))));
        }
    }
}
