//! The simulator's driver for one core of a node: its shards, its state machine, and its links to
//! the node's other cores. The simulator passes plain values where the engine uses rings, sockets
//! and mailboxes. All decision-making code is the engine's own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use gridkv_cluster::anti_entropy::{Compared, Stats};
use gridkv_cluster::quorum::{Archive, Config, Coordinator, Level, ReplicaState};
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::state::Survey;
use gridkv_cluster::topology::collection::Settled;
use gridkv_cluster::topology::slots::Filled;
use gridkv_cluster::wire::message::{DecodeError, PeerRequest, Reply};
use gridkv_cluster::{
    Instant, NodeId, Now, ShardRange, Timestamp, Token, TokenKey, Version, WallTime,
};
use gridkv_core::clock::ManualClock;
use gridkv_core::commands::table::command_of;
use gridkv_core::core_forwarding;
use gridkv_core::dispatch::{Place, Replication, ReplicationOutput, ReplicationSetup};
use gridkv_core::equivalent::{self, Words};
use gridkv_core::error::Error;
use gridkv_core::job::{Access, Job};
use gridkv_core::machine::{self, CoreOutput};
use gridkv_core::reply_to::{LinkId, ReplyPart, ReplySlot, ReplyTo};
use gridkv_core::request::RequestHeader;
use gridkv_core::resp::{Protocol, Value};
use gridkv_core::shard::{Expiry, SetOptions, Shard, ShardOptions};
use gridkv_core::shards::{Layout, Shards};
use gridkv_storage::{Durability, Storage};
use rkyv::util::AlignedVec;

use crate::history::logical_value;
use crate::shared_reads::SharedReads;

/// Maximum value size, in bytes.
const VALUE_BYTES_MAX: usize = 1 << 20;
/// Number of slots scanned per event loop iteration for values that have expired on every node's
/// clock.
const EXPIRY_BUDGET: usize = 64;

/// The parameters for creating a core.
pub(crate) struct Setup {
    /// The configuration of its coordinator.
    pub(crate) config: Config,
    /// The hash key for computing tokens.
    pub(crate) token_key: TokenKey,
    /// Number of shards on the node.
    pub(crate) shard_count: u16,
    /// Number of cores on the node.
    pub(crate) core_count: usize,
    /// The index of this core.
    pub(crate) core: usize,
    /// The stores of its shards, in order.
    pub(crate) stores: Vec<Box<dyn Storage>>,
    /// The durability level required to acknowledge a write.
    pub(crate) durability: Durability,
    /// Interval between full anti-entropy rounds.
    pub(crate) repair_interval: Duration,
    /// Maximum number of slots that anti-entropy compares at a time. Must be a power of two.
    pub(crate) section_slots: u16,
    /// Size of its sync log, in bytes.
    pub(crate) sync_log_bytes: usize,
    /// Seed for the core's random number generator.
    pub(crate) seed: u64,
}

/// Returns the shards that a core runs.
#[must_use]
pub(crate) fn shards_of(core: usize, shard_count: u16, core_count: usize) -> Vec<u16> {
    Layout { shard_count, core_count }.shards_of(core).collect()
}

/// Returns the core that runs a shard.
#[must_use]
pub(crate) fn core_of_shard(shard: u16, shard_count: u16, core_count: usize) -> usize {
    Layout { shard_count, core_count }.core_of_shard(shard)
}

/// A single-key call of the embedded API.
#[derive(Clone, Debug)]
pub(crate) enum Call {
    /// Reads the key.
    Get,
    /// Sets the key to a value.
    Set {
        /// The value.
        value: Vec<u8>,
        /// The expiry time.
        expires_at: Option<WallTime>,
    },
    /// Deletes the key.
    Delete,
}

/// The result of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Called {
    /// The version of the value or tombstone, and the value if it exists.
    Found(Version, Option<Vec<u8>>),
    /// The write succeeded with this version.
    Written(Version),
    /// The version of the value or tombstone, and `true` if a value was deleted.
    Deleted(Version, bool),
}

/// An action for the driver.
#[derive(Debug)]
pub(crate) enum Effect {
    /// Send a message to a peer's shard. If it cannot be sent, call [`Core::on_lost`].
    PeerRequest {
        /// The receiver.
        to: Peer,
        /// The message.
        ask: PeerRequest,
        /// The mutation that the message refers to.
        mutation: Archive,
    },
    /// Send a reply to a peer's core.
    Response {
        /// The link on which the request arrived.
        link: u32,
        /// The reply.
        reply: Reply,
        /// The record attached to the reply.
        record: Option<AlignedVec>,
    },
    /// Forward a command to a peer. If it cannot be sent, call [`Core::on_unsent`].
    Command {
        /// The receiver.
        to: Peer,
        /// The command's ID.
        id: u64,
        /// The command, encoded as a frame entry.
        entry: Vec<u8>,
    },
    /// Send the reply to a peer's command.
    CommandReply {
        /// The link on which the command arrived.
        link: u32,
        /// The reply, encoded as a frame entry.
        entry: Vec<u8>,
    },
    /// Notify the membership layer that the core has caught up with its peers.
    CaughtUp,
    /// Notify the membership layer that the core has backfilled slots that are migrating to the
    /// node.
    Filled(Vec<Filled>),
    /// Notify the membership layer that the core has completed anti-entropy for a round of
    /// tombstone garbage collection, including messages that had arrived earlier.
    Settled(Settled),
    /// Notify the membership layer that the store with this ID has lost acknowledged writes.
    DataLossSuspected(u64),
    /// A request completed with a reply or an error message.
    Replied {
        /// The request's tag.
        tag: u64,
        /// The reply.
        reply: Result<Vec<u8>, String>,
    },
    /// A call completed.
    Called {
        /// The call's tag.
        tag: u64,
        /// The result.
        result: Result<Called, Error>,
    },
}

/// A shard of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Peer {
    /// The node.
    pub(crate) node: NodeId,
    /// The node's address.
    pub(crate) address: SocketAddr,
    /// The shard's index within the node.
    pub(crate) shard: u16,
}

/// A message from one core to another.
pub(crate) struct Mail(core_forwarding::Mail);

/// Results of completed calls.
type Completions = Arc<Mutex<VecDeque<(u64, Result<Called, Error>)>>>;

/// A simulated core.
pub(crate) struct Core {
    core: machine::Core,
    shared_reads: SharedReads,
    completions: Completions,
    effects: VecDeque<Effect>,
}

impl Core {
    /// Creates a core in its initial state.
    #[must_use]
    pub(crate) fn new(setup: Setup) -> Self {
        let Setup { config, token_key, shard_count, core_count, core, stores, .. } = setup;
        let layout = Layout { shard_count, core_count };
        let shards = ShardOptions {
            token_key,
            durability: setup.durability,
            value_bytes_max: VALUE_BYTES_MAX,
            longest_value: Arc::default(),
            changed: Rc::default(),
        };
        let replication = Some(ReplicationSetup {
            config,
            sync_log_bytes: setup.sync_log_bytes,
            seed: setup.seed,
            repair_interval: setup.repair_interval,
            section_slots: setup.section_slots,
            move_rate: None,
        });
        let clock = Rc::new(ManualClock::default());
        let setup = machine::Setup {
            id: core,
            layout,
            stores,
            shards,
            waiting_bytes_max: usize::MAX,
            clock,
            replication,
        };
        let mut core = machine::Core::new(setup);
        let shared_reads = SharedReads::open(&mut core, false);
        Self { core, shared_reads, completions: Completions::default(), effects: VecDeque::new() }
    }

    fn replication(&self) -> &Replication {
        self.core.replication.as_ref().expect("a simulated node is in a cluster")
    }

    fn with_replication<T>(&mut self, event: impl FnOnce(&mut Replication, &mut Shards) -> T) -> T {
        self.core.replicate(event).expect("a simulated node is in a cluster")
    }

    /// Returns the latest cluster state.
    #[must_use]
    pub(crate) fn state(&self) -> Option<&ClusterState> {
        self.replication().state()
    }

    /// Returns the coordinator, for reading its counters.
    #[must_use]
    pub(crate) fn coordinator(&self) -> &Coordinator {
        self.replication().coordinator()
    }

    /// Returns the anti-entropy progress for each peer.
    #[must_use]
    pub(crate) fn compared(&self, now: Instant) -> BTreeMap<NodeId, Compared> {
        self.replication().compared(now)
    }

    /// Returns the anti-entropy counters.
    #[must_use]
    pub(crate) fn comparison_stats(&self) -> Stats {
        self.replication().comparison_stats()
    }

    /// Starts a full anti-entropy round with all peers.
    pub(crate) fn compare_all(&mut self, now: Instant) {
        self.with_replication(|it, _| drop(it.repair(now, now.as_nanos())));
    }

    /// Returns the state of this core's replicas.
    #[must_use]
    pub(crate) fn replica_state(&self) -> ReplicaState {
        self.replication().replica_state()
    }

    /// Returns `true` if no requests or replies are pending.
    #[must_use]
    pub(crate) fn is_settled(&self) -> bool {
        self.core.is_settled()
    }

    /// Returns the number of commands forwarded to other nodes.
    #[must_use]
    pub(crate) fn forwarded_count(&self) -> u64 {
        self.replication().forwarded_count()
    }

    /// Returns the number of per-key promises that this core's replicas hold.
    #[must_use]
    pub(crate) fn promise_count(&self) -> usize {
        self.core.shards.iter().map(Shard::promise_count).sum()
    }

    /// Returns the number of messages waiting for a store and of replies waiting for a WAL.
    #[must_use]
    pub(crate) fn held_counts(&self) -> (usize, usize) {
        let counts = self.core.shards.iter().map(Shard::held_counts);
        counts.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1))
    }

    /// Returns the latest version of each shard.
    pub(crate) fn latest(&self) -> impl Iterator<Item = (u16, Version)> {
        self.core.shards.iter().map(|shard| (shard.index(), shard.resume_after()))
    }

    /// Returns the versions up to which a peer's shards are durable, as last reported to this core.
    pub(crate) fn marks_of(&self, peer: NodeId) -> impl Iterator<Item = (u16, Version)> {
        self.replication().marks_of(peer)
    }

    /// Returns `true` if any shard's WAL has failed.
    #[must_use]
    pub(crate) fn has_failed(&self) -> bool {
        self.core.shards.iter().any(Shard::has_failed)
    }

    /// Returns the store for a token that this core owns.
    pub(crate) fn store_mut(&mut self, token: Token) -> &mut dyn Storage {
        self.core.shards.of(token).store_mut()
    }

    /// Returns each shard's index and store.
    pub(crate) fn stores_mut(&mut self) -> impl Iterator<Item = (u16, &mut dyn Storage)> {
        self.core.shards.iter_mut().map(|shard| (shard.index(), shard.store_mut()))
    }

    /// Makes all later writes newer than `cut`, as for a backup.
    pub(crate) fn pass(&mut self, cut: Timestamp) {
        self.core.pass(cut);
    }

    /// Returns `true` if this core owns the token.
    #[must_use]
    pub(crate) fn owns(&self, token: Token) -> bool {
        self.core.shards.owns(token)
    }

    /// Returns a new version for a write that the node itself originates.
    pub(crate) fn tick(&mut self, now: Now) -> Version {
        self.with_replication(|it, _| it.tick(now))
    }

    /// Starts a single-key request from a client of this core. The key may belong to another core.
    /// Returns `false` if there is no capacity for the request.
    ///
    /// # Panics
    ///
    /// Panics if the command is not a single-key command.
    #[must_use]
    pub(crate) fn request(&mut self, tag: u64, args: &[&[u8]], level: Level) -> bool {
        let command = command_of(args[0], || Some(args[1])).expect("the command is known");
        assert!(command.can_be_forwarded(args.len()), "the command must have a single key");
        let token = self.core.shards.token_key().token(args[command.key_of_part()]);
        let reply_slot = ReplySlot { connection: 0, sequence: tag };
        let header = RequestHeader {
            command,
            protocol: Protocol::Resp3,
            token,
            level,
            client: 0,
            writer: 0,
        };
        let has_capacity = self.core.has_capacity_for(self.core.shards.core_of(token));
        if has_capacity {
            assert!(
                self.core.run(header, args, ReplyTo::Client(reply_slot), &mut Vec::new()).is_none()
            );
        }
        has_capacity
    }

    pub(crate) fn cluster_state(&self) -> Option<&ClusterState> {
        self.core.replication.as_ref()?.state()
    }

    /// Starts an API call for a key that this core owns.
    pub(crate) fn call(&mut self, tag: u64, key: &[u8], call: Call, level: Level) {
        let token = self.core.shards.token_key().token(key);
        self.shared_reads.watch(token, key);
        let call = SimulatedCall {
            tag,
            key: key.to_vec(),
            token,
            call,
            level,
            found: None,
            version: Version::ZERO,
            completions: Arc::clone(&self.completions),
        };
        self.core.start(Box::new(call));
    }

    /// Posts messages to other cores. `post` hands a message back if the mailbox is full. Returns
    /// `true` if that happened.
    pub(crate) fn post(&mut self, mut post: impl FnMut(usize, Mail) -> Result<(), Mail>) -> bool {
        self.core.post(|core, mail| post(core, Mail(mail)).err().map(|mail| mail.0))
    }

    /// Handles a message from another core.
    ///
    /// # Panics
    ///
    /// Panics if the simulator does not support this kind of message.
    pub(crate) fn take(&mut self, now: Now, mail: Mail) {
        match mail.0 {
            core_forwarding::Mail::RequestBatch(mut batch) => {
                while batch.count() > 0 {
                    self.core.serve(&mut batch);
                }
            }
            core_forwarding::Mail::ReplyBatch(batch) => {
                for (reply_slot, part, bytes) in self.core.take_replies(&batch) {
                    self.effects.push_back(replied(reply_slot, part, bytes.to_vec()));
                }
            }
            core_forwarding::Mail::Steps(steps) => self.core.take_steps(steps),
        }
        self.run_machine_iteration(now);
    }

    /// Sets the state of the cluster.
    pub(crate) fn on_state(&mut self, now: Now, state: ClusterState) {
        self.with_replication(|it, shards| it.on_state(now, shards, state));
        self.drain();
    }

    /// Sets the peers that are currently unreachable.
    pub(crate) fn on_links(&mut self, now: Now, failing: BTreeSet<NodeId>) {
        self.with_replication(|it, shards| it.on_links(now, shards, failing.clone(), failing));
        self.drain();
    }

    /// Notifies the core that a peer will not reply to its outstanding messages.
    pub(crate) fn on_lost(&mut self, now: Now, node: NodeId) {
        self.with_replication(|it, shards| it.on_lost(now, shards, node));
        self.drain();
    }

    /// Notifies the core that a command could not be sent.
    pub(crate) fn on_unsent(&mut self, now: Now, id: u64) {
        self.with_replication(|it, shards| it.on_unsent(now, shards, id));
        self.drain();
    }

    /// Handles a frame of messages. `remote` is the sender's wall clock time.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the frame is malformed.
    pub(crate) fn on_messages(
        &mut self,
        now: Now,
        (from, link, remote): (NodeId, u32, WallTime),
        body: &[u8],
    ) -> Result<(), DecodeError> {
        self.with_replication(|it, _| it.on_heard(now, from, remote));
        let result = self
            .with_replication(|it, shards| it.on_messages(now, shards, from, LinkId(link), body));
        self.drain();
        result.map(drop)
    }

    /// Handles commands forwarded by another node.
    ///
    /// # Errors
    ///
    /// Returns a description of the problem if the commands are malformed.
    pub(crate) fn on_commands(
        &mut self,
        now: Now,
        link: u32,
        body: &[u8],
    ) -> Result<(), &'static str> {
        let result =
            self.with_replication(|it, shards| it.on_commands(now, shards, LinkId(link), body));
        self.drain();
        result.map(drop)
    }

    /// Handles replies to forwarded commands.
    ///
    /// # Errors
    ///
    /// Returns a description of the problem if the replies are malformed.
    pub(crate) fn on_command_replies(
        &mut self,
        now: Now,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), &'static str> {
        let result =
            self.with_replication(|it, shards| it.on_command_replies(now, shards, from, body));
        self.drain();
        result.map(drop)
    }

    /// Returns the number of tombstones in the stores, including expired records.
    #[must_use]
    pub(crate) fn tombstone_count(&self) -> u64 {
        self.core.shards.iter().map(|shard| shard.stats().tombstone_count).sum()
    }

    /// Blocks writes until the next cluster state arrives. Returns whether any records exist, and
    /// the latest timestamp.
    pub(crate) fn survey(&mut self) -> Survey {
        self.with_replication(|it, shards| it.survey(shards))
    }

    /// Runs one event loop iteration, including the stores' work. Call it after all other events.
    pub(crate) fn run_iteration(&mut self, now: Now) {
        self.core.shards.set_now(now.wall);
        self.run_machine_iteration(now);
        self.core.collect_expired(now, EXPIRY_BUDGET);
        self.core.run_iteration(now);
        self.run_machine_iteration(now);
    }

    /// Sets the shards' current time for events that precede the next iteration.
    pub(crate) fn set_now(&mut self, now: Now) {
        self.core.shards.set_now(now.wall);
    }

    /// Returns when to call [`Core::run_iteration`] if no event arrives first. Disk deadlines are
    /// not included.
    #[must_use]
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.core.poll_timeout()
    }

    /// Returns the next action for the driver.
    pub(crate) fn poll_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    fn run_machine_iteration(&mut self, now: Now) {
        self.shared_reads.step(&mut self.core);
        while self.with_replication(|it, shards| it.run_iteration(now, shards)) {
            self.drain();
        }
        self.drain();
    }

    fn drain(&mut self) {
        while let Some(output) = self.core.poll_output() {
            let output = match output {
                CoreOutput::Cluster(output) => output,
                CoreOutput::ReplyPart(reply_slot, part, bytes) => {
                    self.effects.push_back(replied(reply_slot, part, bytes));
                    continue;
                }
                _ => unreachable!("replicated keys change one by one"),
            };
            let effect = match output {
                ReplicationOutput::PeerRequest { to, ask, mutation } => {
                    Effect::PeerRequest { to: peer(to), ask, mutation }
                }
                ReplicationOutput::Response { link, reply, record } => {
                    Effect::Response { link: link.0, reply, record }
                }
                ReplicationOutput::Command { to, id, entry } => {
                    Effect::Command { to: peer(to), id, entry }
                }
                ReplicationOutput::CommandReply { link, entry } => {
                    Effect::CommandReply { link: link.0, entry }
                }
                ReplicationOutput::CaughtUp { .. } => Effect::CaughtUp,
                ReplicationOutput::Filled(filled) => Effect::Filled(filled),
                ReplicationOutput::Settled(settled) => Effect::Settled(settled),
                ReplicationOutput::DataLossSuspected(store) => Effect::DataLossSuspected(store),
                ReplicationOutput::Traced(_) => continue,
            };
            self.effects.push_back(effect);
        }
        let mut completions = self.completions.lock().unwrap_or_else(PoisonError::into_inner);
        let completions = completions.drain(..).map(|(tag, result)| Effect::Called { tag, result });
        self.effects.extend(completions);
    }
}

fn replied(reply_slot: ReplySlot, part: ReplyPart, bytes: Vec<u8>) -> Effect {
    let reply = match part {
        // Strip the array header of the `EXEC` reply.
        ReplyPart::Reply => Ok(bytes.strip_prefix(b"*1\r\n").unwrap_or(&bytes).to_vec()),
        ReplyPart::Count(counted) => Ok(format!(":{}\r\n", u8::from(counted)).into_bytes()),
        ReplyPart::Failed => Err(String::from_utf8_lossy(&bytes).into_owned()),
        ReplyPart::Wait => unreachable!("a waiting request has no reply"),
    };
    Effect::Replied { tag: reply_slot.sequence, reply }
}

fn peer(place: Place) -> Peer {
    let Place { node, address, shard } = place;
    Peer { node, address, shard }
}

/// An API call as a job that runs on its shard.
struct SimulatedCall {
    tag: u64,
    key: Vec<u8>,
    token: Token,
    call: Call,
    level: Level,
    found: Option<Result<Option<Vec<u8>>, Error>>,
    version: Version,
    completions: Completions,
}

impl Job for SimulatedCall {
    fn access(&self) -> Access {
        match self.call {
            Call::Get => Access::Read,
            Call::Set { .. } => Access::Write,
            Call::Delete => Access::Write,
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

    fn can_wait(&self) -> bool {
        true
    }

    fn run(&mut self, shards: &mut Shards) {
        let shard = shards.of(self.token);
        self.found = Some(match &self.call {
            Call::Get => {
                let found = shard.read_any(shard.key(&self.key));
                found.map(|it| it.map(|it| logical_value(it.value_type, it.value)))
            }
            Call::Set { value, expires_at } => {
                let expiry = expires_at.map_or(Expiry::Never, Expiry::At);
                let options = SetOptions::default().with_expiry(expiry);
                shard.set_with(&self.key, value, &options).map(|_| None)
            }
            Call::Delete => shard.delete(&self.key).map(|existed| existed.then(Vec::new)),
        });
    }

    fn on_version(&mut self, version: Version) {
        self.version = version;
    }

    fn command(&self) -> Option<Words> {
        matches!(self.call, Call::Delete).then(|| equivalent::delete(&self.key))
    }

    fn replied(&mut self, reply: Value) -> bool {
        let found = equivalent::flag(reply);
        self.found = found.map(|existed| Ok(existed.then(Vec::new)));
        found.is_some()
    }

    fn finish(self: Box<Self>, end: Result<(), Error>) {
        let Self { tag, call, found, version, completions, .. } = *self;
        let found = end.and_then(|()| found.expect("a successful job has run"));
        let result = found.map(|found| match call {
            Call::Get => Called::Found(version, found),
            Call::Set { .. } => Called::Written(version),
            Call::Delete => Called::Deleted(version, found.is_some()),
        });
        completions.lock().unwrap_or_else(PoisonError::into_inner).push_back((tag, result));
    }
}

/// Returns the token range of a shard.
#[must_use]
pub(crate) fn range_of(shard: u16, shard_count: u16) -> ShardRange {
    ShardRange::new(shard, shard_count)
}
