//! Batches one core's messages and changed keys for the subscribed cores and nodes.
//!
//! # Backpressure and loss
//!
//! The backlog of a core is the work that its [fan-out](super::fanout) has not processed yet. It
//! depends only on CPU time, never on how fast subscribers read. As it grows past the [`Limits`]:
//!
//! 1. Each [`Publisher`] that keeps adding to it waits before its next command that can publish.
//! 2. All publishers wait.
//! 3. Messages that cannot wait (those of other nodes, and of transactions in flight) are dropped,
//!    except for a reserve for quiet channels. The core is notified of each channel that has lost a
//!    message, and disconnects only that channel's subscribers.
//!
//! Invalidations have a separate limit. Beyond it they are replaced by an invalidation of all keys.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use gridkv_cluster::wire::pubsub::{ChangesHeader, Entry, PeerMessage, Position, Topic, TopicKind};
use gridkv_cluster::{Instant, NodeId, Now, WallTime};

use super::changed::ChangedKeys;
use super::directory::{Audience, CHANGES_NAME, Directory, KIND_COUNT, Receivers};
use super::expiries::Vote;
use super::gaps::HEARTBEAT_INTERVAL;
use super::generations::{Generation, Generations, Membership};
use super::reserve::Reserve;
use super::waiters::Waiter;
use crate::account::WorkBudget;
use crate::replies::shared::REFERENCE_BYTES;

/// The channel that redirects Sentinel clients. Messages from clients are dropped, because they
/// could make other clients send their passwords to any address.
pub const SWITCH_MASTER: &[u8] = b"+switch-master";

/// Maximum bytes of invalidations queued for one core.
const INVALIDATION_BYTES_MAX: usize = 64 << 20;
/// The fan-out never copies a longer message for each subscriber.
pub(super) const COPY_BYTES_MAX: usize = 16 << 10;
/// Maximum bytes of messages that a core buffers for other nodes until this node becomes a member.
const PRE_JOIN_BYTES_MAX: usize = 32 << 20;
/// The work charged for one message to one subscriber, in addition to its bytes.
pub const DELIVERY_WORK: usize = 64;
/// Maximum number of cached audiences. Names longer than `CACHED_NAME_BYTES_MAX` are not cached.
const CACHED_COUNT_MAX: usize = 4_096;
const CACHED_NAME_BYTES_MAX: usize = 256;

/// Returns the kind, channel and payload of each message among encoded entries.
pub fn messages(entries: &[u8]) -> impl Iterator<Item = (TopicKind, &[u8], &[u8])> {
    Entry::decode_all(entries).filter_map(|entry| match entry {
        Entry::Message { kind, channel, payload } => Some((kind, channel, payload)),
        _ => None,
    })
}

/// Limits on the backlog of one core. Work is counted as in [`WorkBudget`].
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The work beyond which the core is congested.
    pub work: usize,
    /// The work that one publisher may add during a congestion before it waits.
    pub publisher_work: usize,
    /// The bytes of queued messages beyond which new ones are dropped. All publishers wait once
    /// half of it is reached.
    pub bytes: usize,
    /// The additional bytes for quiet channels, in a core's backlog or on a link to a peer.
    pub reserve_bytes: usize,
}

impl Default for Limits {
    /// Allows several event loop iterations of work, so that each of thousands of subscribers gets
    /// many messages per send.
    fn default() -> Self {
        Self {
            work: 4 * WorkBudget::PER_ITERATION,
            publisher_work: 256 << 10,
            bytes: 128 << 20,
            reserve_bytes: 8 << 20,
        }
    }
}

/// The work that one connection has added to congested cores. The default value has never
/// published.
#[derive(Clone, Copy, Debug, Default)]
pub struct Publisher {
    /// The congestion that `work` belongs to, counted from 1.
    congestion_id: u64,
    work: usize,
    /// The generation of its last message for a subscriber on its own core.
    last_local: Option<Generation>,
}

impl Publisher {
    /// Returns true if the connection has ever published.
    pub const fn has_published(self) -> bool {
        self.congestion_id > 0
    }
}

/// Whether a command publishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublishIntent {
    /// `PUBLISH` or `SPUBLISH`.
    Certain,
    /// A transaction or a script. It waits only if its connection has published before.
    Possible,
}

/// The work that all cores have posted to one core and that it has not processed yet.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct Backlog {
    work: AtomicUsize,
    bytes: AtomicUsize,
    invalidation_bytes: AtomicUsize,
    generations: Arc<Generations>,
}

/// A charge against a backlog, released on drop.
#[derive(Debug)]
struct Charge {
    backlog: Arc<Backlog>,
    work: usize,
    bytes: usize,
    invalidation_bytes: usize,
}

impl Charge {
    fn new(backlog: &Arc<Backlog>, delivery: &Delivery) -> Self {
        let (work, bytes) = (delivery.work, delivery.messages.len());
        let invalidation_bytes = delivery.invalidation_bytes();
        backlog.work.fetch_add(work, Ordering::SeqCst);
        backlog.bytes.fetch_add(bytes, Ordering::Relaxed);
        backlog.invalidation_bytes.fetch_add(invalidation_bytes, Ordering::Relaxed);
        Self { backlog: Arc::clone(backlog), work, bytes, invalidation_bytes }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.backlog.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.backlog.invalidation_bytes.fetch_sub(self.invalidation_bytes, Ordering::Relaxed);
        self.backlog.work.fetch_sub(self.work, Ordering::SeqCst);
    }
}

/// A client, with the core that serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientRef {
    /// The client ID, unique in the node.
    pub id: u64,
    /// The index of the core.
    pub core: usize,
}

/// Mail about `CLIENT TRACKING REDIRECT`.
#[derive(Debug, PartialEq, Eq)]
pub enum Redirect {
    /// Invalidates, for client `to`, keys that `from` has cached. `None` means all keys.
    #[expect(missing_docs, reason = "documented on the variant")]
    Keys { from: ClientRef, to: u64, keys: Option<Vec<Vec<u8>>> },
    /// The redirect target of this client has disconnected.
    Broken(u64),
}

/// A batch for one core.
#[derive(Debug, Default)]
pub struct Delivery {
    /// Encoded [`Entry::Message`] entries.
    pub messages: Vec<u8>,
    /// The offset of each message at which the [`Directory::version`] had changed, and that version.
    versions: Vec<(usize, u64)>,
    /// Encoded invalidation entries.
    pub changes: Vec<u8>,
    /// Mail for individual clients.
    pub redirects: Vec<Redirect>,
    /// The channels for which a message to this core was dropped, with the version of the last.
    pub lossy_topics: BTreeMap<Topic, u64>,
    /// The connections whose blocking commands must be retried.
    pub woken: BTreeSet<u64>,
    /// True if any key may have changed.
    pub invalidates_all: bool,
    work: usize,
    redirect_bytes: usize,
    charge: Option<Charge>,
    /// Set from the first message until the fan-out has processed the last.
    membership: Option<Membership>,
}

impl Delivery {
    /// Returns the [`Directory::version`] at which the message at `offset` was published, and all
    /// messages from there on that have the same. `O(log n)`.
    pub(super) fn messages_at(&self, offset: usize) -> (u64, &[u8]) {
        let next = self.versions.partition_point(|(start, _)| *start <= offset);
        let end = self.versions.get(next).map_or(self.messages.len(), |(start, _)| *start);
        (self.versions[next - 1].1, &self.messages[offset..end])
    }

    const fn invalidation_bytes(&self) -> usize {
        self.changes.len() + self.redirect_bytes
    }

    fn is_empty(&self) -> bool {
        self.messages.is_empty()
            && self.invalidation_bytes() == 0
            && self.lossy_topics.is_empty()
            && self.woken.is_empty()
            && !self.invalidates_all
    }
}

/// The next batch for one core, and that core's backlog.
#[derive(Debug)]
struct Outbox {
    backlog: Arc<Backlog>,
    batch: Delivery,
    reserve: Reserve,
}

impl Outbox {
    fn accepts_invalidations(&self) -> bool {
        let posted = self.backlog.invalidation_bytes.load(Ordering::Relaxed);
        posted + self.batch.invalidation_bytes() <= INVALIDATION_BYTES_MAX
    }

    fn bytes(&self) -> usize {
        self.backlog.bytes.load(Ordering::Relaxed) + self.batch.messages.len()
    }

    fn work(&self) -> usize {
        self.backlog.work.load(Ordering::SeqCst) + self.batch.work
    }

    /// Adds a message for the `count` subscriptions that existed at `version`, or records its loss.
    /// Returns the work that it causes.
    fn push(
        &mut self,
        (kind, channel): (TopicKind, &[u8]),
        payload: &[u8],
        (count, version): (usize, u64),
        limits: Limits,
    ) -> usize {
        let copied = if payload.len() > COPY_BYTES_MAX { REFERENCE_BYTES } else { payload.len() };
        let work = payload.len() + count * (DELIVERY_WORK + channel.len() + copied);
        if self.bytes() <= limits.bytes {
            self.reserve.reset();
        } else if !self.reserve.admit((kind, channel), payload.len(), limits.reserve_bytes) {
            self.batch.lossy_topics.insert(Topic { kind, name: channel.to_vec() }, version);
            return work;
        }
        if self.batch.versions.last().is_none_or(|(_, last)| *last != version) {
            self.batch.versions.push((self.batch.messages.len(), version));
        }
        Entry::Message { kind, channel, payload }.encode(&mut self.batch.messages);
        self.batch.membership.get_or_insert_with(|| self.backlog.generations.join());
        self.batch.work += work;
        work
    }
}

/// The router of one core. The driver calls [`Router::collect_changes`], [`Router::post`] and
/// [`Router::poll_peer`] at least every 100 ms, and in each event loop iteration in which
/// [`Router::has_work`], before replies are sent.
#[derive(Debug)]
pub struct Router {
    /// The same on all cores of a node.
    pub limits: Limits,
    core: usize,
    changed_keys: Rc<ChangedKeys>,
    budget: WorkBudget,
    /// The directory version for which the cached audiences, indexed by topic kind, are valid.
    audiences_version: u64,
    audiences: [BTreeMap<Vec<u8>, Rc<Audience>>; KIND_COUNT],
    outboxes: Vec<Outbox>,
    has_mail: bool,
    /// The congested core that publishers wait for.
    congested_core: Option<usize>,
    /// The number of the current or next congestion, counted from 1.
    congestion_id: u64,
    link_reserves: BTreeMap<NodeId, Reserve>,
    peer_messages: BTreeMap<NodeId, Vec<u8>>,
    /// Messages published before this node became a member. `dropped_count` counts those that did
    /// not fit.
    pre_join: Vec<u8>,
    dropped_count: u64,
    peer_changes: Vec<(NodeId, PeerMessage)>,
    /// For each tracking node, the position of the last batch of changes and the time at which the
    /// next is due.
    streams: BTreeMap<NodeId, (Position, Instant)>,
    /// [`Directory::tracking_epochs`] as of directory version `streams_version`.
    tracking_epochs: BTreeMap<NodeId, u64>,
    streams_version: u64,
    last_series: u64,
}

impl Router {
    /// Creates the router of `core`. `backlogs` has one entry per core. `seed` must differ from run
    /// to run.
    pub fn new(
        core: usize,
        backlogs: &[Arc<Backlog>],
        changed_keys: Rc<ChangedKeys>,
        budget: WorkBudget,
        seed: u64,
    ) -> Self {
        let outbox = |backlog: &Arc<Backlog>| Outbox {
            backlog: Arc::clone(backlog),
            batch: Delivery::default(),
            reserve: Reserve::default(),
        };
        Self {
            limits: Limits::default(),
            core,
            changed_keys,
            budget,
            audiences_version: 0,
            audiences: Default::default(),
            outboxes: backlogs.iter().map(outbox).collect(),
            has_mail: false,
            congested_core: None,
            congestion_id: 1,
            link_reserves: BTreeMap::new(),
            peer_messages: BTreeMap::new(),
            pre_join: Vec::new(),
            dropped_count: 0,
            peer_changes: Vec::new(),
            streams: BTreeMap::new(),
            tracking_epochs: BTreeMap::new(),
            streams_version: 0,
            last_series: seed,
        }
    }

    /// Returns the node's directory.
    #[inline]
    pub fn directory(&self) -> &Directory {
        self.changed_keys.directory()
    }

    /// Returns the changed keys of this core.
    #[inline]
    pub fn changed_keys(&self) -> &ChangedKeys {
        &self.changed_keys
    }

    fn audience(&mut self, kind: TopicKind, name: &[u8]) -> Rc<Audience> {
        let version = self.directory().version();
        let is_full = self.audiences[kind as usize].len() >= CACHED_COUNT_MAX;
        if version != self.audiences_version || is_full {
            self.audiences_version = version;
            self.audiences = Default::default();
        }
        if let Some(audience) = self.audiences[kind as usize].get(name) {
            return Rc::clone(audience);
        }
        let (audience, steps) = self.directory().audience(kind, name);
        self.budget.add(usize::try_from(steps).unwrap_or(usize::MAX));
        let audience = Rc::new(audience);
        if name.len() <= CACHED_NAME_BYTES_MAX {
            self.audiences[kind as usize].insert(name.to_vec(), Rc::clone(&audience));
        }
        audience
    }

    /// Sends a message to all its subscribers. Returns their numbers.
    pub fn publish(
        &mut self,
        publisher: &mut Publisher,
        kind: TopicKind,
        channel: &[u8],
        payload: &[u8],
    ) -> Receivers {
        if channel == SWITCH_MASTER {
            return Receivers::default();
        }
        // The events of earlier commands come first.
        self.send_events();
        let audience = self.send_local(publisher, kind, channel, payload);
        let entry = Entry::Message { kind, channel, payload };
        if !audience.is_joining {
            self.send_pre_join();
            self.send_to_peers(&audience, entry, payload.len());
        } else if self.pre_join.len() + payload.len() <= PRE_JOIN_BYTES_MAX {
            entry.encode(&mut self.pre_join);
        } else {
            self.dropped_count += 1;
        }
        audience.receivers()
    }

    /// Sends a message from the server itself to the subscribers on this node.
    pub fn announce(&mut self, channel: &[u8], payload: &str) {
        self.send_local(&mut Publisher::default(), TopicKind::Channel, channel, payload.as_bytes());
    }

    fn send_to_peers(&mut self, audience: &Audience, entry: Entry<'_>, bytes: usize) {
        for (node, _) in &audience.nodes {
            entry.encode(self.peer_messages.entry(*node).or_default());
            self.budget.add(bytes);
        }
    }

    /// Sends the messages that were buffered before this node became a member, if it is one now.
    #[inline]
    fn send_pre_join(&mut self) {
        if self.pre_join.is_empty() || !self.directory().is_member() {
            return;
        }
        for (kind, channel, payload) in messages(&std::mem::take(&mut self.pre_join)) {
            let audience = self.audience(kind, channel);
            self.send_to_peers(&audience, Entry::Message { kind, channel, payload }, payload.len());
        }
    }

    /// Returns and resets the number of messages for other nodes that were dropped before this node
    /// became a member.
    pub fn take_dropped_count(&mut self) -> u64 {
        std::mem::take(&mut self.dropped_count)
    }

    /// Sends the messages of a transaction.
    pub fn publish_all(&mut self, publisher: &mut Publisher, entries: &[u8]) {
        for (kind, channel, payload) in messages(entries) {
            self.publish(publisher, kind, channel, payload);
        }
    }

    /// Sends the keyspace events that were not attached to a reply.
    pub(crate) fn send_events(&mut self) {
        let entries = self.changed_keys.events.take();
        self.on_peer_messages(&entries);
        let entries = self.changed_keys.cluster_events.take();
        self.publish_all(&mut Publisher::default(), &entries);
    }

    /// Passes the messages of a peer to this node's subscribers.
    pub fn on_peer_messages(&mut self, entries: &[u8]) {
        for (kind, channel, payload) in messages(entries) {
            self.send_local(&mut Publisher::default(), kind, channel, payload);
        }
    }

    fn send_local(
        &mut self,
        publisher: &mut Publisher,
        kind: TopicKind,
        channel: &[u8],
        payload: &[u8],
    ) -> Rc<Audience> {
        let audience = self.audience(kind, channel);
        if kind == TopicKind::Events
            && let Some(vote) = Vote::decode(payload)
        {
            if audience.count > 0
                && let Some(event) = self.directory().count_vote(vote)
            {
                self.send_local(publisher, kind, channel, &event);
            }
            return audience;
        }
        if kind == TopicKind::Key {
            self.wake_waiters(Some(channel), Some(payload));
        }
        if publisher.congestion_id != self.congestion_id {
            *publisher = Publisher { congestion_id: self.congestion_id, work: 0, ..*publisher };
        }
        for &(core, count) in &audience.cores {
            let outbox = &mut self.outboxes[core];
            let work =
                outbox.push((kind, channel), payload, (count, self.audiences_version), self.limits);
            if core == self.core {
                publisher.last_local = Some(outbox.backlog.generations.current());
            }
            if outbox.work() > self.limits.work {
                self.congested_core.get_or_insert(core);
                publisher.work += work;
            }
            self.has_mail = true;
        }
        audience.listeners.iter().for_each(|listener| listener.on_message(channel, payload));
        self.budget.add(payload.len() * (audience.cores.len() + audience.listeners.len()));
        audience
    }

    /// Wakes the clients of this node that [`Waiters::on_change`](super::waiters::Waiters::on_change)
    /// selects.
    pub fn wake_waiters(&mut self, key: Option<&[u8]>, type_name: Option<&[u8]>) {
        let woken = self.directory().waiters().on_change(key, type_name);
        self.wake(woken);
        if key.is_none() {
            self.directory().wake_key_listeners();
        }
    }

    /// Makes blocked clients of this node retry. These wake-ups are never dropped.
    pub fn wake(&mut self, waiters: Vec<Waiter>) {
        for Waiter { core, connection } in waiters {
            self.outboxes[core].batch.woken.insert(connection);
            self.has_mail = true;
        }
    }

    /// Passes invalidation entries to the cores with tracking clients. `None` invalidates all keys.
    pub fn invalidate(&mut self, entries: Option<&[u8]>) {
        for (core, _) in &self.audience(TopicKind::Changes, CHANGES_NAME).cores {
            let outbox = &mut self.outboxes[*core];
            match entries.filter(|_| outbox.accepts_invalidations()) {
                Some(entries) => outbox.batch.changes.extend_from_slice(entries),
                None => outbox.batch.invalidates_all = true,
            }
            self.has_mail = true;
        }
    }

    /// Sends redirect mail to a client's core. If that core's queue is full, the key list is
    /// replaced by an invalidation of all keys.
    pub fn redirect(&mut self, core: usize, mut redirect: Redirect) {
        let outbox = &mut self.outboxes[core];
        if let Redirect::Keys { keys, .. } = &mut redirect {
            keys.take_if(|_| !outbox.accepts_invalidations());
            outbox.batch.redirect_bytes +=
                keys.iter().flatten().map(|key| key.len() + DELIVERY_WORK).sum::<usize>();
        }
        outbox.batch.redirect_bytes += size_of::<Redirect>();
        outbox.batch.redirects.push(redirect);
        self.has_mail = true;
    }

    /// Returns true while a core to which this core has sent messages is congested.
    #[inline]
    pub const fn is_congested(&self) -> bool {
        self.congested_core.is_some()
    }

    /// Returns true if this core itself is congested. In that case the driver wakes the other cores
    /// after the fan-out has run.
    pub fn is_backlogged(&self) -> bool {
        self.outboxes[self.core].backlog.work.load(Ordering::SeqCst) > self.limits.work
    }

    /// Returns a generation that includes all messages that have been published to this core so far.
    pub fn generation(&mut self) -> Generation {
        self.send_events();
        self.outboxes[self.core].backlog.generations.current()
    }

    /// Returns true if the fan-out of this core may take long to process the messages published so far.
    pub fn is_behind(&self) -> bool {
        self.outboxes[self.core].work() > self.limits.work
    }

    /// Returns true once the fan-out of this core has processed all messages of `generation`. While it is
    /// behind, only those of `publisher` count, if one is given. Call it in each event loop iteration until then.
    pub fn poll_delivered(&self, generation: Generation, publisher: Option<Publisher>) -> bool {
        let awaited =
            publisher.filter(|_| self.is_behind()).map_or(Some(generation), |it| it.last_local);
        awaited.is_none_or(|it| self.outboxes[self.core].backlog.generations.poll_drained(it))
    }

    /// Returns true if a connection must wait for [`Router::poll_decongested`] before a command
    /// that can publish. See the [module](self) for the rules.
    pub fn must_wait(&self, publisher: Publisher, intent: PublishIntent) -> bool {
        let is_heavy = publisher.congestion_id == self.congestion_id
            && publisher.work > self.limits.publisher_work;
        let is_publisher = intent == PublishIntent::Certain || publisher.congestion_id > 0;
        let is_saturated =
            || self.outboxes.iter().any(|outbox| outbox.bytes() > self.limits.bytes / 2);
        self.is_congested() && (is_heavy || (is_publisher && is_saturated()))
    }

    /// Returns true when a congestion has ended, so that waiting publishers may continue.
    pub fn poll_decongested(&mut self) -> bool {
        let has_ended = self.has_congestion_ended();
        if has_ended {
            self.congested_core = None;
            self.congestion_id += 1;
        }
        has_ended
    }

    #[inline]
    fn has_congestion_ended(&self) -> bool {
        self.congested_core.is_some_and(|core| self.outboxes[core].work() <= self.limits.work)
    }

    /// Returns true if there is something to send, or if waiting publishers may continue.
    #[inline]
    pub fn has_work(&self, now: WallTime) -> bool {
        self.has_mail
            || !self.peer_messages.is_empty()
            || self.changed_keys.has_pending(now)
            || self.has_congestion_ended()
    }

    /// Collects the keys that have changed or expired on this core.
    pub fn collect_changes(&mut self, now: Now) {
        self.send_events();
        self.send_pre_join();
        for (key, type_name) in self.changed_keys.awaited.take() {
            let (publisher, type_name) = (&mut Publisher::default(), type_name.as_bytes());
            match key {
                Some(key) => _ = self.publish(publisher, TopicKind::Key, &key, type_name),
                None => self.wake_waiters(None, Some(type_name)),
            }
        }
        let changes = self.changed_keys.take(now.wall);
        if !changes.is_empty() {
            self.invalidate(Some(&changes));
        }
        if !self.directory().is_tracked() {
            return self.streams.clear();
        }
        let audience = self.audience(TopicKind::Changes, CHANGES_NAME);
        // A node that stopped and restarted tracking may have missed changes.
        if self.streams_version != self.audiences_version {
            self.streams_version = self.audiences_version;
            let epochs = self.directory().tracking_epochs();
            self.streams.retain(|node, _| epochs.get(node) == self.tracking_epochs.get(node));
            self.tracking_epochs = epochs;
        }
        for (node, _) in &audience.nodes {
            let (position, due_at) = self.streams.entry(*node).or_insert_with(|| {
                self.last_series = self.last_series.wrapping_add(1);
                (Position { series: self.last_series, sequence: 0 }, now.at)
            });
            if changes.is_empty() && now.at < *due_at {
                continue;
            }
            position.sequence += 1;
            *due_at = now.at + HEARTBEAT_INTERVAL;
            let core = u32::try_from(self.core).expect("a core index fits into u32");
            let core_count = self.outboxes.len().try_into().expect("the core count fits into u32");
            let wall_ms = now.wall.as_millis();
            let header = ChangesHeader { position: *position, core, core_count, wall_ms };
            self.peer_changes.push((*node, PeerMessage::Changes(header, changes.clone())));
        }
    }

    /// Posts batches to cores, including this one. If `post` returns a batch because the mailbox is
    /// full, the next call offers it again.
    pub fn post(&mut self, mut post: impl FnMut(usize, Delivery) -> Option<Delivery>) {
        if !std::mem::take(&mut self.has_mail) {
            return;
        }
        let outboxes = self.outboxes.iter_mut().enumerate();
        for (core, outbox) in outboxes.filter(|(_, outbox)| !outbox.batch.is_empty()) {
            let mut delivery = std::mem::take(&mut outbox.batch);
            delivery.charge = Some(Charge::new(&outbox.backlog, &delivery));
            if let Some(rejected) = post(core, delivery) {
                outbox.batch = Delivery { charge: None, ..rejected };
                self.has_mail = true;
            }
        }
    }

    /// Filters a batch of messages for the link to `node`. If the link is congested, only the
    /// messages that fit into the reserve for quiet channels remain. Returns true if none was
    /// dropped.
    pub fn admit_to_link(
        &mut self,
        node: NodeId,
        is_congested: bool,
        entries: &mut Vec<u8>,
    ) -> bool {
        if !is_congested {
            self.link_reserves.remove(&node);
            return true;
        }
        let reserve = self.link_reserves.entry(node).or_default();
        let all = std::mem::take(entries);
        for (kind, channel, payload) in messages(&all) {
            if reserve.admit((kind, channel), payload.len(), self.limits.reserve_bytes) {
                Entry::Message { kind, channel, payload }.encode(entries);
            }
        }
        entries.len() == all.len()
    }

    /// Returns the next message for a peer. The driver drops a message that it cannot send.
    pub fn poll_peer(&mut self) -> Option<(NodeId, PeerMessage)> {
        match self.peer_messages.pop_first() {
            Some((node, entries)) => Some((node, PeerMessage::Messages(entries))),
            None => self.peer_changes.pop(),
        }
    }
}
