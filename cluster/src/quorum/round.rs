//! Counts the votes for one request of a [slot leader](crate::leader).

use smallvec::SmallVec;

use super::op::{OpError, Status, Targets};
use super::thresholds::JointQuorum;
use super::view::View;
use crate::model::NodeId;
use crate::wire::message::{Reason, RequestId};

/// A request to all replicas of a slot, which needs a majority of each replica set.
#[derive(Debug)]
pub struct Round {
    /// The ID of the request. IDs increase on each core.
    pub id: RequestId,
    pub(super) targets: Targets,
    pub(super) quorum: JointQuorum,
}

impl Round {
    /// Returns the reachable replicas to which the request must be sent, and marks it as sent. The
    /// `saturated` ones are left out as long as the others suffice.
    pub fn take_unsent(&mut self, view: &View, saturated: &[NodeId]) -> SmallVec<[NodeId; 5]> {
        let can_spare =
            !saturated.is_empty() && self.targets.can_spare(self.quorum, view, saturated);
        let mut unsent = SmallVec::new();
        for (node, status) in &mut self.targets.nodes {
            match *status {
                Status::Acked | Status::Refused(_) => {}
                _ if !view.reachable.contains(node) => *status = Status::Unsent,
                Status::Sent => {}
                _ if can_spare && saturated.contains(node) => *status = Status::Withheld,
                _ => {
                    *status = Status::Sent;
                    unsent.push(*node);
                }
            }
        }
        unsent
    }

    /// Counts a vote. Repeated votes and those of other nodes than replicas are ignored.
    pub fn on_vote(&mut self, from: NodeId) {
        self.targets.set_status(from, Status::Acked);
    }

    /// Records a rejection. After a temporary one, [`Round::take_unsent`] returns the replica again.
    pub fn on_refusal(&mut self, from: NodeId, reason: Reason) {
        if self.targets.awaits(from) {
            self.targets.set_status(from, Status::for_refusal(reason));
        }
    }

    /// Records that the request must be sent to `node` again, unless it has responded.
    pub fn on_lost(&mut self, node: NodeId) {
        self.on_refusal(node, Reason::Frozen);
    }

    /// Returns true if `node` has voted.
    pub fn has_voted(&self, node: NodeId) -> bool {
        self.targets.status(node) == Some(Status::Acked)
    }

    /// Returns true if a quorum has voted.
    pub fn has_quorum(&self) -> bool {
        self.targets.has_quorum(self.quorum, |it| it == Status::Acked)
    }

    /// Returns true if the replicas for which `is_member` holds form a quorum.
    pub fn is_quorum(&self, is_member: impl Fn(NodeId) -> bool) -> bool {
        self.targets
            .select(|node, _| is_member(node))
            .has_quorum(self.quorum, |it| it == Status::Acked)
    }

    /// Returns true if all replicas have voted.
    pub fn is_unanimous(&self) -> bool {
        self.targets.ack_count() == self.targets.nodes.len()
    }

    /// Returns true if a responsive replica may still vote.
    pub fn expects_votes(&self, view: &View) -> bool {
        self.pending().any(|node| view.is_responsive(node))
    }

    /// Returns the replicas that have been asked, and may still vote.
    pub fn pending(&self) -> impl Iterator<Item = NodeId> {
        self.targets.pending()
    }

    /// Returns the reason why no quorum can vote any more, or `None` if one can.
    pub fn error(&self) -> Option<OpError> {
        self.targets.quorum_error(self.quorum)
    }
}
