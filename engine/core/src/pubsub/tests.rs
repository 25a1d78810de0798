//! Tests of the pub/sub components, with message loss and controlled time.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::wire::pubsub::{ChangesHeader, Position};
use gridkv_cluster::wire::{VERSION, VERSION_COUNTED};
use gridkv_cluster::{Instant, NodeId, Now, WallTime};

use super::announcer::{Announcer, with_counts};
use super::changed::ChangedKeys;
use super::directory::{Audience, Coverage, Directory, Receivers, Subscriber};
use super::gaps::{GapDetector, STALENESS_MAX};
use super::router::{Delivery, Limits, PublishIntent, Publisher, Router};
use super::tracking::{Mode, Options, TrackingTable};
use super::{Entry, PeerMessage, Topic, TopicKind};
use crate::account::WorkBudget;
use crate::clock::ManualClock;

const CHANGES: Topic = Topic { kind: TopicKind::Changes, name: Vec::new() };

fn channel(number: u8) -> Topic {
    Topic { kind: TopicKind::Channel, name: vec![number] }
}

struct Node {
    directory: Directory,
    announcer: Announcer,
    /// The number of subscriptions to each channel that has any.
    subscribed: BTreeMap<u8, u32>,
}

impl Node {
    fn new(seed: u64) -> Self {
        Self::with_protocol(seed, VERSION)
    }

    fn with_protocol(seed: u64, protocol: u16) -> Self {
        let (directory, mut announcer) = (Directory::for_cluster(), Announcer::new(seed));
        announcer.set_protocol(&directory, protocol);
        Self { directory, announcer, subscribed: BTreeMap::new() }
    }

    fn subscribe(&mut self, number: u8) {
        *self.subscribed.entry(number).or_default() += 1;
        self.directory.add(&channel(number), Subscriber::Client(0));
    }

    fn unsubscribe(&mut self, number: u8) {
        let Some(count) = self.subscribed.get_mut(&number) else { return };
        *count -= 1;
        self.subscribed.retain(|_, count| *count > 0);
        self.directory.remove(&channel(number), &Subscriber::Client(0));
    }

    fn audience(&self, number: u8) -> Audience {
        self.directory.audience(TopicKind::Channel, &[number]).0
    }

    /// Returns the channels whose messages are sent to the peer, with its numbers of subscriptions.
    fn peer_subscriptions(&self) -> BTreeMap<u8, u32> {
        (0..8).filter_map(|it| Some((it, self.audience(it).nodes.first()?.1))).collect()
    }

    /// Sends the next update of this node, number 2, to node 1, and returns it.
    fn announce_to(&mut self, peer: &mut Self) -> PeerMessage {
        let (now, mut sent) = (Instant::ZERO, None);
        let [first, second] = [1, 2].map(|id| BTreeSet::from([NodeId(id)]));
        peer.announcer.run_iteration(now, &peer.directory, Some(&second), |_, _| true);
        self.announcer.run_iteration(now, &self.directory, Some(&first), |_, message| {
            sent = Some(message.clone());
            true
        });
        let update = sent.expect("an update is due");
        let (position, topics) = match update.clone() {
            PeerMessage::Interest(position, topics) => (position, with_counts(topics)),
            PeerMessage::CountedInterest(position, topics) => (position, topics),
            other => panic!("{other:?}"),
        };
        let ack = peer.announcer.on_interest(now, &peer.directory, NodeId(2), position, topics);
        assert_eq!(ack, Some(PeerMessage::InterestAck(position, true)));
        self.announcer.on_ack(now, NodeId(1), position, true);
        update
    }
}

#[test]
fn counts_include_peers_while_they_are_alive() {
    let (mut node, mut peer) = (Node::new(1), Node::new(2));
    let pattern = Topic { kind: TopicKind::Pattern, name: b"*".to_vec() };
    node.subscribe(0);
    peer.directory.add(&pattern, Subscriber::Client(0));
    for count in 1..3 {
        peer.subscribe(0);
        peer.announce_to(&mut node);
        assert_eq!(node.audience(0).receivers(), Receivers { node: 1, cluster: 2 + count });
    }
    for (alive, count, pattern_count) in [(Some(2), 3, 1), (None, 1, 0), (Some(2), 3, 1)] {
        let alive = alive.into_iter().map(NodeId).collect();
        node.announcer.on_alive(Instant::ZERO, &node.directory, &alive);
        let directory = &node.directory;
        assert_eq!(directory.subscriber_count(TopicKind::Channel, &[0], Coverage::Cluster), count);
        assert_eq!(directory.topic_count(TopicKind::Pattern, Coverage::Cluster), pattern_count);
        assert_eq!(node.audience(0).receivers().cluster, count + pattern_count);
        assert_eq!(node.audience(0).nodes.len(), 1, "messages are kept for a dead peer");
    }
}

#[test]
fn counts_are_announced_after_an_upgrade() {
    let (mut node, mut peer) = (Node::new(1), Node::with_protocol(2, VERSION_COUNTED - 1));
    (0..3).for_each(|_| peer.subscribe(0));
    assert_matches!(peer.announce_to(&mut node), PeerMessage::Interest(..));
    assert_eq!(node.audience(0).receivers().cluster, 1);
    peer.announcer.set_protocol(&peer.directory, VERSION_COUNTED);
    peer.announce_to(&mut node);
    assert_eq!(node.audience(0).receivers().cluster, 3);
}

#[test]
fn subscribers_are_counted_among_many_patterns() {
    let directory = Directory::for_cluster();
    for name in (0..50_000).map(|it| format!("*:{it}:y")).chain(["user:*".to_owned()]) {
        directory
            .add(&Topic { kind: TopicKind::Pattern, name: name.into() }, Subscriber::Client(0));
    }
    assert_eq!(directory.audience(TopicKind::Channel, b"user:12345678:profile:name").0.count, 1);
}

/// Two nodes change their subscriptions, restart, declare each other dead and lose messages. They
/// converge once the faults stop.
#[test]
#[ignore = "slow"]
fn interests_arrive_despite_losses_and_restarts() {
    for seed in 0..200 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut nodes = [Node::new(rng.u64(..)), Node::new(rng.u64(..))];
        let mut in_flight: Vec<(usize, PeerMessage)> = Vec::new();
        for step in 0..400 {
            let (now, has_faults) = (Instant::ZERO + Duration::from_millis(50 * step), step < 300);
            let id_of = |index: usize| NodeId(if index == 0 { 1 } else { 2 });
            for (to, message) in std::mem::take(&mut in_flight) {
                let Node { directory, announcer, .. } = &mut nodes[to];
                match message {
                    _ if has_faults && rng.u8(..4) == 0 => {}
                    PeerMessage::CountedInterest(position, topics) => {
                        let ack =
                            announcer.on_interest(now, directory, id_of(1 - to), position, topics);
                        in_flight.extend(ack.map(|ack| (1 - to, ack)));
                    }
                    PeerMessage::InterestAck(position, is_accepted) => {
                        announcer.on_ack(now, id_of(1 - to), position, is_accepted);
                    }
                    other => panic!("{other:?}"),
                }
            }
            for (index, node) in nodes.iter_mut().enumerate() {
                let mut alive = BTreeSet::from([id_of(1 - index)]);
                match rng.u8(..100) {
                    _ if !has_faults => {}
                    0 => *node = Node::new(rng.u64(..)),
                    1 => alive.clear(),
                    2..11 => node.subscribe(rng.u8(..8)),
                    11..25 => node.unsubscribe(rng.u8(..8)),
                    _ => {}
                }
                node.announcer.run_iteration(now, &node.directory, Some(&alive), |_, message| {
                    in_flight.push((1 - index, message.clone()));
                    true
                });
            }
        }
        for (node, peer) in [(&nodes[0], &nodes[1]), (&nodes[1], &nodes[0])] {
            assert_eq!(peer.peer_subscriptions(), node.subscribed, "seed {seed}");
            let confirmed = node.directory.confirmed_version();
            assert_eq!(confirmed, node.directory.interest_version(), "seed {seed}");
        }
    }
}

#[test]
fn subscription_waits_only_for_reachable_peers() {
    let (mut node, alive) = (Node::new(1), BTreeSet::from([NodeId(2)]));
    node.subscribe(0);
    let Node { directory, mut announcer, .. } = node;
    assert!(!announcer.run_iteration(Instant::ZERO, &directory, Some(&alive), |_, _| true));
    let later = Instant::ZERO + Duration::from_secs(1);
    assert!(announcer.run_iteration(later, &directory, Some(&alive), |_, _| false));
}

/// The peer has more topics than fit into one update.
#[test]
fn unknown_peer_gets_every_message() {
    let (mut node, mut peer, now) = (Node::new(1), Node::new(2), Instant::ZERO);
    for number in 0..8 {
        let topic = Topic { kind: TopicKind::Shard, name: vec![number; 60_000] };
        peer.directory.add(&topic, Subscriber::Client(0));
    }
    let members = |id| BTreeSet::from([NodeId(id)]);
    let first = Position { series: 1, sequence: 1 };
    let early = node.announcer.on_interest(now, &node.directory, NodeId(2), first, Vec::new());
    assert_eq!(early, None, "a node confirms nothing to a peer that it does not send to");
    node.announcer.run_iteration(now, &node.directory, Some(&members(2)), |_, _| true);
    for _ in 0..2 {
        assert_eq!(node.peer_subscriptions().len(), 8);
        peer.announce_to(&mut node);
    }
    assert!(node.peer_subscriptions().is_empty());
}

#[test]
fn messages_wait_until_the_node_joins() {
    let directory = Arc::new(Directory::for_cluster());
    let changed = Rc::new(ChangedKeys::new(Arc::clone(&directory)));
    let budget = WorkBudget::new(Rc::new(ManualClock::default()));
    let mut router = Router::new(0, &[Arc::default()], changed, budget, 1);
    router.publish(&mut Publisher::default(), TopicKind::Channel, b"c", b"1");
    assert_eq!(router.poll_peer(), None);
    let members = BTreeSet::from([NodeId(2)]);
    Announcer::new(1).run_iteration(Instant::ZERO, &directory, Some(&members), |_, _| true);
    router.publish(&mut Publisher::default(), TopicKind::Channel, b"c", b"2");
    let Some((NodeId(2), PeerMessage::Messages(entries))) = router.poll_peer() else {
        panic!("nothing is sent")
    };
    let message = |payload| Entry::Message { kind: TopicKind::Channel, channel: b"c", payload };
    assert!(Entry::decode_all(&entries).eq([message(b"1"), message(b"2")]));
}

#[test]
fn missing_or_late_batches_are_gaps() {
    let (peer, start) = (NodeId(2), WallTime::from_millis(1_000_000));
    let head = |core, number, at: WallTime| ChangesHeader {
        position: Position { series: 7, sequence: number },
        core,
        core_count: 2,
        wall_ms: at.as_millis(),
    };
    let mut detector = GapDetector::default();
    let alive = BTreeSet::from([peer]);
    let late = start + STALENESS_MAX;
    assert!(detector.on_batch(start, peer, head(0, 1, start)), "what came before is unknown");
    assert!(!detector.on_batch(start, peer, head(0, 2, start)));
    assert!(detector.on_batch(start, peer, head(0, 4, start)), "one is missing");
    assert!(!detector.poll_gap(start, &alive));
    assert!(!detector.on_batch(late, peer, head(0, 5, late)));
    assert!(detector.poll_gap(late, &alive), "the other core is silent");
    let later = late + STALENESS_MAX;
    detector.on_batch(later, peer, head(1, 1, later));
    assert!(!detector.on_batch(later, peer, head(0, 6, late)));
    assert!(detector.poll_gap(later, &alive), "a batch has come late");
    assert!(detector.poll_gap(later, &BTreeSet::new()), "the peer is gone");
    assert!(!detector.poll_gap(later + STALENESS_MAX, &BTreeSet::new()));
}

#[test]
fn trackers_are_notified_once_per_read() {
    let mut trackers = TrackingTable::new(1);
    trackers.insert(1, Options::default(), ());
    trackers.insert(2, Options { skips_own_writes: true, ..Options::default() }, ());
    let prefixes = BTreeSet::from([b"b".to_vec()]);
    trackers.insert(3, Options { mode: Mode::Broadcast, prefixes, ..Options::default() }, ());
    [1, 2].into_iter().for_each(|client| trackers.on_read(client, b"a"));
    let mut notified = |key: &[u8], writer| {
        let (mut entries, mut notified) = (Vec::new(), Vec::new());
        Entry::Changed { key, writer }.encode(&mut entries);
        trackers.invalidate(&entries, |client, _, _| {
            notified.push(client);
            false
        });
        notified
    };
    assert_eq!(notified(b"a", 2), [1]);
    assert_eq!(notified(b"a", 0), [2]);
    assert!(notified(b"a", 0).is_empty());
    assert_eq!(notified(b"b1", 0), [3]);
    assert_eq!(notified(b"b1", 3), [3]);
    assert!(notified(b"c", 0).is_empty());
}

/// Creates the router of the first of two cores. The second core has a subscriber to `topic`.
fn router(topic: &Topic) -> Router {
    let directory = Arc::new(Directory::default());
    directory.add(topic, Subscriber::Client(1));
    let changed = Rc::new(ChangedKeys::new(directory));
    let budget = WorkBudget::new(Rc::new(ManualClock::default()));
    Router::new(0, &[Arc::default(), Arc::default()], changed, budget, 1)
}

fn take_deliveries(router: &mut Router) -> Vec<Delivery> {
    let mut all = Vec::new();
    router.post(|core, delivery| {
        assert_eq!(core, 1);
        all.push(delivery);
        None
    });
    all
}

#[test]
fn congestion_delays_and_drops_only_heavy_traffic() {
    let mut router = router(&channel(0));
    router.directory().add(&channel(1), Subscriber::Client(1));
    router.directory().add(&CHANGES, Subscriber::Client(1));
    router.limits =
        Limits { work: 10_000, publisher_work: 1_000, bytes: 100_000, reserve_bytes: 8_000 };
    let (mut heavy, mut light, payload) = (Publisher::default(), Publisher::default(), [0; 10_000]);
    assert_eq!(router.publish(&mut heavy, TopicKind::Shard, &[0], &payload).node, 0);
    assert!(!router.is_congested());
    assert_eq!(router.publish(&mut heavy, TopicKind::Channel, &[0], &payload).node, 1);
    router.publish(&mut light, TopicKind::Channel, &[1], b"m");
    assert!(router.must_wait(heavy, PublishIntent::Possible));
    assert!(!router.must_wait(light, PublishIntent::Certain));
    let first = take_deliveries(&mut router);
    assert!(!router.poll_decongested() && first[0].lossy_topics.is_empty());
    (0..12).for_each(|_| _ = router.publish(&mut heavy, TopicKind::Channel, &[0], &payload));
    assert!(router.must_wait(light, PublishIntent::Certain));
    assert!(!router.must_wait(Publisher::default(), PublishIntent::Possible));
    router.publish(&mut light, TopicKind::Channel, &[1], b"m");
    router.invalidate(Some(b"entries"));
    let second = take_deliveries(&mut router);
    assert_eq!(second[0].lossy_topics, [(channel(0), router.directory().version())].into());
    assert!(!second[0].invalidates_all);
    drop((first, second));
    assert!(router.has_work(WallTime::EPOCH) && router.poll_decongested());
    assert!(!router.must_wait(heavy, PublishIntent::Certain));
}

#[test]
fn congested_link_keeps_quiet_channels() {
    let (mut router, mut entries, long) = (router(&channel(0)), Vec::new(), vec![0; 2 << 20]);
    let quiet = Entry::Message { kind: TopicKind::Channel, channel: b"quiet", payload: b"m" };
    Entry::Message { kind: TopicKind::Channel, channel: b"busy", payload: &long }
        .encode(&mut entries);
    quiet.encode(&mut entries);
    assert!(router.admit_to_link(NodeId(2), false, &mut entries));
    assert!(!router.admit_to_link(NodeId(2), true, &mut entries));
    assert!(Entry::decode_all(&entries).eq([quiet]));
}

#[test]
fn value_that_was_read_is_invalidated_at_expiry() {
    let mut router = router(&CHANGES);
    let at = WallTime::from_millis;
    [20, 10, 30].into_iter().for_each(|millis| router.changed_keys().set_timer(b"k", at(millis)));
    assert!(!router.has_work(at(9)) && router.has_work(at(10)));
    router.collect_changes(Now::new(Instant::ZERO, at(10)));
    let deliveries = take_deliveries(&mut router);
    let changed = Entry::Changed { key: b"k", writer: 0 };
    assert!(Entry::decode_all(&deliveries[0].changes).eq([changed]));
    assert!(!router.has_work(at(30)));
}
