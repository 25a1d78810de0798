//! The epilogue of a run, long after the last fault: tombstones are garbage-collected everywhere,
//! slots migrate away from nodes and back, one node is rolled back to an earlier copy of its disks,
//! and finally all machines fail simultaneously.
//!
//! Obsolete records stay in a store's files until their space is needed. Only a sequence like this
//! one reveals whether a store, or a peer that backfills from it, mistakes such a record for
//! current state.

use std::time::Duration;

use gridkv_cluster::quorum::Level;
use gridkv_cluster::topology::Change;

use super::properties;
use super::world::World;
use crate::workloads::history::{KeyClass, OpKind};

/// Time limit for slot migration.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for nodes to delete the data of slots that they no longer own.
const CLEANUP_TIME: Duration = Duration::from_secs(2);
/// Maximum number of attempts to delete a key.
const ATTEMPT_COUNT_MAX: usize = 5;

impl World {
    pub(super) fn run_epilogue(&mut self) {
        if !self.options.has_epilogue {
            return;
        }
        self.report.count("epilogues");
        let original = self.options.replica_count;
        let node = self.injector.rng.usize(..self.options.node_count);
        let image = self.capture_image(node).filter(|_| self.may_lose_data(node));
        // Wait first, because peers do not track a node's most recent writes.
        self.run_for(Duration::from_secs(2));
        let members: Vec<usize> = self.running().map(|(node, _)| node).collect();
        let can_be_deleted = |key: &usize| self.clients.classes[*key] != KeyClass::Counter;
        let keys = (0..self.options.key_count).step_by(2).filter(can_be_deleted);
        for key in keys.collect::<Vec<_>>() {
            let uses_consensus = self.clients.classes[key].uses_consensus();
            let level = if uses_consensus { Level::Linearizable } else { Level::Quorum };
            self.retry_until_ok(&members, ATTEMPT_COUNT_MAX, key, OpKind::Delete, level);
        }
        properties::tombstones_are_collected(self);
        let can_add_replica = usize::from(original) < self.options.node_count;
        if let Some(image) = image.filter(|_| can_add_replica) {
            // Other nodes backfill slots while this one holds its data from before the deletions.
            self.restore_image(image);
            self.run_for(Duration::from_millis(500));
            self.change_replication_factor(original + 1);
            self.wait_until_healthy();
        }
        if original > 1 {
            self.change_replication_factor(original - 1);
        }
        self.change_replication_factor(original);
        self.wait_until_healthy();
        self.back_up();
        for node in 0..self.options.node_count {
            self.crash_machine(node);
            self.schedule_start(node, 500);
        }
        self.wait_until_healthy();
    }

    /// Changes the replication factor and waits for rebalancing to complete.
    fn change_replication_factor(&mut self, count: u8) {
        let is_done = |world: &Self| {
            let mut topologies = world.running().map(|(_, process)| process.topology());
            topologies.all(|it| {
                it.is_some_and(|it| it.replica_count == count && it.migrating_count() == 0)
            })
        };
        let deadline = self.now + MIGRATION_TIMEOUT;
        while !is_done(self) {
            let epochs = self.epochs();
            assert!(self.now < deadline, "migration to {count} replicas timed out: {epochs:?}");
            self.request_change(Change::SetReplicas { count, acks_min: None }, None);
            self.run_until(Duration::from_secs(2), is_done);
        }
        self.run_for(CLEANUP_TIME);
    }
}
