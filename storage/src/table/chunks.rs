//! A list that grows without moving its elements.
//!
//! A vector copies all of its elements whenever it doubles. Here the elements live in chunks of
//! `LEN`, and only the list of chunks doubles, at three words per chunk.

use super::heap::allocation_bytes;

/// The elements of a consumed list.
pub(crate) type Elements<T> = std::iter::Flatten<std::vec::IntoIter<Vec<T>>>;

/// An append-only vector, allocated in chunks of `LEN` elements.
pub(crate) struct ChunkedVec<T, const LEN: usize> {
    chunks: Vec<Vec<T>>,
    len: usize,
}

impl<T, const LEN: usize> ChunkedVec<T, LEN> {
    /// Creates an empty list without allocating.
    pub(crate) const fn new() -> Self {
        Self { chunks: Vec::new(), len: 0 }
    }

    pub(crate) const fn len(&self) -> u32 {
        self.len as u32
    }

    /// Appends an element and returns its index.
    pub(crate) fn push(&mut self, element: T) -> u32 {
        if self.len.is_multiple_of(LEN) {
            self.chunks.push(Vec::with_capacity(LEN));
        }
        let index = u32::try_from(self.len).expect("an index fits in a u32");
        self.chunks.last_mut().expect("a chunk was added").push(element);
        self.len += 1;
        index
    }

    #[inline]
    pub(crate) fn get(&self, index: u32) -> &T {
        let index = index as usize;
        &self.chunks[index / LEN][index % LEN]
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, index: u32) -> &mut T {
        let index = index as usize;
        &mut self.chunks[index / LEN][index % LEN]
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.chunks.iter().flatten()
    }

    /// Consumes the list, in order. Each chunk is freed after its last element.
    pub(crate) fn into_elements(self) -> Elements<T> {
        self.chunks.into_iter().flatten()
    }

    /// Returns the memory used by the list in bytes, excluding memory owned by the elements.
    pub(crate) const fn bytes(&self) -> u64 {
        vec_bytes::<Vec<T>>(self.chunks.capacity()) + self.chunks.len() as u64 * vec_bytes::<T>(LEN)
    }

    /// Returns the maximum number of bytes that `count` more elements can add.
    pub(crate) const fn growth_bytes_max(&self, count: usize) -> u64 {
        let chunk_count = (self.len + count).div_ceil(LEN) - self.chunks.len();
        if chunk_count == 0 {
            return 0;
        }
        // The list of chunks at most doubles, and `Vec` starts at a capacity of 4.
        let list = vec_bytes::<Vec<T>>((self.chunks.capacity() + 4) * 2);
        list + chunk_count as u64 * vec_bytes::<T>(LEN)
    }
}

/// Returns the memory used by a vector's buffer in bytes, including any padding that the allocator
/// needs for alignment.
pub(super) const fn vec_bytes<T>(capacity: usize) -> u64 {
    if capacity == 0 {
        return 0;
    }
    allocation_bytes(capacity * size_of::<T>() + align_of::<T>() - 1) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_keep_their_numbers_during_bounded_growth() {
        let mut chunks: ChunkedVec<u64, 8> = ChunkedVec::new();
        assert_eq!((chunks.len(), chunks.bytes()), (0, 0));
        for count in 0..1_000_u32 {
            let bound = chunks.bytes() + chunks.growth_bytes_max(1);
            assert_eq!(chunks.push(u64::from(count)), count);
            assert!(chunks.bytes() <= bound);
        }
        *chunks.get_mut(500) += 1;
        assert_eq!(*chunks.get(500), 501);
        assert_eq!(chunks.iter().sum::<u64>(), 999 * 500 + 1);
        assert_eq!(chunks.into_elements().sum::<u64>(), 999 * 500 + 1);
    }
}
