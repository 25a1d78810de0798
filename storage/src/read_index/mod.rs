//! The read index: copies of a shard's records, which any thread reads without a lock and without a write.
//!
//! It is a lossy hash index over a circular log with one writer, as in MICA (Lim et al., NSDI 2014). It is a cache: a
//! reader that finds nothing asks the shard's core. That core publishes a record when all may see it, and withdraws it
//! before anybody can see a newer one.

mod ring;
#[expect(unsafe_code, reason = "memory is mapped")]
mod words;

#[cfg(test)]
mod loom;
#[cfg(test)]
mod tests;

pub use self::ring::{Hit, IndexReader, ReadIndex};

/// Smallest size of an index, in bytes.
const BYTES_MIN: usize = 4 << 10;
/// Bytes for each bucket: it takes 64 of them, and names eight records.
const BYTES_PER_BUCKET: usize = 1 << 10;
/// Number of samples that wait for the core.
const SAMPLE_COUNT: usize = 256;

/// The atomic types of the ring, which are those of `loom` in its checks.
mod sync {
    pub(super) use std::sync::Arc;
    pub(super) use std::sync::atomic::{AtomicU64, Ordering, fence};

    pub(super) use super::words::{Words, zeros};
}

/// An empty index that takes up to `bytes` bytes. A record takes 24 besides its key and value.
#[must_use]
pub fn read_index(bytes: usize) -> ReadIndex {
    let bytes = bytes.max(BYTES_MIN);
    let bucket_count = bytes / BYTES_PER_BUCKET;
    let word_count = bytes / size_of::<u64>() - bucket_count * ring::WAYS;
    ReadIndex::new(ring::Shape { word_count, bucket_count, sample_count: SAMPLE_COUNT }, 0)
}
