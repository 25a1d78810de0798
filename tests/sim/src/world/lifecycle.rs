//! Starting and stopping nodes and their processes.

use std::net::SocketAddr;
use std::time::Duration;

use gridkv_cluster::member::{self, Membership};
use gridkv_cluster::swim::{self, Swim};
use gridkv_cluster::topology::consensus::{BootstrapMode, Consensus, LocalConfig};
use gridkv_cluster::{Now, WallTime};
use gridkv_storage::disk::{Faults as DiskFaults, SimulatedDisk};
use gridkv_storage::file::{FileStorage, RecoveryError};
use gridkv_storage::{Durability, MemoryStorage, Storage};

use super::event::Event;
use super::network::{first_address, new_member};
use super::process::Process;
use super::store;
use super::stream::{derive_seed, stream};
use super::{Node, World};
use crate::options::{Backend, Options};
use crate::properties::replicas_keep_acknowledged_writes;

impl World {
    /// Starts a process on a node, unless one is already running.
    pub(crate) fn start(&mut self, node: usize) {
        if self.nodes[node].process.is_some() {
            return;
        }
        self.set_clock_wrong_at_boot(node);
        self.assign_address(node);
        let now = self.node_now(node);
        let host = &mut self.nodes[node];
        host.run += 1;
        host.has_failed_wal = false;
        host.wake_at = None;
        let (run, options) = (host.run, &self.options);
        let seed = |name: &str| derive_seed(options.seed, name, (node as u64) << 32 | run);
        if run > 1 && seed("upgrades").is_multiple_of(2) && host.upgrade() {
            self.report.count("upgrades");
        }
        let mut stores = match open_stores(options, host, options.layouts[node].shards, now.wall) {
            Ok(stores) => stores,
            // Retry later.
            Err(error) if host.disks.iter().any(|it| it.faults() != DiskFaults::NONE) => {
                self.trace.log(self.now, || format!("n{node} cannot start: {error}"));
                // The process exits, which also cancels its in-flight writes (seed 0x7e1ef).
                host.disks.iter().for_each(SimulatedDisk::kill);
                self.report.count("starts failed by disk faults");
                return self.schedule_start(node, 3_000);
            }
            Err(error) => panic!("node {node} cannot open its store: {error}"),
        };
        let has_lost = |store: &dyn Storage| store.log_stats().is_some_and(|it| it.lost_count > 0);
        if stores.iter().any(|store| has_lost(&**store)) {
            host.is_rolled_back = true;
            self.loss_tracker.record_loss(self.now, node, host.node_id);
        }
        let seed = seed("coordinator");
        replicas_keep_acknowledged_writes(self, node, &mut stores);
        let member = self.new_membership(node, now);
        let core_count = self.options.layouts[node].cores;
        let host = &mut self.nodes[node];
        host.process = Some(Process::new(&self.options, host, core_count, member, stores, seed));
        crate::properties::replicas_keep_their_votes(self, node);
        self.trace.record(self.now, [9, node as u64, run]);
        self.trace.log(self.now, || format!("n{node} starts its run {run}"));
        self.report.count("starts");
        for (conn, link) in &mut self.network.links {
            if conn.initiator.node == node {
                link.reset();
                link.is_up = true;
            }
        }
        self.run_iteration(node);
    }

    /// Assigns an address to a starting node. In some runs the address changes often, possibly to
    /// one that another node used before.
    fn assign_address(&mut self, node: usize) {
        let host = &self.nodes[node];
        if host.run == 0 || !self.options.has_address_changes {
            return;
        }
        let seed = derive_seed(self.options.seed, "addresses", (node as u64) << 32 | host.run);
        let rng = &mut stream(seed, "draw");
        // Nodes that have never run must find their initial address unused.
        let used = self.nodes.iter().filter(|other| other.run > 0);
        let used: Vec<SocketAddr> = used.map(|other| other.address).collect();
        let fresh = SocketAddr::new(first_address(node).ip(), 7_000 + rng.u16(1..50_000));
        let preferred = match rng.u8(..4) {
            0 => host.address,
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
    fn new_membership(&self, node: usize, now: Now) -> Membership {
        let (host, options) = (&self.nodes[node], &self.options);
        let seed = |name: &str| derive_seed(options.seed, name, (node as u64) << 32 | host.run);
        let id = host.id(node);
        let address = host.address;
        let local = swim::LocalNode { id, address, started_ms: now.wall.as_millis(), cluster: 1 };
        let swim = Swim::new(swim::Config::lan(), local, seed("swim"), self.now);
        let mut member =
            new_member(node, (id, address), host.store_id, options.layouts[node].shards);
        (member.weight, member.version) = (host.weight, host.version);
        if options.has_zones {
            member.zone = format!("zone-{}", node % 3);
        }
        let is_first = node == 0 && host.identity == 0;
        // If addresses can change, seed each node with the last known address of every node.
        let seed_count = if options.has_address_changes { self.nodes.len() } else { 2 };
        let seeds = self.nodes.iter().take(seed_count).map(|other| other.address);
        let is_alone = is_first && (host.run == 1 || !options.has_address_changes);
        let local = LocalConfig {
            member,
            seeds: if is_alone { Vec::new() } else { seeds.collect() },
            bootstrap: if is_first { BootstrapMode::AfterListening } else { BootstrapMode::Never },
            replica_count: options.replica_count,
            acks_min: 0,
            token_secret: crate::token_secret(),
            replaces: host.replaces.clone(),
            drift_max: options.drift_max,
        };
        let durable_state = host.durable_state.as_deref();
        let consensus =
            Consensus::new(local, durable_state, seed("cluster"), seed("agreement"), self.now)
                .expect("the persisted state is valid");
        Membership::new(now, swim, consensus, member::Config::default())
    }

    /// Kills a process. Its unsynced writes survive.
    pub(crate) fn kill_process(&mut self, node: usize) {
        self.stop(node, false);
    }

    /// Cuts a machine's power. Its unsynced writes may be lost.
    pub(crate) fn crash_machine(&mut self, node: usize) {
        self.stop(node, true);
    }

    /// Stops a process. With `with_machine`, its machine crashes as well.
    pub(crate) fn stop(&mut self, node: usize, with_machine: bool) {
        let host = &mut self.nodes[node];
        let Some(process) = host.process.take() else { return };
        host.node_id = process.node_id().or(host.node_id);
        self.report.record_max("most operations", process.peak.ops as u64);
        self.monitor.peak.raise_to(process.peak);
        self.report.add("commands forwarded", process.forwarded_count());
        self.trace.record(self.now, [10, node as u64, u64::from(with_machine)]);
        self.trace.log(self.now, || format!("n{node} dies, with its machine: {with_machine}"));
        host.is_paused = false;
        host.backlog.clear();
        for disk in &host.disks {
            if with_machine { disk.crash() } else { disk.kill() }
        }
        if host.disks.is_empty() || self.options.durability != Durability::Commit {
            // The node loses data that was not yet durable, and is aware of the loss.
            host.change_store_id();
            self.loss_tracker.record_loss(self.now, node, host.node_id);
        }
        // Drop the process only after its disks are detached, so that it cannot write any more.
        drop(process);
        for client in self.history.abandon(node) {
            self.report.count("operations cut off");
            self.clients.release(client);
            let pause = self.clients.think_time();
            self.schedule(pause, Event::Client(client));
        }
        // A crashed machine does not reset its connections, so peers detect the failure late.
        let detection_max = Duration::from_millis(if with_machine { 4_000 } else { 50 });
        for conn in self.network.connections(|_, _| true) {
            if conn.acceptor.node == node {
                self.break_link(conn, detection_max);
            } else if conn.initiator.node == node {
                self.network.links.get_mut(&conn).expect("the link exists").reset();
            }
        }
    }

    /// Replaces the disks of a stopped node with empty ones.
    pub(crate) fn erase(&mut self, node: usize) {
        let host = &mut self.nodes[node];
        assert!(host.process.is_none());
        if !host.disks.is_empty() {
            host.change_store_id();
            (host.is_rolled_back, host.is_corrupted) = (false, false);
            host.disks = new_disks(&self.options, node, host.store_id);
            self.loss_tracker.record_loss(self.now, node, host.node_id);
        }
    }

    /// Replaces a node with a new one that has no cluster state and no data.
    pub(crate) fn replace_node(&mut self, node: usize, replaces: &str) {
        let host = &mut self.nodes[node];
        assert!(host.process.is_none());
        host.change_store_id();
        host.identity += 1;
        (host.is_rolled_back, host.is_corrupted) = (false, false);
        (host.durable_state, host.node_id) = (None, None);
        host.replaces = replaces.to_owned();
        host.disks = new_disks(&self.options, node, host.store_id);
        self.schedule_start(node, 4_000);
    }
}

fn open_stores(
    options: &Options,
    node: &Node,
    count: u16,
    now: WallTime,
) -> Result<Vec<Box<dyn Storage>>, RecoveryError> {
    let open = |index: u16| -> Result<Box<dyn Storage>, RecoveryError> {
        let part = u64::from(index) << 32 | node.run;
        let shard = store::Shard { index, count, has_local_key: node.durable_state.is_none() };
        let store_options = store::options(shard, derive_seed(options.seed, "store", part));
        let Some(disk) = node.disks.get(usize::from(index)) else {
            return Ok(Box::new(MemoryStorage::new(&store_options)));
        };
        let setup = store::setup(options.cache_bytes_max, options.durability);
        let (store, recovered) = FileStorage::open(disk.clone(), setup, &store_options, now)?;
        let may_lose_records = node.is_corrupted || disk.faults().read_failure > 0.0;
        assert!(recovered.damages.is_empty() || may_lose_records, "{:?}", recovered.damages);
        Ok(Box::new(store))
    };
    (0..count).map(open).collect()
}

/// Returns one empty disk for each shard of a node, or none for the memory backend.
pub(super) fn new_disks(options: &Options, node: usize, store: u64) -> Vec<SimulatedDisk> {
    let disk = |shard: u16| {
        let seed = derive_seed(options.seed, "disk", store ^ u64::from(shard) << 48);
        SimulatedDisk::new(seed, DiskFaults::NONE)
    };
    match options.backend {
        Backend::File => (0..options.layouts[node].shards).map(disk).collect(),
        Backend::Memory => Vec::new(),
    }
}
