//! Quorum read: returns the newest record among R distinct replicas or, for a linearizable read,
//! the record that a majority agrees on.
//!
//! A read sends nothing itself. Each call returns its progress.
//!
//! # Why a matching majority is enough for a linearizable read
//!
//! No lower ballot can undo a version that a majority has accepted, and the proposer of every
//! higher ballot has seen that version, or a higher one, in its own majority. A version
//! acknowledged before the read started is held by a majority, which intersects the read's
//! majority, so the agreed version cannot be older.

use std::time::Duration;

use smallvec::SmallVec;

use super::op::{Level, OpError, OpMeta, Rank, ReplicaRecord, Status, Targets, newest};
use crate::model::{NodeId, Version};
use crate::mutation::Archive;
use crate::quorum::thresholds::JointQuorum;
use crate::time::Now;
use crate::topology::replica_set::ReplicaSet;

/// The state of a read after an event.
#[derive(Clone, Debug)]
pub(super) enum ReadProgress {
    Pending,
    /// The read completed with this record.
    Decided(Option<Archive>),
    /// The replicas disagree. A consensus round that changes nothing must converge them on one
    /// record.
    Diverged,
    Failed(OpError),
}

/// A read's use of a [lease](super::lease).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseUse {
    Unused,
    /// The read requests a lease, and every remote replica that has replied so far granted at least
    /// `term`.
    Requesting {
        sent: Now,
        term: Duration,
    },
    /// The read holds a lease. Only the local replica is read, and it must have this version.
    Held(Version),
}

/// A read in flight, with the records received so far.
#[derive(Debug)]
pub(super) struct QuorumRead {
    pub(super) meta: OpMeta,
    pub(super) targets: Targets,
    pub(super) quorum: JointQuorum,
    replies: SmallVec<[ReplicaRecord; 5]>,
    /// The attempt number. Replies to earlier attempts are ignored.
    pub(super) attempt: u8,
    pub(super) is_decided: bool,
    /// True while an earlier write by the same client to the same key is undecided.
    pub(super) is_blocked: bool,
    pub(super) lease_use: LeaseUse,
}

impl QuorumRead {
    pub(super) fn new(meta: OpMeta, targets: Targets, quorum: JointQuorum) -> Self {
        Self {
            meta,
            targets,
            quorum,
            replies: SmallVec::new(),
            attempt: 0,
            is_decided: false,
            is_blocked: false,
            lease_use: LeaseUse::Unused,
        }
    }

    /// Returns true if a record of this rank may be the result and must be retained.
    pub(super) fn needs_record(&self, rank: Rank) -> bool {
        newest(&self.replies).is_none_or(|newest| newest.rank < rank)
    }

    /// Counts a replica's record, unless the reply is a duplicate or was not requested.
    pub(super) fn on_record(&mut self, reply: ReplicaRecord) -> ReadProgress {
        if !self.targets.awaits(reply.from) {
            return ReadProgress::Pending;
        }
        self.targets.set_status(reply.from, Status::Acked);
        self.replies.push(reply);
        self.evaluate()
    }

    /// Retargets the read to the current replicas of its key. If the set has changed, all are read
    /// again, because a replica that counts only now may have replied before it was backfilled.
    pub(super) fn retarget(&mut self, set: &ReplicaSet) {
        if set.epoch() != self.targets.epoch() {
            self.replies.clear();
            self.targets = Targets::new(set);
            self.attempt = self.attempt.wrapping_add(1);
        }
    }

    /// Discards all replies so that the request is resent.
    pub(super) fn restart(&mut self) {
        self.replies.clear();
        self.targets.reset();
        self.attempt = self.attempt.wrapping_add(1);
    }

    /// Discards all replies if one came from a store that the replica has since lost.
    pub(super) fn discard_reply(&mut self, node: NodeId) {
        if self.replies.iter().any(|reply| reply.from == node) {
            self.replies.clear();
            self.targets.reset();
        }
    }

    /// Records that a replica rejected the request or will not reply.
    pub(super) fn on_failure(&mut self, from: NodeId, status: Status) -> ReadProgress {
        self.targets.set_status(from, status);
        self.evaluate()
    }

    /// Decides the read if the replies so far allow it.
    pub(super) fn evaluate(&mut self) -> ReadProgress {
        if self.is_decided || self.is_blocked {
            return ReadProgress::Pending;
        }
        if !self.targets.has_quorum(self.quorum, |it| it == Status::Acked) {
            let Some(error) = self.targets.quorum_error(self.quorum) else {
                return ReadProgress::Pending;
            };
            self.is_decided = true;
            return ReadProgress::Failed(error);
        }
        self.is_decided = true;
        if self.meta.level == Level::Linearizable && !self.replicas_agree() {
            return ReadProgress::Diverged;
        }
        assert!(self.replies.len() >= self.quorum.current.max(self.quorum.next));
        let newest = newest(&self.replies).expect("a quorum is not empty");
        ReadProgress::Decided(newest.record.clone())
    }

    fn replicas_agree(&self) -> bool {
        let version = self.replies[0].rank.version;
        self.replies.iter().all(|it| it.is_accepted && it.rank.version == version)
    }

    /// Fails the read at its deadline.
    pub(super) fn on_timeout(&mut self) -> ReadProgress {
        if self.is_decided {
            return ReadProgress::Pending;
        }
        self.is_decided = true;
        ReadProgress::Failed(self.targets.timeout_error(self.quorum))
    }

    /// Releases the memory charges. Decided reads have a separate byte limit.
    pub(super) fn release_charges(&mut self) {
        assert!(self.is_decided);
        self.meta.charge = None;
        self.replies.iter_mut().for_each(|reply| reply.charge = None);
    }

    /// Returns the total size of the retained records.
    pub(super) fn record_bytes(&self) -> usize {
        let records = self.replies.iter().filter_map(|reply| reply.record.as_ref());
        records.map(|record| record.len()).sum()
    }

    /// Returns the newest record and the replicas that returned an older one. Each replica is
    /// returned only once.
    pub(super) fn take_stale(&mut self) -> Option<(Archive, SmallVec<[NodeId; 5]>)> {
        assert!(self.is_decided, "read repair starts after the read is decided");
        let newest = newest(&self.replies)?.clone();
        let record = newest.record?;
        let mut stale = SmallVec::new();
        for reply in &mut self.replies {
            if reply.rank.version < newest.rank.version {
                reply.rank = newest.rank;
                stale.push(reply.from);
            }
        }
        if stale.is_empty() { None } else { Some((record, stale)) }
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;
    use crate::model::Timestamp;
    use crate::mutation::{self, Mutation};
    use crate::quorum::op::tests::{op_meta, sent_targets, stable_set};
    use crate::wire::message::Reason;

    /// Returns a read that was sent to three replicas and needs two replies.
    fn sent_read(level: Level) -> QuorumRead {
        QuorumRead::new(op_meta(level), sent_targets(), JointQuorum::stable(2))
    }

    /// Returns a replica's reply: a version, with or without a value.
    fn reply(from: u16, number: u64, value: Option<&[u8]>) -> ReplicaRecord {
        let version = Version { timestamp: Timestamp(number), node: NodeId(1) };
        let record = Mutation::new(b"k", value, version);
        let record = (number > 0).then(|| Rc::new(mutation::encode(&record)));
        let rank = Rank { version, has_value: value.is_some() };
        ReplicaRecord { from: NodeId(from), rank, is_accepted: true, record, charge: None }
    }

    /// A comparable form of [`ReadProgress`].
    #[derive(Debug, PartialEq)]
    enum Summary {
        Pending,
        Found(Option<Vec<u8>>),
        Diverged,
        Failed(OpError),
    }
    use Summary::{Diverged, Failed, Found, Pending};

    fn summary(progress: ReadProgress) -> Summary {
        match progress {
            ReadProgress::Pending => Pending,
            ReadProgress::Diverged => Diverged,
            ReadProgress::Failed(error) => Failed(error),
            ReadProgress::Decided(record) => {
                let record = record.as_ref().map(|it| mutation::access(it).unwrap());
                Found(record.and_then(|it| it.value.map(<[u8]>::to_vec)))
            }
        }
    }

    fn deliver(read: &mut QuorumRead, from: u16, timestamp: u64, value: &[u8]) -> Summary {
        summary(read.on_record(reply(from, timestamp, Some(value))))
    }

    fn found(value: &[u8]) -> Summary {
        Found(Some(value.to_vec()))
    }

    #[test]
    fn read_finds_newest_of_distinct_replicas() {
        let mut read = sent_read(Level::Quorum);
        assert_eq!(deliver(&mut read, 1, 5, b"old"), Pending);
        assert_eq!(deliver(&mut read, 1, 5, b"old"), Pending, "duplicate");
        assert_eq!(deliver(&mut read, 9, 8, b"foreign"), Pending, "not a replica");
        assert_eq!(deliver(&mut read, 3, 7, b"new"), found(b"new"));
        assert_eq!(deliver(&mut read, 2, 9, b"late"), Pending, "already decided");
        assert_eq!(summary(read.on_timeout()), Pending);
    }

    #[test]
    fn read_prefers_values_and_newer_versions() {
        let mut read = sent_read(Level::Quorum);
        read.on_record(reply(1, 5, None));
        assert!(read.needs_record(reply(2, 5, Some(b"v")).rank));
        assert!(!read.needs_record(reply(2, 5, None).rank), "equal rank");
        assert!(!read.needs_record(reply(2, 4, Some(b"u")).rank));
        assert!(read.needs_record(reply(2, 6, None).rank));
        assert_eq!(deliver(&mut read, 2, 5, b"v"), found(b"v"));
    }

    #[test]
    fn replicas_agree_when_all_accepted_one_version() {
        for (second, expected) in [
            (reply(2, 5, Some(b"v")), found(b"v")),
            (reply(2, 6, Some(b"w")), Diverged),
            (reply(2, 4, Some(b"u")), Diverged),
            (ReplicaRecord { is_accepted: false, ..reply(2, 5, Some(b"v")) }, Diverged),
        ] {
            let mut read = sent_read(Level::Linearizable);
            assert_eq!(deliver(&mut read, 1, 5, b"v"), Pending);
            assert_eq!(summary(read.on_record(second)), expected);
            assert_eq!(deliver(&mut read, 3, 5, b"v"), Pending, "already decided");
        }
    }

    #[test]
    fn read_fails_early_without_enough_replicas() {
        let mut refused = sent_read(Level::Quorum);
        let failed = Status::Refused(Reason::Failed);
        assert_eq!(summary(refused.on_failure(NodeId(1), failed)), Pending);
        let progress = refused.on_failure(NodeId(2), Status::Lost);
        assert_eq!(summary(progress), Failed(OpError::Refused(Reason::Failed)));
        assert_eq!(summary(refused.on_failure(NodeId(3), failed)), Pending, "already decided");

        let mut lost = sent_read(Level::Quorum);
        lost.on_failure(NodeId(1), Status::Lost);
        let progress = lost.on_failure(NodeId(2), Status::Lost);
        assert_eq!(summary(progress), Failed(OpError::TooFew { reachable: 1, needed: 2 }));
    }

    #[test]
    fn read_timeout_counts_the_answers() {
        let mut slow = sent_read(Level::Quorum);
        slow.on_record(reply(1, 5, None));
        let timed_out = OpError::TimedOut { answered: 1, needed: 2 };
        assert_eq!(summary(slow.on_timeout()), Failed(timed_out));
        assert_eq!(summary(slow.on_record(reply(2, 5, None))), Pending, "too late");

        let mut refused = sent_read(Level::Quorum);
        refused.on_failure(NodeId(3), Status::RetryPending(Reason::Epoch));
        assert_eq!(summary(refused.on_timeout()), Failed(OpError::Refused(Reason::Epoch)));
    }

    /// A replica that returned an older version is reported once, with the newest record.
    #[test]
    fn stale_replica_is_repaired_once() {
        let mut silent = sent_read(Level::Quorum);
        silent.on_timeout();
        assert!(silent.take_stale().is_none(), "no replica has replied");
        let mut read = sent_read(Level::Quorum);
        read.on_record(reply(1, 5, Some(b"old")));
        read.on_record(reply(2, 7, Some(b"new")));
        read.on_record(reply(3, 0, None));
        let (record, stale) = read.take_stale().unwrap();
        assert_eq!(mutation::access(&record).unwrap().value, Some(&b"new"[..]));
        assert_eq!(stale[..], [NodeId(1), NodeId(3)]);
        assert!(read.take_stale().is_none(), "they were repaired");
    }

    /// Replies from before a replica set change are discarded.
    #[test]
    fn replica_change_voids_earlier_answers() {
        let mut read = sent_read(Level::Quorum);
        read.on_record(reply(1, 5, Some(b"v")));
        read.retarget(&stable_set(&[1, 2, 3], 1));
        assert_eq!(read.targets.status(NodeId(1)), Some(Status::Acked), "nothing has changed");
        let nodes = [1, 2, 3].map(NodeId);
        read.retarget(&ReplicaSet::joint(&nodes, &nodes, 77));
        assert_eq!((read.record_bytes(), read.targets.ack_count()), (0, 0));
        assert_eq!(read.targets.status(NodeId(2)), Some(Status::Unsent));
        assert_eq!(read.attempt, 1);
    }
}
