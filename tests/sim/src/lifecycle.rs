//! Starting and stopping nodes and their processes.

use std::net::SocketAddr;
use std::time::Duration;

use gridkv_cluster::member::{self, Member};
use gridkv_cluster::quorum::{Config, Quorums};
use gridkv_cluster::swim::{self, Swim};
use gridkv_cluster::topology::consensus::{Consensus, Forming, Own};
use gridkv_cluster::{Now, WallTime};
use gridkv_storage::disk::{Faults as DiskFaults, SimulatedDisk};
use gridkv_storage::file::OpenFailure;
use gridkv_storage::{Durability, Storage};

use super::event::Event;
use super::network::{first_address, member_of};
use super::options::{Backend, Options};
use super::process::{OP_COUNT_MAX, Port, Process, Settings};
use super::properties::replicas_keep_acknowledged_writes;
use super::store;
use super::stream::{seed_of, stream};
use super::world::{Node, World};

impl World {
    /// Starts a process on a node, unless one is already running.
    pub(super) fn start(&mut self, node: usize) {
        if self.nodes[node].process.is_some() {
            return;
        }
        self.set_clock_wrong_at_boot(node);
        self.assign_address(node);
        let now = self.node_now(node);
        let it = &mut self.nodes[node];
        it.run += 1;
        it.is_starting = false;
        it.has_failed_wal = false;
        it.wake_at = None;
        let (run, options) = (it.run, &self.options);
        let seed = |name: &str| seed_of(options.seed, name, (node as u64) << 32 | run);
        if run > 1 && seed("upgrades").is_multiple_of(2) && it.upgrade() {
            self.report.count("upgrades");
        }
        let mut stores = match open_stores(options, it, options.layouts[node].shards, now.wall) {
            Ok(stores) => stores,
            // Retry later.
            Err(error) if it.disks.iter().any(|it| it.faults() != DiskFaults::NONE) => {
                self.trace.log(self.now, || format!("n{node} cannot start: {error}"));
                // The process exits, which also cancels its in-flight writes (seed 0x7e1ef).
                it.disks.iter().for_each(SimulatedDisk::kill);
                self.report.count("starts that a disk has refused");
                return self.schedule_start(node, 3_000);
            }
            Err(error) => panic!("node {node} cannot open its store: {error}"),
        };
        let has_lost = |store: &dyn Storage| store.log_stats().is_some_and(|it| it.lost_count > 0);
        if stores.iter().any(|store| has_lost(&**store)) {
            it.is_rolled_back = true;
            self.loss_tracker.lose(self.now, node, it.own);
        }
        let seed = seed("coordinator");
        replicas_keep_acknowledged_writes(self, node, &mut stores);
        let options = &self.options;
        let durability = match options.backend {
            Backend::File => options.durability,
            Backend::Memory => Durability::None,
        };
        let start = Settings {
            member: self.membership(node, now),
            is_joining: self.nodes[node].durable_state.is_none(),
            stores,
            disks: self.nodes[node].disks.clone(),
            durability,
            repair_interval: self.options.repair_interval,
            section_slots: self.options.section_slots,
            core_count: options.layouts[node].cores,
            config: config_of(options),
            sync_log_bytes: self.options.sync_log_bytes,
            mail: self.options.mail,
            seed,
        };
        self.nodes[node].process = Some(Process::new(start));
        self.trace.record(self.now, [9, node as u64, run]);
        self.trace.log(self.now, || format!("n{node} starts its run {run}"));
        self.report.count("starts");
        for (ends, link) in &mut self.network.links {
            if ends.0.0 == node {
                link.cut_off();
                link.is_up = true;
            }
        }
        self.run_iteration(node);
    }

    /// Assigns an address to a starting node. In some runs the address changes often, possibly to
    /// one that another node used before.
    fn assign_address(&mut self, node: usize) {
        let it = &self.nodes[node];
        if it.run == 0 || !self.options.has_address_changes {
            return;
        }
        let seed = seed_of(self.options.seed, "addresses", (node as u64) << 32 | it.run);
        let rng = &mut stream(seed, "draw");
        // Nodes that have never run must find their initial address unused.
        let used = self.nodes.iter().filter(|other| other.run > 0);
        let used: Vec<SocketAddr> = used.map(|other| other.address).collect();
        let fresh = SocketAddr::new(first_address(node).ip(), 7_000 + rng.u16(1..50_000));
        let preferred = match rng.u8(..4) {
            0 => it.address,
            1 => fresh,
            _ => used[rng.usize(..used.len())],
        };
        let is_in_use = self.running().any(|(other, _)| self.nodes[other].address == preferred);
        let address = if is_in_use { fresh } else { preferred };
        if std::mem::replace(&mut self.nodes[node].address, address) != address {
            self.report.count("moves");
            self.trace.log(self.now, || format!("n{node} is at {address}"));
        }
    }

    /// Returns the node at an address, if any.
    pub(super) fn node_at(&self, address: SocketAddr) -> Option<usize> {
        let is_present = |node: &usize| self.nodes[*node].address == address;
        let running = self.running().map(|(node, _)| node).find(is_present);
        running.or_else(|| (0..self.nodes.len()).find(is_present))
    }

    /// Creates the membership state machine for a starting process.
    fn membership(&self, node: usize, now: Now) -> Member {
        let (it, options) = (&self.nodes[node], &self.options);
        let seed = |name: &str| seed_of(options.seed, name, (node as u64) << 32 | it.run);
        let id = it.id(node);
        let address = it.address;
        let own = swim::Own { id, address, run: now.wall.as_millis(), cluster: 1 };
        let swim = Swim::new(swim::Config::lan(), own, seed("swim"), self.now);
        let mut member = member_of(node, (id, address), it.store, options.layouts[node].shards);
        (member.weight, member.version) = (it.weight, it.version);
        if options.has_zones {
            member.zone = format!("zone-{}", node % 3);
        }
        let is_first = node == 0 && it.identity == 0;
        // If addresses can change, seed each node with the last known address of every node.
        let seed_count = if options.has_address_changes { self.nodes.len() } else { 2 };
        let seeds = self.nodes.iter().take(seed_count).map(|other| other.address);
        let is_alone = is_first && (it.run == 1 || !options.has_address_changes);
        let own = Own {
            member,
            seeds: if is_alone { Vec::new() } else { seeds.collect() },
            forming: if is_first { Forming::AfterListening } else { Forming::Never },
            replica_count: options.replica_count,
            copies_min: 0,
            token_secret: super::TOKEN_SECRET,
            replaces: it.replaces.clone(),
            drift_max: options.drift_max,
        };
        let durable_state = it.durable_state.as_deref();
        let consensus =
            Consensus::new(own, durable_state, seed("cluster"), seed("agreement"), self.now)
                .expect("the persisted state is valid");
        Member::new(now, swim, consensus, member::Config::default())
    }

    /// Stops a process. With `with_machine`, its machine crashes as well.
    pub(super) fn stop(&mut self, node: usize, with_machine: bool) {
        let it = &mut self.nodes[node];
        let Some(process) = it.process.take() else { return };
        it.own = process.own().or(it.own);
        self.report.raise("most operations", process.peak.ops as u64);
        self.monitor.record_peak(&process.peak);
        self.report.add("commands forwarded", process.forwarded_count());
        self.trace.record(self.now, [10, node as u64, u64::from(with_machine)]);
        self.trace.log(self.now, || format!("n{node} dies, with its machine: {with_machine}"));
        it.is_paused = false;
        it.backlog.clear();
        for disk in &it.disks {
            if with_machine { disk.crash() } else { disk.kill() }
        }
        if it.disks.is_empty() || self.options.durability != Durability::Commit {
            // The node loses data that was not yet durable, and is aware of the loss.
            it.store += 1 << 20;
            self.loss_tracker.lose(self.now, node, it.own);
        }
        // Drop the process only after its disks are detached, so that it cannot write any more.
        drop(process);
        for client in self.history.abandon(node) {
            self.report.count("operations cut off");
            self.clients.release(client);
            let pause = self.clients.think();
            self.after(pause, Event::Client(client));
        }
        // A crashed machine does not reset its connections, so peers detect the failure late.
        let detection_max = Duration::from_millis(if with_machine { 4_000 } else { 50 });
        let all: Vec<(Port, Port)> = self.network.links.keys().copied().collect();
        for ends in all {
            if ends.1.0 == node {
                self.break_link(ends, detection_max);
            } else if ends.0.0 == node {
                self.network.links.get_mut(&ends).expect("the link exists").cut_off();
            }
        }
    }

    /// Replaces the disks of a stopped node with empty ones.
    pub(super) fn erase(&mut self, node: usize) {
        let it = &mut self.nodes[node];
        assert!(it.process.is_none());
        if !it.disks.is_empty() {
            it.store += 1 << 20;
            (it.is_rolled_back, it.is_corrupted) = (false, false);
            it.disks = new_disks(&self.options, node, it.store);
            self.loss_tracker.lose(self.now, node, it.own);
        }
    }

    /// Replaces a node with a new one that has no cluster state and no data.
    pub(super) fn renew(&mut self, node: usize, replaces: &str) {
        let it = &mut self.nodes[node];
        assert!(it.process.is_none());
        it.store += 1 << 20;
        it.identity += 1;
        (it.is_rolled_back, it.is_corrupted) = (false, false);
        (it.durable_state, it.own) = (None, None);
        it.replaces = replaces.to_owned();
        it.disks = match self.options.backend {
            Backend::File => new_disks(&self.options, node, it.store),
            Backend::Memory => Vec::new(),
        };
        self.schedule_start(node, 4_000);
    }
}

fn config_of(options: &Options) -> Config {
    Config {
        request_timeout: options.request_timeout,
        quorums: Quorums { write: None, read: None },
        drift_max: options.drift_max,
        has_read_leases: options.has_read_leases,
        op_count_max: OP_COUNT_MAX,
        op_bytes_max: 16 << 20,
    }
}

/// Opens the stores of a node's shards.
fn open_stores(
    options: &Options,
    node: &Node,
    count: u16,
    now: WallTime,
) -> Result<Vec<Box<dyn Storage>>, OpenFailure> {
    let open = |index: u16| {
        let part = u64::from(index) << 32 | node.run;
        let shard = store::Shard { index, count, has_own_key: node.durable_state.is_none() };
        let seed = seed_of(options.seed, "store", part);
        match node.disks.get(usize::from(index)) {
            None => Ok(store::in_memory(shard, seed)),
            Some(disk) => {
                let store_settings = (options.cache_bytes_max, options.durability);
                let may_lose_records = node.is_corrupted || disk.faults().read_failure > 0.0;
                store::on_disk(shard, disk.clone(), store_settings, seed, (now, may_lose_records))
            }
        }
    };
    (0..count).map(open).collect()
}

/// Returns one empty disk for each shard of a node.
pub(super) fn new_disks(options: &Options, node: usize, store: u64) -> Vec<SimulatedDisk> {
    let disk = |shard: u16| {
        let seed = seed_of(options.seed, "disk", store ^ u64::from(shard) << 48);
        SimulatedDisk::new(seed, DiskFaults::NONE)
    };
    (0..options.layouts[node].shards).map(disk).collect()
}
