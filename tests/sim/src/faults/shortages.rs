//! Shortages that last for seconds, on a node that stays reachable: a hung disk or full memory.

use gridkv_storage::Eviction;
use gridkv_storage::disk::Faults as DiskFaults;

use super::injector::Heal;
use crate::world::World;
use crate::world::event::Event;

impl World {
    /// Starts a random shortage on a running node, and schedules its end.
    pub(super) fn start_shortage(&mut self, node: usize) {
        let heal = if !self.nodes[node].disks.is_empty() && self.injector.rng.bool() {
            self.hang_disks(node);
            Heal::Disk(node)
        } else {
            self.restrict_memory(node);
            Heal::Memory(node)
        };
        let duration = self.injector.random_delay(20_000);
        self.trace.log(self.now, || format!("{heal:?} for {duration:?}"));
        self.schedule(duration, Event::Heal(heal));
    }

    pub(crate) fn hang_disks(&mut self, node: usize) {
        self.report.count("shortages: hung disk");
        for disk in &self.nodes[node].disks {
            disk.set_faults(DiskFaults { is_hung: true, ..disk.faults() });
        }
    }

    /// Limits each store to about the memory that it uses, or to far less.
    fn restrict_memory(&mut self, node: usize) {
        self.report.count("shortages: memory");
        let percent = [0, 90, 100, 110][self.injector.rng.usize(..4)];
        for (_, store) in self.process_mut(node).stores_mut() {
            let limit = store.stats().memory_bytes * percent / 100;
            store.set_memory_limit(Some(limit.max(1)), Eviction::Refuse);
        }
    }

    pub(super) fn restore_memory(&mut self, node: usize) {
        let Some(process) = &mut self.nodes[node].process else { return };
        for (_, store) in process.stores_mut() {
            store.set_memory_limit(None, Eviction::Refuse);
        }
    }
}
