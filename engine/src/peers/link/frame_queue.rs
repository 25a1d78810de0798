//! Entries queued for a peer, stored as the frames in which they will be sent. Each entry is
//! written directly into the send buffer, after space reserved for the frame header.
//!
//! A frame body is limited to [`BODY_BYTES_MAX`], but the queued data can be larger: one value may
//! be 512 MiB, with other entries queued alongside. Entries therefore share a body up to
//! [`BATCH_BYTES_MAX`], a larger entry gets its own, and an entry that fits in no frame is
//! rejected before it is copied.

use gridkv_cluster::wire::frame::{self, BODY_BYTES_MAX};

/// Maximum size of a body shared by several entries, in bytes.
const BATCH_BYTES_MAX: usize = 64 << 20;

/// Maximum capacity reserved up front for a new frame, in bytes.
const RESERVE_BYTES_MAX: usize = 1 << 20;

/// Maximum overhead of an entry in a body: lengths, headers and padding.
const OVERHEAD_BYTES_MAX: usize = 512;

/// Queued replication messages.
#[derive(Default)]
pub(super) struct FrameQueue {
    /// The completed frames, oldest first.
    full: Vec<Vec<u8>>,
    /// The frame being filled. Empty if it has no entries.
    current: Vec<u8>,
    /// The total length of `full`.
    full_bytes: usize,
    /// Typical size of recent frames, used to preallocate the next one.
    typical_bytes: usize,
}

impl FrameQueue {
    pub(crate) fn queued_bytes(&self) -> usize {
        self.full_bytes + self.current.len()
    }

    /// Returns the frame to which an entry of `len` bytes can be appended, or `None` if the entry
    /// is too large for any frame.
    pub(super) fn frame_for(&mut self, len: usize) -> Option<&mut Vec<u8>> {
        if len > BODY_BYTES_MAX - OVERHEAD_BYTES_MAX {
            return None;
        }
        let fits = self.current.len() + len + OVERHEAD_BYTES_MAX <= BATCH_BYTES_MAX;
        if !fits && !self.current.is_empty() {
            self.full_bytes += self.current.len();
            self.full.push(std::mem::take(&mut self.current));
        }
        if self.current.is_empty() {
            let typical = self.typical_bytes.min(RESERVE_BYTES_MAX);
            self.current.reserve(typical.max(len + OVERHEAD_BYTES_MAX));
            frame::begin(&mut self.current);
        }
        Some(&mut self.current)
    }

    /// Removes all frames, oldest first. Their headers are not filled in yet.
    pub(crate) fn take(&mut self) -> impl Iterator<Item = Vec<u8>> + use<> {
        self.full_bytes = 0;
        let full = std::mem::take(&mut self.full);
        let current = std::mem::take(&mut self.current);
        if !current.is_empty() {
            // The estimate grows immediately and decays slowly, because an undersized buffer has to
            // be reallocated.
            self.typical_bytes = current.len().max(self.typical_bytes - self.typical_bytes / 16);
        }
        full.into_iter().chain((!current.is_empty()).then_some(current))
    }
}

#[cfg(test)]
mod tests {
    use gridkv_cluster::wire::frame::HEADER_BYTES;

    use super::*;

    /// Bytes before the first entry.
    const PREFIX_BYTES: usize = HEADER_BYTES;

    fn push(queue: &mut FrameQueue, byte: u8, len: usize) {
        queue.frame_for(len).unwrap().extend_from_slice(&vec![byte; len]);
    }

    fn take_bodies(queue: &mut FrameQueue) -> Vec<(u8, usize)> {
        let bodies =
            queue.take().map(|frame| (frame[PREFIX_BYTES], frame.len() - PREFIX_BYTES)).collect();
        assert_eq!(queue.queued_bytes(), 0);
        bodies
    }

    /// 64 MiB may already be queued when the largest value arrives, and together they fit in no
    /// frame.
    #[test]
    fn batch_splits_into_enough_frames() {
        let mut queue = FrameQueue::default();
        let (third, oversized) = (BATCH_BYTES_MAX / 3, BATCH_BYTES_MAX + 1);
        for (byte, len) in [(1, third), (1, third), (2, third), (3, oversized), (4, 10), (4, 10)] {
            push(&mut queue, byte, len);
        }
        assert_eq!(queue.queued_bytes(), third * 3 + oversized + 20 + 4 * PREFIX_BYTES);
        assert_eq!(take_bodies(&mut queue), [(1, third * 2), (2, third), (3, oversized), (4, 20)]);
        push(&mut queue, 5, 1);
        assert_eq!(take_bodies(&mut queue), [(5, 1)]);
    }

    #[test]
    fn oversized_message_is_refused_before_copying() {
        let mut queue = FrameQueue::default();
        push(&mut queue, 1, 10);
        assert!(queue.frame_for(BODY_BYTES_MAX).is_none());
        assert!(queue.frame_for(usize::MAX).is_none());
        assert_eq!(take_bodies(&mut queue), [(1, 10)]);
        // The largest value with the longest key fits.
        let value_and_key = (512 << 20) + gridkv_core::KEY_BYTES_MAX;
        assert!(queue.frame_for(value_and_key + OVERHEAD_BYTES_MAX).is_some());
    }
}
