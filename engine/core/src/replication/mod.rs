//! One core's share of a cluster node, without I/O. Client requests become coordinator operations
//! or go to the leader of their slot. Requests from peers are served by the core's local replicas.
//!
//! ```text
//!   clients --> queued --> dry run on its shard --> coordinator ----> requests to peers
//!                 |                                  ^    |  |
//!                 |                      peers' replies   |  +-----> sync log
//!                 |                                       v
//!                 +--> slot leaders                 local replicas <-- peers' requests
//! ```
//!
//! - `commands`: chooses the path of a `request`
//! - `reads`: starts plain reads, speculatively if possible
//! - `client_order`: keeps a client's requests in order across those paths
//! - `slots`: drives slot leaders, their acceptors, and forwarding to them
//! - `barrier`: answers the queries of `WAIT` and `WAITAOF`
//! - `eviction`: deletes keys while a replica is above its memory limit
//! - `flow`: applies backpressure, holds requests that have no majority, and reports slow links
//! - `flush`: applies a cluster-wide flush to the local shards
//! - `incoming`, `outgoing`: decode and encode the messages of peers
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
//! - Every request completes exactly once.
//! - The coordinator's outputs for one event are executed before it receives the next event.
//! - A reply to a coordinator is sent only when the write-ahead log is durable up to the position
//!   that the reply depends on. See [`gridkv_storage::replica`].

mod barrier;
mod client_order;
mod commands;
mod eviction;
mod flow;
mod flush;
mod incoming;
mod outgoing;
pub mod readiness;
mod reads;
mod replica_repair;
mod replicas;
mod request;
mod slot_cleanup;
mod slots;
#[cfg(test)]
#[cfg(feature = "commands")]
mod tests;
pub(crate) mod tombstone_gc;
pub mod traces;
mod watermarks;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::anti_entropy::{self, AntiEntropy};
use gridkv_cluster::leader::slots::{Lane, Slots};
use gridkv_cluster::model::mutation;
use gridkv_cluster::quorum::{
    Archive, Config, Coordinator, CoordinatorOutput, Level, OpKind, OpTable, ReplicaState, View,
};
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::topology::slots::Backfill;
use gridkv_cluster::wire::message::{PeerRequest, Reply};
use gridkv_cluster::{
    HybridClock, Instant, NodeId, Now, ShardRange, Timestamp, Token, Version, WallTime,
};
use gridkv_storage::sync_log::{SyncLog, SyncReader, sync_log};
use gridkv_storage::{LogPosition, ReadError};

use self::client_order::ClientOrder;
use self::commands::CoordinatedRequest;
use self::flush::FlushProgress;
use self::reads::SpeculativeRead;
use self::slot_cleanup::SlotCleanup;
use self::slots::{HostState, SlotRequest};
use self::tombstone_gc::TombstoneGc;
use self::traces::{SpanOutcome, SpanPart, Tracer};
use self::watermarks::Watermarks;
use crate::account::Account;
use crate::error::Error;
use crate::exec::job::Job;
use crate::exec::request::RequestPool;
use crate::reply_to::{PartOutcome, ReplicaReplyTo, ReplyTo};
use crate::shard::{Shard, Shards};
use crate::wait::ShardTicket;

pub use self::commands::LookupStats;
pub(crate) use self::commands::QueuedRequest;
pub use self::outgoing::{PeerShard, ReplicationOutput};

/// A core runs an event loop iteration at least every 100 ms. A gap this long means that the
/// process was paused, and other nodes may have declared it dead.
const PAUSE_THRESHOLD: Duration = Duration::from_millis(500);

/// Time within which all other nodes almost always learn that a node has started.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_secs(1);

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
    /// See [`anti_entropy::Config::stream_count_min`].
    pub stream_count_min: Option<u64>,
    /// Maximum rate at which records are fetched from peers, in bytes per second.
    pub migration_rate: Option<u64>,
    /// Size in bytes of the sync log, from which peers catch up on recent writes.
    pub sync_log_bytes: usize,
    /// The number of slots with commands in flight from which on they share their batches.
    pub shared_load_min: usize,
    /// Seed for all random choices.
    pub seed: u64,
}

/// The state machine that coordinates a core's requests and serves its replicas.
pub struct Replication {
    coordinator: Coordinator,
    config: Config,
    sync_log: SyncLog,
    sync_reader: SyncReader,
    state: Option<ClusterState>,
    anti_entropy: AntiEntropy,
    /// Peers whose links are down, so that messages to them would be lost.
    failing: BTreeSet<NodeId>,
    /// Peers without an established link, including the failing ones.
    unconnected: BTreeSet<NodeId>,
    flush: FlushProgress,
    evictor: eviction::Evictor,
    slot_cleanup: SlotCleanup,
    /// A report of backfills, and the positions up to which the logs must be durable before it is sent.
    unsynced_backfills: Option<(Vec<Backfill>, Vec<LogPosition>)>,
    tombstone_gc: TombstoneGc,
    watermarks: Watermarks,
    /// [`Instant::ZERO`] before the first event.
    last_event_at: Instant,
    /// The end of the last process pause.
    resumed_at: Instant,
    /// When the first cluster state arrived.
    started_at: Option<Instant>,
    is_draining: bool,
    /// True if other threads may read this core's replicas directly.
    allows_direct_reads: bool,
    /// The time by which all nodes should know that this node has started. Set by the first message
    /// from a peer.
    announced_at: Option<Instant>,
    /// True once [`Replication::awaits_takeovers`] has been false.
    has_taken_over: bool,
    /// Requests that have not started yet.
    queued: VecDeque<QueuedRequest>,
    waiting: flow::patience::Waiting,
    uncounted: flow::Uncounted,
    pending: OpTable<CoordinatedRequest>,
    speculative: OpTable<SpeculativeRead>,
    /// Speculative reads that must start again as ordinary ones.
    cancelled_reads: VecDeque<SpeculativeRead>,
    pub(crate) pool: RequestPool,
    batches: outgoing::Batches,
    /// Operations to start for writes that a leader has committed.
    awaiting: Vec<(CoordinatedRequest, Level, OpKind)>,
    slots: Slots<SlotRequest>,
    hosts: HostState,
    order: ClientOrder<QueuedRequest>,
    /// The peers for which the coordinator wants the sync log read, each with the first entry.
    log_reads: VecDeque<(NodeId, u64)>,
    /// Requests from anti-entropy to this core's local replicas. `local_replies` holds their
    /// replies.
    local_requests: VecDeque<(PeerRequest, Archive)>,
    local_replies: VecDeque<(Reply, Option<Archive>)>,
    traces: Tracer,
    /// Hit and miss counters. They are kept here, because the stores see only replica reads.
    pub lookups: LookupStats,
    /// When a request last failed because its replicas or their leader were too slow.
    pub(crate) timed_out_at: Option<Instant>,
    /// When a request was last overdue, although a majority was reachable.
    pub(crate) overdue_at: Option<Instant>,
    /// Memory charged for requests that are waiting.
    account: Account,
    outputs: VecDeque<ReplicationOutput>,
    completed: VecDeque<CompletedRequest>,
}

impl ReplicationSetup {
    const fn repair_config(&self) -> anti_entropy::Config {
        anti_entropy::Config {
            request_timeout: self.config.request_timeout,
            quorums: self.config.quorums,
            drift_max: self.config.drift_max,
            interval: self.repair_interval,
            bytes_per_second: self.migration_rate,
            section_slots: self.section_slots,
            stream_count_min: self.stream_count_min,
        }
    }
}

impl Replication {
    pub(crate) fn new(setup: ReplicationSetup, shards: &mut Shards, account: Account) -> Self {
        let ReplicationSetup { config, sync_log_bytes, seed, .. } = setup;
        // New versions must exceed every version that the stores have ever used, regardless of the
        // wall clock.
        let opened_at =
            shards.iter().map(Shard::highest_version).max().unwrap_or_default().timestamp;
        // This node's ID is not known before the first cluster state.
        let clock = HybridClock::new(NodeId(0), opened_at, config.drift_max);
        let ranges = shards.iter().map(Shard::range).collect();
        let (sync_log, sync_reader) = sync_log(sync_log_bytes);
        let anti_entropy = AntiEntropy::new(setup.repair_config(), ranges, opened_at, seed);
        let mut replication = Self {
            config,
            coordinator: Coordinator::new(config, clock, seed),
            sync_log,
            sync_reader,
            state: None,
            anti_entropy,
            failing: BTreeSet::new(),
            unconnected: BTreeSet::new(),
            flush: FlushProgress::default(),
            evictor: eviction::Evictor::default(),
            slot_cleanup: SlotCleanup::default(),
            unsynced_backfills: None,
            tombstone_gc: TombstoneGc::default(),
            watermarks: Watermarks::default(),
            last_event_at: Instant::ZERO,
            resumed_at: Instant::ZERO,
            started_at: None,
            is_draining: false,
            allows_direct_reads: false,
            announced_at: None,
            has_taken_over: false,
            queued: VecDeque::new(),
            waiting: flow::patience::Waiting::default(),
            uncounted: flow::Uncounted::default(),
            pending: OpTable::new(0),
            speculative: OpTable::new(0),
            cancelled_reads: VecDeque::new(),
            pool: RequestPool::default(),
            batches: outgoing::Batches::default(),
            awaiting: Vec::new(),
            slots: Slots::new(seed, setup.shared_load_min, shards.layout().shard_count),
            hosts: HostState::default(),
            order: ClientOrder::new(),
            log_reads: VecDeque::new(),
            local_requests: VecDeque::new(),
            local_replies: VecDeque::new(),
            traces: Tracer::default(),
            lookups: LookupStats::default(),
            timed_out_at: None,
            overdue_at: None,
            account,
            outputs: VecDeque::new(),
            completed: VecDeque::new(),
        };
        // Followers that change one page at the same time must give it different stamps.
        let mut rng = fastrand::Rng::with_seed(seed);
        shards.views().for_each(|view| *view.rng() = rng.fork());
        replication.watermarks.has_lost_heads = !replication.load_heads(shards);
        replication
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
        self.hosts.forwarded_count
    }

    /// Returns the number of requests that wait for replicas or for a leader.
    pub fn request_count(&self) -> usize {
        self.coordinator.op_count() + self.speculative.count() + self.hosts.request_count
    }

    /// Returns true if a vote is waiting for a write-ahead log.
    pub(crate) fn has_held_votes(&self) -> bool {
        self.slots.outbox.has_held()
    }

    /// Returns true if all records up to `version` have been flushed from this core.
    pub fn has_flushed(&self, version: Version) -> bool {
        self.flush.has_flushed(version)
    }

    /// Returns true if no request is queued or in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.queued.is_empty()
            && self.waiting.count() + self.pending.count() + self.speculative.count() == 0
            && self.hosts.request_count == 0
            && self.slots.is_idle()
    }

    /// Returns when to call [`Replication::run_iteration`] if no event arrives first.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let has_work = !self.queued.is_empty() || self.is_gc_running();
        let deadlines = [
            has_work.then_some(Instant::ZERO),
            self.coordinator.poll_timeout(),
            self.waiting_deadline(),
            self.speculative.first().map(|(_, read)| read.speculation.hedge_at),
            self.anti_entropy.poll_timeout(),
            self.slots.next_deadline(),
            self.watermarks.next_deadline(),
            self.flush.next_deadline(),
            self.evictor.next_deadline(),
            self.slot_cleanup.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    #[inline]
    pub(crate) fn poll_completed(&mut self) -> Option<CompletedRequest> {
        pop_front(&mut self.completed)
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

    /// Returns true if this core can list its keys. With a wrong clock, it would omit keys that have not
    /// expired, or list some that have.
    pub fn can_scan(&self, now: Now) -> bool {
        self.replica_state() == ReplicaState::Serving && !self.has_wrong_clock(now)
    }

    /// Traces one in `one_in` keys. 0 disables tracing.
    pub fn set_trace_sample(&mut self, one_in: u64) {
        self.traces.set_sample(one_in);
    }

    /// Queues a client request, which starts at the next event.
    #[inline]
    pub(crate) fn enqueue(&mut self, queued: QueuedRequest) {
        self.uncounted.admitted_bytes += queued.request.memory_bytes();
        self.queued.push_back(queued);
    }

    /// Sets whether the node is about to stop, in which case it leaves the leadership of slots to others.
    pub const fn set_draining(&mut self, is_draining: bool) {
        self.is_draining = is_draining;
    }

    /// Starts queued requests and does the work that is due. Returns true if a request started or
    /// timed out.
    pub fn run_iteration(&mut self, now: Now, shards: &mut Shards) -> bool {
        self.assert_drained();
        let has_started = !self.queued.is_empty();
        self.hosts.spent = 0;
        self.has_taken_over = self.has_taken_over || !self.awaits_takeovers(now);
        self.slots.start_iteration(now, &mut self.coordinator);
        let has_expired = self.handle_timeouts(now, shards);
        let is_wait_over = self.waiting_deadline().is_some_and(|at| at <= now.at);
        if is_wait_over {
            self.advance_waiting(now, shards);
            self.drain(now, shards);
        }
        self.retry_flush(now, shards);
        self.advance_cleanup(now.at, shards);
        self.advance_tombstone_gc(shards);
        self.report_synced_backfills(shards);
        self.advance_eviction(now, shards);
        self.advance_watermarks(now, shards);
        self.drain(now, shards);
        has_started || has_expired || is_wait_over
    }

    /// Handles expired timeouts. Returns true if a request timed out. This runs before new messages
    /// are handled: after a pause, a request must not continue if its client received an unknown
    /// outcome long ago.
    fn handle_timeouts(&mut self, now: Now, shards: &mut Shards) -> bool {
        let was_paused = now.at.saturating_since(self.last_event_at) > PAUSE_THRESHOLD
            && self.last_event_at > Instant::ZERO;
        if was_paused {
            self.resumed_at = now.at;
        }
        self.last_event_at = now.at;
        let is_timed_out = self.coordinator.poll_timeout().is_some_and(|at| at <= now.at);
        if is_timed_out {
            self.coordinator.handle_timeout(now);
        }
        if self.expire_speculations(now) || is_timed_out || was_paused {
            self.drain(now, shards);
        }
        is_timed_out
    }

    /// Installs a new cluster state and starts the flush, slot cleanup and garbage collection that
    /// it requires.
    pub fn on_state(&mut self, now: Now, shards: &mut Shards, state: ClusterState) {
        self.assert_drained();
        let is_collecting = state.is_collecting;
        self.start_tombstone_gc(now, shards, &state.topology.gc);
        for shard in shards.iter_mut() {
            shard.protocol_version = state.topology.version;
        }
        self.watermarks.on_state(now, shards, &state, self.config.drift_max * 2);
        if self.state.as_ref().is_none_or(|it| it.topology.slots != state.topology.slots) {
            self.slots.watch_all_heads(now);
        }
        shards.changed_keys().on_cluster_state(now.wall, state.clone());
        self.state = Some(state);
        self.started_at.get_or_insert(now.at);
        self.stop_direct_reads(shards);
        self.refresh_view(now);
        self.start_flush(now, shards);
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
        self.on_slot_messages_lost(now, shards, node);
        self.coordinator.on_lost(now, node);
        self.cancel_speculations(|it| it.peer == node);
        if !self.cancelled_reads.is_empty() {
            self.coordinator.on_peer_overdue(node);
        }
        self.anti_entropy.on_peer_lost(node);
        self.drain(now, shards);
    }

    /// Records a frame from a peer, before its messages are handled. `remote` is the peer's clock
    /// when it sent the frame.
    pub fn on_peer_clock(&mut self, now: Now, from: NodeId, remote: WallTime) {
        self.announced_at.get_or_insert(now.at + ANNOUNCEMENT_DELAY);
        self.coordinator.on_peer_clock(now, from, remote);
    }

    /// Handles a store ticket that has become ready. Returns true if replication was waiting for
    /// it.
    pub(crate) fn on_ready(
        &mut self,
        now: Now,
        shards: &mut Shards,
        wait: ShardTicket,
        result: &Result<(), ReadError>,
    ) -> bool {
        self.assert_drained();
        if self.resume_flush(now, shards, wait) {
            shards.release(wait);
            return true;
        }
        if self.resume_slot(now, shards, wait, result.is_err()) {
            self.drain(now, shards);
            return true;
        }
        let Some(view) = self.coordinator.view().cloned() else { return false };
        let is_recovered = |token| self.anti_entropy.is_complete(token);
        let status = |token| self.slots.status(&view, token);
        let context = self.replica_context(now, &view, &is_recovered, &status);
        let shard = shards.by_index(wait.shard);
        let previous_bytes = shard.store().shard.waiting_bytes();
        let is_handled =
            shard.store().shard.on_ready(self.coordinator.clock_mut(), &context, wait, result);
        self.account.replace(previous_bytes, shard.store().shard.waiting_bytes());
        while let Some(response) = shard.store().shard.poll_reply() {
            self.deliver_replica_reply(now, response);
        }
        self.drain(now, shards);
        is_handled
    }

    /// Releases the replica replies that have become durable. Call it after the stores have
    /// advanced. Returns true if there were any.
    pub(crate) fn release_durable_replies(&mut self, now: Now, shards: &mut Shards) -> bool {
        self.assert_drained();
        let mut has_replied = self.release_votes(shards);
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
    #[inline]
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
        let is_other = |node: &NodeId| state.local != Some(*node);
        let is_failed = |node: &NodeId| is_other(node) && !state.alive.contains(node);
        view.failed = view.reachable.extract_if(.., is_failed).collect();
        view.reachable.retain(|node| !is_other(node) || !self.failing.contains(node));
        view.has_restarted = state.has_restarted;
        view.suspected.clone_from(&state.suspected);
        // `Frozen` and `Verifying` do not count here. They are brief, and requests wait them out.
        view.serves_reads =
            !matches!(self.replica_state(), ReplicaState::Empty | ReplicaState::Recovering);
        self.anti_entropy.on_view(now, &std::rc::Rc::new(view.clone()));
        view.suspected.retain(|_| !self.slots.is_overloaded);
        // A node that is too slow to lead must still be repaired.
        view.suspected.extend(self.slots.avoided.keys());
        self.slots.on_view(now, &view);
        self.coordinator.on_view(now, view);
        self.check_majorities();
        self.cancel_speculations(|_| true);
    }

    /// Processes all work that follows from an event.
    fn drain(&mut self, now: Now, shards: &mut Shards) {
        loop {
            self.drain_coordinator(now, shards);
            if !self.advance_slots(now, shards) && !self.advance_anti_entropy(now, shards) {
                break;
            }
        }
        self.update_direct_reads(now, shards);
        self.assert_invariants();
    }

    /// Starts the queued requests and executes the coordinator's outputs.
    fn drain_coordinator(&mut self, now: Now, shards: &mut Shards) {
        loop {
            if let Some(output) = self.coordinator.poll_output() {
                self.execute(now, shards, output);
            } else if let Some((peer, from)) = self.log_reads.pop_front() {
                self.read_log(now, shards, peer, from);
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
            } else if let Some(read) = self.cancelled_reads.pop_front() {
                self.restart_read(now, shards, read, None);
            } else if let Some(queued) = pop_front(&mut self.queued) {
                self.start_request(now, shards, queued);
            } else if let Some((pending, level, kind)) = self.awaiting.pop() {
                self.start_op(now, pending, level, kind);
            } else {
                break;
            }
        }
    }

    #[inline(always)]
    fn execute(&mut self, now: Now, shards: &mut Shards, output: CoordinatorOutput) {
        match output {
            CoordinatorOutput::Send { to, token, request, mutation } => {
                self.send(now, shards, &to, token, request, &mutation);
                mutation::recycle(mutation);
            }
            CoordinatorOutput::Record { op, record } => self.on_record(now, shards, op, record),
            CoordinatorOutput::InDoubt(op) => self.on_read_in_doubt(now, op),
            CoordinatorOutput::NeedLeader { op, token, faulty } => {
                // After a pause of this process, the leader's reply may be waiting in a socket.
                if let Some(node) = faulty.filter(|_| self.resumed_at < now.at) {
                    self.slots.avoid(now, node);
                }
                self.slots.find_leader(now, op, token.slot());
            }
            CoordinatorOutput::AppendLog { sequence, mutation } => {
                let assigned = self.sync_log.push(&mutation);
                mutation::recycle(mutation);
                assert_eq!(assigned.0, sequence, "the coordinator tracks the sync log's position");
            }
            CoordinatorOutput::ReadLog { peer, from } => self.log_reads.push_back((peer, from)),
            CoordinatorOutput::Done { op, outcome } => self.on_done(now, op, outcome),
        }
    }

    fn on_local_reply(&mut self, now: Now, reply: Reply, record: Option<&Archive>) {
        if AntiEntropy::owns_request(reply.id) {
            let clock_error = self.coordinator.clock_error(now);
            return self.anti_entropy.on_merged(now, reply, clock_error);
        }
        let Some(local) = self.local_node() else { return };
        let record = record.map(|it| mutation::access(it).expect("a local archive is valid"));
        self.traces.end(now.at, SpanPart::ReplicaRequest(reply.id, local), SpanOutcome::Answered);
        self.coordinator.on_reply(now, local, reply, record.as_ref());
    }

    fn assert_drained(&self) {
        assert!(self.outputs.is_empty(), "outputs must be drained before the next event");
    }

    fn assert_invariants(&self) {
        assert!(!self.coordinator.has_outputs());
        assert!(self.local_requests.is_empty());
        assert!(self.local_replies.is_empty());
        assert!(self.queued.is_empty(), "all queued requests have started");
    }
}

/// Removes the first item. An empty queue restarts at the beginning of its buffer, which is more likely
/// to be in the CPU cache.
#[inline(always)]
pub(crate) fn pop_front<T>(queue: &mut VecDeque<T>) -> Option<T> {
    if queue.is_empty() {
        queue.clear();
    }
    queue.pop_front()
}

/// Returns the shard of `node` that owns `token`, or `None` if the node is not a member.
fn peer_shard(state: &ClusterState, node: NodeId, token: Token) -> Option<PeerShard> {
    let member = state.topology.by_node(node)?;
    let shard = ShardRange::owner(token, member.shard_count).0;
    Some(PeerShard { node, address: member.address, shard, lane: Lane::Data })
}
