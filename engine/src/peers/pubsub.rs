//! Pub/sub messages, key invalidations and subscription interests on the links between nodes. See
//! [`gridkv_core::pubsub`].
//!
//! Each core sends to the peer shard that owns the core's first token. Its messages therefore stay
//! in order, and those of the control core reach the peer's control core. While that link is down,
//! they go through a third member, as the probes of gossip do.

use std::collections::{BTreeMap, BTreeSet};

use gridkv_cluster::leader::slots::Lane;
use gridkv_cluster::model::archive::aligned;
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::wire::VERSION_RELAY;
use gridkv_cluster::wire::frame::Kind;
use gridkv_cluster::wire::pubsub::{ArchivedPeerMessage, Ends, Position, Topic, keep};
use gridkv_cluster::{NodeId, Now, ShardRange, Token};
use gridkv_core::machine::Core;
use gridkv_core::pubsub::PeerMessage;
use gridkv_core::pubsub::announcer::with_counts;
use gridkv_core::pubsub::gaps::GapDetector;
use gridkv_core::pubsub::router::Router;
use gridkv_core::pubsub::streams::{IncomingStreams, OutgoingStream};
use gridkv_core::replication::{PeerShard, Replication};
use gridkv_core::reply_to::LinkId;

use super::PeerState;
use super::host::PeerHost;
use super::link::QUEUED_BYTES_MAX;
use super::link::links::Links;
use crate::runtime::state::CoreState;

/// Pub/sub may fill this much of a link's queue. The rest is reserved for replication.
const LINK_BYTES_MAX: usize = QUEUED_BYTES_MAX / 2;

/// Returns the cluster state if this node is a member.
fn member_state(core: &Core) -> Option<&ClusterState> {
    core.replication.as_ref()?.state().filter(|state| state.local.is_some())
}

/// The link on which a core sends its messages for a member.
#[derive(Clone, Copy)]
struct Route {
    link: LinkId,
    peer: PeerShard,
    /// Set if the link leads to a third member.
    relayed: Option<Ends>,
    /// Set while the link is open.
    connection: Option<u64>,
    is_failing: bool,
    queued_bytes: usize,
}

impl Route {
    /// Returns the link to the shard of `token`, or `None` if `to` is not a member.
    fn direct(links: &mut Links, state: &ClusterState, to: NodeId, token: Token) -> Option<Self> {
        let member = state.topology.by_node(to)?;
        let shard = ShardRange::owner(token, member.shard_count).0;
        let peer = PeerShard { node: to, address: member.address, shard, lane: Lane::Data };
        let id = links.dial(peer.into());
        let link = links.get_mut(id)?;
        Some(Self {
            link: id,
            peer,
            relayed: None,
            connection: link.connection().filter(|_| link.is_open()).map(u64::from),
            is_failing: link.is_failing(),
            queued_bytes: link.queued_bytes(),
        })
    }

    /// Returns the direct link, unless it has failed and another member can pass messages on.
    fn find(links: &mut Links, core: &Core, to: NodeId) -> Option<Self> {
        let (state, (token, _)) = (member_state(core)?, core.shards.token_bounds()?);
        let (direct, local) = (Self::direct(links, state, to, token)?, state.local?);
        let is_up = |node: &NodeId| state.alive.contains(node) && !state.suspected.contains(node);
        if !direct.is_failing || state.topology.version < VERSION_RELAY || !is_up(&to) {
            return Some(direct);
        }
        let others = state.alive.iter().filter(|it| **it != local && is_up(it));
        let mut routes = others.filter_map(|via| Self::direct(links, state, *via, token));
        let relayed = Some(Ends { from: local.0, to: to.0, token: token.0 });
        Some(routes.find(|it| it.connection.is_some()).map_or(direct, |it| Self { relayed, ..it }))
    }

    /// Returns the link on which this member passes on a message, if it is open and has room.
    fn onward(links: &mut Links, core: &Core, ends: Ends) -> Option<Self> {
        let direct = Self::direct(links, member_state(core)?, NodeId(ends.to), Token(ends.token))?;
        let is_usable = direct.connection.is_some() && !direct.is_congested();
        is_usable.then_some(Self { relayed: Some(ends), ..direct })
    }

    const fn is_congested(&self) -> bool {
        self.queued_bytes > LINK_BYTES_MAX
    }

    fn send(self, links: &mut Links, message: &PeerMessage) {
        let body = match self.relayed {
            Some(ends) => PeerMessage::Relayed(ends, message.encode()).encode(),
            None => message.encode(),
        };
        links.send_frame(self.link, Kind::PubSub, body);
    }
}

/// Queues a control message or a batch of invalidations. Returns `false` if it will not arrive.
fn send(links: &mut Links, core: &Core, to: NodeId, message: &PeerMessage) -> bool {
    let route = Route::find(links, core, to).filter(|it| !it.is_failing && !it.is_congested());
    route.map(|it| it.send(links, message)).is_some()
}

/// The published messages that one core exchanges with its peers.
#[derive(Default)]
pub(super) struct Streams {
    outgoing: BTreeMap<NodeId, OutgoingStream>,
    /// The streams that this core passes on for other members, by series.
    relayed: BTreeMap<u64, (Ends, OutgoingStream)>,
    incoming: IncomingStreams,
}

impl Streams {
    /// Queues a batch of published messages. Returns `false` if some of them may not arrive.
    fn push(
        &mut self,
        now: Now,
        links: &mut Links,
        core: &mut Core,
        router: &mut Router,
        (to, mut entries): (NodeId, Vec<u8>),
    ) -> bool {
        let Some(route) = Route::find(links, core, to) else { return false };
        let is_too_slow = |it: &Replication| it.is_too_slow_for_messages(now.at, route.peer.node);
        let is_congested =
            route.is_congested() || core.replication.as_deref().is_some_and(is_too_slow);
        let is_complete = router.admit_to_link(to, is_congested, &mut entries);
        if entries.is_empty() || route.queued_bytes > QUEUED_BYTES_MAX {
            return false;
        }
        if let (Some(replication), Some(_)) = (&mut core.replication, route.connection) {
            replication.on_published(route.peer, entries.len());
        }
        if member_state(core).is_some_and(|it| it.topology.version < VERSION_RELAY) {
            // A failed link keeps its queue until the next attempt.
            route.send(links, &PeerMessage::Messages(entries));
            return is_complete && !route.is_failing;
        }
        let new = || OutgoingStream::new(fastrand::u64(..));
        self.outgoing.entry(to).or_insert_with(new).push(now.at, entries);
        is_complete
    }

    /// Sends the batches that are due. Returns the number of those that were dropped instead.
    fn flush(&mut self, now: Now, links: &mut Links, core: &Core) -> u64 {
        let flush = |(to, stream): (&NodeId, &mut OutgoingStream)| {
            let route = Route::find(links, core, *to);
            let send =
                |message: &PeerMessage| route.into_iter().for_each(|it| it.send(links, message));
            // The queue of a third member is unknown.
            stream.queued_bytes = route.map_or(0, |it| {
                if it.relayed.is_some() { LINK_BYTES_MAX } else { it.queued_bytes }
            });
            stream.flush(now.at, route.and_then(|it| it.connection), send)
        };
        let count: u64 = self.outgoing.iter_mut().filter(|(_, it)| !it.is_idle()).map(flush).sum();
        count + self.flush_relayed(now, links, core)
    }

    fn flush_relayed(&mut self, now: Now, links: &mut Links, core: &Core) -> u64 {
        let mut unsent_count = 0;
        self.relayed.retain(|_, (ends, stream)| {
            let route = Route::onward(links, core, *ends);
            let send =
                |message: &PeerMessage| route.into_iter().for_each(|it| it.send(links, message));
            stream.queued_bytes = route.map_or(0, |it| it.queued_bytes);
            unsent_count += stream.flush(now.at, route.and_then(|it| it.connection), send);
            !stream.is_idle()
        });
        unsent_count
    }
}

impl PeerHost {
    /// Sends the pending pub/sub messages and invalidations to peers, and runs the announcer.
    pub(crate) fn route_to_peers(&mut self, now: Now) {
        let (state, Some(cluster), ring) = self.peer_parts() else { return };
        let CoreState { core, routing, node, counters, .. } = state;
        let PeerState { links, announcer, has_announcer_input, streams, .. } = cluster;
        let directory = &*node.pubsub.directory;
        counters.unsent_messages += routing.router.take_dropped_count();
        // The control core may learn of the membership before this one does.
        let is_ready = member_state(core).is_some() || !directory.is_member();
        while is_ready && let Some((to, message)) = routing.router.poll_peer() {
            if let PeerMessage::Messages(entries) = message {
                let is_sent = streams.push(now, links, core, &mut routing.router, (to, entries));
                counters.unsent_messages += u64::from(!is_sent);
            } else {
                send(links, core, to, &message);
            }
        }
        counters.unsent_messages += streams.flush(now, links, core);
        if let Some(announcer) = announcer
            && (std::mem::take(has_announcer_input)
                || routing.is_due
                || announcer.has_changes(directory))
        {
            let live_peers = |state: &ClusterState| {
                state.alive.iter().copied().filter(|it| Some(*it) != state.local).collect()
            };
            let alive: Option<BTreeSet<NodeId>> = member_state(core).map(live_peers);
            if let Some(state) = member_state(core) {
                announcer.set_protocol(directory, state.topology.version);
            }
            let recent = alive.as_ref().map(|it| announcer.on_alive(now.at, directory, it));
            let announce = |to, message: &PeerMessage| {
                alive.iter().any(|it| it.contains(&to)) && send(links, core, to, message)
            };
            if announcer.run_iteration(now.at, directory, recent.as_ref(), announce) {
                node.ports.iter().for_each(|port| port.doorbell().ring());
            }
            let mut gap_detector = node.gap_detector();
            if !directory.is_tracked_locally() {
                *gap_detector = GapDetector::default();
            } else if gap_detector.poll_gap(now.wall, &alive.unwrap_or_default()) {
                routing.router.invalidate(None);
            }
        }
        links.flush(ring, now.wall);
    }

    /// Handles a relayed message, or passes it on to its receiver.
    fn on_relayed(&mut self, now: Now, ends: Ends, body: &[u8]) {
        let (state, Some(PeerState { links, streams, .. }), _) = self.peer_parts() else { return };
        let Some(cluster) = member_state(&state.core) else { return };
        let (from, to) = (NodeId(ends.from), NodeId(ends.to));
        if cluster.local != Some(to) {
            if let Ok(ArchivedPeerMessage::Numbered(position, age_ms, entries)) =
                PeerMessage::access(&aligned(body))
            {
                let Position { series, sequence } = keep(position);
                let new = || (ends, OutgoingStream::new(series));
                let (known, stream) = streams.relayed.entry(series).or_insert_with(new);
                *known = ends;
                stream.pass_on(now.at, sequence, age_ms.to_native(), entries.to_vec());
            } else if let Some(route) = Route::onward(links, &state.core, ends) {
                let message = PeerMessage::Relayed(ends, body.to_vec());
                links.send_frame(route.link, Kind::PubSub, message.encode());
            } else {
                state.counters.unsent_messages += 1;
            }
            state.routing.is_due = true;
        } else if from != to
            && cluster.topology.by_node(from).is_some()
            && let Ok(message) = PeerMessage::access(&aligned(body))
            && !matches!(message, ArchivedPeerMessage::Relayed(..))
        {
            self.on_pubsub_message(now, from, message);
        }
    }

    /// Applies a subscription update of the member `from`, and acknowledges it.
    fn on_interest(
        &mut self,
        now: Now,
        from: NodeId,
        position: Position,
        topics: Vec<(Topic, u32)>,
    ) {
        let (state, Some(cluster), _) = self.peer_parts() else { return };
        let Some(announcer) = &mut cluster.announcer else { return };
        let directory = &state.node.pubsub.directory;
        if let Some(reply) = announcer.on_interest(now.at, directory, from, position, topics) {
            send(&mut cluster.links, &state.core, from, &reply);
        }
        cluster.has_announcer_input = true;
    }

    /// Handles a pub/sub message from the member `from`.
    pub(super) fn on_pubsub_message(
        &mut self,
        now: Now,
        from: NodeId,
        message: &ArchivedPeerMessage,
    ) {
        let (state, Some(cluster), _) = self.peer_parts() else { return };
        let CoreState { routing, node, .. } = state;
        match (message, &mut cluster.announcer) {
            (ArchivedPeerMessage::Messages(entries), _) => routing.router.on_peer_messages(entries),
            (ArchivedPeerMessage::Numbered(position, age_ms, entries), _) => {
                if cluster.streams.incoming.admit(now.at, from, keep(position), age_ms.to_native())
                {
                    routing.router.on_peer_messages(entries);
                }
            }
            (ArchivedPeerMessage::Relayed(ends, body), _) => self.on_relayed(now, keep(ends), body),
            (ArchivedPeerMessage::Changes(head, entries), _) => {
                let has_gap = node.gap_detector().on_batch(now.wall, from, keep(head));
                routing.router.invalidate((!has_gap).then_some(entries));
            }
            (ArchivedPeerMessage::Interest(position, topics), _) => {
                self.on_interest(now, from, keep(position), with_counts(keep(topics)));
            }
            (ArchivedPeerMessage::CountedInterest(position, topics), _) => {
                self.on_interest(now, from, keep(position), keep(topics));
            }
            (ArchivedPeerMessage::InterestAck(position, is_accepted), Some(announcer)) => {
                announcer.on_ack(now.at, from, keep(position), *is_accepted);
                cluster.has_announcer_input = true;
            }
            // Peers send interests to the control core, which has the announcer.
            (_, None) => {}
        }
    }
}
