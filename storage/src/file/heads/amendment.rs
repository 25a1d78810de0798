//! Amendments: short records that replace the end of a large head.
//!
//! An election changes only the terms of a head, which are stored at its end. It must succeed on a full
//! disk, which may have no space for another copy of the batch.
//!
//! ```text
//!   | hash of the logged head (16 bytes) | its new last bytes |
//! ```
//!
//! An amendment is dead once the slot has another head. A recovery may still find it, but it
//! cannot apply again, because the terms of a slot never decrease.

use xxhash_rust::xxh3::{xxh3_128, xxh3_128_with_seed};

/// A smaller head is always logged as a whole.
pub(super) const HEAD_BYTES_MIN: usize = 16 << 10;
/// Covers the fields of a head that have a fixed size.
const TAIL_BYTES: usize = 256;

/// The hashes of a head that is logged as a whole.
#[derive(Debug)]
pub(super) struct Base {
    without_tail: u128,
    whole: u128,
}

impl Base {
    /// Returns `None` for a small head. Takes linear time in the size of a large one.
    #[inline]
    pub(super) fn of(head: &[u8]) -> Option<Self> {
        (head.len() >= HEAD_BYTES_MIN).then(|| {
            let (start, tail) = head.split_at(head.len() - TAIL_BYTES);
            let without_tail = xxh3_128(start);
            Self { without_tail, whole: xxh3_128_with_seed(tail, without_tail as u64) }
        })
    }

    /// Returns the amendment that turns this head into `new`, if there is one.
    pub(super) fn amendment_for(&self, new: &[u8]) -> Option<Vec<u8>> {
        let (start, tail) = new.split_last_chunk::<TAIL_BYTES>()?;
        (xxh3_128(start) == self.without_tail)
            .then(|| [&self.whole.to_le_bytes()[..], tail].concat())
    }

    /// Applies an amendment to the bytes of this head, unless it belongs to another one.
    pub(super) fn apply(&self, amendment: &[u8], head: &mut [u8]) {
        if let Some(new) = amendment.strip_prefix(&self.whole.to_le_bytes())
            && let (Ok(new), Some(tail)) = (new.try_into(), head.last_chunk_mut::<TAIL_BYTES>())
        {
            *tail = new;
        }
    }
}
