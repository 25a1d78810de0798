//! One CASPaxos round for a key: collects promises from a majority, computes a new value from their
//! records, and has a majority accept it. Read-modify-writes of a key that are queued at one
//! coordinator share a round. Each starts from the previous one's result, and only the last result
//! is sent.
//!
//! A round sends nothing itself. Each call returns its progress.
//!
//! # One version, one value
//!
//! The last result has the ballot as its version. Clients also see the intermediate results and may
//! use their versions in a compare-and-set. An attempt therefore reserves one timestamp per
//! operation, and intermediate results get those just below the ballot.
//!
//! # Deletions that find nothing
//!
//! An operation that changes nothing normally writes nothing. However, a write at level `one`, or
//! one with an unknown outcome, may exist on a replica outside the majority and would undo the
//! deletion when it spreads. Such a round therefore waits briefly for the promises of *all*
//! replicas. Unless all arrive and show nothing newer, it proposes the unchanged record, or a
//! tombstone, at its ballot.
//!
//! # Large hashes
//!
//! A proposer that is a replica already has the record, so in the first attempt the other replicas
//! omit the value of a large hash. If one of them has a newer version than the proposer, the next
//! attempt requests the full value. The proposal is sent as a [delta](crate::hash::delta), and in
//! full to any replica that reports a missing base.
//!
//! # Replica set changes
//!
//! A majority is relative to the key's current replicas. When they change, the current attempt is
//! aborted, and the next one requests promises from the new replicas. Otherwise the round would
//! count promises and acceptances from nodes that are no longer replicas.
//!
//! # When an attempt may be retried
//!
//! An attempt that no replica accepted has no effect. An attempt that some replica may have
//! accepted is *uncertain*, because another proposer may have built on it. The majority of the next
//! attempt decides:
//!
//! - If it holds the uncertain ballot itself, or still the record that the uncertain attempt
//!   started from, the *same bytes* are proposed again. Once a majority accepts the new attempt,
//!   the uncertain ballot is lower and held by no majority, so no proposer can find it.
//! - If it holds any other record, that record may or may not be built on the uncertain attempt, so
//!   the outcome is unknown. The same applies after a flush: another proposer may have seen the
//!   uncertain attempt before the flush, and an empty key does not rule that out.
//!
//! An uncertain attempt is never recomputed, not even to exclude an operation that has timed out.
//! Each operation's reported outcome holds for the bytes that it was part of, and a later attempt
//! may find any earlier one.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::op::{OpError, OpId, OpMeta, Rank, ReplicaRecord, Status, Targets, newest};
use super::thresholds::JointQuorum;
use crate::model::{NodeId, Timestamp, Version};
use crate::mutation::Archive;
use crate::probe;

/// The phase of a round's current attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Backing off between two attempts.
    Backoff,
    Preparing,
    /// A majority has promised, and the driver is computing the new value.
    Computing,
    /// A deletion found no record, and the round waits for the remaining replicas to confirm that.
    Confirming,
    Accepting,
    Complete,
}

/// The state of a round after an event, which determines the caller's next step.
#[derive(Clone, Debug)]
pub(super) enum RoundProgress {
    Pending,
    /// A majority has promised. The caller computes the new value from this record.
    Compute(Option<Archive>, Version),
    /// A majority has promised, but the promise with the newest record omitted its value.
    ValueMissing,
    /// The caller proposes this record unchanged. It comes from an uncertain attempt, or from a
    /// deletion that could not be confirmed.
    Repropose(Archive),
    /// A majority has accepted.
    Chosen,
    /// Another proposer has a higher ballot. The caller retries after a backoff.
    Preempted,
    Failed(OpError),
}

/// The proposer state for one key.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) meta: OpMeta,
    /// The operations that share this round.
    pub(super) ops: SmallVec<[OpId; 2]>,
    pub(super) targets: Targets,
    pub(super) quorum: JointQuorum,
    pub(super) phase: Phase,
    pub(super) ballot: Version,
    /// The versions of intermediate results, which a later operation of the round has replaced.
    pub(super) interim_versions: BTreeMap<OpId, Version>,
    /// Part of the request ID. Each prepare and accept increments it, to identify stale replies.
    pub(super) phase_sequence: u8,
    pub(super) attempt_count: u32,
    /// True if the key's replica set changed while the driver was computing the new value.
    pub(super) must_retarget: bool,
    /// True if the prepare phase is waiting only for the value of the newest record.
    pub(super) is_value_missing: bool,
    /// The promises of the current attempt, each with the replica's record.
    promises: SmallVec<[ReplicaRecord; 5]>,
    /// The proposed record, during the accept phase.
    pub(super) proposed: Option<Archive>,
    /// The ballots that some replica may have accepted. All of them proposed `retained`, which was
    /// computed from the version `base`.
    uncertain_ballots: SmallVec<[Version; 2]>,
    retained: Option<Archive>,
    base_version: Version,
}

impl Round {
    pub(super) fn new(meta: OpMeta, quorum: JointQuorum) -> Self {
        Self {
            meta,
            ops: SmallVec::new(),
            targets: Targets::default(),
            quorum,
            phase: Phase::Backoff,
            ballot: Version::ZERO,
            interim_versions: BTreeMap::new(),
            phase_sequence: 0,
            attempt_count: 0,
            must_retarget: false,
            is_value_missing: false,
            promises: SmallVec::new(),
            proposed: None,
            uncertain_ballots: SmallVec::new(),
            retained: None,
            base_version: Version::ZERO,
        }
    }

    /// Starts the prepare phase of a new attempt.
    pub(super) fn prepare(&mut self, targets: Targets, ballot: Version) {
        assert!(ballot > self.ballot);
        assert_eq!(self.phase, Phase::Backoff, "one attempt at a time");
        self.targets = targets;
        self.ballot = ballot;
        self.phase_sequence = self.phase_sequence.wrapping_add(1);
        self.attempt_count += 1;
        self.promises.clear();
        self.proposed = None;
        self.must_retarget = false;
        self.is_value_missing = false;
        self.phase = Phase::Preparing;
    }

    /// Returns the version of a result that is followed by `later_count` more writes in this round.
    pub(super) fn version_before(&self, later_count: usize) -> Version {
        let timestamp = Timestamp(self.ballot.timestamp.0 - later_count as u64);
        Version { timestamp, ..self.ballot }
    }

    /// Starts the accept phase of the current attempt.
    pub(super) fn accept(&mut self, targets: Targets, proposed: Archive) {
        assert_eq!(self.phase, Phase::Computing);
        self.targets = targets;
        self.phase_sequence = self.phase_sequence.wrapping_add(1);
        self.proposed = Some(proposed);
        self.phase = Phase::Accepting;
    }

    /// Returns true if a record of this rank may be the newest, and must therefore be kept.
    pub(super) fn needs_record(&self, rank: Rank) -> bool {
        newest(&self.promises)
            .is_none_or(|newest| (newest.rank, newest.record.is_some()) < (rank, true))
    }

    /// Returns the record to which the operations of this attempt are applied.
    pub(super) fn base_record(&self) -> Option<&Archive> {
        newest(&self.promises)?.record.as_ref()
    }

    /// Handles a replica's promise, which includes its record.
    pub(super) fn on_promise(&mut self, promise: ReplicaRecord) -> RoundProgress {
        let is_awaited = self.targets.awaits(promise.from);
        if !matches!(self.phase, Phase::Preparing | Phase::Confirming) || !is_awaited {
            return RoundProgress::Pending;
        }
        self.targets.set_status(promise.from, Status::Acked);
        self.promises.push(promise);
        let has_quorum = self.targets.has_quorum(self.quorum, |it| it == Status::Acked);
        if self.phase == Phase::Confirming || !has_quorum {
            return self.evaluate();
        }
        assert!(self.promises.len() >= self.targets.ack_count(), "every promise is recorded");
        let newest = newest(&self.promises).expect("a quorum is not empty").clone();
        self.is_value_missing = newest.rank.has_value && newest.record.is_none();
        if self.is_value_missing {
            return RoundProgress::ValueMissing;
        }
        if self.uncertain_ballots.is_empty() {
            self.base_version = newest.rank.version;
            if self.ops.len() > 1 && self.base_version >= self.version_before(self.ops.len() - 1) {
                // The first result would be older than the record that it replaces.
                self.phase = Phase::Backoff;
                return RoundProgress::Preempted;
            }
        } else {
            let version = newest.rank.version;
            if version != self.base_version && !self.uncertain_ballots.contains(&version) {
                return RoundProgress::Failed(OpError::Contended);
            }
            self.phase = Phase::Computing;
            probe!(true, "adopt");
            return RoundProgress::Repropose(self.retained.clone().expect("a value was proposed"));
        }
        self.phase = Phase::Computing;
        RoundProgress::Compute(newest.record, newest.rank.version)
    }

    /// Returns true if all replicas that promised have accepted the same version, so that no accept
    /// phase is needed.
    pub(super) fn is_unanimous(&self) -> bool {
        assert_eq!(self.phase, Phase::Computing, "a majority has promised");
        let version = self.promises[0].rank.version;
        self.promises.iter().all(|it| it.is_accepted && it.rank.version == version)
    }

    /// Waits for all replicas to confirm that they have nothing newer than the majority. If they do
    /// not, `record` is proposed.
    pub(super) fn confirm(&mut self, record: Archive) -> RoundProgress {
        assert!(self.is_unanimous() && self.uncertain_ballots.is_empty());
        self.retained = Some(record);
        self.phase = Phase::Confirming;
        self.evaluate()
    }

    /// Stops waiting for confirmations.
    pub(super) fn abandon_confirmation(&mut self) -> RoundProgress {
        assert_eq!(self.phase, Phase::Confirming);
        probe!(true, "deletion of nothing is written");
        self.phase = Phase::Computing;
        RoundProgress::Repropose(self.retained.take().expect("a confirming round has a record"))
    }

    fn evaluate_confirmations(&mut self) -> RoundProgress {
        let has_newer = self.promises.iter().any(|it| it.rank.version > self.base_version);
        if has_newer || self.targets.count(|it| !matches!(it, Status::Acked | Status::Sent)) > 0 {
            return self.abandon_confirmation();
        }
        if self.targets.count(|it| it == Status::Sent) > 0 {
            return RoundProgress::Pending;
        }
        self.phase = Phase::Complete;
        // Nothing was written, so the operations report the version that they read.
        self.ballot = self.base_version;
        RoundProgress::Chosen
    }

    pub(super) fn on_accepted(&mut self, from: NodeId) -> RoundProgress {
        if self.phase != Phase::Accepting {
            return RoundProgress::Pending;
        }
        self.targets.set_status(from, Status::Acked);
        self.evaluate()
    }

    /// Records that a replica has rejected the request or is unreachable.
    pub(super) fn on_failure(&mut self, from: NodeId, status: Status) -> RoundProgress {
        self.targets.set_status(from, status);
        self.evaluate()
    }

    fn evaluate(&mut self) -> RoundProgress {
        if self.phase == Phase::Confirming {
            return self.evaluate_confirmations();
        }
        if !matches!(self.phase, Phase::Preparing | Phase::Accepting) {
            return RoundProgress::Pending;
        }
        let has_accepted = |it| it == Status::Acked;
        if self.phase == Phase::Accepting && self.targets.has_quorum(self.quorum, has_accepted) {
            assert!(self.proposed.is_some(), "an accepted round has a proposal");
            self.phase = Phase::Complete;
            return RoundProgress::Chosen;
        }
        let Some(error) = self.targets.quorum_error(self.quorum) else {
            return RoundProgress::Pending;
        };
        // Wait for the last replica, because its reply determines whether the attempt is uncertain.
        let is_waiting = self.targets.count(|it| it == Status::Sent) > 0;
        if self.phase == Phase::Accepting && is_waiting {
            return RoundProgress::Pending;
        }
        self.record_uncertain();
        self.phase = Phase::Backoff;
        let may_retry = |it: Status| it.may_ack() || it == Status::Preempted;
        if self.targets.has_quorum(self.quorum, may_retry) {
            return RoundProgress::Preempted;
        }
        RoundProgress::Failed(error)
    }

    /// Aborts the current attempt, for example because the key's replica set has changed. Its
    /// promises and acceptances no longer count.
    pub(super) fn abort_attempt(&mut self) {
        assert!(!matches!(self.phase, Phase::Complete));
        self.record_uncertain();
        self.phase = Phase::Backoff;
    }

    /// Records the ballot of the current attempt as uncertain if a replica may have accepted it.
    pub(super) fn record_uncertain(&mut self) {
        if self.phase == Phase::Accepting && self.targets.may_be_applied() {
            assert!(self.proposed.is_some(), "a possibly accepted round has a proposal");
            assert!(self.uncertain_ballots.last().is_none_or(|last| *last < self.ballot));
            self.uncertain_ballots.push(self.ballot);
            probe!(self.uncertain_ballots.len() == 2, "two uncertain tries");
            self.retained.clone_from(&self.proposed);
        }
    }

    /// Returns true if a flush with the cutoff `through` covers an uncertain attempt.
    pub(super) fn was_flushed(&self, through: Version) -> bool {
        self.uncertain_ballots.iter().any(|ballot| *ballot <= through)
    }

    /// Returns true if a replica may have accepted a proposal, or may still accept one.
    pub(super) fn may_be_applied(&self) -> bool {
        !self.uncertain_ballots.is_empty()
            || (self.phase == Phase::Accepting && self.targets.may_be_applied())
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;
    use crate::mutation::{self, Mutation};
    use crate::quorum::op::Level;
    use crate::quorum::op::tests::{op_meta, sent_targets};
    use crate::wire::message::Reason;

    const FULL: Status = Status::Refused(Reason::DiskFull);

    fn version(number: u64) -> Version {
        Version { timestamp: Timestamp(number), node: NodeId(1) }
    }

    fn archive(value: &[u8], timestamp: u64) -> Archive {
        Rc::new(mutation::encode(&Mutation::new(b"k", Some(value), version(timestamp))))
    }

    /// Returns a promise whose record has the timestamp of its version as its value.
    fn promise(from: u16, timestamp: u64) -> ReplicaRecord {
        let rank = Rank { version: version(timestamp), has_value: true };
        let record = Some(archive(&[u8::try_from(timestamp).unwrap()], timestamp));
        ReplicaRecord { from: NodeId(from), rank, is_accepted: true, record, charge: None }
    }

    /// Returns a round that has sent `Prepare` to three replicas.
    fn preparing() -> Round {
        let mut round = Round::new(op_meta(Level::Linearizable), JointQuorum::stable(2));
        round.prepare(sent_targets(), version(100));
        round
    }

    /// A round that has proposed "new", computed from the record at version 5.
    fn accepting() -> Round {
        let mut round = preparing();
        round.on_promise(promise(1, 5));
        assert_eq!(describe(&round.on_promise(promise(2, 5))), "compute 5 of 5");
        round.accept(sent_targets(), archive(b"new", 100));
        round
    }

    /// Formats the progress of a round for assertions.
    fn describe(progress: &RoundProgress) -> String {
        let value = |record: &Archive| mutation::access(record).unwrap().value.unwrap().to_vec();
        match progress {
            RoundProgress::ValueMissing => "value missing".into(),
            RoundProgress::Pending => "pending".into(),
            RoundProgress::Compute(record, version) => {
                let base = record.as_ref().map_or(0, |record| value(record)[0]);
                format!("compute {base} of {}", version.timestamp.0)
            }
            RoundProgress::Repropose(record) => {
                format!("adopt {}", String::from_utf8(value(record)).unwrap())
            }
            RoundProgress::Chosen => "done".into(),
            RoundProgress::Preempted => "preempted".into(),
            RoundProgress::Failed(error) => format!("failed: {error}"),
        }
    }

    #[test]
    fn round_starts_from_newest_of_a_majority() {
        let mut round = preparing();
        assert_eq!(describe(&round.on_promise(promise(1, 7))), "pending");
        assert_eq!(describe(&round.on_promise(promise(1, 7))), "pending", "once");
        assert_eq!(describe(&round.on_promise(promise(9, 8))), "pending", "not a replica");
        assert_eq!(describe(&round.on_accepted(NodeId(2))), "pending", "nothing is proposed");
        assert!(!round.needs_record(promise(2, 7).rank), "equal rank");
        assert!(round.needs_record(promise(2, 8).rank));
        assert_eq!(describe(&round.on_promise(promise(3, 5))), "compute 7 of 7");
        assert_eq!(describe(&round.on_promise(promise(2, 9))), "pending", "already computing");
        assert_eq!(describe(&round.on_failure(NodeId(2), FULL)), "pending");
    }

    #[test]
    fn round_is_unanimous_when_all_versions_match() {
        let is_unanimous = |second: ReplicaRecord| {
            let mut round = preparing();
            round.on_promise(promise(1, 5));
            round.on_promise(second);
            round.is_unanimous()
        };
        assert!(is_unanimous(promise(2, 5)));
        assert!(!is_unanimous(promise(2, 6)));
        assert!(!is_unanimous(promise(2, 4)));
        assert!(!is_unanimous(ReplicaRecord { is_accepted: false, ..promise(2, 5) }));
    }

    #[test]
    fn round_ends_when_a_majority_accepts() {
        let mut round = accepting();
        assert_eq!(describe(&round.on_accepted(NodeId(1))), "pending");
        assert_eq!(describe(&round.on_accepted(NodeId(1))), "pending", "once");
        assert_eq!(describe(&round.on_accepted(NodeId(9))), "pending", "not a replica");
        assert_eq!(describe(&round.on_promise(promise(2, 5))), "pending", "a stale reply");
        assert_eq!(describe(&round.on_accepted(NodeId(3))), "done");
        assert_eq!(describe(&round.on_accepted(NodeId(2))), "pending", "already complete");
    }

    #[test]
    fn round_retries_only_when_preempted() {
        let mut preempted = preparing();
        assert_eq!(describe(&preempted.on_failure(NodeId(1), Status::Preempted)), "pending");
        assert_eq!(describe(&preempted.on_failure(NodeId(2), Status::Preempted)), "preempted");
        assert_eq!(describe(&preempted.on_failure(NodeId(3), FULL)), "pending", "backing off");

        let mut refused = preparing();
        assert_eq!(describe(&refused.on_failure(NodeId(1), Status::Lost)), "pending");
        let full = "failed: the disk of the replicas is full";
        assert_eq!(describe(&refused.on_failure(NodeId(2), FULL)), full);

        let mut lost = preparing();
        lost.on_failure(NodeId(1), Status::Lost);
        let too_few = "failed: 1 replicas can be reached and 2 are needed";
        assert_eq!(describe(&lost.on_failure(NodeId(2), Status::Lost)), too_few);

        // The replica that has not replied and the one that preempted the round could still form a
        // majority, so the round is retried.
        let mut mixed = preparing();
        mixed.on_failure(NodeId(1), FULL);
        assert_eq!(describe(&mixed.on_failure(NodeId(2), Status::Preempted)), "preempted");
        let mut gone = preparing();
        gone.on_failure(NodeId(1), Status::Preempted);
        gone.on_failure(NodeId(2), Status::Lost);
        assert_eq!(describe(&gone.on_failure(NodeId(3), FULL)), "pending", "backing off");
    }

    /// An attempt is not abandoned while a replica may still accept it.
    #[test]
    fn round_waits_for_replicas_that_may_accept() {
        let mut round = accepting();
        assert_eq!(describe(&round.on_failure(NodeId(1), Status::Preempted)), "pending");
        assert_eq!(describe(&round.on_failure(NodeId(2), Status::Preempted)), "pending");
        assert_eq!(describe(&round.on_failure(NodeId(3), Status::Preempted)), "preempted");
        assert!(!round.may_be_applied(), "no replica has accepted it");
        // No replica accepted, so the next attempt is computed from whichever record it finds.
        round.prepare(sent_targets(), version(200));
        round.on_promise(promise(1, 9));
        assert_eq!(describe(&round.on_promise(promise(2, 9))), "compute 9 of 9");
    }

    /// A value that a replica may have accepted is proposed again unless another write intervened.
    #[test]
    fn possibly_accepted_value_is_proposed_again() {
        for status in [Status::Acked, Status::Lost] {
            // Each case has the version that the next majority reports, and the expected progress.
            let contended = "failed: a concurrent write to the key intervened";
            for (found, expected) in [(5, "adopt new"), (100, "adopt new"), (101, contended)] {
                let mut round = accepting();
                assert!(round.may_be_applied(), "accept requests are outstanding");
                round.on_failure(NodeId(1), Status::Preempted);
                round.on_failure(NodeId(2), Status::Preempted);
                assert_eq!(describe(&round.on_failure(NodeId(3), status)), "preempted");
                assert!(round.may_be_applied(), "the third {status:?}");
                round.prepare(sent_targets(), version(200));
                assert!(round.may_be_applied(), "an earlier attempt is uncertain");
                round.on_promise(promise(1, 5));
                assert_eq!(describe(&round.on_promise(promise(2, found))), expected, "{status:?}");
            }
        }
    }

    /// A restarted round is uncertain only if it had sent a proposal.
    #[test]
    fn restarted_round_remembers_that_it_proposed() {
        let mut early = preparing();
        early.abort_attempt();
        assert!(!early.may_be_applied());
        assert_eq!(describe(&early.on_promise(promise(1, 5))), "pending");
        assert_eq!(early.phase, Phase::Backoff);

        let mut late = accepting();
        late.abort_attempt();
        assert!(late.may_be_applied());
        late.prepare(sent_targets(), version(200));
        late.on_promise(promise(1, 5));
        assert_eq!(describe(&late.on_promise(promise(2, 5))), "adopt new");
    }

    #[test]
    fn phases_and_tries_have_distinct_numbers() {
        let mut round = preparing();
        let mut numbers = vec![round.phase_sequence];
        round.on_promise(promise(1, 5));
        round.on_promise(promise(2, 5));
        round.accept(sent_targets(), archive(b"new", 100));
        numbers.push(round.phase_sequence);
        round.abort_attempt();
        round.prepare(sent_targets(), version(200));
        numbers.push(round.phase_sequence);
        assert_eq!((numbers, round.attempt_count), (vec![1, 2, 3], 2));
        assert!(round.proposed.is_none(), "a new attempt has no proposal");
    }
}
