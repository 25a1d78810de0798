//! Pub/sub messages, key invalidations and subscription interests on the links between nodes. See
//! [`gridkv_core::pubsub`].
//!
//! Each core sends to the peer shard that owns the core's first token. Its messages therefore stay
//! in order, and those of the control core reach the peer's control core.

use std::collections::BTreeSet;

use gridkv_cluster::state::ClusterState;
use gridkv_cluster::wire::frame::Kind;
use gridkv_cluster::wire::pubsub::{ArchivedPeerMessage, keep};
use gridkv_cluster::{NodeId, Now, ShardRange};
use gridkv_core::machine::Core;
use gridkv_core::pubsub::PeerMessage;
use gridkv_core::pubsub::gaps::GapDetector;
use gridkv_core::pubsub::router::Router;
use gridkv_core::reply_to::LinkId;

use super::PeerState;
use super::host::PeerHost;
use super::link::links::Links;
use super::link::{QUEUED_BYTES_MAX, Target};
use crate::runtime::state::CoreState;

/// Pub/sub may fill this much of a link's queue. The rest is reserved for replication.
const LINK_BYTES_MAX: usize = QUEUED_BYTES_MAX / 2;

/// Returns the cluster state if this node is a member.
fn member_state(core: &Core) -> Option<&ClusterState> {
    core.replication.as_ref()?.state().filter(|state| state.local.is_some())
}

/// Returns the link for this core's messages to a member, or `None` if the member cannot receive
/// them.
fn link_to(links: &mut Links, core: &Core, to: NodeId) -> Option<LinkId> {
    let topology = &member_state(core)?.topology;
    let member = topology.by_node(to)?;
    let (first_token, _) = core.shards.token_bounds()?;
    let shard = ShardRange::owner(first_token, member.shard_count).0;
    Some(links.dial(Target { node: Some(to), address: member.address, shard }))
}

/// Queues a control message or a batch of invalidations. Returns `false` if it will not arrive.
fn send(links: &mut Links, core: &Core, to: NodeId, message: &PeerMessage) -> bool {
    let Some(id) = link_to(links, core, to) else { return false };
    let Some(link) = links.get_mut(id) else { return false };
    if link.is_failing() || link.queued_bytes() > LINK_BYTES_MAX {
        return false;
    }
    links.send_frame(id, Kind::PubSub, message.encode());
    true
}

/// Queues a batch of published messages. Returns `false` if some of them may not arrive.
fn send_messages(
    links: &mut Links,
    core: &Core,
    router: &mut Router,
    to: NodeId,
    mut entries: Vec<u8>,
) -> bool {
    let Some(id) = link_to(links, core, to) else { return false };
    let Some(link) = links.get_mut(id) else { return false };
    let (queued_bytes, is_failing) = (link.queued_bytes(), link.is_failing());
    let is_complete = router.admit_to_link(to, queued_bytes > LINK_BYTES_MAX, &mut entries);
    // A failed link keeps its queue until the next attempt, which succeeds if the peer has just
    // restarted.
    if !entries.is_empty() {
        links.send_frame(id, Kind::PubSub, PeerMessage::Messages(entries).encode());
    }
    is_complete && !is_failing && queued_bytes <= QUEUED_BYTES_MAX
}

impl PeerHost {
    /// Sends the pending pub/sub messages and invalidations to peers, and runs the announcer.
    pub(crate) fn route_to_peers(&mut self, now: Now) {
        let (state, Some(cluster), ring) = self.peer_parts() else { return };
        let CoreState { core, routing, node, counters, .. } = state;
        let PeerState { links, announcer, has_announcer_input, .. } = cluster;
        let directory = &*node.pubsub.directory;
        counters.unsent_messages += routing.router.take_dropped_count();
        // The control core may learn of the membership before this one does.
        let is_ready = member_state(core).is_some() || !directory.is_member();
        while is_ready && let Some((to, message)) = routing.router.poll_peer() {
            if let PeerMessage::Messages(entries) = message {
                let is_sent = send_messages(links, core, &mut routing.router, to, entries);
                counters.unsent_messages += u64::from(!is_sent);
            } else {
                send(links, core, to, &message);
            }
        }
        if let Some(announcer) = announcer
            && (std::mem::take(has_announcer_input)
                || routing.is_due
                || announcer.has_changes(directory))
        {
            let live_peers = |state: &ClusterState| {
                state.alive.iter().copied().filter(|it| Some(*it) != state.local).collect()
            };
            let alive: Option<BTreeSet<NodeId>> = member_state(core).map(live_peers);
            let announce = |to, message: &PeerMessage| send(links, core, to, message);
            if announcer.run_iteration(now.at, directory, alive.as_ref(), announce) {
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

    /// Handles a pub/sub message from the member `from`.
    pub(super) fn on_pubsub_message(
        &mut self,
        now: Now,
        from: NodeId,
        message: &ArchivedPeerMessage,
    ) {
        let (state, Some(cluster), _) = self.peer_parts() else { return };
        let CoreState { core, routing, node, .. } = state;
        match (message, &mut cluster.announcer) {
            (ArchivedPeerMessage::Messages(entries), _) => routing.router.on_peer_messages(entries),
            (ArchivedPeerMessage::Changes(head, entries), _) => {
                let has_gap = node.gap_detector().on_batch(now.wall, from, keep(head));
                routing.router.invalidate((!has_gap).then_some(entries));
            }
            (ArchivedPeerMessage::Interest(position, topics), Some(announcer)) => {
                let (directory, position) = (&node.pubsub.directory, keep(position));
                let reply = announcer.on_interest(now.at, directory, from, position, keep(topics));
                if let Some(reply) = reply {
                    send(&mut cluster.links, core, from, &reply);
                }
                cluster.has_announcer_input = true;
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
