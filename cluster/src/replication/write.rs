//! One write, which `needed` distinct replicas have to store.
//!
//! A leaf: it sends nothing; each call returns the progress of the write.
//!
//! # Invariants
//!
//! - A decision is final; later answers only tell which replicas hold the write.
//! - A write that was sent and not acknowledged is unknown unless every replica has refused it.

use super::op::{Common, Outcome, Status, Targets, Why};
use super::quorum::Quorum;
use crate::model::{NodeId, Version};
use crate::mutation::{Archive, Draft};
use crate::topology::replica_set::ReplicaSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteProgress {
    Pending,
    /// The write has ended.
    Decided(Outcome),
    /// Too many replicas have a larger version: a retry with a larger one may succeed.
    Outbid,
}

#[derive(Debug)]
pub(super) struct QuorumWrite {
    pub(super) common: Common,
    pub(super) targets: Targets,
    pub(super) quorum: Quorum,
    draft: Draft,
    version: Version,
    pub(super) attempt: u8,
    replaced: bool,
    /// True when an earlier try may have left a copy on some replica.
    is_tainted: bool,
    is_decided: bool,
}

impl QuorumWrite {
    pub(super) const fn new(
        common: Common,
        targets: Targets,
        quorum: Quorum,
        draft: Draft,
        version: Version,
    ) -> Self {
        Self {
            common,
            targets,
            quorum,
            draft,
            version,
            attempt: 0,
            replaced: false,
            is_tainted: false,
            is_decided: false,
        }
    }

    /// Takes the answer of a replica, or notes that none will come.
    pub(super) fn on_answer(
        &mut self,
        from: NodeId,
        status: Status,
        replaced: bool,
    ) -> WriteProgress {
        self.targets.set(from, status);
        self.replaced |= replaced;
        self.evaluate()
    }

    pub(super) fn evaluate(&mut self) -> WriteProgress {
        if self.is_decided {
            return WriteProgress::Pending;
        }
        if self.targets.lack(self.quorum, |it| it == Status::Yes).is_none() {
            return self
                .decide(Outcome::Acknowledged { replaced: self.replaced, version: self.version });
        }
        let Some((reachable, needed)) = self.targets.lack(self.quorum, Status::is_hopeful) else {
            return WriteProgress::Pending;
        };
        let may_try_again = |it: Status| it.is_hopeful() || it == Status::Outbid;
        if self.targets.lack(self.quorum, may_try_again).is_none() {
            return WriteProgress::Outbid;
        }
        let too_few = Why::TooFew { reachable, needed };
        let why = self.targets.refusal().map_or(too_few, Why::Refused);
        self.decide(self.failed(why))
    }

    /// Ends the write at its deadline.
    pub(super) fn on_timeout(&mut self) -> WriteProgress {
        if self.is_decided {
            return WriteProgress::Pending;
        }
        self.decide(self.failed(self.targets.timed_out(self.quorum)))
    }

    fn failed(&self, why: Why) -> Outcome {
        if self.is_tainted || self.targets.may_be_done() {
            Outcome::Unknown(why)
        } else {
            Outcome::NotApplied(why)
        }
    }

    fn decide(&mut self, outcome: Outcome) -> WriteProgress {
        assert!(!self.is_decided, "a write ends once");
        self.is_decided = true;
        WriteProgress::Decided(outcome)
    }

    /// Moves the write to the present replicas of its key. Answers of former replicas do not count,
    /// but may have left a copy.
    pub(super) fn move_to(&mut self, set: &ReplicaSet) {
        assert!(!self.is_decided, "a decided write keeps its replicas");
        let before = self.targets.clone();
        self.targets.move_to(set);
        let is_gone = |node: &NodeId| self.targets.status(*node).is_none();
        let has_left = |(node, status): &(NodeId, Status)| {
            is_gone(node) && matches!(status, Status::Yes | Status::Asked | Status::Lost)
        };
        self.is_tainted |= before.nodes.iter().any(has_left);
    }

    /// Forgets the answer of a replica that has lost its store.
    pub(super) fn forget(&mut self, node: NodeId) {
        if self.targets.status(node) == Some(Status::Yes) {
            self.targets.set(node, Status::Unsent);
        }
    }

    /// The record for the replicas: the draft with the version of this try.
    pub(super) fn proposed(&mut self) -> Archive {
        self.draft.stamp(self.version)
    }

    /// Begins another try with a larger version.
    pub(super) fn retry(&mut self, version: Version) {
        assert!(version > self.version);
        assert!(!self.is_decided, "a decided write is not retried");
        self.is_tainted |= self.targets.may_be_done();
        self.version = version;
        self.attempt = self.attempt.wrapping_add(1);
        for (_, status) in &mut self.targets.nodes {
            *status = Status::Unsent;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;
    use crate::replication::op::Level;
    use crate::time::Instant;
    use crate::token::Token;
    use crate::wire::message::Reason;

    fn write(needed: usize) -> QuorumWrite {
        let common = Common {
            token: Token::MIN,
            key: Rc::from(&b"k"[..]),
            level: Level::Quorum,
            until: Instant::ZERO,
            charge: None,
        };
        let mut targets = Targets::new(&set([1, 2, 3]));
        for node in 1..=3 {
            targets.set(NodeId(node), Status::Asked);
        }
        let draft = Draft::new(b"k", Some(b"v"), None);
        QuorumWrite::new(common, targets, Quorum::of(needed), draft, Version::ZERO)
    }

    fn set(nodes: [u16; 3]) -> ReplicaSet {
        ReplicaSet::stable(nodes.into_iter().map(NodeId).collect(), 1)
    }

    fn acknowledged() -> WriteProgress {
        WriteProgress::Decided(Outcome::Acknowledged { replaced: false, version: Version::ZERO })
    }

    #[test]
    fn counts_a_repeated_answer_once() {
        let mut write = write(2);
        assert_eq!(write.on_answer(NodeId(1), Status::Yes, false), WriteProgress::Pending);
        assert_eq!(write.on_answer(NodeId(1), Status::Yes, false), WriteProgress::Pending);
        assert_eq!(write.on_answer(NodeId(3), Status::Yes, false), acknowledged());
        assert_eq!(write.on_answer(NodeId(2), Status::Yes, false), WriteProgress::Pending);
    }

    /// What a replica had in a store that it has lost does not count.
    #[test]
    fn acknowledgement_of_a_lost_store_is_void() {
        let mut write = write(2);
        assert_eq!(write.on_answer(NodeId(1), Status::Yes, false), WriteProgress::Pending);
        write.forget(NodeId(1));
        assert_eq!(write.on_answer(NodeId(2), Status::Yes, false), WriteProgress::Pending);
        assert_eq!(write.on_answer(NodeId(3), Status::Yes, false), acknowledged());
    }

    #[test]
    fn stranger_does_not_count() {
        let mut write = write(1);
        assert_eq!(write.on_answer(NodeId(9), Status::Yes, false), WriteProgress::Pending);
    }

    #[test]
    fn write_fails_early_without_a_possible_quorum() {
        let full = Status::No(Reason::DiskFull);
        let why = Why::Refused(Reason::DiskFull);
        let mut refused = write(3);
        refused.targets.set(NodeId(2), full);
        refused.targets.set(NodeId(3), full);
        let progress = refused.on_answer(NodeId(1), full, false);
        assert_eq!(progress, WriteProgress::Decided(Outcome::NotApplied(why)));

        let mut half = write(2);
        assert_eq!(half.on_answer(NodeId(1), full, false), WriteProgress::Pending);
        let progress = half.on_answer(NodeId(2), full, false);
        assert_eq!(progress, WriteProgress::Decided(Outcome::Unknown(why)), "the third was asked");
    }

    #[test]
    fn larger_promise_leads_to_another_try() {
        let mut write = write(2);
        assert_eq!(write.on_answer(NodeId(1), Status::Outbid, false), WriteProgress::Pending);
        assert_eq!(write.on_answer(NodeId(2), Status::Outbid, false), WriteProgress::Outbid);
    }

    #[test]
    fn says_whether_any_replica_has_replaced_a_value() {
        for first in [true, false] {
            let mut write = write(2);
            write.on_answer(NodeId(1), Status::Yes, first);
            let replaced = Outcome::Acknowledged { replaced: true, version: Version::ZERO };
            let progress = write.on_answer(NodeId(2), Status::Yes, !first);
            assert_eq!(progress, WriteProgress::Decided(replaced));
        }
    }

    /// One that may come again and one that is outbid are enough for another try.
    #[test]
    fn busy_and_outbid_replicas_justify_a_retry() {
        let mut write = write(2);
        assert_eq!(write.on_answer(NodeId(1), Status::Lost, false), WriteProgress::Pending);
        assert_eq!(write.on_answer(NodeId(2), Status::Outbid, false), WriteProgress::Outbid);
    }

    /// When its time is up it says how many have answered and whether it may be done.
    #[test]
    fn write_timeout_reports_answers_and_outcome() {
        let mut silent = write(3);
        silent.on_answer(NodeId(1), Status::Yes, false);
        silent.targets.set(NodeId(2), Status::Unsent);
        let unknown = Outcome::Unknown(Why::TimedOut { answered: 1, needed: 3 });
        assert_eq!(silent.on_timeout(), WriteProgress::Decided(unknown));
        assert_eq!(silent.on_timeout(), WriteProgress::Pending, "it ends once");
        assert_eq!(silent.on_answer(NodeId(3), Status::Yes, false), WriteProgress::Pending);

        let mut refused = write(2);
        for node in 1..=3 {
            refused.targets.set(NodeId(node), Status::Again(Reason::Frozen));
        }
        let nothing = Outcome::NotApplied(Why::Refused(Reason::Frozen));
        assert_eq!(refused.on_timeout(), WriteProgress::Decided(nothing));
    }

    /// A try that may have left a copy makes all later ones unknown.
    #[test]
    fn possible_copy_makes_later_tries_unknown() {
        let full = Status::No(Reason::DiskFull);
        for (third, is_unknown) in [(Status::Yes, true), (Status::Lost, true), (full, false)] {
            let mut write = write(2);
            write.on_answer(NodeId(3), third, false);
            write.on_answer(NodeId(1), Status::Outbid, false);
            assert_eq!(write.on_answer(NodeId(2), Status::Outbid, false), WriteProgress::Outbid);
            // Later tries that leave no copy do not change the outcome.
            for number in 1..=2 {
                write
                    .retry(Version { timestamp: crate::model::Timestamp(number), node: NodeId(1) });
                assert_eq!(write.attempt, u8::try_from(number).unwrap());
                assert!(write.targets.nodes.iter().all(|it| it.1 == Status::Unsent));
            }
            let why = Why::Refused(Reason::DiskFull);
            let ended = if is_unknown { Outcome::Unknown(why) } else { Outcome::NotApplied(why) };
            let progress = write.on_answer(NodeId(1), full, false);
            assert_eq!(progress, WriteProgress::Decided(ended), "{third:?}");
        }
    }

    /// A former replica that may have a copy makes a write unknown.
    #[test]
    fn former_replicas_copy_makes_the_write_unknown() {
        let full = Status::No(Reason::DiskFull);
        let why = Why::Refused(Reason::DiskFull);
        for (left, is_unknown) in [(Status::Asked, true), (Status::Lost, true), (full, false)] {
            let mut write = write(2);
            write.targets.set(NodeId(3), left);
            write.move_to(&set([1, 2, 4]));
            assert_eq!(write.targets.status(NodeId(3)), None);
            write.move_to(&set([1, 2, 5]));
            write.targets.set(NodeId(1), full);
            let ended = if is_unknown { Outcome::Unknown(why) } else { Outcome::NotApplied(why) };
            let progress = write.on_answer(NodeId(2), full, false);
            assert_eq!(progress, WriteProgress::Decided(ended), "{left:?}");
        }
    }
}
