//! Rolls a node back to an older copy of its disks, like a virtual machine restored from a
//! snapshot. The disks themselves show no sign of the rollback.
//!
//! The other nodes remember the versions of the node's shards, but only as long as one that
//! received them is still running and reachable. A node is therefore rolled back only under that
//! condition, and only if it already knew other nodes when the copy was taken. No other fault
//! starts until the node has queried its peers.

use std::collections::BTreeMap;
use std::time::Duration;

use gridkv_cluster::{Instant, Version, member};
use gridkv_storage::disk::{Faults, Image, SimulatedDisk};

use super::injector::Heal;
use crate::world::World;
use crate::world::event::Event;
use crate::world::process::Process;
use crate::world::stream::derive_seed;

/// Time allowed for the node and its peers to detect the rollback.
const DETECTION_TIME: Duration = Duration::from_secs(3);
/// Interval between checks of whether the node can be rolled back.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A copy of a node's disks.
#[derive(Debug)]
pub(crate) struct NodeImage {
    node: usize,
    store: u64,
    /// The run number of each node when the copy was taken.
    runs: Vec<u64>,
    durable_state: Option<Vec<u8>>,
    images: Vec<Image>,
    /// The latest version of each shard at that time.
    latest: BTreeMap<u16, Version>,
    /// Deadline after which the rollback is abandoned.
    deadline: Instant,
}

impl World {
    pub(crate) fn capture_image(&self, node: usize) -> Option<NodeImage> {
        let host = &self.nodes[node];
        // A node that was alone when the copy was taken has no peer to query (seed 0x5a0b99).
        let knows_others = |process: &&Process| {
            process.topology().is_some_and(|topology| topology.members.len() > 1)
        };
        let process =
            host.process.as_ref().filter(|_| !host.disks.is_empty()).filter(knows_others)?;
        Some(NodeImage {
            node,
            store: host.store_id,
            runs: self.nodes.iter().map(|it| it.run).collect(),
            durable_state: host.durable_state.clone(),
            images: host.disks.iter().map(SimulatedDisk::snapshot_image).collect(),
            latest: process.latest_versions(),
            deadline: self.now + Duration::from_secs(8),
        })
    }

    /// Copies a node's disks and schedules a rollback to that copy.
    pub(super) fn schedule_rollback(&mut self, node: usize) -> bool {
        let Some(copy) = self.capture_image(node) else { return false };
        let time = self.injector.random_delay(4_000);
        self.schedule(time, Event::Heal(Heal::RollBack(copy)));
        true
    }

    /// Rolls a node back, provided that its peers can detect the rollback by now.
    pub(super) fn roll_back(&mut self, copy: NodeImage) {
        let node = copy.node;
        let is_unchanged = self.nodes[node].store_id == copy.store
            && self.nodes.iter().map(|it| it.run).eq(copy.runs.iter().copied())
            && self.nodes.iter().all(|it| it.process.is_some() && !it.has_failed_wal);
        if !self.injector.is_enabled() || !is_unchanged || self.now >= copy.deadline {
            return;
        }
        let has_open_loss = self.loss_tracker.unrecovered().count() > 0;
        if !self.may_lose_data(node) || has_open_loss || !self.is_detectable(&copy) {
            return self.schedule(CHECK_INTERVAL, Event::Heal(Heal::RollBack(copy)));
        }
        self.injector.suspend_until(self.now + DETECTION_TIME);
        self.restore_image(copy);
    }

    /// Restarts a node with an older copy of its disks.
    pub(crate) fn restore_image(&mut self, copy: NodeImage) {
        let node = copy.node;
        self.report.count("rollbacks");
        self.kill_process(node);
        let host = &mut self.nodes[node];
        let disk = |(shard, image): (usize, &Image)| {
            let seed = derive_seed(host.run, "disk set back", (node as u64) << 32 | shard as u64);
            SimulatedDisk::from_image(seed, Faults::NONE, image)
        };
        host.disks = copy.images.iter().enumerate().map(disk).collect();
        host.durable_state = copy.durable_state;
        host.is_rolled_back = true;
        self.loss_tracker.record_loss(self.now, node, host.node_id);
        self.schedule_start(node, 60);
    }

    /// Returns `true` if some shards were written since the copy, and other nodes know about each
    /// of them.
    fn is_detectable(&self, copy: &NodeImage) -> bool {
        let Some(process) = &self.nodes[copy.node].process else { return false };
        let Some(own) = process.node_id() else { return false };
        let others = self.running().filter(|(node, _)| *node != copy.node);
        let marks: Vec<_> = others.map(|(_, it)| it.durable_versions_of(own)).collect();
        let latest = process.latest_versions();
        let written = latest.iter().filter(|(shard, latest)| **latest > copy.latest[*shard]);
        let mut written = written.map(|(shard, _)| shard).peekable();
        let is_known = |shard: &u16| {
            marks.iter().any(|marks| marks.get(shard).is_some_and(|it| *it > copy.latest[shard]))
        };
        written.peek().is_some() && written.all(is_known)
    }

    /// Handles a node's discovery that its store has lost data.
    pub(crate) fn on_data_loss_suspected(&mut self, node: usize, store: u64) {
        let host = &mut self.nodes[node];
        if host.store_id != store {
            // Another core has already reported the loss.
            return;
        }
        assert!(std::mem::take(&mut host.is_rolled_back), "n{node} falsely suspects data loss");
        host.change_store_id();
        let input = member::Input::DataLossSuspected(host.store_id);
        let now = self.node_now(node);
        self.report.count("rollbacks detected");
        self.process_mut(node).on_member(now, input);
    }
}
