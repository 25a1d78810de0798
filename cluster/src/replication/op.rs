//! Operations on one key, and their outcomes.

use std::rc::Rc;

use smallvec::SmallVec;

use crate::model::{NodeId, Version};
use crate::mutation::{Archive, Draft};
use crate::time::Instant;
use crate::token::Token;
use crate::topology::replica_set::ReplicaSet;
use crate::wire::message::Reason;

use super::account::Charge;
use super::quorum::Quorum;

/// The number of an operation; unique on its core for as long as its node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u64);

/// The source of a sequence of operations, such as a connection. Its operations on one key take effect in the
/// order in which they began, even if it does not wait for each result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ClientId(pub u64);

/// The replicas that an operation waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// One replica.
    One,
    /// The number that the cluster is configured with, by default more than half.
    Quorum,
    /// This number of replicas.
    Count(u8),
    /// All replicas.
    All,
    /// More than half, in agreement: the key is a linearizable register.
    Linearizable,
}

/// The work of an operation.
#[derive(Clone, Debug)]
pub enum Work {
    /// Read the record of the key.
    Read,
    /// Write this value, whatever the key has.
    Write(Draft),
    /// Replace the record by the one that the driver computes from it, atomically.
    Change,
}

/// The driver's answer to [`CoordinatorOutput::Compute`](super::CoordinatorOutput::Compute).
#[derive(Clone, Debug)]
pub enum Computed {
    /// Keep the record as it is.
    Keep,
    /// Keep the record as it is, after a deletion found nothing to delete. A write that only a minority
    /// of the replicas holds must not appear later.
    KeepDeleted,
    /// Replace the record by this one.
    Put(Draft),
}

/// The end of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The operation was done.
    Acknowledged {
        /// True when it replaced a live value, as far as the replicas that have answered know.
        replaced: bool,
        /// The version of the record written, or of the record read if nothing was written.
        version: Version,
    },
    /// The operation was not done, and will not be.
    NotApplied(Why),
    /// The operation may have been done, or may take effect later.
    Unknown(Why),
}

/// Why an operation was not done, or may not have been.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Why {
    /// Too few replicas can be reached.
    #[error("{reachable} replicas can be reached and {needed} are needed")]
    TooFew {
        /// Replicas that can be reached.
        reachable: usize,
        /// Replicas that are needed.
        needed: usize,
    },
    /// The replicas did not answer in time.
    #[error("{answered} replicas have answered in time and {needed} are needed")]
    TimedOut {
        /// Replicas that have answered.
        answered: usize,
        /// Replicas that are needed.
        needed: usize,
    },
    /// A replica has refused the request.
    #[error("{}", describe(*.0))]
    Refused(Reason),
    /// Another change came between, and the order of the two cannot be known.
    #[error("another change of the key came between")]
    Contended,
    /// The node does not belong to a cluster.
    #[error("the node is not a member of a cluster yet")]
    NoCluster,
    /// This node's clock is ahead of the others'.
    #[error("this node's clock is ahead of most others'")]
    ClockAhead,
    /// Too few other members have shown their clocks since this node was started, or too little
    /// time has passed.
    #[error(
        "this node was just started, and does not know yet how its clock stands beside the others'"
    )]
    ClocksUnheard,
    /// This node has given out versions that are further ahead of its clock than the allowed drift.
    #[error("this node has given out versions that are too far ahead of its clock")]
    VersionsAhead,
    /// This node's clock is behind the others': its versions may be too old, and records that have
    /// expired for other nodes have not expired for it.
    #[error("this node's clock is behind most others'")]
    ClockBehind,
    /// Too many operations or bytes are under way.
    #[error("too many operations are under way")]
    Overloaded,
}

/// Describes a refusal in words.
const fn describe(reason: Reason) -> &'static str {
    match reason {
        Reason::Epoch | Reason::Frozen | Reason::NotMine => "the topology is being changed",
        Reason::Empty => "the replicas have lost their data",
        Reason::Behind => "the replicas may lack what they have acknowledged",
        Reason::Drift => "this node's clock is too far ahead",
        Reason::DiskFull => "the disk of the replicas is full",
        Reason::OutOfMemory => "the memory of the replicas is full",
        Reason::Failed => "the replicas cannot write, or read, their disks",
        Reason::Overloaded => "the replicas have more to do than they can",
    }
}

/// The state of one replica in an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    /// The replica could not be reached yet.
    Unsent,
    /// The replica is to be asked again later: its topology differs, or is being changed.
    Again(Reason),
    Asked,
    Yes,
    No(Reason),
    Outbid,
    /// The replica has discarded a plain write for a newer record, which may have been acknowledged before the
    /// write began.
    Superseded,
    /// The replica was asked, and will not answer.
    Lost,
}

impl Status {
    /// True when the replica has said yes, or still may.
    pub(super) const fn is_hopeful(self) -> bool {
        matches!(self, Self::Yes | Self::Asked | Self::Again(_))
    }

    /// True when the replica would accept a larger version.
    pub(super) const fn is_conflict(self) -> bool {
        matches!(self, Self::Outbid | Self::Superseded)
    }
}

/// The replicas of an operation's key.
#[derive(Clone, Debug, Default)]
pub(super) struct Targets {
    pub(super) nodes: SmallVec<[(NodeId, Status); 5]>,
    /// The first `present_count` nodes are the present set; bits of `next` mark those in the next set.
    present_count: usize,
    next: u32,
    /// See [`ReplicaSet::since`].
    since: u64,
}

impl Targets {
    pub(super) fn new(set: &ReplicaSet) -> Self {
        assert!(!set.nodes().is_empty(), "a slot has a replica");
        Self {
            nodes: set.nodes().iter().map(|node| (*node, Status::Unsent)).collect(),
            present_count: set.present().len(),
            next: set.next_bits(),
            since: set.since(),
        }
    }

    /// Only `node` of the set, which must have a whole copy.
    pub(super) fn only(node: NodeId, set: &ReplicaSet) -> Self {
        assert!(set.present().contains(&node), "a whole copy answers alone");
        Self::new(&ReplicaSet::stable([node].into_iter().collect(), set.since()))
    }

    /// The epoch that requests to these replicas refer to.
    pub(super) const fn since(&self) -> u64 {
        self.since
    }

    pub(super) fn set(&mut self, node: NodeId, status: Status) -> bool {
        let Some(entry) = self.nodes.iter_mut().find(|it| it.0 == node) else { return false };
        entry.1 = status;
        true
    }

    pub(super) fn status(&self, node: NodeId) -> Option<Status> {
        self.nodes.iter().find(|it| it.0 == node).map(|it| it.1)
    }

    pub(super) fn count(&self, is: impl Fn(Status) -> bool) -> usize {
        self.nodes.iter().filter(|it| is(it.1)).count()
    }

    /// The first set with too few replicas for the quorum, as the count of those that match and the
    /// count needed; `None` when both sets have enough.
    #[inline]
    pub(super) fn lack(
        &self,
        quorum: Quorum,
        is: impl Fn(Status) -> bool,
    ) -> Option<(usize, usize)> {
        let (mut present, mut next) = (0, 0);
        for (at, (_, status)) in self.nodes.iter().enumerate() {
            if is(*status) {
                present += usize::from(at < self.present_count);
                next += (self.next >> at & 1) as usize;
            }
        }
        if present < quorum.present {
            return Some((present, quorum.present));
        }
        (next < quorum.next).then_some((next, quorum.next))
    }

    /// Reason why an operation has failed whose time is up.
    pub(super) fn timed_out(&self, quorum: Quorum) -> Why {
        match (self.refusal(), self.lack(quorum, |it| it == Status::Yes)) {
            (Some(reason), _) => Why::Refused(reason),
            (None, Some((answered, needed))) => Why::TimedOut { answered, needed },
            // Enough have answered: the time has passed between two tries.
            (None, None) => Why::Contended,
        }
    }

    pub(super) fn yes(&self) -> usize {
        self.count(|it| it == Status::Yes)
    }

    /// True when a replica may have done the operation, or still may.
    pub(super) fn may_be_done(&self) -> bool {
        self.count(|it| matches!(it, Status::Yes | Status::Asked | Status::Lost)) > 0
    }

    /// The last refusal, if there was one.
    pub(super) fn refusal(&self) -> Option<Reason> {
        self.nodes.iter().rev().find_map(|it| match it.1 {
            Status::No(reason) | Status::Again(reason) => Some(reason),
            _ => None,
        })
    }

    pub(super) fn wants_again(&self) -> bool {
        self.count(|it| matches!(it, Status::Again(_))) > 0
    }

    pub(super) fn is_settled(&self) -> bool {
        self.count(|it| matches!(it, Status::Asked | Status::Again(_))) == 0
    }
}

/// Fields that all operations have.
#[derive(Clone, Debug)]
pub(super) struct Common {
    pub(super) token: Token,
    pub(super) key: Rc<[u8]>,
    pub(super) client: ClientId,
    pub(super) level: Level,
    pub(super) until: Instant,
    /// The charge for the key and for the value of the request.
    pub(super) charge: Option<Rc<Charge>>,
}

/// A record as a replica has returned it.
#[derive(Clone, Debug)]
pub(super) struct ReplicaCopy {
    pub(super) from: NodeId,
    pub(super) rank: Rank,
    pub(super) is_sure: bool,
    pub(super) record: Option<Archive>,
    pub(super) charge: Option<Rc<Charge>>,
}

/// Decides between two copies of a key: the newer version wins, and of equal versions the copy
/// whose value was not freed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub(super) version: Version,
    pub(super) has_value: bool,
}

/// The newest record that replicas have returned. Of equal ones only the first was kept whole.
pub(super) fn newest(told: &[ReplicaCopy]) -> Option<&ReplicaCopy> {
    told.iter().rev().max_by_key(|it| (it.rank, it.record.is_some()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: Status = Status::No(Reason::DiskFull);
    const MOVED: Status = Status::Again(Reason::Epoch);

    fn set(nodes: &[u16]) -> ReplicaSet {
        ReplicaSet::stable(nodes.iter().map(|node| NodeId(*node)).collect(), 1)
    }

    fn targets(known: &[(u16, Status)]) -> Targets {
        let nodes: Vec<u16> = known.iter().map(|(node, _)| *node).collect();
        let mut targets = Targets::new(&set(&nodes));
        for (node, status) in known {
            targets.set(NodeId(*node), *status);
        }
        targets
    }

    #[test]
    fn replica_counts_by_what_is_known_of_it() {
        // The columns: said yes, may say yes, may have done it, is settled, is to be asked again.
        let table = [
            (Status::Unsent, [false, false, false, true, false]),
            (MOVED, [false, true, false, false, true]),
            (Status::Asked, [false, true, true, false, false]),
            (Status::Yes, [true, true, true, true, false]),
            (FULL, [false, false, false, true, false]),
            (Status::Outbid, [false, false, false, true, false]),
            (Status::Lost, [false, false, true, true, false]),
        ];
        for (status, [yes, hope, may_be_done, is_settled, wants_again]) in table {
            let one = targets(&[(1, Status::Unsent), (2, status)]);
            let hopes = one.count(Status::is_hopeful);
            assert_eq!((one.yes(), hopes), (yes.into(), hope.into()), "{status:?}");
            assert_eq!(one.may_be_done(), may_be_done, "{status:?}");
            assert_eq!(one.is_settled(), is_settled, "{status:?}");
            assert_eq!(one.wants_again(), wants_again, "{status:?}");
        }
    }

    /// A quorum is one of both sets and the set that lacks it is told.
    #[test]
    fn joint_quorum_names_the_lacking_set() {
        let nodes = |numbers: [u16; 3]| numbers.map(NodeId);
        let mut moving = Targets::new(&ReplicaSet::moving(&nodes([1, 2, 3]), &nodes([2, 3, 4]), 1));
        let quorum = Quorum { present: 2, next: 2 };
        let mut lack_with = |node, lack| {
            moving.set(NodeId(node), Status::Yes);
            assert_eq!(moving.lack(quorum, |it| it == Status::Yes), lack);
        };
        lack_with(1, Some((1, 2)));
        lack_with(2, Some((1, 2)));
        lack_with(4, None);
        moving.set(NodeId(4), Status::Asked);
        assert_eq!(moving.lack(quorum, |it| it == Status::Yes), Some((1, 2)), "of the next set");
        moving.set(NodeId(1), Status::Lost);
        moving.set(NodeId(3), Status::Yes);
        assert_eq!(moving.lack(quorum, |it| it == Status::Yes), None, "those two are in both");
    }

    /// Of two sets the one that was too slow is counted.
    #[test]
    fn timeout_counts_the_slower_set() {
        let nodes = |numbers: [u16; 3]| numbers.map(NodeId);
        let set = ReplicaSet::moving(&nodes([1, 2, 3]), &nodes([3, 4, 5]), 1);
        let quorum = Quorum { present: 2, next: 2 };
        let why = |known: &[(u16, Status)]| {
            let mut moving = Targets::new(&set);
            known.iter().for_each(|(node, status)| assert!(moving.set(NodeId(*node), *status)));
            moving.timed_out(quorum)
        };
        let timed_out = |answered| Why::TimedOut { answered, needed: 2 };
        assert_eq!(why(&[(1, Status::Yes), (2, Status::Yes)]), timed_out(0), "of the next set");
        assert_eq!(why(&[(1, Status::Yes), (4, Status::Yes), (5, Status::Yes)]), timed_out(1));
        assert_eq!(why(&[(1, Status::Yes), (2, Status::Lost)]), timed_out(1));
        assert_eq!(why(&[(1, Status::Yes), (4, FULL)]), Why::Refused(Reason::DiskFull));
    }

    #[test]
    fn last_refusal_is_told_in_words() {
        assert_eq!(targets(&[(1, Status::Yes), (2, Status::Outbid)]).refusal(), None);
        let refused = targets(&[(1, MOVED), (2, FULL), (3, Status::Yes)]);
        assert_eq!(refused.refusal(), Some(Reason::DiskFull));
        assert_eq!(targets(&[(1, FULL), (2, MOVED)]).refusal(), Some(Reason::Epoch));
        let told = Why::Refused(Reason::DiskFull).to_string();
        assert_eq!(told, "the disk of the replicas is full");
    }

    #[test]
    fn first_equal_copy_counts_as_newest() {
        let told = |from, number| {
            let version = Version { timestamp: crate::model::Timestamp(number), node: NodeId(1) };
            let rank = Rank { version, has_value: true };
            ReplicaCopy { from: NodeId(from), rank, is_sure: true, record: None, charge: None }
        };
        let told = [told(1, 4), told(2, 5), told(3, 5)];
        assert_eq!(newest(&told).map(|it| it.from), Some(NodeId(2)));
        assert!(newest(&[]).is_none());
    }
}
