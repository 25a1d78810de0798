//! Maps topics to their subscribers: the cores of this node, embedded API listeners, and other
//! nodes.
//!
//! # Why it is shared
//!
//! A message that is published after a subscription was confirmed must find that subscription from
//! any core. Notifying all cores by mail would take a round of acknowledgements per subscription.
//! Instead there is one versioned table. A core caches its lookups until the version changes, and
//! takes the lock only then.
//!
//! # Unknown peers
//!
//! A reachable peer whose subscriptions have not arrived yet counts as subscribed to every channel.
//! This is the state after either node starts, and after a peer was considered dead.
//!
//! # Counts
//!
//! Peers announce how many subscriptions they have to each topic, so counting the subscribers of the
//! cluster takes no message. The counts omit the subscriptions of unknown and of dead peers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU16, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};

use gridkv_cluster::wire::pubsub::{Position, Topic, TopicKind};
use gridkv_cluster::{DatabaseZero, NodeId, Slot};
use smallvec::SmallVec;

use super::events::{Event, EventFlags};
use super::expiries::{Tally, Vote};
use super::waiters::{Interest, Ticket, Waiter, Waiters};
use crate::glob;

/// Step budget for matching one channel against all patterns: about a millisecond. A pattern that
/// exceeds it is treated as matching for routing, and its subscribers' cores do the exact check.
const MATCH_STEPS_MAX: u64 = 1_000_000;
/// Each pattern may take this many steps in any case, so that ordinary ones are always counted.
const PATTERN_STEPS: u64 = 512;

/// No more topics are added to an interest update once it reaches this size.
pub(super) const UPDATE_BYTES_MAX: usize = 256 << 10;
/// The size of a topic in an update, excluding its name. All nodes must use the same value.
const TOPIC_OVERHEAD_BYTES: usize = 32;
/// The number of variants of [`TopicKind`].
pub(super) const KIND_COUNT: usize = 6;
/// The name of the only topic of [`TopicKind::Changes`].
pub(super) const CHANGES_NAME: &[u8] = b"";
/// The name of the topic of [`TopicKind::Events`] that asks for the class `n`. It carries no message.
pub(super) const NEW_KEYS_NAME: &[u8] = b"new";

/// Returns the size that a topic adds to an update.
pub(super) const fn update_bytes(topic: &Topic) -> usize {
    topic.name.len() + TOPIC_OVERHEAD_BYTES
}

/// Returns true if an update is not full, which means that its sender had no more topics to send.
fn completes_interest(update: &[(Topic, u32)]) -> bool {
    update.iter().map(|(topic, _)| update_bytes(topic)).sum::<usize>() < UPDATE_BYTES_MAX
}

/// Receives messages outside the cores. It is called on the publisher's thread and must not block.
pub trait Listener: Debug + Send + Sync {
    /// Handles a message. A pattern listener must match the channel against its pattern itself.
    fn on_message(&self, channel: &[u8], payload: &[u8]);
}

/// A subscriber on this node.
#[derive(Clone, Debug)]
pub enum Subscriber {
    /// A client of the core with this index.
    Client(usize),
    /// A caller of the embedded API.
    Listener(Arc<dyn Listener>),
}

/// The subscribers of a topic, or the recipients of a message.
#[derive(Clone, Debug, Default)]
pub struct Audience {
    /// The number of subscriptions on this node.
    pub count: usize,
    /// Cores, each with the number of its subscriptions.
    pub cores: SmallVec<[(usize, usize); 2]>,
    /// Subscriptions of the embedded API.
    pub listeners: Vec<Arc<dyn Listener>>,
    /// Other nodes, each with the number of its subscriptions.
    pub nodes: SmallVec<[(NodeId, u32); 2]>,
    /// The number of subscriptions on the other nodes that are alive. Only
    /// [`Directory::audience`] sets it.
    remote_count: usize,
    /// True while this node is not a member of its cluster, so that `nodes` is unknown.
    pub is_joining: bool,
}

/// The subscriptions that a query covers.
#[derive(Clone, Copy)]
pub enum Coverage<'a> {
    /// Those of this node and of all members that are alive.
    Cluster,
    /// Those of this node.
    Node,
    /// Those of the cores whose index passes this test. Subscriptions of the embedded API count as
    /// those of core 0.
    Cores(&'a dyn Fn(usize) -> bool),
}

impl Debug for Coverage<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Cluster => "Cluster",
            Self::Node => "Node",
            Self::Cores(_) => "Cores",
        })
    }
}

/// The numbers of subscriptions that a message is sent to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Receivers {
    /// Those of this node.
    pub node: usize,
    /// Those of this node and of all members that are alive.
    pub cluster: usize,
}

impl Audience {
    /// Returns the numbers of subscriptions in the result of [`Directory::audience`].
    pub const fn receivers(&self) -> Receivers {
        Receivers { node: self.count, cluster: self.count + self.remote_count }
    }

    fn add_clients(&mut self, core: usize, count: usize) {
        match self.cores.iter_mut().find(|(index, _)| *index == core) {
            Some((_, existing)) => *existing += count,
            None => self.cores.push((core, count)),
        }
    }

    fn add_node(&mut self, node: NodeId, count: u32) {
        match self.nodes.iter_mut().find(|(id, _)| *id == node) {
            Some((_, existing)) => *existing = existing.saturating_add(count),
            None => self.nodes.push((node, count)),
        }
    }

    fn merge(&mut self, other: &Self) {
        other.cores.iter().for_each(|(core, count)| self.add_clients(*core, *count));
        other.nodes.iter().for_each(|(node, count)| self.add_node(*node, *count));
        self.listeners.extend_from_slice(&other.listeners);
    }
}

/// The subscriptions of another node.
#[derive(Debug, Default)]
struct PeerInterest {
    /// The position of its last update.
    position: Position,
    topics: BTreeSet<Topic>,
    /// True once all its topics have arrived.
    is_synced: bool,
}

/// Counts the keys for which clients of any node wait, by groups of slots. It lets most writes skip
/// the lookup of their key.
#[derive(Debug, Default)]
struct KeyFilter([[AtomicU32; 32]; 32]);

impl KeyFilter {
    fn counter(&self, slot: Slot) -> &AtomicU32 {
        let counters = self.0.as_flattened();
        &counters[usize::from(slot.number()) % counters.len()]
    }
}

#[derive(Debug, Default)]
struct Table {
    /// Determines the slots of awaited keys.
    database_zero: DatabaseZero,
    /// Indexed by topic kind.
    topics: [BTreeMap<Vec<u8>, Audience>; KIND_COUNT],
    peers: BTreeMap<NodeId, PeerInterest>,
    /// The reachable other members; `None` unless this node is a member.
    members: Option<BTreeSet<NodeId>>,
    /// Those of `members` that are considered dead. Messages are kept for them, but their
    /// subscriptions are not counted.
    dead: BTreeSet<NodeId>,
    /// For each node that tracks changed keys, a number that identifies when it started.
    /// `last_tracking_epoch` is the last number issued.
    tracking_epochs: BTreeMap<NodeId, u64>,
    last_tracking_epoch: u64,
    /// In a cluster, the topics whose local subscribers have changed since the announcer last took
    /// them.
    unannounced: BTreeSet<Topic>,
    /// The changes to the [`KeyFilter`] that the current update has caused: 1 or -1 each.
    filter_changes: Vec<(Slot, i32)>,
}

impl Table {
    /// Applies `change`. Returns true if peers must learn of it: the topic has gained its first or
    /// lost its last local subscriber, or it is counted and their number has changed.
    fn update(&mut self, topic: &Topic, change: impl FnOnce(&mut Audience)) -> bool {
        let topics = &mut self.topics[topic.kind as usize];
        let old_len = topics.len();
        let audience = topics.entry(topic.name.clone()).or_default();
        let old_count = audience.count;
        change(audience);
        let count = audience.count;
        if count == 0 && audience.nodes.is_empty() {
            topics.remove(&topic.name);
        }
        if topic.kind == TopicKind::Key && topics.len() != old_len {
            self.filter_changes
                .push((self.database_zero.slot(&topic.name), topics.len().cmp(&old_len) as i32));
        }
        count != old_count && (topic.kind.is_counted() || count == 0 || old_count == 0)
    }

    fn remote_count(&self, audience: &Audience) -> usize {
        let alive = audience.nodes.iter().filter(|(node, _)| !self.dead.contains(node));
        alive.map(|(_, count)| *count as usize).sum()
    }

    fn count(&self, audience: &Audience, coverage: Coverage<'_>) -> usize {
        match coverage {
            Coverage::Cluster => audience.count + self.remote_count(audience),
            Coverage::Node => audience.count,
            Coverage::Cores(is_selected) => {
                let all = audience.cores.iter().copied().chain([(0, audience.listeners.len())]);
                all.filter(|(core, _)| is_selected(*core)).map(|(_, count)| count).sum()
            }
        }
    }

    fn set_peer(&mut self, node: NodeId, topic: &Topic, count: u32) {
        if topic.kind == TopicKind::Changes {
            self.last_tracking_epoch += 1;
            if count > 0 {
                self.tracking_epochs.insert(node, self.last_tracking_epoch);
            } else {
                self.tracking_epochs.remove(&node);
            }
        }
        self.update(topic, |audience| {
            audience.nodes.retain(|(id, _)| *id != node);
            if count > 0 {
                audience.add_node(node, count);
            }
        });
    }

    fn remove_peer(&mut self, node: NodeId) {
        let peer = self.peers.remove(&node).unwrap_or_default();
        peer.topics.iter().for_each(|topic| self.set_peer(node, topic, 0));
    }
}

/// The subscriptions known to a node, shared by all its threads.
#[derive(Debug, Default)]
pub struct Directory {
    is_clustered: bool,
    table: RwLock<Table>,
    version: AtomicU64,
    /// Counts the changes that this node announces. `confirmed_version` is the latest change that
    /// all peers know.
    interest_version: AtomicU64,
    confirmed_version: AtomicU64,
    /// True if a client of this node uses client-side caching. `is_tracked` covers the clients of
    /// all nodes.
    is_tracked_locally: AtomicBool,
    is_tracked: AtomicBool,
    /// True if a client of any node uses client-side caching, waits for a key or wants events.
    is_observed: AtomicBool,
    wants_events: AtomicBool,
    wants_new_keys: AtomicBool,
    are_events_enabled: AtomicBool,
    event_flags: AtomicU16,
    /// The clients of this node that have sent `MONITOR`.
    monitor_count: AtomicI32,
    watched_keys: KeyFilter,
    /// True if a key for which a client may wait has expired, and its store did not know its name.
    has_unnamed_expiry: AtomicBool,
    /// Locked before `table`.
    waiters: Mutex<Waiters>,
    tally: Mutex<Tally>,
}

impl Directory {
    /// Counts a vote. Returns the payload of the event that it causes, if any.
    pub(super) fn count_vote(&self, vote: Vote<'_>) -> Option<Vec<u8>> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner).add(vote).map(Event::payload)
    }

    /// Creates a directory whose changes are consumed by an
    /// [`Announcer`](super::announcer::Announcer).
    pub fn for_cluster() -> Self {
        Self { is_clustered: true, ..Self::default() }
    }

    /// Sets the placement of database 0, which is sharded by default. The directory must be empty.
    #[must_use]
    pub fn with_database_zero(self, database_zero: DatabaseZero) -> Self {
        assert_eq!(self.version(), 0, "the slots of awaited keys cannot change");
        Self { table: RwLock::new(Table { database_zero, ..Table::default() }), ..self }
    }

    fn read(&self) -> RwLockReadGuard<'_, Table> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = self.table.write().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut table);
        for (slot, change) in std::mem::take(&mut table.filter_changes) {
            self.watched_keys.counter(slot).fetch_add(change.cast_unsigned(), Ordering::SeqCst);
        }
        let tracking = table.topics[TopicKind::Changes as usize].get(CHANGES_NAME);
        self.is_tracked.store(tracking.is_some(), Ordering::SeqCst);
        self.is_tracked_locally.store(tracking.is_some_and(|it| it.count > 0), Ordering::SeqCst);
        let has_waiters = !table.topics[TopicKind::Key as usize].is_empty();
        let wants_events = !table.topics[TopicKind::Events as usize].is_empty();
        self.is_observed.store(tracking.is_some() || has_waiters || wants_events, Ordering::SeqCst);
        self.wants_events.store(wants_events, Ordering::SeqCst);
        let wants_new_keys = table.topics[TopicKind::Events as usize].contains_key(NEW_KEYS_NAME);
        self.wants_new_keys.store(wants_new_keys, Ordering::SeqCst);
        self.version.fetch_add(1, Ordering::SeqCst);
        result
    }

    fn update_local(&self, topic: &Topic, change: impl FnOnce(&mut Audience)) {
        self.write(|table| {
            if table.update(topic, change) && self.is_clustered {
                table.unannounced.insert(topic.clone());
                self.interest_version.fetch_add(1, Ordering::SeqCst);
            }
        });
    }

    /// Adds a subscription of this node.
    pub fn add(&self, topic: &Topic, subscriber: Subscriber) {
        self.update_local(topic, |audience| {
            audience.count += 1;
            match subscriber {
                Subscriber::Client(core) => audience.add_clients(core, 1),
                Subscriber::Listener(listener) => audience.listeners.push(listener),
            }
        });
    }

    /// Removes a subscription that was added.
    pub fn remove(&self, topic: &Topic, subscriber: &Subscriber) {
        self.update_local(topic, |audience| {
            audience.count -= 1;
            match subscriber {
                Subscriber::Client(core) => audience.cores.retain_mut(|(index, count)| {
                    if index == core {
                        *count -= 1;
                    }
                    *count > 0
                }),
                Subscriber::Listener(listener) => {
                    audience.listeners.retain(|it| !Arc::ptr_eq(it, listener));
                }
            }
        });
    }

    /// Locks the queues of this node's blocked clients.
    pub fn waiters(&self) -> MutexGuard<'_, Waiters> {
        self.waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a blocked client and subscribes this node to its keys. Returns true if the
    /// client must retry at once.
    pub fn add_waiter(
        &self,
        waiter: (Ticket, Waiter),
        keys: &[&[u8]],
        interest: &Interest,
    ) -> bool {
        self.waiters().join(waiter, keys, interest, |key| {
            self.update_local(&Topic { kind: TopicKind::Key, name: key.to_vec() }, |it| {
                it.count += 1;
            });
        })
    }

    /// Unsubscribes from the keys that no client has waited for lately. Returns how many remain.
    pub fn unwatch_unused_keys(&self) -> usize {
        let mut waiters = self.waiters();
        for name in waiters.take_unused() {
            self.update_local(&Topic { kind: TopicKind::Key, name }, |it| it.count -= 1);
        }
        waiters.key_count()
    }

    /// Tells all embedded API listeners that wait for a key that it may have changed.
    pub(super) fn wake_key_listeners(&self) {
        let table = self.read();
        let audiences = table.topics[TopicKind::Key as usize].values();
        let listeners: Vec<_> = audiences.flat_map(|it| it.listeners.clone()).collect();
        drop(table);
        listeners.iter().for_each(|listener| listener.on_message(&[], &[]));
    }

    /// Returns true if any client needs to know about changed keys.
    #[inline]
    pub fn is_observed(&self) -> bool {
        self.is_observed.load(Ordering::Acquire)
    }

    /// Returns true if a client of any node receives keyspace events.
    #[inline]
    pub fn wants_events(&self) -> bool {
        self.wants_events.load(Ordering::Acquire)
    }

    /// Returns true if the events of commands are enabled on this node, so that a client may subscribe at any time.
    #[inline]
    pub(crate) fn are_events_enabled(&self) -> bool {
        self.are_events_enabled.load(Ordering::Acquire)
    }

    pub(super) fn set_event_flags(&self, flags: EventFlags) {
        self.are_events_enabled.store(flags.covers_commands(), Ordering::Release);
        self.event_flags.store(flags.0, Ordering::Release);
    }

    /// Returns the setting `keyspace_events` of this node.
    pub(crate) fn event_flags(&self) -> EventFlags {
        EventFlags(self.event_flags.load(Ordering::Acquire))
    }

    /// Returns true if the class `n` is enabled on this node, or if a client of another node receives it.
    #[inline]
    pub(crate) fn wants_new_keys(&self) -> bool {
        self.wants_new_keys.load(Ordering::Acquire)
            || (self.are_events_enabled() && self.event_flags().has(b'n'))
    }

    /// Returns true if a client of this node is a monitor.
    #[inline]
    pub fn has_monitors(&self) -> bool {
        self.monitor_count.load(Ordering::Acquire) > 0
    }

    /// Changes the number of monitors.
    pub fn add_monitors(&self, count: i32) {
        self.monitor_count.fetch_add(count, Ordering::Release);
    }

    /// Returns true if a client of any node waits for `key`, which is in `slot`.
    pub(super) fn is_watched(&self, slot: Slot, key: &[u8]) -> bool {
        self.watched_keys.counter(slot).load(Ordering::Acquire) > 0
            && self.read().topics[TopicKind::Key as usize].contains_key(key)
    }

    /// Records that a key of `slot` has expired whose name is unknown.
    pub(super) fn on_unnamed_expiry(&self, slot: Slot) {
        if self.watched_keys.counter(slot).load(Ordering::Acquire) > 0 {
            self.has_unnamed_expiry.store(true, Ordering::Release);
        }
    }

    /// Returns true if a watched key may have expired without a wake-up since the last call.
    pub fn take_unnamed_expiry(&self) -> bool {
        self.has_unnamed_expiry.swap(false, Ordering::AcqRel)
    }

    /// Returns a number that changes whenever the table changes.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Returns true if a client of any node uses client-side caching.
    #[inline]
    pub fn is_tracked(&self) -> bool {
        self.is_tracked.load(Ordering::Acquire)
    }

    /// Returns true if a client of this node uses client-side caching.
    #[inline]
    pub fn is_tracked_locally(&self) -> bool {
        self.is_tracked_locally.load(Ordering::Acquire)
    }

    /// Returns the recipients of a message: the subscribers of its channel and, for
    /// [`TopicKind::Channel`], of matching patterns. Also returns the number of pattern matching
    /// steps taken.
    pub fn audience(&self, kind: TopicKind, name: &[u8]) -> (Audience, u64) {
        let table = self.read();
        let mut audience = table.topics[kind as usize].get(name).cloned().unwrap_or_default();
        audience.remote_count = table.remote_count(&audience);
        let mut spent = 0;
        if kind == TopicKind::Channel {
            let patterns = &table.topics[TopicKind::Pattern as usize];
            let seek = |from: Bound<&[u8]>| patterns.range::<[u8], _>((from, Bound::Unbounded));
            for (pattern, subscribers) in glob::candidates(name, seek) {
                let allowed = MATCH_STEPS_MAX.saturating_sub(spent).max(PATTERN_STEPS);
                let mut steps = allowed;
                let is_match = glob::matches_within(pattern, name, &mut steps);
                spent += allowed - steps;
                if is_match == Some(true) {
                    audience.count += subscribers.count;
                    audience.remote_count += table.remote_count(subscribers);
                }
                if is_match != Some(false) {
                    audience.merge(subscribers);
                }
            }
        }
        if kind.is_counted() && self.is_clustered {
            audience.is_joining = table.members.is_none();
            let is_synced = |node: &NodeId| table.peers.get(node).is_some_and(|it| it.is_synced);
            for node in table.members.iter().flatten().filter(|node| !is_synced(node)) {
                audience.add_node(*node, 0);
            }
        }
        (audience, spent)
    }

    /// Returns the number of subscriptions to exactly this topic.
    pub fn subscriber_count(&self, kind: TopicKind, name: &[u8], coverage: Coverage<'_>) -> usize {
        let table = self.read();
        table.topics[kind as usize].get(name).map_or(0, |it| table.count(it, coverage))
    }

    /// Visits, in order, the topics of `kind` that have subscribers.
    pub fn for_each_topic(
        &self,
        kind: TopicKind,
        coverage: Coverage<'_>,
        mut visit: impl FnMut(&[u8]),
    ) {
        let table = self.read();
        let topics = table.topics[kind as usize].iter();
        topics.filter(|(_, it)| table.count(it, coverage) > 0).for_each(|(name, _)| visit(name));
    }

    /// Returns the number of topics of `kind` that have subscribers.
    pub fn topic_count(&self, kind: TopicKind, coverage: Coverage<'_>) -> usize {
        let table = self.read();
        table.topics[kind as usize].values().filter(|it| table.count(it, coverage) > 0).count()
    }

    /// Returns the nodes that track changed keys, each with a number that changes when the node
    /// restarts tracking.
    pub(super) fn tracking_epochs(&self) -> BTreeMap<NodeId, u64> {
        self.read().tracking_epochs.clone()
    }

    /// Returns the number of changes that this node must announce. Always 0 outside a cluster.
    #[inline]
    pub fn interest_version(&self) -> u64 {
        self.interest_version.load(Ordering::Acquire)
    }

    /// Returns the [`Directory::interest_version`] that all reachable peers have acknowledged.
    #[inline]
    pub fn confirmed_version(&self) -> u64 {
        self.confirmed_version.load(Ordering::Acquire)
    }

    /// Raises the confirmed version. Returns true if it increased.
    pub(super) fn confirm(&self, version: u64) -> bool {
        self.confirmed_version.fetch_max(version, Ordering::SeqCst) < version
    }

    /// Takes the topics that must be announced, and returns them with the interest version that
    /// they complete.
    pub(super) fn take_unannounced(&self) -> (BTreeSet<Topic>, u64) {
        let mut table = self.table.write().unwrap_or_else(PoisonError::into_inner);
        (std::mem::take(&mut table.unannounced), self.interest_version())
    }

    /// Applies an interest update from a peer. Returns false if an earlier update is missing.
    pub(super) fn on_interest(
        &self,
        node: NodeId,
        position: Position,
        topics: Vec<(Topic, u32)>,
    ) -> bool {
        // Only the announcer changes `peers`, so this reading stays valid without the lock.
        let last = self.read().peers.get(&node).map(|peer| peer.position);
        let last = last.filter(|last| last.series == position.series);
        let last_sequence = last.map_or(0, |last| last.sequence);
        if position.sequence <= last_sequence {
            return true;
        }
        if position.sequence != last_sequence + 1 {
            return false;
        }
        self.write(|table| {
            if last.is_none() {
                table.remove_peer(node);
            }
            let mut peer = table.peers.remove(&node).unwrap_or_default();
            peer.position = position;
            peer.is_synced |= completes_interest(&topics);
            for (topic, count) in topics {
                table.set_peer(node, &topic, count);
                if count > 0 {
                    peer.topics.insert(topic);
                } else {
                    peer.topics.remove(&topic);
                }
            }
            table.peers.insert(node, peer);
        });
        true
    }

    /// Returns true if this node is a cluster member, as last seen by the announcer.
    pub fn is_member(&self) -> bool {
        self.read().members.is_some()
    }

    /// Returns true if messages are sent to this peer.
    pub(super) fn is_reachable(&self, node: NodeId) -> bool {
        self.read().members.as_ref().is_some_and(|members| members.contains(&node))
    }

    /// Sets the members whose subscriptions are not counted.
    pub(super) fn set_dead(&self, dead: BTreeSet<NodeId>) {
        if self.read().dead != dead {
            self.write(|table| table.dead = dead);
        }
    }

    /// Sets the reachable other members, and forgets the topics of all other nodes.
    pub(super) fn set_members(&self, members: Option<&BTreeSet<NodeId>>) {
        if self.read().members.as_ref() == members {
            return;
        }
        self.write(|table| {
            let is_departed = |node: &NodeId| members.is_none_or(|members| !members.contains(node));
            let departed: Vec<NodeId> = table.peers.keys().copied().filter(is_departed).collect();
            departed.into_iter().for_each(|node| table.remove_peer(node));
            table.members = members.cloned();
        });
    }
}
