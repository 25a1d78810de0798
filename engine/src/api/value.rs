//! Values in aligned buffers that each thread reuses.

use std::cell::Cell;
use std::ops::Deref;

use gridkv_storage::read_index::Hit;
use rkyv::util::AlignedVec;

/// Buffers larger than this are freed instead of reused.
const SPARE_BYTES_MAX: usize = 256 << 10;

const WORD_BYTES: usize = size_of::<u64>();

thread_local! {
    static SPARE: Cell<Option<AlignedVec>> = const { Cell::new(None) };
}

/// A value aligned to 16 bytes; see [`Handle::get_ref`](crate::Handle::get_ref). The guard owns a
/// copy of the value, so holding it does not block writers.
pub struct ValueGuard {
    buffer: AlignedVec,
    len: usize,
}

impl ValueGuard {
    #[inline]
    fn with_len(len: usize) -> Self {
        let mut buffer = SPARE.try_with(Cell::take).ok().flatten().unwrap_or_default();
        // The read index copies whole words, and an unallocated buffer is not aligned.
        let bytes = len.max(1).next_multiple_of(WORD_BYTES);
        if buffer.len() < bytes {
            buffer.resize(bytes, 0);
        }
        Self { buffer, len }
    }

    /// Copies the value of a hit, like [`Hit::value`]. Returns `None` if a concurrent write
    /// invalidated the copy, and `Some(None)` if the key does not exist.
    #[inline]
    pub(crate) fn from_hit(hit: &Hit<'_>) -> Option<Option<Self>> {
        let Some(len) = hit.value_len() else { return Some(None) };
        let mut guard = Self::with_len(len);
        let words = &mut guard.buffer.as_chunks_mut().0[..len.div_ceil(WORD_BYTES)];
        hit.copy_value(words).then_some(Some(guard))
    }
}

impl From<&[u8]> for ValueGuard {
    fn from(value: &[u8]) -> Self {
        let mut guard = Self::with_len(value.len());
        guard.buffer[..value.len()].copy_from_slice(value);
        guard
    }
}

impl Deref for ValueGuard {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.buffer[..self.len]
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
