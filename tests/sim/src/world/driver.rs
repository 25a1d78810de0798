//! The simulator's driver for one core of a node: its shards, its state machine, and its links to
//! the node's other cores. The simulator passes plain values where the engine uses rings, sockets
//! and mailboxes. All decision-making code is the engine's own.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};

use gridkv_cluster::quorum::{Config, Level, QuorumConfig};
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::topology::{FlushScope, Survey};
use gridkv_cluster::{Instant, NodeId, Now, Timestamp, Token, Version, WallTime};
use gridkv_core::account::working_memory::WorkingMemory;
use gridkv_core::clock::ManualClock;
use gridkv_core::commands::table::resolve;
use gridkv_core::error::{Error, Halt};
use gridkv_core::exec::equivalent::OwnedArgs;
use gridkv_core::exec::job::{Access, Job};
use gridkv_core::exec::request::RequestHeader;
use gridkv_core::machine::Submission;
use gridkv_core::machine::core_forwarding::Mail;
use gridkv_core::machine::{self, CoreOutput};
use gridkv_core::pubsub::published;
use gridkv_core::replication::{Replication, ReplicationOutput, ReplicationSetup};
use gridkv_core::reply_to::{LinkId, PartOutcome, ReplyPosition, ReplyTo};
use gridkv_core::resp::{Protocol, Value};
use gridkv_core::shard::{Expiry, Layout, SetOptions, Shard, ShardOptions, Shards};
use gridkv_storage::{Durability, Storage};

use crate::options::{Backend, Options};
use crate::workloads::history::logical_value;
use crate::workloads::shared_reads::SharedReads;
use crate::workloads::transfers;
use crate::world::process::OP_COUNT_MAX;

const VALUE_BYTES_MAX: usize = 16 << 20;
/// Number of slots scanned per event loop iteration for values that have expired on every node's
/// clock.
const EXPIRY_BUDGET: usize = 64;

/// A single-key call of the embedded API.
#[derive(Clone, Debug)]
pub(crate) enum Call {
    Get,
    Set { value: Vec<u8>, expires_at: Option<WallTime> },
    Delete,
    Transfer([usize; 2]),
    Audit,
    Collection(u64),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CallResult {
    /// The version of the value or tombstone, and the value if it exists.
    Found(Version, Option<Vec<u8>>),
    /// The write succeeded with this version.
    Written(Version),
    /// The version of the value or tombstone, and `true` if a value was deleted.
    Deleted(Version, bool),
}

/// An output of a core, for its process to execute.
pub(crate) enum Effect {
    Replication(ReplicationOutput),
    /// A request completed with a reply or an error message.
    Replied {
        tag: u64,
        reply: Result<Vec<u8>, String>,
    },
    CallCompleted {
        tag: u64,
        result: Result<CallResult, Error>,
    },
}

/// Results of completed calls.
type Completions = Arc<Mutex<VecDeque<(u64, Result<CallResult, Error>)>>>;

pub(crate) struct Core {
    machine: machine::Core,
    shared_reads: SharedReads,
    completions: Completions,
    effects: VecDeque<Effect>,
}

impl Core {
    /// Creates core `id` of a node from the stores of its shards, in shard order.
    pub(crate) fn new(
        id: usize,
        layout: Layout,
        stores: Vec<Box<dyn Storage>>,
        options: &Options,
        seed: u64,
    ) -> Self {
        let shards = ShardOptions {
            token_key: crate::token_key(),
            durability: match options.backend {
                Backend::File => options.durability,
                Backend::Memory => Durability::None,
            },
            value_bytes_max: VALUE_BYTES_MAX,
            longest_value: Arc::default(),
            sequencer: Arc::default(),
            // Only nodes with one core have a memory limit.
            memory_budget: Arc::default(),
            changed_keys: Rc::default(),
        };
        let scarcity = crate::scarcity::Scarcity::from_seed(seed);
        let replication = Some(ReplicationSetup {
            config: Config {
                request_timeout: options.request_timeout,
                quorum_timeout: options.quorum_timeout,
                quorums: QuorumConfig { write: None, read: None },
                drift_max: options.drift_max,
                has_read_leases: options.has_read_leases,
                op_count_max: OP_COUNT_MAX,
                op_bytes_max: 256 << 20,
                reply_bytes_max: scarcity.reply_bytes_max,
            },
            sync_log_bytes: options.sync_log_bytes,
            seed,
            repair_interval: options.repair_interval,
            section_slots: options.section_slots,
            stream_count_min: options.has_streams.then_some(1),
            migration_rate: None,
            shared_load_min: options.shared_load_min,
        });
        let clock = Rc::new(ManualClock::default());
        let setup = machine::CoreSetup {
            id,
            layout,
            stores,
            shards,
            waiting_bytes_max: usize::MAX,
            clock,
            replication,
        };
        let mut machine = machine::Core::new(setup);
        scarcity.apply(&mut machine);
        if crate::schedules::slow_links::SEEDS.contains(&options.seed) {
            // These runs count bytes, and a write that a replica rejects has to be sent again.
            let bytes = gridkv_storage::replica::BACKLOG_BYTES_MAX;
            machine.shards.iter_mut().for_each(|shard| shard.set_backlog_limit(bytes));
        }
        let shared_reads = SharedReads::open(&mut machine);
        Self { machine, shared_reads, completions: Arc::default(), effects: VecDeque::new() }
    }

    pub(crate) fn set_working_memory(&mut self, memory: &Arc<WorkingMemory>) {
        self.machine.budget().working_memory().replace(Arc::clone(memory));
    }

    pub(crate) fn set_memory_limit(&mut self, bytes: u64, policy: gridkv_storage::Eviction) {
        self.machine.shards.iter_mut().for_each(|it| it.set_memory_limit(Some(bytes), policy));
    }

    #[cfg(test)]
    pub(crate) fn set_backlog_limit(&mut self, bytes: usize) {
        self.machine.shards.iter_mut().for_each(|shard| shard.set_backlog_limit(bytes));
    }

    pub(crate) fn replication(&self) -> &Replication {
        self.machine.replication.as_ref().expect("a simulated node is in a cluster")
    }

    fn with_replication<T>(&mut self, event: impl FnOnce(&mut Replication, &mut Shards) -> T) -> T {
        self.machine.with_replication(event).expect("a simulated node is in a cluster")
    }

    pub(crate) fn state(&self) -> Option<&ClusterState> {
        self.replication().state()
    }

    /// Starts a full anti-entropy round with all peers.
    pub(crate) fn start_anti_entropy(&mut self, now: Instant) {
        self.with_replication(|it, _| drop(it.repair(now, now.as_nanos())));
    }

    /// Returns `true` if no requests or replies are pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.machine.is_idle()
    }

    /// Returns the number of messages waiting for a store and of replies waiting for a WAL.
    pub(crate) fn held_counts(&self) -> (usize, usize) {
        let counts = self.machine.shards.iter().map(Shard::pending_counts);
        counts.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1))
    }

    pub(crate) fn latest_versions(&self) -> impl Iterator<Item = (u16, Version)> {
        self.machine.shards.iter().map(|shard| (shard.index(), shard.highest_version()))
    }

    /// Returns `true` if any shard's WAL has failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.machine.shards.iter().any(Shard::has_failed)
    }

    /// Returns the store for a token that this core owns.
    pub(crate) fn store_mut(&mut self, token: Token) -> &mut dyn Storage {
        self.machine.shards.shard(token).store_mut()
    }

    /// Returns each shard's index and store.
    pub(crate) fn stores_mut(&mut self) -> impl Iterator<Item = (u16, &mut dyn Storage)> {
        self.machine.shards.iter_mut().map(|shard| (shard.index(), shard.store_mut()))
    }

    /// Makes all later writes newer than `cut`, as for a backup.
    pub(crate) fn advance_clock_past(&mut self, cut: Timestamp) {
        self.machine.advance_clocks(cut);
    }

    pub(crate) fn announce_cut(&mut self, cut: Timestamp) {
        self.with_replication(|it, _| it.announce_cut(cut));
    }

    pub(crate) fn owns(&self, token: Token) -> bool {
        self.machine.shards.owns(token)
    }

    /// Returns a new version for a write that the node itself originates.
    pub(crate) fn next_version(&mut self, now: Now) -> Version {
        self.with_replication(|it, _| it.next_version(now))
    }

    /// Starts a single-key request from a client of this core. The key may belong to another core.
    /// Returns `false` if there is no capacity for the request.
    #[must_use]
    pub(crate) fn request(&mut self, tag: u64, args: &[&[u8]], level: Level) -> bool {
        let command = resolve(args[0], || Some(args[1])).expect("the command is known");
        // The part of a command with several keys omits its name.
        let args = &args[usize::from(command.part_key_index() == 0)..];
        assert!(command.can_be_forwarded(args.len()), "the command must have a single key");
        let token = self.machine.shards.token_key().token(args[command.part_key_index()]);
        let reply_position = ReplyPosition { connection: 0, sequence: tag };
        let header = RequestHeader {
            command,
            protocol: Protocol::Resp3,
            token,
            level,
            client: 0,
            noloop_client: 0,
        };
        let has_capacity = self.machine.has_capacity_for(self.machine.shards.core_of(token));
        if has_capacity {
            let reply_to = ReplyTo::Client(reply_position);
            self.machine.submit(Submission::Key { header, args, reply_to });
        }
        has_capacity
    }

    /// Completes a linearizable read as the caller's thread would. Returns false if it needs the core.
    pub(crate) fn read_leased(&mut self, now: Now, tag: u64, key: &[u8]) -> bool {
        let token = self.machine.shards.token_key().token(key);
        let Some(found) = self.shared_reads.read_leased(token, key, now) else { return false };
        gridkv_cluster::probe!(true, "shared read under a lease");
        let version = self.machine.shards.shard(token).store_mut().accepted(token, key).version();
        let found =
            CallResult::Found(version.expect("the record is in memory"), found.map(|it| it.0));
        self.effects.push_back(Effect::CallCompleted { tag, result: Ok(found) });
        true
    }

    /// Starts an API call for a key that this core owns.
    pub(crate) fn call(&mut self, tag: u64, key: &[u8], call: Call, level: Level) {
        let token = self.machine.shards.token_key().token(key);
        self.shared_reads.watch(token, key);
        let call = SimulatedCall {
            tag,
            key: key.to_vec(),
            token,
            call,
            level,
            result: None,
            version: Version::ZERO,
            completions: Arc::clone(&self.completions),
        };
        self.machine.submit(Submission::Job(Box::new(call)));
    }

    /// Posts messages to other cores. `post` hands a message back if the mailbox is full. Returns
    /// `true` if that happened.
    pub(crate) fn post(&mut self, post: impl FnMut(usize, Mail) -> Option<Mail>) -> bool {
        self.machine.post(post)
    }

    /// Handles a message from another core.
    pub(crate) fn on_mail(&mut self, now: Now, mail: Mail) {
        match mail {
            Mail::Requests(mut batch) => {
                while batch.remaining() > 0 {
                    self.machine.serve_batch(&mut batch);
                }
            }
            Mail::Replies(batch) => {
                for reply in batch.iter() {
                    let reply_position = self.machine.match_reply(&reply);
                    self.effects.push_back(replied(
                        reply_position,
                        reply.part,
                        reply.bytes.to_vec(),
                    ));
                }
                self.machine.recycle(Mail::Replies(batch));
            }
            Mail::Transactions(steps) => _ = self.machine.on_transaction_batch(steps),
        }
        self.run_machine_iteration(now);
    }

    pub(crate) fn on_state(&mut self, now: Now, state: ClusterState) {
        self.with_replication(|it, shards| it.on_state(now, shards, state));
        self.drain();
    }

    pub(crate) fn on_slow_stream(&mut self, now: Now, from: NodeId, link: LinkId) {
        self.with_replication(|it, _| it.on_slow_stream(now, from, link));
        self.drain();
    }

    /// Returns `true` if a server would read no further requests.
    pub(crate) fn is_full(&self) -> bool {
        self.machine.is_full()
    }

    /// Sets the peers that are currently unreachable.
    pub(crate) fn on_links(&mut self, now: Now, failing: BTreeSet<NodeId>) {
        self.with_replication(|it, shards| it.on_links(now, shards, failing.clone(), failing));
        self.drain();
    }

    /// Notifies the core that a peer will not reply to its outstanding messages.
    pub(crate) fn on_peer_lost(&mut self, now: Now, node: NodeId) {
        self.with_replication(|it, shards| it.on_lost(now, shards, node));
        self.drain();
    }

    pub(crate) fn on_votes_lost(&mut self, now: Now, node: NodeId) {
        self.with_replication(|it, shards| it.on_votes_lost(now, shards, node));
        self.drain();
    }

    /// Handles a frame of messages. `remote` is the sender's wall clock time.
    pub(crate) fn on_messages(
        &mut self,
        now: Now,
        from: NodeId,
        link: LinkId,
        remote: WallTime,
        body: &[u8],
    ) {
        self.with_replication(|it, _| it.on_peer_clock(now, from, remote));
        self.with_replication(|it, shards| it.on_messages(now, shards, from, link, body))
            .expect("delivered messages are intact");
        self.drain();
    }

    /// Returns the number of tombstones in the stores, including expired records.
    pub(crate) fn tombstone_count(&self) -> u64 {
        self.machine.shards.iter().map(|shard| shard.stats().tombstone_count).sum()
    }

    /// Blocks writes until the next cluster state arrives. Returns whether any records exist, and
    /// the latest timestamp.
    pub(crate) fn survey(&mut self, scope: FlushScope) -> Survey {
        self.with_replication(|it, shards| it.survey(shards, scope))
    }

    /// Runs one event loop iteration, including the stores' work. Call it after all other events.
    pub(crate) fn run_iteration(&mut self, now: Now) {
        self.machine.shards.set_now(now.wall);
        self.run_machine_iteration(now);
        self.machine.collect_expired(now, EXPIRY_BUDGET);
        self.machine.run_iteration(now);
        self.run_machine_iteration(now);
    }

    /// Sets the shards' current time for events that precede the next iteration.
    pub(crate) fn set_now(&mut self, now: Now) {
        self.machine.shards.set_now(now.wall);
    }

    /// Returns when to call [`Core::run_iteration`] if no event arrives first. Disk deadlines are
    /// not included.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.machine.poll_timeout()
    }

    pub(crate) fn poll_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    fn run_machine_iteration(&mut self, now: Now) {
        self.shared_reads.check_next_key(&mut self.machine);
        while self.with_replication(|it, shards| it.run_iteration(now, shards)) {
            self.drain();
        }
        self.drain();
    }

    fn drain(&mut self) {
        while let Some(output) = self.machine.poll_output() {
            self.effects.push_back(match output {
                CoreOutput::Replication(output) => Effect::Replication(output),
                CoreOutput::ReplyPart(reply_position, part, bytes) => {
                    replied(reply_position, part, bytes)
                }
                _ => unreachable!("a cluster runs only single-key requests"),
            });
        }
        let mut completions = self.completions.lock().unwrap_or_else(PoisonError::into_inner);
        let completions =
            completions.drain(..).map(|(tag, result)| Effect::CallCompleted { tag, result });
        self.effects.extend(completions);
    }
}

fn replied(reply_position: ReplyPosition, part: PartOutcome, bytes: Vec<u8>) -> Effect {
    let reply = match part {
        // Strip the array header of the `EXEC` reply.
        PartOutcome::Reply => {
            let (reply, _) = published::detach(&bytes);
            Ok(reply.strip_prefix(b"*1\r\n").unwrap_or(reply).to_vec())
        }
        PartOutcome::Count(counted) => Ok(format!(":{}\r\n", u8::from(counted)).into_bytes()),
        PartOutcome::Failed => Err(String::from_utf8_lossy(&bytes).into_owned()),
        PartOutcome::Wait => unreachable!("a waiting request has no reply"),
    };
    Effect::Replied { tag: reply_position.sequence, reply }
}

/// An API call as a job that runs on its shard.
struct SimulatedCall {
    tag: u64,
    key: Vec<u8>,
    token: Token,
    call: Call,
    level: Level,
    result: Option<Result<Option<Vec<u8>>, Halt>>,
    version: Version,
    completions: Completions,
}

impl Job for SimulatedCall {
    fn access(&self) -> Access {
        match self.call {
            Call::Get => Access::Read,
            _ => Access::Write,
        }
    }

    fn key(&self) -> &[u8] {
        &self.key
    }

    fn level(&self) -> Level {
        self.level
    }

    fn token(&self) -> Option<Token> {
        Some(self.token)
    }

    fn is_retryable(&self) -> bool {
        true
    }

    fn run(&mut self, shards: &mut Shards) {
        let shard = shards.by_token(self.token);
        self.result = Some(match &self.call {
            Call::Get => {
                let found = shard.read_any(shard.key(&self.key));
                found.map(|record| record.map(|it| logical_value(it.value_type, it.value)))
            }
            Call::Set { value, expires_at } => {
                let expiry = expires_at.map_or(Expiry::Never, Expiry::At);
                let options = SetOptions::default().with_expiry(expiry);
                shard.set_with(&self.key, value, &options).map(|_| None)
            }
            Call::Transfer(accounts) => transfers::transfer(shard, *accounts).map(|()| None),
            Call::Collection(seed) => {
                crate::workloads::collections::run(shard, *seed).map(|()| None)
            }
            Call::Audit => transfers::audit(shard).map(Some),
            Call::Delete => shard.delete(&self.key).map(|existed| existed.then(Vec::new)),
        });
    }

    fn on_version(&mut self, version: Version) {
        self.version = version;
    }

    fn command(&self) -> Option<OwnedArgs> {
        matches!(self.call, Call::Delete).then(|| vec![b"DEL".to_vec(), self.key.clone()])
    }

    fn on_reply(&mut self, reply: Value) -> bool {
        let found = if let Value::Integer(count) = reply { Some(count != 0) } else { None };
        self.result = found.map(|existed| Ok(existed.then(Vec::new)));
        found.is_some()
    }

    fn finish(self: Box<Self>, outcome: Result<(), Error>) {
        let Self { tag, call, result: found, version, completions, .. } = *self;
        let found = outcome.and_then(|()| {
            found.expect("a successful job has run").map_err(Halt::into_final_error)
        });
        let result = found.map(|found| match call {
            Call::Get | Call::Audit => CallResult::Found(version, found),
            Call::Set { .. } | Call::Transfer(_) | Call::Collection(_) => {
                CallResult::Written(version)
            }
            Call::Delete => CallResult::Deleted(version, found.is_some()),
        });
        completions.lock().unwrap_or_else(PoisonError::into_inner).push_back((tag, result));
    }
}
