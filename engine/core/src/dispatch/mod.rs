//! One core's share of a cluster node, without I/O. Client requests become coordinator operations
//! or are forwarded to another node. Requests from peers are served by the core's local replicas.
//!
//! ```text
//!   clients --> queued --> dry run on its shard --> coordinator ----> requests to peers
//!                 |                                  ^    |  |
//!                 |                      peers' replies   |  +-----> sync log
//!                 |                                       v
//!                 +--> forwarded to another node    local replicas <-- peers' requests
//! ```
//!
//! - `commands`: turns client requests into coordinator operations
//! - `node_forwarding`: forwards read-modify-writes to the preferred proposer
//! - `read_barriers`: keeps a client's write behind its earlier read of the same key
//! - `flush`: applies a cluster-wide flush to the local shards
//! - `replica_repair`: finds and repairs replicas that differ from those of peers
//! - `slot_cleanup`: removes slots that have migrated to other nodes
//! - `tombstone_gc`: tombstone garbage collection
//! - `replicas`: passes requests to the local replicas, and their replies back
//! - `watermarks`: detects a data directory that was rolled back
//! - [`readiness`]: checks whether requests at `quorum` would be served
//! - [`traces`]: timing of sampled operations
//!
//! Events arrive through [`crate::machine::Core::with_replication`], which also drains the outputs.
//!
//! # Invariants
//!
//! - Every request completes exactly once: with a local reply, or with a
//!   [`ReplicationOutput::CommandReply`].
//! - The coordinator's outputs for one event are executed before it receives the next event.
//! - A reply to a coordinator is sent only when the write-ahead log is durable up to the position
//!   that the reply depends on. See [`gridkv_storage::replica`].

mod commands;
mod flush;
pub(crate) mod node_forwarding;
mod output;
mod read_barriers;
pub mod readiness;
mod replica_repair;
mod replicas;
mod slot_cleanup;
pub(crate) mod tombstone_gc;
pub mod traces;
mod watermarks;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::anti_entropy::{self, AntiEntropy};
use gridkv_cluster::quorum::{
    Archive, Config, Coordinator, CoordinatorOutput, LeaseGrants, OpId, QuorumConfig, ReplicaState,
    View,
};
use gridkv_cluster::state::{ClusterState, Survey};
use gridkv_cluster::wire::message::{
    self, DecodeError, Message, PeerRequest, PeerRequestKind, Reply,
};
use gridkv_cluster::{
    HybridClock, Instant, NodeId, Now, ShardRange, Slot, Timestamp, Token, Version, WallTime,
    mutation,
};
use gridkv_storage::ReadError;
use gridkv_storage::sync_log::{SyncLog, SyncReader, sync_log};
use rkyv::util::AlignedVec;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use self::commands::CoordinatedRequest;
use self::flush::FlushProgress;
use self::node_forwarding::{ANNOUNCEMENT_DELAY, Forwarder};
use self::read_barriers::ReadBarriers;
use self::slot_cleanup::SlotCleanup;
use self::tombstone_gc::TombstoneGc;
use self::traces::{SpanPart, Tracer};
use self::watermarks::Watermarks;
use crate::account::Account;
use crate::error::Error;
use crate::job::Job;
use crate::reply_to::{LinkId, PartOutcome, ReplicaReplyTo, ReplyTo};
use crate::shard::Shard;
use crate::shards::Shards;
use crate::wait::Wait;

pub use self::commands::LookupStats;
pub(crate) use self::commands::QueuedRequest;
pub use self::output::{PeerShard, ReplicationOutput};

/// A core runs an event loop iteration at least every 100 ms. A gap this long means that the
/// process was paused, and other nodes may have declared it dead.
const PAUSE_THRESHOLD: Duration = Duration::from_millis(500);

/// Time after a pause within which all messages that arrived during the pause have been read.
const PAUSE_DRAIN_TIME: Duration = Duration::from_millis(200);

/// A completed request or job of this node.
pub(crate) enum CompletedRequest {
    Client { reply_to: ReplyTo, part: PartOutcome, bytes: Vec<u8> },
    Job { job: Box<dyn Job>, result: Result<(), Error> },
}

/// The settings of a core's replication.
#[derive(Clone, Copy, Debug)]
pub struct ReplicationSetup {
    /// The settings of the coordinator.
    pub config: Config,
    /// Interval between anti-entropy passes over all replicas.
    pub repair_interval: Duration,
    /// Maximum number of slots that are compared at a time. Must be a power of two.
    pub section_slots: u16,
    /// Maximum rate at which records are fetched from peers, in bytes per second.
    pub migration_rate: Option<u64>,
    /// Size in bytes of the sync log, from which peers catch up on recent writes.
    pub sync_log_bytes: usize,
    /// Seed for all random choices.
    pub seed: u64,
}

/// The state machine that coordinates a core's requests and serves its replicas.
pub struct Replication {
    coordinator: Coordinator,
    grants: LeaseGrants,
    sync_log: SyncLog,
    sync_reader: SyncReader,
    request_timeout: Duration,
    drift_max: Duration,
    /// The write and read quorum sizes for level `quorum`, where they are not a majority.
    quorums: QuorumConfig,
    state: Option<ClusterState>,
    anti_entropy: AntiEntropy,
    /// Peers whose links are down, so that messages to them would be lost.
    failing: BTreeSet<NodeId>,
    /// Peers without an established link, including the failing ones.
    unconnected: BTreeSet<NodeId>,
    flush: FlushProgress,
    slot_cleanup: SlotCleanup,
    tombstone_gc: TombstoneGc,
    watermarks: Watermarks,
    /// [`Instant::ZERO`] before the first event.
    last_event_at: Instant,
    /// After a process pause, forwarded requests are rejected until this time.
    reject_until: Instant,
    /// When the first cluster state arrived.
    started_at: Option<Instant>,
    is_draining: bool,
    /// True if other threads may read this core's replicas directly.
    allows_direct_reads: bool,
    /// The time by which all nodes should know that this node has started. Set by the first message
    /// from a peer.
    announced_at: Option<Instant>,
    /// Requests that have not started yet.
    queued: VecDeque<QueuedRequest>,
    pending: FxHashMap<OpId, CoordinatedRequest>,
    forwarder: Forwarder,
    barriers: ReadBarriers<QueuedRequest>,
    /// Coordinator outputs that have not been executed yet.
    coordinator_outputs: VecDeque<CoordinatorOutput>,
    /// Requests from the coordinator to this core's local replicas. `local_replies` holds their
    /// replies.
    local_requests: VecDeque<(PeerRequest, Archive)>,
    local_replies: VecDeque<(Reply, Option<AlignedVec>)>,
    traces: Tracer,
    /// Hit and miss counters. They are kept here, because the stores see only replica reads.
    pub lookups: LookupStats,
    /// Memory charged for requests that are waiting.
    account: Account,
    outputs: VecDeque<ReplicationOutput>,
    completed: VecDeque<CompletedRequest>,
}

impl Replication {
    pub(crate) fn new(setup: ReplicationSetup, shards: &Shards, account: Account) -> Self {
        let ReplicationSetup { config, sync_log_bytes, seed, .. } = setup;
        // New versions must exceed every version that the stores have ever used, regardless of the
        // wall clock.
        let opened_at =
            shards.iter().map(Shard::highest_version).max().unwrap_or_default().timestamp;
        // This node's ID is not known before the first cluster state.
        let clock = HybridClock::new(NodeId(0), opened_at, config.drift_max);
        let shards = shards.iter().map(Shard::range).collect();
        let (sync_log, sync_reader) = sync_log(sync_log_bytes);
        let repair_config = anti_entropy::Config {
            request_timeout: config.request_timeout,
            quorums: config.quorums,
            drift_max: config.drift_max,
            interval: setup.repair_interval,
            bytes_per_second: setup.migration_rate,
            section_slots: setup.section_slots,
        };
        let anti_entropy = AntiEntropy::new(repair_config, shards, opened_at, seed);
        Self {
            request_timeout: config.request_timeout,
            drift_max: config.drift_max,
            quorums: config.quorums,
            grants: LeaseGrants::new(config.has_read_leases.then_some(config.drift_max)),
            coordinator: Coordinator::new(config, clock, seed),
            sync_log,
            sync_reader,
            state: None,
            anti_entropy,
            failing: BTreeSet::new(),
            unconnected: BTreeSet::new(),
            flush: FlushProgress::default(),
            slot_cleanup: SlotCleanup::default(),
            tombstone_gc: TombstoneGc::default(),
            watermarks: Watermarks::default(),
            last_event_at: Instant::ZERO,
            reject_until: Instant::ZERO,
            started_at: None,
            is_draining: false,
            allows_direct_reads: false,
            announced_at: None,
            queued: VecDeque::new(),
            pending: FxHashMap::default(),
            forwarder: Forwarder::default(),
            barriers: ReadBarriers::new(),
            coordinator_outputs: VecDeque::new(),
            local_requests: VecDeque::new(),
            local_replies: VecDeque::new(),
            traces: Tracer::default(),
            lookups: LookupStats::default(),
            account,
            outputs: VecDeque::new(),
            completed: VecDeque::new(),
        }
    }

    /// Returns the latest cluster state.
    pub fn state(&self) -> Option<&ClusterState> {
        self.state.as_ref()
    }

    /// Returns this node's ID if it is a member.
    fn local_node(&self) -> Option<NodeId> {
        self.state.as_ref()?.local
    }

    /// Returns the core's coordinator, for reading its counters.
    pub fn coordinator(&self) -> &Coordinator {
        &self.coordinator
    }

    /// Returns the number of requests that were forwarded to other nodes.
    pub fn forwarded_count(&self) -> u64 {
        self.forwarder.total_count()
    }

    /// Returns true if all records up to `version` have been flushed from this core.
    pub fn has_flushed(&self, version: Version) -> bool {
        self.flush.has_flushed(version)
    }

    /// Returns true if no request is queued or in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.queued.is_empty() && self.pending.is_empty() && self.forwarder.is_empty()
    }

    /// Returns when to call [`Replication::run_iteration`] if no event arrives first.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let has_work = !self.queued.is_empty() || self.is_gc_running();
        let deadlines = [
            has_work.then_some(Instant::ZERO),
            self.coordinator.poll_timeout(),
            self.anti_entropy.poll_timeout(),
            self.forwarder.next_deadline(),
            self.forwarder.next_avoidance_expiry(),
            self.watermarks.next_deadline(),
            self.flush.next_deadline(),
            self.slot_cleanup.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the next output, oldest first.
    pub(crate) fn poll_output(&mut self) -> Option<ReplicationOutput> {
        self.outputs.pop_front().or_else(|| self.traces.poll().map(ReplicationOutput::Span))
    }

    pub(crate) fn poll_completed(&mut self) -> Option<CompletedRequest> {
        self.completed.pop_front()
    }

    /// Returns a new version for a write by the node itself.
    pub fn next_version(&mut self, now: Now) -> Version {
        self.coordinator.clock_mut().tick_at(now.timestamp())
    }

    /// Ensures that all later writes are newer than `timestamp`.
    pub fn advance_clock(&mut self, timestamp: Timestamp) {
        self.coordinator.clock_mut().advance_past(timestamp);
    }

    /// Returns the time up to which values have expired by every node's clock and may be freed.
    pub(crate) fn expiry_horizon(&self, now: Now) -> Option<WallTime> {
        self.coordinator.expiry_horizon(now)
    }

    /// Traces one in `one_in` keys. 0 disables tracing.
    pub fn set_trace_sample(&mut self, one_in: u64) {
        self.traces.set_sample(one_in);
    }

    /// Queues a client request, which starts at the next event.
    pub(crate) fn enqueue(&mut self, queued: QueuedRequest) {
        self.queued.push_back(queued);
    }

    /// Freezes writes until the next cluster state. Returns whether the shards are empty, and a
    /// clock reading later than all their records.
    pub fn survey(&mut self, shards: &Shards) -> Survey {
        if let Some(state) = &mut self.state
            && state.replica_state == ReplicaState::Serving
        {
            state.replica_state = ReplicaState::Frozen;
        }
        // A recovering node does not know which records it held.
        let is_empty = !self.is_recovering() && shards.iter().all(|shard| shard.is_empty());
        Survey { is_empty, latest: self.coordinator.clock_mut().latest().0 }
    }

    /// Sets whether the node is about to stop, in which case it relays read-modify-writes to
    /// another node.
    pub const fn set_draining(&mut self, is_draining: bool) {
        self.is_draining = is_draining;
    }

    /// Starts queued requests and does the work that is due. Returns true if a request started or
    /// timed out.
    pub fn run_iteration(&mut self, now: Now, shards: &mut Shards) -> bool {
        self.assert_drained();
        let has_started = !self.queued.is_empty();
        let has_expired = self.handle_timeouts(now, shards);
        self.retry_flush(now, shards);
        self.advance_cleanup(now.at, shards);
        self.advance_tombstone_gc(shards);
        self.advance_watermarks(now, shards);
        self.drain(now, shards);
        has_started || has_expired
    }

    /// Handles expired timeouts. Returns true if a request timed out. This runs before new messages
    /// are handled: after a pause, a request must not continue if its client received an unknown
    /// outcome long ago.
    fn handle_timeouts(&mut self, now: Now, shards: &mut Shards) -> bool {
        let was_paused = now.at.saturating_since(self.last_event_at) > PAUSE_THRESHOLD
            && self.last_event_at > Instant::ZERO;
        if was_paused {
            self.reject_until = now.at + PAUSE_DRAIN_TIME;
        }
        self.last_event_at = now.at;
        let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now.at);
        let is_timed_out = is_due(self.coordinator.poll_timeout());
        let is_forward_overdue = is_due(self.forwarder.next_deadline());
        if is_timed_out {
            self.coordinator.handle_timeout(now);
        }
        // After a pause, the replies may be waiting in the sockets, so the peer is not avoided.
        let is_avoidance_over = is_due(self.forwarder.next_avoidance_expiry());
        let has_avoided_changed =
            (is_forward_overdue && !was_paused || is_avoidance_over) && self.update_avoided(now);
        if is_forward_overdue {
            self.abandon_forwarded(|forwarded| forwarded.deadline <= now.at);
        }
        if is_timed_out || is_forward_overdue {
            self.drain(now, shards);
        }
        if has_avoided_changed {
            self.refresh_view(now);
            self.drain(now, shards);
        }
        is_timed_out || is_forward_overdue
    }

    /// Installs a new cluster state and starts the flush, slot cleanup and garbage collection that
    /// it requires.
    pub fn on_state(&mut self, now: Now, shards: &mut Shards, state: ClusterState) {
        self.assert_drained();
        let (cutoff, is_collecting) = (state.topology.flush_cutoff(), state.is_collecting);
        self.start_tombstone_gc(shards, &state.topology.gc);
        self.watermarks.on_state(now, shards, &state, self.drift_max * 2);
        shards.iter_mut().for_each(|shard| shard.set_wire_version(state.topology.version));
        self.state = Some(state);
        self.started_at.get_or_insert(now.at);
        shards.iter().for_each(Shard::withdraw_all);
        self.refresh_view(now);
        self.start_flush(now, shards, cutoff);
        self.start_slot_cleanup(shards);
        if is_collecting {
            self.anti_entropy.join_round(now.at);
        }
        self.drain(now, shards);
    }

    /// Sets the state of the peer links. `unconnected` are the peers without an established link,
    /// and `failing` must be the subset of them to which messages are known to be lost.
    pub fn on_links(
        &mut self,
        now: Now,
        shards: &mut Shards,
        failing: BTreeSet<NodeId>,
        unconnected: BTreeSet<NodeId>,
    ) {
        self.assert_drained();
        assert!(failing.is_subset(&unconnected));
        self.unconnected = unconnected;
        if self.failing != failing {
            self.failing = failing;
            self.refresh_view(now);
        }
        self.drain(now, shards);
    }

    /// Handles the loss of a peer that will not reply to its outstanding messages and requests.
    pub fn on_lost(&mut self, now: Now, shards: &mut Shards, node: NodeId) {
        self.assert_drained();
        self.coordinator.on_lost(now, node);
        self.anti_entropy.on_peer_lost(node);
        self.abandon_forwarded(|forwarded| forwarded.node == node);
        self.drain(now, shards);
    }

    /// Records a frame from a peer, before its messages are handled. `remote` is the peer's clock
    /// when it sent the frame.
    pub fn on_peer_clock(&mut self, now: Now, from: NodeId, remote: WallTime) {
        self.announced_at.get_or_insert(now.at + ANNOUNCEMENT_DELAY);
        self.coordinator.on_peer_clock(now, from, remote);
    }

    /// Handles the messages in the body of a peer's frame. Returns their number.
    ///
    /// # Errors
    ///
    /// [`DecodeError`] at the first invalid message. Some of the preceding messages may have been
    /// handled.
    pub fn on_messages(
        &mut self,
        now: Now,
        shards: &mut Shards,
        from: NodeId,
        link: LinkId,
        body: &[u8],
    ) -> Result<u64, DecodeError> {
        const BATCH: usize = 32;
        self.assert_drained();
        self.handle_timeouts(now, shards);
        let (mut messages, mut count) = (message::read(body), 0);
        // Fill the batch in place. It takes several kilobytes, and most frames carry only one or
        // two messages.
        let mut batch: SmallVec<[Message<'_>; BATCH]> = SmallVec::new();
        loop {
            for message in messages.by_ref().take(BATCH) {
                batch.push(message?);
            }
            if batch.is_empty() {
                return Ok(count);
            }
            count += batch.len() as u64;
            // The records for all messages are prefetched before the first one is handled.
            let token_key = shards.token_key();
            let request_tokens = batch.iter().filter_map(|message| match message {
                Message::PeerRequest(request, mutation) => {
                    Some(replica_repair::request_token(token_key, request, mutation))
                }
                Message::Reply(..) => None,
            });
            let tokens: SmallVec<[Token; BATCH]> = request_tokens.collect();
            shards.prefetch(&tokens);
            let mut tokens = tokens.into_iter();
            for message in batch.drain(..) {
                match message {
                    Message::PeerRequest(request, mutation) => {
                        let token = tokens.next().expect("each request has a token");
                        if let PeerRequestKind::StoreWatermark | PeerRequestKind::ReadWatermark =
                            request.kind
                        {
                            self.on_watermark(from, link, request, &mutation);
                            continue;
                        }
                        if !self.check_leases(now, from, link, request, token) {
                            continue;
                        }
                        self.traces.begin_serving(now.at, link, request, mutation.key);
                        let source = ReplicaReplyTo::Link(link);
                        self.submit_to_replica(now, shards, source, request, token, &mutation);
                    }
                    Message::Reply(reply, record) => {
                        self.on_peer_reply(now, shards, from, reply, record.as_ref());
                    }
                }
                self.drain(now, shards);
            }
        }
    }

    /// Handles a store ticket that has become ready. Returns true if replication was waiting for
    /// it.
    pub(crate) fn on_ready(
        &mut self,
        now: Now,
        shards: &mut Shards,
        wait: Wait,
        result: &Result<(), ReadError>,
    ) -> bool {
        self.assert_drained();
        if self.resume_flush(now, shards, wait) {
            shards.release(wait);
            return true;
        }
        let Some(view) = self.coordinator.view().cloned() else { return false };
        let is_recovered = |token| self.anti_entropy.is_complete(token);
        let context = self.replica_context(now, &view, &is_recovered);
        let shard = shards.by_index(wait.shard);
        let previous_bytes = shard.waiting_bytes();
        let is_handled = shard.on_ready(self.coordinator.clock_mut(), &context, wait, result);
        self.account.replace(previous_bytes, shard.waiting_bytes());
        while let Some(response) = shard.poll_reply() {
            self.deliver_replica_reply(now, response);
        }
        self.drain(now, shards);
        is_handled
    }

    /// Releases the replica replies that have become durable. Call it after the stores have
    /// advanced. Returns true if there were any.
    pub(crate) fn release_durable_replies(&mut self, now: Now, shards: &mut Shards) -> bool {
        self.assert_drained();
        let mut has_replied = false;
        for shard in shards.iter_mut() {
            shard.release_durable();
            while let Some(response) = shard.poll_reply() {
                has_replied = true;
                self.deliver_replica_reply(now, response);
            }
        }
        self.drain(now, shards);
        has_replied
    }

    /// Returns true if the local replicas are recovering and may be missing writes that they
    /// acknowledged.
    pub fn is_recovering(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.replica_state == ReplicaState::Recovering)
    }

    /// Returns the state that determines whether this core's replicas accept writes and count for
    /// reads.
    pub fn replica_state(&self) -> ReplicaState {
        match &self.state {
            None => ReplicaState::Frozen,
            Some(_) if !self.flush.is_done() => ReplicaState::Frozen,
            Some(state) => self.watermarks.effective_state(state.replica_state),
        }
    }

    /// Updates the coordinator's view of the reachable nodes: those that are alive and have no
    /// failing link.
    fn refresh_view(&mut self, now: Now) {
        let Some(state) = &self.state else { return };
        let (topology, placement) = (Arc::clone(&state.topology), Arc::clone(&state.placement));
        let mut view = View::new(topology, placement, state.local);
        view.reachable.retain(|node| {
            let is_reachable = state.alive.contains(node) && !self.failing.contains(node);
            state.local == Some(*node) || is_reachable
        });
        view.has_restarted = state.has_restarted;
        view.suspected.clone_from(&state.suspected);
        view.suspected.extend(self.forwarder.avoided());
        // `Frozen` and `Verifying` do not count here. They are brief, and requests wait them out.
        view.serves_reads =
            !matches!(self.replica_state(), ReplicaState::Empty | ReplicaState::Recovering);
        // Nodes that are stopping still reply to earlier requests.
        let mut responsive = view.reachable.clone();
        responsive.extend(state.stopping.difference(&self.failing));
        self.grants.on_view(now.at, &view);
        self.coordinator.on_view(now, view);
        let view = self.coordinator.view().expect("the view is set");
        self.anti_entropy.on_view(now, view);
        self.abandon_forwarded(|forwarded| !responsive.contains(&forwarded.node));
    }

    /// Processes all work that follows from an event.
    fn drain(&mut self, now: Now, shards: &mut Shards) {
        loop {
            self.coordinator.take_outputs(&mut self.coordinator_outputs);
            if let Some(output) = self.coordinator_outputs.pop_front() {
                self.execute(now, shards, output);
            } else if let Some((reply, record)) = self.local_replies.pop_front() {
                self.on_local_reply(now, reply, record.as_ref());
            } else if let Some((request, archive)) = self.local_requests.pop_front() {
                let mutation = mutation::access(&archive).expect("a local archive is valid");
                let token = replica_repair::request_token(shards.token_key(), &request, &mutation);
                self.submit_to_replica(
                    now,
                    shards,
                    ReplicaReplyTo::Local,
                    request,
                    token,
                    &mutation,
                );
            } else if let Some(queued) = self.queued.pop_front() {
                self.start_request(now, shards, queued);
            } else if !self.advance_anti_entropy(now, shards) {
                break;
            }
        }
        self.update_direct_reads(now, shards);
        self.assert_invariants();
    }

    fn execute(&mut self, now: Now, shards: &mut Shards, output: CoordinatorOutput) {
        match output {
            CoordinatorOutput::Send { to, request, mutation, brief } => {
                let key = mutation::access(&mutation).expect("a local archive is valid").key;
                // A message without a key goes to the peer's shard that this core already has a
                // link to.
                let token = match shards.first_token() {
                    Some(first) if request.kind == PeerRequestKind::Clock => first,
                    _ => Slot::for_key(key).first(),
                };
                self.traces.begin_requests(now.at, &to, request, key);
                let Some((kind, brief)) = brief else {
                    return self.send(&to, request, token, &mutation);
                };
                let local = self.local_node();
                for node in to {
                    if Some(node) == local {
                        self.send(&[node], request, token, &mutation);
                    } else {
                        self.send(&[node], PeerRequest { kind, ..request }, token, &brief);
                    }
                }
            }
            CoordinatorOutput::Record { op, record } => self.on_record(now, shards, op, record),
            CoordinatorOutput::Compute { op, record, version } => {
                self.on_compute(now, shards, op, record, version);
            }
            CoordinatorOutput::AppendLog { sequence, mutation } => {
                let assigned = self.sync_log.push(&mutation);
                assert_eq!(assigned.0, sequence, "the coordinator tracks the sync log's position");
            }
            CoordinatorOutput::ReadLog { peer, from } => {
                let slice = self.sync_reader.slice(from);
                self.coordinator.on_log_read(now, peer, &slice);
            }
            CoordinatorOutput::Done { op, outcome } => self.on_done(now, op, outcome),
        }
    }

    /// Sends a message to replicas, both local and remote.
    fn send(&mut self, nodes: &[NodeId], request: PeerRequest, token: Token, archive: &Archive) {
        let Some(state) = &self.state else { return };
        for node in nodes {
            let mutation = Archive::clone(archive);
            if state.local == Some(*node) {
                self.local_requests.push_back((request, mutation));
            } else if let Some(to) = peer_shard(state, *node, token) {
                self.outputs.push_back(ReplicationOutput::PeerRequest { to, request, mutation });
            }
        }
    }

    fn on_local_reply(&mut self, now: Now, reply: Reply, record: Option<&AlignedVec>) {
        if AntiEntropy::owns_request(reply.id) {
            let clock_error = self.coordinator.clock_error(now);
            return self.anti_entropy.on_merged(now, reply, clock_error);
        }
        let Some(local) = self.local_node() else { return };
        let record = record.map(|it| mutation::access(it).expect("a local archive is valid"));
        self.traces.end(now.at, SpanPart::ReplicaRequest(reply.id, local), "answered");
        self.coordinator.on_reply(now, local, reply, record.as_ref());
    }

    fn assert_drained(&self) {
        assert!(self.outputs.is_empty(), "outputs must be drained before the next event");
    }

    fn assert_invariants(&self) {
        assert!(self.coordinator_outputs.is_empty());
        assert!(self.local_requests.is_empty());
        assert!(self.local_replies.is_empty());
        assert!(self.queued.is_empty(), "all queued requests have started");
    }
}

/// Returns the shard of `node` that owns `token`, or `None` if the node is not a member.
fn peer_shard(state: &ClusterState, node: NodeId, token: Token) -> Option<PeerShard> {
    let member = state.topology.by_node(node)?;
    let shard = ShardRange::owner(token, member.shard_count).0;
    Some(PeerShard { node, address: member.address, shard })
}
