//! The sync log: the latest mutations of a shard, from which other replicas are brought up to date.
//!
//! The shard's core appends each mutation that it has applied; any number of readers on other
//! threads read them at their own pace. An entry needs no allocation, and no thread waits for
//! another: the newest entry overwrites the oldest, and a reader that was overtaken is told so. It
//! has to find the missed mutations by a comparison.
//!
//! An entry is the archive of a mutation, and is read into a buffer in which
//! [`gridkv_cluster::mutation::access`] works in place. The log takes the bytes as they are, and
//! numbers them from 1.

mod ring;

#[cfg(test)]
mod loom;
#[cfg(test)]
mod tests;

use gridkv_cluster::replication::LogSlice;
use rkyv::util::AlignedVec;

pub use self::ring::{Read, Sequence, SyncLog, SyncReader};

/// Smallest size of a log, in bytes.
const BYTES_MIN: usize = 64 << 10;
const WORD_BYTES: usize = size_of::<u64>();
/// One slot of the index per this many words: few archives are shorter.
const WORDS_PER_SLOT: usize = 8;

/// The atomic types of the ring, which are those of `loom` in its checks.
mod sync {
    pub(super) use std::sync::Arc;
    pub(super) use std::sync::atomic::{AtomicU64, Ordering, fence};
}

/// An empty log of `bytes` bytes, rounded up to a power of two and to at least 64 KiB. Its index
/// takes another eighth of that.
#[must_use]
pub fn sync_log(bytes: usize) -> (SyncLog, SyncReader) {
    let word_count = bytes.max(BYTES_MIN).next_power_of_two() / WORD_BYTES;
    let log = SyncLog::new(word_count, word_count / WORDS_PER_SLOT);
    let reader = log.reader();
    (log, reader)
}

impl SyncReader {
    /// The entries from number `from` on, as many as a coordinator sends a peer at a time.
    /// Overwritten entries are counted.
    #[must_use]
    pub fn slice(&self, from: u64) -> LogSlice {
        let mut slice = LogSlice { next: from, ..LogSlice::default() };
        let mut entry = AlignedVec::new();
        while slice.entries.len() < LogSlice::COUNT_MAX {
            match self.read(Sequence(slice.next), &mut entry) {
                Read::Entry { next, .. } => {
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
