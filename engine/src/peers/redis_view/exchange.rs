//! Exchanges [`PortAnnouncement`]s with the other members, as a state machine without I/O.
//!
//! A node sends its announcement to each reachable member until that member has acknowledged it,
//! and the acknowledgement carries the member's own announcement. A restarted node has no
//! acknowledgements, so it updates all members even if they did not notice the restart. Nothing is
//! sent while the slot map does not change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gridkv_cluster::wire::ports::{ClientState, NodePorts, PortAnnouncement};
use gridkv_cluster::{Instant, NodeId};

/// Time after which an unacknowledged announcement is sent again.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
struct Peer {
    announcement: Option<PortAnnouncement>,
    /// The latest local sequence number that the peer has acknowledged.
    acked_sequence: u64,
    /// Set while an announcement is in flight.
    retry_at: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct Exchange {
    local: PortAnnouncement,
    peers: BTreeMap<NodeId, Peer>,
}

impl Exchange {
    pub(super) fn new(run_id: u64, ports: NodePorts) -> Self {
        let local = PortAnnouncement {
            run_id,
            sequence: 1,
            map_digest: 0,
            ports,
            clients: ClientState::default(),
        };
        Self { local, peers: BTreeMap::new() }
    }

    pub(super) fn local(&self) -> &PortAnnouncement {
        &self.local
    }

    pub(super) fn announcement_of(&self, node: NodeId) -> Option<&PortAnnouncement> {
        self.peers.get(&node)?.announcement.as_ref()
    }

    /// Sets the reachable members. The others are forgotten, because they may return with
    /// different ports.
    pub(super) fn set_peers(&mut self, nodes: &BTreeSet<NodeId>) {
        self.peers.retain(|node, _| nodes.contains(node));
        for node in nodes {
            self.peers.entry(*node).or_default();
        }
    }

    pub(super) fn set_map_digest(&mut self, digest: u64) {
        self.local.sequence += u64::from(self.local.map_digest != digest);
        self.local.map_digest = digest;
    }

    /// Returns true if the state has changed.
    pub(super) fn set_clients(&mut self, clients: ClientState) -> bool {
        let is_new = std::mem::replace(&mut self.local.clients, clients) != clients;
        self.local.sequence += u64::from(is_new);
        is_new
    }

    /// Records an announcement, which is a reply if `acked_sequence` is set. Returns true if it is
    /// new.
    pub(super) fn on_announcement(
        &mut self,
        node: NodeId,
        announcement: PortAnnouncement,
        acked_sequence: Option<u64>,
    ) -> bool {
        let peer = self.peers.get_mut(&node).filter(|_| announcement.ports.is_valid());
        let Some(peer) = peer else { return false };
        if let Some(sequence) = acked_sequence {
            peer.acked_sequence = peer.acked_sequence.max(sequence);
            peer.retry_at = None;
        }
        // Calls and replies use different connections, so they can overtake each other.
        let is_new = peer.announcement.as_ref().is_none_or(|known| {
            known.run_id != announcement.run_id || known.sequence < announcement.sequence
        });
        if is_new {
            peer.announcement = Some(announcement);
        }
        is_new
    }

    /// Returns the members to which the local announcement must be sent now.
    pub(super) fn poll_recipients(&mut self, now: Instant) -> Vec<NodeId> {
        let mut recipients = Vec::new();
        for (node, peer) in &mut self.peers {
            let is_due = peer.retry_at.is_none_or(|at| at <= now);
            if is_due && peer.acked_sequence < self.local.sequence {
                peer.retry_at = Some(now + RETRY_INTERVAL);
                recipients.push(*node);
            }
        }
        recipients
    }
}
