//! The [rules](crate::leader) that one replica can check by itself after an event.
//!
//! They run in debug builds and in the simulator. Some also hold the peers to the protocol, and a
//! release build must not panic because of a message. The rules that relate several replicas are
//! checked on the histories of clients instead.

use super::state::{InFlight, Leader, Phase, SlotState};
use super::{Host, SlotDriver};
use crate::leader::{Attachment, Ballot, Base, Instance, Term};
use crate::model::archive::List;

/// How far a head has advanced.
#[derive(Clone, Copy)]
pub(super) struct Position {
    promised: Term,
    accepted: Ballot,
    is_committed: bool,
}

impl<H: Host> SlotDriver<'_, H> {
    pub(super) const fn position(&self) -> Position {
        let head = &self.state.head;
        Position {
            promised: head.promised,
            accepted: head.accepted(),
            is_committed: !head.is_open(),
        }
    }

    /// Panics if the last event has broken a rule, given the position `before` it.
    pub(super) fn assert_invariants(&self, before: Position) {
        self.assert_head();
        self.assert_origin();
        self.assert_groups();
        if let Some(leader) = &self.state.leader {
            self.assert_term(leader);
        }
        if let Some(round) = &self.work.round {
            self.assert_round(round);
        }
        if self.is_shared {
            self.assert_cohort(before);
        } else if self.is_replica() {
            self.assert_slot(before);
        }
    }

    fn assert_head(&self) {
        let head = &self.state.head;
        let (accepted, batch) = (head.accepted(), head.batch());
        assert!(accepted.term <= head.promised, "a vote includes a promise (C1)");
        assert!(
            batch.id == accepted || (accepted.is_opening() && batch.id.term < accepted.term),
            "only an opening batch is adopted from an earlier term (C2)"
        );
        assert!(head.is_open() || !batch.has_records(), "committed records are in the store (C3)");
        assert!(
            batch.history.iter().chain([batch.id]).is_sorted_by(|a, b| a.term < b.term),
            "the history has at most one batch of each earlier term (C4)"
        );
        assert!(
            are_distinct(batch.receipts.iter().map(|it| it.origin)),
            "a batch has at most one receipt for each core (F2)"
        );
        assert_eq!(
            head.unsettled_since().is_some(),
            head.is_open(),
            "an open batch holds up garbage collection (G1)"
        );
    }

    fn assert_origin(&self) {
        let origin = &self.work.origin;
        assert!(
            origin.plain_writes.is_empty() || origin.sync_requested_at.is_some(),
            "a plain write that needs a leader waits for a batch (P1)"
        );
        let Some(group) = origin.group else { return };
        assert!(group.count <= origin.requests.len(), "a group keeps its requests queued (F1)");
        assert!(group.target.is_some() || group.is_in_doubt, "commands are sent only once (F1)");
        assert!(!(self.is_shared && group.is_in_doubt), "the slots ask for a lost outcome (S4)");
    }

    fn assert_groups(&self) {
        let (groups, executed_count) = (&self.work.groups, self.work.executed_count);
        let phase = self.work.round.as_ref().map(|it| &it.phase);
        assert!(
            executed_count == 0 || matches!(phase, Some(Phase::Accept(_) | Phase::Confirm { .. })),
            "commands that have run wait for a quorum (C3, R1)"
        );
        for part in [groups.range(..executed_count), groups.range(executed_count..)] {
            assert!(are_distinct(part.map(|it| it.origin)), "a core has one group in a batch (F1)");
        }
        assert!(
            self.state.leader.is_some() || groups.iter().all(|it| !it.is_extended),
            "an extended deadline ends with its term (F4)"
        );
    }

    fn assert_term(&self, leader: &Leader) {
        let (head, round) = (&self.state.head, &self.work.round);
        assert_eq!(leader.term, head.promised, "a higher promise ends a term (C1)");
        assert_eq!(leader.term.epoch, self.replicas.epoch(), "a new epoch ends a term (C1)");
        if leader.is_serving {
            assert_eq!(head.accepted().term, leader.term, "a term starts with a batch (C2)");
        } else {
            assert!(round.is_some(), "a candidate waits for votes (C2)");
            assert_eq!(self.work.executed_count, 0, "a candidate runs no command (C2)");
            assert!(!leader.lease.is_valid(self.now), "a candidate has no lease (R1)");
        }
    }

    fn assert_round(&self, round: &InFlight) {
        let SlotState { head, leader, sharing, .. } = &*self.state;
        let leader = leader.as_ref().expect("a round ends with its term (C1)");
        let mut writers =
            self.work.groups.range(..self.work.executed_count).filter(|it| it.has_receipt);
        match round.phase {
            Phase::Prepare(_) => {
                assert!(!leader.is_serving, "a leader has its promises (C2)");
                assert!(!self.is_shared, "a shared term has no election (S5)");
            }
            Phase::PrepareFirst(_) => assert!(self.is_shared, "a cohort starts first terms (S6)"),
            Phase::Accept(_) => {
                let (ballot, receipts) = (head.accepted(), head.batch().receipts);
                // A request to the acceptor may apply the last part before the round ends (L3).
                let has_quorum = round.votes.has_quorum();
                assert!(head.is_open() || has_quorum, "a batch is open until a quorum has it (C3)");
                assert_eq!(ballot.term, leader.term, "the batch in flight is in the head (C3)");
                assert_ne!(ballot.is_opening(), leader.is_serving, "a term opens once (C2)");
                assert_eq!(sharing.attached, None, "a batch of its own detaches a slot (S3)");
                for group in writers {
                    let expected = (group.origin, group.id, group.run_count);
                    let has_receipt =
                        receipts.iter().any(|it| (it.origin, it.id, it.count) == expected);
                    assert!(has_receipt, "a batch has the receipts of its groups (F2)");
                }
            }
            Phase::Confirm { .. } | Phase::Fetch { .. } => {
                assert!(leader.is_serving, "a candidate reads nothing (C6, R1)");
                assert!(writers.next().is_none(), "a write needs a batch (C3)");
            }
        }
    }

    fn assert_slot(&self, before: Position) {
        let (after, sharing) = (self.position(), &self.state.sharing);
        assert!(after.promised >= before.promised, "a promise is never withdrawn (C1)");
        assert!(
            (after.accepted, after.is_committed) >= (before.accepted, before.is_committed),
            "a head never goes back (C1, M2)"
        );
        let Some(Attachment { cohort, counter }) = sharing.attached else {
            return assert_eq!(sharing.used_by, None, "a shared batch uses attached slots (S3)");
        };
        let shared = self.slots.head(Instance::shared(cohort)).map(|it| it.promised.counter);
        assert_eq!(shared, Some(counter), "a shared head outlasts its attachments (S3, S5)");
    }

    /// Checks the slots of a batch that this event has accepted. Afterwards they may move on.
    fn assert_cohort(&self, before: Position) {
        let SlotState { head, leader, sharing, .. } = &*self.state;
        let ballot = head.accepted();
        if !head.is_open() || ballot == before.accepted || sharing.has_ended {
            return;
        }
        let state_of = |slot| self.slots.get(slot).expect("a slot of a batch has a head (S2)");
        let attachment = Attachment { cohort: self.slot, counter: ballot.term.counter };
        for SlotState { sharing, .. } in head.tokens().map(|it| state_of(it.slot())) {
            assert_eq!(sharing.attached, Some(attachment), "a written slot is attached (S3)");
            assert_eq!(sharing.used_by, Some(ballot.sequence), "it follows the shared head (S3)");
        }
        for base in List::<Base>::new(&self.work.bases).iter().filter(|_| leader.is_some()) {
            let SlotState { leader, work, .. } = state_of(base.slot);
            let term = Term { counter: base.counter, ..ballot.term };
            assert!(
                leader.as_ref().is_some_and(|it| it.is_serving && it.term == term),
                "a shared batch uses only slots that its leader serves (S1)"
            );
            assert!(
                work.as_ref().is_none_or(|it| it.round.is_none()),
                "a slot of a shared batch has no round of its own (S1)"
            );
        }
    }
}

/// Takes quadratic time in the number of origins, which are the cores that use one slot.
fn are_distinct(origins: impl Iterator<Item = u64>) -> bool {
    let origins: smallvec::SmallVec<[u64; 8]> = origins.collect();
    origins.iter().enumerate().all(|(index, origin)| !origins[..index].contains(origin))
}
