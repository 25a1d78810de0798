//! Chooses the path of a client request in a cluster, and completes the request.
//!
//! | the request | becomes |
//! |---|---|
//! | writes up to 8 MiB to an untagged key without reading it | a plain write at the client's consistency level |
//! | only reads, and finds up to 128 KiB, or 8 MiB in local memory | a plain read at the client's consistency level |
//! | does anything else, or is `linearizable` | a command for the leader of its slot |
//!
//! A deletion reports whether the key existed, so it reads. Plain requests execute as dry runs.

use std::time::Duration;

use gridkv_cluster::model::mutation;
use gridkv_cluster::model::token::hidden::has_pages;
use gridkv_cluster::quorum::{Archive, Level, OpError, OpId, OpKind, Outcome, PLAIN_BYTES_MAX};
use gridkv_cluster::{Now, Token, Version, probe};

use super::client_order::Path;
use super::request::ReplicatedRequest;
use super::slots::SlotRequest;
use super::traces::{SpanOutcome, SpanPart};
use super::{CompletedRequest, Replication};
use crate::KEY_BYTES_MAX;
use crate::error::{self, Error};
use crate::exec::Flag;
use crate::exec::job::{Access, Job};
use crate::exec::request::RequestHeader;
use crate::reply_to::{PartOutcome, ReplyTo};
use crate::resp::failure::Failure;
use crate::shard::Shards;
use crate::shard::view::dry_run::{DryRun, Effect};

/// Hits and misses of the reads that this core has coordinated or led since the last reset. The
/// stores cannot count them, because they see only replica reads.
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
    /// Its position among the requests of the core, or 0 before the first attempt to start it.
    pub(super) number: u64,
    /// True if this core has computed the token with the key of the cluster that it has joined.
    is_token_final: bool,
}

/// A request whose coordinator operation is in flight.
pub(super) struct CoordinatedRequest {
    pub(super) request: ReplicatedRequest,
    path: Path,
    /// The version of a write that a leader has committed, and that waits for further replicas.
    committed: Option<Version>,
}

impl CoordinatedRequest {
    pub(super) const fn new(request: ReplicatedRequest, path: Path) -> Self {
        Self { request, path, committed: None }
    }
}

impl QueuedRequest {
    pub(crate) fn job(job: Box<dyn Job>) -> Self {
        Self {
            level: job.level(),
            request: ReplicatedRequest::Job(job),
            number: 0,
            is_token_final: false,
        }
    }
}

impl Replication {
    pub(crate) const fn request_timeout(&self) -> Duration {
        self.config.request_timeout
    }

    /// Returns how long a request waits for a majority.
    pub const fn quorum_timeout(&self) -> Duration {
        self.config.quorum_timeout
    }

    /// Sets the two timeouts of the [settings](gridkv_cluster::quorum::Config).
    pub const fn set_timeouts(&mut self, request_timeout: Duration, quorum_timeout: Duration) {
        (self.config.request_timeout, self.config.quorum_timeout) =
            (request_timeout, quorum_timeout);
        self.coordinator.set_timeouts(request_timeout, quorum_timeout);
    }

    /// Queues a single-key request from a client of any core of this node.
    #[inline]
    pub(crate) fn enqueue_request(
        &mut self,
        shards: &Shards,
        reply_to: ReplyTo,
        header: RequestHeader,
        args: (&[&[u8]], Option<&bytes::Bytes>),
    ) {
        let request = self.pool.request(&self.account, reply_to, header, args);
        let request =
            ReplicatedRequest::Client { request, part: PartOutcome::Wait, out: self.pool.reply() };
        let is_plain =
            header.command.access() == Access::Read || header.command.has(Flag::BlindWrite);
        if is_plain && header.level != Level::Linearizable {
            self.slots.prefetch_status(header.token.slot());
        } else {
            self.slots.prefetch_state(header.token.slot());
        }
        let is_token_final = shards.was_rekeyed() && matches!(reply_to, ReplyTo::Client(_));
        self.enqueue(QueuedRequest { request, level: header.level, number: 0, is_token_final });
    }

    /// Starts a request, unless it is invalid or must wait for earlier requests of its client.
    pub(super) fn start_request(
        &mut self,
        now: Now,
        shards: &mut Shards,
        QueuedRequest { mut request, level, number, is_token_final }: QueuedRequest,
    ) {
        let key = request.key();
        if key.len() > KEY_BYTES_MAX {
            // No store can hold such a key, and it might not fit into a message.
            let error = Error::KeyTooLarge { bytes: key.len(), max_bytes: KEY_BYTES_MAX };
            return self.finish(request, Err(error));
        }
        if !is_token_final
            && shards.was_rekeyed()
            && shards.token_key().token(key) != request.token()
        {
            // The request was made before the node joined the cluster.
            return self.finish(request, Err(Error::not_applied(OpError::NoCluster)));
        }
        let (mut kind, mut awaited_level) = (OpKind::Read, None);
        let mut path = Path::Leader;
        if level != Level::Linearizable && request.access() == Access::Read {
            path = Path::Read;
        } else if level != Level::Linearizable && request.may_be_blind() {
            // Only a leader reports its progress, so a plain write of a very large value would time out.
            let is_long = request.memory_bytes() > PLAIN_BYTES_MAX
                && self.coordinator.check_reachable(request.token(), Level::Linearizable).is_ok();
            let is_plain = !is_long && !shards.token_key().is_tagged(key);
            let version = self.coordinator.clock_mut().peek(now.wall);
            match request.dry_run(shards, DryRun::without_record(version)) {
                Effect::None => return self.finish(request, Ok(Version::ZERO)),
                Effect::NeedsRecord => {}
                Effect::Write(draft) if is_plain => {
                    (path, kind) = (Path::Write, OpKind::Write(draft));
                }
                Effect::Write(_) => {
                    awaited_level = self.level_beyond_majority(request.token(), level);
                }
            }
        }
        let number = if number == 0 { self.waiting.next_number() } else { number };
        let queued = QueuedRequest { request, level, number, is_token_final };
        if self.must_wait(&queued, path) {
            return self.waiting.push(now.at, queued, path);
        }
        if let Some(key) = queued.request.ordering_key() {
            // The leader waits for a majority, which a configured quorum may exceed.
            let may_follow = level == Level::Quorum && self.config.quorums.write.is_none();
            match self.order.start(key, path, may_follow) {
                Ok(taken) => path = taken,
                Err(held) => return held.push_back(queued),
            }
        }
        let request = queued.request;
        if path == Path::Leader {
            self.coordinator.stats_mut().started += 1;
            self.start_at_leader(now, request, path, awaited_level);
        } else if path == Path::Read {
            self.start_read(now, shards, request, level);
        } else {
            self.start_op(now, CoordinatedRequest::new(request, path), level, kind);
        }
    }

    /// Returns the level at which a write must be awaited after its leader has committed it.
    fn level_beyond_majority(&self, token: Token, level: Level) -> Option<Level> {
        let count = self.coordinator.view()?.placement.replicas(token).len();
        match (level, self.config.quorums.write) {
            (Level::Quorum, Some(size)) if usize::from(size) >= count => Some(Level::All),
            (Level::Quorum, Some(size)) | (Level::Count(size), _) => {
                (usize::from(size) > count / 2 + 1).then_some(Level::Count(size))
            }
            _ => (level == Level::All).then_some(level),
        }
    }

    #[inline(always)]
    pub(super) fn start_op(
        &mut self,
        now: Now,
        pending: CoordinatedRequest,
        level: Level,
        kind: OpKind,
    ) -> OpId {
        let request = &pending.request;
        let op = self.coordinator.begin(
            now,
            request.client(),
            request.token(),
            request.key(),
            level,
            kind,
        );
        self.traces.begin(now.at, SpanPart::Operation(op), request.name(), request.key());
        self.pending.push(op, pending);
        op
    }

    pub(super) fn start_at_leader(
        &mut self,
        now: Now,
        request: ReplicatedRequest,
        path: Path,
        awaited_level: Option<Level>,
    ) {
        let admitted = match awaited_level {
            _ if self.coordinator.view().is_none() => Err(OpError::NoCluster),
            _ if self.hosts.request_count >= self.config.op_count_max => Err(OpError::Overloaded),
            Some(level) => self.coordinator.check_reachable(request.token(), level),
            None => Ok(()),
        };
        let op = self.coordinator.allocate_id();
        self.traces.begin(now.at, SpanPart::Operation(op), request.name(), request.key());
        self.hosts.request_count += 1;
        let request = SlotRequest {
            attempt: Default::default(),
            remote: None,
            task_count: 0,
            request,
            path,
            awaited_level,
            op,
            arrived_at: now.at,
            local_result: None,
            conditional: Vec::new(),
            reply_start: Vec::new(),
        };
        match admitted {
            Ok(()) => self.slots.submit(now, &self.coordinator, &self.config, request),
            Err(why) => self.finish_slot_request(now, request, Err(Error::not_applied(why))),
        }
    }

    /// Completes a request with the outcome at its leader.
    pub(super) fn finish_slot_request(
        &mut self,
        now: Now,
        SlotRequest { attempt, remote, request, path, awaited_level, op, .. }: SlotRequest,
        result: Result<Version, Error>,
    ) {
        drop((attempt, remote));
        self.hosts.request_count -= 1;
        match result.as_ref().map_err(Error::outcome) {
            Ok(_) => {}
            Err(error::Outcome::NotApplied) => self.coordinator.stats_mut().not_applied += 1,
            Err(error::Outcome::Unknown) => self.coordinator.stats_mut().unknown += 1,
        }
        let pending =
            CoordinatedRequest { request, path, committed: result.as_ref().ok().copied() };
        match awaited_level.zip(pending.committed) {
            Some((level, version)) => self.awaiting.push((pending, level, OpKind::Await(version))),
            None => self.complete_op(now, op, pending, result),
        }
    }

    /// Repeats a plain read at the leader.
    pub(super) fn on_read_in_doubt(&mut self, now: Now, op: OpId) {
        probe!(true, "a plain read meets an open batch");
        let CoordinatedRequest { request, path, .. } =
            self.pending.remove(op).expect("an operation completes only once");
        self.traces.end(now.at, SpanPart::Operation(op), SpanOutcome::Forwarded);
        self.start_at_leader(now, request, path, None);
    }

    /// Completes a read with the record that the coordinator fetched.
    pub(super) fn on_record(
        &mut self,
        now: Now,
        shards: &mut Shards,
        op: OpId,
        record: Option<Archive>,
    ) {
        let mut pending = self.pending.remove(op).expect("an operation completes only once");
        if let Some(version) = pending.committed {
            return self.complete_op(now, op, pending, Ok(version));
        }
        let stored =
            record.as_ref().map(|it| mutation::access(it).expect("a local archive is valid"));
        if stored.is_some_and(|it| has_pages(it.value_type, it.value.unwrap_or_default())) {
            // Only the leader is certain to have the pages that belong to this root.
            self.traces.end(now.at, SpanPart::Operation(op), SpanOutcome::Forwarded);
            return self.start_at_leader(now, pending.request, pending.path, None);
        }
        if stored.is_some_and(|it| it.value.is_some()) {
            self.lookups.hit_count += 1;
        } else {
            self.lookups.miss_count += 1;
        }
        let read_version = stored.map_or(Version::ZERO, |record| record.version);
        let effect = pending.request.dry_run(shards, DryRun::with_record(record, read_version));
        assert!(!matches!(effect, Effect::Write(_)), "a read command does not write");
        self.complete_op(now, op, pending, Ok(read_version));
    }

    /// Completes a request with the outcome of its operation.
    pub(super) fn on_done(&mut self, now: Now, op: OpId, outcome: Outcome) {
        let pending = self.pending.remove(op).expect("an operation completes only once");
        let result = match outcome {
            Outcome::Acknowledged { version, .. } => Ok(version),
            Outcome::NotApplied(why) if pending.committed.is_none() => Err(Error::not_applied(why)),
            Outcome::NotApplied(why) | Outcome::Unknown(why) => Err(Error::Unknown { why }),
        };
        self.complete_op(now, op, pending, result);
    }

    /// Replies to a request that has started, and requeues the requests that were waiting for it.
    #[inline(always)]
    pub(super) fn complete_op(
        &mut self,
        now: Now,
        op: OpId,
        CoordinatedRequest { request, path, .. }: CoordinatedRequest,
        result: Result<Version, Error>,
    ) {
        let outcome = match result.as_ref().map_err(Error::outcome) {
            Ok(_) => SpanOutcome::Done,
            Err(error::Outcome::NotApplied) => SpanOutcome::Refused,
            Err(error::Outcome::Unknown) => SpanOutcome::Unknown,
        };
        self.traces.end(now.at, SpanPart::Operation(op), outcome);
        if let Err(Error::NotApplied { why } | Error::Unknown { why }) = &result
            && why.is_timeout()
        {
            self.timed_out_at = Some(now.at);
        }
        if let Some(key) = request.ordering_key()
            && let Some(held) = self.order.finish(key, path)
        {
            if matches!(result, Err(Error::NotApplied { .. } | Error::Unknown { .. }))
                && self.hosts.departures.is_abandoned(&request)
                && matches!(request, ReplicatedRequest::Client { .. })
            {
                // They have waited for the same majority, and are dropped there.
                held.into_iter().for_each(|held| self.waiting.push(now.at, held, path));
            } else {
                held.into_iter().rev().for_each(|held| self.queued.push_front(held));
            }
        }
        self.finish(request, result);
    }

    /// Sends the result of a request to its client or caller. The version is that of the record that
    /// was read or written, or zero if there is none.
    pub(super) fn finish(&mut self, request: ReplicatedRequest, result: Result<Version, Error>) {
        let completed = match request {
            ReplicatedRequest::Job(mut job) => {
                job.on_version(*result.as_ref().unwrap_or(&Version::ZERO));
                CompletedRequest::Job { job, result: result.map(drop) }
            }
            ReplicatedRequest::Client { request, part, out } => {
                let (part, bytes) = match result {
                    Ok(_) => (part, out),
                    Err(error) => {
                        (PartOutcome::Failed, Failure::Store(error).to_string().into_bytes())
                    }
                };
                let reply_to = request.reply_to;
                self.pool.recycle(request);
                CompletedRequest::Client { reply_to, part, bytes }
            }
        };
        self.completed.push_back(completed);
    }
}
