//! Quorum write: completes when W distinct replicas have stored the mutation.
//!
//! A write sends nothing itself. Each call returns its progress.
//!
//! # Real-time order
//!
//! The first attempt takes its version from the coordinator's clock, which may be behind the clock
//! that stamped an earlier, acknowledged write. A replica therefore reports a newer record, and its
//! reply does not count. The next attempt has a version above everything reported so far. A replica
//! counts once the version exceeds what it held at its *first* reply: any newer record arrived
//! after this write began, so it is concurrent and may win. Other plain writes thus cannot starve
//! this one.
//!
//! A record from a slot leader never counts as concurrent: it may carry an older value under a
//! newer version, as after `EXPIRE`. The write is retried until it is above that record.
//!
//! This is the two-phase write of Lynch and Shvartsman ("Robust emulation of shared memory using
//! dynamic quorum-acknowledged broadcasts", 1997), with the first attempt serving as the query
//! phase.
//!
//! # Interruptions
//!
//! A write that has lost its quorum with the connections may have been stored, read and replaced for
//! many seconds. It is sent again, but never with a higher version, with which it would take effect a
//! second time. If it meets a newer record that is not known to be concurrent, its outcome is unknown.
//!
//! # Invariants
//!
//! - The outcome is final. Later replies only show which replicas hold the write.
//! - A write that was sent and not acknowledged has an unknown outcome unless every replica
//!   rejected it.

use smallvec::SmallVec;

use super::op::{Level, OpError, OpMeta, Outcome, Status, Targets};
use crate::model::mutation::{Archive, Draft};
use crate::model::{NodeId, Version};
use crate::quorum::thresholds::JointQuorum;
use crate::topology::replica_set::ReplicaSet;
use crate::wire::message::Leadership;

/// The state of a write after an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteProgress {
    Pending,
    /// The write has completed.
    Decided(Outcome),
    /// Too many replicas have a higher version. A retry with a higher version may succeed.
    Preempted,
    /// A retry would succeed, but so may this attempt, if the remaining replicas reply soon.
    Contended,
    /// A quorum has the write, but the slot's leader may not.
    LeaderMissing,
}

/// A plain write in flight.
#[derive(Debug)]
pub(super) struct QuorumWrite {
    pub(super) meta: OpMeta,
    pub(super) targets: Targets,
    pub(super) quorum: JointQuorum,
    draft: Draft,
    version: Version,
    /// The attempt number in the request ID. It wraps around.
    pub(super) attempt: u8,
    /// Number of earlier attempts that were sent to the current replica set.
    retry_count: u8,
    /// The newer version that each replica reported in its first reply, or zero. Empty without a
    /// conflict.
    first_replies: Vec<(NodeId, Version)>,
    /// True while an earlier write by the same client to the same key is undecided.
    pub(super) is_blocked: bool,
    /// True if the write replaced a live value on any replica that has replied.
    replaced: bool,
    /// True if an earlier attempt may have been stored on some replica.
    may_be_stored: bool,
    /// The replies to this attempt that did not rule out a slot leader.
    leaderships: SmallVec<[(NodeId, Leadership); 3]>,
    pub(super) has_leader_timer: bool,
    pub(super) has_requested_leader: bool,
    /// The replicas that have put off this attempt, as bits for their positions among the targets.
    deferring: u32,
    /// Since when it has waited in the queue of a leader that has put it off.
    pub(super) queued_at: Option<crate::Instant>,
    /// Set after an interruption: no write that ended before this one began has a later time.
    concurrent_after: Option<crate::WallTime>,
    is_decided: bool,
}

impl QuorumWrite {
    #[inline(always)]
    pub(super) fn new(
        meta: OpMeta,
        targets: Targets,
        quorum: JointQuorum,
        draft: Draft,
        version: Version,
    ) -> Self {
        Self {
            meta,
            targets,
            quorum,
            draft,
            version,
            attempt: 0,
            retry_count: 0,
            first_replies: Vec::new(),
            is_blocked: false,
            replaced: false,
            may_be_stored: false,
            leaderships: SmallVec::new(),
            has_leader_timer: false,
            has_requested_leader: false,
            deferring: 0,
            queued_at: None,
            concurrent_after: None,
            is_decided: false,
        }
    }

    /// Handles a replica's reply, or records that none will arrive.
    #[inline]
    pub(super) fn on_reply(
        &mut self,
        from: NodeId,
        status: Status,
        replaced: bool,
    ) -> WriteProgress {
        self.targets.set_status(from, status);
        self.replaced |= replaced;
        self.evaluate()
    }

    /// Handles a replica that will not reply. A patient write may be sent to it again.
    pub(super) fn on_lost(&mut self, node: NodeId) -> WriteProgress {
        self.may_be_stored |= self.meta.is_patient;
        self.on_reply(node, self.meta.status_after_loss(), false)
    }

    /// Records that the write has lost its quorum with the connections.
    pub(super) fn on_interrupted(&mut self, drift_max: std::time::Duration) {
        if self.targets.has_quorum(self.quorum, |it| it.may_ack() || it.is_conflict()) {
            // It has only a conflict, which a retry resolves at once.
            return;
        }
        // Another clock may lead this one by the drift, and a version may lead that clock by as much.
        self.concurrent_after = Some(self.version.timestamp.wall() + drift_max * 2);
    }

    pub(super) const fn was_interrupted(&self) -> bool {
        self.concurrent_after.is_some()
    }

    /// Records that a replica takes no plain writes for now.
    pub(super) fn on_deferred(&mut self, from: NodeId) {
        self.deferring |= self.bit_of(from);
    }

    /// Returns true if the slot's leader has put off this attempt, and has yet to store it.
    pub(super) fn is_deferred_by_leader(&self) -> bool {
        self.deferring != 0
            && !self.leaderships.is_empty()
            && self.presumed_leader().is_some_and(|(node, status)| {
                matches!(status, Status::Sent | Status::RetryPending(_))
                    && self.deferring & self.bit_of(node) != 0
            })
    }

    fn bit_of(&self, node: NodeId) -> u32 {
        self.targets.nodes.iter().position(|it| it.0 == node).map_or(0, |index| 1 << index)
    }

    /// Handles a replica that has discarded this attempt for a record of version `newer`.
    pub(super) fn on_superseded(&mut self, from: NodeId, newer: Version) -> WriteProgress {
        let is_later = |time| newer.node == self.version.node || newer.timestamp.wall() > time;
        if self.concurrent_after.is_some_and(is_later) && !newer.is_from_leader() {
            return self.on_reply(from, Status::Acked, false);
        }
        let is_concurrent =
            self.record_first_reply(from, newer) <= self.version && !newer.is_from_leader();
        self.on_reply(from, if is_concurrent { Status::Acked } else { Status::Superseded }, false)
    }

    /// Handles a late reply to an earlier attempt, which still shows what the replica held after
    /// the write started.
    pub(super) fn on_stale_reply(&mut self, attempt: u8, from: NodeId, newer: Version) {
        if self.attempt.wrapping_sub(attempt) <= self.retry_count {
            self.record_first_reply(from, newer);
        }
    }

    /// Records `newer` if this is the replica's first reply, and returns the version of its first
    /// reply.
    fn record_first_reply(&mut self, from: NodeId, newer: Version) -> Version {
        if let Some(&(_, first)) = self.first_replies.iter().find(|(node, _)| *node == from) {
            return first;
        }
        self.first_replies.push((from, newer));
        newer
    }

    /// Decides the write if the replies so far allow it.
    #[inline]
    pub(super) fn evaluate(&mut self) -> WriteProgress {
        match self.count_replies() {
            WriteProgress::Preempted if self.was_interrupted() => self.fail(OpError::Contended),
            progress => progress,
        }
    }

    fn count_replies(&mut self) -> WriteProgress {
        if self.is_decided || self.is_blocked {
            return WriteProgress::Pending;
        }
        if self.targets.has_quorum(self.quorum, |it| it == Status::Acked) {
            if !self.is_visible_to_leaders() {
                let has_conflict = self.targets.count(Status::is_conflict) > 0;
                return if has_conflict {
                    WriteProgress::Preempted
                } else {
                    WriteProgress::LeaderMissing
                };
            }
            let outcome = Outcome::Acknowledged { replaced: self.replaced, version: self.version };
            return self.decide(outcome);
        }
        let Some(error) = self.targets.quorum_error(self.quorum) else {
            let is_contended = self.is_contended();
            return if is_contended { WriteProgress::Contended } else { WriteProgress::Pending };
        };
        if self.targets.has_quorum(self.quorum, |it| it.may_ack() || it.is_conflict()) {
            return WriteProgress::Preempted;
        }
        if self.meta.is_patient && self.targets.is_stranded(self.quorum) {
            return WriteProgress::Pending;
        }
        let is_stored_nowhere = !self.may_be_stored
            && self.targets.count(|it| matches!(it, Status::Acked | Status::Lost)) == 0;
        if is_stored_nowhere && self.targets.may_be_applied() {
            // The last reply decides between "not applied" and "unknown".
            return WriteProgress::Pending;
        }
        self.decide(self.failure_outcome(error))
    }

    /// Records what a replica that has stored this attempt knows about the slot's leader.
    #[inline]
    pub(super) fn on_leadership(&mut self, from: NodeId, leadership: Leadership) {
        // A reply counts even if it was considered lost.
        if leadership != Leadership::None && !self.leaderships.contains(&(from, leadership)) {
            self.leaderships.push((from, leadership));
        }
    }

    /// Returns true if every batch that is executed from now on sees the write, or if the consistency
    /// level does not promise that (rule P1 of [`crate::leader`]).
    fn is_visible_to_leaders(&self) -> bool {
        let majority = self.targets.majority();
        if self.leaderships.is_empty()
            || self.meta.level == Level::One
            || self.quorum.current < majority.current
        {
            return true;
        }
        let serving_term = |&(node, leadership)| match leadership {
            Leadership::Serving(counter, leader)
                if self.targets.status(node) == Some(Status::Acked) =>
            {
                Some((counter, leader))
            }
            _ => None,
        };
        let serving = self.leaderships.iter().filter_map(serving_term).max();
        // If all replicas have replied, a term that none of them remembers has left no batch either.
        let is_unanimous = self.targets.ack_count() == self.targets.nodes.len()
            && self.leaderships.iter().all(|(_, it)| *it == Leadership::Unknown);
        // After a reply under an earlier term, a batch may have overwritten the write without reading it.
        let counts = |node, status| {
            let mut replies = self.leaderships.iter().filter(|(from, _)| *from == node);
            status == Status::Acked
                && match replies.next().map(|(_, it)| *it) {
                    Some(
                        Leadership::Promised(counter, leader)
                        | Leadership::Serving(counter, leader),
                    ) => Some((counter, leader)) == serving,
                    Some(_) => is_unanimous,
                    None => serving.is_none(),
                }
        };
        self.targets.select(counts).has_quorum(majority, |it| it == Status::Acked)
    }

    /// Returns the replica whose acknowledgement would probably complete the write, and its status.
    pub(super) fn presumed_leader(&self) -> Option<(NodeId, Status)> {
        let term = |&(_, leadership)| match leadership {
            Leadership::Promised(counter, leader) => Some((counter, NodeId(leader))),
            Leadership::Outdated => Some((0, NodeId(0))),
            _ => None,
        };
        let leader = self.leaderships.iter().filter_map(term).max().map(|(_, leader)| leader);
        let node = leader.or_else(|| self.targets.pending().next())?;
        Some((node, self.targets.status(node)?))
    }

    /// Returns true if the replicas that have replied would form a quorum for a higher version.
    pub(super) fn is_contended(&self) -> bool {
        let has_replied = |it: Status| it == Status::Acked || it.is_conflict();
        !self.is_blocked
            && self.targets.count(Status::is_conflict) > 0
            && self.targets.has_quorum(self.quorum, has_replied)
    }

    /// Fails the write at its deadline.
    pub(super) fn on_timeout(&mut self) -> WriteProgress {
        if self.is_decided {
            return WriteProgress::Pending;
        }
        let has_quorum =
            !self.is_blocked && self.targets.has_quorum(self.quorum, |it| it == Status::Acked);
        self.fail(if has_quorum {
            OpError::NoLeader
        } else {
            self.targets.timeout_error(self.quorum)
        })
    }

    pub(super) fn fail(&mut self, error: OpError) -> WriteProgress {
        self.decide(self.failure_outcome(error))
    }

    fn failure_outcome(&self, error: OpError) -> Outcome {
        if self.may_be_stored || self.targets.may_be_applied() {
            Outcome::Unknown(error)
        } else {
            Outcome::NotApplied(error)
        }
    }

    fn decide(&mut self, outcome: Outcome) -> WriteProgress {
        assert!(!self.is_decided, "a write is decided once");
        self.is_decided = true;
        WriteProgress::Decided(outcome)
    }

    /// Retargets the write to the current replicas of its key. If the set has changed, it is resent
    /// to all of them, because a new replica may have replied before it had the older writes.
    pub(super) fn retarget(&mut self, set: &ReplicaSet) {
        assert!(!self.is_decided, "a decided write keeps its replicas");
        if set.epoch() == self.targets.epoch() {
            return;
        }
        self.may_be_stored |= self.targets.may_be_applied();
        self.targets = Targets::new(set);
        self.attempt = self.attempt.wrapping_add(1);
        self.retry_count = 0;
        self.first_replies.clear();
        self.leaderships.clear();
        (self.has_leader_timer, self.deferring) = (false, 0);
    }

    /// Discards the acknowledgement of a replica that has lost its store.
    pub(super) fn discard_reply(&mut self, node: NodeId) {
        if self.targets.status(node) == Some(Status::Acked) {
            self.targets.set_status(node, Status::Unsent);
            self.may_be_stored = true;
        }
    }

    /// Returns true if an earlier attempt was sent to the current replica set.
    pub(super) const fn was_retried(&self) -> bool {
        self.retry_count > 0
    }

    /// Returns the record to send: the draft stamped with this attempt's version.
    pub(super) fn stamped(&mut self) -> Archive {
        self.draft.stamp(self.version)
    }

    /// Starts another attempt with a higher version.
    pub(super) fn retry(&mut self, version: Version) {
        assert!(version > self.version);
        self.version = version;
        self.restart();
    }

    /// Starts another attempt with the same version.
    pub(super) fn restart(&mut self) {
        assert!(!self.is_decided, "a decided write is not retried");
        self.may_be_stored |= self.targets.may_be_applied();
        self.leaderships.clear();
        (self.has_leader_timer, self.deferring) = (false, 0);
        self.attempt = self.attempt.wrapping_add(1);
        // Capped at half the range, so that wrapped attempt numbers stay unambiguous.
        self.retry_count = (self.retry_count + 1).min(u8::MAX / 2);
        for index in 0..self.targets.nodes.len() {
            // A replica that acknowledged without reporting a conflict held nothing newer.
            if let (node, Status::Acked) = self.targets.nodes[index] {
                self.record_first_reply(node, Version::ZERO);
            }
        }
        self.targets.reset();
    }
}

#[cfg(test)]
mod tests {
    use super::WriteProgress::{Decided, Pending, Preempted};
    use super::*;
    use crate::model::Timestamp;
    use crate::quorum::op::Level;
    use crate::quorum::op::tests::{op_meta, sent_targets, stable_set};
    use crate::wire::message::Reason;

    const FULL: Status = Status::Refused(Reason::DiskFull);
    const NOT_APPLIED: Outcome = Outcome::NotApplied(OpError::Refused(Reason::DiskFull));
    const UNKNOWN: Outcome = Outcome::Unknown(OpError::Refused(Reason::DiskFull));

    /// Returns a write that was sent to three replicas.
    fn sent_write(needed: usize) -> QuorumWrite {
        let draft = Draft::new(b"k", Some(b"v"), None);
        let quorum = JointQuorum::stable(needed);
        QuorumWrite::new(op_meta(Level::Quorum), sent_targets(), quorum, draft, Version::ZERO)
    }

    fn acknowledged() -> WriteProgress {
        Decided(Outcome::Acknowledged { replaced: false, version: Version::ZERO })
    }

    #[test]
    fn repeated_ack_counts_once() {
        let mut write = sent_write(2);
        assert_eq!(write.on_reply(NodeId(1), Status::Acked, false), Pending);
        assert_eq!(write.on_reply(NodeId(1), Status::Acked, false), Pending);
        assert_eq!(write.on_reply(NodeId(3), Status::Acked, false), acknowledged());
        assert_eq!(write.on_reply(NodeId(2), Status::Acked, false), Pending);
    }

    #[test]
    fn acknowledgement_of_a_lost_store_is_void() {
        let mut write = sent_write(2);
        assert_eq!(write.on_reply(NodeId(1), Status::Acked, false), Pending);
        write.discard_reply(NodeId(1));
        assert_eq!(write.on_reply(NodeId(2), Status::Acked, false), Pending);
        assert_eq!(write.on_reply(NodeId(3), Status::Acked, false), acknowledged());
    }

    #[test]
    fn non_replica_ack_does_not_count() {
        let mut write = sent_write(1);
        assert_eq!(write.on_reply(NodeId(9), Status::Acked, false), Pending);
    }

    #[test]
    fn write_fails_early_without_a_possible_quorum() {
        let mut refused = sent_write(3);
        refused.targets.set_status(NodeId(2), FULL);
        refused.targets.set_status(NodeId(3), FULL);
        assert_eq!(refused.on_reply(NodeId(1), FULL, false), Decided(NOT_APPLIED));

        for (third, outcome) in [(FULL, NOT_APPLIED), (Status::Acked, UNKNOWN)] {
            let mut half = sent_write(2);
            assert_eq!(half.on_reply(NodeId(1), FULL, false), Pending);
            assert_eq!(half.on_reply(NodeId(2), FULL, false), Pending, "node 3 may store it");
            assert_eq!(half.on_reply(NodeId(3), third, false), Decided(outcome));
        }
    }

    #[test]
    fn preemption_leads_to_another_try() {
        let mut write = sent_write(2);
        assert_eq!(write.on_reply(NodeId(1), Status::Preempted, false), Pending);
        assert_eq!(write.on_reply(NodeId(2), Status::Preempted, false), Preempted);
    }

    #[test]
    fn outcome_reports_replacement_on_any_replica() {
        for first in [true, false] {
            let mut write = sent_write(2);
            write.on_reply(NodeId(1), Status::Acked, first);
            let replaced = Outcome::Acknowledged { replaced: true, version: Version::ZERO };
            let progress = write.on_reply(NodeId(2), Status::Acked, !first);
            assert_eq!(progress, Decided(replaced));
        }
    }

    /// One outstanding replica and one that preempted the write are enough to justify a retry.
    #[test]
    fn pending_and_preempting_replicas_justify_retry() {
        let mut write = sent_write(2);
        assert_eq!(write.on_reply(NodeId(1), Status::Lost, false), Pending);
        assert_eq!(write.on_reply(NodeId(2), Status::Preempted, false), Preempted);
    }

    /// A timeout reports how many replicas replied and whether the write may have been applied.
    #[test]
    fn write_timeout_reports_answers_and_outcome() {
        let mut silent = sent_write(3);
        silent.on_reply(NodeId(1), Status::Acked, false);
        silent.targets.set_status(NodeId(2), Status::Unsent);
        let unknown = Outcome::Unknown(OpError::TimedOut { answered: 1, needed: 3 });
        assert_eq!(silent.on_timeout(), Decided(unknown));
        assert_eq!(silent.on_timeout(), Pending, "already decided");
        assert_eq!(silent.on_reply(NodeId(3), Status::Acked, false), Pending);

        let mut refused = sent_write(2);
        for node in 1..=3 {
            refused.targets.set_status(NodeId(node), Status::RetryPending(Reason::Frozen));
        }
        let nothing = Outcome::NotApplied(OpError::Refused(Reason::Frozen));
        assert_eq!(refused.on_timeout(), Decided(nothing));
    }

    /// Once an attempt may have been stored, every later failure has an unknown outcome.
    #[test]
    fn possibly_stored_attempt_makes_outcome_unknown() {
        let cases = [(Status::Acked, UNKNOWN), (Status::Lost, UNKNOWN), (FULL, NOT_APPLIED)];
        for (third, expected) in cases {
            let mut write = sent_write(2);
            write.on_reply(NodeId(3), third, false);
            write.on_reply(NodeId(1), Status::Preempted, false);
            assert_eq!(write.on_reply(NodeId(2), Status::Preempted, false), Preempted);
            // Later attempts that store nothing do not change the outcome.
            for number in 1..=2 {
                write.retry(Version { timestamp: Timestamp(number), node: NodeId(1) });
                assert_eq!(write.attempt, u8::try_from(number).unwrap());
                assert!(write.targets.nodes.iter().all(|it| it.1 == Status::Unsent));
            }
            assert_eq!(write.on_reply(NodeId(1), FULL, false), Decided(expected), "{third:?}");
        }
    }

    #[test]
    fn write_on_former_replica_makes_outcome_unknown() {
        let cases = [(Status::Sent, UNKNOWN), (Status::Lost, UNKNOWN), (FULL, NOT_APPLIED)];
        for (left, expected) in cases {
            let mut write = sent_write(2);
            write.targets.set_status(NodeId(1), FULL);
            write.targets.set_status(NodeId(2), FULL);
            write.targets.set_status(NodeId(3), left);
            write.retarget(&stable_set(&[1, 2, 4], 2));
            assert_eq!(write.targets.status(NodeId(3)), None);
            write.retarget(&stable_set(&[1, 2, 5], 3));
            write.targets.set_status(NodeId(1), FULL);
            assert_eq!(write.on_reply(NodeId(2), FULL, false), Decided(expected), "{left:?}");
        }
    }
}
