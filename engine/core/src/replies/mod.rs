//! Keeps the replies of one connection in request order, regardless of which core serves them.
//!
//! ```text
//!   output  | first slot | second slot | third slot | ...
//!   ready   | waiting    | ready       | waiting    |
//! ```
//!
//! While no reply is outstanding, replies are written directly to the output. Once a request waits
//! for another core or the disk, each later reply is kept in a slot until all earlier ones are
//! complete.
//!
//! A large reply is not appended to another. It stays in its slot until the output has been sent. A
//! reply that was built in chunks is sent chunk by chunk. While a client does not read, later
//! replies go into additional slots, so that a long output is never reallocated.
//!
//! A message for several subscribers is queued as a reference to a [`shared`] frame.
//!
//! # Held replies
//!
//! A reply that must wait for a write-ahead log is written like any other, and marked. The output
//! is released up to the first mark whose log is not durable yet. A reply whose log has failed is
//! replaced by an error. Consecutive replies that wait for the same position share a mark, so a
//! long pipeline of writes needs few marks.

mod marks;
pub mod shared;

use std::collections::VecDeque;

use self::marks::HoldMarks;
use self::shared::SharedFrame;
use crate::commands::failure::Failure;
use crate::error::Error;
use crate::reply_to::PartOutcome;
use crate::resp::reply::encode_error;
use crate::resp::{Protocol, Reply};
use crate::wait::{DurablePoint, HoldState};

/// How the results of a request's parts are combined into its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gather {
    /// The single result is the reply.
    One,
    /// Like `One`, but the reply may be as large as a value.
    Value,
    /// The reply is the number of parts that were counted.
    Count,
    /// The reply is `OK`.
    Ok,
}

/// Replies up to this size in bytes are appended to the output. A larger one becomes the output
/// buffer itself.
const COPIED_BYTES_MAX: usize = 4_096;

/// An output of at least this many bytes is not reallocated to append more.
const OUTPUT_BYTES_MOVED_MAX: usize = 64 << 10;

/// After this many bytes of replies, the next reply starts a new slot.
const SLOT_BYTES: usize = 256 << 10;

enum QueuedReply<B, H> {
    Ready(Vec<u8>, HoldMarks<H>),
    /// The remaining chunks of a complete reply, and their total length.
    Chunks(VecDeque<Vec<u8>>, usize),
    /// Like `Chunks`, for a reply that is still being produced.
    Streamed(VecDeque<Vec<u8>>, usize, PendingReply<B>),
    Waiting(PendingReply<B>),
    /// A shared frame, and the number of its bytes already copied to the output.
    Shared(SharedFrame, usize),
}

impl<B, H> QueuedReply<B, H> {
    /// Returns the number of bytes that are ready to be sent.
    fn len(&self) -> usize {
        match self {
            Self::Ready(bytes, _) => bytes.len(),
            Self::Chunks(_, len) | Self::Streamed(_, len, _) => *len,
            Self::Waiting(_) => 0,
            Self::Shared(frame, offset) => frame.bytes().len() - offset,
        }
    }
}

/// A deferred reply whose parts are still being collected.
#[derive(Clone)]
struct PendingReply<B> {
    gather: Gather,
    protocol: Protocol,
    parts_left: u32,
    count: i64,
    /// The first error, or the reply of [`Gather::One`].
    bytes: Vec<u8>,
    is_failed: bool,
    /// True if the client has disabled replies (`CLIENT REPLY OFF`).
    is_muted: bool,
    context: B,
}

/// The driver's context for a completed request, and the length of its reply in bytes.
pub type CompletedReply<B> = (B, usize);

/// The reply queue of a connection. The driver may attach a context `B` to a deferred reply and a
/// context `H` to a held reply.
pub struct ReplyQueue<B, H> {
    output: Vec<u8>,
    marks: HoldMarks<H>,
    slots: VecDeque<QueuedReply<B, H>>,
    first_sequence: u64,
    /// The number of waiting slots. `waiting_value_count` counts those whose reply may be as large
    /// as a value.
    waiting_count: usize,
    waiting_value_count: usize,
    /// The ready bytes in all slots except the last, which may still grow.
    queued_bytes: usize,
    /// The number of slots with shared frames. `shared_bytes` counts their remaining bytes.
    shared_count: usize,
    shared_bytes: usize,
}

impl<B, H> Default for ReplyQueue<B, H> {
    fn default() -> Self {
        Self {
            output: Vec::new(),
            marks: HoldMarks::default(),
            slots: VecDeque::new(),
            first_sequence: 0,
            waiting_count: 0,
            waiting_value_count: 0,
            queued_bytes: 0,
            shared_count: 0,
            shared_bytes: 0,
        }
    }
}

impl<B: Clone, H: Copy + PartialEq> ReplyQueue<B, H> {
    /// Prepares for a new reply. Call this before writing to the [`ReplyQueue::buffer`].
    #[inline]
    pub fn begin(&mut self) {
        if self.slots.back().map_or(self.output.len(), QueuedReply::len) >= SLOT_BYTES {
            self.push(QueuedReply::Ready(Vec::new(), HoldMarks::default()));
        }
    }

    fn push(&mut self, slot: QueuedReply<B, H>) {
        self.queued_bytes += self.slots.back().map_or(0, QueuedReply::len);
        self.slots.push_back(slot);
    }

    /// Returns the buffer for the reply to the current request.
    #[inline]
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        if self.slots.is_empty() {
            return &mut self.output;
        }
        if !matches!(self.slots.back(), Some(QueuedReply::Ready(..))) {
            self.push(QueuedReply::Ready(Vec::new(), HoldMarks::default()));
        }
        match self.slots.back_mut() {
            Some(QueuedReply::Ready(bytes, _)) => bytes,
            _ => unreachable!("a ready slot was just pushed"),
        }
    }

    /// Holds the reply that was just written to the [`ReplyQueue::buffer`] at offset `start`.
    pub fn hold(&mut self, start: usize, hold: DurablePoint, context: H) {
        let (bytes, marks) = match self.slots.back_mut() {
            None => (&self.output, &mut self.marks),
            Some(QueuedReply::Ready(bytes, marks)) => (&*bytes, marks),
            Some(_) => unreachable!("a reply was just written"),
        };
        if bytes.len() > start {
            marks.add(start, bytes.len(), hold, context);
        }
    }

    /// Returns the sequence number that the next [`ReplyQueue::reserve`] will return, unless a
    /// reply is written first.
    #[inline]
    pub fn next_sequence(&self) -> u64 {
        self.first_sequence + self.slots.len() as u64 - u64::from(self.has_unused_slot())
    }

    /// Returns true if the last slot is an empty buffer for a reply that turned out to be deferred.
    #[inline]
    fn has_unused_slot(&self) -> bool {
        matches!(self.slots.back(), Some(QueuedReply::Ready(bytes, _)) if bytes.is_empty())
    }

    /// Reserves a slot for a deferred reply that arrives in `part_count` parts. Returns its
    /// sequence number.
    pub fn reserve(
        &mut self,
        gather: Gather,
        protocol: Protocol,
        part_count: u32,
        is_muted: bool,
        context: B,
    ) -> u64 {
        assert!(part_count > 0);
        if self.has_unused_slot() {
            self.slots.pop_back();
            self.queued_bytes -= self.slots.back().map_or(0, QueuedReply::len);
        }
        self.waiting_count += 1;
        if gather == Gather::Value {
            self.waiting_value_count += 1;
        }
        self.push(QueuedReply::Waiting(PendingReply {
            gather,
            protocol,
            parts_left: part_count,
            count: 0,
            bytes: Vec::new(),
            is_failed: false,
            is_muted,
            context,
        }));
        self.first_sequence + self.slots.len() as u64 - 1
    }

    fn slot_index(&self, sequence: u64) -> usize {
        usize::try_from(sequence - self.first_sequence).expect("the slot index fits into usize")
    }

    /// Adds one part of a reply. The last part completes the reply.
    pub fn deliver(
        &mut self,
        sequence: u64,
        part: PartOutcome,
        bytes: &[u8],
    ) -> Option<CompletedReply<B>> {
        let index = self.slot_index(sequence);
        let QueuedReply::Waiting(waiting) = &mut self.slots[index] else {
            panic!("a reply is completed once");
        };
        match part {
            PartOutcome::Count(counted) => waiting.count += i64::from(counted),
            PartOutcome::Reply => waiting.bytes.extend_from_slice(bytes),
            PartOutcome::Wait => unreachable!("a part that must wait is never sent as a reply"),
            PartOutcome::Failed if waiting.is_failed => {}
            PartOutcome::Failed => {
                waiting.bytes = bytes.to_vec();
                waiting.is_failed = true;
            }
        }
        waiting.parts_left -= 1;
        if waiting.parts_left > 0 {
            return None;
        }
        let reply = waiting.complete();
        let completed = (waiting.context.clone(), reply.len());
        self.fill(index, QueuedReply::Ready(reply, HoldMarks::default()));
        Some(completed)
    }

    /// Completes a reply with a list of chunks.
    pub fn deliver_chunks(&mut self, sequence: u64, chunks: Vec<Vec<u8>>) -> CompletedReply<B> {
        let index = self.slot_index(sequence);
        let (mut all, waiting) = match &mut self.slots[index] {
            QueuedReply::Waiting(waiting) => (VecDeque::new(), waiting),
            QueuedReply::Streamed(chunks, _, waiting) => (std::mem::take(chunks), waiting),
            _ => panic!("a reply is completed once"),
        };
        assert_eq!(waiting.gather, Gather::One, "a gathered reply comes in parts");
        all.extend(if waiting.is_muted { Vec::new() } else { chunks });
        let reply_bytes = all.iter().map(Vec::len).sum::<usize>();
        let completed = (waiting.context.clone(), reply_bytes);
        self.fill(index, QueuedReply::Chunks(all, reply_bytes));
        completed
    }

    /// Adds a chunk to a reply that is still being produced.
    pub fn stream(&mut self, sequence: u64, chunk: Vec<u8>) {
        let index = self.slot_index(sequence);
        if let QueuedReply::Waiting(waiting) = &self.slots[index] {
            self.slots[index] = QueuedReply::Streamed(VecDeque::new(), 0, waiting.clone());
        }
        let QueuedReply::Streamed(chunks, len, waiting) = &mut self.slots[index] else {
            panic!("a reply is completed once");
        };
        if chunk.is_empty() || waiting.is_muted {
            return;
        }
        let added = chunk.len();
        *len += added;
        chunks.push_back(chunk);
        if index + 1 < self.slots.len() {
            self.queued_bytes += added;
        }
        self.flush();
    }

    /// Stores a complete reply in its reserved slot.
    fn fill(&mut self, index: usize, slot: QueuedReply<B, H>) {
        let (QueuedReply::Waiting(waiting) | QueuedReply::Streamed(_, _, waiting)) =
            &self.slots[index]
        else {
            unreachable!("the slot is waiting for its reply");
        };
        self.waiting_count -= 1;
        if waiting.gather == Gather::Value {
            self.waiting_value_count -= 1;
        }
        if index + 1 < self.slots.len() {
            self.queued_bytes = self.queued_bytes - self.slots[index].len() + slot.len();
        }
        self.slots[index] = slot;
        self.flush();
    }

    /// Moves the leading complete replies to the output. Stops at a large reply unless the output
    /// is empty.
    fn flush(&mut self) {
        loop {
            let len = self.output.len();
            let spare_bytes = self.output.capacity() - len;
            let must_stay = |bytes: &Vec<u8>| {
                let would_reallocate = len >= OUTPUT_BYTES_MOVED_MAX && bytes.len() > spare_bytes;
                len > 0 && (bytes.len() > COPIED_BYTES_MAX || would_reallocate)
            };
            let is_last = self.slots.len() == 1;
            let (bytes, marks) = match self.slots.front_mut() {
                None | Some(QueuedReply::Waiting(_) | QueuedReply::Shared(..)) => return,
                Some(QueuedReply::Ready(bytes, _)) if must_stay(bytes) => return,
                Some(QueuedReply::Ready(bytes, marks)) => {
                    let ready = (std::mem::take(bytes), std::mem::take(marks));
                    self.slots.pop_front();
                    self.first_sequence += 1;
                    ready
                }
                Some(QueuedReply::Streamed(chunks, ..)) if chunks.is_empty() => return,
                Some(
                    QueuedReply::Chunks(chunks, remaining)
                    | QueuedReply::Streamed(chunks, remaining, _),
                ) => match chunks.front() {
                    Some(chunk) if must_stay(chunk) => return,
                    Some(chunk) => {
                        *remaining -= chunk.len();
                        (chunks.pop_front().unwrap_or_default(), HoldMarks::default())
                    }
                    None => {
                        self.slots.pop_front();
                        self.first_sequence += 1;
                        continue;
                    }
                },
            };
            if !is_last {
                self.queued_bytes -= bytes.len();
            }
            self.marks.append(marks, self.output.len());
            if self.output.is_empty() && bytes.len() > COPIED_BYTES_MAX {
                self.output = bytes;
            } else {
                self.output.extend_from_slice(&bytes);
            }
        }
    }

    /// Returns the number of outstanding replies.
    pub const fn waiting_count(&self) -> usize {
        self.waiting_count
    }

    /// Returns the number of outstanding replies that may be as large as a value.
    pub const fn waiting_value_count(&self) -> usize {
        self.waiting_value_count
    }

    /// Returns the number of bytes that are ready to be sent or are queued behind earlier replies.
    #[expect(clippy::len_without_is_empty, reason = "callers compare it with bounds")]
    pub fn len(&self) -> usize {
        self.output.len() + self.queued_bytes + self.slots.back().map_or(0, QueuedReply::len)
    }

    /// Returns true if there are bytes to send, either now or once their hold is released.
    pub fn has_output(&self) -> bool {
        !self.output.is_empty() || matches!(self.slots.front(), Some(QueuedReply::Shared(..)))
    }

    /// Returns true if no reply is outstanding or unsent.
    pub fn is_drained(&self) -> bool {
        self.slots.is_empty() && self.output.is_empty()
    }

    /// Takes an output buffer from `pool` if the queue has none.
    pub fn acquire_buffer(&mut self, pool: &mut Vec<Vec<u8>>) {
        if self.output.capacity() == 0
            && let Some(buffer) = pool.pop()
        {
            self.output = buffer;
        }
    }

    /// Takes the output up to the first reply that is still held. Calls `on_released` for each run
    /// of replies whose hold was released.
    #[inline]
    pub fn take_output(
        &mut self,
        hold_state: impl Fn(DurablePoint) -> HoldState,
        on_released: impl FnMut(H, usize),
    ) -> Vec<u8> {
        let output = if self.marks.is_empty() {
            std::mem::take(&mut self.output)
        } else {
            let lost = || encode_error(Failure::Store(Error::NotDurable));
            let sendable_len = self.marks.release(&mut self.output, hold_state, lost, on_released);
            let held = self.output[sendable_len..].to_vec();
            self.output.truncate(sendable_len);
            std::mem::replace(&mut self.output, held)
        };
        self.flush();
        output
    }

    /// Returns the first hold in the output, if any.
    pub fn first_hold(&self) -> Option<DurablePoint> {
        self.marks.first()
    }

    /// Returns the memory used in bytes, excluding shared frames.
    pub fn memory_bytes(&self) -> usize {
        self.output.capacity() + self.len() - self.output.len() - self.shared_bytes
            + self.slots.capacity() * size_of::<QueuedReply<B, H>>()
    }
}

impl<B> PendingReply<B> {
    fn complete(&mut self) -> Vec<u8> {
        if self.is_muted {
            return Vec::new();
        }
        if self.is_failed {
            return encode_error(String::from_utf8_lossy(&self.bytes));
        }
        let mut reply = std::mem::take(&mut self.bytes);
        match self.gather {
            Gather::One | Gather::Value => {}
            Gather::Count => Reply::new(&mut reply, self.protocol).integer(self.count),
            Gather::Ok => Reply::new(&mut reply, self.protocol).ok(),
        }
        reply
    }
}

#[cfg(test)]
mod tests {
    use gridkv_storage::LogPosition;

    use super::*;

    type TestQueue = ReplyQueue<u8, u8>;

    fn wait(replies: &mut TestQueue, gather: Gather, part_count: u32, is_muted: bool) -> u64 {
        replies.reserve(gather, Protocol::Resp2, part_count, is_muted, 0)
    }

    fn output(replies: &mut TestQueue) -> String {
        String::from_utf8(replies.take_output(|_| HoldState::Waiting, |_, _| {})).unwrap()
    }

    #[test]
    fn replies_are_sent_in_request_order() {
        let mut replies = TestQueue::default();
        replies.buffer().extend_from_slice(b"a");
        let first = wait(&mut replies, Gather::One, 1, false);
        replies.buffer().extend_from_slice(b"c");
        let second = wait(&mut replies, Gather::One, 1, false);
        replies.buffer().extend_from_slice(b"e");
        assert!(replies.deliver(second, PartOutcome::Reply, b"d").is_some());
        assert_eq!(output(&mut replies), "a");
        assert!(replies.deliver(first, PartOutcome::Reply, b"b").is_some());
        assert_eq!(output(&mut replies), "bcde");
        assert!(replies.is_drained());
        replies.buffer().extend_from_slice(b"f");
        assert_eq!(output(&mut replies), "f");
    }

    #[test]
    fn parts_are_counted() {
        let mut replies = TestQueue::default();
        let sequence = wait(&mut replies, Gather::Count, 3, false);
        assert!(replies.deliver(sequence, PartOutcome::Count(true), b"").is_none());
        assert!(replies.deliver(sequence, PartOutcome::Count(false), b"").is_none());
        assert!(replies.deliver(sequence, PartOutcome::Count(true), b"").is_some());
        assert_eq!(output(&mut replies), ":2\r\n");
    }

    #[test]
    fn first_failed_part_is_the_reply() {
        let mut replies = TestQueue::default();
        let sequence = wait(&mut replies, Gather::Ok, 3, false);
        replies.deliver(sequence, PartOutcome::Reply, b"");
        replies.deliver(sequence, PartOutcome::Failed, b"OOM no");
        replies.deliver(sequence, PartOutcome::Failed, b"ERR other");
        assert_eq!(output(&mut replies), "-OOM no\r\n");
    }

    #[test]
    fn abandoned_reply_becomes_an_error_in_order() {
        let mut replies = TestQueue::default();
        let first = wait(&mut replies, Gather::Count, 2, false);
        replies.buffer().extend_from_slice(b"+NEXT\r\n");
        replies.deliver(first, PartOutcome::Count(true), b"");
        replies.deliver(first, PartOutcome::Failed, b"ERR the core has stopped");
        assert!(output(&mut replies).ends_with("+NEXT\r\n"));
        assert!(replies.is_drained());
    }

    /// Writes a reply that is held until the log of shard 0 is durable up to `position`.
    fn held(replies: &mut TestQueue, text: &str, position: u64) {
        let start = replies.buffer().len();
        replies.buffer().extend_from_slice(text.as_bytes());
        replies.hold(start, DurablePoint { shard: 0, position: LogPosition(position) }, 0);
    }

    /// Returns the output that is released when the log is durable up to `position`.
    fn durable(replies: &mut TestQueue, position: u64) -> String {
        let hold_state = |hold: DurablePoint| match hold.position.0 <= position {
            true => HoldState::Durable,
            false => HoldState::Waiting,
        };
        String::from_utf8(replies.take_output(hold_state, |_, _| {})).unwrap()
    }

    #[test]
    fn held_reply_holds_back_what_follows_it() {
        let mut replies = TestQueue::default();
        replies.buffer().extend_from_slice(b"a");
        held(&mut replies, "b", 1);
        held(&mut replies, "c", 1);
        replies.buffer().extend_from_slice(b"d");
        held(&mut replies, "e", 2);
        replies.buffer().extend_from_slice(b"f");
        assert_eq!(durable(&mut replies, 0), "a");
        assert_eq!(durable(&mut replies, 0), "");
        assert!(replies.has_output());
        assert_eq!(durable(&mut replies, 1), "bcd");
        held(&mut replies, "g", 3);
        assert_eq!(durable(&mut replies, 3), "efg");
        assert!(!replies.has_output());
        assert_eq!(replies.first_hold(), None);
    }

    #[test]
    fn held_reply_behind_forwarded_one_stays_held() {
        let mut replies = TestQueue::default();
        replies.buffer().extend_from_slice(b"a");
        let sequence = wait(&mut replies, Gather::One, 1, false);
        held(&mut replies, "c", 1);
        replies.buffer().extend_from_slice(b"d");
        held(&mut replies, "e", 1);
        replies.deliver(sequence, PartOutcome::Reply, b"b");
        assert_eq!(durable(&mut replies, 0), "ab");
        assert_eq!(durable(&mut replies, 1), "cde");
    }

    #[test]
    fn failed_log_turns_held_replies_into_errors() {
        let mut replies = TestQueue::default();
        held(&mut replies, "+OK\r\n", 1);
        replies.buffer().extend_from_slice(b"+PONG\r\n");
        held(&mut replies, "+OK\r\n", 2);
        held(&mut replies, "+OK\r\n", 2);
        replies.buffer().extend_from_slice(b"$1\r\nx\r\n");
        let hold_state = |hold: DurablePoint| match hold.position.0 {
            1 => HoldState::Durable,
            _ => HoldState::Lost,
        };
        let output = String::from_utf8(replies.take_output(hold_state, |_, _| {})).unwrap();
        let error =
            "-UNKNOWN the write-ahead log could not be made durable: the write may be lost\r\n";
        assert_eq!(output, format!("+OK\r\n+PONG\r\n{error}{error}$1\r\nx\r\n"));
    }

    #[test]
    fn reply_pieces_are_sent_in_order_uncopied() {
        let mut replies = TestQueue::default();
        replies.buffer().extend_from_slice(b"a");
        let sequence = wait(&mut replies, Gather::One, 1, false);
        let next = wait(&mut replies, Gather::One, 1, false);
        let (large, larger) = (vec![b'x'; 70_000], vec![b'y'; 80_000]);
        let addresses = [large.as_ptr(), larger.as_ptr()];
        replies.deliver_chunks(sequence, vec![b"head".to_vec(), large, larger]);
        assert_eq!(replies.len(), 5 + 150_000);
        assert!(replies.deliver(next, PartOutcome::Reply, b"b").is_some());
        replies.buffer().extend_from_slice(b"c");
        assert_eq!(output(&mut replies), "ahead");
        for address in addresses {
            let chunk = replies.take_output(|_| HoldState::Waiting, |_, _| {});
            assert_eq!(chunk.as_ptr(), address);
        }
        assert_eq!(output(&mut replies), "bc");
        assert!(replies.is_drained());
        assert_eq!(replies.len(), 0);
        let muted = wait(&mut replies, Gather::One, 1, true);
        replies.deliver_chunks(muted, vec![b"nothing".to_vec()]);
        assert_eq!((output(&mut replies), replies.len()), (String::new(), 0));
    }

    /// For a client that does not read, replies accumulate in slots of bounded size and are sent in
    /// order.
    #[test]
    fn unread_replies_are_counted_and_never_moved() {
        let mut replies = TestQueue::default();
        let mut written = Vec::new();
        for number in 0..40_u8 {
            let sequence = (number % 7 == 3).then(|| wait(&mut replies, Gather::Value, 1, false));
            if let Some(sequence) = sequence {
                assert_eq!((replies.waiting_count(), replies.waiting_value_count()), (1, 1));
                replies.deliver(sequence, PartOutcome::Reply, &[number; 9]);
                written.extend([number; 9]);
            }
            replies.begin();
            replies.buffer().extend_from_slice(&[number; 50_000]);
            written.extend([number; 50_000]);
            assert_eq!(replies.len(), written.len());
        }
        assert_eq!(replies.waiting_count(), 0);
        let (mut remaining, mut output_count) = (Vec::new(), 0);
        while !replies.is_drained() {
            let output = replies.take_output(|_| HoldState::Waiting, |_, _| {});
            assert!(output.len() < SLOT_BYTES + 60_000 && !output.is_empty());
            remaining.extend(output);
            output_count += 1;
            assert_eq!(replies.len(), written.len() - remaining.len());
        }
        assert!(remaining == written, "everything leaves, in order");
        assert!((7..=20).contains(&output_count), "{output_count} outputs");
    }

    #[test]
    fn muted_reply_produces_no_output() {
        let mut replies = TestQueue::default();
        let sequence = wait(&mut replies, Gather::One, 1, true);
        assert!(replies.deliver(sequence, PartOutcome::Reply, b"+OK\r\n").is_some());
        assert!(!replies.has_output());
    }
}
