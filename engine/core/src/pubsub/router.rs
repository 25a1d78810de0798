//! One core's batches of messages and changed keys, for the cores and nodes that want them.
//!
//! # Bounds
//!
//! Publishers wait while a core has [`WORK_MAX`] to deliver. Other nodes, scripts and writers cannot be made to wait for
//! that: beyond [`BYTES_MAX`] their entries are dropped, and the core is told.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use gridkv_cluster::wire::pubsub::{ChangesHead, Entry, PeerMessage, Position, TopicKind};
use gridkv_cluster::{Instant, NodeId, Now, WallTime};

use super::changed::ChangedKeys;
use super::directory::{Audience, Directory};
use super::streams::HEARTBEAT;
use crate::account::Effort;

/// Bytes that a core has to write to its subscribers, beyond which publishers wait. Several turns of it, so that each
/// of thousands of subscribers gets many messages by one send.
pub const WORK_MAX: usize = 4 * Effort::TURN;
/// Bytes of entries that may wait for one core.
pub const BYTES_MAX: usize = 64 << 20;
/// What a message to one subscriber counts, besides its bytes.
pub const DELIVERY_WORK: usize = 64;
/// Most audiences that are kept, and the longest name among them.
const KEPT_COUNT_MAX: usize = 4_096;
const KEPT_NAME_BYTES_MAX: usize = 256;

/// What all cores have posted to one of them, and it has not delivered yet.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct Backlog {
    work: AtomicUsize,
    bytes: AtomicUsize,
}

impl Backlog {
    /// True while publishers wait for this core.
    pub fn is_full(&self) -> bool {
        self.work.load(Ordering::SeqCst) > WORK_MAX
    }
}

/// Counts in a backlog until it is dropped.
#[derive(Debug)]
struct Charge {
    backlog: Arc<Backlog>,
    work: usize,
    bytes: usize,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.backlog.work.fetch_sub(self.work, Ordering::SeqCst);
        self.backlog.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A client, with the core that serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientAt {
    /// Its number in the node.
    pub id: u64,
    /// The number of the core.
    pub core: usize,
}

/// Mail about `CLIENT TRACKING REDIRECT`.
#[derive(Debug, PartialEq, Eq)]
pub enum Redirect {
    /// Keys for the client `to`, which `from` has cached; `None` for all.
    #[expect(missing_docs, reason = "the variant's text explains them")]
    Keys { from: ClientAt, to: u64, keys: Option<Vec<Vec<u8>>> },
    /// The client to which this one redirects is gone.
    Broken(u64),
}

/// A batch for one core.
#[derive(Debug, Default)]
pub struct Delivery {
    /// Entries of [`Entry::Message`].
    pub messages: Vec<u8>,
    /// Other entries.
    pub changes: Vec<u8>,
    /// For single clients.
    pub redirects: Vec<Redirect>,
    /// Messages for the core's subscribers were dropped.
    pub has_lost_messages: bool,
    /// Any key may have changed.
    pub is_flushed: bool,
    work: usize,
    redirect_bytes: usize,
    charge: Option<Charge>,
}

impl Delivery {
    const fn bytes(&self) -> usize {
        self.messages.len() + self.changes.len() + self.redirect_bytes
    }

    const fn is_empty(&self) -> bool {
        self.bytes() == 0 && !self.has_lost_messages && !self.is_flushed
    }
}

#[derive(Debug)]
struct Outbox {
    backlog: Arc<Backlog>,
    next: Delivery,
}

impl Outbox {
    fn has_room(&self) -> bool {
        self.backlog.bytes.load(Ordering::Relaxed) + self.next.bytes() <= BYTES_MAX
    }

    fn is_full(&self) -> bool {
        self.backlog.work.load(Ordering::SeqCst) + self.next.work > WORK_MAX
    }
}

/// The router of one core. A driver calls [`Router::collect`], [`Router::post`] and [`Router::poll_peer`] in each turn in
/// which [`Router::has_work`], before replies leave; and at least every tenth of a second.
#[derive(Debug)]
pub struct Router {
    core: usize,
    changed: Rc<ChangedKeys>,
    effort: Effort,
    /// Audiences as of this version of the directory, by their kinds.
    version: u64,
    kept: [BTreeMap<Vec<u8>, Rc<Audience>>; 4],
    outboxes: Vec<Outbox>,
    has_mail: bool,
    /// The core for which publishers wait.
    awaited: Option<usize>,
    messages: BTreeMap<NodeId, Vec<u8>>,
    changes: Vec<(NodeId, PeerMessage)>,
    /// The last batch of changes for each node that wants them, and when the next is due.
    streams: BTreeMap<NodeId, (Position, Instant)>,
    /// [`Directory::tracking_beginnings`], as of this version of the directory.
    beginnings: BTreeMap<NodeId, u64>,
    streams_version: u64,
    last_series: u64,
}

impl Router {
    /// `backlogs` are those of all cores. `seed` must differ from run to run.
    #[must_use]
    pub fn new(
        core: usize,
        backlogs: &[Arc<Backlog>],
        changed: Rc<ChangedKeys>,
        effort: Effort,
        seed: u64,
    ) -> Self {
        let outbox = |backlog: &Arc<Backlog>| Outbox {
            backlog: Arc::clone(backlog),
            next: Delivery::default(),
        };
        Self {
            core,
            changed,
            effort,
            version: 0,
            kept: Default::default(),
            outboxes: backlogs.iter().map(outbox).collect(),
            has_mail: false,
            awaited: None,
            messages: BTreeMap::new(),
            changes: Vec::new(),
            streams: BTreeMap::new(),
            beginnings: BTreeMap::new(),
            streams_version: 0,
            last_series: seed,
        }
    }

    /// The directory of the node.
    #[inline]
    pub fn directory(&self) -> &Directory {
        self.changed.directory()
    }

    /// The changed keys of this core.
    #[inline]
    pub fn changed(&self) -> &ChangedKeys {
        &self.changed
    }

    fn audience(&mut self, kind: TopicKind, name: &[u8]) -> Rc<Audience> {
        let version = self.directory().version();
        if version != self.version || self.kept[kind as usize].len() >= KEPT_COUNT_MAX {
            (self.version, self.kept) = (version, Default::default());
        }
        if let Some(audience) = self.kept[kind as usize].get(name) {
            return Rc::clone(audience);
        }
        let (audience, steps) = self.directory().audience(kind, name);
        self.effort.add(usize::try_from(steps).unwrap_or(usize::MAX));
        let audience = Rc::new(audience);
        if name.len() <= KEPT_NAME_BYTES_MAX {
            self.kept[kind as usize].insert(name.to_vec(), Rc::clone(&audience));
        }
        audience
    }

    /// Sends a message to all who want it. Returns the number of its subscribers on this node.
    pub fn publish(&mut self, kind: TopicKind, channel: &[u8], payload: &[u8]) -> usize {
        let audience = self.send_here(kind, channel, payload);
        for node in &audience.nodes {
            Entry::Message { kind, channel, payload }.push(self.messages.entry(*node).or_default());
            self.effort.add(payload.len());
        }
        audience.count
    }

    /// Sends the messages of a transaction.
    pub fn publish_all(&mut self, entries: &[u8]) {
        for entry in Entry::all(entries) {
            if let Entry::Message { kind, channel, payload } = entry {
                self.publish(kind, channel, payload);
            }
        }
    }

    /// Passes the messages of a peer to this node's subscribers.
    pub fn on_peer_messages(&mut self, entries: &[u8]) {
        for entry in Entry::all(entries) {
            if let Entry::Message { kind, channel, payload } = entry {
                self.send_here(kind, channel, payload);
            }
        }
    }

    fn send_here(&mut self, kind: TopicKind, channel: &[u8], payload: &[u8]) -> Rc<Audience> {
        let audience = self.audience(kind, channel);
        for &(core, count) in &audience.cores {
            let outbox = &mut self.outboxes[core];
            if outbox.has_room() {
                Entry::Message { kind, channel, payload }.push(&mut outbox.next.messages);
                outbox.next.work += count * (DELIVERY_WORK + channel.len() + payload.len());
            } else {
                outbox.next.has_lost_messages = true;
            }
            self.awaited = self.awaited.or_else(|| outbox.is_full().then_some(core));
            self.has_mail = true;
        }
        audience.listeners.iter().for_each(|listener| listener.on_message(channel, payload));
        self.effort.add(payload.len() * (audience.cores.len() + audience.listeners.len()));
        audience
    }

    /// Passes entries about changed keys to the cores with near caches; `None` for all keys.
    pub fn invalidate(&mut self, entries: Option<&[u8]>) {
        for (core, _) in &self.audience(TopicKind::Changes, b"").cores {
            let outbox = &mut self.outboxes[*core];
            match entries.filter(|_| outbox.has_room()) {
                Some(entries) => outbox.next.changes.extend_from_slice(entries),
                None => outbox.next.is_flushed = true,
            }
            self.has_mail = true;
        }
    }

    /// Sends mail to the core of a client. If too much waits there, it stands for all keys.
    pub fn redirect(&mut self, core: usize, mut redirect: Redirect) {
        let outbox = &mut self.outboxes[core];
        if let Redirect::Keys { keys, .. } = &mut redirect {
            keys.take_if(|_| !outbox.has_room());
            outbox.next.redirect_bytes +=
                keys.iter().flatten().map(|key| key.len() + DELIVERY_WORK).sum::<usize>();
        }
        outbox.next.redirect_bytes += size_of::<Redirect>();
        outbox.next.redirects.push(redirect);
        self.has_mail = true;
    }

    /// True while publishers have to wait.
    #[inline]
    pub const fn is_full(&self) -> bool {
        self.awaited.is_some()
    }

    /// Returns true when publishers have waited, and may go on now.
    pub fn poll_room(&mut self) -> bool {
        self.awaited.take_if(|core| !self.outboxes[*core].is_full()).is_some()
    }

    /// True when there is something to send, or room for publishers that wait.
    #[inline]
    pub fn has_work(&self, now: WallTime) -> bool {
        self.has_mail
            || !self.messages.is_empty()
            || self.changed.has_any(now)
            || self.awaited.is_some_and(|core| !self.outboxes[core].is_full())
    }

    /// Takes the keys that have changed or expired on this core.
    pub fn collect(&mut self, now: Now) {
        let written = self.changed.take(now.wall);
        if !written.is_empty() {
            self.invalidate(Some(&written));
        }
        if !self.directory().is_tracked() {
            return self.streams.clear();
        }
        let audience = self.audience(TopicKind::Changes, b"");
        // A node that has ceased to want changes and begun again may have missed some.
        if std::mem::replace(&mut self.streams_version, self.version) != self.version {
            let beginnings = self.directory().tracking_beginnings();
            self.streams.retain(|node, _| beginnings.get(node) == self.beginnings.get(node));
            self.beginnings = beginnings;
        }
        for node in &audience.nodes {
            let (position, due_at) = self.streams.entry(*node).or_insert_with(|| {
                self.last_series = self.last_series.wrapping_add(1);
                (Position { series: self.last_series, number: 0 }, now.at)
            });
            if written.is_empty() && now.at < *due_at {
                continue;
            }
            (position.number, *due_at) = (position.number + 1, now.at + HEARTBEAT);
            let [core, core_count] = [self.core, self.outboxes.len()]
                .map(|it| u32::try_from(it).expect("cores are few"));
            let head = ChangesHead {
                position: *position,
                core,
                core_count,
                wall_ms: now.wall.as_millis(),
            };
            self.changes.push((*node, PeerMessage::Changes(head, written.clone())));
        }
    }

    /// Posts batches to cores, this one among them. `post` returns a batch for which there is no room; it is offered
    /// again by the next call.
    pub fn post(&mut self, mut post: impl FnMut(usize, Delivery) -> Option<Delivery>) {
        if !std::mem::take(&mut self.has_mail) {
            return;
        }
        for (core, outbox) in
            self.outboxes.iter_mut().enumerate().filter(|(_, it)| !it.next.is_empty())
        {
            let mut delivery = std::mem::take(&mut outbox.next);
            let (backlog, work, bytes) =
                (Arc::clone(&outbox.backlog), delivery.work, delivery.bytes());
            backlog.work.fetch_add(work, Ordering::SeqCst);
            backlog.bytes.fetch_add(bytes, Ordering::Relaxed);
            delivery.charge = Some(Charge { backlog, work, bytes });
            if let Some(refused) = post(core, delivery) {
                (outbox.next, self.has_mail) = (Delivery { charge: None, ..refused }, true);
            }
        }
    }

    /// The next message for a peer. One that cannot be sent is dropped.
    pub fn poll_peer(&mut self) -> Option<(NodeId, PeerMessage)> {
        let messages =
            self.messages.pop_first().map(|(node, entries)| (node, PeerMessage::Messages(entries)));
        messages.or_else(|| self.changes.pop())
    }
}
