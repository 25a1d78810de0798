//! The phases of a run, from cluster formation to the final checks.

use crate::world::driver::Call;
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::quorum::{Level, ReplicaState};
use gridkv_cluster::topology::Change;
use gridkv_cluster::topology::placement::Placement;

use super::properties;
use super::world::World;
use crate::workloads::clients::key_name;
use crate::workloads::history::{OpKind, OpOutcome, Operation};
use crate::world::event::Event;
use crate::world::process::Process;

/// Time limit for the cluster to form.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit for the cluster to form while some nodes use an older protocol, in which each
/// topology can name only one node as backfilled.
const UPGRADE_FORMATION_TIMEOUT: Duration = Duration::from_secs(40);
/// Time limit for the cluster to recover after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// Client ID of the final checking operations.
const PROBE_CLIENT: usize = usize::MAX;
/// Maximum number of attempts for each final read.
const ATTEMPT_COUNT_MAX: usize = 5;

impl World {
    /// Runs all phases of the simulation, and panics if a property is violated.
    pub(super) fn run(&mut self) {
        for node in 0..self.options.node_count {
            let delay = self.network.random_delay(Duration::from_secs(2));
            self.schedule(delay, Event::Start(node));
        }
        if self.options.has_early_faults {
            self.start_faults();
        }
        if !self.options.has_early_clients {
            let is_slow = self.options.has_upgrades;
            let time_max = if is_slow { UPGRADE_FORMATION_TIMEOUT } else { FORMATION_TIMEOUT };
            let has_formed = self.run_until(time_max, Self::has_formed);
            let may_be_unformed = self.options.has_early_faults;
            assert!(has_formed || may_be_unformed, "the cluster did not form: {:?}", self.epochs());
        }
        self.start_clients();
        if !self.options.has_early_faults {
            self.start_faults();
        }
        self.run_for(self.options.fault_duration);
        if self.options.tests_majority {
            self.test_majority();
        }
        self.stop_faults();
        self.run_for(Duration::from_secs(3));
        self.clients.is_enabled = false;
        self.wait_until_healthy();
        properties::replicas_catch_up_after_shortages(self);
        self.run_epilogue();
        self.back_up();
        self.inject_bit_rot();
        self.run_anti_entropy();
        properties::replicas_match_before_reads(self);
        self.call_bank(0, Call::Audit);
        self.read_all_keys();
        properties::check(self);
        properties::tombstones_are_collected(self);
        self.record_totals();
    }

    /// Returns `true` if all nodes are members and no slots are migrating.
    pub(super) fn has_formed(&self) -> bool {
        self.running().count() == self.options.node_count
            && self.running().all(|(_, process)| {
                process.topology().is_some_and(|it| {
                    it.members.len() == self.options.node_count && it.migrating_count() == 0
                })
            })
    }

    pub(super) fn wait_until_healthy(&mut self) {
        let started = self.now;
        let is_healthy = |world: &Self| properties::check_health(world).is_ok();
        if !self.run_until(RECOVERY_TIMEOUT / 4, is_healthy) {
            self.remove_orphaned_members();
        }
        self.run_until(RECOVERY_TIMEOUT, is_healthy);
        let elapsed = self.now.saturating_since(started);
        self.report.record_max("most ms to recover", elapsed.as_millis() as u64);
        if let Err(reason) = properties::check_health(self) {
            panic!("unhealthy {RECOVERY_TIMEOUT:?} after the last fault: {reason}");
        }
    }

    /// Removes members whose machines have been reused by other nodes, as an operator would. A
    /// removed member may have been readmitted just before its machine was reused (seeds 0x44d1a0,
    /// 0x45024c).
    fn remove_orphaned_members(&mut self) {
        let live_ids: Vec<_> = (0..self.nodes.len()).map(|node| self.member_id(node)).collect();
        let members = self.running().filter(|(_, process)| process.node_id().is_some());
        let topologies = members.filter_map(|(node, it)| Some((node, it.topology()?)));
        let Some((via, newest)) = topologies.max_by_key(|(_, it)| it.epoch) else { return };
        let orphans = newest.members.iter().map(|member| member.id());
        let orphans: Vec<_> = orphans.filter(|id| !live_ids.contains(id)).collect();
        // A delayed request from an earlier process can mark a member as recovering although it
        // lost nothing (seed 0x4c12c). The other members cannot detect this and reject the removal.
        // All acknowledged writes must still survive the forced removal.
        let is_falsely_recovering =
            |node: &u16| self.loss_tracker.unrecovered().all(|(_, lost)| lost.0 != *node);
        let accepts_loss = !self.options.is_within_tolerance
            || newest.recovering.iter().any(is_falsely_recovering);
        for id in orphans {
            self.trace.log(self.now, || format!("operator removes {id:?}, whose machine is gone"));
            let now = self.node_now(via);
            self.process_mut(via).propose(now, Change::Remove { id: id.0 }, accepts_loss);
            self.run_iteration(via);
            self.abandon_replacement(id);
        }
    }

    /// Starts anti-entropy on all nodes and waits for it to complete.
    fn run_anti_entropy(&mut self) {
        let now: Vec<_> = (0..self.nodes.len()).map(|node| self.node_now(node)).collect();
        for (node, now) in self.nodes.iter_mut().zip(now) {
            if let Some(process) = &mut node.process {
                process.start_anti_entropy(now);
            }
        }
        for node in 0..self.nodes.len() {
            self.run_iteration(node);
        }
        let started = self.now;
        let has_compared =
            |world: &Self| world.running().all(|(_, process)| process.has_compared_since(started));
        assert!(self.run_until(RECOVERY_TIMEOUT, has_compared), "anti-entropy did not complete");
        for process in self.nodes.iter().filter_map(|node| node.process.as_ref()) {
            let stats = process.anti_entropy_stats();
            self.report.add("records fetched by comparisons", stats.records);
            self.report.add("comparisons", stats.compared);
        }
    }

    pub(super) fn serving_replica_count(&self, key: usize) -> usize {
        let Some(placement) = self.placement() else { return 0 };
        let replicas = placement.replicas(crate::token_of(&key_name(key)));
        let serves = |(_, process): &(usize, &Process)| {
            process.node_id().is_some_and(|own| replicas.contains(&own))
                && process.replica_state() == ReplicaState::Serving
        };
        self.running().filter(serves).count()
    }

    /// Returns the placement with the highest epoch among the running nodes.
    pub(super) fn placement(&self) -> Option<Arc<Placement>> {
        let newest = self.running().filter_map(|(_, process)| process.placement());
        newest.max_by_key(|placement| placement.epoch()).cloned()
    }

    /// Reads each key twice at the highest available consistency level. The first read repairs
    /// stale replicas, and the second observes the result.
    fn read_all_keys(&mut self) {
        let members = self.running().filter(|(_, process)| process.node_id().is_some());
        let members: Vec<usize> = members.map(|(node, _)| node).collect();
        if members.is_empty() {
            return;
        }
        for round in 0..2 {
            for key in 0..self.options.key_count {
                let serving = self.serving_replica_count(key);
                let replica_count = usize::from(self.options.replica_count);
                let has_majority = serving * 2 > replica_count;
                let level = if serving == replica_count && round == 0 {
                    Level::All
                } else if has_majority && self.clients.classes[key].uses_consensus() {
                    Level::Linearizable
                } else if has_majority {
                    Level::Quorum
                } else {
                    self.report.count("keys without a quorum at the end");
                    continue;
                };
                self.retry_until_ok(&members, ATTEMPT_COUNT_MAX, key, OpKind::Read, level);
            }
            self.run_for(Duration::from_millis(500));
        }
        self.write_new_keys(&members);
    }

    /// Returns an operation that the simulator issues itself, on behalf of no client.
    pub(super) fn probe_operation(
        &self,
        node: usize,
        key: usize,
        kind: OpKind,
        level: Level,
    ) -> Operation {
        Operation {
            client: PROBE_CLIENT,
            node,
            key,
            kind,
            level,
            quorum: self.options.quorum_size(level),
            value: Vec::new(),
            expected: None,
            expires_at: None,
            invoked_at: self.now,
            completed_at: None,
            old_value: None,
            outcome: OpOutcome::Pending,
        }
    }

    /// Retries an operation through `members` until it succeeds. Panics after `try_count` failed
    /// attempts, unless a large clock jump or a corrupted sole replica explains the failure.
    pub(super) fn retry_until_ok(
        &mut self,
        members: &[usize],
        try_count: usize,
        key: usize,
        kind: OpKind,
        level: Level,
    ) {
        let mut last = OpOutcome::Pending;
        for attempt in 0..try_count {
            let node = members[(key + attempt) % members.len()];
            if self.nodes[node].process.is_none() {
                // The node is restarting after a WAL failure.
                self.run_for(Duration::from_millis(500));
                continue;
            }
            let mut operation = self.probe_operation(node, key, kind, level);
            operation.value = b"last,".to_vec();
            let index = self.start_operation(operation);
            self.run_until(Duration::from_secs(5), |world| !world.history.pending.contains(&index));
            last = self.history.operations[index].outcome.clone();
            if matches!(last, OpOutcome::Found(_) | OpOutcome::Acknowledged(_)) {
                return;
            }
            let has_completed = !self.history.pending.contains(&index);
            assert!(has_completed || last != OpOutcome::Pending, "an operation never completed");
            self.run_for(Duration::from_millis(300));
        }
        if self.options.faults.wild_jump.is_some() {
            // A version from a clock that was far ahead is rejected until the other clocks catch
            // up.
            return self.report.count("operations failed by a large clock jump");
        }
        if self.is_sole_replica_corrupt() {
            return self.report.count("operations failed by a corrupt sole replica");
        }
        let views: Vec<String> =
            self.running().map(|(node, it)| format!("n{node}: {}", it.describe_view())).collect();
        let views = views.join(", ");
        panic!(
            "key-{key} cannot be used at {level:?} on the healthy nodes: {kind:?} {last:?}; {views}"
        );
    }

    /// Checks that a key accepts both a quorum write and a linearizable one.
    pub(super) fn write_and_append(&mut self, members: &[usize], try_count: usize, key: usize) {
        self.retry_until_ok(members, try_count, key, OpKind::Write, Level::Quorum);
        self.retry_until_ok(members, try_count, key, OpKind::Append, Level::Linearizable);
    }

    /// Checks that new keys can be written.
    fn write_new_keys(&mut self, members: &[usize]) {
        for number in 0..3 {
            let key = self.options.key_count + number;
            if self.serving_replica_count(key) * 2 <= usize::from(self.options.replica_count) {
                continue;
            }
            self.write_and_append(members, ATTEMPT_COUNT_MAX, key);
            self.report.count("writes after recovery");
        }
    }

    fn record_totals(&mut self) {
        self.report.add("simulated seconds", self.now.as_nanos() / 1_000_000_000);
        self.report.add("operations", self.history.operations.len() as u64);
        for process in self.nodes.iter().filter_map(|node| node.process.as_ref()) {
            self.monitor.peak.raise_to(process.peak);
            self.report.add("commands forwarded", process.forwarded_count());
        }
        for counts in self.nodes.iter().flat_map(|node| &node.disks).map(|disk| disk.counts()) {
            self.report.add("disk: syncs", counts.sync_count);
            self.report.add("disk: failed syncs", counts.failed_sync_count);
            self.report.add("disk: failed writes", counts.failed_write_count);
            self.report.add("disk: failed reads", counts.failed_read_count);
            self.report.add("disk: slow operations", counts.slow_count);
            self.report.add("disk: blocks lost", counts.lost_block_count + counts.torn_block_count);
        }
        self.report.add("stores lost", self.loss_tracker.count() as u64);
    }
}
