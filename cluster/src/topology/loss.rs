//! Data loss check: counts the slots that may lose acknowledged writes when a member is forcibly
//! removed.
//!
//! A write is acknowledged once a majority of a slot's replicas have it. Members can therefore be
//! removed as long as no slot loses a majority at once: the survivors are re-replicated, and then
//! the next member can be removed. A proposal that would lose a majority is rejected unless the
//! loss is explicitly accepted. [`Change::Revoke`] always accepts it, because a compromised node
//! must not be kept for the sake of its data. Decommissioning a member or lowering the replication
//! factor transfers the data first.

use super::{Change, Topology};
use crate::model::MemberId;

impl Topology {
    /// Returns the number of slots that would newly lose a majority of their replicas through
    /// `change`.
    #[must_use]
    pub fn slots_lost_by(&self, change: &Change) -> u16 {
        let member = match change {
            Change::Remove { id } | Change::Evict { id } | Change::Replace { old_id: id, .. } => {
                self.member(MemberId(*id))
            }
            Change::Revoke(key) => self.members.iter().find(|member| member.key == *key),
            _ => None,
        };
        let Some(departing) = member.map(|member| member.node) else { return 0 };
        if self.gone.contains(&departing) {
            return 0;
        }
        // A recovering member is missing writes that it acknowledged until it has caught up.
        let is_missing = |node: &u16| {
            *node == departing || self.gone.contains(node) || self.recovering.contains(node)
        };
        let (mut first, mut count) = (0, 0);
        for run in &self.slots {
            let missing_count = run.current.iter().filter(|node| is_missing(node)).count();
            if run.current.contains(&departing) && missing_count * 2 > run.current.len() {
                count += run.last + 1 - first;
            }
            first = run.last + 1;
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::token::SLOT_COUNT;
    use crate::topology::tests::{member, rebalanced, topology};
    use crate::topology::{Member, Refusal};

    fn remove(number: u16) -> Change {
        Change::Remove { id: member(number).id }
    }

    /// Members can be removed one after another, but not simultaneously.
    #[test]
    fn sequential_removals_lose_no_data() {
        let five = topology(5, 3);
        assert_eq!(five.slots_lost_by(&remove(2)), 0);
        let first = five.with(&remove(2));
        assert!(first.slots.iter().any(|it| it.current.contains(&2) && it.current.contains(&3)));
        let lost = first.slots_lost_by(&remove(3));
        assert!((1..SLOT_COUNT / 2).contains(&lost), "{lost}");
        let joiner = Member { name: "new".to_owned(), ..member(6) };
        assert_eq!(first.slots_lost_by(&Change::Replace { joiner, old_id: member(3).id }), lost);
        assert_eq!(first.slots_lost_by(&Change::Evict { id: member(3).id }), lost);
        assert_eq!(first.slots_lost_by(&remove(2)), 0, "it is already marked as lost");
        assert_eq!(rebalanced(first).slots_lost_by(&remove(3)), 0, "its data is re-replicated");
    }

    #[test]
    fn only_replica_is_lost_with_its_member() {
        for (factor, lost) in [(1, true), (2, false), (3, false)] {
            assert_eq!(topology(3, factor).slots_lost_by(&remove(2)) > 0, lost, "{factor}");
        }
    }

    /// A member that has lost its store counts as a missing replica until it has caught up.
    #[test]
    fn erased_member_counts_as_lost_until_recovered() {
        let rejoin = Change::Join(Member { store: 99, ..member(2) });
        let recovering = topology(3, 3).with(&rejoin);
        assert_eq!(recovering.slots_lost_by(&remove(1)), SLOT_COUNT);
        assert_eq!(recovering.slots_lost_by(&remove(2)), 0);
        let recovered = recovering.with(&Change::Recovered { id: member(2).id, store: 99 });
        assert_eq!(recovered.slots_lost_by(&remove(1)), 0);
    }

    #[test]
    fn handover_loses_nothing() {
        let gone = topology(5, 3).with(&remove(2));
        let leave = Change::Leave { id: member(3).id, is_forced: true };
        for change in [leave, Change::SetReplicas { count: 1, acks_min: None }, remove(9)] {
            assert_eq!(gone.slots_lost_by(&change), 0);
        }
        assert_eq!(gone.apply(&remove(9)), Err(Refusal::Unknown));
    }
}
