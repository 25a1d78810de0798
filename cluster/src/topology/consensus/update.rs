//! Topology updates for learners: the changes since a known topology, or a full snapshot.
//!
//! A topology of a hundred nodes takes hundreds of kilobytes, but a change only a few dozen bytes.
//! Nodes therefore identify a topology by its [`Stamp`], vote on changes and exchange changes. A
//! node whose topology is not the base of the changes receives a full snapshot.

use std::collections::VecDeque;

use rkyv::{Archive, Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::topology::{Change, Topology};

/// Maximum number of changes that are retained, and that are sent in one update.
const CHANGE_COUNT_MAX: usize = 256;

/// Identifies a topology. Different topologies with the same epoch have different stamps.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize,
)]
pub struct Stamp {
    /// Epoch of the topology.
    pub epoch: u64,
    /// Hash of the serialized topology.
    pub hash: u64,
}

impl Stamp {
    /// The stamp of a node that has no topology.
    pub const NONE: Self = Self { epoch: 0, hash: 0 };

    /// Computes the stamp of a topology, which requires serializing all of it.
    pub fn new(topology: &Topology) -> Self {
        Self { epoch: topology.epoch, hash: xxh3_64(&topology.encode()) }
    }
}

/// An update that brings another node to the latest chosen topology.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum TopologyUpdate {
    /// The receiver is up to date.
    UpToDate,
    /// A sequence of chosen changes.
    Changes {
        /// The topology before the changes.
        base: Stamp,
        /// The changes, one per epoch.
        changes: Vec<Change>,
        /// The topology after the changes.
        latest: Stamp,
    },
    /// A full snapshot of the latest topology.
    Snapshot(Box<Topology>),
}

impl TopologyUpdate {
    pub(super) fn snapshot(topology: &Topology) -> Self {
        Self::Snapshot(Box::new(topology.clone()))
    }

    pub(super) fn is_valid(&self) -> bool {
        match self {
            Self::UpToDate => true,
            Self::Changes { base, changes, latest } => {
                (1..=CHANGE_COUNT_MAX).contains(&changes.len())
                    && latest.epoch.checked_sub(base.epoch) == Some(changes.len() as u64)
                    && changes.iter().all(Change::is_valid)
            }
            Self::Snapshot(topology) => topology.is_valid(),
        }
    }
}

/// A change, with the stamp of the topology before it.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) base: Stamp,
    pub(super) change: Change,
}

/// The most recent chosen changes, oldest first. Each applies to the result of its predecessor.
#[derive(Debug, Default)]
pub(super) struct History {
    steps: VecDeque<Step>,
}

impl History {
    /// Appends chosen changes and drops the oldest beyond [`CHANGE_COUNT_MAX`].
    pub(super) fn extend(&mut self, steps: Vec<Step>) {
        self.steps.extend(steps);
        let surplus = self.steps.len().saturating_sub(CHANGE_COUNT_MAX);
        self.steps.drain(..surplus);
    }

    /// Discards the history. Called when the changes leading to the latest topology are unknown.
    pub(super) fn clear(&mut self) {
        self.steps.clear();
    }

    /// Returns the changes since `base` if they are still retained.
    pub(super) fn changes_since(&self, base: Stamp, latest: Stamp) -> Option<TopologyUpdate> {
        let from = self.steps.iter().position(|step| step.base == base)?;
        let changes = self.steps.range(from..).map(|step| step.change.clone()).collect();
        Some(TopologyUpdate::Changes { base, changes, latest })
    }
}

/// Applies changes in order. Returns the final topology, its stamp and the steps taken, or `None`
/// if a change does not apply.
pub(super) fn apply_changes(
    base: &Topology,
    mut stamp: Stamp,
    changes: &[Change],
) -> Option<(Topology, Stamp, Vec<Step>)> {
    let mut latest = base.clone();
    let mut steps = Vec::with_capacity(changes.len());
    for change in changes {
        latest = latest.apply(change).ok()??;
        steps.push(Step { base: stamp, change: change.clone() });
        stamp = Stamp::new(&latest);
    }
    Some((latest, stamp, steps))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::Member;
    use crate::topology::tests::{member, topology};

    /// A topology has the same stamp after a serialization round trip.
    #[test]
    fn stamp_depends_on_the_bytes_alone() {
        let one = topology(3, 3);
        let read = Topology::decode(&one.encode()).unwrap();
        assert_eq!(Stamp::new(&one), Stamp::new(&read));
        let other = Topology { replica_count: 2, ..one.clone() };
        assert_ne!(Stamp::new(&one), Stamp::new(&other));
    }

    #[test]
    fn earlier_topology_gets_the_changes_since() {
        let base = topology(2, 3);
        let changes = [
            Change::Join(member(3)),
            Change::Flush { timestamp: 7, node: 1 },
            Change::SetReplicas { count: 2, acks_min: None },
        ];
        let stamp = Stamp::new(&base);
        let (latest, last, steps) = apply_changes(&base, stamp, &changes).unwrap();
        let second = steps[1].base;
        let mut history = History::default();
        history.extend(steps);
        assert_eq!(history.changes_since(last, last), None);
        assert_eq!(history.changes_since(Stamp::NONE, last), None);
        let changes = changes[1..].to_vec();
        let update =
            TopologyUpdate::Changes { base: second, changes: changes.clone(), latest: last };
        assert_eq!(history.changes_since(second, last), Some(update));
        let known = base.with(&Change::Join(member(3)));
        let (reached, reached_stamp, _) = apply_changes(&known, second, &changes).unwrap();
        assert_eq!((reached, reached_stamp), (latest, last));
        for epoch in 0..1_000 {
            history.extend(vec![Step { base: Stamp { epoch, hash: 0 }, change: Change::Noop }]);
        }
        assert_eq!(history.steps.len(), CHANGE_COUNT_MAX);
    }

    /// A node applies changes without checking them again.
    #[test]
    fn update_with_mismatched_epochs_is_invalid() {
        let is_valid = |epochs: u64, changes: Vec<Change>| {
            let base = Stamp { epoch: 3, hash: 1 };
            let latest = Stamp { epoch: 3 + epochs, hash: 2 };
            TopologyUpdate::Changes { base, changes, latest }.is_valid()
        };
        let count_max = CHANGE_COUNT_MAX;
        assert!(is_valid(2, vec![Change::Noop, Change::Flush { timestamp: 7, node: 1 }]));
        assert!(is_valid(count_max as u64, vec![Change::Noop; count_max]));
        assert!(!is_valid(count_max as u64 + 1, vec![Change::Noop; count_max + 1]));
        assert!(!is_valid(0, Vec::new()));
        assert!(!is_valid(1, vec![Change::Noop; 2]));
        let invalid = Change::Join(Member { weight: 0, ..member(4) });
        assert!(!is_valid(2, vec![Change::Noop, invalid]));
    }
}
