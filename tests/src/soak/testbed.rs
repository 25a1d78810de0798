//! The nodes of a soak test, with their network, disks and clocks where this machine supports them.
//!
//! There are four *sites*, each with the resources for one node. One is empty except while a member
//! is being replaced. The node of the first site, the *anchor*, runs for the whole test, because a
//! restart would hide its leaks. A standalone node has the only site, and is restarted.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use rustix::process::Signal;
use serde_json::Value as Json;

use super::Options;
use super::certificate;
use super::clock::FakeClock;
use super::disk::Disk;
use super::monitor::Monitor;
use super::setup::{Profile, Setup};
use crate::cluster::{Endpoint, Member, alive_count, free_address};
use crate::network::Network;
use crate::process::peak_resident_bytes;

pub(super) const ANCHOR: usize = 0;
const SITE_COUNT: u8 = 4;

/// The listeners need the events, and the nodes share the CPUs.
const ARGUMENTS: &str = "--keyspace-events KA --pinned false";

/// The test environment. Field order matters: nodes must be dropped before the resources that they
/// run on.
#[derive(Debug)]
pub(super) struct Testbed {
    pub(super) setup: Setup,
    /// The largest resident set that any node has had, in bytes.
    pub(super) peak_bytes: u64,
    pub(super) sites: Vec<Site>,
    /// The simulated network, or the reason why it is unavailable.
    pub(super) network: Result<Network, String>,
    /// The serial number of the current cluster secret.
    pub(super) secret_serial: u32,
    name_count: u32,
    log_dir: PathBuf,
    _directory: tempfile::TempDir,
}

#[derive(Debug)]
pub(super) struct Site {
    pub(super) member: Member,
    pub(super) disk: Result<Disk, String>,
    pub(super) clock: Result<FakeClock, String>,
    /// The directory that contains the node's certificate files.
    pub(super) directory: PathBuf,
    pub(super) tls_address: SocketAddr,
}

impl Site {
    /// Consumes the free space of the disk, including what the node has freed since the last call.
    pub(super) fn fill_disk(&self) -> Result<(), String> {
        // `lsm` treats this much free space as full. If it really runs out of space, it needs a
        // restart: see `backends.md`.
        let is_lsm = self.member.arguments.iter().any(|it| it == "lsm");
        self.disk.as_ref()?.fill(if is_lsm { 256 << 20 } else { 0 })
    }
}

impl Testbed {
    /// Prepares the sites without starting any node.
    pub(super) fn build(options: &Options) -> Result<Self, String> {
        let root = tempfile::tempdir().map_err(|error| error.to_string())?;
        let setup = Setup::new(options.profile, options.seed);
        let (site_count, mut network) = if setup.is_cluster {
            (SITE_COUNT, Network::build(SITE_COUNT, options.seed))
        } else {
            (1, Err("a standalone node has no peers".to_owned()))
        };
        let mut sites = Vec::new();
        for index in 0..usize::from(site_count) {
            let directory = root.path().join(index.to_string());
            let mount_point = directory.join("disk");
            std::fs::create_dir_all(&mount_point).map_err(|error| error.to_string())?;
            let (disk, clock) = (
                Disk::mount(&mount_point, setup.disk_bytes),
                FakeClock::new(directory.join("clock")),
            );
            let spec = setup.spec.clone().with(ARGUMENTS);
            let mut member = Member::new("unnamed", None, mount_point.join("data"), &spec);
            if options.profile == Profile::Defaults {
                member.unset("--request-timeout");
            }
            if !setup.is_cluster {
                member.unset("--cluster");
                member.unset("--bootstrap");
            }
            member.wrapper = clock.as_ref().map(FakeClock::wrapper).unwrap_or_default();
            if let Ok(network) = &mut network {
                network.attach(&mut member, index)?;
            }
            let free = free_address();
            let tls_address =
                if network.is_ok() { (member.host, free.port()).into() } else { free };
            certificate::renew(&directory).map_err(|error| error.to_string())?;
            member.set("--tls-listen", &tls_address.to_string());
            member.set("--tls-cert", &directory.join("node.pem").to_string_lossy());
            member.set("--tls-key", &directory.join("node.key").to_string_lossy());
            member.set("--cores", &setup.core_count.to_string());
            options.node_options.iter().for_each(|(option, value)| member.set(option, value));
            sites.push(Site { member, disk, clock, directory, tls_address });
        }
        let log_dir = options.out.clone();
        Ok(Self {
            setup,
            peak_bytes: 0,
            sites,
            network,
            secret_serial: 0,
            name_count: 0,
            log_dir,
            _directory: root,
        })
    }

    pub(super) fn member(&mut self, site: usize) -> &mut Member {
        &mut self.sites[site].member
    }

    /// Returns the sites that have a running node.
    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.sites.len()).filter(|it| self.sites[*it].member.is_running()).collect()
    }

    /// Returns the endpoints of all sites, rotated to start at `first`.
    pub(super) fn endpoints(&self, first: usize) -> Vec<Endpoint> {
        let mut all: Vec<_> = self.sites.iter().map(|it| it.member.endpoint()).collect();
        all.rotate_left(first % self.sites.len());
        all
    }

    /// Starts a new node in an empty site. The first node bootstraps the cluster.
    pub(super) fn add_node(&mut self, monitor: &Monitor) -> Result<usize, String> {
        let empty = self.sites.iter().position(|it| !it.member.is_running());
        let site = empty.expect("one site is empty");
        self.name_count += 1;
        let name = format!("n{}", self.name_count);
        let member = self.member(site);
        // The directory does not exist if the site has never had a node.
        let _ = std::fs::remove_dir_all(&member.data);
        member.set("--node-id", &name);
        member.name = name;
        self.start(monitor, site).map(|()| site)
    }

    /// Starts the node in a site, with the current secret and the current addresses of the other
    /// nodes.
    pub(super) fn start(&mut self, monitor: &Monitor, site: usize) -> Result<(), String> {
        let address = |other: usize| self.sites[other].member.address.to_string();
        let others: Vec<String> = self.running().into_iter().map(address).collect();
        let secret = format!("secret-{}", self.secret_serial);
        let is_first = self.name_count == 1;
        let member = &mut self.sites[site].member;
        if self.setup.is_cluster {
            member.set("--cluster-secret", &secret);
            member.set("--bootstrap", &is_first.to_string());
        }
        if !others.is_empty() {
            member.set("--join", &others.join(","));
        }
        member.launch();
        let what = format!("the start of {}", member.name);
        let program = member.program();
        monitor.wait_for(&what, || match program.wait_until_ready() {
            Err(log) if program.try_wait().is_some() => {
                Ok(Err(format!("{what} has failed: {log}")))
            }
            ready => ready.map(Ok),
        })??;
        member.wait_until_ready();
        Ok(())
    }

    /// Stops a node with a signal, or waits for it to exit. Unless it is killed, it must exit
    /// successfully.
    pub(super) fn stop(
        &mut self,
        monitor: &Monitor,
        site: usize,
        by: Option<Signal>,
    ) -> Result<(), String> {
        let (name, program) = (self.member(site).name.clone(), self.member(site).program());
        by.inspect(|signal| program.signal(*signal));
        monitor.wait_for(&format!("the end of {name}"), || {
            program.try_wait().ok_or_else(String::new)
        })?;
        let status = self.reap(site);
        let is_expected = status.success() || by == Some(Signal::KILL);
        is_expected.then_some(()).ok_or_else(|| format!("{name} exited with {status}"))
    }

    fn reap(&mut self, site: usize) -> ExitStatus {
        let member = &mut self.sites[site].member;
        member.program().wait();
        FakeClock::clean_up_after(member.program().id());
        save_log(member, &self.log_dir);
        member.wait()
    }

    /// Saves the logs so far. Fails if a node has exited unexpectedly, or has exceeded its budgets.
    pub(super) fn check_nodes(&mut self) -> Result<(), String> {
        for site in self.running() {
            let member = &mut self.sites[site].member;
            save_log(member, &self.log_dir);
            if member.program().try_wait().is_some() {
                let name = member.name.clone();
                return Err(format!("{name} exited unexpectedly with {}", self.reap(site)));
            }
            let peak_bytes = peak_resident_bytes(member.program().id()).unwrap_or(0);
            self.peak_bytes = self.peak_bytes.max(peak_bytes);
            if let Some(bytes_max) = self.setup.memory_bytes_max.filter(|it| peak_bytes > *it) {
                let (name, peak, max) = (&member.name, peak_bytes >> 20, bytes_max >> 20);
                return Err(format!("{name} has used {peak} MiB, but its budgets allow {max} MiB"));
            }
        }
        Ok(())
    }

    /// Waits until all running nodes are members of one cluster, hold all their replicas, and are
    /// serving.
    pub(super) fn wait_healthy(&mut self, monitor: &Monitor) -> Result<(), String> {
        monitor.wait_for("a healthy cluster", || match self.check_nodes() {
            Ok(()) => self.check_health().map(Ok),
            failure => Ok(failure),
        })?
    }

    fn check_health(&mut self) -> Result<(), String> {
        let running = self.running();
        let mut first_epoch = None;
        for site in &running {
            let member = &mut self.sites[*site].member;
            let status = member.status();
            let (code, reason) = member.program().http_get("/readyz/writes");
            let is_complete = status["migrating_slots"] == 0
                && status["recovering_ranges"] == 0
                && alive_count(&status) == running.len()
                // The epoch keeps increasing during tombstone garbage collection.
                && *first_epoch.get_or_insert_with(|| status["epoch"].as_u64())
                    <= status["epoch"].as_u64();
            // The schedule is expected to lose snapshots to faults and to a small disk.
            let is_expected = |reason: &Json| reason.to_string().contains("scheduled snapshot");
            let is_ok = status["verdict"] == "ok"
                || status["reasons"]
                    .as_array()
                    .is_some_and(|it| !it.is_empty() && it.iter().all(is_expected));
            if code != 200 || !is_ok || (self.setup.is_cluster && !is_complete) {
                return Err(format!("{}: {reason} {status}", member.name));
            }
        }
        Ok(())
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        for site in self.running() {
            let program = self.member(site).program();
            if program.try_wait().is_none() {
                program.signal(Signal::KILL);
            }
            self.reap(site);
        }
    }
}

fn save_log(member: &mut Member, directory: &Path) {
    let path = directory.join(format!("{}.log", member.name));
    let program = member.program();
    program.read_log();
    let text: String = program.lines.drain(..).map(|line| line + "\n").collect();
    let file = std::fs::File::options().create(true).append(true).open(&path);
    if let Err(error) = file.and_then(|mut file| file.write_all(text.as_bytes())) {
        crate::process::eprint_line(&format!("{}: {error}", path.display()));
    }
}
