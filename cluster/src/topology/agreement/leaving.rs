//! Leaving the cluster.
//!
//! A change is chosen by a majority of the previous topology's voters. When one of two voters
//! leaves, the remaining one is not such a majority. If it crashes before persisting the decision,
//! it can learn the decision only from the departed node. That node therefore keeps running until a
//! remaining voter has the new topology on disk.

use std::net::SocketAddr;

use super::news::{News, Stamp};
use super::{ASK, Agreement, AgreementOutput, Request};
use crate::time::Instant;
use crate::topology::Topology;

impl Agreement {
    /// Handles the first topology that no longer contains this node.
    pub(super) fn leave(&mut self, now: Instant, before: &Topology, after: &Topology) {
        self.has_left = true;
        let remaining = before.voters().filter(|node| after.by_node(*node).is_some());
        let is_needed = remaining.count() * 2 <= before.voters().count();
        // No member replies to the owner of a revoked key.
        if is_needed && !after.revoked.contains(&self.own.member.key) {
            self.hand_over_at = Some(now);
        } else {
            self.outputs.push_back(AgreementOutput::Left);
        }
    }

    /// Sends the latest topology to the voters and requests the one that they have persisted.
    pub(super) fn hand_over(&mut self, now: Instant) {
        let current = self.kept.current.as_ref().expect("a former member has a topology");
        for voter in current.voters().filter_map(|node| current.by_node(node)) {
            let (to, news) = (self.address_of(voter), News::Whole(Box::new(current.clone())));
            self.outputs.push_back(AgreementOutput::Ask(to, Request::Tell(news)));
            self.outputs.push_back(AgreementOutput::Ask(to, Request::Fetch(Stamp::NONE)));
        }
        self.hand_over_at = Some(now + ASK);
    }

    /// Handles a topology received in a reply, which proves that the sender has persisted it.
    pub(super) fn on_stored(&mut self, from: SocketAddr, topology: &Topology) {
        let is_known = self.hand_over_at.is_some()
            && topology.epoch >= self.stamp.epoch
            && topology.members.iter().any(|member| self.address_of(member) == from);
        if is_known {
            self.hand_over_at = None;
            self.outputs.push_back(AgreementOutput::Left);
        }
    }
}
