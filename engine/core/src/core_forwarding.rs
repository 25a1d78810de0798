//! Batches requests for keys that other cores of this node own. Requests accumulate while a core
//! serves its clients. They are posted once per event loop iteration, in one batch per core, and
//! the replies return in batches as well.
//!
//! # Invariants
//!
//! - Requests to one core are numbered in the order in which they are posted, and start in that
//!   order. A reply carries its request's number, because a request that waits for the disk
//!   completes out of order. Each request gets exactly one reply.
//! - Outstanding requests to one core are bounded in count and bytes. At the limit, connections
//!   with requests for that core are paused until replies arrive.

use std::collections::VecDeque;

use gridkv_cluster::Token;
use smallvec::SmallVec;

use crate::reply_to::{PartOutcome, ReplySlot, ReplyTo};
use crate::request::RequestHeader;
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
const PREFETCH_COUNT: usize = 16;
/// The number of links that one word of [`CoreLinks::dirty`] covers.
const WORD_BITS: usize = u64::BITS as usize;

/// A batch from one core to another. Batches between two cores must arrive in order.
pub enum Mail {
    /// For [`Core::serve_batch`](crate::machine::Core::serve_batch).
    Requests(RequestBatch),
    /// For [`Core::match_replies`](crate::machine::Core::match_replies).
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
}

/// A batch of requests for keys that the receiving core owns.
#[derive(Default)]
pub struct RequestBatch {
    from: usize,
    /// The number of the first request.
    first_id: u64,
    requests: Vec<BatchedRequest>,
    /// The lengths of all arguments, in order.
    arg_lengths: Vec<u32>,
    /// The arguments, concatenated.
    bytes: Vec<u8>,
    cursor: BatchCursor,
}

/// The next request to serve, as offsets into the vectors of a [`RequestBatch`].
#[derive(Clone, Copy, Default)]
struct BatchCursor {
    request: usize,
    arg: usize,
    byte: usize,
}

/// A batch of replies, one per request.
#[derive(Default)]
pub struct ReplyBatch {
    from: usize,
    parts: Vec<BatchedReply>,
    /// The bytes of the parts, concatenated.
    bytes: Vec<u8>,
}

struct BatchedReply {
    /// The number of the request.
    id: u64,
    part: PartOutcome,
    len: u32,
}

/// A request that awaits its reply from another core.
struct Outstanding {
    reply_slot: ReplySlot,
    request_bytes: u32,
}

/// The state of the exchange with one other core.
#[derive(Default)]
struct CoreLink {
    /// Full batches that must be posted before the current one.
    full_batches: VecDeque<RequestBatch>,
    requests: RequestBatch,
    replies: ReplyBatch,
    messages: Vec<TxnMessage>,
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
    pub(crate) fn send_request(
        &mut self,
        core: usize,
        reply_slot: ReplySlot,
        header: RequestHeader,
        args: &[&[u8]],
    ) {
        assert_ne!(core, self.local_core);
        let link = self.link_for_write(core);
        if link.requests.is_full() {
            let next = RequestBatch::new(link.requests.from);
            link.full_batches.push_back(std::mem::replace(&mut link.requests, next));
        }
        if link.requests.requests.is_empty() {
            link.requests.first_id = link.first_id + link.outstanding.len() as u64;
        }
        let mut request_bytes = 0;
        for arg in args {
            let len = u32::try_from(arg.len()).expect("an argument is below 2 GiB");
            link.requests.arg_lengths.push(len);
            link.requests.bytes.extend_from_slice(arg);
            request_bytes += len;
        }
        let arg_count = u32::try_from(args.len()).expect("bounded by the parser");
        link.requests.requests.push(BatchedRequest { header, arg_count });
        link.outstanding.push_back(Some(Outstanding { reply_slot, request_bytes }));
        link.outstanding_bytes += request_bytes as usize;
        self.outstanding_bytes += request_bytes as usize;
        self.outstanding_count += 1;
    }

    /// Adds a reply to the next batch for `core`.
    pub(crate) fn send_reply(&mut self, core: usize, id: u64, part: PartOutcome, bytes: &[u8]) {
        let replies = &mut self.link_for_write(core).replies;
        replies.bytes.extend_from_slice(bytes);
        replies.push(id, part, bytes.len());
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
    pub(crate) fn reply_buffer(&mut self, core: usize) -> &mut Vec<u8> {
        &mut self.links[core].replies.bytes
    }

    /// Adds the reply that occupies the last `len` bytes of the buffer.
    pub(crate) fn finish_reply(&mut self, core: usize, id: u64, part: PartOutcome, len: usize) {
        self.link_for_write(core).replies.push(id, part, len);
    }

    /// Matches the replies of a batch with their reply slots.
    pub(crate) fn match_replies<'a>(
        &mut self,
        batch: &'a ReplyBatch,
    ) -> Vec<(ReplySlot, PartOutcome, &'a [u8])> {
        let link = &mut self.links[batch.from];
        let mut replies = Vec::with_capacity(batch.parts.len());
        self.outstanding_count -= batch.parts.len();
        let mut bytes = &batch.bytes[..];
        for &BatchedReply { id, part, len } in &batch.parts {
            let index =
                usize::try_from(id - link.first_id).expect("the request index fits into usize");
            let Outstanding { reply_slot, request_bytes } =
                link.outstanding[index].take().expect("a request gets only one reply");
            link.outstanding_bytes -= request_bytes as usize;
            self.outstanding_bytes -= request_bytes as usize;
            while let Some(None) = link.outstanding.front() {
                link.outstanding.pop_front();
                link.first_id += 1;
            }
            let reply = bytes.split_off(..len as usize).expect("a batch contains all its replies");
            replies.push((reply_slot, part, reply));
        }
        replies
    }

    /// Abandons all requests to `core`, which has stopped. Returns their reply slots.
    pub(crate) fn abandon(&mut self, core: usize) -> Vec<ReplySlot> {
        let link = &mut self.links[core];
        link.full_batches.clear();
        link.requests = RequestBatch::new(self.local_core);
        link.replies = ReplyBatch::new(self.local_core);
        link.messages.clear();
        link.is_stopped = true;
        self.outstanding_bytes -= std::mem::take(&mut link.outstanding_bytes);
        self.outstanding_count -= link.outstanding.iter().flatten().count();
        link.first_id += link.outstanding.len() as u64;
        link.outstanding.drain(..).flatten().map(|request| request.reply_slot).collect()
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

    /// Takes the next batch. Replies and transaction messages go first, because they free
    /// resources.
    fn take_mail(&mut self) -> Option<Mail> {
        let from = self.requests.from;
        if !self.replies.parts.is_empty() {
            let batch = std::mem::replace(&mut self.replies, ReplyBatch::new(from));
            return Some(Mail::Replies(batch));
        }
        if !self.messages.is_empty() {
            return Some(Mail::Transactions(TransactionBatch(std::mem::take(&mut self.messages))));
        }
        if self.full_batches.is_empty() && !self.requests.requests.is_empty() {
            let batch = std::mem::replace(&mut self.requests, RequestBatch::new(from));
            return Some(Mail::Requests(batch));
        }
        self.full_batches.pop_front().map(Mail::Requests)
    }
}

impl RequestBatch {
    /// Returns the number of requests that have not been served yet.
    pub fn remaining(&self) -> usize {
        self.requests.len() - self.cursor.request
    }

    /// Serves the requests in order on `core`, prefetching the records of upcoming ones. Stops
    /// after a request for which `serve` returns false, and resumes there on the next call.
    pub(crate) fn serve_each<W>(
        &mut self,
        core: &mut W,
        prefetch: impl Fn(&mut W, &[Token]),
        serve: impl Fn(&mut W, ReplyTo, RequestHeader, &[&[u8]]) -> bool,
    ) {
        let mut cursor = self.cursor;
        'batch: for requests in self.requests[cursor.request..].chunks(PREFETCH_COUNT) {
            let tokens: SmallVec<[Token; PREFETCH_COUNT]> =
                requests.iter().map(|it| it.header.token).collect();
            prefetch(core, &tokens);
            for request in requests {
                let mut args: SmallVec<[&[u8]; 8]> = SmallVec::new();
                for &len in &self.arg_lengths[cursor.arg..][..request.arg_count as usize] {
                    args.push(&self.bytes[cursor.byte..][..len as usize]);
                    cursor.byte += len as usize;
                }
                let id = self.first_id + cursor.request as u64;
                cursor.arg += args.len();
                cursor.request += 1;
                if !serve(core, ReplyTo::Core { core: self.from, id }, request.header, &args) {
                    break 'batch;
                }
            }
        }
        self.cursor = cursor;
    }

    fn is_full(&self) -> bool {
        self.requests.len() >= BATCH_COUNT_MAX || self.bytes.len() >= BATCH_BYTES_MAX
    }

    fn new(from: usize) -> Self {
        Self { from, ..Self::default() }
    }
}

impl ReplyBatch {
    fn new(from: usize) -> Self {
        Self { from, ..Self::default() }
    }

    /// Adds the reply that occupies the last `len` bytes of the buffer.
    fn push(&mut self, id: u64, part: PartOutcome, len: usize) {
        let len = u32::try_from(len).expect("a reply is below 4 GiB");
        assert!(part != PartOutcome::Wait, "a part that must wait is never sent as a reply");
        self.parts.push(BatchedReply { id, part, len });
    }
}
