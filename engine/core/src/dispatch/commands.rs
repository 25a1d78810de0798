//! Executes client requests in a cluster. Each request first runs as a dry run, and its reads and
//! writes become an operation of the core's coordinator.
//!
//! | the request | becomes |
//! |---|---|
//! | writes without reading | a write at the client's consistency level |
//! | only reads | a read at the client's consistency level |
//! | reads and writes, or deletes | a read-modify-write through consensus, at any level |
//!
//! A deletion reports whether the key existed. Only one of two concurrent deletions may report that
//! it did, which requires consensus.
//!
//! A `ReplicatedRequest` wraps a client request or an embedded API call. It is held by a
//! `QueuedRequest` until it starts, and then by either a `CoordinatedRequest` (run by this core) or
//! a `ForwardedRequest` (run by another node).
//!
//! The reply is held until the operation completes, and is replaced by an error if the operation
//! fails.

use std::collections::VecDeque;

use gridkv_cluster::quorum::{Archive, ClientId, Computed, Level, OpError, OpId, OpKind, Outcome};
use gridkv_cluster::wire::command::{CommandOutcome, CommandReply};
use gridkv_cluster::wire::message::Reason;
use gridkv_cluster::{Now, Token, Version, mutation};

use super::node_forwarding::{LocalKind, Route};
use super::read_barriers::OrderingKey;
use super::traces::SpanPart;
use super::{CompletedRequest, Replication, ReplicationOutput};
use crate::commands::failure::Failure;
use crate::error::Error;
use crate::job::{Access, Job};
use crate::reply_to::{PartOutcome, ReplyTo};
use crate::request::Request;
use crate::shard::KEY_BYTES_MAX;
use crate::shard::dry_run::{DryRun, Effect};
use crate::shards::Shards;

/// Hits and misses of this core's clients since the last reset. The stores cannot count them,
/// because they see only replica reads.
#[derive(Clone, Copy, Debug, Default)]
pub struct LookupStats {
    /// Reads that found a value.
    pub hit_count: u64,
    /// Reads that found no value.
    pub miss_count: u64,
}

/// A request that has not started yet.
pub(crate) struct QueuedRequest {
    pub(super) request: ReplicatedRequest,
    pub(super) level: Level,
    /// True if the request must run on this node even if another node is the preferred proposer.
    pub(super) is_local_only: bool,
}

/// A request on a replicated key, from a client or the embedded API. It executes as a dry run.
pub(super) enum ReplicatedRequest {
    Client { request: Box<Request>, part: PartOutcome, out: Vec<u8> },
    Job(Box<dyn Job>),
}

/// The kind of coordinator operation that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OpClass {
    /// Fetches the record, from which the reply is then computed.
    Read,
    /// Replicates the write of a request that has already run. Its reply is held.
    Write,
    /// Performs a read-modify-write through consensus.
    Rmw,
}

/// A request whose coordinator operation is in flight.
pub(super) struct CoordinatedRequest {
    request: ReplicatedRequest,
    class: OpClass,
    level: Level,
}

impl CoordinatedRequest {
    fn barrier_key(&self) -> Option<OrderingKey> {
        self.request.ordering_key().filter(|_| self.class == OpClass::Read)
    }

    fn local_kind(&self) -> LocalKind {
        if self.request.is_from_peer() {
            LocalKind::FromPeer
        } else if self.class == OpClass::Write && self.level != Level::Linearizable {
            LocalKind::PlainWrite
        } else {
            LocalKind::Other
        }
    }
}

impl QueuedRequest {
    /// Wraps a single-key request from a client of any core of this node.
    pub(crate) fn request(request: Request, level: Level) -> Self {
        Self { request: ReplicatedRequest::new(request), level, is_local_only: false }
    }

    /// Wraps a request that another node has forwarded. `is_local_only` is true if that node is the
    /// preferred proposer and has relayed the request.
    pub(super) fn from_peer(request: Request, is_local_only: bool) -> Self {
        Self { request: ReplicatedRequest::new(request), level: Level::Linearizable, is_local_only }
    }

    /// Wraps a request that could not be forwarded, or that the other node did not run.
    pub(super) fn reclaimed(request: ReplicatedRequest) -> Self {
        Self { request, level: Level::Linearizable, is_local_only: true }
    }

    pub(crate) fn job(job: Box<dyn Job>) -> Self {
        let level = job.level();
        Self { request: ReplicatedRequest::Job(job), level, is_local_only: false }
    }
}

impl ReplicatedRequest {
    fn new(request: Request) -> Self {
        Self::Client { request: Box::new(request), part: PartOutcome::Wait, out: Vec::new() }
    }

    pub(super) fn token(&self) -> Token {
        match self {
            Self::Client { request, .. } => request.token,
            Self::Job(job) => job.token().expect("a replicated job has a key"),
        }
    }

    /// Returns the client whose operations on a key must stay in order. API calls have no
    /// connection, so all calls at one consistency level count as one client, which keeps a batch
    /// in order.
    fn client(&self) -> ClientId {
        let level = match self {
            Self::Client { request, .. } => return ClientId(request.client),
            Self::Job(job) => job.level(),
        };
        // These IDs count down from the maximum, so that they cannot collide with a connection's.
        ClientId(match level {
            Level::One => u64::MAX,
            Level::Quorum => u64::MAX - 1,
            Level::All => u64::MAX - 2,
            Level::Linearizable => u64::MAX - 3,
            Level::Count(count) => u64::MAX - 4 - u64::from(count),
        })
    }

    /// Returns the key under which the request is ordered. Separate API calls are not ordered,
    /// and a forwarded request is ordered by the node that forwarded it.
    fn ordering_key(&self) -> Option<OrderingKey> {
        let is_ordered = match self {
            Self::Client { .. } => !self.is_from_peer(),
            Self::Job(job) => job.is_ordered(),
        };
        is_ordered.then(|| (self.token(), self.client()))
    }

    pub(super) fn reply_to(&self) -> Option<ReplyTo> {
        match self {
            Self::Client { request, .. } => Some(request.reply_to),
            Self::Job(_) => None,
        }
    }

    /// Returns true if the request comes from a client of another node.
    pub(super) fn is_from_peer(&self) -> bool {
        matches!(self.reply_to(), Some(ReplyTo::Peer { .. }))
    }

    fn access(&self) -> Access {
        match self {
            Self::Client { request, .. } => request.access(),
            Self::Job(job) => job.access(),
        }
    }

    /// Returns the command name, for traces.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Client { request, .. } => request.name(),
            Self::Job(_) => "call",
        }
    }

    pub(super) fn key(&self) -> &[u8] {
        match self {
            Self::Client { request, .. } => request.key(),
            Self::Job(job) => job.key(),
        }
    }

    fn dry_run(&mut self, shards: &mut Shards, dry_run: DryRun) -> Effect {
        let token = self.token();
        shards.by_token(token).start_dry_run(dry_run);
        match self {
            Self::Client { request, part, out } => {
                out.clear();
                *part = request.run(shards.by_token(token), out);
            }
            Self::Job(job) => job.run(shards),
        }
        shards.by_token(token).end_dry_run()
    }
}

impl Replication {
    /// Requeues requests that were blocked, ahead of all later ones.
    pub(super) fn requeue_front(&mut self, waiting: VecDeque<QueuedRequest>) {
        for queued in waiting.into_iter().rev() {
            self.queued.push_front(queued);
        }
    }

    /// Starts a request, unless it is invalid, has expired, or must wait for a read of its client.
    pub(super) fn start_request(&mut self, now: Now, shards: &mut Shards, queued: QueuedRequest) {
        let request = &queued.request;
        if let Some(ReplyTo::Peer { link, id, deadline }) = request.reply_to()
            && now.wall > deadline
        {
            // The deadline passed while the request was queued here or held by another node.
            return self.reject_command(link, id);
        }
        let bytes = request.key().len();
        if bytes > KEY_BYTES_MAX {
            // No store can hold such a key, and the longest key that a client may send would not
            // fit into a message.
            let error = Error::KeyTooLarge { bytes, max_bytes: KEY_BYTES_MAX };
            return self.finish(queued.request, Err(error));
        }
        let is_write = request.access() != Access::Read;
        match request.ordering_key().and_then(|it| self.barriers.queue_for(it, is_write)) {
            Some(held) => held.push_back(queued),
            None => self.route(now, shards, queued),
        }
    }

    /// Runs a request as a dry run, then completes it, queues it behind earlier requests for its
    /// key, forwards it, or passes it to the coordinator.
    fn route(&mut self, now: Now, shards: &mut Shards, queued: QueuedRequest) {
        let QueuedRequest { mut request, level, is_local_only } = queued;
        let token = request.token();
        let version = self.coordinator.clock_mut().peek(now.wall);
        let effect = request.dry_run(shards, DryRun::without_record(version));
        let class = match (&effect, request.access()) {
            (Effect::None | Effect::NoopDelete, _) => {
                // Requests that are already queued for the key go first.
                if !request.is_from_peer() && self.forwarder.must_wait(token, Route::Local, None) {
                    self.forwarder.enqueue(token, QueuedRequest { request, level, is_local_only });
                } else {
                    self.finish(request, Ok(Version::ZERO));
                }
                return;
            }
            (Effect::Write(_), _) => OpClass::Write,
            (Effect::NeedsRecord, Access::Read) => OpClass::Read,
            (Effect::NeedsRecord, Access::Write | Access::Local | Access::Any) => OpClass::Rmw,
        };
        let is_from_peer = request.is_from_peer();
        let may_forward = class == OpClass::Rmw && !is_local_only;
        let proposer = if may_forward { self.remote_proposer(now, token) } else { None };
        // A peer forwarded the request because it considers this node the preferred proposer. This
        // node must therefore propose it or relay it, but never forward it again.
        let forwarded = match proposer {
            Some((to, route)) if !is_from_peer || route == Route::Relay => {
                self.encode_command(now, &request, route).map(|encoded| (to, route, encoded))
            }
            _ => None,
        };
        let route = forwarded.as_ref().map_or(Route::Local, |(_, route, _)| *route);
        let to = forwarded.as_ref().map(|(to, ..)| to.node);
        let needs_consensus =
            class == OpClass::Rmw || (class == OpClass::Write && level == Level::Linearizable);
        // The node that forwarded a request is responsible for its ordering.
        let must_wait = match route {
            Route::Local if is_from_peer => {
                !is_local_only && self.forwarder.must_peer_request_wait(token)
            }
            Route::Local if needs_consensus && self.forwarder.has_plain_writes(token) => true,
            _ => self.forwarder.must_wait(token, route, to),
        };
        if must_wait {
            return self.forwarder.enqueue(token, QueuedRequest { request, level, is_local_only });
        }
        if let Some((to, route, encoded)) = forwarded {
            return self.forward_request(now, to, route, request, encoded);
        }
        let (kind, level) = match effect {
            Effect::Write(draft) => (OpKind::Write(draft), level),
            _ if class == OpClass::Rmw => (OpKind::Rmw, Level::Linearizable),
            _ => (OpKind::Read, level),
        };
        self.start_op(now, shards, CoordinatedRequest { request, class, level }, kind);
    }

    fn start_op(&mut self, now: Now, shards: &Shards, pending: CoordinatedRequest, kind: OpKind) {
        let (key, token) = (pending.request.key(), pending.request.token());
        self.forwarder.start_local(token, pending.local_kind());
        if let Some(ordering_key) = pending.barrier_key() {
            self.barriers.start_read(ordering_key);
        }
        if shards.was_rekeyed() && shards.token_key().token(key) != token {
            // The request was made before the node joined the cluster.
            let error = Error::NotApplied { why: OpError::NoCluster };
            return self.complete_op(pending, Err(error));
        }
        let op =
            self.coordinator.begin(now, pending.request.client(), token, key, pending.level, kind);
        self.traces.begin(now.at, SpanPart::Operation(op), pending.request.name(), key);
        let previous = self.pending.insert(op, pending);
        assert!(previous.is_none(), "an operation starts only once");
    }

    /// Completes a read with the record that the coordinator fetched.
    pub(super) fn on_record(
        &mut self,
        now: Now,
        shards: &mut Shards,
        op: OpId,
        record: Option<Archive>,
    ) {
        let mut pending = self.pending.remove(&op).expect("an operation completes only once");
        assert_eq!(pending.class, OpClass::Read, "only reads get a record");
        self.traces.end(now.at, SpanPart::Operation(op), "done");
        let stored =
            record.as_ref().map(|it| mutation::access(it).expect("a local archive is valid"));
        if stored.is_some_and(|it| it.value.is_some()) {
            self.lookups.hit_count += 1;
        } else {
            self.lookups.miss_count += 1;
        }
        let read_version = stored.map_or(Version::ZERO, |record| record.version);
        let version = self.coordinator.clock_mut().peek(now.wall);
        let effect = pending.request.dry_run(shards, DryRun::with_record(record, version));
        assert!(!matches!(effect, Effect::Write(_)), "a read command does not write");
        self.complete_op(pending, Ok(read_version));
    }

    /// Computes the result of a read-modify-write from the current record, at the coordinator's
    /// request.
    pub(super) fn on_compute(
        &mut self,
        now: Now,
        shards: &mut Shards,
        op: OpId,
        record: Option<Archive>,
        version: Version,
    ) {
        let computed = match self.pending.get_mut(&op) {
            // The deadline of the request has passed in the meantime.
            None => Computed::Keep,
            Some(pending) => {
                assert_eq!(pending.class, OpClass::Rmw);
                match pending.request.dry_run(shards, DryRun::with_record(record, version)) {
                    Effect::Write(draft) => Computed::Put(draft),
                    Effect::None => Computed::Keep,
                    Effect::NoopDelete => Computed::KeepDeleted,
                    Effect::NeedsRecord => unreachable!("the dry run has its record"),
                }
            }
        };
        self.coordinator.on_computed(now, op, computed);
    }

    /// Completes a request with the outcome of its operation.
    pub(super) fn on_done(&mut self, now: Now, op: OpId, outcome: Outcome) {
        let label = match outcome {
            Outcome::Acknowledged { .. } => "done",
            Outcome::NotApplied(_) => "refused",
            Outcome::Unknown(_) => "unknown",
        };
        self.traces.end(now.at, SpanPart::Operation(op), label);
        let pending = self.pending.remove(&op).expect("an operation completes only once");
        let result = match outcome {
            Outcome::Acknowledged { version, .. } => Ok(version),
            Outcome::NotApplied(OpError::Refused(Reason::DiskFull)) => Err(Error::DiskFull),
            Outcome::NotApplied(why) => Err(Error::NotApplied { why }),
            Outcome::Unknown(why) => Err(Error::Unknown { why }),
        };
        self.complete_op(pending, result);
    }

    /// Completes a request that this core coordinated: replies to the client and requeues the
    /// requests that were waiting for it.
    fn complete_op(&mut self, pending: CoordinatedRequest, result: Result<Version, Error>) {
        let waiting = self.forwarder.finish_local(pending.request.token(), pending.local_kind());
        let held =
            pending.barrier_key().map(|ordering_key| self.barriers.finish_read(ordering_key));
        self.finish(pending.request, result);
        // A client's held requests arrived after those of its requests that wait for the key.
        self.requeue_front(held.unwrap_or_default());
        self.requeue_front(waiting);
    }

    /// Sends the result of a request to its client or caller. The version is that of the record
    /// that was read or written, or zero if there is none.
    pub(super) fn finish(&mut self, request: ReplicatedRequest, result: Result<Version, Error>) {
        match request {
            ReplicatedRequest::Job(mut job) => {
                job.on_version(*result.as_ref().unwrap_or(&Version::ZERO));
                self.completed.push_back(CompletedRequest::Job { job, result: result.map(drop) });
            }
            ReplicatedRequest::Client { request, part, out } => match result {
                Ok(version) => self.reply(request.reply_to, part, out, version),
                Err(error) => self.fail(request.reply_to, error),
            },
        }
    }

    fn reply(&mut self, reply_to: ReplyTo, part: PartOutcome, bytes: Vec<u8>, version: Version) {
        let outcome = match part {
            PartOutcome::Reply => CommandOutcome::Reply,
            PartOutcome::Count(counts) => CommandOutcome::Count(counts),
            PartOutcome::Failed | PartOutcome::Wait => CommandOutcome::Failed,
        };
        self.send_reply(reply_to, part, outcome, bytes, version);
    }

    fn fail(&mut self, reply_to: ReplyTo, error: Error) {
        let is_unknown = error.outcome() == crate::error::Outcome::Unknown;
        let outcome = if is_unknown { CommandOutcome::Unknown } else { CommandOutcome::Failed };
        let text = Failure::Store(error).to_string().into_bytes();
        self.send_reply(reply_to, PartOutcome::Failed, outcome, text, Version::ZERO);
    }

    /// Delivers a reply: to a peer as a `CommandReply`, or to a local client through
    /// `CompletedRequest`.
    pub(super) fn send_reply(
        &mut self,
        reply_to: ReplyTo,
        part: PartOutcome,
        outcome: CommandOutcome,
        bytes: Vec<u8>,
        version: Version,
    ) {
        let ReplyTo::Peer { link, id, .. } = reply_to else {
            return self.completed.push_back(CompletedRequest::Client { reply_to, part, bytes });
        };
        let clock = self.coordinator.clock_mut().latest();
        let reply = CommandReply { id, clock, version, outcome, bytes: &bytes };
        self.outputs.push_back(ReplicationOutput::CommandReply { link, encoded: reply.encode() });
    }
}
