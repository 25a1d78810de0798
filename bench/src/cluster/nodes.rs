//! The node processes of a local cluster.
//!
//! Each node has its own loopback address, not just its own port. When a client connects to a port
//! with no listener, the kernel may pick that same port as the source port. The socket then
//! connects to itself and prevents the restarting node from binding the port.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::process::Signal;
use tempfile::TempDir;

use super::faults::Action;
use crate::options::ClusterOptions;
use crate::server::{self, Process};
use crate::{interrupt, text};

const CLIENT_PORT: u16 = 7379;
const CLUSTER_PORT: u16 = 7380;
const ADMIN_PORT: u16 = 7381;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Number of subnets of 127.0.0.0/8 to try.
const NETWORKS: u8 = 200;

/// An error in starting or controlling the nodes. No node is left running.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Server(#[from] server::Error),
    #[error("{0}")]
    Faults(String),
    #[error("cannot find the gridkv binary at {}: specify its path with --gridkv", .0.display())]
    NoProgram(PathBuf),
    #[error("cannot prepare nodes: {0}")]
    Prepare(io::Error),
    #[error("cannot drain a node: {0}")]
    Drain(String),
    #[error("the cluster was not ready within {} s: {status}", .timeout.as_secs_f64())]
    NotReady { timeout: Duration, status: String },
}

struct Node {
    address: Ipv4Addr,
    argv: Vec<String>,
    output: PathBuf,
    /// `None` while the node is not running.
    process: Option<Process>,
}

/// All nodes of the cluster. Dropping this value stops them and removes their directory.
pub(crate) struct Nodes {
    program: PathBuf,
    next_program: PathBuf,
    nodes: Vec<Node>,
    cpus: BTreeSet<usize>,
    start_timeout: Duration,
    _directory: TempDir,
}

impl Nodes {
    /// Starts all nodes and waits until each is serving and sees all the others.
    pub(crate) fn start(options: &ClusterOptions) -> Result<Self, Error> {
        let program = program(options.gridkv.as_deref())?;
        let directory = TempDir::with_prefix_in("gridkv-bench-cluster-", options.server.base_dir())
            .map_err(Error::Prepare)?;
        let network = free_network(options.nodes.into()).map_err(Error::Prepare)?;
        let nodes = (1..=usize::from(options.nodes))
            .map(|number| Node::plan(number, network, &program, directory.path(), options))
            .collect();
        let mut nodes = Self {
            next_program: options.upgrade_to.clone().unwrap_or_else(|| program.clone()),
            program,
            nodes,
            cpus: options.server.cpus(),
            start_timeout: options.server.server_start_timeout,
            _directory: directory,
        };
        for index in 0..nodes.nodes.len() {
            nodes.start_node(index)?;
        }
        nodes.await_service()?;
        Ok(nodes)
    }

    /// Returns a target URL that lists all nodes.
    pub(super) fn url(&self, consistency: Option<&str>) -> String {
        let servers: Vec<String> =
            self.nodes.iter().map(|it| format!("{}:{CLIENT_PORT}", it.address)).collect();
        let level = consistency.map(|it| format!("?consistency={it}")).unwrap_or_default();
        format!("resp://{}{level}", servers.join(","))
    }

    /// Returns the nodes' admin addresses, which report readiness.
    pub(crate) fn admin_addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|it| (it.address, ADMIN_PORT).into()).collect()
    }

    /// Applies `action` to node `number` (1-based).
    pub(super) fn perform(&mut self, number: usize, action: Action) -> Result<(), Error> {
        let index = number - 1;
        let node = &mut self.nodes[index];
        match (action, &mut node.process) {
            // Dropping the process waits for it, but only briefly after `SIGKILL`.
            (Action::Kill, Some(process)) => {
                process.send(Signal::KILL);
                node.process = None;
            }
            (Action::Stop, Some(process)) => process.request_stop(),
            (Action::Pause, Some(process)) => process.send(Signal::STOP),
            (Action::Resume, Some(process)) => process.send(Signal::CONT),
            (Action::Drain, Some(_)) => {
                node.run_admin(&self.program, &["drain", "--wait", "0s"]).map_err(Error::Drain)?;
            }
            (Action::Upgrade, _) => {
                node.argv[0] = self.next_program.display().to_string();
                self.start_node(index)?;
            }
            (Action::Restart, _) => self.start_node(index)?,
            (_, None) => {}
        }
        Ok(())
    }

    /// Stops all nodes. Signals every node before waiting for any of them.
    pub(super) fn stop(&mut self) {
        for process in self.nodes.iter_mut().filter_map(|it| it.process.as_mut()) {
            process.send(Signal::CONT);
            process.request_stop();
        }
        self.nodes.iter_mut().for_each(|it| it.process = None);
    }

    /// Starts a node, first stopping its previous process if that is still running.
    fn start_node(&mut self, index: usize) -> Result<(), Error> {
        let node = &mut self.nodes[index];
        node.process = None;
        node.process = Some(Process::start(&node.argv, node.output.clone(), &self.cpus)?);
        Ok(())
    }

    fn await_service(&mut self) -> Result<(), Error> {
        let deadline = Instant::now() + self.start_timeout;
        loop {
            for process in self.nodes.iter_mut().filter_map(|it| it.process.as_mut()) {
                process.check_running()?;
            }
            let count = self.nodes.len();
            let unready =
                self.nodes.iter().find_map(|it| check_ready(&self.program, it, count).err());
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

impl Drop for Nodes {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Node {
    fn plan(
        number: usize,
        network: u8,
        program: &Path,
        directory: &Path,
        options: &ClusterOptions,
    ) -> Self {
        let address = address_of(network, number);
        let data = directory.join(format!("node-{number}"));
        let mut argv = vec![program.display().to_string()];
        let mut option = |name: &str, value: String| argv.extend([name.to_owned(), value]);
        option("--node-id", format!("node-{number}"));
        option("--data", data.display().to_string());
        option("--listen", format!("{address}:{CLIENT_PORT}"));
        option("--cluster", format!("{address}:{CLUSTER_PORT}"));
        option("--admin", format!("{address}:{ADMIN_PORT}"));
        option("--replicas", options.replica_count().to_string());
        if number > 1 {
            option("--join", format!("{}:{CLUSTER_PORT}", address_of(network, 1)));
        }
        argv.extend(options.node_arguments());
        let output = directory.join(format!("node-{number}.log"));
        Self { address, argv, output, process: None }
    }
    /// Runs a `gridkv` subcommand against this node's admin port and returns its standard output.
    fn run_admin(&self, program: &Path, arguments: &[&str]) -> Result<Vec<u8>, String> {
        let admin = format!("{}:{ADMIN_PORT}", self.address);
        let output = Command::new(program)
            .args(arguments)
            .args(["--admin", &admin])
            .output()
            .map_err(text)?;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
        }
        Ok(output.stdout)
    }
}

/// Checks that a node is serving, sees `count` live members and has no slot migration in progress.
/// Otherwise returns a description of its state.
fn check_ready(program: &Path, node: &Node, count: usize) -> Result<(), String> {
    let json = node.run_admin(program, &["status", "--json"])?;
    let status: serde_json::Value = serde_json::from_slice(&json).map_err(text)?;
    let members = status["members"].as_array().map(Vec::as_slice).unwrap_or_default();
    let alive = members.iter().filter(|it| it["state"] == "alive").count();
    let standing = status["standing"].as_str().unwrap_or("unknown");
    // Until a new cluster has rebalanced, some slots have a single replica and reject writes.
    let moving = status["moving"].as_u64().unwrap_or(0);
    if standing == "serving" && alive == count && moving == 0 {
        return Ok(());
    }
    Err(format!(
        "{} is {standing}, sees {alive} of {count} members alive, and has {moving} slots migrating",
        node.address
    ))
}

/// Returns `given`, or else the `gridkv` binary in the directory of this executable.
pub(crate) fn program(given: Option<&Path>) -> Result<PathBuf, Error> {
    if let Some(program) = given {
        return Ok(program.to_owned());
    }
    let own = std::env::current_exe().map_err(Error::Prepare)?;
    let sibling = own.with_file_name("gridkv");
    if sibling.is_file() { Ok(sibling) } else { Err(Error::NoProgram(sibling)) }
}

fn address_of(network: u8, number: usize) -> Ipv4Addr {
    Ipv4Addr::new(127, 79, network, u8::try_from(number).expect("the node number fits in a u8"))
}

/// Finds a loopback subnet in which the ports of all nodes are free.
fn free_network(node_count: usize) -> io::Result<u8> {
    let is_free = |network: u8| {
        (1..=node_count).all(|number| {
            [CLIENT_PORT, CLUSTER_PORT, ADMIN_PORT].iter().all(|&port| {
                TcpListener::bind(SocketAddrV4::new(address_of(network, number), port)).is_ok()
            })
        })
    };
    // Start at a subnet derived from the process ID, so that concurrent benchmarks rarely collide.
    networks_from(std::process::id())
        .find(|&network| is_free(network))
        .ok_or_else(|| io::Error::other("no free addresses in 127.79.0.0/16"))
}

/// Returns every subnet once, starting at a position derived from `seed`.
fn networks_from(seed: u32) -> impl Iterator<Item = u8> {
    (1..=NETWORKS).cycle().skip((seed % u32::from(NETWORKS)) as usize).take(NETWORKS.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_subnet_is_tried_from_any_start() {
        for seed in [0, 57, 199, u32::MAX] {
            let networks: BTreeSet<u8> = networks_from(seed).collect();
            assert_eq!(networks, (1..=NETWORKS).collect(), "{seed}");
        }
    }
}
