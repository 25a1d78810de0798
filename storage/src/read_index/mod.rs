//! The read index: copies of a shard's records that any thread can read without locking or writing
//! to shared memory.
//!
//! It is a lossy hash index over a single-writer circular log, as in MICA (Lim et al., NSDI 2014).
//! It acts as a cache: on a miss, the reader sends the request to the shard's core. The core
//! publishes a record only once it may be visible to everyone, and withdraws it before a newer one
//! can become visible.

mod ring;
#[expect(unsafe_code, reason = "maps memory directly")]
mod words;

#[cfg(test)]
mod loom;
#[cfg(test)]
mod tests;

pub use self::ring::{Hit, IndexReader, ReadIndex};

/// Minimum size of an index, in bytes.
const BYTES_MIN: usize = 4 << 10;
/// One bucket is allocated per this many bytes of index. A bucket takes 64 bytes and refers to
/// eight records.
const BYTES_PER_BUCKET: usize = 1 << 10;
/// Capacity of the buffer of samples that wait for the core.
const SAMPLE_COUNT: usize = 256;

/// The atomic types of the ring. The model checks substitute those of `loom`.
mod sync {
    pub(super) use std::sync::Arc;
    pub(super) use std::sync::atomic::{AtomicU64, Ordering, fence};

    pub(super) use super::words::{Words, zeros};
}

/// Creates an empty index that uses up to `bytes` bytes. Each record takes 24 bytes in addition to
/// its key and value.
#[must_use]
pub fn read_index(bytes: usize) -> ReadIndex {
    let bytes = bytes.max(BYTES_MIN);
    let bucket_count = bytes / BYTES_PER_BUCKET;
    let word_count = bytes / size_of::<u64>() - bucket_count * ring::WAYS;
    ReadIndex::new(ring::Geometry { word_count, bucket_count, sample_count: SAMPLE_COUNT }, 0)
}
