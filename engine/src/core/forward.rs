//! Requests for keys of other cores. They are collected while a core serves its clients, posted
//! once a turn in one batch per core, and answered in one batch.
//!
//! # Invariants
//!
//! - Requests to one core are numbered in the order in which they are posted, and begun in that
//!   order. An answer carries its request's number, since a request that waits for a disk is
//!   answered later. Each request is answered once.
//! - Unanswered requests to one core are bounded in number and bytes. Beyond that, connections with
//!   requests for that core are not served until answers arrive.

use std::collections::VecDeque;
use std::time::Instant;

use crossbeam_channel::TrySendError;
use gridkv_cluster::Token;
use gridkv_cluster::replication::Level;
use gridkv_core::resp::Protocol;
use smallvec::SmallVec;

use super::account::Effort;
use super::commands::{Command, Flag};
use super::disk_queue::Parked;
use super::replication::Incoming;
use super::reply_to::{Asker, Part, Waiter};
use super::request::Request;
use crate::runtime::World;
use crate::runtime::mailbox::Message;
use crate::server::block::trip::Trip;

/// Largest number of unanswered requests to one core.
const REQUEST_COUNT_MAX: usize = 16 << 10;
/// Largest number of bytes of unanswered requests to one core.
const REQUEST_BYTES_MAX: usize = 32 << 20;

/// Bounds on the requests and bytes of a batch, beyond which no request is added: a core serves whole
/// batches, and has other work to do.
const BATCH_COUNT_MAX: usize = 512;
const BATCH_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy)]
pub(crate) struct About {
    pub(crate) command: &'static Command,
    pub(crate) protocol: Protocol,
    pub(crate) token: Token,
    pub(crate) level: Level,
}

struct Forwarded {
    about: About,
    argument_count: u32,
}

pub(crate) struct Requests {
    from: usize,
    /// The number of the first request.
    first_id: u64,
    requests: Vec<Forwarded>,
    /// Lengths of all arguments, in order.
    lengths: Vec<u32>,
    /// The arguments, one after the other.
    bytes: Vec<u8>,
    /// How far the batch was served: the numbers of requests, of lengths and of bytes.
    served: (usize, usize, usize),
}

/// A batch of answers, to as many requests.
pub(crate) struct Answers {
    from: usize,
    /// Parts of replies, each with the number of its request.
    parts: Vec<(u64, AnswerPart)>,
    bytes: Vec<u8>,
}

enum AnswerPart {
    /// The length of the reply in the batch, in bytes.
    Reply(u32),
    Count(bool),
    /// The length of an error text in the batch, in bytes.
    Failed(u32),
}

/// The state of the exchange with one other core.
struct CoreLink {
    /// Full batches, which wait to be posted before the current one.
    full: VecDeque<Requests>,
    requests: Requests,
    answers: Answers,
    /// Blocks to send there.
    trips: Vec<Trip>,
    /// The receivers for the requests from number `base` on, with the bytes of each request; `None`
    /// for requests that were answered before an earlier one.
    waiting: VecDeque<Option<(Waiter, u32)>>,
    base: u64,
    waiting_bytes: usize,
}

/// The links to all other cores.
pub(crate) struct CoreLinks {
    own: usize,
    links: Vec<CoreLink>,
    /// Bytes of all unanswered requests.
    waiting_bytes: usize,
}

impl CoreLinks {
    pub(crate) fn new(own: usize, core_count: usize) -> Self {
        let link = |_| CoreLink {
            full: VecDeque::new(),
            requests: Requests::empty(own),
            answers: Answers::empty(own),
            trips: Vec::new(),
            waiting: VecDeque::new(),
            base: 0,
            waiting_bytes: 0,
        };
        Self { own, links: (0..core_count).map(link).collect(), waiting_bytes: 0 }
    }

    #[inline]
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// The number of requests without an answer, roughly: answers may arrive out of order.
    pub(crate) fn waiting_count(&self) -> usize {
        self.links.iter().map(|link| link.waiting.len()).sum()
    }

    /// Whether a connection may send more requests to that core. The own core always has room.
    #[inline]
    pub(crate) fn has_room(&self, core: usize) -> bool {
        let link = &self.links[core];
        link.waiting.len() < REQUEST_COUNT_MAX && link.waiting_bytes < REQUEST_BYTES_MAX
    }

    /// Adds a request to the next batch for `core`.
    pub(crate) fn request(
        &mut self,
        core: usize,
        waiter: Waiter,
        about: About,
        arguments: &[&[u8]],
    ) {
        assert_ne!(core, self.own);
        let link = &mut self.links[core];
        if link.requests.is_full() {
            let full = std::mem::replace(&mut link.requests, Requests::empty(self.own));
            link.full.push_back(full);
        }
        if link.requests.requests.is_empty() {
            link.requests.first_id = link.base + link.waiting.len() as u64;
        }
        let mut request_bytes = 0;
        for argument in arguments {
            let len = u32::try_from(argument.len()).expect("an argument is below 2 GiB");
            link.requests.lengths.push(len);
            link.requests.bytes.extend_from_slice(argument);
            request_bytes += len;
        }
        let argument_count = u32::try_from(arguments.len()).expect("bounded by the parser");
        link.requests.requests.push(Forwarded { about, argument_count });
        link.waiting.push_back(Some((waiter, request_bytes)));
        link.waiting_bytes += request_bytes as usize;
        self.waiting_bytes += request_bytes as usize;
    }

    /// Adds an answer to the next batch for `core`.
    pub(crate) fn answer(&mut self, core: usize, id: u64, part: Part, bytes: &[u8]) {
        let answers = &mut self.links[core].answers;
        answers.bytes.extend_from_slice(bytes);
        answers.add(id, part, bytes.len());
    }

    /// Sends a block to another core.
    pub(crate) fn send(&mut self, core: usize, trip: Trip) {
        assert_ne!(core, self.own);
        self.links[core].trips.push(trip);
    }

    /// Matches the answers of a batch with their receivers.
    pub(crate) fn take_answers<'a>(&mut self, batch: &'a Answers) -> Vec<(Waiter, Part, &'a [u8])> {
        let link = &mut self.links[batch.from];
        let mut answers = Vec::with_capacity(batch.parts.len());
        let mut bytes = &batch.bytes[..];
        for (id, part) in &batch.parts {
            let index = usize::try_from(id - link.base).expect("requests are counted with usize");
            let (waiter, request_bytes) =
                link.waiting[index].take().expect("a request is answered once");
            link.waiting_bytes -= request_bytes as usize;
            self.waiting_bytes -= request_bytes as usize;
            while let Some(None) = link.waiting.front() {
                link.waiting.pop_front();
                link.base += 1;
            }
            let (part, len) = match *part {
                AnswerPart::Reply(len) => (Part::Reply, len),
                AnswerPart::Count(counted) => (Part::Count(counted), 0),
                AnswerPart::Failed(len) => (Part::Failed, len),
            };
            let (own, rest) = bytes.split_at(len as usize);
            bytes = rest;
            answers.push((waiter, part, own));
        }
        answers
    }

    /// Gives up all requests to `core`, which has stopped. Returns their receivers.
    pub(crate) fn give_up(&mut self, core: usize) -> Vec<Waiter> {
        let link = &mut self.links[core];
        link.full.clear();
        link.requests = Requests::empty(self.own);
        link.answers = Answers::empty(self.own);
        link.trips.clear();
        self.waiting_bytes -= std::mem::take(&mut link.waiting_bytes);
        link.base += link.waiting.len() as u64;
        link.waiting.drain(..).flatten().map(|(waiter, _)| waiter).collect()
    }

    /// Posts the batches. Returns whether a core's mailbox was full, so that its batch still waits.
    pub(crate) fn post(
        &mut self,
        mut post: impl FnMut(usize, Message) -> Result<(), TrySendError<Message>>,
    ) -> bool {
        let mut is_behind = false;
        for (core, link) in self.links.iter_mut().enumerate() {
            while let Some(batch) = link.full.pop_front() {
                let refused = post(core, Message::Requests(batch));
                if let Some(Message::Requests(batch)) = still_full(refused) {
                    link.full.push_front(batch);
                    is_behind = true;
                    break;
                }
            }
            if link.full.is_empty() && !link.requests.requests.is_empty() {
                let batch = std::mem::replace(&mut link.requests, Requests::empty(self.own));
                let refused = post(core, Message::Requests(batch));
                if let Some(Message::Requests(batch)) = still_full(refused) {
                    link.requests = batch;
                    is_behind = true;
                }
            }
            if !link.answers.parts.is_empty() {
                let batch = std::mem::replace(&mut link.answers, Answers::empty(self.own));
                let refused = post(core, Message::Answers(batch));
                if let Some(Message::Answers(batch)) = still_full(refused) {
                    link.answers = batch;
                    is_behind = true;
                }
            }
            if !link.trips.is_empty() {
                let refused = post(core, Message::Trips(std::mem::take(&mut link.trips)));
                if let Some(Message::Trips(trips)) = still_full(refused) {
                    link.trips = trips;
                    is_behind = true;
                }
            }
        }
        is_behind
    }
}

/// Returns the message if the mailbox was full. Messages to a core that has stopped are dropped:
/// all cores are told that it has stopped, and then give up their requests to it.
fn still_full(result: Result<(), TrySendError<Message>>) -> Option<Message> {
    match result {
        Err(TrySendError::Full(message)) => Some(message),
        Ok(()) | Err(TrySendError::Disconnected(_)) => None,
    }
}

impl Requests {
    /// The number of requests that are still to be served.
    pub(crate) fn count(&self) -> usize {
        self.requests.len() - self.served.0
    }

    /// Makes `world` serve the requests, in order, and prefetch the records of the next ones. It stops behind one
    /// for which `serve` returns false, and goes on there when it is called again.
    pub(crate) fn for_each<W>(
        &mut self,
        world: &mut W,
        prefetch: impl Fn(&mut W, &[Token]),
        serve: impl Fn(&mut W, Asker, About, &[&[u8]]) -> bool,
    ) {
        let (mut at, mut length_at, mut byte_at) = self.served;
        let mut goes_on = true;
        while goes_on && at < self.requests.len() {
            let requests = &self.requests[at..self.requests.len().min(at + 16)];
            let tokens: SmallVec<[Token; 16]> = requests.iter().map(|it| it.about.token).collect();
            prefetch(world, &tokens);
            for request in requests {
                let mut arguments: SmallVec<[&[u8]; 8]> = SmallVec::new();
                let length_end = length_at + request.argument_count as usize;
                for len in &self.lengths[length_at..length_end] {
                    let end = byte_at + *len as usize;
                    arguments.push(&self.bytes[byte_at..end]);
                    byte_at = end;
                }
                length_at = length_end;
                let asker = Asker::Core { core: self.from, id: self.first_id + at as u64 };
                at += 1;
                goes_on = serve(world, asker, request.about, &arguments);
                if !goes_on {
                    break;
                }
            }
        }
        self.served = (at, length_at, byte_at);
    }

    fn is_full(&self) -> bool {
        self.requests.len() >= BATCH_COUNT_MAX || self.bytes.len() >= BATCH_BYTES_MAX
    }

    fn empty(from: usize) -> Self {
        let (requests, lengths, bytes) = (Vec::new(), Vec::new(), Vec::new());
        Self { from, first_id: 0, requests, lengths, bytes, served: (0, 0, 0) }
    }
}

impl Answers {
    fn empty(from: usize) -> Self {
        Self { from, parts: Vec::new(), bytes: Vec::new() }
    }

    /// Adds the answer whose `len` bytes were written last.
    fn add(&mut self, id: u64, part: Part, len: usize) {
        let len = u32::try_from(len).expect("a reply is below 4 GiB");
        let part = match part {
            Part::Reply => AnswerPart::Reply(len),
            Part::Count(counted) => AnswerPart::Count(counted),
            Part::Failed => AnswerPart::Failed(len),
            Part::Wait => unreachable!("what waits has no answer yet"),
        };
        self.parts.push((id, part));
    }
}

impl World {
    /// Serves another core's batch from this core's shards: all of it, or as much as is right in one turn.
    pub(crate) fn serve(&mut self, batch: &mut Requests) {
        let prefetch = |world: &mut Self, tokens: &[Token]| world.shards.prefetch(tokens);
        batch.for_each(self, prefetch, |world, asker, about, arguments| {
            world.effort.add(Effort::REQUEST);
            if about.command.has(Flag::Fast) {
                world.serve_one(asker, about, arguments);
            } else {
                let before = Instant::now();
                world.serve_one(asker, about, arguments);
                world.effort.add_time(before.elapsed());
            }
            !world.effort.is_spent()
        });
    }

    /// Runs one request of another core, or parks it. Its answer is posted, or held.
    fn serve_one(&mut self, asker: Asker, about: About, arguments: &[&[u8]]) {
        let About { command, protocol, token, level } = about;
        let Asker::Core { core, id } = asker else { unreachable!("another core asks") };
        if self.is_replicated() {
            let copied = Request::new(&self.waiting, asker, command, protocol, token, arguments);
            return self.ask_cluster(Incoming::request(copied, level));
        }
        let park = || {
            Parked::Request(Request::new(&self.waiting, asker, command, protocol, token, arguments))
        };
        if self.parking.holds_up(token) {
            return self.parking.queue(token, park());
        }
        let answers = &mut self.links.links[core].answers;
        let before = answers.bytes.len();
        let shard = self.shards.of(token);
        let part = command.run_part(shard, token, arguments, &mut answers.bytes, protocol);
        if part == Part::Wait {
            return self.park(token, park());
        }
        match shard.take_hold() {
            None => answers.add(id, part, answers.bytes.len() - before),
            Some(hold) => {
                self.held.part(hold, asker, part, &answers.bytes[before..]);
                answers.bytes.truncate(before);
            }
        }
    }
}
