//! Quorum read: returns the newest record among `needed` distinct replicas or, for a linearizable
//! read, the record that a majority agrees on.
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

use super::op::{Common, Rank, ReplicaRecord, Status, Targets, Why, newest};
use crate::model::{NodeId, Version};
use crate::mutation::Archive;
use crate::quorum::thresholds::Quorum;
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
    Disagreed,
    Failed(Why),
}

/// A read's use of a [lease](super::lease).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseUse {
    No,
    /// The read requests a lease, and every remote replica that has replied so far granted at least
    /// `term`.
    Requesting {
        sent: Now,
        term: Duration,
    },
    /// The read holds a lease. Only the local replica is read, and it must have this version.
    Holds(Version),
}

/// A read in flight, with the records received so far.
#[derive(Debug)]
pub(super) struct QuorumRead {
    pub(super) common: Common,
    pub(super) targets: Targets,
    pub(super) quorum: Quorum,
    must_agree: bool,
    received: SmallVec<[ReplicaRecord; 5]>,
    /// The attempt number. Replies to earlier attempts are ignored.
    pub(super) attempt: u8,
    pub(super) is_decided: bool,
    /// True while an earlier write by the same client to the same key is undecided.
    pub(super) is_blocked: bool,
    pub(super) lease_use: LeaseUse,
}

impl QuorumRead {
    pub(super) fn new(common: Common, targets: Targets, quorum: Quorum, must_agree: bool) -> Self {
        let (received, lease_use) = (SmallVec::new(), LeaseUse::No);
        let (attempt, is_decided, is_blocked) = (0, false, false);
        Self {
            common,
            targets,
            quorum,
            must_agree,
            received,
            attempt,
            is_decided,
            is_blocked,
            lease_use,
        }
    }

    /// Returns true if a record of this rank may be the result and must be retained.
    pub(super) fn needs_record(&self, rank: Rank) -> bool {
        newest(&self.received).is_none_or(|newest| newest.rank < rank)
    }

    /// Handles a replica's record.
    pub(super) fn on_replica_record(&mut self, received: ReplicaRecord) -> ReadProgress {
        let is_in_flight = matches!(self.targets.status(received.from), Some(Status::Sent));
        if !is_in_flight {
            return ReadProgress::Pending;
        }
        self.targets.set(received.from, Status::Yes);
        self.received.push(received);
        self.evaluate()
    }

    /// Retargets the read to the current replicas of its key. If the set has changed, all are read
    /// again, because a replica that counts only now may have replied before it was backfilled.
    pub(super) fn retarget(&mut self, set: &ReplicaSet) {
        if set.since() != self.targets.since() {
            self.received.clear();
            self.targets = Targets::new(set);
            self.attempt = self.attempt.wrapping_add(1);
        }
    }

    /// Discards all replies so that the request is resent.
    pub(super) fn restart(&mut self) {
        self.received.clear();
        self.targets.nodes.iter_mut().for_each(|it| it.1 = Status::Unsent);
        self.attempt = self.attempt.wrapping_add(1);
    }

    /// Discards all replies if one came from a store that the replica has since lost.
    pub(super) fn discard_reply(&mut self, node: NodeId) {
        if self.received.iter().any(|received| received.from == node) {
            self.received.clear();
            self.targets.nodes.iter_mut().for_each(|it| it.1 = Status::Unsent);
        }
    }

    /// Records that a replica rejected the request or will not reply.
    pub(super) fn on_failure(&mut self, from: NodeId, status: Status) -> ReadProgress {
        self.targets.set(from, status);
        self.evaluate()
    }

    /// Decides the read if the replies so far allow it.
    pub(super) fn evaluate(&mut self) -> ReadProgress {
        if self.is_decided || self.is_blocked {
            return ReadProgress::Pending;
        }
        if self.targets.shortfall(self.quorum, |it| it == Status::Yes).is_some() {
            let Some((reachable, needed)) =
                self.targets.shortfall(self.quorum, Status::may_acknowledge)
            else {
                return ReadProgress::Pending;
            };
            self.is_decided = true;
            let too_few = Why::TooFew { reachable, needed };
            return ReadProgress::Failed(self.targets.refusal().map_or(too_few, Why::Refused));
        }
        if self.must_agree && !self.replicas_agree() {
            self.is_decided = true;
            return ReadProgress::Disagreed;
        }
        self.is_decided = true;
        assert!(self.received.len() >= self.quorum.present.max(self.quorum.next));
        let newest = newest(&self.received).expect("at least one is needed");
        ReadProgress::Decided(newest.record.clone())
    }

    fn replicas_agree(&self) -> bool {
        self.received
            .iter()
            .all(|it| it.is_in_order && it.rank.version == self.received[0].rank.version)
    }

    /// Fails the read at its deadline.
    pub(super) fn on_timeout(&mut self) -> ReadProgress {
        if self.is_decided {
            return ReadProgress::Pending;
        }
        self.is_decided = true;
        ReadProgress::Failed(self.targets.timed_out(self.quorum))
    }

    /// Releases the memory charges. Decided reads have a separate byte limit.
    pub(super) fn release_charges(&mut self) {
        assert!(self.is_decided);
        self.common.charge = None;
        self.received.iter_mut().for_each(|received| received.charge = None);
    }

    /// Returns the total size of the retained records.
    pub(super) fn record_bytes(&self) -> usize {
        let records = self.received.iter().filter_map(|received| received.record.as_ref());
        records.map(|record| record.len()).sum()
    }

    /// Returns the newest record and the replicas that returned an older one. Each replica is
    /// returned only once.
    pub(super) fn take_stale(&mut self) -> Option<(Archive, SmallVec<[NodeId; 5]>)> {
        assert!(self.is_decided, "read repair starts after the read is decided");
        let newest = newest(&self.received)?.clone();
        let record = newest.record?;
        let mut stale = SmallVec::new();
        for received in &mut self.received {
            if received.rank.version < newest.rank.version {
                received.rank = newest.rank;
                stale.push(received.from);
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
    use crate::quorum::op::{ClientId, Level};
    use crate::time::Instant;
    use crate::token::Token;
    use crate::wire::message::Reason;

    /// Returns a read that has been sent to three replicas.
    fn read(needed: usize, must_agree: bool) -> QuorumRead {
        let common = Common {
            token: Token::MIN,
            key: Rc::from(&b"k"[..]),
            client: ClientId::default(),
            level: Level::Quorum,
            deadline: Instant::ZERO,
            charge: None,
        };
        let mut targets = Targets::new(&set([1, 2, 3]));
        for node in 1..=3 {
            targets.set(NodeId(node), Status::Sent);
        }
        QuorumRead::new(common, targets, Quorum::of(needed), must_agree)
    }

    fn set(nodes: [u16; 3]) -> ReplicaSet {
        ReplicaSet::stable(nodes.into_iter().map(NodeId).collect(), 1)
    }

    /// Returns a replica's reply: a version, with or without a value.
    fn received(from: u16, number: u64, value: Option<&[u8]>) -> ReplicaRecord {
        let version = Version { timestamp: Timestamp(number), node: NodeId(1) };
        let record = Mutation::new(b"k", value, version);
        let record = (number > 0).then(|| Rc::new(mutation::encode(&record)));
        let rank = Rank { version, has_value: value.is_some() };
        ReplicaRecord { from: NodeId(from), rank, is_in_order: true, record, charge: None }
    }

    /// Summarizes the progress of a read as one word and the value found.
    fn outcome(progress: &ReadProgress) -> (&'static str, Option<Vec<u8>>) {
        match progress {
            ReadProgress::Pending => ("pending", None),
            ReadProgress::Disagreed => ("disagreed", None),
            ReadProgress::Failed(_) => ("failed", None),
            ReadProgress::Decided(record) => {
                let record = record.as_ref().map(|it| mutation::access(it).unwrap());
                ("decided", record.and_then(|it| it.value.map(<[u8]>::to_vec)))
            }
        }
    }

    const PENDING: (&str, Option<Vec<u8>>) = ("pending", None);

    fn found(value: &[u8]) -> (&'static str, Option<Vec<u8>>) {
        ("decided", Some(value.to_vec()))
    }

    /// The read returns the newest record among the required number of distinct replicas.
    #[test]
    fn read_finds_newest_of_distinct_replicas() {
        let mut read = read(2, false);
        assert_eq!(outcome(&read.on_replica_record(received(1, 5, Some(b"old")))), PENDING);
        assert_eq!(outcome(&read.on_replica_record(received(1, 5, Some(b"old")))), PENDING, "once");
        assert_eq!(
            outcome(&read.on_replica_record(received(9, 8, Some(b"foreign")))),
            PENDING,
            "not a replica"
        );
        assert_eq!(outcome(&read.on_replica_record(received(3, 7, Some(b"new")))), found(b"new"));
        assert_eq!(
            outcome(&read.on_replica_record(received(2, 9, Some(b"late")))),
            PENDING,
            "it is decided"
        );
        assert_eq!(outcome(&read.on_timeout()), PENDING);
    }

    /// For equal versions the record with a value wins, and only a higher-ranked record is
    /// retained.
    #[test]
    fn read_prefers_values_and_newer_versions() {
        let mut read = read(2, false);
        read.on_replica_record(received(1, 5, None));
        assert!(read.needs_record(received(2, 5, Some(b"v")).rank));
        assert!(!read.needs_record(received(2, 5, None).rank), "it is known");
        assert!(!read.needs_record(received(2, 4, Some(b"u")).rank));
        assert!(read.needs_record(received(2, 6, None).rank));
        assert_eq!(outcome(&read.on_replica_record(received(2, 5, Some(b"v")))), found(b"v"));
    }

    #[test]
    fn replicas_agree_when_all_accepted_one_version() {
        let agree = |second: ReplicaRecord| {
            let mut read = read(2, true);
            assert_eq!(outcome(&read.on_replica_record(received(1, 5, Some(b"v")))), PENDING);
            let first = outcome(&read.on_replica_record(second));
            assert_eq!(
                outcome(&read.on_replica_record(received(3, 5, Some(b"v")))),
                PENDING,
                "it ends once"
            );
            first
        };
        assert_eq!(agree(received(2, 5, Some(b"v"))), found(b"v"));
        assert_eq!(agree(received(2, 6, Some(b"w"))).0, "disagreed");
        assert_eq!(agree(received(2, 4, Some(b"u"))).0, "disagreed");
        assert_eq!(
            agree(ReplicaRecord { is_in_order: false, ..received(2, 5, Some(b"v")) }).0,
            "disagreed"
        );
    }

    #[test]
    fn read_fails_early_without_enough_replicas() {
        let mut refused = read(2, false);
        let full = Status::No(Reason::Failed);
        assert_eq!(outcome(&refused.on_failure(NodeId(1), full)), PENDING);
        let progress = refused.on_failure(NodeId(2), Status::Lost);
        assert!(
            matches!(progress, ReadProgress::Failed(Why::Refused(Reason::Failed))),
            "{progress:?}"
        );
        assert_eq!(outcome(&refused.on_failure(NodeId(3), full)), PENDING, "it ends once");

        let mut lost = read(2, false);
        lost.on_failure(NodeId(1), Status::Lost);
        let progress = lost.on_failure(NodeId(2), Status::Lost);
        let too_few = Why::TooFew { reachable: 1, needed: 2 };
        assert!(matches!(progress, ReadProgress::Failed(why) if why == too_few), "{progress:?}");
    }

    /// A timeout reports how many replicas replied.
    #[test]
    fn read_timeout_counts_the_answers() {
        let mut silent = read(2, false);
        silent.on_replica_record(received(1, 5, None));
        let timed_out = Why::TimedOut { answered: 1, needed: 2 };
        let progress = silent.on_timeout();
        assert!(matches!(progress, ReadProgress::Failed(why) if why == timed_out), "{progress:?}");
        assert_eq!(
            outcome(&silent.on_replica_record(received(2, 5, None))),
            PENDING,
            "it is too late"
        );

        let mut refused = read(2, false);
        refused.on_failure(NodeId(3), Status::RetryPending(Reason::Epoch));
        let progress = refused.on_timeout();
        assert!(
            matches!(progress, ReadProgress::Failed(Why::Refused(Reason::Epoch))),
            "{progress:?}"
        );
    }

    /// A replica that returned an older version is reported once, with the newest record.
    #[test]
    fn stale_replica_is_repaired_once() {
        let mut silent = read(2, false);
        silent.on_timeout();
        assert!(silent.take_stale().is_none(), "no replica has replied");
        let mut read = read(2, false);
        read.on_replica_record(received(1, 5, Some(b"old")));
        read.on_replica_record(received(2, 7, Some(b"new")));
        read.on_replica_record(received(3, 0, None));
        let (record, stale) = read.take_stale().unwrap();
        assert_eq!(mutation::access(&record).unwrap().value, Some(&b"new"[..]));
        assert_eq!(stale[..], [NodeId(1), NodeId(3)]);
        assert!(read.take_stale().is_none(), "they were repaired");
    }

    /// Replies from before a replica set change are discarded.
    #[test]
    fn replica_change_voids_earlier_answers() {
        let mut read = read(2, false);
        read.on_replica_record(received(1, 5, Some(b"v")));
        read.retarget(&set([1, 2, 3]));
        assert_eq!(read.targets.status(NodeId(1)), Some(Status::Yes), "nothing has changed");
        let nodes = [1, 2, 3].map(NodeId);
        read.retarget(&ReplicaSet::moving(&nodes, &nodes, 77));
        assert_eq!((read.record_bytes(), read.targets.ack_count()), (0, 0));
        assert_eq!(read.targets.status(NodeId(2)), Some(Status::Unsent), "all are asked again");
        assert_eq!(read.attempt, 1);
    }
}
