//! Forwards read-modify-write requests to the key's preferred proposer, which is its first
//! reachable replica. A single proposer avoids ballot conflicts and lets concurrent requests share
//! a consensus round. API calls are forwarded as [their equivalent commands](crate::equivalent).
//!
//! The encoding is in [`wire::command`](gridkv_cluster::wire::command). A request is never started
//! after its deadline, because its sender has timed out by then. A node that was paused finds old
//! requests in its sockets and rejects them, since the sender may already have reported their
//! outcome as unknown and moved on. If the sender is still waiting, it runs them itself.
//!
//! # Nodes that start and stop
//!
//! If two nodes propose for one key, some requests complete with an unknown outcome. A node that is
//! about to stop or has just started therefore *relays* requests to the next replica, including
//! those forwarded to it, until the other nodes know its new state. Whichever of the two nodes
//! receives a request, only one proposes. For any one key, the requests that such a node runs
//! locally must complete before it relays others, and vice versa.
//!
//! # Unresponsive nodes
//!
//! A node may be reachable by others but unable to reply to this node, and the link to it takes
//! seconds to fail. After one request times out, that node is not used as a proposer for
//! [`AVOIDANCE_PERIOD`], like a suspected member.
//!
//! # Invariants
//!
//! - A forwarded request completes exactly once: with its reply, or with an *unknown* outcome.
//! - Requests of one client on one key stay in order. While one is forwarded, later requests for
//!   the key wait here unless they go to the same node. No request is forwarded while another for
//!   the key runs locally. Ordering is by token, so two keys with the same token wait for each
//!   other.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use gridkv_cluster::quorum::{Level, OpError};
use gridkv_cluster::wire::command::{CommandOutcome, CommandReply, ForwardedCommand};
use gridkv_cluster::{Instant, NodeId, Now, Token, Version};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::commands::ReplicatedRequest;
use super::traces::SpanPart;
use super::{PeerShard, QueuedRequest, Replication, ReplicationOutput, peer_shard};
use crate::commands::Command as ClientCommand;
use crate::commands::table::resolve;
use crate::equivalent;
use crate::error::Error;
use crate::reply_to::{LinkId, PartOutcome, ReplyTo};
use crate::request::{Request, RequestHeader};
use crate::resp::Protocol;
use crate::shards::Shards;

const UNKNOWN_COMMAND: &str = "the peer forwarded an unknown command";

/// The error when it is unknown whether the other node has run the request.
const NO_REPLY: Error = Error::Unknown { why: OpError::TimedOut { answered: 0, needed: 1 } };

/// Allowance for the network round trip of a request and its reply.
const ROUND_TRIP_ALLOWANCE: Duration = Duration::from_millis(150);

/// Time within which all other nodes almost always learn that a node has started.
pub(super) const ANNOUNCEMENT_DELAY: Duration = Duration::from_secs(1);

/// Time for which nothing is forwarded to a node after a request to it timed out. Longer than a
/// link takes to fail.
const AVOIDANCE_PERIOD: Duration = Duration::from_secs(10);

/// Where a request runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// On this node.
    Local,
    /// On the preferred proposer, which is another node.
    Forward,
    /// On the next replica, because this node is the preferred proposer but is starting or
    /// stopping.
    Relay,
}

/// The kind of a request that this core's coordinator runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LocalKind {
    /// A write without consensus. It may be retried with a higher version, so no read-modify-write
    /// may overtake it.
    PlainWrite,
    /// Any other request of this node's clients.
    Other,
    /// A request that another node has forwarded.
    FromPeer,
}

/// The in-flight and queued requests for one token.
#[derive(Default)]
struct KeyQueue {
    /// The number of requests that this core coordinates for clients of this node.
    local_count: u32,
    /// The number of plain writes among them.
    plain_write_count: u32,
    /// The number of requests that this core coordinates for clients of other nodes.
    peer_count: u32,
    /// The number of requests forwarded to another node.
    forwarded_count: u32,
    /// The node to which they were forwarded.
    forwarded_to: Option<NodeId>,
    /// The number of forwarded requests that were relayed.
    relayed_count: u32,
    waiting: VecDeque<QueuedRequest>,
}

/// A request that was forwarded to another node and awaits its reply.
pub(super) struct ForwardedRequest {
    request: ReplicatedRequest,
    pub(super) node: NodeId,
    pub(super) deadline: Instant,
    /// True if this node is the preferred proposer and relayed the request.
    is_relayed: bool,
}

/// The requests that one core has forwarded, and those queued behind them.
#[derive(Default)]
pub(super) struct Forwarder {
    queues: FxHashMap<Token, KeyQueue>,
    in_flight: BTreeMap<u64, ForwardedRequest>,
    next_id: u64,
    /// Nodes that let a request time out, each with the time until which it is avoided.
    avoided: BTreeMap<NodeId, Instant>,
}

impl Forwarder {
    /// Returns true if no request is forwarded or queued.
    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty() && self.queues.values().all(|queue| queue.waiting.is_empty())
    }

    /// Returns the total number of requests ever forwarded.
    pub(super) const fn total_count(&self) -> u64 {
        self.next_id
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        // All requests have the same timeout, so the oldest is due first.
        self.in_flight.values().next().map(|forwarded| forwarded.deadline)
    }

    /// Returns the nodes that are currently not used as proposers.
    pub(super) fn avoided(&self) -> impl Iterator<Item = NodeId> {
        self.avoided.keys().copied()
    }

    /// Returns the earliest time at which a node stops being avoided.
    pub(super) fn next_avoidance_expiry(&self) -> Option<Instant> {
        self.avoided.values().min().copied()
    }

    /// Returns true if a forwarded request that failed without effect is retried locally. This
    /// applies to API calls, which need their own typed errors, and to requests relayed to a node
    /// that may not know the other members yet.
    fn is_retried_locally(&self, id: u64) -> bool {
        let forwarded = self.in_flight.get(&id);
        forwarded.is_some_and(|it| it.is_relayed || matches!(it.request, ReplicatedRequest::Job(_)))
    }

    /// Returns true if a request for `token` must wait. A request that is forwarded to `to` waits
    /// for those that run locally or on a third node, and vice versa. Every request waits behind
    /// those that are already queued.
    pub(super) fn must_wait(&self, token: Token, route: Route, to: Option<NodeId>) -> bool {
        let Some(queue) = self.queues.get(&token) else { return false };
        let conflict_count = match route {
            Route::Local => queue.forwarded_count,
            Route::Forward if queue.forwarded_to != to => queue.local_count + queue.forwarded_count,
            Route::Forward => queue.local_count,
            Route::Relay => queue.local_count + queue.peer_count,
        };
        conflict_count > 0 || !queue.waiting.is_empty()
    }

    /// Returns true if a request from another node's client must wait until this node's relayed
    /// requests have completed. It waits for nothing else, so two nodes never wait for each other.
    pub(super) fn must_peer_request_wait(&self, token: Token) -> bool {
        let is_peer_request = |it: &QueuedRequest| it.request.is_from_peer();
        let Some(queue) = self.queues.get(&token) else { return false };
        queue.relayed_count > 0 || queue.waiting.iter().any(is_peer_request)
    }

    pub(super) fn enqueue(&mut self, token: Token, queued: QueuedRequest) {
        self.queues.entry(token).or_default().waiting.push_back(queued);
    }

    /// Counts a request that starts locally.
    pub(super) fn start_local(&mut self, token: Token, kind: LocalKind) {
        let queue = self.queues.entry(token).or_default();
        *queue.counter_for(kind) += 1;
        if kind == LocalKind::PlainWrite {
            queue.plain_write_count += 1;
        }
    }

    pub(super) fn has_plain_writes(&self, token: Token) -> bool {
        self.queues.get(&token).is_some_and(|queue| queue.plain_write_count > 0)
    }

    /// Counts the completion of a local request. Returns the requests that it unblocks.
    #[must_use]
    pub(super) fn finish_local(
        &mut self,
        token: Token,
        kind: LocalKind,
    ) -> VecDeque<QueuedRequest> {
        let queue = self.queues.get_mut(&token).expect("the key has a queue");
        if kind == LocalKind::PlainWrite {
            queue.plain_write_count -= 1;
        }
        let count = queue.counter_for(kind);
        assert!(*count > 0, "a completed local request was counted at its start");
        *count -= 1;
        self.take_unblocked(token)
    }

    fn finish_forwarded(&mut self, token: Token, is_relayed: bool) -> VecDeque<QueuedRequest> {
        let queue = self.queues.get_mut(&token).expect("the key has a queue");
        assert!(queue.forwarded_count > 0, "the request was counted when it was forwarded");
        queue.forwarded_count -= 1;
        if is_relayed {
            queue.relayed_count -= 1;
        }
        assert!(queue.relayed_count <= queue.forwarded_count, "a relay counts as forwarding");
        self.take_unblocked(token)
    }

    /// Returns the queued requests for `token` once none of this node's requests for it is in
    /// flight.
    fn take_unblocked(&mut self, token: Token) -> VecDeque<QueuedRequest> {
        let queue = self.queues.get_mut(&token).expect("the key has a queue");
        if queue.local_count > 0 || queue.forwarded_count > 0 {
            return VecDeque::new();
        }
        let waiting = std::mem::take(&mut queue.waiting);
        if queue.peer_count == 0 {
            self.queues.remove(&token);
        }
        waiting
    }
}

impl KeyQueue {
    fn counter_for(&mut self, kind: LocalKind) -> &mut u32 {
        if kind == LocalKind::FromPeer { &mut self.peer_count } else { &mut self.local_count }
    }
}

impl Replication {
    /// Returns the node that should propose for `token`, if that is another node. Returns `None` if
    /// this node is not a member.
    pub(super) fn remote_proposer(&self, now: Now, token: Token) -> Option<(PeerShard, Route)> {
        let view = self.coordinator.view()?;
        let local = view.local?;
        let (node, route) = match view.proposer(token)? {
            node if node != local => (node, Route::Forward),
            _ if self.is_draining || self.is_unannounced(now) => {
                (view.proposer_except(token, Some(local))?, Route::Relay)
            }
            _ => return None,
        };
        Some((peer_shard(self.state.as_ref()?, node, token)?, route))
    }

    /// Returns true if some nodes may not know yet that this node has started.
    pub(super) fn is_unannounced(&self, now: Now) -> bool {
        self.announced_at.is_none_or(|announced_at| now.at < announced_at)
    }

    /// Encodes a request under the next forwarding ID. Returns `None` for an API call without an
    /// equivalent command.
    pub(super) fn encode_command(
        &self,
        now: Now,
        request: &ReplicatedRequest,
        route: Route,
    ) -> Option<Vec<u8>> {
        let is_relayed = route == Route::Relay;
        let timeout_at = now.wall + self.request_timeout;
        let deadline = match request.reply_to() {
            // The client's own deadline still applies.
            Some(ReplyTo::Peer { deadline, .. }) => deadline.min(timeout_at),
            _ => timeout_at,
        };
        let id = self.forwarder.next_id;
        let encode = |protocol, args| {
            let protocol = if protocol == Protocol::Resp3 { 3 } else { 2 };
            ForwardedCommand { id, deadline, protocol, is_relayed, args }.encode()
        };
        Some(match request {
            ReplicatedRequest::Client { request, .. } => {
                encode(request.protocol(), request.name_and_args())
            }
            ReplicatedRequest::Job(job) => {
                let args = job.command()?;
                let args: SmallVec<[&[u8]; 8]> = args.iter().map(Vec::as_slice).collect();
                let command = resolve(args[0], || None)
                    .expect("an equivalent command is in the command table");
                encode(equivalent::PROTOCOL, command.forwarded_args(&args))
            }
        })
    }

    /// Forwards the request that was just encoded to another node.
    pub(super) fn forward_request(
        &mut self,
        now: Now,
        to: PeerShard,
        route: Route,
        request: ReplicatedRequest,
        encoded: Vec<u8>,
    ) {
        assert_ne!(route, Route::Local, "a local request is not forwarded");
        let (id, token) = (self.forwarder.next_id, request.token());
        self.forwarder.next_id += 1;
        // The other node gets the full timeout from the moment it starts the request.
        let deadline = now.at + self.request_timeout + ROUND_TRIP_ALLOWANCE;
        assert!(self.forwarder.next_deadline() <= Some(deadline), "deadlines increase with the ID");
        let is_relayed = route == Route::Relay;
        self.traces.begin(now.at, SpanPart::Forwarded(id, to.node), request.name(), request.key());
        let forwarded = ForwardedRequest { request, node: to.node, deadline, is_relayed };
        self.forwarder.in_flight.insert(id, forwarded);
        let queue = self.forwarder.queues.entry(token).or_default();
        queue.forwarded_count += 1;
        queue.forwarded_to = Some(to.node);
        if is_relayed {
            queue.relayed_count += 1;
        }
        self.outputs.push_back(ReplicationOutput::Command { to, id, encoded });
    }

    /// Runs a request locally after the driver failed to send it.
    pub fn on_send_failed(&mut self, now: Now, shards: &mut Shards, id: u64) {
        self.assert_drained();
        self.reclaim(id);
        self.drain(now, shards);
    }

    /// Reclaims a forwarded request that the other node has not started and never will, and queues
    /// it to run locally.
    fn reclaim(&mut self, id: u64) {
        let Some(forwarded) = self.forwarder.in_flight.remove(&id) else { return };
        let token = forwarded.request.token();
        let queue = self.forwarder.queues.get_mut(&token).expect("the key has a queue");
        queue.waiting.push_front(QueuedRequest::reclaimed(forwarded.request));
        self.complete_forwarded(token, forwarded.is_relayed);
    }

    /// Handles requests that another node has forwarded. Returns their number.
    ///
    /// # Errors
    ///
    /// Fails at the first invalid request. The preceding requests have been accepted.
    pub fn on_commands(
        &mut self,
        now: Now,
        shards: &mut Shards,
        link: LinkId,
        mut rest: &[u8],
    ) -> Result<u64, &'static str> {
        self.assert_drained();
        self.handle_timeouts(now, shards);
        let mut count = 0;
        while !rest.is_empty() {
            count += 1;
            let ForwardedCommand { id, deadline, protocol, is_relayed, args } =
                ForwardedCommand::decode(&mut rest)?;
            let protocol = if protocol == 3 { Protocol::Resp3 } else { Protocol::Resp2 };
            let (name, part_args) = args.split_first().expect("a command has a name");
            let command = find_command(name).ok_or(UNKNOWN_COMMAND)?;
            if !command.can_be_forwarded(part_args.len()) {
                return Err(UNKNOWN_COMMAND);
            }
            let token = shards.token_key().token(part_args[command.part_key_index()]);
            if !shards.owns(token) {
                return Err("the peer forwarded a command for a key of another core");
            }
            if now.wall > deadline || now.at < self.reject_until {
                self.reject_command(link, id);
                continue;
            }
            let reply_to = ReplyTo::Peer { link, id, deadline };
            let level = Level::Linearizable;
            let header =
                RequestHeader { command, protocol, token, level, client: 0, noloop_client: 0 };
            let request = Request::new(&self.account, reply_to, header, part_args);
            self.queued.push_back(QueuedRequest::from_peer(request, is_relayed));
        }
        self.drain(now, shards);
        Ok(count)
    }

    /// Notifies a peer that its request has not started and never will.
    pub(super) fn reject_command(&mut self, link: LinkId, id: u64) {
        let clock = self.coordinator.clock_mut().latest();
        let outcome = CommandOutcome::NotStarted;
        let encoded =
            CommandReply { id, clock, version: Version::ZERO, outcome, bytes: &[] }.encode();
        self.outputs.push_back(ReplicationOutput::CommandReply { link, encoded });
    }

    /// Handles a peer's replies to forwarded requests. Returns their number.
    ///
    /// # Errors
    ///
    /// Fails at the first invalid reply. The preceding replies have been accepted.
    pub fn on_command_replies(
        &mut self,
        now: Now,
        shards: &mut Shards,
        from: NodeId,
        mut rest: &[u8],
    ) -> Result<u64, &'static str> {
        self.assert_drained();
        let mut count = 0;
        while !rest.is_empty() {
            count += 1;
            let reply = CommandReply::decode(&mut rest)?;
            let id = reply.id;
            if self.forwarder.in_flight.get(&id).is_some_and(|forwarded| forwarded.node != from) {
                // The request was forwarded to a different node, and only that node's reply counts.
                continue;
            }
            // The client's next request must be ordered after the write that the peer made for it.
            // A clock that is too far ahead can be ignored, because no replica has accepted its
            // versions.
            let _ = self.coordinator.clock_mut().observe(reply.clock, now.wall);
            let part = match reply.outcome {
                CommandOutcome::Reply => PartOutcome::Reply,
                CommandOutcome::Count(counts) => PartOutcome::Count(counts),
                CommandOutcome::Failed if self.forwarder.is_retried_locally(id) => {
                    self.reclaim(id);
                    continue;
                }
                CommandOutcome::Failed | CommandOutcome::Unknown => PartOutcome::Failed,
                CommandOutcome::NotStarted => {
                    self.reclaim(id);
                    continue;
                }
            };
            if let Some(forwarded) = self.forwarder.in_flight.remove(&id) {
                self.traces.end(now.at, SpanPart::Forwarded(id, forwarded.node), "answered");
                let token = forwarded.request.token();
                self.deliver_peer_reply(forwarded.request, part, reply);
                self.complete_forwarded(token, forwarded.is_relayed);
            }
        }
        self.drain(now, shards);
        Ok(count)
    }

    /// Completes the forwarded requests that match `should_abandon` with an unknown outcome.
    pub(super) fn abandon_forwarded(&mut self, should_abandon: impl Fn(&ForwardedRequest) -> bool) {
        let abandoned = self.forwarder.in_flight.extract_if(.., |_, it| should_abandon(it));
        for (_, forwarded) in abandoned.collect::<Vec<_>>() {
            let token = forwarded.request.token();
            self.finish(forwarded.request, Err(NO_REPLY));
            self.complete_forwarded(token, forwarded.is_relayed);
        }
    }

    /// Starts avoiding the nodes with timed-out requests, and stops avoiding those whose period has
    /// ended. Returns true if the set of avoided nodes changed.
    pub(super) fn update_avoided(&mut self, now: Now) -> bool {
        let Forwarder { avoided, in_flight, .. } = &mut self.forwarder;
        let previous_len = avoided.len();
        avoided.retain(|_, expiry| *expiry > now.at);
        let mut has_changed = avoided.len() < previous_len;
        for timed_out in in_flight.values().take_while(|it| it.deadline <= now.at) {
            has_changed |= avoided.insert(timed_out.node, now.at + AVOIDANCE_PERIOD).is_none();
        }
        has_changed
    }

    /// Passes a peer's reply on to the sender of the request.
    fn deliver_peer_reply(
        &mut self,
        request: ReplicatedRequest,
        part: PartOutcome,
        CommandReply { outcome, bytes, version, .. }: CommandReply<'_>,
    ) {
        match request {
            ReplicatedRequest::Client { request, .. } => {
                self.send_reply(request.reply_to, part, outcome, bytes.to_vec(), version);
            }
            ReplicatedRequest::Job(mut job) => {
                let is_decoded =
                    equivalent::decode_reply(&part, bytes).is_some_and(|it| job.on_reply(it));
                let result = if is_decoded { Ok(version) } else { Err(NO_REPLY) };
                self.finish(ReplicatedRequest::Job(job), result);
            }
        }
    }

    fn complete_forwarded(&mut self, token: Token, is_relayed: bool) {
        let waiting = self.forwarder.finish_forwarded(token, is_relayed);
        self.requeue_front(waiting);
    }
}

/// Returns the command with this name, which may have the form `container|subcommand`.
fn find_command(name: &[u8]) -> Option<&'static ClientCommand> {
    let separator = name.iter().position(|byte| *byte == b'|').unwrap_or(name.len());
    let command = resolve(&name[..separator], || name.get(separator + 1..));
    command.filter(|command| command.name.as_bytes().eq_ignore_ascii_case(name))
}
