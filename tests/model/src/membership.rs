//! Slot migration and lost disks, after `cluster/src/topology/slots.rs` and
//! `cluster/src/anti_entropy/section.rs`.
//!
//! - **M1.** The slot gets a new epoch when a migration starts, completes or is cancelled, and
//!   before a replica that lost its disk handles any message. Nodes learn of it independently. A
//!   node ignores messages of other epochs. A new epoch ends its leadership and voids its passes.
//! - **M2.** A *quorum* is a majority of the current replicas and a majority of the next replicas.
//!   A new replica starts with an empty head and votes at once. A former replica deletes its store
//!   and its head.
//! - **M3.** A replica is *backfilled* when it has completed passes in this epoch with N - W + 1
//!   current replicas. If a peer had promised a term, it must also have applied a batch that was
//!   executed in this epoch, because passes do not carry open batches.
//! - **M4.** A replica that lost its disk is *recovering* until it is backfilled. It merges records
//!   and follows `Chosen`, but counts towards no quorum. That includes plain writes, because it has
//!   forgotten the term that P1 requires it to report.
//! - **M5.** A migration completes when the new replica is backfilled. The engine also requires a
//!   pass with the departing replica, for writes at `one`; the promises hold without it.

use crate::history::Milestone;
use crate::omission::Omission::*;
use crate::state::{Node, NodeId, Set, World};

impl World {
    /// M2, in the view of `me`.
    pub(crate) fn is_quorum(&self, me: NodeId, votes: Set) -> bool {
        let view = self.nodes[me].view;
        (votes.is_majority_of(view.current) || self.omits(NoCurrentMajority))
            && (votes.is_majority_of(view.next) || self.omits(NoNextMajority))
    }

    /// M4.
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

    /// M1 and M2.
    pub(crate) fn learn_topology(&mut self, me: NodeId) {
        let (view, node) = (self.topology, &mut self.nodes[me]);
        if node.view == view {
            return;
        }
        if !view.replicas().has(me) {
            *node = Node { clock: node.clock, ..Node::default() };
        }
        let leader = node.leader.filter(|_| node.view.epoch == view.epoch);
        *node = Node { view, leader, pass: None, compared: Set(0), has_seen_term: false, ..*node };
        self.note_floor(me);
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
            self.nodes[me] =
                Node { clock: self.nodes[me].clock, is_recovering: true, ..Node::default() };
            if !self.omits(LossKeepsEpoch) {
                self.start_epoch();
            }
            self.learn_topology(me);
        }
    }

    /// M3, M4 and M5. N is odd and W is a majority, so N - W + 1 is a majority too.
    pub(crate) fn report_backfill(&mut self, me: NodeId) {
        let Node { view, head, compared, has_seen_term, is_recovering, .. } = self.nodes[me];
        let has_records = compared.is_majority_of(view.current)
            || compared != Set(0) && self.omits(BackfillFromOnePeer);
        let has_batches = !has_seen_term
            || head.applied.epoch == view.epoch
            || self.omits(if is_recovering { RecoverWithoutBatch } else { MigrateWithoutBatch });
        if !has_records || !has_batches || view.epoch != self.topology.epoch {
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
