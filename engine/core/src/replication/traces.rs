//! Times of single operations, on all nodes that take part in them.
//!
//! One in so many keys is traced. Each node chooses by the same hash of the key, so all of them trace the same
//! operations without a word about it on the wire. The number of an operation is in the messages about it.
//!
//! | span | seen by | begins | ends |
//! |---|---|---|---|
//! | [`Part::Whole`] | the node that coordinates it | with the operation | with its outcome |
//! | [`Part::Asked`] | the same node, for each replica | with the message to it | with its answer |
//! | [`Part::Served`] | a replica | with the message | when the answer leaves: its log is durable |
//! | [`Part::Handed`] | a node that hands a command over | with the command | with the reply |
//!
//! An answer that comes after the outcome still counts: the slowest replica is often what is looked for. Agreed
//! changes of a key share a round, whose number then stands for each of them. Times have the resolution of a
//! core's turns. What is never answered is not reported.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use gridkv_cluster::replication::{OpId, op_of};
use gridkv_cluster::wire::message::{Ask, AskKind, RequestId};
use gridkv_cluster::{Instant, NodeId};
use xxhash_rust::xxh3::xxh3_64;

use crate::reply_to::LinkId;

/// Largest number of spans that have not ended, and of bytes of a key.
const OPEN_COUNT_MAX: usize = 1_024;
const KEY_BYTES_MAX: usize = 128;

/// Time after which an answer is no longer waited for.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(10);

/// The part of an operation that a span covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// An operation of this core's coordinator.
    Whole(OpId),
    /// A request to one replica.
    Asked(RequestId, NodeId),
    /// A peer's request to a replica here.
    Served(RequestId, LinkId),
    /// The number is that of the command.
    Handed(u64, NodeId),
}

/// A part of an operation, with its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The part of the operation that was timed.
    pub part: Part,
    /// The number that all nodes know the operation by; of a command that was handed over, its own number.
    pub operation: OpId,
    /// The command, or the kind of message.
    pub name: &'static str,
    /// The key of the operation.
    pub key: Vec<u8>,
    /// The start of the part.
    pub began: Instant,
    /// Its length.
    pub took: Duration,
    /// One word for its outcome.
    pub end: &'static str,
}

/// A span that has not ended.
struct Open {
    operation: OpId,
    name: &'static str,
    key: Vec<u8>,
    began: Instant,
}

/// The traced operations of one core.
#[derive(Default)]
pub(super) struct Traces {
    /// One in so many keys is traced; 0 for none.
    one_in: u64,
    open: BTreeMap<Part, Open>,
    ended: VecDeque<Span>,
}

impl Traces {
    pub(super) fn set_sample(&mut self, one_in: u64) {
        self.one_in = one_in;
        self.open.clear();
    }

    #[inline]
    fn is_traced(&self, key: &[u8]) -> bool {
        self.one_in > 0 && xxh3_64(key).is_multiple_of(self.one_in)
    }

    /// Begins a span, if its key is traced.
    #[inline]
    pub(super) fn begin(&mut self, now: Instant, part: Part, name: &'static str, key: &[u8]) {
        if self.is_traced(key) {
            self.open(now, part, name, key);
        }
    }

    #[cold]
    fn open(&mut self, now: Instant, part: Part, name: &'static str, key: &[u8]) {
        if self.open.len() >= OPEN_COUNT_MAX {
            self.open.retain(|_, open| open.began + GIVEN_UP_AFTER > now);
        }
        if self.open.len() >= OPEN_COUNT_MAX {
            return;
        }
        let key = key[..key.len().min(KEY_BYTES_MAX)].to_vec();
        let operation = match part {
            Part::Whole(op) => op,
            Part::Asked(request, _) | Part::Served(request, _) => op_of(request).0,
            Part::Handed(command, _) => OpId(command),
        };
        self.open.insert(part, Open { operation, name, key, began: now });
    }

    /// Begins the spans of a message to replicas.
    pub(super) fn ask(&mut self, now: Instant, to: &[NodeId], ask: Ask, key: &[u8]) {
        let Some(name) = name_of(ask.kind).filter(|_| self.is_traced(key)) else { return };
        if matches!(ask.kind, AskKind::Prepare | AskKind::Accept) {
            self.join_round(op_of(ask.request).0, key);
        }
        to.iter().for_each(|node| self.open(now, Part::Asked(ask.request, *node), name, key));
    }

    /// Gives the changes of a key the number of their round.
    fn join_round(&mut self, round: OpId, key: &[u8]) {
        for (part, open) in &mut self.open {
            if matches!(part, Part::Whole(_)) && open.key == key[..key.len().min(KEY_BYTES_MAX)] {
                open.operation = round;
            }
        }
    }

    /// Begins the span of a peer's message to a replica.
    pub(super) fn serve(&mut self, now: Instant, link: LinkId, ask: Ask, key: &[u8]) {
        if let Some(name) = name_of(ask.kind) {
            self.begin(now, Part::Served(ask.request, link), name, key);
        }
    }

    /// Ends a span, if there is one.
    #[inline]
    pub(super) fn end(&mut self, now: Instant, part: Part, end: &'static str) {
        if !self.open.is_empty()
            && let Some(Open { operation, name, key, began }) = self.open.remove(&part)
        {
            let took = now.saturating_since(began);
            self.ended.push_back(Span { part, operation, name, key, began, took, end });
        }
    }

    /// The next span that has ended.
    pub(super) fn poll(&mut self) -> Option<Span> {
        self.ended.pop_front()
    }
}

/// The name of a message about a key; `None` for one that belongs to no operation of a client.
const fn name_of(kind: AskKind) -> Option<&'static str> {
    match kind.in_full() {
        AskKind::Write => Some("write"),
        AskKind::Read => Some("read"),
        AskKind::Prepare => Some("prepare"),
        AskKind::Accept => Some("accept"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ask(request: RequestId, kind: AskKind) -> Ask {
        Ask { request, epoch: 1, kind }
    }

    fn at(millis: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn answer_after_the_outcome_is_still_timed() {
        let mut traces = Traces::default();
        traces.set_sample(1);
        traces.begin(at(0), Part::Whole(OpId(7)), "set", b"k");
        traces.ask(at(0), &[NodeId(1), NodeId(2)], ask(7 << 8, AskKind::Write), b"k");
        traces.end(at(1), Part::Asked(7 << 8, NodeId(1)), "answered");
        traces.end(at(1), Part::Whole(OpId(7)), "done");
        traces.end(at(90), Part::Asked(7 << 8, NodeId(2)), "answered");
        traces.end(at(91), Part::Asked(7 << 8, NodeId(2)), "answered");
        let spans: Vec<Span> = std::iter::from_fn(|| traces.poll()).collect();
        let times: Vec<u128> = spans.iter().map(|span| span.took.as_millis()).collect();
        assert_eq!(times, [1, 1, 90]);
        assert!(spans.iter().all(|span| span.operation == OpId(7)));
    }

    #[test]
    fn changes_have_the_number_of_their_round() {
        let mut traces = Traces::default();
        traces.set_sample(1);
        for (op, key) in [(1, b"a"), (2, b"a"), (3, b"b")] {
            traces.begin(at(0), Part::Whole(OpId(op)), "incr", key);
        }
        traces.ask(at(0), &[], ask(9 << 8, AskKind::Prepare), b"a");
        (1..4).for_each(|op| traces.end(at(1), Part::Whole(OpId(op)), "done"));
        let numbers: Vec<u64> = std::iter::from_fn(|| Some(traces.poll()?.operation.0)).collect();
        assert_eq!(numbers, [9, 9, 3]);
    }

    #[test]
    fn nodes_choose_same_keys_and_hold_bounded_number() {
        let chosen = |one_in: u64| {
            let mut traces = Traces::default();
            traces.set_sample(one_in);
            for number in 0..10_000_u64 {
                let key = number.to_le_bytes();
                traces.begin(at(0), Part::Whole(OpId(number)), "set", &key);
            }
            traces.open.into_keys().collect::<Vec<_>>()
        };
        assert_eq!(chosen(100), chosen(100));
        assert!((50..200).contains(&chosen(100).len()), "one in a hundred");
        assert_eq!((chosen(0).len(), chosen(1).len()), (0, OPEN_COUNT_MAX));
    }
}
