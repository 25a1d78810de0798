//! Fan-out: queues each message that reaches a core on the connections of its subscribers.
//!
//! The fan-out never waits for a reader. Each connection has its own queue, which drains at the
//! speed of its socket. A long message, or one for a subscriber that lags, is encoded once and
//! queued by reference ([`SharedFrame`]), so neither CPU time nor memory grows with the product of
//! message size and subscriber count.
//!
//! # Invariants
//!
//! - A subscriber receives its messages in the order in which they reached the core, without gaps.
//! - It receives no message that was published before it subscribed, however long that was queued.
//! - A subscriber is disconnected only for a [`Disconnect`] reason of its own.
//! - Shared frames take at most [`Limits::shared_bytes`], plus the frames of one run.
//! - One call of [`Fanout::deliver`] does a bounded amount of work, and always makes progress.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use gridkv_cluster::Instant;
use gridkv_cluster::model::token::database::{Database, name_of};

use super::directory::Directory;
use super::events::Event;
use super::router::{COPY_BYTES_MAX, DELIVERY_WORK, Delivery, messages};
use super::subscriptions::{KEYEVENT, KEYSPACE, Recipient, Subscriptions};
use super::{Entry, Topic, TopicKind};
use crate::account::WorkBudget;
use crate::replies::shared::{FrameAllocator, REFERENCE_BYTES, SharedBacklog, SharedFrame};
use crate::resp::{Protocol, Reply};

/// Consecutive messages of one channel form a *run*, which is encoded and matched once. A run has
/// at most this many bytes and messages, unless it is a single longer message.
const RUN_BYTES_MAX: usize = COPY_BYTES_MAX;
const RUN_COUNT_MAX: usize = 128;
/// A frame this short is always copied, because a reference costs as much.
const TINY_BYTES_MAX: usize = 2 * REFERENCE_BYTES;
/// Bounds on the bytes of shared frames that a connection copies for one send.
const CHUNK_BYTES_MIN: usize = 16 << 10;
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// Why a subscriber is disconnected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disconnect {
    /// Its backlog would exceed [`Limits::backlog_bytes`], or is the most costly one while the core
    /// exceeds [`Limits::shared_bytes`]. The driver must close the connection and release its
    /// shared frames at once.
    Backlog,
    /// A message that it subscribes to was dropped before it reached the core.
    MissedMessages,
    /// Keyspace events were lost, and it subscribes to some.
    MissedEvents,
    /// Matching its patterns takes too much CPU time.
    SlowPatterns,
}

impl Disconnect {
    /// The error to send after the queued messages; `None` if the connection is closed without one.
    pub const fn error(self) -> Option<&'static str> {
        match self {
            Self::Backlog => None,
            Self::MissedMessages => Some(
                "ERR messages were missed: a subscribed channel received more than this core can \
                 deliver",
            ),
            Self::MissedEvents => {
                Some("ERR keyspace events were missed: there were more than the node can deliver")
            }
            Self::SlowPatterns => Some(
                "ERR matching messages against these subscriptions takes too long: use fewer or \
                 simpler patterns",
            ),
        }
    }
}

/// Memory limits, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// For the unsent output of one subscriber, counting shared frames in full.
    pub backlog_bytes: usize,
    /// For all shared frames of the core.
    pub shared_bytes: usize,
}

/// The state of a connection that accepts messages.
#[derive(Clone, Copy, Debug)]
pub struct OutputState {
    /// The protocol of its messages.
    pub protocol: Protocol,
    /// Its unsent output in bytes, counting shared frames in full.
    pub backlog_bytes: usize,
}

/// The output queues of a core's connections, which the driver owns. No method performs I/O or
/// blocks.
pub trait Connections<C> {
    /// Returns `None` once the connection is closing or was passed to [`Connections::disconnect`].
    fn output_state(&mut self, connection: C) -> Option<OutputState>;
    /// Returns true if the connection's user may read `key`.
    fn may_read(&mut self, connection: C, key: &[u8]) -> bool;
    /// Appends a copy of `bytes` to the queue of an open connection.
    fn write(&mut self, connection: C, bytes: &[u8]);
    /// Appends a reference to `frame` to the queue of an open connection.
    fn share(&mut self, connection: C, frame: &SharedFrame);
    /// Closes a connection.
    fn disconnect(&mut self, connection: C, reason: Disconnect);
    /// Returns all connections that reference shared frames, including those that have unsubscribed
    /// or are closing.
    fn shared_backlogs(&mut self) -> Vec<(C, SharedBacklog)>;
}

/// The work in progress, with the ID of the next client to visit.
#[derive(Debug)]
enum FanoutStep {
    /// Queues the run with this length, at the current offset of the first batch.
    Run { len: usize, next: u64 },
    /// Disconnects the subscribers of a channel that has lost a message of this version.
    Loss { topic: Topic, version: u64, next: u64 },
}

/// The encodings of the current run, each created for the first subscriber that needs it.
#[derive(Debug, Default)]
struct FrameCache {
    /// A short run for the subscribers of the channel, in RESP2 and RESP3.
    for_channel: [Option<SharedFrame>; 2],
    /// A short run for the most recent pattern.
    for_pattern: Option<(Vec<u8>, Protocol, SharedFrame)>,
    /// The payload of a long message, which is the same for all subscribers.
    payload: Option<SharedFrame>,
}

#[derive(Debug, Default)]
struct Encoder {
    frames: FrameAllocator,
    cache: FrameCache,
    scratch: Vec<u8>,
}

/// The fan-out of one core. `C` identifies a connection to the driver.
///
/// The driver passes batches to [`Fanout::on_delivery`], and calls [`Fanout::deliver`] in every
/// event loop iteration in which [`Fanout::has_work`].
#[derive(Debug)]
pub struct Fanout<C> {
    /// The subscriptions of the core's clients.
    pub subscriptions: Subscriptions<C>,
    budget: WorkBudget,
    batches: VecDeque<Delivery>,
    /// The start of the first undelivered run in the first batch.
    offset: usize,
    /// Channels that have lost a message. They are handled before any further run, so no subscriber
    /// sees a gap.
    lossy_topics: BTreeMap<Topic, u64>,
    task: Option<FanoutStep>,
    encoder: Encoder,
}

/// Queues messages on connections, within their limits.
struct Sender<'a, X> {
    connections: &'a mut X,
    encoder: &'a mut Encoder,
    budget: &'a WorkBudget,
    limits: Limits,
}

/// Returns the length in bytes of the run at the start of `batch`, or 0 if `batch` is empty.
fn run_len(batch: &[u8]) -> usize {
    let topic_of = |entry| match entry {
        Some(Entry::Message { kind, channel, .. }) => Some((kind, channel)),
        _ => None,
    };
    let mut rest = batch;
    let first = topic_of(Entry::decode(&mut rest));
    let mut len = batch.len() - rest.len();
    if matches!(first, Some((TopicKind::Events, _))) {
        return len;
    }
    for _ in 1..RUN_COUNT_MAX {
        if topic_of(Entry::decode(&mut rest)) != first || batch.len() - rest.len() > RUN_BYTES_MAX {
            break;
        }
        len = batch.len() - rest.len();
    }
    len
}

/// Encodes a message without its payload.
fn encode_header<'o>(
    out: &'o mut Vec<u8>,
    protocol: Protocol,
    pattern: Option<&[u8]>,
    kind: TopicKind,
    channel: &[u8],
) -> Reply<'o> {
    let mut reply = Reply::new(out, protocol);
    reply.push(if pattern.is_some() { 4 } else { 3 });
    reply.bulk(match (pattern, kind) {
        (Some(_), _) => b"pmessage",
        (None, TopicKind::Shard) => b"smessage",
        (None, _) => b"message",
    });
    pattern.into_iter().chain([channel]).for_each(|name| reply.bulk(name));
    reply
}

impl Encoder {
    /// Returns the frame of a short run.
    fn encode_short(
        &mut self,
        run: &[u8],
        protocol: Protocol,
        pattern: Option<&[u8]>,
        budget: &WorkBudget,
    ) -> SharedFrame {
        let mut create = || {
            let mut out = Vec::with_capacity(run.len() + 64);
            for (kind, channel, payload) in messages(run) {
                encode_header(&mut out, protocol, pattern, kind, channel).bulk(payload);
            }
            budget.add(out.len());
            self.frames.create(out)
        };
        let Some(pattern) = pattern else {
            let cached = &mut self.cache.for_channel[usize::from(protocol == Protocol::Resp3)];
            return cached.get_or_insert_with(create).clone();
        };
        let cached = &mut self.cache.for_pattern;
        cached.take_if(|(name, version, _)| (&name[..], *version) != (pattern, protocol));
        let (.., frame) = cached.get_or_insert_with(|| (pattern.to_vec(), protocol, create()));
        frame.clone()
    }

    /// Returns the frame with the payload of a long message.
    fn encode_long(&mut self, payload: &[u8], budget: &WorkBudget) -> SharedFrame {
        let create = || {
            let mut out = Vec::with_capacity(payload.len() + 32);
            Reply::new(&mut out, Protocol::Resp2).bulk(payload);
            budget.add(out.len());
            self.frames.create(out)
        };
        self.cache.payload.get_or_insert_with(create).clone()
    }
}

impl<X> Sender<'_, X> {
    /// Queues a run for one client: each message once for each matching subscription.
    fn send<C: Copy>(&mut self, run: &[u8], recipient: &Recipient<'_, C>)
    where
        X: Connections<C>,
    {
        self.budget.add(DELIVERY_WORK + recipient.steps as usize);
        let connection = recipient.connection;
        let Some(mut output) = self.connections.output_state(connection) else { return };
        let sent = match recipient.matches.as_deref() {
            None => Err(Disconnect::SlowPatterns),
            Some([]) => Ok(()),
            Some(&[pattern]) if run.len() <= RUN_BYTES_MAX => {
                let frame = self.encoder.encode_short(run, output.protocol, pattern, self.budget);
                self.queue(connection, &mut output, &frame)
            }
            Some(matches) => messages(run).try_for_each(|message @ (_, _, payload)| {
                let is_long = payload.len() > TINY_BYTES_MAX && run.len() > RUN_BYTES_MAX;
                let payload = is_long.then(|| self.encoder.encode_long(payload, self.budget));
                matches.iter().try_for_each(|pattern| {
                    self.queue_one(connection, &mut output, *pattern, message, payload.as_ref())
                })
            }),
        };
        if let Err(reason) = sent {
            self.connections.disconnect(connection, reason);
        }
    }

    /// Queues a keyspace event for the subscribers that may read its key. It takes time linear in the
    /// number of event subscribers.
    fn send_event<C: Copy>(
        &mut self,
        Event { class, name, key }: Event<'_>,
        version: u64,
        subscriptions: &mut Subscriptions<C>,
    ) where
        X: Connections<C>,
    {
        let (flags, database) =
            (subscriptions.event_flags, format!("{}__:", Database::of(key).index()));
        if class == Event::LOSS.class {
            return report_lost_events(subscriptions, version, self.connections);
        }
        let (stored, key) = (key, name_of(key));
        for (letter, prefix, suffix, payload) in
            [(b'K', KEYSPACE, key, name), (b'E', KEYEVENT, name, key)]
        {
            if !flags.has(class) || !flags.has(letter) {
                continue;
            }
            let (channel, mut run) = (&[prefix, database.as_bytes(), suffix].concat(), Vec::new());
            Entry::Message { kind: TopicKind::Channel, channel, payload }.encode(&mut run);
            self.encoder.cache = FrameCache::default();
            subscriptions.visit_for_event(
                channel,
                version,
                self,
                |sender, connection| sender.connections.may_read(connection, stored),
                |sender, recipient| sender.send(&run, &recipient),
            );
        }
    }

    /// Queues one message with a private header. The payload is `shared` if given, and a private
    /// copy otherwise.
    fn queue_one<C: Copy>(
        &mut self,
        connection: C,
        output: &mut OutputState,
        pattern: Option<&[u8]>,
        (kind, channel, payload): (TopicKind, &[u8], &[u8]),
        shared: Option<&SharedFrame>,
    ) -> Result<(), Disconnect>
    where
        X: Connections<C>,
    {
        let scratch = &mut self.encoder.scratch;
        scratch.clear();
        let mut reply = encode_header(scratch, output.protocol, pattern, kind, channel);
        if shared.is_none() {
            reply.bulk(payload);
        }
        output.reserve(scratch.len(), self.limits)?;
        self.connections.write(connection, scratch);
        self.budget.add(DELIVERY_WORK + scratch.len());
        shared.map_or(Ok(()), |frame| self.queue(connection, output, frame))
    }

    /// Queues a frame: a copy if it is short and about to be sent, and otherwise a reference.
    fn queue<C: Copy>(
        &mut self,
        connection: C,
        output: &mut OutputState,
        frame: &SharedFrame,
    ) -> Result<(), Disconnect>
    where
        X: Connections<C>,
    {
        let bytes = frame.bytes();
        output.reserve(bytes.len(), self.limits)?;
        if bytes.len() <= TINY_BYTES_MAX || output.backlog_bytes <= RUN_BYTES_MAX {
            self.connections.write(connection, bytes);
            self.budget.add(bytes.len());
        } else {
            self.connections.share(connection, frame);
            self.budget.add(REFERENCE_BYTES);
        }
        Ok(())
    }
}

impl OutputState {
    const fn reserve(&mut self, bytes: usize, limits: Limits) -> Result<(), Disconnect> {
        self.backlog_bytes += bytes;
        if self.backlog_bytes > limits.backlog_bytes { Err(Disconnect::Backlog) } else { Ok(()) }
    }
}

impl<C: Copy> Fanout<C> {
    /// Creates the fan-out of `core`. Its work is charged to `budget`.
    pub fn new(core: usize, directory: Arc<Directory>, budget: WorkBudget) -> Self {
        Self {
            subscriptions: Subscriptions::new(core, directory),
            budget,
            batches: VecDeque::new(),
            offset: 0,
            lossy_topics: BTreeMap::new(),
            task: None,
            encoder: Encoder::default(),
        }
    }

    /// Accepts the messages and losses of a batch. The driver handles its other parts.
    pub fn on_delivery(&mut self, mut delivery: Delivery) {
        for (topic, version) in std::mem::take(&mut delivery.lossy_topics) {
            let latest = self.lossy_topics.entry(topic).or_default();
            *latest = version.max(*latest);
        }
        if !delivery.messages.is_empty() {
            self.batches.push_back(delivery);
        }
    }

    /// Returns true if [`Fanout::deliver`] has work to do.
    #[inline]
    pub fn has_work(&self) -> bool {
        !self.batches.is_empty() || !self.lossy_topics.is_empty() || self.task.is_some()
    }

    /// Returns the bytes of the shared frames that connections still reference.
    pub fn shared_bytes(&self) -> usize {
        self.encoder.frames.live_bytes()
    }

    /// Returns the argument for [`fill_output`](crate::replies::ReplyQueue::fill_output), in bytes.
    /// It shrinks as the number of subscribers grows, which bounds both their private copies and
    /// the work of one iteration.
    pub fn chunk_bytes(&self) -> usize {
        (2 * WorkBudget::PER_ITERATION / self.subscriptions.subscriber_count().max(1))
            .clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX)
    }

    /// Queues pending messages until none remains or the work budget is exhausted.
    pub fn deliver(&mut self, now: Instant, limits: Limits, connections: &mut impl Connections<C>) {
        self.subscriptions.renew_budgets(now);
        while let Some(task) = self.task.take().or_else(|| self.next_task()) {
            self.task = match task {
                FanoutStep::Run { len, next } => self.send_run(len, next, limits, connections),
                FanoutStep::Loss { topic, version, .. } if topic.kind == TopicKind::Events => {
                    report_lost_events(&self.subscriptions, version, connections);
                    None
                }
                FanoutStep::Loss { topic, version, next } => {
                    self.report_loss(topic, version, next, connections)
                }
            };
            self.enforce_limit(limits, connections);
            if self.budget.is_spent() {
                break;
            }
        }
    }

    fn next_task(&mut self) -> Option<FanoutStep> {
        if let Some((topic, version)) = self.lossy_topics.pop_first() {
            return Some(FanoutStep::Loss { topic, version, next: 0 });
        }
        let (_, messages) = self.batches.front()?.messages_at(self.offset);
        Some(FanoutStep::Run { len: run_len(messages), next: 0 })
    }

    /// Queues a run for its subscribers. Returns the remaining task if the work budget runs out
    /// first.
    fn send_run(
        &mut self,
        len: usize,
        next: u64,
        limits: Limits,
        connections: &mut impl Connections<C>,
    ) -> Option<FanoutStep> {
        let Self { subscriptions, budget, batches, encoder, offset, .. } = self;
        let (version, rest) = batches[0].messages_at(*offset);
        let run = &rest[..len];
        let (kind, channel, payload) =
            messages(run).next().expect("a router posts only valid messages");
        let mut sender = Sender { connections, encoder, budget, limits };
        budget.add(DELIVERY_WORK);
        if kind == TopicKind::Events
            && let Some(event) = Event::decode(payload)
        {
            sender.send_event(event, version, subscriptions);
        }
        let send = |recipient: Recipient<'_, C>| {
            sender.send(run, &recipient);
            !budget.is_spent()
        };
        if let Some(next) = subscriptions.visit((kind, channel), version, next, send) {
            return Some(FanoutStep::Run { len, next });
        }
        encoder.cache = FrameCache::default();
        *offset += len;
        if *offset == batches[0].messages.len() {
            batches.pop_front();
            *offset = 0;
        }
        None
    }

    /// Disconnects the subscribers of `topic`. Returns the remaining task if the work budget runs
    /// out first.
    fn report_loss(
        &mut self,
        topic: Topic,
        version: u64,
        next: u64,
        connections: &mut impl Connections<C>,
    ) -> Option<FanoutStep> {
        let channel = (topic.kind, &topic.name[..]);
        let next = self.subscriptions.visit(channel, version, next, |recipient| {
            let reason = match recipient.matches.as_deref() {
                None => Some(Disconnect::SlowPatterns),
                Some(matches) => (!matches.is_empty()).then_some(Disconnect::MissedMessages),
            };
            if let Some(reason) = reason
                && connections.output_state(recipient.connection).is_some()
            {
                connections.disconnect(recipient.connection, reason);
            }
            self.budget.add(DELIVERY_WORK + recipient.steps as usize);
            !self.budget.is_spent()
        });
        self.budget.add(DELIVERY_WORK);
        Some(FanoutStep::Loss { next: next?, topic, version })
    }

    /// Disconnects the subscribers with the most costly backlogs until the shared frames are within
    /// their limit.
    fn enforce_limit(&self, limits: Limits, connections: &mut impl Connections<C>) {
        let frames = &self.encoder.frames;
        if frames.live_bytes() <= limits.shared_bytes {
            return;
        }
        let mut backlogs = connections.shared_backlogs();
        backlogs.sort_by_key(|(_, backlog)| frames.cost(*backlog));
        while frames.live_bytes() > limits.shared_bytes
            && let Some((connection, _)) = backlogs.pop()
        {
            connections.disconnect(connection, Disconnect::Backlog);
        }
    }
}

/// Disconnects the clients that subscribed to keyspace events at `version`, of which some were lost.
fn report_lost_events<C: Copy>(
    subscriptions: &Subscriptions<C>,
    version: u64,
    connections: &mut impl Connections<C>,
) {
    for connection in subscriptions.event_connections(version) {
        if connections.output_state(connection).is_some() {
            connections.disconnect(connection, Disconnect::MissedEvents);
        }
    }
}
