//! Single-key operations, their outcomes, and the status of their requests to each replica.

use crate::model::archive::Unaligned;
use rkyv::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::account::Charge;
use super::thresholds::JointQuorum;
use super::view::View;
use crate::model::mutation::{Archive, Draft};
use crate::model::time::Instant;
use crate::model::token::Token;
use crate::model::{NodeId, Version};
use crate::topology::replica_set::{ReplicaSet, majority};
use crate::wire::message::Reason;

/// The ID of an operation. It is unique on its core for the lifetime of the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u64);

/// Identifies a source of operations, such as a connection. Its operations on one key take effect
/// in the order in which they started, even if they are pipelined. A read may see a later write,
/// unless the driver delays that write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub u64);

/// The consistency level: how many replicas an operation waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// One replica.
    One,
    /// The configured quorum size, by default a majority.
    Quorum,
    /// This number of replicas.
    Count(u8),
    /// All replicas.
    All,
    /// A majority, with consensus. The key behaves as a linearizable register.
    Linearizable,
}

/// The kind of an operation.
#[derive(Clone, Debug)]
pub enum OpKind {
    /// Read the record of the key.
    Read,
    /// Like `Read`, when the local replica has just given this [reply](crate::wire::message::ReplyKind::Found).
    /// Other replicas then return their record only if it is newer.
    Verify {
        /// The key's version in the open batch, or zero.
        pending: Version,
        /// The local record.
        record: Option<Archive>,
        /// A peer whose reply the driver passes to [`Coordinator::adopt_reply`](super::Coordinator::adopt_reply) next.
        asked: Option<NodeId>,
    },
    /// Write this value unconditionally.
    Write(Draft),
    /// Wait until a write quorum has this version or a newer one, and read the record.
    Await(Version),
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The operation took effect.
    Acknowledged {
        /// True if it replaced a live value on any replica that replied.
        replaced: bool,
        /// The version of the record written, or of the record read if nothing was written.
        version: Version,
    },
    /// The operation did not take effect and never will.
    NotApplied(OpError),
    /// The operation may have taken effect, or may still do so.
    Unknown(OpError),
}

/// The reason why an operation failed or has an unknown outcome.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, rkyv::Archive, Serialize, Deserialize,
)]
#[non_exhaustive]
pub enum OpError {
    /// Too few replicas are reachable.
    #[error("{reachable} replicas can be reached and {needed} are needed")]
    TooFew {
        /// Number of reachable replicas.
        #[rkyv(with = Unaligned)]
        reachable: usize,
        /// Number of replicas required.
        #[rkyv(with = Unaligned)]
        needed: usize,
    },
    /// Too few replicas replied in time.
    #[error("{answered} replicas replied in time and {needed} are needed")]
    TimedOut {
        /// Number of replicas that replied.
        #[rkyv(with = Unaligned)]
        answered: usize,
        /// Number of replicas required.
        #[rkyv(with = Unaligned)]
        needed: usize,
    },
    /// A replica rejected the request.
    #[error("{}", refusal_message(*.0))]
    Refused(Reason),
    /// A concurrent write intervened, and the order of the two cannot be determined.
    #[error("a concurrent write to the key intervened")]
    Contended,
    /// The node does not belong to a cluster.
    #[error("the node is not a member of a cluster yet")]
    NoCluster,
    /// This node's clock is ahead of most other members' clocks.
    #[error("this node's clock is ahead of most others'")]
    ClockAhead,
    /// Since this node started, too few members have reported their clocks, or too little time has
    /// passed.
    #[error(
        "this node has just started and has not yet checked its clock against the other members"
    )]
    ClocksUnheard,
    /// This node has issued versions that are ahead of its clock by more than the allowed drift.
    #[error("this node has issued versions that are too far ahead of its clock")]
    VersionsAhead,
    /// This node's clock is behind most other members' clocks. Its versions may be too old, and it
    /// considers records live that have expired on other nodes.
    #[error("this node's clock is behind most others'")]
    ClockBehind,
    /// Too many operations or bytes are in flight.
    #[error("too many operations are in flight")]
    Overloaded,
    /// No leader of the key's slot completed the operation in time.
    #[error("no leader of the slot reached a majority of its replicas in time")]
    NoLeader,
    /// The leader was still running a long command on the slot when the request timed out.
    #[error("a long command on the slot did not finish within the request timeout")]
    LongCommand,
}

impl OpError {
    /// Returns true if the replicas or their leader were too slow.
    pub const fn is_timeout(self) -> bool {
        matches!(self, Self::TimedOut { .. } | Self::NoLeader | Self::Refused(Reason::Frozen))
    }

    /// Returns true if the memory or the disks of the replicas are full.
    pub const fn is_lack_of_space(self) -> bool {
        matches!(self, Self::Refused(Reason::DiskFull | Reason::OutOfMemory))
    }
}

const fn refusal_message(reason: Reason) -> &'static str {
    match reason {
        Reason::Epoch | Reason::NotReplica => "the topology is being changed",
        Reason::Frozen => {
            "the replicas are behind with their writes, or the topology is being changed"
        }
        Reason::Empty => "the replicas have lost their data",
        Reason::Recovering => "the replicas are recovering and may be missing acknowledged writes",
        Reason::Drift => "this node's clock is too far ahead",
        Reason::DiskFull => "the disk of the replicas is full",
        Reason::OutOfMemory => "the memory of the replicas is full",
        Reason::Failed => "the replicas cannot read or write their disks",
        Reason::Overloaded => "the replicas are overloaded",
        Reason::TooLarge => "the write is too large for the replicas",
    }
}

/// The state of one replica in an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    /// The request has not been sent, because the replica has not been reachable or needed.
    Unsent,
    /// The request must be retried later, because the replica's topology differs or is changing.
    RetryPending(Reason),
    /// The request is held back, because the replica's link is saturated and the others suffice for now.
    Withheld,
    /// The request was sent, and its reply is outstanding.
    Sent,
    /// The replica counts towards the quorum.
    Acked,
    /// The replica has rejected the request, and a retry would not help.
    Refused(Reason),
    /// The replica accepts only higher versions.
    Preempted,
    /// The replica discarded a plain write in favor of a newer record, which may have been
    /// acknowledged before the write started.
    Superseded,
    /// The request was sent, but no reply will arrive.
    Lost,
}

impl Status {
    /// Rejections that a topology change causes are retried. All others are final.
    pub(super) const fn for_refusal(reason: Reason) -> Self {
        match reason {
            Reason::Epoch | Reason::Frozen | Reason::NotReplica => Self::RetryPending(reason),
            _ => Self::Refused(reason),
        }
    }

    /// Returns true if the replica has acknowledged the request or still may.
    pub(super) const fn may_ack(self) -> bool {
        matches!(self, Self::Acked) || self.is_pending()
    }

    /// Returns true if a reply or a retry is outstanding.
    pub(super) const fn is_pending(self) -> bool {
        matches!(self, Self::Sent | Self::RetryPending(_) | Self::Withheld)
    }

    /// Returns true if the replica would accept a higher version.
    pub(super) const fn is_conflict(self) -> bool {
        matches!(self, Self::Preempted | Self::Superseded)
    }
}

/// A set has only `count` of the `needed` replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shortfall {
    pub(super) count: usize,
    pub(super) needed: usize,
}

/// The replicas of an operation's key, each with the status of its request.
#[derive(Clone, Debug, Default)]
pub(super) struct Targets {
    pub(super) nodes: SmallVec<[(NodeId, Status); 5]>,
    /// The current set is a prefix of `nodes` with this length.
    current_count: usize,
    /// Bit `n` is set if `nodes[n]` is in the next set.
    next_mask: u32,
    /// True if the slot has no other replica, targeted or not.
    pub(super) is_sole_replica: bool,
    /// See [`ReplicaSet::epoch`].
    epoch: u64,
}

impl Targets {
    #[inline(always)]
    pub(super) fn new(set: &ReplicaSet) -> Self {
        assert!(!set.nodes().is_empty(), "a slot has a replica");
        let unsent = |node: &NodeId| (*node, Status::Unsent);
        let mut inline = [unsent(&NodeId(0)); 5];
        let nodes = if set.nodes().len() <= inline.len() {
            inline.iter_mut().zip(set.nodes()).for_each(|(entry, node)| entry.0 = *node);
            SmallVec::from_buf_and_len(inline, set.nodes().len())
        } else {
            set.nodes().iter().map(unsent).collect()
        };
        Self {
            nodes,
            current_count: set.current().len(),
            next_mask: set.next_mask(),
            is_sole_replica: set.nodes().len() == 1,
            epoch: set.epoch(),
        }
    }

    /// Targets only `node`, which must be in the current set.
    pub(super) fn single(node: NodeId, set: &ReplicaSet) -> Self {
        assert!(set.current().contains(&node), "a sole target is a current replica");
        Self {
            nodes: smallvec::smallvec![(node, Status::Unsent)],
            current_count: 1,
            next_mask: 0,
            is_sole_replica: set.nodes().len() == 1,
            epoch: set.epoch(),
        }
    }

    /// Returns the epoch that requests to these replicas refer to.
    pub(super) const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Ignores a node that is not a target.
    #[inline]
    pub(super) fn set_status(&mut self, node: NodeId, status: Status) {
        if let Some((_, stored)) = self.nodes.iter_mut().find(|(target, _)| *target == node) {
            *stored = status;
        }
    }

    /// Marks every request as unsent.
    pub(super) fn reset(&mut self) {
        self.nodes.iter_mut().for_each(|(_, status)| *status = Status::Unsent);
    }

    #[inline]
    pub(super) fn status(&self, node: NodeId) -> Option<Status> {
        self.nodes.iter().find(|(target, _)| *target == node).map(|(_, status)| *status)
    }

    /// Returns true if the reply of `node` is outstanding.
    #[inline]
    pub(super) fn awaits(&self, node: NodeId) -> bool {
        self.status(node) == Some(Status::Sent)
    }

    pub(super) fn count(&self, predicate: impl Fn(Status) -> bool) -> usize {
        self.nodes.iter().filter(|(_, status)| predicate(*status)).count()
    }

    /// Returns true if the replicas matching `predicate` form a quorum in both sets.
    #[inline]
    pub(super) fn has_quorum(
        &self,
        quorum: JointQuorum,
        predicate: impl Fn(Status) -> bool,
    ) -> bool {
        self.shortfall(quorum, predicate).is_none()
    }

    /// Returns the shortfall of the first set in which the matching replicas are not a quorum.
    #[inline(always)]
    pub(super) fn shortfall(
        &self,
        quorum: JointQuorum,
        predicate: impl Fn(Status) -> bool,
    ) -> Option<Shortfall> {
        let (mut current, mut next) = (0, 0);
        for (index, (_, status)) in self.nodes.iter().enumerate() {
            if predicate(*status) {
                current += usize::from(index < self.current_count);
                next += (self.next_mask >> index & 1) as usize;
            }
        }
        if current < quorum.current {
            return Some(Shortfall { count: current, needed: quorum.current });
        }
        (next < quorum.next).then_some(Shortfall { count: next, needed: quorum.next })
    }

    /// Returns the reason why this attempt can no longer reach its quorum, or `None` if it can.
    #[inline]
    pub(super) fn quorum_error(&self, quorum: JointQuorum) -> Option<OpError> {
        let Shortfall { count, needed } = self.shortfall(quorum, Status::may_ack)?;
        let too_few = OpError::TooFew { reachable: count, needed };
        Some(self.last_refusal().map_or(too_few, OpError::Refused))
    }

    /// Returns true if the quorum depends on replicas to which the request has yet to be sent.
    pub(super) fn is_stranded(&self, quorum: JointQuorum) -> bool {
        self.quorum_error(quorum).is_some_and(|it| !it.is_lack_of_space())
            && self.has_quorum(quorum, |it| !matches!(it, Status::Refused(_) | Status::Lost))
    }

    pub(super) fn timeout_error(&self, quorum: JointQuorum) -> OpError {
        match (self.last_refusal(), self.shortfall(quorum, |it| it == Status::Acked)) {
            (Some(reason), _) => OpError::Refused(reason),
            (None, Some(acks)) => OpError::TimedOut { answered: acks.count, needed: acks.needed },
            // Enough replicas replied, so the deadline passed between two attempts.
            (None, None) => OpError::Contended,
        }
    }

    /// Returns a copy in which exactly the replicas that match `predicate` have acknowledged.
    pub(super) fn select(&self, predicate: impl Fn(NodeId, Status) -> bool) -> Self {
        let select = |&(node, status)| {
            (node, if predicate(node, status) { Status::Acked } else { Status::Unsent })
        };
        Self { nodes: self.nodes.iter().map(select).collect(), ..*self }
    }

    /// Returns the quorum that consists of a majority of each set.
    pub(super) const fn majority(&self) -> JointQuorum {
        JointQuorum {
            current: majority(self.current_count),
            next: majority(self.next_mask.count_ones() as usize),
        }
    }

    /// Returns the number of replicas, without those to which the slot is migrating.
    pub(super) const fn current_count(&self) -> usize {
        self.current_count
    }

    /// Returns the replicas whose reply or retry is outstanding.
    pub(super) fn pending(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().filter(|(_, it)| it.is_pending()).map(|(node, _)| *node)
    }

    /// Returns true if the request is about to have its quorum without these `peers`.
    #[cold]
    pub(super) fn can_spare(&self, quorum: JointQuorum, view: &View, peers: &[NodeId]) -> bool {
        let others = self.select(|node, status| {
            !peers.contains(&node)
                && view.is_responsive(node)
                && matches!(status, Status::Unsent | Status::Sent | Status::Acked)
        });
        // A request that outlasts its quorum waits for one of those peers, which leads its slot.
        others.has_quorum(quorum, |it| it == Status::Acked)
            && !self.has_quorum(quorum, |it| it == Status::Acked)
    }

    pub(super) fn ack_count(&self) -> usize {
        self.count(|it| it == Status::Acked)
    }

    /// Returns true if a replica may have applied the operation or still may.
    pub(super) fn may_be_applied(&self) -> bool {
        self.count(|it| matches!(it, Status::Acked | Status::Sent | Status::Lost)) > 0
    }

    pub(super) fn last_refusal(&self) -> Option<Reason> {
        self.nodes.iter().rev().find_map(|&(_, status)| match status {
            Status::Refused(reason) | Status::RetryPending(reason) => Some(reason),
            _ => None,
        })
    }

    pub(super) fn needs_retry(&self) -> bool {
        self.count(|it| matches!(it, Status::RetryPending(_) | Status::Withheld)) > 0
    }

    /// Returns true if no reply or retry is outstanding.
    pub(super) fn is_complete(&self) -> bool {
        self.pending().next().is_none()
    }
}

/// Fields common to all operations.
#[derive(Debug)]
pub(super) struct OpMeta {
    pub(super) token: Token,

    pub(super) client: ClientId,
    pub(super) level: Level,
    /// Its start, plus the time that it has spent in the queue of a leader.
    pub(super) started_at: Instant,
    pub(super) deadline: Instant,
    /// True if it waits for replicas that are unreachable.
    pub(super) is_patient: bool,
    /// The memory charge for the key, and for the value that is written or was read.
    pub(super) charge: Option<Charge>,
}

impl OpMeta {
    /// Returns the status of a replica whose reply will not arrive.
    pub(super) const fn status_after_loss(&self) -> Status {
        if self.is_patient { Status::Unsent } else { Status::Lost }
    }
}

/// Orders the replicas' records for a key. The newer version wins, and for equal versions, the
/// record whose value was not freed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub(super) version: Version,
    pub(super) has_value: bool,
}

#[cfg(test)]
pub(super) mod tests {
    use super::Status::Acked;
    use super::*;

    const FULL: Status = Status::Refused(Reason::DiskFull);
    const STALE_EPOCH: Status = Status::RetryPending(Reason::Epoch);

    pub(in crate::quorum) fn op_meta(level: Level) -> OpMeta {
        let client = ClientId::default();
        OpMeta {
            token: Token::MIN,
            client,
            level,
            started_at: Instant::ZERO,
            deadline: Instant::ZERO,
            is_patient: false,
            charge: None,
        }
    }

    pub(in crate::quorum) fn stable_set(nodes: &[u16], epoch: u64) -> ReplicaSet {
        ReplicaSet::stable(nodes.iter().copied().map(NodeId).collect(), epoch)
    }

    /// Returns nodes 1 to 3 in epoch 1, each with a request outstanding.
    pub(in crate::quorum) fn sent_targets() -> Targets {
        targets(&[1, 2, 3].map(|node| (node, Status::Sent)))
    }

    fn targets(statuses: &[(u16, Status)]) -> Targets {
        let nodes: Vec<u16> = statuses.iter().map(|(node, _)| *node).collect();
        let mut targets = Targets::new(&stable_set(&nodes, 1));
        for (node, status) in statuses {
            targets.set_status(NodeId(*node), *status);
        }
        targets
    }

    #[test]
    fn replica_status_determines_counts() {
        // Columns: acknowledged, may acknowledge, may have applied, is complete, needs a retry.
        let table = [
            (Status::Unsent, [false, false, false, true, false]),
            (STALE_EPOCH, [false, true, false, false, true]),
            (Status::Sent, [false, true, true, false, false]),
            (Acked, [true, true, true, true, false]),
            (FULL, [false, false, false, true, false]),
            (Status::Preempted, [false, false, false, true, false]),
            (Status::Lost, [false, false, true, true, false]),
        ];
        for (status, [is_acked, may_ack, may_be_applied, is_complete, needs_retry]) in table {
            let one = targets(&[(1, Status::Unsent), (2, status)]);
            assert_eq!(one.ack_count(), usize::from(is_acked), "{status:?}");
            assert_eq!(one.count(Status::may_ack), usize::from(may_ack), "{status:?}");
            assert_eq!(one.may_be_applied(), may_be_applied, "{status:?}");
            assert_eq!(one.is_complete(), is_complete, "{status:?}");
            assert_eq!(one.needs_retry(), needs_retry, "{status:?}");
        }
    }

    /// A joint quorum needs both sets, and the result names the set that falls short.
    #[test]
    fn joint_quorum_reports_the_short_set() {
        let nodes = |numbers: [u16; 3]| numbers.map(NodeId);
        let mut joint = Targets::new(&ReplicaSet::joint(&nodes([1, 2, 3]), &nodes([2, 3, 4]), 1));
        let quorum = JointQuorum { current: 2, next: 2 };
        let mut shortfall_after = |node, status| {
            joint.set_status(NodeId(node), status);
            joint.shortfall(quorum, |it| it == Acked)
        };
        let one_short = Some(Shortfall { count: 1, needed: 2 });
        assert_eq!(shortfall_after(1, Acked), one_short);
        assert_eq!(shortfall_after(2, Acked), one_short);
        assert_eq!(shortfall_after(4, Acked), None);
        assert_eq!(shortfall_after(4, Status::Sent), one_short, "the next set is short");
        shortfall_after(1, Status::Lost);
        assert_eq!(shortfall_after(3, Acked), None, "nodes 2 and 3 are in both sets");
    }

    #[test]
    fn timeout_counts_the_slower_set() {
        let nodes = |numbers: [u16; 3]| numbers.map(NodeId);
        let set = ReplicaSet::joint(&nodes([1, 2, 3]), &nodes([3, 4, 5]), 1);
        let quorum = JointQuorum { current: 2, next: 2 };
        let error = |statuses: &[(u16, Status)]| {
            let mut joint = Targets::new(&set);
            for &(node, status) in statuses {
                joint.set_status(NodeId(node), status);
                assert_eq!(joint.status(NodeId(node)), Some(status));
            }
            joint.timeout_error(quorum)
        };
        let timed_out = |answered| OpError::TimedOut { answered, needed: 2 };
        assert_eq!(error(&[(1, Acked), (2, Acked)]), timed_out(0), "of the next set");
        assert_eq!(error(&[(1, Acked), (4, Acked), (5, Acked)]), timed_out(1));
        assert_eq!(error(&[(1, Acked), (2, Status::Lost)]), timed_out(1));
        assert_eq!(error(&[(1, Acked), (4, FULL)]), OpError::Refused(Reason::DiskFull));
    }

    #[test]
    fn last_refusal_determines_the_message() {
        assert_eq!(targets(&[(1, Acked), (2, Status::Preempted)]).last_refusal(), None);
        let refused = targets(&[(1, STALE_EPOCH), (2, FULL), (3, Acked)]);
        assert_eq!(refused.last_refusal(), Some(Reason::DiskFull));
        assert_eq!(targets(&[(1, FULL), (2, STALE_EPOCH)]).last_refusal(), Some(Reason::Epoch));
        let reported = OpError::Refused(Reason::DiskFull).to_string();
        assert_eq!(reported, "the disk of the replicas is full");
    }
}
