//! The replicas of a slot: one set of members, and a second one while the slot moves.
//!
//! ```text
//!   stable   A B C          all replicas
//!   moving   A B C | D      the present set, then the new members
//!              ^ ^   ^      the next set: B C D
//! ```
//!
//! While a slot moves, each operation on its keys needs a quorum in both sets (Ongaro, "Consensus:
//! Bridging Theory and Practice", 2014, section 4.3). So any two operations, before, during and
//! after the move, have a replica in common.

use smallvec::SmallVec;

use crate::model::NodeId;

/// Most replicas of a slot, in both sets together: each has a bit for the next set.
pub const REPLICA_COUNT_MAX: usize = 31;

/// Numbers of members, the preferred one first.
pub type Replicas = SmallVec<[NodeId; 5]>;

/// The replicas of a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSet {
    nodes: Replicas,
    present_count: u8,
    /// Bit `n` is set when `nodes[n]` is in the next set; all bits are set when the slot does not move.
    next: u32,
    since: u64,
}

impl ReplicaSet {
    /// The set of a slot that does not move, as it is since epoch `since`.
    ///
    /// # Panics
    ///
    /// When there are more than [`REPLICA_COUNT_MAX`] replicas.
    #[must_use]
    pub fn stable(nodes: Replicas, since: u64) -> Self {
        Self::moving(&nodes, &nodes, since)
    }

    /// The sets of a slot that moves from `present` to `next`.
    ///
    /// # Panics
    ///
    /// When both sets together have more than [`REPLICA_COUNT_MAX`] replicas.
    #[must_use]
    pub fn moving(present: &[NodeId], next: &[NodeId], since: u64) -> Self {
        let newcomers = next.iter().filter(|node| !present.contains(node));
        let nodes: Replicas = present.iter().chain(newcomers).copied().collect();
        assert!(nodes.len() <= REPLICA_COUNT_MAX, "a slot has few replicas");
        let bit = |(at, node): (usize, &NodeId)| u32::from(next.contains(node)) << at;
        let next = nodes.iter().enumerate().map(bit).sum();
        let present_count = u8::try_from(present.len()).expect("a replica set has under 256 nodes");
        Self { nodes, present_count, next, since }
    }

    /// All replicas of the slot: the present set, then new members.
    #[must_use]
    #[inline]
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// The replicas with whole copies, the preferred one first.
    #[must_use]
    #[inline]
    pub fn present(&self) -> &[NodeId] {
        &self.nodes[..usize::from(self.present_count)]
    }

    /// The replicas after the move; the present set when the slot does not move.
    pub fn next(&self) -> impl Iterator<Item = NodeId> {
        let is_next = |at: &usize| self.next >> at & 1 == 1;
        (0..self.nodes.len()).filter(is_next).map(|at| self.nodes[at])
    }

    /// The members of the next set, as bits for [`ReplicaSet::nodes`].
    #[must_use]
    #[inline]
    pub(crate) const fn next_bits(&self) -> u32 {
        self.next
    }

    /// True while the slot has two sets.
    #[must_use]
    #[inline]
    pub const fn is_moving(&self) -> bool {
        let present = (1 << self.present_count) - 1;
        self.next != present
    }

    /// The epoch since which the slot has these replicas with their present stores.
    #[must_use]
    #[inline]
    pub const fn since(&self) -> u64 {
        self.since
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn nodes<const N: usize>(numbers: [u16; N]) -> [NodeId; N] {
        let mut nodes = [NodeId(0); N];
        let mut at = 0;
        while at < N {
            nodes[at] = NodeId(numbers[at]);
            at += 1;
        }
        nodes
    }

    #[test]
    fn moving_slot_has_two_overlapping_sets() {
        let moving = ReplicaSet::moving(&nodes([1, 2, 3]), &nodes([4, 2, 3]), 7);
        assert!(moving.is_moving());
        assert_eq!(moving.nodes(), nodes([1, 2, 3, 4]));
        assert_eq!(moving.present(), nodes([1, 2, 3]));
        assert_eq!(moving.next().collect::<Vec<_>>(), nodes([2, 3, 4]));
        let grows = ReplicaSet::moving(&nodes([1]), &nodes([1, 2]), 7);
        assert!(grows.is_moving());
        let shrinks = ReplicaSet::moving(&nodes([1, 2]), &nodes([2]), 7);
        assert!(shrinks.is_moving());
        assert_eq!(shrinks.next().collect::<Vec<_>>(), nodes([2]));
    }

    #[test]
    fn order_of_a_set_does_not_move_it() {
        let stable = ReplicaSet::stable(nodes([3, 1]).into_iter().collect(), 7);
        assert!(!stable.is_moving());
        assert_eq!(stable.next().collect::<Vec<_>>(), nodes([3, 1]));
        assert!(!ReplicaSet::moving(&nodes([3, 1]), &nodes([1, 3]), 7).is_moving());
    }
}
