//! Clusters of real processes for fault injection tests.
//!
//! | task | use |
//! |---|---|
//! | start, kill and pause nodes | [`Cluster`], [`Member`] |
//! | write and read during faults | [`load`] |
//! | send requests to any reachable node | [`failover`] |
//!
//! Each node has its own loopback IP address and not just its own port, as if the nodes ran on
//! separate machines.

pub mod failover;
pub mod load;
pub mod member;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::Value as Json;

pub use self::member::{Endpoint, Member};
use crate::client::Client;
use crate::server::{Finished, run_cli};
use crate::slot_map::SlotMap;
use crate::{wait_for, wait_for_some};

/// The options shared by all nodes of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Spec {
    /// Additional command-line arguments.
    pub arguments: Vec<String>,
}

impl Spec {
    /// Returns the options for nodes with the memory backend.
    pub fn memory() -> Self {
        Self::default().with("--storage memory")
    }

    /// Returns the options for nodes with the file backend that acknowledge writes once they are
    /// durable.
    pub fn file() -> Self {
        Self::default().with("--storage file --durability commit --segment 1MiB --cache 1MiB")
    }

    /// Returns the options for nodes with the LSM backend that acknowledge writes once they are
    /// durable.
    pub fn lsm() -> Self {
        Self::default().with("--storage lsm --durability commit --cache 4MiB")
    }

    /// Sets a request timeout that a busy machine does not reach.
    #[must_use]
    pub fn with_long_timeout(self) -> Self {
        self.with("--request-timeout 10s")
    }

    /// Makes requests fail instead of waiting for a majority.
    #[must_use]
    pub fn failing_fast(self) -> Self {
        self.with("--quorum-timeout 0s")
    }

    /// Appends whitespace-separated arguments.
    #[must_use]
    pub fn with(mut self, arguments: &str) -> Self {
        self.arguments.extend(arguments.split_whitespace().map(str::to_owned));
        self
    }
}

/// A set of nodes and their data directories. Dropping it removes the directories.
#[derive(Debug)]
pub struct Cluster {
    /// The nodes. The first one bootstraps the cluster, and the others join through it.
    pub members: Vec<Member>,
    directory: tempfile::TempDir,
    spec: Spec,
    created_count: usize,
}

impl Cluster {
    /// Configures `count` nodes without starting them.
    pub fn new(count: usize, spec: &Spec) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory can be created");
        let mut cluster =
            Self { members: Vec::new(), directory, spec: spec.clone(), created_count: 0 };
        for _ in 0..count {
            cluster.add_joiner();
        }
        cluster
    }

    /// Starts `count` nodes and waits until they have formed a cluster.
    #[must_use]
    pub fn start(count: usize, spec: &Spec) -> Self {
        let mut cluster = Self::new(count, spec);
        cluster.start_all();
        cluster
    }

    /// Like [`Cluster::start`], for a test in which no request may time out. Also waits until every
    /// node is ready.
    #[must_use]
    pub fn start_ready(count: usize, spec: &Spec) -> Self {
        let mut cluster = Self::start(count, &spec.clone().with_long_timeout());
        cluster.wait_until_ready();
        cluster
    }

    /// Configures an additional node that joins through `seed`. Returns its index.
    pub fn add_node(&mut self, seed: Option<SocketAddr>) -> usize {
        let index = self.members.len();
        self.created_count += 1;
        let name = format!("n{}", self.created_count);
        let member = Member::new(&name, seed, self.directory.path().join(&name), &self.spec);
        self.members.push(member);
        index
    }

    /// Configures an additional node that joins through the first one, if any. Returns its index.
    pub fn add_joiner(&mut self) -> usize {
        self.add_node(self.members.first().map(|seed| seed.address))
    }

    /// Sets an option on all nodes. It takes effect at their next start.
    pub fn set_all(&mut self, option: &str, value: &str) {
        self.members.iter_mut().for_each(|member| member.set(option, value));
    }

    /// Kills nodes and waits until the first node, which must not be among them, sees them dead.
    pub fn kill_and_detect(&mut self, victims: &[usize]) {
        victims.iter().for_each(|victim| self.members[*victim].kill());
        victims.iter().for_each(|victim| self.wait_for_state(0, *victim, "dead"));
    }

    /// Opens a connection to each node with the given consistency level.
    pub fn connect_all_at(&mut self, level: &str) -> Vec<Client> {
        self.members.iter_mut().map(|member| member.connect_at(level)).collect()
    }

    /// Opens a connection to each node.
    pub fn connect_all(&mut self) -> Vec<Client> {
        self.members.iter_mut().map(Member::connect).collect()
    }

    /// Runs a `gridkv` subcommand against a member's admin port.
    pub fn admin(&mut self, member: usize, arguments: &[&str]) -> Finished {
        let admin = self.members[member].program().admin.to_string();
        run_cli(&[arguments, &["--admin", &admin]].concat())
    }

    /// Starts all nodes that are not running, and waits until they form one cluster.
    pub fn start_all(&mut self) {
        for member in self.members.iter_mut().filter(|member| !member.is_running()) {
            member.launch();
        }
        self.members.iter_mut().for_each(Member::wait_until_ready);
        self.wait_until_healthy();
    }

    /// Waits until every node is serving, sees all members alive in the same topology, and has no
    /// slots migrating.
    pub fn wait_until_healthy(&mut self) {
        let count = self.members.len();
        for member in &mut self.members {
            member.wait_for_status("a healthy cluster", |status| {
                status["state"] == "serving"
                    && status["migrating_slots"] == 0
                    && alive_count(status) == count
            });
        }
        // The epoch keeps increasing during tombstone garbage collection.
        let epoch = |member: &mut Member| member.status()["epoch"].as_u64();
        let newest = self.members.iter_mut().map(epoch).max().flatten();
        wait_for("the latest epoch", || self.members.iter_mut().all(|it| epoch(it) >= newest));
    }

    /// Waits until every node can serve a request at `quorum`. After a restart, a node's peer links
    /// come up last.
    pub fn wait_until_ready(&mut self) {
        for member in &mut self.members {
            wait_for("readiness", || member.is_ready());
        }
    }

    /// Waits until all running nodes present the same slot map with `count` masters, and returns it.
    pub fn wait_for_masters(&mut self, count: usize) -> SlotMap {
        let running = self.members.iter_mut().filter(|member| member.is_running());
        let mut clients: Vec<Client> = running.map(Member::connect).collect();
        wait_for_some(&format!("one slot map with {count} masters"), || {
            let mut maps: Vec<SlotMap> = clients.iter_mut().map(SlotMap::fetch).collect();
            maps.dedup();
            maps.pop().filter(|map| maps.is_empty() && map.masters().len() == count)
        })
    }

    /// Waits until node `observer` sees node `other` in the given state.
    pub fn wait_for_state(&mut self, observer: usize, other: usize, state: &str) {
        let name = self.members[other].name.clone();
        self.members[observer].wait_for_status(&format!("{name} is {state}"), |status| {
            member_state(status, &name) == Some(state)
        });
    }

    /// Waits until no node reports a lagging peer.
    pub fn wait_until_caught_up(&mut self) {
        for member in &mut self.members {
            member.wait_for_status("no lag", |status| {
                let lags = status["lag"].as_array().expect("`lag` is an array");
                lags.iter().all(|lag| lag["writes"] == 0)
            });
        }
    }

    /// Returns the number of commands that the members have run in shared batches since they started.
    pub fn shared_command_count(&mut self) -> u64 {
        self.members.iter_mut().map(|it| it.metric("gridkv_cluster_shared_commands_total")).sum()
    }

    /// Returns the client endpoint of each node.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        self.members.iter().map(Member::endpoint).collect()
    }
}

/// Returns the state of the named member in a status document.
pub fn member_state<'a>(status: &'a Json, name: &str) -> Option<&'a str> {
    let mut members = status["members"].as_array()?.iter();
    members.find(|member| member["id"] == name)?["state"].as_str()
}

/// Returns the number of topology members in a status document, whatever their state.
pub fn topology_len(status: &Json) -> usize {
    let members = status["members"].as_array().expect("`members` is an array");
    members.iter().filter(|member| member["node"] != 0).count()
}

/// Returns the number of topology members that a status document reports as alive.
pub fn alive_count(status: &Json) -> usize {
    let is_alive = |member: &&Json| member["state"] == "alive" && member["node"] != 0;
    status["members"].as_array().map_or(0, |members| members.iter().filter(is_alive).count())
}

/// Returns a node address that is free for both TCP and UDP.
pub fn free_address() -> SocketAddr {
    static NEXT: AtomicU32 = AtomicU32::new(1);
    let [number, ..] = NEXT.fetch_add(1, Ordering::Relaxed).to_le_bytes();
    let [pid_low, pid_high, ..] = std::process::id().to_le_bytes();
    // Addresses start at 127.64.0.1 and encode the process ID, followed by the node number.
    let ip = Ipv4Addr::new(127, 64 + pid_high % 64, pid_low, number);
    gridkv_net::free_address(ip.into()).expect("the loopback network has free ports")
}
