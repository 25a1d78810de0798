//! Simulates pub/sub on one node: the routers, fan-outs and reply queues of its cores, with
//! scaled-down limits.
//!
//! Time advances in rounds. In each round every core runs once, in random order and with a random
//! share of its work budget. Plain publishers, transactions and a peer flood the busy channels,
//! whose subscribers read quickly, slowly or not at all. *Bystanders* publish and read small
//! amounts on their own channels.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use fastrand::Rng;
use gridkv_cluster::Instant;
use gridkv_core::account::{ClientMemory, WorkBudget};
use gridkv_core::clock::ManualClock;
use gridkv_core::pubsub::changed::ChangedKeys;
use gridkv_core::pubsub::directory::Directory;
use gridkv_core::pubsub::fanout::{self, Connections, Disconnect, Fanout, OutputState};
use gridkv_core::pubsub::router::{self, Backlog, Delivery, PublishIntent, Publisher, Router};
use gridkv_core::pubsub::subscriptions::SubscribingClient;
use gridkv_core::pubsub::{Entry, TopicKind};
use gridkv_core::replies::ReplyQueue;
use gridkv_core::replies::shared::{SharedBacklog, SharedFrame};
use gridkv_core::resp::{Protocol, Reply};
use gridkv_core::wait::HoldState;

use super::properties;
use crate::report::Report;

const ROUND_COUNT: usize = 40;
const PAYLOAD_BYTES_MAX: usize = 40_000;
const ROUTER_LIMITS: router::Limits =
    router::Limits { work: 50_000, publisher_work: 20_000, bytes: 400_000, reserve_bytes: 160_000 };
const BUSY: [(TopicKind, &str); 3] =
    [(TopicKind::Channel, "busy:1"), (TopicKind::Channel, "busy:2"), (TopicKind::Shard, "busy:1")];
const QUIET: [(TopicKind, &str); 2] =
    [(TopicKind::Channel, "quiet:1"), (TopicKind::Shard, "quiet:1")];

/// A connection with subscriptions.
pub(super) struct Subscriber {
    core: usize,
    protocol: Protocol,
    /// Channels come first, then the patterns in sorted order. Each pattern is a prefix followed by
    /// `*`.
    topics: Vec<(TopicKind, &'static str)>,
    bytes_per_round: usize,
    replies: ReplyQueue<(), ()>,
    pub(super) is_bystander: bool,
    /// The messages expected from each publishing core, each with the round in which it was
    /// published.
    pub(super) expected: Vec<VecDeque<(usize, Vec<u8>)>>,
    /// Bytes that were read but do not yet form a complete message.
    pub(super) received: Vec<u8>,
    pub(super) disconnect: Option<Disconnect>,
}

struct CoreConnections<'a> {
    core: usize,
    subscribers: &'a mut [Subscriber],
}

struct Core {
    budget: WorkBudget,
    router: Router,
    fanout: Fanout<usize>,
    mailbox: VecDeque<Delivery>,
    flooder: Publisher,
    bystander: Publisher,
}

struct World {
    rng: Rng,
    limits: fanout::Limits,
    cores: Vec<Core>,
    subscribers: Vec<Subscriber>,
    round: usize,
    message_count: u64,
}

impl Connections<usize> for CoreConnections<'_> {
    fn output_state(&mut self, id: usize) -> Option<OutputState> {
        let Subscriber { protocol, replies, disconnect, .. } = &self.subscribers[id];
        disconnect
            .is_none()
            .then(|| OutputState { protocol: *protocol, backlog_bytes: replies.len() })
    }

    fn may_read(&mut self, _: usize, _: &[u8]) -> bool {
        true
    }

    fn write(&mut self, id: usize, bytes: &[u8]) {
        let replies = &mut self.subscribers[id].replies;
        replies.begin();
        replies.buffer().extend_from_slice(bytes);
    }

    fn share(&mut self, id: usize, frame: &SharedFrame) {
        self.subscribers[id].replies.share(frame);
    }

    fn disconnect(&mut self, id: usize, reason: Disconnect) {
        let subscriber = &mut self.subscribers[id];
        subscriber.disconnect = Some(reason);
        if reason == Disconnect::Backlog {
            subscriber.replies.discard_shared();
        }
    }

    fn shared_backlogs(&mut self) -> Vec<(usize, SharedBacklog)> {
        let on_core = self.subscribers.iter().enumerate().filter(|(_, it)| it.core == self.core);
        on_core.filter_map(|(id, it)| Some((id, it.replies.shared_backlog()?))).collect()
    }
}

impl Subscriber {
    fn new(rng: &mut Rng, core_count: usize, is_bystander: bool) -> Self {
        let (channels, patterns): (&[_], &[_]) =
            if is_bystander { (&QUIET, &["q*"]) } else { (&BUSY, &["b*", "busy:1*"]) };
        let mut topics: Vec<_> = channels.iter().copied().filter(|_| rng.bool()).collect();
        let patterns = patterns.iter().filter(|_| rng.u8(..3) == 0);
        topics.extend(patterns.map(|it| (TopicKind::Pattern, *it)));
        let speeds = [0, 5_000, usize::MAX];
        Self {
            core: rng.usize(..core_count),
            protocol: if rng.bool() { Protocol::Resp2 } else { Protocol::Resp3 },
            topics,
            bytes_per_round: if is_bystander { usize::MAX } else { speeds[rng.usize(..3)] },
            replies: ReplyQueue::default(),
            is_bystander,
            expected: vec![VecDeque::new(); core_count],
            received: Vec::new(),
            disconnect: None,
        }
    }

    /// The reference model: returns the frames that this subscriber should receive for a message.
    fn frames(&self, (kind, channel): (TopicKind, &str), payload: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        for &(topic_kind, name) in &self.topics {
            let head: &[&str] = match (topic_kind, kind) {
                (TopicKind::Pattern, TopicKind::Channel)
                    if channel.starts_with(name.trim_end_matches('*')) =>
                {
                    &["pmessage", name, channel]
                }
                _ if (topic_kind, name) != (kind, channel) => continue,
                (TopicKind::Shard, _) => &["smessage", channel],
                _ => &["message", channel],
            };
            let mut reply = Reply::new(&mut out, self.protocol);
            reply.push(head.len() + 1);
            head.iter().for_each(|word| reply.bulk(word.as_bytes()));
            reply.bulk(payload);
        }
        out
    }

    fn read(&mut self, chunk_bytes: usize) {
        let mut remaining =
            if self.disconnect == Some(Disconnect::Backlog) { 0 } else { self.bytes_per_round };
        while remaining > 0 && self.replies.has_output() {
            self.replies.fill_output(|| chunk_bytes);
            let output = self.replies.take_output(|_| HoldState::Durable, |(), _| {});
            remaining = remaining.saturating_sub(output.len());
            self.received.extend(output);
        }
    }
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let (directory, core_count) = (Arc::new(Directory::default()), rng.usize(1..=3));
        let backlogs: Vec<Arc<Backlog>> = (0..core_count).map(|_| Arc::default()).collect();
        let core = |core_id| {
            let budget = WorkBudget::new(Rc::new(ManualClock::default()));
            let changed = Rc::new(ChangedKeys::new(Arc::clone(&directory)));
            let mut router = Router::new(core_id, &backlogs, changed, budget.clone(), 0);
            router.limits = ROUTER_LIMITS;
            let fanout = Fanout::new(core_id, Arc::clone(&directory), budget.clone());
            let (flooder, bystander) = Default::default();
            Core { budget, router, fanout, mailbox: VecDeque::new(), flooder, bystander }
        };
        let cores = (0..core_count).map(core).collect();
        let subscribers =
            (0..rng.usize(4..12)).map(|id| Subscriber::new(&mut rng, core_count, id < 3));
        let subscribers = subscribers.collect();
        let limits = fanout::Limits {
            backlog_bytes: rng.usize(200_000..2_000_000),
            shared_bytes: rng.usize(200_000..1_000_000),
        };
        let mut world = Self { rng, limits, cores, subscribers, round: 0, message_count: 0 };
        for id in 0..world.subscribers.len() {
            for (kind, name) in world.subscribers[id].topics.clone() {
                world.subscribe(id, kind, name);
            }
        }
        world
    }

    fn subscribe(&mut self, id: usize, kind: TopicKind, name: &str) {
        let owner = ClientMemory::default().accounts(None, usize::MAX);
        let subscriber_client =
            SubscribingClient { client: id as u64, connection: id, user: None, accounts: owner };
        let subscriptions = &mut self.cores[self.subscribers[id].core].fanout.subscriptions;
        subscriptions
            .subscribe(Instant::ZERO, &subscriber_client, kind, name.as_bytes())
            .expect("it is within the limits");
    }

    /// Encodes a unique message, and adds it to the reference model.
    fn push_message(
        &mut self,
        core: usize,
        topic: (TopicKind, &str),
        len: usize,
        entries: &mut Vec<u8>,
    ) {
        self.message_count += 1;
        let mut payload = self.message_count.to_le_bytes().to_vec();
        payload.resize(8 + len, b'm');
        for subscriber in self.subscribers.iter_mut().filter(|it| it.disconnect.is_none()) {
            let frames = subscriber.frames(topic, &payload);
            if !frames.is_empty() {
                subscriber.expected[core].push_back((self.round, frames));
            }
        }
        Entry::Message { kind: topic.0, channel: topic.1.as_bytes(), payload: &payload }
            .encode(entries);
    }

    fn publish(&mut self, core_id: usize, report: &mut Report) {
        let Core { router, flooder, bystander, .. } = &self.cores[core_id];
        let is_flooder_throttled = router.must_wait(*flooder, PublishIntent::Possible);
        let is_bystander_throttled = router.must_wait(*bystander, PublishIntent::Certain);
        let is_from_peer = self.rng.u8(..4) == 0;
        let (mut flood, mut quiet) = (Vec::new(), Vec::new());
        report.add("pub/sub: throttled publishers", is_flooder_throttled.into());
        if is_from_peer || !is_flooder_throttled {
            let len_max = [20, 2_000, PAYLOAD_BYTES_MAX][self.rng.usize(..3)];
            let (mut topic, count) = (BUSY[0], self.rng.usize(..20));
            for _ in 0..count {
                topic =
                    if self.rng.u8(..4) == 0 { BUSY[self.rng.usize(..BUSY.len())] } else { topic };
                let len = self.rng.usize(..len_max);
                self.push_message(core_id, topic, len, &mut flood);
            }
        }
        if !is_bystander_throttled {
            let (topic, len) = (QUIET[self.rng.usize(..QUIET.len())], self.rng.usize(..700));
            self.push_message(core_id, topic, len, &mut quiet);
        }
        let Core { router, flooder, bystander, .. } = &mut self.cores[core_id];
        if is_from_peer {
            router.on_peer_messages(&flood);
        } else {
            router.publish_all(flooder, &flood);
        }
        router.publish_all(bystander, &quiet);
    }

    /// One event loop iteration of a core.
    fn tick(&mut self, core_id: usize) {
        // Randomly subscribe to and unsubscribe from a pattern that matches nothing, including in
        // the middle of a delivery.
        let id = self.rng.usize(..self.subscribers.len());
        if self.rng.bool() {
            self.subscribe(id, TopicKind::Pattern, "z*");
        } else {
            let subscriptions = &mut self.cores[self.subscribers[id].core].fanout.subscriptions;
            subscriptions.unsubscribe(id as u64, TopicKind::Pattern, b"z*");
        }
        let mut posted = Vec::new();
        self.cores[core_id].router.post(|to, delivery| {
            if to != core_id && self.rng.u8(..8) == 0 {
                return Some(delivery);
            }
            posted.push((to, delivery));
            None
        });
        posted.into_iter().for_each(|(to, delivery)| self.cores[to].mailbox.push_back(delivery));
        let Core { budget, router, fanout, mailbox, .. } = &mut self.cores[core_id];
        mailbox.drain(..).for_each(|delivery| fanout.on_delivery(delivery));
        budget.reset();
        budget.add(WorkBudget::PER_ITERATION - [1, 20_000, 1_000_000][self.rng.usize(..3)]);
        let mut connections = CoreConnections { core: core_id, subscribers: &mut self.subscribers };
        fanout.deliver(Instant::ZERO, self.limits, &mut connections);
        router.poll_decongested();
        let bytes_max = self.limits.shared_bytes;
        assert!(fanout.shared_bytes() <= bytes_max, "shared frames exceed their limit");
        for subscriber in self.subscribers.iter_mut().filter(|it| it.core == core_id) {
            subscriber.read(self.rng.usize(1_000..50_000));
            properties::subscribers_are_isolated(subscriber, self.round);
        }
    }
}

/// Runs the pub/sub scenario for a seed. Panics if a property is violated.
pub(super) fn run(seed: u64, report: &mut Report) {
    let mut world = World::new(seed);
    let mut order: Vec<usize> = (0..world.cores.len()).collect();
    let last_round = ROUND_COUNT + properties::DELAY_ROUNDS_MAX;
    for round in 0..=last_round {
        world.round = round;
        world.rng.shuffle(&mut order);
        for &core_id in &order {
            if round < ROUND_COUNT {
                world.publish(core_id, report);
            }
            world.tick(core_id);
        }
    }
    for subscriber in &mut world.subscribers {
        subscriber.bytes_per_round = usize::MAX;
        subscriber.read(PAYLOAD_BYTES_MAX);
        properties::subscribers_are_isolated(subscriber, last_round);
        let is_complete = subscriber.expected.iter().all(VecDeque::is_empty);
        assert!(is_complete || subscriber.disconnect.is_some(), "messages were silently dropped");
        match subscriber.disconnect {
            Some(reason) => report.count(&format!("pub/sub: subscribers {reason:?}")),
            None => report.count("pub/sub: subscribers complete"),
        }
    }
    assert!(world.cores.iter().all(|core| core.fanout.shared_bytes() == 0), "shared frames leak");
}
