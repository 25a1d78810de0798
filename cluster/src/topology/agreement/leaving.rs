//! The end of a membership.
//!
//! A change is decided by a majority of the voters before it. When one of two voters leaves, the other one is no such
//! majority: if it crashes before it has stored the decision, only the node that has left can tell it. So that node
//! stays until a remaining voter has the new topology on disk.

use std::net::SocketAddr;

use super::news::{News, Stamp};
use super::{ASK, Agreement, AgreementOutput, Request};
use crate::time::Instant;
use crate::topology::Topology;

impl Agreement {
    /// Handles the first topology without this node.
    pub(super) fn leave(&mut self, now: Instant, before: &Topology, after: &Topology) {
        self.has_left = true;
        let remaining = before.voters().filter(|node| after.by_node(*node).is_some());
        let is_needed = remaining.count() * 2 <= before.voters().count();
        // No member answers the owner of a revoked key.
        if is_needed && !after.revoked.contains(&self.own.member.key) {
            self.hand_over_at = Some(now);
        } else {
            self.outputs.push_back(AgreementOutput::Left);
        }
    }

    /// Tells the voters the latest topology, and asks for the one that they have stored.
    pub(super) fn hand_over(&mut self, now: Instant) {
        let current = self.kept.current.as_ref().expect("a former member has a topology");
        for voter in current.voters().filter_map(|node| current.by_node(node)) {
            let (to, news) = (self.address_of(voter), News::Whole(Box::new(current.clone())));
            self.outputs.push_back(AgreementOutput::Ask(to, Request::Tell(news)));
            self.outputs.push_back(AgreementOutput::Ask(to, Request::Ask(Stamp::NONE)));
        }
        self.hand_over_at = Some(now + ASK);
    }

    /// Notes the topology that another node has answered with, and so has stored.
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
