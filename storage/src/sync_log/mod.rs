//! The sync log: a ring buffer of a shard's latest mutations, from which lagging replicas catch up.
//!
//! The shard's core appends each mutation that it applies, and any number of readers on other
//! threads consume them at their own pace. Appending does not allocate, and no thread waits for
//! another: the newest entry overwrites the oldest, and a reader that has been overtaken receives
//! an overrun. The mutations that it missed must then be recovered by anti-entropy.
//!
//! An entry is an archived mutation. It is read into a buffer that
//! [`gridkv_cluster::model::mutation::access`] can use in place. The log treats entries as opaque bytes
//! and numbers them from 1.

mod ring;

#[cfg(test)]
mod loom;
#[cfg(test)]
mod tests;

use gridkv_cluster::quorum::LogSlice;
use rkyv::util::AlignedVec;

pub use self::ring::{Read, Sequence, SyncLog, SyncReader};

/// Minimum size of a log, in bytes.
const BYTES_MIN: usize = 64 << 10;
const WORD_BYTES: usize = size_of::<u64>();
/// The index has one slot per this many words, because few archives are shorter.
const WORDS_PER_SLOT: usize = 8;

/// The atomic types of the ring. The model checks substitute those of `loom`.
mod sync {
    pub(super) use std::sync::Arc;
    pub(super) use std::sync::atomic::{AtomicU64, Ordering, fence};
}

/// Creates an empty log of `bytes` bytes, rounded up to a power of two and to at least 64 KiB. Its
/// index uses an additional eighth of that size.
#[must_use]
pub fn sync_log(bytes: usize) -> (SyncLog, SyncReader) {
    let word_count = bytes.max(BYTES_MIN).next_power_of_two() / WORD_BYTES;
    let log = SyncLog::new(word_count, word_count / WORDS_PER_SLOT);
    let reader = log.reader();
    (log, reader)
}

impl SyncReader {
    /// Returns the entries starting at number `from`, up to the batch size that a coordinator sends
    /// to a peer. Overwritten entries are counted as lost.
    #[must_use]
    pub fn slice(&self, from: u64) -> LogSlice {
        let mut slice = LogSlice { next: from, ..LogSlice::default() };
        let (mut entry, mut bytes) = (AlignedVec::new(), 0);
        while slice.entries.len() < LogSlice::COUNT_MAX && bytes < LogSlice::BYTES_MAX {
            match self.read(Sequence(slice.next), &mut entry) {
                Read::Entry { next, .. } => {
                    bytes += entry.len();
                    slice.entries.push(std::mem::take(&mut entry));
                    slice.next = next.0;
                }
                Read::End => {
                    slice.is_last = true;
                    break;
                }
                Read::Overrun { oldest } => {
                    slice.lost_count += oldest.0 - slice.next;
                    slice.next = oldest.0;
                }
            }
        }
        slice
    }
}
