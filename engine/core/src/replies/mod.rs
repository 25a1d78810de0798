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
//! Short replies that wait share one staging buffer, so forwarding a request allocates nothing.
//!
//! A large reply is not appended to another. It stays in its slot until the output has been sent. A
//! reply that was built in chunks is sent chunk by chunk. While a client does not read, later
//! replies go into additional slots, so that a long output is never reallocated.
//!
//! A message for several subscribers is queued as a reference to a [`shared`] frame, and a large
//! value as a reference into its table.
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
use std::ops::Range;

use bytes::Bytes;

use self::marks::HoldMarks;
use self::shared::SharedFrame;
use crate::error::Error;
use crate::reply_to::PartOutcome;
use crate::resp::failure::{Failure, is_unknown, partly_applied};
use crate::resp::header::write_header;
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
    /// Like `Count`, for parts that have deleted their keys if they count.
    Deleted,
    /// The reply is `OK`. Each part that succeeds has written its key.
    Ok,
}

/// Replies up to this size in bytes are appended to the output. A larger one becomes the output
/// buffer itself.
const COPIED_BYTES_MAX: usize = 4_096;

/// An output of at least this many bytes is not reallocated to append more.
const OUTPUT_BYTES_MOVED_MAX: usize = 64 << 10;

/// No reply is added to a staging buffer of this many bytes.
const STAGED_BYTES_MAX: usize = 64 << 10;

/// After this many bytes of replies, the next reply starts a new slot.
const SLOT_BYTES: usize = 256 << 10;

enum QueuedReply<B, H> {
    Ready(Vec<u8>, HoldMarks<H>),
    /// Short replies without holds, as a range of the staging buffer.
    Staged(Range<usize>),
    /// A value that is sent as a bulk string.
    Value(Bytes),
    /// The remaining chunks of a complete reply.
    Chunks(VecDeque<Vec<u8>>),
    /// Like `Chunks`, for a reply that is still being produced.
    Streamed(VecDeque<Vec<u8>>, Box<PendingReply<B>>),
    Waiting(PendingReply<B>),
    /// A shared frame, and the number of its bytes already copied to the output.
    Shared(SharedFrame, usize),
}

/// Returns the length of a non-empty value when it is encoded as a bulk string.
fn bulk_len(value: &[u8]) -> usize {
    "$0\r\n\r\n".len() + value.len().ilog10() as usize + value.len()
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
    /// True if a part may have written, so that the error of another is not that of the request.
    may_have_written: bool,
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
    /// The replies after the last slot, and their holds. Empty while there are no slots.
    tail: Vec<u8>,
    tail_marks: HoldMarks<H>,
    /// The bytes of the staged slots. It is cleared when `staged_count` returns to zero.
    staged: Vec<u8>,
    staged_count: usize,
    first_sequence: u64,
    /// The number of waiting slots. `waiting_value_count` counts those whose reply may be as large
    /// as a value.
    waiting_count: usize,
    waiting_value_count: usize,
    /// The ready bytes in all slots.
    queued_bytes: usize,
    /// The part of `queued_bytes` that refers to stored values.
    referenced_bytes: usize,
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
            tail: Vec::new(),
            tail_marks: HoldMarks::default(),
            staged: Vec::new(),
            staged_count: 0,
            first_sequence: 0,
            waiting_count: 0,
            waiting_value_count: 0,
            queued_bytes: 0,
            referenced_bytes: 0,
            shared_count: 0,
            shared_bytes: 0,
        }
    }
}

impl<B: Clone, H: Copy + PartialEq> ReplyQueue<B, H> {
    /// Prepares for a new reply. Call this before writing to the [`ReplyQueue::buffer`].
    #[inline]
    pub fn begin(&mut self) {
        if self.buffer().len() >= SLOT_BYTES {
            self.push(QueuedReply::Ready(Vec::new(), HoldMarks::default()));
        }
    }

    #[inline(always)]
    fn push(&mut self, slot: QueuedReply<B, H>) {
        if !self.tail.is_empty() {
            self.seal_tail();
        }
        self.slots.push_back(slot);
    }

    /// Moves the tail into a slot.
    fn seal_tail(&mut self) {
        self.queued_bytes += self.tail.len();
        if self.tail_marks.is_empty() && self.can_stage(self.tail.len()) {
            let start = self.staged.len();
            self.staged.append(&mut self.tail);
            self.staged_count += 1;
            self.slots.push_back(QueuedReply::Staged(start..self.staged.len()));
        } else {
            let (bytes, marks) =
                (std::mem::take(&mut self.tail), std::mem::take(&mut self.tail_marks));
            self.slots.push_back(QueuedReply::Ready(bytes, marks));
        }
    }

    const fn can_stage(&self, len: usize) -> bool {
        len <= COPIED_BYTES_MAX && self.staged.len() < STAGED_BYTES_MAX
    }

    /// Appends a non-empty value as a bulk string, without copying it.
    pub fn push_value(&mut self, value: Bytes) {
        self.queued_bytes += bulk_len(&value);
        self.referenced_bytes += value.len();
        self.push(QueuedReply::Value(value));
    }

    /// Returns the buffer for the reply to the current request.
    #[inline]
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        if self.slots.is_empty() { &mut self.output } else { &mut self.tail }
    }

    /// Holds the reply that was just written to the [`ReplyQueue::buffer`] at offset `start`.
    pub fn hold(&mut self, start: usize, hold: DurablePoint, context: H) {
        let (bytes, marks) = if self.slots.is_empty() {
            (&self.output, &mut self.marks)
        } else {
            (&self.tail, &mut self.tail_marks)
        };
        if bytes.len() > start {
            marks.add(start, bytes.len(), hold, context);
        }
    }

    /// Returns the sequence number that the next [`ReplyQueue::reserve`] will return, unless a
    /// reply is written first.
    #[inline]
    pub fn next_sequence(&self) -> u64 {
        self.first_sequence + self.slots.len() as u64 + u64::from(!self.tail.is_empty())
    }

    /// Returns true until the reply `sequence` and all earlier ones have reached the output.
    #[inline]
    pub const fn is_queued(&self, sequence: u64) -> bool {
        sequence >= self.first_sequence
    }

    /// Returns true until the reply `sequence` is complete.
    #[inline]
    pub fn is_waiting(&self, sequence: u64) -> bool {
        self.is_queued(sequence)
            && matches!(self.slots.get(self.slot_index(sequence)), Some(QueuedReply::Waiting(_)))
    }

    /// Returns the first reply from `start` on that is not complete, if any. Takes time in
    /// proportion to the complete replies that it skips.
    pub fn first_waiting(&self, start: u64) -> Option<u64> {
        (start.max(self.first_sequence)..self.next_sequence()).find(|it| self.is_waiting(*it))
    }

    /// Reserves a slot for a deferred reply that arrives in `part_count` parts. Returns its
    /// sequence number.
    #[inline(always)]
    pub fn reserve(
        &mut self,
        gather: Gather,
        protocol: Protocol,
        part_count: u32,
        is_muted: bool,
        context: B,
    ) -> u64 {
        assert!(part_count > 0);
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
            may_have_written: false,
            is_muted,
            context,
        }));
        self.first_sequence + self.slots.len() as u64 - 1
    }

    fn slot_index(&self, sequence: u64) -> usize {
        usize::try_from(sequence - self.first_sequence).expect("the slot index fits into usize")
    }

    /// Adds one part of a reply. The last part completes the reply.
    #[inline(always)]
    pub fn deliver(
        &mut self,
        sequence: u64,
        part: PartOutcome,
        bytes: &[u8],
    ) -> Option<CompletedReply<B>> {
        let index = self.slot_index(sequence);
        let is_short_reply = part == PartOutcome::Reply && self.can_stage(bytes.len());
        let (gather, context) = match &self.slots[index] {
            QueuedReply::Waiting(it) if is_short_reply && it.is_verbatim() => {
                (it.gather, it.context.clone())
            }
            _ => return self.gather_part(index, part, bytes),
        };
        if index == 0 && self.fits_output(bytes.len()) {
            self.output.extend_from_slice(bytes);
            self.end_wait(gather);
            self.pop_slot();
            self.flush();
        } else {
            let start = self.staged.len();
            self.staged.extend_from_slice(bytes);
            self.staged_count += 1;
            self.fill(index, QueuedReply::Staged(start..self.staged.len()), bytes.len());
        }
        Some((context, bytes.len()))
    }

    /// Completes a reply of one part with a non-empty value, which is sent as a bulk string.
    pub fn deliver_value(&mut self, sequence: u64, value: Bytes) -> Option<CompletedReply<B>> {
        let (index, len) = (self.slot_index(sequence), bulk_len(&value));
        let context = match &self.slots[index] {
            QueuedReply::Waiting(it) if it.is_verbatim() => it.context.clone(),
            _ => return self.gather_part(index, PartOutcome::Reply, &[]),
        };
        self.referenced_bytes += value.len();
        self.fill(index, QueuedReply::Value(value), len);
        Some((context, len))
    }

    /// Completes a reply of one part, without copying its bytes.
    pub fn deliver_owned(&mut self, sequence: u64, bytes: Vec<u8>) -> Option<CompletedReply<B>> {
        let (index, len) = (self.slot_index(sequence), bytes.len());
        let context = match &self.slots[index] {
            QueuedReply::Waiting(it) if it.is_verbatim() => it.context.clone(),
            _ => return self.gather_part(index, PartOutcome::Reply, &bytes),
        };
        self.fill(index, QueuedReply::Ready(bytes, HoldMarks::default()), len);
        Some((context, len))
    }

    fn gather_part(
        &mut self,
        index: usize,
        part: PartOutcome,
        bytes: &[u8],
    ) -> Option<CompletedReply<B>> {
        let QueuedReply::Waiting(waiting) = &mut self.slots[index] else {
            panic!("a reply is completed once");
        };
        waiting.may_have_written |= match part {
            PartOutcome::Failed => is_unknown(bytes),
            PartOutcome::Count(counted) => counted && waiting.gather == Gather::Deleted,
            _ => waiting.gather == Gather::Ok,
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
        self.fill(index, QueuedReply::Ready(reply, HoldMarks::default()), completed.1);
        Some(completed)
    }

    /// Completes a reply with a list of chunks.
    pub fn deliver_chunks(&mut self, sequence: u64, chunks: Vec<Vec<u8>>) -> CompletedReply<B> {
        let index = self.slot_index(sequence);
        let (mut all, waiting) = match &mut self.slots[index] {
            QueuedReply::Waiting(waiting) => (VecDeque::new(), waiting),
            QueuedReply::Streamed(chunks, waiting) => {
                self.queued_bytes -= chunks.iter().map(Vec::len).sum::<usize>();
                (std::mem::take(chunks), &mut **waiting)
            }
            _ => panic!("a reply is completed once"),
        };
        assert_eq!(waiting.gather, Gather::One, "a gathered reply comes in parts");
        all.extend(if waiting.is_muted { Vec::new() } else { chunks });
        let reply_bytes = all.iter().map(Vec::len).sum::<usize>();
        let completed = (waiting.context.clone(), reply_bytes);
        self.fill(index, QueuedReply::Chunks(all), reply_bytes);
        completed
    }

    /// Adds a chunk to a reply that is still being produced.
    pub fn stream(&mut self, sequence: u64, chunk: Vec<u8>) {
        let index = self.slot_index(sequence);
        if let QueuedReply::Waiting(waiting) = &self.slots[index] {
            self.slots[index] = QueuedReply::Streamed(VecDeque::new(), Box::new(waiting.clone()));
        }
        let QueuedReply::Streamed(chunks, waiting) = &mut self.slots[index] else {
            panic!("a reply is completed once");
        };
        if chunk.is_empty() || waiting.is_muted {
            return;
        }
        self.queued_bytes += chunk.len();
        chunks.push_back(chunk);
        self.flush();
    }

    /// Stores a complete reply of `len` bytes in its reserved slot.
    fn fill(&mut self, index: usize, slot: QueuedReply<B, H>, len: usize) {
        match &self.slots[index] {
            QueuedReply::Waiting(waiting) => self.end_wait(waiting.gather),
            QueuedReply::Streamed(_, waiting) => self.end_wait(waiting.gather),
            _ => unreachable!("the slot is waiting for its reply"),
        }
        self.queued_bytes += len;
        self.slots[index] = slot;
        self.flush();
    }

    #[inline]
    fn end_wait(&mut self, gather: Gather) {
        self.waiting_count -= 1;
        self.waiting_value_count -= usize::from(gather == Gather::Value);
    }

    /// Removes the first slot. The caller must then call [`ReplyQueue::flush`].
    #[inline]
    fn pop_slot(&mut self) {
        self.slots.pop_front();
        self.first_sequence += 1;
        if self.slots.is_empty() && !self.tail.is_empty() {
            self.seal_tail();
        }
    }

    /// Returns true if adding `len` bytes to the output copies neither a large reply nor a long output.
    #[inline]
    const fn fits_output(&self, len: usize) -> bool {
        let used = self.output.len();
        let would_reallocate =
            used >= OUTPUT_BYTES_MOVED_MAX && len > self.output.capacity() - used;
        used == 0 || (len <= COPIED_BYTES_MAX && !would_reallocate)
    }

    /// Moves the leading complete replies to the output, for as long as they fit.
    #[inline]
    fn flush(&mut self) {
        loop {
            match self.slots.front() {
                None | Some(QueuedReply::Waiting(_)) => return,
                Some(QueuedReply::Staged(range)) if self.fits_output(range.len()) => {
                    self.output.extend_from_slice(&self.staged[range.clone()]);
                    self.queued_bytes -= range.len();
                    self.staged_count -= 1;
                    if self.staged_count == 0 {
                        self.staged.clear();
                    }
                    self.pop_slot();
                }
                Some(_) => {
                    if !self.flush_buffer() {
                        return;
                    }
                }
            }
        }
    }

    /// Moves one buffer of the first slot to the output. Returns false if there was no progress.
    fn flush_buffer(&mut self) -> bool {
        let next = match &self.slots[0] {
            QueuedReply::Ready(bytes, _) => Some(bytes.len()),
            QueuedReply::Chunks(chunks) => Some(chunks.front().map_or(0, Vec::len)),
            QueuedReply::Streamed(chunks, _) => chunks.front().map(Vec::len),
            _ => None,
        };
        if next.is_none_or(|len| !self.fits_output(len)) {
            return false;
        }
        let (bytes, is_done) = match &mut self.slots[0] {
            QueuedReply::Ready(bytes, marks) => {
                self.marks.append(std::mem::take(marks), self.output.len());
                (std::mem::take(bytes), true)
            }
            QueuedReply::Chunks(chunks) => {
                (chunks.pop_front().unwrap_or_default(), chunks.is_empty())
            }
            QueuedReply::Streamed(chunks, _) => (chunks.pop_front().unwrap_or_default(), false),
            _ => unreachable!("the slot has a buffer"),
        };
        self.queued_bytes -= bytes.len();
        if bytes.len() > COPIED_BYTES_MAX {
            self.output = bytes;
        } else {
            self.output.extend_from_slice(&bytes);
        }
        if is_done {
            self.pop_slot();
        }
        true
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
        self.output.len() + self.queued_bytes + self.tail.len()
    }

    /// Returns the bytes of the values that are queued by reference.
    pub const fn referenced_bytes(&self) -> usize {
        self.referenced_bytes
    }

    /// Returns true if there are bytes to send, either now or once their hold is released.
    pub fn has_output(&self) -> bool {
        !self.output.is_empty()
            || matches!(self.slots.front(), Some(QueuedReply::Shared(..) | QueuedReply::Value(_)))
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

    /// Takes the value that directly follows the output taken so far, if there is one, and appends
    /// its header to `output`. The next output starts with the value's line ending.
    #[inline]
    pub fn take_value(&mut self, output: &mut Vec<u8>) -> Option<Bytes> {
        let value = match self.slots.front_mut() {
            Some(QueuedReply::Value(value)) if self.output.is_empty() => std::mem::take(value),
            _ => return None,
        };
        write_header(output, b'$', value.len());
        self.output.extend_from_slice(b"\r\n");
        self.queued_bytes -= bulk_len(&value);
        self.referenced_bytes -= value.len();
        self.pop_slot();
        self.flush();
        Some(value)
    }

    /// Drops the replies that are ready, because the client has gone.
    pub fn discard_output(&mut self) {
        self.discard_shared();
        while self.has_output() {
            let mut output = self.take_output(|_| HoldState::Durable, |_, _| {});
            self.take_value(&mut output);
        }
    }

    /// Frees the buffers for waiting replies, unless they are in use.
    pub fn shrink(&mut self) {
        if self.slots.is_empty() {
            (self.slots, self.tail, self.staged) = Default::default();
        }
    }

    /// Returns the first hold in the output, if any.
    pub fn first_hold(&self) -> Option<DurablePoint> {
        self.marks.first()
    }

    /// Returns the memory used in bytes, excluding shared frames.
    pub fn memory_bytes(&self) -> usize {
        self.output.capacity() + self.len() - self.output.len() - self.shared_bytes
            + self.staged.capacity()
            + self.slots.capacity() * size_of::<QueuedReply<B, H>>()
    }
}

impl<B> PendingReply<B> {
    /// Returns true if the next part is the entire reply.
    #[inline]
    fn is_verbatim(&self) -> bool {
        matches!(self.gather, Gather::One | Gather::Value)
            && self.parts_left == 1
            && !self.is_muted
            && self.bytes.is_empty()
    }

    fn complete(&mut self) -> Vec<u8> {
        if self.is_muted {
            return Vec::new();
        }
        if self.is_failed && self.may_have_written {
            return encode_error(partly_applied(&self.bytes));
        }
        if self.is_failed {
            return encode_error(String::from_utf8_lossy(&self.bytes));
        }
        let mut reply = std::mem::take(&mut self.bytes);
        match self.gather {
            Gather::One | Gather::Value => {}
            Gather::Count | Gather::Deleted => {
                Reply::new(&mut reply, self.protocol).integer(self.count);
            }
            Gather::Ok => Reply::new(&mut reply, self.protocol).ok(),
        }
        reply
    }
}

#[cfg(test)]
mod tests;
