//! Checks that a majority makes progress without the other nodes. After the fault phase, only as
//! many nodes are repaired as each slot needs for a majority of its replicas; the others stay dead,
//! paused or partitioned. All requests to the repaired nodes must succeed within a time limit. This
//! is modelled on the liveness check of TigerBeetle's simulator.

use std::collections::BTreeSet;
use std::time::Duration;

use gridkv_cluster::quorum::{Level, ReplicaState};

use super::world::World;
use crate::faults::membership::Departure;
use crate::workloads::history::OpKind;

/// Maximum number of attempts for each operation.
const ATTEMPT_COUNT_MAX: usize = 20;
/// Time limit for nodes to find each other after a partition.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// Time limit for a majority to start serving all requests.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of keys to test.
const KEY_COUNT_MAX: usize = 8;

impl World {
    /// Repairs and tests a majority, if one exists that has lost no data.
    pub(super) fn test_majority(&mut self) {
        let Some(excluded) = self.choose_excluded() else { return };
        self.trace.log(self.now, || format!("all but {excluded:?} are repaired"));
        self.injector.disable();
        self.network.set_reliable(true);
        for node in &excluded {
            self.exclude(*node);
        }
        let count = self.options.node_count;
        let majority: Vec<usize> = (0..count).filter(|node| !excluded.contains(node)).collect();
        self.majority.clone_from(&majority);
        majority.iter().for_each(|node| self.repair_node(*node));
        self.resume_delivery();
        // Nodes that started while partitioned look for their peers only periodically. Real nodes
        // also discover peers through their connections.
        let sees_all = |world: &Self, node: usize| {
            let process = world.nodes[node].process.as_ref();
            let sees = |other: &usize| {
                process.is_some_and(|it| it.considers_alive(world.member_id(*other)))
            };
            majority.iter().all(sees)
        };
        let all_connected = |world: &Self| majority.iter().all(|node| sees_all(world, *node));
        assert!(self.run_until(DISCOVERY_TIMEOUT, all_connected), "not connected: {majority:?}");
        let started = self.now;
        let serves = |world: &Self, node: usize| {
            let process = world.nodes[node].process.as_ref();
            process.is_some_and(|it| {
                it.node_id().is_some() && it.replica_state() == ReplicaState::Serving
            })
        };
        let all_serving = |world: &Self| majority.iter().all(|node| serves(world, *node));
        assert!(self.run_until(MAJORITY_TIMEOUT, all_serving), "not serving: {majority:?}");
        let keys = self.options.key_count.min(KEY_COUNT_MAX);
        for key in 0..keys {
            let is_linearizable = self.clients.classes[key].uses_consensus();
            let level = if is_linearizable { Level::Linearizable } else { Level::Quorum };
            self.retry_until_ok(&majority, ATTEMPT_COUNT_MAX, key, OpKind::Read, level);
        }
        for key in self.options.key_count..self.options.key_count + 3 {
            self.write_and_append(&majority, ATTEMPT_COUNT_MAX, key);
        }
        self.majority.clear();
        let elapsed = self.now.saturating_since(started);
        self.report.count("majority tests");
        self.report.record_max("most ms for a majority test", elapsed.as_millis() as u64);
    }

    /// Chooses the nodes to exclude, at most as many as every slot can tolerate: those that have
    /// lost data, plus random others. Returns `None` if too many have lost data or not all nodes
    /// are members.
    fn choose_excluded(&mut self) -> Option<BTreeSet<usize>> {
        let options = &self.options;
        let has_wild_jumps = options.faults.wild_jump.is_some();
        let tolerated = self.tolerated_losses();
        if !options.is_within_tolerance || has_wild_jumps || tolerated == 0 {
            return None;
        }
        let newest = self.newest_topology()?;
        let is_member = |node: &usize| newest.member(self.member_id(*node)).is_some();
        let mut excluded: BTreeSet<usize> =
            self.loss_tracker.unrecovered().map(|(node, _)| node).collect();
        excluded.extend((0..options.node_count).filter(|node| !is_member(node)));
        // A node whose WAL has failed accepts no writes until it restarts.
        excluded.extend((0..options.node_count).filter(|node| self.nodes[*node].has_failed_wal));
        // A leaving member may disappear at any time, and its machine may be reused by a new, empty
        // node.
        excluded.extend(self.departure.iter().flat_map(Departure::nodes));
        // Replica sets that are still growing tolerate fewer failures.
        let can_spare = |set: &[u16]| set.is_empty() || (set.len() - 1) / 2 >= tolerated;
        let is_growing =
            newest.slots.iter().any(|run| !can_spare(&run.current) || !can_spare(&run.next));
        let lost_count = self.loss_tracker.unrecovered().count();
        let lacks_members = newest.members.len() < options.node_count;
        if excluded.len().max(lost_count) > tolerated || is_growing || lacks_members {
            return None;
        }
        while excluded.len() < tolerated {
            excluded.insert(self.injector.rng.usize(..self.options.node_count));
        }
        Some(excluded)
    }

    /// Partitions a node away, and randomly also kills or pauses it. Some partitions are one-way,
    /// so the node's messages still reach the others.
    fn exclude(&mut self, node: usize) {
        let rng = &mut self.injector.rng;
        let (mode, is_one_way) = (rng.u8(..3), rng.u8(..4) == 0);
        for other in (0..self.options.node_count).filter(|other| *other != node) {
            self.network.cut(self.now, other, node);
            if !is_one_way {
                self.network.cut(self.now, node, other);
            }
        }
        match mode {
            0 if self.may_stop(node) => self.kill_process(node),
            1 if self.nodes[node].process.is_some() => self.nodes[node].is_paused = true,
            _ => {}
        }
    }
}
