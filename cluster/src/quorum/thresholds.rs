//! Quorum sizes. An operation needs a quorum of the key's current replica set and, while its slot
//! is migrating, also of the next set.

use super::op::Level;
use crate::model::NodeId;
use crate::topology::replica_set::ReplicaSet;

/// The configured quorum sizes for [`Level::Quorum`]; `None` means a majority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quorums {
    /// Number of replicas that must acknowledge a write.
    pub write: Option<u8>,
    /// Number of replicas that must reply to a read.
    pub read: Option<u8>,
}

/// The number of replicas that an operation needs in each set. A replica may count in both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Quorum {
    pub(super) present: usize,
    /// 0 unless the slot is migrating.
    pub(super) next: usize,
}

/// The quorum rules of a cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rule {
    pub(super) quorums: Quorums,
    /// Minimum number of replicas that must acknowledge a write at [`Level::Quorum`],
    /// [`Level::All`] and [`Level::Linearizable`].
    pub(super) copies_min: usize,
}

impl Quorums {
    /// Returns the write quorum for a set of `len` replicas, which is at least `acks_min`.
    #[must_use]
    pub fn to_write(self, len: usize, copies_min: usize) -> usize {
        self.of(len).0.max(copies_min)
    }

    /// Returns the read quorum for a set of `len` replicas.
    #[must_use]
    pub fn to_read(self, len: usize) -> usize {
        self.of(len).1
    }

    /// Returns write and read quorums that intersect. Falls back to majorities if the configured
    /// sizes no longer intersect because the set has grown.
    fn of(self, len: usize) -> (usize, usize) {
        assert!(len > 0, "a slot has a replica");
        let majority = len / 2 + 1;
        let needed = |configured: Option<u8>| configured.map_or(majority, usize::from).min(len);
        let (write, read) = (needed(self.write), needed(self.read));
        if write + read > len { (write, read) } else { (majority, majority) }
    }

    /// Returns true if enough of a slot's replicas are reachable for both reads and writes.
    pub fn are_met(
        self,
        set: &ReplicaSet,
        copies_min: usize,
        is_reachable: impl Fn(NodeId) -> bool,
    ) -> bool {
        let is_met = |nodes: &mut dyn Iterator<Item = NodeId>| {
            let (mut len, mut reachable_count) = (0, 0);
            for node in nodes {
                len += 1;
                reachable_count += usize::from(is_reachable(node));
            }
            reachable_count >= self.to_write(len, copies_min).max(self.to_read(len))
        };
        is_met(&mut set.present().iter().copied()) && (!set.is_moving() || is_met(&mut set.next()))
    }
}

impl Quorum {
    /// Returns a quorum of `current` replicas for a slot that is not migrating.
    pub(super) const fn of(present: usize) -> Self {
        Self { present, next: 0 }
    }

    /// Returns the quorum for a write or a consensus round.
    pub(super) fn to_write(level: Level, set: &ReplicaSet, rule: Rule) -> Self {
        Self::joint(set, |len| match level {
            Level::One => 1,
            Level::Quorum => rule.quorums.to_write(len, rule.copies_min),
            Level::Count(number) => usize::from(number),
            Level::All => len.max(rule.copies_min),
            Level::Linearizable => (len / 2 + 1).max(rule.copies_min),
        })
    }

    /// Returns the quorum for a plain read. At level `one`, a single replica of the current set
    /// suffices, because it holds the full data.
    pub(super) fn to_read(level: Level, set: &ReplicaSet, rule: Rule) -> Self {
        match level {
            Level::One => Self::of(1),
            Level::Quorum => Self::joint(set, |len| rule.quorums.to_read(len)),
            Level::All => Self::joint(set, |len| len),
            Level::Count(_) | Level::Linearizable => Self::to_write(level, set, rule),
        }
    }

    fn joint(set: &ReplicaSet, needed: impl Fn(usize) -> usize) -> Self {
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

    /// A cluster that is still growing acknowledges no write with fewer replicas than the minimum.
    #[test]
    fn growing_cluster_enforces_write_minimum() {
        let single = set(&[1], &[1]);
        for level in [Level::Quorum, Level::All, Level::Linearizable] {
            assert_eq!(Quorum::to_write(level, &single, RULE), Quorum::of(2), "{level:?}");
        }
        assert_eq!(Quorum::to_write(Level::One, &single, RULE), Quorum::of(1));
        assert_eq!(Quorum::to_read(Level::Quorum, &single, RULE), Quorum::of(1));
        let alone = Rule { copies_min: 1, ..RULE };
        assert_eq!(Quorum::to_write(Level::Quorum, &single, alone), Quorum::of(1));
    }

    #[test]
    fn read_and_write_quorums_always_intersect() {
        for (write, read) in (0..=6).flat_map(|write| (0..=6).map(move |read| (write, read))) {
            let configured = |count: u8| (count > 0).then_some(count);
            let quorums = Quorums { write: configured(write), read: configured(read) };
            for len in 1..=8 {
                let (write, read) = (quorums.to_write(len, 1), quorums.to_read(len));
                assert!(write + read > len && write <= len && read <= len, "{quorums:?} of {len}");
            }
        }
        let configured = Quorums { write: Some(3), read: Some(1) };
        assert_eq!((configured.to_write(3, 2), configured.to_read(3)), (3, 1));
    }

    #[test]
    fn moving_slot_is_served_by_both_sets() {
        let moving = set(&[1, 2, 3], &[4, 2, 3]);
        let is_served = |up: &[u16]| MAJORITIES.are_met(&moving, 2, |it| up.contains(&it.0));
        assert!(is_served(&[2, 3]) && is_served(&[1, 2, 4]));
        assert!(!is_served(&[1, 2]) && !is_served(&[2, 4]) && !is_served(&[1, 4]));
    }
}
