//! The phases of a run, from cluster formation to the final checks.

use std::time::Duration;

use gridkv_cluster::quorum::{Level, ReplicaState};
use gridkv_cluster::topology::Change;

use super::clients::key_of;
use super::event::Event;
use super::history::{Kind, OpOutcome, Operation};
use super::properties;
use super::world::World;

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
            let delay = self.network.up_to(Duration::from_secs(2));
            self.after(delay, Event::Start(node));
        }
        if self.options.has_early_faults {
            self.start_faults();
        }
        if !self.options.has_early_clients {
            let is_slow = self.options.has_upgrades;
            let time_max = if is_slow { UPGRADE_FORMATION_TIMEOUT } else { FORMATION_TIMEOUT };
            let has_formed = self.run_until(time_max, Self::has_formed);
            let is_calm = !self.options.has_early_faults;
            assert!(has_formed || !is_calm, "the cluster did not form: {:?}", self.epochs());
        }
        self.start_clients();
        if !self.options.has_early_faults {
            self.start_faults();
        }
        self.run_for(self.options.fault_duration);
        if self.options.tests_majority {
            self.test_majority();
        }
        self.calm();
        self.run_for(Duration::from_secs(3));
        self.clients.is_on = false;
        self.heal();
        self.run_epilogue();
        self.back_up();
        self.rot();
        self.run_anti_entropy();
        properties::replicas_match_before_reads(self);
        self.read_all_keys();
        properties::check(self);
        properties::tombstones_are_collected(self);
        self.record_totals();
    }

    /// Returns `true` if all nodes are members and no slots are migrating.
    fn has_formed(&self) -> bool {
        self.running().count() == self.options.node_count
            && self.running().all(|(_, process)| {
                process.topology().is_some_and(|it| {
                    it.members.len() == self.options.node_count && it.moving_count() == 0
                })
            })
    }

    /// Waits until the cluster is healthy.
    pub(super) fn heal(&mut self) {
        let started = self.now;
        let is_healthy_early =
            self.run_until(RECOVERY_TIMEOUT / 4, |it| properties::check_health(it).is_ok());
        if !is_healthy_early {
            self.remove_orphaned_members();
        }
        let check_health =
            self.run_until(RECOVERY_TIMEOUT, |world| properties::check_health(world).is_ok());
        let elapsed_ms = self.now.saturating_since(started).as_millis();
        self.report
            .raise("most ms until all is well", u64::try_from(elapsed_ms).unwrap_or(u64::MAX));
        if !check_health {
            let reason = properties::check_health(self).expect_err("the cluster is unhealthy");
            panic!("unhealthy {RECOVERY_TIMEOUT:?} after the last fault: {reason}");
        }
    }

    /// Removes members whose machines have been reused by other nodes, as an operator would. A
    /// removed member may have been readmitted just before its machine was reused (seeds 0x44d1a0,
    /// 0x45024c).
    fn remove_orphaned_members(&mut self) {
        let own: Vec<_> = (0..self.nodes.len()).map(|node| self.nodes[node].id(node)).collect();
        let members = self.running().filter(|(_, process)| process.own().is_some());
        let topologies = members.filter_map(|(node, it)| Some((node, it.topology()?)));
        let Some((at, newest)) = topologies.max_by_key(|(_, it)| it.epoch) else { return };
        let orphans = newest.members.iter().map(|member| member.id());
        let orphans: Vec<_> = orphans.filter(|id| !own.contains(id)).collect();
        // A delayed request from an earlier process can mark a member as recovering although it
        // lost nothing (seed 0x4c12c). The other members cannot detect this and reject the removal.
        // All acknowledged writes must still survive the forced removal.
        let is_falsely_recovering =
            |node: &u16| self.loss_tracker.open().all(|(_, lost)| lost.0 != *node);
        let accepts_loss = !self.options.is_within_tolerance
            || newest.recovering.iter().any(is_falsely_recovering);
        for id in orphans {
            self.trace.log(self.now, || format!("operator removes {id:?}, whose machine is gone"));
            let now = self.node_now(at);
            let process = self.nodes[at].process.as_mut().expect("the node is running");
            process.order(now, Change::Remove(id.0), accepts_loss);
            self.run_iteration(at);
            self.abandon_replacement(id);
        }
    }

    /// Starts anti-entropy on all nodes and waits for it to complete.
    fn run_anti_entropy(&mut self) {
        let now: Vec<_> = (0..self.nodes.len()).map(|node| self.node_now(node)).collect();
        for (node, now) in self.nodes.iter_mut().zip(now) {
            if let Some(process) = &mut node.process {
                process.compare_all(now);
            }
        }
        for node in 0..self.nodes.len() {
            self.run_iteration(node);
        }
        let started = self.now;
        let has_compared =
            |world: &Self| world.running().all(|(_, process)| process.has_compared_since(started));
        assert!(self.run_until(RECOVERY_TIMEOUT, has_compared), "anti-entropy did not complete");
        for (_, process) in
            self.nodes.iter().enumerate().filter_map(|it| Some((it.0, it.1.process.as_ref()?)))
        {
            let stats = process.comparison_stats();
            self.report.add("records fetched by comparisons", stats.records);
            self.report.add("comparisons", stats.compared);
        }
    }

    /// Returns the number of a key's replicas that are serving.
    pub(super) fn serving(&self, key: usize) -> usize {
        let Some(placement) = self.placement() else { return 0 };
        let replicas = placement.replicas(crate::token_of(&key_of(key)));
        let serves = |(_, process): &(usize, &super::process::Process)| {
            process.own().is_some_and(|own| replicas.contains(&own))
                && process.replica_state() == ReplicaState::Serving
        };
        self.running().filter(serves).count()
    }

    /// Returns the placement with the highest epoch among the running nodes.
    pub(super) fn placement(
        &self,
    ) -> Option<std::sync::Arc<gridkv_cluster::topology::placement::Placement>> {
        let newest = self.running().filter_map(|(_, process)| process.placement());
        newest.max_by_key(|placement| placement.epoch()).cloned()
    }

    /// Reads each key twice at the highest available consistency level. The first read repairs
    /// stale replicas, and the second observes the result.
    fn read_all_keys(&mut self) {
        let members: Vec<usize> = self
            .running()
            .filter(|(_, process)| process.own().is_some())
            .map(|(node, _)| node)
            .collect();
        if members.is_empty() {
            return;
        }
        for round in 0..2 {
            for key in 0..self.options.key_count {
                let serving = self.serving(key);
                let replica_count = usize::from(self.options.replica_count);
                let level = if serving == replica_count && round == 0 {
                    Level::All
                } else if serving * 2 > replica_count && self.clients.classes[key].uses_consensus()
                {
                    Level::Linearizable
                } else if serving * 2 > replica_count {
                    Level::Quorum
                } else {
                    self.report.count("keys without a quorum at the end");
                    continue;
                };
                self.read(&members, key, level);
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
        kind: Kind,
        level: Level,
    ) -> Operation {
        Operation {
            client: PROBE_CLIENT,
            node,
            key,
            kind,
            level,
            needed: self.options.needed(level),
            value: Vec::new(),
            expected: None,
            expires_at: None,
            invoked: self.now,
            completed: None,
            before: None,
            outcome: OpOutcome::None,
        }
    }

    /// Retries an operation through `members` until it succeeds. Panics after `try_count` failed
    /// attempts, unless a large clock jump or a corrupted sole replica explains the failure.
    pub(super) fn attempt(
        &mut self,
        (members, try_count): (&[usize], usize),
        key: usize,
        kind: Kind,
        level: Level,
    ) {
        let mut last = OpOutcome::None;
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
            assert!(has_completed || last != OpOutcome::None, "every operation ends");
            self.run_for(Duration::from_millis(300));
        }
        if self.options.faults.wild_jump.is_some() {
            // A version from a clock that was far ahead is rejected until the other clocks catch
            // up.
            return self.report.count("operations that fail because of a clock that was far ahead");
        }
        if self.is_only_replica_damaged() {
            return self.report.count("operations that fail because the only copy is damaged");
        }
        let describe_view: Vec<String> =
            self.running().map(|(node, it)| format!("n{node}: {}", it.describe_view())).collect();
        panic!(
            "key-{key} cannot be used at {level:?} on the healthy nodes: {kind:?} {last:?}; {}",
            describe_view.join(", ")
        );
    }

    fn read(&mut self, members: &[usize], key: usize, level: Level) {
        self.attempt((members, ATTEMPT_COUNT_MAX), key, Kind::Read, level);
    }

    /// Checks that new keys can be written.
    fn write_new_keys(&mut self, members: &[usize]) {
        for number in 0..3 {
            let key = self.options.key_count + number;
            if self.serving(key) * 2 <= usize::from(self.options.replica_count) {
                continue;
            }
            self.attempt((members, ATTEMPT_COUNT_MAX), key, Kind::Write, Level::Quorum);
            self.attempt((members, ATTEMPT_COUNT_MAX), key, Kind::Append, Level::Linearizable);
            self.report.count("writes after all is well");
        }
    }

    /// Adds the totals of the run to the report.
    fn record_totals(&mut self) {
        let seconds = self.now.as_nanos() / 1_000_000_000;
        self.report.add("simulated seconds", seconds);
        let operations = self.history.operations.len() as u64;
        self.report.add("operations", operations);
        let peak: Vec<super::process::Usage> = self.running().map(|(_, it)| it.peak).collect();
        for peak in &peak {
            self.monitor.record_peak(peak);
        }
        let forwarded: u64 = self.running().map(|(_, it)| it.forwarded_count()).sum();
        self.report.add("commands forwarded", forwarded);
        let disks: Vec<_> =
            self.nodes.iter().flat_map(|it| &it.disks).map(|it| it.counts()).collect();
        for counts in disks {
            self.report.add("disk: syncs", counts.sync_count);
            self.report.add("disk: failed syncs", counts.failed_sync_count);
            self.report.add("disk: failed writes", counts.failed_write_count);
            self.report.add("disk: failed reads", counts.failed_read_count);
            self.report.add("disk: slow operations", counts.slow_count);
            self.report.add("disk: blocks lost", counts.lost_block_count + counts.torn_block_count);
        }
        let lost = self.loss_tracker.count() as u64;
        self.report.add("stores lost", lost);
    }
}
