//! Slot migration and lost disks, after `cluster/src/topology/slots.rs` and
//! `cluster/src/anti_entropy/section.rs`.
//!
//! The slot gets a new epoch when a migration starts or ends, and when a replica loses its disk.

use crate::history::Milestone;
use crate::omission::Omission::*;
use crate::state::{Node, NodeId, Set, World};

impl World {
    /// M1, in the view of `me`.
    pub(crate) fn is_quorum(&self, me: NodeId, votes: Set) -> bool {
        let view = self.nodes[me].view;
        (votes.is_majority_of(view.current) || self.omits(NoCurrentMajority))
            && (votes.is_majority_of(view.next) || self.omits(NoNextMajority))
    }

    /// M1.
    pub(crate) fn can_vote(&self, me: NodeId) -> bool {
        !self.nodes[me].is_recovering || self.omits(RecoveringVotes)
    }

    pub(crate) fn is_stable(&self) -> bool {
        !self.topology.is_migrating() && !self.nodes.iter().any(|it| it.is_recovering)
    }

    fn start_epoch(&mut self) {
        self.topology.epoch += 1;
        self.start_round();
        self.nodes.iter_mut().for_each(|it| it.part = None);
    }

    /// C1. A former replica deletes its store and its head.
    pub(crate) fn learn_topology(&mut self, me: NodeId) {
        let (view, node) = (self.topology, &mut self.nodes[me]);
        if node.view == view {
            return;
        }
        if !view.replicas().has(me) {
            *node = Node { clock: node.clock, ..Node::default() };
        }
        if node.view.epoch != view.epoch {
            node.end_term();
        }
        if node.view.fence != view.fence {
            node.fence_learned_at = self.now;
        }
        (node.view, node.pass, node.compared) = (view, None, Set(0));
        self.nodes[me].floor = self.new_version(me);
    }

    /// Starts to replace `departing` by the spare member. Cancels the migration if `departing` is
    /// the new replica.
    pub(crate) fn migrate(&mut self, departing: NodeId) {
        let next = Set(u8::MAX).filter(|it| it < self.nodes.len() && it != departing);
        if next != self.topology.next {
            self.topology.next = next;
            self.start_epoch();
            self.history.reach(Milestone::MigrationCancelled, !self.topology.is_migrating());
        }
    }

    /// Erases a disk, unless W replicas would then be recovering: the premise of promise 1.
    pub(crate) fn lose_disk(&mut self, me: NodeId) {
        let replicas = self.topology.replicas();
        let lost = (0..self.nodes.len()).filter(|it| *it == me || self.nodes[*it].is_recovering);
        if replicas.has(me) && 2 * lost.count() < self.topology.current.iter().count() {
            let lost = self.nodes.iter().map(|it| it.clock).max().unwrap_or_default();
            self.nodes[me] =
                Node { clock: self.nodes[me].clock, lost, is_recovering: true, ..Node::default() };
            self.start_epoch();
            self.learn_topology(me);
        }
    }

    /// Completes a recovery or a migration after passes with a majority in this epoch.
    pub(crate) fn report_backfill(&mut self, me: NodeId) {
        let Node { view, head, compared, is_recovering, .. } = self.nodes[me];
        let has_records = compared.is_majority_of(view.current)
            || compared != Set(0) && self.omits(BackfillFromOnePeer);
        let has_seen_term = head.promised.counter > 0;
        if !has_records || view.epoch != self.topology.epoch {
            return;
        }

        if is_recovering {
            self.nodes[me].is_recovering = false;
            self.history.reach(Milestone::RecoveredWithLeader, has_seen_term);
            self.history.reach(Milestone::RecoveredWhileMigrating, view.is_migrating());
        } else if !view.current.has(me) {
            self.topology.current = view.next;
            self.start_epoch();
            self.history.reach(Milestone::MigratedWithLeader, has_seen_term);
            self.history.reach(Milestone::MigratedWithoutLeader, !has_seen_term);
        }
    }
}
