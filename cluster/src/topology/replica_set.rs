//! The replica set of a slot, and a second set while the slot is migrating.
//!
//! ```text
//!   stable      A B C          all replicas
//!   migrating   A B C | D      the current set, then the new members
//!                 ^ ^   ^      the next set: B C D
//! ```
//!
//! During a migration, every quorum operation on the slot's keys needs a quorum in both sets, as in
//! joint consensus (Ongaro, "Consensus: Bridging Theory and Practice", 2014, section 4.3). Any two
//! such operations before, during or after the migration therefore share a replica.

use smallvec::SmallVec;

use crate::model::NodeId;

/// Maximum number of replicas of a slot across both sets. Each needs one bit in the mask of the
/// next set.
pub const REPLICA_COUNT_MAX: usize = 31;

/// Member numbers in preference order.
pub type Replicas = SmallVec<[NodeId; 5]>;

/// Returns the size of the smallest majority of `count` nodes.
#[inline]
pub(crate) const fn majority(count: usize) -> usize {
    count / 2 + 1
}

/// The replicas of a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSet {
    nodes: Replicas,
    current_count: u8,
    /// Bit `n` is set if `nodes[n]` is in the next set. Every replica's bit is set unless the slot
    /// is migrating.
    next_mask: u32,
    epoch: u64,
}

impl ReplicaSet {
    /// Creates the replica set of a slot that is not migrating and last changed in `epoch`.
    ///
    /// # Panics
    ///
    /// Panics if given more than [`REPLICA_COUNT_MAX`] replicas.
    pub fn stable(nodes: Replicas, epoch: u64) -> Self {
        Self::joint(&nodes, &nodes, epoch)
    }

    /// Creates the replica sets of a slot that is migrating from `current` to `next`.
    ///
    /// # Panics
    ///
    /// Panics if the two sets together have more than [`REPLICA_COUNT_MAX`] replicas.
    pub fn joint(current: &[NodeId], next: &[NodeId], epoch: u64) -> Self {
        let added = next.iter().filter(|node| !current.contains(node));
        let nodes: Replicas = current.iter().chain(added).copied().collect();
        assert!(nodes.len() <= REPLICA_COUNT_MAX, "a slot has at most REPLICA_COUNT_MAX replicas");
        let bit = |(index, node): (usize, &NodeId)| u32::from(next.contains(node)) << index;
        let next_mask = nodes.iter().enumerate().map(bit).sum();
        let current_count = u8::try_from(current.len()).expect("a replica set has under 256 nodes");
        Self { nodes, current_count, next_mask, epoch }
    }

    /// Returns all replicas of the slot: the current set, then the new members.
    #[inline]
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// Returns the current replicas, which hold the slot's full data, in preference order.
    #[inline]
    pub fn current(&self) -> &[NodeId] {
        &self.nodes[..usize::from(self.current_count)]
    }

    /// Returns the replicas after the migration, or the current set if the slot is not migrating.
    pub fn next(&self) -> impl Iterator<Item = NodeId> {
        let is_next = |index: &usize| self.next_mask >> index & 1 == 1;
        (0..self.nodes.len()).filter(is_next).map(|index| self.nodes[index])
    }

    /// Returns the next set as a bit mask over [`ReplicaSet::nodes`].
    #[inline]
    pub(crate) const fn next_mask(&self) -> u32 {
        self.next_mask
    }

    /// Returns true while the slot is migrating and so has two sets.
    #[inline]
    pub const fn is_migrating(&self) -> bool {
        let current_mask = (1 << self.current_count) - 1;
        self.next_mask != current_mask
    }

    /// Returns the epoch in which the slot's replicas or their stores last changed.
    #[inline]
    pub const fn epoch(&self) -> u64 {
        self.epoch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes<const N: usize>(numbers: [u16; N]) -> [NodeId; N] {
        numbers.map(NodeId)
    }

    #[test]
    fn moving_slot_has_two_overlapping_sets() {
        let joint = ReplicaSet::joint(&nodes([1, 2, 3]), &nodes([4, 2, 3]), 7);
        assert!(joint.is_migrating());
        assert_eq!(joint.nodes(), nodes([1, 2, 3, 4]));
        assert_eq!(joint.current(), nodes([1, 2, 3]));
        assert_eq!(joint.next().collect::<Vec<_>>(), nodes([2, 3, 4]));
        let grows = ReplicaSet::joint(&nodes([1]), &nodes([1, 2]), 7);
        assert!(grows.is_migrating());
        let shrinks = ReplicaSet::joint(&nodes([1, 2]), &nodes([2]), 7);
        assert!(shrinks.is_migrating());
        assert_eq!(shrinks.next().collect::<Vec<_>>(), nodes([2]));
    }

    #[test]
    fn order_of_a_set_does_not_move_it() {
        let stable = ReplicaSet::stable(nodes([3, 1]).into_iter().collect(), 7);
        assert!(!stable.is_migrating());
        assert_eq!(stable.next().collect::<Vec<_>>(), nodes([3, 1]));
        assert!(!ReplicaSet::joint(&nodes([3, 1]), &nodes([1, 3]), 7).is_migrating());
    }
}
