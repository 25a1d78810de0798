//! One core of a node as the simulator drives it: its shards, its machine, and the links to the node's
//! other cores. Where the engine uses rings, sockets and mailboxes, the simulator uses values; all code
//! that makes decisions is the engine's.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use gridkv_cluster::anti_entropy::{Compared, Stats};
use gridkv_cluster::replication::{Archive, Config, Coordinator, Level, ReplicaState};
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::state::Survey;
use gridkv_cluster::topology::collection::Settled;
use gridkv_cluster::topology::slots::Filled;
use gridkv_cluster::wire::message::{Ask, DecodeError, Reply};
use gridkv_cluster::{
    Instant, NodeId, Now, ShardRange, Timestamp, Token, TokenKey, Version, WallTime,
};
use gridkv_core::clock::ManualClock;
use gridkv_core::commands::table::command_of;
use gridkv_core::equivalent::{self, Words};
use gridkv_core::error::Error;
use gridkv_core::forward;
use gridkv_core::job::{Access, Job};
use gridkv_core::machine::{self, CoreOutput};
use gridkv_core::replication::{Place, Replication, ReplicationOutput, ReplicationSetup};
use gridkv_core::reply_to::{LinkId, Part, ReplySlot, ReplyTo};
use gridkv_core::request::RequestHeader;
use gridkv_core::resp::{Protocol, Value};
use gridkv_core::shard::{Expiry, SetOptions, Shard, ShardOptions};
use gridkv_core::shards::{Layout, Shards};
use gridkv_storage::{Durability, Storage};
use rkyv::util::AlignedVec;

use crate::history::shown;
use crate::shared_reads::SharedReads;

/// Longest value, in bytes.
const VALUE_BYTES_MAX: usize = 1 << 20;
/// Slots that a turn searches for values that have expired by every node's clock.
const EXPIRY_BUDGET: usize = 64;

/// The parts from which a core is made.
pub(crate) struct Setup {
    /// The configuration of its coordinator.
    pub(crate) config: Config,
    /// The key that tokens are computed with.
    pub(crate) token_key: TokenKey,
    /// Number of the node's shards.
    pub(crate) shard_count: u16,
    /// Number of the cores that run them.
    pub(crate) core_count: usize,
    /// The number of this core.
    pub(crate) core: usize,
    /// The stores of its shards, in order.
    pub(crate) stores: Vec<Box<dyn Storage>>,
    /// When a write counts as done.
    pub(crate) durability: Durability,
    /// Interval at which all copies are compared.
    pub(crate) repair_interval: Duration,
    /// Largest number of slots whose copies are compared at a time: a power of two.
    pub(crate) section_slots: u16,
    /// Size of its sync log, in bytes.
    pub(crate) sync_log_bytes: usize,
    /// Seed for its random numbers.
    pub(crate) seed: u64,
}

/// The shards of a node's core.
#[must_use]
pub(crate) fn shards_of(core: usize, shard_count: u16, core_count: usize) -> Vec<u16> {
    Layout { shard_count, core_count }.shards_of(core).collect()
}

/// The core that runs a node's shard.
#[must_use]
pub(crate) fn core_of_shard(shard: u16, shard_count: u16, core_count: usize) -> usize {
    Layout { shard_count, core_count }.core_of_shard(shard)
}

/// A call of the API, about one key.
#[derive(Clone, Debug)]
pub(crate) enum Call {
    /// Reads the key.
    Get,
    /// Sets the key to a value.
    Set {
        /// The value.
        value: Vec<u8>,
        /// When it expires.
        expires_at: Option<WallTime>,
    },
    /// Deletes the key.
    Delete,
}

/// The result of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Called {
    /// The value, if there is one, with its version or that of its deletion.
    Found(Version, Option<Vec<u8>>),
    /// Written, with this version.
    Written(Version),
    /// Whether a value was deleted, after its version or that of the deletion.
    Deleted(Version, bool),
}

/// An action for the driver.
#[derive(Debug)]
pub(crate) enum Effect {
    /// Send a message to a peer's shard. If it cannot be sent, call [`Core::on_lost`].
    Ask {
        /// The receiver.
        to: Peer,
        /// The message.
        ask: Ask,
        /// The mutation that it is about.
        mutation: Archive,
    },
    /// Send an answer to a peer's core.
    Answer {
        /// The link on which the request came.
        link: u32,
        /// The answer.
        reply: Reply,
        /// The record that goes with it.
        record: Option<AlignedVec>,
    },
    /// Send a command to a peer, which runs it. If it cannot be sent, call [`Core::on_unsent`].
    Command {
        /// The receiver.
        to: Peer,
        /// The command's number.
        id: u64,
        /// The command, as an entry of a frame.
        entry: Vec<u8>,
    },
    /// Send the reply to a peer's command.
    CommandReply {
        /// The link on which the command came.
        link: u32,
        /// The reply, as an entry of a frame.
        entry: Vec<u8>,
    },
    /// Tell the node's membership that the core has caught up with its peers.
    CaughtUp,
    /// Tell the membership that the core has filled slots that are moving to the node.
    Filled(Vec<Filled>),
    /// Tell the membership that the core has compared all its copies in a round of the collection,
    /// including messages that had arrived before.
    Settled(Settled),
    /// Tell the membership that the store of that number has lost acknowledged writes.
    DataLossSuspected(u64),
    /// A request has ended, with the client's reply or the text of an error.
    Replied {
        /// The request's tag.
        tag: u64,
        /// The reply.
        reply: Result<Vec<u8>, String>,
    },
    /// A call has ended.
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
    /// The shard's number in the node.
    pub(crate) shard: u16,
}

/// A message from one core to another.
pub(crate) struct Mail(forward::Mail);

/// Results of calls that have ended.
type Ended = Arc<Mutex<VecDeque<(u64, Result<Called, Error>)>>>;

/// A core.
pub(crate) struct Core {
    core: machine::Core,
    shared_reads: SharedReads,
    ended: Ended,
    effects: VecDeque<Effect>,
}

impl Core {
    /// Creates a core that was just started.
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
        Self { core, shared_reads, ended: Ended::default(), effects: VecDeque::new() }
    }

    fn replication(&self) -> &Replication {
        self.core.replication.as_ref().expect("a simulated node is in a cluster")
    }

    fn tell<T>(&mut self, event: impl FnOnce(&mut Replication, &mut Shards) -> T) -> T {
        self.core.replicate(event).expect("a simulated node is in a cluster")
    }

    /// The latest state of the cluster.
    #[must_use]
    pub(crate) fn state(&self) -> Option<&ClusterState> {
        self.replication().state()
    }

    /// Its coordinator, for its counters.
    #[must_use]
    pub(crate) fn coordinator(&self) -> &Coordinator {
        self.replication().coordinator()
    }

    /// The progress of its comparisons with each peer.
    #[must_use]
    pub(crate) fn compared(&self, now: Instant) -> BTreeMap<NodeId, Compared> {
        self.replication().compared(now)
    }

    /// The counters of its comparisons.
    #[must_use]
    pub(crate) fn comparison_stats(&self) -> Stats {
        self.replication().comparison_stats()
    }

    /// Starts to compare all copies with all peers.
    pub(crate) fn compare_all(&mut self, now: Instant) {
        self.tell(|it, _| drop(it.repair(now, now.as_nanos())));
    }

    /// The standing of its copies.
    #[must_use]
    pub(crate) fn replica_state(&self) -> ReplicaState {
        self.replication().replica_state()
    }

    /// Whether nothing waits here, neither requests nor answers.
    #[must_use]
    pub(crate) fn is_settled(&self) -> bool {
        self.core.is_settled()
    }

    /// The number of commands that were handed to other nodes.
    #[must_use]
    pub(crate) fn handed_count(&self) -> u64 {
        self.replication().handed_count()
    }

    /// The number of promises that its replicas keep by key.
    #[must_use]
    pub(crate) fn promise_count(&self) -> usize {
        self.core.shards.iter().map(Shard::promise_count).sum()
    }

    /// The numbers of messages that wait for a store, and of answers that wait for a log.
    #[must_use]
    pub(crate) fn held_counts(&self) -> (usize, usize) {
        let counts = self.core.shards.iter().map(Shard::held_counts);
        counts.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1))
    }

    /// The latest version of each of its shards.
    pub(crate) fn latest(&self) -> impl Iterator<Item = (u16, Version)> {
        self.core.shards.iter().map(|shard| (shard.index(), shard.resume_after()))
    }

    /// The versions up to which a peer's shards are durable, as the peer has reported them to this
    /// core.
    pub(crate) fn marks_of(&self, peer: NodeId) -> impl Iterator<Item = (u16, Version)> {
        self.replication().marks_of(peer)
    }

    /// Whether the log of a shard has failed.
    #[must_use]
    pub(crate) fn has_failed(&self) -> bool {
        self.core.shards.iter().any(Shard::has_failed)
    }

    /// The store of a token of this core.
    pub(crate) fn store_mut(&mut self, token: Token) -> &mut dyn Storage {
        self.core.shards.of(token).store_mut()
    }

    /// The stores of its shards, with the numbers of the shards.
    pub(crate) fn stores_mut(&mut self) -> impl Iterator<Item = (u16, &mut dyn Storage)> {
        self.core.shards.iter_mut().map(|shard| (shard.index(), shard.store_mut()))
    }

    /// Makes all later writes newer than `cut`, as for a backup.
    pub(crate) fn pass(&mut self, cut: Timestamp) {
        self.core.pass(cut);
    }

    /// Whether a token belongs to this core.
    #[must_use]
    pub(crate) fn owns(&self, token: Token) -> bool {
        self.core.shards.owns(token)
    }

    /// A version for a write of the node itself.
    pub(crate) fn tick(&mut self, now: Now) -> Version {
        self.tell(|it, _| it.tick(now))
    }

    /// Starts a request of a client of this core for one key, which may belong to another core. Returns
    /// `false` if there is no room.
    ///
    /// # Panics
    ///
    /// When it is not a command on one key.
    #[must_use]
    pub(crate) fn request(&mut self, tag: u64, words: &[&[u8]], level: Level) -> bool {
        let command = command_of(words[0], || Some(words[1])).expect("it is a command");
        assert!(command.can_be_handed_over(words.len()), "it is about one key");
        let token = self.core.shards.token_key().token(words[command.key_of_part()]);
        let reply_slot = ReplySlot { connection: 0, sequence: tag };
        let header = RequestHeader {
            command,
            protocol: Protocol::Resp3,
            token,
            level,
            client: 0,
            writer: 0,
        };
        let has_room = self.core.has_room_for(self.core.shards.core_of(token));
        if has_room {
            assert!(
                self.core
                    .run(header, words, ReplyTo::Client(reply_slot), &mut Vec::new())
                    .is_none()
            );
        }
        has_room
    }

    pub(crate) fn cluster_state(&self) -> Option<&ClusterState> {
        self.core.replication.as_ref()?.state()
    }

    /// Starts a call of the API for a key of this core.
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
            ended: Arc::clone(&self.ended),
        };
        self.core.start(Box::new(call));
    }

    /// Posts messages to other cores. `post` returns a message for which there is no room. Returns
    /// whether that happened.
    pub(crate) fn post(&mut self, mut post: impl FnMut(usize, Mail) -> Result<(), Mail>) -> bool {
        self.core.post(|core, mail| post(core, Mail(mail)).err().map(|mail| mail.0))
    }

    /// Handles a message of another core.
    ///
    /// # Panics
    ///
    /// When the message has a kind that is not simulated.
    pub(crate) fn take(&mut self, now: Now, mail: Mail) {
        match mail.0 {
            forward::Mail::Requests(mut batch) => {
                while batch.count() > 0 {
                    self.core.serve(&mut batch);
                }
            }
            forward::Mail::Answers(batch) => {
                for (reply_slot, part, bytes) in self.core.take_answers(&batch) {
                    self.effects.push_back(replied(reply_slot, part, bytes.to_vec()));
                }
            }
            forward::Mail::Steps(steps) => self.core.take_steps(steps),
        }
        self.turn_machine(now);
    }

    /// Sets the state of the cluster.
    pub(crate) fn on_state(&mut self, now: Now, state: ClusterState) {
        self.tell(|it, shards| it.on_state(now, shards, state));
        self.drain();
    }

    /// Sets the peers that messages cannot reach.
    pub(crate) fn on_links(&mut self, now: Now, failing: BTreeSet<NodeId>) {
        self.tell(|it, shards| it.on_links(now, shards, failing.clone(), failing));
        self.drain();
    }

    /// Called when a peer will not answer its messages any more.
    pub(crate) fn on_lost(&mut self, now: Now, node: NodeId) {
        self.tell(|it, shards| it.on_lost(now, shards, node));
        self.drain();
    }

    /// Called when a command could not be sent.
    pub(crate) fn on_unsent(&mut self, now: Now, id: u64) {
        self.tell(|it, shards| it.on_unsent(now, shards, id));
        self.drain();
    }

    /// Handles a frame of messages. Its sender's clock showed `remote`.
    ///
    /// # Errors
    ///
    /// [`DecodeError`].
    pub(crate) fn on_messages(
        &mut self,
        now: Now,
        (from, link, remote): (NodeId, u32, WallTime),
        body: &[u8],
    ) -> Result<(), DecodeError> {
        self.tell(|it, _| it.on_heard(now, from, remote));
        let result = self.tell(|it, shards| it.on_messages(now, shards, from, LinkId(link), body));
        self.drain();
        result.map(drop)
    }

    /// Handles commands that another node has handed over.
    ///
    /// # Errors
    ///
    /// The error in the commands.
    pub(crate) fn on_commands(
        &mut self,
        now: Now,
        link: u32,
        body: &[u8],
    ) -> Result<(), &'static str> {
        let result = self.tell(|it, shards| it.on_commands(now, shards, LinkId(link), body));
        self.drain();
        result.map(drop)
    }

    /// Handles replies to commands that were handed over.
    ///
    /// # Errors
    ///
    /// The error in the replies.
    pub(crate) fn on_command_replies(
        &mut self,
        now: Now,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), &'static str> {
        let result = self.tell(|it, shards| it.on_command_replies(now, shards, from, body));
        self.drain();
        result.map(drop)
    }

    /// The number of tombstones in its stores, including expired records.
    #[must_use]
    pub(crate) fn tombstone_count(&self) -> u64 {
        self.core.shards.iter().map(|shard| shard.stats().tombstone_count).sum()
    }

    /// Accepts no writes until the next state of the cluster. Returns whether there are records,
    /// and the latest timestamp.
    pub(crate) fn survey(&mut self) -> Survey {
        self.tell(|it, shards| it.survey(shards))
    }

    /// Does the work that is due, and gives the stores their turn. Called after all other events.
    pub(crate) fn turn(&mut self, now: Now) {
        self.core.shards.set_now(now.wall);
        self.turn_machine(now);
        self.core.collect_expired(now, EXPIRY_BUDGET);
        self.core.turn(now);
        self.turn_machine(now);
    }

    /// Tells the time to the shards, for events before the next turn.
    pub(crate) fn set_now(&mut self, now: Now) {
        self.core.shards.set_now(now.wall);
    }

    /// When to call [`Core::turn`], if no event comes before. The needs of disks are not included.
    #[must_use]
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.core.poll_timeout()
    }

    /// The next action for the driver.
    pub(crate) fn poll_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    fn turn_machine(&mut self, now: Now) {
        self.shared_reads.step(&mut self.core);
        while self.tell(|it, shards| it.turn(now, shards)) {
            self.drain();
        }
        self.drain();
    }

    fn drain(&mut self) {
        while let Some(output) = self.core.poll_output() {
            let output = match output {
                CoreOutput::Cluster(output) => output,
                CoreOutput::Part(reply_slot, part, bytes) => {
                    self.effects.push_back(replied(reply_slot, part, bytes));
                    continue;
                }
                _ => unreachable!("replicated keys change one by one"),
            };
            let effect = match output {
                ReplicationOutput::Ask { to, ask, mutation } => {
                    Effect::Ask { to: peer(to), ask, mutation }
                }
                ReplicationOutput::Answer { link, reply, record } => {
                    Effect::Answer { link: link.0, reply, record }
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
        let mut ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner);
        let ended = ended.drain(..).map(|(tag, result)| Effect::Called { tag, result });
        self.effects.extend(ended);
    }
}

fn replied(reply_slot: ReplySlot, part: Part, bytes: Vec<u8>) -> Effect {
    let reply = match part {
        // Without the array of EXEC.
        Part::Reply => Ok(bytes.strip_prefix(b"*1\r\n").unwrap_or(&bytes).to_vec()),
        Part::Count(counted) => Ok(format!(":{}\r\n", u8::from(counted)).into_bytes()),
        Part::Failed => Err(String::from_utf8_lossy(&bytes).into_owned()),
        Part::Wait => unreachable!("what waits is not told"),
    };
    Effect::Replied { tag: reply_slot.sequence, reply }
}

fn peer(place: Place) -> Peer {
    let Place { node, address, shard } = place;
    Peer { node, address, shard }
}

/// A call, as it runs on its shard.
struct SimulatedCall {
    tag: u64,
    key: Vec<u8>,
    token: Token,
    call: Call,
    level: Level,
    found: Option<Result<Option<Vec<u8>>, Error>>,
    version: Version,
    ended: Ended,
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
                found.map(|it| it.map(|it| shown(it.value_type, it.value)))
            }
            Call::Set { value, expires_at } => {
                let expiry = expires_at.map_or(Expiry::Never, Expiry::At);
                let options = SetOptions::default().with_expiry(expiry);
                shard.set_with(&self.key, value, &options).map(|_| None)
            }
            Call::Delete => shard.delete(&self.key).map(|was_there| was_there.then(Vec::new)),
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
        self.found = found.map(|was_there| Ok(was_there.then(Vec::new)));
        found.is_some()
    }

    fn finish(self: Box<Self>, end: Result<(), Error>) {
        let Self { tag, call, found, version, ended, .. } = *self;
        let found = end.and_then(|()| found.expect("it has run"));
        let result = found.map(|found| match call {
            Call::Get => Called::Found(version, found),
            Call::Set { .. } => Called::Written(version),
            Call::Delete => Called::Deleted(version, found.is_some()),
        });
        ended.lock().unwrap_or_else(PoisonError::into_inner).push_back((tag, result));
    }
}

/// The tokens of a node's shard.
#[must_use]
pub(crate) fn range_of(shard: u16, shard_count: u16) -> ShardRange {
    ShardRange::new(shard, shard_count)
}
