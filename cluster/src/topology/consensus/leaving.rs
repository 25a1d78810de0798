//! Leaving the cluster.
//!
//! A change is chosen by a majority of the previous topology's voters. When one of two voters
//! leaves, the remaining one is not such a majority. If it crashes before persisting the decision,
//! it can learn the decision only from the departed node. That node therefore keeps running until a
//! remaining voter has the new topology on disk.

use std::net::SocketAddr;

use super::update::{Stamp, TopologyUpdate};
use super::{Consensus, ConsensusOutput, REQUEST_INTERVAL, Request};
use crate::model::time::Instant;
use crate::topology::Topology;
use crate::topology::replica_set::majority;

impl Consensus {
    /// Handles the first topology that no longer contains this node.
    pub(super) fn on_removed(&mut self, now: Instant, before: &Topology, after: &Topology) {
        self.has_left = true;
        let remaining = before.voters().filter(|node| after.by_node(*node).is_some());
        let must_announce = remaining.count() < majority(before.voters().count());
        // No member replies to the owner of a revoked key.
        if must_announce && !after.revoked.contains(&self.local.member.key) {
            self.announce_departure_at = Some(now);
        } else {
            self.outputs.push_back(ConsensusOutput::Left);
        }
    }

    /// Sends the latest topology to the voters and requests the one that they have persisted.
    pub(super) fn announce_departure(&mut self, now: Instant) {
        let current = self.durable.current.as_ref().expect("a former member has a topology");
        for voter in current.voters().filter_map(|node| current.by_node(node)) {
            let to = self.address_of(voter);
            let update = TopologyUpdate::snapshot(current);
            self.outputs.push_back(ConsensusOutput::PeerRequest(to, Request::Learn(update)));
            self.outputs.push_back(ConsensusOutput::PeerRequest(to, Request::Fetch(Stamp::NONE)));
        }
        self.announce_departure_at = Some(now + REQUEST_INTERVAL);
    }

    /// Handles a topology received in a reply, which proves that the sender has persisted it.
    pub(super) fn on_persisted_by(&mut self, from: SocketAddr, topology: &Topology) {
        let is_persisted = self.announce_departure_at.is_some()
            && topology.epoch >= self.stamp.epoch
            && topology.members.iter().any(|member| self.address_of(member) == from);
        if is_persisted {
            self.announce_departure_at = None;
            self.outputs.push_back(ConsensusOutput::Left);
        }
    }
}
