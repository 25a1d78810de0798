//! Quorum read: returns the newest record among R distinct replicas.
//!
//! A read sends nothing itself. Each call returns its progress.

use smallvec::SmallVec;

use super::op::{Level, OpError, OpMeta, Rank, Status, Targets};
use crate::model::mutation::{self, Archive, Mutation};
use crate::model::{NodeId, Version};
use crate::quorum::thresholds::JointQuorum;
use crate::topology::replica_set::ReplicaSet;

/// The state of a read after an event.
#[derive(Clone, Debug)]
pub(super) enum ReadProgress {
    Pending,
    /// The read completed with this record.
    Decided(Option<Archive>),
    /// An open batch has a newer record. Only the slot's leader knows whether it is committed.
    InDoubt,
    /// The newest value is too long for a plain reply.
    Long,
    Failed(OpError),
}

/// The key of a read, which is stored inline unless it is long.
pub(super) type ReadKey = SmallVec<[u8; 64]>;

const ABSENT: Rank = Rank { version: Version::ZERO, has_value: false };

/// A read in flight, with the records received so far.
#[derive(Debug)]
pub(super) struct QuorumRead {
    pub(super) meta: OpMeta,
    pub(super) targets: Targets,
    pub(super) quorum: JointQuorum,
    pub(super) key: ReadKey,
    /// The version that each replica has reported.
    replies: SmallVec<[(NodeId, Version); 3]>,
    /// The replicas that were asked only for their version, with that version once they have replied.
    /// Such a reply counts when a record that is at least as new has arrived.
    version_only: SmallVec<[(NodeId, Option<Version>); 1]>,
    /// The newest record among the replies, and its rank.
    record: Option<Archive>,
    rank: Rank,
    /// True while the read was sent to only as many replicas as it needs.
    pub(super) may_hedge: bool,
    /// The attempt number. Replies to earlier attempts are ignored.
    pub(super) attempt: u8,
    pub(super) is_decided: bool,
    /// True while an earlier write by the same client to the same key is undecided.
    pub(super) is_blocked: bool,
    /// The newest version in the open batch of any replica that has replied.
    pub(super) pending: Version,
    /// If set, only replicas with at least this version count.
    pub(super) awaited: Option<Version>,
    /// True if the replicas must send a value of any length.
    pub(super) needs_long_value: bool,
}

impl QuorumRead {
    #[inline(always)]
    pub(super) fn new(meta: OpMeta, targets: Targets, quorum: JointQuorum) -> Self {
        Self {
            meta,
            targets,
            quorum,
            replies: SmallVec::new(),
            version_only: SmallVec::new(),
            key: ReadKey::new(),
            record: None,
            rank: ABSENT,
            may_hedge: false,
            attempt: 0,
            is_decided: false,
            is_blocked: false,
            pending: Version::ZERO,
            awaited: None,
            needs_long_value: false,
        }
    }

    /// Returns the mutation to send: the key, and the version of the value that is already here.
    pub(super) fn request(&self) -> Archive {
        let known = if self.rank.has_value && self.awaited.is_none() {
            self.rank.version
        } else {
            Version::ZERO
        };
        mutation::archive(&Mutation::new(&self.key, None, known))
    }

    /// Records that `nodes` may omit a value that is not here yet.
    pub(super) fn expect_versions(&mut self, nodes: &[NodeId]) {
        self.version_only.extend(nodes.iter().map(|node| (*node, None)));
    }

    /// Returns the replicas that were asked and have not replied.
    pub(super) fn silent(&self) -> impl Iterator<Item = NodeId> {
        self.targets.pending().filter(|node| {
            !self.version_only.iter().any(|(it, version)| it == node && version.is_some())
        })
    }

    /// Returns true if all replies have arrived, but not the value of the newest version.
    pub(super) fn lacks_value(&self) -> bool {
        !self.is_decided && self.silent().next().is_none() && !self.targets.is_complete()
    }

    /// Has the replicas whose versions do not count yet asked for their records.
    pub(super) fn require_values(&mut self) {
        for (node, _) in self.version_only.drain(..) {
            if self.targets.awaits(node) {
                self.targets.set_status(node, Status::Unsent);
            }
        }
    }

    /// Counts a replica's record, unless the reply is a duplicate or was not requested. Calls `record`
    /// if it is the newest so far.
    #[inline]
    pub(super) fn add_record(
        &mut self,
        from: NodeId,
        rank: Rank,
        record: impl FnOnce() -> Option<Archive>,
    ) {
        if !self.targets.awaits(from) {
            return;
        }
        self.targets.set_status(from, Status::Acked);
        self.replies.push((from, rank.version));
        if rank > self.rank {
            (self.rank, self.record) = (rank, record());
            let bytes = self.key.len() + self.record_bytes();
            if let Some(charge) = &mut self.meta.charge {
                charge.resize(bytes);
            }
        }
    }

    /// Handles a reply without a record. It counts only while a known record makes it redundant.
    pub(super) fn add_omitted(&mut self, from: NodeId, version: Version) {
        // The replica may still have a value that another one has freed as expired.
        let is_freed = || {
            self.record.as_ref().is_some_and(|it| mutation::access_local(it).expires_at.is_some())
        };
        if version < self.rank.version
            || (version == self.rank.version && (self.rank.has_value || !is_freed()))
        {
            self.add_record(from, Rank { version, has_value: false }, || None);
        } else if let Some((_, reported)) = self.version_only.iter_mut().find(|(it, _)| *it == from)
        {
            *reported = Some(version);
        }
    }

    fn clear_replies(&mut self) {
        self.replies.clear();
        self.version_only.clear();
        (self.rank, self.record) = (ABSENT, None);
    }

    /// Retargets the read to the current replicas of its key. If the set has changed, all are read
    /// again, because a replica that counts only now may have replied before it was backfilled.
    pub(super) fn retarget(&mut self, set: &ReplicaSet) {
        if set.epoch() != self.targets.epoch() {
            self.clear_replies();
            self.targets = Targets::new(set);
            self.attempt = self.attempt.wrapping_add(1);
        }
    }

    /// Discards all replies so that the request is resent.
    pub(super) fn restart(&mut self) {
        self.clear_replies();
        self.targets.reset();
        self.attempt = self.attempt.wrapping_add(1);
    }

    /// Discards all replies if one came from a store that the replica has since lost.
    pub(super) fn discard_reply(&mut self, node: NodeId) {
        self.version_only.retain(|(from, _)| *from != node);
        if self.replies.iter().any(|(from, _)| *from == node) {
            self.clear_replies();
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
        for index in 0..self.version_only.len() {
            if let (from, Some(version)) = self.version_only[index] {
                self.add_omitted(from, version);
            }
        }
        if !self.targets.has_quorum(self.quorum, |it| it == Status::Acked) {
            let Some(error) = self.targets.quorum_error(self.quorum) else {
                return ReadProgress::Pending;
            };
            if self.meta.is_patient && self.targets.is_stranded(self.quorum) {
                return ReadProgress::Pending;
            }
            self.is_decided = true;
            return ReadProgress::Failed(error);
        }
        self.is_decided = true;
        assert!(self.replies.len() >= self.quorum.current.max(self.quorum.next));
        // A sole replica can always lead, so waiting for its open batch costs no availability.
        if self.pending > self.rank.version
            && (self.meta.level != Level::One || self.targets.is_sole_replica)
            && self.awaited.is_none()
        {
            return ReadProgress::InDoubt;
        }
        if self.rank.has_value && self.record.is_none() && self.awaited.is_none() {
            return ReadProgress::Long;
        }
        ReadProgress::Decided(self.record.clone())
    }

    /// Returns true if the slot's leader would find the newest record that this read must see.
    ///
    /// A leader sees only the plain writes that have waited for a majority (P1). It may lack any other,
    /// however many replicas have that. `write_quorum` is that of a write at [`Level::Quorum`].
    pub(super) fn is_visible_to_leader(&self, write_quorum: JointQuorum) -> bool {
        let majority = self.targets.majority().current;
        let meets_minority = self.quorum.current + (majority - 1) > self.targets.current_count();
        let needs_only_majorities = self.meta.level == Level::Quorum
            && self.quorum.current <= majority
            && write_quorum.current >= majority;
        let version = self.rank.version;
        !meets_minority
            || needs_only_majorities
            || version == Version::ZERO
            || version.is_from_leader()
            || self.replies.iter().filter(|it| it.1 == version).count() == self.targets.nodes.len()
    }

    /// Starts over after [`ReadProgress::InDoubt`] or [`ReadProgress::Long`].
    pub(super) fn reopen(&mut self) {
        self.restart();
        (self.is_decided, self.pending) = (false, Version::ZERO);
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
    }

    /// Returns the size of the retained record.
    pub(super) fn record_bytes(&self) -> usize {
        self.record.as_ref().map_or(0, |record| record.len())
    }

    /// Returns the newest record and the replicas that returned an older one. Each replica is
    /// returned only once.
    #[inline(always)]
    pub(super) fn take_stale(&mut self) -> Option<(Archive, SmallVec<[NodeId; 5]>)> {
        assert!(self.is_decided, "read repair starts after the read is decided");
        let mut stale = SmallVec::new();
        for (from, version) in &mut self.replies {
            if *version < self.rank.version {
                *version = self.rank.version;
                stale.push(*from);
            }
        }
        if stale.is_empty() { None } else { Some((self.record.clone()?, stale)) }
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;
    use crate::model::Timestamp;
    use crate::quorum::op::tests::{op_meta, sent_targets, stable_set};
    use crate::wire::message::Reason;

    /// Returns a read that was sent to three replicas and needs two replies.
    fn sent_read(level: Level) -> QuorumRead {
        QuorumRead::new(op_meta(level), sent_targets(), JointQuorum::stable(2))
    }

    /// Returns a replica's reply: a version, with or without a value.
    fn reply(from: u16, number: u64, value: Option<&[u8]>) -> (NodeId, Rank, Option<Archive>) {
        let version = Version { timestamp: Timestamp(number), node: NodeId(1) };
        let record = Mutation::new(b"k", value, version);
        let record = (number > 0).then(|| Rc::new(mutation::encode(&record)));
        let rank = Rank { version, has_value: value.is_some() };
        (NodeId(from), rank, record)
    }

    impl QuorumRead {
        fn on_record(
            &mut self,
            (from, rank, record): (NodeId, Rank, Option<Archive>),
        ) -> ReadProgress {
            self.add_record(from, rank, || record);
            self.evaluate()
        }
    }

    #[test]
    fn omitted_record_counts_only_while_redundant() {
        let mut read = sent_read(Level::Quorum);
        for ack_count in [0, 2] {
            read.add_omitted(NodeId(2), reply(2, 5, None).1.version);
            assert_eq!(read.targets.ack_count(), ack_count);
            deliver(&mut read, 1, 5, b"v");
        }
    }

    /// A comparable form of [`ReadProgress`].
    #[derive(Debug, PartialEq)]
    enum Summary {
        Pending,
        Found(Option<Vec<u8>>),
        InDoubt,
        Failed(OpError),
    }
    use Summary::{Failed, Found, InDoubt, Pending};

    fn summary(progress: ReadProgress) -> Summary {
        match progress {
            ReadProgress::Pending => Pending,
            ReadProgress::InDoubt | ReadProgress::Long => InDoubt,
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
    fn weak_read_awaits_only_a_sole_replica() {
        for (nodes, expected) in [(&[1][..], InDoubt), (&[1, 2, 3], found(b"old"))] {
            let mut read = sent_read(Level::One);
            read.targets = Targets::single(NodeId(1), &stable_set(nodes, 1));
            read.targets.set_status(NodeId(1), sent_targets().status(NodeId(1)).unwrap());
            (read.quorum, read.pending) = (JointQuorum::stable(1), Version::MAX);
            assert_eq!(deliver(&mut read, 1, 5, b"old"), expected);
        }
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
    fn read_prefers_a_value_at_equal_versions() {
        let mut read = sent_read(Level::Quorum);
        read.on_record(reply(1, 5, None));
        assert_eq!(deliver(&mut read, 2, 5, b"v"), found(b"v"));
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
