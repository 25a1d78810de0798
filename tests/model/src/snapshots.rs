//! Snapshots, after `engine/src/backup/snapshot.rs`.
//!
//! A member's *part* holds the records of its write-ahead log up to a version, the *cut*. A restore
//! merges one part, several or all, so each must be free of partial transactions by itself.
//!
//! - **S1.** Members pin their logs before their clocks reach the cut. A snapshot is rejected
//!   during a migration or a recovery, and fails if the epoch changes.
//! - **S2.** A member advances its clock past the cut. It rolls its log once it has no unsettled
//!   version (G1) at or below the cut.
//! - **S3.** It also waits until its part has no tagged record newer than its applied batch. Repair
//!   can deliver part of a batch to a replica that knows of no gap.
//! - **S4.** A part fails if a tagged record above the cut is merged other than by applying its
//!   batch, while the applied batch is not above the cut. That record may supersede one below the
//!   cut, which then never reaches the log.

use crate::history::Milestone;
use crate::omission::Omission::*;
use crate::state::{Key, Node, NodeId, Part, Record, Snapshot, TAGGED, World};

impl World {
    /// S1. Abandons the snapshot in progress, if any.
    pub(crate) fn start_snapshot(&mut self) {
        if !self.is_stable() || self.nodes.iter().any(|it| it.view.epoch != self.topology.epoch) {
            return;
        }
        let cut = (0..self.nodes.len()).map(|it| self.new_version(it)).max().unwrap_or_default();
        for me in self.topology.current.iter() {
            self.nodes[me].part = Some(Part { cut, records: self.nodes[me].store });
        }
        self.snapshot = Snapshot::default();
        self.history.snapshot_requested();
    }

    /// S2 and S3.
    pub(crate) fn roll_log(&mut self, me: NodeId) {
        let Node { part: Some(Part { cut, records }), head, clock, .. } = self.nodes[me] else {
            return;
        };
        if !self.omits(ClockStaysBelowCut) {
            self.nodes[me].clock = clock.max(cut);
        }
        let is_unsettled = head.unsettled.is_some_and(|it| it <= cut);
        let is_ahead = records[TAGGED].iter().any(|it| it.version > head.applied.version);
        if is_unsettled && !self.omits(RollWhileOpen) || is_ahead && !self.omits(RollWhileAhead) {
            return self.history.reach(Milestone::SnapshotWaits, true);
        }
        self.nodes[me].part = None;
        let union = &mut self.snapshot;
        union.rolled.insert(me);
        union.records = std::array::from_fn(|key| union.records[key].max(records[key]));
        self.history.restored(records);
        self.history.restored(union.records);
        if union.rolled == self.topology.current {
            self.history.snapshot_completed(cut, union.records);
        }
    }

    /// S4. Merges a record other than by applying its batch.
    pub(crate) fn merge_out_of_order(&mut self, me: NodeId, key: Key, record: Record) {
        if TAGGED.contains(&key) && !self.omits(RepairCrossesCut) {
            let skipped = self.nodes[me].head.applied.version..record.version;
            self.nodes[me].part.take_if(|it| skipped.contains(&it.cut));
        }
        self.nodes[me].merge(key, record);
    }
}
