//! A private network that can be partitioned. It needs iproute2, util-linux, and either root
//! privileges or unprivileged user namespaces.
//!
//! ```text
//!   [ node 1 ] --- veth --- [ gridkv-bench: clients and router ] --- veth --- [ node 2 ]
//! ```
//!
//! Each box is an unnamed network namespace, which disappears with its processes. The machine's own
//! network is never changed. In a partition, the router silently drops the packets between one node
//! and the others. The clients still reach every node.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{self, Command};
use std::time::Duration;
use std::{env, fs, io, thread};

use crate::server::Process;

/// The first three octets of the nodes' addresses.
pub(super) const SUBNET: [u8; 3] = [10, 79, 0];
const NODES: &str = "10.79.0.0/24";
const ROUTER: &str = "10.79.1.1";

/// Holds the ID of the process that has entered its own namespace.
const ISOLATED_VARIABLE: &str = "BENCH_ISOLATED_PID";

fn is_isolated() -> bool {
    env::var(ISOLATED_VARIABLE) == Ok(process::id().to_string())
}

/// Restarts this program in a new network namespace, unless it has already done so.
pub(crate) fn isolate() -> io::Result<()> {
    if is_isolated() {
        return fs::write("/proc/sys/net/ipv4/ip_forward", "1");
    }
    let mut unshare = vec!["unshare", "--net"];
    unshare.extend((!rustix::process::geteuid().is_root()).then_some("--map-root-user"));
    // A failure after `exec` could not be explained.
    run(&format!("{} ip link set lo up", unshare.join(" ")))?;
    let mut command = Command::new(unshare[0]);
    command.args(&unshare[1..]).arg(env::current_exe()?).args(env::args_os().skip(1));
    Err(command.env(ISOLATED_VARIABLE, process::id().to_string()).exec())
}

/// The namespace of one node. Dropping the value frees its address.
pub(super) struct Host {
    address: Ipv4Addr,
    /// Keeps the namespace alive while the node is down.
    holder: Process,
}

impl Host {
    /// Creates a namespace and connects it to the router. Fails before [`isolate`].
    pub(super) fn create(address: Ipv4Addr, directory: &Path) -> io::Result<Self> {
        if !is_isolated() {
            return Err(io::Error::other("only `gridkv-bench cluster` supports it"));
        }
        let argv = ["unshare", "--net", "sleep", "infinity"].map(str::to_owned);
        let log = directory.join(format!("{address}.log"));
        let mut holder = Process::spawn(&argv, log, &BTreeSet::new()).map_err(io::Error::other)?;
        let (pid, namespace) = (holder.id(), |pid| fs::read_link(format!("/proc/{pid}/ns/net")));
        while namespace(pid)? == namespace(process::id())? {
            holder.check_running().map_err(io::Error::other)?;
            thread::sleep(Duration::from_millis(1));
        }
        let host = Self { address, holder };
        let enter = host.prefix();
        run(&format!("ip link add to{pid} up type veth peer name eth0 netns {pid}"))?;
        run(&format!("ip address add {ROUTER} peer {address} dev to{pid}"))?;
        run(&format!("{enter} ip address add {address} peer {ROUTER} dev eth0"))?;
        run(&format!("{enter} ip link set lo up"))?;
        run(&format!("{enter} ip link set eth0 up"))?;
        run(&format!("{enter} ip route add default via {ROUTER}"))?;
        Ok(host)
    }

    /// Returns the words that run a command in this namespace.
    pub(super) fn prefix(&self) -> String {
        format!("nsenter --net --target {}", self.holder.id())
    }

    pub(super) fn partition(&self) -> io::Result<()> {
        self.change_rules("add")
    }

    pub(super) fn heal(&self) -> io::Result<()> {
        self.change_rules("delete")
    }

    fn change_rules(&self, verb: &str) -> io::Result<()> {
        run(&format!("ip rule {verb} from {} to {NODES} blackhole", self.address))?;
        run(&format!("ip rule {verb} from {NODES} to {} blackhole", self.address))
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // Either may be absent. The kernel would remove the link too late for the next cluster.
        let _ = self.heal();
        let _ = run(&format!("ip link delete to{}", self.holder.id()));
    }
}

fn run(line: &str) -> io::Result<()> {
    let words: Vec<_> = line.split(' ').collect();
    let reason = match Command::new(words[0]).args(&words[1..]).output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(io::Error::other(format!("`{line}` failed: {reason}")))
}
