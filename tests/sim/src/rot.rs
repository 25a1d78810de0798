//! Silent damage on disks: no write is lost while other nodes have the data, and no client has to
//! read it for the repair.

use gridkv_storage::disk::{FileId, SimulatedDisk};

use super::clients::key_of;
use super::store::SCRUB_INTERVAL;
use super::stream::{seed_of, stream};
use super::world::World;

/// Most keys whose records are damaged.
const KEYS_MAX: usize = 8;
/// An upper bound of a store's file numbers.
const FILES_MAX: u32 = 64;

impl World {
    /// In some runs the files of one node are damaged when the cluster is healthy. Its scrub or its
    /// next start finds the damage, and a comparison of copies must repair it.
    pub(super) fn rot(&mut self) {
        let mut rng = stream(self.options.seed, "rot");
        let node = self.rotten().unwrap_or_else(|| rng.usize(..self.nodes.len()));
        let it = &self.nodes[node];
        if rng.u8(..3) == 0 && !it.disks.is_empty() && self.has_other_copies() && !self.is_wild() {
            if self.may_lose(node) && rng.bool() {
                self.stop(node, false);
                self.rot_at_rest(node, &mut rng);
                self.start(node);
                self.heal();
            } else {
                self.rot_records(node, "records that rot", &mut rng);
            }
        } else if !it.is_rotten {
            return;
        }
        // The rest of the present round, and the next one.
        self.run_for(SCRUB_INTERVAL * 5 / 2);
    }

    /// True when damage has hit records that no other node has: reading them fails for good (seed 0x4db50).
    pub(super) fn is_only_copy_damaged(&self) -> bool {
        self.options.replica_count == 1 && self.rotten().is_some()
    }

    fn rotten(&self) -> Option<usize> {
        self.nodes.iter().position(|node| node.is_rotten)
    }

    /// In some runs the files of a stopped node are damaged, instead of being lost as a whole.
    pub(super) fn loses_only_records(&mut self, node: usize) -> bool {
        let number = (node as u64) << 32 | self.nodes[node].run;
        let mut rng = fastrand::Rng::with_seed(seed_of(self.options.seed, "rot at rest", number));
        let is_alone = self.rotten().is_none_or(|it| it == node);
        let has_disks = !self.nodes[node].disks.is_empty();
        let is_spared = is_alone && has_disks && !self.is_wild() && rng.bool();
        if is_spared {
            self.rot_at_rest(node, &mut rng);
        }
        is_spared
    }

    fn rot_at_rest(&mut self, node: usize, rng: &mut fastrand::Rng) {
        self.rot_records(node, "records that rot at rest", rng);
        let it = &mut self.nodes[node];
        it.is_rotten = true;
        self.loss_tracker.lose(self.now, node, it.own);
    }

    /// Damages the last records of some keys.
    fn rot_records(&mut self, node: usize, what: &'static str, rng: &mut fastrand::Rng) {
        for _ in 0..rng.usize(1..=KEYS_MAX) {
            let key = key_of(rng.usize(..self.options.key_count));
            let disks = &self.nodes[node].disks;
            let count = disks.iter().map(|disk| rot_record(disk, &key)).sum();
            self.report.add(what, count);
        }
    }

    /// True when clocks may be far ahead. If most replicas have accepted a version from such a
    /// clock, a replica that has lost it does not get it back before its time comes, and does not
    /// count until then (seed 0x47ea16).
    fn is_wild(&self) -> bool {
        self.options.faults.wild_jump.is_some()
    }

    /// True when all data has at least two copies.
    fn has_other_copies(&self) -> bool {
        let newest = self.running().filter_map(|(_, it)| it.topology()).max_by_key(|it| it.epoch);
        newest.is_some_and(|it| it.slots.iter().all(|run| run.present.len() > 1))
    }
}

/// Flips a bit in the last record of a key in each file. Returns the number of records found.
fn rot_record(disk: &SimulatedDisk, key: &[u8]) -> u64 {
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
