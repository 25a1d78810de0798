//! Times sampled operations on all nodes that take part in them.
//!
//! One in N keys is traced. Every node samples by the same hash of the key, so all nodes trace the
//! same operations without any flag on the wire. The messages of an operation already carry its ID.
//!
//! | span | recorded by | starts | ends |
//! |---|---|---|---|
//! | [`SpanPart::Operation`] | the coordinator | with the operation | with its outcome |
//! | [`SpanPart::ReplicaRequest`] | the coordinator | with the request | with the reply |
//! | [`SpanPart::Served`] | a replica | with the request | when the reply is durable and sent |
//! | [`SpanPart::Forwarded`] | a node that forwards a request | with the request | with the reply |
//!
//! A reply that arrives after the outcome is still recorded, because the slowest replica is often
//! the one of interest.  Times have the resolution of an event loop iteration. A request that
//! never gets a reply is not reported.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use gridkv_cluster::quorum::{OpId, split_request_id};
use gridkv_cluster::wire::message::{PeerRequest, PeerRequestKind, RequestId};
use gridkv_cluster::{Instant, NodeId};
use xxhash_rust::xxh3::xxh3_64;

use crate::reply_to::LinkId;

/// Maximum number of open spans. Further spans are dropped.
const OPEN_COUNT_MAX: usize = 1_024;
/// Longer keys are truncated in spans.
const KEY_BYTES_MAX: usize = 128;

/// Time after which an open span may be discarded.
const SPAN_TIMEOUT: Duration = Duration::from_secs(10);

/// Identifies a span by the part of an operation that it covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpanPart {
    /// An operation of this core's coordinator.
    Operation(OpId),
    /// A request to one replica.
    ReplicaRequest(RequestId, NodeId),
    /// A peer's request to a local replica.
    Served(RequestId, LinkId),
    /// A request forwarded to another node, with its forwarding ID.
    Forwarded(u64, NodeId),
}

/// How a part of an operation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanOutcome {
    /// The operation succeeded.
    Done,
    /// The request got a reply.
    Answered,
    /// The operation was forwarded to another node.
    Forwarded,
    /// The operation failed and was not applied.
    Refused,
    /// The operation failed and may have been applied.
    Unknown,
}

impl SpanOutcome {
    /// Returns the outcome as one word.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Answered => "answered",
            Self::Forwarded => "forwarded",
            Self::Refused => "refused",
            Self::Unknown => "unknown",
        }
    }
}

/// A timed part of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The part of the operation that was timed.
    pub part: SpanPart,
    /// The ID by which all nodes know the operation, or the forwarding ID of a forwarded request.
    pub operation: OpId,
    /// The command name or message kind.
    pub name: &'static str,
    /// The key of the operation, truncated to 128 bytes.
    pub key: Vec<u8>,
    /// The start time on this node's monotonic clock.
    pub started_at: Instant,
    /// The elapsed time, with the resolution of an event loop iteration.
    pub duration: Duration,
    /// How the part ended.
    pub outcome: SpanOutcome,
}

struct OpenSpan {
    operation: OpId,
    name: &'static str,
    key: Vec<u8>,
    started_at: Instant,
}

/// The traced operations of one core.
#[derive(Default)]
pub(super) struct Tracer {
    /// One in this many keys is traced. 0 disables tracing.
    one_in: u64,
    open: BTreeMap<SpanPart, OpenSpan>,
    completed: VecDeque<Span>,
}

impl Tracer {
    pub(super) fn set_sample(&mut self, one_in: u64) {
        self.one_in = one_in;
        self.open.clear();
    }

    #[inline]
    pub(super) const fn is_enabled(&self) -> bool {
        self.one_in > 0
    }

    #[inline(always)]
    pub(super) fn is_sampled(&self, key: &[u8]) -> bool {
        self.one_in > 0 && xxh3_64(key).is_multiple_of(self.one_in)
    }

    /// Starts a span if its key is sampled.
    #[inline(always)]
    pub(super) fn begin(&mut self, now: Instant, part: SpanPart, name: &'static str, key: &[u8]) {
        if self.is_sampled(key) {
            self.open(now, part, name, key);
        }
    }

    #[cold]
    fn open(&mut self, now: Instant, part: SpanPart, name: &'static str, key: &[u8]) {
        if self.open.len() >= OPEN_COUNT_MAX {
            self.open.retain(|_, open| open.started_at + SPAN_TIMEOUT > now);
        }
        if self.open.len() >= OPEN_COUNT_MAX {
            return;
        }
        let key = key[..key.len().min(KEY_BYTES_MAX)].to_vec();
        let operation = match part {
            SpanPart::Operation(op) => op,
            SpanPart::ReplicaRequest(request_id, _) | SpanPart::Served(request_id, _) => {
                split_request_id(request_id).0
            }
            SpanPart::Forwarded(command, _) => OpId(command),
        };
        self.open.insert(part, OpenSpan { operation, name, key, started_at: now });
    }

    /// Starts one span per recipient of a replica request.
    pub(super) fn begin_requests(
        &mut self,
        now: Instant,
        to: &[NodeId],
        request: PeerRequest,
        key: &[u8],
    ) {
        let Some(name) = span_name(request.kind).filter(|_| self.is_sampled(key)) else { return };
        for node in to {
            self.open(now, SpanPart::ReplicaRequest(request.id, *node), name, key);
        }
    }

    /// Starts the span of a peer's request to a local replica.
    #[inline(always)]
    pub(super) fn begin_serving(
        &mut self,
        now: Instant,
        link: LinkId,
        request: PeerRequest,
        key: &[u8],
    ) {
        if let Some(name) = span_name(request.kind) {
            self.begin(now, SpanPart::Served(request.id, link), name, key);
        }
    }

    /// Ends a span if it is open.
    #[inline(always)]
    pub(super) fn end(&mut self, now: Instant, part: SpanPart, outcome: SpanOutcome) {
        if !self.open.is_empty() {
            self.close(now, part, outcome);
        }
    }

    #[cold]
    fn close(&mut self, now: Instant, part: SpanPart, outcome: SpanOutcome) {
        if let Some(OpenSpan { operation, name, key, started_at }) = self.open.remove(&part) {
            let duration = now.saturating_since(started_at);
            let span = Span { part, operation, name, key, started_at, duration, outcome };
            self.completed.push_back(span);
        }
    }

    /// Returns the next completed span.
    pub(super) fn poll(&mut self) -> Option<Span> {
        self.completed.pop_front()
    }
}

/// Returns the name of a message kind, or `None` if it is not part of a client operation.
const fn span_name(kind: PeerRequestKind) -> Option<&'static str> {
    match kind {
        PeerRequestKind::Write => Some("write"),
        PeerRequestKind::Read | PeerRequestKind::ReadLong => Some("read"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn request(request_id: RequestId, kind: PeerRequestKind) -> PeerRequest {
        PeerRequest { id: request_id, epoch: 1, kind }
    }

    fn at(millis: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn reply_after_the_outcome_is_still_timed() {
        let mut traces = Tracer { one_in: 1, ..Tracer::default() };
        traces.begin(at(0), SpanPart::Operation(OpId(7)), "set", b"k");
        let write = request(7 << 8, PeerRequestKind::Write);
        traces.begin_requests(at(0), &[NodeId(1), NodeId(2)], write, b"k");
        traces.end(at(1), SpanPart::ReplicaRequest(7 << 8, NodeId(1)), SpanOutcome::Answered);
        traces.end(at(1), SpanPart::Operation(OpId(7)), SpanOutcome::Done);
        traces.end(at(90), SpanPart::ReplicaRequest(7 << 8, NodeId(2)), SpanOutcome::Answered);
        traces.end(at(91), SpanPart::ReplicaRequest(7 << 8, NodeId(2)), SpanOutcome::Answered);
        let spans: Vec<Span> = std::iter::from_fn(|| traces.poll()).collect();
        let times: Vec<u128> = spans.iter().map(|span| span.duration.as_millis()).collect();
        assert_eq!(times, [1, 1, 90]);
        assert!(spans.iter().all(|span| span.operation == OpId(7)));
    }

    #[test]
    #[ignore = "slow"]
    fn sampling_is_deterministic_and_bounded() {
        let sampled = |one_in: u64| {
            let mut traces = Tracer::default();
            traces.set_sample(one_in);
            for number in 0..10_000_u64 {
                let key = number.to_le_bytes();
                traces.begin(at(0), SpanPart::Operation(OpId(number)), "set", &key);
            }
            traces.open.into_keys().collect::<Vec<_>>()
        };
        assert_eq!(sampled(100), sampled(100));
        assert!((50..200).contains(&sampled(100).len()), "one in a hundred");
        assert_eq!((sampled(0).len(), sampled(1).len()), (0, OPEN_COUNT_MAX));
    }
}
