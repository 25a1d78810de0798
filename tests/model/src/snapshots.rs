//! Snapshots, after `engine/src/backup/snapshot/mod.rs`.
//!
//! A member's *part* holds the records of its write-ahead log up to a version, the *cut*. A restore
//! merges the parts of all members.
//!
//! G1 alone does not make the result atomic. The model also requires that no member rolls its log
//! until *all* members are settled; see [`RollBeforeOthersSettle`].

use crate::history::Milestone;
use crate::omission::Omission::*;
use crate::state::{NodeId, Part, Snapshot, World};

impl World {
    /// Abandons the snapshot in progress, if any.
    pub(crate) fn start_snapshot(&mut self) {
        if !self.is_stable() || self.nodes.iter().any(|it| it.view.epoch != self.topology.epoch) {
            return;
        }
        let cut = (0..self.nodes.len()).map(|it| self.new_version(it)).max().unwrap_or_default();
        for me in self.topology.current.iter() {
            self.nodes[me].part = Some(Part { cut, cut_at: None, records: self.nodes[me].store });
        }
        self.snapshot = Snapshot::default();
        self.history.snapshot_requested();
    }

    /// G1.
    pub(crate) fn roll_log(&mut self, me: NodeId) {
        let Some(part) = &mut self.nodes[me].part else { return };
        let (cut, records, cut_at) = (part.cut, part.records, *part.cut_at.get_or_insert(self.now));
        self.nodes[me].observe(cut);
        if self.nodes[me].is_settled(cut_at) || self.omits(RollWhileUnsettled) {
            self.snapshot.settled.insert(me);
        }
        let is_early = self.snapshot.settled.has(me) && self.omits(RollBeforeOthersSettle);
        if self.snapshot.settled != self.topology.current && !is_early {
            return self.history.reach(Milestone::SnapshotWaits, true);
        }
        self.nodes[me].part = None;
        let union = &mut self.snapshot;
        union.rolled.insert(me);
        union.records = std::array::from_fn(|key| union.records[key].max(records[key]));
        if union.rolled == self.topology.current {
            self.history.snapshot_completed(cut, union.records);
        }
    }
}
