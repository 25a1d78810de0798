//! The number of replicas that must say yes: a quorum of a key's present set and, while its slot
//! moves, a quorum of the next set.

use super::op::Level;
use crate::model::NodeId;
use crate::topology::replica_set::ReplicaSet;

/// Configured replica counts of [`Level::Quorum`]; `None` for more than half.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quorums {
    /// Replicas that a write waits for.
    pub write: Option<u8>,
    /// Replicas that a read asks.
    pub read: Option<u8>,
}

/// The copies that an operation needs, by set. One replica may be in both sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Quorum {
    pub(super) present: usize,
    /// 0 when the slot does not move.
    pub(super) next: usize,
}

/// The quorum rules of a cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rule {
    pub(super) quorums: Quorums,
    /// Fewest copies for an acknowledgement at [`Level::Quorum`], [`Level::All`] and [`Level::Linearizable`].
    pub(super) copies_min: usize,
}

impl Quorums {
    /// Replicas that a write waits for, in a set of `len`, with at least `copies_min` copies.
    #[must_use]
    pub fn to_write(self, len: usize, copies_min: usize) -> usize {
        self.of(len).0.max(copies_min)
    }

    /// Replicas that a read asks, in a set of `len`.
    #[must_use]
    pub fn to_read(self, len: usize) -> usize {
        self.of(len).1
    }

    /// Write and read quorum with at least one replica in common. If the configured counts do not
    /// ensure that, because the set has grown since, a quorum is more than half.
    fn of(self, len: usize) -> (usize, usize) {
        assert!(len > 0, "a slot has a replica");
        let majority = len / 2 + 1;
        let needed = |told: Option<u8>| told.map_or(majority, usize::from).min(len);
        let (write, read) = (needed(self.write), needed(self.read));
        if write + read > len { (write, read) } else { (majority, majority) }
    }

    /// True when reads and writes find enough replicas of a slot.
    pub fn are_met(
        self,
        set: &ReplicaSet,
        copies_min: usize,
        is_heard: impl Fn(NodeId) -> bool,
    ) -> bool {
        let is_met = |nodes: &mut dyn Iterator<Item = NodeId>| {
            let (mut len, mut heard) = (0, 0);
            for node in nodes {
                len += 1;
                heard += usize::from(is_heard(node));
            }
            heard >= self.to_write(len, copies_min).max(self.to_read(len))
        };
        is_met(&mut set.present().iter().copied()) && (!set.is_moving() || is_met(&mut set.next()))
    }
}

impl Quorum {
    /// A quorum of `present` replicas in a set that does not move.
    pub(super) const fn of(present: usize) -> Self {
        Self { present, next: 0 }
    }

    /// The quorum of an operation that writes, or takes part in an agreement.
    pub(super) fn to_write(level: Level, set: &ReplicaSet, rule: Rule) -> Self {
        Self::in_both(set, |len| match level {
            Level::One => 1,
            Level::Quorum => rule.quorums.to_write(len, rule.copies_min),
            Level::Count(number) => usize::from(number),
            Level::All => len.max(rule.copies_min),
            Level::Linearizable => (len / 2 + 1).max(rule.copies_min),
        })
    }

    /// The quorum of a plain read. One copy is enough if it is whole, as those of the present set are.
    pub(super) fn to_read(level: Level, set: &ReplicaSet, rule: Rule) -> Self {
        match level {
            Level::One => Self::of(1),
            Level::Quorum => Self::in_both(set, |len| rule.quorums.to_read(len)),
            Level::All => Self::in_both(set, |len| len),
            Level::Count(_) | Level::Linearizable => Self::to_write(level, set, rule),
        }
    }

    fn in_both(set: &ReplicaSet, needed: impl Fn(usize) -> usize) -> Self {
        let present = needed(set.present().len());
        let next = if set.is_moving() { needed(set.next().count()) } else { 0 };
        assert!(present > 0, "a quorum has a replica");
        assert_eq!(next > 0, set.is_moving());
        Self { present, next }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAJORITIES: Quorums = Quorums { write: None, read: None };
    const RULE: Rule = Rule { quorums: MAJORITIES, copies_min: 2 };

    fn set(present: &[u16], next: &[u16]) -> ReplicaSet {
        let nodes = |numbers: &[u16]| numbers.iter().map(|it| NodeId(*it)).collect::<Vec<_>>();
        ReplicaSet::moving(&nodes(present), &nodes(next), 1)
    }

    #[test]
    fn moving_slot_needs_its_quorum_in_both_sets() {
        let moving = set(&[1, 2, 3], &[4, 2, 3]);
        for (level, count) in [(Level::One, 1), (Level::Quorum, 2), (Level::All, 3)] {
            let both = Quorum { present: count, next: count };
            assert_eq!(Quorum::to_write(level, &moving, RULE), both, "{level:?}");
        }
        assert_eq!(Quorum::to_read(Level::One, &moving, RULE), Quorum::of(1));
        let both = Quorum { present: 2, next: 2 };
        assert_eq!(Quorum::to_read(Level::Linearizable, &moving, RULE), both);
        assert_eq!(Quorum::to_read(Level::Quorum, &moving, RULE), both);
    }

    /// A young cluster acknowledges nothing with fewer copies than it is to.
    #[test]
    fn young_cluster_keeps_its_minimum_of_copies() {
        let young = set(&[1], &[1]);
        for level in [Level::Quorum, Level::All, Level::Linearizable] {
            assert_eq!(Quorum::to_write(level, &young, RULE), Quorum::of(2), "{level:?}");
        }
        assert_eq!(Quorum::to_write(Level::One, &young, RULE), Quorum::of(1));
        assert_eq!(Quorum::to_read(Level::Quorum, &young, RULE), Quorum::of(1));
        let alone = Rule { copies_min: 1, ..RULE };
        assert_eq!(Quorum::to_write(Level::Quorum, &young, alone), Quorum::of(1));
    }

    /// Reads and writes have a replica in common in a set of any size.
    #[test]
    fn read_and_write_quorums_always_intersect() {
        for (write, read) in (0..=6).flat_map(|write| (0..=6).map(move |read| (write, read))) {
            let told = |count: u8| (count > 0).then_some(count);
            let quorums = Quorums { write: told(write), read: told(read) };
            for len in 1..=8 {
                let (write, read) = (quorums.to_write(len, 1), quorums.to_read(len));
                assert!(write + read > len && write <= len && read <= len, "{quorums:?} of {len}");
            }
        }
        let told = Quorums { write: Some(3), read: Some(1) };
        assert_eq!((told.to_write(3, 2), told.to_read(3)), (3, 1), "what was told holds");
    }

    #[test]
    fn moving_slot_is_served_by_both_sets() {
        let moving = set(&[1, 2, 3], &[4, 2, 3]);
        let is_served = |heard: &[u16]| MAJORITIES.are_met(&moving, 2, |it| heard.contains(&it.0));
        assert!(is_served(&[2, 3]) && is_served(&[1, 2, 4]));
        assert!(!is_served(&[1, 2]) && !is_served(&[2, 4]) && !is_served(&[1, 4]));
    }
}
