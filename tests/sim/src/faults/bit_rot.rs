//! Silent disk corruption (bit rot). No write may be lost while other nodes have the data, and the
//! repair must not depend on a client reading the key.

use gridkv_storage::disk::{FileId, SimulatedDisk};

use crate::workloads::clients::key_name;
use crate::world::World;
use crate::world::store::SCRUB_INTERVAL;
use crate::world::stream::{derive_seed, stream};

/// Maximum number of keys whose records are corrupted.
const KEYS_MAX: usize = 8;
/// Upper bound on a store's file numbers.
const FILES_MAX: u32 = 64;

impl World {
    /// In some runs, corrupts one node's files while the cluster is healthy. The node's scrub or
    /// its next start detects the corruption, and anti-entropy must repair it.
    pub(crate) fn inject_bit_rot(&mut self) {
        let mut rng = stream(self.options.seed, "rot");
        let node = self.corrupted_node().unwrap_or_else(|| rng.usize(..self.nodes.len()));
        let host = &self.nodes[node];
        if rng.u8(..3) == 0
            && !host.disks.is_empty()
            && self.has_other_replicas()
            && !self.has_wild_jumps()
        {
            if self.may_lose_data(node) && rng.bool() {
                self.kill_process(node);
                self.corrupt_at_rest(node, &mut rng);
                self.start(node);
                self.wait_until_healthy();
            } else {
                self.corrupt_records(node, "records corrupted online", &mut rng);
            }
        } else if !host.is_corrupted {
            return;
        }
        // Wait for the rest of the current scrub round and for the next one.
        self.run_for(SCRUB_INTERVAL * 5 / 2);
    }

    /// Returns `true` if corruption hit records that have no other replica, so that reads of them
    /// fail permanently (seed 0x4db50).
    pub(crate) fn is_sole_replica_corrupt(&self) -> bool {
        self.options.replica_count == 1 && self.corrupted_node().is_some()
    }

    fn corrupted_node(&self) -> Option<usize> {
        self.nodes.iter().position(|node| node.is_corrupted)
    }

    /// In some runs, corrupts a stopped node's files instead of erasing them. Returns `true` if it
    /// did.
    pub(super) fn corrupt_instead_of_erase(&mut self, node: usize) -> bool {
        let number = (node as u64) << 32 | self.nodes[node].run;
        let mut rng =
            fastrand::Rng::with_seed(derive_seed(self.options.seed, "rot at rest", number));
        let is_only_victim = self.corrupted_node().is_none_or(|it| it == node);
        let has_disks = !self.nodes[node].disks.is_empty();
        let should_corrupt = is_only_victim && has_disks && !self.has_wild_jumps() && rng.bool();
        if should_corrupt {
            self.corrupt_at_rest(node, &mut rng);
        }
        should_corrupt
    }

    fn corrupt_at_rest(&mut self, node: usize, rng: &mut fastrand::Rng) {
        self.corrupt_records(node, "records corrupted at rest", rng);
        let host = &mut self.nodes[node];
        host.is_corrupted = true;
        self.loss_tracker.record_loss(self.now, node, host.node_id);
    }

    /// Corrupts the latest records of some keys.
    fn corrupt_records(&mut self, node: usize, counter: &'static str, rng: &mut fastrand::Rng) {
        for _ in 0..rng.usize(1..=KEYS_MAX) {
            let key = key_name(rng.usize(..self.options.key_count));
            let disks = &self.nodes[node].disks;
            let count = disks.iter().map(|disk| corrupt_record(disk, &key)).sum();
            self.report.add(counter, count);
        }
    }

    /// Returns `true` if clocks may be far ahead. If a majority has accepted a version from such a
    /// clock, a replica that loses it cannot recover it, and does not count towards quorums, until
    /// the other clocks reach it (seed 0x47ea16).
    fn has_wild_jumps(&self) -> bool {
        self.options.faults.wild_jump.is_some()
    }

    /// Returns `true` if every slot has at least two replicas.
    fn has_other_replicas(&self) -> bool {
        self.newest_topology().is_some_and(|it| it.slots.iter().all(|run| run.current.len() > 1))
    }
}

/// Flips a bit in the last record of a key in each file. Returns the number of records found.
fn corrupt_record(disk: &SimulatedDisk, key: &[u8]) -> u64 {
    let mut count = 0;
    for file in (0..FILES_MAX).map(FileId) {
        let bytes = disk.bytes(file).unwrap_or_default();
        if let Some(offset) = bytes.windows(key.len()).rposition(|it| it == key) {
            disk.flip_bit(file, offset as u64, 0);
            count += 1;
        }
    }
    count
}
