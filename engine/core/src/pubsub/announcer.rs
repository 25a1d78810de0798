//! Announces this node's subscribed topics, and their numbers of subscriptions, to each peer, over
//! links that may lose messages.
//!
//! A peer receives a series of numbered updates, one at a time, and each is retransmitted until it
//! is acknowledged. A peer that has lost the series, because it restarted or declared this node
//! dead, rejects the update, and a new series sends it all topics. An update carries the current
//! state of its topics, so only topic names accumulate for a slow peer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gridkv_cluster::wire::VERSION_COUNTED;
use gridkv_cluster::wire::pubsub::{PeerMessage, Position, Topic, TopicKind};
use gridkv_cluster::{Instant, NodeId};

use super::directory::{Coverage, Directory, UPDATE_BYTES_MAX, update_bytes};
use super::streams::RETENTION;

const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(200);
/// While this node has subscriptions, it checks at this interval that each peer still has them.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After this many bytes of unacknowledged changes, starting a new series is cheaper than keeping
/// their names.
const CHANGED_BYTES_MAX: usize = 8 << 20;

const KINDS: [TopicKind; 6] = [
    TopicKind::Channel,
    TopicKind::Pattern,
    TopicKind::Shard,
    TopicKind::Changes,
    TopicKind::Key,
    TopicKind::Events,
];

/// Converts the topics of a [`PeerMessage::Interest`]. Its sender counts as one subscriber of each.
pub fn with_counts(topics: Vec<(Topic, bool)>) -> Vec<(Topic, u32)> {
    topics.into_iter().map(|(topic, is_subscribed)| (topic, is_subscribed.into())).collect()
}

/// Returns the topics that have subscribers on this node.
fn local_topics(directory: &Directory) -> BTreeSet<Topic> {
    let mut topics = BTreeSet::new();
    for kind in KINDS {
        directory.for_each_topic(kind, Coverage::Node, |name| {
            topics.insert(Topic { kind, name: name.to_vec() });
        });
    }
    topics
}

/// An update that the peer has not acknowledged yet.
#[derive(Debug, Default)]
struct Update {
    /// Each topic has its number of subscriptions on this node.
    topics: Vec<(Topic, u32)>,
    /// The interest version that the peer knows in full once it has this update.
    completed_version: Option<u64>,
}

#[derive(Debug, Default)]
struct PeerState {
    /// The position of the latest update.
    position: Position,
    /// Topics whose state the peer may not know.
    unsent: BTreeSet<Topic>,
    in_flight: Option<Update>,
    /// When to send the next message even if nothing has changed.
    due_at: Option<Instant>,
    /// True if any update of the series contained a topic.
    has_topics: bool,
    /// The peer may have lost the series since the latest update was sent.
    must_check: bool,
    /// The latest interest version that the peer has acknowledged in full.
    acked_version: u64,
    /// The bytes of the topics that have changed since the last acknowledgement.
    changed_bytes: usize,
    /// Set when the series has been abandoned: the start time of the next one.
    restarts_at: Option<Instant>,
    /// True if the last update could not be sent. Subscribers do not wait for such a peer.
    is_unreachable: bool,
}

/// The announcer of a node. It runs on one of the node's cores.
#[derive(Debug)]
pub struct Announcer {
    peers: BTreeMap<NodeId, PeerState>,
    /// When each peer was last alive.
    seen_at: BTreeMap<NodeId, Instant>,
    last_series: u64,
    /// The directory's interest version as of the last changes taken from it.
    version: u64,
    /// The protocol version that all members support.
    protocol: u16,
}

impl Announcer {
    /// Creates an announcer. `seed` must differ from run to run.
    pub const fn new(seed: u64) -> Self {
        Self {
            peers: BTreeMap::new(),
            seen_at: BTreeMap::new(),
            last_series: seed,
            version: 0,
            protocol: 0,
        }
    }

    /// Returns true if [`Announcer::run_iteration`] has changes to send.
    #[inline]
    pub fn has_changes(&self, directory: &Directory) -> bool {
        directory.interest_version() != self.version
    }

    /// Sets the protocol version that all members support. When it begins to allow counts, the
    /// current topics are announced again.
    pub fn set_protocol(&mut self, directory: &Directory, protocol: u16) {
        if self.protocol < VERSION_COUNTED && protocol >= VERSION_COUNTED {
            let mut topics = local_topics(directory);
            topics.retain(|topic| topic.kind.is_counted());
            self.peers.values_mut().for_each(|peer| peer.unsent.extend(topics.iter().cloned()));
        }
        self.protocol = protocol;
    }

    /// Records the peers that are `alive`, whose subscriptions alone are counted. Returns them, and
    /// those that were alive so recently that messages are still kept for them.
    pub fn on_alive(
        &mut self,
        now: Instant,
        directory: &Directory,
        alive: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        self.seen_at.extend(alive.iter().map(|node| (*node, now)));
        self.seen_at.retain(|_, at| now < *at + RETENTION);
        let recent: BTreeSet<NodeId> = self.seen_at.keys().copied().collect();
        directory.set_dead(&recent - alive);
        recent
    }

    /// Sends the updates that are due to `members`, the recent peers. `members` is `None` while this
    /// node is not a member.
    ///
    /// `send` returns false if a message cannot be sent. Call this after changes and
    /// acknowledgements, and every 100 ms. Returns true if the directory's confirmed version has
    /// increased.
    pub fn run_iteration(
        &mut self,
        now: Instant,
        directory: &Directory,
        members: Option<&BTreeSet<NodeId>>,
        mut send: impl FnMut(NodeId, &PeerMessage) -> bool,
    ) -> bool {
        directory.set_members(members);
        let no_members = BTreeSet::new();
        let alive = members.unwrap_or(&no_members);
        self.peers.retain(|node, peer| {
            alive.contains(node) && peer.restarts_at.is_none_or(|at| at > now)
        });
        if self.has_changes(directory) {
            let (topics, version) = directory.take_unannounced();
            let bytes: usize = topics.iter().map(update_bytes).sum();
            for peer in self.peers.values_mut().filter(|it| it.restarts_at.is_none()) {
                peer.unsent.extend(topics.iter().cloned());
                peer.changed_bytes += bytes;
                peer.restarts_at =
                    (peer.changed_bytes > CHANGED_BYTES_MAX).then_some(now + RETRANSMIT_INTERVAL);
            }
            self.version = version;
        }
        for node in alive {
            let peer = self.peers.entry(*node).or_insert_with(|| {
                self.last_series = self.last_series.wrapping_add(1);
                PeerState::new(self.last_series, now, directory)
            });
            if let Some(topics) = peer.poll_update(now, directory, self.version) {
                let update = if self.protocol >= VERSION_COUNTED {
                    PeerMessage::CountedInterest(peer.position, topics)
                } else {
                    let flags = topics.into_iter().map(|(topic, count)| (topic, count > 0));
                    PeerMessage::Interest(peer.position, flags.collect())
                };
                peer.is_unreachable = !send(*node, &update);
            }
        }
        let reachable = self.peers.values().filter(|peer| !peer.is_unreachable);
        let acked_version = reachable.map(|peer| peer.acked_version).min();
        members.is_some() && directory.confirm(acked_version.unwrap_or(self.version))
    }

    /// Applies an update from a peer and returns the acknowledgement. Returns `None` while the peer
    /// is considered dead, because an acknowledgement would confirm subscriptions to which this
    /// node sends nothing.
    pub fn on_interest(
        &mut self,
        now: Instant,
        directory: &Directory,
        from: NodeId,
        position: Position,
        topics: Vec<(Topic, u32)>,
    ) -> Option<PeerMessage> {
        if !directory.is_reachable(from) {
            return None;
        }
        // A peer that starts a new series may also have lost this node's series.
        if let Some(peer) = self.peers.get_mut(&from).filter(|_| position.sequence == 1) {
            peer.due_at = Some(now);
            peer.must_check = true;
        }
        Some(PeerMessage::InterestAck(position, directory.on_interest(from, position, topics)))
    }

    /// Handles an acknowledgement from a peer.
    pub fn on_ack(&mut self, now: Instant, from: NodeId, position: Position, is_accepted: bool) {
        let Some(peer) = self.peers.get_mut(&from).filter(|it| it.position == position) else {
            return;
        };
        if !is_accepted {
            peer.restarts_at.get_or_insert(now + RETRANSMIT_INTERVAL);
            return;
        }
        peer.changed_bytes = 0;
        if let Some(version) = peer.in_flight.take().and_then(|update| update.completed_version) {
            peer.acked_version = version;
        }
        if !peer.must_check {
            peer.due_at = peer.has_topics.then_some(now + CHECK_INTERVAL);
        }
    }
}

impl PeerState {
    fn new(series: u64, now: Instant, directory: &Directory) -> Self {
        let position = Position { series, sequence: 0 };
        Self { position, unsent: local_topics(directory), due_at: Some(now), ..Self::default() }
    }

    /// Returns the topics of the update at `self.position`, if it must be sent now.
    fn poll_update(
        &mut self,
        now: Instant,
        directory: &Directory,
        version: u64,
    ) -> Option<Vec<(Topic, u32)>> {
        if self.restarts_at.is_some() {
            return None;
        }
        let is_due = self.due_at.is_some_and(|at| at <= now);
        if self.in_flight.is_none() && (!self.unsent.is_empty() || self.position.sequence == 0) {
            let (mut topics, mut bytes) = (Vec::new(), 0);
            while bytes < UPDATE_BYTES_MAX
                && let Some(topic) = self.unsent.pop_first()
            {
                bytes += update_bytes(&topic);
                let count = directory.subscriber_count(topic.kind, &topic.name, Coverage::Node);
                topics.push((topic, u32::try_from(count).unwrap_or(u32::MAX)));
            }
            self.has_topics |= !topics.is_empty();
            self.position.sequence += 1;
            let completed_version = self.unsent.is_empty().then_some(version);
            self.in_flight = Some(Update { topics, completed_version });
        } else if !is_due {
            return None;
        }
        self.due_at = Some(now + RETRANSMIT_INTERVAL);
        self.must_check = false;
        let update = self.in_flight.get_or_insert_with(|| {
            // Use a new number. Repeating the first update without its topics would be accepted by
            // a peer that has lost the series.
            self.position.sequence += 1;
            Update::default()
        });
        Some(update.topics.clone())
    }
}
