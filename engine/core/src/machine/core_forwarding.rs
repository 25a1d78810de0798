//! Batches requests for keys that other cores of this node own. Requests accumulate while a core
//! serves its clients. They are posted once per event loop iteration, in one batch per core, and
//! the replies return in batches as well.
//!
//! A request crosses with its command, token and argument lengths, so it is parsed and hashed only
//! once. Short arguments and replies are copied into the batch, and large values cross by reference.
//! A core reuses the buffers of the batches that it receives, so forwarding does not allocate.
//!
//! # Invariants
//!
//! - Requests to one core are numbered in the order in which they are posted, and start in that
//!   order. A reply carries its request's number, because a request that waits for the disk
//!   completes out of order. Each request gets exactly one reply.
//! - Outstanding requests to one core are bounded in count and bytes. At the limit, connections
//!   with requests for that core are paused until replies arrive.

use std::collections::VecDeque;
use std::sync::Arc;

use arrayvec::ArrayVec;
use bytes::Bytes;
use gridkv_cluster::Token;
use smallvec::SmallVec;

use crate::exec::arguments::{Span, worth_sharing};
use crate::exec::request::RequestHeader;
use crate::pubsub::published;
use crate::reply_to::{PartOutcome, ReplyPosition};
use crate::transaction::execution::TxnMessage;

/// Maximum number of outstanding requests to one core.
const REQUEST_COUNT_MAX: usize = 16 << 10;
/// Maximum total size in bytes of the outstanding requests to one core.
const REQUEST_BYTES_MAX: usize = 32 << 20;

/// A batch is closed at this many requests or at `BATCH_BYTES_MAX` bytes. The limits keep a single
/// batch from monopolizing the core that serves it.
const BATCH_COUNT_MAX: usize = 512;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The number of requests whose records are prefetched together.
const PREFETCH_COUNT: usize = 32;
/// Maximum number of spare buffers per core, and the capacity of each in bytes.
const SPARE_COUNT_MAX: usize = 16;
const SPARE_BYTES_MAX: usize = 128 << 10;
/// The number of links that one word of [`CoreLinks::dirty`] covers.
const WORD_BITS: usize = u64::BITS as usize;

/// Return paths are used for batches of up to this many replies. A larger batch is worth a wake-up.
const DIRECT_REPLY_COUNT_MAX: usize = 8;

/// A way for the core that serves a forwarded request to reply to the client itself. The reply still
/// returns to the client's core, but need not wake it.
pub trait ReturnPath: Send + Sync {
    /// Sends as much of `reply` as possible without waiting. Returns true if that was all of it.
    fn send(&self, reply: &[u8]) -> bool;
}

/// A return path, with the number of its request.
type NumberedPath = (u64, Arc<dyn ReturnPath>);

/// A batch from one core to another. Batches between two cores must arrive in order.
pub enum Mail {
    /// For [`Core::serve_batch`](crate::machine::Core::serve_batch).
    Requests(RequestBatch),
    /// For [`Core::match_reply`](crate::machine::Core::match_reply).
    Replies(ReplyBatch),
    /// For [`Core::on_transaction_batch`](crate::machine::Core::on_transaction_batch).
    Transactions(TransactionBatch),
}

/// A batch of transaction messages.
pub struct TransactionBatch(pub(crate) Vec<TxnMessage>);

/// The metadata of one request in a batch.
struct BatchedRequest {
    header: RequestHeader,
    arg_count: u32,
    /// True if arguments are in the next shared buffer.
    is_shared: bool,
}

/// The memory of a batch. Both kinds use the same type, because a core sends about as many batches
/// as it receives, but not of the same kind.
#[derive(Default)]
struct Buffers {
    requests: Vec<BatchedRequest>,
    /// The offset and length of each argument.
    args: Vec<Span>,
    replies: Vec<BatchedReply>,
    /// The copied arguments or replies.
    bytes: Vec<u8>,
    /// The requests or values that are passed by reference.
    shared: Vec<Bytes>,
    paths: Vec<NumberedPath>,
}

/// A batch of requests for keys that the receiving core owns.
#[derive(Default)]
pub struct RequestBatch {
    from: usize,
    /// The number of the first request.
    first_id: u64,
    buffers: Buffers,
    cursor: BatchCursor,
}

/// The next request to serve, as offsets into the vectors of a [`RequestBatch`].
#[derive(Clone, Copy, Default)]
struct BatchCursor {
    request: usize,
    arg: usize,
    shared: usize,
}

/// A batch of replies, one per request.
#[derive(Default)]
pub struct ReplyBatch {
    from: usize,
    /// True if all replies have already reached their clients through a [`ReturnPath`].
    pub is_answered: bool,
    buffers: Buffers,
}

/// A request in a [`RequestBatch`].
pub(crate) struct ForwardedRequest<'a> {
    pub(crate) from: usize,
    pub(crate) id: u64,
    pub(crate) header: &'a RequestHeader,
    pub(crate) args: &'a [&'a [u8]],
    /// The receive buffer that holds the arguments, if they were passed by reference.
    pub(crate) buffer: Option<&'a Bytes>,
}

/// A reply in a [`ReplyBatch`].
pub struct ForwardedReply<'a> {
    pub(super) from: usize,
    pub(super) id: u64,
    /// The outcome of the request.
    pub part: PartOutcome,
    /// The encoded reply or the text of an error.
    pub bytes: &'a [u8],
    /// If present, the reply is this value as a bulk string, and `bytes` is empty.
    pub value: Option<&'a Bytes>,
}

struct BatchedReply {
    /// The number of the request.
    id: u64,
    part: PartOutcome,
    len: u32,
    /// True if the reply is the next shared value.
    is_shared: bool,
}

/// A request that awaits its reply from another core.
struct Outstanding {
    reply_position: ReplyPosition,
    request_bytes: u32,
    has_path: bool,
}

/// The state of the exchange with one other core.
#[derive(Default)]
struct CoreLink {
    /// Full batches that must be posted before the current one.
    full_batches: VecDeque<RequestBatch>,
    requests: RequestBatch,
    replies: ReplyBatch,
    messages: Vec<TxnMessage>,
    /// The return paths of the other core's unanswered requests, in ascending order.
    paths: VecDeque<NumberedPath>,
    is_stopped: bool,
    /// The requests from number `first_id` on. `None` marks one that completed before an earlier
    /// one.
    outstanding: VecDeque<Option<Outstanding>>,
    first_id: u64,
    outstanding_bytes: usize,
}

/// The links to all other cores.
#[derive(Default)]
pub(crate) struct CoreLinks {
    local_core: usize,
    links: Vec<CoreLink>,
    /// One bit per link that may have something to post, so that the cost of an event loop
    /// iteration does not grow with the number of cores.
    dirty: Vec<u64>,
    /// The count and total size of all outstanding requests.
    outstanding_count: usize,
    outstanding_bytes: usize,
    /// The number of outstanding requests that have a return path.
    pub(crate) path_count: usize,
    /// The emptied buffers of received batches.
    spares: Vec<Buffers>,
    /// See [`Core::offer`](crate::machine::Core::offer).
    pub(crate) offered: Option<Bytes>,
}

impl CoreLinks {
    pub(crate) fn new(local_core: usize, core_count: usize) -> Self {
        let link = |_| CoreLink {
            requests: RequestBatch::new(local_core),
            replies: ReplyBatch::new(local_core),
            ..CoreLink::default()
        };
        let dirty = vec![0; core_count.div_ceil(WORD_BITS)];
        Self { local_core, links: (0..core_count).map(link).collect(), dirty, ..Self::default() }
    }

    /// Returns the link to `core` and marks it as having something to post.
    #[inline]
    fn link_for_write(&mut self, core: usize) -> &mut CoreLink {
        self.dirty[core / WORD_BITS] |= 1 << (core % WORD_BITS);
        &mut self.links[core]
    }

    #[inline]
    pub(crate) fn outstanding_bytes(&self) -> usize {
        self.outstanding_bytes
    }

    pub(crate) const fn outstanding_count(&self) -> usize {
        self.outstanding_count
    }

    /// Returns true if a connection may send more requests to `core`. Always true for this core.
    #[inline]
    pub(crate) fn has_capacity(&self, core: usize) -> bool {
        let link = &self.links[core];
        link.outstanding.len() < REQUEST_COUNT_MAX && link.outstanding_bytes < REQUEST_BYTES_MAX
    }

    /// Adds a request to the next batch for `core`.
    #[inline(always)]
    pub(crate) fn send_request(
        &mut self,
        core: usize,
        reply_position: ReplyPosition,
        header: RequestHeader,
        args: &[&[u8]],
    ) {
        assert_ne!(core, self.local_core);
        self.link_for_write(core);
        let link = &mut self.links[core];
        if link.requests.is_full() {
            let next = RequestBatch::new(link.requests.from);
            link.full_batches.push_back(std::mem::replace(&mut link.requests, next));
        }
        if link.requests.buffers.requests.is_empty() {
            link.requests.first_id = link.first_id + link.outstanding.len() as u64;
            link.requests.buffers = self.spares.pop().unwrap_or_default();
        }
        let request_bytes = link.requests.buffers.push_request(header, args, self.offered.as_ref());
        link.outstanding.push_back(Some(Outstanding {
            reply_position,
            request_bytes,
            has_path: false,
        }));
        link.outstanding_bytes += request_bytes as usize;
        self.outstanding_bytes += request_bytes as usize;
        self.outstanding_count += 1;
    }

    /// See [`Core::attach_return_path`](crate::machine::Core::attach_return_path).
    pub(crate) fn attach_path(&mut self, core: usize, path: Arc<dyn ReturnPath>) {
        let link = &mut self.links[core];
        // A link to a stopped core has no requests.
        let Some(Some(request)) = link.outstanding.back_mut() else { return };
        request.has_path = true;
        self.path_count += 1;
        link.requests.buffers.paths.push((link.first_id + link.outstanding.len() as u64 - 1, path));
    }

    /// Keeps the return paths of a received batch until their replies are posted.
    pub(crate) fn accept_paths(&mut self, batch: &mut RequestBatch) {
        self.links[batch.from].paths.extend(batch.buffers.paths.drain(..));
    }

    /// Adds a reply to the next batch for `core`.
    pub(crate) fn send_reply(&mut self, core: usize, id: u64, part: PartOutcome, bytes: &[u8]) {
        self.reply_buffer(core).extend_from_slice(bytes);
        self.finish_reply(core, id, part, bytes.len());
    }

    /// Sends a reply without copying it into a batch.
    pub(crate) fn send_long_reply(&mut self, core: usize, id: u64, bytes: Vec<u8>) {
        self.links[core].paths.retain(|(number, _)| *number != id);
        self.send_txn_message(core, TxnMessage::LongReply(self.local_core, id, bytes));
    }

    /// Sends a transaction message to another core.
    pub(crate) fn send_txn_message(&mut self, core: usize, message: TxnMessage) {
        assert_ne!(core, self.local_core);
        self.link_for_write(core).messages.push(message);
    }

    pub(crate) fn is_stopped(&self, core: usize) -> bool {
        self.links[core].is_stopped
    }

    /// Returns the reply buffer of the next batch for `core`. After writing a reply to it, call
    /// [`CoreLinks::finish_reply`].
    #[inline(always)]
    pub(crate) fn reply_buffer(&mut self, core: usize) -> &mut Vec<u8> {
        let buffers = &mut self.links[core].replies.buffers;
        if buffers.bytes.capacity() == 0
            && buffers.replies.is_empty()
            && let Some(spare) = self.spares.pop()
        {
            *buffers = spare;
        }
        &mut buffers.bytes
    }

    /// Puts back a reply buffer that was taken.
    #[inline]
    pub(crate) fn restore_reply_buffer(&mut self, core: usize, bytes: Vec<u8>) {
        self.links[core].replies.buffers.bytes = bytes;
    }

    /// Adds the reply that occupies the last `len` bytes of the buffer.
    #[inline(always)]
    pub(crate) fn finish_reply(&mut self, core: usize, id: u64, part: PartOutcome, len: usize) {
        let len = u32::try_from(len).expect("a reply is below 4 GiB");
        assert!(part != PartOutcome::Wait, "a part that must wait is never sent as a reply");
        let reply = BatchedReply { id, part, len, is_shared: false };
        self.link_for_write(core).replies.buffers.replies.push(reply);
    }

    /// Adds a reply that consists of one value.
    pub(crate) fn send_value(&mut self, core: usize, id: u64, value: Bytes) {
        let buffers = &mut self.link_for_write(core).replies.buffers;
        buffers.replies.push(BatchedReply {
            id,
            part: PartOutcome::Reply,
            len: 0,
            is_shared: true,
        });
        buffers.shared.push(value);
    }

    /// Completes a request that `core` has answered, and returns its reply slot.
    #[inline]
    pub(crate) fn complete_request(&mut self, core: usize, id: u64) -> ReplyPosition {
        let link = &mut self.links[core];
        let index = usize::try_from(id - link.first_id).expect("the request index fits into usize");
        let Outstanding { reply_position, request_bytes, has_path } =
            link.outstanding[index].take().expect("a request gets only one reply");
        link.outstanding_bytes -= request_bytes as usize;
        self.outstanding_bytes -= request_bytes as usize;
        self.outstanding_count -= 1;
        self.path_count -= usize::from(has_path);
        while let Some(None) = link.outstanding.front() {
            link.outstanding.pop_front();
            link.first_id += 1;
        }
        reply_position
    }

    /// Keeps the buffers of a handled batch for reuse.
    pub(crate) fn recycle(&mut self, mail: Mail) {
        let (Mail::Requests(RequestBatch { mut buffers, .. })
        | Mail::Replies(ReplyBatch { mut buffers, .. })) = mail
        else {
            return;
        };
        let Buffers { requests, args, replies, bytes, shared, .. } = &mut buffers;
        let capacity = bytes.capacity().max(size_of_val(&args[..])).max(size_of_val(&replies[..]));
        if self.spares.len() < SPARE_COUNT_MAX && capacity <= SPARE_BYTES_MAX {
            requests.clear();
            args.clear();
            replies.clear();
            bytes.clear();
            shared.clear();
            self.spares.push(buffers);
        }
    }

    /// Abandons all requests to `core`, which has stopped. Returns their reply slots.
    pub(crate) fn abandon(&mut self, core: usize) -> Vec<ReplyPosition> {
        let link = &mut self.links[core];
        link.full_batches.clear();
        link.requests = RequestBatch::new(self.local_core);
        link.replies = ReplyBatch::new(self.local_core);
        link.messages.clear();
        link.paths.clear();
        self.path_count -= link.outstanding.iter().flatten().filter(|it| it.has_path).count();
        link.is_stopped = true;
        self.outstanding_bytes -= std::mem::take(&mut link.outstanding_bytes);
        self.outstanding_count -= link.outstanding.iter().flatten().count();
        link.first_id += link.outstanding.len() as u64;
        link.outstanding.drain(..).flatten().map(|request| request.reply_position).collect()
    }

    /// Posts the pending batches. `post` returns a batch if the mailbox is full. Returns true if
    /// any batch remains.
    pub(crate) fn post(&mut self, mut post: impl FnMut(usize, Mail) -> Option<Mail>) -> bool {
        let mut has_backlog = false;
        for (word, dirty) in self.dirty.iter_mut().enumerate() {
            let mut remaining = std::mem::take(dirty);
            while remaining != 0 {
                let bit = remaining.trailing_zeros() as usize;
                remaining &= remaining - 1;
                let core = word * WORD_BITS + bit;
                if !self.links[core].post(|mail| post(core, mail)) {
                    *dirty |= 1 << bit;
                    has_backlog = true;
                }
            }
        }
        has_backlog
    }
}

impl CoreLink {
    /// Posts batches until `post` rejects one. Returns true if none remains.
    fn post(&mut self, post: impl FnMut(Mail) -> Option<Mail>) -> bool {
        match std::iter::from_fn(|| self.take_mail()).find_map(post) {
            None => return true,
            Some(Mail::Replies(batch)) => self.replies = batch,
            Some(Mail::Transactions(batch)) => self.messages = batch.0,
            Some(Mail::Requests(batch)) => self.full_batches.push_front(batch),
        }
        false
    }

    /// Sends the replies that have a return path. Returns true if all replies were sent.
    fn answer_directly(&mut self, batch: &ReplyBatch) -> bool {
        let is_small = batch.buffers.replies.len() <= DIRECT_REPLY_COUNT_MAX;
        let mut is_answered = true;
        for ForwardedReply { id, part, bytes, value, .. } in batch.iter() {
            let position = self.paths.binary_search_by_key(&id, |(id, _)| *id);
            let path = position.ok().and_then(|position| self.paths.remove(position));
            // The client's core must remove any keyspace events from the reply.
            let is_encoded = part == PartOutcome::Reply
                && value.is_none()
                && published::detach(bytes).1.is_empty();
            is_answered &= is_small && is_encoded && path.is_some_and(|(_, path)| path.send(bytes));
        }
        is_answered
    }

    /// Takes the next batch. Replies and transaction messages go first, because they free
    /// resources.
    fn take_mail(&mut self) -> Option<Mail> {
        let from = self.requests.from;
        if !self.replies.buffers.replies.is_empty() {
            let mut batch = std::mem::replace(&mut self.replies, ReplyBatch::new(from));
            batch.is_answered = !self.paths.is_empty() && self.answer_directly(&batch);
            return Some(Mail::Replies(batch));
        }
        if !self.messages.is_empty() {
            return Some(Mail::Transactions(TransactionBatch(std::mem::take(&mut self.messages))));
        }
        if self.full_batches.is_empty() && !self.requests.buffers.requests.is_empty() {
            let batch = std::mem::replace(&mut self.requests, RequestBatch::new(from));
            return Some(Mail::Requests(batch));
        }
        self.full_batches.pop_front().map(Mail::Requests)
    }
}

impl RequestBatch {
    /// Returns the number of requests that have not been served yet.
    pub fn remaining(&self) -> usize {
        self.buffers.requests.len() - self.cursor.request
    }

    /// Serves the requests in order on `core`, prefetching the records of upcoming ones. Stops
    /// after a request for which `serve` returns false, and resumes there on the next call.
    pub(crate) fn serve_each<W>(
        &mut self,
        core: &mut W,
        prefetch: impl Fn(&mut W, &[Token]),
        serve: impl Fn(&mut W, &ForwardedRequest<'_>) -> bool,
    ) {
        let Self { from, first_id, buffers, cursor } = self;
        let mut args: SmallVec<[&[u8]; 8]> = SmallVec::new();
        for requests in buffers.requests[cursor.request..].chunks(PREFETCH_COUNT) {
            if requests.len() > 1 {
                let tokens: ArrayVec<Token, PREFETCH_COUNT> =
                    requests.iter().map(|it| it.header.token).collect();
                prefetch(core, &tokens);
            }
            for BatchedRequest { header, arg_count, is_shared } in requests {
                let buffer = is_shared.then(|| &buffers.shared[cursor.shared]);
                let shared: &[u8] = buffer.map_or(&[], |it| it);
                let spans = &buffers.args[cursor.arg..][..*arg_count as usize];
                if args.len() < spans.len() {
                    args.resize(spans.len(), &[]);
                }
                let args = &mut args[..spans.len()];
                for (arg, span) in args.iter_mut().zip(spans) {
                    *arg = span.get(&buffers.bytes, shared);
                }
                let id = *first_id + cursor.request as u64;
                cursor.request += 1;
                cursor.arg += spans.len();
                cursor.shared += usize::from(*is_shared);
                if !serve(core, &ForwardedRequest { from: *from, id, header, args, buffer }) {
                    return;
                }
            }
        }
    }

    fn is_full(&self) -> bool {
        self.buffers.requests.len() >= BATCH_COUNT_MAX
            || self.buffers.bytes.len() >= BATCH_BYTES_MAX
    }

    fn new(from: usize) -> Self {
        Self { from, ..Self::default() }
    }
}

impl ReplyBatch {
    fn new(from: usize) -> Self {
        Self { from, ..Self::default() }
    }

    /// Returns the replies in the order of their completion.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = ForwardedReply<'_>> {
        let (mut rest, mut values) = (&self.buffers.bytes[..], self.buffers.shared.iter());
        self.buffers.replies.iter().map(move |&BatchedReply { id, part, len, is_shared }| {
            let bytes = rest.split_off(..len as usize).expect("a batch contains all its replies");
            let value = if is_shared { values.next() } else { None };
            ForwardedReply { from: self.from, id, part, bytes, value }
        })
    }
}

impl Buffers {
    /// Adds a request, by reference if it is large and lies in `offered`. Returns its size in bytes.
    #[inline(always)]
    fn push_request(
        &mut self,
        header: RequestHeader,
        args: &[&[u8]],
        offered: Option<&Bytes>,
    ) -> u32 {
        let (shared, mut request_bytes) = (worth_sharing(args, offered), 0);
        for arg in args {
            self.args.push(Span::new(arg, &mut self.bytes, shared));
            // The parser keeps a request below 2 GiB, so the cast is lossless.
            request_bytes += arg.len() as u32;
        }
        if let Some(buffer) = shared {
            self.shared.push(buffer.clone());
        }
        self.requests.push(BatchedRequest {
            header,
            arg_count: args.len() as u32,
            is_shared: shared.is_some(),
        });
        request_bytes
    }
}
