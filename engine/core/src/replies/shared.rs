//! Encoded messages that several connections queue without copying them.

use std::rc::Rc;

use super::marks::HoldMarks;
use super::{QueuedReply, ReplyQueue};
use crate::account::{Account, ChargeGuard};

/// Approximate private memory of one reference to a [`SharedFrame`] in a connection's queue, in
/// bytes.
pub const REFERENCE_BYTES: usize = 256;

/// Immutable RESP bytes. They are charged to their core once, until the last reference is dropped.
#[derive(Clone, Debug)]
pub struct SharedFrame(Rc<Frame>);

#[derive(Debug)]
struct Frame {
    bytes: Vec<u8>,
    /// [`FrameAllocator::position`] when the frame was created.
    position: u64,
    _charge: ChargeGuard,
}

impl SharedFrame {
    /// Returns the encoded bytes.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &self.0.bytes
    }

    pub(super) fn position(&self) -> u64 {
        self.0.position
    }
}

/// Creates the shared frames of one core, and accounts for them.
#[derive(Debug, Default)]
pub(crate) struct FrameAllocator {
    live: Account,
    /// The bytes of all frames ever created. It serves as a clock for their age.
    position: u64,
}

impl FrameAllocator {
    pub(crate) fn create(&mut self, bytes: Vec<u8>) -> SharedFrame {
        let position = self.position;
        let charge = self.live.charge(bytes.len());
        self.position += bytes.len() as u64;
        SharedFrame(Rc::new(Frame { bytes, position, _charge: charge }))
    }

    /// Returns the bytes of the frames that are still referenced.
    pub(crate) fn live_bytes(&self) -> usize {
        self.live.bytes()
    }

    /// Returns the cost of a backlog: its size times its age. Size alone would penalize a fast
    /// reader of one long message, and age alone a slow reader of a short one.
    pub(crate) fn cost(&self, backlog: SharedBacklog) -> u128 {
        backlog.bytes as u128 * u128::from(self.position - backlog.oldest)
    }
}

/// The shared frames that one connection has not sent yet.
#[derive(Clone, Copy, Debug)]
pub struct SharedBacklog {
    pub(super) bytes: usize,
    /// The position of the oldest frame.
    pub(super) oldest: u64,
}

/// Push messages that must wait for the end of a reply which is written in parts.
#[derive(Debug, Default)]
pub struct DeferredPushes {
    bytes: Vec<u8>,
    /// Each frame, with the offset in `bytes` at which it belongs.
    frames: Vec<(usize, SharedFrame)>,
    shared_bytes: usize,
}

impl DeferredPushes {
    /// Returns the buffer to which messages are appended.
    pub const fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    /// Appends a reference to a frame.
    pub fn share(&mut self, frame: &SharedFrame) {
        self.shared_bytes += frame.bytes().len();
        self.frames.push((self.bytes.len(), frame.clone()));
    }

    /// Returns the number of bytes to send, including those of shared frames.
    #[inline]
    pub const fn len(&self) -> usize {
        self.bytes.len() + self.shared_bytes
    }

    /// Returns true if there is nothing to send.
    #[inline]
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the memory used by this connection alone, in bytes.
    #[inline]
    pub const fn private_bytes(&self) -> usize {
        self.bytes.len() + self.frames.len() * REFERENCE_BYTES
    }

    /// Returns the backlog of shared frames in `replies` and in these deferred messages, or `None`
    /// if there are none.
    pub fn shared_backlog<B: Clone, H: Copy + PartialEq>(
        &self,
        replies: &ReplyQueue<B, H>,
    ) -> Option<SharedBacklog> {
        let oldest = self.frames.first().map(|(_, frame)| frame.position());
        let deferred = oldest.map(|oldest| SharedBacklog { bytes: 0, oldest });
        let first = replies.shared_backlog().or(deferred)?;
        Some(SharedBacklog { bytes: first.bytes + self.shared_bytes, ..first })
    }

    /// Moves all messages to the end of `replies`.
    pub fn release<B: Clone, H: Copy + PartialEq>(&mut self, replies: &mut ReplyQueue<B, H>) {
        let Self { bytes, frames, .. } = std::mem::take(self);
        let mut start = 0;
        for (end, frame) in frames {
            replies.buffer().extend_from_slice(&bytes[start..end]);
            replies.share(&frame);
            start = end;
        }
        replies.buffer().extend_from_slice(&bytes[start..]);
    }
}

impl<B: Clone, H: Copy + PartialEq> ReplyQueue<B, H> {
    /// Appends a reference to a frame, in constant time. [`ReplyQueue::fill_output`] copies it
    /// later, chunk by chunk.
    pub fn share(&mut self, frame: &SharedFrame) {
        self.shared_bytes += frame.bytes().len();
        self.queued_bytes += frame.bytes().len();
        self.shared_count += 1;
        self.push(QueuedReply::Shared(frame.clone(), 0));
    }

    /// Copies from the leading shared frames until the output has `bytes_max` bytes. The driver
    /// calls this just before [`ReplyQueue::take_output`], so a connection holds private copies
    /// only of what it is sending.
    #[inline]
    pub fn fill_output(&mut self, bytes_max: impl FnOnce() -> usize) {
        if self.shared_count > 0 {
            self.copy_shared(bytes_max());
        }
    }

    fn copy_shared(&mut self, bytes_max: usize) {
        while self.output.len() < bytes_max {
            let spare_bytes = bytes_max - self.output.len();
            let reserve_len = spare_bytes.min(self.len() - self.output.len());
            let Some(QueuedReply::Shared(frame, offset)) = self.slots.front_mut() else { return };
            let rest = &frame.bytes()[*offset..];
            let len = rest.len().min(spare_bytes);
            self.output.reserve_exact(reserve_len);
            self.output.extend_from_slice(&rest[..len]);
            *offset += len;
            self.shared_bytes -= len;
            self.queued_bytes -= len;
            if len == rest.len() {
                self.pop_slot();
                self.shared_count -= 1;
                self.flush();
            }
        }
    }

    /// Returns the part of [`ReplyQueue::len`] that uses memory of this connection alone.
    #[inline]
    pub fn private_bytes(&self) -> usize {
        self.len() - self.shared_bytes + self.shared_count * REFERENCE_BYTES
    }

    /// Returns the backlog of shared frames in the queue, or `None` if there are none.
    pub fn shared_backlog(&self) -> Option<SharedBacklog> {
        self.slots.iter().find_map(|slot| match slot {
            QueuedReply::Shared(frame, _) => {
                Some(SharedBacklog { bytes: self.shared_bytes, oldest: frame.position() })
            }
            _ => None,
        })
    }

    /// Releases all shared frames. This corrupts the output, so the connection must be closed
    /// first.
    pub fn discard_shared(&mut self) {
        for slot in &mut self.slots {
            if matches!(slot, QueuedReply::Shared(..)) {
                *slot = QueuedReply::Ready(Vec::new(), HoldMarks::default());
            }
        }
        self.queued_bytes -= std::mem::take(&mut self.shared_bytes);
        self.shared_count = 0;
        self.flush();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replies::Gather;
    use crate::reply_to::PartOutcome;
    use crate::resp::Protocol;
    use crate::wait::HoldState;

    #[test]
    fn shared_frames_keep_their_place_among_replies() {
        let mut frames = FrameAllocator::default();
        let mut replies = ReplyQueue::<(), ()>::default();
        let sequence = replies.reserve(Gather::One, Protocol::Resp2, 1, false, ());
        replies.share(&frames.create(b"bcdef".to_vec()));
        let mut deferred = DeferredPushes::default();
        deferred.buffer().push(b'h');
        deferred.share(&frames.create(b"ijk".to_vec()));
        deferred.buffer().push(b'l');
        replies.buffer().push(b'g');
        assert_eq!(deferred.shared_backlog(&replies).map(|it| (it.bytes, it.oldest)), Some((8, 0)));
        deferred.release(&mut replies);
        assert!(!replies.has_output());
        replies.deliver(sequence, PartOutcome::Reply, b"a");
        let mut sent = Vec::new();
        while replies.has_output() {
            replies.fill_output(|| 2);
            sent.extend(replies.take_output(|_| HoldState::Durable, |(), _| {}));
            assert_eq!(sent.len() + replies.len(), 12);
        }
        assert_eq!(sent, b"abcdefghijkl");
        assert_eq!((frames.live_bytes(), replies.private_bytes()), (0, 0));
        assert!(replies.is_drained());
    }
}
