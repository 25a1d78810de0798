//! The node processes of a local cluster.
//!
//! Each node has its own loopback address, not just its own port. When a client connects to a port
//! with no listener, the kernel may pick that same port as the source port. The socket then
//! connects to itself and prevents the restarting node from binding the port. For a run with a
//! partition, each node has a network namespace instead.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::process::Signal;
use tempfile::TempDir;

use super::faults::Action;
use super::network::{self, Host};
use super::sentinel::{self, Addresses};
use crate::options::ClusterOptions;
use crate::server::{self, Process};
use crate::{error_text, interrupt};

const CLIENT_PORT: u16 = 7379;
const CLUSTER_PORT: u16 = 7380;
const ADMIN_PORT: u16 = 7381;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Number of subnets of 127.0.0.0/8 to try.
const SUBNET_COUNT: u8 = 200;

/// An error in starting or controlling the nodes. No node is left running.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Server(#[from] server::Error),
    #[error("{0}")]
    Faults(String),
    #[error("cannot find the gridkv binary at {}: specify its path with --gridkv", .0.display())]
    BinaryNotFound(PathBuf),
    #[error("cannot prepare nodes: {0}")]
    Prepare(io::Error),
    #[error("cannot partition the network (needs iproute2, and root or user namespaces): {0}")]
    Network(io::Error),
    #[error("cannot drain a node: {0}")]
    Drain(String),
    #[error("the cluster was not ready within {} s: {status}", .timeout.as_secs_f64())]
    NotReady { timeout: Duration, status: String },
}

struct Node {
    address: Ipv4Addr,
    argv: Vec<String>,
    log_path: PathBuf,
    /// `None` while the node is not running.
    process: Option<Process>,
    /// The Sentinel of a Valkey node, which listens on the admin port.
    sentinel: Option<Process>,
    sentinel_argv: Vec<String>,
}

/// All nodes of the cluster. Dropping this value stops them and removes their directory.
pub(crate) struct LocalCluster {
    binary: PathBuf,
    upgrade_binary: PathBuf,
    nodes: Vec<Node>,
    /// The namespace of each node. Empty if the nodes use loopback addresses.
    hosts: Vec<Host>,
    cpus: BTreeSet<usize>,
    start_timeout: Duration,
    _directory: TempDir,
}

impl LocalCluster {
    /// Starts all nodes and waits until each is serving and sees all the others. `valkey` is a
    /// server command to run with Sentinel instead of GridKV.
    pub(crate) fn start(
        options: &ClusterOptions,
        valkey: Option<&[String]>,
    ) -> Result<Self, Error> {
        let binary = find_binary(options.gridkv.as_deref())?;
        let directory = TempDir::with_prefix_in("gridkv-bench-cluster-", options.server.base_dir())
            .map_err(Error::Prepare)?;
        let is_private = options.faults()?.contains(Action::Partition);
        let subnet = if is_private {
            network::SUBNET
        } else {
            free_subnet(options.nodes.into()).map_err(Error::Prepare)?
        };
        let nodes: Vec<_> = (1..=usize::from(options.nodes))
            .map(|number| match valkey {
                Some(command) => Node::valkey(number, subnet, command, directory.path(), options),
                None => Ok(Node::new(number, subnet, &binary, directory.path(), options)),
            })
            .collect::<Result<_, _>>()?;
        let hosts = nodes
            .iter()
            .filter(|_| is_private)
            .map(|it| Host::create(it.address, directory.path()));
        let mut cluster = Self {
            hosts: hosts.collect::<Result<_, _>>().map_err(Error::Network)?,
            upgrade_binary: options.upgrade_to.clone().unwrap_or_else(|| binary.clone()),
            binary,
            nodes,
            cpus: options.server.cpus(),
            start_timeout: options.server.server_start_timeout,
            _directory: directory,
        };
        for index in 0..cluster.nodes.len() {
            cluster.start_node(index)?;
        }
        cluster.await_ready()?;
        if valkey.is_some() {
            // A Sentinel that starts before the replicas takes 10 seconds to notice them.
            for index in 0..cluster.nodes.len() {
                let Node { sentinel_argv, log_path, .. } = &cluster.nodes[index];
                let log_path = log_path.with_file_name("sentinel.log");
                cluster.nodes[index].sentinel =
                    Some(cluster.spawn(index, sentinel_argv, log_path)?);
            }
            cluster.await_ready()?;
        }
        Ok(cluster)
    }

    /// Returns a target URL that lists all nodes.
    pub(super) fn url(&self, consistency: Option<&str>) -> String {
        let servers: Vec<String> =
            self.nodes.iter().map(|it| format!("{}:{CLIENT_PORT}", it.address)).collect();
        let level = consistency.map(|it| format!("?consistency={it}")).unwrap_or_default();
        format!("resp://{}{level}", servers.join(","))
    }

    /// Returns the address at which the first node serves clients.
    pub(super) fn first_address(&self) -> SocketAddr {
        (self.nodes[0].address, CLIENT_PORT).into()
    }

    /// Returns the nodes' admin addresses, which report readiness.
    pub(crate) fn admin_addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|it| (it.address, ADMIN_PORT).into()).collect()
    }

    /// Applies `action` to node `number` (1-based).
    pub(super) fn apply(&mut self, number: usize, action: Action) -> Result<(), Error> {
        let index = number - 1;
        let node = &mut self.nodes[index];
        match (action, &mut node.process) {
            // Dropping the process waits for it, but only briefly after `SIGKILL`.
            (Action::Kill, Some(process)) => {
                process.signal(Signal::KILL);
                node.process = None;
            }
            (Action::Stop, Some(process)) => process.request_stop(),
            (Action::Pause, Some(process)) => process.signal(Signal::STOP),
            (Action::Resume, Some(process)) => process.signal(Signal::CONT),
            (Action::Drain, Some(_)) if node.sentinel.is_none() => {
                node.run_admin(&self.binary, &["drain", "--wait", "0s"]).map_err(Error::Drain)?;
            }
            (Action::Upgrade, _) if node.sentinel.is_none() => {
                node.argv[0] = self.upgrade_binary.display().to_string();
                self.start_node(index)?;
            }
            (Action::Restart | Action::Upgrade, _) => self.start_node(index)?,
            (Action::Partition, _) => self.hosts[index].partition().map_err(Error::Network)?,
            (Action::Heal, _) => self.hosts[index].heal().map_err(Error::Network)?,
            (Action::Drain, _) | (_, None) => {}
        }
        Ok(())
    }

    /// Stops all nodes. Signals every node before waiting for any of them.
    pub(super) fn stop(&mut self) {
        for process in self.nodes.iter_mut().filter_map(|it| it.process.as_mut()) {
            process.signal(Signal::CONT);
            process.request_stop();
        }
        self.nodes.iter_mut().for_each(|it| it.process = None);
    }

    /// Starts a node, first stopping its previous process if that is still running.
    fn start_node(&mut self, index: usize) -> Result<(), Error> {
        self.nodes[index].process = None;
        let Node { argv, log_path, .. } = &self.nodes[index];
        self.nodes[index].process = Some(self.spawn(index, argv, log_path.clone())?);
        Ok(())
    }

    /// Runs a command on the host of a node.
    fn spawn(&self, index: usize, argv: &[String], log_path: PathBuf) -> Result<Process, Error> {
        let prefix = self.hosts.get(index).map(Host::prefix).unwrap_or_default();
        let prefix: Vec<_> = prefix.split_whitespace().map(str::to_owned).collect();
        Ok(Process::spawn(&[&prefix, argv].concat(), log_path, &self.cpus)?)
    }

    fn await_ready(&mut self) -> Result<(), Error> {
        let deadline = Instant::now() + self.start_timeout;
        loop {
            for Node { process, sentinel, .. } in &mut self.nodes {
                process.iter_mut().chain(sentinel).try_for_each(Process::check_running)?;
            }
            let count = self.nodes.len();
            let unready =
                self.nodes.iter().find_map(|it| check_ready(&self.binary, it, count).err());
            let Some(status) = unready else { return Ok(()) };
            if interrupt::is_set() {
                return Err(server::Error::Interrupted.into());
            }
            if Instant::now() >= deadline {
                return Err(Error::NotReady { timeout: self.start_timeout, status });
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Node {
    fn new(
        number: usize,
        subnet: [u8; 3],
        binary: &Path,
        directory: &Path,
        options: &ClusterOptions,
    ) -> Self {
        let address = node_address(subnet, number);
        let data = directory.join(format!("node-{number}"));
        let mut argv = vec![binary.display().to_string()];
        let mut option = |name: &str, value: String| argv.extend([name.to_owned(), value]);
        option("--node-id", format!("node-{number}"));
        option("--data", data.display().to_string());
        option("--listen", format!("{address}:{CLIENT_PORT}"));
        option("--cluster", format!("{address}:{CLUSTER_PORT}"));
        option("--admin", format!("{address}:{ADMIN_PORT}"));
        option("--replicas", options.replica_count().to_string());
        if number > 1 {
            option("--join", format!("{}:{CLUSTER_PORT}", node_address(subnet, 1)));
        }
        if subnet == network::SUBNET {
            option("--protected-mode", "no".to_owned());
            option("--admin-auth", "false".to_owned());
        }
        argv.extend(options.node_arguments());
        let log_path = directory.join(format!("node-{number}.log"));
        Self { address, argv, log_path, process: None, sentinel: None, sentinel_argv: Vec::new() }
    }

    /// Configures a Valkey node and its Sentinel.
    fn valkey(
        number: usize,
        subnet: [u8; 3],
        command: &[String],
        directory: &Path,
        options: &ClusterOptions,
    ) -> Result<Self, Error> {
        let (address, data) = (node_address(subnet, number), directory.join(number.to_string()));
        let addresses = Addresses {
            server: (address, CLIENT_PORT).into(),
            sentinel: (address, ADMIN_PORT).into(),
            primary: (node_address(subnet, 1), CLIENT_PORT).into(),
        };
        let [argv, sentinel_argv] =
            sentinel::configure(command, &data, addresses, options).map_err(Error::Prepare)?;
        let log_path = data.join("server.log");
        Ok(Self { address, argv, log_path, process: None, sentinel: None, sentinel_argv })
    }

    /// Runs a `gridkv` subcommand against this node's admin port and returns its standard output.
    fn run_admin(&self, binary: &Path, arguments: &[&str]) -> Result<Vec<u8>, String> {
        let admin = format!("{}:{ADMIN_PORT}", self.address);
        let output = Command::new(binary).args(arguments).args(["--admin", &admin]).output();
        let output = output.map_err(error_text)?;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
        }
        Ok(output.stdout)
    }
}

/// Checks that a node is serving, sees `count` live members and has no slot migration in progress.
/// Otherwise returns a description of its state.
fn check_ready(binary: &Path, node: &Node, count: usize) -> Result<(), String> {
    if node.sentinel.is_some() {
        return sentinel::check_ready(&(node.address, ADMIN_PORT).into(), count)
            .map_err(error_text);
    }
    if !node.sentinel_argv.is_empty() {
        return sentinel::check_synchronized(&(node.address, CLIENT_PORT).into())
            .map_err(error_text);
    }
    let json = node.run_admin(binary, &["status", "--json"])?;
    let status: serde_json::Value = serde_json::from_slice(&json).map_err(error_text)?;
    let members = status["members"].as_array().map(Vec::as_slice).unwrap_or_default();
    let alive = members.iter().filter(|it| it["state"] == "alive").count();
    let state = status["state"].as_str().unwrap_or("unknown");
    // Until a new cluster has rebalanced, some slots have a single replica and reject writes.
    let migrating = status["migrating_slots"].as_u64().unwrap_or(0);
    if state == "serving" && alive == count && migrating == 0 {
        return Ok(());
    }
    Err(format!(
        "{} is {state}, sees {alive} of {count} members alive, and has {migrating} slots migrating",
        node.address
    ))
}

/// Returns `given`, or else the `gridkv` binary in the directory of this executable.
pub(crate) fn find_binary(given: Option<&Path>) -> Result<PathBuf, Error> {
    if let Some(binary) = given {
        return Ok(binary.to_owned());
    }
    let current_exe = std::env::current_exe().map_err(Error::Prepare)?;
    let sibling = current_exe.with_file_name("gridkv");
    if sibling.is_file() { Ok(sibling) } else { Err(Error::BinaryNotFound(sibling)) }
}

fn node_address([a, b, c]: [u8; 3], number: usize) -> Ipv4Addr {
    Ipv4Addr::new(a, b, c, u8::try_from(number).expect("the node number fits in a u8"))
}

/// Finds a loopback subnet in which the ports of all nodes are free.
fn free_subnet(node_count: usize) -> io::Result<[u8; 3]> {
    let is_free = |subnet: [u8; 3]| {
        (1..=node_count).all(|number| {
            [CLIENT_PORT, CLUSTER_PORT, ADMIN_PORT].iter().all(|&port| {
                TcpListener::bind(SocketAddrV4::new(node_address(subnet, number), port)).is_ok()
            })
        })
    };
    // Start at a subnet derived from the process ID, so that concurrent benchmarks rarely collide.
    subnets_from(std::process::id())
        .map(|third| [127, 79, third])
        .find(|&subnet| is_free(subnet))
        .ok_or_else(|| io::Error::other("no free addresses in 127.79.0.0/16"))
}

/// Returns every subnet once, starting at a position derived from `seed`.
fn subnets_from(seed: u32) -> impl Iterator<Item = u8> {
    let start = (seed % u32::from(SUBNET_COUNT)) as usize;
    (1..=SUBNET_COUNT).cycle().skip(start).take(SUBNET_COUNT.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_subnet_is_tried_from_any_start() {
        for seed in [0, 57, 199, u32::MAX] {
            let subnets: BTreeSet<u8> = subnets_from(seed).collect();
            assert_eq!(subnets, (1..=SUBNET_COUNT).collect(), "{seed}");
        }
    }
}
