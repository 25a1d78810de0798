//! What comes long after the last fault: deletions are forgotten everywhere, slots leave nodes and return, a node is set
//! back to a copy of its disks from before, and in the end all machines fail at once.
//!
//! Old records stay in the files of a store for as long as nothing needs their space. Only such a life shows whether a
//! store, or a peer that fills its own, takes one of them for the present state.

use std::time::Duration;

use gridkv_cluster::replication::Level;
use gridkv_cluster::topology::Change;

use super::history::{Class, Kind};
use super::properties;
use super::world::World;

/// Time limit for slots to move.
const MOVED_MAX: Duration = Duration::from_secs(60);
/// Time for nodes to remove the slots that have left them.
const REMOVED: Duration = Duration::from_secs(2);
/// Most attempts to delete a key.
const TRY_COUNT: usize = 5;

impl World {
    pub(super) fn live_on(&mut self) {
        if !self.options.has_afterlife {
            return;
        }
        self.report.count("afterlives");
        let usual = self.options.replica_count;
        let node = self.trouble.rng.usize(..self.options.node_count);
        let copy = self.copy_of(node).filter(|_| self.may_lose(node));
        // Peers do not remember what a node has written last.
        self.run_for(Duration::from_secs(2));
        let members: Vec<usize> = self.running().map(|(node, _)| node).collect();
        let can_be_deleted = |key: &usize| self.clients.classes[*key] != Class::Counter;
        let keys = (0..self.options.key_count).step_by(2).filter(can_be_deleted);
        for key in keys.collect::<Vec<_>>() {
            let is_agreed = self.clients.classes[key].is_agreed();
            let level = if is_agreed { Level::Linearizable } else { Level::Quorum };
            self.attempt((&members, TRY_COUNT), key, Kind::Delete, level);
        }
        properties::what_is_dead_is_forgotten(self);
        let is_more = usize::from(usual) < self.options.node_count;
        if let Some(copy) = copy.filter(|_| is_more) {
            // Others fill slots while this one has what it had before the deletions.
            self.set_back(copy);
            self.run_for(Duration::from_millis(500));
            self.copy_slots(usual + 1);
            self.heal();
        }
        if usual > 1 {
            self.copy_slots(usual - 1);
        }
        self.copy_slots(usual);
        self.heal();
        self.back_up();
        for node in 0..self.options.node_count {
            self.stop(node, true);
            self.start_later(node, 500);
        }
        self.heal();
    }

    /// Changes the number of copies of each slot, and waits until it is so.
    fn copy_slots(&mut self, count: u8) {
        let is_done = |world: &Self| {
            let mut topologies = world.running().map(|(_, process)| process.topology());
            topologies
                .all(|it| it.is_some_and(|it| it.replica_count == count && it.moving_count() == 0))
        };
        let end = self.now + MOVED_MAX;
        while !is_done(self) {
            assert!(self.now < end, "slots do not get {count} copies: {:?}", self.epochs());
            self.ask_any(Change::Replicas(count, 0), None);
            self.run_until(Duration::from_secs(2), is_done);
        }
        self.run_for(REMOVED);
    }
}
