//! Quorum sizes. An operation needs a quorum of the key's current replica set and, while its slot
//! is migrating, also of the next set.

use super::op::Level;
use crate::model::NodeId;
use crate::topology::replica_set::{ReplicaSet, majority};

/// The configured quorum sizes for [`Level::Quorum`]; `None` means a majority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuorumConfig {
    /// Number of replicas that must acknowledge a write.
    pub write: Option<u8>,
    /// Number of replicas that must reply to a read.
    pub read: Option<u8>,
}

/// The number of replicas that an operation needs in each set. A replica may count in both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct JointQuorum {
    pub(super) current: usize,
    /// 0 unless the slot is migrating.
    pub(super) next: usize,
}

/// The quorum rules of a cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct QuorumPolicy {
    pub(super) quorums: QuorumConfig,
    /// Minimum number of replicas that must acknowledge a write at [`Level::Quorum`],
    /// [`Level::All`] and [`Level::Linearizable`].
    pub(super) acks_min: usize,
}

impl QuorumConfig {
    /// Returns the write quorum for a set of `len` replicas, which is at least `acks_min`.
    pub fn write_size(self, len: usize, acks_min: usize) -> usize {
        self.effective_size(self.write, len).max(acks_min)
    }

    /// Returns how many of `len` replicas intersect both every write quorum and every majority.
    pub fn backup_size(self, len: usize) -> usize {
        len + 1 - majority(len).min(self.write_size(len, 0))
    }

    /// Returns the read quorum for a set of `len` replicas.
    pub fn read_size(self, len: usize) -> usize {
        self.effective_size(self.read, len)
    }

    /// Resolves the `configured` read or write quorum. Falls back to a majority if the two no
    /// longer intersect because the set has grown.
    fn effective_size(self, configured: Option<u8>, len: usize) -> usize {
        assert!(len > 0, "a slot has a replica");
        let size = |count: Option<u8>| count.map_or_else(|| majority(len), usize::from).min(len);
        if size(self.write) + size(self.read) > len { size(configured) } else { majority(len) }
    }

    /// Returns true if enough of a slot's replicas are reachable for both reads and writes.
    pub fn are_reachable(
        self,
        set: &ReplicaSet,
        acks_min: usize,
        is_reachable: impl Fn(NodeId) -> bool,
    ) -> bool {
        let is_met = |nodes: &mut dyn Iterator<Item = NodeId>, acks_min| {
            let (mut len, mut reachable_count) = (0, 0);
            for node in nodes {
                len += 1;
                reachable_count += usize::from(is_reachable(node));
            }
            reachable_count >= self.write_size(len, acks_min).max(self.read_size(len))
        };
        is_met(&mut set.current().iter().copied(), current_acks_min(set, acks_min))
            && (!set.is_migrating() || is_met(&mut set.next(), acks_min))
    }
}

/// Returns the part of `acks_min` that the current set must provide. While a slot grows from fewer
/// replicas than that, the next set provides the minimum, so writes need not wait for the backfill.
fn current_acks_min(set: &ReplicaSet, acks_min: usize) -> usize {
    if set.is_migrating() { acks_min.min(set.current().len()) } else { acks_min }
}

impl JointQuorum {
    /// Returns a quorum of `current` replicas for a slot that is not migrating.
    pub(super) const fn stable(current: usize) -> Self {
        Self { current, next: 0 }
    }

    /// Returns the quorum for a write or a consensus round.
    pub(super) fn for_write(level: Level, set: &ReplicaSet, policy: QuorumPolicy) -> Self {
        Self::joint(set, policy, |len, acks_min| match level {
            Level::One => 1,
            Level::Quorum => policy.quorums.write_size(len, acks_min),
            Level::Count(count) => usize::from(count),
            Level::All => len.max(acks_min),
            Level::Linearizable => majority(len).max(acks_min),
        })
    }

    /// Returns the quorum for a plain read. At level `one`, a single replica of the current set
    /// suffices, because it holds the full data.
    pub(super) fn for_read(level: Level, set: &ReplicaSet, policy: QuorumPolicy) -> Self {
        match level {
            Level::One => Self::stable(1),
            Level::Quorum => Self::joint(set, policy, |len, _| policy.quorums.read_size(len)),
            Level::All => Self::joint(set, policy, |len, _| len),
            Level::Count(_) | Level::Linearizable => Self::for_write(level, set, policy),
        }
    }

    /// `needed` receives the size of a set, and the minimum number of its acknowledgements.
    fn joint(
        set: &ReplicaSet,
        policy: QuorumPolicy,
        needed: impl Fn(usize, usize) -> usize,
    ) -> Self {
        let current = needed(set.current().len(), current_acks_min(set, policy.acks_min));
        let next = if set.is_migrating() { needed(set.next().count(), policy.acks_min) } else { 0 };
        assert!(current > 0, "a quorum has a replica");
        assert_eq!(next > 0, set.is_migrating());
        Self { current, next }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAJORITIES: QuorumConfig = QuorumConfig { write: None, read: None };
    const POLICY: QuorumPolicy = QuorumPolicy { quorums: MAJORITIES, acks_min: 2 };

    fn set(current: &[u16], next: &[u16]) -> ReplicaSet {
        let nodes = |numbers: &[u16]| numbers.iter().map(|it| NodeId(*it)).collect::<Vec<_>>();
        ReplicaSet::joint(&nodes(current), &nodes(next), 1)
    }

    #[test]
    fn moving_slot_needs_its_quorum_in_both_sets() {
        let migrating = set(&[1, 2, 3], &[4, 2, 3]);
        for (level, count) in [(Level::One, 1), (Level::Quorum, 2), (Level::All, 3)] {
            let both = JointQuorum { current: count, next: count };
            assert_eq!(JointQuorum::for_write(level, &migrating, POLICY), both, "{level:?}");
        }
        assert_eq!(JointQuorum::for_read(Level::One, &migrating, POLICY), JointQuorum::stable(1));
        let both = JointQuorum { current: 2, next: 2 };
        assert_eq!(JointQuorum::for_read(Level::Linearizable, &migrating, POLICY), both);
        assert_eq!(JointQuorum::for_read(Level::Quorum, &migrating, POLICY), both);
    }

    /// A cluster that is still growing acknowledges no write with fewer replicas than the minimum.
    #[test]
    fn growing_cluster_enforces_write_minimum() {
        let single = set(&[1], &[1]);
        for level in [Level::Quorum, Level::All, Level::Linearizable] {
            assert_eq!(
                JointQuorum::for_write(level, &single, POLICY),
                JointQuorum::stable(2),
                "{level:?}"
            );
        }
        assert_eq!(JointQuorum::for_write(Level::One, &single, POLICY), JointQuorum::stable(1));
        assert_eq!(JointQuorum::for_read(Level::Quorum, &single, POLICY), JointQuorum::stable(1));
        let alone = QuorumPolicy { acks_min: 1, ..POLICY };
        assert_eq!(JointQuorum::for_write(Level::Quorum, &single, alone), JointQuorum::stable(1));
    }

    #[test]
    fn joining_replica_counts_towards_write_minimum() {
        let growing = set(&[1], &[1, 2]);
        for level in [Level::Quorum, Level::All, Level::Linearizable] {
            let both = JointQuorum { current: 1, next: 2 };
            assert_eq!(JointQuorum::for_write(level, &growing, POLICY), both, "{level:?}");
        }
        let is_served =
            |min, up: &[u16]| MAJORITIES.are_reachable(&growing, min, |it| up.contains(&it.0));
        assert!(is_served(2, &[1, 2]));
        assert!(!is_served(2, &[1]) && !is_served(2, &[2]) && !is_served(3, &[1, 2]));
    }

    #[test]
    fn read_and_write_quorums_always_intersect() {
        for (write, read) in (0..=6).flat_map(|write| (0..=6).map(move |read| (write, read))) {
            let configured = |count: u8| (count > 0).then_some(count);
            let quorums = QuorumConfig { write: configured(write), read: configured(read) };
            for len in 1..=8 {
                let (write, read) = (quorums.write_size(len, 1), quorums.read_size(len));
                assert!(write + read > len && write <= len && read <= len, "{quorums:?} of {len}");
            }
        }
        let configured = QuorumConfig { write: Some(3), read: Some(1) };
        assert_eq!((configured.write_size(3, 2), configured.read_size(3)), (3, 1));
    }

    #[test]
    fn moving_slot_is_served_by_both_sets() {
        let migrating = set(&[1, 2, 3], &[4, 2, 3]);
        let is_served =
            |up: &[u16]| MAJORITIES.are_reachable(&migrating, 2, |it| up.contains(&it.0));
        assert!(is_served(&[2, 3]) && is_served(&[1, 2, 4]));
        assert!(!is_served(&[1, 2]) && !is_served(&[2, 4]) && !is_served(&[1, 4]));
    }
}
