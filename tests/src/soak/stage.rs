//! The nodes of a soak test, with their network, disks and clocks where this machine supports them.
//!
//! There are four *sites*, each with the resources for one node. One is empty except while a member
//! is being replaced. The node of the first site, the *anchor*, runs for the whole test, because a
//! restart would hide its leaks.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use rustix::process::Signal;

use super::Options;
use super::board::Board;
use super::certificate;
use super::clock::Clock;
use super::disk::Disk;
use crate::cluster::{Endpoint, Member, Spec, alive_count, free_address};
use crate::network::Network;

pub(super) const ELDER: usize = 0;
const PLACE_COUNT: u8 = 4;

/// Small buffers and frequent repair ensure that all buffers fill up and tombstones are collected
/// within minutes.
const ARGUMENTS: &str = "--sync-log 1MiB --change-log 2MiB --repair-interval 10s --pinned false";

/// The test environment. Field order matters: nodes must be dropped before the resources that they
/// run on.
#[derive(Debug)]
pub(super) struct Stage {
    pub(super) places: Vec<Place>,
    /// The simulated network, or the reason why it is unavailable.
    pub(super) network: Result<Network, String>,
    /// The serial number of the current cluster secret.
    pub(super) secret: u32,
    name_count: u32,
    logs: PathBuf,
    _directory: tempfile::TempDir,
}

#[derive(Debug)]
pub(super) struct Place {
    pub(super) member: Member,
    pub(super) disk: Result<Disk, String>,
    pub(super) clock: Result<Clock, String>,
    /// The directory that contains the node's certificate files.
    pub(super) directory: PathBuf,
    pub(super) tls_address: SocketAddr,
}

impl Stage {
    /// Prepares the sites without starting any node.
    pub(super) fn build(options: &Options) -> Result<Self, String> {
        let root = tempfile::tempdir().map_err(|error| error.to_string())?;
        let mut network = Network::build(PLACE_COUNT, options.seed);
        let mut places = Vec::new();
        for index in 0..usize::from(PLACE_COUNT) {
            let directory = root.path().join(index.to_string());
            let mounted = directory.join("disk");
            std::fs::create_dir_all(&mounted).map_err(|error| error.to_string())?;
            let (disk, clock) = (Disk::mount(&mounted), Clock::new(directory.join("clock")));
            let spec = Spec::file().with(ARGUMENTS);
            let mut member = Member::planned("unnamed", None, mounted.join("data"), &spec);
            member.wrapper = clock.as_ref().map(Clock::wrapper).unwrap_or_default();
            if let Ok(network) = &mut network {
                network.place(&mut member, index)?;
            }
            let any = free_address();
            let tls_address = if network.is_ok() { (member.host, any.port()).into() } else { any };
            certificate::renew(&directory).map_err(|error| error.to_string())?;
            member.set("--tls-listen", &tls_address.to_string());
            member.set("--tls-cert", &directory.join("node.pem").to_string_lossy());
            member.set("--tls-key", &directory.join("node.key").to_string_lossy());
            member.set("--cores", "2");
            options.node_options.iter().for_each(|(option, value)| member.set(option, value));
            places.push(Place { member, disk, clock, directory, tls_address });
        }
        let logs = options.out.clone();
        Ok(Self { places, network, secret: 0, name_count: 0, logs, _directory: root })
    }

    pub(super) fn member(&mut self, place: usize) -> &mut Member {
        &mut self.places[place].member
    }

    /// Returns the sites that have a running node.
    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.places.len()).filter(|it| self.places[*it].member.is_running()).collect()
    }

    /// Returns the endpoints of all sites, rotated to start at `first`.
    pub(super) fn endpoints(&self, first: usize) -> Vec<Endpoint> {
        let mut all: Vec<_> = self.places.iter().map(|it| it.member.endpoint()).collect();
        all.rotate_left(first % self.places.len());
        all
    }

    /// Starts a new node in an empty site. The first node bootstraps the cluster.
    pub(super) fn add(&mut self, board: &Board) -> Result<usize, String> {
        let empty = self.places.iter().position(|it| !it.member.is_running());
        let place = empty.expect("one site is empty");
        self.name_count += 1;
        let name = format!("n{}", self.name_count);
        let member = self.member(place);
        // The directory does not exist if the site has never had a node.
        let _ = std::fs::remove_dir_all(&member.data);
        member.set("--node-id", &name);
        member.name = name;
        self.start(board, place).map(|()| place)
    }

    /// Starts the node in a site, with the current secret and the current addresses of the other
    /// nodes.
    pub(super) fn start(&mut self, board: &Board, place: usize) -> Result<(), String> {
        let address = |other: usize| self.places[other].member.address.to_string();
        let others: Vec<String> = self.running().into_iter().map(address).collect();
        let secret = format!("secret-{}", self.secret);
        let is_first = self.name_count == 1;
        let member = self.member(place);
        member.set("--cluster-secret", &secret);
        member.set("--bootstrap", &is_first.to_string());
        if !others.is_empty() {
            member.set("--join", &others.join(","));
        }
        member.launch();
        let what = format!("the start of {}", member.name);
        let program = member.program();
        board.until(&what, || match program.wait_until_ready() {
            Err(log) if program.ended().is_some() => Ok(Err(format!("{what} has failed: {log}"))),
            ready => ready.map(Ok),
        })??;
        member.wait_until_ready();
        Ok(())
    }

    /// Stops a node with a signal, or waits for it to exit. Unless it is killed, it must exit
    /// successfully.
    pub(super) fn end(
        &mut self,
        board: &Board,
        place: usize,
        by: Option<Signal>,
    ) -> Result<(), String> {
        let (name, program) = (self.member(place).name.clone(), self.member(place).program());
        by.inspect(|signal| program.signal(*signal));
        board.until(&format!("the end of {name}"), || program.ended().ok_or_else(String::new))?;
        let status = self.reap(place);
        let is_good = status.success() || by == Some(Signal::KILL);
        is_good.then_some(()).ok_or_else(|| format!("{name} exited with {status}"))
    }

    fn reap(&mut self, place: usize) -> ExitStatus {
        let member = &mut self.places[place].member;
        member.program().wait();
        Clock::clean_up_after(member.program().id());
        save_log(member, &self.logs);
        member.wait()
    }

    /// Saves the logs so far. Fails if a node has exited unexpectedly.
    pub(super) fn check_nodes(&mut self) -> Result<(), String> {
        for place in self.running() {
            let member = &mut self.places[place].member;
            save_log(member, &self.logs);
            if member.program().ended().is_some() {
                let name = member.name.clone();
                return Err(format!("{name} exited unexpectedly with {}", self.reap(place)));
            }
        }
        Ok(())
    }

    /// Waits until all running nodes are members of one cluster, hold all their replicas, and are
    /// serving.
    pub(super) fn recover(&mut self, board: &Board) -> Result<(), String> {
        board.until("a healthy cluster", || match self.check_nodes() {
            Ok(()) => self.is_healthy().map(Ok),
            failure => Ok(failure),
        })?
    }

    fn is_healthy(&mut self) -> Result<(), String> {
        let running = self.running();
        let mut first_epoch = None;
        for place in &running {
            let member = self.member(*place);
            let status = member.status();
            let (code, why) = member.program().page("/readyz/writes");
            let is_healthy = code == 200
                && status["verdict"] == "ok"
                && status["moving"] == 0
                && status["lacking"] == 0
                && alive_count(&status) == running.len()
                // The epoch keeps increasing during tombstone garbage collection.
                && *first_epoch.get_or_insert_with(|| status["epoch"].as_u64())
                    <= status["epoch"].as_u64();
            if !is_healthy {
                return Err(format!("{}: {why} {status}", member.name));
            }
        }
        Ok(())
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        for place in self.running() {
            let program = self.member(place).program();
            if program.ended().is_none() {
                program.signal(Signal::KILL);
            }
            self.reap(place);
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
        crate::process::say(&format!("{}: {error}", path.display()));
    }
}
